//! Selects partitions and positions in their logs. `topic consume`, `topic trim` and `group seek` share this syntax.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use sakia_admin::parse;
use sakia_client::{ClusterClient, Isolation, PartitionOffsets, TopicPartition};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};

use crate::error::CliError;

/// The help of an option that takes a [`Position`].
pub(crate) const SYNTAX: &str = "start, end, an offset, -N (N offsets before the end), a duration ago (15m, 7d), or a \
                                 time (2026-01-31, 2026-01-31T08:00:00Z, @SECONDS, @MILLISECONDS)";

/// The option that restricts a command to some partitions of its topics.
#[derive(Args)]
pub(crate) struct PartitionArgs {
    /// Only these partitions of each topic [default: all]
    #[arg(short, long = "partition", visible_alias = "partitions", value_name = "N,…", value_delimiter = ',')]
    partitions: Vec<i32>,
}

impl PartitionArgs {
    pub(crate) fn is_all(&self) -> bool {
        self.partitions.is_empty()
    }

    pub(crate) fn contains(&self, index: i32) -> bool {
        self.is_all() || self.partitions.contains(&index)
    }

    /// Returns the selected partitions of the topics, and fails if a topic or a partition does not exist.
    pub(crate) fn select(
        &self,
        cluster: &mut ClusterClient,
        topics: &[String],
    ) -> Result<BTreeSet<TopicPartition>, CliError> {
        let mut found = cluster.partitions(topics)?;
        for topic in topics {
            if let Some(index) = self.partitions.iter().find(|index| !found.contains(&(topic.clone(), **index))) {
                return Err(CliError::invalid(format!(
                    "topic {topic} has no partition {index}; `sakia topic describe {topic}` shows its partitions"
                )));
            }
        }
        found.retain(|(_, index)| self.contains(*index));
        Ok(found)
    }
}

/// A position in the log of each partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Start,
    End,
    Offset(i64),
    /// This many offsets before the end.
    BeforeEnd(i64),
    /// The first record whose timestamp in milliseconds is at least this, or the end if there is none.
    Timestamp(i64),
}

impl FromStr for Position {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, timestamp_ms(SystemTime::now())).ok_or_else(|| format!("expected {SYNTAX}"))
    }
}

impl Position {
    fn parse(text: &str, now_ms: i64) -> Option<Self> {
        let number = |digits: &str| if digits.starts_with(['+', '-']) { None } else { digits.parse::<i64>().ok() };
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        match (text, number(unsigned)) {
            ("start" | "earliest", _) => Some(Self::Start),
            ("end" | "latest", _) => Some(Self::End),
            (_, Some(count)) if text.starts_with('-') => Some(Self::BeforeEnd(count)),
            (_, Some(offset)) => Some(Self::Offset(offset)),
            _ if text.starts_with('@') => parse::epoch_ms(&text[1..]).map(Self::Timestamp),
            // Only an age may have a minus sign. A date is recognized by its hyphens.
            _ if unsigned.contains('-') => parse::timestamp_ms(text, now_ms).map(Self::Timestamp),
            _ => parse::timestamp_ms(unsigned, now_ms).map(Self::Timestamp),
        }
    }
}

/// Converts a time to milliseconds since the Unix epoch. Earlier times become zero.
pub(crate) fn timestamp_ms(time: SystemTime) -> i64 {
    i64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(i64::MAX)
}

/// The offsets that a partition holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRange {
    pub(crate) start: i64,
    /// The last stable offset for a reader of committed records, and otherwise the high watermark.
    pub(crate) end: i64,
    pub(crate) high_watermark: i64,
}

impl LogRange {
    /// Returns the nearest offset from which a consumer can fetch.
    pub(crate) fn clamp(&self, offset: i64) -> i64 {
        offset.min(self.high_watermark).max(self.start)
    }
}

/// The ranges of some partitions at one moment.
pub(crate) struct LogRanges {
    pub(crate) by_partition: BTreeMap<TopicPartition, LogRange>,
    isolation: Isolation,
}

impl LogRanges {
    /// Asks the leaders, and fails if any partition is unavailable.
    pub(crate) fn fetch(
        cluster: &mut ClusterClient,
        partitions: &BTreeSet<TopicPartition>,
        isolation: Isolation,
    ) -> Result<Self, CliError> {
        let starts = cluster.list_offsets(partitions, EARLIEST, isolation).complete()?;
        let ends = cluster.list_offsets(partitions, LATEST, isolation).complete()?;
        let high_watermarks = match isolation {
            Isolation::ReadUncommitted => ends.clone(),
            Isolation::ReadCommitted => {
                cluster.list_offsets(partitions, LATEST, Isolation::ReadUncommitted).complete()?
            }
        };
        let ranges = starts.into_iter().map(|(partition, start)| {
            let range = LogRange { start, end: ends[&partition], high_watermark: high_watermarks[&partition] };
            (partition, range)
        });
        Ok(Self { by_partition: ranges.collect(), isolation })
    }

    /// Returns the offset of `position` in each partition, limited to the partition's range.
    pub(crate) fn resolve(
        &self,
        cluster: &mut ClusterClient,
        position: Position,
    ) -> Result<PartitionOffsets, CliError> {
        let found = match position {
            Position::Timestamp(time) => {
                cluster.list_offsets(self.by_partition.keys(), time, self.isolation).complete()?
            }
            _ => PartitionOffsets::new(),
        };
        let offsets = self.by_partition.iter().map(|(partition, range)| {
            let offset = match position {
                Position::Start => range.start,
                Position::End => range.end,
                Position::Offset(offset) => offset,
                Position::BeforeEnd(count) => range.end.saturating_sub(count),
                Position::Timestamp(_) => {
                    found.get(partition).copied().filter(|found| *found >= 0).unwrap_or(range.end)
                }
            };
            (partition.clone(), range.clamp(offset))
        });
        Ok(offsets.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<Position> {
        Position::parse(text, 1_000_000)
    }

    #[test]
    fn offsets_and_durations_are_distinguished() {
        let expected =
            [Position::Start, Position::End, Position::Offset(0), Position::Offset(15), Position::BeforeEnd(15)];
        assert_eq!(["start", "latest", "0", "15", "-15"].map(parse), expected.map(Some));
        let times = [100_000, 100_000, 0, 15].map(|time| Some(Position::Timestamp(time)));
        assert_eq!(["15m", "-15m", "7d", "@15"].map(parse), times);
    }

    #[test]
    fn times_may_have_a_utc_offset() {
        for text in [
            "1970-01-02",
            "1970-01-02 00:00:00",
            "1970-01-02T00:00:00.000Z",
            "1970-01-02T05:30:00+05:30",
            "1970-01-01T16:00:00-08:00",
        ] {
            assert_eq!(parse(text), Some(Position::Timestamp(86_400_000)), "{text}");
        }
    }

    #[test]
    fn malformed_positions_are_rejected() {
        // A negative timestamp would select one of the special offsets of ListOffsets.
        for text in
            ["", "-", "--5", "+5", "@", "@-2", "soon", "2026-13-01", "-2026-01-31", "99999999999999999999", "ééééé"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
