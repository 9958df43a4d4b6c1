//! The variables of a node's unit, as the text of systemd's `EnvironmentFile`.

use std::collections::{BTreeMap, BTreeSet};

use super::env_file::{self, Entry, Variable};
use super::node::{Node, Role, members};

pub(super) const CLIENT_PORT: u16 = 2379;
pub(super) const PEER_PORT: u16 = 2380;
const METRICS_PORT: u16 = 2381;
/// The prefixes of the variables that set flags. Ours overrides etcd's.
pub(super) const OURS: &str = "TAILWATER_";
pub(super) const ETCD: &str = "ETCD_";
pub(super) const CLUSTER: &str = "TAILWATER_INITIAL_CLUSTER";
pub(super) const TOKEN: &str = "TAILWATER_INITIAL_CLUSTER_TOKEN";
pub(super) const DATA_DIR: &str = "TAILWATER_DATA_DIR";
pub(super) const STATE: &str = "TAILWATER_INITIAL_CLUSTER_STATE";

const HEAD: &str = "# Each variable is a flag of `tailwater serve`. After a change, restart the unit.\n";
const TLS: &str = "\
TAILWATER_CERT_FILE=/etc/tailwater/pki/server.crt
TAILWATER_KEY_FILE=/etc/tailwater/pki/server.key
TAILWATER_TRUSTED_CA_FILE=/etc/tailwater/pki/ca.crt
TAILWATER_CLIENT_CERT_AUTH=true
TAILWATER_PEER_CERT_FILE=/etc/tailwater/pki/peer.crt
TAILWATER_PEER_KEY_FILE=/etc/tailwater/pki/peer.key
TAILWATER_PEER_TRUSTED_CA_FILE=/etc/tailwater/pki/peer-ca.crt
TAILWATER_PEER_CLIENT_CERT_AUTH=true
";
const STORE: &str = "\
TAILWATER_QUOTA_BACKEND_BYTES=8GiB
# If only Kubernetes will write, remove the next line. kube-apiserver compacts by itself.
TAILWATER_AUTO_COMPACTION_RETENTION=1h
";

/// Keeps the operator's comments and order.
#[derive(Clone, Debug)]
pub(super) struct Settings(Vec<Entry>);

impl Settings {
    /// Returns a new node's settings, without those of [`Settings::set_cluster`].
    pub(super) fn new(node: &Node) -> Self {
        let mut settings = Self::parse(HEAD, 0);
        settings.set("TAILWATER_NAME", &node.name);
        settings.set_address(node);
        settings.0.extend(env_file::parse(TLS, 0));
        if node.role == Role::Member {
            settings.0.extend(env_file::parse(STORE, 0));
        }
        settings
    }

    /// `line` is the number of the text's first line in its file.
    pub(super) fn parse(text: &str, line: usize) -> Self {
        Self(env_file::parse(text, line))
    }

    /// Gives the node a new address, and keeps the operator's edits.
    pub(super) fn change_address(&mut self, old: &Node, new: &Node) {
        let (old_defaults, new_defaults) = (Self::new(old), Self::new(new));
        let [old, new] = [old, new].map(|node| format!("//{}:", node.url_host()));
        for entry in &mut self.0 {
            let Some(Variable { name, value, .. }) = &entry.variable else { continue };
            *entry = match new_defaults.get(name).filter(|_| old_defaults.get(name) == Some(value)) {
                Some(default) => Entry::new(name, default),
                None => env_file::parse(&entry.text.replace(&old, &new), entry.line).swap_remove(0),
            };
        }
    }

    fn set_address(&mut self, node: &Node) {
        // On its own machine, a host name often resolves to a loopback address.
        let listen = |port| if node.ip().is_some() { node.at(port) } else { format!("0.0.0.0:{port}") };
        let mut clients = format!("https://{}", listen(CLIENT_PORT));
        if node.ip().is_some() && !node.is_on_loopback() {
            clients += &format!(",https://127.0.0.1:{CLIENT_PORT}");
        }
        self.set("TAILWATER_LISTEN_CLIENT_URLS", &clients);
        self.set("TAILWATER_ADVERTISE_CLIENT_URLS", &url(node, CLIENT_PORT));
        self.set("TAILWATER_LISTEN_METRICS_URLS", &format!("http://{}", listen(METRICS_PORT)));
        if node.role == Role::Member {
            self.set("TAILWATER_LISTEN_PEER_URLS", &format!("https://{}", listen(PEER_PORT)));
            self.set("TAILWATER_INITIAL_ADVERTISE_PEER_URLS", &url(node, PEER_PORT));
        }
    }

    /// Tells a node with this role where the members are.
    pub(super) fn set_cluster(&mut self, role: Role, nodes: &[Node], token: &str, founds: bool) {
        if role == Role::Fanout {
            self.set("TAILWATER_UPSTREAM", &member_urls(nodes, PEER_PORT));
            return;
        }
        let named: Vec<_> = members(nodes).map(|node| format!("{}={}", node.name, url(node, PEER_PORT))).collect();
        self.set(CLUSTER, &named.join(","));
        self.set(TOKEN, token);
        self.set_founds(founds);
    }

    pub(super) fn set_founds(&mut self, founds: bool) {
        self.set(STATE, if founds { "new" } else { "existing" });
    }

    /// Replaces the lines of a variable, or adds one.
    fn set(&mut self, name: &str, value: &str) {
        let new = Entry::new(name, value);
        if self.last(name).is_none() {
            self.0.push(new.clone());
        }
        for entry in self.0.iter_mut().filter(|entry| entry.variable.as_ref().is_some_and(|it| it.name == name)) {
            entry.clone_from(&new);
        }
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Returns each variable with its line, also if a later line overrides it.
    pub(super) fn assignments(&self) -> impl Iterator<Item = (usize, &Variable)> {
        self.0.iter().filter_map(|entry| Some((entry.line, entry.variable.as_ref()?)))
    }

    /// Returns the assignment that counts.
    pub(super) fn last(&self, name: &str) -> Option<(usize, &Variable)> {
        self.assignments().filter(|(_, variable)| variable.name == name).last()
    }

    /// An empty variable counts as unset.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.last(name).map(|(_, variable)| variable.value.as_str()).filter(|value| !value.is_empty())
    }

    pub(super) fn variables(&self) -> BTreeMap<&str, &str> {
        self.assignments().map(|(_, variable)| (variable.name.as_str(), variable.value.as_str())).collect()
    }

    /// Returns the variables that set no flag.
    pub(super) fn other_variables(&self) -> Vec<&str> {
        self.variables().into_keys().filter(|name| !name.starts_with(OURS) && !name.starts_with(ETCD)).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.assignments().next().is_none()
    }

    pub(super) fn founds(&self) -> bool {
        self.get(STATE) == Some("new")
    }

    /// Returns the variables that differ, or that only one side has.
    pub(super) fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a str> {
        let (ours, theirs) = (self.variables(), other.variables());
        let names = ours.keys().chain(theirs.keys()).copied();
        names.filter(|name| *name != STATE && ours.get(name) != theirs.get(name)).collect()
    }

    /// Returns the text for a bundle. It keeps any mistake, so that an install can still name it.
    pub(super) fn as_written(&self) -> String {
        self.0.iter().flat_map(|entry| [&entry.text, "\n"]).collect()
    }

    /// Returns the text for systemd: the comments, and one line for each variable.
    pub(super) fn as_understood(&self) -> String {
        let line = |entry: &Entry| match &entry.variable {
            // Up to systemd 253, a backslash continues a comment on the next line.
            None => Some(entry.text.trim_end_matches('\\').to_owned()),
            Some(variable) => {
                let counts = self.last(&variable.name).is_some_and(|(_, last)| std::ptr::eq(last, variable));
                counts.then(|| Entry::new(&variable.name, &variable.value).text)
            }
        };
        self.0.iter().filter_map(line).map(|line| line + "\n").collect()
    }
}

pub(super) fn url(node: &Node, port: u16) -> String {
    format!("https://{}", node.at(port))
}

pub(super) fn member_urls(nodes: &[Node], port: u16) -> String {
    members(nodes).map(|node| url(node, port)).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_a_variable_wins() {
        let text = format!("{STATE}=new\n#{STATE}=existing");
        assert!(Settings::parse(&text, 1).founds());
        let mut settings = Settings::parse(&format!("{text}\n{STATE}=\"existing\""), 1);
        assert!(!settings.founds());
        settings.set(STATE, "new");
        assert!(settings.founds());
    }

    #[test]
    fn systemd_gets_what_was_understood_and_a_bundle_what_was_written() {
        let text = "A=1\n# note \\\n B = \"b,\\\nc\"\nA=a b\n";
        let settings = Settings::parse(text, 1);
        assert_eq!(settings.as_understood(), "# note \nB=b,c\nA='a b'\n");
        assert_eq!(settings.as_written(), text);
    }
}
