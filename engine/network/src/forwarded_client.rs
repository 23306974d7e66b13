//! The identity that a node sends with a request that it forwards, in an Envelope (KIP-590) or a Relay request.
//!
//! The principal has Kafka's default encoding:
//!
//! ```text
//! version i16 = 0 · type (compact string) · name (compact string) · token authenticated bool · tagged fields
//! ```

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use bytes::Bytes;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{Form, Reader, Tagged, WireError, Writer};
use sakia_protocol::header::RequestHeader;
use sakia_protocol::messages::envelope::EnvelopeRequest;
use sakia_security::Principal;

use crate::connection::Request;

/// The tag of an empty field of the principal, which is present if the receiver must authorize the request.
const NEEDS_AUTHORIZER_TAG: u32 = 23060;

/// The client on whose behalf a node sends a request to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedClient {
    principal: Principal,
    address: IpAddr,
    needs_authorizer: bool,
}

impl ForwardedClient {
    /// Returns the sender of `request`.
    pub fn of(request: &Request) -> Self {
        Self::new(Principal::clone(&request.principal), request.peer.ip())
    }

    pub const fn new(principal: Principal, address: IpAddr) -> Self {
        Self { principal, address, needs_authorizer: false }
    }

    /// Sets whether a node without an authorizer must reject the client's requests.
    #[must_use]
    pub fn with_needs_authorizer(self, needs_authorizer: bool) -> Self {
        Self { needs_authorizer, ..self }
    }

    /// Wraps a request, which is given as header and body without the length prefix.
    ///
    /// # Errors
    /// A [`WireError`] if the principal is too long to encode.
    pub fn wrap(&self, request_data: Bytes) -> Result<EnvelopeRequest, WireError> {
        let (principal_type, name) = self.principal.as_str().split_once(':').expect("a principal contains a colon");
        let mut principal = Writer::new();
        principal.i16(0);
        principal.set_form(Form::Compact);
        principal.string(principal_type)?;
        principal.string(name)?;
        principal.bool(false);
        principal.tagged(|tags| {
            if self.needs_authorizer {
                tags.field(NEEDS_AUTHORIZER_TAG, |_| Ok(()))?;
            }
            Ok(())
        })?;
        let client_host_address = match self.address {
            IpAddr::V4(address) => Bytes::copy_from_slice(&address.octets()),
            IpAddr::V6(address) => Bytes::copy_from_slice(&address.octets()),
        };
        Ok(EnvelopeRequest { request_data, request_principal: Some(principal.into_bytes()), client_host_address })
    }

    /// Returns whether the sender of the envelope has an authorizer.
    pub const fn needs_authorizer(&self) -> bool {
        self.needs_authorizer
    }

    /// Returns the request in `frame`, as if this client had sent it on the connection of `outer`.
    ///
    /// # Errors
    /// Returns the error code for the envelope if the header is malformed, or if its API is not one of `apis`.
    pub fn unwrap_request(self, outer: Request, frame: Bytes, apis: &[ApiKey]) -> Result<Request, ErrorCode> {
        let mut reader = Reader::new(&frame);
        let header = RequestHeader::decode(&mut reader).map_err(|_| ErrorCode::UnsupportedVersion)?;
        if !apis.contains(&header.api_key) {
            return Err(ErrorCode::InvalidRequest);
        }
        let mut request = Request {
            api_key: header.api_key,
            api_version: header.api_version,
            correlation_id: header.correlation_id,
            client_id: header.client_id.as_deref().map(Rc::from),
            body_start: reader.position(),
            frame: frame.clone(),
            ..outer
        };
        self.assume(&mut request);
        Ok(request)
    }

    /// Makes `request` one of this client.
    pub fn assume(self, request: &mut Request) {
        request.peer = SocketAddr::new(self.address, 0);
        request.principal = Rc::new(self.principal);
    }

    /// Returns the client that an envelope names.
    ///
    /// # Errors
    /// Returns the error code for the envelope if the principal or the address is malformed.
    pub fn from_envelope(envelope: &EnvelopeRequest) -> Result<Self, ErrorCode> {
        let principal = envelope.request_principal.as_ref().and_then(decode_principal);
        let (principal, needs_authorizer) = principal.ok_or(ErrorCode::PrincipalDeserializationFailure)?;
        let bytes = &envelope.client_host_address[..];
        let address = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
        let address = address.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
        let address = address.map_err(|_| ErrorCode::InvalidRequest)?.to_canonical();
        Ok(Self { principal, address, needs_authorizer })
    }
}

/// Returns the principal, and whether it has the field [`NEEDS_AUTHORIZER_TAG`].
fn decode_principal(bytes: &Bytes) -> Option<(Principal, bool)> {
    let mut reader = Reader::new(bytes);
    let version = reader.i16().ok()?;
    if version != 0 {
        return None;
    }
    reader.set_form(Form::Compact);
    let principal_type = reader.str().ok()?;
    let name = reader.str().ok()?;
    let _is_token = reader.bool().ok()?;
    let principal = Principal::parse(&format!("{principal_type}:{name}"))?;
    let mut needs_authorizer = false;
    let read_field = |tag, _: &mut Reader<'_>| {
        needs_authorizer |= tag == NEEDS_AUTHORIZER_TAG;
        Ok(Tagged::Unknown)
    };
    reader.tagged(read_field).ok()?;
    Some((principal, needs_authorizer))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: &str) -> ForwardedClient {
        ForwardedClient::new(Principal::user("a:b"), address.parse().unwrap())
    }

    #[test]
    fn principal_has_the_encoding_of_kafka() {
        for client in [client("10.0.0.1"), client("fd00::1")] {
            let envelope = client.wrap(Bytes::new()).unwrap();
            assert_eq!(envelope.request_principal.as_deref(), Some(&b"\0\0\x05User\x04a:b\0\0"[..]));
            assert_eq!(ForwardedClient::from_envelope(&envelope), Ok(client));
        }
    }

    #[test]
    fn malformed_identity_is_rejected() {
        let valid = client("10.0.0.1").wrap(Bytes::new()).unwrap();
        let bytes = valid.request_principal.clone().unwrap();
        let newer = Bytes::from([&[0, 1][..], &bytes[2..]].concat());
        for request_principal in (0..bytes.len()).map(|len| Some(bytes.slice(..len))).chain([None, Some(newer)]) {
            let envelope = EnvelopeRequest { request_principal, ..valid.clone() };
            assert_eq!(ForwardedClient::from_envelope(&envelope), Err(ErrorCode::PrincipalDeserializationFailure));
        }
        let envelope = EnvelopeRequest { client_host_address: Bytes::from_static(&[1; 5]), ..valid };
        assert_eq!(ForwardedClient::from_envelope(&envelope), Err(ErrorCode::InvalidRequest));
    }
}
