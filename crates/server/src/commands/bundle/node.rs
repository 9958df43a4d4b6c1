//! A node's name and addresses, and the file that lists a cluster's nodes.
//!
//! Each line of that file is `member NAME=ADDRESS` or `fanout NAME=ADDRESS`.

use std::fmt;
use std::net::IpAddr;

use anyhow::{Context as _, bail, ensure};
use tailwater_text::list;

const LIST_HEAD: &str = "# The nodes of this cluster. After you have removed one, delete its line and its bundle.\n";
/// The longest label of a host name. A certificate's common name may have one character more.
const LABEL_CHARS_MAX: usize = 63;
const HOST_CHARS_MAX: usize = 253;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Member,
    Fanout,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) role: Role,
    pub(super) name: String,
    /// The address, and then any other names for the certificates. IPv6 addresses have no brackets.
    pub(super) hosts: Vec<String>,
}

impl Role {
    pub(super) const ALL: [Self; 2] = [Self::Member, Self::Fanout];

    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Fanout => "fanout",
        }
    }

    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::Member => "tailwater",
            Self::Fanout => "tailwater-fanout",
        }
    }

    /// The name of the unit's file of variables.
    pub(super) fn settings_file(self) -> &'static str {
        match self {
            Self::Member => "tailwater.env",
            Self::Fanout => "fanout.env",
        }
    }
}

impl Node {
    /// Parses `NAME=ADDRESS[,HOST…]`.
    pub(super) fn parse(role: Role, text: &str) -> anyhow::Result<Self> {
        let (name, hosts) = text.split_once('=').with_context(|| format!("{text:?} must be NAME=ADDRESS"))?;
        ensure!(!hosts.contains('='), "{text:?} names several nodes; separate them with spaces");
        ensure!(
            name.len() <= LABEL_CHARS_MAX && name.split('.').all(is_label),
            "the name {name:?} must have 1 to {LABEL_CHARS_MAX} letters, digits, dots, dashes or underscores"
        );
        // A certificate's common name is its user.
        ensure!(name != "root", "no node may be called root, because its certificate would have root's rights");
        let hosts = list::items(hosts).map(host).collect::<anyhow::Result<Vec<_>>>();
        Ok(Self { role, name: name.to_owned(), hosts: hosts.with_context(|| format!("the address of {name}"))? })
    }

    pub(super) fn address(&self) -> &str {
        &self.hosts[0]
    }

    /// Returns `None` if the address is a host name.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.address().parse().ok()
    }

    /// Returns the address as a URL has it.
    pub(super) fn url_host(&self) -> String {
        match self.ip() {
            Some(IpAddr::V6(ip)) => format!("[{ip}]"),
            _ => self.address().to_owned(),
        }
    }

    /// Returns the address with a port.
    pub(super) fn at(&self, port: u16) -> String {
        format!("{}:{port}", self.url_host())
    }

    pub(super) fn is_on_loopback(&self) -> bool {
        self.address() == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} {} at {}", self.role.word(), self.name, self.address())
    }
}

fn is_label(label: &str) -> bool {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
    (1..=LABEL_CHARS_MAX).contains(&label.len()) && !label.starts_with('-') && label.chars().all(is_allowed)
}

/// Checks an IP address or a host name, and returns its usual spelling.
fn host(text: &str) -> anyhow::Result<String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    if let Ok(ip) = bare.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        ensure!(!ip.is_unspecified() && !ip.is_multicast() && !is_link_local, "{ip} doesn't name one machine");
        return Ok(ip.to_string());
    }
    let labels: Vec<&str> = text.strip_suffix('.').unwrap_or(text).split('.').collect();
    let is_number = |label: &&str| label.chars().all(|character| character.is_ascii_digit());
    // No top-level domain is a number, and 10.0.0.l is a typo.
    let is_like_ip = labels.last().is_some_and(is_number) || labels.len() == 4 && labels[..3].iter().all(is_number);
    ensure!(
        !is_like_ip && text.len() <= HOST_CHARS_MAX && labels.iter().all(|label| is_label(label)),
        "{text:?} is neither an IP address nor a host name; give it without a scheme or a port"
    );
    Ok(labels.join(".").to_ascii_lowercase())
}

pub(super) fn members(nodes: &[Node]) -> impl Iterator<Item = &Node> {
    nodes.iter().filter(|node| node.role == Role::Member)
}

/// Checks that the nodes can be one cluster.
pub(super) fn check(nodes: &[Node]) -> anyhow::Result<()> {
    ensure!(members(nodes).next().is_some(), "a cluster needs members; name them as in m1=10.0.0.1");
    for (at, node) in nodes.iter().enumerate() {
        for other in &nodes[..at] {
            // The names of files may not tell the case apart.
            ensure!(!node.name.eq_ignore_ascii_case(&other.name), "{other} and {node} have the same name");
            ensure!(node.address() != other.address(), "{other} and {node} have the same address");
            ensure!(
                node.is_on_loopback() == other.is_on_loopback(),
                "{other} and {node} can't reach each other, because one address is a loopback address"
            );
        }
    }
    Ok(())
}

pub(super) fn parse_list(text: &str) -> anyhow::Result<Vec<Node>> {
    let parse = |line: &str| {
        let (word, node) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let Some(role) = Role::ALL.into_iter().find(|role| role.word() == word) else {
            bail!("the line {line:?} must begin with \"member\" or \"fanout\"");
        };
        Node::parse(role, node.trim())
    };
    list::lines(text).map(str::trim).filter(|line| !line.is_empty()).map(parse).collect()
}

pub(super) fn render_list(nodes: &[Node]) -> String {
    let line = |node: &Node| format!("{} {}={}\n", node.role.word(), node.name, node.hosts.join(","));
    LIST_HEAD.to_owned() + &nodes.iter().map(line).collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_their_usual_spelling_and_outlast_the_list() {
        let node = Node::parse(Role::Member, "m1=[FD00:0::1], Etcd.Example.com.,10.0.0.1.example.com").expect("valid");
        assert_eq!(node.hosts, ["fd00::1", "etcd.example.com", "10.0.0.1.example.com"]);
        assert_eq!(node.at(2379), "[fd00::1]:2379");
        let nodes = [node, Node::parse(Role::Fanout, "f1=f1").expect("valid")];
        assert_eq!(parse_list(&render_list(&nodes).replace('\n', "\r\n")).expect("valid"), nodes);
    }

    #[test]
    fn typos_are_refused() {
        let addresses = ["", "10.0.0", "10.0.0.256", "10.0..1", "10.0.0,1", "10.0.0.l", "010.0.0.1", "10.0.0.1:2379"];
        let others = ["https://a", "0.0.0.0", "fd00:::1", "fe80::1", "a b", "a\nb", "a,", "a,m2=b"];
        for address in addresses.into_iter().chain(others) {
            assert!(Node::parse(Role::Member, &format!("m1={address}")).is_err(), "{address:?}");
        }
        for name in ["", "root", "../m", ".m", "-m", "m 1", "m\n"] {
            assert!(Node::parse(Role::Member, &format!("{name}=10.0.0.1")).is_err(), "{name:?}");
        }
    }

    #[test]
    fn nodes_that_cannot_be_one_cluster_are_refused() {
        for (list, reason) in [
            ("fanout f=a", "needs members"),
            ("member m=a\nfanout M=b", "same name"),
            ("member m=a\nmember n=A.", "same address"),
            ("member m=a\nmember n=::1", "loopback"),
        ] {
            let error = check(&parse_list(list).expect("valid")).expect_err(list).to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
