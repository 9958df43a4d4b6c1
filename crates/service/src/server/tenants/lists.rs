//! Divides the memory for large lists among clients. When it runs out, lists are queued fairly, and responses that
//! nobody is reading are aborted. Only the connection that holds the most memory is refused immediately.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_api::tenants::Activity;
use tailwater_fanout::{ListPermit, RangeAnswer, RangeQuery, ReadError};
use tailwater_model::fair::Flow;
use tailwater_model::readable;
use tailwater_rpc::status::{Code, Fault};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::names;
use crate::answer::{Answer, Chunks};
use crate::auth::Credentials;
use crate::server::ApiServer;
use crate::turns::Turns;

const WAIT_MAX: Duration = Duration::from_secs(5);
/// A response that hasn't been read for this long may be aborted.
const STALL_MAX: Duration = Duration::from_secs(2);
/// The list at the front of the queue polls for freed memory at this interval. It retries its read at least once every
/// `LOOKS_MAX` polls.
const LOOK_INTERVAL: Duration = Duration::from_millis(5);
const LOOKS_MAX: usize = 100;
/// Maximum number of unsent responses per client for txns that return one large value. The limit exists because all
/// writes wait while each value is read.
const LARGE_VALUES_MAX: usize = 4;
const ENDED: &str =
    "tailwater: this response was aborted because the client stopped reading it and other lists needed its memory";

#[derive(Default)]
pub(super) struct Lists {
    turns: Turns,
    /// The responses that hold memory, keyed by their memory address.
    held: Mutex<BTreeMap<usize, Arc<Held>>>,
    /// Each client's semaphore for txns that return one large value.
    large_values: Mutex<BTreeMap<Flow, Weak<Semaphore>>>,
}

struct Held {
    flow: Flow,
    /// Identifies the client, and holds the size of this response.
    row: Activity,
    /// Whether this is the response to a write, and so may hold one of the client's permits for large values.
    has_turn: bool,
    /// The rest of the response, and when the client last read from it. `None` once the response has been aborted.
    rest: Mutex<Option<(Answer, Instant)>>,
}

struct Sending(ApiServer, Arc<Held>);

impl Lists {
    pub(super) fn rows(&self) -> Vec<Activity> {
        self.held.lock().values().map(|held| held.row.clone()).collect()
    }

    /// Among the responses that match `is_fit`, finds the client that holds the most memory, and then that client's
    /// connection that holds the most. Returns one of its responses.
    fn of_largest_holder(&self, is_fit: impl Fn(&Held) -> bool) -> Option<Arc<Held>> {
        let (all, mut bytes) = (self.held.lock(), BTreeMap::<Flow, u64>::new());
        for held in all.values() {
            for holder in [held.flow.client(), held.flow] {
                *bytes.entry(holder).or_default() += held.row.unread_bytes;
            }
        }
        all.values()
            .filter(|held| is_fit(held))
            .max_by_key(|held| (bytes[&held.flow.client()], bytes[&held.flow]))
            .cloned()
    }

    /// Aborts a response that nobody is reading. If `client` is given, picks a response that may hold one of that
    /// client's permits for large values.
    fn end_a_stalled_response(&self, client: Option<Flow>) {
        let now = Instant::now();
        let is_stalled = |held: &Held| held.rest.lock().as_ref().is_some_and(|(_, moved)| now - *moved >= STALL_MAX);
        let is_fit =
            |held: &Held| client.is_none_or(|client| held.flow.client() == client && held.has_turn) && is_stalled(held);
        let Some(held) = self.of_largest_holder(is_fit) else { return };
        self.held.lock().remove(&Arc::as_ptr(&held).addr());
        *held.rest.lock() = None;
        let Activity { name, address, unread_bytes, .. } = &held.row;
        tracing::warn!(
            remote = address,
            user = readable(name),
            unread_bytes,
            "aborted a range response because the client stopped reading it"
        );
    }
}

impl ApiServer {
    /// Reads a range, waiting for list memory if necessary. `beside` is the memory that the same response already
    /// holds.
    pub(crate) async fn range_in_turn(
        &self,
        by: &Credentials,
        query: impl Fn() -> RangeQuery,
        beside: usize,
    ) -> Result<RangeAnswer, ReadError> {
        let read = || self.fanout().range_beside(query(), beside);
        self.in_turn(by, read, |answer| answer.permit.bytes() > 0 && beside == 0).await
    }

    /// Reserves list memory for a response, waiting for it if necessary.
    pub(crate) async fn reserve_in_turn(&self, by: &Credentials, bytes: usize) -> Result<ListPermit, ReadError> {
        let reserve = || std::future::ready(self.fanout().reserve_list(bytes));
        self.in_turn(by, reserve, |permit| permit.bytes() > 0).await
    }

    /// Runs `attempt`, and again in this client's turn if memory is short. `is_first_share` says whether its result is
    /// the first to hold memory for its response.
    async fn in_turn<T, F: Future<Output = Result<T, ReadError>>>(
        &self,
        by: &Credentials,
        attempt: impl Fn() -> F,
        is_first_share: impl Fn(&T) -> bool,
    ) -> Result<T, ReadError> {
        match attempt().await {
            Err(ReadError::TooManyRequests) => {}
            // Don't jump the queue: freed memory goes to the lists that are already waiting.
            Ok(result) if is_first_share(&result) && self.tenants().lists.turns.are_taken() => {}
            result => return result,
        }
        Box::pin(self.await_list_memory(by, attempt)).await
    }

    /// Waits for this client's turn, and then retries `attempt` until it gets the memory it needs.
    async fn await_list_memory<T, F: Future<Output = Result<T, ReadError>>>(
        &self,
        by: &Credentials,
        attempt: impl Fn() -> F,
    ) -> Result<T, ReadError> {
        let lists = &self.tenants().lists;
        let flow = by.flow(&self.user_of(by));
        let deadline = Instant::now() + WAIT_MAX;
        if lists.of_largest_holder(|_| true).is_none_or(|largest| largest.flow != flow) {
            // If the wait for a turn times out, a list that fits in memory is still served.
            let _turn = timeout_at(deadline, lists.turns.take(flow)).await;
            loop {
                let held = self.fanout().list_bytes();
                match attempt().await {
                    Err(ReadError::TooManyRequests) if Instant::now() >= deadline => break,
                    Err(ReadError::TooManyRequests) => {}
                    result => return result,
                }
                for _ in 0..LOOKS_MAX {
                    lists.end_a_stalled_response(None);
                    if self.fanout().list_bytes() < held || Instant::now() >= deadline {
                        break;
                    }
                    sleep(LOOK_INTERVAL).await;
                }
            }
        }
        self.fanout().count_refused_list();
        Err(ReadError::TooManyRequests)
    }

    /// Waits until the client is below its limit of concurrent txns that return one large value.
    pub(crate) async fn turn_for_large_value(&self, by: &Credentials) -> Result<OwnedSemaphorePermit, Fault> {
        let client = by.flow(&self.user_of(by)).client();
        let turns = {
            let mut all = self.tenants().lists.large_values.lock();
            all.get(&client).and_then(Weak::upgrade).unwrap_or_else(|| {
                let turns = Arc::new(Semaphore::new(LARGE_VALUES_MAX));
                all.retain(|_, turns| turns.strong_count() > 0);
                all.insert(client, Arc::downgrade(&turns));
                turns
            })
        };
        let deadline = Instant::now() + self.config().request_timeout();
        let mut turn = pin!(turns.acquire_owned());
        while Instant::now() < deadline {
            if let Ok(turn) = timeout(STALL_MAX / 4, &mut turn).await {
                return Ok(turn.expect("the semaphore is never closed"));
            }
            self.tenants().lists.end_a_stalled_response(Some(client));
        }
        self.fanout().count_refused_list();
        Err(ReadError::TooManyRequests.into())
    }

    /// Registers a response that holds list memory, so that it can be aborted.
    pub(super) fn hold(&self, by: &Credentials, answer: Answer) -> Answer {
        let user = self.user_of(by);
        let row = names::row(by.name(&user).as_bytes(), Some(by.origin.ip()));
        let row = Activity { unread_bytes: answer.list_bytes() as u64, ..row };
        let has_turn = matches!(answer, Answer::Counted(_));
        let held =
            Arc::new(Held { flow: by.flow(&user), row, has_turn, rest: Mutex::new(Some((answer, Instant::now()))) });
        self.tenants().lists.held.lock().insert(Arc::as_ptr(&held).addr(), held.clone());
        Answer::Stream(Box::new(Sending(self.clone(), held)))
    }
}

impl Chunks for Sending {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let Some((answer, moved)) = &mut *self.1.rest.lock() else { return Poll::Ready(None) };
        *moved = Instant::now();
        answer.poll_chunk(cx).map(Result::ok)
    }

    fn status(&self) -> (i32, String) {
        if self.1.rest.lock().is_some() { (0, String::new()) } else { (Code::ResourceExhausted as i32, ENDED.into()) }
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.tenants().lists.held.lock().remove(&Arc::as_ptr(&self.1).addr());
    }
}
