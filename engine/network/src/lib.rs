//! The network layer that brokers and controllers share.
//!
//! An [`acceptor`] accepts connections within the [`connection_quotas`]. Each [`connection`] splits its byte stream
//! into requests, passes them to a request handler and sends the responses in request order. Its receive buffers count
//! against the [`request_memory`] budget, and decoded requests and responses against the [`handler_memory`] budget.
//! Responses that were read from tiered storage are paced by the [`remote_read_throttle`]. [`peer`] is the client that
//! sends requests to other brokers and controllers, and [`http`] has a small server and a blocking client.
//!
//! Both sides use a [`transport`], which is plaintext or [`tls`]. [`node_security`] holds their credentials, which
//! [`rotating`] makes replaceable while the process runs.
//!
//! On a secured listener, [`authentication`] runs SASL before the first request, and [`unauthenticated`] bounds what a
//! connection can hold until then. [`access_control`] authorizes requests and writes the audit log.
//!
//! This crate understands frames and request headers. It knows nothing about partitions or replication.

pub mod acceptor;
pub mod access_control;
pub mod authentication;
mod close_log;
pub mod connection;
pub mod connection_quotas;
pub mod forwarded_client;
pub mod handler_memory;
pub mod http;
pub mod metrics;
pub mod node_security;
pub mod offload;
pub mod peer;
mod quoted;
pub mod remote_read_throttle;
pub mod request_memory;
pub mod response_memory;
pub mod rotating;
pub mod tls;
pub mod transport;
pub mod unauthenticated;
