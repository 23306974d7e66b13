//! Acquires and accepts the records of one broker for a member of a share group, with one request in flight.
//!
//! A record counts as consumed only when the broker has confirmed its acceptance.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use glommio::timer::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::next_session_epoch;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::messages::share_acknowledge::{
    self, AcknowledgePartition, AcknowledgeTopic, ShareAcknowledgeRequest,
};
use sakia_protocol::messages::share_fetch::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic, PartitionData, ShareFetchRequest,
};

use super::link::Link;
use super::reader::{RecordCount, RecordReader};
use crate::error::BenchError;
use crate::load::cluster::Routing;
use crate::load::connection::RequestError;
use crate::load::stats::BatchLatency;
use crate::workload::QueueAcks;

const ACCEPT: i8 = 1;

const SESSION_ERRORS: [ErrorCode; 2] = [ErrorCode::ShareSessionNotFound, ErrorCode::InvalidShareSessionEpoch];

/// The highest value of `share.partition.max.record.locks`.
const RECORD_LOCKS_MAX: i64 = 10_000;

/// The default `fetch.max.bytes`.
const FETCH_BYTES_MAX: i32 = 50 << 20;

/// Adjacent offsets that the member has acquired.
struct Delivery {
    offsets: RangeInclusive<i64>,
    /// The parts of batches in these offsets. The other offsets have no record.
    parts: Vec<BatchPart>,
    /// Keeps a catch-up from ending.
    _counted: Arc<()>,
}

struct BatchPart {
    offsets: RangeInclusive<i64>,
    count: RecordCount,
    latency: Option<BatchLatency>,
}

/// A share session, and the records that are locked in it.
#[derive(Default)]
struct Session {
    next_epoch: i32,
    partitions: BTreeSet<usize>,
    deliveries: BTreeMap<usize, Vec<Delivery>>,
}

impl Session {
    fn take_epoch(&mut self) -> i32 {
        let next = next_session_epoch(self.next_epoch);
        std::mem::replace(&mut self.next_epoch, next)
    }
}

pub(super) struct QueueFetcher {
    link: Link,
    acks: QueueAcks,
    session: Session,
    reader: RecordReader,
}

impl QueueFetcher {
    pub(super) fn new(link: Link, acks: QueueAcks) -> Self {
        Self { link, acks, session: Session::default(), reader: RecordReader::default() }
    }

    pub(super) async fn run(mut self) -> Result<(), BenchError> {
        let consumer = Rc::clone(&self.link.consumer);
        let load = &*consumer.worker.load;
        loop {
            let routing = load.cluster.routing();
            let targets = consumer.targets(self.link.broker, &routing).into_iter().map(|target| target.partition);
            let partitions: BTreeSet<usize> = targets.collect();
            if partitions.is_empty() && self.session.deliveries.is_empty() {
                sleep(load.control.poll_interval()).await;
                continue;
            }
            match self.poll(partitions, &routing).await {
                Ok(()) => {}
                Err(RequestError::Fatal(error)) => return Err(error),
                Err(RequestError::Connection(error)) => {
                    self.session = Session::default();
                    self.link.on_failure(&error, &routing);
                }
            }
        }
    }

    async fn poll(&mut self, partitions: BTreeSet<usize>, routing: &Routing) -> Result<(), RequestError> {
        self.fetch(partitions, routing).await?;
        if self.acks == QueueAcks::PerRecord {
            for (partition, deliveries) in std::mem::take(&mut self.session.deliveries) {
                for delivery in deliveries {
                    self.accept_each(partition, &delivery, routing).await?;
                }
            }
        }
        Ok(())
    }

    /// Accepts the records of the previous response, and acquires further ones.
    async fn fetch(&mut self, partitions: BTreeSet<usize>, routing: &Routing) -> Result<(), RequestError> {
        let consumer = Rc::clone(&self.link.consumer);
        let load = &*consumer.worker.load;
        let mut accepted = std::mem::take(&mut self.session.deliveries);
        let request = self.fetch_request(partitions, &accepted);
        let response = self.link.call(&request, consumer.spec().fetch_max_wait, routing).await?;
        let received_at = load.clock.now();
        self.check(response.error_code)?;
        let mut failed = Vec::new();
        for topic in &response.responses {
            for data in &topic.partitions {
                let Some(partition) = load.partitions.find_by_id(topic.topic_id, data.partition_index) else {
                    continue;
                };
                if !self.is_confirmed(data.acknowledge_error_code) {
                    accepted.remove(&partition);
                }
                match ErrorCode::from_wire(data.error_code) {
                    ErrorCode::None => self.receive(partition, data, received_at)?,
                    code => failed.push((partition, code)),
                }
            }
        }
        for part in accepted.values().flatten().flat_map(|delivery| &delivery.parts) {
            consumer.worker.thread.stats().consumed.record(part.count.records, part.count.bytes, part.latency);
        }
        let has_failed = |partition: &&usize| failed.iter().any(|(failed, _)| failed == *partition);
        self.session.partitions.iter().filter(|it| !has_failed(it)).for_each(|partition| consumer.resume(*partition));
        for (partition, code) in failed {
            consumer.worker.thread.stats().count_error(code);
            consumer.retry_unless_fatal(partition, code)?;
        }
        if let Some(time) = load.control.throttle_time(response.throttle_time_ms) {
            sleep(time).await;
        }
        Ok(())
    }

    fn fetch_request(
        &mut self,
        partitions: BTreeSet<usize>,
        accepted: &BTreeMap<usize, Vec<Delivery>>,
    ) -> ShareFetchRequest {
        let consumer = &self.link.consumer;
        let table = &consumer.worker.load.partitions;
        let spec = consumer.spec();
        let known = &self.session.partitions;
        let listed: BTreeSet<usize> = partitions.difference(known).chain(accepted.keys()).copied().collect();
        let forgotten: Vec<usize> = known.union(&listed).filter(|it| !partitions.contains(it)).copied().collect();
        let to_batch = |delivery: &Delivery| AcknowledgementBatch {
            first_offset: *delivery.offsets.start(),
            last_offset: *delivery.offsets.end(),
            acknowledge_types: vec![ACCEPT],
        };
        let to_partition = |partition: &usize| FetchPartition {
            partition_index: table.locate(*partition).1,
            acknowledgement_batches: accepted.get(partition).into_iter().flatten().map(to_batch).collect(),
        };
        let listed = Vec::from_iter(listed);
        let topics = table.by_topic(&listed, |partition| *partition).map(|(_, partitions)| FetchTopic {
            topic_id: table.topic_id(partitions[0]),
            partitions: partitions.iter().map(to_partition).collect(),
        });
        let forgotten = table.by_topic(&forgotten, |partition| *partition).map(|(_, partitions)| ForgottenTopic {
            topic_id: table.topic_id(partitions[0]),
            partitions: partitions.iter().map(|partition| table.locate(*partition).1).collect(),
        });
        // The response confirms the acceptances, so near the end of a catch-up it must not wait for further records.
        let load = &*consumer.worker.load;
        let is_near_end = |partition: &usize| {
            let position = load.progress.position(*partition);
            position.initial_end - position.next_offset < RECORD_LOCKS_MAX
        };
        let is_ending = load.is_catch_up() && accepted.keys().any(is_near_end);
        let max_wait = if is_ending { Duration::ZERO } else { spec.fetch_max_wait };
        self.session.partitions = partitions;
        ShareFetchRequest {
            group_id: spec.group.clone(),
            member_id: Some(consumer.share_member_id.clone()),
            share_session_epoch: self.session.take_epoch(),
            max_wait_ms: i32::try_from(max_wait.as_millis()).unwrap_or(i32::MAX),
            min_bytes: 1,
            max_bytes: FETCH_BYTES_MAX,
            max_records: spec.poll_records,
            batch_size: spec.poll_records,
            topics: topics.collect(),
            forgotten_topics_data: forgotten.collect(),
            ..Default::default()
        }
    }

    fn receive(&mut self, partition: usize, data: &PartitionData, received_at: Duration) -> Result<(), BenchError> {
        let consumer = &self.link.consumer;
        let load = &*consumer.worker.load;
        let Some(last) = data.acquired_records.last() else { return Ok(()) };
        let ranges = data.acquired_records.iter();
        let mut deliveries: Vec<_> = ranges
            .map(|range| Delivery {
                offsets: range.first_offset..=range.last_offset,
                parts: Vec::new(),
                _counted: load.progress.deliveries.clone(),
            })
            .collect();
        let initial_end = load.progress.position(partition).initial_end;
        let add_batch = |header: &BatchHeader, count: RecordCount| {
            let batch = header.base_offset.get()..=header.last_offset().get();
            let latency = consumer.latency(partition, header, initial_end, received_at);
            let first = deliveries.partition_point(|delivery| delivery.offsets.end() < batch.start());
            for delivery in deliveries[first..].iter_mut().take_while(|it| it.offsets.start() <= batch.end()) {
                let offsets = *delivery.offsets.start().max(batch.start())..=*delivery.offsets.end().min(batch.end());
                delivery.parts.push(BatchPart { count: share_of(count, &offsets, &batch), offsets, latency });
            }
        };
        self.reader.read(&data.records, 0, None, add_batch).map_err(|error| {
            BenchError::new(format!("received an invalid batch from {}: {error}", load.partitions.name(partition)))
        })?;
        self.session.deliveries.insert(partition, deliveries);
        load.progress.advance(partition, last.last_offset + 1);
        Ok(())
    }

    /// Accepts one offset after another, each in a request of its own.
    async fn accept_each(
        &mut self,
        partition: usize,
        delivery: &Delivery,
        routing: &Routing,
    ) -> Result<(), RequestError> {
        let consumer = Rc::clone(&self.link.consumer);
        let load = &*consumer.worker.load;
        for offset in delivery.offsets.clone() {
            let batch = share_acknowledge::AcknowledgementBatch {
                first_offset: offset,
                last_offset: offset,
                acknowledge_types: vec![ACCEPT],
            };
            let partition_index = load.partitions.locate(partition).1;
            let partitions = vec![AcknowledgePartition { partition_index, acknowledgement_batches: vec![batch] }];
            let request = ShareAcknowledgeRequest {
                group_id: consumer.spec().group.clone(),
                member_id: Some(consumer.share_member_id.clone()),
                share_session_epoch: self.session.take_epoch(),
                is_renew_ack: false,
                topics: vec![AcknowledgeTopic { topic_id: load.partitions.topic_id(partition), partitions }],
            };
            let response = self.link.call(&request, Duration::ZERO, routing).await?;
            self.check(response.error_code)?;
            if !response.responses.iter().flat_map(|topic| &topic.partitions).all(|it| self.is_confirmed(it.error_code))
            {
                // The locks of the later records have been lost too.
                break;
            }
            if let Some(part) = delivery.parts.iter().find(|part| part.offsets.contains(&offset)) {
                let bytes = part.count.bytes / u64::from(part.count.records.max(1));
                consumer.worker.thread.stats().consumed.record(1, bytes, part.latency);
            }
        }
        Ok(())
    }

    /// Checks the error code of a whole response. After any error, the session starts again on a new connection.
    fn check(&self, code: i16) -> Result<(), RequestError> {
        match ErrorCode::from_wire(code) {
            ErrorCode::None => Ok(()),
            code if code.is_retriable() || SESSION_ERRORS.contains(&code) => {
                self.link.consumer.worker.thread.stats().count_error(code);
                Err(io::Error::other(format!("the share session failed with {code}")).into())
            }
            code => Err(BenchError::new(format!("failed to fetch as a member of a share group: {code}")).into()),
        }
    }

    fn is_confirmed(&self, code: i16) -> bool {
        let code = ErrorCode::from_wire(code);
        if code != ErrorCode::None {
            self.link.consumer.worker.thread.stats().count_error(code);
        }
        code == ErrorCode::None
    }
}

/// Returns the part of a batch's records that some of its `offsets` have, assuming that they are spread evenly.
fn share_of(count: RecordCount, offsets: &RangeInclusive<i64>, batch: &RangeInclusive<i64>) -> RecordCount {
    let [part, whole] = [offsets, batch].map(|range| range.end().abs_diff(*range.start()) + 1);
    let records = u32::try_from(u64::from(count.records) * part / whole).expect("a part is at most the whole");
    RecordCount { records, bytes: count.bytes * part / whole }
}
