//! The keys of ownership markers, by which brokers recognize the object stores of their cluster.
//!
//! ```text
//! <prefix>/owners/<cluster id>/<incarnation>/<store>-<broker epoch>
//! ```
//! Only the existence of a marker matters. Its key is unique to the broker registration that wrote it, even among
//! clusters that were given the same cluster ID.

use sakia_protocol::ids::{BrokerEpoch, Uuid};

use crate::key::{ObjectKey, normalize_prefix};

/// The directory of all markers, relative to the prefix of a store.
pub const OWNERS_DIR: &str = "owners";

/// The contents of every marker.
pub const MARKER_CONTENTS: &[u8] = b"sakia\n";

/// Returns the key of a marker relative to the prefix of its store.
pub fn marker_name(cluster_id: &str, incarnation: Uuid, store: &str, broker_epoch: BrokerEpoch) -> String {
    format!("{OWNERS_DIR}/{cluster_id}/{incarnation}/{store}-{broker_epoch}")
}

pub fn marker_key(prefix: &str, name: &str) -> ObjectKey {
    ObjectKey::new(&format!("{}{name}", normalize_prefix(prefix)))
}

/// Returns the common key prefix of the markers of all clusters with this cluster ID.
pub fn markers_prefix(prefix: &str, cluster_id: &str) -> String {
    format!("{}{OWNERS_DIR}/{cluster_id}/", normalize_prefix(prefix))
}

/// Returns the cluster ID and the incarnation in the result of [`marker_name`], or `None` for any other text.
pub fn parse_marker_name(name: &str) -> Option<(&str, Uuid)> {
    let [OWNERS_DIR, cluster_id, incarnation, file] = name.split('/').collect::<Vec<_>>()[..] else { return None };
    file.rsplit_once('-')?.1.parse::<u64>().ok()?;
    Some((cluster_id, Uuid::parse(incarnation)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_key_is_stable_and_can_be_parsed() {
        let incarnation = Uuid::from_bytes([1; 16]);
        let name = marker_name("cluster", incarnation, "wal0", BrokerEpoch::new(7));
        assert_eq!(marker_key("/a/b/", &name).as_str(), "a/b/owners/cluster/AQEBAQEBAQEBAQEBAQEBAQ/wal0-7");
        assert_eq!(parse_marker_name(&name), Some(("cluster", incarnation)));
        for other in ["owners/cluster/x/wal0-7", &format!("a/{name}"), &name.replace("-7", "")] {
            assert_eq!(parse_marker_name(other), None, "{other}");
        }
    }
}
