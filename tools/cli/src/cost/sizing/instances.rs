//! The instance types that the sizing compares.
//!
//! The write rates of their drives are sequential ones, which ScyllaDB has measured and published.

/// Where and when the prices were valid.
pub(super) const SOURCE: &str = "Amazon EC2 on demand in us-east-1, 2026-10";

/// A machine with local NVMe drives.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Instance {
    pub(super) name: &'static str,
    pub(super) cpus: usize,
    pub(super) memory_gib: usize,
    /// The sustained rate in each direction. A short benchmark runs at a higher one.
    pub(super) network_gbit_per_second: f64,
    pub(super) drives: u32,
    /// The size and the write rate of all drives together.
    pub(super) drive_gb: f64,
    pub(super) write_gb_per_second: f64,
    pub(crate) dollars_per_hour: f64,
}

const fn instance(name: &'static str, cpus: usize, drives: u32, [network, size, write, price]: [f64; 4]) -> Instance {
    Instance {
        name,
        cpus,
        memory_gib: 8 * cpus,
        network_gbit_per_second: network,
        drives,
        drive_gb: size,
        write_gb_per_second: write,
        dollars_per_hour: price,
    }
}

/// The first is that of KIP-1176.
pub(super) const INSTANCES: [Instance; 6] = [
    instance("i3en.2xlarge", 8, 2, [8.4, 5_000.0, 0.67, 0.904]),
    instance("i3en.6xlarge", 24, 2, [25.0, 15_000.0, 2.0, 2.712]),
    instance("i4i.2xlarge", 8, 1, [4.7, 1_875.0, 1.1, 0.686]),
    instance("i4i.4xlarge", 16, 1, [9.4, 3_750.0, 2.3, 1.373]),
    instance("i7i.2xlarge", 8, 1, [4.7, 1_875.0, 1.7, 0.755]),
    instance("i7i.4xlarge", 16, 1, [9.4, 3_750.0, 3.4, 1.510]),
];
