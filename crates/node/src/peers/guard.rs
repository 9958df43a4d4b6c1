//! Gives the guard of the peer port this node's rules and texts, and reports whom it refuses.

mod state;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tailwater_config::allowed::Unsafe;
use tailwater_config::{Config, TlsSides};
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_tls::shared_authority;
use tailwater_transport::{ClientsNeed, Guard, GuardedNode, Holders, Lack, Registered, Strangers};
use tokio::runtime::Handle;

pub(crate) use self::state::{MemberState, NodeState, RelayState};

const REVIEW_PERIOD: Duration = Duration::from_secs(1);

const NEEDS_CERTIFICATE: &str = "serve the peer URLs over https with a --peer-trusted-ca-file that signs only for \
                                 nodes, and give each fanout and gateway a --peer-cert-file from it";
const NEEDS_NODE_CERTIFICATE: &str = "a client could have the caller's certificate, so give the peer URLs a CA of their \
                                      own in --peer-trusted-ca-file, or admit only nodes with --peer-cert-allowed-cn or \
                                      --peer-cert-allowed-hostname";
const NEEDS_CONFIRMATION: &str = "the calling member wasn't found at a registered peer URL, so let the other nodes \
                                  connect to that URL, or correct it with `tailwater member update`";

struct Rules {
    state: Arc<dyn NodeState>,
    tls: TlsSides,
    peer_urls: Vec<String>,
    /// Whether this node's own flags say that clients need certificates.
    has_guarded_clients: bool,
    /// This stays set, because files that are being replaced seem to share nothing.
    shared_authority_at_start: bool,
}

/// Returns the guard for this node's peer port, unless it has no such port or `--allow-unsafe` opens it.
pub(crate) fn start(
    config: &Config,
    state: impl NodeState + 'static,
    health: &Health,
    runtime: &Handle,
) -> Option<Guard> {
    if config.peer_listens.is_empty() || config.allowed.contains(&Unsafe::OpenPeers) {
        return None;
    }
    let state = Arc::new(state);
    let rules = Rules {
        state: state.clone(),
        tls: config.tls.clone(),
        peer_urls: config.peer_urls.clone(),
        has_guarded_clients: config.tls.client.wants_client_certificates() || config.guards_its_etcd(),
        shared_authority_at_start: shares_authority(&config.tls),
    };
    let guard = Guard::new(rules, config.link(), runtime.clone());
    let reviewed = guard.clone();
    health.check(move |health| {
        let Strangers { refused, following } = reviewed.review();
        health.report(Condition::RefusesPeers, naming(Condition::RefusesPeers, &refused));
        // Without users, nothing suggests that auth will be enabled.
        let warning = naming(Condition::WillRefusePeers, &following);
        health.report(
            Condition::WillRefusePeers,
            warning.filter(|_| reviewed.has_unguarded_member() || state.has_users()),
        );
        REVIEW_PERIOD
    });
    Some(guard)
}

impl Rules {
    fn needs_client_certificates(&self) -> bool {
        self.has_guarded_clients || self.state.inherits_need_for_certificates()
    }
}

impl GuardedNode for Rules {
    fn clients_need(&self) -> ClientsNeed {
        let client = &self.tls.client;
        if self.state.has_auth() || !client.allowed_hostnames.is_empty() || client.rules.has_names() {
            ClientsNeed::More
        } else if self.needs_client_certificates() {
            ClientsNeed::Certificate
        } else {
            ClientsNeed::Nothing
        }
    }

    fn knows_auth(&self) -> bool {
        self.state.knows_auth()
    }

    fn certificate_holders(&self) -> Holders {
        let peer = &self.tls.peer;
        let has_names = !peer.allowed_cns.is_empty() || !peer.allowed_hostnames.is_empty() || peer.rules.has_names();
        let is_shared =
            || self.shared_authority_at_start || self.state.inherits_shared_authority() || shares_authority(&self.tls);
        // Without a CA file, the system's authorities are trusted.
        if has_names || peer.trusted_ca_file.is_some() && !is_shared() { Holders::Nodes } else { Holders::Clients }
    }

    fn registered(&self) -> Vec<Registered> {
        self.state.registered()
    }

    fn own_urls(&self) -> Vec<String> {
        [self.peer_urls.clone(), self.state.own_registered_urls()].concat()
    }

    fn explain(&self, lack: Lack) -> String {
        let cause = if self.state.has_auth() { "auth is on" } else { "clients need certificates" };
        let remedy = match lack {
            Lack::Certificate => NEEDS_CERTIFICATE,
            Lack::NodeCertificate => NEEDS_NODE_CERTIFICATE,
            Lack::Confirmation => NEEDS_CONFIRMATION,
        };
        Unsafe::OpenPeers.refusal(format!("because {cause}: {remedy}")) + " on the nodes that refuse"
    }
}

fn shares_authority(tls: &TlsSides) -> bool {
    shared_authority(&tls.client, &tls.peer).is_some()
}

/// Describes a condition that is about the callers at `addresses`, if there are any.
fn naming(condition: Condition, addresses: &[IpAddr]) -> Option<Specifics> {
    let addresses: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
    let summary = || format!("{}: {}", condition.row().summary, addresses.join(", "));
    (!addresses.is_empty()).then(|| Specifics::default().summary(summary()))
}
