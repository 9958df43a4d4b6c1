//! Parses sizes and durations with units. A plain number has the same meaning as in etcd.

use std::str::FromStr;
use std::time::Duration;

use crate::config::duration;

/// Size units in lower case: binary units, including Kubernetes's spellings, and decimal units.
const SIZES: &[(&str, u64)] = &[
    ("b", 1),
    ("kib", 1 << 10),
    ("ki", 1 << 10),
    ("mib", 1 << 20),
    ("mi", 1 << 20),
    ("gib", 1 << 30),
    ("gi", 1 << 30),
    ("tib", 1 << 40),
    ("ti", 1 << 40),
    ("kb", 1_000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("tb", 1_000_000_000_000),
];

/// Maximum number of decimal places.
const DECIMALS_MAX: usize = 6;

/// Parses a size such as `8589934592` or `8GiB` into bytes.
///
/// # Errors
/// Fails if the value is malformed or too large.
pub(super) fn size<T: FromStr + TryFrom<u64>>(text: &str) -> Result<T, String> {
    if let Ok(bytes) = text.parse() {
        return Ok(bytes);
    }
    let bytes = bytes(text).ok_or("give a number of bytes, or a size with a unit, such as 512MiB or 8GiB")?;
    T::try_from(bytes).map_err(|_| "this is too large".to_owned())
}

/// Parses a number with a unit. Returns `None` if it is malformed or overflows a `u64`.
fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let unit = unit.trim_start().to_ascii_lowercase();
    let (_, unit) = SIZES.iter().find(|(name, _)| *name == unit)?;
    let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
    if decimals.len() > DECIMALS_MAX {
        return None;
    }
    let one = 10_u64.pow(u32::try_from(decimals.len()).ok()?);
    let part = decimals.parse::<u64>().ok()? * unit / one;
    whole.parse::<u64>().ok()?.checked_mul(*unit)?.checked_add(part)
}

/// Parses a duration such as `100` or `100ms` into milliseconds.
///
/// # Errors
/// Fails if the value is malformed, too large, or not a whole number of milliseconds.
pub(super) fn milliseconds(text: &str) -> Result<u32, String> {
    count(text, Duration::from_millis(1), "milliseconds")
}

/// Parses a duration such as `300` or `5m` into seconds.
///
/// # Errors
/// Fails if the value is malformed, too large, or not a whole number of seconds.
pub(super) fn seconds(text: &str) -> Result<u32, String> {
    count(text, Duration::from_secs(1), "seconds")
}

fn count(text: &str, unit: Duration, name: &str) -> Result<u32, String> {
    if let Ok(count) = text.parse() {
        return Ok(count);
    }
    let expected = || format!("give whole {name}, or a time with a unit, such as 500ms, 5s or 1m");
    let nanos = duration::parse(text).map_err(|_| expected())?.as_nanos();
    if nanos % unit.as_nanos() != 0 {
        return Err(expected());
    }
    u32::try_from(nanos / unit.as_nanos()).map_err(|_| "this is too long".to_owned())
}

/// Formats a size with the largest binary unit that fits, such as `1.5MiB`.
pub(super) fn size_text(bytes: usize) -> String {
    let units = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let (name, unit) = units.into_iter().find(|(_, unit)| bytes >= *unit).unwrap_or(("B", 1));
    format!("{}{name}", bytes as f64 / unit as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units_or_are_bytes() {
        for (text, bytes) in [
            ("8589934592", 8 << 30),
            ("8GiB", 8 << 30),
            ("8gib", 8 << 30),
            ("8Gi", 8 << 30),
            ("8 GB", 8_000_000_000),
            ("1.5MiB", 1_572_864),
            ("0", 0),
            ("-1", -1),
            ("7B", 7),
        ] {
            assert_eq!(size::<i64>(text), Ok(bytes), "{text}");
        }
        for text in ["", "GiB", "8G", "8Gib5", "x", "1.GiB", ".5GiB", "1.2.3GiB", "-1GiB", "99999999999TiB", "1,5GiB"] {
            assert!(size::<i64>(text).is_err(), "{text:?}");
        }
        assert!(size::<u32>("4GiB").is_err(), "one too many");
        assert_eq!(size::<u32>("4294967295"), Ok(u32::MAX));
    }

    #[test]
    fn times_take_a_unit_or_use_the_default_unit() {
        assert_eq!((milliseconds("100"), milliseconds("100ms"), milliseconds("1.5s")), (Ok(100), Ok(100), Ok(1500)));
        assert_eq!((seconds("300"), seconds("5m")), (Ok(300), Ok(300)));
        for text in ["", "x", "500us", "-1", "1000h99999999h"] {
            assert!(milliseconds(text).is_err(), "{text:?}");
        }
        assert!(seconds("1500ms").is_err());
    }
}
