//! Reads a gzip stream with a limited number of members.
//!
//! All known producers write one member per batch, but the Java client reads concatenated members as one stream, so
//! Sakia does too. Each member needs a new decoder, and an empty member is only 20 bytes long. Without a limit, one
//! megabyte of empty members would occupy a core for a third of a second.

use std::io::{self, Read};

use flate2::bufread::GzDecoder;

/// The maximum number of members in a stream. A stream with more members is rejected.
const MEMBERS_MAX: usize = 64;

/// A decoder for concatenated gzip members.
pub(super) struct GzipMembers<'a> {
    /// The decoder for the current member, or `None` at the end of the stream.
    member: Option<Box<GzDecoder<&'a [u8]>>>,
    members_started: usize,
}

impl<'a> GzipMembers<'a> {
    pub(super) fn new(input: &'a [u8]) -> Self {
        Self { member: (!input.is_empty()).then(|| Box::new(GzDecoder::new(input))), members_started: 1 }
    }

    pub(super) fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.member {
            let len = member.read(output)?;
            if len > 0 {
                return Ok(len);
            }
            let rest = self.member.take().map_or(&[][..], |ended| ended.into_inner());
            if rest.is_empty() {
                break;
            }
            if self.members_started == MEMBERS_MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("more than {MEMBERS_MAX} members")));
            }
            self.members_started += 1;
            self.member = Some(Box::new(GzDecoder::new(rest)));
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::super::compression::{Compression, DecompressError, compress, decompress};
    use super::*;

    #[test]
    fn concatenated_members_are_accepted_up_to_limit() {
        let member = compress(Compression::Gzip, b"part,");
        let empty = compress(Compression::Gzip, b"");
        let few = [member.repeat(2), empty.repeat(MEMBERS_MAX - 3), member.clone()].concat();
        assert_eq!(decompress(Compression::Gzip, &few, 100).unwrap(), b"part,part,part,");
        let many = [few, empty].concat();
        let result = decompress(Compression::Gzip, &many, 100);
        assert!(
            matches!(&result, Err(DecompressError::Corrupt { reason, .. }) if reason.contains("members")),
            "{result:?}"
        );
    }

    #[test]
    fn trailing_garbage_is_rejected() {
        let packed = [compress(Compression::Gzip, b"whole"), b"rest".to_vec()].concat();
        assert!(decompress(Compression::Gzip, &packed, 100).is_err());
    }
}
