//! Resolves the `${provider:[path:]key}` placeholders of Kafka's config providers (KIP-421), which Strimzi generates.
//!
//! Kafka's three providers are built in, with their restrictions. A placeholder that cannot be resolved is an error
//! only in a key that Sakia reads, so the secrets of a listener that is not in use need not exist.
//!
//! Kafka keeps a placeholder as it is if `config.providers` does not list its provider. In a security key, that is an
//! error here, because the text of the placeholder would become a password that is easy to guess.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use regex_lite::{Captures, Regex};
use sakia_config::{ConfigProblem, ConfigType, Severity, find_scoped_key, is_security_key};
use sakia_io::user_file;

use super::{Properties, Sources};

const PROVIDERS: &str = "config.providers";
const PACKAGE: &str = "org.apache.kafka.common.config.provider.";

#[derive(Debug, thiserror::Error)]
enum ResolveError {
    #[error(
        "its provider has the class `{0}`, but only Kafka's environment, file and directory providers are built in"
    )]
    UnknownClass(String),
    #[error("the provider's `{0}` does not allow it")]
    NotAllowed(&'static str),
    #[error("the provider's `allowlist.pattern` is invalid: {0}")]
    Pattern(#[from] regex_lite::Error),
    #[error("it is not set")]
    NotSet,
    #[error("{0}")]
    Unreadable(String),
}

#[derive(Default)]
pub(super) struct Resolution {
    /// The keys whose values contain text from a provider.
    pub(super) provided: BTreeSet<String>,
    /// The supported keys that could not be resolved and have been removed.
    pub(super) errors: Vec<ConfigProblem>,
    /// The security keys that could not be resolved. They keep their placeholders, because they may have no effect.
    pub(super) security_errors: Vec<ConfigProblem>,
    /// The keys that could not be resolved and that no node reads. They keep their placeholders too.
    pub(super) other_errors: Vec<ConfigProblem>,
}

/// Replaces the placeholders in all values, and removes the keys that configure the providers.
pub(super) fn resolve(properties: &mut Properties, variables: &[(String, String)]) -> Resolution {
    let mut resolution = Resolution::default();
    let names = properties.get(PROVIDERS).cloned().unwrap_or_default();
    let settings: Properties = properties.extract_if(.., |key, _| key.starts_with("config.providers.")).collect();
    let placeholder = Regex::new(r"\$\{([^}:]*):(?:([^}:]*):)?([^}]*)\}").expect("the pattern is valid");
    properties.retain(|key, value| {
        let mut failure = None;
        let resolved = placeholder.replace_all(value, |found: &Captures<'_>| {
            let text = &found[0];
            let provider = &found[1];
            let path = found.get(2).map_or("", |path| path.as_str());
            if names.is_empty() || !names.split(',').any(|name| name.trim() == provider) {
                if is_security_setting(key) {
                    // The message omits the text, which could be a part of a password.
                    failure = Some(format!(
                        "config key `{key}` has a placeholder whose provider is not listed in `{PROVIDERS}`; list \
                         it there and set `{PROVIDERS}.<name>.class`"
                    ));
                }
                return text.to_owned();
            }
            let setting = |name: &str| settings.get(&format!("{PROVIDERS}.{provider}.{name}")).map(|text| text.trim());
            resolution.provided.insert(key.clone());
            match look_up(&setting, path, &found[3], variables) {
                // A file usually ends with a line break, which a quoted JAAS value cannot contain.
                Ok(value) if key.contains("sasl.jaas.") => value.trim_end_matches(['\r', '\n']).to_owned(),
                Ok(value) => value,
                Err(error) => {
                    failure = Some(format!("cannot resolve {text} in config key `{key}`: {error}"));
                    text.to_owned()
                }
            }
        });
        *value = resolved.into_owned();
        let Some(message) = failure else { return true };
        let (errors, is_kept) = match find_scoped_key(key) {
            None => (&mut resolution.other_errors, true),
            Some(_) if is_security_key(key) => (&mut resolution.security_errors, true),
            Some(_) => (&mut resolution.errors, false),
        };
        errors.push(ConfigProblem::new(Severity::Error, key, message));
        is_kept
    });
    resolution
}

/// Returns whether a key configures TLS, SASL or authorization, or holds a password.
fn is_security_setting(key: &str) -> bool {
    is_security_key(key) || find_scoped_key(key).is_some_and(|key| matches!(key.config_type, ConfigType::Password))
}

/// Returns the value of one placeholder. `setting` returns the keys of its provider.
fn look_up<'a>(
    setting: &dyn Fn(&str) -> Option<&'a str>,
    path: &str,
    key: &str,
    variables: &[(String, String)],
) -> Result<String, ResolveError> {
    let require_allowed = |file: &Path| {
        let Some(allowed) = setting("param.allowed.paths").filter(|paths| !paths.is_empty()) else { return Ok(()) };
        let is_allowed = allowed.split(',').any(|dir| file.starts_with(dir.trim()))
            && file.components().all(|component| component != Component::ParentDir);
        is_allowed.then_some(()).ok_or(ResolveError::NotAllowed("allowed.paths"))
    };
    let class = setting("class").unwrap_or_default();
    match class.strip_prefix(PACKAGE) {
        Some("EnvVarConfigProvider") => {
            let pattern = setting("param.allowlist.pattern").unwrap_or(".*");
            if !Regex::new(&format!("^(?:{pattern})$"))?.is_match(key) {
                return Err(ResolveError::NotAllowed("allowlist.pattern"));
            }
            variables.iter().find(|(name, _)| name == key).map(|(_, value)| value.clone()).ok_or(ResolveError::NotSet)
        }
        Some("FileConfigProvider") => {
            require_allowed(Path::new(path))?;
            let file = Sources::read_utf8_file(Path::new(path));
            let file = file.map_err(|error| ResolveError::Unreadable(error.to_string()));
            file?.properties.remove(key).ok_or(ResolveError::NotSet)
        }
        Some("DirectoryConfigProvider") => {
            let file = Path::new(path).join(key);
            require_allowed(&file)?;
            user_file::read_text(file).map_err(|error| ResolveError::Unreadable(error.to_string()))
        }
        _ => Err(ResolveError::UnknownClass(class.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the resolved value of a key, or its error.
    fn resolved(key: &str, value: &str) -> Result<String, String> {
        let crate_dir = env!("CARGO_MANIFEST_DIR");
        let mut properties: Properties = [
            (PROVIDERS, "env, file,dir,vault"),
            ("config.providers.env.class", &format!("{PACKAGE}EnvVarConfigProvider")),
            ("config.providers.env.param.allowlist.pattern", "ZONE|UNSET"),
            ("config.providers.file.class", &format!("{PACKAGE}FileConfigProvider")),
            ("config.providers.dir.class", &format!("{PACKAGE}DirectoryConfigProvider")),
            ("config.providers.dir.param.allowed.paths", &format!("/opt/kafka,{crate_dir}")),
            ("config.providers.vault.class", "com.example.Vault"),
            (key, &value.replace("DIR", crate_dir)),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
        let variables = ["ZONE", "ZONE_SECRET"].map(|name| (name.to_owned(), "az1".to_owned()));
        let error = resolve(&mut properties, &variables).errors.pop().map(|problem| problem.message);
        assert!(properties.keys().all(|key| !key.starts_with("config.providers.")));
        error.map_or_else(|| Ok(properties[key].clone()), Err)
    }

    #[test]
    fn kafkas_providers_are_built_in() {
        let rack = |value| resolved("broker.rack", value).unwrap();
        assert_eq!(rack("${env:ZONE}-${env::ZONE}/${other:ZONE}${ZONE}"), "az1-az1/${other:ZONE}${ZONE}");
        assert_eq!(rack("${file:DIR/Cargo.toml:name}"), "\"sakia-cli\"");
        assert!(rack("${dir:DIR:Cargo.toml}").starts_with("[package]"));
    }

    #[test]
    fn files_of_providers_are_utf8_and_lose_their_byte_order_mark() {
        let name = format!("sakia-provider-{}", std::process::id());
        let dir = std::env::temp_dir();
        let path = dir.join(&name);
        let rack = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            resolved("broker.rack", &format!("${{file:{}:admin}}", path.display()))
        };
        for content in ["admin=café-1€", "\u{feff}admin=café-1€\r\n", r"admin=caf\u00e9-1\u20ac"] {
            assert_eq!(rack(content.as_bytes()).unwrap(), "café-1€");
        }
        assert!(rack(b"admin=caf\xe9-1").unwrap_err().contains("save it as UTF-8"));
        std::fs::write(&path, "\u{feff}café-1").unwrap();
        let class = format!("{PACKAGE}DirectoryConfigProvider");
        let setting = |name: &str| (name == "class").then_some(class.as_str());
        assert_eq!(look_up(&setting, dir.to_str().unwrap(), &name, &[]).unwrap(), "café-1");
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn unlisted_provider_is_an_error_in_a_security_key() {
        for key in ["http.auth.token", "initial.scram.users", "listener.name.client.plain.sasl.jaas.config"] {
            for providers in [None, Some((PROVIDERS, "file"))] {
                let entries = providers.into_iter().chain([(key, "a${env:SECRET}")]);
                let mut properties: Properties = entries.map(|(key, text)| (key.to_owned(), text.to_owned())).collect();
                let Resolution { mut errors, security_errors, .. } = resolve(&mut properties, &[]);
                errors.extend(security_errors);
                assert_eq!(errors.len(), 1, "{key}");
                assert!(errors[0].message.contains(PROVIDERS) && !errors[0].message.contains("SECRET"));
            }
        }
    }

    #[test]
    fn unresolved_placeholder_is_an_error_only_in_a_key_that_is_read() {
        for (value, reason) in [
            ("${env:UNSET}", "not set"),
            ("${env:ZONE_SECRET}", "allowlist.pattern"),
            ("${file:DIR/Cargo.toml:nothing}", "not set"),
            ("${dir:/etc:passwd}", "allowed.paths"),
            ("${dir:DIR:../../Cargo.toml}", "allowed.paths"),
            ("${vault:secret:key}", "com.example.Vault"),
        ] {
            assert!(resolved("broker.rack", value).unwrap_err().contains(reason), "{value}");
            assert!(resolved("ssl.keystore.key", value).is_ok(), "{value}");
        }
    }
}
