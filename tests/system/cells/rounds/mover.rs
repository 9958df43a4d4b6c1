//! Moves one folder from cell to cell, as an operator does who repeats the command until it succeeds.

use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tailwater_testkit::{PATIENCE, async_command};
use tailwater_tests::{Kind, program};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::layout::{MOVED, Span};
use super::record::Move;
use super::round::{RETRY_PAUSE, Round};

/// The folder begins in the cell b. These targets take it in both directions between any two cells.
const TARGETS: [&str; 6] = ["home", "c", "b", "c", "home", "b"];

pub(super) struct Mover {
    pub(super) round: Arc<Round>,
    /// The URLs of the gateways.
    pub(super) endpoints: Vec<String>,
    pub(super) random: StdRng,
    /// The number of moves in earlier rounds.
    pub(super) earlier: usize,
    /// Set once a command has passed its checks.
    pub(super) has_begun: watch::Sender<bool>,
}

impl Mover {
    /// Makes one move after another until it is stopped, and at least one.
    pub(super) async fn run(mut self, is_stopped: watch::Receiver<bool>) -> anyhow::Result<()> {
        let key = self.round.keys.quiet_and_moved().to_owned();
        let mut moves = 0;
        while moves == 0 || !*is_stopped.borrow() {
            let target = TARGETS[(self.earlier + moves) % TARGETS.len()];
            let before = self.round.read(0, &Span::key(&key)).await?;
            let call = self.round.now();
            if self.random.random_bool(0.25) {
                self.begin_and_cancel(target).await?;
            }
            self.complete(target).await?;
            let after = self.round.read(0, &Span::key(&key)).await?;
            self.round.record().moves.push(Move { call, revision: after.revision });
            let has_moved = after.found.get(&key).is_some_and(|it| it.modified > before.found[&key].modified);
            ensure!(has_moved, "a move to {target} must raise the mod revision, but {before:?} became {after:?}");
            moves += 1;
        }
        Ok(())
    }

    /// Kills the command at a random time, and cancels its move. That may come too late, or fail.
    async fn begin_and_cancel(&mut self, target: &str) -> anyhow::Result<()> {
        let delay = Duration::from_millis(self.random.random_range(0..1000));
        drop(timeout(delay, self.command(&["--prefix", MOVED, "--to", target])).await);
        self.command(&["--cancel"]).await?;
        Ok(())
    }

    async fn complete(&mut self, target: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let output = self.command(&["--prefix", MOVED, "--to", target]).await?;
            if output.status.success() {
                return Ok(());
            }
            let error = String::from_utf8_lossy(&output.stderr);
            eprintln!("at {:?}, the move to {target} failed: {}", self.round.now(), error.trim());
            ensure!(Instant::now() < deadline, "the move to {target} failed for {PATIENCE:?}");
            sleep(RETRY_PAUSE * 4).await;
        }
    }

    async fn command(&mut self, words: &[&str]) -> anyhow::Result<Output> {
        let endpoint = self.endpoints.choose(&mut self.random).unwrap();
        let mut command = async_command(program(Kind::Tailwater)?);
        command.args(["cells", "move", "--endpoints", endpoint]).args(words).kill_on_drop(true);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let output = async {
            while let Some(line) = lines.next_line().await? {
                if line.starts_with("Moving.") {
                    self.has_begun.send_replace(true);
                }
            }
            child.wait_with_output().await
        };
        Ok(timeout(PATIENCE, output).await.with_context(|| format!("`cells move` with {words:?} didn't end"))??)
    }
}
