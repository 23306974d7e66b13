//! Compares the effective configs of the topics, and the broker configs that clients can observe.

use std::collections::BTreeMap;

use sakia_admin::command::command;
use sakia_client::{ClientError, ClusterClient, NewTopic};
use sakia_config::{BROKER_KEYS, MIN_INSYNC_REPLICAS, TOPIC_KEYS, UNCLEAN_ELECTION, find_key};

use super::{Findings, Risk, Survey};
use crate::position::CopyError;
use crate::topics::{Configs, is_local_key, is_same_value, is_storage_key, is_supported};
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

/// The topics in which a config differs in the same way share a finding.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Difference {
    key: &'static str,
    original: String,
    copied: String,
    risk: Risk,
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
    let overrides = clusters.source.on_any_broker(|it| it.configs_of_each_topic(&names, None)).map_err(at_source)?;
    let originals = clusters.source.on_any_broker(|it| it.configs_of_each_topic(&names, Some(&keys)));
    let originals = originals.map_err(at_source)?;
    let copies = clusters.target.on_any_broker(|it| it.configs_of_topics(&names, Some(&keys))).map_err(at_target)?;
    let mut defaults = Configs::new();
    if let Some(name) = names.iter().find(|name| !copies.contains_key(**name)) {
        let topic = NewTopic { name: (*name).to_owned(), replication_factor: Some(1), ..NewTopic::default() };
        defaults = clusters.target.on_any_broker(|client| client.configs_of_new_topic(&topic)).map_err(at_target)?;
    }

    let mut differences: BTreeMap<Difference, Vec<&String>> = BTreeMap::new();
    let mut unsupported = Vec::new();
    let mut failure = Ok(());
    for ((name, overrides), original) in overrides.iter().filter_map(|it| Some((it, originals.get(it.0)?))) {
        let (overrides, original) = match (overrides, original) {
            (Ok(overrides), Ok(original)) => (overrides, original),
            (Err(error), _) | (_, Err(error)) => {
                failure = Err(CopyError::at_source(error));
                continue;
            }
        };
        let (copied, omitted): (Configs, Configs) =
            overrides.clone().into_iter().partition(|(key, value)| !is_local_key(key) && is_supported(key, value));
        let omitted = omitted.iter().filter(|(key, _)| !key.starts_with("mirror."));
        unsupported.extend(omitted.map(|(key, value)| format!("{name}: {key}={value}")));
        let planned = || defaults.clone().into_iter().chain(copied).chain(options.configs.clone()).collect();
        let copy: Configs = copies.get(name).cloned().unwrap_or_else(planned);
        for &key in keys.iter().filter(|key| !is_storage_key(key) || overrides.contains_key(**key)) {
            if let Some((from, to)) = original.get(key).zip(copy.get(key))
                && !is_same_value(Some(from), Some(to))
            {
                let is_weaker = keeps_fewer_records(key, original, &copy, survey.topics[name]);
                let risk = if is_weaker { Risk::LosesRecords } else { Risk::Differs };
                let difference = Difference { key, original: from.clone(), copied: to.clone(), risk };
                differences.entry(difference).or_default().push(name);
            }
        }
    }
    for (Difference { key, original, copied, risk }, topics) in differences {
        let message = format!("{key} is {original} in the source, and {copied} in the target");
        let default = find_key(TOPIC_KEYS, key).map_or("", |key| key.default);
        let fix = format!("{} Or set it on the topics in the source.", broker_fix(default, &original));
        findings.add(key, risk, &message, &fix, topics);
    }
    let message =
        "These topic configs are not copied, because Sakia does not have them or they name the source's brokers";
    let fix = "`sakia settings` lists the configs that Sakia has.";
    findings.add("unsupported-configs", Risk::Differs, message, fix, unsupported);
    failure
}

/// A copy that does not exist yet is compared only if its replication factor is given.
pub(super) fn check_replication_factors(survey: &Survey, options: &TopicOptions, findings: &mut Findings) {
    let planned = options.replication_factor.and_then(|factor| usize::try_from(factor).ok());
    let mut lower: BTreeMap<(usize, usize), Vec<&String>> = BTreeMap::new();
    for (name, &original) in &survey.topics {
        let copied = survey.targets.get(name).map(|copy| copy.replication_factor).or(planned).unwrap_or(original);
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

/// Lists the topics from which the target's default retention starts to delete records at the promotion.
pub(super) fn check_default_retention(
    target: &mut ClusterClient,
    topics: &[String],
    findings: &mut Findings,
) -> Result<(), ClientError> {
    let names = Vec::from_iter(topics.iter().map(String::as_str));
    let overrides = target.on_any_broker(|client| client.configs_of_topics(&names, None))?;
    for key in ["retention.ms", "retention.bytes"] {
        let effective = target.on_any_broker(|it| it.configs_of_topics(&names, Some(&[key, "cleanup.policy"])))?;
        let limited = effective.iter().filter(|(name, configs)| {
            keeps_fewer_records(key, &Configs::new(), configs, 0)
                && overrides.get(*name).is_none_or(|it| !it.contains_key(key))
        });
        let message = format!("The target's default {key} will apply to these topics, and the source's is not known");
        let fix =
            format!("If the source kept records for longer, first set log.{key} with `sakia config alter --cluster`.");
        findings.add(key, Risk::LosesRecords, &message, &fix, limited.map(|(name, _)| name));
    }
    Ok(())
}

/// Returns whether the copy's value of `key` deletes records earlier, or protects them less against failures.
fn keeps_fewer_records(key: &str, original: &Configs, copy: &Configs, source_replicas: usize) -> bool {
    let has_policy = |configs: &Configs, policy| configs.get("cleanup.policy").is_some_and(|it| it.contains(policy));
    // A negative limit is no limit.
    let limit = |configs: &Configs| configs.get(key).and_then(|value| value.parse().ok()).unwrap_or(usize::MAX);
    match key {
        "cleanup.policy" => ["delete", "compact"].iter().any(|it| has_policy(copy, it) && !has_policy(original, it)),
        "retention.ms" | "retention.bytes" => has_policy(copy, &"delete") && limit(copy) < limit(original),
        "delete.retention.ms" | "min.compaction.lag.ms" => {
            has_policy(copy, &"compact") && limit(copy) < limit(original)
        }
        "flush.messages" | "flush.ms" => limit(copy) > limit(original),
        MIN_INSYNC_REPLICAS => limit(copy) < limit(original).min(source_replicas),
        UNCLEAN_ELECTION => copy.get(key).is_some_and(|value| value == "true"),
        _ => false,
    }
}

pub(super) fn check_brokers(clusters: &mut Clusters, findings: &mut Findings) -> Result<(), CopyError> {
    let originals = broker_configs(&mut clusters.source, &BROKER_CONFIGS).map_err(|it| CopyError::at_source(&it))?;
    let copies = broker_configs(&mut clusters.target, &BROKER_CONFIGS).map_err(|it| CopyError::at_target(&it))?;
    for (key, original) in &originals {
        if let Some(copied) = copies.get(key).filter(|copied| *copied != original) {
            let message = format!("{key} is {original} in the source, and {copied} in the target");
            findings.add(key, Risk::Differs, &message, &broker_fix(key, original), ["all brokers"]);
        }
    }
    Ok(())
}

/// Returns the values that the first broker has.
pub(super) fn broker_configs(cluster: &mut ClusterClient, keys: &[&str]) -> Result<Configs, ClientError> {
    let values = cluster.on_each_broker(|id, client| client.broker_configs(id, keys))?;
    values.into_values().reduce(Result::or).unwrap_or_else(|| Ok(Configs::new()))
}

fn broker_fix(key: &str, value: &str) -> String {
    let assignment = format!("{key}={value}");
    match command(["config", "alter", "--cluster", &assignment]) {
        Some(command) if find_key(BROKER_KEYS, key).is_some_and(|key| key.is_cluster_wide()) => {
            format!("Run `{command}`.")
        }
        _ => format!("Set {assignment} in server.properties on all nodes."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
