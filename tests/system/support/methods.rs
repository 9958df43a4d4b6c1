//! The methods that clients call, from the descriptors of the proto files.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor, ServiceDescriptor};

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(tailwater_api::DESCRIPTORS).expect("the build has written it"));

const SERVICES: [&str; 9] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3electionpb.Election",
    "v3lockpb.Lock",
    "grpc.health.v1.Health",
];

/// The packages whose services only the peer port has.
const PEER_PACKAGES: [&str; 3] = ["tailwater.peer.v1", "tailwater.tail.v1", "tailwater.write.v1"];

/// A gRPC method.
#[derive(Clone, Debug)]
pub struct Method {
    /// `/package.Service/Method`.
    pub path: String,
    /// The request type.
    pub input: MessageDescriptor,
    /// The response type.
    pub output: MessageDescriptor,
    /// Whether the client sends a stream.
    pub client_streams: bool,
    /// Whether the server answers with a stream.
    pub server_streams: bool,
}

impl Method {
    /// Whether the call may block indefinitely.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        let waits = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign", "/v3electionpb.Election/Resign"];
        self.client_streams || self.server_streams || waits.contains(&self.path.as_str())
    }
}

/// All methods that clients call.
///
/// # Panics
/// When the descriptors lack a service, which the build prevents.
#[must_use]
pub fn methods() -> Vec<Method> {
    methods_of(SERVICES.iter().map(|name| POOL.get_service_by_name(name).expect("a service of the proto files")))
}

/// Like [`methods`], with Tailwater's own services. A new service is included unless its package is the peer port's.
#[must_use]
pub fn client_port_methods() -> Vec<Method> {
    methods_of(POOL.services().filter(|service| !PEER_PACKAGES.contains(&service.package_name())))
}

fn methods_of(services: impl Iterator<Item = ServiceDescriptor>) -> Vec<Method> {
    let method = |method: MethodDescriptor| Method {
        path: format!("/{}/{}", method.parent_service().full_name(), method.name()),
        input: method.input(),
        output: method.output(),
        client_streams: method.is_client_streaming(),
        server_streams: method.is_server_streaming(),
    };
    services.flat_map(|service| service.methods().map(method).collect::<Vec<_>>()).collect()
}

/// Finds a method by its path.
pub(crate) fn find(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    POOL.get_service_by_name(service)?.methods().find(|method| method.name() == name)
}
