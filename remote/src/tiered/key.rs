//! The key layout of tiered storage.
//!
//! ```text
//! <prefix>/<cluster id>/<topic id>/<partition>/<first offset, 20 digits>-<segment id>/<part index, 6 digits>
//! <prefix>/<cluster id>/<topic id>/<partition>/<first offset, 20 digits>-<segment id>/contents
//! ```
//! The `contents` object is the segment's manifest. Each attempt to copy a segment has its own segment ID, so no key is
//! ever rewritten with different bytes.

use std::sync::Arc;

use sakia_protocol::ids::{PartitionIndex, TopicId, TopicIdPartition, Uuid};

use super::RemoteSegmentMetadata;
use crate::key::{ObjectKey, normalize_prefix};

const OFFSET_DIGITS: usize = 20;

/// Builds and parses the keys of one cluster's segments in tiered storage.
#[derive(Clone, Debug)]
pub struct TieredKeySpace {
    root: Arc<str>,
}

impl TieredKeySpace {
    /// Creates the key space. `prefix` may be empty, and its leading and trailing slashes are ignored.
    pub fn new(prefix: &str, cluster_id: &str) -> Self {
        Self { root: Arc::from(format!("{}{cluster_id}/", normalize_prefix(prefix))) }
    }

    /// Returns the key prefix of all segments of a partition.
    pub fn partition_prefix(&self, key: &TopicIdPartition) -> String {
        format!("{}{}/{}/", self.root, key.topic_id, key.partition)
    }

    pub fn topic_of(&self, object: &ObjectKey) -> Option<Uuid> {
        let text = object.as_str().strip_prefix(&*self.root)?.split('/').next()?;
        // Accept only the canonical spelling, because the topic's key prefix is built from it.
        Uuid::parse(text).filter(|id| id.to_string() == text)
    }

    pub fn partition_of(&self, object: &ObjectKey) -> Option<TopicIdPartition> {
        let topic_id = self.topic_of(object)?;
        let number = object.as_str().strip_prefix(&self.topic_prefix(topic_id))?.split('/').next()?.parse().ok()?;
        Some(TopicIdPartition { topic_id, partition: PartitionIndex::from_wire(number)? })
    }

    /// Returns the key prefix of all segments of a topic.
    pub fn topic_prefix(&self, topic_id: TopicId) -> String {
        format!("{}{topic_id}/", self.root)
    }

    /// Returns the key prefix of all objects of the cluster.
    pub fn root(&self) -> &str {
        &self.root
    }

    /// Parses the segment ID from the key of an object that belongs to partition `key`.
    pub fn segment_of(&self, key: &TopicIdPartition, object: &ObjectKey) -> Option<Uuid> {
        let dir = object.as_str().strip_prefix(&self.partition_prefix(key))?.split('/').next()?;
        Uuid::parse(dir.get(OFFSET_DIGITS + 1..)?)
    }

    /// Returns the key prefix of all objects of a segment.
    pub fn segment_prefix(&self, key: &TopicIdPartition, segment: &RemoteSegmentMetadata) -> String {
        format!("{}{:020}-{}/", self.partition_prefix(key), segment.base, segment.id)
    }

    /// Returns the key of the segment's part with index `number`.
    pub fn part(&self, key: &TopicIdPartition, segment: &RemoteSegmentMetadata, number: usize) -> ObjectKey {
        ObjectKey::new(&format!("{}{number:06}", self.segment_prefix(key, segment)))
    }

    pub fn is_manifest(object: &ObjectKey) -> bool {
        object.as_str().ends_with("/contents")
    }

    pub fn manifest(&self, key: &TopicIdPartition, segment: &RemoteSegmentMetadata) -> ObjectKey {
        ObjectKey::new(&format!("{}contents", self.segment_prefix(key, segment)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::event::tests::segment;
    use super::*;

    #[test]
    fn keys_sort_by_offset_and_part_and_can_be_parsed() {
        let key = TopicIdPartition { topic_id: Uuid::from_bytes([1; 16]), partition: PartitionIndex::new(3) };
        let space = TieredKeySpace::new("/cold/", "one");
        let name = space.part(&key, &segment(4500, 4600), 7);
        let id = segment(4500, 4600).id;
        assert_eq!(name.as_str(), format!("cold/one/{}/3/00000000000000004500-{id}/000007", key.topic_id));
        assert!(space.part(&key, &segment(4500, 4600), 9) < space.part(&key, &segment(4500, 4600), 10));
        assert!(name < space.manifest(&key, &segment(4500, 4600)));
        assert_eq!((space.topic_of(&name), space.segment_of(&key, &name)), (Some(key.topic_id), Some(id)));
        assert!(name.as_str().starts_with(&space.topic_prefix(key.topic_id)));
        assert_eq!(space.partition_of(&name), Some(key));
        for foreign in ["cold/one/readme", "cold/one/customer-exports-daily/x", "cold/two/x"].map(ObjectKey::new) {
            assert_eq!((space.topic_of(&foreign), space.segment_of(&key, &foreign)), (None, None));
        }
        for foreign in ["", "/", "/readme", "/-1/x"].map(|rest| format!("cold/one/{}{rest}", key.topic_id)) {
            assert_eq!(space.partition_of(&ObjectKey::new(&foreign)), None, "{foreign}");
        }
        assert!(space.manifest(&key, &segment(999, 1000)) < space.part(&key, &segment(1000, 1001), 0));
    }
}
