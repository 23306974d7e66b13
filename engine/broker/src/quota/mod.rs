//! Throttles the clients of a broker that exceed their quotas (KIP-219). See `docs/security/quotas.md`.
//!
//! `sakia_security::quota` keeps the usage of each quota for all shards. Each connection has a [`ConnectionThrottle`],
//! which caches the handles to the quotas of its client, and knows until when the connection is muted. A request of a
//! client with a quota runs through [`ConnectionThrottle::run`], which charges it and reports the throttle time. The
//! Fetch handler also consults a [`FetchThrottle`].

mod connection;
mod fetch;
mod request;
mod throttle_time;

pub(crate) use connection::ConnectionThrottle;
pub(crate) use fetch::FetchThrottle;
