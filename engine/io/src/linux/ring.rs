//! The io_uring backend, which passes every job to the kernel as a submission queue entry.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::{Arc, Once};

use io_uring::types::{CancelBuilder, Fd, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{IoUring, Probe, opcode, squeue};
use usize_cast::IntoUsize;

use super::job::{Backend, FinishedJob, Job, JobTable, SendBuffers, Timeout, read_position};
use super::sys::{eventfd, process_cpus};
use crate::driver::{OpId, Unpark};
use crate::limits::{RING_COMPLETIONS, RING_ENTRIES};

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

/// The operations that the ring submits.
const OPCODES: [u8; 12] = [
    opcode::Read::CODE,
    opcode::Writev::CODE,
    opcode::Fsync::CODE,
    opcode::Fallocate::CODE,
    opcode::Close::CODE,
    opcode::Accept::CODE,
    opcode::Connect::CODE,
    opcode::Recv::CODE,
    opcode::Send::CODE,
    opcode::SendMsg::CODE,
    opcode::AsyncCancel2::CODE,
    opcode::MsgRingData::CODE,
];

pub(super) struct Ring {
    ring: IoUring,
    jobs: JobTable,
    /// Entries that did not fit in the submission queue, in submission order.
    backlog: VecDeque<squeue::Entry>,
    /// The eventfd that other threads write to wake this ring.
    event: Arc<OwnedFd>,
    event_count: Box<u64>,
    event_armed: bool,
    rearm_event: bool,
    completed: Vec<(u64, i32)>,
    /// The shards that this shard has woken. A failed wakeup message identifies its target by index into this list.
    wake_targets: Vec<Arc<dyn Unpark>>,
}

// SAFETY: Each job finishes with the result of the completion queue entry that carries its ID.
unsafe impl Backend for Ring {
    const SOCKET_FLAGS: libc::c_int = 0;

    fn new() -> io::Result<Ring> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .setup_submit_all()
            .setup_cqsize(RING_COMPLETIONS)
            .build(RING_ENTRIES)?;
        // A seccomp filter can deny each system call separately, and `wait` cannot report an error.
        ring.submit()?;
        check_opcodes(&ring)?;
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
        let mut ring = Ring {
            ring,
            jobs: JobTable::default(),
            backlog: VecDeque::new(),
            event: Arc::new(eventfd()?),
            event_count: Box::new(0),
            event_armed: false,
            rearm_event: true,
            completed: Vec::new(),
            wake_targets: Vec::new(),
        };
        ring.arm_event();
        Ok(ring)
    }

    fn event(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.event)
    }

    fn ring(&self) -> Option<RawFd> {
        Some(self.ring.as_raw_fd())
    }

    fn jobs(&self) -> &JobTable {
        &self.jobs
    }

    fn start(&mut self, id: OpId, mut job: Job) {
        let entry = entry_of(&mut job).user_data(id.to_u64());
        self.jobs.insert(id, job);
        self.queue(entry);
    }

    fn cancel(&mut self, id: OpId) {
        self.queue_cancel(id.to_u64());
    }

    fn wait(&mut self, timeout: Timeout) {
        while !self.backlog.is_empty() {
            if self.ring.submit().is_err() {
                // The completion queue is full (`EBUSY`). The caller drains it and calls again.
                return;
            }
            self.fill_submission();
        }
        let result = match timeout {
            Timeout::Zero => {
                let submission = self.ring.submission();
                let idle = submission.is_empty() && !submission.taskrun() && !submission.cq_overflow();
                drop(submission);
                if idle { Ok(0) } else { self.ring.submit() }
            }
            Timeout::Never => self.ring.submit_and_wait(1),
            Timeout::After(duration) => {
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

    fn drain_finished(&mut self, finished: &mut Vec<FinishedJob>) {
        let mut completed = std::mem::take(&mut self.completed);
        completed.extend(self.ring.completion().map(|entry| (entry.user_data(), entry.result())));
        for (user_data, result) in completed.drain(..) {
            if user_data & INTERNAL == 0 {
                finished.push(self.jobs.finish(OpId::from_u64(user_data), result));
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
                    let number = (user_data & 0xffff_ffff).into_usize();
                    // The target ring is closed or full, so fall back to its eventfd.
                    self.wake_targets[number].wake();
                }
                _ => {}
            }
        }
        self.completed = completed;
    }

    fn wake_shard(&mut self, other: &Arc<dyn Unpark>) {
        let Some(ring) = other.ring() else { return other.wake() };
        let known = self.wake_targets.iter().position(|known| Arc::ptr_eq(known, other));
        let number = known.unwrap_or_else(|| {
            self.wake_targets.push(Arc::clone(other));
            self.wake_targets.len() - 1
        });
        let number = u32::try_from(number).expect("shard count fits in u32");
        let message = opcode::MsgRingData::new(Fd(ring), 0, WOKEN, None).build();
        self.queue(message.flags(squeue::Flags::SKIP_SUCCESS).user_data(WAKE_FAILED | u64::from(number)));
    }

    /// Cancels the eventfd read, after which other threads can no longer wake this ring.
    fn stop(&mut self) {
        self.rearm_event = false;
        if self.event_armed {
            self.queue_cancel(EVENT_READ);
        }
        while self.event_armed {
            self.wait(Timeout::Never);
            self.drain_finished(&mut Vec::new());
        }
    }
}

impl Ring {
    fn queue_cancel(&mut self, user_data: u64) {
        let cancel = opcode::AsyncCancel2::new(CancelBuilder::user_data(user_data)).build();
        self.queue(cancel.flags(squeue::Flags::SKIP_SUCCESS).user_data(IGNORED));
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
}

impl Drop for Ring {
    fn drop(&mut self) {
        if self.event_armed {
            // Leak the counter, because the kernel may still write to it.
            Box::leak(std::mem::take(&mut self.event_count));
        }
    }
}

/// Fails if the kernel reports that it lacks one of [`OPCODES`].
fn check_opcodes(ring: &IoUring) -> io::Result<()> {
    let mut probe = Probe::new();
    // The probe needs `io_uring_register`, which the ring can do without.
    if ring.submitter().register_probe(&mut probe).is_ok()
        && let Some(code) = OPCODES.into_iter().find(|code| !probe.is_supported(*code))
    {
        return Err(io::Error::new(io::ErrorKind::Unsupported, format!("the kernel lacks opcode {code}")));
    }
    Ok(())
}

/// Builds the submission queue entry for a job. Its pointers refer to heap memory that the job owns.
fn entry_of(job: &mut Job) -> squeue::Entry {
    match job {
        Job::Read { fd, buffer, position, .. } => {
            let at = read_position(buffer, *position);
            let len = u32::try_from(buffer.capacity() - buffer.filled()).expect("a read is bounded by READ_BYTES_MAX");
            opcode::Read::new(Fd(*fd), buffer.spare(), len).offset(at).build()
        }
        Job::Write { fd, source, position, .. } => {
            let at = source.position(*position);
            let (vectors, count) = source.vectors();
            opcode::Writev::new(Fd(*fd), vectors, count).offset(at).build()
        }
        Job::Sync { fd, .. } => opcode::Fsync::new(Fd(*fd)).flags(FsyncFlags::DATASYNC).build(),
        Job::Allocate { fd, len, .. } => opcode::Fallocate::new(Fd(*fd), *len).mode(libc::FALLOC_FL_KEEP_SIZE).build(),
        Job::Close { fd, .. } => opcode::Close::new(Fd(*fd)).build(),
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
        Job::Send { fd, rest, .. } => send_entry(Fd(*fd), rest),
    }
}

fn send_entry(fd: Fd, rest: &mut SendBuffers) -> squeue::Entry {
    let flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
    if let Some(only) = rest.single_part() {
        let len = u32::try_from(only.len()).unwrap_or(u32::MAX);
        return opcode::Send::new(fd, only.as_ptr(), len).flags(flags).build();
    }
    opcode::SendMsg::new(fd, rest.message()).flags(flags.cast_unsigned()).build()
}
