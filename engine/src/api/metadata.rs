//! Handles Metadata, which returns brokers, topics and partition leaders from the shard's metadata image.
//!
//! Read replicas are listed in the replicas and the ISR of the partitions that they replicate, because the Java
//! consumer ignores a preferred read replica that is not listed there. Admin tools get the real assignment from
//! `describe_topic_partitions`.

use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_config::internal_topics::{OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC, WAL_METADATA_TOPIC};
use sakia_io::oneshot;
use sakia_metadata::Image;
use sakia_metadata::image::{BrokerState, PartitionImage, TopicImage};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Uuid};
use sakia_protocol::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic,
};

use super::{ApiContext, decode, deduplicate_by, respond};
use crate::cluster::messages::ControlMessage;
use crate::partition::has_read_replicas;

/// The value of an authorized operations field that was not requested.
const AUTHORIZED_OPERATIONS_OMITTED: i32 = i32::MIN;

/// The topics that only brokers may write to. Metadata responses mark them as internal.
pub(crate) const INTERNAL_TOPICS: &[&str] = &[OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC, WAL_METADATA_TOPIC];

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    let body: MetadataRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let requested = requested_topics(body.topics, request.api_version);
    let creation_errors = match &requested {
        RequestedTopics::Listed(topics) if body.allow_auto_topic_creation => create_missing(&context, topics).await,
        _ => BTreeMap::new(),
    };
    let response = context.replicas.with_image(|image| {
        let topics = match &requested {
            RequestedTopics::All => {
                image.topics_by_name().map(|topic| describe_topic(&context, image, topic)).collect()
            }
            RequestedTopics::Listed(topics) => {
                topics.iter().map(|topic| describe_requested_topic(&context, image, topic, &creation_errors)).collect()
            }
        };
        MetadataResponse {
            brokers: brokers(image),
            cluster_id: Some(image.cluster_id.clone()),
            controller_id: advertised_controller_id(&context, image),
            topics,
            cluster_authorized_operations: AUTHORIZED_OPERATIONS_OMITTED,
            ..MetadataResponse::default()
        }
    });
    respond(&request, &response)
}

enum RequestedTopics {
    All,
    Listed(Vec<MetadataRequestTopic>),
}

/// Interprets the request's topic list. In version 0, which has no null list, an empty list means all topics. In later
/// versions it means none.
fn requested_topics(topics: Option<Vec<MetadataRequestTopic>>, version: i16) -> RequestedTopics {
    match topics {
        None => RequestedTopics::All,
        Some(topics) if topics.is_empty() && version == 0 => RequestedTopics::All,
        Some(topics) => RequestedTopics::Listed(deduplicate_by(topics, |topic| (topic.name.clone(), topic.topic_id))),
    }
}

/// Asks the controller to auto-create the requested topics that do not exist. Returns the error of each topic that
/// could not be created.
async fn create_missing(context: &ApiContext, topics: &[MetadataRequestTopic]) -> BTreeMap<String, ErrorCode> {
    if !context.config.auto_create_topics {
        return BTreeMap::new();
    }
    let missing: Vec<String> = context.replicas.with_image(|image| {
        let names = topics.iter().filter_map(|topic| topic.name.as_deref());
        names.filter(|name| image.topic_named(name).is_none()).map(str::to_owned).collect()
    });
    if missing.is_empty() {
        return BTreeMap::new();
    }
    let (reply, receiver) = oneshot();
    let message = ControlMessage::AutoCreateTopics { names: missing, reply };
    if context.control.send(message).await.is_err() {
        return BTreeMap::new();
    }
    receiver.await.unwrap_or_default().into_iter().filter(|(_, error)| *error != ErrorCode::None).collect()
}

fn describe_requested_topic(
    context: &ApiContext,
    image: &Image,
    requested: &MetadataRequestTopic,
    creation_errors: &BTreeMap<String, ErrorCode>,
) -> MetadataResponseTopic {
    if let Some(name) = &requested.name {
        if let Some(topic) = image.topic_named(name) {
            return describe_topic(context, image, topic);
        }
        let error = creation_errors.get(name).copied().unwrap_or(ErrorCode::UnknownTopicOrPartition);
        return topic_error(Some(name.clone()), Uuid::ZERO, error);
    }
    match image.topic(&requested.topic_id) {
        Some(topic) => describe_topic(context, image, topic),
        None => topic_error(None, requested.topic_id, ErrorCode::UnknownTopicId),
    }
}

fn topic_error(name: Option<String>, topic_id: Uuid, error: ErrorCode) -> MetadataResponseTopic {
    MetadataResponseTopic {
        error_code: error.code(),
        name,
        topic_id,
        topic_authorized_operations: AUTHORIZED_OPERATIONS_OMITTED,
        ..MetadataResponseTopic::default()
    }
}

fn describe_topic(context: &ApiContext, image: &Image, topic: &TopicImage) -> MetadataResponseTopic {
    let mut read_replicas: Vec<i32> = image.read_replicas().map(BrokerId::get).collect();
    if !read_replicas.is_empty() && !has_read_replicas(topic, &context.replicas.metadata().topic_config(topic)) {
        read_replicas.clear();
    }
    let entries = topic.partitions.iter().zip(0..).map(|(partition, index)| {
        let mut entry = describe_partition(image, partition, index);
        entry.replica_nodes.extend(&read_replicas);
        entry.isr_nodes.extend(&read_replicas);
        entry
    });
    MetadataResponseTopic {
        error_code: ErrorCode::None.code(),
        name: Some(topic.name.clone()),
        topic_id: topic.id,
        is_internal: INTERNAL_TOPICS.contains(&topic.name.as_str()),
        partitions: entries.collect(),
        topic_authorized_operations: AUTHORIZED_OPERATIONS_OMITTED,
    }
}

fn describe_partition(image: &Image, partition: &PartitionImage, index: i32) -> MetadataResponsePartition {
    let leader = live_leader(image, partition);
    MetadataResponsePartition {
        error_code: if leader.is_some() { ErrorCode::None } else { ErrorCode::LeaderNotAvailable }.code(),
        partition_index: index,
        leader_id: BrokerId::to_wire(leader),
        leader_epoch: partition.leader_epoch.get(),
        replica_nodes: partition.replicas.iter().map(|id| id.get()).collect(),
        isr_nodes: partition.isr.iter().map(|member| member.broker.get()).collect(),
        offline_replicas: offline_replicas(image, partition),
    }
}

/// Returns the replicas whose broker is fenced or not registered, or whose log directory has failed.
pub(super) fn offline_replicas(image: &Image, partition: &PartitionImage) -> Vec<i32> {
    let is_offline = |id: &&BrokerId| !is_alive(image, id) || partition.offline_replicas.contains(id);
    partition.replicas.iter().filter(is_offline).map(|id| id.get()).collect()
}

fn is_alive(image: &Image, id: &BrokerId) -> bool {
    image.brokers.get(id).is_some_and(|broker| !broker.is_fenced())
}

/// Returns the leader of a partition, unless it is fenced or not registered.
pub(super) fn live_leader(image: &Image, partition: &PartitionImage) -> Option<BrokerId> {
    partition.leader.filter(|leader| is_alive(image, leader))
}

/// Returns the brokers that clients can connect to. As in Kafka, fenced brokers are omitted.
fn brokers(image: &Image) -> Vec<MetadataResponseBroker> {
    let live = image.brokers.iter().filter(|(_, broker)| broker.state != BrokerState::Fenced);
    live.filter_map(|(id, broker)| {
        let listener = broker.listeners.first()?;
        Some(MetadataResponseBroker {
            node_id: id.get(),
            host: listener.host.clone(),
            port: i32::from(listener.port),
            rack: broker.rack.clone(),
        })
    })
    .collect()
}

/// Returns the broker id to advertise as the controller. As in KRaft, this is a live broker, which forwards admin
/// requests to the real controller.
pub(super) fn advertised_controller_id(context: &ApiContext, image: &Image) -> i32 {
    let node_id = context.config.node_id;
    let live = |id: &BrokerId| image.brokers.get(id).is_some_and(|b| b.state == BrokerState::Active);
    let chosen = if live(&node_id) { Some(node_id) } else { image.brokers.keys().copied().find(|id| live(id)) };
    BrokerId::to_wire(chosen)
}
