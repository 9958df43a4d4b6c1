//! Makes sure that a member list has a client URL that serves.
//!
//! Patroni, and Go clients that call `Sync`, replace their endpoints with the URLs in that list. Members with
//! `--roles=consensus` have none, so the node that the client has called deals out its own, and those of a few nodes
//! like it. With `--advertise-tier`, it does so in any case, so that such clients stay off the members.
//!
//! `etcdctl --cluster` takes whoever answers at a member's URL for that member. So one that is down gets a URL at which
//! nobody can answer.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::grpc::{self, OWN_URLS};
use tailwater_model::MemberId;
use tailwater_rpc::answers::Answers;
use tailwater_rpc::call::refusal;
use tailwater_rpc::methods::Method;
use tailwater_rpc::sender::Sender;
use tailwater_service::server::ListedUrls;

use super::cells::reply;

/// The broadcast address. No machine has it, and a TCP connection to it fails at once, without a packet or a lookup.
const NOWHERE: &str = "255.255.255.255:2379";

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
    let tier = urls.tier.as_ref().filter(|_| !sender.is_forwarded());
    let replaced = replaced(&mut list.members, tier.is_some_and(|tier| tier.replaces_members));
    if !replaced.is_empty() {
        let serving = match tier {
            Some(tier) => (tier.choose)(sender.origin.peer).await,
            None => urls.own.clone(),
        };
        deal(replaced, &serving, &urls.tier.as_ref().map(|tier| (tier.members_down)()).unwrap_or_default());
    }
    let mut response = reply(&list);
    *response.headers_mut() = headers;
    response
}

/// Returns the members that get other client URLs. Unless `all` do, none does while a voter has a URL of its own.
fn replaced(members: &mut [pb::Member], all: bool) -> Vec<&mut pb::Member> {
    let none_serves = members.iter().all(|member| member.is_learner || member.client_ur_ls.is_empty());
    // A member without a name has never started, which tools also tell by its missing URLs.
    let started = members.iter_mut().filter(|member| !member.name.is_empty());
    started.filter(|member| all || none_serves && member.client_ur_ls.is_empty()).collect()
}

/// Deals out `urls` to the members that aren't `down`. Go's client skips learners, so the voters alone have all of them.
fn deal(members: Vec<&mut pb::Member>, urls: &[String], down: &[MemberId]) {
    let is_down = |member: &pb::Member| down.contains(&MemberId(member.id));
    let voters = members.iter().filter(|member| !member.is_learner && !is_down(member)).count();
    let shares = voters.min(urls.len()).max(1);
    // A client uses TLS for all of its endpoints, or for none.
    let scheme = if urls.first().is_some_and(|url| url.starts_with("https:")) { "https" } else { "http" };
    let mut turn = 0;
    for member in members {
        // A client that is left without an endpoint never asks again.
        if is_down(member) && voters > 0 {
            member.client_ur_ls = vec![format!("{scheme}://{NOWHERE}")];
        } else {
            member.client_ur_ls = urls.iter().skip(turn % shares).step_by(shares).cloned().collect();
            turn += usize::from(!member.is_learner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter is a voter, `L` a learner, `D` a voter that is down, and `-` a member that has never started. Those in
    /// `serving` have a client URL. In the result, `x` is the URL that leads nowhere.
    fn listed(names: &str, serving: &str, urls: &str, all: bool) -> String {
        let member = |name: char| pb::Member {
            id: name.into(),
            name: if name == '-' { String::new() } else { name.into() },
            is_learner: name == 'L',
            client_ur_ls: serving.contains(name).then(|| "own".to_owned()).into_iter().collect(),
            ..Default::default()
        };
        let mut members: Vec<_> = names.chars().map(member).collect();
        let urls: Vec<_> = urls.chars().map(String::from).collect();
        deal(replaced(&mut members, all), &urls, &[MemberId('D'.into())]);
        let listed: Vec<_> = members.iter().map(|member| member.client_ur_ls.concat()).collect();
        listed.join(",").replace(&format!("http://{NOWHERE}"), "x")
    }

    #[test]
    fn the_running_voters_have_all_urls_of_a_tier() {
        for (names, urls, expected) in [
            ("a", "123", "123"),
            ("abc", "1", "1,1,1"),
            ("abc", "12", "1,2,1"),
            ("abc", "1234", "14,2,3"),
            ("aL-b", "123", "13,2,,2"),
            ("aDb", "123", "13,x,2"),
            ("DL", "12", "12,12"),
        ] {
            assert_eq!(listed(names, "", urls, false), expected, "{names}");
            assert_eq!(listed(names, "abcDL", urls, true), expected, "{names}");
        }
    }

    #[test]
    fn by_default_the_list_changes_only_if_no_voter_has_a_url() {
        assert_eq!(listed("a-L", "L", "1", false), "1,,own");
        assert_eq!(listed("aDb", "b", "1", false), ",,own");
    }
}
