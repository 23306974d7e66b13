//! A consumer that records every value it reads in the [`History`], which fails the run if an offset ever has two
//! values.
//!
//! It fetches from the leader, from a follower, or from the preferred read replica for its zone (KIP-392). With
//! `read_committed`, it drops the records of aborted transactions in the same way as Kafka's Java consumer.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{TaskPriority, now, sleep, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{for_each_record, scan};
use sakia_protocol::ids::Uuid;
use sakia_protocol::list_offsets::EARLIEST;
use sakia_protocol::messages::fetch::PartitionData;
use sakia_protocol::transaction::{TxnMarker, TxnResult};
use tracing::debug;

use crate::checkers::coverage::{self, Check};
use crate::checkers::history::{CleanupPolicy, History, TopicPartition, record_text};
use crate::harness::client::{FetchParams, IsolationLevel, KafkaClient, PartitionView};

/// The replica from which a consumer fetches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FetchSource {
    Leader,
    /// A follower, or the leader if there is none.
    Follower,
    /// The preferred read replica that the leader selects for this zone.
    Zone(String),
    /// The broker with this ID.
    Broker(i32),
}

/// A consumer of one partition.
pub struct Consumer {
    kafka: Rc<KafkaClient>,
    history: Rc<History>,
    tp: TopicPartition,
    source: FetchSource,
    pub isolation: IsolationLevel,
    name: String,
    /// Whether the next fetch goes to the leader, because a follower no longer has the offset.
    is_redirected: Cell<bool>,
    /// The preferred read replica from the leader's last response.
    preferred: Cell<Option<i32>>,
    /// The next offset to fetch.
    pub position: Cell<i64>,
    /// Whether to reset to the log start offset if retention deletes records before they are read.
    pub may_skip: Cell<bool>,
    /// The offset from which the consumer has skipped nothing.
    pub start: Cell<i64>,
    /// With `read_committed`, the offsets of the records that the application has received.
    pub received: RefCell<BTreeSet<i64>>,
    /// Number of records fetched from a replica other than the leader.
    pub from_followers: Cell<u64>,
}

impl Consumer {
    pub fn new(kafka: Rc<KafkaClient>, history: Rc<History>, tp: &TopicPartition, source: FetchSource) -> Rc<Self> {
        Self::with_isolation(kafka, history, tp, source, IsolationLevel::ReadUncommitted)
    }

    pub fn with_isolation(
        kafka: Rc<KafkaClient>,
        history: Rc<History>,
        tp: &TopicPartition,
        source: FetchSource,
        isolation: IsolationLevel,
    ) -> Rc<Self> {
        let prefix = if isolation == IsolationLevel::ReadCommitted { "read_committed " } else { "" };
        let name = format!("{prefix}consumer of {}-{} at {source:?}", tp.0, tp.1);
        let may_skip = history.partitions.borrow().get(tp).is_some_and(|partition| {
            partition.retention.is_some() || partition.policy == CleanupPolicy::CompactAndDelete
        });
        Rc::new(Self {
            kafka,
            history,
            tp: tp.clone(),
            source,
            isolation,
            name,
            is_redirected: Cell::new(false),
            preferred: Cell::new(None),
            position: Cell::new(0),
            may_skip: Cell::new(may_skip),
            start: Cell::new(0),
            received: RefCell::default(),
            from_followers: Cell::new(0),
        })
    }

    pub fn tp(&self) -> &TopicPartition {
        &self.tp
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Fetches until the task is dropped.
    pub async fn run(self: Rc<Self>) {
        self.run_until(i64::MAX).await;
    }

    /// Fetches until the position has reached `end`.
    pub async fn run_until(self: Rc<Self>, end: i64) {
        while self.position.get() < end {
            if !self.fetch_once().await {
                self.preferred.set(None);
                sleep(Duration::from_millis(20)).await;
                let _ = self.kafka.refresh(&[&self.tp.0]).await;
            }
        }
    }

    /// Sends one fetch request. Returns `false` if the metadata should be refreshed.
    async fn fetch_once(&self) -> bool {
        let Ok((id, view)) = self.kafka.partition(&self.tp.0, self.index()).await else { return false };
        let Some(from) = self.select_replica(&view) else { return false };
        match self.kafka.fetch_with_isolation(from, self.next_read(id, &view), self.isolation).await {
            Ok(response) => self.on_response(from, &view, &response).await,
            Err(error) => {
                debug!(consumer = self.name, ?error, "request failed");
                false
            }
        }
    }

    fn index(&self) -> usize {
        usize::try_from(self.tp.1).expect("index is not negative")
    }

    fn next_read(&self, id: Uuid, view: &PartitionView) -> FetchParams<'_> {
        let rack = match &self.source {
            FetchSource::Zone(zone) if self.kafka.config.sends_rack => zone.as_str(),
            _ => "",
        };
        let offset = self.position.get();
        let bytes_max = self.kafka.config.partition_max_bytes;
        FetchParams { id, partition: self.tp.1, offset, leader_epoch: view.leader_epoch, bytes_max, rack }
    }

    /// Checks and consumes what broker `from` has returned. Returns `false` if the metadata should be refreshed.
    async fn on_response(&self, from: i32, view: &PartitionView, response: &PartitionData) -> bool {
        let offset = self.position.get();
        if let Some(preferred) = Some(response.preferred_read_replica).filter(|id| *id >= 0) {
            self.preferred.set(Some(preferred));
            return true;
        }
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::OffsetOutOfRange if self.may_skip.get() && view.leader == Some(from) => {
                let start = self.kafka.offset(&self.tp.0, self.index(), EARLIEST).await;
                self.position.set(start.map_or(offset, |start| start.max(offset)));
                self.start.set(self.position.get());
                return false;
            }
            ErrorCode::OffsetOutOfRange if self.may_skip.get() => {
                self.is_redirected.set(true);
                return false;
            }
            code => {
                debug!(consumer = self.name, code = code.name(), from, offset, "fetch rejected");
                // The position is committed, so a follower that lacks it must not call it out of range either.
                assert!(
                    code != ErrorCode::OffsetOutOfRange,
                    "{}: broker {from} (leader {:?}, epoch {}) reported at {:?} that offset {offset} is out of range",
                    self.name,
                    view.leader,
                    view.leader_epoch,
                    now().as_duration()
                );
                return false;
            }
        }
        self.history.on_high_watermark(from, &self.tp, response.high_watermark);
        let records = response.records.clone().unwrap_or_default();
        let next = self.history.on_fetch(&self.tp, &self.name, offset, response.high_watermark, &records);
        if self.isolation == IsolationLevel::ReadCommitted {
            self.receive_committed(from, offset, response, &records);
        }
        if view.leader != Some(from) && next > offset {
            coverage::on_check(Check::FollowerRead);
            self.from_followers
                .set(self.from_followers.get() + u64::try_from(next - offset).expect("offsets only increase"));
        }
        self.position.set(next);
        true
    }

    /// Passes the records that are not aborted to the application, and checks that the response is stable.
    fn receive_committed(&self, broker: i32, from: i64, response: &PartitionData, records: &[u8]) {
        let who = format!("{} (fetching {from} from broker {broker})", self.name);
        let stable = response.last_stable_offset;
        let high_watermark = response.high_watermark;
        assert!(stable <= high_watermark, "{who} received last stable offset {stable} of {high_watermark}");
        let mut listed = response.aborted_transactions.clone().unwrap_or_default();
        let mut aborted = BTreeSet::new();
        let marker_bound = high_watermark.max(self.history.transactions.recovered_end(broker, &self.tp));
        for batch in scan(records) {
            let base = batch.header.base_offset.get();
            let last = batch.header.last_offset().get();
            assert!(last < stable, "{who} received an unstable batch at offset {base}, not below {stable}");
            aborted.extend(listed.extract_if(.., |txn| txn.first_offset <= last).map(|txn| txn.producer_id));
            let attributes = batch.header.attributes;
            if let Some(producer) = batch.header.producer.filter(|_| attributes.is_transactional()) {
                let id = producer.id.get();
                if TxnMarker::from_batch(batch.bytes).is_some_and(|marker| marker.result == TxnResult::Abort) {
                    aborted.remove(&id);
                }
                if !attributes.is_control() {
                    self.history.with(&self.tp, |partition| {
                        let seen = (marker_bound, who.clone());
                        let lowest = partition.stable_batches.entry((id, base)).or_insert_with(|| seen.clone());
                        *lowest = seen.min(lowest.clone());
                    });
                }
                if aborted.contains(&id) {
                    continue;
                }
            }
            let read = for_each_record(batch.bytes, 64 << 20, |placed| {
                let offset = placed.offset.get();
                let text = record_text(&placed.record).unwrap_or_default();
                if offset >= from {
                    self.history.transactions.on_record(text, offset, &who);
                    self.received.borrow_mut().insert(offset);
                }
            });
            read.expect("the history has decoded the same batch");
        }
    }

    fn select_replica(&self, view: &PartitionView) -> Option<i32> {
        if self.is_redirected.take() {
            return view.leader;
        }
        match &self.source {
            FetchSource::Leader => view.leader,
            FetchSource::Broker(id) => Some(*id),
            FetchSource::Zone(_) => self.preferred.get().or(view.leader),
            FetchSource::Follower => view.replicas.iter().copied().find(|id| Some(*id) != view.leader).or(view.leader),
        }
    }
}

/// Runs `read_uncommitted` consumers that share one client. Each round sends one request to each broker, for all the
/// partitions that are read there.
pub async fn run_together(consumers: Vec<Rc<Consumer>>, pause: Duration) {
    let kafka = consumers[0].kafka.clone();
    let topics = Vec::from_iter(BTreeSet::from_iter(consumers.iter().map(|consumer| consumer.tp.0.as_str())));
    let mut is_metadata_stale = true;
    loop {
        if is_metadata_stale {
            let _ = kafka.refresh(&topics).await;
        }
        is_metadata_stale = false;
        let mut by_broker: BTreeMap<i32, Vec<_>> = BTreeMap::new();
        for consumer in &consumers {
            let cached = kafka.cached_partition(&consumer.tp);
            match cached.and_then(|(id, view)| Some((consumer.select_replica(&view)?, id, view))) {
                Some((broker, id, view)) => by_broker.entry(broker).or_default().push((consumer.clone(), id, view)),
                None => is_metadata_stale = true,
            }
        }
        let fetch = |(broker, entries)| spawn(TaskPriority::Foreground, fetch_together(kafka.clone(), broker, entries));
        for request in Vec::from_iter(by_broker.into_iter().map(fetch)) {
            is_metadata_stale |= !request.await;
        }
        // After the last fault, the progress check must measure the brokers and not these pauses.
        sleep(if consumers[0].history.should_stop.get() { pause.min(Duration::from_secs(1)) } else { pause }).await;
    }
}

/// Sends one fetch request for several consumers. Returns `false` if the metadata should be refreshed.
async fn fetch_together(kafka: Rc<KafkaClient>, from: i32, entries: Vec<(Rc<Consumer>, Uuid, PartitionView)>) -> bool {
    let reads: Vec<_> = entries.iter().map(|(consumer, id, view)| consumer.next_read(*id, view)).collect();
    let response = kafka.fetch_many(from, &reads).await;
    let mut has_succeeded = true;
    for (consumer, id, view) in &entries {
        let is_consumed = match &response {
            Ok(response) => {
                let topics = response.responses.iter().filter(|topic| topic.topic_id == *id);
                let entry = topics.flat_map(|topic| &topic.partitions).find(|it| it.partition_index == consumer.tp.1);
                consumer.on_response(from, view, entry.expect("response should contain every partition")).await
            }
            Err(_) => false,
        };
        if !is_consumed {
            consumer.preferred.set(None);
            has_succeeded = false;
        }
    }
    has_succeeded
}
