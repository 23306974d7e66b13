//! The client's side of the protocol, for every driver: the blocking client, the load generator and the console.
//!
//! - [`ClientSession`] is the state of one connection: its client ID, its correlation IDs and its [`ApiVersions`].
//! - [`response_length`] and [`decode_response`] read the frames that a driver receives.
//! - [`GroupDescription`] presents groups of all types alike.
//! - `requests` adds constructors to the requests that several clients send, and accessors to their responses.
//! - `retriable` says after which error codes a client tries again.
//!
//! The SASL exchange is `sakia_security::sasl::SaslLogin`, because it needs the mechanisms.

mod framing;
mod groups;
mod requests;
mod retriable;
mod session;
mod versions;

pub use framing::{FrameError, decode_any_response, decode_response, response_length};
pub use groups::{CLASSIC, CONSUMER, GroupDescription, MemberDescription, SHARE, STREAMS};
pub use session::ClientSession;
pub use versions::ApiVersions;
