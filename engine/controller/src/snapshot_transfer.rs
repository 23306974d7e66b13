//! Splits a snapshot into chunks for transfer to another controller, and reassembles them.
//!
//! Chunks must arrive in order and belong to the same leader and snapshot. Otherwise the transfer restarts. This module
//! performs no I/O.

use serde::{Deserialize, Serialize};

use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::raft_types::{Vote, byte_string};
use crate::snapshot::SnapshotMeta;

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    /// The byte offset of this chunk in the snapshot.
    pub(crate) position: usize,
    /// The size of the whole snapshot in bytes.
    pub(crate) len: usize,
    #[serde(with = "byte_string")]
    pub(crate) bytes: Vec<u8>,
}

impl SnapshotChunk {
    pub(crate) fn at(vote: Vote, meta: &SnapshotMeta, snapshot: &[u8], position: usize) -> Self {
        let rest = snapshot.get(position..).unwrap_or_default();
        let bytes = rest.get(..SNAPSHOT_CHUNK_BYTES).unwrap_or(rest).to_vec();
        Self { vote, meta: meta.clone(), position, len: snapshot.len(), bytes }
    }

    /// Returns the position of the next chunk, or `None` if this is the last one.
    pub(crate) fn next(&self) -> Option<usize> {
        let end = self.position + self.bytes.len();
        (end < self.len).then_some(end)
    }
}

/// A partially received snapshot. The metadata limits bound its size.
#[derive(Default)]
pub(crate) struct SnapshotAssembler {
    source: Option<(Vote, SnapshotMeta)>,
    bytes: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ChunkOutcome {
    Incomplete,
    Complete(Vec<u8>),
    /// The chunk does not follow the previous one, so the sender must restart the transfer.
    OutOfOrder,
}

impl SnapshotAssembler {
    pub(crate) fn add(&mut self, chunk: SnapshotChunk) -> ChunkOutcome {
        let next = chunk.next();
        let source = Some((chunk.vote, chunk.meta));
        if chunk.position == 0 {
            *self = Self { source, bytes: chunk.bytes };
        } else if self.source == source && self.bytes.len() == chunk.position {
            self.bytes.extend_from_slice(&chunk.bytes);
        } else {
            return ChunkOutcome::OutOfOrder;
        }
        match next {
            Some(_) => ChunkOutcome::Incomplete,
            None => ChunkOutcome::Complete(std::mem::take(self).bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunks(snapshot: &[u8], vote: Vote) -> Vec<SnapshotChunk> {
        let mut chunks = vec![SnapshotChunk::at(vote, &SnapshotMeta::default(), snapshot, 0)];
        while let Some(next) = chunks.last().and_then(SnapshotChunk::next) {
            chunks.push(SnapshotChunk::at(vote, &SnapshotMeta::default(), snapshot, next));
        }
        chunks
    }

    #[test]
    fn snapshot_is_reassembled_only_from_chunks_in_order() {
        let snapshot: Vec<u8> = (0..SNAPSHOT_CHUNK_BYTES * 2 + 5).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let vote = Vote::new(3, 1);
        let mut incoming = SnapshotAssembler::default();
        let outcomes: Vec<ChunkOutcome> =
            chunks(&snapshot, vote).into_iter().map(|chunk| incoming.add(chunk)).collect();
        assert_eq!(
            outcomes,
            [ChunkOutcome::Incomplete, ChunkOutcome::Incomplete, ChunkOutcome::Complete(snapshot.clone())]
        );
        let mut first = chunks(&snapshot, vote);
        let of_another = chunks(&snapshot, Vote::new(4, 2)).swap_remove(1);
        assert_eq!(incoming.add(first.swap_remove(0)), ChunkOutcome::Incomplete);
        assert_eq!(incoming.add(of_another), ChunkOutcome::OutOfOrder);
        assert_eq!(incoming.add(chunks(&snapshot, vote).swap_remove(2)), ChunkOutcome::OutOfOrder);
        assert_eq!(incoming.add(chunks(&[], vote).swap_remove(0)), ChunkOutcome::Complete(Vec::new()));
    }
}
