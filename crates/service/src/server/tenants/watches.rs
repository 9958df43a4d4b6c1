//! Counts each client's watchers on this node, and enforces the per-user limits.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::tenants::Activity;
use tailwater_api::write::Caller;
use tailwater_fanout::CreateWatch;
use tailwater_rpc::marks::FIRST_SWAPPED;
use tailwater_rpc::methods::Method;
use tailwater_rpc::origin::Via;
use tailwater_rpc::status::Fault;

use super::names::row;
use super::{AuditLevel, CallRecord};
use crate::auth::Credentials;
use crate::server::ApiServer;

/// Watcher counts by client name and address. The entry with no address holds the name's total.
type Counts = BTreeMap<(String, Option<IpAddr>), u64>;

#[derive(Default)]
pub(super) struct Watches {
    counts: Mutex<Counts>,
}

/// The watchers of one stream. They are counted until this is dropped.
pub(crate) struct WatchCount {
    server: ApiServer,
    part: Part,
    /// Whether this stream carries a gateway's shared watch. The watchers that share it are counted and logged on their
    /// own streams.
    is_shared: bool,
    /// Whether the watchers are counted on this stream rather than on another.
    is_counted: bool,
    /// The old and new watch IDs of each swap that a gateway hasn't finished, mapped in both directions. Each pair
    /// counts as one watcher.
    swaps: BTreeMap<i64, i64>,
}

/// One stream's contribution to the counts.
struct Part {
    name: String,
    ip: IpAddr,
    count: u64,
}

impl Watches {
    pub(super) fn rows(&self) -> Vec<Activity> {
        let counts = self.counts.lock();
        let rows = counts.iter().filter(|((_, ip), _)| ip.is_some());
        rows.map(|((name, ip), count)| Activity { watches: *count, ..row(name.as_bytes(), *ip) }).collect()
    }
}

impl WatchCount {
    pub(crate) fn new(server: ApiServer, by: &Credentials) -> Self {
        let part = Part { name: String::new(), ip: by.origin.ip(), count: 0 };
        let is_shared = by.origin.via == Via::Node;
        Self { server, part, is_shared, is_counted: !is_shared, swaps: BTreeMap::new() }
    }

    /// Sets the number of watches that are running on the stream.
    #[inline]
    pub(crate) fn set(&mut self, watches: usize) {
        let count = if self.is_counted { watches.saturating_sub(self.swaps.len() / 2) as u64 } else { 0 };
        if self.part.count != count {
            self.part.change(&mut self.server.tenants().watches.counts.lock(), count);
        }
    }

    /// Records that the stream serves part of a watcher that is counted on another stream.
    pub(crate) fn count_elsewhere(&mut self) {
        self.is_counted = false;
    }

    /// Records that the watch `new` has been started to replace `old`.
    pub(crate) fn on_swap(&mut self, old: i64, new: i64) {
        self.swaps.extend([(old, new), (new, old)]);
    }

    /// A gateway finishes a swap by cancelling either of its watches.
    pub(crate) fn on_cancel(&mut self, watch_id: i64) {
        let Some(other) = self.swaps.remove(&watch_id) else { return };
        self.swaps.remove(&other);
        if self.swaps.is_empty() {
            // An empty map still holds one allocated node, which `clear` frees.
            self.swaps.clear();
        }
    }

    /// Applies the user's quota to a new watcher, and logs the watcher. If it is refused, returns the reason, and
    /// how long to [hold that back](super::repeats).
    ///
    /// # Errors
    /// Fails if the watcher's creation can't be written to the audit log.
    pub(crate) fn admit(
        &mut self,
        by: &Credentials,
        create: &CreateWatch,
        authorized: Result<&Caller, Fault>,
    ) -> Result<Option<(String, Duration)>, Fault> {
        // A shared watch or a swapped-in watch serves existing watchers, so it isn't counted or logged as a new one.
        if self.is_shared || by.origin.via == Via::Forwarded && create.watch_id >= FIRST_SWAPPED {
            return Ok(authorized.err().map(|fault| (fault.in_band(), Duration::ZERO)));
        }
        let fault = authorized.and_then(|caller| self.check_quota(by, caller)).err();
        let server = &self.server;
        let mut pause = Duration::ZERO;
        if fault.is_some() || server.is_audited(Some(AuditLevel::All)) {
            let level = Some(AuditLevel::All);
            let keys = vec![create.range.clone()];
            let call = CallRecord {
                level,
                keys,
                fault: fault.clone(),
                ..CallRecord::new(Method::Watch, by, server.user_of(by), 0)
            };
            server.check_audit(|| call.clone())?;
            server.audit(&call);
            if call.is_refused() {
                server.tenants().log.write(&call, None, Duration::ZERO);
                server.tenants().activity.add(&call, 1, 0);
                pause = server.tenants().repeats.pause(&call);
            }
        }
        let reason =
            |fault: Fault| if fault == Fault::TooManyRequests { fault.status().1.to_owned() } else { fault.in_band() };
        Ok(fault.map(|fault| (reason(fault), pause)))
    }

    /// Counts the new watcher if there is room. The check and the update happen under one lock, so that concurrent
    /// streams can't exceed the limit.
    fn check_quota(&mut self, by: &Credentials, caller: &Caller) -> Result<(), Fault> {
        if !self.is_counted {
            return Ok(());
        }
        let tenants = self.server.tenants();
        let [own, any] = tenants.watch_limits.of(&caller.user);
        // The default limit doesn't apply to root. With auth disabled, every client counts as root.
        let limit = own.or(any.filter(|_| self.server.auth().rules.check_root(caller).is_err()));
        let mut counts = tenants.watches.counts.lock();
        let count = self.part.count;
        let name = by.name(&caller.user);
        if self.part.name != name {
            self.part.change(&mut counts, 0);
            name.clone_into(&mut self.part.name);
            self.part.change(&mut counts, count);
        }
        if limit.is_some_and(|limit| counts.get(&(name.to_owned(), None)) >= Some(&limit)) {
            return Err(Fault::TooManyRequests);
        }
        self.part.change(&mut counts, count + 1);
        Ok(())
    }
}

impl Part {
    fn change(&mut self, counts: &mut Counts, count: u64) {
        for key in [None, Some(self.ip)].map(|ip| (self.name.clone(), ip)) {
            match counts.get(&key).unwrap_or(&0) + count - self.count {
                0 => counts.remove(&key),
                sum => counts.insert(key, sum),
            };
        }
        self.count = count;
    }
}

impl Drop for WatchCount {
    fn drop(&mut self) {
        self.set(0);
    }
}
