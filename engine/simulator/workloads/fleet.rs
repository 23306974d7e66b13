//! Fleets of producers whose requests span partitions and leaders, and the consumers of their topics.
//!
//! All producers use acks=all and write one record per batch, which they number separately in each partition. They run
//! as tasks of one simulated thread, because the cost of a simulation step grows with the number of threads.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Random;
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::either;
use sakia_io::{Instant, Task, TaskPriority, now, sleep, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::ids::{ProducerEpoch, ProducerId, Uuid};
use usize_cast::{FromUsize, IntoUsize};

use crate::checkers::coverage::{self, Check};
use crate::checkers::history::{Acks, History, TopicPartition, UnretriedBatch};
use crate::harness::MS;
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::client_config::{ClientConfig, JAVA_CLIENT};
use crate::harness::scenario::{Scenario, Simulation};
use crate::workloads::consumer::{self, Consumer, FetchSource};
use crate::workloads::producer::{allocate_producer_id, encode, random_value, record_sent};

/// Producers that behave alike.
#[derive(Clone, Debug)]
pub struct Fleet {
    pub topics: Vec<String>,
    pub producers: usize,
    pub delivery: Delivery,
    /// The number of partitions for which a producer has a batch in each round.
    pub width: usize,
    /// The time between two rounds of a producer.
    pub pause: Range<Duration>,
    pub value_bytes: Range<u64>,
}

#[derive(Clone, Copy, Debug)]
pub enum Delivery {
    /// A producer chooses other partitions in each round, and retries until all of its batches are acknowledged.
    /// It sends up to `in_flight` requests to each leader at once.
    ///
    /// More than one is safe only while the leader knows the producer. The first batch of a partition therefore goes
    /// alone, and the topics must not delete records.
    Idempotent { in_flight: usize },
    /// A producer keeps its partitions and never retries. Like librdkafka, it limits the requests in flight on each
    /// connection, and sends to a new leader as soon as it learns of it, without waiting for the old one.
    AtMostOnce { in_flight: usize },
}

/// Starts the fleets of a scenario. Their partitions get one consumer on the leaders, and one elsewhere.
pub fn start(run: &mut Simulation, scenario: &Scenario) {
    let mut random = run.cluster.world.random();
    let mut config =
        ClientConfig { sends_rack: random.ratio(1, 2), software: Some(JAVA_CLIENT), ..ClientConfig::default() };
    if scenario.spec.has_default_timeouts {
        config.request_timeout = Duration::from_secs(30);
        config.produce_timeout_ms = 30_000;
        config.fetch_max_wait_ms = 500;
    }
    let mut hosts = run.cluster.hosts();
    let mut producers = Vec::new();
    for (fleet_number, fleet) in scenario.fleets.iter().enumerate() {
        let partitions = run.fleet_partitions.iter().filter(|tp| fleet.topics.contains(&tp.0));
        let partitions: Rc<[TopicPartition]> = partitions.cloned().collect();
        for number in 0..fleet.producers {
            hosts.rotate_left(1);
            let name = format!("f{fleet_number}.{number}");
            let kafka = KafkaClient::with_config(&run.history.client_id(&name), &hosts, config);
            let history = run.history.clone();
            let producer = Producer { name, kafka, history, fleet: fleet.clone(), partitions: partitions.clone() };
            producers.push(Rc::new(producer).run(random.fork()));
        }
    }
    run.cluster.spawn_awaited(&run.history, async move {
        for task in Vec::from_iter(producers.into_iter().map(|it| spawn(TaskPriority::Foreground, it))) {
            task.await;
        }
    });

    let in_zone = (FetchSource::Zone("az2".to_owned()), if config.sends_rack { "reader" } else { "reader,az=az2" });
    let elsewhere = if random.ratio(1, 3) { (FetchSource::Follower, "reader") } else { in_zone };
    for (source, client_id) in [(FetchSource::Leader, "reader"), elsewhere] {
        let kafka = KafkaClient::with_config(client_id, &hosts, config);
        let consumer = |tp| Consumer::new(kafka.clone(), run.history.clone(), tp, source.clone());
        let consumers: Vec<_> = run.fleet_partitions.iter().map(consumer).collect();
        run.consumers.extend(consumers.iter().cloned());
        let reading = consumer::run_together(consumers, scenario.duration / 100);
        run.cluster.world.spawn_client(&run.cluster.client_machine, reading);
    }
}

struct Producer {
    name: String,
    kafka: Rc<KafkaClient>,
    history: Rc<History>,
    fleet: Fleet,
    partitions: Rc<[TopicPartition]>,
}

struct Batch {
    tp: TopicPartition,
    /// The number of the record among those that its producer has written to the partition.
    number: u64,
    value: Bytes,
    records: Bytes,
    created_at: Instant,
    /// Whether an earlier batch of its idempotent producer and partition is in flight, and may thus fail.
    is_pipelined: bool,
}

impl Producer {
    async fn run(self: Rc<Self>, mut random: Random) {
        self.history.progress_checker.watch(&self.name);
        sleep(random.duration(&(Duration::ZERO..self.fleet.pause.start))).await;
        self.refresh().await;
        match self.fleet.delivery {
            Delivery::Idempotent { in_flight } => self.run_idempotent(in_flight, random).await,
            Delivery::AtMostOnce { in_flight } => self.run_at_most_once(in_flight, random).await,
        }
    }

    async fn run_idempotent(self: Rc<Self>, in_flight: usize, mut random: Random) {
        let (id, epoch) = allocate_producer_id(&self.kafka).await;
        let mut written: BTreeMap<TopicPartition, u64> = BTreeMap::new();
        while self.should_continue() {
            let started_at = now();
            let mut pending = Vec::new();
            // Only some rounds fill the window, because the time of a run grows with its batches.
            let depth = if in_flight > 1 && random.ratio(1, 8) { in_flight } else { 1 };
            for tp in self.choose_partitions(&mut random) {
                let count = written.entry(tp.clone()).or_default();
                let batches = if *count == 0 { 1 } else { depth };
                for _ in 0..batches {
                    let base_sequence = Some(i32::try_from(*count).expect("a producer writes few records"));
                    let producer =
                        BatchProducer { id: ProducerId::new(id), epoch: ProducerEpoch::new(epoch), base_sequence };
                    let builder = BatchBuilder::new(Compression::None).producer(producer);
                    pending.push(self.new_batch(&tp, *count, builder, &mut random));
                    *count += 1;
                }
                record_sent(&self.history, &tp, &self.name, Some(Acks::All), *count);
            }
            loop {
                pending = self.send_to_leaders(pending).await;
                if pending.is_empty() {
                    break;
                }
                coverage::on_check(Check::RetriedBatch);
                let backoff_max = (now() - started_at).clamp(100 * MS, 1000 * MS);
                sleep(random.duration(&(backoff_max / 2..backoff_max))).await;
                self.refresh().await;
            }
            self.history.progress_checker.on_success(&self.name, started_at);
            self.pause(&mut random).await;
        }
    }

    /// Sends the first batch of each partition in one request to each leader, the second in another, and so on. Returns
    /// the batches that were not acknowledged. Both lists are ordered by partition and number.
    async fn send_to_leaders(self: &Rc<Self>, batches: Vec<Batch>) -> Vec<Batch> {
        let mut failed = Vec::new();
        let mut requests: BTreeMap<(usize, i32), Vec<(Uuid, Batch)>> = BTreeMap::new();
        let mut counts: BTreeMap<TopicPartition, usize> = BTreeMap::new();
        for mut batch in batches {
            let count = counts.entry(batch.tp.clone()).or_default();
            batch.is_pipelined = *count > 0;
            match self.kafka.cached_partition(&batch.tp).and_then(|(id, view)| Some((id, view.leader?))) {
                Some((id, leader)) => requests.entry((*count, leader)).or_default().push((id, batch)),
                None => failed.push(batch),
            }
            *count += 1;
        }
        let send = |((_, leader), batches)| spawn(TaskPriority::Foreground, self.clone().send(leader, batches));
        for request in Vec::from_iter(requests.into_iter().map(send)) {
            failed.extend(request.await.into_iter().filter(|(_, offset)| offset.is_none()).map(|(batch, _)| batch));
        }
        failed.sort_by(|one, other| (&one.tp, one.number).cmp(&(&other.tp, other.number)));
        failed
    }

    async fn run_at_most_once(self: Rc<Self>, in_flight: usize, mut random: Random) {
        let partitions = self.choose_partitions(&mut random);
        let leader_changed = Rc::new(Notify::default());
        let metadata_max_age = self.fleet.pause.end * 5;
        let refresh_at = Rc::new(Cell::new(now()));
        let mut refreshing: Option<Task<()>> = None;
        let mut requests: Vec<(i32, Task<()>)> = Vec::new();
        while self.should_continue() {
            if now() >= refresh_at.get() && refreshing.as_ref().is_none_or(Task::is_finished) {
                refresh_at.set(now() + metadata_max_age);
                let refresh = self.clone().refresh_leaders(partitions.clone(), leader_changed.clone());
                refreshing = Some(spawn(TaskPriority::Foreground, refresh));
            }
            requests.retain(|(_, request)| !request.is_finished());
            let mut by_leader: BTreeMap<i32, Vec<(Uuid, Batch)>> = BTreeMap::new();
            for tp in &partitions {
                let Some((id, view)) = self.kafka.cached_partition(tp) else { continue };
                let Some(leader) = view.leader else { continue };
                if requests.iter().filter(|(to, _)| *to == leader).count() >= in_flight {
                    continue;
                }
                let number = self.history.with(tp, |partition| {
                    let sent = partition.unretried.entry(self.name.clone()).or_default();
                    sent.push(UnretriedBatch { known_leader_epoch: view.leader_epoch, offset: None });
                    u64::from_usize(sent.len() - 1)
                });
                let batch = self.new_batch(tp, number, BatchBuilder::new(Compression::None), &mut random);
                by_leader.entry(leader).or_default().push((id, batch));
            }
            for (leader, batches) in by_leader {
                let sending = self.clone().send_once(leader, batches, refresh_at.clone());
                requests.push((leader, spawn(TaskPriority::Foreground, sending)));
            }
            either(self.pause(&mut random), leader_changed.wait()).await;
        }
        for (_, request) in requests {
            request.await;
        }
    }

    /// Refreshes the metadata, and notifies `changed` if it names another leader for one of `partitions`.
    async fn refresh_leaders(self: Rc<Self>, partitions: BTreeSet<TopicPartition>, changed: Rc<Notify>) {
        let leaders = || Vec::from_iter(partitions.iter().map(|tp| self.kafka.cached_partition(tp)?.1.leader));
        let before = leaders();
        self.refresh().await;
        if leaders() != before {
            changed.notify();
        }
    }

    /// Records the offsets of the batches that are acknowledged. An error makes the metadata due for a refresh.
    async fn send_once(self: Rc<Self>, to: i32, batches: Vec<(Uuid, Batch)>, refresh_at: Rc<Cell<Instant>>) {
        let started_at = now();
        for (batch, offset) in self.clone().send(to, batches).await {
            if offset.is_none() {
                refresh_at.set(now());
                continue;
            }
            self.history.progress_checker.on_success(&self.name, started_at);
            self.history.with(&batch.tp, |partition| {
                let sent = partition.unretried.get_mut(&self.name).expect("the batch was recorded");
                sent[batch.number.into_usize()].offset = offset;
            });
        }
    }

    /// Sends one request. Returns each batch with its offset, or with `None` after a retriable error.
    async fn send(self: Rc<Self>, to: i32, batches: Vec<(Uuid, Batch)>) -> Vec<(Batch, Option<i64>)> {
        let mut params = Vec::new();
        for (id, Batch { tp, records, .. }) in &batches {
            params.push(ProduceParams { topic: &tp.0, id: *id, partition: tp.1, acks: -1, records });
        }
        let Ok(response) = self.kafka.produce_many(to, &params).await else {
            return batches.into_iter().map(|(_, batch)| (batch, None)).collect();
        };
        let result = |(id, batch): (Uuid, Batch)| {
            let Batch { tp, number, value, .. } = &batch;
            let topics = response.responses.iter().filter(|topic| topic.topic_id == id);
            let entry = topics.flat_map(|topic| &topic.partition_responses).find(|entry| entry.index == tp.1);
            let entry = entry.expect("response should contain every partition");
            let name = &self.name;
            match ErrorCode::from_wire(entry.error_code) {
                ErrorCode::None => {
                    self.history.on_ack(tp, entry.base_offset, std::slice::from_ref(value), Acks::All);
                    self.history.with(tp, |partition| partition.created_at.insert(entry.base_offset, batch.created_at));
                    self.history.check_pause(tp, batch.created_at);
                    (batch, Some(entry.base_offset))
                }
                code if super::producer::is_retriable_in_produce(code) => (batch, None),
                ErrorCode::OutOfOrderSequenceNumber if batch.is_pipelined => (batch, None),
                ErrorCode::OutOfOrderSequenceNumber | ErrorCode::UnknownProducerId => {
                    panic!("broker {to} rejected {name}:{number} of {tp:?}: an acknowledged batch was lost: {entry:?}")
                }
                code => panic!("{name} received unexpected {} for {tp:?} from broker {to}: {entry:?}", code.name()),
            }
        };
        batches.into_iter().map(result).collect()
    }

    fn new_batch(&self, tp: &TopicPartition, number: u64, builder: BatchBuilder, random: &mut Random) -> Batch {
        let value = random_value(&self.name, number, self.fleet.value_bytes.clone(), false, random);
        let records = encode(builder, std::slice::from_ref(&value));
        Batch { tp: tp.clone(), number, value, records, created_at: now(), is_pipelined: false }
    }

    fn choose_partitions(&self, random: &mut Random) -> BTreeSet<TopicPartition> {
        let first = random.index(self.partitions.len());
        self.partitions.iter().cycle().skip(first).take(self.fleet.width).cloned().collect()
    }

    async fn refresh(&self) {
        let topics: Vec<&str> = self.fleet.topics.iter().map(String::as_str).collect();
        let _ = self.kafka.refresh(&topics).await;
    }

    fn should_continue(&self) -> bool {
        !self.history.should_stop.get() || self.history.progress_checker.is_waiting_for(&self.name)
    }

    /// Waits for the next round. A long pause ends early when the run does.
    async fn pause(&self, random: &mut Random) {
        let ends_at = now() + random.duration(&self.fleet.pause);
        while now() < ends_at {
            sleep((ends_at - now()).min(500 * MS)).await;
            if self.history.should_stop.get() {
                return;
            }
        }
    }
}
