//! Starts single nodes that make up a cluster, optionally with mutual TLS on every link.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::Common;
use crate::report::Report;
use crate::server::{Program, free_port, usage_of};
use crate::{suite, workload};

const PATIENCE: Duration = Duration::from_secs(300);

/// What the nodes have in common. Their data is deleted with it.
pub(super) struct Stack {
    program: Program,
    pin: bool,
    /// One certificate and its key, which serve as the authority too.
    tls: Option<(String, String)>,
    folder: TempDir,
}

#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    Member,
    Relay(&'a Node),
    Fanout(&'a Node),
    Gateway(&'a Node),
}

/// A process, which is killed when dropped.
pub(super) struct Node {
    pub(super) url: String,
    peer: String,
    pub(super) child: Child,
}

impl Node {
    pub(super) fn cpu_seconds(&self) -> anyhow::Result<f64> {
        Ok(usage_of(&self.child)?.cpu_seconds)
    }
}

impl Stack {
    pub(super) fn new(common: &Common, program: &Program, has_tls: bool) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("tailwater-bench-").tempdir_in(common.data())?;
        let (cert, key) = tailwater_tls::self_signed(folder.path(), &["127.0.0.1".into()], 1)?;
        let tls = has_tls.then(|| (cert.display().to_string(), key.display().to_string()));
        Ok(Self { program: program.clone(), pin: common.pin, tls, folder })
    }

    /// Starts a node, and waits until it answers. With `--pin` it runs on CPU 0, unless it stands for another machine
    /// (`is_apart`). It then gets the time that the others leave.
    pub(super) async fn start(&self, role: Role<'_>, is_apart: bool) -> anyhow::Result<Node> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let ports = [free_port()?, free_port()?];
        let [url, peer] = ports.map(|port| format!("{scheme}://127.0.0.1:{port}"));
        let listens = format!("--listen-peer-urls={peer} --initial-advertise-peer-urls={peer}");
        let flags = match role {
            Role::Member => format!(
                "{listens} --initial-cluster=default={peer} --data-dir={} --quota-backend-bytes={}",
                ports[0],
                1u64 << 36
            ),
            Role::Relay(upstream) => format!("--roles=fanout,gateway --upstream={} {listens}", upstream.peer),
            Role::Fanout(upstream) => format!("--roles=fanout,gateway --upstream={}", upstream.peer),
            Role::Gateway(upstream) => format!("--roles=gateway --upstream={}", upstream.peer),
        };
        let mut command = Command::new("env");
        if self.pin {
            command.args(if is_apart { "taskset -c 0,1 chrt --idle 0" } else { "taskset -c 0" }.split(' '));
        }
        command.arg(std::path::absolute(&self.program.path)?).args(self.program.subcommand).args(flags.split(' '));
        command.args(["--log-level", "fatal", "--listen-client-urls", &url, "--advertise-client-urls", &url]);
        if self.tls.is_some() && self.program.subcommand.is_none() {
            // etcd's gRPC is much slower on a TLS port that also serves plain HTTP.
            command.arg(format!("--listen-client-http-urls=https://127.0.0.1:{}", free_port()?));
        }
        for ((cert, key), port) in self.tls.iter().cycle().zip(["--", "--peer-"]) {
            let files = [("cert", cert), ("key", key), ("trusted-ca", cert)];
            command
                .args(files.map(|(name, file)| format!("{port}{name}-file={file}")))
                .arg(format!("{port}client-cert-auth"));
        }
        let child = command.current_dir(&self.folder).stdin(Stdio::null()).kill_on_drop(true).spawn()?;
        let (mut node, began) = (Node { url, peer, child }, Instant::now());
        while let Err(error) = self.load(&node, "range --no-load --total=1").await {
            ensure!(
                node.child.try_wait()?.is_none() && began.elapsed() < PATIENCE,
                "{command:?} doesn't serve: {error:#}"
            );
            tokio::time::sleep(Duration::from_millis(if is_apart { 500 } else { 100 })).await;
        }
        Ok(node)
    }

    /// Runs a command line of `tailwater bench`.
    pub(super) async fn load(&self, node: &Node, line: &str) -> anyhow::Result<Report> {
        let report = workload::measure(suite::parse(&format!("{line} {}", self.access()), &node.url)?).await?;
        ensure!(report.is_good(), "{}", report.text());
        Ok(report)
    }

    /// Runs a command of `tailwater`.
    pub(super) async fn command(&self, node: &Node, line: &str) -> anyhow::Result<()> {
        let line = format!("{line} --endpoints={} {}", node.url, self.access());
        let output = Command::new(&self.program.path).args(line.split_whitespace()).output().await.context(line)?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    fn access(&self) -> String {
        self.tls.as_ref().map(|(cert, key)| format!("--cacert={cert} --cert={cert} --key={key}")).unwrap_or_default()
    }
}
