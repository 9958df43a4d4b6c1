//! Fanouts and gateways inherit the settings that a client can notice from the members of their cell.
//!
//! Every node keeps what it has heard of each member's settings (`heard`), and renews that once a second (`asking`).
//! `rule` combines them with the node's own flags, and `differences` finds those that will fail calls. Members inherit
//! nothing, but pass on what they know. See docs/internals/design/0032-inherited-settings.md.

mod asking;
mod differences;
mod flag;
mod heard;
mod rule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_api::tail::{CellSettings, Settings};
use tailwater_model::MemberId;
use tailwater_transport::{Directory, Neighbors};
use tokio::sync::watch;

use self::asking::Asker;
use self::heard::Heard;
use crate::clients::neighbors;
use crate::config::Config;
use crate::health::{Condition, Health, Specifics};
use crate::peers::upstream::Found;
use crate::rounds::next_round;

/// The settings that a node uses.
#[derive(Clone, Debug, PartialEq)]
struct InUse {
    settings: Settings,
    /// Identifies the running members' keys if this node has them issue and verify JWTs.
    member_keys: Option<BTreeSet<u64>>,
}

/// What a node knows about the members' settings, and which settings it uses as a result.
pub(crate) struct Inheritance {
    config: Config,
    /// The settings from this node's flags and their defaults.
    own: Settings,
    health: Health,
    heard: Mutex<Heard>,
    /// These travel with the questions for settings.
    pub(crate) neighbors: Neighbors,
    /// `None` until a first answer has been applied, and always on a member.
    in_use: watch::Sender<Option<InUse>>,
}

impl Inheritance {
    pub(crate) fn new(config: &Config, health: Health) -> Arc<Self> {
        Arc::new(Self {
            config: config.clone(),
            own: config.settings(),
            health,
            heard: Mutex::default(),
            neighbors: neighbors::neighbors_of(config),
            in_use: watch::Sender::default(),
        })
    }

    /// Reads from the settings that are in use.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Settings) -> T) -> T {
        read(self.in_use.borrow().as_ref().map_or(&self.own, |in_use| &in_use.settings))
    }

    /// Returns the election timeout by which this node tells an outage from an election.
    pub(crate) fn election_timeout(&self) -> Duration {
        self.read(|settings| Duration::from_millis(settings.election_timeout_ms.into()))
    }

    /// Waits until [`Inheritance::keep`] has applied the first answer. A node must not turn ready before that.
    pub(crate) async fn applied(&self) {
        self.in_use.subscribe().wait_for(Option::is_some).await.expect("this holds the sender");
    }

    /// Returns what a relay tells the nodes that ask it.
    pub(crate) fn report(&self) -> CellSettings {
        self.heard.lock().report(Instant::now())
    }

    /// Returns what the member `id` tells the nodes that ask it.
    pub(crate) fn report_as_member(&self, id: MemberId, directory: &Directory) -> CellSettings {
        self.heard.lock().set_own(id, &self.own, directory.members(), Instant::now());
        self.report()
    }

    /// Makes a fanout or gateway follow the members' settings. `apply` gets each new configuration, and the IDs of the
    /// members' keys if JWTs are to be delegated. `source` returns the URL of a fanout's source. Runs until dropped.
    pub(crate) async fn keep(
        &self,
        found: &Found,
        source: impl Fn() -> Option<String>,
        apply: impl Fn(&Config, Option<BTreeSet<u64>>),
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
                self.inherit(&apply);
                self.show_differences();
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
            self.heard.lock().set_own(id, &self.own, members, Instant::now());
            self.show_differences();
            next_round(asking::PERIOD).await;
        }
    }

    fn inherit(&self, apply: impl Fn(&Config, Option<BTreeSet<u64>>)) {
        let members: Vec<_> = self.heard.lock().settings().into_iter().map(|(_, settings)| settings).collect();
        let next = rule::inherit(&self.own, &self.config.given, &members, self.heard.lock().running_keys());
        if self.in_use.borrow().as_ref() == Some(&next) {
            return;
        }
        apply(&self.config.with_settings(&next.settings), next.member_keys.clone());
        let changed = self.read(|before| flag::changed(before, &next.settings));
        self.in_use.send_replace(Some(next));
        if !changed.is_empty() {
            tracing::info!(settings = changed.join(" "), "inherited settings from the members");
        }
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
