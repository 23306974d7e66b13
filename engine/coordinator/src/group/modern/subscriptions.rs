//! The union of the subscriptions of a group's members, resolved to topics.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::topic_ref::TOPIC_NAME_LEN_MAX;
use siphasher::sip::SipHasher13;

use super::member::{Member, MemberMetadata};
use super::protocol::{GroupProtocol, MemberDetails};
use super::update::Rejection;
use crate::group::metadata::{ClientPrincipal, MetadataSource, TopicCatalog, TopicMetadata};
use crate::memory::{NAME_BYTES, StateBudget, StateCharge, names_bytes};
use crate::pattern::compile_full_match;

/// Estimates the memory for a match, whose name is also among the resolved or the denied topics.
fn match_bytes(topic: &str) -> usize {
    2 * (NAME_BYTES + topic.len())
}

/// The memory for a match with the longest topic name.
const MATCH_BYTES_MAX: usize = 2 * (NAME_BYTES + TOPIC_NAME_LEN_MAX);

/// Charges the matches that one operation adds, because the group itself is counted only after the operation.
pub(crate) struct MatchMemory<'a> {
    budget: &'a StateBudget,
    charge: StateCharge,
    /// The size of the group's subscriptions, which decides whether they may use the reserve.
    owner_bytes: usize,
    /// Once set, this stays set for the operation, so that no match is added after the ACLs have been applied.
    is_full: bool,
}

impl<'a> MatchMemory<'a> {
    pub(crate) fn new(budget: &'a StateBudget) -> Self {
        Self { budget, charge: budget.empty_charge(), owner_bytes: 0, is_full: false }
    }

    fn admits_match(&mut self) -> bool {
        self.is_full |= !self.budget.admits_growth(self.owner_bytes + self.charge.bytes(), MATCH_BYTES_MAX);
        !self.is_full
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Subscriptions {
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
    /// Whether deferred matching or the ACLs have changed the topics of a member. The hash misses that if other members
    /// subscribe to the same topics.
    needs_new_epoch: bool,
    /// The estimated memory for the metadata of all members.
    member_bytes: usize,
    /// The estimated memory for the maps above, as of the last refresh.
    resolved_bytes: usize,
}

/// A regular expression that members subscribe to.
///
/// It is compiled again for each use, because its compiled form can take megabytes and topics rarely change. An
/// expression from the log that is not valid for this broker matches nothing.
#[derive(Clone, Debug)]
struct Pattern {
    members: usize,
    matches: BTreeSet<String>,
    /// The name from which a refresh continues to match topics, or `None` if `matches` has every matching topic.
    /// From this name on, `matches` may lack topics, and may have some that were restored without being matched.
    resume_from: Option<String>,
    /// The matches that the ACLs hide from the group.
    denied: BTreeSet<String>,
    /// The version of the ACLs for which `denied` was computed, or `None` if the matches have changed since.
    acl_version: Option<u64>,
}

impl Pattern {
    /// Returns the pattern of one member, with all topics still to be matched.
    fn new() -> Self {
        Self {
            members: 1,
            matches: BTreeSet::new(),
            resume_from: Some(String::new()),
            denied: BTreeSet::new(),
            acl_version: None,
        }
    }

    fn is_complete(&self) -> bool {
        self.resume_from.is_none()
    }

    fn is_deferred(&self, topic: &str) -> bool {
        self.resume_from.as_deref().is_some_and(|first| first <= topic)
    }

    /// Leaves the topics from `first` on to a later refresh.
    fn defer_from(&mut self, first: &str) {
        if !self.is_deferred(first) {
            self.resume_from = Some(first.to_owned());
        }
    }

    /// Returns whether the match is new and there was memory for it.
    fn add_match(&mut self, topic: &str, memory: &mut MatchMemory<'_>) -> bool {
        if self.matches.contains(topic) {
            return false;
        }
        if !memory.admits_match() {
            self.defer_from(topic);
            return false;
        }
        memory.charge.resize(memory.charge.bytes() + match_bytes(topic));
        self.matches.insert(topic.to_owned())
    }

    /// Matches the deferred topics until the step's time or the memory is used up. Returns whether that has added or
    /// removed the match of an existing topic.
    fn match_deferred(&mut self, expression: &str, source: &dyn MetadataSource, memory: &mut MatchMemory<'_>) -> bool {
        let Some(first) = self.resume_from.take() else { return false };
        let Ok(regex) = compile_full_match(expression) else { return !std::mem::take(&mut self.matches).is_empty() };
        if first.is_empty() {
            // The group may have missed deletions. Otherwise `match_changes` has applied them.
            self.matches.retain(|topic| source.topic(topic).is_some());
        }
        let mut has_changed = false;
        for topic in source.topic_names_from(&first) {
            if memory.is_full || !source.has_time_to_match() {
                self.defer_from(&topic);
                break;
            }
            has_changed |=
                if regex.is_match(&topic) { self.add_match(&topic, memory) } else { self.matches.remove(&topic) };
        }
        if has_changed {
            self.acl_version = None;
        }
        has_changed
    }

    /// Applies changes, each of which says whether its topic exists. Returns whether any of the topics matches.
    fn match_changes(
        &mut self,
        expression: &str,
        changes: &[(&String, bool)],
        source: &dyn MetadataSource,
        memory: &mut MatchMemory<'_>,
    ) -> bool {
        let regex = LazyCell::new(|| compile_full_match(expression));
        let mut has_matched = false;
        for &(topic, exists) in changes {
            if !exists {
                has_matched |= self.matches.remove(topic);
            } else if self.matches.contains(topic) {
                has_matched = true;
            } else if self.is_deferred(topic) || !source.has_time_to_match() {
                self.defer_from(topic);
            } else if regex.as_ref().is_ok_and(|regex| regex.is_match(topic)) {
                has_matched |= self.add_match(topic, memory);
            }
        }
        if has_matched {
            self.acl_version = None;
        }
        has_matched
    }

    fn allowed_matches(&self) -> impl Iterator<Item = &String> {
        self.matches.difference(&self.denied)
    }
}

impl Subscriptions {
    pub(crate) fn validate_regex(&self, pattern: &str) -> Result<(), Rejection> {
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

    /// Subscribes to topics by name, for a member or for the group itself.
    pub(crate) fn add_names(&mut self, topics: &BTreeSet<String>, catalog: &TopicCatalog) {
        if self.names.is_empty() && self.patterns.is_empty() {
            self.version = catalog.version();
        }
        for topic in topics {
            let members = self.names.entry(topic.clone()).or_default();
            *members += 1;
            self.is_stale |= *members == 1;
        }
    }

    pub(crate) fn add(&mut self, member: &MemberMetadata<impl MemberDetails>, catalog: &TopicCatalog) {
        self.add_names(&member.topics, catalog);
        self.member_bytes += member.bytes();
        if let Some(pattern) = self.patterns.get_mut(&member.regex) {
            pattern.members += 1;
        } else if !member.regex.is_empty() {
            self.patterns.insert(member.regex.clone(), Pattern::new());
            self.is_stale = true;
        }
    }

    /// Assumes that a loaded member's pattern matches those of its topics that it does not name, so that it keeps its
    /// partitions until there is time and memory to match them. An outdated target may reflect an earlier subscription.
    pub(crate) fn restore_matches<P: GroupProtocol>(
        &mut self,
        member: &Member<P>,
        is_target_current: bool,
        catalog: &TopicCatalog,
    ) {
        let Some(pattern) = self.patterns.get_mut(&member.metadata.regex) else { return };
        let items = member.current.assigned.keys().chain(member.target.iter().filter(|_| is_target_current));
        let ids: BTreeSet<_> = items.filter_map(P::topic_of).collect();
        let names = ids.into_iter().filter_map(|id| catalog.source().topic_name(id));
        for topic in names.filter(|topic| !member.metadata.topics.contains(topic)) {
            self.resolved_bytes += match_bytes(&topic);
            pattern.matches.insert(topic);
        }
    }

    pub(crate) fn remove(&mut self, member: &MemberMetadata<impl MemberDetails>) {
        self.member_bytes -= member.bytes();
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

    /// Catches up with changed subscriptions and changed topics, as far as the step's time and the memory allow.
    pub(crate) fn refresh(&mut self, catalog: &TopicCatalog, memory: &mut MatchMemory<'_>) {
        memory.owner_bytes = self.bytes();
        match catalog.changes_since(self.version) {
            Some(changes) => self.apply_changes(&changes.collect(), catalog, memory),
            None => {
                self.patterns.values_mut().for_each(|pattern| pattern.defer_from(""));
                self.is_stale = true;
            }
        }
        for (expression, pattern) in &mut self.patterns {
            if !pattern.is_complete() && memory.admits_match() && catalog.source().has_time_to_match() {
                self.needs_new_epoch |= pattern.match_deferred(expression, catalog.source(), memory);
                self.is_stale = true;
            }
        }
        self.version = catalog.version();
        if std::mem::take(&mut self.is_stale) {
            self.topics = self.names().filter_map(|name| Some((name.clone(), catalog.source().topic(name)?))).collect();
            self.hash = hash(&self.topics);
            let matches = self.patterns.values().flat_map(|pattern| pattern.matches.iter().chain(&pattern.denied));
            let keys = self.names.keys().chain(self.patterns.keys()).chain(self.topics.keys());
            self.resolved_bytes = names_bytes(keys.chain(matches));
        }
    }

    /// Returns whether the group needs a new epoch although its hash may be unchanged, and resets that.
    pub(crate) fn take_needs_new_epoch(&mut self) -> bool {
        std::mem::take(&mut self.needs_new_epoch)
    }

    /// Returns whether neither [`Self::refresh`] nor [`Self::hide_denied_matches`] has anything to do.
    pub(crate) fn is_current(&self, catalog: &TopicCatalog) -> bool {
        let acl_version = catalog.source().acl_version();
        // Without an authorizer, no pattern ever has a version.
        let is_current = |pattern: &Pattern| pattern.is_complete() && pattern.acl_version == acl_version;
        !self.is_stale && self.version == catalog.version() && self.patterns.values().all(is_current)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.patterns.values().all(Pattern::is_complete)
    }

    pub(crate) fn has_patterns(&self) -> bool {
        !self.patterns.is_empty()
    }

    /// Returns the number of topic changes that the next refresh reads.
    pub(crate) fn missed_changes(&self, catalog: &TopicCatalog) -> usize {
        catalog.changes_since(self.version).map_or(0, Iterator::count)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.member_bytes + self.resolved_bytes
    }

    /// Hides the matches that `principal` may not describe. As in Kafka, the first member that sends a request after a
    /// change of the matches or the ACLs decides for the whole group.
    pub(crate) fn hide_denied_matches(&mut self, principal: &ClientPrincipal, catalog: &TopicCatalog) {
        let acl_version = catalog.source().acl_version();
        let has_several_patterns = self.patterns.len() > 1;
        let may_be_shared = |topic: &String| has_several_patterns || self.names.contains_key(topic);
        for pattern in self.patterns.values_mut().filter(|pattern| pattern.acl_version != acl_version) {
            let denied = catalog.source().denied_topics(principal, &pattern.matches);
            self.needs_new_epoch |= denied.symmetric_difference(&pattern.denied).any(may_be_shared);
            self.is_stale |= denied != pattern.denied;
            pattern.denied = denied;
            pattern.acl_version = acl_version;
        }
    }

    fn apply_changes(&mut self, changes: &BTreeSet<&String>, catalog: &TopicCatalog, memory: &mut MatchMemory<'_>) {
        if changes.is_empty() {
            return;
        }
        self.is_stale |= changes.iter().any(|topic| self.names.contains_key(*topic));
        if !self.has_patterns() {
            return;
        }
        let source = catalog.source();
        let changes: Vec<_> = changes.iter().map(|&topic| (topic, source.topic(topic).is_some())).collect();
        for (expression, pattern) in &mut self.patterns {
            self.is_stale |= pattern.match_changes(expression, &changes, source, memory);
        }
    }

    /// Returns a value that changes when a subscribed topic is created, extended or deleted (KIP-1101).
    pub(crate) fn hash(&self) -> i64 {
        self.hash
    }

    /// Returns the subscribed names, with repetitions. Topics that members name need not exist.
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.names.keys().chain(self.patterns.values().flat_map(Pattern::allowed_matches))
    }

    /// Returns the existing topics that one member subscribes to, in the order of their names.
    pub(crate) fn topics_of(&self, member: &MemberMetadata<impl MemberDetails>) -> Vec<TopicMetadata> {
        let none = BTreeSet::new();
        let pattern = self.patterns.get(&member.regex);
        let (matches, denied) = pattern.map_or((&none, &none), |pattern| (&pattern.matches, &pattern.denied));
        let names =
            member.topics.union(matches).filter(|name| !denied.contains(*name) || member.topics.contains(*name));
        names.filter_map(|name| self.topics.get(name).copied()).collect()
    }

    /// Returns the subscribed topics that exist, by name.
    pub(crate) fn topics(&self) -> &BTreeMap<String, TopicMetadata> {
        &self.topics
    }

    /// Returns the number of partitions of all subscribed topics.
    pub(crate) fn partition_count(&self) -> usize {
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
