//! `tailwater snapshot save|status|restore|export`: backups in etcd's format, and migration from etcd.

use std::process::ExitCode;

use tailwater_config::log::LogConfig;
use tailwater_data_dir::keep_new_files_private;
use tailwater_report::telemetry;

use crate::commands::snapshot::flags::SnapshotCommand;

mod etcd_log;
mod export;
mod file;
pub(crate) mod flags;
pub(super) mod part;
mod partial;
mod restore;
mod save;
mod status;

pub(super) use self::file::SnapshotFile;
pub(super) use self::partial::Partial;

/// Runs a snapshot subcommand.
pub(crate) fn run(command: &SnapshotCommand) -> ExitCode {
    telemetry::start_log(&LogConfig::default());
    keep_new_files_private();
    let done = match command {
        SnapshotCommand::Save(flags) => save::run(flags),
        SnapshotCommand::Status(flags) => status::run(flags),
        SnapshotCommand::Restore(flags) => restore::run(flags),
        SnapshotCommand::Export(flags) => export::run(flags),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => crate::commands::print::refuse(&format!("{error:#}")),
    }
}
