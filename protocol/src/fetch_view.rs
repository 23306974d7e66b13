//! A zero-copy view of a Fetch request (versions 4 to 18).
//!
//! ```text
//! replica_id i32 (..=14) · max_wait_ms i32 · min_bytes i32 · max_bytes i32 · isolation_level i8
//! · session_id i32 · session_epoch i32 (7..) · topics [
//!     name string (..=12) or topic_id uuid (13..) · partitions [
//!       index i32 · current_leader_epoch i32 (9..) · fetch_offset i64 · last_fetched_epoch i32 (12..)
//!       · log_start_offset i64 (5..) · partition_max_bytes i32
//!       · tags: 0 replica_directory_id uuid (17..), 1 high_watermark i64 (18..) ] · tags ]
//! · forgotten_topics [ name or topic_id · partitions [ i32 ] · tags ] (7..) · rack_id string (11..)
//! · tags: 0 cluster_id nullable string (12..), 1 replica_state { replica_id i32 · replica_epoch i64 · tags } (15..),
//!         23040 nullable bytes, Sakia-specific, sent only by replicas (17..)
//! ```
//! Versions 12 and later are flexible.
//!
//! The view stores one entry per partition and refers to strings by their position in the frame. It keeps the frame
//! alive until it is cleared.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::codec::{Form, Reader, Tagged, WireError};
use crate::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, Uuid};
use crate::topic_ref::{Span, TopicEntry, TopicRef, clear_and_shrink, nullable_bytes_span, nullable_span, read_topics};

/// The Fetch versions that the view can decode.
pub const FETCH_VERSIONS: RangeInclusive<i16> = 4..=18;
pub(crate) const COMPACT_FROM: i16 = 12;
pub(crate) const TOPIC_ID_FROM: i16 = 13;
const REPLICA_STATE_FROM: i16 = 15;

/// The tag of the Sakia-specific top-level field in Fetch requests and responses. Its value is a nullable byte string
/// that only replicas exchange.
pub const PRIVATE_TAG: u32 = 23_040;
/// The first Fetch version that supports [`PRIVATE_TAG`].
pub const PRIVATE_FROM: i16 = 17;

/// The isolation level of a consumer fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Isolation {
    /// All records below the high watermark are visible.
    #[default]
    ReadUncommitted,
    /// Only records below the last stable offset are visible, and the response lists aborted transactions.
    ReadCommitted,
}

impl Isolation {
    pub fn to_wire(self) -> i8 {
        i8::from(self == Self::ReadCommitted)
    }
}

/// Identifies the replica that sent a Fetch request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchReplica {
    pub id: BrokerId,
    /// The epoch of that broker (version 15 and later).
    pub epoch: Option<BrokerEpoch>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchPartition {
    /// The partition index as sent. A negative index is treated as an unknown partition.
    pub index: i32,
    /// The latest leader epoch known to the client.
    pub current_leader_epoch: Option<LeaderEpoch>,
    /// The offset to fetch from, as sent. A negative offset is treated as out of range.
    pub fetch_offset: i64,
    /// The leader epoch of the last record in the follower's log.
    pub last_fetched_epoch: Option<LeaderEpoch>,
    /// The log start offset of the follower.
    pub log_start_offset: Option<Offset>,
    /// The maximum number of record bytes for this partition. The first batch of a response may exceed it.
    pub partition_max_bytes: i32,
    /// The ID of the follower's log directory (version 17 and later), or zero if absent.
    pub replica_directory_id: Uuid,
    /// The high watermark known to the follower (version 18 and later).
    pub high_watermark: Option<Offset>,
}

/// A decoded Fetch request that refers to its frame. A view can be reused for successive requests.
#[derive(Debug, Default)]
pub struct FetchView {
    frame: Bytes,
    trailing: usize,
    fields: Fields,
    topics: Vec<TopicEntry>,
    partitions: Vec<FetchPartition>,
    forgotten_topics: Vec<TopicEntry>,
    forgotten_partitions: Vec<i32>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Fields {
    replica_id: i32,
    replica_epoch: i64,
    max_wait_ms: i32,
    min_bytes: i32,
    max_bytes: i32,
    isolation: Isolation,
    session_id: i32,
    session_epoch: i32,
    rack_id: Option<Span>,
    cluster_id: Option<Span>,
    private: Option<Span>,
}

#[derive(Clone, Copy, Debug)]
pub struct FetchTopic<'a> {
    /// The topic name or ID, depending on the request version.
    pub topic: TopicRef<'a>,
    /// The partitions in request order.
    pub partitions: &'a [FetchPartition],
}

/// A topic with partitions to remove from the fetch session.
#[derive(Clone, Copy, Debug)]
pub struct ForgottenTopic<'a> {
    /// The topic name or ID, depending on the request version.
    pub topic: TopicRef<'a>,
    /// The partition indexes as sent.
    pub partitions: &'a [i32],
}

impl FetchView {
    /// Decodes the request whose body starts at byte `body_at` of `frame`, replacing the contents of the view. The view
    /// is empty after an error. As in Kafka, trailing bytes are allowed (see [`Self::trailing`]).
    ///
    /// # Errors
    /// - [`WireError::Version`] if `version` is outside [`FETCH_VERSIONS`].
    /// - [`WireError::Value`] if the isolation level is unknown.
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
        self.fields = Fields { replica_id: -1, replica_epoch: -1, session_epoch: -1, ..Fields::default() };
        clear_and_shrink(&mut self.topics);
        clear_and_shrink(&mut self.partitions);
        clear_and_shrink(&mut self.forgotten_topics);
        clear_and_shrink(&mut self.forgotten_partitions);
    }

    fn decode_body(&mut self, frame: &Bytes, body_at: usize, version: i16) -> Result<(), WireError> {
        if !FETCH_VERSIONS.contains(&version) {
            return Err(WireError::Version(version));
        }
        let r = &mut Reader::new(frame);
        r.take(body_at)?;
        r.set_form(Form::of(version, COMPACT_FROM));
        self.fields.read_leading_fields(r, version)?;
        let has_ids = version >= TOPIC_ID_FROM;
        // The index, fetch offset and size limit take 16 bytes and exist in every version.
        read_topics(r, has_ids, &mut self.topics, &mut self.partitions, 16, |r| read_partition(r, version))?;
        if version >= 7 {
            read_topics(r, has_ids, &mut self.forgotten_topics, &mut self.forgotten_partitions, 4, |r| r.i32())?;
        }
        if version >= 11 {
            self.fields.rack_id = Some(nullable_span(r)?.ok_or(WireError::Null)?);
        }
        r.tagged(|tag, r| self.fields.read_tagged(tag, r, version))?;
        self.trailing = r.remaining();
        Ok(())
    }

    /// Returns the replica that sent the request, or `None` for a consumer.
    pub fn replica(&self) -> Option<FetchReplica> {
        let id = BrokerId::from_wire(self.fields.replica_id)?;
        Some(FetchReplica { id, epoch: BrokerEpoch::from_wire(self.fields.replica_epoch) })
    }

    /// Returns the maximum time in milliseconds to wait for `min_bytes` to become available.
    pub fn max_wait_ms(&self) -> i32 {
        self.fields.max_wait_ms
    }

    /// Returns the number of record bytes to accumulate before responding.
    pub fn min_bytes(&self) -> i32 {
        self.fields.min_bytes
    }

    /// Returns the maximum number of record bytes in the response. The first batch may exceed it.
    pub fn max_bytes(&self) -> i32 {
        self.fields.max_bytes
    }

    pub fn isolation(&self) -> Isolation {
        self.fields.isolation
    }

    /// Returns the fetch session ID, or 0 if the request has no session.
    pub fn session_id(&self) -> i32 {
        self.fields.session_id
    }

    /// Returns the fetch session epoch: 0 creates a session and -1 closes it. Versions before 7 imply -1.
    pub fn session_epoch(&self) -> i32 {
        self.fields.session_epoch
    }

    /// Returns the rack of the consumer, or an empty string if it sent none.
    pub fn rack_id(&self) -> &str {
        self.fields.rack_id.map_or("", |span| span.text(&self.frame))
    }

    /// Returns the cluster ID that the replica expects, if it sent one.
    pub fn cluster_id(&self) -> Option<&str> {
        self.fields.cluster_id.map(|span| span.text(&self.frame))
    }

    /// Returns the value of the Sakia-specific tagged field ([`PRIVATE_TAG`]).
    pub fn private_field(&self) -> Option<Bytes> {
        self.fields.private.map(|span| span.slice(&self.frame))
    }

    /// Returns the total number of partitions to fetch across all topics.
    pub fn partition_count(&self) -> usize {
        self.partitions.len()
    }

    /// Iterates over the topics in request order.
    pub fn topics(&self) -> impl ExactSizeIterator<Item = FetchTopic<'_>> {
        self.topics.iter().map(|entry| FetchTopic {
            topic: entry.topic(&self.frame),
            partitions: &self.partitions[entry.partitions.clone()],
        })
    }

    /// Iterates over the topics with partitions to remove from the fetch session.
    pub fn forgotten_topics(&self) -> impl ExactSizeIterator<Item = ForgottenTopic<'_>> {
        self.forgotten_topics.iter().map(|entry| ForgottenTopic {
            topic: entry.topic(&self.frame),
            partitions: &self.forgotten_partitions[entry.partitions.clone()],
        })
    }
}

impl Fields {
    fn read_leading_fields(&mut self, r: &mut Reader<'_>, version: i16) -> Result<(), WireError> {
        if version < REPLICA_STATE_FROM {
            self.replica_id = r.i32()?;
        }
        self.max_wait_ms = r.i32()?;
        self.min_bytes = r.i32()?;
        self.max_bytes = r.i32()?;
        self.isolation = match r.i8()? {
            0 => Isolation::ReadUncommitted,
            1 => Isolation::ReadCommitted,
            other => return Err(WireError::Value(i64::from(other))),
        };
        if version >= 7 {
            self.session_id = r.i32()?;
            self.session_epoch = r.i32()?;
        }
        Ok(())
    }

    fn read_tagged(&mut self, tag: u32, r: &mut Reader<'_>, version: i16) -> Result<Tagged, WireError> {
        match tag {
            0 => self.cluster_id = nullable_span(r)?,
            1 if version >= REPLICA_STATE_FROM => {
                self.replica_id = r.i32()?;
                self.replica_epoch = r.i64()?;
                r.skip_tagged()?;
            }
            PRIVATE_TAG if version >= PRIVATE_FROM => self.private = nullable_bytes_span(r)?,
            _ => return Ok(Tagged::Unknown),
        }
        Ok(Tagged::Known)
    }
}

fn read_partition(r: &mut Reader<'_>, version: i16) -> Result<FetchPartition, WireError> {
    let mut partition = FetchPartition {
        index: r.i32()?,
        current_leader_epoch: if version >= 9 { LeaderEpoch::from_wire(r.i32()?) } else { None },
        fetch_offset: r.i64()?,
        last_fetched_epoch: if version >= 12 { LeaderEpoch::from_wire(r.i32()?) } else { None },
        log_start_offset: if version >= 5 { Offset::from_wire(r.i64()?) } else { None },
        partition_max_bytes: r.i32()?,
        replica_directory_id: Uuid::ZERO,
        high_watermark: None,
    };
    r.tagged(|tag, r| {
        match tag {
            0 if version >= 17 => partition.replica_directory_id = r.uuid()?,
            // `i64::MAX` means that the follower does not support the field, the same as omitting it.
            1 if version >= 18 => partition.high_watermark = Offset::from_wire(r.i64()?).filter(|o| o.get() < i64::MAX),
            _ => return Ok(Tagged::Unknown),
        }
        Ok(Tagged::Known)
    })?;
    Ok(partition)
}

#[cfg(test)]
mod tests;
