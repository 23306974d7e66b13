//! The server's state machine for one authentication or re-authentication. It performs no I/O.
//!
//! ```text
//! [ApiVersions] → SaslHandshake v1 → SaslAuthenticate …
//!               → SaslHandshake v0 → length-prefixed SASL messages without a Kafka header …
//! ```

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{Decode, Encode, Reader, decode_leading};
use sakia_protocol::header::{RequestHeader, encode_response};
use sakia_protocol::messages::api_versions::ApiVersionsResponse;
use sakia_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use sakia_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use sakia_security::Principal;
use sakia_security::sasl::jwt::JwtError;
use sakia_security::sasl::{Authenticated, Mechanism, PeerText, SaslServer, SaslServerError, ServerContext};

/// The longest session that is granted. It keeps a distant expiry from overflowing the clock of either end.
const SESSION_LIFETIME_MAX: Duration = Duration::from_hours(24 * 365 * 10);

/// Who has authenticated, and how. A re-authentication can change neither.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    pub(super) principal: Principal,
    pub(super) mechanism: Mechanism,
}

/// What the server does after a frame.
#[derive(Debug)]
pub(super) enum Step {
    /// Responds to the frame as an ApiVersions request.
    ApiVersions,
    /// Sends this frame and reads the next one.
    Continue(Bytes),
    /// Sends the response and serves the client.
    Authenticated(Success),
    Rejected(Rejection),
}

#[derive(Debug)]
pub(super) struct Success {
    pub(super) response: Bytes,
    pub(super) identity: Identity,
    /// `None` if the session never expires.
    pub(super) lifetime: Option<Duration>,
    /// Whether the response has a field for the lifetime.
    pub(super) supports_reauthentication: bool,
}

#[derive(Debug)]
pub(super) struct Rejection {
    /// The cause, for the log.
    pub(super) reason: String,
    /// The frame that reports the failure to the client.
    pub(super) response: Option<Bytes>,
}

impl From<String> for Rejection {
    fn from(reason: String) -> Self {
        Self { reason, response: None }
    }
}

#[derive(Clone)]
pub(super) struct Exchange {
    /// Present during a re-authentication.
    previous: Option<Identity>,
    state: State,
}

#[derive(Clone)]
enum State {
    Handshake { allows_api_versions: bool },
    Negotiated(Negotiation),
}

#[derive(Clone)]
struct Negotiation {
    mechanism: Mechanism,
    server: SaslServer,
    /// Whether the messages come without a Kafka header.
    is_raw: bool,
    /// A failure that has been sent as a challenge. The client's next message only acknowledges it.
    reported_error: Option<SaslServerError>,
}

impl Exchange {
    pub(super) fn new(previous: Option<Identity>) -> Self {
        Self { previous, state: State::Handshake { allows_api_versions: true } }
    }

    /// Returns whether the next frame is evaluated against the SCRAM credentials.
    pub(super) fn needs_scram_credentials(&self) -> bool {
        matches!(&self.state, State::Negotiated(Negotiation { mechanism: Mechanism::Scram(_), .. }))
    }

    /// Returns whether the last frame had a token that a newer key set might validate.
    pub(super) fn is_signing_key_unknown(&self) -> bool {
        matches!(self.reported_error(), Some(SaslServerError::InvalidToken(JwtError::UnknownKey(_))))
    }

    /// Returns the failure that the client has been sent as a challenge, in the form for the log.
    pub(super) fn reported_reason(&self) -> Option<String> {
        self.reported_error().map(|error| format!("{}: {error}", Mechanism::OAuthBearer))
    }

    fn reported_error(&self) -> Option<&SaslServerError> {
        match &self.state {
            State::Negotiated(negotiation) => negotiation.reported_error.as_ref(),
            State::Handshake { .. } => None,
        }
    }

    /// Records that an ApiVersions request has succeeded. As in Kafka, a client may repeat only one that has failed.
    pub(super) fn on_api_versions_sent(&mut self) {
        self.state = State::Handshake { allows_api_versions: false };
    }

    /// Evaluates a frame without its length prefix.
    pub(super) fn on_frame(&mut self, frame: &Bytes, context: &ServerContext<'_>) -> Step {
        let step = match &mut self.state {
            &mut State::Handshake { allows_api_versions } => self.on_handshake(frame, allows_api_versions, context),
            State::Negotiated(negotiation) => negotiation.on_frame(frame, self.previous.as_ref(), context),
        };
        step.unwrap_or_else(Step::Rejected)
    }

    fn on_handshake(
        &mut self,
        frame: &Bytes,
        allows_api_versions: bool,
        context: &ServerContext<'_>,
    ) -> Result<Step, Rejection> {
        let request = SaslRequest::parse(frame)?;
        match request.api_key {
            ApiKey::ApiVersions if allows_api_versions => return Ok(Step::ApiVersions),
            ApiKey::SaslHandshake => {}
            key => {
                let reason =
                    format!("received {} instead of SaslHandshake; check the client's security.protocol", key.name());
                return Err(reason.into());
            }
        }
        let requested = request.decode::<SaslHandshakeRequest>()?.mechanism;
        let mechanisms: Vec<String> =
            Mechanism::enabled_in(context.config).map(|enabled| enabled.to_string()).collect();
        let Some(mechanism) = Mechanism::enabled_in(context.config).find(|enabled| enabled.name() == requested) else {
            let requested = PeerText::from(requested.as_str());
            let enabled = mechanisms.join(", ");
            let reason = format!("the client requested the mechanism {requested}, but the listener enables {enabled}");
            let response = SaslHandshakeResponse { error_code: ErrorCode::UnsupportedSaslMechanism.code(), mechanisms };
            // Kafka sends no response during a re-authentication.
            let response = if self.previous.is_none() { request.respond(&response).ok() } else { None };
            return Err(Rejection { reason, response });
        };
        let server = SaslServer::new(mechanism);
        let is_raw = request.version == 0;
        self.state = State::Negotiated(Negotiation { mechanism, server, is_raw, reported_error: None });
        request.respond(&SaslHandshakeResponse { error_code: ErrorCode::None.code(), mechanisms }).map(Step::Continue)
    }
}

impl Negotiation {
    fn on_frame(
        &mut self,
        frame: &Bytes,
        previous: Option<&Identity>,
        context: &ServerContext<'_>,
    ) -> Result<Step, Rejection> {
        let mechanism = self.mechanism;
        if let Some(previous) = previous.filter(|previous| previous.mechanism != mechanism) {
            return Err(format!("the client changed its mechanism from {} to {mechanism}", previous.mechanism).into());
        }
        let (framing, message) = if self.is_raw { (Framing::Raw, frame.clone()) } else { unwrap_message(frame)? };
        let reject = |error: SaslServerError| {
            framing.reject(format!("{mechanism}: {error}"), error.client_message(mechanism, previous.is_some()))
        };
        if let Some(error) = self.reported_error.take() {
            return Err(reject(error));
        }
        let step = match self.server.step(&message, context) {
            Ok(step) => step,
            Err(error) => {
                let Some(challenge) = error.challenge() else { return Err(reject(error)) };
                self.reported_error = Some(error);
                return framing.wrap(challenge, None).map(Step::Continue);
            }
        };
        let Some(authenticated) = step.authenticated else {
            return framing.wrap(&step.message, None).map(Step::Continue);
        };
        if let Some(previous) = previous.filter(|previous| previous.principal != authenticated.principal) {
            let from = previous.principal.name();
            let to = authenticated.principal.name();
            return Err(framing.reject(
                format!("the client changed its user from {} to {}", PeerText::from(from), PeerText::from(to)),
                format!("Cannot change principals during re-authentication from User.{from}: User.{to}"),
            ));
        }
        let lifetime = session_lifetime(&authenticated, mechanism, context);
        Ok(Step::Authenticated(Success {
            response: framing.wrap(&step.message, lifetime)?,
            identity: Identity { principal: authenticated.principal, mechanism },
            lifetime,
            supports_reauthentication: matches!(&framing, Framing::Request(request) if request.version > 0),
        }))
    }
}

/// Returns the shorter of `connections.max.reauth.ms` and the time until the credential expires (KIP-368).
fn session_lifetime(client: &Authenticated, mechanism: Mechanism, context: &ServerContext<'_>) -> Option<Duration> {
    let configured = context.config.max_session_lifetimes.get(mechanism.name()).filter(|limit| !limit.is_zero());
    let remaining_ms = client.expires_at_ms.map(|expiry_ms| expiry_ms.saturating_sub(context.now_ms).max(0));
    let until_expiry = remaining_ms.map(|millis| Duration::from_millis(millis.unsigned_abs()));
    let shortest = configured.copied().into_iter().chain(until_expiry).min()?;
    Some(shortest.min(SESSION_LIFETIME_MAX))
}

/// Extracts the SASL message from a frame that must be a SaslAuthenticate request.
fn unwrap_message(frame: &Bytes) -> Result<(Framing, Bytes), Rejection> {
    let request = SaslRequest::parse(frame)?;
    let error_code = ErrorCode::IllegalSaslState.code();
    let response = match request.api_key {
        ApiKey::SaslAuthenticate => {
            let message = request.decode::<SaslAuthenticateRequest>()?.auth_bytes;
            return Ok((Framing::Request(request), message));
        }
        ApiKey::SaslHandshake => request.respond(&SaslHandshakeResponse { error_code, mechanisms: Vec::new() }).ok(),
        ApiKey::ApiVersions => request.respond(&ApiVersionsResponse { error_code, ..Default::default() }).ok(),
        // An error response to any other request would require decoding it for an unauthenticated peer.
        _ => None,
    };
    Err(Rejection { reason: format!("received {} instead of SaslAuthenticate", request.api_key.name()), response })
}

/// How the server's messages are sent.
enum Framing {
    Raw,
    Request(SaslRequest),
}

impl Framing {
    fn wrap(&self, message: &[u8], lifetime: Option<Duration>) -> Result<Bytes, Rejection> {
        match self {
            Self::Raw => {
                let length = u32::try_from(message.len()).expect("a server's SASL message is small");
                Ok([&length.to_be_bytes()[..], message].concat().into())
            }
            Self::Request(request) => request.respond(&SaslAuthenticateResponse {
                error_code: ErrorCode::None.code(),
                error_message: Some(String::new()),
                auth_bytes: Bytes::copy_from_slice(message),
                session_lifetime_ms: lifetime.map_or(0, |time| i64::try_from(time.as_millis()).unwrap_or(i64::MAX)),
            }),
        }
    }

    /// Raw messages have no way to report an error.
    fn reject(&self, reason: String, client_message: String) -> Rejection {
        let Self::Request(request) = self else { return reason.into() };
        let response = request.respond(&SaslAuthenticateResponse {
            error_code: ErrorCode::SaslAuthenticationFailed.code(),
            error_message: Some(client_message),
            ..SaslAuthenticateResponse::default()
        });
        Rejection { reason, response: response.ok() }
    }
}

struct SaslRequest {
    api_key: ApiKey,
    version: i16,
    correlation_id: i32,
    body: Bytes,
}

impl SaslRequest {
    fn parse(frame: &Bytes) -> Result<Self, Rejection> {
        let mut reader = Reader::new(frame);
        // The error is not logged, because it can quote the frame, which may be a password without a header.
        let header = RequestHeader::decode(&mut reader).map_err(|_| "invalid request header".to_owned())?;
        let RequestHeader { api_key, api_version: version, correlation_id, .. } = header;
        Ok(Self { api_key, version, correlation_id, body: frame.slice(reader.position()..) })
    }

    fn decode<T: Decode>(&self) -> Result<T, Rejection> {
        let decoded = decode_leading(&self.body, self.version).map(|(body, _trailing_bytes)| body);
        decoded.map_err(|error| {
            format!("invalid {} request version {}: {error}", self.api_key.name(), self.version).into()
        })
    }

    fn respond(&self, body: &impl Encode) -> Result<Bytes, Rejection> {
        encode_response(self.api_key, self.version, self.correlation_id, body)
            .map_err(|error| format!("failed to encode the {} response: {error}", self.api_key.name()).into())
    }
}
