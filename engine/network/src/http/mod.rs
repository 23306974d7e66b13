//! HTTP: the [`server`] of a node or the console, and the blocking client for identity providers and schema registries.

mod client;
pub mod server;
mod socket;
mod token;

pub use client::*;
