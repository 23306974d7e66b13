//! The certificates, users and client files of `sakia dev --secure`, which are kept in `secure/` in the data directory.
//!
//! Clients use SCRAM over TLS. The nodes use mutual TLS among themselves with one certificate, whose principal is a
//! super user. `sakia dev` connects with that certificate too, and creates the users at each start. No node's config
//! contains a password, and a directory that has run without `--secure` can be secured later.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, thread};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use sakia_cli::error::CliError;
use sakia_cli::private_file;
use sakia_cli::prompt::generate_password;
use sakia_cli::properties::{Properties, to_text};
use sakia_client::{Connector, Scraper};
use sakia_metadata::acl::{AclBinding, AclOperation, CLUSTER_NAME, PatternType, Permission, ResourceType, WILDCARD};
use sakia_metadata::scram::ScramMechanism;
use sakia_security::Secret;
use sakia_security::sasl::scram::MIN_ITERATIONS;

use super::POLL_INTERVAL;
use super::layout::{ClusterProcess, Layout, SECRET_KEY};

/// The super user.
pub(super) const ADMIN: &str = "admin";
/// The user who may write and read the topics that begin with [`APP_TOPIC_PREFIX`], in any consumer group.
pub(super) const APP: &str = "app";
pub(super) const APP_TOPIC_PREFIX: &str = "hello";
/// The user as whom the console samples its history. It may describe the cluster, and all topics and groups.
const CONSOLE: &str = "console";

pub(super) const CURL_FILE: &str = "curl.conf";
const CA_FILE: &str = "ca.pem";
/// The private key and the certificate of all nodes.
const NODE_FILE: &str = "node.pem";
const TOKEN_FILE: &str = "http.token";
pub(super) const BUCKET_KEY_FILE: &str = "bucket.key";

const NODE_NAME: &str = "sakia-dev-node";
const MECHANISM: ScramMechanism = ScramMechanism::Sha512;

/// The time limit for the brokers to learn of the users.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn path(layout: &Layout, file: &str) -> PathBuf {
    layout.secure_dir().join(file)
}

fn path_text(layout: &Layout, file: &str) -> String {
    path(layout, file).display().to_string()
}

fn to_properties<const N: usize>(pairs: [(&str, &str); N]) -> Properties {
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn truststore(layout: &Layout) -> Properties {
    to_properties([("ssl.truststore.type", "PEM"), ("ssl.truststore.location", &path_text(layout, CA_FILE))])
}

fn keystore(layout: &Layout) -> Properties {
    to_properties([("ssl.keystore.type", "PEM"), ("ssl.keystore.location", &path_text(layout, NODE_FILE))])
}

/// Returns the configs that secure a node, except for the token of its HTTP listener.
pub(super) fn node_properties(layout: &Layout, member: ClusterProcess) -> Properties {
    let mut properties = to_properties([
        ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
        ("super.users", &format!("User:CN={NODE_NAME};User:{ADMIN}")),
    ]);
    properties.extend(truststore(layout).into_iter().chain(keystore(layout)));
    properties.extend(keystore(layout).into_iter().map(|(key, value)| (format!("http.{key}"), value)));
    let public = layout.address(member);
    let internal = layout.internal_address(member);
    properties.extend(match member {
        ClusterProcess::Broker(_) => to_properties([
            ("listeners", &format!("CLIENT://{public},INTERNAL://{internal}")),
            ("listener.security.protocol.map", "CLIENT:SASL_SSL,INTERNAL:SSL,CONTROLLER:SSL"),
            ("inter.broker.listener.name", "INTERNAL"),
            ("listener.name.internal.ssl.client.auth", "required"),
            ("sasl.enabled.mechanisms", "SCRAM-SHA-256,SCRAM-SHA-512"),
        ]),
        _ => to_properties([
            ("listener.security.protocol.map", "CONTROLLER:SSL"),
            ("listener.name.controller.ssl.client.auth", "required"),
        ]),
    });
    properties
}

/// Returns the connector for [`Layout::internal_address`].
pub(super) fn node_connector(layout: &Layout) -> Result<Connector, CliError> {
    if !layout.is_secure {
        return Ok(Connector::default());
    }
    let mut properties = to_properties([("security.protocol", "SSL")]);
    properties.extend(truststore(layout).into_iter().chain(keystore(layout)));
    Ok(Connector::from_properties(&properties)?)
}

/// Returns the secret key of the bucket. Every record passes through the bucket, so a secured cluster has its own key.
pub(super) fn bucket_key(layout: &Layout) -> Result<Secret, CliError> {
    if layout.is_secure { keep_secret(layout, BUCKET_KEY_FILE) } else { Ok(Secret::new(SECRET_KEY)) }
}

pub(super) struct Credentials {
    passwords: [(&'static str, Secret); 2],
    console_password: Secret,
    pub(super) http_token: Secret,
}

impl Credentials {
    /// Reads the certificates and secrets of earlier runs or generates them, and writes the files for clients.
    pub(super) fn prepare(layout: &Layout) -> Result<Self, CliError> {
        if !(path(layout, CA_FILE).exists() && path(layout, NODE_FILE).exists()) {
            let (ca, node) = generate_certificates()
                .map_err(|error| CliError::failed(format!("cannot generate certificates: {error}")))?;
            private_file::write(&path(layout, CA_FILE), &ca)?;
            private_file::write(&path(layout, NODE_FILE), node.expose())?;
        }
        let password =
            |user: &'static str| Ok::<_, CliError>((user, keep_secret(layout, &format!("{user}.password"))?));
        let credentials = Self {
            passwords: [password(ADMIN)?, password(APP)?],
            console_password: password(CONSOLE)?.1,
            http_token: keep_secret(layout, TOKEN_FILE)?,
        };
        credentials.write_client_files(layout)?;
        Ok(credentials)
    }

    fn client_properties(&self, layout: &Layout, user: &str, password: &Secret) -> Properties {
        let module = "org.apache.kafka.common.security.scram.ScramLoginModule";
        let password = password.expose();
        let mut properties = to_properties([
            ("bootstrap.servers", &layout.bootstrap_servers()),
            ("security.protocol", "SASL_SSL"),
            ("sasl.mechanism", MECHANISM.name()),
            ("sasl.jaas.config", &format!("{module} required username=\"{user}\" password=\"{password}\";")),
        ]);
        properties.extend(truststore(layout));
        if user == ADMIN {
            properties.insert(Scraper::TOKEN_KEY.to_owned(), self.http_token.expose().to_owned());
        }
        properties
    }

    /// Returns the configs with which the console serves HTTPS and connects to the brokers.
    pub(super) fn console_properties(&self, layout: &Layout) -> Properties {
        let mut properties = self.client_properties(layout, CONSOLE, &self.console_password);
        properties.extend(keystore(layout).into_iter().map(|(key, value)| (format!("console.{key}"), value)));
        properties
    }

    /// Writes `USER.properties` for Java and `sakia`, `USER.kcat.conf` for librdkafka, and the options of curl.
    fn write_client_files(&self, layout: &Layout) -> Result<(), CliError> {
        let servers = layout.bootstrap_servers();
        let ca = path_text(layout, CA_FILE);
        for (user, password) in &self.passwords {
            let java = to_text(&self.client_properties(layout, user, password));
            private_file::write(&path(layout, &format!("{user}.properties")), &java)?;
            let librdkafka = format!(
                "bootstrap.servers={servers}\nsecurity.protocol=SASL_SSL\nssl.ca.location={ca}\nsasl.mechanism={}\n\
                 sasl.username={user}\nsasl.password={}\n",
                MECHANISM.name(),
                password.expose()
            );
            private_file::write(&path(layout, &format!("{user}.kcat.conf")), &librdkafka)?;
        }
        let ca = ca.replace('\\', "\\\\").replace('"', "\\\"");
        let token = self.http_token.expose();
        let curl = format!("cacert = \"{ca}\"\nheader = \"Authorization: Bearer {token}\"\n");
        private_file::write(&path(layout, CURL_FILE), &curl)
    }

    /// Creates the ACLs and the users, and waits until every broker accepts them. A broker applies the changes in
    /// order, so it then has the ACLs too.
    pub(super) fn create_users(&self, layout: &Layout) -> Result<(), CliError> {
        let mut client = node_connector(layout)?.connect(&layout.internal_address(ClusterProcess::Broker(1)))?;
        client.create_acls(&acls())?;
        let users = self.passwords.iter().map(|(user, password)| (*user, password));
        for (user, password) in users.chain([(CONSOLE, &self.console_password)]) {
            for mechanism in ScramMechanism::ALL {
                client.set_scram_password(user, mechanism, password, MIN_ITERATIONS)?;
            }
        }
        let connector = Connector::from_properties(&self.client_properties(layout, CONSOLE, &self.console_password))?;
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        for broker in ClusterProcess::BROKERS {
            while let Err(error) = connector.connect(&layout.address(broker)) {
                if Instant::now() > deadline {
                    return Err(error.into());
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

fn acls() -> [AclBinding; 7] {
    let acl = |user: &str, resource_type, name: &str, pattern_type, operation| AclBinding {
        resource_type,
        resource_name: name.to_owned(),
        pattern_type,
        principal: format!("User:{user}"),
        host: WILDCARD.to_owned(),
        operation,
        permission: Permission::Allow,
    };
    let app_topics = |operation| acl(APP, ResourceType::Topic, APP_TOPIC_PREFIX, PatternType::Prefixed, operation);
    let describe =
        |resource_type, name| acl(CONSOLE, resource_type, name, PatternType::Literal, AclOperation::Describe);
    [
        app_topics(AclOperation::Create),
        app_topics(AclOperation::Write),
        app_topics(AclOperation::Read),
        acl(APP, ResourceType::Group, WILDCARD, PatternType::Literal, AclOperation::Read),
        describe(ResourceType::Cluster, CLUSTER_NAME),
        describe(ResourceType::Topic, WILDCARD),
        describe(ResourceType::Group, WILDCARD),
    ]
}

/// Returns the secret in a file, which is generated if it does not exist.
fn keep_secret(layout: &Layout, file: &str) -> Result<Secret, CliError> {
    let path = path(layout, file);
    if let Some(text) = fs::read_to_string(&path).ok().filter(|text| !text.trim().is_empty()) {
        return Ok(Secret::new(text.trim()));
    }
    let secret = generate_password();
    private_file::write(&path, &format!("{}\n", secret.expose()))?;
    Ok(secret)
}

/// Returns the certificate of a new CA, and the key and the certificate of the nodes, in PEM. They do not expire. The
/// CA's key is discarded, so trusting the CA means trusting only that certificate.
fn generate_certificates() -> Result<(String, Secret), rcgen::Error> {
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(DnType::CommonName, "sakia-dev-ca");
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    let mut node = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()])?;
    node.distinguished_name.push(DnType::CommonName, NODE_NAME);
    node.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    node.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    Ok((ca.pem(), Secret::new(key.serialize_pem() + &node.signed_by(&key, &*ca)?.pem())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn files_are_private_and_survive_a_restart() {
        let data = std::env::temp_dir().join(format!("sakia-dev-secure-{}", std::process::id()));
        let layout = Layout { data, port_base: 9000, partitions: 1, is_secure: true, load_rate: None };
        let start = || {
            Credentials::prepare(&layout).unwrap();
            let files = fs::read_dir(layout.secure_dir()).unwrap().map(|entry| entry.unwrap().path());
            files.map(|file| (file.clone(), fs::read(file).unwrap())).collect::<std::collections::BTreeMap<_, _>>()
        };
        let first = start();
        assert_eq!((first.len(), &first), (11, &start()));
        assert!(first.keys().all(|file| fs::metadata(file).unwrap().permissions().mode() & 0o077 == 0));
        node_connector(&layout).unwrap();
        fs::remove_dir_all(&layout.data).unwrap();
    }
}
