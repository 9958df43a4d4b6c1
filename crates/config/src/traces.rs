//! Validates the flags for distributed tracing.

use tailwater_tls::{ClientTls, Target, TlsConfig, with_scheme};
use tonic::transport::Endpoint;

use crate::flags::TraceFlags;

/// The sampling rate at which every call is traced.
pub const MILLION: u32 = 1_000_000;

/// The validated tracing flags.
#[derive(Clone, Debug)]
pub struct TraceConfig {
    /// Where spans are sent. Its scheme is always `http`, because our connector handles TLS.
    pub collector: Endpoint,
    /// The address that the connector dials.
    pub target: Target,
    /// What the connector trusts.
    pub tls: ClientTls,
    /// Whether spans name the keys of their calls.
    pub has_keys: bool,
    /// The service that the spans belong to.
    pub service_name: String,
    /// Tells this node from others of that service.
    pub instance_id: String,
    /// How many calls without a `traceparent` header are sampled.
    pub samples_per_million: u32,
}

impl TraceConfig {
    /// Returns `None` if tracing is off.
    ///
    /// # Errors
    /// Fails if a tracing flag is invalid. The message names the flag.
    pub(crate) fn from_flags(flags: &TraceFlags) -> Result<Option<Self>, String> {
        if !flags.enable_distributed_tracing {
            return Ok(None);
        }
        let address = &flags.distributed_tracing_address;
        let rate = flags.distributed_tracing_sampling_rate;
        let samples_per_million = u32::try_from(rate)
            .ok()
            .filter(|rate| *rate <= MILLION)
            .ok_or_else(|| format!("--distributed-tracing-sampling-rate ({rate}) must be between 0 and {MILLION}"))?;
        let url = with_scheme(address.strip_prefix("dns:///").unwrap_or(address), false);
        // Our connector handles TLS, so tonic must not see the https scheme.
        let collector = Endpoint::from_shared(url.replacen("https://", "http://", 1)).ok();
        let (collector, target) = collector
            .filter(|endpoint| endpoint.uri().port().is_some())
            .zip(Target::of(&url))
            .ok_or_else(|| format!("--distributed-tracing-address: {address:?} must have the form host:port"))?;
        let trusted_ca_file = flags.distributed_tracing_ca_file.clone();
        if trusted_ca_file.is_some() && !target.is_secure() {
            return Err(
                "--distributed-tracing-ca-file requires a --distributed-tracing-address that begins with https://"
                    .into(),
            );
        }
        Ok(Some(Self {
            collector,
            target,
            tls: ClientTls::new(TlsConfig { trusted_ca_file, ..TlsConfig::default() }),
            has_keys: flags.distributed_tracing_keys,
            service_name: flags.distributed_tracing_service_name.clone(),
            instance_id: flags.distributed_tracing_instance_id.clone(),
            samples_per_million,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_flags_are_named() {
        let error = |address: &str, rate| {
            let flags = TraceFlags {
                enable_distributed_tracing: true,
                distributed_tracing_address: address.into(),
                distributed_tracing_sampling_rate: rate,
                ..TraceFlags::default()
            };
            TraceConfig::from_flags(&flags).err().unwrap_or_default()
        };
        for address in
            ["collector:4317", "[::1]:4317", "https://collector:4317", "http://collector:4317", "dns:///collector:4317"]
        {
            assert_eq!(error(address, 1_000_000), "");
        }
        for address in ["", "collector", "ftp://collector:4317", "a b:1"] {
            assert!(error(address, 0).starts_with("--distributed-tracing-address"), "{address}");
        }
        for rate in [-1, 1_000_001] {
            assert!(error("collector:4317", rate).starts_with("--distributed-tracing-sampling-rate"));
        }
    }
}
