//! Members with empty data directories. Each queries its peers, and the production logic decides how it starts.
//!
//! Requests complete instantly, or are lost if the link is cut.

use std::time::Duration;

use tailwater_consensus::first_start::{Beginning, FirstStart, GroupView, Running, Step, Word};
use tailwater_model::{Fact, MemberId, Source as _};

use super::{Event, World};
use crate::member::Member;
use crate::plan::Bug;
use crate::violation::{Checked, Guarantee, broken};

/// How long a waiting process runs before it restarts to pick up the current member list, in microseconds.
const PATIENCE: u64 = 10_000_000;

/// A process that is querying its peers to decide how to start.
pub(crate) struct Asking {
    pub(crate) core: FirstStart,
    /// When the process started.
    pub(crate) since: u64,
}

impl World {
    /// Starts a process with an empty data directory.
    pub(super) fn start_empty(&mut self, member: usize) -> Checked {
        if self.members[member].asking.is_some() {
            return Ok(());
        }
        let group = self.admin.cell().to_vec();
        let disk = self.random.any();
        let this = &mut self.members[member];
        let founding = this.founding(group);
        let is_alone = !founding.joins && matches!(&founding.members[..], [only] if only.id == this.id);
        if is_alone || self.config.bug == Some(Bug::EmptiedVotes) {
            return self.begin_as(member, founding.beginning());
        }
        if this.told.disk == 0 {
            this.told.disk = disk;
        }
        let core = FirstStart::new(founding, this.flags(), this.told.clone());
        this.asking = Some(Asking { core, since: self.now });
        self.trace.step(self.now, "start empty", &[member as u64]);
        self.schedule(1, Event::Ask { member, since: self.now });
        Ok(())
    }

    fn begin_as(&mut self, member: usize, beginning: Beginning) -> Checked {
        self.trace.step(self.now, "begin", &[member as u64, beginning.identity.member_id]);
        self.check_beginning(member)?;
        let this = &mut self.members[member];
        this.asking = None;
        this.id = MemberId(beginning.identity.member_id);
        this.begun = Some(beginning);
        self.start(member)
    }

    /// Queries every peer once and acts on the resulting decision.
    pub(super) fn ask(&mut self, member: usize, since: u64) -> Checked {
        let is_there = |asking: &Asking| asking.since == since;
        let Some(mut asking) = self.members[member].asking.take_if(|asking| is_there(asking)) else { return Ok(()) };
        let passed = self.now - since;
        let pause = self.members[member].paused_until.saturating_sub(self.now);
        let mut claims_at = None;
        if pause == 0 {
            let (urls, now): (Vec<_>, _) = (asking.core.nodes().cloned().collect(), Duration::from_micros(passed));
            let mut empty = 1;
            for urls in urls {
                let word = self.word(member, &urls);
                empty += usize::from(matches!(word, Word::Waiting(_)));
                asking.core.hear(&urls, word);
            }
            let is_majority = empty > self.members.len() / 2 && self.healing.has_had_outage;
            if is_majority && self.config.bug == Some(Bug::FoundWhenSilent) {
                return self.begin_as(member, self.members[member].founding(self.admin.cell().to_vec()).beginning());
            }
            match asking.core.next(now) {
                Step::Begin(beginning) => return self.begin_as(member, beginning),
                Step::Refuse(_) if self.plan.heals && asking.core.may_claim() => {
                    let leads = |other: &Member| Some(&other.listed.peer_urls[..]) == asking.core.leader();
                    claims_at = self.members.iter().position(leads).filter(|_| self.random.chance(200));
                    self.begin_healing(member);
                }
                Step::Refuse(reason) => return self.refused_start(member, &reason),
                Step::Hold(founders) => {
                    let this = &mut self.members[member];
                    this.told.founders = founders;
                    asking.core.on_written(this.told.clone());
                }
                Step::Wait(_) if passed > PATIENCE => {
                    self.schedule(1000, Event::Start(member));
                    return Ok(());
                }
                Step::Wait(_) => {}
            }
        }
        self.members[member].asking = Some(asking);
        if let Some(leader) = claims_at {
            self.claim(member, leader, self.members[member].told.disk);
        }
        let delay = pause + self.between(5_000, 60_000);
        self.schedule(delay, Event::Ask { member, since });
        Ok(())
    }

    /// Returns the response from the process at these URLs.
    pub(super) fn word(&mut self, asker: usize, urls: &[String]) -> Word {
        let is_up = |index: usize| {
            let other = &self.members[index];
            let reached = !self.network.is_cut(asker, index) && !self.network.is_cut(index, asker);
            let lives = other.running.is_some() || other.asking.is_some();
            reached && lives && other.paused_until <= self.now && other.listed.peer_urls == urls
        };
        let Some(other) = (0..self.members.len()).find(|index| is_up(*index)) else {
            return Word::Silent("it is down".into());
        };
        let this = &mut self.members[other];
        if let Some(Asking { core, .. }) = &this.asking {
            return Word::Waiting(core.standing());
        }
        let (Some(running), Some(begun)) = (&mut this.running, &this.begun) else {
            return Word::Silent("it is down".into());
        };
        let status = running.consensus.status();
        if status.committed > 0 {
            running.first_commit.get_or_insert(status.committed);
        }
        let has_applied = running.first_commit.is_some_and(|committed| status.applied.0 >= committed);
        let mut group = GroupView {
            id: this.id,
            name: this.listed.name.clone(),
            cluster_id: begun.identity.cluster_id,
            has_history: running.source.is_some(),
            members: begun.members.clone(),
            leader: Some(status.leader).filter(|leader| *leader != MemberId(0)),
            term: status.term,
            ..Default::default()
        };
        if let Some(Ok((cursor, facts))) = running.source.as_ref().map(|source| source.transfer_begin()) {
            group.applied = cursor.position;
            let members = facts.into_iter().find_map(|fact| match fact {
                Fact::Members(members) => Some(members),
                _ => None,
            });
            group.members = members.unwrap_or_default();
        }
        let is_caught_up = group.has_history && has_applied;
        Word::Running(Box::new(Running { founders: this.told.founders.clone(), is_caught_up, group }))
    }

    /// Handles a member that refuses to start. The error lists the commands for replacing the member, and a simulated
    /// operator runs them.
    fn refused_start(&mut self, member: usize, reason: &str) -> Checked {
        self.trace.say(self.now, || format!("member {member} may not start: {reason}"));
        self.trace.step(self.now, "refused start", &[member as u64]);
        let this = &self.members[member];
        let is_wanted = self.plan.admin_gap.is_none() || this.is_replaced || self.admin.has(this.id);
        if !is_wanted {
            // The member was added and then removed before it ever started.
            self.members[member].gone = true;
            return Ok(());
        }
        if !reason.contains("`etcdctl member ") {
            return broken(
                Guarantee::Live,
                format!("member {member} may not start, and the error names no remedy: {reason}"),
            );
        }
        if !std::mem::replace(&mut self.members[member].is_replaced, true) {
            self.schedule(1000, Event::Replace(member));
        }
        let delay = self.between(500_000, 1_000_000);
        self.schedule(delay, Event::Start(member));
        Ok(())
    }
}
