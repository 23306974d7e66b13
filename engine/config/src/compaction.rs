//! The cleanup policy of a topic and the configuration of log compaction.

use std::time::Duration;

use crate::ConfigError;
use crate::values::invalid;

/// The value of `cleanup.policy`, a list whose order matters only to DescribeConfigs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CleanupPolicy {
    /// Records are deleted by age or by size.
    #[default]
    Delete,
    /// The latest record of each key is retained.
    Compact,
    /// `compact,delete`.
    CompactAndDelete,
    /// `delete,compact`.
    DeleteAndCompact,
    /// The empty list, with which records are neither deleted nor compacted.
    Empty,
}

impl CleanupPolicy {
    pub(crate) const ITEMS: &[&str] = &["compact", "delete"];

    /// Converts a validated list. As in Kafka, repeated items are ignored.
    pub(crate) fn from_list(list: &str) -> Self {
        match (list.find("compact"), list.find("delete")) {
            (None, None) => Self::Empty,
            (None, Some(_)) => Self::Delete,
            (Some(_), None) => Self::Compact,
            (Some(compact), Some(delete)) if compact < delete => Self::CompactAndDelete,
            (Some(_), Some(_)) => Self::DeleteAndCompact,
        }
    }

    /// Returns the policy as a value of `cleanup.policy`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Delete => "delete",
            Self::Compact => "compact",
            Self::CompactAndDelete => "compact,delete",
            Self::DeleteAndCompact => "delete,compact",
            Self::Empty => "",
        }
    }

    pub fn has_compact(self) -> bool {
        !matches!(self, Self::Delete | Self::Empty)
    }

    pub fn has_delete(self) -> bool {
        !matches!(self, Self::Compact | Self::Empty)
    }
}

/// The topic keys that apply if `cleanup.policy` contains `compact`.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct TopicCompactionConfig {
    /// `delete.retention.ms`.
    pub delete_retention: Duration,
    /// `min.cleanable.dirty.ratio`.
    pub min_dirty_ratio: f64,
    /// `min.compaction.lag.ms`.
    pub min_lag: Duration,
    /// `max.compaction.lag.ms`.
    pub max_lag: Duration,
}

// Validation rejects a ratio that is not a number.
impl Eq for TopicCompactionConfig {}

impl TopicCompactionConfig {
    /// Checks that the minimum lag is within the maximum. `prefix` precedes the names of the keys in the error.
    pub(crate) fn validate(&self, prefix: &str) -> Result<(), ConfigError> {
        if self.min_lag > self.max_lag {
            let name = format!("{prefix}min.compaction.lag.ms");
            let value = self.min_lag.as_millis().to_string();
            return Err(invalid(&name, &value, &format!("must be at most {prefix}max.compaction.lag.ms")));
        }
        Ok(())
    }
}

/// The configuration of a broker's log cleaner. The limits are for all shards together.
#[derive(Clone, Debug, Default)]
pub struct CleanerConfig {
    /// `log.cleaner.enable`.
    pub enabled: bool,
    /// `log.cleaner.backoff.ms`.
    pub backoff: Duration,
    /// `log.cleaner.dedupe.buffer.size`.
    pub key_map_bytes: usize,
    /// `log.cleaner.io.max.bytes.per.second`.
    pub max_bytes_per_second: f64,
}
