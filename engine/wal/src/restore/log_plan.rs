//! Decides what a restored log contains, given the partition's remote segments and its records in the remote WAL. This
//! module performs no I/O.
//!
//! The log consists of the remote segments, followed by the sequenced streams or else by a part of one plain stream.
//! Where two sources disagree, the later leader epoch wins, as it does between replicas. The local log cannot have
//! gaps, so it ends at the first missing record or, if it has no earlier records, starts after the gap.

use std::ops::Range;

use sakia_metadata::image::{PartitionImage, WalAck, WalEpoch};
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_tiered::rebuild::{end_position, missing_ranges};
use sakia_tiered::{RemoteSegment, matching_end_offset};

use super::seed::WalSlices;
use super::streams::{PartitionWal, SequencedRange};
use super::{OffsetRange, RecordSource};

/// Whether records that garbage collection has removed from the WAL and that are in no remote segment have expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CollectedRecords {
    Expired,
    /// The topic is tiered, but tiered storage has nothing of this cluster, so it may be the wrong store.
    MaybeTiered,
}

#[derive(Clone, Debug)]
pub(super) struct LogPlan {
    /// The log start offset and the log end offset.
    pub(super) log: Range<Offset>,
    pub(super) segments: Vec<RemoteSegment>,
    /// The offset at which the records from the WAL begin. It is the log end offset if there are none.
    pub(super) wal_start: Offset,
    pub(super) wal_epochs: Vec<WalEpoch>,
    pub(super) plain: Option<WalSlices>,
    /// The records that are known to have existed and cannot be restored, in offset order.
    pub(super) lost: Vec<Range<Offset>>,
}

impl LogPlan {
    /// Plans the log of the partition that the backup describes in `record`. `segments` must be in offset order.
    pub(super) fn new(
        record: &PartitionImage,
        mut segments: Vec<RemoteSegment>,
        wal: PartitionWal,
        collected: CollectedRecords,
    ) -> Self {
        let log_start = wal.newest.map_or(record.log_start, |(_, _, log_start)| log_start.max(record.log_start));
        segments.retain(|segment| segment.metadata.next > log_start);
        let ranges = latest_history(wal.sequenced, segments.last().map(end_position));
        let history: EpochCache = ranges.iter().flat_map(|range| range.epochs.iter().copied()).collect();
        while segments.pop_if(|last| matching_end_offset(&last.metadata, &history).is_none()).is_some() {}
        let start = segments.first().map_or(log_start, |first| first.metadata.base.max(log_start));
        let end = segments.last().and_then(|last| matching_end_offset(&last.metadata, &history)).unwrap_or(start);
        let log = start..end.max(start);
        let lost = missing_ranges(&segments, start..end);
        let mut plan = Self { wal_start: log.end, log, segments, wal_epochs: Vec::new(), plain: None, lost };

        let has_expired = |is_collected: bool| is_collected && collected == CollectedRecords::Expired;
        for range in &ranges {
            let start = range.start();
            if plan.skip_to(start, has_expired(range.follows_collected || start <= wal.collected_end)) {
                plan.append_sequenced(range);
            }
        }
        let mut known_end = ranges.last().map_or(Offset::ZERO, |last| last.end).max(wal.unreadable_end);
        if record.wal_ack == WalAck::Object {
            let last = record.wal_epochs.last().map(|last| last.end.unwrap_or(last.start));
            known_end = known_end.max(wal.collected_end).max(last.unwrap_or(Offset::ZERO));
        } else {
            known_end = known_end.max(wal.newest.map_or(Offset::ZERO, |(_, end, _)| end));
            if plan.wal_epochs.is_empty() {
                plan.append_plain(wal.plain);
            }
        }
        if !plan.skip_to(known_end, has_expired(known_end <= wal.collected_end)) {
            plan.lost.push(plan.log.end..known_end);
        }
        plan
    }

    /// Returns the recovered records and their sources.
    pub(super) fn recovered(&self) -> Vec<(OffsetRange, RecordSource)> {
        let mut recovered = Vec::new();
        let mut start = self.log.start;
        for gap in self.gaps().into_iter().chain([self.wal_start..self.wal_start]) {
            recovered.push(((start..gap.start).into(), RecordSource::TieredStorage));
            start = gap.end;
        }
        recovered.push(((self.wal_start..self.log.end).into(), RecordSource::RemoteWal));
        recovered.retain(|(range, _): &(OffsetRange, _)| range.start < range.end);
        recovered
    }

    /// Returns the offsets between the remote segments that are in none of them.
    pub(super) fn gaps(&self) -> Vec<Range<Offset>> {
        missing_ranges(&self.segments, self.log.start..self.wal_start)
    }

    /// Makes the log reach `offset`, by moving its start there if it is empty. Returns `false` if a gap remains.
    fn skip_to(&mut self, offset: Offset, has_gap_expired: bool) -> bool {
        if self.log.is_empty() && self.log.end < offset {
            if !has_gap_expired {
                self.lost.push(self.log.end..offset);
            }
            self.log = offset..offset;
            self.wal_start = offset;
        }
        offset <= self.log.end
    }

    /// Adds a WAL epoch for the part of `range` that is beyond the end of the log.
    fn append_sequenced(&mut self, range: &SequencedRange) {
        if range.end > self.log.end {
            self.wal_epochs.push(WalEpoch {
                bucket: range.stream.bucket,
                broker: range.stream.broker,
                stream_epoch: range.stream.stream_epoch,
                incarnation: range.stream.incarnation,
                first_object: range.first_object,
                leader_epoch: range.last_epoch(),
                start: self.log.end,
                end: Some(range.end),
            });
            self.log.end = range.end;
        }
    }

    /// Adds the longest of `ranges` that can continue the log.
    ///
    /// Plain streams have gaps and contain records that were never committed. Their manifests do not show where a
    /// leader epoch began, so records of different leader epochs are never joined (R20).
    fn append_plain(&mut self, ranges: Vec<WalSlices>) {
        let starts: Vec<(LeaderEpoch, Offset)> =
            ranges.iter().filter_map(|range| Some((range.leader_epoch, range.slices.first()?.base))).collect();
        let last_epoch = self.segments.last().map(|last| end_position(last).0);
        let usable = ranges.into_iter().filter_map(|mut range| {
            let replaced_from = starts.iter().filter(|(epoch, _)| *epoch > range.leader_epoch).map(|(_, at)| *at).min();
            range.slices.retain(|slice| slice.next > self.log.end && replaced_from.is_none_or(|at| slice.next <= at));
            let offsets = range.slices.first()?.base..range.slices.last()?.next;
            let can_continue =
                last_epoch.is_none_or(|last| last == range.leader_epoch && offsets.start <= self.log.end);
            can_continue.then_some((offsets, range))
        });
        let longest = usable.max_by_key(|(offsets, _)| (offsets.end.since(offsets.start), offsets.end));
        if let Some((offsets, range)) = longest {
            self.skip_to(offsets.start, false);
            self.log.end = offsets.end;
            self.plain = Some(range);
        }
    }
}

/// Orders the ranges that are newer than the last remote segment by offset, and removes the records that a later leader
/// has replaced or uploaded again.
fn latest_history(mut ranges: Vec<SequencedRange>, tiered: Option<(LeaderEpoch, Offset)>) -> Vec<SequencedRange> {
    ranges.retain(|range| Some((range.last_epoch(), range.end)) > tiered);
    ranges.sort_by_key(|range| (range.last_epoch(), range.end));
    let mut history: Vec<SequencedRange> = Vec::new();
    for range in ranges {
        let (first_epoch, start) = range.epochs[0];
        history.retain_mut(|earlier| {
            let is_replaced = |(epoch, from): &(LeaderEpoch, Offset)| *epoch > first_epoch || *from >= start;
            let replaced_from = earlier.epochs.iter().find(|entry| is_replaced(entry)).map_or(start, |(_, from)| *from);
            earlier.end = earlier.end.min(replaced_from).min(start);
            earlier.epochs.retain(|entry| !is_replaced(entry));
            !earlier.epochs.is_empty()
        });
        history.push(range);
    }
    history
}

#[cfg(test)]
mod tests;
