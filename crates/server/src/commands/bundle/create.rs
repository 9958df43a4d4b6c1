//! `tailwater bundle create` and `renew`, which write the cluster's directory.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use super::CreateFlags;
use super::authority::{Authority, Pair};
use super::file::{self, Bundle};
use super::node::{self, Node, Role};
use super::settings::{CLIENT_PORT, PEER_PORT, Settings, member_urls, url};
use super::writing::{self, PRIVATE, PUBLIC, Staged};
use crate::commands::print::say;

const LIST: &str = "nodes.txt";
const VARIABLES: &str = "client.env";
/// The file names of the authorities, and of the operator's client certificate, without `.crt` and `.key`.
const CLIENTS: &str = "ca";
const PEERS: &str = "peer-ca";
const ROOT: &str = "root";

/// A cluster's directory, which stays locked until this value is dropped.
struct Directory {
    path: PathBuf,
    /// Empty if the directory is new.
    nodes: Vec<Node>,
    clients: Authority,
    peers: Authority,
    _lock: File,
}

pub(super) fn create(flags: &CreateFlags) -> anyhow::Result<()> {
    let path = &flags.directory;
    ensure!(
        path.exists() || !path.to_string_lossy().contains('='),
        "the first argument is a directory, as in `tailwater bundle create cluster m1=10.0.0.1`"
    );
    let members = flags.members.iter().map(|text| Node::parse(Role::Member, text));
    let fanouts = flags.fanout.iter().map(|text| Node::parse(Role::Fanout, text));
    let given = members.chain(fanouts).collect::<anyhow::Result<Vec<_>>>()?;
    if !has_list(path)? {
        node::check(&given).with_context(|| format!("{} would be a new cluster", path.display()))?;
    }
    writing::without_interruption(|| {
        writing::create_folder(path, 0o700)?;
        let directory = Directory::open(path)?;
        let nodes = merge(&directory.nodes, &given)?;
        let founds = directory.nodes.is_empty() || flags.founding;
        let is_changed = |node: &&Node| !directory.nodes.contains(node) || !directory.bundle_of(node).exists();
        let named: Vec<&Node> = given.iter().filter(is_changed).collect();
        // Once the members change, no first bundle may found a cluster of the old ones.
        let changes_members = !node::members(&nodes).eq(node::members(&directory.nodes));
        let is_due = |node: &&Node| founds || changes_members && node.role == Role::Member || named.contains(node);
        let changed: Vec<&Node> = nodes.iter().filter(is_due).collect();
        if changed.is_empty() {
            let path = quoted(path);
            return say(&format!("Nothing has changed. For new certificates, run `tailwater bundle renew {path}`."));
        }
        directory.write(&nodes, &changed, founds, !path.join("root.crt").exists())?;
        if founds {
            let count = node::members(&nodes).count();
            let plural = if count == 1 { "" } else { "s" };
            say(&format!("These bundles found a new, empty cluster of {count} member{plural}."))?;
            say("Install each on its machine, with `sudo tailwater bundle install`.")?;
        } else {
            named.iter().try_for_each(|node| directory.say_how_it_joins(node))?;
        }
        say(&format!("Clients connect after `source {}`.", quoted(&path.join(VARIABLES))))
    })
}

pub(super) fn renew(path: &Path) -> anyhow::Result<()> {
    ensure!(has_list(path)?, "{} has no {LIST}; name the directory of `bundle create`", path.display());
    writing::without_interruption(|| {
        let directory = Directory::open(path)?;
        directory.write(&directory.nodes, &Vec::from_iter(&directory.nodes), false, true)?;
        say("Install each bundle on its machine again, with `sudo tailwater bundle install`. No node restarts.")
    })
}

fn has_list(path: &Path) -> anyhow::Result<bool> {
    path.join(LIST).try_exists().with_context(|| format!("can't read {}", path.display()))
}

/// Adds the given nodes to the listed ones. A node that is listed already gets its new addresses.
fn merge(listed: &[Node], given: &[Node]) -> anyhow::Result<Vec<Node>> {
    let mut nodes = listed.to_vec();
    for (at, node) in given.iter().enumerate() {
        ensure!(given[..at].iter().all(|other| other.name != node.name), "{} is named twice", node.name);
        match nodes.iter_mut().find(|listed| listed.name == node.name) {
            Some(listed) if listed.role != node.role => bail!("{LIST} has {listed}; choose another name"),
            Some(listed) => listed.clone_from(node),
            None => nodes.push(node.clone()),
        }
    }
    node::check(&nodes).map(|()| nodes)
}

impl Directory {
    /// Reads the directory, or generates the authorities if it is new. Writes nothing.
    fn open(path: &Path) -> anyhow::Result<Self> {
        let _lock = writing::lock(path)?;
        let list = path.join(LIST);
        if has_list(path)? {
            let nodes = node::parse_list(&file::read(&list)?).and_then(|nodes| node::check(&nodes).map(|()| nodes));
            let nodes = nodes.with_context(|| list.display().to_string())?;
            let (clients, peers) = (read_authority(path, CLIENTS)?, read_authority(path, PEERS)?);
            ensure!(clients.cluster() == peers.cluster(), "the two authorities belong to different clusters");
            return Ok(Self { path: path.to_owned(), nodes, clients, peers, _lock });
        }
        let mut entries = fs::read_dir(path)?.flatten().map(|entry| entry.path());
        let is_ours = |end: &std::ffi::OsStr| ["crt", "key", "bundle", "env"].iter().any(|ours| end == *ours);
        if let Some(found) = entries.find(|entry| entry.extension().is_some_and(is_ours)) {
            bail!("{} exists, but {LIST} doesn't; put that back, or name a new directory", found.display());
        }
        let cluster = format!("tailwater-{:016x}", rand::random::<u64>());
        let (clients, peers) = (Authority::generate(&cluster, "clients")?, Authority::generate(&cluster, "peers")?);
        Ok(Self { path: path.to_owned(), nodes: Vec::new(), clients, peers, _lock })
    }

    fn bundle_of(&self, node: &Node) -> PathBuf {
        self.path.join(format!("{}.bundle", node.name))
    }

    /// Writes the list of `nodes`, and the bundles of the `changed` ones.
    fn write(&self, nodes: &[Node], changed: &[&Node], founds: bool, signs_root: bool) -> anyhow::Result<()> {
        // Root must not take the files from the directory's owner.
        let owner = rustix::process::geteuid().is_root().then_some(fs::metadata(&self.path)?.uid());
        let mut staged = Staged::default();
        let mut add_pair = |name: &str, pair: &Pair| {
            staged.add(self.path.join(format!("{name}.key")), &pair.key, PRIVATE, owner)?;
            staged.add(self.path.join(format!("{name}.crt")), &pair.certificate, PUBLIC, owner)
        };
        if self.nodes.is_empty() {
            add_pair(CLIENTS, &self.clients.pair)?;
            add_pair(PEERS, &self.peers.pair)?;
        }
        if signs_root {
            add_pair(ROOT, &self.clients.sign(ROOT, &[])?)?;
        }
        staged.add(self.path.join(LIST), &node::render_list(nodes), PUBLIC, owner)?;
        staged.add(self.path.join(VARIABLES), &self.variables(nodes)?, PUBLIC, owner)?;
        for node in changed {
            staged.add(self.bundle_of(node), &self.bundle(node, nodes, founds)?.render(), PRIVATE, owner)?;
        }
        staged.commit()?;
        for node in changed {
            say(&format!("Wrote {} for {node}.", self.bundle_of(node).display()))?;
        }
        say(&format!("The certificates last until {}.", self.peers.next_end().date()))
    }

    fn bundle(&self, node: &Node, nodes: &[Node], founds: bool) -> anyhow::Result<Bundle> {
        let mut settings = self.settings_of(node)?;
        settings.set_cluster(node.role, nodes, self.peers.cluster(), founds);
        let local = ["127.0.0.1".to_owned(), "localhost".to_owned()];
        Ok(Bundle {
            node: node.clone(),
            settings,
            authority: self.clients.pair.certificate.clone(),
            peer_authority: self.peers.pair.certificate.clone(),
            server: self.clients.sign(&node.name, &[node.hosts.as_slice(), &local].concat())?,
            peer: self.peers.sign(&node.name, &node.hosts)?,
        })
    }

    /// Keeps what the operator has edited in the node's last bundle.
    fn settings_of(&self, node: &Node) -> anyhow::Result<Settings> {
        let path = self.bundle_of(node);
        if !path.exists() {
            return Ok(Settings::new(node));
        }
        let unusable = || format!("correct {}, or move it away to get the default settings", path.display());
        let mut last = Bundle::parse(&file::read(&path)?).with_context(unusable)?;
        ensure!(
            (last.node.role, &last.node.name) == (node.role, &node.name),
            "{}: it is for {}",
            unusable(),
            last.node
        );
        if last.node.address() != node.address() {
            last.settings.change_address(&last.node, node);
        }
        Ok(last.settings)
    }

    fn variables(&self, nodes: &[Node]) -> anyhow::Result<String> {
        let path = self.path.canonicalize()?;
        let [authority, certificate, key] = ["ca.crt", "root.crt", "root.key"].map(|name| quoted(&path.join(name)));
        Ok(format!(
            "# For tailwater and etcdctl. Read this into your shell with: source {VARIABLES}\n\
             export ETCDCTL_ENDPOINTS='{}'\n\
             export ETCDCTL_CACERT={authority}\n\
             export ETCDCTL_CERT={certificate}\n\
             export ETCDCTL_KEY={key}\n",
            member_urls(nodes, CLIENT_PORT)
        ))
    }

    fn say_how_it_joins(&self, node: &Node) -> anyhow::Result<()> {
        let (name, peer) = (&node.name, url(node, PEER_PORT));
        let step = match self.nodes.iter().find(|listed| listed.name == node.name) {
            _ if node.role == Role::Fanout => None,
            None => Some(format!("add {name} --learner")),
            Some(listed) => (listed.address() != node.address()).then(|| "update ID".to_owned()),
        };
        if let Some(step) = step {
            say(&format!("If the cluster has served, tell it: tailwater member {step} --peer-urls='{peer}'"))?;
        }
        if node.role == Role::Member {
            say("If the cluster has never served, run this command again with --founding before you go on.")?;
        }
        say(&format!("Install {name}.bundle on its machine, with `sudo tailwater bundle install`."))
    }
}

fn read_authority(path: &Path, name: &str) -> anyhow::Result<Authority> {
    let read = |end: &str| file::read(&path.join(format!("{name}.{end}")));
    let authority = (|| Authority::of(Pair { certificate: read("crt")?, key: read("key")? }))();
    authority.with_context(|| format!("{name}.crt and {name}.key are needed, and are never replaced"))
}

/// Returns the path as one word for a shell.
fn quoted(path: &Path) -> String {
    let path = path.to_string_lossy();
    if path.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character)) {
        return path.into_owned();
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}
