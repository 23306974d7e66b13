//! Tells from the ownership markers whether the objects under a cluster ID can belong to more than one cluster.

use std::collections::BTreeSet;

use sakia_remote::key::normalize_prefix;
use sakia_remote::owner::{markers_prefix, parse_marker_name};
use sakia_remote::request::StoreError;

use super::ObjectStore;
use super::pages::list_all;

/// Returns the time by the store's clock since which the objects under `cluster_id` come from a single cluster.
///
/// Operators can give two clusters the same ID, and a cluster that is formatted again may keep its ID. Each of them
/// writes its own marker before any other object. Returns `None` if there are markers of several incarnations, or none.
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
    Ok(markers.iter().map(|marker| marker.modified_ms).min())
}
