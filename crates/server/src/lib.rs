//! The `tailwater` program: its command line and its commands. The server itself is in `tailwater_node`.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client` or `tailwater-api`.
//!
//! This is a library so that fuzz tests can call the flag and file parsers. The entry point is [`run`].

mod command_line;
mod commands;
pub mod fuzzing;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use tailwater_config::etcd_name;
use tailwater_config::log::LogConfig;
use tailwater_report::telemetry;

use crate::command_line::Command;
use crate::commands::{
    archive, bench, bundle, cells, chart_scale, completion, dev, history, moving, restore, serve, snapshot, status,
    tenants,
};

/// Runs the command selected by the arguments and the environment, and returns its exit code.
pub fn run() -> ExitCode {
    if let Some(code) = run_client() {
        return code;
    }
    let mut arguments = std::env::args_os();
    let program = arguments.next().unwrap_or_default();
    let parsed = match command_line::parse(&program.to_string_lossy(), arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    match parsed.command {
        Command::Serve(flags) => serve::run(*flags, &parsed.notes, parsed.as_etcd),
        Command::Status(flags) => status::run(&flags),
        Command::Cells(flags) => cells::run(&flags),
        Command::Tenants(command) => tenants::run(&command),
        Command::Bundle(command) => bundle::run(&command),
        Command::Dev(flags) => dev::run(&flags),
        Command::Move(flags) => moving::run(&flags),
        Command::History(flags) => history::run(&flags),
        Command::Restore(flags) => restore::run(&flags),
        Command::Snapshot(command) => snapshot::run(&command),
        Command::Archive(flags) => archive::run(&flags),
        Command::Bench(flags) => bench::run(*flags),
        Command::ChartScale(flags) => chart_scale::run(&flags),
    }
}

/// Runs the command line as an etcdctl command, if it is one. Arguments to these commands don't have to be valid UTF-8.
fn run_client() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    let program = arguments.next().unwrap_or_default();
    let arguments: Vec<_> = arguments.collect();
    if let Some(code) = completion::run(&program, &arguments, command_line::commands) {
        return Some(code);
    }
    // Under the name `etcd` all flags are server flags, so a value such as `member` in `--name member` is not a
    // command.
    let is_etcd = etcd_name::is_meant_by(&program.to_string_lossy());
    let position = if is_etcd { Some(0) } else { tailwater_ctl::command_position(&arguments) };
    let mut words = arguments.iter().skip(position.unwrap_or(arguments.len())).map(OsString::as_os_str);
    // `help get` is handled by the same parser as `get`.
    let command = words.next().and_then(|word| if word == "help" && !is_etcd { words.next() } else { Some(word) });
    let is_meant = tailwater_ctl::is_meant_by(&program, command);
    is_meant.then(|| {
        telemetry::start_log(&LogConfig::default());
        tailwater_ctl::run(&program, arguments)
    })
}
