//! Applies and reverts changes, and keeps the original values in a state file.
//!
//! The state file is on disk before a setting changes, and an entry is removed only after its value has been restored.
//! `--revert` therefore works after a failure or a crash at any point. An entry is never overwritten, so it keeps the
//! value from before the first `--apply`. A reboot resets the settings and can renumber drives and IRQs, so the state
//! of an earlier boot is discarded.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::finding::Change;
use super::irq;
use super::root::Root;
use crate::error::CliError;

pub(super) const STATE_FILE: &str = "/var/lib/sakia-tune/state.json";
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

#[derive(Serialize, Deserialize)]
struct State {
    boot_id: String,
    /// The settings in the order in which they were first changed.
    originals: Vec<Original>,
}

#[derive(Serialize, Deserialize)]
struct Original {
    path: PathBuf,
    value: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case", tag = "result", content = "reason")]
pub(super) enum WriteResult {
    Changed,
    /// The setting cannot be changed, and there is nothing for the operator to do about it.
    Skipped(&'static str),
    Failed(String),
}

#[derive(Debug, Serialize)]
pub(super) struct Attempt {
    #[serde(flatten)]
    pub(super) change: Change,
    #[serde(flatten)]
    pub(super) result: WriteResult,
}

/// What `--apply` or `--revert` has done.
#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    pub(super) writes: Vec<Attempt>,
    /// Whether the state file was from an earlier boot.
    pub(super) discarded_stale_state: bool,
}

impl Outcome {
    pub(super) fn failures(&self) -> usize {
        self.writes.iter().filter(|attempt| matches!(attempt.result, WriteResult::Failed(_))).count()
    }
}

/// Exclusive access to the state file.
pub(super) struct StateFile<'a> {
    root: &'a Root,
    path: PathBuf,
    state: State,
    was_stale: bool,
    _lock: File,
}

impl<'a> StateFile<'a> {
    /// Locks and reads the state file. Only root may do so.
    pub(super) fn open(root: &'a Root) -> Result<Self, CliError> {
        require_root(root)?;
        let boot_id = root.read(BOOT_ID_FILE);
        let boot_id = boot_id.map_err(|error| CliError::invalid(format!("cannot read {BOOT_ID_FILE}: {error}")))?;
        let unusable = |error: io::Error| CliError::invalid(format!("cannot use {STATE_FILE}: {error}"));
        let path = root.locate(STATE_FILE).map_err(unusable)?;
        fs::create_dir_all(path.parent().unwrap_or(&path)).map_err(unusable)?;
        let lock = File::create(path.with_extension("lock")).map_err(unusable)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                CliError::invalid("another `sakia tune` is changing this host; try again later")
            }
            TryLockError::Error(error) => unusable(error),
        })?;
        let saved: Option<State> = match fs::read(&path) {
            Ok(bytes) => Some(serde_json::from_slice(&bytes).map_err(|error| {
                CliError::invalid(format!(
                    "{STATE_FILE} is corrupt ({error}); delete it, and reboot to reset the settings"
                ))
            })?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(unusable(error)),
        };
        let was_stale = saved.as_ref().is_some_and(|state| state.boot_id != boot_id);
        let state = saved.filter(|state| state.boot_id == boot_id).unwrap_or(State { boot_id, originals: Vec::new() });
        Ok(Self { root, path, state, was_stale, _lock: lock })
    }

    /// Saves the original values and then makes the changes. A change that fails does not stop the others.
    pub(super) fn apply(mut self, changes: Vec<Change>) -> Result<Outcome, CliError> {
        for change in &changes {
            if self.state.originals.iter().all(|original| original.path != change.path) {
                self.state.originals.push(Original { path: change.path.clone(), value: change.from.clone() });
            }
        }
        self.save()
            .map_err(|error| CliError::failed(format!("cannot write {STATE_FILE}: {error}; nothing was changed")))?;
        let writes = changes.into_iter().map(|change| write(self.root, change)).collect();
        Ok(Outcome { writes, discarded_stale_state: self.was_stale })
    }

    /// Restores the original values in reverse order. Those that cannot be restored stay in the state file.
    pub(super) fn revert(mut self) -> Result<Outcome, CliError> {
        let mut writes = Vec::new();
        let mut remaining = Vec::new();
        while let Some(original) = self.state.originals.pop() {
            let change = |from| Change { path: original.path.clone(), from, to: original.value.clone() };
            let attempt = match self.root.read_setting(&original.path) {
                Ok(current) if current == original.value => continue,
                Ok(current) => write(self.root, change(current)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    Attempt { change: change("unknown".to_owned()), result: WriteResult::Skipped("the device is gone") }
                }
                Err(_) => write(self.root, change("unknown".to_owned())),
            };
            if matches!(attempt.result, WriteResult::Failed(_)) {
                remaining.insert(0, original);
            }
            writes.push(attempt);
        }
        self.state.originals = remaining;
        self.save()
            .map_err(|error| CliError::failed(format!("cannot write {STATE_FILE}: {error}; run --revert again")))?;
        Ok(Outcome { writes, discarded_stale_state: self.was_stale })
    }

    /// Replaces the state file atomically and durably, or removes it if there is nothing to revert.
    fn save(&self) -> io::Result<()> {
        if !self.state.originals.is_empty() {
            let temporary = self.path.with_extension("tmp");
            let mut file = File::create(&temporary)?;
            file.write_all(&serde_json::to_vec_pretty(&self.state)?)?;
            file.sync_all()?;
            fs::rename(temporary, &self.path)?;
        } else if self.path.exists() {
            fs::remove_file(&self.path)?;
        }
        // The directory may be new, so its parent is synced too.
        self.path.ancestors().skip(1).take(2).try_for_each(|dir| File::open(dir)?.sync_all())
    }
}

fn require_root(root: &Root) -> Result<(), CliError> {
    let status = root.read("/proc/self/status").unwrap_or_default();
    match crate::host::field(&status, "Uid:", 1) {
        Some("0") | None => Ok(()),
        Some(_) => Err(CliError::invalid("only root can change kernel settings; run the command with sudo")),
    }
}

fn write(root: &Root, change: Change) -> Attempt {
    let result = match root.write_setting(&change.path, &change.to) {
        Ok(()) => WriteResult::Changed,
        Err(error) if irq::is_managed_error(&change.path, &error) => {
            WriteResult::Skipped("the kernel manages this IRQ")
        }
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            WriteResult::Failed(format!("{error}; in a container, run the command on the host instead"))
        }
        Err(error) => WriteResult::Failed(error.to_string()),
    };
    Attempt { change, result }
}
