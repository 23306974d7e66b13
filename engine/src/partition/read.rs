//! What consumers and curious clients get: records below the high watermark, offsets, ends of epochs.

use std::ops::ControlFlow;
use std::rc::Rc;

use sakia_log::{AtLeastOne, LogError, LogRead, TimestampQuery};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LARGEST, LATEST, LATEST_TIERED};
use sakia_replication::read_replica::{Direction, FollowerRead, follower_read, preferred_replica};

use super::{Partition, Role, clock};
use crate::partition::messages::{
    ConsumerReader, LogAnswer, PartitionRead, Question, ReadResult, Refusal, TierSearch, Waiting,
};
use crate::partition::remote_reader::{ReadBounds, RemoteRead};
use crate::replica_manager::ReplicaManager;

/// Consumers' reads of cold segments that one shard has in flight. Further ones wait in line: many consumers far behind must
/// not keep the disk from appends and from replicas, whose reads are not counted here.
pub const COLD_READS_MAX: usize = 8;

impl Partition {
    /// A consumer's read of one partition.
    pub(crate) async fn consumer_read(
        self: &Rc<Self>,
        shard: &Rc<ReplicaManager>,
        read: &PartitionRead,
        consumer: &ConsumerReader,
        bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> ReadResult {
        // Waited for before anything is decided: what is decided must be true when the read begins.
        let is_here = |asked: &Offset| *asked >= self.log.local_start();
        let is_cold = Offset::from_wire(read.offset).filter(is_here).is_some_and(|asked| self.log.is_cold(asked));
        let _turn = if is_cold { Some(shard.cold_reads.take_one().await) } else { None };
        if let Err(code) = self.check_epoch(read.current_leader_epoch) {
            // Java's consumers stay with a replica that does not know the epoch yet, and a copy's broker may be cut off.
            if code == ErrorCode::UnknownLeaderEpoch && shard.settings.wal.copies_kept.is_some() {
                return self.send_to_leader(shard, read.row, consumer, "unknown_epoch");
            }
            return shard.redirect(&self.key, read.row, code);
        }
        let Some(asked) = Offset::from_wire(read.offset) else {
            return ReadResult::error(read.row, ErrorCode::OffsetOutOfRange);
        };
        if let Some(preferred) = self.preferred(shard, consumer, asked) {
            match self.sent_away.borrow_mut().direct(consumer.session, asked, clock()) {
                Direction::Away => {
                    return ReadResult { preferred_replica: Some(preferred), ..self.empty_row(read.row) };
                }
                Direction::AskAgain => return ReadResult { is_urgent: true, ..self.empty_row(read.row) },
                Direction::Stay => {}
            }
        }
        if let Some(instead) = self.instead_of_copy(shard, read.row, consumer, asked) {
            return instead;
        }
        if let Some(parting) = self.parting(read, asked) {
            return ReadResult { diverging: Some(parting), ..self.empty_row(read.row) };
        }
        match self.serves(asked) {
            Ok(()) => {}
            Err(code) => return shard.redirect(&self.key, read.row, code),
        }
        let below = self.seen_below(self.served_below(), consumer.isolation);
        if asked >= below {
            return self.empty_row(read.row);
        }
        if bytes_max == 0 && at_least_one == AtLeastOne::No {
            return ReadResult { is_withheld: true, ..self.empty_row(read.row) };
        }
        let asked = match asked < self.log.local_start() {
            false => asked,
            true => {
                let wanted = ReadBounds { from: asked, below, bytes_max, at_least_one };
                if self.log.lacks_older() {
                    return shard.wal_hooks.read_backfill(self, read.row, wanted);
                }
                match self.remote_row(shard, read.row, consumer, wanted) {
                    ControlFlow::Break(row) => return row,
                    ControlFlow::Continue(next) => next,
                }
            }
        };
        let row = match self.log.read(asked, below, bytes_max, at_least_one).await {
            Ok(found) if consumer.isolation == Isolation::ReadCommitted => self.committed_row(read.row, found).await,
            found => found.map(|found| self.row_of(read.row, found)),
        };
        match row {
            // A segment left the disk a moment ago: the next look finds it in the slow store.
            Err(LogError::InTier { .. }) => ReadResult { awaits_tier: true, ..self.empty_row(read.row) },
            Ok(row) => row,
            // A copy may lose a segment, or begin anew, while it is read.
            Err(_) if shard.settings.wal.copies_kept.is_some() => {
                self.send_to_leader(shard, read.row, consumer, "unreadable")
            }
            Err(error) => self.read_failed(shard, read.row, consumer, &error),
        }
    }

    /// Reads from tiered storage. Returns either the result or the offset at which to continue in the local log.
    fn remote_row(
        &self,
        shard: &ReplicaManager,
        row: usize,
        consumer: &ConsumerReader,
        bounds: ReadBounds,
    ) -> ControlFlow<ReadResult, Offset> {
        let pending = || ReadResult { awaits_tier: true, ..self.empty_row(row) };
        ControlFlow::Break(match self.read_remote(consumer.client_id.as_deref(), bounds) {
            RemoteRead::ContinueLocally(next) => return ControlFlow::Continue(next),
            RemoteRead::Records { records, aborted } => {
                ReadResult { records, aborted, is_from_tier: true, ..self.empty_row(row) }
            }
            RemoteRead::Pending => pending(),
            RemoteRead::Withheld => ReadResult { is_withheld: true, ..self.empty_row(row) },
            RemoteRead::LeaderOnly => self.row_to_leader(shard, row, consumer).unwrap_or_else(pending),
            RemoteRead::Failed => ReadResult::error(row, ErrorCode::KafkaStorageError),
        })
    }

    /// A read that failed. A replica whose own copy rotted sends the consumer back to the leader by the field that brought it here:
    /// error codes would not do, since librdkafka stays with its replica on all but OFFSET_OUT_OF_RANGE, upon which others reset.
    fn read_failed(
        &self,
        shard: &ReplicaManager,
        row: usize,
        consumer: &ConsumerReader,
        error: &LogError,
    ) -> ReadResult {
        let is_follower = matches!(&*self.role.borrow(), Role::Follower(_));
        let is_rotten = matches!(error, LogError::Damaged { .. } | LogError::Unreadable { .. });
        if !(is_follower && is_rotten) {
            return ReadResult::error(row, read_error(error));
        }
        let instead = self.row_to_leader(shard, row, consumer);
        instead.unwrap_or_else(|| ReadResult::error(row, ErrorCode::KafkaStorageError))
    }

    /// A row that names the leader in the field that brought the consumer here. `None` for those without a zone, who did not come by it, and
    /// while nobody leads.
    pub(crate) fn row_to_leader(
        &self,
        shard: &ReplicaManager,
        row: usize,
        consumer: &ConsumerReader,
    ) -> Option<ReadResult> {
        let (leader, _) = shard.leader_of(&self.key).filter(|_| consumer.rack.is_some())?;
        Some(ReadResult { preferred_replica: Some(leader), ..self.empty_row(row) })
    }

    /// A row of what the log gave.
    pub(crate) fn row_of(&self, row: usize, found: LogRead) -> ReadResult {
        ReadResult { is_withheld: found.is_empty(), records: found.bytes, ..self.empty_row(row) }
    }

    /// A row without records: the ends as they are.
    pub(crate) fn empty_row(&self, row: usize) -> ReadResult {
        ReadResult {
            high_watermark: Some(self.high_watermark.get()),
            last_stable: Some(self.stable_below(self.high_watermark.get())),
            log_start: Some(self.log.start()),
            ..ReadResult::error(row, ErrorCode::None)
        }
    }

    /// Where the log of this leader leaves what a reader has read of it, who says in which epoch his last record was written (KIP-595).
    fn parting(&self, read: &PartitionRead, asked: Offset) -> Option<(LeaderEpoch, Offset)> {
        let last = read.last_fetched_epoch.filter(|_| self.is_leader() && asked >= self.log.start())?;
        self.log.end_of_epoch(last).filter(|(epoch, end)| *epoch < last || *end < asked)
    }

    /// Whether an offset is served here, by whichever role.
    fn serves(&self, asked: Offset) -> Result<(), ErrorCode> {
        match &*self.role.borrow() {
            Role::Leader(_) if asked < self.log.start() || asked > self.log.stored() => {
                Err(ErrorCode::OffsetOutOfRange)
            }
            Role::Leader(_) => Ok(()),
            Role::Follower(_) => match follower_read(asked, self.log.start(), self.served_below()) {
                FollowerRead::Serve => Ok(()),
                FollowerRead::NotAvailable => Err(ErrorCode::OffsetNotAvailable),
                FollowerRead::OutOfRange => Err(ErrorCode::OffsetOutOfRange),
            },
            Role::Idle => Err(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Consumers read below this.
    pub(crate) fn served_below(&self) -> Offset {
        match &*self.role.borrow() {
            Role::Follower(follower) => follower.served_below().unwrap_or(self.log.start()),
            Role::Idle | Role::Leader(_) => self.high_watermark.get(),
        }
    }

    /// How much a client sees of what is committed.
    fn seen_below(&self, committed: Offset, isolation: Isolation) -> Offset {
        match isolation {
            Isolation::ReadUncommitted => committed,
            Isolation::ReadCommitted => self.stable_below(committed),
        }
    }

    /// The leader epoch that a client believes in, against the one here.
    fn check_epoch(&self, believed: Option<LeaderEpoch>) -> Result<(), ErrorCode> {
        let current = match &*self.role.borrow() {
            Role::Leader(leader) => leader.leader_epoch(),
            Role::Follower(follower) => follower.leader_epoch(),
            Role::Idle => return Err(ErrorCode::NotLeaderOrFollower),
        };
        match believed {
            Some(believed) if believed < current => Err(ErrorCode::FencedLeaderEpoch),
            Some(believed) if believed > current => Err(ErrorCode::UnknownLeaderEpoch),
            _ => Ok(()),
        }
    }

    /// The replica in the consumer's zone (KIP-392), or else a copy there, if this is the leader and there is one.
    fn preferred(&self, shard: &ReplicaManager, consumer: &ConsumerReader, asked: Offset) -> Option<BrokerId> {
        let rack = consumer.rack.as_deref().filter(|_| shard.settings.replica.rack_aware)?;
        let Role::Leader(leader) = &*self.role.borrow() else { return None };
        let preferred = shard.with_image(|image| {
            let rack_of = |broker: BrokerId| image.brokers.get(&broker)?.rack.as_deref();
            preferred_replica(leader, rack, shard.settings.rack.as_deref(), asked, rack_of)
        });
        preferred.or_else(|| self.nearest_copy(shard, leader, rack, asked))
    }

    /// Registers a consumer's fetch that will wait.
    pub(crate) fn add_reader(&self, waiter: Waiting) {
        self.waiters.borrow_mut().add_reader(waiter);
    }

    /// Registers a replica's fetch that will wait.
    pub(crate) fn add_replica(&self, waiter: Waiting) {
        self.waiters.borrow_mut().add_replica(waiter);
    }

    /// Answers a question about the log. Leaders only, as in Kafka.
    pub(crate) async fn answer(self: &Rc<Self>, believed: Option<LeaderEpoch>, question: Question) -> LogAnswer {
        if !self.is_leader() {
            return LogAnswer::Refused(Refusal::code(ErrorCode::NotLeaderOrFollower));
        }
        if let Err(code) = self.check_epoch(believed) {
            return LogAnswer::Refused(Refusal::code(code));
        }
        match question {
            Question::EndOfEpoch { epoch } => LogAnswer::Epoch(self.log.end_of_epoch(epoch)),
            Question::End => self.at(None, Some(self.log.stored())),
            Question::OffsetFor { timestamp: LATEST, isolation, .. } => self.latest(isolation),
            Question::OffsetFor { timestamp: EARLIEST, .. } => self.at(None, Some(self.log.start())),
            Question::OffsetFor { timestamp: EARLIEST_LOCAL, .. } => self.at(None, Some(self.log.local_start())),
            // Until the metadata topic is read it would seem that less was copied, or nothing: clients ask again.
            Question::OffsetFor { timestamp: LATEST_TIERED | EARLIEST_PENDING_UPLOAD, .. }
                if self.is_tiered() && !self.is_remote_metadata_loaded() =>
            {
                LogAnswer::Refused(Refusal::code(ErrorCode::OffsetNotAvailable))
            }
            Question::OffsetFor { timestamp: LATEST_TIERED, .. } => {
                let end = if self.is_tiered() { self.copied_end() } else { None };
                self.at(None, end.and_then(Offset::previous))
            }
            Question::OffsetFor { timestamp: EARLIEST_PENDING_UPLOAD, .. } => {
                let nothing_copied = self.log.local_start() == self.log.start();
                let pending = self.copied_end().or_else(|| nothing_copied.then(|| self.log.start()));
                self.at(None, pending.filter(|_| self.is_tiered()).map(|pending| pending.max(self.log.start())))
            }
            Question::OffsetFor { timestamp, isolation, search } => {
                let query = if timestamp == LARGEST { TimestampQuery::Max } else { TimestampQuery::At(timestamp) };
                self.search(query, isolation, &search).await
            }
        }
    }

    /// The high watermark, once it has passed the start of this leadership: before that it may seem to go back.
    fn latest(&self, isolation: Isolation) -> LogAnswer {
        let Role::Leader(leader) = &*self.role.borrow() else {
            return LogAnswer::Refused(Refusal::code(ErrorCode::NotLeaderOrFollower));
        };
        if leader.high_watermark() < leader.epoch_start() {
            return LogAnswer::Refused(Refusal::code(ErrorCode::OffsetNotAvailable));
        }
        let epoch = Some(leader.leader_epoch());
        LogAnswer::Offset { timestamp: None, offset: Some(self.seen_below(leader.high_watermark(), isolation)), epoch }
    }

    async fn search(self: &Rc<Self>, query: TimestampQuery, isolation: Isolation, search: &TierSearch) -> LogAnswer {
        if self.log.lacks_older() {
            // The first record may be among those that come back: clients ask again.
            return LogAnswer::Refused(Refusal::code(ErrorCode::OffsetNotAvailable));
        }
        // Here first: what leaves this disk meanwhile is found in the store.
        let here = self.log.offset_for_timestamp(query, self.seen_below(self.high_watermark.get(), isolation)).await;
        let older = match (query, &here) {
            (TimestampQuery::At(timestamp_ms), _) => self.search_tier(query, timestamp_ms, search).await,
            // Of equal ones the first counts.
            (TimestampQuery::Max, Ok(Some((largest_ms, _)))) => self.search_tier(query, *largest_ms, search).await,
            // All of it is in the store.
            (TimestampQuery::Max, Ok(None)) if self.log.local_start() == self.log.appended() => {
                self.search_tier(query, 0, search).await
            }
            // Where the newest record here is not committed yet there is no answer, as in Kafka.
            (TimestampQuery::Max, _) => Ok(None),
        };
        match (older, here) {
            (Err(code), _) => LogAnswer::Refused(Refusal::code(code)),
            (Ok(Some((timestamp, offset))), _) | (Ok(None), Ok(Some((timestamp, offset)))) => {
                self.at(Some(timestamp), Some(offset))
            }
            (Ok(None), Ok(None)) => LogAnswer::Offset { timestamp: None, offset: None, epoch: None },
            (Ok(None), Err(error)) => LogAnswer::Refused(Refusal::with_message(read_error(&error), error.to_string())),
        }
    }

    fn at(&self, timestamp: Option<i64>, offset: Option<Offset>) -> LogAnswer {
        let epoch = offset.and_then(|offset| self.log.epoch_at(offset));
        LogAnswer::Offset { timestamp, offset, epoch }
    }
}

/// What a failed read means to a client.
pub(crate) fn read_error(error: &LogError) -> ErrorCode {
    match error {
        LogError::OutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        LogError::Closed => ErrorCode::NotLeaderOrFollower,
        // As Kafka tells of a bad batch: of this offset alone, not of the replica.
        LogError::Damaged { .. } => ErrorCode::CorruptMessage,
        _ => ErrorCode::KafkaStorageError,
    }
}
