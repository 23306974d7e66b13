//! The acknowledgements in ShareFetch and ShareAcknowledge requests.

use std::ops::Range;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;

use crate::share::state::{count_offsets, offset_after, offset_range};

/// The discriminants are the codes in requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AcknowledgeType {
    /// The offset has no record that the application can see.
    Gap = 0,
    Accept = 1,
    Release = 2,
    Reject = 3,
    /// The member needs more time, and keeps its lock (KIP-1222).
    Renew = 4,
}

/// Adjacent offsets that a member acknowledges in the same way.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acknowledgement {
    pub offsets: Range<Offset>,
    pub kind: AcknowledgeType,
}

/// Converts the batches of one partition, each of which has a first offset, a last offset and its types.
///
/// # Errors
/// `INVALID_REQUEST` unless the batches ascend and each has one valid type, or one for each of its offsets. A renewal
/// is valid only if `may_renew` is set.
pub fn parse_acknowledgements<'a>(
    batches: impl IntoIterator<Item = (i64, i64, &'a [i8])>,
    may_renew: bool,
) -> Result<Vec<Acknowledgement>, ErrorCode> {
    let mut parsed: Vec<Acknowledgement> = Vec::new();
    for (first_offset, last_offset, types) in batches {
        let offsets = offset_range(first_offset, last_offset).ok_or(ErrorCode::InvalidRequest)?;
        let is_ascending = parsed.last().is_none_or(|previous| previous.offsets.end <= offsets.start);
        if !is_ascending || ![1, count_offsets(&offsets)].contains(&types.len()) {
            return Err(ErrorCode::InvalidRequest);
        }
        let mut start = offsets.start;
        for run in types.chunk_by(|one, next| one == next) {
            let kind = match run[0] {
                0 => AcknowledgeType::Gap,
                1 => AcknowledgeType::Accept,
                2 => AcknowledgeType::Release,
                3 => AcknowledgeType::Reject,
                4 if may_renew => AcknowledgeType::Renew,
                _ => return Err(ErrorCode::InvalidRequest),
            };
            let end = if types.len() == 1 { offsets.end } else { offset_after(start, run.len()) };
            match parsed.last_mut() {
                Some(previous) if previous.kind == kind && previous.offsets.end == start => previous.offsets.end = end,
                _ => parsed.push(Acknowledgement { offsets: start..end, kind }),
            }
            start = end;
        }
    }
    Ok(parsed)
}
