//! Sends a request that any node can answer to one node after another.

use tailwater_transport::{Directory, HashFailed};

/// Returns the first successful response from the nodes in the directory. If this node follows a relay, the relay is
/// tried first: it forwards requests, and may be the only reachable node.
///
/// # Errors
/// Returns the first error for which `is_final` is true, or else the last error.
pub(crate) async fn ask<A, F: Future<Output = Result<A, HashFailed>>>(
    directory: &Directory,
    question: impl Fn(String) -> F,
    is_final: impl Fn(&HashFailed) -> bool,
) -> Result<A, HashFailed> {
    let mut failed = HashFailed::Silent;
    for url in directory.members().into_iter().rev().flat_map(|node| node.peer_urls) {
        match question(url).await {
            Ok(answer) => return Ok(answer),
            Err(error) if is_final(&error) => return Err(error),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}
