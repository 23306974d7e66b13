//! Splits a snapshot into chunks for transfer to another controller, and reassembles them.
//!
//! The receiver responds to each chunk with the position that it needs next, so a transfer resumes after a lost request
//! or response. It starts again for another leader or snapshot, and after a restart of the receiver. This module
//! performs no I/O.

use bytes::Bytes;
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
}

/// The response to a chunk. `T` is the whole snapshot within the receiver, and Raft's response to it on the wire.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChunkOutcome<T> {
    ContinueAt(usize),
    Complete(T),
}

/// The snapshot that is being received. The metadata limits bound its size.
#[derive(Default)]
pub(crate) struct SnapshotAssembler {
    source: Option<(Vote, SnapshotMeta)>,
    bytes: Vec<u8>,
    /// The whole snapshot. It is kept because the response to the last chunk may be lost or late.
    complete: Option<Bytes>,
}

impl SnapshotAssembler {
    pub(crate) fn add(&mut self, chunk: SnapshotChunk) -> ChunkOutcome<Bytes> {
        let source = Some((chunk.vote, chunk.meta));
        if self.source != source {
            // A delayed chunk of an earlier transfer must not discard the current one.
            if chunk.position > 0 {
                return ChunkOutcome::ContinueAt(0);
            }
            *self = Self { source, ..Self::default() };
        }
        if let Some(snapshot) = &self.complete {
            return ChunkOutcome::Complete(snapshot.clone());
        }
        if chunk.position == self.bytes.len() {
            self.bytes.extend_from_slice(&chunk.bytes);
        }
        if self.bytes.len() < chunk.len {
            return ChunkOutcome::ContinueAt(self.bytes.len());
        }
        let snapshot = Bytes::from(std::mem::take(&mut self.bytes));
        self.complete = Some(snapshot.clone());
        ChunkOutcome::Complete(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receiver_requests_the_first_byte_that_it_is_missing() {
        use ChunkOutcome::{Complete, ContinueAt};
        const CHUNK: usize = SNAPSHOT_CHUNK_BYTES;
        let snapshot: Bytes = (0..CHUNK * 2 + 5).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let mut incoming = SnapshotAssembler::default();
        let mut add = |term, position| {
            incoming.add(SnapshotChunk::at(Vote::new(term, 1), &SnapshotMeta::default(), &snapshot, position))
        };
        assert_eq!(add(3, CHUNK), ContinueAt(0), "the receiver has restarted");
        assert_eq!(add(3, 0), ContinueAt(CHUNK));
        assert_eq!(add(3, CHUNK), ContinueAt(2 * CHUNK));
        assert_eq!(add(4, 0), ContinueAt(CHUNK), "a new leader starts again");
        assert_eq!(add(4, 2 * CHUNK), ContinueAt(CHUNK), "a gap");
        assert_eq!(add(4, CHUNK), ContinueAt(2 * CHUNK));
        assert_eq!(add(3, 2 * CHUNK), ContinueAt(0), "a chunk of the earlier leader");
        for position in [0, CHUNK] {
            assert_eq!(add(4, position), ContinueAt(2 * CHUNK), "a duplicate");
        }
        assert_eq!(add(4, 2 * CHUNK), Complete(snapshot.clone()));
        assert_eq!(add(4, 2 * CHUNK), Complete(snapshot.clone()), "the last response was lost");
    }
}
