//! Measures what producers and consumers send and receive.
//!
//! A handler reports a request when it begins and when its response is ready. Those two calls feed all of these:
//!
//! | Module | Result |
//! | --- | --- |
//! | `traffic` | Counters of the bytes by zone, and of those that cross zones by client and topic |
//! | `writes` | Counters of what each producer writes to each topic, by which the bill divides the cost of a topic |
//! | `rates` | The counts of each connection in a period, and the throughput gauges of the busiest clients |
//! | `producers` | Gauges from the same counts, which show whether its settings limit a producer |
//! | `limited_producer` | The decision to replicate a producer's partitions directly |

mod limited_producer;
mod pending;
mod producers;
mod rates;
mod traffic;
mod writes;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, poll_started_at};
use sakia_network::connection::{Request, Response};
use sakia_protocol::ids::{MetadataIndex, TopicId};
use sakia_protocol::produce_view::ProduceView;
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::cost::ZoneRelation;
use sakia_replica::fetch_session::ResponsePartition;
use sakia_replica::partition::messages::ReplicationPath;
use sakia_replica::replica_manager::ReplicaManager;
use usize_cast::FromUsize;

use super::ConnectionState;
use super::metrics::ApiMetrics;
pub(super) use limited_producer::LimitDetector;
pub(super) use limited_producer::RequestShape;
pub(super) use producers::ProducerFamilies;
pub(super) use rates::ClientRateFamilies;
use rates::{ClientRates, ConnectionCounts, Counts};
use traffic::ClientTraffic;
pub(super) use traffic::TrafficFamilies;
use writes::ClientWrites;
pub(super) use writes::{WriteFamilies, WrittenBytes};

/// The measurements of one connection.
#[derive(Default)]
pub(super) struct ConnectionMeter {
    detector: RefCell<LimitDetector>,
    counts: Rc<ConnectionCounts>,
}

impl ConnectionMeter {
    /// Continues what another shard has learned about the connection's producer.
    pub(super) fn with_detector(detector: LimitDetector) -> Self {
        Self { detector: RefCell::new(detector), counts: Rc::default() }
    }

    pub(super) fn take_detector(&self) -> LimitDetector {
        self.detector.take()
    }

    /// Begins to measure a produce request of `bytes` bytes that contains `batches` batches.
    fn begin_produce(self: &Rc<Self>, zone: ZoneRelation, batches: usize, bytes: usize) -> MeteredProduce {
        let started_at = poll_started_at();
        let mut detector = self.detector.borrow_mut();
        detector.on_request(started_at.as_duration());
        let counts = Counts {
            requests: 1,
            bytes_in: u64::from_usize(bytes),
            batches: u64::from_usize(batches),
            in_flight_max: detector.in_flight().into(),
            ..Counts::default()
        };
        MeteredProduce { connection: self.clone(), zone, started_at, counts }
    }
}

/// The record of a produce request in flight. All its counts belong to the period in which it completes.
pub(super) struct MeteredProduce {
    connection: Rc<ConnectionMeter>,
    zone: ZoneRelation,
    started_at: Instant,
    counts: Counts,
}

impl MeteredProduce {
    fn complete(self, shape: RequestShape, path: ReplicationPath) {
        let completed_at = poll_started_at();
        let latency = completed_at - self.started_at;
        let mut detector = self.connection.detector.borrow_mut();
        let limited = detector.on_response(shape, path, latency, completed_at.as_duration());
        self.connection.counts.add(Counts {
            records_in: shape.records(),
            latency_micros: micros(latency),
            limited_micros: micros(limited),
            ..self.counts
        });
    }
}

/// The measurements of one shard's clients.
pub(super) struct ClientMeter {
    replicas: Rc<ReplicaManager>,
    traffic: ClientTraffic,
    writes: ClientWrites,
    rates: ClientRates,
    /// The metadata in which the shard has last looked for deleted topics.
    checked_index: Cell<Option<MetadataIndex>>,
}

impl ClientMeter {
    pub(super) fn new(replicas: &Rc<ReplicaManager>, metrics: &ApiMetrics) -> Self {
        Self {
            replicas: replicas.clone(),
            traffic: ClientTraffic::new(replicas.clone(), metrics),
            writes: ClientWrites::new(replicas.clone(), metrics),
            rates: ClientRates::new(metrics.client_rates.clone(), metrics.producers.clone(), replicas.id.index()),
            checked_index: Cell::new(None),
        }
    }

    /// Counts a produce request, which must still have its frame. Also returns the shape to which its batches must be
    /// added.
    pub(super) async fn begin_produce(
        &self,
        connection: &Rc<ConnectionMeter>,
        zone: ZoneRelation,
        request: &Request,
        view: &ProduceView,
    ) -> (MeteredProduce, RequestShape) {
        let produce = connection.begin_produce(zone, view.partition_count(), request.frame.len());
        self.traffic.record_produce(zone, request, view).await;
        let shape = connection.detector.borrow().empty_shape();
        if shape.needs_direct_replication() {
            let recommended_batch_bytes = connection.detector.borrow().recommended_batch_bytes();
            self.traffic.record_direct(request, view, recommended_batch_bytes).await;
        }
        (produce, shape)
    }

    /// Attributes the batches of one topic to the producer that has sent `request`.
    pub(super) fn attribute_write(&self, request: &Request, topic: TopicId, bytes: WrittenBytes) {
        self.writes.record(request, topic, bytes);
    }

    /// Counts the response to a produce request. `path` is the slowest one that the response has waited for.
    pub(super) fn complete_produce(
        &self,
        produce: MeteredProduce,
        shape: RequestShape,
        path: ReplicationPath,
        request: &Request,
        response: &Response,
    ) {
        self.traffic.produce.record_response(produce.zone, response);
        self.rates.track(&produce.connection.counts, request);
        produce.complete(shape, path);
    }

    /// Counts a consumer's fetch request, which must still have its frame.
    pub(super) fn begin_fetch(&self, connection: &ConnectionState, zone: ZoneRelation, request: &Request) {
        self.traffic.fetch.record_request(zone, request);
        connection.meter.counts.watch(&connection.throttle);
        self.rates.track(&connection.meter.counts, request);
    }

    /// Attributes the batches of a fetch response to their topics, before the response is encoded.
    pub(super) fn attribute_fetch(&self, zone: ZoneRelation, request: &Request, partitions: &[ResponsePartition]) {
        if zone != ZoneRelation::Other {
            return;
        }
        for entries in partitions.chunk_by(|one, next| one.topic == next.topic) {
            let bytes = entries.iter().map(|entry| entry.data.record_bytes()).sum();
            self.attribute_topic(zone, request, entries[0].topic.as_topic_ref(), bytes);
        }
    }

    /// Attributes the batches of one topic in a response to it.
    pub(super) fn attribute_topic(&self, zone: ZoneRelation, request: &Request, topic: TopicRef<'_>, bytes: usize) {
        if zone == ZoneRelation::Other {
            self.traffic.record_fetched(request, topic, bytes);
        }
    }

    pub(super) fn complete_fetch(&self, connection: &ConnectionMeter, zone: ZoneRelation, response: &Response) {
        self.traffic.fetch.record_response(zone, response);
        connection.counts.add(Counts { bytes_out: u64::from_usize(response.length()), ..Counts::default() });
    }

    /// Publishes what has been counted since the previous call, and evicts the series of deleted topics.
    pub(super) async fn publish(&self) {
        self.traffic.publish().await;
        self.writes.publish().await;
        let metadata = self.replicas.metadata();
        if self.checked_index.replace(metadata.index()) != metadata.index() {
            let is_deleted = |name: &str| metadata.with_image(|image| image.topic_named(name).is_none());
            self.traffic.remove_topics(is_deleted);
            self.writes.remove_topics(is_deleted);
        }
        self.rates.maybe_publish().await;
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
