//! SASL on listeners and on connections to peers (docs/design/authentication.md).
//!
//! The mechanisms are in `sakia_security::sasl`. This module carries their messages in the Kafka protocol. `exchange`
//! is the server's state machine, and `server` runs it on a connection and tracks the session. `client` is the other
//! end, for the peer client. [`oauth`] fetches tokens and signing keys.
//!
//! No request reaches a handler's `start` between the first frame of an exchange and its success.

mod client;
mod exchange;
pub mod oauth;
mod server;
#[cfg(test)]
mod tests;

use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{WireError, decode_leading};
use sakia_protocol::header::encode_response;
use sakia_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use sakia_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};

pub(crate) use client::{SASL_CORRELATION_ID, SaslConnector};
pub use server::SaslListener;
pub(crate) use server::{Admission, Session, authenticate};

use crate::connection::{Request, Response};

/// Responds to a SaslHandshake or SaslAuthenticate request that has reached a request handler. This happens if the
/// listener does not use SASL, or if the client has authenticated and may not re-authenticate now.
pub fn reject_sasl_request(request: &Request) -> Response {
    let key = request.api_key;
    let version = request.api_version;
    let error_code = ErrorCode::IllegalSaslState.code();
    let encode = || -> Result<_, WireError> {
        if key == ApiKey::SaslHandshake {
            decode_leading::<SaslHandshakeRequest>(&request.body(), version)?;
            let response = SaslHandshakeResponse { error_code, mechanisms: Vec::new() };
            return encode_response(key, version, request.correlation_id, &response);
        }
        decode_leading::<SaslAuthenticateRequest>(&request.body(), version)?;
        let error_message = Some("SaslAuthenticate request received after successful authentication".to_owned());
        let response = SaslAuthenticateResponse { error_code, error_message, ..SaslAuthenticateResponse::default() };
        encode_response(key, version, request.correlation_id, &response)
    };
    match encode() {
        Ok(frame) => {
            request.stats.record_error(error_code);
            Response::Frame(vec![frame])
        }
        Err(error) => Response::Close(format!("invalid {} request version {version}: {error}", key.name())),
    }
}
