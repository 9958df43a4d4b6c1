//! Implements etcdctl's commands as `tailwater get`, `tailwater put`, `tailwater watch` and so on. When the program is
//! invoked as `etcdctl`, it provides all of etcdctl's commands.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! Arguments, flags, `ETCDCTL_*` variables, exit codes and output match etcdctl 3.6, because scripts rely on them.
//! Differences are listed in `docs/reference/compatibility/tools.md`. Calls go through `tailwater_client`, which manages
//! connections and tokens.
//!
//! Start at [`is_meant_by`], which decides whether this crate handles a command line, and [`run`]. `commands/` has one
//! module per top-level command, and each defines its part of the command tree. The `command` module searches that
//! tree, and `usage` prints help from it. `settings` has the global flags, and `output/` has one module per output
//! format.
//!
//! Keys and values are treated as raw bytes all the way from the command line to the output, and are never interpreted.

mod command;
mod commands;
mod connection;
mod discovered;
mod failure;
mod flags;
mod go;
mod output;
mod settings;
mod terminal;
mod usage;
mod words;

use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::process::ExitCode;

use tailwater_text::without_controls;

use crate::command::{Call, HELP};
use crate::commands::ETCDCTL;
pub use crate::commands::OWN_NAMES;
pub use crate::commands::completion::{Known, completion};
pub use crate::connection::{Connection, connect, variables_ask_for_tls};
pub use crate::discovered::discover;
use crate::failure::Failure;
pub use crate::terminal::help_width;

/// The etcdctl version that this crate emulates.
pub(crate) const ETCDCTL_VERSION: &str = "3.6.16";
/// The API version that the emulated etcdctl reports.
pub(crate) const API_VERSION: &str = "3.6";

/// Whether the program was invoked as `etcdctl`.
fn is_etcdctl(program: &OsStr) -> bool {
    Path::new(program).file_name().is_some_and(|name| name == "etcdctl")
}

/// Whether [`run`] should handle a command line: either the program was invoked as `etcdctl`, or `first`, the
/// argument at [`command_position`], is one of this crate's commands.
#[must_use]
pub fn is_meant_by(program: &OsStr, first: Option<&OsStr>) -> bool {
    is_etcdctl(program) || first.is_some_and(|first| OWN_NAMES.iter().any(|name| first == *name))
}

/// Returns the index of the argument that names the command, after any of etcdctl's global flags.
#[must_use]
pub fn command_position(arguments: &[OsString]) -> Option<usize> {
    let arguments: Vec<_> = arguments.iter().cloned().map(OsString::into_vec).collect();
    command::Path::new("tailwater", &ETCDCTL).words(&arguments).first().copied()
}

/// Runs a command line and returns the exit code. `arguments` excludes the program name.
pub fn run(program: &OsStr, arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let program = if is_etcdctl(program) { "etcdctl" } else { "tailwater" };
    let arguments = arguments.into_iter().map(OsString::into_vec).collect();
    let outcome = match find(program, arguments) {
        Ok(Some(call)) => work(call),
        Ok(None) => Ok(()),
        Err(failure) => Err(failure),
    };
    let Err(Failure { code, message }) = outcome else { return ExitCode::SUCCESS };
    if let Some(message) = message {
        complain(&format!("Error: {message}"));
    }
    ExitCode::from(code)
}

/// Finds the command to run. Returns `None` if it printed help instead.
fn find(program: &'static str, arguments: Vec<Vec<u8>>) -> Result<Option<Call>, Failure> {
    let (path, arguments) = command::Path::new(program, &ETCDCTL).descend(arguments);
    let help = || settings::write(usage::usage(&path));
    if let (true, Some(&at)) = (path.is_root(), path.words(&arguments).first()) {
        return Err(unknown(program, &arguments[at]));
    }
    let call = path.read(&arguments).map_err(|reason| {
        complain(&format!("Error: {reason}"));
        // etcdctl prints an empty line here.
        complain("");
        help().err().unwrap_or(Failure::silent(failure::ERROR))
    })?;
    if call.flags.bool(HELP.name) || path.command().run.is_none() {
        return help().map(|()| None);
    }
    Ok(Some(call))
}

fn unknown(program: &str, name: &[u8]) -> Failure {
    let suggestions = ETCDCTL.suggestions(&String::from_utf8_lossy(name));
    let suggestions: String = suggestions.iter().map(|name| format!("\t{name}\n")).collect();
    let suggestions =
        if suggestions.is_empty() { suggestions } else { format!("\n\nDid you mean this?\n{suggestions}") };
    complain(&format!("Error: unknown command {} for \"{program}\"{suggestions}", go::quote(name)));
    complain(&format!("Run '{program} --help' for usage."));
    Failure::silent(failure::ERROR)
}

fn work(call: Call) -> Result<(), Failure> {
    let run = call.path.command().run.expect("groups were dealt with");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(run(call));
    // Don't wait for a read from standard input, which may still be blocked.
    runtime.shutdown_background();
    outcome
}

/// Writes an error to standard error. Control characters are escaped, because part of the text may come from a server.
pub fn complain(text: &str) {
    let text = without_controls(text, &['\n', '\t']);
    // If this write fails, there is nowhere to report it.
    writeln!(std::io::stderr().lock(), "{text}").ok();
}
