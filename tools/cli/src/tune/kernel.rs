//! Checks transparent huge pages, resource limits and io_uring.

use std::path::Path;

use procfs::process::{Limit, LimitValue, Limits};
use procfs::{FromBufRead, KernelVersion};
use sakia_config::IoDriverChoice;
use usize_cast::FromUsize;

use super::finding::{Check, Finding, Status};
use super::root::Root;

const HUGE_PAGES: Check = Check {
    name: "huge-pages",
    why: "The broker requests transparent huge pages for its record buffers with madvise. They save page faults and \
          TLB misses, and make direct I/O cheaper.",
};

const HUGE_PAGE_DEFRAG: Check = Check {
    name: "huge-page-defrag",
    why: "If no huge page is free, most modes stop the shard while the kernel compacts memory. With `defer`, the \
          shard gets small pages and the kernel compacts in the background.",
};

const OPEN_FILES: Check = Check {
    name: "open-file-limit",
    why: "A broker uses a quarter of the limit for segment files and lowers max.connections to five eighths. A \
          service has its own limits, which can differ from this shell's.",
};

const LOCKED_MEMORY: Check = Check {
    name: "locked-memory-limit",
    why: "Each shard has an io_uring instance, whose queues count as locked memory on some kernels, such as Linux \
          6.14. The broker cannot use io_uring if they exceed the limit.",
};

const IO_URING: Check = Check {
    name: "io-uring",
    why: "Shards use io_uring for disk and network I/O, with features of Linux 6.1. Without it, the broker \
          falls back to the slower epoll driver, or does not start if io.driver is io_uring.",
};

const HUGE_PAGE_DIR: &str = "/sys/kernel/mm/transparent_hugepage";
const OPEN_FILES_RECOMMENDED: usize = 100_000;
const LOCKED_BYTES_MIN: usize = 8 << 20;
/// The size of the submission and completion queues of one io_uring instance, rounded up.
const LOCKED_BYTES_PER_RING: usize = 256 << 10;

pub(super) fn check_huge_pages(root: &Root) -> Vec<Finding> {
    let file = |name: &str| [(name.to_owned(), Path::new(HUGE_PAGE_DIR).join(name))];
    // Since Linux 6.8, each page size has its own mode, which overrides the global one.
    let own_mode = file("hugepages-2048kB/enabled");
    let has_own_mode = root.read_setting(&own_mode[0].1).is_ok_and(|mode| mode != "inherit");
    let mode = if has_own_mode { own_mode } else { file("enabled") };
    vec![
        HUGE_PAGES.setting(root, &mode, &["madvise", "always"]),
        HUGE_PAGE_DEFRAG.setting(root, &file("defrag"), &["defer", "never"]),
    ]
}

pub(super) fn check_limits(root: &Root, shards: usize) -> Vec<Finding> {
    let limits = Limits::from_buf_read(root.read("/proc/self/limits").unwrap_or_default().as_bytes()).ok();
    // The combiner and the control thread have a ring each.
    let locked_bytes = ((shards + 2) * LOCKED_BYTES_PER_RING).max(LOCKED_BYTES_MIN).next_power_of_two();
    let check = |check: Check, select: fn(&Limits) -> Limit, needed: usize, unit: &str, fix: String| match limits
        .as_ref()
        .map(|limits| select(limits).soft_limit)
    {
        None => check.finding(Status::Unknown, "cannot read the limit from /proc/self/limits"),
        Some(LimitValue::Value(limit)) if limit < u64::from_usize(needed) => {
            check.finding(Status::ShouldChange, format!("{limit} {unit}")).with_fix(fix)
        }
        Some(LimitValue::Value(limit)) => check.finding(Status::Ok, format!("{limit} {unit}")),
        Some(LimitValue::Unlimited) => check.finding(Status::Ok, "unlimited"),
    };
    let fix = |directive: String, option: String| {
        format!("Set {directive} in the broker's systemd unit, or run `ulimit {option}` before you start it.")
    };
    let files_fix = fix(format!("LimitNOFILE={OPEN_FILES_RECOMMENDED}"), format!("-n {OPEN_FILES_RECOMMENDED}"));
    let locked_fix = fix(format!("LimitMEMLOCK={}M", locked_bytes >> 20), format!("-l {}", locked_bytes >> 10));
    vec![
        check(OPEN_FILES, |limits| limits.max_open_files, OPEN_FILES_RECOMMENDED, "files", files_fix),
        check(LOCKED_MEMORY, |limits| limits.max_locked_memory, locked_bytes, "bytes", locked_fix),
    ]
}

/// Checks which I/O driver the broker would use. `--apply` never enables io_uring, because disabling it is a security
/// decision.
pub(super) fn check_io_driver(root: &Root, choice: IoDriverChoice) -> Finding {
    if choice == IoDriverChoice::Epoll {
        return IO_URING
            .finding(Status::ShouldChange, "io.driver=epoll; the broker uses epoll")
            .with_fix("Remove io.driver=epoll from the config, unless io_uring is forbidden on purpose.");
    }
    let mut finding = check_io_uring(root);
    if finding.status == Status::ShouldChange {
        let is_required = choice == IoDriverChoice::IoUring;
        finding.observed +=
            if is_required { "; the broker does not start" } else { "; the broker falls back to epoll" };
    }
    finding
}

fn check_io_uring(root: &Root) -> Finding {
    let release = root.read("/proc/sys/kernel/osrelease").unwrap_or_default();
    let Ok(KernelVersion { major, minor, .. }) = release.parse() else {
        return IO_URING.finding(Status::Unknown, "cannot read the version from /proc/sys/kernel/osrelease");
    };
    let linux = format!("Linux {major}.{minor}");
    if (major, minor) < (6, 1) {
        return IO_URING.finding(Status::ShouldChange, linux).with_fix("Upgrade to Linux 6.1 or later.");
    }
    // The sysctl exists since Linux 6.6. Root is exempt from the value 1, so the test below would not notice it.
    let group = root.read("/proc/sys/kernel/io_uring_group").ok().filter(|group| group != "-1");
    match (root.read("/proc/sys/kernel/io_uring_disabled").as_deref(), group) {
        (Ok("0") | Err(_), _) => {}
        (Ok("1"), Some(group)) => {
            return IO_URING
                .finding(Status::Unknown, format!("{linux} restricts io_uring to group {group}"))
                .with_fix("Make sure that the broker's user is a member of that group.");
        }
        (Ok(value), _) => {
            return IO_URING
                .finding(Status::ShouldChange, format!("{linux} with kernel.io_uring_disabled={value}"))
                .with_fix("Set kernel.io_uring_disabled=0 in /etc/sysctl.d, and run `sysctl --system`.");
        }
    }
    if !root.is_this_machine() {
        return IO_URING
            .finding(Status::Ok, format!("{linux} does not disable io_uring; not tested because of --root"));
    }
    // Only creating a ring reveals a seccomp filter.
    match sakia_io::probe_io_uring() {
        Ok(()) => IO_URING.finding(Status::Ok, format!("{linux}; the broker uses io_uring")),
        Err(error) => {
            IO_URING.finding(Status::ShouldChange, format!("{linux}; cannot create a ring")).with_fix(error.to_string())
        }
    }
}
