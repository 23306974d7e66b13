//! Parses sizes, rates, durations and times that a user has typed.
//!
//! `kB`, `MB` and `GB` are powers of 1,000, and `KiB`, `MiB` and `GiB` are powers of 1,024. An error is a message for
//! the user, in the form that clap expects of a value parser.

use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;

/// Parses a number of bytes with an optional unit.
///
/// # Errors
/// Returns a message for the user if `text` is not a number with a known unit.
pub fn size(text: &str) -> Result<u64, String> {
    let size: ByteSize = text.parse().map_err(|_| "expected a size such as 100, 16KiB or 2GB")?;
    Ok(size.as_u64())
}

/// Parses a positive number of bytes per second, with or without `/s`. The result fits into Kafka's `long`.
///
/// # Errors
/// Returns a message for the user if the rate is malformed, zero or too large, or if its unit ends with a lowercase
/// `b`, which could mean bits.
pub fn byte_rate(text: &str) -> Result<u64, String> {
    let amount = text.strip_suffix("/s").unwrap_or(text);
    match size(amount) {
        // With a lowercase b, the amount could mean bits.
        Ok(bytes) if bytes > 0 && i64::try_from(bytes).is_ok() && !amount.ends_with('b') => Ok(bytes),
        _ => Err("expected bytes per second above 0, such as 10MB/s, 512KiB/s or 1048576".to_owned()),
    }
}

/// Parses a duration such as `1h 30m`. The limit of one year keeps sums of durations and instants from overflowing.
///
/// # Errors
/// Returns a message for the user if `text` is malformed, has no unit, or exceeds one year.
pub fn duration(text: &str) -> Result<Duration, String> {
    match unlimited_duration(text) {
        Some(duration) if duration <= Duration::from_hours(365 * 24) => Ok(duration),
        Some(_) => Err("the limit is one year".to_owned()),
        None => Err("expected a time with a unit, such as 500us, 20ms, 30s or 5m".to_owned()),
    }
}

fn unlimited_duration(text: &str) -> Option<Duration> {
    // humantime panics on some sums that overflow. That needs more than 10^11 years, which a text within these limits
    // cannot express.
    let is_short = text.len() <= 64 && text.split(char::is_alphabetic).all(|number| number.trim().len() <= 10);
    if is_short { humantime::parse_duration(text).ok() } else { None }
}

/// Parses an age such as `15m`, or a date with an optional time, into milliseconds since the Unix epoch. A time without
/// a UTC offset is in UTC. The result is never negative.
pub fn timestamp_ms(text: &str, now_ms: i64) -> Option<i64> {
    let to_ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    if let Some(age) = unlimited_duration(text) {
        return Some(now_ms.saturating_sub(to_ms(age)).max(0));
    }
    let text = text.trim_end_matches("UTC").trim_end();
    let (local, offset_minutes) = split_utc_offset(text).unwrap_or((text, 0));
    // humantime ignores a UTC offset that follows a fraction of a second.
    if !local.is_ascii() || local.contains('+') {
        return None;
    }
    let mut completions = ["", ":00", " 00:00:00"].into_iter();
    let time = completions.find_map(|rest| humantime::parse_rfc3339_weak(&format!("{local}{rest}")).ok())?;
    Some((to_ms(time.duration_since(UNIX_EPOCH).ok()?) - offset_minutes * 60_000).max(0))
}

/// Parses a number since the Unix epoch into milliseconds. Its size shows whether it is in seconds, microseconds or
/// nanoseconds instead: in milliseconds, it would be in early 1970 or thousands of years from now.
pub fn epoch_ms(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: i64 = whole.parse().ok()?;
    match number.checked_ilog10().map_or(1, |exponent| exponent + 1) {
        9 | 10 => Some(number * 1_000 + format!("{fraction:0<3.3}").parse::<i64>().ok()?),
        16 => Some(number / 1_000),
        19 => Some(number / 1_000_000),
        _ => fraction.is_empty().then_some(number),
    }
}

/// Splits a time that ends like `+05:30` into the local time and the offset in minutes.
fn split_utc_offset(text: &str) -> Option<(&str, i64)> {
    let (local, offset) = text.split_at_checked(text.len().checked_sub("+00:00".len())?)?;
    let (hours, minutes) = offset.strip_prefix(['+', '-'])?.split_once(':')?;
    let minutes = i64::from(hours.parse::<u8>().ok()?) * 60 + i64::from(minutes.parse::<u8>().ok()?);
    Some((local, if offset.starts_with('-') { -minutes } else { minutes }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_rate_is_a_positive_size_with_an_optional_unit() {
        assert_eq!(["1000", "50MB", "2MiB/s"].map(byte_rate), [1000, 50_000_000, 2 << 20].map(Ok));
        assert!(["0", "-1", "10Mb/s", "fast", "", "18000000000000000000"].iter().all(|text| byte_rate(text).is_err()));
    }

    #[test]
    fn duration_needs_a_unit_and_is_bounded() {
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("0"), Ok(Duration::ZERO));
        assert!(["30", "-1s", "500000000000y", "2y"].iter().all(|text| duration(text).is_err()));
    }

    #[test]
    fn unit_of_a_time_since_the_epoch_follows_from_its_size() {
        for text in ["1800000000.25", "1800000000.250999", "1800000000250", "1800000000250000", "1800000000250000000"] {
            assert_eq!(epoch_ms(text), Some(1_800_000_000_250), "{text}");
        }
        assert_eq!(["1800000000", "1234", "0"].map(epoch_ms), [1_800_000_000_000, 1234, 0].map(Some));
        assert_eq!(["", "-1", "+1", "1.5", "1.2.3", "15m"].map(epoch_ms), [None; 6]);
    }

    #[test]
    fn timestamp_is_a_date_a_time_or_an_age() {
        let cases = [
            ("1970-01-02", Some(86_400_000)),
            ("1970-01-01T00:01", Some(60_000)),
            ("1970-01-01 00:00:01.250 UTC", Some(1250)),
            ("1970-01-01T00:00:02Z", Some(2000)),
            ("1970-01-01T05:30:01.5+05:30", Some(1500)),
            ("1970-01-01T16:00:00-08:00", Some(86_400_000)),
            ("1970-01-01T05:30:01.5+0530", None),
            ("15m", Some(100_000)),
            ("99years", Some(0)),
            ("1970-13-01", None),
            ("yesterday", None),
            ("1970-01-01 00:00:0é", None),
            ("18446744073709551615s1000ms", None),
            ("307445734561825860m15s1000ms", None),
        ];
        for (text, expected) in cases {
            assert_eq!(timestamp_ms(text, 1_000_000), expected, "{text}");
        }
    }
}
