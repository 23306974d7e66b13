//! Reads the files that users name: configs, passwords, keystores, tokens and workloads.
//!
//! A mistyped path can name a segment or `/dev/zero`, so every read has a bound. A file may be a pipe. The functions
//! block, so a shard uses [`fs::read_user_file`](crate::fs::read_user_file) instead.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use usize_cast::FromUsize;

/// The maximum size of a file. A truststore with all public CAs has less than 1 MiB.
pub const FILE_BYTES_MAX: u64 = 16 << 20;

/// # Errors
/// Returns `FileTooLarge` for more than [`FILE_BYTES_MAX`] bytes, or the OS error.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_at_most(File::open(path)?, FILE_BYTES_MAX)
}

/// # Errors
/// Returns the errors of [`read`] and [`decode`].
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&read(path)?)
}

/// Reads `input` to its end.
///
/// # Errors
/// Returns `FileTooLarge` as soon as it has more than `bytes_max` bytes, or the error of `input`.
pub fn read_at_most(input: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if u64::from_usize(bytes.len()) > bytes_max {
        let message = format!("it is larger than the limit of {} MiB", bytes_max >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Decodes UTF-8, or the encoding that a byte order mark names. The mark is not a part of the text.
///
/// # Errors
/// Returns `InvalidData` if the bytes are not valid in that encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let message = format!("it is not valid {}; save it as UTF-8", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_file_is_rejected() {
        assert_eq!(read("/dev/zero").unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(read_at_most(&b"abc"[..], 3).unwrap(), b"abc");
        assert!(read_at_most(&b"abcd"[..], 3).is_err());
    }

    #[test]
    fn byte_order_mark_is_not_text() {
        for bytes in [&b"\xc3\xa9"[..], b"\xef\xbb\xbf\xc3\xa9", b"\xff\xfe\xe9\0", b"\xfe\xff\0\xe9"] {
            assert_eq!(decode(bytes).unwrap(), "é");
        }
        assert_eq!(decode(b"\xe9").unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
