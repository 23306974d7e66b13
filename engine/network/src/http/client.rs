//! Blocking HTTP requests to identity providers and schema registries. They must not run on a shard.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sakia_io::{Resolver, blocking};
use sakia_security::Secret;
use sakia_security::config::TlsConfig;
use sakia_security::sasl::PeerText;
use sakia_security::tls::{TlsConfigError, TruststoreReport, trusted_certificates};
use serde_json::Value;
use ureq::config::Config;
use ureq::http::{Response, Uri};
use ureq::tls::{Certificate, RootCerts};
use ureq::unversioned::resolver::{self, ResolvedSocketAddrs};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Body};

use crate::tls::{log_skipped_entries, read_tls_inputs_blocking};

/// The default time limit of a request, from the name lookup to the end of the response. Requests to an identity
/// provider run in the background and are retried, while the previous keys and token stay in use.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum size of a response. If an identity provider exceeds it, the previous keys and token stay in use.
pub(crate) const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// The reason that a request has failed. It contains no secret, because its URLs have neither credentials nor a query.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error(transparent)]
    Truststore(#[from] TlsConfigError),
    #[error("the response of {0} is larger than {RESPONSE_BYTES_MAX} bytes")]
    TooLarge(String),
    /// No complete response arrived.
    #[error("the request to {url} failed: {reason}")]
    Request { url: String, reason: String },
    /// The response has a status other than 2xx. Redirects are not followed.
    #[error("{url} responded with status {status}{}", describe_code(.code.as_ref()))]
    Status {
        url: String,
        status: u16,
        /// The `error` member of the response (RFC 6749, section 5.2).
        code: Option<PeerText>,
    },
}

fn describe_code(code: Option<&PeerText>) -> String {
    code.map_or_else(String::new, |code| format!(" and error {code}"))
}

pub(crate) fn get(url: &str, tls: &TlsConfig) -> Result<Vec<u8>, HttpError> {
    get_within(url, tls, None, REQUEST_TIMEOUT)
}

/// Requests a JSON document and returns its bytes. `user_info` is `user:password` for basic authentication.
///
/// # Errors
/// An [`HttpError`] if the TLS settings are unusable, no complete response arrives within `limit`, or the response is
/// too large or has a status other than 2xx.
pub fn get_within(
    url: &str,
    tls: &TlsConfig,
    user_info: Option<&Secret>,
    limit: Duration,
) -> Result<Vec<u8>, HttpError> {
    let mut request = new_agent(url, tls, limit)?.get(url).header("Accept", "application/json");
    if let Some(user_info) = user_info {
        request = request.header("Authorization", basic_authorization(user_info.expose()));
    }
    read_body(url, request.call())
}

/// Posts a form with basic authentication and returns the body of the response. As in Kafka's default, the user and
/// the password are not URL-encoded.
pub(crate) fn post_form(
    url: &str,
    tls: &TlsConfig,
    user: &str,
    password: &Secret,
    form: Vec<(&str, &str)>,
) -> Result<Vec<u8>, HttpError> {
    let authorization = basic_authorization(&format!("{user}:{}", password.expose()));
    let request = new_agent(url, tls, REQUEST_TIMEOUT)?.post(url).header("Accept", "application/json");
    read_body(url, request.header("Authorization", authorization).send_form(form))
}

fn basic_authorization(user_info: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(user_info))
}

/// Removes the parts of a URL that may contain a secret: the user information and the query.
pub(crate) fn redact(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://").filter(|(scheme, _)| *scheme != "file") else {
        return url.to_owned();
    };
    let rest = rest.split_once('?').map_or(rest, |(before_query, _)| before_query);
    format!("{scheme}://{}", rest.rsplit_once('@').map_or(rest, |(_, after_user)| after_user))
}

/// Logs the unusable entries of the truststore for `url`. A store that cannot be read fails the request instead.
pub(crate) async fn log_skipped_truststore_entries(url: &str, tls: &TlsConfig) {
    if !url.starts_with("https:") {
        return;
    }
    let tls = tls.clone();
    if let Ok(report) = blocking(move || TruststoreReport::new(&tls, &read_tls_inputs_blocking(&tls)?)).await {
        log_skipped_entries(&redact(url), &report);
    }
}

fn new_agent(url: &str, tls: &TlsConfig, limit: Duration) -> Result<Agent, HttpError> {
    let roots = if url.starts_with("https:") {
        trusted_certificates(tls, &read_tls_inputs_blocking(tls)?)?
    } else {
        Vec::new()
    };
    let tls = ureq::tls::TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(sakia_crypto::provider()))
        .root_certs(RootCerts::from(roots.iter().map(|root| Certificate::from_der(root.as_ref()).to_owned())))
        .build();
    // A redirect could lead from HTTPS to HTTP.
    let config = Agent::config_builder().max_redirects(0).http_status_as_error(false);
    let config = config.timeout_global(Some(limit)).tls_config(tls).build();
    Ok(Agent::with_parts(config, DefaultConnector::default(), HttpResolver))
}

/// Lets `ureq` use the process's [`Resolver`].
#[derive(Debug)]
pub struct HttpResolver;

impl resolver::Resolver for HttpResolver {
    fn resolve(&self, uri: &Uri, _: &Config, timeout: NextTimeout) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let host = uri.host().ok_or_else(|| ureq::Error::BadUri(uri.to_string()))?.trim_matches(['[', ']']);
        let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
        let resolution = Resolver::system().resolve_blocking(host, port, *timeout.after)?;
        let mut addresses = self.empty();
        for address in resolution.addresses {
            if addresses.try_push(address).is_err() {
                break;
            }
        }
        Ok(addresses)
    }
}

fn read_body(url: &str, response: Result<Response<Body>, ureq::Error>) -> Result<Vec<u8>, HttpError> {
    let failed = |error: ureq::Error| {
        let reason = match error {
            // The text of this error contains the whole URL.
            ureq::Error::BadUri(_) => "the URL is not valid".to_owned(),
            ureq::Error::BodyExceedsLimit(_) => return HttpError::TooLarge(redact(url)),
            error => error.to_string(),
        };
        HttpError::Request { url: redact(url), reason }
    };
    let mut response = response.map_err(failed)?;
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().map_err(failed)?;
    if response.status().is_success() {
        return Ok(body);
    }
    let document: Value = serde_json::from_slice(&body).unwrap_or_default();
    let code = document.get("error").and_then(Value::as_str).map(PeerText::from);
    Err(HttpError::Status { url: redact(url), status: response.status().as_u16(), code })
}
