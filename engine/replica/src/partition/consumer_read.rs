//! Consumer reads from a leader, a follower (KIP-392) or a read replica.
//!
//! A consumer never gets an error because a read replica is missing records. It is redirected to the leader instead.

use std::ops::ControlFlow::{self, Break, Continue};
use std::rc::Rc;

use sakia_log::{AtLeastOne, LogError, LogRead, ReadBounds, ReaderKind};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::Offset;
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_replication::follower_fetching::RedirectDecision;

use super::messages::{ConsumerFetchParams, ConsumerReadResult, FetchPartitionData, PartitionRead, ReadStatus};
use super::read_replica::follower::ReadReplicaResponse;
use super::remote_reader::{RemoteFetch, RemoteRead};
use super::{Partition, clock};

pub(crate) struct ConsumerRead<'a> {
    pub(crate) partition: &'a Rc<Partition>,
    pub(crate) read: &'a PartitionRead,
    pub(crate) consumer: &'a ConsumerFetchParams,
    pub(crate) remote: &'a RemoteFetch<'a>,
}

impl ConsumerRead<'_> {
    /// Reads from the local log, or from backfill or tiered storage if the offset is below it. It does not wait for
    /// new records or for the object store.
    pub(crate) async fn run(self, bytes_max: usize, at_least_one: AtLeastOne) -> ConsumerReadResult {
        let log = self.partition.log();
        let mut bounds = match self.plan(bytes_max, at_least_one) {
            Continue(bounds) => bounds,
            Break(result) => return result,
        };
        if bounds.from < log.local_log_start_offset() {
            let mut tiered_bounds = bounds;
            if log.needs_backfill() {
                match self.partition.remote_log().known_untiered_offset() {
                    None => return self.error(ErrorCode::ReplicaNotAvailable),
                    Some(untiered) if bounds.from >= untiered => return self.read_backfill(bounds),
                    Some(untiered) => tiered_bounds.below = bounds.below.min(untiered),
                }
            }
            match self.read_tiered(tiered_bounds) {
                Continue(local_offset) => bounds.from = local_offset,
                Break(result) => return result,
            }
        }
        match self.read_local(bounds).await {
            Ok(result) => result,
            Err(error) => self.on_local_read_failed(&error),
        }
    }

    /// Validates the read. Continues with the range to read, or breaks with a result that needs no records.
    fn plan(&self, bytes_max: usize, at_least_one: AtLeastOne) -> ControlFlow<ConsumerReadResult, ReadBounds> {
        let replica = &self.partition.replica;
        match self.partition.check_leader_epoch(self.read.current_leader_epoch) {
            Ok(()) => {}
            // On this error the Java consumer stays with its replica, but a read replica may be cut off from the
            // controller and never learn the epoch.
            Err(ErrorCode::UnknownLeaderEpoch) if replica.context.is_read_replica() => {
                return Break(self.redirect_from_read_replica("unknown_epoch"));
            }
            Err(code) => return Break(self.error(code)),
        }
        if self.consumer.is_leader_only && !self.partition.is_leader() && !self.is_relay() {
            return Break(self.error(ErrorCode::NotLeaderOrFollower));
        }
        if self.partition.is_leader() && replica.is_cut_off() {
            return Break(self.error(ErrorCode::NotLeaderOrFollower));
        }
        let Some(fetch_offset) = Offset::from_wire(self.read.fetch_offset) else {
            return Break(self.error(ErrorCode::OffsetOutOfRange));
        };
        let below = replica.visible_end(self.partition.readable_end(), self.consumer.isolation);
        self.check_preferred_replica(fetch_offset, fetch_offset < below)?;
        self.check_follower_is_in_isr()?;
        self.check_read_replica_has(fetch_offset)?;
        self.check_last_fetched_epoch(fetch_offset)?;
        if let Err(code) = self.check_fetch_offset(fetch_offset) {
            return Break(self.error(code));
        }
        if fetch_offset >= below {
            return Break(self.empty(ReadStatus::CaughtUp));
        }
        if bytes_max == 0 && at_least_one == AtLeastOne::No {
            return Break(self.empty(ReadStatus::Withheld));
        }
        Continue(ReadBounds { from: fetch_offset, below, bytes_max, at_least_one })
    }

    /// Returns whether the consumer may take this follower for the leader.
    fn is_relay(&self) -> bool {
        self.consumer.may_use_relay && self.partition.may_be_relay()
    }

    /// Returns the consumer's rack if it may be redirected. Brokers must read the metadata of tiered storage from its
    /// leader, because only the leader detects that they have read events which were lost.
    fn rack(&self) -> Option<&str> {
        self.consumer.rack.as_deref().filter(|_| self.partition.replica.topic != TIER_METADATA_TOPIC)
    }

    /// Breaks if this is the leader and the consumer should read from a replica in its own rack.
    fn check_preferred_replica(&self, fetch_offset: Offset, has_records: bool) -> ControlFlow<ConsumerReadResult> {
        let context = &self.partition.replica.context;
        if let Some(mut leader) = self.partition.leader_mut()
            && context.config.replica.rack_aware
            && let Some(rack) = self.rack()
            && let Some(preferred) = leader.preferred_replica(context, rack, fetch_offset)
        {
            match leader.redirects.decide(self.consumer.connection_id, fetch_offset, has_records, clock()) {
                RedirectDecision::Redirect => {
                    return Break(FetchPartitionData { preferred_replica: Some(preferred), ..self.offsets() }.into());
                }
                RedirectDecision::RespondEmpty => return Break(self.empty(ReadStatus::RespondNow)),
                RedirectDecision::Serve => {}
            }
        }
        Continue(())
    }

    /// Breaks if this follower has left the ISR or is cut off, so it may get no more records, and the consumer may have
    /// been sent here by a redirect or by Metadata.
    fn check_follower_is_in_isr(&self) -> ControlFlow<ConsumerReadResult> {
        let replica = &self.partition.replica;
        let is_in_isr = self.partition.follower().is_none_or(|follower| follower.is_in_isr() && !replica.is_cut_off());
        if is_in_isr || replica.context.is_read_replica() {
            return Continue(());
        }
        if self.consumer.may_use_relay && replica.uses_relays() {
            // After a redirect, the consumer would still take this broker for the leader.
            return Break(self.error(ErrorCode::NotLeaderOrFollower));
        }
        // A consumer stays with its relay for a while after relays have been turned off.
        if self.consumer.may_use_relay || self.rack().is_some() {
            return Break(self.redirect_to_leader_or(ErrorCode::NotLeaderOrFollower));
        }
        Continue(())
    }

    /// Breaks if this is a read replica that cannot serve `fetch_offset` now.
    fn check_read_replica_has(&self, fetch_offset: Offset) -> ControlFlow<ConsumerReadResult> {
        let Some(mut follower) = self.partition.follower_mut() else { return Continue(()) };
        let follower = &mut *follower;
        let Some(read_replica) = &mut follower.read_replica else { return Continue(()) };
        match read_replica.respond_to(&follower.state, &self.partition.replica, fetch_offset) {
            ReadReplicaResponse::Records => Continue(()),
            ReadReplicaResponse::Empty(status) => Break(self.empty(status)),
            ReadReplicaResponse::Redirect(reason) => Break(self.redirect_from_read_replica(reason)),
        }
    }

    /// Breaks if the log diverges from what a consumer with a `last_fetched_epoch` has read (KIP-595).
    fn check_last_fetched_epoch(&self, fetch_offset: Offset) -> ControlFlow<ConsumerReadResult> {
        let log = self.partition.log();
        let Some(last_epoch) = self.read.last_fetched_epoch else { return Continue(()) };
        if !self.has_committed_records() || fetch_offset < log.log_start_offset() {
            return Continue(());
        }
        match self.partition.replica.visible_end_of_epoch(last_epoch) {
            None => Break(self.error(ErrorCode::OffsetOutOfRange)),
            diverging_epoch @ Some((epoch, end)) if epoch < last_epoch || end < fetch_offset => {
                Break(FetchPartitionData { diverging_epoch, ..self.offsets() }.into())
            }
            Some(_) => Continue(()),
        }
    }

    fn check_fetch_offset(&self, fetch_offset: Offset) -> Result<(), ErrorCode> {
        let log = self.partition.log();
        if fetch_offset > self.partition.readable_end().max(log.log_start_offset()) && !self.has_committed_records() {
            // The leader may have the offset. On OFFSET_OUT_OF_RANGE, some consumers would skip or repeat records.
            return Err(ErrorCode::OffsetNotAvailable);
        }
        let is_in_log = (log.log_start_offset()..=log.written_offset()).contains(&fetch_offset);
        if is_in_log { Ok(()) } else { Err(ErrorCode::OffsetOutOfRange) }
    }

    /// Returns whether this replica has everything that a consumer can have read, so that it can judge its position.
    fn has_committed_records(&self) -> bool {
        self.partition.follower().is_none_or(|follower| follower.has_committed_records(&self.partition.replica))
    }

    /// Reads records that are not backfilled yet from the remote WAL.
    fn read_backfill(&self, bounds: ReadBounds) -> ConsumerReadResult {
        let Some(wal) = self.partition.replica.hooks.wal.get() else {
            return FetchPartitionData::error(self.read.request_index, ErrorCode::NotLeaderOrFollower).into();
        };
        let result = wal.read_backfill(self.partition, self.read.request_index, bounds);
        if result.status == ReadStatus::RemotePending {
            return self.wait_for_wal_read();
        }
        if self.consumer.isolation == Isolation::ReadCommitted { self.add_aborted_from_markers(result) } else { result }
    }

    /// Adds the aborted transactions to records that have no transaction index during a backfill, or withholds the
    /// records until their markers have been read.
    fn add_aborted_from_markers(&self, mut result: ConsumerReadResult) -> ConsumerReadResult {
        let wal = self.partition.replica.hooks.wal.get();
        let Some(aborted) = wal.and_then(|wal| wal.find_aborted(self.partition, &result.data.records)) else {
            return self.wait_for_wal_read();
        };
        result.data.aborted_transactions = aborted;
        result
    }

    /// Returns the result of a read that needs more from the remote WAL than is cached.
    fn wait_for_wal_read(&self) -> ConsumerReadResult {
        if self.partition.replica.hooks.wal.get().is_some_and(|wal| wal.has_backfill_read_failed(self.partition)) {
            self.error(ErrorCode::KafkaStorageError)
        } else {
            self.empty(ReadStatus::RemotePending)
        }
    }

    /// Reads from tiered storage. Continues with an offset in the local log if there are no remote records before it.
    fn read_tiered(&self, bounds: ReadBounds) -> ControlFlow<ConsumerReadResult, Offset> {
        Break(match self.partition.remote_log().read(self.remote, bounds) {
            RemoteRead::ContinueLocally(offset) => return Continue(offset),
            RemoteRead::Records { records, aborted } => ConsumerReadResult::new(
                FetchPartitionData { records, aborted_transactions: aborted, ..self.offsets() },
                ReadStatus::FromTieredStorage,
            ),
            RemoteRead::Pending => self.empty(ReadStatus::RemotePending),
            RemoteRead::MetadataUnavailable => self.error(ErrorCode::ReplicaNotAvailable),
            RemoteRead::Withheld => self.empty(ReadStatus::Withheld),
            RemoteRead::LeaderOnly => self.redirect_to_leader_or(ErrorCode::KafkaStorageError),
            RemoteRead::Failed => self.error(ErrorCode::KafkaStorageError),
        })
    }

    async fn read_local(&self, bounds: ReadBounds) -> Result<ConsumerReadResult, LogError> {
        let log = self.partition.log();
        let ReadBounds { from, below, bytes_max, at_least_one } = bounds;
        let read_uncommitted = async || {
            let records = log.read_cached(ReaderKind::Consumer, from, below, bytes_max, at_least_one).await;
            records.map(|records| self.records_result(bounds, records))
        };
        if self.consumer.isolation == Isolation::ReadUncommitted {
            return read_uncommitted().await;
        }
        let (records, aborted) = match log.read_committed(from, below, bytes_max, at_least_one).await {
            Err(LogError::AwaitingBackfill) => return Ok(self.add_aborted_from_markers(read_uncommitted().await?)),
            read => read?,
        };
        let mut result = self.records_result(bounds, records);
        let aborted =
            aborted.iter().map(|txn| AbortedTransaction { producer_id: txn.producer_id, first_offset: txn.first });
        result.data.aborted_transactions = aborted.collect();
        Ok(result)
    }

    fn on_local_read_failed(&self, error: &LogError) -> ConsumerReadResult {
        match error {
            // The local segment has just been deleted. The next attempt reads it from tiered storage.
            LogError::InTieredStorage { .. } => self.empty(ReadStatus::RemotePending),
            // A read replica may delete a segment, or reset its log, during a read.
            _ if self.partition.replica.context.is_read_replica() => self.redirect_from_read_replica("unreadable"),
            // No error code moves every client to the leader: librdkafka stays with its replica on all of them except
            // OFFSET_OUT_OF_RANGE, on which other clients reset their position.
            LogError::Corrupt { .. } | LogError::Unreadable { .. } if self.partition.follower().is_some() => {
                self.redirect_to_leader_or(ErrorCode::KafkaStorageError)
            }
            _ => FetchPartitionData::error(self.read.request_index, read_error_code(error)).into(),
        }
    }

    /// Wraps the result of reading a range that is not empty.
    fn records_result(&self, bounds: ReadBounds, records: LogRead) -> ConsumerReadResult {
        assert!(
            records.is_empty() || records.next <= bounds.below,
            "a consumer must receive only the records that are visible to it (R25)"
        );
        let status = if records.is_empty() {
            ReadStatus::Withheld
        } else if self.partition.log().spans_segments(bounds.from..bounds.below) {
            ReadStatus::FromOlderSegment
        } else if records.next < bounds.below {
            ReadStatus::Partial
        } else {
            ReadStatus::Complete
        };
        ConsumerReadResult::new(FetchPartitionData { records: records.bytes, ..self.offsets() }, status)
    }

    /// Sends the consumer back to the leader. One without a rack gets an error that makes it refresh its metadata.
    fn redirect_from_read_replica(&self, reason: &'static str) -> ConsumerReadResult {
        self.partition.replica.context.metrics.read_replica.redirects.with(&[reason]).increment();
        self.redirect_to_leader_or(ErrorCode::NotLeaderOrFollower)
    }

    /// Names the leader as the preferred read replica. Fails with `code` if there is no leader, or if the consumer has
    /// no rack and so was never redirected here. A relay redirects any consumer that it can, because Metadata would
    /// only send it back.
    fn redirect_to_leader_or(&self, code: ErrorCode) -> ConsumerReadResult {
        let may_redirect = self.rack().is_some() || (self.is_relay() && !self.consumer.is_leader_only);
        match self.partition.replica.context.metadata.leader_of(&self.read.key) {
            Some((leader, _)) if may_redirect => {
                FetchPartitionData { preferred_replica: Some(leader), ..self.offsets() }.into()
            }
            _ => self.error(code),
        }
    }

    fn offsets(&self) -> FetchPartitionData {
        self.partition.replica.empty_fetch_data(self.read.request_index)
    }

    fn empty(&self, status: ReadStatus) -> ConsumerReadResult {
        ConsumerReadResult::new(self.offsets(), status)
    }

    fn error(&self, code: ErrorCode) -> ConsumerReadResult {
        self.read.error(code, &self.partition.replica.context.metadata).into()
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
