//! Delegates client authentication to a node that has the auth secrets.

use std::time::Duration;

use tailwater_api::tail as wire;
use tailwater_api::tail::delegated_auth_request::Shown as Wire;
use tailwater_model::Position;
use tailwater_state::{Authenticated, RedactedSecret, Shown};

use super::codec::{CodecError, PROTOCOL_VERSION};
use super::hash::HashFailed;
use super::uplink;
use crate::Channel;
use crate::LinkConfig;
use crate::endpoint::{Received, connect_once};

/// A connection to a node of this cluster, for checking credentials. Clones share it.
#[derive(Clone)]
pub struct LoginLink {
    channel: Channel,
    received: Received,
    cluster_id: u64,
    timeout: Duration,
    jwt: bool,
}

impl LoginLink {
    /// Connects to a peer URL. `timeout` applies to each call.
    ///
    /// # Errors
    /// Fails if the node is unreachable, belongs to another cluster, or can't check credentials.
    pub async fn open(url: &str, cluster_id: u64, timeout: Duration, link: &LinkConfig) -> Result<Self, HashFailed> {
        let (channel, received) = connect_once(url, &link.within(timeout)).await?;
        let link = Self { channel, received, cluster_id, timeout, jwt: false };
        // Credentials must not reach another cluster. A node checks the cluster ID first, so it belongs to ours if it
        // complains that they are missing.
        match link.call(Position(0), None).await {
            Err(HashFailed::Failed(status)) if status.code() == tonic::Code::InvalidArgument => Ok(link),
            answer => answer.map(|_| link),
        }
    }

    /// Makes the checks issue and verify JWTs with a member's key, instead of simple tokens.
    #[must_use]
    pub fn for_jwts(self) -> Self {
        Self { jwt: true, ..self }
    }

    /// Asks the node to authenticate a client against its state at `at` or later. Returns `None` if the user is unknown
    /// or the credentials are wrong.
    ///
    /// # Errors
    /// Fails if the node is unreachable, can't check the credentials, or doesn't respond in time.
    pub async fn check(&self, at: Position, shown: Shown) -> Result<Option<Authenticated>, HashFailed> {
        let shown = match shown {
            Shown::Password { name, password } => Wire::Login(wire::Login { name, password }),
            Shown::Token(token) => Wire::Token(token),
        };
        let answer = self.call(at, Some(shown)).await?;
        if answer.jwt != self.jwt {
            return Err(HashFailed::Failed(tonic::Status::unimplemented(
                "that node's release can't check JWTs for others",
            )));
        }
        authenticated_in(answer).map_err(|error| HashFailed::Failed(tonic::Status::internal(error.to_string())))
    }

    /// Resolves once the node has sent nothing for a whole `period`.
    pub async fn silent_for(&self, period: Duration) {
        loop {
            let before = self.received.bytes();
            tokio::time::sleep(period).await;
            if self.received.bytes() == before {
                return;
            }
        }
    }

    async fn call(&self, at: Position, shown: Option<Wire>) -> Result<wire::DelegatedAuthResponse, HashFailed> {
        let Self { cluster_id, jwt, .. } = *self;
        let request =
            wire::DelegatedAuthRequest { protocol_version: PROTOCOL_VERSION, cluster_id, position: at.0, shown, jwt };
        let mut client = uplink::client(self.channel.clone());
        let answer = tokio::time::timeout(self.timeout, client.vouch(request)).await.map_err(|_| HashFailed::Silent)?;
        Ok(answer.map_err(HashFailed::Failed)?.into_inner())
    }
}

fn authenticated_in(answer: wire::DelegatedAuthResponse) -> Result<Option<Authenticated>, CodecError> {
    let wire::DelegatedAuthResponse { user, token, redacted_secret, .. } = answer;
    if user.is_empty() {
        return Ok(None);
    }
    let redacted_secret = RedactedSecret::try_from(&redacted_secret[..]).map_err(|_| CodecError::Missing("mark"))?;
    Ok(Some(Authenticated { user, token, redacted_secret }))
}

pub(super) fn authenticated_out(authenticated: Option<Authenticated>) -> wire::DelegatedAuthResponse {
    let answer = |Authenticated { user, token, redacted_secret }| wire::DelegatedAuthResponse {
        user,
        token,
        redacted_secret: redacted_secret.to_vec().into(),
        jwt: false,
    };
    authenticated.map(answer).unwrap_or_default()
}

/// Returns `None` if the request has no credentials, or if their type is only supported by a newer version.
pub(super) fn shown_in(shown: Option<Wire>) -> Option<Shown> {
    Some(match shown? {
        Wire::Login(wire::Login { name, password }) => Shown::Password { name, password },
        Wire::Token(token) => Shown::Token(token),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_survives_the_wire() {
        let authenticated = Authenticated { user: "u".into(), token: "t".into(), redacted_secret: [7; 32] };
        for answer in [None, Some(authenticated)] {
            assert_eq!(authenticated_in(authenticated_out(answer.clone())).expect("its own"), answer);
        }
        let cut = wire::DelegatedAuthResponse { user: "u".into(), ..Default::default() };
        assert!(authenticated_in(cut).is_err());
    }
}
