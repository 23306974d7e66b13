//! Tracks the storage ID of each initial voter, to detect a voter that has lost its disk.
//!
//! A voter with a new directory has forgotten its votes and the entries that it acknowledged. Every message between
//! controllers carries the storage IDs that the sender knows, and `voters` rejects messages from an unknown one.
//! `voting` admits a new directory once the quorum no longer depends on the old one, and the admission spreads with
//! later messages. From format level 2, the leader copies the IDs into the membership, which then takes precedence.
//!
//! ```text
//! known-voters   text: version, this node's storage ID, then one `node.id admission storage-id` line per voter
//! ```
//! Storage IDs learned from a message are persisted before the message is processed, so they survive a restart.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

use sakia_io::{fs, random_bytes};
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

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct VoterDirectory {
    /// The number of times that the voter's directory has been replaced.
    admission: u32,
    #[serde(rename = "folder")]
    directory: StorageId,
}

/// The known directory of each voter. This type is serialized in peer messages, including its field names.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct VoterDirectories(BTreeMap<i32, VoterDirectory>);

impl VoterDirectories {
    fn get(&self, voter: BrokerId) -> Option<StorageId> {
        self.0.get(&voter.get()).map(|known| known.directory)
    }

    /// Adds unknown voters and adopts directories that were admitted more recently.
    fn merge(&mut self, received: &Self) {
        for (voter, received) in &received.0 {
            let known = self.0.entry(*voter).or_insert(*received);
            if received.admission > known.admission {
                *known = *received;
            }
        }
    }

    fn admit(&mut self, voter: BrokerId, directory: StorageId) {
        let admission = self.0.get(&voter.get()).map_or(0, |known| known.admission.saturating_add(1));
        self.0.insert(voter.get(), VoterDirectory { admission, directory });
    }

    fn write(&self, own: StorageId) -> String {
        let mut text = format!("{VERSION}\n{own}\n");
        for (voter, VoterDirectory { admission, directory }) in &self.0 {
            writeln!(text, "{voter} {admission} {directory}").expect("writing to a String cannot fail");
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
            let mut words = line.split(' ');
            let voter = words.next()?.parse().ok()?;
            let admission = words.next()?.parse().ok()?;
            known.insert(voter, VoterDirectory { admission, directory: directory(words.next()?)? });
        }
        Some((own, Self(known)))
    }
}

/// This node's persistent record of the voters' storage IDs.
pub(crate) struct VoterDirectoryStore {
    file: PathBuf,
    local_id: BrokerId,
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
        known.merge(&VoterDirectories(BTreeMap::from([(
            local_id.get(),
            VoterDirectory { admission: 0, directory: own },
        )])));
        let store = Self { file, local_id, own, known: RefCell::new(known), saved: Mutex::new(saved) };
        store.save().await?;
        Ok(store)
    }

    pub(crate) fn own(&self) -> StorageId {
        self.own
    }

    pub(crate) fn known(&self) -> VoterDirectories {
        self.known.borrow().clone()
    }

    /// Returns the storage ID that is admitted for `voter`.
    pub(crate) fn get(&self, voter: BrokerId) -> Option<StorageId> {
        self.known.borrow().get(voter)
    }

    /// Returns whether the other voters know this node by a different storage ID.
    pub(crate) fn is_replaced(&self) -> bool {
        !self.is_known(self.local_id, self.own)
    }

    /// Returns whether `directory` is the admitted directory of `voter`.
    pub(crate) fn is_known(&self, voter: BrokerId, directory: StorageId) -> bool {
        self.get(voter) == Some(directory)
    }

    pub(crate) async fn merge(&self, received: &VoterDirectories) -> io::Result<()> {
        self.known.borrow_mut().merge(received);
        self.save().await
    }

    pub(crate) async fn admit(&self, voter: BrokerId, directory: StorageId) -> io::Result<()> {
        self.known.borrow_mut().admit(voter, directory);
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

    fn directories(entries: &[(i32, u32, u128)]) -> VoterDirectories {
        let entry = |(voter, admission, directory): &(i32, u32, u128)| {
            (*voter, VoterDirectory { admission: *admission, directory: StorageId(*directory) })
        };
        VoterDirectories(entries.iter().map(entry).collect())
    }

    #[test]
    fn known_directory_is_replaced_only_by_later_admission() {
        let mut known = directories(&[(3, 0, 30), (4, 1, 41)]);
        known.merge(&directories(&[(3, 0, 31), (4, 0, 40), (5, 0, 50)]));
        assert_eq!(known, directories(&[(3, 0, 30), (4, 1, 41), (5, 0, 50)]));
        known.merge(&directories(&[(3, 1, 31)]));
        assert_eq!(known.get(BrokerId::new(3)), Some(StorageId(31)));
        known.admit(BrokerId::new(3), StorageId(32));
        assert_eq!(known, directories(&[(3, 2, 32), (4, 1, 41), (5, 0, 50)]));
    }

    #[test]
    fn file_round_trips_and_corrupt_file_is_rejected() {
        let known = directories(&[(3, 0, 30), (4, 1, u128::MAX)]);
        let text = known.write(StorageId(7));
        assert_eq!(
            text,
            "0\n00000000000000000000000000000007\n3 0 0000000000000000000000000000001e\n4 1 ffffffffffffffffffffffffffffffff\n"
        );
        assert_eq!(VoterDirectories::read(&text), Some((StorageId(7), known)));
        for corrupt in ["", "1\n7\n", "0\n", "0\nx\n", "0\n7\n3 0\n", "0\n7\nx 0 1\n"] {
            assert_eq!(VoterDirectories::read(corrupt), None, "{corrupt:?}");
        }
    }
}
