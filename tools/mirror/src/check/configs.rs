//! Compares the effective configs of the topics, and the broker configs that clients can observe.

use std::collections::BTreeMap;

use sakia_admin::command::command;
use sakia_client::{ClientError, ClusterClient, NewTopic};
use sakia_config::{BROKER_KEYS, TOPIC_KEYS, find_key};

use super::{Findings, Risk, Survey};
use crate::position::CopyError;
use crate::retention::without_inactive_limits;
use crate::topics::{
    CLEANUP_POLICY, COMPACTION_DELAYS, ClusterConfigs, Configs, DescribedConfigs, has_policy, is_local_key,
    is_same_value, is_storage_key, is_supported, keeps_fewer_records,
};
use crate::{Clusters, TopicOptions};

/// The broker configs that clients can observe, apart from the defaults of topics.
const BROKER_CONFIGS: [&str; 17] = [
    "auto.create.topics.enable",
    "connections.max.idle.ms",
    "connections.max.reauth.ms",
    "default.replication.factor",
    "delete.topic.enable",
    "fetch.max.bytes",
    "group.consumer.max.size",
    "group.consumer.session.timeout.ms",
    "group.max.session.timeout.ms",
    "group.max.size",
    "group.min.session.timeout.ms",
    "num.partitions",
    "offset.metadata.max.bytes",
    "offsets.retention.minutes",
    "producer.id.expiration.ms",
    "transaction.max.timeout.ms",
    "transactional.id.expiration.ms",
];

/// Those of the [`BROKER_CONFIGS`] for which a lower value would put other applications of the target at risk.
const PROTECTIVE_CONFIGS: [&str; 4] = [
    "default.replication.factor",
    "offsets.retention.minutes",
    "producer.id.expiration.ms",
    "transactional.id.expiration.ms",
];

const COPY_AGAIN: &str = "If a copy has been compacted already, delete it from the target to mirror it again.";

/// The topics in which a config differs in the same way share a finding.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Difference {
    key: &'static str,
    original: String,
    copied: String,
    risk: Risk,
    remedy: Remedy,
}

/// Where a difference should be resolved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    /// The target's default can follow the source.
    Default,
    /// The config belongs on the source's topics. As a default, its value would keep fewer records of the target's
    /// other topics.
    SourceTopic,
    /// The topic overrides the default in one of the clusters, so another default would not help.
    TargetTopic,
    /// The source has become compacted. A mirror withholds that policy only while it would remove too much.
    Mirror,
}

impl Remedy {
    /// Chooses the remedy for `key`, which has the effective values of `copy` in the target. `existing` is `None` while
    /// the copy is only planned.
    fn choose(
        key: &str,
        original: DescribedConfigs<'_>,
        copy: &Configs,
        existing: Option<DescribedConfigs<'_>>,
        options: &TopicOptions,
    ) -> Self {
        let is_in_source = original.overrides.contains_key(key);
        let is_in_options = options.configs.contains_key(key);
        let is_in_target = existing.is_some_and(|it| it.overrides.contains_key(key));
        if key == CLEANUP_POLICY && is_in_source && !is_in_options && has_policy(original.effective, "compact") {
            Self::Mirror
        } else if is_in_source || is_in_options || is_in_target {
            Self::TargetTopic
        } else if original.effective.get(key).is_some_and(|value| is_unsafe_default(key, value, copy)) {
            Self::SourceTopic
        } else {
            Self::Default
        }
    }
}

impl Difference {
    fn report(self, topics: Vec<&String>, findings: &mut Findings) {
        let Self { key, original, copied, risk, remedy } = self;
        let message = format!("{key} is {original} in the source, and {copied} in the target");
        let default = find_key(TOPIC_KEYS, key).map_or("", |key| key.default);
        let mut fix = match remedy {
            Remedy::Default => {
                format!("{} Or set it on the topics in the source.", broker_fix(default, &original, findings))
            }
            Remedy::SourceTopic => "If you need the source's value, set it on the topics in the source.".to_owned(),
            Remedy::TargetTopic => "Unless that is intended, change --config or use `sakia topic alter`.".to_owned(),
            Remedy::Mirror => {
                "Unless --config sets it, `sakia mirror run` copies it once `sakia mirror status` shows no error."
                    .to_owned()
            }
        };
        let is_own_policy = key == CLEANUP_POLICY && remedy == Remedy::TargetTopic;
        if risk == Risk::LosesRecords && (is_own_policy || COMPACTION_DELAYS.contains(&key)) {
            fix = format!("{fix} {COPY_AGAIN}");
        }
        findings.add(key, risk, &message, &fix, topics);
    }
}

pub(super) fn check_topics(
    clusters: &mut Clusters,
    survey: &Survey,
    options: &TopicOptions,
    findings: &mut Findings,
) -> Result<(), CopyError> {
    let at_source = |error| CopyError::at_source(&error);
    let at_target = |error| CopyError::at_target(&error);
    let keys = TOPIC_KEYS.iter().map(|key| key.name).filter(|key| !is_local_key(key));
    let keys = Vec::from_iter(keys);
    let names = Vec::from_iter(survey.topics.keys().map(String::as_str));
    let originals = ClusterConfigs::describe(&mut clusters.source, &names, &keys).map_err(at_source)?;
    let copies = ClusterConfigs::describe(&mut clusters.target, &names, &keys).map_err(at_target)?;
    if let Some(error) = copies.errors().next() {
        return Err(CopyError::at_target(error));
    }
    let mut defaults = Configs::new();
    if let Some(name) = names.iter().find(|name| copies.of(name).is_none()) {
        let topic = NewTopic { name: (*name).to_owned(), replication_factor: Some(1), ..NewTopic::default() };
        defaults = clusters.target.on_any_broker(|client| client.configs_of_new_topic(&topic)).map_err(at_target)?;
    }

    let mut differences: BTreeMap<Difference, Vec<&String>> = BTreeMap::new();
    let mut unsupported = Vec::new();
    for (name, &source_replicas) in &survey.topics {
        let Some(described @ DescribedConfigs { overrides, effective: original }) = originals.of(name) else {
            continue;
        };
        let (copied, omitted): (Configs, Configs) = without_inactive_limits(described)
            .into_iter()
            .partition(|(key, value)| !is_local_key(key) && is_supported(key, value));
        let omitted = omitted.iter().filter(|(key, _)| !key.starts_with("mirror."));
        unsupported.extend(omitted.map(|(key, value)| format!("{name}: {key}={value}")));
        let planned = || defaults.clone().into_iter().chain(copied).chain(options.configs.clone()).collect();
        let existing = copies.of(name);
        let copy: Configs = existing.map_or_else(planned, |it| it.effective.clone());
        for &key in keys.iter().filter(|key| !is_storage_key(key) || overrides.contains_key(**key)) {
            if let Some((from, to)) = original.get(key).zip(copy.get(key))
                && !is_same_value(Some(from), Some(to))
            {
                let is_weaker = keeps_fewer_records(key, original, &copy, source_replicas);
                let risk = if is_weaker { Risk::LosesRecords } else { Risk::Differs };
                let remedy = Remedy::choose(key, described, &copy, existing, options);
                let difference = Difference { key, original: from.clone(), copied: to.clone(), risk, remedy };
                differences.entry(difference).or_default().push(name);
            }
        }
    }
    for (difference, topics) in differences {
        difference.report(topics, findings);
    }
    let message =
        "These topic configs are not copied, because Sakia does not have them or they name the source's brokers";
    let fix = "`sakia settings` lists the configs that Sakia has.";
    findings.add("unsupported-configs", Risk::Differs, message, fix, unsupported);
    check_compaction(&mut clusters.source, &names, &originals, options, findings);
    originals.errors().next().map_or(Ok(()), |error| Err(CopyError::at_source(error)))
}

/// Returns whether `value` would keep fewer records than `copy` does, in a topic with any cleanup policy.
fn is_unsafe_default(key: &str, value: &str, copy: &Configs) -> bool {
    let mut proposed = Configs::from([(CLEANUP_POLICY.to_owned(), "compact,delete".to_owned())]);
    proposed.insert(key.to_owned(), value.to_owned());
    keeps_fewer_records(key, copy, &proposed, usize::MAX)
}

/// Lists the compacted topics whose copies will be compacted later than their sources, or more.
///
/// If the source's broker configs are unreadable, only [`check_brokers`] reports that.
fn check_compaction(
    source: &mut ClusterClient,
    topics: &[&str],
    originals: &ClusterConfigs,
    options: &TopicOptions,
    findings: &mut Findings,
) {
    let mut compacted = Vec::new();
    let mut compacted_by_default = Vec::new();
    for &name in topics {
        let Some(original) = originals.of(name).filter(|it| has_policy(it.effective, "compact")) else { continue };
        compacted.push(name);
        if !original.overrides.contains_key(CLEANUP_POLICY) && !options.configs.contains_key(CLEANUP_POLICY) {
            compacted_by_default.push(name);
        }
    }
    if compacted.is_empty() {
        return;
    }
    let message = "The source compacts these topics by default. Their copies are neither compacted nor backed up \
                   before the promotion";
    let fix = "For a mirror that runs for long, set cleanup.policy on the topics in the source, to its current value.";
    findings.add("default-compaction", Risk::Differs, message, fix, compacted_by_default);

    let configs = broker_configs(source, &["log.cleaner.enable", "log.cleaner.threads"]).unwrap_or_default();
    if configs.values().any(|value| value == "false" || value == "0") {
        let message = "The source's cleaner is disabled, so these topics may have values that the target removes";
        let fix =
            format!("To keep them, set a long min.compaction.lag.ms in the source. Then accept this. {COPY_AGAIN}");
        findings.add("log-cleaner", Risk::LosesRecords, message, &fix, compacted);
    }
}

pub(super) fn check_replication_factors(survey: &Survey, options: &TopicOptions, findings: &mut Findings) {
    let planned = options.replication_factor.and_then(|factor| usize::try_from(factor).ok());
    let mut lower: BTreeMap<(usize, usize), Vec<&String>> = BTreeMap::new();
    for (name, &original) in &survey.topics {
        let copied = survey.targets.get(name).map(|copy| copy.replication_factor).or(planned);
        let copied = copied.unwrap_or(original.min(survey.target_brokers));
        if copied < original {
            lower.entry((original, copied)).or_default().push(name);
        }
    }
    for ((original, copied), topics) in lower {
        let risk = if copied == 1 { Risk::LosesRecords } else { Risk::Differs };
        let message = format!("The replication factor is {original} in the source, and {copied} in the target");
        findings.add("replication-factor", risk, &message, "Add brokers or replicas in the target.", topics);
    }
}

/// Lists the topics on which a promotion without the source sets each config.
pub(super) fn report_protective_configs(planned: &BTreeMap<String, Configs>, findings: &mut Findings) {
    let mut topics: BTreeMap<(&String, &String), Vec<&String>> = BTreeMap::new();
    for (name, configs) in planned {
        for config in configs {
            topics.entry(config).or_default().push(name);
        }
    }
    for ((key, value), topics) in topics {
        let message =
            format!("The default {key} may remove records that the source kept, so these topics get {key}={value}");
        let reset = findings.for_target(&format!("sakia topic alter TOPIC --delete {key}"));
        let fix =
            format!("Before the disks fill, set the source's value, or apply the target's default with `{reset}`.");
        findings.add(key, Risk::Differs, &message, &fix, topics);
    }
}

pub(super) fn check_brokers(clusters: &mut Clusters, findings: &mut Findings) -> Result<(), CopyError> {
    let originals = broker_configs(&mut clusters.source, &BROKER_CONFIGS).map_err(|it| CopyError::at_source(&it))?;
    let copies = broker_configs(&mut clusters.target, &BROKER_CONFIGS).map_err(|it| CopyError::at_target(&it))?;
    for (key, original) in &originals {
        if let Some(copied) = copies.get(key).filter(|copied| *copied != original) {
            let message = format!("{key} is {original} in the source, and {copied} in the target");
            let is_lower = original.parse::<i64>().ok() < copied.parse().ok();
            let fix = if is_lower && PROTECTIVE_CONFIGS.contains(&key.as_str()) {
                "The target's value is the safer one.".to_owned()
            } else {
                broker_fix(key, original, findings)
            };
            findings.add(key, Risk::Differs, &message, &fix, ["all brokers"]);
        }
    }
    Ok(())
}

/// Returns the values that the first broker has.
pub(super) fn broker_configs(cluster: &mut ClusterClient, keys: &[&str]) -> Result<Configs, ClientError> {
    let values = cluster.on_each_broker(|id, client| client.broker_configs(id, keys))?;
    values.into_values().reduce(Result::or).unwrap_or_else(|| Ok(Configs::new()))
}

fn broker_fix(key: &str, value: &str, findings: &Findings) -> String {
    let assignment = format!("{key}={value}");
    match command(["config", "alter", "--cluster", &assignment]) {
        Some(command) if find_key(BROKER_KEYS, key).is_some_and(|key| key.is_cluster_wide()) => {
            format!("Run `{}`.", findings.for_target(&command))
        }
        _ => format!("Set {assignment} in server.properties on all nodes."),
    }
}
