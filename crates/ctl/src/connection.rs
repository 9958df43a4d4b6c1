//! etcdctl's connection settings, for commands outside of this crate.

use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use tailwater_client::Client;

use crate::failure;
use crate::flags::Flags;
use crate::settings::{FLAGS, Settings, variable};

/// Returns the endpoints and the client that etcdctl's global flags in `arguments` and the `ETCDCTL_*` variables
/// describe. A flag overrides a variable, and the command timeout applies to each call. Prompts for a missing password.
///
/// # Errors
/// Fails if a setting can't be used.
pub fn connect(arguments: &[String]) -> Result<(Vec<String>, Client), String> {
    let arguments: Vec<_> = arguments.iter().map(|argument| argument.clone().into_bytes()).collect();
    let (given, _) = Flags::read(&FLAGS.iter().collect::<Vec<_>>(), &arguments)?;
    let mut flags = given.clone();
    for flag in FLAGS.iter().filter(|flag| !given.is_given(flag.name)) {
        let applies = match flag.name {
            "discovery-srv" => !given.is_given("endpoints"),
            "password" => !given.text("user").contains(':'),
            "insecure-skip-tls-verify" => !given.is_given("cacert"),
            name => name != "write-out",
        };
        if let Some(value) = std::env::var_os(variable(flag)).filter(|value| applies && !value.is_empty()) {
            flags.set(flag, value.as_bytes());
        }
    }
    let settings = Settings::of(&flags).map_err(|failure| failure.text().to_owned())?;
    let builder = settings.builder(&settings.endpoints).request_timeout(settings.command_timeout);
    // Only the server limits the size of a value.
    let client = builder.unseen_retry(Duration::ZERO).request_bytes_max(usize::MAX).build();
    Ok((settings.endpoints, client.map_err(|error| failure::reason(&error))?))
}
