//! Converts counts to rates, and writes sizes and durations as the values of settings.

use std::time::Duration;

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

/// Formats a size in the shortest form that [`sakia_admin::parse::size`] reads back exactly.
pub(crate) fn exact_size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 6] =
        [(1_000_000_000, "GB"), (1 << 30, "GiB"), (1_000_000, "MB"), (1 << 20, "MiB"), (1000, "kB"), (1 << 10, "KiB")];
    match UNITS.iter().find(|(unit, _)| bytes >= *unit && bytes.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("{}{name}", bytes / unit),
        None => format!("{bytes}B"),
    }
}

/// Formats a duration in a form that [`sakia_admin::parse::duration`] reads back exactly.
pub(crate) fn exact_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

pub(crate) fn format_latency(micros: f64) -> String {
    sakia_admin::format::duration_seconds(micros / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_sizes_round_trip() {
        for (bytes, text) in [(0, "0B"), (1001, "1001B"), (2000, "2kB"), (16_384, "16KiB"), (50_000_000, "50MB")] {
            assert_eq!((exact_size(bytes).as_str(), sakia_admin::parse::size(text)), (text, Ok(bytes)));
        }
    }
}
