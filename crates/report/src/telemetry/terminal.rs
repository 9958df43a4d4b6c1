//! Human-readable log lines for a terminal: time, level, message, fields.
//!
//! Fields may contain untrusted keys, names and addresses. Control characters are escaped so that the terminal doesn't
//! interpret them.

use std::fmt::Write as _;

use serde_json::Value;
use tailwater_text::without_controls;
use tracing::Level;

use super::Line;

/// The log message for a server that failed to start or had to stop. The `reason` field holds the cause.
pub const SERVER_STOPPED: &str = "server stopped";

const DIM: &str = "\x1b[2m";
const RED: &str = "\x1b[31m";
const GREEN: &str = "\x1b[32m";
const YELLOW: &str = "\x1b[33m";
const RESET: &str = "\x1b[0m";

/// Formats a line as `12:04:05.123Z WARN  message  field=value`, with the time in UTC.
pub(super) fn render(line: &Line, has_colours: bool) -> String {
    let fields = &line.fields;
    // Print a fatal error in the same style as any other command's error.
    if fields.message == SERVER_STOPPED
        && let Some(Value::String(reason)) = fields.others.get("reason")
    {
        return format!("error: {}\n", without_controls(reason, &[]));
    }
    let paint = |colour: &'static str| if has_colours { (colour, RESET) } else { ("", "") };
    let (dim, undim) = paint(DIM);
    let (colour, reset) = match line.level {
        Level::ERROR => paint(RED),
        Level::WARN => paint(YELLOW),
        Level::INFO => paint(GREEN),
        _ => paint(DIM),
    };
    // "2026-12-20T12:04:05.123456Z"
    let time = line.ts.get(11..23).unwrap_or(&line.ts);
    let message = without_controls(&fields.message, &[]);
    let mut text = format!("{dim}{time}Z{undim} {colour}{:<5}{reset} {message}", line.level.as_str());
    for (at, (name, value)) in fields.others.iter().enumerate() {
        let gap = if at == 0 { "  " } else { " " };
        write!(text, "{gap}{dim}{name}={undim}{}", shown(value)).expect("writing to a string cannot fail");
    }
    text.push('\n');
    text
}

/// Formats a field value. Strings are quoted only if they would otherwise be ambiguous.
fn shown(value: &Value) -> String {
    let is_clear = |c: char| !c.is_whitespace() && !c.is_control() && c != '"' && c != '=' && c != '\\';
    match value {
        Value::String(text) if !text.is_empty() && text.chars().all(is_clear) => {
            without_controls(text, &[]).into_owned()
        }
        other => without_controls(&other.to_string(), &[]).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tailwater_config::log::Format;

    use super::super::{Fields, written};
    use super::*;

    fn line(level: Level, message: &str, others: &Value) -> Line {
        let others = others.as_object().expect("fields").clone();
        let fields = Fields { message: message.into(), others };
        Line { level, ts: "2026-12-20T12:04:05.123456Z".into(), caller: "server/src/a.rs:1".into(), fields }
    }

    #[test]
    fn a_line_has_time_level_message_and_fields() {
        let seen = line(Level::WARN, "slow disk", &json!({"took": 5, "path": "/a", "why": "it is old", "empty": ""}));
        let plain = "12:04:05.123Z WARN  slow disk  empty=\"\" path=/a took=5 why=\"it is old\"\n";
        assert_eq!(render(&seen, false), plain);
        let coloured = render(&seen, true);
        assert!(coloured.contains("\x1b[33mWARN \x1b[0m slow disk"), "{coloured:?}");
        let (mut bare, mut rest) = (String::new(), coloured.as_str());
        while let Some((before, after)) = rest.split_once('\x1b') {
            bare.push_str(before);
            rest = after.split_once('m').expect("a colour").1;
        }
        assert_eq!(bare + rest, plain);
    }

    #[test]
    fn control_characters_in_fields_are_escaped() {
        let evil = "a\x1b[2J\x07\u{9b}31m\u{7f}\r\nb\u{202e}";
        let seen = line(Level::INFO, evil, &json!({"key": evil, "list": [evil], "reason": "x\u{9b}y"}));
        for text in [render(&seen, false), written(&seen, Format::Json), written(&seen, Format::Console)] {
            let body = text.strip_suffix('\n').expect("a whole line");
            assert!(!body.chars().any(|c| c.is_control() && c != '\t' || c == '\u{202e}'), "{body:?}");
            assert!(body.contains("\\u001b[2J"), "{body}");
        }
        let json: Value = serde_json::from_str(&written(&seen, Format::Json)).expect("still JSON");
        assert_eq!(json["key"], evil);
    }

    #[test]
    fn fatal_error_is_printed_like_a_command_error() {
        let seen = line(Level::ERROR, SERVER_STOPPED, &json!({"reason": "no port\x1b; free one"}));
        assert_eq!(render(&seen, true), "error: no port\\u001b; free one\n");
    }
}
