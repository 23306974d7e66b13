//! The Kafka wire protocol and record batch format. This crate performs no I/O.
//!
//! - [`ids`] defines typed offsets, epochs and IDs.
//! - [`codec`] encodes and decodes fields, and [`header`] adds message headers and framing.
//! - [`binary`] encodes and decodes the formats of files and objects, and Sakia's extensions of the protocol.
//! - [`api`] lists the API keys and error codes.
//! - [`messages`] has one module per API, generated from `schema/`. [`list_offsets`] defines the special timestamps of
//!   ListOffsets.
//! - [`batch`] validates, builds and scans record batches.
//! - [`client`] has what all clients share: sessions, version negotiation and common requests.
//! - [`consumer`] decodes the assignments of groups, and finds the aborted batches of a fetch.
//! - [`mirror`] has the rules for copying a log from another cluster at the same offsets.
//! - [`produce_view`], [`fetch_view`] and [`fetch_response`] are hand-written, zero-copy replacements for the generated
//!   Produce and Fetch types on the hot path. They share [`topic_ref`]. [`share_fetch_response`] does the same for the
//!   responses to ShareFetch.
//!
//! # Example
//!
//! ```
//! use sakia_protocol::api::Request;
//! use sakia_protocol::codec::Reader;
//! use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
//! use sakia_protocol::messages::metadata::MetadataRequest;
//!
//! let header = RequestHeader { api_key: MetadataRequest::KEY, api_version: 12, correlation_id: 7, client_id: None };
//! let frame = encode_request(&header, &MetadataRequest::default())?;
//!
//! let message = frame.slice(LENGTH_BYTES..);
//! assert_eq!(RequestHeader::decode(&mut Reader::new(&message))?.correlation_id, 7);
//! # Ok::<(), sakia_protocol::codec::WireError>(())
//! ```

pub mod api;
pub mod batch;
pub mod binary;
pub mod client;
pub mod codec;
pub mod consumer;
pub mod epoch_cache;
pub mod fetch_response;
pub mod fetch_view;
pub mod header;
pub mod ids;
pub mod list_offsets;
pub mod messages;
pub mod mirror;
pub mod produce_view;
pub mod share_fetch_response;
mod spliced_frame;
pub mod topic_ref;
pub mod transaction;
