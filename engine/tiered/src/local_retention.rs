//! Tracks where `local.retention.*` lets a partition's local logs start, whatever its replicas happen to have.
//!
//! A replica that was rebuilt or moved, or whose disk has evicted segments, has fewer records than local retention
//! keeps. When tiering is disabled, it must download them before the remote segments are deleted.
//!
//! Invariant: once tiering is disabled, only lowering a limit releases further records. Neither time nor new records do.

use sakia_config::{RetentionLimits, TopicConfig};
use sakia_io::wall_clock_ms;
use sakia_log::retention::RetentionConfig;
use sakia_protocol::ids::Offset;

use crate::expiration::start_after_retention;
use crate::partitions::TieredPartition;
use crate::retention::{LogExtent, log_start_after_retention};

const UNLIMITED: RetentionLimits = RetentionLimits { bytes: None, age: None };

/// What this process has seen local retention release. A restart forgets it, which can only keep more records.
#[derive(Clone, Copy)]
pub(crate) struct LocalRetentionState {
    configured: RetentionLimits,
    /// The limits that the next update applies: all while the topic is tiered, and afterwards those that were lowered.
    due: RetentionLimits,
    /// Local retention has released the records below this offset. Raising its limits does not bring them back.
    released_end: Offset,
}

impl LocalRetentionState {
    pub(crate) fn new(config: &TopicConfig) -> Self {
        let configured = limits_of(config);
        let due = if config.remote_storage_enabled { configured } else { UNLIMITED };
        Self { configured, due, released_end: Offset::ZERO }
    }
}

/// Applies the limits that are due up to now, and adopts those of the partition's current config.
pub(crate) fn update(state: &TieredPartition) {
    let LocalRetentionState { configured: previous, mut due, mut released_end } = state.local_retention.get();
    if due != UNLIMITED && state.is_metadata_loaded() {
        released_end = released_end.max(start_after_retention(state, due));
        due = UNLIMITED;
    }
    let configured = limits_of(&state.partition.config());
    if state.partition.is_tiered() {
        due = configured;
    } else {
        due.bytes = if_lowered(previous.bytes, configured.bytes).or(due.bytes);
        due.age = if_lowered(previous.age, configured.age).or(due.age);
    }
    state.local_retention.set(LocalRetentionState { configured, due, released_end });
}

/// Returns the first offset in tiered storage that local retention keeps, or `None` if there is none.
pub(crate) fn first_retained_offset(state: &TieredPartition) -> Option<Offset> {
    update(state);
    let LocalRetentionState { configured, released_end, .. } = state.local_retention.get();
    let segments = state.readable_segments();
    // The remote segments no longer change. What they alone exceed, as of their newest record, was released before
    // tiering was disabled, whether or not this process has seen that.
    let newest_ms = segments.last().map(|(remote, _)| remote.metadata.max_timestamp_ms);
    let newest_ms = newest_ms.filter(|timestamp_ms| *timestamp_ms <= wall_clock_ms());
    let limits = RetentionConfig { bytes: configured.bytes, age: configured.age.filter(|_| newest_ms.is_some()) };
    let extent = LogExtent { start: released_end.max(state.log().log_start_offset()), uncopied_bytes: 0 };
    let start = log_start_after_retention(&segments, limits, extent, newest_ms.unwrap_or_default());
    let (remote, _) = segments.into_iter().find(|(_, end)| *end > start)?;
    Some(remote.metadata.base.max(start))
}

fn if_lowered<T: Ord + Copy>(previous: Option<T>, current: Option<T>) -> Option<T> {
    current.filter(|current| previous.is_none_or(|previous| *current < previous))
}

/// Unlike [`TopicConfig::local_retention_limits`], this still returns `local.retention.*` once tiering is disabled.
fn limits_of(config: &TopicConfig) -> RetentionLimits {
    if config.remote_storage_enabled || config.remote_copy_disabled {
        return config.local_retention_limits();
    }
    let total = config.retention_limits();
    RetentionLimits {
        bytes: config.local_retention_bytes.resolve(total.bytes),
        age: config.local_retention.resolve(total.age),
    }
}
