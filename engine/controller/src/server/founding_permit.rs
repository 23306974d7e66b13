//! The file with which a package allows one founding (`controller.quorum.founding.permit.file`).
//!
//! A package starts its node with the same command every time, so only a file can tell the first start from a later one
//! on an empty volume. A missing file permits nothing.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_io::fs;
use tracing::{error, info, warn};

use crate::Controller;

/// Returns the path of the permit if it exists.
pub(super) async fn find(config: &BrokerConfig) -> Option<PathBuf> {
    let path = config.metadata_log_dir.join(config.quorum.founding_permit_file.as_ref()?);
    match fs::exists(&path).await {
        Ok(exists) => exists.then_some(path),
        Err(error) => {
            warn!(path = %path.display(), %error, "failed to look for the permit to found a cluster; ignoring it");
            None
        }
    }
}

/// Deletes the permit once this node belongs to a cluster, whether it has founded, joined or restored that. A start
/// that fails earlier can be repeated.
pub(super) async fn delete_when_used(controller: Controller, path: PathBuf) {
    while controller.image().cluster_id.is_empty() {
        controller.wait_for_entry_after(controller.commit_index(), Duration::from_secs(1)).await;
    }
    match delete_durably(&path).await {
        Ok(()) => info!(path = %path.display(), "this node belongs to a cluster; deleted the permit to found one"),
        Err(error) => error!(
            path = %path.display(), %error,
            "failed to delete the permit to found a cluster. Delete the file, or this node can found a second cluster \
             when it starts without its volume"
        ),
    }
}

async fn delete_durably(path: &Path) -> io::Result<()> {
    fs::remove_file(path).await?;
    fs::sync_dir(path.parent().expect("a file is in a directory")).await
}
