//! Messages for operators when a member's address differs from the one in the member list.

use tailwater_config::urls::lead_to_same;
use tailwater_model::{Member, MemberId};

/// Returns a warning if this member's flags and the member list have different peer URLs. Running members can still
/// reach this member, because it has sent them its address. Fanouts and new members can't.
///
/// `urls` must be sorted. May block on DNS lookups.
pub(crate) fn outdated(own: MemberId, members: &[Member], urls: &[String]) -> Option<String> {
    let mut listed = members.iter().find(|member| member.id == own)?.peer_urls.clone();
    listed.sort();
    let is_listed = urls.iter().all(|url| listed.contains(url)) || lead_to_same(&listed, urls);
    (!is_listed).then(|| {
        let listed = listed.join(",");
        let urls = urls.join(",");
        let update = update(own, members, &urls);
        format!(
            "the member list has this member at {listed}, but its flags give {urls}: run {update}, or correct \
             --initial-advertise-peer-urls"
        )
    })
}

/// Returns the warning for a member that can reach its peers but that none of them can reach at the URLs in `tried`.
pub(crate) fn unreached(own: MemberId, members: &[Member], tried: &[String]) -> String {
    format!(
        "this member reaches others, but none of them reaches it at {}: open that port in the firewall; \
         if it has another address now, run {}, or correct \
         --initial-advertise-peer-urls and start it again",
        tried.join(","),
        update(own, members, "URL")
    )
}

/// Returns the command that corrects the member list. It uses the other members as endpoints, if there are any.
fn update(own: MemberId, members: &[Member], urls: &str) -> String {
    let is_alone = members.iter().all(|member| member.id == own);
    let asked = members.iter().filter(|member| is_alone || member.id != own);
    let endpoints: Vec<_> = asked.flat_map(|member| member.client_urls.iter().map(String::as_str)).collect();
    let endpoints = if endpoints.is_empty() { String::new() } else { format!(" --endpoints={}", endpoints.join(",")) };
    format!("`etcdctl member update {:x} --peer-urls={urls}{endpoints}`", own.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_command_updates_the_url_through_other_members() {
        let member = |id, name: &str| Member {
            id: MemberId(id),
            peer_urls: vec![format!("http://{name}:2380")],
            client_urls: vec![format!("http://{name}:2379")],
            ..Member::default()
        };
        let (one, two) = (member(0xa1, "one"), member(2, "two"));
        let (own, group) = (one.id, [one.clone(), two]);
        assert_eq!(outdated(own, &group, &one.peer_urls), None);
        let moved = ["http://new:2380".to_owned()];
        let text = outdated(own, &group, &moved).expect("the list has the old address");
        let command = "`etcdctl member update a1 --peer-urls=http://new:2380 --endpoints=http://two:2379`";
        assert!(text.contains(command) && text.contains("http://one:2380"), "{text}");
        let text = outdated(own, &group[..1], &moved).expect("the list has the old address");
        assert!(text.contains("--endpoints=http://one:2379`"), "{text}");
        let text = unreached(own, &group, &one.peer_urls);
        assert!(text.contains("`etcdctl member update a1 --peer-urls=URL --endpoints=http://two:2379`"), "{text}");
        assert_eq!(outdated(own, &[], &moved), None, "it isn't on the list yet");
    }
}
