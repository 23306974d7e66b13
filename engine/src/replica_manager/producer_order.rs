//! Preserves the order of an idempotent producer's batches after one of them was rejected.
//!
//! A producer has several batches in flight. If the first is rejected with a retriable error and the condition clears
//! before the second arrives, the second is out of order. Clients treat that as a lost batch and bump their producer
//! epoch, which duplicates the first batch if an earlier leader had appended it. Later batches are therefore rejected
//! with the same error until the first one is retried, but for no longer than [`RETRY_WINDOW`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::Moment;
use sakia_log::producers::is_at_or_after;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchProducer;
use sakia_protocol::ids::{PartitionKey, ProducerEpoch, ProducerId};
use sakia_protocol::planted::{Planted, is_planted};

/// The maximum number of tracked producers per shard. Further producers may get `OUT_OF_ORDER_SEQUENCE_NUMBER`.
const IN_TURN_PRODUCERS_MAX: usize = 10_000;

/// How long the guard waits for a rejected batch to be retried. Clients retry within a second (`retry.backoff.max.ms`).
/// A producer that has abandoned the batch is out of order afterwards, as in Kafka.
const IN_TURN_MAX: Duration = Duration::from_secs(5);

/// A batch that must be retried before its producer's later batches are accepted.
#[derive(Clone, Copy, Debug)]
struct Refused {
    epoch: ProducerEpoch,
    sequence: i32,
    code: ErrorCode,
    until: Moment,
}

/// Tracks the producers of one shard that have a rejected batch.
#[derive(Default)]
pub(super) struct ProducerOrderGuard {
    refused: RefCell<BTreeMap<(PartitionKey, ProducerId), Refused>>,
}

impl ProducerOrderGuard {
    /// Returns the error with which an earlier batch of this producer was rejected, if that batch is still missing.
    ///
    /// `is_in_log` reports whether the log has since received that batch from another leader.
    pub(super) fn check(
        &self,
        key: PartitionKey,
        producer: Option<BatchProducer>,
        now: Moment,
        is_past: impl FnOnce(BatchProducer) -> bool,
    ) -> Option<ErrorCode> {
        let BatchProducer { id, epoch, base_sequence: Some(sequence) } = producer? else { return None };
        let mut refused = self.refused.borrow_mut();
        let first = *refused.get(&(key, id))?;
        if is_planted(Planted::RefusedOvertaken)
            || first.epoch != epoch
            || first.sequence == sequence
            || now >= first.until
            || is_past(BatchProducer { id, epoch, base_sequence: Some(first.sequence) })
        {
            refused.remove(&(key, id));
            return None;
        }
        is_at_or_after(sequence, first.sequence).then_some(first.code)
    }

    /// Records that a batch was rejected with `code`.
    pub(super) fn record_rejection(
        &self,
        key: PartitionKey,
        producer: Option<BatchProducer>,
        code: ErrorCode,
        now: Moment,
    ) {
        let Some(BatchProducer { id, epoch, base_sequence: Some(sequence) }) = producer else { return };
        if !passes(code) {
            return;
        }
        let mut refused = self.refused.borrow_mut();
        if refused.get(&(key, id)).is_some_and(|first| first.epoch == epoch && is_at_or_after(sequence, first.sequence))
        {
            return;
        }
        if refused.len() >= IN_TURN_PRODUCERS_MAX {
            refused.retain(|_, first| now < first.until);
        }
        if refused.len() < IN_TURN_PRODUCERS_MAX {
            refused.insert((key, id), Refused { epoch, sequence, code, until: now + IN_TURN_MAX });
        }
    }
}

/// Returns whether a client retries the same batch after this error.
fn passes(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::NotLeaderOrFollower | ErrorCode::NotEnoughReplicas | ErrorCode::KafkaStorageError)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;

    const KEY: PartitionKey = PartitionKey { topic_id: Uuid::ZERO, partition: PartitionIndex::new(0) };
    const CODE: ErrorCode = ErrorCode::NotLeaderOrFollower;

    fn sent(id: i64, epoch: i16, sequence: i32) -> Option<BatchProducer> {
        let (id, epoch) = (ProducerId::new(id), ProducerEpoch::new(epoch));
        Some(BatchProducer { id, epoch, base_sequence: Some(sequence) })
    }

    fn at(ms: u64) -> Moment {
        Moment::from_duration(Duration::from_millis(ms))
    }

    #[test]
    fn later_batches_are_rejected_until_the_rejected_one_is_retried() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, 10), CODE, at(0));
        turn.record_rejection(KEY, sent(1, 0, 14), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 0, 14), at(1), |_| false), Some(CODE));
        assert_eq!(turn.check(KEY, sent(1, 0, 6), at(1), |_| false), None, "the batch precedes the rejected one");
        assert_eq!(turn.check(KEY, sent(2, 0, 14), at(1), |_| false), None, "another producer");
        assert_eq!(turn.check(KEY, sent(1, 0, 10), at(1), |_| false), None);
        assert_eq!(turn.check(KEY, sent(1, 0, 14), at(1), |_| false), None);
    }

    #[test]
    fn new_producer_epoch_or_expired_window_ends_the_rejection() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, 10), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 1, 0), at(1), |_| false), None);
        turn.record_rejection(KEY, sent(1, 1, 0), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 1, 5), at(0) + IN_TURN_MAX, |_| false), None);
    }

    #[test]
    fn batch_replicated_from_another_leader_ends_the_rejection() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, 10), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 0, 14), at(1), |first| first.base_sequence == Some(10)), None);
        assert_eq!(turn.check(KEY, sent(1, 0, 18), at(1), |_| false), None, "the entry was removed");
    }

    #[test]
    fn sequence_numbers_wrap_around() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, i32::MAX - 1), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 0, 3), at(1), |_| false), Some(CODE));
        assert_eq!(turn.check(KEY, sent(1, 0, i32::MAX - 9), at(1), |_| false), None);
    }

    #[test]
    fn non_retriable_error_does_not_block_later_batches() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, 10), ErrorCode::RecordListTooLarge, at(0));
        assert_eq!(turn.check(KEY, sent(1, 0, 14), at(1), |_| false), None);
    }

    #[test]
    fn expired_entries_are_evicted_at_the_limit() {
        let turn = ProducerOrderGuard::default();
        let producers = i64::try_from(IN_TURN_PRODUCERS_MAX).unwrap();
        for id in 0..=producers {
            turn.record_rejection(KEY, sent(id, 0, 0), CODE, at(0));
        }
        assert_eq!(turn.check(KEY, sent(producers, 0, 1), at(1), |_| false), None);
        turn.record_rejection(KEY, sent(producers, 0, 0), CODE, at(0) + IN_TURN_MAX);
        assert_eq!(turn.check(KEY, sent(producers, 0, 1), at(0) + IN_TURN_MAX, |_| false), Some(CODE));
    }
}
