//! Routes requests to partition leaders and group coordinators, and repeats them when those change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{panic, thread};

use sakia_io::Backoff;
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::metadata::MetadataResponse;

use crate::connector::REQUEST_TIMEOUT;
use crate::routing::{Leader, Routing, TopicPartition, partition_name, partitions_of, topic_names};
use crate::{Bootstrap, BrokerAddress, Client, ClientError, Connector, Isolation};

/// How long a broker may take to learn of a new topic. A topic counts as missing only after this time.
const TOPIC_PROPAGATION: Duration = Duration::from_secs(2);

/// How often the broker that supplies the metadata is asked whether it has been cut off from the cluster.
const CUT_OFF_CHECK_INTERVAL: Duration = Duration::from_secs(10);

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Failures that last for less than this time, such as an orderly leader change, are not reported.
pub(crate) const SILENT_RETRIES: Duration = Duration::from_secs(2);

/// The outcome for each partition in the response of one broker.
pub type PartitionResponses<T> = BTreeMap<TopicPartition, Result<T, ClientError>>;

/// The outcome of an operation for each broker ID.
pub type BrokerResults<T> = BTreeMap<i32, Result<T, ClientError>>;

/// The outcome of an operation on many partitions.
#[derive(Debug)]
pub struct PartitionResults<T> {
    /// The values of the partitions that succeeded.
    pub values: BTreeMap<TopicPartition, T>,
    /// The reasons why the other partitions failed, or `None` if all succeeded.
    pub error: Option<ClientError>,
}

impl<T> PartitionResults<T> {
    /// Returns the values of all partitions.
    ///
    /// # Errors
    /// Returns the combined error of the partitions that have failed, and discards the values of the others.
    pub fn complete(self) -> Result<BTreeMap<TopicPartition, T>, ClientError> {
        self.error.map_or(Ok(self.values), Err)
    }
}

/// A connection that is opened on first use, and again after a failure.
#[derive(Debug)]
pub(crate) struct BrokerHandle {
    pub(crate) address: BrokerAddress,
    connector: Connector,
    timeout: Duration,
    client: Option<Client>,
}

impl BrokerHandle {
    pub(crate) fn run<T>(
        &mut self,
        operation: impl FnOnce(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => self.connector.connect_with_timeout(&self.address, self.timeout)?,
        };
        let result = operation(&mut client);
        self.client = (!result.as_ref().is_err_and(ClientError::is_connection_failure)).then_some(client);
        result
    }
}

/// A client of a whole cluster. It keeps at most one connection per broker, and one more for metadata.
///
/// An operation that fails with a retriable error is repeated until the retry timeout. If that takes more than two
/// seconds, the client says so on standard error.
#[derive(Debug)]
pub struct ClusterClient {
    bootstrap: Bootstrap,
    /// The connection for requests that any broker handles, or the address at which it has failed.
    any_broker: Result<Client, BrokerAddress>,
    /// When that broker was last checked for being cut off.
    checked_at: Instant,
    routing: Routing,
    connections: BTreeMap<BrokerAddress, Client>,
    request_timeout: Duration,
    retry_timeout: Duration,
    interrupt: Arc<AtomicBool>,
}

impl ClusterClient {
    /// Connects to the first broker that responds. With a `retry_timeout` of zero, each operation is attempted once.
    ///
    /// # Errors
    /// Those of [`Bootstrap::connect`]. `retry_timeout` does not apply to this first connection.
    pub fn connect(bootstrap: &Bootstrap, retry_timeout: Duration) -> Result<Self, ClientError> {
        Ok(Self {
            any_broker: Ok(bootstrap.connect()?),
            checked_at: Instant::now(),
            bootstrap: bootstrap.clone(),
            routing: Routing::default(),
            connections: BTreeMap::new(),
            request_timeout: REQUEST_TIMEOUT,
            retry_timeout,
            interrupt: Arc::default(),
        })
    }

    /// Sets the time within which leaders and coordinators must accept a connection and respond to each request.
    #[must_use]
    pub fn with_request_timeout(self, request_timeout: Duration) -> Self {
        Self { request_timeout, ..self }
    }

    /// Sets a flag that shortens the retry timeout to two seconds when it becomes `true`. That is enough for a last
    /// operation to replace a connection that the broker has closed.
    #[must_use]
    pub fn with_interrupt(self, interrupt: Arc<AtomicBool>) -> Self {
        Self { interrupt, ..self }
    }

    /// Runs an operation once, on any broker.
    ///
    /// # Errors
    /// Fails if no known broker accepts a connection, or with the error of `operation`. After a connection failure, the
    /// next call tries the other brokers first.
    pub fn on_any_broker<T>(
        &mut self,
        operation: impl FnOnce(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if let Ok(client) = &mut self.any_broker
            && self.checked_at.elapsed() >= CUT_OFF_CHECK_INTERVAL
        {
            self.checked_at = Instant::now();
            if client.is_cut_off().unwrap_or(true) {
                self.any_broker = Err(client.address().clone());
            }
        }
        let client = match &mut self.any_broker {
            Ok(client) => client,
            Err(failed) => {
                let known: BTreeSet<_> = self.routing.addresses().chain(&self.bootstrap.addresses).cloned().collect();
                let mut addresses = Vec::from_iter(known);
                addresses.sort_by_key(|address| *address == *failed);
                self.any_broker = Ok(self.bootstrap.connector.connect_any(&addresses)?);
                self.checked_at = Instant::now();
                return self.on_any_broker(operation);
            }
        };
        let result = operation(client);
        if result.as_ref().is_err_and(ClientError::is_connection_failure) {
            self.any_broker = Err(client.address().clone());
        }
        result
    }

    /// Fetches metadata like [`Client::metadata`], and remembers the brokers and the leaders.
    ///
    /// # Errors
    /// Fails if the request fails. The error codes of topics and partitions are not checked.
    pub fn refresh(&mut self, topics: Option<&[String]>) -> Result<MetadataResponse, ClientError> {
        let metadata = self.on_any_broker(|client| client.metadata(topics))?;
        self.routing.update(&metadata)?;
        self.connections.retain(|address, _| self.routing.addresses().any(|known| known == address));
        Ok(metadata)
    }

    /// Refreshes the metadata of the topics and returns all their partitions.
    ///
    /// # Errors
    /// Fails if the request fails, or if a topic does not exist or may not be described.
    pub fn partitions(&mut self, topics: &[String]) -> Result<BTreeSet<TopicPartition>, ClientError> {
        let mut retry = Retry::new(TOPIC_PROPAGATION, &self.interrupt);
        loop {
            match partitions_of(&self.refresh(Some(topics))?) {
                Err(error) if error.is_retriable() && retry.back_off() => {}
                result => return result,
            }
        }
    }

    /// Waits until every partition of the topics has a leader that serves it, and returns their metadata. A broker
    /// starts to serve a new partition shortly after the metadata names it as the leader.
    ///
    /// # Errors
    /// Fails if a request fails, or with [`ClientError::TimedOut`], which includes the last error code.
    pub fn wait_for_leaders(&mut self, topics: &[String], timeout: Duration) -> Result<MetadataResponse, ClientError> {
        let started = Instant::now();
        loop {
            let metadata = self.refresh(Some(topics))?;
            let error = match self.probe_leaders(&metadata) {
                Ok(()) => return Ok(metadata),
                Err(error) if error.code().is_some() && error.is_retriable() => error,
                Err(error) => return Err(error),
            };
            if started.elapsed() >= timeout {
                let seconds = timeout.as_secs();
                return Err(ClientError::TimedOut(format!("no leader became available within {seconds} s: {error}")));
            }
            thread::sleep(BACKOFF_MIN);
        }
    }

    /// Asks once for the end offset of every partition, and returns the first failure.
    fn probe_leaders(&mut self, metadata: &MetadataResponse) -> Result<(), ClientError> {
        let partitions = partitions_of(metadata)?;
        let queries: Vec<_> = partitions.iter().map(|partition| (partition, &())).collect();
        let probe = |client: &mut Client, queries: &[(&TopicPartition, &())]| {
            let partitions = queries.iter().map(|(partition, _)| *partition);
            client.partition_offsets(partitions, LATEST, Isolation::ReadUncommitted)
        };
        let failures = self.attempt(&queries, &probe, &mut BTreeMap::new());
        failures.into_iter().next().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Like [`Self::partitions`], but returns no partitions while no broker is reachable.
    pub(crate) fn try_partitions(&mut self, topics: &[String]) -> Result<BTreeSet<TopicPartition>, ClientError> {
        match self.partitions(topics) {
            Err(error) if error.is_retriable() && error.code().is_none() => Ok(BTreeSet::new()),
            result => result,
        }
    }

    /// Runs an operation on the coordinator of a group. The operation may be repeated.
    ///
    /// # Errors
    /// Returns the first error that is not retriable, or the last error at the retry timeout.
    pub fn on_coordinator<T>(
        &mut self,
        group: &str,
        operation: impl Fn(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.on_coordinator_within(self.retry_timeout, group, operation)
    }

    pub(crate) fn on_coordinator_within<T>(
        &mut self,
        timeout: Duration,
        group: &str,
        operation: impl Fn(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.with_retries_within(timeout, |cluster| {
            let address = cluster.on_any_broker(|client| client.find_coordinator(group))?;
            cluster.on_broker(&address, &operation)
        })
    }

    /// Runs an operation once, on the broker at `address`.
    ///
    /// # Errors
    /// Fails if the broker cannot be connected to, or with the error of `operation`.
    pub fn on_broker<T>(
        &mut self,
        address: &BrokerAddress,
        operation: impl FnOnce(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut broker = self.check_out(address);
        let result = broker.run(operation);
        self.check_in(broker);
        result
    }

    /// Runs an operation once on each unfenced broker in turn, and passes it the broker's ID.
    ///
    /// # Errors
    /// Fails only if the brokers cannot be listed. If one of them fails, the operation still runs on the others.
    pub fn on_each_broker<T>(
        &mut self,
        mut operation: impl FnMut(i32, &mut Client) -> Result<T, ClientError>,
    ) -> Result<BrokerResults<T>, ClientError> {
        let mut results = BrokerResults::new();
        for broker in self.refresh(Some(&[]))?.brokers {
            let result = self.on_broker(&BrokerAddress::of(&broker)?, |client| operation(broker.node_id, client));
            results.insert(broker.node_id, result);
        }
        Ok(results)
    }

    /// Repeats an operation until it succeeds, fails with an error that is not retriable, or the retry timeout ends.
    ///
    /// # Errors
    /// Returns the first error that is not retriable, or the last error at the retry timeout or an interrupt.
    pub fn with_retries<T>(
        &mut self,
        operation: impl Fn(&mut Self) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.with_retries_within(self.retry_timeout, operation)
    }

    fn with_retries_within<T>(
        &mut self,
        timeout: Duration,
        operation: impl Fn(&mut Self) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut retry = Retry::new(timeout, &self.interrupt);
        loop {
            match operation(self) {
                Err(error) if error.is_retriable() && retry.report_and_back_off(&error) => {}
                result => return result,
            }
        }
    }

    /// Runs an operation on all leaders concurrently. It receives the queries of the leader's partitions in order, and
    /// is repeated for those that fail with a retriable error.
    ///
    /// The first attempt uses the leaders that [`Self::refresh`] or [`Self::partitions`] has found.
    pub fn on_leaders<Q: Sync, T: Send>(
        &mut self,
        queries: &BTreeMap<TopicPartition, Q>,
        operation: impl Fn(&mut Client, &[(&TopicPartition, &Q)]) -> Result<PartitionResponses<T>, ClientError> + Sync,
    ) -> PartitionResults<T> {
        let mut retry = Retry::new(self.retry_timeout, &self.interrupt);
        let mut pending: Vec<(&TopicPartition, &Q)> = queries.iter().collect();
        let mut values = BTreeMap::new();
        let mut errors = Vec::new();
        loop {
            let mut retriable: BTreeSet<&TopicPartition> = BTreeSet::new();
            let mut last_errors = Vec::new();
            for (partitions, error) in self.attempt(&pending, &operation, &mut values) {
                if error.is_retriable() {
                    retriable.extend(partitions);
                    last_errors.push(error);
                } else {
                    errors.push(error);
                }
            }
            if !last_errors.first().is_some_and(|error| retry.report_and_back_off(error)) {
                errors.append(&mut last_errors);
                break;
            }
            pending.retain(|(partition, _)| retriable.contains(partition));
            if let Err(error) = self.try_partitions(&topic_names(retriable)) {
                errors.push(error);
                break;
            }
        }
        PartitionResults { values, error: ClientError::combine(errors) }
    }

    /// Adds the results of one attempt to `values`, and returns each error with the partitions that it affects.
    fn attempt<'a, Q: Sync, T: Send, F>(
        &mut self,
        queries: &[(&'a TopicPartition, &Q)],
        operation: &F,
        values: &mut BTreeMap<TopicPartition, T>,
    ) -> Vec<(Vec<&'a TopicPartition>, ClientError)>
    where
        F: Fn(&mut Client, &[(&TopicPartition, &Q)]) -> Result<PartitionResponses<T>, ClientError> + Sync,
    {
        let mut failures = Vec::new();
        let mut by_leader: BTreeMap<BrokerAddress, Vec<(&'a TopicPartition, &Q)>> = BTreeMap::new();
        for &(partition, query) in queries {
            match self.leader(partition) {
                Ok(leader) => by_leader.entry(leader.address.clone()).or_default().push((partition, query)),
                Err(error) => failures.push((vec![partition], error)),
            }
        }
        let shares = by_leader.iter().map(|(address, queries)| (address, queries.as_slice()));
        let responses = self.run_concurrently(shares, operation);
        for (queries, response) in by_leader.into_values().zip(responses) {
            let partitions = queries.into_iter().map(|(partition, _)| partition);
            match response {
                Err(error) => failures.push((partitions.collect(), error)),
                Ok(mut response) => {
                    for partition in partitions {
                        match response.remove(partition).unwrap_or_else(|| Err(omitted(partition))) {
                            Ok(value) => drop(values.insert(partition.clone(), value)),
                            Err(error) => failures.push((vec![partition], error)),
                        }
                    }
                }
            }
        }
        failures
    }

    /// Runs an operation for each share of some work, with a thread and a connection for each. The results are in the
    /// order of the shares.
    pub(crate) fn run_concurrently<'a, S: Sync + 'a, T: Send>(
        &mut self,
        shares: impl Iterator<Item = (&'a BrokerAddress, &'a [S])>,
        operation: impl Fn(&mut Client, &[S]) -> Result<T, ClientError> + Sync,
    ) -> Vec<Result<T, ClientError>> {
        let mut shares: Vec<_> = shares.map(|(address, share)| (self.check_out(address), share)).collect();
        let results = thread::scope(|scope| {
            let mut threads = Vec::new();
            for (broker, share) in &mut shares {
                threads.push(scope.spawn(|| broker.run(|client| operation(client, share))));
            }
            let joined = threads.into_iter().map(|thread| thread.join());
            joined.map(|result| result.unwrap_or_else(|cause| panic::resume_unwind(cause))).collect()
        });
        shares.into_iter().for_each(|(broker, _)| self.check_in(broker));
        results
    }

    /// Returns the leader of a partition as of the last refresh.
    ///
    /// # Errors
    /// Fails with `LEADER_NOT_AVAILABLE` if no leader is known.
    pub fn leader(&self, partition: &TopicPartition) -> Result<&Leader, ClientError> {
        self.routing.leader(partition)
    }

    pub(crate) fn retry_timeout(&self) -> Duration {
        self.retry_timeout
    }

    /// Takes the connection to a broker out of the pool, so that another thread can use it.
    pub(crate) fn check_out(&mut self, address: &BrokerAddress) -> BrokerHandle {
        BrokerHandle {
            address: address.clone(),
            connector: self.bootstrap.connector.clone(),
            timeout: self.request_timeout,
            client: self.connections.remove(address),
        }
    }

    pub(crate) fn check_in(&mut self, broker: BrokerHandle) {
        self.connections.extend(broker.client.map(|client| (broker.address, client)));
    }
}

/// The deadline and the exponential backoff of one operation.
struct Retry {
    started: Instant,
    timeout: Duration,
    backoff: Backoff,
    is_reported: bool,
    interrupt: Arc<AtomicBool>,
}

impl Retry {
    fn new(timeout: Duration, interrupt: &Arc<AtomicBool>) -> Self {
        let interrupt = Arc::clone(interrupt);
        Self {
            started: Instant::now(),
            timeout,
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            is_reported: false,
            interrupt,
        }
    }

    /// Sleeps before the next attempt, or returns `false` if there must be none.
    fn back_off(&mut self) -> bool {
        let elapsed = self.started.elapsed();
        if elapsed >= self.timeout || elapsed >= SILENT_RETRIES && self.interrupt.load(Ordering::Relaxed) {
            return false;
        }
        thread::sleep(self.backoff.next_delay());
        true
    }

    fn report_and_back_off(&mut self, error: &ClientError) -> bool {
        if !self.is_reported && (SILENT_RETRIES..self.timeout).contains(&self.started.elapsed()) {
            self.is_reported = true;
            eprintln!("retrying for up to {} s: {error}", self.timeout.as_secs());
        }
        self.back_off()
    }
}

fn omitted(partition: &TopicPartition) -> ClientError {
    ClientError::InvalidResponse(format!("{}: the response omits the partition", partition_name(partition)))
}
