//! The apply thread: applies committed entries to the state machine, writes the event log, publishes to the tail, and
//! sends responses.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam::channel::{self, TryRecvError};
use raft::eraftpb::Entry;
use tailwater_api::write::{self, command::Command};
use tailwater_eventlog::{EventLog, LogState, Staged};
use tailwater_model::{Cursor, Fact, Frame, MemberId, Position, Revision, StorageError, Tail, TailConfig, Term};
use tailwater_plane::ProposeError;
use tailwater_plane::settling::Settled;
use tailwater_raft_log::RaftLogView;
use tailwater_state::entry::{decode, first_key, take_commands, unreadable};
use tailwater_state::machine::{Cell, Machine, MachineError, quota};
use tailwater_state::{Answer, Applied, ApplyError};
use tokio::sync::oneshot;

use super::apply_metrics::ApplyMetrics;
use super::core::Install;
use super::lease_ends::LeaseEnd;
use super::outcomes::{Applying, Outcomes};
use super::queue::Receiver;
use super::quota::raise_no_space;
use super::shared::{Shared, Waiter};
use super::wall_clock;
use super::work::{self, Charge};
use crate::{InstallError, PeerTransport};

/// Maximum total size, in bytes, of the events batched from several entries into one write.
const WRITE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of commands batched into one write.
const ANSWERS_MAX: usize = 4096;
/// Number of index keys to process between two batches during a compaction.
const INDEX_KEYS: usize = 1000;
/// Number of commands whose keys are prefetched together. Their index nodes must fit in the CPU cache.
const PREFETCHED_COMMANDS: usize = 64;

/// A job for the apply thread.
pub(crate) enum ApplyJob {
    /// Committed entries, in order.
    Entries(Vec<Entry>),
    /// The leader or term changed. Sent as a job so that it reaches the tail in order.
    Leader(Option<MemberId>, Term),
    /// Client queries are waiting in [`Shared::questions`].
    Questions,
    /// The post-compaction merge into the base has reached the compacted revision.
    Merged,
    /// Switch to a copied state, and reply once the switch is durable.
    Install(Box<Staged>, oneshot::Sender<Result<(), InstallError>>),
    /// The raft log has durably caught up with the copied state.
    Installed,
}

type Answered = (Waiter, Position, Result<Answer, ApplyError>);

/// The thread's state.
pub(crate) struct Applier {
    pub(crate) shared: Arc<Shared>,
    pub(crate) machine: Machine,
    pub(crate) events: EventLog,
    /// The stream of changes for readers. Created once the history ID is known.
    pub(crate) tail: Option<Tail>,
    /// Passes the tail to the startup code once it is created.
    pub(crate) tail_made: channel::Sender<Tail>,
    /// Notified when membership changes.
    pub(crate) peers: Arc<dyn PeerTransport>,
    /// The position of the installed copy. Any entries that still arrive at or below this position are skipped.
    installed: Position,
    /// The latest leader update published to the tail.
    leader: Option<Fact>,
    /// The latest [`Fact::Reused`] published to the tail.
    reused: Option<Fact>,
    /// Whether an entry of this round has suspended quiet watches.
    has_suspended: bool,
    /// The last term in which this process was the leader.
    led: Option<Term>,
    /// Membership changes from entries that haven't been written yet.
    cells: Vec<(u64, Cell)>,
    /// Metadata updates to publish at the end of the round.
    facts: Vec<Fact>,
    answers: Vec<Answered>,
    pub(crate) outcomes: Outcomes,
    /// The costs of this round's commands.
    charges: Vec<Charge>,
    /// Whether commands are timed. A simulation doesn't time them, so that it can be replayed.
    has_clock: bool,
    /// Pending physical compactions in ascending order, each with the revision that the merge point must reach to
    /// complete it.
    physical: VecDeque<(Revision, Answered)>,
    /// Used to look up the terms of entries.
    log: RaftLogView,
    /// The number of entries that are applied but not yet written. The next field is their size in bytes.
    entries: usize,
    entry_bytes: usize,
    metrics: ApplyMetrics,
}

impl Applier {
    /// Starts from the loaded state. If the cell is already bootstrapped, the tail is created immediately.
    pub(crate) fn new(
        shared: Arc<Shared>,
        machine: Machine,
        events: EventLog,
        tail_made: channel::Sender<Tail>,
        peers: Arc<dyn PeerTransport>,
        log: RaftLogView,
    ) -> Self {
        let mut applier = Self {
            outcomes: Outcomes::new(machine.state().applied),
            shared,
            machine,
            events,
            tail: None,
            tail_made,
            peers,
            installed: Position(0),
            leader: None,
            reused: None,
            has_suspended: false,
            led: None,
            cells: Vec::new(),
            facts: Vec::new(),
            answers: Vec::new(),
            charges: Vec::new(),
            has_clock: false,
            physical: VecDeque::new(),
            log,
            entries: 0,
            entry_bytes: 0,
            metrics: ApplyMetrics::register(),
        };
        applier.make_tail();
        applier
    }

    fn make_tail(&mut self) {
        let state = self.machine.state();
        if self.tail.is_some() || !self.machine.bootstrapped() {
            return;
        }
        let config = TailConfig { hot_bytes_max: self.shared.config.tail_hot_bytes_max };
        let mut facts = self.machine.facts();
        self.shared.note_auth(&facts, &self.machine);
        facts.append(&mut self.facts);
        facts.extend(self.events.reuse_fact());
        let tail = Tail::new(config, cursor(state), facts).knowing(self.log.terms());
        // Sending fails only if startup was abandoned.
        let _ = self.tail_made.send(tail.clone());
        self.tail = Some(tail);
    }

    /// Runs until all senders are dropped.
    pub(crate) fn run(mut self, jobs: &Receiver<ApplyJob>) -> Result<(), String> {
        self.has_clock = true;
        let end = loop {
            let first = match jobs.try_recv() {
                Ok(job) => job,
                Err(TryRecvError::Disconnected) => break Ok(()),
                // Use idle time to compact the index, one bounded step at a time.
                Err(TryRecvError::Empty) if !self.machine.index_step(INDEX_KEYS) => continue,
                Err(TryRecvError::Empty) => match jobs.recv() {
                    Ok(job) => job,
                    Err(_) => break Ok(()),
                },
            };
            if let Err(error) = self.round(first, jobs) {
                break Err(error.to_string());
            }
        };
        if let Some(tail) = &self.tail {
            tail.close();
        }
        end
    }

    /// Runs one step. Returns `false` if there was nothing to do.
    pub(crate) fn step(&mut self, jobs: &Receiver<ApplyJob>) -> Result<bool, String> {
        match jobs.try_recv() {
            Ok(first) => self.round(first, jobs).map_err(|error| error.to_string()).map(|()| true),
            Err(_) => Ok(!self.machine.index_step(INDEX_KEYS)),
        }
    }

    /// Applies a bounded number of queued jobs, and stores the result in one write.
    fn round(&mut self, first: ApplyJob, jobs: &Receiver<ApplyJob>) -> Result<(), MachineError> {
        let began = Instant::now();
        let before = self.machine.state().revision;
        self.job(first)?;
        while self.machine.output_bytes() < WRITE_BYTES_MAX && self.answers.len() < ANSWERS_MAX {
            let Ok(job) = jobs.try_recv() else { break };
            self.job(job)?;
        }
        self.finish()?;
        let questions = std::mem::take(&mut *self.shared.questions.lock());
        for question in questions {
            question.answer(self);
        }
        self.machine.index_step(INDEX_KEYS);
        let took = began.elapsed();
        self.metrics.apply_seconds.record(took);
        let expected = self.shared.config.slow_apply;
        if took > expected {
            let revision = self.machine.state().revision.0;
            tracing::warn!(?took, ?expected, revision, revisions = revision - before.0, "apply request took too long");
            metrics::counter!(crate::metrics::SLOW_APPLIES).increment(1);
        }
        Ok(())
    }

    fn job(&mut self, job: ApplyJob) -> Result<(), MachineError> {
        match job {
            ApplyJob::Entries(entries) => {
                self.entry_bytes += entry_bytes(&entries);
                for entry in entries {
                    self.entry(entry)?;
                }
            }
            ApplyJob::Leader(leader, term) => {
                if leader == Some(self.shared.config.member_id) {
                    self.led = Some(term);
                }
                self.leader = Some(Fact::Leader(leader, term));
                self.facts.push(Fact::Leader(leader, term));
            }
            // Queries are answered at the end of every round.
            ApplyJob::Questions => {}
            ApplyJob::Merged => self.answer_physical(),
            ApplyJob::Install(staged, reply) => {
                let installed = self.install(*staged)?;
                // The switch happens even if the caller has stopped waiting.
                let _ = reply.send(installed);
            }
            ApplyJob::Installed => self.events.installed_settled()?,
        }
        Ok(())
    }

    fn entry(&mut self, mut entry: Entry) -> Result<(), MachineError> {
        if entry.index <= self.installed.0 {
            return Ok(());
        }
        let position = Position(entry.index);
        let term = Term(entry.term);
        if let Some(tail) = self.tail.as_ref().filter(|_| self.machine.state().applied_term != term) {
            tail.begin_term(position, term);
        }
        self.machine.advance(position, term);
        self.entries += 1;
        for commands in take_commands(&mut entry)?.chunks(PREFETCHED_COMMANDS) {
            self.machine.prefetch(commands.iter().filter_map(|command| first_key(command)));
            for command in commands {
                // Decode one command at a time, so that each reuses the memory of the previous one.
                let command = decode(command).map_err(|reason| unreadable(&entry, &reason))?;
                self.command(position, command).map_err(|error| match error {
                    MachineError::Unknown => unreadable(&entry, &error),
                    error => error,
                })?;
            }
        }
        if self.machine.take_cell_changed() {
            self.cells.push((entry.index, self.machine.cell()));
        }
        if self.machine.take_revisions_reused() {
            self.events.note_reused_revisions();
        }
        if self.machine.adopt_copy(&self.events)? {
            self.start_over()?;
            tracing::info!(revision = self.machine.state().revision.0, "switched to a new copy of etcd's data");
        }
        Ok(())
    }

    fn command(&mut self, position: Position, command: write::Command) -> Result<(), MachineError> {
        let write::Command { proposal_id, proposer_id, caller, floor, request_id, command } = command;
        let own = proposer_id == self.shared.proposer_id;
        let waiter = if own { self.shared.take_waiter(proposal_id) } else { None };
        let merge_wanted = match &command {
            Some(Command::Compact(request)) if request.physical => Some(Revision(request.revision.saturating_sub(1))),
            _ => None,
        };
        let automatic_alarms = match &command {
            Some(Command::Alarm(request)) => self.shared.quota.automatic_after(&self.machine, caller.as_ref(), request),
            _ => None,
        };
        if matches!(&command, Some(Command::LeaseExpire(request)) if request.may_reuse_revisions) {
            self.events.note_reused_revisions();
            self.has_suspended = true;
        }
        let may_change_table = matches!(command, Some(Command::Cells(_)));
        let cost = command.as_ref().map_or(0, quota::cost);
        let began = waiter.as_ref().filter(|waiter| waiter.work.is_heavy() && self.has_clock).map(|_| Instant::now());
        let is_awaited = waiter.as_ref().is_some_and(|waiter| !waiter.answer.is_closed());
        let listener = self.shared.lease_ends.get().filter(|_| self.led == Some(self.machine.state().applied_term));
        let ending = listener.map(|listener| {
            self.machine.collect_ended_leases();
            (listener, LeaseEnd::of(command.as_ref(), caller.as_ref()))
        });
        let raised = self.machine.raise_to(Revision(floor));
        let applying =
            request_id.zip(command.as_ref()).map(|(id, it)| Applying::new(id, it, self.machine.state().revision));
        let applied = match raised {
            Ok(()) => self.machine.apply(&self.events, caller.as_ref(), command, is_awaited),
            Err(refused) => Err(refused.into()),
        };
        if may_change_table {
            self.shared.quota.sweeps.follow(self.machine.table());
        }
        if let Some((listener, cause)) = ending {
            for lease in &self.machine.take_ended_leases() {
                listener(lease, &cause);
            }
        }
        let mut answer = match applied {
            Ok(answer) => Ok(answer),
            Err(MachineError::Refused(refused)) => Err(refused),
            Err(error) => return Err(error),
        };
        if let (Some(applying), Ok(answer)) = (&applying, &answer) {
            self.outcomes.add(applying, answer, cursor(self.machine.state()));
        }
        if let Some(members) = automatic_alarms.filter(|_| answer.is_ok()) {
            self.shared.quota.set_automatic(&self.events, members)?;
        }
        let Some(waiter) = waiter else { return Ok(()) };
        if !waiter.work.is_plain() {
            self.charge(&waiter, began, answer.as_ref().ok());
        }
        // All members must apply the same commands, but their disk usage differs. So a command that exceeds this
        // member's quota is still applied, and only its response reports the error.
        if cost > 0 && answer.is_ok() && !waiter.is_exempt && self.shared.quota.refuses(&self.events, 0) {
            raise_no_space(&self.shared);
            answer = Err(ApplyError::NoSpace);
        }
        let answered = (waiter, position, answer);
        match merge_wanted.filter(|_| answered.2.is_ok()) {
            Some(merge_point) => self.physical.push_back((merge_point, answered)),
            None => self.answers.push(answered),
        }
        Ok(())
    }

    /// See [`Outcomes::settle`].
    pub(super) fn settle(&self, id: write::RequestId, latest: Option<Position>) -> Option<Settled> {
        let now = cursor(self.machine.state());
        self.outcomes.settle(id, latest, now, (self.led == Some(now.term)).then_some(self.shared.config.member_id))
    }

    /// Records a command's cost: the time elapsed since `began`, if it was timed, and the size of its response.
    fn charge(&mut self, waiter: &Waiter, began: Option<Instant>, answer: Option<&Answer>) {
        let time = began.map_or(Duration::ZERO, |began| began.elapsed()) + answer.map_or(Duration::ZERO, work::time_of);
        if waiter.work.is_heavy() || !time.is_zero() {
            self.charges.push(Charge { client: waiter.flow.client(), weight: waiter.work.weight, time });
        }
    }

    /// Writes, publishes and responds, in that order, so that a client that gets a response can always read its
    /// command's effects.
    fn finish(&mut self) -> Result<(), StorageError> {
        let output = self.machine.take_output();
        let entry_bytes = std::mem::take(&mut self.entry_bytes);
        if std::mem::take(&mut self.entries) > 0 {
            let began = Instant::now();
            self.events.write(&output.write)?;
            self.metrics.commit_seconds.record(began.elapsed().as_secs_f64());
            let state = output.write.log_state;
            self.metrics.count(&output);
            if let Some((_, cell)) = self.cells.last() {
                self.peers.set_members(&cell.members);
            }
            let mut facts = output.facts;
            self.shared.note_auth(&facts, &self.machine);
            facts.append(&mut self.facts);
            facts.extend(self.take_reuse());
            {
                let mut lessor = self.shared.lessor.lock();
                for change in output.leases {
                    lessor.apply(change);
                }
            }
            self.shared.note_mirror(&self.machine);
            self.shared.cells.note(&self.machine);
            self.shared.note_shown(state);
            match &self.tail {
                Some(tail) => tail.publish(vec![Arc::new(Frame {
                    position: state.applied,
                    term: state.applied_term,
                    revision: state.revision,
                    events: output.write.events,
                    facts,
                    applied_at_ms: wall_clock::milliseconds(),
                })]),
                None => {
                    self.facts = facts.into_iter().filter(|fact| matches!(fact, Fact::Leader(..))).collect();
                    self.make_tail();
                }
            }
            if output.compacted {
                self.shared.upkeep.want_merge();
            }
            self.metrics.applied.set(state.applied.0 as f64);
            let was_bootstrapped = self.shared.bootstrapped.swap(self.machine.bootstrapped(), Ordering::AcqRel);
            self.shared.note_level(&self.machine);
            self.shared.note_mark(&self.machine);
            if !self.charges.is_empty() {
                self.shared.inbox.lock().charges.append(&mut self.charges);
            }
            let has_cells = !self.cells.is_empty();
            if has_cells {
                // Queue the membership changes before advancing the applied position, because raft must know every
                // change up to that position.
                self.shared.inbox.lock().cells.append(&mut self.cells);
            }
            if self.shared.applied.raise(state.applied.0) || has_cells {
                self.shared.wake();
            }
            // The state is flushed right after the bootstrap.
            if was_bootstrapped { self.shared.upkeep.on_applied(entry_bytes) } else { self.shared.upkeep.wake() }
        } else if let Some(tail) = self.tail.as_ref().filter(|_| !self.facts.is_empty()) {
            // Losing the leader doesn't produce a log entry, but tail readers must still be notified immediately.
            let state = self.machine.state();
            let facts = std::mem::take(&mut self.facts);
            let Cursor { position, term, revision, .. } = cursor(state);
            tail.publish(vec![Arc::new(Frame { position, term, revision, facts, ..Frame::default() })]);
        }
        self.shared.applying_bytes.fetch_sub(entry_bytes, Ordering::Relaxed);
        for (waiter, position, answer) in self.answers.drain(..) {
            answer_waiter(waiter, position, answer);
        }
        // A physical compaction may have had nothing to merge into the base.
        self.answer_physical();
        Ok(())
    }

    /// After a write, returns the [`Fact::Reused`] if readers don't have it yet.
    fn take_reuse(&mut self) -> Option<Fact> {
        if std::mem::take(&mut self.has_suspended) {
            // A replay after a crash would begin the suspension again.
            self.shared.upkeep.want_flush();
        }
        let known = std::mem::replace(&mut self.reused, self.events.reuse_fact());
        self.reused.clone().filter(|fact| Some(fact) != known.as_ref())
    }

    /// Switches to a copied state that is ahead of the current state, and updates everything derived from it.
    fn install(&mut self, staged: Staged) -> Result<Result<(), InstallError>, MachineError> {
        // Changes applied so far belong to the old state.
        self.finish()?;
        let own = self.machine.state();
        let copied = staged.state();
        if copied.applied <= own.applied || self.events.has_overtaken(&staged) {
            return Ok(Err(InstallError::Behind { own: own.applied, copied: copied.applied }));
        }
        if self.machine.bootstrapped() && copied.history != own.history && !self.machine.leads_to(copied.history) {
            return Ok(Err(InstallError::OtherHistory));
        }
        let index = self.events.replace(staged)?;
        self.machine = Machine::open(&self.events, index)?;
        self.log.learn_terms(self.machine.terms());
        self.shared.note_level(&self.machine);
        self.shared.note_mark(&self.machine);
        self.installed = copied.applied;
        let cell = self.machine.cell();
        self.peers.set_members(&cell.members);
        self.start_over()?;
        self.shared.bootstrapped.store(self.machine.bootstrapped(), Ordering::Release);
        let install = Install { index: copied.applied.0, term: copied.applied_term.0, cell };
        self.shared.inbox.lock().install = Some(install);
        let _ = self.shared.applied.raise(copied.applied.0);
        // The replica thread must see the install even if it isn't waiting for any position.
        self.shared.wake();
        tracing::info!(
            position = copied.applied.0,
            revision = copied.revision.0,
            "installed a copy of another member's state"
        );
        Ok(Ok(()))
    }

    /// Restarts the lease timers and the tail from a state machine that was just opened on a new store.
    fn start_over(&mut self) -> Result<(), StorageError> {
        let state = self.machine.state();
        self.outcomes.skip_to(state.applied);
        self.shared.lessor.lock().replace(self.machine.lease_times());
        self.shared.note_mirror(&self.machine);
        self.shared.cells.note(&self.machine);
        self.shared.note_shown(state);
        match &self.tail {
            Some(tail) => {
                let mut facts = self.machine.facts();
                self.shared.note_auth(&facts, &self.machine);
                facts.extend(self.leader.clone());
                facts.extend(self.events.reuse_fact());
                let terms: Vec<_> = self.machine.terms().iter().collect();
                tail.restart_knowing(cursor(state), &facts, &terms);
            }
            None => self.make_tail(),
        }
        self.shared.upkeep.want_merge();
        self.shared.quota.load(&self.events, &self.machine, true)
    }

    /// Responds to the physical compactions that have finished merging into the base. Later compactions may still be
    /// pending.
    fn answer_physical(&mut self) {
        let merge_point = self.events.state().merge_point;
        while let Some((_, (waiter, position, answer))) =
            self.physical.pop_front_if(|(wanted, _)| *wanted <= merge_point)
        {
            answer_waiter(waiter, position, answer);
        }
        self.shared.upkeep.is_merge_awaited.store(!self.physical.is_empty(), Ordering::Relaxed);
    }
}

fn answer_waiter(waiter: Waiter, position: Position, answer: Result<Answer, ApplyError>) {
    let answer = answer.map(|answer| Applied { position, answer }).map_err(ProposeError::Refused);
    // The caller may have stopped waiting.
    let _ = waiter.answer.send(answer);
}

/// Returns the size of the entries' data plus a small overhead per entry.
pub(crate) fn entry_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.data.len() + size_of::<Entry>()).sum()
}

/// Returns the cursor of a reader that has read everything in `state`.
pub(crate) fn cursor(state: LogState) -> Cursor {
    let LogState { history, revision, applied: position, applied_term: term, .. } = state;
    Cursor { history, revision, position, term }
}
