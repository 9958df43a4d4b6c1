//! Runs etcd, its tools and our Go helper program (`tests/snapshot`).

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::Value;
use tailwater_testkit::{Process, READY, free_port, left_out, tool};

/// Paths of the external programs.
#[derive(Debug)]
pub(crate) struct Tools {
    etcd: PathBuf,
    etcdctl: PathBuf,
    etcdutl: PathBuf,
    program: PathBuf,
}

impl Tools {
    /// Locates the programs. If one is missing, reports the test as skipped and returns `None`.
    pub(crate) fn find(test: &str) -> Option<Self> {
        let find = |name| tool(name).inspect_err(|error| left_out(test, &error.to_string())).ok();
        Some(Self {
            etcd: find("etcd")?,
            etcdctl: find("etcdctl")?,
            etcdutl: find("etcdutl")?,
            program: find("snapshot-helper")?,
        })
    }

    pub(crate) fn fill(&self, endpoint: &str, keys: usize, leases: usize) -> anyhow::Result<()> {
        let counts = [keys.to_string(), leases.to_string()];
        output(tailwater_testkit::command(&self.program).args(["fill", endpoint]).args(counts)).map(drop)
    }

    /// Returns all data of the server at `endpoint` as text.
    pub(crate) fn dump(&self, endpoint: &str) -> anyhow::Result<String> {
        output(tailwater_testkit::command(&self.program).args(["dump", endpoint]))
    }

    /// Runs bbolt's own consistency check.
    pub(crate) fn check(&self, file: &Path) -> anyhow::Result<()> {
        output(tailwater_testkit::command(&self.program).arg("check").arg(file)).map(drop)
    }

    pub(crate) fn save(&self, endpoint: &str, to: &Path) -> anyhow::Result<()> {
        let user = ["--user", "root:of-the-root", "--endpoints", endpoint, "snapshot", "save"];
        output(tailwater_testkit::command(&self.etcdctl).args(user).arg(to)).map(drop)
    }

    /// Returns the current revision of a server that has auth disabled.
    pub(crate) fn revision(&self, endpoint: &str) -> anyhow::Result<i64> {
        let get = ["--endpoints", endpoint, "get", "k", "-w", "json"];
        let answer: Value = serde_json::from_str(&output(tailwater_testkit::command(&self.etcdctl).args(get))?)?;
        answer["header"]["revision"].as_i64().context("an answer without a revision")
    }

    pub(crate) fn snapshot_status(&self, file: &Path) -> anyhow::Result<Value> {
        let status = ["snapshot", "status", "-w", "json"];
        Ok(serde_json::from_str(&output(tailwater_testkit::command(&self.etcdutl).args(status).arg(file))?)?)
    }

    /// etcd's hash of the history. `etcdutl` 3.6.16 panics on a file in which a key has a lease.
    pub(crate) fn hash_kv(&self, file: &Path) -> anyhow::Result<String> {
        output(tailwater_testkit::command(&self.etcdutl).args(["hashkv", "-w", "json"]).arg(file))
    }

    pub(crate) fn restore(&self, file: &Path, data_dir: &Path, options: &[&str]) -> anyhow::Result<()> {
        let mut command = tailwater_testkit::command(&self.etcdutl);
        command.args(["snapshot", "restore", "--data-dir"]).arg(data_dir).args(options).arg(file);
        output(&mut command).map(drop)
    }
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let done = command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    let errors = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{command:?}: {}\n{errors}", done.status);
    Ok(String::from_utf8(done.stdout)?)
}

/// A running etcd; killed when it is dropped.
#[derive(Debug)]
pub(crate) struct Etcd {
    child: Process,
    /// Host and port for clients.
    pub(crate) endpoint: String,
}

impl Etcd {
    /// Starts one member on `data_dir`, and waits until it serves.
    pub(crate) fn start(tools: &Tools, data_dir: &Path) -> anyhow::Result<Self> {
        let [endpoint, peer] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        let (client_url, peer_url) = (format!("http://{endpoint}"), format!("http://{peer}"));
        let log_path = data_dir.with_extension("log");
        let mut command = tailwater_testkit::command(&tools.etcd);
        command
            .args([OsStr::new("--data-dir"), data_dir.as_os_str()])
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            // A restored member advertises the default peer URL, which is never dialed.
            .args(["--listen-peer-urls", &peer_url, "--logger", "zap", "--log-outputs", "stderr"])
            .args(["--unsafe-no-fsync", "--auth-token", "simple"]);
        let mut child = Process::logged(&mut command, &log_path)?;
        child.wait_for_log(READY)?;
        Ok(Self { child, endpoint })
    }

    /// Kills etcd to simulate a crash.
    pub(crate) fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Stops etcd gracefully.
    pub(crate) fn stop(mut self) -> anyhow::Result<()> {
        self.child.signal("TERM")?;
        self.child.wait()?;
        Ok(())
    }
}
