//! The decisions that secure a cluster: who a peer is, and what it may do.
//!
//! [`config`] holds the typed security settings of nodes and tools. Authentication by [`tls`] or [`sasl`] yields a
//! [`Principal`]. The [`authorizer`] decides what it may do, and [`quota`] how much.
//!
//! This crate performs no I/O and reads no clock. Its callers pass in the contents of files, the time and randomness.

pub mod authorizer;
pub mod config;
mod principal;
pub mod quota;
pub mod sasl;
mod secret;
pub mod tls;

pub use principal::Principal;
pub use secret::Secret;
