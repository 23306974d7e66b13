//! The leader's handling of a follower's fetch: record the follower's progress, then send it references or records.

use sakia_log::AtLeastOne;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_remote::wal::fetch_tags::Wants;
use sakia_replication::fetch_plan::{Situation, check_fetch, first_lacked, plan};
use sakia_replication::{
    BytesReason, FetchRefusal, FetchVerdict, HandedBy, LeaderLog, Plan, ReplicaFetch, ReplyBudget,
};

use super::leader::Leader;
use super::messages::{FetchPartitionData, PartitionRead, ReplicaReadResult, ReplicaReader, SliceReference, Waiting};
use super::read::read_error_code;
use super::{Partition, clock};

/// What to send to a follower.
struct PlannedFetch {
    plan: Plan,
    first_missing_object: Option<u64>,
}

/// Why a follower gets no data.
enum Rejection {
    Error(ErrorCode),
    Invalid(FetchRefusal),
}

impl Leader {
    /// Records the follower's progress, which may advance the high watermark or expand the ISR, and plans the response.
    fn plan_replica_fetch(
        &mut self,
        partition: &Partition,
        fetch: ReplicaFetch,
        read: &PartitionRead,
        replica: &ReplicaReader,
        budget: &mut ReplyBudget,
    ) -> Result<PlannedFetch, Rejection> {
        let (log, context, now) = (&partition.log, &partition.context, clock());
        let checked = log.with_epochs(|epochs| {
            check_fetch(fetch, &self.state, LeaderLog { start: log.kept_from(), appended: log.appended(), epochs })
        });
        let checked = checked.map_err(Rejection::Invalid)?;
        match self.state.on_follower_fetch(&checked, now) {
            FetchVerdict::Taken { high_watermark } => partition.advance_high_watermark(high_watermark),
            FetchVerdict::Stale => {}
            FetchVerdict::NotAReplica if context.metadata.is_read_replica(replica.broker, replica.broker_epoch) => {
                self.read_replicas.take(&checked, self.state.stored(), now);
            }
            FetchVerdict::NotAReplica => return Err(Rejection::Error(ErrorCode::UnknownTopicOrPartition)),
        }
        self.maybe_expand_isr(partition, now);
        self.maybe_transfer_leadership(partition, now);

        let situation = Situation {
            key: partition.key,
            leader: &self.state,
            follower: self.state.progress(replica.broker).or_else(|| self.read_replicas.of(replica.broker)),
            upload: self.upload.as_ref(),
            index: &context.wal_index.borrow(),
            bytes_max: u64::try_from(read.bytes_max).unwrap_or(u64::MAX),
            through: replica.through,
            fallback_after: context.config.wal.fallback_after,
            now,
        };
        let plan = plan(&checked, situation, budget);
        let uses_remote_wal = match plan {
            Plan::References(_) => true,
            Plan::Empty { .. } => {
                fetch.wants == Wants::References
                    && fetch.end >= self.state.stored()
                    && self.upload.as_ref().is_some_and(|upload| !upload.is_proving())
            }
            Plan::Bytes { .. } => false,
        };
        if uses_remote_wal {
            self.direct_replication.leave(replica.broker);
        }
        Ok(PlannedFetch { plan, first_missing_object: first_lacked(&checked, situation) })
    }

    /// Records that the response covers everything below `end`, so that it is not sent again in this fetch session.
    fn on_sent(&mut self, replica: &ReplicaReader, end: Offset, mode: HandedBy) {
        let now = clock();
        self.state.on_handed(replica.broker, replica.place, (end, mode), now);
        self.read_replicas.on_handed(replica.broker, replica.place, (end, mode), now);
    }
}

impl Partition {
    /// Serves one partition of a follower's fetch.
    ///
    /// The caller must send a result that has records or references, because they count as delivered.
    pub(crate) async fn read_for_replica(
        &self,
        read: &PartitionRead,
        replica: &ReplicaReader,
        waiter: Option<&Waiting>,
        budget: &mut ReplyBudget,
    ) -> ReplicaReadResult {
        let planned = self.plan_replica_fetch(read, replica, budget);
        // The waiter is registered afterwards, so that the changes made by this fetch do not wake it.
        if let Some(waiter) = waiter {
            self.delayed.borrow_mut().add_replica_fetch(waiter.clone());
        }
        let PlannedFetch { plan, first_missing_object } = match planned {
            Ok(planned) => planned,
            Err(rejection) => return self.reject_replica_fetch(read, rejection).into(),
        };
        let mut result = ReplicaReadResult { first_missing_object, ..self.empty_fetch_data(read.row).into() };
        match plan {
            Plan::Empty { until } => result.retry_at = until,
            Plan::References(slices) => {
                self.context.metrics.references_out.add(u64::try_from(slices.len()).unwrap_or(u64::MAX));
                if let (Some(last), Some(mut leader)) = (slices.last(), self.leader_mut()) {
                    leader.on_sent(replica, last.next, HandedBy::Reference);
                }
                result.references =
                    slices.iter().map(|slice| SliceReference { object: slice.object, end: slice.end }).collect();
            }
            Plan::Bytes { from, below, why } => {
                let remaining = usize::try_from(budget.bytes_left()).unwrap_or(usize::MAX);
                let bytes_max = read.bytes_max.min(remaining).min(self.context.config.replica.partition_bytes);
                let at_least_one = if budget.is_empty() { AtLeastOne::Yes } else { AtLeastOne::No };
                // The follower may be missing the batch inside which this log now starts.
                let from = from.max(self.log.local_start());
                let records = match self.log.read(from, below, bytes_max, at_least_one).await {
                    Ok(records) => records,
                    Err(error) => return FetchPartitionData::error(read.row, read_error_code(&error)).into(),
                };
                let len = u64::try_from(records.len()).unwrap_or(u64::MAX);
                budget.take_bytes(len);
                if len > 0 {
                    self.metrics.replication_bytes_out.add(len);
                    self.on_records_sent(replica, records.next, why);
                }
                result.data.records = records.bytes;
            }
        }
        result
    }

    fn plan_replica_fetch(
        &self,
        read: &PartitionRead,
        replica: &ReplicaReader,
        budget: &mut ReplyBudget,
    ) -> Result<PlannedFetch, Rejection> {
        let fetch = ReplicaFetch {
            broker: replica.broker,
            broker_epoch: replica.broker_epoch,
            place: replica.place,
            leader_epoch: read.current_leader_epoch,
            end: Offset::from_wire(read.offset).ok_or(Rejection::Error(ErrorCode::OffsetOutOfRange))?,
            last_epoch: read.last_fetched_epoch,
            log_start: read.log_start,
            wants: replica.wants,
            bytes_until: read.bytes_until,
        };
        let mut leader = self.leader_mut().ok_or(Rejection::Error(ErrorCode::NotLeaderOrFollower))?;
        leader.plan_replica_fetch(self, fetch, read, replica, budget)
    }

    fn on_records_sent(&self, replica: &ReplicaReader, end: Offset, reason: BytesReason) {
        let Some(mut leader) = self.leader_mut() else { return };
        if leader.upload.is_some() {
            leader.direct_replication.enter(self, replica.broker, reason);
        }
        leader.on_sent(replica, end, HandedBy::Bytes);
    }

    fn reject_replica_fetch(&self, read: &PartitionRead, rejection: Rejection) -> FetchPartitionData {
        let code = match rejection {
            Rejection::Error(code) => code,
            Rejection::Invalid(FetchRefusal::UnknownLeaderEpoch) => ErrorCode::UnknownLeaderEpoch,
            Rejection::Invalid(FetchRefusal::FencedLeaderEpoch) => ErrorCode::FencedLeaderEpoch,
            Rejection::Invalid(FetchRefusal::OutOfRange) => ErrorCode::OffsetOutOfRange,
            Rejection::Invalid(FetchRefusal::Diverging(diverging)) => {
                let diverging_epoch = Some((diverging.epoch, diverging.end));
                return FetchPartitionData { diverging_epoch, ..self.empty_fetch_data(read.row) };
            }
        };
        self.context.fetch_error(read, code)
    }
}
