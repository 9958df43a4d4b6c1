//! etcd's flags for distributed tracing.

use std::path::PathBuf;

use clap::{ArgAction, Args};

/// Which calls are traced, and where their spans go.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct TraceFlags {
    /// Send a span for each sampled gRPC call to an OpenTelemetry collector
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) enable_distributed_tracing: bool,
    /// Host and port of the collector (OTLP over gRPC); put https:// before them for TLS
    #[arg(long, default_value = "localhost:4317")]
    pub(crate) distributed_tracing_address: String,
    /// Service name in the spans; use the same one on all nodes
    #[arg(long, default_value = "etcd")]
    pub(crate) distributed_tracing_service_name: String,
    /// Instance ID in the spans; use a different one on each node
    #[arg(long, default_value = "")]
    pub(crate) distributed_tracing_instance_id: String,
    /// Calls to sample per million; a client that sends a trace context decides for its own calls
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(crate) distributed_tracing_sampling_rate: i64,
    /// Put keys into the spans
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) distributed_tracing_keys: bool,
    /// CA certificates for verifying the collector [default: the system's]
    #[arg(long)]
    pub(crate) distributed_tracing_ca_file: Option<PathBuf>,
}
