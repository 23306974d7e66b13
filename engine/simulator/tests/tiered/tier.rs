//! Tiered storage: segments move from the leader's disk to remote storage and expire from both, under concurrent
//! writes, reads and broker crashes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::{sleep, wall_clock_ms};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression, NewRecord};
use sakia_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use sakia_protocol::list_offsets::{
    EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST, LATEST_TIERED, MAX_TIMESTAMP,
};
use sakia_remote::ObjectKey;
use sakia_remote::cost::{StatusClass, Verb};
use sakia_remote::tiered::event::{PartitionDeleteState, decode};
use sakia_remote::tiered::{RemoteLogEvent, TIER_METADATA_TOPIC};
use sakia_store::simulated::Availability;
use sakia_tiered::SegmentCatalog;
use usize_cast::FromUsize;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::{ClientError, KafkaClient};
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::harness::trace;
use crate::harness::{MINUTE, SECOND};
use crate::tests::object_ack::durability::count_sequenced_objects;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer;
use crate::workloads::producer::Workload;

/// Topic configs for small segments, two of which are retained locally.
pub const TIERED_TOPIC_CONFIGS: &[(&str, &str)] =
    &[("remote.storage.enable", "true"), ("internal.segment.bytes", "20000"), ("local.retention.bytes", "40000")];

/// A cluster with tiered storage and a continuously written topic named `cold`.
pub struct Fixture {
    pub cluster: Cluster,
    pub history: Rc<History>,
    pub tp: TopicPartition,
}

impl Fixture {
    pub fn new(seed: u64, brokers: usize, configs: &[(&'static str, &'static str)]) -> Self {
        Self::with(seed, brokers, configs, &[])
    }

    /// Starts three brokers for a topic with two replicas. The metadata topic has a replica on each broker, so tiering
    /// continues while one of them is down.
    fn with_spare_broker(seed: u64) -> Self {
        Self::with_replicas(seed, 3, 2, &[], &[("remote.log.metadata.topic.replication.factor", "3")])
    }

    /// Returns the indexes in `cluster.brokers` of the leader and the follower of a topic with two replicas.
    pub fn leader_and_follower(&self) -> (usize, usize) {
        let leader = checks::leader_of(&self.cluster, &self.tp);
        let replicas = checks::assigned(&self.cluster, &self.tp);
        let is_replica = |index: usize| replicas.iter().any(|node| node.id == self.cluster.brokers[index].id);
        let follower = (0..self.cluster.brokers.len()).find(|index| *index != leader && is_replica(*index));
        (leader, follower.expect("the topic has two replicas"))
    }

    fn with(
        seed: u64,
        brokers: usize,
        configs: &[(&'static str, &'static str)],
        broker_configs: &[(&'static str, &'static str)],
    ) -> Self {
        Self::with_replicas(seed, brokers, brokers, configs, broker_configs)
    }

    /// Starts `brokers` brokers and creates the topic with `replicas` replicas. `configs` overrides topic configs, and
    /// `broker_configs` overrides broker configs.
    pub fn with_replicas(
        seed: u64,
        brokers: usize,
        replicas: usize,
        configs: &[(&'static str, &'static str)],
        broker_configs: &[(&'static str, &'static str)],
    ) -> Self {
        let fixture = Self::idle(seed, brokers, replicas, configs, broker_configs);
        fixture.write(&fixture.tp);
        fixture
    }

    /// Like [`Self::with_replicas`], without a producer.
    pub fn idle(
        seed: u64,
        brokers: usize,
        replicas: usize,
        configs: &[(&'static str, &'static str)],
        broker_configs: &[(&'static str, &'static str)],
    ) -> Self {
        let all_configs = [
            ("remote.log.storage.system.enable", "true"),
            ("remote.log.storage.url", "s3://sakia-cold/tier"),
            ("remote.log.manager.task.interval.ms", "500"),
            ("remote.log.metadata.topic.num.partitions", "2"),
            ("remote.log.metadata.topic.replication.factor", "2"),
            ("remote.log.metrics.cost.attribution.enabled", "true"),
            ("log.retention.check.interval.ms", "500"),
        ];
        let retained = |(name, _): &&(&str, &str)| !broker_configs.iter().any(|(other, _)| other == name);
        let all_configs = all_configs.iter().filter(retained).chain(broker_configs);
        let all_configs = all_configs.map(|(name, value)| (*name, (*value).to_owned())).collect();
        let cluster = Cluster::started(seed, &ClusterSpec { brokers, configs: all_configs, ..ClusterSpec::default() });
        let usual = TIERED_TOPIC_CONFIGS.iter().filter(|(name, _)| !configs.iter().any(|(other, _)| other == name));
        let configs: Vec<(&'static str, &'static str)> = usual.chain(configs).copied().collect();
        let replicas = i16::try_from(replicas).expect("value fits the target type");
        cluster.create_topic("cold", 1, replicas, &configs);
        let tp = ("cold".to_owned(), 0);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        Self { cluster, history: History::new(), tp }
    }

    /// Starts a continuous producer on a partition.
    pub fn write(&self, tp: &TopicPartition) {
        self.start_producer(Workload { value_bytes: 100..400, ..Workload::steady(tp, "w0", Acks::All) });
    }

    pub fn start_producer(&self, workload: Workload) {
        self.cluster.spawn_producer(&self.history, workload);
    }

    /// Returns the leader's ListOffsets result for `timestamp`.
    pub fn offset(&self, timestamp: i64) -> i64 {
        self.offset_of(&self.tp, timestamp)
    }

    /// Like [`Self::offset`], for any partition.
    pub fn offset_of(&self, tp: &TopicPartition, timestamp: i64) -> i64 {
        checks::list_offsets(&self.cluster, std::slice::from_ref(tp), timestamp)[tp]
    }

    /// Returns the first batch of a new idempotent producer.
    pub fn idempotent_batch(&self) -> Bytes {
        self.cluster.with_client("again", async move |kafka| {
            let (id, epoch) = kafka.producer_id().await.expect("request should succeed");
            let id = ProducerId::new(id);
            let epoch = ProducerEpoch::new(epoch);
            let builder =
                BatchBuilder::new(Compression::None).producer(BatchProducer { id, epoch, base_sequence: Some(0) });
            producer::encode(builder, &[Bytes::from_static(b"again:0 value")])
        })
    }

    /// Produces a batch, retrying until it is acknowledged. Returns its base offset.
    pub fn send(&self, records: &Bytes) -> i64 {
        let records = records.clone();
        self.cluster.with_client("again", async move |kafka| kafka.send("cold", &records).await)
    }

    /// Waits until the leader's local log start offset exceeds `above`.
    pub fn wait_for_local_start(&self, above: i64) {
        for _ in 0..120 {
            if self.offset(EARLIEST_LOCAL) > above {
                return;
            }
            self.cluster.world.run_for(SECOND);
        }
        panic!(
            "the local log start offset did not pass {above}; tiered storage has {} objects",
            self.cluster.tiered_objects().len()
        );
    }

    /// Waits until 100 more records are acknowledged, which shows that the partition has a leader.
    pub fn wait_for_more(&self, seed: u64) {
        let acknowledged = || self.history.with(&self.tp, |partition| partition.acknowledged);
        let before = acknowledged();
        let progress = self.cluster.world.run_until(MINUTE, |_| acknowledged() > before + 100);
        progress.unwrap_or_else(|stalled| panic!("seed {seed}: no leader is accepting writes: {stalled}"));
    }

    /// Reads the whole log with a new consumer.
    pub fn read_all(&self, source: FetchSource) {
        self.read_as("reader", source);
    }

    fn read_as(&self, client: &str, source: FetchSource) {
        let start = self.offset(EARLIEST);
        let end = self.offset(LATEST);
        let kafka = KafkaClient::new(client, &self.cluster.hosts());
        let consumer = Consumer::new(kafka, self.history.clone(), &self.tp, source);
        consumer.position.set(start);
        // If retention has already deleted records, it may delete more during the read.
        consumer.may_skip.set(start > 0);
        let reading = self.cluster.world.spawn_client(&self.cluster.client_machine, consumer.clone().run());
        let reached = self.cluster.world.run_until(MINUTE, |_| consumer.position.get() >= end);
        if let Err(stalled) = reached {
            panic!("{} is stuck at offset {} of {start}..{end}: {stalled}", consumer.name(), consumer.position.get());
        }
        drop(reading);
    }

    pub fn alter(&self, name: &'static str, value: &'static str) {
        self.change_config(name, Some(value));
    }

    /// Sets a topic config, or deletes it if `value` is `None`.
    pub fn change_config(&self, name: &'static str, value: Option<&'static str>) {
        let topic = self.tp.0.clone();
        self.cluster.with_client("altering", async move |kafka| kafka.change_topic_config(&topic, name, value).await);
    }

    pub fn delete_topic(&self) {
        self.cluster.delete_topic("cold");
    }

    /// Waits until tiered storage is empty.
    pub fn wait_until_empty(&self) {
        let gone = self.cluster.world.run_until(3 * MINUTE, |_| self.cluster.tiered_objects().is_empty());
        gone.unwrap_or_else(|_| panic!("objects remain in tiered storage: {:?}", self.cluster.tiered_objects()));
    }

    /// Waits until tiered storage has received `count` more PUT, LIST or DELETE requests.
    fn wait_for_requests(&self, count: u64) {
        let sent = || {
            let ledger = self.cluster.tier.ledger();
            [Verb::Put, Verb::List, Verb::Delete].map(|verb| ledger.attempts(verb)).iter().sum::<u64>()
        };
        let next = sent() + count;
        self.cluster
            .world
            .run_until(MINUTE, |_| sent() >= next)
            .expect("segments should be copied and deleted continuously");
    }

    /// Waits until a leader of the metadata topic appends another event, which need not be committed yet.
    pub fn wait_for_event(&self) {
        let written = || self.cluster.metric("kafka_server_brokertopicmetrics_messagesin_total", TIER_METADATA_TOPIC);
        let before = written();
        for _ in 0..20_000 {
            if written() > before {
                return;
            }
            self.cluster.world.run_for(Duration::from_millis(1));
        }
        panic!("no remote segment metadata event was written");
    }

    /// Returns the events in each partition of the metadata topic.
    pub fn events(&self) -> Vec<Vec<RemoteLogEvent>> {
        let logs = self.cluster.with_client("auditor", async move |kafka| kafka.records(TIER_METADATA_TOPIC).await);
        let event = |(_, value): (_, Vec<u8>)| decode(&value.into()).expect("metadata event should be valid").1;
        logs.into_iter().map(|log| log.into_iter().map(event).collect()).collect()
    }

    /// Asserts that readable remote segments never overlapped at any point in the event history.
    pub fn assert_no_overlaps(&self) {
        let events = self.events();
        assert!(events.iter().any(|log| !log.is_empty()), "a segment should have been tiered");
        for log in events {
            let mut index = SegmentCatalog::default();
            for (event, at) in log.into_iter().zip(0..) {
                index.apply(Offset::new(at), &event, Duration::ZERO);
                let segments: Vec<_> = index.readable().map(|tiered| &tiered.metadata).collect();
                let overlap = segments.windows(2).find(|pair| pair[0].next > pair[1].base);
                assert!(overlap.is_none(), "after event {at}: {overlap:?}");
            }
        }
    }

    /// Asserts that tiered storage holds only complete segments, and that their number and size match the leader's
    /// metrics.
    pub fn assert_store_matches_metadata(&self) {
        let mut segments: BTreeMap<String, (Vec<String>, u64)> = BTreeMap::new();
        for key in self.cluster.tiered_objects() {
            let (segment, object) = key.as_str().rsplit_once('/').expect("key should contain a segment prefix");
            let (objects, bytes) = segments.entry(segment.to_owned()).or_default();
            if object != "contents" {
                let length = self.cluster.tier.object(&key).map_or(0, |object| object.len());
                *bytes += u64::from_usize(length);
            }
            objects.push(object.to_owned());
        }
        for (segment, (objects, _)) in &segments {
            let numbers = (0..objects.len() - 1).map(|number| format!("{number:06}"));
            let whole: Vec<String> = numbers.chain(["contents".to_owned()]).collect();
            assert_eq!(*objects, whole, "{segment}");
        }
        let known =
            |name: &str| self.cluster.metric(&format!("kafka_server_brokertopicmetrics_remotelog{name}"), "cold");
        assert_eq!(u64::from_usize(segments.len()), known("metadatacount"));
        assert_eq!(segments.values().map(|(_, bytes)| bytes).sum::<u64>(), known("sizebytes"));
    }

    /// Stops the producer and asserts that every acknowledged record is readable.
    pub fn finish(&mut self) {
        self.cluster.heal();
        self.cluster.stop_clients(&self.history);
        checks::wait_full_isr(&self.cluster, std::slice::from_ref(&self.tp));
        self.read_all(FetchSource::Leader);
        let start = self.offset(EARLIEST);
        let end = self.offset(LATEST);
        self.history.with(&self.tp, |partition| {
            let lost = (start..end).find(|offset| !partition.committed.contains_key(offset));
            assert_eq!(lost, None, "every offset should have been read or acknowledged");
            let above = partition.committed.keys().next_back();
            assert!(above.is_none_or(|last| *last < end), "an acknowledged record was lost");
        });
    }
}

#[test]
fn whole_log_is_readable_while_segments_are_tiered() {
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::new(seed, 2, &[]);
        fixture.wait_for_local_start(100);
        assert_eq!(fixture.offset(EARLIEST), 0, "seed {seed}: no records should be deleted");
        let local = fixture.offset(EARLIEST_LOCAL);
        let tiered = fixture.offset(LATEST_TIERED);
        assert!(
            tiered >= local - 1,
            "seed {seed}: the local log starts at {local}, but tiered storage ends at {tiered}"
        );
        assert!(
            fixture.offset(EARLIEST_PENDING_UPLOAD) > tiered,
            "seed {seed}: the next upload should follow the last tiered offset"
        );
        fixture.read_all(FetchSource::Leader);
        fixture.read_all(FetchSource::Follower);
        fixture.finish();
    }
}

#[test]
fn new_leader_serves_segments_tiered_by_earlier_leaders() {
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::new(seed, 3, &[]);
        for round in 1..=3 {
            fixture.wait_for_local_start(round * 200);
            let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
            fixture.cluster.crash_broker(leader, Crash::Kill);
            fixture.cluster.world.run_for(3 * SECOND);
            fixture.read_all(FetchSource::Leader);
            fixture.cluster.start_broker(leader);
            checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        }
        fixture.finish();
    }
}

#[test]
fn tiered_offsets_are_unavailable_until_metadata_is_loaded() {
    let mut fixture = Fixture::with_replicas(1, 2, 1, &[], &[]);
    fixture.wait_for_local_start(100);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.world.run_for(3 * SECOND);
    let specials = [LATEST_TIERED, EARLIEST_PENDING_UPLOAD];
    let before = specials.map(|special| fixture.offset(special));
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    // Without eligible leader replicas, only the broker that dies last may lead the metadata topic.
    fixture.cluster.alter_topic(TIER_METADATA_TOPIC, "min.insync.replicas", "1");
    for broker in [leader, 1 - leader] {
        fixture.cluster.crash_broker(broker, Crash::Kill);
        fixture.cluster.world.run_for(3 * SECOND);
    }
    fixture.cluster.start_broker(leader);
    assert!(fixture.offset(EARLIEST_LOCAL) > 100, "the leader should know its local log start offset");
    for special in specials {
        let kafka = KafkaClient::new("early", &[fixture.cluster.brokers[leader].machine.name()]);
        let request = async move { kafka.offset("cold", 0, special).await };
        let response = fixture.cluster.run_client(MINUTE, request).expect("request should complete");
        assert!(matches!(response, Err(ClientError::Code(ErrorCode::OffsetNotAvailable))), "{special}: {response:?}");
    }
    fixture.cluster.start_broker(1 - leader);
    assert_eq!(specials.map(|special| fixture.offset(special)), before);
}

#[test]
fn follower_behind_local_log_start_resumes_after_tiered_offsets_and_can_lead() {
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::with_spare_broker(seed);
        let (leader, follower) = fixture.leader_and_follower();
        fixture.cluster.crash_broker(follower, Crash::Kill);
        fixture.cluster.world.run_for(2 * SECOND);
        let end = fixture.offset(LATEST);
        fixture.wait_for_local_start(end + 100);
        fixture.cluster.start_broker(follower);
        checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        let counted = |what| format!("kafka_server_brokertopicmetrics_buildremotelogauxstate{what}_total");
        assert!(
            fixture.cluster.metric(&counted("requests"), "cold") > 0,
            "seed {seed}: the follower should build its state from tiered storage"
        );
        assert_eq!(
            fixture.cluster.metric(&counted("errors"), "cold"),
            0,
            "seed {seed}: building the state should not fail"
        );
        fixture.cluster.crash_broker(leader, Crash::Kill);
        fixture.cluster.world.run_for(3 * SECOND);
        assert_eq!(fixture.offset(EARLIEST), 0, "seed {seed}: the log start offset should not change");
        fixture.read_all(FetchSource::Leader);
        fixture.finish();
    }
}

/// An object to which access is denied is not treated as missing. Otherwise the follower
/// would continue without its leader epochs and producer state.
#[test]
#[ignore = "slow"]
fn follower_retries_denied_access_to_tiered_storage() {
    let mut fixture = Fixture::with_spare_broker(4);
    let (_, follower) = fixture.leader_and_follower();
    fixture.cluster.crash_broker(follower, Crash::Kill);
    fixture.cluster.world.run_for(2 * SECOND);
    fixture.wait_for_local_start(fixture.offset(LATEST) + 100);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Denied);
    fixture.cluster.start_broker(follower);
    fixture.cluster.world.run_for(15 * SECOND);
    assert!(
        !checks::all_in_sync(&fixture.cluster, std::slice::from_ref(&fixture.tp)),
        "the follower cannot be in sync without the remote state"
    );
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Up);
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    let counted = |what| format!("kafka_server_brokertopicmetrics_buildremotelogauxstate{what}_total");
    assert!(
        fixture.cluster.metric(&counted("requests"), "cold") > 0,
        "the follower should build its state from tiered storage"
    );
    assert_eq!(fixture.cluster.metric(&counted("errors"), "cold"), 0, "building the state should not fail");
    fixture.finish();
}

/// The original batch is older than everything that the new leader has replicated.
#[test]
fn retry_of_tiered_batch_to_new_leader_is_deduplicated() {
    let mut fixture = Fixture::with_spare_broker(1);
    let records = fixture.idempotent_batch();
    let retained = fixture.send(&records);
    let (leader, follower) = fixture.leader_and_follower();
    fixture.cluster.crash_broker(follower, Crash::Kill);
    fixture.cluster.world.run_for(2 * SECOND);
    fixture.wait_for_local_start(fixture.offset(LATEST) + 100);
    fixture.cluster.start_broker(follower);
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    assert!(fixture.cluster.metric("kafka_server_brokertopicmetrics_buildremotelogauxstaterequests_total", "cold") > 0);
    fixture.cluster.crash_broker(leader, Crash::Kill);
    fixture.wait_for_more(1);
    assert!(fixture.offset(EARLIEST_LOCAL) > retained, "the new leader should not have the original batch locally");
    assert_eq!(fixture.send(&records), retained);
}

#[test]
fn retention_counts_both_tiers_and_topic_deletion_removes_remote_segments() {
    let fixture = Fixture::new(1, 2, &[("retention.bytes", "200000")]);
    fixture.wait_for_local_start(100);
    for _ in 0..60 {
        if fixture.offset(EARLIEST) > 0 {
            break;
        }
        fixture.cluster.world.run_for(SECOND);
    }
    let kept = |fixture: &Fixture| -> usize {
        let keys = fixture.cluster.tiered_objects();
        keys.iter().filter_map(|key| fixture.cluster.tier.object(key)).map(|object| object.len()).sum()
    };
    fixture.cluster.world.run_for(10 * SECOND);
    let start = fixture.offset(EARLIEST);
    let stored = kept(&fixture);
    assert!(start > 0, "retention should have deleted segments");
    assert!((120_000..260_000).contains(&stored), "{stored} bytes are kept");
    fixture.read_all(FetchSource::Leader);
    let first = fixture.offset(0);
    assert!(
        (start..=fixture.offset(EARLIEST)).contains(&first),
        "timestamp 0 should resolve to the log start offset, not {first}"
    );
    fixture.cluster.stop_clients(&fixture.history);
    assert!(
        fixture.offset(MAX_TIMESTAMP) >= fixture.offset(EARLIEST_LOCAL),
        "the largest timestamp should be in the local log"
    );
    fixture.delete_topic();
    fixture.wait_until_empty();
    fixture.cluster.world.run_for(SECOND);
    let deletion = |event| match event {
        RemoteLogEvent::PartitionDeleted { state, .. } => Some(state),
        RemoteLogEvent::SegmentAdded(_) | RemoteLogEvent::SegmentUpdated(_) => None,
    };
    let deletions: Vec<PartitionDeleteState> = fixture.events().into_iter().flatten().filter_map(deletion).collect();
    let in_order =
        [PartitionDeleteState::DeleteMarked, PartitionDeleteState::DeleteStarted, PartitionDeleteState::DeleteFinished];
    assert_eq!(deletions, in_order);
}

#[test]
fn segments_of_topic_deleted_without_leader_are_removed_by_another_broker() {
    let mut fixture = Fixture::with_replicas(1, 3, 1, &[], &[]);
    fixture.wait_for_local_start(100);
    fixture.cluster.stop_clients(&fixture.history);
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    fixture.cluster.crash_broker(leader, Crash::Kill);
    fixture.delete_topic();
    fixture.cluster.start_broker(leader);
    fixture.wait_until_empty();
    fixture.cluster.world.run_for(SECOND);
    for node in &fixture.cluster.brokers {
        let left = node
            .machine
            .disk()
            .list_dir(format!("{LOG_DIR}/remote-log-index-cache"))
            .expect("index cache should exist");
        assert!(left.is_empty(), "broker {} still caches segment indexes: {left:?}", node.id);
    }
}

#[test]
fn local_timestamp_lookup_is_not_blocked_by_remote_lookups() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(300);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Down);
    fixture.cluster.world.run_for(SECOND);
    let request = async { wall_clock_ms() };
    let recent_ms = fixture.cluster.run_client(SECOND, request).expect("task should complete immediately");
    fixture.cluster.world.run_for(SECOND);
    fixture.cluster.stop_clients(&fixture.history);
    for number in 0..8 {
        let kafka = KafkaClient::new(&format!("old-{number}"), &fixture.cluster.hosts());
        let request = async move { kafka.offset("cold", 0, 0).await };
        fixture.cluster.world.spawn_client(&fixture.cluster.client_machine, request);
    }
    fixture.cluster.world.run_for(SECOND);
    let started_at = fixture.cluster.world.now();
    let local_start = fixture.offset(EARLIEST_LOCAL);
    for time in [recent_ms, MAX_TIMESTAMP] {
        assert!(fixture.offset(time) > local_start, "timestamp {time} should resolve in the local log");
    }
    let elapsed = fixture.cluster.world.now() - started_at;
    assert!(elapsed < SECOND, "{elapsed:?}");
}

#[test]
fn cost_attribution_matches_object_store_requests() {
    let mut fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(300);
    let before = fixture.cluster.tier.ledger();
    let of = |name: &str, label: &str| fixture.cluster.metric(name, label);
    fixture.cluster.tier.change_faults(|faults| faults.slow_downs_per_mille = 300);
    fixture.read_as("billing", FetchSource::Leader);
    fixture.read_as("search", FetchSource::Follower);
    fixture.cluster.tier.change_faults(|faults| faults.slow_downs_per_mille = 0);
    // Let prefetches complete.
    fixture.cluster.world.run_for(3 * SECOND);
    let read = fixture.cluster.tier.ledger().since(&before);
    let requests = "kafka_server_remote_fetch_requests_total";
    let bytes = "kafka_server_remote_fetch_bytes_total";
    let errors = "kafka_server_remote_fetch_errors_total";
    let billing = "client_id=\"billing\"";
    let search = "client_id=\"search\"";
    assert!(of(requests, billing) > 0 && of(requests, search) > 0, "both clients should be charged");
    assert_eq!(of(requests, ""), read.attempts(Verb::Get), "all requests should be counted, including failed ones");
    assert_eq!(of(bytes, ""), read.received_bytes, "only received bytes should be counted");
    assert_eq!(of(errors, ""), read.of(Verb::Get, StatusClass::ServerError));
    assert!(of(errors, "throttled") > 0, "some requests should have been throttled");
    assert_eq!(of("kafka_server_brokertopicmetrics_remotefetchbytes_total", "cold"), of(bytes, ""));
    fixture.finish();
}

#[test]
fn first_reader_is_charged_and_cached_reads_are_free() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(300);
    fixture.cluster.stop_clients(&fixture.history);
    // Wait until no more local segments are deleted.
    fixture.cluster.world.run_for(5 * SECOND);
    let before = fixture.cluster.tier.ledger();
    fixture.read_as("first", FetchSource::Leader);
    fixture.read_as("second", FetchSource::Leader);
    let ledger = fixture.cluster.tier.ledger().since(&before);
    for (name, billed) in [("requests", ledger.attempts(Verb::Get)), ("bytes", ledger.received_bytes)] {
        let of = |label: &str| fixture.cluster.metric(&format!("kafka_server_remote_fetch_{name}_total"), label);
        assert!(billed > 0, "tiered storage should have been read");
        assert_eq!([of("client_id=\"first\""), of("client_id=\"second\""), of("")], [billed, 0, billed], "{name}");
    }
}

#[test]
fn timestamp_lookup_is_charged_to_client_and_follower_bootstrap_to_broker() {
    let mut fixture = Fixture::with_spare_broker(1);
    let (_, follower) = fixture.leader_and_follower();
    fixture.cluster.crash_broker(follower, Crash::Kill);
    fixture.cluster.world.run_for(2 * SECOND);
    let end = fixture.offset(LATEST);
    fixture.wait_for_local_start(end + 100);
    let before = fixture.cluster.tier.ledger();
    fixture.cluster.start_broker(follower);
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    assert_eq!(fixture.offset(0), 0);
    fixture.cluster.world.run_for(3 * SECOND);
    let read = fixture.cluster.tier.ledger().since(&before);
    // The restarted broker also reads one byte of the store's ownership marker.
    let gets = read.attempts(Verb::Get) - 1;
    let received_bytes = read.received_bytes - 1;
    let of = |name: &str, label: &str| fixture.cluster.metric(&format!("kafka_server_{name}_total"), label);
    let searches = "client_id=\"ends\"";
    let bootstraps = "client_id=\"__broker__\"";
    assert_eq!(of("remote_fetch_requests", searches), 2, "expected one GET for the index and one for the first part");
    assert!(of("remote_fetch_requests", bootstraps) > 0);
    assert_eq!(of("remote_fetch_requests", ""), gets);
    assert_eq!(of("remote_fetch_bytes", ""), received_bytes);
    assert_eq!(of("brokertopicmetrics_remotefetchrequests", "cold"), gets);
    fixture.finish();
}

#[test]
fn objects_that_the_metadata_does_not_mention_are_kept_at_any_age() {
    let mut fixture = Fixture::new(1, 2, &[("retention.ms", "-1")]);
    fixture.wait_for_local_start(100);
    let of_segment = fixture.cluster.tiered_objects().into_iter().next().expect("a segment should have been tiered");
    let (partition, _) = of_segment.as_str().rsplit_once("/0/").expect("key should contain the partition");
    let id = sakia_protocol::ids::Uuid::from_bytes([5; 16]);
    let late = ObjectKey::new(&format!("{partition}/0/{:020}-{id}/000001", 7));
    let (cluster, _) = partition.rsplit_once('/').expect("key should contain the cluster prefix");
    let gone = ObjectKey::new(&format!("{cluster}/{id}/0/{:020}-{id}/000001", 7));
    let store = fixture.cluster.tier.clone();
    let keys = [late.clone(), gone.clone()];
    let putting = async move { keys.iter().for_each(|key| store.overwrite(key, Bytes::from_static(b"left"))) };
    fixture.cluster.run_client(MINUTE, putting).expect("task should complete immediately");
    let orphans_exist = |fixture: &Fixture| [&late, &gone].map(|key| fixture.cluster.tier.object(key).is_some());
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.advance_clocks(Duration::from_hours(30 * 24));
    for broker in 0..2 {
        fixture.cluster.crash_broker(broker, Crash::Kill);
        fixture.cluster.world.run_for(3 * SECOND);
        fixture.cluster.start_broker(broker);
        checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    }
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(orphans_exist(&fixture), [true, true]);
    [&late, &gone].into_iter().for_each(|key| fixture.cluster.tier.remove(key));
    fixture.finish();
}

#[test]
fn throttled_store_receives_each_segment_once() {
    let mut fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    let counted =
        |what: &str| fixture.cluster.metric(&format!("kafka_server_brokertopicmetrics_remotecopy{what}_total"), "cold");
    let before = [counted("requests"), counted("errors")];
    fixture.cluster.tier.change_faults(|faults| faults.slow_downs_per_mille = 300);
    fixture.cluster.world.run_for(20 * SECOND);
    fixture.cluster.tier.change_faults(|faults| faults.slow_downs_per_mille = 0);
    let copied = counted("requests") - before[0];
    assert!(copied > 10, "only {copied} segment copies were started");
    assert_eq!(counted("errors"), before[1]);
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn failed_copy_keeps_local_segment_and_is_logged_and_retried() {
    let mut fixture = Fixture::new(2, 2, &[]);
    fixture.wait_for_local_start(100);
    let of = |fixture: &Fixture, what: &str| {
        fixture.cluster.metric(&format!("kafka_server_brokertopicmetrics_remotecopy{what}"), "cold")
    };
    let errors = of(&fixture, "errors_total");
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Down);
    // A copy times out after 30 seconds.
    let messages = trace::capture_warnings(|| fixture.cluster.world.run_for(70 * SECOND));
    assert!(of(&fixture, "errors_total") > errors + 1, "failed copies should be retried");
    let reports = messages.iter().filter(|(_, line)| line.contains("tiered storage is unavailable")).count();
    assert_eq!(reports, 2, "each broker should report the outage once: {messages:?}");
    assert!(of(&fixture, "lagsegments") > 10, "the copy lag should grow");
    let local = fixture.offset(EARLIEST_LOCAL);
    let tiered = fixture.offset(LATEST_TIERED);
    assert!(local <= tiered + 1, "the local log starts at {local}, but tiered storage ends at {tiered}");
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Up);
    fixture.wait_for_local_start(fixture.offset(LATEST));
    fixture.cluster.stop_clients(&fixture.history);
    fixture
        .cluster
        .world
        .run_until(MINUTE, |_| of(&fixture, "lagsegments") == 0)
        .expect("all segments should be copied");
    fixture.finish();
}

/// A copy takes three object store requests and a deletion two, and each writes two metadata events. This test
/// repeatedly kills the leader between them under load. `tier_steps` covers each step in isolation.
#[test]
#[ignore = "slow"]
fn interrupted_copies_and_deletions_leave_no_gaps_overlaps_or_orphans() {
    for seed in sample_seeds(1..=2) {
        let mut fixture = Fixture::new(seed, 2, &[("retention.bytes", "100000")]);
        fixture.wait_for_local_start(100);
        for (requests, events) in (1..=5).flat_map(|requests| (0..=2).map(move |events| (requests, events))) {
            let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
            fixture.wait_for_requests(requests);
            (0..events).for_each(|_| fixture.wait_for_event());
            fixture.cluster.crash_broker(leader, Crash::Kill);
            fixture.cluster.world.run_for(SECOND);
            fixture.cluster.start_broker(leader);
            checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        }
        fixture.finish();
        assert!(fixture.offset(EARLIEST) > 0, "seed {seed}: retention should have deleted segments");
        // Abandoned copies are cleaned up after a minute.
        fixture.cluster.world.run_for(2 * MINUTE);
        fixture.assert_store_matches_metadata();
        fixture.assert_no_overlaps();
        fixture.read_all(FetchSource::Leader);
    }
}

/// Without verification, a truncated part would be noticed only by a reader, after the local segment is gone.
#[test]
#[ignore = "slow"]
fn copy_with_truncated_part_is_discarded() {
    let mut fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    let known = fixture.cluster.tiered_objects();
    let begun = |fixture: &Fixture| {
        let is_new = |key: &ObjectKey| key.as_str().ends_with("/000000") && !known.contains(key);
        fixture.cluster.tiered_objects().into_iter().find(is_new)
    };
    fixture.cluster.world.run_until(MINUTE, |_| begun(&fixture).is_some()).expect("another segment should be copied");
    let part = begun(&fixture).expect("file or object should exist");
    let bytes = fixture.cluster.tier.object(&part).expect("file or object should exist");
    let tier = fixture.cluster.tier.clone();
    let shorter = bytes.slice(..bytes.len() - 1);
    let truncated = part.clone();
    let corrupting = async move { tier.overwrite(&part, shorter) };
    fixture.cluster.run_client(SECOND, corrupting).expect("task should complete immediately");
    let ended = fixture.cluster.world.run_until(3 * MINUTE, |_| !fixture.cluster.tiered_objects().contains(&truncated));
    ended.expect("the failed copy should be deleted");
    fixture.wait_for_local_start(fixture.offset(LATEST));
    fixture.read_all(FetchSource::Leader);
    fixture.finish();
}

#[test]
fn copy_lag_delays_the_copy_until_its_size_or_age_is_reached() {
    for (name, value) in [("remote.copy.lag.bytes", "20000"), ("remote.copy.lag.ms", "2000")] {
        let mut fixture = Fixture::new(1, 2, &[("local.retention.bytes", "-2"), ("remote.copy.lag.ms", "3600000")]);
        // Each round writes at least 10 KB, so several segments are closed.
        for _ in 0..8 {
            fixture.wait_for_more(1);
        }
        fixture.cluster.world.run_for(5 * SECOND);
        assert!(fixture.cluster.tiered_objects().is_empty(), "a segment was copied before its lag had passed");
        assert_eq!(fixture.cluster.metric("kafka_server_brokertopicmetrics_remotecopylagsegments", ""), 0);
        fixture.alter(name, value);
        let copied = fixture.cluster.world.run_until(MINUTE, |_| !fixture.cluster.tiered_objects().is_empty());
        copied.unwrap_or_else(|stalled| panic!("nothing was copied with {name}={value}: {stalled}"));
        fixture.finish();
    }
}

#[test]
fn tiered_storage_can_be_disabled_and_enabled_again() {
    let mut fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    fixture.alter("remote.log.delete.on.disable", "true");
    fixture.alter("remote.storage.enable", "false");
    fixture.wait_until_empty();
    let start = fixture.offset(EARLIEST);
    assert!(
        start > 100 && start == fixture.offset(EARLIEST_LOCAL),
        "the log start offset {start} should equal the local log start offset"
    );
    assert_eq!((fixture.offset(LATEST_TIERED), fixture.offset(EARLIEST_PENDING_UPLOAD)), (-1, -1));
    fixture.read_all(FetchSource::Leader);
    fixture.read_all(FetchSource::Follower);
    fixture.alter("remote.storage.enable", "true");
    fixture.wait_for_local_start(fixture.offset(LATEST));
    assert_eq!(fixture.offset(EARLIEST), start, "records should be tiered again instead of deleted");
    fixture.finish();
}

#[test]
fn copy_disable_keeps_remote_segments_readable_until_retention() {
    let mut fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    fixture.alter("local.retention.bytes", "-2");
    fixture.alter("remote.log.copy.disable", "true");
    fixture.cluster.world.run_for(2 * SECOND);
    let tiered = fixture.offset(LATEST_TIERED);
    let copied = fixture.cluster.tier.ledger().attempts(Verb::Put);
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!((fixture.offset(LATEST_TIERED), fixture.cluster.tier.ledger().attempts(Verb::Put)), (tiered, copied));
    let lag = fixture.cluster.metric("kafka_server_brokertopicmetrics_remotecopylagsegments", "cold");
    assert_eq!(lag, 0, "no copy lag should be reported while copying is disabled");
    assert_eq!(fixture.offset(EARLIEST), 0);
    fixture.read_all(FetchSource::Leader);
    fixture.alter("retention.bytes", "60000");
    fixture.wait_until_empty();
    assert!(fixture.offset(EARLIEST) > tiered, "the log should start in the local tier");
    fixture.finish();
}

/// No append arrives that would roll the active segment.
#[test]
fn idle_topic_is_tiered_and_expires() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.world.run_for(SECOND);
    let end = fixture.offset(LATEST);
    let largest = fixture.offset(MAX_TIMESTAMP);
    fixture.alter("local.retention.ms", "5000");
    fixture.wait_for_local_start(end - 1);
    assert_eq!((fixture.offset(EARLIEST), fixture.offset(LATEST_TIERED)), (0, end - 1));
    assert_eq!(fixture.offset(MAX_TIMESTAMP), largest, "the largest timestamp should be found in tiered storage");
    fixture.read_all(FetchSource::Leader);
    fixture.read_all(FetchSource::Follower);
    fixture.alter("retention.ms", "10000");
    fixture.wait_until_empty();
    assert_eq!(fixture.offset(EARLIEST), end);
}

#[test]
fn copying_resumes_after_segments_deleted_while_it_was_disabled() {
    let mut fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    fixture.alter("local.retention.bytes", "-2");
    fixture.alter("remote.log.copy.disable", "true");
    fixture.cluster.world.run_for(10 * SECOND);
    let tiered = fixture.offset(LATEST_TIERED);
    // With this disk latency, deleting the files takes 30 seconds.
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    fixture.cluster.brokers[leader].machine.disk().slow(SECOND / 5);
    fixture.alter("retention.bytes", "60000");
    fixture.wait_for_local_start(tiered + 1);
    fixture.alter("retention.bytes", "-1");
    fixture.alter("remote.log.copy.disable", "false");
    fixture.cluster.world.run_for(2 * SECOND);
    let start = fixture.offset(EARLIEST);
    assert!(start > tiered + 1, "offsets from {start} to {} are in neither tier", fixture.offset(EARLIEST_LOCAL));
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn copies_and_reads_respect_quotas() {
    let configs = [
        ("remote.log.manager.copy.max.bytes.per.second", "10000"),
        ("remote.log.manager.copy.quota.window.num", "1"),
        ("remote.log.manager.fetch.max.bytes.per.second", "20000"),
        ("remote.log.manager.fetch.quota.window.num", "1"),
    ];
    let mut fixture = Fixture::with(1, 2, &[], &configs);
    fixture.wait_for_local_start(200);
    let started_at = fixture.cluster.world.now();
    let before = fixture.cluster.tier.ledger();
    fixture.cluster.world.run_for(20 * SECOND);
    let sent = fixture.cluster.tier.ledger().since(&before).sent_bytes;
    // One part may exceed the quota.
    assert!((50_000..=230_000).contains(&sent), "{sent} bytes were copied in 20 seconds");
    let before = fixture.cluster.tier.ledger();
    fixture.read_all(FetchSource::Leader);
    let read = fixture.cluster.tier.ledger().since(&before).received_bytes;
    let elapsed = fixture.cluster.world.now() - started_at - 20 * SECOND;
    let expected = Duration::from_millis(read / 20).saturating_sub(3 * SECOND);
    assert!(elapsed >= expected, "{read} bytes were read in {elapsed:?}");
    for what in ["copy", "fetch"] {
        let longest =
            fixture.cluster.metric(&format!("kafka_server_remotelogmanager_remote_{what}_throttle_time_max"), "");
        assert!((1..20_000).contains(&longest), "{what}: {longest} ms");
    }
    let expired = fixture.cluster.metric("kafka_server_delayedremotefetchmetrics_expires_total", "");
    assert!(expired > 0, "throttled fetches should time out");
    fixture.finish();
}

#[test]
fn raising_the_copy_quota_dynamically_ends_the_throttling_at_once() {
    const KEY: &str = "remote.log.manager.copy.max.bytes.per.second";
    let mut fixture = Fixture::with(1, 2, &[], &[]);
    fixture.wait_for_local_start(100);
    let copied_with = |bytes_per_second| {
        crate::tests::admin::dynamic_config::set_default(&fixture.cluster, KEY, bytes_per_second);
        fixture.cluster.world.run_for(3 * SECOND);
        let before = fixture.cluster.tier.ledger();
        fixture.cluster.world.run_for(3 * SECOND);
        fixture.cluster.tier.ledger().since(&before).sent_bytes
    };
    assert_eq!(copied_with("1"), 0);
    assert!(copied_with("100000000") > 0);
    fixture.finish();
}

/// The copy quota ensures that a segment is always waiting to be copied.
#[test]
#[ignore = "slow"]
fn retention_runs_despite_copy_backlog() {
    let configs =
        [("remote.log.manager.copy.max.bytes.per.second", "5000"), ("remote.log.manager.copy.quota.window.num", "1")];
    let mut fixture = Fixture::with(1, 2, &[], &configs);
    fixture.wait_for_local_start(100);
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(fixture.offset(EARLIEST), 0);
    fixture.alter("retention.bytes", "60000");
    // Copying a segment takes four seconds.
    fixture.cluster.world.run_for(20 * SECOND);
    assert!(fixture.offset(EARLIEST) > 100, "the log starts at {}", fixture.offset(EARLIEST));
    fixture.finish();
}

/// R21, R22: The topic uses object acks, its old WAL objects are deleted, and no running broker has the log.
#[test]
fn empty_broker_leads_from_tiered_storage_and_remaining_wal() {
    let configs = [("remote.wal.object.move.after.ms", "5000"), ("remote.wal.retention.ms", "2000")];
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::with_replicas(seed, 3, 1, &[("remote.wal.ack", "object")], &configs);
        fixture.wait_for_local_start(300);
        fixture.cluster.world.run_for(10 * SECOND);
        let written = fixture.cluster.metric("sakia_wal_objects_total", "");
        let kept = count_sequenced_objects(&fixture.cluster);
        assert!(u64::from_usize(kept) * 2 < written, "seed {seed}: {kept} of {written} objects are left");
        let gone = checks::leader_of(&fixture.cluster, &fixture.tp);
        fixture.cluster.crash_broker(gone, Crash::PowerLoss);
        fixture.wait_for_more(seed);
        assert_ne!(checks::leader_of(&fixture.cluster, &fixture.tp), gone);
        assert_eq!(fixture.offset(EARLIEST), 0, "seed {seed}: the log start offset should not change");
        assert!(fixture.offset(EARLIEST_LOCAL) > 300, "seed {seed}: tiered records should not be backfilled");
        fixture.read_all(FetchSource::Leader);
        fixture.finish();
    }
}

/// R22: WAL objects are deleted in order, and the quiet topic's segment would otherwise stay open for a week.
#[test]
fn quiet_topic_does_not_block_wal_collection_of_busy_topic() {
    // Each segment waits for two replicated metadata events, so tiering keeps up only if segments are large enough.
    let configs = [("remote.wal.ack", "object"), ("internal.segment.bytes", "60000")];
    let fixture = Fixture::with_replicas(1, 2, 1, &configs, &[("remote.wal.retention.ms", "2000")]);
    let busy_leader = fixture.cluster.brokers[checks::leader_of(&fixture.cluster, &fixture.tp)].id;
    fixture.cluster.with_client("quiet", async move |kafka| {
        // Both topics must write to the same broker's WAL stream, and placement is random.
        loop {
            kafka.create_topic("quiet", 1, 1, &[("remote.storage.enable", "true"), ("remote.wal.ack", "object")]).await;
            if kafka.topic("quiet").is_some_and(|topic| topic.partitions[0].leader == Some(busy_leader)) {
                break;
            }
            kafka.delete_topic("quiet").await;
            sleep(SECOND).await;
        }
        let mut batch = BatchBuilder::new(Compression::None);
        // A timestamp in the future must not delay the roll either.
        batch.push(NewRecord {
            timestamp_ms: wall_clock_ms() + 3_000_000,
            value: Some(b"one"),
            ..NewRecord::default()
        });
        kafka.send("quiet", batch.build().bytes()).await
    });
    fixture.cluster.world.run_for(30 * SECOND);
    let written = fixture.cluster.metric("sakia_wal_objects_total", "");
    let kept = count_sequenced_objects(&fixture.cluster);
    assert!(u64::from_usize(kept) * 3 < written, "{kept} of {written} objects are left");
    assert_eq!(
        fixture.offset_of(&("quiet".to_owned(), 0), LATEST_TIERED),
        0,
        "the quiet topic's record should be tiered"
    );
}

/// R17, R22: With object acks any replica may lead, even one that was down until the WAL objects it needs were deleted.
#[test]
#[ignore = "slow"]
fn long_offline_replica_leads_from_tiered_storage() {
    let configs = [("remote.wal.retention.ms", "2000"), ("remote.log.metadata.topic.replication.factor", "3")];
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::with_replicas(seed, 3, 2, &[("remote.wal.ack", "object")], &configs);
        for _ in 0..2 {
            let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
            let offline = checks::assigned(&fixture.cluster, &fixture.tp).into_iter().map(|node| node.id);
            let offline = offline.filter(|id| *id != fixture.cluster.brokers[leader].id).collect::<Vec<_>>()[0];
            let offline = fixture
                .cluster
                .brokers
                .iter()
                .position(|node| node.id == offline)
                .expect("broker should belong to the cluster");
            fixture.cluster.crash_broker(offline, Crash::Kill);
            let end = fixture.offset(LATEST);
            fixture.wait_for_local_start(end + 100);
            fixture.cluster.world.run_for(10 * SECOND);
            fixture.cluster.crash_broker(leader, Crash::Kill);
            fixture.cluster.start_broker(offline);
            fixture.wait_for_more(seed);
            assert_eq!(checks::leader_of(&fixture.cluster, &fixture.tp), offline, "seed {seed}");
            assert_eq!(fixture.offset(EARLIEST), 0, "seed {seed}: the log start offset should not change");
            assert!(fixture.offset(EARLIEST_LOCAL) > end, "seed {seed}: tiered records should not be backfilled");
            fixture.read_all(FetchSource::Leader);
            fixture.cluster.start_broker(leader);
            checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        }
        fixture.finish();
    }
}

/// R17: The leader needs only its disk and the remote WAL. Its first WAL epoch was dropped from the metadata once its
/// records were tiered.
#[test]
fn tiered_storage_outage_does_not_block_leadership() {
    for seed in sample_seeds(1..=3) {
        let mut fixture =
            Fixture::with_replicas(seed, 2, 1, &[("remote.wal.ack", "object")], &[("remote.wal.retention.ms", "2000")]);
        let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
        for reach in [Availability::Up, Availability::Down] {
            fixture.wait_for_more(seed);
            fixture.cluster.tier.change_faults(|faults| faults.availability = reach);
            fixture.cluster.crash_broker(leader, Crash::Kill);
            fixture.cluster.start_broker(leader);
            fixture.wait_for_more(seed);
            if reach == Availability::Up {
                fixture.wait_for_local_start(fixture.offset(LATEST));
                fixture.cluster.world.run_for(5 * SECOND);
            }
        }
        fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Up);
        fixture.finish();
    }
}

/// R17: A new leader does not wait for records that retention has also deleted from tiered storage.
#[test]
fn tiered_storage_emptied_by_retention_does_not_block_leadership() {
    let configs = [("remote.wal.object.move.after.ms", "5000"), ("remote.wal.retention.ms", "2000")];
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::with_replicas(seed, 3, 1, &[("remote.wal.ack", "object")], &configs);
        fixture.wait_for_local_start(100);
        fixture.alter("local.retention.bytes", "-2");
        fixture.alter("retention.bytes", "1");
        fixture.cluster.world.run_for(20 * SECOND);
        let gone = checks::leader_of(&fixture.cluster, &fixture.tp);
        let start = fixture.offset(EARLIEST);
        assert!(start > 100, "seed {seed}: retention should have deleted segments");
        fixture.cluster.crash_broker(gone, Crash::PowerLoss);
        fixture.wait_for_more(seed);
        assert!(fixture.offset(EARLIEST) >= start, "seed {seed}: deleted records must stay deleted");
        fixture.finish();
    }
}

#[test]
#[ignore = "slow"]
fn ack_mode_can_change_while_segments_are_tiered() {
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::with(seed, 2, &[], &[("remote.wal.retention.ms", "2000")]);
        for (to, above) in [("object", 100), ("replica", 400), ("object", 700)] {
            fixture.wait_for_local_start(above);
            fixture.alter("remote.wal.ack", to);
            fixture.cluster.world.run_for(5 * SECOND);
            let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
            fixture.cluster.crash_broker(leader, Crash::Kill);
            fixture.cluster.world.run_for(3 * SECOND);
            fixture.cluster.start_broker(leader);
            checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
            fixture.read_all(FetchSource::Leader);
        }
        assert_eq!(fixture.offset(EARLIEST), 0, "seed {seed}");
        fixture.finish();
    }
}

#[test]
fn idle_leader_of_the_metadata_topic_does_not_delay_deletions() {
    let fixture = Fixture::new(1, 2, &[]);
    let cluster = &fixture.cluster;
    // With these partitions, every shard consumes both partitions of the metadata topic.
    cluster.create_topic("idle", 32, 2, TIERED_TOPIC_CONFIGS);
    assert!(cluster.poll_until(5 * MINUTE, || cluster.tiered_objects().len() >= 60));
    let leaders = [0, 1].map(|index| checks::leader_of(cluster, &(TIER_METADATA_TOPIC.to_owned(), index)));
    assert_ne!(leaders[0], leaders[1]);
    cluster.alter_topic("cold", "retention.ms", "1");
    assert!(cluster.poll_until(8 * SECOND, || cluster.tiered_objects().len() < 10));
}
