//! The endpoints that `endpoint` and `defrag` query one by one, and the `--cluster` flag.
//!
//! A member with `--roles=consensus` doesn't serve client requests. With `--cluster`, it is queried through the
//! configured endpoints. So is a member whose client URL leads to another cluster.

use std::time::Duration;

use tailwater_api::errors::NO_CLIENTS;
use tailwater_client::{Client, Error, api as pb};
use tokio::time::timeout;

use crate::command::Call;
use crate::failure::{self, Failure};
use crate::flags::Flag;
use crate::settings::Settings;

pub(super) const CLUSTER: Flag = Flag::switch("cluster", "use all endpoints from the cluster member list");
/// A server that takes longer to name its cluster is treated as etcdctl treats all: it gets the call.
const IDENTIFY_MAX: Duration = Duration::from_secs(1);

/// An endpoint to query, or a member that has no client URL.
pub(super) struct Target {
    /// The client URL. If the member has none, this is its peer URL, which is used only as a label.
    pub(super) endpoint: String,
    pub(super) has_client_url: bool,
    member: Option<u64>,
}

/// A response that identifies the member that sent it.
pub(super) trait Answer {
    fn header(&self) -> Option<&pb::ResponseHeader>;
}

macro_rules! answers {
    ($($answer:ty),*) => {$(
        impl Answer for $answer {
            fn header(&self) -> Option<&pb::ResponseHeader> {
                self.header.as_ref()
            }
        }
    )*};
}

answers!(pb::StatusResponse, pb::HashKvResponse, pb::DefragmentResponse);

/// Returns the configured endpoints or, with `--cluster`, the endpoints of all started members.
pub(super) async fn targets(call: &Call, settings: &Settings) -> Result<Vec<Target>, Failure> {
    let at = |endpoint, member| Target { endpoint, has_client_url: true, member };
    if !call.flags.bool(CLUSTER.name) {
        return Ok(settings.endpoints.iter().map(|endpoint| at(endpoint.clone(), None)).collect());
    }
    let client = settings.client_for_members().await.map_err(|failure| failure.with_code(failure::ERROR))?;
    let listed = settings.timed(client.member_list(pb::MemberListRequest { linearizable: true })).await;
    let listed = listed.map_err(|failure| {
        failure.map(|reason| format!("failed to fetch endpoints from etcd cluster member list: {reason}"))
    })?;
    let own = listed.header.unwrap_or_default();
    let is_alone = listed.members.len() == 1;
    // Two members with default flags have the same IDs, but Tailwater never repeats a term.
    let is_other = |found: pb::ResponseHeader| {
        found.cluster_id != own.cluster_id || (is_alone && found.raft_term != own.raft_term)
    };
    let mut targets = Vec::new();
    for pb::Member { id, name, peer_ur_ls, client_ur_ls, .. } in listed.members {
        if client_ur_ls.is_empty() && !name.is_empty() {
            let endpoint = peer_ur_ls.into_iter().next().unwrap_or(name);
            targets.push(Target { endpoint, has_client_url: false, member: Some(id) });
        }
        for url in client_ur_ls {
            let is_wrong = timeout(IDENTIFY_MAX, header_at(settings, &url)).await.ok().flatten().is_some_and(is_other);
            if is_wrong {
                crate::complain(&format!(
                    "warning: another cluster answers at {url}, the client URL of member {id:x}; asking that member through --endpoints"
                ));
            }
            targets.push(Target { has_client_url: !is_wrong, ..at(url, Some(id)) });
        }
    }
    Ok(targets)
}

/// Gets a response header from `url`, without logging in.
async fn header_at(settings: &Settings, url: &String) -> Option<pb::ResponseHeader> {
    let builder = settings.without_user().builder(std::slice::from_ref(url));
    let client = builder.unseen_retry(Duration::ZERO).build().ok()?;
    match client.auth_status(pb::AuthStatusRequest {}).await {
        Err(error) if error.to_string().contains("etcdserver: ") => {
            // With auth, only the refusal of a watch has a header.
            let empty = pb::WatchCreateRequest { key: "b".into(), range_end: "a".into(), ..Default::default() };
            client.watch(empty).next().await.ok()??.header
        }
        answer => answer.ok()?.header,
    }
}

impl Target {
    /// Makes one call. The outer error aborts the command, while the inner error affects only this target.
    pub(super) async fn ask<A: Answer, F: Future<Output = Result<A, Error>>>(
        &self,
        settings: &Settings,
        call: impl Fn(Client) -> F,
    ) -> Result<Result<A, Failure>, Failure> {
        if self.has_client_url {
            let asked = match settings.client_of(std::slice::from_ref(&self.endpoint)).await {
                Ok(client) => Ok(settings.timed(call(client)).await),
                Err(failure) => Err(failure),
            };
            if !matches!(&asked, Err(failure) | Ok(Err(failure)) if self.is_refused(failure.text())) {
                return asked;
            }
        }
        self.ask_through(settings, call).await
    }

    /// Whether `reason` indicates that this member has a client URL but doesn't serve calls on it.
    pub(super) fn is_refused(&self, reason: &str) -> bool {
        // The advice after the semicolon differs between releases.
        let (cause, _) = NO_CLIENTS.split_once(';').expect("the text has two parts");
        self.member.is_some() && reason.contains(cause)
    }

    /// Like [`Target::ask`], but always through the configured endpoints.
    pub(super) async fn ask_through<A: Answer, F: Future<Output = Result<A, Error>>>(
        &self,
        settings: &Settings,
        call: impl Fn(Client) -> F,
    ) -> Result<Result<A, Failure>, Failure> {
        let member = self.member.unwrap_or_default();
        let client = settings.connect(settings.builder(&settings.endpoints).for_member(member)).await?;
        Ok(settings.timed(call(client)).await.and_then(|answer| {
            if answer.header().is_some_and(|header| header.member_id == member) {
                return Ok(answer);
            }
            let reason = "this member takes no calls, and the endpoint's release is too old to pass them on";
            Err(Failure::new(failure::ERROR, reason))
        }))
    }
}
