//! The framing and encoding of metadata log records.
//!
//! ```text
//! len u32 (of kind and body, never 0) · crc32c u32 over kind and body · kind u8 · body
//! ```
//! Each write starts on a 4 KiB block boundary and is padded with zeros to the next one. A length of 0 therefore means
//! that reading continues at the next block or, at the start of a block, that nothing was written. The 8-byte frame
//! header never straddles two blocks, because it could not be distinguished from padding.
//!
//! Every write except the first in a segment starts with a [`WriteMark`]. Integers are big-endian, and memberships use
//! openraft's serde form in CBOR. This module performs no I/O.

use openraft::EntryPayload;
use openraft::impls::leader_id_std::LeaderId;
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::binary::{Binary, Cursor, DecodeError, binary_struct};

use super::replay::BLOCK;
use crate::limits::LOG_RECORD_BYTES_MAX;
use crate::raft_types::{Entry, LogId, ProposalBytes, Term, Vote};

const SEGMENT_MAGIC: [u8; 4] = *b"SKLG";
const SEGMENT_FORMAT: u16 = 1;
pub(crate) const FRAME_HEAD: usize = 8;
const MARK_BODY_LEN: u32 = 25;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Record {
    /// The header, which is the first record of a segment.
    Segment {
        /// The segment number, starting at 1.
        number: u64,
        /// The ID of the node that owns the log.
        node: u64,
    },
    /// Replaces the stored vote.
    Vote(Vote),
    /// Appends a Raft entry.
    Entry(Entry),
    /// Removes the entries from an index onwards.
    Truncate {
        /// The first index to remove.
        from: u64,
    },
    /// Purges the entries up to and including this one, which a snapshot covers.
    Purge(LogId),
    /// Marks the entries up to and including this one as committed.
    Committed(LogId),
    /// The last record of a segment. The log continues in the next segment.
    End,
    /// The first record of a write.
    Write(WriteMark),
}

/// The header of a write, which lets replay distinguish a torn write from corruption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriteMark {
    /// The mark's own position in the segment. A mark found at any other position is invalid.
    pub(crate) position: u64,
    /// All bytes below this position were synced before the write started, so an invalid record there is corruption.
    pub(crate) synced: u64,
    /// The length of the write in bytes, including this record and excluding trailing padding.
    pub(crate) len: u64,
}

binary_struct!(WriteMark { position, synced, len });

/// The size of a write mark in bytes, including its frame header.
pub(crate) const MARK_LEN: usize = FRAME_HEAD + 1 + 3 * size_of::<u64>();

/// The content at a position in a segment.
#[derive(Debug)]
pub(crate) enum Frame<'a> {
    /// A record's kind and body, with a verified checksum.
    Record(&'a [u8]),
    /// Zero padding up to the next block.
    Padding,
}

/// Appends the framed record to `out`, which must start on a block boundary.
pub(crate) fn encode_record(record: &Record, out: &mut Vec<u8>) {
    if BLOCK - out.len() % BLOCK < FRAME_HEAD {
        out.resize(out.len().next_multiple_of(BLOCK), 0);
    }
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEAD]);
    encode_body(record, out);
    let body = out.get(start + FRAME_HEAD..).expect("the frame header was just written");
    assert!(body.len() <= LOG_RECORD_BYTES_MAX, "metadata log record of {} bytes exceeds the limit", body.len());
    let len = u32::try_from(body.len()).expect("bounded by LOG_RECORD_BYTES_MAX");
    let crc = crc32c(body);
    let head = out.get_mut(start..start + FRAME_HEAD).expect("reserved above");
    head[..4].copy_from_slice(&len.to_be_bytes());
    head[4..].copy_from_slice(&crc.to_be_bytes());
}

/// Returns the frame at `position` and the position after it, or `None` if there is no valid frame.
pub(crate) fn frame_at(bytes: &[u8], position: usize) -> Option<(Frame<'_>, usize)> {
    let mut input = Cursor::new(bytes.get(position..)?);
    let len = input.count().ok()?;
    if len == 0 {
        return Some((Frame::Padding, position.checked_add(1)?));
    }
    let crc: u32 = input.read().ok()?;
    let body = input.bytes(len).ok()?;
    let valid = len <= LOG_RECORD_BYTES_MAX && crc32c(body) == crc;
    valid.then_some((Frame::Record(body), position + FRAME_HEAD + len))
}

/// Returns the write mark at `position`, if there is a valid one.
pub(crate) fn mark_at(bytes: &[u8], position: usize) -> Option<WriteMark> {
    let frame = bytes.get(position..position.checked_add(MARK_LEN)?)?;
    // Check the length first to avoid computing checksums over unrelated data.
    if !frame.starts_with(&MARK_BODY_LEN.to_be_bytes()) {
        return None;
    }
    let (Frame::Record(body), _) = frame_at(frame, 0)? else { return None };
    match decode_record(body) {
        Ok(Record::Write(mark)) if usize::try_from(mark.position) == Ok(position) => Some(mark),
        _ => None,
    }
}

/// Decodes a record from a frame whose checksum has been verified.
pub(crate) fn decode_record(body: &[u8]) -> Result<Record, DecodeError> {
    Cursor::new(body).read_to_end(|input| match input.read::<u8>()? {
        1 => match input.read()? {
            (SEGMENT_MAGIC, SEGMENT_FORMAT) => Ok(Record::Segment { number: input.read()?, node: input.read()? }),
            (SEGMENT_MAGIC, version) => Err(DecodeError::UnknownVersion("metadata log", version)),
            _ => Err(DecodeError::Invalid("magic")),
        },
        2 => {
            let leader_id = LeaderId { term: input.read()?, voted_for: input.read()? };
            Ok(Record::Vote(Vote { leader_id, committed: input.read()? }))
        }
        3 => decode_entry(input).map(Record::Entry),
        4 => Ok(Record::Truncate { from: input.read()? }),
        5 => decode_log_id(input).map(Record::Purge),
        6 => decode_log_id(input).map(Record::Committed),
        7 => Ok(Record::End),
        8 => input.read().map(Record::Write),
        kind => Err(DecodeError::UnknownKind("log record", kind)),
    })
}

fn encode_body(record: &Record, out: &mut Vec<u8>) {
    match record {
        Record::Segment { number, node } => {
            out.push(1);
            SEGMENT_MAGIC.put(out);
            SEGMENT_FORMAT.put(out);
            number.put(out);
            node.put(out);
        }
        Record::Vote(vote) => {
            out.push(2);
            vote.leader_id.term.put(out);
            vote.leader_id.voted_for.put(out);
            vote.committed.put(out);
        }
        Record::Entry(entry) => {
            out.push(3);
            encode_log_id(&entry.log_id, out);
            match &entry.payload {
                EntryPayload::Blank => out.push(0),
                EntryPayload::Normal(proposal) => {
                    out.push(1);
                    out.extend_from_slice(&proposal.0);
                }
                EntryPayload::Membership(membership) => {
                    out.push(2);
                    ciborium::into_writer(membership, out).expect("serializing a membership to a Vec cannot fail");
                }
            }
        }
        Record::Truncate { from } => {
            out.push(4);
            from.put(out);
        }
        Record::Purge(id) => {
            out.push(5);
            encode_log_id(id, out);
        }
        Record::Committed(id) => {
            out.push(6);
            encode_log_id(id, out);
        }
        Record::End => out.push(7),
        Record::Write(mark) => {
            out.push(8);
            mark.put(out);
        }
    }
}

fn decode_entry(input: &mut Cursor<'_>) -> Result<Entry, DecodeError> {
    let log_id = decode_log_id(input)?;
    let kind: u8 = input.read()?;
    let rest = input.rest();
    let payload = match kind {
        0 if rest.is_empty() => EntryPayload::Blank,
        1 => EntryPayload::Normal(ProposalBytes(rest.to_vec())),
        2 => EntryPayload::Membership(ciborium::from_reader(rest).map_err(|_| DecodeError::Invalid("membership"))?),
        0 => return Err(DecodeError::Trailing(rest.len())),
        _ => return Err(DecodeError::UnknownKind("entry payload", kind)),
    };
    Ok(Entry { log_id, payload })
}

fn encode_log_id(id: &LogId, out: &mut Vec<u8>) {
    id.leader_id.term.put(out);
    id.index.put(out);
}

fn decode_log_id(input: &mut Cursor<'_>) -> Result<LogId, DecodeError> {
    Ok(LogId { leader_id: Term::new(input.read()?), index: input.read()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<Record> {
        let id = LogId { leader_id: Term::new(3), index: 9 };
        let membership = openraft::Membership::new_with_defaults(vec![[1, 2].into()], []);
        vec![
            Record::Segment { number: 1, node: 3 },
            Record::Vote(Vote { leader_id: LeaderId { term: 4, voted_for: 2 }, committed: true }),
            Record::Entry(Entry { log_id: id, payload: EntryPayload::Blank }),
            Record::Entry(Entry { log_id: id, payload: EntryPayload::Normal(ProposalBytes(vec![1, 2, 3])) }),
            Record::Entry(Entry { log_id: id, payload: EntryPayload::Membership(membership) }),
            Record::Truncate { from: 8 },
            Record::Purge(id),
            Record::Committed(id),
            Record::End,
            Record::Write(WriteMark { position: 8192, synced: 4096, len: 700 }),
        ]
    }

    #[test]
    fn every_record_round_trips() {
        for record in samples() {
            let mut bytes = Vec::new();
            encode_record(&record, &mut bytes);
            let (frame, next) = frame_at(&bytes, 0).expect("a whole frame");
            let Frame::Record(body) = frame else { panic!("not padding") };
            assert_eq!(next, bytes.len());
            assert_eq!(decode_record(body), Ok(record));
        }
    }

    #[test]
    fn any_flipped_bit_invalidates_frame() {
        let mut bytes = Vec::new();
        encode_record(&Record::Truncate { from: 77 }, &mut bytes);
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(frame_at(&corrupt, 0).is_none(), "bit {bit}");
        }
    }

    #[test]
    fn frame_header_never_straddles_blocks() {
        let proposal = |len| EntryPayload::Normal(ProposalBytes(vec![9; len]));
        let log_id = LogId { leader_id: Term::new(1), index: 0 };
        for left in 0..2 * FRAME_HEAD {
            let mut bytes = Vec::new();
            let head = FRAME_HEAD + 18; // The 18 bytes are the record kind, the log ID and the payload kind.
            encode_record(&Record::Entry(Entry { log_id, payload: proposal(BLOCK - head - left) }), &mut bytes);
            assert_eq!(bytes.len(), BLOCK - left);
            encode_record(&Record::End, &mut bytes);
            let padded = if left < FRAME_HEAD { BLOCK } else { BLOCK - left };
            assert_eq!(bytes.len(), padded + FRAME_HEAD + 1, "{left} bytes left");
        }
    }

    #[test]
    fn write_mark_is_valid_only_at_its_own_position() {
        let mark = WriteMark { position: 4096, synced: 4096, len: 77 };
        let mut bytes = vec![0; BLOCK];
        encode_record(&Record::Write(mark), &mut bytes);
        assert_eq!(bytes.len(), BLOCK + MARK_LEN);
        assert_eq!(mark_at(&bytes, BLOCK), Some(mark));
        assert_eq!(mark_at(&bytes[BLOCK..], 0), None, "wrong position");
        assert_eq!(mark_at(&bytes[..bytes.len() - 1], BLOCK), None, "truncated");
        bytes[BLOCK + 20] ^= 1;
        assert_eq!(mark_at(&bytes, BLOCK), None, "corrupt");
    }

    #[test]
    fn golden_bytes_of_a_vote() {
        let mut bytes = Vec::new();
        encode_record(
            &Record::Vote(Vote { leader_id: LeaderId { term: 4, voted_for: 2 }, committed: true }),
            &mut bytes,
        );
        let body = [2, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 2, 1];
        assert_eq!(bytes[..4], [0, 0, 0, 18]);
        assert_eq!(bytes[4..8], crc32c(&body).to_be_bytes());
        assert_eq!(bytes[8..], body);
    }
}
