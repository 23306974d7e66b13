//! Waits out a shortage of file descriptors or kernel memory.
//!
//! Callers treat a failed file operation as a disk failure, and take a log directory offline or stop the process. A
//! shortage is temporary and often caused by client connections, so the operation is repeated instead.
//!
//! Every operation waits for a descriptor. Operations on names, such as open, rename and remove, also wait for memory.
//! Those that read, write or sync the content of files return `ENOMEM`, and their callers decide whether to retry.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::{Backoff, sleep};

const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(10);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitFor {
    Descriptor,
    DescriptorOrMemory,
}

impl WaitFor {
    /// Returns advice for the operator if `error` reports a shortage of one of these resources.
    fn remedy(self, error: &io::Error) -> Option<&'static str> {
        match error.raw_os_error()? {
            libc::EMFILE => Some("Raise `ulimit -n`"),
            libc::ENFILE => Some("Raise the sysctl fs.file-max"),
            libc::ENOMEM if self == Self::DescriptorOrMemory => Some("Give the process more memory"),
            _ => None,
        }
    }
}

/// Repeats `operation` for as long as it lacks one of `resources`. The first failure is logged, with `path` if known.
pub(crate) async fn retry_while_exhausted<T, F: Future<Output = io::Result<T>>>(
    resources: WaitFor,
    path: Option<&Path>,
    mut operation: impl FnMut() -> F,
) -> io::Result<T> {
    let mut backoff = None;
    loop {
        let error = match operation().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let Some(remedy) = resources.remedy(&error) else { return Err(error) };
        let backoff = backoff.get_or_insert_with(|| {
            let path = path.map(|path| tracing::field::display(path.display()));
            tracing::warn!(path, %error, "failed to access a file; retrying. {remedy} if this recurs");
            Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX)
        });
        sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{DiskFault, World};
    use crate::{TaskPriority, fs, spawn};

    #[test]
    fn rename_waits_until_the_shortage_ends() {
        for errno in [libc::EMFILE, libc::ENFILE, libc::ENOMEM] {
            let world = World::new(1);
            let machine = world.machine("broker");
            let disk = machine.disk();
            let renaming = async move {
                fs::replace_file(Path::new("/old"), vec![1]).await.unwrap();
                disk.fail_writes(DiskFault::all().on("/new").with(errno));
                let rename = spawn(TaskPriority::Foreground, fs::rename(Path::new("/old"), Path::new("/new")));
                sleep(Duration::from_secs(10)).await;
                assert!(!rename.is_finished(), "error {errno}");
                disk.heal();
                rename.await.unwrap();
                fs::read_file(Path::new("/new")).await.unwrap()
            };
            assert_eq!(world.block_on(&machine, Duration::from_mins(1), renaming).unwrap(), [1]);
        }
    }
}
