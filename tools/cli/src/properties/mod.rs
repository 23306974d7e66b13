//! Collects the configuration of a process from a file, the environment and the command line, and checks it.
//!
//! Later sources take precedence: the file, the `environment`, then `--override`. The placeholders of Kafka's config
//! `providers` are resolved in the result. `rotation` reads the files behind them again while a node runs.
//! With `--single-node`, the defaults of `single_node` apply to the keys that no source has set.

mod environment;
mod providers;
mod rotation;
mod single_node;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::Args;
use java_properties::{LineContent, PropertiesIter};
use sakia_bench::error::BenchError;
use sakia_bench::sweep::{Host, HostSelection};
use sakia_config::{BrokerConfig, ConfigProblem, Severity, check_config, check_keys};
use sakia_io::user_file;

use crate::error::CliError;
use crate::host;
pub use environment::is_config;
use providers::Resolution;
pub use rotation::SecretWatcher;

pub type Properties = BTreeMap<String, String>;

/// The arguments that configure a broker or controller.
#[derive(Args, Clone, Default)]
pub struct ConfigArgs {
    /// Config file in the format of server.properties; optional if variables such as KAFKA_NODE_ID set everything
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override a config from the file or the environment; may be repeated
    #[arg(long = "override", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
}

/// The arguments of the commands that start a node or check its configuration.
#[derive(Args, Clone)]
pub struct ServerConfigArgs {
    #[command(flatten)]
    sources: ConfigArgs,
    /// Use the defaults of a small broker and controller for tests, which needs no config file
    #[arg(long)]
    single_node: bool,
}

impl ServerConfigArgs {
    /// Reads and checks the configuration. Returns the config unless it has errors, and the problems with errors last.
    pub(crate) fn check(&self) -> Result<(Option<BrokerConfig>, Vec<Finding>), CliError> {
        let (sources, resolution) = self.resolve(self.read_file()?)?;
        Ok(sources.check(resolution))
    }

    fn read_file(&self) -> Result<Sources, CliError> {
        Ok(self.sources.config.as_deref().map(Sources::read_file).transpose()?.unwrap_or_default())
    }

    /// Adds the environment and the overrides to the values of the config file, and replaces the placeholders.
    fn resolve(&self, mut sources: Sources) -> Result<(Sources, Resolution), CliError> {
        let variables = variables();
        environment::apply(&mut sources, &variables)?;
        for text in &self.sources.overrides {
            let (name, value) = key_value("--override", text)?;
            sources.set(name.trim(), value.trim(), Origin::Override);
        }
        let resolution = providers::resolve(&mut sources.properties, &variables);
        if self.single_node {
            single_node::apply(&mut sources);
        }
        Ok((sources, resolution))
    }
}

impl HostSelection for ConfigArgs {
    fn inspect(&self) -> Result<Host, BenchError> {
        let properties =
            read(self.config.as_deref(), &self.overrides).map_err(|error| BenchError::invalid(error.to_string()))?;
        let config_variables = variables().into_iter().map(|(name, _)| name).filter(|name| is_config(name)).collect();
        let (topology, allowed) = host::cpus(&host::read_file);
        Ok(Host { cpus: topology.restricted_to(&allowed), resources: host::detect(), properties, config_variables })
    }
}

/// Where a key was set.
#[derive(Clone, Debug)]
pub enum Origin {
    File { path: PathBuf, line: usize },
    Variable(String),
    Override,
    SingleNode,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) => write!(f, "variable {name}"),
            Self::Override => f.write_str("--override"),
            Self::SingleNode => f.write_str("--single-node"),
        }
    }
}

/// A problem with the origin of its key, if the key was set.
pub struct Finding {
    pub problem: ConfigProblem,
    pub origin: Option<Origin>,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Some(origin) => write!(f, "{origin}: {}", self.problem.message),
            None => f.write_str(&self.problem.message),
        }
    }
}

/// Returns an error with one line for each finding that prevents a start.
pub fn rejection(findings: &[Finding]) -> CliError {
    let errors = findings.iter().filter(|finding| finding.problem.severity == Severity::Error);
    CliError::invalid(errors.map(Finding::to_string).collect::<Vec<_>>().join("\nsakia: "))
}

/// The value of each key, and the source that has set it last.
#[derive(Clone, Default)]
struct Sources {
    properties: Properties,
    origins: BTreeMap<String, Origin>,
    /// The files that variables name and that could not be read.
    warnings: Vec<ConfigProblem>,
}

impl Sources {
    /// Merges the optional file and the environment.
    fn read(file: Option<&Path>) -> Result<Self, CliError> {
        let mut sources = file.map(Self::read_file).transpose()?.unwrap_or_default();
        environment::apply(&mut sources, &variables())?;
        Ok(sources)
    }

    /// Reads a file in Java's properties format. As in Kafka, it is in Latin-1, unless it has a byte order mark.
    fn read_file(path: &Path) -> Result<Self, CliError> {
        let bytes = user_file::read(path).map_err(|error| unreadable(path, &error))?;
        if encoding_rs::Encoding::for_bom(&bytes).is_some() {
            return Self::parse(path, &user_file::decode(&bytes).map_err(|error| unreadable(path, &error))?);
        }
        // The default of the parser is Windows-1252, which differs in 27 characters.
        Self::parse(path, &encoding_rs::mem::decode_latin1(&bytes))
    }

    /// Reads the file of a `FileConfigProvider`, which Kafka decodes as UTF-8.
    fn read_utf8_file(path: &Path) -> Result<Self, CliError> {
        let text = user_file::read_text(path).map_err(|error| unreadable(path, &error))?;
        Self::parse(path, &text)
    }

    fn parse(path: &Path, text: &str) -> Result<Self, CliError> {
        let mut sources = Self::default();
        for entry in PropertiesIter::new_with_encoding(text.as_bytes(), encoding_rs::UTF_8) {
            let entry = entry.map_err(|error| unreadable(path, &error))?;
            if let LineContent::KVPair(name, value) = entry.content() {
                sources.set(name, value, Origin::File { path: path.to_owned(), line: entry.line_number() });
            }
        }
        Ok(sources)
    }

    fn set(&mut self, name: &str, value: &str, origin: Origin) {
        self.properties.insert(name.to_owned(), value.to_owned());
        self.origins.insert(name.to_owned(), origin);
    }

    /// Returns the config unless it has errors, and the problems with errors last.
    fn check(mut self, resolution: Resolution) -> (Option<BrokerConfig>, Vec<Finding>) {
        let Resolution { provided, errors: mut problems, security_errors, .. } = resolution;
        problems.append(&mut self.warnings);
        let mut config = check_config(host::detect(), &self.properties, &provided, &mut problems);
        for error in security_errors {
            // The only warning about a security key with a placeholder is that it has no effect.
            if !problems.iter().any(|other| other.key == error.key && other.severity == Severity::Warning) {
                problems.retain(|other| other.key != error.key);
                problems.push(error);
                config = None;
            }
        }
        (config, self.locate(problems))
    }

    fn locate(&self, mut problems: Vec<ConfigProblem>) -> Vec<Finding> {
        problems.sort_by_key(|problem| problem.severity);
        let origin = |problem: &ConfigProblem| self.origins.get(problem.key.as_ref()?).cloned();
        problems.into_iter().map(|problem| Finding { origin: origin(&problem), problem }).collect()
    }
}

fn unreadable(path: &Path, reason: &dyn fmt::Display) -> CliError {
    CliError::invalid(format!("cannot read {}: {reason}", path.display()))
}

/// Reads a node's configuration for a command that uses a part of it. The keys that the node would ignore are dropped
/// from the file and the environment. `overrides` are meant for the command, so they are added as they are.
pub(crate) fn read(file: Option<&Path>, overrides: &[String]) -> Result<Properties, CliError> {
    let mut sources = Sources::read(file)?;
    let Resolution { provided, errors: mut problems, .. } = providers::resolve(&mut sources.properties, &variables());
    let mut properties = check_keys(&sources.properties, &provided, &mut problems);
    if problems.iter().any(|problem| problem.severity == Severity::Error) {
        return Err(rejection(&sources.locate(problems)));
    }
    add_overrides(&mut properties, overrides)?;
    Ok(properties)
}

/// Reads a properties file as it is.
pub(crate) fn read_file(path: &Path) -> Result<Properties, CliError> {
    Ok(Sources::read_file(path)?.properties)
}

/// Resolves the placeholders of config providers in the properties of a client. Fails if any has no value.
pub(crate) fn resolve_placeholders(mut properties: Properties) -> Result<Properties, CliError> {
    let Resolution { errors, security_errors, other_errors, .. } = providers::resolve(&mut properties, &variables());
    let first = errors.into_iter().chain(security_errors).chain(other_errors).next();
    first.map_or(Ok(properties), |problem| Err(CliError::invalid(problem.message)))
}

/// Returns the environment variables that are valid Unicode. Others cannot be configs.
pub(crate) fn variables() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Adds `key=value` overrides from the command line.
///
/// # Errors
/// Fails if an override has no `=`. The preceding overrides have then been added.
pub fn add_overrides(properties: &mut Properties, texts: &[String]) -> Result<(), CliError> {
    for text in texts {
        let (name, value) = key_value("--override", text)?;
        properties.insert(name.trim().to_owned(), value.trim().to_owned());
    }
    Ok(())
}

/// Splits a `key=value` argument. `option` names the argument in the error message.
pub(crate) fn key_value<'a>(option: &str, text: &'a str) -> Result<(&'a str, &'a str), CliError> {
    // Whatever follows a mistaken separator may be a secret.
    let key = text.split([' ', ':']).next().unwrap_or_default();
    text.split_once('=').ok_or_else(|| CliError::invalid(format!("{option} {key}: must be key=value")))
}

/// Formats properties in the format of `server.properties`.
pub fn to_text(properties: &Properties) -> String {
    properties.iter().map(|(key, value)| format!("{key}={}\n", escape(value))).collect()
}

/// Escapes a value. Files in Java's format are not UTF-8, so the result is ASCII.
fn escape(value: &str) -> String {
    let escape_unit = |(index, unit): (usize, u16)| match u8::try_from(unit) {
        Ok(b'\\') => "\\\\".to_owned(),
        Ok(b'\n') => "\\n".to_owned(),
        Ok(byte) if byte.is_ascii_graphic() || byte == b' ' && index > 0 => char::from(byte).to_string(),
        _ => format!("\\u{unit:04x}"),
    };
    value.encode_utf16().enumerate().map(escape_unit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_latin1_unless_it_has_a_byte_order_mark() {
        let path = std::env::temp_dir().join(format!("sakia-latin1-{}", std::process::id()));
        for (content, expected) in [("rack=ß€", "\u{c3}\u{9f}\u{e2}\u{82}\u{ac}"), ("\u{feff}rack=ß€", "ß€")] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(read_file(&path).unwrap()["rack"], expected);
        }
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn properties_round_trip() {
        let properties = Properties::from([
            ("log.dirs".to_owned(), "/a directory/with \\ and = and : in it".to_owned()),
            ("ssl.keystore.key".to_owned(), " two\r\nlines, ä and €".to_owned()),
            ("remote.wal.storage.url".to_owned(), "s3://b/p?endpoint=http://127.0.0.1:9000&region=x".to_owned()),
        ]);
        let read = java_properties::read(to_text(&properties).as_bytes()).expect("valid");
        assert_eq!(read.into_iter().collect::<Properties>(), properties);
    }
}
