//! Handles running this program under the name `etcd`. Translates etcd's flags, environment variables and configuration
//! file into our own command line, and reports mistakes with etcd's messages.

pub mod config_file;
mod doubts;
pub mod dropped;
mod misspelt_key;
pub mod table;
mod value;
pub mod variables;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use self::dropped::Dropped;
pub use self::misspelt_key::check_founding;
use self::table::{Kind, Meaning, Row};
pub use self::value::boolean;
use crate::flags;
use crate::urls::CLIENT_URL_DEFAULT;

/// Prefix of the environment variables that set flags.
const PREFIX: &str = "ETCD_";
/// etcd's environment variables that don't correspond to flags.
const OTHER_VARIABLES: &[&str] = &["ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY"];
/// etcd 3.6 refuses these flags on its command line, but ignores them in a file or a variable. Programs that only use the
/// v3 API still ship them there.
const V2_FLAGS: [&str; 2] = ["enable-v2", "experimental-enable-v2v3"];

/// The action requested on the command line.
#[derive(Debug)]
pub enum Asked {
    /// Serve with these translated flags, and log the notes about the translation.
    Serve(Vec<String>, Vec<Note>),
    /// Print this text.
    Print(String),
    /// The command line can't be parsed. Exit with code 2.
    Misspelt(String),
    /// The configuration is rejected. Log the reason and exit with code 1.
    Refused(Refused),
}

/// A rejected configuration.
#[derive(Debug, PartialEq, Eq)]
pub struct Refused {
    /// The message that etcd logs in this case.
    message: &'static str,
    error: String,
    variable: String,
}

/// A message to log once logging has started.
#[derive(Debug, PartialEq, Eq)]
pub enum Note {
    /// A variable has set a flag.
    Recognized {
        /// The variable's name.
        variable: String,
        /// The variable's value.
        value: String,
    },
    /// A variable matches no flag.
    Unrecognized {
        /// The variable's name.
        variable: String,
    },
    /// A variable is known, but has no effect.
    Ignored {
        /// The variable's name.
        variable: String,
        /// The explanation for the operator.
        why: String,
    },
    /// A key of the configuration file matches no flag.
    Unknown {
        /// The key as it is written.
        key: String,
    },
    /// A key of the configuration file nearly matches a flag.
    Misspelt {
        /// The key as it is written.
        key: String,
        /// The name of that flag.
        meant: String,
    },
    /// A flag of etcd has no effect in Tailwater.
    Meaningless {
        /// The flag's name.
        flag: String,
        /// The explanation for the operator.
        why: &'static str,
    },
    /// A flag was given under its old name.
    Renamed {
        /// The flag's name.
        flag: String,
        /// Its current name.
        to: &'static str,
    },
    /// The settings come from a configuration file alone.
    File {
        /// The path of that file.
        path: String,
    },
    /// A line of the configuration file may not mean what it looks like.
    Doubtful {
        /// The line's number.
        line: usize,
        /// The explanation for the operator.
        why: String,
    },
    /// A setting that asks for a guard has no effect.
    Dropped(Dropped),
}

impl Note {
    /// Writes the note to the log.
    pub fn log(&self) {
        match self {
            Self::Recognized { variable, value } => tracing::info!(
                variable_name = variable,
                variable_value = value,
                "recognized and used environment variable"
            ),
            Self::Unrecognized { variable } => {
                tracing::warn!(environment_variable = variable, "unrecognized environment variable");
            }
            Self::Ignored { variable, why } => {
                tracing::warn!(environment_variable = variable, why, "ignoring an environment variable");
            }
            Self::Unknown { key } => tracing::warn!(key, "the configuration file has an unknown key"),
            Self::Misspelt { key, meant } => {
                tracing::warn!(key, right_key = meant, "the configuration file has an unknown key");
            }
            Self::Doubtful { line, why } => {
                tracing::warn!(line, why, "a line of the configuration file may not mean what it looks like");
            }
            Self::Meaningless { flag, why } => tracing::warn!(flag, why, "this flag has no effect in Tailwater"),
            Self::Renamed { flag, to } => tracing::warn!(flag, to, "this flag has been renamed"),
            Self::File { path } => tracing::info!(
                path,
                "loaded server configuration, other configuration command line flags and environment variables will \
                 be ignored if provided"
            ),
            // The node has this guard anyway, or it wouldn't have started.
            Self::Dropped(_) => {}
        }
    }
}

impl Refused {
    /// Returns the refusal of invalid flags.
    pub fn flags(error: impl Into<String>) -> Self {
        Self { message: "failed to verify flags", error: error.into(), variable: String::new() }
    }

    /// Logs the error in etcd's format.
    pub fn log(&self) {
        match self.variable.as_str() {
            "" => tracing::warn!(error = self.error, "{}", self.message),
            variable => tracing::error!(environment_variable = variable, "{}", self.message),
        }
    }
}

/// Whether the program was invoked under the name `etcd`.
pub fn is_meant_by(program: &str) -> bool {
    Path::new(program).file_name().is_some_and(|name| name == "etcd")
}

/// Whether one of our own flags has this name.
fn is_ours(name: &str) -> bool {
    flags::names().contains(&name.to_owned())
}

/// Converts the name of an `ETCD_*` variable to a flag name.
fn flag_of(variable: &str) -> Option<String> {
    Some(variable.strip_prefix(PREFIX)?.to_lowercase().replace('_', "-"))
}

/// Like [`flag_of`], but also for a `TAILWATER_*` variable.
fn any_flag_of(variable: &str) -> Option<String> {
    flag_of(&variable.replacen("TAILWATER_", PREFIX, 1))
}

/// Whether this `ETCD_*` variable corresponds to a known flag.
pub fn sets_flag(variable: &str) -> bool {
    flag_of(variable).is_some_and(|name| table::find(&name).is_some() || is_ours(&name))
}

/// Parses the arguments (without the program name) and the environment.
pub fn read(
    arguments: &[String],
    environment: &[(String, String)],
    load: impl Fn(&str) -> std::io::Result<Vec<u8>>,
) -> Asked {
    let given = match parse(arguments) {
        Ok(given) => given,
        Err(asked) => return asked,
    };
    if given.get("version").is_some_and(|text| boolean(text) == Some(true)) {
        return Asked::Print(version(given.get("reported-version")));
    }
    let variable = |name: &str| environment.iter().find(|(set, _)| set == name).map(|(_, value)| value.clone());
    let file = given.get("config-file").cloned().filter(|path| !path.is_empty());
    let file = file.or_else(|| variable("ETCD_CONFIG_FILE").filter(|path| !path.is_empty()));
    let outcome = match &file {
        Some(path) => from_file(path, load).map(|(flags, mut notes)| {
            notes.extend(replaced_by_file(path, &given, environment));
            (flags, notes)
        }),
        None => from_line(&given, environment),
    };
    match outcome.and_then(|(flags, notes)| translate(&flags, notes)) {
        Ok((line, mut notes)) => {
            notes.extend(dropped::unread_variables(environment, file.as_deref()));
            Asked::Serve(line, notes)
        }
        Err(refused) => Asked::Refused(refused),
    }
}

/// Flags with their values, and the notes to log.
type Found = (BTreeMap<String, String>, Vec<Note>);

/// Parses like Go's flag package. A flag has one or two dashes, its value follows `=` or is the next argument, and the
/// last occurrence wins.
fn parse(arguments: &[String]) -> Result<BTreeMap<String, String>, Asked> {
    let mut given = BTreeMap::new();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let Some(bare) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')).filter(|_| argument != "-")
        else {
            return Err(positional(argument));
        };
        if bare.is_empty() {
            return rest.next().map_or(Ok(given), |first| Err(positional(first)));
        }
        if bare.starts_with('-') || bare.starts_with('=') {
            return Err(misspelt(&format!("bad flag syntax: {argument}")));
        }
        let (name, value) = bare.split_once('=').map_or((bare, None), |(name, value)| (name, Some(value.to_owned())));
        if name == "help" || name == "h" {
            return Err(Asked::Print(usage()));
        }
        let row = table::find(name);
        if row.is_none() && !is_ours(name) {
            let names = flags::names();
            let known = table::ROWS.iter().map(|row| row.name).chain(names.iter().map(String::as_str));
            let tip = tailwater_text::spelling::nearest(name, known)
                .map(|meant| format!("\ndid you mean --{meant}?"))
                .unwrap_or_default();
            return Err(misspelt(&format!("flag provided but not defined: -{name}{tip}")));
        }
        let is_bool = row.map_or_else(|| flags::is_switch(name), |row| row.kind == Kind::Bool);
        let value = match value {
            Some(value) => value,
            None if is_bool => "true".into(),
            None => match rest.next() {
                Some(value) => value.clone(),
                None => return Err(misspelt(&format!("flag needs an argument: -{name}"))),
            },
        };
        if let Some(row) = row
            && let Err(reason) = value::check(row.kind, &value)
        {
            let kind = if is_bool { "invalid boolean value" } else { "invalid value" };
            let link = if is_bool { "for" } else { "for flag" };
            return Err(misspelt(&format!("{kind} {value:?} {link} -{name}: {reason}")));
        }
        given.insert(name.to_owned(), value);
    }
    Ok(given)
}

fn positional(argument: &str) -> Asked {
    Asked::Refused(Refused::flags(format!("{argument:?} is not a valid flag")))
}

fn misspelt(reason: &str) -> Asked {
    Asked::Misspelt(format!("{reason}\n{}", usage()))
}

/// Merges environment variables into the flags. Setting both a flag and its variable is an error.
fn from_line(given: &BTreeMap<String, String>, environment: &[(String, String)]) -> Result<Found, Refused> {
    let mut flags = given.clone();
    let mut notes = Vec::new();
    for (variable, text) in environment {
        let Some(name) = flag_of(variable) else { continue };
        let row = table::find(&name);
        let is_known = sets_flag(variable);
        if is_known && given.contains_key(&name) {
            return Err(Refused {
                message: "conflicting environment variable is shadowed by corresponding command-line flag (either \
                          unset environment variable or disable flag))",
                error: String::new(),
                variable: variable.clone(),
            });
        }
        if !is_known || text.is_empty() {
            if !OTHER_VARIABLES.contains(&variable.as_str()) {
                // Omit the value, which may be a password.
                notes.push(Note::Unrecognized { variable: variable.clone() });
            }
            continue;
        }
        if V2_FLAGS.contains(&name.as_str()) {
            notes.push(Note::Ignored { variable: variable.clone(), why: table::NO_V2.into() });
            continue;
        }
        if let Some(row) = row {
            value::check(row.kind, text)
                .map_err(|reason| Refused::flags(format!("invalid value {text:?} for {variable}: {reason}")))?;
        }
        notes.push(Note::Recognized { variable: variable.clone(), value: redacted(&name, text) });
        flags.insert(name, text.clone());
    }
    Ok((flags, notes))
}

/// Returns the value to log, with passwords redacted.
fn redacted(name: &str, text: &str) -> String {
    match text.split_once(':') {
        _ if name.contains("password") => "<redacted>".into(),
        Some((user, _)) if name == "discovery-user" => format!("{user}:<redacted>"),
        _ => text.to_owned(),
    }
}

fn from_file(path: &str, load: impl Fn(&str) -> std::io::Result<Vec<u8>>) -> Result<Found, Refused> {
    let file = load(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => Refused::flags(format!("open {path}: no such file or directory")),
        _ => Refused::flags(format!("open {path}: {error}")),
    })?;
    let file = tailwater_text::decode(&file).map_err(|error| Refused::flags(error.to_string()))?;
    let read = config_file::read(&file).map_err(Refused::flags)?;
    let mut notes = vec![Note::File { path: path.to_owned() }];
    notes.extend(read.unknown.into_iter().map(misspelt_key::note));
    notes.extend(doubts::find(&file));
    notes.extend(config_file::guards(&file).into_iter().map(Note::Dropped));
    for (name, text) in &read.flags {
        // Check only the values of known flags that aren't plain text. etcd's own sample configuration sets fallback
        // options that etcd no longer has.
        let Some(row) = table::find(name).filter(|row| row.kind != Kind::Text) else { continue };
        value::check(row.kind, text).map_err(|reason| Refused::flags(format!("{name}: {text:?}: {reason}")))?;
    }
    let mut flags: BTreeMap<String, String> = read.flags.into_iter().collect();
    for flag in V2_FLAGS {
        if flags.remove(flag).is_some_and(|text| boolean(&text) != Some(false)) {
            notes.push(Note::Meaningless { flag: flag.into(), why: table::NO_V2 });
        }
    }
    if flags.contains_key("listen-client-urls") {
        // Our command line requires `--advertise-client-urls` with `--listen-client-urls`, but a configuration file may
        // omit it.
        flags.entry("advertise-client-urls".into()).or_insert_with(|| CLIENT_URL_DEFAULT.into());
    }
    Ok((flags, notes))
}

/// Returns a note for each guard among the flags and variables that the configuration file at `path` replaces.
fn replaced_by_file(path: &str, given: &BTreeMap<String, String>, environment: &[(String, String)]) -> Vec<Note> {
    let flags = given.iter().map(|(name, text)| (format!("--{name}"), name.clone(), text));
    let variables =
        environment.iter().filter_map(|(variable, text)| Some((variable.clone(), flag_of(variable)?, text)));
    let replaced = flags.chain(variables).filter(|(_, _, text)| *text != path);
    let dropped = replaced.filter_map(|(setting, name, text)| {
        Dropped::new(&name, text, &format!("{path} replaces all flags and variables. Move {setting} into that file"))
    });
    dropped.map(Note::Dropped).collect()
}

/// Translates etcd's flags into our own command line.
fn translate(flags: &BTreeMap<String, String>, mut notes: Vec<Note>) -> Result<(Vec<String>, Vec<Note>), Refused> {
    let mut line = Vec::new();
    let ours: BTreeSet<String> = flags::names().into_iter().collect();
    if !flags.contains_key("data-dir") {
        let name = flags.get("name").map_or("default", String::as_str);
        line.push(format!("--data-dir={name}.etcd"));
    }
    for (name, text) in flags {
        let Some(row) = table::find(name) else {
            line.push(format!("--{name}={text}"));
            continue;
        };
        match row.meaning {
            _ if row.kind == Kind::Gates => line.extend(gates(text, &mut notes)?),
            _ if ["version", "config-file"].contains(&row.name) => {}
            Meaning::Ours if ours.contains(name) => line.push(format!("--{name}={}", plain(row, text))),
            Meaning::Ours => {
                notes.push(Note::Meaningless { flag: name.clone(), why: "this build does not support it" })
            }
            Meaning::As(to) => {
                notes.push(Note::Renamed { flag: name.clone(), to });
                // The current flag name takes precedence over the deprecated one.
                if !flags.contains_key(to) {
                    line.push(format!("--{to}={}", plain(row, text)));
                }
            }
            Meaning::Nothing(why) => notes.push(Note::Meaningless { flag: name.clone(), why }),
            Meaning::Refused(harmless, _) if harmless.contains(&plain(row, text).as_str()) => {}
            Meaning::Refused(_, why) => return Err(Refused::flags(format!("--{name}: {why}"))),
        }
    }
    Ok((line, notes))
}

/// Normalizes booleans to `true` or `false`, and leaves other values unchanged.
fn plain(row: &Row, text: &str) -> String {
    match (row.kind, boolean(text)) {
        (Kind::Bool, Some(is)) => is.to_string(),
        _ => text.to_owned(),
    }
}

fn gates(text: &str, notes: &mut Vec<Note>) -> Result<Vec<String>, Refused> {
    let mut line = Vec::new();
    for (gate, is_on) in value::gates(text).map_err(Refused::flags)? {
        let flag = table::GATES.iter().find(|(name, _)| *name == gate).and_then(|(_, flag)| *flag);
        match flag {
            Some(flag) => line.push(format!("--{flag}={is_on}")),
            None => {
                notes.push(Note::Meaningless { flag: format!("feature-gates: {gate}"), why: "it only applies to etcd" })
            }
        }
    }
    Ok(line)
}

/// The output of `etcd --version`; tools read the first line.
fn version(reported: Option<&String>) -> String {
    let reported = reported.cloned().unwrap_or_else(|| flags::REPORTED_VERSION.to_owned());
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let own = env!("CARGO_PKG_VERSION");
    format!(
        "etcd Version: {reported}\nGit SHA: tailwater-{own}\nGo Version: none (tailwater {own})\nGo OS/Arch: {}/{arch}\n",
        std::env::consts::OS
    )
}

fn usage() -> String {
    let mut text =
        "Usage:\n\n  etcd [flags]\n    Start tailwater as an etcd server.\n\n  etcd --version\n    Show the \
                    version.\n\n  etcd -h | --help\n    Show this.\n\n  etcd --config-file\n    Path to the server \
                    configuration file. If it is given, other flags and variables are ignored.\n\n  etcd gateway \
                    start\n    Forward TCP connections.\n\n  etcd grpc-proxy start\n    Serve as a mirror of an etcd.\n\nFlags:\n"
            .to_owned();
    for (name, help) in flags::described() {
        write!(text, "  --{name}\n    {help}\n").expect("writing to a string cannot fail");
    }
    text
}

#[cfg(test)]
mod tests;
