//! Finds the mount of a log directory, and checks its file system and mount options.

use std::path::{Path, PathBuf};

use super::finding::{Check, Finding, Status};
use super::root::Root;

const FILE_SYSTEM: Check = Check {
    name: "file-system",
    why: "Segments are preallocated and written with asynchronous direct I/O, which ext4 and XFS do without blocking \
          the shard.",
};

/// Mount options that harm a broker, each with the advice for it.
const HARMFUL_OPTIONS: [(&[&str], &str); 4] = [
    (&["ro"], "Mount it read-write. If the kernel has remounted it read-only, check the drive."),
    (&["sync", "dirsync", "wsync"], "Remove it from /etc/fstab. The broker syncs its files when it has to."),
    (&["data=journal"], "Remove it from /etc/fstab, because it disables direct I/O."),
    (&["nobarrier", "barrier=0"], "Remove it from /etc/fstab, because a power failure can then lose synced records."),
];

/// A line of `/proc/self/mountinfo`, which `proc_pid_mountinfo(5)` describes.
pub(super) struct Mount {
    /// The device number as `major:minor`.
    pub(super) device: String,
    pub(super) source: String,
    point: PathBuf,
    file_system: String,
    /// The options of both the mount and the superblock.
    options: Vec<String>,
}

impl Mount {
    /// Returns the mount that contains `dir`, or that will contain it once the broker has created it.
    pub(super) fn containing(root: &Root, dir: &Path) -> Option<Self> {
        let dir = root.resolve(dir).ok()?;
        let mounts = root.read("/proc/self/mountinfo").ok()?;
        let mount = sakia_io::host::mount_of(&mounts, &dir)?;
        let options = mount.mount_options.into_iter().chain(mount.super_options);
        Some(Self {
            device: mount.majmin,
            source: mount.mount_source.unwrap_or_else(|| "none".to_owned()),
            point: mount.mount_point,
            file_system: mount.fs_type,
            options: options.map(|(name, value)| value.map_or(name.clone(), |it| format!("{name}={it}"))).collect(),
        })
    }

    fn has(&self, option: &str) -> bool {
        self.options.iter().any(|own| own == option)
    }

    /// Returns a sentence or two for each thing that the operator should change.
    fn advice(&self) -> Vec<String> {
        if !["ext4", "xfs"].contains(&self.file_system.as_str()) {
            return vec!["Move the log directory to ext4 or XFS on a local drive.".to_owned()];
        }
        let mut advice = Vec::new();
        if self.point == Path::new("/") {
            advice.push("The directory is on the root file system. Mount a separate drive for it.".to_owned());
        }
        for (options, remedy) in HARMFUL_OPTIONS {
            let present = options.iter().filter(|option| self.has(option));
            advice.extend(present.map(|option| format!("The file system has the option `{option}`. {remedy}")));
        }
        if self.file_system == "ext4" && self.has("discard") {
            let remedy =
                "Replace the option `discard` with fstrim.timer, so that deleting segments does not delay writes.";
            advice.push(remedy.to_owned());
        }
        if !self.has("noatime") && !self.has("relatime") {
            advice.push("Add the option `noatime`, so that reads do not cause writes.".to_owned());
        }
        advice
    }
}

pub(super) fn check(root: &Root, dir: &Path, mount: Option<&Mount>) -> Finding {
    let verb = if root.exists(dir) { "is" } else { "does not exist, and would be" };
    let dir = dir.display();
    let Some(mount) = mount else {
        return FILE_SYSTEM.finding(Status::Unknown, format!("{dir} {verb} on no mount in /proc/self/mountinfo"));
    };
    let observed = format!("{dir} {verb} on {} ({} at {})", mount.file_system, mount.source, mount.point.display());
    let advice = mount.advice();
    if advice.is_empty() {
        return FILE_SYSTEM.finding(Status::Ok, observed);
    }
    FILE_SYSTEM.finding(Status::ShouldChange, observed).with_fix(advice.join(" "))
}

pub(super) fn no_log_dirs() -> Finding {
    FILE_SYSTEM
        .finding(Status::Unknown, "no log directory was given, so no file system or drive was inspected")
        .with_fix("Run `sakia tune` with --config FILE or --log-dir DIR.")
}
