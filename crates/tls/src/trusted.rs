//! The only certificate path validator. Its results match those of Go's `crypto/x509`, and therefore etcd's;
//! docs/internals/design/0008-tls.md explains why. It does no IO and reads no clock.
//!
//! A chain runs from the presented certificate, through any intermediates sent with it, to a trusted certificate. Every
//! rule applies to the trusted certificate too. A certificate that is itself trusted forms a chain of length one.

mod invalid;
mod policy;

pub(crate) use self::invalid::Invalid;
use crate::x509::Certificate;
use crate::x509::signature::KeyKind;

/// Maximum number of issuers to try per handshake, as in Go.
const ISSUERS_MAX: usize = 100;

/// The purpose of a certificate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Use {
    Client,
    Server,
}

/// The trusted certificates.
#[derive(Debug)]
pub(crate) struct Trusted {
    pub(crate) certificates: Vec<Certificate>,
    /// Where the certificates were loaded from, for use in messages.
    pub(crate) source: String,
}

/// A depth-first search for one valid chain.
struct Search<'a> {
    trusted: &'a Trusted,
    presented: &'a [Certificate],
    now: i64,
    purpose: Use,
    issuers_tried: usize,
}

impl Trusted {
    /// Verifies `leaf` as of `now`, a Unix timestamp. `presented` holds the certificates that were sent with it.
    ///
    /// # Errors
    /// Fails if there is no valid chain.
    pub(crate) fn verify(
        &self,
        leaf: &Certificate,
        presented: &[Certificate],
        now: i64,
        purpose: Use,
    ) -> Result<(), Invalid> {
        let mut search = Search { trusted: self, presented, now, purpose, issuers_tried: 0 };
        search.check_alone(leaf)?;
        if self.certificates.iter().any(|own| own.signed == leaf.signed && own.signature == leaf.signature) {
            return search.check_chain(&[leaf]);
        }
        search.extend(&[leaf])
    }
}

impl Search<'_> {
    /// Tries each possible issuer of the chain's last certificate.
    fn extend(&mut self, chain: &[&Certificate]) -> Result<(), Invalid> {
        let last = chain[chain.len() - 1];
        let trusted = possible_issuers(&self.trusted.certificates, last).map(|issuer| (issuer, true));
        let issuers = trusted.chain(possible_issuers(self.presented, last).map(|issuer| (issuer, false)));
        let mut refusal = None;
        let mut bad_signature = None;
        for (issuer, is_trusted) in issuers {
            self.issuers_tried += 1;
            if self.issuers_tried > ISSUERS_MAX {
                return Err(Invalid::too_many_issuers(chain[0]));
            }
            if is_loop(chain, issuer) {
                continue;
            }
            if let Err(invalid) = self.check_signature(issuer, last) {
                bad_signature.get_or_insert(invalid);
                continue;
            }
            let longer = [chain, &[issuer]].concat();
            let checked = self.check_issuer(issuer, is_trusted, chain.len() - 1);
            match checked.and_then(|()| if is_trusted { self.check_chain(&longer) } else { self.extend(&longer) }) {
                Ok(()) => return Ok(()),
                Err(invalid) => refusal = refusal.or(Some(invalid)),
            }
        }
        // An error about the real issuer is more useful than a bad signature from another certificate with the same
        // name.
        Err(refusal
            .or(bad_signature)
            .unwrap_or_else(|| Invalid::unknown_issuer(last, &self.trusted.source, self.purpose)))
    }

    fn check_signature(&self, issuer: &Certificate, issued: &Certificate) -> Result<(), Invalid> {
        match issued.algorithm {
            None => Err(Invalid::algorithm(issued)),
            Some(algorithm) if issuer.key.has_signed(algorithm, &issued.signed, &issued.signature) => Ok(()),
            Some(_) if issuer.key.kind == KeyKind::Unsupported => Err(Invalid::key(issuer)),
            Some(_) => Err(Invalid::signature(issued, &self.trusted.source)),
        }
    }

    /// Checks the rules that apply to every certificate in a chain.
    fn check_alone(&self, certificate: &Certificate) -> Result<(), Invalid> {
        if let Some(oid) = &certificate.extensions.unhandled {
            return Err(Invalid::critical(certificate, oid));
        }
        if !(certificate.not_before..=certificate.not_after).contains(&self.now) {
            return Err(Invalid::dates(certificate, self.now));
        }
        Ok(())
    }

    /// Checks the rules for an issuer that has `intermediates` between it and the leaf.
    fn check_issuer(&self, issuer: &Certificate, is_trusted: bool, intermediates: usize) -> Result<(), Invalid> {
        let basic = issuer.extensions.basic.as_ref();
        // Certificates older than X.509 v3 have no CA flag. Such a certificate may sign others only if it is itself
        // trusted.
        if !basic.map_or(is_trusted && !issuer.is_v3, |basic| basic.ca) {
            return Err(Invalid::may_not_sign(issuer, "basicConstraints=CA:TRUE"));
        }
        if issuer.extensions.forbids_signing {
            return Err(Invalid::may_not_sign(issuer, "keyUsage=keyCertSign"));
        }
        if basic.and_then(|basic| basic.path_len_constraint).is_some_and(|limit| intermediates > limit as usize) {
            return Err(Invalid::path_length(issuer, intermediates));
        }
        self.check_alone(issuer)
    }

    /// Checks the rules for a whole chain. They are expensive, so they only run on chains that a trusted CA has signed.
    fn check_chain(&self, chain: &[&Certificate]) -> Result<(), Invalid> {
        for (at, certificate) in chain.iter().enumerate() {
            let extensions = &certificate.extensions;
            match self.purpose {
                Use::Client if extensions.forbids_clients => return Err(Invalid::usage(certificate, "clientAuth")),
                Use::Server if extensions.forbids_servers => return Err(Invalid::usage(certificate, "serverAuth")),
                _ => {}
            }
            let Some(constraints) = &extensions.constraints else { continue };
            for below in &chain[..at] {
                if let Some(name) = below.extensions.names.iter().find(|name| !constraints.allow(name)) {
                    return Err(Invalid::constraint(certificate, below, name));
                }
            }
        }
        if policy::holds(chain) { Ok(()) } else { Err(Invalid::policies(chain[0])) }
    }
}

/// Returns the certificates whose subject matches the issuer's name, in Go's order: those with a matching key ID first,
/// and those with a different key ID last. The order determines which chains are found within [`ISSUERS_MAX`].
fn possible_issuers<'a>(pool: &'a [Certificate], issued: &Certificate) -> std::vec::IntoIter<&'a Certificate> {
    let mut found: Vec<_> = pool.iter().filter(|issuer| issuer.subject == issued.issuer).collect();
    let wanted = &issued.extensions.issuer_key_id;
    found.sort_by_key(|issuer| match &issuer.extensions.key_id {
        id if id == wanted => 0,
        id if id.is_empty() || wanted.is_empty() => 1,
        _ => 2,
    });
    found.into_iter()
}

/// Whether the chain already has a certificate with the subject, key and alternative names of `issuer`. As in Go, the
/// search stops at a certificate with the same subject and key if either it or `issuer`, but not both, has alternative
/// names. A loop then goes undetected, and is followed until [`ISSUERS_MAX`] is reached.
fn is_loop(chain: &[&Certificate], issuer: &Certificate) -> bool {
    let names = &issuer.extensions.names_der;
    let alike = chain.iter().filter(|known| known.subject == issuer.subject && known.key == issuer.key);
    let known_names = alike.map(|known| &known.extensions.names_der);
    known_names.take_while(|known| known.is_empty() == names.is_empty()).any(|known| known == names)
}

#[cfg(test)]
mod tests;
