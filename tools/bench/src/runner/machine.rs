//! Describes the machine that generates the load, and those of the brokers.

use std::num::NonZero;

use procfs::{Current, Meminfo};
use sakia_client::metrics;
use usize_cast::IntoUsize;

use crate::result::MachineInfo;
use crate::units::to_u64;

/// The prefix of the metrics in which a Sakia broker describes its machine.
pub(super) const METRICS_PREFIX: &str = "sakia_host_";

/// Describes this machine. What cannot be read stays empty.
pub(crate) fn describe() -> MachineInfo {
    MachineInfo {
        cpu_model: sakia_io::host::cpu_model(),
        cpus: std::thread::available_parallelism().map_or(1, NonZero::get),
        memory_bytes: Meminfo::current().map_or(0, |memory| memory.mem_total),
        kernel: sakia_io::host::kernel_release(),
    }
}

/// Returns the machine that a page of metrics describes, if it does.
pub(super) fn from_metrics(page: &str) -> Option<MachineInfo> {
    let sample = |name| metrics::samples(page).find(|sample| sample.family.strip_prefix(METRICS_PREFIX) == Some(name));
    let info = sample("info")?;
    Some(MachineInfo {
        cpu_model: info.label("cpu_model").to_owned(),
        cpus: to_u64(sample("cpus")?.value).into_usize(),
        memory_bytes: to_u64(sample("memory_bytes")?.value),
        kernel: info.label("kernel").to_owned(),
    })
}
