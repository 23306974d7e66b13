//! The configuration of a log.

use std::time::Duration;

use sakia_protocol::batch::TimestampType;

use crate::cleaner::CompactionConfig;
use crate::index::IndexConfig;
use crate::retention::RetentionConfig;
use crate::segment::RollConfig;

/// The configuration of one log. Every value can be changed while the log is open, with `Log::update_config`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LogConfig {
    /// The segment roll limits, `segment.bytes` and `segment.ms`.
    pub roll: RollConfig,
    /// The limits of the indexes, `index.interval.bytes` and `segment.index.bytes`.
    pub index: IndexConfig,
    /// A non-empty segment is rolled at the first check after it has been open this long, regardless of its timestamps.
    pub segment_open_max: Option<Duration>,
    /// The retention limits, `retention.bytes` and `retention.ms`.
    pub retention: RetentionConfig,
    /// The compaction settings, or `None` if the log is not compacted.
    pub compaction: Option<CompactionConfig>,
    /// The topic's `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `flush.messages`: the log is synced when this many written records are unsynced. `None` disables the limit.
    pub flush_messages: Option<u64>,
    /// `flush.ms`: `Log::flush_if_due` syncs written records once this long has passed since the last sync. `None`
    /// disables the limit.
    pub flush_age: Option<Duration>,
    /// Whether records remain available after their local segments are deleted.
    pub deleted_records: DeletedRecords,
    /// Whether local segments are deleted only after they have been copied to tiered storage. If not, deleting one
    /// advances the log start offset past it.
    pub deletes_copied_only: bool,
}

impl Default for LogConfig {
    /// Returns Kafka's default topic configuration.
    fn default() -> Self {
        Self {
            roll: RollConfig { bytes: 1 << 30, age: Duration::from_hours(7 * 24) },
            index: IndexConfig::default(),
            segment_open_max: None,
            retention: RetentionConfig { bytes: None, age: Some(Duration::from_hours(7 * 24)) },
            compaction: None,
            timestamp_type: TimestampType::CreateTime,
            flush_messages: None,
            flush_age: None,
            deleted_records: DeletedRecords::Discarded,
            deletes_copied_only: false,
        }
    }
}

/// Where records remain after their segments are deleted from the local disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeletedRecords {
    /// The records are gone. The log start offset is at or above the first segment's base offset.
    Discarded,
    /// The records are in tiered storage. The log start offset may be below the first local segment.
    InTieredStorage,
}
