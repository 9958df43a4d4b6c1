//! The observers and checks that give each kind of node its conditions; see [`tailwater_report::health`]. This file
//! has those that several kinds share.

pub(super) mod compaction;
pub(super) mod disk_space;
pub(super) mod kept_data;
pub(super) mod lag;
pub(super) mod loading;
pub(super) mod member;
pub(super) mod store;
pub(super) mod tail;

use std::time::Duration;

use tailwater_fanout::Fanout;
use tailwater_gateway::{Cells, Forwarder};
use tailwater_model::{Alarm, AlarmKind, Member, MemberId};
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::status::detached;

use crate::clients::shared::Shared;

/// How often a member or fanout checks itself while all is well.
const USUAL_PERIOD: Duration = Duration::from_secs(1);
/// The member ID of an alarm that is no member's fault, as in etcd. The archive's writer raises CORRUPT with it.
pub(super) const WHOLE_CLUSTER: MemberId = MemberId(0);
/// The cause and the remedy of that alarm.
const REPLACED: &str = "another cluster has replaced this one in its archive. Stop one of the two. If you keep this one, \
                        run `tailwater alarm disarm` afterwards";

/// Observes what a node with a read plane refuses although its data is fresh.
pub(super) fn observe_read_plane(shared: &Shared, fanout: Fanout) {
    let audit = shared.audit.clone();
    shared.health.observe(move |health| {
        health.report(Condition::Detached, fanout.peek().cells.as_deref().and_then(detached));
        health.set(Condition::AuditRefuses, audit.refuses_calls());
    });
}

/// Observes the advertised URLs that lead elsewhere. `found_at_start` describes one that the node has worked around.
/// Everyone can see such URLs in `/status`, so the summary may name them.
pub(super) fn observe_addresses(health: &Health, cells: Cells, found_at_start: Option<String>) {
    health.observe(move |health| {
        let all: Vec<_> = found_at_start.iter().cloned().chain(cells.wrong_addresses()).collect();
        health.report(Condition::WrongAddress, (!all.is_empty()).then(|| Specifics::default().summary(all.join("; "))));
    });
}

/// Observes the keys for which a node that serves others has no replica to forward to.
pub(super) fn observe_missing_keys(health: &Health, forwarder: Forwarder) {
    health.observe(move |health| {
        let problem = forwarder.missing_keys().filter(|_| health.last_seen().unready().is_none());
        let summary = |problem| format!("{}: {problem}", Condition::MissingKeys.row().summary);
        health.report(Condition::MissingKeys, problem.map(|problem| Specifics::default().summary(summary(problem))));
    });
}

fn report_alarms(health: &Health, alarms: &[Alarm], members: &[Member]) {
    let name = |alarm: &Alarm| match members.iter().find(|member| member.id == alarm.member) {
        Some(member) if !member.name.is_empty() => member.name.clone(),
        _ if alarm.member == WHOLE_CLUSTER => "the whole cluster".to_owned(),
        _ => format!("{:x}", alarm.member.0),
    };
    for (kind, condition, word) in
        [(AlarmKind::NoSpace, Condition::NoSpace, "NOSPACE"), (AlarmKind::Corrupt, Condition::Corrupt, "CORRUPT")]
    {
        let names: Vec<_> = alarms.iter().filter(|alarm| alarm.kind == kind).map(name).collect();
        let describe = || {
            let summary = format!("{word} is raised for {}, so writes are refused", names.join(", "));
            let specifics = Specifics::default().summary(summary);
            let is_replaced = kind == AlarmKind::Corrupt && alarms.contains(&Alarm { member: WHOLE_CLUSTER, kind });
            if is_replaced { specifics.detail(REPLACED) } else { specifics }
        };
        health.report(condition, (!names.is_empty()).then(describe));
    }
}
