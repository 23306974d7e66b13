//! Encodes Fetch responses (versions 4 to 18) without copying the records.
//!
//! ```text
//! length i32 · correlation id i32 · tags (12..)
//! throttle_time_ms i32 · error_code i16 · session_id i32 (7..) · topics [
//!   name string (..=12) or topic_id uuid (13..) · partitions [
//!     index i32 · error_code i16 · high_watermark i64 · last_stable_offset i64 · log_start_offset i64 (5..)
//!     · aborted_transactions nullable [ producer_id i64 · first_offset i64 · tags ]
//!     · preferred_read_replica i32 (11..) · records bytes
//!     · tags (12..): 0 diverging_epoch { epoch i32 · end_offset i64 · tags }
//!                    1 current_leader { leader_id i32 · leader_epoch i32 · tags }
//!                    2 snapshot_id { end_offset i64 · epoch i32 · tags } ] · tags ]
//! · tags (12..): 0 node_endpoints [ id i32 · host string · port i32 · rack nullable string · tags ] (16..)
//!                23040 nullable bytes, Sakia-specific, sent only to replicas (17..)
//! ```
//!
//! Each response allocates one buffer and one list, with two list entries for each partition that has records.

use bytes::{Bytes, BytesMut};

use crate::codec::{Form, WireError, Writer};
use crate::fetch_view::{COMPACT_FROM, FETCH_VERSIONS, PRIVATE_FROM, PRIVATE_TAG, TOPIC_ID_FROM};
use crate::ids::{BrokerId, LeaderEpoch, Offset, ProducerId};
use crate::spliced_frame::SplicedFrame;
use crate::topic_ref::TopicRef;

const ENDPOINTS_FROM: i16 = 16;

/// The most that an entry takes without its records, aborted transactions and tagged fields.
const PARTITION_FIELD_BYTES: usize = 42;

/// The fields of a Fetch response that precede the topics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FetchResponseStart {
    pub correlation_id: i32,
    /// The time in milliseconds for which the client is throttled.
    pub throttle_time_ms: i32,
    /// The top-level error code (version 7 and later).
    pub error_code: i16,
    /// The fetch session ID, or 0 for no session (version 7 and later).
    pub session_id: i32,
}

/// An aborted transaction whose records a `read_committed` consumer must skip.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AbortedTransaction {
    pub producer_id: ProducerId,
    /// The offset of the first record of the transaction in this partition.
    pub first_offset: Offset,
}

/// The point at which a follower's log diverges from the leader's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DivergingEpoch {
    /// The largest epoch in the leader's log that does not exceed the follower's last fetched epoch.
    pub epoch: LeaderEpoch,
    /// The end offset of that epoch in the leader's log.
    pub end_offset: Offset,
}

/// The current leader of a partition, returned to a client whose metadata is stale (KIP-951).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CurrentLeader {
    /// The ID of the leader, or `None` if the partition has no leader.
    pub leader_id: Option<BrokerId>,
    /// The latest known leader epoch.
    pub leader_epoch: LeaderEpoch,
}

/// Identifies a snapshot that the client must fetch instead of records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotId {
    /// The offset at which the snapshot ends.
    pub end_offset: Offset,
    /// The leader epoch of the last record that the snapshot covers.
    pub epoch: LeaderEpoch,
}

/// The address of a broker that the response names as a current leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeEndpoint<'a> {
    pub id: BrokerId,
    /// The advertised host name or IP address.
    pub host: &'a str,
    pub port: u16,
    pub rack: Option<&'a str>,
}

/// The response for one partition, excluding its records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FetchedPartition<'a> {
    /// The partition index from the request.
    pub index: i32,
    pub error_code: i16,
    /// The high watermark. `None` is encoded as -1.
    pub high_watermark: Option<Offset>,
    /// The last stable offset. `None` is encoded as -1.
    pub last_stable_offset: Option<Offset>,
    /// The log start offset (version 5 and later). `None` is encoded as -1.
    pub log_start_offset: Option<Offset>,
    /// The aborted transactions in the returned range, or `None` for a `read_uncommitted` fetch.
    pub aborted_transactions: Option<&'a [AbortedTransaction]>,
    /// The replica from which the consumer should fetch instead (version 11 and later).
    pub preferred_read_replica: Option<BrokerId>,
    /// Set if the follower must truncate its log (version 12 and later).
    pub diverging_epoch: Option<DivergingEpoch>,
    /// Set with `NOT_LEADER_OR_FOLLOWER` and `FENCED_LEADER_EPOCH` (version 12 and later).
    pub current_leader: Option<CurrentLeader>,
    /// Set if the fetch offset is below the start of the metadata log (version 12 and later).
    pub snapshot_id: Option<SnapshotId>,
}

/// An incremental encoder for one Fetch response. Fields that do not exist in the version are omitted.
#[derive(Debug)]
pub struct FetchResponseWriter {
    version: i16,
    frame: SplicedFrame,
    topics_left: usize,
    partitions_left: usize,
}

impl FetchResponseWriter {
    /// Starts a response with `topic_count` topics.
    ///
    /// # Errors
    /// [`WireError::TooLarge`] if `topic_count` exceeds 2^31 - 1.
    ///
    /// # Panics
    /// If `version` is outside [`FETCH_VERSIONS`]. Such a request is rejected when it is decoded.
    pub fn new(version: i16, start: FetchResponseStart, topic_count: usize) -> Result<Self, WireError> {
        Self::with_buffer(BytesMut::with_capacity(256), version, start, topic_count)
    }

    /// Like [`Self::new`], but reuses the allocation of `buffer`, which must be empty.
    ///
    /// # Errors
    /// [`WireError::TooLarge`] if `topic_count` exceeds `i32::MAX`.
    pub fn with_buffer(
        buffer: BytesMut,
        version: i16,
        start: FetchResponseStart,
        topic_count: usize,
    ) -> Result<Self, WireError> {
        assert!(FETCH_VERSIONS.contains(&version), "unsupported fetch version {version}");
        assert!(buffer.is_empty(), "response buffer must be empty");
        let mut out = Writer::with_buffer(buffer);
        out.set_form(Form::of(version, COMPACT_FROM));
        out.i32(0);
        out.i32(start.correlation_id);
        out.no_tagged();
        out.i32(start.throttle_time_ms);
        if version >= 7 {
            out.i16(start.error_code);
            out.i32(start.session_id);
        }
        out.length(Some(topic_count))?;
        Ok(Self { version, frame: SplicedFrame::new(out), topics_left: topic_count, partitions_left: 0 })
    }

    /// Starts the next topic, which must be followed by `partition_count` partitions.
    ///
    /// # Errors
    /// [`WireError::Null`] if `topic` is a name and the version requires an ID, or vice versa.
    /// [`WireError::StringTooLong`] or [`WireError::TooLarge`] if the name or the count exceeds the protocol limit.
    pub fn topic(&mut self, topic: TopicRef<'_>, partition_count: usize) -> Result<&mut Self, WireError> {
        assert_eq!(self.partitions_left, 0, "previous topic is missing partitions");
        assert!(self.topics_left > 0, "more topics written than declared");
        self.topics_left -= 1;
        match topic {
            TopicRef::Name(name) if self.version < TOPIC_ID_FROM => self.frame.out.string(name)?,
            TopicRef::Id(id) if self.version >= TOPIC_ID_FROM => self.frame.out.uuid(id),
            TopicRef::Name(_) | TopicRef::Id(_) => return Err(WireError::Null),
        }
        self.frame.out.length(Some(partition_count))?;
        self.partitions_left = partition_count;
        self.frame.out.buffer_mut().reserve(partition_count * PARTITION_FIELD_BYTES);
        self.frame.reserve_records(partition_count);
        if partition_count == 0 {
            self.frame.out.no_tagged();
        }
        Ok(self)
    }

    /// Writes the next partition of the current topic, with `records` in the given order.
    ///
    /// # Errors
    /// [`WireError::TooLarge`] if the records total 2 GiB or more.
    pub fn partition(
        &mut self,
        partition: &FetchedPartition<'_>,
        records: impl IntoIterator<Item = Bytes, IntoIter: Clone>,
    ) -> Result<&mut Self, WireError> {
        assert!(self.partitions_left > 0, "more partitions written than declared");
        self.partitions_left -= 1;
        self.partition_fields(partition)?;
        self.frame.records(records)?;
        self.partition_tags(partition)?;
        if self.partitions_left == 0 {
            self.frame.out.no_tagged();
        }
        Ok(self)
    }

    /// Returns the total size of the records written so far, which counts against the size limits of the request.
    pub fn records_len(&self) -> usize {
        self.frame.records_len()
    }

    /// Completes the response and returns the buffers to send, in order.
    ///
    /// `endpoints` lists the brokers named as current leaders and is omitted before version 16. `private` is the
    /// Sakia-specific tagged field for replicas and is omitted before version 17.
    ///
    /// # Errors
    /// [`WireError::TooLarge`] if the response is 2 GiB or larger.
    ///
    /// # Panics
    /// If fewer topics or partitions were written than declared.
    pub fn finish(mut self, endpoints: &[NodeEndpoint<'_>], private: Option<&[u8]>) -> Result<Vec<Bytes>, WireError> {
        assert_eq!(self.topics_left, 0, "fewer topics written than declared");
        assert_eq!(self.partitions_left, 0, "fewer partitions written than declared");
        self.response_tags(endpoints, private)?;
        self.frame.finish()
    }

    fn partition_fields(&mut self, partition: &FetchedPartition<'_>) -> Result<(), WireError> {
        let out = &mut self.frame.out;
        out.i32(partition.index);
        out.i16(partition.error_code);
        out.i64(Offset::to_wire(partition.high_watermark));
        out.i64(Offset::to_wire(partition.last_stable_offset));
        if self.version >= 5 {
            out.i64(Offset::to_wire(partition.log_start_offset));
        }
        out.length(partition.aborted_transactions.map(<[_]>::len))?;
        for aborted in partition.aborted_transactions.unwrap_or_default() {
            out.i64(aborted.producer_id.get());
            out.i64(aborted.first_offset.get());
            out.no_tagged();
        }
        if self.version >= 11 {
            out.i32(BrokerId::to_wire(partition.preferred_read_replica));
        }
        Ok(())
    }

    fn partition_tags(&mut self, partition: &FetchedPartition<'_>) -> Result<(), WireError> {
        let FetchedPartition { diverging_epoch, current_leader, snapshot_id, .. } = partition;
        // Most partitions have no tagged fields, and this shortcut avoids the allocation in `Writer::tagged`.
        if diverging_epoch.is_none() && current_leader.is_none() && snapshot_id.is_none() {
            self.frame.out.no_tagged();
            return Ok(());
        }
        self.frame.out.tagged(|tags| {
            if let Some(diverging) = diverging_epoch {
                tags.field(0, |out| {
                    out.i32(diverging.epoch.get());
                    out.i64(diverging.end_offset.get());
                    out.no_tagged();
                    Ok(())
                })?;
            }
            if let Some(leader) = current_leader {
                tags.field(1, |out| {
                    out.i32(BrokerId::to_wire(leader.leader_id));
                    out.i32(leader.leader_epoch.get());
                    out.no_tagged();
                    Ok(())
                })?;
            }
            if let Some(snapshot) = snapshot_id {
                tags.field(2, |out| {
                    out.i64(snapshot.end_offset.get());
                    out.i32(snapshot.epoch.get());
                    out.no_tagged();
                    Ok(())
                })?;
            }
            Ok(())
        })
    }

    fn response_tags(&mut self, endpoints: &[NodeEndpoint<'_>], private: Option<&[u8]>) -> Result<(), WireError> {
        let with_endpoints = self.version >= ENDPOINTS_FROM && !endpoints.is_empty();
        let private = if self.version >= PRIVATE_FROM { private } else { None };
        self.frame.out.tagged(|tags| {
            if with_endpoints {
                tags.field(0, |out| {
                    out.length(Some(endpoints.len()))?;
                    for endpoint in endpoints {
                        out.i32(endpoint.id.get());
                        out.string(endpoint.host)?;
                        out.i32(i32::from(endpoint.port));
                        out.nullable_string(endpoint.rack)?;
                        out.no_tagged();
                    }
                    Ok(())
                })?;
            }
            if let Some(bytes) = private {
                tags.field(PRIVATE_TAG, |out| out.bytes(bytes))?;
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests;
