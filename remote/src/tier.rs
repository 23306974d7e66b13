//! Closed segments in the slow store (KIP-405). Pure.
//!
//! Path: a closed segment → parts of whole batches, and their [`contents`] → objects with names of [`key`] → events of
//! `__remote_log_metadata` ([`event`]), by which every broker knows them.
//! A segment is several objects and not one: a part is what is written at once and read at once. So a copy holds one part in memory, a
//! reader needs no index of positions, and no store has to know uploads in parts.

pub mod contents;
pub mod event;
pub mod key;

pub use contents::{Aborted, Contents, Part};
pub use event::{Copied, SegmentChange, SegmentState, TierEvent, TierSegment};
pub use key::TierSpace;

/// The topic that says what lies in the slow store.
pub const TIER_METADATA_TOPIC: &str = "__remote_log_metadata";

/// The number of replicas that must hold an event of [`TIER_METADATA_TOPIC`] before it is committed.
///
/// Brokers delete WAL objects and local segments once a committed event says that the records are in tiered storage. The
/// event is then the only way to find those records, so it must survive the loss of a disk.
pub const TIER_METADATA_MIN_INSYNC_REPLICAS: usize = 2;
