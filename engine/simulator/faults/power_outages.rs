//! Power loss of all nodes at once, while tiering deletes local segments and WAL objects.
//!
//! Records survive it with `remote.wal.ack=object` or with `flush.messages=1`, so each topic gets one of the two. The
//! configs of `__remote_log_metadata` stay as the brokers choose them.

use std::time::Duration;

use sakia_io::sim::Random;
use sakia_store::ownership::log::CHALLENGE_TIMEOUT;

use crate::harness::scenario::{COORDINATOR_TOPICS, Fault, Scenario, Step, TIERED_TOPIC, Topic};

/// Separates the random stream of outages from that of the rest of a seed's scenario.
const STREAM: u64 = 0x6f75_7461_6765;

impl Scenario {
    /// Adds two or three outages, and a tiered topic with short retention, to a fifth of the scenarios.
    pub fn with_random_power_outages(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        if self.is_planned || !random.ratio(1, 5) {
            return self;
        }
        self = self.with_short_local_retention(random).with_synced_replicas();
        let mut at = Duration::ZERO;
        for _ in 0..random.within(2..4) {
            at += Duration::from_millis(random.within(2500..4500));
            self.steps.push((at, Step::Inject(Fault::PowerOutage)));
            at += Duration::from_millis(random.within(50..800));
            self.steps.push((at, Step::Heal(Fault::PowerOutage)));
            // The next outage usually interrupts the challenge, after which the brokers tier and delete again.
            if random.ratio(1, 3) {
                at += CHALLENGE_TIMEOUT;
            }
        }
        self.steps.sort_by_key(|(at, _)| *at);
        self
    }

    pub fn has_power_outage(&self) -> bool {
        self.steps.iter().any(|(_, step)| matches!(step, Step::Inject(Fault::PowerOutage)))
    }

    /// Makes tiered storage hold the only copy of most records of a topic, which usually has object acknowledgement.
    fn with_short_local_retention(mut self, random: &mut Random) -> Self {
        if self.topics.iter().all(|topic| topic.name != TIERED_TOPIC) {
            self = self.with_tier(random);
        }
        self.spec.configs.push(("remote.wal.retention.ms", "1000".to_owned()));
        let topic = self.topics.iter_mut().find(|topic| topic.name == TIERED_TOPIC).expect("the topic was added");
        topic.set("internal.segment.bytes", "4000");
        topic.set("local.retention.ms", "100");
        if random.ratio(3, 4) {
            topic.set("remote.wal.storage.enable", "true");
            topic.set("remote.wal.ack", "object");
        }
        self
    }

    /// Sets `flush.messages=1` wherever replicas acknowledge writes. That includes the topics of the coordinators,
    /// unless the brokers sync them because a topic has object acknowledgement.
    pub fn with_synced_replicas(mut self) -> Self {
        if self.internal_topics.is_empty() && (self.commits || self.group.is_some() || !self.transactions.is_empty()) {
            let topic = |name: &str| Topic { name: name.to_owned(), partitions: 2, replicas: 2, configs: Vec::new() };
            self.internal_topics = COORDINATOR_TOPICS.map(topic).into();
            self.internal_topics.iter_mut().for_each(|topic| topic.set("cleanup.policy", "compact"));
        }
        let mut has_object_acks = false;
        for topic in &mut self.topics {
            if topic.uses_object_acks() && self.ack_switch_topic.as_ref() != Some(&topic.name) {
                has_object_acks = true;
            } else {
                topic.set("flush.messages", "1");
            }
        }
        if !has_object_acks {
            self.internal_topics.iter_mut().for_each(|topic| topic.set("flush.messages", "1"));
        }
        // The topics that this workload creates are not synced.
        self.churn = None;
        self
    }
}

impl Topic {
    pub fn set(&mut self, name: &'static str, value: &str) {
        self.configs.retain(|(other, _)| *other != name);
        self.configs.push((name, value.to_owned()));
    }
}
