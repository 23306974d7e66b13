//! Renews ownership markers, and determines from them whether the objects under a cluster ID can belong to more than
//! one cluster. The [`log`] decides between the histories of a cluster.

pub mod log;

use std::collections::BTreeSet;

use sakia_remote::key::{ObjectKey, normalize_prefix};
use sakia_remote::owner::{
    RENEWED_MARKER_LENGTH, decode_renewed_marker, encode_renewed_marker, markers_prefix, parse_marker_name,
};
use sakia_remote::request::{CreateOnly, ListedObject, Put, StoreError};

use super::ObjectStore;
use super::pages::list_all;

/// Returns the time by the store's clock since which the objects under `cluster_id` come from a single cluster.
///
/// Operators can give two clusters the same ID, and a cluster that is formatted again may keep its ID. Each of them
/// writes its own marker before any other object. Returns `None` if there are markers of several incarnations, or none.
///
/// # Errors
/// Returns the store's error if the markers cannot be listed or read.
pub async fn exclusive_since_ms(
    store: &dyn ObjectStore,
    prefix: &str,
    cluster_id: &str,
) -> Result<Option<i64>, StoreError> {
    let markers = list_all(store, &markers_prefix(prefix, cluster_id)).await?;
    let root = normalize_prefix(prefix);
    let names = markers.iter().filter_map(|marker| marker.key.as_str().strip_prefix(&root));
    let incarnations: BTreeSet<_> = names.filter_map(parse_marker_name).collect();
    if incarnations.len() != 1 {
        return Ok(None);
    }
    let mut times = Vec::new();
    for marker in &markers {
        times.push(created_ms(store, marker).await?);
    }
    Ok(times.into_iter().min())
}

/// Returns whether a marker or a record exists, with a GET of one byte.
///
/// # Errors
/// Returns the store's error.
pub async fn exists(store: &dyn ObjectStore, key: &ObjectKey) -> Result<bool, StoreError> {
    match store.get(key, 0..1).await {
        Ok(_) | Err(StoreError::OutOfRange { .. }) => Ok(true),
        Err(StoreError::NotFound) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Writes an existing marker again, so that a lifecycle rule does not expire it.
///
/// # Errors
/// [`StoreError::NotFound`] if the marker is gone. It is not created again, because its absence may be the only sign
/// that the store has been emptied, replaced or abandoned.
pub async fn renew_marker(store: &dyn ObjectStore, key: &ObjectKey) -> Result<(), StoreError> {
    let listing = store.list(key.as_str(), None).await?;
    let marker = listing.objects.iter().find(|object| object.key == *key).ok_or(StoreError::NotFound)?;
    let contents = encode_renewed_marker(created_ms(store, marker).await?);
    // Overwriting is safe because concurrent writers all write the same bytes.
    store.put(Put { key: key.clone(), parts: vec![contents], create_only: CreateOnly::No }).await
}

/// Returns when a marker was first written. For a corrupt one, the result is too late, which only keeps more objects.
async fn created_ms(store: &dyn ObjectStore, marker: &ListedObject) -> Result<i64, StoreError> {
    if marker.length != RENEWED_MARKER_LENGTH {
        return Ok(marker.modified_ms);
    }
    let contents = store.get(&marker.key, 0..marker.length).await?;
    Ok(decode_renewed_marker(&contents).unwrap_or(marker.modified_ms))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use sakia_io::sim::World;
    use sakia_io::sleep;
    use sakia_protocol::ids::{BrokerEpoch, Uuid};
    use sakia_remote::owner::{MARKER_CONTENTS, marker_key, marker_name};

    use super::*;
    use crate::SimulatedBucket;

    #[test]
    fn renewal_outlasts_an_expiry_rule_keeps_the_time_of_the_claim_and_creates_no_marker() {
        const DAY: Duration = Duration::from_hours(24);
        let world = World::new(1);
        let renewing = async {
            let bucket = SimulatedBucket::new(1);
            let store = bucket.client("broker");
            let key = |epoch| marker_key("p", &marker_name("c", Uuid::from_bytes([1; 16]), "tiered", epoch));
            let marker = key(BrokerEpoch::new(70));
            bucket.overwrite(&marker, Bytes::from_static(MARKER_CONTENTS));
            let since_ms = exclusive_since_ms(&store, "p", "c").await.unwrap();
            for _ in 0..3 {
                sleep(DAY / 2).await;
                renew_marker(&store, &marker).await.unwrap();
                bucket.expire(DAY);
            }
            assert!(since_ms.is_some());
            assert_eq!(exclusive_since_ms(&store, "p", "c").await, Ok(since_ms));
            // This key is a prefix of the existing one.
            assert_eq!(renew_marker(&store, &key(BrokerEpoch::new(7))).await, Err(StoreError::NotFound));
            assert_eq!(bucket.keys(), [marker]);
        };
        world.block_on(&world.machine("broker"), 2 * DAY, renewing).unwrap();
    }
}
