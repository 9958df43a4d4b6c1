//! Tells a node's archive writer how the members keep that archive. The writer combines this with the archive's own
//! record, so these flags aren't inherited like the others.

use tailwater_api::tail::{ArchivePolicy, Settings};
use tailwater_archive::{MemberPolicies, Policy};

use super::Inheritance;

impl Inheritance {
    /// Returns the policies of the members that have this node's archive, and whether all members have answered.
    /// Returns `None` until this node knows who the members are.
    pub(crate) fn archive_policies(&self) -> Option<(MemberPolicies, bool)> {
        let place_id = self.own.archive?.place_id;
        let heard = self.heard.lock();
        let (answers, count) = (heard.settings(), heard.members().len());
        (count > 0).then(|| (policies(place_id, &answers, count), answers.len() == count))
    }
}

/// `answers` has the name and the settings of those among `count` members that have answered.
fn policies(place_id: u64, answers: &[(String, Settings)], count: usize) -> MemberPolicies {
    let of_place = |(name, settings): &(String, Settings)| {
        let ArchivePolicy { retention_ms, retention_bytes, is_encrypted, .. } =
            settings.archive.filter(|archive| archive.place_id == place_id)?;
        Some((name.clone(), Policy { retention_ms, retention_bytes, is_encrypted }))
    };
    MemberPolicies {
        known: answers.iter().filter_map(of_place).collect(),
        is_incomplete: answers.iter().filter(|(_, settings)| settings.policy.is_some()).count() < count,
    }
}

#[cfg(test)]
mod tests {
    use tailwater_api::tail;

    use super::*;

    fn member(name: &str, place_id: Option<u64>) -> (String, Settings) {
        let archive = place_id.map(|place_id| ArchivePolicy { place_id, is_encrypted: true, ..Default::default() });
        (name.into(), Settings { policy: Some(tail::Policy::default()), archive, ..Default::default() })
    }

    #[test]
    fn only_members_with_the_same_archive_count() {
        let found = policies(7, &[member("a", Some(7)), member("b", Some(8)), member("c", None)], 3);
        let known = vec![("a".into(), Policy { is_encrypted: true, ..Policy::default() })];
        assert_eq!(found, MemberPolicies { known, is_incomplete: false });
    }

    #[test]
    fn a_silent_member_or_an_earlier_release_may_have_any_policy() {
        assert!(policies(7, &[member("a", Some(7))], 2).is_incomplete);
        assert!(policies(7, &[member("a", Some(7)), ("b".into(), Settings::default())], 2).is_incomplete);
    }
}
