//! Batch validation errors, in the form in which the Produce response reports them.

use std::borrow::Cow;

use thiserror::Error;

use crate::api::error::ErrorCode;

/// An error in a single record, reported in `record_errors` (Produce response v8 and later).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordValidationError {
    /// The index of the record within the batch.
    pub batch_index: i32,
    /// The reason why the record was rejected.
    pub message: String,
}

/// The reason why a batch was rejected. None of its records are appended.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct BatchError {
    /// The error code: `CORRUPT_MESSAGE` (the client may retry), `MESSAGE_TOO_LARGE` (the client may split the batch),
    /// or one of the non-retriable codes `INVALID_TIMESTAMP`, `UNSUPPORTED_COMPRESSION_TYPE` and `INVALID_RECORD`.
    pub code: ErrorCode,
    pub message: Cow<'static, str>,
    /// Up to [`RECORD_ERRORS_MAX`] records that violate a rule of the topic, in batch order. Empty if the batch was
    /// rejected for another reason.
    pub records: Vec<RecordValidationError>,
    /// Whether validation stopped at the limit on the decompressed size or on the elements. The batch may be valid
    /// under higher limits.
    pub exceeds_work_limit: bool,
    /// Whether the response includes the message. Kafka sends one only with record errors, and for a first batch whose
    /// length or magic is impossible. The decompression limit gets one too, because its error code alone would point to
    /// `max.message.bytes`.
    pub is_message_sent: bool,
}

/// The maximum number of record errors reported per batch, so that a malicious batch cannot cause a large response.
pub const RECORD_ERRORS_MAX: usize = 100;

impl BatchError {
    pub(super) fn new(code: ErrorCode, message: impl Into<Cow<'static, str>>) -> Self {
        Self { code, message: message.into(), records: Vec::new(), exceeds_work_limit: false, is_message_sent: false }
    }

    pub(super) fn corrupt(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorCode::CorruptMessage, message)
    }

    pub(super) fn invalid(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorCode::InvalidRecord, message)
    }
}
