//! Finds the records that contain a text, and reports how far a search has come.

use std::time::Duration;

use memchr::memchr;
use memchr::memmem::Finder;
use sakia_io::Instant;
use sakia_protocol::batch::Record;
use serde::Serialize;

use super::Position;
use super::reader::PartitionLog;
use super::schemas::PageDecoder;

/// The maximum size of the text. With it, the link that continues a search fits into a query string.
pub(crate) const TEXT_BYTES_MAX: usize = 200;

/// The time after which the search of one response ends, so that other pages get their turn.
const TIME_SLICE: Duration = Duration::from_millis(250);

/// A case-sensitive search for a substring, which takes linear time.
#[derive(Clone)]
pub(crate) struct Search {
    finder: Finder<'static>,
    clock: fn() -> Instant,
}

impl Search {
    /// `clock` must be readable on the blocking pool.
    pub(crate) fn new(text: &str, clock: fn() -> Instant) -> Self {
        Self { finder: Finder::new(text).into_owned(), clock }
    }

    /// Returns whether the text is in the bytes of the key, the value or a header, or in the decoded key or value.
    /// A JSON string also matches by the characters that its escape sequences stand for.
    pub(super) fn matches(&self, record: Record<'_>, decoder: Option<&PageDecoder>) -> bool {
        let contains = |bytes: &[u8]| {
            self.finder.find(bytes).is_some()
                || unescape_json(bytes).is_some_and(|text| self.finder.find(&text).is_some())
        };
        let payloads = [record.value, record.key].into_iter().flatten();
        let mut decoded = payloads.clone().filter_map(|bytes| decoder?.decode(bytes)?.ok());
        payloads.clone().any(contains)
            || record.headers.into_iter().any(|header| contains(header.key) || header.value.is_some_and(contains))
            || decoded.any(|payload| contains(&payload.json))
    }

    /// Starts a time slice, and returns a function that tells whether it is over.
    pub(super) fn start_time_slice(&self) -> impl Fn() -> bool {
        let end = (self.clock)() + TIME_SLICE;
        move || (self.clock)() >= end
    }
}

/// Replaces the escape sequences in the JSON strings of `bytes`, up to the first invalid string. Returns `None` if
/// there is no escape sequence.
fn unescape_json(mut bytes: &[u8]) -> Option<Vec<u8>> {
    memchr(b'\\', bytes)?;
    let mut text = Vec::with_capacity(bytes.len());
    while let Some(quote) = memchr(b'"', bytes) {
        let mut strings = serde_json::Deserializer::from_slice(&bytes[quote..]).into_iter::<String>();
        let Some(Ok(string)) = strings.next() else { break };
        text.extend_from_slice(&bytes[..=quote]);
        text.extend_from_slice(string.as_bytes());
        text.push(b'"');
        bytes = &bytes[quote + strings.byte_offset()..];
    }
    text.extend_from_slice(bytes);
    Some(text)
}

/// The part of the partitions that one page has searched.
#[derive(Debug, Serialize)]
pub(crate) struct SearchProgress {
    /// Each partition with the first and the last offset that were searched.
    ranges: Vec<(i32, i64, i64)>,
    searched_offsets: i64,
    remaining_offsets: i64,
    /// The position in the unfinished partitions, if there are any.
    next: Option<String>,
}

impl SearchProgress {
    /// A partition of `start` that could not be read stays in the next position, so that it is not skipped.
    pub(crate) fn new(logs: &[PartitionLog], start: &Position, reached: &Position) -> Self {
        let mut next = start.clone();
        let mut ranges = Vec::new();
        let mut remaining_offsets = 0;
        for log in logs {
            let (Some(&first), Some(&end)) = (start.0.get(&log.partition), reached.0.get(&log.partition)) else {
                continue;
            };
            if first < end {
                ranges.push((log.partition, first, end - 1));
            }
            if end < log.offsets.end {
                remaining_offsets += log.offsets.end - end;
                next.0.insert(log.partition, end);
            } else {
                next.0.remove(&log.partition);
            }
        }
        let searched_offsets = ranges.iter().map(|(_, first, last)| last - first + 1).sum();
        Self { ranges, searched_offsets, remaining_offsets, next: (!next.0.is_empty()).then(|| next.to_string()) }
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::BrokerId;

    use super::*;

    #[test]
    fn json_strings_are_unescaped_in_place() {
        let unescaped = |json: &str| unescape_json(json.as_bytes()).map(|text| String::from_utf8(text).unwrap());
        let json = r#"{"name": "M\u00FCller \ud83d\ude00","url":"a\/b", "say":["\"hi\" \\u0041"]}"#;
        assert_eq!(unescaped(json).unwrap(), r#"{"name": "Müller 😀","url":"a/b", "say":[""hi" \u0041"]}"#);
        assert_eq!(unescaped(r#"INFO "\u00fc" and "C:\x"#).unwrap(), r#"INFO "ü" and "C:\x"#);
        assert_eq!(unescaped(r#"{"name":"Müller"}"#), None);
    }

    #[test]
    fn search_continues_in_unfinished_and_unavailable_partitions() {
        let logs = [0, 1, 2].map(|partition| PartitionLog { partition, leader: BrokerId::new(1), offsets: 0..100 });
        let start = "0:10,1:10,2:10,3:10".parse().unwrap();
        let progress = SearchProgress::new(&logs, &start, &"0:100,1:40,2:10".parse().unwrap());
        assert_eq!(progress.ranges, [(0, 10, 99), (1, 10, 39)]);
        assert_eq!((progress.searched_offsets, progress.remaining_offsets), (120, 150));
        assert_eq!(progress.next.as_deref(), Some("1:40,2:10,3:10"));
    }
}
