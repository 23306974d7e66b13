//! A minimal Kafka client: a metadata cache, one connection per broker, and the requests that tests send.
//!
//! Methods do not retry unless their documentation says so, because error handling is part of what the tests check.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{TaskPriority, sleep};
use sakia_network::peer::{PeerAddress, PeerClient, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{for_each_record, headers};
use sakia_protocol::ids::{LeaderEpoch, Offset, Uuid};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::api_versions::ApiVersionsRequest;
use sakia_protocol::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use sakia_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsTopic,
};
use sakia_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use sakia_protocol::messages::elect_leaders::{ElectLeadersRequest, PartitionResult, TopicPartitions};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};
use sakia_protocol::messages::find_coordinator::FindCoordinatorRequest;
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use sakia_protocol::messages::init_producer_id::InitProducerIdRequest;
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use sakia_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use sakia_protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
};
use sakia_remote::wal::assembler::CommittedRange;
use tracing::debug;

use crate::checkers::history::TopicPartition;
use crate::harness::client_config::ClientConfig;

pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
pub const PORT: u16 = 9092;

/// The reason a request failed.
#[derive(Debug)]
pub enum ClientError {
    /// No response arrived. The request may or may not have taken effect.
    #[expect(dead_code, reason = "shown when a test fails")]
    NoResponse(RpcError),
    /// The broker returned an error code.
    Code(ErrorCode),
    /// The metadata is unavailable or lists no leader.
    NoLeader,
}

/// Converts a Kafka error code to a `Result`.
pub fn check_error_code(code: i16) -> Result<(), ClientError> {
    match ErrorCode::from_wire(code) {
        ErrorCode::None => Ok(()),
        code => Err(ClientError::Code(code)),
    }
}

impl From<RpcError> for ClientError {
    fn from(error: RpcError) -> Self {
        Self::NoResponse(error)
    }
}

/// The kind of coordinator to find. The discriminant is the key type of FindCoordinator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CoordinatorType {
    Group = 0,
    Transaction = 1,
}

/// The `isolation.level` of a consumer. The discriminant is its value in requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IsolationLevel {
    ReadUncommitted = 0,
    ReadCommitted = 1,
}

/// The sender of an offset commit.
#[derive(Debug)]
pub struct GroupMembership {
    pub group_id: String,
    pub member_id: String,
    /// The generation of a classic group, or the member epoch.
    pub generation: i32,
}

impl GroupMembership {
    /// Returns the values that a client sends if it is not a member of the group.
    pub fn none(group: &str) -> Self {
        Self { group_id: group.to_owned(), member_id: String::new(), generation: -1 }
    }
}

/// A fetch session (KIP-227) with one partition.
struct FetchSession {
    id: i32,
    next_epoch: i32,
    /// What the broker knows of the request. It is sent again only if it changes.
    topics: Vec<FetchTopic>,
    /// The partition's last entry in a response, without its records. The broker omits it while it is unchanged.
    entry: PartitionData,
}

/// The cached metadata of a partition.
#[derive(Clone, Debug)]
pub struct PartitionView {
    pub leader: Option<i32>,
    pub leader_epoch: i32,
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
}

/// The cached metadata of a topic.
#[derive(Clone, Debug)]
pub struct TopicView {
    pub id: Uuid,
    pub partitions: Vec<PartitionView>,
}

/// A Kafka client. It must stay on the shard that created it.
pub struct KafkaClient {
    name: String,
    pub config: ClientConfig,
    hosts: Vec<String>,
    next_host: Cell<usize>,
    peers: RefCell<BTreeMap<String, Rc<PeerClient>>>,
    brokers: RefCell<BTreeMap<i32, String>>,
    topics: RefCell<BTreeMap<String, TopicView>>,
    /// IDs of deleted topics, which a broker with stale metadata may still list.
    deleted_topics: RefCell<BTreeSet<Uuid>>,
    /// The session with each broker. A client that uses sessions must always fetch the same partition.
    fetch_sessions: RefCell<BTreeMap<i32, FetchSession>>,
}

impl KafkaClient {
    /// Creates a client with `name` as its client ID and `hosts` as its bootstrap servers.
    pub fn new(name: &str, hosts: &[String]) -> Rc<Self> {
        Self::with_config(name, hosts, ClientConfig::default())
    }

    pub fn with_config(name: &str, hosts: &[String], config: ClientConfig) -> Rc<Self> {
        Rc::new(Self {
            name: name.to_owned(),
            config,
            hosts: hosts.to_vec(),
            next_host: Cell::new(0),
            peers: RefCell::default(),
            brokers: RefCell::default(),
            topics: RefCell::default(),
            deleted_topics: RefCell::default(),
            fetch_sessions: RefCell::default(),
        })
    }

    fn peer_at(&self, host: &str) -> Rc<PeerClient> {
        let mut peers = self.peers.borrow_mut();
        let peer = peers.entry(host.to_owned()).or_insert_with(|| {
            let address = PeerAddress {
                host: host.to_owned(),
                port: PORT,
                client_id: self.name.clone(),
                max_response_bytes: 64 << 20,
            };
            Rc::new(PeerClient::new(address, TaskPriority::Foreground))
        });
        peer.clone()
    }

    /// Returns the connection to a broker, or [`ClientError::NoLeader`] if its address is unknown.
    pub fn peer(&self, broker: i32) -> Result<Rc<PeerClient>, ClientError> {
        let host = self.brokers.borrow().get(&broker).cloned().ok_or(ClientError::NoLeader)?;
        Ok(self.peer_at(&host))
    }

    /// Returns a connection to the next bootstrap host, in round-robin order.
    pub fn any_peer(&self) -> Rc<PeerClient> {
        let number = self.next_host.get();
        self.next_host.set(number + 1);
        self.peer_at(&self.hosts[number % self.hosts.len()])
    }

    /// Fetches the metadata of `topics` from one broker. Ignores partitions whose leader epoch is older than the cached
    /// one.
    pub async fn refresh(&self, topics: &[&str]) -> Result<(), ClientError> {
        let requested =
            topics.iter().map(|name| MetadataRequestTopic { name: Some((*name).to_owned()), ..Default::default() });
        let request = MetadataRequest {
            topics: Some(requested.collect()),
            allow_auto_topic_creation: false,
            ..Default::default()
        };
        let response = self.any_peer().call(&request, 12, REQUEST_TIMEOUT).await?;
        let mut brokers = self.brokers.borrow_mut();
        for broker in response.brokers {
            brokers.insert(broker.node_id, broker.host);
        }
        let mut known = self.topics.borrow_mut();
        for topic in response.topics {
            check_error_code(topic.error_code)?;
            if self.deleted_topics.borrow().contains(&topic.topic_id) {
                return Err(ClientError::NoLeader);
            }
            let mut partitions: Vec<PartitionView> = Vec::new();
            for (index, entry) in topic.partitions.iter().enumerate() {
                assert_eq!(usize::try_from(entry.partition_index), Ok(index), "metadata lists partitions in order");
                partitions.push(PartitionView {
                    leader: (entry.leader_id >= 0).then_some(entry.leader_id),
                    leader_epoch: entry.leader_epoch,
                    replicas: entry.replica_nodes.clone(),
                    isr: entry.isr_nodes.clone(),
                });
            }
            let name = topic.name.expect("topic was requested by name");
            if let Some(cached) = known.get(&name).filter(|cached| cached.id == topic.topic_id) {
                for (view, cached) in partitions.iter_mut().zip(&cached.partitions) {
                    if cached.leader_epoch > view.leader_epoch {
                        *view = cached.clone();
                    }
                }
            }
            known.insert(name, TopicView { id: topic.topic_id, partitions });
        }
        Ok(())
    }

    /// Returns the number of brokers that metadata responses have listed so far.
    pub fn brokers_known(&self) -> usize {
        self.brokers.borrow().len()
    }

    /// Returns the cached metadata of a topic.
    pub fn topic(&self, topic: &str) -> Option<TopicView> {
        self.topics.borrow().get(topic).cloned()
    }

    /// Returns the topic ID and the cached metadata of a partition.
    pub fn cached_partition(&self, (topic, partition): &TopicPartition) -> Option<(Uuid, PartitionView)> {
        let topics = self.topics.borrow();
        let topic = topics.get(topic)?;
        Some((topic.id, topic.partitions.get(usize::try_from(*partition).ok()?)?.clone()))
    }

    /// Returns the topic ID and the cached metadata of a partition, fetching them if necessary.
    pub async fn partition(&self, topic: &str, partition: usize) -> Result<(Uuid, PartitionView), ClientError> {
        if self.topic(topic).is_none() {
            self.refresh(&[topic]).await?;
        }
        let view = self.topic(topic).ok_or(ClientError::NoLeader)?;
        let partition = view.partitions.get(partition).cloned().ok_or(ClientError::NoLeader)?;
        Ok((view.id, partition))
    }

    /// Creates a topic and waits until all of its partitions have a leader. Retries on transient errors.
    pub async fn create_topic(&self, name: &str, partitions: i32, replicas: i16, configs: &[(&str, &str)]) {
        let topic = CreatableTopic { num_partitions: partitions, replication_factor: replicas, ..Default::default() };
        self.create(name, topic, configs).await;
    }

    /// Like [`Self::create_topic`], with the broker IDs of each partition's replicas.
    pub async fn create_assigned_topic(&self, name: &str, replicas: Vec<Vec<i32>>, configs: &[(&str, &str)]) {
        let assign = |(partition_index, broker_ids)| CreatableReplicaAssignment { partition_index, broker_ids };
        let assignments = (0..).zip(replicas).map(assign).collect();
        let topic = CreatableTopic { num_partitions: -1, replication_factor: -1, assignments, ..Default::default() };
        self.create(name, topic, configs).await;
    }

    async fn create(&self, name: &str, topic: CreatableTopic, configs: &[(&str, &str)]) {
        let config = |(name, value): &(&str, &str)| CreatableTopicConfig {
            name: (*name).to_owned(),
            value: Some((*value).to_owned()),
        };
        let topic = CreatableTopic { name: name.to_owned(), configs: configs.iter().map(config).collect(), ..topic };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 2000, validate_only: false };
        loop {
            if let Ok(response) = self.any_peer().call(&request, 7, REQUEST_TIMEOUT).await {
                match ErrorCode::from_wire(response.topics[0].error_code) {
                    ErrorCode::None | ErrorCode::TopicAlreadyExists => break,
                    ErrorCode::NotController | ErrorCode::RequestTimedOut | ErrorCode::InvalidReplicationFactor => {}
                    code => {
                        panic!("failed to create topic {name}: {} {:?}", code.name(), response.topics[0].error_message)
                    }
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
        while self.refresh(&[name]).await.is_err()
            || self.topic(name).is_none_or(|topic| topic.partitions.iter().any(|entry| entry.leader.is_none()))
        {
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sets one topic config. Retries on transient errors.
    pub async fn alter_topic(&self, topic: &str, name: &str, value: &str) {
        self.change_topic_config(topic, name, Some(value)).await;
    }

    /// Like [`Self::alter_topic`], but `None` deletes the config.
    pub async fn change_topic_config(&self, topic: &str, name: &str, value: Option<&str>) {
        let config_operation = i8::from(value.is_none());
        let config = AlterableConfig { name: name.to_owned(), config_operation, value: value.map(str::to_owned) };
        let resource =
            AlterConfigsResource { resource_type: 2, resource_name: topic.to_owned(), configs: vec![config] };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
        loop {
            if let Ok(response) = self.any_peer().call(&request, 1, REQUEST_TIMEOUT).await {
                match ErrorCode::from_wire(response.responses[0].error_code) {
                    ErrorCode::None => return,
                    ErrorCode::NotController | ErrorCode::RequestTimedOut => {}
                    code => {
                        panic!(
                            "failed to alter topic {topic}: {} {:?}",
                            code.name(),
                            response.responses[0].error_message
                        )
                    }
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the value of a topic config, according to any broker.
    pub async fn topic_config(&self, topic: &str, name: &str) -> Result<Option<String>, ClientError> {
        let configuration_keys = Some(vec![name.to_owned()]);
        let resource =
            DescribeConfigsResource { resource_type: 2, resource_name: topic.to_owned(), configuration_keys };
        let request = DescribeConfigsRequest { resources: vec![resource], ..DescribeConfigsRequest::default() };
        let mut response = self.any_peer().call(&request, 4, REQUEST_TIMEOUT).await?;
        let result = response.results.remove(0);
        check_error_code(result.error_code)?;
        Ok(result.configs.into_iter().next().and_then(|config| config.value))
    }

    /// Triggers a preferred leader election for all partitions. Returns a result for each partition that had another
    /// leader.
    pub async fn elect_preferred(&self) -> Result<Vec<PartitionResult>, ClientError> {
        self.elect(0, None).await
    }

    /// Triggers an unclean leader election for a partition.
    pub async fn elect_uncleanly(&self, (topic, partition): &TopicPartition) -> Result<ErrorCode, ClientError> {
        let requested = TopicPartitions { topic: topic.clone(), partitions: vec![*partition] };
        let results = self.elect(1, Some(vec![requested])).await?;
        Ok(ErrorCode::from_wire(results[0].error_code))
    }

    async fn elect(&self, kind: i8, of: Option<Vec<TopicPartitions>>) -> Result<Vec<PartitionResult>, ClientError> {
        let request = ElectLeadersRequest { election_type: kind, topic_partitions: of, timeout_ms: 2000 };
        let response = self.any_peer().call(&request, 2, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        Ok(response.replica_election_results.into_iter().flat_map(|topic| topic.partition_result).collect())
    }

    /// Deletes an existing topic, retrying on transient errors. The request uses the topic ID, because a delayed
    /// request could arrive after the name has been reused.
    pub async fn delete_topic(&self, name: &str) {
        while self.topic(name).is_none() {
            let _ = self.refresh(&[name]).await;
            sleep(Duration::from_millis(20)).await;
        }
        let topic_id = self.topics.borrow_mut().remove(name).expect("metadata should be available").id;
        let topics = vec![DeleteTopicState { name: None, topic_id }];
        let request = DeleteTopicsRequest { topics, timeout_ms: 2000, ..DeleteTopicsRequest::default() };
        loop {
            if let Ok(response) = self.any_peer().call(&request, 6, REQUEST_TIMEOUT).await {
                match ErrorCode::from_wire(response.responses[0].error_code) {
                    ErrorCode::None | ErrorCode::UnknownTopicId => break,
                    ErrorCode::NotController | ErrorCode::RequestTimedOut => {}
                    code => panic!("failed to delete topic {name}: {}", code.name()),
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
        self.deleted_topics.borrow_mut().insert(topic_id);
    }

    /// Finds the group's coordinator and returns the connection to it.
    pub async fn coordinator(&self, group: &str) -> Result<Rc<PeerClient>, ClientError> {
        self.find_coordinator(CoordinatorType::Group, group).await
    }

    /// Finds the coordinator of a group ID or a transactional ID, and returns the connection to it.
    pub async fn find_coordinator(&self, kind: CoordinatorType, key: &str) -> Result<Rc<PeerClient>, ClientError> {
        let request = FindCoordinatorRequest { key: key.to_owned(), key_type: kind as i8, ..Default::default() };
        let response = self.any_peer().call(&request, 3, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        debug!(key, host = response.host, "coordinator");
        Ok(self.peer_at(&response.host))
    }

    /// Commits an offset for a group without members.
    pub async fn commit(&self, group: &str, tp: &TopicPartition, offset: i64) -> Result<(), ClientError> {
        self.commit_as(&GroupMembership::none(group), tp, offset).await
    }

    /// Commits an offset as a member of a group.
    pub async fn commit_as(
        &self,
        member: &GroupMembership,
        tp: &TopicPartition,
        offset: i64,
    ) -> Result<(), ClientError> {
        let group = member.group_id.as_str();
        let partition = OffsetCommitRequestPartition {
            partition_index: tp.1,
            committed_offset: offset,
            ..OffsetCommitRequestPartition::default()
        };
        let topic = OffsetCommitRequestTopic {
            name: tp.0.clone(),
            partitions: vec![partition],
            ..OffsetCommitRequestTopic::default()
        };
        let request = OffsetCommitRequest {
            group_id: group.to_owned(),
            generation_id_or_member_epoch: member.generation,
            member_id: member.member_id.clone(),
            topics: vec![topic],
            ..OffsetCommitRequest::default()
        };
        let response = self.coordinator(group).await?.call(&request, 9, REQUEST_TIMEOUT).await?;
        check_error_code(response.topics[0].partitions[0].error_code)
    }

    /// Returns the group's committed offset, or -1 if it has none.
    pub async fn committed(&self, group: &str, tp: &TopicPartition) -> Result<i64, ClientError> {
        self.fetch_offset(group, tp, false).await
    }

    /// Like [`Self::committed`]. With `require_stable`, it fails while a transaction has a pending offset.
    pub async fn fetch_offset(
        &self,
        group: &str,
        tp: &TopicPartition,
        require_stable: bool,
    ) -> Result<i64, ClientError> {
        let topic = OffsetFetchRequestTopic { name: tp.0.clone(), partition_indexes: vec![tp.1] };
        let request = OffsetFetchRequest {
            group_id: group.to_owned(),
            topics: Some(vec![topic]),
            require_stable,
            ..OffsetFetchRequest::default()
        };
        let response = self.coordinator(group).await?.call(&request, 7, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        let entry = &response.topics[0].partitions[0];
        check_error_code(entry.error_code)?;
        Ok(entry.committed_offset)
    }

    /// Allocates a producer ID and returns it with its epoch, which is 0.
    pub async fn producer_id(&self) -> Result<(i64, i16), ClientError> {
        let request = InitProducerIdRequest::default();
        let response = self.any_peer().call(&request, 4, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        Ok((response.producer_id, response.producer_epoch))
    }

    /// Sends one batch to a broker.
    pub async fn produce(&self, to: i32, batch: ProduceParams<'_>) -> Result<PartitionProduceResponse, ClientError> {
        let response = self.produce_many(to, &[batch]).await?;
        let entry = response.responses.first().and_then(|topic| topic.partition_responses.first());
        Ok(entry.expect("response should contain the requested partition").clone())
    }

    /// Sends batches for several partitions in one request, which has the `acks` of the first.
    pub async fn produce_many(&self, to: i32, batches: &[ProduceParams<'_>]) -> Result<ProduceResponse, ClientError> {
        let partition = |batch: &ProduceParams<'_>| PartitionProduceData {
            index: batch.partition,
            records: Some(batch.records.clone()),
        };
        let topics = batches.chunk_by(|one, other| one.id == other.id).map(|batches| TopicProduceData {
            name: batches[0].topic.to_owned(),
            topic_id: batches[0].id,
            partition_data: batches.iter().map(partition).collect(),
        });
        let timeout_ms = self.config.produce_timeout_ms;
        let request =
            ProduceRequest { transactional_id: None, acks: batches[0].acks, timeout_ms, topic_data: topics.collect() };
        Ok(self.peer(to)?.call(&request, 13, self.config.request_timeout).await?)
    }

    /// Produces a batch to partition 0 with acks=all, retrying until it is acknowledged. Returns its base offset.
    pub async fn send(&self, topic: &str, records: &Bytes) -> i64 {
        loop {
            let _ = self.refresh(&[topic]).await;
            if let Ok((id, view)) = self.partition(topic, 0).await
                && let Some(leader) = view.leader
            {
                let batch = ProduceParams { topic, id, partition: 0, acks: -1, records };
                if let Ok(entry) = self.produce(leader, batch).await
                    && entry.error_code == 0
                {
                    return entry.base_offset;
                }
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Fetches one partition from a broker.
    pub async fn fetch(&self, from: i32, read: FetchParams<'_>) -> Result<PartitionData, ClientError> {
        self.fetch_with_isolation(from, read, IsolationLevel::ReadUncommitted).await
    }

    /// Like [`Self::fetch`], with an isolation level. The response still contains the records of aborted transactions.
    pub async fn fetch_with_isolation(
        &self,
        from: i32,
        read: FetchParams<'_>,
        isolation: IsolationLevel,
    ) -> Result<PartitionData, ClientError> {
        self.introduce_to(from).await?;
        let request = self.fetch_request(std::slice::from_ref(&read), isolation);
        let topics = request.topics.clone();
        // A request that fails ends the session.
        let session = self.fetch_sessions.borrow_mut().remove(&from);
        let (session_id, session_epoch) = match &session {
            Some(session) => (session.id, session.next_epoch),
            None if self.config.uses_fetch_sessions => (0, 0),
            None => (0, -1),
        };
        let is_unchanged = session.as_ref().is_some_and(|session| session.topics == topics);
        let changed = if is_unchanged { Vec::new() } else { topics.clone() };
        let request = FetchRequest { session_id, session_epoch, topics: changed, ..request };
        let response = self.peer(from)?.call(&request, 15, self.config.request_timeout).await?;
        check_error_code(response.error_code)?;
        let entry = response.responses.into_iter().next().and_then(|topic| topic.partitions.into_iter().next());
        let entry = entry.or(session.map(|session| session.entry));
        let entry = entry.expect("response should contain the requested partition");
        if response.session_id != 0 {
            let entry = PartitionData { records: None, ..entry.clone() };
            let session = FetchSession { id: response.session_id, next_epoch: session_epoch + 1, topics, entry };
            self.fetch_sessions.borrow_mut().insert(from, session);
        }
        Ok(entry)
    }

    /// Fetches several partitions from a broker, without a session.
    pub async fn fetch_many(&self, from: i32, reads: &[FetchParams<'_>]) -> Result<FetchResponse, ClientError> {
        self.introduce_to(from).await?;
        let request = self.fetch_request(reads, IsolationLevel::ReadUncommitted);
        let response = self.peer(from)?.call(&request, 15, self.config.request_timeout).await?;
        check_error_code(response.error_code)?;
        Ok(response)
    }

    /// Names the client's software, if it has one. Any fetch may be the first request of a new connection.
    async fn introduce_to(&self, broker: i32) -> Result<(), ClientError> {
        if let Some(software) = self.config.software {
            let [client_software_name, client_software_version] = software.map(str::to_owned);
            let request = ApiVersionsRequest { client_software_name, client_software_version, ..Default::default() };
            self.peer(broker)?.call(&request, 3, self.config.request_timeout).await?;
        }
        Ok(())
    }

    /// Returns a request without a session. It has the rack of the first of `reads`.
    fn fetch_request(&self, reads: &[FetchParams<'_>], isolation: IsolationLevel) -> FetchRequest {
        let partition = |read: &FetchParams<'_>| FetchPartition {
            partition: read.partition,
            current_leader_epoch: read.leader_epoch,
            fetch_offset: read.offset,
            partition_max_bytes: read.bytes_max,
            ..FetchPartition::default()
        };
        let topics = reads.chunk_by(|one, other| one.id == other.id).map(|reads| FetchTopic {
            topic_id: reads[0].id,
            partitions: reads.iter().map(partition).collect(),
            ..FetchTopic::default()
        });
        FetchRequest {
            replica_id: -1,
            isolation_level: isolation as i8,
            max_wait_ms: self.config.fetch_max_wait_ms,
            min_bytes: self.config.fetch_min_bytes,
            max_bytes: self.config.fetch_max_bytes,
            session_epoch: -1,
            topics: topics.collect(),
            rack_id: reads[0].rack.to_owned(),
            ..FetchRequest::default()
        }
    }

    /// Returns the keys and values of all records of a topic, by partition. Null is returned as empty. Panics if a
    /// request fails.
    pub async fn records(&self, topic: &str) -> Vec<Vec<(Vec<u8>, Vec<u8>)>> {
        self.refresh(&[topic]).await.expect("metadata should be available");
        let view = self.topic(topic).expect("metadata should be available");
        let mut logs = Vec::new();
        for (number, index) in (0..view.partitions.len()).zip(0_i32..) {
            let end = self.offset(topic, number, LATEST).await.expect("leader should respond");
            let mut offset = self.offset(topic, number, EARLIEST).await.expect("leader should respond");
            let mut records = Vec::new();
            while offset < end {
                let (_, partition) = self.partition(topic, number).await.expect("metadata should be available");
                let leader = partition.leader.expect("partition should have a leader");
                let leader_epoch = partition.leader_epoch;
                let read =
                    FetchParams { id: view.id, partition: index, offset, leader_epoch, bytes_max: 1 << 20, rack: "" };
                let entry = self.fetch(leader, read).await.expect("leader should respond");
                if entry.error_code != 0 {
                    // The leader or its epoch may have changed.
                    self.refresh(&[topic]).await.expect("metadata should be available");
                    continue;
                }
                let of = |bytes: Option<&[u8]>| bytes.unwrap_or_default().to_vec();
                let batches = entry.records.unwrap_or_default();
                for_each_record(&batches, 1 << 20, |placed| {
                    records.push((of(placed.record.key), of(placed.record.value)));
                })
                .expect("fetched batches should be valid");
                // A response may hold only a transaction marker.
                offset = headers(&batches).last().map_or(offset, |batch| batch.header.next_offset().get());
            }
            logs.push(records);
        }
        logs
    }

    /// Sends ListOffsets to the leader. Timestamp -1 requests the high watermark, and -2 the log start offset.
    pub async fn offset(&self, topic: &str, partition: usize, timestamp: i64) -> Result<i64, ClientError> {
        self.offset_with_isolation(topic, partition, timestamp, IsolationLevel::ReadUncommitted).await
    }

    /// Like [`Self::offset`]. With `read_committed`, timestamp -1 requests the last stable offset.
    pub async fn offset_with_isolation(
        &self,
        topic: &str,
        partition: usize,
        timestamp: i64,
        isolation: IsolationLevel,
    ) -> Result<i64, ClientError> {
        let (_, view) = self.partition(topic, partition).await?;
        self.offset_at(view.leader.ok_or(ClientError::NoLeader)?, topic, partition, timestamp, isolation).await
    }

    /// Like [`Self::offset_with_isolation`], from a broker that Metadata may not name as the leader.
    pub async fn offset_at(
        &self,
        broker: i32,
        topic: &str,
        partition: usize,
        timestamp: i64,
        isolation: IsolationLevel,
    ) -> Result<i64, ClientError> {
        let entry = ListOffsetsPartition {
            partition_index: i32::try_from(partition).expect("value fits the target type"),
            current_leader_epoch: -1,
            timestamp,
        };
        let topics = vec![ListOffsetsTopic { name: topic.to_owned(), partitions: vec![entry] }];
        let request =
            ListOffsetsRequest { replica_id: -1, isolation_level: isolation as i8, topics, ..Default::default() };
        let response = self.peer(broker)?.call(&request, 11, REQUEST_TIMEOUT).await?;
        let entry = &response.topics[0].partitions[0];
        check_error_code(entry.error_code)?;
        Ok(entry.offset)
    }

    /// Deletes the records below `offset`, or below the high watermark if it is -1. The request goes to the leader, or
    /// to any broker if the topic is unknown.
    pub async fn delete_records(
        &self,
        tp: &TopicPartition,
        offset: i64,
    ) -> Result<DeleteRecordsPartitionResult, ClientError> {
        let index = usize::try_from(tp.1).expect("index is not negative");
        let leader = self.partition(&tp.0, index).await.ok().and_then(|(_, view)| view.leader);
        let peer = leader.map_or_else(|| Ok(self.any_peer()), |leader| self.peer(leader))?;
        let partitions = vec![DeleteRecordsPartition { partition_index: tp.1, offset }];
        let topics = vec![DeleteRecordsTopic { name: tp.0.clone(), partitions }];
        let response = peer.call(&DeleteRecordsRequest { topics, timeout_ms: 2000 }, 2, REQUEST_TIMEOUT).await?;
        Ok(response.topics[0].partitions[0].clone())
    }

    /// Returns the log start offset, the high watermark and the leader epoch history of a partition, according to its
    /// leader.
    pub async fn committed_log(&self, topic: &str, partition: usize) -> Result<CommittedRange, ClientError> {
        let start = Offset::new(self.offset(topic, partition, EARLIEST).await?);
        let high_watermark = Offset::new(self.offset(topic, partition, LATEST).await?);
        let (_, view) = self.partition(topic, partition).await?;
        let leader = self.peer(view.leader.ok_or(ClientError::NoLeader)?)?;
        let mut epochs = Vec::new();
        let mut epoch = view.leader_epoch;
        while epoch >= 0 {
            let entry = OffsetForLeaderPartition {
                partition: i32::try_from(partition).expect("value fits the target type"),
                current_leader_epoch: view.leader_epoch,
                leader_epoch: epoch,
            };
            let topics = vec![OffsetForLeaderTopic { topic: topic.to_owned(), partitions: vec![entry] }];
            let response =
                leader.call(&OffsetForLeaderEpochRequest { replica_id: -1, topics }, 4, REQUEST_TIMEOUT).await?;
            let entry = &response.topics[0].partitions[0];
            check_error_code(entry.error_code)?;
            let found = LeaderEpoch::from_wire(entry.leader_epoch).zip(Offset::from_wire(entry.end_offset));
            epoch = found.map_or(-1, |(found, _)| found.get() - 1);
            epochs.extend(found);
        }
        epochs.reverse();
        Ok(CommittedRange { start, high_watermark, epochs })
    }
}

/// One batch of a produce request.
pub struct ProduceParams<'a> {
    pub topic: &'a str,
    pub id: Uuid,
    pub partition: i32,
    pub acks: i16,
    pub records: &'a Bytes,
}

/// One partition of a fetch request.
pub struct FetchParams<'a> {
    pub id: Uuid,
    pub partition: i32,
    pub offset: i64,
    pub leader_epoch: i32,
    pub bytes_max: i32,
    pub rack: &'a str,
}
