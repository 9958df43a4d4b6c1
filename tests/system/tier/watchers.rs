//! Controls the Go program in `watchers/`, which runs resuming watchers with etcd's official client.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tailwater_testkit::async_command;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};

/// Timeout for the program's replies. Its internal timeouts are shorter.
const ANSWER_SECONDS_MAX: u64 = 300;

/// The result of comparing all watchers' events with the log.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) watchers: u64,
    pub(crate) log: u64,
    pub(crate) events: u64,
    /// Number of times that a watcher resumed on another replica.
    pub(crate) moves: u64,
    missed: u64,
    duplicate: u64,
    out_of_order: u64,
    different: u64,
    broken: u64,
    ended: u64,
    #[expect(dead_code, reason = "shown when the check fails")]
    examples: Vec<String>,
}

impl Verdict {
    /// Fails if there was any violation.
    ///
    /// # Errors
    /// The first violations.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let wrong = self.missed + self.duplicate + self.out_of_order + self.different + self.broken + self.ended;
        anyhow::ensure!(wrong == 0, "{self:#?}");
        Ok(())
    }
}

/// How long each watcher of a drained replica was interrupted.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Interruption {
    pub(crate) watchers: usize,
    /// The interruptions, in ascending order.
    pub(crate) milliseconds: Vec<u64>,
    /// Number of watchers that still hadn't received anything when the measurement ended.
    pub(crate) silent: usize,
}

/// The number of watchers, and the keys that they watch.
#[derive(Clone, Debug)]
pub(crate) struct Amount {
    pub(crate) watchers: usize,
    pub(crate) clients: usize,
    pub(crate) prefix: &'static str,
    pub(crate) groups: u64,
    /// The start revision.
    pub(crate) from: i64,
}

/// The running program.
pub(crate) struct Watchers {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Watchers {
    /// Starts `program` against `endpoints`, and returns once every watch is created. `log` lists the endpoints to read
    /// the final log from.
    ///
    /// # Errors
    /// When the watches can't be created.
    pub(crate) async fn start(
        program: &Path,
        endpoints: &[String],
        log: &[String],
        amount: &Amount,
    ) -> anyhow::Result<Self> {
        let mut child = async_command(program)
            .arg(format!("-endpoints={}", endpoints.join(",")))
            .arg(format!("-log={}", log.join(",")))
            .arg(format!("-watchers={}", amount.watchers))
            .arg(format!("-clients={}", amount.clients))
            .arg(format!("-prefix={}", amount.prefix))
            .arg(format!("-groups={}", amount.groups))
            .arg(format!("-from={}", amount.from))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let input = child.stdin.take().context("piped")?;
        let output = BufReader::new(child.stdout.take().context("piped")?).lines();
        let mut watchers = Self { child, input, output };
        let first = watchers.line().await?;
        anyhow::ensure!(first == "ready", "the watchers say {first:?}");
        Ok(watchers)
    }

    /// Starts measuring the interruption of the watchers that `member` serves.
    ///
    /// # Errors
    /// When the program has ended.
    pub(crate) async fn judge(&mut self, member: u64) -> anyhow::Result<()> {
        self.say(&format!("drain {member}")).await
    }

    /// Ends the measurement that [`Watchers::judge`] started, and returns it.
    ///
    /// # Errors
    /// When the program has ended.
    pub(crate) async fn settled(&mut self) -> anyhow::Result<Interruption> {
        self.say("settled").await?;
        self.answer().await
    }

    /// Waits until all watchers reach the final `revision`, then compares their events with the log.
    ///
    /// # Errors
    /// When the log can't be read.
    pub(crate) async fn finish(mut self, revision: i64) -> anyhow::Result<Verdict> {
        self.say(&format!("finish {revision}")).await?;
        let verdict = self.answer().await?;
        self.child.wait().await?;
        Ok(verdict)
    }

    async fn say(&mut self, line: &str) -> anyhow::Result<()> {
        self.input.write_all(format!("{line}\n").as_bytes()).await.context("the watchers have ended")
    }

    async fn answer<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        let line = self.line().await?;
        serde_json::from_str(&line).with_context(|| format!("the watchers say {line:?}"))
    }

    async fn line(&mut self) -> anyhow::Result<String> {
        let next = tokio::time::timeout(Duration::from_secs(ANSWER_SECONDS_MAX), self.output.next_line()).await;
        next.context("the watchers say nothing")??.context("the watchers have ended")
    }
}
