//! Operator actions on a whole cell while its fanouts keep running: rolling back disks, restoring a backup, or
//! recreating the cluster.
//!
//! These scenarios run last, after the world has settled, because they may deliberately lose acknowledged writes. The
//! oracle must then know which version of the history is authoritative. A majority of the members keep going, and the
//! fanouts must converge on their data. Watches and reads on standalone fanouts are disabled in the meantime, because a
//! fanout that hasn't noticed the change would serve the discarded history.
//!
//! The remaining members come back with their old data. Until they are replaced, they must stay out of the cell and
//! keep that data.

use tailwater_model::Revision;

use super::{Event, World};
use crate::member::{Member, SavedDisk};
use crate::oracle::Moment;
use crate::oracle::truth::Truth;
use crate::plan::{Bug, Undone};
use crate::violation::{Checked, Guarantee, Violation, broken};

/// Number of client operations in each stage.
const OPERATIONS: u64 = 30;
/// How long all members stay down, in microseconds. Terms are derived from the wall clock in whole seconds, and a real
/// rollback takes longer than a second.
const AWAY: u64 = 2_000_000;
/// Polling interval while waiting for the other members to advance.
const LOOK: u64 = 200_000;

/// The current stage of the scenario.
#[derive(Default)]
pub(super) enum Undo {
    #[default]
    Ahead,
    /// The disks and the oracle's state have been saved. Writes made from now on will be undone.
    Saved(Vec<SavedDisk>, Moment),
    /// The cluster was recreated. Holds the old disks and their history.
    Anew(Vec<SavedDisk>, Truth),
    /// Some members have diverged from the majority. Holds their history.
    Parted(Truth),
    /// All members have the same log history again.
    Done,
}

impl Undo {
    pub(super) fn has_begun(&self) -> bool {
        !matches!(self, Self::Ahead)
    }
}

impl World {
    /// Called once the world has settled. Returns `true` if it starts another stage.
    pub(super) fn undo(&mut self) -> Checked<bool> {
        let stage = std::mem::replace(&mut self.undo, Undo::Done);
        let Some(undone) = self.plan.undone else { return Ok(false) };
        let all: Vec<usize> = (0..self.members.len()).collect();
        match stage {
            Undo::Done => return Ok(false),
            Undo::Ahead => {
                self.trace.step(self.now, "save", &[]);
                for watcher in &mut self.watchers {
                    watcher.retire();
                }
                // Crashed members were restarted early so that the world could settle. Cancel their scheduled restarts,
                // which would interrupt the scenario.
                self.queue.retain(|scheduled| !matches!(scheduled.0.event, Event::Start(_)));
                self.crash_all(&all);
                let disks = self.members.iter().map(|member| member.save(self.root.path())).collect::<Result<_, _>>();
                let disks = disks.map_err(unsound)?;
                if undone == Undone::Anew {
                    let old = self.oracle.truth.clone();
                    for member in &mut self.members {
                        member.empty();
                    }
                    self.begin_anew(Moment::whole(Revision(1)));
                    self.undo = Undo::Anew(disks, old);
                } else {
                    self.undo = Undo::Saved(disks, self.oracle.moment());
                }
                self.start_all(&all);
            }
            Undo::Saved(disks, moment) => self.go_back(undone, disks, moment)?,
            Undo::Anew(disks, old) => {
                let stray = self.random.index(all.len());
                self.crash_all(&[stray]);
                let disk = disks.into_iter().nth(stray).expect("there is one for each member");
                self.members[stray].put_back(disk).map_err(unsound)?;
                self.stray(&[stray], old);
            }
            Undo::Parted(old) => self.replace_strays(&old)?,
        }
        self.go_on(OPERATIONS, AWAY + 2_000_000);
        Ok(true)
    }

    /// Rolls back all disks, or a majority of them, to `moment`.
    fn go_back(&mut self, undone: Undone, disks: Vec<SavedDisk>, moment: Moment) -> Checked {
        let mut all: Vec<usize> = (0..self.members.len()).collect();
        let first = self.random.index(all.len());
        all.rotate_left(first);
        let most = if undone == Undone::All { all.len() } else { all.len() / 2 + 1 };
        let (back, others) = all.split_at(most);
        self.trace.step(self.now, "put back", &[undone as u64, first as u64]);
        if undone == Undone::Remembered {
            self.crash_all(back);
            self.restart_those_that_remember(others);
        } else {
            self.crash_all(&all);
        }
        let quotas = Vec::from_iter(self.has_quotas().then(|| self.some_quota()));
        let old = self.oracle.truth.clone();
        let cell = self.admin.cell().to_vec();
        for (member, disk) in disks.into_iter().enumerate().filter(|(member, _)| back.contains(member)) {
            match undone {
                Undone::Restored => {
                    self.members[member].restore(&old, moment.revision(), &cell, &quotas).map_err(|error| {
                        Violation { guarantee: Guarantee::Sound, what: format!("a backup can't be restored: {error}") }
                    })?
                }
                _ => self.members[member].put_back(disk).map_err(unsound)?,
            }
        }
        match undone {
            // No write may be lost, so the oracle keeps its history.
            Undone::Remembered => {}
            // The restored history is not compacted.
            Undone::Restored => self.begin_anew(Moment::whole(moment.revision())),
            _ => self.oracle.go_back(moment),
        }
        self.start_all(back);
        if !others.is_empty() && undone != Undone::Remembered {
            self.stray(others, old);
        }
        Ok(())
    }

    /// Sometimes restarts the up-to-date members, so that they have to read the commit index from their disks.
    fn restart_those_that_remember(&mut self, members: &[usize]) {
        let forgets = self.config.bug == Some(Bug::CommitForgotten);
        if forgets || self.random.chance(500) {
            self.crash_all(members);
            for member in members {
                if forgets {
                    self.members[*member].forget_commit();
                }
                self.schedule(1000, Event::Start(*member));
            }
        }
        if self.config.bug.is_some() || self.random.chance(500) {
            // Pause the up-to-date members once they have reported their log history, so that they can't be elected
            // before the others.
            for member in members {
                self.schedule(AWAY + 200_000, Event::Pause(*member));
            }
        }
    }

    /// Pauses a member for several election timeouts.
    pub(super) fn pause(&mut self, member: usize) {
        self.members[member].paused_until = self.now + 4_000_000;
    }

    /// Starts a new history for the cell.
    fn begin_anew(&mut self, from: Moment) {
        self.oracle.go_back(from);
        self.admin.begin_anew();
    }

    fn crash_all(&mut self, members: &[usize]) {
        for member in members {
            self.crash(*member, None);
        }
    }

    fn start_all(&mut self, members: &[usize]) {
        for member in members {
            self.schedule(AWAY, Event::Start(*member));
        }
    }

    /// Marks `members` as still having the old history. They restart once the other members have advanced.
    fn stray(&mut self, members: &[usize], old: Truth) {
        for member in members {
            self.members[*member].strayed = true;
            self.schedule(AWAY, Event::Return(*member));
        }
        self.undo = Undo::Parted(old);
    }

    /// Restarts a diverged member once the other members have a leader that has committed an entry.
    pub(super) fn return_stray(&mut self, member: usize) -> Checked {
        let goes_on = |other: &Member| {
            let Some(running) = &other.running else { return false };
            let status = running.consensus.status();
            let log_history = running.consensus.log_history();
            status.leader == other.id && log_history.term == status.term
        };
        if self.members.iter().any(goes_on) {
            return self.start(member);
        }
        self.schedule(LOOK, Event::Return(member));
        Ok(())
    }

    /// Checks that the diverged members have kept their data, then wipes and replaces those members.
    fn replace_strays(&mut self, old: &Truth) -> Checked {
        for member in 0..self.members.len() {
            if !self.members[member].strayed {
                continue;
            }
            let Some((from, stored)) = self.stored(member)? else {
                return broken(Guarantee::Durable, format!("member {member} has lost its history"));
            };
            old.compare(member, from, &stored)?;
            self.crash(member, None);
            self.members[member].strayed = false;
            self.empty_disk(member);
            self.schedule(AWAY, Event::Start(member));
        }
        Ok(())
    }
}

fn unsound(error: std::io::Error) -> Violation {
    Violation { guarantee: Guarantee::Sound, what: format!("a state can't be copied: {error}") }
}
