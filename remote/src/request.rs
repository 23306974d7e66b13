//! The requests, listings and errors of an object store, shared by the planning code here and the clients in
//! `sakia-store`.

use std::time::Duration;

use bytes::Bytes;
use usize_cast::FromUsize;

use crate::key::ObjectKey;

/// Indicates whether a PUT is conditional on the key not existing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CreateOnly {
    /// Fail with [`StoreError::AlreadyExists`] if the key exists.
    Yes,
    /// Overwrite any existing object.
    No,
}

/// A request to write one object.
#[derive(Clone, Debug)]
pub struct Put {
    pub key: ObjectKey,
    /// The object's bytes as a sequence of buffers, which are sent without being concatenated.
    pub parts: Vec<Bytes>,
    pub create_only: CreateOnly,
}

impl Put {
    /// Returns the total length of the object in bytes.
    pub fn length(&self) -> u64 {
        self.parts.iter().map(|part| u64::from_usize(part.len())).sum()
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedObject {
    pub key: ObjectKey,
    /// The length of the object in bytes.
    pub length: u64,
    /// The last modification time according to the bucket's clock, in milliseconds since the Unix epoch.
    pub modified_ms: i64,
}

/// One page of a listing, sorted by key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listing {
    /// The objects on this page, at most 1,000.
    pub objects: Vec<ListedObject>,
    pub more: More,
}

/// Indicates whether a listing has more pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum More {
    /// Request the next page by passing the last key as `after`.
    Yes,
    No,
}

/// The failure of one attempt, classified by how the caller should react.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// A transient failure that changed nothing, such as a 503, a 429 or expired credentials. Retry with backoff.
    #[error("transient failure: {reason}")]
    Transient { reason: String },
    /// No conclusive response arrived, so a PUT may or may not have taken effect. Retry with the same bytes.
    #[error("outcome unknown: {reason}")]
    Unknown { reason: String, timed_out: bool },
    /// Another create-only PUT of the same key is in progress (409). Retry.
    #[error("a concurrent write to the same key is in progress")]
    Conflict,
    /// A create-only PUT found that the key exists (412). Read the object to find out who wrote it.
    #[error("object already exists")]
    AlreadyExists,
    /// The object does not exist (404).
    #[error("no such object")]
    NotFound,
    /// The requested range extends beyond the end of the object.
    #[error("requested range ends at {requested}, but the object length is {length:?}")]
    OutOfRange {
        /// The exclusive end of the requested range.
        requested: u64,
        /// The length of the object, if the store reported it.
        length: Option<u64>,
    },
    /// The response has the wrong length, range or status for the request. Retry once.
    #[error("invalid response: {reason}")]
    InvalidResponse { reason: String },
    /// The store rejected the request because of permissions or configuration (400, 403, 501). Report it and retry only
    /// slowly.
    #[error("request rejected: {reason}")]
    Rejected { reason: String },
}

impl StoreError {
    /// Returns the error for an attempt that did not complete within `limit`.
    pub fn timeout(limit: Duration) -> Self {
        Self::Unknown { reason: format!("request timed out after {limit:?}"), timed_out: true }
    }
}
