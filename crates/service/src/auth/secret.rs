//! The secret that signs simple tokens.

use tailwater_api::write::{self, command::Command};
use tailwater_model::Position;
use tailwater_plane::{Plane, Proposal};
use tailwater_rpc::status::Fault;

/// Size of the secret that signs tokens.
const SECRET_BYTES: usize = 32;
/// Maximum attempts per login. A login is retried if users or roles change while the password is being verified.
pub(crate) const LOGINS_MAX: usize = 8;

/// Proposes a secret for signing tokens, and returns a position at which the auth state has a secret. A state that was
/// restored with auth enabled has none, so the first login creates it.
pub(crate) async fn choose_secret(write_plane: &dyn Plane) -> Result<Position, Fault> {
    let secret = write::AuthTokenSecret { token_secret: new_secret() };
    Ok(write_plane.propose(Proposal::internal(Command::AuthTokenSecret(secret))).await?.position)
}

pub(crate) fn new_secret() -> bytes::Bytes {
    rand::random::<[u8; SECRET_BYTES]>().to_vec().into()
}
