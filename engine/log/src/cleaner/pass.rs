//! One pass over a log: map the keys, clean each group of segments, and advance the checkpoint.
//!
//! A pass holds no lock while it reads and copies. It is abandoned if the log is truncated or closed, if retention
//! deletes a segment that it needs, or if the topic is no longer compacted. Groups are swapped in offset order, so the
//! log is valid after any number of them: a tombstone or a marker is never removed before the records that precede it.

use std::cell::Cell;
use std::time::Duration;

use sakia_io::{Instant, RateLimiter, blocking, now, random_bytes, sleep_until, wall_clock_ms, yield_to_io};
use sakia_protocol::batch::{ScanEnd, scan};
use sakia_protocol::ids::Offset;

use super::cleanable::{CleanableRange, SegmentSpan};
use super::filter::{
    AbortedTxns, ActiveProducers, BatchFilter, BatchVisitor, CleanedSegment, InvalidBatch, KeyCollector,
};
use super::key_map::KeyMap;
use super::segment_io::{BatchRun, SegmentScanner, SegmentWriter};
use super::swap::{cleaned_path, discard_cleaned, on_cleaner_error, write_cleaned_indexes};
use crate::segment::{FileKind, Position, is_in_offset_range, millis};
use crate::segments::SegmentStore;
use crate::{Log, LogError};

/// How often a throttled pass checks whether it has been interrupted.
const INTERRUPTION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The capacity that the output buffer keeps after a batch that was very large once it was decompressed.
const OUTPUT_BYTES_RETAINED: usize = 4 << 20;

/// The reason that a pass did not finish. The log has lost nothing, and may be partly cleaned.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CleanError {
    /// The log has changed in a way that invalidates the pass. Another pass can begin at once.
    #[error("the log was truncated, deleted, closed or reconfigured")]
    Interrupted,
    /// A segment is corrupt or unreadable, the disk is full, or the log has gone offline.
    #[error(transparent)]
    Log(#[from] LogError),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CleanerStats {
    /// The new first dirty offset. It is inside the cleanable segments if the key map was full.
    pub first_dirty: Offset,
    /// The size of the cleaned segments before the pass.
    pub bytes_before: u64,
    /// Their size after it.
    pub bytes_after: u64,
    pub key_map_percent: usize,
}

/// Cleans logs, one at a time. It holds no buffers between passes.
pub struct Cleaner {
    key_map_bytes: Cell<usize>,
    /// Limits the bytes read and written. Idle time earns no credit.
    throttle: RateLimiter,
}

impl Cleaner {
    /// Creates a cleaner with limits on the size of its key map and on the sum of its read and write rates.
    pub fn new(key_map_bytes: usize, bytes_per_second: f64) -> Self {
        let throttle = RateLimiter::with_fractional_rate(bytes_per_second, Duration::ZERO);
        Self { key_map_bytes: Cell::new(key_map_bytes), throttle }
    }

    /// Changes the limits. The rate also applies to a pass in progress.
    pub fn set_limits(&self, key_map_bytes: usize, bytes_per_second: f64) {
        self.key_map_bytes.set(key_map_bytes);
        self.throttle.set_fractional_rate(bytes_per_second);
    }

    /// Runs one pass over the segments that [`Log::find_cleanable`] has returned since the previous pass.
    ///
    /// The future may be dropped only if the log is not used afterwards, because a swap may be in progress.
    ///
    /// # Errors
    /// [`CleanError::Interrupted`] if a change to the log invalidates the pass; another pass can begin at once.
    /// [`CleanError::Log`] if a segment is corrupt or unreadable, the disk is full, or the log is offline.
    pub async fn clean(&self, log: &Log, cleanable: &CleanableRange) -> Result<CleanerStats, CleanError> {
        let _cleaning = CleaningGuard::new(&log.cleaner_state().is_cleaning);
        let needs_from = cleanable.dirty_segments()[0].base;
        let mut pass =
            Pass { log, store: log.store(), cleanable, throttle: &self.throttle, needs_from, is_journal_fenced: false };
        match pass.run(self.key_map_bytes.get()).await {
            // Whatever has interrupted the pass can also have made a file operation fail.
            Err(CleanError::Log(_)) if !log.is_offline() && pass.check().is_err() => Err(CleanError::Interrupted),
            result => result,
        }
    }
}

struct CleaningGuard<'a>(&'a Cell<bool>);

impl<'a> CleaningGuard<'a> {
    fn new(is_cleaning: &'a Cell<bool>) -> Self {
        assert!(!is_cleaning.replace(true), "a log has at most one pass in progress");
        Self(is_cleaning)
    }
}

impl Drop for CleaningGuard<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

struct Pass<'a> {
    log: &'a Log,
    store: &'a SegmentStore,
    cleanable: &'a CleanableRange,
    throttle: &'a RateLimiter,
    /// The base offset of the first segment that the current step of the pass needs.
    needs_from: Offset,
    is_journal_fenced: bool,
}

struct SegmentVisit<'a> {
    scanner: SegmentScanner<'a>,
    span: SegmentSpan,
    has_aborted_txns: bool,
}

impl<'a> Pass<'a> {
    async fn run(&mut self, key_map_bytes: usize) -> Result<CleanerStats, CleanError> {
        self.check()?;
        let log = self.log;
        let cleanable = self.cleanable;
        let collected = self.collect_keys(key_map_bytes).await?;
        let first_dirty = collected.offsets.end;
        let key_map_percent = collected.utilization_percent();
        let mut stats = CleanerStats { first_dirty, bytes_before: 0, bytes_after: 0, key_map_percent };

        let now_ms = wall_clock_ms();
        let new_horizon_ms = now_ms.saturating_add(millis(cleanable.config.delete_retention));
        let active = log.producers().walk(ActiveProducers::of).await;
        let expired_ms = (!cleanable.retains_expired).then_some(now_ms);
        let mut filter = Box::new(BatchFilter::new(*collected, active, expired_ms, new_horizon_ms));
        let local_start = log.first_segment_base_offset();
        let count_below = |offset| cleanable.segments.partition_point(|segment| segment.base < offset);
        let mut segments =
            cleanable.segments.get(count_below(local_start)..count_below(first_dirty)).unwrap_or_default();
        while !segments.is_empty() {
            let (group, rest) = segments.split_at(group_len(segments, log.config().roll.bytes));
            filter = self.clean_group(filter, group, &mut stats).await?;
            segments = rest;
        }

        let _maintenance = self.store.maintenance_lock.lock().await;
        self.check()?;
        log.cleaner_state().checkpoint(self.store, first_dirty).await?;
        Ok(stats)
    }

    /// Fails if the pass has to be abandoned.
    fn check(&self) -> Result<(), CleanError> {
        let is_valid = self.store.health.is_open()
            && self.store.segments().truncations == self.cleanable.truncations
            && self.log.config().compaction.is_some()
            && self.log.first_segment_base_offset() <= self.needs_from;
        if is_valid { Ok(()) } else { Err(CleanError::Interrupted) }
    }

    async fn collect_keys(&mut self, key_map_bytes: usize) -> Result<Box<KeyCollector>, CleanError> {
        let dirty = self.cleanable.dirty_segments();
        let offsets = self.cleanable.first_dirty.max(dirty[0].base)..dirty[dirty.len() - 1].next;
        let keys = KeyMap::new(key_map_bytes, offsets.start, &random_bytes());
        let mut collector = Box::new(KeyCollector::new(keys, offsets));
        for span in dirty {
            self.needs_from = span.base;
            let mut visit = self.begin_visit(*span).await?;
            while let Some(run) = self.next_run(&mut visit).await? {
                collector = self.process(collector, &mut visit, run).await?;
                if collector.offsets.end < visit.scanner.next_offset {
                    return Ok(collector);
                }
            }
        }
        Ok(collector)
    }

    /// Replaces consecutive segments with one that has their retained batches.
    async fn clean_group(
        &mut self,
        mut filter: Box<BatchFilter>,
        group: &[SegmentSpan],
        stats: &mut CleanerStats,
    ) -> Result<Box<BatchFilter>, CleanError> {
        let offsets = group[0].base..group[group.len() - 1].next;
        self.needs_from = offsets.start;
        let original_bytes = group.iter().map(|segment| segment.len.since(Position::ZERO)).sum();
        filter.segment = CleanedSegment::new(offsets.clone(), original_bytes);
        let replace = async {
            let mut filter = self.copy_group(filter, group).await?;
            let cleaned = std::mem::replace(&mut filter.segment, CleanedSegment::new(offsets.clone(), 0));
            stats.bytes_before += group.iter().map(|segment| segment.len.in_file()).sum::<u64>();
            stats.bytes_after += cleaned.len.in_file();
            let is_swapped = cleaned.is_changed || group.len() > 1;
            if is_swapped {
                self.swap(cleaned).await?;
            }
            Ok((filter, is_swapped))
        };
        let result: Result<_, CleanError> = replace.await;
        if !matches!(result, Ok((_, true))) {
            discard_cleaned(self.store, offsets.start).await?;
        }
        result.map(|(filter, _)| filter)
    }

    /// Writes the retained batches of a group to the `.cleaned` file.
    async fn copy_group(
        &mut self,
        mut filter: Box<BatchFilter>,
        group: &[SegmentSpan],
    ) -> Result<Box<BatchFilter>, CleanError> {
        let store = self.store;
        let path = cleaned_path(store.dir(), group[0].base, FileKind::Log);
        let failed = |error| on_cleaner_error(store, &path, &error);
        let mut writer = {
            // The lock keeps the directory from being deleted, and reused by another log, while the file is created.
            let _maintenance = self.store.maintenance_lock.lock().await;
            self.check()?;
            SegmentWriter::create(&path).await.map_err(failed)?
        };
        for span in group {
            let mut visit = self.begin_visit(*span).await?;
            while let Some(run) = self.next_run(&mut visit).await? {
                filter = self.process(filter, &mut visit, run).await?;
                self.throttle(filter.output.len()).await?;
                writer.write(&filter.output).await.map_err(failed)?;
                filter.output.clear();
                filter.output.shrink_to(OUTPUT_BYTES_RETAINED);
            }
        }
        if filter.segment.is_changed || group.len() > 1 {
            writer.finish().await.map_err(failed)?;
        }
        Ok(filter)
    }

    async fn swap(&mut self, cleaned: CleanedSegment) -> Result<(), CleanError> {
        let _maintenance = self.store.maintenance_lock.lock().await;
        self.check()?;
        if !self.is_journal_fenced {
            // Replay would write the journal's batches of the old segments into the new ones.
            self.log.writer().fence_journal().await?;
            self.is_journal_fenced = true;
        }
        write_cleaned_indexes(self.store, &cleaned).await?;
        Ok(self.log.swap_segments(cleaned).await?)
    }

    async fn begin_visit(&self, span: SegmentSpan) -> Result<SegmentVisit<'a>, CleanError> {
        Ok(SegmentVisit { scanner: SegmentScanner::open(self.store, span).await?, span, has_aborted_txns: false })
    }

    /// Returns the next batches of a segment, or `None` at its end.
    async fn next_run(&mut self, visit: &mut SegmentVisit<'_>) -> Result<Option<BatchRun>, CleanError> {
        loop {
            if let Some(run) = visit.scanner.take_run()? {
                return Ok(Some(run));
            }
            let Some(len) = visit.scanner.next_read_len()? else { return Ok(None) };
            self.throttle(len).await?;
            visit.scanner.read(len).await?;
            self.check()?;
        }
    }

    /// Passes the batches of a run to a visitor. The time that compressed batches take has no useful bound, so they
    /// are processed on the blocking pool.
    async fn process<V: BatchVisitor>(
        &self,
        mut visitor: Box<V>,
        visit: &mut SegmentVisit<'_>,
        run: BatchRun,
    ) -> Result<Box<V>, CleanError> {
        if run.has_transactional && !std::mem::replace(&mut visit.has_aborted_txns, true) {
            let aborted = self.log.aborted_transactions(visit.span.base..visit.span.next).await?;
            visitor.set_aborted(AbortedTxns::new(aborted));
        }
        let result = if run.has_compressed {
            blocking(move || visit_run(visitor, &run)).await
        } else {
            yield_to_io().await;
            visit_run(visitor, &run)
        };
        result.map_err(|(position, error)| visit.scanner.corruption(position, &error.to_string()).into())
    }

    /// Waits until `bytes` may be read or written.
    async fn throttle(&mut self, bytes: usize) -> Result<(), CleanError> {
        let start = Instant::from_duration(self.throttle.ready_at());
        self.throttle.record(bytes, now().as_duration());
        // A change of the rate makes the limiter ready, which ends the wait early.
        while now() < start && !self.throttle.is_ready(now().as_duration()) {
            sleep_until(start.min(now() + INTERRUPTION_CHECK_INTERVAL)).await;
            self.check()?;
        }
        self.check()
    }
}

/// Verifies the CRC of each batch before the visitor sees it, so that a corrupt batch never gets a new CRC.
fn visit_run<V: BatchVisitor>(mut visitor: Box<V>, run: &BatchRun) -> Result<Box<V>, (Position, InvalidBatch)> {
    let mut batches = scan(&run.batches);
    for batch in batches.by_ref() {
        visitor.visit(&batch).map_err(|error| (run.position.advance(batch.position), error))?;
    }
    match batches.finish() {
        ScanEnd::Complete => Ok(visitor),
        end => Err((run.position.advance(batches.position()), end.into())),
    }
}

/// Returns how many of the leading segments are merged into one: at least one, and as many as fit in `segment_bytes`
/// before they are cleaned and have offsets that fit in one index.
fn group_len(segments: &[SegmentSpan], segment_bytes: u32) -> usize {
    let mut bytes = 0;
    let fits = |segment: &&SegmentSpan| {
        bytes += segment.len.in_file();
        bytes <= u64::from(segment_bytes) && is_in_offset_range(segments[0].base, segment.next)
    };
    segments.iter().take_while(fits).count().max(1)
}
