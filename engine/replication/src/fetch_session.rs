//! The leader's side of an incremental replica fetch session. The wire format is defined in
//! `sakia_remote::wal::fetch_tags`.
//!
//! This module performs no I/O. A fetch that lists partitions starts a session ([`ReplicaFetchSession::begin`]), and
//! later fetches carry only changes ([`ReplicaFetchSession::apply_changes`]). The response reports only watermarks that
//! changed ([`ReplicaFetchSession::watermark_update`]).
//!
//! Fetches on a connection are handled in order, so the session always reflects the current fetch. A response omits a
//! high watermark or log start offset only if an earlier response in the session carried it.

use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta, TopicIdPartition};
use sakia_remote::wal::fetch_tags::{FollowerFetchState, PartitionDelta, WatermarkUpdate};

use super::read_ahead::ReadAhead;

/// The session state of one replica connection. It has no partitions until a session is started.
#[derive(Default, Debug)]
pub struct ReplicaFetchSession {
    partitions: Vec<SessionPartition>,
    /// The sequence number expected in the next fetch.
    next: u64,
    /// Limits how far ahead objects are referenced for the session's partitions.
    pub read_ahead: ReadAhead,
}

/// The cached fetch state of one partition in a session.
#[derive(Clone, Debug)]
pub struct SessionPartition {
    pub key: TopicIdPartition,
    /// The current leader epoch as known to the follower.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The fetch offset, which is the follower's written offset.
    pub end: Offset,
    /// The remaining fetch parameters.
    pub state: FollowerFetchState,
    last_sent: Option<SentWatermarks>,
}

/// The leader's high watermark and log start offset, as sent to the follower.
#[derive(Clone, Copy, Default, Debug)]
struct SentWatermarks {
    high_watermark: Offset,
    log_start: Offset,
}

impl SessionPartition {
    /// Creates an entry for which no watermarks have been sent.
    pub fn new(
        key: TopicIdPartition,
        leader_epoch: Option<LeaderEpoch>,
        end: Offset,
        state: FollowerFetchState,
    ) -> Self {
        Self { key, leader_epoch, end, state, last_sent: None }
    }
}

/// Adds a delta received from a peer to an offset. Returns `None` if the result is not a valid offset.
pub fn apply_offset_delta(end: Offset, growth: OffsetDelta) -> Option<Offset> {
    end.get().checked_add(growth.get()).and_then(Offset::from_wire)
}

/// A fetch is inconsistent with the session. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FetchSessionError {
    /// The session was started on another connection, or an earlier fetch is missing.
    #[error("fetch {number} continues an unknown fetch session")]
    Unknown { number: u64 },
    /// A change refers to a partition entry that does not exist, or produces an invalid offset.
    #[error("invalid change for fetch session entry {index}")]
    InvalidChange { index: u32 },
}

impl ReplicaFetchSession {
    /// Starts a session with these partitions. `number` is the sequence number of the fetch that starts it.
    pub fn begin(partitions: Vec<SessionPartition>, number: u64) -> Self {
        Self { partitions, next: number, read_ahead: ReadAhead::default() }
    }

    /// Applies the partition changes in a fetch.
    ///
    /// # Errors
    /// Returns a [`FetchSessionError`] if the fetch is out of sequence or a change is invalid.
    pub fn apply_changes(&mut self, number: u64, changes: &[PartitionDelta]) -> Result<(), FetchSessionError> {
        if self.partitions.is_empty() || number != self.next {
            return Err(FetchSessionError::Unknown { number });
        }
        self.next = number.saturating_add(1);
        for change in changes {
            let invalid = FetchSessionError::InvalidChange { index: change.index };
            let row = usize::try_from(change.index).ok().and_then(|row| self.partitions.get_mut(row)).ok_or(invalid)?;
            row.end = apply_offset_delta(row.end, change.offset_delta).ok_or(invalid)?;
            row.state = change.state.unwrap_or(row.state);
        }
        Ok(())
    }

    /// Returns the session's partitions by index, including paused ones.
    pub fn partitions(&self) -> &[SessionPartition] {
        &self.partitions
    }

    /// Returns whether these watermarks are newer than those last sent for the partition.
    pub fn needs_update(&self, row: usize, high_watermark: Offset, log_start: Offset) -> bool {
        self.partitions[row]
            .last_sent
            .is_none_or(|last_sent| last_sent.high_watermark < high_watermark || last_sent.log_start < log_start)
    }

    /// Returns the update that brings the follower to these watermarks, if one is needed, and records it as sent. The
    /// caller must send the response or close the connection.
    pub fn watermark_update(
        &mut self,
        row: usize,
        high_watermark: Offset,
        log_start: Offset,
    ) -> Option<WatermarkUpdate> {
        let before = self.partitions[row].last_sent;
        let known = before.unwrap_or_default();
        // Neither watermark decreases within a session.
        let now = SentWatermarks {
            high_watermark: high_watermark.max(known.high_watermark),
            log_start: log_start.max(known.log_start),
        };
        self.partitions[row].last_sent = Some(now);
        let growth = |now: Offset, known| now.since(known).expect("watermarks never decrease");
        let update = WatermarkUpdate {
            index: u32::try_from(row).expect("partition count of a request fits in u32"),
            high_watermark: growth(now.high_watermark, known.high_watermark),
            log_start: growth(now.log_start, known.log_start),
        };
        let is_new = update.high_watermark > OffsetDelta::ZERO || update.log_start > OffsetDelta::ZERO;
        (is_new || before.is_none()).then_some(update)
    }
}
