//! Request and response headers, and the framing of complete messages.
//!
//! ```text
//! frame     length i32 (of what follows) · header · body
//! request   v0: api key i16 · api version i16 · correlation id i32
//!           v1: + client id (nullable string, never compact)
//!           v2: + tagged fields
//! response  v0: correlation id i32
//!           v1: + tagged fields
//! ```
//!
//! The client ID is the only string that may contain invalid UTF-8. Applications choose it freely, and a request is not
//! rejected because of it.
//!
//! An ApiVersions response always uses header v0, so that a client of any version can read it.

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};

use crate::api::ApiKey;
use crate::codec::{Encode, Form, Reader, Tagged, WireError, Writer};

/// The size in bytes of the length prefix of a frame.
pub const LENGTH_BYTES: usize = 4;

/// The initial capacity for an encoded frame. A produce response for a dozen partitions fits without a reallocation.
const INITIAL_FRAME_BYTES: usize = 512;

/// Kafka defines no tagged field for the request header. The limit bounds the time that it takes to skip unknown ones.
const HEADER_TAGS_MAX: usize = 1024;

/// A request header that borrows from its frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestHeader<'a> {
    /// The type of the request. Decoding fails for unknown keys.
    pub api_key: ApiKey,
    /// The version of the request, which may be unsupported.
    pub api_version: i16,
    /// The ID that the response echoes so that the client can match it to the request.
    pub correlation_id: i32,
    /// The `client.id` of the sender.
    pub client_id: Option<Cow<'a, str>>,
}

impl<'a> RequestHeader<'a> {
    /// Decodes the header that follows the length prefix and leaves `r` at the start of the body.
    ///
    /// # Errors
    /// [`WireError::UnknownApi`] if the API key is unknown, or another [`WireError`] if a field is malformed.
    pub fn decode(r: &mut Reader<'a>) -> Result<Self, WireError> {
        let key = r.i16()?;
        let api_version = r.i16()?;
        let correlation_id = r.i32()?;
        let api_key = ApiKey::from_wire(key).ok_or(WireError::UnknownApi(key))?;
        let header_version = api_key.request_header_version(api_version);
        r.set_form(Form::Plain);
        let client_id = if header_version >= 1 { r.nullable_lossy_str()? } else { None };
        r.set_form(Form::of(header_version, 2));
        let mut tags = 0;
        r.tagged(|_, _| {
            tags += 1;
            if tags > HEADER_TAGS_MAX { Err(WireError::TooManyElements) } else { Ok(Tagged::Unknown) }
        })?;
        r.set_form(Form::Plain);
        Ok(Self { api_key, api_version, correlation_id, client_id })
    }

    fn encode(&self, w: &mut Writer) -> Result<(), WireError> {
        let header_version = self.api_key.request_header_version(self.api_version);
        w.i16(self.api_key.key());
        w.i16(self.api_version);
        w.i32(self.correlation_id);
        if header_version >= 1 {
            w.nullable_string(self.client_id.as_deref())?;
        }
        w.set_form(Form::of(header_version, 2));
        w.no_tagged();
        w.set_form(Form::Plain);
        Ok(())
    }
}

/// Encodes a response header in the header version that `api_key` and `api_version` require.
pub fn encode_response_header(w: &mut Writer, api_key: ApiKey, api_version: i16, correlation_id: i32) {
    w.i32(correlation_id);
    w.set_form(Form::of(api_key.response_header_version(api_version), 1));
    w.no_tagged();
    w.set_form(Form::Plain);
}

/// Decodes a response header, returns its correlation ID and leaves `r` at the start of the body.
///
/// # Errors
/// A [`WireError`] if the header is truncated or its tagged fields are malformed.
pub fn decode_response_header(r: &mut Reader<'_>, api_key: ApiKey, api_version: i16) -> Result<i32, WireError> {
    let correlation_id = r.i32()?;
    r.set_form(Form::of(api_key.response_header_version(api_version), 1));
    r.skip_tagged()?;
    r.set_form(Form::Plain);
    Ok(correlation_id)
}

/// Encodes a complete request frame: length prefix, header and body.
///
/// # Errors
/// [`WireError::TooLarge`] if the frame is 2 GiB or larger, or any error from [`Encode::encode`].
pub fn encode_request<T: Encode>(header: &RequestHeader<'_>, body: &T) -> Result<Bytes, WireError> {
    framed(|w| {
        header.encode(w)?;
        body.encode(w, header.api_version)
    })
}

/// Encodes a complete response frame: length prefix, header and body.
///
/// # Errors
/// [`WireError::TooLarge`] if the frame is 2 GiB or larger, or any error from [`Encode::encode`].
pub fn encode_response<T: Encode>(
    api_key: ApiKey,
    api_version: i16,
    correlation_id: i32,
    body: &T,
) -> Result<Bytes, WireError> {
    encode_response_within(api_key, api_version, correlation_id, body, usize::MAX)
}

/// Like [`encode_response`], but with a limit on the number of elements.
///
/// # Errors
/// [`WireError::TooManyElements`] as soon as the response exceeds `elements_max`, or any error of [`encode_response`].
pub fn encode_response_within<T: Encode>(
    api_key: ApiKey,
    api_version: i16,
    correlation_id: i32,
    body: &T,
    elements_max: usize,
) -> Result<Bytes, WireError> {
    framed(|w| {
        w.limit_elements(elements_max);
        encode_response_header(w, api_key, api_version, correlation_id);
        body.encode(w, api_version)
    })
}

fn framed(fill: impl FnOnce(&mut Writer) -> Result<(), WireError>) -> Result<Bytes, WireError> {
    let mut w = Writer::with_buffer(BytesMut::with_capacity(INITIAL_FRAME_BYTES));
    w.i32(0);
    fill(&mut w)?;
    let len = w.len() - LENGTH_BYTES;
    let wire_len = i32::try_from(len).map_err(|_| WireError::TooLarge(len))?;
    (&mut w.buffer_mut()[..LENGTH_BYTES]).put_i32(wire_len);
    Ok(w.into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: RequestHeader<'static> =
        RequestHeader { api_key: ApiKey::Metadata, api_version: 0, correlation_id: 7, client_id: None };

    fn round_trip(header: &RequestHeader<'_>) -> usize {
        let frame = encode_request(header, &5i32).unwrap();
        let rest = frame.slice(LENGTH_BYTES..);
        let mut r = Reader::new(&frame);
        assert_eq!(r.i32(), Ok(i32::try_from(rest.len()).unwrap()));
        let mut r = Reader::new(&rest);
        assert_eq!(RequestHeader::decode(&mut r).as_ref(), Ok(header));
        assert_eq!(r.i32(), Ok(5));
        assert_eq!(r.end(), Ok(()));
        frame.len()
    }

    #[test]
    fn header_version_depends_on_api_version() {
        assert_eq!(round_trip(&NONE), 4 + 8 + 2 + 4);
        assert_eq!(round_trip(&RequestHeader { api_version: 9, ..NONE }), 4 + 8 + 2 + 1 + 4);
        assert_eq!(
            round_trip(&RequestHeader { api_version: 9, client_id: Some("abc".into()), ..NONE }),
            4 + 8 + 5 + 1 + 4
        );
        assert_eq!(round_trip(&RequestHeader { api_key: ApiKey::ControlledShutdown, ..NONE }), 4 + 8 + 4);
    }

    #[test]
    fn header_of_unknown_api_versions_version_is_readable() {
        let header = RequestHeader { api_key: ApiKey::ApiVersions, api_version: 99, ..NONE };
        assert_eq!(round_trip(&header), 4 + 8 + 2 + 1 + 4);
    }

    #[test]
    fn api_versions_response_uses_header_v0() {
        for version in 0..=4 {
            assert_eq!(encode_response(ApiKey::ApiVersions, version, 7, &5i32).unwrap().len(), 12);
        }
        let frame = encode_response(ApiKey::Metadata, 9, 7, &5i32).unwrap();
        assert_eq!(&frame[..], &[0, 0, 0, 9, 0, 0, 0, 7, 0, 0, 0, 0, 5]);
        let mut r = Reader::new(&frame);
        assert_eq!(r.i32(), Ok(9));
        assert_eq!(decode_response_header(&mut r, ApiKey::Metadata, 9), Ok(7));
        assert_eq!(r.i32(), Ok(5));
    }

    #[test]
    fn invalid_utf8_client_id_is_replaced_and_truncated() {
        let id_of = |id: &[u8]| {
            let len = i16::try_from(id.len()).unwrap();
            let frame = Bytes::from([&[0_u8, 3, 0, 1, 0, 0, 0, 7], &len.to_be_bytes()[..], id].concat());
            let mut r = Reader::new(&frame);
            let header = RequestHeader::decode(&mut r).unwrap();
            assert_eq!(r.end(), Ok(()));
            header.client_id.unwrap().into_owned()
        };
        assert_eq!(id_of(b"a\xff\xfe"), "a\u{fffd}\u{fffd}");
        assert_eq!(id_of(&[0xff; 32_767]), "\u{fffd}".repeat(32_767 / 3));
    }

    #[test]
    fn unknown_api_key_is_reported() {
        let frame = Bytes::from_static(&[0x03, 0xe8, 0, 0, 0, 0, 0, 0]);
        assert_eq!(RequestHeader::decode(&mut Reader::new(&frame)), Err(WireError::UnknownApi(1000)));
    }
}
