//! Validates the individual records of a produced batch. This is the last check before the append.
//!
//! A malformed record rejects the batch immediately. A record that only violates a topic rule is noted and validation
//! continues, so that the response can list all such records. The batch is then rejected at the end.

use super::check::{CheckLimits, NullKeys};
use super::error::{BatchError, RECORD_FAULTS_MAX, RecordFault};
use super::header::{BatchHeader, NO_TIMESTAMP_MS, TimestampType};
use super::walk::{Damage, RecordShape, Source, record};
use crate::api::error::ErrorCode;

/// A violation of a topic rule by a well-formed record.
enum Fault {
    NullKey,
    LogAppendTime,
    Overflow,
    Timestamp(i64),
}

/// Validates all records and returns their largest timestamp, or -1 if no record has one.
pub(super) fn judge_records<S: Source>(
    mut source: S,
    header: &BatchHeader,
    limits: &CheckLimits,
) -> Result<i64, BatchError> {
    let mut max_timestamp_ms = NO_TIMESTAMP_MS;
    let mut noted = Noted::default();
    for index in 0..header.record_count {
        let shape = record(&mut source).map_err(|damage| refuse(damage, index))?;
        if i64::from(shape.offset_delta) != i64::from(index) {
            let message = format!("offset delta is {}, expected {index}", shape.offset_delta);
            return Err(at_record(index, &message));
        }
        match judge(&shape, header, limits) {
            Ok(timestamp_ms) => max_timestamp_ms = max_timestamp_ms.max(timestamp_ms),
            Err(fault) => noted.add(index, &fault),
        }
    }
    source.finish().map_err(|damage| refuse(damage, header.record_count))?;
    if noted.count == 0 { Ok(max_timestamp_ms) } else { Err(noted.into_error()) }
}

/// Checks one record against the topic's rules and returns its timestamp. As in Kafka, the key is checked first.
fn judge(shape: &RecordShape, header: &BatchHeader, limits: &CheckLimits) -> Result<i64, Fault> {
    if !shape.has_key && limits.null_keys == NullKeys::Refused {
        return Err(Fault::NullKey);
    }
    if header.attributes.timestamp_type() == TimestampType::LogAppendTime {
        return Err(Fault::LogAppendTime);
    }
    let timestamp_ms = header.base_timestamp_ms.checked_add(shape.timestamp_delta).ok_or(Fault::Overflow)?;
    if limits.timestamps.allows(timestamp_ms) { Ok(timestamp_ms) } else { Err(Fault::Timestamp(timestamp_ms)) }
}

#[derive(Default)]
struct Noted {
    count: u32,
    wrong_time: bool,
    records: Vec<RecordFault>,
}

impl Noted {
    fn add(&mut self, index: u32, fault: &Fault) {
        self.count += 1;
        if !matches!(fault, Fault::NullKey) {
            self.wrong_time = true;
        }
        if self.records.len() < RECORD_FAULTS_MAX {
            self.records.push(record_fault(index, fault.message()));
        }
    }

    fn into_error(self) -> BatchError {
        // As in Kafka, a single invalid timestamp determines the error code for the whole batch.
        let (code, message) = if self.wrong_time {
            let message = "one or more records have been rejected due to invalid timestamp".into();
            (ErrorCode::InvalidTimestamp, message)
        } else {
            let message = format!("{} records have been rejected, see record errors", self.count).into();
            (ErrorCode::InvalidRecord, message)
        };
        BatchError { code, message, records: self.records }
    }
}

impl Fault {
    fn message(&self) -> String {
        match self {
            Self::NullKey => "compacted topic cannot accept message without key".to_owned(),
            Self::LogAppendTime => "producer should not set timestamp type to LogAppendTime".to_owned(),
            Self::Overflow => "timestamp overflows 64 bits".to_owned(),
            Self::Timestamp(ms) => format!("timestamp {ms} is outside the range allowed for the topic"),
        }
    }
}

/// Converts a parse error in the record at `index` into the error for the batch.
pub(super) fn refuse(damage: Damage, index: u32) -> BatchError {
    match damage {
        Damage::TooLarge(error) => BatchError::whole(ErrorCode::MessageTooLarge, error.to_string()),
        Damage::Stream(error) => BatchError::invalid(error.to_string()),
        Damage::EndOfBatch => BatchError::invalid(format!("batch is truncated in record {index}")),
        Damage::BytesLeft => BatchError::invalid("unexpected bytes after the last record"),
        Damage::Record(reason) => at_record(index, reason),
    }
}

fn at_record(index: u32, reason: &str) -> BatchError {
    let mut error = BatchError::invalid(format!("record {index}: {reason}"));
    error.records.push(record_fault(index, reason.to_owned()));
    error
}

fn record_fault(index: u32, message: String) -> RecordFault {
    RecordFault { batch_index: i32::try_from(index).expect("record index must fit in an i32"), message }
}
