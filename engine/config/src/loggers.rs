//! The log levels of a process, which Kafka exposes as the `BROKER_LOGGER` resource (KIP-412).
//!
//! A logger is `root` or a prefix of Rust module paths. A module logs at the level of the longest prefix that has one.
//! Names have `.` in place of `::`, because Kafka's tools reject colons, but a request may use either. As in Kafka,
//! changes last until the process exits.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use thiserror::Error;

/// The logger whose level applies to every module that no other logger covers.
const ROOT: &str = "root";

/// The logger of the audit log. A request cannot silence it, because that would hide all later changes.
const AUDIT: &str = "audit";

/// Kafka's level names. Sakia logs nothing above `ERROR`, so `FATAL` disables a logger.
const LEVELS: [&str; 6] = ["DEBUG", "ERROR", "FATAL", "INFO", "TRACE", "WARN"];

/// The loggers that are always listed. Kafka's tools alter only listed loggers, but any module below these has one too.
const MODULES: &[&str] = &[
    AUDIT,
    "aws_config",
    "aws_sdk_s3",
    "aws_smithy_runtime",
    "object_store",
    "openraft",
    "sakia",
    "sakia_broker",
    "sakia_broker.api",
    "sakia_broker.server",
    "sakia_cli",
    "sakia_controller",
    "sakia_controller.server",
    "sakia_io",
    "sakia_log",
    "sakia_network",
    "sakia_replica",
    "sakia_replica.cluster",
    "sakia_replica.coordinators",
    "sakia_replica.fetch_session",
    "sakia_replica.partition",
    "sakia_replica.replica_fetcher",
    "sakia_replica.replica_manager",
    "sakia_replica.replica_manager.cleaner",
    "sakia_store",
    "sakia_tiered",
    "sakia_wal",
];

/// The maximum number of loggers that have a level of their own. A request that would exceed it is rejected.
const LOGGERS_MAX: usize = 500;

const NAME_BYTES_MAX: usize = 200;

/// The reason that a change of log levels is rejected.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum LoggerError {
    /// The name is neither a listed logger nor a module below one.
    #[error("Logger {0} does not exist!")]
    UnknownLogger(String),
    #[error(
        "Cannot set the log level of {logger} to {level} as it is not a supported log level. Valid log levels are {}",
        LEVELS.join(", ")
    )]
    UnknownLevel { logger: String, level: String },
    #[error("Removing the log level of the root logger is not allowed")]
    RootRemoved,
    #[error("The audit log cannot be turned off at runtime; set RUST_LOG=info,audit=off and restart the node")]
    AuditSilenced,
    #[error("At most {LOGGERS_MAX} loggers can have a level of their own")]
    TooMany,
}

/// Installs a filter in the syntax of `RUST_LOG`.
type FilterReloader = Box<dyn Fn(&str) + Send>;

pub struct Loggers {
    levels: BTreeMap<String, &'static str>,
    /// The directives of the initial filter that select spans or fields. They stay as they are.
    other_directives: Vec<String>,
    reload: Option<FilterReloader>,
}

/// There is one instance per process, because there is one `tracing` subscriber.
static PROCESS_LOGGERS: Mutex<Loggers> =
    Mutex::new(Loggers { levels: BTreeMap::new(), other_directives: Vec::new(), reload: None });

impl Loggers {
    /// Locks the loggers of this process. They report `FATAL` until [`Self::new`] has replaced them.
    pub fn of_process() -> MutexGuard<'static, Self> {
        PROCESS_LOGGERS.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the loggers for an installed `filter` in the syntax of `RUST_LOG`. `reload` receives each new filter.
    pub fn new(filter: &str, reload: impl Fn(&str) + Send + 'static) -> Self {
        let mut levels = BTreeMap::new();
        let mut other_directives = Vec::new();
        for directive in filter.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
            let (name, level) = directive.split_once('=').unwrap_or((ROOT, directive));
            let name = name.replace("::", ".");
            let level = if level.eq_ignore_ascii_case("off") { "FATAL" } else { level };
            match LEVELS.into_iter().find(|known| known.eq_ignore_ascii_case(level)) {
                Some(level) if is_module_path(&name) => _ = levels.insert(name, level),
                _ => other_directives.push(directive.to_owned()),
            }
        }
        Self { levels, other_directives, reload: Some(Box::new(reload)) }
    }

    /// Returns the effective level of each listed logger, and of each other logger that has a level.
    pub fn describe(&self) -> BTreeMap<String, &'static str> {
        let names = MODULES.iter().copied().chain([ROOT]).chain(self.levels.keys().map(String::as_str));
        names.map(|name| (name.to_owned(), self.level_of(name))).collect()
    }

    /// Sets the level of each named logger, or makes it inherit one if the level is `None`.
    ///
    /// # Errors
    /// Returns the first invalid change. Nothing is changed then.
    pub fn alter(&mut self, changes: &[(&str, Option<&str>)], validate_only: bool) -> Result<(), LoggerError> {
        let mut levels = self.levels.clone();
        for &(name, level) in changes {
            let name = &*name.replace("::", ".");
            if !self.exists(name) {
                return Err(LoggerError::UnknownLogger(name.to_owned()));
            }
            match level {
                None | Some("WARN" | "ERROR" | "FATAL") if name == AUDIT => return Err(LoggerError::AuditSilenced),
                None if name == ROOT => return Err(LoggerError::RootRemoved),
                None => levels.remove(name),
                Some(level) => {
                    let unknown = || LoggerError::UnknownLevel { logger: name.to_owned(), level: level.to_owned() };
                    levels.insert(name.to_owned(), LEVELS.into_iter().find(|it| *it == level).ok_or_else(unknown)?)
                }
            };
        }
        if levels.len() > LOGGERS_MAX {
            return Err(LoggerError::TooMany);
        }
        if !validate_only {
            self.levels = levels;
            if let Some(reload) = &self.reload {
                reload(&self.filter());
            }
        }
        Ok(())
    }

    fn exists(&self, name: &str) -> bool {
        let crate_name = name.split('.').next().unwrap_or_default();
        name == ROOT || self.levels.contains_key(name) || (MODULES.contains(&crate_name) && is_module_path(name))
    }

    fn level_of(&self, name: &str) -> &'static str {
        // The longest prefix of a name is the last one in the order of the map.
        let closest = self.levels.iter().rfind(|(prefix, _)| name.starts_with(prefix.as_str()));
        closest.map(|(_, level)| level).or_else(|| self.levels.get(ROOT)).unwrap_or(&"FATAL")
    }

    fn filter(&self) -> String {
        let directives = self.levels.iter().map(|(name, level)| {
            let level = if *level == "FATAL" { "OFF" } else { level };
            if name == ROOT { level.to_owned() } else { format!("{}={level}", name.replace('.', "::")) }
        });
        directives.chain(self.other_directives.iter().cloned()).collect::<Vec<_>>().join(",")
    }
}

fn is_module_path(name: &str) -> bool {
    let is_identifier =
        |part: &str| !part.is_empty() && part.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
    name.len() <= NAME_BYTES_MAX && name.split('.').all(is_identifier)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn logger_inherits_from_its_longest_prefix_and_each_change_reloads_the_filter() {
        let (sender, filters) = mpsc::channel();
        let mut loggers = Loggers::new("info,openraft=off,a[b]=debug", move |it| sender.send(it.to_owned()).unwrap());
        let changes = [("sakia_broker", Some("DEBUG")), ("sakia_broker.api::fetch", Some("FATAL")), ("openraft", None)];
        loggers.alter(&changes, true).unwrap();
        assert_eq!((loggers.describe()["openraft"], filters.try_recv().ok()), ("FATAL", None));
        loggers.alter(&changes, false).unwrap();
        assert_eq!(filters.try_recv().unwrap(), "INFO,sakia_broker=DEBUG,sakia_broker::api::fetch=OFF,a[b]=debug");
        let levels = loggers.describe();
        let names = ["root", "openraft", "sakia", "sakia_broker.api", "sakia_broker.api.fetch"];
        assert_eq!(names.map(|name| levels[name]), ["INFO", "INFO", "INFO", "DEBUG", "FATAL"]);
    }

    #[test]
    fn invalid_change_rejects_the_whole_request() {
        let mut loggers = Loggers::new("info", |_| panic!("nothing is changed"));
        for change in [
            ("kafka.server.KafkaApis", Some("DEBUG")),
            ("sakia_log::a,b", Some("DEBUG")),
            ("sakia_log::", None),
            ("sakia_log", Some("debug")),
            ("root", None),
            ("audit", None),
            ("audit", Some("WARN")),
        ] {
            assert!(loggers.alter(&[("sakia_io", Some("WARN")), change], false).is_err(), "{change:?}");
        }
        let names: Vec<String> = (0..LOGGERS_MAX).map(|number| format!("sakia::m{number}")).collect();
        let changes: Vec<_> = names.iter().map(|name| (name.as_str(), Some("WARN"))).collect();
        assert_eq!(loggers.alter(&changes, false), Err(LoggerError::TooMany));
        assert_eq!(loggers.describe()["sakia_io"], "INFO");
    }

    #[test]
    fn listed_modules_of_the_broker_exist() {
        for (name, module) in MODULES.iter().filter_map(|name| name.strip_prefix("sakia_")?.split_once('.')) {
            let sources = format!("../{name}/src");
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(sources).join(module.replace('.', "/"));
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{module}");
        }
    }
}
