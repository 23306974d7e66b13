//! A minimal client of share groups (KIP-932): heartbeats, a share session, and the admin requests.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sleep;
use sakia_network::peer::PeerClient;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use sakia_protocol::messages::share_acknowledge::{
    self, AcknowledgePartition, AcknowledgeTopic, ShareAcknowledgeRequest,
};
use sakia_protocol::messages::share_fetch::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic, PartitionData, ShareFetchRequest,
};
use sakia_protocol::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;

use crate::harness::client::{ClientError, KafkaClient, REQUEST_TIMEOUT, check_error_code};

pub const ACCEPT: i8 = 1;
pub const RELEASE: i8 = 2;
pub const REJECT: i8 = 3;
pub const RENEW: i8 = 4;

/// A topic ID and a partition index.
pub type SharePartition = (Uuid, i32);

/// The type with which to acknowledge each offset.
pub type Acknowledgements = BTreeMap<SharePartition, BTreeMap<i64, i8>>;

/// The entries of a response. That of a ShareAcknowledge request has only `acknowledge_error_code`.
pub type ShareResults = BTreeMap<SharePartition, PartitionData>;

/// Broker configs that let sessions and locks expire within a run. No record reaches the delivery limit.
pub const SHARE_CONFIGS: [(&str, &str); 12] = [
    ("share.coordinator.state.topic.num.partitions", "2"),
    ("share.coordinator.state.topic.replication.factor", "2"),
    ("group.share.session.timeout.ms", "1000"),
    ("group.share.min.session.timeout.ms", "1000"),
    ("group.share.heartbeat.interval.ms", "200"),
    ("group.share.min.heartbeat.interval.ms", "200"),
    ("group.share.assignment.interval.ms", "100"),
    ("group.share.record.lock.duration.ms", "1000"),
    ("group.share.min.record.lock.duration.ms", "1000"),
    ("group.share.partition.max.record.locks", "200"),
    ("group.share.delivery.count.limit", "25"),
    ("group.share.max.delivery.count.limit", "25"),
];

/// The value of `group.share.record.lock.duration.ms` in [`SHARE_CONFIGS`].
pub const LOCK_DURATION: Duration = Duration::from_secs(1);

/// Sets configs of a group, retrying until that has succeeded.
pub async fn configure_group(kafka: &KafkaClient, group: &str, configs: &[(&str, &str)]) {
    let config = |(name, value): &(&str, &str)| AlterableConfig {
        name: (*name).to_owned(),
        config_operation: 0,
        value: Some((*value).to_owned()),
    };
    let configs = configs.iter().map(config).collect();
    let resources = vec![AlterConfigsResource { resource_type: 32, resource_name: group.to_owned(), configs }];
    let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
    while !kafka.any_peer().call(&request, 1, REQUEST_TIMEOUT).await.is_ok_and(|it| it.responses[0].error_code == 0) {
        sleep(Duration::from_millis(50)).await;
    }
}

/// A member's state at the group coordinator.
pub struct ShareMember {
    /// The next heartbeat, which is always a full one.
    pub heartbeat: ShareGroupHeartbeatRequest,
    pub assignment: BTreeSet<SharePartition>,
}

impl ShareMember {
    pub fn new(group: &str, member_id: &str, topics: &[String]) -> Self {
        let heartbeat = ShareGroupHeartbeatRequest {
            group_id: group.to_owned(),
            member_id: member_id.to_owned(),
            subscribed_topic_names: Some(topics.to_vec()),
            ..Default::default()
        };
        Self { heartbeat, assignment: BTreeSet::new() }
    }

    /// Sends one heartbeat. After any error, the next one joins again.
    pub async fn send_heartbeat(&mut self, kafka: &KafkaClient) -> Result<(), ClientError> {
        let request = self.heartbeat.clone();
        self.heartbeat.member_epoch = 0;
        let response = kafka.coordinator(&request.group_id).await?.call(&request, 1, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        self.heartbeat.member_epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.iter();
            self.assignment = topics.flat_map(|it| it.partitions.iter().map(|index| (it.topic_id, *index))).collect();
        }
        Ok(())
    }
}

/// A member's session at one broker. After any error, the next fetch opens it again.
pub struct ShareSession {
    peer: Rc<PeerClient>,
    /// The IDs and the limits of the next fetch.
    pub template: ShareFetchRequest,
    pub timeout: Duration,
    next_epoch: i32,
    partitions: BTreeSet<SharePartition>,
}

impl ShareSession {
    pub fn new(peer: Rc<PeerClient>, group: &str, member_id: &str) -> Self {
        let template = ShareFetchRequest {
            group_id: Some(group.to_owned()),
            member_id: Some(member_id.to_owned()),
            max_wait_ms: 200,
            min_bytes: 1,
            max_records: 500,
            batch_size: 500,
            ..Default::default()
        };
        Self { peer, template, timeout: REQUEST_TIMEOUT, next_epoch: 0, partitions: BTreeSet::new() }
    }

    pub async fn fetch(
        &mut self,
        partitions: &BTreeSet<SharePartition>,
        acknowledgements: &Acknowledgements,
    ) -> Result<ShareResults, ClientError> {
        let epoch = std::mem::take(&mut self.next_epoch);
        let known = std::mem::replace(&mut self.partitions, partitions.clone());
        let listed: BTreeSet<_> = partitions.iter().chain(acknowledgements.keys()).copied().collect();
        let topics = listed.iter().map(|key| {
            let batches = acknowledgements.get(key).into_iter().flatten().map(|(&offset, &kind)| {
                AcknowledgementBatch { first_offset: offset, last_offset: offset, acknowledge_types: vec![kind] }
            });
            let partitions =
                vec![FetchPartition { partition_index: key.1, acknowledgement_batches: batches.collect() }];
            FetchTopic { topic_id: key.0, partitions }
        });
        let forgotten = known.union(&listed).filter(|key| epoch > 0 && !partitions.contains(key));
        let request = ShareFetchRequest {
            share_session_epoch: epoch,
            topics: topics.collect(),
            forgotten_topics_data: forgotten
                .map(|it| ForgottenTopic { topic_id: it.0, partitions: vec![it.1] })
                .collect(),
            ..self.template.clone()
        };
        let response = self.peer.call(&request, 2, self.timeout).await?;
        check_error_code(response.error_code)?;
        self.next_epoch = epoch + 1;
        let entries = response.responses.into_iter().flat_map(|topic| {
            topic.partitions.into_iter().map(move |entry| ((topic.topic_id, entry.partition_index), entry))
        });
        Ok(entries.collect())
    }

    /// Sends a ShareAcknowledge request, which also ends the session if it `is_final`.
    pub async fn acknowledge(
        &mut self,
        acknowledgements: &Acknowledgements,
        is_final: bool,
    ) -> Result<ShareResults, ClientError> {
        let epoch = std::mem::take(&mut self.next_epoch);
        let topics = acknowledgements.iter().map(|(&(topic_id, partition_index), kinds)| {
            let batches = kinds.iter().map(|(&offset, &kind)| share_acknowledge::AcknowledgementBatch {
                first_offset: offset,
                last_offset: offset,
                acknowledge_types: vec![kind],
            });
            let partitions = vec![AcknowledgePartition { partition_index, acknowledgement_batches: batches.collect() }];
            AcknowledgeTopic { topic_id, partitions }
        });
        let request = ShareAcknowledgeRequest {
            group_id: self.template.group_id.clone(),
            member_id: self.template.member_id.clone(),
            share_session_epoch: if is_final { -1 } else { epoch },
            is_renew_ack: acknowledgements.values().flatten().any(|(_, kind)| *kind == RENEW),
            topics: topics.collect(),
        };
        let response = self.peer.call(&request, 2, self.timeout).await?;
        check_error_code(response.error_code)?;
        self.next_epoch = request.share_session_epoch + 1;
        let entries = response.responses.into_iter().flat_map(|topic| {
            topic.partitions.into_iter().map(move |entry| {
                let data = PartitionData { acknowledge_error_code: entry.error_code, ..Default::default() };
                ((topic.topic_id, entry.partition_index), data)
            })
        });
        Ok(entries.collect())
    }
}

/// Returns the offsets that a response has acquired in one partition.
pub fn acquired_offsets(entry: &PartitionData) -> impl Iterator<Item = i64> {
    entry.acquired_records.iter().flat_map(|range| range.first_offset..=range.last_offset)
}
