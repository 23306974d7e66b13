//! Producers. Each is one task that pipelines requests on a connection to every leader.
//!
//! A record is never an object of its own. The `schedule` says when a partition's bytes are due, the `accumulator`
//! turns them into descriptions of batches, and the `encoder` copies their records from the prebuilt `pool`. Those
//! modules and `keys` perform no I/O. The `sender` exchanges the requests, and this module keeps it connected.

mod accumulator;
mod encoder;
mod keys;
mod pool;
mod schedule;
mod sender;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::future;
use sakia_client::ClusterClient;
use sakia_io::Backoff;
use usize_cast::FromUsize;

use self::accumulator::{Accumulator, DueRecords};
pub(super) use self::encoder::CompressedBodies;
use self::encoder::{BatchEncoder, ProducerIdentity};
use self::keys::KeySpace;
use self::pool::BatchPool;
use self::sender::{Pipeline, Sender};
use super::DRAIN_TIMEOUT;
use super::clock::Alarm;
use super::cluster::Routing;
use super::connection::{Connection, RequestError};
use super::context::{Pace, Phase};
use super::stats::BatchLatency;
use super::worker::Worker;
use crate::error::BenchError;
use crate::workload::{Compression, KeyDistribution, ProducerSpec};

const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// What the records of a load consist of and where they go. All producers share it.
struct RecordPlan {
    spec: ProducerSpec,
    partitions: usize,
    pool: BatchPool,
    keys: Option<KeySpace>,
}

impl RecordPlan {
    fn new(spec: &ProducerSpec, is_stamped: bool, partitions: usize) -> Result<Self, BenchError> {
        let keys = KeySpace::new(spec.keys, partitions);
        let pool = BatchPool::new(spec, keys.is_some(), is_stamped, partitions)?;
        Ok(Self { spec: spec.clone(), partitions, pool, keys })
    }
}

/// Returns the mean size of the key and value of the records that a producer would send.
///
/// # Errors
/// [`BenchError::Invalid`] if the records cannot be generated, for example because the payload file is unreadable.
pub fn mean_record_bytes(spec: &ProducerSpec) -> Result<f64, BenchError> {
    let uncompressed = ProducerSpec { compression: Compression::None, ..spec.clone() };
    Ok(BatchPool::new(&uncompressed, spec.keys != KeyDistribution::None, false, 1)?.mean_record_bytes)
}

/// Everything that is prepared for the producers before the load starts.
pub(super) struct ProducerPlan {
    records: Arc<RecordPlan>,
    identities: Vec<ProducerIdentity>,
}

impl ProducerPlan {
    /// Builds the batches and, with idempotence, fetches the producer ids.
    pub(super) fn new(
        spec: &ProducerSpec,
        is_stamped: bool,
        partitions: usize,
        client: &mut ClusterClient,
    ) -> Result<Self, BenchError> {
        let count = u16::try_from(spec.connections)
            .map_err(|_| BenchError::invalid(format!("there can be at most {} producers", u16::MAX)))?;
        let records = Arc::new(RecordPlan::new(spec, is_stamped, partitions)?);
        let mut identities = Vec::new();
        for index in 0..count {
            let assigned = spec.idempotence.then(|| client.init_producer_id()).transpose()?;
            let id_and_epoch = assigned.map(|producer| (producer.id.get(), producer.epoch.get()));
            identities.push(ProducerIdentity { index, id_and_epoch });
        }
        Ok(Self { records, identities })
    }
}

/// Runs the producer with the given index until the load finishes.
pub(super) async fn run(
    worker: Worker,
    index: usize,
    compressed_bodies: Rc<RefCell<CompressedBodies>>,
) -> Result<(), BenchError> {
    let load = Arc::clone(&worker.load);
    let plan = load.producers.as_ref().expect("a load with producers has a plan");
    let run_id = load.verifier.as_ref().and_then(|verifier| verifier.run_id);
    let encoder = BatchEncoder::new(Arc::clone(&plan.records), plan.identities[index], run_id, compressed_bodies);
    let mut accumulator = Accumulator::new(Arc::clone(&plan.records), index);
    accumulator.set_byte_limit(load.byte_limit.div_ceil(u64::from_usize(load.producer_count())));
    let mut producer = Producer {
        sender: Sender::new(worker.clone(), &plan.records.spec, accumulator, encoder),
        worker,
        links: Vec::new(),
        routing: load.cluster.routing(),
        routing_version: None,
        pace_version: None,
        drain: None,
        is_ready: false,
        alarm: Alarm::new(),
    };
    future::poll_fn(|cx| producer.poll(cx)).await?;
    // Closing a connection could discard requests with `acks=0` that the broker has not read yet.
    future::pending().await
}

/// A producer's connection to one broker.
struct Link {
    state: LinkState,
    backoff: Backoff,
}

enum LinkState {
    Disconnected { retry_at: Duration },
    Connecting(Pin<Box<dyn Future<Output = io::Result<Connection>>>>),
    Connected(Box<Pipeline>),
}

/// A wait for the batches that were sent before the end of a measurement.
struct Drain {
    deadline: Duration,
    /// The records that were due by that end, and are never sent.
    backlog: Vec<DueRecords>,
}

struct Producer {
    worker: Worker,
    sender: Sender,
    /// The link to each broker of `routing`.
    links: Vec<Link>,
    routing: Arc<Routing>,
    routing_version: Option<u64>,
    pace_version: Option<u64>,
    drain: Option<Drain>,
    is_ready: bool,
    alarm: Alarm,
}

impl Producer {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BenchError>> {
        let phase = self.worker.load.control.phase();
        if phase >= Phase::Running {
            self.follow_pace();
        }
        self.follow_routing();
        for broker in 0..self.links.len() {
            match self.poll_link(broker, cx) {
                Ok(()) => {}
                Err(RequestError::Connection(error)) => self.disconnect(broker, &error, phase)?,
                Err(RequestError::Fatal(error)) => return Poll::Ready(Err(error)),
            }
        }
        self.maybe_end_drain();
        let is_connected = |broker: usize| matches!(self.links[broker].state, LinkState::Connected(_));
        self.sender.review_pauses(is_connected)?;
        let load = &*self.worker.load;
        let accumulator = &mut self.sender.accumulator;
        if !self.is_ready && (0..self.links.len()).all(|broker| is_connected(broker) || !accumulator.uses(broker)) {
            self.is_ready = true;
            load.control.report_ready();
        }
        if phase >= Phase::Finishing && accumulator.is_drained() {
            return Poll::Ready(Ok(()));
        }
        accumulator.advance_horizon();
        let now = load.clock.now();
        let send_times = self.links.iter().enumerate().filter_map(|(broker, link)| match &link.state {
            LinkState::Connected(pipeline) => self.sender.next_send_time(broker, pipeline, now),
            _ => None,
        });
        let deadline = send_times.fold(now + load.control.poll_interval(), Duration::min);
        self.alarm.wake_by(deadline, now, cx);
        Poll::Pending
    }

    fn follow_pace(&mut self) {
        let load = &*self.worker.load;
        let Some(pace) = load.control.new_pace(&mut self.pace_version) else { return };
        let accumulator = &mut self.sender.accumulator;
        let now = load.clock.now();
        match pace {
            Pace::Sending(rate) => {
                self.drain = None;
                accumulator.start(rate, now);
            }
            Pace::Draining => {
                self.drain = Some(Drain { deadline: now + DRAIN_TIMEOUT, backlog: accumulator.backlog(now) });
                accumulator.stop();
            }
        }
    }

    /// Ends a drain that is complete or has timed out. Each record that is still unacknowledged gets the time since it
    /// was due as its latency, which is a lower bound.
    fn maybe_end_drain(&mut self) {
        let load = &*self.worker.load;
        let accumulator = &self.sender.accumulator;
        let has_ended = |drain: &mut Drain| accumulator.is_drained() || load.clock.now() >= drain.deadline;
        let Some(drain) = self.drain.take_if(has_ended) else { return };
        let pipelines = self.links.iter().filter_map(|link| match &link.state {
            LinkState::Connected(pipeline) => Some(pipeline),
            _ => None,
        });
        let batches = pipelines.flat_map(|pipeline| pipeline.unacknowledged_batches()).chain(accumulator.retries());
        let now = load.clock.now();
        let mut stats = self.worker.thread.stats();
        stats.has_timed_out |= !accumulator.is_drained();
        for DueRecords { records, first_due, last_due } in batches.map(DueRecords::from).chain(drain.backlog) {
            let latency = BatchLatency::until(now, first_due, last_due);
            stats.produced.record_latency(records, latency);
            if load.measures_end_to_end() {
                stats.consumed.record_latency(records, latency);
            }
        }
        load.control.report_drained();
    }

    fn follow_routing(&mut self) {
        let cluster = &self.worker.load.cluster;
        let version = Some(cluster.version());
        if version != self.routing_version {
            self.routing_version = version;
            self.routing = cluster.routing();
            self.links.resize_with(self.routing.brokers.len(), || Link {
                state: LinkState::Disconnected { retry_at: Duration::ZERO },
                backoff: Backoff::new(RECONNECT_BACKOFF_MIN, RECONNECT_BACKOFF_MAX),
            });
            self.sender.route(&self.routing);
        }
    }

    fn poll_link(&mut self, broker: usize, cx: &mut Context<'_>) -> Result<(), RequestError> {
        let link = &mut self.links[broker];
        if let LinkState::Disconnected { retry_at } = link.state
            && self.sender.accumulator.uses(broker)
            && self.worker.load.clock.now() >= retry_at
        {
            let address = self.routing.brokers[broker].address.clone();
            link.state = LinkState::Connecting(Box::pin(Connection::open(self.worker.load.connector.clone(), address)));
        }
        if let LinkState::Connecting(connecting) = &mut link.state
            && let Poll::Ready(connection) = connecting.as_mut().poll(cx)
        {
            link.state = LinkState::Connected(Box::new(Pipeline::new(connection?)?));
            link.backoff.reset();
        }
        let LinkState::Connected(pipeline) = &mut link.state else { return Ok(()) };
        self.sender.poll(broker, pipeline, cx)?;
        if pipeline.is_ready_for_renewal()
            && let LinkState::Connected(pipeline) =
                std::mem::replace(&mut link.state, LinkState::Disconnected { retry_at: Duration::ZERO })
        {
            link.state = LinkState::Connecting(Box::pin(pipeline.renew_session()));
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    fn disconnect(&mut self, broker: usize, error: &io::Error, phase: Phase) -> Result<(), BenchError> {
        let cause = self.routing.brokers[broker].describe_failure(error);
        if phase == Phase::Connecting {
            return Err(BenchError::new(cause));
        }
        let link = &mut self.links[broker];
        let retry_at = self.worker.load.clock.now() + link.backoff.next_delay();
        let pipeline = match std::mem::replace(&mut link.state, LinkState::Disconnected { retry_at }) {
            LinkState::Connected(pipeline) => Some(*pipeline),
            _ => None,
        };
        self.sender.handle_disconnect(broker, pipeline, &cause);
        Ok(())
    }
}
