//! `tailwater snapshot save`: streams `Maintenance.Snapshot` into a file, and reports what the file contains.

pub(super) mod replaced;

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::grpc::SNAPSHOT;
use tailwater_client::{Client, SnapshotError};
use tailwater_ctl::Connection;
use tailwater_ctl::complain;
use tailwater_text::progress::Progress;
use tailwater_text::without_controls;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use self::replaced::{read, revision_of};
use crate::commands::connection::{self, Purpose};
use crate::commands::print::say;
use crate::commands::snapshot::flags::SaveFlags;
use crate::commands::snapshot::{Partial, part};
use crate::commands::{prefix, question};

/// How long a node may take to report its cluster ID, or to confirm that it is up to date.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to start sending the snapshot.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(300);

/// An endpoint, and the state that it has reported.
struct Source {
    connection: Connection,
    header: Option<pb::ResponseHeader>,
    /// Whether the leader has confirmed that this node has all acknowledged writes.
    is_current: bool,
}

/// A snapshot download in progress.
struct Download {
    pieces: Streaming<pb::SnapshotResponse>,
    /// Kept because the connection only sends keepalive pings while the client exists.
    _client: Client,
}

/// Saves a snapshot from the first up-to-date endpoint. If a flag asks for an older state, it comes from the endpoint
/// that is furthest ahead. The file gets its final name only once it is complete and durable.
///
/// # Errors
/// Fails if no such endpoint responds, the stream breaks or fails its checksum, or the file can't be written.
pub(super) fn run(flags: &SaveFlags) -> anyhow::Result<()> {
    replaced::check(flags)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if !flags.prefix.is_empty() {
        return runtime.block_on(Box::pin(save_prefixes(flags).with_subscriber(NoSubscriber::new())));
    }
    let (source, version) = runtime.block_on(async {
        // Suppress logging, because the command reports its own failures.
        let (source, download) = Box::pin(open(flags).with_subscriber(NoSubscriber::new())).await?;
        let version = if replaced::earlier(&flags.file).is_some() {
            // Only the new snapshot can tell whether it may replace the file.
            let new = flags.file.with_added_extension("part");
            let version = store(download, &source.connection, &new).await?;
            replaced::replace(&flags.file, &new, source.is_current)?;
            version
        } else {
            store(download, &source.connection, &flags.file).await?
        };
        anyhow::Ok((source, version))
    })?;
    say(&format!("Snapshot saved at {}", flags.file.display()))?;
    // The version comes from the server, so escape control characters.
    say(&format!("Server version {}", without_controls(&version, &[])))?;
    let id = source.header.map(|header| format!(" {:x}", header.cluster_id)).unwrap_or_default();
    complain(&format!("It was taken from the cluster{id} at {}.", source.connection.urls().join(",")));
    if source.is_current {
        return Ok(());
    }
    let revision = revision_of(&flags.file)?;
    let held = source.header.map_or(0, |header| header.revision);
    ensure!(
        !flags.from_memory || revision >= held,
        "the saved snapshot is at revision {revision}, but the node is at revision {held}, because the node runs a \
         release that doesn't support --from-memory; read the node's keys with `tailwater get --consistency=s`"
    );
    let lack = if flags.detached { "the other cells' keys" } else { "acknowledged writes" };
    complain(&format!("warning: the snapshot has revision {revision}, and may lack {lack}"));
    if let Some(partial) = Partial::lacking(&read(&flags.file)?.facts()?, &[]) {
        complain(&format!("It has {partial}."));
    }
    if flags.allow_stale && revision < held {
        complain(&format!(
            "warning: this node has revision {held}; if it is a fanout, use --from-memory to save its keys"
        ));
    }
    Ok(())
}

async fn save_prefixes(flags: &SaveFlags) -> anyhow::Result<()> {
    prefix::warn(&flags.prefix);
    let connection = connect(flags).await?;
    let (part, cluster_id) = part::read(&connection, &flags.prefix).await?;
    part::save(part, &flags.prefix, &flags.file).await?;
    complain(&format!("It was taken from the cluster {cluster_id:x} at {}.", connection.urls().join(",")));
    Ok(())
}

/// Writes the file, and returns its format version. A signal or the command timeout aborts the stream, so that no
/// partial file is left behind.
async fn store(mut download: Download, connection: &Connection, file: &Path) -> anyhow::Result<String> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = pin!(async {
        tokio::select! {
            _ = interrupt.recv() => "interrupted",
            _ = terminate.recv() => "terminated",
            () = sleep(connection.command_timeout().unwrap_or(Duration::MAX)) => "--command-timeout has expired",
        }
    });
    let mut progress = None;
    let count = |piece: &pb::SnapshotResponse| {
        let bytes = piece.blob.len() as u64;
        let progress = progress.get_or_insert_with(|| Progress::new(0, piece.remaining_bytes.saturating_add(bytes)));
        if progress.add(bytes) {
            tracing::info!(%progress, "saving snapshot");
        }
    };
    let mut pieces = download.pieces.by_ref().inspect_ok(count).take_until(stop);
    let stored = tailwater_client::store_snapshot(&mut pieces, file).await;
    match (stored, pieces.take_result()) {
        (Err(_), Some(reason)) => bail!("{reason}; nothing was saved"),
        (Err(error @ SnapshotError::Stream(_)), None) => {
            bail!(
                "the snapshot download from {} was interrupted, and nothing was saved: {error}",
                connection.urls().join(",")
            )
        }
        (stored, _) => Ok(stored?),
    }
}

async fn connect(flags: &SaveFlags) -> anyhow::Result<Connection> {
    // In a script, apply the same strict rules as for a write, because nobody would notice if the wrong cluster were
    // saved.
    let purpose = if question::is_terminal() { Purpose::Read } else { Purpose::Change };
    let connection = connection::open(&flags.cluster, purpose).await?;
    connection::check_one_cluster(&connection).await?;
    Ok(connection)
}

async fn open(flags: &SaveFlags) -> anyhow::Result<(Source, Download)> {
    let connection = connect(flags).await?;
    let mut failures = Vec::new();
    let mut others = Vec::new();
    for url in connection.urls() {
        let source = Source::ask(connection.at(&url), flags).await?;
        if !source.is_current {
            others.push(source);
            continue;
        }
        replaced::check_continued(&flags.file, &source.connection.builder(QUESTION_TIMEOUT).build()?).await?;
        match source.begin(flags).await {
            Ok(download) => return Ok((source, download)),
            Err(error) => failures.push(error.to_string()),
        }
    }
    others.sort_by_key(|source| std::cmp::Reverse(source.header.map(|header| header.revision)));
    for source in others {
        // Ask for a snapshot in any case, because a node that refuses gives the better reason.
        match source.begin(flags).await {
            Ok(_) if state(flags).is_none() => failures.push(format!(
                "{} can't confirm that it has every acknowledged write, so nothing was saved. Use an endpoint that \
                 reaches a quorum, or add --allow-stale to save its store as it is",
                source.connection.urls().join(",")
            )),
            Ok(download) => return Ok((source, download)),
            Err(error) => failures.push(error.to_string()),
        }
    }
    Err(anyhow!(failures.join("; ")))
}

/// Returns the metadata value that requests a stale, in-memory or detached snapshot, if a flag asks for one.
fn state(flags: &SaveFlags) -> Option<&'static str> {
    let states = [(flags.allow_stale, "stale"), (flags.from_memory, "memory"), (flags.detached, "detached")];
    states.into_iter().find(|(is_asked, _)| *is_asked).map(|(_, state)| state)
}

impl Source {
    async fn ask(connection: Connection, flags: &SaveFlags) -> anyhow::Result<Self> {
        let client = connection.builder(QUESTION_TIMEOUT).build()?;
        let status = timeout(QUESTION_TIMEOUT, client.status(pb::StatusRequest {})).await;
        let header = status.ok().and_then(|status| status.ok()?.header);
        // With `--without`, don't check that this node is up to date. It may belong to the omitted cell, and a snapshot
        // of several cells is always confirmed to be up to date anyway.
        let mut is_current = !flags.without.is_empty();
        if !is_current && header.is_some() && state(flags).is_none() {
            let members = client.member_list(pb::MemberListRequest { linearizable: true });
            is_current = timeout(QUESTION_TIMEOUT, members).await.is_ok_and(|members| members.is_ok());
        }
        Ok(Self { connection, header, is_current })
    }

    async fn begin(&self, flags: &SaveFlags) -> anyhow::Result<Download> {
        let mut builder = self.connection.builder(BEGIN_TIMEOUT);
        for name in &flags.without {
            builder = builder.metadata(tailwater_service::snapshot::WITHOUT_CELL, name.parse()?);
        }
        if let Some(state) = state(flags) {
            builder = builder.metadata(SNAPSHOT, state.parse()?);
        }
        let client = builder.build()?;
        match client.snapshot(pb::SnapshotRequest {}).await {
            Ok(pieces) => Ok(Download { pieces, _client: client }),
            Err(error) => bail!("{}: {}", self.connection.urls().join(","), connection::reason(&error)),
        }
    }
}
