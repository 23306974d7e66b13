//! The files of a journal, and the decision when one may be overwritten.
//!
//! A file is *live* until the batches of all its records are in their segments. Files are then reused, oldest first, so
//! that a write normally lands on pages that are already cached and on disk space that is already allocated.

use std::collections::VecDeque;

use sakia_io::File;

use crate::limits::{
    JOURNAL_FILE_BYTES_MIN, JOURNAL_FILES_BEFORE_WRITE_BEHIND, JOURNAL_FILES_MAX, TAIL_CHUNK_BYTES_MAX,
};
use crate::tail::JournalPin;

pub(super) struct LiveFile {
    pub(super) file: File,
    pub(super) first_sequence: u64,
    /// The position of the next record.
    pub(super) end: usize,
    /// One pin for each log that has entries in the file.
    pub(super) pins: Vec<JournalPin>,
    /// Whether durable entries have been written since the last sync began.
    pub(super) needs_sync: bool,
    has_requested_writes: bool,
    is_stale: bool,
}

impl LiveFile {
    /// Returns whether the next record belongs in another file.
    ///
    /// A file with few logs ends before `file_bytes_max`. A longer one would not make the segment writes of busy
    /// logs larger, but would leave more dirty pages, which the kernel writes back in one burst.
    pub(super) fn is_full(&self, file_bytes_max: usize) -> bool {
        self.end >= self.whole_chunks_bytes().max(JOURNAL_FILE_BYTES_MIN).min(file_bytes_max)
    }

    /// Returns the size of one largest chunk for each log that pins the file.
    fn whole_chunks_bytes(&self) -> usize {
        self.pins.len() * TAIL_CHUNK_BYTES_MAX
    }
}

pub(super) struct FreeFile {
    pub(super) file: File,
    /// Whether the file has batches that a purge has yet to remove. Overwriting it may leave some of them.
    pub(super) is_stale: bool,
}

#[derive(Default)]
pub(super) struct JournalFiles {
    /// Oldest first. Records are appended to the last one.
    live: VecDeque<LiveFile>,
    free: Vec<FreeFile>,
    /// The free file that is being truncated.
    purging: Option<File>,
}

impl JournalFiles {
    /// Returns the number of files on disk.
    pub(super) fn count(&self) -> usize {
        self.live.len() + self.free.len() + usize::from(self.purging.is_some())
    }

    /// Returns whether every file is live and no other may be created.
    pub(super) fn is_full(&self) -> bool {
        self.free.is_empty() && self.count() >= JOURNAL_FILES_MAX
    }

    /// Returns the file to which records are appended, or `None` before the first record.
    pub(super) fn current(&mut self) -> Option<&mut LiveFile> {
        self.live.back_mut()
    }

    /// Returns the sequence of the oldest record that is still needed.
    pub(super) fn first_live(&self) -> u64 {
        self.live.front().map_or(0, |oldest| oldest.first_sequence)
    }

    /// Returns the file that was freed last, but a stale one only if no other can be had.
    pub(super) fn take_free(&mut self) -> Option<FreeFile> {
        match self.free.iter().rposition(|free| !free.is_stale) {
            Some(position) => Some(self.free.remove(position)),
            None if self.count() < JOURNAL_FILES_MAX => None,
            None => self.free.pop(),
        }
    }

    /// Begins a purge of all files.
    pub(super) fn mark_stale(&mut self) {
        self.free.iter_mut().for_each(|free| free.is_stale = true);
        self.live.iter_mut().for_each(|live| live.is_stale = true);
    }

    pub(super) fn has_stale(&self) -> bool {
        self.live.iter().any(|live| live.is_stale) || self.free.iter().any(|free| free.is_stale)
    }

    pub(super) fn is_current_stale(&self) -> bool {
        self.live.back().is_some_and(|current| current.is_stale)
    }

    /// Returns a free file to truncate, which is not reused until [`Self::end_purge`].
    pub(super) fn begin_purge(&mut self) -> Option<File> {
        let position = self.free.iter().position(|free| free.is_stale)?;
        self.purging = Some(self.free.remove(position).file);
        self.purging.clone()
    }

    pub(super) fn end_purge(&mut self, is_stale: bool) {
        self.free.extend(self.purging.take().map(|file| FreeFile { file, is_stale }));
    }

    /// Makes `file` the current file.
    pub(super) fn begin(&mut self, FreeFile { file, is_stale }: FreeFile, first_sequence: u64) {
        self.live.push_back(LiveFile {
            file,
            first_sequence,
            end: 0,
            pins: Vec::new(),
            needs_sync: false,
            has_requested_writes: false,
            is_stale,
        });
    }

    /// Frees the oldest files that no log needs any more. If many remain, the logs that pin the oldest ones are asked
    /// to write their segments, so that a file is free by the time it is needed. So are those that pin a stale file.
    ///
    /// They are also asked once the later full files hold a whole chunk for each of them. Waiting longer would not make
    /// the writes of busy logs larger, and a single slow log would make the journal grow to its full size.
    pub(super) fn reclaim(&mut self) {
        while self.live.len() > 1 {
            let pins = &mut self.live[0].pins;
            while pins.pop_if(|pin| pin.is_released()).is_some() {}
            if !pins.is_empty() {
                break;
            }
            self.free.extend(self.live.pop_front().map(|LiveFile { file, is_stale, .. }| FreeFile { file, is_stale }));
        }
        let overdue = self.live.len().saturating_sub(JOURNAL_FILES_BEFORE_WRITE_BEHIND);
        // The pins of the current file are not final.
        let finished = self.live.len().saturating_sub(1);
        let mut later_bytes = 0;
        for (position, file) in self.live.iter_mut().enumerate().take(finished).rev() {
            let is_due = position < overdue || file.is_stale || later_bytes >= file.whole_chunks_bytes();
            later_bytes += file.end;
            if is_due && !std::mem::replace(&mut file.has_requested_writes, true) {
                file.pins.iter().for_each(JournalPin::request_release);
            }
        }
    }

    /// Returns the files that have unsynced durable entries. The caller must sync them.
    pub(super) fn take_unsynced(&mut self) -> Vec<File> {
        self.live
            .iter_mut()
            .filter_map(|live| std::mem::take(&mut live.needs_sync).then(|| live.file.clone()))
            .collect()
    }

    /// Returns whether any log still needs a record.
    pub(super) fn is_needed(&self) -> bool {
        self.live.iter().flat_map(|live| &live.pins).any(|pin| !pin.is_released())
    }
}
