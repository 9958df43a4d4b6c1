//! Logging and the metrics recorder.
//!
//! The log consists of JSON lines in etcd's format. A terminal gets human-readable lines instead, unless `--log-format`
//! is set.

pub mod audit;
mod journal;
mod terminal;
pub mod traces;

use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use serde_json::{Map, Value};
use tailwater_config::log::{Format, LogConfig, Output};
use tailwater_text::without_controls;
use tokio::runtime::Handle;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Registry;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

pub use self::journal::{error_prefix, report_panics_as_errors};
pub use self::terminal::SERVER_STOPPED;
use crate::metrics::Recorder;

/// Starts logging. Our crates log at the configured level, and libraries log only warnings and errors. Later calls have
/// no effect.
pub fn start_log(config: &LogConfig) {
    let mut filter = Targets::new().with_default(Level::WARN).with_target("tailwater", config.level);
    filter = filter.with_target(tailwater_service::server::tenants::AUDIT_LOG_TARGET, Level::INFO);
    if config.is_for_a_person() && config.level == Level::WARN {
        filter = filter.with_target(tailwater_text::progress::LOG_TARGET, Level::INFO);
    }
    let sinks = config.outputs.iter().cloned().map(|output| Sink::new(output, config.format)).collect();
    Registry::default().with(Lines(sinks).with_filter(filter)).try_init().ok();
}

/// A log output and its format.
struct Sink {
    output: Output,
    format: Format,
    has_colours: bool,
    is_journal: bool,
}

impl Sink {
    fn new(output: Output, format: Option<Format>) -> Self {
        let is_terminal = match &output {
            Output::Stderr => std::io::stderr().is_terminal(),
            Output::Stdout => std::io::stdout().is_terminal(),
            Output::File(file) => file.is_terminal(),
            Output::Rotated(_) => false,
        };
        let format = format.unwrap_or(if is_terminal { Format::Terminal } else { Format::Json });
        let variable = |name| std::env::var(name).unwrap_or_default();
        let has_colours = is_terminal && variable("NO_COLOR").is_empty() && variable("TERM") != "dumb";
        let is_journal = match &output {
            Output::Stderr => journal::is_journal(std::io::stderr()),
            Output::Stdout => journal::is_journal(std::io::stdout()),
            Output::File(_) | Output::Rotated(_) => false,
        };
        Self { output, format, has_colours, is_journal }
    }

    fn write(&self, line: &Line) {
        let mut text = match self.format {
            Format::Terminal => terminal::render(line, self.has_colours),
            format => written(line, format),
        };
        if self.is_journal {
            text.insert_str(0, journal::prefix(line.level));
        }
        // Ignore write errors, since there is nowhere to report them.
        match &self.output {
            Output::Stderr => std::io::stderr().lock().write_all(text.as_bytes()).ok(),
            Output::Stdout => std::io::stdout().lock().write_all(text.as_bytes()).ok(),
            Output::File(file) => file.as_ref().write_all(text.as_bytes()).ok(),
            Output::Rotated(file) => file.write(text.as_bytes()).ok(),
        };
    }
}

/// Formats a machine-readable line. Control characters are still escaped, because the log may be viewed in a terminal
/// later.
fn written(line: &Line, format: Format) -> String {
    let text = if format == Format::Console { line.console() } else { line.json() };
    without_controls(&text, &['\n', '\t']).into_owned()
}

/// Writes each event to every output.
struct Lines(Vec<Sink>);

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        let level = *metadata.level();
        let ts = timestamp(SystemTime::now());
        let line = Line { level, ts, caller: caller(metadata.file(), metadata.line()), fields };
        for sink in &self.0 {
            sink.write(&line);
        }
    }
}

/// One log event.
struct Line {
    level: Level,
    ts: String,
    caller: String,
    fields: Fields,
}

impl Line {
    /// Formats the event as a JSON object: `level`, `ts`, `caller`, `msg`, then the other fields.
    fn json(&self) -> String {
        // Formatted by hand to keep these four keys first. A map would sort them among the others.
        let mut text = format!(
            "{{\"level\":{},\"ts\":{},\"caller\":{},\"msg\":{}",
            Value::from(self.level.as_str().to_lowercase()),
            Value::from(self.ts.as_str()),
            Value::from(self.caller.as_str()),
            Value::from(self.fields.message.as_str()),
        );
        for (name, value) in &self.fields.others {
            write!(text, ",{}:{value}", Value::from(name.as_str())).expect("writing to a string cannot fail");
        }
        text.push_str("}\n");
        text
    }

    fn console(&self) -> String {
        let Self { level, ts, caller, fields } = self;
        let others = serde_json::to_string(&fields.others).expect("numbers and strings are JSON");
        // Escape newlines, or one message would look like several log lines.
        let message = without_controls(&fields.message, &[]);
        format!("{ts}\t{}\t{caller}\t{message}\t{others}\n", level.as_str().to_lowercase())
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    others: Map<String, Value>,
}

impl Fields {
    fn set(&mut self, field: &Field, value: Value) {
        self.others.insert(field.name().replace('_', "-"), value);
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let text = format!("{value:?}");
        if field.name() == "message" {
            self.message = text;
        } else {
            // The debug output of a list of strings is valid JSON, so log it as an array.
            let list = serde_json::from_str::<Vec<String>>(&text).map(Value::from);
            self.set(field, list.unwrap_or_else(|_| text.into()));
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            value.clone_into(&mut self.message);
        } else if field.name() == "fields" {
            // These are known only at run time, and come as a JSON object.
            self.others.extend(serde_json::from_str::<Map<_, _>>(value).unwrap_or_default());
        } else {
            self.set(field, value.into());
        }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.set(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.set(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.set(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.set(field, value.into());
    }
}

/// Formats a source location like "gateway/src/entry.rs:120", omitting the path prefix, which varies between build
/// machines.
fn caller(file: Option<&str>, line: Option<u32>) -> String {
    let file = file.unwrap_or("unknown");
    let short = file.rsplit_once("crates/").map_or(file, |(_, short)| short);
    format!("{short}:{}", line.unwrap_or(0))
}

/// Formats a time as RFC 3339, in UTC with microseconds.
fn timestamp(now: SystemTime) -> String {
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let days = since.as_secs() / 86_400;
    let second = since.as_secs() % 86_400;
    // Convert days to a calendar date. Years are counted from March, so that the leap day comes last.
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let day_of_era = shifted % 146_097;
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = year_of_era + era * 400 + u64::from(month <= 2);
    let mut text = String::with_capacity(27);
    write!(
        text,
        "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{:06}Z",
        second / 3600,
        second / 60 % 60,
        second % 60,
        since.subsec_micros()
    )
    .expect("writing to a string cannot fail");
    text
}

/// Installs the metrics recorder. A task on `runtime` aggregates its samples.
///
/// # Errors
/// Fails if another recorder is installed.
pub fn start_metrics(runtime: &Handle) -> anyhow::Result<Recorder> {
    let recorder = Recorder::new();
    metrics::set_global_recorder(recorder.clone()).context("can't install the metrics recorder")?;
    runtime.spawn(recorder.clone().keep_aggregating());
    Ok(recorder)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn timestamps_are_utc() {
        let at = |seconds, micros: u32| timestamp(UNIX_EPOCH + Duration::new(seconds, micros * 1000));
        assert_eq!(at(0, 0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(at(951_782_400, 1), "2000-02-29T00:00:00.000001Z");
        assert_eq!(at(1_798_761_599, 0), "2026-12-31T23:59:59.000000Z");
    }

    #[test]
    fn a_caller_is_short() {
        assert_eq!(caller(Some("/build/crates/server/src/main.rs"), Some(7)), "server/src/main.rs:7");
        assert_eq!(caller(None, None), "unknown:0");
    }
}
