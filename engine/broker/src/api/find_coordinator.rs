//! Handles FindCoordinator. A coordinator is the leader of the key's partition of an internal topic.

use sakia_config::internal_topics::{OFFSETS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC};
use sakia_coordinator::share::SharePartitionKey;
use sakia_metadata::Image;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_protocol::messages::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};
use sakia_replica::cluster::messages::ControlMessage;
use sakia_replica::coordinators::coordinator_partition;

use super::ApiContext;
use super::repeats::respond_to_each;

/// Kafka's coordinator key types are 0 for a group, 1 for a transaction and 2 for a share group.
pub(super) const KEY_GROUP: i8 = 0;
pub(super) const KEY_TRANSACTION: i8 = 1;
pub(super) const KEY_SHARE: i8 = 2;

/// The first version that has [`KEY_SHARE`].
const SHARE_VERSION: i16 = 6;

/// The first version that can look up several keys.
pub(super) const BATCHED_VERSION: i16 = 4;

/// As in Kafka, an error message starts with the default text for its code.
const INVALID_KEY_TYPE: &str = "This most likely occurs because of a request being malformed by the client library or \
     the message was sent to an incompatible broker. See the broker logs for more details. The key or its type is \
     not supported.";

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let topic = CoordinatorTopic::of(body.key_type).filter(|topic| {
        let has_shares = || context.replicas.with_image(Image::has_share_and_streams_groups);
        topic.name != SHARE_STATE_TOPIC || (request.api_version >= SHARE_VERSION && has_shares())
    });
    let is_batched = request.api_version >= BATCHED_VERSION;
    if let Some(topic) = topic
        && !(is_batched && body.coordinator_keys.is_empty())
    {
        create_if_missing(context, topic.name).await;
    }
    if is_batched {
        let find = |key| std::future::ready(find_coordinator(context, key, topic, &request.listener.name));
        let coordinators = respond_to_each(body.coordinator_keys, request.api_version, String::clone, find).await;
        return FindCoordinatorResponse { coordinators, ..FindCoordinatorResponse::default() };
    }
    let found = find_coordinator(context, body.key, topic, &request.listener.name);
    FindCoordinatorResponse {
        error_code: found.error_code,
        // In these versions Kafka also has a message for success.
        error_message: if found.error_code == 0 {
            Some(ErrorCode::None.name().to_owned())
        } else {
            found.error_message
        },
        node_id: found.node_id,
        host: found.host,
        port: found.port,
        ..FindCoordinatorResponse::default()
    }
}

/// The internal topic of one type of coordinator.
#[derive(Clone, Copy)]
struct CoordinatorTopic {
    name: &'static str,
    replication_factor_key: &'static str,
}

impl CoordinatorTopic {
    fn of(key_type: i8) -> Option<Self> {
        let (name, replication_factor_key) = match key_type {
            KEY_GROUP => (OFFSETS_TOPIC, "offsets.topic.replication.factor"),
            KEY_TRANSACTION => (TRANSACTION_STATE_TOPIC, "transaction.state.log.replication.factor"),
            KEY_SHARE => (SHARE_STATE_TOPIC, "share.coordinator.state.topic.replication.factor"),
            _ => return None,
        };
        Some(Self { name, replication_factor_key })
    }
}

fn find_coordinator(context: &ApiContext, key: String, topic: Option<CoordinatorTopic>, listener: &str) -> Coordinator {
    let topic = topic.filter(|topic| topic.name != SHARE_STATE_TOPIC || SharePartitionKey::parse(&key).is_some());
    let Some(CoordinatorTopic { name: topic, replication_factor_key }) = topic else {
        return error_entry(key, ErrorCode::InvalidRequest, INVALID_KEY_TYPE);
    };
    let Some(partition) = context.replicas.with_image(|image| coordinator_partition(image, topic, &key)) else {
        let reason = format!(
            "{topic} does not exist yet. If this persists, check that there are at least {replication_factor_key} \
             brokers."
        );
        return unavailable(key, &reason);
    };
    let Some((leader, _)) = context.replicas.metadata().leader_of(&partition) else {
        return unavailable(key, "Its partition has no leader.");
    };
    let leader = context.replicas.metadata().presumed_leader(&partition).unwrap_or(leader);
    let Some((_, host, port, _)) = context.replicas.metadata().endpoints(vec![leader], listener).pop() else {
        return unavailable(key, &format!("Its broker does not advertise the listener {listener}."));
    };
    Coordinator {
        key,
        node_id: leader.get(),
        host,
        port: port.into(),
        error_code: ErrorCode::None.code(),
        error_message: Some(String::new()),
    }
}

fn unavailable(key: String, reason: &str) -> Coordinator {
    error_entry(key, ErrorCode::CoordinatorNotAvailable, &format!("The coordinator is not available. {reason}"))
}

fn error_entry(key: String, code: ErrorCode, message: &str) -> Coordinator {
    Coordinator {
        key,
        node_id: BrokerId::to_wire(None),
        host: String::new(),
        port: -1,
        error_code: code.code(),
        error_message: Some(message.to_owned()),
    }
}

/// Returns the `__consumer_offsets` partition that stores a group, creating the topic if it does not exist. Returns
/// `None` if the topic is not available yet.
pub(super) async fn offsets_partition(context: &ApiContext, group: &str) -> Option<TopicIdPartition> {
    create_if_missing(context, OFFSETS_TOPIC).await;
    context.replicas.with_image(|image| coordinator_partition(image, OFFSETS_TOPIC, group))
}

async fn create_if_missing(context: &ApiContext, topic: &str) {
    if context.replicas.with_image(|image| image.topic_named(topic).is_none()) {
        let names = vec![topic.to_owned()];
        let message = |reply| ControlMessage::AutoCreateTopics { names, requester: None, reply };
        context.replicas.control.request(message).await;
    }
}
