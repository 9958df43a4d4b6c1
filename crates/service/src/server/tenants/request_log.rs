//! Rate-limited logging of slow and refused requests.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_model::readable;

use super::CallRecord;
use super::names::NAME_BYTES_MAX;

/// Maximum number of log lines per second, per client and in total.
const OF_A_CLIENT_MAX: u32 = 10;
const OF_ALL_MAX: u32 = 100;

#[derive(Default)]
pub(super) struct RequestLog(Mutex<Second>);

#[derive(Default)]
struct Second {
    began: Option<Instant>,
    lines: BTreeMap<(String, IpAddr), u32>,
    total: u32,
    /// The number of lines omitted since the last one was logged.
    omitted: u64,
}

impl RequestLog {
    /// Logs a call. `answered` is the time it took to produce the response, if the call got that far.
    pub(super) fn write(&self, call: &CallRecord, answered: Option<Duration>, took: Duration) {
        let Some(omitted) = self.0.lock().admit((call.client().to_owned(), call.remote.ip()), Instant::now()) else {
            return;
        };
        let cut = |name: &[u8]| readable(&name[..name.len().min(NAME_BYTES_MAX)]);
        let (key, end) = call.keys.first().map(|range| range.to_etcd()).unwrap_or_default();
        let keys = [("key", key), ("range_end", end)].into_iter().filter(|(_, key)| !key.is_empty());
        let content = keys.map(|(name, key)| format!("{name}:\"{}\"", cut(&key)));
        let content: Vec<_> =
            content.chain(call.fields.iter().map(|(name, value)| format!("{name}:{value}"))).collect();
        let mut last = Duration::ZERO;
        let rest = ("rest", answered.unwrap_or(took));
        let stages = call.stages.iter().copied().chain([rest]).chain(answered.map(|_| ("sent", took)));
        let stages: Vec<_> = stages
            .map(|(name, end)| format!("{name}={:.1?}", end.saturating_sub(std::mem::replace(&mut last, end))))
            .collect();
        // Use etcd's field names, including the spaces, so that tools that parse etcd's log also work with ours.
        tracing::warn!(
            "time spent" = format!("{took:?}"),
            remote = %call.remote,
            user = cut(call.client().as_bytes()),
            "response type" = call.method,
            "request size" = call.request_bytes,
            "response size" = call.response_bytes,
            "request content" = content.join(" "),
            stages = stages.join(" "),
            code = call.code(),
            error = call.fault.as_ref().map(|fault| fault.status().1),
            omitted = (omitted > 0).then_some(omitted),
            "{}",
            if call.is_refused() { "refused a request" } else { "request stats" }
        );
    }
}

impl Second {
    /// If another line may be logged for the client, returns how many lines were omitted before it.
    fn admit(&mut self, client: (String, IpAddr), now: Instant) -> Option<u64> {
        if self.began.is_none_or(|began| now - began >= Duration::from_secs(1)) {
            *self = Self { began: Some(now), omitted: self.omitted, ..Self::default() };
        }
        if self.total >= OF_ALL_MAX || self.lines.get(&client) >= Some(&OF_A_CLIENT_MAX) {
            self.omitted += 1;
            return None;
        }
        self.total += 1;
        *self.lines.entry(client).or_default() += 1;
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_neither_fills_the_log_nor_hides_another_client() {
        let (mut second, now) = (Second::default(), Instant::now());
        let mut admit = |ip: u32, now| second.admit((String::new(), ip.to_be_bytes().into()), now);
        assert_eq!((0..1000).filter_map(|_| admit(1, now)).count(), 10);
        assert_eq!(admit(2, now), Some(990));
        assert_eq!((0..100_000).filter_map(|ip| admit(ip, now + Duration::from_secs(1))).count(), 100);
        assert_eq!(second.lines.len(), 100);
    }
}
