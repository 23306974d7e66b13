//! A broker that replicates as Kafka does. It uploads and downloads no records itself.
//!
//! The modules form layers. A module uses only lower layers and the modules that follow it in its own layer:
//!
//! | layer | modules | responsibility |
//! | --- | --- | --- |
//! | 4 | [`replica_fetcher`], [`share_fetch`], [`coordinators`], [`fetch_session`] | services on every shard |
//! | 3 | [`replica_manager`], [`cluster`] | a shard's partitions; the broker's session with the controller |
//! | 2 | [`partition`] | one replica: its log, role and delayed operations |
//! | 1 | [`shard`] | what all partitions of a shard share |
//! | 0 | [`metrics`], [`placement`], [`lru`], [`pacing`] | shared metrics; shard assignment; eviction order; yielding |
//!
//! A lower layer reaches a higher one only through a queue or a trait that it owns. The crates `sakia-wal` and
//! `sakia-tiered` attach to a partition in the same way.

pub mod cluster;
pub mod coordinators;
pub mod fetch_session;
pub mod lru;
pub mod metrics;
pub mod pacing;
pub mod partition;
pub mod placement;
pub mod replica_fetcher;
pub mod replica_manager;
pub mod shard;
pub mod share_fetch;
