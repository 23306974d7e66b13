//! Runs a cluster with each numeric config key and client quota at each of its bounds. The cases come from the key
//! tables, so a new key is covered without a change here.
//!
//! Each run has one extreme value, because many values switch off the code that reads another. No node may panic, exit,
//! spin or fail to shut down, and clients must be served unless the value is meant to prevent that.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::{
    BROKER_KEYS, BrokerConfig, ConfigKey, ConfigType, DynamicScope, GROUP_KEYS, ResourceType, TOPIC_KEYS,
};
use sakia_io::sim::{run_seeds, sample_seeds};
use sakia_io::{sleep, timeout};
use sakia_metadata::client_quota::QuotaKind;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL};
use sakia_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlteredEntity, QuotaAlteration, QuotaOperation,
};
use sakia_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use sakia_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use sakia_protocol::messages::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest, Subtopology, TopicInfo, Topology,
};
use sakia_protocol::transaction::{TransactionVersion, TxnResult};
use usize_cast::{FromUsize, IntoUsize};

use crate::harness::SECOND;
use crate::harness::client::{ClientError, CoordinatorType, KafkaClient, REQUEST_TIMEOUT, check_error_code};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::share_client::{ACCEPT, Acknowledgements, ShareMember, ShareSession, acquired_offsets};
use crate::harness::txn_client::{TRANSACTION_CONFIGS, TxnClient};
use crate::workloads::producer;

const GROUP: &str = "group";
const SHARE_GROUP: &str = "workers";
const STREAMS_GROUP: &str = "counter";

/// A step sends five requests in turn, each of which may wait for the longest upload interval of one second.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);

/// An idle cluster takes fewer steps per second than this even with timers of a millisecond. A busy loop takes more.
const IDLE_STEPS_MAX: u32 = 20_000;

/// Short intervals for the background tasks, and wide ranges for the keys that limit other keys.
const CONFIGS: &[(&str, &str)] = &[
    ("backup.interval.ms", "1000"),
    ("broker.heartbeat.interval.ms", "100"),
    ("broker.session.timeout.ms", "120000"),
    ("group.consumer.max.assignment.interval.ms", "2147483647"),
    ("group.consumer.max.heartbeat.interval.ms", "2147483647"),
    ("group.consumer.max.session.timeout.ms", "2147483647"),
    ("group.consumer.min.heartbeat.interval.ms", "1"),
    ("group.consumer.min.session.timeout.ms", "1"),
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.share.max.assignment.interval.ms", "2147483647"),
    ("group.share.max.delivery.count.limit", "25"),
    ("group.share.max.heartbeat.interval.ms", "2147483647"),
    ("group.share.max.partition.max.record.locks", "10000"),
    ("group.share.max.record.lock.duration.ms", "3600000"),
    ("group.share.max.session.timeout.ms", "2147483647"),
    ("group.share.min.heartbeat.interval.ms", "1"),
    ("group.share.min.record.lock.duration.ms", "1000"),
    ("group.share.min.session.timeout.ms", "1"),
    ("group.streams.initial.rebalance.delay.ms", "0"),
    ("group.streams.max.assignment.interval.ms", "2147483647"),
    ("group.streams.max.heartbeat.interval.ms", "2147483647"),
    ("group.streams.max.session.timeout.ms", "2147483647"),
    ("group.streams.max.standby.replicas", "2147483647"),
    ("group.streams.min.heartbeat.interval.ms", "1"),
    ("group.streams.min.session.timeout.ms", "1"),
    ("log.cleaner.backoff.ms", "200"),
    ("log.retention.check.interval.ms", "200"),
    ("log.retention.hours", "-1"),
    ("offsets.retention.check.interval.ms", "500"),
    ("remote.log.manager.task.interval.ms", "200"),
    ("remote.log.metadata.topic.num.partitions", "1"),
    ("remote.log.metadata.topic.replication.factor", "2"),
    ("remote.log.metrics.cost.attribution.enabled", "true"),
    ("remote.log.storage.system.enable", "true"),
    ("remote.log.storage.url", "s3://sakia-cold/tier"),
    ("remote.wal.fallback.after.ms", "4000"),
    ("share.coordinator.state.topic.num.partitions", "1"),
];

const SMALL_SEGMENTS: (&str, &str) = ("internal.segment.bytes", "1000");

const TOPICS: [(&str, &[(&str, &str)]); 4] = [
    (
        "plain",
        &[
            ("remote.wal.adaptive.enable", "true"),
            ("leader.replication.throttled.replicas", "*"),
            ("follower.replication.throttled.replicas", "*"),
        ],
    ),
    ("compacted", &[SMALL_SEGMENTS, ("cleanup.policy", "compact"), ("compression.type", "zstd")]),
    ("expiring", &[SMALL_SEGMENTS, ("retention.ms", "3600000")]),
    (
        "tiered",
        &[
            SMALL_SEGMENTS,
            ("remote.storage.enable", "true"),
            ("local.retention.bytes", "1"),
            ("remote.wal.ack", "object"),
        ],
    ),
];

/// The values that are rejected because they contradict another key.
const REJECTED: &[&str] = &[
    "consumer.heartbeat.interval.ms=max",
    "consumer.session.timeout.ms=min",
    "group.consumer.heartbeat.interval.ms=max",
    "group.consumer.max.assignment.interval.ms=min",
    "group.consumer.max.heartbeat.interval.ms=min",
    "group.consumer.max.session.timeout.ms=min",
    "group.consumer.min.assignment.interval.ms=max",
    "group.consumer.min.heartbeat.interval.ms=max",
    "group.consumer.min.session.timeout.ms=max",
    "group.consumer.session.timeout.ms=min",
    "group.share.heartbeat.interval.ms=max",
    "group.share.max.assignment.interval.ms=min",
    "group.share.max.delivery.count.limit=min",
    "group.share.max.heartbeat.interval.ms=min",
    "group.share.max.partition.max.record.locks=min",
    "group.share.max.record.lock.duration.ms=min",
    "group.share.max.session.timeout.ms=min",
    "group.share.min.assignment.interval.ms=max",
    "group.share.min.delivery.count.limit=max",
    "group.share.min.heartbeat.interval.ms=max",
    "group.share.min.partition.max.record.locks=max",
    "group.share.min.record.lock.duration.ms=max",
    "group.share.min.session.timeout.ms=max",
    "group.share.session.timeout.ms=min",
    "group.streams.heartbeat.interval.ms=max",
    "group.streams.max.assignment.interval.ms=min",
    "group.streams.max.heartbeat.interval.ms=min",
    "group.streams.max.session.timeout.ms=min",
    "group.streams.min.assignment.interval.ms=max",
    "group.streams.min.heartbeat.interval.ms=max",
    "group.streams.min.session.timeout.ms=max",
    "group.streams.session.timeout.ms=min",
    "max.connections.per.ip=min",
    "share.heartbeat.interval.ms=max",
    "share.session.timeout.ms=min",
    "streams.heartbeat.interval.ms=max",
    "streams.session.timeout.ms=min",
];

/// The values whose purpose or necessary effect is to reject or delay some of the workload's requests.
const RESTRICTIVE: &[&str] = &[
    "connection_creation_rate=min",
    "consumer_byte_rate=min",
    "controller_mutation_rate=min",
    "default.replication.factor=max",
    "group.max.session.timeout.ms=min",
    "group.min.session.timeout.ms=max",
    "group.share.assignment.interval.ms=max",
    "group.streams.assignment.interval.ms=max",
    "group.streams.initial.rebalance.delay.ms=max",
    "internal.segment.bytes=min",
    "log.message.timestamp.before.max.ms=min",
    "max.connection.creation.rate=min",
    "max.connections=min",
    "max.message.bytes=min",
    "max.partitions=min",
    "message.max.bytes=min",
    "message.timestamp.before.max.ms=min",
    "num.partitions=max",
    "offsets.commit.timeout.ms=min",
    "offsets.topic.replication.factor=max",
    "offsets.topic.segment.bytes=min",
    "producer_byte_rate=min",
    "remote_fetch_byte_rate=min",
    "request_percentage=min",
    "share.assignment.interval.ms=max",
    "share.coordinator.state.topic.replication.factor=max",
    "share.coordinator.state.topic.segment.bytes=min",
    "share.coordinator.write.timeout.ms=min",
    "streams.assignment.interval.ms=max",
    "streams.initial.rebalance.delay.ms=max",
    "transaction.max.timeout.ms=min",
    "transaction.state.log.replication.factor=max",
    "transactional.id.expiration.ms=min",
];

/// The values that are left out because they create 10,000 partitions, which takes minutes to simulate.
const TOO_SLOW: &[&str] = &[
    "offsets.topic.num.partitions=max",
    "remote.log.metadata.topic.num.partitions=max",
    "share.coordinator.state.topic.num.partitions=max",
    "transaction.state.log.num.partitions=max",
];

/// Where a value is set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scope {
    Properties,
    ClusterDefault,
    Topic,
    Group,
    Quota,
}

#[derive(Clone, Debug)]
struct Case {
    scope: Scope,
    name: &'static str,
    value: String,
    /// The key and `=min` or `=max`.
    label: String,
}

#[derive(PartialEq, Eq, Debug)]
enum Outcome {
    Served,
    Rejected,
    /// The step of the workload that did not finish.
    Restricted(&'static str),
}

fn bounds(key: &ConfigKey) -> Option<[String; 2]> {
    match key.config_type {
        ConfigType::Integer { min, max }
        | ConfigType::IntegerOrAuto { min, max }
        | ConfigType::Milliseconds { min, max }
        | ConfigType::Bytes { min, max } => Some([min, max].map(|bound| bound.to_string())),
        ConfigType::Double { min, max } => Some([min, max].map(|bound| format!("{bound:?}"))),
        // Zero means no limit, so the smallest positive amount is the more extreme.
        ConfigType::Dollars => Some([f64::MIN_POSITIVE, f64::MAX].map(|bound| format!("{bound:?}"))),
        _ => None,
    }
}

fn quota_bounds(kind: QuotaKind) -> [String; 2] {
    let max = match kind {
        QuotaKind::Produce | QuotaKind::Fetch | QuotaKind::RemoteFetch => 2_f64.powi(63),
        QuotaKind::ConnectionRate => f64::from(i32::MAX),
        QuotaKind::RequestTime | QuotaKind::ControllerMutations => f64::MAX,
    };
    [f64::MIN_POSITIVE, max].map(|bound| format!("{bound:?}"))
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut add = |scope, name, bounds: Option<[String; 2]>| {
        for (value, bound) in bounds.into_iter().flatten().zip(["min", "max"]) {
            if scope != Scope::ClusterDefault || DynamicScope::Cluster.validate(name, &value).is_ok() {
                cases.push(Case { scope, name, value, label: format!("{name}={bound}") });
            }
        }
    };
    for (scope, keys) in [
        (Scope::Properties, BROKER_KEYS),
        (Scope::ClusterDefault, BROKER_KEYS),
        (Scope::Topic, TOPIC_KEYS),
        (Scope::Group, GROUP_KEYS),
    ] {
        keys.iter().for_each(|key| add(scope, key.name, bounds(key)));
    }
    QuotaKind::ALL.into_iter().for_each(|kind| add(Scope::Quota, kind.key(), Some(quota_bounds(kind))));
    cases.retain(|case| !TOO_SLOW.contains(&case.label.as_str()));
    // A static `max.brokers=1` makes the second broker exit, so it has a test of its own. The dynamic case remains,
    // because lowering the limit must stop no broker.
    cases.retain(|case| case.label != "max.brokers=min" || case.scope != Scope::Properties);
    cases
}

impl Case {
    /// Sets a static value, and returns whether it is accepted.
    fn set_property(&self, cluster: &mut Cluster) -> bool {
        let mut properties = cluster.brokers[0].config().properties.clone();
        properties.insert(self.name.to_owned(), self.value.clone());
        let is_accepted = BrokerConfig::from_properties(&properties).is_ok();
        let nodes = if self.name == "node.id" { 1 } else { usize::MAX };
        for node in cluster.brokers.iter_mut().chain(&mut cluster.controllers).take(nodes).filter(|_| is_accepted) {
            node.set_properties(&[(self.name, &self.value)]);
        }
        is_accepted
    }

    /// Sets a dynamic value, and returns whether it is accepted for any resource.
    async fn alter(&self, kafka: &KafkaClient) -> bool {
        let (resource_type, names) = match self.scope {
            Scope::Properties => return true,
            Scope::Quota => return self.alter_quota(kafka).await,
            Scope::ClusterDefault => (ResourceType::Broker, vec![""]),
            Scope::Topic => (ResourceType::Topic, TOPICS.map(|(name, _)| name).into()),
            Scope::Group => (ResourceType::Group, vec![GROUP, SHARE_GROUP, STREAMS_GROUP]),
        };
        let config = AlterableConfig { name: self.name.into(), config_operation: 0, value: Some(self.value.clone()) };
        let resource = |name: &str| AlterConfigsResource {
            resource_type: resource_type.to_wire(),
            resource_name: name.to_owned(),
            configs: vec![config.clone()],
        };
        let resources = names.into_iter().map(resource).collect();
        let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
        let response = kafka.any_peer().call(&request, 1, REQUEST_TIMEOUT).await.expect("the broker responds");
        response.responses.iter().any(|resource| resource.error_code == 0)
    }

    async fn alter_quota(&self, kafka: &KafkaClient) -> bool {
        let entity_type = if self.name == QuotaKind::ConnectionRate.key() { "ip" } else { "client-id" };
        let entity = vec![AlteredEntity { entity_type: entity_type.to_owned(), entity_name: None }];
        let value = self.value.parse().expect("a bound is a number");
        let ops = vec![QuotaOperation { key: self.name.to_owned(), value, remove: false }];
        let request = AlterClientQuotasRequest { entries: vec![QuotaAlteration { entity, ops }], validate_only: false };
        let response = kafka.any_peer().call(&request, 1, REQUEST_TIMEOUT).await.expect("the broker responds");
        response.entries[0].error_code == 0
    }
}

/// Repeats a step of the workload until it succeeds or its time is up.
async fn retry(name: &'static str, step: impl AsyncFn() -> Result<(), ClientError>) -> Result<(), Outcome> {
    let retrying = async {
        while step().await.is_err() {
            sleep(SECOND / 10).await;
        }
    };
    timeout(STEP_TIMEOUT, retrying).await.map_err(|_| Outcome::Restricted(name))
}

/// Creates a topic with the default numbers of partitions and replicas.
async fn create_topic(kafka: &KafkaClient, name: &str, configs: &[(&str, &str)]) -> Result<(), ClientError> {
    let config = |&(name, value): &(&str, &str)| CreatableTopicConfig { name: name.into(), value: Some(value.into()) };
    let configs = configs.iter().map(config).collect();
    let topic =
        CreatableTopic { name: name.into(), num_partitions: -1, replication_factor: -1, configs, ..Default::default() };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 2000, validate_only: false };
    kafka.any_peer().call(&request, 7, REQUEST_TIMEOUT).await?;
    kafka.refresh(&[name]).await
}

async fn produce(kafka: &KafkaClient, topic: &str) -> Result<(), ClientError> {
    for operation in ["put=a", "put=a", "put=b", "delete=b", "put=a"] {
        let padding = String::from_iter((0..40).map(|_| sakia_io::random_u64().to_string()));
        let value = Bytes::from(format!("writer {operation} {padding}"));
        kafka.send(topic, &producer::encode(BatchBuilder::new(Compression::None), &[value])).await;
    }
    Ok(())
}

/// Reads the first records of a topic, if it has any.
async fn consume(kafka: &KafkaClient, topic: &str) -> Result<(), ClientError> {
    kafka.refresh(&[topic]).await?;
    let (id, view) = kafka.partition(topic, 0).await?;
    let offset = kafka.offset(topic, 0, EARLIEST).await?;
    kafka.offset(topic, 0, 0).await?;
    let partitions = vec![FetchPartition { fetch_offset: offset, partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic_id: id, partitions, ..Default::default() }];
    let leader = kafka.peer(view.leader.ok_or(ClientError::NoLeader)?)?;
    let response = leader.call(&FetchRequest { topics, ..Default::default() }, 15, REQUEST_TIMEOUT).await?;
    // The response to a throttled fetch has no entries.
    let is_read = response.responses.iter().flat_map(|topic| &topic.partitions).any(|entry| {
        entry.high_watermark == offset || entry.records.as_ref().is_some_and(|records| !records.is_empty())
    });
    if is_read { Ok(()) } else { Err(ClientError::NoLeader) }
}

async fn join_groups(kafka: &KafkaClient) -> Result<(), ClientError> {
    let heartbeat = ConsumerGroupHeartbeatRequest {
        group_id: GROUP.to_owned(),
        member_id: "member".to_owned(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["plain".to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    let coordinator = kafka.find_coordinator(CoordinatorType::Group, GROUP).await?;
    check_error_code(coordinator.call(&heartbeat, 1, REQUEST_TIMEOUT).await?.error_code)?;
    let join = JoinGroupRequest {
        group_id: "classic".to_owned(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 1000,
        protocol_type: "other".to_owned(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".to_owned(), ..Default::default() }],
        ..Default::default()
    };
    let coordinator = kafka.find_coordinator(CoordinatorType::Group, "classic").await?;
    check_error_code(coordinator.call(&join, 3, REQUEST_TIMEOUT).await?.error_code)?;
    kafka.commit("simple", &("plain".to_owned(), 0), 1).await
}

/// Joins a share group, and accepts one record.
async fn finish_job(kafka: &KafkaClient) -> Result<(), ClientError> {
    let mut member = ShareMember::new(SHARE_GROUP, "member", &["plain".to_owned()]);
    while member.assignment.is_empty() {
        member.send_heartbeat(kafka).await?;
        sleep(SECOND / 10).await;
    }
    kafka.refresh(&["plain"]).await?;
    let (id, view) = kafka.partition("plain", 0).await?;
    let mut session = ShareSession::new(kafka.peer(view.leader.ok_or(ClientError::NoLeader)?)?, SHARE_GROUP, "member");
    let partition = (id, 0);
    let offset = loop {
        // The group starts at the end of the log, so it needs a record that follows its first fetch.
        kafka.send("plain", &producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from("job")])).await;
        let results = session.fetch(&[partition].into(), &Acknowledgements::new()).await?;
        if let Some(offset) = results.values().flat_map(acquired_offsets).next() {
            break offset;
        }
    };
    let results = session.acknowledge(&[(partition, [(offset, ACCEPT)].into())].into(), true).await?;
    check_error_code(results[&partition].acknowledge_error_code)
}

/// Joins a streams group, and waits for a task that has state.
async fn receive_task(kafka: &KafkaClient) -> Result<(), ClientError> {
    let subtopology = Subtopology {
        subtopology_id: "0".to_owned(),
        source_topics: vec!["plain".to_owned()],
        state_changelog_topics: vec![TopicInfo { name: format!("{STREAMS_GROUP}-changelog"), ..Default::default() }],
        ..Default::default()
    };
    let mut heartbeat = StreamsGroupHeartbeatRequest {
        group_id: STREAMS_GROUP.to_owned(),
        member_id: "member".to_owned(),
        rebalance_timeout_ms: 60_000,
        topology: Some(Topology { epoch: 0, subtopologies: vec![subtopology] }),
        active_tasks: Some(Vec::new()),
        standby_tasks: Some(Vec::new()),
        warmup_tasks: Some(Vec::new()),
        process_id: Some("process".to_owned()),
        ..Default::default()
    };
    loop {
        let response = kafka.coordinator(STREAMS_GROUP).await?.call(&heartbeat, 0, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        if response.active_tasks.is_some_and(|tasks| !tasks.is_empty()) {
            return Ok(());
        }
        heartbeat.member_epoch = response.member_epoch;
        heartbeat.topology = None;
        sleep(SECOND / 10).await;
    }
}

/// Commits one transaction and leaves another open.
async fn transact(kafka: &Rc<KafkaClient>, timeout: Duration) -> Result<(), ClientError> {
    let tp = ("plain".to_owned(), 0);
    let values = [Bytes::from_static(b"value")];
    let transacting = async {
        let mut client = TxnClient::init(kafka.clone(), "app", TransactionVersion::V2, timeout).await?;
        client.send(&tp, &values).await?;
        client.send_offset("transactional", &tp, 1).await?;
        client.end(TxnResult::Commit).await?;
        client.send(&tp, &values).await
    };
    transacting.await.map(drop).map_err(|_| ClientError::NoLeader)
}

async fn run_clients(hosts: Vec<String>, txn_timeout: Duration, case: Option<Case>) -> Result<(), Outcome> {
    let kafka = KafkaClient::new("admin", &hosts);
    for (topic, configs) in TOPICS {
        retry("create", async || create_topic(&kafka, topic, configs).await).await?;
    }
    if let Some(case) = case
        && !case.alter(&kafka).await
    {
        return Err(Outcome::Rejected);
    }
    sleep(SECOND / 10).await;
    let kafka = KafkaClient::new("client", &hosts);
    retry("create", async || create_topic(&kafka, "later", &[]).await).await?;
    for (topic, _) in TOPICS {
        retry("produce", async || produce(&kafka, topic).await).await?;
    }
    retry("join", async || join_groups(&kafka).await).await?;
    retry("share", async || finish_job(&kafka).await).await?;
    retry("streams", async || receive_task(&kafka).await).await?;
    retry("transact", async || transact(&kafka, txn_timeout).await).await?;
    sleep(SECOND).await;
    for (topic, _) in TOPICS {
        retry("consume", async || consume(&kafka, topic).await).await?;
    }
    Ok(())
}

fn new_cluster() -> Cluster {
    let configs = CONFIGS.iter().chain(&TRANSACTION_CONFIGS).map(|(name, value)| (*name, (*value).to_owned()));
    Cluster::new(1, &ClusterSpec { configs: configs.collect(), ..ClusterSpec::default() })
}

/// Starts the cluster and runs the clients. Then lets a month pass, so that records, offsets and producers expire.
fn run_workload(cluster: &mut Cluster, case: Option<Case>) -> Outcome {
    cluster.start_missing();
    let clients = run_clients(cluster.hosts(), cluster.brokers[0].config().transactions.max_timeout, case);
    let result = cluster.run_client(20 * STEP_TIMEOUT, clients);
    cluster.advance_clocks(Duration::from_hours(30 * 24));
    cluster.world.run_for(SECOND / 2);
    result.expect("every step has a timeout").err().unwrap_or(Outcome::Served)
}

fn run_case(case: &Case) -> Outcome {
    let mut cluster = new_cluster();
    if case.scope == Scope::Properties && !case.set_property(&mut cluster) {
        return Outcome::Rejected;
    }
    let outcome = run_workload(&mut cluster, Some(case.clone()));
    let steps = Cell::new(0);
    let is_spinning = cluster.world.run_until(SECOND, |_| steps.replace(steps.get() + 1) > IDLE_STEPS_MAX).is_ok();
    assert!(!is_spinning, "the idle cluster is busy");
    assert!(!cluster.brokers.iter().chain(&cluster.controllers).any(|node| node.is_dead()), "a node has exited");
    (0..cluster.brokers.len()).for_each(|number| cluster.stop_broker(number));
    outcome
}

#[test]
fn workload_reaches_compaction_retention_tiering_and_the_remote_wal() {
    let mut cluster = new_cluster();
    assert_eq!(run_workload(&mut cluster, None), Outcome::Served);
    assert!(cluster.metric("sakia_log_cleaner_removed_bytes_total", "") > 0 && !cluster.objects().is_empty());
    let kafka = KafkaClient::new("client", &cluster.hosts());
    let starts =
        async move { [kafka.offset("expiring", 0, EARLIEST).await, kafka.offset("tiered", 0, EARLIEST_LOCAL).await] };
    let starts = cluster.run_client(STEP_TIMEOUT, starts).expect("the client timed out");
    assert!(starts.iter().all(|start| matches!(start, Ok(1..))), "{starts:?}");
}

#[test]
fn only_the_broker_beyond_max_brokers_exits() {
    let mut cluster = new_cluster();
    for node in cluster.brokers.iter_mut().chain(&mut cluster.controllers) {
        node.set_properties(&[("max.brokers", "1")]);
    }
    cluster.start_missing();
    cluster.world.run_for(STEP_TIMEOUT);
    assert_eq!(cluster.brokers.iter().filter(|broker| broker.is_dead()).count(), 1);
    assert!(!cluster.controllers[0].is_dead());
}

/// The number of a case is its seed, so `SAKIA_SIM_SEED` repeats one.
#[test]
fn every_numeric_key_works_at_both_bounds() {
    let cases = cases();
    run_seeds(sample_seeds(1..=u64::from_usize(cases.len())), |number| {
        let case = &cases[(number - 1).into_usize()];
        // The test harness shows this line if the case fails.
        eprintln!("case {number}: {} in {:?}", case.label, case.scope);
        let outcome = run_case(case);
        let is_expected = match outcome {
            Outcome::Served => true,
            Outcome::Rejected => REJECTED.contains(&case.label.as_str()),
            Outcome::Restricted(_) => RESTRICTIVE.contains(&case.label.as_str()),
        };
        assert!(is_expected, "{case:?}: {outcome:?}");
    });
}
