//! Rules for verified certificates that change while a node runs. They apply to open connections too.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::PeerCertificate;
use crate::closing::{Closer, OpenConnections};
use crate::files::{self, TlsError};
use crate::rejection::Cause;
use crate::reload::Reloading;

/// Serial numbers of certificates, big-endian and without leading zeros.
pub type Serials = BTreeSet<Vec<u8>>;

/// Which verified certificates a port refuses, besides those that its own files refuse.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// Revocation lists. They are compared by address, so a list that hasn't changed should keep its `Arc`.
    pub revoked: Vec<Arc<Serials>>,
    /// Unless this and `allowed_hostnames` are empty, a certificate needs a name from one of them.
    pub allowed_cns: Vec<String>,
    /// See `allowed_cns`.
    pub allowed_hostnames: Vec<String>,
}

/// The current [`Rules`] of the ports that share a [`TlsConfig`](crate::TlsConfig). Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct LiveRules(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    rules: Rules,
    /// Each with the chain that it has presented.
    open: OpenConnections<Vec<PeerCertificate>>,
}

/// A file with revocation lists, which is read again when it changes.
pub struct RevocationFile(Reloading<Serials>);

impl Rules {
    fn check(&self, chain: &[PeerCertificate]) -> Result<(), Cause> {
        self.revoked.iter().try_for_each(|serials| check_revoked(serials, chain))?;
        match chain.first() {
            Some(leaf) if !leaf.is_allowed(&self.allowed_cns, &self.allowed_hostnames) => {
                Err(Cause::Name([&self.allowed_cns[..], &self.allowed_hostnames].concat()))
            }
            _ => Ok(()),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        self.revoked.iter().map(Arc::as_ptr).eq(other.revoked.iter().map(Arc::as_ptr))
            && (&self.allowed_cns, &self.allowed_hostnames) == (&other.allowed_cns, &other.allowed_hostnames)
    }
}

impl LiveRules {
    /// Replaces the rules, and closes the connections that they refuse.
    pub fn set(&self, rules: Rules) {
        let mut state = self.0.lock();
        if state.rules.is_same(&rules) {
            return;
        }
        let connections = state.open.close_if(|chain| rules.check(chain).is_err());
        state.rules = rules;
        if connections > 0 {
            tracing::warn!(connections, "closed connections whose certificates are revoked, or no longer allowed");
        }
    }

    /// Closes all connections, so that their callers are judged again.
    pub fn close_all(&self) {
        self.0.lock().open.close_if(|_| true);
    }

    /// Whether the rules admit only certificates with certain names.
    #[must_use]
    pub fn has_names(&self) -> bool {
        let rules = &self.0.lock().rules;
        !rules.allowed_cns.is_empty() || !rules.allowed_hostnames.is_empty()
    }

    /// Checks a new connection now, and again whenever the rules change.
    pub(crate) fn admit(&self, chain: Vec<PeerCertificate>, closer: &Closer) -> Result<(), Cause> {
        let mut state = self.0.lock();
        state.rules.check(&chain)?;
        state.open.add(closer, chain);
        Ok(())
    }
}

impl RevocationFile {
    /// Reads the file. Without one, nothing is revoked.
    ///
    /// # Errors
    /// Fails if the file can't be used.
    pub fn new(file: Option<PathBuf>) -> Result<Self, TlsError> {
        Reloading::new(Vec::from_iter(file.clone()), move || files::revoked(file.as_ref())).map(Self)
    }

    /// Returns what the file revokes, or did when it was last usable.
    #[must_use]
    pub fn current(&self) -> Arc<Serials> {
        self.0.current()
    }
}

pub(crate) fn check_revoked(serials: &Serials, chain: &[PeerCertificate]) -> Result<(), Cause> {
    let revoked = chain.iter().find(|shown| serials.contains(&shown.serial));
    revoked.map_or(Ok(()), |revoked| Err(Cause::Revoked(revoked.clone())))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, sink};

    use super::*;

    fn chain(name: &str, serials: [u8; 2]) -> Vec<PeerCertificate> {
        let named = PeerCertificate { common_name: name.into(), dns_names: vec![name.into()], ..Default::default() };
        serials.map(|serial| PeerCertificate { serial: vec![serial], ..named.clone() }).to_vec()
    }

    #[tokio::test]
    async fn new_rules_close_and_refuse_the_same_connections() {
        let revoking = |serial| Rules { revoked: vec![Arc::new([vec![serial]].into())], ..Rules::default() };
        for rules in [
            revoking(1),
            revoking(2),
            Rules { allowed_cns: vec!["kept".into()], ..Rules::default() },
            Rules { allowed_hostnames: vec!["kept".into()], ..Rules::default() },
        ] {
            let live = LiveRules::default();
            let connect = |chain| {
                let closer = Closer::default();
                live.admit(chain, &closer).map(|()| closer.wrap(sink()))
            };
            let mut lost = connect(chain("lost", [1, 2])).expect("there are no rules");
            let mut kept = connect(chain("kept", [3, 4])).expect("there are no rules");
            live.set(rules);
            assert!(lost.write_u8(0).await.is_err() && connect(chain("lost", [1, 2])).is_err());
            assert!(kept.write_u8(0).await.is_ok() && connect(chain("kept", [3, 4])).is_ok());
        }
    }
}
