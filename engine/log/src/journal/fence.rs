//! The fence, which keeps replay from restoring records that a log has discarded.
//!
//! Before a log changes bytes that a journal has recorded, it syncs its segments and writes a fence into its partition
//! directory. Replay ignores the log's entries in records below the fence. The fence is not a journal record, because a
//! power loss or corruption could remove that record and leave the older ones. It lists every journal of the log
//! directory, because the log may have moved between shards.
//! ```text
//! 0                           version
//! journal.00c0ffee00c0ffee    a journal to which the fence applies
//! 4500                        the sequence of its first record that may be replayed
//! ...                         two lines for each further journal
//! ```

use std::collections::BTreeSet;
use std::fmt::Write;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sakia_io::fs;
use sakia_protocol::ids::TopicIdPartition;

use super::format::JournalId;
use crate::files::read_if_exists;
use crate::limits::JOURNAL_CLOSED_LOGS_MAX;

pub(crate) const FENCE_FILE: &str = "journal-fence";

/// The sequence of a journal's next record. Only the journal's shard writes it, so it has its own cache line.
#[derive(Default)]
#[repr(align(64))]
pub(super) struct NextSequence(AtomicU64);

impl NextSequence {
    pub(super) fn get(&self) -> u64 {
        // The message that hands a log to another shard orders that shard's loads after the stores that matter.
        self.0.load(Ordering::Relaxed)
    }

    /// Advances the sequence and returns its previous value.
    pub(super) fn advance(&self) -> u64 {
        let sequence = self.get();
        self.0.store(sequence + 1, Ordering::Relaxed);
        sequence
    }
}

#[derive(Default)]
struct RegisteredJournals {
    journals: Vec<(JournalId, Arc<NextSequence>)>,
    /// The logs that have been closed on any shard, because a partition may return on another one. At its limit, the
    /// set is taken to hold every log.
    closed_logs: BTreeSet<TopicIdPartition>,
}

/// The journals of all shards in one log directory. Clones share the set.
#[derive(Clone, Default)]
pub struct JournalRegistry(Arc<Mutex<RegisteredJournals>>);

impl JournalRegistry {
    pub(super) fn register(&self, journal: JournalId) -> Arc<NextSequence> {
        let sequence = Arc::new(NextSequence::default());
        self.lock().journals.push((journal, sequence.clone()));
        sequence
    }

    /// Returns a fence that excludes all records so far, including those that are being written.
    pub(super) fn fence(&self) -> Fence {
        Fence(self.lock().journals.iter().map(|(journal, sequence)| (*journal, sequence.get())).collect())
    }

    pub(super) fn on_log_closed(&self, key: TopicIdPartition) {
        let closed_logs = &mut self.lock().closed_logs;
        if closed_logs.len() < JOURNAL_CLOSED_LOGS_MAX {
            closed_logs.insert(key);
        }
    }

    pub(super) fn may_have_entries_of(&self, key: TopicIdPartition) -> bool {
        let closed_logs = &self.lock().closed_logs;
        closed_logs.len() >= JOURNAL_CLOSED_LOGS_MAX || closed_logs.contains(&key)
    }

    fn lock(&self) -> MutexGuard<'_, RegisteredJournals> {
        // No caller code runs under this lock, so poisoning is ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// For each journal, the sequence of the first record that may be replayed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fence(Vec<(JournalId, u64)>);

impl Fence {
    /// Durably replaces the fence in a partition directory.
    pub(crate) async fn write(&self, dir: &Path) -> io::Result<()> {
        fs::replace_file(&dir.join(FENCE_FILE), self.encode()).await
    }

    /// Returns the sequence of the first record of `journal` that may be replayed into a partition directory, or `None`
    /// if the fence is corrupt.
    pub(super) async fn first_replayable(dir: &Path, journal: JournalId) -> io::Result<Option<u64>> {
        let Some(bytes) = read_if_exists(&dir.join(FENCE_FILE)).await? else { return Ok(Some(0)) };
        Ok(Self::decode(&bytes).map(|fence| fence.sequence_of(journal)))
    }

    fn sequence_of(&self, journal: JournalId) -> u64 {
        self.0.iter().find(|(fenced, _)| *fenced == journal).map_or(0, |(_, sequence)| *sequence)
    }

    fn encode(&self) -> Vec<u8> {
        let mut text = "0\n".to_owned();
        for (journal, sequence) in &self.0 {
            writeln!(text, "{}\n{sequence}", journal.dir_name()).expect("writing to a string cannot fail");
        }
        text.into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?.strip_prefix("0\n")?.strip_suffix('\n')?;
        let lines: Vec<&str> = text.split('\n').collect();
        let entry = |pair: &[&str]| Some((JournalId::from_dir_name(pair[0])?, pair.get(1)?.parse().ok()?));
        lines.chunks(2).map(entry).collect::<Option<_>>().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_round_trips_and_rejects_truncation() {
        let fence = Fence(vec![(JournalId(0x00c0_ffee_00c0_ffee), 4500)]);
        let text = fence.encode();
        assert_eq!(text, b"0\njournal.00c0ffee00c0ffee\n4500\n");
        assert_eq!(Fence::decode(&text), Some(fence));
        assert!((0..text.len()).all(|len| Fence::decode(&text[..len]).is_none()));
    }

    #[test]
    fn fence_covers_every_registered_journal() {
        let registry = JournalRegistry::default();
        let first = registry.register(JournalId(1));
        let _second = registry.register(JournalId(2));
        assert_eq!([first.advance(), first.advance()], [0, 1]);
        let text = registry.fence().encode();
        assert_eq!(text, b"0\njournal.0000000000000001\n2\njournal.0000000000000002\n0\n");
        let fence = Fence::decode(&text).unwrap();
        assert_eq!([1, 2, 3].map(|id| fence.sequence_of(JournalId(id))), [2, 0, 0]);
    }
}
