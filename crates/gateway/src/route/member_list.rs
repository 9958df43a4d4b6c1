//! Makes sure that a member list has a client URL that serves.
//!
//! Patroni, and Go clients that call `Sync`, replace their endpoints with the URLs in that list. Members with
//! `--roles=consensus` have none, so the node that the client has called lists its own.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::grpc::{self, OWN_URLS};

use super::cells::reply;
use crate::wire::answers::Answers;
use crate::wire::call::refusal;
use crate::wire::methods::Method;

/// Whether this node must pass the response to [`complete`]. If so, marks the call, so that no later node does.
#[inline]
pub(crate) fn claim(method: Method, headers: &mut HeaderMap) -> bool {
    method == Method::MemberList && headers.insert(OWN_URLS, HeaderValue::from_static("true")).is_none()
}

/// Lists `urls` for the members, unless a voter has a client URL of its own.
pub(crate) async fn complete(response: Response<Body>, urls: &[String]) -> Response<Body> {
    if response.headers().contains_key(grpc::STATUS) {
        return response;
    }
    let headers = response.headers().clone();
    let mut list = match async { Answers::of(response)?.only::<pb::MemberListResponse>().await }.await {
        Ok(list) => list,
        Err(fault) => return refusal(&fault),
    };
    fill(&mut list.members, urls);
    let mut response = reply(&list);
    *response.headers_mut() = headers;
    response
}

fn fill(members: &mut [pb::Member], urls: &[String]) {
    if members.iter().all(|member| member.is_learner || member.client_ur_ls.is_empty()) {
        // A member without a name has never started, which tools also tell by its missing URLs.
        for member in members.iter_mut().filter(|member| !member.name.is_empty() && member.client_ur_ls.is_empty()) {
            member.client_ur_ls = urls.to_vec();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
