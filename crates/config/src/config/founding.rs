//! The initial cluster, as given by `--initial-cluster` and its state and token flags. An existing data directory
//! doesn't need these flags.

use std::collections::BTreeMap;

use tailwater_consensus::first_start::{Founding, Identity};
use tailwater_data_dir::ids;
use tailwater_model::{Member, MemberId};
use tailwater_text::list;
use tailwater_tls::socket_path;

use crate::flags::Flags;
use crate::urls::{authority, lead_to_same, with_small_scheme};

/// Validates the flags. `peer_urls` are this member's advertised URLs, sorted.
///
/// # Errors
/// Fails if the flags are invalid or inconsistent. The message names the flag and says what to change.
pub(crate) fn from_flags(flags: &Flags, peer_urls: &[String]) -> Result<Founding, String> {
    let joins = match flags.initial_cluster_state.as_str() {
        "new" => false,
        "existing" => true,
        other => return Err(format!("--initial-cluster-state: {other:?} must be new or existing")),
    };
    let named = match &flags.initial_cluster {
        Some(text) => named_members("initial-cluster", text)?,
        None if joins => {
            return Err("--initial-cluster-state=existing needs --initial-cluster to find the other members".into());
        }
        None => BTreeMap::from([(flags.name.clone(), peer_urls.to_vec())]),
    };
    let own = own_urls(flags, &named, peer_urls)?;
    let token = &flags.initial_cluster_token;
    let member_id = ids::member_id(own, token);
    let member = |(name, peer_urls): (String, Vec<String>)| Member {
        id: MemberId(ids::member_id(&peer_urls, token)),
        name,
        peer_urls,
        ..Default::default()
    };
    let mut members: Vec<Member> = named.into_iter().map(member).collect();
    members.sort_by_key(|member| member.id);
    if let Some(twins) = members.windows(2).find(|pair| pair[0].id == pair[1].id) {
        let one = &twins[0].name;
        let other = &twins[1].name;
        return Err(format!("--initial-cluster gives {one:?} and {other:?} the same URL; each member needs its own"));
    }
    let ids: Vec<u64> = members.iter().map(|member| member.id.0).collect();
    Ok(Founding { members, identity: Identity { member_id, cluster_id: ids::cluster_id(&ids) }, joins })
}

/// Finds this member's URLs in `--initial-cluster`.
fn own_urls<'a>(
    flags: &Flags,
    named: &'a BTreeMap<String, Vec<String>>,
    peer_urls: &[String],
) -> Result<&'a Vec<String>, String> {
    let name = &flags.name;
    let domain = &flags.discovery.discovery_srv;
    if !domain.is_empty() {
        // SRV records carry no member names, so match by address.
        let own = named.values().find(|urls| lead_to_same(urls, peer_urls));
        let none = || format!("no SRV record of {domain} points to this member at {}", peer_urls.join(","));
        return own.ok_or_else(none);
    }
    let Some(own) = named.get(name) else {
        return Err(format!("--initial-cluster must contain {name:?}; add {name}=<its peer URL> or change --name"));
    };
    if !lead_to_same(own, peer_urls) {
        return Err(format!(
            "--initial-cluster gives {name:?} the URLs {}, but --initial-advertise-peer-urls is {}; make them equal",
            own.join(","),
            peer_urls.join(",")
        ));
    }
    Ok(own)
}

/// Parses a list of members into URLs by name. A member with several URLs appears once per URL.
///
/// # Errors
/// Fails if an entry is malformed. The message names `flag`.
pub(crate) fn named_members(flag: &str, text: &str) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut named = BTreeMap::<String, Vec<String>>::new();
    for entry in list::items(text) {
        let form = || format!("--{flag}: {entry:?} must have the form name=http://host:port or name=https://host:port");
        let (name, url) = entry.split_once('=').ok_or_else(form)?;
        let url = with_small_scheme(url);
        if name.is_empty() || authority(&url).is_none() && socket_path(&url).is_none() {
            return Err(form());
        }
        named.entry(name.to_owned()).or_default().push(url);
    }
    for urls in named.values_mut() {
        urls.sort();
    }
    Ok(named)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    fn founding(arguments: &[&str], own: &str) -> Result<Founding, String> {
        let line = std::iter::once("serve").chain(arguments.iter().copied());
        from_flags(&Line::try_parse_from(line).expect("known flags").flags, &[own.to_owned()])
    }

    const THREE: &str = "--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3";

    #[test]
    fn all_founders_compute_the_same_cluster() {
        let found = ["a", "b", "c"].iter().zip(1..).map(|(name, port)| {
            founding(&[&format!("--name={name}"), THREE], &format!("http://127.0.0.1:{port}")).expect("valid")
        });
        let found: Vec<Founding> = found.collect();
        assert!(found.iter().all(|one| one.members == found[0].members));
        assert!(found.iter().all(|one| one.identity.cluster_id == found[0].identity.cluster_id));
        let mut ids: Vec<u64> = found.iter().map(|one| one.identity.member_id).collect();
        ids.sort_unstable();
        assert_eq!(ids, found[0].members.iter().map(|member| member.id.0).collect::<Vec<_>>());
    }

    #[test]
    fn member_with_several_urls_is_listed_once_per_url() {
        let both = "--initial-cluster=default=http://h:2,default=http://h:1,b=http://h:3";
        let line = Line::try_parse_from(["serve", both]).expect("known flags");
        let urls = ["http://h:1".to_owned(), "http://h:2".to_owned()];
        let found = from_flags(&line.flags, &urls).expect("valid");
        assert_eq!(found.members.len(), 2);
    }

    #[test]
    fn a_member_may_be_named_by_its_address() {
        let found = founding(&["--initial-cluster=default=http://localhost:1"], "http://127.0.0.1:1").expect("valid");
        assert_eq!(found.own_urls(), ["http://localhost:1"]);
    }

    #[test]
    fn member_from_dns_is_matched_by_address() {
        let arguments =
            ["--name=a", "--discovery-srv=example.com", "--initial-cluster=l:1=http://localhost:1,h:2=http://h:2"];
        let found = founding(&arguments, "http://127.0.0.1:1").expect("valid");
        assert_eq!(found.own_urls(), ["http://localhost:1"]);
        let error = founding(&arguments, "http://127.0.0.1:3").expect_err("nobody's");
        assert_eq!(error, "no SRV record of example.com points to this member at http://127.0.0.1:3");
    }

    #[test]
    fn invalid_initial_cluster_is_rejected_with_a_fix() {
        let cases: &[(&[&str], &str)] = &[
            (&["--initial-cluster=b=http://h:1"], "must contain \"default\""),
            (&["--initial-cluster=default=http://127.0.0.1:9"], "make them equal"),
            (&["--initial-cluster=default"], "must have the form"),
            (&["--initial-cluster=default=ftp://h:1"], "must have the form"),
            (&["--initial-cluster=default=http://127.0.0.1:1,b=http://127.0.0.1:1"], "same URL"),
            (&["--initial-cluster-state=existing"], "needs --initial-cluster"),
            (&["--initial-cluster-state=old"], "must be new or existing"),
        ];
        for (arguments, part) in cases {
            let reason = founding(arguments, "http://127.0.0.1:1").expect_err("refused");
            assert!(reason.contains(part), "{arguments:?}: {reason}");
        }
    }
}
