//! A server process being benchmarked.

mod program;
mod proxy;
pub(crate) mod second;
mod usage;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::Context;
use tailwater_api::etcdserverpb as pb;
use tempfile::TempDir;
use tokio::process::{Child, Command};

#[cfg(feature = "suite")]
pub(crate) use program::{BEFORE, COMMON_NAME};
pub(crate) use program::{ECHO, Program};
pub(crate) use proxy::Proxy;
pub(crate) use usage::{Usage, field, settle, usage_of, usage_of_all};
#[cfg(feature = "suite")]
pub(crate) use usage::{exact_cpu_seconds, exited_children_cpu_seconds};

/// Members with this flag serve no clients, so nothing waits for them, and the leader may not come first.
pub(crate) const CONSENSUS_ONLY: &str = "--roles=consensus";

/// A running server or cluster, with fresh data directories.
pub(crate) struct Running {
    /// The client URL of the leader, or of the only server.
    pub(crate) endpoint: String,
    /// The client URLs of all members, leader first.
    pub(crate) endpoints: Vec<String>,
    /// The peer URLs of all members, leader first.
    pub(crate) peers: Vec<String>,
    /// See [`Program::with_proxies`].
    pub(crate) proxies: Vec<Proxy>,
    /// The member processes, leader first.
    children: Vec<Child>,
    start: Start,
    data: TempDir,
}

/// The settings needed to restart a single-member cluster.
struct Start {
    program: Program,
    pin: bool,
    place: Place,
    group: String,
    arguments: Vec<String>,
}

/// Pins this process to CPU 1.
pub(crate) fn pin_self() -> anyhow::Result<()> {
    pin_self_to("1")
}

/// Pins this process to a list of CPUs. Processes that it starts later inherit them.
pub(crate) fn pin_self_to(cpus: &str) -> anyhow::Result<()> {
    let done = std::process::Command::new("taskset")
        .args(["-a", "-p", "-c", cpus, &std::process::id().to_string()])
        .stdout(Stdio::null())
        .status()?;
    anyhow::ensure!(done.success(), "taskset failed");
    Ok(())
}

pub(crate) fn free_port() -> anyhow::Result<u16> {
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut given = GIVEN.lock().expect("nothing panics with it");
    // Stay below the ephemeral range. Otherwise an outgoing connection could take the port before the server listens on
    // it.
    let mut candidates = (0..1000).map(|_| rand::random_range(22_000..32_000));
    let free = candidates.find(|port| given.insert(*port) && std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok());
    free.context("no loopback port between 22000 and 32000 is free")
}

/// A member's client and peer URLs.
struct Place {
    client: String,
    peer: String,
    /// Differs from `peer` if that is a proxy.
    listens_for_peers: String,
}

impl Running {
    /// Starts one server and waits until it responds.
    pub(crate) async fn start(program: &Program, data: &Path, pin: bool, arguments: &[String]) -> anyhow::Result<Self> {
        Self::start_cluster(program, 1, data, pin, arguments).await
    }

    /// Starts a cluster and waits until each member responds. With `pin`, all members share one CPU.
    pub(crate) async fn start_cluster(
        program: &Program,
        members: usize,
        data: &Path,
        pin: bool,
        arguments: &[String],
    ) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("tailwater-bench-").tempdir_in(data)?;
        let mut places = Vec::new();
        let mut proxies = Vec::new();
        for _ in 0..members {
            let listens_for_peers = program.free_url()?;
            if program.has_proxies {
                proxies.push(Proxy::start(&listens_for_peers).await?);
            }
            let peer = proxies.last().map_or(&listens_for_peers, |proxy| &proxy.url).clone();
            places.push(Place { client: program.free_url()?, peer, listens_for_peers });
        }
        let group: Vec<String> = places.iter().enumerate().map(|(at, place)| format!("m{at}={}", place.peer)).collect();
        let mut children = Vec::new();
        for (at, place) in places.iter().enumerate() {
            let data = dir.path().join(format!("m{at}"));
            children.push(spawn(program, pin, &data, at, place, &group.join(","), arguments)?);
        }
        let mut leader = 0;
        let has_clients = !arguments.iter().any(|flag| flag == CONSENSUS_ONLY);
        for (at, place) in places.iter().enumerate() {
            if has_clients && wait_until_it_answers(program, &place.client).await? {
                leader = at;
            }
        }
        children.swap(0, leader);
        places.swap(0, leader);
        Ok(Self {
            endpoint: places[0].client.clone(),
            endpoints: places.iter().map(|place| place.client.clone()).collect(),
            peers: places.iter().map(|place| place.peer.clone()).collect(),
            proxies,
            children,
            start: Start {
                program: program.clone(),
                pin,
                place: places.swap_remove(0),
                group: group.join(","),
                arguments: arguments.to_vec(),
            },
            data: dir,
        })
    }

    /// Kills the only member and restarts it on its existing data. Returns the time until it serves a linearizable
    /// read.
    pub(crate) async fn restart(&mut self) -> anyhow::Result<Duration> {
        anyhow::ensure!(self.children.len() == 1, "only a single-member cluster can be restarted");
        self.children[0].kill().await?;
        let begin = Instant::now();
        let Start { program, pin, place, group, arguments } = &self.start;
        self.children[0] = spawn(program, *pin, &self.data.path().join("m0"), 0, place, group, arguments)?;
        wait_until_it_answers(program, &self.endpoint).await?;
        Ok(begin.elapsed())
    }

    /// Waits until the members have finished the background work from earlier load, mainly merging files.
    pub(crate) async fn settle(&self) -> anyhow::Result<()> {
        settle(&self.processes()?).await
    }

    /// Returns the process IDs of all members, leader first.
    pub(crate) fn processes(&self) -> anyhow::Result<Vec<u32>> {
        self.children.iter().map(|child| child.id().context("the server has exited")).collect()
    }

    /// Returns the disk space used by the data directories, in bytes.
    pub(crate) fn disk_bytes(&self) -> anyhow::Result<u64> {
        fn below(dir: &Path) -> std::io::Result<u64> {
            let mut bytes = 0;
            for entry in std::fs::read_dir(dir)? {
                let entry = entry?;
                bytes += match entry.metadata() {
                    Ok(about) if about.is_dir() => below(&entry.path())?,
                    Ok(about) => about.blocks() * 512,
                    // The file was removed after it was listed.
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
                    Err(error) => return Err(error),
                };
            }
            Ok(bytes)
        }
        Ok(below(self.data.path())?)
    }

    /// Returns the total usage of all members, from /proc. The processes must still be running.
    pub(crate) fn usage(&self) -> anyhow::Result<Usage> {
        usage_of_all(&self.processes()?)
    }

    /// Returns the usage of the leader alone.
    pub(crate) fn leader_usage(&self) -> anyhow::Result<Usage> {
        usage_of(&self.children[0])
    }

    /// Returns the leader's current resident memory, in bytes.
    pub(crate) fn memory_bytes(&self) -> anyhow::Result<u64> {
        self.memory_bytes_of(&self.endpoint)
    }

    /// Returns the current resident memory of the member at `endpoint`, in bytes.
    pub(crate) fn memory_bytes_of(&self, endpoint: &str) -> anyhow::Result<u64> {
        let at = self
            .endpoints
            .iter()
            .position(|url| url == endpoint)
            .context("can't measure memory usage: no member has the requested endpoint")?;
        let id = self.children[at].id().context("the server has exited")?;
        Ok(field(&format!("/proc/{id}/status"), "VmRSS:")? * 1024)
    }

    /// Kills the member with this index in [`Running::peers`].
    pub(crate) async fn kill(&mut self, member: usize) -> anyhow::Result<()> {
        Ok(self.children[member].kill().await?)
    }

    /// Kills all members. Their data is deleted when this value is dropped.
    pub(crate) async fn stop(&mut self) -> anyhow::Result<()> {
        for child in &mut self.children {
            child.kill().await?;
        }
        Ok(())
    }
}

fn spawn(
    program: &Program,
    pin: bool,
    data: &Path,
    at: usize,
    place: &Place,
    group: &str,
    arguments: &[String],
) -> anyhow::Result<Child> {
    let mut words: Vec<&OsStr> = Vec::new();
    if pin {
        words.extend(["taskset", "-c", "0"].map(OsStr::new));
    }
    if program.yields {
        words.extend(["nice", "-n", "19"].map(OsStr::new));
    }
    words.push(program.path.as_os_str());
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).args(program.subcommand);
    if program.name == ECHO {
        command.args(["--listen", place.client.trim_start_matches("http://")]);
    } else {
        command
            .args(["--name", &format!("m{at}"), "--log-level", "error"])
            .arg("--data-dir")
            .arg(data)
            .args(["--listen-client-urls", &place.client, "--advertise-client-urls", &place.client])
            .args(["--listen-peer-urls", &place.listens_for_peers, "--initial-advertise-peer-urls", &place.peer])
            .args(["--initial-cluster", group, "--quota-backend-bytes", "8589934592"])
            .args(program.tls_flags()?)
            .args(arguments);
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::inherit()).kill_on_drop(true);
    command.spawn().with_context(|| format!("starting {}", program.path.display()))
}

/// How long to wait for a server to start responding. This is generous because a fanout loads the whole store first.
const PATIENCE: Duration = Duration::from_secs(300);

/// Waits until the server responds, and returns whether it is the leader.
pub(crate) async fn wait_until_it_answers(program: &Program, endpoint: &str) -> anyhow::Result<bool> {
    let begin = Instant::now();
    loop {
        match ask_for_leader(program, endpoint).await {
            Ok(leads) => return Ok(leads),
            Err(error) if begin.elapsed() > PATIENCE => {
                return Err(error.context(format!("{} did not start serving", program.name)));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

async fn ask_for_leader(program: &Program, endpoint: &str) -> anyhow::Result<bool> {
    // A linearizable read needs a leader, so this read ensures that a leader is elected before the load starts.
    let channel = program.access().connect(&[endpoint.to_owned()], 1).await?.remove(0);
    crate::load::kv(&channel).range(pb::RangeRequest { key: "any".into(), ..Default::default() }).await?;
    if program.name == ECHO {
        return Ok(true);
    }
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel);
    let status = maintenance.status(pb::StatusRequest {}).await?.into_inner();
    let own = status.header.context("a response has no header")?.member_id;
    Ok(status.leader == own)
}
