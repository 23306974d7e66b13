//! Decides which config values are secrets, and keeps them out of `Debug` output.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Deref, DerefMut};

use crate::dynamic::find_broker_key;
use crate::keys::INERT_GROUP_KEYS;
use crate::{ConfigType, GROUP_KEYS, TOPIC_KEYS, find_key, find_scoped_key};

/// What is printed in place of a secret.
pub(crate) const HIDDEN: &str = "[hidden]";

/// Parts of the names of URL parameters that carry credentials.
const CREDENTIAL_WORDS: [&str; 7] = ["secret", "password", "token", "credential", "signature", "sig=", "key="];

/// Returns whether the value of a broker, topic or group key must not be shown. As in Kafka, the value of a key that is
/// not declared counts as a secret.
pub fn is_sensitive(name: &str, value: &str) -> bool {
    let find_resource_key =
        || [TOPIC_KEYS, GROUP_KEYS, INERT_GROUP_KEYS].into_iter().find_map(|keys| find_key(keys, name));
    let key = find_broker_key(name).or_else(find_resource_key);
    match key.map(|key| key.config_type) {
        Some(ConfigType::Password) | None => true,
        Some(ConfigType::Url) => has_credentials(value),
        Some(_) => false,
    }
}

fn has_credentials(url: &str) -> bool {
    let query = url.split_once('?').map_or("", |(_, query)| query).to_ascii_lowercase();
    url.contains('@') || CREDENTIAL_WORDS.iter().any(|word| query.contains(word))
}

/// The raw values of the keys that were set for a process. The `Debug` output omits secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RawProperties {
    values: BTreeMap<String, String>,
    /// The keys whose values came from config providers.
    provided: BTreeSet<String>,
}

impl RawProperties {
    pub(crate) fn new(values: BTreeMap<String, String>) -> Self {
        Self { values, provided: BTreeSet::new() }
    }

    pub(crate) fn set_provided(&mut self, keys: &BTreeSet<String>) {
        self.provided.clone_from(keys);
    }

    /// Returns whether a key has text from a config provider. A valid number, boolean or enum value is no secret.
    pub(crate) fn has_provided_text(&self, name: &str) -> bool {
        let is_text = |kind| matches!(kind, ConfigType::String | ConfigType::List | ConfigType::Url);
        self.provided.contains(name) && find_scoped_key(name).is_none_or(|key| is_text(key.config_type))
    }
}

impl Deref for RawProperties {
    type Target = BTreeMap<String, String>;

    fn deref(&self) -> &Self::Target {
        &self.values
    }
}

impl DerefMut for RawProperties {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.values
    }
}

impl fmt::Debug for RawProperties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = redact(&self.values);
        for (name, value) in &mut shown {
            if self.has_provided_text(name) {
                *value = HIDDEN;
            }
        }
        f.debug_map().entries(shown).finish()
    }
}

/// Returns the values with [`HIDDEN`] in place of the sensitive ones.
pub(crate) fn redact(values: &BTreeMap<String, String>) -> BTreeMap<&str, &str> {
    let values = values.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    values.map(|(name, value)| (name, if is_sensitive(name, value) { HIDDEN } else { value })).collect()
}
