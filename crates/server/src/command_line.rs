//! The command line. Flags use etcd's names where possible. A flag overrides `TAILWATER_*`, which overrides `ETCD_*`.
//! When the program runs as `etcd`, etcd's rules apply first (see `etcd_name`).

mod environment;
mod help;
mod mistake;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use tailwater_config::check_renamed;
use tailwater_config::etcd_name::{self, Asked, Note};
use tailwater_config::flags::{Flags, StoreFlags};
use tailwater_config::log::LogConfig;
use tailwater_report::telemetry;

use self::environment::Environment;
use crate::commands::archive::flags::ArchiveFlags;
use crate::commands::bench::BenchFlags;
use crate::commands::bundle::BundleCommand;
use crate::commands::cells::flags::CellsFlags;
use crate::commands::chart_scale;
use crate::commands::dev::DevFlags;
use crate::commands::history::KeyHistoryFlags;
use crate::commands::moving::MoveFlags;
use crate::commands::print::{refuse, refuse_as_etcd};
use crate::commands::proxy::{self, Started};
use crate::commands::restore::flags::PutBackFlags;
use crate::commands::snapshot::flags::SnapshotCommand;
use crate::commands::status::StatusFlags;
use crate::commands::tenants::TenantsCommand;
use crate::version;

/// An etcd-compatible store that takes watch fan-out off the consensus write path.
#[derive(Debug, Parser)]
#[command(name = "tailwater", version, long_version = version::long(), args_override_self = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Serve the etcd v3 API as a member, a fanout or a gateway.
    #[command(args_override_self = true)]
    Serve(Box<Flags>),
    /// Show the members, the tree of fanouts, their lag, and the slowest watch streams.
    #[command(args_override_self = true)]
    Status(Box<StatusFlags>),
    #[command(flatten)]
    Tenants(TenantsCommand),
    /// Show the versions of a key that the cluster still has.
    History(Box<KeyHistoryFlags>),
    /// Put keys back into a running cluster: from its own history, a snapshot or an archive.
    Restore(Box<PutBackFlags>),
    /// Save, inspect and restore snapshots in etcd's format.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Look into an archive, and restore any revision or moment from it.
    #[command(args_override_self = true)]
    Archive(Box<ArchiveFlags>),
    /// Move the writes of a mirrored etcd to this cluster without a stop, or back. --endpoints names this cluster, not the etcd.
    #[command(args_override_self = true)]
    Move(Box<MoveFlags>),
    /// Prepare a cluster with TLS for machines with systemd, and install each node.
    #[command(subcommand)]
    Bundle(BundleCommand),
    /// Run three members and two fanouts on this machine, for trying things out.
    #[command(args_override_self = true)]
    Dev(DevFlags),
    /// Join several clusters behind one endpoint, each with its own keys.
    Cells(Box<CellsFlags>),
    /// Load-test any etcd v3 endpoint: measure throughput and latency, and verify the responses.
    Bench(Box<BenchFlags>),
    /// For the Helm chart: scale a workload of the Kubernetes cluster that runs this pod.
    #[command(hide = true)]
    ChartScale(chart_scale::Flags),
}

/// A parsed command line, including the settings from environment variables.
pub(crate) struct Parsed {
    pub(crate) command: Command,
    /// Messages about the flags and variables, to be logged once logging is set up.
    pub(crate) notes: Vec<Note>,
    /// Whether the program runs under the name `etcd`.
    pub(crate) as_etcd: bool,
}

/// Parses the command line and the environment.
///
/// # Errors
/// Returns the exit code if there is nothing left to do: help or the version was printed, or the command line is
/// invalid.
pub(crate) fn parse(program: &str, arguments: impl Iterator<Item = OsString>) -> Result<Parsed, ExitCode> {
    // Report only the position of a bad argument, because the argument may be a password.
    let arguments = arguments.enumerate().map(|(at, argument)| argument.into_string().map_err(|_| at + 1));
    let arguments = match arguments.collect::<Result<Vec<_>, _>>() {
        Ok(arguments) => arguments,
        Err(position) => return Err(refuse(&format!("argument {position} is not UTF-8"))),
    };
    let environment = Environment::read();
    if etcd_name::is_meant_by(program) {
        return parse_as_etcd(&arguments, &environment);
    }
    parse_as_tailwater(&with_command_first(arguments), &environment).map_err(|error| report(&error))
}

/// Moves any flags that precede the command to after it, as in `tailwater --endpoints=… snapshot save`.
fn with_command_first(mut arguments: Vec<String>) -> Vec<String> {
    let position = tailwater_ctl::command_position(&arguments.iter().map(OsString::from).collect::<Vec<_>>());
    let Some(start) = position.filter(|start| *start > 0) else { return arguments };
    let root = Cli::command();
    let mut command = &root;
    let mut end = start;
    while let Some(below) = arguments.get(end).and_then(|word| command.find_subcommand(word)) {
        command = below;
        end += 1;
    }
    // Move a misspelt command too, so that the error names it. Don't do this after a flag without `=`, because the word
    // may be that flag's value.
    if arguments[start - 1].contains('=') {
        end = end.max(start + 1);
    }
    arguments[..end].rotate_left(start);
    arguments
}

fn parse_as_tailwater(arguments: &[String], environment: &Environment) -> Result<Parsed, clap::Error> {
    let read_with = |renamed: &[String]| read(arguments.to_vec(), renamed, |name| environment.get(name));
    let (renamed, mut notes) = etcd_name::variables::translate(&environment.variables, |line| match read_with(line) {
        Ok(Command::Serve(flags)) => check_renamed(&flags),
        Ok(_) => Ok(()),
        Err(_) => Err("its value is invalid".into()),
    });
    notes.extend(environment.warnings());
    Ok(Parsed { command: read_with(&renamed)?, notes, as_etcd: false })
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "no log exists yet, and none is asked for")]
fn parse_as_etcd(arguments: &[String], environment: &Environment) -> Result<Parsed, ExitCode> {
    if let Some(variable) = environment.unreadable.iter().find(|variable| etcd_name::sets_flag(variable)) {
        return Err(refuse_as_etcd(&format!("the value of {variable} is not UTF-8")));
    }
    let started = proxy::start(arguments);
    let is_proxy = started.is_some();
    let asked = match started {
        Some(Started::Serve(line)) => Asked::Serve(line, Vec::new()),
        Some(Started::Exit(code)) => return Err(code),
        None => etcd_name::read(arguments, &environment.variables, |path| std::fs::read(path)),
    };
    match asked {
        Asked::Print(text) => {
            print!("{text}");
            Err(ExitCode::SUCCESS)
        }
        Asked::Misspelt(text) => {
            eprint!("{}{text}", telemetry::error_prefix());
            Err(ExitCode::from(2))
        }
        Asked::Refused(refused) => {
            telemetry::start_log(&LogConfig::json());
            refused.log();
            Err(ExitCode::FAILURE)
        }
        Asked::Serve(line, mut notes) => {
            notes.extend(environment.warnings());
            let line = std::iter::once("serve".to_owned()).chain(line).collect();
            // The `ETCD_*` variables have already been merged into the flags.
            let own = |name: &str| environment.get(name).filter(|_| name.starts_with("TAILWATER_"));
            match read(line, &[], own) {
                Ok(Command::Serve(mut flags)) => {
                    // Tools that read etcd's log expect JSON, even on a terminal.
                    flags.log_format.get_or_insert_with(|| "json".to_owned());
                    flags.follow.is_proxy = is_proxy;
                    Ok(Parsed { command: Command::Serve(flags), notes, as_etcd: true })
                }
                Ok(_) => unreachable!("the line begins with serve"),
                Err(error) => Err(report(&error)),
            }
        }
    }
}

/// Returns the parser's definition of all commands and flags.
pub(crate) fn commands() -> clap::Command {
    let mut root = Cli::command();
    root.build();
    root
}

/// Parses a command line. `renamed` holds flags translated from deprecated environment variables. These flags have the
/// lowest precedence.
fn read(
    arguments: Vec<String>,
    renamed: &[String],
    environment: impl Fn(&str) -> Option<String>,
) -> Result<Command, clap::Error> {
    let mut line = vec!["tailwater".to_owned()];
    let given = arguments.clone();
    let mut arguments = arguments.into_iter();
    if let Some(command) = arguments.next() {
        // Insert these before the explicit flags, because the last occurrence wins.
        let implied = match command.as_str() {
            "serve" => [renamed, &from_environment::<Flags>(environment)].concat(),
            "archive" => from_environment::<StoreFlags>(environment),
            _ => Vec::new(),
        };
        line.push(command);
        line.extend(implied);
    }
    line.extend(arguments);
    let mut root = parser();
    let matches = root.try_get_matches_from_mut(&line).or_else(|mut error| match error.kind() {
        // Render the help only when it will be displayed.
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help::install(parser(), tailwater_ctl::help_width()).try_get_matches_from(&line)
        }
        _ => {
            mistake::suggest(&mut error, &root, &given);
            Err(error)
        }
    })?;
    Ok(Cli::from_arg_matches(&matches)?.command)
}

/// Checks that `tailwater serve` can parse these variables, and returns what it makes of them.
pub(crate) fn check_variables<'a>(variables: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Parsed, String> {
    let variables = variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let parsed = parse_as_tailwater(&["serve".into()], &Environment { variables, unreadable: Vec::new() });
    let first_line = |text: String| text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned();
    parsed.map_err(|error| first_line(error.to_string()))
}

/// Returns the parser for the whole command line.
fn parser() -> clap::Command {
    Cli::command().mut_subcommands(|command| match command.get_name() {
        "serve" => command.mut_args(with_go_booleans),
        _ => command,
    })
}

/// Makes a boolean flag accept all of Go's spellings, such as `1` and `True`.
fn with_go_booleans(argument: clap::Arg) -> clap::Arg {
    if argument.is_require_equals_set() {
        argument.value_parser(|text: &str| etcd_name::boolean(text).ok_or("give true or false"))
    } else {
        argument
    }
}

/// Returns the flags set by environment variables. An empty variable counts as unset.
fn from_environment<F: Args>(environment: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let command = F::augment_args(clap::Command::new("serve"));
    let names = command.get_arguments().filter_map(clap::Arg::get_long);
    let set = names.filter_map(|name| {
        let suffix = name.to_uppercase().replace('-', "_");
        let variables = [format!("TAILWATER_{suffix}"), format!("ETCD_{suffix}")];
        let value = variables.iter().find_map(|variable| environment(variable).filter(|value| !value.is_empty()))?;
        Some(format!("--{name}={value}"))
    });
    set.collect()
}

/// Prints help, the version or a usage error. An invalid value produces a one-line message and exit code 1. An unknown
/// flag produces exit code 2.
#[expect(clippy::print_stderr, reason = "no log exists yet")]
fn report(error: &clap::Error) -> ExitCode {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // Ignore write errors, since there is nowhere to report them.
            error.print().ok();
            ExitCode::SUCCESS
        }
        ErrorKind::ValueValidation | ErrorKind::InvalidValue => {
            let text = error.to_string();
            let mut lines = text.lines().map(str::trim);
            let (first, choices) = (lines.next(), lines.find(|line| line.starts_with("[possible values")));
            eprintln!("{}{}", telemetry::error_prefix(), Vec::from_iter(first.into_iter().chain(choices)).join(" "));
            ExitCode::FAILURE
        }
        _ => {
            // The first line names the mistake, and the others show the usage.
            eprint!("{}", telemetry::error_prefix());
            error.print().ok();
            ExitCode::from(2)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Box<Flags>, ErrorKind> {
        let lookup =
            |name: &str| environment.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned());
        let arguments = std::iter::once("serve").chain(arguments.iter().copied()).map(str::to_owned).collect();
        match read(arguments, &[], lookup) {
            Ok(Command::Serve(flags)) => Ok(flags),
            Ok(other) => panic!("not serve: {other:?}"),
            Err(error) => Err(error.kind()),
        }
    }

    #[test]
    fn a_flag_wins_over_our_variable_which_wins_over_etcds() {
        let both = [("ETCD_NAME", "etcd"), ("TAILWATER_NAME", "ours")];
        assert_eq!(flags(&[], &both[..1]).expect("valid").name, "etcd");
        assert_eq!(flags(&[], &both).expect("valid").name, "ours");
        assert_eq!(flags(&["--name", "flag"], &both).expect("valid").name, "flag");
        assert_eq!(flags(&[], &[("ETCD_NAME", "")]).expect("valid").name, "default");
    }

    #[test]
    fn flags_may_stand_before_the_command() {
        for (line, expected) in [
            ("--endpoints=a status -w json", "status --endpoints=a -w json"),
            ("--endpoints status --cacert=c snapshot save f", "snapshot save --endpoints status --cacert=c f"),
            ("--endpoints=a nope", "nope --endpoints=a"),
            ("--help serve", "--help serve"),
            ("serve --name status", "serve --name status"),
        ] {
            assert_eq!(with_command_first(line.split(' ').map(str::to_owned).collect()).join(" "), expected);
        }
    }

    #[test]
    fn the_last_of_a_repeated_flag_wins() {
        assert_eq!(flags(&["--name=a", "--name=b"], &[]).expect("valid").name, "b");
        assert_eq!(flags(&["--quota-backend-bytes=-1"], &[]).expect("valid").quota_backend_bytes, -1);
    }

    #[test]
    fn a_bad_value_and_an_unknown_flag_differ() {
        assert_eq!(flags(&["--max-txn-ops=x"], &[]).expect_err("bad"), ErrorKind::ValueValidation);
        assert_eq!(flags(&["--nope=1"], &[]).expect_err("unknown"), ErrorKind::UnknownArgument);
        assert_eq!(flags(&["positional"], &[]).expect_err("unknown"), ErrorKind::UnknownArgument);
    }

    #[test]
    fn switches_accept_go_booleans() {
        assert!(flags(&[], &[("ETCD_AUTO_TLS", "1")]).expect("valid").tls.auto_tls);
        assert!(flags(&["--auto-tls=True"], &[]).expect("valid").tls.auto_tls);
        assert!(!flags(&["--strict-reconfig-check=F"], &[]).expect("valid").strict_reconfig_check);
        assert!(flags(&["--auto-tls=maybe"], &[]).is_err());
    }

    /// Returns whether the flag takes days, or `None` if it isn't a duration.
    fn takes_days(flag: &clap::Arg, is_of_serve: bool) -> Option<bool> {
        let name = flag.get_long()?;
        let default = flag.get_default_values().first().and_then(|default| default.to_str());
        let has_type = flag.get_value_parser().type_id() == std::any::TypeId::of::<std::time::Duration>();
        // Other flags of `serve` aren't tried, since they may name a file that would be created.
        let may_be = name.ends_with("timeout")
            || default.is_some_and(|default| tailwater_text::duration::parse(default).is_ok());
        let takes = |value: &str| {
            if has_type {
                let alone = clap::Arg::new("value").value_parser(flag.get_value_parser().clone());
                return clap::Command::new("alone").arg(alone).try_get_matches_from(["alone", value]).is_ok();
            }
            let flags = tailwater_config::flags::serve_flags(&[format!("--{name}={value}")]);
            is_of_serve && may_be && flags.is_ok_and(|flags| tailwater_config::Config::from_flags(&flags).is_ok())
        };
        let (_, days) = [("24h", "1d"), ("0h", "0d")].into_iter().find(|(hours, _)| takes(hours) && !takes("24x"))?;
        Some(takes(days))
    }

    #[test]
    fn all_durations_take_days_except_those_of_etcd() {
        let root = commands();
        let (mut left, mut with_days) = (vec![&root], Vec::new());
        while let Some(command) = left.pop() {
            left.extend(command.get_subcommands());
            let is_serve = command.get_name() == "serve";
            for flag in command.get_arguments() {
                let (Some(name), Some(takes_days)) = (flag.get_long(), takes_days(flag, is_serve)) else { continue };
                assert_eq!(takes_days, !(is_serve && etcd_name::table::has_flag(name)), "--{name}");
                with_days.extend(takes_days.then_some(name));
            }
        }
        for name in ["wait", "until-quiet", "keep", "archive-retention", "stuck-timeout", "max-connection-age"] {
            assert!(with_days.contains(&name), "--{name} is not among {with_days:?}");
        }
    }

    fn serve_with(variables: &[(&str, &str)]) -> (Box<Flags>, Vec<Note>) {
        let variables = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        match parse_as_tailwater(&["serve".into()], &Environment { variables, unreadable: Vec::new() }) {
            Ok(Parsed { command: Command::Serve(flags), notes, .. }) => (flags, notes),
            _ => panic!("the variables were refused"),
        }
    }

    #[test]
    fn renamed_variables_apply_unless_the_new_name_is_set() {
        let old = ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "7");
        assert_eq!(serve_with(&[old]).0.max_learners, 7);
        assert_eq!(serve_with(&[old, ("ETCD_MAX_LEARNERS", "8")]).0.max_learners, 8);
        assert!(!serve_with(&[("ETCD_FEATURE_GATES", "InitialCorruptCheck=false")]).0.initial_corrupt_check);
    }

    #[test]
    fn unusable_variables_warn_and_do_not_prevent_a_start() {
        for (name, value) in [
            ("ETCD_CONFIG_FILE", "etcd.yaml"),
            ("ETCD_ENABLE_V2", "true"),
            ("ETCD_FEATURE_GATES", "Unknown=true"),
            ("ETCD_EXPERIMENTAL_UNKNOWN", "1"),
            ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "-1"),
            ("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "5"),
            ("ETCD_EXPERIMENTAL_WARNING_UNARY_REQUEST_DURATION", "5"),
            ("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "50ms"),
        ] {
            let (flags, notes) = serve_with(&[(name, value)]);
            assert!(matches!(&notes[..], [Note::Ignored { variable, .. }, ..] if variable == name), "{notes:?}");
            etcd_name::dropped::check(&flags, &notes).expect("no guard is lost");
            tailwater_config::Config::from_flags(&flags).expect("valid");
        }
    }
}
