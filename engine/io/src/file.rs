//! Asynchronous files with block-aligned writes from chunk memory and reads of arbitrary ranges.
//!
//! At most one in-flight write per [`File`] (including its clones) may cover a given 4 KiB block. Overlapping writes
//! could reach the disk out of order and leave the older data in place. A write whose future was dropped remains in
//! flight until it completes.
//!
//! Errors are those of the operating system, as with `std::fs`.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use usize_cast::FromUsize;

use crate::driver::{Handle, InFlightGuard, Op, Outcome};
use crate::executor::current;
use crate::limits::READ_BYTES_MAX;
use crate::memory::{BLOCK, BlockLease, ReadBuffer, covering_len, offset_in_block};
use crate::operation::{expect_done, submit};
use crate::shortages::{WaitFor, retry_while_exhausted};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpenOptions {
    /// Creates the file if it does not exist, and implies `write`. The directory entry is durable only after
    /// `fs::sync_dir` on the parent.
    pub create: bool,
    /// Bypasses the page cache (`O_DIRECT`).
    pub direct: bool,
    /// Opens the file for writing. Files are always readable.
    pub write: bool,
}

/// An open file that belongs to the current shard.
///
/// Clones share one descriptor, which is closed after the last clone is dropped and all operations have completed.
#[derive(Clone, Debug)]
pub struct File {
    handle: Handle,
    writes: Rc<RefCell<Vec<Range<u64>>>>,
}

const BLOCK_U64: u64 = 4096;
const _: () = assert!(BLOCK == 4096);

impl File {
    /// Opens the file at `path`, waiting out a shortage of file descriptors or memory.
    ///
    /// # Errors
    /// Returns the OS error, or `IsADirectory` if `path` is a directory.
    pub async fn open(path: &Path, options: OpenOptions) -> io::Result<File> {
        let attempt = || async {
            match submit(Op::Open { path: path.to_owned(), options }).await {
                Outcome::Opened(number) => number,
                _ => unreachable!("open must complete with Outcome::Opened"),
            }
        };
        let number = retry_while_exhausted(WaitFor::DescriptorOrMemory, Some(path), attempt).await?;
        Ok(File { handle: Handle::new(number, &current()), writes: Rc::new(RefCell::new(Vec::new())) })
    }

    /// Returns the file size in bytes.
    ///
    /// # Errors
    /// Returns the OS error if the file's metadata cannot be read.
    pub async fn size(&self) -> io::Result<u64> {
        match submit(Op::Size { file: self.handle.clone() }).await {
            Outcome::Size(size) => size,
            _ => unreachable!("size query must complete with Outcome::Size"),
        }
    }

    /// Writes all of `blocks` at `position`, which must be a multiple of `BLOCK`.
    ///
    /// If the future is dropped, any subset of the data may have been written.
    ///
    /// # Errors
    /// Returns the OS error, such as `StorageFull`. Any subset of the data may have been written.
    ///
    /// # Panics
    /// Panics if the range overlaps another in-flight write.
    pub async fn write_range(&self, blocks: BlockLease, position: u64) -> io::Result<()> {
        assert!(position.is_multiple_of(BLOCK_U64), "write position {position} is not block-aligned");
        let len = u64::from_usize(blocks.len());
        assert!(
            len > 0 && len.is_multiple_of(BLOCK_U64),
            "write length {len} is not a positive multiple of the block size"
        );
        let range = position..position.checked_add(len).expect("file position overflowed u64");
        let in_flight = self.reserve(range);
        expect_done(submit(Op::Write { file: self.handle.clone(), blocks, position, in_flight }).await)
    }

    /// Writes all of `bytes` at any `position` through the page cache. The file must not be open for direct I/O.
    ///
    /// This is a system call on the shard's thread, unless the kernel throttles writers or a recent write was slow.
    ///
    /// Once the write has completed, the data survives a crash of the process. If the future is dropped, any
    /// subset of the data may have been written.
    ///
    /// # Errors
    /// Returns the OS error, such as `StorageFull`. Any subset of the data may have been written.
    pub async fn write_buffered(&self, bytes: Bytes, position: u64) -> io::Result<()> {
        if let Some(written) = current().driver(|driver| driver.try_write_buffered(&self.handle, &bytes, position)) {
            return written;
        }
        expect_done(submit(Op::WriteBuffered { file: self.handle.clone(), bytes, position }).await)
    }

    fn reserve(&self, range: Range<u64>) -> InFlightGuard {
        let mut writes = self.writes.borrow_mut();
        let other = writes.iter().find(|other| other.start < range.end && range.start < other.end);
        assert!(other.is_none(), "write of {range:?} overlaps in-flight write of {other:?}");
        writes.push(range.clone());
        InFlightGuard { ranges: Rc::clone(&self.writes), range }
    }

    /// Reads `len` bytes at `position`, or fewer if the file ends first.
    ///
    /// # Errors
    /// Returns the OS error, such as `EIO` for an unreadable block. `ENOMEM` is returned without a retry.
    pub async fn read(&self, position: u64, len: usize) -> io::Result<Bytes> {
        assert!(len <= READ_BYTES_MAX, "read of {len} bytes exceeds READ_BYTES_MAX");
        if len == 0 {
            return Ok(Bytes::new());
        }
        let buffer = ReadBuffer::new(&current().read_arena, covering_len(position, len));
        self.read_into(buffer, position, len).await
    }

    /// Like [`Self::read`], but into a buffer that [`ReadBuffer::for_range`] allocated for this range.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::read`]. The buffer is then dropped.
    pub async fn read_into(&self, buffer: ReadBuffer, position: u64, len: usize) -> io::Result<Bytes> {
        assert_eq!(buffer.filled(), 0, "buffer must be empty");
        assert_eq!(buffer.capacity(), covering_len(position, len), "buffer must fit the range");
        let skip = offset_in_block(position);
        let start = position - position % BLOCK_U64;
        match submit(Op::Read { file: self.handle.clone(), buffer, position: start }).await {
            Outcome::Read(buffer) => {
                let bytes = buffer?.freeze();
                let end = bytes.len().min(skip + len);
                Ok(if end <= skip { Bytes::new() } else { bytes.slice(skip..end) })
            }
            _ => unreachable!("read must complete with Outcome::Read"),
        }
    }

    /// Makes all previously completed writes durable.
    ///
    /// # Errors
    /// Returns the OS error. The unsynced data may be lost, so the caller must treat the log directory as failed
    /// instead of retrying (R6).
    pub async fn sync(&self) -> io::Result<()> {
        expect_done(submit(Op::Sync { file: self.handle.clone() }).await)
    }

    /// Truncates the file to `len` bytes, or extends it with zeros.
    ///
    /// # Errors
    /// Returns the OS error, except that the call waits out a shortage of file descriptors.
    pub async fn truncate(&self, len: u64) -> io::Result<()> {
        let beyond = self.writes.borrow().iter().find(|write| write.end > len).cloned();
        assert!(beyond.is_none(), "truncation to {len} while a write of {beyond:?} is in flight");
        // The driver passes a duplicate of the descriptor to the blocking pool.
        let attempt = || async { expect_done(submit(Op::Truncate { file: self.handle.clone(), len }).await) };
        retry_while_exhausted(WaitFor::Descriptor, None, attempt).await
    }

    /// Preallocates disk space up to `len` without changing the file size.
    ///
    /// # Errors
    /// Returns the OS error, such as `StorageFull` if the disk does not have that much space.
    pub async fn allocate(&self, len: u64) -> io::Result<()> {
        expect_done(submit(Op::Allocate { file: self.handle.clone(), len }).await)
    }

    /// Closes the file now if this is the last clone and no operation is in flight. Otherwise the file is closed when
    /// the last reference is dropped.
    ///
    /// # Errors
    /// Returns the OS error of `close`, if this call closes the file.
    pub async fn close(self) -> io::Result<()> {
        match self.handle.into_number() {
            Some(number) => expect_done(submit(Op::Close { number }).await),
            None => Ok(()),
        }
    }
}
