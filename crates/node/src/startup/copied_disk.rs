//! Prevents a second process with the same member ID from voting. Otherwise both could count as that member, in
//! different quorums.
//!
//! If a process finds another active process with its ID, it stops and leaves a marker file in its data directory. The
//! marker keeps it out of the cluster after a restart, even if the other process is unreachable by then. Once the
//! member list contains the stopped process's address, that process may start again. It starts as *recovering*, because
//! the other process may have acknowledged entries that it lacks.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures_util::future::join_all;
use tailwater_config::Config;
use tailwater_consensus::first_start::Identity;
use tailwater_model::Member;
use tailwater_transport::{MemberList, Peers, fetch_members};

const ANSWER_MAX: Duration = Duration::from_secs(3);

/// If the directory has a marker file, allows startup only if the member list contains this process's address or
/// `--force-new-cluster` is set.
///
/// # Errors
/// Fails if this process must not join the cluster.
pub(crate) async fn check_note(config: &Config, identity: Identity) -> anyhow::Result<()> {
    let note = note(config, identity);
    let urls = match fs::read_to_string(&note) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.with_context(|| note.display().to_string())?,
    };
    if !config.force_new_cluster {
        let link = config.link();
        let others = urls.lines().filter(|url| config.peer_urls.iter().all(|own| own != url));
        let lists = join_all(others.map(|url| fetch_members(url, ANSWER_MAX, &link))).await;
        let is_this = |member: &Member| {
            member.id.0 == identity.member_id && member.peer_urls.iter().any(|url| config.peer_urls.contains(url))
        };
        let names_this = |list: MemberList| list.cluster_id == identity.cluster_id && list.members.iter().any(is_this);
        let is_named = lists.into_iter().flatten().any(names_this);
        ensure!(is_named, refusal(config, identity, "and no other member lists this address for it"));
        tailwater_consensus::start_recovering(&config.data_dir)?;
    }
    fs::remove_file(&note).with_context(|| note.display().to_string())
}

/// Queries this member's address in the member list, if it differs from this process's own address.
///
/// # Errors
/// Fails if another process with this member's ID responds at that address.
pub(crate) async fn check_listed(
    config: &Config,
    identity: Identity,
    members: &[Member],
    peers: &Peers,
) -> anyhow::Result<()> {
    let own = members.iter().find(|member| member.id.0 == identity.member_id);
    let Some(own) = own.filter(|_| !config.force_new_cluster) else { return Ok(()) };
    match peers.find_twin(own.id, &config.peer_urls, own.peer_urls.clone()).await {
        Some(twin) => Err(stay_out(config, identity, members, &twin)),
        None => Ok(()),
    }
}

/// Writes the marker file, which holds the peer URLs of all members. Returns the reason for stopping.
pub(crate) fn stay_out(config: &Config, identity: Identity, members: &[Member], twin: &str) -> anyhow::Error {
    let urls: Vec<_> = members.iter().flat_map(|member| member.peer_urls.clone()).collect();
    let write = || {
        let mut file = File::create(note(config, identity))?;
        writeln!(file, "{}", urls.join("\n"))?;
        file.sync_all()?;
        File::open(&config.data_dir)?.sync_all()
    };
    if let Err(error) = write() {
        tracing::warn!(%error, "failed to record that this data directory is a copy of a running member's; the next start may not \
             detect this");
    }
    anyhow!(refusal(config, identity, &format!("which is running at {twin}")))
}

fn note(config: &Config, identity: Identity) -> PathBuf {
    config.data_dir.join(format!("copy-of-member-{:x}", identity.member_id))
}

fn refusal(config: &Config, identity: Identity, detail: &str) -> String {
    let id = identity.member_id;
    let urls = config.peer_urls.join(",");
    format!(
        "data directory {} is a second copy of member {id:x}, {detail}. For a new member, start with an empty \
         directory. To move the member here, stop the other process, run `tailwater member update {id:x} \
         --peer-urls={urls}`, and start again. See \"The wrong disk\" in docs/operating/runbook.md",
        config.data_dir.display()
    )
}
