//! Reads the files behind placeholders and variables again while a node runs, so that secrets can be rotated.
//!
//! The config file itself is not read again, so an edit that is meant for the next restart has no effect before it.

use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_network::node_security::CredentialUpdates;
use tracing::{info, warn};

use super::{Finding, Properties, ServerConfigArgs, Sources, rejection};
use crate::error::CliError;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub struct SecretWatcher {
    args: ServerConfigArgs,
    /// The config file as it was at startup.
    file: Sources,
    /// The values that the node has last received.
    values: Properties,
}

impl SecretWatcher {
    /// # Errors
    /// Fails if the config file cannot be read or is not in Java's properties format.
    pub fn new(args: &ServerConfigArgs) -> Result<Self, CliError> {
        Ok(Self { file: args.read_file()?, args: args.clone(), values: Properties::new() })
    }

    /// Returns the config with which the node starts, like `ServerConfigArgs::check`.
    ///
    /// # Errors
    /// Fails if an override is not `key=value` or the environment cannot be applied, for example because a variable
    /// names an unreadable file. Invalid config values are reported as findings instead.
    pub fn check(&mut self) -> Result<(Option<BrokerConfig>, Vec<Finding>), CliError> {
        let (sources, resolution) = self.args.resolve(self.file.clone())?;
        self.values.clone_from(&sources.properties);
        Ok(sources.check(resolution))
    }

    /// Passes each valid change to the node, for as long as the process runs.
    pub fn run(mut self, updates: &CredentialUpdates) {
        let mut last_error = None;
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let error = match self.poll() {
                Ok(Some(config)) => {
                    updates.send(config.security);
                    None
                }
                Ok(None) => None,
                Err(error) => Some(error.to_string()),
            };
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                warn!("failed to read the secrets again; keeping the previous ones: {error}");
            }
            last_error = error;
        }
    }

    /// Returns the config, unless its values are unchanged.
    fn poll(&mut self) -> Result<Option<BrokerConfig>, CliError> {
        let (sources, resolution) = self.args.resolve(self.file.clone())?;
        if self.values == sources.properties {
            return Ok(None);
        }
        let values = sources.properties.clone();
        // A file is empty while it is being rewritten, and an empty truststore would mean trusting the system's CAs.
        let is_set = |values: &Properties, key: &str| values.get(key).is_some_and(|value| !value.trim().is_empty());
        if let Some(key) = self.values.keys().find(|key| is_set(&self.values, key) && !is_set(&values, key)) {
            return Err(CliError::invalid(format!("the value of {key} has become empty")));
        }
        let (config, findings) = sources.check(resolution);
        let config = config.ok_or_else(|| rejection(&findings))?;
        let keys: Vec<_> = values.keys().filter(|key| self.values.get(*key) != values.get(*key)).collect();
        info!(?keys, "values from files have changed; credentials apply now, and other settings after a restart");
        self.values = values;
        Ok(Some(config))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::properties::ConfigArgs;

    #[test]
    fn only_valid_changes_of_secret_files_are_adopted() {
        let dir = std::env::temp_dir().join(format!("sakia-secrets-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.join(name), text).unwrap();
        let text = format!(
            "node.id=1\nlog.dirs=/data\ncontroller.quorum.voters=3@c:9093\nlisteners=PLAINTEXT://b:9092\n\
             config.providers=dir\n\
             config.providers.dir.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider\n\
             http.auth.token=${{dir:{0}:token}}\nbroker.rack=${{dir:{0}:rack}}\n",
            dir.display()
        );
        write("server.properties", &text);
        write("token", "first");
        write("rack", "a");
        let sources = ConfigArgs { config: Some(dir.join("server.properties")), overrides: Vec::new() };
        let args = ServerConfigArgs { sources, single_node: false };
        let mut watcher = SecretWatcher::new(&args).unwrap();
        assert!(watcher.check().unwrap().0.is_some());
        let token = |config: BrokerConfig| config.security.http.token.unwrap().expose().to_owned();
        let mut poll = || watcher.poll().map(|config| config.map(token)).map_err(drop);
        write("server.properties", "");
        assert_eq!(poll(), Ok(None));
        write("token", "");
        assert_eq!(poll(), Err(()));
        write("token", "second");
        assert_eq!(poll(), Ok(Some("second".to_owned())));
        write("rack", "");
        assert_eq!(poll(), Err(()));
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(poll(), Err(()));
    }
}
