//! Validates the logging flags, and opens the log files, so that a file that can't be written refuses the start.

pub mod rotation;

use std::fs::File;
use std::io::IsTerminal as _;
use std::sync::Arc;

use tailwater_text::list;
use tracing::Level;

use self::rotation::{Rotated, Settings};
use crate::flags::Flags;

/// Logging settings.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// The least important level that is logged.
    pub level: Level,
    /// The requested format. By default, terminals get [`Format::Terminal`] and all other outputs get JSON.
    pub format: Option<Format>,
    /// Where each line is written.
    pub outputs: Vec<Output>,
}

/// How a log line is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object, with etcd's keys.
    Json,
    /// Tab-separated time, level, caller and message, followed by the other fields as JSON.
    Console,
    /// Human-readable lines.
    Terminal,
}

/// A destination of log lines.
#[derive(Clone, Debug)]
pub enum Output {
    /// The standard error.
    Stderr,
    /// The standard output.
    Stdout,
    /// A file that is opened for appending when the flags are parsed. Clones share it.
    File(Arc<File>),
    /// A file that is rotated when it reaches its size limit.
    Rotated(Arc<Rotated>),
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { level: Level::INFO, format: None, outputs: vec![Output::Stderr] }
    }
}

impl LogConfig {
    /// Logs only warnings and errors, for a command that prints its own result.
    pub fn warnings() -> Self {
        Self { level: Level::WARN, ..Self::default() }
    }

    /// Logs JSON to stderr, even if stderr is a terminal.
    pub fn json() -> Self {
        Self { format: Some(Format::Json), ..Self::default() }
    }

    /// Parses the logging flags and opens the log files.
    ///
    /// # Errors
    /// Fails if a logging flag is invalid or a log file can't be opened. The message names the flag.
    pub fn from_flags(flags: &Flags) -> Result<Self, String> {
        let format = match flags.log_format.as_deref() {
            None => None,
            Some("json") => Some(Format::Json),
            Some("console") => Some(Format::Console),
            Some(other) => return Err(format!("--log-format: {other:?} must be json or console")),
        };
        let rotation = rotation(flags)?;
        let output = |text: &str| output(text, rotation.as_ref());
        let outputs: Result<Vec<_>, _> = list::items(&flags.log_outputs).map(output).collect();
        Ok(Self { level: level(&flags.log_level)?, format, outputs: outputs? })
    }

    /// Whether stderr is a terminal and no format was requested. An explicit format suggests that a program reads the
    /// log.
    pub fn is_for_a_person(&self) -> bool {
        self.format.is_none() && std::io::stderr().is_terminal()
    }
}

fn level(text: &str) -> Result<Level, String> {
    match text.to_ascii_lowercase().as_str() {
        "debug" => Ok(Level::DEBUG),
        "info" => Ok(Level::INFO),
        "warn" => Ok(Level::WARN),
        "error" | "panic" | "fatal" | "dpanic" => Ok(Level::ERROR),
        _ => Err(format!("--log-level: {text:?} must be debug, info, warn, error, panic or fatal")),
    }
}

/// Returns the rotation settings, or `None` if rotation is disabled.
fn rotation(flags: &Flags) -> Result<Option<Settings>, String> {
    if !flags.enable_log_rotation {
        return Ok(None);
    }
    let outputs: Vec<_> = list::items(&flags.log_outputs).collect();
    let files = outputs.iter().filter(|output| !["default", "stderr", "stdout"].contains(output)).count();
    if files > 1 || files == 0 && outputs.len() == 1 {
        return Err("--log-outputs requires a single file path when --enable-log-rotation is set".into());
    }
    let settings = Settings::parse(&flags.log_rotation_config_json);
    settings.map(Some).map_err(|reason| format!("--log-rotation-config-json: {reason}"))
}

fn output(text: &str, rotation: Option<&Settings>) -> Result<Output, String> {
    match text {
        // systemd sends a unit's stderr to the journal.
        "default" | "stderr" | "systemd/journal" => Ok(Output::Stderr),
        "stdout" => Ok(Output::Stdout),
        "" => Err("--log-outputs contains an empty entry; specify stderr, stdout or a file path".into()),
        path => {
            let opened = match rotation {
                Some(settings) => Rotated::open(path.as_ref(), settings.clone()).map(Output::Rotated),
                None => rotation::open_log(path.as_ref()).map(|file| Output::File(Arc::new(file))),
            };
            opened.map_err(|error| format!("--log-outputs: {path:?}: {error}; specify a writable file"))
        }
    }
}
