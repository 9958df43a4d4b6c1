//! Parses and formats text the way Go's libraries do, because scripts depend on etcdctl's exact output.

use std::fmt::{self, Write as _};
use std::time::Duration;

use tailwater_text::duration::{self, Malformed};
use unicode_properties::{GeneralCategoryGroup as Group, UnicodeGeneralCategory as _};

/// Displays text in quotes, with unprintable characters escaped.
pub(crate) struct Quoted<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_char('"')?;
        for chunk in self.0.utf8_chunks() {
            escape_text(chunk.valid(), out)?;
            for byte in chunk.invalid() {
                write!(out, "\\x{byte:02x}")?;
            }
        }
        out.write_char('"')
    }
}

/// Returns the text as [`Quoted`] displays it.
pub(crate) fn quote(text: impl AsRef<[u8]>) -> String {
    Quoted(text.as_ref()).to_string()
}

/// Copies each run of plain ASCII at once, which is most of a typical key or value.
fn escape_text(mut text: &str, out: &mut fmt::Formatter<'_>) -> fmt::Result {
    let is_special = |byte: u8| matches!(byte, ..b' ' | b'"' | b'\\' | 0x7f..);
    while let Some(at) = text.bytes().position(is_special) {
        let (plain, rest) = text.split_at(at);
        out.write_str(plain)?;
        let mut letters = rest.chars();
        escape(letters.next().expect("a character begins at the special byte"), out)?;
        text = letters.as_str();
    }
    out.write_str(text)
}

fn escape(c: char, out: &mut fmt::Formatter<'_>) -> fmt::Result {
    let is_printable = || !matches!(c.general_category_group(), Group::Separator | Group::Other);
    match c {
        '"' => out.write_str("\\\""),
        '\\' => out.write_str("\\\\"),
        '\x07' => out.write_str("\\a"),
        '\x08' => out.write_str("\\b"),
        '\x0c' => out.write_str("\\f"),
        '\n' => out.write_str("\\n"),
        '\r' => out.write_str("\\r"),
        '\t' => out.write_str("\\t"),
        '\x0b' => out.write_str("\\v"),
        c if c.is_ascii_control() => write!(out, "\\x{:02x}", u32::from(c)),
        c if is_printable() => out.write_char(c),
        ..='\u{ffff}' => write!(out, "\\u{:04x}", u32::from(c)),
        _ => write!(out, "\\U{:08x}", u32::from(c)),
    }
}

/// Parses a quoted string at the start of `text`. Returns its bytes and the remaining text.
pub(crate) fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    let mut left = text.strip_prefix('"')?;
    let mut out = Vec::new();
    loop {
        let c = left.chars().next()?;
        left = &left[c.len_utf8()..];
        match c {
            '"' => return Some((out, left)),
            '\n' => return None,
            '\\' => left = unescape(left, &mut out)?,
            c => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// Parses the escape sequence after a backslash.
fn unescape<'a>(text: &'a str, out: &mut Vec<u8>) -> Option<&'a str> {
    let c = text.chars().next()?;
    let left = &text[c.len_utf8()..];
    let number = |text: &str, base| u32::from_str_radix(text, base).ok();
    let plain = match c {
        'a' => 0x07,
        'b' => 0x08,
        'f' => 0x0c,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 0x0b,
        '\\' => b'\\',
        '"' => b'"',
        'x' => {
            out.push(u8::try_from(number(left.get(..2)?, 16)?).ok()?);
            return left.get(2..);
        }
        '0'..='7' => {
            out.push(u8::try_from(number(text.get(..3)?, 8)?).ok()?);
            return text.get(3..);
        }
        'u' | 'U' => {
            let digits = if c == 'u' { 4 } else { 8 };
            let c = char::from_u32(number(left.get(..digits)?, 16)?)?;
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            return left.get(digits..);
        }
        _ => return None,
    };
    out.push(plain);
    Some(left)
}

pub(crate) fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {}: invalid syntax", quote(text))),
    }
}

pub(crate) fn parse_int(text: &str, base: u32) -> Result<i64, String> {
    i64::from_str_radix(text, base).map_err(|error| number_error("ParseInt", text, &error))
}

pub(crate) fn parse_uint(text: &str, base: u32) -> Result<u64, String> {
    // Rust accepts a leading plus sign, but Go does not.
    let text_read = if text.starts_with('+') { "" } else { text };
    u64::from_str_radix(text_read, base).map_err(|error| number_error("ParseUint", text, &error))
}

fn number_error(function: &str, text: &str, error: &std::num::ParseIntError) -> String {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    let reason = match error.kind() {
        PosOverflow | NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    format!("strconv.{function}: parsing {}: {reason}", quote(text))
}

/// Parses a duration. Negative durations are clamped to zero, so that the timeout expires immediately.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match duration::parse_unsigned(text.strip_prefix(['-', '+']).unwrap_or(text)) {
        Ok(_) if text.starts_with('-') => Ok(Duration::ZERO),
        Ok(parsed) => Ok(parsed),
        Err(Malformed::Number) => Err(format!("time: invalid duration {}", quote(text))),
        Err(Malformed::Unit("")) => Err(format!("time: missing unit in duration {}", quote(text))),
        Err(Malformed::Unit(unit)) => Err(format!("time: unknown unit {} in duration {}", quote(unit), quote(text))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_quoted_as_in_go() {
        assert_eq!(
            quote("a\"b\\c'\n\x07\x01\x7f é\u{301}\u{a0}\u{1f600}\u{e000}"),
            "\"a\\\"b\\\\c'\\n\\a\\x01\\x7f é\u{301}\\u00a0\u{1f600}\\ue000\""
        );
        assert_eq!(quote(b"\xff\x00a"), r#""\xff\x00a""#);
        assert_eq!(quote(" ~\x1f\u{80}\u{e0001}end"), r#"" ~\x1f\u0080\U000e0001end""#);
        assert_eq!(unquote(r#""a\"\x41\u00e9\101\n" rest"#), Some(("a\"AéA\n".into(), " rest")));
        for wrong in ["a", "\"a", r#""\q""#, r#""\x4""#] {
            assert_eq!(unquote(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn durations_are_parsed_and_formatted_as_in_go() {
        for text in ["0s", "1ns", "1.5µs", "20.05ms", "1.234567891s", "2m0.5s", "1h0m3s"] {
            assert_eq!(parse_duration(text).map(duration::format).as_deref(), Ok(text));
        }
        assert_eq!(parse_duration("5"), Err("time: missing unit in duration \"5\"".to_owned()));
        assert_eq!(parse_duration("5x"), Err("time: unknown unit \"x\" in duration \"5x\"".to_owned()));
        assert_eq!(parse_duration(""), Err("time: invalid duration \"\"".to_owned()));
        assert_eq!(parse_duration("-3s"), Ok(Duration::ZERO));
    }
}
