//! Detects the CPUs and the memory that this process may use.

use std::num::NonZero;
use std::path::{Path, PathBuf};

use procfs::process::MountInfo;
use procfs::{FromBufRead, ProcessCGroups};
use sakia_config::{CpuList, CpuTopology, HostResources};

/// The target of `/proc/self/ns/pid` outside containers. Linux gives its initial namespaces fixed inode numbers.
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";

/// Returns the resources of this machine, limited by the process's CPU affinity and cgroups.
pub fn detect() -> HostResources {
    // The standard library takes the affinity mask and the CPU quotas of both cgroup versions into account.
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    let memory_bytes = memory_limit(&read_file);
    HostResources { cpus, memory_bytes: memory_bytes.unwrap_or(HostResources::REFERENCE.memory_bytes) }
}

/// Returns whether this process has its own PID namespace. Unlike marker files, that is common to all container
/// runtimes, and is absent from a virtual machine that was built from a container image.
pub fn is_in_container() -> bool {
    std::fs::read_link("/proc/self/ns/pid").is_ok_and(|namespace| namespace != Path::new(INITIAL_PID_NAMESPACE))
}

/// Reads a file of this machine, for the functions that tests give other files.
pub fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// Returns the online CPUs and the affinity mask of the process. If either is unknown, it is assumed to be the other.
pub fn cpus(read: &dyn Fn(&Path) -> Option<String>) -> (CpuTopology, CpuList) {
    let status = read(Path::new("/proc/self/status")).unwrap_or_default();
    let mask = field(&status, "Cpus_allowed_list:", 0).and_then(|list| list.parse::<CpuList>().ok());
    let topology = CpuTopology::from_sysfs(read)
        .unwrap_or_else(|| CpuTopology::flat(&mask.clone().unwrap_or_else(|| (0..detect().cpus).collect())));
    let allowed = mask.unwrap_or_else(|| topology.online());
    (topology, allowed)
}

/// Returns the lowest of the physical memory and the limits of the process's cgroup and its ancestors.
pub(crate) fn memory_limit(read: &dyn Fn(&Path) -> Option<String>) -> Option<usize> {
    let [meminfo, cgroups, mounts] = ["/proc/meminfo", "/proc/self/cgroup", "/proc/self/mountinfo"]
        .map(|path| read(Path::new(path)).unwrap_or_default());
    let cgroups = ProcessCGroups::from_buf_read(cgroups.as_bytes()).unwrap_or(ProcessCGroups(Vec::new()));
    let files = sakia_io::host::mounts(&mounts).filter_map(|mount| limit_files(&mount, &cgroups)).flatten();
    // A cgroup without a limit has `max` in its file (v2) or a number far above the physical memory (v1).
    let limits = files.filter_map(|file| read(&file)?.trim().parse().ok());
    let physical = field(&meminfo, "MemTotal:", 0).and_then(|kib| kib.parse::<usize>().ok()?.checked_mul(1024));
    limits.chain(physical).min()
}

/// Returns the word at `index` after `label`. Unlike procfs, this accepts a file that lacks other lines, as in a sandbox
/// that emulates `/proc`, where a broker must still find out how large it may be.
pub(crate) fn field<'a>(text: &'a str, label: &str, index: usize) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().nth(index)
}

/// Returns the files with the memory limits of the process's cgroup and its ancestors, if `mount` is a cgroup
/// hierarchy that has them.
fn limit_files(mount: &MountInfo, cgroups: &ProcessCGroups) -> Option<Vec<PathBuf>> {
    let mut cgroups = cgroups.0.iter();
    let (cgroup, names): (_, &[&str]) = match mount.fs_type.as_str() {
        "cgroup2" => (cgroups.find(|cgroup| cgroup.hierarchy == 0)?, &["memory.max", "memory.high"]),
        "cgroup" if mount.super_options.contains_key("memory") => {
            (cgroups.find(|cgroup| cgroup.controllers.iter().any(|it| it == "memory"))?, &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    // In a container, the root of the mount is the container's cgroup and not the root of the hierarchy.
    let below_root = Path::new(&cgroup.pathname).strip_prefix(&mount.root).ok()?;
    let dirs = below_root.ancestors().map(|dir| mount.mount_point.join(dir));
    Some(dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PHYSICAL_BYTES: usize = 8_000_000 * 1024;

    fn limit(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<usize> {
        let proc = [
            ("/proc/meminfo", "MemTotal:        8000000 kB\nMemFree:         1000 kB\n"),
            ("/proc/self/cgroup", cgroups),
            ("/proc/self/mountinfo", mounts),
        ];
        memory_limit(&|path| {
            proc.iter().chain(files).find(|(name, _)| Path::new(name) == path).map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn lowest_limit_of_a_v2_cgroup_and_its_ancestors_applies() {
        let mounts = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 22 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw\n";
        let limit = |files: &[(&str, &str)]| limit("0::/pods/one\n", mounts, files);
        let unlimited = ("/cg/pods/one/memory.max", "max\n");
        assert_eq!(limit(&[unlimited, ("/cg/pods/two/memory.max", "1\n")]), Some(PHYSICAL_BYTES));
        assert_eq!(limit(&[unlimited, ("/cg/pods/memory.max", "3000\n")]), Some(3000));
        assert_eq!(limit(&[("/cg/pods/one/memory.high", "2000\n"), ("/cg/memory.max", "3000\n")]), Some(2000));
    }

    #[test]
    fn v1_limit_is_found_in_a_container_that_mounts_only_its_own_cgroup() {
        let cgroups = "5:cpu,cpuacct:/other\n4:memory:/docker/a1\n0::/\n";
        let mounts = "35 30 0:31 /docker/a1 /cg/memory ro - cgroup cgroup rw,memory\n";
        let limit = |bytes| limit(cgroups, mounts, &[("/cg/memory/memory.limit_in_bytes", bytes)]);
        assert_eq!(limit("5000\n"), Some(5000));
        assert_eq!(limit("9223372036854771712\n"), Some(PHYSICAL_BYTES));
    }
}
