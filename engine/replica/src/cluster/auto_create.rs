//! Creates topics automatically: those that clients request, and internal topics on first use.
//!
//! The response is sent after all shards of this broker have the topic, so that the client's next request finds it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_config::internal_topics::{
    OFFSETS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC, is_coordinator_topic, is_internal,
};
use sakia_controller::apply::check_topic_name;
use sakia_controller::limits::NEW_PARTITIONS_MAX;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, OneshotSender, TaskPriority, maybe_yield, now, sleep, spawn, timeout};
use sakia_metadata::Image;
use sakia_network::peer::RpcError;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::decode_any_response;
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_protocol::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, CreateTopicsResponse,
};
use sakia_remote::tiered::{TIER_METADATA_MIN_INSYNC_REPLICAS, TIER_METADATA_TOPIC};
use tracing::{info, warn};

use super::context::{ClusterContext, METADATA_POLL_INTERVAL};
use super::controller_client::{Channel, ControllerResponse, NOT_CONTROLLER_RETRY_DELAY};
use super::forward::forward_with_retry;
use super::messages::TopicRequester;

/// The total time that a request waits for the controller to create its topics and for the shards to apply them.
const AUTO_CREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of creation requests in flight. Further requests fail with LEADER_NOT_AVAILABLE, which clients
/// retry.
const IN_FLIGHT_MAX: usize = 64;

/// Keeps a response, which lists the configs of each topic, small enough to decode without delaying heartbeats.
const TOPICS_PER_REQUEST_MAX: usize = 500;

const CREATE_TOPICS_VERSION: i16 = 7;

type TopicResults = Vec<(String, ErrorCode)>;

/// Creates missing topics through the controller, like Kafka's `AutoTopicCreationManager`.
pub(super) struct AutoTopicCreator {
    context: Rc<ClusterContext>,
    in_flight: Rc<Semaphore>,
    /// The result of the last attempt to create each coordinator topic.
    last_results: RefCell<BTreeMap<String, ErrorCode>>,
}

impl AutoTopicCreator {
    pub(super) fn new(context: Rc<ClusterContext>) -> Self {
        Self { context, in_flight: Semaphore::new(IN_FLIGHT_MAX), last_results: RefCell::default() }
    }

    /// Starts creating those of the topics that do not exist. `reply` receives a result for every distinct name.
    pub(super) fn submit(
        self: &Rc<Self>,
        topics: impl Iterator<Item = CreatableTopic> + 'static,
        requester: Option<TopicRequester>,
        reply: OneshotSender<TopicResults>,
    ) {
        let Some(permit) = self.in_flight.try_acquire_one() else {
            let _ = reply.send(topics.map(|topic| (topic.name, ErrorCode::LeaderNotAvailable)).collect());
            return;
        };
        let creator = self.clone();
        spawn(TaskPriority::Foreground, async move {
            let results = creator.create_topics(topics, requester.as_ref()).await;
            // The client may have disconnected.
            let _ = reply.send(results);
            drop(permit);
        })
        .detach();
    }

    fn topic_exists(&self, name: &str) -> bool {
        self.context.image.borrow().topic_named(name).is_some()
    }

    async fn create_topics(
        &self,
        requested: impl Iterator<Item = CreatableTopic>,
        requester: Option<&TopicRequester>,
    ) -> TopicResults {
        let config = &self.context.config;
        let deadline = now() + AUTO_CREATE_TIMEOUT;
        let mut codes: BTreeMap<String, ErrorCode> = BTreeMap::new();
        let mut topics = Vec::new();
        for topic in requested {
            maybe_yield().await;
            let name = topic.name.clone();
            let exists = self.topic_exists(&name);
            let code =
                if exists { ErrorCode::None } else { validate_name(&name, config, &self.context.image.borrow()) };
            if !exists && code == ErrorCode::None && !codes.contains_key(&name) {
                // The broker creates an internal topic in its own name, so no client may have a say in it.
                topics.push(if is_internal(&name) { creatable_topic(&name, config) } else { topic });
            }
            codes.insert(name, code);
        }
        // The controller limits the total number of partitions that one request specifies explicitly.
        let most_partitions = topics.iter().filter_map(|topic| usize::try_from(topic.num_partitions).ok()).max();
        let per_request = (NEW_PARTITIONS_MAX / most_partitions.unwrap_or(1)).clamp(1, TOPICS_PER_REQUEST_MAX);
        let (internal, other): (Vec<_>, Vec<_>) = topics.into_iter().partition(|topic| is_internal(&topic.name));
        let internal = internal.chunks(per_request).map(|topics| (topics, None));
        for (topics, requester) in internal.chain(other.chunks(per_request).map(|topics| (topics, requester))) {
            if now() >= deadline {
                // The request would time out at once, so the client has to ask again.
                codes.extend(topics.iter().map(|topic| (topic.name.clone(), ErrorCode::LeaderNotAvailable)));
                continue;
            }
            let timeout_ms = i32::try_from(AUTO_CREATE_TIMEOUT.as_millis()).expect("the timeout fits in an i32");
            let request = CreateTopicsRequest { topics: topics.to_vec(), timeout_ms, validate_only: false };
            let results = match requester {
                Some(requester) => self.forward_request(&request, requester, deadline).await,
                None => self.send_request(&request, deadline).await,
            };
            self.log_coordinator_topic_failures(&results);
            codes.extend(results);
        }
        let created = codes.iter().filter(|(_, code)| **code == ErrorCode::None).map(|(name, _)| name);
        self.wait_for_topics(&created.collect::<Vec<_>>(), deadline).await;
        codes.into_iter().collect()
    }

    async fn send_request(&self, request: &CreateTopicsRequest, deadline: Instant) -> TopicResults {
        let controller = &self.context.controller;
        let result = loop {
            match controller.call(Channel::Admin, request, CREATE_TOPICS_VERSION, deadline - now()).await {
                Err(RpcError::Unreachable { .. }) if now() < deadline => {}
                Ok(response) if response.is_not_controller() && now() < deadline => {
                    sleep(controller.retry_delay(NOT_CONTROLLER_RETRY_DELAY)).await;
                }
                result => break result,
            }
        };
        if let Err(error) = &result {
            warn!(%error, topics = request.topics.len(), "failed to auto-create topics");
        }
        topic_results(request, result.ok())
    }

    /// Sends the request as if the client had sent it.
    async fn forward_request(
        &self,
        request: &CreateTopicsRequest,
        requester: &TopicRequester,
        deadline: Instant,
    ) -> TopicResults {
        let api_key = ApiKey::CreateTopics;
        let api_version = CREATE_TOPICS_VERSION;
        let client_id = requester.client_id.as_deref().map(Into::into);
        let header = RequestHeader { api_key, api_version, correlation_id: 0, client_id };
        let exchange = async {
            let frame = encode_request(&header, request).ok()?.slice(LENGTH_BYTES..);
            let (response, _) = forward_with_retry(&self.context, &frame, &requester.client, deadline).await?;
            decode_any_response::<CreateTopicsResponse>(&response.slice(LENGTH_BYTES..), api_key, api_version).ok()
        };
        let response = exchange.await;
        if response.is_none() {
            warn!(topics = request.topics.len(), "failed to auto-create topics, because no controller has responded");
        }
        topic_results(request, response)
    }

    /// Logs why a coordinator topic cannot be created, because few clients report the reason. Clients keep retrying, so
    /// the message is logged only when the error code changes.
    fn log_coordinator_topic_failures(&self, results: &[(String, ErrorCode)]) {
        for (name, code) in results {
            let (feature, key) = match name.as_str() {
                OFFSETS_TOPIC => ("consumer groups", "offsets.topic.replication.factor"),
                TRANSACTION_STATE_TOPIC => ("transactions", "transaction.state.log.replication.factor"),
                SHARE_STATE_TOPIC => ("share groups", "share.coordinator.state.topic.replication.factor"),
                _ => continue,
            };
            let is_repeated = self.last_results.borrow_mut().insert(name.clone(), *code) == Some(*code);
            if !is_repeated && !matches!(code, ErrorCode::None | ErrorCode::LeaderNotAvailable) {
                warn!(
                    code = code.name(),
                    "failed to create {name}, so {feature} are unavailable; check that {key} does not exceed the \
                     number of brokers"
                );
            }
        }
    }

    /// Waits until every shard has applied metadata that contains these topics, or until the deadline.
    async fn wait_for_topics(&self, names: &[&String], deadline: Instant) {
        let created = async {
            for name in names {
                maybe_yield().await;
                while !self.topic_exists(name) {
                    sleep(METADATA_POLL_INTERVAL).await;
                }
            }
            self.context.image.borrow().index
        };
        let is_visible = match timeout(deadline - now(), created).await {
            Ok(index) => self.context.wait_for_metadata(index, deadline).await,
            Err(_) => false,
        };
        if !is_visible {
            info!(topics = names.len(), "timed out waiting for auto-created topics to appear in the metadata");
        }
    }
}

/// Returns the error code for a topic name that must not be created automatically, or `ErrorCode::None`.
fn validate_name(name: &str, config: &BrokerConfig, image: &Image) -> ErrorCode {
    let is_created_on_demand = match name {
        SHARE_STATE_TOPIC => image.has_share_and_streams_groups(),
        TIER_METADATA_TOPIC => config.tiered_storage.enabled,
        _ => is_coordinator_topic(name),
    };
    match check_topic_name(name) {
        Err(error) => error.code(),
        Ok(()) if is_internal(name) && !is_created_on_demand => ErrorCode::UnknownTopicOrPartition,
        Ok(()) => ErrorCode::None,
    }
}

fn topic_results(request: &CreateTopicsRequest, response: Option<CreateTopicsResponse>) -> TopicResults {
    match response {
        Some(response) => {
            response.topics.into_iter().map(|topic| (topic.name, code_for_client(topic.error_code))).collect()
        }
        None => request.topics.iter().map(|topic| (topic.name.clone(), ErrorCode::LeaderNotAvailable)).collect(),
    }
}

/// Maps the controller's error code to the one for the client. Losing a race to create the topic counts as success, and
/// transient failures become a retriable error.
fn code_for_client(code: i16) -> ErrorCode {
    match ErrorCode::from_wire(code) {
        ErrorCode::TopicAlreadyExists => ErrorCode::None,
        transient if transient.is_retriable() => ErrorCode::LeaderNotAvailable,
        other => other,
    }
}

/// Returns the request with which a broker with `config` creates a topic.
pub fn creatable_topic(name: &str, config: &BrokerConfig) -> CreatableTopic {
    // As in Kafka (KIP-1211), a default that is set on this broker wins. Otherwise -1 selects the controller's default.
    let if_set = |key: &str, value: usize| config.properties.contains_key(key).then_some(value);
    let base = CreatableTopic {
        name: name.to_owned(),
        num_partitions: if_set("num.partitions", config.default_partitions)
            .map_or(-1, |count| i32::try_from(count).expect("the config value is range-checked")),
        replication_factor: if_set("default.replication.factor", config.default_replication_factor)
            .map_or(-1, |count| i16::try_from(count).expect("the config value is range-checked")),
        ..CreatableTopic::default()
    };
    let tier = &config.tiered_storage;
    let entry = |name: &str, value: &str| CreatableTopicConfig { name: name.to_owned(), value: Some(value.to_owned()) };
    let compacted = |segment_bytes: u64| {
        // The broker keys allow sizes below the minimum of `segment.bytes`.
        let key = if segment_bytes < 1 << 20 { "internal.segment.bytes" } else { "segment.bytes" };
        let segment_bytes = entry(key, &segment_bytes.to_string());
        vec![entry("cleanup.policy", "compact"), entry("compression.type", "producer"), segment_bytes]
    };
    let never_unclean = |segment_bytes, min_insync_replicas: usize| {
        let mut configs = compacted(segment_bytes);
        configs.push(entry("min.insync.replicas", &min_insync_replicas.to_string()));
        configs.push(entry("unclean.leader.election.enable", "false"));
        configs
    };
    let (partitions, replicas, configs) = match name {
        OFFSETS_TOPIC => {
            (config.groups.partitions, config.groups.replication_factor, compacted(config.groups.segment_bytes))
        }
        TRANSACTION_STATE_TOPIC => {
            let txns = &config.transactions;
            (txns.partitions, txns.replication_factor, never_unclean(txns.segment_bytes, txns.min_insync_replicas))
        }
        SHARE_STATE_TOPIC => {
            let shares = &config.shares;
            let configs = never_unclean(shares.segment_bytes, shares.min_insync_replicas);
            (shares.partitions, shares.replication_factor, configs)
        }
        TIER_METADATA_TOPIC => {
            // The topic is replayed from the start and is not compacted. Deleting records would lose remote segment
            // metadata, so retention is unlimited by default.
            let retention_ms =
                tier.metadata_retention.map_or_else(|| "-1".to_owned(), |age| age.as_millis().to_string());
            let mut configs = vec![entry("retention.ms", &retention_ms), entry("retention.bytes", "-1")];
            // Other copies of the records are deleted once their segments are described here, so no event may be lost.
            configs.push(entry("unclean.leader.election.enable", "false"));
            if tier.metadata_replicas >= TIER_METADATA_MIN_INSYNC_REPLICAS {
                // Leaders enforce this minimum in any case. The controller needs it to track eligible leader replicas.
                configs.push(entry("min.insync.replicas", &TIER_METADATA_MIN_INSYNC_REPLICAS.to_string()));
            }
            (tier.metadata_partitions, tier.metadata_replicas, configs)
        }
        _ => return base,
    };
    CreatableTopic {
        num_partitions: i32::try_from(partitions).expect("the config value is range-checked"),
        replication_factor: i16::try_from(replicas).expect("the config value is range-checked"),
        configs,
        ..base
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn internal_topics_are_created_with_the_configured_values() {
        let properties = [
            ("node.id", "1"),
            ("log.dirs", "/data"),
            ("controller.quorum.voters", "3@127.0.0.1:9093"),
            ("listeners", "PLAINTEXT://127.0.0.1:9092"),
            ("rlmm.config.remote.log.metadata.topic.replication.factor", "2"),
            ("rlmm.config.remote.log.metadata.topic.retention.ms", "5000"),
        ];
        let properties = properties.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let (config, _) = BrokerConfig::from_properties(&properties).expect("the config is valid");
        let partitions_and = |key: &str, name: &str| {
            let topic = creatable_topic(name, &config);
            let entry = topic.configs.iter().find(|entry| entry.name == key).expect("the key is set");
            (topic.num_partitions, entry.value.clone().unwrap_or_default())
        };
        assert_eq!(partitions_and("retention.ms", TIER_METADATA_TOPIC), (50, "5000".to_owned()));
        assert_eq!(partitions_and("cleanup.policy", OFFSETS_TOPIC), (50, "compact".to_owned()));
        assert_eq!(partitions_and("segment.bytes", OFFSETS_TOPIC), (50, "104857600".to_owned()));
        assert_eq!(creatable_topic(TIER_METADATA_TOPIC, &config).replication_factor, 2);
    }
}
