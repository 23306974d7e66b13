//! Log recovery, which rebuilds a log's in-memory state from its partition directory.
//!
//! Recovery lists the directory, chooses where to start validating, scans from there (`scan`), truncates any invalid
//! suffix, rebuilds the producer state, and loads the last partial block.
//!
//! After a clean shutdown only the end of the log is scanned. After a crash everything after the recovery point is
//! validated. The log ends at the first torn or invalid batch, and later segments are deleted. Corrupt state files are
//! logged and rebuilt from the log.
//!
//! A clean shutdown, or a process crash without a reboot, can lose at most the write in flight. If more is missing and
//! the controller assumes that the replica is intact, recovery changes nothing and returns `LogError::DataLoss`.
//!
//! The recovered log is a prefix of what was written, in whole batches with increasing offsets and epochs.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::Path;

use sakia_io::{Arena, BLOCK, File, OpenOptions, fs, now, wall_clock_ms};
use sakia_protocol::batch::{BatchHeader, HEADER_LEN};
use sakia_protocol::epoch_cache::{EPOCH_FILE, EpochCache};
use sakia_protocol::ids::{Offset, PartitionKey};

use crate::checkpoint::{LOG_START_FILE, PARTITION_FILE, decode_topic_id, encode_topic_id, read_or_warn};
use crate::index::SegmentIndex;
use crate::limits::{BATCH_BYTES_MAX, SCAN_BYTES, TAIL_CHUNK_BYTES_MAX};
use crate::older::{OLDER_FILE, read_mark};
use crate::producers::Producers;
use crate::reader::{read_index, write_index};
use crate::scan::{Known, Scanned, Scanner, Stopped, replay_headers};
use crate::segment::{FileKind, Position, Segment, Stage};
use crate::state::State;
use crate::tail::Tail;
use crate::upkeep::{remove_if_there, remove_segment};
use crate::{LastRun, LogError, Older, Opening, snapshot};

const BLOCK_BYTES: u64 = 4096;
const _: () = assert!(sakia_io::BLOCK == 4096);

/// The segments and snapshots in a partition directory, sorted by offset.
struct Found {
    /// The base offset and file size of each segment.
    segments: Vec<(Offset, u64)>,
    snapshots: Vec<Offset>,
    /// Whether the backfill marker is present.
    expects_older: bool,
}

/// How much of the log is validated. If a state file contradicts the log, recovery retries at the next depth.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Depth {
    /// Start at an entry of a trusted index.
    Resume,
    /// Start at the beginning of the segment that contains the recovery point.
    Segment,
    /// Start at the first segment.
    All,
}

/// The starting point of a recovery scan.
struct Begin {
    /// The position of the segment in the directory listing.
    at: usize,
    /// The trusted part of the segment's index. The scan starts at its last entry.
    index: SegmentIndex,
}

/// The result of a scan that is consistent with the state files.
struct Verified {
    /// The position in the directory listing of the first segment in `scanned`.
    first: usize,
    scanned: Vec<Scanned>,
    end: Offset,
    epochs: EpochCache,
    producers: Producers,
}

struct Recovery<'a> {
    folder: &'a Path,
    topic: &'a str,
    key: PartitionKey,
    older: Older,
    how: Opening,
    found: Found,
}

/// Recovers the log in a partition directory, creating the directory if necessary.
pub(super) async fn recover(
    folder: &Path,
    topic: &str,
    key: PartitionKey,
    mut older: Older,
    mut how: Opening,
) -> Result<State, LogError> {
    let failed = |error: io::Error| LogError::at_opening(folder, &error);
    if !fs::exists(folder).await.map_err(failed)? {
        create_folder(folder).await.map_err(failed)?;
    }
    check_topic(folder, key).await?;
    let found = look_around(folder).await.map_err(failed)?;
    let mut lacks_since_ms = None;
    if found.expects_older {
        let (start, since_ms) = read_mark(folder).await.map_err(failed)?;
        how.log_start = how.log_start.max(Some(start));
        (older, lacks_since_ms) = (Older::InTier, Some(since_ms));
    }
    let recovery = Recovery { folder, topic, key, older, how, found };
    Ok(State { lacks_since_ms, ..recovery.run().await? })
}

/// Creates a directory and syncs its parent. Otherwise a power loss could remove the directory along with the files
/// synced inside it.
pub(super) async fn create_folder(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder).await?;
    sync_name(folder).await
}

async fn sync_name(folder: &Path) -> io::Result<()> {
    match folder.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => fs::sync_dir(parent).await,
        _ => Ok(()),
    }
}

/// Checks the topic id in `partition.metadata`, and writes the file if it is missing or corrupt.
async fn check_topic(folder: &Path, key: PartitionKey) -> Result<(), LogError> {
    let failed = |error: io::Error| LogError::at_opening(folder, &error);
    let path = folder.join(PARTITION_FILE);
    match read_or_warn(&path, decode_topic_id).await.map_err(failed)? {
        Some(found) if found != key.topic_id => {
            Err(LogError::OtherTopic { folder: folder.to_owned(), found, wanted: key.topic_id })
        }
        Some(_) => Ok(()),
        None => fs::replace_file(&path, encode_topic_id(key.topic_id)).await.map_err(failed),
    }
}

/// Lists segments and snapshots, and removes temporary files and orphaned indexes left by a crash.
async fn look_around(folder: &Path) -> io::Result<Found> {
    let mut found = Found { segments: Vec::new(), snapshots: Vec::new(), expects_older: false };
    let mut indexes = Vec::new();
    for entry in fs::list_dir(folder).await? {
        let name = entry.name.as_str();
        match FileKind::parse(name) {
            Some((base, FileKind::Log)) => found.segments.push((base, entry.len)),
            Some((offset, FileKind::Snapshot)) => found.snapshots.push(offset),
            Some((base, _)) => indexes.push((base, entry.name)),
            None if name == OLDER_FILE => found.expects_older = true,
            None if [fs::NEW_ENDING, ".deleted", ".cleaned", ".swap"].iter().any(|ending| name.ends_with(ending)) => {
                remove_if_there(&folder.join(name)).await?;
            }
            None => {}
        }
    }
    found.segments.sort_unstable();
    found.snapshots.sort_unstable();
    for (base, name) in indexes {
        if found.segments.binary_search_by_key(&base, |(base, _)| *base).is_err() {
            remove_if_there(&folder.join(name)).await?;
        }
    }
    Ok(found)
}

impl Recovery<'_> {
    async fn run(self) -> Result<State, LogError> {
        let failed = |error: io::Error| LogError::at_opening(self.folder, &error);
        let verified = match self.found.segments.is_empty() {
            true => None,
            false => Some(self.verify().await.map_err(failed)?),
        };
        if let Some(what) = self.loss(verified.as_ref()).await.map_err(failed)? {
            return Err(LogError::Lost { folder: self.folder.to_owned(), what });
        }
        let folder = self.folder;
        self.take_up(verified).await.map_err(|error| LogError::at_opening(folder, &error))
    }

    /// Describes data loss that the last shutdown cannot explain, or returns `None` if there is no evidence of any
    /// (R3). A process crash interrupts at most one write, which covers one tail chunk.
    async fn loss(&self, verified: Option<&Verified>) -> io::Result<Option<String>> {
        if self.how.last_run == LastRun::Crashed || !self.how.is_counted_on {
            return Ok(None);
        }
        let closed = self.how.last_run == LastRun::Closed;
        let end = verified.map_or(self.how.log_start.unwrap_or(Offset::ZERO), |verified| verified.end);
        let known = self.how.high_watermark.max(self.how.recovery_point.filter(|_| closed));
        if let Some(known) = known.filter(|known| *known > end) {
            return Ok(Some(format!("log ends at offset {end}, but previously reached at least {known}")));
        }
        let Some(verified) = verified else { return Ok(None) };
        let kept = verified.first + verified.scanned.len();
        if let Some((base, _)) = self.found.segments[kept..].iter().find(|(_, len)| *len > 0) {
            return Ok(Some(format!("log ends at offset {end}, but a later segment exists at offset {base}")));
        }
        let last = verified.scanned.last().expect("at least one segment was scanned");
        if last.file_len <= last.end.in_file() {
            return Ok(None);
        }
        let head = last.file.read(last.end.in_file(), HEADER_LEN).await?;
        // An oversized batch has its own chunk and is written separately.
        let torn_batch = BatchHeader::parse(&head).map_or(0, |header| header.len.min(BATCH_BYTES_MAX));
        let in_flight_max = if closed { 0 } else { TAIL_CHUNK_BYTES_MAX.max(torn_batch) };
        // Use a `u64`, because the sum can exceed `Position::MAX`.
        let from = last.end.in_file() + u64::try_from(in_flight_max).expect("a batch is below 2 GiB");
        Ok(self.first_byte(last, from).await?.map(|position| {
            format!(
                "log ends at offset {end}, but data at byte {position} of segment {} is beyond any write in \
                     flight",
                last.base
            )
        }))
    }

    /// Returns the position of the first non-zero byte at or after `from`.
    async fn first_byte(&self, segment: &Scanned, from: u64) -> io::Result<Option<u64>> {
        let mut at = from;
        while at < segment.file_len {
            let len = usize::try_from(segment.file_len - at).map_or(SCAN_BYTES, |rest| rest.min(SCAN_BYTES));
            let bytes = segment.file.read(at, len).await?;
            if let Some(found) = bytes.iter().position(|byte| *byte != 0) {
                return Ok(Some(at + u64::try_from(found).expect("usize fits in u64")));
            }
            at += u64::try_from(len).expect("usize fits in u64");
        }
        Ok(None)
    }

    /// Builds the log state from the scan result and reconciles it with the checkpointed log start offset.
    async fn take_up(mut self, verified: Option<Verified>) -> io::Result<State> {
        let log_start = self.how.log_start;
        let Some(verified) = verified else { return self.begin_at(log_start.unwrap_or(Offset::ZERO)).await };
        if let Some(start) = log_start.filter(|start| verified.end < *start) {
            // Trust the checkpointed log start offset only if the recovery point confirms it. Otherwise one corrupt
            // number would discard valid records.
            if self.how.recovery_point.is_none_or(|point| point < start) {
                tracing::warn!(
                    dir = %self.folder.display(),
                    end = %verified.end,
                    %start,
                    file = LOG_START_FILE,
                    "checkpointed log start offset is beyond the log end offset; using the first segment instead"
                );
                self.how.log_start = None;
                return self.adopt(verified).await;
            }
            tracing::warn!(
                dir = %self.folder.display(),
                end = %verified.end,
                %start,
                "log end offset is below the log start offset; resetting to an empty log"
            );
            self.remove_all_but(start).await?;
            return self.begin_at(start).await;
        }
        self.adopt(verified).await
    }

    /// Creates an empty log at `start`. Unless `start` is 0, the segment file is created now, so that the offset is
    /// durable.
    async fn begin_at(&self, start: Offset) -> io::Result<State> {
        let mut segment = Segment::begin(start, wall_clock_ms());
        if start > Offset::ZERO {
            let file = self.open(start, Create::Yes).await?;
            file.truncate(0).await?;
            file.sync().await?;
            fs::sync_dir(self.folder).await?;
            segment.file = Some(file);
        }
        Ok(new_state(start, start, start, [segment].into(), Vec::new()))
    }

    async fn remove_all_but(&self, start: Offset) -> io::Result<()> {
        // Create the new segment before deleting the old ones, or a crash in between would lose the log start offset.
        self.open(start, Create::Yes).await?;
        fs::sync_dir(self.folder).await?;
        for (base, _) in self.found.segments.iter().rev().filter(|(base, _)| *base != start) {
            remove_segment(self.folder, *base).await?;
        }
        for offset in &self.found.snapshots {
            remove_if_there(&FileKind::Snapshot.path(self.folder, *offset)).await?;
        }
        remove_if_there(&self.folder.join(EPOCH_FILE)).await
    }

    async fn verify(&self) -> io::Result<Verified> {
        let epochs = read_or_warn(&self.folder.join(EPOCH_FILE), EpochCache::decode).await?;
        let mut depth = if epochs.is_some() { Depth::Resume } else { Depth::All };
        loop {
            let epochs = epochs.clone().filter(|_| depth < Depth::All).unwrap_or_default();
            match self.attempt(depth, epochs).await? {
                Some(verified) => return Ok(verified),
                None => {
                    depth = if depth == Depth::Resume { Depth::Segment } else { Depth::All };
                    tracing::warn!(
                        dir = %self.folder.display(),
                        ?depth,
                        "state files are inconsistent with the log; scanning more of it"
                    );
                }
            }
        }
    }

    /// Scans the log at the given depth. Returns `None` if the state files contradict the log.
    async fn attempt(&self, depth: Depth, epochs: EpochCache) -> io::Result<Option<Verified>> {
        let Begin { at: first, index } = self.begin(depth).await?;
        let resumed = index.last_entry().is_some();
        // A log under backfill cannot be replayed from its start, so its producer state must come from a snapshot.
        let is_whole = first == 0 && !resumed && !self.found.expects_older;
        let known = if is_whole { self.known_at_start().await? } else { self.snapshot_for(depth, first).await? };
        let mut scanner = Scanner::new(self.folder, epochs, known);
        let mut scanned: Vec<Scanned> = Vec::new();
        let mut index = Some(index);
        for (base, len) in &self.found.segments[first..] {
            // A gap between segments means lost data, so the segments after it are not part of a valid prefix.
            if scanned.last().is_some_and(|last| scanner.end().unwrap_or(last.base) != *base) {
                break;
            }
            if let Some(last) = scanned.last_mut() {
                last.snapshot_at_end = scanner.snapshot(*base);
            }
            let index = index.take().unwrap_or_else(|| SegmentIndex::new(*base));
            let doubt_if_empty = index.last_entry().is_some();
            let file = self.open(*base, Create::No).await?;
            let segment = scanner.segment(file, index, *len).await?;
            let doubtful = segment.stopped == Stopped::AgainstState || (doubt_if_empty && segment.batches == 0);
            if doubtful && depth < Depth::All {
                return Ok(None);
            }
            scanned.push(segment);
        }
        let last = scanned.last().expect("at least one segment was scanned");
        let end = scanner.end().unwrap_or(last.base).max(last.base);
        let producers = match scanner.producers(end) {
            Some(producers) => producers.clone(),
            None => self.replay(&scanned, scanner.begin().unwrap_or(end)..end).await?,
        };
        Ok(Some(Verified { first, scanned, end, epochs: scanner.into_epochs(end), producers }))
    }

    /// Chooses the segment and index entry at which the scan starts.
    async fn begin(&self, depth: Depth) -> io::Result<Begin> {
        let segments = &self.found.segments;
        let last = segments.len() - 1;
        let point = self.how.recovery_point;
        let at = match (depth, self.how.last_run, point) {
            (Depth::All, ..) | (_, LastRun::Killed | LastRun::Crashed, None) => 0,
            (_, LastRun::Closed, _) => last,
            // A recovery point at a segment's base offset may have been set while the previous segment was active. That
            // segment's data is then synced, but its padding may not have been trimmed durably.
            (_, LastRun::Killed | LastRun::Crashed, Some(point)) => {
                segments.partition_point(|(base, _)| *base < point).saturating_sub(1)
            }
        };
        let (base, len) = segments[at];
        let fresh = Begin { at, index: SegmentIndex::new(base) };
        let closed = self.how.last_run == LastRun::Closed;
        // Trust a recovery point inside a segment only if the snapshot that was written with it exists.
        let inside = point.filter(|point| *point > base && self.found.snapshots.binary_search(point).is_ok());
        let Some(end) = Position::from_len(len).filter(|_| depth == Depth::Resume && (closed || inside.is_some()))
        else {
            return Ok(fresh);
        };
        let Some(mut index) = read_index(self.folder, base, end).await? else { return Ok(fresh) };
        let known_end = match (closed, inside) {
            (true, _) | (_, None) => end.get(),
            (false, Some(point)) => index.position_before(point),
        };
        index.cut(index.entry_at_or_below(known_end).map_or(0, |(_, position)| position).saturating_add(1));
        Ok(Begin { at, index })
    }

    /// Loads the newest valid producer snapshot. After an unclean shutdown, snapshots above the recovery point are
    /// ignored.
    async fn snapshot_for(&self, depth: Depth, first: usize) -> io::Result<Known> {
        let base = self.found.segments[first].0;
        let newest = match (depth, self.how.last_run) {
            (Depth::All, _) => return Ok(Known::Nothing),
            (_, LastRun::Closed) => None,
            (_, LastRun::Killed | LastRun::Crashed) => {
                Some(self.how.recovery_point.map_or(base, |point| point.max(base)))
            }
        };
        for offset in self.found.snapshots.iter().rev().filter(|offset| newest.is_none_or(|newest| **offset <= newest))
        {
            if let Some(producers) = self.read_snapshot(*offset).await? {
                return Ok(Known::Snapshot(*offset, producers));
            }
        }
        Ok(Known::Nothing)
    }

    /// Returns the producer state at the first segment. If earlier records are in tiered storage, it comes from the
    /// snapshot at that offset.
    async fn known_at_start(&self) -> io::Result<Known> {
        let base = self.found.segments[0].0;
        let is_there = self.older == Older::InTier && self.found.snapshots.binary_search(&base).is_ok();
        let read = if is_there { self.read_snapshot(base).await? } else { None };
        Ok(read.map_or_else(|| Known::All(Producers::default()), |producers| Known::Snapshot(base, producers)))
    }

    async fn read_snapshot(&self, offset: Offset) -> io::Result<Option<Producers>> {
        read_or_warn(&FileKind::Snapshot.path(self.folder, offset), |bytes| snapshot::decode(bytes, offset)).await
    }

    /// Rebuilds the producer state up to `range.end`, starting from a snapshot at or below `range.start` or else from
    /// the first segment.
    async fn replay(&self, scanned: &[Scanned], range: Range<Offset>) -> io::Result<Producers> {
        let mut from = self.found.segments[0].0;
        let mut producers = Producers::default();
        for offset in self.found.snapshots.iter().rev().filter(|offset| **offset <= range.start) {
            if let Some(read) = self.read_snapshot(*offset).await? {
                (from, producers) = (*offset, read);
                break;
            }
        }
        for (at, (base, len)) in self.found.segments.iter().enumerate().filter(|(_, (base, _))| *base < range.end) {
            let next = self.found.segments.get(at + 1).map_or(range.end, |(next, _)| range.end.min(*next));
            if next <= from {
                continue;
            }
            let end = scanned.iter().find(|segment| segment.base == *base).map(|segment| segment.end);
            let end = end.or_else(|| Position::from_len(*len)).ok_or_else(|| too_long(*base, *len))?;
            let file = self.open(*base, Create::No).await?;
            replay_headers(&file, Position::ZERO..end, from.max(*base)..next, &mut producers).await?;
        }
        Ok(producers)
    }

    /// Repairs the files to match the scan result and builds the log state.
    async fn adopt(self, mut verified: Verified) -> io::Result<State> {
        let first = verified.first;
        let active = verified.scanned.pop().expect("at least one segment was scanned");
        let kept = first + verified.scanned.len() + 1;
        for (base, _) in self.found.segments[kept..].iter().rev() {
            tracing::warn!(dir = %self.folder.display(), %base, "deleting segment beyond the recovered log end offset");
            remove_segment(self.folder, *base).await?;
        }
        for offset in self.found.snapshots.iter().filter(|offset| **offset > verified.end) {
            tracing::warn!(
                dir = %self.folder.display(),
                %offset,
                "deleting producer snapshot beyond the recovered log end offset"
            );
            remove_if_there(&FileKind::Snapshot.path(self.folder, *offset)).await?;
        }
        if kept < self.found.segments.len() || self.found.snapshots.last().is_some_and(|offset| *offset > verified.end)
        {
            // Make the deletions durable, so that these files cannot reappear after new records are appended.
            fs::sync_dir(self.folder).await?;
        }
        if self.how.has_failed {
            self.write_again(verified.scanned.iter().chain([&active])).await?;
        }
        self.cut_to_length(&active).await?;
        for settled in &verified.scanned {
            self.cut_to_length(settled).await?;
            if self.how.last_run == LastRun::Closed {
                settled.file.sync().await?;
            }
            write_index(self.folder, settled.base, &settled.index).await?;
        }
        self.write_state_files(&verified, active.base).await?;
        let now_ms = wall_clock_ms();
        let mut segments: VecDeque<Segment> = VecDeque::new();
        for (base, len) in &self.found.segments[..first] {
            let end = Position::from_len(*len).ok_or_else(|| too_long(*base, *len))?;
            segments.push_back(Segment::found(*base, end, now_ms));
        }
        // Use the scanned lengths. The listed file sizes include block padding and can exceed the maximum segment size.
        segments.extend(verified.scanned.iter().map(|settled| Segment::found(settled.base, settled.end, now_ms)));
        let synced = match (self.how.last_run, verified.scanned.is_empty()) {
            (LastRun::Closed, _) => verified.end,
            (LastRun::Killed | LastRun::Crashed, false) => active.base,
            (LastRun::Killed | LastRun::Crashed, true) => self
                .how
                .recovery_point
                .map_or(segments.front().map_or(active.base, |s| s.base), |p| p.min(verified.end)),
        };
        self.finish(verified, active, segments, synced, now_ms).await
    }

    /// Writes the snapshots and epoch checkpoint that are needed before the recovery point can advance to the active
    /// segment.
    async fn write_state_files(&self, verified: &Verified, active: Offset) -> io::Result<()> {
        let ends = verified.scanned.iter().skip(1).map(|segment| segment.base).chain([active]);
        for (settled, end) in verified.scanned.iter().zip(ends) {
            if let Some(snapshot) = &settled.snapshot_at_end {
                fs::replace_file(&FileKind::Snapshot.path(self.folder, end), snapshot.clone()).await?;
            }
        }
        let epochs = verified.epochs.encode();
        let path = self.folder.join(EPOCH_FILE);
        match fs::read_file(&path).await {
            Ok(standing) if standing == epochs => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => fs::replace_file(&path, epochs).await,
        }
    }

    async fn finish(
        self,
        verified: Verified,
        active: Scanned,
        mut segments: VecDeque<Segment>,
        synced: Offset,
        now_ms: i64,
    ) -> io::Result<State> {
        let block = active.end.block();
        let partial = active.file.read(block.in_file(), active.end.since(block)).await?.to_vec();
        assert_eq!(partial.len(), active.end.in_block(), "the last block was readable during the scan");
        let first_timestamp_ms = first_timestamp(&active).await?;
        // Preserve the segment's age across restarts. Otherwise a broker that restarts often would never roll an idle
        // log.
        let begun_ms = first_timestamp_ms.map_or(now_ms, |first_ms| first_ms.min(now_ms));
        segments.push_back(Segment {
            end: active.end,
            stage: Stage::Active,
            max_timestamp: active.index.max_timestamp(),
            first_timestamp_ms,
            index: Some(active.index),
            file: Some(active.file),
            ..Segment::begin(active.base, begun_ms)
        });
        let first = segments.front().map_or(active.base, |segment| segment.base);
        let start = match self.older {
            Older::Gone => self.how.log_start.map_or(first, |start| start.max(first)),
            // Without a checkpoint, the start of the oldest cached leader epoch is the best estimate of the log start
            // offset.
            Older::InTier => {
                let oldest = verified.epochs.entries().first().map_or(first, |oldest| oldest.start.min(first));
                self.how.log_start.unwrap_or(oldest)
            }
        };
        let mut state = new_state(start, verified.end, synced, segments, partial);
        state.epochs = verified.epochs;
        state.epochs.cut_start(start.min(first));
        state.producers = verified.producers;
        state.producers.forget_below(start);
        tracing::debug!(topic = self.topic, partition = %self.key.partition, %start, end = %state.stored, "log opened");
        Ok(state)
    }

    /// Durably removes padding and corrupt data after the last valid batch.
    ///
    /// After a power loss, the last block may hold stale bytes beyond the end of the file. They could reappear after
    /// another power loss once the file has grown. Extending and then truncating the file zeroes them.
    async fn cut_to_length(&self, segment: &Scanned) -> io::Result<()> {
        let end = segment.end.in_file();
        if self.how.last_run == LastRun::Closed && !self.how.has_failed && segment.file_len == end {
            return Ok(());
        }
        let block_end = segment.end.block().in_file() + BLOCK_BYTES;
        if segment.file_len < block_end {
            segment.file.truncate(block_end).await?;
        }
        segment.file.truncate(end).await?;
        segment.file.sync().await
    }

    /// Rewrites all blocks after the recovery point.
    ///
    /// After a failed sync, data can remain readable from the page cache without being on disk, and a later sync does
    /// not report this. The directory entries are synced here, and the files when they are trimmed.
    async fn write_again(&self, segments: impl Iterator<Item = &Scanned>) -> io::Result<()> {
        let arena = Arena::new(SCAN_BYTES);
        let point = self.how.recovery_point.unwrap_or(Offset::ZERO);
        for segment in segments {
            let mut position = Position::new(segment.index.position_before(point)).block();
            tracing::warn!(
                dir = %self.folder.display(),
                base = %segment.base,
                from = position.get(),
                to = segment.end.get(),
                "rewriting segment data after a disk failure"
            );
            while position < segment.end {
                let len = segment.end.since(position).min(SCAN_BYTES);
                let bytes = segment.file.read(position.in_file(), len).await?;
                let whole = bytes.len().next_multiple_of(BLOCK);
                let mut chunk = arena.chunk(whole).map_err(io::Error::other)?;
                let written = chunk.append_parts(&[&bytes, &[0; BLOCK][..whole - bytes.len()]]);
                written.expect("chunk was allocated with this length");
                segment.file.write_range(chunk.blocks(0..whole), position.in_file()).await?;
                position = position.advance(len);
            }
        }
        fs::sync_dir(self.folder).await?;
        sync_name(self.folder).await
    }

    async fn open(&self, base: Offset, create: Create) -> io::Result<File> {
        let options = OpenOptions { create: create == Create::Yes, direct: true, write: true };
        File::open(&FileKind::Log.path(self.folder, base), options).await
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Create {
    Yes,
    No,
}

async fn first_timestamp(active: &Scanned) -> io::Result<Option<i64>> {
    if active.end == Position::ZERO {
        return Ok(None);
    }
    let head = active.file.read(0, HEADER_LEN).await?;
    let first = BatchHeader::parse(&head).ok();
    Ok(first.map(|batch| batch.max_timestamp_ms).filter(|timestamp_ms| *timestamp_ms >= 0))
}

fn too_long(base: Offset, len: u64) -> io::Error {
    io::Error::other(format!("segment {base} has {len} bytes, which exceeds the maximum segment size"))
}

fn new_state(start: Offset, end: Offset, synced: Offset, segments: VecDeque<Segment>, partial: Vec<u8>) -> State {
    let active = segments.back().expect("a log has an active segment");
    let stored_at = (active.base, active.end);
    State {
        start,
        recovery_point: synced.min(end),
        synced: synced.min(end),
        synced_at: now(),
        stored: end,
        told: end,
        appended: end,
        stored_at,
        segments,
        lacks_since_ms: None,
        tail: Tail::new(partial),
        epochs: EpochCache::default(),
        begun_epoch: None,
        producers: Producers::default(),
        producers_looked_at: end,
        open_settled: VecDeque::new(),
        cuts: 0,
        cutting: false,
        last_append: now(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;

    /// Sets up recovery after a process crash, with segments at these base offsets whose files exceed `Position::MAX`.
    fn killed(bases: &[i64]) -> Recovery<'static> {
        let segments = bases.iter().map(|base| (Offset::new(*base), Position::MAX.in_file() + 1)).collect();
        Recovery {
            folder: Path::new("/data"),
            topic: "orders",
            key: PartitionKey { topic_id: Uuid::ZERO, partition: PartitionIndex::new(0) },
            older: Older::Gone,
            how: Opening { last_run: LastRun::Killed, is_counted_on: true, ..Opening::default() },
            found: Found { segments, snapshots: Vec::new(), expects_older: false },
        }
    }

    /// Fakes a scan result in which the segments end at `ends` and the log ends at offset 1.
    async fn verified(recovery: &Recovery<'_>, ends: &[Position]) -> Verified {
        fs::create_dir_all(recovery.folder).await.unwrap();
        let mut scanned = Vec::new();
        for ((base, file_len), end) in recovery.found.segments.iter().zip(ends) {
            scanned.push(Scanned {
                base: *base,
                file: recovery.open(*base, Create::Yes).await.unwrap(),
                file_len: *file_len,
                end: *end,
                index: SegmentIndex::new(*base),
                batches: 1,
                stopped: Stopped::AtEnd,
                snapshot_at_end: None,
            });
        }
        let (epochs, producers) = (EpochCache::default(), Producers::default());
        Verified { first: 0, scanned, end: Offset::new(1), epochs, producers }
    }

    #[test]
    fn in_flight_write_may_extend_past_maximum_segment_size() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let lost = world.block_on(&machine, Duration::from_secs(60), async {
            let recovery = killed(&[0]);
            let verified = verified(&recovery, &[Position::new(Position::MAX.get() - 100)]).await;
            recovery.loss(Some(&verified)).await.unwrap()
        });
        assert_eq!(lost.unwrap(), None);
    }

    #[test]
    fn untrimmed_segment_file_may_exceed_maximum_segment_size() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let opened = world.block_on(&machine, Duration::from_secs(60), async {
            let recovery = killed(&[0, 1]);
            let verified = verified(&recovery, &[Position::new(100), Position::ZERO]).await;
            let state = recovery.adopt(verified).await.expect("recovery trims the file");
            state.segments.iter().map(|segment| segment.end).collect::<Vec<_>>()
        });
        assert_eq!(opened.unwrap(), [Position::new(100), Position::ZERO]);
    }
}
