//! The keys and contents of ownership markers, by which brokers recognize the object stores of their cluster.
//!
//! ```text
//! <prefix>/owners/<cluster id>/<incarnation>/<store>-<broker epoch>
//! ```
//! Only the existence of a marker matters. Its key is unique to the broker registration that wrote it, even among
//! clusters that were given the same cluster ID. A [`record`] says which history of that cluster owns the store.

pub mod record;

use bytes::Bytes;
use sakia_protocol::batch::crc;
use sakia_protocol::ids::{BrokerEpoch, Uuid};

use crate::key::{ObjectKey, normalize_prefix};

/// The directory of all markers, relative to the prefix of a store.
pub const OWNERS_DIR: &str = "owners";

/// The contents of a new marker.
pub const MARKER_CONTENTS: &[u8] = b"sakia\n";

/// The length of the result of [`encode_renewed_marker`] in bytes.
pub const RENEWED_MARKER_LENGTH: u64 = 36;

/// Returns the contents of a marker that was first written at `created_ms`, by the store's clock. A renewal replaces
/// the modification time, so the contents preserve it.
///
/// ```text
/// sakia
/// <milliseconds since the Unix epoch, 20 digits> <CRC-32C of those digits, 8 hexadecimal digits>
/// ```
pub fn encode_renewed_marker(created_ms: i64) -> Bytes {
    let digits = format!("{created_ms:020}");
    Bytes::from(format!("sakia\n{digits} {:08x}\n", crc::append(0, digits.as_bytes())))
}

/// Returns the time in the result of [`encode_renewed_marker`], or `None` for any other bytes.
pub fn decode_renewed_marker(contents: &[u8]) -> Option<i64> {
    let (digits, _) = str::from_utf8(contents.strip_prefix(MARKER_CONTENTS)?).ok()?.split_once(' ')?;
    let created_ms = digits.parse().ok()?;
    (encode_renewed_marker(created_ms) == contents).then_some(created_ms)
}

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
    fn renewed_marker_is_stable_and_detects_corruption() {
        let contents = encode_renewed_marker(1_700_000_000_000);
        assert_eq!(contents, "sakia\n00000001700000000000 ea5c1b5d\n");
        assert_eq!(u64::try_from(contents.len()), Ok(RENEWED_MARKER_LENGTH));
        assert_eq!(decode_renewed_marker(&contents), Some(1_700_000_000_000));
        assert_eq!(decode_renewed_marker(MARKER_CONTENTS), None);
        for bit in 0..contents.len() * 8 {
            let mut corrupt = contents.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_renewed_marker(&corrupt), None, "bit {bit}");
        }
    }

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
