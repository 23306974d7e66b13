//! A workload of transactions that write to several partitions and commit an offset. They end in every way that a
//! transaction can end, and are recorded in the [`History`] for `txn_checker`.
//!
//! The records of transaction N have the producer name `txnN`, and the offset that it commits is N.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Random;
use sakia_io::{Task, TaskPriority, now, sleep, spawn, timeout};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::transaction::{TransactionVersion, TxnResult};

use crate::checkers::history::{Acks, CleanupPolicy, History, TopicPartition};
use crate::checkers::txn_checker::{Outcome, writer_name};
use crate::harness::MS;
use crate::harness::client::KafkaClient;
use crate::harness::txn_client::{TxnBatch, TxnClient, TxnError};
use crate::workloads::producer;

/// The workload of one transactional application.
#[derive(Clone, Debug)]
pub struct TxnLoad {
    pub version: TransactionVersion,
    /// The value of `transaction.timeout.ms`.
    pub timeout: Duration,
    /// Each transaction picks one of these endings.
    pub endings: &'static [Ending],
}

/// The way in which the application ends a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    Commit,
    Abort,
    /// It aborts while a batch is in flight. The batch can arrive before the marker, after it, or during the next
    /// transaction.
    AbortWithDelayedBatch,
    /// It commits, and a second copy of one batch arrives at about that time or later.
    CommitWithDelayedCopy,
    /// It commits at about the time at which the transaction expires.
    CommitAtTimeout,
    /// It crashes during the commit and restarts.
    CrashDuringCommit,
    /// A new instance starts, while the old one continues to write and tries to commit.
    Zombie,
    /// It crashes and never uses its transactional ID again, so only the timeout ends the transaction.
    Abandon,
}

impl Ending {
    /// All endings, weighted so that most transactions commit and few stall the last stable offset.
    pub const MIXED: &[Self] = {
        use Ending::*;
        &[
            Commit,
            Commit,
            Commit,
            Commit,
            Commit,
            Commit,
            Commit,
            Commit,
            CommitWithDelayedCopy,
            CommitWithDelayedCopy,
            Abort,
            Abort,
            Abort,
            AbortWithDelayedBatch,
            AbortWithDelayedBatch,
            AbortWithDelayedBatch,
            Zombie,
            Zombie,
            CrashDuringCommit,
            CrashDuringCommit,
            CommitAtTimeout,
            Abandon,
        ]
    };
}

/// The partitions to which transactions write.
#[derive(Clone)]
pub struct TxnPartitions {
    /// Each transaction writes to one of these first. Its outcome can be read there whatever the cleaner removes.
    pub uncompacted: Vec<TopicPartition>,
    pub compacted: Vec<TopicPartition>,
}

/// A transactional application, which outlives the instances of its producer.
pub struct Application {
    name: String,
    hosts: Vec<String>,
    history: Rc<History>,
    load: TxnLoad,
    partitions: TxnPartitions,
    random: Random,
    /// The number of transactional IDs that the application has abandoned.
    abandoned_ids: usize,
    /// The group to which the application commits offsets. It changes often, because only the last offset of a group
    /// can be verified at the end.
    group: Option<String>,
    delayed_batches: Vec<Task<()>>,
}

impl Application {
    pub fn new(
        name: String,
        hosts: Vec<String>,
        history: Rc<History>,
        load: TxnLoad,
        partitions: TxnPartitions,
        random: Random,
    ) -> Self {
        Self { name, hosts, history, load, partitions, random, abandoned_ids: 0, group: None, delayed_batches: vec![] }
    }

    /// Runs transactions until the run ends. Returns only after one more has been committed.
    pub async fn run(mut self) {
        let name = format!("the transactions of {}", self.name);
        self.history.progress_checker.watch(&name);
        let mut client = self.start_instance().await;
        loop {
            let started_at = now();
            let is_last = self.history.should_stop.get();
            let ending = if is_last { Ending::Commit } else { *self.random.pick(self.load.endings) };
            let txn = self.history.transactions.begin(&self.transactional_id(), self.load.version, ending);
            let mut result = self.run_transaction(&mut client, txn, ending).await;
            if let Err(error) = result {
                self.history.transactions.on_error(txn, error);
            }
            if let Err(TxnError::Abortable(_)) = result {
                result = self.abort(&mut client, txn).await;
            }
            if result.is_err() {
                client = self.start_instance().await;
            }
            match self.history.transactions.outcome(txn) {
                Outcome::Committed if is_last => {
                    self.history.progress_checker.on_success(&name, started_at);
                    break;
                }
                Outcome::Unknown => self.group = None,
                _ if self.random.ratio(1, 4) => self.group = None,
                _ => {}
            }
            self.pause(Duration::ZERO..30 * MS).await;
        }
        for batch in self.delayed_batches {
            batch.await;
        }
    }

    async fn run_transaction(&mut self, client: &mut TxnClient, txn: usize, ending: Ending) -> Result<(), TxnError> {
        let first = self.random.pick(&self.partitions.uncompacted).clone();
        let (values, batch) = self.prepare(client, txn, &first).await?;
        self.deliver(client, txn, &first, &values, &batch).await?;
        for _ in 0..self.random.within(0..4) {
            self.send(client, txn).await?;
        }
        if self.random.ratio(2, 3) {
            self.send_offset(client, txn).await?;
        }
        match ending {
            Ending::Commit => self.commit(client, txn).await,
            Ending::Abort => self.abort(client, txn).await,
            Ending::AbortWithDelayedBatch => {
                let tp = self.pick_partition();
                let (values, batch) = self.prepare(client, txn, &tp).await?;
                self.send_with_delay(txn, tp, values, batch);
                let longest = *self.random.pick(&[20 * MS, 100 * MS]);
                self.pause(Duration::ZERO..longest).await;
                client.expire_batches();
                self.abort(client, txn).await
            }
            Ending::CommitWithDelayedCopy => {
                self.send_with_delay(txn, first, values, batch);
                self.commit(client, txn).await
            }
            Ending::CommitAtTimeout => {
                self.pause(self.load.timeout / 2..self.load.timeout + 200 * MS).await;
                self.commit(client, txn).await
            }
            Ending::CrashDuringCommit => {
                let _ = timeout(self.random.duration(&(Duration::ZERO..20 * MS)), self.commit(client, txn)).await;
                *client = self.start_instance().await;
                Ok(())
            }
            Ending::Zombie => {
                let zombie = std::mem::replace(client, self.start_instance().await);
                self.run_zombie(zombie, txn).await;
                Ok(())
            }
            Ending::Abandon => {
                self.abandoned_ids += 1;
                *client = self.start_instance().await;
                Ok(())
            }
        }
    }

    /// Continues the transaction of a fenced instance, ignoring errors, and checks that it cannot commit.
    async fn run_zombie(&mut self, mut zombie: TxnClient, txn: usize) {
        self.history.transactions.note(txn, "fenced by a new instance".to_owned());
        let _ = self.send(&mut zombie, txn).await;
        let _ = self.send_offset(&mut zombie, txn).await;
        let result = zombie.end(TxnResult::Commit).await;
        assert!(result.is_err(), "a fenced producer committed {}", self.history.transactions.describe(txn));
    }

    fn transactional_id(&self) -> String {
        format!("{}.{}", self.name, self.abandoned_ids)
    }

    async fn start_instance(&self) -> TxnClient {
        let id = self.transactional_id();
        loop {
            let kafka = KafkaClient::new(&self.history.client_id(&id), &self.hosts);
            match TxnClient::init(kafka, &id, self.load.version, self.load.timeout).await {
                Ok(client) => return client,
                Err(_) => sleep(20 * MS).await,
            }
        }
    }

    async fn pause(&mut self, length: Range<Duration>) {
        sleep(self.random.duration(&length)).await;
    }

    fn pick_partition(&mut self) -> TopicPartition {
        let TxnPartitions { uncompacted, compacted } = &self.partitions;
        let is_compacted = !compacted.is_empty() && self.random.ratio(2, 3);
        self.random.pick(if is_compacted { compacted } else { uncompacted }).clone()
    }

    async fn send(&mut self, client: &mut TxnClient, txn: usize) -> Result<(), TxnError> {
        let tp = self.pick_partition();
        let (values, batch) = self.prepare(client, txn, &tp).await?;
        self.deliver(client, txn, &tp, &values, &batch).await
    }

    async fn prepare(
        &mut self,
        client: &mut TxnClient,
        txn: usize,
        tp: &TopicPartition,
    ) -> Result<(Vec<Bytes>, TxnBatch), TxnError> {
        let writer = writer_name(txn);
        let count = self.random.within(1..5);
        let (numbers, is_keyed) = self.history.with(tp, |partition| {
            let (_, sent) = partition.writers.entry(writer.clone()).or_default();
            *sent += count;
            (*sent - count..*sent, partition.policy.is_compacted())
        });
        let values = numbers.map(|number| producer::random_value(&writer, number, 10..300, is_keyed, &mut self.random));
        let values: Vec<Bytes> = values.collect();
        let batch = client.prepare(tp, &values).await?;
        Ok((values, batch))
    }

    async fn deliver(
        &self,
        client: &mut TxnClient,
        txn: usize,
        tp: &TopicPartition,
        values: &[Bytes],
        batch: &TxnBatch,
    ) -> Result<(), TxnError> {
        let result = client.deliver(batch).await;
        let event = format!("producer {} with epoch {} wrote to {tp:?}: {result:?}", client.producer_id, client.epoch);
        self.history.transactions.note(txn, event);
        // Retention can delete all batches of a producer, after which a replica no longer knows its sequence number.
        assert!(
            result != Err(TxnError::Abortable(ErrorCode::OutOfOrderSequenceNumber))
                || self.history.with(tp, |partition| partition.policy == CleanupPolicy::CompactAndDelete),
            "an acknowledged batch was lost before {}",
            self.history.transactions.describe(txn)
        );
        self.history.on_ack(tp, result?, values, Acks::All);
        Ok(())
    }

    /// Sends a batch once, later and on another connection.
    fn send_with_delay(&mut self, txn: usize, tp: TopicPartition, values: Vec<Bytes>, batch: TxnBatch) {
        let longest = *self.random.pick(&[20 * MS, 100 * MS, 500 * MS]);
        let delay = self.random.duration(&(Duration::ZERO..longest));
        let kafka = KafkaClient::new(&self.history.client_id("delayed"), &self.hosts);
        let history = self.history.clone();
        self.delayed_batches.push(spawn(TaskPriority::Foreground, async move {
            sleep(delay).await;
            let result = batch.try_send(&kafka).await;
            history.transactions.note(txn, format!("a delayed batch was sent to {tp:?}: {result:?}"));
            if let Ok(base) = result {
                history.on_ack(&tp, base, &values, Acks::All);
            }
        }));
    }

    async fn send_offset(&mut self, client: &mut TxnClient, txn: usize) -> Result<(), TxnError> {
        let group = self.group.get_or_insert_with(|| format!("group-from-{}", writer_name(txn)));
        let tp = &self.partitions.uncompacted[0];
        self.history.transactions.on_send_offset(txn, group, tp);
        client.send_offset(group, tp, i64::try_from(txn).expect("value fits the target type")).await
    }

    async fn commit(&self, client: &mut TxnClient, txn: usize) -> Result<(), TxnError> {
        self.history.transactions.set_outcome(txn, Outcome::Unknown);
        client.end(TxnResult::Commit).await?;
        self.history.transactions.set_outcome(txn, Outcome::Committed);
        Ok(())
    }

    async fn abort(&self, client: &mut TxnClient, txn: usize) -> Result<(), TxnError> {
        let result = client.end(TxnResult::Abort).await;
        self.history.transactions.note(txn, format!("abort: {result:?}"));
        result
    }
}

/// Fetches the offsets of recent transactions until the run ends, with and without `require_stable`.
pub async fn read_offsets(kafka: Rc<KafkaClient>, history: Rc<History>, mut random: Random) {
    while !history.should_stop.get() {
        sleep(random.duration(&(10 * MS..80 * MS))).await;
        let Some((group, tp)) = history.transactions.recent_group(random.index(4)) else { continue };
        if let Ok(offset) = kafka.fetch_offset(&group, &tp, random.ratio(1, 2)).await {
            history.transactions.on_offset(&group, offset);
        }
    }
}
