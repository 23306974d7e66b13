//! Keeps the records of a topic that is promoted by force, above all without its source.
//!
//! A copy has only the configs that were set on its source, and the source's defaults are lost with it. They may have
//! kept every record, or compacted the topic, so no default of the target may take their place unasked.

use std::collections::{BTreeMap, BTreeSet};

use sakia_client::ClusterClient;

use crate::check::{Finding, Risk};
use crate::position::CopyError;
use crate::topics::{CLEANUP_POLICY, ClusterConfigs, Configs, DescribedConfigs, has_policy, keeps_fewer_records};

pub(crate) const LIMITS: [&str; 2] = ["retention.ms", "retention.bytes"];

/// Returns whether a finding lists topics that may need [`protective_configs`].
pub(crate) fn is_loss_by_default(finding: &Finding) -> bool {
    finding.risk == Risk::LosesRecords && (finding.id == CLEANUP_POLICY || LIMITS.contains(&finding.id.as_str()))
}

/// Returns the configs that each topic needs so that no default of the target removes its records.
pub(crate) fn protective_configs(
    target: &mut ClusterClient,
    topics: &BTreeSet<String>,
) -> Result<BTreeMap<String, Configs>, CopyError> {
    let names = Vec::from_iter(topics.iter().map(String::as_str));
    let keys = [LIMITS[0], LIMITS[1], CLEANUP_POLICY];
    let copies = target.with_retries(|target| ClusterConfigs::describe(target, &names, &keys));
    let copies = copies.map_err(|error| CopyError::at_target(&error))?;
    if let Some(error) = copies.errors().next() {
        return Err(CopyError::at_target(error));
    }
    Ok(topics.iter().filter_map(|name| Some((name.clone(), protect(copies.of(name)?)))).collect())
}

fn protect(copy: DescribedConfigs<'_>) -> Configs {
    let mut configs = Configs::new();
    if has_policy(copy.effective, "compact") && !copy.overrides.contains_key(CLEANUP_POLICY) {
        configs.insert(CLEANUP_POLICY.to_owned(), "delete".to_owned());
    }
    let mut effective = copy.effective.clone();
    effective.extend(configs.clone());
    for key in LIMITS {
        if !copy.overrides.contains_key(key) && keeps_fewer_records(key, &Configs::new(), &effective, 0) {
            configs.insert(key.to_owned(), "-1".to_owned());
        }
    }
    configs
}

/// Returns the overrides of a source topic, without the limits that only its cluster's default policy disables. The
/// copy does not get that policy, so they would take effect there.
pub(crate) fn without_inactive_limits(source: DescribedConfigs<'_>) -> Configs {
    let mut overrides = source.overrides.clone();
    let is_default_policy = source.effective.contains_key(CLEANUP_POLICY) && !overrides.contains_key(CLEANUP_POLICY);
    if is_default_policy && !has_policy(source.effective, "delete") {
        overrides.retain(|key, _| !LIMITS.contains(&key.as_str()));
    }
    overrides
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::tests::configs;

    #[test]
    fn limit_that_the_default_policy_disables_is_not_copied() {
        for (policy, own, expected) in [
            ("compact", "retention.ms=5 retention.bytes=5 segment.ms=5", "segment.ms=5"),
            ("", "retention.ms=5", ""),
            ("compact,delete", "retention.ms=5", "retention.ms=5"),
            ("compact", "cleanup.policy=compact retention.ms=5", "cleanup.policy=compact retention.ms=5"),
        ] {
            let effective = configs(&format!("cleanup.policy={policy} {own}"));
            let source = DescribedConfigs { overrides: &configs(own), effective: &effective };
            assert_eq!(without_inactive_limits(source), configs(expected), "{policy}");
        }
    }

    #[test]
    fn no_default_of_the_target_removes_records() {
        for (defaults, own, expected) in [
            ("", "", ""),
            ("retention.ms=7", "", "retention.ms=-1"),
            ("retention.ms=7 retention.bytes=0", "", "retention.ms=-1 retention.bytes=-1"),
            ("retention.ms=7", "retention.ms=-1", ""),
            ("retention.ms=7", "cleanup.policy=compact", ""),
            ("retention.ms=7", "cleanup.policy=compact,delete", "retention.ms=-1"),
            ("retention.bytes=7", "cleanup.policy=delete retention.ms=5", "retention.bytes=-1"),
            ("retention.ms=7", "retention.ms=5", ""),
            ("cleanup.policy=compact", "", "cleanup.policy=delete"),
            ("cleanup.policy=compact retention.ms=7", "", "cleanup.policy=delete retention.ms=-1"),
        ] {
            let effective =
                configs(&format!("cleanup.policy=delete retention.ms=-1 retention.bytes=-1 {defaults} {own}"));
            let copy = DescribedConfigs { overrides: &configs(own), effective: &effective };
            assert_eq!(protect(copy), configs(expected), "defaults [{defaults}], own [{own}]");
        }
    }
}
