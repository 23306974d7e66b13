//! What a broker counts: one struct, made once per process, shared by its threads.

pub mod bill;
pub mod copies;
pub mod page;
pub mod replicas;
pub mod requests;

use sakia_metrics::{Counter, Counters, Description, Gauge, Gauges, Histogram, Registry, Unit};
use sakia_network::metrics::SocketCounters;

use bill::BillCounters;
use copies::CopyCounters;
use replicas::{GroupGauges, ReplicaCounters, WaitingGauges};
use requests::RequestFamilies;

/// Topics with series of their own; the rest is counted together.
const TOPIC_SERIES_MAX: usize = 10_000;

/// Bounds of times of combined objects: a quarter of a millisecond apart where fast stores answer, so that medians can be read off.
const OBJECT_MICROS: &[u64] = &[
    500, 1_000, 2_000, 3_000, 3_250, 3_500, 3_750, 4_000, 4_250, 4_500, 4_750, 5_000, 5_250, 5_500, 5_750, 6_000,
    6_250, 6_500, 6_750, 7_000, 7_250, 7_500, 7_750, 8_000, 8_250, 8_500, 8_750, 9_000, 9_250, 9_500, 9_750, 10_000,
    11_000, 12_000, 13_000, 15_000, 20_000, 30_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000, 60_000_000,
];

pub(crate) const fn per_topic(name: &'static str, help: &'static str) -> Description {
    Description::new(name, help).labels(&["topic"]).series_max(TOPIC_SERIES_MAX)
}

/// What Kafka's `BrokerTopicMetrics` count: name here, name there, what it says.
const BROKER_TOPIC: [(&str, &str, &str); 19] = [
    (
        "kafka_server_brokertopicmetrics_bytesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=BytesInPerSec,topic=*",
        "Record bytes appended by producers.",
    ),
    (
        "kafka_server_brokertopicmetrics_bytesout_total",
        "kafka.server:type=BrokerTopicMetrics,name=BytesOutPerSec,topic=*",
        "Record bytes sent to consumers.",
    ),
    (
        "kafka_server_brokertopicmetrics_replicationbytesout_total",
        "kafka.server:type=BrokerTopicMetrics,name=ReplicationBytesOutPerSec",
        "Record bytes sent to replicas.",
    ),
    (
        "kafka_server_brokertopicmetrics_replicationbytesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=ReplicationBytesInPerSec",
        "Record bytes that came from leaders.",
    ),
    (
        "kafka_server_brokertopicmetrics_messagesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=MessagesInPerSec,topic=*",
        "Records appended by producers.",
    ),
    (
        "kafka_server_brokertopicmetrics_totalproducerequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=TotalProduceRequestsPerSec,topic=*",
        "Batches that producers sent to a partition.",
    ),
    (
        "kafka_server_brokertopicmetrics_failedproducerequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=FailedProduceRequestsPerSec,topic=*",
        "Batches that producers sent to a partition and that were not appended, whatever the reason.",
    ),
    (
        "kafka_server_brokertopicmetrics_totalfetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=TotalFetchRequestsPerSec,topic=*",
        "Reads of a partition by consumers and replicas.",
    ),
    (
        "kafka_server_brokertopicmetrics_failedfetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=FailedFetchRequestsPerSec,topic=*",
        "Reads of a partition by consumers and replicas that got an error.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetchbytes_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchBytesPerSec,topic=*",
        "Bytes that came from the slow store: for fetches, for offsets that are asked for by time, and for replicas that begin behind it.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchRequestsPerSec,topic=*",
        "GETs sent to the slow store for fetches, for offsets that are asked for by time, and for replicas that begin behind it, each attempt counted; also those that ask which parts a segment has.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetcherrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchErrorsPerSec,topic=*",
        "GETs sent to the slow store that gave nothing.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopybytes_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyBytesPerSec,topic=*",
        "Record bytes copied to the slow store.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopyrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyRequestsPerSec,topic=*",
        "Segments that leaders began to copy.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopyerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyErrorsPerSec,topic=*",
        "Copies of segments to the slow store that were not finished, and begin again.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotedeleterequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteRequestsPerSec,topic=*",
        "Segments that leaders began to delete from the slow store.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotedeleteerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteErrorsPerSec,topic=*",
        "Deletions of segments from the slow store that were not finished, and begin again.",
    ),
    (
        "kafka_server_brokertopicmetrics_buildremotelogauxstaterequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=BuildRemoteLogAuxStateRequestsPerSec,topic=*",
        "Times that a follower looked in the slow store for what its log needs to go on where the leader's disk begins.",
    ),
    (
        "kafka_server_brokertopicmetrics_buildremotelogauxstateerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=BuildRemoteLogAuxStateErrorsPerSec,topic=*",
        "Times that a follower found nothing in the slow store for what its log needs: it goes on without earlier leaderships and producers.",
    ),
];

/// Counters of a broker process.
pub struct BrokerCounters {
    /// In the order of `BROKER_TOPIC`.
    broker_topic: [Counters; 19],
    /// Record bytes that came from the bucket.
    pub wal_bytes_in: Counters,
    /// References handed to replicas.
    pub references_out: Counter,
    /// Bytes sent to other brokers to replicate, other than record bytes: requests and replies.
    pub replication_control_bytes_out: Counter,
    /// Times that a partition went back to record bytes (R12), by reason.
    pub fallbacks: Counters,
    /// Partitions that are served as bytes although they could be served by reference.
    pub fallback_partitions: Gauge,
    /// Roles, ISRs, lags.
    pub replicas: ReplicaCounters,
    /// Group coordinators.
    pub groups: GroupGauges,
    /// Requests that wait.
    pub waiting: WaitingGauges,
    /// What the broker does, in Kafka's numbers.
    pub state: Gauge,
    /// Requests by API.
    pub requests: RequestFamilies,
    /// Connections, and what goes over them.
    pub sockets: SocketCounters,
    /// Connections closed because of what they sent.
    pub bad_connections: Counter,
    /// Record bytes that wait to be put, by stream of objects.
    pub queued_bytes: Gauges,
    /// The ranges that they are.
    pub queued_ranges: Gauges,
    /// Combined objects written.
    pub objects: Counter,
    /// Those of them with slices of more than one partition.
    pub objects_of_several: Counter,
    /// Bytes of combined objects written.
    pub object_bytes: Counter,
    /// Objects that the metadata topic was not told of.
    pub announcements_dropped: Counter,
    /// GETs of objects for followers that were answered.
    pub object_gets: Counter,
    /// Attempts to read an object for followers that gave nothing, by reason.
    pub get_failures: Counters,
    /// Requests to the bucket that were sent a second time, by verb.
    pub hedged: Counters,
    /// Time of PUTs.
    pub put_micros: Histogram,
    /// Time of GETs.
    pub get_micros: Histogram,
    /// Age of an object's oldest byte when its PUT was answered.
    pub publish_micros: Histogram,
    /// What is paid for.
    pub bill: BillCounters,
    /// What a read replica does.
    pub copies: CopyCounters,
    /// Fetches that timed out while they waited for records from an object store.
    pub expired_remote_fetches: Counter,
}

/// A topic's handles, kept by its partitions so that counting takes no lock.
pub struct TopicCounters {
    /// Record bytes appended by producers.
    pub bytes_in: Counter,
    /// Record bytes sent to consumers.
    pub bytes_out: Counter,
    /// Record bytes sent to replicas in fetch replies.
    pub replication_bytes_out: Counter,
    /// Record bytes that came from leaders in fetch replies.
    pub replication_bytes_in: Counter,
    /// Records appended by producers.
    pub messages_in: Counter,
    /// Batches of producers.
    pub produce_requests: Counter,
    /// Those that were refused.
    pub failed_produce_requests: Counter,
    /// Reads by consumers and replicas.
    pub fetch_requests: Counter,
    /// Those that got an error.
    pub failed_fetch_requests: Counter,
    /// Reads of the slow store.
    pub tier_reads: TierReadCounters,
    /// Record bytes copied there.
    pub tier_copy_bytes: Counter,
    /// Segments that began to be copied.
    pub tier_copies: Counter,
    /// Those that were not finished.
    pub tier_copy_errors: Counter,
    /// Segments that began to be deleted there.
    pub tier_deletes: Counter,
    /// Those that were not finished.
    pub tier_delete_errors: Counter,
    /// Looks of followers for what their logs need to go on behind segments there.
    pub tier_beginnings: Counter,
    /// Those that found nothing.
    pub tier_beginning_errors: Counter,
    /// Record bytes that came from the bucket.
    pub wal_bytes_in: Counter,
}

/// Reads of the slow store, of one topic.
#[derive(Clone)]
pub struct TierReadCounters {
    /// Bytes that came.
    pub bytes: Counter,
    /// GETs that were sent.
    pub requests: Counter,
    /// Those that gave nothing.
    pub errors: Counter,
}

impl BrokerCounters {
    /// The handles of one topic.
    #[must_use]
    pub fn of_topic(&self, topic: &str) -> TopicCounters {
        let mut counters = self.broker_topic.iter().map(|family| family.with(&[topic]));
        let mut next = || counters.next().expect("each row of BROKER_TOPIC is asked for once");
        // In the order of `BROKER_TOPIC`.
        TopicCounters {
            bytes_in: next(),
            bytes_out: next(),
            replication_bytes_out: next(),
            replication_bytes_in: next(),
            messages_in: next(),
            produce_requests: next(),
            failed_produce_requests: next(),
            fetch_requests: next(),
            failed_fetch_requests: next(),
            tier_reads: TierReadCounters { bytes: next(), requests: next(), errors: next() },
            tier_copy_bytes: next(),
            tier_copies: next(),
            tier_copy_errors: next(),
            tier_deletes: next(),
            tier_delete_errors: next(),
            tier_beginnings: next(),
            tier_beginning_errors: next(),
            wal_bytes_in: self.wal_bytes_in.with(&[topic]),
        }
    }

    /// Registers everything.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let counter = |name, help| registry.counters(Description::new(name, help)).with(&[]);
        let gauge = |name, help| registry.gauges(Description::new(name, help)).with(&[]);
        let by_stream = |name, help| registry.gauges(Description::new(name, help).labels(&["stream"]));
        let micros = |name, help| {
            registry.histograms(Description::new(name, help).unit(Unit::Millionth), OBJECT_MICROS).with(&[])
        };
        let state = Description::new(
            "kafka_server_kafkaserver_brokerstate",
            "1 until the controller lets this broker serve, 3 while it does, 6 when it stops.",
        );
        Self {
            broker_topic: BROKER_TOPIC.map(|(name, kafka, help)| registry.counters(per_topic(name, help).kafka(kafka))),
            wal_bytes_in: registry.counters(per_topic(
                "kafka_server_remote_wal_fetch_bytes_total",
                "Record bytes that came from the bucket.",
            )),
            references_out: counter("sakia_references_out_total", "References handed to replicas."),
            replication_control_bytes_out: counter(
                "sakia_replication_control_bytes_out_total",
                "Bytes sent to other brokers to replicate, other than record bytes: requests and replies.",
            ),
            fallbacks: registry.counters(
                Description::new(
                    "sakia_wal_fallbacks_total",
                    "Times that a partition went back to record bytes: the bucket was slow or gone (`upload_late`), the \
                     follower lacked more than the leader remembers (`behind`), could not read an object \
                     (`object_unreadable`, `asked`), got nowhere (`no_progress`), or takes no references \
                     (`no_references`).",
                )
                .labels(&["reason"]),
            ),
            fallback_partitions: gauge("sakia_wal_fallback_partitions", "Partitions replicated by record bytes."),
            replicas: ReplicaCounters::new(registry),
            groups: GroupGauges::new(registry),
            waiting: WaitingGauges::new(registry),
            state: registry.gauges(state.kafka("kafka.server:type=KafkaServer,name=BrokerState")).with(&[]),
            requests: RequestFamilies::new(registry),
            sockets: SocketCounters::new(registry),
            bad_connections: counter("sakia_bad_connections_total", "Connections closed because of what they sent."),
            queued_bytes: by_stream("sakia_wal_queued_bytes", "Record bytes that wait for an object to be put in."),
            queued_ranges: by_stream("sakia_wal_queued_ranges", "Ranges of partitions that wait for an object."),
            objects: counter("sakia_wal_objects_total", "Combined objects written."),
            objects_of_several: counter("sakia_wal_objects_of_several_total", "Objects with several partitions."),
            object_bytes: counter("sakia_wal_object_bytes_total", "Bytes of combined objects written."),
            announcements_dropped: counter(
                "sakia_wal_metadata_dropped_total",
                "Objects that __remote_wal_log_metadata was not told of.",
            ),
            object_gets: counter("sakia_wal_object_gets_total", "Objects read for followers."),
            get_failures: registry.counters(
                Description::new(
                    "sakia_wal_get_failures_total",
                    "Reads of an object that gave nothing: the bucket did not answer (`unavailable`) or refused \
                     (`refused`), the object was gone (`missing`), or what came was wrong (`damaged`, `too_short`, \
                     `bad_reply`).",
                )
                .labels(&["reason"]),
            ),
            hedged: registry.counters(
                Description::new("sakia_wal_hedged_requests_total", "Requests sent a second time.").labels(&["verb"]),
            ),
            put_micros: micros("kafka_server_remote_wal_put_seconds", "Time of PUTs of combined objects."),
            get_micros: micros("kafka_server_remote_wal_get_seconds", "Time of GETs of combined objects."),
            publish_micros: micros(
                "sakia_wal_publish_age_seconds",
                "Age of an object's oldest byte when its PUT was answered.",
            ),
            bill: BillCounters::new(registry),
            copies: CopyCounters::new(registry),
            expired_remote_fetches: registry.counters(Description::new("kafka_server_delayedremotefetchmetrics_expires_total", "Fetches that timed out while waiting for records from tiered storage.").kafka("kafka.server:type=DelayedRemoteFetchMetrics,name=ExpiresPerSec")).with(&[]),
        }
    }
}
