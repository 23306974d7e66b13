//! Repeats the reads of a consumer's fetch until its response is due (Kafka's delayed fetch).
//!
//! [`decide`] judges each attempt without I/O, and [`wait_for_records`] carries out its decisions. Response memory is
//! acquired before each attempt and released before waiting, so an idle consumer holds none.

use std::collections::BTreeMap;

use sakia_io::sync::select::{Either, either};
use sakia_io::sync::semaphore::Permit;
use sakia_io::{Elapsed, Instant, now, random_u64, timeout};
use sakia_log::AtLeastOne;
use sakia_metrics::GaugeGuard;
use sakia_network::connection::Request;
use sakia_replica::fetch_session::{ConsumerSession, FetchKind};
use sakia_replica::partition::FetchWaiter;
use sakia_replica::partition::messages::{ConsumerFetchParams, ConsumerReadResult, PartitionRead, ReadStatus};
use sakia_replica::replica_manager::messages::ConsumerFetchRequest;

use super::authorization::{authorize_read, review_session};
use super::fetch::{CONSUMER_RESPONSE_BYTES_PER_SHARD_MIN, FetchLimits};
use super::{ApiContext, resolve_partition, resolve_topic};

/// The smallest memory grant for a fetch that cannot get all it requested. If less is available, the fetch waits.
const MEMORY_GRANT_BYTES_MIN: usize = 256 << 10;
const _: () = assert!(MEMORY_GRANT_BYTES_MIN <= CONSUMER_RESPONSE_BYTES_PER_SHARD_MIN / 4);

/// The record bytes that a response may have even if the response memory is overdrawn.
const SMALL_RESPONSE_BYTES_MAX: usize = 16 << 10;

/// What one attempt has found.
#[derive(Clone, Copy, Default, Debug)]
struct Attempt {
    /// Whether the deadline had passed before the reads.
    is_expired: bool,
    /// Whether a partition has an error or a redirect that the client must see at once.
    has_failed: bool,
    bytes: usize,
    /// The bytes that count towards `min_bytes`. They include those that a size limit has left out.
    available_bytes: usize,
    memory: MemoryState,
    remote: RemoteReads,
}

/// How the response memory has affected an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum MemoryState {
    #[default]
    Sufficient,
    /// The grant was smaller than both the fetch's limits and the available bytes.
    Limited,
    /// The memory was overdrawn, and a batch did not fit into a small response.
    Starved,
    /// Other fetches have overdrawn the memory during the reads, and the records exceed the grant.
    Revoked,
}

/// An attempt's reads from tiered storage.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum RemoteReads {
    #[default]
    None,
    Pending,
    Completed,
}

/// Whose deadline applies to a fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Deadline {
    Client,
    /// The broker's remote fetch timeout, which takes over once a partition needs a remote read (KIP-1018).
    RemoteRead,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Decision {
    Respond,
    RespondWithoutRecords,
    Wait,
    /// The reads may not have subscribed to their partitions, because the client's deadline had passed.
    ReadAgain,
}

fn decide(attempt: &Attempt, bytes_min: usize, deadline: Deadline) -> Decision {
    if attempt.memory == MemoryState::Revoked {
        return Decision::RespondWithoutRecords;
    }
    if attempt.has_failed {
        return Decision::Respond;
    }
    if attempt.is_expired {
        let needs_remote_deadline = attempt.remote == RemoteReads::Pending && deadline == Deadline::Client;
        return if needs_remote_deadline { Decision::ReadAgain } else { Decision::Respond };
    }
    if attempt.bytes >= bytes_min || attempt.memory == MemoryState::Starved {
        return Decision::Respond;
    }
    let has_remote_read_ended = match attempt.remote {
        RemoteReads::None => deadline == Deadline::RemoteRead,
        RemoteReads::Pending => false,
        RemoteReads::Completed => true,
    };
    let is_full = attempt.memory == MemoryState::Limited || attempt.available_bytes >= bytes_min;
    if attempt.bytes > 0 && (is_full || has_remote_read_ended) { Decision::Respond } else { Decision::Wait }
}

/// Reads until `min_bytes` are available, a partition fails or the deadline passes. Returns the results of the last
/// attempt and the memory that they hold.
pub(super) async fn wait_for_records(
    context: &ApiContext,
    request: &Request,
    limits: FetchLimits,
    params: &ConsumerFetchParams,
    kind: FetchKind,
    session: &mut ConsumerSession,
) -> (Vec<ConsumerReadResult>, Permit) {
    let mut fetch = DelayedFetch { context, request, limits, params, kind, session, initially_rejected: None };
    let mut deadline = Deadline::Client;
    loop {
        let (attempt, mut results, mut permit) = fetch.attempt().await;
        let decision = decide(&attempt, limits.bytes_min, deadline);
        let is_remote = attempt.remote == RemoteReads::Pending;
        match decision {
            Decision::Respond => {
                if is_remote && attempt.is_expired && !attempt.has_failed {
                    context.metrics.expired_remote_fetches.increment();
                }
                permit.resize(attempt.bytes);
                return (results, permit);
            }
            Decision::RespondWithoutRecords => {
                results.iter_mut().for_each(withhold_records);
                return (results, context.response_memory.semaphore.empty_permit());
            }
            Decision::ReadAgain => fetch.session.waiter.mark(results.iter().map(|result| result.data.request_index)),
            Decision::Wait => {}
        }
        permit.resize(attempt.bytes);
        fetch.session.defer(results).await;
        drop(permit);
        if is_remote && deadline == Deadline::Client {
            deadline = Deadline::RemoteRead;
            fetch.limits.deadline = now() + context.replicas.current_config().tiered_storage.max_fetch_wait;
        }
        if decision == Decision::Wait {
            fetch.wait_for_change(is_remote).await;
        }
    }
}

struct DelayedFetch<'a> {
    context: &'a ApiContext,
    request: &'a Request,
    limits: FetchLimits,
    params: &'a ConsumerFetchParams,
    kind: FetchKind,
    session: &'a mut ConsumerSession,
    /// The number of partitions that were unknown or denied in the first attempt. As in Kafka, they do not end the
    /// wait for the others, or the consumers of a deleted topic would fetch in a busy loop.
    initially_rejected: Option<usize>,
}

impl DelayedFetch<'_> {
    /// Reads the partitions that have changed, with the memory that it returns.
    async fn attempt(&mut self) -> (Attempt, Vec<ConsumerReadResult>, Permit) {
        let Self { context, request, limits, .. } = *self;
        let session = &mut *self.session;
        review_session(context, request, session).await;
        let (mut reads, rejected) = session
            .take_reads(|topic, index| {
                authorize_read(context, request, topic)?;
                resolve_partition(&*resolve_topic(context, topic)?, index)
            })
            .await;
        // A client without a session rotates its partitions with each request, including the throttled ones, so the
        // same partition can be first whenever the quota allows a response. The response keeps the request's order.
        if limits.is_capped && !matches!(self.kind, FetchKind::Incremental { .. }) {
            reads.sort_by_cached_key(|_| random_u64());
        }
        let requested_bytes =
            reads.iter().fold(0, |sum: usize, read| sum.saturating_add(read.bytes_max)).min(limits.bytes_max);
        let permit = acquire_response_memory(context, request, requested_bytes, limits.deadline).await;
        let is_memory_limited = permit.amount() < requested_bytes;
        let may_exceed = !context.response_memory.check_overdrawn(&permit);
        let allowed_bytes = permit.amount().max(SMALL_RESPONSE_BYTES_MAX);
        let granted_bytes = if may_exceed { permit.amount() } else { allowed_bytes };
        let bytes_max = if is_memory_limited { granted_bytes.min(limits.bytes_max) } else { limits.bytes_max };
        let is_expired = now() >= limits.deadline;
        let waiter = (!is_expired || self.kind != FetchKind::Sessionless).then_some(&session.waiter);
        let mut results = read_for_consumer(context, &reads, bytes_max, may_exceed, self.params, waiter).await;

        let has_failed = results.iter().any(ConsumerReadResult::must_respond_now)
            || rejected.len() == session.len()
            || rejected.len() > *self.initially_rejected.get_or_insert(rejected.len());
        results.extend(rejected);
        let has_status = |status| results.iter().any(|result| result.status == status);
        let bytes = results.iter().map(|result| result.data.record_bytes()).sum();
        let available_bytes = session.available_bytes(&results);
        let memory = if bytes > allowed_bytes && context.response_memory.check_overdrawn(&permit) {
            MemoryState::Revoked
        } else if !may_exceed && has_status(ReadStatus::Withheld) {
            MemoryState::Starved
        } else if is_memory_limited && available_bytes > bytes_max {
            MemoryState::Limited
        } else {
            MemoryState::Sufficient
        };
        let remote = if has_status(ReadStatus::RemotePending) {
            RemoteReads::Pending
        } else if has_status(ReadStatus::FromTieredStorage) {
            RemoteReads::Completed
        } else {
            RemoteReads::None
        };
        (Attempt { is_expired, has_failed, bytes, available_bytes, memory, remote }, results, permit)
    }

    /// Waits until a partition changes or the deadline passes. Other requests that need the fetch's handler memory
    /// bring the deadline forward.
    async fn wait_for_change(&mut self, is_remote: bool) {
        let metrics = &self.context.metrics;
        let _delayed =
            GaugeGuard::new(if is_remote { &metrics.delayed_remote_fetches } else { &metrics.delayed_fetches });
        let woken = either(self.request.wait_for_memory_contention(), self.session.waiter.wait());
        if let Ok(Either::Left(())) = self.request.wait_for(timeout(self.limits.deadline - now(), woken)).await {
            self.limits.deadline = now();
        }
    }
}

fn withhold_records(result: &mut ConsumerReadResult) {
    if !result.data.records.is_empty() {
        result.data.records.clear();
        result.data.aborted_transactions.clear();
        result.status = ReadStatus::Withheld;
    }
}

/// Acquires memory for a response, or returns an empty permit at the deadline. One batch is read even with an empty
/// permit.
pub(super) async fn acquire_response_memory(
    context: &ApiContext,
    request: &Request,
    requested_bytes: usize,
    deadline: Instant,
) -> Permit {
    if requested_bytes == 0 {
        return context.response_memory.semaphore.empty_permit();
    }
    let granted = context.response_memory.semaphore.acquire(requested_bytes, MEMORY_GRANT_BYTES_MIN);
    match timeout(deadline - now(), either(granted, request.wait_for_memory_contention())).await {
        Ok(Either::Left(permit)) => permit,
        Ok(Either::Right(())) | Err(Elapsed) => context.response_memory.semaphore.empty_permit(),
    }
}

/// Performs the reads of one attempt.
///
/// Only the first partition with records may exceed the limits by one batch (KIP-74), so only the shard of the first
/// partition is allowed to. If that yields no records at all, the first partition whose batch did not fit is read
/// again. No partition exceeds the limits unless `may_exceed` is set.
async fn read_for_consumer(
    context: &ApiContext,
    reads: &[PartitionRead],
    bytes_max: usize,
    may_exceed: bool,
    consumer: &ConsumerFetchParams,
    waiter: Option<&FetchWaiter>,
) -> Vec<ConsumerReadResult> {
    let request = |reads, bytes_max, is_first: bool, waiter| {
        let at_least_one = if is_first && may_exceed { AtLeastOne::Yes } else { AtLeastOne::No };
        ConsumerFetchRequest { reads, bytes_max, at_least_one, consumer: consumer.clone(), waiter }
    };
    let shard_request = |shard_reads: Vec<PartitionRead>, share| {
        let has_first_read = shard_reads[0].request_index == reads[0].request_index;
        request(shard_reads, share, has_first_read, waiter.cloned())
    };
    let mut results = context.replicas.read_on_shards(reads, bytes_max, shard_request).await;
    if results.iter().all(|result| result.data.records.is_empty())
        && let Some((read, position)) = first_withheld(reads, &results)
    {
        let retry = |reads, bytes_max| request(reads, bytes_max, true, None);
        let retried = context.replicas.read_on_shards(std::slice::from_ref(read), bytes_max, retry);
        results.splice(position..=position, retried.await);
    }
    results
}

/// Returns the first read whose records were withheld, and the position of its result.
fn first_withheld<'a>(
    reads: &'a [PartitionRead],
    results: &[ConsumerReadResult],
) -> Option<(&'a PartitionRead, usize)> {
    let withheld = results.iter().enumerate().filter(|(_, result)| result.status == ReadStatus::Withheld);
    let positions: BTreeMap<_, _> = withheld.map(|(position, result)| (result.data.request_index, position)).collect();
    reads.iter().find_map(|read| Some((read, *positions.get(&read.request_index)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MIN: usize = 100;

    #[test]
    fn fetch_below_min_bytes_waits_unless_it_cannot_grow() {
        let short = Attempt { bytes: 10, available_bytes: 10, ..Attempt::default() };
        let cases = [
            (short, Decision::Wait),
            (Attempt { bytes: BYTES_MIN, ..short }, Decision::Respond),
            (Attempt { available_bytes: BYTES_MIN, ..short }, Decision::Respond),
            (Attempt { bytes: 0, available_bytes: BYTES_MIN, ..short }, Decision::Wait),
            (Attempt { is_expired: true, ..short }, Decision::Respond),
            (Attempt { has_failed: true, ..short }, Decision::Respond),
            (Attempt { memory: MemoryState::Limited, ..short }, Decision::Respond),
            (Attempt { memory: MemoryState::Limited, bytes: 0, ..short }, Decision::Wait),
            (Attempt { memory: MemoryState::Starved, bytes: 0, ..short }, Decision::Respond),
            (Attempt { memory: MemoryState::Revoked, has_failed: true, ..short }, Decision::RespondWithoutRecords),
        ];
        for (attempt, expected) in cases {
            assert_eq!(decide(&attempt, BYTES_MIN, Deadline::Client), expected, "{attempt:?}");
        }
    }

    #[test]
    fn remote_read_outlasts_the_deadline_of_the_client_and_ends_the_wait_when_it_completes() {
        let pending = Attempt { bytes: 10, remote: RemoteReads::Pending, ..Attempt::default() };
        let expired = Attempt { is_expired: true, ..pending };
        let cases = [
            (pending, Deadline::Client, Decision::Wait),
            (pending, Deadline::RemoteRead, Decision::Wait),
            (expired, Deadline::Client, Decision::ReadAgain),
            (expired, Deadline::RemoteRead, Decision::Respond),
            (Attempt { has_failed: true, ..expired }, Deadline::Client, Decision::Respond),
            (Attempt { remote: RemoteReads::Completed, ..pending }, Deadline::Client, Decision::Respond),
            (Attempt { remote: RemoteReads::None, ..pending }, Deadline::RemoteRead, Decision::Respond),
        ];
        for (attempt, deadline, expected) in cases {
            assert_eq!(decide(&attempt, BYTES_MIN, deadline), expected, "{attempt:?} with {deadline:?}");
        }
    }
}
