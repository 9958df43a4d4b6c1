//! The format level that a node announces in its calls to the tail's service. A gateway names no release, so this is
//! the only way to tell one that would misread moved keys.

use tailwater_state::machine::FORMAT_LEVEL;
use tonic::Request;

/// gRPC metadata on Follow, Transfer and Describe calls: the highest format level that the caller's program knows.
const LEVEL: &str = "tailwater-format-level";
/// The releases that don't send it.
const WITHOUT_LEVEL: &str = "0.2.0 or earlier";

/// Wraps a message in a request that announces this program's format level.
pub(super) fn announcing_level<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(LEVEL, FORMAT_LEVEL.into());
    request
}

/// Returns the caller's name and release if it is a node that announces no level. Running nodes name the cluster, and
/// commands such as `tailwater status` don't.
pub(super) fn caller_without_level<T>(request: &Request<T>, cluster_id: u64) -> Option<(String, &'static str)> {
    if cluster_id == 0 || request.metadata().contains_key(LEVEL) {
        return None;
    }
    let address = request.remote_addr().map(|remote| remote.ip().to_canonical());
    Some((address.map_or_else(|| "a node".into(), |address| format!("the node at {address}")), WITHOUT_LEVEL))
}
