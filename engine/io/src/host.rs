//! Describes the machine, from `/proc`.

use std::path::Path;

use procfs::process::MountInfo;
use procfs::{CpuInfo, Current};

/// Returns the model name of the CPUs, or their architecture if the kernel reports none, as on ARM.
pub fn cpu_model() -> String {
    let info = CpuInfo::current().ok();
    info.as_ref().and_then(|info| info.model_name(0)).unwrap_or(std::env::consts::ARCH).to_owned()
}

/// Returns what `uname -r` prints, or an empty string if that is unknown.
pub fn kernel_release() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned()
}

/// Returns the mounts in the text of a `mountinfo` file. A malformed line does not hide the others.
pub fn mounts(mountinfo: &str) -> impl Iterator<Item = MountInfo> {
    // The kernel writes these characters as octal escapes, which procfs leaves as they are.
    let unescape =
        |field: &str| field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\");
    mountinfo.lines().filter_map(|line| MountInfo::from_line(line).ok()).map(move |mount| MountInfo {
        root: unescape(&mount.root),
        mount_point: unescape(&mount.mount_point.to_string_lossy()).into(),
        mount_source: mount.mount_source.as_deref().map(unescape),
        ..mount
    })
}

/// Returns the mount that contains `path`. Of several on the same point, the last one hides the others.
pub fn mount_of(mountinfo: &str, path: &Path) -> Option<MountInfo> {
    let candidates = mounts(mountinfo).filter(|mount| path.starts_with(&mount.mount_point));
    candidates.max_by_key(|mount| mount.mount_point.as_os_str().len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_mount_contains_a_path() {
        let mounts = "22 1 254:0 / / rw - ext4 /dev/vda rw\n30 22 0:26 / /data rw shared:4 - overlay overlay rw\n\
                      malformed\n31 30 0:27 / /data/my\\040disk rw - tmpfs tmpfs rw\n";
        let file_system = |path| mount_of(mounts, Path::new(path)).unwrap().fs_type;
        assert_eq!(["/data/my disk/topic", "/data/my disks", "/home"].map(file_system), ["tmpfs", "overlay", "ext4"]);
    }
}
