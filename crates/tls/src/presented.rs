//! Judges this node's own certificate as the other side of a connection would.
//!
//! Its dates and purposes are judged alike everywhere. But the other side may trust other authorities than this node,
//! and reach it under other names. So those rules count only once they have held: it is a renewal that breaks them.

use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use crate::files::{self, Stamp};
use crate::reload::stamps;
use crate::trusted::{Invalid, Trusted, Use};
use crate::verify::Names;
use crate::x509::Certificate;
use crate::{PeerCertificate, Target, TlsConfig};

/// A certificate that this node presents, and the rules that it must meet.
pub struct Presented {
    cert: PathBuf,
    key: PathBuf,
    /// The settings that the other side is assumed to have.
    other_side: TlsConfig,
    /// Each rule, and whether breaking it counts.
    rules: Vec<(Rule, bool)>,
    stamps: Vec<Option<Stamp>>,
    /// When a certificate that isn't valid yet must be judged again, as a Unix timestamp.
    valid_from: Option<i64>,
    rejection: Option<String>,
}

enum Rule {
    /// The certificate's own dates, extensions and purposes.
    Alone(Use),
    Authority(Use),
    Host(String),
    AllowedName,
    NotRevoked,
}

impl Presented {
    /// Starts without any rules.
    #[must_use]
    pub fn new(cert: PathBuf, key: PathBuf) -> Self {
        let other_side = TlsConfig::default();
        Self { cert, key, other_side, rules: Vec::new(), stamps: Vec::new(), valid_from: None, rejection: None }
    }

    /// Adds the rules for a server that advertises `urls`.
    pub fn serve_at(&mut self, urls: &[String]) {
        self.add(Use::Server);
        for target in urls.iter().filter_map(|url| Target::of(url)).filter(Target::is_secure) {
            if let Some((host, _)) = target.authority().rsplit_once(':') {
                self.rules.push((Rule::Host(host.trim_matches(['[', ']']).to_owned()), false));
            }
        }
    }

    /// Adds the rules for a client.
    pub fn dial(&mut self) {
        self.add(Use::Client);
    }

    /// Assumes that the other side has the CA file, the allowed names and the revocation list of `config`.
    pub fn expect_rules_of(&mut self, config: &TlsConfig) {
        self.other_side.clone_from(config);
        self.rules.extend([(Rule::AllowedName, false), (Rule::NotRevoked, false)]);
    }

    fn add(&mut self, purpose: Use) {
        self.rules.extend([(Rule::Alone(purpose), true), (Rule::Authority(purpose), false)]);
    }

    /// Judges the certificate again if a file has changed.
    pub fn refresh(&mut self) {
        self.refresh_at(OffsetDateTime::now_utc().unix_timestamp());
    }

    fn refresh_at(&mut self, now: i64) {
        let TlsConfig { trusted_ca_file, crl_file, .. } = &self.other_side;
        let watched: Vec<_> =
            [&self.cert, &self.key].into_iter().chain(trusted_ca_file).chain(crl_file).cloned().collect();
        let stamps = stamps(&watched);
        if stamps == self.stamps && self.valid_from.is_none_or(|from| now < from) {
            return;
        }
        self.stamps = stamps;
        self.valid_from = None;
        // If the files are unusable, the previous certificate stays in use, and so does its verdict.
        let Ok((_, pair)) = files::read_pair(&self.cert, &self.key) else { return };
        let chain: Vec<_> = pair.cert.iter().filter_map(|der| Certificate::parse(der).ok()).collect();
        self.valid_from = chain.iter().map(|one| one.not_before).filter(|from| *from > now).min();
        self.rejection = None;
        if chain[0].not_after < now {
            return;
        }
        for (rule, counts) in &mut self.rules {
            match rule.judge(&chain, &pair.cert[0], &self.other_side, now) {
                Some(Ok(())) => *counts = true,
                Some(Err(reason)) if *counts && self.rejection.is_none() => self.rejection = Some(reason),
                _ => {}
            }
        }
    }

    /// Returns why the certificate will be rejected. Its expiry is left to [`crate::Inspected`].
    #[must_use]
    pub fn rejection(&self) -> Option<&str> {
        self.rejection.as_deref()
    }

    /// Returns the file with the certificate.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.cert
    }
}

impl Rule {
    /// Returns `None` if a file that the rule needs is unset or unusable. `der` is the chain's first certificate.
    fn judge(&self, chain: &[Certificate], der: &[u8], other: &TlsConfig, now: i64) -> Option<Result<(), String>> {
        let (own, intermediates) = chain.split_first()?;
        let verdict = match self {
            Self::Alone(purpose) => {
                let itself = Trusted { certificates: vec![Certificate::parse(der).ok()?], source: String::new() };
                itself.verify(own, &[], now, *purpose)
            }
            Self::Authority(purpose) => {
                files::roots(Some(other.trusted_ca_file.as_ref()?)).ok()?.verify(own, intermediates, now, *purpose)
            }
            Self::Host(host) if PeerCertificate::of(own).is_valid_for(host) => Ok(()),
            Self::Host(host) => Err(Invalid::host(own, host)),
            Self::AllowedName => Names::of(other).ok()?.check(own),
            Self::NotRevoked => {
                let is_revoked = files::revoked(other.crl_file.as_ref()).ok()?.contains(&own.serial);
                return Some(if is_revoked { Err(format!("{own} is revoked")) } else { Ok(()) });
            }
        };
        Some(verdict.map_err(|invalid| invalid.message))
    }
}

#[cfg(test)]
mod tests;
