//! Prints lines, keys and errors for the commands.

use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;

use tailwater_archive::Difference;
use tailwater_config::etcd_name::Refused;
use tailwater_config::log::LogConfig;
use tailwater_report::telemetry;

/// Prints a human-readable line, separately from the output that scripts parse.
pub(super) fn remark(line: &str) {
    writeln!(std::io::stderr(), "{line}").ok();
}

/// Prints a line. It is not an error if the reader, such as `head`, has closed the pipe.
pub(super) fn say(line: &str) -> anyhow::Result<()> {
    match writeln!(std::io::stdout(), "{line}") {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

pub(super) fn say_difference(key: &[u8], difference: Difference) -> anyhow::Result<()> {
    say(&format!("{} {}", sign(difference), escaped(key)))
}

pub(super) fn sign(difference: Difference) -> char {
    match difference {
        Difference::Added => '+',
        Difference::Changed => '~',
        Difference::Deleted => '-',
    }
}

/// Returns what follows a key in a list if it has a lease.
pub(super) fn lease_mark(lease: i64) -> String {
    if lease == 0 { String::new() } else { format!("  (lease {lease:016x})") }
}

/// Formats a key or a value as one line, escaped so that a terminal doesn't interpret it.
pub(super) fn escaped(bytes: &[u8]) -> String {
    let character = |character: char| match character {
        '"' | '\'' => character.to_string(),
        _ => character.escape_debug().to_string(),
    };
    let chunk = |chunk: std::str::Utf8Chunk<'_>| {
        chunk.valid().chars().map(character).collect::<String>() + &chunk.invalid().escape_ascii().to_string()
    };
    bytes.utf8_chunks().map(chunk).collect()
}

/// Prints why the flags are invalid or a command failed, and returns exit code 1.
pub(crate) fn refuse(reason: &str) -> ExitCode {
    tailwater_ctl::complain(&format!("{}error: {reason}", telemetry::error_prefix()));
    ExitCode::FAILURE
}

/// Logs why a configuration is rejected, as etcd does, and returns exit code 1.
pub(crate) fn refuse_as_etcd(reason: &str) -> ExitCode {
    telemetry::start_log(&LogConfig::json());
    Refused::flags(reason).log();
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stay_on_one_line_and_keep_their_letters() {
        assert_eq!(escaped("/größe/\"a\"\n\x1b[2J\\".as_bytes()), "/größe/\"a\"\\n\\u{1b}[2J\\\\");
        assert_eq!(escaped(b"k8s\0\xff"), "k8s\\0\\xff");
    }
}
