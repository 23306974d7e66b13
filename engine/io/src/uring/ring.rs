//! The low-level io_uring wrapper. It contains every pointer passed to the kernel and every system call that std does
//! not provide.
//!
//! # Invariants
//! - A job and its buffers stay in `jobs` from `start` until the kernel completes it. Dropping the ring earlier leaks
//!   them. All pointers refer to heap memory, so a job may move within `jobs`.
//! - A job's descriptor stays open until the job completes, because the job holds its handle or is itself the close.
#![expect(unsafe_code, reason = "the kernel reads and writes memory by address")]

use std::collections::VecDeque;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::mem::{ManuallyDrop, MaybeUninit};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Once};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use io_uring::types::{CancelBuilder, Fd, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{IoUring, opcode, squeue};

use crate::driver::{Handle, InFlightGuard, OpId, ThreadUsage};
use crate::fs::DiskSpace;
use crate::limits::{BULK_TIME_SLICE, LISTEN_BACKLOG, RING_COMPLETIONS, RING_ENTRIES, SEND_PARTS_MAX};
use crate::memory::{BLOCK, BlockLease, ReadBuffer};

/// Marks the `user_data` of the ring's internal entries. All other entries carry an `OpId`.
const INTERNAL: u64 = 1 << 63;
const EVENT_READ: u64 = INTERNAL | 1 << 32;
/// The `user_data` of a wakeup message received from another shard.
const WOKEN: u64 = INTERNAL | 2 << 32;
/// The `user_data` of entries whose completions are discarded.
const IGNORED: u64 = INTERNAL | 3 << 32;
/// The `user_data` of a wakeup message that failed. The low 32 bits identify the target shard.
const WAKE_FAILED: u64 = INTERNAL | 4 << 32;

/// Makes a receive wait for the socket to become readable before it first tries to read.
const IORING_RECVSEND_POLL_FIRST: u16 = 1;

/// An operation submitted to the kernel, together with the buffers and the handle that it must keep alive.
pub(super) enum Job {
    Read { fd: RawFd, file: Handle, buffer: ReadBuffer, position: u64 },
    Write { fd: RawFd, file: Handle, source: WriteBuffers, position: u64, in_flight: InFlightGuard },
    Sync { fd: RawFd, _handle: Handle },
    Allocate { fd: RawFd, _handle: Handle, len: u64 },
    Close { fd: RawFd },
    Accept { fd: RawFd, _handle: Handle, address: Box<RawAddress> },
    Connect { socket: OwnedFd, address: Box<RawAddress>, peer: SocketAddr },
    Recv { fd: RawFd, _handle: Handle, buffer: BytesMut, poll_first: bool },
    Send { fd: RawFd, stream: Handle, rest: SendBuffers, in_flight: InFlightGuard },
}

/// The buffers and progress of a write.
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

    /// Returns a pointer to the iovecs of the unwritten data and their count, which is 1 or 2.
    fn vectors(&mut self) -> (*const libc::iovec, u32) {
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

/// The unsent buffers of a send.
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

    fn entry(&mut self, fd: Fd) -> squeue::Entry {
        let flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
        if self.parts.len() == 1 {
            let only = &self.parts[0];
            let len = u32::try_from(only.len()).unwrap_or(u32::MAX);
            return opcode::Send::new(fd, only.as_ptr(), len).flags(flags).build();
        }
        self.vectors.clear();
        let vector = |part: &Bytes| libc::iovec { iov_base: part.as_ptr().cast_mut().cast(), iov_len: part.len() };
        self.vectors.extend(self.parts.iter().take(SEND_PARTS_MAX).map(vector));
        // SAFETY: An all-zero `msghdr` is a valid empty header.
        let header = self.header.get_or_insert_with(|| Box::new(unsafe { std::mem::zeroed() }));
        header.msg_iov = self.vectors.as_mut_ptr();
        header.msg_iovlen = self.vectors.len();
        opcode::SendMsg::new(fd, &raw const **header).flags(flags.cast_unsigned()).build()
    }
}

/// A socket address in the kernel's representation.
pub(super) struct RawAddress {
    storage: libc::sockaddr_storage,
    len: libc::socklen_t,
}

impl RawAddress {
    pub(super) fn empty() -> Box<RawAddress> {
        // SAFETY: An all-zero `sockaddr_storage` is valid and has family `AF_UNSPEC`.
        let storage = unsafe { std::mem::zeroed() };
        Box::new(RawAddress { storage, len: socklen(size_of::<libc::sockaddr_storage>()) })
    }

    pub(super) fn new(address: SocketAddr) -> Box<RawAddress> {
        let mut raw = RawAddress::empty();
        let storage = &raw mut raw.storage;
        match address {
            SocketAddr::V4(v4) => {
                let value = libc::sockaddr_in {
                    sin_family: family(libc::AF_INET),
                    sin_port: v4.port().to_be(),
                    sin_addr: libc::in_addr { s_addr: u32::from(*v4.ip()).to_be() },
                    sin_zero: [0; 8],
                };
                // SAFETY: `sockaddr_storage` has sufficient size and alignment for `sockaddr_in`.
                unsafe { storage.cast::<libc::sockaddr_in>().write(value) };
                raw.len = socklen(size_of::<libc::sockaddr_in>());
            }
            SocketAddr::V6(v6) => {
                let value = libc::sockaddr_in6 {
                    sin6_family: family(libc::AF_INET6),
                    sin6_port: v6.port().to_be(),
                    sin6_flowinfo: v6.flowinfo(),
                    sin6_addr: libc::in6_addr { s6_addr: v6.ip().octets() },
                    sin6_scope_id: v6.scope_id(),
                };
                // SAFETY: `sockaddr_storage` has sufficient size and alignment for `sockaddr_in6`.
                unsafe { storage.cast::<libc::sockaddr_in6>().write(value) };
                raw.len = socklen(size_of::<libc::sockaddr_in6>());
            }
        }
        raw
    }

    pub(super) fn to_address(&self) -> io::Result<SocketAddr> {
        let storage = &raw const self.storage;
        match libc::c_int::from(self.storage.ss_family) {
            libc::AF_INET => {
                // SAFETY: The family is `AF_INET`, so the storage holds a `sockaddr_in`.
                let value = unsafe { storage.cast::<libc::sockaddr_in>().read() };
                let ip = Ipv4Addr::from(u32::from_be(value.sin_addr.s_addr));
                Ok(SocketAddr::new(IpAddr::V4(ip), u16::from_be(value.sin_port)))
            }
            libc::AF_INET6 => {
                // SAFETY: The family is `AF_INET6`, so the storage holds a `sockaddr_in6`.
                let value = unsafe { storage.cast::<libc::sockaddr_in6>().read() };
                let ip = Ipv6Addr::from(value.sin6_addr.s6_addr);
                Ok(SocketAddr::new(IpAddr::V6(ip), u16::from_be(value.sin6_port)))
            }
            other => Err(io::Error::other(format!("unsupported socket address family {other}"))),
        }
    }
}

fn socklen(len: usize) -> libc::socklen_t {
    libc::socklen_t::try_from(len).expect("length fits in socklen_t")
}

fn family(family: libc::c_int) -> libc::sa_family_t {
    libc::sa_family_t::try_from(family).expect("address family fits in sa_family_t")
}

/// An event from the completion queue.
pub(super) enum Event {
    /// A job completed with this result. A negative result is a negated `errno`.
    Done(OpId, Job, i32),
    /// The wakeup message to the shard with this index could not be delivered.
    WakeFailed(usize),
}

pub(super) struct Ring {
    ring: IoUring,
    jobs: Vec<Option<(OpId, Job)>>,
    in_kernel: usize,
    /// Entries that did not fit in the submission queue, in submission order.
    backlog: VecDeque<squeue::Entry>,
    /// The eventfd that other threads write to wake this ring.
    event: Arc<OwnedFd>,
    event_count: Box<u64>,
    event_armed: bool,
    rearm_event: bool,
    completed: Vec<(u64, i32)>,
}

impl Ring {
    /// Creates a ring. It must be called on the thread that will use the ring.
    pub(super) fn new() -> io::Result<Ring> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .setup_submit_all()
            .setup_cqsize(RING_COMPLETIONS)
            .build(RING_ENTRIES)?;
        // A seccomp filter can deny each system call separately, and `enter` cannot report an error.
        ring.submit()?;
        // By default, the kernel's workers for this thread may run on any CPU, including those of pinned shards.
        match process_cpus().and_then(|cpus| ring.submitter().register_iowq_aff(&cpus)) {
            Ok(()) => {}
            Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EACCES | libc::ENOSYS)) => {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| {
                    tracing::warn!(
                        %error,
                        "io_uring_register is not permitted, so the kernel's io_uring workers may run on any CPU; \
                         allow it in the seccomp profile"
                    );
                });
            }
            Err(error) => tracing::debug!(%error, "failed to set the CPU affinity of the io_uring workers"),
        }
        // SAFETY: The call takes no pointers, and its result is checked.
        let event = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        let mut ring = Ring {
            ring,
            jobs: Vec::new(),
            in_kernel: 0,
            backlog: VecDeque::new(),
            event: Arc::new(owned(event)?),
            event_count: Box::new(0),
            event_armed: false,
            rearm_event: true,
            completed: Vec::new(),
        };
        ring.arm_event();
        Ok(ring)
    }

    pub(super) fn fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }

    pub(super) fn event(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.event)
    }

    pub(super) fn in_kernel(&self) -> usize {
        self.in_kernel
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_kernel == 0 && !self.event_armed
    }

    /// Queues a job for submission. A partially completed job is queued again for its remainder.
    pub(super) fn start(&mut self, id: OpId, mut job: Job) {
        let entry = entry_of(&mut job).user_data(id.to_u64());
        let slot = id.slot();
        if slot >= self.jobs.len() {
            self.jobs.resize_with(slot + 1, || None);
        }
        let before = self.jobs[slot].replace((id, job));
        assert!(before.is_none(), "operation already has a job in flight");
        self.in_kernel += 1;
        self.queue(entry);
    }

    /// Requests cancellation of a job and returns whether the job is in flight. Its completion still arrives.
    pub(super) fn cancel(&mut self, id: OpId) -> bool {
        let known = matches!(self.jobs.get(id.slot()), Some(Some((other, _))) if *other == id);
        if known {
            self.queue_cancel(id.to_u64());
        }
        known
    }

    pub(super) fn cancel_jobs(&mut self) {
        let ids: Vec<u64> = self.jobs.iter().flatten().map(|(id, _)| id.to_u64()).collect();
        ids.into_iter().for_each(|id| self.queue_cancel(id));
    }

    /// Cancels the eventfd read, after which other threads can no longer wake this ring.
    pub(super) fn cancel_event(&mut self) {
        self.rearm_event = false;
        if self.event_armed {
            self.queue_cancel(EVENT_READ);
        }
    }

    fn queue_cancel(&mut self, user_data: u64) {
        let cancel = opcode::AsyncCancel2::new(CancelBuilder::user_data(user_data)).build();
        self.queue(cancel.flags(squeue::Flags::SKIP_SUCCESS).user_data(IGNORED));
    }

    /// Sends a wakeup message to another ring. A failure is reported as `Event::WakeFailed(number)`.
    pub(super) fn wake(&mut self, ring: RawFd, number: u32) {
        let message = opcode::MsgRingData::new(Fd(ring), 0, WOKEN, None).build();
        self.queue(message.flags(squeue::Flags::SKIP_SUCCESS).user_data(WAKE_FAILED | u64::from(number)));
    }

    fn arm_event(&mut self) {
        let read = opcode::Read::new(Fd(self.event.as_raw_fd()), (&raw mut *self.event_count).cast(), 8).build();
        self.queue(read.user_data(EVENT_READ));
        self.event_armed = true;
    }

    fn queue(&mut self, entry: squeue::Entry) {
        self.backlog.push_back(entry);
        self.fill_submission();
    }

    fn fill_submission(&mut self) {
        let mut submission = self.ring.submission();
        while let Some(entry) = self.backlog.front() {
            // SAFETY: Every entry points to memory owned by a job in `jobs` (see `entry_of`), points to `event_count`,
            // which lives as long as the ring or is leaked, or contains no pointer.
            if unsafe { submission.push(entry) }.is_err() {
                break;
            }
            self.backlog.pop_front();
        }
    }

    /// Submits queued entries and blocks for a completion as long as `wait` allows.
    pub(super) fn enter(&mut self, wait: RingWait) {
        while !self.backlog.is_empty() {
            if self.ring.submit().is_err() {
                // The completion queue is full (`EBUSY`). The caller drains it and calls again.
                return;
            }
            self.fill_submission();
        }
        let result = match wait {
            RingWait::No => {
                let submission = self.ring.submission();
                let idle = submission.is_empty() && !submission.taskrun() && !submission.cq_overflow();
                drop(submission);
                if idle { Ok(0) } else { self.ring.submit() }
            }
            RingWait::Forever => self.ring.submit_and_wait(1),
            RingWait::AtMost(duration) => {
                let limit = Timespec::from(duration);
                self.ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&limit))
            }
        };
        if let Err(error) = result {
            // `ETIME` is a timeout and `EINTR` a signal. After `EBUSY` or `EAGAIN`, the caller drains completions and
            // calls again.
            let expected = [libc::ETIME, libc::EINTR, libc::EBUSY, libc::EAGAIN];
            assert!(error.raw_os_error().is_some_and(|code| expected.contains(&code)), "io_uring_enter: {error}");
        }
    }

    /// Drains the completion queue into `events`.
    pub(super) fn drain_completions(&mut self, events: &mut Vec<Event>) {
        let mut completed = std::mem::take(&mut self.completed);
        completed.extend(self.ring.completion().map(|entry| (entry.user_data(), entry.result())));
        for (user_data, result) in completed.drain(..) {
            if user_data & INTERNAL == 0 {
                let id = OpId::from_u64(user_data);
                let (known, job) = self.jobs[id.slot()].take().expect("completion must belong to an in-flight job");
                assert_eq!(known, id, "completion does not match the job in its slot");
                self.in_kernel -= 1;
                events.push(Event::Done(id, job, result));
                continue;
            }
            match user_data & !0xffff_ffff {
                EVENT_READ => {
                    self.event_armed = false;
                    if self.rearm_event {
                        self.arm_event();
                    }
                }
                WAKE_FAILED => {
                    let number = usize::try_from(user_data & 0xffff_ffff).expect("u32 fits in usize");
                    events.push(Event::WakeFailed(number));
                }
                _ => {}
            }
        }
        self.completed = completed;
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        if !self.is_idle() {
            // Leak the buffers, because the kernel may still write to them.
            std::mem::forget(std::mem::take(&mut self.jobs));
            Box::leak(std::mem::take(&mut self.event_count));
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum RingWait {
    No,
    AtMost(std::time::Duration),
    Forever,
}

/// Builds the submission queue entry for a job. Its pointers refer to heap memory that the job owns.
fn entry_of(job: &mut Job) -> squeue::Entry {
    match job {
        Job::Read { fd, buffer, position, .. } => {
            let at = *position + u64::try_from(buffer.filled()).expect("length fits in u64");
            let len = u32::try_from(buffer.capacity() - buffer.filled()).expect("a read is bounded by READ_BYTES_MAX");
            opcode::Read::new(Fd(*fd), buffer.spare(), len).offset(at).build()
        }
        Job::Write { fd, source, position, .. } => {
            let at = *position + u64::try_from(source.written).expect("length fits in u64");
            let (vectors, count) = source.vectors();
            opcode::Writev::new(Fd(*fd), vectors, count).offset(at).build()
        }
        Job::Sync { fd, .. } => opcode::Fsync::new(Fd(*fd)).flags(FsyncFlags::DATASYNC).build(),
        Job::Allocate { fd, len, .. } => opcode::Fallocate::new(Fd(*fd), *len).mode(libc::FALLOC_FL_KEEP_SIZE).build(),
        Job::Close { fd } => opcode::Close::new(Fd(*fd)).build(),
        Job::Accept { fd, address, .. } => {
            let storage = (&raw mut address.storage).cast();
            opcode::Accept::new(Fd(*fd), storage, &raw mut address.len).flags(libc::SOCK_CLOEXEC).build()
        }
        Job::Connect { socket, address, .. } => {
            opcode::Connect::new(Fd(socket.as_raw_fd()), (&raw const address.storage).cast(), address.len).build()
        }
        Job::Recv { fd, buffer, poll_first, .. } => {
            let spare = buffer.spare_capacity_mut();
            let len = u32::try_from(spare.len()).unwrap_or(u32::MAX);
            let flags = if *poll_first { IORING_RECVSEND_POLL_FIRST } else { 0 };
            opcode::Recv::new(Fd(*fd), spare.as_mut_ptr().cast(), len).ioprio(flags).build()
        }
        Job::Send { fd, rest, .. } => rest.entry(Fd(*fd)),
    }
}

/// Marks the bytes that a completed `Job::Read` wrote as filled.
pub(super) fn advance_read(buffer: &mut ReadBuffer, count: usize) {
    // SAFETY: The kernel reported that it wrote `count` bytes at `spare()`.
    unsafe { buffer.advance(count) };
}

/// Extends the buffer over the bytes that a completed `Job::Recv` wrote.
pub(super) fn advance_recv(buffer: &mut BytesMut, count: usize) {
    // SAFETY: The kernel reported that it wrote `count` bytes at the start of the spare capacity.
    unsafe { buffer.advance_mut(count) };
}

/// Takes ownership of a descriptor returned by a system call or a completion. A negative value yields the last OS
/// error.
pub(super) fn owned(result: RawFd) -> io::Result<OwnedFd> {
    match result {
        ..0 => Err(io::Error::last_os_error()),
        // SAFETY: The kernel has just returned this descriptor, so it has no other owner.
        fd => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
    }
}

/// Calls a closure with a borrowed descriptor wrapped as a `std::fs::File`.
pub(super) fn with_file<R>(fd: BorrowedFd<'_>, action: impl FnOnce(&File) -> R) -> R {
    // SAFETY: The descriptor is borrowed for the whole call, and `ManuallyDrop` prevents it from being closed.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(fd.as_raw_fd()) });
    action(&file)
}

fn check(result: impl Into<i64>) -> io::Result<()> {
    if result.into() < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn socket(address: &SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // SAFETY: The call takes no pointers, and its result is checked.
    owned(unsafe { libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0) })
}

fn set_option(fd: &OwnedFd, level: libc::c_int, option: libc::c_int) -> io::Result<()> {
    let on: libc::c_int = 1;
    let len = socklen(size_of::<libc::c_int>());
    // SAFETY: `on` outlives the call and is `len` bytes long.
    check(unsafe { libc::setsockopt(fd.as_raw_fd(), level, option, (&raw const on).cast(), len) })
}

pub(super) fn set_no_delay(fd: &OwnedFd) -> io::Result<()> {
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY)
}

/// Creates a socket for `Job::Connect`.
pub(super) fn stream_socket(address: &SocketAddr) -> io::Result<OwnedFd> {
    let socket = socket(address)?;
    set_no_delay(&socket)?;
    Ok(socket)
}

/// Creates a listening socket and returns it with its bound address.
pub(super) fn listening_socket(address: SocketAddr) -> io::Result<(OwnedFd, SocketAddr)> {
    let socket = socket(&address)?;
    set_option(&socket, libc::SOL_SOCKET, libc::SO_REUSEADDR)?;
    set_option(&socket, libc::SOL_SOCKET, libc::SO_REUSEPORT)?;
    let raw = RawAddress::new(address);
    // SAFETY: `raw` outlives the call and holds an address of `raw.len` bytes.
    check(unsafe { libc::bind(socket.as_raw_fd(), (&raw const raw.storage).cast(), raw.len) })?;
    // SAFETY: The call takes no pointers.
    check(unsafe { libc::listen(socket.as_raw_fd(), LISTEN_BACKLOG) })?;
    let mut bound = RawAddress::empty();
    let bound = &mut *bound;
    // SAFETY: Both pointers are valid for the call, and `len` is the size of `storage`.
    check(unsafe { libc::getsockname(socket.as_raw_fd(), (&raw mut bound.storage).cast(), &raw mut bound.len) })?;
    let address = bound.to_address()?;
    Ok((socket, address))
}

/// Shuts down the write half of a socket.
pub(super) fn shutdown_writes(fd: RawFd) -> io::Result<()> {
    // SAFETY: The call takes no pointers.
    check(unsafe { libc::shutdown(fd, libc::SHUT_WR) })
}

/// Restricts the calling thread to `cpus`. The threads that it spawns afterwards inherit the restriction.
///
/// The blocking pool and io_uring's kernel workers use the CPUs of the process's main thread, even if a pinned shard
/// starts them. Restricting the main thread before the first shard starts therefore applies to all threads that are
/// not pinned.
///
/// # Errors
/// Fails if a CPU number is 1,024 or higher, or if the process may use none of the CPUs.
pub fn set_thread_cpus(cpus: &[usize]) -> io::Result<()> {
    let bits = 8 * size_of::<libc::cpu_set_t>();
    // SAFETY: An all-zero `cpu_set_t` is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for &cpu in cpus {
        if cpu >= bits {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("CPU index {cpu} must be below {bits}")));
        }
        // SAFETY: `cpu` was bounds-checked above.
        unsafe { libc::CPU_SET(cpu, &mut set) };
    }
    set_affinity(&set)
}

/// Gives the calling thread the CPU affinity of the process's main thread.
pub(super) fn use_process_cpus() -> io::Result<()> {
    set_affinity(&process_cpus()?)
}

fn process_cpus() -> io::Result<libc::cpu_set_t> {
    // SAFETY: An all-zero `cpu_set_t` is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: `set` outlives the call and has the given size.
    check(unsafe { libc::sched_getaffinity(libc::getpid(), size_of_val(&set), &raw mut set) })?;
    Ok(set)
}

fn set_affinity(set: &libc::cpu_set_t) -> io::Result<()> {
    // SAFETY: `set` outlives the call and has the given size.
    check(unsafe { libc::sched_setaffinity(0, size_of_val(set), set) })
}

/// Returns the CPU and the CPU time of the calling thread.
pub(super) fn thread_usage() -> Option<ThreadUsage> {
    // SAFETY: All fields of `timespec` are integers, for which zero is valid.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: `time` is writable and outlives the call.
    check(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }).ok()?;
    // SAFETY: The call takes no pointers.
    let cpu = usize::try_from(unsafe { libc::sched_getcpu() }).ok()?;
    Some(ThreadUsage { cpu, cpu_time: Duration::new(time.tv_sec.try_into().ok()?, time.tv_nsec.try_into().ok()?) })
}

/// Switches the calling thread, and the threads that it spawns, to `SCHED_BATCH` with a long time slice.
///
/// These threads never preempt others when they wake. Since Linux 6.12, threads with a shorter slice also preempt them.
/// Their CPU share is unchanged.
pub(crate) fn schedule_as_bulk() -> io::Result<()> {
    // SAFETY: All fields of `sched_attr` are integers, for which zero is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: `attributes` outlives the call and has the given size.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0) })?;
    attributes.sched_policy = libc::SCHED_BATCH.cast_unsigned();
    attributes.sched_priority = 0;
    attributes.sched_runtime =
        u64::try_from(BULK_TIME_SLICE.as_nanos()).expect("time slice in nanoseconds fits in u64");
    // SAFETY: `attributes` outlives the call, and `sched_getattr` has set its size field.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) })
}

/// Syncs the file system that holds `path`. The call blocks.
pub(super) fn sync_file_system(path: &Path) -> io::Result<()> {
    let dir = std::fs::File::open(path)?;
    // SAFETY: The descriptor stays open during the call, which takes no pointers.
    check(unsafe { libc::syncfs(dir.as_raw_fd()) })
}

/// Measures the file system that holds `path`. The call may block.
pub(super) fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut stats = MaybeUninit::<libc::statvfs>::zeroed();
    // SAFETY: `path` is NUL-terminated and `stats` is writable. Both outlive the call.
    if unsafe { libc::statvfs(path.as_ptr(), stats.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: The struct consists of integers, and all of its bytes are initialized.
    let stats = unsafe { stats.assume_init() };
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Ok(DiskSpace { total_bytes: bytes(stats.f_blocks), usable_bytes: bytes(stats.f_bavail) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Arena;

    fn remaining(source: &mut WriteBuffers) -> Vec<(usize, usize)> {
        let count = usize::try_from(source.vectors().1).unwrap();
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

    #[test]
    fn raw_address_round_trips() {
        for text in ["10.1.2.3:9092", "[fe80::1]:65535", "[::]:0", "255.0.0.1:1"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(RawAddress::new(address).to_address().unwrap(), address);
        }
        assert!(RawAddress::empty().to_address().is_err());
    }
}
