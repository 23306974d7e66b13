//! The interface between the executor and the environment: disk, network, clocks and randomness.
//!
//! The futures in `file`, `net` and `fs` submit an [`Op`] through the executor to a [`Driver`] (io_uring or epoll in
//! production, the simulator in tests), which later returns a [`Completion`].
//!
//! # Invariants
//! - An operation owns all memory that it accesses from `push` until its completion, even if it is cancelled.
//! - Every pushed operation, cancelled or not, produces exactly one completion with the same ID. Completions arrive in
//!   any order.
//! - A driver never wakes a task or calls into the executor. It only returns completions from `turn`.

use std::any::Any;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use usize_cast::IntoUsize;

use crate::executor::Core;
use crate::file::OpenOptions;
use crate::fs::{DirEntry, DiskSpace};
use crate::instant::Instant;
use crate::memory::{BlockLease, ReadBuffer};
use crate::resolver::Resolver;

/// Identifies an in-flight operation within a shard: a slot index (low 32 bits) and the slot's generation (31 bits).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OpId(u64);

impl OpId {
    pub(crate) fn new(slot: u32, generation: u32) -> OpId {
        OpId(u64::from(generation & 0x7fff_ffff) << 32 | u64::from(slot))
    }
    /// Returns the slot index. Indexes are small and dense, and no two in-flight operations share one.
    pub fn slot(self) -> usize {
        (self.0 & 0xffff_ffff).into_usize()
    }
    /// Returns the ID as an integer below 2^63.
    pub fn to_u64(self) -> u64 {
        self.0
    }
    pub(crate) fn from_u64(value: u64) -> OpId {
        OpId(value)
    }
}

/// A reference-counted handle to an open file, listener or stream.
///
/// The driver assigns the handle number. When the last clone is dropped, the shard submits `Op::Close` for it.
/// In-flight operations hold a clone, so a handle is never closed while it is in use.
#[derive(Clone)]
pub struct Handle(Rc<OpenHandle>);

struct OpenHandle {
    number: u64,
    owner: Weak<Core>,
}

impl Handle {
    pub(crate) fn new(number: u64, owner: &Rc<Core>) -> Handle {
        Handle(Rc::new(OpenHandle { number, owner: Rc::downgrade(owner) }))
    }
    /// Returns the number that the driver assigned in `Outcome::Opened`, `Accepted`, `Connected`, `FsResponse::Locked`
    /// or `listen`.
    pub fn number(&self) -> u64 {
        self.0.number
    }
    /// Returns the handle number if this is the last clone. The caller then becomes responsible for closing it.
    pub(crate) fn into_number(self) -> Option<u64> {
        let mut open = Rc::try_unwrap(self.0).ok()?;
        open.owner = Weak::new();
        Some(open.number)
    }
}

impl Drop for OpenHandle {
    fn drop(&mut self) {
        // If the shard has already stopped, its driver has closed every handle.
        if let Some(owner) = self.owner.upgrade() {
            owner.close_later(self.number);
        }
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Handle({})", self.0.number)
    }
}

/// A socket that belongs to no shard, in the form that its driver has chosen.
pub type DetachedSocket = Box<dyn Any + Send>;

/// Reserves a file range or a stream for an in-flight write or send, and releases it when dropped.
///
/// Drivers only need to keep the guard alive until the operation completes.
pub struct InFlightGuard {
    pub(crate) ranges: Rc<std::cell::RefCell<Vec<Range<u64>>>>,
    pub(crate) range: Range<u64>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut ranges = self.ranges.borrow_mut();
        let at = ranges.iter().position(|r| *r == self.range).expect("range was registered when the guard was created");
        ranges.swap_remove(at);
    }
}

/// An operation that a shard submits to its driver. Positions and lengths are in bytes.
pub enum Op {
    /// Opens a file. Completes with `Outcome::Opened`.
    Open { path: PathBuf, options: OpenOptions },
    /// Closes a handle that has no in-flight operations and will not be used again. Completes with `Done`.
    Close { number: u64 },
    /// Queries the file size. Completes with `Size`.
    Size { file: Handle },
    /// Fills `buffer` starting at `position`. The capacity and the position must be multiples of `BLOCK`. The read is
    /// short only at the end of the file. Completes with `Read`.
    Read { file: Handle, buffer: ReadBuffer, position: u64 },
    /// Writes all of `blocks` or fails. A failed or cancelled write may have written any subset of the data. Completes
    /// with `Done`.
    Write { file: Handle, blocks: BlockLease, position: u64, in_flight: InFlightGuard },
    /// Writes all of `bytes` to the page cache or fails, like `Write` but without alignment. Completes with `Done`.
    WriteBuffered { file: Handle, bytes: Bytes, position: u64 },
    /// Makes the data and file size of all previously completed writes durable. Completes with `Done`.
    Sync { file: Handle },
    /// Sets the file length. Completes with `Done`.
    Truncate { file: Handle, len: u64 },
    /// Preallocates space up to `len` without changing the file size. Completes with `Done`.
    Allocate { file: Handle, len: u64 },
    /// Runs a path-based file system call. Completes with `Fs`.
    Fs(FsCall),
    /// Accepts one connection. Completes with `Accepted`.
    Accept { listener: Handle },
    /// Opens a TCP connection. Completes with `Connected`.
    Connect { address: SocketAddr },
    /// Receives into the spare capacity of `buffer`, which must be at least one byte. Completes with `Received`.
    Recv { stream: Handle, buffer: BytesMut },
    /// Sends all parts in order or fails. A failed or cancelled send may have sent any prefix. Completes with `Done`.
    Send { stream: Handle, parts: Vec<Bytes>, in_flight: InFlightGuard },
    /// Shuts down the write half, so that the peer reads EOF. The read half stays open. Completes with `Done`.
    Shutdown { stream: Handle },
    /// Runs a closure on the blocking pool (inline in the simulator). The closure must not panic. Completes with
    /// `Done`.
    Blocking(Box<dyn FnOnce() + Send>),
}

/// A path-based file system call.
#[derive(Clone, Debug)]
pub enum FsCall {
    /// Reads a whole file, unless it has more than this number of bytes. Returns `Content`.
    ReadFile(PathBuf, Option<u64>),
    /// Replaces a file atomically, even across a power loss, by writing `<name>.new` and renaming it. Returns `Done`.
    ReplaceFile(PathBuf, Bytes, Persistence),
    /// Renames a file or directory. The rename is durable only after `SyncDir` on the affected directories. Returns
    /// `Done`.
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    RemoveFile(PathBuf),
    RemoveDirAll(PathBuf),
    CreateDirAll(PathBuf),
    /// Lists a directory. Returns `Entries`, sorted by name.
    ListDir(PathBuf),
    SyncDir(PathBuf),
    /// Like `SyncDir`, on the pool of housekeeping.
    SyncDirAsHousekeeping(PathBuf),
    /// Syncs the whole file system that holds a directory.
    SyncFileSystem(PathBuf),
    /// Checks whether a path exists. Returns `Exists`.
    Exists(PathBuf),
    /// Measures the file system that holds a path. Returns `Space`.
    Space(PathBuf),
    /// Locks `<dir>/.lock` for this process. Returns `Locked`, or fails with `WouldBlock` if the lock is already held.
    Lock(PathBuf),
    /// Marks `<dir>/.lock` in the kernel's memory. Returns `Done`.
    SetMountMark(PathBuf),
    /// Checks whether `<dir>/.lock` is marked. Returns `Exists`.
    HasMountMark(PathBuf),
}

/// When the replacement of a file becomes durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Persistence {
    /// Before the call returns.
    Immediate,
    /// With the next commit of the file system's journal.
    Deferred,
}

/// A process-wide thread pool for file system calls. They are separate so that a write, which may have to open or trim
/// a segment, never waits for a thread behind housekeeping.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FilePool {
    /// Short calls, such as `open` and `rename`.
    General,
    /// Replacements of state files, of which thousands can be due at once, and the other syncs of housekeeping.
    Sync,
    /// Calls that free the blocks of large files.
    Deletion,
}

impl FsCall {
    pub(crate) fn pool(&self) -> FilePool {
        match self {
            Self::RemoveDirAll(_) => FilePool::Deletion,
            Self::ReplaceFile(..) | Self::SyncDirAsHousekeeping(_) | Self::SyncFileSystem(_) => FilePool::Sync,
            _ => FilePool::General,
        }
    }

    /// Returns the path that the call works on. For a rename, that is the old path.
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::ReadFile(path, _)
            | Self::ReplaceFile(path, ..)
            | Self::Rename { from: path, .. }
            | Self::RemoveFile(path)
            | Self::RemoveDirAll(path)
            | Self::CreateDirAll(path)
            | Self::ListDir(path)
            | Self::SyncDir(path)
            | Self::SyncDirAsHousekeeping(path)
            | Self::SyncFileSystem(path)
            | Self::Exists(path)
            | Self::Space(path)
            | Self::Lock(path)
            | Self::SetMountMark(path)
            | Self::HasMountMark(path) => path,
        }
    }
}

#[derive(Debug)]
pub enum FsResponse {
    Done,
    Content(Vec<u8>),
    Entries(Vec<DirEntry>),
    Exists(bool),
    Space(DiskSpace),
    /// The lock is held until this handle number is closed.
    Locked(u64),
}

pub struct Completion {
    pub id: OpId,
    pub outcome: Outcome,
}

/// The result of an operation, together with any buffer that returns to the caller.
///
/// A cancelled operation either fails with `ErrorKind::Interrupted` (see [`cancelled`]) or completes normally.
pub enum Outcome {
    Done(io::Result<()>),
    Opened(io::Result<u64>),
    Size(io::Result<u64>),
    Read(io::Result<ReadBuffer>),
    Fs(io::Result<FsResponse>),
    /// The handle number of the new stream and the peer address.
    Accepted(io::Result<(u64, SocketAddr)>),
    Connected(io::Result<(u64, SocketAddr)>),
    /// The number of bytes received (0 means EOF) and the buffer, which is returned even on error.
    Received(io::Result<usize>, BytesMut),
}

pub fn cancelled() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "the operation was cancelled")
}

/// How long [`Driver::turn`] may block while waiting for a completion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// Do not block. The simulated driver supports only this variant.
    No,
    Until(Instant),
    Forever,
}

/// A shard's source of I/O, time and randomness. A driver is created and used on a single thread.
pub trait Driver {
    /// Starts an operation. Its completion is returned by a later `turn`, never from within this call.
    fn push(&mut self, id: OpId, op: Op);
    /// Requests cancellation of `id`. The operation still completes exactly once and keeps its memory until then.
    fn cancel(&mut self, id: OpId);
    /// Submits pushed operations, blocks as long as `wait` allows, and appends new completions to `completions`.
    fn turn(&mut self, wait: Wait, completions: &mut Vec<Completion>);
    /// Binds a listener with `SO_REUSEPORT` and returns its handle number and bound address, including the assigned
    /// port if port 0 was requested.
    ///
    /// # Errors
    /// Returns the OS error, such as `AddrInUse`, or `AddrNotAvailable` if the address is not one of this machine.
    fn listen(&mut self, address: SocketAddr) -> io::Result<(u64, SocketAddr)>;
    /// Performs [`Op::WriteBuffered`] at once. Returns `None` if that might block, and it has to be pushed instead.
    fn try_write_buffered(&mut self, _file: &Handle, _bytes: &[u8], _position: u64) -> Option<io::Result<()>> {
        None
    }

    /// Implements [`crate::Stream::buffer_in_kernel`].
    fn buffer_in_kernel(&mut self, stream: &Handle, bytes: usize) -> usize;
    /// Gives up a stream that has no operation in flight. Its handle number must not be used again.
    fn detach_stream(&mut self, number: u64) -> DetachedSocket;
    /// Adopts a stream that a driver of this process has detached, and returns its new handle number. Returns `None` if
    /// the stream was closed when its previous shard stopped.
    fn attach_stream(&mut self, socket: DetachedSocket) -> Option<u64>;
    /// Returns the resolver that all shards of the process share.
    fn resolver(&self) -> Resolver;
    /// Returns monotonic time. In production, all shards of a process share one clock.
    fn now(&self) -> Instant;
    /// Returns a monotonic clock with which a blocking call can measure its own duration.
    fn blocking_clock(&self) -> fn() -> Instant;
    fn wall_clock_ms(&self) -> i64;
    fn fill_random(&mut self, bytes: &mut [u8]);
    /// Returns where and for how long the driver's thread has run, or `None` if it has no thread of its own.
    fn thread_usage(&self) -> Option<ThreadUsage> {
        None
    }
    /// Returns a handle that interrupts this driver's `turn` from another thread.
    fn unparker(&self) -> Arc<dyn Unpark>;
    /// Wakes another shard, no later than during this driver's next `turn`.
    fn wake_shard(&mut self, other: &Arc<dyn Unpark>) {
        other.wake();
    }
    /// Blocks until no operation holds memory. The executor calls this after it has dropped all tasks.
    fn stop(&mut self);
}

/// What the kernel reports about a shard's thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ThreadUsage {
    /// The CPU on which the thread is running.
    pub cpu: usize,
    /// The thread's total user and system time.
    pub cpu_time: Duration,
}

/// Interrupts a blocked [`Driver::turn`] from any thread.
///
/// It is called at most once each time the shard parks. The simulator's implementation does nothing, because the
/// simulator polls `Shard::is_ready` instead.
pub trait Unpark: Send + Sync {
    fn wake(&self);
    /// Returns the descriptor of an io_uring that can be woken with `IORING_OP_MSG_RING` instead.
    fn ring(&self) -> Option<i32> {
        None
    }
}
