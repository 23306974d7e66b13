//! A cluster of the size that KIP-1176 describes loses a zone and grows. With `--nocapture`, the tests print their
//! figures.
//!
//! The load is light, and the same for each broker. Every request has records for several partitions, so an object is
//! downloaded by most of its leader's follower brokers, as it is under a heavy load.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_admin::bill::{Bill, BrokerUsage};
use sakia_admin::planner;
use sakia_io::sim::Crash;
use sakia_io::{TaskPriority, now, sleep, sleep_until, spawn};
use sakia_metadata::replica_sets::FanOut;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression, for_each_record};
use sakia_protocol::ids::Uuid;
use sakia_remote::cost::Verb;
use sakia_remote::profile::StoreProfile;

use crate::harness::SECOND;
use crate::harness::client::{FetchParams, KafkaClient, PartitionView, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer;

const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const ZONES: usize = 3;
const TOPICS: usize = 20;

/// Each leader gets one request in this time, with one record for each of about [`PARTITIONS_PER_REQUEST`] partitions.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const PARTITIONS_PER_REQUEST: usize = 8;
const VALUE_BYTES: usize = 200;
const REQUESTS_PER_REFRESH: usize = 4;

/// The time in which the producer learns of new leaders, and its requests to the old ones time out.
const SETTLING_TIME: Duration = Duration::from_secs(5);
const MEASURED_TIME: Duration = Duration::from_secs(5);

/// The cached metadata of one partition.
#[derive(Clone)]
struct Partition {
    topic: String,
    id: Uuid,
    index: i32,
    view: PartitionView,
}

/// What the producer has observed.
#[derive(Default)]
struct Writes {
    /// The acknowledged values by topic ID, partition and offset.
    acknowledged: RefCell<BTreeMap<(Uuid, i32, i64), Bytes>>,
    failed_requests: Cell<usize>,
    should_stop: Cell<bool>,
}

/// The use of the bucket by an average broker.
#[derive(Debug)]
struct BucketUsage {
    puts_per_second: f64,
    gets_per_second: f64,
    /// The bytes downloaded for each byte uploaded.
    copies: f64,
    dollars_per_month: f64,
}

struct Fixture {
    /// It has one more broker in each zone than are running at first.
    cluster: Cluster,
    running: usize,
    writes: Rc<Writes>,
}

impl Fixture {
    /// Starts a cluster, has its controller place the partitions, and starts the producer.
    fn start(brokers: usize, partitions: usize) -> Self {
        let spec = ClusterSpec {
            controllers: ZONES,
            brokers: brokers + ZONES,
            zones: Some(ZONES),
            has_default_timeouts: true,
            wal_store: StoreProfile::S3_EXPRESS,
            configs: vec![("min.insync.replicas", "2".to_owned())],
            ..ClusterSpec::default()
        };
        let mut fixture = Self { cluster: Cluster::new(1, &spec), running: 0, writes: Rc::default() };
        (0..ZONES).for_each(|number| fixture.cluster.start_controller(number));
        fixture.start_brokers(0..brokers);
        let per_topic = i32::try_from(partitions / TOPICS).expect("a topic has few partitions");
        fixture.run("creating the topics", move |kafka| async move {
            for topic in topics() {
                kafka.create_topic(&topic, per_topic, 3, &[]).await;
            }
        });
        fixture.wait_until_balanced();
        fixture
            .cluster
            .world
            .spawn_client(&fixture.cluster.client_machine, produce(fixture.client(), fixture.writes.clone()));
        fixture
    }

    /// Returns a client whose bootstrap server is outside the zone that fails.
    fn client(&self) -> Rc<KafkaClient> {
        KafkaClient::new("client", &self.cluster.hosts()[1..2])
    }

    fn run<F: Future + 'static>(&self, step: &str, task: impl FnOnce(Rc<KafkaClient>) -> F) -> F::Output {
        let result = self.cluster.run_client(STEP_TIMEOUT, task(self.client()));
        result.unwrap_or_else(|stalled| panic!("{step} did not finish: {stalled}"))
    }

    fn start_brokers(&mut self, numbers: Range<usize>) {
        let count = numbers.end;
        numbers.for_each(|number| self.cluster.start_broker(number));
        self.running = count;
        self.run("starting the brokers", move |kafka| async move {
            while kafka.refresh(&[]).await.is_err() || kafka.brokers_known() < count {
                sleep(SECOND / 10).await;
            }
        });
    }

    /// Waits until every partition has a leader and `count` replicas in sync. Returns how long that took.
    fn wait_for_isr(&self, count: usize) -> Duration {
        let started = self.cluster.world.now();
        self.run(&format!("waiting for {count} replicas in sync"), move |kafka| async move {
            while !describe(&kafka).await.iter().all(|it| it.view.leader.is_some() && it.view.isr.len() == count) {
                sleep(SECOND / 2).await;
            }
        });
        self.cluster.world.now() - started
    }

    /// Waits until all replicas are in sync and the preferred ones lead.
    fn wait_until_balanced(&self) {
        self.wait_for_isr(3);
        self.run("electing the preferred leaders", |kafka| async move {
            while describe(&kafka).await.iter().any(|it| it.view.leader != Some(it.view.replicas[0])) {
                // A request that times out is repeated.
                let _ = kafka.elect_preferred().await;
                sleep(SECOND).await;
            }
        });
    }

    /// Runs the load for `period`, in which every write must succeed.
    fn assert_writes_succeed(&self, period: Duration) {
        let acknowledged = self.writes.acknowledged.borrow().len();
        self.writes.failed_requests.set(0);
        self.cluster.world.run_for(period);
        assert_eq!(self.writes.failed_requests.get(), 0, "produce requests failed");
        assert!(self.writes.acknowledged.borrow().len() > acknowledged, "no write was acknowledged");
    }

    fn measure(&self) -> BucketUsage {
        let usages = || -> Vec<BrokerUsage> {
            let pages = self.cluster.brokers[..self.running].iter().map(|node| {
                let mut page = String::new();
                node.registry.render(&mut page);
                page
            });
            pages.map(|page| BrokerUsage::parse(&page)).collect()
        };
        self.cluster.world.run_for(SETTLING_TIME);
        let ledger = self.cluster.bucket.ledger();
        let earlier = usages();
        self.assert_writes_succeed(MEASURED_TIME);
        let ledger = self.cluster.bucket.ledger().since(&ledger);
        let since = |(later, earlier): (BrokerUsage, &BrokerUsage)| later.since(earlier).expect("no broker restarted");
        let bill = Bill::new(&usages().into_iter().zip(&earlier).map(since).collect::<Vec<_>>());
        let broker_seconds = self.running as f64 * MEASURED_TIME.as_secs_f64();
        let usage = BucketUsage {
            puts_per_second: ledger.attempts(Verb::Put) as f64 / broker_seconds,
            gets_per_second: ledger.attempts(Verb::Get) as f64 / broker_seconds,
            copies: ledger.received_bytes as f64 / ledger.sent_bytes as f64,
            dollars_per_month: bill.wal.per_month / self.running as f64,
        };
        println!("{} brokers: {usage:.2?}", self.running);
        usage
    }

    /// Cuts the power of the first zone, which is taken to have the active controller, and restores it.
    fn lose_zone(&mut self) {
        let controller = self.cluster.active_controller().expect("a controller is active");
        let zone = (0..self.running).step_by(ZONES);
        self.cluster.crash_controller(controller, Crash::PowerLoss);
        zone.clone().for_each(|number| self.cluster.crash_broker(number, Crash::PowerLoss));
        println!("all partitions have failed over after {:.1?}", self.wait_for_isr(2));
        self.cluster.world.run_for(SETTLING_TIME);
        self.assert_writes_succeed(2 * SECOND);

        let started = self.cluster.world.now();
        self.cluster.start_controller(controller);
        zone.for_each(|number| self.cluster.start_broker(number));
        self.wait_for_isr(3);
        println!("all replicas are in sync {:.1?} after the zone has returned", self.cluster.world.now() - started);
        self.wait_until_balanced();
    }

    /// Adds a broker to each zone, and carries out the planner's reassignments.
    fn grow(&mut self) {
        self.start_brokers(self.running..self.running + ZONES);
        let brokers = self.cluster.brokers.iter().map(|node| planner::Broker {
            id: node.id,
            rack: node.config().rack.clone(),
            role: planner::Role::Target,
        });
        // The load is even, so the partitions are balanced by count.
        let partitions = self.partitions().into_iter().map(|Partition { topic, index, view, .. }| planner::Partition {
            topic,
            index,
            replicas: view.replicas,
            uses_remote_wal: true,
            ..planner::Partition::default()
        });
        let before = planner::Cluster { brokers: brokers.collect(), partitions: partitions.collect() };
        let moves = planner::rebalance(&before);
        let copies = moves
            .iter()
            .map(|it| it.replicas.iter().filter(|id| !before.partitions[it.partition].replicas.contains(id)).count());
        let moved = copies.sum::<usize>() as f64 / (3 * before.partitions.len()) as f64;
        let ideal = ZONES as f64 / self.running as f64;

        let started = self.cluster.world.now();
        self.run("reassigning", |kafka| async move {
            for planner::Move { partition, replicas } in moves {
                let planner::Partition { topic, index, .. } = &before.partitions[partition];
                assert_eq!(kafka.reassign(&(topic.clone(), *index), Some(replicas)).await, ErrorCode::None);
            }
            while !kafka.reassignments().await.is_empty() {
                sleep(SECOND / 2).await;
            }
        });
        self.wait_until_balanced();
        let elapsed = self.cluster.world.now() - started;
        println!("moved {:.1}% of the replicas in {elapsed:.1?}; the ideal is {:.1}%", moved * 100.0, ideal * 100.0);
        assert!((0.9..1.2).contains(&(moved / ideal)));

        let partitions = self.partitions();
        let leaders: BTreeSet<_> = partitions.iter().map(|it| it.view.leader).collect();
        let fan_out = FanOut::of(partitions.iter().map(|it| &it.view.replicas[..])).expect("there are followers");
        assert_eq!((leaders.len(), fan_out.mean), (self.running, 2.0));
    }

    fn partitions(&self) -> Vec<Partition> {
        self.run("reading the metadata", |kafka| async move { describe(&kafka).await })
    }

    /// Stops the producer, and reads every acknowledged record from its leader.
    fn assert_nothing_is_lost(&self) {
        self.writes.should_stop.set(true);
        self.cluster.world.run_for(SECOND);
        let mut unread = self.writes.acknowledged.take();
        println!("{} records were acknowledged", unread.len());
        self.run("reading the acknowledged records", |kafka| async move {
            while !unread.is_empty() {
                for (leader, partitions) in by_leader(describe(&kafka).await) {
                    read_once(&kafka, leader, &partitions, &mut unread).await;
                }
            }
        });
    }
}

fn topics() -> Vec<String> {
    (0..TOPICS).map(|number| format!("topic{number}")).collect()
}

/// Returns the metadata of all partitions, from one request. Retries until that succeeds.
async fn describe(kafka: &KafkaClient) -> Vec<Partition> {
    let topics = topics();
    let names: Vec<&str> = topics.iter().map(String::as_str).collect();
    while kafka.refresh(&names).await.is_err() {
        sleep(SECOND / 10).await;
    }
    let mut partitions = Vec::new();
    for name in topics {
        let topic = kafka.topic(&name).expect("the metadata has just been read");
        let partition = |(index, view)| Partition { topic: name.clone(), id: topic.id, index, view };
        partitions.extend((0..).zip(topic.partitions).map(partition));
    }
    partitions
}

fn by_leader(partitions: Vec<Partition>) -> BTreeMap<i32, Vec<Partition>> {
    let mut by_leader = BTreeMap::<i32, Vec<Partition>>::new();
    for partition in partitions {
        if let Some(leader) = partition.view.leader {
            by_leader.entry(leader).or_default().push(partition);
        }
    }
    by_leader
}

/// Writes to the partitions of each leader in turn, with `acks=all` and without retries.
async fn produce(kafka: Rc<KafkaClient>, writes: Rc<Writes>) {
    let mut leaders = BTreeMap::new();
    for round in (0_usize..).take_while(|_| !writes.should_stop.get()) {
        let next_at = now() + REQUEST_INTERVAL;
        if round.is_multiple_of(REQUESTS_PER_REFRESH) {
            leaders = by_leader(describe(&kafka).await);
        }
        let value = Bytes::from(format!("{round:0VALUE_BYTES$}"));
        for (&leader, led) in &leaders {
            let stride = (led.len() / PARTITIONS_PER_REQUEST).max(1);
            let partitions = led.iter().skip(round % stride).step_by(stride).cloned().collect();
            spawn(TaskPriority::Foreground, write(kafka.clone(), leader, partitions, value.clone(), writes.clone()))
                .detach();
        }
        sleep_until(next_at).await;
    }
}

async fn write(kafka: Rc<KafkaClient>, leader: i32, partitions: Vec<Partition>, value: Bytes, writes: Rc<Writes>) {
    let records = producer::encode(BatchBuilder::new(Compression::None), std::slice::from_ref(&value));
    let batches: Vec<_> = partitions
        .iter()
        .map(|it| ProduceParams { topic: &it.topic, id: it.id, partition: it.index, acks: -1, records: &records })
        .collect();
    let mut missing = batches.len();
    for topic in kafka.produce_many(leader, &batches).await.map(|response| response.responses).unwrap_or_default() {
        for entry in topic.partition_responses.iter().filter(|entry| entry.error_code == 0) {
            let key = (topic.topic_id, entry.index, entry.base_offset);
            let earlier = writes.acknowledged.borrow_mut().insert(key, value.clone());
            assert!(earlier.is_none(), "two records were acknowledged at {key:?}");
            missing -= 1;
        }
    }
    writes.failed_requests.set(writes.failed_requests.get() + usize::from(missing > 0));
}

/// Fetches each partition from its first record in `unread`, and removes the records that it finds.
async fn read_once(
    kafka: &KafkaClient,
    leader: i32,
    partitions: &[Partition],
    unread: &mut BTreeMap<(Uuid, i32, i64), Bytes>,
) {
    let read = |&Partition { id, index, .. }: &Partition| {
        let (&(.., offset), _) = unread.range((id, index, 0)..(id, index, i64::MAX)).next()?;
        Some(FetchParams { id, partition: index, offset, leader_epoch: -1, bytes_max: 1 << 16, rack: "" })
    };
    let reads: Vec<_> = partitions.iter().filter_map(read).collect();
    if reads.is_empty() {
        return;
    }
    for topic in kafka.fetch_many(leader, &reads).await.expect("the leader should respond").responses {
        for entry in topic.partitions {
            assert_eq!(ErrorCode::from_wire(entry.error_code), ErrorCode::None);
            for_each_record(&entry.records.unwrap_or_default(), 1 << 20, |placed| {
                let key = (topic.topic_id, entry.partition_index, placed.offset.get());
                if let Some(value) = unread.remove(&key) {
                    assert_eq!(placed.record.value, Some(&value[..]), "another record is at {key:?}");
                }
            })
            .expect("fetched batches should be valid");
        }
    }
}

fn survives_the_loss_of_a_zone_and_grows(brokers: usize, partitions: usize) {
    let small = Fixture::start(6, partitions * 6 / brokers).measure();
    assert!((1.9..2.2).contains(&small.copies) && small.dollars_per_month > 0.0, "{small:?}");
    let assert_as_cheap = |large: BucketUsage| {
        let ratios = [
            large.dollars_per_month / small.dollars_per_month,
            large.puts_per_second / small.puts_per_second,
            large.gets_per_second / small.gets_per_second,
            large.copies / small.copies,
        ];
        assert!(ratios.iter().all(|ratio| (0.85..=1.15).contains(ratio)), "{large:?} against {small:?}");
    };
    let mut fixture = Fixture::start(brokers, partitions);
    assert_as_cheap(fixture.measure());
    fixture.lose_zone();
    fixture.grow();
    assert_as_cheap(fixture.measure());
    fixture.assert_nothing_is_lost();
}

#[test]
#[ignore = "slow"]
fn twelve_brokers_survive_the_loss_of_a_zone_and_grow_at_the_same_bill_per_broker() {
    survives_the_loss_of_a_zone_and_grows(12, 1200);
}

#[test]
#[ignore = "slow"]
fn ninety_brokers_survive_the_loss_of_a_zone_and_grow_at_the_same_bill_per_broker() {
    survives_the_loss_of_a_zone_and_grows(90, 20_000);
}
