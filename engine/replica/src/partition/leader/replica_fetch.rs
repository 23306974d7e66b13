//! The leader's decisions about a follower's fetch: record the follower's progress, and choose between references and
//! records. [`ReplicaRead`](crate::partition::ReplicaRead) carries them out.

use std::ops::Range;
use std::time::Duration;

use sakia_log::{Log, LogRead};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset};
use sakia_remote::cost::ZoneRelation;
use sakia_remote::wal::direct_replication::DirectReplicationReason;
use sakia_remote::wal::fetch_tags::FetchPreference;
use sakia_replication::fetch_plan::{
    FetchPlanContext, check_fetch, contiguous_references, early_references, missing_objects, plan,
};
use sakia_replication::limits::InFlightLimit;
use sakia_replication::read_ahead::{MissingObjects, ReadAheadLimit};
use sakia_replication::truncation::EpochEndOffset;
use sakia_replication::{
    DeliveryMode, FallbackReason, FetchOutcome, FetchPlan, FillStart, FollowerProgress, IndexedSlice, LeaderLog,
    ReplicaFetch, ReplicaFetchError, ResponseBudget, UploadProgress,
};
use usize_cast::FromUsize;

use super::{Leader, isr};
use crate::partition::messages::{NextRead, PartitionRead, ReplicaFetchParams};
use crate::partition::throttle::SendThrottle;
use crate::partition::{LocalReplica, clock, read_replica};

/// How often a partition is read without having changed, while its follower is missing records or may join the ISR.
/// Among other things, this repeats an ISR expansion that the controller has rejected.
pub(crate) const UNSETTLED_READ_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct PlannedFetch {
    pub(crate) fetch_offset: Offset,
    pub(crate) plan: FetchPlan,
    /// The slices to refer to: those of the plan that the follower has not received early, and further early ones.
    pub(crate) references: Vec<IndexedSlice>,
    pub(crate) missing_objects: Option<MissingObjects>,
    pub(crate) throttle: SendThrottle,
    /// Whether the follower is a new or throttled replica, which advances at a pace of its own.
    pub(crate) is_paced: bool,
}

/// Why a follower gets no data.
pub(crate) enum Rejection {
    Error(ErrorCode),
    Invalid(ReplicaFetchError),
}

impl Leader {
    /// Records the follower's progress, which may advance the high watermark or expand the ISR, and plans the response.
    pub(in crate::partition) fn plan_replica_fetch(
        &mut self,
        replica: &LocalReplica,
        fetch: ReplicaFetch,
        read: &PartitionRead,
        params: &ReplicaFetchParams,
        budget: &mut ResponseBudget,
    ) -> Result<PlannedFetch, Rejection> {
        let log = &replica.log;
        let context = &replica.context;
        let now = clock();
        if self.transfers.maybe_start_move(&fetch, &mut self.state, replica, now) {
            return Err(Rejection::Error(ErrorCode::OffsetNotAvailable));
        }
        let is_new = self.wal.fills.contains(params.broker);
        // A replica may have as few records without being new here: it was elected and failed during its recovery, or
        // it has learned of its reassignment before this leader.
        let is_below_local_log = || {
            fetch.fetch_offset < log.first_segment_base_offset()
                && !context.metadata.is_read_replica(params.broker, params.broker_epoch)
        };
        if log.needs_backfill() && (is_new || is_below_local_log()) {
            // The replica would start at the local log start offset, and lose the earlier records if it were elected.
            return Err(Rejection::Error(ErrorCode::OffsetNotAvailable));
        }
        let log_end_offset = log.log_end_offset();
        // A follower below the log start offset resets its log when it receives the next batch. If all records have
        // been deleted, there is none, so its fetch must be out of range.
        let is_empty = log.log_start_offset() >= log_end_offset;
        let start = if is_empty { log_end_offset } else { log.first_segment_base_offset() };
        let checked = log.with_epochs(|epochs| {
            check_fetch(fetch, &self.state, LeaderLog { start, log_end_offset, epochs }).map_err(Rejection::Invalid)
        })?;
        // A follower whose fetch was accepted has a matching log, and may already be acknowledging later records. A
        // response that made it truncate could arrive after that.
        let is_verified = self.state.progress(params.broker).is_some_and(|follower| follower.end().is_some());
        if !is_verified && let Some(epoch) = unverifiable_epoch(&fetch, log) {
            return Err(Rejection::Invalid(ReplicaFetchError::Diverging(EpochEndOffset {
                epoch,
                end: fetch.fetch_offset,
            })));
        }
        match self.state.on_follower_fetch(&checked, now) {
            FetchOutcome::Accepted { high_watermark } => {
                self.state.set_follower_session(params.broker, &params.session);
                replica.advance_high_watermark(high_watermark);
            }
            FetchOutcome::Stale => {}
            FetchOutcome::NotAReplica if context.metadata.is_read_replica(params.broker, params.broker_epoch) => {
                read_replica::leader::check_not_compacted(&fetch, log, self.epoch()).map_err(Rejection::Invalid)?;
                self.read_replicas.on_fetch(&checked, &params.session, self.state.written_offset(), now);
                self.wal.serves_read_replicas = true;
            }
            FetchOutcome::NotAReplica => return Err(Rejection::Error(ErrorCode::UnknownTopicOrPartition)),
        }
        let confirmed_bytes = self.wal.confirm_deliveries(params.broker, fetch.fetch_offset);
        replica.metrics.wal.record_replicated(&context.wal_totals, params.zone, confirmed_bytes);
        isr::maybe_expand(&mut self.state, replica, now);
        self.transfers.poll(&mut self.state, replica, now);

        let throttle = self.throttle(replica, params.broker, now);
        let is_paced = is_new || throttle.is_active();
        let planned = |plan, references, missing_objects| {
            Ok(PlannedFetch { fetch_offset: fetch.fetch_offset, plan, references, missing_objects, throttle, is_paced })
        };
        let wait = |until| planned(FetchPlan::Empty { until }, Vec::new(), None);
        match self.wal.fills.check_start(replica, &fetch, now) {
            FillStart::Proceed => {}
            FillStart::Wait => return wait(None),
            FillStart::Skip => return Err(Rejection::Invalid(ReplicaFetchError::OutOfRange)),
        }
        if let Some(until) = throttle.follower_delay(&params.quota, now) {
            return wait(Some(until));
        }
        let situation = FetchPlanContext {
            key: replica.key,
            leader: &self.state,
            follower: self.state.progress(params.broker).or_else(|| self.read_replicas.progress(params.broker)),
            upload: self.wal.upload.as_ref(),
            compacted_end: log.compacted_end(),
            index: &context.wal_index.borrow(),
            bytes_max: u64::from_usize(read.bytes_max),
            partition_bytes_max: u64::from_usize(throttle.limit_references(read.bytes_max)),
            read_ahead_limit: if is_paced { ReadAheadLimit::ALL } else { params.read_ahead_limit },
            in_flight_limit: if is_paced { InFlightLimit::MIN } else { params.in_flight_limit },
            fallback_after: context.config.wal.fallback_after,
            now,
        };
        let memory_bytes =
            (!throttle.is_active()).then(|| params.in_flight_limit.bytes / params.paced_partitions.max(1));
        let fill_plan = self.wal.fills.plan(replica, &fetch, situation, memory_bytes, budget);
        let plan = fill_plan.unwrap_or_else(|| plan(&checked, situation, budget));
        match plan {
            FetchPlan::Direct { .. } => {
                if let Some(until) = throttle.leader_delay(replica, now) {
                    return wait(Some(until));
                }
            }
            FetchPlan::References(_) => self.wal.direct_replication.leave(params.broker),
            FetchPlan::Empty { .. }
                if fetch.wants == FetchPreference::References
                    && !situation.read_ahead_limit.is_direct
                    && fetch.fetch_offset >= self.state.written_offset()
                    && self.wal.upload.as_ref().is_some_and(UploadProgress::is_on_time) =>
            {
                self.wal.direct_replication.on_caught_up(params.broker);
            }
            FetchPlan::Empty { .. } => {}
        }
        let mut references = contiguous_references(&plan, situation);
        if is_paced {
            return planned(plan, references, None);
        }
        let missing_objects = missing_objects(&checked, situation);
        let early = early_references(&checked, &plan, situation, budget);
        if !early.is_empty() {
            self.state.on_referenced_early(params.broker, params.position, &early);
            self.read_replicas.on_referenced_early(params.broker, params.position, &early);
            references.extend(early);
        }
        planned(plan, references, missing_objects)
    }

    /// Decides when a follower that has been served must be served again. `replan_at` is the deadline of its plan.
    pub(in crate::partition) fn next_replica_read(
        &self,
        replica: &LocalReplica,
        broker: BrokerId,
        fetch_offset: Offset,
        replan_at: Option<Duration>,
    ) -> NextRead {
        let context = &replica.context;
        let log_end_offset = replica.log.log_end_offset();
        let follower = self.state.progress(broker);
        if fetch_offset >= log_end_offset && !follower.is_some_and(|follower| self.may_join_isr(follower)) {
            return NextRead::OnChange;
        }
        let in_flight = follower.or_else(|| self.read_replicas.progress(broker)).and_then(FollowerProgress::in_flight);
        let sent_end = in_flight.map_or(fetch_offset, |in_flight| in_flight.next.max(fetch_offset));
        if sent_end < log_end_offset
            && context.wal_index.borrow().references_from(replica.key, sent_end).next().is_some()
        {
            // The size of the response or the read-ahead limit has held these slices back.
            return NextRead::NextAttempt;
        }
        let now = clock();
        let fallback_at = in_flight.map(|in_flight| in_flight.at + context.config.wal.fallback_after);
        let deadlines = [replan_at, fallback_at].into_iter().flatten().filter(|deadline| *deadline > now);
        let read_at = deadlines.fold(now + UNSETTLED_READ_INTERVAL, Duration::min);
        // The shards learn of a new object one after the other, and the first wakes the fetch. A read queues behind the
        // notification on this shard, so that one response has all slices and the follower sends one GET (R26).
        let awaits_upload = sent_end < log_end_offset && self.wal.uses_bucket();
        if awaits_upload && context.config.shards > 1 {
            NextRead::NextAttemptBy(read_at)
        } else {
            NextRead::At(read_at)
        }
    }

    /// Returns whether a follower outside the ISR is eligible for it: the replica is online, and its broker is active
    /// with the broker epoch that its fetches carry.
    pub(super) fn may_join_isr(&self, follower: &FollowerProgress) -> bool {
        follower.live_epoch().is_some() && !self.state.isr().contains(&follower.broker)
    }

    pub(in crate::partition) fn on_references_sent(
        &mut self,
        params: &ReplicaFetchParams,
        offsets: Range<Offset>,
        bytes: u64,
    ) {
        let end = offsets.end;
        // What a new replica copies does not recur, so it is no part of the monthly saving.
        if !self.wal.fills.contains(params.broker) {
            self.wal.on_references_sent(params.broker, offsets, bytes);
        }
        self.on_sent(params, end, DeliveryMode::Reference);
    }

    /// Records that the follower is sent `records`, which were read from offset `from`.
    pub(in crate::partition) fn on_records_sent(
        &mut self,
        replica: &LocalReplica,
        params: &ReplicaFetchParams,
        from: Offset,
        records: &LogRead,
        reason: FallbackReason,
    ) {
        let bytes = u64::from_usize(records.len());
        let is_new = self.wal.fills.contains(params.broker);
        if is_new {
            replica.metrics.reassignment.bytes_out.add(bytes);
        }
        if params.zone == ZoneRelation::Other {
            replica.metrics.wal.record_cross_zone(&replica.context.wal_totals, bytes, is_new);
        }
        self.wal.on_records_sent(replica, params.broker, from, reason);
        // Uploads are not to blame for the records that a replica has missed, or that compaction has changed.
        if reason != FallbackReason::Compacted && self.state.isr().contains(&params.broker) {
            self.wal.charge_resent_slices(replica, self.state.progress(params.broker), from..records.next);
        }
        self.on_sent(params, records.next, DeliveryMode::Direct);
    }

    /// Records that the response covers everything below `end`, so that it is not sent again in this fetch session.
    fn on_sent(&mut self, params: &ReplicaFetchParams, end: Offset, mode: DeliveryMode) {
        let now = clock();
        self.state.on_response_sent(params.broker, params.position, end, mode, now);
        self.read_replicas.on_response_sent(params.broker, params.position, end, mode, now);
    }

    pub(super) fn throttle(&self, replica: &LocalReplica, follower: BrokerId, now: Duration) -> SendThrottle {
        if self.has_throttled_replica {
            SendThrottle::of(follower, &self.state, replica, now)
        } else {
            SendThrottle::default()
        }
    }

    /// Returns why this leader sends records to a follower, or `None` if it sends only references or has no followers.
    pub(crate) fn direct_replication_reason(&self, replica: &LocalReplica) -> Option<DirectReplicationReason> {
        if self.state.followers().is_empty() { None } else { self.wal.direct_replication_reason(replica) }
    }
}

/// Returns the last epoch of a follower whose records have all been deleted here, if the leader has forgotten that
/// epoch. It cannot tell whether a later leader replaced them, so the follower must discard its producer state (R17).
fn unverifiable_epoch(fetch: &ReplicaFetch, log: &Log) -> Option<LeaderEpoch> {
    let has_only_deleted_records =
        fetch.fetch_offset <= log.log_start_offset() && fetch.log_start.is_some_and(|start| start < fetch.fetch_offset);
    let last_epoch = fetch.last_fetched_epoch.filter(|_| has_only_deleted_records)?;
    let first_known = log.with_epochs(|epochs| epochs.entries().first().map(|entry| entry.epoch));
    first_known.is_none_or(|first| last_epoch < first).then_some(last_epoch)
}
