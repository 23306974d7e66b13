//! The files of a journal, and the decision when one may be overwritten.
//!
//! A file is *live* until the batches of all its records are in their segments. Files are then reused, oldest first, so
//! that a write normally lands on pages that are already cached and on disk space that is already allocated.

use std::collections::VecDeque;

use sakia_io::File;

use crate::limits::{JOURNAL_FILES_BEFORE_WRITE_BEHIND, JOURNAL_FILES_MAX};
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
}

#[derive(Default)]
pub(super) struct JournalFiles {
    /// Oldest first. Records are appended to the last one.
    live: VecDeque<LiveFile>,
    free: Vec<File>,
}

impl JournalFiles {
    /// Returns the number of files on disk.
    pub(super) fn count(&self) -> usize {
        self.live.len() + self.free.len()
    }

    /// Returns whether every file is live and no other may be created.
    pub(super) fn is_full(&self) -> bool {
        self.live.len() >= JOURNAL_FILES_MAX
    }

    /// Returns the file to which records are appended, or `None` before the first record.
    pub(super) fn current(&mut self) -> Option<&mut LiveFile> {
        self.live.back_mut()
    }

    /// Returns the sequence of the oldest record that is still needed.
    pub(super) fn first_live(&self) -> u64 {
        self.live.front().map_or(0, |oldest| oldest.first_sequence)
    }

    pub(super) fn take_free(&mut self) -> Option<File> {
        self.free.pop()
    }

    /// Makes `file` the current file.
    pub(super) fn begin(&mut self, file: File, first_sequence: u64) {
        self.live.push_back(LiveFile {
            file,
            first_sequence,
            end: 0,
            pins: Vec::new(),
            needs_sync: false,
            has_requested_writes: false,
        });
    }

    /// Frees the oldest files that no log needs any more. If many remain, the logs that pin the oldest ones are asked
    /// to write their segments, so that a file is free by the time it is needed.
    pub(super) fn reclaim(&mut self) {
        while self.live.len() > 1 {
            let pins = &mut self.live[0].pins;
            while pins.pop_if(|pin| pin.is_released()).is_some() {}
            if !pins.is_empty() {
                break;
            }
            self.free.extend(self.live.pop_front().map(|oldest| oldest.file));
        }
        let overdue = self.live.len().saturating_sub(JOURNAL_FILES_BEFORE_WRITE_BEHIND);
        for file in self.live.iter_mut().take(overdue) {
            if !std::mem::replace(&mut file.has_requested_writes, true) {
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
