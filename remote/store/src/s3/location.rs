//! Completes an S3 URL with the `AWS_*` variables and the AWS profile, which `aws-config` reads.
//!
//! A parameter of the URL takes precedence. There is no default for where requests go: without a region or an endpoint
//! from any source, the store is not opened.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::imds::region::ImdsRegionProvider;
use aws_config::meta::region::ProvideRegion;
use aws_config::profile::ProfileFileRegionProvider;
use aws_config::provider_config::ProviderConfig;
use aws_config::retry::RetryConfig;
use aws_config::{BehaviorVersion, SdkConfig};
use aws_sdk_s3::config::SharedHttpClient;
use aws_types::os_shim_internal::{Env, Fs};
use aws_types::service_config::ServiceConfigKey;
use hyper::Uri;
use sakia_remote::url::S3Url;
use tokio::time::timeout;
use tracing::info;

use super::http;
use crate::classify::error_chain;
use crate::https::{self, TrustStore, proxy};

/// The region in signatures if only an endpoint is configured. S3-compatible stores expect this one by default.
const DEFAULT_SIGNING_REGION: &str = "us-east-1";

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
    #[error("AWS_USE_FIPS_ENDPOINT must be true or false")]
    InvalidFipsVariable,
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
        if url.endpoint.is_none() {
            check_profile().await?;
        }
        // The default chain would also ask the instance metadata service, which takes seconds to fail outside EC2.
        let variable_region = ProvideRegion::region(&EnvironmentVariableRegionProvider::new()).await;
        let profile_region = ProvideRegion::region(&ProfileFileRegionProvider::new()).await;
        // Without a region, the loader would ask that service too. The placeholder affects none of the other settings.
        let http = http::sdk_client(https::client(METADATA_TIMEOUT, TrustStore::system()));
        let loader = aws_config::defaults(BehaviorVersion::latest())
            .http_client(http.clone())
            .region(DEFAULT_SIGNING_REGION)
            .no_credentials()
            .retry_config(RetryConfig::disabled());
        let config = Box::pin(loader.load()).await;
        let mut settings = Self {
            region: variable_region.iter().chain(&profile_region).map(ToString::to_string).find(|it| !it.is_empty()),
            endpoint: s3_setting(&config, "AWS_ENDPOINT_URL", "endpoint_url")
                .or_else(|| config.endpoint_url().map(ToOwned::to_owned)),
            uses_fips: config.use_fips().unwrap_or(false),
            uses_dual_stack: config.use_dual_stack().unwrap_or(false),
            ca_bundle: s3_setting(&config, "AWS_CA_BUNDLE", "ca_bundle").map(PathBuf::from),
        };
        if url.endpoint.is_none() && settings.endpoint.is_none() {
            check_variables()?;
        }
        if [&url.region, &url.endpoint, &settings.region, &settings.endpoint].iter().all(|it| it.is_none()) {
            settings.region = Box::pin(instance_region(http)).await;
        }
        Ok(settings)
    }
}

/// Fails if a variable that the SDK ignores was meant to keep requests away from the default endpoint of AWS.
fn check_variables() -> Result<(), LocationError> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    // Other clients read these names.
    for (found, expected) in [
        ("AWS_ENDPOINT", "AWS_ENDPOINT_URL"),
        ("AWS_S3_ENDPOINT", "AWS_ENDPOINT_URL"),
        ("AWS_DEFAULT_PROFILE", "AWS_PROFILE"),
    ] {
        if variable(found).is_some() && variable(expected).is_none() {
            return Err(LocationError::IgnoredVariable { found, expected });
        }
    }
    match variable("AWS_USE_FIPS_ENDPOINT") {
        Some(value) if value.to_ascii_lowercase().parse::<bool>().is_err() => Err(LocationError::InvalidFipsVariable),
        _ => Ok(()),
    }
}

/// Fails if the profile is unusable. The SDK would continue without it, and so without its endpoint.
async fn check_profile() -> Result<(), LocationError> {
    if let Some(path) = std::env::var_os("AWS_CONFIG_FILE")
        && let Err(error) = std::fs::File::open(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(LocationError::InvalidProfile(format!("cannot open AWS_CONFIG_FILE: {error}")));
    }
    #[expect(clippy::default_trait_access, reason = "aws-config exports the type only under a deprecated name")]
    let files = Default::default();
    let profiles = aws_config::profile::load(&Fs::real(), &Env::real(), &files, None).await;
    let profiles = profiles.map_err(|error| LocationError::InvalidProfile(error_chain(&error)))?;
    match profiles.selected_profile() {
        "default" | "" => Ok(()),
        name if profiles.get_profile(name).is_some() => Ok(()),
        name => Err(LocationError::MissingProfile(name.to_owned())),
    }
}

/// Returns a setting from the environment or else from the profile. In each, a value for S3 overrides the general one.
fn s3_setting(config: &SdkConfig, variable: &str, profile_key: &str) -> Option<String> {
    let load = |variable| {
        let key = ServiceConfigKey::builder().service_id("S3").env(variable).profile(profile_key).build();
        config.service_config()?.load_config(key.expect("all fields are set"))
    };
    let value = load(variable)?;
    // Deployment templates leave variables empty, which must not hide the profile.
    if value.is_empty() { load("SAKIA_NO_SUCH_VARIABLE").filter(|value| !value.is_empty()) } else { Some(value) }
}

async fn instance_region(http: SharedHttpClient) -> Option<String> {
    let config = ProviderConfig::without_region().with_http_client(http);
    let provider = ImdsRegionProvider::builder().configure(&config).build();
    let region = timeout(METADATA_TIMEOUT, provider.region()).await.ok()??;
    Some(region.to_string())
}
