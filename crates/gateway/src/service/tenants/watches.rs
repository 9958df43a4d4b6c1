//! Counts each client's watchers on this node, and limits those of a user.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::tenants::{Activity, WatchLimits};
use tailwater_api::write::Caller;
use tailwater_consensus::ANY_USER;
use tailwater_fanout::CreateWatch;
use tailwater_model::activity::Ranking;

use super::names::row;
use super::{AuditLevel, CallRecord};
use crate::Gateway;
use crate::service::auth::Credentials;
use crate::wire::marks::FIRST_SWAPPED;
use crate::wire::methods::Method;
use crate::wire::origin::Via;
use crate::wire::status::Fault;

#[derive(Default)]
pub(super) struct Watches {
    /// By name, for each address and for all of them (`None`).
    counts: Mutex<BTreeMap<(String, Option<IpAddr>), u64>>,
    limits: Mutex<WatchLimits>,
}

/// The watchers of one stream, which count until this is dropped.
pub(crate) struct WatchCount {
    gateway: Gateway,
    name: String,
    ip: IpAddr,
    count: u64,
    /// Whether this is a gateway's shared watch. Its watchers are counted and logged on their own streams.
    is_shared: bool,
}

impl Watches {
    pub(super) fn set_limits(&self, limits: WatchLimits) {
        *self.limits.lock() = limits;
    }

    pub(super) fn rows(&self) -> Vec<Activity> {
        let counts = self.counts.lock();
        let rows = counts.iter().filter(|((_, ip), _)| ip.is_some());
        let rows = rows.map(|((name, ip), count)| Activity { watches: *count, ..row(name.as_bytes(), *ip) });
        rows.collect::<Ranking>().busiest(usize::MAX)
    }
}

impl WatchCount {
    pub(crate) fn new(gateway: Gateway, by: &Credentials) -> Self {
        Self { gateway, name: String::new(), ip: by.origin.ip(), count: 0, is_shared: by.origin.via == Via::Node }
    }

    #[inline]
    pub(crate) fn set(&mut self, count: usize) {
        if self.count != count as u64 && !self.is_shared {
            self.change(count as u64);
        }
    }

    /// Applies the user's quota to a new watcher, and logs it. Returns the reason to refuse it, if any.
    ///
    /// # Errors
    /// Fails if the audit log can't take its line.
    pub(crate) fn admit(
        &mut self,
        by: &Credentials,
        create: &CreateWatch,
        authorized: Result<&Caller, Fault>,
    ) -> Result<Option<String>, Fault> {
        // A gateway only exchanges a watcher for another.
        if self.is_shared || by.origin.via == Via::Forwarded && create.watch_id >= FIRST_SWAPPED {
            return Ok(authorized.err().map(|fault| fault.in_band()));
        }
        let fault = authorized.and_then(|caller| self.check_quota(by, caller)).err();
        let gateway = &self.gateway;
        if fault.is_some() || gateway.is_audited(Some(AuditLevel::All)) {
            let (level, keys) = (Some(AuditLevel::All), vec![create.range.clone()]);
            let call = CallRecord {
                level,
                keys,
                fault: fault.clone(),
                ..CallRecord::new(Method::Watch, by, gateway.user_of(by), 0)
            };
            gateway.check_audit(|| call.clone())?;
            gateway.audit(&call);
            if call.is_refused() {
                gateway.tenants().log.write(&call, None, Duration::ZERO);
                gateway.tenants().activity.add(&call, 1, 0);
            }
        }
        Ok(fault
            .map(|fault| if fault == Fault::TooManyRequests { fault.status().1.to_owned() } else { fault.in_band() }))
    }

    fn check_quota(&mut self, by: &Credentials, caller: &Caller) -> Result<(), Fault> {
        if self.name != by.name(&caller.user) {
            let count = self.count;
            self.change(0);
            by.name(&caller.user).clone_into(&mut self.name);
            self.change(count);
        }
        let Watches { counts, limits } = &self.gateway.tenants().watches;
        let [own, any] = [&*caller.user, ANY_USER].map(|user| limits.lock().watches.get(user).copied());
        // Without auth, everybody passes for root.
        let limit = own.or(any.filter(|_| self.gateway.auth().rules.check_root(caller).is_err()));
        let is_full = limit.is_some_and(|limit| counts.lock().get(&(self.name.clone(), None)) >= Some(&limit));
        if is_full { Err(Fault::TooManyRequests) } else { Ok(()) }
    }

    fn change(&mut self, count: u64) {
        let mut counts = self.gateway.tenants().watches.counts.lock();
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
