//! The form in which a partition keeps a producer in memory.
//!
//! Most short-lived producers write one batch to a partition. Such a producer takes a quarter of the memory of others.

use std::borrow::Cow;

use sakia_protocol::ids::{Offset, OffsetDelta, ProducerEpoch};

use super::{BatchMetadata, ProducerEntry};

/// The memory that every producer takes in the B-tree, including inner nodes. An entry has 40 bytes, but ascending
/// producer IDs and evictions leave the nodes about half full.
pub(super) const PRODUCER_BYTES: usize = 88;
const _: () = assert!(2 * (size_of::<i64>() + size_of::<StoredProducer>()) < PRODUCER_BYTES);

/// The memory of a producer that is not compact, including the allocator's overhead.
pub(super) const FULL_PRODUCER_BYTES: usize = PRODUCER_BYTES + size_of::<ProducerEntry>() + 16;

/// `active_at` is the second of the monotonic clock in which the producer's last batch arrived. Timestamps cannot
/// serve that purpose, because clients choose them.
#[derive(Clone, Debug)]
pub(super) enum StoredProducer {
    /// A producer with one batch that has never used transactions.
    Compact {
        epoch: ProducerEpoch,
        last_sequence: i32,
        last_offset: Offset,
        offset_delta: i32,
        timestamp_ms: i64,
        active_at: u32,
    },
    Full {
        entry: Box<ProducerEntry>,
        active_at: u32,
    },
}

impl StoredProducer {
    pub(super) fn new(entry: ProducerEntry, active_at: u32) -> Self {
        if let [BatchMetadata { last_sequence, last_offset, offset_delta, timestamp_ms }] = entry.window[..]
            && let Ok(offset_delta) = i32::try_from(offset_delta.get())
        {
            let epoch = entry.epoch;
            let compact = Self::Compact { epoch, last_sequence, last_offset, offset_delta, timestamp_ms, active_at };
            if *compact.entry() == entry {
                return compact;
            }
        }
        Self::Full { entry: Box::new(entry), active_at }
    }

    pub(super) fn entry(&self) -> Cow<'_, ProducerEntry> {
        match *self {
            Self::Full { ref entry, .. } => Cow::Borrowed(entry),
            Self::Compact { epoch, last_sequence, last_offset, offset_delta, timestamp_ms, .. } => {
                let mut entry = ProducerEntry::new(epoch);
                let offset_delta = OffsetDelta::new(offset_delta.into());
                entry.window.push(BatchMetadata { last_sequence, last_offset, offset_delta, timestamp_ms });
                entry.last_timestamp_ms = timestamp_ms;
                Cow::Owned(entry)
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        matches!(self, Self::Full { .. })
    }

    pub(super) fn set_active_at(&mut self, second: u32) {
        let (Self::Compact { active_at, .. } | Self::Full { active_at, .. }) = self;
        *active_at = second;
    }

    /// Returns the offset of the producer's last batch or marker, if the producer has no open transaction and was last
    /// active before the second `idle_since`.
    pub(super) fn eviction_rank(&self, idle_since: u32) -> Option<Offset> {
        match self {
            Self::Compact { last_offset, active_at, .. } => (*active_at < idle_since).then_some(*last_offset),
            Self::Full { entry, active_at } => (*active_at < idle_since && entry.open_transaction.is_none())
                .then(|| entry.last_offset().max(entry.last_marker).unwrap_or(Offset::ZERO)),
        }
    }
}
