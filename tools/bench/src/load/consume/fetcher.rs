//! Fetches a consumer's partitions from one broker, with one request in flight.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use glommio::timer::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::fetch::{FetchRequest, PartitionData};
use sakia_protocol::messages::list_offsets::ListOffsetsRequest;

use super::Source;
use super::link::Link;
use super::reader::{RecordCount, RecordReader};
use super::session::{FetchSession, FetchTarget, find_target};
use crate::error::BenchError;
use crate::load::cluster::Routing;
use crate::load::connection::RequestError;

/// The memory for the responses of all fetchers together. Each may still fetch `max.partition.fetch.bytes`.
const RESPONSE_MEMORY_BYTES: usize = 64 << 20;
/// The upper limit of `fetch.max.bytes`, unless `max.partition.fetch.bytes` is larger.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(super) struct Fetcher {
    link: Link,
    session: FetchSession,
    reader: RecordReader,
}

impl Fetcher {
    pub(super) fn new(link: Link) -> Self {
        Self { link, session: FetchSession::default(), reader: RecordReader::default() }
    }

    pub(super) async fn run(mut self) -> Result<(), BenchError> {
        let consumer = Rc::clone(&self.link.consumer);
        let load = &*consumer.worker.load;
        loop {
            let routing = load.cluster.routing();
            let targets = consumer.targets(self.link.broker, &routing);
            if targets.is_empty() {
                sleep(load.control.poll_interval()).await;
                continue;
            }
            match self.fetch(targets, &routing).await {
                Ok(()) => {}
                Err(RequestError::Fatal(error)) => return Err(error),
                Err(RequestError::Connection(error)) => {
                    self.session = FetchSession::default();
                    self.link.on_failure(&error, &routing);
                }
            }
        }
    }

    async fn fetch(&mut self, targets: Vec<FetchTarget>, routing: &Routing) -> Result<(), RequestError> {
        let consumer = Rc::clone(&self.link.consumer);
        let load = &*consumer.worker.load;
        let spec = consumer.spec();
        let narrow = |bytes: usize| i32::try_from(bytes).unwrap_or(i32::MAX);
        let share = RESPONSE_MEMORY_BYTES / (spec.consumers * routing.brokers.len());
        let request = FetchRequest {
            max_wait_ms: i32::try_from(spec.fetch_max_wait.as_millis()).unwrap_or(i32::MAX),
            min_bytes: 1,
            max_bytes: narrow(share.min(RESPONSE_BYTES_MAX).max(spec.partition_fetch_bytes)),
            rack_id: load.workload.client_rack.clone().unwrap_or_default(),
            ..self.session.request(&targets, &load.partitions, narrow(spec.partition_fetch_bytes))
        };
        let response = self.link.call(&request, spec.fetch_max_wait, routing).await?;
        let received_at = load.clock.now();
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => {}
            code @ (ErrorCode::FetchSessionIdNotFound | ErrorCode::InvalidFetchSessionEpoch) => {
                consumer.worker.thread.stats().count_error(code);
                self.session = FetchSession::default();
                return Ok(());
            }
            code => return Err(io::Error::other(format!("the fetch failed with {code}")).into()),
        }
        // An incremental response omits the partitions that have not changed, so they are available too.
        let mut failed = Vec::new();
        for topic in &response.responses {
            for data in &topic.partitions {
                let partition = load.partitions.find(&topic.topic, data.partition_index);
                let Some(target) = partition.and_then(|partition| find_target(&targets, partition)) else { continue };
                match ErrorCode::from_wire(data.error_code) {
                    ErrorCode::None => self.receive(target, data, received_at, routing)?,
                    code => failed.push((*target, code)),
                }
            }
        }
        if !consumer.paused.borrow().is_empty() {
            let has_failed = |target: &&FetchTarget| failed.iter().any(|(failed, _)| failed == *target);
            targets.iter().filter(|target| !has_failed(target)).for_each(|target| consumer.resume(target.partition));
        }
        self.session.advance(response.session_id, targets);
        let throttle_time = load.control.throttle_time(response.throttle_time_ms);
        // The records share the connection's buffer, which the next request reuses.
        drop(response);
        for (target, code) in failed {
            self.handle_error(&target, code, routing).await?;
        }
        if let Some(time) = throttle_time {
            sleep(time).await;
        }
        Ok(())
    }

    fn receive(
        &mut self,
        target: &FetchTarget,
        data: &PartitionData,
        received_at: Duration,
        routing: &Routing,
    ) -> Result<(), BenchError> {
        let worker = &self.link.consumer.worker;
        let partition = target.partition;
        let load = &*worker.load;
        if data.preferred_read_replica >= 0 {
            let preferred_replica = routing.find_broker(data.preferred_read_replica);
            if preferred_replica.is_some() {
                self.link.consumer.set_source(partition, Source { preferred_replica, ..Source::default() });
            } else {
                self.link.consumer.retry(partition, "the preferred read replica is unknown");
            }
        }
        let mut position = load.progress.position(partition);
        // After a leader change or a rebalance, another fetcher may have read these records already.
        if position.next_offset != target.offset {
            return Ok(());
        }
        position.high_watermark = data.high_watermark;
        let initial_end = position.initial_end;
        let count_batch = |header: &BatchHeader, count: RecordCount| {
            let latency = self.link.consumer.latency(partition, header, initial_end, received_at);
            worker.thread.stats().consumed.record(count.records, count.bytes, latency);
        };
        let mut ledger = load.verifier.as_ref().map(|verifier| verifier.ledger(partition));
        let records = data.records.as_deref().unwrap_or_default();
        let read = self.reader.read(records, target.offset, ledger.as_deref_mut(), count_batch);
        position.next_offset = read.map_err(|error| {
            let name = load.partitions.name(partition);
            BenchError::new(format!("received an invalid batch from {name} after offset {}: {error}", target.offset))
        })?;
        Ok(())
    }

    async fn handle_error(
        &mut self,
        target: &FetchTarget,
        code: ErrorCode,
        routing: &Routing,
    ) -> Result<(), RequestError> {
        self.link.consumer.worker.thread.stats().count_error(code);
        if code == ErrorCode::OffsetOutOfRange {
            // A follower may just be lagging, so only the leader can confirm that the offset is out of range.
            if routing.leaders[target.partition].broker == Some(self.link.broker)
                && self.reset_offset(target, routing).await?
            {
                return Ok(());
            }
            self.link.consumer.retry(target.partition, code.name());
            return Ok(());
        }
        Ok(self.link.consumer.retry_unless_fatal(target.partition, code)?)
    }

    /// Moves a position to the nearest offset that exists. Returns `false` if it has not moved.
    async fn reset_offset(&mut self, target: &FetchTarget, routing: &Routing) -> io::Result<bool> {
        let start = self.list_offset(target, EARLIEST, routing).await?;
        let end = self.list_offset(target, LATEST, routing).await?;
        let (offset, reason) = match (start, end) {
            (Some(start), _) if target.offset < start => (start, "records were deleted before they were consumed"),
            (_, Some(end)) if target.offset > end => (end, "records were truncated after they were consumed"),
            _ => return Ok(false),
        };
        let load = &*self.link.consumer.worker.load;
        let mut position = load.progress.position(target.partition);
        if position.next_offset == target.offset {
            position.next_offset = offset;
            let name = load.partitions.name(target.partition);
            load.control.warn(reason, format!("{reason}: {name} was reset from offset {} to {offset}", target.offset));
        }
        Ok(true)
    }

    async fn list_offset(
        &mut self,
        target: &FetchTarget,
        timestamp: i64,
        routing: &Routing,
    ) -> io::Result<Option<i64>> {
        let (topic, partition_index) = self.link.consumer.worker.load.partitions.locate(target.partition);
        let request = ListOffsetsRequest::for_partition(topic, partition_index, target.leader_epoch, timestamp);
        let request = ListOffsetsRequest { timeout_ms: 10_000, ..request };
        let result = self.link.call(&request, Duration::ZERO, routing).await?.into_partition();
        Ok(result.filter(|result| result.error_code == 0).map(|result| result.offset))
    }
}
