//! The error that a request handler returns for a whole request, or for one topic, partition or config resource.

use std::fmt::Display;

use sakia_protocol::api::error::ErrorCode;

use super::ErrorResponse;
use crate::{CommandError, ProposeError, VoterChangeError};

/// Longer error messages are truncated, because they can quote input from the client.
const MAX_MESSAGE_BYTES: usize = 1024;

/// A Kafka error code with an optional explanation for the client.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    pub(crate) code: ErrorCode,
    pub(crate) message: Option<String>,
    /// Whether a change has been proposed and can still take effect.
    pub(crate) is_outcome_unknown: bool,
}

impl ApiError {
    /// Creates an error whose message is truncated to [`MAX_MESSAGE_BYTES`].
    pub(crate) fn with_message(code: ErrorCode, message: impl Display) -> Self {
        let mut message = message.to_string();
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        Self { message: Some(message), ..Self::from(code) }
    }

    /// Returns the response to a request that has failed as a whole with this error.
    pub(crate) fn response_to<R: ErrorResponse>(&self, request: R) -> R::Response {
        request.error_response(self.code.code(), self.message.as_deref())
    }
}

impl From<ErrorCode> for ApiError {
    fn from(code: ErrorCode) -> Self {
        Self { code, message: None, is_outcome_unknown: false }
    }
}

impl From<CommandError> for ApiError {
    fn from(error: CommandError) -> Self {
        Self::with_message(error.code(), error)
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let is_outcome_unknown = matches!(error, ProposeError::Unknown);
        Self { is_outcome_unknown, ..Self::with_message(error.code(), error) }
    }
}

impl From<VoterChangeError> for ApiError {
    fn from(error: VoterChangeError) -> Self {
        Self::with_message(error.code(), error)
    }
}

pub(super) fn invalid_request(message: impl Display) -> ApiError {
    ApiError::with_message(ErrorCode::InvalidRequest, message)
}

pub(super) fn invalid_config(message: impl Display) -> ApiError {
    ApiError::with_message(ErrorCode::InvalidConfig, message)
}

pub(super) fn invalid_assignment(message: impl Display) -> ApiError {
    ApiError::with_message(ErrorCode::InvalidReplicaAssignment, message)
}

/// Returns the `error_code` and `error_message` fields that report `result`.
pub(super) fn error_fields<T>(result: Result<T, ApiError>) -> (i16, Option<String>) {
    match result {
        Ok(_) => (ErrorCode::None.code(), None),
        Err(error) => (error.code.code(), error.message),
    }
}
