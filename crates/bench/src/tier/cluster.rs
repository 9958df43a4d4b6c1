//! Starts and measures a cluster's members and the fanouts that follow them.

use std::path::Path;
use std::process::Stdio;

use anyhow::Context;
use tokio::process::{Child, Command};

use super::Common;
use crate::server::{CONSENSUS_ONLY, Program, Running, Usage, field, usage_of, wait_until_it_answers};

/// Niceness of fanout processes that share a CPU with the load generator. A fanout may have many busy threads, and they
/// would delay the generator if their priority were higher.
const FANOUT_NICE: u32 = 15;

/// The roles of nodes without a disk.
pub(crate) const FANOUT: &str = "fanout,gateway";
pub(crate) const GATEWAY: &str = "gateway";

/// Where a node without a disk runs under `--pin`.
#[derive(Clone, Copy)]
pub(crate) enum Cpu {
    /// On CPU 0.
    OfServers,
    /// On CPU 1, at a lower priority than the load generator.
    OfLoad,
    /// It stands for another machine, and only gets the time that other processes leave unused.
    Spare,
}

/// A fanout process.
pub(crate) struct Fanout {
    /// The fanout's client URL.
    pub(crate) endpoint: String,
    /// The peer URL that downstream fanouts connect to.
    pub(crate) peer: String,
    child: Child,
}

impl Fanout {
    /// Starts a fanout that follows `upstream`, and waits until it responds.
    pub(crate) async fn start(
        program: &Program,
        upstream: &[String],
        pin: bool,
        arguments: &[String],
    ) -> anyhow::Result<Self> {
        Self::start_as(FANOUT, program, upstream, pin, arguments).await
    }

    /// Like [`Fanout::start`], but starts a node with the given roles, which must not need a disk.
    pub(crate) async fn start_as(
        roles: &str,
        program: &Program,
        upstream: &[String],
        pin: bool,
        arguments: &[String],
    ) -> anyhow::Result<Self> {
        let is_relay = roles == FANOUT;
        Self::start_on(pin.then_some(Cpu::OfLoad), roles, is_relay, program, upstream, arguments).await
    }

    /// Like [`Fanout::start_as`]. Only a relay listens on its peer URL.
    pub(crate) async fn start_on(
        cpu: Option<Cpu>,
        roles: &str,
        is_relay: bool,
        program: &Program,
        upstream: &[String],
        arguments: &[String],
    ) -> anyhow::Result<Self> {
        let endpoint = program.free_url()?;
        let peer = program.free_url()?;
        let mut command = match cpu {
            None => Command::new(&program.path),
            Some(Cpu::OfLoad) => nice(&program.path, true, FANOUT_NICE),
            Some(Cpu::OfServers) => taskset("0", &program.path),
            Some(Cpu::Spare) => taskset("0,1 chrt --idle 0", &program.path),
        };
        command
            .args(["serve", "--roles", roles, "--log-level", "error", "--name", &format!("f{endpoint}")])
            .arg(format!("--upstream={}", upstream.join(",")))
            .args(["--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint])
            .args(program.tls_flags()?)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        if is_relay {
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        }
        let child = command.spawn().with_context(|| format!("starting {command:?}"))?;
        wait_until_it_answers(program, &endpoint).await?;
        Ok(Self { endpoint, peer, child })
    }

    /// Starts an `etcd grpc-proxy`, which is etcd's nearest equivalent. With `pin`, it runs on the members' CPU.
    pub(crate) async fn start_proxy(pin: bool, etcd: &Program, members: &Running) -> anyhow::Result<Self> {
        let endpoint = etcd.free_url()?;
        let (_, address) = endpoint.split_once("://").context("a URL has no scheme")?;
        let mut command = if pin { taskset("0", &etcd.path) } else { Command::new(&etcd.path) };
        command
            .args(["grpc-proxy", "start", "--listen-addr", address, "--advertise-client-url", address])
            .arg(format!("--endpoints={}", members.endpoints.join(",")))
            .args(etcd.proxy_flags())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let child = command.spawn().with_context(|| format!("starting {command:?}"))?;
        wait_until_it_answers(etcd, &endpoint).await?;
        Ok(Self { endpoint, peer: String::new(), child })
    }

    /// Returns the fanout's resource usage.
    pub(crate) fn usage(&self) -> anyhow::Result<Usage> {
        usage_of(&self.child)
    }

    /// Returns the current resident memory, in bytes.
    pub(crate) fn resident_bytes(&self) -> anyhow::Result<u64> {
        resident_bytes(self.process()?)
    }

    /// Returns the process ID.
    pub(crate) fn process(&self) -> anyhow::Result<u32> {
        self.child.id().context("the fanout has exited")
    }

    /// Kills the process, and waits until it has exited.
    pub(crate) async fn stop(mut self) -> anyhow::Result<()> {
        Ok(self.child.kill().await?)
    }
}

/// Returns a process's current resident memory, in bytes.
pub(crate) fn resident_bytes(process: u32) -> anyhow::Result<u64> {
    Ok(field(&format!("/proc/{process}/status"), "VmRSS:")? * 1024)
}

/// Builds a command for `program`. With `pin`, it runs on CPU 1 at a lower priority than this process.
pub(crate) fn nice(program: &Path, pin: bool, by: u32) -> Command {
    if pin { taskset(&format!("1 nice -n {by}"), program) } else { Command::new(program) }
}

/// Builds a command for `program`. With `pin`, it runs on CPU 0.
pub(crate) fn on_servers_cpu(program: &Path, pin: bool) -> Command {
    if pin { taskset("0", program) } else { Command::new(program) }
}

fn taskset(words: &str, program: &Path) -> Command {
    let mut command = Command::new("taskset");
    command.arg("-c").args(words.split(' ')).arg(program);
    command
}

/// The members and fanouts of one cluster.
pub(crate) struct Cluster {
    pub(crate) members: Running,
    pub(crate) fanouts: Vec<Fanout>,
}

impl Cluster {
    /// Starts the cluster described by `common`. `arguments` are passed to Tailwater's members and fanouts, not to
    /// etcd.
    pub(crate) async fn start(common: &Common, program: &Program, arguments: &[String]) -> anyhow::Result<Self> {
        let is_ours = program.name == "tailwater";
        let own: &[String] = if is_ours { arguments } else { &[] };
        let members = Running::start_cluster(program, common.members, &common.data(), common.pin, own).await?;
        let mut fanouts = Vec::new();
        // Put a follower first in the list, to keep load off the leader.
        let mut upstream = members.peers.clone();
        upstream.rotate_left(1);
        for _ in 0..if is_ours { common.fanouts } else { 0 } {
            fanouts.push(Fanout::start(program, &upstream, common.pin, arguments).await?);
        }
        Ok(Self { members, fanouts })
    }

    /// Starts members with a quota that no load reaches, and then a node with each of `roles`. All share a CPU.
    pub(crate) async fn start_together(
        common: &Common,
        program: &Program,
        members: usize,
        has_clients: bool,
        roles: &[&str],
    ) -> anyhow::Result<Self> {
        let mut flags = vec![format!("--quota-backend-bytes={}", 1u64 << 36), "--log-level=fatal".to_owned()];
        flags.extend((!has_clients).then(|| CONSENSUS_ONLY.to_owned()));
        let members = Running::start_cluster(program, members, &common.data(), common.pin, &flags).await?;
        let mut cluster = Self { members, fanouts: Vec::new() };
        cluster.add_together(common, program, roles).await?;
        Ok(cluster)
    }

    /// Adds a node with each of `roles`, on the members' CPU.
    pub(crate) async fn add_together(
        &mut self,
        common: &Common,
        program: &Program,
        roles: &[&str],
    ) -> anyhow::Result<()> {
        for roles in roles {
            let cpu = common.pin.then_some(Cpu::OfServers);
            self.fanouts.push(Fanout::start_on(cpu, roles, false, program, &self.members.peers, &[]).await?);
        }
        Ok(())
    }

    /// The client URL of the node that was added last, or else of the leader.
    pub(crate) fn front(&self) -> &str {
        self.fanouts.last().map_or(&self.members.endpoint, |fanout| &fanout.endpoint)
    }

    /// Returns the IDs of all processes, beginning with that of [`Cluster::front`].
    pub(crate) fn processes(&self) -> anyhow::Result<Vec<u32>> {
        self.fanouts.iter().rev().map(Fanout::process).chain(self.members.processes()?.into_iter().map(Ok)).collect()
    }

    /// Returns the endpoints for readers: the fanouts if there are any, otherwise the members.
    pub(crate) fn readers(&self) -> Vec<String> {
        if self.fanouts.is_empty() {
            return self.members.endpoints.clone();
        }
        self.fanouts.iter().map(|fanout| fanout.endpoint.clone()).collect()
    }

    /// See [`Running::settle`].
    pub(crate) async fn settle(&self) -> anyhow::Result<()> {
        self.members.settle().await
    }

    /// Returns two CPU time totals, in seconds: one for the members and one for the fanouts.
    pub(crate) fn cpu_seconds(&self) -> anyhow::Result<(f64, f64)> {
        let mut fanouts = 0.0;
        for fanout in &self.fanouts {
            fanouts += fanout.usage()?.cpu_seconds;
        }
        Ok((self.members.usage()?.cpu_seconds, fanouts))
    }

    /// Returns the resident memory of the fanout or member at `endpoint`, plus its socket buffers.
    pub(crate) fn bytes_of(&self, endpoint: &str) -> anyhow::Result<u64> {
        let bytes = match self.fanouts.iter().find(|fanout| fanout.endpoint == endpoint) {
            Some(fanout) => fanout.resident_bytes()?,
            None => self.members.memory_bytes_of(endpoint)?,
        };
        Ok(bytes + socket_bytes(&[endpoint.to_owned()])?)
    }

    /// Returns the resident memory of all fanouts (or of the leader, if there are none), plus the socket buffers.
    pub(crate) fn reader_bytes(&self) -> anyhow::Result<u64> {
        let mut bytes = 0;
        for fanout in &self.fanouts {
            bytes += fanout.resident_bytes()?;
        }
        if self.fanouts.is_empty() {
            bytes = self.members.memory_bytes()?;
        }
        Ok(bytes + socket_bytes(&self.readers())?)
    }

    /// Kills all processes and deletes their data.
    pub(crate) async fn stop(mut self) -> anyhow::Result<()> {
        for fanout in &mut self.fanouts {
            fanout.child.kill().await?;
        }
        self.members.stop().await
    }
}

/// Returns the kernel memory used by the server side of the connections to `endpoints`. This is the allocated buffer
/// size including overhead, as reported by `ss`. Without `ss`, it falls back to the queued bytes in /proc.
fn socket_bytes(endpoints: &[String]) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for endpoint in endpoints {
        let port = endpoint.rsplit(':').next().context("an endpoint URL has no port")?;
        let filter = format!("sport = :{port}");
        match std::process::Command::new("ss").args(["-tmnH", &filter]).output() {
            Ok(output) if output.status.success() => bytes += memory_of(&String::from_utf8_lossy(&output.stdout)),
            Ok(_) | Err(_) => bytes += queued_in_proc(port.parse()?)?,
        }
    }
    Ok(bytes)
}

/// Sums the memory in `skmem:(r0,rb…,t0,tb…,f0,w0,o0,bl0,d0)`: receive (r), send (the larger of t and w) and
/// preallocated (f).
fn memory_of(listing: &str) -> u64 {
    let figure = |fields: &str, name: &str| -> u64 {
        let of = |field: &str| field.strip_prefix(name)?.parse().ok();
        fields.split(',').find_map(of).unwrap_or_default()
    };
    let sockets = listing.split("skmem:(").skip(1).filter_map(|rest| rest.split(')').next());
    sockets.map(|fields| figure(fields, "r") + figure(fields, "t").max(figure(fields, "w")) + figure(fields, "f")).sum()
}

fn queued_in_proc(port: u16) -> anyhow::Result<u64> {
    let table = std::fs::read_to_string("/proc/net/tcp")?;
    let mut bytes = 0;
    for line in table.lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_ours = fields.get(1).is_some_and(|local| local.ends_with(&format!(":{port:04X}")));
        if let (true, Some((send, receive))) = (is_ours, fields.get(4).and_then(|queues| queues.split_once(':'))) {
            bytes += u64::from_str_radix(send, 16)? + u64::from_str_radix(receive, 16)?;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_memory_is_parsed_from_ss_output() {
        let listing = "ESTAB 0 0 127.0.0.1:1 127.0.0.1:2\n\t skmem:(r100,rb131072,t20,tb2626560,f3000,w50,o0,bl0,d0)\nESTAB 0 0 127.0.0.1:1 127.0.0.1:3\n\t skmem:(r0,rb1,t7,tb1,f0,w5,o0,bl0,d4)\n";
        assert_eq!(memory_of(listing), 100 + 50 + 3000 + 7);
    }
}
