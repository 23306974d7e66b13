//! Handles Metadata, which returns brokers, topics and partition leaders from the shard's metadata image.
//!
//! Read replicas are listed in the replicas and the ISR of the partitions that they replicate, because the Java
//! consumer ignores a preferred read replica that is not listed there. Admin tools get the real assignment from
//! `describe_topic_partitions`.
//!
//! A client sees only the brokers that advertise the listener to which it has connected.
//!
//! In a topic that uses relays, a client whose zone is known sees an in-sync follower there as the leader, with the
//! true leader epoch. Clients accept another leader in the same epoch, so relays can change at any time (R36).
//!
//! A broker that is cut off from the cluster names the brokers that it has lost, so that its clients move to them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::internal_topics::is_marked_internal;
use sakia_controller::apply::check_topic_name;
use sakia_io::{maybe_yield, now, sleep};
use sakia_metadata::Image;
use sakia_metadata::acl::ResourceType;
use sakia_metadata::image::{BrokerState, PartitionImage, TopicImage};
use sakia_metadata::relay::{has_listener, relay_in_zone};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, TopicId};
use sakia_protocol::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic,
};
use sakia_replica::cluster::messages::{ControlMessage, TopicRequester};
use sakia_replica::pacing::pace;
use sakia_replica::partition::has_read_replicas;
use sakia_replica::shard::CutOff;

use super::authorization::supported_operations;
use super::client_zone::ConnectionZone;
use super::{ApiContext, ENTRY_BYTES, deduplicate_by, missing_topic_error};

/// The first version in which a request can select topics by id. The two before it have the field but reject its use.
const TOPIC_IDS_FROM: i16 = 12;

/// The first version whose clients know `LISTENER_NOT_FOUND`.
const LISTENER_NOT_FOUND_FROM: i16 = 6;

/// How long a request waits while all brokers are fenced. Clients time out earlier, and retry on a new connection.
const LIVE_BROKER_WAIT_MAX: Duration = Duration::from_secs(90);
const LIVE_BROKER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The number of topics that one request creates. The others are reported as unknown, so the client asks again.
const AUTO_CREATED_TOPICS_MAX: usize = 1000;

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: MetadataRequest,
    zone: &ConnectionZone,
) -> MetadataResponse {
    // The authorization rule lists the allowed topics, so after it an empty list means none even in version 0.
    let version = request.api_version.max(context.access_control.is_enabled().into());
    let topics = body.topics;
    let select = move || requested_topics(topics.as_deref(), version).ok_or_else(|| reject(topics));
    let requested = match request.run_sized(select).await {
        Ok(requested) => requested,
        Err(response) => return response,
    };
    wait_for_live_broker(context).await;
    let creation_errors = match &requested {
        RequestedTopics::Names(names) if body.allow_auto_topic_creation => {
            create_missing(context, request, names).await
        }
        _ => BTreeMap::new(),
    };
    request.reserve_memory(count_entries(context, &requested).await * ENTRY_BYTES).await;

    let image = context.replicas.metadata().snapshot();
    let listener = &request.listener.name;
    let reachable = image.read_replicas().filter(|id| is_reachable(&image, *id, listener));
    let describer = TopicDescriber {
        context,
        request,
        image: &image,
        cut_off: context.replicas.metadata().cut_off(),
        relay_zone: context.zones.relay_zone(zone, request),
        read_replicas: reachable.map(BrokerId::get).collect(),
        operations: supported_operations(body.include_topic_authorized_operations, ResourceType::Topic),
    };
    MetadataResponse {
        brokers: brokers(&image, listener),
        cluster_id: Some(image.cluster_id.clone()),
        controller_id: advertised_controller_id(context, &image, listener),
        topics: describer.describe_all(requested, &creation_errors).await,
        cluster_authorized_operations: supported_operations(
            body.include_cluster_authorized_operations,
            ResourceType::Cluster,
        ),
        ..MetadataResponse::default()
    }
}

fn reject(topics: Option<Vec<MetadataRequestTopic>>) -> MetadataResponse {
    let error = ErrorCode::InvalidRequest;
    let entries = topics.into_iter().flatten();
    let topics = entries.map(|topic| topic_error(Some(topic.name.unwrap_or_default()), topic.topic_id, error));
    MetadataResponse { topics: topics.collect(), error_code: error.code(), ..MetadataResponse::default() }
}

/// Waits while all brokers are fenced, as they are when a whole cluster starts.
///
/// librdkafka forgets every broker that a response omits, and after an empty list it never connects again. A Kafka
/// broker avoids that by serving no client until it has been unfenced.
async fn wait_for_live_broker(context: &ApiContext) {
    let deadline = now() + LIVE_BROKER_WAIT_MAX;
    let are_all_fenced = |image: &Image| image.brokers.values().all(|broker| broker.is_fenced());
    while context.replicas.with_image(are_all_fenced) && now() < deadline {
        sleep(LIVE_BROKER_POLL_INTERVAL).await;
    }
}

/// The topics that a request selects, without duplicates.
pub(super) enum RequestedTopics {
    All,
    Names(Vec<String>),
    Ids(Vec<TopicId>),
}

/// In version 0, which has no null list, an empty list means all topics. In later versions it means none.
pub(super) fn is_for_all_topics(topics: Option<&[MetadataRequestTopic]>, version: i16) -> bool {
    topics.is_none_or(|topics| version == 0 && topics.is_empty())
}

/// Interprets the request's topic list, or returns `None` if it is invalid.
///
/// If any entry has an id, all names are ignored, because the Java admin client sends an empty name with each id.
pub(super) fn requested_topics(topics: Option<&[MetadataRequestTopic]>, version: i16) -> Option<RequestedTopics> {
    if is_for_all_topics(topics, version) {
        return Some(RequestedTopics::All);
    }
    let topics = topics.unwrap_or_default();
    let ids: Vec<TopicId> = topics.iter().map(|topic| topic.topic_id).filter(|id| !id.is_zero()).collect();
    if !ids.is_empty() {
        return (version >= TOPIC_IDS_FROM).then(|| RequestedTopics::Ids(deduplicate_by(ids, |id| *id)));
    }
    let names: Vec<&str> = topics.iter().map(|topic| topic.name.as_deref()).collect::<Option<_>>()?;
    Some(RequestedTopics::Names(deduplicate_by(names, |name| *name).into_iter().map(str::to_owned).collect()))
}

/// Asks the controller to auto-create the requested topics that do not exist. Returns the error of each topic that
/// could not be created.
async fn create_missing(context: &ApiContext, request: &Request, names: &[String]) -> BTreeMap<String, ErrorCode> {
    if !context.config.auto_create_topics {
        return BTreeMap::new();
    }
    let mut missing = Vec::new();
    for name in names {
        if missing.len() == AUTO_CREATED_TOPICS_MAX {
            break;
        }
        if context.replicas.with_image(|image| image.topic_named(name).is_none()) && check_topic_name(name).is_ok() {
            missing.push(name.clone());
        }
        maybe_yield().await;
    }
    if missing.is_empty() {
        return BTreeMap::new();
    }

    let requester = Some(TopicRequester::of(request));
    let message = |reply| ControlMessage::AutoCreateTopics { names: missing, requester, reply };
    let results = context.replicas.control.request(message).await;
    results.unwrap_or_default().into_iter().filter(|(_, error)| *error != ErrorCode::None).collect()
}

/// Returns the number of entries that the response will have in addition to those of the request.
async fn count_entries(context: &ApiContext, requested: &RequestedTopics) -> usize {
    let partitions = |topic: Option<&Arc<TopicImage>>| topic.map_or(0, |topic| topic.partitions.len());
    let mut count = 0;
    match requested {
        RequestedTopics::All => {
            count = context.replicas.with_image(|image| image.topics().len() + image.partition_count());
        }
        RequestedTopics::Names(names) => {
            for name in names {
                count += context.replicas.with_image(|image| partitions(image.topic_named(name)));
                maybe_yield().await;
            }
        }
        RequestedTopics::Ids(ids) => {
            for id in ids {
                count += context.replicas.with_image(|image| partitions(image.topic(id)));
                maybe_yield().await;
            }
        }
    }
    count
}

pub(super) fn topic_error(name: Option<String>, topic_id: TopicId, error: ErrorCode) -> MetadataResponseTopic {
    MetadataResponseTopic { error_code: error.code(), name, topic_id, ..MetadataResponseTopic::default() }
}

/// Builds the topic entries of one response from one image.
struct TopicDescriber<'a> {
    context: &'a ApiContext,
    request: &'a Request,
    image: &'a Image,
    cut_off: Option<Arc<CutOff>>,
    /// `None` if the client sees the true leaders.
    relay_zone: Option<Arc<str>>,
    /// The read replicas that the client can reach.
    read_replicas: Vec<i32>,
    /// The value of `topic_authorized_operations`.
    operations: i32,
}

impl TopicDescriber<'_> {
    async fn describe_all(
        &self,
        requested: RequestedTopics,
        creation_errors: &BTreeMap<String, ErrorCode>,
    ) -> Vec<MetadataResponseTopic> {
        let mut topics = Vec::new();
        match requested {
            RequestedTopics::All => {
                for topic in self.image.topics_by_name() {
                    topics.push(self.describe(topic).await);
                    maybe_yield().await;
                }
            }
            RequestedTopics::Names(names) => {
                for name in names {
                    topics.push(match self.image.topic_named(&name) {
                        Some(topic) => self.describe(topic).await,
                        None => self.describe_missing(name, creation_errors),
                    });
                    maybe_yield().await;
                }
            }
            RequestedTopics::Ids(ids) => {
                for id in ids {
                    topics.push(match self.image.topic(&id) {
                        Some(topic) => self.describe(topic).await,
                        None => topic_error(None, id, ErrorCode::UnknownTopicId),
                    });
                    maybe_yield().await;
                }
            }
        }
        topics
    }

    fn describe_missing(&self, name: String, creation_errors: &BTreeMap<String, ErrorCode>) -> MetadataResponseTopic {
        let error = creation_errors.get(&name).copied().unwrap_or_else(|| missing_topic_error(&name));
        MetadataResponseTopic {
            is_internal: is_marked_internal(&name),
            topic_authorized_operations: self.operations,
            ..topic_error(Some(name), TopicId::ZERO, error)
        }
    }

    async fn describe(&self, topic: &TopicImage) -> MetadataResponseTopic {
        let read_replicas = if self.has_read_replicas(topic) { &self.read_replicas[..] } else { &[] };
        let relay_zone = self.relay_zone.as_deref().filter(|_| self.context.relay.is_enabled_for(topic));
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (partition, index) in topic.partitions.iter().zip(0..) {
            let mut entry = describe_partition(self.request, self.image, partition, index);
            let presumed_leader = self.cut_off.as_ref().and_then(|cut_off| cut_off.presumed_leader(partition));
            if entry.leader_id >= 0
                && let Some(route) = presumed_leader.or_else(|| relay_in_zone(self.image, partition, relay_zone?))
                && has_listener(self.image, route, &self.request.listener.name)
            {
                entry.leader_id = route.get();
            }
            entry.replica_nodes.extend(read_replicas);
            if partition.leader.is_some() {
                entry.isr_nodes.extend(read_replicas);
            }
            partitions.push(entry);
            pace(partitions.len()).await;
        }
        MetadataResponseTopic {
            error_code: ErrorCode::None.code(),
            name: Some(topic.name.clone()),
            topic_id: topic.id,
            is_internal: is_marked_internal(&topic.name),
            partitions,
            topic_authorized_operations: self.operations,
        }
    }

    fn has_read_replicas(&self, topic: &TopicImage) -> bool {
        let metadata = self.context.replicas.metadata();
        !self.read_replicas.is_empty() && has_read_replicas(topic, &metadata.topic_config(topic))
    }
}

fn describe_partition(
    request: &Request,
    image: &Image,
    partition: &PartitionImage,
    index: i32,
) -> MetadataResponsePartition {
    let listener = &request.listener.name;
    let (leader, error) = match live_leader(image, partition) {
        Some(leader) if is_reachable(image, leader, listener) => (Some(leader), ErrorCode::None),
        Some(_) if request.api_version >= LISTENER_NOT_FOUND_FROM => (None, ErrorCode::ListenerNotFound),
        _ => (None, ErrorCode::LeaderNotAvailable),
    };
    let mut entry = MetadataResponsePartition {
        error_code: error.code(),
        partition_index: index,
        leader_id: BrokerId::to_wire(leader),
        leader_epoch: partition.leader_epoch.get(),
        replica_nodes: partition.replicas.iter().map(|id| id.get()).collect(),
        isr_nodes: isr_nodes(partition),
        offline_replicas: offline_replicas(image, partition, listener),
    };
    if request.api_version == 0 {
        // The clients of version 0 expect to find every replica in the list of brokers.
        for nodes in [&mut entry.replica_nodes, &mut entry.isr_nodes] {
            nodes.retain(|id| is_reachable(image, BrokerId::new(*id), listener));
        }
        if leader.is_some() && entry.replica_nodes.len() < partition.replicas.len() {
            entry.error_code = ErrorCode::ReplicaNotAvailable.code();
        }
    }
    entry
}

/// Returns the ISR that clients see. The controller keeps the last member of an offline partition's ISR, whereas Kafka
/// lists it as an eligible leader replica (KIP-966).
pub(super) fn isr_nodes(partition: &PartitionImage) -> Vec<i32> {
    if partition.leader.is_none() {
        return Vec::new();
    }
    partition.isr.iter().map(|member| member.broker.get()).collect()
}

/// Returns the replicas whose broker cannot be reached through `listener`, or whose log directory has failed.
pub(super) fn offline_replicas(image: &Image, partition: &PartitionImage, listener: &str) -> Vec<i32> {
    let is_offline = |id: &&BrokerId| !is_reachable(image, **id, listener) || partition.offline_replicas.contains(id);
    partition.replicas.iter().filter(is_offline).map(|id| id.get()).collect()
}

/// Returns whether a broker is unfenced and advertises `listener`.
pub(super) fn is_reachable(image: &Image, id: BrokerId, listener: &str) -> bool {
    image.brokers.get(&id).is_some_and(|broker| !broker.is_fenced() && broker.listener(listener).is_some())
}

/// Returns the leader of a partition, unless it is fenced or not registered.
pub(super) fn live_leader(image: &Image, partition: &PartitionImage) -> Option<BrokerId> {
    partition.leader.filter(|leader| image.is_live(*leader))
}

/// Returns the brokers that clients can connect to. As in Kafka, fenced brokers are omitted.
fn brokers(image: &Image, listener: &str) -> Vec<MetadataResponseBroker> {
    let live = image.brokers.iter().filter(|(_, broker)| broker.state != BrokerState::Fenced);
    live.filter_map(|(id, broker)| {
        let listener = broker.listener(listener)?;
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
pub(super) fn advertised_controller_id(context: &ApiContext, image: &Image, listener: &str) -> i32 {
    let node_id = context.config.node_id;
    let live = |id: &BrokerId| {
        image.brokers.get(id).is_some_and(|b| b.state == BrokerState::Active && b.listener(listener).is_some())
    };
    let lost = context.replicas.metadata().cut_off().and_then(|cut_off| cut_off.lost_brokers().find(live));
    let chosen = lost.or_else(|| [node_id].into_iter().chain(image.brokers.keys().copied()).find(live));
    BrokerId::to_wire(chosen)
}
