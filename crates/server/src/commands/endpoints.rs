//! Lets commands call Tailwater's own gRPC methods.

use std::error::Error as _;
use std::time::Duration;

use anyhow::{anyhow, bail};
use prost::Message;
use tailwater_api::errors::{AUTH_FAILED, DETACHED, NO_LEADER, PERMISSION_DENIED, USER_EMPTY};
use tailwater_api::origin::is_unanswered;
use tailwater_client::{Client, Error};
use tailwater_ctl::Connection;
use tokio::time::{Instant, sleep};

use super::connection::reason;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to keep retrying when a cluster stops responding. Long enough to cover elections and restarts.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A cluster's endpoints. Calls go to the same endpoint until it fails.
pub(super) struct Endpoints {
    connection: Connection,
    /// The first URL is the one in use.
    urls: Vec<String>,
    /// Advice for the user if an endpoint doesn't implement the method.
    remedy: &'static str,
    /// The client for the first URL, once it has logged in.
    client: Option<Client>,
    /// When the cluster last responded.
    heard: Option<Instant>,
    silence_max: Duration,
}

/// Why a call failed permanently.
#[derive(Debug, thiserror::Error)]
pub(super) enum AskError {
    #[error(
        "{url} doesn't support this command: it is an etcd server, an older Tailwater release, a gateway in front of \
         either, or a peer URL; {remedy}"
    )]
    UnknownMethod { url: String, remedy: &'static str },
    #[error("{url}: {USER_EMPTY}; auth is enabled, so add --user or --cert")]
    NoUser { url: String },
    #[error("{url}: {error}; the change may or may not have been made")]
    UnknownOutcome { url: String, error: CallError },
    #[error("{url}: {error}")]
    Failed { url: String, error: CallError },
}

/// Why a single attempt failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    /// The request was never sent, so it had no effect.
    #[error("{0}")]
    Unsent(String),
    /// The server didn't respond, although a proxy may have.
    #[error("{0}")]
    Unanswered(String),
    #[error("{text}")]
    Status { code: tonic::Code, text: String },
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        match &error {
            Error::Call { status, .. } if status.source().is_none() && !is_unanswered(status) => {
                Self::Status { code: status.code(), text: status.message().to_owned() }
            }
            Error::Call { .. } | Error::Timeout { .. } if !error.is_never_sent() => Self::Unanswered(reason(&error)),
            _ => Self::Unsent(reason(&error)),
        }
    }
}

/// Whether a call may reach the cluster more than once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeat {
    Never,
    Harmless,
}

impl AskError {
    /// Whether a server rejected the user name or password.
    pub(super) fn is_about_login(error: &anyhow::Error) -> bool {
        Self::refusal(error).is_some_and(|text| [USER_EMPTY, AUTH_FAILED, PERMISSION_DENIED].contains(&text))
    }

    /// Returns the server's error message, if `error` means that the server rejected the call.
    pub(super) fn refusal(error: &anyhow::Error) -> Option<&str> {
        match error.downcast_ref::<Self>()? {
            Self::NoUser { .. } => Some(USER_EMPTY),
            Self::Failed { error: CallError::Status { text, .. }, .. } => Some(text),
            Self::UnknownMethod { .. } | Self::UnknownOutcome { .. } | Self::Failed { .. } => None,
        }
    }
}

impl Endpoints {
    pub(super) fn new(connection: &Connection, remedy: &'static str) -> Self {
        let urls = connection.urls();
        Self { connection: connection.clone(), urls, remedy, client: None, heard: None, silence_max: SILENCE_MAX }
    }

    /// Shortens the retry period so that it only covers an election. Meant for commands that can give up without
    /// leaving work half done.
    pub(super) fn impatient(self) -> Self {
        Self { silence_max: SILENCE_MAX / 12, ..self }
    }

    /// Makes a call, and retries it while the cluster is unavailable.
    ///
    /// # Errors
    /// Fails if the call is rejected, or no endpoint responds.
    pub(super) async fn ask<A: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> anyhow::Result<A> {
        self.call(path, request, Repeat::Harmless).await
    }

    /// Like [`Endpoints::ask`], but retries only if the call certainly had no effect.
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
            // If there is no client yet, the login failed and the call itself was never sent.
            let may_have_effect = self.client.is_some() && !had_no_effect(&error);
            match &error {
                CallError::Status { code, .. } if *code == tonic::Code::Unimplemented => {
                    bail!(AskError::UnknownMethod { url, remedy: self.remedy })
                }
                CallError::Status { text, .. } if text == USER_EMPTY => bail!(AskError::NoUser { url }),
                CallError::Status { text, .. } if has_tried_all && text.contains(DETACHED) => {
                    bail!(AskError::Failed { url, error })
                }
                CallError::Status { code, .. } if *code != tonic::Code::Unavailable => {
                    bail!(AskError::Failed { url, error })
                }
                _ if repeat == Repeat::Never && may_have_effect => bail!(AskError::UnknownOutcome { url, error }),
                // The cluster is reachable, but has no leader.
                CallError::Status { .. } => drop(self.heard.get_or_insert_with(Instant::now)),
                CallError::Unsent(_) | CallError::Unanswered(_) => {}
            }
            if self.heard.map_or(has_tried_all, |heard| heard.elapsed() > self.silence_max) {
                bail!(AskError::Failed { url, error });
            }
            self.client = None;
            self.urls.rotate_left(1);
            sleep(RETRY_PAUSE).await;
        }
        Err(anyhow!("no endpoint responded"))
    }

    async fn ask_first<A: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let client = match &self.client {
            Some(client) => client,
            None => {
                let client = self.connection.at(&self.urls[0]).builder(CALL_TIMEOUT).build()?;
                client.log_in().await?;
                self.client.insert(client)
            }
        };
        let answer = client.call_encoded(path, request.encode_to_vec().into()).await?;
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
