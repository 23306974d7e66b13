//! API keys ([`ApiKey`]), error codes ([`error::ErrorCode`]) and the trait that links a request to its response.

pub mod error;
mod key;

pub use key::ApiKey;

use crate::codec::{Decode, Encode};

/// Associates a request type with its API key and its response type.
pub trait Request: Decode + Encode {
    /// The API key sent in the request header.
    const KEY: ApiKey;
    type Response: Decode + Encode;
}

/// Returns the epoch of the request that follows one with `epoch` in a fetch session or a share session. It wraps around
/// to 1, because smaller epochs open or close a session.
pub fn next_session_epoch(epoch: i32) -> i32 {
    epoch.checked_add(1).unwrap_or(1)
}
