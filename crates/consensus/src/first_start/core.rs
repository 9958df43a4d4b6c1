//! Decides the next step of a member with an empty data directory, based on the other members' responses. Does no IO.
//!
//! Members create a cell in two steps. First, once all the others have reported empty data directories, a member
//! persists the list of members, each with the random ID of its directory. Second, it starts once all members have
//! persisted exactly the same list. No member retracts a report, because another may have relied on it to start. So
//! there is at most one list that all members can agree on.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_model::Member;

use super::cell::{self, Own};
use super::{Beginning, Founder, Founding, GroupView, Standing, State, Told};

/// How long a tentative decision must stay unchanged before the member acts on it.
pub(super) const SETTLING: Duration = Duration::from_secs(2);

/// A storage outage can leave every member with an empty volume. In that case, the members must not create an empty
/// cluster.
const ALL_EMPTY: &str = "the data directories of all members are empty, and --initial-cluster-state=existing never founds \
                         a cluster: bring back the disks, restore a backup, or found an empty cluster with \
                         --initial-cluster-state=new";

/// The latest response from a node.
#[derive(Clone, Debug)]
pub enum Word {
    /// The node isn't running in a cell yet.
    Waiting(Standing),
    /// The node is running in a cell, which may not be bootstrapped yet.
    Running(Box<Running>),
    /// The node didn't respond. Contains the reason.
    Silent(String),
}

/// The response of a running member.
#[derive(Clone, Debug)]
pub struct Running {
    /// The cell's founders; empty if the member was created some other way.
    pub founders: Vec<Founder>,
    /// Whether the member has applied every entry that it knew to be committed at startup.
    pub is_caught_up: bool,
    /// The member's view of its cell.
    pub group: GroupView,
}

/// The next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Keep polling.
    Wait(Waits),
    /// Persist this list, and report it to the others once it is durable.
    Hold(Vec<Founder>),
    /// Start with these initial contents.
    Begin(Beginning),
    /// Abort startup for the given reason.
    Refuse(String),
}

/// Why a member is waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Waits {
    /// Some members aren't responding.
    Silent {
        /// The members, as written in `--initial-cluster`.
        members: String,
        /// One reason per member.
        reasons: String,
    },
    /// The other members are still catching up.
    Others,
    /// An operator must follow these instructions.
    Operator(String),
}

struct Node {
    /// Whether the node is listed in `--initial-cluster`. If not, another node reported it.
    is_named: bool,
    name: String,
    word: Word,
}

/// The decision logic for a member's first start.
pub struct FirstStart {
    founding: Founding,
    own: Own,
    told: Told,
    /// The other nodes, keyed by their sorted peer URLs.
    nodes: BTreeMap<Vec<String>, Node>,
    /// A tentative decision, and the time at which it was first reached.
    leaning: Option<(Step, Duration)>,
}

impl FirstStart {
    /// Creates the decision logic from the flags and from any reports that this member sent before a restart.
    #[must_use]
    pub fn new(founding: Founding, own: Own, told: Told) -> Self {
        let mut core = Self { founding, own, told, nodes: BTreeMap::new(), leaning: None };
        for member in core.founding.members.clone() {
            core.learn(&member, true);
        }
        core
    }

    /// Returns the peer URLs of all nodes to poll.
    pub fn nodes(&self) -> impl Iterator<Item = &Vec<String>> {
        self.nodes.keys()
    }

    /// Returns the current report for other members.
    #[must_use]
    pub fn standing(&self) -> Standing {
        Standing {
            name: self.own.name.clone(),
            disk: self.told.disk,
            cluster_id: if self.founding.joins { 0 } else { self.founding.identity.cluster_id },
            state: if self.told.founders.is_empty() { State::Empty } else { State::Holds },
            founders: self.told.founders.clone(),
        }
    }

    /// Records that `told` is durable, so it can be reported to others.
    pub fn on_written(&mut self, told: Told) {
        self.told = told;
    }

    /// Records a response from the node at these URLs.
    pub fn hear(&mut self, urls: &[String], word: Word) {
        if let Word::Running(running) = &word {
            for member in &running.group.members {
                self.learn(member, false);
            }
        }
        let Some(node) = self.nodes.get_mut(urls) else { return };
        node.word = match word {
            Word::Waiting(standing) if node.is_named && standing.name != node.name => {
                Word::Silent(format!("{} answers there", standing.name))
            }
            word => word,
        };
    }

    /// Returns the next step, given the time since this process started.
    pub fn next(&mut self, now: Duration) -> Step {
        let (step, is_certain) = self.decide();
        if is_certain || matches!(step, Step::Wait(_)) {
            self.leaning = None;
            return step;
        }
        match &self.leaning {
            Some((leaning, since)) if std::mem::discriminant(leaning) == std::mem::discriminant(&step) => {
                if now >= *since + SETTLING { step } else { Step::Wait(Waits::Others) }
            }
            _ => {
                self.leaning = Some((step, now));
                Step::Wait(Waits::Others)
            }
        }
    }

    /// Whether a [`Claim`](crate::Claim) could resolve a [`Step::Refuse`]. This requires that the member hasn't
    /// persisted a list of founders in this directory, and that all running members belong to one cluster.
    #[must_use]
    pub fn may_claim(&self) -> bool {
        let mut clusters = self.running().filter(|(_, one)| one.group.has_history).map(|(_, one)| one.group.cluster_id);
        self.told.founders.is_empty() && clusters.next().is_some_and(|first| clusters.all(|other| other == first))
    }

    /// Returns the peer URLs of the member that reports itself as the leader.
    #[must_use]
    pub fn leader(&self) -> Option<&[String]> {
        let groups = self.nodes.iter().filter_map(|(urls, node)| Some((urls, &node.running()?.group)));
        let leading = groups.filter(|(_, group)| group.leader == Some(group.id));
        leading.max_by_key(|(_, group)| group.term).map(|(urls, _)| urls.as_slice())
    }

    /// Whether another member follows a leader that has this member's peer URLs. Either this member was that leader and
    /// has just lost its disk, or another process has the same URLs. [`FirstStart::leader`] never returns such a
    /// leader, because a member doesn't poll its own URLs.
    #[must_use]
    pub fn has_address_of_leader(&self) -> bool {
        self.running().any(|(_, Running { group, .. })| {
            let leader = group.members.iter().find(|member| Some(member.id) == group.leader);
            leader.is_some_and(|leader| leader.peer_urls.iter().any(|url| self.own.peer_urls.contains(url)))
        })
    }

    fn learn(&mut self, member: &Member, is_named: bool) {
        let mut urls = member.peer_urls.clone();
        urls.sort();
        if urls.is_empty() || urls == self.own.peer_urls {
            return;
        }
        let word = Word::Silent("no answer yet".into());
        self.nodes.entry(urls).or_insert(Node { is_named, name: member.name.clone(), word });
    }

    /// Returns the next step, and whether it is final regardless of further responses.
    fn decide(&self) -> (Step, bool) {
        if self.nodes.is_empty() {
            return (Step::Refuse(cell::nobody_to_join("--initial-cluster lists no other member")), true);
        }
        let holds = !self.told.founders.is_empty();
        if holds && self.running().any(|(_, running)| running.founders == self.told.founders) {
            // A founder has started, so every founder has persisted this list, and this member may start too. The
            // exception is if the cell already knows this member's client URLs. The member has then run before, and can
            // only lack a stored identity because its disk was rolled back.
            let mut refusals = self.running().filter_map(|(_, one)| cell::has_published(&one.group, &self.own));
            return (refusals.next().map_or_else(|| self.found(), Step::Refuse), true);
        }
        let with_history: Vec<_> = self.running().filter(|(_, running)| running.group.has_history).collect();
        if let Some((_, running)) = with_history.first() {
            if holds {
                let cluster_id = running.group.cluster_id;
                return (Step::Refuse(cell::founded_without(cluster_id, &self.own)), false);
            }
            let can_tell = |(_, running): &&(&Node, &Running)| running.is_caught_up;
            let witness = |(_, running): &(&Node, &'_ Running)| (running.founders.clone(), running.group.clone());
            let witnesses: Vec<_> = with_history.iter().filter(can_tell).map(witness).collect();
            let have_all_answered = witnesses.len() == with_history.len()
                && self.nodes.values().all(|node| !matches!(node.word, Word::Silent(_)));
            let step = cell::judge(&witnesses, &self.own, self.told.disk, have_all_answered);
            return step.unwrap_or((Step::Wait(Waits::Others), true));
        }
        if !self.founding.joins {
            return self.found_with_others();
        }
        let are_empty = self.nodes.values().all(|node| node.standing().is_some());
        (Step::Wait(if are_empty { Waits::Operator(ALL_EMPTY.into()) } else { self.silent() }), true)
    }

    /// Decides the next step when no member of a bootstrapped cell has responded.
    fn found_with_others(&self) -> (Step, bool) {
        let wait = |waits| (Step::Wait(waits), true);
        let own_id = self.founding.identity.member_id;
        let holds = !self.told.founders.is_empty();
        let others: Vec<&Node> = self.nodes.values().filter(|node| node.is_named).collect();
        let standings: Vec<&Standing> = others.iter().filter_map(|node| node.standing()).collect();
        if !holds {
            let names_this = |founder: &Founder| founder.id.0 == own_id && founder.disk == self.told.disk;
            let is_ours = |list: &[Founder]| {
                list.iter().any(names_this)
                    && list.iter().map(|founder| founder.id).eq(self.founding.members.iter().map(|member| member.id))
            };
            if let Some(standing) = standings.iter().find(|standing| is_ours(&standing.founders)) {
                return (Step::Hold(standing.founders.clone()), true);
            }
        }
        if others.iter().any(|node| matches!(node.word, Word::Silent(_))) {
            return wait(self.silent());
        }
        let cluster_id = self.founding.identity.cluster_id;
        if let Some(other) = standings.iter().find(|standing| standing.cluster_id != cluster_id) {
            return wait(Waits::Operator(format!(
                "{} isn't configured to found the same cluster: give all members the same --initial-cluster, \
                 --initial-cluster-state and --initial-cluster-token",
                other.name
            )));
        }
        let begun = || others.iter().filter_map(|node| node.running());
        let is_known = |standing: &&Standing| {
            let this = |founder: &Founder| founder.name == standing.name && founder.disk == standing.disk;
            standing.founders.is_empty() && self.told.founders.iter().any(this)
        };
        let is_blocked = if !holds {
            standings.iter().any(|standing| !standing.founders.is_empty())
        } else {
            !standings.iter().all(|one| one.founders == self.told.founders || is_known(one))
        };
        if is_blocked || begun().any(|running| holds || !running.founders.is_empty()) {
            return wait(Waits::Operator(
                "a data directory was lost or replaced while the cluster was being founded: if the cluster has never \
                 served clients, stop all its members, remove their data directories, and start them again"
                    .into(),
            ));
        }
        if begun().next().is_some() {
            return wait(Waits::Operator(
                "the other members have started without this one: if they were restored from a backup, restore this \
                 one from the same file"
                    .into(),
            ));
        }
        match holds {
            false => (Step::Hold(self.list(&standings)), true),
            true if standings.iter().all(|standing| standing.founders == self.told.founders) => (self.found(), true),
            true => wait(Waits::Others),
        }
    }

    /// Returns all members with the random IDs of their data directories, sorted by member ID.
    fn list(&self, others: &[&Standing]) -> Vec<Founder> {
        let founder = |member: &Member| {
            let other = others.iter().find(|standing| standing.name == member.name);
            Founder { name: member.name.clone(), id: member.id, disk: other.map_or(self.told.disk, |other| other.disk) }
        };
        self.founding.members.iter().map(founder).collect()
    }

    fn found(&self) -> Step {
        Step::Begin(self.founding.beginning())
    }

    fn running(&self) -> impl Iterator<Item = (&Node, &Running)> {
        self.nodes.values().filter_map(|node| Some((node, node.running()?)))
    }

    fn silent(&self) -> Waits {
        let silent = self.nodes.iter().filter_map(|(urls, node)| match &node.word {
            Word::Silent(reason) if node.is_named => {
                Some((format!("{}={}", node.name, urls.join(",")), reason.clone()))
            }
            _ => None,
        });
        let (members, reasons): (Vec<_>, Vec<_>) = silent.unzip();
        if members.is_empty() {
            Waits::Others
        } else {
            Waits::Silent { members: members.join(","), reasons: reasons.join("; ") }
        }
    }
}

impl Node {
    fn standing(&self) -> Option<&Standing> {
        if let Word::Waiting(standing) = &self.word { Some(standing) } else { None }
    }

    fn running(&self) -> Option<&Running> {
        if let Word::Running(running) = &self.word { Some(running) } else { None }
    }
}
