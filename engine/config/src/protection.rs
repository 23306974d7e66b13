//! Recognizes the keys of plugins and other products that promise protection, by the words of their names.
//!
//! Sakia would not provide what such a key requests, so setting it is an error instead of a warning.

use crate::keys::LISTENER_PREFIX;

const ENCRYPTION_KEY_REASON: &str = "It requests encryption, which Sakia would not apply. Remove it, and use `sse` and \
    `sse-kms-key-id` in an s3:// URL, the default encryption of the bucket, or encrypted drives.";

const FIPS_KEY_REASON: &str = "Sakia's cryptography is not FIPS validated. Remove it. AWS_USE_FIPS_ENDPOINT=true \
    selects the FIPS endpoints of S3.";

const ON_VALUES: &[&str] = &["true", "yes", "on", "enabled", "required"];

const OFF_VALUES: &[&str] = &["", "0", "no", "false", "none", "off", "disabled"];

/// Returns why a key must not be ignored, if it requests encryption or FIPS mode.
///
/// Such a key may name an algorithm or a key instead of being a switch, so every value counts unless it means "off".
pub(crate) fn unmet_protection(name: &str, value: &str) -> Option<&'static str> {
    // Operators name their listeners and config providers freely. A single word may be a stray line of a secret.
    if name.starts_with(LISTENER_PREFIX) || name.starts_with("config.providers.") || !name.contains(['.', '_']) {
        return None;
    }
    // These keys do nothing without `rsm.config.encryption.enabled`.
    if name.starts_with("rsm.config.encryption.key.") || is_one_of(value, OFF_VALUES) {
        return None;
    }
    if has_word(name, |word| word.contains("encrypt") || word.starts_with("sse") || word.starts_with("kms")) {
        Some(ENCRYPTION_KEY_REASON)
    } else {
        has_word(name, |word| word.starts_with("fips")).then_some(FIPS_KEY_REASON)
    }
}

/// Returns whether an operator could take an unknown key for a switch that restricts or records access.
///
/// The harmless keys of clients and plugins have the same words. Only a value that means "on" counts, and only in a key
/// that does not configure OAUTHBEARER or ZooKeeper.
pub(crate) fn enables_access_control(name: &str, value: &str) -> bool {
    // The name of a listener, such as `SASL_SSL`, says nothing about the key.
    let scoped = name.strip_prefix(LISTENER_PREFIX).and_then(|scoped| scoped.split_once('.'));
    let key = scoped.map_or(name, |(_, key)| key);
    let is_about_access = |word: &str| word.starts_with("auth") || word.starts_with("audit") || word == "sasl";
    let is_harmless = key.starts_with("zookeeper.") || key.contains("sasl.oauthbearer.");
    // In other keys, 1 is a count.
    let is_switch = has_word(key, |word| word.starts_with("enable") || word.starts_with("require"));
    let is_on = is_one_of(value, ON_VALUES) || (is_switch && value.trim() == "1");
    is_on && !is_harmless && has_word(key, is_about_access)
}

fn is_one_of(value: &str, candidates: &[&str]) -> bool {
    candidates.iter().any(|candidate| value.trim().eq_ignore_ascii_case(candidate))
}

fn has_word(name: &str, is_wanted: impl Fn(&str) -> bool) -> bool {
    name.to_ascii_lowercase().split(['.', '_', '-']).any(is_wanted)
}
