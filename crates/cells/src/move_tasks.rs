//! What a cell's leader does for a move when the home's leader asks. It keeps no state between requests.

use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_api::cells::{Backlog, Conditions, CopyReport, Prepare, move_request::Task, move_step, step::Change};
use tailwater_api::cells::{Carry, EventPlace, Measure, MoveRequest, MoveResponse, MoveStep, ReadChanges, Span};
use tailwater_api::mvccpb::KeyValue;
use tailwater_eventlog::{EventLog, counted_bytes};
use tailwater_model::{
    AlarmKind, Event, EventKind, HistoryError, HistoryPoint, KeyRange, LeaseId, LiveChunk, Revision,
};
use tailwater_plane::ProposeError;
use tailwater_state::ApplyError;
use tailwater_state::machine::{MOVES_LEVEL, Machine, RangeCopy, TENANTS_LEVEL, quota_in_the_way};

use crate::{Coordinator, refused};

/// The size of the keys and values in one carry. It bounds how long a carry delays the target's other writes.
const CARRY_BYTES: usize = 1 << 20;
/// The log reads several keys at a time, so large values overshoot that size. Beyond this one, keys are left for later.
const CARRY_BYTES_MAX: usize = 8 * CARRY_BYTES;
/// The number of keys that one request adds to a report, so that a large range can't make the request time out.
const MEASURED_KEYS: usize = 100_000;
/// Carries leave the quota divided by this number free, so that they never cause a NOSPACE alarm.
const RESERVED_PART: u64 = 10;

/// Completes "a release that has".
pub(crate) const MOVING_QUOTAS: &str = "moves of quotas";

type Answered = Result<MoveResponse, ProposeError>;

impl Coordinator {
    pub(crate) async fn do_move_task(&self, MoveRequest { step, version, task }: MoveRequest) -> Answered {
        self.once_confirmed(self.barrier()).await?;
        // A cluster that is about to be added has no table yet, and is asked with step 0.
        let is_new = step == 0 && matches!(task, Some(Task::Prepare(_)));
        if !is_new {
            self.reach_step(version, step).await?;
        }
        match task {
            None => Ok(MoveResponse::default()),
            Some(Task::Prepare(prepare)) => self.prepare_move(prepare).await,
            Some(Task::Measure(measure)) => self.report_copy(measure).await,
            Some(Task::ReadKeys(span)) => self.read_keys(span).await,
            Some(Task::ReadChanges(read)) => self.read_changes(read).await,
            Some(Task::Propose(step)) => self.change_copy(step).await,
        }
    }

    /// Fails unless this cell has, or can get from the home, the table that a request was made for.
    async fn reach_step(&self, version: i64, step: u64) -> Result<(), ProposeError> {
        let reached = || self.attached().map(|(table, _)| (table.message().version, table.message().step));
        if reached() < Some((version, step)) && self.home().is_some() {
            self.hear_home(Vec::new()).await?;
        }
        match reached() {
            Some(reached) if reached == (version, step) => Ok(()),
            Some(_) => Err(refused("its table of cells differs from the home's")),
            None => Err(refused("it isn't serving; see `tailwater cells show`")),
        }
    }

    async fn prepare_move(&self, Prepare { upgrade, has_quotas }: Prepare) -> Answered {
        if upgrade {
            self.reach_moves().await?;
        }
        if upgrade && has_quotas {
            self.reach_level(TENANTS_LEVEL, MOVING_QUOTAS).await?;
        }
        self.check_level(MOVES_LEVEL, "`cells move`")?;
        let alarms: Vec<_> = self.read_machine(|machine| machine.alarms().map(|alarm| alarm.kind).collect()).await?;
        let conditions = Conditions {
            settings: self.work.settings.get().cloned().flatten(),
            archive: self.archive_url(),
            // A cell that is beyond its quota would lose the allowance for the range that it gets.
            has_no_space: alarms.contains(&AlarmKind::NoSpace)
                || self.space().is_some_and(|(size, quota)| size >= quota),
            is_corrupt: alarms.contains(&AlarmKind::Corrupt),
            moves_quotas: self.check_level(TENANTS_LEVEL, MOVING_QUOTAS).is_ok(),
        };
        Ok(MoveResponse { room: self.room_for_carries(), conditions: Some(conditions), ..MoveResponse::default() })
    }

    fn room_for_carries(&self) -> Option<u64> {
        self.space().map(|(counted, quota)| (quota - quota / RESERVED_PART).saturating_sub(counted))
    }

    async fn report_copy(&self, Measure { span, base, moves_quotas }: Measure) -> Answered {
        let span = span.unwrap_or_default();
        let range = KeyRange::from(&span);
        let read = move |it: &Machine| {
            // The plan of a move raises the level if there are quotas, but one may have been set since.
            let is_too_late = it.level() < TENANTS_LEVEL && it.table().is_some_and(|table| table.frozen().is_some());
            (it.range_copy(), it.quotas_moving_with(&range), is_too_late)
        };
        let (copy, quotas, is_too_late) = self.read_machine(read).await?;
        let quotas = match quotas {
            Ok(quotas) => quotas,
            Err(error) => return Ok(obstacle(error.to_string())),
        };
        if let Some(quota) = quotas.first().filter(|_| is_too_late || !moves_quotas) {
            return Ok(obstacle(quota_in_the_way(&quota.prefix)));
        }
        let report = CopyReport { quotas, ..self.read_log(move |log| measured(log, &copy, &span, base)).await? };
        Ok(MoveResponse { report: Some(report), ..MoveResponse::default() })
    }

    async fn read_keys(&self, mut span: Span) -> Answered {
        // Read the revision first, so that every later change is either in the keys or above that revision.
        let next = Some(EventPlace { revision: self.log_state().revision.next().0, sub: 0 });
        let range = KeyRange::from(&span);
        let live = self.read_log(move |log| Ok(cut(log.live(&range, None, CARRY_BYTES, None)?))).await?;
        if let Some(last) = live.resume_after {
            span.end = Span::from(&KeyRange::Key(last)).end;
        }
        let carry = Carry { whole: Some(span), ..self.carry_of(live.events).await? };
        Ok(MoveResponse { carry: Some(carry), next, ..MoveResponse::default() })
    }

    async fn read_changes(&self, ReadChanges { span, from, counts_unread }: ReadChanges) -> Answered {
        let range = KeyRange::from(&span.unwrap_or_default());
        let EventPlace { revision, sub } = from.unwrap_or_default();
        let from = HistoryPoint { revision: Revision(revision), sub };
        let to = self.log_state().revision;
        if from.revision > to {
            let next = Some(EventPlace { revision, sub });
            return Ok(MoveResponse { carry: Some(Carry::default()), next, ..MoveResponse::default() });
        }
        let ranges = [range.clone()];
        let read = move |log: &EventLog| match log.history(&ranges, from, to, false, CARRY_BYTES) {
            Err(HistoryError::Compacted(_)) => Ok(None),
            chunk => chunk.map(Some),
        };
        let Some(chunk) = self.read_log(read).await? else { return Ok(MoveResponse::default()) };
        let next = chunk.next.unwrap_or(HistoryPoint { revision: to.next(), sub: 0 });
        let puts = chunk.events.iter().map(|found| &found.event).filter(|event| event.kind() == EventKind::Put);
        let read_bytes = puts.map(|put| (put.key().len() + put.value().len()) as u64).sum();
        let mut backlog = Backlog { read_bytes, unread_bytes: None };
        if counts_unread {
            let copy = self.read_machine(Machine::range_copy).await?;
            backlog.unread_bytes = Some(self.read_log(move |_| Ok(copy.bytes_put(&range, next.revision))).await?);
        }
        Ok(MoveResponse {
            carry: Some(self.carry_of(chunk.events.into_iter().map(|found| found.event).collect()).await?),
            next: Some(EventPlace { revision: next.revision.0, sub: next.sub }),
            has_more: chunk.next.is_some(),
            backlog: Some(backlog),
            ..MoveResponse::default()
        })
    }

    /// Returns a carry with the last of each key's `events`.
    async fn carry_of(&self, events: Vec<Arc<Event>>) -> Result<Carry, ProposeError> {
        let mut last = BTreeMap::new();
        for event in &events {
            last.insert(event.bytes().slice_ref(event.key()), event);
        }
        let mut carry = Carry::default();
        for (key, event) in last {
            match event.kind() {
                EventKind::Put => carry.kvs.push(key_value(key, event)),
                EventKind::Delete => carry.deleted.push(key),
            }
        }
        let leases: BTreeSet<_> = carry.kvs.iter().map(|kv| kv.lease).filter(|lease| *lease != 0).collect();
        carry.leases = self.leases_where(leases.into_iter().collect(), true).await?;
        Ok(carry)
    }

    /// Returns those of `leases` that this cell holds, or those that it lacks.
    async fn leases_where(&self, mut leases: Vec<i64>, is_held: bool) -> Result<Vec<i64>, ProposeError> {
        if leases.is_empty() {
            return Ok(leases);
        }
        self.read_machine(move |machine| {
            leases.retain(|id| machine.has_lease(LeaseId(*id)) == is_held);
            leases
        })
        .await
    }

    /// Proposes a step that changes this cell's copy of the range.
    async fn change_copy(&self, step: MoveStep) -> Answered {
        if let Some(move_step::Change::Carry(carry)) = &step.change {
            let bytes: u64 = carry.kvs.iter().map(|kv| counted_bytes(kv.key.len(), kv.value.len())).sum();
            if self.room_for_carries().is_some_and(|room| room < bytes) {
                return Ok(obstacle("it is nearly full; raise its --quota-backend-bytes, or compact".into()));
            }
            let unknown = self.leases_where(carry.leases.clone(), false).await?;
            if !unknown.is_empty() && !self.is_home() {
                self.hear_home(unknown).await?;
            }
        }
        if !step.quotas.is_empty() {
            self.reach_level(TENANTS_LEVEL, MOVING_QUOTAS).await?;
        }
        let is_sweep = matches!(step.change, Some(move_step::Change::Sweep(_)));
        match self.step(Change::Moving(step)).await {
            Err(ProposeError::Refused(ApplyError::NoSpace | ApplyError::Corrupt)) => {
                return Ok(obstacle("it has an alarm; see `tailwater alarm list`".into()));
            }
            proposed => proposed?,
        };
        let swept = self.current_table().and_then(|table| table.open_move().cloned()).filter(|_| is_sweep);
        let Some(swept) = swept else { return Ok(MoveResponse::default()) };
        let keys_left = self.read_machine(move |machine| machine.range_copy().count(&swept.range)).await?;
        Ok(MoveResponse { keys_left, ..MoveResponse::default() })
    }
}

/// Drops the keys that don't fit into one carry, but keeps the first.
fn cut(mut live: LiveChunk) -> LiveChunk {
    let mut bytes = 0;
    let fitting = live.events.iter().take_while(|event| {
        bytes += event.bytes().len();
        bytes <= CARRY_BYTES_MAX
    });
    let kept = fitting.count().max(1);
    if kept < live.events.len() {
        live.events.truncate(kept);
        live.resume_after = live.events.last().map(|last| Bytes::copy_from_slice(last.key()));
    }
    live
}

/// Continues or updates `base`, or starts a new report if that isn't possible.
fn measured(
    log: &EventLog,
    copy: &RangeCopy,
    span: &Span,
    base: Option<CopyReport>,
) -> Result<CopyReport, HistoryError> {
    let mut report = base.and_then(|base| copy.resume(base, span)).unwrap_or_else(|| copy.begin(span));
    copy.extend(&mut report, span, MEASURED_KEYS);
    if report.rest.is_some() {
        return Ok(report);
    }
    let range = KeyRange::from(span);
    let mut changed = BTreeSet::new();
    let mut next = Some(HistoryPoint { revision: Revision(report.revision).next(), sub: 0 });
    while let Some(from) = next.filter(|from| from.revision <= copy.revision) {
        let chunk = log.history(from_ref(&range), from, copy.revision, false, CARRY_BYTES)?;
        changed.extend(chunk.events.iter().map(|found| Bytes::copy_from_slice(found.event.key())));
        next = chunk.next;
    }
    copy.update(&mut report, changed);
    Ok(report)
}

fn key_value(key: Bytes, event: &Event) -> KeyValue {
    let envelope = event.envelope();
    KeyValue {
        key,
        create_revision: envelope.create_revision.0,
        mod_revision: envelope.revision.0,
        version: envelope.version,
        value: event.bytes().slice_ref(event.value()),
        lease: envelope.lease.0,
    }
}

fn obstacle(obstacle: String) -> MoveResponse {
    MoveResponse { obstacle, ..MoveResponse::default() }
}
