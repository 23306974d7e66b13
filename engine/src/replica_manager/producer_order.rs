//! Batches of a producer are taken in the order in which it sent them, also around a refusal.
//!
//! Path: `inbox` asks `refusal` before a partition is offered a batch, and tells what it refused.
//!
//! A producer has several batches under way. Where the first is refused for a reason that passes (the leadership is about to begin,
//! replicas are missing) and the second comes when it has passed, the second is out of order. Clients take that for a lost batch and
//! begin anew with another epoch; what an earlier leader had taken of the first one then stands twice. So whatever follows a refused
//! batch is refused like it, until that batch comes again.
//!
//! Invariant: nobody is refused for this reason for longer than `IN_TURN_MAX` after the batch that was refused first.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::Moment;
use sakia_log::producers::is_at_or_after;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchProducer;
use sakia_protocol::ids::{PartitionKey, ProducerEpoch, ProducerId};
use sakia_protocol::planted::{Planted, is_planted};

/// Producers of a shard with a refused batch that are remembered. At the bound further ones are not: they may be told out of order.
const IN_TURN_PRODUCERS_MAX: usize = 10_000;

/// How long a producer's later batches are refused after one that was: clients send that one again within a second
/// (`retry.backoff.max.ms`). Whoever gave it up is out of order from then on, as it is in Kafka.
const IN_TURN_MAX: Duration = Duration::from_secs(5);

/// A batch that is to come again before its producer's later ones.
#[derive(Clone, Copy, Debug)]
struct Refused {
    epoch: ProducerEpoch,
    sequence: i32,
    code: ErrorCode,
    until: Moment,
}

/// Producers of one shard that had a batch refused.
#[derive(Default)]
pub(super) struct ProducerOrderGuard {
    refused: RefCell<BTreeMap<(PartitionKey, ProducerId), Refused>>,
}

impl ProducerOrderGuard {
    /// Why a batch is refused before its partition is asked: one that was sent before it was refused for this. `is_past` says whether the log
    /// has that one by now, from another leader.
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

    /// A partition refused a batch.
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

/// Whether a client sends the same batch again after this code.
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
    fn what_follows_a_refused_batch_is_refused_until_that_one_comes_again() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, 10), CODE, at(0));
        turn.record_rejection(KEY, sent(1, 0, 14), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 0, 14), at(1), |_| false), Some(CODE));
        assert_eq!(turn.check(KEY, sent(1, 0, 6), at(1), |_| false), None, "sent before it");
        assert_eq!(turn.check(KEY, sent(2, 0, 14), at(1), |_| false), None, "another producer");
        assert_eq!(turn.check(KEY, sent(1, 0, 10), at(1), |_| false), None);
        assert_eq!(turn.check(KEY, sent(1, 0, 14), at(1), |_| false), None);
    }

    #[test]
    fn a_producer_that_begins_anew_or_gave_a_batch_up_is_not_held() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, 10), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 1, 0), at(1), |_| false), None);
        turn.record_rejection(KEY, sent(1, 1, 0), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 1, 5), at(0) + IN_TURN_MAX, |_| false), None);
    }

    #[test]
    fn a_batch_that_another_leader_took_meanwhile_holds_nobody() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, 10), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 0, 14), at(1), |first| first.base_sequence == Some(10)), None);
        assert_eq!(turn.check(KEY, sent(1, 0, 18), at(1), |_| false), None, "it is forgotten");
    }

    #[test]
    fn sequences_begin_again_after_the_largest() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, i32::MAX - 1), CODE, at(0));
        assert_eq!(turn.check(KEY, sent(1, 0, 3), at(1), |_| false), Some(CODE));
        assert_eq!(turn.check(KEY, sent(1, 0, i32::MAX - 9), at(1), |_| false), None);
    }

    #[test]
    fn a_batch_that_can_never_be_taken_holds_nobody() {
        let turn = ProducerOrderGuard::default();
        turn.record_rejection(KEY, sent(1, 0, 10), ErrorCode::RecordListTooLarge, at(0));
        assert_eq!(turn.check(KEY, sent(1, 0, 14), at(1), |_| false), None);
    }

    #[test]
    fn at_the_bound_those_whose_time_has_passed_go() {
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
