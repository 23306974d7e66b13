//! Records the transactions of `txn_workload`, and checks these invariants (docs/design/invariants.md):
//!
//! - No `read_committed` consumer receives a record, and no offset fetch returns an offset, of a transaction that was
//!   aborted, abandoned or fenced.
//! - A transaction whose commit was acknowledged, or of which any client has seen any part, is completely visible to
//!   every `read_committed` consumer, and so is its offset.
//! - A `read_committed` consumer receives a transaction's batches only after its marker is below the high watermark,
//!   or was already in the broker's log when it started. As in Kafka, a producer snapshot omits the transactions that
//!   have a marker.
//! - Every transaction ends after the faults have stopped.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_protocol::batch::scan;
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::list_transactions::ListTransactionsRequest;
use sakia_protocol::transaction::{TransactionVersion, TxnMarker};
use tracing::debug;

use crate::checkers::checks::{self, RECOVERY_TIMEOUT};
use crate::checkers::coverage::{self, Check};
use crate::checkers::history::{History, TopicPartition, record_name, writer_and_number};
use crate::harness::client::{ClientError, IsolationLevel, KafkaClient, REQUEST_TIMEOUT, check_error_code};
use crate::harness::cluster::{Cluster, LOG_DIR, Node};
use crate::harness::stored_log::{Journals, dir_name};
use crate::harness::txn_client::TxnError;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::txn_workload::Ending;

/// Exceeds the difference between any two clocks after the clock jumps of a random scenario.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_hours(1);

const WRITER_PREFIX: &str = "txn";

/// What the application knows about the outcome of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It has not asked to commit, or only after it was fenced.
    NotCommitted,
    /// It has asked to commit, without success so far.
    Unknown,
    Committed,
}

/// A transaction of the workload.
pub struct Transaction {
    transactional_id: String,
    version: TransactionVersion,
    pub ending: Ending,
    pub outcome: Outcome,
    /// The error that prevented the intended ending.
    pub error: Option<TxnError>,
    /// The group and the partition for which the transaction has sent an offset.
    group: Option<(String, TopicPartition)>,
    /// Whether any client has seen a record or the offset of the transaction as committed.
    is_seen: bool,
    /// What has happened to the transaction, for failure messages.
    events: Vec<String>,
}

impl Transaction {
    fn is_visible(&self) -> bool {
        self.outcome == Outcome::Committed || self.is_seen
    }
}

/// The transactions of one run. The index of a transaction is its number.
#[derive(Default)]
pub struct TxnHistory {
    pub all: RefCell<Vec<Transaction>>,
    /// Whether a clock has jumped, which can postpone the timeout of a transaction by as much.
    pub has_clock_jumped: Cell<bool>,
    /// The highest log end offset with which each broker has started, by partition.
    recovered_ends: RefCell<BTreeMap<TopicPartition, BTreeMap<i32, i64>>>,
    /// The producer ID and the offset of each marker with which a broker has started. One that was not acknowledged can
    /// be truncated later, so that no consumer ever sees it.
    recovered_markers: RefCell<BTreeMap<TopicPartition, BTreeSet<(i64, i64)>>>,
}

/// Returns the producer name in the records of a transaction.
pub fn writer_name(txn: usize) -> String {
    format!("{WRITER_PREFIX}{txn}")
}

/// Returns the number of the transaction that wrote a record, if it is transactional.
fn transaction_of(value: &[u8]) -> Option<usize> {
    writer_and_number(value).0.strip_prefix(WRITER_PREFIX)?.parse().ok()
}

impl TxnHistory {
    /// Records the logs that a broker is about to recover.
    pub fn on_broker_start<'a>(&self, node: &Node, partitions: impl Iterator<Item = &'a TopicPartition>) {
        let journals = Journals::read(&node.machine, LOG_DIR);
        let mut recovered_ends = self.recovered_ends.borrow_mut();
        for tp in partitions {
            let end = recovered_ends.entry(tp.clone()).or_default().entry(node.id).or_default();
            *end = journals.end_offset(&dir_name(tp)).max(*end);
            if self.all.borrow().is_empty() {
                continue;
            }
            let Some(log) = journals.log(&dir_name(tp)) else { continue };
            let segments: Vec<_> = log.segments.iter().map(|name| log.content_from(name, 0)).collect();
            let markers = segments.iter().flat_map(|content| scan(content)).filter_map(|batch| {
                let producer = batch.header.producer.filter(|_| batch.header.attributes.is_control())?;
                Some((producer.id.get(), batch.header.base_offset.get()))
            });
            self.recovered_markers.borrow_mut().entry(tp.clone()).or_default().extend(markers);
        }
    }

    /// Returns the offset below which a marker may have reached `broker` through a producer snapshot.
    pub fn recovered_end(&self, broker: i32, tp: &TopicPartition) -> i64 {
        self.recovered_ends.borrow().get(tp).and_then(|ends| ends.get(&broker)).copied().unwrap_or(0)
    }

    /// Adds a transaction and returns its number.
    pub fn begin(&self, transactional_id: &str, version: TransactionVersion, ending: Ending) -> usize {
        let txn = self.all.borrow().len();
        self.all.borrow_mut().push(Transaction {
            transactional_id: transactional_id.to_owned(),
            version,
            ending,
            outcome: Outcome::NotCommitted,
            error: None,
            group: None,
            is_seen: false,
            events: Vec::new(),
        });
        self.note(txn, "began".to_owned());
        txn
    }

    /// Adds an event to the description of a transaction.
    pub fn note(&self, txn: usize, event: String) {
        debug!(txn, event, "transaction");
        self.all.borrow_mut()[txn].events.push(format!("\n  {:?}: {event}", now().as_duration()));
    }

    pub fn outcome(&self, txn: usize) -> Outcome {
        self.all.borrow()[txn].outcome
    }

    pub fn set_outcome(&self, txn: usize, outcome: Outcome) {
        self.all.borrow_mut()[txn].outcome = outcome;
        self.note(txn, format!("the outcome is {outcome:?}"));
    }

    pub fn on_error(&self, txn: usize, error: TxnError) {
        self.all.borrow_mut()[txn].error = Some(error);
        self.note(txn, format!("failed with {error:?}"));
    }

    pub fn on_send_offset(&self, txn: usize, group: &str, tp: &TopicPartition) {
        self.all.borrow_mut()[txn].group = Some((group.to_owned(), tp.clone()));
        self.note(txn, format!("sending an offset for {group}"));
    }

    /// Returns the group of the transaction that is `age` places before the latest one with an offset.
    pub fn recent_group(&self, age: usize) -> Option<(String, TopicPartition)> {
        self.all.borrow().iter().rev().filter_map(|txn| txn.group.clone()).nth(age)
    }

    /// Records and checks a record that a `read_committed` consumer has returned to its application.
    pub fn on_record(&self, value: &[u8], offset: i64, who: &str) {
        if let Some(txn) = transaction_of(value) {
            self.on_seen(txn, || format!("{who} read {} at offset {offset}", record_name(value)));
        }
    }

    /// Records and checks the result of an offset fetch.
    pub fn on_offset(&self, group: &str, offset: i64) {
        if let Ok(txn) = usize::try_from(offset) {
            self.on_seen(txn, || format!("an offset fetch for {group} returned {offset}"));
        }
    }

    fn on_seen(&self, txn: usize, event: impl Fn() -> String) {
        assert!(
            self.outcome(txn) != Outcome::NotCommitted,
            "aborted read at {:?}: {}, which belongs to {}",
            now().as_duration(),
            event(),
            self.describe(txn)
        );
        if !std::mem::replace(&mut self.all.borrow_mut()[txn].is_seen, true) {
            self.note(txn, event());
        }
    }

    /// Returns whether `read_committed` consumers must see a record. The result is final once a consumer has read
    /// every uncompacted partition to its end.
    pub fn is_visible(&self, value: &[u8]) -> bool {
        transaction_of(value).is_none_or(|txn| self.all.borrow()[txn].is_visible())
    }

    pub fn describe(&self, txn: usize) -> String {
        let Transaction { transactional_id, version, ending, outcome, events, .. } = &self.all.borrow()[txn];
        format!("{} of {transactional_id} ({version:?}, {ending:?}, {outcome:?}):{}", writer_name(txn), events.concat())
    }

    /// Returns the name of a record, with the description of its transaction if it has one.
    pub fn describe_record(&self, value: &[u8]) -> String {
        let txn = transaction_of(value).map(|txn| format!(" of {}", self.describe(txn)));
        record_name(value) + &txn.unwrap_or_default()
    }

    /// Returns the offset that each group must have: that of its last visible transaction, or -1.
    fn expected_offsets(&self) -> BTreeMap<(String, TopicPartition), i64> {
        let mut offsets = BTreeMap::new();
        for (txn, number) in self.all.borrow().iter().zip(0..) {
            let Some(group) = &txn.group else { continue };
            let offset = offsets.entry(group.clone()).or_insert(-1);
            if txn.is_visible() {
                *offset = number;
            }
        }
        offsets
    }
}

/// Waits until no coordinator and no partition has an open transaction. The producers must have stopped.
pub fn wait_until_ended(cluster: &Cluster, history: &History, partitions: &[TopicPartition]) {
    if history.transactions.all.borrow().is_empty() {
        return;
    }
    if history.transactions.has_clock_jumped.take() {
        cluster.advance_clocks(CLOCK_SKEW_MAX);
    }
    let kafka = KafkaClient::new("waiting", &cluster.hosts());
    let targets = partitions.to_vec();
    let brokers: Vec<i32> = cluster.brokers.iter().map(|node| node.id).collect();
    let open = cluster.world.block_on(&cluster.client_machine, 2 * RECOVERY_TIMEOUT, async move {
        let deadline = now() + RECOVERY_TIMEOUT;
        loop {
            match find_open_transaction(&kafka, &brokers, &targets).await {
                Ok(None) => return Ok(None),
                open if now() > deadline => return open,
                _ => sleep(Duration::from_millis(100)).await,
            }
        }
    });
    assert!(
        matches!(open, Ok(Ok(None))),
        "a transaction did not end: {open:?}\n{}",
        partitions.iter().map(|tp| describe_logs(cluster, tp)).collect::<String>()
    );
}

async fn find_open_transaction(
    kafka: &KafkaClient,
    brokers: &[i32],
    partitions: &[TopicPartition],
) -> Result<Option<String>, ClientError> {
    kafka.refresh(&partitions.iter().map(|tp| tp.0.as_str()).collect::<Vec<_>>()).await?;
    let state_filters = ["Ongoing", "PrepareCommit", "PrepareAbort", "PrepareEpochFence"].map(str::to_owned).into();
    let request = ListTransactionsRequest { state_filters, ..ListTransactionsRequest::default() };
    for broker in brokers {
        let response = kafka.peer(*broker)?.call(&request, 0, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        if let Some(open) = response.transaction_states.first() {
            return Ok(Some(format!("broker {broker} lists {open:?}")));
        }
    }
    for (topic, partition) in partitions {
        let index = usize::try_from(*partition).expect("index is not negative");
        let stable = kafka.offset_with_isolation(topic, index, LATEST, IsolationLevel::ReadCommitted).await?;
        let end = kafka.offset(topic, index, LATEST).await?;
        if stable != end {
            return Ok(Some(format!("the last stable offset of {topic}-{partition} is {stable} of {end}")));
        }
    }
    Ok(None)
}

/// Checks the offsets and the uncompacted partitions. `consumers` must have reached the end of their partitions.
pub fn check(cluster: &Cluster, history: &Rc<History>, consumers: &[Rc<Consumer>], partitions: &[TopicPartition]) {
    if history.transactions.all.borrow().is_empty() {
        return;
    }
    let has_transactions = |tp: &&TopicPartition| {
        history.with(tp, |partition| partition.writers.keys().any(|writer| writer.starts_with(WRITER_PREFIX)))
    };
    let partitions: Vec<TopicPartition> = partitions.iter().filter(has_transactions).cloned().collect();
    let mut consumers = consumers.to_vec();
    consumers.retain(|consumer| consumer.isolation == IsolationLevel::ReadCommitted);
    consumers.retain(|consumer| partitions.contains(consumer.tp()));
    for tp in &partitions {
        for node in checks::assigned(cluster, tp) {
            consumers.push(checks::read_committed(cluster, history, tp, FetchSource::Broker(node.id), 0));
        }
    }
    check_offsets(cluster, history);
    for consumer in &consumers {
        check_consumer(cluster, history, consumer);
    }
    for tp in &partitions {
        check_stability(history, tp);
    }
}

/// Checks that each group has the offset of its last visible transaction, and no pending offset.
fn check_offsets(cluster: &Cluster, history: &Rc<History>) {
    let kafka = KafkaClient::new("offsets", &cluster.hosts());
    let history = history.clone();
    let checked = cluster.world.block_on(&cluster.client_machine, 2 * RECOVERY_TIMEOUT, async move {
        let transactions = &history.transactions;
        let deadline = now() + RECOVERY_TIMEOUT;
        for ((group, tp), expected) in transactions.expected_offsets() {
            let offset = loop {
                match kafka.fetch_offset(&group, &tp, true).await {
                    Ok(offset) => break offset,
                    Err(error) => assert!(now() < deadline, "a transaction did not end for {group}: {error:?}"),
                }
                sleep(Duration::from_millis(100)).await;
            };
            transactions.on_offset(&group, offset);
            assert!(
                offset >= expected,
                "a transaction is only partly visible: {group} has offset {offset} after {}",
                transactions.describe(usize::try_from(expected).expect("an offset is at least -1"))
            );
        }
    });
    checked.expect("offset fetches timed out");
}

/// Checks that a consumer has received every visible record.
fn check_consumer(cluster: &Cluster, history: &History, consumer: &Consumer) {
    let tp = consumer.tp();
    let received = consumer.received.borrow();
    let missing = history.with(tp, |partition| {
        let mut records = partition.committed.range(..consumer.position.get());
        let missing = records.find(|(at, value)| !received.contains(at) && history.transactions.is_visible(value));
        missing.map(|(offset, value)| (*offset, history.transactions.describe_record(value)))
    });
    if let Some((offset, record)) = missing {
        panic!(
            "a transaction is only partly visible: {} skipped offset {offset}, {record}\n{}",
            consumer.name(),
            describe_logs(cluster, tp)
        );
    }
}

/// Checks that no broker returned a batch as stable before its marker was committed or recovered.
fn check_stability(history: &History, tp: &TopicPartition) {
    let recovered_markers = history.transactions.recovered_markers.borrow();
    history.with(tp, |partition| {
        for ((producer, offset), (marker_bound, who)) in &partition.stable_batches {
            coverage::on_check(Check::StableBatch);
            let known = recovered_markers.get(tp).into_iter().chain([&partition.markers]);
            let marker = known.flat_map(|it| it.range((*producer, *offset)..(*producer, *marker_bound))).next();
            assert!(
                marker.is_some(),
                "{who} received an unstable batch at offset {offset}: producer {producer} has no marker between it and \
                 {marker_bound}, the high watermark or the end of the recovered log"
            );
        }
    });
}

/// Lists the transactional batches of a partition's replicas. Replicas with the same batches are listed once.
pub fn describe_logs(cluster: &Cluster, tp: &TopicPartition) -> String {
    let mut text = String::new();
    let mut listed = BTreeSet::new();
    for node in &cluster.brokers {
        let Some(log) = checks::read_replica_log(node, tp) else { continue };
        let batches = scan(&log.bytes).filter(|batch| batch.header.attributes.is_transactional());
        let batches = batches.filter_map(|batch| {
            let producer = batch.header.producer?;
            let marker = TxnMarker::from_batch(batch.bytes);
            let kind =
                marker.map_or_else(|| format!("x{}", batch.header.record_count), |it| format!("{:?}", it.result));
            Some(format!(" {}={}/{}/{kind}", batch.header.base_offset.get(), producer.id.get(), producer.epoch.get()))
        });
        let batches: String = batches.collect();
        if listed.insert(batches.clone()) {
            text += &format!("{tp:?} on broker {} (offset=producer/epoch/records or marker):{batches}\n", node.id);
        }
    }
    text
}
