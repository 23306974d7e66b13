//! The top of the Sakia broker, which joins the crates below it into a process that serves Kafka's protocol.
//!
//! A broker runs one thread per shard, a control thread and, if the remote WAL is enabled, a combiner thread. Each
//! partition belongs to one shard, and threads communicate only through bounded mailboxes.
//!
//! - [`server`] has the threads, their wiring, shutdown and HTTP.
//! - `api` has one handler per Kafka request, and `quota` charges the requests to their clients.
//!
//! A produced batch goes from `api::produce` through [`sakia_replica`] into the log. [`sakia_wal`] uploads it, and a
//! follower's replica fetcher learns from the leader which object to download. Once the in-sync followers have written
//! the batch, the high watermark advances and the leader responds. See `ARCHITECTURE.md`.

mod api;
mod quota;
pub mod server;
