//! Feeds arbitrary input to the flag, environment variable and configuration file parsers. Used by the fuzz targets and
//! by the tests that replay earlier findings.

use std::time::Duration;

use tailwater_config::etcd_name::{self, Asked, config_file};
use tailwater_config::{flags, urls};
use tailwater_text::duration;

/// Parses `text` as a duration and as a URL. Returns whether either succeeded.
///
/// # Panics
/// Panics if a value changes when it is formatted and parsed again.
#[must_use]
pub fn value(text: &str) -> bool {
    let found = duration::parse(text);
    if let Ok(found) = found
        && found <= Duration::from_secs(1 << 20)
    {
        // The parser uses floating point, so it is not exact to the nanosecond.
        let again = duration::parse(&format!("{}ns", found.as_nanos())).expect("whole nanoseconds");
        assert!(again.abs_diff(found) <= Duration::from_micros(1), "{text:?}: {found:?}, then {again:?}");
    }
    let authority = urls::authority(text);
    if let Some((is_secure, authority)) = authority {
        let scheme = if is_secure { "https" } else { "http" };
        assert_eq!(format!("{scheme}://{authority}"), text, "a URL is scheme, host and port");
    }
    found.is_ok() || authority.is_some()
}

/// Parses `text` as a configuration file. Returns whether it sets any flags.
#[must_use]
pub fn config_file(text: &str) -> bool {
    config_file::read(text).is_ok_and(|found| !found.flags.is_empty())
}

/// Parses an etcd command line and returns whether it would start a server. `text` has three sections, separated by
/// blank lines: arguments (one per line), environment variables (`NAME=VALUE`), and the configuration file.
#[must_use]
pub fn command_line(text: &str) -> bool {
    let mut parts = text.splitn(3, "\n\n");
    let arguments: Vec<String> = parts.next().unwrap_or_default().lines().map(str::to_owned).collect();
    let variables = parts.next().unwrap_or_default().lines();
    let variables: Vec<(String, String)> =
        variables.filter_map(|line| line.split_once('=')).map(|(name, value)| (name.into(), value.into())).collect();
    let file = parts.next().unwrap_or_default();
    let asked = etcd_name::read(&arguments, &variables, |_| Ok(file.as_bytes().to_vec()));
    let Asked::Serve(line, _) = asked else { return false };
    // The translated flags may be rejected, but parsing them must not panic.
    drop(flags::serve_flags(&line));
    true
}
