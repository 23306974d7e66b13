//! Checkpoint and marker files of a log directory and its partition directories, in Kafka's text formats.
//!
//! Every file is replaced atomically, by renaming a temporary file. A corrupt file is logged and treated as missing.
//! Its contents are rebuilt from the log, so it never prevents startup.
//! ```text
//! recovery-point-offset-checkpoint        offsets below which each log is synced
//! replication-offset-checkpoint           high watermarks
//! log-start-offset-checkpoint             log start offsets
//!     0                       version
//!     1                       number of entries
//!     orders 3 4500           topic, partition, offset
//! meta.properties             version, node.id, cluster.id, directory.id, and process.roles for a controller
//! metadata-seen               version, cluster incarnation, highest metadata index seen, metadata loss flag
//! sakia-boot                  kernel boot id under which a broker last used the directory
//! .kafka_cleanshutdown        {"version":0,"brokerEpoch":42}: this broker epoch shut down cleanly
//! <partition>/partition.metadata          version: 0 / topic_id: AAECAwQFBgcICQoLDA0ODw
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use sakia_io::fs;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, Offset, PartitionIndex, TopicId, Uuid};

use crate::files::read_or_warn;

pub const RECOVERY_POINT_FILE: &str = "recovery-point-offset-checkpoint";
pub const HIGH_WATERMARK_FILE: &str = "replication-offset-checkpoint";
pub const LOG_START_FILE: &str = "log-start-offset-checkpoint";
pub const META_FILE: &str = "meta.properties";
/// Marks a disk failure. Data written after the recovery points may not have reached the disk (R6).
pub const FAILED_FILE: &str = "sakia-failed";
pub const BOOT_ID_FILE: &str = "sakia-boot";
pub const METADATA_SEEN_FILE: &str = "metadata-seen";
pub const CLEAN_SHUTDOWN_FILE: &str = ".kafka_cleanshutdown";
pub const PARTITION_FILE: &str = "partition.metadata";

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed content at line {line}")]
pub struct CheckpointParseError {
    /// The line number, starting at 1.
    pub line: usize,
}

pub(crate) fn as_text(bytes: &[u8]) -> Result<&str, CheckpointParseError> {
    std::str::from_utf8(bytes).map_err(|_| CheckpointParseError { line: 1 })
}

/// The contents of an `*-offset-checkpoint` file: one offset per partition.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct OffsetCheckpoint {
    pub offsets: BTreeMap<(String, PartitionIndex), Offset>,
}

impl OffsetCheckpoint {
    pub fn encode(&self) -> Vec<u8> {
        let mut text = format!("0\n{}\n", self.offsets.len());
        for ((topic, partition), offset) in &self.offsets {
            text.push_str(&format!("{topic} {partition} {offset}\n"));
        }
        text.into_bytes()
    }

    /// # Errors
    /// Fails with the line number if the version is not 0, an entry is malformed or repeated, or the number of entries
    /// is wrong. A missing final newline counts as truncation.
    pub fn decode(bytes: &[u8]) -> Result<Self, CheckpointParseError> {
        let text = as_text(bytes)?;
        let mut lines = text.lines();
        if lines.next() != Some("0") {
            return Err(CheckpointParseError { line: 1 });
        }
        let count: usize = lines.next().and_then(|line| line.parse().ok()).ok_or(CheckpointParseError { line: 2 })?;
        let mut offsets = BTreeMap::new();
        for (at, line) in lines.enumerate() {
            let parse_error = CheckpointParseError { line: at + 3 };
            let (key, offset) = parse_offset_line(line).ok_or(parse_error)?;
            if offsets.insert(key, offset).is_some() {
                return Err(parse_error);
            }
        }
        // Require the final newline, or a file truncated inside its last number would parse as a smaller number.
        if offsets.len() != count || !text.ends_with('\n') {
            return Err(CheckpointParseError { line: offsets.len() + 3 });
        }
        Ok(Self { offsets })
    }

    /// Returns whether `earlier` has the same partitions, and none of them with a higher offset.
    pub(crate) fn has_only_risen_since(&self, earlier: &Self) -> bool {
        self.offsets.keys().eq(earlier.offsets.keys())
            && self.offsets.values().zip(earlier.offsets.values()).all(|(offset, earlier)| offset >= earlier)
    }

    /// Reads the checkpoint. A missing or corrupt file yields an empty checkpoint, and corruption is logged.
    ///
    /// # Errors
    /// Returns an I/O error if the file exists but cannot be read.
    pub async fn read(path: &Path) -> io::Result<Self> {
        Ok(read_or_warn(path, Self::decode).await?.unwrap_or_default())
    }
}

fn parse_offset_line(line: &str) -> Option<((String, PartitionIndex), Offset)> {
    let (rest, offset) = line.rsplit_once(' ')?;
    let (topic, partition) = rest.split_once(' ')?;
    let partition = PartitionIndex::from_wire(partition.parse().ok()?)?;
    Some(((topic.to_owned(), partition), Offset::from_wire(offset.parse().ok()?)?))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogDirRole {
    /// A broker. This is the default if `process.roles` is absent.
    Broker,
    Controller,
}

impl LogDirRole {
    /// Returns the role as it is spelled in `process.roles`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Broker => "broker",
            Self::Controller => "controller",
        }
    }
}

/// The contents of `meta.properties`, which identifies a log directory and its owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaProperties {
    pub node: BrokerId,
    /// The owner's role. It is written to the file only for controllers.
    pub role: LogDirRole,
    /// The cluster id, as generated by the controller.
    pub cluster: String,
    pub directory: Uuid,
}

impl MetaProperties {
    pub fn encode(&self) -> Vec<u8> {
        let Self { node, role, cluster, directory } = self;
        let role = match role {
            LogDirRole::Broker => "",
            LogDirRole::Controller => "process.roles=controller\n",
        };
        format!("version=1\nnode.id={node}\ncluster.id={cluster}\ndirectory.id={directory}\n{role}").into_bytes()
    }

    /// Parses the file contents, ignoring comments and unknown keys.
    ///
    /// # Errors
    /// Fails if a key is missing or invalid. The reported line is the key's position in the output of `encode`.
    pub fn decode(bytes: &[u8]) -> Result<Self, CheckpointParseError> {
        let text = as_text(bytes)?;
        let value = |key: &str| {
            text.lines()
                .filter_map(|line| line.trim().split_once('='))
                .find(|(k, _)| k.trim() == key)
                .map(|(_, v)| v.trim())
        };
        if value("version") != Some("1") {
            return Err(CheckpointParseError { line: 1 });
        }
        let node = value("node.id").and_then(|id| id.parse().ok());
        let node = node.and_then(BrokerId::from_wire).ok_or(CheckpointParseError { line: 2 })?;
        let cluster =
            value("cluster.id").filter(|id| !id.is_empty()).ok_or(CheckpointParseError { line: 3 })?.to_owned();
        let directory = value("directory.id").and_then(Uuid::parse).ok_or(CheckpointParseError { line: 4 })?;
        let role = match value("process.roles") {
            None | Some("broker") => LogDirRole::Broker,
            Some("controller") => LogDirRole::Controller,
            Some(_) => return Err(CheckpointParseError { line: 5 }),
        };
        Ok(Self { node, role, cluster, directory })
    }

    /// Reads `meta.properties`. Returns `None` if the file is missing or corrupt, and logs corruption.
    ///
    /// # Errors
    /// Returns an I/O error if the file exists but cannot be read.
    pub async fn read(dir: &Path) -> io::Result<Option<Self>> {
        read_or_warn(&dir.join(META_FILE), Self::decode).await
    }

    /// # Errors
    /// Returns an I/O error if the file cannot be replaced durably. It then has either its old or its new content.
    pub async fn write(&self, dir: &Path) -> io::Result<()> {
        fs::replace_file(&dir.join(META_FILE), self.encode()).await
    }
}

/// The latest cluster metadata that a log directory has seen.
///
/// Every topic with a partition in the directory was created at or below `index`. A topic's absence from an older
/// metadata image therefore does not mean that it was deleted (R22).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MetadataCheckpoint {
    /// The incarnation of the controller's metadata log.
    pub incarnation: Uuid,
    /// The highest metadata index seen in that incarnation.
    pub index: MetadataIndex,
    /// Whether the broker has seen a controller with older metadata. Such a controller was restored from a backup, so
    /// topics unknown to it may still be in use. The flag stays set until an operator removes the file.
    pub is_lost: bool,
}

impl MetadataCheckpoint {
    pub fn encode(&self) -> Vec<u8> {
        let Self { incarnation, index, is_lost } = self;
        format!("version=1\nincarnation={incarnation}\nindex={index}\nlost={is_lost}\n").into_bytes()
    }

    /// # Errors
    /// Fails with the line number if a key is missing or invalid. An unknown version or a missing final newline is
    /// reported as line 1.
    pub fn decode(bytes: &[u8]) -> Result<Self, CheckpointParseError> {
        let text = as_text(bytes)?;
        let mut lines = text.split('\n');
        let mut next = |line: usize, key: &str| {
            let value = lines.next().and_then(|text| text.strip_prefix(key)?.strip_prefix('='));
            value.ok_or(CheckpointParseError { line })
        };
        let version = next(1, "version")?;
        let incarnation = Uuid::parse(next(2, "incarnation")?).ok_or(CheckpointParseError { line: 2 })?;
        let index = next(3, "index")?.parse().ok();
        let index = index.and_then(MetadataIndex::from_wire).ok_or(CheckpointParseError { line: 3 })?;
        let is_lost = next(4, "lost")?.parse().map_err(|_| CheckpointParseError { line: 4 })?;
        // Require the final newline, so that a truncated file is never accepted.
        if version != "1" || !text.ends_with('\n') {
            return Err(CheckpointParseError { line: 1 });
        }
        Ok(Self { incarnation, index, is_lost })
    }

    /// Reads the checkpoint. Returns `None` if the file is missing or corrupt, and logs corruption.
    ///
    /// # Errors
    /// Returns an I/O error if the file exists but cannot be read.
    pub async fn read(dir: &Path) -> io::Result<Option<Self>> {
        read_or_warn(&dir.join(METADATA_SEEN_FILE), Self::decode).await
    }

    /// # Errors
    /// Returns an I/O error if the file cannot be replaced durably. It then has either its old or its new content.
    pub async fn write(&self, dir: &Path) -> io::Result<()> {
        fs::replace_file(&dir.join(METADATA_SEEN_FILE), self.encode()).await
    }
}

/// The kernel boot id, stored as 36 characters and a newline.
///
/// Completed writes that were not synced survive the process that made them only while the boot id is unchanged and
/// the file system stays mounted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BootId(String);

impl BootId {
    const FILE: &str = "/proc/sys/kernel/random/boot_id";

    /// Returns the current boot id, or `None` if the system does not expose one.
    pub async fn current() -> Option<Self> {
        let bytes = fs::read_file(Path::new(Self::FILE)).await.ok()?;
        Self::decode(&bytes).ok()
    }

    /// Reads the boot id under which a log directory was last used. Returns `None` if the file is missing or corrupt,
    /// and logs corruption.
    ///
    /// # Errors
    /// Returns an I/O error if the file exists but cannot be read.
    pub async fn read(dir: &Path) -> io::Result<Option<Self>> {
        read_or_warn(&dir.join(BOOT_ID_FILE), Self::decode).await
    }

    /// # Errors
    /// Returns an I/O error if the file cannot be replaced durably. It then has either its old or its new content.
    pub async fn write(&self, dir: &Path) -> io::Result<()> {
        fs::replace_file(&dir.join(BOOT_ID_FILE), format!("{}\n", self.0).into_bytes()).await
    }

    /// Returns the boot id without the trailing newline.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    fn decode(bytes: &[u8]) -> Result<Self, CheckpointParseError> {
        let text = as_text(bytes)?.strip_suffix('\n').ok_or(CheckpointParseError { line: 1 })?;
        let legal = text.len() == 36 && text.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        if legal { Ok(Self(text.to_owned())) } else { Err(CheckpointParseError { line: 1 }) }
    }
}

/// The clean shutdown marker. Its presence means that every log in the directory was synced and checkpointed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CleanShutdownMarker {
    /// The broker epoch at shutdown (R3), or `None` if the broker never registered.
    pub broker_epoch: Option<BrokerEpoch>,
}

impl CleanShutdownMarker {
    /// Serializes the marker in Kafka's JSON format.
    pub fn encode(&self) -> Vec<u8> {
        format!("{{\"version\":0,\"brokerEpoch\":{}}}", BrokerEpoch::to_wire(self.broker_epoch)).into_bytes()
    }

    /// Parses the file contents. A malformed marker counts as an unclean shutdown.
    ///
    /// # Errors
    /// Fails unless the contents are a JSON object with version 0 and a numeric `brokerEpoch`.
    pub fn decode(bytes: &[u8]) -> Result<Self, CheckpointParseError> {
        let malformed = CheckpointParseError { line: 1 };
        let text: String = as_text(bytes)?.split_whitespace().collect();
        let inner = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).ok_or(malformed)?;
        let value = |key: &str| {
            let mut pairs = inner.split(',').filter_map(|pair| pair.split_once(':'));
            pairs.find(|(name, _)| name.trim_matches('"') == key).map(|(_, value)| value)
        };
        if value("version") != Some("0") {
            return Err(malformed);
        }
        let epoch = value("brokerEpoch").and_then(|epoch| epoch.parse().ok()).ok_or(malformed)?;
        Ok(Self { broker_epoch: BrokerEpoch::from_wire(epoch) })
    }

    /// Removes the marker and returns it, or returns `None` if the last shutdown was unclean.
    ///
    /// Call this at startup before any write, so that a later crash is detected as an unclean shutdown.
    ///
    /// # Errors
    /// Returns an I/O error if the marker cannot be read or durably removed. It may then still exist.
    pub async fn take(dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(CLEAN_SHUTDOWN_FILE);
        let marker = read_or_warn(&path, Self::decode).await?;
        if fs::exists(&path).await? {
            fs::remove_file(&path).await?;
            fs::sync_dir(dir).await?;
        }
        Ok(marker)
    }

    /// Writes the marker. Call this last, after every log in the directory has been closed.
    ///
    /// # Errors
    /// Returns an I/O error if the marker cannot be written durably. It may or may not exist afterwards.
    pub async fn write(&self, dir: &Path) -> io::Result<()> {
        fs::replace_file(&dir.join(CLEAN_SHUTDOWN_FILE), self.encode()).await
    }
}

/// Encodes a file of a partition directory that holds one offset: a line with the version, and one with the offset.
pub(crate) fn encode_offset(offset: Offset) -> Vec<u8> {
    format!("0\n{offset}\n").into_bytes()
}

pub(crate) fn decode_offset(bytes: &[u8]) -> Result<Offset, CheckpointParseError> {
    let text = as_text(bytes)?.strip_prefix("0\n").ok_or(CheckpointParseError { line: 1 })?;
    let offset = text.strip_suffix('\n').and_then(|offset| offset.parse().ok());
    offset.and_then(Offset::from_wire).ok_or(CheckpointParseError { line: 2 })
}

pub fn encode_topic_id(topic: TopicId) -> Vec<u8> {
    format!("version: 0\ntopic_id: {topic}").into_bytes()
}

/// # Errors
/// Fails with the line number if the version is not 0, or if the topic id is missing or malformed.
pub fn decode_topic_id(bytes: &[u8]) -> Result<TopicId, CheckpointParseError> {
    let text = as_text(bytes)?;
    let mut lines = text.lines();
    if lines.next() != Some("version: 0") {
        return Err(CheckpointParseError { line: 1 });
    }
    let id = lines.next().and_then(|line| line.strip_prefix("topic_id: "));
    id.and_then(Uuid::parse).ok_or(CheckpointParseError { line: 2 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offsets() -> OffsetCheckpoint {
        let entries = [("orders", 0, 4500), ("orders", 11, 0), ("__consumer_offsets", 7, 9)];
        let offsets = entries
            .into_iter()
            .map(|(topic, partition, at)| ((topic.to_owned(), PartitionIndex::new(partition)), Offset::new(at)))
            .collect();
        OffsetCheckpoint { offsets }
    }

    #[test]
    fn truncated_or_malformed_boot_id_is_rejected() {
        let text = b"0e9a3c5e-0f5b-4b38-9d4e-8b9a3e1c2d7f\n";
        assert_eq!(BootId::decode(text).unwrap().as_str(), "0e9a3c5e-0f5b-4b38-9d4e-8b9a3e1c2d7f");
        for len in 0..text.len() {
            assert!(BootId::decode(&text[..len]).is_err(), "truncated at {len}");
        }
        assert!(BootId::decode(b"0e9a3c5e/0f5b-4b38-9d4e-8b9a3e1c2d7f\n").is_err());
    }

    #[test]
    fn offset_checkpoint_round_trips_in_kafka_format() {
        let text = offsets().encode();
        assert_eq!(text, b"0\n3\n__consumer_offsets 7 9\norders 0 4500\norders 11 0\n");
        assert_eq!(OffsetCheckpoint::decode(&text), Ok(offsets()));
    }

    #[test]
    fn truncated_or_malformed_offset_checkpoint_is_rejected() {
        let text = offsets().encode();
        for len in 0..text.len() {
            assert!(OffsetCheckpoint::decode(&text[..len]).is_err(), "truncated at {len}");
        }
        for corrupt in
            [&b"\xffgarbage"[..], b"0\n1\norders 0\n", b"0\n1\norders x 3\n", b"0\n1\norders 0 -3\n", b"1\n0\n"]
        {
            assert!(OffsetCheckpoint::decode(corrupt).is_err());
        }
    }

    #[test]
    fn meta_properties_round_trip_and_parse_kafka_files() {
        let identity = MetaProperties {
            role: LogDirRole::Broker,
            node: BrokerId::new(1),
            cluster: "5L6g3nShT-eMCtK--X86sw".to_owned(),
            directory: Uuid::from_bytes([7; 16]),
        };
        assert_eq!(MetaProperties::decode(&identity.encode()), Ok(identity.clone()));
        let controllers = MetaProperties { role: LogDirRole::Controller, ..identity.clone() };
        assert_eq!(MetaProperties::decode(&controllers.encode()), Ok(controllers));
        let kafka = format!(
            "#\n#Tue Dec 01 00:00:00 UTC 2026\ncluster.id=5L6g3nShT-eMCtK--X86sw\nversion=1\ndirectory.id={}\nnode.id=1\n",
            identity.directory
        );
        assert_eq!(MetaProperties::decode(kafka.as_bytes()), Ok(identity.clone()));
        let text = identity.encode();
        for len in 0..text.len() - 1 {
            assert!(MetaProperties::decode(&text[..len]).is_err(), "truncated at {len}");
        }
    }

    #[test]
    fn clean_shutdown_marker_round_trips_and_rejects_truncation() {
        let marker = CleanShutdownMarker { broker_epoch: Some(BrokerEpoch::new(42)) };
        assert_eq!(marker.encode(), br#"{"version":0,"brokerEpoch":42}"#);
        assert_eq!(CleanShutdownMarker::decode(&marker.encode()), Ok(marker));
        assert_eq!(
            CleanShutdownMarker::decode(b"{\"version\" : 0, \"brokerEpoch\" : -1}\n"),
            Ok(CleanShutdownMarker { broker_epoch: None })
        );
        for len in 0..marker.encode().len() {
            assert!(CleanShutdownMarker::decode(&marker.encode()[..len]).is_err());
        }
    }

    #[test]
    fn metadata_checkpoint_round_trips_and_rejects_truncation() {
        for is_lost in [false, true] {
            let incarnation = Uuid::from_bytes([7; 16]);
            let seen = MetadataCheckpoint { incarnation, index: MetadataIndex::new(4711), is_lost };
            let text = seen.encode();
            assert_eq!(MetadataCheckpoint::decode(&text), Ok(seen));
            for len in 0..text.len() {
                assert!(MetadataCheckpoint::decode(&text[..len]).is_err(), "truncated at {len}");
            }
        }
    }

    #[test]
    fn offset_file_round_trips_and_rejects_corruption() {
        let text = encode_offset(Offset::new(4500));
        assert_eq!(text, b"0\n4500\n");
        assert_eq!(decode_offset(&text), Ok(Offset::new(4500)));
        for corrupt in [&b""[..], b"0\n", b"0\n45", b"1\n45\n", b"0\n-1\n", b"0\n45\n\n"] {
            assert!(decode_offset(corrupt).is_err(), "{corrupt:?}");
        }
    }

    #[test]
    fn partition_metadata_round_trips() {
        let id = Uuid::from_bytes([9; 16]);
        assert_eq!(decode_topic_id(&encode_topic_id(id)), Ok(id));
        for len in 0..encode_topic_id(id).len() {
            assert!(decode_topic_id(&encode_topic_id(id)[..len]).is_err());
        }
    }
}
