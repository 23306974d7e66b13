//! The errors of the client, and the conversion of Kafka's error codes.

use std::{fmt, io};

use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;

use crate::BrokerAddress;

/// The number of errors that one message shows. An operation can fail for thousands of partitions.
const ERRORS_SHOWN_MAX: usize = 5;

/// A failure of the client. Each variant displays as one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// An address, URL or client property from the user is malformed or missing.
    #[error("{0}")]
    InvalidArgument(String),
    /// The host did not resolve or did not accept the connection.
    #[error("cannot reach a broker at {address}: {source}")]
    Unreachable { address: BrokerAddress, source: io::Error },
    /// TLS or SASL failed, or the listener uses another security protocol. Another attempt would fail alike.
    #[error("cannot connect to the broker at {address}: {reason}")]
    Security { address: BrokerAddress, reason: String },
    /// The broker and the client have no version of an API in common.
    #[error("the broker at {address} does not support {}", api.name())]
    Unsupported { address: BrokerAddress, api: ApiKey },
    /// A request received no valid response. The connection must not be used again.
    #[error("{} request to the broker at {address} failed: {source}", api.name())]
    Request { address: BrokerAddress, api: ApiKey, source: io::Error },
    /// The broker responded with an error code.
    #[error("{resource}: {code}{}", message.as_ref().map_or_else(String::new, |text| format!(": {text}")))]
    Rejected { resource: String, code: ErrorCode, message: Option<String> },
    /// A response lacks what was requested, or contains an impossible value.
    #[error("{0}")]
    InvalidResponse(String),
    /// The cluster did not reach the awaited state in time.
    #[error("{0}")]
    TimedOut(String),
    #[error("failed to read {url}: {source}")]
    Scrape { url: String, source: io::Error },
    /// The metrics endpoint responded with a status other than 200.
    #[error("{url} responded with: {status}")]
    HttpStatus { url: String, status: String },
    #[error("{}", join_errors(.0))]
    Multiple(Vec<ClientError>),
}

impl ClientError {
    /// Returns the error code if the broker rejected the request.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Rejected { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns `true` if the same request may succeed later, possibly on another broker.
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Request { .. } => true,
            Self::Multiple(errors) => errors.iter().all(Self::is_retriable),
            Self::Rejected { code, .. } => code.is_retriable(),
            _ => false,
        }
    }

    /// Returns `true` if the connection on which the error occurred must not be used again.
    pub fn is_connection_failure(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Request { .. } | Self::Security { .. })
    }

    pub(crate) fn security(address: &BrokerAddress, reason: impl fmt::Display) -> Self {
        Self::Security { address: address.clone(), reason: reason.to_string() }
    }

    pub(crate) fn invalid_properties(reason: impl fmt::Display) -> Self {
        Self::InvalidArgument(format!("invalid client properties: {reason}").replace('\n', "; "))
    }

    /// Combines errors into one. Returns `None` if there are none.
    pub(crate) fn combine(mut errors: Vec<Self>) -> Option<Self> {
        if errors.len() > 1 { Some(Self::Multiple(errors)) } else { errors.pop() }
    }
}

fn join_errors(errors: &[ClientError]) -> String {
    let shown = errors.iter().take(ERRORS_SHOWN_MAX).map(ToString::to_string);
    let omitted = errors.len().saturating_sub(ERRORS_SHOWN_MAX);
    shown.chain((omitted > 0).then(|| format!("and {omitted} more"))).collect::<Vec<_>>().join("; ")
}

/// Converts an error code to an error that names the resource. If the broker sent no message, a hint is added.
///
/// # Errors
/// [`ClientError::Rejected`] unless `code` is `NONE` (0).
pub fn check(code: i16, resource: &str, message: Option<&str>) -> Result<(), ClientError> {
    let code = ErrorCode::from_wire(code);
    if code.is_none() {
        return Ok(());
    }
    let message = match (message.filter(|text| !text.is_empty()), authorization_hint(code)) {
        (Some(message), Some(remedy)) => Some(format!("{}; {remedy}", message.trim_end_matches('.'))),
        (message, remedy) => message.or(remedy).or_else(|| hint(code)).map(str::to_owned),
    };
    Err(ClientError::Rejected { resource: resource.to_owned(), code, message })
}

/// Returns the remedy for an error of authorization, which the brokers' messages never include.
fn authorization_hint(error: ErrorCode) -> Option<&'static str> {
    match error {
        ErrorCode::TopicAuthorizationFailed
        | ErrorCode::GroupAuthorizationFailed
        | ErrorCode::ClusterAuthorizationFailed
        | ErrorCode::TransactionalIdAuthorizationFailed => {
            Some("connect as another user, or have an administrator grant the permission with `sakia acl create`")
        }
        ErrorCode::SecurityDisabled => Some("set authorizer.class.name on all brokers and controllers to use ACLs"),
        _ => None,
    }
}

/// Returns a hint for error codes whose names do not tell the user what to do.
fn hint(error: ErrorCode) -> Option<&'static str> {
    match error {
        ErrorCode::UnknownTopicOrPartition => Some("the topic does not exist; `sakia topic list` shows all topics"),
        ErrorCode::LeaderNotAvailable | ErrorCode::NotLeaderOrFollower => Some("the leader is changing; try again"),
        _ if error.is_coordinator_unavailable() => Some("the coordinator is changing; try again"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_includes_the_broker_message_or_a_hint() {
        let format_error =
            |error: ErrorCode, message| check(error.code(), "topic t", message).map_err(|error| error.to_string());
        assert_eq!(format_error(ErrorCode::None, None), Ok(()));
        let theirs = format_error(ErrorCode::UnknownTopicOrPartition, Some("no topic is named t"));
        assert_eq!(theirs, Err("topic t: UNKNOWN_TOPIC_OR_PARTITION: no topic is named t".to_owned()));
        let ours = format_error(ErrorCode::UnknownTopicOrPartition, None).expect_err("the code is an error");
        assert!(ours.contains("`sakia topic list`"), "{ours}");
        let denied = format_error(ErrorCode::TopicAuthorizationFailed, Some("Authorization failed.")).unwrap_err();
        assert!(denied.contains("Authorization failed; connect as another user"), "{denied}");
        assert_eq!(format_error(ErrorCode::CorruptMessage, None), Err("topic t: CORRUPT_MESSAGE".to_owned()));
    }
}
