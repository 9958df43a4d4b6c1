//! Periodic contacts, in which the home cell's leader exchanges identities with the leader of every other cell.

use std::time::Duration;

use futures_util::future::{join_all, join3};
use tailwater_api::cells::{Cell, Contact, LeaderRequest, LeaderResponse, Links, Point, Points};
use tailwater_api::cells::{leader_request::Request, step::Change};
use tailwater_consensus::UNCONFIRMED_PAUSE;
use tailwater_model::{CellTable, MemberId, Revision, Slot, Slots};
use tailwater_plane::ProposeError;
use tailwater_state::ApplyError;
use tailwater_state::machine::{REPAIRS_LEVEL, Verdict};
use tokio::time::{Instant, sleep, timeout};

use crate::Coordinator;

const CONTACT_INTERVAL: Duration = Duration::from_millis(500);
/// The number of rounds between saves of the other cells' log positions. A new leader only knows the saved positions.
const STORING_ROUNDS: usize = 20;

impl Coordinator {
    /// Contacts the other cells periodically while this member is the leader. The home's leader also drives moves.
    /// Runs until dropped.
    pub async fn contact_cells(&self) {
        drop(self.table_changes().wait_for(Option::is_some).await);
        // A repair uses the same timeout to decide that a cell is lost.
        let pause_max = self.contact_timeout();
        let _until_dropped = crate::Finally(|| self.state().ignore_pauses());
        let notice_pauses = async {
            loop {
                self.state().note_running(pause_max);
                sleep(pause_max / 4).await;
            }
        };
        join3(notice_pauses, self.contact_rounds(), Box::pin(self.drive_moves())).await;
    }

    fn contact_timeout(&self) -> Duration {
        self.config().request_timeout / 3
    }

    async fn contact_rounds(&self) {
        let cells = self.state();
        let mut unled = Instant::now();
        for round in 0..usize::MAX {
            let (leader, is_first) = (self.leader(), cells.is_unconfirmed());
            if leader == MemberId(0) || leader == self.config().member_id {
                unled = Instant::now();
            }
            let is_confirmed = if leader == self.config().member_id {
                let done = self.contact_round(round, is_first).await;
                done.inspect_err(|error| tracing::debug!(%error, "failed to contact the other cells")).is_ok()
            } else {
                *cells.links.lock() = Links::default();
                // By this time, the leader must have finished its first round of contacts.
                unled.elapsed() > self.config().request_timeout
            };
            if is_first && is_confirmed {
                cells.confirm();
            }
            sleep(if cells.is_unconfirmed() { UNCONFIRMED_PAUSE } else { CONTACT_INTERVAL }).await;
        }
    }

    async fn contact_round(&self, round: usize, is_first: bool) -> Result<(), ProposeError> {
        self.barrier().await?;
        let Some((table, own)) = self.attached().filter(|(table, _)| table.has_several()) else { return Ok(()) };
        let cells = self.state();
        let mut links = Links::default();
        let slots = if own == Slot::HOME || is_first { table.all() } else { self.partners(&table, round) };
        let asked = slots.without(own).iter().map(async |slot| (slot, self.contact(&table[slot]).await));
        for (slot, answer) in join_all(asked).await {
            let name = table[slot].name.clone();
            match answer? {
                Answer::Silent => links.silent.push(name),
                Answer::Declined => {}
                Answer::Told(told) => match (told.table.clone().and_then(|it| CellTable::new(it).ok()), told.point) {
                    // Only record a log point that came in a response, because by then the other cell has checked its
                    // log against the previous point.
                    (Some(its), Some(point)) if !its.is_detached() && its.agrees(&table, slot) => {
                        self.work.points.lock().insert((point.cluster_id, point.since), point);
                    }
                    // The cell has joined, but hasn't yet learned that it was added.
                    (Some(its), _) if !its.is_detached() && its.slot_of(table[slot].cluster_id).is_none() => {}
                    _ => drop(links.other_clusters.insert(name, told.table.unwrap_or_default().detached)),
                },
            }
        }
        if self.current_table().is_some_and(|now| now == table) {
            *cells.links.lock() = links;
        }
        if round.is_multiple_of(STORING_ROUNDS) && self.status().format_level >= REPAIRS_LEVEL {
            let points = table.cells().iter().filter_map(|cell| self.last_point(cell, None)).collect();
            self.step(Change::Remember(Points { points })).await?;
        }
        Ok(())
    }

    /// Returns the cells to contact: the home cell and, while it is unavailable, one other cell in rotation, which may
    /// know of a new home cell.
    fn partners(&self, table: &CellTable, round: usize) -> Slots {
        let links = self.state().links.lock();
        let home = &table[Slot::HOME].name;
        let is_away = links.silent.contains(home) || links.other_clusters.contains_key(home);
        let other = table.all().iter().nth(round % table.all().iter().count()).filter(|_| is_away);
        Slots::of(Slot::HOME).and(other.map(Slots::of).unwrap_or_default())
    }

    /// Contacts another cell. Fails only on a local error; an unreachable cell yields `Answer::Silent`.
    async fn contact(&self, cell: &Cell) -> Result<Answer, ProposeError> {
        match self.ask_cell(cell, Request::Contact(self.contact_for(cell.cluster_id).await?)).await {
            Ok(LeaderResponse { contact: Some(told), .. }) => {
                self.meet(&told).await.map(|()| Answer::Told(told.into()))
            }
            Err(ProposeError::Refused(ApplyError::OtherCell)) => Ok(Answer::Declined),
            _ => Ok(Answer::Silent),
        }
    }

    pub(crate) async fn answer_contact(&self, told: Contact) -> Result<Contact, ProposeError> {
        self.meet(&told).await?;
        self.contact_for(told.point.unwrap_or_default().cluster_id).await
    }

    pub(crate) async fn contact_for(&self, cluster_id: u64) -> Result<Contact, ProposeError> {
        let contact = self.read_machine(move |machine| machine.contact(cluster_id)).await?;
        let cell = contact.table.iter().flat_map(|table| &table.cells).find(|cell| cell.cluster_id == cluster_id);
        Ok(Contact { remembered: cell.and_then(|cell| self.last_point(cell, contact.remembered)), ..contact })
    }

    /// Handles a contact message from another cell.
    pub(crate) async fn meet(&self, told: &Contact) -> Result<(), ProposeError> {
        self.barrier().await?;
        let judged = told.clone();
        if let Some(verdict) = self.read_machine(move |machine| machine.verdict(&judged)).await? {
            if let Verdict::Detach(reason) = verdict {
                tracing::error!(
                    reason = reason.refusal(),
                    told_by = told.peer_urls.join(","),
                    "detaching this cell from the cluster"
                );
            }
            self.step(Change::Meet(told.clone())).await?;
        }
        // The cluster can only be restored up to the lowest revision in any cell's archive, so an idle cell must raise
        // its revision too.
        let is_ours = |(own, _): (std::sync::Arc<CellTable>, _)| {
            told.table.as_ref().is_some_and(|its| its.id == own.id() && its.detached().refusal().is_none())
        };
        let floor = Revision(told.revision);
        if floor > self.log_state().revision && !self.archive_url().is_empty() && self.attached().is_some_and(is_ours) {
            self.raise_revision(floor).await?;
        }
        Ok(())
    }

    /// Returns the later of a cell's `stored` log point and the last one that this member received from the cell.
    pub(crate) fn last_point(&self, cell: &Cell, stored: Option<Point>) -> Option<Point> {
        let heard = self.work.points.lock().get(&(cell.cluster_id, cell.since)).copied();
        heard.into_iter().chain(stored).max_by_key(|point| point.position)
    }

    pub(crate) fn links(&self) -> Result<Links, ProposeError> {
        let links = self.leads().then(|| self.state().links.lock().clone()).ok_or(ProposeError::NoLeader)?;
        let progress = Some(self.work.progress.lock().clone()).filter(|progress| progress.id != 0);
        Ok(Links { archive: self.archive_url(), absent: self.absent_members(), progress, ..links })
    }

    /// Sends a request to a cell's leader.
    pub(crate) async fn ask_cell(&self, cell: &Cell, request: Request) -> Result<LeaderResponse, ProposeError> {
        let is_slow = match &request {
            Request::Inspect(it) => it.upgrade || it.with_state || it.call_back.is_some(),
            Request::Moving(it) => it.task.is_some(),
            _ => false,
        };
        let patience = if is_slow { self.config().request_timeout } else { self.contact_timeout() };
        let leader = self.dial(cell).ok_or(ProposeError::Timeout)?;
        let asking =
            leader.ask_leader(tailwater_plane::Request::Cells(LeaderRequest { request: Some(request) }.into()));
        Ok(*Box::try_from(timeout(patience, asking).await.map_err(|_| ProposeError::Timeout)??)?)
    }
}

enum Answer {
    Told(Box<Contact>),
    /// The other leader answers, but not as the cell that was meant.
    Declined,
    Silent,
}
