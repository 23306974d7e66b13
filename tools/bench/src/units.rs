//! Parses and formats quantities with units. `kB`, `MB` and `GB` are powers of 1,000, and `KiB`, `MiB` and `GiB` are
//! powers of 1,024.

use std::time::Duration;

use bytesize::ByteSize;

/// Converts a count for a rate or a ratio. Counts above 2^53 lose their lowest bits.
pub(crate) fn to_f64(count: u64) -> f64 {
    count as f64
}

/// Rounds a rate or a product to a count. The result saturates outside the range of `u64`.
pub(crate) fn to_u64(value: f64) -> u64 {
    value.round() as u64
}

/// Returns `count` per second, or 0 if no time has elapsed.
pub(crate) fn per_second(count: u64, elapsed: Duration) -> f64 {
    if elapsed.is_zero() { 0.0 } else { to_f64(count) / elapsed.as_secs_f64() }
}

pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let size: ByteSize = text.parse().map_err(|_| "expected a size such as 100, 16KiB or 2GB")?;
    Ok(size.as_u64())
}

/// Parses a duration such as `1h 30m`. Call this instead of humantime, which panics on some sums that overflow.
#[must_use]
pub fn parse_unlimited_duration(text: &str) -> Option<Duration> {
    // An overflow needs more than 10^11 years, which a text within these limits cannot express.
    let is_short = text.len() <= 64 && text.split(char::is_alphabetic).all(|number| number.trim().len() <= 10);
    is_short.then(|| humantime::parse_duration(text).ok()).flatten()
}

/// Parses a duration of at most one year.
///
/// # Errors
/// Returns a message for the user.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    // The limit keeps sums of durations and instants from overflowing.
    const LIMIT: Duration = Duration::from_secs(365 * 86_400);
    match parse_unlimited_duration(text) {
        Some(duration) if duration <= LIMIT => Ok(duration),
        Some(_) => Err("the limit is one year".to_owned()),
        None => Err("expected a time with a unit, such as 500us, 20ms, 30s or 5m".to_owned()),
    }
}

/// Formats a size in the shortest form that [`parse_size`] reads back exactly.
pub(crate) fn exact_size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 6] =
        [(1_000_000_000, "GB"), (1 << 30, "GiB"), (1_000_000, "MB"), (1 << 20, "MiB"), (1000, "kB"), (1 << 10, "KiB")];
    match UNITS.iter().find(|(unit, _)| bytes >= *unit && bytes.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("{}{name}", bytes / unit),
        None => format!("{bytes}B"),
    }
}

/// Formats a duration in a form that [`parse_duration`] reads back exactly.
pub(crate) fn exact_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

/// Formats a size with at least three significant digits, such as `1.25 GB`.
pub(crate) fn format_bytes(bytes: f64) -> String {
    match [(1e9, "GB"), (1e6, "MB"), (1e3, "kB")].into_iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, name)) => format!("{} {name}", significant(bytes / unit)),
        None => format!("{bytes:.0} B"),
    }
}

/// Formats a latency in milliseconds, or in seconds from ten seconds on.
pub(crate) fn format_latency(micros: f64) -> String {
    if micros < 1e7 { format!("{} ms", significant(micros / 1e3)) } else { format!("{} s", significant(micros / 1e6)) }
}

/// Formats a count with thousands separators.
pub(crate) fn format_count(count: u64) -> String {
    match count / 1000 {
        0 => count.to_string(),
        thousands => format!("{},{:03}", format_count(thousands), count % 1000),
    }
}

fn significant(value: f64) -> String {
    let decimals = usize::from(value < 100.0) + usize::from(value < 10.0);
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_sizes_round_trip() {
        for (bytes, text) in [(0, "0B"), (1001, "1001B"), (2000, "2kB"), (16_384, "16KiB"), (50_000_000, "50MB")] {
            assert_eq!((exact_size(bytes).as_str(), parse_size(text)), (text, Ok(bytes)));
        }
    }

    #[test]
    fn duration_needs_a_unit_and_is_bounded() {
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_duration("0"), Ok(Duration::ZERO));
        assert!(["30", "-1s", "500000000000y", "2y"].iter().all(|text| parse_duration(text).is_err()));
    }

    #[test]
    fn quantities_have_three_significant_digits() {
        assert_eq!([999.0, 1234.0, 45.67e6, 321.4e9].map(format_bytes), ["999 B", "1.23 kB", "45.7 MB", "321 GB"]);
        assert_eq!([250.0, 1_204_000.0, 12e6].map(format_latency), ["0.25 ms", "1204 ms", "12.0 s"]);
        assert_eq!([999, 1000, 12_034_005].map(format_count), ["999", "1,000", "12,034,005"]);
    }
}
