//! Tests for consumer groups (KIP-848), and the helpers that they share.

mod heartbeats;
mod migration;
mod offsets;
mod randomized;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use sakia_protocol::codec::{Reader, Writer};
use sakia_protocol::ids::{TopicId, TopicIdPartition};
use sakia_protocol::messages::consumer_group_describe::DescribedGroup;
use sakia_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};
use usize_cast::FromUsize;

use super::*;
use crate::group::consumer::ConsumerConfig;
use crate::group::consumer::assignor::Assignor;
use crate::group::metadata::{EffectiveGroupConfig, GroupType, MetadataSource, TopicMetadata};
use crate::group::streams::StreamsConfig;

/// The ID of the topic `t`, which has four partitions at first.
pub(super) const TOPIC_ID: TopicId = Uuid::from_bytes([1; 16]);

/// Topics and a config that tests can change.
pub(super) struct FakeMetadata {
    topics: Mutex<BTreeMap<String, TopicMetadata>>,
    pub(super) config: Mutex<EffectiveGroupConfig>,
    consumer_config: Mutex<ConsumerConfig>,
    pub(super) streams_config: Mutex<StreamsConfig>,
    /// The rack that leads each partition index of all topics.
    pub(super) leader_racks: Mutex<Vec<&'static str>>,
    /// Tests must increment this when they change a config or a rack.
    pub(super) version: Mutex<i64>,
    /// How often all topics were read.
    scans: Mutex<usize>,
    /// How many more times `has_time_to_match` returns true.
    time_checks_left: Mutex<usize>,
    /// The topics that the ACLs hide. Tests only add to them.
    denied: Mutex<BTreeSet<String>>,
    /// How often the ACLs were applied.
    acl_checks: Mutex<usize>,
}

impl FakeMetadata {
    pub(super) fn new() -> Arc<Self> {
        let config = EffectiveGroupConfig {
            session_timeout: ms(45_000),
            heartbeat_interval: ms(5000),
            assignment_interval: Duration::ZERO,
            max_size: usize::MAX,
        };
        let consumer_config = ConsumerConfig {
            assignors: Arc::new([Assignor::Uniform, Assignor::Range]),
            allows_upgrade: true,
            allows_downgrade: true,
        };
        let topics = BTreeMap::from([("t".to_owned(), TopicMetadata { id: TOPIC_ID, partitions: 4 })]);
        Arc::new(Self {
            topics: Mutex::new(topics),
            config: Mutex::new(config),
            consumer_config: Mutex::new(consumer_config),
            streams_config: Mutex::default(),
            leader_racks: Mutex::default(),
            version: Mutex::new(0),
            scans: Mutex::new(0),
            time_checks_left: Mutex::new(usize::MAX),
            denied: Mutex::default(),
            acl_checks: Mutex::new(0),
        })
    }
}

impl MetadataSource for FakeMetadata {
    fn topic(&self, name: &str) -> Option<TopicMetadata> {
        self.topics.lock().unwrap().get(name).copied()
    }

    fn topic_name(&self, id: TopicId) -> Option<String> {
        self.topics.lock().unwrap().iter().find(|(_, topic)| topic.id == id).map(|(name, _)| name.clone())
    }

    fn topic_names_from(&self, first: &str) -> Box<dyn Iterator<Item = String> + '_> {
        *self.scans.lock().unwrap() += 1;
        let topics = self.topics.lock().unwrap();
        let names: Vec<String> = topics.keys().filter(|name| name.as_str() >= first).cloned().collect();
        Box::new(names.into_iter())
    }

    fn has_time_to_match(&self) -> bool {
        let mut left = self.time_checks_left.lock().unwrap();
        left.checked_sub(1).map(|fewer| *left = fewer).is_some()
    }

    fn version(&self) -> i64 {
        *self.version.lock().unwrap()
    }

    fn leader_rack(&self, partition: &TopicIdPartition) -> Option<String> {
        self.leader_racks.lock().unwrap().get(partition.partition.index()).map(|rack| (*rack).to_owned())
    }

    fn group_config(&self, _group_type: GroupType, _group_id: &str) -> EffectiveGroupConfig {
        *self.config.lock().unwrap()
    }

    fn consumer_config(&self) -> ConsumerConfig {
        self.consumer_config.lock().unwrap().clone()
    }

    fn streams_config(&self, _group_id: &str) -> StreamsConfig {
        self.streams_config.lock().unwrap().clone()
    }

    fn acl_version(&self) -> Option<u64> {
        Some(u64::from_usize(self.denied.lock().unwrap().len()))
    }

    fn denied_topics(&self, _principal: &ClientPrincipal, topics: &BTreeSet<String>) -> BTreeSet<String> {
        *self.acl_checks.lock().unwrap() += 1;
        topics & &*self.denied.lock().unwrap()
    }
}

/// Checks a record's encoding, and that every truncation of its value is rejected. `ID` stands for [`TOPIC_ID`].
pub(super) fn assert_bytes(record: &GroupRecord, key: &str, value: &str) {
    let [key, value] = [key, value].map(|text| {
        let text = text.replace("ID", &"01".repeat(16));
        (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect::<Bytes>()
    });
    assert_eq!((record.key(), record.value()), (Ok(key.clone()), Ok(Some(value.clone()))));
    assert_eq!(GroupRecord::decode(&key, Some(&value)), Ok(Some(record.clone())));
    assert!((0..value.len()).all(|len| GroupRecord::decode(&key, Some(&value.slice(..len))).is_err()));
}

/// A heartbeat that reports no changes.
pub(super) fn heartbeat(member_id: &str, member_epoch: i32) -> ConsumerGroupHeartbeatRequest {
    let group_id = GROUP.to_owned();
    let member_id = member_id.to_owned();
    ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, ..Default::default() }
}

/// A heartbeat with all fields, of a member that subscribes to `t` and owns some of its partitions.
fn owning(member_id: &str, member_epoch: i32, partitions: &[i32]) -> ConsumerGroupHeartbeatRequest {
    let owned =
        (!partitions.is_empty()).then(|| TopicPartitions { topic_id: TOPIC_ID, partitions: partitions.to_vec() });
    ConsumerGroupHeartbeatRequest {
        rebalance_timeout_ms: 30_000,
        subscribed_topic_names: Some(vec!["t".to_owned()]),
        topic_partitions: Some(owned.into_iter().collect()),
        ..heartbeat(member_id, member_epoch)
    }
}

pub(super) fn joining(member_id: &str) -> ConsumerGroupHeartbeatRequest {
    owning(member_id, 0, &[])
}

fn as_instance(instance_id: &str, request: ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest { instance_id: Some(instance_id.to_owned()), ..request }
}

/// Writes the partitions of `t` as a classic consumer does.
fn write_partitions(w: &mut Writer, partitions: &[i32]) {
    w.i32(1);
    w.string("t").unwrap();
    w.array(partitions, 0).unwrap();
}

fn read_partitions(r: &mut Reader<'_>) -> Vec<i32> {
    (0..r.i32().unwrap()).flat_map(|_| r.string().and_then(|_| r.array::<i32>(0)).unwrap()).collect()
}

/// The `JoinGroup` request of a classic consumer of `t` that keeps some partitions during the rebalance.
fn classic_joining(member_id: &str, instance: Option<&str>, owned: &[i32]) -> JoinGroupRequest {
    let mut w = Writer::new();
    w.i16(1);
    w.array(&["t".to_owned()], 0).unwrap();
    w.nullable_bytes(None).unwrap();
    write_partitions(&mut w, owned);
    let protocols = vec![JoinGroupRequestProtocol { name: "range".to_owned(), metadata: w.into_bytes() }];
    JoinGroupRequest { protocols, ..join_request(member_id, instance) }
}

fn classic_assignment(member_id: &str, partitions: &[i32], user_data: Option<&[u8]>) -> SyncGroupRequestAssignment {
    let mut w = Writer::new();
    w.i16(1);
    write_partitions(&mut w, partitions);
    w.nullable_bytes(user_data).unwrap();
    SyncGroupRequestAssignment { member_id: member_id.to_owned(), assignment: w.into_bytes() }
}

fn assigned_partitions(response: &SyncGroupResponse) -> Vec<i32> {
    let mut r = Reader::new(&response.assignment);
    r.i16().map(|_| read_partitions(&mut r)).unwrap_or_default()
}

impl Harness {
    fn consumer_heartbeat(&mut self, request: ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatResponse {
        let ticket = self.send(GroupRequestBody::ConsumerHeartbeat(request));
        self.expect_consumer_heartbeat(ticket)
    }

    fn expect_consumer_heartbeat(&mut self, ticket: Ticket) -> ConsumerGroupHeartbeatResponse {
        match self.take_response(ticket) {
            Some(GroupResponse::ConsumerHeartbeat(response)) => response,
            other => panic!("expected a ConsumerGroupHeartbeat response, got {other:?}"),
        }
    }

    /// Sends a heartbeat that must succeed. Returns the member epoch and the indexes of the assigned partitions.
    pub(super) fn accepted(&mut self, request: ConsumerGroupHeartbeatRequest) -> (i32, Option<Vec<i32>>) {
        let response = self.consumer_heartbeat(request);
        assert_eq!(response.error_code, 0, "{response:?}");
        let topics = response.assignment.map(|assignment| assignment.topic_partitions.into_iter());
        (response.member_epoch, topics.map(|topics| topics.flat_map(|topic| topic.partitions).collect()))
    }

    pub(super) fn rejected(&mut self, request: ConsumerGroupHeartbeatRequest) -> ErrorCode {
        ErrorCode::from_wire(self.consumer_heartbeat(request).error_code)
    }

    fn describe_consumer_group(&mut self) -> DescribedGroup {
        let ticket = self.send(GroupRequestBody::ConsumerDescribe { group_id: GROUP.to_owned() });
        match self.take_response(ticket) {
            Some(GroupResponse::ConsumerDescribe(group)) => group,
            other => panic!("expected a ConsumerGroupDescribe response, got {other:?}"),
        }
    }

    /// Creates, extends or, with no partitions, deletes a topic. Every byte of its ID is `id`.
    pub(super) fn set_topic(&mut self, name: &str, id: u8, partitions: i32) {
        self.metadata.topics.lock().unwrap().remove(name);
        let topic =
            (partitions > 0).then(|| (name.to_owned(), TopicMetadata { id: Uuid::from_bytes([id; 16]), partitions }));
        self.metadata.topics.lock().unwrap().extend(topic);
        *self.metadata.version.lock().unwrap() += 1;
        self.coordinator.on_topic_changed(name);
    }

    /// Forms a stable group in epoch 3, in which `a` owns partitions 0 and 1, and `b` owns 2 and 3.
    pub(super) fn stable_consumers() -> Self {
        let mut harness = Self::new();
        assert_eq!(harness.accepted(joining("a")), (2, Some(vec![0, 1, 2, 3])));
        assert_eq!(harness.accepted(joining("b")), (3, Some(vec![])));
        assert_eq!(harness.accepted(heartbeat("a", 2)), (2, Some(vec![0, 1])));
        assert_eq!(harness.accepted(owning("a", 2, &[0, 1])), (3, Some(vec![0, 1])));
        assert_eq!(harness.accepted(heartbeat("b", 3)), (3, Some(vec![2, 3])));
        harness
    }

    /// Returns the last record of each key that is not a tombstone.
    pub(super) fn compacted_log(&self) -> Vec<GroupRecord> {
        let records = self.log.iter().flat_map(|append| &append.records);
        let latest: BTreeMap<Bytes, &GroupRecord> = records.map(|record| (record.key().unwrap(), record)).collect();
        latest.into_values().filter(|record| record.value().unwrap().is_some()).cloned().collect()
    }

    pub(super) fn replace_log(&mut self, records: Vec<GroupRecord>) {
        self.log = vec![Append { number: crate::AppendNumber(0), kind: AppendKind::Plain, records }];
    }
}
