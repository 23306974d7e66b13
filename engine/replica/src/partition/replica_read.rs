//! Serves one partition of a follower's fetch, with references to WAL objects or with records from the log.

use sakia_log::{AtLeastOne, LogRead, ReaderKind};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_replication::{FetchPlan, ReplicaFetch, ReplicaFetchError, ResponseBudget};
use usize_cast::{FromUsize, IntoUsize};

use super::leader::{PlannedFetch, Rejection, UNSETTLED_READ_INTERVAL};
use super::messages::{FetchPartitionData, NextRead, PartitionRead, ReplicaFetchParams, ReplicaReadResult};
use super::role::Role;
use super::{FetchWaiter, Partition, clock, read_error_code};

/// One attempt to read one partition for a follower.
pub(crate) struct ReplicaRead<'a> {
    pub(crate) partition: &'a Partition,
    pub(crate) read: &'a PartitionRead,
    pub(crate) params: &'a ReplicaFetchParams,
}

impl ReplicaRead<'_> {
    /// The caller must send a result that has records or references, because they count as delivered.
    pub(crate) async fn run(self, waiter: &FetchWaiter, budget: &mut ResponseBudget) -> ReplicaReadResult {
        let Self { partition, read, params } = self;
        let replica = &partition.replica;
        // The result reflects the changes that this fetch makes, such as a new high watermark, so they do not wake it.
        replica.delayed.borrow_mut().replica_fetches.suspend(waiter);
        let planned = self.plan(budget);
        replica.delayed.borrow_mut().replica_fetches.subscribe(waiter, read.request_index);
        let PlannedFetch { fetch_offset, plan, references, missing_objects, throttle, is_paced } = match planned {
            Ok(planned) => planned,
            Err(rejection) => return self.reject(rejection).into(),
        };
        let mut result =
            ReplicaReadResult { missing_objects, is_paced, ..replica.empty_fetch_data(read.request_index).into() };
        replica.context.metrics.references_out.add(u64::from_usize(references.len()));
        result.references = references;
        let mut replan_at = None;
        match plan {
            FetchPlan::Empty { until } => replan_at = until,
            FetchPlan::References(slices) => {
                if let Some((first, last)) = slices.first().zip(slices.last()) {
                    let bytes = slices.iter().map(|slice| u64::from(slice.raw_length)).sum();
                    partition.with_leader(|leader, _| leader.on_references_sent(params, first.base..last.next, bytes));
                }
                let raw_bytes = slices.iter().map(|slice| slice.raw_length.into_usize());
                throttle.record_follower_bytes(&params.quota, || raw_bytes.sum());
                // More references may be due before the follower has written these.
                replan_at = is_paced.then(clock);
            }
            FetchPlan::Direct { from, below, reason } => {
                let remaining = budget.bytes_left().into_usize();
                let bytes_max =
                    read.bytes_max.min(remaining).min(replica.context.config.replica.max_partition_fetch_bytes);
                let bytes_max = throttle.limit_send(bytes_max);
                let at_least_one = if budget.is_empty() { AtLeastOne::Yes } else { AtLeastOne::No };
                // The follower may be missing the batch inside which this log now starts.
                let from = from.max(replica.log.local_log_start_offset());
                let read_below =
                    |below| replica.log.read_cached(ReaderKind::Follower, from, below, bytes_max, at_least_one);
                let mut records = read_below(below).await;
                // The range is empty if it lies in a gap that an earlier leader's compaction has left.
                if records.as_ref().is_ok_and(LogRead::is_empty) && at_least_one == AtLeastOne::Yes {
                    records = read_below(replica.log.written_offset()).await;
                }
                let records = match records {
                    Ok(records) => records,
                    Err(error) => return FetchPartitionData::error(read.request_index, read_error_code(&error)).into(),
                };
                let len = u64::from_usize(records.len());
                budget.consume_bytes(len);
                if len == 0 {
                    // The first batch does not fit in this response.
                    return result;
                }
                assert!(records.next <= replica.log.written_offset(), "a leader must send only written records (R1)");
                replica.metrics.replication_bytes_out.add(len);
                throttle.record_leader_bytes(replica, records.len(), clock());
                throttle.record_follower_bytes(&params.quota, || records.len());
                partition
                    .with_leader(|leader, replica| leader.on_records_sent(replica, params, from, &records, reason));
                result.data.records = records.bytes;
            }
        }
        if is_paced {
            let latest = clock() + UNSETTLED_READ_INTERVAL;
            result.next_read = NextRead::At(replan_at.map_or(latest, |replan_at| replan_at.min(latest)));
            return result;
        }
        // Every attempt reads the lagging partitions, because the read-ahead limit depends on all of them.
        if missing_objects.is_none()
            && let Some(leader) = partition.leader()
        {
            result.next_read = leader.next_replica_read(replica, params.broker, fetch_offset, replan_at);
        }
        result
    }

    fn plan(&self, budget: &mut ResponseBudget) -> Result<PlannedFetch, Rejection> {
        let Self { partition, read, params } = *self;
        let fetch = ReplicaFetch {
            broker: params.broker,
            broker_epoch: params.broker_epoch,
            sequence: params.position,
            leader_epoch: read.current_leader_epoch,
            fetch_offset: Offset::from_wire(read.fetch_offset).ok_or(Rejection::Error(ErrorCode::OffsetOutOfRange))?,
            last_fetched_epoch: read.last_fetched_epoch,
            log_start: read.log_start_offset,
            wants: params.wants,
            fallback_until: read.fallback_until,
        };
        match &mut *partition.role_mut() {
            Role::Leader(leader) => return leader.plan_replica_fetch(&partition.replica, fetch, read, params, budget),
            Role::Recovering(fetches)
                if partition.replica.context.metadata.live_broker_epoch(fetch.broker).is_some() =>
            {
                fetches.insert(fetch.broker, fetch);
            }
            _ => {}
        }
        Err(Rejection::Error(ErrorCode::NotLeaderOrFollower))
    }

    fn reject(&self, rejection: Rejection) -> FetchPartitionData {
        let replica = &self.partition.replica;
        let code = match rejection {
            Rejection::Error(code) => code,
            Rejection::Invalid(ReplicaFetchError::UnknownLeaderEpoch) => ErrorCode::UnknownLeaderEpoch,
            Rejection::Invalid(ReplicaFetchError::FencedLeaderEpoch) => ErrorCode::FencedLeaderEpoch,
            Rejection::Invalid(ReplicaFetchError::OutOfRange) => ErrorCode::OffsetOutOfRange,
            Rejection::Invalid(ReplicaFetchError::Diverging(diverging)) => {
                let diverging_epoch = Some((diverging.epoch, diverging.end));
                return FetchPartitionData { diverging_epoch, ..replica.empty_fetch_data(self.read.request_index) };
            }
        };
        self.read.error(code, &replica.context.metadata)
    }
}
