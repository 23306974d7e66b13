//! The keys of TLS, SASL and authorization. `sakia_security::config` reads them.

use sakia_security::config::JAAS_FILE_KEY;

use super::ConfigType::{Boolean, Class, List, OneOf, Password, String, Url};
use super::{ConfigKey, ConfigType, Effect, I32, I64, int, key, ms};

/// Declares a key of the whole process.
const fn node(name: &'static str, kind: ConfigType, default: &'static str, documentation: &'static str) -> ConfigKey {
    key(name, kind, default, Effect::Security, documentation).on_any_node()
}

/// Declares a key that can be set for each listener.
const fn listener(name: &'static str, kind: ConfigType, default: &'static str, text: &'static str) -> ConfigKey {
    node(name, kind, default, text).per_listener()
}

/// Declares a key of a keystore or truststore, which can be changed for a listener while the node runs.
const fn store(name: &'static str, kind: ConfigType, default: &'static str, text: &'static str) -> ConfigKey {
    listener(name, kind, default, text).per_broker()
}

const STORE_TYPE: &str = "`JKS`, `PKCS12` or `PEM`. The contents of the file decide.";
const BUILT_IN_CLASS: &str = "Only the names of Kafka's own classes for the supported mechanisms are accepted.";

pub(super) const SECURITY_KEYS: &[ConfigKey] = &[
    // TLS
    store(
        "ssl.keystore.location",
        String,
        "",
        "The file with the private key and the certificate chain of a TLS listener. The node also \
         presents this certificate when it connects to that listener of other nodes.",
    ),
    store("ssl.keystore.type", String, "JKS", STORE_TYPE),
    store("ssl.keystore.password", Password, "", "The password of a PKCS12 keystore."),
    store("ssl.key.password", Password, "", "The password of an encrypted private key."),
    store("ssl.keystore.key", Password, "", "The private key as PEM text, in place of `ssl.keystore.location`."),
    store("ssl.keystore.certificate.chain", Password, "", "The certificate chain of `ssl.keystore.key` as PEM text."),
    store(
        "ssl.truststore.location",
        String,
        "",
        "The file with the trusted certificates. Without a truststore, outgoing connections trust the \
         certificates of the operating system. `ssl.client.auth` requires a truststore.",
    ),
    store("ssl.truststore.type", String, "JKS", STORE_TYPE),
    store("ssl.truststore.password", Password, "", "The password of a PKCS12 truststore."),
    store(
        "ssl.truststore.certificates",
        Password,
        "",
        "The trusted certificates as PEM text, in place of `ssl.truststore.location`.",
    ),
    listener(
        "ssl.client.auth",
        OneOf(&["required", "requested", "none"]),
        "none",
        "Whether a listener asks for client certificates. As in Kafka, a `SASL_SSL` listener reads this key only with \
         its own prefix.",
    ),
    listener("ssl.enabled.protocols", List, "TLSv1.2,TLSv1.3", "The enabled versions of TLS."),
    listener("ssl.cipher.suites", List, "", "The enabled cipher suites, by their IANA names. The default is all."),
    listener(
        "ssl.endpoint.identification.algorithm",
        String,
        "https",
        "With `https`, a node verifies the host name in the certificates of other nodes. An empty value disables that.",
    ),
    listener(
        "ssl.principal.mapping.rules",
        String,
        "DEFAULT",
        "The rules that map the distinguished name of a client certificate to a user name.",
    ),
    listener("ssl.engine.factory.class", Class, "", "Only the name of Kafka's `DefaultSslEngineFactory` is accepted."),
    // SASL
    listener(
        "sasl.enabled.mechanisms",
        List,
        "GSSAPI",
        "The mechanisms of a SASL listener: `PLAIN`, `SCRAM-SHA-256`, `SCRAM-SHA-512` and `OAUTHBEARER`. Kafka's \
         default is not supported, so a SASL listener requires this key.",
    ),
    node(
        "sasl.mechanism.inter.broker.protocol",
        String,
        "GSSAPI",
        "The mechanism with which a broker authenticates to other brokers. Required if that listener uses SASL.",
    ),
    node(
        "sasl.mechanism.controller.protocol",
        String,
        "GSSAPI",
        "The mechanism with which a node authenticates to controllers. Required if that listener uses SASL.",
    ),
    listener(
        "sasl.jaas.config",
        Password,
        "",
        "The login module of one mechanism, which is read only as `listener.name.<listener>.<mechanism>.<key>`. Its \
         `user_<name>` options are the users of PLAIN, and `username` and `password` are the node's own credentials.",
    ),
    node(
        JAAS_FILE_KEY,
        Password,
        "",
        "The text of a JAAS file, whose section `<listener>.KafkaServer` or `KafkaServer` applies to the mechanisms \
         without `sasl.jaas.config`. The default is the file that `-Djava.security.auth.login.config` names in the \
         variable `KAFKA_OPTS`.",
    ),
    listener(
        "connections.max.reauth.ms",
        ms(i64::MIN, I64),
        "0",
        "The time after which a SASL client must authenticate again (KIP-368). 0 means never.",
    ),
    listener(
        "connection.failed.authentication.delay.ms",
        ms(0, I32),
        "100",
        "How long the response to a failed SASL authentication is delayed.",
    ),
    listener(
        "sasl.server.max.receive.size",
        int(1, I32),
        "524288",
        "The maximum size of a request during a SASL authentication, which limits the size of an OAuth token.",
    ),
    listener(
        "sasl.oauthbearer.jwks.endpoint.url",
        Url,
        "",
        "The `https`, `http` or `file` URL of the keys that sign OAUTHBEARER tokens. Required for that mechanism.",
    ),
    listener("sasl.oauthbearer.jwks.endpoint.refresh.ms", ms(1, I64), "3600000", "How often the keys are read again."),
    listener("sasl.oauthbearer.expected.audience", List, "", "The audiences of which a token must have one."),
    listener("sasl.oauthbearer.expected.issuer", String, "", "The issuer that a token must have."),
    listener("sasl.oauthbearer.sub.claim.name", String, "sub", "The claim of a token that holds the user name."),
    listener("sasl.oauthbearer.clock.skew.seconds", int(0, I32), "30", "The tolerance for the times in a token."),
    listener(
        "sasl.oauthbearer.token.endpoint.url",
        Url,
        "",
        "The URL from which a node gets its own token with the client credentials grant, or a `file` URL of the token.",
    ),
    listener("sasl.oauthbearer.client.credentials.client.id", String, "", "The node's ID at the token endpoint."),
    listener("sasl.oauthbearer.client.credentials.client.secret", Password, "", "The secret of that client ID."),
    listener("sasl.oauthbearer.scope", String, "", "The scope that the node requests from the token endpoint."),
    listener("sasl.oauthbearer.jwt.retriever.class", Class, JWT_RETRIEVER, BUILT_IN_CLASS),
    listener("sasl.oauthbearer.jwt.validator.class", Class, JWT_VALIDATOR, BUILT_IN_CLASS),
    listener("sasl.server.callback.handler.class", Class, "", BUILT_IN_CLASS),
    listener("sasl.client.callback.handler.class", Class, "", BUILT_IN_CLASS),
    listener("sasl.login.callback.handler.class", Class, "", BUILT_IN_CLASS),
    listener("sasl.login.class", Class, "", BUILT_IN_CLASS),
    // Authorization
    node(
        "authorizer.class.name",
        String,
        "",
        "`org.apache.kafka.metadata.authorizer.StandardAuthorizer` enables ACLs. Set it on all nodes.",
    ),
    node(
        "super.users",
        String,
        "",
        "The principals that may do everything, separated by semicolons. Include those of the brokers and controllers.",
    ),
    node("allow.everyone.if.no.acl.found", Boolean, "false", "Whether everybody may use a resource without any ACL."),
    // The HTTP listener
    node(
        "http.auth.token",
        Password,
        "",
        "The bearer token that `/metrics` requires. `http.port` serves HTTPS if any `ssl.` key is set with the \
         prefix `http.`, such as `http.ssl.keystore.location`.",
    ),
];

const JWT_RETRIEVER: &str = "org.apache.kafka.common.security.oauthbearer.DefaultJwtRetriever";
const JWT_VALIDATOR: &str = "org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator";
