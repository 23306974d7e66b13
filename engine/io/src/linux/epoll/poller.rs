//! An epoll instance that watches sockets and one eventfd.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use crate::limits::EPOLL_EVENTS_MAX;
use crate::linux::job::Timeout;
use crate::linux::sys::{check, eventfd, owned, with_file};

#[derive(Clone, Copy)]
pub(super) enum Interest {
    Readable,
    Writable,
}

/// An event of a socket. It may be spurious.
#[derive(Clone, Copy)]
pub(super) struct Readiness {
    pub(super) fd: RawFd,
    flags: libc::c_int,
}

impl Readiness {
    /// Returns whether a system call that waits for `interest` may now succeed or fail without blocking.
    pub(super) fn satisfies(self, interest: Interest) -> bool {
        let wanted = match interest {
            Interest::Readable => libc::EPOLLIN | libc::EPOLLRDHUP,
            Interest::Writable => libc::EPOLLOUT,
        };
        self.flags & (wanted | libc::EPOLLERR | libc::EPOLLHUP) != 0
    }
}

pub(super) struct Poller {
    epoll: OwnedFd,
    /// The eventfd that other threads signal to end `wait`.
    event: Arc<OwnedFd>,
    events: Box<[libc::epoll_event; EPOLL_EVENTS_MAX]>,
}

impl Poller {
    pub(super) fn new() -> io::Result<Poller> {
        // SAFETY: The call takes no pointers, and returns a new descriptor or an error.
        let epoll = unsafe { owned(libc::epoll_create1(libc::EPOLL_CLOEXEC)) }?;
        let events = Box::new([libc::epoll_event { events: 0, u64: 0 }; EPOLL_EVENTS_MAX]);
        let poller = Poller { epoll, event: Arc::new(eventfd()?), events };
        poller.add(poller.event.as_raw_fd(), libc::EPOLLIN)?;
        Ok(poller)
    }

    pub(super) fn event(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.event)
    }

    /// Watches a socket in both directions, edge-triggered, until it is closed or deregistered.
    pub(super) fn register(&self, socket: RawFd) -> io::Result<()> {
        self.add(socket, libc::EPOLLIN | libc::EPOLLRDHUP | libc::EPOLLOUT | libc::EPOLLET)
    }

    pub(super) fn deregister(&self, socket: RawFd) -> io::Result<()> {
        // SAFETY: The kernel ignores the event of `EPOLL_CTL_DEL`, which may be null.
        check(unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), libc::EPOLL_CTL_DEL, socket, std::ptr::null_mut()) })
    }

    fn add(&self, fd: RawFd, flags: libc::c_int) -> io::Result<()> {
        let mut event = libc::epoll_event { events: flags.cast_unsigned(), u64: u64::from(fd.cast_unsigned()) };
        // SAFETY: `event` outlives the call.
        check(unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), libc::EPOLL_CTL_ADD, fd, &raw mut event) })
    }

    /// Blocks as long as `timeout` allows, appends the events of sockets to `ready`, and resets the eventfd. A signal
    /// may end the wait early.
    pub(super) fn wait(&mut self, timeout: Timeout, ready: &mut Vec<Readiness>) {
        let timeout_ms = match timeout {
            Timeout::Never => -1,
            Timeout::After(duration) if !self.has_events_within(duration) => return,
            Timeout::After(_) | Timeout::Zero => 0,
        };
        let capacity = libc::c_int::try_from(self.events.len()).expect("event count fits in c_int");
        // SAFETY: `events` outlives the call and has room for `capacity` entries.
        let count = unsafe { libc::epoll_wait(self.epoll.as_raw_fd(), self.events.as_mut_ptr(), capacity, timeout_ms) };
        for event in &self.events[..count_or_zero("epoll_wait", count)] {
            let fd = RawFd::try_from(event.u64).expect("event data is a descriptor");
            if fd == self.event.as_raw_fd() {
                // The read does not block, because the eventfd is readable and has no other reader.
                let reset = with_file(self.event.as_fd(), |mut file: &File| file.read_exact(&mut [0; 8]));
                reset.expect("failed to read a readable eventfd");
            } else {
                ready.push(Readiness { fd, flags: event.events.cast_signed() });
            }
        }
    }

    /// Waits until epoll has events, for at most `duration`.
    ///
    /// The timeout of `epoll_wait` is in milliseconds, which is too coarse for linger times. `epoll_pwait2` is missing
    /// from the old kernels and seccomp profiles for which this backend exists, so `ppoll` does the waiting.
    fn has_events_within(&self, duration: Duration) -> bool {
        let mut epoll = libc::pollfd { fd: self.epoll.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        let timeout = libc::timespec {
            tv_sec: duration.as_secs().try_into().unwrap_or(i32::MAX.into()),
            tv_nsec: duration.subsec_nanos().into(),
        };
        // SAFETY: `epoll` and `timeout` outlive the call, and a null signal mask leaves the mask unchanged.
        let count = unsafe { libc::ppoll(&raw mut epoll, 1, &raw const timeout, std::ptr::null()) };
        count_or_zero("ppoll", count) > 0
    }
}

/// Returns the number of events that a wait reported, or zero if a signal interrupted it. It cannot fail otherwise.
fn count_or_zero(call: &str, result: libc::c_int) -> usize {
    usize::try_from(result).unwrap_or_else(|_| {
        let error = io::Error::last_os_error();
        assert!(error.kind() == io::ErrorKind::Interrupted, "{call}: {error}");
        0
    })
}
