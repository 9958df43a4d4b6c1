//! Runs the members of a cluster on this machine and injects faults.
//!
//! Each member is a process with its own data directory and ports. Peer traffic goes through [`Links`], so either
//! direction between two members can be held, delayed or cut. Clients connect directly or through a [`Gate`].
//!
//! A member keeps its *slot* (0, 1, …) across restarts, and a replacement inherits it. Fanouts take the slots after
//! those of the members.

mod cells;
mod fanout;
mod gate;
mod joining;
mod links;
mod mirrored;
mod moving;
mod owner;
mod sick_disk;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{Node, free_port};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::transport::{Channel, Endpoint};

pub use fanout::Fanout;
pub use gate::Gate;
use links::PeerProxy;
pub use links::{Link, Links};
pub use mirrored::{Mirrored, printed};
use sick_disk::SickDisk;
pub use sick_disk::Sickness;

use crate::process::disk_folder;
use crate::{Kind, program, wait_until_serving};

/// The token of every cluster.
const TOKEN: &str = "tailwater-cluster-test";

/// Settings of a cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The server program that the members run.
    pub kind: Kind,
    /// Number of members.
    pub members: usize,
    /// Extra flags for both kinds of server.
    pub flags: Vec<String>,
    /// Extra flags for etcd only.
    pub etcd_flags: Vec<String>,
    /// Extra flags for Tailwater only.
    pub tailwater_flags: Vec<String>,
    /// Whether disk faults can be injected; see [`Cluster::make_sick`].
    pub sick_disks: bool,
    /// Whether the data must be on a disk, so that faults can hit during a sync.
    pub real_disks: bool,
    /// Whether peer connections use TLS. The certificates are passed as flags.
    pub secure_peers: bool,
}

impl Setup {
    /// Returns a setup with default flags.
    #[must_use]
    pub fn new(kind: Kind, members: usize) -> Self {
        Self {
            kind,
            members,
            flags: Vec::new(),
            etcd_flags: Vec::new(),
            tailwater_flags: Vec::new(),
            sick_disks: false,
            real_disks: false,
            secure_peers: false,
        }
    }
}

/// A cluster; its processes are killed when it is dropped.
#[derive(Debug)]
pub struct Cluster {
    setup: Setup,
    dir: TempDir,
    links: Links,
    members: Vec<Member>,
    replaced: usize,
    passed: bool,
}

#[derive(Debug)]
struct Member {
    name: String,
    data: PathBuf,
    client: String,
    peer: SocketAddr,
    proxy: PeerProxy,
    /// The proxy that is advertised instead of the client URL; see [`Cluster::proxy_client_ports`].
    client_proxy: Option<PeerProxy>,
    /// See [`Cluster::advertise`].
    advertised: Option<String>,
    /// `--initial-cluster` and `--initial-cluster-state`.
    initial: (String, &'static str),
    /// Fanout settings, or `None` for a member.
    fanout: Option<Fanout>,
    environment: Vec<(String, String)>,
    /// Set if disk faults can be injected.
    disk: Option<SickDisk>,
    /// Program to run instead of the one under test.
    program: Option<PathBuf>,
    node: Node,
    lives: usize,
}

impl Cluster {
    /// Starts all members and waits until each answers a linearizable read.
    ///
    /// # Errors
    /// When the program is missing or a member does not serve.
    pub async fn start(setup: Setup) -> anyhow::Result<Self> {
        let mut cluster = Self::new(setup).await?;
        for slot in 0..cluster.size() {
            cluster.launch(slot)?;
        }
        for slot in 0..cluster.size() {
            cluster.wait_until_serving(slot).await?;
        }
        Ok(cluster)
    }

    /// Like [`Cluster::start`], with no member started yet.
    ///
    /// # Errors
    /// When ports or directories can't be allocated.
    pub async fn new(setup: Setup) -> anyhow::Result<Self> {
        let folder = if setup.real_disks { disk_folder() } else { std::env::temp_dir() };
        let dir = tempfile::Builder::new().prefix("tailwater-cluster-").tempdir_in(folder)?;
        let links = Links::new(setup.secure_peers);
        let mut members = Vec::new();
        for slot in 0..setup.members {
            let name = format!("m{slot}");
            members.push(Member::new(slot, name, dir.path(), format!("http://{}", free_address()), &links).await?);
        }
        let all: Vec<String> = members.iter().map(Member::named_url).collect();
        for member in &mut members {
            member.initial = (all.join(","), "new");
            if setup.sick_disks {
                let root = member.data.parent().context("a data directory has a parent")?;
                member.disk = Some(SickDisk::new(setup.kind, root)?);
            }
        }
        Ok(Self { setup, dir, links, members, replaced: 0, passed: false })
    }

    /// Makes the nodes in all present slots advertise a proxy for their client port, so that a link also carries a
    /// gateway's calls. Call it before any of them starts. [`Cluster::url`] stays direct.
    ///
    /// # Errors
    /// When no port is free.
    pub async fn proxy_client_ports(&mut self) -> anyhow::Result<()> {
        for (slot, member) in self.members.iter_mut().enumerate() {
            let client: SocketAddr = member.client.strip_prefix("http://").context("not an http URL")?.parse()?;
            let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
            member.client_proxy = Some(PeerProxy::start(listener, slot, client, self.links.clone())?);
        }
        Ok(())
    }

    /// Number of members. They occupy the first slots.
    #[must_use]
    pub fn size(&self) -> usize {
        self.setup.members
    }

    /// Number of slots, including fanouts.
    #[must_use]
    pub fn slots(&self) -> usize {
        self.members.len()
    }

    /// The server program that the members run.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.setup.kind
    }

    /// The links between members.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// The client URL of `slot`.
    #[must_use]
    pub fn url(&self, slot: usize) -> &str {
        &self.members[slot].client
    }

    /// All client URLs, by slot.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client.clone()).collect()
    }

    /// The data directory of `slot`.
    #[must_use]
    pub fn data(&self, slot: usize) -> &Path {
        &self.members[slot].data
    }

    /// Overrides the data directory of `slot`. Must be called before its first start.
    pub fn place_data(&mut self, slot: usize, data: PathBuf) {
        assert_eq!(self.members[slot].lives, 0, "a member keeps its data directory");
        self.members[slot].data = data;
    }

    /// Sets the environment variables for the next start of `slot`.
    pub fn set_environment(&mut self, slot: usize, environment: Vec<(String, String)>) {
        self.members[slot].environment = environment;
    }

    /// Sets the program for the next start of `slot`. It must be the same kind of server. `None` selects the program
    /// under test.
    pub fn set_program(&mut self, slot: usize, program: Option<PathBuf>) {
        self.members[slot].program = program;
    }

    /// Makes gateways call `slot` at `url` from its next start on. [`Cluster::url`] stays direct.
    pub fn advertise(&mut self, slot: usize, url: &str) {
        self.members[slot].advertised = Some(url.to_owned());
    }

    /// The command that starts the program of `slot`, without arguments.
    fn program(&self, slot: usize) -> anyhow::Result<Command> {
        let own = self.members[slot].program.clone();
        Ok(tailwater_testkit::command(own.map_or_else(|| program(self.setup.kind), Ok)?))
    }

    /// Returns the member's log since its last start.
    #[must_use]
    pub fn log(&self, slot: usize) -> String {
        self.members[slot].node.log()
    }

    /// A lazily connecting client of `slot`.
    ///
    /// # Errors
    /// Never, as the URL is our own.
    pub fn channel(&self, slot: usize) -> anyhow::Result<Channel> {
        connect(self.url(slot))
    }

    /// Sets the links in both directions between `slot` and all other members.
    pub fn isolate(&self, slot: usize, link: Link) {
        self.set_outbound(slot, link);
        self.set_inbound(slot, link);
    }

    /// Sets the links from `slot` to all others.
    pub fn set_outbound(&self, slot: usize, link: Link) {
        self.others(slot).for_each(|other| self.links.set(slot, other, link));
    }

    /// Sets the links from all others to `slot`.
    pub fn set_inbound(&self, slot: usize, link: Link) {
        self.others(slot).for_each(|other| self.links.set(other, slot, link));
    }

    /// The slots of all members except `slot`.
    pub fn others(&self, slot: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.size()).filter(move |other| *other != slot)
    }

    /// Whether the process of `slot` has been started and has not ended.
    pub fn is_running(&mut self, slot: usize) -> bool {
        self.members[slot].node.is_running()
    }

    /// Returns the exit status of the process in `slot`, if it exited by itself.
    pub fn exit_status(&mut self, slot: usize) -> Option<ExitStatus> {
        self.members[slot].node.exit_status()
    }

    /// Sends SIGKILL to the process in `slot`, if it is running.
    ///
    /// # Errors
    /// Never.
    pub fn kill(&mut self, slot: usize) -> anyhow::Result<()> {
        self.links.runs(slot, None);
        self.members[slot].node.kill();
        Ok(())
    }

    /// Sends SIGKILL to all processes first, then waits for them to exit.
    ///
    /// # Errors
    /// When a signal can't be sent.
    pub fn kill_all(&mut self) -> anyhow::Result<()> {
        for member in &mut self.members {
            if member.node.is_running() {
                member.node.signal("KILL")?;
            }
        }
        (0..self.slots()).try_for_each(|slot| self.kill(slot))
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// When the process isn't running, or doesn't exit in time.
    pub async fn stop(&mut self, slot: usize) -> anyhow::Result<()> {
        self.members[slot].node.stop().await.with_context(|| format!("stopping member {slot}"))?;
        self.links.runs(slot, None);
        Ok(())
    }

    /// Sends SIGSTOP.
    ///
    /// # Errors
    /// When the process isn't running.
    pub fn pause(&self, slot: usize) -> anyhow::Result<()> {
        self.members[slot].node.signal("STOP")
    }

    /// Sends SIGCONT.
    ///
    /// # Errors
    /// When the process isn't running.
    pub fn resume(&self, slot: usize) -> anyhow::Result<()> {
        self.members[slot].node.signal("CONT")
    }

    /// Starts a new process in `slot` without waiting for it to serve.
    ///
    /// # Errors
    /// When the program is missing.
    pub fn launch(&mut self, slot: usize) -> anyhow::Result<()> {
        self.kill(slot)?;
        let command = self.command(slot)?;
        let member = &mut self.members[slot];
        member.node = Node::started(command, member.log(self.dir.path()))?;
        self.links.runs(slot, member.node.id());
        Ok(())
    }

    /// Starts the process of `slot` and waits until it answers a linearizable read.
    ///
    /// # Errors
    /// Like [`Cluster::launch`]; also if it does not serve.
    pub async fn restart(&mut self, slot: usize) -> anyhow::Result<()> {
        self.launch(slot)?;
        self.wait_until_serving(slot).await
    }

    fn command(&mut self, slot: usize) -> anyhow::Result<Command> {
        if let Some(arguments) = self.fanout_arguments(slot)? {
            return self.fanout_command(slot, &arguments);
        }
        let mut command = self.program(slot)?;
        let extra = match self.setup.kind {
            Kind::Tailwater => {
                command.arg("serve");
                &self.setup.tailwater_flags
            }
            Kind::Etcd => &self.setup.etcd_flags,
        };
        let member = &mut self.members[slot];
        member.lives += 1;
        command.args(["--name", &member.name, "--data-dir"]).arg(&member.data);
        let advertised = member.advertised_client_url();
        for (flag, value) in [
            ("listen-client-urls", member.client.as_str()),
            ("advertise-client-urls", &advertised),
            ("listen-peer-urls", &format!("{}://{}", self.links.scheme(), member.peer)),
            ("initial-advertise-peer-urls", &member.proxy.url()),
            ("initial-cluster", &member.initial.0),
            ("initial-cluster-state", member.initial.1),
            ("initial-cluster-token", TOKEN),
        ] {
            command.arg(format!("--{flag}={value}"));
        }
        command.args(&self.setup.flags).args(extra).envs(member.environment.iter().cloned());
        command.envs(member.disk.iter().flat_map(SickDisk::environment));
        Ok(command)
    }

    /// Whether `slot` serves clients at [`Cluster::url`]. Members without the gateway role don't.
    #[must_use]
    pub fn serves_clients(&self, slot: usize) -> bool {
        let is_without = self.setup.tailwater_flags.iter().any(|flag| flag == "--roles=consensus");
        self.members[slot].fanout.is_some() || self.kind() != Kind::Tailwater || !is_without
    }

    /// Waits until `slot` answers a linearizable read. Returns immediately if it doesn't serve clients.
    ///
    /// # Errors
    /// When the process exits, or after 60 s.
    pub async fn wait_until_serving(&mut self, slot: usize) -> anyhow::Result<()> {
        if !self.serves_clients(slot) {
            return Ok(());
        }
        let key = self.key_within(slot);
        let member = &mut self.members[slot];
        wait_until_serving(&mut member.node, &member.client, &key).await.with_context(|| format!("member {slot}"))
    }

    /// The process ID of `slot`, if it has been started.
    #[must_use]
    pub fn process(&self, slot: usize) -> Option<u32> {
        self.members[slot].node.id()
    }

    /// Returns the status of `slot`, if it responds within a second.
    pub async fn status(&self, slot: usize) -> Option<pb::StatusResponse> {
        let mut client = pb::maintenance_client::MaintenanceClient::new(self.channel(slot).ok()?);
        let answer = client.status(pb::StatusRequest::default());
        Some(tokio::time::timeout(Duration::from_secs(1), answer).await.ok()?.ok()?.into_inner())
    }

    /// Returns the slot of the leader in the highest term that any of `slots` reports.
    pub async fn leader_among(&self, slots: &[usize]) -> Option<usize> {
        let mut newest: Option<(u64, u64)> = None;
        let mut ids = Vec::new();
        for &slot in slots {
            let Some(status) = self.status(slot).await else { continue };
            let Some(header) = &status.header else { continue };
            ids.push((header.member_id, slot));
            if status.leader != 0 {
                newest = newest.max(Some((status.raft_term, status.leader)));
            }
        }
        let (_, leader) = newest?;
        ids.into_iter().find(|(id, _)| *id == leader).map(|(_, slot)| slot)
    }

    /// Waits until the running members have a leader, and returns its slot.
    ///
    /// # Errors
    /// After 30 s without a leader.
    pub async fn leader(&mut self) -> anyhow::Result<usize> {
        let running: Vec<usize> = (0..self.size()).filter(|slot| self.is_running(*slot)).collect();
        self.wait_for_leader(&running).await
    }

    /// Like [`Cluster::leader`], but only asks `slots`, and the leader must be one of them.
    ///
    /// # Errors
    /// See [`Cluster::leader`].
    pub async fn wait_for_leader(&self, slots: &[usize]) -> anyhow::Result<usize> {
        let deadline = Instant::now() + Duration::from_secs(30);
        while Instant::now() < deadline {
            if let Some(leader) = self.leader_among(slots).await {
                return Ok(leader);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!("members {slots:?} have no leader after 30 s")
    }

    /// Clears all link and disk faults, resumes paused nodes, starts stopped ones, and waits until all of them serve.
    ///
    /// # Errors
    /// When a member does not come back.
    pub async fn heal(&mut self) -> anyhow::Result<()> {
        self.links.open_all();
        for slot in 0..self.slots() {
            self.make_well(slot)?;
            if self.is_running(slot) {
                self.resume(slot)?;
            } else {
                self.launch(slot)?;
            }
        }
        for slot in 0..self.slots() {
            self.wait_until_serving(slot).await?;
        }
        Ok(())
    }

    /// Prepares a replacement for the stopped member in `slot`. It has an empty data directory, a new name and a new
    /// peer URL, but the same client URL. Returns the peer URL for MemberAdd.
    ///
    /// # Errors
    /// When no port is free.
    pub async fn replace(&mut self, slot: usize) -> anyhow::Result<String> {
        anyhow::ensure!(!self.is_running(slot), "member {slot} still runs");
        self.replaced += 1;
        let name = format!("m{slot}r{}", self.replaced);
        let client = self.members[slot].client.clone();
        self.members[slot] = Member::new(slot, name, self.dir.path(), client, &self.links).await?;
        let all: Vec<String> = self.members.iter().take(self.size()).map(Member::named_url).collect();
        self.members[slot].initial = (all.join(","), "existing");
        Ok(self.members[slot].proxy.url())
    }

    /// Restores a snapshot into the data directory of `slot`, which must not exist yet.
    ///
    /// # Errors
    /// When the restore fails. The error includes the tool's output.
    pub fn restore(&mut self, slot: usize, file: &Path) -> anyhow::Result<()> {
        let member = &self.members[slot];
        let mut command = tailwater_testkit::command(program(Kind::Tailwater)?);
        command.args(["snapshot", "restore", "--name", &member.name, "--data-dir"]).arg(&member.data).arg(file);
        command.arg(format!("--initial-cluster={}", member.initial.0));
        command.arg(format!("--initial-advertise-peer-urls={}", member.proxy.url()));
        command.arg(format!("--initial-cluster-token={TOKEN}"));
        let output = command.output()?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Marks the test as passed, so no files are kept and no logs are printed.
    pub fn finish(mut self) {
        self.keep_nothing();
    }

    /// Keeps no files and prints no logs even on failure. For runs that are expected to fail.
    pub fn keep_nothing(&mut self) {
        self.passed = true;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let ended = self.kill_all();
        self.dir.disable_cleanup(!self.passed);
        for member in &mut self.members {
            member.node.show_log_on_drop(!self.passed);
        }
        debug_assert!(ended.is_ok(), "children can be killed: {ended:?}");
    }
}

impl Member {
    async fn new(slot: usize, name: String, dir: &Path, client: String, links: &Links) -> anyhow::Result<Self> {
        let (peer, proxy) = peer_side(slot, links).await?;
        let data = dir.join(&name).join("data");
        std::fs::create_dir(dir.join(&name))?;
        let initial = (String::new(), "new");
        let node = Node::new(dir.join(format!("{name}.0.log")));
        Ok(Self {
            name,
            data,
            client,
            peer,
            proxy,
            client_proxy: None,
            advertised: None,
            initial,
            fanout: None,
            environment: Vec::new(),
            disk: None,
            program: None,
            node,
            lives: 0,
        })
    }

    fn advertised_client_url(&self) -> String {
        let proxy = || self.client_proxy.as_ref().map(PeerProxy::url);
        self.advertised.clone().or_else(proxy).unwrap_or_else(|| self.client.clone())
    }

    fn named_url(&self) -> String {
        format!("{}={}", self.name, self.proxy.url())
    }

    fn log(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.{}.log", self.name, self.lives))
    }
}

/// A peer address for the member in `slot`, and the proxy that others reach it through.
async fn peer_side(slot: usize, links: &Links) -> anyhow::Result<(SocketAddr, PeerProxy)> {
    let peer = free_address();
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    Ok((peer, PeerProxy::start(listener, slot, peer, links.clone())?))
}

/// Returns a lazily connecting client for `url` with a connect timeout of one second.
///
/// # Errors
/// When `url` is not a URL.
pub fn connect(url: &str) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(url.to_owned())?;
    Ok(endpoint.tcp_nodelay(true).connect_timeout(Duration::from_secs(1)).connect_lazy())
}

fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}
