//! The state of one transactional ID, and the rules for changing it.
//!
//! Each rule takes the committed state and returns the next one, which takes effect once its record is committed. The
//! rules know nothing about appends in flight.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::transaction::{TransactionVersion, TxnProducer, TxnResult};

/// The epoch that is never issued to a producer, so that the coordinator can always fence the last one that is.
const FENCING_EPOCH: ProducerEpoch = ProducerEpoch::new(i16::MAX);

/// The last epoch that is issued to a producer. The next bump rotates the producer ID.
const LAST_ISSUED_EPOCH: ProducerEpoch = ProducerEpoch::new(i16::MAX - 1);

/// The maximum number of partitions in a transaction. A request that adds more gets `POLICY_VIOLATION`.
///
/// One record lists all partitions, and stays below 13 MB with this limit even if each has its own topic. To reach it,
/// a producer would have to write to a quarter of the default `max.partitions` between two commits.
pub(super) const PARTITIONS_MAX: usize = 50_000;

/// Estimates the memory for a partition of a transaction, including the copy from which its marker is sent.
pub(super) fn partition_bytes(topic: &str) -> usize {
    128 + topic.len()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransactionState {
    /// The producer is initialized and has not started a transaction.
    Empty,
    /// The transaction has partitions and no outcome.
    Ongoing,
    /// The outcome is final, and the markers are being written.
    Prepare(TxnResult),
    /// Every partition has its marker.
    Complete(TxnResult),
}

impl TransactionState {
    /// All states. The position of a state is its ID in `__transaction_state`.
    pub(super) const ALL: [Self; 6] = [
        Self::Empty,
        Self::Ongoing,
        Self::Prepare(TxnResult::Commit),
        Self::Prepare(TxnResult::Abort),
        Self::Complete(TxnResult::Commit),
        Self::Complete(TxnResult::Abort),
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::Prepare(TxnResult::Commit) => "PrepareCommit",
            Self::Prepare(TxnResult::Abort) => "PrepareAbort",
            Self::Complete(TxnResult::Commit) => "CompleteCommit",
            Self::Complete(TxnResult::Abort) => "CompleteAbort",
        }
    }

    /// Returns whether a transaction has started and may still hold back the last stable offset of its partitions.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Ongoing | Self::Prepare(_))
    }
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct TransactionPartitions {
    by_topic: BTreeMap<String, BTreeSet<i32>>,
    len: usize,
    /// The estimated memory.
    bytes: usize,
}

impl TransactionPartitions {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn contains(&self, topic: &str, partition: i32) -> bool {
        self.by_topic.get(topic).is_some_and(|partitions| partitions.contains(&partition))
    }

    pub(super) fn insert(&mut self, topic: &str, partition: i32) {
        let partitions = match self.by_topic.get_mut(topic) {
            Some(partitions) => partitions,
            None => self.by_topic.entry(topic.to_owned()).or_default(),
        };
        if partitions.insert(partition) {
            self.len += 1;
            self.bytes += partition_bytes(topic);
        }
    }

    pub(super) fn by_topic(&self) -> &BTreeMap<String, BTreeSet<i32>> {
        &self.by_topic
    }

    pub(super) fn to_vec(&self) -> Vec<(String, i32)> {
        let topics = self.by_topic.iter();
        topics.flat_map(|(topic, partitions)| partitions.iter().map(|partition| (topic.clone(), *partition))).collect()
    }
}

/// The state of a transactional ID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransactionMetadata {
    /// The current producer. While a transaction is prepared, this is the producer in its markers.
    pub producer: TxnProducer,
    /// The producer ID before the latest transition, if that transition rotated it.
    pub previous_producer_id: Option<ProducerId>,
    /// The producer ID that replaces the exhausted one when the prepared transaction completes.
    pub next_producer_id: Option<ProducerId>,
    /// The time after its start at which a transaction is aborted.
    pub timeout_ms: i32,
    pub state: TransactionState,
    pub partitions: TransactionPartitions,
    /// The start of the latest transaction in milliseconds since the Unix epoch, or -1 in the state `Empty`.
    pub started_ms: i64,
    /// The time of the latest transition in milliseconds since the Unix epoch.
    pub updated_ms: i64,
    /// The protocol version of the latest transaction.
    pub version: TransactionVersion,
    /// The epoch before the latest bump, with which its owner may still call InitProducerId (KIP-360). It is `None` if
    /// a new producer instance caused the bump. As in Kafka, it is not stored.
    pub last_epoch: Option<ProducerEpoch>,
    /// Whether the latest transaction is known to have been ended by its producer. It is not stored.
    pub is_ended_by_producer: bool,
}

/// The decision on an EndTxn request that is not rejected.
#[derive(Debug)]
pub(super) enum EndDecision {
    /// The request is a retry, and the transaction has already completed with this producer.
    AlreadyComplete(TxnProducer),
    /// The request succeeds once this state is committed.
    Transition(TransactionMetadata),
}

impl TransactionMetadata {
    /// Returns the state of a new transactional ID.
    pub(super) fn new(producer_id: ProducerId, timeout_ms: i32, now_ms: i64) -> Self {
        Self {
            producer: first_epoch_of(producer_id),
            previous_producer_id: None,
            next_producer_id: None,
            timeout_ms,
            state: TransactionState::Empty,
            partitions: TransactionPartitions::default(),
            started_ms: -1,
            updated_ms: now_ms,
            version: TransactionVersion::V1,
            last_epoch: None,
            is_ended_by_producer: false,
        }
    }

    /// Returns the producer that may start the next transaction once the prepared one has completed.
    pub(super) fn next_producer(&self) -> TxnProducer {
        self.next_producer_id.map_or(self.producer, first_epoch_of)
    }

    pub(super) fn check_producer(&self, producer: TxnProducer) -> Result<(), ErrorCode> {
        if producer.id != self.producer.id {
            Err(ErrorCode::InvalidProducerIdMapping)
        } else if producer.epoch != self.producer.epoch || producer.epoch == FENCING_EPOCH {
            Err(ErrorCode::ProducerFenced)
        } else {
            Ok(())
        }
    }

    /// Decides on InitProducerId. The next state is `Empty`, or `PrepareAbort` if a transaction must be aborted first.
    pub(super) fn init_producer(
        &self,
        expected: Option<TxnProducer>,
        timeout_ms: i32,
        unused_producer_id: ProducerId,
        now_ms: i64,
    ) -> Result<Self, ErrorCode> {
        if expected.is_some_and(|expected| expected.id != self.producer.id && !self.is_rotated_from(expected)) {
            return Err(ErrorCode::ProducerFenced);
        }
        if self.state == TransactionState::Ongoing {
            return Ok(self.fence(now_ms));
        }
        let last_epoch = expected.map(|expected| expected.epoch);
        let is_retry = last_epoch.is_some_and(|epoch| epoch != self.producer.epoch);
        if is_retry && last_epoch != self.last_epoch {
            return Err(ErrorCode::ProducerFenced);
        }
        let epoch = if is_retry { self.producer.epoch } else { bump(self.producer.epoch) };
        let next = Self {
            producer: TxnProducer { epoch, ..self.producer },
            previous_producer_id: if is_retry { self.previous_producer_id } else { None },
            timeout_ms,
            started_ms: -1,
            last_epoch,
            ..self.transition_to(TransactionState::Empty, now_ms)
        };
        Ok(if epoch == FENCING_EPOCH { next.rotate_to(unused_producer_id) } else { next })
    }

    /// Returns the state in which a transaction is ongoing, so that the caller can add partitions to it.
    pub(super) fn begin_or_continue(&self, version: TransactionVersion, now_ms: i64) -> Self {
        let started_ms = if self.state == TransactionState::Ongoing { self.started_ms } else { now_ms };
        Self { started_ms, version, ..self.transition_to(TransactionState::Ongoing, now_ms) }
    }

    /// Returns whether a transaction is ongoing and includes all of `partitions`.
    pub(super) fn includes(&self, partitions: &[(String, i32)]) -> bool {
        self.state == TransactionState::Ongoing
            && partitions.iter().all(|(topic, partition)| self.partitions.contains(topic, *partition))
    }

    /// Adds all of `partitions` to the transaction, or none if they exceed [`PARTITIONS_MAX`].
    pub(super) fn add_partitions(&mut self, partitions: &[(String, i32)]) -> Result<(), ErrorCode> {
        let added: BTreeSet<_> =
            partitions.iter().filter(|(topic, partition)| !self.partitions.contains(topic, *partition)).collect();
        if self.partitions.len() + added.len() > PARTITIONS_MAX {
            return Err(ErrorCode::PolicyViolation);
        }
        added.into_iter().for_each(|(topic, partition)| self.partitions.insert(topic, *partition));
        Ok(())
    }

    /// Decides on EndTxn of version 1, in which a retry has the same epoch as the completed transaction. The caller has
    /// checked the producer.
    pub(super) fn end_v1(&self, result: TxnResult, now_ms: i64) -> Result<EndDecision, ErrorCode> {
        match self.state {
            TransactionState::Ongoing => Ok(EndDecision::Transition(Self {
                version: TransactionVersion::V1,
                is_ended_by_producer: true,
                ..self.transition_to(TransactionState::Prepare(result), now_ms)
            })),
            state if state == TransactionState::Complete(result) => Ok(EndDecision::AlreadyComplete(self.producer)),
            _ => Err(ErrorCode::InvalidTxnState),
        }
    }

    /// Decides on EndTxn of version 2, in which a retry has the epoch before the current one.
    ///
    /// An abort is valid without an ongoing transaction, because the producer does not know whether a partition leader
    /// has started one for it.
    pub(super) fn end_v2(
        &self,
        producer: TxnProducer,
        result: TxnResult,
        unused_producer_id: Option<ProducerId>,
        now_ms: i64,
    ) -> Result<EndDecision, ErrorCode> {
        let is_bumped = producer.id == self.producer.id && producer.epoch.get() == self.producer.epoch.get() - 1;
        let is_rotated = self.is_rotated_from(producer) && self.producer.epoch == ProducerEpoch::ZERO;
        // After a transaction of version 1, the previous epoch belongs to a producer that InitProducerId has fenced.
        if (is_bumped || is_rotated) && self.version == TransactionVersion::V2 {
            return self.retry_end_v2(result, unused_producer_id, now_ms);
        }
        self.check_producer(producer)?;
        if result == TxnResult::Commit && self.state != TransactionState::Ongoing {
            return Err(ErrorCode::InvalidTxnState);
        }
        let mut next = Self { is_ended_by_producer: true, ..self.prepare_with_bump(result, now_ms) };
        if next.producer.epoch == FENCING_EPOCH {
            next.next_producer_id = Some(unused_producer_id.ok_or(ErrorCode::CoordinatorLoadInProgress)?);
        }
        Ok(EndDecision::Transition(next))
    }

    fn retry_end_v2(
        &self,
        result: TxnResult,
        unused_producer_id: Option<ProducerId>,
        now_ms: i64,
    ) -> Result<EndDecision, ErrorCode> {
        let TransactionState::Complete(outcome) = self.state else { return Err(ErrorCode::ProducerFenced) };
        if outcome != result {
            // A commit that lost the race against a timeout is not the producer's mistake (KAFKA-20785).
            let is_fenced = outcome == TxnResult::Abort && !self.is_ended_by_producer;
            return Err(if is_fenced { ErrorCode::ProducerFenced } else { ErrorCode::InvalidTxnState });
        }
        if self.producer.epoch != FENCING_EPOCH {
            return Ok(EndDecision::AlreadyComplete(self.producer));
        }
        // The coordinator aborted the transaction of the last epoch, and the response needs a usable producer.
        let producer_id = unused_producer_id.ok_or(ErrorCode::CoordinatorLoadInProgress)?;
        Ok(EndDecision::Transition(self.transition_to(self.state, now_ms).rotate_to(producer_id)))
    }

    /// Aborts the ongoing transaction on the coordinator's initiative, and fences its producer.
    ///
    /// The markers carry the bumped epoch whichever version the producer uses, which fences it on the partitions too.
    pub(super) fn fence(&self, now_ms: i64) -> Self {
        Self { is_ended_by_producer: false, ..self.prepare_with_bump(TxnResult::Abort, now_ms) }
    }

    pub(super) fn complete(&self, result: TxnResult, now_ms: i64) -> Self {
        let next = Self {
            partitions: TransactionPartitions::default(),
            next_producer_id: None,
            ..self.transition_to(TransactionState::Complete(result), now_ms)
        };
        match self.next_producer_id {
            Some(producer_id) => next.rotate_to(producer_id),
            None => next,
        }
    }

    fn prepare_with_bump(&self, result: TxnResult, now_ms: i64) -> Self {
        Self {
            producer: TxnProducer { epoch: bump(self.producer.epoch), ..self.producer },
            last_epoch: Some(self.producer.epoch),
            started_ms: if self.state == TransactionState::Ongoing { self.started_ms } else { now_ms },
            version: TransactionVersion::V2,
            ..self.transition_to(TransactionState::Prepare(result), now_ms)
        }
    }

    fn transition_to(&self, state: TransactionState, now_ms: i64) -> Self {
        Self { state, updated_ms: now_ms, previous_producer_id: None, ..self.clone() }
    }

    fn rotate_to(self, producer_id: ProducerId) -> Self {
        Self { producer: first_epoch_of(producer_id), previous_producer_id: Some(self.producer.id), ..self }
    }

    /// Returns whether `producer` is the exhausted producer that the latest transition replaced.
    fn is_rotated_from(&self, producer: TxnProducer) -> bool {
        self.previous_producer_id == Some(producer.id) && producer.epoch == LAST_ISSUED_EPOCH
    }
}

fn first_epoch_of(id: ProducerId) -> TxnProducer {
    TxnProducer { id, epoch: ProducerEpoch::ZERO }
}

fn bump(epoch: ProducerEpoch) -> ProducerEpoch {
    ProducerEpoch::new(epoch.get().saturating_add(1))
}
