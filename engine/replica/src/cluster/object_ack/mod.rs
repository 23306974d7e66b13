//! The control thread's part of `remote.wal.ack=object`. The rest is in `sakia_wal::object_ack`.

pub mod store_capabilities;
pub(super) mod wal_epochs;
