//! The union of the subscriptions of a group's members, resolved to topics.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;

use regex_lite::Regex;
use sakia_protocol::api::error::ErrorCode;
use siphasher::sip::SipHasher13;

use super::Rejection;
use super::member::ConsumerMemberMetadata;
use super::metadata::{ClientPrincipal, TopicCatalog, TopicMetadata};
use crate::pattern::compile_full_match;

#[derive(Clone, Debug, Default)]
pub(super) struct Subscriptions {
    /// The number of members that subscribe to each topic by name.
    names: BTreeMap<String, usize>,
    patterns: BTreeMap<String, Pattern>,
    /// The subscribed topics that exist, as of the last refresh.
    topics: BTreeMap<String, TopicMetadata>,
    /// The hash of `topics`, which is 0 if there are none.
    hash: i64,
    /// The catalog's version at the last refresh.
    version: u64,
    /// Whether a name or pattern was added or removed since the last refresh.
    is_stale: bool,
}

/// A regular expression that members subscribe to.
#[derive(Clone, Debug)]
struct Pattern {
    /// `None` if an expression from the log is not valid for this broker, in which case it matches nothing.
    regex: Option<Regex>,
    members: usize,
    matches: BTreeSet<String>,
    /// The matches that the ACLs hide from the group.
    denied: BTreeSet<String>,
    /// The version of the ACLs for which `denied` was computed, or `None` if the matches have changed since.
    acl_version: Option<u64>,
}

impl Pattern {
    fn is_match(&self, topic: &str) -> bool {
        self.regex.as_ref().is_some_and(|regex| regex.is_match(topic))
    }

    fn match_all_topics(&mut self, catalog: &TopicCatalog) {
        self.matches = catalog.source.topic_names(&|topic| self.is_match(topic)).into_iter().collect();
        self.acl_version = None;
    }

    fn allowed_matches(&self) -> impl Iterator<Item = &String> {
        self.matches.difference(&self.denied)
    }
}

impl Subscriptions {
    pub(super) fn validate_regex(&self, pattern: &str) -> Result<(), Rejection> {
        if pattern.is_empty() || self.patterns.contains_key(pattern) {
            return Ok(());
        }
        compile_full_match(pattern).map(drop).map_err(|error| {
            // The message must fit into a string field even if the expression fills one.
            let shown = &pattern[..pattern.floor_char_boundary(1024)];
            let message = format!("SubscribedTopicRegex `{shown}` is not a valid regular expression: {error}.");
            Rejection::new(ErrorCode::InvalidRegularExpression, message)
        })
    }

    pub(super) fn add(&mut self, member: &ConsumerMemberMetadata, catalog: &TopicCatalog) {
        if self.names.is_empty() && self.patterns.is_empty() {
            self.version = catalog.version();
        }
        for topic in &member.topics {
            let members = self.names.entry(topic.clone()).or_default();
            *members += 1;
            self.is_stale |= *members == 1;
        }
        if let Some(pattern) = self.patterns.get_mut(&member.regex) {
            pattern.members += 1;
        } else if !member.regex.is_empty() {
            let regex = compile_full_match(&member.regex).ok();
            let mut pattern =
                Pattern { regex, members: 1, matches: BTreeSet::new(), denied: BTreeSet::new(), acl_version: None };
            pattern.match_all_topics(catalog);
            self.patterns.insert(member.regex.clone(), pattern);
            self.is_stale = true;
        }
    }

    pub(super) fn remove(&mut self, member: &ConsumerMemberMetadata) {
        for topic in &member.topics {
            let members = self.names.get_mut(topic).expect("every subscribed name is counted");
            *members -= 1;
            if *members == 0 {
                self.names.remove(topic);
                self.is_stale = true;
            }
        }
        if let Some(pattern) = self.patterns.get_mut(&member.regex) {
            pattern.members -= 1;
            if pattern.members == 0 {
                self.patterns.remove(&member.regex);
                self.is_stale = true;
            }
        }
    }

    /// Catches up with changed subscriptions and changed topics. It takes constant time if there are none.
    pub(super) fn refresh(&mut self, catalog: &TopicCatalog) {
        match catalog.changes_since(self.version) {
            Some(changes) => changes.for_each(|topic| self.apply_change(topic, catalog)),
            None => {
                self.patterns.values_mut().for_each(|pattern| pattern.match_all_topics(catalog));
                self.is_stale = true;
            }
        }
        self.version = catalog.version();
        if std::mem::take(&mut self.is_stale) {
            self.topics = self.names().filter_map(|name| Some((name.clone(), catalog.source.topic(name)?))).collect();
            self.hash = hash(&self.topics);
        }
    }

    /// Hides the matches that `principal` may not describe. As in Kafka, the first member that sends a request after a
    /// change of the matches or the ACLs decides for the whole group.
    pub(super) fn hide_denied_matches(&mut self, principal: &ClientPrincipal, catalog: &TopicCatalog) {
        self.refresh(catalog);
        let acl_version = Some(catalog.source.acl_version());
        for pattern in self.patterns.values_mut().filter(|pattern| pattern.acl_version != acl_version) {
            let denied = catalog.source.denied_topics(principal, &pattern.matches);
            self.is_stale |= denied != pattern.denied;
            pattern.denied = denied;
            pattern.acl_version = acl_version;
        }
    }

    fn apply_change(&mut self, topic: &str, catalog: &TopicCatalog) {
        self.is_stale |= self.names.contains_key(topic);
        for pattern in self.patterns.values_mut().filter(|pattern| pattern.is_match(topic)) {
            if catalog.source.topic(topic).is_some() {
                pattern.matches.insert(topic.to_owned());
            } else {
                pattern.matches.remove(topic);
            }
            pattern.acl_version = None;
            self.is_stale = true;
        }
    }

    /// Returns a value that changes when a subscribed topic is created, extended or deleted (KIP-1101).
    pub(super) fn hash(&self) -> i64 {
        self.hash
    }

    /// Returns the subscribed names, with repetitions. Topics that members name need not exist.
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.names.keys().chain(self.patterns.values().flat_map(Pattern::allowed_matches))
    }

    /// Returns the existing topics that one member subscribes to, in the order of their names.
    pub(super) fn topics_of(&self, member: &ConsumerMemberMetadata) -> Vec<TopicMetadata> {
        let none = BTreeSet::new();
        let pattern = self.patterns.get(&member.regex);
        let (matches, denied) = pattern.map_or((&none, &none), |pattern| (&pattern.matches, &pattern.denied));
        let names =
            member.topics.union(matches).filter(|name| !denied.contains(*name) || member.topics.contains(*name));
        names.filter_map(|name| self.topics.get(name).copied()).collect()
    }

    /// Returns the number of partitions of all subscribed topics.
    pub(super) fn partition_count(&self) -> usize {
        self.topics.values().map(|topic| usize::try_from(topic.partitions).unwrap_or(0)).sum()
    }
}

/// The hash is stored in the log, so it must not depend on the process or the platform.
fn hash(topics: &BTreeMap<String, TopicMetadata>) -> i64 {
    if topics.is_empty() {
        return 0;
    }
    let mut hasher = SipHasher13::new();
    for topic in topics.values() {
        hasher.write(topic.id.as_bytes());
        hasher.write(&topic.partitions.to_be_bytes());
    }
    hasher.finish().cast_signed()
}
