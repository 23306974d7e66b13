//! Asks before a change of configs that lets the brokers delete records which they keep now.

use std::time::Duration;

use sakia_client::{Client, ClientError, ClusterClient};
use sakia_config::ConfigSource;
use sakia_metadata::image::TIERED;
use sakia_protocol::messages::describe_configs::DescribeConfigsSynonym;
use sakia_protocol::messages::incremental_alter_configs::AlterableConfig;

use crate::ConnectionArgs;
use crate::config::Resource;
use crate::error::CliError;
use crate::output::printable;
use crate::prompt::ConfirmArgs;

/// The topic keys that decide which records are kept. Where a broker has a default, its key has the prefix `log.`.
const KEYS: [&str; 4] = ["retention.ms", "retention.bytes", "cleanup.policy", TIERED];

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks for confirmation if `changes` shorten the retention of `resource`, or if that cannot be ruled out.
pub(crate) fn confirm(
    resource: &Resource,
    changes: &[AlterableConfig],
    confirm: ConfirmArgs,
    connection: &ConnectionArgs,
) -> Result<(), CliError> {
    let is_relevant = |change: &&AlterableConfig| KEYS.contains(&change.name.trim_start_matches("log."));
    let relevant: Vec<_> = changes.iter().filter(is_relevant).collect();
    if relevant.is_empty() || confirm.is_confirmed() {
        return Ok(());
    }
    // A mistake is reported instead of the question.
    resource.alter(&mut resource.connect(connection)?, changes.to_vec(), true)?;
    let mut cluster =
        ClusterClient::connect(connection.bootstrap()?, Duration::ZERO)?.with_request_timeout(REQUEST_TIMEOUT);
    // Each broker can have other defaults.
    let results = cluster.on_each_broker(|id, client| {
        let is_affected = !matches!(resource, Resource::Broker(selected) if *selected != id);
        for change in relevant.iter().filter(|_| is_affected) {
            if let Some(reason) = reduction(change, resource.own_source(), &read_values(client, id, resource, change)?)
            {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    });
    let reason = match results.and_then(|results| results.into_values().collect::<Result<Vec<_>, _>>()) {
        Ok(reductions) => reductions.into_iter().flatten().next(),
        Err(error) => Some(format!("The current retention is unknown: {error}")),
    };
    let Some(reason) = reason else { return Ok(()) };
    let label = resource.label();
    confirm.confirm(&printable(&format!("{reason}. Records can be deleted for good. Change {label}?")))
}

/// Returns the values of the changed key that apply on the connected broker, in order of precedence.
fn read_values(
    client: &mut Client,
    broker: i32,
    resource: &Resource,
    change: &AlterableConfig,
) -> Result<Vec<DescribeConfigsSynonym>, ClientError> {
    let mut values = Vec::new();
    let is_topic = matches!(resource, Resource::Topic(_));
    if is_topic {
        let own = resource.describe(client, Some(vec![change.name.clone()]))?.into_iter();
        values.extend(own.map(|it| DescribeConfigsSynonym {
            name: it.name,
            value: it.value,
            source: it.config_source,
        }));
    }
    if !is_topic || change.value.is_none() {
        // A key that is not set has no synonyms, so those in other units have to be described too.
        let keys = match change.name.trim_start_matches("log.") {
            "retention.ms" => vec!["retention.ms", "retention.minutes", "retention.hours"],
            key => vec![key],
        };
        for key in keys {
            let defaults = Resource::Broker(broker).describe(client, Some(vec![format!("log.{key}")]))?;
            values.extend(defaults.into_iter().flat_map(|config| config.synonyms));
        }
    }
    Ok(values)
}

/// Describes a change if it keeps fewer records. `synonyms` are the key's current values in order of precedence.
fn reduction(change: &AlterableConfig, source: ConfigSource, synonyms: &[DescribeConfigsSynonym]) -> Option<String> {
    // Kafka numbers the sources in order of precedence. A value that is overridden now can apply later, so it counts.
    let first_from = |source: i8| {
        let synonym = synonyms.iter().find(|synonym| synonym.source >= source)?;
        Some((synonym.name.as_str(), synonym.value.as_deref()?))
    };
    let old = first_from(source.to_wire());
    let new = change.value.as_deref().map(|value| (change.name.as_str(), value));
    let new = new.or_else(|| first_from(source.to_wire() + 1));
    if change.name == TIERED {
        let is_true = |(_, value): (&str, &str)| value.trim().eq_ignore_ascii_case("true");
        let is_disabled = old.is_some_and(is_true) && !new.is_some_and(is_true);
        return is_disabled
            .then(|| "Disabling tiered storage deletes the records that are beyond local retention".to_owned());
    }
    let (Some(old), Some(new)) = (old, new) else { return Some(format!("The effect of {} is unknown", change.name)) };
    let keeps_fewer = if change.name.ends_with("cleanup.policy") {
        // Compaction deletes records too, namely all but the last of each key.
        ["delete", "compact"].iter().any(|policy| new.1.contains(policy) && !old.1.contains(policy))
    } else {
        limit(new) < limit(old)
    };
    keeps_fewer.then(|| format!("{}={} replaces {}={}", new.0, new.1, old.0, old.1))
}

/// Converts a key and its value to milliseconds or bytes. A negative value means that there is no limit.
fn limit((key, value): (&str, &str)) -> u64 {
    let unit = match key {
        "log.retention.hours" => 3_600_000,
        "log.retention.minutes" => 60_000,
        _ => 1,
    };
    let number = value.trim().parse::<i64>().ok().and_then(|number| u64::try_from(number).ok());
    number.map_or(u64::MAX, |number| number.saturating_mul(unit))
}

#[cfg(test)]
mod tests {
    use ConfigSource::{Default, DynamicBroker, DynamicDefault, StaticBroker, Topic};

    use super::*;

    /// `change` is `KEY=VALUE`, or only the key for a deletion.
    fn asks(change: &str, source: ConfigSource, current: &[(ConfigSource, &str)]) -> bool {
        let synonym = |(source, text): &(ConfigSource, &str)| {
            let (name, value) = text.split_once('=').unwrap();
            DescribeConfigsSynonym { name: name.to_owned(), value: Some(value.to_owned()), source: source.to_wire() }
        };
        let (name, value) = change.split_once('=').map_or((change, None), |(name, value)| (name, Some(value.into())));
        let change = AlterableConfig { name: name.to_owned(), value, config_operation: 0 };
        reduction(&change, source, &Vec::from_iter(current.iter().map(synonym))).is_some()
    }

    #[test]
    fn limits_are_compared_across_units_and_negative_ones_are_unlimited() {
        let hour = [(StaticBroker, "log.retention.minutes=60"), (Default, "log.retention.hours=168")];
        assert!(asks("retention.ms=3599999", Topic, &hour) && asks("retention.ms=-0", Topic, &hour));
        assert!(!asks("retention.ms=3600000", Topic, &hour) && !asks("retention.ms=-1", Topic, &hour));
        assert!(asks("retention.bytes=9223372036854775807", Topic, &[(Default, "log.retention.bytes=-1")]));
        assert!(asks("retention.ms=1", Topic, &[]));
    }

    #[test]
    fn deletion_is_compared_with_the_value_that_applies_next() {
        let week = (Default, "log.retention.hours=168");
        assert!(asks("retention.ms", Topic, &[(Topic, "retention.ms=-1"), week]));
        assert!(!asks("retention.ms", Topic, &[(Topic, "retention.ms=1000"), week]));
        assert!(!asks("retention.ms", Topic, &[week]));
        let layers = [(DynamicBroker, "log.retention.ms=5"), (DynamicDefault, "log.retention.ms=-1"), week];
        assert!(asks("log.retention.ms", DynamicDefault, &layers) && !asks("log.retention.ms", DynamicBroker, &layers));
    }

    #[test]
    fn disabling_tiered_storage_asks() {
        let tiered = [(Topic, "remote.storage.enable=true")];
        assert!(asks("remote.storage.enable=false", Topic, &tiered) && asks("remote.storage.enable", Topic, &tiered));
        assert!(
            !asks("remote.storage.enable=true", Topic, &tiered) && !asks("remote.storage.enable=false", Topic, &[])
        );
    }

    #[test]
    fn gaining_a_cleanup_policy_asks_and_losing_one_does_not() {
        let compact = [(Topic, "cleanup.policy=compact"), (Default, "log.cleanup.policy=delete")];
        assert!(asks("cleanup.policy=compact,delete", Topic, &compact) && asks("cleanup.policy", Topic, &compact));
        assert!(asks("cleanup.policy=compact", Topic, &compact[1..]));
        assert!(!asks("cleanup.policy=compact", Topic, &[(Topic, "cleanup.policy=compact,delete")]));
    }
}
