//! Makes sure that a member list has a client URL that serves.
//!
//! Patroni, and Go clients that call `Sync`, replace their endpoints with the URLs in that list. Members with
//! `--roles=consensus` have none, so the node that the client has called lists its own. With `--advertise-tier`, it
//! lists a few nodes like itself in any case, so that such clients stay off the members.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::grpc::{self, OWN_URLS};

use super::cells::reply;
use crate::ListedUrls;
use crate::wire::answers::Answers;
use crate::wire::call::refusal;
use crate::wire::methods::Method;
use crate::wire::sender::Sender;

/// Whether this node must pass the response to [`complete`]. If so, marks the call, so that no later node does.
#[inline]
pub(crate) fn claim(method: Method, headers: &mut HeaderMap) -> bool {
    method == Method::MemberList && headers.insert(OWN_URLS, HeaderValue::from_static("true")).is_none()
}

/// Puts this node's `urls` into a member list.
pub(crate) async fn complete(response: Response<Body>, urls: &ListedUrls, sender: &Sender) -> Response<Body> {
    if response.headers().contains_key(grpc::STATUS) {
        return response;
    }
    let headers = response.headers().clone();
    let mut list = match async { Answers::of(response)?.only::<pb::MemberListResponse>().await }.await {
        Ok(list) => list,
        Err(fault) => return refusal(&fault),
    };
    // A client of another node must not be moved to this node's tier.
    match urls.tier.as_ref().filter(|_| !sender.is_forwarded()) {
        Some(choose) => replace(&mut list.members, &choose(sender.origin.peer).await),
        None => fill(&mut list.members, &urls.own),
    }
    let mut response = reply(&list);
    *response.headers_mut() = headers;
    response
}

/// Lists `urls` for the members, unless a voter has a client URL of its own.
fn fill(members: &mut [pb::Member], urls: &[String]) {
    if members.iter().all(|member| member.is_learner || member.client_ur_ls.is_empty()) {
        // A member without a name has never started, which tools also tell by its missing URLs.
        for member in members.iter_mut().filter(|member| !member.name.is_empty() && member.client_ur_ls.is_empty()) {
            member.client_ur_ls = urls.to_vec();
        }
    }
}

/// Deals out `urls` to the started members. Go's client skips learners, so the voters alone have all of them.
fn replace(members: &mut [pb::Member], urls: &[String]) {
    let voters = members.iter().filter(|member| !member.name.is_empty() && !member.is_learner).count();
    let shares = voters.min(urls.len()).max(1);
    let mut turn = 0;
    for member in members.iter_mut().filter(|member| !member.name.is_empty()) {
        member.client_ur_ls = urls.iter().skip(turn % shares).step_by(shares).cloned().collect();
        turn += usize::from(!member.is_learner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_voters_have_all_urls_of_a_tier_and_no_started_member_keeps_its_own() {
        // A letter is a voter, `L` a learner, and `-` a member that has never started.
        for (names, urls, expected) in [
            ("a", "123", "123"),
            ("abc", "1", "1,1,1"),
            ("abc", "12", "1,2,1"),
            ("abc", "1234", "14,2,3"),
            ("aL-b", "123", "13,2,,2"),
        ] {
            let member = |name: char| match name {
                '-' => pb::Member::default(),
                _ => pb::Member {
                    name: name.into(),
                    is_learner: name == 'L',
                    client_ur_ls: vec!["own".into()],
                    ..Default::default()
                },
            };
            let mut members: Vec<_> = names.chars().map(member).collect();
            replace(&mut members, &urls.chars().map(String::from).collect::<Vec<_>>());
            let listed: Vec<_> = members.iter().map(|member| member.client_ur_ls.concat()).collect();
            assert_eq!(listed.join(","), expected, "{names}");
        }
    }

    #[test]
    fn started_members_get_the_urls_unless_a_voter_has_its_own() {
        for (is_learner, expected) in [(true, ["fanout", "", "own"]), (false, ["", "", "own"])] {
            let named = |name: &str| pb::Member { name: name.into(), ..Default::default() };
            let serving = pb::Member { client_ur_ls: vec!["own".into()], is_learner, ..named("c") };
            let mut members = [named("a"), named(""), serving];
            fill(&mut members, &["fanout".into()]);
            assert_eq!(members.map(|member| member.client_ur_ls.concat()), expected);
        }
    }
}
