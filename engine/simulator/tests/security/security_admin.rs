//! Security on the controllers: the first SCRAM users, the durability of ACLs, users and quotas, the identity in
//! forwarded requests, and the authorization of the controller listener.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use bytes::Bytes;
use sakia_io::TaskPriority;
use sakia_io::sim::Crash;
use sakia_metadata::acl::{AclOperation, CLUSTER_NAME, PatternType, Permission, ResourceType};
use sakia_metadata::scram::ScramMechanism;
use sakia_metrics::Registry;
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::node_security::NodeSecurity;
use sakia_network::peer::{PeerAddress, PeerClient};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlteredEntity, QuotaAlteration, QuotaOperation,
};
use sakia_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use sakia_protocol::messages::broker_heartbeat::BrokerHeartbeatRequest;
use sakia_protocol::messages::broker_registration::BrokerRegistrationRequest;
use sakia_protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use sakia_protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use sakia_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use sakia_protocol::messages::describe_acls::{DescribeAclsRequest, DescribeAclsResource};
use sakia_protocol::messages::describe_client_quotas::{DescribeClientQuotasRequest, DescribedQuotas};
use sakia_protocol::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use sakia_protocol::messages::elect_leaders::ElectLeadersRequest;
use sakia_protocol::messages::envelope::EnvelopeRequest;
use sakia_protocol::messages::incremental_alter_configs::{AlterConfigsResource, IncrementalAlterConfigsRequest};
use sakia_protocol::messages::metadata_stream::MetadataStreamRequest;
use sakia_security::config::{ClientSecurityConfig, SaslClientConfig, SecurityConfig};
use sakia_security::sasl::scram::salt_password;
use sakia_security::{Principal, Secret};

use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::trace::capture_warnings;
use crate::harness::{MINUTE, SECOND};

const BROKER: (&str, u16) = ("az1", 9092);
const CONTROLLER: (&str, u16) = ("control", 9093);
const PASSWORD: &str = "secret";
const SCRAM_LOGIN: &str =
    "org.apache.kafka.common.security.scram.ScramLoginModule required username=\"node\" password=\"secret\";";

pub const AUTHORIZER: (&str, &str) =
    ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer");

/// Every listener requires SCRAM, including those that the nodes use among themselves.
const SCRAM_CONFIGS: [(&str, &str); 10] = [
    AUTHORIZER,
    ("super.users", "User:node"),
    ("listener.security.protocol.map", "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT"),
    ("inter.broker.listener.name", "PLAINTEXT"),
    ("sasl.enabled.mechanisms", "SCRAM-SHA-256"),
    ("sasl.mechanism.inter.broker.protocol", "SCRAM-SHA-256"),
    ("sasl.mechanism.controller.protocol", "SCRAM-SHA-256"),
    ("listener.name.plaintext.scram-sha-256.sasl.jaas.config", SCRAM_LOGIN),
    ("listener.name.controller.scram-sha-256.sasl.jaas.config", SCRAM_LOGIN),
    ("initial.scram.users", "SCRAM-SHA-256=[name=node,password=secret];SCRAM-SHA-256=[name=deleted,password=secret]"),
];

/// The ACLs, users and quotas that a node describes.
#[derive(PartialEq, Debug)]
pub struct SecurityMetadata {
    acls: Vec<DescribeAclsResource>,
    users: Vec<String>,
    quotas: Vec<DescribedQuotas>,
}

impl SecurityMetadata {
    /// Creates an ACL, a quota and the user `alice`, and deletes the user `deleted`.
    pub async fn populate(admin: &PeerClient) -> Self {
        let salted_password = salt_password(ScramMechanism::Sha256, &Secret::new(PASSWORD), b"salt", 4096).into();
        let name = "alice".to_owned();
        let salt = Bytes::from_static(b"salt");
        let users = AlterUserScramCredentialsRequest {
            deletions: vec![ScramCredentialDeletion { name: "deleted".to_owned(), mechanism: 1 }],
            upsertions: vec![ScramCredentialUpsertion { name, mechanism: 1, iterations: 4096, salt, salted_password }],
        };
        assert!(call(admin, &users, 0).await.results.iter().all(|result| result.error_code == 0));
        let quotas = AlterClientQuotasRequest { entries: vec![default_user_quota()], validate_only: false };
        call(admin, &quotas, 1).await;
        allow_alice(admin, AclOperation::Create, ResourceType::Topic, "alice", "*").await;
        let metadata = Self::describe(admin).await;
        assert_eq!((metadata.acls.len(), metadata.users[0].as_str(), metadata.quotas.len()), (1, "alice", 1));
        metadata
    }

    pub async fn describe(admin: &PeerClient) -> Self {
        let any = DescribeAclsRequest {
            resource_type_filter: 1,
            resource_name_filter: None,
            pattern_type_filter: 1,
            principal_filter: None,
            host_filter: None,
            operation: 1,
            permission_type: 1,
        };
        let users = call(admin, &DescribeUserScramCredentialsRequest { users: None }, 0).await.results;
        Self {
            acls: call(admin, &any, 3).await.resources,
            users: users.into_iter().map(|result| result.user).collect(),
            quotas: call(admin, &DescribeClientQuotasRequest::default(), 1).await.entries.unwrap(),
        }
    }
}

pub fn default_user_quota() -> QuotaAlteration {
    QuotaAlteration {
        entity: vec![AlteredEntity { entity_type: "user".to_owned(), entity_name: None }],
        ops: vec![QuotaOperation { key: "consumer_byte_rate".to_owned(), value: 1e9, remove: false }],
    }
}

fn spec(controllers: usize, overrides: &[(&'static str, &str)]) -> ClusterSpec {
    let configs = SCRAM_CONFIGS.iter().chain(overrides).map(|(name, value)| (*name, (*value).to_owned())).collect();
    ClusterSpec { controllers, configs, ..ClusterSpec::default() }
}

fn start(spec: &ClusterSpec) -> Cluster {
    let mut cluster = Cluster::new(22, spec);
    cluster.start_missing();
    cluster.world.run_for(5 * SECOND);
    cluster
}

fn run<T: 'static>(cluster: &Cluster, client: impl Future<Output = T> + 'static) -> T {
    cluster.run_client(2 * MINUTE, client).expect("the client timed out")
}

async fn connect(user: &str, (host, port): (&str, u16)) -> PeerClient {
    let username = user.to_owned();
    let password = Secret::new(PASSWORD);
    let sasl = Some(SaslClientConfig::Scram { mechanism: ScramMechanism::Sha256, username, password });
    let config = SecurityConfig { inter_broker: ClientSecurityConfig { tls: None, sasl }, ..SecurityConfig::default() };
    let security = NodeSecurity::load(&config, &Registry::new()).await.unwrap();
    let address = PeerAddress { host: host.to_owned(), port, client_id: user.to_owned(), max_response_bytes: 1 << 20 };
    security.inter_broker().client(address, TaskPriority::Foreground)
}

async fn call<R: Request>(peer: &PeerClient, request: &R, version: i16) -> R::Response {
    peer.call(request, version, MINUTE).await.expect("the node should respond")
}

/// Creates a prefixed ACL.
async fn allow_alice(admin: &PeerClient, operation: AclOperation, kind: ResourceType, name: &str, host: &str) {
    let pattern = if kind == ResourceType::Cluster { PatternType::Literal } else { PatternType::Prefixed };
    let creation = AclCreation {
        resource_type: kind as i8,
        resource_name: name.to_owned(),
        resource_pattern_type: pattern as i8,
        principal: "User:alice".to_owned(),
        host: host.to_owned(),
        operation: operation as i8,
        permission_type: Permission::Allow as i8,
    };
    assert_eq!(call(admin, &CreateAclsRequest { creations: vec![creation] }, 3).await.results[0].error_code, 0);
}

fn creation(name: &str) -> CreateTopicsRequest {
    let topic =
        CreatableTopic { name: name.to_owned(), num_partitions: 1, replication_factor: 1, ..Default::default() };
    CreateTopicsRequest { topics: vec![topic], ..Default::default() }
}

async fn create_topic(peer: &PeerClient, name: &str) -> ErrorCode {
    ErrorCode::from_wire(call(peer, &creation(name), 7).await.topics[0].error_code)
}

fn envelope<R: Request>(user: &str, address: [u8; 4], request: &R, api_version: i16) -> EnvelopeRequest {
    let header = RequestHeader { api_key: R::KEY, api_version, correlation_id: 1, client_id: None };
    let frame = encode_request(&header, request).unwrap().slice(LENGTH_BYTES..);
    ForwardedClient::new(Principal::user(user), address.into()).wrap(frame).unwrap()
}

#[test]
fn cluster_with_only_scram_keeps_its_security_metadata_through_failover_and_power_loss() {
    let mut cluster = start(&spec(3, &[]));
    let expected = run(&cluster, async { SecurityMetadata::populate(&connect("node", BROKER).await).await });
    assert_eq!(expected.users, ["alice", "node"]);

    let active = cluster.active_controller().unwrap();
    cluster.crash_controller(active, Crash::Kill);
    cluster.world.run_for(SECOND);
    let created = run(&cluster, async { create_topic(&connect("alice", BROKER).await, "alice-1").await });
    assert_eq!(created, ErrorCode::None);

    (0..3).for_each(|number| cluster.crash_controller(number, Crash::PowerLoss));
    (0..2).for_each(|number| cluster.crash_broker(number, Crash::PowerLoss));
    cluster.start_missing();
    cluster.world.run_for(5 * SECOND);
    run(&cluster, async move {
        for node in [BROKER, CONTROLLER, ("control10", 9093), ("control11", 9093)] {
            assert_eq!(SecurityMetadata::describe(&connect("node", node).await).await, expected, "{node:?}");
            let deleted = connect("deleted", node).await.call(&creation("other"), 7, SECOND).await;
            assert!(deleted.is_err(), "{node:?} accepts a deleted user");
        }
    });
}

#[test]
fn forwarded_request_has_the_principal_and_the_address_of_the_client() {
    let cluster = start(&spec(1, &[]));
    let [own, broker] = [&cluster.client_machine, &cluster.brokers[0].machine].map(|it| it.address().to_string());
    run(&cluster, async move {
        let admin = connect("node", BROKER).await;
        let alice = connect("alice", BROKER).await;
        SecurityMetadata::populate(&admin).await;
        allow_alice(&admin, AclOperation::Create, ResourceType::Topic, "own", &own).await;
        allow_alice(&admin, AclOperation::Create, ResourceType::Topic, "broker", &broker).await;
        assert_eq!(create_topic(&alice, "own").await, ErrorCode::None);
        assert_eq!(create_topic(&alice, "broker").await, ErrorCode::TopicAuthorizationFailed);
        let created = call(&alice, &creation("alice"), 7).await.topics.remove(0);
        assert_eq!(created.topic_config_error_code, ErrorCode::TopicAuthorizationFailed.code());
        assert_eq!((created.error_code, created.configs), (0, Some(Vec::new())));
    });
}

/// Sends forwarded APIs with entries that need a permission and with entries that fail before any is checked.
async fn send_admin_requests(peer: &PeerClient) -> Vec<String> {
    let names = ["orders", "twice", "twice", "__cluster_metadata", ""].map(str::to_owned);
    let topics = names.iter().flat_map(|name| creation(name).topics).collect();
    let extension = |name: &String| CreatePartitionsTopic { name: name.clone(), count: 2, assignments: None };
    let extensions = CreatePartitionsRequest { topics: names.iter().map(extension).collect(), ..Default::default() };
    let by_id = |topic_id| DeleteTopicState { name: None, topic_id };
    let by_name = names.iter().map(|name| DeleteTopicState { name: Some(name.clone()), topic_id: Uuid::ZERO });
    let deletions = by_name.chain([Uuid::ZERO, Uuid::from_bytes([7; 16])].map(by_id)).collect();
    let resource = |resource_type, name: &String| AlterConfigsResource {
        resource_type,
        resource_name: name.clone(),
        configs: Vec::new(),
    };
    let resources = [2, 4, 32, 99].into_iter().flat_map(|kind| names.iter().map(move |name| resource(kind, name)));
    let configs = IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only: false };
    let quotas = AlterClientQuotasRequest { entries: vec![default_user_quota()], validate_only: false };
    vec![
        format!("{:?}", call(peer, &CreateTopicsRequest { topics, ..Default::default() }, 7).await),
        format!("{:?}", call(peer, &CreateTopicsRequest::default(), 7).await),
        format!("{:?}", call(peer, &extensions, 3).await),
        format!("{:?}", call(peer, &DeleteTopicsRequest { topics: deletions, ..Default::default() }, 6).await),
        format!("{:?}", call(peer, &DeleteTopicsRequest { topic_names: names.into(), ..Default::default() }, 5).await),
        format!("{:?}", call(peer, &configs, 1).await),
        format!("{:?}", call(peer, &IncrementalAlterConfigsRequest::default(), 1).await),
        format!("{:?}", call(peer, &quotas, 1).await),
        format!("{:?}", call(peer, &ElectLeadersRequest::default(), 2).await),
        format!("{:?}", call(peer, &CreateAclsRequest::default(), 3).await),
    ]
}

#[test]
fn broker_gives_a_user_without_acls_the_responses_of_the_controller_without_asking_it() {
    let mut cluster = start(&spec(1, &[]));
    let expected = run(&cluster, async {
        assert_eq!(create_topic(&connect("node", BROKER).await, "orders").await, ErrorCode::None);
        send_admin_requests(&connect("deleted", CONTROLLER).await).await
    });
    cluster.crash_controller(0, Crash::Kill);
    assert_eq!(run(&cluster, async { send_admin_requests(&connect("deleted", BROKER).await).await }), expected);
    let denials = "sakia_authorization_denials_total";
    assert_eq!(cluster.metric(denials, ""), cluster.controllers[0].metric(denials, ""));
    assert!(cluster.metric(denials, "CreateTopics") > 0);
}

#[test]
fn partly_denied_request_is_authorized_once_with_an_acl_from_another_broker() {
    let cluster = start(&spec(1, &[]));
    run(&cluster, async {
        let admin = connect("node", ("az2", 9092)).await;
        let alice = connect("alice", BROKER).await;
        SecurityMetadata::populate(&admin).await;
        allow_alice(&admin, AclOperation::Create, ResourceType::Topic, "new", "*").await;
        let topics = ["denied", "new"].into_iter().flat_map(|name| creation(name).topics).collect();
        let results = call(&alice, &CreateTopicsRequest { topics, ..Default::default() }, 7).await.topics;
        let codes: Vec<_> = results.iter().map(|result| ErrorCode::from_wire(result.error_code)).collect();
        assert_eq!(codes, [ErrorCode::TopicAuthorizationFailed, ErrorCode::None]);
    });
    let denials = "sakia_authorization_denials_total";
    assert_eq!((cluster.metric(denials, ""), cluster.controllers[0].metric(denials, "")), (0, 1));
}

#[test]
fn controller_without_an_authorizer_rejects_the_requests_that_a_broker_with_one_forwards() {
    let mut cluster = Cluster::new(22, &spec(1, &[]));
    cluster.controllers[0].edit_config(|config| config.security.authorizer = None);
    cluster.start_missing();
    cluster.world.run_for(5 * SECOND);
    run(&cluster, async {
        let rejected = call(&connect("node", BROKER).await, &creation("orders"), 7).await.topics.remove(0);
        assert_eq!(rejected.error_code, ErrorCode::ClusterAuthorizationFailed.code());
        assert!(rejected.error_message.unwrap().contains(AUTHORIZER.0));
        assert_eq!(create_topic(&connect("node", CONTROLLER).await, "orders").await, ErrorCode::None);
    });
}

#[test]
fn requests_of_nodes_need_cluster_action_on_the_controller_listener() {
    run(&start(&spec(1, &[])), async {
        let admin = connect("node", CONTROLLER).await;
        let alice = connect("alice", CONTROLLER).await;
        SecurityMetadata::populate(&admin).await;
        allow_alice(&admin, AclOperation::Alter, ResourceType::Cluster, CLUSTER_NAME, "*").await;
        let forged = envelope("node", [10, 0, 0, 1], &creation("forged"), 7);
        let stream = call(&alice, &MetadataStreamRequest::default(), 0).await;
        let codes = [
            stream.error_code,
            call(&alice, &forged, 0).await.error_code,
            call(&alice, &BrokerRegistrationRequest::default(), 4).await.error_code,
            call(&alice, &BrokerHeartbeatRequest::default(), 1).await.error_code,
        ];
        assert_eq!((codes, stream.image), ([ErrorCode::ClusterAuthorizationFailed.code(); 4], None));
        assert!(alice.call_raw(ApiKey::RaftVote, Bytes::new(), MINUTE).await.unwrap().is_empty());

        assert!(connect("node", BROKER).await.call(&forged, 0, MINUTE).await.is_err(), "a broker serves Envelope");
        let nested = envelope("node", [10, 0, 0, 1], &forged, 0);
        let heartbeat = envelope("node", [10, 0, 0, 1], &BrokerHeartbeatRequest::default(), 1);
        for request in [nested, heartbeat] {
            assert_eq!(call(&admin, &request, 0).await.error_code, ErrorCode::InvalidRequest.code());
        }
        assert_eq!(create_topic(&admin, "forged").await, ErrorCode::None, "a rejected request took effect");
    });
}

#[test]
fn node_that_is_not_a_super_user_is_reported_on_both_sides() {
    for (controllers, sender) in [(1, "principal of this broker"), (3, "principal of this controller")] {
        let warnings = capture_warnings(|| drop(start(&spec(controllers, &[("super.users", "User:other")]))));
        for side in [sender, "If the sender is a node of this cluster"] {
            let is_reported = warnings.iter().any(|(_, text)| text.contains(side) && text.contains("super.users"));
            assert!(is_reported, "{side}: {warnings:#?}");
        }
    }
}
