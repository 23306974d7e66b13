//! The choice between io_uring and epoll for the shards of a process.
//!
//! Unless the process requires one of them, a shard tries io_uring and falls back to epoll. The first failure is
//! logged, and applies to all shards that start later. Shards on different drivers can work together, so a limit on
//! locked memory that admits only some rings does not prevent a start.

use std::io;
use std::sync::OnceLock;

use super::LinuxDriver;
use super::epoll::Epoll;
use super::ring::Ring;
use crate::driver::Driver;
use crate::preflight::{IoUringError, check_kernel_version, ring_error};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DriverKind {
    IoUring,
    /// Non-blocking sockets with epoll, and a thread pool for files.
    Epoll,
}

impl DriverKind {
    pub const ALL: [DriverKind; 2] = [DriverKind::IoUring, DriverKind::Epoll];

    /// Returns the name that configuration, logs and metrics use.
    pub fn name(self) -> &'static str {
        match self {
            DriverKind::IoUring => "io_uring",
            DriverKind::Epoll => "epoll",
        }
    }
}

/// The beginning of the warning about a fallback, which its cause follows.
pub const FALLBACK_WARNING: &str = "falling back to the slower epoll driver, because";

static REQUIRED: OnceLock<DriverKind> = OnceLock::new();
static FALLBACK_CAUSE: OnceLock<IoUringError> = OnceLock::new();

/// Selects the driver of the shards that [`ThreadSpawner`](crate::ThreadSpawner) starts afterwards, and returns it.
///
/// `None` selects io_uring if it works and epoll otherwise, which is also the behavior without this call. The first
/// driver that is required holds for the life of the process. If that is epoll, no io_uring system call is ever made.
///
/// # Errors
/// Fails if io_uring is required and cannot be used.
pub fn select_driver(required: Option<DriverKind>) -> Result<DriverKind, IoUringError> {
    if let Some(kind) = required {
        REQUIRED.get_or_init(|| kind);
    }
    if driver_in_use() == DriverKind::IoUring
        && let Err(cause) = probe_io_uring()
    {
        if REQUIRED.get().is_some() {
            return Err(cause);
        }
        fall_back(cause);
    }
    Ok(driver_in_use())
}

/// Returns the driver of the process, which is epoll as soon as one shard has fallen back to it.
pub fn driver_in_use() -> DriverKind {
    let automatic = if fallback_cause().is_some() { DriverKind::Epoll } else { DriverKind::IoUring };
    REQUIRED.get().copied().unwrap_or(automatic)
}

/// Returns why the process has fallen back to epoll, or `None` if it has not.
pub fn fallback_cause() -> Option<&'static IoUringError> {
    FALLBACK_CAUSE.get()
}

/// Creates a ring as a shard does, without affecting the selection.
///
/// # Errors
/// An [`IoUringError`] if the kernel is too old, io_uring is disabled or not permitted, or the ring cannot be set up.
pub fn probe_io_uring() -> Result<(), IoUringError> {
    new_ring_driver().map(|mut driver| driver.stop())
}

/// Checks that all three io_uring system calls work, as other libraries need. It asks for no recent feature.
///
/// # Errors
/// An [`IoUringError`] with the likely cause if `io_uring_setup`, `io_uring_enter` or `io_uring_register` fails.
pub fn probe_io_uring_calls() -> Result<(), IoUringError> {
    let calls = io_uring::IoUring::new(2).and_then(|ring| {
        ring.submit()?;
        ring.submitter().register_probe(&mut io_uring::Probe::new())
    });
    calls.map_err(ring_error)
}

/// Creates the selected driver on the thread that will use it.
pub(crate) fn new_selected_driver() -> io::Result<Box<dyn Driver>> {
    if REQUIRED.get().is_some() || fallback_cause().is_some() {
        return new_driver(driver_in_use());
    }
    new_ring_driver().or_else(|cause| {
        // A cause that stops both drivers, such as a lack of descriptors, is no reason to give up io_uring.
        let driver = new_driver(DriverKind::Epoll)?;
        fall_back(cause);
        Ok(driver)
    })
}

/// Creates a driver on the thread that will use it.
pub(crate) fn new_driver(kind: DriverKind) -> io::Result<Box<dyn Driver>> {
    match kind {
        DriverKind::IoUring => new_ring_driver().map_err(io::Error::other),
        DriverKind::Epoll => Ok(Box::new(LinuxDriver::<Epoll>::new()?)),
    }
}

fn new_ring_driver() -> Result<Box<dyn Driver>, IoUringError> {
    check_kernel_version()?;
    Ok(Box::new(LinuxDriver::<Ring>::new().map_err(ring_error)?))
}

fn fall_back(cause: IoUringError) {
    FALLBACK_CAUSE.get_or_init(|| {
        tracing::warn!("{FALLBACK_WARNING} {cause}");
        cause
    });
}
