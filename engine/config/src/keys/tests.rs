//! Tests that no key is documented and then ignored: each key changes the typed config, and each field has a reader.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::*;

const MINIMAL: &[(&str, &str)] = &[
    ("node.id", "1"),
    ("log.dirs", "/data"),
    ("controller.quorum.voters", "3@c:9093"),
    ("listeners", "PLAINTEXT://b:9092"),
];

/// A config for the keys that apply only if a feature is enabled or another key is absent.
const ALTERNATIVE: &[(&str, &str)] = &[
    ("node.id", "1"),
    ("log.dir", "/data"),
    ("controller.quorum.bootstrap.servers", "c:9093"),
    ("listeners", "PLAINTEXT://b:9092"),
    ("broker.rack", "az1"),
    ("remote.wal.storage.url", "s3://bucket/wal"),
    ("remote.wal.read.replica.enable", "true"),
    ("remote.log.metrics.cost.attribution.enabled", "true"),
];

fn properties(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Returns the typed fields or the error as a string, without the raw properties.
fn typed_fields(pairs: &[(&str, &str)]) -> String {
    let parsed = BrokerConfig::from_properties(&properties(pairs));
    format!("{:?}", parsed.map(|(config, _)| BrokerConfig { properties: crate::RawProperties::default(), ..config }))
}

/// Returns values that pass the type and range check of a key.
pub(crate) fn sample_values(kind: ConfigType) -> Vec<String> {
    let strings = |values: &[&str]| values.iter().map(|value| (*value).to_owned()).collect();
    match kind {
        ConfigType::Integer { min, max } | ConfigType::Milliseconds { min, max } | ConfigType::Bytes { min, max } => {
            vec![min.to_string(), max.to_string()]
        }
        ConfigType::IntegerOrAuto { min, max } => vec![min.to_string(), max.to_string()],
        ConfigType::Double { min, .. } => vec![(min + 0.25).to_string()],
        ConfigType::Dollars => strings(&["7.5"]),
        ConfigType::Prices(_) => strings(&["puts.1000:7.5"]),
        ConfigType::Boolean => strings(&["true", "false"]),
        ConfigType::String | ConfigType::List | ConfigType::Password | ConfigType::Url | ConfigType::Class => {
            strings(&["other", "PLAINTEXT"])
        }
        ConfigType::OneOf(values) | ConfigType::ListOf(values) => strings(values),
        ConfigType::ReplicaList => strings(&["*", "0:1"]),
    }
}

#[test]
fn every_broker_key_changes_the_typed_config() {
    for base in [MINIMAL, ALTERNATIVE] {
        BrokerConfig::from_properties(&properties(base)).expect("the base config is valid");
    }
    // The security keys need secured listeners, and have their own test.
    let keys = BROKER_KEYS.iter();
    for key in keys.filter(|key| !matches!(key.effect, Effect::DynamicOnly | Effect::None | Effect::Security)) {
        let changes = |base: &[(&str, &str)]| {
            let with = |value: &str| typed_fields(&[base, &[(key.name, value)]].concat());
            sample_values(key.config_type).iter().any(|value| with(value) != typed_fields(base))
        };
        assert!(changes(MINIMAL) || changes(ALTERNATIVE), "{} has no effect", key.name);
    }
}

#[test]
fn every_topic_key_stores_the_value_that_it_describes() {
    let defaults = BrokerConfig::from_properties(&properties(MINIMAL)).unwrap().0.topic_defaults;
    for key in TOPIC_KEYS.iter().filter(|key| !matches!(key.effect, Effect::Controller | Effect::None)) {
        for value in sample_values(key.config_type) {
            let (config, errors) = defaults.with_committed_overrides(&properties(&[(key.name, &value)]));
            // Every negative limit is stored as unlimited.
            let value = if value == i64::MIN.to_string() { "-1".to_owned() } else { value };
            assert_eq!((config.describe(key.name), errors), (Some(value), Vec::new()), "{}", key.name);
        }
    }
}

#[test]
fn effects_are_consistent_with_their_declarations() {
    for key in BROKER_KEYS.iter().chain(TOPIC_KEYS) {
        let is_consistent = match key.effect {
            Effect::ParsedWith(name) => {
                find_key(BROKER_KEYS, name).is_some_and(|key| matches!(key.effect, Effect::Parse(_)))
            }
            Effect::Synonym { of, .. } => find_key(BROKER_KEYS, of).is_some(),
            _ => true,
        };
        assert!(is_consistent, "{}", key.name);
        if let Some((other_key, default)) = key.default_if_set {
            assert!(find_key(BROKER_KEYS, other_key).is_some_and(|other| other.update_mode == UpdateMode::ReadOnly));
            crate::values::validate_value(key, default).expect(key.name);
        }
    }
}

/// Appends the Rust code below `dir` to `code`, without tests and comments.
fn read_production_code(dir: &Path, code: &mut String) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.file_stem().unwrap().to_string_lossy().ends_with("tests") {
            continue;
        }
        if path.is_dir() {
            read_production_code(&path, code);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let file = fs::read_to_string(&path).unwrap();
            let lines = file.lines().take_while(|line| !line.ends_with("mod tests {")).map(str::trim);
            code.extend(lines.filter(|line| !line.starts_with("//")).flat_map(|line| [line, "\n"]));
        }
    }
}

/// The compiler does not report unused public fields, so this test searches the crates that use the config for the name
/// of each field. A field that only a method of its own struct reads counts as used.
#[test]
fn production_code_reads_every_config_field() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut config = String::new();
    let mut users = String::new();
    read_production_code(&root.join("engine/config/src"), &mut config);
    for dir in [
        "engine/broker/src",
        "engine/replica/src",
        "engine/tiered/src",
        "engine/wal/src",
        "engine/coordinator/src",
        "engine/controller/src/server",
        "tools/cli/src",
        "tools/sakia/src",
    ] {
        read_production_code(&root.join(dir), &mut users);
    }
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    let mut used: BTreeSet<&str> = users.split(is_separator).collect();
    used.extend(config.split("self.").skip(1).filter_map(|rest| rest.split(is_separator).next()));
    let fields = config.lines().filter_map(|line| Some(line.strip_prefix("pub ")?.split_once(": ")?.0));
    let fields: Vec<&str> = fields.filter(|name| !name.contains(is_separator)).collect();
    assert!(fields.len() > 90, "found only {} fields", fields.len());
    let unused: Vec<&str> = fields.into_iter().filter(|field| !used.contains(field)).collect();
    assert!(unused.is_empty(), "no code reads {unused:?}; implement their keys or list them as unsupported");
}
