//! Creates the mirrored topics, and keeps their partition counts and configs equal to those of their sources.
//!
//! Only the configs that are set on a topic are copied. Defaults stay defaults, and `check` reports those that differ.

use std::collections::{BTreeMap, BTreeSet};

use sakia_client::{Client, ClientError, ClusterClient, NewTopic};
use sakia_config::{MIN_INSYNC_REPLICAS, MIRROR_SOURCE, MIRROR_STATE, MirrorState, TopicConfig, UNCLEAN_ELECTION};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::metadata::MetadataResponseTopic;

use crate::position::CopyError;
use crate::progress::{SharedState, TopicIds};
use crate::retention::{LIMITS, without_inactive_limits};
use crate::target::{self, TargetTopic, describe_topics, selected_topics, source_identity};
use crate::{Clusters, TopicSelection};

pub(crate) const CLEANUP_POLICY: &str = "cleanup.policy";

/// The configs that decide how long a compacted topic keeps tombstones and superseded values.
pub(crate) const COMPACTION_DELAYS: [&str; 2] = ["delete.retention.ms", "min.compaction.lag.ms"];

pub(crate) type Configs = BTreeMap<String, String>;

/// How new topics differ from their sources.
#[derive(Clone, Debug, Default)]
pub struct TopicOptions {
    /// The default is that of the source, or the number of the target's brokers if that is lower.
    pub replication_factor: Option<i16>,
    /// Configs that are set on new topics, and never copied from the source.
    pub configs: Configs,
}

/// A topic whose partitions belong to the mirror.
pub(crate) struct MirroredTopic {
    pub(crate) ids: TopicIds,
    /// The ID of each partition's leader in the source, or -1.
    pub(crate) leaders: BTreeMap<i32, i32>,
    /// Why the partitions must not be copied at present.
    pub(crate) error: Option<CopyError>,
}

#[derive(Default)]
pub(crate) struct TopicSync {
    pub(crate) topics: BTreeMap<String, MirroredTopic>,
    pub(crate) problems: BTreeSet<String>,
    /// The topics that the target has without mirroring them.
    pub(crate) skipped: BTreeSet<String>,
    /// Whether the target was changed, so that another pass will soon find more to copy.
    pub(crate) has_changed: bool,
}

/// The configs of the selected topics in one cluster.
pub(crate) struct ClusterConfigs {
    overrides: BTreeMap<String, Result<Configs, ClientError>>,
    effective: BTreeMap<String, Result<Configs, ClientError>>,
}

impl ClusterConfigs {
    /// Describes all overrides of the topics, and the effective values of `keys`.
    pub(crate) fn describe(cluster: &mut ClusterClient, topics: &[&str], keys: &[&str]) -> Result<Self, ClientError> {
        cluster.on_any_broker(|client| {
            let overrides = client.configs_of_each_topic(topics, None)?;
            Ok(Self { overrides, effective: client.configs_of_each_topic(topics, Some(keys))? })
        })
    }

    /// Returns `None` if the topic does not exist, or if its configs are among the errors.
    pub(crate) fn of(&self, topic: &str) -> Option<DescribedConfigs<'_>> {
        let [overrides, effective] = [&self.overrides, &self.effective].map(|it| it.get(topic)?.as_ref().ok());
        Some(DescribedConfigs { overrides: overrides?, effective: effective? })
    }

    pub(crate) fn errors(&self) -> impl Iterator<Item = &ClientError> {
        self.overrides.values().chain(self.effective.values()).filter_map(|result| result.as_ref().err())
    }
}

#[derive(Clone, Copy)]
pub(crate) struct DescribedConfigs<'a> {
    pub(crate) overrides: &'a Configs,
    pub(crate) effective: &'a Configs,
}

/// Makes one pass over the selected topics.
///
/// # Errors
/// Fails if the topics of a cluster cannot be described. The failures of single topics are among the problems.
pub(crate) fn sync(
    clusters: &mut Clusters,
    selection: &TopicSelection,
    options: &TopicOptions,
    shared: &SharedState,
) -> Result<TopicSync, CopyError> {
    let at_source = |error| CopyError::at_source(&error);
    let at_target = |error| CopyError::at_target(&error);
    let metadata = clusters.source.refresh(None).map_err(at_source)?;
    let sources = selected_topics(&metadata, selection);
    let names = Vec::from_iter(sources.keys().copied());
    let keys = [&COMPACTION_DELAYS[..], &[CLEANUP_POLICY]].concat();
    let originals = ClusterConfigs::describe(&mut clusters.source, &names, &keys).map_err(at_source)?;
    let targets = describe_topics(&mut clusters.target, selection).map_err(at_target)?;
    let mirrored = targets.iter().filter(|(_, topic)| topic.state == MirrorState::Mirroring);
    let names = Vec::from_iter(mirrored.clone().map(|(name, _)| name.as_str()));
    let copies = ClusterConfigs::describe(&mut clusters.target, &names, &COMPACTION_DELAYS).map_err(at_target)?;

    let mut sync = TopicSync::default();
    sync.problems
        .extend(originals.errors().map(|error| format!("failed to read configs: {}", CopyError::at_source(error))));
    let missing = selection.names.iter().filter(|name| !sources.contains_key(name.as_str()));
    sync.problems.extend(missing.map(|name| format!("the source has no topic {name} that this user may describe")));
    if sources.is_empty() && selection.names.is_empty() {
        sync.problems.insert("the source has no matching topic that this user may describe".to_owned());
    }
    for (name, copy) in
        mirrored.filter(|(name, it)| it.is_mirrored_from(&metadata) && !sources.contains_key(name.as_str()))
    {
        let message = format!("the source has deleted {name}, or this user may no longer describe it");
        sync.topics.insert(name.clone(), stopped(copy, CopyError::Failed(message)));
    }
    for (name, source) in sources {
        let original = originals.of(name);
        let identity = source_identity(&metadata, source);
        let Some(copy) = targets.get(name) else {
            let Some(original) = original else { continue };
            let overrides = without_inactive_limits(original);
            match clusters.target.on_any_broker(|it| create(it, source, identity, &overrides, options, shared)) {
                Ok(()) => sync.has_changed = true,
                Err(error) => {
                    sync.problems.insert(format!("failed to create a topic in the target: {error}"));
                }
            }
            continue;
        };
        if copy.state != MirrorState::Mirroring {
            sync.skipped.insert(name.to_owned());
        } else if !copy.is_mirrored_from(&metadata) {
            sync.problems.insert(format!("skipping {name}, which the target mirrors from another cluster"));
        } else if copy.source != identity {
            let message = format!("the source of {name} was deleted and created again");
            sync.topics.insert(name.to_owned(), stopped(copy, CopyError::Diverged(message)));
        } else if let Some((original, copied)) = original.zip(copies.of(name)) {
            let (changes, harmful_default) = safe_changes(original, copied, options);
            let updated = clusters.target.on_any_broker(|client| update(client, name, source, copy, &changes, shared));
            sync.has_changed |= updated.as_ref().is_ok_and(|has_changed| *has_changed);
            let leaders = source.partitions.iter().map(|partition| (partition.partition_index, partition.leader_id));
            let leaders =
                leaders.filter(|(index, _)| usize::try_from(*index).is_ok_and(|it| it < copy.partition_count));
            let ids = TopicIds { source: source.topic_id, target: copy.id };
            let compaction_error = harmful_default.map(|key| {
                CopyError::Failed(format!(
                    "the target's default {key} removes records of {name} that the source keeps; \
                     see `sakia mirror check`"
                ))
            });
            let error = updated.err().map(at_target).or(compaction_error);
            sync.topics.insert(name.to_owned(), MirroredTopic { ids, leaders: leaders.collect(), error });
        } else {
            let cluster = if original.is_none() { "source" } else { "target" };
            let message = format!("failed to read the configs of {name} in the {cluster}, which needs DescribeConfigs");
            // With the same IDs, the partitions keep their progress, which remembers a divergence.
            let ids = TopicIds { source: source.topic_id, target: copy.id };
            sync.topics.insert(name.to_owned(), MirroredTopic { ids, ..stopped(copy, CopyError::Failed(message)) });
        }
    }
    Ok(sync)
}

fn stopped(copy: &TargetTopic, error: CopyError) -> MirroredTopic {
    let leaders = (0..).take(copy.partition_count).map(|index| (index, -1)).collect();
    MirroredTopic { ids: TopicIds { source: Default::default(), target: copy.id }, leaders, error: Some(error) }
}

/// Returns whether a config says where a topic is stored, which the target may not be able to follow.
pub(crate) fn is_storage_key(key: &str) -> bool {
    key.starts_with("remote.") || key.starts_with("local.retention.")
}

/// Returns whether a config refers to the brokers, racks or mirrors of the cluster that has it.
pub(crate) fn is_local_key(key: &str) -> bool {
    key.starts_with("mirror.") || key.ends_with(".throttled.replicas") || key.ends_with(".racks")
}

/// Returns whether Sakia has this config, and accepts the value.
pub(crate) fn is_supported(key: &str, value: &str) -> bool {
    let overrides = Configs::from([(key.to_owned(), value.to_owned())]);
    TopicConfig::default().with_committed_overrides(&overrides).1.is_empty()
}

fn create(
    client: &mut Client,
    source: &MetadataResponseTopic,
    identity: String,
    overrides: &Configs,
    options: &TopicOptions,
    shared: &SharedState,
) -> Result<(), ClientError> {
    let name = source.name.clone().unwrap_or_default();
    let replication_factor = match options.replication_factor {
        Some(factor) => factor,
        None => {
            let replicas = target::replication_factor(source);
            i16::try_from(replicas.min(client.describe_cluster()?.brokers.len()).max(1)).unwrap_or(1)
        }
    };
    let mut configs: Configs =
        overrides.clone().into_iter().filter(|(key, value)| !is_local_key(key) && is_supported(key, value)).collect();
    configs.extend(options.configs.clone());
    configs.insert(MIRROR_STATE.to_owned(), MirrorState::Mirroring.name().to_owned());
    configs.insert(MIRROR_SOURCE.to_owned(), identity);
    let mut topic = NewTopic {
        name: name.clone(),
        partitions: i32::try_from(source.partitions.len()).ok(),
        replication_factor: Some(replication_factor),
        configs: configs.into_iter().collect(),
    };
    let mut created = client.create_topic(&topic);
    let mut storage_error = None;
    if created.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::InvalidConfig)) {
        topic.configs.retain(|(key, _)| !is_storage_key(key));
        storage_error = std::mem::replace(&mut created, client.create_topic(&topic)).err();
    }
    match created {
        // Another process has created it, or this broker has not learned of an earlier attempt yet.
        Err(error) if error.code() == Some(ErrorCode::TopicAlreadyExists) => return Ok(()),
        created => created?,
    };
    shared.log(format!("created {name}: partitions={} replicas={replication_factor}", source.partitions.len()));
    if let Some(error) = storage_error {
        shared.log(format!("warning: {name} has no remote.* and local.retention.* configs, because of: {error}"));
    }
    Ok(())
}

/// Returns the new values of the copy's configs, with `None` for those that return to their default.
fn config_changes(source: &Configs, copy: &Configs, options: &TopicOptions) -> BTreeMap<String, Option<String>> {
    let is_synced = |key: &&String| !is_local_key(key) && !is_storage_key(key) && !options.configs.contains_key(*key);
    let changes = source.keys().chain(copy.keys()).filter(is_synced).filter_map(|key| {
        let wanted = source.get(key);
        let is_possible = wanted.is_none_or(|value| is_supported(key, value));
        (!is_same_value(wanted, copy.get(key)) && is_possible).then(|| (key.clone(), wanted.cloned()))
    });
    changes.collect()
}

/// Returns the changes of [`config_changes`] that compact the copy no more than its source. If a default of the target
/// would do so, its key is returned too, and the copy must stop.
fn safe_changes(
    source: DescribedConfigs<'_>,
    copy: DescribedConfigs<'_>,
    options: &TopicOptions,
) -> (BTreeMap<String, Option<String>>, Option<&'static str>) {
    let mut changes = config_changes(&without_inactive_limits(source), copy.overrides, options);
    for key in COMPACTION_DELAYS {
        // The target's default is not known while the copy overrides it, so the source's default takes its place.
        if changes.remove(key).is_some()
            && let Some(value) = source.effective.get(key)
            && !is_same_value(Some(value), copy.overrides.get(key))
        {
            changes.insert(key.to_owned(), Some(value.clone()));
        }
    }
    // Brokers do not apply their default policy to a mirrored topic.
    let policy = changes.get(CLEANUP_POLICY).map_or(copy.overrides.get(CLEANUP_POLICY), Option::as_ref);
    if !policy.is_some_and(|policy| policy.contains("compact")) {
        return (changes, None);
    }
    let is_default = |key: &str| !copy.overrides.contains_key(key) && !changes.contains_key(key);
    // As in `check`, a config that the source does not have is not compared.
    let is_weaker =
        |key: &str| source.effective.contains_key(key) && limit(copy.effective, key) < limit(source.effective, key);
    let harmful_default = COMPACTION_DELAYS.into_iter().find(|key| is_default(key) && is_weaker(key));
    if harmful_default.is_some() {
        // Without the policy, the source's limits would delete records after a promotion.
        changes.retain(|key, _| key != CLEANUP_POLICY && !LIMITS.contains(&key.as_str()));
    }
    (changes, harmful_default)
}

/// Returns whether `cleanup.policy` includes `policy`.
pub(crate) fn has_policy(configs: &Configs, policy: &str) -> bool {
    configs.get(CLEANUP_POLICY).is_some_and(|policies| policies.contains(policy))
}

/// Returns the value of a numeric config. A missing or negative one is no limit.
fn limit(configs: &Configs, key: &str) -> usize {
    configs.get(key).and_then(|value| value.parse().ok()).unwrap_or(usize::MAX)
}

/// Returns whether the copy's value of `key` deletes records earlier, or protects them less against failures.
pub(crate) fn keeps_fewer_records(key: &str, original: &Configs, copy: &Configs, source_replicas: usize) -> bool {
    let original_limit = limit(original, key);
    let copy_limit = limit(copy, key);
    match key {
        CLEANUP_POLICY => ["delete", "compact"].iter().any(|it| has_policy(copy, it) && !has_policy(original, it)),
        "retention.ms" | "retention.bytes" => has_policy(copy, "delete") && copy_limit < original_limit,
        "delete.retention.ms" | "min.compaction.lag.ms" => {
            // The copy may be about to receive the policy of its source.
            (has_policy(copy, "compact") || has_policy(original, "compact")) && copy_limit < original_limit
        }
        "flush.messages" | "flush.ms" => copy_limit > original_limit,
        MIN_INSYNC_REPLICAS => copy_limit < original_limit.min(source_replicas),
        UNCLEAN_ELECTION => copy.get(key).is_some_and(|value| value == "true"),
        _ => false,
    }
}

/// Compares config values. Brokers differ in the order in which they list the policies of `cleanup.policy`.
pub(crate) fn is_same_value(a: Option<&String>, b: Option<&String>) -> bool {
    let items = |value: &String| BTreeSet::from_iter(value.split(',').map(|item| item.trim().to_owned()));
    a.map(items) == b.map(items)
}

/// Changes configs and adds partitions. Returns whether there are new partitions.
fn update(
    client: &mut Client,
    name: &str,
    source: &MetadataResponseTopic,
    copy: &TargetTopic,
    changes: &BTreeMap<String, Option<String>>,
    shared: &SharedState,
) -> Result<bool, ClientError> {
    if !changes.is_empty() {
        client.alter_topic_configs(&[name], changes)?;
        let values = changes.iter().map(|(key, value)| format!("{key}={}", value.as_deref().unwrap_or("(default)")));
        shared.log(format!("changed {name}: {}", Vec::from_iter(values).join(" ")));
    }
    let count = source.partitions.len();
    if count <= copy.partition_count {
        return Ok(false);
    }
    match client.create_partitions(name, i32::try_from(count).unwrap_or(i32::MAX), false) {
        // Another process has added them.
        Err(error) if error.code() == Some(ErrorCode::InvalidPartitions) => return Ok(false),
        result => result?,
    }
    shared.log(format!("changed {name}: partitions={count}"));
    Ok(true)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn configs(text: &str) -> Configs {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn changes(source: &str, copy: &str, fixed: &str) -> Vec<String> {
        let options = TopicOptions { replication_factor: None, configs: configs(fixed) };
        let changes = config_changes(&configs(source), &configs(copy), &options);
        changes.into_iter().map(|(key, value)| format!("{key}={}", value.unwrap_or_default())).collect()
    }

    #[test]
    fn no_change_makes_a_copy_compact_more_than_its_source() {
        let safe = |source: &str, copy: &str, default_ms: u32| {
            let [source_effective, copy_effective] =
                [(5, source), (default_ms, copy)].map(|(ms, own)| configs(&format!("delete.retention.ms={ms} {own}")));
            let source = DescribedConfigs { overrides: &configs(source), effective: &source_effective };
            let copy = DescribedConfigs { overrides: &configs(copy), effective: &copy_effective };
            let (changes, harmful) = safe_changes(source, copy, &TopicOptions::default());
            (changes.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect(), harmful)
        };
        let compact = "cleanup.policy=compact";
        let explicit = format!("{compact} delete.retention.ms=3");
        for (source, copy, default_ms, changes, is_harmful) in [
            ("", "", 1, "", false),
            ("", compact, 1, "cleanup.policy=", false),
            (compact, "", 1, "", true),
            (compact, compact, 1, "", true),
            (compact, "", 9, compact, false),
            (&explicit, "", 1, &explicit, false),
            (compact, &explicit, 1, "delete.retention.ms=5", false),
        ] {
            let expected = (configs(changes), is_harmful.then_some("delete.retention.ms"));
            assert_eq!(safe(source, copy, default_ms), expected, "from [{source}] to [{copy}]");
        }
    }

    #[test]
    fn policy_is_withheld_if_a_longer_delay_of_the_source_is_not_copied() {
        let source = configs("cleanup.policy=compact delete.retention.ms=5");
        let source = DescribedConfigs { overrides: &source, effective: &source };
        let copy = DescribedConfigs { overrides: &configs(""), effective: &configs("delete.retention.ms=1") };
        let options = TopicOptions { replication_factor: None, configs: configs("delete.retention.ms=9") };
        assert_eq!(safe_changes(source, copy, &options), (BTreeMap::new(), Some("delete.retention.ms")));
    }

    #[test]
    fn policy_is_copied_from_a_source_that_has_no_compaction_delays() {
        let source = configs("cleanup.policy=compact");
        let source = DescribedConfigs { overrides: &source, effective: &source };
        let copy = DescribedConfigs { overrides: &configs(""), effective: &configs("min.compaction.lag.ms=0") };
        let changes = BTreeMap::from([(CLEANUP_POLICY.to_owned(), Some("compact".to_owned()))]);
        assert_eq!(safe_changes(source, copy, &TopicOptions::default()), (changes, None));
    }

    #[test]
    fn overrides_are_set_and_removed() {
        let source = "segment.ms=7 cleanup.policy=delete,compact";
        assert_eq!(changes(source, "flush.ms=1 cleanup.policy=compact,delete", ""), ["flush.ms=", "segment.ms=7"]);
    }

    #[test]
    fn configs_that_belong_to_one_cluster_or_are_unsupported_are_left_alone() {
        let source = "remote.storage.enable=true leader.replication.throttled.replicas=* vendor.key=1 segment.bytes=14 segment.ms=7";
        let copy = "mirror.state=mirroring remote.wal.ack=object preferred.leader.racks=a segment.ms=9";
        assert!(changes(source, copy, "segment.ms=9").is_empty());
    }

    #[test]
    fn only_a_value_that_keeps_fewer_records_is_a_risk() {
        for (policy, key, original, copied, expected) in [
            ("delete", "retention.ms", "-1", "604800000", true),
            ("delete", "retention.ms", "5", "-1", false),
            ("compact", "retention.bytes", "-1", "5", false),
            ("compact", "delete.retention.ms", "9", "5", true),
            ("delete", "min.compaction.lag.ms", "9", "5", false),
            ("", "cleanup.policy", "compact", "delete", true),
            ("", "cleanup.policy", "compact,delete", "delete", false),
            ("delete", "min.insync.replicas", "2", "1", true),
            ("delete", "min.insync.replicas", "3", "2", false),
            ("delete", "flush.messages", "1", "9223372036854775807", true),
            ("delete", "unclean.leader.election.enable", "false", "true", true),
            ("delete", "segment.ms", "9", "5", false),
        ] {
            let configs = |value| [("cleanup.policy", policy), (key, value)].map(|(k, v)| (k.into(), v.into())).into();
            assert_eq!(keeps_fewer_records(key, &configs(original), &configs(copied), 2), expected, "{key}={copied}");
        }
    }
}
