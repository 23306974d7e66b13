//! Topics that come to be because a client asked for them, and the offsets topic when the first group appears.
//!
//! The answer comes when the shards of this broker have the topic, so that the client's next look finds it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::Settings;
use sakia_config::internal_topics::{OFFSETS_TOPIC, is_internal};
use sakia_controller::apply::check_topic_name;
use sakia_controller::limits::TOPIC_PARTITIONS_MAX;
use sakia_io::{Class, Moment, Reply, now, sleep, spawn, timeout};
use sakia_network::peer::RpcError;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use sakia_remote::tier::{TIER_METADATA_MIN_INSYNC_REPLICAS, TIER_METADATA_TOPIC};
use tracing::{info, warn};

use super::controllers::{Answer, Line};
use super::{Broker, Place};
use crate::cluster::controllers::ELSEWHERE_PAUSE;

/// How long a client's question waits for a topic that it creates: the controller's answer, then the shards' view.
const AUTO_CREATE_MAX: Duration = Duration::from_secs(5);

/// Questions for missing topics under way. At the bound the answer is LEADER_NOT_AVAILABLE, so that clients ask again.
const AUTO_CREATES_MAX: usize = 64;

/// Between looks whether the shards have a topic.
const LOOK: Duration = Duration::from_millis(2);

type Codes = Vec<(String, ErrorCode)>;

impl Broker {
    pub(super) fn auto_create(self: &Rc<Self>, names: Vec<String>, reply: Reply<Codes>) {
        let Some(place) = Place::take(&self.auto_creates, AUTO_CREATES_MAX) else {
            let _ = reply.send(names.into_iter().map(|name| (name, ErrorCode::LeaderNotAvailable)).collect());
            return;
        };
        let broker = self.clone();
        spawn(Class::Foreground, async move {
            let codes = broker.create_topics(names).await;
            // The client may have gone.
            let _ = reply.send(codes);
            drop(place);
        })
        .detach();
    }

    async fn create_topics(&self, names: Vec<String>) -> Codes {
        let deadline = now() + AUTO_CREATE_MAX;
        let mut codes: BTreeMap<String, ErrorCode> = BTreeMap::new();
        for name in names {
            let known = self.image.borrow().topic_named(&name).is_some();
            let code = if known { ErrorCode::None } else { check_name(&name, &self.settings) };
            codes.insert(name, code);
        }
        let missing = |image: &sakia_metadata::Image, name: &str| image.topic_named(name).is_none();
        let wanted: Vec<&String> = codes.iter().filter(|row| *row.1 == ErrorCode::None).map(|row| row.0).collect();
        let topics: Vec<CreatableTopic> = {
            let image = self.image.borrow();
            wanted.iter().filter(|name| missing(&image, name)).map(|name| topic(name, &self.settings)).collect()
        };
        // The controller limits the total number of partitions that one request asks for explicitly.
        let most_partitions = topics.iter().filter_map(|topic| usize::try_from(topic.num_partitions).ok()).max();
        for topics in topics.chunks((TOPIC_PARTITIONS_MAX / most_partitions.unwrap_or(1)).max(1)) {
            let timeout_ms = i32::try_from(AUTO_CREATE_MAX.as_millis()).expect("a few seconds");
            let request = CreateTopicsRequest { topics: topics.to_vec(), timeout_ms, validate_only: false };
            let results = self.ask_for_topics(&request, deadline).await;
            self.tell_of_offsets_topic(&results);
            codes.extend(results);
        }
        let created = codes.iter().filter(|row| *row.1 == ErrorCode::None).map(|row| row.0);
        self.wait_for_topics(&created.collect::<Vec<_>>(), deadline).await;
        codes.into_iter().collect()
    }

    async fn ask_for_topics(&self, request: &CreateTopicsRequest, deadline: Moment) -> Codes {
        let answer = loop {
            match self.controllers.call(Line::Admin, request, 7, deadline - now()).await {
                Err(RpcError::Unreachable { .. }) if now() < deadline => {}
                Ok(answer) if answer.is_elsewhere() && now() < deadline => {
                    sleep(self.controllers.pause(ELSEWHERE_PAUSE)).await;
                }
                answer => break answer,
            }
        };
        match answer {
            Ok(answer) => answer.topics.into_iter().map(|row| (row.name, code_for_client(row.error_code))).collect(),
            Err(error) => {
                warn!(%error, "topics that clients asked for could not be created");
                request.topics.iter().map(|row| (row.name.clone(), ErrorCode::LeaderNotAvailable)).collect()
            }
        }
    }

    /// Groups ask for their topic again and again, and few clients show why it does not come: that is told here, once for each reason.
    fn tell_of_offsets_topic(&self, codes: &[(String, ErrorCode)]) {
        let Some((_, code)) = codes.iter().find(|(name, _)| name == OFFSETS_TOPIC) else { return };
        let is_told = self.offsets_topic.replace(*code) == *code;
        if !is_told && !matches!(code, ErrorCode::None | ErrorCode::LeaderNotAvailable) {
            warn!(
                code = code.name(),
                "{OFFSETS_TOPIC} cannot be created, so no consumer group works: are there as many brokers as offsets.topic.replication.factor says?"
            );
        }
    }

    /// Waits until every shard has applied metadata with these topics, or the deadline.
    async fn wait_for_topics(&self, names: &[&String], deadline: Moment) {
        let seen = async {
            let index = loop {
                {
                    let image = self.image.borrow();
                    if names.iter().all(|name| image.topic_named(name).is_some()) {
                        break image.index;
                    }
                }
                sleep(LOOK).await;
            };
            while self.applied_index() < Some(index) {
                sleep(LOOK).await;
            }
        };
        if timeout(deadline - now(), seen).await.is_err() {
            info!(topics = names.len(), "topics that clients asked for are not known here yet");
        }
    }
}

/// Whether a client may bring a topic of this name to be.
fn check_name(name: &str, settings: &Settings) -> ErrorCode {
    let comes_by_itself = name == OFFSETS_TOPIC || (name == TIER_METADATA_TOPIC && settings.tier.enabled);
    match check_topic_name(name) {
        Err(error) => ErrorCode::from_wire(error.code()),
        Ok(()) if is_internal(name) && !comes_by_itself => ErrorCode::UnknownTopicOrPartition,
        Ok(()) => ErrorCode::None,
    }
}

/// Somebody else may have been faster; and what a client cannot mend it asks for again.
fn code_for_client(code: i16) -> ErrorCode {
    match ErrorCode::from_wire(code) {
        ErrorCode::TopicAlreadyExists => ErrorCode::None,
        ErrorCode::NotController | ErrorCode::RequestTimedOut => ErrorCode::LeaderNotAvailable,
        other => other,
    }
}

fn topic(name: &str, settings: &Settings) -> CreatableTopic {
    // As in Kafka (KIP-1211), a default that is set on this broker wins. Otherwise -1 selects the controller's default.
    let if_set = |key: &str, value: usize| settings.texts.contains_key(key).then_some(value);
    let plain = CreatableTopic {
        name: name.to_owned(),
        num_partitions: if_set("num.partitions", settings.partitions_default)
            .map_or(-1, |count| i32::try_from(count).expect("the range of the setting fits")),
        replication_factor: if_set("default.replication.factor", settings.replication_default)
            .map_or(-1, |count| i16::try_from(count).expect("the range of the setting fits")),
        ..CreatableTopic::default()
    };
    let tier = &settings.tier;
    let (partitions, replicas, kept) = match name {
        OFFSETS_TOPIC => (settings.groups.partitions, settings.groups.replication_factor, None),
        TIER_METADATA_TOPIC => (tier.metadata_partitions, tier.metadata_replicas, tier.metadata_retention),
        _ => return plain,
    };
    let config =
        |name: &str, value: &str| CreatableTopicConfig { name: name.to_owned(), value: Some(value.to_owned()) };
    // It is replayed whole: without compaction a group would lose its offsets by any deletion, and the slow store its segments.
    let kept_ms = kept.map_or_else(|| "-1".to_owned(), |kept| kept.as_millis().to_string());
    let mut configs = vec![config("retention.ms", &kept_ms), config("retention.bytes", "-1")];
    if name == TIER_METADATA_TOPIC && replicas >= TIER_METADATA_MIN_INSYNC_REPLICAS {
        // Leaders enforce this minimum in any case. The controller needs it to track eligible leader replicas.
        configs.push(config("min.insync.replicas", &TIER_METADATA_MIN_INSYNC_REPLICAS.to_string()));
    }
    CreatableTopic {
        num_partitions: i32::try_from(partitions).expect("the range of the setting fits"),
        replication_factor: i16::try_from(replicas).expect("the range of the setting fits"),
        configs,
        ..plain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_topic_is_created_as_the_settings_say() {
        let texts = [
            ("node.id", "1"),
            ("log.dirs", "/data"),
            ("controller.quorum.voters", "3@127.0.0.1:9093"),
            ("listeners", "PLAINTEXT://127.0.0.1:9092"),
            ("rlmm.config.remote.log.metadata.topic.replication.factor", "2"),
            ("rlmm.config.remote.log.metadata.topic.retention.ms", "5000"),
        ];
        let texts = texts.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let (settings, _) = Settings::from_properties(&texts).expect("valid");
        let kept = |name: &str| {
            let topic = topic(name, &settings);
            let row = topic.configs.iter().find(|config| config.name == "retention.ms").expect("it is set");
            (topic.num_partitions, row.value.clone().unwrap_or_default())
        };
        assert_eq!(kept(TIER_METADATA_TOPIC), (50, "5000".to_owned()));
        assert_eq!(kept(OFFSETS_TOPIC), (50, "-1".to_owned()));
        assert_eq!(topic(TIER_METADATA_TOPIC, &settings).replication_factor, 2);
    }
}
