//! Recognises whose data a directory holds, without opening its store.

use std::path::Path;

use tailwater_consensus::first_start::Beginning;
use tailwater_model::Member;
use tailwater_text::list;

use super::{IDENTITY_FILE, read};
use crate::ids;

/// Returns the member that owns the directory, as it was at its first start, if the data provably belongs to the
/// cluster with this `--initial-cluster` and token.
///
/// The IDs of founders derive from the token, and the cluster's ID from theirs. `initial_cluster` may have grown at its
/// end since the founding, and has one URL for each member.
#[must_use]
pub fn owner_in_cluster(path: &Path, initial_cluster: &str, token: &str) -> Option<Member> {
    let Beginning { identity, members, .. } = read(&path.join(IDENTITY_FILE)).ok()?;
    let listed = list::items(initial_cluster).filter_map(|entry| entry.split_once('='));
    let listed: Vec<u64> = listed.map(|(_, url)| ids::member_id(&[url.to_owned()], token)).collect();
    let has_cluster_id = (1..=listed.len()).any(|count| ids::cluster_id(&listed[..count]) == identity.cluster_id);
    let knows_founder = members.iter().any(|member| member.id.0 == ids::member_id(&member.peer_urls, token));
    members.into_iter().find(|member| member.id.0 == identity.member_id).filter(|_| has_cluster_id || knows_founder)
}

#[cfg(test)]
mod tests {
    use tailwater_consensus::first_start::Identity;
    use tailwater_model::MemberId;

    use super::*;
    use crate::write;

    #[test]
    fn data_is_recognised_by_a_founder_or_by_the_id_of_the_cluster() {
        let home = tempfile::tempdir().expect("a directory");
        let url = vec!["https://a:1".to_owned()];
        let founder = ids::member_id(&url, "token");
        let is_recognised = |member_id, initial_cluster, token| {
            let identity = Identity { member_id, cluster_id: ids::cluster_id(&[founder]) };
            let members = vec![Member { id: MemberId(member_id), peer_urls: url.clone(), ..Member::default() }];
            let beginning = Beginning { identity, founds: member_id == founder, members };
            write(home.path(), &home.path().join(IDENTITY_FILE), &beginning).expect("written");
            owner_in_cluster(home.path(), initial_cluster, token).is_some()
        };
        assert!(is_recognised(founder, "a=https://moved:1", "token"));
        assert!(is_recognised(7, "a=https://a:1,b=https://b:1", "token"));
        assert!(!is_recognised(founder, "a=https://a:1", "another"));
    }
}
