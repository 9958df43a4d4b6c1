//! Parses durations with units. A plain number has the same meaning as in etcd.

use std::time::Duration;

use tailwater_text::duration;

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
    let expected = || format!("specify a whole number of {name}, or a duration with a unit, such as 500ms, 5s or 1m");
    let nanos = duration::parse(text).map_err(|_| expected())?.as_nanos();
    if nanos % unit.as_nanos() != 0 {
        return Err(expected());
    }
    u32::try_from(nanos / unit.as_nanos()).map_err(|_| "the duration is too long".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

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
