//! What is stored about a share-partition.
//!
//! The start offset and the delivery of each record only ever advance. Two states therefore merge into the same result
//! in any order, so a write that is repeated or overtaken by a later one does no harm.

use std::fmt;
use std::ops::Range;

use rangemap::RangeMap;
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicIdPartition, Uuid};

/// The estimated memory for a range of offsets in a map.
pub(super) const RANGE_BYTES: usize = 96;

/// Identifies a share-partition. It is displayed as its coordinator key, `group:topic ID:partition`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SharePartitionKey {
    pub group_id: String,
    pub partition: TopicIdPartition,
}

impl SharePartitionKey {
    /// Parses a coordinator key, whose group ID may contain colons.
    pub fn parse(key: &str) -> Option<Self> {
        let mut parts = key.rsplitn(3, ':');
        let partition = PartitionIndex::from_wire(parts.next()?.parse().ok()?)?;
        let topic_id = Uuid::parse(parts.next()?)?;
        let group_id = parts.next().filter(|group_id| !group_id.trim().is_empty())?.to_owned();
        Some(Self { group_id, partition: TopicIdPartition { topic_id, partition } })
    }
}

impl fmt::Display for SharePartitionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.group_id, self.partition.topic_id, self.partition.partition)
    }
}

/// The stored state of a record. A lock is not stored, so a new leader finds a locked record available.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DeliveryState {
    Available,
    Acknowledged,
    /// The record is being written to the dead-letter queue (KIP-1191).
    Archiving,
    Archived,
}

impl DeliveryState {
    pub fn from_wire(code: i8) -> Option<Self> {
        [Self::Available, Self::Acknowledged, Self::Archiving, Self::Archived].into_iter().find(|it| it.code() == code)
    }

    pub fn code(self) -> i8 {
        match self {
            Self::Available => 0,
            Self::Acknowledged => 2,
            Self::Archiving => 3,
            Self::Archived => 4,
        }
    }

    fn is_complete(self) -> bool {
        matches!(self, Self::Acknowledged | Self::Archived)
    }
}

/// How far the delivery of a record has come. The greater of two values is the later one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StoredDelivery {
    pub state: DeliveryState,
    /// How often the record has been acquired.
    pub count: i16,
}

/// The progress of a group in one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShareState {
    /// The offset below which all records are complete, or `None` until a leader has chosen the first one.
    pub start_offset: Option<Offset>,
    /// The records from the start offset on that have been delivered. All others are available.
    pub deliveries: RangeMap<Offset, StoredDelivery>,
}

impl ShareState {
    pub fn starting_at(start_offset: Option<Offset>) -> Self {
        Self { start_offset, deliveries: RangeMap::new() }
    }

    /// Adds a batch as requests and records have it, with an inclusive last offset. Returns `None` if it is invalid.
    #[must_use]
    pub fn add_batch(&mut self, first_offset: i64, last_offset: i64, state: i8, count: i16) -> Option<()> {
        let offsets = offset_range(first_offset, last_offset)?;
        self.advance(offsets, StoredDelivery { count, state: DeliveryState::from_wire(state)? });
        Some(())
    }

    /// Returns the first offset, the last offset, the state and the delivery count of each batch.
    pub fn batches(&self) -> impl Iterator<Item = (i64, i64, i8, i16)> {
        let batches = self.deliveries.iter();
        batches.map(|(offsets, it)| (offsets.start.get(), offsets.end.get() - 1, it.state.code(), it.count))
    }

    /// Returns the number of complete records at or above the start offset, which do not count as lag (KIP-1226).
    pub fn complete_count(&self) -> usize {
        let complete = self.deliveries.iter().filter(|(_, delivery)| delivery.state.is_complete());
        complete.map(|(offsets, _)| count_offsets(offsets)).sum()
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.start_offset = self.start_offset.max(other.start_offset);
        if let Some(start_offset) = self.start_offset.filter(|offset| *offset > Offset::ZERO) {
            self.deliveries.remove(Offset::ZERO..start_offset);
        }
        other.deliveries.iter().for_each(|(offsets, delivery)| self.advance(offsets.clone(), *delivery));
    }

    /// Gives `delivery` to those of the offsets that have not come further.
    fn advance(&mut self, offsets: Range<Offset>, delivery: StoredDelivery) {
        let offsets = offsets.start.max(self.start_offset.unwrap_or(Offset::ZERO))..offsets.end;
        if offsets.is_empty() {
            return;
        }
        let later = self.deliveries.overlapping(&offsets).filter(|(_, known)| **known > delivery);
        let later: Vec<_> = later.map(|(offsets, known)| (offsets.clone(), *known)).collect();
        self.deliveries.insert(offsets, delivery);
        self.deliveries.extend(later);
    }
}

/// The state of a share-partition, and the epochs that fence outdated writers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShareSnapshot {
    /// The group epoch in which the state was initialized or reset.
    pub state_epoch: i32,
    /// The epoch of the latest leader that has read the state, if any has since it was initialized.
    pub leader_epoch: Option<LeaderEpoch>,
    pub state: ShareState,
}

/// Converts a range with an inclusive last offset, unless it is empty or has an impossible offset.
pub(super) fn offset_range(first_offset: i64, last_offset: i64) -> Option<Range<Offset>> {
    let offsets = Offset::from_wire(first_offset)?..Offset::from_wire(last_offset.checked_add(1)?)?;
    (!offsets.is_empty()).then_some(offsets)
}

pub(super) fn count_offsets(offsets: &Range<Offset>) -> usize {
    usize::try_from(offsets.end.get() - offsets.start.get()).unwrap_or(0)
}

/// Returns the offset that is `count` after `offset`, or the greatest possible one.
pub(super) fn offset_after(offset: Offset, count: usize) -> Offset {
    Offset::new(offset.get().saturating_add(i64::try_from(count).unwrap_or(i64::MAX)))
}
