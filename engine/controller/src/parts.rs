//! Splits a snapshot into chunks for transfer to another controller, and reassembles them.
//!
//! Chunks must arrive in order and belong to the same leader and snapshot. Otherwise the transfer restarts. This module
//! performs no I/O.

use serde::{Deserialize, Serialize};

use crate::limits::SNAPSHOT_PART_BYTES;
use crate::raft_types::{Vote, byte_string};
use crate::snapshot::Meta;

/// One chunk of a snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotPart {
    /// The vote of the leader that sends the snapshot.
    pub(crate) vote: Vote,
    pub(crate) meta: Meta,
    /// The byte offset of this chunk in the snapshot.
    pub(crate) position: usize,
    /// The size of the whole snapshot in bytes.
    pub(crate) len: usize,
    #[serde(with = "byte_string")]
    pub(crate) bytes: Vec<u8>,
}

impl SnapshotPart {
    /// Returns the chunk of `snapshot` that starts at `position`.
    pub(crate) fn cut(vote: Vote, meta: &Meta, snapshot: &[u8], position: usize) -> Self {
        let rest = snapshot.get(position..).unwrap_or_default();
        let bytes = rest.get(..SNAPSHOT_PART_BYTES).unwrap_or(rest).to_vec();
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
pub(crate) struct Incoming {
    of: Option<(Vote, Meta)>,
    bytes: Vec<u8>,
}

/// The result of adding a chunk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Taken {
    /// More chunks are expected.
    More,
    /// The snapshot is complete.
    Whole(Vec<u8>),
    /// The chunk does not follow the previous one, so the sender must restart the transfer.
    Disordered,
}

impl Incoming {
    pub(crate) fn take(&mut self, part: SnapshotPart) -> Taken {
        let next = part.next();
        let of = Some((part.vote, part.meta));
        if part.position == 0 {
            *self = Self { of, bytes: part.bytes };
        } else if self.of == of && self.bytes.len() == part.position {
            self.bytes.extend_from_slice(&part.bytes);
        } else {
            return Taken::Disordered;
        }
        match next {
            Some(_) => Taken::More,
            None => Taken::Whole(std::mem::take(self).bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(snapshot: &[u8], vote: Vote) -> Vec<SnapshotPart> {
        let mut parts = vec![SnapshotPart::cut(vote, &Meta::default(), snapshot, 0)];
        while let Some(next) = parts.last().and_then(SnapshotPart::next) {
            parts.push(SnapshotPart::cut(vote, &Meta::default(), snapshot, next));
        }
        parts
    }

    #[test]
    fn snapshot_is_reassembled_only_from_chunks_in_order() {
        let snapshot: Vec<u8> = (0..SNAPSHOT_PART_BYTES * 2 + 5).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let vote = Vote::new(3, 1);
        let mut incoming = Incoming::default();
        let taken: Vec<Taken> = parts(&snapshot, vote).into_iter().map(|part| incoming.take(part)).collect();
        assert_eq!(taken, [Taken::More, Taken::More, Taken::Whole(snapshot.clone())]);
        let mut first = parts(&snapshot, vote);
        let of_another = parts(&snapshot, Vote::new(4, 2)).swap_remove(1);
        assert_eq!(incoming.take(first.swap_remove(0)), Taken::More);
        assert_eq!(incoming.take(of_another), Taken::Disordered);
        assert_eq!(incoming.take(parts(&snapshot, vote).swap_remove(2)), Taken::Disordered);
        assert_eq!(incoming.take(parts(&[], vote).swap_remove(0)), Taken::Whole(Vec::new()));
    }
}
