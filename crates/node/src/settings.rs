//! Fanouts and gateways inherit the settings that a client can notice from the members of their cell.
//!
//! Every node keeps what it has heard of each member's settings (`heard`), and renews that once a second (`asking`).
//! `rule` combines them with the node's own flags, and `differences` finds those that will fail calls. `policy`
//! combines whom the members serve and what they audit. Members inherit only each other's revocation lists, but pass on
//! all that they know. See docs/internals/design/0032-inherited-settings.md.

mod archive;
mod asking;
mod differences;
mod flag;
mod heard;
pub(crate) mod joining;
mod policy;
mod revocations;
mod rule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_api::tail::{AuditPolicy, CellSettings, CertificateRules, Policy, Settings};
use tailwater_config::Config;
use tailwater_config::allowed::Unsafe;
use tailwater_config::roles::Roles;
use tailwater_model::MemberId;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::rounds::next_round;
use tailwater_service::auth::TokenClock;
use tailwater_tls::Rules;
use tailwater_transport::{Directory, Neighbors};
use tokio::sync::watch;

use self::asking::Asker;
use self::heard::{Heard, Side};
use self::revocations::OwnList;
use crate::gate::Gate;
use crate::neighbors;
use crate::upstream::Found;

/// The settings that a node uses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct InUse {
    settings: Settings,
    /// Identifies the running members' keys if this node has them issue and verify JWTs.
    pub(crate) member_keys: Option<BTreeSet<u64>>,
}

impl InUse {
    /// Returns what the members audit.
    pub(crate) fn audit(&self) -> Option<&AuditPolicy> {
        self.settings.policy.as_ref()?.audit.as_ref()
    }

    /// Returns what decides whether a peer's certificate is one that only nodes have.
    fn peer_trust(&self) -> Option<(bool, bool)> {
        self.settings.policy.as_ref().map(|policy| (policy.shares_authority, policy.peers.is_some()))
    }
}

/// What a node knows about the members' settings, and which settings it uses as a result.
pub(crate) struct Inheritance {
    config: Config,
    /// The settings from this node's flags and their defaults.
    own: Settings,
    client_list: OwnList,
    peer_list: OwnList,
    health: Health,
    gate: Arc<Gate>,
    heard: Mutex<Heard>,
    /// These travel with the questions for settings.
    pub(crate) neighbors: Neighbors,
    /// `None` until a first answer has been applied, and always on a member.
    in_use: watch::Sender<Option<InUse>>,
}

impl Inheritance {
    /// # Errors
    /// Fails if a revocation list can't be used.
    pub(crate) fn new(config: &Config, health: Health, gate: Arc<Gate>) -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            config: config.clone(),
            own: config.settings(),
            client_list: OwnList::new(&config.tls.client, false)?,
            peer_list: OwnList::new(&config.tls.peer, true)?,
            health,
            gate,
            heard: Mutex::default(),
            neighbors: neighbors::neighbors_of(config),
            in_use: watch::Sender::default(),
        }))
    }

    /// Reads from the settings that are in use.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Settings) -> T) -> T {
        read(self.in_use.borrow().as_ref().map_or(&self.own, |in_use| &in_use.settings))
    }

    /// Returns the election timeout by which this node tells an outage from an election.
    pub(crate) fn election_timeout(&self) -> Duration {
        self.read(|settings| Duration::from_millis(settings.election_timeout_ms.into()))
    }

    /// Returns the members that the others no longer hear of.
    pub(crate) fn members_down(&self) -> Vec<MemberId> {
        // One silent member delays each round of questions by the timeout, and so the answers of all others.
        self.heard.lock().silent_for(self.config.link().connect_timeout + 2 * asking::PERIOD)
    }

    /// Whether the members' clients may have certificates from the authority of their peers. Until the members have
    /// answered, they may.
    pub(crate) fn may_share_authority(&self) -> bool {
        self.in_use.borrow().as_ref().and_then(InUse::peer_trust).is_none_or(|(is_shared, _)| is_shared)
    }

    /// Waits until [`Inheritance::keep`] has applied the first answer. A node must not turn ready before that.
    pub(crate) async fn applied(&self) {
        self.in_use.subscribe().wait_for(Option::is_some).await.expect("this holds the sender");
    }

    /// Returns what this node tells one that asks, and has the revocation lists with the IDs in `known`.
    pub(crate) fn report(&self, known: &[u64]) -> CellSettings {
        self.heard.lock().report(Instant::now(), known)
    }

    /// Records what the member `id` knows at first hand. `has_auth` is `None` if the caller doesn't know.
    pub(crate) fn note_own(&self, id: MemberId, directory: &Directory, has_auth: Option<bool>) {
        let lists = [self.client_list.current(), self.peer_list.current()];
        let mut own = self.own.clone();
        let policy = own.policy.get_or_insert_default();
        policy.has_auth = has_auth;
        policy.clients.get_or_insert_default().revocations_id = lists[0].0;
        policy.peers.get_or_insert_default().revocations_id = lists[1].0;
        let (members, mut heard) = (directory.members(), self.heard.lock());
        heard.add_lists(lists);
        heard.set_own(id, &own, members, Instant::now(), TokenClock::own_ms());
    }

    /// Makes a fanout or gateway follow the members' settings. `apply` gets each new configuration. `source` returns the
    /// URL of a fanout's source. Runs until dropped.
    pub(crate) async fn keep(
        &self,
        found: &Found,
        source: impl Fn() -> Option<String>,
        apply: impl Fn(&Config, &InUse),
    ) {
        let asker = Asker::new(&self.config.link(), found.cluster_id, &self.heard, self.neighbors.clone());
        let mut upstream = found.urls.clone();
        let mut preferred = None;
        loop {
            // Ask the source of the tail, so that these questions are spread out in the same way. If its report won't
            // do, another upstream takes its place for a while.
            let source = source();
            if preferred.as_ref().is_none_or(|(url, until)| *url != source || Instant::now() >= *until) {
                let at = upstream.iter().position(|url| Some(url) == source.as_ref());
                upstream.swap(0, at.unwrap_or(0));
                preferred = Some((source, Instant::now() + asking::RETURN_PERIOD));
            }
            if asker.ask_upstream(&mut upstream, &found.local_urls).await {
                self.set_clock();
                self.inherit(&apply);
                self.show_differences();
            } else {
                self.check_certificates(self.read(|settings| settings.policy.clone()).unwrap_or_default());
            }
            next_round(asking::PERIOD).await;
        }
    }

    /// Makes the member `id` learn the other members' settings. Runs until dropped.
    pub(crate) async fn keep_as_member(self: Arc<Self>, id: MemberId, directory: Arc<Directory>) {
        let asker = Asker::new(&self.config.link(), directory.cluster_id(), &self.heard, self.neighbors.clone());
        loop {
            let members = directory.members();
            let others = members.iter().filter(|member| member.id != id).flat_map(|member| member.peer_urls.clone());
            asker.ask_all(&others.collect::<Vec<_>>()).await;
            self.note_own(id, &directory, None);
            self.check_certificates(Policy::default());
            self.set_clock();
            self.show_differences();
            next_round(asking::PERIOD).await;
        }
    }

    fn inherit(&self, apply: impl Fn(&Config, &InUse)) {
        let members: Vec<_> = self.heard.lock().settings().into_iter().map(|(_, settings)| settings).collect();
        let next = rule::inherit(&self.own, &self.config.given, &members, self.heard.lock().running_keys());
        let combined = next.settings.policy.clone().unwrap_or_default();
        // A fanout has the state of auth itself, and sooner.
        if let Some(has_auth) = self.heard.lock().has_auth().filter(|_| self.config.roles == Roles::Gateway) {
            self.gate.set_auth(has_auth);
        }
        self.gate.set_needs(combined.needs(), policy::coming_needs(&members));
        self.check_certificates(combined);
        if self.in_use.borrow().as_ref() == Some(&next) {
            return;
        }
        apply(&self.config.with_settings(&next.settings), &next);
        let changed = self.read(|before| flag::changed(before, &next.settings));
        let peer_trust = next.peer_trust();
        if self.in_use.send_replace(Some(next)).and_then(|before| before.peer_trust()) != peer_trust {
            // The guard of the peer port judges a certificate only when its connection begins.
            self.config.tls.peer.rules.close_all();
        }
        if !changed.is_empty() {
            tracing::info!(settings = changed.join(" "), "inherited settings from the members");
        }
    }

    /// Applies all revocation lists, and the names that `inherited` allows, to new and open connections.
    fn check_certificates(&self, inherited: Policy) {
        let rules = |own: &OwnList, side: Side, names: Option<CertificateRules>, allowed_by| {
            let names = names.filter(|_| !self.config.allowed.contains(&allowed_by)).unwrap_or_default();
            let mut revoked = vec![own.current().1];
            revoked.extend(self.heard.lock().revoked(side));
            Rules { revoked, allowed_cns: names.allowed_cns, allowed_hostnames: names.allowed_hostnames }
        };
        let clients = rules(&self.client_list, heard::CLIENTS, inherited.clients, Unsafe::OpenClients);
        let mut peers = rules(&self.peer_list, heard::PEERS, inherited.peers, Unsafe::OpenPeers);
        if inherited.shares_authority || self.own.policy.as_ref().is_some_and(|own| own.shares_authority) {
            // A client's certificate would pass on the peer port too.
            peers.revoked.extend(clients.revoked.iter().cloned());
        }
        self.config.tls.client.rules.set(clients);
        self.config.tls.peer.rules.set(peers);
    }

    fn set_clock(&self) {
        self.config.auth.clock.set(self.heard.lock().clock_ms(Instant::now()));
    }

    fn show_differences(&self) {
        let members = self.heard.lock().settings();
        let found = self.read(|settings| differences::find(settings, self.config.roles, &self.config.given, &members));
        let specifics = found.map(|(summary, detail)| Specifics::default().summary(summary).detail(detail));
        self.health.report(Condition::SettingsDiffer, specifics);
    }
}

#[cfg(test)]
mod tests;
