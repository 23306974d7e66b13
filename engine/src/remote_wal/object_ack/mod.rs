//! `remote.wal.ack=object`: the object store acknowledges `acks=all` writes.
//!
//! Each leadership writes its records to one WAL epoch, a contiguous part of its broker's sequenced WAL stream. The
//! cluster metadata lists a partition's WAL epochs, so that a later leader can find every acknowledged record.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `stream` | writes the sequenced WAL stream, on the combiner thread |
//! | `recovery` | restores a new leader's log from earlier WAL epochs and opens the next one |
//! | `backfill` | restores older records while a leader that started from a WAL checkpoint serves clients |
//! | `disk_upload` | uploads records that are no longer in memory |
//! | `log_start` | records the log start offset in the metadata and expires WAL epochs |
//!
//! The per-batch decisions belong to the leader role and are in `partition::object_ack`.

pub(super) mod ack_switch;
pub(super) mod backfill;
pub(super) mod disk_upload;
pub(super) mod log_start;
pub(super) mod log_states;
pub(super) mod recovery;
pub(super) mod stream;
