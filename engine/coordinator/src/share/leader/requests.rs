//! The requests of a group that have not been responded to.
//!
//! A response waits until the request's acknowledgements are stored, and until its fetch has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicIdPartition;

use super::acknowledgement::Acknowledgement;
use super::cursor::BatchCursor;
use super::messages::{LeaderCommand, PartitionResponse};
use super::partition::{AcquiredRecords, Acquirer, DeliveryConfig, Holder};
use super::slots::Slots;
use crate::Ticket;

/// The part of the lock duration for which a fetch that has records may go on waiting for its `min_bytes`.
const LOCKED_WAIT_DIVISOR: u32 = 10;

#[derive(Debug)]
pub(super) struct PendingRequest {
    holder: Holder,
    connection_id: u64,
    response: BTreeMap<TopicIdPartition, PartitionResponse>,
    /// The number of partitions whose acknowledgements are not stored yet.
    pub(super) unstored: usize,
    /// When the first lock on a record of the response expires.
    lock_deadline: Option<Duration>,
    pub(super) fetch: Option<WaitingFetch>,
}

#[derive(Debug)]
pub(super) struct WaitingFetch {
    pub(super) acquirer: Acquirer,
    /// The partitions that have not failed, in the order in which they may use the budget.
    pub(super) partitions: Vec<TopicIdPartition>,
    pub(super) min_bytes: usize,
    pub(super) deadline: Duration,
}

impl WaitingFetch {
    fn is_complete(&self) -> bool {
        self.partitions.is_empty()
            || self.acquirer.budget.records == 0
            || self.acquirer.acquired_bytes >= self.min_bytes.max(1)
    }
}

impl PendingRequest {
    pub(super) fn new(holder: Holder, connection_id: u64) -> Self {
        Self { holder, connection_id, response: BTreeMap::new(), unstored: 0, lock_deadline: None, fetch: None }
    }

    pub(super) fn partition(&mut self, partition: TopicIdPartition) -> &mut PartitionResponse {
        self.response.entry(partition).or_default()
    }

    fn discard_records(&mut self) {
        self.response.values_mut().for_each(|partition| partition.records = AcquiredRecords::default());
    }
}

/// The requests by ticket, which is the order of their arrival. Each occupies a request of a connection.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    requests: BTreeMap<Ticket, PendingRequest>,
    /// The requests that may have nothing left to wait for.
    changed: Vec<Ticket>,
}

impl PendingRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn insert(&mut self, ticket: Ticket, mut request: PendingRequest) {
        request.fetch.take_if(|fetch| fetch.is_complete());
        self.requests.insert(ticket, request);
        self.changed.push(ticket);
    }

    pub(super) fn fetches(&self) -> impl Iterator<Item = (Ticket, &WaitingFetch)> {
        self.requests.iter().filter_map(|(ticket, request)| Some((*ticket, request.fetch.as_ref()?)))
    }

    /// Returns whether a member acknowledges records that it has not been sent yet. It may have had them before.
    pub(super) fn has_unsent(
        &self,
        holder: Holder,
        partition: &TopicIdPartition,
        acknowledged: &[Acknowledgement],
    ) -> bool {
        let own = self.requests.values().filter(|request| request.holder == holder);
        let mut unsent = own.filter_map(|request| request.response.get(partition)).flat_map(|it| &it.records.ranges);
        unsent.any(|range| {
            let first = acknowledged.partition_point(|it| it.offsets.end <= range.offsets.start);
            acknowledged.get(first).is_some_and(|it| it.offsets.start < range.offsets.end)
        })
    }

    pub(super) fn end_fetch(&mut self, ticket: Ticket) {
        if let Some(request) = self.requests.get_mut(&ticket) {
            request.fetch = None;
            self.changed.push(ticket);
        }
    }

    pub(super) fn change_fetch(&mut self, ticket: Ticket, change: impl FnOnce(&mut WaitingFetch)) {
        let Some(request) = self.requests.get_mut(&ticket) else { return };
        if let Some(fetch) = &mut request.fetch {
            change(fetch);
        }
        request.fetch.take_if(|fetch| fetch.is_complete());
        self.changed.push(ticket);
    }

    /// Ends the fetches up to `last` whose deadline has passed.
    pub(super) fn expire_fetches(&mut self, last: Ticket, now: Duration) {
        for (ticket, request) in self.requests.range_mut(..=last) {
            if request.fetch.take_if(|fetch| fetch.deadline <= now).is_some() {
                self.changed.push(*ticket);
            }
        }
    }

    /// Ends the fetches of a closed connection, whose records would stay locked for nobody.
    pub(super) fn end_connection(&mut self, connection_id: u64) {
        for (ticket, request) in self.requests.iter_mut().filter(|(_, request)| request.connection_id == connection_id)
        {
            request.fetch = None;
            self.changed.push(*ticket);
        }
    }

    /// Takes the records out of the responses to a member whose locks have been released.
    pub(super) fn end_session(&mut self, holder: Holder) {
        for (ticket, request) in self.requests.iter_mut().filter(|(_, request)| request.holder == holder) {
            request.fetch = None;
            request.discard_records();
            self.changed.push(*ticket);
        }
    }

    /// Takes a partition's records out of all responses, because their locks have been forgotten.
    pub(super) fn discard_records(&mut self, partition: &TopicIdPartition) {
        for response in self.requests.values_mut().filter_map(|request| request.response.get_mut(partition)) {
            response.records = AcquiredRecords::default();
        }
    }

    /// Reports an error to the fetches that wait for a partition. As in Kafka, they go on waiting for their others.
    pub(super) fn fail_partition(&mut self, partition: TopicIdPartition, error: ErrorCode) {
        // The Java consumer throws an exception for an error that it does not expect of a partition. The other errors
        // therefore become one after which it refreshes its metadata and fetches again.
        let error = match error {
            ErrorCode::CorruptMessage
            | ErrorCode::KafkaStorageError
            | ErrorCode::UnknownServerError
            | ErrorCode::UnknownTopicOrPartition => error,
            _ => ErrorCode::NotLeaderOrFollower,
        };
        for (ticket, request) in &mut self.requests {
            let Some(fetch) = &mut request.fetch else { continue };
            let Some(position) = fetch.partitions.iter().position(|it| *it == partition) else { continue };
            fetch.partitions.remove(position);
            request.fetch.take_if(|fetch| fetch.is_complete());
            // A client would ignore records next to an error, and they would stay locked.
            let response = request.partition(partition);
            response.fetch_error = response.records.ranges.is_empty().then_some(error);
            self.changed.push(*ticket);
        }
    }

    pub(super) fn finish_acknowledgement(
        &mut self,
        ticket: Ticket,
        partition: TopicIdPartition,
        error: Option<ErrorCode>,
    ) {
        let request = self.requests.get_mut(&ticket).expect("a request waits for its acknowledgements");
        request.partition(partition).acknowledge_error = error;
        request.unstored -= 1;
        self.changed.push(ticket);
    }

    /// Hands the records of a round of reads to the fetches, starting with the one that has waited the longest.
    pub(super) fn distribute(
        &mut self,
        mut supplies: BTreeMap<TopicIdPartition, BatchCursor>,
        slots: &mut Slots,
        config: &DeliveryConfig,
        now: Duration,
    ) {
        for (ticket, request) in &mut self.requests {
            let Some(fetch) = &mut request.fetch else { continue };
            for partition in &fetch.partitions {
                let Some(batches) = supplies.get_mut(partition) else { continue };
                if request.response.get(partition).is_some_and(|known| !known.records.is_before(batches.floor())) {
                    // These records were released while the fetch waited for more. They need a response of their own.
                    fetch.acquirer.budget.records = 0;
                }
                let records = &mut slots.loaded(partition).expect("only loaded partitions have supplies").records;
                let acquired = records.acquire(batches, &mut fetch.acquirer, config, now);
                if acquired.ranges.is_empty() {
                    if fetch.acquirer.budget.records > 0 {
                        supplies.remove(partition);
                    }
                    continue;
                }
                request.lock_deadline.get_or_insert(now + config.lock_duration);
                fetch.deadline = fetch.deadline.min(now + config.lock_duration / LOCKED_WAIT_DIVISOR);
                request.response.entry(*partition).or_default().records.extend(acquired);
            }
            if request.fetch.take_if(|fetch| fetch.is_complete()).is_some() {
                self.changed.push(*ticket);
            }
            if supplies.is_empty() {
                return;
            }
        }
    }

    /// Responds to the requests that have nothing left to wait for.
    pub(super) fn respond(&mut self, commands: &mut Vec<LeaderCommand>, now: Duration) {
        for ticket in self.changed.drain(..) {
            if self.requests.get(&ticket).is_none_or(|request| request.fetch.is_some() || request.unstored > 0) {
                continue;
            }
            let mut request = self.requests.remove(&ticket).expect("the request was just found");
            if request.lock_deadline.is_some_and(|deadline| deadline <= now) {
                request.discard_records();
            }
            commands.push(LeaderCommand::Respond(ticket, Ok(request.response)));
        }
    }
}
