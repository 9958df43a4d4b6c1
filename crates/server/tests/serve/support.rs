//! Test helpers: a server process and a plain HTTP/1.1 client.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tailwater_model::KeyRange;
use tailwater_testkit::{Node, PATIENCE, Process, READY, free_port};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

/// Builds a `tailwater` command that discards stdout, pipes stderr, and inherits no configuration from the environment.
/// `SERVE_PROGRAM` selects another build, for example to see that a test fails on an older one.
pub(crate) fn tailwater(arguments: &[&str]) -> Command {
    let program = std::env::var("SERVE_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_tailwater").into());
    let mut command = tailwater_testkit::command(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

/// Wraps a command in a shell that sets a limit first, for example `ulimit -n 256`.
pub(crate) fn limited(limit: &str, command: &Command) -> Command {
    let mut shell = tailwater_testkit::command("sh");
    shell.args(["-c", &format!("{limit}; exec \"$0\" \"$@\"")]).arg(command.get_program()).args(command.get_args());
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    shell
}

/// Flags that serve clients on `port` with data in `data_dir`.
pub(crate) fn serve_flags(port: u16, data_dir: &Path) -> Vec<String> {
    let url = format!("http://127.0.0.1:{port}");
    let peer = format!("http://127.0.0.1:{}", free_port());
    vec![
        "serve".into(),
        format!("--data-dir={}", data_dir.display()),
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
    ]
}

/// A serving process; killed when dropped.
pub(crate) struct Server {
    node: Node,
    pub(crate) port: u16,
    pub(crate) metrics_port: u16,
    pub(crate) arguments: Vec<String>,
    _own: Option<TempDir>,
}

impl Server {
    /// Starts a server in a new temporary directory.
    pub(crate) fn start(flags: &[&str]) -> Self {
        let own = tempfile::tempdir().unwrap();
        let mut server = Self::start_in(own.path(), flags);
        server._own = Some(own);
        server
    }

    /// Starts a non-member node, without a data directory or peer URL.
    pub(crate) fn start_bare(flags: &[&str]) -> Self {
        let own = tempfile::tempdir().unwrap();
        let port = free_port();
        let url = format!("http://127.0.0.1:{port}");
        let mut arguments =
            vec!["serve".into(), format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}")];
        arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
        let mut server = Self::spawn(port, own.path().join("log"), &arguments);
        server.wait_ready();
        server._own = Some(own);
        server
    }

    /// Starts a server with its data in `home`/data.
    pub(crate) fn start_in(home: &Path, flags: &[&str]) -> Self {
        let port = free_port();
        let mut arguments = serve_flags(port, &home.join("data"));
        arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
        let mut server = Self::spawn(port, home.join("log"), &arguments);
        server.wait_ready();
        server
    }

    /// Starts a process that will serve clients on `port`, without waiting for it to be ready.
    pub(crate) fn spawn(port: u16, log: PathBuf, arguments: &[String]) -> Self {
        Self::spawn_limited("true", port, log, arguments)
    }

    /// Like `spawn`, but runs the process from a shell that sets a limit first.
    pub(crate) fn spawn_limited(limit: &str, port: u16, log: PathBuf, arguments: &[String]) -> Self {
        let metrics_port = free_port();
        let mut command = limited(limit, &tailwater(&arguments.iter().map(String::as_str).collect::<Vec<_>>()));
        command.arg(format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"));
        let node = Node::started(command, log).unwrap();
        Self { node, port, metrics_port, arguments: arguments.to_vec(), _own: None }
    }

    /// Starts a new process with the same arguments. The old process must have exited.
    pub(crate) fn again(&self, log: PathBuf) -> Self {
        Self::spawn(self.port, log, &self.arguments)
    }

    /// Waits until the server is ready. A member says so only after it has committed an entry, so there is a leader.
    pub(crate) fn wait_ready(&mut self) {
        self.wait_for(READY);
    }

    /// Waits until the log contains `text`.
    pub(crate) fn wait_for(&mut self, text: &str) {
        self.node.wait_for_log(text).unwrap();
    }

    pub(crate) fn log(&self) -> String {
        self.node.log()
    }

    pub(crate) async fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://127.0.0.1:{}", self.port)).unwrap().connect().await.unwrap()
    }

    pub(crate) async fn kv(&self) -> pb::kv_client::KvClient<Channel> {
        pb::kv_client::KvClient::new(self.channel().await)
    }

    /// Runs a command against this server. Returns its output, or its errors if it fails.
    pub(crate) fn command(&self, line: &str) -> Result<String, String> {
        command(&format!("{line} --endpoints=127.0.0.1:{}", self.port))
    }

    /// Runs a command, and returns the revision in its answer.
    pub(crate) fn revision_of(&self, line: &str) -> i64 {
        let answer: serde_json::Value =
            serde_json::from_str(&self.command(&format!("{line} -w json")).unwrap()).unwrap();
        answer["header"]["revision"].as_i64().unwrap()
    }

    /// Writes to `key` until the store is past `revision`, and compacts there.
    pub(crate) fn compact_past(&self, revision: i64, key: &str) {
        let written = std::iter::repeat_with(|| self.revision_of(&format!("put {key} v"))).find(|it| *it > revision);
        self.command(&format!("compact {}", written.unwrap())).unwrap();
    }

    /// Whether a watch of `prefix` from `start` goes on, rather than being cancelled as compacted.
    pub(crate) fn resumes(&self, prefix: &str, start: i64) -> bool {
        let (key, range_end) = KeyRange::prefixed(prefix.to_owned().into()).to_etcd();
        let create = pb::WatchCreateRequest { key, range_end, start_revision: start, ..Default::default() };
        let requests =
            [RequestUnion::CreateRequest(create), RequestUnion::ProgressRequest(pb::WatchProgressRequest {})];
        let requests = futures_util::stream::iter(requests.map(|it| pb::WatchRequest { request_union: Some(it) }));
        let watch = async {
            let mut client = pb::watch_client::WatchClient::new(self.channel().await);
            let mut responses = client.watch(requests).await.unwrap().into_inner();
            assert!(responses.message().await.unwrap().unwrap().created);
            responses.message().await.unwrap().unwrap()
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let response = runtime.block_on(async { tokio::time::timeout(PATIENCE, watch).await }).unwrap();
        assert!(response.events.is_empty() && response.canceled == (response.compact_revision > start), "{response:?}");
        !response.canceled
    }

    /// Sends a signal, named as for kill(1).
    pub(crate) fn signal(&self, name: &str) {
        self.node.signal(name).unwrap();
    }

    /// Resets `VmHWM` to the present resident memory.
    pub(crate) fn forget_peak_memory(&self) {
        std::fs::write(format!("/proc/{}/clear_refs", self.node.id().unwrap()), "5").unwrap();
    }

    /// Waits for the process to exit.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        self.node.wait_for_exit().unwrap()
    }

    /// Returns a value from `/proc/<pid>/status` in bytes, such as `VmRSS`.
    pub(crate) fn memory_bytes(&self, name: &str) -> u64 {
        self.node.memory_bytes(name).unwrap()
    }

    /// Returns the name and nice value of each thread (field 19 of stat in proc(5)).
    pub(crate) fn threads(&self) -> Vec<(String, i32)> {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.node.id().unwrap())).unwrap();
        // A thread may exit during the scan.
        let stats = tasks.filter_map(|task| std::fs::read_to_string(task.unwrap().path().join("stat")).ok());
        let thread = |stat: String| {
            let (name, rest) = stat.split_once('(').unwrap().1.rsplit_once(") ").unwrap();
            (name.to_owned(), rest.split(' ').nth(16).unwrap().parse().unwrap())
        };
        stats.map(thread).collect()
    }

    /// Returns how often the running threads have gone to sleep.
    pub(crate) fn wake_ups(&self) -> u32 {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.node.id().unwrap())).unwrap();
        let statuses = tasks.filter_map(|task| std::fs::read_to_string(task.unwrap().path().join("status")).ok());
        let count = |status: String| {
            let line = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            line.unwrap().trim().parse::<u32>().unwrap()
        };
        statuses.map(count).sum()
    }

    /// The value of a metric whose line begins with `prefix`.
    pub(crate) fn metric(&self, prefix: &str) -> f64 {
        self.find_metric(prefix).unwrap_or_else(|| panic!("no {prefix} in the metrics"))
    }

    /// Like `metric`, but returns `None` if the metric is missing. Some metrics are reported only once a second, so
    /// they may not exist yet.
    pub(crate) fn find_metric(&self, prefix: &str) -> Option<f64> {
        let text = get(self.port, "/metrics").body;
        let line = text.lines().find(|line| line.starts_with(prefix))?;
        Some(line.rsplit(' ').next().unwrap().parse().unwrap())
    }
}

/// Runs a command to completion and returns its exit code and stderr.
pub(crate) fn outcome(mut command: Command) -> (Option<i32>, String) {
    let mut child = Process::spawn(&mut command).unwrap();
    let mut errors = child.stderr.take().unwrap();
    let status = child.wait_for_exit().unwrap();
    let mut text = String::new();
    errors.read_to_string(&mut text).unwrap();
    (status.code(), text)
}

/// An HTTP response.
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// The header lines, with names in lower case.
    pub(crate) head: String,
    pub(crate) body: String,
}

impl Answer {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

pub(crate) fn get(port: u16, path: &str) -> Answer {
    request(port, "GET", path, "")
}

/// Sends one HTTP/1.1 request on a new connection. `headers` must consist of complete lines.
pub(crate) fn request(port: u16, method: &str, path: &str, headers: &str) -> Answer {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    write!(stream, "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let (first, rest) = head.split_once("\r\n").unwrap();
    let status = first.split(' ').nth(1).unwrap().parse().unwrap();
    Answer { status, head: rest.replace("\r\n", "\n"), body: body.to_owned() }
}

/// Runs a command line that is split at spaces. Returns its output, or its errors if it fails.
pub(crate) fn command(line: &str) -> Result<String, String> {
    let output = tailwater(&line.split(' ').collect::<Vec<_>>()).stdout(Stdio::piped()).output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}
