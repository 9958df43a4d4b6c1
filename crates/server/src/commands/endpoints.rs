//! Calls to Tailwater's own methods, for commands.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use prost::Message;
use tailwater_api::errors::{DETACHED, NO_LEADER, USER_EMPTY};
use tailwater_mirror::{CallError, Connection, Dialer as _, GrpcDialer};
use tokio::time::{Instant, sleep, timeout};

use crate::flags::ConnectFlags;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the cluster may be silent once it has answered. This covers elections and restarts.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The endpoints of a cluster, of which one is used until it fails.
pub(super) struct Endpoints {
    dialer: GrpcDialer,
    /// The first URL is the one in use.
    urls: Vec<String>,
    /// What to do if an endpoint doesn't know the method.
    remedy: &'static str,
    connection: Option<Arc<dyn Connection>>,
    /// When the cluster last answered.
    heard: Option<Instant>,
    silence_max: Duration,
}

/// Why a call has failed for good.
#[derive(Debug, thiserror::Error)]
pub(super) enum AskError {
    #[error("{url} is an etcd or an older Tailwater, or a peer URL; {remedy}")]
    UnknownMethod { url: String, remedy: &'static str },
    #[error("{url}: {USER_EMPTY}; auth is enabled, so add --user or --cert")]
    NoUser { url: String },
    #[error("{url}: {error}; the change may have been made or not")]
    UnknownOutcome { url: String, error: CallError },
    #[error("{url}: {error}")]
    Failed { url: String, error: CallError },
}

/// Whether a call may reach the cluster more than once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeat {
    Never,
    Harmless,
}

impl AskError {
    /// Returns the message with which a server has refused the call, if `error` is such a refusal.
    pub(super) fn refusal(error: &anyhow::Error) -> Option<&str> {
        match error.downcast_ref::<Self>()? {
            Self::NoUser { .. } => Some(USER_EMPTY),
            Self::Failed { error: CallError::Status { text, .. }, .. } => Some(text),
            Self::UnknownMethod { .. } | Self::UnknownOutcome { .. } | Self::Failed { .. } => None,
        }
    }
}

impl Endpoints {
    /// # Errors
    /// Fails if the login is incomplete.
    pub(super) fn new(endpoints: &str, connect: &ConnectFlags, remedy: &'static str) -> anyhow::Result<Self> {
        let dialer = GrpcDialer::new(connect.tls()).with_login(connect.login()?);
        Ok(Self {
            dialer,
            urls: connect.urls(endpoints),
            remedy,
            connection: None,
            heard: None,
            silence_max: SILENCE_MAX,
        })
    }

    /// Waits only for an election, for a command that leaves nothing half done.
    pub(super) fn impatient(self) -> Self {
        Self { silence_max: SILENCE_MAX / 12, ..self }
    }

    /// Makes a call, and repeats it while the cluster is unavailable.
    ///
    /// # Errors
    /// Fails if the call is refused, or no endpoint answers.
    pub(super) async fn ask<A: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> anyhow::Result<A> {
        self.call(path, request, Repeat::Harmless).await
    }

    /// Like [`Endpoints::ask`], but repeats the call only on proof that it had no effect.
    ///
    /// # Errors
    /// Also fails if the outcome is unknown.
    pub(super) async fn ask_once<A: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> anyhow::Result<A> {
        self.call(path, request, Repeat::Never).await
    }

    async fn call<A: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
        repeat: Repeat,
    ) -> anyhow::Result<A> {
        for tries in 1.. {
            let error = match self.ask_first(path, request).await {
                Ok(answer) => {
                    self.heard = Some(Instant::now());
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let url = self.urls[0].clone();
            let has_tried_all = tries >= self.urls.len();
            // Without a connection, it was the login that failed.
            let may_have_effect = self.connection.is_some() && !had_no_effect(&error);
            match &error {
                CallError::Status { code, .. } if *code == tonic::Code::Unimplemented as i32 => {
                    bail!(AskError::UnknownMethod { url, remedy: self.remedy })
                }
                CallError::Status { text, .. } if text == USER_EMPTY => bail!(AskError::NoUser { url }),
                CallError::Status { text, .. } if has_tried_all && text.contains(DETACHED) => {
                    bail!(AskError::Failed { url, error })
                }
                CallError::Status { code, .. } if *code != tonic::Code::Unavailable as i32 => {
                    bail!(AskError::Failed { url, error })
                }
                _ if repeat == Repeat::Never && may_have_effect => bail!(AskError::UnknownOutcome { url, error }),
                // The cluster is there, but has no leader.
                CallError::Status { .. } => drop(self.heard.get_or_insert_with(Instant::now)),
                CallError::Unsent(_) | CallError::Unanswered(_) => {}
            }
            if self.heard.map_or(has_tried_all, |heard| heard.elapsed() > self.silence_max) {
                bail!(AskError::Failed { url, error });
            }
            self.connection = None;
            self.urls.rotate_left(1);
            sleep(RETRY_PAUSE).await;
        }
        Err(anyhow!("no endpoint answers"))
    }

    async fn ask_first<A: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let silent = |_| CallError::Unanswered("no answer".into());
        let connection = match &self.connection {
            Some(connection) => connection,
            None => self.connection.insert(self.dialer.dial(&self.urls[0]).await?),
        };
        let answer =
            timeout(CALL_TIMEOUT, connection.unary(path, request.encode_to_vec().into())).await.map_err(silent)??;
        A::decode(answer).map_err(|error| CallError::Unanswered(error.to_string()))
    }
}

fn had_no_effect(error: &CallError) -> bool {
    match error {
        CallError::Unsent(_) => true,
        CallError::Unanswered(_) => false,
        CallError::Status { text, .. } => text == NO_LEADER || text.contains(DETACHED),
    }
}

#[cfg(test)]
mod tests;
