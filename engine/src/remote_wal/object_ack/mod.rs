//! `remote.wal.ack=object`: the object store acknowledges `acks=all` writes.

pub mod backfill;
pub mod leader;
pub mod recovery;
pub mod stream;
