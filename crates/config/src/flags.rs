//! Flags for `tailwater serve`. They use etcd's names where possible.

mod archive;
mod audit;
mod discovery;
mod follow;
mod given;
pub(crate) mod guards;
mod serve;
mod tls;
mod traces;
mod units;

use clap::{Args, FromArgMatches};

pub use self::archive::StoreFlags;
pub use self::discovery::DiscoveryFlags;
pub use self::follow::FollowFlags;
pub use self::given::Given;
pub use self::serve::Flags;
pub use self::serve::REPORTED_VERSION;
pub use self::tls::TlsFlags;
pub use self::tls::host_names;
pub(crate) use self::traces::TraceFlags;

/// Parses the arguments as `tailwater serve` flags, ignoring the environment.
///
/// # Errors
/// Fails if the arguments are invalid.
pub fn serve_flags(arguments: &[String]) -> Result<Flags, String> {
    let command = Flags::augment_args(clap::Command::new("serve").args_override_self(true));
    let line = std::iter::once("serve".to_owned()).chain(arguments.iter().cloned());
    let matches = command.try_get_matches_from(line).map_err(|error| error.to_string())?;
    Flags::from_arg_matches(&matches).map_err(|error| error.to_string())
}

/// Returns the names of all `tailwater serve` flags.
pub fn names() -> Vec<String> {
    described().into_iter().map(|(name, _)| name).collect()
}

/// Returns the name and help text of each `tailwater serve` flag.
pub(crate) fn described() -> Vec<(String, String)> {
    let command = Flags::augment_args(clap::Command::new("serve"));
    let described = command.get_arguments().filter_map(|argument| {
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        Some((argument.get_long()?.to_owned(), help))
    });
    described.collect()
}

/// Whether a `tailwater serve` flag can be given without a value.
pub(crate) fn is_switch(name: &str) -> bool {
    let command = Flags::augment_args(clap::Command::new("serve"));
    let mut arguments = command.get_arguments();
    arguments.any(|argument| argument.get_long() == Some(name) && argument.is_require_equals_set())
}
