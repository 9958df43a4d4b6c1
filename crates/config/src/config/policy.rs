//! Derives from a member's flags whom it serves, which it publishes for the other nodes to enforce.

use tailwater_api::tail::policy::Needs;
use tailwater_api::tail::{CertificateRules, Policy};
use tailwater_tls::{TlsConfig, shared_authority};

use crate::Config;
use crate::allowed::Unsafe;
use crate::urls::Listen;

impl Config {
    /// Returns the policy, without what changes while the node runs: the revocation lists, and whether auth is on.
    pub(super) fn policy(&self) -> Policy {
        let is_reachable = self.call_listens().any(Listen::is_reachable);
        Policy {
            is_reachable,
            needs: if is_reachable { self.needs_at_own_ports() } else { self.needs_elsewhere() }.into(),
            clients: Some(names(&self.tls.client)),
            peers: Some(names(&self.tls.peer)),
            audit: self.audit.as_ref().map(|audit| audit.policy.clone()),
            has_auth: None,
            shares_authority: shared_authority(&self.tls.client, &self.tls.peer).is_some(),
        }
    }

    /// Returns the addresses at which this node serves calls.
    pub fn call_listens(&self) -> impl Iterator<Item = &Listen> {
        self.client_listens.iter().chain(&self.http_listens).filter(|_| self.roles.serves_clients())
    }

    /// Whether this is a mirror that must not lend its certificate to strangers.
    pub fn guards_its_etcd(&self) -> bool {
        self.follow.shows_certificate() && !self.allowed.contains(&Unsafe::OpenClients)
    }

    fn needs_at_own_ports(&self) -> Needs {
        let is_open = self.call_listens().any(|listen| listen.admits_strangers(&self.tls.client));
        if is_open { Needs::Nothing } else { Needs::Certificate }
    }

    /// A member without a port for other machines shows by its other flags that it isn't meant for everyone.
    fn needs_elsewhere(&self) -> Needs {
        if self.guards_its_etcd() {
            Needs::Certificate
        } else if is_guarded(&self.peer_listens, &self.tls.peer) || is_guarded(&self.client_listens, &self.tls.client) {
            Needs::CertificateOrLogin
        } else {
            Needs::Nothing
        }
    }
}

fn is_guarded(listens: &[Listen], tls: &TlsConfig) -> bool {
    let checks = tls.wants_client_certificates() && listens.iter().any(|listen| listen.is_secure);
    checks && !listens.iter().any(|listen| listen.admits_strangers(tls))
}

fn names(tls: &TlsConfig) -> CertificateRules {
    CertificateRules {
        revocations_id: 0,
        allowed_cns: tls.allowed_cns.clone(),
        allowed_hostnames: tls.allowed_hostnames.clone(),
    }
}
