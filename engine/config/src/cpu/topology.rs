//! The online CPUs of a machine, with their physical cores, packages and NUMA nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use super::CpuList;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cpu {
    /// The number by which the kernel identifies the CPU.
    pub id: usize,
    /// The physical core, identified by the lowest CPU number among its SMT siblings.
    pub core: usize,
    /// The package, also called the socket.
    package: usize,
    /// The NUMA node.
    pub node: usize,
}

/// A set of CPUs and their positions in the machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CpuTopology {
    cpus: Vec<Cpu>,
}

impl CpuTopology {
    /// Reads the topology of the online CPUs. `read` returns the contents of a file below `/sys`.
    ///
    /// Returns `None` if the list of online CPUs is unreadable. All other files are optional, because some sandboxes
    /// and kernels omit them: a CPU is then a core of its own, in package 0 and node 0.
    pub fn from_sysfs(read: &dyn Fn(&Path) -> Option<String>) -> Option<Self> {
        let text = |name: &str| read(&Path::new("/sys/devices/system").join(name));
        let list = |name: &str| text(name)?.parse::<CpuList>().ok();
        let mut nodes = BTreeMap::new();
        for &node in list("node/online").unwrap_or_default().iter() {
            nodes.extend(list(&format!("node/node{node}/cpulist")).unwrap_or_default().iter().map(|&id| (id, node)));
        }
        let cpu = |&id: &usize| {
            let siblings = list(&format!("cpu/cpu{id}/topology/thread_siblings_list")).unwrap_or_default();
            let package = text(&format!("cpu/cpu{id}/topology/physical_package_id"));
            Cpu {
                id,
                core: siblings.iter().copied().min().unwrap_or(id),
                package: package.and_then(|text| text.trim().parse().ok()).unwrap_or(0),
                node: nodes.get(&id).copied().unwrap_or(0),
            }
        };
        let online = list("cpu/online").filter(|online| !online.is_empty())?;
        Some(Self { cpus: online.iter().map(cpu).collect() })
    }

    /// Returns a topology in which each CPU is a core of its own, for a machine without sysfs.
    pub fn flat(cpus: &CpuList) -> Self {
        Self { cpus: cpus.iter().map(|&id| Cpu { id, core: id, package: 0, node: 0 }).collect() }
    }

    /// Returns the CPUs in ascending order.
    pub fn cpus(&self) -> &[Cpu] {
        &self.cpus
    }

    /// Returns the numbers of the CPUs.
    pub fn online(&self) -> CpuList {
        self.cpus.iter().map(|cpu| cpu.id).collect()
    }

    pub fn core_count(&self) -> usize {
        self.count_distinct(|cpu| cpu.core)
    }

    fn count_distinct(&self, key: fn(&Cpu) -> usize) -> usize {
        self.cpus.iter().map(key).collect::<BTreeSet<_>>().len()
    }

    /// Returns the topology of those CPUs that are in `ids`.
    pub fn restricted_to(&self, ids: &CpuList) -> Self {
        Self { cpus: self.cpus.iter().filter(|cpu| ids.contains(&cpu.id)).copied().collect() }
    }

    /// Chooses `count` CPUs for shards, or all CPUs if there are fewer, and returns them in ascending order.
    ///
    /// Every physical core gets one shard before any core gets a second. The NUMA nodes take turns, so that the shards
    /// use the memory bandwidth and the caches of all of them.
    pub fn select(&self, count: usize) -> CpuList {
        let mut threads_per_core = BTreeMap::new();
        let mut turns_per_domain = BTreeMap::new();
        let mut ranked = Vec::new();
        for cpu in &self.cpus {
            let thread = next_index(&mut threads_per_core, cpu.core);
            // The package distinguishes the memory channels and caches if the firmware hides NUMA.
            let turn = next_index(&mut turns_per_domain, (thread, cpu.package, cpu.node));
            ranked.push((thread, turn, cpu.id));
        }
        ranked.sort_unstable();
        let selected: BTreeSet<usize> = ranked.into_iter().take(count).map(|(.., id)| id).collect();
        selected.into_iter().collect()
    }
}

/// Returns 0 for the first call with `key`, 1 for the second, and so on.
fn next_index<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) -> usize {
    let count = counts.entry(key).or_default();
    *count += 1;
    *count - 1
}

impl fmt::Display for CpuTopology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.cpus.len(), "CPU"),
            (self.core_count(), "core"),
            (self.count_distinct(|cpu| cpu.package), "package"),
            (self.count_distinct(|cpu| cpu.node), "NUMA node"),
        ];
        let parts = counts.map(|(count, noun)| format!("{count} {noun}{}", if count == 1 { "" } else { "s" }));
        f.write_str(&parts.join(", "))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn from_files(files: &BTreeMap<String, String>) -> Option<CpuTopology> {
        CpuTopology::from_sysfs(&|path| files.get(path.to_str()?.strip_prefix("/sys/devices/system/")?).cloned())
    }

    /// Generates the sysfs files of a machine with one NUMA node per package. `locate` returns the package of a CPU and
    /// a key that its SMT siblings share.
    fn files(online: &str, locate: fn(usize) -> (usize, usize)) -> BTreeMap<String, String> {
        let cpus: CpuList = online.parse().unwrap();
        let matching = |test: &dyn Fn(usize) -> bool| cpus.iter().copied().filter(|id| test(*id)).collect::<CpuList>();
        let mut files = BTreeMap::new();
        let mut add = |name: String, value: String| files.insert(name, value + "\n");
        add("cpu/online".to_owned(), online.to_owned());
        // Node 2 has memory but no CPUs.
        add("node/online".to_owned(), "0-2".to_owned());
        for node in 0..3 {
            add(format!("node/node{node}/cpulist"), matching(&|id| locate(id).0 == node).to_string());
        }
        for &id in cpus.iter() {
            let siblings = matching(&|other| locate(other) == locate(id));
            add(format!("cpu/cpu{id}/topology/thread_siblings_list"), siblings.to_string());
            add(format!("cpu/cpu{id}/topology/physical_package_id"), locate(id).0.to_string());
        }
        files
    }

    /// Node 0 has the CPUs 0-31,64-95, and the sibling of CPU n is n + 64. Most x86 servers are numbered like this.
    fn siblings_last(id: usize) -> (usize, usize) {
        (id % 64 / 32, id % 64)
    }

    pub(in crate::cpu) fn two_sockets(online: &str) -> CpuTopology {
        from_files(&files(online, siblings_last)).unwrap()
    }

    #[test]
    fn cores_packages_and_nodes_are_read_from_sysfs() {
        let topology = two_sockets("0-127");
        assert_eq!(topology.to_string(), "128 CPUs, 64 cores, 2 packages, 2 NUMA nodes");
        assert_eq!(topology.cpus()[100], Cpu { id: 100, core: 36, package: 1, node: 1 });
        let one_core = topology.restricted_to(&"1,65,500".parse().unwrap());
        assert_eq!(one_core.to_string(), "2 CPUs, 1 core, 1 package, 1 NUMA node");
    }

    #[test]
    fn only_the_list_of_online_cpus_is_required() {
        let files = [("cpu/online", "0-1,4\n"), ("cpu/cpu0/topology/physical_package_id", "-1\n")];
        let files: BTreeMap<_, _> = files.into_iter().map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        assert_eq!(from_files(&files), Some(CpuTopology::flat(&"0-1,4".parse().unwrap())));
        assert_eq!(from_files(&BTreeMap::new()), None);
    }

    #[test]
    fn selection_takes_cores_before_siblings_and_alternates_between_nodes() {
        let selected = [1, 5, 64, 68, 500].map(|count| two_sockets("0-127").select(count).to_string());
        assert_eq!(selected, ["0", "0-2,32-33", "0-63", "0-65,96-97", "0-127"]);
    }

    #[test]
    fn selection_is_balanced_in_every_numbering_of_the_cpus() {
        let adjacent_siblings: fn(usize) -> (usize, usize) = |id| (id / 64, id / 2);
        let interleaved_nodes: fn(usize) -> (usize, usize) = |id| (id % 2, id % 64);
        for locate in [adjacent_siblings, interleaved_nodes, siblings_last] {
            let topology = from_files(&files("0-127", locate)).unwrap();
            for count in 1..=128 {
                let selected = topology.restricted_to(&topology.select(count));
                let on_node_0 = selected.cpus().iter().filter(|cpu| cpu.node == 0).count();
                assert_eq!((selected.core_count(), on_node_0), (count.min(64), count.div_ceil(2)));
            }
        }
    }

    #[test]
    fn selection_uses_a_sibling_whose_first_thread_is_unavailable() {
        let topology = two_sockets("0-127").restricted_to(&"0-1,64-66".parse().unwrap());
        assert_eq!(topology.select(3).to_string(), "0-1,66");
    }
}
