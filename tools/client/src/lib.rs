//! The Kafka client that the admin commands and the benchmark share. It works against any Kafka-protocol cluster.
//!
//! - [`Client`] is a blocking connection to one broker with one request in flight. Besides [`Client::call`], it has
//!   methods for the usual administrative requests.
//! - [`ApiVersions`], [`encode_request`], [`response_length`] and [`decode_response`] perform no I/O, so an
//!   asynchronous client can use them on its own sockets.
//! - [`metrics`] finds and reads the Prometheus endpoints of Sakia's brokers.
//!
//! Every [`ClientError`] is one line that can be shown to the user.

mod address;
mod admin;
mod connection;
mod error;
mod framing;
mod groups;
pub mod metrics;
mod reassignments;
#[cfg(test)]
mod test_broker;
mod versions;

pub use address::BrokerAddress;
pub use admin::{NewTopic, PartitionOffsets};
pub use connection::Client;
pub use error::{ClientError, check};
pub use framing::{FrameError, decode_response, encode_request, response_length};
pub use groups::{GroupDescription, MemberDescription};
pub use reassignments::{NewReassignment, OngoingReassignment};
pub use versions::ApiVersions;
