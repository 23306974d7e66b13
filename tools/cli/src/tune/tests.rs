//! Runs the command against the trees in `testdata`, which are expanded into temporary directories.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::Parser;
use sakia_config::{BrokerConfig, CpuLayout, CpuList, HostResources, Neighbors};

use super::finding::Status;
use super::state::WriteResult;
use super::*;
use crate::host;

const TWO_SOCKET: &str = include_str!("testdata/two-socket.txt");
const VIRTUAL_MACHINE: &str = include_str!("testdata/virtual-machine.txt");

/// Log directories on the RAID, the multipath drive and the SATA SSD of the two-socket host.
const LOG_DIRS: [&str; 6] = ["--log-dir", "/var/lib/sakia", "--log-dir", "/mnt/nvme 2/sakia", "--log-dir", "/mnt/ssd"];
const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/enabled";
const DEFRAG: &str = "/sys/kernel/mm/transparent_hugepage/defrag";
const GOVERNOR: &str = "/sys/devices/system/cpu/cpufreq/policy7/scaling_governor";
const AHCI_AFFINITY: &str = "/proc/irq/140/smp_affinity_list";
const VDA_QUEUE: &str = "/sys/dev/block/254:0/queue";

/// A host's files in a temporary directory.
struct Tree {
    dir: PathBuf,
}

impl Tree {
    fn new(description: &str) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let name = format!("sakia-tune-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let tree = Self { dir: std::env::temp_dir().join(name) };
        fs::create_dir(&tree.dir).unwrap();
        tree.add(description);
        tree
    }

    /// Creates or replaces files. A line has one of the following forms, or is empty or a `#` comment.
    ///
    /// - `PATH = TEXT` is a file. Each following line of the form `+ TEXT` adds a line to it. `\t` is a tab.
    /// - `read-only PATH = TEXT` is a file without write permission.
    /// - `PATH -> TARGET` is a symbolic link.
    /// - `$NAME PATH` defines an abbreviation for the start of a path.
    ///
    /// A line with lists such as `{0-3,8}` is repeated for each position in the lists, which must be equally long.
    fn add(&self, description: &str) {
        let mut abbreviations: BTreeMap<String, String> = BTreeMap::new();
        let description = description.replace("\n+ ", "\\n");
        for line in description.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).flat_map(expand) {
            let unabbreviated = |path: &str| match path.split_once('/') {
                Some((name, rest)) if name.starts_with('$') => format!("{}/{rest}", abbreviations[name]),
                _ => path.to_owned(),
            };
            let create = |path: &str| {
                let path = self.path(&unabbreviated(path));
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                let _ = fs::remove_file(&path);
                path
            };
            if let Some((path, text)) = line.split_once(" = ") {
                let (path, mode) = path.strip_prefix("read-only ").map_or((path, 0o644), |path| (path, 0o444));
                let path = create(path);
                fs::write(&path, text.replace("\\n", "\n").replace("\\t", "\t") + "\n").unwrap();
                fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
            } else if let Some((path, target)) = line.split_once(" -> ") {
                symlink(target, create(path)).unwrap();
            } else {
                let (name, path) = line.split_once(' ').unwrap();
                let path = unabbreviated(path);
                abbreviations.insert(name.to_owned(), path);
            }
        }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.join(path.trim_start_matches('/'))
    }

    fn root(&self) -> Root {
        Root::new(&self.dir).unwrap()
    }

    fn setting(&self, path: &str) -> String {
        self.root().read_setting(path).unwrap()
    }

    /// Returns the contents of every file below `/sys` and `/proc`.
    fn snapshot(&self) -> BTreeMap<PathBuf, String> {
        let mut files = BTreeMap::new();
        let mut dirs = vec![self.path("sys"), self.path("proc")];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().map(Result::unwrap) {
                let kind = entry.file_type().unwrap();
                if kind.is_dir() {
                    dirs.push(entry.path());
                } else if kind.is_file() {
                    files.insert(entry.path(), fs::read_to_string(entry.path()).unwrap());
                }
            }
        }
        files
    }

    /// Runs the command. Afterwards, as in sysfs, a file with choices lists them again and marks the written one.
    fn run(&self, args: &[&str]) -> Result<Report, CliError> {
        #[derive(Parser)]
        struct Command {
            #[command(flatten)]
            args: TuneArgs,
        }
        let before = self.snapshot();
        let root = ["tune", "--yes", "--root", self.dir.to_str().unwrap()];
        let report = execute(&Command::parse_from(root.iter().chain(args)).args);
        for (path, old) in before.iter().filter(|(_, old)| old.contains('[')) {
            let new = fs::read_to_string(path).unwrap();
            if new != *old {
                let choices = old.split_whitespace().map(|choice| choice.trim_matches(['[', ']']));
                let marked =
                    choices.map(|choice| if choice == new.trim() { format!("[{choice}]") } else { choice.into() });
                let text = marked.collect::<Vec<_>>().join(" ");
                assert!(text.contains('['), "the kernel would reject {new:?} for {}", path.display());
                fs::write(path, text + "\n").unwrap();
            }
        }
        report
    }

    fn inspect(&self, args: &[&str]) -> Inspection {
        self.run(args).unwrap().inspection.unwrap()
    }

    fn apply(&self) -> Report {
        self.run(&[&LOG_DIRS[..], &["--apply"]].concat()).unwrap()
    }

    fn revert(&self) -> Report {
        self.run(&["--revert"]).unwrap()
    }

    fn error(&self, args: &[&str]) -> String {
        self.run(args).err().expect("the command should fail").to_string()
    }

    /// Writes a broker's config file with additional settings, and returns its path.
    fn config(&self, settings: &str) -> String {
        let path = self.path("broker.properties");
        fs::write(&path, properties::to_text(&broker::assumed_broker()) + settings).unwrap();
        path.to_str().unwrap().to_owned()
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Repeats a line for each position in its `{…}` lists.
fn expand(line: &str) -> Vec<String> {
    let parts: Vec<&str> = line.split(['{', '}']).collect();
    let lists: Vec<CpuList> = parts.iter().skip(1).step_by(2).map(|list| list.parse().unwrap()).collect();
    let instance = |position: usize| -> String {
        let part = |(index, text): (usize, &&str)| match index % 2 {
            0 => (*text).to_owned(),
            _ => lists[index / 2][position].to_string(),
        };
        parts.iter().enumerate().map(part).collect()
    };
    (0..lists.first().map_or(1, |list| list.len())).map(instance).collect()
}

impl Inspection {
    fn first(&self, check: &str) -> &Finding {
        self.findings.iter().find(|finding| finding.check.name == check).expect("the check should have a finding")
    }

    fn fix(&self, check: &str) -> &str {
        self.first(check).fix.as_deref().unwrap_or_default()
    }

    fn summary(&self) -> Vec<String> {
        let line = |finding: &Finding| format!("{:?} {}: {}", finding.status, finding.check.name, finding.observed);
        self.findings.iter().map(line).collect()
    }

    fn settings(&self) -> String {
        properties::to_text(&self.recommended)
    }
}

#[test]
fn two_socket_host_is_inspected_without_changing_it() {
    let tree = Tree::new(TWO_SOCKET);
    let before = tree.snapshot();
    let inspection = tree.inspect(&LOG_DIRS);
    let expected = [
        "Ok io-uring: Linux 6.8 does not disable io_uring; not tested because of --root",
        "Ok cpu-topology: 128 CPUs, 64 cores, 2 packages, 2 NUMA nodes",
        "ShouldChange cpu-governor: powersave (policy0 and 127 more)",
        "ShouldChange huge-pages: never (enabled)",
        "ShouldChange huge-page-defrag: madvise (defrag)",
        "ShouldChange open-file-limit: 1024 files",
        "ShouldChange locked-memory-limit: 8388608 bytes",
        "Ok file-system: /var/lib/sakia is on xfs (/dev/mapper/data-logs at /mnt/raid)",
        "ShouldChange file-system: /mnt/nvme 2/sakia is on ext4 (/dev/nvme2n1 at /mnt/nvme 2)",
        "Ok file-system: /mnt/ssd is on ext4 (/dev/sda at /mnt/ssd)",
        "ShouldChange io-scheduler: kyber (nvme2c2n1); mq-deadline (nvme0n1, sda); none (nvme1n1)",
        "ShouldChange io-completion-affinity: 1 (nvme0n1, nvme1n1, sda); 2 (nvme2c2n1)",
        "ShouldChange writeback-throttling: 2000 (nvme0n1, nvme1n1, sda)",
        "ShouldChange irq-affinity: IRQ 140 of sda can run on the CPU of a shard",
        "Ok irq-affinity: the kernel manages the IRQs of nvme0n1, nvme1n1, nvme2c2n1 (192 in all)",
        "Unknown network-queues: found no physical interface that is up",
        "Unknown tcp-buffers: cannot read /proc/sys/net/ipv4/tcp_rmem",
    ];
    assert_eq!(inspection.summary(), expected);
    assert!(inspection.fix("locked-memory-limit").contains("LimitMEMLOCK=32M"), "64 rings take more than 8 MiB");
    assert_eq!(
        inspection.settings(),
        "combiner.cpu=127\nmemory.budget.bytes=128897MiB\nshard.cpus=0-62,64\nshards=64\n"
    );
    assert!(tree.snapshot() == before && !tree.path(STATE_FILE).parent().unwrap().exists());
}

#[test]
fn recorded_virtual_machine_is_inspected() {
    let inspection = Tree::new(VIRTUAL_MACHINE).inspect(&["--log-dir", "/var/lib/sakia"]);
    let expected = [
        "Ok io-uring: Linux 7.3 does not disable io_uring; not tested because of --root",
        "Ok cpu-topology: 2 CPUs, 2 cores, 1 package, 1 NUMA node; the shards are not pinned, because the broker has \
         fewer than 4 CPUs, which its threads use best by sharing them",
        "Unknown cpu-governor: the kernel does not control the frequency, as in most virtual machines",
        "Ok huge-pages: madvise (enabled)",
        "ShouldChange huge-page-defrag: madvise (defrag)",
        "ShouldChange open-file-limit: 20000 files",
        "Ok locked-memory-limit: 8388608 bytes",
        "ShouldChange file-system: /var/lib/sakia does not exist, and would be on ext4 (/dev/vda at /)",
        "ShouldChange io-scheduler: mq-deadline (vda)",
        "ShouldChange io-completion-affinity: 1 (vda)",
        "ShouldChange writeback-throttling: 75000 (vda)",
        "Ok irq-affinity: the kernel manages the IRQs of vda (1 in all)",
        "Unknown network-queues: found no physical interface that is up",
        "Unknown tcp-buffers: cannot read /proc/sys/net/ipv4/tcp_rmem",
    ];
    assert_eq!(inspection.summary(), expected);
    assert_eq!(inspection.settings(), "memory.budget.bytes=6025MiB\nshard.cpus=none\nshards=2\n");
}

/// An interface with four queues on the second NUMA node, all of which interrupt one CPU.
const NETWORK: &str = "
/proc/sys/net/ipv4/tcp_rmem = 4096 131072 33554432
/proc/sys/net/ipv4/tcp_wmem = 4096 16384 4194304
/sys/class/net/lo/operstate = unknown
/sys/class/net/eth0/device -> /sys/devices/pci9/0000:99:00.0
/sys/class/net/eth0/queues/rx-{0-3}/rps_cpus = 00000000,00000000
/sys/devices/pci9/0000:99:00.0/irq = 0
/sys/devices/pci9/0000:99:00.0/local_cpulist = 32-63
/sys/devices/pci9/0000:99:00.0/msi_irqs/{900-903} = msix
/sys/kernel/irq/{900-903}/actions = eth0-Tx-Rx-{0-3}
/proc/irq/{900-903}/smp_affinity_list = 0-127
/proc/irq/{900-903}/effective_affinity_list = 0
/sys/devices/pci9/0000:99:00.0/msi_irqs/{896-899} = msix
/sys/kernel/irq/{896-899}/actions = virtio0-output.{0-3}
/proc/irq/{896-899}/smp_affinity_list = {4-7}
/proc/irq/{896-899}/effective_affinity_list = {4-7}
";

#[test]
fn network_queues_interrupts_and_buffers_are_checked_and_changed() {
    let tree = Tree::new(&format!("{TWO_SOCKET}{NETWORK}"));
    let network = || tree.inspect(&[]).summary().into_iter().rev().take(3).collect::<Vec<_>>();
    let expected = [
        "ShouldChange tcp-buffers: up to 33554432 bytes (tcp_rmem); up to 4194304 bytes (tcp_wmem)",
        "ShouldChange network-irqs: eth0 interrupts 1 CPU",
        "ShouldChange network-queues: eth0 has 4 receive queues for 64 shards",
    ];
    assert_eq!(network(), expected);
    let before = tree.snapshot();
    tree.apply();
    assert_eq!(tree.setting("/proc/sys/net/ipv4/tcp_wmem"), "4096 16384 16777216");
    assert_eq!([900, 903].map(|irq| tree.setting(&format!("/proc/irq/{irq}/smp_affinity_list"))), ["63", "60"]);
    tree.revert();
    assert!(tree.snapshot() == before);

    tree.add(
        "/proc/irq/{900-903}/effective_affinity_list = {60-63}\n/sys/class/net/eth0/queues/rx-{0-3}/rps_cpus = 00,ff",
    );
    assert!(network()[1..].iter().all(|finding| finding.starts_with("Ok ")), "{:?}", network());
}

#[test]
fn recommended_settings_give_the_default_layout_without_warnings() {
    for description in [TWO_SOCKET, VIRTUAL_MACHINE] {
        let tree = Tree::new(description);
        let root = tree.root();
        let mut properties = broker::assumed_broker();
        properties.extend(tree.inspect(&[]).recommended);
        let read = |path: &Path| root.read(path).ok();
        let (topology, allowed) = host::cpus(&read);
        let resources = HostResources { cpus: allowed.len(), memory_bytes: host::memory_limit(&read).unwrap() };
        let (config, ignored) = BrokerConfig::for_host(resources, &properties).unwrap();
        assert!(ignored.is_empty());
        assert_eq!(config.memory.budget_bytes >> 20, (resources.memory_bytes / 4) >> 20);
        let plan = |config| CpuLayout::plan(config, &topology, &allowed, Neighbors::default()).unwrap();
        let (defaults, _) = BrokerConfig::for_host(resources, &broker::assumed_broker()).unwrap();
        assert_eq!(plan(&config), CpuLayout { unpinned_reason: None, warnings: Vec::new(), ..plan(&defaults) });
    }
}

#[test]
fn config_file_supplies_the_log_directories_and_keeps_its_settings() {
    let tree = Tree::new(TWO_SOCKET);
    let inspect = |settings: &str| tree.inspect(&["--config", &tree.config(settings)]);
    let inspection = inspect("shards=8\nmemory.budget.bytes=16GiB\n");
    assert_eq!(
        inspection.settings(),
        "combiner.cpu=127\nmemory.budget.bytes=16384MiB\nshard.cpus=0-3,32-35\nshards=8\n"
    );
    assert!(inspection.first("file-system").observed.ends_with("/mnt/raid)"));
    assert_eq!(inspection.first("locked-memory-limit").status, Status::Ok);
    assert!(inspect("shard.cpus=0,64\n").fix("cpu-topology").contains("share a physical core"));
    assert!(inspect("shard.cpus=none\n").settings().contains("shard.cpus=none"));
    assert!(tree.error(&["--config", &tree.config("shard.cpus=128\n")]).contains("does not exist"));
}

#[test]
fn file_systems_and_mount_options_get_advice() {
    let tree = Tree::new(VIRTUAL_MACHINE);
    let cases = [
        ("rw,noatime - xfs /dev/vda rw,discard", ""),
        ("rw,relatime - ext4 /dev/vda rw,errors=remount-ro", ""),
        ("rw,relatime - ext4 /dev/vda rw,discard", "fstrim.timer"),
        ("rw,relatime - ext4 /dev/vda rw,data=journal", "disables direct I/O"),
        ("rw,relatime - ext4 /dev/vda rw,nobarrier", "power failure"),
        ("rw,relatime - ext4 /dev/vda ro", "read-write"),
        ("rw,relatime - xfs /dev/vda rw,sync", "`sync`"),
        ("rw - xfs /dev/vda rw", "noatime"),
        ("rw,relatime - nfs4 server:/export rw", "ext4 or XFS"),
    ];
    for (mount, advice) in cases {
        // The mount hides an earlier one, and `/data/logs` is not below `/data/log`.
        let others = "8 1 0:1 / /data rw - tmpfs tmpfs rw\n+ 9 1 0:2 / /data/log rw - tmpfs tmpfs rw";
        tree.add(&format!("/proc/self/mountinfo = {others}\n+ 10 1 254:0 / /data {mount}"));
        let inspection = tree.inspect(&["--log-dir", "/data/logs"]);
        assert!(inspection.fix("file-system").contains(advice), "{mount}");
        assert_eq!(inspection.first("file-system").status == Status::Ok, advice.is_empty(), "{mount}");
    }
}

#[test]
fn drives_are_found_behind_partitions_and_anonymous_devices() {
    let tree = Tree::new(TWO_SOCKET);
    let scheduler = |dir| tree.inspect(&["--log-dir", dir]).first("io-scheduler").observed.clone();
    assert_eq!(scheduler("/home/sakia"), "mq-deadline (sdb)");
    assert_eq!(scheduler("/mnt/hdd/sakia"), "sdc is a hard disk, which keeps its queue settings");
    assert_eq!(scheduler("/dev/shm/sakia"), "found no drive for /dev/shm/sakia in /sys");
}

#[test]
fn unavailable_io_uring_is_explained() {
    let cases = [
        ("osrelease = 5.15.0-91-generic", Status::ShouldChange, "Upgrade"),
        ("io_uring_disabled = 2", Status::ShouldChange, "io_uring_disabled=0"),
        ("io_uring_disabled = 1", Status::ShouldChange, "io_uring_disabled=0"),
        ("io_uring_disabled = 1\n/proc/sys/kernel/io_uring_group = 990", Status::Unknown, "member"),
    ];
    for (files, status, advice) in cases {
        let inspection = Tree::new(&format!("{VIRTUAL_MACHINE}/proc/sys/kernel/{files}")).inspect(&[]);
        assert_eq!(inspection.first("io-uring").status, status, "{files}");
        assert!(inspection.fix("io-uring").contains(advice) && inspection.first("io-uring").changes.is_empty());
        assert_eq!(inspection.first("io-uring").observed.ends_with("falls back to epoll"), status != Status::Unknown);
    }
}

#[test]
fn mode_of_the_huge_page_size_overrides_the_global_mode() {
    let own_mode = "/sys/kernel/mm/transparent_hugepage/hugepages-2048kB/enabled";
    let tree = Tree::new(&format!("{VIRTUAL_MACHINE}{own_mode} = always inherit madvise [never]"));
    tree.apply();
    assert_eq!(tree.setting(own_mode), "madvise");
}

#[test]
fn irqs_are_left_to_irqbalance_and_to_the_kernel() {
    let tree = Tree::new(TWO_SOCKET);
    let inspect = || tree.inspect(&["--log-dir", "/mnt/ssd"]);
    tree.add("/proc/911/comm = irqbalance");
    assert!(inspect().fix("irq-affinity").contains("IRQBALANCE_BANNED_CPULIST=0-62,64"));
    assert_eq!(inspect().first("irq-affinity").changes, []);
    tree.add(&format!("read-only {AHCI_AFFINITY} = 0-31,64-95"));
    assert_eq!(inspect().first("irq-affinity").observed, "the kernel manages the IRQs of sda (1 in all)");

    let is_managed = |path, errno| irq::is_managed_error(Path::new(path), &std::io::Error::from_raw_os_error(errno));
    assert!(is_managed(AHCI_AFFINITY, 5) && !is_managed(AHCI_AFFINITY, 22) && !is_managed(GOVERNOR, 5));
}

#[test]
fn missing_files_give_unknown_findings_and_no_recommendation() {
    let tree = Tree::new("");
    let inspection = tree.inspect(&LOG_DIRS);
    assert!(inspection.findings.iter().all(|finding| finding.status == Status::Unknown), "{:?}", inspection.summary());
    assert!(inspection.recommended.is_empty() && inspection.changes().is_empty());
    assert!(tree.error(&["--apply"]).contains("boot_id"));

    let tree = Tree::new(VIRTUAL_MACHINE);
    let scheduler = tree.path(VDA_QUEUE).join("scheduler");
    fs::remove_file(&scheduler).unwrap();
    let report = tree.apply();
    assert!(report.result().is_ok() && !scheduler.exists());
    assert_eq!(report.inspection.unwrap().first("io-scheduler").status, Status::Unknown);
}

#[test]
fn apply_makes_the_changes_and_revert_restores_every_byte() {
    for (description, changes) in [(TWO_SOCKET, 128 + 2 + 3 * 3 + 1), (VIRTUAL_MACHINE, 4)] {
        let tree = Tree::new(description);
        let before = tree.snapshot();
        let report = tree.apply();
        assert!(report.result().is_ok());
        assert_eq!(report.inspection.unwrap().changes(), []);
        assert_eq!(tree.snapshot().iter().filter(|(path, text)| before[*path] != **text).count(), changes);
        assert_eq!(tree.revert().reverted.unwrap().writes.len(), changes);
        assert!(tree.snapshot() == before && !tree.path(STATE_FILE).exists());
        assert_eq!(report::text(&tree.revert()), "There is nothing to revert.\n");
    }
}

#[test]
fn repeated_apply_keeps_the_original_values() {
    let tree = Tree::new(TWO_SOCKET);
    let before = tree.snapshot();
    tree.run(&["--apply"]).unwrap();
    tree.add(&format!("{GOVERNOR} = schedutil"));
    tree.apply();
    assert_eq!(
        [GOVERNOR, HUGE_PAGES, AHCI_AFFINITY].map(|path| tree.setting(path)),
        ["performance", "madvise", "65-95"]
    );
    assert!(tree.apply().applied.unwrap().writes.is_empty());
    tree.revert();
    assert!(tree.snapshot() == before);
}

#[test]
fn partial_failure_is_reported_and_can_be_reverted() {
    let tree = Tree::new(&format!("{TWO_SOCKET}read-only {GOVERNOR} = powersave"));
    let before = tree.snapshot();
    let report = tree.apply();
    assert!(report.result().unwrap_err().to_string().starts_with("failed to change 1 of the settings"));
    let line = format!("FAILED   {GOVERNOR} from powersave to performance: the file is read-only\n");
    assert!(report::text(&report).contains(&line));
    assert_eq!(tree.setting(HUGE_PAGES), "madvise", "later changes are still made");
    assert!(tree.revert().result().is_ok());
    assert!(tree.snapshot() == before);
}

#[test]
fn failed_revert_can_be_repeated_and_skips_removed_devices() {
    let tree = Tree::new(VIRTUAL_MACHINE);
    tree.apply();
    let set_mode = |mode| fs::set_permissions(tree.path(DEFRAG), fs::Permissions::from_mode(mode)).unwrap();
    set_mode(0o444);
    fs::remove_dir_all(tree.path(VDA_QUEUE)).unwrap();
    let report = tree.revert();
    assert!(report.result().unwrap_err().to_string().starts_with("failed to restore 1 of the settings"));
    assert_eq!(report.reverted.unwrap().writes[0].result, WriteResult::Skipped("the device is gone"));
    set_mode(0o644);
    assert_eq!(tree.revert().reverted.unwrap().writes.len(), 1);
    assert_eq!(tree.setting(DEFRAG), "madvise");
}

#[test]
fn values_from_before_a_reboot_are_never_restored() {
    let reboot = |tree: &Tree| {
        tree.apply();
        tree.add(&format!("/proc/sys/kernel/random/boot_id = next\n{DEFRAG} = [always] defer madvise never"));
    };
    let tree = Tree::new(VIRTUAL_MACHINE);
    reboot(&tree);
    let outcome = tree.revert().reverted.unwrap();
    assert!(outcome.discarded_stale_state && outcome.writes.is_empty() && !tree.path(STATE_FILE).exists());

    let tree = Tree::new(VIRTUAL_MACHINE);
    reboot(&tree);
    assert!(tree.apply().applied.unwrap().discarded_stale_state);
    tree.revert();
    assert_eq!(tree.setting(DEFRAG), "always");
}

#[test]
fn nothing_changes_unless_the_original_values_can_be_saved() {
    let cases = [
        ("/proc/self/status = Uid:\\t1000\\t1000\\t1000\\t1000", "sudo"),
        ("/var/lib/sakia-tune = a file", "cannot use"),
        ("/var/lib/sakia-tune/state.tmp/file = in a directory", "nothing was changed"),
        ("/var/lib/sakia-tune/state.json = truncated", "corrupt"),
    ];
    for (files, message) in cases {
        let tree = Tree::new(&format!("{VIRTUAL_MACHINE}{files}"));
        let before = tree.snapshot();
        assert!(tree.error(&["--apply"]).contains(message), "{files}");
        assert!(tree.snapshot() == before, "{files}");
    }
    let tree = Tree::new(VIRTUAL_MACHINE);
    let root = tree.root();
    let _other_run = StateFile::open(&root).unwrap();
    assert!(tree.error(&["--apply"]).contains("another"));
}

#[test]
fn links_do_not_lead_out_of_the_root() {
    let outside = Tree::new("/setting = outside");
    let target = outside.path("setting");
    let tree =
        Tree::new(&format!("/absolute -> {0}\n/relative -> ../../../../../../..{0}\n/loop -> loop", target.display()));
    for link in ["/absolute", "/relative", "/loop"] {
        assert!(tree.root().read(link).is_err() && tree.root().write_setting(Path::new(link), "inside").is_err());
    }
    assert_eq!(outside.setting("/setting"), "outside");
}

#[test]
fn text_and_json_explain_the_findings() {
    let report = Tree::new(VIRTUAL_MACHINE).run(&[]).unwrap();
    let text = report::text(&report);
    let change = format!("\n         Apply: {DEFRAG} from madvise to defer\n");
    for part in ["\nCHANGE   huge-page-defrag: ", &change, "Fix: Run `sakia", "4 ok, 2 should change, 4 cannot be"] {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
    let json = serde_json::to_value(&report).unwrap();
    let finding = &json["findings"][4];
    assert_eq!([&finding["check"], &finding["status"]], ["huge-page-defrag", "should_change"]);
    assert_eq!(finding["changes"], serde_json::json!([{"path": DEFRAG, "from": "madvise", "to": "defer"}]));
    assert_eq!(json["recommended"]["shards"], "2");
}
