//! Signs the OAUTHBEARER tokens of Amazon MSK's IAM authentication.
//!
//! A token is a presigned URL (Signature Version 4) for the action `kafka-cluster:Connect`, in URL-safe Base64 without
//! padding. The broker verifies it, so the client never sends a request to that URL.

use std::env;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::default_provider::use_fips::use_fips_provider;
use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::meta::region::ProvideRegion;
use aws_config::profile::ProfileFileCredentialsProvider;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials;
use aws_sigv4::http_request::{SignableBody, SignableRequest, SignatureLocation, SigningSettings, sign};
use aws_sigv4::sign::v4::SigningParams;
use aws_types::region::Region;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;

use super::credentials::no_credentials_message;
use super::http;
use super::signer::USER_AGENT;
use crate::classify::error_chain;
use crate::credentials::LOAD_TIMEOUT;
use crate::https::{self, TrustStore};

/// The same as in AWS's own signers.
const TOKEN_LIFETIME: Duration = Duration::from_mins(15);

/// How long a token is used for new connections. Credentials providers renew their credentials several minutes ahead.
const TOKEN_REUSE: Duration = Duration::from_mins(1);

/// How long a failure is returned again, so that connections do not each wait for an unresponsive credentials provider.
const FAILURE_REUSE: Duration = Duration::from_secs(5);

const QUERY_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The reason why there is no token.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MskError {
    #[error("the address of the MSK cluster names no region; set AWS_REGION")]
    NoRegion,
    #[error("{0}")]
    Credentials(String),
    #[error("timed out loading the AWS credentials for MSK")]
    TimedOut,
    #[error("failed to sign the token for MSK: {0}")]
    Signing(String),
    #[error("failed to start the AWS client: {0}")]
    Runtime(String),
}

/// The source of tokens for one MSK cluster.
pub struct MskSigner {
    region: Option<Region>,
    profile: Option<String>,
    /// The latest result, and until when it is used.
    cached: Mutex<Option<(Result<String, MskError>, Instant)>>,
}

impl MskSigner {
    /// Creates a signer without loading anything. The region is that in the brokers' `hosts`, or else
    /// `AWS_REGION`. The credentials are those of `profile`, or else those of the SDK's default chain.
    pub fn new<'a>(hosts: impl IntoIterator<Item = &'a str>, profile: Option<String>) -> Self {
        let region = hosts.into_iter().find_map(region_of).map(|name| Region::new(name.to_owned()));
        Self { region, profile, cached: Mutex::new(None) }
    }

    /// Returns a token. This method blocks, and concurrent calls share one load of the credentials.
    ///
    /// # Errors
    /// Fails if the region is unknown, or if no credentials can be loaded within a minute.
    pub fn token(&self) -> Result<String, MskError> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((result, _)) = cached.as_ref().filter(|(_, until)| Instant::now() < *until) {
            return result.clone();
        }
        let result = self.new_token();
        let reuse = if result.is_ok() { TOKEN_REUSE } else { FAILURE_REUSE };
        *cached = Some((result.clone(), Instant::now() + reuse));
        result
    }

    fn new_token(&self) -> Result<String, MskError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| MskError::Runtime(error.to_string()))?;
        let loaded = runtime.block_on(async { timeout(LOAD_TIMEOUT, Box::pin(self.load())).await });
        let (region, credentials) = loaded.map_err(|_| MskError::TimedOut)??;
        Ok(URL_SAFE_NO_PAD.encode(presign(region.as_ref(), credentials, SystemTime::now())?))
    }

    async fn load(&self) -> Result<(Region, Credentials), MskError> {
        let ca_bundle = env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()).map(PathBuf::from);
        let http = http::sdk_client(https::client(LOAD_TIMEOUT, TrustStore::bundle_or_system(ca_bundle)));
        let config = ProviderConfig::without_region().with_http_client(http);
        let region = match &self.region {
            Some(region) => region.clone(),
            None => EnvironmentVariableRegionProvider::new().region().await.ok_or(MskError::NoRegion)?,
        };
        let uses_fips = use_fips_provider(&config).await;
        let config = config.with_region(Some(region.clone())).with_use_fips(uses_fips);
        let credentials = match &self.profile {
            // The default chain would prefer the variables to the profile.
            Some(profile) => {
                let provider = ProfileFileCredentialsProvider::builder().configure(&config).profile_name(profile);
                provider.build().provide_credentials().await
            }
            None => {
                let chain = DefaultCredentialsChain::builder().region(region.clone()).configure(config);
                chain.build().await.provide_credentials().await
            }
        };
        Ok((region, credentials.map_err(|error| MskError::Credentials(no_credentials_message("MSK", &error)))?))
    }
}

/// Returns the region in a name such as `b-1.orders.abc123.c2.kafka.eu-west-1.amazonaws.com`.
fn region_of(host: &str) -> Option<&str> {
    let (labels, _) = host.rsplit_once(".amazonaws.com")?;
    let (labels, region) = labels.rsplit_once('.')?;
    (labels.ends_with(".kafka") || labels.ends_with(".kafka-serverless")).then_some(region)
}

fn presign(region: &str, credentials: Credentials, now: SystemTime) -> Result<String, MskError> {
    let mut settings = SigningSettings::default();
    settings.signature_location = SignatureLocation::QueryParams;
    settings.expires_in = Some(TOKEN_LIFETIME);
    let identity = credentials.into();
    let params = SigningParams::builder().identity(&identity).region(region).name("kafka-cluster");
    let params = params.time(now).settings(settings).build().expect("all parameters are set").into();
    let mut url = format!("https://kafka.{region}.amazonaws.com/?Action=kafka-cluster%3AConnect");
    let request = SignableRequest::new("GET", &url, std::iter::empty(), SignableBody::Bytes(&[]));
    let signed = request.and_then(|request| sign(request, &params));
    let (signature, _) = signed.map_err(|error| MskError::Signing(error_chain(&error)))?.into_parts();
    // MSK expects a user agent, which is not signed.
    let parameters = signature.params().iter().map(|(name, value)| (*name, &**value));
    for (name, value) in parameters.chain([("User-Agent", USER_AGENT)]) {
        url.push_str(&format!("&{name}={}", utf8_percent_encode(value, QUERY_ESCAPES)));
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected parameters are the output of `aws-msk-iam-sasl-signer-python` 1.0.2 for the same inputs.
    #[test]
    fn url_has_the_same_parameters_as_that_of_the_signer_from_aws() {
        let credentials = Credentials::new("access", "secret", Some("a+b/c=".to_owned()), None, "test");
        let url =
            presign("eu-west-1", credentials, SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600)).unwrap();
        let query = url.strip_prefix("https://kafka.eu-west-1.amazonaws.com/?").unwrap();
        let mut parameters = Vec::from_iter(query.split('&'));
        parameters.sort_unstable();
        let expected = [
            "Action=kafka-cluster%3AConnect",
            concat!("User-Agent=sakia%2F", env!("CARGO_PKG_VERSION")),
            "X-Amz-Algorithm=AWS4-HMAC-SHA256",
            "X-Amz-Credential=access%2F20260101%2Feu-west-1%2Fkafka-cluster%2Faws4_request",
            "X-Amz-Date=20260101T000000Z",
            "X-Amz-Expires=900",
            "X-Amz-Security-Token=a%2Bb%2Fc%3D",
            "X-Amz-Signature=9d45b301bdbc59292608dfe0a92b6f1ddc023ca5de977ba5e3bbfd7c1f135b1b",
            "X-Amz-SignedHeaders=host",
        ];
        assert_eq!(parameters, expected);
    }

    #[test]
    fn region_comes_only_from_a_host_name_of_msk() {
        for (host, expected) in [
            ("b-1.kafka.abc123.c2.kafka.eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("boot-abc123.c1.kafka-serverless.us-east-2.amazonaws.com", Some("us-east-2")),
            ("b-1.orders.abc123.c2.kafka.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("ec2-10-0-0-1.compute-1.amazonaws.com", None),
            ("b-1.kafka.example.com", None),
        ] {
            assert_eq!(region_of(host), expected, "{host}");
        }
    }
}
