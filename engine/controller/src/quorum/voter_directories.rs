//! Tracks the storage ID of each initial voter, to detect a voter that has lost its disk.
//!
//! A voter with a new directory has forgotten its votes and the entries that it acknowledged. Every message between
//! controllers carries the storage IDs that the sender knows, and `voters` rejects messages from an unknown one.
//! The leader soon copies the IDs into the membership, which then takes precedence.
//!
//! ```text
//! known-voters   text: version, this node's storage ID, then one `node.id storage-id` line per voter
//! ```
//! Storage IDs learned from a message are persisted before the message is processed, so they survive a restart.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

use sakia_io::{fs, random_bytes};
use sakia_protocol::binary::DecodeError;
use sakia_protocol::ids::BrokerId;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

const FILE: &str = "known-voters";
const VERSION: &str = "0";

/// A random ID that is generated when a metadata directory is first used.
///
/// It is stored with the log, so it changes whenever the log is lost, even if `meta.properties` survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct StorageId(pub(super) u128);

impl fmt::Display for StorageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The first storage ID that was seen for each voter. This type is serialized in peer messages.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct VoterDirectories(BTreeMap<i32, StorageId>);

impl VoterDirectories {
    fn get(&self, voter: BrokerId) -> Option<StorageId> {
        self.0.get(&voter.get()).copied()
    }

    /// Adds the voters that are not known yet.
    fn merge(&mut self, received: &Self) {
        for (voter, storage) in &received.0 {
            self.0.entry(*voter).or_insert(*storage);
        }
    }

    fn write(&self, own: StorageId) -> String {
        let mut text = format!("{VERSION}\n{own}\n");
        for (voter, storage) in &self.0 {
            writeln!(text, "{voter} {storage}").expect("writing to a String cannot fail");
        }
        text
    }

    fn read(text: &str) -> Option<(StorageId, Self)> {
        let directory = |text: &str| u128::from_str_radix(text, 16).ok().map(StorageId);
        let mut lines = text.lines();
        lines.next().filter(|version| *version == VERSION)?;
        let own = directory(lines.next()?)?;
        let mut known = BTreeMap::new();
        for line in lines {
            let (voter, storage) = line.split_once(' ')?;
            known.insert(voter.parse().ok()?, directory(storage)?);
        }
        Some((own, Self(known)))
    }
}

/// Returns the path of the file in `dir` and the error that names its version, if a later release has written it.
pub(crate) async fn find_unknown_version(dir: &Path) -> Option<(PathBuf, DecodeError)> {
    let path = dir.join(FILE);
    let text = String::from_utf8(fs::read_file(&path).await.ok()?).ok()?;
    let version = text.lines().next().filter(|version| *version != VERSION)?.parse().ok()?;
    Some((path, DecodeError::UnknownVersion("list of known voters", version)))
}

/// This node's persistent record of the voters' storage IDs.
pub(crate) struct VoterDirectoryStore {
    file: PathBuf,
    own: StorageId,
    known: RefCell<VoterDirectories>,
    saved: Mutex<VoterDirectories>,
}

impl VoterDirectoryStore {
    /// Loads the `known-voters` file in `dir`, or creates it with a new storage ID.
    pub(crate) async fn open(dir: &Path, local_id: BrokerId) -> io::Result<Self> {
        let file = dir.join(FILE);
        let (own, saved) = match fs::read_file(&file).await {
            Ok(bytes) => {
                let read = String::from_utf8(bytes).ok().and_then(|text| VoterDirectories::read(&text));
                read.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("failed to parse {FILE}")))?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (StorageId(u128::from_be_bytes(random_bytes())), VoterDirectories::default())
            }
            Err(error) => return Err(error),
        };
        let mut known = saved.clone();
        known.0.entry(local_id.get()).or_insert(own);
        let store = Self { file, own, known: RefCell::new(known), saved: Mutex::new(saved) };
        store.save().await?;
        Ok(store)
    }

    pub(crate) fn own(&self) -> StorageId {
        self.own
    }

    pub(crate) fn known(&self) -> VoterDirectories {
        self.known.borrow().clone()
    }

    pub(crate) fn get(&self, voter: BrokerId) -> Option<StorageId> {
        self.known.borrow().get(voter)
    }

    pub(crate) async fn merge(&self, received: &VoterDirectories) -> io::Result<()> {
        self.known.borrow_mut().merge(received);
        self.save().await
    }

    /// Waits until the current state is on disk, writing it unless a concurrent call already has.
    async fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock().await;
        let known = self.known();
        if *saved != known {
            fs::replace_file(&self.file, known.write(self.own).into_bytes()).await?;
            *saved = known;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directories(entries: &[(i32, u128)]) -> VoterDirectories {
        VoterDirectories(entries.iter().map(|&(voter, storage)| (voter, StorageId(storage))).collect())
    }

    #[test]
    fn known_storage_id_is_never_replaced() {
        let mut known = directories(&[(3, 30), (4, 40)]);
        known.merge(&directories(&[(3, 31), (5, 50)]));
        assert_eq!(known, directories(&[(3, 30), (4, 40), (5, 50)]));
    }

    #[test]
    fn file_round_trips_and_corrupt_file_is_rejected() {
        let known = directories(&[(3, 30), (4, u128::MAX)]);
        let text = known.write(StorageId(7));
        assert_eq!(
            text,
            "0\n00000000000000000000000000000007\n3 0000000000000000000000000000001e\n4 ffffffffffffffffffffffffffffffff\n"
        );
        assert_eq!(VoterDirectories::read(&text), Some((StorageId(7), known)));
        for corrupt in ["", "1\n7\n", "0\n", "0\nx\n", "0\n7\n3\n", "0\n7\nx 1\n"] {
            assert_eq!(VoterDirectories::read(corrupt), None, "{corrupt:?}");
        }
    }
}
