//! Says for each path of the peer port who may use it.

use http::Request;

use crate::tail::OUTLINE;

const DESCRIBE: &str = "/tailwater.tail.v1.Tail/Describe";

/// Who may use a path while the port is guarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Anyone. A member needs these before it is registered, and etcd serves their like to anyone too.
    Open,
    /// Callers with a credential. A member that can't know yet whether auth is on lets others in, since it learns that
    /// from these very calls.
    Raft,
    /// Like `Raft`, but the service gets the refusal and sends it, so that it can tell a removed member of its removal.
    RaftGreeting,
    /// Callers with a credential.
    Closed,
}

const PATHS: &[(&str, Access)] = &[
    ("/version", Access::Open),
    ("/members", Access::Open),
    ("/raft/probing", Access::Open),
    ("/tailwater.peer.v1.Founding/Ask", Access::Open),
    // The leader admits only the empty disk that answers at a registered URL, and sends the caller no data.
    ("/tailwater.peer.v1.Healing/Claim", Access::Open),
    ("/tailwater.peer.v1.Comparison/Compare", Access::RaftGreeting),
    // A sender could forge entries, or announce its own address and receive them.
    ("/tailwater.peer.v1.Peer/Exchange", Access::Raft),
    ("/tailwater.write.v1.WritePlane/Exchange", Access::Closed),
    ("/tailwater.tail.v1.Tail/Follow", Access::Closed),
    ("/tailwater.tail.v1.Tail/Transfer", Access::Closed),
    ("/tailwater.tail.v1.Tail/History", Access::Closed),
    ("/tailwater.tail.v1.Tail/Copy", Access::Closed),
    ("/tailwater.tail.v1.Tail/Hash", Access::Closed),
    ("/tailwater.tail.v1.Tail/Snapshot", Access::Closed),
    // A description has key prefixes, and secrets with which a caller can act as any user on the client port.
    (DESCRIBE, Access::Closed),
    ("/tailwater.tail.v1.Tail/Maintain", Access::Closed),
    ("/tailwater.tail.v1.Tail/Vouch", Access::Closed),
];

impl Access {
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        let path = request.uri().path();
        if path == DESCRIBE && request.headers().contains_key(OUTLINE) {
            return Self::Open;
        }
        listed(path).unwrap_or(Self::Closed)
    }
}

fn listed(path: &str) -> Option<Access> {
    PATHS.iter().find(|(listed, _)| *listed == path).map(|(_, access)| *access)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ON_THE_CLIENT_PORT: [&str; 4] = ["Cells", "Repairs", "Mirror", "Tenants"];

    #[test]
    fn each_of_our_methods_is_classed() {
        let pool = prost_reflect::DescriptorPool::decode(tailwater_api::DESCRIPTORS).expect("descriptors");
        let ours = pool.services().filter(|service| service.package_name().starts_with("tailwater."));
        let mut count = 0;
        for service in ours.filter(|service| !ON_THE_CLIENT_PORT.contains(&service.name())) {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                assert!(listed(&path).is_some(), "add {path} to PATHS");
                count += 1;
            }
        }
        assert_eq!(count, PATHS.iter().filter(|(path, _)| path.starts_with("/tailwater.")).count());
    }

    #[test]
    fn only_a_description_is_opened_by_asking_for_an_outline() {
        let access = |path| Access::of(&Request::post(path).header(OUTLINE, "1").body(()).expect("a request"));
        assert_eq!(access(DESCRIBE), Access::Open);
        assert_eq!(access("/tailwater.tail.v1.Tail/Copy"), Access::Closed);
        assert_eq!(access("/tailwater.tail.v1.Tail/Later"), Access::Closed);
    }
}
