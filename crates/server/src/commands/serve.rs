//! `tailwater serve`.

use std::process::ExitCode;

use signal_hook::consts::SIGHUP;
use tailwater_config::etcd_name::{self, Note, dropped};
use tailwater_config::flags::Flags;
use tailwater_config::unit::served::Served;
use tailwater_config::{Config, prefixes, unit};
use tailwater_node::host::{self, Ending};
use tailwater_node::serve;
use tailwater_node::startup::bootstrap;
use tailwater_report::telemetry;

use super::print::{refuse, refuse_as_etcd};

/// Runs a node, and exits the process when the node stops. Returns only if the flags are invalid.
pub(crate) fn run(mut flags: Flags, notes: &[Note], as_etcd: bool) -> ExitCode {
    telemetry::report_panics_as_errors();
    let config = match configure(&mut flags, notes, as_etcd) {
        Ok(config) => config,
        Err(reason) if as_etcd => return refuse_as_etcd(&reason),
        Err(reason) => return refuse(&reason),
    };
    telemetry::start_log(&config.log);
    for note in notes {
        note.log();
    }
    prefixes::warn(&flags);
    match serve(config) {
        // Like etcd, let the parent process see which signal terminated this process.
        Ok(Ending::Signal(signal)) if as_etcd => host::end_by(signal),
        // Nobody sends SIGHUP to stop a service for good. A service manager restarts it only after a failure, and
        // systemd counts death by this signal as a success, so exit with the status that a shell would report.
        Ok(Ending::Signal(SIGHUP)) => host::end_at_once(128 + SIGHUP),
        Ok(Ending::Again) => {
            tailwater_data_dir::original_umask().map(rustix::process::umask);
            let error = host::begin_again();
            tracing::error!(%error, "the process failed to restart itself; exiting");
            host::end_at_once(1)
        }
        Ok(_) => host::end_at_once(0),
        Err(error) => {
            tracing::error!(reason = format!("{error:#}"), "{}", telemetry::SERVER_STOPPED);
            host::end_at_once(1)
        }
    }
}

fn configure(flags: &mut Flags, notes: &[Note], as_etcd: bool) -> Result<Config, String> {
    dropped::check(flags, notes)?;
    // Under the name `etcd`, the unit is etcd's own.
    let served = if as_etcd { None } else { Served::of_unit(flags) };
    let ignored_settings = if as_etcd { Vec::new() } else { unit::apply(flags)? };
    etcd_name::check_founding(flags, notes)?;
    bootstrap::find(flags)?;
    let mut config = Config::from_flags(flags)?;
    config.ignored_settings = ignored_settings;
    config.is_named_etcd = as_etcd;
    config.served = served;
    Ok(config)
}
