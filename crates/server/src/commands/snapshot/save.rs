//! `tailwater snapshot save`: streams `Maintenance.Snapshot` into a file.

use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::auth_client::AuthClient;
use tailwater_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tailwater_ctl::without_controls;
use tailwater_transport::{LinkConfig, connect};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;

use crate::flags::SaveFlags;

/// Saves a snapshot from the first endpoint that responds. The file gets its final name only when it is complete and
/// durable.
///
/// # Errors
/// Fails if no endpoint responds, the stream breaks or fails its checksum, or the file can't be written.
#[expect(clippy::print_stdout, reason = "a command for a terminal")]
pub(super) fn run(flags: &SaveFlags) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let version = runtime.block_on(async {
        let pieces = open(flags).await?;
        anyhow::Ok(tailwater_client::store_snapshot(pieces, &flags.file).await?)
    })?;
    println!("Snapshot saved at {}", flags.file.display());
    // The version comes from the server, so escape control characters.
    println!("Server version {}", without_controls(&version, &[]));
    Ok(())
}

/// Opens a snapshot stream on the first endpoint that accepts the request.
async fn open(flags: &SaveFlags) -> anyhow::Result<tonic::Streaming<pb::SnapshotResponse>> {
    let (link, login) = (LinkConfig::for_client_urls(flags.connect.tls()), flags.connect.login()?);
    let mut failed = anyhow::anyhow!("--endpoints is empty");
    for url in flags.connect.urls(&flags.endpoints) {
        let opened = async {
            let channel = connect(&url, &link).await?;
            let mut request = tonic::Request::new(pb::SnapshotRequest::default());
            for name in &flags.without {
                request.metadata_mut().append(tailwater_gateway::WITHOUT_CELL, name.parse()?);
            }
            if let Some(login) = &login {
                request.metadata_mut().insert("token", log_in(channel.clone(), login.clone()).await?);
            }
            let answer = MaintenanceClient::new(channel).snapshot(request).await;
            answer.map(tonic::Response::into_inner).map_err(|status| refused(&status))
        };
        match opened.await {
            Ok(messages) => return Ok(messages),
            Err(error) => {
                let reason = link.refusal_by(&url).await.unwrap_or_else(|| error.root_cause().to_string());
                failed = anyhow::anyhow!("{url}: {}", reason.strip_prefix(&format!("{url}: ")).unwrap_or(&reason));
            }
        }
    }
    Err(failed)
}

/// Logs in and returns the token.
async fn log_in(channel: Channel, request: pb::AuthenticateRequest) -> anyhow::Result<MetadataValue<Ascii>> {
    let answer = AuthClient::new(channel).authenticate(request).await.map_err(|status| refused(&status))?;
    Ok(answer.into_inner().token.parse()?)
}

fn refused(status: &tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}
