//! Maps object keys to relative file paths for the file store.
//!
//! Each slash-separated component of a key becomes a directory, except for the last, which becomes a file whose name
//! starts with `=`. Bytes other than ASCII letters, digits, `-` and `_` are percent-encoded, and an empty component is
//! written as `%`. As a result, no key can escape the root directory, and an object `a` can coexist with objects under
//! `a/`.
//!
//! The mapping is reversible. No encoded name starts with a dot, which leaves such names free for the store's own
//! files.

use std::path::PathBuf;

use sakia_remote::url::percent_decode;

/// The maximum length of an encoded component. File systems limit names to 255 bytes.
const COMPONENT_LENGTH_MAX: usize = 240;
const FILE_PREFIX: char = '=';

/// Returns the path of `key` relative to the root directory, or `None` if a component is too long.
pub fn key_to_path(key: &str) -> Option<PathBuf> {
    let mut path = PathBuf::new();
    let mut parts = key.split('/').map(encode).peekable();
    while let Some(part) = parts.next() {
        if part.len() > COMPONENT_LENGTH_MAX {
            return None;
        }
        path.push(if parts.peek().is_some() { part } else { format!("{FILE_PREFIX}{part}") });
    }
    Some(path)
}

/// Decodes a file or directory name into a key component. Returns `None` if the name is not a valid encoding.
pub fn decode_component(name: &str) -> Option<KeyComponent> {
    match name.strip_prefix(FILE_PREFIX) {
        Some(rest) => decode(rest).map(KeyComponent::Object),
        None => decode(name).map(KeyComponent::Dir),
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyComponent {
    /// An inner component, stored as a directory.
    Dir(String),
    /// The last component, stored as a file.
    Object(String),
}

fn encode(part: &str) -> String {
    if part.is_empty() {
        return "%".to_owned();
    }
    let mut out = String::with_capacity(part.len());
    for byte in part.bytes() {
        if byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_' {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02x}"));
        }
    }
    out
}

fn decode(encoded: &str) -> Option<String> {
    if encoded == "%" {
        return Some(String::new());
    }
    let part = String::from_utf8(percent_decode(encoded)?).ok()?;
    // Reject non-canonical encodings, which this module never produces.
    (encode(&part) == encoded).then_some(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_escapes_the_root_directory() {
        for key in ["../x", "/etc/passwd", "a/../../b", ".", "a/./b", "a//b", "\0", "ü/ß"] {
            let path = key_to_path(key).expect("key should map to a path");
            assert!(path.is_relative(), "{key}");
            let normal = |c: std::path::Component| matches!(c, std::path::Component::Normal(_));
            assert!(path.components().all(normal), "{key}: {}", path.display());
        }
    }

    #[test]
    fn paths_round_trip_to_keys() {
        for key in ["a", "a/b", "a/b/00000000000000000001", "a//b/", "=x/=y", "%25", "ü/.."] {
            let path = key_to_path(key).expect("key should map to a path");
            let mut parts = Vec::new();
            for component in path.components() {
                match decode_component(component.as_os_str().to_str().expect("ascii")).expect("ours") {
                    KeyComponent::Dir(part) | KeyComponent::Object(part) => parts.push(part),
                }
            }
            assert_eq!(parts.join("/"), key);
        }
    }

    #[test]
    fn object_and_directory_may_share_a_name() {
        assert_ne!(
            key_to_path("a").expect("key should map to a path"),
            key_to_path("a/b").expect("key should map to a path").parent().expect("a directory")
        );
        assert_eq!(key_to_path(&"x".repeat(300)), None);
    }
}
