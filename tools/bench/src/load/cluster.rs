//! The partitions of a load, their leaders, and the task that refreshes the metadata.
//!
//! Everywhere else in the load generator, a partition is an index into the [`PartitionTable`], and a broker is an index
//! into [`Routing::brokers`]. Neither index ever changes.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use glommio::timer::sleep;
use sakia_client::{BrokerAddress, Connector};
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataResponse};

use super::connection::Connection;
use super::lock;
use super::worker::Worker;
use crate::error::BenchError;

/// The minimum time between refreshes. A batch is retried after a refresh, so this is also the retry backoff.
const REFRESH_INTERVAL: Duration = Duration::from_millis(80);
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);
/// How long one broker is asked for metadata. It may be cut off from the controller and never learn of a new leader.
const SOURCE_LIFETIME: Duration = Duration::from_secs(5);
/// The load ends if no broker responds for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Numbers the partitions of all topics consecutively, with the topics in alphabetical order.
pub(super) struct PartitionTable {
    topics: Vec<(String, Range<usize>)>,
    /// The IDs of the topics and the reverse, if the table was built from metadata.
    ids: BTreeMap<String, TopicId>,
    names: BTreeMap<TopicId, String>,
}

impl PartitionTable {
    /// Creates the table from the name and the partition count of each topic.
    pub(super) fn new(topics: impl IntoIterator<Item = (String, usize)>) -> Self {
        let mut counts: Vec<_> = topics.into_iter().collect();
        counts.sort();
        counts.dedup();
        let mut end = 0;
        let place = |(name, count)| {
            end += count;
            (name, end - count..end)
        };
        Self { topics: counts.into_iter().map(place).collect(), ids: BTreeMap::new(), names: BTreeMap::new() }
    }

    pub(super) fn from_metadata(metadata: &MetadataResponse) -> Self {
        let topics = || metadata.topics.iter().filter_map(|topic| Some((topic.name.clone()?, topic)));
        Self {
            ids: topics().map(|(name, topic)| (name, topic.topic_id)).collect(),
            names: topics().map(|(name, topic)| (topic.topic_id, name)).collect(),
            ..Self::new(topics().map(|(name, topic)| (name, topic.partitions.len())))
        }
    }

    pub(super) fn count(&self) -> usize {
        self.topics.last().map_or(0, |(_, partitions)| partitions.end)
    }

    pub(super) fn topic_names(&self) -> Vec<String> {
        self.topics.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Returns the partitions of a topic, or an empty range if the load does not use it.
    pub(super) fn partitions_of(&self, topic: &str) -> Range<usize> {
        let found = self.topics.binary_search_by(|(name, _)| name.as_str().cmp(topic));
        found.map_or(0..0, |position| self.topics[position].1.clone())
    }

    /// Looks up a partition by its topic and Kafka's partition index.
    pub(super) fn find(&self, topic: &str, index: i32) -> Option<usize> {
        self.partitions_of(topic).nth(usize::try_from(index).ok()?)
    }

    pub(super) fn find_by_id(&self, topic_id: TopicId, index: i32) -> Option<usize> {
        self.find(self.names.get(&topic_id)?, index)
    }

    pub(super) fn topic_id(&self, partition: usize) -> TopicId {
        self.ids[&self.topic_of(partition).0]
    }

    /// Returns the topic of a partition and Kafka's partition index.
    pub(super) fn locate(&self, partition: usize) -> (&str, i32) {
        let (name, partitions) = self.topic_of(partition);
        (name, i32::try_from(partition - partitions.start).expect("a partition index fits in an i32"))
    }

    /// Returns the usual name of a partition, such as `orders-3`.
    pub(super) fn name(&self, partition: usize) -> String {
        let (topic, index) = self.locate(partition);
        format!("{topic}-{index}")
    }

    /// Groups consecutive `items` that belong to the same topic, and returns each group with the name of the topic.
    pub(super) fn by_topic<'a, T>(
        &'a self,
        mut items: &'a [T],
        partition: impl Fn(&T) -> usize + Clone,
    ) -> impl Iterator<Item = (&'a str, &'a [T])> + Clone {
        std::iter::from_fn(move || {
            let (name, partitions) = self.topic_of(partition(items.first()?));
            let len = items.iter().take_while(|item| partitions.contains(&partition(item))).count();
            let (run, rest) = items.split_at(len);
            items = rest;
            Some((name.as_str(), run))
        })
    }

    fn topic_of(&self, partition: usize) -> &(String, Range<usize>) {
        &self.topics[self.topics.partition_point(|(_, partitions)| partitions.end <= partition)]
    }
}

#[derive(Clone, Debug)]
pub(super) struct Broker {
    pub node_id: i32,
    pub address: BrokerAddress,
    pub rack: Option<String>,
}

impl Broker {
    pub(super) fn describe_failure(&self, error: &io::Error) -> String {
        format!("the connection to broker {} at {} failed: {error}", self.node_id, self.address)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Leader {
    /// `None` if the partition has no leader.
    pub broker: Option<usize>,
    pub epoch: i32,
}

/// A snapshot of the metadata.
#[derive(Clone, Debug)]
pub(super) struct Routing {
    /// Every broker that any metadata has listed.
    pub brokers: Vec<Broker>,
    /// The leader of each partition.
    pub leaders: Vec<Leader>,
}

impl Routing {
    fn new(partitions: usize) -> Self {
        Self { brokers: Vec::new(), leaders: vec![Leader { broker: None, epoch: -1 }; partitions] }
    }

    pub(super) fn find_broker(&self, node_id: i32) -> Option<usize> {
        self.brokers.iter().position(|broker| broker.node_id == node_id)
    }

    /// Returns the partitions that a rack-aware producer writes to (KIP-1123): those whose leader is in `rack`, and all
    /// partitions of a topic that has no such leader. Also returns the names of these topics.
    pub(super) fn rack_aware_targets<'a>(&self, rack: &str, table: &'a PartitionTable) -> (Vec<usize>, Vec<&'a str>) {
        let is_local = |partition: &usize| {
            self.leaders[*partition].broker.is_some_and(|broker| self.brokers[broker].rack.as_deref() == Some(rack))
        };
        let mut targets = Vec::new();
        let mut remote_topics = Vec::new();
        for (topic, partitions) in &table.topics {
            if partitions.clone().any(|partition| is_local(&partition)) {
                targets.extend(partitions.clone().filter(is_local));
            } else {
                targets.extend(partitions.clone());
                remote_topics.push(topic.as_str());
            }
        }
        (targets, remote_topics)
    }

    /// Applies a response, except for leaders that are older than the known ones.
    fn update(&mut self, metadata: &MetadataResponse, partitions: &PartitionTable) {
        for listed in &metadata.brokers {
            let Ok(address) = BrokerAddress::of(listed) else { continue };
            let broker = Broker { node_id: listed.node_id, address, rack: listed.rack.clone() };
            match self.find_broker(listed.node_id) {
                Some(known) => self.brokers[known] = broker,
                None => self.brokers.push(broker),
            }
        }
        for topic in &metadata.topics {
            for listed in &topic.partitions {
                let name = topic.name.as_deref().unwrap_or_default();
                let Some(partition) = partitions.find(name, listed.partition_index) else { continue };
                if listed.leader_epoch < 0 || listed.leader_epoch >= self.leaders[partition].epoch {
                    let broker = self.find_broker(listed.leader_id);
                    self.leaders[partition] = Leader { broker, epoch: listed.leader_epoch };
                }
            }
        }
    }
}

/// The current [`Routing`]. It is refreshed only on request.
pub(super) struct Cluster {
    bootstrap: Vec<BrokerAddress>,
    routing: Mutex<Arc<Routing>>,
    version: AtomicU64,
    is_refresh_requested: AtomicBool,
}

impl Cluster {
    pub(super) fn new(bootstrap: &[BrokerAddress], metadata: &MetadataResponse, partitions: &PartitionTable) -> Self {
        let mut routing = Routing::new(partitions.count());
        routing.update(metadata, partitions);
        Self {
            bootstrap: bootstrap.to_vec(),
            routing: Mutex::new(Arc::new(routing)),
            version: AtomicU64::new(0),
            is_refresh_requested: AtomicBool::new(false),
        }
    }

    pub(super) fn routing(&self) -> Arc<Routing> {
        Arc::clone(&lock(&self.routing))
    }

    /// Returns a number that changes with every refresh.
    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(super) fn request_refresh(&self) {
        self.is_refresh_requested.store(true, Ordering::Relaxed);
    }

    /// Returns a broker to ask about the cluster. Successive attempts cycle through all known and bootstrap brokers.
    pub(super) fn candidate(&self, attempt: usize) -> BrokerAddress {
        let routing = self.routing();
        let position = attempt % (routing.brokers.len() + self.bootstrap.len());
        let mut addresses = routing.brokers.iter().map(|broker| &broker.address).chain(&self.bootstrap);
        addresses.nth(position).expect("the position is below the number of addresses").clone()
    }
}

/// Refreshes the metadata whenever a client asks for it. Returns only if the cluster stays unreachable.
pub(super) async fn run_refresh_loop(worker: Worker) -> Result<(), BenchError> {
    let load = &*worker.load;
    let request = MetadataRequest::for_topics(Some(&load.partitions.topic_names()));
    let mut connection = None;
    let mut connected_at = Duration::ZERO;
    let mut attempt = 0;
    let mut failing_since = None;
    loop {
        sleep(load.control.poll_interval()).await;
        if !load.cluster.is_refresh_requested.swap(false, Ordering::Relaxed) && failing_since.is_none() {
            continue;
        }
        let now = load.clock.now();
        if connection.is_none() || now > connected_at + SOURCE_LIFETIME {
            connection = None;
            connected_at = now;
            attempt += 1;
        }
        let address = load.cluster.candidate(attempt);
        match fetch_metadata(&mut connection, &load.connector, &address, &request).await {
            Ok(metadata) => {
                Arc::make_mut(&mut lock(&load.cluster.routing)).update(&metadata, &load.partitions);
                load.cluster.version.fetch_add(1, Ordering::AcqRel);
                failing_since = None;
                sleep(REFRESH_INTERVAL).await;
            }
            Err(error) if load.clock.now() >= *failing_since.get_or_insert(now) + UNREACHABLE_TIMEOUT => {
                let seconds = UNREACHABLE_TIMEOUT.as_secs();
                let context = format!("no broker has been reachable for {seconds} s; the last attempt was {address}");
                return Err(BenchError::with_context(context, error));
            }
            Err(_) => {}
        }
    }
}

/// Uses the connection in `slot` or opens one, and leaves it there unless the request fails.
async fn fetch_metadata(
    slot: &mut Option<Connection>,
    connector: &Connector,
    address: &BrokerAddress,
    request: &MetadataRequest,
) -> io::Result<MetadataResponse> {
    let mut connection = match slot.take() {
        Some(connection) => connection,
        None => Connection::open_within(connector.clone(), address.clone(), METADATA_TIMEOUT).await?,
    };
    let metadata = connection.call(request, METADATA_TIMEOUT).await?;
    if metadata.brokers.is_empty() {
        return Err(io::Error::other("the metadata lists no brokers"));
    }
    *slot = Some(connection);
    Ok(metadata)
}

#[cfg(test)]
mod tests {
    use sakia_protocol::messages::metadata::{
        MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
    };

    use super::*;

    fn table() -> PartitionTable {
        PartitionTable::new([("b".to_owned(), 3), ("a".to_owned(), 2)])
    }

    #[test]
    fn partitions_are_numbered_across_topics() {
        let table = table();
        assert_eq!((table.count(), table.find("b", 1), table.name(3).as_str()), (5, Some(3), "b-1"));
        assert_eq!([table.find("a", 2), table.find("a", -1), table.find("c", 0)], [None; 3]);
        let runs: Vec<_> = table.by_topic(&[1, 2, 4], |partition| *partition).collect();
        assert_eq!(runs, [("a", &[1][..]), ("b", &[2, 4][..])]);
    }

    #[test]
    fn rack_aware_targets_fall_back_to_all_partitions_for_each_topic_separately() {
        let broker =
            |rack: &str| Broker { node_id: 0, address: BrokerAddress::new("host", 1), rack: Some(rack.into()) };
        let leaders = [Some(1), Some(1), Some(0), None, Some(1)].map(|broker| Leader { broker, epoch: 0 });
        let routing = Routing { brokers: vec![broker("az1"), broker("az2")], leaders: leaders.into() };
        let table = table();
        assert_eq!(routing.rack_aware_targets("az2", &table), (vec![0, 1, 4], vec![]));
        assert_eq!(routing.rack_aware_targets("az1", &table), (vec![0, 1, 2], vec!["a"]));
        assert_eq!(routing.rack_aware_targets("az3", &table), (vec![0, 1, 2, 3, 4], vec!["a", "b"]));
    }

    #[test]
    fn stale_metadata_does_not_replace_a_newer_leader() {
        let metadata = |node_id, leader_epoch| MetadataResponse {
            brokers: vec![MetadataResponseBroker { node_id, host: "host".to_owned(), port: 9092, rack: None }],
            topics: vec![MetadataResponseTopic {
                name: Some("a".to_owned()),
                partitions: vec![MetadataResponsePartition { leader_id: node_id, leader_epoch, ..Default::default() }],
                ..Default::default()
            }],
            ..Default::default()
        };
        let mut routing = Routing::new(5);
        for (node_id, epoch) in [(7, 1), (5, 2), (7, 1)] {
            routing.update(&metadata(node_id, epoch), &table());
        }
        assert_eq!(routing.leaders[0], Leader { broker: Some(1), epoch: 2 });
        assert_eq!(routing.brokers.iter().map(|broker| broker.node_id).collect::<Vec<_>>(), [7, 5]);
    }
}
