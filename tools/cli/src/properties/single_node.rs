//! The defaults of `--single-node`: a broker and controller for tests, which starts quickly and stays small.
//!
//! They are ordinary configs, and each applies only if no other source sets its key. docs/TESTING.md lists them.

use super::{Origin, Sources};

const DEFAULTS: [(&str, &str); 23] = [
    ("process.roles", "broker,controller"),
    ("node.id", "1"),
    ("listeners", "PLAINTEXT://:9092"),
    ("controller.listener.names", "CONTROLLER"),
    // Unlike `log.dirs`, this key does not hide the other one if the user sets that.
    ("log.dir", "sakia-data"),
    ("controller.quorum.founding.enable", "true"),
    // There are no other nodes, and no other members of a group, to wait for.
    ("controller.quorum.founding.delay.ms", "0"),
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.consumer.assignment.interval.ms", "0"),
    ("offsets.topic.num.partitions", "1"),
    ("offsets.topic.replication.factor", "1"),
    ("transaction.state.log.num.partitions", "1"),
    ("transaction.state.log.replication.factor", "1"),
    ("transaction.state.log.min.isr", "1"),
    ("remote.log.metadata.topic.num.partitions", "1"),
    ("remote.log.metadata.topic.replication.factor", "1"),
    ("shards", "1"),
    ("shard.cpus", "none"),
    ("memory.budget.bytes", "128MiB"),
    ("memory.huge.pages.enable", "false"),
    ("log.journal.bytes", "4MiB"),
    ("log.dir.reserved.bytes", "1MiB"),
    ("io.direct.enable", "false"),
];

const ADVERTISED_LISTENERS: &str = "PLAINTEXT://127.0.0.1:9092";
const CONTROLLER_ADDRESS: &str = "127.0.0.1:9093";

/// Adds the defaults. The addresses follow `listeners`, so that one key is enough to choose other ports.
pub(super) fn apply(sources: &mut Sources) {
    if !sources.properties.contains_key("listeners") {
        set_default(sources, "advertised.listeners", ADVERTISED_LISTENERS);
    }
    for (key, value) in DEFAULTS {
        set_default(sources, key, value);
    }
    let controller = controller_listener(sources);
    let voter = format!("{}@{controller}", sources.properties["node.id"]);
    set_default(sources, "controller.quorum.voters", &voter);
}

fn set_default(sources: &mut Sources, key: &str, value: &str) {
    if !sources.properties.contains_key(key) {
        sources.set(key, value, Origin::SingleNode);
    }
}

/// Returns the controller's entry in `listeners`, after adding one if there is none.
fn controller_listener(sources: &mut Sources) -> String {
    let name = sources.properties["controller.listener.names"].split(',').next().unwrap_or_default();
    let prefix = format!("{}://", name.trim().to_ascii_uppercase());
    let listeners = sources.properties.get_mut("listeners").expect("the key has a default");
    if let Some(listener) = listeners.split(',').map(str::trim).find(|it| it.to_ascii_uppercase().starts_with(&prefix))
    {
        return listener.to_owned();
    }
    let listener = format!("{prefix}{CONTROLLER_ADDRESS}");
    *listeners = format!("{listeners},{listener}");
    listener
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use sakia_config::BrokerConfig;

    use super::super::providers;
    use super::*;

    /// Returns the config that results from these values and the defaults, which must have no warnings.
    fn config(values: &[(&str, &str)]) -> BrokerConfig {
        let mut sources = Sources::default();
        for (key, value) in values {
            sources.set(key, value, Origin::Override);
        }
        let resolution = providers::resolve(&mut sources.properties, &[]);
        apply(&mut sources);
        let (config, findings) = sources.check(resolution);
        assert_eq!(findings.iter().map(ToString::to_string).collect::<Vec<_>>(), [""; 0]);
        config.unwrap()
    }

    /// Returns the advertised listener and the voter.
    fn addresses(values: &[(&str, &str)]) -> String {
        let config = config(values);
        let [voter] = &config.quorum.voters[..] else { panic!("there must be one voter") };
        format!("{} {}@{}:{}", config.advertised_listeners[0], voter.id, voter.address.host, voter.address.port)
    }

    #[test]
    fn addresses_follow_the_listeners_and_the_node_id() {
        assert_eq!(addresses(&[]), "PLAINTEXT://127.0.0.1:9092 1@127.0.0.1:9093");
        assert_eq!(addresses(&[("listeners", "PLAINTEXT://a:1")]), "PLAINTEXT://a:1 1@127.0.0.1:9093");
        assert_eq!(addresses(&[("advertised.listeners", "PLAINTEXT://a:1")]), "PLAINTEXT://a:1 1@127.0.0.1:9093");
        let renamed = [("listeners", "PLAINTEXT://a:1, raft://:2"), ("controller.listener.names", "Raft")];
        assert_eq!(addresses(&renamed), "PLAINTEXT://a:1 1@localhost:2");
        assert_eq!(addresses(&[("node.id", "7")]), "PLAINTEXT://127.0.0.1:9092 7@127.0.0.1:9093");
    }

    #[test]
    fn other_sources_take_precedence() {
        assert_eq!(config(&[("shards", "2")]).shards, 2);
        for key in ["log.dir", "log.dirs"] {
            assert_eq!(config(&[(key, "/data")]).log_dirs, [Path::new("/data")]);
        }
    }

    #[test]
    fn every_default_is_documented() {
        let page = include_str!("../../../../docs/TESTING.md");
        for (key, value) in DEFAULTS {
            assert!(page.contains(&format!("\n{key}={value}\n")), "docs/TESTING.md lacks {key}={value}");
        }
    }
}
