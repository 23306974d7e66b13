use std::sync::Arc;
use std::time::Duration;

use sakia_metadata::Image;
use sakia_metadata::scram::ScramMechanism;
use sakia_security::Secret;
use sakia_security::config::{ClientAuth, SaslClientConfig, SecurityProtocol, StoreSource};

use super::*;
use crate::broker::tests::configs;
use crate::{ConfigDescriber, DynamicBrokerConfig, DynamicScope, HostResources, ValueType, check_config};

type Pairs<'a> = &'a [(&'a str, &'a str)];

const PLAIN_JAAS: &str = "listener.name.sasl_ssl.plain.sasl.jaas.config";
const KEYSTORE: &str = "listener.name.sasl_ssl.ssl.keystore.location";

/// A broker with SASL_SSL for clients and brokers, and with mutual TLS to its controller. Each secret is `hunter2`.
const SECURED: Pairs<'static> = &[
    ("process.roles", "broker,controller"),
    ("node.id", "1"),
    ("log.dirs", "/data"),
    ("controller.quorum.voters", "1@b:9093"),
    ("listeners", "SASL_SSL://b:9092,CONTROLLER://b:9093"),
    ("listener.security.protocol.map", "SASL_SSL:SASL_SSL,CONTROLLER:SSL,OTHER:SSL"),
    ("security.inter.broker.protocol", "SASL_SSL"),
    ("ssl.keystore.location", "/all.p12"),
    ("ssl.keystore.password", "hunter2"),
    ("ssl.truststore.location", "/ca.pem"),
    ("ssl.client.auth", "required"),
    ("sasl.enabled.mechanisms", "PLAIN, SCRAM-SHA-512,OAUTHBEARER"),
    ("sasl.mechanism.inter.broker.protocol", "PLAIN"),
    (
        PLAIN_JAAS,
        "org.apache.kafka.common.security.plain.PlainLoginModule required username=b password=hunter2 user_b=hunter2;",
    ),
    ("sasl.oauthbearer.jwks.endpoint.url", "https://idp/keys"),
    ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
    ("super.users", "User:b; User:CN=b,O=example;"),
    ("http.auth.token", "hunter2"),
];

/// Checks [`SECURED`] with changes, of which those in `provided` came from config providers.
fn check_with(changes: Pairs<'_>, provided: &[&str]) -> (Option<BrokerConfig>, Vec<ConfigProblem>) {
    let properties = configs(&[SECURED, changes].concat());
    let mut problems = Vec::new();
    let provided = provided.iter().map(|name| (*name).to_owned()).collect();
    let config = check_config(HostResources::REFERENCE, &properties, &provided, &mut problems);
    let output = format!("{config:?} {problems:?}");
    assert!(!output.contains("hunter2"), "{output}");
    (config, problems)
}

fn valid(changes: Pairs<'_>) -> BrokerConfig {
    let (config, problems) = check_with(changes, &[]);
    config.unwrap_or_else(|| panic!("{problems:?}"))
}

fn keys_with(severity: Severity, changes: Pairs<'_>) -> Vec<String> {
    let problems = check_with(changes, &[]).1.into_iter().filter(|problem| problem.severity == severity);
    problems.filter_map(|problem| problem.key).collect()
}

fn keystore_path(config: &BrokerConfig, listener: &str) -> String {
    let keystore = &config.security.listeners[listener].tls.as_ref().unwrap().keystore;
    let Some(StoreSource::File { path, .. }) = keystore else { panic!("{keystore:?}") };
    path.display().to_string()
}

#[test]
fn secured_node_has_settings_for_each_listener_and_each_kind_of_connection() {
    assert_eq!(check_with(&[], &[]).1, []);
    let security = valid(&[]).security;
    assert_eq!(security.listener_protocol("SASL_SSL"), SecurityProtocol::SaslTls);
    assert_eq!(security.controller.protocol(), SecurityProtocol::Tls);
    let credentials = SaslClientConfig::Plain { username: "b".into(), password: Secret::new("hunter2") };
    assert_eq!(security.inter_broker.sasl, Some(credentials));
    let sasl = security.listeners["SASL_SSL"].sasl.clone().unwrap();
    assert_eq!((sasl.plain.unwrap().len(), sasl.scram), (1, vec![ScramMechanism::Sha512]));
    assert_eq!(sasl.oauthbearer.unwrap().clock_skew, Duration::from_secs(30));
    assert!(security.authorizer.unwrap().super_users.contains(&Principal::user("CN=b,O=example")));
    assert!(security.http.tls.is_none() && security.http.token.is_some());
    assert!(valid(&[("http.ssl.keystore.location", "/http.pem")]).security.http.tls.is_some());
}

#[test]
fn most_specific_prefix_wins() {
    let config = valid(&[
        (KEYSTORE, "/own.p12"),
        ("connections.max.reauth.ms", "1"),
        ("listener.name.sasl_ssl.connections.max.reauth.ms", "2"),
        ("listener.name.sasl_ssl.plain.connections.max.reauth.ms", "3"),
        ("listener.name.sasl_ssl.oauthbearer.connections.max.reauth.ms", "0"),
    ]);
    assert_eq!(["SASL_SSL", "CONTROLLER"].map(|name| keystore_path(&config, name)), ["/own.p12", "/all.p12"]);
    let lifetimes = &config.security.listeners["SASL_SSL"].sasl.as_ref().unwrap().max_session_lifetimes;
    assert_eq!(format!("{lifetimes:?}"), r#"{"PLAIN": 3ms, "SCRAM-SHA-512": 2ms}"#);
}

#[test]
fn sasl_listener_asks_for_certificates_only_with_its_own_prefix() {
    let client_auth = |changes: Pairs<'_>| {
        let listeners = valid(changes).security.listeners;
        ["SASL_SSL", "CONTROLLER"].map(|name| listeners[name].tls.as_ref().unwrap().client_auth)
    };
    assert_eq!(client_auth(&[]), [ClientAuth::None, ClientAuth::Required]);
    assert_eq!(client_auth(&[("listener.name.sasl_ssl.ssl.client.auth", "requested")])[0], ClientAuth::Requested);
}

#[test]
fn jaas_file_applies_without_the_key_and_prefers_the_section_of_the_listener() {
    let section = |name: &str, user: &str| {
        let class = "org.apache.kafka.common.security.plain.PlainLoginModule";
        format!("{name} {{ a.B required; {class} required username=b password=hunter2 user_{user}=hunter2; }};")
    };
    let users = |file: &str, changes: Pairs<'_>| {
        let config = valid(&[changes, &[(crate::JAAS_FILE_KEY, file)]].concat());
        config.security.listeners["SASL_SSL"].sasl.clone().unwrap().plain.unwrap().into_keys().collect::<String>()
    };
    let general = section("KafkaServer", "general");
    let without_key = [(PLAIN_JAAS, "")];
    assert_eq!(users(&general, &[]), "b");
    assert_eq!(users(&general, &without_key), "general");
    assert_eq!(users(&format!("{general}{}", section("sasl_ssl.KafkaServer", "own")), &without_key), "own");
}

#[test]
fn incomplete_contradictory_or_unsupported_setting_is_an_error_about_its_key() {
    for change in [
        ("ssl.keystore.location", ""),
        ("ssl.keystore.type", "PKCS11"),
        ("ssl.truststore.location", ""),
        ("ssl.endpoint.identification.algorithm", "hunter2"),
        ("ssl.engine.factory.class", "com.example.DefaultSslEngineFactory"),
        ("listener.name.controller.ssl.client.auth", "yes"),
        ("sasl.enabled.mechanisms", "PLAIN,GSSAPI"),
        ("sasl.enabled.mechanisms", "PLAIN,scram-sha-256"),
        ("sasl.mechanism.inter.broker.protocol", "GSSAPI"),
        (PLAIN_JAAS, ""),
        (PLAIN_JAAS, "hunter2"),
        (PLAIN_JAAS, "com.example.Ldap required username=b password=hunter2 user_b=hunter2;"),
        (PLAIN_JAAS, "org.apache.kafka.common.security.plain.PlainLoginModule required user_b=hunter2;"),
        ("listener.name.sasl_ssl.plain.sasl.server.callback.handler.class", "com.example.Handler"),
        ("sasl.oauthbearer.jwks.endpoint.url", ""),
        ("sasl.oauthbearer.jwks.endpoint.url", "https://user:hunter2@idp/keys"),
        ("authorizer.class.name", "com.example.Authorizer"),
        ("super.users", "b"),
        ("super.users", "User:a, User:b"),
        ("http.auth.token", ""),
        ("listener.name.sasl.ssl.ssl.client.auth", "required"),
        ("listener.name.SASL_SSL.ssl.client.auth", "required"),
        ("listener.name.sasl_ssl.scram.sha.512.connections.max.reauth.ms", "1"),
    ] {
        assert_eq!(keys_with(Severity::Error, &[change]), [change.0], "{change:?}");
    }
    let disabled = ("sasl.enabled.mechanisms", "SCRAM-SHA-256");
    assert_eq!(
        keys_with(Severity::Error, &[disabled, ("http.ssl.key.password", "hunter2")]),
        ["sasl.mechanism.inter.broker.protocol", "http.ssl.keystore.location"]
    );
}

#[test]
fn key_that_nothing_reads_is_a_warning() {
    for name in ["listener.name.other.ssl.key.password", "sasl.jaas.config", "sasl.mechanism.controller.protocol"] {
        assert_eq!(keys_with(Severity::Warning, &[(name, "PLAIN")]), [name]);
    }
    let plaintext_controller = ("listener.security.protocol.map", "SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT");
    assert_eq!(keys_with(Severity::Warning, &[plaintext_controller]), ["ssl.client.auth", "super.users"]);
}

#[test]
fn client_auth_of_an_unknown_listener_is_an_error_if_a_listener_asks_for_no_certificates() {
    let unknown = ("listener.name.external.ssl.client.auth", "required");
    assert_eq!(keys_with(Severity::Error, &[unknown]), [unknown.0]);
    valid(&[unknown, ("listener.name.sasl_ssl.ssl.client.auth", "required")]);
    valid(&[(unknown.0, "none")]);
    valid(&[("listener.name.other.ssl.client.auth", "required")]);
}

#[test]
fn every_security_key_is_read() {
    let oauth = [
        ("listener.security.protocol.map", "SASL_SSL:SASL_SSL,CONTROLLER:SASL_SSL"),
        ("sasl.mechanism.controller.protocol", "OAUTHBEARER"),
    ];
    let keys_read = |changes: Pairs<'_>| {
        let (values, _) = ConfigValues::validate(&configs(&[SECURED, changes].concat())).unwrap();
        read(&valid(&[]), &values).unwrap().keys_read
    };
    let names = keys_read(&oauth);
    for key in BROKER_KEYS.iter().filter(|key| is_security_key(key.name)) {
        assert!(names.iter().any(|name| name.ends_with(key.name)), "{}", key.name);
    }
}

#[test]
fn secrets_and_provided_text_are_not_described_or_printed() {
    let changes = [
        ("remote.wal.storage.url", "s3://bucket/user@host"),
        ("remote.log.storage.url", "s3://bucket/tier"),
        ("rsm.config.aws.secret", "hunter2"),
        ("plugin.password", "hunter2"),
        ("MIIEvQIBADANBghunter2", ""),
        ("http.host", "provided"),
        ("num.partitions", "3"),
    ];
    let config = check_with(&changes, &["http.host", "num.partitions"]).0.unwrap();
    assert!(!format!("{:?}", config.properties).contains("provided"));
    let entries = ConfigDescriber::new(&config).broker();
    assert!(!format!("{entries:?}").contains("hunter2"));
    let entry = |name: &str| entries.iter().find(|entry| entry.name == name).expect(name);
    for name in [PLAIN_JAAS, "ssl.keystore.password", "ssl.key.password", "remote.wal.storage.url", "http.host"] {
        assert!(entry(name).is_sensitive && entry(name).value.is_none(), "{name}");
    }
    assert_eq!(entry(PLAIN_JAAS).value_type, ValueType::Password);
    assert!(entry("remote.log.storage.url").value.is_some() && entry("num.partitions").value.is_some());
    assert!(check_with(&[("remote.wal.storage.url", "s3://bucket/unused?secret-key=hunter2")], &[]).0.is_none());
    assert!(check_with(&[("num.partitions", "hunter2")], &["num.partitions"]).0.is_none());
}

#[test]
fn store_of_one_listener_can_be_changed_dynamically() {
    let config = DynamicBrokerConfig::new(Arc::new(valid(&[])));
    let scope = DynamicScope::Node(config.current().node_id);
    for change in [("ssl.keystore.location", "/new.p12"), (KEYSTORE, ""), (PLAIN_JAAS, "hunter2")] {
        assert!(config.validate(scope, configs(&[change])).is_err(), "{change:?}");
    }
    let mut image = Image::default();
    let values = configs(&[(KEYSTORE, "/new.p12"), ("listener.name.sasl_ssl.ssl.keystore.password", "hunter2")]);
    image.configs.insert(scope.resource(), values);
    assert_eq!(config.update(&image), Some(Vec::new()));
    let current = config.snapshot();
    assert_eq!(["SASL_SSL", "CONTROLLER"].map(|name| keystore_path(&current, name)), ["/new.p12", "/all.p12"]);
    assert_eq!(
        current.security.inter_broker.tls.as_ref().unwrap().keystore,
        current.security.listeners["SASL_SSL"].tls.as_ref().unwrap().keystore
    );
    assert!(!format!("{current:?} {:?}", ConfigDescriber::new(&current).broker()).contains("hunter2"));
}
