//! Waits out a shortage of file descriptors.
//!
//! Callers treat a failed file operation as a disk failure, and take a log directory offline or stop the process. A
//! lack of descriptors is temporary and often caused by client connections, so it never reaches them.

use std::io;
use std::time::Duration;

use crate::{Backoff, sleep};

const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(10);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The errors of a process or a system that has no free file descriptor.
pub(crate) const NO_DESCRIPTOR: &[i32] = &[libc::EMFILE, libc::ENFILE];

/// Like [`NO_DESCRIPTOR`], for the operations of a log's writer, which cannot wait for memory in any other way.
pub(crate) const NO_DESCRIPTOR_OR_MEMORY: &[i32] = &[libc::EMFILE, libc::ENFILE, libc::ENOMEM];

/// Repeats `operation` for as long as it fails with one of the error numbers in `shortages`.
pub(crate) async fn retry_while_exhausted<T, F: Future<Output = io::Result<T>>>(
    shortages: &[i32],
    mut operation: impl FnMut() -> F,
) -> io::Result<T> {
    let mut backoff = None;
    loop {
        match operation().await {
            Err(error) if error.raw_os_error().is_some_and(|number| shortages.contains(&number)) => {
                let backoff = backoff.get_or_insert_with(|| {
                    tracing::warn!(%error, "failed to open a file; retrying. Raise `ulimit -n` if this recurs");
                    Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX)
                });
                sleep(backoff.next_delay()).await;
            }
            result => return result,
        }
    }
}
