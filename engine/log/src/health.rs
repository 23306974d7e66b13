//! Whether a log is open, closed or offline, and which I/O errors take it offline (R6).

use std::cell::{OnceCell, RefCell};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};

use sakia_io::prefetch::{Prefetch, prefetch_leaf};
use sakia_io::sync::local_mutex::BroadcastNotify;
use sakia_protocol::ids::{Offset, TopicIdPartition};

use crate::{DiskFullFlag, LogError};

/// Receives the events of one log. No state of the log is borrowed during a call, so the listener may use the log.
pub trait LogListener {
    /// The written offset has advanced. This is not reported during a truncation.
    fn on_written(self: Rc<Self>, written_offset: Offset);

    /// A write or sync has failed, and the log is offline (R6).
    fn on_failed(self: Rc<Self>, error: &LogError);
}

#[derive(Clone)]
pub(crate) struct LogId {
    pub(crate) dir: PathBuf,
    pub(crate) topic: String,
    pub(crate) key: TopicIdPartition,
}

#[derive(Default)]
enum Status {
    #[default]
    Open,
    Closed,
    Offline(String),
}

/// The status of a log, which all of its parts share. A log that is no longer open never becomes open again.
pub(crate) struct LogHealth {
    pub(crate) id: LogId,
    status: RefCell<Status>,
    /// Notified after a completed commit or write, and when the log closes or fails.
    pub(crate) changed: BroadcastNotify,
    listener: OnceCell<Weak<dyn LogListener>>,
    disk_full: DiskFullFlag,
}

impl Prefetch for LogHealth {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        // Every journal entry has the name of the topic.
        if let Some(first_byte) = self.id.topic.as_bytes().first() {
            prefetch_leaf(first_byte, depth);
        }
    }
}

impl LogHealth {
    pub(crate) fn new(id: LogId, disk_full: DiskFullFlag) -> Self {
        Self {
            id,
            status: RefCell::default(),
            changed: BroadcastNotify::default(),
            listener: OnceCell::new(),
            disk_full,
        }
    }

    pub(crate) fn set_listener(&self, listener: Weak<dyn LogListener>) {
        let _ = self.listener.set(listener);
    }

    pub(crate) fn listener(&self) -> Option<Rc<dyn LogListener>> {
        self.listener.get()?.upgrade()
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(*self.status.borrow(), Status::Open)
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(*self.status.borrow(), Status::Closed)
    }

    pub(crate) fn is_offline(&self) -> bool {
        matches!(*self.status.borrow(), Status::Offline(_))
    }

    pub(crate) fn check_open(&self) -> Result<(), LogError> {
        match &*self.status.borrow() {
            Status::Open => Ok(()),
            Status::Closed => Err(LogError::Closed),
            Status::Offline(cause) => Err(LogError::Offline(cause.clone())),
        }
    }

    pub(crate) fn close(&self) {
        self.status.replace(Status::Closed);
        self.changed.notify_all();
    }

    /// Takes the log offline without notifying anyone.
    pub(crate) fn set_offline(&self, cause: &str) {
        self.status.replace(Status::Offline(cause.to_owned()));
    }

    /// Handles a write that failed and can be repeated. Unless the disk is merely full, the log goes offline.
    pub(crate) fn on_write_error(&self, action: &str, file: &Path, error: &io::Error) -> LogError {
        if self.disk_full.raise_on(error) {
            return LogError::DiskFull(format!("{action} of {} failed: {error}", file.display()));
        }
        self.fail(action, file, error)
    }

    /// Takes the log offline if a full disk has interrupted an operation that cannot be repeated.
    pub(crate) fn fail_if_disk_full(&self, error: LogError) -> LogError {
        match error {
            LogError::DiskFull(cause) => self.go_offline(format!("{cause}: free disk space, then restart the broker")),
            other => other,
        }
    }

    /// Takes the log offline after an I/O failure, so that every later operation fails (R6).
    pub(crate) fn fail(&self, action: &str, file: &Path, error: &io::Error) -> LogError {
        let remedy = sakia_io::write_remedy(error, &self.id.dir);
        self.go_offline(format!("{action} of {} failed: {error}{remedy}", file.display()))
    }

    fn go_offline(&self, cause: String) -> LogError {
        tracing::error!(topic = %self.id.topic, partition = %self.id.key.partition, %cause, "log is offline");
        self.set_offline(&cause);
        self.changed.notify_all();
        let error = LogError::Offline(cause);
        if let Some(listener) = self.listener() {
            listener.on_failed(&error);
        }
        error
    }
}
