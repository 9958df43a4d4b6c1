//! Queries the upstreams to find the cluster that a fanout or gateway belongs to. See `choice` for the rule.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tailwater_config::Config;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_transport::{
    Backoff, DescribeClient, DescribeFailed, LinkConfig, NO_CREDENTIAL, check_release, fetch_report,
};
use tokio::task::JoinSet;

mod choice;
mod local_urls;
mod moved;
mod stranger;

pub(crate) use choice::Found;
use choice::{Answer, Places, TwoClusters, Verdict, judge, known, place};
pub(crate) use local_urls::LocalUrls;
pub(crate) use moved::{Contact, OwnCluster};

/// Timeout for a query to an upstream.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The longest delay between rounds of queries.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Interval between log lines while waiting.
pub(crate) const TELL_INTERVAL: Duration = Duration::from_secs(3);

/// The nodes in `--upstream`.
#[derive(Clone, Debug)]
pub(crate) struct Upstream {
    pub(crate) urls: Vec<String>,
    pub(crate) link: LinkConfig,
    /// Interval for rechecking which cluster the upstreams belong to. It is longer than the time a relay takes to
    /// notice that its cluster is gone.
    period: Duration,
}

impl Upstream {
    pub(crate) fn new(config: &Config) -> Self {
        Self { urls: config.upstream.clone(), link: config.link(), period: config.election_timeout() * 5 }
    }

    /// Polls all upstreams until their responses identify the cluster they belong to.
    ///
    /// # Errors
    /// Fails if the upstreams that respond belong to two different clusters, or if one in the cluster is too old.
    pub(crate) async fn find(&self, health: &Health) -> anyhow::Result<Found> {
        let mut backoff = Backoff::new(self.link.backoff.0, PAUSE_MAX);
        let mut told: Option<Instant> = None;
        loop {
            let is_told = told.is_some_and(|told| told.elapsed() < TELL_INTERVAL);
            let answers = self.ask().await;
            health.report(Condition::Refused, refusal(&answers));
            // To limit DNS lookups, resolve host names only when a waiting message is logged.
            let verdict = self.judge(&answers, |verdict| matches!(verdict, Verdict::Doubtful(_)) && !is_told).await?;
            match verdict {
                Verdict::Clear(mut found) => {
                    let nodes = answers.iter().flatten().map(|answer| &answer.node);
                    nodes
                        .filter(|node| node.cluster_id == found.cluster_id)
                        .try_for_each(|node| check_release(&node.name, &node.version))?;
                    self.replace_local_urls(&mut found, &answers).await;
                    tracing::info!(
                        cluster_id = format!("{:x}", found.cluster_id),
                        members = found.members.len(),
                        sources = found.urls.join(","),
                        "found the cluster"
                    );
                    return Ok(found);
                }
                verdict if !is_told => {
                    told = Some(Instant::now());
                    let summary = format!("waiting for an upstream: {}", self.obstacle(&verdict, &answers));
                    health.report(Condition::NoUpstream, Some(Specifics::default().summary(summary)));
                    self.tell_waiting(&verdict, &answers);
                }
                Verdict::Silent | Verdict::Doubtful(_) => {}
            }
            backoff.wait().await;
        }
    }

    async fn replace_local_urls(&self, found: &mut Found, answers: &[Answer]) {
        let client = DescribeClient::new(&self.link);
        for (url, answer) in self.urls.iter().zip(answers) {
            if let Some(answer) = answer.as_ref().ok().filter(|answer| answer.node.cluster_id == found.cluster_id) {
                found.local_urls.note(url, answer, &client).await;
            }
        }
        found.local_urls.replace_in(&mut found.members);
    }

    /// Evaluates the responses. If `needs_names` returns true for the verdict, resolves all host names and evaluates
    /// the responses again.
    async fn judge(&self, answers: &[Answer], needs_names: impl Fn(&Verdict) -> bool) -> Result<Verdict, TwoClusters> {
        let verdict = judge(&self.urls, answers, &Places::new())?;
        if !needs_names(&verdict) {
            return Ok(verdict);
        }
        judge(&self.urls, answers, &self.places(answers).await)
    }

    /// Queries all upstreams concurrently. The responses are in the same order as the URLs.
    async fn ask(&self) -> Vec<Answer> {
        let mut asked = JoinSet::new();
        for (at, url) in self.urls.iter().cloned().enumerate() {
            let link = self.link.clone();
            asked.spawn(async move {
                let answer = fetch_report(&url, 0, TIMEOUT, &link).await;
                (at, answer.map_err(|error| error.to_string()))
            });
        }
        let mut answers = vec![Err("no answer".to_owned()); self.urls.len()];
        while let Some(answered) = asked.join_next().await {
            if let Ok((at, answer)) = answered {
                answers[at] = answer;
            }
        }
        answers
    }

    /// Resolves the host names of all upstreams and of the nodes that they report.
    async fn places(&self, answers: &[Answer]) -> Places {
        let urls = self.urls.iter().chain(answers.iter().flat_map(known));
        let mut asked = JoinSet::new();
        for place in urls.map(|url| place(url)).collect::<BTreeSet<_>>() {
            asked.spawn(async move {
                let found =
                    tokio::time::timeout(tailwater_tls::LOOKUP_MAX, tokio::net::lookup_host(place.clone())).await;
                let found = found.ok().and_then(Result::ok).map(Iterator::collect).unwrap_or_default();
                (place, found)
            });
        }
        let mut places = Places::new();
        while let Some(found) = asked.join_next().await {
            places.extend(found);
        }
        places
    }

    /// Says why the node waits, in words that anyone may see. The errors themselves may name files.
    fn obstacle(&self, verdict: &Verdict, answers: &[Answer]) -> String {
        if let Verdict::Doubtful(found) = verdict {
            return format!(
                "{} in --upstream may belong to another cluster, and doesn't answer",
                found.unknown.join(",")
            );
        }
        if refusal(answers).is_some() {
            return "they refuse this node".into();
        }
        let mistakes = self.urls.iter().map(|url| DescribeFailed::ClientUrl(url.clone()).to_string());
        let mut mistakes = mistakes.zip(answers).filter(|(mistake, answer)| answer.as_ref().err() == Some(mistake));
        mistakes.next().map_or_else(|| format!("can't connect to {}", self.urls.join(",")), |(mistake, _)| mistake)
    }

    fn tell_waiting(&self, verdict: &Verdict, answers: &[Answer]) {
        if let Verdict::Doubtful(found) = verdict {
            tracing::warn!(
                addresses = found.unknown.join(","),
                cluster_id = format!("{:x}", found.cluster_id),
                "waiting: these addresses in --upstream don't answer, and the cluster that answers at the others doesn't know them. \
                 They may belong to another cluster. Start their nodes, or remove the addresses"
            );
            return;
        }
        let reasons: Vec<&str> =
            answers.iter().filter_map(|answer| answer.as_ref().err().map(String::as_str)).collect();
        tracing::warn!(
            upstream = self.urls.join(","),
            reasons = reasons.join("; "),
            "waiting for an upstream to answer"
        );
    }
}

/// Describes the refusal if no upstream has answered, and one wants a credential. Anyone can get its text.
fn refusal(answers: &[Answer]) -> Option<Specifics> {
    let errors: Vec<_> = answers.iter().map(|answer| answer.as_ref().err()).collect::<Option<_>>()?;
    let text = errors.into_iter().find(|error| error.starts_with(NO_CREDENTIAL))?;
    Some(Specifics::default().detail(text.trim_start_matches("tailwater: ")).answer(text))
}
