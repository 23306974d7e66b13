//! Authorization on brokers: changes of ACLs, the paths that bypass topic ACLs, the brokers' own permissions and the
//! audit log. The differential test compares the rule of each API with Apache Kafka.

use std::rc::Rc;

use bytes::Bytes;
use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_io::{TaskPriority, sleep, spawn};
use sakia_metadata::acl::AclOperation::{self, All, ClusterAction, Delete, Describe, Read, Write};
use sakia_metadata::acl::Permission::{self, Allow, Deny};
use sakia_metadata::acl::ResourceType::{self, Group, Topic, TransactionalId};
use sakia_metadata::acl::{CLUSTER_NAME, PatternType};
use sakia_metrics::Registry;
use sakia_network::node_security::NodeSecurity;
use sakia_network::peer::{PeerAddress, PeerClient};
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use sakia_protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use sakia_protocol::messages::delete_groups::DeleteGroupsRequest;
use sakia_protocol::messages::describe_metrics::DescribeMetricsRequest;
use sakia_protocol::messages::describe_placement::DescribePlacementRequest;
use sakia_protocol::messages::describe_replicas::{DescribeReplicasRequest, ReplicaSelection};
use sakia_protocol::messages::describe_topic_partitions::DescribeTopicPartitionsRequest;
use sakia_protocol::messages::describe_transactions::DescribeTransactionsRequest;
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, ReplicaState};
use sakia_protocol::messages::find_coordinator::FindCoordinatorRequest;
use sakia_protocol::messages::init_producer_id::InitProducerIdRequest;
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use sakia_protocol::messages::mirror_append::MirrorAppendRequest;
use sakia_protocol::messages::mirror_heartbeat::MirrorHeartbeatRequest;
use sakia_protocol::messages::move_partition::MovePartitionRequest;
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use sakia_protocol::messages::share_fetch::ShareFetchRequest;
use sakia_protocol::transaction::{TransactionVersion, TxnResult};
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_security::Secret;
use sakia_security::config::{ClientSecurityConfig, SaslClientConfig, SecurityConfig};

use crate::checkers::checks;
use crate::harness::client::{CoordinatorType, KafkaClient};
use crate::harness::cluster::{Cluster, ClusterSpec, Node};
use crate::harness::trace;
use crate::harness::txn_client::{TRANSACTION_CONFIGS, TxnClient};
use crate::harness::{MINUTE, SECOND};
use crate::tests::tiered::tier;
use crate::workloads::producer;

pub const USERS_PORT: u16 = 9094;
const DENIALS_METRIC: &str = "sakia_authorization_denials_total";
const DENIED: i16 = ErrorCode::TopicAuthorizationFailed.code();

/// The anonymous user of the plaintext listener is the administrator.
pub const AUTHORIZER_CONFIGS: [(&str, &str); 2] = [
    ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
    ("super.users", "User:ANONYMOUS"),
];

/// Adds a SASL listener, on which brokers connect to each other as `broker`.
pub fn add_users_listener(node: &mut Node) {
    let jaas = "org.apache.kafka.common.security.plain.PlainLoginModule required username=\"broker\" \
                password=\"secret\" user_broker=\"secret\" user_alice=\"secret\" user_bob=\"secret\";";
    let id = node.id;
    node.set_properties(&[
        ("listeners", "PLAINTEXT://:9092,USERS://:9094"),
        ("advertised.listeners", &format!("PLAINTEXT://az{id}:9092,USERS://az{id}:9094")),
        ("listener.security.protocol.map", "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,USERS:SASL_PLAINTEXT"),
        ("inter.broker.listener.name", "USERS"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("sasl.mechanism.inter.broker.protocol", "PLAIN"),
        ("listener.name.users.plain.sasl.jaas.config", jaas),
    ]);
}

pub fn run<T: 'static>(cluster: &Cluster, client: impl AsyncFnOnce(Rc<KafkaClient>) -> T + 'static) -> T {
    let admin = KafkaClient::new("admin", &cluster.hosts());
    let client = async move { client(admin).await };
    cluster.run_client(MINUTE * 2, client).expect("the client timed out")
}

/// Starts one broker with the topics `orders` and `payroll`.
fn start() -> Cluster {
    let single = [
        ("offsets.topic.replication.factor", "1"),
        ("transaction.state.log.replication.factor", "1"),
        ("transaction.state.log.min.isr", "1"),
        ("transaction.state.log.num.partitions", "1"),
    ];
    let configs = AUTHORIZER_CONFIGS.iter().chain(&single).map(|(name, value)| (*name, (*value).to_owned())).collect();
    let mut cluster = Cluster::new(22, &ClusterSpec { brokers: 1, shards: 2, configs, ..ClusterSpec::default() });
    add_users_listener(&mut cluster.brokers[0]);
    cluster.start_missing();
    run(&cluster, async |admin| {
        admin.create_topic("orders", 1, 1, &[]).await;
        admin.create_topic("payroll", 1, 1, &[]).await;
    });
    cluster
}

/// Creates literal ACLs for a user, and waits until the brokers know them.
pub async fn add_acls(admin: &KafkaClient, user: &str, acls: &[(Permission, AclOperation, ResourceType, &str)]) {
    let creations = acls.iter().map(|&(permission, operation, resource_type, name)| AclCreation {
        resource_type: resource_type as i8,
        resource_name: name.to_owned(),
        resource_pattern_type: PatternType::Literal as i8,
        principal: format!("User:{user}"),
        host: "*".to_owned(),
        operation: operation as i8,
        permission_type: permission as i8,
    });
    let response = call(&admin.any_peer(), &CreateAclsRequest { creations: creations.collect() }, 3).await;
    assert!(response.results.iter().all(|result| result.error_code == 0), "{response:?}");
    sleep(SECOND / 4).await;
}

async fn allow_brokers(admin: &KafkaClient) {
    add_acls(admin, "broker", &[(Allow, ClusterAction, ResourceType::Cluster, CLUSTER_NAME)]).await;
}

/// Connects to broker 1 as `user`.
pub async fn connect(user: &str) -> PeerClient {
    let sasl = Some(SaslClientConfig::Plain { username: user.to_owned(), password: Secret::new("secret") });
    let config = SecurityConfig { inter_broker: ClientSecurityConfig { tls: None, sasl }, ..SecurityConfig::default() };
    let security = NodeSecurity::load(&config, &Registry::new()).await.expect("the config is valid");
    let host = "az1".to_owned();
    let client_id = "test".to_owned();
    let address = PeerAddress { host, port: USERS_PORT, client_id, max_response_bytes: 1 << 20 };
    security.inter_broker().client(address, TaskPriority::Foreground)
}

async fn call<R: Request>(peer: &PeerClient, request: &R, version: i16) -> R::Response {
    peer.call(request, version, MINUTE).await.expect("the broker should respond")
}

fn batch() -> Bytes {
    producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"value")])
}

fn produce_request(topic: &str, records: Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(records) }];
    let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data, ..Default::default() }];
    ProduceRequest { transactional_id: None, acks: 1, timeout_ms: 30_000, topic_data }
}

async fn produce(peer: &PeerClient, request: &ProduceRequest) -> i16 {
    call(peer, request, 12).await.responses[0].partition_responses[0].error_code
}

pub fn fetch_request(topics: &[&str]) -> FetchRequest {
    let partitions = vec![FetchPartition { partition_max_bytes: 1 << 16, ..Default::default() }];
    let topic =
        |name: &&str| FetchTopic { topic: (*name).to_owned(), partitions: partitions.clone(), ..Default::default() };
    FetchRequest { topics: topics.iter().map(topic).collect(), ..Default::default() }
}

/// Returns the topic, the error code and whether there are records, for each partition.
fn outcomes(response: &FetchResponse) -> Vec<(&str, i16, bool)> {
    let partitions = response.responses.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    partitions
        .map(|(topic, it)| (topic.topic.as_str(), it.error_code, it.records.as_ref().is_some_and(|it| !it.is_empty())))
        .collect()
}

#[test]
fn acl_changes_reach_open_connections_idle_sessions_and_waiting_fetches() {
    run(&start(), async |admin| {
        let alice = connect("alice").await;
        let write = produce_request("orders", batch());
        assert_eq!(produce(&alice, &write).await, DENIED);
        add_acls(&admin, "alice", &[(Allow, Read, Topic, "*")]).await;
        let full = FetchRequest { session_epoch: 0, ..fetch_request(&["orders", "payroll"]) };
        let session_id = call(&alice, &full, 12).await.session_id;
        let next = |session_epoch| FetchRequest { session_id, session_epoch, ..Default::default() };
        assert_eq!(outcomes(&call(&alice, &next(1), 12).await), []);

        add_acls(&admin, "bob", &[(Allow, All, Topic, "*")]).await;
        let stolen = call(&connect("bob").await, &next(2), 12).await;
        assert_eq!(stolen.error_code, ErrorCode::FetchSessionIdNotFound.code());

        add_acls(&admin, "alice", &[(Deny, Read, Topic, "payroll")]).await;
        assert_eq!(outcomes(&call(&alice, &next(2), 12).await), [("payroll", DENIED, false)]);

        let revoking = spawn(TaskPriority::Foreground, async move {
            sleep(SECOND).await;
            add_acls(&admin, "alice", &[(Deny, Read, Topic, "orders"), (Allow, Write, Topic, "orders")]).await;
            admin.send("orders", &batch()).await;
        });
        let waiting = FetchRequest { min_bytes: 1, max_wait_ms: 30_000, ..next(3) };
        assert_eq!(
            outcomes(&call(&alice, &waiting, 12).await),
            [("orders", DENIED, false), ("payroll", DENIED, false)]
        );
        revoking.await;
        assert_eq!(produce(&alice, &write).await, 0);
    });
}

#[test]
fn metrics_need_describe_on_the_cluster_and_hide_other_topics() {
    run(&start(), async |admin| {
        for topic in ["orders", "payroll", "payroll"] {
            admin.send(topic, &batch()).await;
        }
        sleep(2 * SECOND).await;
        add_acls(&admin, "alice", &[(Allow, Describe, Topic, "orders")]).await;
        let alice = connect("alice").await;
        let request = DescribeMetricsRequest { name_prefixes: None };
        let denied = call(&alice, &request, 0).await;
        assert_eq!((denied.error_code, denied.page.len()), (ErrorCode::ClusterAuthorizationFailed.code(), 0));
        add_acls(&admin, "alice", &[(Allow, Describe, ResourceType::Cluster, CLUSTER_NAME)]).await;
        let page = String::from_utf8_lossy(&call(&alice, &request, 0).await.page).into_owned();
        assert!(!page.contains("payroll"), "{page}");
        for series in ["{topic=\"orders\"} 1\n", "{topic=\"__other__\"} 2\n"] {
            assert!(page.contains(&format!("brokertopicmetrics_messagesin_total{series}")), "{page}");
        }
    });
}

#[test]
fn all_topic_permissions_do_not_grant_what_needs_cluster_action() {
    run(&start(), async |admin| {
        admin.send("orders", &batch()).await;
        add_acls(&admin, "alice", &[(Allow, All, Topic, "*")]).await;
        let alice = connect("alice").await;
        let mut as_replica = FetchRequest { replica_id: 2, ..fetch_request(&["orders"]) };
        assert_eq!(outcomes(&call(&alice, &as_replica, 12).await), [("orders", DENIED, false)]);
        as_replica.topics[0].topic_id = admin.partition("orders", 0).await.unwrap().0;
        as_replica.replica_id = -1;
        as_replica.replica_state = ReplicaState { replica_id: 2, replica_epoch: 1 };
        assert_eq!(outcomes(&call(&alice, &as_replica, 17).await), [("", DENIED, false)]);
        as_replica.sakia_wal = Some(Bytes::from_static(b"any"));
        let denied = ErrorCode::ClusterAuthorizationFailed.code();
        assert_eq!(call(&alice, &as_replica, 17).await.error_code, denied);
        let references = call(&alice, &fetch_request(&[WAL_METADATA_TOPIC]), 12).await;
        assert_eq!(outcomes(&references), [(WAL_METADATA_TOPIC, DENIED, false)]);
        assert_eq!(produce(&alice, &produce_request(TIER_METADATA_TOPIC, batch())).await, DENIED);
        assert_eq!(call(&alice, &DescribePlacementRequest::default(), 0).await.error_code, denied);
        assert_eq!(call(&alice, &MovePartitionRequest::default(), 0).await.error_code, denied);
        assert_eq!(call(&alice, &MirrorAppendRequest::default(), 0).await.error_code, denied);
        assert_eq!(call(&alice, &MirrorHeartbeatRequest::default(), 0).await.error_code, denied);
        assert_eq!(call(&alice, &ShareFetchRequest { relay_id: 1, ..Default::default() }, 2).await.error_code, denied);
    });
}

#[test]
fn replicas_of_denied_topics_are_not_described() {
    run(&start(), async |admin| {
        add_acls(&admin, "alice", &[(Allow, Describe, Topic, "orders")]).await;
        let describe = async |user: &str, names: Option<&[&str]>| {
            let select = |name: &&str| ReplicaSelection { name: (*name).to_owned(), partitions: None };
            let topics = names.map(|names| names.iter().map(select).collect());
            let request = DescribeReplicasRequest { topics, max_partitions: 1, ..Default::default() };
            let topics = call(&connect(user).await, &request, 0).await.topics;
            topics.into_iter().map(|topic| (topic.name, topic.error_code, topic.partitions.len())).collect::<Vec<_>>()
        };
        let orders = ("orders".to_owned(), 0, 1);
        let denied = |name: &str| (name.to_owned(), DENIED, 0);
        assert_eq!(describe("alice", None).await, std::slice::from_ref(&orders));
        assert!(describe("bob", None).await.is_empty());
        let named = describe("alice", Some(&["payroll", "orders", "missing"])).await;
        assert_eq!(named, [denied("payroll"), orders, denied("missing")]);
    });
}

#[test]
fn denied_batch_does_not_add_its_partition_to_a_transaction() {
    run(&start(), async |admin| {
        add_acls(&admin, "alice", &[(Allow, Write, TransactionalId, "txn"), (Allow, Write, Topic, "orders")]).await;
        let alice = connect("alice").await;
        let transactional_id = Some("txn".to_owned());
        let init = InitProducerIdRequest {
            transactional_id: transactional_id.clone(),
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        let granted = loop {
            let _ = admin.find_coordinator(CoordinatorType::Transaction, "txn").await;
            match call(&alice, &init, 4).await {
                response if response.error_code == 0 => break response,
                _ => sleep(SECOND / 4).await,
            }
        };
        let id = ProducerId::new(granted.producer_id);
        let epoch = ProducerEpoch::new(granted.producer_epoch);
        let builder =
            BatchBuilder::new(Compression::None).producer(BatchProducer { id, epoch, base_sequence: Some(0) });
        let records = producer::encode(builder.transactional(), &[Bytes::from_static(b"value")]);
        let unverified =
            ProduceRequest { transactional_id: transactional_id.clone(), ..produce_request("orders", records.clone()) };
        assert_eq!(produce(&alice, &unverified).await, ErrorCode::InvalidTxnState.code());
        allow_brokers(&admin).await;
        for (topic, expected) in [("payroll", DENIED), ("orders", 0)] {
            let request = ProduceRequest {
                transactional_id: transactional_id.clone(),
                ..produce_request(topic, records.clone())
            };
            assert_eq!(produce(&alice, &request).await, expected);
        }
        let describe = DescribeTransactionsRequest { transactional_ids: vec!["txn".to_owned()] };
        let described = call(&admin.any_peer(), &describe, 0).await.transaction_states.remove(0);
        assert_eq!(described.topics.iter().map(|it| it.topic.as_str()).collect::<Vec<_>>(), ["orders"]);
    });
}

#[test]
fn pages_and_regular_expressions_include_only_describable_topics() {
    run(&start(), async |admin| {
        add_acls(&admin, "alice", &[(Allow, Read, Group, "group"), (Allow, Describe, Topic, "orders")]).await;
        let alice = connect("alice").await;
        let first_page = DescribeTopicPartitionsRequest { response_partition_limit: 1, ..Default::default() };
        let page = call(&alice, &first_page, 0).await;
        assert_eq!((page.topics.len(), page.topics[0].name.as_deref(), page.next_cursor), (1, Some("orders"), None));

        let mut heartbeat = ConsumerGroupHeartbeatRequest {
            group_id: "group".to_owned(),
            member_id: "member".to_owned(),
            rebalance_timeout_ms: 60_000,
            subscribed_topic_regex: Some(".*".to_owned()),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        let mut count_assigned_topics = async || loop {
            let response = call(&alice, &heartbeat, 1).await;
            heartbeat.member_epoch = heartbeat.member_epoch.max(response.member_epoch);
            sleep(SECOND * 2).await;
            if let Some(assignment) = response.assignment {
                return assignment.topic_partitions.len();
            }
        };
        assert_eq!(count_assigned_topics().await, 1);
        add_acls(&admin, "alice", &[(Allow, Describe, Topic, "payroll")]).await;
        assert_eq!(count_assigned_topics().await, 2);
    });
}

#[test]
#[ignore = "slow"]
fn brokers_need_only_cluster_action_for_replication_tiering_and_transactions() {
    let configs = [&AUTHORIZER_CONFIGS[..], &TRANSACTION_CONFIGS[..]].concat();
    let mut fixture = tier::Fixture::with_replicas(22, 2, 2, &[], &configs);
    (0..2).for_each(|number| fixture.cluster.stop_broker(number));
    fixture.cluster.brokers.iter_mut().for_each(add_users_listener);
    fixture.cluster.start_missing();
    fixture.cluster.world.run_for(SECOND * 10);
    run(&fixture.cluster, async |admin| allow_brokers(&admin).await);
    let denials = |cluster: &Cluster| [0, 1].map(|number| cluster.brokers[number].metric(DENIALS_METRIC, ""));
    let before = denials(&fixture.cluster);
    assert!((1..2000).contains(&before.iter().sum::<u64>()), "denied brokers should retry with a backoff: {before:?}");
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    fixture.wait_for_local_start(fixture.offset(LATEST));

    // A follower that has lost its disk asks for the leader's offsets, and reads the metadata of the remote segments.
    let follower = 1 - checks::leader_of(&fixture.cluster, &fixture.tp);
    fixture.cluster.lose_disk(follower);
    fixture.cluster.start_broker(follower);
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));

    run(&fixture.cluster, async |admin| {
        admin.create_assigned_topic("txn", vec![vec![1, 2], vec![2, 1]], &[]).await;
        let mut client = TxnClient::init(admin, "txn", TransactionVersion::V2, MINUTE).await.unwrap();
        // The second transaction can begin only after the markers of the first have been written.
        for _ in 0..2 {
            for partition in 0..2 {
                client.send(&("txn".to_owned(), partition), &[Bytes::from_static(b"value")]).await.unwrap();
            }
            client.end(TxnResult::from_committed(true)).await.unwrap();
        }
    });
    let after = denials(&fixture.cluster);
    assert_eq!((after[follower], after[1 - follower]), (0, before[1 - follower]));
    fixture.finish();
}

#[test]
fn flood_of_denials_is_counted_and_does_not_hide_an_admin_change() {
    let cluster = start();
    let lines = trace::capture_audit_log(|| {
        run(&cluster, async |admin| {
            add_acls(&admin, "alice", &[(Allow, Delete, Group, "*")]).await;
            let alice = connect("alice").await;
            let metadata = |topics| MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
            let topic = |name| MetadataRequestTopic { name: Some(name), ..Default::default() };
            let flood = (0..1000).map(|number| topic(format!("forged\n{number}"))).collect();
            assert_eq!(call(&alice, &metadata(None), 12).await.topics, []);
            call(&alice, &metadata(Some(flood)), 12).await;
            call(&alice, &DeleteGroupsRequest { groups_names: vec!["group".to_owned()] }, 2).await;
            sleep(SECOND * 10).await;
            call(&alice, &metadata(Some(vec![topic("payroll".to_owned())])), 12).await;
        });
    });
    let lines: Vec<_> = lines.iter().filter(|line| line.contains("principal=\"User:alice\" address=")).collect();
    assert_eq!(lines.len(), 22, "{lines:#?}");
    assert!(
        lines[0].ends_with(r#"api=Metadata operation=Describe resource_type=Topic resource="forged\n0""#),
        "{lines:?}"
    );
    assert!(lines[20].starts_with("admin change") && lines[20].contains("api=DeleteGroups"), "{}", lines[20]);
    assert!(lines[21].ends_with(r#"resource="payroll" suppressed=980"#), "{}", lines[21]);
    assert_eq!(cluster.metric(DENIALS_METRIC, "request=\"Metadata\""), 1001);
}

#[test]
fn large_requests_are_authorized_and_audited_like_small_ones() {
    const COUNT: usize = 6000;
    let cluster = start();
    let lines = trace::capture_audit_log(|| {
        run(&cluster, async |admin| {
            add_acls(&admin, "alice", &[(Allow, Describe, Topic, "orders"), (Allow, Describe, Group, "7")]).await;
            let alice = connect("alice").await;
            let numbers = || (0..COUNT).map(|number| number.to_string());
            let names = numbers().chain(["payroll".to_owned(), "orders".to_owned()]);
            let topics = names.map(|name| MetadataRequestTopic { name: Some(name), ..Default::default() });
            let metadata = MetadataRequest { topics: Some(topics.collect()), ..Default::default() };
            let topics = call(&alice, &metadata, 12).await.topics;
            assert_eq!((topics[0].name.as_deref(), topics[0].partitions.len()), (Some("orders"), 1));
            assert_eq!(topics.iter().filter(|topic| topic.error_code == DENIED).count(), COUNT + 1);

            let find = FindCoordinatorRequest { coordinator_keys: numbers().collect(), ..Default::default() };
            let coordinators = call(&alice, &find, 4).await.coordinators;
            assert!(coordinators.iter().map(|it| it.key.clone()).eq(numbers()));
            let denied = ErrorCode::GroupAuthorizationFailed.code();
            assert!(coordinators.iter().all(|it| (it.error_code == denied) == (it.key != "7")));
        });
    });
    assert_eq!(lines.iter().filter(|line| line.starts_with("denied") && line.contains("User:alice")).count(), 20);
    assert_eq!(cluster.metric(DENIALS_METRIC, "request=\"Metadata\""), 6001);
}

#[test]
fn metadata_for_all_topics_lists_only_the_allowed_ones_in_every_version() {
    run(&start(), async |admin| {
        add_acls(&admin, "alice", &[(Allow, Describe, Topic, "orders")]).await;
        let names = async |user, topics, version| {
            let request = MetadataRequest { topics, ..Default::default() };
            let topics = call(&connect(user).await, &request, version).await.topics;
            topics.into_iter().filter_map(|topic| topic.name).collect::<Vec<_>>()
        };
        for (all, version) in [(Some(Vec::new()), 0), (None, 12)] {
            assert_eq!(names("alice", all.clone(), version).await, ["orders"]);
            assert!(names("bob", all, version).await.is_empty());
        }
        assert!(names("alice", Some(Vec::new()), 12).await.is_empty());
    });
}

#[test]
fn audit_log_has_every_change_of_large_requests_in_full() {
    let cluster = start();
    let long_name = format!("{}-end", "x".repeat(3000));
    let mut names: Vec<String> = (0..3000).map(|number| format!("harmless-{number}.")).collect();
    names.push(long_name.clone());
    let lines = trace::capture_audit_log(|| {
        let names = names.clone();
        run(&cluster, async move |admin| {
            let acls: Vec<_> = names.iter().map(|name| (Allow, Delete, Group, name.as_str())).collect();
            add_acls(&admin, "alice", &acls).await;
            call(&connect("alice").await, &DeleteGroupsRequest { groups_names: names }, 2).await;
        });
    });
    for api in ["api=CreateAcls", "api=DeleteGroups"] {
        let lines = lines.iter().filter(|line| line.contains(api));
        let changes: String = lines.filter_map(|line| line.split_once("change=\"")?.1.split('"').next()).collect();
        assert_eq!(changes.matches("harmless-").count(), 3000, "{api}");
        assert!(changes.contains(&long_name), "{api}");
    }
}
