//! Appended batches that wait for the written offset or the high watermark to pass them.
//!
//! A waiting batch is one queue entry. It has no task, channel or timer of its own, because all batches of a request
//! share one [`AckListener`].

use std::collections::VecDeque;
use std::rc::Rc;

use sakia_io::OneshotSender;
use sakia_io::prefetch::{Prefetch, prefetch_next_slot};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;

use super::messages::ProduceAck;

/// The number of entries for which an empty queue keeps its memory.
const RETAINED_CAPACITY: usize = 16;

/// Receives the outcomes of the batches of one request.
///
/// A listener is called and dropped while the partition's state is borrowed, so it must not access any partition.
pub(crate) trait AckListener {
    /// Reports that batch `index` is acknowledged, or that the leadership ended first. The batch may then still be in
    /// the log.
    fn on_outcome(&self, index: usize, outcome: Result<ProduceAck, ErrorCode>);

    /// Returns whether the request has timed out, so that its outcomes are no longer needed.
    fn has_expired(&self) -> bool;
}

/// Something that waits for an offset.
pub(super) enum AckWaiter {
    /// Batch `index` of a request.
    Batch { listener: Rc<dyn AckListener>, index: usize, ack: ProduceAck },
    /// A task that is woken however the wait ends.
    Task(OneshotSender<()>),
}

impl AckWaiter {
    fn complete(self, result: Result<(), ErrorCode>) {
        match self {
            Self::Batch { listener, index, ack } => listener.on_outcome(index, result.map(|()| ack)),
            Self::Task(sender) => drop(sender.send(())),
        }
    }

    fn has_expired(&self) -> bool {
        matches!(self, Self::Batch { listener, .. } if listener.has_expired())
    }
}

/// Waiters in the order of the offsets that they wait for. The limits on requests in flight bound their number.
#[derive(Default)]
pub(super) struct AckWaiters(VecDeque<(Offset, AckWaiter)>);

impl Prefetch for AckWaiters {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        prefetch_next_slot(self.0.as_slices().0, depth);
    }
}

impl AckWaiters {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, offset: Offset, waiter: AckWaiter) {
        if self.0.len() >= RETAINED_CAPACITY && self.0.len() == self.0.capacity() {
            // Producers keep retrying while a partition is stalled. Reserving keeps the amortized cost constant.
            self.0.retain(|(_, waiter)| !waiter.has_expired());
            self.0.reserve(self.0.len());
        }
        if self.0.back().is_none_or(|(last, _)| *last <= offset) {
            self.0.push_back((offset, waiter));
        } else {
            // A duplicate batch waits for the offset of the original.
            self.0.insert(self.0.partition_point(|(earlier, _)| *earlier <= offset), (offset, waiter));
        }
    }

    pub(super) fn complete_up_to(&mut self, reached: Offset) {
        while let Some((_, waiter)) = self.0.pop_front_if(|(offset, _)| *offset <= reached) {
            waiter.complete(Ok(()));
        }
        if self.0.is_empty() {
            self.0.shrink_to(RETAINED_CAPACITY);
        }
    }

    /// Like [`Self::fail_all`], but tasks keep waiting.
    pub(super) fn fail_batches(&mut self, error: ErrorCode) {
        let is_task = |(_, waiter): &(Offset, AckWaiter)| matches!(waiter, AckWaiter::Task(_));
        let (tasks, batches) = std::mem::take(&mut self.0).into_iter().partition(is_task);
        self.0 = tasks;
        Self(batches).fail_all(error);
    }

    pub(super) fn fail_all(&mut self, error: ErrorCode) {
        std::mem::take(&mut self.0).into_iter().for_each(|(_, waiter)| waiter.complete(Err(error)));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[derive(Default)]
    struct Recorder {
        outcomes: RefCell<Vec<(usize, Option<ErrorCode>)>>,
        has_expired: bool,
    }

    impl AckListener for Recorder {
        fn on_outcome(&self, index: usize, outcome: Result<ProduceAck, ErrorCode>) {
            self.outcomes.borrow_mut().push((index, outcome.err()));
        }

        fn has_expired(&self) -> bool {
            self.has_expired
        }
    }

    fn add(waiters: &mut AckWaiters, listener: &Rc<Recorder>, index: usize, offset: i64) {
        let zero = Offset::ZERO;
        let end_offset = Offset::new(offset);
        let ack = ProduceAck {
            base_offset: zero,
            end_offset,
            log_append_time_ms: None,
            log_start_offset: zero,
            path: Default::default(),
        };
        waiters.add(end_offset, AckWaiter::Batch { listener: listener.clone(), index, ack });
    }

    #[test]
    fn waiter_completes_at_its_own_offset_even_if_added_out_of_order() {
        let mut waiters = AckWaiters::default();
        let listener = Rc::new(Recorder::default());
        for (index, offset) in [10, 30, 20].into_iter().enumerate() {
            add(&mut waiters, &listener, index, offset);
        }
        waiters.complete_up_to(Offset::new(20));
        waiters.fail_all(ErrorCode::KafkaStorageError);
        assert_eq!(listener.outcomes.take(), [(0, None), (2, None), (1, Some(ErrorCode::KafkaStorageError))]);
    }

    #[test]
    fn expired_waiters_of_a_stalled_partition_do_not_accumulate() {
        let mut waiters = AckWaiters::default();
        let waiting = Rc::new(Recorder::default());
        let expired = Rc::new(Recorder { has_expired: true, ..Recorder::default() });
        add(&mut waiters, &waiting, 0, 1);
        (0..1000).for_each(|index| add(&mut waiters, &expired, index, 1));
        assert!(waiters.0.len() <= 2 * RETAINED_CAPACITY);
        waiters.complete_up_to(Offset::new(1));
        assert_eq!(waiting.outcomes.take(), [(0, None)]);
    }
}
