//! Checks the receive queues of the network interfaces, their interrupts, and the buffers of TCP.

use std::collections::BTreeSet;
use std::path::PathBuf;

use sakia_admin::format::quantity;
use sakia_config::CpuList;

use super::broker::BrokerPlan;
use super::finding::{Change, Check, Finding, Status};
use super::irq::{self, Controller};
use super::root::Root;

const QUEUES: Check = Check {
    name: "network-queues",
    why: "One CPU runs the kernel's TCP code for all packets of a receive queue, so too few queues limit a broker \
          whose shards are idle.",
};

const IRQS: Check = Check {
    name: "network-irqs",
    why: "A queue's packets are processed on the CPU of its interrupt, so queues help only if they interrupt \
          different CPUs.",
};

const TCP_BUFFERS: Check = Check {
    name: "tcp-buffers",
    why: "A connection carries about half a buffer per round trip, and the broker leaves the size of its buffers to \
          the kernel. A follower needs 16 MiB to fetch 5 Gbit/s from a zone that is 10 ms away.",
};

/// More queues than this do not help, and many virtual interfaces have no more.
const QUEUES_ENOUGH: usize = 8;
const TCP_BUFFER_BYTES: u64 = 16 << 20;

pub(super) fn check(root: &Root, plan: &BrokerPlan) -> Vec<Finding> {
    // Bridges, tunnels and the interfaces of containers have no device.
    let is_used = |name: &String| {
        root.exists(format!("/sys/class/net/{name}/device"))
            && !root.read(format!("/sys/class/net/{name}/operstate")).is_ok_and(|state| state == "down")
    };
    let mut findings = Vec::new();
    for name in root.list("/sys/class/net").into_iter().filter(is_used) {
        let dir = PathBuf::from(format!("/sys/class/net/{name}/queues"));
        let queues: Vec<PathBuf> =
            root.list(&dir).iter().filter(|it| it.starts_with("rx-")).map(|it| dir.join(it)).collect();
        findings.push(check_queues(root, &name, &queues, plan.shards));
        findings.push(check_irqs(root, &name, queues.len().min(plan.usable_cpus), plan));
    }
    if findings.is_empty() {
        let finding = QUEUES.finding(Status::Unknown, "found no physical interface that is up");
        findings.push(finding.with_fix("In a container, run `sakia tune` on the host."));
    }
    findings.push(check_tcp_buffers(root));
    findings
}

fn check_queues(root: &Root, name: &str, queues: &[PathBuf], shards: usize) -> Finding {
    let observed = format!("{name} has {}", quantity(queues.len(), "receive queue"));
    let needed = shards.min(QUEUES_ENOUGH);
    let is_steered =
        |queue: &PathBuf| root.read(queue.join("rps_cpus")).is_ok_and(|mask| mask.contains(|it| !"0,".contains(it)));
    if queues.is_empty() {
        QUEUES.finding(Status::Unknown, format!("cannot read the queues of {name}"))
    } else if queues.len() >= needed {
        QUEUES.finding(Status::Ok, observed)
    } else if queues.iter().all(is_steered) {
        QUEUES.finding(Status::Ok, format!("{observed}, and RPS spreads the packets"))
    } else {
        QUEUES.finding(Status::ShouldChange, format!("{observed} for {shards} shards")).with_fix(format!(
            "Run `ethtool -L {name} combined {needed}`. If the driver has no more queues, enable RPS in \
             /sys/class/net/{name}/queues/rx-*/rps_cpus."
        ))
    }
}

/// Checks that the interrupts of an interface reach more than half of the `spread` CPUs that they could.
fn check_irqs(root: &Root, name: &str, spread: usize, plan: &BrokerPlan) -> Finding {
    let device = root.resolve(format!("/sys/class/net/{name}/device")).unwrap_or_default();
    let controller = Controller::above(root, &device);
    let irqs = controller.iter().flat_map(|controller| controller.irqs(root));
    let irqs: Vec<u32> = irqs.filter(|(_, handler)| is_receiving(handler)).map(|(irq, _)| irq).collect();
    // The kernel picks one CPU of an affinity with several.
    let effective =
        |irq: &u32| irq::read_cpus(root, &irq::affinity_file(*irq).with_file_name("effective_affinity_list"));
    let cpus: Option<Vec<CpuList>> = irqs.iter().map(effective).collect();
    let (Some(controller), Some(cpus), Some(topology)) = (controller, cpus.filter(|it| !it.is_empty()), &plan.topology)
    else {
        return IRQS.finding(Status::Unknown, format!("cannot tell which CPUs {name} interrupts"));
    };
    let used: BTreeSet<usize> = cpus.iter().flat_map(|cpus| cpus.iter().copied()).collect();
    let targets = controller.prefer_local(root, &topology.online());
    let observed = format!("{name} interrupts {}", quantity(used.len(), "CPU"));
    if 2 * used.len() > spread.min(targets.len()) {
        return IRQS.finding(Status::Ok, observed);
    }
    let finding = IRQS.finding(Status::ShouldChange, observed);
    if irq::is_irqbalance_running(root) {
        return finding.with_fix("irqbalance would undo any change. Check under load whether it spreads them.");
    }
    let change = |(irq, cpu): (&u32, &usize)| {
        let path = irq::affinity_file(*irq);
        Some(Change { from: root.read(&path).ok()?, path, to: cpu.to_string() }).filter(|it| it.from != it.to)
    };
    // The shards take the first CPUs, so the interrupts begin with the last.
    Finding { changes: irqs.iter().zip(targets.iter().rev().cycle()).filter_map(change).collect(), ..finding }
}

/// Returns whether an interrupt serves a receive queue, rather than only a send queue or the device's management.
fn is_receiving(handler: &str) -> bool {
    let handler = handler.to_lowercase();
    ["rx", "input", "comp", "ntfy"].iter().any(|part| handler.contains(part))
}

fn check_tcp_buffers(root: &Root) -> Finding {
    let mut observed = Vec::new();
    let mut changes = Vec::new();
    for name in ["tcp_rmem", "tcp_wmem"] {
        let path = PathBuf::from("/proc/sys/net/ipv4").join(name);
        let from = root.read(&path).unwrap_or_default();
        let sizes: Vec<u64> = from.split_whitespace().filter_map(|size| size.parse().ok()).collect();
        let [min, default, max] = sizes[..] else {
            return TCP_BUFFERS.finding(Status::Unknown, format!("cannot read {}", path.display()));
        };
        observed.push(format!("up to {max} bytes ({name})"));
        if max < TCP_BUFFER_BYTES {
            changes.push(Change {
                path,
                from: from.replace('\t', " "),
                to: format!("{min} {default} {TCP_BUFFER_BYTES}"),
            });
        }
    }
    let status = if changes.is_empty() { Status::Ok } else { Status::ShouldChange };
    Finding { changes, ..TCP_BUFFERS.finding(status, observed.join("; ")) }
}
