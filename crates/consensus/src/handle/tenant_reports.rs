//! Tenant reports that a member produces unprompted: quota metrics and, when the store is full, the largest prefixes.

use std::collections::BTreeMap;

use bytes::Bytes;
use metrics::{Gauge, counter, gauge};
use tailwater_api::tenants::QuotaStatus;
use tailwater_model::activity::REPORT_INTERVAL;
use tailwater_model::{AlarmKind, readable, usage};
use tailwater_state::machine::Machine;

use super::Consensus;
use crate::metrics::{QUOTA_LIMIT, QUOTA_REFUSALS, QUOTA_USED};

/// Maximum depth, in path segments, to search for the largest prefixes when the store is full.
const DEPTH_MAX: usize = 4;

/// The last published values, by prefix and user.
#[derive(Default)]
struct Published {
    refusals: BTreeMap<(String, String), u64>,
    gauges: BTreeMap<(String, String, &'static str, &'static str), Gauge>,
}

impl Consensus {
    /// Keeps the quota metrics up to date, and logs which quota or prefix is full. Runs until the member stops.
    pub async fn report_tenants(&self) {
        let read =
            |machine: &Machine| (machine.quotas(), machine.alarms().any(|alarm| alarm.kind == AlarmKind::NoSpace));
        let mut published = Published::default();
        let mut was_full = false;
        while let Ok((quotas, is_full)) = self.read_machine(read).await {
            published = published.followed_by(quotas);
            if !std::mem::replace(&mut was_full, is_full) && is_full {
                self.log_largest().await;
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    async fn log_largest(&self) {
        let mut prefix = Bytes::new();
        for depth in 1..=DEPTH_MAX {
            let Ok(found) = self.usage(prefix, |_| true).await else { return };
            let nearly_all = usage::bytes(&found.total.unwrap_or_default()) / 100 * 99;
            match found.children.first().filter(|it| !it.is_key && usage::bytes(it) > nearly_all && depth < DEPTH_MAX) {
                Some(largest) => prefix = largest.name.clone(),
                None => {
                    for size in found.children.iter().take(5) {
                        let prefix = readable(&size.name);
                        let live_bytes = size.live_bytes;
                        let history_bytes = size.history_bytes;
                        tracing::warn!(
                            prefix,
                            live_bytes,
                            history_bytes,
                            "the store is full, and this is one of its largest prefixes; see `tailwater du`"
                        );
                    }
                    return;
                }
            }
        }
    }
}

impl Published {
    fn followed_by(self, quotas: Vec<QuotaStatus>) -> Self {
        let mut next = Self::default();
        for QuotaStatus { quota, used, refusals, .. } in quotas {
            let quota = quota.unwrap_or_default();
            let prefix = readable(&quota.prefix);
            let user = readable(quota.user.as_bytes());
            for (metric, amounts) in [(QUOTA_LIMIT, quota.limits), (QUOTA_USED, used)] {
                for (resource, amount) in amounts.unwrap_or_default().named() {
                    let Some(amount) = amount else { continue };
                    let gauge =
                        gauge!(metric, "prefix" => prefix.clone(), "user" => user.clone(), "resource" => resource);
                    gauge.set(amount as f64);
                    next.gauges.insert((prefix.clone(), user.clone(), metric, resource), gauge);
                }
            }
            let name = (prefix.clone(), user.clone());
            let refused = refusals.saturating_sub(*self.refusals.get(&name).unwrap_or(&0));
            next.refusals.insert(name, refusals);
            if refused > 0 {
                tracing::warn!(
                    prefix,
                    user,
                    refused,
                    "writes were refused because a quota was exceeded; see `tailwater quota list`"
                );
            }
            counter!(QUOTA_REFUSALS, "prefix" => prefix, "user" => user).increment(refused);
        }
        // A metric series can't be removed, so set it to 0.
        for (_, gauge) in self.gauges.iter().filter(|(name, _)| !next.gauges.contains_key(name)) {
            gauge.set(0);
        }
        next
    }
}
