//! Sends a producer's batches as Produce requests and handles the responses.

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::decode_response;
use sakia_protocol::codec::{Form, WireError, Writer};
use sakia_protocol::header::LENGTH_BYTES;
use sakia_protocol::messages::produce::{PartitionProduceResponse, ProduceRequest};

use super::accumulator::{Accumulator, Batch};
use super::encoder::BatchEncoder;
use crate::error::BenchError;
use crate::load::clock::timed_out;
use crate::load::cluster::Routing;
use crate::load::connection::{Connection, OVERDUE, REQUEST_TIMEOUT, RequestError};
use crate::load::pause::PausedPartitions;
use crate::load::stats::BatchLatency;
use crate::load::worker::Worker;
use crate::workload::{Acks, ProducerSpec};

/// Requests that are ready together share one write until it has this size.
const WRITE_BYTES: usize = 256 << 10;
/// How long a leader may wait for its followers. It responds before the client's request timeout.
const REPLICATION_TIMEOUT_MS: i32 = 25_000;

/// A connection and its requests in flight, oldest first.
pub(super) struct Pipeline {
    connection: Connection,
    version: i16,
    requests: VecDeque<SentRequest>,
    /// The time until which the broker reads no request, because the client has exceeded a quota.
    throttled_until: Duration,
}

struct SentRequest {
    correlation_id: i32,
    sent_at: Duration,
    /// At most one batch per partition, ordered by partition.
    batches: Vec<Batch>,
}

impl Pipeline {
    pub(super) fn new(connection: Connection) -> io::Result<Self> {
        let version = connection.version(ApiKey::Produce)?;
        Ok(Self { version, connection, requests: VecDeque::new(), throttled_until: Duration::ZERO })
    }

    /// Returns whether the SASL session is expiring and the requests in flight have completed.
    pub(super) fn is_ready_for_renewal(&self) -> bool {
        self.connection.is_session_expiring() && self.requests.is_empty()
    }

    pub(super) fn unacknowledged_batches(&self) -> impl Iterator<Item = &Batch> {
        self.requests.iter().flat_map(|request| &request.batches).filter(|batch| !batch.is_handled)
    }

    pub(super) async fn renew_session(mut self) -> io::Result<Connection> {
        self.connection.renew_session().await?;
        Ok(self.connection)
    }
}

pub(super) struct Sender {
    pub accumulator: Accumulator,
    worker: Worker,
    encoder: BatchEncoder,
    paused: PausedPartitions,
    acks: Acks,
    in_flight_max: usize,
    is_rack_aware: bool,
}

impl Sender {
    pub(super) fn new(worker: Worker, spec: &ProducerSpec, accumulator: Accumulator, encoder: BatchEncoder) -> Self {
        // Without responses, the size of a write is the only limit.
        let in_flight_max = if spec.acks == Acks::None { usize::MAX } else { spec.in_flight.max(1) };
        Self {
            accumulator,
            worker,
            encoder,
            paused: PausedPartitions::default(),
            acks: spec.acks,
            in_flight_max,
            is_rack_aware: spec.is_rack_aware,
        }
    }

    pub(super) fn route(&mut self, routing: &Routing) {
        let load = &*self.worker.load;
        if self.is_rack_aware
            && let Some(rack) = &load.workload.client_rack
        {
            let (targets, remote_topics) = routing.rack_aware_targets(rack, &load.partitions);
            self.accumulator.set_targets(targets);
            if let Some(topic) = remote_topics.first() {
                let warning = format!(
                    "topic {topic} had no leader in zone {rack}, so the producers wrote to other zones; check \
                     --client-rack, or add partitions"
                );
                load.control.warn("rack", warning);
            }
        }
        self.accumulator.route(routing.brokers.len(), |partition| routing.leaders[partition].broker);
        for (partition, _) in routing.leaders.iter().enumerate().filter(|(_, leader)| leader.broker.is_none()) {
            self.paused.pause(&load.pauses, partition, load.clock.now(), ErrorCode::LeaderNotAvailable.name());
        }
    }

    /// Handles the responses that have arrived, and sends the requests that are ready.
    pub(super) fn poll(
        &mut self,
        broker: usize,
        pipeline: &mut Pipeline,
        cx: &mut Context<'_>,
    ) -> Result<(), RequestError> {
        while let Poll::Ready(frame) = pipeline.connection.poll_response(cx) {
            self.handle_response(pipeline, &frame?)?;
        }
        let now = self.worker.load.clock.now();
        if self.flush(pipeline, cx)? && now >= pipeline.throttled_until && !pipeline.connection.is_session_expiring() {
            while pipeline.requests.len() < self.in_flight_max && pipeline.connection.output.len() < WRITE_BYTES {
                let batches = self.accumulator.drain(broker, now);
                if batches.is_empty() {
                    break;
                }
                let correlation_id = pipeline.connection.session.next_correlation_id();
                let request = SentRequest { correlation_id, sent_at: now, batches };
                let mut writer = Writer::with_buffer(mem::take(&mut pipeline.connection.output));
                self.write_request(&mut writer, pipeline.version, &request)
                    .map_err(|error| BenchError::with_context("failed to encode a request", error))?;
                pipeline.connection.output = writer.into_buffer();
                pipeline.requests.push_back(request);
            }
            self.flush(pipeline, cx)?;
        }
        let waiting_since =
            pipeline.requests.front().map_or(now, |oldest| oldest.sent_at.max(pipeline.throttled_until));
        let waited = now.saturating_sub(waiting_since);
        if waited >= OVERDUE {
            self.worker.load.cluster.request_refresh();
            if waited >= REQUEST_TIMEOUT || !self.accumulator.uses(broker) {
                return Err(timed_out(waited).into());
            }
        }
        Ok(())
    }

    /// Returns when the next request is ready, or `None` if it has to wait for I/O or nothing is scheduled.
    pub(super) fn next_send_time(&self, broker: usize, pipeline: &Pipeline, now: Duration) -> Option<Duration> {
        let has_capacity = pipeline.requests.len() < self.in_flight_max
            && pipeline.connection.is_flushed()
            && !pipeline.connection.is_session_expiring();
        if !has_capacity {
            return None;
        }
        self.accumulator.ready_at(broker, now).map(|time| time.max(pipeline.throttled_until))
    }

    /// Returns whether everything has been written.
    fn flush(&mut self, pipeline: &mut Pipeline, cx: &mut Context<'_>) -> io::Result<bool> {
        let is_flushed = pipeline.connection.poll_flush(cx)?.is_ready();
        if is_flushed && self.acks == Acks::None {
            let now = self.worker.load.clock.now();
            for batch in pipeline.requests.drain(..).flat_map(|request| request.batches) {
                self.acknowledge(&batch, None, now);
            }
        }
        Ok(is_flushed)
    }

    /// Appends a request frame. The generated encoder is not used, because it would copy each batch once more.
    fn write_request(&mut self, w: &mut Writer, version: i16, request: &SentRequest) -> Result<(), WireError> {
        let load = &*self.worker.load;
        let start = w.len();
        w.i32(0);
        w.i16(ApiKey::Produce.key());
        w.i16(version);
        w.i32(request.correlation_id);
        w.set_form(Form::Plain);
        w.string(load.connector.client_id())?;
        w.set_form(ApiKey::Produce.form(version)?);
        w.no_tagged();
        w.nullable_string(None)?;
        w.i16(self.acks.to_wire());
        w.i32(REPLICATION_TIMEOUT_MS);
        let topics = load.partitions.by_topic(&request.batches, |batch| batch.partition);
        w.length(Some(topics.clone().count()))?;
        for (topic, batches) in topics {
            w.string(topic)?;
            w.length(Some(batches.len()))?;
            for batch in batches {
                w.i32(load.partitions.locate(batch.partition).1);
                let first_due = load.clock.unix_time(batch.first_due);
                let crc = self.encoder.write(w, batch, first_due)?;
                if let Some(send_times) = &load.send_times {
                    send_times.insert(batch.partition, crc, first_due, load.clock.unix_time(batch.last_due));
                }
                w.no_tagged();
            }
            w.no_tagged();
        }
        w.no_tagged();
        let len = w.len() - start - LENGTH_BYTES;
        let prefix = i32::try_from(len).map_err(|_| WireError::TooLarge(len))?.to_be_bytes();
        w.buffer_mut()[start..start + LENGTH_BYTES].copy_from_slice(&prefix);
        Ok(())
    }

    fn handle_response(&mut self, pipeline: &mut Pipeline, frame: &Bytes) -> Result<(), RequestError> {
        let now = self.worker.load.clock.now();
        let request =
            pipeline.requests.front_mut().ok_or_else(|| io::Error::other("received an unexpected response"))?;
        let response = decode_response::<ProduceRequest>(frame, pipeline.version, request.correlation_id)
            .map_err(io::Error::other)?;
        for topic in &response.responses {
            for result in &topic.partition_responses {
                let partition = self.worker.load.partitions.find(&topic.name, result.index);
                let found = request.batches.binary_search_by_key(&partition, |batch| Some(batch.partition));
                let Ok(position) = found else { continue };
                let batch = &mut request.batches[position];
                if !batch.is_handled {
                    self.handle_result(batch, result, request.sent_at, now)?;
                    batch.is_handled = true;
                }
            }
        }
        if !request.batches.iter().all(|batch| batch.is_handled) {
            return Err(io::Error::other("a Produce response lacks a partition").into());
        }
        pipeline.requests.pop_front();
        if let Some(time) = self.worker.load.control.throttle_time(response.throttle_time_ms) {
            pipeline.throttled_until = now + time;
        }
        Ok(())
    }

    fn handle_result(
        &mut self,
        batch: &Batch,
        result: &PartitionProduceResponse,
        sent_at: Duration,
        now: Duration,
    ) -> Result<(), BenchError> {
        let code = ErrorCode::from_wire(result.error_code);
        match code {
            ErrorCode::None | ErrorCode::DuplicateSequenceNumber => {
                let has_offset = code.is_none() && result.base_offset >= 0;
                self.acknowledge(batch, has_offset.then_some(result.base_offset), now);
                return Ok(());
            }
            ErrorCode::OutOfOrderSequenceNumber | ErrorCode::UnknownProducerId => {
                self.accumulator.retry_out_of_sequence(*batch);
            }
            _ if code.is_retriable() => self.accumulator.retry(*batch),
            _ => {
                let name = self.worker.load.partitions.name(batch.partition);
                let detail = match (code, &result.error_message) {
                    (ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge, _) => {
                        "; lower the batch size or the record size, or raise max.message.bytes of the topic".to_owned()
                    }
                    (_, Some(message)) => format!(": {message}"),
                    (_, None) => String::new(),
                };
                return Err(BenchError::new(format!("failed to produce to {name}: {code}{detail}")));
            }
        }
        self.worker.thread.stats().count_error(code);
        self.paused.pause(&self.worker.load.pauses, batch.partition, sent_at, code.name());
        Ok(())
    }

    fn acknowledge(&mut self, batch: &Batch, base_offset: Option<i64>, now: Duration) {
        let load = &*self.worker.load;
        let latency = BatchLatency::until(now, batch.first_due, batch.last_due);
        self.worker.thread.stats().produced.record(batch.records, batch.bytes, Some(latency));
        // A duplicate has no offset either, but later batches may have been counted already.
        if base_offset.is_some() || self.acks == Acks::None {
            load.progress.acknowledge(batch.partition, base_offset, batch.records);
        }
        if let Some(verifier) = &load.verifier {
            let sequences = batch.sequence..batch.sequence + u64::from(batch.records);
            verifier.ledger(batch.partition).acknowledge(self.encoder.producer_index(), sequences, base_offset);
        }
        self.accumulator.acknowledge(batch.partition);
        if !self.paused.is_empty() && !self.accumulator.has_retries(batch.partition) {
            self.paused.resume(&load.pauses, batch.partition, now);
        }
    }

    /// Pauses the partitions of a broker whose connection has failed, and retries its batches in flight.
    pub(super) fn handle_disconnect(&mut self, broker: usize, pipeline: Option<Pipeline>, cause: &str) {
        let load = &*self.worker.load;
        self.worker.thread.stats().count_error(ErrorCode::NetworkException);
        for request in pipeline.into_iter().flat_map(|pipeline| pipeline.requests) {
            for batch in request.batches.into_iter().filter(|batch| !batch.is_handled) {
                self.paused.pause(&load.pauses, batch.partition, request.sent_at, cause);
                self.accumulator.retry(batch);
            }
        }
        let now = load.clock.now();
        for partition in (0..load.partitions.count()).filter(|at| self.accumulator.broker_of(*at) == Some(broker)) {
            self.paused.pause(&load.pauses, partition, now, cause);
        }
    }

    /// Keeps the metadata fresh while partitions are paused. An acknowledgement ends a pause, but a partition with
    /// nothing to send resumes as soon as its leader is connected, or needs no connection.
    pub(super) fn review_pauses(&mut self, is_connected: impl Fn(usize) -> bool) -> Result<(), BenchError> {
        let load = &*self.worker.load;
        if self.paused.is_empty() {
            return Ok(());
        }
        let now = load.clock.now();
        for partition in self.paused.partitions() {
            let is_ready = |broker| is_connected(broker) || !self.accumulator.uses(broker);
            if self.accumulator.broker_of(partition).is_some_and(is_ready) && self.accumulator.is_idle(partition, now) {
                self.paused.resume(&load.pauses, partition, now);
            }
        }
        load.cluster.request_refresh();
        self.paused.check(&load.partitions, now)
    }
}
