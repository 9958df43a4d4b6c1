//! The variables of a node's unit, as the text of systemd's `EnvironmentFile`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};
use tailwater_node::flags;
use tailwater_text::spelling;

use super::node::{Node, Role, members};
use crate::command_line;

pub(super) const CLIENT_PORT: u16 = 2379;
pub(super) const PEER_PORT: u16 = 2380;
const METRICS_PORT: u16 = 2381;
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

/// The text keeps the operator's comments and order.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings(pub(super) String);

impl Settings {
    /// Returns a new node's settings, without those of [`Settings::set_cluster`].
    pub(super) fn new(node: &Node) -> Self {
        let mut settings = Self(format!("{HEAD}TAILWATER_NAME={}\n", node.name));
        settings.set_address(node);
        settings.0 += TLS;
        if node.role == Role::Member {
            settings.0 += STORE;
        }
        settings
    }

    /// Gives the node a new address, and keeps the operator's edits.
    pub(super) fn change_address(&mut self, old: &Node, new: &Node) {
        let (old_defaults, new_defaults, edited) = (Self::new(old), Self::new(new), self.clone());
        let (old_defaults, new_defaults) = (old_defaults.variables(), new_defaults.variables());
        let [old, new] = [old, new].map(|node| format!("//{}:", node.url_host()));
        for (name, value) in edited.variables() {
            if old_defaults.get(name) == Some(&value) {
                self.set(name, new_defaults[name]);
            } else if value.contains(&old) {
                self.set(name, &value.replace(&old, &new));
            }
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
        self.set("TAILWATER_INITIAL_CLUSTER", &named.join(","));
        self.set("TAILWATER_INITIAL_CLUSTER_TOKEN", token);
        self.set_founds(founds);
    }

    pub(super) fn set_founds(&mut self, founds: bool) {
        self.set(STATE, if founds { "new" } else { "existing" });
    }

    /// Replaces the lines of a variable, or adds one.
    fn set(&mut self, name: &str, value: &str) {
        let new = format!("{name}={value}");
        let is_it = |line: &str| assignment(line).is_some_and(|(found, _)| found == name);
        let mut lines: Vec<&str> = self.0.lines().map(|line| if is_it(line) { &new } else { line }).collect();
        if !lines.contains(&new.as_str()) {
            lines.push(&new);
        }
        self.0 = lines.join("\n") + "\n";
    }

    pub(super) fn is_empty(&self) -> bool {
        self.variables().is_empty()
    }

    pub(super) fn founds(&self) -> bool {
        self.variables().get(STATE) == Some(&"new")
    }

    /// Returns the variables that differ, or that only one side has.
    pub(super) fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a str> {
        let (ours, theirs) = (self.variables(), other.variables());
        let names = ours.keys().chain(theirs.keys()).copied();
        names.filter(|name| *name != STATE && ours.get(name) != theirs.get(name)).collect()
    }

    /// Finds the mistakes of an edit, as far as that is possible without the node's files.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let variable = |flag: &String| format!("TAILWATER_{}", flag.to_uppercase().replace('-', "_"));
        let known: Vec<String> = flags::names().iter().map(variable).collect();
        for (at, line) in self.0.lines().enumerate().filter(|(_, line)| !is_comment(line)) {
            // The line may hold a password.
            let Some((name, _)) = assignment(line) else { bail!("line {} must be NAME=VALUE", at + 1) };
            if name.starts_with("TAILWATER_") && !known.iter().any(|known| known == name) {
                let meant = spelling::nearest(name, known.iter().map(String::as_str));
                bail!("{name} is no setting{}", meant.map(|meant| format!("; is it {meant}?")).unwrap_or_default());
            }
        }
        let variables = self.variables();
        command_line::check_variables(|name| variables.get(name).map(|value| (*value).to_owned()))
            .map_err(|reason| anyhow!(reason))
    }

    /// The last line of a variable wins.
    fn variables(&self) -> BTreeMap<&str, &str> {
        self.0.lines().filter_map(assignment).collect()
    }
}

pub(super) fn url(node: &Node, port: u16) -> String {
    format!("https://{}", node.at(port))
}

pub(super) fn member_urls(nodes: &[Node], port: u16) -> String {
    members(nodes).map(|node| url(node, port)).collect::<Vec<_>>().join(",")
}

fn is_comment(line: &str) -> bool {
    line.trim().is_empty() || line.trim().starts_with(['#', ';'])
}

fn assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let (name, value) = (name.trim(), value.trim());
    let is_name =
        !name.is_empty() && name.chars().all(|character| character.is_ascii_alphanumeric() || character == '_');
    let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    is_name.then_some((name, unquoted.unwrap_or(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_of_an_edit_are_named() {
        let check = |text: &str| Settings(text.to_owned()).check().map_err(|error| error.to_string());
        assert_eq!(check("# a=b\n\nAWS_REGION=x\nTAILWATER_AUTO_TLS='1'\n"), Ok(()));
        for (text, reason) in [
            ("\nexport TAILWATER_NAME=m1", "line 2 must be NAME=VALUE"),
            ("TAILWATER_QUOTA_BACKEND_BYTE=1", "is it TAILWATER_QUOTA_BACKEND_BYTES?"),
            ("TAILWATER_QUOTA_BACKEND_BYTES=much", "quota-backend-bytes"),
        ] {
            assert!(check(text).is_err_and(|error| error.contains(reason)), "{text}: {:?}", check(text));
        }
    }

    #[test]
    fn the_last_line_of_a_variable_wins() {
        let mut settings = Settings(format!("{STATE}=new\n#{STATE}=existing"));
        assert!(settings.founds());
        settings.0 += &format!("\n{STATE}=\"existing\"");
        assert!(!settings.founds());
        settings.set(STATE, "new");
        assert!(settings.founds());
    }
}
