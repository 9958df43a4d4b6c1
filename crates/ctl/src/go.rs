//! Parses and formats text as Go's libraries do, because scripts depend on etcdctl's exact output.

use std::fmt::Write as _;
use std::time::Duration;

/// Quotes text and escapes unprintable characters.
pub(crate) fn quote(text: impl AsRef<[u8]>) -> String {
    let mut out = String::from('"');
    for chunk in text.as_ref().utf8_chunks() {
        chunk.valid().chars().for_each(|c| escape(c, &mut out));
        for byte in chunk.invalid() {
            write!(out, "\\x{byte:02x}").expect("a string takes everything");
        }
    }
    out.push('"');
    out
}

fn escape(c: char, out: &mut String) {
    // Test the character after a letter, so that a combining accent counts as printable.
    let is_printable = || c == ' ' || ['a', c].iter().collect::<String>().escape_debug().count() == 2;
    match c {
        '"' => out.push_str("\\\""),
        '\\' => out.push_str("\\\\"),
        '\'' => out.push(c),
        '\x07' => out.push_str("\\a"),
        '\x08' => out.push_str("\\b"),
        '\x0c' => out.push_str("\\f"),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        '\x0b' => out.push_str("\\v"),
        c if is_printable() => out.push(c),
        c => {
            let code = u32::from(c);
            let written = match code {
                ..0x80 => write!(out, "\\x{code:02x}"),
                0x80..0x1_0000 => write!(out, "\\u{code:04x}"),
                _ => write!(out, "\\U{code:08x}"),
            };
            written.expect("a string takes everything");
        }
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

/// Parses a duration such as `1h30m` or `1.5s`. A negative duration becomes zero, so that a timeout expires at once.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("time: invalid duration {}", quote(text));
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if unsigned == "0" {
        return Ok(Duration::ZERO);
    }
    let (mut left, mut sum) = (unsigned, Duration::ZERO);
    while !left.is_empty() {
        let number_len = left.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(left.len());
        let number: f64 = left[..number_len].parse().map_err(|_| invalid())?;
        left = &left[number_len..];
        let unit_len = left.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(left.len());
        let seconds = match &left[..unit_len] {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            "us" | "µs" | "μs" => 1e-6,
            "ns" => 1e-9,
            "" => return Err(format!("time: missing unit in duration {}", quote(text))),
            unit => return Err(format!("time: unknown unit {} in duration {}", quote(unit), quote(text))),
        };
        let part = Duration::try_from_secs_f64(number * seconds).map_err(|_| invalid())?;
        sum = sum.checked_add(part).ok_or_else(invalid)?;
        left = &left[unit_len..];
    }
    match (unsigned, text) {
        ("", _) => Err(invalid()),
        (_, text) if text.starts_with('-') => Ok(Duration::ZERO),
        _ => Ok(sum),
    }
}

/// Formats a duration: `1.234567ms`, `2m0.5s`.
pub(crate) fn duration(duration: Duration) -> String {
    // Formats a number with up to `digits` decimal places, without trailing zeros.
    let with_fraction = |number: u128, digits: u32| {
        let unit = 10u128.pow(digits);
        let width = usize::try_from(digits).expect("a few digits");
        let fraction = format!("{:0width$}", number % unit);
        match fraction.trim_end_matches('0') {
            "" => (number / unit).to_string(),
            fraction => format!("{}.{fraction}", number / unit),
        }
    };
    let nanos = duration.as_nanos();
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", with_fraction(nanos, 3)),
        1_000_000..1_000_000_000 => format!("{}ms", with_fraction(nanos, 6)),
        _ => {
            let minutes = nanos / 60_000_000_000;
            let seconds = with_fraction(nanos % 60_000_000_000, 9);
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{seconds}s"),
                (0, minutes) => format!("{minutes}m{seconds}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

/// Formats a size in powers of 1000, as in etcdctl's tables: `83 MB`, `2.1 GB`.
pub(crate) fn size(bytes: i64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let bytes = bytes.max(0).unsigned_abs();
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let (mut unit, mut scale) = (0, 1u64);
    while bytes / scale >= 1000 {
        (unit, scale) = (unit + 1, scale * 1000);
    }
    // Convert to tenths, rounding half up.
    let tenths = (u128::from(bytes) * 10 + u128::from(scale) / 2) / u128::from(scale);
    match tenths {
        ..100 => format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]),
        // Round half to even.
        _ => {
            let (whole, rest) = (tenths / 10, tenths % 10);
            let is_up = rest > 5 || (rest == 5 && whole % 2 == 1);
            format!("{} {}", whole + u128::from(is_up), UNITS[unit])
        }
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
        assert_eq!(unquote(r#""a\"\x41\u00e9\101\n" rest"#), Some(("a\"AéA\n".into(), " rest")));
        for wrong in ["a", "\"a", r#""\q""#, r#""\x4""#] {
            assert_eq!(unquote(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn durations_are_parsed_and_formatted_as_in_go() {
        for text in ["0s", "1ns", "1.5µs", "20.05ms", "1.234567891s", "2m0.5s", "1h0m3s"] {
            assert_eq!(parse_duration(text).map(duration).as_deref(), Ok(text));
        }
        assert_eq!(parse_duration("5"), Err("time: missing unit in duration \"5\"".to_owned()));
        assert_eq!(parse_duration("5x"), Err("time: unknown unit \"x\" in duration \"5x\"".to_owned()));
        assert_eq!(parse_duration(""), Err("time: invalid duration \"\"".to_owned()));
        assert_eq!(parse_duration("-3s"), Ok(Duration::ZERO));
    }

    #[test]
    fn sizes_are_formatted_as_in_etcdctl() {
        for (bytes, text) in [
            (9, "9 B"),
            (10, "10 B"),
            (1000, "1.0 kB"),
            (20_480, "20 kB"),
            (82_854_982, "83 MB"),
            (2_147_483_648, "2.1 GB"),
        ] {
            assert_eq!(size(bytes), text);
        }
    }
}
