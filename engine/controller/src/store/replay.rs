//! Rebuilds the state of the metadata log from its segments.
//!
//! Only unacknowledged writes at the end of the last segment can be torn, so replay stops at the first invalid record
//! there. An invalid record is corruption if it is in an earlier segment or if a later write mark shows that it had
//! been synced. The node must not start in that case, because a vote or an acknowledged entry may be lost.
//!
//! Corruption of the very last write cannot be distinguished from a torn write. This module performs no I/O.

use std::collections::BTreeMap;

use sakia_protocol::binary::DecodeError;

use super::record::{FRAME_HEAD, Frame, Record, WriteMark, decode_record, frame_at, mark_at};
use crate::raft_types::{Entry, LogId, Vote};

/// The block size in bytes. Every write starts on a block boundary.
pub(crate) const BLOCK: usize = sakia_io::BLOCK;

/// The reason why the metadata log cannot be replayed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// A synced record is invalid, or the segments are inconsistent.
    #[error(
        "metadata log segment {segment:020}.log is corrupt at byte {position}: {reason}; the file was not \
             modified, replace it with an intact copy"
    )]
    Corrupt { segment: u64, position: usize, reason: &'static str },
    /// A record has a valid checksum but cannot be decoded, probably because a newer release wrote it.
    #[error("failed to decode metadata log segment {segment:020}.log at byte {position}: {source}")]
    Unreadable { segment: u64, position: usize, source: DecodeError },
    #[error("the metadata log belongs to node {found}, not to node {expected}")]
    OtherNode {
        /// The node ID in the segment header.
        found: u64,
        expected: u64,
    },
}

/// The state of the log other than its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct LogSummary {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
}

impl LogSummary {
    pub(crate) fn apply(&mut self, record: &Record) {
        match *record {
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Committed(id) => self.committed = Some(id),
            Record::Purge(id) => self.purged = self.purged.max(Some(id)),
            Record::Segment { .. } | Record::Entry(_) | Record::Truncate { .. } => {}
            Record::End | Record::Write(_) => {}
        }
    }

    /// Returns records that reproduce this state. Every segment starts with them, so that older segments can be
    /// deleted.
    pub(crate) fn records(&self) -> Vec<Record> {
        let vote = self.vote.map(Record::Vote);
        let purged = self.purged.map(Record::Purge);
        vote.into_iter().chain(purged).chain(self.committed.map(Record::Committed)).collect()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LogContents {
    /// The vote and the committed and purged log IDs.
    pub(crate) summary: LogSummary,
    /// The entries that have been neither purged nor truncated, by index.
    pub(crate) entries: BTreeMap<u64, Entry>,
}

impl LogContents {
    /// Applies one record. Returns an error description if it is inconsistent with the log.
    pub(crate) fn apply(&mut self, record: Record) -> Result<(), &'static str> {
        self.summary.apply(&record);
        match record {
            Record::Purge(id) => self.entries = self.entries.split_off(&(id.index + 1)),
            Record::Truncate { from } => drop(self.entries.split_off(&from)),
            Record::Entry(entry) => {
                let last = self.entries.last_key_value().map(|(index, _)| *index);
                if last.is_some_and(|last| entry.log_id.index != last + 1) {
                    return Err("entries are not consecutive");
                }
                self.entries.insert(entry.log_id.index, entry);
            }
            Record::Vote(_) | Record::Committed(_) => {}
            Record::Segment { .. } | Record::End | Record::Write(_) => {}
        }
        Ok(())
    }

    /// Returns the ID of the last entry, even if it has been purged.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).max(self.summary.purged)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplayedSegment {
    pub(crate) number: u64,
    pub(crate) highest: Option<u64>,
    /// The valid bytes of the last partial block, which must be preserved when the end record is written there.
    pub(crate) partial_block: Vec<u8>,
    /// The position at which that block starts.
    pub(crate) partial_block_start: usize,
    pub(crate) is_ended: bool,
    /// The size of the torn write, from the last valid record to the last non-zero byte.
    pub(crate) torn_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SegmentPosition {
    /// Other segments follow, so this one must be complete.
    Earlier,
    /// This is the last segment, so its final write may be torn.
    Last,
}

/// Replays one segment into `contents`.
///
/// Returns `None` if the last segment has no header record, which happens after a crash during its creation.
pub(crate) fn read_segment(
    contents: &mut LogContents,
    node: u64,
    number: u64,
    segment_position: SegmentPosition,
    bytes: &[u8],
) -> Result<Option<ReplayedSegment>, ReplayError> {
    let mut read = ReplayedSegment {
        number,
        highest: None,
        partial_block: Vec::new(),
        partial_block_start: 0,
        is_ended: false,
        torn_bytes: 0,
    };
    let mut end = 0;
    let mut position = 0;
    let mut is_first = true;
    let mut write_end = 0;
    while !read.is_ended {
        if BLOCK - position % BLOCK < FRAME_HEAD {
            position = position.next_multiple_of(BLOCK);
        }
        let start = position;
        let corrupt = |reason| ReplayError::Corrupt { segment: number, position: start, reason };
        let body = match frame_at(bytes, position) {
            Some((Frame::Padding, _)) if position % BLOCK != 0 && position >= write_end => {
                position = position.next_multiple_of(BLOCK);
                continue;
            }
            Some((Frame::Record(body), next)) => {
                position = next;
                body
            }
            _ if segment_position == SegmentPosition::Last && !was_synced(bytes, start) => break,
            _ => return Err(corrupt("a synced record is invalid")),
        };
        let unreadable = |source| ReplayError::Unreadable { segment: number, position: start, source };
        let record = decode_record(body).map_err(unreadable)?;
        match (&record, is_first) {
            (&Record::Segment { number: found, node: owner }, true) => {
                if owner != node {
                    return Err(ReplayError::OtherNode { found: owner, expected: node });
                }
                if found != number {
                    return Err(corrupt("the segment header does not match the file name"));
                }
            }
            (Record::Segment { .. }, false) | (_, true) => return Err(corrupt("missing or misplaced segment header")),
            (Record::Entry(entry), false) => read.highest = read.highest.max(Some(entry.log_id.index)),
            (Record::End, false) => read.is_ended = true,
            (&Record::Write(mark), false) => {
                write_end = end_of_write(mark, start).ok_or_else(|| corrupt("misplaced write mark"))?
            }
            _ => {}
        }
        is_first = false;
        contents.apply(record).map_err(corrupt)?;
        end = position;
    }
    read.partial_block_start = end - end % BLOCK;
    read.partial_block = bytes.get(read.partial_block_start..end).unwrap_or_default().to_vec();
    read.torn_bytes = if read.is_ended { 0 } else { bytes.get(end..).map_or(0, len_without_padding) };
    Ok((!is_first).then_some(read))
}

/// Returns the length of `bytes` without trailing zeros.
pub(crate) fn len_without_padding(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}

/// Returns whether a later write mark shows that `position` had been synced.
fn was_synced(bytes: &[u8], position: usize) -> bool {
    let blocks = ((position + 1).next_multiple_of(BLOCK)..bytes.len()).step_by(BLOCK);
    let covers_position = |synced| usize::try_from(synced).is_ok_and(|synced| synced > position);
    blocks.filter_map(|block| mark_at(bytes, block)).any(|mark| covers_position(mark.synced))
}

/// Returns the end position of the write whose mark is at `position`, or `None` if the mark is misplaced.
fn end_of_write(mark: WriteMark, position: usize) -> Option<usize> {
    let is_at_marked_position = usize::try_from(mark.position) == Ok(position) && position.is_multiple_of(BLOCK);
    if is_at_marked_position { position.checked_add(usize::try_from(mark.len).ok()?) } else { None }
}

/// Checks after replay that there is no gap between the purged entries and the first remaining entry.
pub(crate) fn check_contiguous(contents: &LogContents, first_segment: u64) -> Result<(), ReplayError> {
    let first_entry = contents.entries.first_key_value().map(|(index, _)| *index);
    let has_hole = match contents.summary.purged {
        Some(purged) => first_entry.is_some_and(|first| first > purged.index + 1),
        None => first_segment > 1,
    };
    if has_hole {
        let reason = "earlier entries are missing";
        return Err(ReplayError::Corrupt { segment: first_segment, position: 0, reason });
    }
    Ok(())
}
