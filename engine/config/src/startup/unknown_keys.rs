//! Decides what happens to a key that is neither supported nor listed as unsupported.
//!
//! Kafka ignores such keys, and real configurations have many: keys of clients, of plugins and of old releases. They
//! cause a warning. A near miss of a key that protects data or access is an error instead, because the process would
//! otherwise run with the default of that key.

use super::{ConfigProblem, Severity};
use crate::keys::LISTENER_PREFIX;
use crate::protection::enables_access_control;
use crate::unsupported::{UNSUPPORTED_BROKER_KEYS, Verdict};
use crate::values::{closest, edit_distance};
use crate::{BROKER_KEYS, ConfigError, TOPIC_KEYS, find_key, is_security_key};

/// The largest edit distance of a near miss. A short key allows one edit per four characters.
const NEAR_MISS_DISTANCE: usize = 2;

/// The security and durability keys. An entry that ends with a dot matches all keys with that prefix.
pub(super) const PROTECTED_KEYS: &[&str] = &[
    "allow.everyone.if.no.acl.found",
    "inter.broker.listener.name",
    "principal.builder.class",
    "connections.max.reauth.ms",
    "sasl.",
    "security.inter.broker.protocol",
    "ssl.",
    "super.users",
    "broker.rack",
    "default.replication.factor",
    "delete.topic.enable",
    "log.cleanup.policy",
    "log.dir",
    "log.dirs",
    "log.flush.interval.",
    "log.retention.bytes",
    "log.retention.hours",
    "log.retention.minutes",
    "log.retention.ms",
    "metadata.log.dir",
    "min.insync.replicas",
    "offsets.retention.minutes",
    "offsets.topic.replication.factor",
    "remote.log.metadata.topic.replication.factor",
    "remote.wal.object.allow.",
    "remote.wal.retention.ms",
    "share.coordinator.state.topic.min.isr",
    "share.coordinator.state.topic.replication.factor",
    "transaction.state.log.min.isr",
    "transaction.state.log.replication.factor",
    "unclean.leader.election.enable",
];

/// The keys that turn on access control or a bucket. For these, one missing or additional word is a near miss too, and
/// so is a longer last word.
pub(super) const ENABLING_KEYS: &[&str] = &[
    "authorizer.class.name",
    "http.auth.token",
    "listener.security.protocol.map",
    "log.remote.wal.storage.enable",
    "remote.log.storage.system.enable",
    "remote.log.storage.url",
    "remote.log.wal.storage.system.enable",
    "remote.wal.storage.url",
    "ssl.client.auth",
];

/// Keys that resemble a protected key but are not typos. Bitnami's chart sets the directory of its text logs.
const LOOKALIKES: &[&str] = &["logs.dir"];

/// Returns the warning or the error for an unknown key.
pub(super) fn judge(name: &str, value: &str) -> ConfigProblem {
    if let Some(key) = find_key(TOPIC_KEYS, name) {
        return match key.default {
            "" => ConfigProblem::no_effect(name, "It is a topic config, and must be set for each topic."),
            default => ConfigProblem::no_effect(name, &format!("It is a topic config, whose default is `{default}`.")),
        };
    }
    if may_be_secret(name) {
        let message = "an unknown config key is ignored, and is not shown because it may be part of a secret; if the \
                       previous value continues here, end each of its lines with a backslash";
        return ConfigProblem { severity: Severity::Warning, key: None, message: message.to_owned() };
    }
    // A prefix can contain dots, so each possible end of it is tried.
    let scoped = if name.starts_with("http.ssl.") { name } else { name.strip_prefix(LISTENER_PREFIX).unwrap_or("") };
    let scoped_keys = || scoped.match_indices('.').map(|(dot, _)| &scoped[dot + 1..]);
    if let Some(problem) = scoped_keys().find_map(|key| judge_listener_key(name, key, value)) {
        return problem;
    }
    let spellings: Vec<String> =
        scoped_keys().chain([name]).map(|key| key.to_ascii_lowercase().replace(['_', '-'], ".")).collect();
    if let Some(intended) = spellings.iter().find_map(|key| find_near_miss(key))
        && !LOOKALIKES.contains(&name)
    {
        let message = format!(
            "unknown config key `{name}`; did you mean `{intended}`? Correct or remove it, because that key affects \
             security, durability or a bucket"
        );
        return ConfigProblem::new(Severity::Error, name, message);
    }
    if let Some(message) = find_misspelled_prefix(name) {
        return ConfigProblem::new(Severity::Error, name, message);
    }
    if enables_access_control(name, value) {
        let message = format!(
            "unknown config key `{name}` turns on authentication, authorization or auditing in another product; remove \
             it, and see docs/SECURITY.md for `listener.security.protocol.map`, `ssl.client.auth` and \
             `authorizer.class.name`"
        );
        return ConfigProblem::new(Severity::Error, name, message);
    }
    let message = match spellings.iter().find_map(|key| closest(known_keys(), key)) {
        Some(nearest) => format!("unknown config key `{name}` is ignored; did you mean `{nearest}`?"),
        None => format!("unknown config key `{name}` is ignored"),
    };
    ConfigProblem::new(Severity::Warning, name, message)
}

/// Returns whether a name looks like a line of PEM text or of a JAAS entry that has lost its line continuation.
fn may_be_secret(name: &str) -> bool {
    let has = |is_wanted: fn(&u8) -> bool| name.as_bytes().iter().any(is_wanted);
    let is_mixed = has(u8::is_ascii_lowercase) && has(u8::is_ascii_uppercase);
    has(|byte| !byte.is_ascii_alphanumeric() && !b"._-".contains(byte)) || (is_mixed && !name.contains('.'))
}

/// Returns the error for a security key whose prefix is a near miss of `listener.name.` or `http.`.
fn find_misspelled_prefix(name: &str) -> Option<String> {
    let is_near = |prefix: &str| {
        let start: Vec<&str> = name.split('.').take(prefix.matches('.').count()).collect();
        edit_distance(prefix.trim_end_matches('.'), &start.join(".")) <= NEAR_MISS_DISTANCE.min(prefix.len() / 4)
    };
    let prefix = [LISTENER_PREFIX, "http."].into_iter().find(|prefix| is_near(prefix))?;
    // A listener's name can contain dots. After `http.`, more than one further word names another component.
    let prefix_words_max = if prefix == LISTENER_PREFIX { usize::MAX } else { 2 };
    let has_security_key =
        name.match_indices('.').take(prefix_words_max).any(|(dot, _)| is_security_key(&name[dot + 1..]));
    has_security_key.then(|| format!("unknown config key `{name}`; did you mean the prefix `{prefix}`?"))
}

/// Judges the property `name`, which sets `key` for one listener. Returns `None` if `key` is unknown.
fn judge_listener_key(name: &str, key: &str, value: &str) -> Option<ConfigProblem> {
    let reason = match UNSUPPORTED_BROKER_KEYS.classify(key, value) {
        Some(Verdict::Rejected(reason)) => {
            let error = ConfigError::UnsupportedKey { name: name.to_owned(), reason };
            return Some(ConfigProblem::new(Severity::Error, name, error.to_string()));
        }
        Some(Verdict::Ignored(reason)) => reason.to_owned(),
        None if find_key(BROKER_KEYS, key).is_none() => return None,
        _ => format!("`{key}` applies to all listeners together."),
    };
    Some(ConfigProblem::no_effect(name, &reason))
}

pub(super) fn known_keys() -> impl Iterator<Item = &'static str> {
    BROKER_KEYS.iter().map(|key| key.name).chain(UNSUPPORTED_BROKER_KEYS.names())
}

/// Returns whether `key` is the entry of [`PROTECTED_KEYS`], or has it as a prefix.
pub(super) fn matches_entry(key: &str, entry: &str) -> bool {
    if entry.ends_with('.') { key.starts_with(entry) } else { key == entry }
}

/// Returns the protected or enabling key that `name` was probably meant to be.
fn find_near_miss(name: &str) -> Option<&'static str> {
    let distances = known_keys().map(|key| (edit_distance(key, name), key));
    let near = distances.filter(|(distance, key)| *distance <= NEAR_MISS_DISTANCE.min(key.len() / 4));
    if let Some((_, nearest)) = near.min() {
        let is_protected = PROTECTED_KEYS.iter().chain(ENABLING_KEYS).any(|entry| matches_entry(nearest, entry));
        return is_protected.then_some(nearest);
    }
    let lengthens = |key: &str| name.strip_prefix(key).is_some_and(|rest| !rest.contains('.'));
    ENABLING_KEYS.iter().copied().find(|key| lacks_one_word(name, key) || lacks_one_word(key, name) || lengthens(key))
}

/// Returns whether `shorter` is `longer` without one of its words. The first word does not count, because it usually
/// names another component.
fn lacks_one_word(shorter: &str, longer: &str) -> bool {
    let words: Vec<&str> = longer.split('.').collect();
    (1..words.len()).any(|omitted| shorter.split('.').eq(words[..omitted].iter().chain(&words[omitted + 1..]).copied()))
}
