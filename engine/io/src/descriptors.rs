//! The division of the process's open file limit among its uses.

use crate::preflight::open_files_limit;

/// The division of the open file limit among connections and files.
///
/// The remaining sixteenth of the limit is left to journals, object stores and operations in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DescriptorBudget {
    /// The open file limit (`ulimit -n`).
    pub limit: usize,
    /// Connections to any listener, which get five eighths.
    pub connections: usize,
    /// Further connections to the inter-broker listener, which get one sixteenth.
    pub inter_broker_connections: usize,
    /// Segment files, which get one quarter.
    pub segments: usize,
}

impl DescriptorBudget {
    /// The limit that is assumed if the process has none, or if it cannot be read.
    const LIMIT_DEFAULT: usize = 1 << 21;

    /// Divides the current limit of this process. It reads a file in `/proc`, so keep the result.
    pub fn of_process() -> Self {
        let limit = open_files_limit().and_then(|limit| usize::try_from(limit).ok()).unwrap_or(Self::LIMIT_DEFAULT);
        Self { limit, connections: limit / 8 * 5, inter_broker_connections: limit / 16, segments: limit / 4 }
    }
}
