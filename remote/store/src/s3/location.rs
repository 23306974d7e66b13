//! Completes an S3 URL with the `AWS_*` variables and the AWS profile, which `aws-config` reads.
//!
//! A parameter of the URL takes precedence. An empty variable counts as unset, because deployment templates leave
//! variables empty. There is no default for where requests go: without a region or an endpoint
//! from any source, the store is not opened.

use std::collections::HashMap;
use std::io;
use std::iter::successors;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_config::imds::region::ImdsRegionProvider;
use aws_config::profile::ProfileSet;
use aws_config::provider_config::ProviderConfig;
use aws_runtime::env_config::EnvConfigValue;
use aws_types::os_shim_internal::{Env, Fs};
use hyper::Uri;
use sakia_remote::url::S3Url;
use tokio::time::timeout;
use tracing::{info, warn};

use super::http;
use crate::classify::error_chain;
use crate::https::{self, TrustStore, proxy};

/// The region in signatures if only an endpoint is configured. S3-compatible stores expect this one by default.
const DEFAULT_SIGNING_REGION: &str = "us-east-1";

const DEFAULT_PROFILE: &str = "default";

/// How long the instance metadata service may take to return the region.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the requests for a bucket go, and which certificates are trusted there.
#[derive(Clone, Debug)]
pub(super) struct BucketLocation {
    pub(super) bucket: String,
    pub(super) region: String,
    /// The base URL of the service, or `None` for that of AWS in the region.
    pub(super) endpoint: Option<String>,
    pub(super) is_path_style: bool,
    pub(super) uses_fips: bool,
    pub(super) uses_dual_stack: bool,
    pub(super) trust: Arc<TrustStore>,
}

/// The settings in the environment of the process and in its AWS profile.
#[derive(Default)]
pub(super) struct AwsSettings {
    region: Option<String>,
    endpoint: Option<String>,
    uses_fips: bool,
    uses_dual_stack: bool,
    ca_bundle: Option<PathBuf>,
}

/// The reason why the requests for a bucket have no certain destination.
#[derive(Debug, thiserror::Error)]
pub(super) enum LocationError {
    #[error(
        "the bucket's region is unknown; set `region` in the URL, AWS_REGION or the profile's region, or, for a store \
         outside AWS, `endpoint` in the URL or AWS_ENDPOINT_URL"
    )]
    NoRegion,
    #[error(
        "AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL or the profile's endpoint_url must be http://host:port or \
         https://host:port"
    )]
    InvalidEndpoint,
    #[error(
        "AWS_USE_FIPS_ENDPOINT or the profile's use_fips_endpoint cannot be combined with the endpoint {0}; remove one \
         of them"
    )]
    FipsWithEndpoint(String),
    #[error("failed to read the AWS profile, which may name the bucket's endpoint: {0}")]
    InvalidProfile(String),
    #[error("the AWS profile {0:?} does not exist; create it, or correct AWS_PROFILE")]
    MissingProfile(String),
    #[error("{found} is set, but would be ignored; set {expected} instead, or unset it")]
    IgnoredVariable { found: &'static str, expected: &'static str },
    #[error("{variable} or the profile's {profile_key} must be true or false")]
    InvalidSwitch { variable: &'static str, profile_key: &'static str },
}

impl BucketLocation {
    /// Reads the settings of the process and combines them with `url`.
    pub(super) fn load(url: &S3Url) -> io::Result<Self> {
        let load = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let settings = runtime.block_on(AwsSettings::load(url)).map_err(io::Error::other)?;
            Self::new(url, settings).map_err(io::Error::other)
        };
        // The caller's thread may belong to another runtime.
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, load)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    pub(super) fn new(url: &S3Url, settings: AwsSettings) -> Result<Self, LocationError> {
        let endpoint = url.endpoint.clone().or(settings.endpoint);
        let region = url.region.clone().or(settings.region);
        let region = match &endpoint {
            Some(_) => region.unwrap_or_else(|| DEFAULT_SIGNING_REGION.to_owned()),
            None => region.ok_or(LocationError::NoRegion)?,
        };
        if let Some(endpoint) = &endpoint {
            let uri = endpoint.parse::<Uri>().ok();
            let is_valid = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")) && !endpoint.contains('@');
            if url.endpoint.is_none() && !uri.as_ref().is_some_and(is_valid) {
                return Err(LocationError::InvalidEndpoint);
            }
            // The SDKs reject this too. The exception for this host keeps `sakia dev` and benchmarks working.
            if settings.uses_fips && !uri.as_ref().is_some_and(proxy::is_loopback) {
                return Err(LocationError::FipsWithEndpoint(endpoint.clone()));
            }
            if url.endpoint.is_none() {
                info!(bucket = url.bucket, endpoint, "using the S3 endpoint of the environment or the AWS profile");
            }
        }
        Ok(Self {
            bucket: url.bucket.clone(),
            region,
            is_path_style: url.is_path_style.unwrap_or(endpoint.is_some()),
            uses_fips: settings.uses_fips && endpoint.is_none(),
            uses_dual_stack: settings.uses_dual_stack && endpoint.is_none(),
            endpoint,
            trust: TrustStore::bundle_or_system(settings.ca_bundle),
        })
    }
}

impl AwsSettings {
    async fn load(url: &S3Url) -> Result<Self, LocationError> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .filter(|(_, value)| !value.is_empty());
        let env = Env::from(variables.collect::<HashMap<_, _>>());
        let profiles = match load_profiles(&env).await {
            Ok(profiles) => profiles,
            // The profile cannot redirect the requests for this URL.
            Err(error) if url.endpoint.is_some() => {
                warn!(bucket = url.bucket, %error, "ignoring the settings of the AWS profile");
                ProfileSet::default()
            }
            Err(error) => return Err(error),
        };
        let sources = SettingSources { env, profiles };
        let ignores_endpoint =
            sources.is_on("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "ignore_configured_endpoint_urls")?;
        let mut settings = Self {
            region: sources.region(),
            endpoint: if ignores_endpoint { None } else { sources.get("AWS_ENDPOINT_URL", "endpoint_url") },
            uses_fips: sources.is_on("AWS_USE_FIPS_ENDPOINT", "use_fips_endpoint")?,
            uses_dual_stack: sources.is_on("AWS_USE_DUALSTACK_ENDPOINT", "use_dualstack_endpoint")?,
            ca_bundle: sources.get("AWS_CA_BUNDLE", "ca_bundle").map(PathBuf::from),
        };
        if url.endpoint.is_none() && settings.endpoint.is_none() {
            check_variables(&sources.env)?;
            // The instance metadata service comes last, because it takes seconds to fail outside EC2.
            if url.region.is_none() && settings.region.is_none() {
                settings.region = Box::pin(instance_region()).await;
            }
        }
        Ok(settings)
    }
}

/// The variables and the profile, in which settings are looked up in this order.
struct SettingSources {
    env: Env,
    profiles: ProfileSet,
}

impl SettingSources {
    /// Returns a setting. In each source, a value for S3 overrides the general one.
    fn get(&self, variable: &'static str, profile_key: &'static str) -> Option<String> {
        let setting = EnvConfigValue::new().env(variable).profile(profile_key).service_id("S3");
        let (value, _) = setting.load(&self.env, Some(&self.profiles))?;
        (!value.is_empty()).then(|| value.into_owned())
    }

    /// Returns a switch, which is off by default. The SDK would take an invalid value for "off".
    fn is_on(&self, variable: &'static str, profile_key: &'static str) -> Result<bool, LocationError> {
        let Some(value) = self.get(variable, profile_key) else { return Ok(false) };
        value.to_ascii_lowercase().parse().map_err(|_| LocationError::InvalidSwitch { variable, profile_key })
    }

    /// A profile without a region inherits that of its `source_profile`, as in the SDK, whose own provider would read
    /// the empty variables of the process.
    fn region(&self) -> Option<String> {
        if let Ok(region) = self.env.get("AWS_REGION").or_else(|_| self.env.get("AWS_DEFAULT_REGION")) {
            return Some(region);
        }
        let selected = self.profiles.get_profile(self.profiles.selected_profile());
        let chain = successors(selected, |profile| self.profiles.get_profile(profile.get("source_profile")?));
        // Profiles can refer to each other in a cycle.
        let region = chain.take(self.profiles.profiles().count()).find_map(|profile| profile.get("region"))?;
        (!region.is_empty()).then(|| region.to_owned())
    }
}

/// Fails if a variable that the SDK ignores was meant to keep requests away from the default endpoint of AWS.
fn check_variables(env: &Env) -> Result<(), LocationError> {
    // Other clients read these names.
    for (found, expected) in [
        ("AWS_ENDPOINT", "AWS_ENDPOINT_URL"),
        ("AWS_S3_ENDPOINT", "AWS_ENDPOINT_URL"),
        ("AWS_DEFAULT_PROFILE", "AWS_PROFILE"),
    ] {
        if env.get(found).is_ok_and(|value| value != DEFAULT_PROFILE) && env.get(expected).is_err() {
            return Err(LocationError::IgnoredVariable { found, expected });
        }
    }
    Ok(())
}

/// Fails if the selected profile is unusable. The SDK would continue without it, and so without its endpoint.
async fn load_profiles(env: &Env) -> Result<ProfileSet, LocationError> {
    let file = match env.get("AWS_CONFIG_FILE") {
        Ok(path) => Some(PathBuf::from(path)),
        // A service may be unable to look into its home directory at all.
        Err(_) => env.get("HOME").ok().map(|home| Path::new(&home).join(".aws/config")).filter(|path| path.exists()),
    };
    if let Some(file) = file
        && let Err(error) = sakia_io::user_file::read(&file)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(LocationError::InvalidProfile(format!("cannot read {}: {error}", file.display())));
    }
    #[expect(clippy::default_trait_access, reason = "aws-config exports the type only under a deprecated name")]
    let files = Default::default();
    let profiles = aws_config::profile::load(&Fs::real(), env, &files, None).await;
    let profiles = profiles.map_err(|error| LocationError::InvalidProfile(error_chain(&error)))?;
    let name = profiles.selected_profile();
    if name != DEFAULT_PROFILE && profiles.get_profile(name).is_none() {
        return Err(LocationError::MissingProfile(name.to_owned()));
    }
    Ok(profiles)
}

async fn instance_region() -> Option<String> {
    let http = http::sdk_client(https::client(METADATA_TIMEOUT, TrustStore::system()));
    let config = ProviderConfig::without_region().with_http_client(http);
    let provider = ImdsRegionProvider::builder().configure(&config).build();
    let region = timeout(METADATA_TIMEOUT, provider.region()).await.ok()??;
    Some(region.to_string())
}
