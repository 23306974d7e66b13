//! The workload files of `tools/bench/workloads`, which are compiled into the binary.

use super::Mode;
use crate::error::BenchError;

/// A workload file that can be selected by name.
pub(crate) struct BundledWorkload {
    pub(crate) name: &'static str,
    /// The command for which the workload is intended.
    pub(crate) mode: Mode,
    pub(crate) text: &'static str,
}

impl BundledWorkload {
    /// Returns the comment in the first line of the file.
    pub(crate) fn description(&self) -> &'static str {
        self.text.lines().next().unwrap_or_default().trim_start_matches("# ")
    }
}

macro_rules! bundle {
    ($name:literal, $mode:ident) => {
        BundledWorkload {
            name: $name,
            mode: Mode::$mode,
            text: include_str!(concat!("../../workloads/", $name, ".toml")),
        }
    };
}

pub(crate) const WORKLOADS: &[BundledWorkload] = &[
    bundle!("kip-1176-produce", Produce),
    bundle!("kip-1176-produce-acks-all", Produce),
    bundle!("kip-1176-consume", Consume),
    bundle!("kip-1176-latency", EndToEnd),
    bundle!("omb-1-partition", EndToEnd),
    bundle!("omb-16-partitions", EndToEnd),
    bundle!("omb-100-partitions", EndToEnd),
    bundle!("omb-100-bytes", EndToEnd),
    bundle!("omb-100-topics", EndToEnd),
    bundle!("omb-max-rate", EndToEnd),
    bundle!("omb-backlog", EndToEnd),
    bundle!("job-queue", EndToEnd),
];

pub(crate) fn find(name: &str) -> Result<&'static BundledWorkload, BenchError> {
    WORKLOADS.iter().find(|workload| workload.name == name).ok_or_else(|| {
        BenchError::invalid(format!("no bundled workload is named {name}; `sakia bench workloads` lists them"))
    })
}
