//! `remote.wal.ack=object`: the object store acknowledges `acks=all` writes. See docs/design/object-ack.md.
//!
//! Each leadership writes its records to one WAL epoch, a contiguous part of its broker's sequenced WAL stream. The
//! cluster metadata lists a partition's WAL epochs, so that a later leader can find every acknowledged record.
//!
//! | module | runs on | responsibility |
//! | --- | --- | --- |
//! | `stream` | combiner thread | writes the sequenced stream, and publishes its objects in order (R18) |
//! | `bucket_failover` | combiner thread | moves that stream between the buckets of the zones (R31) |
//! | `disk_upload` | shard | uploads records that are no longer in memory (R18) |
//! | `ack_switch` | shard | changes the ack mode of a live leader (R19) |
//! | `recovery` | shard | restores a new leader's log from earlier WAL epochs and opens the next one (R14, R17) |
//! | `replay` | combiner thread | seals the streams of earlier leaders and finds their slices (R16, R17) |
//! | `backfill` | both | restores older records while a leader that started from a checkpoint serves clients (R21) |
//! | `log_start` | shard | records the log start offset in the metadata and expires WAL epochs (R17, R22) |
//! | `checkpointer` | combiner thread | writes the checkpoints of the open stream (R21) |
//! | `gc` | combiner thread | deletes the objects that are no longer needed (R16, R22) |
//! | `log_states`, `shard_queries` | shard | report what to checkpoint, and which objects are still needed |
//!
//! What lower layers contribute is in a module of the same name: `partition::wal::object_ack` enqueues a leader's
//! ranges and advances its high watermark, and `cluster::object_ack` talks to the controller.

pub(super) mod ack_switch;
pub(super) mod backfill;
pub(super) mod bucket_failover;
pub(super) mod checkpointer;
pub(super) mod disk_upload;
pub(super) mod gc;
pub(super) mod log_start;
pub(super) mod log_states;
pub(super) mod recovery;
pub(crate) mod replay;
pub(super) mod shard_queries;
pub(super) mod stream;
