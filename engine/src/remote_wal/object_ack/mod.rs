//! `remote.wal.ack=object`: the object store acknowledges `acks=all` writes.

pub(super) mod backfill;
pub(super) mod disk_upload;
pub(super) mod log_start;
pub(super) mod recovery;
pub mod stream;
