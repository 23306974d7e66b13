//! The arguments that select a cluster and the credentials for it. Every command that connects to a node flattens
//! [`ConnectionArgs`], or [`ClientArgs`] if it has its own `--json`.
//!
//! The client properties come from one file: `--command-config`, `--profile`, the variable `SAKIA_PROFILE` or the
//! default profile, in this order. `-X` and `--bootstrap-server` override keys of that file.
//!
//! The variable `SAKIA_BOOTSTRAP_SERVER` supplies the addresses unless the command line does, directly or in a file
//! that it names.
//!
//! The last two sources of properties are implicit, so the user may have forgotten them. Their credentials are
//! therefore never sent to an address from the command line or from the variable that the profile does not list.

pub(crate) mod profile;
mod profile_store;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::Args;
use sakia_bench::cli::ClusterSelection;
use sakia_bench::error::BenchError;
use sakia_client::{Bootstrap, BrokerAddress, Client, Connector, PageUrl, Scraper};
use sakia_security::Secret;
use sakia_store::s3::MskSigner;

use self::profile_store::ProfileStore;
use crate::OutputArgs;
use crate::error::CliError;
use crate::properties::{self, Properties};

const HEADING: &str = "Connection";

const BOOTSTRAP_SERVERS: &str = "bootstrap.servers";

/// The variable that supplies `--bootstrap-server`.
const BOOTSTRAP_VARIABLE: &str = "SAKIA_BOOTSTRAP_SERVER";

/// The brokers of `sakia dev`.
const DEFAULT_BOOTSTRAP_SERVERS: &str = "127.0.0.1:9092,127.0.0.1:9192";

/// The client properties that the commands read. An entry that ends with a dot is a prefix.
const CLIENT_KEYS: [&str; 14] = [
    BOOTSTRAP_SERVERS,
    "client.id",
    "config.providers",
    "config.providers.",
    "console.",
    "enable.ssl.certificate.verification",
    Scraper::TOKEN_KEY,
    "http.ssl.",
    "sasl.",
    "schema.registry.basic.auth.user.info",
    "schema.registry.ssl.truststore.location",
    "schema.registry.url",
    "security.protocol",
    "ssl.",
];

/// The arguments of a command that connects to a cluster and prints text or JSON.
#[derive(Args)]
pub struct ConnectionArgs {
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    pub output: OutputArgs,
    /// Resolved once, so that all connections share the loaded stores and an OAUTHBEARER token.
    #[arg(skip)]
    bootstrap: OnceLock<Bootstrap>,
}

impl ConnectionArgs {
    /// Connects to the first broker that responds. Use [`Client::connect_to`] for the other brokers.
    pub(crate) fn connect(&self) -> Result<Client, CliError> {
        Ok(self.bootstrap()?.connect()?)
    }

    /// Returns the addresses and the connector.
    ///
    /// # Errors
    /// Fails if the client properties cannot be read or are invalid.
    pub fn bootstrap(&self) -> Result<&Bootstrap, CliError> {
        if let Some(bootstrap) = self.bootstrap.get() {
            return Ok(bootstrap);
        }
        let bootstrap = self.client.bootstrap(&[])?;
        Ok(self.bootstrap.get_or_init(|| bootstrap))
    }

    /// Returns the options with which another command reaches the same cluster. `-X` is left out, because its values
    /// may be secret.
    pub(crate) fn options(&self) -> Result<Vec<String>, CliError> {
        let addresses = Vec::from_iter(self.bootstrap()?.addresses.iter().map(BrokerAddress::to_string));
        let mut options = vec!["-b".to_owned(), addresses.join(",")];
        options.extend(self.client.command_config.iter().map(|path| format!("--command-config={}", path.display())));
        options.extend(self.client.profile.iter().map(|name| format!("--profile={name}")));
        Ok(options)
    }

    /// Returns whether the command line has a connection argument, or the variable has an address.
    pub(crate) fn is_given(&self) -> bool {
        let has_file = self.client.command_config.is_some() || self.client.profile.is_some();
        let has_address = !self.client.bootstrap_server.is_empty() || bootstrap_variable().is_some();
        has_file || has_address || !self.client.command_property.is_empty()
    }

    /// Returns the client properties from all sources, including their secrets.
    ///
    /// # Errors
    /// Fails if a file or a placeholder cannot be read.
    pub fn client_properties(&self) -> Result<Properties, CliError> {
        self.client.properties(&ProfileStore::from_environment(), bootstrap_variable(), &[])
    }

    /// Returns a connector whose scraper can read the `--metrics` URLs, or the URLs of the brokers if there are none.
    pub(crate) fn metrics_connector(&self, metrics_urls: &[String]) -> Result<Connector, CliError> {
        Ok(self.client.bootstrap(metrics_urls)?.connector)
    }
}

/// The arguments that select a cluster and the credentials for it.
#[derive(Args, Default)]
pub struct ClientArgs {
    /// Brokers to connect to, tried in order [default: $SAKIA_BOOTSTRAP_SERVER, the profile, or `sakia dev`]
    #[arg(short, long, value_name = "HOST:PORT,…", value_delimiter = ',', help_heading = HEADING)]
    bootstrap_server: Vec<BrokerAddress>,
    /// File with Kafka's client properties, such as security.protocol and sasl.jaas.config
    #[arg(long, value_name = "FILE", conflicts_with = "profile", help_heading = HEADING)]
    command_config: Option<PathBuf>,
    /// Saved client properties [default: $SAKIA_PROFILE, or the choice of `sakia profile use`]
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    profile: Option<String>,
    /// Set a client property; may be repeated. Other users of this machine can see arguments, so pass no secrets
    #[arg(short = 'X', long, value_name = "KEY=VALUE", help_heading = HEADING)]
    command_property: Vec<String>,
}

impl ClientArgs {
    /// Reads the properties and the stores that they name. `metrics_urls` are those from the command line.
    pub(crate) fn bootstrap(&self, metrics_urls: &[String]) -> Result<Bootstrap, CliError> {
        let properties = self.properties(&ProfileStore::from_environment(), bootstrap_variable(), metrics_urls)?;
        let addresses = addresses(properties.get(BOOTSTRAP_SERVERS).map_or(DEFAULT_BOOTSTRAP_SERVERS, String::as_str))?;
        new_bootstrap(addresses, &properties)
    }

    /// Returns the properties from all sources, with their placeholders resolved. `variable` is the value of
    /// [`BOOTSTRAP_VARIABLE`].
    fn properties(
        &self,
        profiles: &ProfileStore,
        variable: Option<String>,
        metrics_urls: &[String],
    ) -> Result<Properties, CliError> {
        let mut overrides = self.overrides()?;
        let file = self.explicit_file(profiles)?;
        let has_address = file.iter().chain([&overrides]).any(|source| source.contains_key(BOOTSTRAP_SERVERS));
        if let Some(servers) = variable
            && !has_address
        {
            parse_addresses(BOOTSTRAP_VARIABLE, &servers)?;
            overrides.insert(BOOTSTRAP_SERVERS.to_owned(), servers);
        }
        let file = match file {
            Some(properties) => properties,
            None => restrict(profiles.read_implicit()?, overrides.get(BOOTSTRAP_SERVERS), metrics_urls)?,
        };
        properties::resolve_placeholders(merge(file, overrides))
    }

    fn explicit_file(&self, profiles: &ProfileStore) -> Result<Option<Properties>, CliError> {
        let file = self.command_config.as_deref().map(properties::read_file);
        file.or_else(|| self.profile.as_deref().map(|name| profiles.read(name))).transpose()
    }

    fn overrides(&self) -> Result<Properties, CliError> {
        let mut overrides = Properties::new();
        for text in &self.command_property {
            let (key, value) = properties::key_value("-X", text)?;
            if !is_client_key(key.trim()) {
                let keys = CLIENT_KEYS.map(|key| if key.ends_with('.') { format!("{key}*") } else { key.to_owned() });
                return Err(CliError::invalid(format!("-X {key}: the supported properties are {}", keys.join(", "))));
            }
            overrides.insert(key.trim().to_owned(), value.trim().to_owned());
        }
        if !self.bootstrap_server.is_empty() {
            let servers: Vec<_> = self.bootstrap_server.iter().map(BrokerAddress::to_string).collect();
            overrides.insert(BOOTSTRAP_SERVERS.to_owned(), servers.join(","));
        }
        Ok(overrides)
    }
}

fn new_bootstrap(addresses: Vec<BrokerAddress>, properties: &Properties) -> Result<Bootstrap, CliError> {
    let connector = Connector::from_properties(properties)?.with_msk_signer(|profile| {
        let signer = MskSigner::new(addresses.iter().map(BrokerAddress::host), profile);
        Box::new(move || signer.token().map(Secret::new).map_err(|error| error.to_string()))
    });
    Ok(Bootstrap { addresses, connector })
}

/// Selects a second cluster from nothing but these arguments. The result has no addresses if they name none.
pub(crate) fn explicit_bootstrap(
    servers: &[BrokerAddress],
    file: Option<&Path>,
    profile: Option<&str>,
) -> Result<Bootstrap, CliError> {
    let args = ClientArgs {
        bootstrap_server: servers.to_vec(),
        command_config: file.map(Path::to_owned),
        profile: profile.map(str::to_owned),
        command_property: Vec::new(),
    };
    let file = args.explicit_file(&ProfileStore::from_environment())?.unwrap_or_default();
    let properties = properties::resolve_placeholders(merge(file, args.overrides()?))?;
    let addresses = addresses(properties.get(BOOTSTRAP_SERVERS).map_or("", String::as_str))?;
    new_bootstrap(addresses, &properties)
}

impl ClusterSelection for ClientArgs {
    fn resolve(&self, metrics_urls: &[String]) -> Result<Bootstrap, BenchError> {
        self.bootstrap(metrics_urls).map_err(|error| BenchError::invalid(error.to_string()))
    }

    fn resolve_named(cluster: &str) -> Result<Bootstrap, BenchError> {
        let selected = if cluster.contains('/') || cluster.ends_with(".properties") {
            explicit_bootstrap(&[], Some(Path::new(cluster)), None)
        } else if cluster.contains(':') {
            parse_addresses(cluster, cluster).and_then(|servers| explicit_bootstrap(&servers, None, None))
        } else {
            explicit_bootstrap(&[], None, Some(cluster))
        };
        match selected.map_err(|error| BenchError::invalid(error.to_string()))? {
            bootstrap if bootstrap.addresses.is_empty() => {
                Err(BenchError::invalid(format!("{cluster} does not set {BOOTSTRAP_SERVERS}")))
            }
            bootstrap => Ok(bootstrap),
        }
    }
}

/// Applies `overrides` to the properties of a file, and removes the keys that no command reads.
fn merge(mut file: Properties, overrides: Properties) -> Properties {
    // The credentials in a JAAS configuration would take precedence over these keys.
    if overrides.contains_key("sasl.username") || overrides.contains_key("sasl.password") {
        file.remove("sasl.jaas.config");
    }
    // The credentials for one schema registry must not be sent to another.
    if overrides.get("schema.registry.url").is_some_and(|url| file.get("schema.registry.url") != Some(url)) {
        file.remove("schema.registry.basic.auth.user.info");
    }
    file.into_iter().chain(overrides).filter(|(key, _)| is_client_key(key)).collect()
}

fn is_client_key(key: &str) -> bool {
    CLIENT_KEYS.iter().any(|known| key == *known || known.ends_with('.') && key.starts_with(known))
}

fn bootstrap_variable() -> Option<String> {
    std::env::var(BOOTSTRAP_VARIABLE).ok().filter(|servers| !servers.trim().is_empty())
}

/// Parses `bootstrap.servers`.
fn addresses(list: &str) -> Result<Vec<BrokerAddress>, CliError> {
    parse_addresses(BOOTSTRAP_SERVERS, list)
}

/// Parses the addresses in `origin`. As in Kafka, an entry may begin with a protocol, which has no effect.
fn parse_addresses(origin: &str, list: &str) -> Result<Vec<BrokerAddress>, CliError> {
    let entries = list.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    let parsed = entries.map(|entry| entry.split_once("://").map_or(entry, |(_, address)| address).parse());
    parsed.collect::<Result<_, _>>().map_err(|error| CliError::invalid(format!("{origin}: {error}")))
}

/// Removes those parts of an implicit profile that would reach `servers` or `metrics_urls` outside its cluster.
fn restrict(
    mut profile: Properties,
    servers: Option<&String>,
    metrics_urls: &[String],
) -> Result<Properties, CliError> {
    let mut public = profile.clone();
    public.retain(|key, _| key == BOOTSTRAP_SERVERS || key.starts_with("config.providers"));
    // A broken profile must not affect the commands for other clusters.
    let own = properties::resolve_placeholders(public)
        .and_then(|public| addresses(public.get(BOOTSTRAP_SERVERS).map_or(DEFAULT_BOOTSTRAP_SERVERS, String::as_str)));
    let own = own.unwrap_or_default();
    if !addresses(servers.map_or("", String::as_str))?.iter().all(|address| own.contains(address)) {
        return Ok(Properties::new());
    }
    let is_own =
        |url: &String| PageUrl::parse(url).is_ok_and(|url| own.iter().any(|own| own.host() == url.address.host()));
    if !metrics_urls.iter().all(is_own) {
        profile.remove(Scraper::TOKEN_KEY);
    }
    Ok(profile)
}

#[cfg(test)]
mod tests;
