//! Dynamic broker configs (KIP-226), which operators store in the metadata log for one node or as cluster defaults.
//!
//! A node's value overrides the cluster default, which overrides `server.properties`. Each thread that depends on such
//! keys has a [`DynamicBrokerConfig`], which derives a new immutable [`BrokerConfig`] when the stored values change.
//!
//! No node can check a cluster default against the files of all others. A stored value that conflicts with a node's
//! other keys is therefore skipped on that node, which uses the next source instead.

use std::cell::{Ref, RefCell};
use std::fmt;
use std::sync::Arc;

use sakia_metadata::Image;
use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::image::{ConfigResource, Configs};
use sakia_protocol::ids::BrokerId;
use thiserror::Error;

use crate::broker::absolute_log_dir;
use crate::keys::{Effect, LISTENER_PREFIX, UpdateMode};
use crate::secrets::{is_sensitive, redact};
use crate::unsupported::{UNSUPPORTED_BROKER_KEYS, Verdict};
use crate::values::{closest_name, first_error, invalid, validate_value};
use crate::{
    BROKER_KEYS, BrokerConfig, CORDONED_LOG_DIRS, ConfigError, ConfigKey, ConfigValues, TOPIC_KEYS, UNCLEAN_ELECTION,
    find_key, find_scoped_key, group, is_security_key, keys, quota, security, wal, zone_ranges,
};

/// Precedes the name under which the metadata log stores an operator's cluster default for one of [`published_keys`].
const STORED_PREFIX: &str = "dynamic.";

/// Returns the keys on which the outcome of a command depends, which every voter must compute from the log alone.
///
/// The active controller derives the value in effect from its static config and the operator's cluster default, and
/// writes it to the log as a cluster default without [`STORED_PREFIX`].
fn published_keys() -> impl Iterator<Item = &'static str> {
    ClusterLimit::ALL.into_iter().map(ClusterLimit::key).chain([UNCLEAN_ELECTION])
}

fn is_stored_name(name: &str) -> bool {
    name.strip_prefix(STORED_PREFIX).is_some_and(|name| published_keys().any(|key| key == name))
}

/// The reason that a dynamic broker config is rejected or skipped.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum DynamicConfigError {
    #[error("Cannot update these configs dynamically: [{0}]. Set the key in server.properties and restart the node.")]
    ReadOnly(String),
    #[error("Cannot update these configs at default cluster level, broker id must be specified: [{0}]")]
    PerBroker(String),
    #[error("These security configs can be dynamically updated only per-listener using the listener prefix: [{0}]")]
    PerListener(String),
    /// The key is unsupported, or its value is invalid.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

/// Whether dynamic values apply to all nodes or to one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DynamicScope {
    /// The cluster defaults, which Kafka models as the broker resource with an empty name.
    Cluster,
    /// The values of one broker or controller.
    Node(BrokerId),
}

impl DynamicScope {
    /// Returns the resource under which the metadata log stores the values.
    pub fn resource(self) -> ConfigResource {
        match self {
            Self::Cluster => ConfigResource::Cluster,
            Self::Node(id) => ConfigResource::Broker(id),
        }
    }

    /// Returns the values of this scope as operators see them.
    pub fn values(self, image: &Image) -> Configs {
        let mut values = image.configs.get(&self.resource()).cloned().unwrap_or_default();
        if self == Self::Cluster && !values.is_empty() {
            for key in published_keys() {
                values.remove(key);
                if let Some(value) = values.remove(&self.stored_name(key)) {
                    values.insert(key.to_owned(), value);
                }
            }
        }
        values
    }

    /// Returns the name under which the metadata log stores an operator's value for a key.
    pub fn stored_name(self, name: &str) -> String {
        let is_published = self == Self::Cluster && published_keys().any(|key| key == name);
        if is_published { format!("{STORED_PREFIX}{name}") } else { name.to_owned() }
    }

    /// Reverses [`Self::stored_name`].
    pub fn key_name(stored_name: &str) -> &str {
        if is_stored_name(stored_name) { &stored_name[STORED_PREFIX.len()..] } else { stored_name }
    }

    /// Checks the rules for one value that are the same on every node.
    ///
    /// Kafka accepts any unknown key, because a plugin might read it. So does Sakia, unless the name is that of a
    /// topic key or is close to that of a broker key.
    ///
    /// # Errors
    /// Fails if the key is read-only, unsupported, reserved or probably misspelled, if it must be set per broker or per
    /// listener, or if the value is invalid for it.
    pub fn validate(self, name: &str, value: &str) -> Result<(), DynamicConfigError> {
        let unsupported = |reason| Err(ConfigError::UnsupportedKey { name: name.to_owned(), reason }.into());
        let verdict = UNSUPPORTED_BROKER_KEYS.classify(name, value);
        match (find_broker_key(name), verdict) {
            (Some(key), _) if key.update_mode == UpdateMode::ReadOnly => Err(DynamicConfigError::ReadOnly(name.into())),
            (Some(key), _) if key.update_mode == UpdateMode::PerBroker && self == Self::Cluster => {
                Err(DynamicConfigError::PerBroker(name.to_owned()))
            }
            (Some(_), _) if is_security_key(name) && !name.starts_with(LISTENER_PREFIX) => {
                Err(DynamicConfigError::PerListener(name.to_owned()))
            }
            (_, Some(Verdict::Rejected(reason))) => unsupported(reason),
            (Some(key), _) => Ok(validate_value(key, value).map(drop)?),
            (None, Some(Verdict::Ignored(reason))) if name.starts_with("ssl.") || name.starts_with("sasl.") => {
                unsupported(reason)
            }
            (None, Some(_)) => Err(DynamicConfigError::ReadOnly(name.to_owned())),
            (None, None) if name.starts_with(LISTENER_PREFIX) => {
                unsupported("It cannot be changed for a running listener.")
            }
            (None, None) if name.is_empty() || is_stored_name(name) => unsupported("The name is reserved."),
            (None, None) => match intended_name(name) {
                "" => Ok(()),
                nearest => Err(ConfigError::UnknownKey { name: name.to_owned(), nearest }.into()),
            },
        }
    }
}

/// Removes the dynamic broker configs that may be secrets, and the other security keys, which are useless without them.
pub fn remove_secret_configs(image: &mut Image) {
    for (resource, values) in &mut image.configs {
        if matches!(resource, ConfigResource::Cluster | ConfigResource::Broker(_)) {
            let is_secret = |name: &str, value: &str| is_security_key(name) || is_sensitive(name, value);
            values.retain(|name, value| is_stored_name(name) || !is_secret(name, value));
        }
    }
    image.configs.retain(|_, values| !values.is_empty());
}

/// Returns the broker key that was probably meant by an unknown name, or an empty string if there is none.
fn intended_name(name: &str) -> &'static str {
    find_key(TOPIC_KEYS, name).map_or_else(|| closest_name(BROKER_KEYS, name), |topic_key| topic_key.default)
}

/// Looks up a supported broker key, or an unsupported one that may be set dynamically.
pub(crate) fn find_broker_key(name: &str) -> Option<&'static ConfigKey> {
    find_scoped_key(name).or_else(|| find_key(keys::INERT_DYNAMIC_KEYS, name))
}

/// Returns the default of a broker key whose value is a list, from which APPEND and SUBTRACT start.
pub fn broker_list_default(name: &str) -> Option<&'static str> {
    find_broker_key(name).filter(|key| crate::ValueType::of(key) == crate::ValueType::List).map(|key| key.default)
}

/// The dynamic values that concern one node.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct DynamicValues {
    pub cluster: Configs,
    pub node: Configs,
}

impl fmt::Debug for DynamicValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = redact(&self.cluster);
        let node = redact(&self.node);
        f.debug_struct("DynamicValues").field("cluster", &cluster).field("node", &node).finish()
    }
}

impl DynamicValues {
    fn get(&self, name: &str) -> Option<&String> {
        self.node.get(name).or_else(|| self.cluster.get(name))
    }

    fn in_scope(&mut self, scope: DynamicScope) -> &mut Configs {
        if scope == DynamicScope::Cluster { &mut self.cluster } else { &mut self.node }
    }
}

/// A stored value that a node does not use.
#[derive(Debug, PartialEq, Eq)]
pub struct SkippedValue {
    pub scope: DynamicScope,
    pub name: String,
    pub error: DynamicConfigError,
}

/// One thread's view of the node's config, which follows the metadata image.
#[derive(Debug)]
pub struct DynamicBrokerConfig {
    at_startup: Arc<BrokerConfig>,
    /// The values from which `current` was derived, including the skipped ones.
    stored: RefCell<DynamicValues>,
    current: RefCell<Arc<BrokerConfig>>,
}

impl DynamicBrokerConfig {
    /// Creates a view without dynamic values.
    pub fn new(at_startup: Arc<BrokerConfig>) -> Self {
        Self { current: RefCell::new(at_startup.clone()), at_startup, stored: RefCell::default() }
    }

    /// Borrows the config in effect. The borrow must not be held across an `.await`.
    pub fn current(&self) -> Ref<'_, BrokerConfig> {
        Ref::map(self.current.borrow(), |config| &**config)
    }

    /// Returns the config in effect, which later updates do not change.
    pub fn snapshot(&self) -> Arc<BrokerConfig> {
        self.current.borrow().clone()
    }

    /// Derives the config from `image`, and returns the values that it has skipped. Returns `None` if the stored values
    /// are those of the previous call.
    pub fn update(&self, image: &Image) -> Option<Vec<SkippedValue>> {
        let node = DynamicScope::Node(self.at_startup.node_id);
        let stored = DynamicValues { cluster: DynamicScope::Cluster.values(image), node: node.values(image) };
        if *self.stored.borrow() == stored {
            return None;
        }
        let (config, skipped) = resolve(&self.at_startup, &stored);
        self.stored.replace(stored);
        self.current.replace(Arc::new(config));
        Some(skipped)
    }

    /// Checks that this node could use `values` in place of those that it has stored for `scope`, and returns the
    /// config that it would have then.
    ///
    /// A value that is already skipped does not fail the check, so it never prevents changes of other keys.
    ///
    /// # Errors
    /// Returns the first value that would be skipped, or the conflict between local and total retention.
    pub fn validate(&self, scope: DynamicScope, values: Configs) -> Result<BrokerConfig, DynamicConfigError> {
        let current = self.current();
        let mut before = self.stored.borrow().clone();
        let mut after = before.clone();
        *after.in_scope(scope) = values;
        let (config, skipped) = resolve(&self.at_startup, &after);
        let mut in_use = current.dynamic.clone();
        for SkippedValue { scope, name, error } in skipped {
            let is_changed = before.in_scope(scope).get(&name) != after.in_scope(scope).get(&name);
            if is_changed || in_use.in_scope(scope).contains_key(&name) {
                return Err(error);
            }
        }
        // As in Kafka, this rule applies to requests but not to `server.properties`. Stored values need not obey it,
        // and skipping a longer retention time would delete records.
        match config.topic_defaults.validate_local_retention("log.") {
            Err(error) if current.topic_defaults.validate_local_retention("log.").is_ok() => Err(error.into()),
            _ => Ok(config),
        }
    }
}

/// Returns the config with as many of the stored values as are valid together, and the remaining ones.
fn resolve(at_startup: &BrokerConfig, stored: &DynamicValues) -> (BrokerConfig, Vec<SkippedValue>) {
    let scopes = [(DynamicScope::Cluster, &stored.cluster), (DynamicScope::Node(at_startup.node_id), &stored.node)];
    let mut valid = DynamicValues::default();
    let mut pending = Vec::new();
    let mut skipped = Vec::new();
    for (scope, values) in scopes {
        for (name, value) in values {
            match scope.validate(name, value) {
                Ok(()) => {
                    valid.in_scope(scope).insert(name.clone(), value.clone());
                    pending.push((scope, name, value));
                }
                Err(error) => skipped.push(SkippedValue { scope, name: name.clone(), error }),
            }
        }
    }
    if let Ok(config) = apply(at_startup, valid) {
        return (config, skipped);
    }
    // One value can make another one valid, so the values are added until a round adds none.
    let mut config = at_startup.clone();
    loop {
        let count = pending.len();
        let mut conflicts = Vec::new();
        for (scope, name, value) in std::mem::take(&mut pending) {
            let mut values = config.dynamic.clone();
            values.in_scope(scope).insert(name.clone(), value.clone());
            match apply(at_startup, values) {
                Ok(next) => config = next,
                Err(error) => {
                    pending.push((scope, name, value));
                    conflicts.push(SkippedValue { scope, name: name.clone(), error });
                }
            }
        }
        if pending.len() == count {
            skipped.extend(conflicts);
            return (config, skipped);
        }
    }
}

/// Applies values that are valid on their own, and checks the constraints that involve dynamic keys.
fn apply(at_startup: &BrokerConfig, values: DynamicValues) -> Result<BrokerConfig, DynamicConfigError> {
    let mut config = at_startup.clone();
    for key in BROKER_KEYS {
        let Some(value) = values.get(key.name) else { continue };
        match key.effect {
            Effect::Set(set) => set(&mut config, validate_value(key, value)?),
            Effect::TopicDefault => config.topic_defaults.apply_default(key, validate_value(key, value)?),
            _ => {}
        }
    }
    config.dynamic = values;
    apply_security(&mut config)?;
    quota::apply_connection_limits(&mut config)?;
    zone_ranges::apply(&mut config)?;
    crate::prices::update(&mut config);
    wal::validate_upload_interval(&config.wal)?;
    config.topic_defaults.compaction.validate("log.cleaner.")?;
    config.topic_defaults.compression.validate()?;
    group::validate(&config.groups.defaults)?;
    validate_cordoned_dirs(&config)?;
    Ok(config)
}

/// Reads the security keys again if the node has dynamic keystores or truststores.
fn apply_security(config: &mut BrokerConfig) -> Result<(), ConfigError> {
    let mut stores = config.dynamic.node.clone();
    stores.retain(|name, _| is_security_key(name));
    if stores.is_empty() {
        return Ok(());
    }
    let mut properties = Configs::clone(&config.properties);
    properties.append(&mut stores);
    let (values, _) = ConfigValues::validate(&properties)?;
    first_error(security::parse(config, &values))
}

/// Checks `cordoned.log.dirs`. An entry must not be repeated, because the controller compares the number of entries with
/// the number of log directories.
pub(crate) fn validate_cordoned_dirs(config: &BrokerConfig) -> Result<(), ConfigError> {
    let list = config.value(CORDONED_LOG_DIRS).unwrap_or_default();
    let items = || list.split(',').map(|item| absolute_log_dir(item.trim()));
    let matched = config.log_dirs.iter().filter(|dir| items().any(|item| item == **dir)).count();
    if ["", "*"].contains(&list) || matched == items().count() {
        return Ok(());
    }
    Err(invalid(CORDONED_LOG_DIRS, list, "must be `*` or a list of distinct entries of this broker's log.dirs"))
}

impl BrokerConfig {
    /// Returns the trimmed text of a key from the first source that sets it, or `None` if none does.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.dynamic.get(name).or_else(|| self.properties.get(name)).map(|value| value.trim())
    }
}

#[cfg(test)]
mod tests;
