//! The formats of everything that Sakia keeps in an object store, and the logic that plans reads, writes and deletions.
//!
//! [`wal`] covers the objects through which followers replicate, [`tiered`] the segments in tiered storage, and
//! [`cost`] converts request counts to dollars. [`key`] names objects, and [`url`] parses the location of a bucket.
//! [`profile`] describes how fast real stores are.
//!
//! This crate performs no I/O and uses no clock or randomness. The clients are in `sakia-store`.

pub mod bucket_settings;
pub mod cost;
pub mod key;
pub mod limits;
pub mod owner;
pub mod profile;
pub mod request;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tiered;
pub mod url;
pub mod wal;

pub use key::ObjectKey;
pub use request::StoreError;
pub use wal::frozen::FrozenObject;
pub use wal::reference::{ObjectReference, ReferencedObject};
