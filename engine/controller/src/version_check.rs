//! Finds data of a later release in the directory of a metadata log, before a starting node changes anything.
//!
//! Corruption and I/O errors are left to the start itself, which may be able to recover from them.

use std::path::{Path, PathBuf};

use openraft::EntryPayload;
use sakia_metadata::feature::FORMAT_FEATURE;
use sakia_metadata::image::{FeatureRange, Image};
use sakia_protocol::binary::DecodeError;
use sakia_protocol::ids::{BrokerId, MetadataIndex};

use crate::apply::decide_proposal;
use crate::command::{Command, Proposal};
use crate::quorum::voter_directories;
use crate::raft_types::raft_id;
use crate::state_machine::metadata_index;
use crate::store::{self, OpenLogError, ReplayError};
use crate::{restored_image, snapshot};

/// Metadata that is intact, but that this release cannot read.
#[derive(Debug, thiserror::Error)]
pub enum UnsupportedMetadata {
    #[error("failed to decode {}: {source}", path.display())]
    File { path: PathBuf, source: DecodeError },
    #[error("failed to decode entry {index} of the metadata log: {source}")]
    Entry { index: MetadataIndex, source: DecodeError },
    #[error(transparent)]
    Log(OpenLogError),
    #[error("this release does not support {FORMAT_FEATURE}={level}, but only the levels up to {max}")]
    Level { level: i16, max: i16 },
}

/// Checks that a release that supports `levels` can read the metadata in `dir`, which need not exist. Writes nothing.
///
/// # Errors
/// The first file or entry that has an unknown version, kind or format level.
pub async fn check_versions(dir: &Path, node: BrokerId, levels: FeatureRange) -> Result<(), UnsupportedMetadata> {
    if let Some((path, source)) = voter_directories::find_unknown_version(dir).await {
        return Err(UnsupportedMetadata::File { path, source });
    }
    let mut image = Image::default();
    let path = dir.join(restored_image::FILE);
    if let Ok(bytes) = sakia_io::fs::read_file(&path).await {
        match Image::decode(&bytes) {
            Ok(restored) => image = restored,
            Err(source) if snapshot::is_corruption(source) => {}
            Err(source) => return Err(UnsupportedMetadata::File { path, source }),
        }
    }
    match snapshot::load(dir).await {
        Ok(Some(loaded)) => image = loaded.image,
        Err(error) => error.downcast::<UnsupportedMetadata>().map_or(Ok(()), Err)?,
        Ok(None) => {}
    }
    check_level(levels, image.format_level())?;

    let entries = match store::read_entries(dir, raft_id(node)).await {
        Ok(entries) => entries,
        Err(error @ OpenLogError::Replay { source: ReplayError::Unreadable { .. }, .. }) => {
            return Err(UnsupportedMetadata::Log(error));
        }
        Err(_) => return Ok(()),
    };
    let mut proposals = Vec::new();
    for entry in entries {
        let index = metadata_index(entry.log_id.index);
        if let EntryPayload::Normal(bytes) = entry.payload
            && index > image.index
        {
            match Proposal::decode(&bytes.0) {
                Ok(proposal) => proposals.push((index, proposal)),
                Err(source) => {
                    // The level is the better explanation of an unknown command.
                    check_finalized_levels(image, &proposals, levels)?;
                    return Err(UnsupportedMetadata::Entry { index, source });
                }
            }
        }
    }
    check_finalized_levels(image, &proposals, levels)
}

pub(crate) fn check_level(supported: FeatureRange, level: i16) -> Result<(), UnsupportedMetadata> {
    if supported.contains(level) { Ok(()) } else { Err(UnsupportedMetadata::Level { level, max: supported.max }) }
}

/// Replays the log if it proposes an unsupported level, because a rejected proposal must not prevent a rollback.
fn check_finalized_levels(
    mut image: Image,
    proposals: &[(MetadataIndex, Proposal)],
    supported: FeatureRange,
) -> Result<(), UnsupportedMetadata> {
    let is_unsupported = |(_, proposal): &(MetadataIndex, Proposal)| match &proposal.command {
        Command::UpdateFeatures(update) => update.levels.get(FORMAT_FEATURE).is_some_and(|it| !supported.contains(*it)),
        _ => false,
    };
    if proposals.iter().any(is_unsupported) {
        for (index, proposal) in proposals {
            for event in decide_proposal(&image, *index, proposal).iter().flat_map(|decision| &decision.events) {
                image.apply(*index, event);
            }
            check_level(supported, image.format_level())?;
        }
    }
    Ok(())
}
