//! The Sakia broker.
//!
//! A broker runs one thread per shard, a control thread and, if the remote WAL is enabled, a combiner thread. Each
//! partition belongs to one shard, and threads communicate only through bounded mailboxes.
//!
//! The modules form layers. A module uses only lower layers and the modules that follow it in its own layer:
//!
//! | layer | modules | responsibility |
//! | --- | --- | --- |
//! | 5 | `server` | threads, wiring, shutdown and HTTP |
//! | 4 | `restore`, `api` | restoring a cluster from its buckets; one handler per Kafka request |
//! | 3 | `remote_wal`, `backup`, `tiered_storage`, `replica_fetcher`, `coordinators`, `fetch_session`, `quota` | services |
//! | 2 | `replica_manager`, `cluster` | a shard's partitions; the broker's session with the controller |
//! | 1 | `partition`, `shard` | one replica with its log and role; the state that the partitions of a shard share |
//! | 0 | `metrics`, `placement` | shared metric helpers; the assignment of partitions to shards |
//!
//! A lower layer reaches a higher one only through a queue or a trait that it owns.
//!
//! A produced batch goes from `api::produce` through `replica_manager` and `partition` into the log. `remote_wal`
//! uploads it, and a follower's `replica_fetcher` learns from the leader which object to download. Once the in-sync
//! followers have written the batch, the high watermark advances and the leader responds. See `ARCHITECTURE.md`.

mod api;
pub mod backup;
pub mod cluster;
mod coordinators;
mod fetch_session;
mod metrics;
pub mod partition;
mod placement;
mod quota;
pub mod remote_wal;
mod replica_fetcher;
mod replica_manager;
pub mod restore;
pub mod server;
pub mod shard;
pub mod tiered_storage;
