//! A bundle: all that one node needs, in one text file.
//!
//! After a comment, each line `==> NAME <==` begins a file of the node: first its settings, then the files in
//! `/etc/tailwater/pki`. The node's name and address are those in its peer certificate, so no edit changes whose bundle
//! it is.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use tailwater_node::config::text_file;

use super::authority::{Facts, Pair};
use super::node::{Node, Role};
use super::settings::Settings;

pub(super) const AUTHORITY: &str = "ca.crt";
pub(super) const PEER_AUTHORITY: &str = "peer-ca.crt";
pub(super) const PEER_CERTIFICATE: &str = "peer.crt";
const STANDARD_INPUT: &str = "-";

pub(super) struct Bundle {
    pub(super) node: Node,
    pub(super) settings: Settings,
    pub(super) authority: String,
    pub(super) peer_authority: String,
    pub(super) server: Pair,
    pub(super) peer: Pair,
}

impl Bundle {
    /// Returns the name and the text of each file in `/etc/tailwater/pki`.
    pub(super) fn tls_files(&self) -> [(&'static str, &str); 6] {
        [
            (PEER_AUTHORITY, &self.peer_authority),
            (AUTHORITY, &self.authority),
            ("server.crt", &self.server.certificate),
            ("server.key", &self.server.key),
            (PEER_CERTIFICATE, &self.peer.certificate),
            ("peer.key", &self.peer.key),
        ]
    }

    pub(super) fn render(&self) -> String {
        let node = &self.node;
        let head = format!(
            "# The bundle of {node}. It holds that node's private keys.\n\
             # You may edit the settings. Then run this on its machine: sudo tailwater bundle install {}.bundle\n",
            node.name
        );
        let files = [(node.role.settings_file(), self.settings.0.as_str())].into_iter().chain(self.tls_files());
        head + &files.map(|(name, text)| format!("\n==> {name} <==\n{text}")).collect::<String>()
    }

    /// Parses a bundle, and checks that its certificates and keys belong together.
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut sections = sections(text)?;
        let role = Role::ALL.into_iter().find(|role| sections.contains_key(role.settings_file()));
        let role = role.context("this is not a bundle; `tailwater bundle create` writes one as NAME.bundle")?;
        let mut take = |name: &str| sections.remove(name).with_context(|| format!("{name} is missing"));
        let settings = Settings(take(role.settings_file())?);
        let (authority, peer_authority) = (take(AUTHORITY)?, take(PEER_AUTHORITY)?);
        let server = Pair { certificate: take("server.crt")?, key: take("server.key")? };
        let peer = Pair { certificate: take(PEER_CERTIFICATE)?, key: take("peer.key")? };
        if let Some(name) = sections.keys().next() {
            bail!("the section {name:?} is unknown");
        }
        signed(&server, &authority).context("server.crt")?;
        let Facts { name, hosts, .. } = signed(&peer, &peer_authority).context(PEER_CERTIFICATE)?;
        let node = Node::parse(role, &format!("{name}={}", hosts.join(","))).context(PEER_CERTIFICATE)?;
        Ok(Self { node, settings, authority, peer_authority, server, peer })
    }
}

/// Reads a small text file, or the standard input for `-`.
pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    let text = if path == Path::new(STANDARD_INPUT) {
        text_file::read_from(std::io::stdin())
    } else {
        File::open(path).map_err(|error| error.to_string()).and_then(text_file::read_from)
    };
    text.map_err(|reason| anyhow!("{}: {reason}", name_of(path)))
}

/// Returns how messages call a file.
pub(super) fn name_of(path: &Path) -> String {
    if path == Path::new(STANDARD_INPUT) { "the bundle".into() } else { path.display().to_string() }
}

fn sections(text: &str) -> anyhow::Result<BTreeMap<&str, String>> {
    let mut sections = BTreeMap::<&str, String>::new();
    let mut current = None;
    for line in text.lines().map(str::trim_end) {
        if let Some(name) = line.strip_prefix("==> ").and_then(|rest| rest.strip_suffix(" <==")) {
            ensure!(sections.insert(name, String::new()).is_none(), "the section {name:?} is there twice");
            current = Some(name);
        } else if let Some(section) = current.and_then(|name| sections.get_mut(name)) {
            section.extend([line, "\n"]);
        } else if line.starts_with("TAILWATER_") {
            bail!("a setting stands before the first line that begins with ==>; move it below that line");
        }
    }
    Ok(sections.into_iter().map(|(name, text)| (name, format!("{}\n", text.trim_end()))).collect())
}

fn signed(pair: &Pair, authority: &str) -> anyhow::Result<Facts> {
    let facts = pair.facts()?;
    let authority = Facts::first(authority).ok().filter(|authority| authority.has_signed(authority));
    let authority = authority.context("the certificate of its authority is damaged")?;
    ensure!(authority.has_signed(&facts), "it is damaged, or another authority has signed it");
    Ok(facts)
}
