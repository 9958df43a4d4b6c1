//! Decides what a removed member does next. If it was removed on purpose, it exits. If it is running on its old disk
//! after being replaced, or was added again by hand or by `--members-file`, it restarts with an empty data
//! directory.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use tailwater_config::Config;
use tailwater_data_dir::{DataDir, Locked, old_data};
use tailwater_model::Member;
use tailwater_transport::fetch_outline;

use crate::host::Ending;

/// Timeout for a query to a former peer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Decides how a removed member's process ends. The member must already have stopped.
///
/// As in etcd, a member that stays removed exits with code 0. Otherwise a supervisor would keep restarting it forever.
///
/// # Errors
/// Fails if the data directory can't be changed, or an operator must empty it.
pub(crate) fn go_on(config: &Config) -> anyhow::Result<Ending> {
    let path = config.data_dir.display();
    let log = std::fs::read_link(config.data_dir.join("raft")).ok();
    let and_log = log.as_ref().map(|log| format!(" and {}", log.display())).unwrap_or_default();
    let steps = format!("save its data with `tailwater snapshot export {path} FILE`, empty {path}{and_log}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if config.healing.is_on
        && let Locked::Begun(data_dir) = DataDir::lock(&config.data_dir)?
        && runtime.block_on(is_wanted(config, &data_dir))
    {
        // A raft log on another disk can't be moved by renaming it.
        ensure!(
            log.is_none(),
            "this member was removed from the cluster, and can't rejoin automatically because it uses --wal-dir; \
             {steps}, and start it again"
        );
        old_data::begin(&config.data_dir).context("failed to move the removed member's data aside")?;
        tracing::warn!(
            "this member was removed, but the cluster still expects a member at its address; moving its old data \
             aside and rejoining"
        );
        return Ok(Ending::Again);
    }
    tracing::warn!(
        "this member was removed from the cluster and is exiting; it can't rejoin with its current data directory. \
         To use this machine again, {steps}, and see \"Replace a member\" in docs/operating/runbook.md"
    );
    Ok(Ending::Own)
}

/// Whether the cell lists a successor of this member. Blocks while it asks the other members.
///
/// # Errors
/// Fails if no runtime can be started.
pub(crate) fn is_added_again(config: &Config, data_dir: &DataDir) -> anyhow::Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(cell_has_successor(config, data_dir)))
}

/// Whether `--members-file` or the cell has a successor of this member.
async fn is_wanted(config: &Config, data_dir: &DataDir) -> bool {
    let wanted = config.healing.wanted_members().await.unwrap_or_default();
    wanted.iter().any(|member| is_successor(config, data_dir, member)) || cell_has_successor(config, data_dir).await
}

async fn cell_has_successor(config: &Config, data_dir: &DataDir) -> bool {
    let identity = data_dir.identity;
    let link = config.link();
    let others = data_dir.members.iter().filter(|member| member.id.0 != identity.member_id);
    let urls = others.flat_map(|member| &member.peer_urls);
    let answers = join_all(urls.map(|url| fetch_outline(url, identity.cluster_id, TIMEOUT, &link))).await;
    answers.iter().flatten().flat_map(|answer| &answer.members).any(|member| is_successor(config, data_dir, member))
}

/// Whether `member` is another member with the same name and peer URLs as this one. A member that was added by hand has
/// no name until it starts.
fn is_successor(config: &Config, data_dir: &DataDir, member: &Member) -> bool {
    let has_urls = config.peer_urls.iter().all(|url| member.peer_urls.contains(url));
    let has_name = member.name == config.name || member.name.is_empty();
    member.id.0 != data_dir.identity.member_id && has_name && has_urls
}
