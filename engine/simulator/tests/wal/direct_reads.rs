//! Reads logs directly from the bucket (R25). The result must match what consumers fetch from brokers, without gaps and
//! without records above the high watermark.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::sleep;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_remote::wal::assembler::CommittedRange;
use sakia_store::direct::DirectReadItem;
use sakia_store::simulated::Availability;
use sakia_store::{ObjectStore, direct};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::SECOND;
use crate::harness::client::{FetchParams, KafkaClient};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::Workload;

const TIMEOUT: Duration = Duration::from_secs(60);
const PARTITIONS: i32 = 3;

/// Number of records read from each source.
#[derive(Clone, Copy, Default, Debug)]
struct RecordCounts {
    bucket: i64,
    brokers: i64,
}

struct DirectReader {
    kafka: Rc<KafkaClient>,
    history: Rc<History>,
    stores: Vec<Rc<dyn ObjectStore>>,
}

impl DirectReader {
    /// Reads all partitions up to their current high watermarks.
    async fn run(self) -> RecordCounts {
        let mut partitions: BTreeMap<TopicIdPartition, (TopicPartition, CommittedRange)> = BTreeMap::new();
        for partition in 0..PARTITIONS {
            let tp: TopicPartition = ("direct".to_owned(), partition);
            let committed = self.committed(&tp).await;
            let topic_id = self.kafka.topic(&tp.0).expect("metadata should be available").id;
            partitions
                .insert(TopicIdPartition { topic_id, partition: PartitionIndex::new(partition) }, (tp, committed));
        }
        let pieces = RefCell::new(Vec::new());
        let logs = partitions.iter().map(|(key, (_, committed))| (*key, committed.clone())).collect();
        let pass = |key, piece| pieces.borrow_mut().push((key, piece));
        direct::read(&self.stores, "wal", logs, pass).await.expect("bucket read should succeed");
        let mut next: BTreeMap<TopicIdPartition, i64> = BTreeMap::new();
        let mut counts = RecordCounts::default();
        for (key, piece) in pieces.into_inner() {
            let (tp, committed) = &partitions[&key];
            let end = committed.high_watermark.get();
            let next = next.entry(key).or_insert(committed.start.get());
            let before = *next;
            match piece {
                DirectReadItem::Records(records) => {
                    *next = self.history.on_fetch(tp, "direct reader", before, end, &records);
                    counts.bucket += *next - before;
                }
                DirectReadItem::Gap(offsets) => {
                    while *next < offsets.end.get() {
                        *next = self.read_leader(tp, *next).await;
                    }
                    counts.brokers += *next - before;
                }
            }
        }
        for (key, (tp, committed)) in &partitions {
            let end = committed.high_watermark.get();
            assert!(
                next.get(key).copied().unwrap_or_default() >= end,
                "{tp:?} was read up to {next:?} instead of {end}"
            );
        }
        counts
    }

    async fn committed(&self, tp: &TopicPartition) -> CommittedRange {
        let index = usize::try_from(tp.1).expect("index is not negative");
        loop {
            if let Ok(committed) = self.kafka.committed_log(&tp.0, index).await {
                return committed;
            }
            sleep(Duration::from_millis(50)).await;
            let _ = self.kafka.refresh(&[&tp.0]).await;
        }
    }

    async fn read_leader(&self, tp: &TopicPartition, offset: i64) -> i64 {
        let index = usize::try_from(tp.1).expect("index is not negative");
        let (id, view) = self.kafka.partition(&tp.0, index).await.expect("metadata should be available");
        let read =
            FetchParams { id, partition: tp.1, offset, leader_epoch: view.leader_epoch, bytes_max: 1 << 16, rack: "" };
        let response = self
            .kafka
            .fetch(view.leader.expect("partition should have a leader"), read)
            .await
            .expect("leader should respond");
        self.history.on_fetch(tp, "gap fetch", offset, response.high_watermark, &response.records.unwrap_or_default())
    }
}

struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
}

impl Fixture {
    fn new(seed: u64, brokers: usize) -> Self {
        let cluster = Cluster::started(seed, &ClusterSpec { brokers, ..ClusterSpec::default() });
        cluster.create_topic("direct", PARTITIONS, 2, &[]);
        let partitions: Vec<TopicPartition> =
            (0..PARTITIONS).map(|partition| ("direct".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &partitions);
        let history = History::new();
        for tp in &partitions {
            for acks in [Acks::All, Acks::Leader] {
                let writing = Workload::steady(tp, &format!("w{}{acks:?}", tp.1), acks);
                cluster.spawn_producer(&history, writing);
            }
        }
        Self { cluster, history }
    }

    fn run_for(&self, duration: Duration) {
        self.cluster.world.run_for(duration);
    }

    fn read(&mut self) -> RecordCounts {
        let reader = DirectReader {
            kafka: KafkaClient::new("direct", &self.cluster.hosts()),
            history: self.history.clone(),
            stores: self.cluster.bucket_readers(),
        };
        self.cluster.run_client(TIMEOUT, reader.run()).expect("read timed out")
    }
}

#[test]
#[ignore = "slow"]
fn direct_read_returns_committed_log_after_failovers_and_bucket_outage() {
    for seed in sample_seeds(1..=6) {
        let mut fixture = Fixture::new(seed, 2);
        fixture.run_for(SECOND);
        let counts = fixture.read();
        assert!(counts.bucket > 100 && counts.brokers < 10, "seed {seed}: {counts:?}");
        for (broker, crash) in [(0, Crash::Kill), (1, Crash::Kill), (0, Crash::Kill)] {
            // Unreplicated acks=1 records may be in the bucket although no log keeps them.
            fixture.cluster.crash_broker(broker, crash);
            fixture.run_for(SECOND * 3);
            fixture.cluster.start_broker(broker);
            fixture.run_for(SECOND * 3);
        }
        fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
        fixture.run_for(SECOND * 2);
        fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Up);
        fixture.run_for(SECOND * 8);
        let counts = fixture.read();
        assert!(counts.bucket > 1000 && counts.brokers > 10, "seed {seed}: {counts:?}");
        checks::finish(&mut fixture.cluster, &fixture.history, &[]);
    }
}

#[test]
pub fn direct_read_returns_no_uncommitted_records() {
    let mut fixture = Fixture::new(7, 3);
    fixture.run_for(SECOND);
    let machines: Vec<_> = fixture.cluster.brokers.iter().map(|node| node.machine.clone()).collect();
    fixture.cluster.world.network().partition(&machines[0], &machines[1]);
    // These two brokers share one partition. Its leader keeps accepting and uploading acks=1 records, but commits
    // nothing until the follower leaves the ISR. The other partitions make progress, so the reader continues past those
    // uploads.
    fixture.run_for(SECOND / 2);
    let counts = fixture.read();
    assert!(counts.bucket > 100, "{counts:?}");
    fixture.cluster.world.network().heal_all();
    checks::finish(&mut fixture.cluster, &fixture.history, &[]);
}
