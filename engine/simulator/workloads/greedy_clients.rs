//! Small memory pools, and clients that exhaust them beside the checked workload of a random scenario.
//!
//! These clients write no records, so the checkers apply unchanged.

use std::future::pending;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_io::sim::Random;
use sakia_io::{Stream, sleep, timeout};
use sakia_protocol::api::ApiKey;
use sakia_protocol::header::{RequestHeader, encode_request};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::checkers::history::{History, TopicPartition};
use crate::harness::client::PORT;
use crate::harness::scenario::{Scenario, Simulation};

/// Separates the random stream of the pool sizes from that of the rest of the scenario.
const STREAM: u64 = 0x7072_6573_7375_7265;

const POOLS: [&str; 4] = ["pool.handler", "pool.client.state", "pool.response", "pool.tiered.cache"];

const CLIENTS: usize = 3;

impl Scenario {
    /// Adds greedy clients to a quarter of the scenarios, and gives most of their pools the smallest size.
    pub fn with_random_greedy_clients(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        if random.ratio(1, 4) {
            self.has_greedy_clients = true;
            let small = POOLS.into_iter().filter(|_| random.ratio(3, 4));
            self.spec.configs.extend(small.map(|name| (name, "1048576".to_owned())));
        }
        self
    }
}

pub fn start(simulation: &Simulation) {
    let Simulation { cluster, history, partitions, .. } = simulation;
    for _ in 0..CLIENTS {
        let client = run(cluster.hosts(), partitions.clone(), history.clone(), cluster.world.random());
        cluster.spawn_awaited(history, client);
    }
}

/// Opens one connection after another until the run ends. It never reads from half of them.
async fn run(hosts: Vec<String>, partitions: Vec<TopicPartition>, history: Rc<History>, mut random: Random) {
    while !history.should_stop.get() {
        let host = random.pick(&hosts);
        let (topic, _) = random.pick(&partitions);
        let requests = random_requests(topic, &mut random);
        let reads_responses = random.ratio(1, 2);
        let lifetime = random.duration(&(Duration::from_millis(200)..Duration::from_millis(1500)));
        let _ = timeout(lifetime, send(host, requests, reads_responses)).await;
        sleep(Duration::from_millis(100)).await;
    }
}

/// Keeps the connection open until the future is dropped.
async fn send(host: &str, requests: Bytes, reads_responses: bool) -> io::Result<()> {
    let stream = Stream::connect(host, PORT).await?;
    stream.send(requests).await?;
    while reads_responses && stream.recv(BytesMut::with_capacity(64 << 10)).await.0? > 0 {}
    pending().await
}

/// Returns the frames of many fetches of the whole topic, or of two requests that mostly name unknown entries.
fn random_requests(topic: &str, random: &mut Random) -> Bytes {
    let header = |api_key, api_version| RequestHeader { api_key, api_version, correlation_id: 1, client_id: None };
    let fetch = |partitions: i32| {
        let entry = |partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
        let partitions = (0..partitions).map(entry).collect();
        let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
        let request = FetchRequest { max_wait_ms: 500, min_bytes: 1, session_epoch: 0, topics, ..Default::default() };
        encode_request(&header(ApiKey::Fetch, 11), &request)
    };
    // The first two counts use the regular share of the handler memory, and the last one the share for large requests.
    let entries: i32 = *random.pick(&[300, 1000, 5000]);
    let (frame, count) = match random.index(4) {
        0 => (fetch(3), 16),
        1 => (fetch(entries), 2),
        2 => {
            let entry = |index| PartitionProduceData { index, records: Some(Bytes::new()) };
            let partition_data = (0..entries).map(entry).collect();
            let missing = TopicProduceData { name: "missing".to_owned(), partition_data, ..Default::default() };
            let topic_data = vec![missing];
            let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 1000, topic_data };
            (encode_request(&header(ApiKey::Produce, 9), &request), 2)
        }
        _ => {
            let entry =
                |number: i32| MetadataRequestTopic { name: Some(format!("missing-{number}")), ..Default::default() };
            let topics = Some((0..entries).map(entry).collect());
            let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
            (encode_request(&header(ApiKey::Metadata, 12), &request), 2)
        }
    };
    frame.expect("the request is valid").repeat(count).into()
}
