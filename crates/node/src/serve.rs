//! Starts a node of the configured kind, and runs it until it stops.

use anyhow::ensure;
use tailwater_config::Config;
use tailwater_config::allowed::Unsafe;
use tailwater_config::roles::Roles;
use tailwater_data_dir::{DataDir, Locked, etcd_folder, etcd_marker, log_label, log_owner, log_place};
use tailwater_report::health::{Condition, Specifics};

use crate::clients::shared::Shared;
use crate::host::{Ending, open_files, threads};
use crate::roles::fanout_node::FanoutNode;
use crate::roles::gateway_node::GatewayNode;
use crate::roles::member::MemberNode;
use crate::startup::{from_archive, old_peers, removed};

/// Builds the node, runs it until a signal arrives or it fails, and then drains it.
///
/// # Errors
/// Fails if the node can't start, or stops because of an error.
pub fn serve(config: Config) -> anyhow::Result<Ending> {
    // The log files are already open, so the new umask doesn't lock out log collectors.
    tailwater_data_dir::keep_new_files_private();
    open_files::prepare()?;
    threads::prepare(&config)?;
    from_archive::check_new_archive(&config)?;
    let shared = Shared::new(&config)?;
    config.tls.prepare()?;
    config.warn();
    if !config.ignored_settings.is_empty() {
        let specifics = Specifics::default().detail(config.ignored_settings.join(". "));
        shared.health.report(Condition::IgnoredSetting, Some(specifics));
    }
    old_peers::observe(&config, &shared.health);
    shared.audit.start(&shared.health)?;
    let outcome = if config.roles.is_member() {
        serve_member(&config, &shared)
    } else if config.roles == Roles::Gateway {
        serve_gateway(&config, &shared)
    } else {
        serve_fanout(&config, &shared)
    };
    shared.audit.stop();
    outcome
}

fn serve_member(config: &Config, shared: &Shared) -> anyhow::Result<Ending> {
    let locked = DataDir::lock(&config.data_dir)?;
    if let Locked::Begun(data_dir) = &locked {
        etcd_folder::check(&config.data_dir)?;
        check_reset(config, data_dir)?;
        log_label::check(&config.data_dir, data_dir.identity)?;
    }
    old_peers::check_first_members(config, &locked)?;
    if let Some(place) = &config.wal_dir {
        log_place::move_to(&config.data_dir, place)?;
    }
    log_owner::claim(&config.data_dir)?;
    let Some(node) = MemberNode::build(config, shared, locked)? else { return removed::go_on(config) };
    let outcome = node.run();
    shared.begin_stop();
    node.drain();
    match outcome? {
        Ending::Removed => removed::go_on(config),
        ending => Ok(ending),
    }
}

/// Refuses data that was meant to be deleted in etcd's way. A member that was removed and added again may start,
/// because it then moves its data aside without serving it.
fn check_reset(config: &Config, data_dir: &DataDir) -> anyhow::Result<()> {
    let is_reset = config.is_named_etcd && etcd_marker::is_deleted(&config.data_dir);
    ensure!(
        !is_reset || config.allowed.contains(&Unsafe::OldData) || removed::is_added_again(config, data_dir)?,
        Unsafe::OldData.refusal(etcd_marker::describe_deletion(&config.data_dir))
    );
    Ok(())
}

fn serve_fanout(config: &Config, shared: &Shared) -> anyhow::Result<Ending> {
    let node = FanoutNode::build(config, shared)?;
    let outcome = node.run();
    shared.begin_stop();
    node.drain();
    outcome
}

fn serve_gateway(config: &Config, shared: &Shared) -> anyhow::Result<Ending> {
    let node = GatewayNode::build(config, shared)?;
    let outcome = node.run();
    shared.begin_stop();
    node.drain();
    outcome
}
