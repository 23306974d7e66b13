//! Reads configs from environment variables, as the container images of Apache Kafka, Confluent and Bitnami do.
//!
//! The prefix is removed and the rest is lowercased. `_` becomes `.`, `__` becomes `_` and `___` becomes `-`, so
//! `KAFKA_NODE_ID` and `KAFKA_CFG_NODE_ID` are both `node.id`.

use std::path::Path;

use sakia_config::{ConfigProblem, JAAS_FILE_KEY, Severity};

use super::{Origin, Sources};
use crate::error::CliError;

/// The prefixes of configs. A later one takes precedence.
const PREFIXES: [&str; 3] = ["KAFKA_", "KAFKA_CFG_", "SAKIA_"];

/// Variables whose key does not follow from their name. They apply only if no other source sets the key.
const ALIASES: [(&str, &str); 4] = [
    ("KAFKA_TLS_CLIENT_AUTH", "ssl.client.auth"),
    ("CLUSTER_ID", "cluster.id"),
    ("KAFKA_KRAFT_CLUSTER_ID", "cluster.id"),
    // Some images use this name for the directory of their text logs.
    ("KAFKA_LOG_DIR", "log.dir"),
];

/// Bitnami's chart passes the value of `initial.controllers` in the file that this variable names.
const INITIAL_CONTROLLERS_FILE: &str = "KAFKA_INITIAL_CONTROLLERS_FILE";

/// The directory in which the images of Apache Kafka and Confluent look for the files of [`SECRET_FILES`].
const SECRETS_DIR: &str = "/etc/kafka/secrets";

/// Variables that name a file. A `.location` key is set to its path, and any other key to its contents.
const SECRET_FILES: [(&str, &str); 5] = [
    ("KAFKA_SSL_KEYSTORE_FILENAME", "ssl.keystore.location"),
    ("KAFKA_SSL_KEYSTORE_CREDENTIALS", "ssl.keystore.password"),
    ("KAFKA_SSL_KEY_CREDENTIALS", "ssl.key.password"),
    ("KAFKA_SSL_TRUSTSTORE_FILENAME", "ssl.truststore.location"),
    ("KAFKA_SSL_TRUSTSTORE_CREDENTIALS", "ssl.truststore.password"),
];

/// The variable with the options of Kafka's JVM, and the option that names a JAAS file.
const JVM_OPTIONS: &str = "KAFKA_OPTS";
const JAAS_OPTION: &str = "-Djava.security.auth.login.config=";

/// Variables that scripts, images and Sakia's tests use for other purposes. `*` matches any text.
const OTHER_VARIABLES: &[&str] = &[
    "*_OPTS",
    "KAFKA_CERTIFICATE_PASSWORD*",
    "KAFKA_CLIENT_LISTENER_NAME",
    "KAFKA_CLIENT_PASSWORDS*",
    "KAFKA_CLIENT_USERS",
    "KAFKA_CONFIG_DIR",
    "KAFKA_CONTROLLER_PASSWORD*",
    "KAFKA_CONTROLLER_USER",
    "KAFKA_DEBUG",
    "KAFKA_ENABLE_KRAFT",
    "KAFKA_HOME",
    "KAFKA_INTER_BROKER_PASSWORD*",
    "KAFKA_INTER_BROKER_USER",
    "KAFKA_JMX_*",
    "KAFKA_KRAFT_*",
    "KAFKA_LOG4J_*",
    "KAFKA_MOUNTED_CONF_DIR",
    "KAFKA_SKIP_KRAFT_STORAGE_INIT",
    "KAFKA_TLS_*",
    "KAFKA_TOOLS_LOG4J_*",
    "KAFKA_VERSION",
    "KAFKA_VOLUME_DIR",
    "SAKIA_BOOTSTRAP_SERVER",
    "SAKIA_PROFILE",
    "SAKIA_SIM_*",
    "SAKIA_TEST_*",
    // Docker's legacy links repeat the variables of the linked container.
    "*_ENV_KAFKA_*",
];

/// Adds the configs that the variables set.
pub(super) fn apply(sources: &mut Sources, variables: &[(String, String)]) -> Result<(), CliError> {
    let origin = |name: &str| Origin::Variable(name.to_owned());
    let find = |wanted: &str| variables.iter().find(|(name, value)| name == wanted && !value.is_empty());
    let mut configs: Vec<_> =
        variables.iter().filter_map(|(name, value)| Some((to_key(name, value)?, name, value))).collect();
    configs.sort();
    for ((_, key), name, value) in configs {
        sources.set(&key, value, origin(name));
    }
    for (alias, key) in ALIASES {
        if let Some((_, value)) = find(alias)
            && !sources.properties.contains_key(key)
        {
            sources.set(key, value, origin(alias));
        }
    }
    if let Some((name, path)) = find(INITIAL_CONTROLLERS_FILE) {
        sources.set("initial.controllers", read_file(name, Path::new(path))?.trim(), origin(name));
    }
    for (name, key) in SECRET_FILES {
        let Some(path) = find(name).map(|(_, file)| Path::new(SECRETS_DIR).join(file)) else { continue };
        let value = if key.ends_with(".location") { path.display().to_string() } else { read_file(name, &path)? };
        sources.set(key, &value, origin(name));
    }
    if let Some((_, options)) = find(JVM_OPTIONS)
        && !sources.properties.contains_key(JAAS_FILE_KEY)
    {
        read_jaas_file(sources, options);
    }
    // The images of Apache Kafka and Confluent bind the advertised ports on all addresses by default.
    let has_listeners = sources.properties.get("listeners").is_some_and(|value| !value.is_empty());
    if let Some((name, advertised)) = find("KAFKA_ADVERTISED_LISTENERS")
        && !has_listeners
    {
        let bind = |listener: &str| match listener.split_once("://").zip(listener.rsplit_once(':')) {
            Some(((name, _), (_, port))) => format!("{name}://:{port}"),
            None => listener.to_owned(),
        };
        sources.set("listeners", &advertised.split(',').map(bind).collect::<Vec<_>>().join(","), origin(name));
    }
    Ok(())
}

fn read_file(variable: &str, path: &Path) -> Result<String, CliError> {
    let to_error = |error| CliError::invalid(format!("cannot read {} (variable {variable}): {error}", path.display()));
    sakia_io::user_file::read_text(path).map_err(to_error)
}

/// Reads the JAAS file that the JVM options name. As in Kafka, a missing file is an error only if it is needed.
fn read_jaas_file(sources: &mut Sources, options: &str) {
    let mut options = options.split_whitespace().rev().map(|option| option.trim_matches(['"', '\'']));
    let Some(path) = options.find_map(|option| option.strip_prefix(JAAS_OPTION)) else { return };
    // Java accepts a second `=`, which disables its default JAAS files.
    match read_file(JVM_OPTIONS, Path::new(path.trim_start_matches(['=', '"', '\'']))) {
        Ok(text) => sources.set(JAAS_FILE_KEY, &text, Origin::Variable(JVM_OPTIONS.to_owned())),
        Err(error) => {
            sources.warnings.push(ConfigProblem { severity: Severity::Warning, key: None, message: error.to_string() });
        }
    }
}

/// Returns whether a variable with this name can change the configuration.
pub fn is_config(name: &str) -> bool {
    is_special(name) || to_key(name, "").is_some()
}

fn is_special(name: &str) -> bool {
    [INITIAL_CONTROLLERS_FILE, JVM_OPTIONS].contains(&name)
        || ALIASES.iter().chain(&SECRET_FILES).any(|(alias, _)| *alias == name)
}

/// Returns the precedence of a variable and the key that it sets, or `None` if it is not a config.
fn to_key(name: &str, value: &str) -> Option<(usize, String)> {
    if is_special(name) || is_service_link(name, value) || OTHER_VARIABLES.iter().any(|other| matches(other, name)) {
        return None;
    }
    let mut prefixes = PREFIXES.iter().enumerate().rev();
    let (precedence, rest) = prefixes.find_map(|(index, prefix)| Some((index, name.strip_prefix(prefix)?)))?;
    Some((precedence, rest.to_ascii_lowercase().replace('_', ".").replace("...", "-").replace("..", "_")))
}

/// Matches a pattern that may begin and end with `*`.
fn matches(pattern: &str, name: &str) -> bool {
    let text = pattern.trim_matches('*');
    match (pattern.starts_with('*'), pattern.ends_with('*')) {
        (true, true) => name.contains(text),
        (true, false) => name.ends_with(text),
        (false, true) => name.starts_with(text),
        (false, false) => name == text,
    }
}

/// Returns whether Kubernetes has added the variable for a Service, such as `kafka`, `kafka-ui` or `sakia-http`.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_protocol = |text: &str| ["tcp", "udp", "sctp"].iter().any(|known| text.eq_ignore_ascii_case(known));
    let words: Vec<&str> = name.split('_').collect();
    let is_address = name.ends_with("_PORT") && value.split_once("://").is_some_and(|(scheme, _)| is_protocol(scheme));
    is_address
        || words.windows(2).any(|words| matches!(words, ["SERVICE", "HOST" | "PORT"]))
        || words.windows(3).any(|words| words[0] == "PORT" && words[1].parse::<u16>().is_ok() && is_protocol(words[2]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies space-separated `NAME=value` pairs to a file that sets `shards=1`, and formats the result the same way.
    fn read(variables: &str) -> String {
        let pairs = variables.split(' ').map(|pair| pair.split_once('=').unwrap());
        let variables: Vec<_> = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let mut sources = Sources::default();
        sources.set("shards", "1", Origin::Override);
        apply(&mut sources, &variables).unwrap();
        sources.properties.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn variables_are_named_as_in_kafka_images() {
        assert_eq!(read("KAFKA_A__B___C=2 KAFKA_CFG_NODE_ID=1 OTHER_NODE_ID=3"), "a_b-c=2 node.id=1 shards=1");
        assert_eq!(read("CLUSTER_ID=a KAFKA_LOG_DIR=/d"), "cluster.id=a log.dir=/d shards=1");
        assert_eq!(read("KAFKA_KRAFT_CLUSTER_ID=b CLUSTER_ID="), "cluster.id=b shards=1");
    }

    #[test]
    fn later_prefixes_win() {
        assert_eq!(read("KAFKA_CFG_SHARDS=3 KAFKA_SHARDS=2"), "shards=3");
        assert_eq!(read("SAKIA_SHARDS=4 KAFKA_CFG_SHARDS=3"), "shards=4");
    }

    #[test]
    fn service_links_and_script_variables_are_not_configs() {
        let variables = "KAFKA_PORT=tcp://10.0.0.1:9092 SAKIA_HTTP_PORT=tcp://10.0.0.2:80 KAFKA_UI_SERVICE_HOST=h \
                         KAFKA_SERVICE_PORT_TCP_CLIENT=1 KAFKA_0_PORT_9092_TCP_ADDR=a SAKIA_PORT_53_UDP=u \
                         KAFKA_HEAP_OPTS=-Xmx1g KAFKA_JMX_PORT=1 KAFKA_VERSION=4 SAKIA_SIM_SEEDS=7 \
                         SAKIA_BOOTSTRAP_SERVER=a:1";
        assert_eq!(read(variables), "shards=1");
        assert_eq!(read("SAKIA_HTTP_PORT=80"), "http.port=80 shards=1");
    }

    #[test]
    fn listeners_default_to_the_advertised_ports() {
        let advertised = "KAFKA_ADVERTISED_LISTENERS=A://kafka:1,B://[::1]:2";
        assert!(read(advertised).contains(" listeners=A://:1,B://:2 "));
        assert!(read(&format!("{advertised} KAFKA_LISTENERS=A://:3")).contains(" listeners=A://:3 "));
    }
}
