//! The CPUs of a machine, and the assignment of a broker's threads to them.

mod layout;
mod list;
mod topology;

pub use layout::{CpuLayout, LayoutWarning, Neighbors, ShardCpus, UnpinnedReason};
pub(crate) use layout::{parse_combiner_cpu, parse_shard_cpus};
pub use list::{CpuList, CpuListError};
pub use topology::{Cpu, CpuTopology};
