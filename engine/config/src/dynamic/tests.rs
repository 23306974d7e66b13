use std::time::Duration;

use super::*;
use crate::broker::tests::{configs, read};
use crate::keys::tests::sample_values;

const STORED_UNCLEAN_ELECTION: &str = "dynamic.unclean.leader.election.enable";

type Pairs<'a> = &'a [(&'a str, &'a str)];

const NODE: DynamicScope = DynamicScope::Node(BrokerId::new(1));
const INTERVAL: &str = "remote.wal.log.manager.combiner.task.interval.ms";
const MIN_LAG: &str = "log.cleaner.min.compaction.lag.ms";
const MAX_LAG: &str = "log.cleaner.max.compaction.lag.ms";

fn image(cluster: Pairs<'_>, node: Pairs<'_>) -> Image {
    let mut image = Image::default();
    image.configs.insert(ConfigResource::Cluster, configs(cluster));
    image.configs.insert(NODE.resource(), configs(node));
    image
}

/// Returns the config of node 1, and the names of the skipped values.
fn derive(file: Pairs<'_>, cluster: Pairs<'_>, node: Pairs<'_>) -> (DynamicBrokerConfig, Vec<String>) {
    let config = DynamicBrokerConfig::new(Arc::new(read(file).unwrap()));
    let skipped = config.update(&image(cluster, node)).unwrap_or_default();
    (config, skipped.into_iter().map(|value| value.name).collect())
}

#[test]
fn node_overrides_cluster_default_which_overrides_every_static_synonym() {
    let (config, _) = derive(&[("log.retention.minutes", "1")], &[], &[]);
    let retention_with = |cluster, node| {
        assert_eq!(config.update(&image(cluster, node)), Some(Vec::new()));
        assert_eq!(config.update(&image(cluster, node)), None);
        config.current().topic_defaults.retention.unwrap().as_millis()
    };
    let two = [("log.retention.ms", "2")];
    let three = [("log.retention.ms", " 3")];
    assert_eq!(retention_with(&two, &[]), 2);
    assert_eq!(retention_with(&two, &three), 3);
    assert_eq!(retention_with(&[], &[]), 60_000);
}

#[test]
fn every_dynamic_key_changes_the_typed_config_as_it_does_in_the_file() {
    let typed = |config: &BrokerConfig| {
        let (properties, dynamic) = Default::default();
        format!("{:?}", BrokerConfig { properties, dynamic, ..config.clone() })
    };
    let keys = BROKER_KEYS.iter().filter(|key| key.update_mode == UpdateMode::ClusterWide);
    for (key, value) in keys.flat_map(|key| sample_values(key.config_type).into_iter().map(move |value| (key, value))) {
        let pair = [(key.name, value.as_str())];
        let (dynamic, skipped) = derive(&[], &[], &pair);
        match read(&pair) {
            Ok(from_file) => assert_eq!(typed(&dynamic.current()), typed(&from_file), "{pair:?}"),
            Err(_) => assert_eq!(skipped, [key.name], "{pair:?}"),
        }
    }
}

#[test]
fn update_modes_are_those_of_kafka_except_for_listeners_and_security() {
    let modes = include_str!("../../testdata/kafka-4.4.0-dynamic.txt");
    for name in include_str!("../../testdata/kafka-4.4.0-broker.txt").lines().chain(modes.lines()) {
        let name = name.split(' ').next().unwrap();
        let kafka = modes.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap_or("read-only");
        let mode = find_broker_key(name).map_or(UpdateMode::ReadOnly, |key| key.update_mode);
        let is_store = ["ssl.keystore.", "ssl.truststore.", "ssl.key."].iter().any(|store| name.starts_with(store));
        let is_inert = find_key(keys::INERT_DYNAMIC_KEYS, name).is_some();
        let needs_restart = kafka == "per-broker" && name != CORDONED_LOG_DIRS && !is_store && !is_inert;
        assert_eq!(mode.name(), if needs_restart { "read-only" } else { kafka }, "{name}");
    }
}

#[test]
fn value_is_checked_for_its_update_mode_type_and_name() {
    let error = |scope: DynamicScope, name, value| scope.validate(name, value).err().map(|error| error.to_string());
    for (name, value) in [
        ("num.io.threads", "16"),
        ("sasl.kerberos.min.time.before.relogin", "58000"),
        ("plugin.secret", "x"),
        (CORDONED_LOG_DIRS, "*"),
    ] {
        assert_eq!(error(NODE, name, value), None);
    }
    for (name, value, expected) in [
        ("log.retention.hours", "1", "restart"),
        ("listeners", "PLAINTEXT://:1", "restart"),
        ("queued.max.requests", "1", "restart"),
        (CORDONED_LOG_DIRS, "*", "broker id must be specified"),
        ("num.io.threads", "many", "must be an integer"),
        ("log.segment.bytes", "1GiB", "must be an integer"),
        ("leader.replication.throttled.rate", "-1", "must be between"),
        ("listener.name.internal.ssl.keystore.password", "secret", "broker id must be specified"),
        ("listener.name.internal.plain.sasl.jaas.config", "secret", "restart"),
        ("listener.name.internal.ssl.keystore.pasword", "secret", "not supported"),
        (STORED_UNCLEAN_ELECTION, "true", "reserved"),
        ("segment.ms", "1", "did you mean `log.roll.ms`"),
        ("log.retension.ms", "1", "did you mean `log.retention.ms`"),
    ] {
        let message = error(DynamicScope::Cluster, name, value).expect(name);
        assert!(message.contains(expected) && !message.contains("secret"), "{message}");
    }
}

#[test]
fn conflicting_value_is_skipped_in_favor_of_the_next_source() {
    let cluster = [(INTERVAL, "20"), ("log.retention.ms", "-1"), ("node.id", "7"), ("max.connections", "0")];
    let (config, skipped) = derive(&[], &cluster, &[(INTERVAL, "251"), (CORDONED_LOG_DIRS, "/gone")]);
    assert_eq!(skipped, ["max.connections", "node.id", CORDONED_LOG_DIRS, INTERVAL]);
    let config = config.snapshot();
    assert_eq!((config.wal.upload_interval, config.topic_defaults.retention), (Duration::from_millis(20), None));
    assert_eq!(config.node_id, BrokerId::new(1));
}

#[test]
fn values_that_depend_on_each_other_survive_an_unrelated_conflict() {
    let file = [(MIN_LAG, "50"), (MAX_LAG, "60")];
    let (config, skipped) = derive(&file, &[(MAX_LAG, "2"), (MIN_LAG, "1"), (INTERVAL, "251")], &[]);
    assert_eq!(skipped, [INTERVAL]);
    assert_eq!(config.current().topic_defaults.compaction.max_lag, Duration::from_millis(2));
}

#[test]
fn request_fails_only_for_a_conflict_that_it_causes() {
    let stored = [(INTERVAL, "251"), (MAX_LAG, "20"), (MIN_LAG, "15")];
    let (config, _) = derive(&[(MAX_LAG, "10")], &stored, &[]);
    let is_valid = |values: Pairs<'_>| config.validate(DynamicScope::Cluster, configs(values)).is_ok();
    assert!(is_valid(&[&stored[..], &[("log.retention.ms", "1")]].concat()));
    assert!(!is_valid(&[(INTERVAL, "252")]));
    assert!(!is_valid(&[(MIN_LAG, "15")]), "without the dynamic maximum, the static one applies");
    assert!(!is_valid(&[("log.retention.ms", "1"), ("log.local.retention.ms", "2")]));
    for (dirs, expected) in
        [("/data", true), ("*", true), ("", true), ("/other", false), ("*,/data", false), ("/data,/data", false)]
    {
        assert_eq!(config.validate(NODE, configs(&[(CORDONED_LOG_DIRS, dirs)])).is_ok(), expected, "{dirs}");
    }
}

#[test]
fn value_that_the_controller_publishes_for_elections_is_not_a_cluster_default() {
    let published = (UNCLEAN_ELECTION, "true");
    assert!(!derive(&[], &[published], &[]).0.current().unclean_election_enabled);
    let values = DynamicScope::Cluster.values(&image(&[published, (STORED_UNCLEAN_ELECTION, "false")], &[]));
    assert_eq!(values, configs(&[(UNCLEAN_ELECTION, "false")]));
}

#[test]
fn stored_value_of_an_unknown_key_blocks_no_other_change() {
    let name = "remote.wal.price.puts.1000";
    let (config, skipped) = derive(&[], &[(name, "1")], &[(name, "1"), (INTERVAL, "20")]);
    assert_eq!(skipped, [""; 0], "as in Kafka, an unknown key is accepted");
    assert_eq!(config.current().wal.upload_interval, Duration::from_millis(20));
    for scope in [DynamicScope::Cluster, NODE] {
        config.validate(scope, configs(&[(INTERVAL, "30")])).expect("the key can be deleted");
        config.validate(scope, configs(&[(name, "1"), (INTERVAL, "30")])).expect("other keys can be changed");
    }
}

#[test]
fn secrets_and_security_keys_are_removed_for_backups() {
    let public = [(STORED_UNCLEAN_ELECTION, "true"), ("log.retention.ms", "1"), ("num.io.threads", "2")];
    let stores = [("listener.name.a.ssl.key.password", "secret"), ("listener.name.a.ssl.keystore.location", "/a")];
    let mut image = image(&[&public[..], &[("plugin.secret", "secret")]].concat(), &stores);
    remove_secret_configs(&mut image);
    assert_eq!(image.configs, [(ConfigResource::Cluster, configs(&public))].into());
}

#[test]
fn default_limits_need_no_entry_in_the_metadata_log() {
    for limit in ClusterLimit::ALL {
        assert_eq!(find_broker_key(limit.key()).unwrap().default, limit.initial_value().to_string());
    }
}
