//! The secret that a replica uses to recognize calls that another node has forwarded.

use std::fmt;

use bytes::Bytes;

/// A random per-process secret. It is only sent over peer ports, so anyone who knows it must be a node. It is empty if a
/// node has told none.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ForwardingSecret(pub Bytes);

/// Keeps the secret out of logs.
impl fmt::Debug for ForwardingSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ForwardingSecret").finish_non_exhaustive()
    }
}
