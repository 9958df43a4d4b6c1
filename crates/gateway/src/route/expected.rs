//! Decides whether the node that answers at a replica's URL may get that replica's calls. This is synchronous code
//! without IO.

use std::collections::BTreeMap;

use tailwater_model::{HistoryId, Scope};

use super::ReplicaInfo;

/// What discovery knows about a cell. Two clusters that were founded with the same flags have the same cluster and member
/// IDs, so only their histories tell them apart.
#[derive(Clone, Debug, Default)]
pub struct ExpectedCell {
    /// The histories that the cell's nodes report. There are two for a moment after a restore.
    pub histories: Vec<HistoryId>,
    /// The cell's replicas.
    pub replicas: Vec<ReplicaInfo>,
    /// All client URLs of the replicas, by their IDs. A replica that isn't listed has only the one in `replicas`.
    pub client_urls: BTreeMap<u64, Vec<String>>,
    /// The ID of the fanout in this process.
    pub(super) own_id: Option<u64>,
}

/// Who answers on a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Responder {
    Replica { history: HistoryId, id: u64 },
    Gateway,
    Other,
}

impl ExpectedCell {
    pub(super) fn urls_of<'a>(&'a self, replica: &'a ReplicaInfo) -> &'a [String] {
        self.client_urls.get(&replica.id).map_or(std::slice::from_ref(&replica.url), Vec::as_slice)
    }

    /// Whether several replicas advertise `url`.
    pub(super) fn is_shared(&self, url: &str) -> bool {
        self.replicas.iter().filter(|replica| self.advertises(replica, url)).count() > 1
    }

    fn advertises(&self, replica: &ReplicaInfo, url: &str) -> bool {
        self.urls_of(replica).iter().any(|own| own == url)
    }

    /// Checks the node that has answered at `url`, which the replica `meant` advertises.
    ///
    /// # Errors
    /// Says who has answered instead.
    pub(super) fn check(&self, meant: u64, url: &str, responder: Responder) -> Result<(), &'static str> {
        match responder {
            Responder::Replica { history, .. } if !self.histories.contains(&history) => Err("another cluster"),
            Responder::Replica { id, .. } if id == meant => Ok(()),
            Responder::Replica { id, .. } if Some(id) == self.own_id => Err("this node itself"),
            Responder::Replica { id, .. } if self.may_stand_in(id, meant, url) => Ok(()),
            Responder::Replica { .. } => Err("another node"),
            Responder::Gateway => Err("a gateway"),
            Responder::Other => Err("another kind of server"),
        }
    }

    /// Whether two replicas share `url`, as behind a Service, and the first has all keys of the second. A node that has
    /// just started there isn't known yet.
    fn may_stand_in(&self, id: u64, meant: u64, url: &str) -> bool {
        let [found, meant] = [id, meant].map(|id| self.replicas.iter().find(|replica| replica.id == id));
        found.zip(meant).is_none_or(|(found, meant)| {
            self.advertises(found, url) && Scope::new(&found.ranges).covers_all(&meant.ranges)
        })
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::KeyRange;

    use super::*;

    fn cell() -> ExpectedCell {
        let at = |id, url: &str| ReplicaInfo { id, url: url.into(), ..ReplicaInfo::default() };
        let partial = ReplicaInfo { ranges: vec![KeyRange::prefixed("a".into())], ..at(4, "service") };
        let replicas = vec![at(1, "service"), at(2, "service"), at(3, "own"), partial, at(5, "service")];
        ExpectedCell { histories: vec![HistoryId(7)], replicas, own_id: Some(5), ..ExpectedCell::default() }
    }

    #[test]
    fn only_a_replica_with_the_same_url_and_keys_stands_in_for_another() {
        let check = |meant, id| cell().check(meant, "service", Responder::Replica { history: HistoryId(7), id });
        assert_eq!([1, 2, 9].map(|id| check(1, id)), [Ok(()); 3]);
        assert_eq!([3, 4].map(|id| check(1, id)), [Err("another node"); 2]);
        assert_eq!([1, 5].map(|meant| check(meant, 5)), [Err("this node itself"), Ok(())]);
    }

    #[test]
    fn a_replica_stands_in_only_at_the_url_that_both_advertise() {
        let client_urls = BTreeMap::from([(3, vec!["own".into(), "service".into()])]);
        let cell = ExpectedCell { client_urls, ..cell() };
        let check = |url| cell.check(3, url, Responder::Replica { history: HistoryId(7), id: 1 });
        assert_eq!(["own", "service"].map(check), [Err("another node"), Ok(())]);
        assert_eq!(["own", "service"].map(|url| cell.is_shared(url)), [false, true]);
    }

    #[test]
    fn another_cluster_is_refused_even_if_its_ids_are_the_same() {
        let twin = Responder::Replica { history: HistoryId(8), id: 1 };
        assert_eq!(cell().check(1, "service", twin), Err("another cluster"));
    }
}
