//! Log recovery, which rebuilds a log's in-memory state from its partition directory.
//!
//! The journal has been replayed into the segments by then. Recovery lists the directory, chooses where to start
//! validating, scans from there (`scan`), truncates any invalid suffix, rebuilds the producer state, and loads the last
//! partial block.
//!
//! After a clean shutdown only the end of the log is scanned. After a crash everything after the recovery point is
//! validated. The log ends at the first torn or invalid batch, and later segments are deleted. Corrupt state files are
//! logged and rebuilt from the log.
//!
//! A clean shutdown, or a process crash without a reboot, can lose at most the write in flight. If more is missing, or
//! a complete batch is invalid, and the controller assumes that the replica is intact, recovery changes nothing and
//! returns `LogError::DataLoss`.
//!
//! The recovered log is a prefix of what was written, in whole batches with increasing offsets and epochs.

mod scan;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use sakia_io::{Arena, BLOCK, File, OpenOptions, fs, wall_clock_ms};
use sakia_protocol::batch::{BatchHeader, HEADER_LEN};
use sakia_protocol::epoch_cache::{EPOCH_FILE, EpochCache};
use sakia_protocol::ids::{Offset, TopicId, TopicIdPartition};
use usize_cast::FromUsize;

use crate::backfill::{BACKFILL_FILE, read_backfill_marker};
use crate::checkpoint::{LOG_START_FILE, PARTITION_FILE, decode_topic_id, encode_topic_id};
use crate::cleaner::CleanerState;
use crate::cleaner::checkpoint::{CLEANER_CHECKPOINT_FILE, read_first_dirty};
use crate::cleaner::swap::{complete_swap, parse_swap_name};
use crate::deletion::delete_files;
use crate::epochs::LeaderEpochs;
use crate::files::{
    create_dir_durably, decode_or_warn, read_if_exists, read_or_warn, remove_if_exists, sync_parent_dir,
};
use crate::index::SegmentIndex;
use crate::journal::RECORDS_LOST_FILE;
use crate::limits::{BATCH_BYTES_MAX, SCAN_BYTES, SMALL_SEGMENT_BYTES, TAIL_CHUNK_BYTES_MAX};
use crate::producers::aborted::read_or_remove;
use crate::producers::replay::Replay;
use crate::producers::{EXPIRATION_FILE, Expiration, ProducerState, ProducerStateManager, snapshot};
use crate::segment::{FileKind, Position, Segment};
use crate::segments::reset::{commit_reset, complete_reset, parse_reset_name};
use crate::segments::{Durability, LOG_START_OFFSET_FILE, LogStartFile, read_index, remove_segment, write_index};
use crate::txn_index::{TxnIndex, UNBOUNDED};
use crate::{DeletedRecords, LogError};
use scan::{ProducerReplay, ScanStop, ScannedSegment, Scanner, replay_batches};

const CREATE: OpenOptions = OpenOptions { create: true, direct: true, write: true };
const EXISTING: OpenOptions = OpenOptions { create: false, ..CREATE };

/// The suffixes of the files that an interrupted operation leaves behind.
const LEFTOVER_SUFFIXES: [&str; 4] = [fs::TEMP_FILE_SUFFIX, ".deleted", ".cleaned", ".swap"];

/// The smallest unit that a drive writes.
const SECTOR_BYTES: usize = 512;

const BLOCK_BYTES: u64 = 4096;
const _: () = assert!(sakia_io::BLOCK == 4096);

/// The state left by the previous process, which determines how a log is recovered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecoveryInfo {
    pub last_shutdown: ShutdownKind,
    /// The partition's entry in `recovery-point-offset-checkpoint`.
    pub recovery_point: Option<Offset>,
    /// The partition's entry in `log-start-offset-checkpoint`.
    pub log_start: Option<Offset>,
    /// The partition's entry in `replication-offset-checkpoint`. All records below it were written, so a shorter log
    /// has lost data.
    pub high_watermark: Option<Offset>,
    /// Whether a write or sync failed in the log directory. Data after the recovery point may then exist only in the
    /// page cache, so recovery rewrites it.
    pub has_failed: bool,
    /// Whether the controller assumes that this replica is intact. If so, a log that has lost data fails to open.
    pub is_assumed_intact: bool,
    /// Whether the caller has just read the log's topic id from the directory, so that recovery need not.
    pub is_topic_id_verified: bool,
}

/// How the previous process that used a log directory ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ShutdownKind {
    /// Every log was closed cleanly.
    Clean,
    /// The process died, but the kernel has not rebooted since, so every completed write is intact.
    Killed,
    /// The machine may have lost power. The log ends after its last valid batch.
    #[default]
    Crashed,
}

/// The plain data from which a log is opened, after recovery or on another shard. All batches are in the segment files.
pub(crate) struct LogState {
    pub(crate) log_start_offset: Offset,
    pub(crate) log_start_file: LogStartFile,
    pub(crate) log_end_offset: Offset,
    pub(crate) segments: Vec<Segment<()>>,
    /// The bytes of the active segment after its last block boundary.
    pub(crate) partial_block: Vec<u8>,
    pub(crate) durability: Durability,
    pub(crate) has_journal_entries: bool,
    /// Whether the file of the active segment is known to have neither padding nor an offset index.
    pub(crate) is_active_segment_untouched: bool,
    pub(crate) backfill_since_ms: Option<i64>,
    pub(crate) epochs: LeaderEpochs,
    pub(crate) producers: ProducerStateManager,
    pub(crate) cleaner: CleanerState,
}

impl LogState {
    fn new(offsets: Range<Offset>, segments: Vec<Segment<()>>, synced: Offset) -> Self {
        Self {
            log_start_offset: offsets.start,
            log_start_file: LogStartFile::default(),
            log_end_offset: offsets.end,
            segments,
            partial_block: Vec::new(),
            durability: Durability::below(synced.min(offsets.end)),
            has_journal_entries: false,
            is_active_segment_untouched: false,
            backfill_since_ms: None,
            epochs: LeaderEpochs::default(),
            producers: ProducerStateManager::new(ProducerState::default(), offsets.end),
            cleaner: CleanerState::new(Offset::ZERO),
        }
    }

    fn empty(start: Offset) -> Self {
        Self::new(start..start, vec![Segment::new(start, wall_clock_ms())], start)
    }
}

/// The segments and snapshots in a partition directory, sorted by offset.
#[derive(Default)]
struct DirListing {
    /// The base offset and file size of each segment.
    segments: Vec<(Offset, u64)>,
    /// The modification time (ms) of each segment, before recovery has repaired it.
    modified_ms: BTreeMap<Offset, i64>,
    snapshots: Vec<Offset>,
    /// The base offsets of the segments that have a transaction index.
    txn_indexes: Vec<Offset>,
    /// The base offset of the newest segment that has an offset index.
    newest_offset_index: Option<Offset>,
    /// The contents of the leader epoch checkpoint.
    epoch_file: Option<Vec<u8>>,
    has_cleaner_checkpoint: bool,
    expiration: Option<Expiration>,
    log_start_file: LogStartFile,
    is_backfilling: bool,
    /// Whether the replay of the journal was incomplete.
    may_have_lost_records: bool,
}

/// How much of the log is validated. If a state file contradicts the log, recovery retries at the next depth.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ScanDepth {
    /// Start at an entry of a trusted index.
    Resume,
    /// Start at the beginning of the segment that contains the recovery point.
    Segment,
    /// Start at the first segment.
    All,
}

/// The result of a scan that is consistent with the state files.
struct ScanResult {
    /// The position in the directory listing of the first segment in `scanned`.
    first: usize,
    scanned: Vec<ScannedSegment>,
    end: Offset,
    epochs: EpochCache,
    replay: Replay,
}

struct Recovery<'a> {
    dir: &'a Path,
    topic: &'a str,
    key: TopicIdPartition,
    deleted_records: DeletedRecords,
    info: RecoveryInfo,
    listing: DirListing,
}

/// Recovers the log in a partition directory, creating the directory if necessary.
pub(super) async fn recover(
    dir: &Path,
    topic: &str,
    key: TopicIdPartition,
    mut deleted_records: DeletedRecords,
    mut info: RecoveryInfo,
) -> Result<LogState, LogError> {
    let failed = |error: io::Error| LogError::from_open_error(dir, &error);
    if !info.is_topic_id_verified {
        claim_dir(dir, key.topic_id).await?;
    }

    let found = list_partition_dir(dir).await.map_err(failed)?;
    let mut backfill_since_ms = None;
    if found.is_backfilling {
        let (start, since_ms) = read_backfill_marker(dir).await.map_err(failed)?;
        info.log_start = info.log_start.max(Some(start));
        deleted_records = DeletedRecords::InTieredStorage;
        backfill_since_ms = Some(since_ms);
    }
    let has_cleaner_checkpoint = found.has_cleaner_checkpoint;
    let log_start_file = found.log_start_file.clone();
    let expiration = found.expiration;
    let recovery = Recovery { dir, topic, key, deleted_records, info, listing: found };
    let mut state = LogState { backfill_since_ms, log_start_file, ..recovery.run().await? };
    state.log_start_file.lower_to(dir, state.log_start_offset).await.map_err(failed)?;
    match expiration {
        Some(check) if check.recent > state.log_end_offset => Expiration::remove(dir).await.map_err(failed)?,
        Some(check) => {
            check.apply(&mut state.producers.state).await;
            state.producers.recorded_expiration = Some(check);
        }
        None => {}
    }
    if has_cleaner_checkpoint {
        state.cleaner = CleanerState::new(read_first_dirty(dir, state.log_end_offset).await.map_err(failed)?);
    }
    Ok(state)
}

/// Creates a partition directory and its topic id file if necessary. Fails if it belongs to another topic.
async fn claim_dir(dir: &Path, topic_id: TopicId) -> Result<(), LogError> {
    let failed = |error: io::Error| LogError::from_open_error(dir, &error);
    if !fs::exists(dir).await.map_err(failed)? {
        create_dir_durably(dir).await.map_err(failed)?;
    }
    let topic_file = dir.join(PARTITION_FILE);
    match read_or_warn(&topic_file, decode_topic_id).await.map_err(failed)? {
        Some(found) if found != topic_id => {
            Err(LogError::TopicIdMismatch { dir: dir.to_owned(), found, expected: topic_id })
        }
        Some(_) => Ok(()),
        None => fs::replace_file(&topic_file, encode_topic_id(topic_id)).await.map_err(failed),
    }
}

/// Lists segments and snapshots. After a crash, this completes a swap of the cleaner or a reset, and removes temporary
/// files and orphaned indexes.
async fn list_partition_dir(dir: &Path) -> io::Result<DirListing> {
    let mut found = DirListing::default();
    let mut leftovers = Vec::new();
    let mut indexes = Vec::new();
    let mut entries = fs::list_dir(dir).await?;
    while let Some(offsets) = entries.iter().find_map(|entry| parse_swap_name(&entry.name)) {
        tracing::info!(dir = %dir.display(), from = %offsets.start, to = %offsets.end, "completing a segment swap");
        complete_swap(dir, &offsets).await?;
        entries = fs::list_dir(dir).await?;
    }
    if let Some(at) = entries.iter().find_map(|entry| parse_reset_name(&entry.name)) {
        tracing::info!(dir = %dir.display(), %at, "completing a log reset");
        // The process may have been killed before the reset file was durable.
        fs::sync_dir(dir).await?;
        complete_reset(dir, at).await?;
        entries = fs::list_dir(dir).await?;
    }
    for entry in entries {
        let name = entry.name.as_str();
        match FileKind::parse(name) {
            Some((base, FileKind::Log)) => {
                found.segments.push((base, entry.len));
                found.modified_ms.insert(base, entry.modified_ms);
            }
            Some((offset, FileKind::Snapshot)) => found.snapshots.push(offset),
            Some((base, kind)) => {
                match kind {
                    FileKind::TransactionIndex => found.txn_indexes.push(base),
                    FileKind::OffsetIndex => found.newest_offset_index = found.newest_offset_index.max(Some(base)),
                    _ => {}
                }
                indexes.push((base, entry.name));
            }
            None if name == RECORDS_LOST_FILE => found.may_have_lost_records = true,
            None if name == CLEANER_CHECKPOINT_FILE => found.has_cleaner_checkpoint = true,
            None if name == EPOCH_FILE => found.epoch_file = read_if_exists(&dir.join(name)).await?,
            None if name == LOG_START_OFFSET_FILE => found.log_start_file = LogStartFile::read(dir).await?,
            None if name == EXPIRATION_FILE => found.expiration = Expiration::read(dir).await?,
            None if name == BACKFILL_FILE => found.is_backfilling = true,
            None if LEFTOVER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) => leftovers.push(dir.join(name)),
            None => {}
        }
    }
    found.segments.sort_unstable();
    found.snapshots.sort_unstable();
    found.txn_indexes.sort_unstable();
    for (base, name) in indexes {
        if found.segments.binary_search_by_key(&base, |(base, _)| *base).is_err() {
            leftovers.push(dir.join(name));
        }
    }
    delete_files(dir, &leftovers).await?;
    Ok(found)
}

impl Recovery<'_> {
    async fn run(self) -> Result<LogState, LogError> {
        let failed = |error: io::Error| LogError::from_open_error(self.dir, &error);
        let verified = if self.listing.segments.is_empty() { None } else { Some(self.verify().await.map_err(failed)?) };
        if let Some(reason) = self.detect_data_loss(verified.as_ref()).await.map_err(failed)? {
            return Err(LogError::DataLoss { dir: self.dir.to_owned(), reason });
        }
        if self.listing.may_have_lost_records {
            remove_if_exists(&self.dir.join(RECORDS_LOST_FILE)).await.map_err(failed)?;
        }
        self.build_state(verified).await.map_err(failed)
    }

    /// Describes data loss that the last shutdown cannot explain, or returns `None` if there is no evidence of any
    /// (R3). A process crash interrupts at most one write, which covers one tail chunk.
    async fn detect_data_loss(&self, verified: Option<&ScanResult>) -> io::Result<Option<String>> {
        if self.listing.may_have_lost_records && self.info.is_assumed_intact {
            return Ok(Some("the journal could not be replayed completely".to_owned()));
        }
        if self.info.last_shutdown == ShutdownKind::Crashed || !self.info.is_assumed_intact {
            return Ok(None);
        }
        let closed = self.info.last_shutdown == ShutdownKind::Clean;
        let end = verified.map_or(self.info.log_start.unwrap_or(Offset::ZERO), |verified| verified.end);
        let known =
            if closed { self.info.high_watermark.max(self.info.recovery_point) } else { self.info.high_watermark };
        if let Some(known) = known.filter(|known| *known > end) {
            return Ok(Some(format!("log ends at offset {end}, but previously reached at least {known}")));
        }
        let Some(verified) = verified else { return Ok(None) };
        let retained = verified.first + verified.scanned.len();
        if let Some((base, _)) = self.listing.segments[retained..].iter().find(|(_, len)| *len > 0) {
            return Ok(Some(format!("log ends at offset {end}, but a later segment exists at offset {base}")));
        }
        let last = verified.scanned.last().expect("at least one segment was scanned");
        if last.file_len <= last.end.in_file() {
            return Ok(None);
        }
        let head = last.file.read(last.end.in_file(), HEADER_LEN).await?;
        // An oversized batch has its own chunk and is written separately.
        let torn_batch = BatchHeader::parse(&head).map_or(0, |header| header.len.min(BATCH_BYTES_MAX));
        if !closed && !may_be_torn(last, torn_batch.max(HEADER_LEN)).await? {
            return Ok(Some(format!("log ends at offset {end}, where a batch is complete but invalid")));
        }
        let in_flight_max = if closed { 0 } else { TAIL_CHUNK_BYTES_MAX.max(torn_batch) };
        // Use a `u64`, because the sum can exceed `Position::MAX`.
        let from = last.end.in_file() + u64::from_usize(in_flight_max);
        Ok(self.first_nonzero_byte(last, from).await?.map(|position| {
            format!(
                "log ends at offset {end}, but data at byte {position} of segment {} is beyond any write in \
                     flight",
                last.base
            )
        }))
    }

    /// Returns the position of the first non-zero byte at or after `from`.
    async fn first_nonzero_byte(&self, segment: &ScannedSegment, from: u64) -> io::Result<Option<u64>> {
        let mut at = from;
        while at < segment.file_len {
            let len = usize::try_from(segment.file_len - at).map_or(SCAN_BYTES, |rest| rest.min(SCAN_BYTES));
            let bytes = segment.file.read(at, len).await?;
            if let Some(found) = bytes.iter().position(|byte| *byte != 0) {
                return Ok(Some(at + u64::from_usize(found)));
            }
            at += u64::from_usize(len);
        }
        Ok(None)
    }

    /// Builds the log state from the scan result and reconciles it with the checkpointed log start offset.
    async fn build_state(mut self, verified: Option<ScanResult>) -> io::Result<LogState> {
        let log_start = self.info.log_start;
        let Some(verified) = verified else {
            let start = log_start.unwrap_or(Offset::ZERO);
            if self.listing.snapshots.is_empty() {
                return self.create_empty(start).await;
            }
            // The segments are lost, so their producer state must not apply to new records.
            return self.reset(start).await;
        };
        if let Some(start) = log_start.filter(|start| verified.end < *start) {
            // Trust the checkpointed log start offset only if the recovery point confirms it. Otherwise one corrupt
            // number would discard valid records. After a reset to a lower offset, both describe the previous log.
            if self.info.recovery_point.is_none_or(|point| point < start) || self.may_follow_reset(&verified) {
                tracing::warn!(
                    dir = %self.dir.display(),
                    end = %verified.end,
                    %start,
                    file = LOG_START_FILE,
                    "checkpointed log start offset is beyond the log end offset; ignoring it"
                );
                self.info.log_start = None;
                return self.apply_scan_result(verified).await;
            }
            tracing::warn!(
                dir = %self.dir.display(),
                end = %verified.end,
                %start,
                "log end offset is below the log start offset; resetting to an empty log"
            );
            return self.reset(start).await;
        }
        self.apply_scan_result(verified).await
    }

    /// Returns whether the previous process may have ended just after it reset the log. The only trace of a completed
    /// reset is its result, which is a single segment without records.
    fn may_follow_reset(&self, verified: &ScanResult) -> bool {
        let is_empty = matches!(self.listing.segments[..], [(base, _)] if base == verified.end);
        is_empty && self.info.last_shutdown != ShutdownKind::Clean
    }

    /// Creates an empty log at `start`. Unless `start` is 0, the segment file is created now, so that the offset is
    /// durable.
    async fn create_empty(&self, start: Offset) -> io::Result<LogState> {
        if start > Offset::ZERO {
            let file = self.open(start, CREATE).await?;
            file.truncate(0).await?;
            file.sync().await?;
            fs::sync_dir(self.dir).await?;
        }
        Ok(LogState::empty(start))
    }

    /// Replaces the segments and the state files with an empty log at `start`.
    async fn reset(&self, start: Offset) -> io::Result<LogState> {
        commit_reset(self.dir, start, &EpochCache::default(), None).await?;
        complete_reset(self.dir, start).await?;
        Ok(LogState::empty(start))
    }

    async fn verify(&self) -> io::Result<ScanResult> {
        let decode = |bytes| decode_or_warn(&self.dir.join(EPOCH_FILE), bytes, EpochCache::decode);
        let epochs = self.listing.epoch_file.as_deref().and_then(decode);
        let mut depth = if epochs.is_some() { ScanDepth::Resume } else { ScanDepth::All };
        loop {
            let epochs =
                if depth < ScanDepth::All { epochs.clone().unwrap_or_default() } else { EpochCache::default() };
            if let Some(verified) = self.try_scan(depth, epochs).await? {
                return Ok(verified);
            }
            depth = if depth == ScanDepth::Resume { ScanDepth::Segment } else { ScanDepth::All };
            tracing::warn!(
                dir = %self.dir.display(),
                ?depth,
                "state files are inconsistent with the log; scanning more of it"
            );
        }
    }

    /// Scans the log at the given depth. Returns `None` if the state files contradict the log.
    async fn try_scan(&self, depth: ScanDepth, epochs: EpochCache) -> io::Result<Option<ScanResult>> {
        let (first, index) = self.scan_start(depth).await?;
        let resumed = index.last_entry().is_some();
        // A log under backfill cannot be replayed from its start, so its producer state must come from a snapshot.
        let is_full_scan = first == 0 && !resumed && !self.listing.is_backfilling;
        let known =
            if is_full_scan { self.initial_producer_state().await? } else { self.snapshot_for(depth, first).await? };
        let mut scanner = Scanner::new(self.dir, epochs, known);
        let mut scanned: Vec<ScannedSegment> = Vec::new();
        let mut index = Some(index);
        for (base, len) in &self.listing.segments[first..] {
            // A gap between segments means lost data, so the segments after it are not part of a valid prefix.
            // The cleaner never removes the last batch of a segment.
            if scanned.last().is_some_and(|last| scanner.end.unwrap_or(last.base) != *base) {
                break;
            }
            if let Some(last) = scanned.last_mut() {
                last.last_read = None;
                last.snapshot_at_end = scanner.replay(*base).map(|replay| replay.producers.state.clone());
            }
            let index = index.take().unwrap_or_else(|| SegmentIndex::new(*base));
            let expects_batches = index.last_entry().is_some();
            let file = self.open(*base, EXISTING).await?;
            let segment = scanner.scan_segment(file, index, *len).await?;
            let is_inconsistent =
                segment.stopped == ScanStop::StateMismatch || (expects_batches && segment.batches == 0);
            if is_inconsistent && depth < ScanDepth::All {
                return Ok(None);
            }
            scanned.push(segment);
        }
        let last = scanned.last().expect("at least one segment was scanned");
        let end = scanner.end.unwrap_or(last.base).max(last.base);
        let replay = match scanner.replay(end) {
            Some(replay) => replay.clone(),
            None => self.replay(&scanned, scanner.begin.unwrap_or(end)..end).await?,
        };
        Ok(Some(ScanResult { first, scanned, end, epochs: scanner.into_epochs(end), replay }))
    }

    /// Chooses where the scan starts. Returns the position of a segment in the directory listing, and the trusted part
    /// of its index. The scan starts at the last entry of that part.
    async fn scan_start(&self, depth: ScanDepth) -> io::Result<(usize, SegmentIndex)> {
        let segments = &self.listing.segments;
        let last = segments.len() - 1;
        let point = self.info.recovery_point;
        let at = match (depth, self.info.last_shutdown, point) {
            (ScanDepth::All, ..) | (_, ShutdownKind::Killed | ShutdownKind::Crashed, None) => 0,
            (_, ShutdownKind::Clean, _) => last,
            // A recovery point at a segment's base offset may have been set while the previous segment was active. That
            // segment's data is then synced, but its padding may not have been trimmed durably.
            (_, ShutdownKind::Killed | ShutdownKind::Crashed, Some(point)) => {
                segments.partition_point(|(base, _)| *base < point).saturating_sub(1)
            }
        };
        let (base, len) = segments[at];
        let fresh = (at, SegmentIndex::new(base));
        let closed = self.info.last_shutdown == ShutdownKind::Clean;
        // Trust a recovery point inside a segment only if the snapshot that was written with it exists.
        let inside = point.filter(|point| *point > base && self.listing.snapshots.binary_search(point).is_ok());
        let end = match Position::from_len(len) {
            Some(end) if depth == ScanDepth::Resume && (closed || inside.is_some()) => end,
            _ => return Ok(fresh),
        };
        // `Log::close_unsynced` leaves a small segment without an index, which is no reason for a warning.
        if len <= SMALL_SEGMENT_BYTES && self.listing.newest_offset_index < Some(base) {
            return Ok(fresh);
        }
        let Some(mut index) = read_index(self.dir, base, end).await? else { return Ok(fresh) };
        let known_end = match inside {
            Some(point) if !closed => index.position_before(point),
            _ => end.get(),
        };
        index.truncate(index.entry_at_or_below(known_end).map_or(0, |(_, position)| position).saturating_add(1));
        Ok((at, index))
    }

    /// Loads the newest valid producer snapshot. After an unclean shutdown, snapshots above the recovery point are
    /// ignored.
    async fn snapshot_for(&self, depth: ScanDepth, first: usize) -> io::Result<ProducerReplay> {
        let base = self.listing.segments[first].0;
        let newest = match (depth, self.info.last_shutdown) {
            (ScanDepth::All, _) => return Ok(ProducerReplay::Unavailable),
            (_, ShutdownKind::Clean) => UNBOUNDED,
            (_, ShutdownKind::Killed | ShutdownKind::Crashed) => self.info.recovery_point.unwrap_or(base).max(base),
        };
        let replay = Replay::from_snapshot(self.dir, &self.listing.snapshots, ..=newest).await?;
        Ok(replay.map_or(ProducerReplay::Unavailable, ProducerReplay::Snapshot))
    }

    /// Returns the producer state at the first segment. If earlier segments have been deleted, it comes from the
    /// snapshot at that offset.
    async fn initial_producer_state(&self) -> io::Result<ProducerReplay> {
        let base = self.listing.segments[0].0;
        if let Some(replay) = Replay::from_snapshot(self.dir, &self.listing.snapshots, base..=base).await? {
            return Ok(ProducerReplay::Snapshot(replay));
        }
        Ok(ProducerReplay::FromStart(Replay::from_start(base)))
    }

    /// Rebuilds the producer state up to `range.end`, starting from a snapshot at or below `range.start` or else from
    /// the first segment.
    async fn replay(&self, scanned: &[ScannedSegment], range: Range<Offset>) -> io::Result<Replay> {
        let snapshot = Replay::from_snapshot(self.dir, &self.listing.snapshots, ..=range.start).await?;
        let mut replay = snapshot.unwrap_or_else(|| Replay::from_start(self.listing.segments[0].0));
        let from = replay.from;
        for (at, (base, len)) in self.listing.segments.iter().enumerate().filter(|(_, (base, _))| *base < range.end) {
            let next = self.listing.segments.get(at + 1).map_or(range.end, |(next, _)| range.end.min(*next));
            if next <= from {
                continue;
            }
            let end = scanned.iter().find(|segment| segment.base == *base).map(|segment| segment.end);
            let end = end.or_else(|| Position::from_len(*len)).ok_or_else(|| too_long(*base, *len))?;
            let file = self.open(*base, EXISTING).await?;
            replay_batches(&file, Position::ZERO..end, from.max(*base)..next, &mut replay).await?;
        }
        Ok(replay)
    }

    /// Repairs the files to match the scan result and builds the log state.
    async fn apply_scan_result(self, mut verified: ScanResult) -> io::Result<LogState> {
        let first = verified.first;
        let active = verified.scanned.pop().expect("at least one segment was scanned");
        let retained = first + verified.scanned.len() + 1;
        for (base, _) in self.listing.segments[retained..].iter().rev() {
            tracing::warn!(dir = %self.dir.display(), %base, "deleting segment beyond the recovered log end offset");
            remove_segment(self.dir, *base).await?;
        }
        for offset in self.listing.snapshots.iter().filter(|offset| **offset > verified.end) {
            tracing::warn!(
                dir = %self.dir.display(),
                %offset,
                "deleting producer snapshot beyond the recovered log end offset"
            );
            remove_if_exists(&FileKind::Snapshot.path(self.dir, *offset)).await?;
        }
        // A process that is killed at the end of a reset has deleted the reset file, but has not synced the directory.
        if self.may_follow_reset(&verified)
            || retained < self.listing.segments.len()
            || self.listing.snapshots.last().is_some_and(|offset| *offset > verified.end)
        {
            // Make the deletions durable, so that these files cannot reappear after new records are appended.
            fs::sync_dir(self.dir).await?;
        }
        if self.info.has_failed {
            self.rewrite_unsynced(verified.scanned.iter().chain([&active])).await?;
        }
        self.trim_segment(&active).await?;
        for closed_segment in &verified.scanned {
            self.trim_segment(closed_segment).await?;
            if self.info.last_shutdown == ShutdownKind::Clean {
                closed_segment.file.sync().await?;
            }
            write_index(self.dir, &closed_segment.index).await?;
        }
        self.write_state_files(&verified, active.base).await?;
        let existing = |base, end| Segment::existing(base, end, self.listing.modified_ms[&base]);
        let mut segments = Vec::new();
        for (base, len) in &self.listing.segments[..first] {
            let end = Position::from_len(*len).ok_or_else(|| too_long(*base, *len))?;
            segments.push(existing(*base, end));
        }
        // Use the scanned lengths. The listed file sizes include block padding and can exceed the maximum segment size.
        segments.extend(verified.scanned.iter().map(|segment| existing(segment.base, segment.end)));
        let synced = if self.info.last_shutdown == ShutdownKind::Clean {
            verified.end
        } else if verified.scanned.is_empty() {
            self.info.recovery_point.map_or(self.listing.segments[0].0, |point| point.min(verified.end))
        } else {
            active.base
        };

        let block = active.end.block();
        let partial = active.read(block, active.end.since(block)).await?.to_vec();
        assert_eq!(partial.len(), active.end.in_block(), "the last block was readable during the scan");
        let mut first_timestamp_ms = None;
        if active.end > Position::ZERO {
            let head = active.read(Position::ZERO, HEADER_LEN).await?;
            first_timestamp_ms =
                BatchHeader::parse(&head).ok().map(|batch| batch.max_timestamp_ms).filter(|ms| *ms >= 0);
        }
        // Preserve the segment's age across restarts. Otherwise a broker that restarts often would never roll an idle
        // log.
        let now_ms = wall_clock_ms();
        let modified_ms = if active.end == Position::ZERO { now_ms } else { self.listing.modified_ms[&active.base] };
        let created_ms = first_timestamp_ms.unwrap_or(modified_ms).min(now_ms);
        segments.push(Segment {
            end: active.end,
            max_timestamp: active.index.max_timestamp(),
            first_timestamp_ms,
            modified_ms,
            index: Some(active.index),
            txn_index: self.txn_index(&verified.replay, active.base..verified.end).await?,
            ..Segment::new(active.base, created_ms)
        });
        let first = segments[0].base;
        let end = verified.end;
        let recorded = self.info.log_start.max(self.listing.log_start_file.offset_within(end));
        let start = match self.deleted_records {
            DeletedRecords::Discarded => recorded.map_or(first, |start| start.max(first)),
            // The segments do not show that tiered records were deleted. An estimate that is too high would make this
            // replica delete them once it leads.
            DeletedRecords::InTieredStorage => recorded.unwrap_or(Offset::ZERO),
        };
        let mut state = LogState::new(start..end, segments, synced);
        state.partial_block = partial;
        state.is_active_segment_untouched = self.listing.newest_offset_index < Some(active.base);
        state.epochs.cache = verified.epochs;
        state.epochs.cache.truncate_from_start(start.min(first));
        state.producers = verified.replay.producers;
        state.producers.last_expiration_offset = end;
        tracing::debug!(topic = self.topic, partition = %self.key.partition, %start, %end, "log opened");
        Ok(state)
    }

    /// Returns the transaction index of the scanned segment with `offsets`.
    async fn txn_index(&self, replay: &Replay, offsets: Range<Offset>) -> io::Result<TxnIndex> {
        let has_file = self.listing.txn_indexes.binary_search(&offsets.start).is_ok();
        let file = if has_file { read_or_remove(self.dir, offsets.start).await? } else { None };
        Ok(replay.txn_index(offsets, file))
    }

    /// Writes the transaction indexes, snapshots and epoch checkpoint that are needed before the recovery point can
    /// advance to the active segment.
    async fn write_state_files(&self, verified: &ScanResult, active: Offset) -> io::Result<()> {
        let ends = verified.scanned.iter().skip(1).map(|segment| segment.base).chain([active]);
        for (closed_segment, end) in verified.scanned.iter().zip(ends) {
            let base = closed_segment.base;
            if let Some(contents) = self.txn_index(&verified.replay, base..end).await?.file_contents(base) {
                fs::replace_file(&FileKind::TransactionIndex.path(self.dir, base), contents).await?;
            }
            if let Some(producers) = closed_segment.snapshot_at_end.clone() {
                let snapshot = producers.walk(snapshot::encode).await;
                fs::replace_file(&FileKind::Snapshot.path(self.dir, end), snapshot).await?;
            }
        }
        let epochs = verified.epochs.encode();
        let path = self.dir.join(EPOCH_FILE);
        // After `Log::close_unsynced`, the file is missing the newest epochs of the active segment. Every later
        // recovery finds them again until that segment has an index, which is written together with the epochs.
        let is_active_rescanned = self.info.last_shutdown == ShutdownKind::Clean
            && verified.scanned.is_empty()
            && self.listing.newest_offset_index < Some(active);
        let is_prefix = |existing: &[u8]| {
            EpochCache::decode(existing).is_ok_and(|older| verified.epochs.entries().starts_with(older.entries()))
        };
        let is_sufficient = match &self.listing.epoch_file {
            Some(existing) => *existing == epochs || (is_active_rescanned && is_prefix(existing)),
            None => is_active_rescanned,
        };
        if is_sufficient { Ok(()) } else { fs::replace_file(&path, epochs).await }
    }

    /// Durably removes padding and corrupt data after the last valid batch.
    ///
    /// After a power loss, the last block may hold stale bytes beyond the end of the file. They could reappear after
    /// another power loss once the file has grown. Extending and then truncating the file zeroes them.
    async fn trim_segment(&self, segment: &ScannedSegment) -> io::Result<()> {
        let end = segment.end.in_file();
        if self.info.last_shutdown == ShutdownKind::Clean && !self.info.has_failed && segment.file_len == end {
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
    async fn rewrite_unsynced(&self, segments: impl Iterator<Item = &ScannedSegment>) -> io::Result<()> {
        let arena = Arena::new(SCAN_BYTES);
        let point = self.info.recovery_point.unwrap_or(Offset::ZERO);
        for segment in segments {
            let mut position = Position::new(segment.index.position_before(point)).block();
            tracing::warn!(
                dir = %self.dir.display(),
                base = %segment.base,
                from = position.get(),
                to = segment.end.get(),
                "rewriting segment data after a disk failure"
            );
            while position < segment.end {
                let len = segment.end.since(position).min(SCAN_BYTES);
                let bytes = segment.file.read(position.in_file(), len).await?;
                let aligned_len = bytes.len().next_multiple_of(BLOCK);
                let mut chunk = arena.chunk(aligned_len).map_err(io::Error::other)?;
                let written = chunk.append_parts(&[&bytes, &[0; BLOCK][..aligned_len - bytes.len()]]);
                written.expect("chunk was allocated with this length");
                segment.file.write_range(chunk.blocks(0..aligned_len), position.in_file()).await?;
                position = position.advance(len);
            }
        }
        fs::sync_dir(self.dir).await?;
        sync_parent_dir(self.dir).await
    }

    async fn open(&self, base: Offset, options: OpenOptions) -> io::Result<File> {
        File::open(&FileKind::Log.path(self.dir, base), options).await
    }
}

/// Returns whether an interrupted write explains why the `len` bytes after the valid batches of a segment are invalid.
/// Such a write leaves whole sectors unwritten, which are zero or beyond the end of the file.
async fn may_be_torn(segment: &ScannedSegment, len: usize) -> io::Result<bool> {
    // The padding of a write's last block can have a part of a batch that was appended during the write.
    if segment.file_len <= segment.end.block().in_file() + BLOCK_BYTES {
        return Ok(true);
    }
    let start = segment.end.in_file();
    let in_first_sector = SECTOR_BYTES - segment.end.since(segment.end.block()) % SECTOR_BYTES;
    let sectors_len = in_first_sector + len.saturating_sub(in_first_sector).next_multiple_of(SECTOR_BYTES);
    let bytes = segment.file.read(start, sectors_len).await?;
    let (first, rest) = bytes.split_at(in_first_sector.min(bytes.len()));
    let mut sectors = std::iter::once(first).chain(rest.chunks(SECTOR_BYTES));
    Ok(bytes.len() < len || sectors.any(|sector| sector.iter().all(|byte| *byte == 0)))
}

fn too_long(base: Offset, len: u64) -> io::Error {
    io::Error::other(format!("segment {base} has {len} bytes, which exceeds the maximum segment size"))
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
        let modified_ms = bases.iter().map(|base| (Offset::new(*base), 0)).collect();
        Recovery {
            dir: Path::new("/data"),
            topic: "orders",
            key: TopicIdPartition { topic_id: Uuid::ZERO, partition: PartitionIndex::new(0) },
            deleted_records: DeletedRecords::Discarded,
            info: RecoveryInfo {
                last_shutdown: ShutdownKind::Killed,
                is_assumed_intact: true,
                ..RecoveryInfo::default()
            },
            listing: DirListing { segments, modified_ms, ..DirListing::default() },
        }
    }

    /// Fakes a scan result in which the segments end at `ends` and the log ends at offset 1.
    async fn verified(recovery: &Recovery<'_>, ends: &[Position]) -> ScanResult {
        fs::create_dir_all(recovery.dir).await.unwrap();
        let mut scanned = Vec::new();
        for ((base, file_len), end) in recovery.listing.segments.iter().zip(ends) {
            scanned.push(ScannedSegment {
                base: *base,
                file: recovery.open(*base, CREATE).await.unwrap(),
                file_len: *file_len,
                end: *end,
                index: SegmentIndex::new(*base),
                batches: 1,
                stopped: ScanStop::AtEnd,
                snapshot_at_end: None,
                last_read: None,
            });
        }
        let epochs = EpochCache::default();
        let replay = Replay::from_start(Offset::ZERO);
        ScanResult { first: 0, scanned, end: Offset::new(1), epochs, replay }
    }

    #[test]
    fn in_flight_write_may_extend_past_maximum_segment_size() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let lost = world.block_on(&machine, Duration::from_secs(60), async {
            let recovery = killed(&[0]);
            let verified = verified(&recovery, &[Position::new(Position::MAX.get() - 100)]).await;
            recovery.detect_data_loss(Some(&verified)).await.unwrap()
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
            let state = recovery.apply_scan_result(verified).await.expect("recovery trims the file");
            state.segments.iter().map(|segment| segment.end).collect::<Vec<_>>()
        });
        assert_eq!(opened.unwrap(), [Position::new(100), Position::ZERO]);
    }
}
