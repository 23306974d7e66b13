//! Finds where `local.retention.*` lets a partition's local logs start, whatever its replicas happen to have.
//!
//! A replica that was rebuilt or moved, or whose disk has evicted segments, has fewer records than local retention
//! keeps. When tiering is disabled, it must download them before the remote segments are deleted.
//!
//! Invariant: once tiering is disabled, only lowering a limit releases further records. Neither time nor new records do.

use sakia_config::{RetentionLimits, TopicConfig};
use sakia_io::wall_clock_ms;
use sakia_log::retention::RetentionConfig;
use sakia_protocol::ids::Offset;

use crate::partitions::TieredPartition;
use crate::retention::{LogExtent, log_start_after_retention};

/// The moment as of which local retention applies.
#[derive(Clone, Copy)]
pub(crate) enum LocalRetentionState {
    Running,
    /// This process has seen tiering being disabled.
    Stopped {
        at_ms: i64,
        uncopied_bytes: u64,
    },
    /// Tiering was not enabled when the log was opened.
    Unknown,
}

impl LocalRetentionState {
    pub(crate) fn new(config: &TopicConfig) -> Self {
        if config.remote_storage_enabled { Self::Running } else { Self::Unknown }
    }
}

/// Adopts the partition's current config.
pub(crate) fn update(state: &TieredPartition) {
    if state.partition.is_tiered() {
        state.local_retention.set(LocalRetentionState::Running);
    } else if let LocalRetentionState::Running = state.local_retention.get() {
        let is_known = state.is_metadata_loaded();
        let uncopied_bytes = if is_known { state.log().bytes_from(state.first_uncopied_offset()) } else { 0 };
        state.local_retention.set(LocalRetentionState::Stopped { at_ms: wall_clock_ms(), uncopied_bytes });
    }
}

/// Returns the first offset in tiered storage that local retention keeps, or `None` if there is none.
pub(crate) fn first_retained_offset(state: &TieredPartition) -> Option<Offset> {
    update(state);
    let segments = state.readable_segments();
    let mut limits = limits_of(&state.partition.config());
    let (at_ms, uncopied_bytes) = match state.local_retention.get() {
        LocalRetentionState::Stopped { at_ms, uncopied_bytes } => (at_ms, uncopied_bytes),
        // Tiering was disabled after the last segment had been copied, so this keeps at least as much.
        LocalRetentionState::Running | LocalRetentionState::Unknown => {
            let newest_ms = segments.last()?.0.metadata.max_timestamp_ms;
            if newest_ms > wall_clock_ms() {
                limits.age = None;
            }
            (newest_ms, 0)
        }
    };
    let extent = LogExtent { start: state.log().log_start_offset(), uncopied_bytes };
    let start = log_start_after_retention(&segments, limits, extent, at_ms);
    let (remote, _) = segments.into_iter().find(|(_, end)| *end > start)?;
    Some(remote.metadata.base.max(start))
}

/// Unlike [`TopicConfig::local_retention_limits`], this still returns `local.retention.*` once tiering is disabled.
fn limits_of(config: &TopicConfig) -> RetentionConfig {
    let RetentionLimits { bytes, age } = config.retention_limits();
    if config.remote_copy_disabled {
        return RetentionConfig { bytes, age };
    }
    RetentionConfig { bytes: config.local_retention_bytes.resolve(bytes), age: config.local_retention.resolve(age) }
}
