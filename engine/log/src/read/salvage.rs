//! Salvages the valid batches of a corrupt segment, for readers that must continue, such as a loading group
//! coordinator.
//!
//! A normal read resumes only at the next index entry. Salvage instead searches byte by byte for the next valid batch.
//! Offsets must increase and stay within the segment's range, so record data that resembles a batch is not accepted.

use std::io;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use sakia_io::{BLOCK, File, OpenOptions};
use sakia_protocol::batch::{BatchHeader, HEADER_LEN, StoredBatch, scan};
use sakia_protocol::ids::Offset;

use crate::limits::{BATCH_BYTES_MAX, SCAN_BYTES};
use crate::segment::{FileKind, Position};
use crate::segments::SegmentStore;
use crate::{LogError, is_resource_exhausted};

/// Passes each valid batch from offset `from` to the end of its segment to the callback, and returns that end.
pub(crate) async fn salvage_batches(
    store: &SegmentStore,
    from: Offset,
    mut on_batch: impl FnMut(StoredBatch<'_>),
) -> Result<Offset, LogError> {
    let opening = store.open_lock.lock().await;
    store.health.check_open()?;
    let base = store.segments().containing(from).base;
    let mut at = store.segments().position_before(base, from);
    let limit = store.segments().end_in_file(base);
    let next = store.segments().offsets_of(base).end.min(store.segments().file_end().offset);
    let options = OpenOptions { direct: true, ..OpenOptions::default() };
    let Ok(file) = File::open(&store.path(FileKind::Log, base), options).await else {
        // The file cannot be opened, so there is nothing to salvage.
        return Ok(next);
    };
    drop(opening);
    let mut offsets = base..next;
    let mut len = SCAN_BYTES;
    while at < limit {
        let read_len = len.min(limit.since(at));
        let bytes =
            read_skipping_bad_blocks(&file, at, read_len).await.map_err(|error| store.read_error(base, &error))?;
        // After a short read, the file has no more data.
        let left = if bytes.len() < read_len { bytes.len() } else { limit.since(at) };
        let (done, next_batch_len) = salvage_buffer(&bytes, left, &mut offsets, |batch| {
            if batch.header.next_offset() > from {
                on_batch(batch);
            }
        });
        if done == 0 && next_batch_len.is_none() {
            break;
        }
        at = at.advance(done);
        len = next_batch_len.unwrap_or(SCAN_BYTES);
    }
    Ok(next)
}

/// Reads from a segment, substituting zeros for unreadable blocks.
async fn read_skipping_bad_blocks(file: &File, at: Position, len: usize) -> io::Result<Bytes> {
    match file.read(at.in_file(), len).await {
        Err(error) if !is_resource_exhausted(&error) => {}
        read => return read,
    }
    let mut bytes = BytesMut::with_capacity(len);
    while bytes.len() < len {
        let position = at.advance(bytes.len());
        let block_len = (BLOCK - position.in_block()).min(len - bytes.len());
        match file.read(position.in_file(), block_len).await {
            Ok(read) if read.is_empty() => break,
            Ok(read) => bytes.extend_from_slice(&read),
            Err(error) if is_resource_exhausted(&error) => return Err(error),
            Err(_) => bytes.resize(bytes.len() + block_len, 0),
        }
    }
    Ok(bytes.freeze())
}

/// Passes each valid batch in `bytes` to the callback. `left` is the distance from the start of `bytes` to the
/// segment's end.
///
/// Returns the number of bytes consumed and, if a possible batch there extends past the buffer, its length.
fn salvage_buffer(
    bytes: &[u8],
    left: usize,
    offsets: &mut Range<Offset>,
    mut on_batch: impl FnMut(StoredBatch<'_>),
) -> (usize, Option<usize>) {
    let mut at = 0;
    while let Some(rest) = bytes.get(at..).filter(|rest| rest.len() >= HEADER_LEN) {
        let belongs = |batch: &BatchHeader| {
            let fits = batch.len <= (left - at).min(BATCH_BYTES_MAX);
            fits && batch.base_offset >= offsets.start && batch.next_offset() <= offsets.end
        };
        let len = BatchHeader::parse(rest).ok().filter(belongs).map_or(0, |batch| batch.len);
        if len > rest.len() {
            return (at, Some(len));
        }
        match scan(&rest[..len]).next() {
            Some(batch) => {
                offsets.start = batch.header.next_offset();
                at += len;
                on_batch(batch);
            }
            None => at += 1,
        }
    }
    (at, None)
}
