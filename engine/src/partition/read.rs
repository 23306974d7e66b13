//! Consumer reads from a leader or a follower (KIP-392).
//!
//! A read has two steps. [`Partition::plan_consumer_read`] validates it and determines its bounds. The replica manager
//! then chooses the source: [`Partition::read_local`], tiered storage or backfill.

use std::ops::ControlFlow::{self, Break, Continue};

use sakia_io::Task;
use sakia_log::{AtLeastOne, LogError, LogRead, ReaderKind};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset};
use sakia_replication::follower_fetching::{FollowerRead, RedirectDecision, follower_read, preferred_replica};

use super::leader::Leader;
use super::messages::{ConsumerFetchParams, ConsumerReadResult, FetchPartitionData, PartitionRead, ReadStatus};
use super::remote_reader::ReadBounds;
use super::{FetchWaiter, Partition, PartitionContext, clock};

impl PartitionContext {
    /// Returns a fetch error. If the client's metadata is stale, it names the partition's current leader (KIP-951).
    pub(crate) fn fetch_error(&self, read: &PartitionRead, code: ErrorCode) -> FetchPartitionData {
        let is_stale = matches!(code, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch);
        FetchPartitionData {
            current_leader: self.metadata.leader_of(&read.key).filter(|_| is_stale),
            ..FetchPartitionData::error(read.request_index, code)
        }
    }
}

impl Leader {
    /// Returns the replica in the consumer's rack (KIP-392), or else a read replica there.
    fn preferred_replica(&self, context: &PartitionContext, rack: &str, fetch_offset: Offset) -> Option<BrokerId> {
        let in_sync_replica = context.metadata.with_image(|image| {
            let rack_of = |broker: BrokerId| image.brokers.get(&broker)?.rack.as_deref();
            preferred_replica(&self.state, rack, context.config.rack.as_deref(), fetch_offset, rack_of)
        });
        in_sync_replica.or_else(|| self.read_replica_in_rack(context, rack, fetch_offset))
    }
}

impl Partition {
    /// Reports the next change to a consumer's fetch. This must precede the read, so that no change is missed.
    pub(crate) fn add_consumer_waiter(&self, waiter: &FetchWaiter, request_index: usize) {
        self.delayed.borrow_mut().consumer_fetches.subscribe(waiter, request_index);
    }

    /// Validates a consumer's read. Continues with the range to read, or breaks with a result that needs no records.
    pub(crate) fn plan_consumer_read(
        &self,
        read: &PartitionRead,
        consumer: &ConsumerFetchParams,
        bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> ControlFlow<ConsumerReadResult, ReadBounds> {
        match self.check_leader_epoch(read.current_leader_epoch) {
            Ok(()) => {}
            // On this error the Java consumer stays with its replica, but a read replica may be cut off from the
            // controller and never learn the epoch.
            Err(ErrorCode::UnknownLeaderEpoch) if self.context.is_read_replica() => {
                return Break(self.redirect_from_read_replica(read, consumer, "unknown_epoch").into());
            }
            Err(code) => return Break(self.context.fetch_error(read, code).into()),
        }
        let Some(fetch_offset) = Offset::from_wire(read.fetch_offset) else {
            return Break(FetchPartitionData::error(read.request_index, ErrorCode::OffsetOutOfRange).into());
        };
        self.check_preferred_replica(read, consumer, fetch_offset)?;
        self.check_read_replica_has(read, consumer, fetch_offset)?;
        self.check_last_fetched_epoch(read, fetch_offset)?;
        if let Err(code) = self.check_fetch_offset(fetch_offset) {
            return Break(self.context.fetch_error(read, code).into());
        }
        let below = self.visible_end(self.readable_end(), consumer.isolation);
        if fetch_offset >= below {
            return Break(self.empty_result(read.request_index, ReadStatus::CaughtUp));
        }
        if bytes_max == 0 && at_least_one == AtLeastOne::No {
            return Break(self.empty_result(read.request_index, ReadStatus::Withheld));
        }
        Continue(ReadBounds { from: fetch_offset, below, bytes_max, at_least_one })
    }

    /// Returns whether a consumer's read is valid and starts in a local segment file.
    pub(crate) fn is_cold_read(&self, read: &PartitionRead) -> bool {
        Offset::from_wire(read.fetch_offset).is_some_and(|offset| {
            self.log.is_cold(offset)
                && self.check_leader_epoch(read.current_leader_epoch).is_ok()
                && (self.log.local_log_start_offset()..self.readable_end()).contains(&offset)
        })
    }

    /// Starts the disk reads for a consumer's read. See [`sakia_log::Log::prefetch`].
    pub(crate) fn prefetch(&self, read: &PartitionRead, bytes_max: usize) -> Option<Task<()>> {
        self.log.prefetch(Offset::from_wire(read.fetch_offset)?, bytes_max)
    }

    /// Reads records for a consumer from the local log.
    pub(crate) async fn read_local(
        &self,
        read: &PartitionRead,
        consumer: &ConsumerFetchParams,
        bounds: ReadBounds,
    ) -> ConsumerReadResult {
        let ReadBounds { from, below, bytes_max, at_least_one } = bounds;
        let result = match consumer.isolation {
            Isolation::ReadCommitted => self.read_committed(read.request_index, bounds).await,
            Isolation::ReadUncommitted => {
                let records = self.log.read_cached(ReaderKind::Consumer, from, below, bytes_max, at_least_one).await;
                records.map(|records| self.records_result(read.request_index, bounds, records))
            }
        };
        match result {
            Ok(result) => result,
            // The local segment has just been deleted. The next attempt reads it from tiered storage.
            Err(LogError::InTieredStorage { .. }) => self.empty_result(read.request_index, ReadStatus::RemotePending),
            // The end of the backfill wakes the fetch.
            Err(LogError::AwaitingBackfill) => self.empty_result(read.request_index, ReadStatus::RemotePending),
            // A read replica may delete a segment, or reset its log, during a read.
            Err(_) if self.context.is_read_replica() => {
                self.redirect_from_read_replica(read, consumer, "unreadable").into()
            }
            // No error code moves every client to the leader: librdkafka stays with its replica on all of them except
            // OFFSET_OUT_OF_RANGE, on which other clients reset their position.
            Err(LogError::Corrupt { .. } | LogError::Unreadable { .. }) if self.follower().is_some() => {
                let storage_error = || FetchPartitionData::error(read.request_index, ErrorCode::KafkaStorageError);
                self.redirect_to_leader(read.request_index, consumer).unwrap_or_else(storage_error).into()
            }
            Err(error) => FetchPartitionData::error(read.request_index, read_error_code(&error)).into(),
        }
    }

    /// Names the leader as the preferred read replica. Returns `None` if there is no leader, or if the consumer has no
    /// rack and so was never redirected here.
    pub(crate) fn redirect_to_leader(
        &self,
        request_index: usize,
        consumer: &ConsumerFetchParams,
    ) -> Option<FetchPartitionData> {
        let (leader, _) = self.context.metadata.leader_of(&self.key).filter(|_| consumer.rack.is_some())?;
        Some(FetchPartitionData { preferred_replica: Some(leader), ..self.empty_fetch_data(request_index) })
    }

    /// Returns a response with the partition's current offsets and no records.
    pub(crate) fn empty_fetch_data(&self, request_index: usize) -> FetchPartitionData {
        FetchPartitionData {
            high_watermark: Some(self.high_watermark.get()),
            last_stable_offset: Some(self.last_stable_offset()),
            log_start_offset: Some(self.log.log_start_offset()),
            ..FetchPartitionData::error(request_index, ErrorCode::None)
        }
    }

    /// Returns a consumer's result with the partition's current offsets and no records.
    pub(crate) fn empty_result(&self, request_index: usize, status: ReadStatus) -> ConsumerReadResult {
        ConsumerReadResult { data: self.empty_fetch_data(request_index), status }
    }

    /// Wraps the result of reading a range that is not empty.
    pub(super) fn records_result(
        &self,
        request_index: usize,
        bounds: ReadBounds,
        records: LogRead,
    ) -> ConsumerReadResult {
        let status = if records.is_empty() {
            ReadStatus::Withheld
        } else if self.log.spans_segments(bounds.from..bounds.below) {
            ReadStatus::FromOlderSegment
        } else if records.next < bounds.below {
            ReadStatus::Partial
        } else {
            ReadStatus::Complete
        };
        ConsumerReadResult {
            data: FetchPartitionData { records: records.bytes, ..self.empty_fetch_data(request_index) },
            status,
        }
    }

    /// Returns the offset below which this replica may serve consumers.
    pub(super) fn readable_end(&self) -> Offset {
        match self.follower() {
            Some(follower) => follower.state.readable_end().unwrap_or(self.log.log_start_offset()),
            None => self.high_watermark.get(),
        }
    }

    /// Returns how much of the committed records a client with this isolation level may see.
    pub(super) fn visible_end(&self, high_watermark: Offset, isolation: Isolation) -> Offset {
        match isolation {
            Isolation::ReadUncommitted => high_watermark,
            Isolation::ReadCommitted => self.log.last_stable_offset(high_watermark),
        }
    }

    /// Compares a client's `current_leader_epoch` with the epoch of this replica (KIP-320).
    pub(super) fn check_leader_epoch(&self, requested: Option<LeaderEpoch>) -> Result<(), ErrorCode> {
        let current = self.leader_epoch().or_else(|| Some(self.follower()?.state.leader_epoch()));
        let current = current.ok_or_else(|| self.not_leader_error())?;
        match requested {
            Some(requested) if requested < current => Err(ErrorCode::FencedLeaderEpoch),
            Some(requested) if requested > current => Err(ErrorCode::UnknownLeaderEpoch),
            _ => Ok(()),
        }
    }

    /// Breaks if this is the leader and the consumer should read from a replica in its own rack.
    fn check_preferred_replica(
        &self,
        read: &PartitionRead,
        consumer: &ConsumerFetchParams,
        fetch_offset: Offset,
    ) -> ControlFlow<ConsumerReadResult> {
        let rack = consumer.rack.as_deref().filter(|_| self.context.config.replica.rack_aware);
        let (Some(rack), Some(mut leader)) = (rack, self.leader_mut()) else { return Continue(()) };
        let preferred_replica = leader.preferred_replica(&self.context, rack, fetch_offset);
        if preferred_replica.is_none() {
            return Continue(());
        }
        match leader.redirects.decide(consumer.connection_id, fetch_offset, clock()) {
            RedirectDecision::Redirect => {
                Break(FetchPartitionData { preferred_replica, ..self.empty_fetch_data(read.request_index) }.into())
            }
            RedirectDecision::RespondEmpty => Break(self.empty_result(read.request_index, ReadStatus::RespondNow)),
            RedirectDecision::Serve => Continue(()),
        }
    }

    fn check_fetch_offset(&self, fetch_offset: Offset) -> Result<(), ErrorCode> {
        if self.is_leader() {
            let is_in_log = (self.log.log_start_offset()..=self.log.written_offset()).contains(&fetch_offset);
            return if is_in_log { Ok(()) } else { Err(ErrorCode::OffsetOutOfRange) };
        }
        match follower_read(fetch_offset, self.log.log_start_offset(), self.readable_end()) {
            FollowerRead::Serve => Ok(()),
            FollowerRead::NotAvailable => Err(ErrorCode::OffsetNotAvailable),
            FollowerRead::OutOfRange => Err(ErrorCode::OffsetOutOfRange),
        }
    }

    /// Breaks if the leader's log diverges from what a consumer with a `last_fetched_epoch` has read (KIP-595).
    fn check_last_fetched_epoch(&self, read: &PartitionRead, fetch_offset: Offset) -> ControlFlow<ConsumerReadResult> {
        let is_comparable = || self.is_leader() && fetch_offset >= self.log.log_start_offset();
        let Some(last_epoch) = read.last_fetched_epoch.filter(|_| is_comparable()) else { return Continue(()) };
        match self.log.end_offset_for_epoch(last_epoch) {
            None => Break(FetchPartitionData::error(read.request_index, ErrorCode::OffsetOutOfRange).into()),
            diverging_epoch @ Some((epoch, end)) if epoch < last_epoch || end < fetch_offset => {
                Break(FetchPartitionData { diverging_epoch, ..self.empty_fetch_data(read.request_index) }.into())
            }
            Some(_) => Continue(()),
        }
    }
}

/// Maps a failed log read to the error code for the client.
pub(crate) fn read_error_code(error: &LogError) -> ErrorCode {
    match error {
        LogError::OutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        LogError::Closed => ErrorCode::NotLeaderOrFollower,
        // As in Kafka, a corrupt batch is an error for that offset and not for the replica.
        LogError::Corrupt { .. } => ErrorCode::CorruptMessage,
        _ => ErrorCode::KafkaStorageError,
    }
}
