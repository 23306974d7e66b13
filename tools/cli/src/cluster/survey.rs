//! Queries all brokers at once and with a short timeout, for the commands that must work while nodes are down or hung.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use clap::Args;
use sakia_admin::parse;
use sakia_client::{Bootstrap, BrokerAddress, Client, ClientError, Connector};
use sakia_protocol::messages::describe_cluster::DescribeClusterBroker;
use sakia_protocol::messages::metadata::MetadataResponseTopic;

#[derive(Args, Clone, Copy)]
pub struct TimeoutArgs {
    /// Time after which a node counts as unresponsive
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_timeout)]
    pub(crate) request_timeout: Duration,
}

pub(crate) fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let is_plausible = |timeout: &Duration| (Duration::from_secs(1)..=Duration::from_hours(168)).contains(timeout);
    parse::duration(text).ok().filter(is_plausible).ok_or("expected a time from 1s to 7d, such as 30s or 10m")
}

/// One broker's view of the cluster, with the means to query the others.
pub(crate) struct Survey {
    pub(crate) cluster_id: String,
    /// All registered brokers, including the fenced ones, ordered by id.
    pub(crate) brokers: Vec<DescribeClusterBroker>,
    /// The topics that the user may describe.
    pub(crate) topics: Vec<MetadataResponseTopic>,
    /// The broker whose view this is.
    address: BrokerAddress,
    connector: Connector,
    timeout: Duration,
}

impl Survey {
    /// Returns the view of the bootstrap server that responds first.
    ///
    /// # Errors
    /// If none does, the error is a failure of TLS or SASL if there was one, and otherwise lists all failures.
    pub(crate) fn start(bootstrap: &Bootstrap, timeout: Duration) -> Result<Self, ClientError> {
        let (sender, results) = mpsc::channel();
        for address in bootstrap.addresses.clone() {
            let sender = sender.clone();
            let connector = bootstrap.connector.quiet();
            // The thread is not joined, so that a hung broker delays nothing. Its timeout ends it.
            thread::spawn(move || {
                let _ = sender.send(Self::read(address, connector, timeout));
            });
        }
        drop(sender);
        let mut errors = Vec::new();
        for result in results {
            match result {
                Ok(survey) => return Ok(survey),
                Err(error) => errors.push(error),
            }
        }
        Err(match errors.iter().position(|error| !is_unresponsive(error)) {
            Some(position) => errors.swap_remove(position),
            None if errors.is_empty() => ClientError::InvalidArgument("name a broker with -b".to_owned()),
            None => ClientError::Multiple(errors),
        })
    }

    fn read(address: BrokerAddress, connector: Connector, timeout: Duration) -> Result<Self, ClientError> {
        let mut client = connector.connect_with_timeout(&address, timeout)?;
        let topics = client.metadata(None)?.topics;
        let mut cluster = client.describe_cluster()?;
        cluster.brokers.sort_unstable_by_key(|broker| broker.broker_id);
        Ok(Self { cluster_id: cluster.cluster_id, brokers: cluster.brokers, topics, address, connector, timeout })
    }

    /// Runs `operation` on a new connection to the broker that has responded.
    pub(crate) fn on_responding_broker<T>(
        &self,
        operation: impl FnOnce(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        operation(&mut self.connector.connect_with_timeout(&self.address, self.timeout)?)
    }

    /// Runs `operation` for all unfenced brokers concurrently, and returns the result for each broker id.
    pub(crate) fn on_each_broker<T: Send>(
        &self,
        operation: impl Fn(i32, &mut Client) -> Result<T, ClientError> + Sync,
    ) -> Vec<(i32, Result<T, ClientError>)> {
        let run = &|broker: &DescribeClusterBroker| {
            let address = BrokerAddress::advertised(broker.broker_id, &broker.host, broker.port)?;
            operation(broker.broker_id, &mut self.connector.connect_with_timeout(&address, self.timeout)?)
        };
        thread::scope(|scope| {
            let unfenced = self.brokers.iter().filter(|broker| !broker.is_fenced);
            let threads: Vec<_> = unfenced.map(|it| (it.broker_id, scope.spawn(move || run(it)))).collect();
            threads.into_iter().map(|(id, thread)| (id, join(thread))).collect()
        })
    }
}

/// Waits for a thread, and continues its panic if it had one.
pub(crate) fn join<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns whether a node is down or hung, as opposed to having rejected the client or its request.
pub(super) fn is_unresponsive(error: &ClientError) -> bool {
    matches!(error, ClientError::Unreachable { .. } | ClientError::Request { .. } | ClientError::Multiple(_))
}
