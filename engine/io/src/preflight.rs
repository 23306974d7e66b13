//! Startup checks of the kernel, resource limits and log directories. Each error message tells the operator how to fix
//! the problem.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use procfs::KernelVersion;
use procfs::process::{Limit, LimitValue, Limits, Process};

use crate::fs::is_disk_full;
use crate::limits::OPEN_FILES_MIN;
use crate::linux::direct_io_flags;
use crate::memory::{Arena, BLOCK};

/// The first kernel version that supports all of `IORING_SETUP_DEFER_TASKRUN`, `IORING_SETUP_SUBMIT_ALL` and
/// `IORING_OP_MSG_RING`.
const KERNEL_MIN: KernelVersion = KernelVersion { major: 6, minor: 1, patch: 0 };
const PROBE: &str = ".direct-io-probe";

/// The reason why io_uring cannot be used, and how to change that.
#[derive(Debug, thiserror::Error)]
pub enum IoUringError {
    #[error(
        "io_uring needs Linux 6.1 or newer, but the kernel reports {version}: use a newer kernel, and no sandbox \
         that emulates an older one, such as gVisor"
    )]
    KernelTooOld { version: String },
    #[error(
        "io_uring is disabled (kernel.io_uring_disabled={value}): set that sysctl to 0, and in a container also \
         allow io_uring_setup, io_uring_enter and io_uring_register in the seccomp profile"
    )]
    Disabled { value: String },
    #[error(
        "io_uring is not permitted ({0}): allow io_uring_setup, io_uring_enter and io_uring_register in the seccomp \
         profile, which Docker's default profile does not, and allow io_uring in any SELinux or AppArmor policy"
    )]
    NotPermitted(io::Error),
    #[error(
        "io_uring is not available ({0}): in a container, allow io_uring_setup, io_uring_enter and io_uring_register \
         in the seccomp profile; otherwise use a kernel built with CONFIG_IO_URING, 6.1 or newer"
    )]
    Unsupported(io::Error),
    #[error(
        "failed to allocate io_uring memory ({error}; locked memory limit is {limit}): raise `ulimit -l` \
             (LimitMEMLOCK in systemd) to 8 MiB or more"
    )]
    MemlockLimitTooLow { error: io::Error, limit: String },
    #[error("failed to set up io_uring: {0}")]
    Setup(io::Error),
}

/// A failed startup check. Variants are listed in the order in which the checks run.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    #[error(
        "the open file limit is {limit}, but the broker needs at least {OPEN_FILES_MIN}: raise `ulimit -n` \
             (LimitNOFILE in systemd); 100000 is recommended"
    )]
    OpenFileLimitTooLow { limit: u64 },
    #[error("log directory {} cannot be used: {error}{}", dir.display(), log_dir_remedy(error))]
    LogDirUnusable { dir: PathBuf, error: io::Error },
    #[error(
        "log directory {} is on {file_system}, which does not support direct I/O ({error}): use ext4 or XFS \
         on a local disk; in a container, mount a named volume there, not a tmpfs or a directory that is shared from \
         macOS or Windows; for tests, set io.direct.enable=false",
        dir.display()
    )]
    NoDirectIo { dir: PathBuf, file_system: String, error: io::Error },
}

impl PreflightError {
    /// Returns whether startup will keep failing until the host or the configuration changes. A full or failing disk
    /// counts as transient, because a retry succeeds once space is freed.
    pub fn is_permanent(&self) -> bool {
        let Self::LogDirUnusable { error, .. } = self else { return true };
        !matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT | libc::EIO))
    }
}

/// Returns advice to append to a log directory error.
fn log_dir_remedy(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::ENOSPC) => ": free space on its file system, then restart the broker",
        Some(libc::EDQUOT) => ": raise the user's disk quota or remove files, then restart the broker",
        Some(libc::EROFS) => ": remount its file system read-write (a failed disk is often remounted read-only)",
        Some(libc::EIO) => ": the disk reported an I/O error; check the kernel log",
        Some(libc::EACCES | libc::EPERM) => ": grant the broker's user write access to it, or change log.dirs",
        _ => ": check log.dirs",
    }
}

/// Returns whether the probe write failed because the file system does not support direct I/O.
fn is_direct_io_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP))
}

/// Checks the open file limit and each log directory, creating directories that do not exist. Call this before starting
/// any shard.
///
/// A directory on a failed drive is accepted if another one is usable, because the broker can run without it.
///
/// # Errors
/// [`PreflightError::OpenFileLimitTooLow`] if the process may open too few files, [`PreflightError::NoDirectIo`] if any
/// directory lacks direct I/O support, or [`PreflightError::LogDirUnusable`] if no directory is usable.
pub fn preflight(log_dirs: &[PathBuf]) -> Result<(), PreflightError> {
    if let Some(limit) = open_files_limit()
        && limit < OPEN_FILES_MIN
    {
        return Err(PreflightError::OpenFileLimitTooLow { limit });
    }
    let mut unusable = Vec::new();
    for dir in log_dirs {
        match check_log_dir(dir) {
            // The broker can start on a full disk, because it releases the space that it has reserved.
            Err(PreflightError::LogDirUnusable { error, .. }) if is_disk_full(&error) && dir.is_dir() => {}
            Err(error @ PreflightError::LogDirUnusable { .. }) => unusable.push(error),
            checked => checked?,
        }
    }
    if !unusable.is_empty() && unusable.len() == log_dirs.len() {
        return Err(unusable.remove(0));
    }
    Ok(())
}

/// Returns the process's limit on open file descriptors, or `None` if it is unlimited or unknown.
pub(crate) fn open_files_limit() -> Option<u64> {
    soft_limit(|limits| limits.max_open_files)
}

/// Returns advice to append to the error of a failed write in `dir`, or an empty string if the OS error is
/// self-explanatory.
pub fn write_remedy(error: &io::Error, dir: &Path) -> String {
    remedy(error.raw_os_error(), soft_limit(|limits| limits.max_file_size), dir)
}

fn remedy(code: Option<i32>, file_bytes_max: Option<u64>, dir: &Path) -> String {
    let dir = dir.display();
    match (code, file_bytes_max) {
        (Some(libc::ENOSPC), _) => {
            format!(
                ": the file system of {dir} is full; move other files off it or enlarge it, then restart the broker"
            )
        }
        (Some(libc::EDQUOT), _) => {
            format!(": the disk quota of {dir} is exceeded; raise it, then restart the broker")
        }
        // The kernel shortens a write that crosses the file size limit. Direct I/O then rejects the unaligned length
        // with `EINVAL`.
        (Some(libc::EFBIG | libc::EINVAL), Some(limit)) => format!(
            ": this process may write files of at most {limit} bytes; raise `ulimit -f` (LimitFSIZE in \
                 systemd) above log.segment.bytes, then restart the broker"
        ),
        (Some(libc::EFBIG), None) => {
            format!(
                ": the file system of {dir} does not support files this large; lower log.segment.bytes, or use \
                 ext4 or XFS"
            )
        }
        _ => String::new(),
    }
}

/// Returns one of the process's soft limits, or `None` if it is unlimited or unknown.
fn soft_limit(select: fn(Limits) -> Limit) -> Option<u64> {
    match select(Process::myself().ok()?.limits().ok()?).soft_limit {
        LimitValue::Value(limit) => Some(limit),
        LimitValue::Unlimited => None,
    }
}

/// Fails if the kernel lacks features of io_uring that a shard needs.
pub(crate) fn check_kernel_version() -> Result<(), IoUringError> {
    let version = crate::host::kernel_release();
    if version.parse::<KernelVersion>().is_ok_and(|version| version < KERNEL_MIN) {
        return Err(IoUringError::KernelTooOld { version });
    }
    Ok(())
}

/// Explains why an io_uring could not be created.
pub(crate) fn ring_error(error: io::Error) -> IoUringError {
    let disabled = fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
    explain_ring_error(error, disabled.trim())
}

/// `disabled` is the value of `kernel.io_uring_disabled`, which is empty before Linux 6.6.
fn explain_ring_error(error: io::Error, disabled: &str) -> IoUringError {
    match error.raw_os_error() {
        Some(libc::EPERM) if !matches!(disabled, "" | "0") => IoUringError::Disabled { value: disabled.to_owned() },
        Some(libc::EPERM | libc::EACCES) => IoUringError::NotPermitted(error),
        Some(libc::ENOSYS | libc::EINVAL | libc::EOPNOTSUPP) => IoUringError::Unsupported(error),
        None if error.kind() == io::ErrorKind::Unsupported => IoUringError::Unsupported(error),
        Some(libc::ENOMEM) => {
            let limit = soft_limit(|limits| limits.max_locked_memory);
            IoUringError::MemlockLimitTooLow { error, limit: limit.map_or("unknown".to_owned(), |it| it.to_string()) }
        }
        _ => IoUringError::Setup(error),
    }
}

fn check_log_dir(dir: &Path) -> Result<(), PreflightError> {
    let unusable = |error| PreflightError::LogDirUnusable { dir: dir.to_owned(), error };
    fs::create_dir_all(dir).map_err(unusable)?;
    let probe = dir.join(PROBE);
    // Create the file without `O_DIRECT` first, so that an unwritable directory is not reported as missing direct I/O
    // support.
    fs::File::create(&probe).map_err(unusable)?;
    let direct = write_direct(&probe);
    let removed = fs::remove_file(&probe);
    direct.map_err(|error| {
        if !is_direct_io_unsupported(&error) {
            return unusable(error);
        }
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
        let file_system =
            crate::host::mount_of(&mounts, &dir).map_or("an unknown file system".to_owned(), |it| it.fs_type);
        PreflightError::NoDirectIo { dir, file_system, error }
    })?;
    removed.map_err(unusable)
}

fn write_direct(probe: &Path) -> io::Result<()> {
    let mut writer = Arena::new(BLOCK).chunk(BLOCK).expect("arena has capacity for one block");
    let block = writer.append(&[0; BLOCK]).expect("chunk has capacity for one block");
    let mut file = OpenOptions::new().write(true).custom_flags(direct_io_flags()).open(probe)?;
    // Write a whole block from aligned memory, as a log segment does.
    file.write_all(&writer.lease(block))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_remedy_names_directory_or_limit() {
        let dir = Path::new("/data/orders-0");
        let text = |code, limit| remedy(Some(code), limit, dir);
        assert!(text(libc::ENOSPC, None).contains("/data/orders-0 is full"));
        assert!(text(libc::EINVAL, Some(1_048_576)).contains("at most 1048576 bytes"));
        assert!(text(libc::EFBIG, Some(1_048_576)).contains("ulimit -f"));
        assert!(text(libc::EFBIG, None).contains("log.segment.bytes"));
        assert!(text(libc::EDQUOT, None).contains("quota"));
        assert_eq!(text(libc::EINVAL, None) + &text(libc::EIO, Some(7)), "", "unknown causes get no advice");
    }

    #[test]
    fn io_uring_errors_include_remedy() {
        let explain = |code, disabled| explain_ring_error(io::Error::from_raw_os_error(code), disabled).to_string();
        let text = |code| explain(code, "0");
        assert!(explain(libc::EPERM, "2").contains("(kernel.io_uring_disabled=2): set that sysctl to 0"));
        assert!(!text(libc::EPERM).contains("sysctl") && !explain(libc::EPERM, "").contains("sysctl"));
        assert!(text(libc::EINVAL).contains("6.1 or newer"));
        assert!(text(libc::ENOSYS).contains("CONFIG_IO_URING"));
        assert!([libc::EPERM, libc::ENOSYS].into_iter().all(|code| text(code).contains("seccomp")));
        assert!(text(libc::ENOMEM).contains("ulimit -l"));
    }

    #[test]
    fn only_einval_and_eopnotsupp_mean_no_direct_io() {
        let none = |code| is_direct_io_unsupported(&io::Error::from_raw_os_error(code));
        assert!([libc::EINVAL, libc::EOPNOTSUPP].into_iter().all(none));
        assert!(![libc::ENOSPC, libc::EDQUOT, libc::EIO, libc::EROFS, libc::EACCES].into_iter().any(none));
    }

    #[test]
    fn full_disk_is_transient_and_includes_remedy() {
        let error = io::Error::from_raw_os_error(libc::ENOSPC);
        let unusable = PreflightError::LogDirUnusable { dir: PathBuf::from("/data"), error };
        assert!(!unusable.is_permanent());
        assert!(unusable.to_string().contains("free space"), "{unusable}");
        assert!(PreflightError::OpenFileLimitTooLow { limit: 1 }.is_permanent());
        for code in [libc::ENOENT, libc::EPERM, libc::EROFS] {
            let error = io::Error::from_raw_os_error(code);
            assert!(PreflightError::LogDirUnusable { dir: PathBuf::from("/proc/data"), error }.is_permanent());
        }
    }

    #[test]
    fn error_names_directory_that_cannot_be_created() {
        let error = preflight(&[PathBuf::from("/proc/none/data")]).unwrap_err();
        assert!(error.to_string().contains("/proc/none/data"), "{error}");
    }
}
