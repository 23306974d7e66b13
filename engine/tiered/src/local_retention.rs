//! Tracks where `local.retention.*` lets a partition's local logs start, whatever its replicas happen to have.
//!
//! A replica that was rebuilt or moved, or whose disk has evicted segments, has fewer records than local retention
//! keeps. When tiering is disabled, it must download them before the remote segments are deleted.
//!
//! The state is not persistent. After a restart it is derived from the current config and time.

use sakia_config::{RetentionLimits, TopicConfig};
use sakia_protocol::ids::Offset;

use crate::expiration::start_after_retention;
use crate::partitions::TieredPartition;

#[derive(Clone, Copy)]
pub(crate) struct LocalRetentionState {
    limits: RetentionLimits,
    /// Local retention has released the records below this offset. Raising its limits does not bring them back.
    released_end: Offset,
    /// Whether `limits` have been applied since tiering was disabled, after which records no longer age out of them.
    is_stopped: bool,
}

impl LocalRetentionState {
    pub(crate) fn new(config: &TopicConfig) -> Self {
        Self { limits: limits_of(config), released_end: Offset::ZERO, is_stopped: false }
    }
}

/// Applies the previous limits up to now, and adopts those of the partition's current config.
pub(crate) fn update(state: &TieredPartition) {
    let mut retention = state.local_retention.get();
    if !retention.is_stopped && state.is_metadata_loaded() {
        retention.released_end = retention.released_end.max(start_after_retention(state, retention.limits));
        retention.is_stopped = true;
    }
    let limits = limits_of(&state.partition.config());
    retention.is_stopped &= !state.partition.is_tiered() && limits == retention.limits;
    state.local_retention.set(LocalRetentionState { limits, ..retention });
}

/// Returns the first offset in tiered storage that local retention keeps, or `None` if there is none.
pub(crate) fn first_retained_offset(state: &TieredPartition) -> Option<Offset> {
    update(state);
    let start = state.local_retention.get().released_end.max(state.log().log_start_offset());
    let (remote, _) = state.readable_segments().into_iter().find(|(_, end)| *end > start)?;
    Some(remote.metadata.base.max(start))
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
