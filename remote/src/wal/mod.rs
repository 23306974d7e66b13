//! WAL objects: their format, and the logic that packs, reads, scans and expires them (KIP-1176).
//!
//! On the write path, [`pack`] combines ranges of many partitions into a plan, [`compress`] optionally compresses its
//! slices, and [`frozen`] turns it into an immutable object with the layout in [`object`]. A [`mod@reference`] to the
//! object travels in the tagged fields of a replica fetch ([`fetch_tags`]), and the follower validates the downloaded
//! bytes with [`get`]. [`direct_replication`] lists the reasons for which a follower receives records instead.
//!
//! [`scan`] finds the records that a new leader is missing. [`object_ack`] has the control objects and the scan of a
//! sequenced WAL stream. [`gc`] plans deletions, and [`assembler`] rebuilds logs for clients
//! that read the bucket directly. [`read_committed`] hides open and aborted transactions from them.

pub mod assembler;
pub(crate) mod batches;
pub mod compress;
pub mod direct_replication;
pub mod fetch_tags;
pub mod frozen;
pub mod gc;
pub mod get;
pub mod index_set;
pub mod object;
pub mod object_ack;
pub mod pack;
pub mod read_committed;
pub mod reference;
pub mod scan;
