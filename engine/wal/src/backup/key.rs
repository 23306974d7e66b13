//! The key layout of backups.
//!
//! ```text
//! <prefix>/backups/<cluster id>/<incarnation>/metadata/<metadata index>
//!                                             offsets/<broker>-<writer id>-<sequence>
//!                                             logs/<topic id>/<partition>/<chain>/<part>
//!                                             plans/<fingerprint of the backups>
//!                                             seeds/<restore id>/<topic id>/<partition>/seed
//! ```
//! Numbers are zero-padded, so the keys of the metadata, and those of one writer of offsets, sort by age. The
//! incarnation separates clusters that have the same ID, such as a lost cluster and an empty one that was started in
//! its place.

use sakia_config::internal_topics::{OFFSETS_TOPIC, SHARE_STATE_TOPIC};
use sakia_metadata::Image;
use sakia_protocol::ids::{BrokerId, MetadataIndex, PartitionIndex, TopicId, TopicIdPartition, Uuid};
use sakia_remote::ObjectKey;
use sakia_remote::key::normalize_prefix;

use super::logs::chain::PartName;

/// Whose progress a backup of offsets has. Both kinds have the same format, with the records of their own topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OffsetsKind {
    /// The committed offsets in `__consumer_offsets`.
    Committed,
    /// The snapshots in `__share_group_state`.
    Share,
}

impl OffsetsKind {
    pub const ALL: [Self; 2] = [Self::Committed, Self::Share];

    /// Returns the name in keys and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Committed => "offsets",
            Self::Share => "shares",
        }
    }

    pub const fn topic(self) -> &'static str {
        match self {
            Self::Committed => OFFSETS_TOPIC,
            Self::Share => SHARE_STATE_TOPIC,
        }
    }
}

/// Builds and parses the keys of the backups of one cluster incarnation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BackupKeySpace {
    root: String,
}

impl BackupKeySpace {
    /// Creates the key space. `prefix` may be empty, and its leading and trailing slashes are ignored.
    pub fn new(prefix: &str, cluster_id: &str, incarnation: Uuid) -> Self {
        Self { root: format!("{}{cluster_id}/{incarnation}/", Self::common_prefix(prefix)) }
    }

    /// Returns the key space in which an image is backed up.
    pub fn of(prefix: &str, image: &Image) -> Self {
        Self::new(prefix, &image.cluster_id, image.incarnation)
    }

    pub fn common_prefix(prefix: &str) -> String {
        format!("{}backups/", normalize_prefix(prefix))
    }

    /// Returns the cluster ID and the incarnation that a key belongs to.
    pub fn parse_owner(prefix: &str, key: &ObjectKey) -> Option<(String, Uuid)> {
        let mut names = key.as_str().strip_prefix(&Self::common_prefix(prefix))?.split('/');
        let cluster_id = names.next()?;
        let incarnation = Uuid::parse(names.next()?)?;
        let is_canonical = key.as_str().starts_with(Self::new(prefix, cluster_id, incarnation).root());
        is_canonical.then(|| (cluster_id.to_owned(), incarnation))
    }

    pub fn root(&self) -> &str {
        &self.root
    }

    pub fn metadata_prefix(&self) -> String {
        format!("{}metadata/", self.root)
    }

    pub fn metadata(&self, index: MetadataIndex) -> ObjectKey {
        ObjectKey::new(&format!("{}{:020}", self.metadata_prefix(), index.get()))
    }

    pub fn parse_metadata(&self, key: &ObjectKey) -> Option<MetadataIndex> {
        MetadataIndex::from_wire(key.as_str().strip_prefix(&self.metadata_prefix())?.parse().ok()?)
    }

    pub fn offsets_prefix(&self, kind: OffsetsKind) -> String {
        format!("{}{}/", self.root, kind.name())
    }

    /// Returns the key of a backup of committed offsets. `writer` identifies the broker's process, which numbers its
    /// backups.
    pub fn offsets(&self, kind: OffsetsKind, broker: BrokerId, writer: Uuid, sequence: u64) -> ObjectKey {
        ObjectKey::new(&format!("{}{broker}-{writer}-{sequence:020}", self.offsets_prefix(kind)))
    }

    pub fn logs_prefix(&self) -> String {
        format!("{}logs/", self.root)
    }

    /// Returns the prefix of the backups of one compacted log.
    pub(crate) fn log_prefix(&self, key: &TopicIdPartition) -> String {
        format!("{}{}/{}/", self.logs_prefix(), key.topic_id, key.partition)
    }

    pub(crate) fn log_part(&self, key: &TopicIdPartition, name: &PartName) -> ObjectKey {
        ObjectKey::new(&format!("{}{name}", self.log_prefix(key)))
    }

    pub(crate) fn parse_log_part(&self, key: &ObjectKey) -> Option<(TopicIdPartition, PartName)> {
        let mut names = key.as_str().strip_prefix(&self.root)?.strip_prefix("logs/")?.splitn(3, '/');
        let topic_id = TopicId::parse(names.next()?)?;
        let partition = PartitionIndex::from_wire(names.next()?.parse().ok()?)?;
        Some((TopicIdPartition { topic_id, partition }, PartName::parse(names.next()?)?))
    }

    pub fn plans_prefix(&self) -> String {
        format!("{}plans/", self.root)
    }

    /// Returns the key of the plan for restoring the backups whose keys have the checksum `fingerprint`.
    pub fn plan(&self, fingerprint: u32) -> ObjectKey {
        ObjectKey::new(&format!("{}{fingerprint:08x}", self.plans_prefix()))
    }

    /// Returns the key of the object from which a restored partition starts its log.
    pub fn seed(&self, restore_id: Uuid, key: &TopicIdPartition) -> ObjectKey {
        ObjectKey::new(&format!("{}seeds/{restore_id}/{}/{}/seed", self.root, key.topic_id, key.partition))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_by_version_and_name_their_owner() {
        let incarnation = Uuid::from_bytes([7; 16]);
        let space = BackupKeySpace::new("/p/", "id", incarnation);
        let metadata = |index| space.metadata(MetadataIndex::new(index));
        assert_eq!(metadata(9).as_str(), "p/backups/id/BwcHBwcHBwcHBwcHBwcHBw/metadata/00000000000000000009");
        assert!(metadata(9) < metadata(10));
        assert_eq!(space.parse_metadata(&metadata(10)), Some(MetadataIndex::new(10)));

        let offsets = |sequence| space.offsets(OffsetsKind::Committed, BrokerId::new(2), Uuid::ZERO, sequence);
        assert!(offsets(9).as_str().ends_with("Bw/offsets/2-AAAAAAAAAAAAAAAAAAAAAA-00000000000000000009"));
        assert!(offsets(9) < offsets(10));

        assert_eq!(BackupKeySpace::parse_owner("p", &metadata(1)), Some(("id".to_owned(), incarnation)));
        assert_eq!(BackupKeySpace::parse_owner("p", &ObjectKey::new("p/backups/id/notes/a")), None);
    }
}
