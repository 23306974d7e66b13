//! The part of a truncation that concerns the segment files.
//!
//! Segments are deleted newest first, so a crash leaves a prefix of the log and never a gap.

use std::rc::Rc;

use sakia_io::File;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::epoch_cache::EPOCH_FILE;
use sakia_protocol::ids::Offset;

use super::{LogPosition, SegmentStore, list_snapshots, remove_segment};
use crate::LogError;
use crate::deletion::delete_files;
use crate::index::SegmentIndex;
use crate::limits::SCAN_BYTES;
use crate::segment::{FileKind, Position, indexed};
use crate::walk::walk;

/// The end of a log after a truncation, and the index of the segment that is then the active one.
pub(crate) struct TruncationPoint {
    pub(crate) end: LogPosition,
    pub(crate) index: SegmentIndex,
}

impl SegmentStore {
    /// Finds the end of the last batch that ends at or below `to`. The log ends there even if `to` is in a gap, because
    /// recovery could not restore any other end.
    pub(crate) async fn find_truncation_point(self: &Rc<Self>, to: Offset) -> Result<TruncationPoint, LogError> {
        // Truncating to a segment's base offset removes that segment, so the previous one becomes active.
        let last_retained = to.previous().unwrap_or(Offset::ZERO);
        let segment = self.segments().containing(last_retained).base;
        // The segment has no file yet if none of its batches has been written.
        self.open_for_write(segment).await?;
        let file = self.open_for_read(segment).await?;
        let mut index = self.segments().index_of(segment).cloned().unwrap_or_else(|| SegmentIndex::new(segment));
        let limit = self.segments().end_in_file(segment);
        // Keep the index entry itself, because its batch ends below the truncation offset.
        index.truncate(index.position_before(last_retained).saturating_add(1));
        let mut at = index.last_entry().map_or(Position::ZERO, |(_, position)| Position::new(position));
        let mut offset = segment;
        let mut len = SCAN_BYTES;
        while at < limit {
            let bytes = self.read_bytes(&file, segment, at, len.min(limit.since(at))).await?;
            let mut batches = walk(&bytes);
            for batch in batches.by_ref() {
                let position = at.advance(batch.position);
                if batch.header.next_offset() > to {
                    return Ok(TruncationPoint { end: LogPosition { segment, position, offset }, index });
                }
                offset = batch.header.next_offset();
                index.add_if_absent(indexed(&batch.header, position));
            }
            if batches.position() == 0 {
                len = BatchHeader::parse(&bytes).map_or(0, |batch| batch.len);
                if len <= bytes.len() || len > limit.since(at) {
                    return Err(self.corruption_error(segment, at, "incomplete batch"));
                }
            }
            at = at.advance(batches.position());
        }
        Ok(TruncationPoint { end: LogPosition { segment, position: limit, offset }, index })
    }

    /// Reads the bytes between `end` and the block boundary before it.
    pub(crate) async fn read_partial_block(self: &Rc<Self>, end: LogPosition) -> Result<Vec<u8>, LogError> {
        let file = self.open_for_read(end.segment).await?;
        Ok(self.read_bytes(&file, end.segment, end.position.block(), end.position.in_block()).await?.to_vec())
    }

    /// Makes the files end at `end`. `removed` has the base offsets of the later segments, in ascending order.
    pub(crate) async fn truncate_files(
        self: &Rc<Self>,
        end: LogPosition,
        removed: &[Offset],
        epochs: Vec<u8>,
    ) -> Result<(), LogError> {
        self.remove_snapshots_from(end.offset.next()).await?;
        for base in removed.iter().rev() {
            self.offline_on_error(remove_segment(self.dir(), *base).await)?;
        }
        self.sync_dir().await?;
        self.truncate_file_durably(end).await?;
        self.replace_file(&self.dir().join(EPOCH_FILE), epochs).await
    }

    /// Makes the file of a segment end at `end`, and syncs it. A failure takes the log offline.
    pub(crate) async fn truncate_file_durably(self: &Rc<Self>, end: LogPosition) -> Result<(), LogError> {
        let file = self.truncate_file(end).await?;
        self.sync_file(&file, end.segment).await
    }

    /// Makes the file of a segment end at `end`, and returns it. A failure takes the log offline.
    pub(crate) async fn truncate_file(self: &Rc<Self>, end: LogPosition) -> Result<File, LogError> {
        let file = self.open_for_write(end.segment).await?;
        let truncated = file.truncate(end.position.in_file()).await;
        truncated.map_err(|error| self.health.fail("truncation", &self.path(FileKind::Log, end.segment), &error))?;
        Ok(file)
    }

    async fn remove_snapshots_from(&self, from: Offset) -> Result<(), LogError> {
        let mut snapshots = self.offline_on_error(list_snapshots(self.dir()).await)?;
        snapshots.retain(|offset| *offset >= from);
        let paths: Vec<_> = snapshots.into_iter().map(|offset| self.path(FileKind::Snapshot, offset)).collect();
        self.offline_on_error(delete_files(self.dir(), &paths).await)?;
        Ok(())
    }
}
