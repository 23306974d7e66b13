//! Validates raw properties against the declared keys and converts their values to Rust types.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use sakia_security::config::SecurityConfigError;
use thiserror::Error;

use crate::keys::Effect;
use crate::prices;
use crate::secrets::{HIDDEN, is_sensitive};
use crate::unsupported::{PLUGIN_KEY_REASON, UNSUPPORTED_BROKER_KEYS, Verdict};
use crate::{BROKER_KEYS, ConfigKey, ConfigType, find_key, find_scoped_key, size};

/// In Kafka, a plugin reads the `remote.log.metadata.topic.*` keys, so existing config files have them under this
/// prefix.
const METADATA_PLUGIN_PREFIX: &str = "rlmm.config.";
const METADATA_TOPIC_KEY_PREFIX: &str = "remote.log.metadata.topic.";

/// The suffix of the keys whose value is the prefix of a plugin's keys (KIP-405, KIP-1176).
const PLUGIN_PREFIX_KEY_SUFFIX: &str = ".manager.impl.prefix";

/// The value with which a key of type [`ConfigType::IntegerOrAuto`] leaves the choice to the broker.
const AUTO: &str = "auto";

#[derive(Debug, Error, PartialEq, Eq)]
pub enum ConfigError {
    /// Neither Sakia nor Kafka has this key. `nearest` is a similar supported key, or empty if there is none.
    #[error("unknown config key `{name}`{}", suggestion(nearest))]
    UnknownKey { name: String, nearest: &'static str },
    /// Sakia does not implement this key, and ignoring it would be unsafe or misleading.
    #[error("config key `{name}` is not supported: {reason}")]
    UnsupportedKey { name: String, reason: &'static str },
    /// The value has the wrong type, is out of range, or conflicts with another key.
    #[error("invalid value `{value}` for config key `{name}`: {expected}")]
    InvalidValue { name: String, value: String, expected: String },
    #[error("config key `{name}` must be set: {hint}")]
    MissingKey { name: &'static str, hint: &'static str },
    #[error(transparent)]
    Security(#[from] SecurityConfigError),
}

impl ConfigError {
    pub fn key(&self) -> &str {
        match self {
            Self::UnknownKey { name, .. } | Self::UnsupportedKey { name, .. } | Self::InvalidValue { name, .. } => name,
            Self::MissingKey { name, .. } => name,
            Self::Security(error) => &error.key,
        }
    }
}

pub(crate) fn invalid(name: &str, value: &str, expected: &str) -> ConfigError {
    let value = if find_scoped_key(name).is_some() && is_sensitive(name, value) { HIDDEN } else { value };
    ConfigError::InvalidValue { name: name.to_owned(), value: value.to_owned(), expected: expected.to_owned() }
}

pub(crate) fn missing(name: &'static str, hint: &'static str) -> ConfigError {
    ConfigError::MissingKey { name, hint }
}

pub(crate) fn first_error(errors: Vec<ConfigError>) -> Result<(), ConfigError> {
    errors.into_iter().next().map_or(Ok(()), Err)
}

/// A key that was accepted but has no effect.
#[derive(Debug, PartialEq, Eq)]
pub struct ConfigWarning {
    pub name: String,
    pub reason: &'static str,
}

/// The properties of a process, after their names, types and ranges have been validated. Sizes are plain numbers.
pub struct ConfigValues {
    /// The keys that were set.
    properties: BTreeMap<String, String>,
    /// The values that the other keys take from their synonyms.
    inherited: BTreeMap<&'static str, String>,
}

impl ConfigValues {
    /// Validates each property on its own. Also returns a warning for each ignored key.
    ///
    /// # Errors
    /// Returns the first key that is unknown, unsupported or invalid.
    pub fn validate(properties: &BTreeMap<String, String>) -> Result<(Self, Vec<ConfigWarning>), ConfigError> {
        let mut converted = properties.clone();
        let mut warnings = Vec::new();
        for (name, value) in properties {
            match check_property(properties, name, value)? {
                CheckedProperty::Valid(value) => _ = converted.insert(name.clone(), value),
                CheckedProperty::Ignored(reason) => warnings.push(ConfigWarning { name: name.clone(), reason }),
            }
        }
        for (name, value) in converted.clone() {
            converted.entry(canonical_name(&name).to_owned()).or_insert(value);
        }
        Ok((Self { inherited: resolve_synonyms(&converted), properties: converted }, warnings))
    }

    pub(crate) fn properties(&self) -> &BTreeMap<String, String> {
        &self.properties
    }

    /// Returns the value of a key, or its default if it is not set.
    pub(crate) fn get(&self, name: &str) -> Value<'_> {
        let key = find_key(BROKER_KEYS, name).expect("only declared keys are read");
        let value = self.properties.get(name).or_else(|| self.inherited.get(name));
        Value(value.map_or_else(|| key.default_for(&self.properties), |value| value.trim()))
    }

    /// Returns the value or default of a key as a string, which is empty if there is neither.
    pub(crate) fn text(&self, name: &str) -> &str {
        self.get(name).text()
    }

    pub(crate) fn invalid(&self, name: &str, expected: &str) -> ConfigError {
        invalid(name, self.text(name), expected)
    }

    /// Returns whether the key was set to a non-empty value.
    pub(crate) fn is_set(&self, name: &str) -> bool {
        is_set(&self.properties, name)
    }

    /// Returns whether the boolean key `name` has been set to `false`.
    pub fn is_switched_off(&self, name: &str) -> bool {
        self.is_set(name) && !self.get(name).is_true()
    }

    /// Returns whether the boolean key `name` has been set to `true`.
    pub fn is_switched_on(&self, name: &str) -> bool {
        self.is_set(name) && self.get(name).is_true()
    }

    /// Returns the trimmed, non-empty items of a comma-separated list. As in Kafka, repeated items are dropped.
    pub(crate) fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        let mut seen = BTreeSet::new();
        self.text(name).split(',').map(str::trim).filter(move |item| !item.is_empty() && seen.insert(*item))
    }
}

/// Returns whether `properties` has a non-empty value for the key.
pub(crate) fn is_set(properties: &BTreeMap<String, String>, name: &str) -> bool {
    properties.get(name).is_some_and(|value| !value.trim().is_empty())
}

/// A trimmed value that is valid for its key. A conversion panics if the key's type and range do not allow it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Value<'a>(&'a str);

impl<'a> Value<'a> {
    pub(crate) fn text(self) -> &'a str {
        self.0
    }

    /// Returns `None` for an empty string.
    pub(crate) fn optional_text(self) -> Option<String> {
        (!self.0.is_empty()).then(|| self.0.to_owned())
    }

    pub(crate) fn is_true(self) -> bool {
        self.0.eq_ignore_ascii_case("true")
    }

    pub(crate) fn f64(self) -> f64 {
        self.0.parse().expect("the value was validated as a number")
    }

    pub(crate) fn i64(self) -> i64 {
        self.0.parse().expect("the value was validated as an integer")
    }

    pub(crate) fn integer<T: TryFrom<i64>>(self) -> T {
        T::try_from(self.i64()).ok().expect("the range of the key fits the type of its field")
    }

    pub(crate) fn u64(self) -> u64 {
        self.integer()
    }

    pub(crate) fn u32(self) -> u32 {
        self.integer()
    }

    pub(crate) fn usize(self) -> usize {
        self.integer()
    }

    /// Returns `None` if a key without a default is not set, or if its value is not positive.
    pub(crate) fn optional_usize(self) -> Option<usize> {
        (!self.0.is_empty() && self.i64() > 0).then(|| self.usize())
    }

    /// Returns `None` for `auto`.
    pub(crate) fn usize_unless_auto(self) -> Option<usize> {
        (self.0 != AUTO).then(|| self.usize())
    }

    pub(crate) fn millis(self) -> Duration {
        Duration::from_millis(self.u64())
    }

    /// Returns `None` for a negative value, which means unlimited.
    pub(crate) fn optional_u64(self) -> Option<u64> {
        u64::try_from(self.i64()).ok()
    }

    /// Returns `None` for a negative value, which means unlimited.
    pub(crate) fn optional_millis(self) -> Option<Duration> {
        self.optional_u64().map(Duration::from_millis)
    }
}

pub(crate) enum CheckedProperty {
    /// The value is in effect. A size has been converted to a plain number.
    Valid(String),
    /// The key has no effect, for the given reason.
    Ignored(&'static str),
}

/// Validates one of `properties` on its own.
pub(crate) fn check_property(
    properties: &BTreeMap<String, String>,
    name: &str,
    value: &str,
) -> Result<CheckedProperty, ConfigError> {
    if let Some(key) = find_scoped_key(canonical_name(name)) {
        return validate_property(key, value).map(CheckedProperty::Valid).map_err(|error| match error {
            ConfigError::InvalidValue { value, expected, .. } => invalid(name, &value, &expected),
            other => other,
        });
    }
    match UNSUPPORTED_BROKER_KEYS.classify(name, value) {
        Some(Verdict::MatchesBehavior) => Ok(CheckedProperty::Valid(value.to_owned())),
        Some(Verdict::Ignored(reason)) => Ok(CheckedProperty::Ignored(reason)),
        Some(Verdict::Rejected(reason)) => Err(ConfigError::UnsupportedKey { name: name.to_owned(), reason }),
        None if is_plugin_key(properties, name) => Ok(CheckedProperty::Ignored(PLUGIN_KEY_REASON)),
        None => Err(ConfigError::UnknownKey { name: name.to_owned(), nearest: closest_name(BROKER_KEYS, name) }),
    }
}

/// Returns the name under which a key is declared.
fn canonical_name(name: &str) -> &str {
    name.strip_prefix(METADATA_PLUGIN_PREFIX).filter(|rest| rest.starts_with(METADATA_TOPIC_KEY_PREFIX)).unwrap_or(name)
}

/// Returns whether the key starts with a plugin prefix that the properties themselves define.
fn is_plugin_key(properties: &BTreeMap<String, String>, name: &str) -> bool {
    let prefixes = properties.iter().filter(|(key, _)| key.ends_with(PLUGIN_PREFIX_KEY_SUFFIX));
    prefixes.map(|(_, prefix)| prefix.trim()).any(|prefix| !prefix.is_empty() && name.starts_with(prefix))
}

/// Returns the value that each key takes from the first of its synonyms that is set or has a default.
fn resolve_synonyms(properties: &BTreeMap<String, String>) -> BTreeMap<&'static str, String> {
    let mut inherited = BTreeMap::new();
    for key in BROKER_KEYS {
        let Effect::Synonym { of, scale } = key.effect else { continue };
        let default = (!key.default.is_empty()).then_some(key.default);
        let Some(value) = properties.get(key.name).map(String::as_str).or(default) else { continue };
        inherited.entry(of).or_insert_with(|| match scale {
            1 => value.to_owned(),
            // -1 means unlimited in every unit.
            _ => Value(value.trim()).i64().saturating_mul(scale).max(-1).to_string(),
        });
    }
    inherited
}

/// Checks the value of a broker key and returns it. A size with a unit is converted to a number of bytes.
fn validate_property(key: &ConfigKey, value: &str) -> Result<String, ConfigError> {
    let parse_size = || size::parse(value.trim()).map_err(|expected| invalid(key.name, value, expected));
    match key.config_type {
        ConfigType::Bytes { min, max } if value.trim().parse::<i128>().is_err() => {
            let bytes = parse_size()?;
            if !(i128::from(min)..=i128::from(max)).contains(&bytes) {
                let expected = format!("must be between {min} and {max} bytes, but is {bytes}");
                return Err(invalid(key.name, value, &expected));
            }
            Ok(bytes.to_string())
        }
        // Kafka declares a rate in bytes per second as a double.
        ConfigType::Double { .. } if key.name.contains("bytes") && value.trim().parse::<f64>().is_err() => {
            validate_property(key, &parse_size()?.to_string())
        }
        _ => validate_value(key, value).map(|_| value.to_owned()),
    }
}

/// Checks a value against the type and range of its key. As in Kafka, a size must be a plain number.
pub(crate) fn validate_value<'a>(key: &ConfigKey, value: &'a str) -> Result<Value<'a>, ConfigError> {
    let reject = |expected: &str| Err(invalid(key.name, value, expected));
    let value = value.trim_ascii();
    let valid = Ok(Value(value));
    match key.config_type {
        ConfigType::String | ConfigType::List | ConfigType::Password | ConfigType::Url | ConfigType::Class => valid,
        ConfigType::ReplicaList if is_replica_list(value) => valid,
        ConfigType::ReplicaList => reject("must be `*` or a list of partition:broker pairs, such as `0:1,0:2`"),
        ConfigType::Boolean if value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false") => valid,
        ConfigType::Boolean => reject("must be true or false"),
        ConfigType::OneOf(allowed) if allowed.contains(&value) => valid,
        ConfigType::OneOf(allowed) => reject(&format!("must be one of: {}", allowed.join(", "))),
        ConfigType::ListOf(_) if value.is_empty() => valid,
        ConfigType::ListOf(allowed) if value.split(',').all(|item| allowed.contains(&item.trim())) => valid,
        ConfigType::ListOf(allowed) => reject(&format!("must be a comma-separated list of: {}", allowed.join(", "))),
        ConfigType::Double { min, max } if is_within(value, min..=max) => valid,
        ConfigType::Double { min, max } => reject(&format!("must be a number between {min:?} and {max:?}")),
        ConfigType::Dollars if is_within(value, 0.0..=f64::MAX) => valid,
        ConfigType::Dollars => reject("must be a non-negative number"),
        ConfigType::Prices(store) if prices::parse_overrides(store, value).is_some() => valid,
        ConfigType::Prices(store) => reject(&format!(
            "must be a list such as `puts.1000:0.005,read.gib:0`, with prices from 0 to {} for any of {}",
            prices::DOLLARS_MAX,
            prices::item_names(store)
        )),
        ConfigType::IntegerOrAuto { min, max } if value == AUTO || is_within(value, min..=max) => valid,
        ConfigType::IntegerOrAuto { min, max } => {
            reject(&format!("must be `{AUTO}` or an integer between {min} and {max}"))
        }
        ConfigType::Integer { min, max } | ConfigType::Milliseconds { min, max } | ConfigType::Bytes { min, max } => {
            match value.parse::<i64>() {
                Ok(number) if (min..=max).contains(&number) => valid,
                Ok(_) => reject(&format!("must be between {min} and {max}")),
                Err(_) => reject("must be an integer"),
            }
        }
    }
}

fn is_within<T: FromStr + PartialOrd>(value: &str, range: RangeInclusive<T>) -> bool {
    value.parse().is_ok_and(|number| range.contains(&number))
}

/// Returns whether the value is `*` or a list of `partition:broker` pairs. As in Kafka, empty items are ignored.
fn is_replica_list(value: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_pair = |item: &str| item.split_once(':').is_some_and(|(left, right)| is_number(left) && is_number(right));
    let items = || value.split(',').map(str::trim_ascii).filter(|item| !item.is_empty());
    items().eq(["*"]) || items().all(is_pair)
}

/// Like [`find_key`], but an unknown name is an error.
pub(crate) fn require_key(keys: &'static [ConfigKey], name: &str) -> Result<&'static ConfigKey, ConfigError> {
    find_key(keys, name)
        .ok_or_else(|| ConfigError::UnknownKey { name: name.to_owned(), nearest: closest_name(keys, name) })
}

/// Returns the key with the smallest edit distance to `name`, or an empty string if none is a plausible correction.
pub(crate) fn closest_name(keys: &'static [ConfigKey], name: &str) -> &'static str {
    closest(keys.iter().map(|key| key.name), name).unwrap_or_default()
}

/// Like [`closest_name`], for any list of names.
pub(crate) fn closest(known: impl Iterator<Item = &'static str>, name: &str) -> Option<&'static str> {
    let length = name.chars().count();
    let distance_max = 2.max(length / 4);
    let mut counts = [0_u8; 256];
    name.bytes().take(usize::from(u8::MAX)).for_each(|byte| counts[usize::from(byte)] += 1);
    // A request can have hundreds of unknown names, so two lower bounds on the distance rule out most keys cheaply.
    let candidates = known
        .filter(|known| known.len().abs_diff(length) <= distance_max)
        .filter(|known| known.len().max(length) - shared_bytes(known, counts) <= distance_max);
    let (distance, closest) = candidates.map(|known| (edit_distance(known, name), known)).min()?;
    (distance <= distance_max).then_some(closest)
}

/// Returns how many bytes `text` shares, in any order, with a text that has each byte as often as `counts` says.
fn shared_bytes(text: &str, mut counts: [u8; 256]) -> usize {
    let mut shared = 0;
    for byte in text.bytes() {
        let count = &mut counts[usize::from(byte)];
        shared += usize::from(*count > 0);
        *count = count.saturating_sub(1);
    }
    shared
}

fn suggestion(closest: &str) -> String {
    if closest.is_empty() {
        "; see docs/CONFIGURATION.md for the supported keys".to_owned()
    } else {
        format!("; did you mean `{closest}`?")
    }
}

/// Returns the Levenshtein distance. Only 200 characters of `right` are compared, because it can come from a client.
pub(crate) fn edit_distance(left: &str, right: &str) -> usize {
    let right: Vec<char> = right.chars().take(200).collect();
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (i, a) in left.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, b) in right.iter().enumerate() {
            let replace = diagonal + usize::from(a != *b);
            diagonal = row[j + 1];
            row[j + 1] = replace.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[right.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{GROUP_KEYS, TOPIC_KEYS};

    fn texts(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn closest_name_is_within_a_quarter_of_the_length() {
        let suggest = |name: &str| closest(["retention.ms"].into_iter(), name);
        for name in ["retention.", "retention.ms.max", "retXXXion.ms", "rétention.ms"] {
            assert_eq!(suggest(name), Some("retention.ms"), "{name}");
        }
        for name in ["retention", "reXXXXion.ms", "sm.noitneter", "x".repeat(1_000).as_str()] {
            assert_eq!(suggest(name), None, "{name}");
        }
    }

    #[test]
    fn unknown_key_is_rejected_with_a_suggestion() {
        let error = ConfigValues::validate(&texts(&[("num.partitons", "3")])).err();
        assert_eq!(error, Some(ConfigError::UnknownKey { name: "num.partitons".into(), nearest: "num.partitions" }));
        let error = ConfigValues::validate(&texts(&[("foo.bar", "3")])).err();
        assert_eq!(error, Some(ConfigError::UnknownKey { name: "foo.bar".into(), nearest: "" }));
    }

    #[test]
    fn value_of_the_wrong_type_or_out_of_range_is_rejected() {
        assert!(ConfigValues::validate(&texts(&[("num.partitions", "0")])).is_err());
        assert!(ConfigValues::validate(&texts(&[("num.partitions", "three")])).is_err());
        assert!(ConfigValues::validate(&texts(&[("auto.create.topics.enable", "yes")])).is_err());
    }

    #[test]
    fn replica_list_is_a_wildcard_or_pairs_of_numbers() {
        for value in ["", "*", "0:1", " 0:1 , 12:3,"] {
            assert!(is_replica_list(value), "{value}");
        }
        for value in ["0", "0:", "0:1:2", "-1:1", "0:1,*", "*,*", "0 : 1"] {
            assert!(!is_replica_list(value), "{value}");
        }
    }

    #[test]
    fn every_broker_size_accepts_a_unit_and_is_stored_as_a_plain_number() {
        let rate = "log.cleaner.io.max.bytes.per.second";
        assert_eq!(ConfigValues::validate(&texts(&[(rate, "2KiB")])).expect(rate).0.properties()[rate], "2048");
        assert!(ConfigValues::validate(&texts(&[(rate, "0KiB")])).is_err());
        for key in BROKER_KEYS.iter().filter(|key| key.name != rate) {
            let ConfigType::Bytes { min, max } = key.config_type else {
                assert!(!key.name.contains("bytes"), "{} must be declared as a size", key.name);
                continue;
            };
            let kib = min.max(0) / 1024 + 1;
            let (values, _) = ConfigValues::validate(&texts(&[(key.name, &format!(" {kib}KiB"))])).expect(key.name);
            assert_eq!(values.properties()[key.name], (kib * 1024).to_string());
            let too_large = format!("{}B", i128::from(max) + 1);
            let error = ConfigValues::validate(&texts(&[(key.name, &too_large)])).err().expect(key.name).to_string();
            assert!(error.contains(&too_large) && error.contains("must be between"), "{error}");
        }
    }

    #[test]
    fn units_are_rejected_in_topic_configs_and_in_numbers_that_are_not_sizes() {
        for key in TOPIC_KEYS.iter().filter(|key| matches!(key.config_type, ConfigType::Bytes { .. })) {
            assert!(validate_value(key, "2097152").is_ok() && validate_value(key, "2MiB").is_err(), "{}", key.name);
        }
        assert!(ConfigValues::validate(&texts(&[("max.connections", "1k")])).is_err());
    }

    #[test]
    fn ignored_key_warns_and_unsupported_key_gives_a_reason() {
        let (_, warnings) = ConfigValues::validate(&texts(&[("num.io.threads", "8")])).expect("the keys are accepted");
        assert_eq!(warnings.len(), 1);
        let error =
            ConfigValues::validate(&texts(&[("delegation.token.secret.key", "a")])).err().map(|e| e.to_string());
        assert!(error.unwrap().starts_with("config key `delegation.token.secret.key` is not supported: Delegation"));
    }

    #[test]
    fn metadata_topic_keys_are_accepted_with_kafkas_plugin_prefix() {
        let kafka = "rlmm.config.remote.log.metadata.topic.num.partitions";
        let (values, warnings) = ConfigValues::validate(&texts(&[(kafka, "7")])).expect("the keys are accepted");
        assert_eq!((values.get("remote.log.metadata.topic.num.partitions").i64(), warnings.len()), (7, 0));
        assert!(ConfigValues::validate(&texts(&[(kafka, "0")])).is_err());
        let (_, warnings) =
            ConfigValues::validate(&texts(&[("rlmm.config.num.partitions", "7")])).expect("the keys are accepted");
        assert_eq!(warnings.len(), 1, "other keys under the prefix are ignored");
    }

    #[test]
    fn keys_under_a_configured_plugin_prefix_are_accepted() {
        let prefix = ("remote.log.wal.storage.manager.impl.prefix", "rwsm.config.");
        let (_, warnings) =
            ConfigValues::validate(&texts(&[prefix, ("rwsm.config.bucket", "b")])).expect("the keys are accepted");
        assert_eq!(warnings.len(), 2);
        assert!(ConfigValues::validate(&texts(&[("rwsm.config.bucket", "b")])).is_err());
        assert!(
            ConfigValues::validate(&texts(&[(prefix.0, " "), ("num.partitons", "3")])).is_err(),
            "an empty prefix matches no key"
        );
    }

    #[test]
    fn finest_time_unit_takes_precedence_as_in_kafka() {
        let retention = |pairs: &[(&str, &str)]| {
            let (values, warnings) = ConfigValues::validate(&texts(pairs)).expect("the keys are accepted");
            assert!(warnings.is_empty());
            values.get("log.retention.ms").i64()
        };
        let hours = ("log.retention.hours", "2");
        let minutes = ("log.retention.minutes", "3");
        let ms = ("log.retention.ms", "4");
        assert_eq!(retention(&[]), 604_800_000);
        assert_eq!(retention(&[hours]), 7_200_000);
        assert_eq!(retention(&[hours, minutes]), 180_000);
        assert_eq!(retention(&[hours, minutes, ms]), 4);
        assert_eq!(retention(&[("log.retention.hours", "-1")]), -1);
    }

    #[test]
    fn defaults_are_valid_and_topic_defaults_name_broker_keys() {
        for key in BROKER_KEYS.iter().filter(|s| !s.default.is_empty()) {
            validate_value(key, key.default).expect(key.name);
        }
        let inheriting = GROUP_KEYS.iter().filter(|s| s.default.starts_with("group."));
        for key in TOPIC_KEYS.iter().filter(|s| !s.default.is_empty()).chain(inheriting) {
            assert!(find_key(BROKER_KEYS, key.default).is_some(), "{}", key.name);
        }
    }

    #[test]
    fn key_names_are_unique() {
        for table in [BROKER_KEYS, TOPIC_KEYS] {
            let mut names: Vec<_> = table.iter().map(|s| s.name).collect();
            names.sort_unstable();
            let count = names.len();
            names.dedup();
            assert_eq!(count, names.len());
        }
    }
}
