//! Finds the drives below a mount, and checks their request queues.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::file_system::Mount;
use super::finding::{Check, Finding, Status};
use super::root::Root;

const SCHEDULER: Check = Check {
    name: "io-scheduler",
    why: "Flash drives gain nothing from reordered requests, and a scheduler passes the requests of all shards \
          through shared locks.",
};

const COMPLETION_AFFINITY: Check = Check {
    name: "io-completion-affinity",
    why: "With rq_affinity=2, a request completes on the CPU of the shard that submitted it, even if several CPUs \
          share one of the drive's queues.",
};

const WRITEBACK_THROTTLING: Check = Check {
    name: "writeback-throttling",
    why: "The journal is written through the page cache. Unless wbt_lat_usec is 0, the kernel slows its writeback \
          whenever reads are slow, for example while consumers catch up.",
};

/// A block device that has no other block devices below it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Drive {
    pub(super) name: String,
    /// The directory below `/sys/devices`.
    pub(super) dir: PathBuf,
}

impl Drive {
    /// Returns whether the drive is a hard disk. Virtual disks report `rotational` regardless of what backs them.
    fn is_hard_disk(&self, root: &Root) -> bool {
        let is_virtual = self.name.starts_with("vd") || self.name.starts_with("xvd");
        !is_virtual && root.read(self.dir.join("queue/rotational")).is_ok_and(|value| value == "1")
    }
}

/// Returns the drives that store a file system, looking through partitions, md, device-mapper and NVMe multipathing.
pub(super) fn below(root: &Root, mount: &Mount) -> BTreeSet<Drive> {
    let mut device = Path::new("/sys/dev/block").join(&mount.device);
    // Some file systems, such as Btrfs, report an anonymous device number.
    if !root.exists(&device)
        && let Ok(source) = root.resolve(&mount.source)
        && let Ok(name) = source.strip_prefix("/dev")
    {
        device = Path::new("/sys/class/block").join(name);
    }
    let mut drives = BTreeSet::new();
    let mut visited = BTreeSet::new();
    let mut pending = vec![device];
    while let Some(device) = pending.pop() {
        let Ok(mut dir) = root.resolve(device) else { continue };
        if root.exists(dir.join("partition")) {
            dir.pop();
        }
        if !root.exists(dir.join("queue")) || !visited.insert(dir.clone()) {
            continue;
        }
        let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let members = root.list(dir.join("slaves")).into_iter().map(|member| dir.join("slaves").join(member));
        let lower: Vec<PathBuf> = members.chain(nvme_paths(root, &name)).collect();
        if lower.is_empty() {
            drives.insert(Drive { name, dir });
        }
        pending.extend(lower);
    }
    drives
}

/// Returns the paths to an NVMe namespace with native multipathing, which many drives use even with one port. The
/// request queues of `nvme1n2` then belong to hidden devices such as `nvme1c3n2`.
fn nvme_paths(root: &Root, name: &str) -> Vec<PathBuf> {
    let Some((subsystem, namespace)) = name.strip_prefix("nvme").and_then(|rest| rest.split_once('n')) else {
        return Vec::new();
    };
    let prefix = format!("nvme{subsystem}c");
    let suffix = format!("n{namespace}");
    let paths = root.list("/sys/block").into_iter().filter(|path| path.starts_with(&prefix) && path.ends_with(&suffix));
    paths.map(|path| Path::new("/sys/block").join(path)).collect()
}

pub(super) fn not_found(dir: &Path) -> Finding {
    SCHEDULER.finding(Status::Unknown, format!("found no drive for {} in /sys", dir.display()))
}

/// Checks the queues of flash drives and virtual disks. The kernel's defaults are made for hard disks.
pub(super) fn check_queues(root: &Root, drives: &BTreeSet<Drive>) -> Vec<Finding> {
    let (hard_disks, drives): (Vec<_>, Vec<_>) = drives.iter().partition(|drive| drive.is_hard_disk(root));
    let files = |name: &str| -> Vec<_> {
        drives.iter().map(|drive| (drive.name.clone(), drive.dir.join("queue").join(name))).collect()
    };
    let mut findings = Vec::new();
    if !drives.is_empty() {
        findings.push(SCHEDULER.setting(root, &files("scheduler"), &["none"]));
        findings.push(COMPLETION_AFFINITY.setting(root, &files("rq_affinity"), &["2"]));
    }
    // The file is missing or unreadable if the kernel or the queue has no throttling.
    let mut throttled = files("wbt_lat_usec");
    throttled.retain(|(_, path)| root.read(path).is_ok());
    if !throttled.is_empty() {
        findings.push(WRITEBACK_THROTTLING.setting(root, &throttled, &["0"]));
    }
    let kept = |drive: &&Drive| format!("{} is a hard disk, which keeps its queue settings", drive.name);
    findings.extend(hard_disks.iter().map(|drive| SCHEDULER.finding(Status::Ok, kept(drive))));
    findings
}
