//! Starts a metadata log from the image that `sakia cluster restore` has left in an empty directory.
//!
//! The file holds only an encoded image, so a restore does not determine the voters. When the controller founds its
//! quorum, it combines the image with the initial voters into the first snapshot. All initial voters do so with the
//! same image and the same voters, which gives them identical logs. Controllers compare the origins of their
//! logs, so a voter that was left out of the restore cannot mix a new log with the restored one.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, io};

use sakia_io::fs;
use sakia_metadata::Image;
use sakia_metadata::timeline::Timelines;
use serde::{Deserialize, Serialize};

use crate::controller::create_dir_durably;
use crate::node_types::ControllerConfig;
use crate::quorum::member::Member;
use crate::raft_types::{LogId, Membership, Term, raft_id};
use crate::snapshot::{self, SnapshotMeta};

/// The name of the file in the directory of the metadata log.
pub const FILE: &str = "restored-image";

/// How a metadata log began. Logs of different origins are unrelated, even if `cluster.id` gives them the same cluster
/// ID. This type is serialized in peer messages, including its variant names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum LogOrigin {
    /// The log began empty.
    Founded,
    /// The log began with the image of the restore that has this ID.
    Restored(String),
}

/// Another controller's metadata log has a different origin.
#[derive(Debug, thiserror::Error)]
#[error(
    "the metadata logs of two controllers are unrelated: one {own} and the other {peer}. Every initial voter must be \
     restored with `sakia cluster restore` before it starts; see docs/operations/restore.md"
)]
pub(crate) struct OriginMismatch {
    own: LogOrigin,
    peer: LogOrigin,
}

impl LogOrigin {
    pub(crate) fn of(image: &Image) -> Self {
        image.restore.map_or(Self::Founded, |restore| Self::Restored(restore.id.to_string()))
    }

    /// Compares the origin that a peer has reported with that of `image`. A node without a cluster ID can join any log.
    pub(crate) fn check(image: &Image, peer: Option<&Self>) -> Result<(), OriginMismatch> {
        let own = Self::of(image);
        match peer {
            Some(peer) if *peer != own && !image.cluster_id.is_empty() => {
                Err(OriginMismatch { own, peer: peer.clone() })
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for LogOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Founded => f.write_str("was not restored"),
            Self::Restored(id) => write!(f, "comes from restore {id}"),
        }
    }
}

/// Writes an encoded image into the directory of an empty metadata log, and replaces that of an earlier run.
///
/// # Errors
/// Fails if a controller is using the directory, or if the file cannot be written.
pub async fn install(dir: &Path, image: Vec<u8>) -> io::Result<()> {
    create_dir_durably(dir).await?;
    let _lock = fs::lock(dir).await?;
    fs::replace_file(&dir.join(FILE), image).await
}

/// Replaces the restored image, if there is one, by a snapshot with the initial voters.
///
/// A controller that is not an initial voter discards the image, because it receives the leader's log when it joins.
pub(crate) async fn convert_to_snapshot(config: &ControllerConfig) -> io::Result<()> {
    let dir = config.dir.as_path();
    let path = dir.join(FILE);
    let image = match fs::read_file(&path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        bytes => {
            Image::decode(&bytes?).map_err(|error| io::Error::other(format!("failed to decode {FILE}: {error}")))?
        }
    };
    if config.initial_voters.contains_key(&config.node_id) {
        let voters: BTreeMap<_, _> = config.initial_voters.keys().map(|id| (raft_id(*id), Member::default())).collect();
        let last = Some(LogId::new(Term::new(0), image.index.get().unsigned_abs()));
        let meta = SnapshotMeta { last_log_id: last, last_membership: Membership::new(last, voters.into()) };
        snapshot::save(dir, last, snapshot::encode(&meta, &Timelines::default(), &image)).await?;
    }
    fs::remove_file(&path).await?;
    fs::sync_dir(dir).await
}
