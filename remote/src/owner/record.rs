//! The keys and the format of the ownership log, which names the one history of a cluster that may change a store.
//!
//! ```text
//! <prefix>/owners/<cluster id>/<store>/<generation, 20 digits>
//! magic "SAKIAOWN" · version u16 = 1 · owner · is_challenged u8 · crc32c u32
//! ```
//! The record with the highest generation counts. See docs/design/ownership.md.

use bytes::Bytes;
use sakia_protocol::binary::{Binary, DecodeError, Format, binary_enum, binary_struct};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, Uuid};

use super::OWNERS_DIR;

const FORMAT: Format = Format { name: "ownership record", magic: b"SAKIAOWN", version: 1 };

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnershipRecord {
    pub owner: Owner,
    /// Whether a challenger will take the store unless the owner responds.
    pub is_challenged: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owner {
    /// The history that contains this entry, which the watcher has applied.
    History(HistoryPoint, Watcher),
    /// An operator has passed the store to the history that contains this entry. That must first leave the entry's
    /// incarnation, because another history may have used its object keys and leader epochs.
    Successor(HistoryPoint),
    /// A restore has passed the store to the cluster that starts from it.
    Restore(RestoreOwner),
    /// The record, or the one that it challenges, is corrupt.
    Unknown,
}

/// An entry of a metadata log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HistoryPoint {
    pub incarnation: Uuid,
    pub timeline: Uuid,
    pub index: MetadataIndex,
}

/// The registration of the broker that has written a record, and responds to challenges.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watcher {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestoreOwner {
    pub restore_id: Uuid,
    pub source_incarnation: Uuid,
}

impl OwnershipRecord {
    pub fn new(owner: Owner) -> Self {
        Self { owner, is_challenged: false }
    }

    pub fn encode(&self) -> Bytes {
        FORMAT.encode(|out| self.put(out)).into()
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// A [`DecodeError`] if the record is corrupt or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        FORMAT.decode(bytes, Self::take)
    }
}

impl Owner {
    /// Returns the incarnation whose metadata the owner has, if that is known.
    pub fn incarnation(&self) -> Option<Uuid> {
        match self {
            Self::History(point, _) | Self::Successor(point) => Some(point.incarnation),
            Self::Restore(restore) => Some(restore.source_incarnation),
            Self::Unknown => None,
        }
    }
}

/// Returns the directory of a store's ownership log, relative to the prefix of the store.
pub fn log_dir(cluster_id: &str, store: &str) -> String {
    format!("{OWNERS_DIR}/{cluster_id}/{store}/")
}

/// Returns the text with which an operator passes a store to the history that contains `point`.
pub fn takeover_token(cluster_id: &str, store: &str, point: HistoryPoint) -> String {
    format!("{}{}.{}.{}", log_dir(cluster_id, store), point.incarnation, point.timeline, point.index)
}

/// Returns the cluster ID, the store and the entry in the result of [`takeover_token`], or `None` for other text.
pub fn parse_takeover_token(token: &str) -> Option<(&str, &str, HistoryPoint)> {
    let [OWNERS_DIR, cluster_id, store, point] = token.split('/').collect::<Vec<_>>()[..] else { return None };
    let [incarnation, timeline, index] = point.split('.').collect::<Vec<_>>()[..] else { return None };
    let index = MetadataIndex::from_wire(index.parse().ok()?)?;
    let point = HistoryPoint { incarnation: Uuid::parse(incarnation)?, timeline: Uuid::parse(timeline)?, index };
    Some((cluster_id, store, point))
}

binary_struct!(HistoryPoint { incarnation, timeline, index });
binary_struct!(Watcher { broker, broker_epoch });
binary_struct!(RestoreOwner { restore_id, source_incarnation });
binary_enum!(Owner { Unknown = 0, History(point, watcher) = 1, Successor(point) = 2, Restore(restore) = 3 });
binary_struct!(OwnershipRecord { owner, is_challenged });

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::crc;

    use super::*;
    use crate::owner::parse_marker_name;

    #[test]
    fn record_is_stable_and_detects_corruption() {
        let [one, two] = [1, 2].map(|byte| Uuid::from_bytes([byte; 16]));
        let point = HistoryPoint { incarnation: one, timeline: two, index: MetadataIndex::new(3) };
        let watcher = Watcher { broker: BrokerId::new(4), broker_epoch: BrokerEpoch::new(5) };
        let restore = RestoreOwner { restore_id: one, source_incarnation: two };
        let ids = [[1; 16], [2; 16]].concat();
        let numbers = [0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 5];
        for (owner, body) in [
            (Owner::Unknown, vec![0]),
            (Owner::History(point, watcher), [&[1][..], &ids, &numbers].concat()),
            (Owner::Successor(point), [&[2][..], &ids, &numbers[..8]].concat()),
            (Owner::Restore(restore), [&[3][..], &ids].concat()),
        ] {
            let record = OwnershipRecord { owner, is_challenged: true };
            let mut bytes = [&b"SAKIAOWN\0\x01"[..], &body, &[1]].concat();
            bytes.extend(crc::append(0, &bytes).to_be_bytes());
            assert_eq!(record.encode(), bytes);
            assert_eq!(OwnershipRecord::decode(&bytes), Ok(record));
            for bit in 0..bytes.len() * 8 {
                let mut corrupt = bytes.clone();
                corrupt[bit / 8] ^= 1 << (bit % 8);
                assert!(OwnershipRecord::decode(&corrupt).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn takeover_token_can_be_parsed_and_a_record_is_no_marker() {
        let point =
            HistoryPoint { incarnation: Uuid::ZERO, timeline: Uuid::from_bytes([1; 16]), index: MetadataIndex::new(7) };
        let token = takeover_token("cluster", "wal0", point);
        assert_eq!(token, "owners/cluster/wal0/AAAAAAAAAAAAAAAAAAAAAA.AQEBAQEBAQEBAQEBAQEBAQ.7");
        assert_eq!(parse_takeover_token(&token), Some(("cluster", "wal0", point)));
        assert_eq!(parse_takeover_token("owners/cluster/AQEBAQEBAQEBAQEBAQEBAQ/wal0-7"), None);
        assert_eq!(parse_marker_name("owners/cluster/wal0/00000000000000000007"), None);
    }
}
