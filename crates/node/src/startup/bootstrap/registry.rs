//! Finds the founding members through a registry in another etcd.
//!
//! Under `/_etcd/registry/TOKEN`, `_config/size` holds the number of members, and `members/ID` holds one member's part
//! of `--initial-cluster`. The first members to register form the cluster. This is the protocol that etcd's members
//! use.

use std::time::Duration;

use tailwater_api::{etcdserverpb as pb, mvccpb};
use tailwater_client::{Client, Error, KeyRange, TlsFiles};
use tailwater_config::flags::DiscoveryFlags;
use tailwater_data_dir::ids;
use tailwater_text::{duration, list};
use tailwater_transport::Backoff;

const REGISTRY: &str = "/_etcd/registry";
/// Initial and maximum delay between retries.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// A member that has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Registered {
    key: String,
    /// One or more `NAME=URL` pairs, separated by commas.
    urls: String,
    /// Determines the order of registration.
    create_revision: i64,
}

/// Registers this member and waits for the others to register. Returns the value for `--initial-cluster`.
///
/// # Errors
/// Fails if the registry has no such cluster, the cluster is full, or the flags are invalid.
pub(super) async fn join(flags: &DiscoveryFlags, name: &str, peer_urls: &[String]) -> Result<String, String> {
    let client = client(flags)?;
    let place = format!("{REGISTRY}/{}", flags.discovery_token.trim_matches('/'));
    let prefix = format!("{place}/members/");
    let own_key = format!("{prefix}{:x}", ids::member_id(peer_urls, &flags.discovery_token));
    let size = size(&client, &format!("{place}/_config/size")).await?;
    let (known, _) = registered(&client, &prefix).await;
    check_room(&known, &own_key, size)?;
    let urls: Vec<String> = peer_urls.iter().map(|url| format!("{name}={url}")).collect();
    let key = own_key.clone().into();
    let value = urls.join(",").into();
    let put = pb::PutRequest { key, value, ..Default::default() };
    patiently("register", || client.put(put.clone())).await;
    let (mut members, revision) = registered(&client, &prefix).await;
    check_room(&members, &own_key, size)?;
    let range = KeyRange::prefix(prefix.clone());
    let mut watch = client.watch(pb::WatchCreateRequest {
        key: range.start().clone(),
        range_end: range.end().clone(),
        start_revision: revision + 1,
        ..Default::default()
    });
    while members.len() < size {
        tracing::info!(found = members.len(), size, "waiting for the other founding members to register");
        let answer = watch.next().await.map_err(|error| error.to_string())?;
        let answer = answer.filter(|answer| !answer.canceled).ok_or("the discovery service closed the watch")?;
        add(&mut members, answer.events.into_iter().filter_map(|event| event.kv));
    }
    let members = members.into_iter().take(size).map(|member| member.urls);
    Ok(members.collect::<Vec<_>>().join(","))
}

fn client(flags: &DiscoveryFlags) -> Result<Client, String> {
    let time = |flag: &str, text: &str| duration::parse(text).map_err(|reason| format!("--{flag}: {reason}"));
    let file = |path: &String| Some(path).filter(|path| !path.is_empty()).map(Into::into);
    let tls = TlsFiles {
        ca_file: file(&flags.discovery_cacert),
        cert_file: file(&flags.discovery_cert),
        key_file: file(&flags.discovery_key),
    };
    let endpoints = list::items(&flags.discovery_endpoints);
    let has_files = tls.ca_file.is_some() || tls.cert_file.is_some() || tls.key_file.is_some();
    let is_secure = has_files || !flags.discovery_insecure_transport || flags.discovery_endpoints.contains("https://");
    let mut builder = Client::builder(endpoints)
        .connect_timeout(time("discovery-dial-timeout", &flags.discovery_dial_timeout)?)
        .request_timeout(time("discovery-request-timeout", &flags.discovery_request_timeout)?)
        .keepalive(
            time("discovery-keepalive-time", &flags.discovery_keepalive_time)?,
            time("discovery-keepalive-timeout", &flags.discovery_keepalive_timeout)?,
        );
    if is_secure {
        builder = builder.tls(tls);
    }
    if flags.discovery_insecure_skip_tls_verify {
        builder = builder.accept_any_certificate();
    }
    let (name, password) = match flags.discovery_user.split_once(':') {
        Some((name, password)) if flags.discovery_password.is_empty() => (name, password),
        _ => (flags.discovery_user.as_str(), flags.discovery_password.as_str()),
    };
    if !name.is_empty() {
        builder = builder.user(name, password);
    }
    builder.build().map_err(|error| format!("--discovery-endpoints: {error}"))
}

/// Reads the number of founding members.
async fn size(client: &Client, key: &str) -> Result<usize, String> {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let answer = patiently("read the cluster's size", || client.range(request.clone())).await;
    let found = answer.kvs.first().ok_or_else(|| format!("discovery: size key not found: {key}"))?;
    let size = std::str::from_utf8(&found.value).ok().and_then(|text| text.trim().parse().ok());
    size.filter(|size| *size > 0).ok_or_else(|| format!("discovery: size key is bad: {key}"))
}

/// Returns the registered members, oldest first, and the revision at which they were read.
async fn registered(client: &Client, prefix: &str) -> (Vec<Registered>, i64) {
    let range = KeyRange::prefix(prefix.to_owned());
    let request = pb::RangeRequest { key: range.start().clone(), range_end: range.end().clone(), ..Default::default() };
    let answer = patiently("read the members", || client.range(request.clone())).await;
    let mut members = Vec::new();
    add(&mut members, answer.kvs.into_iter());
    (members, answer.header.map_or(0, |header| header.revision))
}

/// Adds members that aren't known yet. Skips values that don't have the form `NAME=URL`.
fn add(members: &mut Vec<Registered>, found: impl Iterator<Item = mvccpb::KeyValue>) {
    for kv in found {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let found = Registered { key: text(&kv.key), urls: text(&kv.value), create_revision: kv.create_revision };
        if found.urls.contains('=') && members.iter().all(|member| member.key != found.key) {
            members.push(found);
        }
    }
    members.sort_by_key(|member| member.create_revision);
}

/// # Errors
/// Fails if enough other members have already registered to fill the cluster.
fn check_room(members: &[Registered], own_key: &str, size: usize) -> Result<(), String> {
    let is_among = members.iter().take(size).any(|member| member.key == own_key);
    if is_among || members.len() < size { Ok(()) } else { Err("discovery: cluster is full".into()) }
}

/// Retries a call until it succeeds.
async fn patiently<A, F: Future<Output = Result<A, Error>>>(step: &str, call: impl Fn() -> F) -> A {
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    loop {
        match call().await {
            Ok(answer) => return answer,
            Err(error) => tracing::warn!(step, %error, "a request to --discovery-endpoints failed; retrying"),
        }
        backoff.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_members_to_register_form_the_cluster() {
        let kv = |key: &str, value: &str, create_revision| mvccpb::KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            create_revision,
            ..Default::default()
        };
        let mut members = Vec::new();
        add(&mut members, [kv("c", "c=http://c:1", 9), kv("a", "a=http://a:1", 5), kv("x", "nonsense", 1)].into_iter());
        add(&mut members, [kv("b", "b=http://b:1\n", 7), kv("a", "a=http://other:1", 11)].into_iter());
        let urls: Vec<_> = members.iter().map(|member| member.urls.as_str()).collect();
        assert_eq!(urls, ["a=http://a:1", "b=http://b:1", "c=http://c:1"]);
        assert_eq!(check_room(&members, "b", 2), Ok(()));
        assert!(check_room(&members, "c", 2).is_err() && check_room(&members, "c", 4).is_ok());
    }
}
