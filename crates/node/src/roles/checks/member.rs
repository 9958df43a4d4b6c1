//! The conditions of a member in its cluster, and whether it serves.
//!
//! A member is quarantined when its log has diverged from the log of a cell that keeps running without it. Clients and
//! fanouts must not see data that only this member has, so they are refused for as long as it has a
//! [rival](Consensus::rival).

use std::sync::Arc;
use std::time::Duration;

use tailwater_consensus::{Consensus, Difference, DivergedPeer};
use tailwater_eventlog::LocalSource;
use tailwater_fanout::Fanout;
use tailwater_gateway::Entry;
use tailwater_mirror::Mirror;
use tailwater_model::{Member, MemberId};
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::rounds::SLOW_ROUND;
use tailwater_transport::{Directory, Peers, TailService};
use tokio::sync::watch;

use super::{USUAL_PERIOD, report_alarms};
use crate::host::freshness::{self, MemberAge};

const UNREADY_PERIOD: Duration = Duration::from_millis(100);

/// Observes what is known as soon as the replica runs.
pub(in crate::roles) fn observe_replica(health: &Health, consensus: Consensus, peers: Peers, mirror: Mirror) {
    health.observe(move |health| {
        health.set(Condition::NoLeader, consensus.status().leader.0 == 0 && consensus.rival().is_none());
        let copying = |progress| Specifics::default().summary(format!("copying the state: {progress}"));
        health.report(Condition::Copying, peers.copy_progress().map(copying));
        if consensus.catch_up_wanted().borrow().is_none() {
            health.set(Condition::CopyFailed, false);
        }
        health.set(Condition::FirstCopy, consensus.mirror().borrow().state.awaits_first_copy());
        let problems = mirror.problems();
        health
            .report(Condition::Mirror, (!problems.is_empty()).then(|| Specifics::default().detail(problems.join(" "))));
    });
}

pub(in crate::roles) fn observe_alarms(health: &Health, source: LocalSource, directory: Arc<Directory>) {
    health.observe(move |health| {
        let alarms = source.tail.alarms();
        let members = if alarms.is_empty() { Vec::new() } else { directory.members() };
        report_alarms(health, &alarms, &members);
    });
}

/// Keeps the service manager told whether the member is a learner. It knows that on return.
pub(in crate::roles) fn show_promotion(health: &Health, consensus: Consensus, own: MemberId) {
    let check = move |health: &Health| {
        let promotion = consensus.pending_promotion(own);
        health.show_promotion(promotion);
        if promotion.is_some() { USUAL_PERIOD } else { SLOW_ROUND }
    };
    check(health);
    health.check(check);
}

/// Warns of a member that runs alone although `--initial-cluster` has several `names`, until a second one is added.
///
/// An existing data directory overrides that flag. So a member that was first started without its settings stays a
/// healthy cluster of one, and takes writes that the other machines never see. A cluster whose directory has several
/// `initial_members` has shrunk on purpose.
pub(in crate::roles) fn observe_alone(
    health: &Health,
    initial_members: &[Member],
    names: &[String],
    directory: Arc<Directory>,
) {
    if initial_members.len() > 1 || names.len() <= 1 {
        return;
    }
    let mut alone = Some(Specifics::default().detail(format!(
        "its data directory was created for one member, so it shares no writes with the rest of {}. If it should be \
         alone, remove the others from --initial-cluster. Otherwise add them with `tailwater member add`, or move the \
         directory away and start again",
        names.join(", ")
    )));
    health.observe(move |health| {
        alone.take_if(|_| directory.members().len() != 1);
        health.report(Condition::Alone, alone.clone());
    });
}

/// Observes whether the member is quarantined or stuck. Each tick of the replica wakes the monitor while it is.
pub(in crate::roles) fn observe_serving(health: &Health, consensus: Consensus, age: MemberAge) {
    let (replica, ticked_age, woken) = (consensus.clone(), age.clone(), health.clone());
    consensus.observe_ticks(move || {
        let (_, is_stuck) = ticked_age.for_clients();
        if is_stuck || replica.rival().is_some() {
            woken.wake();
        }
    });
    health.observe(move |health| {
        let rival = consensus.rival();
        let (report, is_stuck) = age.for_clients();
        // Raise before clearing, so that the member doesn't serve in between.
        let mut both = [
            (Condition::Quarantined, rival.as_ref().map(|rival| quarantined(&consensus, rival))),
            (Condition::Stuck, (is_stuck && rival.is_none()).then(|| freshness::stuck(&report))),
        ];
        both.sort_by_key(|(_, specifics)| specifics.is_none());
        for (condition, specifics) in both {
            health.report(condition, specifics);
        }
    });
}

fn quarantined(consensus: &Consensus, rival: &DivergedPeer) -> Specifics {
    let (own, other) = (consensus.log_history().committed.0, rival.member.0);
    let sides = match rival.difference {
        Difference::Forced => format!("member {other:x} has left it behind with --force-new-cluster"),
        Difference::LeftBehind => {
            format!("it was started with --force-new-cluster, but member {other:x} has kept going")
        }
        Difference::Backup | Difference::Entries => {
            format!("it is at position {own}, and member {other:x} at {}", rival.log_history.committed.0)
        }
    };
    Specifics::default().summary(format!("{}: {sides}", Condition::Quarantined.row().summary))
}

/// Refuses clients and fanouts as the conditions demand. `is_quarantined` is updated only after the new state has taken
/// effect for clients.
pub(in crate::roles) fn enforce(
    health: &Health,
    tail: TailService,
    read: Option<(Fanout, Entry)>,
    is_quarantined: watch::Sender<bool>,
) {
    let mut enforced = None;
    health.check(move |health| {
        let conditions = health.last_seen();
        let refusal = conditions.refusal();
        if std::mem::replace(&mut enforced, refusal) != refusal
            && let Some((fanout, entry)) = &read
        {
            entry.server().set_unready(refusal);
            if refusal.is_some() {
                fanout.end_streams();
            }
        }
        // Tail readers stay connected to a stuck member, and learn from its reports that it is stuck.
        let must_pause = conditions.has(Condition::Quarantined);
        if must_pause != *is_quarantined.borrow() {
            tail.pause(must_pause);
            is_quarantined.send_replace(must_pause);
        }
        if refusal.is_some() { UNREADY_PERIOD } else { USUAL_PERIOD }
    });
}
