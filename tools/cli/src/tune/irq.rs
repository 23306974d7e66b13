//! Checks on which CPUs the drives interrupt.
//!
//! The kernel manages the IRQs of NVMe and virtio queues: it gives each queue to a group of CPUs and rejects any
//! change. That is the best placement, because a shard then handles its own completions. Only the IRQs of other
//! controllers, such as AHCI, can be moved. They serve all shards, so they belong on CPUs without a shard.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use sakia_config::{CpuLayout, CpuList};

use super::drive::Drive;
use super::finding::{Change, Check, Finding, Status, abbreviate};
use super::root::Root;

const IRQ_AFFINITY: Check = Check {
    name: "irq-affinity",
    why: "An IRQ that serves all shards delays the shard on whose CPU it runs. The kernel spreads managed IRQs over \
          the CPUs that submit the requests, and neither this command nor irqbalance can move them.",
};

/// `EPERM` and `EIO`, with which different kernel versions reject a new affinity for a managed IRQ.
const MANAGED_ERRNOS: [i32; 2] = [1, 5];

/// A PCI function, with the drives that are attached to it.
pub(super) struct Controller<'a> {
    dir: &'a Path,
    drives: Vec<&'a str>,
}

impl<'a> Controller<'a> {
    /// Returns the PCI function that is nearest to a device. Those further up are bridges, with IRQs of their own.
    pub(super) fn above(root: &Root, device: &'a Path) -> Option<Self> {
        Some(Self { dir: device.ancestors().find(|dir| root.exists(dir.join("irq")))?, drives: Vec::new() })
    }

    /// Returns the IRQs that signal completed I/O, each with the comma-separated names of its handlers.
    pub(super) fn irqs(&self, root: &Root) -> BTreeMap<u32, String> {
        let mut numbers = root.list(self.dir.join("msi_irqs"));
        if numbers.is_empty() {
            numbers.extend(root.read(self.dir.join("irq")).ok().filter(|number| number != "0"));
        }
        let irqs =
            numbers.iter().filter_map(|number| number.parse().ok()).filter(|irq| root.exists(affinity_file(*irq)));
        let handlers = |irq| root.read(format!("/sys/kernel/irq/{irq}/actions")).unwrap_or_default();
        irqs.map(|irq| (irq, handlers(irq)))
            .filter(|(_, handlers)| !handlers.split(',').all(is_admin_handler))
            .collect()
    }

    /// Returns those of `cpus` that are on the controller's NUMA node, or all of them if none is.
    pub(super) fn prefer_local(&self, root: &Root, cpus: &[usize]) -> CpuList {
        let local = read_cpus(root, &self.dir.join("local_cpulist")).unwrap_or_default();
        let has_local = cpus.iter().any(|cpu| local.contains(cpu));
        cpus.iter().copied().filter(|cpu| !has_local || local.contains(cpu)).collect()
    }
}

/// Returns one finding for each kind of IRQ that the drives have.
pub(super) fn check(root: &Root, drives: &BTreeSet<Drive>, layout: &CpuLayout) -> Vec<Finding> {
    let mut controllers: BTreeMap<&Path, Controller> = BTreeMap::new();
    let mut findings = Vec::new();
    let mut managed_drives = Vec::new();
    let mut managed_irqs = 0;
    let mut unknown = Vec::new();
    for drive in drives {
        match Controller::above(root, &drive.dir) {
            Some(controller) => controllers.entry(controller.dir).or_insert(controller).drives.push(&drive.name),
            None => unknown.push(drive.name.as_str()),
        }
    }
    // Controllers without MSI can share an IRQ, which must get only one new affinity.
    let mut seen = BTreeSet::new();
    for controller in controllers.values() {
        let irqs = controller.irqs(root);
        if irqs.is_empty() {
            unknown.extend(&controller.drives);
        }
        let (managed, mut movable): (Vec<u32>, Vec<u32>) =
            irqs.keys().partition(|irq| is_managed(root, **irq, &irqs[*irq]));
        if !managed.is_empty() {
            managed_irqs += managed.len();
            managed_drives.extend(controller.drives.iter().copied());
        }
        movable.retain(|irq| seen.insert(*irq));
        if !movable.is_empty() {
            findings.push(check_movable(root, controller, &movable, layout));
        }
    }
    if managed_irqs > 0 {
        let observed =
            format!("the kernel manages the IRQs of {} ({managed_irqs} in all)", abbreviate(&managed_drives));
        findings.push(IRQ_AFFINITY.finding(Status::Ok, observed));
    }
    if !unknown.is_empty() {
        findings.push(IRQ_AFFINITY.finding(Status::Unknown, format!("found no IRQ for {}", abbreviate(&unknown))));
    }
    findings
}

fn check_movable(root: &Root, controller: &Controller, irqs: &[u32], layout: &CpuLayout) -> Finding {
    let subject = format!("IRQ {} of {}", abbreviate(irqs), abbreviate(&controller.drives));
    let spare: Vec<usize> = layout.other_threads.iter().copied().filter(|cpu| !layout.shards.contains(cpu)).collect();
    if layout.shards.is_empty() || spare.is_empty() {
        return IRQ_AFFINITY.finding(Status::Ok, format!("{subject} can stay, because no CPU is kept free of shards"));
    }
    let target = controller.prefer_local(root, &spare);
    let mut changes = Vec::new();
    for path in irqs.iter().copied().map(affinity_file) {
        let Some(cpus) = read_cpus(root, &path) else {
            return IRQ_AFFINITY.finding(Status::Unknown, format!("cannot read {}", path.display()));
        };
        if cpus.iter().any(|cpu| layout.shards.contains(cpu)) {
            changes.push(Change { path, from: cpus.to_string(), to: target.to_string() });
        }
    }
    if changes.is_empty() {
        return IRQ_AFFINITY.finding(Status::Ok, format!("{subject} stays off the CPUs of the shards"));
    }
    let finding = IRQ_AFFINITY.finding(Status::ShouldChange, format!("{subject} can run on the CPU of a shard"));
    if is_irqbalance_running(root) {
        return finding.with_fix(format!(
            "irqbalance would undo any change. Set IRQBALANCE_BANNED_CPULIST={} in /etc/default/irqbalance or \
             /etc/sysconfig/irqbalance, and restart it.",
            layout.shards
        ));
    }
    Finding { changes, ..finding }
}

pub(super) fn affinity_file(irq: u32) -> PathBuf {
    format!("/proc/irq/{irq}/smp_affinity_list").into()
}

pub(super) fn read_cpus(root: &Root, path: &Path) -> Option<CpuList> {
    root.read(path).ok()?.parse().ok()
}

/// Returns whether a handler is that of NVMe's admin queue or of virtio's configuration changes.
fn is_admin_handler(name: &str) -> bool {
    (name.starts_with("nvme") && name.ends_with("q0")) || (name.starts_with("virtio") && name.ends_with("-config"))
}

/// Returns whether the kernel manages an IRQ. Recent kernels make its affinity file read-only. Older ones show no
/// difference, so the handler has to identify it: NVMe and virtio use a managed IRQ for each queue that has its own.
fn is_managed(root: &Root, irq: u32, handlers: &str) -> bool {
    let is_own_queue = !handlers.contains(',') && (handlers.starts_with("nvme") || handlers.contains("-req"));
    is_own_queue || root.is_read_only(affinity_file(irq))
}

/// Returns whether a write failed only because it was to a managed IRQ that [`is_managed`] did not recognize.
pub(super) fn is_managed_error(path: &Path, error: &io::Error) -> bool {
    path.starts_with("/proc/irq") && error.raw_os_error().is_some_and(|errno| MANAGED_ERRNOS.contains(&errno))
}

pub(super) fn is_irqbalance_running(root: &Root) -> bool {
    let mut processes = root.list("/proc").into_iter().filter(|name| name.parse::<u32>().is_ok());
    processes.any(|pid| root.read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "irqbalance"))
}
