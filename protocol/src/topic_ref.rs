//! Topic references in Produce and Fetch, which use names in older versions and IDs in newer ones.
//!
//! This module also contains the helpers that the Produce and Fetch request views share.

use std::ops::Range;

use bytes::Bytes;
use usize_cast::IntoUsize;

use crate::codec::{Reader, WireError};
use crate::ids::TopicId;

/// The maximum length of a topic name. As in Kafka, it keeps the name of a partition directory within 255 bytes.
pub const TOPIC_NAME_LEN_MAX: usize = 249;

/// Validates a topic name against Kafka's rules.
///
/// # Errors
/// The rule that the name violates.
pub fn check_topic_name(name: &str) -> Result<(), &'static str> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let reason = match name {
        "" => "it is empty",
        "." | ".." => "it is '.' or '..'",
        _ if name.len() > TOPIC_NAME_LEN_MAX => "it is longer than 249 characters",
        _ if !name.chars().all(allowed) => "it contains characters other than ASCII letters, digits, '.', '_' and '-'",
        _ => return Ok(()),
    };
    Err(reason)
}

/// A borrowed topic name or a topic ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TopicRef<'a> {
    /// The topic name, used before version 13 of Produce and Fetch.
    Name(&'a str),
    /// The topic ID, used from version 13 of Produce and Fetch.
    Id(TopicId),
}

/// A byte range in a frame. Frames are smaller than 2 GiB, so 32-bit positions suffice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Span {
    start: u32,
    end: u32,
}

impl Span {
    /// Returns the span of the last `len` bytes that `r` consumed.
    fn last_read(r: &Reader<'_>, len: usize) -> Result<Self, WireError> {
        let end = u32::try_from(r.position()).map_err(|_| WireError::TooLarge(r.position()))?;
        let len = u32::try_from(len).map_err(|_| WireError::TooLarge(len))?;
        Ok(Self { start: end - len, end })
    }

    pub(crate) fn range(self) -> Range<usize> {
        self.start.into_usize()..self.end.into_usize()
    }

    pub(crate) fn slice(self, frame: &Bytes) -> Bytes {
        frame.slice(self.range())
    }

    /// Returns the text of a span that was validated as a string.
    pub(crate) fn text(self, frame: &Bytes) -> &str {
        std::str::from_utf8(&frame[self.range()]).expect("the reader validated the string as UTF-8")
    }
}

/// Reads a nullable string and returns its position in the frame.
pub(crate) fn nullable_span(r: &mut Reader<'_>) -> Result<Option<Span>, WireError> {
    let Some(text) = r.nullable_str()? else { return Ok(None) };
    Span::last_read(r, text.len()).map(Some)
}

/// Reads a nullable byte string and returns its position in the frame.
pub(crate) fn nullable_bytes_span(r: &mut Reader<'_>) -> Result<Option<Span>, WireError> {
    let Some(len) = r.nullable_count(1)? else { return Ok(None) };
    r.take(len)?;
    Span::last_read(r, len).map(Some)
}

/// A topic in a request view, with the range that it occupies in the view's flat list of partitions.
#[derive(Clone, Debug)]
pub(crate) struct TopicEntry {
    name: TopicName,
    /// The index range of the topic's entries in the view's list of partitions.
    pub(crate) partitions: Range<usize>,
}

#[derive(Clone, Copy, Debug)]
enum TopicName {
    Span(Span),
    Id(TopicId),
}

/// Reads an array of topics, each with a name or an ID and an array of partitions, into the flat lists of a view.
/// `partition_size_min` is the least number of bytes that `read_partition` consumes.
pub(crate) fn read_topics<P>(
    r: &mut Reader<'_>,
    has_ids: bool,
    topics: &mut Vec<TopicEntry>,
    partitions: &mut Vec<P>,
    partition_size_min: usize,
    read_partition: impl Fn(&mut Reader<'_>) -> Result<P, WireError>,
) -> Result<(), WireError> {
    // A topic takes at least two bytes, for the name length (or ID) and the partition count.
    for _ in 0..r.count(2)? {
        let name =
            if has_ids { TopicName::Id(r.uuid()?) } else { TopicName::Span(nullable_span(r)?.ok_or(WireError::Null)?) };
        let first = partitions.len();
        let count = r.count(partition_size_min)?;
        check_partitions(first + count)?;
        for _ in 0..count {
            partitions.push(read_partition(r)?);
        }
        r.skip_tagged()?;
        check_partitions(topics.len() + 1)?;
        topics.push(TopicEntry { name, partitions: first..partitions.len() });
    }
    Ok(())
}

impl TopicEntry {
    pub(crate) fn topic<'a>(&self, frame: &'a Bytes) -> TopicRef<'a> {
        match self.name {
            TopicName::Span(span) => TopicRef::Name(span.text(frame)),
            TopicName::Id(id) => TopicRef::Id(id),
        }
    }
}

/// The maximum number of partitions in one request. Larger requests are rejected as malformed.
///
/// A Kafka broker typically hosts a few thousand partitions. Without this limit, a 100 MiB frame of six-byte partition
/// entries could expand to a gigabyte in memory.
pub const PARTITIONS_MAX: usize = 1 << 18;

/// The list capacity that a view retains between requests on a connection.
const RETAINED_CAPACITY: usize = 1024;

/// Clears a list and releases any capacity above [`RETAINED_CAPACITY`].
pub(crate) fn clear_and_shrink<T>(list: &mut Vec<T>) {
    list.clear();
    list.shrink_to(RETAINED_CAPACITY);
}

fn check_partitions(count: usize) -> Result<(), WireError> {
    if count > PARTITIONS_MAX { Err(WireError::TooLarge(count)) } else { Ok(()) }
}
