//! Warns of TLS files that will cause trouble later: a certificate near its end, or a renewal that can't be loaded.

use std::time::{Duration, Instant};

use tailwater_config::Config;
use tailwater_report::cluster_status::table::instant;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::rounds::SLOW_ROUND;
use tailwater_tls::{Inspected, TlsConfig, Validity};
use time::OffsetDateTime;

const EXPIRY: &str = "tailwater_certificate_expiry_timestamp_seconds";
/// A certificate is near its end in the last tenth of its life, but not before this many seconds are left.
const NOTICE_SECONDS_MAX: i64 = 90 * 86_400;
/// A renewal replaces the certificate and the key one after the other, so they may not match for this long.
pub(super) const RENEWAL_MAX: Duration = Duration::from_secs(2);
/// The files are looked at no more often than this, however often the monitor runs.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(900);

/// The files of one flag, and of the flag for their key.
struct Watched {
    flag: String,
    files: Inspected,
    failing_since: Option<Instant>,
}

pub(crate) fn check(health: &Health, config: &Config) {
    let mut all = watched(&config.tls.client, ["", "client-", "trusted-", "client-"]);
    all.extend(watched(&config.tls.peer, ["peer-", "peer-client-", "peer-trusted-", "peer-"]));
    if !config.follow.urls.is_empty() {
        all.extend(watched(&config.follow.tls_files, ["follow-etcd-"; 4]));
    }
    // Note the files that the node starts with, before anything can replace them.
    look(&mut all, health);
    let mut looked = Instant::now();
    health.check(move |health| {
        if looked.elapsed() >= LOOK_INTERVAL {
            looked = Instant::now();
            look(&mut all, health);
        }
        export(&all);
        if all.iter().any(|one| one.failing_since.is_some()) { RENEWAL_MAX } else { SLOW_ROUND }
    });
}

/// The prefixes are those of the flags for the two certificates, the authorities and the revocation list.
fn watched(tls: &TlsConfig, [server, client, authorities, revocations]: [&str; 4]) -> Vec<Watched> {
    let own = tls.cert_file.clone().or(tls.client_cert_file.clone());
    let pair = |(cert, key)| Inspected::pair(cert, key);
    let all = [
        (format!("{server}cert-file"), tls.cert_file.clone().zip(tls.key_file.clone()).map(pair)),
        (format!("{client}cert-file"), tls.client_cert_file.clone().zip(tls.client_key_file.clone()).map(pair)),
        (format!("{authorities}ca-file"), tls.trusted_ca_file.clone().map(|file| Inspected::authorities(file, own))),
        (format!("{revocations}crl-file"), tls.crl_file.clone().map(Inspected::revocations)),
    ];
    all.into_iter().filter_map(|(flag, files)| Some(Watched { flag, files: files?, failing_since: None })).collect()
}

fn look(all: &mut [Watched], health: &Health) {
    for one in all.iter_mut() {
        one.files.refresh();
        one.failing_since = one.files.failure().map(|_| one.failing_since.unwrap_or_else(Instant::now));
    }
    health.report(Condition::ReloadFailed, failures(all));
    health.report(Condition::CertificateExpires, ends(all, OffsetDateTime::now_utc().unix_timestamp()));
}

fn failures(all: &[Watched]) -> Option<Specifics> {
    let failing = all.iter().filter(|one| one.failing_since.is_some_and(|since| since.elapsed() >= RENEWAL_MAX));
    let describe = |one: &Watched| {
        Some((format!("--{}", one.flag), format!("{}: {}", one.files.file().display(), one.files.failure()?)))
    };
    let (flags, reasons): (Vec<_>, Vec<_>) = failing.filter_map(describe).unzip();
    let summary =
        format!("the changed TLS files of {} can't be loaded, so this node won't start again", flags.join(", "));
    let detail = format!("{}. It uses the old ones for now. Correct the files before any restart", reasons.join("; "));
    (!flags.is_empty()).then(|| Specifics::default().summary(summary).detail(detail))
}

fn ends(all: &[Watched], now: i64) -> Option<Specifics> {
    let describe = |one: &Watched| {
        let Validity { not_before, not_after, .. } = one.files.validity()?;
        let verb = if not_after < now { "has expired" } else { "expires" };
        let end = instant(u64::try_from(not_after).unwrap_or(0));
        let summary = format!("a certificate in --{} {verb} at {end}", one.flag);
        let file = one.files.file().display();
        let remedy = if one.flag.ends_with("ca-file") {
            format!("add a new authority to {file}, and sign all certificates again")
        } else {
            format!("renew {file}")
        };
        is_near_its_end(not_before, not_after, now).then_some((summary, remedy))
    };
    let (summaries, mut remedies): (Vec<_>, Vec<_>) = all.iter().filter_map(describe).unzip();
    remedies.sort();
    remedies.dedup();
    let detail = format!("{}. No restart is needed", remedies.join("; "));
    (!remedies.is_empty()).then(|| Specifics::default().summary(summaries.join("; ")).detail(detail))
}

fn is_near_its_end(not_before: i64, not_after: i64, now: i64) -> bool {
    not_after - now < ((not_after - not_before) / 10).clamp(0, NOTICE_SECONDS_MAX)
}

fn export(all: &[Watched]) {
    for one in all {
        if let Some(validity) = one.files.validity() {
            metrics::gauge!(EXPIRY, "flag" => one.flag.clone()).set(validity.not_after as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_is_a_tenth_of_the_life_and_at_most_90_days() {
        const HOUR: i64 = 3600;
        const DAY: i64 = 24 * HOUR;
        for (life, notice) in [(DAY, 2 * HOUR + 24 * 60), (90 * DAY, 9 * DAY), (3650 * DAY, 90 * DAY)] {
            assert!(!is_near_its_end(0, life, life - notice), "{life}");
            assert!(is_near_its_end(0, life, life - notice + 1) && is_near_its_end(0, life, life + 1), "{life}");
        }
    }
}
