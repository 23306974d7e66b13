//! Replays the journals of the previous process into the segment files, and then deletes them.
//!
//! Replay runs before any log is opened and only copies bytes to where they belong. Log recovery then validates the
//! segments as it would without a journal. In particular, if a record is torn or missing, each log ends before the
//! first of its batches that is neither in a segment nor in a valid record.
//!
//! An entry is skipped if its partition was deleted, if retention has deleted its segment, or if it is below the log's
//! fence. Replay is idempotent, so it can be interrupted.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sakia_io::{File, OpenOptions, TaskPriority, fs, now, try_join_bounded};
use sakia_protocol::ids::{Offset, TopicId};
use usize_cast::FromUsize;

use super::Fence;
use super::format::{JournalId, Record, VERSION, valid_records};
use crate::ShutdownKind;
use crate::limits::{JOURNAL_RECORD_BYTES, JOURNAL_REPLAY_CONCURRENCY};
use crate::log_dir::{PartitionDir, delete_journal_dir, is_unclaimed, list_dirs, partitions, read_topic_id};
use crate::segment::{FileKind, Position};
use crate::version_check::UnsupportedFile;

/// Marks a partition directory whose log may be missing written records. Recovery removes it once the controller no
/// longer assumes that the replica is intact (R3).
pub(crate) const RECORDS_LOST_FILE: &str = "journal-corrupt";

struct Extent {
    sequence: u64,
    position: Position,
    is_durable: bool,
    batches: Bytes,
}

/// The extents of one log by segment base offset, in the order in which they were committed.
type LogExtents = BTreeMap<Offset, Vec<Extent>>;

/// Replays and deletes all journals in a log directory.
///
/// # Errors
/// Returns an I/O error if the disk fails, or `InvalidData` if a record was written by a later version.
pub(crate) async fn replay(log_dir: &Path, last_shutdown: ShutdownKind) -> io::Result<()> {
    let names = fs::list_dir(log_dir).await?;
    for journal in names.iter().filter(|entry| entry.is_dir).filter_map(|entry| JournalId::from_dir_name(&entry.name)) {
        let dir = log_dir.join(journal.dir_name());
        let started = now();
        let (records, missing) = read_live_records(&dir, journal).await?;
        // After a power loss, records that were not synced are expected to be missing.
        if missing > 0 && last_shutdown == ShutdownKind::Killed {
            tracing::error!(
                journal = %dir.display(),
                missing_records = missing,
                "the journal is corrupt, so any log in this directory may have lost its newest records; the broker \
                 will leave the ISRs and fetch them from other replicas. Check the disk"
            );
            for partition in partitions(log_dir).await? {
                mark_records_lost(&log_dir.join(partition.name())).await?;
            }
        }
        let logs = group_by_log(&records)?;
        let partitions = logs.len();
        replay_logs(log_dir, journal, logs).await?;
        delete_journal_dir(log_dir, &journal.dir_name()).await?;
        let records = records.len();
        let elapsed = now() - started;
        tracing::info!(journal = %dir.display(), records, partitions, ?elapsed, "replayed the journal");
    }
    Ok(())
}

/// Checks that no live record of a journal in `log_dir` has a later version. I/O errors are left to [`replay`].
pub(crate) async fn check_versions(log_dir: &Path) -> Result<(), UnsupportedFile> {
    for journal in list_dirs(log_dir, JournalId::from_dir_name).await.unwrap_or_default() {
        let path = log_dir.join(journal.dir_name());
        let (records, _) = read_live_records(&path, journal).await.unwrap_or_default();
        if let Some(record) = records.iter().find(|record| record.version > VERSION) {
            return Err(UnsupportedFile { path, version: record.version.into(), supported: VERSION.into() });
        }
    }
    Ok(())
}

/// Returns the valid live records in sequence order, and the number of live records that are missing before the last
/// valid one. A torn final record does not count, because it was never acknowledged.
async fn read_live_records(dir: &Path, journal: JournalId) -> io::Result<(Vec<Record>, u64)> {
    let mut records = Vec::new();
    for file in fs::list_dir(dir).await?.iter().filter(|entry| !entry.is_dir) {
        records.extend(valid_records(&fs::read_file(&dir.join(&file.name)).await?.into(), journal));
    }
    records.sort_by_key(|record| record.header.sequence);
    records.dedup_by_key(|record| record.header.sequence);
    let Some(newest) = records.last().map(|record| record.header) else { return Ok((records, 0)) };
    records.retain(|record| record.header.sequence >= newest.first_live);
    let live = newest.sequence.checked_sub(newest.first_live).map_or(0, |older| older.saturating_add(1));
    let missing = live - u64::from_usize(records.len());
    Ok((records, missing))
}

fn group_by_log(records: &[Record]) -> io::Result<BTreeMap<(PartitionDir, TopicId), LogExtents>> {
    let mut logs: BTreeMap<_, LogExtents> = BTreeMap::new();
    for record in records {
        for entry in record.entries().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))? {
            logs.entry((entry.key, entry.topic)).or_default().entry(entry.segment).or_default().push(Extent {
                sequence: record.header.sequence,
                position: entry.position,
                is_durable: entry.is_durable,
                batches: record.body.slice_ref(entry.batches),
            });
        }
    }
    let named = logs.into_iter().map(|((key, topic), extents)| {
        ((PartitionDir { topic: topic.to_owned(), partition: key.partition }, key.topic_id), extents)
    });
    Ok(named.collect())
}

async fn replay_logs(
    log_dir: &Path,
    journal: JournalId,
    logs: BTreeMap<(PartitionDir, TopicId), LogExtents>,
) -> io::Result<()> {
    let replays = logs
        .into_iter()
        .map(|((partition, topic_id), extents)| replay_log(log_dir.join(partition.name()), topic_id, journal, extents));
    try_join_bounded(TaskPriority::Foreground, JOURNAL_REPLAY_CONCURRENCY, replays).await
}

async fn replay_log(dir: PathBuf, topic_id: TopicId, journal: JournalId, mut segments: LogExtents) -> io::Result<()> {
    let listing = match fs::list_dir(&dir).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        listing => listing?,
    };
    let files = listing.iter().filter_map(|entry| FileKind::parse(&entry.name));
    let first_segment = files.filter(|(_, kind)| *kind == FileKind::Log).map(|(base, _)| base).min();
    match read_topic_id(&dir).await? {
        Some(found) if found == topic_id => {}
        // The topic was deleted, and another one has its name.
        Some(_) => return Ok(()),
        // The directory holds no log, so the entries are obsolete. If its log was lost, the inventory reports that.
        None if is_unclaimed(&dir).await? => return Ok(()),
        None => return skip_unidentified(&dir).await,
    }
    let Some(first_replayable) = Fence::first_replayable(&dir, journal).await? else {
        return skip_unidentified(&dir).await;
    };
    segments.retain(|base, extents| {
        extents.retain(|extent| extent.sequence >= first_replayable);
        let is_deleted = first_segment.is_some_and(|first| *base < first);
        !extents.is_empty() && !is_deleted
    });
    // A log that starts above offset 0 always has a segment file. Without one, the entries would follow lost records.
    if first_segment.is_none() && !segments.contains_key(&Offset::ZERO) {
        return Ok(());
    }
    // Records that were durable in the journal must be durable in the segments before the journal is deleted.
    let is_durable = segments.values().flatten().any(|extent| extent.is_durable);
    for (base, extents) in &segments {
        let options = OpenOptions { create: true, direct: false, write: true };
        let file = File::open(&FileKind::Log.path(&dir, *base), options).await?;
        write_extents(&file, extents).await?;
        if is_durable {
            file.sync().await?;
        }
    }
    if is_durable { fs::sync_dir(&dir).await } else { Ok(()) }
}

/// Writes extents to a segment, merging adjacent ones. The writes go through the page cache because they are not
/// aligned. The direct reads of log recovery flush them.
async fn write_extents(file: &File, extents: &[Extent]) -> io::Result<()> {
    let mut extents = extents.iter().peekable();
    while let Some(first) = extents.next() {
        let mut bytes = first.batches.to_vec();
        while bytes.len() < JOURNAL_RECORD_BYTES
            && let Some(next) = extents.next_if(|next| next.position == first.position.advance(bytes.len()))
        {
            bytes.extend_from_slice(&next.batches);
        }
        file.write_buffered(bytes.into(), first.position.in_file()).await?;
    }
    Ok(())
}

/// Leaves a directory alone because it is unknown whether the entries belong to its log.
async fn skip_unidentified(dir: &Path) -> io::Result<()> {
    tracing::warn!(
        dir = %dir.display(),
        "cannot replay the journal into a partition whose partition.metadata or journal-fence file is unreadable; the \
         log may be missing its newest records"
    );
    mark_records_lost(dir).await
}

async fn mark_records_lost(dir: &Path) -> io::Result<()> {
    let text = "The journal could not be replayed completely, so this log may be missing its newest records.\n";
    fs::replace_file(&dir.join(RECORDS_LOST_FILE), text.into()).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;

    use super::super::format::{RecordBuilder, RecordHeader};
    use super::*;

    #[test]
    fn missing_records_are_counted_for_any_sequence_numbers() {
        let world = World::new(1);
        let test = async {
            let dir = Path::new("/journal");
            let journal = JournalId(1);
            fs::create_dir_all(dir).await.unwrap();
            for (first_live, sequence, expected) in [(3, 3, 0), (3, 5, 2), (5, 3, 0), (0, u64::MAX, u64::MAX - 1)] {
                let (record, _) = RecordBuilder::default().finish(RecordHeader { journal, sequence, first_live }, 0);
                fs::replace_file(&dir.join("0"), record.to_vec()).await.unwrap();
                assert_eq!(read_live_records(dir, journal).await.unwrap().1, expected, "{first_live}..={sequence}");
            }
        };
        world.block_on(&world.machine("broker"), Duration::from_secs(60), test).unwrap();
    }
}
