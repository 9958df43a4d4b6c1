//! Tests the decisions of members that start with an empty data directory. Uses no sockets.

use std::time::Duration;

use tailwater_model::{Member, MemberId, Position};

use super::core::SETTLING;
use super::*;

const CLUSTER: u64 = 0xc1;
const START: Duration = Duration::ZERO;

fn name(slot: usize) -> String {
    ["a", "b", "c"][slot].into()
}

fn urls(slot: usize) -> Vec<String> {
    vec![format!("http://{}:2380", name(slot))]
}

/// A founding member. With `has_started`, it has published its client URLs.
fn member(slot: usize, has_started: bool) -> Member {
    let client_urls = if has_started { vec![format!("http://{}:2379", name(slot))] } else { Vec::new() };
    Member { id: MemberId(slot as u64 + 1), name: name(slot), peer_urls: urls(slot), client_urls, is_learner: false }
}

fn core(slot: usize, joins: bool, told: Told) -> FirstStart {
    let members = (0..3).map(|slot| member(slot, false)).collect();
    let identity = Identity { member_id: slot as u64 + 1, cluster_id: CLUSTER };
    let own = Own {
        name: name(slot),
        peer_urls: urls(slot),
        client_urls: vec!["http://own:2379".into()],
        data_dir: "/data".into(),
    };
    FirstStart::new(Founding { members, identity, joins }, own, told)
}

fn empty(slot: usize) -> FirstStart {
    core(slot, false, Told { disk: slot as u64 + 10, founders: Vec::new() })
}

fn founders() -> Vec<Founder> {
    (0..3).map(|slot| Founder { name: name(slot), id: MemberId(slot as u64 + 1), disk: slot as u64 + 10 }).collect()
}

fn standing(slot: usize, founders: Vec<Founder>) -> Standing {
    let state = if founders.is_empty() { State::Empty } else { State::Holds };
    Standing { name: name(slot), disk: slot as u64 + 10, cluster_id: CLUSTER, state, founders }
}

/// Returns the response of a running member whose cell is bootstrapped and consists of `members`.
fn running(slot: usize, leader: Option<usize>, members: Vec<Member>) -> Running {
    let group = GroupView {
        id: MemberId(slot as u64 + 1),
        name: name(slot),
        cluster_id: CLUSTER,
        has_history: true,
        applied: Position(5),
        members,
        leader: leader.map(|slot| MemberId(slot as u64 + 1)),
        ..Default::default()
    };
    Running { founders: Vec::new(), is_caught_up: true, group }
}

fn hear(core: &mut FirstStart, slot: usize, running: Running) {
    core.hear(&urls(slot), Word::Running(Box::new(running)));
}

fn refusal(step: Step) -> String {
    match step {
        Step::Refuse(reason) => reason,
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn founders_persist_their_list_and_start_once_all_agree() {
    let mut core = empty(0);
    core.hear(&urls(1), Word::Waiting(standing(1, Vec::new())));
    assert!(matches!(core.next(START), Step::Wait(Waits::Silent { members, .. }) if members == "c=http://c:2380"));
    core.hear(&urls(2), Word::Waiting(standing(2, Vec::new())));
    assert_eq!(core.next(START), Step::Hold(founders()));
    core.on_written(Told { disk: 10, founders: founders() });
    assert_eq!(core.standing(), standing(0, founders()));
    core.hear(&urls(1), Word::Waiting(standing(1, founders())));
    assert_eq!(core.next(START), Step::Wait(Waits::Others));
    core.hear(&urls(2), Word::Waiting(standing(2, founders())));
    assert!(matches!(core.next(START), Step::Begin(beginning) if beginning.founds && beginning.members.len() == 3));
}

/// The member was killed some time after it reported that it was empty.
#[test]
fn a_member_killed_during_founding_resumes_with_the_others() {
    let mut core = empty(0);
    core.hear(&urls(1), Word::Waiting(standing(1, founders())));
    assert_eq!(core.next(START), Step::Hold(founders()));
    core.on_written(Told { disk: 10, founders: founders() });
    let started = Running { founders: founders(), ..running(1, None, Vec::new()) };
    hear(&mut core, 1, started);
    assert!(matches!(core.next(START), Step::Begin(beginning) if beginning.founds));
}

/// The member's volume was rolled back to a snapshot.
#[test]
fn a_founder_that_has_published_itself_does_not_begin_again() {
    let mut core = core(0, false, Told { disk: 10, founders: founders() });
    let members = (0..3).map(|slot| member(slot, true)).collect();
    hear(&mut core, 1, Running { founders: founders(), ..running(1, None, members) });
    assert!(refusal(core.next(START)).contains("already been bootstrapped"));
}

#[test]
fn joining_without_other_members_is_refused_immediately() {
    let own = Own { name: "a".into(), peer_urls: urls(0), client_urls: Vec::new(), data_dir: "/data".into() };
    let identity = Identity { member_id: 1, cluster_id: CLUSTER };
    let founding = Founding { members: vec![member(0, false)], identity, joins: true };
    let mut core = FirstStart::new(founding, own, Told::default());
    assert!(refusal(core.next(START)).contains("--initial-cluster lists no other member"));
}

#[test]
fn a_disk_that_was_lost_while_the_cluster_was_founded_needs_an_operator() {
    let mut core = core(0, false, Told { disk: 99, founders: Vec::new() });
    core.hear(&urls(1), Word::Waiting(standing(1, founders())));
    core.hear(&urls(2), Word::Waiting(standing(2, founders())));
    assert!(matches!(core.next(START), Step::Wait(Waits::Operator(reason)) if reason.contains("remove their data")));
    let mut core = self::core(1, false, Told { disk: 11, founders: founders() });
    core.hear(&urls(0), Word::Waiting(Standing { disk: 99, ..standing(0, Vec::new()) }));
    core.hear(&urls(2), Word::Waiting(standing(2, founders())));
    assert!(matches!(core.next(START), Step::Wait(Waits::Operator(reason)) if reason.contains("remove their data")));
}

#[test]
fn members_with_mismatched_flags_are_reported() {
    let mut core = empty(0);
    core.hear(&urls(1), Word::Waiting(standing(2, Vec::new())));
    core.hear(&urls(2), Word::Waiting(Standing { cluster_id: 7, ..standing(2, Vec::new()) }));
    let Step::Wait(Waits::Silent { members, reasons }) = core.next(START) else { panic!("it doesn't wait") };
    assert_eq!((members.as_str(), reasons.as_str()), ("b=http://b:2380", "c answers there"));
    core.hear(&urls(1), Word::Waiting(standing(1, Vec::new())));
    assert!(
        matches!(core.next(START), Step::Wait(Waits::Operator(reason)) if reason.starts_with("c isn't configured to"))
    );
}

#[test]
fn a_member_that_has_started_before_is_refused_with_the_commands_that_replace_it() {
    for joins in [false, true] {
        let mut core = core(2, joins, Told::default());
        let members = (0..3).map(|slot| member(slot, true)).collect();
        hear(&mut core, 0, running(0, Some(0), members));
        let reason = refusal(core.next(START));
        let commands = "`etcdctl member remove 3 --endpoints=http://a:2379,http://b:2379`, then `etcdctl member add c \
                        --peer-urls=http://c:2380 --endpoints=http://a:2379,http://b:2379`, then start it with \
                        --initial-cluster-state=existing";
        assert!(reason.starts_with("member c (3) has already been bootstrapped"), "{reason}");
        assert!(reason.ends_with(commands), "{reason}");
    }
}

/// This member helped to create the cell with its previous disk, and may have voted before it published anything.
#[test]
fn a_founding_member_with_another_disk_is_refused_though_it_has_published_nothing() {
    let mut core = core(2, false, Told { disk: 99, founders: Vec::new() });
    let members = (0..3).map(|slot| member(slot, false)).collect();
    hear(&mut core, 0, Running { founders: founders(), ..running(0, Some(0), members) });
    assert!(refusal(core.next(START)).contains("already been bootstrapped"));
}

/// Only the member with the last surviving disk is back. There is no leader, and there may never be one.
#[test]
fn one_old_member_without_a_leader_is_enough_to_refuse() {
    let mut core = empty(1);
    core.hear(&urls(2), Word::Waiting(standing(2, Vec::new())));
    let members = (0..3).map(|slot| member(slot, true)).collect();
    hear(&mut core, 0, running(0, None, members));
    assert_eq!(core.next(START), Step::Wait(Waits::Others), "another member may know better");
    assert!(refusal(core.next(SETTLING)).contains("--force-new-cluster"));
}

#[test]
fn an_added_member_joins_whatever_its_flags_say() {
    for joins in [false, true] {
        let mut core = core(2, joins, Told::default());
        let added = Member { id: MemberId(77), name: String::new(), ..member(2, false) };
        let members = vec![member(0, true), member(1, true), added];
        hear(&mut core, 0, running(0, Some(0), members.clone()));
        let Step::Begin(beginning) = core.next(START) else { panic!("it doesn't join") };
        assert_eq!(beginning.identity, Identity { member_id: 77, cluster_id: CLUSTER });
        assert!(!beginning.founds && beginning.members == members);
    }
}

/// A two-member cell can't elect a leader until the second member joins.
#[test]
fn a_second_member_joins_a_cell_that_has_no_leader_without_it() {
    let mut core = core(2, true, Told::default());
    let added = Member { id: MemberId(77), name: String::new(), ..member(2, false) };
    hear(&mut core, 0, running(0, None, vec![member(0, true), added]));
    assert!(matches!(core.next(START), Step::Begin(_)));
}

/// The unreachable member may have formed a write quorum with this member's lost disk.
#[test]
fn a_member_does_not_join_on_the_word_of_a_minority() {
    let mut core = core(2, true, Told::default());
    let added = Member { id: MemberId(77), name: String::new(), ..member(2, false) };
    let members = vec![member(0, true), member(1, true), added];
    hear(&mut core, 0, running(0, None, members.clone()));
    assert!(matches!(core.next(10 * SETTLING), Step::Wait(_)));
    hear(&mut core, 1, running(1, None, members));
    assert!(matches!(core.next(10 * SETTLING), Step::Begin(_)));
}

/// The silent member might have gone on with this member's lost disk.
#[test]
fn members_join_one_that_was_restored_alone_once_all_have_answered() {
    for joins in [false, true] {
        let mut core = core(2, joins, Told::default());
        let unstarted = |slot| Member { name: String::new(), ..member(slot, false) };
        hear(&mut core, 0, running(0, None, vec![member(0, false), unstarted(1), unstarted(2)]));
        let step = core.next(10 * SETTLING);
        assert!(matches!(step, Step::Wait(Waits::Operator(reason)) if reason.starts_with("a was restored alone")));
        core.hear(&urls(1), Word::Waiting(standing(1, Vec::new())));
        assert!(matches!(core.next(10 * SETTLING), Step::Begin(beginning) if !beginning.founds));
    }
}

#[test]
fn an_unknown_node_is_told_to_be_added_first() {
    let mut core = core(2, true, Told::default());
    hear(&mut core, 0, running(0, Some(0), vec![member(0, true), member(1, true)]));
    assert!(refusal(core.next(START)).contains("`etcdctl member add c --peer-urls=http://c:2380` first"));
}

/// A simulated process and its disk, for the randomized test.
struct Disk {
    slot: usize,
    told: Told,
    core: FirstStart,
    has_started: bool,
}

impl Disk {
    fn new(slot: usize, number: u64) -> Self {
        let told = Told { disk: number, founders: Vec::new() };
        Self { slot, core: core(slot, false, told.clone()), told, has_started: false }
    }

    fn word(&self) -> Word {
        if self.has_started {
            let mut running = running(self.slot, None, (0..3).map(|slot| member(slot, false)).collect());
            running.group.has_history = false;
            Word::Running(Box::new(Running { founders: self.told.founders.clone(), ..running }))
        } else {
            Word::Waiting(self.core.standing())
        }
    }
}

/// A flaw that is planted around the real logic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// A member drops its list when it hears of another disk.
    TakesBack,
    /// A member assumes that one silent member agrees with it.
    TrustsSilence,
    /// A member starts as soon as it has a list.
    OneStep,
}

#[test]
fn at_most_one_list_of_founders_starts_with_a_majority() {
    let founded = walks(4000, None).expect("no walk founds two clusters");
    assert!(founded > 1000, "only {founded} walks founded a cluster");
}

#[test]
fn each_planted_mistake_founds_two_clusters() {
    for mistake in [Mistake::TakesBack, Mistake::TrustsSilence, Mistake::OneStep] {
        assert!(walks(200_000, Some(mistake)).is_err(), "{mistake:?}");
    }
}

/// Members act on stale responses in any order and are killed and restarted, while addresses switch between disks.
/// Returns how many walks founded a cluster, or the first walk that founded two.
fn walks(count: usize, mistake: Option<Mistake>) -> Result<usize, usize> {
    let (mut seed, mut founded) = (0x9e37_79b9_7f4a_7c15_u64, 0);
    let mut random = move |below: usize| {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        (seed >> 33) as usize % below
    };
    for walk in 0..count {
        let mut disks: Vec<Disk> = (0..3).map(|slot| Disk::new(slot, slot as u64 + 10)).collect();
        let mut at = [0, 1, 2];
        for _ in 0..40 + random(120) {
            let this = random(disks.len());
            match random(100) {
                0..2 if disks.len() < 5 => {
                    let slot = random(3);
                    at[slot] = disks.len();
                    disks.push(Disk::new(slot, disks.len() as u64 + 10));
                }
                0..5 => at[disks[this].slot] = this,
                5..9 if !disks[this].has_started => {
                    let disk = &mut disks[this];
                    disk.core = core(disk.slot, false, disk.told.clone());
                }
                9..55 => {
                    let slot = random(3);
                    let (mut word, number) = (disks[at[slot]].word(), disks[at[slot]].told.disk);
                    let disk = &mut disks[this];
                    if mistake == Some(Mistake::TrustsSilence) && slot == 2 {
                        word = Word::Waiting(Standing { disk: number, ..standing(slot, disk.told.founders.clone()) });
                    }
                    let is_new = !disk.has_started && disk.told.founders.iter().all(|founder| founder.disk != number);
                    if mistake == Some(Mistake::TakesBack) && is_new {
                        disk.told.founders.clear();
                        disk.core.on_written(disk.told.clone());
                    }
                    disk.core.hear(&urls(slot), word);
                }
                _ if disks[this].has_started => {}
                _ => match disks[this].core.next(START) {
                    Step::Hold(founders) => {
                        let disk = &mut disks[this];
                        assert!(disk.told.founders.is_empty(), "walk {walk}: a list is never exchanged");
                        (disk.told.founders, disk.has_started) = (founders, mistake == Some(Mistake::OneStep));
                        disk.core.on_written(disk.told.clone());
                    }
                    Step::Begin(_) => disks[this].has_started = true,
                    Step::Wait(_) => {}
                    Step::Refuse(reason) => panic!("walk {walk}: {reason}"),
                },
            }
        }
        let started = |list: &[Founder]| {
            let of_list = disks.iter().filter(|disk| disk.has_started && disk.told.founders == list);
            of_list.map(|disk| disk.slot).collect::<std::collections::BTreeSet<_>>().len()
        };
        let mut lists: Vec<&[Founder]> = Vec::new();
        for disk in &disks {
            if started(&disk.told.founders) > 1 && !lists.contains(&disk.told.founders.as_slice()) {
                lists.push(&disk.told.founders);
            }
        }
        if lists.len() > 1 {
            return Err(walk);
        }
        founded += lists.len();
    }
    Ok(founded)
}
