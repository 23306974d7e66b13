//! Looks up keys under a list of prefixes, and collects the problems with their values.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use thiserror::Error;

use crate::Secret;

/// A problem with one security key. It never contains the value, which may be a secret.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("config key `{key}` {problem}")]
pub struct SecurityConfigError {
    /// The full name of the key that has to be set or corrected.
    pub key: String,
    /// The rest of the sentence that starts with the key.
    pub problem: String,
}

/// All problems of a configuration, of which there is at least one.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct SecurityConfigErrors(pub Vec<SecurityConfigError>);

/// What all scopes of one configuration have found.
#[derive(Default)]
pub(super) struct Findings {
    /// The first problem of each key.
    pub(super) errors: RefCell<Vec<SecurityConfigError>>,
    /// The full names of all keys that were looked up, whether or not they are set.
    pub(super) keys_read: RefCell<BTreeSet<String>>,
}

/// A view of properties in which the first prefix under which a key is set supplies its value.
#[derive(Clone)]
pub(super) struct Scope<'a> {
    properties: &'a BTreeMap<String, String>,
    /// There is at least one prefix.
    prefixes: Vec<String>,
    findings: &'a Findings,
}

impl<'a> Scope<'a> {
    /// Creates the scope of the keys without a prefix.
    pub(super) fn new(properties: &'a BTreeMap<String, String>, findings: &'a Findings) -> Self {
        Self { properties, prefixes: vec![String::new()], findings }
    }

    /// Returns a scope that prefers the keys under `prefix`, which is appended to the most specific prefix of this one.
    pub(super) fn nested(&self, prefix: &str) -> Self {
        let mut nested = self.clone();
        nested.prefixes.insert(0, format!("{}{}.", self.prefixes[0], prefix.to_ascii_lowercase()));
        nested
    }

    /// Returns a scope that prefers the keys of a listener.
    pub(super) fn listener(&self, name: &str) -> Self {
        self.nested(&format!("listener.name.{name}"))
    }

    /// Returns a scope with only the most specific prefix.
    pub(super) fn without_fallback(&self) -> Self {
        Self { prefixes: self.prefixes[..1].to_vec(), ..*self }
    }

    /// Returns the trimmed value, even if it is empty.
    pub(super) fn raw(&self, key: &str) -> Option<&'a str> {
        self.findings.keys_read.borrow_mut().extend(self.names(key));
        self.names(key).find_map(|name| self.properties.get(&name)).map(|value| value.trim())
    }

    /// Returns the trimmed value unless it is empty. An empty value under a prefix hides the less specific ones.
    pub(super) fn text(&self, key: &str) -> Option<&'a str> {
        self.raw(key).filter(|value| !value.is_empty())
    }

    pub(super) fn secret(&self, key: &str) -> Option<Secret> {
        self.text(key).map(Secret::new)
    }

    /// Returns the items of a comma-separated list.
    pub(super) fn list(&self, key: &str) -> Vec<String> {
        let items = self.text(key).unwrap_or_default().split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// Returns a number, or zero if the key is not set or is rejected.
    pub(super) fn number<T: FromStr + Default>(&self, key: &str) -> T {
        self.text(key).unwrap_or("0").parse().unwrap_or_else(|_| {
            self.reject(key, "must be an integer in the range of the key");
            T::default()
        })
    }

    /// Rejects a key that names a Java class, unless it is one of Kafka's classes whose behavior is built in.
    pub(super) fn require_built_in(&self, key: &str, classes: &[&str]) {
        let is_built_in = |class: &str| {
            let name = class.strip_prefix("org.apache.kafka.").and_then(|path| path.rsplit('.').next());
            name.is_some_and(|name| classes.contains(&name))
        };
        if self.text(key).is_some_and(|class| !is_built_in(class)) {
            let classes = classes.join(", ");
            self.reject(key, &format!("names a Java class, which cannot be loaded; built in: {classes}"));
        }
    }

    /// Reports a problem under the name with which the key is set, or else under its most specific name.
    pub(super) fn reject(&self, key: &str, problem: &str) {
        let set = self.names(key).find(|name| self.properties.contains_key(name));
        let key = set.unwrap_or_else(|| format!("{}{key}", self.prefixes[0]));
        let mut errors = self.findings.errors.borrow_mut();
        if errors.iter().all(|error| error.key != key) {
            errors.push(SecurityConfigError { key, problem: problem.to_owned() });
        }
    }

    fn names(&self, key: &str) -> impl Iterator<Item = String> {
        self.prefixes.iter().map(move |prefix| format!("{prefix}{key}"))
    }
}
