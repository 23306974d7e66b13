//! The configs that only share groups have (KIP-932).

use std::time::Duration;

use sakia_protocol::fetch_view::Isolation;

use super::{Bounded, MembershipConfig};
use crate::values::Value;
use crate::{BrokerConfig, ConfigError, ConfigValues};

/// Where a share group starts in a partition that it has not read before (`share.auto.offset.reset`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OffsetReset {
    #[default]
    Latest,
    Earliest,
    /// At the first record that is at most this old.
    ByDuration(Duration),
}

impl OffsetReset {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "latest" => return Some(Self::Latest),
            "earliest" => return Some(Self::Earliest),
            _ => {}
        }
        let duration = text.strip_prefix("by_duration:")?.to_ascii_uppercase();
        // As in Java, a duration has no weeks, months or years.
        match iso8601::parsers::parse_duration(duration.as_bytes()).ok()? {
            ([], duration @ iso8601::Duration::YMDHMS { year: 0, month: 0, .. }) => {
                Some(Self::ByDuration(duration.into()))
            }
            _ => None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShareGroupConfig {
    pub membership: MembershipConfig,
    /// `share.record.lock.duration.ms`.
    pub lock_duration: Bounded,
    /// `share.delivery.count.limit`.
    pub delivery_limit: Bounded,
    /// `share.partition.max.record.locks`.
    pub max_locks: Bounded,
    /// `share.auto.offset.reset`.
    pub offset_reset: OffsetReset,
    /// `share.isolation.level`.
    pub isolation: Isolation,
    /// `share.renew.acknowledge.enable`.
    pub allows_renewal: bool,
    /// `errors.deadletterqueue.topic.name`.
    pub dead_letter_topic: Option<String>,
    /// `errors.deadletterqueue.copy.record.enable`.
    pub copies_dead_letters: bool,
}

impl Default for ShareGroupConfig {
    fn default() -> Self {
        Self {
            membership: MembershipConfig::default(),
            lock_duration: Bounded::default(),
            delivery_limit: Bounded::default(),
            max_locks: Bounded::default(),
            offset_reset: OffsetReset::Latest,
            isolation: Isolation::ReadUncommitted,
            allows_renewal: true,
            dead_letter_topic: None,
            copies_dead_letters: false,
        }
    }
}

impl ShareGroupConfig {
    pub(crate) fn set_offset_reset(&mut self, value: Value<'_>) -> Result<(), &'static str> {
        let expected = "must be `earliest`, `latest`, or `by_duration:` with a duration such as `PT30M` or `P1DT12H`";
        self.offset_reset = OffsetReset::parse(value.text()).ok_or(expected)?;
        Ok(())
    }

    pub(crate) fn set_dead_letter_topic(&mut self, value: Value<'_>) -> Result<(), &'static str> {
        if value.text().starts_with("__") {
            return Err("must not start with `__`");
        }
        self.dead_letter_topic = value.optional_text();
        Ok(())
    }
}

/// What a broker needs for share groups, apart from the configs that a group can override.
#[derive(Clone, Debug, Default)]
pub struct ShareBrokerConfig {
    /// `group.share.max.share.sessions`.
    pub max_sessions: usize,
    /// `share.coordinator.state.topic.num.partitions`.
    pub partitions: usize,
    /// `share.coordinator.state.topic.replication.factor`.
    pub replication_factor: usize,
    /// `share.coordinator.state.topic.min.isr`.
    pub min_insync_replicas: usize,
    /// `share.coordinator.state.topic.segment.bytes`.
    pub segment_bytes: u64,
    /// `share.coordinator.write.timeout.ms`.
    pub commit_timeout: Duration,
    /// `errors.deadletterqueue.auto.create.topics.enable`.
    pub creates_dead_letter_topics: bool,
    /// `errors.deadletterqueue.topic.name.prefix`.
    pub dead_letter_prefix: String,
}

/// A cluster of fewer than three brokers has lowered the replication factor of `__consumer_offsets` already.
pub(crate) fn parse_replication_factor(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let factor = values.get("share.coordinator.state.topic.replication.factor").optional_usize();
    config.shares.replication_factor = factor.unwrap_or(config.groups.replication_factor);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_reset_accepts_the_durations_of_java() {
        let minutes = |count| Some(OffsetReset::ByDuration(Duration::from_mins(count)));
        for (duration, expected) in [
            ("PT30M", minutes(30)),
            ("pt90m", minutes(90)),
            ("PT36H", minutes(36 * 60)),
            ("P400DT1H", minutes((400 * 24 + 1) * 60)),
            ("PT0S", minutes(0)),
            ("PT1.5S", Some(OffsetReset::ByDuration(Duration::from_millis(1500)))),
            ("P1M", None),
            ("P1W", None),
            ("-PT1H", None),
            ("PT1H ago", None),
            ("P", None),
            ("", None),
        ] {
            assert_eq!(OffsetReset::parse(&format!("by_duration:{duration}")), expected, "{duration}");
        }
        assert_eq!(["earliest", "none"].map(OffsetReset::parse), [Some(OffsetReset::Earliest), None]);
    }
}
