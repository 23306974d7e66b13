//! Offset lookups for ListOffsets and OffsetForLeaderEpoch. As in Kafka, only the leader serves them.

use sakia_log::TimestampQuery;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::list_offsets::{
    EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST, LATEST_TIERED, MAX_TIMESTAMP,
};

use super::Partition;
use super::messages::{OffsetQuery, OffsetQueryResult, PartitionError, RemoteLookupParams};
use super::read_error_code;

pub(crate) struct OffsetLookup<'a> {
    pub(crate) partition: &'a Partition,
    /// The leader epoch that the client expects (KIP-320).
    pub(crate) current_leader_epoch: Option<LeaderEpoch>,
}

impl OffsetLookup<'_> {
    pub(crate) async fn run(self, query: OffsetQuery) -> OffsetQueryResult {
        let log = self.partition.log();
        let remote_log = self.partition.remote_log();
        if !self.partition.is_leader() {
            return error(ErrorCode::NotLeaderOrFollower);
        }
        if let Err(code) = self.partition.check_leader_epoch(self.current_leader_epoch) {
            return error(code);
        }
        let (timestamp, isolation, search) = match query {
            OffsetQuery::EndOfEpoch { epoch } => {
                return OffsetQueryResult::Epoch(epoch.and_then(|epoch| log.end_offset_for_epoch(epoch)));
            }
            OffsetQuery::LogStart => return self.offset_result(None, Some(log.log_start_offset())),
            OffsetQuery::LogEnd => return self.offset_result(None, Some(log.written_offset())),
            OffsetQuery::ByTimestamp { timestamp, isolation, remote: search } => (timestamp, isolation, search),
        };
        let offset = match timestamp {
            LATEST => return self.latest_offset(isolation),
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
            MAX_TIMESTAMP => return self.offset_for_timestamp(TimestampQuery::Max, isolation, &search).await,
            _ => return self.offset_for_timestamp(TimestampQuery::At(timestamp), isolation, &search).await,
        };
        self.offset_result(None, offset)
    }

    /// Returns whether the high watermark is below the start of the leader epoch. It may then be below the one that the
    /// previous leader reported, so results that depend on it must wait (KIP-207).
    fn is_high_watermark_stale(&self) -> bool {
        self.partition.leader().is_some_and(|leader| leader.state.high_watermark() < leader.state.epoch_start())
    }

    fn latest_offset(&self, isolation: Isolation) -> OffsetQueryResult {
        if self.is_high_watermark_stale() {
            return error(ErrorCode::OffsetNotAvailable);
        }
        let Some(leader) = self.partition.leader() else { return error(ErrorCode::NotLeaderOrFollower) };
        let offset = Some(self.partition.replica.visible_end(leader.state.high_watermark(), isolation));
        OffsetQueryResult::Offset { timestamp: None, offset, epoch: Some(leader.state.leader_epoch()) }
    }

    async fn offset_for_timestamp(
        &self,
        query: TimestampQuery,
        isolation: Isolation,
        search: &RemoteLookupParams,
    ) -> OffsetQueryResult {
        let log = self.partition.log();
        if log.needs_backfill() {
            // The match may be among the records that are still being backfilled. Clients retry.
            return error(ErrorCode::OffsetNotAvailable);
        }
        // The local log is searched first, so that a segment that is deleted meanwhile is found in tiered storage.
        let below = self.partition.replica.visible_end(self.partition.high_watermark(), isolation);
        let local = log.offset_for_timestamp(query, below).await;
        let min_remote_timestamp_ms = match (query, &local) {
            (TimestampQuery::At(timestamp_ms), _) => Some(timestamp_ms),
            // A remote record with the same timestamp comes first and wins.
            (TimestampQuery::Max, Ok(Some((max_timestamp_ms, _)))) => Some(*max_timestamp_ms),
            (TimestampQuery::Max, Ok(None)) if !log.may_have_timestamps() => Some(0),
            // As in Kafka, there is no result while the local record with the largest timestamp is uncommitted.
            (TimestampQuery::Max, _) => None,
        };
        let remote = match min_remote_timestamp_ms {
            Some(timestamp_ms) => self.partition.remote_log().offset_for_timestamp(query, timestamp_ms, search).await,
            None => Ok(None),
        };
        match (remote, local) {
            (Err(code), _) => error(code),
            // The high watermark of a new leader can be below records that its predecessor has copied.
            (Ok(Some((timestamp, offset))), _) | (Ok(None), Ok(Some((timestamp, offset)))) if offset < below => {
                self.offset_result(Some(timestamp), Some(offset))
            }
            (Ok(Some(_)), _) | (Ok(None), Ok(_)) if self.is_high_watermark_stale() => {
                error(ErrorCode::OffsetNotAvailable)
            }
            (Ok(Some(_)), _) | (Ok(None), Ok(_)) => self.offset_result(None, None),
            (Ok(None), Err(error)) => {
                OffsetQueryResult::Error(PartitionError::with_message(read_error_code(&error), error.to_string()))
            }
        }
    }

    fn offset_result(&self, timestamp: Option<i64>, offset: Option<Offset>) -> OffsetQueryResult {
        // The next record will have the current epoch.
        let log = self.partition.log();
        let epoch = offset.and_then(|offset| {
            if offset >= log.written_offset() { self.partition.leader_epoch() } else { log.epoch_at(offset) }
        });
        OffsetQueryResult::Offset { timestamp, offset, epoch }
    }
}

fn error(code: ErrorCode) -> OffsetQueryResult {
    OffsetQueryResult::Error(PartitionError::code(code))
}
