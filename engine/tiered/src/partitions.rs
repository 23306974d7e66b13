//! The tiering state of each partition on a shard.
//!
//! An entry is created when its partition is opened and dropped when the partition is removed. Every partition has one,
//! because tiering can be enabled at any time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_io::now;
use sakia_log::Log;
use sakia_protocol::ids::{Offset, TopicIdPartition, Uuid};
use sakia_replica::metrics::to_gauge_value;
use sakia_replica::partition::{LocalReplica, Partition};

use crate::local_retention::{self, LocalRetentionState};
use crate::metrics::RemoteLogStats;
use crate::segment_catalog::{RemoteSegment, SegmentCatalog, matching_end_offset};

#[derive(Default)]
pub(crate) struct TieredPartitions {
    all: RefCell<BTreeMap<TopicIdPartition, Rc<TieredPartition>>>,
    /// The partitions that have, or may still have, remote segments. The background tasks visit only these.
    tiered: RefCell<BTreeMap<TopicIdPartition, Rc<TieredPartition>>>,
    version: Cell<u64>,
}

impl TieredPartitions {
    pub(crate) fn insert(&self, partition: &Rc<Partition>) {
        let state = TieredPartition {
            partition: partition.clone(),
            catalog: RefCell::default(),
            has_leader_task: Cell::default(),
            is_downloading: Cell::default(),
            local_retention: Cell::new(LocalRetentionState::new(&partition.config())),
            scanned_generation: Cell::default(),
            delayed_segment: Cell::default(),
            gap_free_end: Cell::default(),
            unrepairable_gap: Cell::default(),
            unreadable: Cell::default(),
            published_stats: Cell::default(),
        };
        self.all.borrow_mut().insert(partition.key(), Rc::new(state));
        self.on_config_applied(partition);
    }

    /// Records whether the partition uses tiered storage under its current config.
    pub(crate) fn on_config_applied(&self, partition: &Partition) {
        self.version.update(|version| version + 1);
        match self.get(partition).inspect(|state| local_retention::update(state)) {
            Some(state) if partition.uses_tiered_storage() => self.tiered.borrow_mut().insert(partition.key(), state),
            _ => self.tiered.borrow_mut().remove(&partition.key()),
        };
    }

    pub(crate) fn remove(&self, partition: &Partition) -> Option<Rc<TieredPartition>> {
        self.version.update(|version| version + 1);
        self.tiered.borrow_mut().remove(&partition.key());
        self.all.borrow_mut().remove(&partition.key())
    }

    /// Returns the partition's state, or `None` if it was removed. A task that outlives its partition never sees the
    /// state of a later replica with the same ID.
    pub(crate) fn get(&self, partition: &Partition) -> Option<Rc<TieredPartition>> {
        self.of_replica(partition.replica())
    }

    pub(crate) fn of_replica(&self, replica: &LocalReplica) -> Option<Rc<TieredPartition>> {
        self.all.borrow().get(&replica.key).filter(|state| std::ptr::eq(state.partition.replica(), replica)).cloned()
    }

    /// Returns the partitions that have, or may still have, remote segments.
    pub(crate) fn using_tiered_storage(&self) -> Vec<Rc<TieredPartition>> {
        self.tiered.borrow().values().cloned().collect()
    }

    /// Returns a number that increases whenever the result of [`Self::using_tiered_storage`] may have changed.
    pub(crate) fn version(&self) -> u64 {
        self.version.get()
    }
}

/// A partition together with what this shard knows about its remote segments.
pub(crate) struct TieredPartition {
    pub(crate) partition: Rc<Partition>,
    pub(crate) catalog: RefCell<SegmentCatalog>,
    /// Whether a `LeaderTask` is running. A partition has at most one.
    pub(crate) has_leader_task: Cell<bool>,
    /// Whether a task is downloading records because tiered storage was disabled. A partition has at most one.
    pub(crate) is_downloading: Cell<bool>,
    pub(crate) local_retention: Cell<LocalRetentionState>,
    /// The latest generation of the partition in which a `LeaderTask` has looked for gaps and unfinished segments.
    pub(crate) scanned_generation: Cell<Option<u64>>,
    /// The base offset of the segment that `remote.copy.lag.*` kept from being copied at the last attempt.
    pub(crate) delayed_segment: Cell<Option<Offset>>,
    /// A generation, and the offset up to which the log was found to have no gap in it.
    gap_free_end: Cell<Option<(u64, Offset)>>,
    /// A generation, and the first offset of a gap for which a search of the store has found nothing in it.
    pub(crate) unrepairable_gap: Cell<Option<(u64, Offset)>>,
    /// The partition generation (R7), segment and offset of the last read that found an object missing or corrupt. It
    /// is cleared when that read succeeds.
    pub(crate) unreadable: Cell<Option<(u64, Uuid, Offset)>>,
    /// This partition's current contribution to its topic's gauges.
    pub(crate) published_stats: Cell<Option<RemoteLogStats>>,
}

impl TieredPartition {
    pub(crate) fn key(&self) -> TopicIdPartition {
        self.partition.key()
    }

    pub(crate) fn topic(&self) -> &str {
        self.partition.topic()
    }

    pub(crate) fn log(&self) -> &Log {
        self.partition.log()
    }

    /// The partition's generation, which changes with every role change (R7).
    pub(crate) fn generation(&self) -> u64 {
        self.partition.generation()
    }

    /// Whether the catalog has caught up with the metadata topic.
    pub(crate) fn is_metadata_loaded(&self) -> bool {
        self.catalog.borrow().is_complete()
    }

    /// Whether the log starts below its first local record.
    pub(crate) fn has_remote_prefix(&self) -> bool {
        self.log().log_start_offset() < self.log().local_log_start_offset()
    }

    /// Discards the catalog, so that it is read again from the metadata topic.
    pub(crate) fn reset_catalog(&self) {
        self.catalog.take();
        self.gap_free_end.take();
    }

    /// Returns whether some tiered offsets are known to have no segment, or one that cannot be read.
    pub(crate) fn has_gap(&self) -> bool {
        let is_still_needed = |(generation, id, offset): (u64, Uuid, Offset)| {
            // After a role change, the read that would clear the mark goes to another broker.
            generation == self.generation()
                && offset >= self.log().log_start_offset()
                && self.segment_at(offset).is_some_and(|(remote, _)| remote.metadata.id == id)
        };
        self.first_missing_offset().is_some() || self.unreadable.get().is_some_and(is_still_needed)
    }

    /// Returns the first offset of the log that is not local, is in no known remote segment and was not deleted. Only a
    /// leader that has loaded the metadata reports one.
    pub(crate) fn first_missing_offset(&self) -> Option<Offset> {
        let log = self.log();
        let generation = self.generation();
        let is_ready = self.partition.is_leader() && self.partition.is_tiered() && self.is_metadata_loaded();
        if !is_ready {
            return None;
        }
        let mut local_start = log.local_log_start_offset();
        if log.needs_backfill() {
            // The remote WAL has the records after the last remote segment.
            local_start = local_start.min(self.copied_end()?);
        }
        let mut end = match self.gap_free_end.get() {
            Some((checked_in, end)) if checked_in == generation => end.max(log.log_start_offset()),
            _ => log.log_start_offset(),
        };
        while end < local_start
            && let Some((_, next)) = self.segment_at(end)
        {
            end = next;
        }
        self.gap_free_end.set(Some((generation, end)));
        (end < local_start && !self.catalog.borrow().has_deleted(local_start)).then_some(end)
    }

    /// The offset up to which the log has been copied.
    pub(crate) fn copied_end(&self) -> Option<Offset> {
        self.log().with_epochs(|epochs| self.catalog.borrow().copied_end(epochs))
    }

    /// The first local offset that has not been copied.
    pub(crate) fn first_uncopied_offset(&self) -> Offset {
        self.copied_end().unwrap_or(Offset::ZERO).max(self.log().local_log_start_offset())
    }

    /// Returns the remote segment to read for `offset`, and the offset up to which it matches this log.
    pub(crate) fn segment_at(&self, offset: Offset) -> Option<(Rc<RemoteSegment>, Offset)> {
        self.log().with_epochs(|epochs| self.catalog.borrow().find(offset, epochs))
    }

    /// Returns the readable segments of this log's epoch history in offset order, each with the offset up to which it
    /// matches the log.
    pub(crate) fn readable_segments(&self) -> Vec<(Rc<RemoteSegment>, Offset)> {
        let catalog = self.catalog.borrow();
        self.log().with_epochs(|epochs| {
            let with_end =
                |remote: &Rc<RemoteSegment>| Some((remote.clone(), matching_end_offset(&remote.metadata, epochs)?));
            catalog.readable().filter_map(with_end).collect()
        })
    }

    /// Whether everything below `offset` was copied to tiered storage and has since been deleted there.
    pub(crate) fn is_deleted_below(&self, offset: Offset) -> bool {
        let catalog = self.catalog.borrow();
        catalog.is_complete()
            && catalog.has_deleted(offset)
            && catalog.readable().all(|remote| remote.metadata.base >= offset)
    }

    /// Whether this broker leads and has scanned the catalog since its election. By then, the previous
    /// leader's late metadata events have arrived.
    pub(crate) fn has_scanned_as_leader(&self) -> bool {
        self.partition.is_leader() && self.scanned_generation.get() == Some(self.generation())
    }

    /// Computes the partition's remote size and its copy and deletion lag. Only the leader of a tiered topic has them.
    pub(crate) fn stats(&self) -> Option<RemoteLogStats> {
        if !(self.partition.is_tiered() && self.partition.is_leader()) {
            return None;
        }
        let started = now();
        let catalog = self.catalog.borrow();
        let (segments_to_delete, bytes_to_delete) = catalog.delete_lag(self.log().log_start_offset());
        let mut stats = RemoteLogStats {
            delete_lag_segments: to_gauge_value(segments_to_delete),
            delete_lag_bytes: to_gauge_value(bytes_to_delete),
            bytes: catalog.readable().map(|remote| i64::from(remote.metadata.length)).sum(),
            segments: to_gauge_value(catalog.len()),
            ..RemoteLogStats::default()
        };
        // There is no copy lag while copying is disabled, or delayed on purpose.
        if self.partition.config().is_remote_copy_enabled() {
            let mut from = self.first_uncopied_offset();
            while let Some(closed) = self.log().next_closed_segment(from, self.partition.high_watermark())
                && Some(closed.base) != self.delayed_segment.get()
            {
                stats.copy_lag_bytes += i64::from(closed.bytes);
                stats.copy_lag_segments += 1;
                from = closed.next;
            }
        }
        stats.computation_micros = to_gauge_value((now() - started).as_micros());
        Some(stats)
    }
}
