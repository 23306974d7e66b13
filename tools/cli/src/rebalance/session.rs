//! A connection to the cluster that outlasts restarts of brokers and controllers, and the requests that use it.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use sakia_client::{BrokerAddress, Client, ClientError, Connector, ElectionType, TopicPartition, check};
use sakia_config::ResourceType;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use crate::ConnectionArgs;
use crate::config::{DELETE, SET, TOPIC};
use crate::error::CliError;

/// How long a request is repeated after transient failures. It covers a broker's session timeout and a failover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How often the preferred leaders are elected if some transfers of leadership do not complete in time.
const ELECTION_ATTEMPTS_MAX: usize = 3;

const TOPICS_PER_VALIDATION: usize = 1000;

/// A config key with its new value, or with `None` to remove the override.
pub(super) type ConfigChange = (&'static str, Option<String>);

pub(super) struct Session {
    /// `None` after a failure, until the next attempt connects again.
    client: Option<Client>,
    bootstrap_servers: Vec<BrokerAddress>,
    /// The bootstrap servers and the live brokers, in the order in which they are tried.
    addresses: Vec<BrokerAddress>,
    connector: Connector,
}

impl Session {
    pub(super) fn connect(connection: &ConnectionArgs) -> Result<Self, CliError> {
        Ok(Self { client: Some(connection.connect()?), ..Self::new(connection)? })
    }

    /// Returns a session that connects with its first request.
    pub(super) fn new(connection: &ConnectionArgs) -> Result<Self, CliError> {
        let bootstrap = connection.bootstrap()?;
        Ok(Self {
            client: None,
            bootstrap_servers: bootstrap.addresses.clone(),
            addresses: bootstrap.addresses.clone(),
            connector: bootstrap.connector.clone(),
        })
    }

    pub(super) fn set_brokers(&mut self, brokers: Vec<BrokerAddress>) {
        self.addresses.retain(|address| brokers.contains(address) || self.bootstrap_servers.contains(address));
        for address in brokers {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
    }

    /// Runs an idempotent operation, and repeats it after transient failures for up to [`RETRY_TIMEOUT`].
    ///
    /// A broker may accept connections although it has lost the cluster, so one that has failed is tried last.
    pub(super) fn run<T>(
        &mut self,
        mut operation: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let result = self.client.take().map_or_else(|| self.connector.connect_any(&self.addresses), Ok).and_then(
                |mut client| {
                    let result = operation(&mut client);
                    match &result {
                        Ok(_) => self.client = Some(client),
                        Err(_) => self.addresses.sort_by_key(|address| address == client.address()),
                    }
                    result
                },
            );
            match result {
                Err(error) if is_transient(&error) && Instant::now() < deadline => thread::sleep(RETRY_DELAY),
                result => return result,
            }
        }
    }

    pub(super) fn alter_topics(&mut self, topics: &[(&str, [ConfigChange; 2])]) -> Result<(), ClientError> {
        let resources: Vec<_> = topics.iter().map(|(topic, changes)| resource(TOPIC, topic, changes)).collect();
        self.run(|client| alter_configs(client, resources.clone()))
    }

    /// Returns those of `topics` for which the cluster would reject the `changes`. Nothing is changed.
    pub(super) fn unalterable_topics(
        &mut self,
        topics: &[&str],
        changes: &[ConfigChange],
    ) -> Result<BTreeSet<String>, ClientError> {
        let mut unalterable = BTreeSet::new();
        for topics in topics.chunks(TOPICS_PER_VALIDATION) {
            let resources = topics.iter().map(|topic| resource(TOPIC, topic, changes)).collect();
            let request = IncrementalAlterConfigsRequest { resources, validate_only: true };
            let results = self.run(|client| client.call(&request))?.responses.into_iter();
            unalterable.extend(results.filter(|it| it.error_code != ErrorCode::None.code()).map(|it| it.resource_name));
        }
        Ok(unalterable)
    }

    pub(super) fn alter_broker_defaults(&mut self, changes: &[ConfigChange]) -> Result<(), ClientError> {
        self.run(|client| alter_configs(client, vec![resource(ResourceType::Broker.to_wire(), "", changes)]))
    }

    /// Changes the configs of each live broker for which `is_selected` holds. Only a broker itself accepts them.
    pub(super) fn alter_brokers(
        &mut self,
        is_selected: impl Fn(i32) -> bool,
        changes: &[ConfigChange],
    ) -> Result<(), ClientError> {
        self.run(|client| {
            for broker in client.metadata(Some(&[]))?.brokers.iter().filter(|broker| is_selected(broker.node_id)) {
                let resource = resource(ResourceType::Broker.to_wire(), &broker.node_id.to_string(), changes);
                alter_configs(&mut client.connect_to(&BrokerAddress::of(broker)?)?, vec![resource])?;
            }
            Ok(())
        })
    }

    /// Elects the preferred leaders of `partitions`, or of all partitions. A partition whose preferred leader is down
    /// or behind keeps its leader, which is reported but is not an error.
    pub(super) fn elect_preferred_leaders(&mut self, partitions: Option<&[TopicPartition]>) -> Result<(), ClientError> {
        let mut failures = Vec::new();
        for _ in 0..ELECTION_ATTEMPTS_MAX {
            let results = self.run(|client| client.elect_leaders(ElectionType::Preferred, partitions))?;
            failures = results.into_values().filter_map(|result| result.err()?.code()).collect();
            if !failures.contains(&ErrorCode::RequestTimedOut) {
                break;
            }
        }
        if !failures.is_empty() {
            let count = failures.len();
            eprintln!("the preferred leaders of {count} partitions are down, behind or in maintenance mode");
        }
        Ok(())
    }
}

/// Accepts the error for a topic that was deleted while the command ran.
pub(super) fn ignore_deleted(result: Result<(), ClientError>) -> Result<(), ClientError> {
    match result.as_ref().map_err(ClientError::code) {
        Err(Some(ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId)) => Ok(()),
        _ => result,
    }
}

fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::TimedOut(_) => true,
        ClientError::Multiple(errors) => errors.iter().all(is_transient),
        _ => error.is_retriable(),
    }
}

fn resource(resource_type: i8, name: &str, changes: &[ConfigChange]) -> AlterConfigsResource {
    let config = |(name, value): &ConfigChange| AlterableConfig {
        name: (*name).to_owned(),
        config_operation: if value.is_some() { SET } else { DELETE },
        value: value.clone(),
    };
    AlterConfigsResource {
        resource_type,
        resource_name: name.to_owned(),
        configs: changes.iter().map(config).collect(),
    }
}

fn alter_configs(client: &mut Client, resources: Vec<AlterConfigsResource>) -> Result<(), ClientError> {
    let response = client.call(&IncrementalAlterConfigsRequest { resources, validate_only: false })?;
    response.responses.iter().try_for_each(|result| {
        let kind = if result.resource_type == TOPIC { "topic" } else { "broker" };
        let resource = format!("configs of {kind} {}", result.resource_name);
        ignore_deleted(check(result.error_code, &resource, result.error_message.as_deref()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_to_a_starting_broker_is_retried_and_an_invalid_move_is_not() {
        let rejection = |code: ErrorCode| check(code.code(), "orders-0", None).unwrap_err();
        assert!(is_transient(&rejection(ErrorCode::KafkaStorageError)));
        assert!(!is_transient(&rejection(ErrorCode::InvalidReplicaAssignment)));
    }
}
