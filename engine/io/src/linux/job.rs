//! Jobs, which are single system calls together with their buffers, and the interface of the backends that run them.
//!
//! # Invariants
//! - A job and its buffers stay in the backend's [`JobTable`] from `start` until the job has finished. Dropping the
//!   table earlier leaks them. All pointers refer to heap memory, so a job may move within the table.
//! - A job's descriptor stays open until the job has finished, because the job holds its handle or is itself the close.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use usize_cast::FromUsize;

use super::socket::RawAddress;
use crate::driver::{Handle, InFlightGuard, OpId, Unpark};
use crate::limits::SEND_PARTS_MAX;
use crate::memory::{BLOCK, BlockLease, ReadBuffer};

/// Runs the jobs of one shard. It is created and used on the shard's thread.
///
/// # Safety
/// `drain_finished` must return each job with the result that its system call had, or with an error. The driver trusts
/// it to be a number of initialized bytes or a new descriptor.
pub(super) unsafe trait Backend: Sized {
    /// The flags with which sockets must be created, in addition to `SOCK_CLOEXEC`.
    const SOCKET_FLAGS: libc::c_int;

    fn new() -> io::Result<Self>;
    /// Returns the eventfd that other threads signal to end `wait`.
    fn event(&self) -> Arc<OwnedFd>;
    /// Returns the descriptor to which other rings can send wakeup messages.
    fn ring(&self) -> Option<RawFd> {
        None
    }
    /// Returns the jobs that have been started and not yet returned by `drain_finished`.
    fn jobs(&self) -> &JobTable;
    /// Starts a job. A partially completed job is started again for its remainder.
    fn start(&mut self, id: OpId, job: Job);
    /// Requests cancellation of a job that is in `jobs`. The job still finishes, with `ECANCELED` or normally.
    fn cancel(&mut self, id: OpId);
    /// Makes progress, and blocks as long as `timeout` allows unless a job has finished or the eventfd is signalled.
    fn wait(&mut self, timeout: Timeout);
    /// Moves the finished jobs to `finished`.
    fn drain_finished(&mut self, finished: &mut Vec<FinishedJob>);
    /// Stops watching a socket that has no jobs and stays open, because another shard takes it over.
    fn forget_socket(&mut self, _fd: RawFd) {}
    /// Wakes another shard, no later than during the next `wait`.
    fn wake_shard(&mut self, other: &Arc<dyn Unpark>) {
        other.wake();
    }
    /// Waits until the kernel uses none of the backend's own memory. All jobs must have been drained.
    fn stop(&mut self) {}
}

/// How long [`Backend::wait`] may block.
#[derive(Clone, Copy)]
pub(super) enum Timeout {
    Zero,
    After(Duration),
    Never,
}

pub(super) struct FinishedJob {
    pub(super) id: OpId,
    pub(super) job: Job,
    /// The result of the system call. A negative result is a negated `errno`.
    pub(super) result: i32,
}

/// A system call, together with the buffers and the handle that it must keep alive.
pub(super) enum Job {
    Read { fd: RawFd, file: Handle, buffer: ReadBuffer, position: u64 },
    Write { fd: RawFd, file: Handle, source: WriteBuffers, position: u64, in_flight: InFlightGuard },
    Sync { fd: RawFd, _handle: Handle },
    Allocate { fd: RawFd, _handle: Handle, len: u64 },
    Close { fd: RawFd, is_socket: bool },
    Accept { fd: RawFd, _handle: Handle, address: Box<RawAddress> },
    Connect { socket: OwnedFd, address: Box<RawAddress>, peer: SocketAddr },
    Recv { fd: RawFd, _handle: Handle, buffer: BytesMut, poll_first: bool },
    Send { fd: RawFd, stream: Handle, rest: SendBuffers, in_flight: InFlightGuard },
}

/// The in-flight jobs of a backend, indexed by the slot of their operation.
#[derive(Default)]
pub(super) struct JobTable {
    slots: Vec<Option<(OpId, Job)>>,
    len: usize,
}

impl JobTable {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn contains(&self, id: OpId) -> bool {
        matches!(self.slots.get(id.slot()), Some(Some((other, _))) if *other == id)
    }

    pub(super) fn ids(&self) -> Vec<OpId> {
        self.slots.iter().flatten().map(|(id, _)| *id).collect()
    }

    pub(super) fn insert(&mut self, id: OpId, job: Job) {
        let slot = id.slot();
        if slot >= self.slots.len() {
            self.slots.resize_with(slot + 1, || None);
        }
        let before = self.slots[slot].replace((id, job));
        assert!(before.is_none(), "operation already has a job in flight");
        self.len += 1;
    }

    pub(super) fn get_mut(&mut self, id: OpId) -> &mut Job {
        let (known, job) = self.slots[id.slot()].as_mut().expect("job must be in flight");
        assert_eq!(*known, id, "operation does not match the job in its slot");
        job
    }

    /// Removes a job whose system call has returned `result`.
    pub(super) fn finish(&mut self, id: OpId, result: i32) -> FinishedJob {
        let (known, job) = self.slots[id.slot()].take().expect("completion must belong to an in-flight job");
        assert_eq!(known, id, "completion does not match the job in its slot");
        self.len -= 1;
        FinishedJob { id, job, result }
    }
}

impl Drop for JobTable {
    fn drop(&mut self) {
        if !self.is_empty() {
            // Leak the buffers, because the kernel may still access them.
            std::mem::forget(std::mem::take(&mut self.slots));
        }
    }
}

pub(super) struct WriteBuffers {
    blocks: BlockLease,
    /// A copy of the last block, for devices that require stable writes.
    bounce: Option<ReadBuffer>,
    written: usize,
    vectors: Box<[libc::iovec; 2]>,
}

impl WriteBuffers {
    pub(super) fn new(blocks: BlockLease, bounce: Option<ReadBuffer>) -> WriteBuffers {
        let empty = || libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };
        WriteBuffers { blocks, bounce, written: 0, vectors: Box::new([empty(), empty()]) }
    }

    fn len(&self) -> usize {
        self.blocks.len() + self.bounce.as_ref().map_or(0, ReadBuffer::filled)
    }

    /// Advances by `count` bytes, rounded down to whole blocks, and returns whether the write is complete.
    pub(super) fn advance(&mut self, count: usize) -> bool {
        self.written += count - count % BLOCK;
        assert!(self.written <= self.len(), "kernel reported more bytes written than submitted");
        self.written == self.len()
    }

    /// Returns the file position of the unwritten data of a write that began at `start`.
    pub(super) fn position(&self, start: u64) -> u64 {
        start + u64::from_usize(self.written)
    }

    /// Returns a pointer to the iovecs of the unwritten data and their count, which is 1 or 2.
    pub(super) fn vectors(&mut self) -> (*const libc::iovec, u32) {
        let in_blocks = self.blocks.len() - self.written.min(self.blocks.len());
        let mut used = 0;
        if in_blocks > 0 {
            let start = self.blocks.address().wrapping_add(self.written);
            self.vectors[0] = libc::iovec { iov_base: start.cast_mut().cast(), iov_len: in_blocks };
            used = 1;
        }
        if let Some(bounce) = &self.bounce {
            let done = self.written.saturating_sub(self.blocks.len());
            let start = bounce.address().wrapping_add(done);
            self.vectors[used] = libc::iovec { iov_base: start.cast_mut().cast(), iov_len: bounce.filled() - done };
            used += 1;
        }
        (self.vectors.as_ptr(), if used == 2 { 2 } else { 1 })
    }
}

pub(super) struct SendBuffers {
    parts: VecDeque<Bytes>,
    vectors: Vec<libc::iovec>,
    /// It is allocated only for a send of several parts.
    header: Option<Box<libc::msghdr>>,
}

impl SendBuffers {
    pub(super) fn new(parts: Vec<Bytes>) -> SendBuffers {
        SendBuffers { parts: parts.into(), vectors: Vec::new(), header: None }
    }

    /// Discards the `count` bytes that were sent and returns whether the send is complete.
    pub(super) fn advance(&mut self, mut count: usize) -> bool {
        while let Some(first) = self.parts.front_mut() {
            if count < first.len() {
                bytes::Buf::advance(first, count);
                return false;
            }
            count -= first.len();
            self.parts.pop_front();
        }
        assert_eq!(count, 0, "kernel reported more bytes sent than submitted");
        true
    }

    /// Returns the unsent bytes if they are in one buffer.
    pub(super) fn single_part(&self) -> Option<&[u8]> {
        (self.parts.len() == 1).then(|| &self.parts[0][..])
    }

    /// Returns a pointer to a message header for the unsent buffers, or for as many as one call accepts.
    pub(super) fn message(&mut self) -> *const libc::msghdr {
        self.vectors.clear();
        let vector = |part: &Bytes| libc::iovec { iov_base: part.as_ptr().cast_mut().cast(), iov_len: part.len() };
        self.vectors.extend(self.parts.iter().take(SEND_PARTS_MAX).map(vector));
        // SAFETY: An all-zero `msghdr` is a valid empty header.
        let header = self.header.get_or_insert_with(|| Box::new(unsafe { std::mem::zeroed() }));
        header.msg_iov = self.vectors.as_mut_ptr();
        header.msg_iovlen = self.vectors.len();
        &raw const **header
    }
}

/// Returns the file position of the unfilled part of a read that began at `start`.
pub(super) fn read_position(buffer: &ReadBuffer, start: u64) -> u64 {
    start + u64::from_usize(buffer.filled())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Arena;
    use usize_cast::IntoUsize;

    fn remaining(source: &mut WriteBuffers) -> Vec<(usize, usize)> {
        let count = source.vectors().1.into_usize();
        source.vectors[..count].iter().map(|vector| (vector.iov_base.addr(), vector.iov_len)).collect()
    }

    #[test]
    fn short_write_with_bounce_buffer_resumes_at_block_boundary() {
        let arena = Arena::new(1 << 20);
        let mut writer = arena.chunk(3 * BLOCK).unwrap();
        writer.append(&[1; 3 * BLOCK - 5]).unwrap();
        let mut blocks = writer.blocks(0..3 * BLOCK - 5);
        let start = blocks.address().addr();
        let bounce = blocks.take_last_block(&arena);
        let copy = bounce.address().addr();
        let mut source = WriteBuffers::new(blocks, Some(bounce));
        assert_eq!(remaining(&mut source), [(start, 2 * BLOCK), (copy, BLOCK)]);
        assert!(!source.advance(BLOCK + 100));
        assert_eq!(remaining(&mut source), [(start + BLOCK, BLOCK), (copy, BLOCK)]);
        assert!(!source.advance(BLOCK));
        assert_eq!(remaining(&mut source), [(copy, BLOCK)]);
        assert!(source.advance(BLOCK));
    }

    #[test]
    fn single_block_write_uses_only_bounce_buffer() {
        let arena = Arena::new(1 << 20);
        let mut writer = arena.chunk(BLOCK).unwrap();
        writer.append(b"x").unwrap();
        let mut blocks = writer.blocks(0..1);
        let bounce = blocks.take_last_block(&arena);
        let copy = bounce.address().addr();
        let mut source = WriteBuffers::new(blocks, Some(bounce));
        assert_eq!(remaining(&mut source), [(copy, BLOCK)]);
        assert!(source.advance(BLOCK));
    }

    #[test]
    fn partial_send_resumes_after_sent_bytes() {
        let mut rest =
            SendBuffers::new(vec![Bytes::from_static(b"abc"), Bytes::from_static(b"de"), Bytes::from_static(b"f")]);
        assert!(!rest.advance(4));
        assert_eq!(rest.parts.iter().map(|part| &part[..]).collect::<Vec<_>>(), [&b"e"[..], b"f"]);
        assert!(!rest.advance(1));
        assert!(rest.advance(1));
    }
}
