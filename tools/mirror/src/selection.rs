//! Selects the topics, partitions and groups that are copied.

use std::str::FromStr;

use regex_lite::Regex;
use sakia_client::TopicPartition;
use sakia_config::internal_topics::is_internal;

/// A regular expression that must match a whole name.
#[derive(Clone, Debug)]
pub struct NamePattern(Regex);

impl NamePattern {
    pub(crate) fn matches(&self, name: &str) -> bool {
        self.0.is_match(name)
    }
}

impl FromStr for NamePattern {
    type Err = regex_lite::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // The text is checked alone, because an unbalanced one could escape the anchors.
        Regex::new(text)?;
        Regex::new(&format!("^(?:{text})$")).map(Self)
    }
}

/// The topics that have one of `names` or match `pattern`, or all if there is neither.
#[derive(Clone, Debug, Default)]
pub struct TopicSelection {
    pub names: Vec<String>,
    pub pattern: Option<NamePattern>,
    pub excluded: Option<NamePattern>,
}

impl TopicSelection {
    /// Returns whether a topic is selected. Those in which Kafka and Sakia keep their own state never are.
    pub(crate) fn contains(&self, topic: &str) -> bool {
        let is_matched = self.pattern.as_ref().map_or(self.names.is_empty(), |pattern| pattern.matches(topic));
        let is_included = !is_broker_topic(topic) && (is_matched || self.names.iter().any(|name| name == topic));
        is_included && !self.excluded.as_ref().is_some_and(|excluded| excluded.matches(topic))
    }
}

/// Returns whether brokers keep their own state in a topic.
pub(crate) fn is_broker_topic(topic: &str) -> bool {
    is_internal(topic) || ["__share_group_state", "__cluster_metadata"].contains(&topic)
}

/// The partitions that one of several processes copies. It is written `2/3` for the second of three.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    /// From zero.
    index: u32,
    count: u32,
}

impl Share {
    pub(crate) fn contains(self, partition: &TopicPartition) -> bool {
        rank(partition) % self.count == self.index
    }

    /// Divides the partitions of this share into `count` groups, and returns that of `partition`.
    pub(crate) fn subdivide(self, partition: &TopicPartition, count: u32) -> u32 {
        // The leaders of consecutive partitions repeat with a short period, which the groups must not have too.
        crc32c::crc32c(&(rank(partition) / self.count).to_be_bytes()) % count
    }
}

/// Numbers the partitions of a topic consecutively, from a start that every process derives from the name.
fn rank((topic, index): &TopicPartition) -> u32 {
    (crc32c::crc32c(topic.as_bytes()) >> 1) + index.unsigned_abs()
}

impl FromStr for Share {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (number, count) = text.split_once('/')?;
            let share = Self { index: number.parse::<u32>().ok()?.checked_sub(1)?, count: count.parse().ok()? };
            (share.index < share.count).then_some(share)
        };
        parse().ok_or("expected NUMBER/COUNT with a number from 1 to the count, such as 2/3")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_literal_and_patterns_match_whole_names() {
        let selected = |names: &[&str], pattern: Option<&str>, excluded: Option<&str>| {
            let selection = TopicSelection {
                names: names.iter().map(|name| (*name).to_owned()).collect(),
                pattern: pattern.map(|text| text.parse().unwrap()),
                excluded: excluded.map(|text| text.parse().unwrap()),
            };
            let topics = ["a.b", "axb", "a.bc", "__x", "__consumer_offsets"];
            Vec::from_iter(topics.into_iter().filter(|topic| selection.contains(topic)))
        };
        assert_eq!(selected(&[], None, None), ["a.b", "axb", "a.bc", "__x"]);
        assert_eq!(selected(&["a.b", "__x"], None, None), ["a.b", "__x"]);
        assert_eq!(selected(&[], Some("a.b|_.*"), None), ["a.b", "axb", "__x"]);
        assert_eq!(selected(&[], None, Some("a.b")), ["a.bc", "__x"]);
        assert!("a)|(b".parse::<NamePattern>().is_err());
    }

    #[test]
    fn shares_divide_the_partitions_evenly() {
        let shares = ["1/3", "2/3", "3/3"].map(|text| text.parse::<Share>().unwrap());
        let partitions = Vec::from_iter((0..12).map(|index| ("orders".to_owned(), index)));
        assert!(partitions.iter().all(|partition| shares.iter().filter(|it| it.contains(partition)).count() == 1));
        assert!(shares.iter().all(|share| partitions.iter().filter(|it| share.contains(it)).count() == 4));
        assert!(["0/3", "4/3", "1/0", "1", "a/b"].iter().all(|text| text.parse::<Share>().is_err()));
    }
}
