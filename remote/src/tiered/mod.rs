//! The object formats and metadata records of tiered storage (KIP-405).
//!
//! A closed segment is uploaded as several *parts* of whole batches, plus a manifest that describes them. Records in
//! `__remote_log_metadata` make the segment known to all brokers.
//!
//! Each part is a separate object that is written and read in one request. As a result, an upload holds only one part
//! in memory, readers need no position index, and stores need not support multipart uploads.

pub mod event;
pub mod key;
pub mod manifest;

pub use event::{CopiedSizes, RemoteLogEvent, RemoteSegmentMetadata, SegmentState, SegmentUpdate};
pub use key::TieredKeySpace;
pub use manifest::{AbortedTxn, PartRange, SegmentManifest, SegmentPart, has_valid_checksums};

/// The internal topic that holds the metadata of remote log segments.
pub const TIER_METADATA_TOPIC: &str = "__remote_log_metadata";

/// The number of replicas that must hold an event of [`TIER_METADATA_TOPIC`] before it is committed.
///
/// Brokers delete WAL objects and local segments once a committed event says that the records are in tiered storage.
/// The event is then the only way to find those records, so it must survive the loss of a disk.
pub const TIER_METADATA_MIN_INSYNC_REPLICAS: usize = 2;
