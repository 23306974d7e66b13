//! Collects the raw configuration of a process from a file, the environment and the command line.
//!
//! Later sources take precedence: the file, `KAFKA_…` variables, `SAKIA_…` variables, then `--override`. A variable
//! name maps to a key as in Kafka's container images: the prefix is removed, the rest is lowercased, `_` becomes `.`,
//! `__` becomes `-` and `___` becomes `_`. For example, `KAFKA_NODE_ID` is `node.id`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use crate::error::CliError;

pub(crate) type Properties = BTreeMap<String, String>;

/// Variables that Kafka's scripts and images, or Sakia's tests, use for other purposes than configs.
const NON_CONFIG_VARIABLES: &[&str] = &[
    "KAFKA_CLUSTER_ID",
    "KAFKA_CONFIG_DIR",
    "KAFKA_DEBUG",
    "KAFKA_GC_LOG_OPTS",
    "KAFKA_HEAP_OPTS",
    "KAFKA_HOME",
    "KAFKA_JMX_HOSTNAME",
    "KAFKA_JMX_OPTS",
    "KAFKA_JMX_PORT",
    "KAFKA_JVM_PERFORMANCE_OPTS",
    "KAFKA_LOG4J_OPTS",
    "KAFKA_LOG_DIR",
    "KAFKA_OPTS",
    "KAFKA_VERSION",
];
const NON_CONFIG_PREFIXES: &[&str] = &["KAFKA_LOG4J_", "KAFKA_TOOLS_LOG4J_", "SAKIA_SIM_", "SAKIA_TEST_"];

/// Merges the optional file, the environment and the `key=value` overrides.
pub(crate) fn read(file: Option<&Path>, overrides: &[String]) -> Result<Properties, CliError> {
    let mut properties = file.map(read_file).transpose()?.unwrap_or_default();
    add_environment(&mut properties, variables().into_iter());
    add_overrides(&mut properties, overrides)?;
    Ok(properties)
}

/// Reads a file in Java's properties format.
fn read_file(path: &Path) -> Result<Properties, CliError> {
    let to_error =
        |reason: &dyn std::fmt::Display| CliError::invalid(format!("cannot read {}: {reason}", path.display()));
    let file = File::open(path).map_err(|error| to_error(&error))?;
    let pairs = java_properties::read(BufReader::new(file)).map_err(|error| to_error(&error))?;
    Ok(pairs.into_iter().collect())
}

/// Returns the environment variables that are valid Unicode. Others cannot be configs.
pub(crate) fn variables() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Adds the configs that environment variables set.
fn add_environment(properties: &mut Properties, variables: impl Iterator<Item = (String, String)> + Clone) {
    for prefix in ["KAFKA_", "SAKIA_"] {
        for (name, value) in variables.clone() {
            if let Some(rest) = name.strip_prefix(prefix).filter(|_| is_config(&name)) {
                properties.insert(key(rest), value);
            }
        }
    }
}

/// Adds `key=value` overrides from the command line.
pub(crate) fn add_overrides(properties: &mut Properties, texts: &[String]) -> Result<(), CliError> {
    for text in texts {
        let (name, value) = key_value("--override", text)?;
        properties.insert(name.trim().to_owned(), value.trim().to_owned());
    }
    Ok(())
}

/// Splits a `key=value` argument. `option` names the argument in the error message.
pub(crate) fn key_value<'a>(option: &str, text: &'a str) -> Result<(&'a str, &'a str), CliError> {
    text.split_once('=').ok_or_else(|| CliError::invalid(format!("{option} {text}: must be key=value")))
}

/// Formats properties so that `read_file` can read them back.
pub(crate) fn to_text(properties: &Properties) -> String {
    let escape = |value: &str| value.replace('\\', "\\\\");
    properties.iter().map(|(key, value)| format!("{key}={}\n", escape(value))).collect()
}

/// Returns whether a variable with this name is treated as a config.
pub(crate) fn is_config(name: &str) -> bool {
    !NON_CONFIG_VARIABLES.contains(&name) && !NON_CONFIG_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn key(rest: &str) -> String {
    rest.to_ascii_lowercase().replace("___", "\u{0}").replace("__", "-").replace('_', ".").replace('\u{0}', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(pairs: &[(&str, &str)]) -> Properties {
        let pairs: Vec<(String, String)> =
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let mut properties = Properties::new();
        add_environment(&mut properties, pairs.into_iter());
        properties
    }

    #[test]
    fn variables_are_named_as_in_kafka_images() {
        let read = variables(&[("KAFKA_NODE_ID", "1"), ("KAFKA_A__B___C", "2"), ("OTHER_NODE_ID", "3"), ("PATH", "/")]);
        let read: Vec<(&str, &str)> = read.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        assert_eq!(read, [("a-b_c", "2"), ("node.id", "1")]);
    }

    #[test]
    fn script_variables_are_not_configs() {
        assert!(variables(&[("KAFKA_HEAP_OPTS", "-Xmx1g"), ("SAKIA_SIM_SEEDS", "7")]).is_empty());
    }

    #[test]
    fn later_sources_win() {
        let mut properties = Properties::from([("shards".to_owned(), "1".to_owned())]);
        let set = [("SAKIA_SHARDS".to_owned(), "3".to_owned()), ("KAFKA_SHARDS".to_owned(), "2".to_owned())];
        add_environment(&mut properties, set.into_iter());
        assert_eq!(properties["shards"], "3");
        add_overrides(&mut properties, &["shards=4".to_owned()]).expect("valid");
        assert_eq!(properties["shards"], "4");
        assert!(add_overrides(&mut properties, &["shards".to_owned()]).is_err());
    }

    #[test]
    fn properties_round_trip() {
        let properties = Properties::from([
            ("log.dirs".to_owned(), "/a directory/with \\ and = and : in it".to_owned()),
            ("remote.wal.storage.url".to_owned(), "s3://b/p?endpoint=http://127.0.0.1:9000&region=x".to_owned()),
        ]);
        let read = java_properties::read(to_text(&properties).as_bytes()).expect("valid");
        assert_eq!(read.into_iter().collect::<Properties>(), properties);
    }
}
