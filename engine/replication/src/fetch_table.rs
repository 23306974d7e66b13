//! The leader's side of an incremental replica fetch session. The wire format is defined in the `wal_tag` module.
//!
//! This module performs no I/O. A fetch that lists partitions starts a session ([`ReplicaFetchSession::begin`]), and
//! later fetches carry only changes ([`ReplicaFetchSession::apply_changes`]). Every fetch reads all partitions in the
//! session, and the response reports only watermarks that changed ([`ReplicaFetchSession::watermark_update`]).
//!
//! Fetches on a connection are handled in order, so the session always reflects the current fetch. A response omits a
//! high watermark or log start offset only if an earlier response in the session carried it.

use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta, PartitionKey};
use sakia_remote::wal::fetch_tags::{Change, News, RowState};

use super::read_ahead::ReadAhead;

/// The session state of one replica connection. It has no partitions until a session is started.
#[derive(Default, Debug)]
pub struct FetchTable {
    rows: Vec<FetchRow>,
    /// The sequence number expected in the next fetch.
    next: u64,
    /// Limits how far ahead objects are referenced for the session's partitions.
    pub ahead: ReadAhead,
}

/// The cached fetch state of one partition in a session.
#[derive(Clone, Debug)]
pub struct FetchRow {
    /// The topic id and partition index.
    pub key: PartitionKey,
    /// The current leader epoch as known to the follower.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The fetch offset, which is the follower's written offset.
    pub end: Offset,
    /// The remaining fetch parameters.
    pub state: RowState,
    /// The watermarks last sent to the follower, if any.
    told: Option<Told>,
}

/// The leader's high watermark and log start offset, as sent to the follower.
#[derive(Clone, Copy, Debug)]
struct Told {
    high_watermark: Offset,
    log_start: Offset,
}

impl FetchRow {
    /// Creates an entry for which no watermarks have been sent.
    #[must_use]
    pub fn new(key: PartitionKey, leader_epoch: Option<LeaderEpoch>, end: Offset, state: RowState) -> Self {
        Self { key, leader_epoch, end, state, told: None }
    }
}

/// Adds a delta received from a peer to an offset. Returns `None` if the result is not a valid offset.
#[must_use]
pub fn grown(end: Offset, growth: OffsetDelta) -> Option<Offset> {
    end.get().checked_add(growth.get()).and_then(Offset::from_wire)
}

/// A fetch is inconsistent with the session. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TableError {
    /// The session was started on another connection, or an earlier fetch is missing.
    #[error("fetch {number} continues an unknown fetch session")]
    Unknown { number: u64 },
    /// A change refers to a partition entry that does not exist, or produces an invalid offset.
    #[error("invalid change for fetch session entry {row}")]
    Misfit { row: u32 },
}

impl FetchTable {
    /// Starts a session with these partitions. `number` is the sequence number of the fetch that starts it.
    #[must_use]
    pub fn begin(rows: Vec<FetchRow>, number: u64) -> Self {
        Self { rows, next: number, ahead: ReadAhead::default() }
    }

    /// Applies the partition changes in a fetch.
    ///
    /// # Errors
    /// Returns a [`FetchSessionError`] if the fetch is out of sequence or a change is invalid.
    pub fn take(&mut self, number: u64, changes: &[Change]) -> Result<(), TableError> {
        if self.rows.is_empty() || number != self.next {
            return Err(TableError::Unknown { number });
        }
        self.next = number.saturating_add(1);
        for change in changes {
            let misfit = TableError::Misfit { row: change.row };
            let row = usize::try_from(change.row).ok().and_then(|row| self.rows.get_mut(row)).ok_or(misfit)?;
            row.end = grown(row.end, change.growth).ok_or(misfit)?;
            row.state = change.state.unwrap_or(row.state);
        }
        Ok(())
    }

    /// Returns the session's partitions by index, including paused ones.
    #[must_use]
    pub fn rows(&self) -> &[FetchRow] {
        &self.rows
    }

    /// Returns whether these watermarks are newer than those last sent for the partition.
    #[must_use]
    pub fn lacks(&self, row: usize, high_watermark: Offset, log_start: Offset) -> bool {
        self.rows[row].told.is_none_or(|told| told.high_watermark < high_watermark || told.log_start < log_start)
    }

    /// Returns the update that brings the follower to these watermarks, if one is needed, and records it as sent. The
    /// caller must send the response or close the connection.
    pub fn tell(&mut self, row: usize, high_watermark: Offset, log_start: Offset) -> Option<News> {
        let before = self.rows[row].told;
        let known = before.unwrap_or(Told { high_watermark: Offset::ZERO, log_start: Offset::ZERO });
        // Neither watermark decreases within a session.
        let now = Told {
            high_watermark: high_watermark.max(known.high_watermark),
            log_start: log_start.max(known.log_start),
        };
        self.rows[row].told = Some(now);
        let growth = |now: Offset, known| now.since(known).expect("watermarks never decrease");
        let news = News {
            row: u32::try_from(row).expect("partition count of a request fits in u32"),
            high_watermark: growth(now.high_watermark, known.high_watermark),
            log_start: growth(now.log_start, known.log_start),
        };
        let is_new = news.high_watermark > OffsetDelta::ZERO || news.log_start > OffsetDelta::ZERO;
        (is_new || before.is_none()).then_some(news)
    }
}
