//! etcdctl's connection settings, for commands outside of this crate.

use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use tailwater_client::{Builder, Client};
use tailwater_tls::TlsConfig;

use crate::failure;
use crate::flags::Flags;
use crate::settings::{FLAGS, Settings, asks_for_tls, is_overridden, variable};

/// A cluster's endpoints and credentials.
#[derive(Clone)]
pub struct Connection {
    settings: Settings,
    has_command_timeout: bool,
}

impl Connection {
    /// Reads etcdctl's global flags from `arguments`. If `takes_variables` is set, flags that weren't given are taken
    /// from the `ETCDCTL_*` variables. Prompts for the password if it is missing.
    ///
    /// # Errors
    /// Fails if a setting is invalid or unusable.
    pub fn new(arguments: &[String], takes_variables: bool) -> Result<Self, String> {
        let arguments: Vec<_> = arguments.iter().map(|argument| argument.clone().into_bytes()).collect();
        let (given, _) = Flags::read(&FLAGS.iter().collect::<Vec<_>>(), &arguments)?;
        let flags = if takes_variables { with_variables(&given) } else { given };
        let settings = Settings::of(&flags).map_err(|failure| failure.text().to_owned())?;
        Ok(Self { settings, has_command_timeout: flags.is_given("command-timeout") })
    }

    /// Returns a copy of these settings with different endpoints.
    #[must_use]
    pub fn at(&self, endpoints: &str) -> Self {
        let mut other = self.clone();
        other.settings.endpoints = endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect();
        other
    }

    /// The endpoints, as they were given.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.settings.endpoints
    }

    /// Returns the endpoints, each with its scheme.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.endpoints().iter().map(|endpoint| self.settings.url(endpoint)).collect()
    }

    /// Returns the TLS settings.
    #[must_use]
    pub fn tls(&self) -> TlsConfig {
        self.settings.tls_config()
    }

    /// The username and password.
    #[must_use]
    pub fn login(&self) -> Option<&(String, String)> {
        self.settings.user.as_ref()
    }

    /// The command timeout, if one was given.
    #[must_use]
    pub fn command_timeout(&self) -> Option<Duration> {
        self.has_command_timeout.then_some(self.settings.command_timeout)
    }

    /// Configures a client. Each call times out after the command timeout if one was given, and otherwise after
    /// `timeout`.
    #[must_use]
    pub fn builder(&self, timeout: Duration) -> Builder {
        let timeout = if self.has_command_timeout { self.settings.command_timeout } else { timeout };
        let builder = self.settings.builder(self.endpoints()).request_timeout(timeout);
        // Disable the client-side size limit, so that only the server limits value sizes.
        builder.unseen_retry(Duration::ZERO).request_bytes_max(usize::MAX)
    }
}

/// Whether the `ETCDCTL_*` variables name a TLS file, or ask for TLS otherwise.
#[must_use]
pub fn variables_ask_for_tls() -> bool {
    let (none, _) = Flags::read(&FLAGS.iter().collect::<Vec<_>>(), &[]).expect("no argument can be wrong");
    asks_for_tls(&with_variables(&none))
}

fn with_variables(given: &Flags) -> Flags {
    let mut flags = given.clone();
    for flag in FLAGS.iter().filter(|flag| flag.name != "write-out" && !is_overridden(flag, given)) {
        if let Some(value) = std::env::var_os(variable(flag)).filter(|value| !value.is_empty()) {
            flags.set(flag, value.as_bytes());
        }
    }
    flags
}

/// Returns the endpoints and a client, configured from etcdctl's global flags in `arguments` and the `ETCDCTL_*`
/// variables. A flag overrides a variable, and the command timeout applies to each call. Prompts for a missing
/// password.
///
/// # Errors
/// Fails if a setting is invalid or unusable.
pub fn connect(arguments: &[String]) -> Result<(Vec<String>, Client), String> {
    let connection = Connection::new(arguments, true)?;
    let client = connection.builder(connection.settings.command_timeout).build();
    Ok((connection.settings.endpoints, client.map_err(|error| failure::reason(&error))?))
}
