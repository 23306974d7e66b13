//! The production driver: one backend per shard, plus process-wide pools for blocking calls.
//!
//! This module translates operations into jobs and the results of jobs into outcomes, so the two backends differ only
//! in how they make a system call:
//!
//! - `job` defines jobs and the interface of a backend. `ring` implements it with io_uring, and `epoll` with
//!   non-blocking sockets and a pool of disk threads. `selection` chooses between them.
//! - `blocking_pool` runs blocking calls on a `thread_pool`. `fs_calls` implements the path-based file system calls.
//! - `socket` and `sys` wrap the system calls that std does not provide.
//!
//! Until its completion is returned, an operation is in exactly one place: `ready`, the backend or a blocking pool.
#![expect(unsafe_code, reason = "the driver makes system calls, which read and write memory by address")]

mod blocking_pool;
mod buffered_write;
mod epoll;
mod fs_calls;
mod job;
mod ring;
pub(crate) mod selection;
mod socket;
mod sys;
mod thread_pool;

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, IntoRawFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{BufMut, Bytes};
use usize_cast::{FromUsize, IntoUsize};

use crate::driver::{
    Completion, DetachedSocket, Driver, FilePool, FsResponse, Handle, Op, OpId, Outcome, ThreadUsage, Unpark, Wait,
    cancelled,
};
use crate::instant::Instant;
use crate::memory::{Arena, BLOCK};
use crate::resolver::Resolver;

pub(crate) use blocking_pool::start_lookup;
use blocking_pool::{BlockingResult, FinishedCall, Inbox};
use buffered_write::BufferedWriter;
pub use buffered_write::start_dirty_page_monitor;
pub(crate) use fs_calls::direct_io_flags;
pub use fs_calls::disable_direct_io;
use job::{Backend, FinishedJob, Job, SendBuffers, Timeout, WriteBuffers};
use socket::RawAddress;
use sys::fd_index;
pub(crate) use sys::schedule_as_bulk;
pub(crate) use sys::set_umask;
pub use sys::{
    disable_huge_pages, limit_free_memory, limit_process_memory, raise_open_files_limit, release_free_memory,
    set_thread_cpus,
};

/// The origin of the monotonic clock that all shards of the process share.
static START: OnceLock<u64> = OnceLock::new();

pub(crate) fn monotonic_now() -> Instant {
    let start = *START.get_or_init(sys::nanos_since_boot);
    Instant::from_nanos(sys::nanos_since_boot().saturating_sub(start))
}

struct LinuxDriver<B> {
    backend: B,
    /// Open descriptors, indexed by descriptor number, which is also the handle number.
    open: Vec<Option<OpenFd>>,
    ready: Vec<Completion>,
    /// Operations that were cancelled but have not completed yet.
    cancelled: BTreeSet<OpId>,
    /// Set during shutdown, when every operation counts as cancelled.
    stopping: bool,
    inbox: Arc<Inbox>,
    finished_jobs: Vec<FinishedJob>,
    random: RandomBytes,
    bounce_arena: Arena,
    buffered_writer: BufferedWriter,
}

struct OpenFd {
    fd: OwnedFd,
    kind: FdKind,
    /// Whether the latest receive emptied the socket, so that an immediate attempt to read would probably be wasted.
    is_drained: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FdKind {
    Socket,
    File {
        /// Whether the device checksums in-flight data, so that a block must not change during a write.
        stable_writes: bool,
    },
}

impl<B: Backend> LinuxDriver<B> {
    /// Creates a driver on the thread that will use it. Fails if the backend is unavailable or the process is out of
    /// descriptors.
    fn new() -> io::Result<Self> {
        START.get_or_init(sys::nanos_since_boot);
        let backend = B::new()?;
        let inbox = Inbox::new(backend.event());
        Ok(LinuxDriver {
            backend,
            open: Vec::new(),
            ready: Vec::new(),
            cancelled: BTreeSet::new(),
            stopping: false,
            inbox,
            finished_jobs: Vec::new(),
            random: RandomBytes::new()?,
            bounce_arena: Arena::new(0),
            buffered_writer: BufferedWriter::default(),
        })
    }

    fn register_fd(&mut self, fd: OwnedFd, kind: FdKind) -> u64 {
        let number = fd_index(fd.as_raw_fd());
        if number >= self.open.len() {
            self.open.resize_with(number + 1, || None);
        }
        assert!(self.open[number].is_none(), "descriptor is already registered");
        self.open[number] = Some(OpenFd { fd, kind, is_drained: false });
        u64::from_usize(number)
    }

    fn opened(&self, handle: &Handle) -> &OpenFd {
        self.open[handle.number().into_usize()].as_ref().expect("handle used after close")
    }

    fn fd(&self, handle: &Handle) -> RawFd {
        self.opened(handle).fd.as_raw_fd()
    }

    fn finish(&mut self, id: OpId, outcome: Outcome) {
        self.cancelled.remove(&id);
        self.ready.push(Completion { id, outcome });
    }

    fn run_file_call(&mut self, id: OpId, pool: FilePool, call: impl FnOnce() -> BlockingResult + Send + 'static) {
        blocking_pool::submit_file_call(&self.inbox, id, pool, call);
    }

    /// Passes a buffered write to the pool. Without a spare descriptor for that, it writes on this thread.
    fn offload_buffered_write(&mut self, id: OpId, file: &Handle, bytes: Bytes, position: u64) {
        let writer = self.buffered_writer.clone();
        // The time in the pool's queue says nothing about the kernel, so it does not count.
        let write = move |file: &std::fs::File| writer.write(file, &bytes, position, monotonic_now().as_duration());
        let fd = self.opened(file).fd.as_fd();
        match fd.try_clone_to_owned() {
            Ok(fd) => blocking_pool::submit_write(&self.inbox, id, move || BlockingResult::Done(write(&fd.into()))),
            Err(_) => {
                let written = sys::with_file(fd, write);
                self.finish(id, Outcome::Done(written));
            }
        }
    }

    fn is_cancelled(&self, id: OpId) -> bool {
        self.stopping || self.cancelled.contains(&id)
    }

    fn close(&mut self, id: OpId, number: u64) {
        let open = self.open[number.into_usize()].take().expect("handle closed twice");
        let is_unlinked = |file: &std::fs::File| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
        if open.kind != FdKind::Socket && sys::with_file(open.fd.as_fd(), is_unlinked) {
            // The last close of a deleted file frees its blocks. With io_uring, it would do so on the shard's thread.
            return self.run_file_call(id, FilePool::Deletion, move || {
                drop(open.fd);
                BlockingResult::Done(Ok(()))
            });
        }
        self.backend.start(id, Job::Close { fd: open.fd.into_raw_fd(), is_socket: open.kind == FdKind::Socket });
    }

    /// Handles a finished job by resubmitting its remainder or completing its operation.
    ///
    /// # Safety
    /// `raw_result` must be an error or the result of the job's system call.
    unsafe fn job_done(&mut self, id: OpId, job: Job, raw_result: i32) {
        // A close releases its descriptor even if it fails.
        let is_repeatable = !matches!(job, Job::Close { .. });
        let result = match usize::try_from(raw_result) {
            Ok(count) => Ok(count),
            Err(_) if is_transient(raw_result) && is_repeatable && !self.is_cancelled(id) => {
                return self.backend.start(id, job);
            }
            Err(_) if raw_result == -libc::ECANCELED || raw_result == -libc::EINTR => Err(cancelled()),
            Err(_) => Err(io::Error::from_raw_os_error(-raw_result)),
        };
        match job {
            Job::Read { fd, file, mut buffer, position } => {
                let count = match result {
                    Ok(count) => count,
                    Err(error) => return self.finish(id, Outcome::Read(Err(error))),
                };
                // SAFETY: The kernel reported that it wrote `count` bytes at `spare()`.
                unsafe { buffer.advance(count) };
                let is_end = count == 0 || !count.is_multiple_of(BLOCK);
                if is_end || buffer.filled() == buffer.capacity() {
                    self.finish(id, Outcome::Read(Ok(buffer)));
                } else if self.is_cancelled(id) {
                    self.finish(id, Outcome::Read(Err(cancelled())));
                } else {
                    self.backend.start(id, Job::Read { fd, file, buffer, position });
                }
            }
            Job::Write { fd, file, mut source, position, in_flight } => {
                match result.and_then(|count| require_progress(count, BLOCK).map(|()| source.advance(count))) {
                    Ok(false) if self.is_cancelled(id) => self.finish(id, Outcome::Done(Err(cancelled()))),
                    Ok(false) => self.backend.start(id, Job::Write { fd, file, source, position, in_flight }),
                    other => self.finish(id, Outcome::Done(other.map(drop))),
                }
            }
            Job::Send { fd, stream, mut rest, in_flight } => {
                match result.and_then(|count| require_progress(count, 1).map(|()| rest.advance(count))) {
                    Ok(false) if self.is_cancelled(id) => self.finish(id, Outcome::Done(Err(cancelled()))),
                    Ok(false) => self.backend.start(id, Job::Send { fd, stream, rest, in_flight }),
                    other => self.finish(id, Outcome::Done(other.map(drop))),
                }
            }
            Job::Sync { .. } | Job::Allocate { .. } | Job::Close { .. } => {
                self.finish(id, Outcome::Done(result.map(drop)));
            }
            Job::Accept { address, .. } => {
                // SAFETY: The kernel has just returned this descriptor, so it has no other owner.
                let socket = result.and_then(|_| unsafe { sys::owned(raw_result) });
                let accepted = socket.and_then(|fd| {
                    // Report `ConnectionAborted`, because a connection that has broken is not a listener failure.
                    let peer = socket::set_no_delay(&fd).and_then(|()| address.to_address());
                    let peer = peer.map_err(|error| io::Error::new(io::ErrorKind::ConnectionAborted, error))?;
                    Ok((self.register_fd(fd, FdKind::Socket), peer))
                });
                self.finish(id, Outcome::Accepted(accepted));
            }
            Job::Connect { socket, peer, .. } => {
                let connected = result.map(|_| (self.register_fd(socket, FdKind::Socket), peer));
                self.finish(id, Outcome::Connected(connected));
            }
            Job::Recv { fd, mut buffer, .. } => {
                if let Ok(count) = result {
                    // SAFETY: The kernel reported that it wrote `count` bytes at the start of the spare capacity.
                    unsafe { buffer.advance_mut(count) };
                }
                let open = self.open[fd_index(fd)].as_mut().expect("the job kept the socket open");
                open.is_drained = buffer.len() < buffer.capacity();
                self.finish(id, Outcome::Received(result, buffer));
            }
        }
    }

    fn blocking_call_done(&mut self, id: OpId, result: BlockingResult) {
        let outcome = match result {
            BlockingResult::Done(result) => Outcome::Done(result),
            BlockingResult::Opened(Ok(opened)) => {
                Outcome::Opened(Ok(self.register_fd(opened.fd, FdKind::File { stable_writes: opened.stable_writes })))
            }
            BlockingResult::Opened(Err(error)) => Outcome::Opened(Err(error)),
            BlockingResult::Fs(response) => Outcome::Fs(response),
            BlockingResult::Locked(Ok(fd)) => {
                let number = self.register_fd(fd, FdKind::File { stable_writes: false });
                Outcome::Fs(Ok(FsResponse::Locked(number)))
            }
            BlockingResult::Locked(Err(error)) => Outcome::Fs(Err(error)),
        };
        self.finish(id, outcome);
    }

    fn drain_blocking_results(&mut self) {
        for FinishedCall { id, result, .. } in self.inbox.take() {
            self.blocking_call_done(id, result);
        }
    }

    fn drain_finished_jobs(&mut self) {
        let mut finished = std::mem::take(&mut self.finished_jobs);
        self.backend.drain_finished(&mut finished);
        for FinishedJob { id, job, result } in finished.drain(..) {
            // SAFETY: `Backend` guarantees that this is the job's result.
            unsafe { self.job_done(id, job, result) };
        }
        self.finished_jobs = finished;
    }

    fn timeout(&self, wait: Wait) -> Timeout {
        if !self.ready.is_empty() {
            return Timeout::Zero;
        }
        match wait {
            Wait::No => Timeout::Zero,
            Wait::Forever => Timeout::Never,
            Wait::Until(deadline) => {
                let rest = deadline - self.now();
                if rest.is_zero() { Timeout::Zero } else { Timeout::After(rest) }
            }
        }
    }
}

/// Returns whether a job that failed with this result should be resubmitted unchanged.
fn is_transient(result: i32) -> bool {
    result == -libc::EINTR || result == -libc::EAGAIN
}

fn require_progress(count: usize, least: usize) -> io::Result<()> {
    if count >= least { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

impl<B: Backend> Driver for LinuxDriver<B> {
    fn push(&mut self, id: OpId, op: Op) {
        match op {
            Op::Open { path, options } => self
                .run_file_call(id, FilePool::General, move || BlockingResult::Opened(fs_calls::open(&path, options))),
            Op::Close { number } => self.close(id, number),
            Op::Fs(call) => self.run_file_call(id, call.pool(), move || fs_calls::call(call)),
            Op::Blocking(call) => blocking_pool::submit_closure(&self.inbox, id, call),
            Op::Size { file } => {
                let size = sys::with_file(self.opened(&file).fd.as_fd(), |file| file.metadata().map(|m| m.len()));
                self.finish(id, Outcome::Size(size));
            }
            Op::Read { file, buffer, position } => {
                self.backend.start(id, Job::Read { fd: self.fd(&file), file, buffer, position })
            }
            Op::Write { file, mut blocks, position, in_flight } => {
                let OpenFd { fd, kind, .. } = self.opened(&file);
                let stable_writes = matches!(kind, FdKind::File { stable_writes: true });
                let bounce = stable_writes.then(|| blocks.take_last_block(&self.bounce_arena));
                let source = WriteBuffers::new(blocks, bounce);
                self.backend.start(id, Job::Write { fd: fd.as_raw_fd(), file, source, position, in_flight });
            }
            Op::WriteBuffered { file, bytes, position } => self.offload_buffered_write(id, &file, bytes, position),
            Op::Sync { file } => self.backend.start(id, Job::Sync { fd: self.fd(&file), _handle: file }),
            Op::Allocate { file, len } => {
                self.backend.start(id, Job::Allocate { fd: self.fd(&file), _handle: file, len })
            }
            Op::Truncate { file, len } => match self.opened(&file).fd.try_clone() {
                Ok(fd) => {
                    let truncate = move || BlockingResult::Done(std::fs::File::from(fd).set_len(len));
                    self.run_file_call(id, FilePool::General, truncate);
                }
                Err(error) => self.finish(id, Outcome::Done(Err(error))),
            },
            Op::Accept { listener } => {
                let fd = self.fd(&listener);
                self.backend.start(id, Job::Accept { fd, _handle: listener, address: RawAddress::empty() });
            }
            Op::Connect { address: peer } => match socket::stream_socket(&peer, B::SOCKET_FLAGS) {
                Ok(socket) => self.backend.start(id, Job::Connect { socket, address: RawAddress::new(peer), peer }),
                Err(error) => self.finish(id, Outcome::Connected(Err(error))),
            },
            Op::Recv { stream, buffer } => {
                // A buffer that holds part of a message is likely to find the rest at once.
                let fd = self.fd(&stream);
                let poll_first = self.opened(&stream).is_drained && buffer.is_empty();
                self.backend.start(id, Job::Recv { fd, _handle: stream, buffer, poll_first });
            }
            Op::Send { stream, parts, in_flight } => {
                let fd = self.fd(&stream);
                self.backend.start(id, Job::Send { fd, stream, rest: SendBuffers::new(parts), in_flight });
            }
            Op::Shutdown { stream } => self.finish(id, Outcome::Done(socket::shutdown_writes(self.fd(&stream)))),
        }
    }

    fn cancel(&mut self, id: OpId) {
        if self.backend.jobs().contains(id) {
            self.backend.cancel(id);
            self.cancelled.insert(id);
        }
    }

    fn turn(&mut self, wait: Wait, completions: &mut Vec<Completion>) {
        self.drain_blocking_results();
        self.backend.wait(self.timeout(wait));
        self.drain_finished_jobs();
        self.drain_blocking_results();
        completions.append(&mut self.ready);
    }

    fn listen(&mut self, address: SocketAddr) -> io::Result<(u64, SocketAddr)> {
        let (socket, address) = socket::listening_socket(address, B::SOCKET_FLAGS)?;
        Ok((self.register_fd(socket, FdKind::Socket), address))
    }

    fn try_write_buffered(&mut self, file: &Handle, bytes: &[u8], position: u64) -> Option<io::Result<()>> {
        let now = monotonic_now().as_duration();
        let write = |file: &std::fs::File| self.buffered_writer.write(file, bytes, position, now);
        (!self.buffered_writer.should_offload(now)).then(|| sys::with_file(self.opened(file).fd.as_fd(), write))
    }

    fn buffer_in_kernel(&mut self, stream: &Handle, bytes: usize) -> usize {
        // The next receive reports the error of a broken socket.
        socket::buffer_in_kernel(&self.opened(stream).fd, bytes).unwrap_or(0)
    }

    fn detach_stream(&mut self, number: u64) -> DetachedSocket {
        let open = self.open[number.into_usize()].take().expect("handle used after close");
        self.backend.forget_socket(open.fd.as_raw_fd());
        Box::new(open.fd)
    }

    fn attach_stream(&mut self, socket: DetachedSocket) -> Option<u64> {
        let fd = socket.downcast::<OwnedFd>().expect("every shard of a real process has this driver");
        // Only some shards may have fallen back to epoll, which needs non-blocking sockets.
        let socket = std::net::TcpStream::from(*fd);
        socket.set_nonblocking(B::SOCKET_FLAGS & libc::SOCK_NONBLOCK != 0).expect("an open socket has a blocking mode");
        Some(self.register_fd(socket.into(), FdKind::Socket))
    }

    fn resolver(&self) -> Resolver {
        Resolver::system().clone()
    }

    fn now(&self) -> Instant {
        monotonic_now()
    }

    fn blocking_clock(&self) -> fn() -> Instant {
        monotonic_now
    }

    fn wall_clock_ms(&self) -> i64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    }

    fn fill_random(&mut self, bytes: &mut [u8]) {
        self.random.fill(bytes);
    }

    fn thread_usage(&self) -> Option<ThreadUsage> {
        sys::thread_usage()
    }

    fn unparker(&self) -> Arc<dyn Unpark> {
        Arc::new(Unparker { event: self.backend.event(), ring: self.backend.ring() })
    }

    fn wake_shard(&mut self, other: &Arc<dyn Unpark>) {
        self.backend.wake_shard(other);
    }

    fn stop(&mut self) {
        self.stopping = true;
        for id in self.backend.jobs().ids() {
            self.backend.cancel(id);
        }
        while !self.backend.jobs().is_empty() || self.inbox.awaited_in_flight() > 0 {
            // The blocking pool signals the eventfd when a file system call finishes, which ends this wait.
            self.backend.wait(Timeout::Never);
            self.drain_finished_jobs();
            self.drain_blocking_results();
        }
        self.backend.stop();
        self.ready.clear();
        self.open.clear();
    }
}

/// Wakes a shard, either with a ring-to-ring message or, from any thread, through its eventfd.
struct Unparker {
    event: Arc<OwnedFd>,
    ring: Option<RawFd>,
}

impl Unpark for Unparker {
    fn wake(&self) {
        sys::signal_eventfd(&self.event);
    }

    fn ring(&self) -> Option<i32> {
        self.ring
    }
}

/// A buffered reader of `/dev/urandom`.
struct RandomBytes {
    source: std::fs::File,
    bytes: [u8; 512],
    used: usize,
}

impl RandomBytes {
    fn new() -> io::Result<RandomBytes> {
        Ok(RandomBytes { source: std::fs::File::open("/dev/urandom")?, bytes: [0; 512], used: 512 })
    }

    fn fill(&mut self, bytes: &mut [u8]) {
        for byte in bytes {
            if self.used == self.bytes.len() {
                self.source.read_exact(&mut self.bytes).expect("failed to read /dev/urandom");
                self.used = 0;
            }
            *byte = std::mem::take(&mut self.bytes[self.used]);
            self.used += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use std::sync::Mutex;

    use super::*;

    #[test]
    fn dns_lookup_is_not_blocked_by_busy_blocking_pool() {
        let mut driver = LinuxDriver::<ring::Ring>::new().unwrap();
        let gate = Arc::new(Mutex::new(()));
        let closed = gate.lock().unwrap();
        for slot in 1..=u32::try_from(*blocking_pool::MAX_THREADS).unwrap() {
            let gate = Arc::clone(&gate);
            let wait = move || {
                let _open = gate.lock().unwrap();
            };
            driver.push(OpId::new(slot, 1), Op::Blocking(Box::new(wait)));
        }
        let resolution = driver.resolver().resolve_blocking("localhost", 1, Duration::from_secs(20));
        drop(closed);
        assert!(resolution.unwrap().addresses[0].ip().is_loopback());
        driver.stop();
    }

    #[test]
    fn only_a_deleted_file_is_closed_on_a_pool() {
        let path = std::env::temp_dir().join(format!("sakia-close-{}", std::process::id()));
        let mut driver = LinuxDriver::<ring::Ring>::new().unwrap();
        for (slot, is_deleted) in [(0, false), (1, true)] {
            let file = std::fs::File::create(&path).unwrap();
            let number = driver.register_fd(file.into(), FdKind::File { stable_writes: false });
            if is_deleted {
                std::fs::remove_file(&path).unwrap();
            }
            let id = OpId::new(slot, 1);
            driver.push(id, Op::Close { number });
            assert_eq!(driver.backend.jobs().contains(id), !is_deleted);
        }
        driver.stop();
    }

    #[test]
    fn buffered_write_runs_on_the_pool_after_a_slow_one() {
        let path = std::env::temp_dir().join(format!("sakia-buffered-write-{}", std::process::id()));
        let file = std::fs::File::create(&path).unwrap();
        let mut driver = LinuxDriver::<ring::Ring>::new().unwrap();
        let core = crate::executor::Core::new(String::new(), Box::new(LinuxDriver::<epoll::Epoll>::new().unwrap()));
        let file = Handle::new(driver.register_fd(file.into(), FdKind::File { stable_writes: false }), &core);
        driver.try_write_buffered(&file, b"on the shard", 0).unwrap().unwrap();
        driver.buffered_writer.record(Duration::ZERO, Duration::MAX / 2);
        assert!(driver.try_write_buffered(&file, b"pool!", 7).is_none());
        driver.push(OpId::new(0, 1), Op::WriteBuffered { file, bytes: "pool!".into(), position: 7 });
        let mut completions = Vec::new();
        let limit = driver.now() + Duration::from_secs(20);
        while completions.is_empty() && driver.now() < limit {
            driver.turn(Wait::Until(limit), &mut completions);
        }
        assert!(matches!(completions[..], [Completion { outcome: Outcome::Done(Ok(())), .. }]));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "on the pool!");
        std::fs::remove_file(path).unwrap();
        driver.stop();
    }

    #[test]
    fn epoll_timeout_is_not_rounded_to_milliseconds() {
        let mut driver = LinuxDriver::<epoll::Epoll>::new().unwrap();
        let nap = Duration::from_micros(100);
        // A busy machine prolongs most waits, but one short wait proves the precision.
        let has_short_wait = (0..10_000).any(|_| {
            let start = driver.now();
            driver.turn(Wait::Until(start + nap), &mut Vec::new());
            let waited = driver.now() - start;
            assert!(waited >= nap, "the wait ended after {waited:?}");
            waited < Duration::from_millis(1)
        });
        assert!(has_short_wait);
    }
}
