//! Texts checked against a table: names, types, ranges. Pure.

use std::collections::BTreeMap;

use thiserror::Error;

use super::table::{BROKER, Kind, Setting, find};
use super::unused::{BROKER_UNUSED, OF_A_PLUGIN, Verdict};

/// A key, what stands in for it where it is not set (the first that is), and the milliseconds that are 1 there.
const STAND_INS: &[(&str, &str, i64)] = &[
    ("log.retention.ms", "log.retention.minutes", 60_000),
    ("log.retention.ms", "log.retention.hours", 3_600_000),
    ("log.roll.ms", "log.roll.hours", 3_600_000),
    ("log.flush.interval.ms", "log.flush.scheduler.interval.ms", 1),
];

/// Kafka's files have settings of `__remote_log_metadata` behind this, since a plugin reads them there.
const TIER_METADATA_PREFIX: &str = "rlmm.config.";
const TIER_METADATA_KEYS: &str = "remote.log.metadata.topic.";

/// What keys end with that say how the settings of a plugin begin (KIP-405, KIP-1176).
const PLUGIN_PREFIX_KEYS: &str = ".manager.impl.prefix";

/// Why a set of settings is refused. Each says what to do.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum SettingsError {
    /// A key in no table.
    #[error("unknown setting `{name}`{}", did_you_mean(nearest))]
    Unknown { name: String, nearest: &'static str },
    /// A key that is known and cannot be used.
    #[error("setting `{name}` is refused: {reason}")]
    Refused { name: String, reason: &'static str },
    /// A value of the wrong type or outside its range.
    #[error("setting `{name}` = `{value}`: {expected}")]
    Value { name: String, value: String, expected: String },
    /// A key that must be set.
    #[error("setting `{name}` must be set: {hint}")]
    Missing { name: &'static str, hint: &'static str },
}

/// A key that was accepted and changes nothing.
#[derive(Debug, PartialEq, Eq)]
pub struct Warning {
    /// The key.
    pub name: String,
    /// Why it changes nothing.
    pub reason: &'static str,
}

/// Values of a process that were found valid, with the defaults of their table behind them.
pub struct Values {
    set: BTreeMap<String, String>,
}

impl Values {
    /// Checks every key and value against the tables.
    ///
    /// # Errors
    /// The first key that is unknown, refused, or has a bad value.
    pub fn check(texts: &BTreeMap<String, String>) -> Result<(Self, Vec<Warning>), SettingsError> {
        let mut warnings = Vec::new();
        for (name, value) in texts {
            if let Some(setting) = find(BROKER, declared_name(name)) {
                check_value(setting, value)?;
                continue;
            }
            match BROKER_UNUSED.judge(name, value) {
                Some(Verdict::Holds) => {}
                Some(Verdict::Ignored(reason)) => warnings.push(Warning { name: name.clone(), reason }),
                Some(Verdict::Refused(reason)) => {
                    return Err(SettingsError::Refused { name: name.clone(), reason });
                }
                None if is_of_a_plugin(texts, name) => {
                    warnings.push(Warning { name: name.clone(), reason: OF_A_PLUGIN });
                }
                None => return Err(SettingsError::Unknown { name: name.clone(), nearest: nearest(BROKER, name) }),
            }
        }
        Ok((Self { set: with_stand_ins(texts) }, warnings))
    }

    /// What was set, also by a key that stands in for another.
    #[must_use]
    pub fn texts(&self) -> &BTreeMap<String, String> {
        &self.set
    }

    /// The text of a key: as set, else its default; empty is "not set".
    #[must_use]
    pub fn text(&self, name: &str) -> &str {
        let setting = find(BROKER, name).expect("the code asks only for declared settings");
        self.set.get(name).map_or(setting.default, |value| value.trim())
    }

    /// Whether the key was set by the person.
    #[must_use]
    pub fn is_set(&self, name: &str) -> bool {
        self.set.get(name).is_some_and(|value| !value.trim().is_empty())
    }

    /// A number (also milliseconds and bytes).
    #[must_use]
    pub fn number(&self, name: &str) -> i64 {
        self.text(name).parse().expect("checked values and defaults of numeric settings are numbers")
    }

    /// A number that is not negative.
    #[must_use]
    pub fn size(&self, name: &str) -> u64 {
        u64::try_from(self.number(name)).expect("the range of a size starts at 0 or above")
    }

    /// A number that fits memory.
    #[must_use]
    pub fn len(&self, name: &str) -> usize {
        usize::try_from(self.number(name)).expect("the range of a length starts at 0 or above")
    }

    /// A sum of money.
    #[must_use]
    pub fn dollars(&self, name: &str) -> f64 {
        self.text(name).parse().expect("checked values and defaults of sums are numbers")
    }

    /// Milliseconds as a duration; negative ("no limit") is `None`.
    #[must_use]
    pub fn duration(&self, name: &str) -> Option<std::time::Duration> {
        u64::try_from(self.number(name)).ok().map(std::time::Duration::from_millis)
    }

    /// A switch.
    #[must_use]
    pub fn switch(&self, name: &str) -> bool {
        self.text(name).eq_ignore_ascii_case("true")
    }

    /// The parts of a list, trimmed, without empty ones.
    pub fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        self.text(name).split(',').map(str::trim).filter(|part| !part.is_empty())
    }
}

/// The name of a key in the table.
fn declared_name(name: &str) -> &str {
    name.strip_prefix(TIER_METADATA_PREFIX).filter(|rest| rest.starts_with(TIER_METADATA_KEYS)).unwrap_or(name)
}

/// Whether a key begins as the settings of a plugin do, by what the file itself says of that.
fn is_of_a_plugin(texts: &BTreeMap<String, String>, name: &str) -> bool {
    let mut told = texts.iter().filter(|(key, _)| key.ends_with(PLUGIN_PREFIX_KEYS)).map(|(_, prefix)| prefix.trim());
    told.any(|prefix| !prefix.is_empty() && name.starts_with(prefix))
}

/// Later code knows one key for each thing.
fn with_stand_ins(texts: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut set = texts.clone();
    for (name, value) in texts {
        set.entry(declared_name(name).to_owned()).or_insert_with(|| value.clone());
    }
    if let Some(folder) = texts.get("log.dir") {
        set.entry("log.dirs".to_owned()).or_insert_with(|| folder.clone());
    }
    for (name, stand_in, unit_ms) in STAND_INS {
        let number = texts.get(*stand_in).and_then(|text| text.trim().parse::<i64>().ok());
        if let Some(number) = number {
            // Below zero is "no limit", whatever the unit.
            let text = number.saturating_mul(*unit_ms).max(-1).to_string();
            set.entry((*name).to_owned()).or_insert(text);
        }
    }
    set
}

/// Checks one value against its row.
///
/// # Errors
/// `SettingsError::Value` with what was expected.
pub(super) fn check_value(setting: &Setting, value: &str) -> Result<(), SettingsError> {
    let refuse = |expected: String| {
        Err(SettingsError::Value { name: setting.name.to_owned(), value: value.to_owned(), expected })
    };
    let value = value.trim();
    match setting.kind {
        Kind::Text | Kind::List => Ok(()),
        Kind::Boolean if value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false") => Ok(()),
        Kind::Boolean => refuse("must be true or false".to_owned()),
        Kind::OneOf(words) if words.contains(&value) => Ok(()),
        Kind::OneOf(words) => refuse(format!("must be one of: {}", words.join(", "))),
        Kind::Dollars if value.parse().is_ok_and(|dollars: f64| dollars.is_finite() && dollars >= 0.0) => Ok(()),
        Kind::Dollars => refuse("must be a number, 0 or above".to_owned()),
        Kind::Integer { min, max } | Kind::Milliseconds { min, max } | Kind::Bytes { min, max } => {
            match value.parse::<i64>() {
                Ok(number) if (min..=max).contains(&number) => Ok(()),
                Ok(_) => refuse(format!("must lie in {min}..={max}")),
                Err(_) => refuse("must be a whole number".to_owned()),
            }
        }
    }
}

/// The declared name with the smallest edit distance; empty if none is near enough to have been meant.
pub(super) fn nearest(table: &'static [Setting], name: &str) -> &'static str {
    let distances = table.iter().map(|setting| (edit_distance(setting.name, name), setting.name));
    let near = distances.min().filter(|(distance, _)| *distance <= 2.max(name.chars().count() / 4));
    near.map_or("", |(_, known)| known)
}

fn did_you_mean(nearest: &str) -> String {
    if nearest.is_empty() {
        "; `sakia settings` lists all of them".to_owned()
    } else {
        format!("; did you mean `{nearest}`?")
    }
}

fn edit_distance(left: &str, right: &str) -> usize {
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
    use super::super::table::TOPIC;
    use super::*;

    fn texts(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn unknown_key_is_refused_with_the_nearest_name() {
        let error = Values::check(&texts(&[("num.partitons", "3")])).err();
        assert_eq!(error, Some(SettingsError::Unknown { name: "num.partitons".into(), nearest: "num.partitions" }));
        let error = Values::check(&texts(&[("foo.bar", "3")])).err();
        assert_eq!(error, Some(SettingsError::Unknown { name: "foo.bar".into(), nearest: "" }));
    }

    #[test]
    fn value_outside_its_range_is_refused() {
        assert!(Values::check(&texts(&[("num.partitions", "0")])).is_err());
        assert!(Values::check(&texts(&[("num.partitions", "three")])).is_err());
        assert!(Values::check(&texts(&[("auto.create.topics.enable", "yes")])).is_err());
    }

    #[test]
    fn ignored_key_warns_and_refused_key_says_why() {
        let (_, warnings) = Values::check(&texts(&[("num.io.threads", "8")])).expect("accepted");
        assert_eq!(warnings.len(), 1);
        let error = Values::check(&texts(&[("broker.id", "1")])).err().map(|e| e.to_string());
        assert_eq!(error.as_deref(), Some("setting `broker.id` is refused: Use `node.id`."));
    }

    #[test]
    fn settings_of_the_metadata_topic_are_read_by_the_names_that_files_of_kafka_have() {
        let kafka = "rlmm.config.remote.log.metadata.topic.num.partitions";
        let (values, warnings) = Values::check(&texts(&[(kafka, "7")])).expect("accepted");
        assert_eq!((values.number("remote.log.metadata.topic.num.partitions"), warnings.len()), (7, 0));
        assert!(Values::check(&texts(&[(kafka, "0")])).is_err());
        let (_, warnings) = Values::check(&texts(&[("rlmm.config.num.partitions", "7")])).expect("accepted");
        assert_eq!(warnings.len(), 1, "others are for Kafka's plugin alone");
    }

    #[test]
    fn what_a_file_has_for_a_plugin_under_a_prefix_of_its_own_is_accepted() {
        let prefix = ("remote.log.wal.storage.manager.impl.prefix", "rwsm.config.");
        let (_, warnings) = Values::check(&texts(&[prefix, ("rwsm.config.bucket", "b")])).expect("accepted");
        assert_eq!(warnings.len(), 2);
        assert!(Values::check(&texts(&[("rwsm.config.bucket", "b")])).is_err());
        assert!(Values::check(&texts(&[(prefix.0, " "), ("num.partitons", "3")])).is_err(), "no prefix is that of all");
    }

    #[test]
    fn of_several_units_the_finest_wins_as_in_kafka() {
        let retention = |pairs: &[(&str, &str)]| {
            let (values, warnings) = Values::check(&texts(pairs)).expect("accepted");
            assert!(warnings.is_empty());
            values.number("log.retention.ms")
        };
        let (hours, minutes, ms) =
            (("log.retention.hours", "2"), ("log.retention.minutes", "3"), ("log.retention.ms", "4"));
        assert_eq!(retention(&[]), 604_800_000);
        assert_eq!(retention(&[hours]), 7_200_000);
        assert_eq!(retention(&[hours, minutes]), 180_000);
        assert_eq!(retention(&[hours, minutes, ms]), 4);
        assert_eq!(retention(&[("log.retention.hours", "-1")]), -1);
    }

    #[test]
    fn every_default_is_valid_and_every_topic_default_names_a_broker_key() {
        for setting in BROKER.iter().filter(|s| !s.default.is_empty()) {
            check_value(setting, setting.default).expect(setting.name);
        }
        for setting in TOPIC.iter().filter(|s| !s.default.is_empty()) {
            assert!(find(BROKER, setting.default).is_some(), "{}", setting.name);
        }
    }

    #[test]
    fn names_are_declared_once() {
        for table in [BROKER, TOPIC] {
            let mut names: Vec<_> = table.iter().map(|s| s.name).collect();
            names.sort_unstable();
            let count = names.len();
            names.dedup();
            assert_eq!(count, names.len());
        }
    }
}
