//! Delimits and decodes the responses that a client receives.

use bytes::Bytes;

use crate::api::{ApiKey, Request};
use crate::codec::{Decode, Reader, WireError, decode_exact};
use crate::header::{LENGTH_BYTES, decode_response_header};

/// The maximum size of a response. The start of an HTTP response reads as a larger length.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The content type and the major version of a TLS alert. As a length, they exceed [`RESPONSE_BYTES_MAX`].
const TLS_ALERT_PREFIX: [u8; 2] = [21, 3];

/// A frame that cannot be encoded or decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length prefix is negative or implausibly large.
    #[error("the server does not speak the Kafka protocol; check the port and security.protocol")]
    NotKafka,
    /// The length prefix is the start of a TLS alert.
    #[error("the listener requires TLS; pass --profile or --command-config with security.protocol=SSL or SASL_SSL")]
    TlsAlert,
    #[error("the response has the wrong correlation id")]
    WrongCorrelationId,
    #[error(transparent)]
    Wire(#[from] WireError),
}

/// Returns the number of bytes that follow the length prefix of a response.
///
/// # Errors
/// [`FrameError::NotKafka`] if the length is negative or above 256 MiB, or [`FrameError::TlsAlert`].
pub fn response_length(prefix: [u8; LENGTH_BYTES]) -> Result<usize, FrameError> {
    if prefix.starts_with(&TLS_ALERT_PREFIX) {
        return Err(FrameError::TlsAlert);
    }
    let length = usize::try_from(i32::from_be_bytes(prefix)).ok();
    length.filter(|length| *length <= RESPONSE_BYTES_MAX).ok_or(FrameError::NotKafka)
}

/// Decodes the response to a request of type `R`. `frame` excludes the length prefix, and records are not copied out of
/// it. Error codes inside the response are not checked.
///
/// # Errors
/// [`FrameError::WrongCorrelationId`] if the frame responds to another request, or [`FrameError::Wire`] if it is
/// malformed or has trailing bytes.
pub fn decode_response<R: Request>(
    frame: &Bytes,
    version: i16,
    correlation_id: i32,
) -> Result<R::Response, FrameError> {
    if Reader::new(frame).i32()? != correlation_id {
        return Err(FrameError::WrongCorrelationId);
    }
    Ok(decode_any_response(frame, R::KEY, version)?)
}

/// Decodes a response like [`decode_response`], for a caller that has already matched it to its request.
///
/// # Errors
/// A [`WireError`] if the header or the body is malformed, or bytes follow the body.
pub fn decode_any_response<T: Decode>(frame: &Bytes, api: ApiKey, version: i16) -> Result<T, WireError> {
    let mut reader = Reader::new(frame);
    decode_response_header(&mut reader, api, version)?;
    decode_exact(&frame.slice(reader.position()..), version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header;
    use crate::messages::metadata::{MetadataRequest, MetadataResponse};

    #[test]
    fn response_must_match_its_request() {
        let response = MetadataResponse { controller_id: 3, ..Default::default() };
        let frame = header::encode_response(ApiKey::Metadata, 12, 7, &response).unwrap();
        let body = frame.slice(LENGTH_BYTES..);
        assert_eq!(response_length(frame[..LENGTH_BYTES].try_into().unwrap()), Ok(body.len()));
        assert_eq!(decode_response::<MetadataRequest>(&body, 12, 7), Ok(response));
        assert_eq!(decode_response::<MetadataRequest>(&body, 12, 8), Err(FrameError::WrongCorrelationId));
        assert!(decode_response::<MetadataRequest>(&body.slice(..body.len() - 1), 12, 7).is_err());
    }

    #[test]
    fn implausible_length_is_rejected() {
        assert_eq!(response_length(*b"HTTP"), Err(FrameError::NotKafka));
        assert_eq!(response_length([0xff; 4]), Err(FrameError::NotKafka));
        assert_eq!(response_length([21, 3, 3, 0]), Err(FrameError::TlsAlert));
    }
}
