//! The system calls for descriptors, threads and file systems that std does not provide.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use crate::driver::ThreadUsage;
use crate::fs::DiskSpace;
use crate::limits::BULK_TIME_SLICE;

/// Takes ownership of a descriptor returned by a system call or a completion. A negative value yields the last OS
/// error.
///
/// # Safety
/// Unless `result` is negative, it must be an open descriptor that nothing else owns.
pub(super) unsafe fn owned(result: RawFd) -> io::Result<OwnedFd> {
    match result {
        ..0 => Err(io::Error::last_os_error()),
        // SAFETY: The caller gives up the descriptor.
        fd => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
    }
}

/// Returns the free memory of the allocator to the OS. This takes milliseconds, so it belongs on the blocking pool.
///
/// glibc keeps what a thread has freed in that thread's arena, so each thread would otherwise stay at its own peak.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: The call has no preconditions, and touches only memory that is not allocated.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Makes the allocator return blocks of at least `block_bytes` to the OS when they are freed, and keep at most twice as
/// much at the end of each arena. glibc would otherwise raise both limits, to 32 and 64 MiB, after one large request.
pub fn limit_free_memory(block_bytes: usize) {
    #[cfg(target_env = "gnu")]
    {
        let block_bytes = libc::c_int::try_from(block_bytes.min(32 << 20)).expect("32 MiB fit into an int");
        // SAFETY: The calls have no preconditions. They only set parameters of the allocator, under its lock.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, block_bytes);
            libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * block_bytes);
        }
    }
    #[cfg(not(target_env = "gnu"))]
    let _ = block_bytes;
}

/// Makes the kernel back this process with regular pages only, so that a buffer takes only the memory that it has used.
///
/// # Errors
/// If a seccomp profile forbids the call.
pub fn disable_huge_pages() -> io::Result<()> {
    // SAFETY: The call only sets a flag of the process.
    check(unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1_usize, 0_usize, 0_usize, 0_usize) })
}

/// Calls a closure with a borrowed descriptor wrapped as a `std::fs::File`.
pub(super) fn with_file<R>(fd: BorrowedFd<'_>, action: impl FnOnce(&File) -> R) -> R {
    // SAFETY: The descriptor is borrowed for the whole call, and `ManuallyDrop` prevents it from being closed.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(fd.as_raw_fd()) });
    action(&file)
}

pub(super) fn check(result: impl Into<i64>) -> io::Result<()> {
    if result.into() < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

pub(super) fn fd_index(fd: RawFd) -> usize {
    usize::try_from(fd).expect("open descriptor is not negative")
}

pub(super) fn eventfd() -> io::Result<OwnedFd> {
    // SAFETY: The call takes no pointers, and returns a new descriptor or an error.
    unsafe { owned(libc::eventfd(0, libc::EFD_CLOEXEC)) }
}

/// Signals an eventfd to wake the backend that reads it.
pub(super) fn signal_eventfd(event: &OwnedFd) {
    with_file(event.as_fd(), |mut file: &File| {
        file.write_all(&1_u64.to_ne_bytes()).expect("eventfd counter cannot overflow in practice");
    });
}

/// Restricts the calling thread to `cpus`. The threads that it spawns afterwards inherit the restriction.
///
/// The thread pools and io_uring's kernel workers use the CPUs of the process's main thread, even if a pinned shard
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

pub(super) fn process_cpus() -> io::Result<libc::cpu_set_t> {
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

/// Raises the soft limit on open files to the hard limit, as the JVM and Go do, but not beyond 2^20.
///
/// Shells, systemd and container runtimes keep the soft limit at 1,024 for the sake of `select`, and Kubernetes has no
/// setting for it.
///
/// # Errors
/// Returns the OS error of `getrlimit` or `setrlimit`. The limit is then unchanged.
pub fn raise_open_files_limit() -> io::Result<()> {
    // This is the kernel's default for `fs.nr_open`. Some container runtimes have a hard limit of a billion.
    const OPEN_FILES_MAX: libc::rlim_t = 1 << 20;
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is writable and outlives the call.
    check(unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) })?;
    limit.rlim_cur = limit.rlim_cur.max(limit.rlim_max.min(OPEN_FILES_MAX));
    // SAFETY: `limit` outlives the call.
    check(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) })
}

pub(crate) fn set_umask(mask: libc::mode_t) {
    // SAFETY: The call takes no pointer and cannot fail.
    unsafe { libc::umask(mask) };
}

/// Makes allocations fail once the heap and the stacks of spawned threads together reach `bytes`. A failed allocation
/// aborts the process, so this also disables core dumps.
///
/// # Errors
/// Returns the OS error of `prctl`, `getrlimit` or `setrlimit`.
pub fn limit_process_memory(bytes: u64) -> io::Result<()> {
    const NOT_DUMPABLE: libc::c_ulong = 0;
    // Unlike `RLIMIT_CORE`, this also applies if the kernel pipes core dumps to a program.
    // SAFETY: The call takes no pointers.
    check(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, NOT_DUMPABLE) })?;
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // `RLIMIT_AS` would also count the executable, and the address space that malloc only reserves.
    // SAFETY: `limit` is writable and outlives the call.
    check(unsafe { libc::getrlimit(libc::RLIMIT_DATA, &raw mut limit) })?;
    limit.rlim_cur = limit.rlim_cur.min(bytes);
    // SAFETY: `limit` outlives the call.
    check(unsafe { libc::setrlimit(libc::RLIMIT_DATA, &raw const limit) })
}

/// Returns the time of `clock` in nanoseconds.
fn read_clock(clock: libc::clockid_t) -> Option<u64> {
    // SAFETY: All fields of `timespec` are integers, for which zero is valid.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: `time` is writable and outlives the call.
    check(unsafe { libc::clock_gettime(clock, &raw mut time) }).ok()?;
    u64::try_from(time.tv_sec * 1_000_000_000 + time.tv_nsec).ok()
}

/// Unlike [`std::time::Instant`], this clock includes the time for which the machine was suspended, so a lease that has
/// expired for the other nodes has expired here too.
pub(super) fn nanos_since_boot() -> u64 {
    read_clock(libc::CLOCK_BOOTTIME).expect("Linux has had CLOCK_BOOTTIME since 2.6.39")
}

/// Returns the CPU and the CPU time of the calling thread.
pub(super) fn thread_usage() -> Option<ThreadUsage> {
    // SAFETY: The call takes no pointers.
    let cpu = usize::try_from(unsafe { libc::sched_getcpu() }).ok()?;
    Some(ThreadUsage { cpu, cpu_time: Duration::from_nanos(read_clock(libc::CLOCK_THREAD_CPUTIME_ID)?) })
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

/// Sends the dirty pages of a file to the drive, and waits for them. Unlike a sync, this neither commits the file's
/// metadata nor flushes the drive's cache.
pub(super) fn write_back(file: &std::fs::File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: The descriptor stays open during the call, which takes no pointers.
    check(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) })
}

/// Gives a file a write lifetime hint. Linux keeps the hint in the cached inode and never stores it, and it has no
/// effect on a file that is not written. The call may block.
pub(super) fn set_write_hint(path: &Path) -> io::Result<()> {
    const F_SET_RW_HINT: libc::c_int = 1036;
    const RWH_WRITE_LIFE_NONE: u64 = 1;
    let file = std::fs::File::open(path)?;
    // SAFETY: The descriptor stays open during the call, which only reads the `u64` behind the pointer.
    check(unsafe { libc::fcntl(file.as_raw_fd(), F_SET_RW_HINT, std::ptr::from_ref(&RWH_WRITE_LIFE_NONE)) })
}

/// Returns whether a file has a write lifetime hint. The call may block.
pub(super) fn has_write_hint(path: &Path) -> io::Result<bool> {
    const F_GET_RW_HINT: libc::c_int = 1035;
    let file = std::fs::File::open(path)?;
    let mut hint = 0_u64;
    // SAFETY: The descriptor stays open during the call, and `hint` is writable and outlives it.
    check(unsafe { libc::fcntl(file.as_raw_fd(), F_GET_RW_HINT, &raw mut hint) })?;
    Ok(hint != 0)
}

/// Measures the file system that holds `path`. The call may block.
pub(super) fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut stats = MaybeUninit::<libc::statvfs>::zeroed();
    // SAFETY: `path` is NUL-terminated and `stats` is writable. Both outlive the call.
    check(unsafe { libc::statvfs(path.as_ptr(), stats.as_mut_ptr()) })?;
    // SAFETY: The struct consists of integers, and all of its bytes are initialized.
    let stats = unsafe { stats.assume_init() };
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Ok(DiskSpace::new(bytes(stats.f_blocks), bytes(stats.f_bfree), bytes(stats.f_bavail)))
}
