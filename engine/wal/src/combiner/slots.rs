//! Limits the number of concurrent PUTs and shares it fairly between a broker's two WAL streams (R26).
//!
//! A free slot is offered first to the stream that holds fewer slots and, on a tie, to the stream that did not get the
//! previous one. Neither stream therefore waits for more than one upload of the other, and a stream with slow uploads
//! keeps at most half of the slots while the other has objects to upload.
//!
//! The number of slots follows the backlog: each slot above the base number needs a larger object than the one before,
//! or a full one. Under rising load, the size and the number of the objects in flight therefore grow together, and then
//! only their number. A fixed number of slots would either limit the throughput or pay for many small objects. This
//! module performs no I/O.

use std::cell::Cell;

use sakia_remote::limits::BACKLOG_BYTES_PER_UPLOAD;

/// Identifies one of a broker's two WAL streams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StreamKind {
    /// Carries the records of topics with `remote.wal.ack=replica`.
    Plain,
    /// Carries the records of topics with `remote.wal.ack=object`.
    Sequenced,
}

/// Counts the uploads that each stream has in flight.
pub(crate) struct PutSlots {
    base_capacity: usize,
    max_capacity: usize,
    capacity: Cell<usize>,
    plain: Cell<usize>,
    sequenced: Cell<usize>,
    last_acquired_by: Cell<StreamKind>,
}

impl PutSlots {
    pub fn new(base_capacity: usize, max_capacity: usize) -> Self {
        Self {
            base_capacity,
            max_capacity,
            capacity: Cell::new(base_capacity),
            plain: Cell::new(0),
            sequenced: Cell::new(0),
            last_acquired_by: Cell::new(StreamKind::Plain),
        }
    }

    /// Adjusts the number of slots to the bytes that wait for an upload. Uploads in flight are not affected.
    pub fn set_backlog(&self, bytes: usize, has_full_object: bool) {
        let wanted = if has_full_object { self.max_capacity } else { bytes / BACKLOG_BYTES_PER_UPLOAD + 1 };
        self.capacity.set(wanted.clamp(self.base_capacity, self.max_capacity));
    }

    pub fn capacity(&self) -> usize {
        self.capacity.get()
    }

    pub fn available(&self) -> usize {
        self.capacity().saturating_sub(self.plain.get() + self.sequenced.get())
    }

    pub fn in_use(&self, stream: StreamKind) -> usize {
        self.counter(stream).get()
    }

    pub fn priority_order(&self) -> [StreamKind; 2] {
        let plain = self.plain.get();
        let sequenced = self.sequenced.get();
        if plain < sequenced || plain == sequenced && self.last_acquired_by.get() == StreamKind::Sequenced {
            [StreamKind::Plain, StreamKind::Sequenced]
        } else {
            [StreamKind::Sequenced, StreamKind::Plain]
        }
    }

    /// Takes a slot. Panics if none is available.
    pub fn acquire(&self, stream: StreamKind) {
        assert!(self.available() > 0, "an upload was started without a free PUT slot");
        self.counter(stream).update(|uploads| uploads + 1);
        self.last_acquired_by.set(stream);
    }

    pub fn release(&self, stream: StreamKind) {
        self.counter(stream).update(|uploads| uploads - 1);
    }

    fn counter(&self, stream: StreamKind) -> &Cell<usize> {
        match stream {
            StreamKind::Plain => &self.plain,
            StreamKind::Sequenced => &self.sequenced,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Acquires all free slots, as if both streams had objects to upload.
    fn fill(slots: &PutSlots) {
        while slots.available() > 0 {
            slots.acquire(slots.priority_order()[0]);
        }
    }

    #[test]
    fn streams_alternate_on_a_single_slot() {
        let slots = PutSlots::new(1, 1);
        let order: Vec<StreamKind> = (0..4)
            .map(|_| {
                let stream = slots.priority_order()[0];
                slots.acquire(stream);
                slots.release(stream);
                stream
            })
            .collect();
        assert_eq!(order, [StreamKind::Sequenced, StreamKind::Plain, StreamKind::Sequenced, StreamKind::Plain]);
    }

    #[test]
    fn slots_follow_the_backlog_within_their_bounds() {
        let slots = PutSlots::new(4, 16);
        let in_flight = [0, (512 << 10) - 1, 512 << 10, (1 << 20) - 1, 1 << 20].map(|backlog| {
            slots.set_backlog(backlog, backlog >= 1 << 20);
            fill(&slots);
            slots.in_use(StreamKind::Plain) + slots.in_use(StreamKind::Sequenced)
        });
        assert_eq!(in_flight, [4, 4, 5, 8, 16]);
        slots.set_backlog(0, false);
        slots.release(StreamKind::Plain);
        assert_eq!(slots.available(), 0, "the uploads above the base number are not replaced");
    }

    #[test]
    fn stream_holding_all_slots_yields_half_to_the_other() {
        let slots = PutSlots::new(4, 4);
        (0..4).for_each(|_| slots.acquire(StreamKind::Sequenced));
        for _ in 0..2 {
            slots.release(StreamKind::Sequenced);
            assert_eq!(slots.priority_order()[0], StreamKind::Plain);
            fill(&slots);
        }
        assert_eq!((slots.in_use(StreamKind::Plain), slots.in_use(StreamKind::Sequenced)), (2, 2));
        // The split stays even when only one stream completes its uploads.
        for _ in 0..10 {
            slots.release(StreamKind::Plain);
            fill(&slots);
            assert_eq!((slots.in_use(StreamKind::Plain), slots.in_use(StreamKind::Sequenced)), (2, 2));
        }
    }
}
