//! Deletes large files without making anything wait for it.
//!
//! Freeing the blocks of a file can take seconds. Files are therefore first moved into a directory whose name ends in
//! `-delete` and is never used again, which is all that the caller waits for. A background task removes that directory,
//! so it cannot hit a later file of the same name. The next startup removes the directories that are left.
//!
//! Each pending deletion holds disk space, so the size of the disk bounds their number.

use std::io;
use std::path::{Path, PathBuf};

use sakia_io::{OneshotReceiver, TaskPriority, fs, oneshot, random_u64, spawn};

use crate::files::remove_if_exists;

pub(crate) const DELETE_SUFFIX: &str = "-delete";

/// A deletion that continues in the background, whether or not this handle is kept.
#[derive(Default)]
pub(crate) struct PendingDeletion(Option<OneshotReceiver<()>>);

impl PendingDeletion {
    /// Waits until the disk space has been freed, or the deletion has failed.
    pub(crate) async fn wait(self) {
        if let Some(ended) = self.0 {
            ended.await;
        }
    }
}

/// Removes a directory whose name ends in [`DELETE_SUFFIX`].
pub(crate) fn remove_in_background(dir: PathBuf) -> PendingDeletion {
    let (sender, ended) = oneshot();
    spawn(TaskPriority::Background, async move {
        if let Err(error) = fs::remove_dir_all(&dir).await {
            tracing::warn!(dir = %dir.display(), %error, "failed to delete a directory; the next start will delete it");
        }
        let _ = sender.send(());
    })
    .detach();
    PendingDeletion(Some(ended))
}

/// Takes files out of the partition directory `dir`, in order, and deletes them in the background. Missing files are
/// ignored. As with an unlink, the change is durable once the caller has synced `dir`.
pub(crate) async fn delete_files(dir: &Path, files: &[PathBuf]) -> io::Result<PendingDeletion> {
    if files.is_empty() {
        return Ok(PendingDeletion::default());
    }
    let deleted = dir.with_file_name(format!("segments.{:016x}{DELETE_SUFFIX}", random_u64()));
    let moved = match fs::create_dir_all(&deleted).await {
        Ok(()) => {
            let moved = move_files(files, &deleted).await;
            let deletion = remove_in_background(deleted);
            moved.map(|()| deletion)
        }
        Err(error) => Err(error),
    };
    if !moved.as_ref().is_err_and(fs::is_disk_full) {
        return moved;
    }
    // A directory entry needs space, which only the deletion can provide.
    for file in files {
        remove_if_exists(file).await?;
    }
    Ok(PendingDeletion::default())
}

async fn move_files(files: &[PathBuf], to: &Path) -> io::Result<()> {
    for file in files {
        match fs::rename(file, &to.join(file.file_name().expect("a file has a name"))).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
    }
    Ok(())
}
