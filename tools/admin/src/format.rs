//! Formats values for people.
//!
//! A size has binary units, like Kafka's configs and the bills of cloud providers. A throughput has decimal units, like
//! the options that set one. A number that is not finite is unknown, and is shown as a dash.

use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

pub const UNKNOWN: &str = "—";

/// The start of the year 10000, which RFC 3339 cannot express.
const TIMESTAMP_MS_LIMIT: u64 = 253_402_300_800_000;

/// The width at which [`wrap`] breaks lines.
pub const LINE_WIDTH: usize = 116;

/// Formats a size, as in `1.5 MiB`.
pub fn bytes(value: f64) -> String {
    known(value, |value| scaled(value, 1024.0, &[" B", " KiB", " MiB", " GiB", " TiB", " PiB", " EiB"]))
}

/// Formats bytes per second, as in `1.5 MB/s`.
pub fn byte_rate(value: f64) -> String {
    known(value, |value| scaled(value, 1000.0, &[" B", " kB", " MB", " GB", " TB"]) + "/s")
}

/// Formats a whole number, as in `12,345`.
pub fn count(value: f64) -> String {
    known(value, |value| group_digits(&format!("{value:.0}")))
}

/// Formats a number with at least three significant digits and at most six decimals, as in `0.500` or `1,234`.
pub fn number(value: f64) -> String {
    known(value, |value| {
        let thresholds = [99.95, 9.995, 0.9995, 0.099_95, 0.009_995, 0.000_999_5];
        let decimals = thresholds.iter().take_while(|threshold| 0.0 < value && value < **threshold).count();
        group_digits(&format!("{value:.decimals$}"))
    })
}

/// Like [`number`], without trailing zeros.
pub(crate) fn round_number(value: f64) -> String {
    let text = number(value);
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

/// Formats events per second, as in `12.3k/s`.
pub fn rate(value: f64) -> String {
    known(value, |value| scaled(value, 1000.0, &["", "k", "M", "B", "T"]) + "/s")
}

/// Formats a fraction of 1, as in `12.5%`.
pub fn percent(fraction: f64) -> String {
    known(fraction, |fraction| short(fraction * 100.0) + "%")
}

/// Formats a duration, as in `1.2 ms` or `3 h 5 min`.
pub fn duration(duration: Duration) -> String {
    duration_seconds(duration.as_secs_f64())
}

/// Like [`duration`], for a value from a metric.
pub fn duration_seconds(seconds: f64) -> String {
    let two_units = |minor: f64, per_major: f64, [major_unit, minor_unit]: [&str; 2]| {
        let major = format!("{} {major_unit}", count((minor / per_major).floor()));
        let minor = (minor % per_major).floor();
        if minor == 0.0 { major } else { format!("{major} {minor} {minor_unit}") }
    };
    known(seconds, |seconds| match seconds {
        0.0 => "0 ms".to_owned(),
        ..0.000_999_5 => short(seconds * 1e6) + " µs",
        ..0.9995 => short(seconds * 1000.0) + " ms",
        ..60.0 => short(seconds) + " s",
        ..3600.0 => two_units(seconds, 60.0, ["min", "s"]),
        ..86_400.0 => two_units(seconds / 60.0, 60.0, ["h", "min"]),
        _ => two_units(seconds / 3600.0, 24.0, ["d", "h"]),
    })
}

/// Formats US dollars, as in `$1,234.56`. An amount below ten cents keeps two significant digits, so that it does not
/// look like nothing, and one below a hundredth of a cent is `<$0.0001`.
pub fn dollars(value: f64) -> String {
    let has_two_digits = |decimals: &u8| value.abs() * 10_f64.powi(i32::from(*decimals)) >= 9.95;
    let decimals = (2..=5).find(has_two_digits);
    if decimals.is_none() && value.abs() > 0.0 {
        return "<$0.0001".to_owned();
    }
    let decimals = usize::from(decimals.unwrap_or(2));
    known(value, |value| format!("${}", group_digits(&format!("{value:.decimals$}"))))
}

/// Formats milliseconds since the Unix epoch, as in `2026-01-31 12:00:00 UTC`. Negative values are unknown.
pub fn timestamp(ms: i64) -> String {
    match u64::try_from(ms) {
        Ok(ms @ ..TIMESTAMP_MS_LIMIT) => {
            let text = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string();
            text.replace('T', " ").replace('Z', " UTC")
        }
        Ok(ms) => format!("{ms} ms"),
        Err(_) => UNKNOWN.to_owned(),
    }
}

/// Shortens a text to `max_chars` characters and an ellipsis.
pub fn clip(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Shortens a text to `max_chars` characters by removing its middle, because similar names often differ at the end.
pub fn clip_middle(text: &str, max_chars: usize) -> String {
    let chars: Vec<char> = text.chars().collect();
    if chars.len() <= max_chars {
        return text.to_owned();
    }
    let tail = max_chars / 2;
    let head = max_chars.saturating_sub(tail + 1);
    chars[..head].iter().chain(&['…']).chain(&chars[chars.len() - tail..]).collect()
}

/// Breaks a text into lines at spaces. The first line begins with `prefix`, and the others are indented as far.
pub fn wrap(prefix: &str, text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= LINE_WIDTH => line.extend([" ", word]),
            Some(_) => lines.push(" ".repeat(prefix.len()) + word),
            None => lines.push(format!("{prefix}{word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Formats a count with a noun that has a regular plural, as in `1 record` and `2 records`.
pub fn quantity(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Joins up to five items as in `a, b and c`, and counts the others.
pub fn list(items: &[String]) -> String {
    const NAMED_MAX: usize = 5;
    match items {
        [] => String::new(),
        [only] => only.clone(),
        _ if items.len() > NAMED_MAX => {
            format!("{} and {} more", items[..NAMED_MAX].join(", "), items.len() - NAMED_MAX)
        }
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// Inserts commas into a decimal number, which may have a sign and a fraction.
pub fn group_digits(number: &str) -> String {
    let mut grouped = number.to_owned();
    let first_digit = usize::from(number.starts_with('-'));
    let mut group_start = number.find('.').unwrap_or(number.len());
    while group_start > first_digit + 3 {
        group_start -= 3;
        grouped.insert(group_start, ',');
    }
    grouped
}

/// Formats the magnitude of a finite value with `format`, and adds the sign.
fn known(value: f64, format: impl FnOnce(f64) -> String) -> String {
    if !value.is_finite() {
        UNKNOWN.to_owned()
    } else if value < 0.0 {
        format!("-{}", format(-value))
    } else {
        format(value.abs())
    }
}

fn scaled(mut value: f64, base: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while value >= base - 0.5 && unit + 1 < units.len() {
        value /= base;
        unit += 1;
    }
    short(value) + units[unit]
}

/// Formats a magnitude with up to three significant digits and two decimals. Only zero is shown as zero.
fn short(value: f64) -> String {
    match value {
        0.0 | 1.0.. => round_number(value),
        ..0.01 => "<0.01".to_owned(),
        _ => round_number((value * 100.0).round() / 100.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_units_and_few_digits() {
        assert_eq!([0.0, 1023.0, 1023.9, 1536.0, 1e9].map(bytes), ["0 B", "1,023 B", "1 KiB", "1.5 KiB", "954 MiB"]);
        assert_eq!([999.0, 1234.0, 45.67e6, 2e9].map(byte_rate), ["999 B/s", "1.23 kB/s", "45.7 MB/s", "2 GB/s"]);
        assert_eq!([0.001, 0.25, 10.0, 12_345.0].map(rate), ["<0.01/s", "0.25/s", "10/s", "12.3k/s"]);
        assert_eq!([-0.0, 999.0, -1_234_567.0].map(count), ["0", "999", "-1,234,567"]);
        assert_eq!([0.0, 0.125, 1.0].map(percent), ["0%", "12.5%", "100%"]);
        let durations = [0.000_25, 0.0012, 2.5, 60.0, 11_100.0, 604_800.0].map(duration_seconds);
        assert_eq!(durations, ["250 µs", "1.2 ms", "2.5 s", "1 min", "3 h 5 min", "7 d"]);
    }

    #[test]
    fn numbers_have_three_significant_digits() {
        let values = [0.0, 0.008_37, 0.5, 9.996, 12.34, 999.6, 1_234_567.0, -120.0];
        assert_eq!(values.map(number), ["0", "0.00837", "0.500", "10.0", "12.3", "1,000", "1,234,567", "-120"]);
        assert_eq!([0.1 + 0.2, 2.5, 10.0, 100.0, -5.0].map(round_number), ["0.3", "2.5", "10", "100", "-5"]);
    }

    #[test]
    fn dollars_are_grouped_and_small_amounts_keep_two_digits() {
        let amounts = [0.0, 0.000_421, 0.042, 0.5, -12.345_1, 999.999, -1_234_567.891];
        assert_eq!(
            amounts.map(dollars),
            ["$0.00", "$0.00042", "$0.042", "$0.50", "-$12.35", "$1,000.00", "-$1,234,567.89"]
        );
        assert_eq!([8e-9, -8e-9, 0.000_1, f64::NAN].map(dollars), ["<$0.0001", "<$0.0001", "$0.00010", UNKNOWN]);
    }

    #[test]
    fn wrapped_lines_are_indented_like_the_first() {
        let word = "w".repeat(LINE_WIDTH / 2);
        assert_eq!(wrap("a: ", &format!("{word} b {word}")), format!("a: {word} b\n   {word}\n"));
        assert_eq!(wrap("a: ", ""), "");
    }

    #[test]
    fn unknown_numbers_are_never_shown_as_zero() {
        for format in [bytes, byte_rate, count, number, rate, percent, duration_seconds, dollars] {
            assert_eq!([f64::NAN, f64::INFINITY].map(format), [UNKNOWN; 2]);
        }
    }

    #[test]
    fn every_timestamp_of_a_record_can_be_shown() {
        assert_eq!(timestamp(86_400_999), "1970-01-02 00:00:00 UTC");
        assert_eq!(timestamp(253_402_300_799_999), "9999-12-31 23:59:59 UTC");
        assert_eq!([i64::MIN, -1, i64::MAX].map(timestamp), [UNKNOWN, UNKNOWN, "9223372036854775807 ms"]);
    }

    #[test]
    fn clipping_counts_characters() {
        assert_eq!([clip("äöü", 3), clip("äöü", 2)], ["äöü", "äö…"]);
        assert_eq!([clip_middle("Grüße aus Köln #2", 9), clip_middle("Köln", 4)], ["Grüß…n #2", "Köln"]);
    }
}
