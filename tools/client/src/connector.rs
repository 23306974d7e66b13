//! The settings that all connections to one cluster share: TLS, SASL and the client id.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use sakia_security::config::ClientSecurityConfig;

use crate::scraper::Scraper;
use crate::{BrokerAddress, Client, ClientError, SaslCredentials, TokenSupplier, tls};

/// The default timeout for connecting and for each response.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

const DEFAULT_CLIENT_ID: &str = "sakia-tool";

/// Opens connections to the nodes of a cluster. It is cheap to clone, and the default is plaintext.
#[derive(Clone, Default)]
pub struct Connector {
    tls: Option<Arc<rustls::ClientConfig>>,
    sasl: Option<Arc<SaslCredentials>>,
    scraper: Arc<Scraper>,
    client_id: Option<Arc<str>>,
    pub(crate) is_quiet: bool,
}

impl Connector {
    /// Creates a connector from Kafka's client properties, and reads the keystore and the truststore that they name.
    /// It uses `client.id`, `security.protocol`, the `ssl.` and `sasl.` keys, and the `http.` keys of [`Scraper`].
    ///
    /// # Errors
    /// [`ClientError::InvalidArgument`] if the properties are incomplete or a store is unusable.
    pub fn from_properties(properties: &BTreeMap<String, String>) -> Result<Self, ClientError> {
        let config = ClientSecurityConfig::from_properties(properties).map_err(ClientError::invalid_properties)?;
        Ok(Self {
            tls: config.tls.as_ref().map(tls::load).transpose()?,
            sasl: config.sasl.map(|config| Arc::new(SaslCredentials::new(config))),
            scraper: Arc::new(Scraper::new(properties)),
            client_id: properties.get("client.id").map(|id| id.trim().into()),
            is_quiet: false,
        })
    }

    /// Supplies the tokens if the properties select MSK's IAM authentication, which needs the AWS SDK. `new_signer`
    /// receives the name of the AWS profile, if they have one.
    pub fn with_msk_signer(mut self, new_signer: impl FnOnce(Option<String>) -> TokenSupplier) -> Self {
        if let Some(credentials) = self.sasl.as_ref().and_then(|sasl| sasl.with_msk_signer(new_signer)) {
            self.sasl = Some(Arc::new(credentials));
        }
        self
    }

    /// Returns a connector that uses `client_id`, unless the properties have set one.
    pub fn with_default_client_id(&self, client_id: &str) -> Self {
        Self { client_id: self.client_id.clone().or_else(|| Some(client_id.into())), ..self.clone() }
    }

    /// Returns a connector that uses `client_id`, whatever the properties have set.
    pub fn with_client_id(&self, client_id: &str) -> Self {
        Self { client_id: Some(client_id.into()), ..self.clone() }
    }

    /// Returns a connector whose clients print no message while they wait for a slow response.
    pub fn quiet(&self) -> Self {
        Self { is_quiet: true, ..self.clone() }
    }

    /// Returns the `client.id` of requests. The default is `sakia-tool`.
    pub fn client_id(&self) -> &str {
        self.client_id.as_deref().unwrap_or(DEFAULT_CLIENT_ID)
    }

    /// Returns the credentials if the security protocol uses SASL.
    pub fn sasl(&self) -> Option<&Arc<SaslCredentials>> {
        self.sasl.as_ref()
    }

    /// Returns the client for the HTTP listeners of the cluster.
    pub fn scraper(&self) -> &Scraper {
        &self.scraper
    }

    /// Starts a TLS session for a connection to `address`, if the security protocol uses TLS. It performs no I/O.
    ///
    /// # Errors
    /// [`ClientError::Security`] if the host is not a valid name for a certificate.
    pub fn tls_session(&self, address: &BrokerAddress) -> Result<Option<rustls::ClientConnection>, ClientError> {
        let session = self.tls.as_ref().map(|config| tls::start_session(config, address)).transpose();
        session.map_err(|error| ClientError::security(address, sakia_security::tls::describe_error(&error)))
    }

    /// Connects to a node and authenticates. Connecting and each response may take 15 seconds.
    ///
    /// # Errors
    /// Fails if the address is unreachable, the server does not speak the Kafka protocol, or authentication fails.
    pub fn connect(&self, address: &BrokerAddress) -> Result<Client, ClientError> {
        self.connect_with_timeout(address, REQUEST_TIMEOUT)
    }

    /// Connects like [`Self::connect`], with the given timeout for connecting and for each response.
    ///
    /// # Errors
    /// Fails if the address is unreachable, the server does not speak the Kafka protocol, or authentication fails.
    pub fn connect_with_timeout(&self, address: &BrokerAddress, timeout: Duration) -> Result<Client, ClientError> {
        let mut client = Client::open(self, address, timeout)?;
        client.authenticate()?;
        Ok(client)
    }

    /// Connects to the first of `addresses` that responds. A broker that has lost its cluster is the last choice.
    ///
    /// # Errors
    /// If none does, the error is the first failure of TLS or SASL, which the brokers usually have in common. Otherwise
    /// it lists the failure of each.
    pub fn connect_any(&self, addresses: &[BrokerAddress]) -> Result<Client, ClientError> {
        let mut errors = Vec::new();
        let mut cut_off = None;
        for address in addresses {
            let has_choice = addresses.len() > 1;
            match self.connect(address).and_then(|mut client| Ok((has_choice && client.is_cut_off()?, client))) {
                Ok((false, client)) => return Ok(client),
                Ok((true, client)) => cut_off = cut_off.or(Some(client)),
                Err(error) => errors.push(error),
            }
        }
        if let Some(client) = cut_off {
            return Ok(client);
        }
        if let Some(position) = errors.iter().position(|error| matches!(error, ClientError::Security { .. })) {
            return Err(errors.swap_remove(position));
        }
        let missing = || ClientError::InvalidArgument("--bootstrap-server must name at least one broker".to_owned());
        Err(ClientError::combine(errors).unwrap_or_else(missing))
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tls = self.tls.is_some();
        let sasl = self.sasl.is_some();
        f.debug_struct("Connector").field("tls", &tls).field("sasl", &sasl).finish_non_exhaustive()
    }
}

/// The addresses of some brokers of a cluster, and the means to connect to them.
#[derive(Clone, Debug, Default)]
pub struct Bootstrap {
    /// The brokers to try, in order.
    pub addresses: Vec<BrokerAddress>,
    /// The connector for these and all other nodes of the cluster.
    pub connector: Connector,
}

impl Bootstrap {
    /// Connects to the first broker that responds.
    ///
    /// # Errors
    /// Fails if no bootstrap address accepts a connection and the credentials. The error is the first failure of TLS or
    /// SASL if there is one, and otherwise lists the failure of each address.
    pub fn connect(&self) -> Result<Client, ClientError> {
        self.connector.connect_any(&self.addresses)
    }
}
