use super::Severity::{Error, Note, Warning};
use super::*;
use crate::broker::tests::configs;
use crate::{BROKER_KEYS, ConfigType, find_key};

const BROKER: [(&str, &str); 3] = [("node.id", "1"), ("log.dirs", "/data"), ("controller.quorum.voters", "3@c:9093")];
const CONTROLLER: [(&str, &str); 3] =
    [("process.roles", "controller"), ("node.id", "3"), ("listeners", "CONTROLLER://:9093")];

fn check(pairs: &[(&str, &str)]) -> (Option<BrokerConfig>, Vec<ConfigProblem>) {
    let mut problems = Vec::new();
    let config =
        check_config(HostResources::REFERENCE, &configs(&[&BROKER, pairs].concat()), &BTreeSet::new(), &mut problems);
    (config, problems)
}

/// Returns the only problem that a key causes, and checks that the process starts unless it is an error.
fn only_problem(name: &str, value: &str) -> (Severity, String) {
    let (config, mut problems) = check(&[(name, value)]);
    problems.retain(|problem| problem.severity != Note);
    let [problem] = &problems[..] else { panic!("{name}={value}: {problems:?}") };
    assert_eq!((problem.key.as_deref(), config.is_none()), (Some(name), problem.severity == Error), "{problem:?}");
    (problem.severity, problem.message.clone())
}

#[test]
fn stray_keys_of_clients_plugins_and_old_releases_only_warn() {
    let keys = "bootstrap.servers acks max.request.size group.id client.id security.protocol sasl.mechanism \
                sasl.mechanisms sasl.username ssl.ca.location producer.ssl.keystore.location replication.factor \
                offset.storage.replication.factor confluent.license.topic.replication.factor zookeeper.connect \
                zookeeper.ssl.client.enable inter.broker.protocol.version log.message.format.version logs.dir \
                advertised.host.name port lib.dir log.local.retention.hours log.retention.check.intervals.ms retention.ms \
                remote.storage.enable ssl.keystore.location sasl.enabled.mechanisms \
                listener.name.internal.ssl.key.password listener.name.a.b.scram-sha-512.sasl.jaas.config \
                listener.name.external.connections.max.idle.ms listener.name.external.colour";
    for name in keys.split(' ') {
        assert_eq!(only_problem(name, "secret").0, Warning, "{name}");
        assert!(!only_problem(name, "secret").1.contains("secret"), "{name}");
    }
}

#[test]
fn keys_that_the_changelog_lists_as_gone_only_warn() {
    let changelog = include_str!("../../../../CHANGELOG.md");
    let rows = changelog.lines().skip_while(|line| *line != "| Keys | Step |").take_while(|line| !line.is_empty());
    let names: Vec<&str> =
        rows.filter_map(|row| row.split('|').nth(1)).flat_map(|keys| keys.split('`').skip(1).step_by(2)).collect();
    assert_eq!(names.len(), 31);
    for name in names {
        for value in if name.ends_with(".enable") { ["true", "false"] } else { ["1", "user:password"] } {
            let (severity, message) = only_problem(name, value);
            assert!(severity == Warning && message.starts_with("unknown config key"), "{message}");
        }
    }
}

#[test]
fn key_of_another_product_that_promises_protection_is_an_error_unless_it_is_off() {
    for (name, value, remedy) in [
        ("rsm.config.encryption.enabled", "true", "`sse`"),
        ("rsm.config.storage.s3.sse.kms.key.id", "hunter2", "`sse-kms-key-id`"),
        ("rsm.config.storage.serverSideEncryption", "AES256", "`sse`"),
        ("confluent.tier.s3.sse.algorithm", "AES256", "`sse`"),
        ("confluent.tier.s3.sse.customer.encryption.key", "hunter2", "`sse`"),
        ("cloud_storage_kms_key_id", "hunter2", "`sse-kms-key-id`"),
        ("enable.fips", "true", "AWS_USE_FIPS_ENDPOINT"),
        ("fips_mode", "enabled", "AWS_USE_FIPS_ENDPOINT"),
        ("kafka_enable_authorization", "true", "`authorizer.class.name`"),
        ("enable_sasl", "true", "`listener.security.protocol.map`"),
        ("admin_api_require_auth", "true", "docs/SECURITY.md"),
        ("audit_enabled", "true", "docs/SECURITY.md"),
        ("plugin.authorization.enable", "1", "docs/SECURITY.md"),
        ("confluent.http.server.ssl.client.authentication", "REQUIRED", "`ssl.client.auth`"),
        ("listener.name.external.enable.fips", "true", "AWS_USE_FIPS_ENDPOINT"),
    ] {
        let (severity, message) = only_problem(name, value);
        assert!(severity == Error && message.contains(remedy) && !message.contains("hunter2"), "{name}: {message}");
        for off in ["", "False", "none", "disabled"] {
            assert_eq!(only_problem(name, off).0, Warning, "{name}={off}");
        }
    }
    for name in ["rsm.config.chunk.size", "plugin.classes", "listener.name.encrypted.connections.max.idle.ms"] {
        assert_eq!(only_problem(name, "1").0, Warning, "{name}");
    }
    for (name, value) in [
        ("strimzi.authorization.http.retries", "1"),
        ("sasl.oauthbearer.header.urlencode", "true"),
        ("listener.name.sasl_ssl.plugin.cache.enable", "true"),
    ] {
        assert_eq!(only_problem(name, value).0, Warning, "{name}");
    }
}

#[test]
fn warning_names_the_nearest_key() {
    for (name, nearest) in [
        ("num.partitons", "num.partitions"),
        ("NUM_PARTITIONS", "num.partitions"),
        ("num.io.thread", "num.io.threads"),
        ("retention.ms", "log.retention.ms"),
    ] {
        assert!(only_problem(name, "1").1.contains(&format!("`{nearest}`")), "{name}");
    }
}

#[test]
fn near_miss_of_a_security_durability_or_bucket_key_is_an_error() {
    for (name, intended) in [
        ("min.in.sync.replicas", "min.insync.replicas"),
        ("MIN_INSYNC_REPLICAS", "min.insync.replicas"),
        ("log.dris", "log.dirs"),
        ("log.retention.hour", "log.retention.hours"),
        ("unclean.leader.election.enabled", "unclean.leader.election.enable"),
        ("authoriser.class.name", "authorizer.class.name"),
        ("authorizer.class", "authorizer.class.name"),
        ("listeners.security.protocol.map", "listener.security.protocol.map"),
        ("listener.name.internal.ssl.client.auht", "ssl.client.auth"),
        ("http.ssl.keystore.locaton", "ssl.keystore.location"),
        ("https.ssl.keystore.location", "http."),
        ("listeners.name.internal.ssl.client.auth", "listener.name."),
        ("ssl.client.authentication", "ssl.client.auth"),
        ("listener.name.internal.ssl.need.client.auth", "ssl.client.auth"),
        ("http.token", "http.auth.token"),
        ("remote.wal.store.url", "remote.wal.storage.url"),
        ("remote.log.wal.storage.url", "remote.log.storage.url"),
        ("remote.log.storage.enable", "remote.log.storage.system.enable"),
    ] {
        let (severity, message) = only_problem(name, "1");
        assert!(severity == Error && message.contains(&format!("`{intended}")), "{name}: {message}");
    }
}

#[test]
fn tables_list_only_existing_keys() {
    for entry in unknown_keys::PROTECTED_KEYS.iter().chain(unknown_keys::ENABLING_KEYS) {
        assert!(unknown_keys::known_keys().any(|key| unknown_keys::matches_entry(key, entry)), "{entry}");
    }
    for (name, ..) in bounds::KAFKA_RANGES {
        assert!(find_key(BROKER_KEYS, name).is_some(), "{name}");
    }
}

#[test]
fn setting_that_cannot_be_honoured_safely_is_an_error() {
    for (name, value) in [
        ("authorizer.class.name", "kafka.security.authorizer.AclAuthorizer"),
        ("delegation.token.secret.key", "key"),
        ("create.topic.policy.class.name", "com.example.Policy"),
        ("listener.name.plaintext.principal.builder.class", "com.example.Builder"),
        ("max.connections.per.ip", "0"),
        ("max.connections.per.ip.overrides", "10.0.0.1:50, db.example.com:0"),
    ] {
        assert_eq!(only_problem(name, value).0, Error, "{name}");
    }
    assert_eq!(only_problem("leader.replication.throttled.rate", "100").0, Warning);
    assert_eq!(only_problem("replica.selector.class", "com.example.Selector").0, Warning);
}

#[test]
fn both_ends_of_kafkas_ranges_are_accepted() {
    for (name, min, max) in bounds::KAFKA_RANGES {
        for value in [min, max] {
            let (config, problems) = check(&[(name, &value.to_string())]);
            assert!(config.is_some(), "{name}={value}: {problems:?}");
        }
    }
    let (config, problems) = check(&[("max.connections", "2147483647"), ("log.retention.hours", "-5")]);
    let ConfigType::Integer { max, .. } = find_key(BROKER_KEYS, "max.connections").unwrap().config_type else {
        panic!()
    };
    let config = config.unwrap();
    assert_eq!((config.max_connections, config.topic_defaults.retention), (max.try_into().unwrap(), None));
    assert_eq!(problems.iter().filter(|problem| problem.severity == Warning).count(), 1);
    assert_eq!(only_problem("max.connections", "2147483648").0, Error);
    assert_eq!(check(&[("broker.heartbeat.interval.ms", "6000")]).0.unwrap().heartbeat_interval.as_millis(), 4500);
}

#[test]
fn broker_id_is_another_name_of_node_id() {
    assert_eq!(check(&[("broker.id", "1")]).1, []);
    assert_eq!(only_problem("broker.id", "2").0, Error);
    let properties = configs(&[("broker.id", "7"), BROKER[2]]);
    let mut problems = Vec::new();
    let config = check_config(HostResources::REFERENCE, &properties, &BTreeSet::new(), &mut problems).unwrap();
    assert_eq!((config.node_id.get(), config.log_dirs), (7, vec!["/tmp/kafka-logs".into()]));
    assert!(matches!(&problems[..], [ConfigProblem { severity: Warning, message, .. }] if message.contains("/tmp")));
}

#[test]
fn all_errors_are_reported_once() {
    let (config, problems) = check(&[
        ("process.roles", "broker,controller"),
        ("node.id", "three"),
        ("listeners", "PLAINTEXT://:9092,CONTROLLER://:9092"),
        ("listener.security.protocol.map", "PLAINTEXT:TLS,CONTROLLER:SSL"),
        ("listener.name.controller.ssl.client.auth", "required"),
        ("min.insync.replica", "2"),
        ("num.partitions", "0"),
        ("remote.log.wal.storage.system.enable", "true"),
        ("remote.log.storage.system.enable", "true"),
        ("remote.log.storage.url", "ftp://bucket"),
    ]);
    let mut keys: Vec<_> = problems.iter().map(|problem| problem.key.as_deref().unwrap()).collect();
    keys.sort_unstable();
    let expected = "listener.security.protocol.map listeners min.insync.replica node.id num.partitions \
                    remote.log.storage.url remote.wal.storage.url";
    assert_eq!((config.is_none(), keys.join(" ").as_str()), (true, expected));
}

#[test]
fn key_of_the_other_role_says_where_it_belongs() {
    let pairs = [("remote.wal.object.allow.untiered", "true"), ("shards", "2"), ("log.retention.hours", "1")];
    let messages = |role: &[(&str, &str)]| -> Vec<String> {
        check(&[role, &pairs].concat()).1.into_iter().map(|problem| problem.message).collect()
    };
    assert_eq!(
        messages(&[]),
        [
            "config key `remote.wal.object.allow.untiered` has no effect on a broker; set it on the controllers",
            "the controllers also read `log.retention.hours`; give them the same values",
        ]
    );
    assert_eq!(messages(&CONTROLLER)[0], "config key `shards` has no effect on a controller; set it on the brokers");
    let inherited = [("num.partitions", "3"), ("default.replication.factor", "3")];
    assert_eq!(messages(&[&CONTROLLER[..], &inherited].concat()), messages(&CONTROLLER));
    let both = [("process.roles", "broker,controller"), ("listeners", "PLAINTEXT://:9092,CONTROLLER://:9093")];
    assert_eq!(messages(&[&CONTROLLER[..], &both].concat()), [""; 0]);
}
