//! Handles Metadata, which returns brokers, topics and partition leaders from the shard's metadata image.
//!
//! Read replicas are listed in the replicas and the ISR of the partitions that they replicate, because the Java
//! consumer ignores a preferred read replica that is not listed there. Admin tools get the real assignment from
//! `describe_topic_partitions`.

use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_config::internal_topics::{OFFSETS_TOPIC, WAL_METADATA_TOPIC};
use sakia_io::oneshot;
use sakia_metadata::Image;
use sakia_metadata::image::{PartitionImage, Standing, TopicImage};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Uuid};
use sakia_protocol::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic,
};

use super::{ApiContext, decode, each_once, respond};
use crate::cluster::messages::ControlMessage;
use crate::partition::is_copied;

/// The value of an authorized operations field that was not requested.
const OPERATIONS_UNKNOWN: i32 = i32::MIN;

/// The topics that only brokers may write to. Metadata responses mark them as internal.
pub(crate) const INTERNAL_TOPICS: &[&str] = &[OFFSETS_TOPIC, WAL_METADATA_TOPIC];

pub(super) async fn answer(context: Rc<ApiContext>, request: Request) -> Response {
    let body: MetadataRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let wanted = wanted(body.topics, request.api_version);
    let created = match &wanted {
        Wanted::Listed(topics) if body.allow_auto_topic_creation => create_missing(&context, topics).await,
        _ => BTreeMap::new(),
    };
    let response = context.replicas.with_image(|image| {
        let topics = match &wanted {
            Wanted::All => image.topics_by_name().map(|topic| describe(&context, image, topic)).collect(),
            Wanted::Listed(topics) => topics.iter().map(|topic| look_up(&context, image, topic, &created)).collect(),
        };
        MetadataResponse {
            brokers: brokers(image),
            cluster_id: Some(image.cluster_id.clone()),
            controller_id: controller(&context, image),
            topics,
            cluster_authorized_operations: OPERATIONS_UNKNOWN,
            ..MetadataResponse::default()
        }
    });
    respond(&request, &response)
}

enum Wanted {
    All,
    Listed(Vec<MetadataRequestTopic>),
}

/// Interprets the request's topic list. In version 0, which has no null list, an empty list means all topics. In later
/// versions it means none.
fn wanted(topics: Option<Vec<MetadataRequestTopic>>, version: i16) -> Wanted {
    match topics {
        None => Wanted::All,
        Some(topics) if topics.is_empty() && version == 0 => Wanted::All,
        Some(topics) => Wanted::Listed(each_once(topics, |topic| (topic.name.clone(), topic.topic_id))),
    }
}

/// Asks the controller to auto-create the requested topics that do not exist. Returns the error of each topic that
/// could not be created.
async fn create_missing(context: &ApiContext, topics: &[MetadataRequestTopic]) -> BTreeMap<String, ErrorCode> {
    if !context.config.auto_create {
        return BTreeMap::new();
    }
    let missing: Vec<String> = context.replicas.with_image(|image| {
        let names = topics.iter().filter_map(|topic| topic.name.as_deref());
        names.filter(|name| image.topic_named(name).is_none()).map(str::to_owned).collect()
    });
    if missing.is_empty() {
        return BTreeMap::new();
    }
    let (reply, answer) = oneshot();
    let message = ControlMessage::AutoCreate { names: missing, reply };
    if context.control.send(message).await.is_err() {
        return BTreeMap::new();
    }
    answer.await.unwrap_or_default().into_iter().filter(|(_, error)| *error != ErrorCode::None).collect()
}

fn look_up(
    context: &ApiContext,
    image: &Image,
    wanted: &MetadataRequestTopic,
    created: &BTreeMap<String, ErrorCode>,
) -> MetadataResponseTopic {
    if let Some(name) = &wanted.name {
        if let Some(topic) = image.topic_named(name) {
            return describe(context, image, topic);
        }
        let error = created.get(name).copied().unwrap_or(ErrorCode::UnknownTopicOrPartition);
        return missing(Some(name.clone()), Uuid::ZERO, error);
    }
    match image.topic(&wanted.topic_id) {
        Some(topic) => describe(context, image, topic),
        None => missing(None, wanted.topic_id, ErrorCode::UnknownTopicId),
    }
}

fn missing(name: Option<String>, topic_id: Uuid, error: ErrorCode) -> MetadataResponseTopic {
    MetadataResponseTopic {
        error_code: error.code(),
        name,
        topic_id,
        topic_authorized_operations: OPERATIONS_UNKNOWN,
        ..MetadataResponseTopic::default()
    }
}

fn describe(context: &ApiContext, image: &Image, topic: &TopicImage) -> MetadataResponseTopic {
    let mut copying: Vec<i32> = image.read_replicas().map(BrokerId::get).collect();
    if !copying.is_empty() && !is_copied(topic, &context.replicas.metadata().topic_config(topic)) {
        copying.clear();
    }
    let rows = topic.partitions.iter().zip(0..).map(|(partition, index)| {
        let mut row = describe_partition(image, partition, index);
        row.replica_nodes.extend(&copying);
        row.isr_nodes.extend(&copying);
        row
    });
    MetadataResponseTopic {
        error_code: ErrorCode::None.code(),
        name: Some(topic.name.clone()),
        topic_id: topic.id,
        is_internal: INTERNAL_TOPICS.contains(&topic.name.as_str()),
        partitions: rows.collect(),
        topic_authorized_operations: OPERATIONS_UNKNOWN,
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
        offline_replicas: partition.replicas.iter().filter(|id| !is_alive(image, id)).map(|id| id.get()).collect(),
    }
}

pub(super) fn is_alive(image: &Image, id: &BrokerId) -> bool {
    image.brokers.get(id).is_some_and(|broker| !broker.is_fenced())
}

/// Returns the leader of a partition, unless it is fenced or not registered.
pub(super) fn live_leader(image: &Image, partition: &PartitionImage) -> Option<BrokerId> {
    partition.leader.filter(|leader| is_alive(image, leader))
}

/// Returns the brokers that clients can connect to. As in Kafka, fenced brokers are omitted.
fn brokers(image: &Image) -> Vec<MetadataResponseBroker> {
    let live = image.brokers.iter().filter(|(_, broker)| broker.standing != Standing::Fenced);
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
pub(super) fn controller(context: &ApiContext, image: &Image) -> i32 {
    let me = context.config.node_id;
    let live = |id: &BrokerId| image.brokers.get(id).is_some_and(|b| b.standing == Standing::Active);
    let chosen = if live(&me) { Some(me) } else { image.brokers.keys().copied().find(|id| live(id)) };
    BrokerId::to_wire(chosen)
}
