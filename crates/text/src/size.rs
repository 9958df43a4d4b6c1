//! Sizes in bytes.

use std::str::FromStr;

use bytesize::ParseOptions;

/// Parses a size such as `8589934592` or `8GiB` into bytes.
///
/// # Errors
/// Fails if the value is malformed or too large.
pub fn parse<T: FromStr + TryFrom<u64>>(text: &str) -> Result<T, String> {
    if let Ok(bytes) = text.parse() {
        return Ok(bytes);
    }
    let bytes = bytes(text).ok_or("give a number of bytes, or a size with a unit, such as 512MiB or 8GiB")?;
    T::try_from(bytes).map_err(|_| "the size is too large".to_owned())
}

/// Parses a number with a unit. Returns `None` if it is malformed or overflows a `u64`.
fn bytes(text: &str) -> Option<u64> {
    // The library would take `1.5` for one byte, and `8G` for 8 GB. Both were more likely meant as GiB.
    let has_unit = text.ends_with(|c: char| c.is_ascii_alphabetic());
    let has_digits = text.split('.').all(|part| part.starts_with(|c: char| c.is_ascii_digit()));
    let bytes = ParseOptions::default().reject_short_units().parse(text).ok()?.as_u64();
    // It saturates instead of reporting an overflow.
    (has_unit && has_digits && bytes < u64::MAX).then_some(bytes)
}

/// Formats a size in the syntax that flags accept, using the largest suitable binary unit, such as `1.5MiB`.
pub fn exact(bytes: usize) -> String {
    let units = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let (name, unit) = units.into_iter().find(|(_, unit)| bytes >= *unit).unwrap_or(("B", 1));
    format!("{}{name}", bytes as f64 / unit as f64)
}

/// Formats a size in powers of 1000, as in etcdctl's tables: `83 MB`, `2.1 GB`.
pub fn decimal(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let mut unit = 0;
    let mut scale = 1u64;
    while bytes / scale >= 1000 {
        unit += 1;
        scale *= 1000;
    }
    // Convert to tenths, rounding half up.
    let tenths = (u128::from(bytes) * 10 + u128::from(scale) / 2) / u128::from(scale);
    match tenths {
        ..100 => format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]),
        // Round half to even.
        _ => {
            let whole = tenths / 10;
            let rest = tenths % 10;
            let is_up = rest > 5 || (rest == 5 && whole % 2 == 1);
            format!("{} {}", whole + u128::from(is_up), UNITS[unit])
        }
    }
}

/// Formats a size in powers of 1024, with about three significant digits: `1.5 KiB`.
pub fn binary(count: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut unit = 0;
    let mut whole = count;
    let mut rest = 0;
    while whole >= 1024 && unit + 1 < UNITS.len() {
        rest = whole % 1024;
        whole /= 1024;
        unit += 1;
    }
    match (unit, whole) {
        (0, _) | (_, 100..) => format!("{whole} {}", UNITS[unit]),
        _ => format!("{whole}.{} {}", rest * 10 / 1024, UNITS[unit]),
    }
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
            ("512Mi", 512 << 20),
            ("8 GB", 8_000_000_000),
            ("1.5MiB", 1_572_864),
            ("0", 0),
            ("-1", -1),
            ("7B", 7),
        ] {
            assert_eq!(parse::<i64>(text), Ok(bytes), "{text}");
        }
        for text in ["", "GiB", "8G", "8Gib5", "x", "1.GiB", ".5GiB", "1.2.3GiB", "-1GiB", "99999999999TiB", "1,5GiB"] {
            assert!(parse::<i64>(text).is_err(), "{text:?}");
        }
        assert!(parse::<u64>("1.5").is_err(), "a unit was forgotten");
        assert!(parse::<u64>("99999999999TiB").is_err(), "an overflow");
        assert!(parse::<u32>("4GiB").is_err(), "one too many");
        assert_eq!(parse::<u32>("4294967295"), Ok(u32::MAX));
    }

    #[test]
    fn bytes_are_short() {
        let shown = [0, 1023, 1536, 150 << 10, (5 << 30) + (1 << 29)].map(binary);
        assert_eq!(shown, ["0 B", "1023 B", "1.5 KiB", "150 KiB", "5.5 GiB"]);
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
            assert_eq!(decimal(bytes), text);
        }
    }
}
