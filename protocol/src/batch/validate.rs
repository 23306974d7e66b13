//! Validates the individual records of a produced batch. This is the last check before the append.
//!
//! A malformed record rejects the batch immediately. A record that only violates a topic rule is noted and validation
//! continues, so that the response can list all such records. The batch is then rejected at the end.

use super::check::{CheckLimits, NullKeys, TimestampRule};
use super::compression::DecompressError;
use super::error::{BatchError, RECORD_ERRORS_MAX, RecordValidationError};
use super::header::{BatchHeader, NO_TIMESTAMP_MS, TimestampType};
use super::record_parser::{RecordParseError, RecordSource, RecordSummary, parse_record};
use crate::api::error::ErrorCode;

/// A violation of a topic rule by a well-formed record.
enum RuleViolation {
    NullKey,
    LogAppendTime,
    Overflow,
    Timestamp(i64),
}

/// The properties of a batch's records that validation has determined.
#[derive(Debug, Clone, Copy)]
pub(super) struct ValidRecords {
    /// The largest timestamp, or -1 if no record has one.
    pub(super) max_timestamp_ms: i64,
    /// The size of the records after decompression.
    pub(super) len: usize,
    /// Whether the offset delta of every record equals its index.
    pub(super) has_consecutive_offsets: bool,
}

pub(super) fn validate_records<S: RecordSource>(
    mut source: S,
    header: &BatchHeader,
    limits: &CheckLimits,
) -> Result<ValidRecords, BatchError> {
    let mut max_timestamp_ms = NO_TIMESTAMP_MS;
    let mut has_consecutive_offsets = true;
    let mut violations = RuleViolations::default();
    let headers_left = limits.elements_max.checked_sub(header.record_count as usize);
    let mut headers_left = headers_left.ok_or_else(|| to_batch_error(RecordParseError::TooManyElements, 0))?;
    for index in 0..header.record_count {
        let shape = parse_record(&mut source, &mut headers_left).map_err(|error| to_batch_error(error, index))?;
        has_consecutive_offsets &= i64::from(shape.offset_delta) == i64::from(index);
        match validate_record(&shape, header, limits) {
            Ok(timestamp_ms) => max_timestamp_ms = max_timestamp_ms.max(timestamp_ms),
            Err(violation) => violations.add(index, &violation),
        }
    }
    source.finish().map_err(|parse_error| to_batch_error(parse_error, header.record_count))?;
    if violations.count > 0 {
        return Err(violations.into_error());
    }
    Ok(ValidRecords { max_timestamp_ms, len: source.position(), has_consecutive_offsets })
}

/// Checks one record against the topic's rules and returns its timestamp. As in Kafka, the key is checked first.
fn validate_record(shape: &RecordSummary, header: &BatchHeader, limits: &CheckLimits) -> Result<i64, RuleViolation> {
    if !shape.has_key && limits.null_keys == NullKeys::Rejected {
        return Err(RuleViolation::NullKey);
    }
    if header.attributes.timestamp_type() == TimestampType::LogAppendTime {
        // Kafka accepts this flag only on a `CreateTime` topic, where it checks the batch's timestamp and then clears
        // the flag. Consumers then see the record's own timestamp, so that must be valid too.
        if limits.timestamps == TimestampRule::Replaced || header.max_timestamp_ms == NO_TIMESTAMP_MS {
            return Err(RuleViolation::LogAppendTime);
        }
        if !limits.timestamps.allows(header.max_timestamp_ms) {
            return Err(RuleViolation::Timestamp(header.max_timestamp_ms));
        }
    }
    let timestamp_ms = header.base_timestamp_ms.checked_add(shape.timestamp_delta).ok_or(RuleViolation::Overflow)?;
    if limits.timestamps.allows(timestamp_ms) { Ok(timestamp_ms) } else { Err(RuleViolation::Timestamp(timestamp_ms)) }
}

#[derive(Default)]
struct RuleViolations {
    count: u32,
    has_invalid_timestamp: bool,
    records: Vec<RecordValidationError>,
}

impl RuleViolations {
    fn add(&mut self, index: u32, violation: &RuleViolation) {
        self.count += 1;
        if !matches!(violation, RuleViolation::NullKey) {
            self.has_invalid_timestamp = true;
        }
        if self.records.len() < RECORD_ERRORS_MAX {
            let batch_index = i32::try_from(index).expect("record index must fit in an i32");
            self.records.push(RecordValidationError { batch_index, message: violation.message() });
        }
    }

    fn into_error(self) -> BatchError {
        // As in Kafka, a single invalid timestamp determines the error code for the whole batch.
        let (code, message) = if self.has_invalid_timestamp {
            let message = "one or more records have been rejected due to invalid timestamp".into();
            (ErrorCode::InvalidTimestamp, message)
        } else {
            let message = format!("{} records have been rejected, see record errors", self.count).into();
            (ErrorCode::InvalidRecord, message)
        };
        BatchError { code, message, records: self.records, exceeds_work_limit: false, is_message_sent: true }
    }
}

impl RuleViolation {
    fn message(&self) -> String {
        match self {
            Self::NullKey => "compacted topic cannot accept message without key".to_owned(),
            Self::LogAppendTime => "producer should not set timestamp type to LogAppendTime".to_owned(),
            Self::Overflow => "timestamp overflows 64 bits".to_owned(),
            Self::Timestamp(ms) => format!("timestamp {ms} is outside the range allowed for the topic"),
        }
    }
}

pub(super) fn to_batch_error(parse_error: RecordParseError, index: u32) -> BatchError {
    match parse_error {
        RecordParseError::Stream(error @ DecompressError::TooLarge { .. }) => BatchError {
            exceeds_work_limit: true,
            is_message_sent: true,
            ..BatchError::new(ErrorCode::MessageTooLarge, error.to_string())
        },
        RecordParseError::TooManyElements => BatchError {
            exceeds_work_limit: true,
            ..BatchError::new(ErrorCode::MessageTooLarge, "batch has too many records and headers")
        },
        RecordParseError::Stream(error) => BatchError::invalid(error.to_string()),
        RecordParseError::EndOfBatch => BatchError::invalid(format!("batch is truncated in record {index}")),
        RecordParseError::TrailingBytes => BatchError::invalid("unexpected bytes after the last record"),
        RecordParseError::Record(reason) => BatchError::invalid(format!("record {index}: {reason}")),
    }
}
