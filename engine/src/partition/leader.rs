//! What a leader does: appends, lends, answers its followers, minds its ISR.
//!
//! Path: `produce` → `lend_ready` → (combiner) → `published`/`returned`; `replica_fetch` → `high_watermark`.

use std::rc::Rc;

use sakia_io::{Answer, wall_clock_ms};
use sakia_log::producers::ProducerError;
use sakia_log::{AppendError, AppendedAs, Lent, LogError, TailFull};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::pack::ReadyRange;
use sakia_remote::wal_tag::Wants;
use sakia_replication::fetch_plan::{Situation, check_fetch, first_lacked, plan};
use sakia_replication::upload::GaveUp;
use sakia_replication::wal_index::HeldLog;
use sakia_replication::{
    AcksAll, BytesReason, FetchRefusal, FetchVerdict, HandedBy, IndexedSlice, IsrProposal, LeaderLog, LeaderState,
    Plan, ReplicaFetch, ReplyBudget,
};
use tracing::debug;

use super::{Partition, Role, clock};
use crate::partition::delayed::{Reached, Until};
use crate::partition::messages::{
    Acks, PartitionRead, Produced, PublishedSlice, Refusal, ReplicaReader, ReturnedRange,
};
use crate::replica_manager::ReplicaManager;
use crate::replica_manager::isr_proposals::Verdict;

/// What one produced batch may decompress to. Above it the batch is refused: a small bomb must not fill memory.
pub const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;

/// Bytes lent to the combiner as one range. A larger appended run is lent in several.
pub const LEND_BYTES_MAX: usize = 1 << 20;

/// A batch that was appended and may still have to wait for its rule.
pub(crate) struct Appending {
    produced: Produced,
    end: Offset,
    acks: Acks,
    answer: Option<Answer<Reached>>,
}

/// What a leader found for one row of a follower's fetch, before record bytes are read.
pub(crate) enum ReplicaRow {
    /// An answer without data.
    Refused(FetchRefusal),
    /// A code.
    Error(ErrorCode),
    /// What to send, and the first object that the follower lacks something of, if it is behind.
    Planned(Plan, Option<u64>),
}

impl Partition {
    /// Appends a batch and says what to wait for.
    pub(crate) fn produce(
        &self,
        shard: &Rc<ReplicaManager>,
        batch: &CheckedBatch,
        acks: Acks,
    ) -> Result<Appending, Refusal> {
        let epoch = match &*self.role.borrow() {
            // Who leads next is not known yet; the producer asks.
            Role::Leader(leader) if shard.handing_over.get() > 0 || leader.is_closed() => {
                return Err(Refusal::code(ErrorCode::NotLeaderOrFollower));
            }
            Role::Leader(leader) if acks == Acks::All && !leader.has_enough_replicas() => {
                return Err(Refusal::code(ErrorCode::NotEnoughReplicas));
            }
            // R18: refused before anything is appended.
            Role::Leader(leader)
                if acks == Acks::All
                    && leader.ack_rule().in_bucket().is_some()
                    && !shard.bucket.has_room(self.awaited_by_bucket(), shard.settings.wal.queue_bytes) =>
            {
                return Err(Refusal::code(ErrorCode::NotEnoughReplicas));
            }
            Role::Leader(leader) => leader.leader_epoch(),
            Role::Idle | Role::Follower(_) => {
                return Err(Refusal { leader: shard.leader_of(&self.key), ..Refusal::code(self.not_appended_here()) });
            }
        };
        let append = || self.log.append_as_leader(batch, epoch, wall_clock_ms());
        let appended = match append() {
            Err(AppendError::Busy(TailFull::Memory(_))) if shard.free_tails() => append(),
            appended => appended,
        };
        let appended = appended.map_err(refusal)?;
        self.counters.bytes_in.add(u64::try_from(batch.len()).unwrap_or(u64::MAX));
        self.counters.messages_in.add(u64::from(batch.header().record_count));
        self.mark_ready(shard);
        let until = match acks {
            _ if appended.kind == AppendedAs::Duplicate && is_planted(Planted::DuplicateAnsweredEarly) => None,
            Acks::None => None,
            Acks::Leader if is_planted(Planted::AnsweredUnstored) => None,
            Acks::Leader => Some(Until::Stored),
            Acks::All => Some(Until::HighWatermark),
        };
        Ok(Appending {
            produced: Produced {
                base: appended.base,
                log_append_time_ms: appended.log_append_time_ms,
                log_start: self.log.start(),
            },
            end: appended.next,
            acks,
            answer: until.and_then(|until| self.wait(until, appended.next)),
        })
    }

    /// Waits for a batch's rule.
    pub(crate) async fn settle(&self, appending: Appending) -> Result<Produced, Refusal> {
        if let Some(answer) = appending.answer
            && answer.await != Some(Reached::End)
        {
            return Err(Refusal::code(self.not_appended_here()));
        }
        if appending.acks == Acks::All
            && let Role::Leader(leader) = &*self.role.borrow()
            && leader.acks_all(appending.end) == AcksAll::TooFew
        {
            return Err(Refusal::code(ErrorCode::NotEnoughReplicasAfterAppend));
        }
        Ok(appending.produced)
    }

    /// Why a producer has nothing here: the disk failed, or the partition is led elsewhere.
    fn not_appended_here(&self) -> ErrorCode {
        if self.log.is_offline() { ErrorCode::KafkaStorageError } else { ErrorCode::NotLeaderOrFollower }
    }

    /// Something was appended: it is lent when the shard's turn ends, together with what else comes in it.
    pub(crate) fn mark_ready(&self, shard: &ReplicaManager) {
        if self.upload.borrow().is_some() && !self.is_dirty.replace(true) {
            shard.lending.mark(self.key);
        }
    }

    /// Lends everything appended and not lent yet to the combiner.
    pub(crate) fn lend_ready(self: &Rc<Self>, shard: &Rc<ReplicaManager>) {
        self.is_dirty.set(false);
        self.catch_up(shard);
        if self.present_run().is_some() {
            return self.lend_run(shard);
        }
        let Role::Leader(leader) = &*self.role.borrow() else { return };
        let mut upload = self.upload.borrow_mut();
        let Some(upload) = upload.as_mut() else { return };
        while let Some(lent) = self.log.lend(upload.lent(), LEND_BYTES_MAX) {
            upload.lend(lent.next, clock());
            shard.outbox.lend(self.ready_range(shard, leader, lent));
        }
        if upload.lent() < self.log.appended() {
            // It is no longer in memory: a hole in the object history, which followers get as bytes (R12).
            upload.skip_to(self.log.appended());
        }
    }

    pub(crate) fn ready_range(&self, shard: &ReplicaManager, leader: &LeaderState, lent: Lent) -> ReadyRange {
        ReadyRange {
            key: self.key,
            leader_epoch: lent.leader_epoch,
            generation: leader.generation(),
            base: lent.base,
            next: lent.next,
            max_timestamp_ms: lent.max_timestamp_ms,
            crc32c: lent.crc32c,
            log_start: self.log.start(),
            bytes: lent.bytes,
            compression: self.settings.borrow().wal_compression,
            followers: leader.followers().iter().map(|follower| follower.broker).collect(),
            shard: shard.id.index(),
            offered_at: clock(),
        }
    }

    /// A slice stands in the bucket: followers may take it.
    pub(crate) fn published(&self, shard: &Rc<ReplicaManager>, published: &PublishedSlice) {
        let PublishedSlice { generation, slice, .. } = *published;
        if !self.is_catching_up(&slice) {
            self.index_slice(shard, generation, slice);
        }
        if generation == self.generation.get() {
            if let Some(upload) = self.upload.borrow_mut().as_mut() {
                upload.published(slice.base, slice.next);
            }
            if slice.object.is_gapless() {
                self.in_bucket(shard, &slice);
            }
            self.waiters.borrow_mut().replicas_changed();
        }
    }

    /// R8: the index holds a slice only if this log holds the whole range at that one epoch.
    pub(crate) fn index_slice(&self, shard: &ReplicaManager, generation: u64, slice: IndexedSlice) {
        self.log.with_epochs(|epochs| {
            let held = HeldLog { local_start: self.log.local_start(), appended: self.log.appended(), epochs };
            shard.index.borrow_mut().insert(self.key, generation, slice, held, clock());
        });
    }

    /// A range came back without an object: followers get bytes (R12).
    pub(crate) fn returned(&self, range: &ReturnedRange) {
        if range.generation != self.generation.get() {
            return;
        }
        if let Some(upload) = self.upload.borrow_mut().as_mut() {
            upload.returned(range.base, range.next);
        }
        self.waiters.borrow_mut().replicas_changed();
    }

    /// Whether followers of this leader get bytes at present.
    pub(crate) fn replicas_take_bytes(&self) -> bool {
        match &*self.role.borrow() {
            Role::Leader(leader) if leader.followers().is_empty() => false,
            Role::Leader(_) => self.upload.borrow().as_ref().is_none_or(|upload| upload.is_proving()),
            Role::Idle | Role::Follower(_) => false,
        }
    }

    /// Takes a follower's state and decides what it gets.
    pub(crate) fn replica_fetch(
        self: &Rc<Self>,
        shard: &Rc<ReplicaManager>,
        read: &PartitionRead,
        replica: &ReplicaReader,
        budget: &mut ReplyBudget,
    ) -> ReplicaRow {
        let Some(end) = Offset::from_wire(read.offset) else { return ReplicaRow::Error(ErrorCode::OffsetOutOfRange) };
        let fetch = ReplicaFetch {
            broker: replica.broker,
            broker_epoch: replica.broker_epoch,
            place: replica.place,
            leader_epoch: read.current_leader_epoch,
            end,
            last_epoch: read.last_fetched_epoch,
            log_start: read.log_start,
            wants: replica.wants,
            bytes_until: read.bytes_until,
        };
        let now = clock();
        let mut role = self.role.borrow_mut();
        let Role::Leader(leader) = &mut *role else { return ReplicaRow::Error(ErrorCode::NotLeaderOrFollower) };
        let checked = self.log.with_epochs(|epochs| {
            let log = LeaderLog { start: self.log.kept_from(), appended: self.log.appended(), epochs };
            check_fetch(fetch, leader, log)
        });
        let checked = match checked {
            Ok(checked) => checked,
            Err(refusal) => return ReplicaRow::Refused(refusal),
        };
        let moved = match leader.on_follower_fetch(&checked, now) {
            FetchVerdict::Taken { high_watermark } => high_watermark,
            FetchVerdict::Stale => None,
            FetchVerdict::NotAReplica if shard.is_read_replica(replica.broker, replica.broker_epoch) => {
                self.copies.borrow_mut().take(&checked, leader.stored(), now);
                None
            }
            FetchVerdict::NotAReplica => return ReplicaRow::Error(ErrorCode::UnknownTopicOrPartition),
        };
        self.committed(moved);
        if let Some(proposal) = leader.isr_expand(now) {
            shard.counters.replicas.isr_expands.increment();
            shard.proposals.add(self.clone(), proposal);
        }
        self.hand_over(shard, leader, now);
        let upload = self.upload.borrow();
        let index = shard.index.borrow();
        let copies = self.copies.borrow();
        let situation = Situation {
            key: self.key,
            leader,
            follower: leader.progress(replica.broker).or_else(|| copies.of(replica.broker)),
            upload: upload.as_ref(),
            index: &index,
            bytes_max: u64::try_from(read.bytes_max).unwrap_or(u64::MAX),
            through: replica.through,
            fallback_after: shard.settings.wal.fallback_after,
            now,
        };
        let plan = plan(&checked, situation, budget);
        let trusted = fetch.wants == Wants::References && upload.as_ref().is_some_and(|upload| !upload.is_proving());
        let settled = matches!(plan, Plan::Empty { .. }) && trusted && end >= leader.stored();
        if settled || matches!(plan, Plan::References(_)) {
            self.references_go_to(shard, replica.broker);
        }
        ReplicaRow::Planned(plan, first_lacked(&checked, situation))
    }

    /// A follower is about to be given something: that is remembered.
    pub(crate) fn replica_handed(&self, replica: &ReplicaReader, given: (Offset, HandedBy)) {
        let (place, now) = (replica.place, clock());
        if let Role::Leader(leader) = &mut *self.role.borrow_mut() {
            leader.on_handed(replica.broker, place, given, now);
        }
        self.copies.borrow_mut().on_handed(replica.broker, place, given, now);
    }

    /// A replica is sent record bytes. Where references are the rule that is counted, once until they are given again.
    pub(crate) fn bytes_go_to(&self, shard: &ReplicaManager, broker: BrokerId, why: BytesReason) {
        if self.upload.borrow().is_none() {
            return;
        }
        let mut brokers = self.takes_bytes.borrow_mut();
        let first = brokers.is_empty();
        if brokers.insert(broker) {
            let why = fallback_label(why);
            if self.byte_lines.borrow_mut().begin(broker) {
                debug!(topic = %self.topic, partition = %self.key.partition, follower = %broker, why, "record bytes begin");
            }
            shard.counters.fallbacks.with(&[why]).increment();
            if first {
                shard.counters.fallback_partitions.add(1);
            }
        }
    }

    /// A replica is given references, lacks nothing, or is gone.
    pub(crate) fn references_go_to(&self, shard: &ReplicaManager, broker: BrokerId) {
        let mut brokers = self.takes_bytes.borrow_mut();
        if brokers.remove(&broker) {
            self.byte_lines.borrow_mut().end(broker, clock());
            if brokers.is_empty() {
                shard.counters.fallback_partitions.add(-1);
            }
        }
    }

    /// The leadership ends, and with it what its followers get.
    pub(crate) fn forget_bytes(&self, shard: &ReplicaManager) {
        self.byte_lines.borrow_mut().forget();
        if !self.takes_bytes.take().is_empty() {
            shard.counters.fallback_partitions.add(-1);
        }
    }

    /// Looks at the clock: members that fell behind leave, joiners come, uploads that take too long are given up.
    pub(crate) fn upkeep(self: &Rc<Self>, shard: &Rc<ReplicaManager>) {
        self.append_stalled(shard);
        for follower in self.byte_lines.borrow_mut().ended(clock()) {
            debug!(topic = %self.topic, partition = %self.key.partition, %follower, "record bytes end");
        }
        self.leave_out_late_bucket(shard);
        if self.log.expects_older() && self.is_leader() {
            shard.wal_hooks.start_backfill(self);
        }
        let mut role = self.role.borrow_mut();
        let Role::Leader(leader) = &mut *role else { return };
        let now = clock();
        let moved = leader.on_time(now);
        if let Some(proposal) = leader.isr_shrink(now) {
            shard.counters.replicas.isr_shrinks.increment();
            shard.proposals.add(self.clone(), proposal);
        } else if let Some(proposal) = leader.isr_confirm(now).or_else(|| self.isr_retry(leader)) {
            shard.proposals.add(self.clone(), proposal);
        }
        self.hand_over(shard, leader, now);
        self.switch_ack(shard, leader);
        drop(role);
        self.committed(moved);
        self.lend_rest(shard);
        let gave_up =
            self.upload.borrow_mut().as_mut().map_or(GaveUp::No, |u| u.give_up_if_due(self.log.appended(), now));
        if gave_up == GaveUp::Yes {
            self.waiters.borrow_mut().replicas_changed();
        }
    }

    /// A proposal whose answer was lost, once more.
    fn isr_retry(&self, leader: &mut LeaderState) -> Option<IsrProposal> {
        self.isr_answer_lost.take().then(|| leader.isr_retry()).flatten()
    }

    /// The controller's word on a proposal. What it took ends with its event; what it refused ends here (R11).
    pub(crate) fn proposal_answered(&self, shard: &Rc<ReplicaManager>, proposal: &IsrProposal, verdict: Verdict) {
        let mut role = self.role.borrow_mut();
        let Role::Leader(leader) = &mut *role else { return };
        if leader.leader_epoch() != proposal.leader_epoch {
            return;
        }
        let moved = match verdict {
            Verdict::Taken => None,
            Verdict::Refused(code) => {
                debug!(topic = %self.topic, partition = %self.key.partition, code = code.name(), "an ISR was refused");
                shard.counters.replicas.failed_isr_updates.increment();
                leader.on_refused(proposal, clock())
            }
            Verdict::Unknown => {
                self.isr_answer_lost.set(true);
                None
            }
        };
        drop(role);
        self.committed(moved);
    }

    /// How many brokers follow this leader.
    #[must_use]
    pub fn follower_count(&self) -> usize {
        match &*self.role.borrow() {
            Role::Leader(leader) => leader.followers().len(),
            Role::Idle | Role::Follower(_) => 0,
        }
    }
}

fn fallback_label(why: BytesReason) -> &'static str {
    match why {
        BytesReason::NoReferences => "no_references",
        BytesReason::BytesUntil => "asked",
        BytesReason::Behind => "behind",
        BytesReason::UploadLate => "upload_late",
        BytesReason::NoProgress => "no_progress",
    }
}

fn refusal(error: AppendError) -> Refusal {
    let code = match &error {
        // The producer tries again; by then the disk or the memory budget has caught up. Every client knows this code as
        // one to try again, with nothing appended; librdkafka gives up on THROTTLING_QUOTA_EXCEEDED.
        AppendError::Busy(_) => ErrorCode::NotEnoughReplicas,
        AppendError::Producer(ProducerError::Fenced { .. }) => ErrorCode::InvalidProducerEpoch,
        AppendError::Producer(ProducerError::OutOfOrder { .. }) => ErrorCode::OutOfOrderSequenceNumber,
        AppendError::Producer(ProducerError::InsideTransaction { .. }) => ErrorCode::InvalidTxnState,
        AppendError::TooLarge { .. } => ErrorCode::RecordListTooLarge,
        AppendError::Log(LogError::Closed) => ErrorCode::NotLeaderOrFollower,
        AppendError::Log(_) => ErrorCode::KafkaStorageError,
    };
    Refusal::with_message(code, error.to_string())
}
