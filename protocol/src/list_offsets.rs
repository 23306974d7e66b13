//! Special timestamp values in ListOffsets requests. Source: kafka-apis (docs/SOURCES.md).

/// Requests the offset after the last record visible to consumers, or the log end offset if the sender is a replica.
pub const LATEST: i64 = -1;
/// Requests the log start offset.
pub const EARLIEST: i64 = -2;
/// Requests the offset of the first record that has the largest timestamp.
pub const MAX_TIMESTAMP: i64 = -3;
/// Requests the local log start offset, which is the first offset on the leader's disk.
pub const EARLIEST_LOCAL: i64 = -4;
/// Requests the offset of the last record in tiered storage.
pub const LATEST_TIERED: i64 = -5;
/// Requests the first offset that has not been uploaded to tiered storage yet.
pub const EARLIEST_PENDING_UPLOAD: i64 = -6;
