//! Verifies that all brokers agree on the index of each bucket.
//!
//! References and WAL epochs identify a bucket by its position in `remote.wal.storage.url` (R13). If two brokers listed
//! the buckets in different orders, recovery would scan the wrong bucket, find an empty stream, and truncate
//! acknowledged records.
//!
//! To prevent this, each bucket stores its index in a three-digit label object. A broker creates or verifies the label
//! when it registers, and verifies it again before sealing a stream. Brokers also rewrite the label every hour to show
//! that the cluster's objects are still in use (R23).

use bytes::Bytes;
use sakia_remote::key::KeySpace;
use sakia_remote::request::{CreateOnly, Put, StoreError};

use super::ObjectStore;

/// The length of a label object in bytes.
pub const LABEL_LENGTH: u64 = 3;

/// The reason why a bucket cannot be used with the index that this broker has configured.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// Another broker has labelled the bucket with a different index.
    #[error(
        "bucket {ours} in this broker's remote.wal.storage.url is bucket {theirs} on other brokers; list the \
             buckets in the same order on all brokers, and add new ones at the end"
    )]
    IndexMismatch { ours: u8, theirs: String },
    #[error(
        "bucket {ours} in this broker's remote.wal.storage.url has no label of this cluster, or belongs to another \
             history of it; check whether the URL now points to a different bucket"
    )]
    Unlabeled { ours: u8 },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Labels the bucket with `number` if it has no label yet, and verifies the existing label otherwise.
///
/// # Errors
/// [`LabelError::IndexMismatch`] if the bucket is labelled with another number, [`LabelError::Unlabeled`] if the label
/// disappears before it is read, or [`LabelError::Store`] if a request fails.
pub async fn create_or_verify(store: &dyn ObjectStore, space: &KeySpace, number: u8) -> Result<(), LabelError> {
    let key = space.label();
    match store.put(Put { key: key.clone(), parts: vec![text(number)], create_only: CreateOnly::Yes }).await {
        Ok(()) => Ok(()),
        Err(StoreError::AlreadyExists) => verify(store.get(&key, 0..LABEL_LENGTH).await, number),
        Err(error) => Err(error.into()),
    }
}

/// Verifies and rewrites the label, which marks the cluster's objects in this bucket as still in use.
///
/// # Errors
/// Those of [`verify`], in which case nothing is written, or [`LabelError::Store`] if the PUT fails.
pub async fn renew(store: &dyn ObjectStore, space: &KeySpace, number: u8) -> Result<(), LabelError> {
    let key = space.label();
    verify(store.get(&key, 0..LABEL_LENGTH).await, number)?;
    // Overwriting is safe because concurrent writers all write the same bytes.
    Ok(store.put(Put { key, parts: vec![text(number)], create_only: CreateOnly::No }).await?)
}

/// Returns the label's modification time according to the bucket's clock, or `None` if there is no label.
///
/// While any broker is running, this time is at most an hour old and never in the future. It is therefore a safe
/// reference for object ages that does not depend on broker clocks.
///
/// # Errors
/// Returns the store's error if the listing fails. The request is not retried.
pub async fn modified_ms(store: &dyn ObjectStore, space: &KeySpace) -> Result<Option<i64>, StoreError> {
    let listing = store.list(space.label().as_str(), None).await?;
    Ok(listing.objects.first().map(|label| label.modified_ms))
}

/// Checks the result of reading a label against the expected index `number`.
///
/// # Errors
/// [`LabelError::IndexMismatch`] if the label differs, [`LabelError::Unlabeled`] if there is none, or
/// [`LabelError::Store`] if the read has failed otherwise.
pub fn verify(label: Result<Bytes, StoreError>, number: u8) -> Result<(), LabelError> {
    match label {
        Ok(label) if label == text(number) => Ok(()),
        Ok(label) => {
            let label = String::from_utf8_lossy(&label);
            let theirs = label.parse().map_or_else(|_| format!("{label:?}"), |theirs: u8| theirs.to_string());
            Err(LabelError::IndexMismatch { ours: number, theirs })
        }
        Err(StoreError::NotFound) => Err(LabelError::Unlabeled { ours: number }),
        Err(error) => Err(error.into()),
    }
}

fn text(number: u8) -> Bytes {
    Bytes::from(format!("{number:03}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;

    use super::*;
    use crate::SimulatedBucket;

    #[test]
    fn bucket_keeps_first_index_and_rejects_others() {
        let world = World::new(1);
        let bucket = SimulatedBucket::new(1);
        let store = bucket.client("one");
        let done = world.block_on(&world.machine("one"), Duration::from_secs(60), async move {
            let space = KeySpace::new("p", "i");
            let other = KeySpace::new("p", "j");
            for _ in 0..2 {
                assert_eq!(create_or_verify(&store, &space, 1).await, Ok(()));
            }
            let mismatch = Err(LabelError::IndexMismatch { ours: 0, theirs: "1".to_owned() });
            assert_eq!(create_or_verify(&store, &space, 0).await, mismatch);
            assert_eq!(renew(&store, &space, 0).await, mismatch);
            assert_eq!(renew(&store, &space, 1).await, Ok(()));
            assert_eq!(
                renew(&store, &other, 1).await,
                Err(LabelError::Unlabeled { ours: 1 }),
                "renewing must not create a label"
            );
            assert_eq!(create_or_verify(&store, &other, 0).await, Ok(()), "each incarnation has its own label");
        });
        done.expect("the test completes");
        assert_eq!(bucket.object(&KeySpace::new("p", "i").label()), Some(Bytes::from_static(b"001")));
    }

    #[test]
    fn verification_rejects_missing_unreadable_and_malformed_labels() {
        assert_eq!(verify(Ok(Bytes::from_static(b"015")), 15), Ok(()));
        assert_eq!(verify(Err(StoreError::NotFound), 1), Err(LabelError::Unlabeled { ours: 1 }));
        assert_eq!(verify(Err(StoreError::Conflict), 1), Err(LabelError::Store(StoreError::Conflict)));
        let malformed = verify(Ok(Bytes::from_static(b"???")), 1);
        assert_eq!(malformed, Err(LabelError::IndexMismatch { ours: 1, theirs: "\"???\"".to_owned() }));
    }
}
