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
