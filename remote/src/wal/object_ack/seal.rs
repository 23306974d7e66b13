//! The seal that closes a sequenced WAL stream (R16).
//!
//! A successor writes the seal under the key of the stream's next object, which fences the previous writer.
//!
//! ```text
//!  0  magic    8 bytes  "SAKIAWAL"
//!  8  version  u16 = 1
//! 10  flags    u16 = 1      little-endian; object readers reject this flag
//! 12  zeros    20 bytes     no manifest, no records
//! ```
//! All seals are identical, so it does not matter which of several brokers writes one. A seal is shorter than any WAL
//! object, so a listing can identify it by length.

use bytes::{BufMut, Bytes, BytesMut};

use crate::wal::object::{MAGIC, PRELUDE_LENGTH, VERSION};

/// The length of a seal in bytes.
pub const SEAL_LENGTH: u64 = 32;

const _: () = assert!(PRELUDE_LENGTH == 32, "an object has at least a prelude and a manifest");

const FLAG: u16 = 1;

pub fn seal() -> Bytes {
    let mut out = BytesMut::with_capacity(32);
    out.extend_from_slice(MAGIC);
    out.put_u16_le(VERSION);
    out.put_u16_le(FLAG);
    out.put_bytes(0, 20);
    out.freeze()
}

pub fn is_seal(bytes: &[u8]) -> bool {
    bytes == seal()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::object::{ObjectError, read_prelude};

    #[test]
    fn seal_matches_golden_bytes_and_is_not_a_valid_object() {
        assert_eq!(&seal()[..], b"SAKIAWAL\x01\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0");
        assert!(is_seal(&seal()));
        assert!(!is_seal(&seal()[..31]));
        assert!(matches!(
            read_prelude(&seal()),
            Err(ObjectError::PreludeChecksum { .. } | ObjectError::Version { .. })
        ));
    }
}
