//! A bundle: all that one node needs, in one text file.
//!
//! After a comment, each line `==> NAME <==` begins a file of the node: first its settings, then the files in
//! `/etc/tailwater/pki`. The node's name and address are those in its peer certificate, so no edit changes whose bundle
//! it is.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use tailwater_config::text_file;

use super::authority::{Facts, Pair};
use super::env_file::is_comment;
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

/// A file in a bundle.
struct Section<'a> {
    name: &'a str,
    /// The number of the line with its name.
    line: usize,
    lines: Vec<&'a str>,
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
        let settings = self.settings.as_written();
        let files = [(node.role.settings_file(), settings.as_str())].into_iter().chain(self.tls_files());
        head + &files.map(|(name, text)| format!("\n==> {name} <==\n{text}")).collect::<String>()
    }

    /// Parses a bundle, and checks that its certificates and keys belong together.
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut sections = sections(text)?;
        let role = Role::ALL.into_iter().find(|role| sections.contains_key(role.settings_file()));
        let role = role.context("its settings are missing, which begin with a line such as ==> tailwater.env <==")?;
        let mut take =
            |name: &str| sections.remove(name).with_context(|| format!("the line ==> {name} <== is missing"));
        let settings = take(role.settings_file())?.settings();
        let (authority, peer_authority) = (take(AUTHORITY)?, take(PEER_AUTHORITY)?);
        let (server, peer) = ([take("server.crt")?, take("server.key")?], [take(PEER_CERTIFICATE)?, take("peer.key")?]);
        if let Some(section) = sections.values().next() {
            bail!("line {} begins a section that a bundle can't have", section.line);
        }
        let (authority, peer_authority) = (authority.pem(role)?, peer_authority.pem(role)?);
        let pair = |[certificate, key]: [Section<'_>; 2], authority: &str| {
            let pair = Pair { certificate: certificate.pem(role)?, key: key.pem(role)? };
            let facts = signed(&pair, authority).with_context(|| {
                format!("{} in line {}, with its key in line {}", certificate.name, certificate.line, key.line)
            })?;
            anyhow::Ok((pair, facts))
        };
        let (server, _) = pair(server, &authority)?;
        let (peer, Facts { name, hosts, .. }) = pair(peer, &peer_authority)?;
        let node = Node::parse(role, &format!("{name}={}", hosts.join(","))).context(PEER_CERTIFICATE)?;
        Ok(Self { node, settings, authority, peer_authority, server, peer })
    }
}

impl Section<'_> {
    fn settings(&self) -> Settings {
        Settings::parse(&format!("{}\n", self.lines.join("\n").trim_end()), self.line + 1)
    }

    /// Returns the certificates or the key, without comments and indentation. Fails if the section has anything else,
    /// which would have no effect.
    fn pem(&self, role: Role) -> anyhow::Result<String> {
        let (mut text, mut is_inside) = (String::new(), false);
        let is_base64 = |character: char| character.is_ascii_alphanumeric() || "+/=".contains(character);
        let lines = self.lines.iter().map(|line| line.trim_start());
        for (number, line) in (self.line + 1..).zip(lines).filter(|(_, line)| !is_comment(line)) {
            let is_edge =
                line.ends_with("-----") && line.starts_with(if is_inside { "-----END " } else { "-----BEGIN " });
            let is_after_key = !is_inside && !text.is_empty() && self.name.ends_with(".key");
            ensure!(
                is_edge && !is_after_key || is_inside && line.chars().all(is_base64),
                "line {number} is in the section {}, but isn't part of that file. If it is a setting, move it below \
                 the line ==> {} <==",
                self.name,
                role.settings_file()
            );
            is_inside ^= is_edge;
            text.extend([line, "\n"]);
        }
        Ok(text)
    }
}

/// Reads a small text file, or the standard input for `-`. All its lines end with LF then.
pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    let text = if path == Path::new(STANDARD_INPUT) {
        text_file::read_from(std::io::stdin())
    } else {
        File::open(path).map_err(|error| error.to_string()).and_then(text_file::read_from)
    };
    let text = text.map_err(|reason| anyhow!("{}: {reason}", name_of(path)))?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Returns how messages call a file.
pub(super) fn name_of(path: &Path) -> String {
    if path == Path::new(STANDARD_INPUT) { "the bundle".into() } else { path.display().to_string() }
}

fn sections(text: &str) -> anyhow::Result<BTreeMap<&str, Section<'_>>> {
    ensure!(text.contains("==> "), "this is not a bundle; `tailwater bundle create` writes one as NAME.bundle");
    let mut sections = BTreeMap::new();
    let mut current = None;
    for (number, line) in (1..).zip(text.lines().map(str::trim_end)) {
        if let Some(name) = line.trim_start().strip_prefix("==> ").and_then(|rest| rest.strip_suffix(" <==")) {
            if let Some(first) = sections.insert(name, Section { name, line: number, lines: Vec::new() }) {
                bail!("line {number} begins the same section as line {}", first.line);
            }
            current = Some(name);
        } else if let Some(section) = current.and_then(|name| sections.get_mut(name)) {
            section.lines.push(line);
        } else {
            ensure!(
                is_comment(line),
                "line {number} stands before the first line that begins with ==>. If it is a setting, move it below \
                 that line"
            );
        }
    }
    Ok(sections)
}

fn signed(pair: &Pair, authority: &str) -> anyhow::Result<Facts> {
    let facts = pair.facts()?;
    let authority = Facts::first(authority).ok().filter(|authority| authority.has_signed(authority));
    let authority = authority.context("the certificate of its authority is damaged")?;
    ensure!(authority.has_signed(&facts), "it is damaged, or another authority has signed it");
    Ok(facts)
}
