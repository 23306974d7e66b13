//! A zero-copy view of a Produce request (versions 3 to 13).
//!
//! ```text
//! transactional_id nullable string · acks i16 · timeout_ms i32 · topics [
//!   name string (3..=12) or topic_id uuid (13)
//!   · partitions [ index i32 · records nullable bytes · tags ] · tags ] · tags
//! ```
//! Versions 9 and later are flexible. Versions 0 to 2 are advertised for compatibility with old clients but are
//! rejected here.
//!
//! The view stores 16 bytes per partition and neither reads nor copies the records. It keeps the frame alive until it
//! is cleared.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::batch::RawBatch;
use crate::codec::{Form, Reader, WireError};
use crate::topic_ref::{Span, TopicEntry, TopicRef, clear_and_shrink, nullable_bytes_span, nullable_span, read_topics};

/// The Produce versions that the view can decode.
pub const PRODUCE_VERSIONS: RangeInclusive<i16> = 3..=13;
const COMPACT_FROM: i16 = 9;
const TOPIC_ID_FROM: i16 = 13;

/// Specifies which replicas must have a batch before the broker acknowledges it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Acks {
    /// `acks=0`: the broker sends no response.
    None,
    /// `acks=1`: the leader must have appended the batch.
    Leader,
    /// `acks=all` (-1): all in-sync replicas must have the batch.
    All,
}

impl Acks {
    /// Converts the `acks` field. Returns `None` for an invalid value, which is reported as `INVALID_REQUIRED_ACKS`.
    pub const fn from_wire(value: i16) -> Option<Self> {
        match value {
            0 => Some(Self::None),
            1 => Some(Self::Leader),
            -1 => Some(Self::All),
            _ => None,
        }
    }

    pub const fn to_wire(self) -> i16 {
        match self {
            Self::None => 0,
            Self::Leader => 1,
            Self::All => -1,
        }
    }
}

/// A decoded Produce request that refers to its frame. A view can be reused for successive requests.
#[derive(Debug, Default)]
pub struct ProduceView {
    frame: Bytes,
    trailing: usize,
    acks: i16,
    timeout_ms: i32,
    transactional_id: Option<Span>,
    topics: Vec<TopicEntry>,
    partitions: Vec<PartitionEntry>,
}

#[derive(Clone, Copy, Debug)]
struct PartitionEntry {
    index: i32,
    records: Option<Span>,
}

#[derive(Clone, Copy, Debug)]
pub struct ProduceTopic<'a> {
    view: &'a ProduceView,
    entry: &'a TopicEntry,
}

#[derive(Clone, Copy, Debug)]
pub struct ProducePartition<'a> {
    frame: &'a Bytes,
    entry: PartitionEntry,
}

impl ProduceView {
    /// Decodes the request whose body starts at byte `body_at` of `frame`, replacing the contents of the view. The view
    /// is empty after an error. As in Kafka, trailing bytes are allowed (see [`Self::trailing`]).
    ///
    /// # Errors
    /// - [`WireError::Version`] if `version` is outside [`PRODUCE_VERSIONS`].
    /// - [`WireError::TooLarge`] if there are more than [`PARTITIONS_MAX`](crate::topic_ref::PARTITIONS_MAX)
    ///   partitions.
    /// - Another [`WireError`] if a field is malformed.
    pub fn decode(&mut self, frame: &Bytes, body_at: usize, version: i16) -> Result<(), WireError> {
        self.clear();
        let result = self.decode_body(frame, body_at, version);
        match result {
            Ok(()) => self.frame = frame.clone(),
            Err(_) => self.clear(),
        }
        result
    }

    /// Returns the number of ignored bytes after the last field.
    pub fn trailing(&self) -> usize {
        self.trailing
    }

    /// Releases the frame. The lists keep their capacity for the next request.
    pub fn clear(&mut self) {
        self.frame = Bytes::new();
        self.trailing = 0;
        self.transactional_id = None;
        clear_and_shrink(&mut self.topics);
        clear_and_shrink(&mut self.partitions);
    }

    fn decode_body(&mut self, frame: &Bytes, body_at: usize, version: i16) -> Result<(), WireError> {
        if !PRODUCE_VERSIONS.contains(&version) {
            return Err(WireError::Version(version));
        }
        let r = &mut Reader::new(frame);
        r.take(body_at)?;
        r.set_form(Form::of(version, COMPACT_FROM));
        self.transactional_id = nullable_span(r)?;
        self.acks = r.i16()?;
        self.timeout_ms = r.i32()?;
        // A partition takes at least five bytes, for the index and the length of the records.
        read_topics(r, version >= TOPIC_ID_FROM, &mut self.topics, &mut self.partitions, 5, |r| {
            let index = r.i32()?;
            let records = nullable_bytes_span(r)?;
            r.skip_tagged()?;
            Ok(PartitionEntry { index, records })
        })?;
        r.skip_tagged()?;
        self.trailing = r.remaining();
        Ok(())
    }

    /// Returns the required acknowledgements, or `None` for an invalid value (`INVALID_REQUIRED_ACKS`).
    #[inline]
    pub fn acks(&self) -> Option<Acks> {
        Acks::from_wire(self.acks)
    }

    /// Returns the maximum time in milliseconds to wait for the acknowledgements.
    pub fn timeout_ms(&self) -> i32 {
        self.timeout_ms
    }

    /// Returns the transactional ID, or `None` if the producer is not transactional.
    pub fn transactional_id(&self) -> Option<&str> {
        self.transactional_id.map(|span| span.text(&self.frame))
    }

    /// Returns the total number of partitions across all topics.
    pub fn partition_count(&self) -> usize {
        self.partitions.len()
    }

    /// Iterates over the topics in request order. The response lists them in the same order.
    pub fn topics(&self) -> impl ExactSizeIterator<Item = ProduceTopic<'_>> {
        self.topics.iter().map(|entry| ProduceTopic { view: self, entry })
    }
}

impl<'a> ProduceTopic<'a> {
    /// Returns the topic name or ID, depending on the request version.
    #[inline]
    pub fn topic(&self) -> TopicRef<'a> {
        self.entry.topic(&self.view.frame)
    }

    /// Iterates over the partitions in request order.
    #[inline]
    pub fn partitions(&self) -> impl ExactSizeIterator<Item = ProducePartition<'a>> + use<'a> {
        let view = self.view;
        view.partitions[self.entry.partitions.clone()]
            .iter()
            .map(move |&entry| ProducePartition { frame: &view.frame, entry })
    }
}

impl<'a> ProducePartition<'a> {
    /// Returns the partition index as sent. A negative index is treated as an unknown partition.
    pub fn index(&self) -> i32 {
        self.entry.index
    }

    /// Returns the `records` field as a slice that keeps the frame alive. A null field is returned as empty.
    pub fn records(&self) -> Bytes {
        self.entry.records.map_or_else(Bytes::new, |span| span.slice(self.frame))
    }

    /// Returns the records for validation.
    #[inline]
    pub fn raw_batch(&self) -> RawBatch<'a> {
        RawBatch::within(self.frame, self.records_bytes())
    }

    /// Borrows the `records` field. A null field is returned as empty.
    #[inline]
    pub fn records_bytes(&self) -> &'a [u8] {
        self.entry.records.map_or(&[], |span| &self.frame[span.range()])
    }
}

#[cfg(test)]
mod tests;
