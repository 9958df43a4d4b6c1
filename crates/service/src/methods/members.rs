//! The Cluster service and `Maintenance.MoveLeader`. As in etcd, Cluster response headers have no revision.

use std::net::Ipv6Addr;

use prost::Message;
use tailwater_api::write::command::Command;
use tailwater_api::{etcdserverpb as pb, tail, write};
use tailwater_model::{Member, MemberId, Revision};
use tailwater_plane as plane;
use tailwater_plane::ProposeError;
use tailwater_rpc::origin::Via;
use tailwater_rpc::status::Fault;
use tailwater_state::Answer;
use tailwater_tls::socket_path;

use crate::auth::Credentials;
use crate::methods::kv::mismatched;
use crate::server::ApiServer;

impl ApiServer {
    /// `Cluster.MemberList`.
    pub(crate) async fn member_list(&self, request: pb::MemberListRequest) -> Result<pb::MemberListResponse, Fault> {
        self.settle(!request.linearizable).await?;
        let members = members(&self.fanout().snapshot().members);
        Ok(pb::MemberListResponse { header: Some(self.header(Revision(0))), members })
    }

    /// `Cluster.MemberAdd`. The member ID is random. It can't be derived from the URLs, because a removed member's ID
    /// must never be reused.
    pub(crate) async fn member_add(
        &self,
        credentials: &Credentials,
        request: pb::MemberAddRequest,
    ) -> Result<pb::MemberAddResponse, Fault> {
        let peer_urls = parse_urls(&request.peer_ur_ls)?;
        self.require_root(credentials).await?;
        let id = rand::random_range(1..=u64::MAX);
        let bytes = request.encoded_len();
        let member = tail::Member { id, peer_urls, is_learner: request.is_learner, ..Default::default() };
        let members = self
            .change_members(
                credentials,
                bytes,
                Command::MemberAdd(write::MemberAdd { member: Some(member), ..Default::default() }),
            )
            .await?;
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(pb::MemberAddResponse { header: Some(self.header(Revision(0))), member, members })
    }

    /// `Cluster.MemberRemove`.
    pub(crate) async fn member_remove(
        &self,
        credentials: &Credentials,
        request: pb::MemberRemoveRequest,
    ) -> Result<pb::MemberRemoveResponse, Fault> {
        let command = Command::MemberRemove(write::MemberRemove { id: request.id });
        let members = self.change_members(credentials, request.encoded_len(), command).await?;
        Ok(pb::MemberRemoveResponse { header: Some(self.header(Revision(0))), members })
    }

    /// `Cluster.MemberUpdate`.
    pub(crate) async fn member_update(
        &self,
        credentials: &Credentials,
        request: pb::MemberUpdateRequest,
    ) -> Result<pb::MemberUpdateResponse, Fault> {
        self.require_root(credentials).await?;
        let Ok(peer_urls) = parse_urls(&request.peer_ur_ls) else {
            // As in etcd, the error for an unknown member takes precedence over the error for invalid URLs.
            self.settle(false).await?;
            let is_member = self.fanout().snapshot().members.iter().any(|member| member.id.0 == request.id);
            return Err(if is_member { Fault::MemberBadUrls } else { Fault::MemberNotFound });
        };
        let bytes = request.encoded_len();
        let command = Command::MemberUpdate(write::MemberUpdate { id: request.id, peer_urls });
        let members = self.change_members(credentials, bytes, command).await?;
        Ok(pb::MemberUpdateResponse { header: Some(self.header(Revision(0))), members })
    }

    /// `Cluster.MemberPromote`.
    pub(crate) async fn member_promote(
        &self,
        credentials: &Credentials,
        request: pb::MemberPromoteRequest,
    ) -> Result<pb::MemberPromoteResponse, Fault> {
        let command = Command::MemberPromote(write::MemberPromote { id: request.id });
        let members = self.change_members(credentials, request.encoded_len(), command).await?;
        Ok(pb::MemberPromoteResponse { header: Some(self.header(Revision(0))), members })
    }

    /// `Maintenance.MoveLeader`. The leader handles this call locally, so followers reject it and the response has no
    /// header.
    pub(crate) async fn move_leader(
        &self,
        by: &Credentials,
        request: pb::MoveLeaderRequest,
    ) -> Result<pb::MoveLeaderResponse, Fault> {
        // As in etcd, a follower refuses this call from its own clients. Clients of fanouts and gateways are exempt,
        // because they can't choose to connect to the leader.
        let is_asked_as_member = self.storage().is_some() && by.origin.via == Via::Direct;
        if is_asked_as_member && self.write_plane().status().leader.0 != self.config().member_id {
            return Err(Fault::NotLeader);
        }
        match self.write_plane().ask_leader(plane::Request::MoveLeader(MemberId(request.target_id))).await {
            Ok(_) => Ok(pb::MoveLeaderResponse { header: None }),
            Err(ProposeError::Timeout) => Err(Fault::TransferTimeout),
            Err(error) => Err(error.into()),
        }
    }

    async fn change_members(
        &self,
        credentials: &Credentials,
        request_bytes: usize,
        command: Command,
    ) -> Result<Vec<pb::Member>, Fault> {
        match self.run_command(credentials, request_bytes, command).await? {
            Answer::Members(changed) => Ok(members(&changed)),
            other => mismatched("members", &other),
        }
    }
}

fn members(members: &[Member]) -> Vec<pb::Member> {
    let message = |member: &Member| pb::Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    };
    members.iter().map(message).collect()
}

/// Returns the URLs normalized and sorted, as etcd stores them. At least one is required.
fn parse_urls(urls: &[String]) -> Result<Vec<String>, Fault> {
    let parsed: Option<Vec<_>> = urls.iter().map(|url| parse_url(url)).collect();
    let mut urls = parsed.filter(|urls| !urls.is_empty()).ok_or(Fault::MemberBadUrls)?;
    urls.sort();
    Ok(urls)
}

/// Accepts a Unix socket, or a host and port without a path. Trims the URL and lowercases its scheme.
fn parse_url(url: &str) -> Option<String> {
    let (scheme, rest) = url.trim().split_once(':')?;
    let url = format!("{}:{rest}", scheme.to_ascii_lowercase());
    if socket_path(&url).is_some() {
        return Some(url);
    }
    let rest = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"))?;
    let authority = rest.split(['?', '#']).next().filter(|authority| !authority.contains(['/', ' ']))?;
    let (host, port) = authority.rsplit('@').next()?.rsplit_once(':')?;
    let is_port = !port.starts_with('+') && port.parse::<u16>().is_ok();
    (is_host(host) && is_port && !url.contains(char::is_control)).then_some(url)
}

/// Whether this is a host name, an IPv4 address, or a bracketed IPv6 address with an optional zone.
fn is_host(host: &str) -> bool {
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inner) => inner.split_once('%').map_or(inner, |(address, _)| address).parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && !host.contains([':', '[', ']', '\\', '^', '`', '{', '|', '}', '%']),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_url_is_scheme_host_and_port() {
        let check = |urls: &[&str]| parse_urls(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>()).map(drop);
        assert_eq!(check(&["http://10.0.0.1:2380", "https://[::1]:2380", "unix:///run/a.sock"]), Ok(()));
        for bad in [&[][..], &["10.0.0.1:2380"], &["http://h"], &["http://h:1/path"], &["http://:1"], &["ftp://h:1"]] {
            assert_eq!(check(bad), Err(Fault::MemberBadUrls), "{bad:?}");
        }
    }

    #[test]
    fn unusual_peer_urls_are_parsed_as_in_etcd() {
        for bad in ["http://::1:1", "http://[::1:1", "http://h:1:1", "http://h :1", "http://h:+1", "http://h:1/?a"] {
            assert_eq!(parse_url(bad), None, "{bad}");
        }
        for (url, stored) in
            [("HTTP://h:1", "http://h:1"), (" http://h:1", "http://h:1"), ("http://h:1?a", "http://h:1?a")]
        {
            assert_eq!(parse_url(url).as_deref(), Some(stored));
        }
    }
}
