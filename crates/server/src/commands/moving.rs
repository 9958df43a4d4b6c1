//! `tailwater move`: asks the leader of a mirror for a job, and prints its progress. The command holds no state, so it
//! can be interrupted and run again at any time.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use tailwater_api::mirror::{Action, Job, MoveRequest, MoveResponse, Outcome, Phase};
use tailwater_ctl::without_controls;
use tokio::time::sleep;

use super::endpoints::Endpoints;
use crate::config::check_urls;
use crate::flags::{ConnectFlags, refuse};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of tries of a job that is interrupted.
const TRIES_MAX: usize = 5;

/// Flags of `tailwater move`.
#[derive(Clone, Debug, Args)]
pub(crate) struct MoveFlags {
    /// Only check the next move or undo: obstacles, sizes, the expected pause and the standby's rate
    #[arg(long, group = "action")]
    plan: bool,
    /// Hand the writes to the standby, and mirror it
    #[arg(long, group = "action")]
    undo: bool,
    /// Give up the way back: stop feeding the standby and checking the old etcd
    #[arg(long, group = "action")]
    finish: bool,
    /// Only show the phase and any problems
    #[arg(long, group = "action")]
    status: bool,
    /// Client URLs of an etcd that was restored from a recent snapshot; from now on it repeats every write, as the way back
    #[arg(long, value_name = "URLS", conflicts_with_all = ["finish", "status"])]
    standby: Option<String>,
    /// Client URLs of this cluster (not of the etcd), separated by commas
    #[arg(long, default_value = "127.0.0.1:2379")]
    endpoints: String,
    #[command(flatten)]
    connect: ConnectFlags,
}

/// Runs the command.
pub(crate) fn run(flags: &MoveFlags) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(steer(flags))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => refuse(&format!("{error:#}")),
    }
}

impl MoveFlags {
    fn action(&self) -> Action {
        let chosen = [
            (self.plan, Action::Plan),
            (self.undo, Action::Undo),
            (self.finish, Action::Finish),
            (self.status, Action::Show),
        ];
        chosen.into_iter().find(|(is_set, _)| *is_set).map_or(Action::Move, |(_, action)| action)
    }
}

async fn steer(flags: &MoveFlags) -> anyhow::Result<()> {
    let standby_urls = flags.standby.as_deref().map(|urls| check_urls("standby", urls)).transpose();
    let standby_urls = standby_urls.map_err(anyhow::Error::msg)?.unwrap_or_default();
    let mut cluster =
        Endpoints::new(&flags.endpoints, &flags.connect, "give --endpoints the client URLs of the mirror")?;
    let mut request = MoveRequest { action: flags.action() as i32, standby_urls, job_id: 0 };
    for tries in 1.. {
        request.job_id = rand::random_range(1..=u64::MAX);
        let (report, job) = follow(&mut cluster, &request).await?;
        if job.outcome() == Outcome::Interrupted && tries < TRIES_MAX {
            print(&format!("Trying again: {}.", job.reasons.join(" ")));
            continue;
        }
        print(&report.summary);
        report.problems.iter().filter(|problem| !job.reasons.contains(problem)).for_each(|problem| print(problem));
        match job.outcome() {
            Outcome::Blocked => bail!("{}", job.reasons.join(" ")),
            Outcome::Interrupted => bail!("gave up after {tries} tries: {}", job.reasons.join(" ")),
            _ if flags.status && !report.problems.is_empty() => bail!("the mirror has a problem"),
            _ => break,
        }
    }
    Ok(())
}

/// Repeats the request until its job has ended, and prints each new line. A new leader starts the job again.
async fn follow(cluster: &mut Endpoints, request: &MoveRequest) -> anyhow::Result<(MoveResponse, Job)> {
    let mut printed = Vec::new();
    loop {
        let report: MoveResponse = cluster.ask("/tailwater.mirror.v1.Mirror/Move", request).await?;
        match report.state.as_ref().map_or(Phase::None, |state| state.phase()) {
            Phase::None => bail!("this cluster is not a mirror; it would have to be founded with --follow-etcd"),
            Phase::Finished if request.action() == Action::Undo => bail!("the move is finished, and can't be undone"),
            Phase::Finished => return Ok((report, Job::default())),
            _ if request.action() == Action::Show => return Ok((report, Job::default())),
            _ => {}
        }
        // Another operator's job comes first.
        if let Some(job) = report.job.clone().filter(|job| job.id == request.job_id) {
            job.lines.iter().filter(|line| !printed.contains(*line)).for_each(|line| print(line));
            printed.clone_from(&job.lines);
            if job.outcome() != Outcome::Running {
                return Ok((report, job));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Prints a line from the server. The job continues even if nobody reads the output.
fn print(line: &str) {
    use std::io::Write as _;
    writeln!(std::io::stdout(), "{}", without_controls(line, &[])).ok();
}
