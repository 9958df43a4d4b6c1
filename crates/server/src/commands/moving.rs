//! `tailwater move`: asks a mirror's leader to run a job, and prints the job's progress. The command is stateless, so
//! it can be interrupted and rerun at any time.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::Args;
use tailwater_api::errors::{ETCD_PREFIX, WARNING_PREFIX};
use tailwater_api::mirror::{Action, Job, MoveRequest, MoveResponse, Outcome, Phase};
use tailwater_config::urls;
use tailwater_ctl::Connection;
use tailwater_report::cluster_status::{Asking, Door, ask_all};
use tailwater_text::without_controls;
use tailwater_tls::ClientTls;
use tailwater_transport::LinkConfig;
use tokio::signal::ctrl_c;
use tokio::time::{sleep, timeout};

use super::connection::{self, Purpose};
use super::endpoints::{AskError, Endpoints};
use super::question;
use crate::commands::connection::flags::ClusterFlags;
use crate::commands::print::refuse;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of times to run a job that keeps being interrupted.
const TRIES_MAX: usize = 5;
/// After this many ignored requests, assume that the leader doesn't support the action.
const IGNORED_MAX: usize = 10;
/// How long `--status` and Ctrl-C wait for the leader.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The exit status after SIGINT.
const INTERRUPTED: u8 = 130;

/// Flags of `tailwater move`.
#[derive(Clone, Debug, Args)]
pub(crate) struct MoveFlags {
    /// Only check the move, or after a move the undo: obstacles, clients of the etcd, sizes, the expected pause and the standby's rate
    #[arg(long, group = "action")]
    plan: bool,
    /// Hand the writes to the standby, and mirror it
    #[arg(long, group = "action")]
    undo: bool,
    /// Give up the way back: stop feeding the standby and checking the old etcd
    #[arg(long, group = "action")]
    finish: bool,
    /// Only show the phase, a running job and any problems
    #[arg(long, group = "action")]
    status: bool,
    /// Stop the running job, unless writes are changing sides already
    #[arg(long, group = "action")]
    cancel: bool,
    /// Stop feeding the standby, and forget it
    #[arg(long, group = "action")]
    drop_standby: bool,
    /// Copy the etcd at --follow-etcd although it is another cluster; the mirror keeps a snapshot of its old data
    #[arg(long, group = "action")]
    accept_new_etcd: bool,
    /// Go on despite warnings. Otherwise the command asks, or fails without a terminal
    #[arg(long, short)]
    yes: bool,
    /// Client URLs of an etcd that was restored from a recent snapshot; from now on it repeats every write, as the way back
    #[arg(long, value_name = "URLS", conflicts_with_all = ["finish", "status", "cancel", "drop_standby", "accept_new_etcd"])]
    standby: Option<String>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Runs the command.
pub(crate) fn run(flags: &MoveFlags) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
        let ended = runtime.block_on(steer(flags));
        // Don't wait for a prompt that may still be blocked on input.
        runtime.shutdown_background();
        ended
    });
    ended.unwrap_or_else(|error| refuse(&format!("{error:#}")))
}

impl MoveFlags {
    fn action(&self) -> Action {
        let chosen = [
            (self.plan, Action::Plan),
            (self.undo, Action::Undo),
            (self.finish, Action::Finish),
            (self.status, Action::Show),
            (self.cancel, Action::Cancel),
            (self.drop_standby, Action::DropStandby),
            (self.accept_new_etcd, Action::AcceptNewEtcd),
        ];
        chosen.into_iter().find(|(is_set, _)| *is_set).map_or(Action::Move, |(_, action)| action)
    }
}

async fn steer(flags: &MoveFlags) -> anyhow::Result<ExitCode> {
    let standby_urls = flags.standby.as_deref().map(|standby| urls::parse("standby", standby)).transpose();
    let standby_urls = standby_urls.map_err(anyhow::Error::msg)?.unwrap_or_default();
    let connection = connection::open(&flags.cluster, Purpose::Change).await?;
    let cluster = Endpoints::new(&connection, "set --endpoints to the client URLs of the mirror");
    let mut leader = Leader { cluster, job_id: 0, has_answered: false };
    let ended = match flags.action() {
        Action::Show => leader.show().await,
        Action::Cancel => leader.cancel().await,
        _ => tokio::select! {
            biased;
            ended = leader.perform(flags, standby_urls) => ended,
            Ok(()) = ctrl_c() => return Ok(leader.interrupt().await),
        },
    };
    if let Err(error) = &ended
        && !leader.has_answered
        && let Some(text) = ask_status_pages(&connection).await
    {
        print(&text);
        // Until it is ready, a mirror closes connections without giving a reason.
        let is_refused = AskError::refusal(error).is_some_and(|text| text.starts_with(ETCD_PREFIX));
        ensure!(is_refused, "the mirror isn't ready for this command");
    }
    ended.map(|()| ExitCode::SUCCESS)
}

/// A client for a mirror's leader.
struct Leader {
    cluster: Endpoints,
    /// The ID of the last job that this command requested; 0 if it hasn't requested one.
    job_id: u64,
    has_answered: bool,
}

impl Leader {
    async fn ask(&mut self, action: Action, standby_urls: &[String]) -> anyhow::Result<MoveResponse> {
        let request = MoveRequest { action: action as i32, standby_urls: standby_urls.to_vec(), job_id: self.job_id };
        let report: MoveResponse = self.cluster.ask("/tailwater.mirror.v1.Mirror/Move", &request).await?;
        self.has_answered = true;
        ensure!(
            phase(&report) != Phase::None,
            "this cluster is not a mirror; a mirror must be created with --follow-etcd"
        );
        Ok(report)
    }

    async fn show(&mut self) -> anyhow::Result<()> {
        let Ok(report) = timeout(ANSWER_MAX, self.ask(Action::Show, &[])).await else {
            bail!("the mirror's leader is not responding; see `tailwater status`")
        };
        let report = report?;
        print_state(&report, &[]);
        ensure!(report.problems.is_empty(), "the mirror reported one or more problems; see the output above");
        Ok(())
    }

    async fn perform(&mut self, flags: &MoveFlags, standby_urls: Vec<String>) -> anyhow::Result<()> {
        if [Action::Move, Action::Undo, Action::Finish].contains(&flags.action()) && !flags.yes {
            self.confirm(flags.action()).await?;
        }
        let (report, job) = self.complete(flags.action(), &standby_urls, true).await?;
        print_state(&report, &job.reasons);
        check_outcome(&job)
    }

    /// Looks for warnings, and fails unless `action` may go on.
    async fn confirm(&mut self, action: Action) -> anyhow::Result<()> {
        let (report, found) = self.complete(Action::FindClients, &[], false).await?;
        let changes_nothing = match phase(&report) {
            Phase::Finished => true,
            Phase::Moved => action == Action::Move,
            Phase::Copying | Phase::Following => action != Action::Move,
            _ => false,
        };
        if changes_nothing {
            return Ok(());
        }
        // A search that has failed proves nothing.
        check_outcome(&found).inspect_err(|_| print_state(&report, &found.reasons))?;
        let warnings: Vec<_> = found.lines.iter().filter(|line| line.starts_with(WARNING_PREFIX)).collect();
        if warnings.is_empty() {
            return Ok(());
        }
        warnings.iter().try_for_each(|line| question::show(&format!("{line}\n")))?;
        question::confirm("Continue anyway?", Some("Remove its cause, such as a client of the etcd")).await
    }

    /// Runs a job, and runs it again if it is interrupted.
    async fn complete(
        &mut self,
        action: Action,
        standby_urls: &[String],
        prints: bool,
    ) -> anyhow::Result<(MoveResponse, Job)> {
        for _ in 1..TRIES_MAX {
            let (report, job) = self.follow(action, standby_urls, prints).await?;
            if job.outcome() != Outcome::Interrupted {
                return Ok((report, job));
            }
            print(&format!("Trying again: {}.", job.reasons.join(" ")));
        }
        self.follow(action, standby_urls, prints).await
    }

    /// Repeats a request until its job has ended. If `prints` is set, prints each new line. A new leader restarts the
    /// job.
    async fn follow(
        &mut self,
        action: Action,
        standby_urls: &[String],
        prints: bool,
    ) -> anyhow::Result<(MoveResponse, Job)> {
        self.job_id = rand::random_range(1..=u64::MAX);
        let mut printed = Vec::new();
        let mut ignored = 0;
        loop {
            let report = self.ask(action, standby_urls).await?;
            let lines = match report.job.clone() {
                Some(job) if job.id == self.job_id => job.lines,
                _ if phase(&report) == Phase::Finished => {
                    ensure!(action != Action::Undo, "the move is finished, and can't be undone");
                    return Ok((report, Job::default()));
                }
                Some(job) if job.outcome() == Outcome::Running => vec!["Waiting for another job to end.".to_owned()],
                _ if ignored >= IGNORED_MAX => {
                    let reasons = vec!["The mirror's leader can't do this. Upgrade the members first.".to_owned()];
                    return Ok((report, Job { outcome: Outcome::Blocked as i32, reasons, ..Job::default() }));
                }
                _ => {
                    ignored += 1;
                    Vec::new()
                }
            };
            for line in lines.iter().filter(|line| prints && !printed.contains(*line)) {
                print(line);
            }
            printed = lines;
            if let Some(job) =
                report.job.clone().filter(|job| job.id == self.job_id && job.outcome() != Outcome::Running)
            {
                return Ok((report, job));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Cancels this command's job, or the running job if the command has none. Waits for the job to end, and reports
    /// the outcome.
    async fn cancel(&mut self) -> anyhow::Result<()> {
        if self.job_id == 0 {
            let report = self.ask(Action::Show, &[]).await?;
            let Some(job) = report.job.as_ref().filter(|job| job.outcome() == Outcome::Running) else {
                print(&format!("No job is running. {}", report.summary));
                return Ok(());
            };
            self.job_id = job.id;
        }
        loop {
            let report = self.ask(Action::Cancel, &[]).await?;
            match report.job.as_ref().filter(|job| job.id == self.job_id).map(|job| (job.outcome(), job.action())) {
                Some((Outcome::Running, _)) => sleep(POLL_INTERVAL).await,
                Some((Outcome::Done, action)) if ![Action::Plan, Action::FindClients].contains(&action) => {
                    bail!("too late to cancel: the operation has already completed. {}", report.summary)
                }
                _ => {
                    print(&format!("The job has ended. {}", report.summary));
                    return Ok(());
                }
            }
        }
    }

    async fn interrupt(&mut self) -> ExitCode {
        print("Cancelling the job.");
        let cancelled = tokio::select! {
            cancelled = timeout(ANSWER_MAX, self.cancel()) => cancelled.ok(),
            Ok(()) = ctrl_c() => None,
        };
        match cancelled {
            Some(Ok(())) => {}
            Some(Err(error)) => print(&format!("The job wasn't cancelled ({error:#}). See `tailwater move --status`.")),
            None => print("The leader may still be running the job. See `tailwater move --status`."),
        }
        INTERRUPTED.into()
    }
}

fn check_outcome(job: &Job) -> anyhow::Result<()> {
    match job.outcome() {
        Outcome::Blocked => bail!("{}", job.reasons.join(" ")),
        Outcome::Interrupted => bail!("gave up after {TRIES_MAX} attempts: {}", job.reasons.join(" ")),
        _ => Ok(()),
    }
}

/// Fetches the members' state from their HTTP status pages, which work even if there is no leader or the etcd hasn't
/// been copied yet.
async fn ask_status_pages(connection: &Connection) -> Option<String> {
    let link = LinkConfig::for_client_urls(ClientTls::new(connection.tls()));
    let patience = Duration::from_secs(1);
    let asking = Asking {
        clients: link.clone(),
        peers: link,
        prefers_peers: false,
        patience,
        patience_in_all: 2 * patience,
        nodes_max: 32,
    };
    let doors = connection.urls().into_iter().map(|url| vec![Door::Client(url)]).collect();
    Some(ask_all(doors, None, Vec::new(), &asking).await.mirror).filter(|text| !text.is_empty())
}

fn phase(report: &MoveResponse) -> Phase {
    report.state.as_ref().map_or(Phase::None, |state| state.phase())
}

/// Prints the summary, and any problems that aren't already listed in `reasons`.
fn print_state(report: &MoveResponse, reasons: &[String]) {
    print(&report.summary);
    for problem in report.problems.iter().filter(|problem| !reasons.contains(problem)) {
        print(problem);
    }
}

/// Prints a line from the server. The job continues even if nobody reads the output.
fn print(line: &str) {
    use std::io::Write as _;
    writeln!(std::io::stdout(), "{}", without_controls(line, &[])).ok();
}
