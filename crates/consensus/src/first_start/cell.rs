//! Looks up the identity of a member with an empty data directory in an existing cell, and determines whether the
//! member has started in that cell before.

use tailwater_model::{Member, MemberId};

use super::core::{Step, Waits};
use super::{Beginning, Founder, GroupView, Identity};

/// This member's settings, from its flags.
#[derive(Clone, Debug)]
pub struct Own {
    /// The member's `--name`.
    pub name: String,
    /// The peer URLs, sorted.
    pub peer_urls: Vec<String>,
    /// The client URLs; empty if the member serves no clients.
    pub client_urls: Vec<String>,
    /// The path of the data directory.
    pub data_dir: String,
}

/// A running member's report: the cell's founders, if known, and its view of the cell.
pub(super) type Witness = (Vec<Founder>, GroupView);

/// Decides the next step from the reports of running members. Also returns whether the step is final regardless of
/// further reports. Returns `None` if it is too early to decide. `disk` is this data directory's random ID.
/// `have_all_answered` says whether every other member has responded, even with an empty directory.
///
/// If this member has started before, a quorum has stored a log entry recording that start. The leader therefore has
/// the entry, and so does at least one of any `voters - quorum + 1` voters.
pub(super) fn judge(witnesses: &[Witness], own: &Own, disk: u64, have_all_answered: bool) -> Option<(Step, bool)> {
    let leads = |group: &GroupView| group.leader == Some(group.id);
    let leading = witnesses.iter().filter(|(_, group)| leads(group)).max_by_key(|(_, one)| one.term);
    let newest = leading.or_else(|| witnesses.iter().max_by_key(|(_, one)| one.applied));
    let (_, group) = newest?;
    if let Some((_, other)) = witnesses.iter().find(|(_, other)| other.cluster_id != group.cluster_id) {
        let clusters = format!(
            "{} belongs to cluster {:x}, but {} belongs to cluster {:x}; list only members of one cluster in \
             --initial-cluster",
            other.name, other.cluster_id, group.name, group.cluster_id
        );
        return Some((Step::Refuse(clusters), false));
    }
    let voters: Vec<MemberId> = group.members.iter().filter(|one| !one.is_learner).map(|one| one.id).collect();
    let heard = voters.iter().filter(|id| witnesses.iter().any(|(_, one)| one.id == **id)).count();
    let is_certain = leading.is_some() || heard >= voters.len().div_ceil(2);
    let Some(this) = find(group, own) else {
        return Some((Step::Refuse(unknown(own)), is_certain));
    };
    let begin = || {
        let identity = Identity { member_id: this.id.0, cluster_id: group.cluster_id };
        (Step::Begin(Beginning { identity, founds: false, members: group.members.clone() }), true)
    };
    if this.id.0 == disk {
        // The leader has granted this directory's claim.
        return Some(begin());
    }
    let has_founded = witnesses.iter().any(|(founders, _)| founders.iter().any(|founder| founder.id == this.id));
    // As in etcd, a member publishes its name and client URLs at every start. Founding members have names from the
    // outset, so for a member that serves clients, only published client URLs prove an earlier start.
    let has_published = !this.client_urls.is_empty() || own.client_urls.is_empty() && !this.name.is_empty();
    if has_founded || has_published {
        return Some((Step::Refuse(replace(this, group, own)), is_certain));
    }
    let is_only_one_started = group.members.iter().all(|member| member.id == group.id || member.name.is_empty());
    if is_only_one_started && !is_certain {
        // Only the reporting member was restored. If a newer state exists, it can only be on another member's disk.
        let waits = format!(
            "{} was restored alone, and the other members can only join once all of them are running: start them",
            group.name
        );
        return Some(if have_all_answered { begin() } else { (Step::Wait(Waits::Operator(waits)), true) });
    }
    // Without a report from the leader or enough voters, an unreachable member might know of an earlier start.
    is_certain.then(begin)
}

fn sorted(urls: &[String]) -> Vec<String> {
    let mut urls = urls.to_vec();
    urls.sort();
    urls
}

fn find<'a>(group: &'a GroupView, own: &Own) -> Option<&'a Member> {
    group.members.iter().find(|member| sorted(&member.peer_urls) == own.peer_urls)
}

/// Returns the reason why this member must not start, if the cell already knows its client URLs.
pub(super) fn has_published(group: &GroupView, own: &Own) -> Option<String> {
    let this = find(group, own).filter(|this| !this.client_urls.is_empty())?;
    Some(replace(this, group, own))
}

/// Returns the error message for a member that is configured to join a cell but can't reach any of its members.
#[must_use]
pub fn nobody_to_join(reasons: &str) -> String {
    format!(
        "no member of the cluster could be asked for its members: {reasons}; start them, or correct --initial-cluster"
    )
}

fn unknown(own: &Own) -> String {
    format!(
        "no member of the cluster has the peer URLs {0}; run `etcdctl member add {1} --peer-urls={0}` first, or change \
         --initial-advertise-peer-urls",
        own.peer_urls.join(","),
        own.name
    )
}

/// Returns the error message for a member that has started before, with the commands to replace it.
fn replace(this: &Member, group: &GroupView, own: &Own) -> String {
    let others = group.members.iter().filter(|member| member.id != this.id);
    let endpoints: Vec<_> = others.flat_map(|member| member.client_urls.iter().map(String::as_str)).collect();
    let endpoints = if endpoints.is_empty() { String::new() } else { format!(" --endpoints={}", endpoints.join(",")) };
    let without_leader = match group.leader {
        Some(_) => "",
        None => {
            ". These commands need a leader, and there is none: start the other members first. If you are restoring a \
             backup, stop the members that still have their old data, and move that away. If most members have lost \
             their data, start a member that still has its data with --force-new-cluster"
        }
    };
    format!(
        "member {name} ({id:x}) has already been bootstrapped, but its data directory {data_dir} is empty. Start it with its old \
         data. If that is lost, replace the member: `etcdctl member remove {id:x}{endpoints}`, then `etcdctl member add \
         {name}{learner} --peer-urls={urls}{endpoints}`, then start it with --initial-cluster-state=existing{without_leader}",
        name = own.name,
        id = this.id.0,
        data_dir = own.data_dir,
        learner = if this.is_learner { " --learner" } else { "" },
        urls = own.peer_urls.join(","),
    )
}

/// Returns the error message for a founding member whose peers are already running a cell without it.
pub(super) fn founded_without(cluster_id: u64, own: &Own) -> String {
    format!(
        "this member was about to found a cluster with other members, but they are running in cluster {cluster_id:x} \
         without it; remove its data directory {} and start it again",
        own.data_dir
    )
}
