//! Tells which calls a client can't simply resume on another connection.

use http::Request;

use crate::json::routes;
use crate::methods::Method;
use crate::sender::is_forwarded;

/// Whether a gRPC or JSON call may last for days, and its end would cost its client a place in a queue, or a lease.
#[must_use]
pub fn is_lasting<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    match Method::at(path).or_else(|| routes::find(path)) {
        Some(Method::Lock | Method::Campaign | Method::Observe) => true,
        // A gateway moves its clients' renewals to another connection by itself.
        Some(Method::LeaseKeepAlive) => !is_forwarded(request.headers()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_recognized_in_grpc_and_in_json() {
        let lasts = |path| is_lasting(&Request::post(path).body(()).expect("a valid path"));
        assert_eq!([Method::Lock.path(), "/v3/election/observe", "/v3beta/lease/keepalive"].map(lasts), [true; 3]);
        assert_eq!([Method::Watch.path(), "/v3/lock/unlock", "/metrics"].map(lasts), [false; 3]);
    }
}
