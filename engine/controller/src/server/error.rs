//! The error that a request handler returns for one topic, partition or config resource.

use sakia_protocol::api::error::ErrorCode;

use super::ErrorResponse;

/// Longer error messages are truncated, because they can quote input from the client.
const MAX_MESSAGE_BYTES: usize = 1024;

/// A Kafka error code with an optional explanation for the client.
#[derive(Clone, Debug)]
pub(super) struct ApiError {
    pub(super) code: ErrorCode,
    pub(super) message: Option<String>,
}

impl ApiError {
    /// Creates an error without a message.
    pub(super) fn code(code: ErrorCode) -> Self {
        Self { code, message: None }
    }

    /// Creates an error whose message is truncated to [`MAX_MESSAGE_BYTES`].
    pub(super) fn with_message(code: ErrorCode, message: impl Into<String>) -> Self {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        Self { code, message: Some(message) }
    }

    /// Returns the response to a request that has failed as a whole with this error.
    pub(super) fn response_to<R: ErrorResponse>(&self, request: R) -> R::Response {
        request.error_response(self.code.code(), self.message.as_deref())
    }
}
