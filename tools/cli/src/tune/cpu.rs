//! Checks the placement of the shards on the CPUs, and the frequency governor.

use std::path::{Path, PathBuf};

use super::broker::BrokerPlan;
use super::finding::{Check, Finding, Status};
use super::root::Root;

const TOPOLOGY: Check = Check {
    name: "cpu-topology",
    why: "Each shard is one thread. It is fastest with a physical core of its own, while the other threads run on \
          the remaining CPUs.",
};

const GOVERNOR: Check = Check {
    name: "cpu-governor",
    why: "Shards sleep between requests. Any governor other than `performance` takes that for a low load and lowers \
          the clock frequency, which slows down the next request.",
};

const POLICY_DIR: &str = "/sys/devices/system/cpu/cpufreq";

pub(super) fn check_topology(plan: &BrokerPlan) -> Finding {
    let Some(topology) = &plan.topology else {
        return TOPOLOGY.finding(Status::Unknown, "cannot read /sys/devices/system/cpu/online");
    };
    let mut observed = topology.to_string();
    if plan.usable_cpus < topology.cpus().len() {
        observed += &format!("; the affinity mask or the cgroup's quota allows {}", plan.usable_cpus);
    }
    if let Some(reason) = plan.layout.unpinned_reason {
        observed += &format!("; the shards are not pinned, because {reason}");
    }
    let warnings: Vec<String> = plan.layout.warnings.iter().map(ToString::to_string).collect();
    if warnings.is_empty() {
        return TOPOLOGY.finding(Status::Ok, observed);
    }
    TOPOLOGY
        .finding(Status::ShouldChange, observed)
        .with_fix(format!("The broker warns that {}.", warnings.join("; and that ")))
}

pub(super) fn check_governor(root: &Root) -> Finding {
    let file = |policy: &str, name: &str| Path::new(POLICY_DIR).join(policy).join(name);
    let mut policies = root.list(POLICY_DIR);
    // A policy whose CPUs are all offline stays in sysfs, but its files are empty or unreadable.
    policies.retain(|policy| root.read(file(policy, "affected_cpus")).is_ok_and(|cpus| !cpus.is_empty()));
    if policies.is_empty() {
        return GOVERNOR
            .finding(Status::Unknown, "the kernel does not control the frequency, as in most virtual machines")
            .with_fix("On a physical machine, select the performance profile in the firmware settings.");
    }
    let files: Vec<(String, PathBuf)> =
        policies.iter().map(|policy| (policy.clone(), file(policy, "scaling_governor"))).collect();
    GOVERNOR.setting(root, &files, &["performance"])
}
