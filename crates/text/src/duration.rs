//! Durations in Go's syntax, as accepted by etcd's flags: "5s", "1h30m", "1.5s", "300ms". Tailwater's own flags also
//! accept days.

use std::time::Duration;

/// Parses a duration.
///
/// # Errors
/// Fails if `text` is not a valid duration. The message says what is expected.
pub fn parse(text: &str) -> Result<Duration, String> {
    parse_unsigned(text)
        .map_err(|_| format!("{text:?} is not a duration; give a number with a unit, such as 5s, 10m or 1h30m"))
}

/// Parses a duration that may begin with whole days, which Go's syntax lacks: "7d", "1d12h".
///
/// # Errors
/// Fails if `text` is not a valid duration. The message says what is expected.
pub fn parse_with_days(text: &str) -> Result<Duration, String> {
    let in_hours = match text.split_once('d') {
        Some((days, rest)) => days.parse::<u32>().ok().map(|days| format!("{}h{rest}", 24 * u64::from(days))),
        None => Some(text.to_owned()),
    };
    in_hours
        .and_then(|text| parse(&text).ok())
        .ok_or_else(|| format!("{text:?} is not a duration; give a number with a unit, such as 5s, 10m, 1h30m or 7d"))
}

/// The invalid part of a duration.
#[derive(Debug)]
pub enum Malformed<'a> {
    /// A number is missing, malformed or too large.
    Number,
    /// An unknown unit. The string is empty if the unit is missing.
    Unit(&'a str),
}

/// Like [`parse`], but for callers that write their own error message.
///
/// # Errors
/// See [`Malformed`].
pub fn parse_unsigned(text: &str) -> Result<Duration, Malformed<'_>> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut left = text;
    let mut sum = Duration::ZERO;
    while !left.is_empty() {
        let number_len = left.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(left.len());
        let number: f64 = left[..number_len].parse().map_err(|_| Malformed::Number)?;
        left = &left[number_len..];
        let unit_len = left.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(left.len());
        let seconds = match &left[..unit_len] {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            "us" | "µs" | "μs" => 1e-6,
            "ns" => 1e-9,
            unit => return Err(Malformed::Unit(unit)),
        };
        let part = Duration::try_from_secs_f64(number * seconds).map_err(|_| Malformed::Number)?;
        sum = sum.checked_add(part).ok_or(Malformed::Number)?;
        left = &left[unit_len..];
    }
    if text.is_empty() { Err(Malformed::Number) } else { Ok(sum) }
}

/// Formats a duration: `1.234567ms`, `2m0.5s`.
pub fn format(duration: Duration) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_duration_syntax() {
        assert_eq!(parse("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(parse("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(parse("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse("0"), Ok(Duration::ZERO));
        for text in ["", "5", "s", "-5s", "5 s", "5x", "7d", "1..2s", "99999999999999999999h"] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn our_own_durations_may_begin_with_whole_days() {
        for (text, hours) in [("7d", 168), ("1d12h", 36), ("36h", 36), ("0", 0)] {
            assert_eq!(parse_with_days(text), Ok(Duration::from_secs(hours * 3600)));
        }
        for text in ["d", "7", "7days", "1d2", "1h2d", "1.5d", "-1d"] {
            assert!(parse_with_days(text).is_err(), "{text}");
        }
    }
}
