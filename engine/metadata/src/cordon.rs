//! Identifies cordoned brokers, which keep their replicas but are not given new ones (KIP-1066).

use std::collections::BTreeSet;

/// The broker configuration key that lists the log directories that get no new replicas.
pub const CORDONED_LOG_DIRS: &str = "cordoned.log.dirs";

/// The feature with which a broker registers if its static configuration cordons all of its log directories.
pub const CORDONED_FEATURE: &str = "sakia.cordoned";

/// Returns whether a value of [`CORDONED_LOG_DIRS`] covers a broker that has `log_dir_count` log directories.
///
/// Only the broker knows the paths of its directories, and it accepts no other entries. Counting them is enough.
pub fn covers_all_log_dirs(value: &str, log_dir_count: usize) -> bool {
    let entries: BTreeSet<&str> = value.split(',').map(str::trim).filter(|entry| !entry.is_empty()).collect();
    entries.contains("*") || entries.len() >= log_dir_count.max(1)
}
