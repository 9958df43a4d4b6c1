//! Calls to Tailwater's own methods, for commands whose calls are safe to repeat.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use prost::Message;
use tailwater_mirror::{CallError, Connection, Dialer as _, GrpcDialer};
use tokio::time::{Instant, sleep, timeout};

use crate::flags::ConnectFlags;

/// What an error says of a node that doesn't know a method.
pub(super) const UNKNOWN_METHOD: &str = "is an etcd or an older Tailwater, or a peer URL";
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
        for tries in 1.. {
            let error = match self.ask_first(path, request).await {
                Ok(answer) => {
                    self.heard = Some(Instant::now());
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let url = &self.urls[0];
            match error {
                CallError::Status { code, .. } if code == tonic::Code::Unimplemented as i32 => {
                    bail!("{url} {UNKNOWN_METHOD}; {}", self.remedy)
                }
                _ if error.to_string().ends_with(tailwater_api::errors::USER_EMPTY) => {
                    bail!("{url}: {error}; auth is enabled, so add --user or --cert")
                }
                _ if tries >= self.urls.len() && error.to_string().contains(tailwater_api::errors::DETACHED) => {
                    bail!("{url}: {error}")
                }
                CallError::Status { code, .. } if code != tonic::Code::Unavailable as i32 => bail!("{url}: {error}"),
                // The cluster is there, but has no leader.
                CallError::Status { .. } => drop(self.heard.get_or_insert_with(Instant::now)),
                CallError::Unsent(_) | CallError::Unanswered(_) => {}
            }
            if self.heard.map_or(tries >= self.urls.len(), |heard| heard.elapsed() > self.silence_max) {
                bail!("{url}: {error}");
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
