//! The fallback backend for hosts that forbid io_uring: non-blocking sockets with epoll, and a thread pool for files.
//!
//! A socket job makes its system call at once. If the call would block, the job waits until epoll reports the socket
//! and then repeats the call. A file job runs on one of the shard's own disk threads, so neither blocking calls nor the
//! disk I/O of other shards can delay it.
//!
//! # Invariants
//! - A job in `jobs` is in exactly one place: the waiters of a socket, the disk pool or `finished`.
//! - Sockets are registered once and are edge-triggered. No event is lost, because a job waits only after its system
//!   call has found the socket not ready.
//! - A file job cannot be cancelled. It runs to completion, because a disk thread may be using its memory.

mod calls;
mod poller;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::{Arc, mpsc};

use super::job::{Backend, FinishedJob, Job, JobTable, Timeout};
use super::sys::{fd_index, signal_eventfd};
use super::thread_pool::ThreadPool;
use crate::driver::OpId;
use crate::limits::DISK_THREADS_MAX;
use calls::{Attempt, FileCall};
use poller::{Interest, Poller, Readiness};

/// A job and the result of its system call. A negative result is a negated `errno`.
type JobResult = (OpId, i32);

pub(super) struct Epoll {
    poller: Poller,
    jobs: JobTable,
    /// The state of each socket, indexed by descriptor number.
    sockets: Vec<SocketState>,
    ready_sockets: Vec<Readiness>,
    finished: Vec<JobResult>,
    disk_pool: ThreadPool,
    disk_sender: mpsc::Sender<JobResult>,
    disk_results: mpsc::Receiver<JobResult>,
}

#[derive(Default)]
struct SocketState {
    is_registered: bool,
    /// The jobs that wait for the socket, oldest first.
    waiters: Vec<(OpId, Interest)>,
}

// SAFETY: Each job finishes with the result of its call in `calls`, or with an error.
unsafe impl Backend for Epoll {
    const SOCKET_FLAGS: libc::c_int = libc::SOCK_NONBLOCK;

    fn new() -> io::Result<Epoll> {
        let (disk_sender, disk_results) = mpsc::channel();
        Ok(Epoll {
            poller: Poller::new()?,
            jobs: JobTable::default(),
            sockets: Vec::new(),
            ready_sockets: Vec::new(),
            finished: Vec::new(),
            disk_pool: ThreadPool::new("disk", DISK_THREADS_MAX),
            disk_sender,
            disk_results,
        })
    }

    fn event(&self) -> Arc<OwnedFd> {
        self.poller.event()
    }

    fn jobs(&self) -> &JobTable {
        &self.jobs
    }

    fn start(&mut self, id: OpId, job: Job) {
        if let Job::Close { fd, is_socket: true } = job {
            // Closing a socket removes it from epoll, and its number may pass to another socket.
            self.socket(fd).is_registered = false;
        }
        self.jobs.insert(id, job);
        self.attempt(id);
    }

    fn cancel(&mut self, id: OpId) {
        let Some(fd) = calls::socket_of(self.jobs.get_mut(id)) else { return };
        let waiters = &mut self.socket(fd).waiters;
        if let Some(index) = waiters.iter().position(|(waiter, _)| *waiter == id) {
            waiters.remove(index);
            self.finish(id, -libc::ECANCELED);
        }
    }

    fn wait(&mut self, timeout: Timeout) {
        let timeout = if self.finished.is_empty() { timeout } else { Timeout::Zero };
        let mut ready_sockets = std::mem::take(&mut self.ready_sockets);
        self.poller.wait(timeout, &mut ready_sockets);
        for readiness in ready_sockets.drain(..) {
            self.retry_waiters(readiness);
        }
        self.ready_sockets = ready_sockets;
    }

    fn drain_finished(&mut self, finished: &mut Vec<FinishedJob>) {
        // `wait` has reset the eventfd before this point, so a result that arrives later signals it again.
        let results = self.finished.drain(..).chain(self.disk_results.try_iter());
        finished.extend(results.map(|(id, result)| self.jobs.finish(id, result)));
    }

    fn forget_socket(&mut self, fd: RawFd) {
        if std::mem::take(&mut self.socket(fd).is_registered) {
            self.poller.deregister(fd).expect("a registered socket can be removed from epoll");
        }
    }
}

impl Epoll {
    fn socket(&mut self, fd: RawFd) -> &mut SocketState {
        let index = fd_index(fd);
        if index >= self.sockets.len() {
            self.sockets.resize_with(index + 1, SocketState::default);
        }
        &mut self.sockets[index]
    }

    /// Makes the system call of a job, or passes it to a disk thread.
    fn attempt(&mut self, id: OpId) {
        match calls::attempt(self.jobs.get_mut(id)) {
            Attempt::Finished(result) => self.finish(id, result),
            Attempt::WouldBlock(fd, interest) => self.add_waiter(id, fd, interest),
            Attempt::Blocking(call) => self.run_on_disk_thread(id, call),
        }
    }

    fn finish(&mut self, id: OpId, result: i32) {
        // The socket of a failed connect is closed without a `Job::Close`.
        if let (Job::Connect { socket, .. }, ..0) = (self.jobs.get_mut(id), result) {
            let fd = socket.as_raw_fd();
            self.socket(fd).is_registered = false;
        }
        self.finished.push((id, result));
    }

    fn add_waiter(&mut self, id: OpId, fd: RawFd, interest: Interest) {
        if !self.socket(fd).is_registered
            && let Err(error) = self.poller.register(fd)
        {
            return self.finish(id, calls::negated(&error));
        }
        let socket = self.socket(fd);
        socket.is_registered = true;
        socket.waiters.push((id, interest));
    }

    /// Repeats the system calls of the jobs that wait for what a socket is now ready for.
    fn retry_waiters(&mut self, readiness: Readiness) {
        // A job that would still block goes to the back, so each job is visited once and their order is kept.
        for _ in 0..self.socket(readiness.fd).waiters.len() {
            let waiters = &mut self.socket(readiness.fd).waiters;
            match waiters.remove(0) {
                (id, interest) if readiness.satisfies(interest) => self.attempt(id),
                waiter => waiters.push(waiter),
            }
        }
    }

    fn run_on_disk_thread(&mut self, id: OpId, call: FileCall) {
        let results = self.disk_sender.clone();
        let event = self.poller.event();
        self.disk_pool.submit(move || {
            // SAFETY: The job stays in `jobs`, where nothing accesses its buffers, until this result has been received.
            // If the backend is dropped before that, the table leaks the job.
            let result = unsafe { call.run() };
            if results.send((id, result)).is_ok() {
                signal_eventfd(&event);
            }
        });
    }
}
