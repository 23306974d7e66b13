//! The security of the listener that the load generator uses. The controller's listener is always plaintext.

use std::collections::BTreeMap;
use std::path::Path;

use sakia_bench::error::BenchError;
use sakia_client::Connector;

use crate::process::write_file;

/// The user of the load generator with [`ClientSecurity::Sasl`].
pub(crate) const SASL_USER: &str = "load";

/// A second user, to whom no scenario grants anything.
pub(crate) const GUEST_USER: &str = "guest";

pub(crate) const SASL_PASSWORD: &str = "perf";

/// The files of [`ClientSecurity::Tls`] in a cluster's directory.
pub(super) const KEYSTORE_FILE: &str = "keystore.pem";
pub(super) const TRUSTSTORE_FILE: &str = "truststore.pem";

const PLAIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientSecurity {
    Plaintext,
    /// TLS with a self-signed certificate, also between brokers and to the bucket. The load generator offers only one
    /// cipher suite, so both products use it.
    Tls,
    /// PLAIN without TLS, which gives the client a principal and adds no cost per request.
    Sasl,
}

impl ClientSecurity {
    /// Returns the security protocol, which is also the name of the brokers' listener.
    pub(super) fn protocol(self) -> &'static str {
        match self {
            Self::Plaintext => "PLAINTEXT",
            Self::Tls => "SSL",
            Self::Sasl => "SASL_PLAINTEXT",
        }
    }

    /// Writes the credentials to `dir`. Returns the lines for each broker's config, and the connector for clients.
    pub(super) fn prepare(self, dir: &Path) -> Result<(String, Connector), BenchError> {
        let (broker, client) = match self {
            Self::Plaintext => return Ok((String::new(), Connector::default())),
            Self::Tls => {
                let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])
                    .map_err(|error| BenchError::with_context("failed to generate a certificate", error))?;
                let keystore = dir.join(KEYSTORE_FILE);
                let truststore = dir.join(TRUSTSTORE_FILE);
                write_file(&keystore, generated.signing_key.serialize_pem() + &generated.cert.pem())?;
                write_file(&truststore, generated.cert.pem())?;
                let trust = format!("ssl.truststore.type=PEM\nssl.truststore.location={}\n", truststore.display());
                let broker = format!("{trust}ssl.keystore.type=PEM\nssl.keystore.location={}\n", keystore.display());
                (broker, trust + "ssl.cipher.suites=TLS_AES_256_GCM_SHA384\n")
            }
            Self::Sasl => {
                let login = format!("{PLAIN_MODULE} username=\"{SASL_USER}\" password=\"{SASL_PASSWORD}\"");
                let broker = format!(
                    "sasl.enabled.mechanisms=PLAIN\nsasl.mechanism.inter.broker.protocol=PLAIN\n\
                     listener.name.sasl_plaintext.plain.sasl.jaas.config={login} \
                     user_{SASL_USER}=\"{SASL_PASSWORD}\" user_{GUEST_USER}=\"{SASL_PASSWORD}\";\n"
                );
                (broker, format!("sasl.mechanism=PLAIN\nsasl.jaas.config={login};\n"))
            }
        };
        let protocol = self.protocol();
        let pairs = client.lines().filter_map(|line| line.split_once('=')).chain([("security.protocol", protocol)]);
        let client: BTreeMap<_, _> = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let listeners = format!(
            "listener.security.protocol.map={protocol}:{protocol},CONTROLLER:PLAINTEXT\n\
             inter.broker.listener.name={protocol}\n"
        );
        Ok((listeners + &broker, Connector::from_properties(&client)?))
    }
}
