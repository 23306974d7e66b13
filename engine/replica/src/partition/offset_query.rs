//! Offset lookups for ListOffsets and OffsetForLeaderEpoch. As in Kafka, followers serve only debugging tools.
//!
//! A relay also returns its own log start offset. Its retention may be ahead of the leader's, and a consumer that was
//! reset to the leader's start would then be out of range again.

use sakia_log::TimestampQuery;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::list_offsets::{
    EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST, LATEST_TIERED, MAX_TIMESTAMP,
};

use super::Partition;
use super::messages::{OffsetQuery, OffsetQueryResult, OffsetRequester, PartitionError, RemoteLookupParams};
use super::read_error_code;
use super::remote_reader::{RemoteOffsetQuery, RemoteOffsetResult};

pub(crate) struct OffsetLookup<'a> {
    pub(crate) partition: &'a Partition,
    /// The leader epoch that the client expects (KIP-320).
    pub(crate) current_leader_epoch: Option<LeaderEpoch>,
}

impl OffsetLookup<'_> {
    pub(crate) async fn run(self, query: OffsetQuery) -> OffsetQueryResult {
        let log = self.partition.log();
        let remote_log = self.partition.remote_log();
        if let Err(code) = self.partition.check_leader_epoch(self.current_leader_epoch) {
            return error(code);
        }
        let is_from_debugger = matches!(query, OffsetQuery::ByTimestamp { requester: OffsetRequester::Debugger, .. });
        let is_start_of_relay =
            matches!(query, OffsetQuery::ByTimestamp { timestamp: EARLIEST, .. }) && self.partition.may_be_relay();
        if !self.partition.is_leader() && !is_from_debugger && !is_start_of_relay {
            return error(ErrorCode::NotLeaderOrFollower);
        }
        let (timestamp, requester, search) = match query {
            OffsetQuery::EndOfEpoch { epoch } => {
                let end = epoch.and_then(|epoch| self.partition.replica.visible_end_of_epoch(epoch));
                return OffsetQueryResult::Epoch(end);
            }
            OffsetQuery::LogStart => return self.offset_result(None, Some(log.log_start_offset())),
            OffsetQuery::ByTimestamp { timestamp, requester, remote: search } => (timestamp, requester, search),
        };
        let offset = match timestamp {
            LATEST => return self.latest_offset(requester),
            EARLIEST => Some(log.log_start_offset()),
            EARLIEST_LOCAL => Some(log.local_log_start_offset()),
            LATEST_TIERED | EARLIEST_PENDING_UPLOAD if !self.partition.is_tiered() => None,
            // Until the remote segment metadata is loaded, too little would appear to be copied. Clients retry.
            LATEST_TIERED | EARLIEST_PENDING_UPLOAD if !remote_log.is_metadata_loaded() => {
                return error(ErrorCode::OffsetNotAvailable);
            }
            LATEST_TIERED => remote_log.copied_end().and_then(Offset::previous),
            EARLIEST_PENDING_UPLOAD => {
                let log_start = log.log_start_offset();
                let pending =
                    remote_log.copied_end().or((log.local_log_start_offset() == log_start).then_some(log_start));
                pending.map(|pending| pending.max(log_start))
            }
            MAX_TIMESTAMP => return self.offset_for_timestamp(TimestampQuery::Max, requester, &search).await,
            _ => return self.offset_for_timestamp(TimestampQuery::At(timestamp), requester, &search).await,
        };
        self.offset_result(None, offset)
    }

    /// Returns whether the high watermark is below the start of the leadership. It may then be below the one that the
    /// previous leader reported, so the results for consumers that depend on it must wait (KIP-207).
    fn is_high_watermark_stale(&self, requester: OffsetRequester) -> bool {
        matches!(requester, OffsetRequester::Consumer(_))
            && self.partition.leader().is_some_and(|leader| leader.state.high_watermark() < leader.first_offset)
    }

    /// Returns the offset below which the requester may see records.
    fn visible_end(&self, requester: OffsetRequester) -> Offset {
        let replica = &self.partition.replica;
        match requester {
            OffsetRequester::Consumer(isolation) => replica.visible_end(replica.high_watermark(), isolation),
            OffsetRequester::Replica | OffsetRequester::Debugger => replica.log.written_offset(),
        }
    }

    fn latest_offset(&self, requester: OffsetRequester) -> OffsetQueryResult {
        if self.is_high_watermark_stale(requester) {
            return error(ErrorCode::OffsetNotAvailable);
        }
        let offset = Some(self.visible_end(requester));
        OffsetQueryResult::Offset { timestamp: None, offset, epoch: self.partition.current_epoch() }
    }

    async fn offset_for_timestamp(
        &self,
        query: TimestampQuery,
        requester: OffsetRequester,
        search: &RemoteLookupParams,
    ) -> OffsetQueryResult {
        let log = self.partition.log();
        // The local search may miss the segments that a backfill adds while it runs.
        let backfill_end = log.needs_backfill().then(|| log.first_segment_base_offset());
        // The local log is searched first, so that a segment that is deleted meanwhile is found in tiered storage.
        let below = self.visible_end(requester);
        let local = log.offset_for_timestamp(query, below).await;
        let min_remote_timestamp_ms = match (query, &local) {
            (TimestampQuery::At(timestamp_ms), _) => Some(timestamp_ms),
            // A remote record with the same timestamp comes first and wins.
            (TimestampQuery::Max, Ok(Some((max_timestamp_ms, _)))) => Some(*max_timestamp_ms),
            // As in Kafka, there is no result while the record with the largest timestamp is uncommitted.
            (TimestampQuery::Max, Ok(None)) => Some(log.max_timestamp_ms().unwrap_or(0)),
            (TimestampQuery::Max, Err(_)) => None,
        };
        let remote = match min_remote_timestamp_ms {
            Some(timestamp_ms) => self.search_older_records(query, timestamp_ms, backfill_end, search).await,
            None => Ok(None),
        };
        match (remote, local) {
            (Err(code), _) => error(code),
            // The high watermark of a new leader can be below records that its predecessor has copied.
            (Ok(Some((timestamp, offset))), _) | (Ok(None), Ok(Some((timestamp, offset)))) if offset < below => {
                self.offset_result(Some(timestamp), Some(offset))
            }
            (Ok(Some(_)), _) | (Ok(None), Ok(_)) if self.is_high_watermark_stale(requester) => {
                error(ErrorCode::OffsetNotAvailable)
            }
            (Ok(Some(_)), _) | (Ok(None), Ok(_)) => self.offset_result(None, None),
            (Ok(None), Err(error)) => {
                OffsetQueryResult::Error(PartitionError::with_message(read_error_code(&error), error.to_string()))
            }
        }
    }

    /// Searches the records below the local log: those that await backfill below `backfill_end`, and tiered ones.
    async fn search_older_records(
        &self,
        query: TimestampQuery,
        mut min_timestamp_ms: i64,
        backfill_end: Option<Offset>,
        search: &RemoteLookupParams,
    ) -> RemoteOffsetResult {
        let remote_log = self.partition.remote_log();
        let mut in_wal = None;
        if let Some(end) = backfill_end {
            let wal = self.partition.replica.hooks.wal.get().ok_or(ErrorCode::NotLeaderOrFollower)?;
            let start = remote_log.known_untiered_offset().ok_or(ErrorCode::OffsetNotAvailable)?;
            let lookup = RemoteOffsetQuery { query, min_timestamp_ms, timeout: search.timeout, client: None };
            in_wal = wal.search_backfill(self.partition, start..end, lookup).await?;
        }
        if let (TimestampQuery::Max, Some((timestamp_ms, _))) = (query, in_wal) {
            min_timestamp_ms = timestamp_ms;
        }
        Ok(remote_log.offset_for_timestamp(query, min_timestamp_ms, search).await?.or(in_wal))
    }

    fn offset_result(&self, timestamp: Option<i64>, offset: Option<Offset>) -> OffsetQueryResult {
        let log = self.partition.log();
        let epoch = offset.and_then(|offset| match self.partition.leader_epoch() {
            // The next record will have the leader's epoch.
            Some(epoch) if offset >= log.written_offset() => Some(epoch),
            _ => log.with_epochs(|epochs| epochs.epoch_at(offset)),
        });
        OffsetQueryResult::Offset { timestamp, offset, epoch }
    }
}

fn error(code: ErrorCode) -> OffsetQueryResult {
    OffsetQueryResult::Error(PartitionError::code(code))
}
