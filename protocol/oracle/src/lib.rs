//! Test support for checking the message types of `sakia-protocol` against an independent implementation.
//!
//! [`frame`] generates random messages directly from the schema and shares no code with the generated types. The
//! differential tests re-encode these messages with Sakia's types and with the `kafka-protocol` crate, which is
//! generated from Kafka's own definitions, and compare the bytes. The fuzz tests corrupt them and check that decoding
//! fails safely. All randomness is seeded.

pub mod frame;
pub mod ours;
pub mod random;

/// Selects the request or the response of an API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// The message that the client sends.
    Request,
    /// The message that the broker returns.
    Response,
}

impl Side {
    /// Both sides, for iteration.
    pub const BOTH: [Self; 2] = [Self::Request, Self::Response];
}
