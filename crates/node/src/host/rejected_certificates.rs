//! Warns of a certificate of this node that clients or other nodes will reject. Open connections continue, so the
//! damage would otherwise show only at the next restart.

use std::time::Instant;

use tailwater_config::Config;
use tailwater_config::roles::Roles;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::rounds::SLOW_ROUND;
use tailwater_tls::{Presented, Target, TlsConfig};

use super::certificates::{LOOK_INTERVAL, RENEWAL_MAX};

/// What a node does with the certificates of its client side, or of its peer side.
struct Side<'a> {
    /// The prefix of the flags.
    prefix: &'static str,
    tls: &'a TlsConfig,
    /// The advertised URLs, if the node listens with TLS.
    served: Option<&'a [String]>,
    dials: bool,
    /// Whether the other side is a node, which usually has the same CA file.
    is_peer: bool,
}

struct Watched {
    flag: String,
    certificate: Presented,
    rejected_since: Option<Instant>,
}

pub(crate) fn check(health: &Health, config: &Config) {
    let mut all: Vec<_> = sides(config).iter().flat_map(Side::watched).collect();
    // Note which rules hold at the start, before anything can replace the files.
    look(&mut all, health);
    let mut looked = Instant::now();
    health.check(move |health| {
        if looked.elapsed() >= LOOK_INTERVAL {
            looked = Instant::now();
            look(&mut all, health);
        }
        if all.iter().any(|one| one.rejected_since.is_some()) { RENEWAL_MAX } else { SLOW_ROUND }
    });
}

fn sides(config: &Config) -> [Side<'_>; 2] {
    let mut listens = config.client_listens.iter().chain(&config.http_listens).chain(&config.metrics_listens);
    let serves_peers = config.peer_listens.iter().any(|listen| listen.is_secure);
    let has_secure_upstream = config.upstream.iter().filter_map(|url| Target::of(url)).any(|it| it.is_secure());
    let client = Side {
        prefix: "",
        tls: &config.tls.client,
        served: listens.any(|listen| listen.is_secure).then_some(config.client_urls.as_slice()),
        // Other nodes forward calls only in special cases, and many of them have a certificate just for servers.
        dials: config.roles == Roles::Gateway || !config.ranges.is_empty(),
        is_peer: false,
    };
    let peer = Side {
        prefix: "peer-",
        tls: &config.tls.peer,
        served: serves_peers.then_some(config.peer_urls.as_slice()),
        dials: serves_peers || has_secure_upstream,
        is_peer: true,
    };
    [client, peer]
}

impl Side<'_> {
    fn watched(&self) -> Vec<Watched> {
        let tls = self.tls;
        let presented = |(cert, key)| Presented::new(cert, key);
        let mut main = tls.cert_file.clone().zip(tls.key_file.clone()).map(presented);
        let mut for_dialing = tls.client_cert_file.clone().zip(tls.client_key_file.clone()).map(presented);
        if let Some((main, urls)) = main.as_mut().zip(self.served) {
            main.serve_at(urls);
        }
        match (&mut for_dialing, &mut main) {
            (Some(own), _) => own.dial(),
            (None, Some(own)) if self.dials && tls.wants_client_certificates() => own.dial(),
            _ => {}
        }
        let watch = |(name, certificate): (&str, Option<Presented>)| {
            let mut certificate = certificate.filter(|_| !tls.is_self_signed)?;
            if self.is_peer {
                certificate.expect_rules_of(tls);
            }
            Some(Watched { flag: format!("--{}{name}", self.prefix), certificate, rejected_since: None })
        };
        [("cert-file", main), ("client-cert-file", for_dialing)].into_iter().filter_map(watch).collect()
    }
}

fn look(all: &mut [Watched], health: &Health) {
    for one in all.iter_mut() {
        one.certificate.refresh();
        one.rejected_since = one.certificate.rejection().map(|_| one.rejected_since.unwrap_or_else(Instant::now));
    }
    health.report(Condition::CertificateRejected, rejections(all));
}

fn rejections(all: &[Watched]) -> Option<Specifics> {
    let rejected = all.iter().filter(|one| one.rejected_since.is_some_and(|since| since.elapsed() >= RENEWAL_MAX));
    let describe = |one: &Watched| {
        Some((one.flag.clone(), format!("{}: {}", one.certificate.file().display(), one.certificate.rejection()?)))
    };
    let (flags, mut reasons): (Vec<_>, Vec<_>) = rejected.filter_map(describe).unzip();
    reasons.dedup();
    let summary = format!("new connections will reject the certificate in {}", flags.join(", "));
    let detail = format!("{}. Replace it before any node restarts", reasons.join("; "));
    (!flags.is_empty()).then(|| Specifics::default().summary(summary).detail(detail))
}
