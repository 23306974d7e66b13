//! A share group whose members acquire, hold, renew, accept, release and reject records, and crash with them.
//!
//! Like Kafka's client, a member has one request in flight to each broker. `share_checker` checks what they observe.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::SHARE_STATE_TOPIC;
use sakia_io::sim::Random;
use sakia_io::sync::join::join_all;
use sakia_io::sync::select::either;
use sakia_io::{now, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{check_replicated, for_each_record};
use sakia_protocol::messages::share_fetch::PartitionData;
use tracing::debug;

use crate::checkers::history::{History, TopicPartition, record_text};
use crate::checkers::share_checker::{self, Lock};
use crate::harness::client::{ClientError, KafkaClient};
use crate::harness::scenario::{Scenario, Simulation, Topic};
use crate::harness::share_client::{
    ACCEPT, Acknowledgements, LOCK_DURATION, REJECT, RELEASE, RENEW, SHARE_CONFIGS, ShareMember, SharePartition,
    ShareResults, ShareSession, acquired_offsets, configure_group,
};
use crate::harness::{MS, SECOND};

/// Separates the random stream of the share group from that of the rest of a seed's scenario.
const STREAM: u64 = 0x73_6861_7265;

const GROUP: &str = "workers";
const DEAD_LETTERS: &str = "dlq.workers";
const MEMBERS: usize = 3;

/// The workload of the share group.
#[derive(Clone, Debug)]
pub struct ShareLoad {
    topics: Vec<Topic>,
    is_read_committed: bool,
    has_dead_letters: bool,
    /// Whether each member fetches every partition, as the members of a larger group would between them.
    shares_all_partitions: bool,
    seed: u64,
}

impl ShareLoad {
    fn partitions(&self) -> Vec<TopicPartition> {
        self.topics.iter().flat_map(Topic::topic_partitions).collect()
    }

    fn topic_names(&self) -> Vec<String> {
        self.topics.iter().map(|topic| topic.name.clone()).collect()
    }
}

/// Returns whether the random scenario of `seed` has a share group.
pub fn draws_share_group(seed: u64) -> bool {
    Random::seeded(seed ^ STREAM).ratio(1, 3)
}

impl Scenario {
    /// Adds a share group to a third of the scenarios. It must be the last addition, because the group reads all topics
    /// except those of fleets, and its own topics are made as durable as the committed offsets.
    pub fn with_random_share_group(mut self, seed: u64) -> Self {
        if !draws_share_group(seed) {
            return self;
        }
        let random = &mut Random::seeded(seed ^ STREAM).fork();
        let has_fleet = |topic: &&Topic| self.fleets.iter().any(|fleet| fleet.topics.contains(&topic.name));
        let load = ShareLoad {
            topics: self.topics.iter().filter(|topic| !has_fleet(topic)).cloned().collect(),
            is_read_committed: random.ratio(1, 2),
            has_dead_letters: random.ratio(1, 2),
            shares_all_partitions: random.ratio(1, 2),
            seed: random.next_u64(),
        };
        self.spec.configs.extend(SHARE_CONFIGS.map(|(name, value)| (name, value.to_owned())));
        self.spec.configs.push(("share.coordinator.state.topic.min.isr", self.default_min_isr()));
        if let Some(offsets) = self.internal_topics.first() {
            let mut topic = Topic { name: SHARE_STATE_TOPIC.to_owned(), ..offsets.clone() };
            // A segment must hold a snapshot in which every lock has become a range.
            topic.set("internal.segment.bytes", "10000");
            self.internal_topics.push(topic);
        }
        if load.has_dead_letters {
            let mut topic = Topic { name: DEAD_LETTERS.to_owned(), partitions: 1, replicas: 2, configs: Vec::new() };
            topic.set("errors.deadletterqueue.group.enable", "true");
            topic.set("remote.wal.storage.enable", "false");
            topic.set("flush.messages", "1");
            self.internal_topics.push(topic);
        }
        self.share_group = Some(load);
        self
    }
}

/// Configures the group, and starts its members. They run until [`check`] has finished.
pub fn start(run: &Simulation, load: &ShareLoad) {
    let mut configs = vec![("share.auto.offset.reset", "earliest")];
    configs.extend(load.is_read_committed.then_some(("share.isolation.level", "read_committed")));
    configs.extend(load.has_dead_letters.then_some(("errors.deadletterqueue.topic.name", DEAD_LETTERS)));
    configs.push(("errors.deadletterqueue.copy.record.enable", "true"));
    run.cluster.with_client("configuring", async move |kafka| configure_group(&kafka, GROUP, &configs).await);
    let mut random = Random::seeded(load.seed);
    for number in 0..MEMBERS {
        let worker = Worker {
            name: format!("worker{number}"),
            hosts: run.cluster.hosts(),
            brokers: run.cluster.brokers.iter().map(|node| node.id).collect(),
            history: run.history.clone(),
            load: load.clone(),
            random: RefCell::new(random.fork()),
        };
        run.cluster.world.spawn_client(&run.cluster.client_machine, worker.run());
    }
}

pub fn check(run: &Simulation, load: &ShareLoad) {
    share_checker::check(run, &load.partitions(), load.has_dead_letters.then(|| (DEAD_LETTERS.to_owned(), 0)));
}

/// An application that outlives its memberships.
struct Worker {
    name: String,
    hosts: Vec<String>,
    brokers: Vec<i32>,
    history: Rc<History>,
    load: ShareLoad,
    random: RefCell<Random>,
}

/// One run of a worker, from its start to its crash.
struct Process<'a> {
    worker: &'a Worker,
    kafka: Rc<KafkaClient>,
    member_id: String,
    assignment: RefCell<BTreeSet<SharePartition>>,
}

/// Records of one partition that a member has received and not acknowledged yet.
struct Delivery {
    tp: TopicPartition,
    key: SharePartition,
    offsets: Vec<i64>,
    lock: Lock,
}

impl Worker {
    async fn run(self) {
        while !self.history.share_checker.is_done.get() {
            let process = Process {
                worker: &self,
                kafka: KafkaClient::new(&self.history.client_id(&self.name), &self.hosts),
                member_id: format!("{}-{:x}", self.name, self.random.borrow_mut().next_u64()),
                assignment: RefCell::default(),
            };
            let fetchers = join_all(self.brokers.iter().map(|broker| process.run_fetcher(*broker)));
            either(process.run_heartbeats(), fetchers).await;
        }
    }

    /// Returns `true` in one of `count` calls, and never once the faults have stopped.
    fn misbehaves(&self, count: u64) -> bool {
        !self.history.should_stop.get() && self.random.borrow_mut().ratio(1, count)
    }

    fn pause(&self, limit: Duration) -> Duration {
        self.random.borrow_mut().duration(&(MS..limit))
    }
}

impl Process<'_> {
    /// Returns when the process crashes or the run ends.
    async fn run_heartbeats(&self) {
        let topics = self.worker.load.topic_names();
        let mut member = ShareMember::new(GROUP, &self.member_id, &topics);
        while !self.worker.history.share_checker.is_done.get() && !self.worker.misbehaves(25) {
            let _ = self.kafka.refresh(&Vec::from_iter(topics.iter().map(String::as_str))).await;
            match member.send_heartbeat(&self.kafka).await {
                Ok(()) => self.assignment.borrow_mut().clone_from(&member.assignment),
                Err(error) => debug!(self.member_id, ?error, "a heartbeat failed"),
            }
            sleep(self.worker.pause(SECOND / 4)).await;
        }
    }

    /// Returns the partitions to fetch from a broker, each with its name and its leader epoch.
    fn targets(&self, broker: i32) -> Vec<(SharePartition, TopicPartition, i32)> {
        let assignment = self.assignment.borrow();
        let shares_all = self.worker.load.shares_all_partitions && !assignment.is_empty();
        let target = |tp: TopicPartition| {
            let (topic_id, view) = self.kafka.cached_partition(&tp)?;
            let key = (topic_id, tp.1);
            let is_wanted = view.leader == Some(broker) && (shares_all || assignment.contains(&key));
            is_wanted.then_some((key, tp, view.leader_epoch))
        };
        self.worker.load.partitions().into_iter().filter_map(target).collect()
    }

    async fn run_fetcher(&self, broker: i32) {
        while self.targets(broker).is_empty() || self.kafka.peer(broker).is_err() {
            sleep(20 * MS).await;
        }
        // A session has a connection of its own, so that no heartbeat waits behind a fetch.
        let kafka = KafkaClient::new(&self.worker.history.client_id(&self.worker.name), &self.worker.hosts);
        while kafka.peer(broker).is_err() {
            let _ = kafka.refresh(&[]).await;
            sleep(20 * MS).await;
        }
        let peer = kafka.peer(broker).expect("the broker is known");
        let mut session = ShareSession::new(peer, GROUP, &self.member_id);
        let mut deliveries = Vec::new();
        loop {
            deliveries = self.poll(broker, &mut session, deliveries).await.unwrap_or_else(|error| {
                debug!(self.member_id, broker, ?error, "a share session failed");
                Vec::new()
            });
            let is_slow = self.worker.misbehaves(10);
            sleep(self.worker.pause(if is_slow { LOCK_DURATION * 5 / 4 } else { 40 * MS })).await;
        }
    }

    /// Acknowledges the `earlier` deliveries in one of the possible ways, and returns the next ones.
    async fn poll(
        &self,
        broker: i32,
        session: &mut ShareSession,
        mut earlier: Vec<Delivery>,
    ) -> Result<Vec<Delivery>, ClientError> {
        let worker = self.worker;
        if !earlier.is_empty() && worker.misbehaves(10) {
            let renew = |delivery: &Delivery| (delivery.key, delivery.offsets.iter().map(|it| (*it, RENEW)).collect());
            let requested_at = now();
            let results = session.acknowledge(&earlier.iter().map(renew).collect(), false).await?;
            if !has_kept_locks(&results) {
                earlier.clear();
            }
            for delivery in earlier.iter_mut().filter(|it| results[&it.key].acknowledge_error_code == 0) {
                delivery.lock.on_renewed(requested_at, now());
            }
            sleep(worker.pause(LOCK_DURATION)).await;
        }
        if !earlier.is_empty() && worker.misbehaves(3) {
            let acknowledgements = self.decide(&mut earlier);
            let results = session.acknowledge(&acknowledgements, worker.misbehaves(10)).await?;
            self.report(std::mem::take(&mut earlier), &acknowledgements, &results).await;
        }
        let targets = self.targets(broker);
        if targets.is_empty() && earlier.is_empty() {
            return Ok(Vec::new());
        }
        session.template.max_records =
            if worker.misbehaves(2) { *worker.random.borrow_mut().pick(&[1, 3, 20]) } else { 500 };
        session.template.share_acquire_mode = worker.misbehaves(2).into();
        session.template.max_bytes = if worker.misbehaves(4) { 1000 } else { i32::MAX };
        let acknowledgements = self.decide(&mut earlier);
        let requested_at = now();
        let results = session.fetch(&targets.iter().map(|(key, ..)| *key).collect(), &acknowledgements).await?;
        let received_at = now();
        let acquired = results.values().flat_map(acquired_offsets).count();
        let limit = usize::try_from(session.template.max_records).expect("the limit is positive");
        assert!(
            session.template.share_acquire_mode == 0 || acquired <= limit,
            "{acquired} records exceed the limit {limit}"
        );
        self.report(earlier, &acknowledgements, &results).await;
        let deliveries = targets.into_iter().filter_map(|(key, tp, leader_epoch)| {
            let entry = results.get(&key).filter(|entry| !entry.acquired_records.is_empty())?;
            self.check_records(&tp, entry);
            let member_id = self.member_id.clone();
            let lock = Lock {
                member_id,
                leader_epoch,
                requested_at,
                received_at,
                renewed_at: requested_at,
                ended_at: received_at,
            };
            Some(Delivery { tp, key, offsets: acquired_offsets(entry).collect(), lock })
        });
        Ok(deliveries.collect())
    }

    /// Checks that a response has the committed batches for the offsets that it has acquired.
    fn check_records(&self, tp: &TopicPartition, entry: &PartitionData) {
        let history = &self.worker.history;
        let acquired: BTreeSet<i64> = acquired_offsets(entry).collect();
        let mut missing = acquired.clone();
        for batch in check_replicated(&entry.records) {
            let batch =
                batch.unwrap_or_else(|end| panic!("{} received corrupt batches for {tp:?}: {end}", self.member_id));
            missing
                .retain(|offset| !(batch.header.base_offset.get()..=batch.header.last_offset().get()).contains(offset));
            let read = for_each_record(batch.bytes, 64 << 20, |placed| {
                history.commit_record(tp, &placed, &self.member_id);
                if self.worker.load.is_read_committed && acquired.contains(&placed.offset.get()) {
                    let text = record_text(&placed.record).unwrap_or_default();
                    history.transactions.on_record(text, placed.offset.get(), &self.member_id);
                }
            });
            read.expect("batches with a valid checksum should decode");
        }
        assert!(missing.is_empty(), "{} acquired {missing:?} of {tp:?} without their batches", self.member_id);
    }

    /// Chooses the acknowledgements, which must be sent at once.
    fn decide(&self, deliveries: &mut [Delivery]) -> Acknowledgements {
        let worker = self.worker;
        let mut acknowledgements = Acknowledgements::new();
        for Delivery { tp, key, offsets, lock } in deliveries {
            lock.ended_at = now();
            for &offset in &*offsets {
                let kind = if worker.misbehaves(10) {
                    *worker.random.borrow_mut().pick(&[RELEASE, RELEASE, REJECT])
                } else {
                    ACCEPT
                };
                worker.history.share_checker.on_attempt(tp, offset, kind);
                acknowledgements.entry(*key).or_default().insert(offset, kind);
            }
        }
        acknowledgements
    }

    /// Passes the locks that the response to their acknowledgement has proved to the checker.
    async fn report(&self, deliveries: Vec<Delivery>, acknowledgements: &Acknowledgements, results: &ShareResults) {
        let confirmed_at = now();
        for Delivery { tp, key, offsets, lock } in deliveries {
            let code = ErrorCode::from_wire(
                results.get(&key).expect("an acknowledgement has a result").acknowledge_error_code,
            );
            if ![ErrorCode::None, ErrorCode::InvalidRecordState].contains(&code) {
                continue;
            }
            let conflicts = offsets.into_iter().filter_map(|offset| {
                let confirmed = (code == ErrorCode::None).then_some((acknowledgements[&key][&offset], confirmed_at));
                self.worker.history.share_checker.on_lock(&tp, offset, lock.clone(), confirmed)
            });
            if let Some(conflict) = conflicts.last() {
                conflict.verify(&self.worker.hosts, &tp).await;
            }
        }
    }
}

/// Returns `false` if a relay may have lost its session with a leader, and with it the locks.
fn has_kept_locks(results: &ShareResults) -> bool {
    results.values().all(|entry| entry.acknowledge_error_code != ErrorCode::NotLeaderOrFollower.code())
}
