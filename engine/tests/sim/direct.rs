//! Reads logs directly from the bucket (R25). The result must match what consumers fetch from brokers, without gaps and
//! without records above the high watermark.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::sleep;
use sakia_protocol::ids::{PartitionIndex, PartitionKey};
use sakia_remote::wal::assembler::Committed;
use sakia_store::direct::Piece;
use sakia_store::simulated::Reach;
use sakia_store::{ObjectStore, direct};

use crate::cluster::{Cluster, Shape};
use crate::history::{History, Place, Promise};
use crate::kafka::{Kafka, Read};
use crate::producer::Writing;
use crate::{checks, producer};

const PATIENCE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
const PARTITIONS: i32 = 3;

/// Number of records read from each source.
#[derive(Clone, Copy, Default, Debug)]
struct Counted {
    bucket: i64,
    brokers: i64,
}

struct Reading {
    kafka: Rc<Kafka>,
    history: Rc<History>,
    stores: Vec<Rc<dyn ObjectStore>>,
}

impl Reading {
    /// Reads all partitions up to their current high watermarks.
    async fn run(self) -> Counted {
        let mut places: BTreeMap<PartitionKey, (Place, Committed)> = BTreeMap::new();
        for partition in 0..PARTITIONS {
            let place: Place = ("direct".to_owned(), partition);
            let committed = self.committed(&place).await;
            let topic_id = self.kafka.topic(&place.0).expect("metadata should be available").id;
            places.insert(PartitionKey { topic_id, partition: PartitionIndex::new(partition) }, (place, committed));
        }
        let pieces = RefCell::new(Vec::new());
        let wanted = places.iter().map(|(key, (_, committed))| (*key, committed.clone())).collect();
        let pass = |key, piece| pieces.borrow_mut().push((key, piece));
        direct::read(&self.stores, "wal", wanted, pass).await.expect("bucket read should succeed");
        let mut next: BTreeMap<PartitionKey, i64> = BTreeMap::new();
        let mut counted = Counted::default();
        for (key, piece) in pieces.into_inner() {
            let (place, committed) = &places[&key];
            let end = committed.high_watermark.get();
            let next = next.entry(key).or_insert(committed.start.get());
            let before = *next;
            match piece {
                Piece::Records(records) => {
                    *next = self.history.read(place, "direct reader", before, end, &records);
                    counted.bucket += *next - before;
                }
                Piece::Gap(offsets) => {
                    while *next < offsets.end.get() {
                        *next = self.read_leader(place, *next).await;
                    }
                    counted.brokers += *next - before;
                }
            }
        }
        for (key, (place, committed)) in &places {
            let end = committed.high_watermark.get();
            assert!(
                next.get(key).copied().unwrap_or_default() >= end,
                "{place:?} was read up to {next:?} instead of {end}"
            );
        }
        counted
    }

    async fn committed(&self, place: &Place) -> Committed {
        let index = usize::try_from(place.1).expect("index is not negative");
        loop {
            if let Ok(committed) = self.kafka.committed_log(&place.0, index).await {
                return committed;
            }
            sleep(Duration::from_millis(50)).await;
            let _ = self.kafka.refresh(&[&place.0]).await;
        }
    }

    async fn read_leader(&self, place: &Place, offset: i64) -> i64 {
        let index = usize::try_from(place.1).expect("index is not negative");
        let (id, view) = self.kafka.partition(&place.0, index).await.expect("metadata should be available");
        let read =
            Read { id, partition: place.1, offset, leader_epoch: view.leader_epoch, bytes_max: 1 << 16, rack: "" };
        let row = self
            .kafka
            .fetch(view.leader.expect("partition should have a leader"), read)
            .await
            .expect("leader should respond");
        self.history.read(place, "gap fetch", offset, row.high_watermark, &row.records.unwrap_or_default())
    }
}

struct Rig {
    cluster: Cluster,
    history: Rc<History>,
}

impl Rig {
    fn new(seed: u64, brokers: usize) -> Self {
        let cluster = Cluster::started(seed, &Shape { brokers, ..Shape::default() });
        let kafka = Kafka::new("admin", &cluster.hosts());
        let creating = async move { kafka.create_topic("direct", PARTITIONS, 2, &[]).await };
        cluster.world.block_on(&cluster.outside, PATIENCE, creating).expect("topic creation timed out");
        let places: Vec<Place> = (0..PARTITIONS).map(|partition| ("direct".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &places);
        let history = History::new();
        for place in &places {
            for promise in [Promise::All, Promise::Leader] {
                let writing = Writing::steady(place, &format!("w{}{promise:?}", place.1), promise);
                let kafka = Kafka::new(&writing.writer, &cluster.hosts());
                let writing = producer::run(kafka, history.clone(), writing, cluster.world.random());
                cluster.spawn_awaited(&history, writing);
            }
        }
        Self { cluster, history }
    }

    fn run_for(&self, duration: Duration) {
        self.cluster.world.run_for(duration);
    }

    fn read(&mut self) -> Counted {
        let reading = Reading {
            kafka: Kafka::new("direct", &self.cluster.hosts()),
            history: self.history.clone(),
            stores: self.cluster.bucket_readers(),
        };
        self.cluster.world.block_on(&self.cluster.outside, PATIENCE, reading.run()).expect("read timed out")
    }
}

#[test]
fn direct_read_returns_committed_log_after_failovers_and_bucket_outage() {
    for seed in sample_seeds(1..=6) {
        let mut rig = Rig::new(seed, 2);
        rig.run_for(SECOND);
        let counted = rig.read();
        assert!(counted.bucket > 100 && counted.brokers < 10, "seed {seed}: {counted:?}");
        for (broker, crash) in [(0, Crash::Kill), (1, Crash::Kill), (0, Crash::Kill)] {
            // Unreplicated acks=1 records may be in the bucket although no log keeps them.
            rig.cluster.crash_broker(broker, crash);
            rig.run_for(SECOND * 3);
            rig.cluster.start_broker(broker);
            rig.run_for(SECOND * 3);
        }
        rig.cluster.bucket.change_faults(|faults| faults.reach = Reach::Down);
        rig.run_for(SECOND * 2);
        rig.cluster.bucket.change_faults(|faults| faults.reach = Reach::Up);
        rig.run_for(SECOND * 8);
        let counted = rig.read();
        assert!(counted.bucket > 1000 && counted.brokers > 10, "seed {seed}: {counted:?}");
        checks::finish(&mut rig.cluster, &rig.history, &[]);
    }
}

#[test]
pub fn who_reads_the_bucket_sees_nothing_that_is_not_committed() {
    let mut rig = Rig::new(7, 3);
    rig.run_for(SECOND);
    let machines: Vec<_> = rig.cluster.brokers.iter().map(|node| node.machine.clone()).collect();
    rig.cluster.world.network().cut(&machines[0], &machines[1]);
    // These two brokers share one partition. Its leader keeps accepting and uploading acks=1 records, but commits
    // nothing until the follower leaves the ISR. The other partitions make progress, so the reader continues past those
    // uploads.
    rig.run_for(SECOND / 2);
    let counted = rig.read();
    assert!(counted.bucket > 100, "{counted:?}");
    rig.cluster.world.network().heal_all();
    checks::finish(&mut rig.cluster, &rig.history, &[]);
}
