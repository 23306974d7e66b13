//! Decodes and re-encodes any message with Sakia's generated types, selected by API key.

use bytes::Bytes;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Decode, Encode, WireError, decode_exact, encode_to_bytes};

use crate::Side;

/// Decodes `frame` and encodes the result again.
///
/// # Errors
/// [`WireError::UnknownApi`] if `key` has no schema, or any error from decoding or encoding.
pub fn reencode(key: ApiKey, side: Side, version: i16, frame: &Bytes) -> Result<Bytes, WireError> {
    macro_rules! by_key {
        ($($api:ident $module:ident $versions:expr, $flexible:expr, $request:ident $response:ident;)*) => {
            match key {
                $(ApiKey::$api => both::<sakia_protocol::messages::$module::$request>(side, version, frame),)*
                other => Err(WireError::UnknownApi(other.key())),
            }
        };
    }
    sakia_protocol::for_each_api!(by_key)
}

fn both<R: Request>(side: Side, version: i16, frame: &Bytes) -> Result<Bytes, WireError> {
    match side {
        Side::Request => reencode_message::<R>(version, frame),
        Side::Response => reencode_message::<R::Response>(version, frame),
    }
}

fn reencode_message<T: Decode + Encode>(version: i16, frame: &Bytes) -> Result<Bytes, WireError> {
    encode_to_bytes(&decode_exact::<T>(frame, version)?, version)
}
