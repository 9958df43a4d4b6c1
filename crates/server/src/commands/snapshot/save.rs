//! `tailwater snapshot save`: streams `Maintenance.Snapshot` into a file.

use anyhow::bail;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::auth_client::AuthClient;
use tailwater_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tailwater_ctl::without_controls;
use tailwater_tls::{ClientTls, TlsConfig, with_scheme};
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
    let is_secure = flags.cacert.is_some() || flags.cert.is_some();
    let tls = TlsConfig {
        trusted_ca_file: flags.cacert.clone(),
        client_cert_file: flags.cert.clone(),
        client_key_file: flags.key.clone(),
        ..TlsConfig::default()
    };
    let link = LinkConfig::for_client_urls(ClientTls::new(tls));
    let mut failed = anyhow::anyhow!("--endpoints is empty");
    for endpoint in flags.endpoints.split(',').map(str::trim) {
        let url = with_scheme(endpoint, is_secure);
        let opened = async {
            let channel = connect(&url, &link).await?;
            let mut request = tonic::Request::new(pb::SnapshotRequest::default());
            if let Some(user) = &flags.user {
                request.metadata_mut().insert("token", log_in(channel.clone(), user, flags.password.as_deref()).await?);
            }
            let answer = MaintenanceClient::new(channel).snapshot(request).await;
            answer.map(tonic::Response::into_inner).map_err(|status| refused(&status))
        };
        match opened.await {
            Ok(messages) => return Ok(messages),
            Err(error) => failed = error.context(url.clone()),
        }
    }
    Err(failed)
}

/// Logs in and returns the token. `user` may have the form `NAME:PASSWORD`.
async fn log_in(channel: Channel, user: &str, password: Option<&str>) -> anyhow::Result<MetadataValue<Ascii>> {
    let (name, password) = match (user.split_once(':'), password) {
        (_, Some(password)) => (user, password),
        (Some((name, password)), None) => (name, password),
        (None, None) => bail!("--user {user:?} needs a password: --user={user}:PASSWORD, or --password"),
    };
    let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    let answer = AuthClient::new(channel).authenticate(request).await.map_err(|status| refused(&status))?;
    Ok(answer.into_inner().token.parse()?)
}

fn refused(status: &tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}
