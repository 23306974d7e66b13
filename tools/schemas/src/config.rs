//! The client properties that name a schema registry. They have the names of Confluent's serializers.

use std::collections::BTreeMap;

use sakia_security::Secret;
use sakia_security::config::{StoreSource, TlsConfig};

const URL: &str = "schema.registry.url";
const USER_INFO: &str = "schema.registry.basic.auth.user.info";
const TRUSTSTORE: &str = "schema.registry.ssl.truststore.location";

/// An invalid property. The message never contains its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RegistryConfigError {
    #[error("{URL} must not contain credentials; set {USER_INFO}")]
    CredentialsInUrl,
    #[error("{URL} must be one https or http URL without a query, such as https://registry:8081")]
    InvalidUrl,
    #[error("{USER_INFO} must have the form user:password")]
    InvalidUserInfo,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SchemaRegistryConfig {
    /// Has no trailing slash, and no secret, because it appears in errors.
    pub(crate) url: String,
    pub(crate) user_info: Option<Secret>,
    pub(crate) tls: TlsConfig,
}

impl SchemaRegistryConfig {
    /// Returns `None` if `schema.registry.url` is absent or empty.
    ///
    /// # Errors
    /// A [`RegistryConfigError`] if the URL or the credentials are malformed.
    pub fn from_properties(properties: &BTreeMap<String, String>) -> Result<Option<Self>, RegistryConfigError> {
        let text = |key: &str| properties.get(key).map(|value| value.trim()).filter(|value| !value.is_empty());
        let Some(url) = text(URL) else { return Ok(None) };
        if url.contains('@') {
            return Err(RegistryConfigError::CredentialsInUrl);
        }
        if !(url.starts_with("https://") || url.starts_with("http://")) || url.contains([',', '?', '#']) {
            return Err(RegistryConfigError::InvalidUrl);
        }
        if text(USER_INFO).is_some_and(|user_info| !user_info.contains(':')) {
            return Err(RegistryConfigError::InvalidUserInfo);
        }
        let truststore = text(TRUSTSTORE).map(|path| StoreSource::File { path: path.into(), password: None });
        Ok(Some(Self {
            url: url.trim_end_matches('/').to_owned(),
            user_info: text(USER_INFO).map(Secret::new),
            tls: TlsConfig { truststore, ..TlsConfig::default() },
        }))
    }
}
