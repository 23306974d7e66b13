//! The state of a client's connection.

use bytes::Bytes;

use super::{ApiVersions, FrameError, decode_response};
use crate::api::Request;
use crate::header::{RequestHeader, encode_request};

/// Numbers the requests of one connection, and matches the responses to them.
///
/// A driver writes the frame from [`Self::encode`], reads four bytes, reads the number of bytes that
/// [`response_length`](super::response_length) returns for them, and passes those bytes to [`Self::decode`].
#[derive(Debug)]
pub struct ClientSession {
    client_id: String,
    /// The ID of the latest request. The first request has the ID 1.
    correlation_id: i32,
    /// Empty until the driver has stored the response to [`ApiVersions::request`].
    pub versions: ApiVersions,
}

impl ClientSession {
    pub fn new(client_id: &str) -> Self {
        Self { client_id: client_id.to_owned(), correlation_id: 0, versions: ApiVersions::default() }
    }

    /// Returns the correlation ID of the latest request.
    pub fn correlation_id(&self) -> i32 {
        self.correlation_id
    }

    /// Allocates the ID of a request that the driver encodes by itself.
    pub fn next_correlation_id(&mut self) -> i32 {
        self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
        self.correlation_id
    }

    /// Encodes the frame of the next request, including its length prefix.
    ///
    /// # Errors
    /// [`FrameError::Wire`] if the request cannot be represented in `version`.
    pub fn encode<R: Request>(&mut self, request: &R, version: i16) -> Result<Bytes, FrameError> {
        let correlation_id = self.next_correlation_id();
        let client_id = Some(self.client_id.as_str().into());
        let header = RequestHeader { api_key: R::KEY, api_version: version, correlation_id, client_id };
        Ok(encode_request(&header, request)?)
    }

    /// Decodes the response to the latest request.
    ///
    /// # Errors
    /// Returns the same errors as [`decode_response`].
    pub fn decode<R: Request>(&self, frame: &Bytes, version: i16) -> Result<R::Response, FrameError> {
        decode_response::<R>(frame, version, self.correlation_id)
    }
}
