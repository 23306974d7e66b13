//! The temporary directories and the temporary bucket prefix of a sweep.

use std::fs;
use std::io::{self, PipeWriter};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use sakia_remote::key::normalize_prefix;
use sakia_remote::url::StorageUrl;
use sakia_store::ThreadedStore;
use sakia_store::pages::delete_all;

use crate::direct;
use crate::error::BenchError;
use crate::executor::block_on_shard;

fn unique_name() -> String {
    format!("sakia-sweep-{:016x}", fastrand::u64(..))
}

/// Returns the free space of the fullest of `dirs`, which must exist.
pub(super) fn least_free_bytes(dirs: &[PathBuf]) -> Result<u64, BenchError> {
    let mut least = u64::MAX;
    for dir in dirs {
        let unusable = |error| BenchError::invalid(format!("cannot use {} in --log-dirs: {error}", dir.display()));
        fs::read_dir(dir).map_err(unusable)?;
        let path = dir.clone();
        let space = block_on_shard(move || async move { sakia_io::fs::disk_space(&path).await })?;
        least = least.min(space.map_err(unusable)?.usable_bytes);
    }
    Ok(least)
}

/// A new subdirectory in each log directory. They are deleted when this is dropped.
///
/// In case this process is killed, a shell waits for the end of a pipe and then deletes them. The pipe ends only when
/// this process and all that got a [`Self::keep_alive`] have exited, so that none of them can create files afterwards.
pub(super) struct ScratchDirs {
    paths: Vec<PathBuf>,
    /// `None` on a host without a shell.
    cleaner: Option<(Child, PipeWriter)>,
}

impl ScratchDirs {
    pub(super) fn create(parents: &[PathBuf]) -> Result<Self, BenchError> {
        let mut dirs = Self { paths: Vec::new(), cleaner: None };
        for parent in parents {
            let path = parent.join(unique_name());
            fs::create_dir(&path)
                .map_err(|error| BenchError::with_context(format!("failed to create {}", path.display()), error))?;
            dirs.paths.push(path);
        }
        dirs.cleaner = start_cleaner(&dirs.paths).ok();
        Ok(dirs)
    }

    pub(super) fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// Returns the path of a file or directory on the first drive.
    pub(super) fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.paths[0].join(name)
    }

    /// Returns the standard output for a process that uses the directories.
    pub(super) fn keep_alive(&self) -> io::Result<Stdio> {
        self.cleaner.as_ref().map_or(Ok(Stdio::null()), |(_, pipe)| pipe.try_clone().map(Stdio::from))
    }
}

fn start_cleaner(paths: &[PathBuf]) -> io::Result<(Child, PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new("sh");
    command.args(["-c", r#"while read -r line; do :; done; rm -rf -- "$@""#, "sh"]).args(paths);
    // In its own process group, the shell does not receive the terminal's Ctrl-C.
    command.stdin(reader).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    Ok((command.spawn()?, writer))
}

impl Drop for ScratchDirs {
    fn drop(&mut self) {
        for path in &self.paths {
            if let Err(error) = fs::remove_dir_all(path) {
                eprintln!("failed to delete {}: {error}", path.display());
            }
        }
        if let Some((cleaner, _)) = &mut self.cleaner {
            // These fail only if the shell has already exited.
            let _ = cleaner.kill();
            let _ = cleaner.wait();
        }
    }
}

/// A new prefix in the user's bucket.
pub(super) struct ScratchPrefix {
    pub(super) url: String,
    prefix: String,
    store: ThreadedStore,
}

impl ScratchPrefix {
    /// Chooses a prefix below `url`, and checks that the bucket is reachable.
    pub(super) fn open(url: &str) -> Result<Self, BenchError> {
        let invalid = |reason: &str| BenchError::invalid(format!("cannot use --bucket: {reason}"));
        if let StorageUrl::File(_) = StorageUrl::parse(url).map_err(|error| invalid(error.reason()))? {
            return Err(invalid("expected `bundled`, or a URL that starts with s3://, gs:// or az://"));
        }
        let name = unique_name();
        let url = below(url, &name);
        let opened = direct::open(&url)?.swap_remove(0);
        assert!(opened.prefix.contains(&name), "the prefix that is emptied must be the new one");
        let scratch = Self { url, prefix: normalize_prefix(&opened.prefix), store: opened.store };
        scratch.delete_objects().map_err(|error| invalid(&error.to_string()))?;
        Ok(scratch)
    }

    /// Returns a URL that no other trial uses.
    pub(super) fn trial_url(&self) -> String {
        below(&self.url, &format!("{:08x}", fastrand::u32(..)))
    }

    pub(super) fn delete_objects(&self) -> Result<(), BenchError> {
        let store = self.store.clone();
        let prefix = self.prefix.clone();
        let deleted = block_on_shard(move || async move { delete_all(&store, &prefix).await })?;
        deleted.map(drop).map_err(|error| BenchError::new(error.to_string()))
    }
}

/// Appends a component to the path of a storage URL.
fn below(url: &str, name: &str) -> String {
    let (location, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    format!("{}/{name}{query}", location.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_inserted_before_the_query() {
        assert_eq!(below("s3://b", "x"), "s3://b/x");
        assert_eq!(below("s3://b/p/?endpoint=http://h:1/", "x"), "s3://b/p/x?endpoint=http://h:1/");
    }

    #[test]
    fn directories_are_deleted_when_the_last_user_of_the_pipe_is_gone() {
        let parent = ScratchDirs::create(&[std::env::temp_dir()]).unwrap();
        fs::write(parent.join("other"), "").unwrap();
        let dir = parent.join("a b");
        fs::create_dir(&dir).unwrap();
        let (mut cleaner, pipe) = start_cleaner(std::slice::from_ref(&dir)).unwrap();
        drop(pipe);
        cleaner.wait().unwrap();
        assert!(!dir.exists() && parent.join("other").exists());

        let path = parent.paths()[0].clone();
        drop(parent);
        assert!(!path.exists());
    }
}
