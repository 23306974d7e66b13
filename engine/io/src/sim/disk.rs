//! A simulated file system that models what survives a process kill or a power loss.
//!
//! It keeps two directory trees: the live one that processes see, and the durable one. A namespace change (create,
//! rename or remove) stays in a journal until a directory that it touches is synced. A power loss keeps a prefix of the
//! journal, as an ordered journaling file system does. Syncing a file makes its data durable but not its directory
//! entry. Killing a process loses neither, because the page cache survives.
//!
//! Failures behave as on a real disk: a failed write may be partially applied, and a failed sync may lose the data that
//! it covered (R6).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crate::fs::{DirEntry, DiskSpace};
use crate::memory::BLOCK;
use crate::sim::random::Random;

pub(crate) mod image;

use image::{FileImage, SyncMark, os_error, torn_write_ranges};
use usize_cast::FromUsize;

const ROOT: Inode = Inode(0);
/// The size of a file system whose capacity has not been limited.
const TOTAL_BYTES: u64 = 1 << 40;
/// Unreachable inodes are garbage collected after this many removals.
const GC_AFTER_REMOVALS: usize = 64;

/// The inode number of a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Inode(pub(crate) u64);

type DirEntries = BTreeMap<String, Inode>;

/// What `open` does if the path does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfMissing {
    Create,
    Fail,
}

/// A namespace change that is not durable yet.
#[derive(Debug)]
struct JournalEntry {
    removes: Option<(Inode, String)>,
    sets: Option<(Inode, String, Inode)>,
}

/// The completed reads of open files on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskReadCounts {
    pub operations: usize,
    /// The requested bytes, in whole blocks.
    pub bytes: usize,
}

/// A disk fault that fails the next `times` operations on paths that contain `path_contains`.
#[derive(Clone, Debug)]
pub struct DiskFault {
    pub path_contains: String,
    pub times: u64,
    /// The `errno` that the operations fail with, for example `libc::EIO` for a broken disk.
    pub error: i32,
}

impl DiskFault {
    /// Fails every operation with `EIO`.
    pub fn all() -> DiskFault {
        DiskFault { path_contains: String::new(), times: u64::MAX, error: libc::EIO }
    }

    /// Fails the next operation with `EIO`.
    pub fn next() -> DiskFault {
        DiskFault { times: 1, ..DiskFault::all() }
    }

    pub fn on(self, path_contains: &str) -> DiskFault {
        DiskFault { path_contains: path_contains.to_owned(), ..self }
    }

    pub fn with(self, error: i32) -> DiskFault {
        DiskFault { error, ..self }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskHang {
    /// Like `fsfreeze`: reads and syncs complete, but changes do not. A buffered write blocks its whole shard.
    Frozen,
    /// Like a drive that stops responding: only buffered writes complete, because they go to the page cache.
    Unresponsive,
}

#[derive(Debug, Default)]
pub(crate) struct Disk {
    files: BTreeMap<Inode, FileImage>,
    paths: BTreeMap<Inode, String>,
    dirs: BTreeMap<Inode, DirEntries>,
    durable_dirs: BTreeMap<Inode, DirEntries>,
    journal: Vec<JournalEntry>,
    open: BTreeMap<Inode, u64>,
    locked: BTreeSet<Inode>,
    next_node: u64,
    removals: usize,
    /// The preallocated length of files.
    allocated: BTreeMap<Inode, u64>,
    /// The machine's wall clock at the current operation, which becomes the modification time of what it changes.
    pub(crate) now_ms: i64,
    /// The size of the file system. Writes that exceed it fail with `ENOSPC`.
    pub(crate) capacity_bytes: Option<u64>,
    pub(crate) write_fault: Option<DiskFault>,
    pub(crate) sync_fault: Option<DiskFault>,
    /// Unreadable blocks, by inode and byte position.
    pub(crate) bad_blocks: BTreeSet<(Inode, u64)>,
    /// Extra latency added to every operation.
    pub(crate) extra_latency: Duration,
    pub(crate) hang: Option<DiskHang>,
    pub(crate) reads: DiskReadCounts,
    /// The lock files that have a mount mark. It survives a process kill, but not a power loss.
    pub(crate) mount_marks: BTreeSet<Inode>,
}

impl Disk {
    pub(crate) fn new() -> Disk {
        Disk {
            paths: BTreeMap::from([(ROOT, "/".to_owned())]),
            dirs: BTreeMap::from([(ROOT, DirEntries::new())]),
            durable_dirs: BTreeMap::from([(ROOT, DirEntries::new())]),
            next_node: 1,
            ..Disk::default()
        }
    }

    // Operations on open files. Every `open` needs a matching `close`, and a crash closes everything.

    pub(crate) fn open(&mut self, path: &Path, if_missing: IfMissing) -> io::Result<Inode> {
        let node = match (self.find(path), if_missing) {
            (Err(error), IfMissing::Create) if error.raw_os_error() == Some(libc::ENOENT) => self.create(path)?,
            (found, _) => found?,
        };
        *self.open.entry(node).or_default() += 1;
        Ok(node)
    }

    pub(crate) fn close(&mut self, node: Inode) {
        let uses = self.open.get_mut(&node).expect("closed a file that is not open");
        *uses -= 1;
        if *uses == 0 {
            self.open.remove(&node);
        }
    }

    pub(crate) fn is_dir(&self, node: Inode) -> bool {
        self.dirs.contains_key(&node)
    }

    pub(crate) fn len(&self, node: Inode) -> u64 {
        self.files.get(&node).map_or(0, FileImage::len)
    }

    pub(crate) fn read(&self, node: Inode, position: u64, into: &mut [u8]) -> io::Result<usize> {
        Ok(self.file(node)?.read(position, into))
    }

    /// Writes `bytes` at `position`. If the write fails, a random subset of its blocks is still applied.
    pub(crate) fn write(&mut self, node: Inode, position: u64, bytes: &[u8], random: &mut Random) -> io::Result<()> {
        if let Err(error) = check_fault(&mut self.write_fault, self.paths.get(&node)) {
            self.write_torn(node, position, bytes, random);
            return Err(error);
        }
        self.write_whole(node, position, bytes)
    }

    /// Like [`Self::write`], through the page cache. If the write fails, a prefix of it is still applied.
    pub(crate) fn write_buffered(
        &mut self,
        node: Inode,
        position: u64,
        bytes: &[u8],
        random: &mut Random,
    ) -> io::Result<()> {
        if let Err(error) = check_fault(&mut self.write_fault, self.paths.get(&node)) {
            self.write_prefix(node, position, bytes, random);
            return Err(error);
        }
        self.write_whole(node, position, bytes)
    }

    fn write_whole(&mut self, node: Inode, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.check_space(node, position + u64::from_usize(bytes.len()))?;
        self.file_mut(node)?.write(position, bytes);
        Ok(())
    }

    /// Overwrites existing bytes, ignoring injected faults.
    pub(crate) fn overwrite(&mut self, node: Inode, position: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.file_mut(node)?;
        assert!(
            position + u64::from_usize(bytes.len()) <= file.len(),
            "cannot corrupt bytes beyond the end of the file"
        );
        file.write(position, bytes);
        Ok(())
    }

    /// Applies a random subset of a write's blocks, as if the process had died during the write.
    pub(crate) fn write_torn(&mut self, node: Inode, position: u64, bytes: &[u8], random: &mut Random) {
        let parts = torn_write_ranges(position, bytes.len(), random);
        if let Ok(file) = self.file_mut(node) {
            for part in parts {
                file.write(position + u64::from_usize(part.start), &bytes[part]);
            }
        }
    }

    /// Like [`Self::write_torn`] for a write to the page cache, which the kernel copies in order.
    pub(crate) fn write_prefix(&mut self, node: Inode, position: u64, bytes: &[u8], random: &mut Random) {
        let parts = torn_write_ranges(position, bytes.len(), random);
        let len = parts.iter().fold(0, |len, part| if part.start == len { part.end } else { len });
        if let (Ok(file), 1..) = (self.file_mut(node), len) {
            file.write(position, &bytes[..len]);
        }
    }

    /// Preallocates space for the first `len` bytes of a file.
    pub(crate) fn allocate(&mut self, node: Inode, len: u64) -> io::Result<()> {
        check_fault(&mut self.write_fault, self.paths.get(&node))?;
        self.check_space(node, len)?;
        self.allocated.insert(node, len.max(self.bytes_used_by(node)));
        Ok(())
    }

    /// Fails with `ENOSPC` if the file cannot grow to `len` bytes. As on Linux, a full disk does not affect `/proc`.
    fn check_space(&self, node: Inode, len: u64) -> io::Result<()> {
        if self.paths.get(&node).is_some_and(|path| path.starts_with("/proc/")) {
            return Ok(());
        }
        let growth = len.saturating_sub(self.bytes_used_by(node));
        match self.capacity_bytes {
            Some(capacity) if growth > 0 && self.used_bytes() + growth > capacity => Err(os_error(libc::ENOSPC)),
            _ => Ok(()),
        }
    }

    fn bytes_used_by(&self, node: Inode) -> u64 {
        self.len(node).max(self.allocated.get(&node).copied().unwrap_or(0))
    }

    /// Returns the space taken by the files that have a name or are open.
    pub(crate) fn used_bytes(&self) -> u64 {
        let named = self.dirs.values().flat_map(DirEntries::values);
        let files: BTreeSet<Inode> = named.chain(self.open.keys()).copied().collect();
        files.into_iter().map(|node| self.bytes_used_by(node)).sum()
    }

    pub(crate) fn set_len(&mut self, node: Inode, len: u64) -> io::Result<()> {
        check_fault(&mut self.write_fault, self.paths.get(&node))?;
        self.file_mut(node)?.set_len(len);
        Ok(())
    }

    /// Starts a sync. Returns `None` for a directory, whose sync covers all changes made until it completes.
    pub(crate) fn begin_sync(&mut self, node: Inode) -> Option<SyncMark> {
        self.files.get_mut(&node).map(FileImage::begin_sync)
    }

    pub(crate) fn end_sync(&mut self, node: Inode, mark: Option<SyncMark>) -> io::Result<()> {
        let result = check_fault(&mut self.sync_fault, self.paths.get(&node));
        match (self.files.get_mut(&node), mark) {
            (Some(file), Some(mark)) if result.is_ok() => file.end_sync(mark),
            (Some(file), Some(mark)) => file.fail_sync(mark),
            _ if result.is_ok() => self.sync_dir(node),
            _ => {}
        }
        result
    }

    /// Tries to lock an inode and returns whether it succeeded. A crash releases all locks.
    pub(crate) fn lock(&mut self, node: Inode) -> bool {
        self.locked.insert(node)
    }

    pub(crate) fn unlock(&mut self, node: Inode) {
        self.locked.remove(&node);
    }

    // Namespace operations.

    pub(crate) fn find(&self, path: &Path) -> io::Result<Inode> {
        let mut node = ROOT;
        for name in components(path)? {
            let names = self.dirs.get(&node).ok_or_else(|| os_error(libc::ENOTDIR))?;
            node = *names.get(name).ok_or_else(|| os_error(libc::ENOENT))?;
        }
        Ok(node)
    }

    pub(crate) fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        self.find(path)?;
        let total_bytes = self.capacity_bytes.unwrap_or(TOTAL_BYTES);
        Ok(DiskSpace { total_bytes, usable_bytes: total_bytes.saturating_sub(self.used_bytes()), reserved_bytes: 0 })
    }

    pub(crate) fn create_dir(&mut self, path: &Path) -> io::Result<()> {
        let (dir, name) = self.parent_and_name(path)?;
        if self.dirs[&dir].contains_key(&name) {
            return Err(os_error(libc::EEXIST));
        }
        let node = self.new_node(path);
        self.dirs.insert(node, DirEntries::new());
        self.durable_dirs.insert(node, DirEntries::new());
        self.change(JournalEntry { removes: None, sets: Some((dir, name, node)) });
        Ok(())
    }

    pub(crate) fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        let mut ancestors: Vec<&Path> = path.ancestors().filter(|ancestor| !ancestor.as_os_str().is_empty()).collect();
        ancestors.reverse();
        for ancestor in ancestors {
            match self.find(ancestor) {
                Ok(node) if self.dirs.contains_key(&node) => {}
                Ok(_) => return Err(os_error(libc::ENOTDIR)),
                Err(_) => self.create_dir(ancestor)?,
            }
        }
        Ok(())
    }

    /// Renames atomically, replacing an existing file at `to`.
    pub(crate) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let node = self.find(from)?;
        if to != from && to.starts_with(from) {
            return Err(os_error(libc::EINVAL));
        }
        if self.write_fault.as_ref().is_some_and(|fault| !from.to_string_lossy().contains(&fault.path_contains)) {
            check_fault(&mut self.write_fault, Some(&to.to_string_lossy().into_owned()))?;
        }
        let (from_dir, from_name) = self.parent_and_name(from)?;
        let (to_dir, to_name) = self.parent_and_name(to)?;
        if let Some(replaced) = self.dirs[&to_dir].get(&to_name).copied() {
            if replaced == node {
                return Ok(());
            }
            match (self.is_dir(node), self.dirs.get(&replaced)) {
                (true, None) => return Err(os_error(libc::ENOTDIR)),
                (false, Some(_)) => return Err(os_error(libc::EISDIR)),
                (true, Some(names)) if !names.is_empty() => return Err(os_error(libc::ENOTEMPTY)),
                _ => self.removals += 1,
            }
        }
        self.paths.insert(node, to.to_string_lossy().into_owned());
        self.change(JournalEntry { removes: Some((from_dir, from_name)), sets: Some((to_dir, to_name, node)) });
        Ok(())
    }

    pub(crate) fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        if self.dirs.contains_key(&self.find(path)?) {
            return Err(os_error(libc::EISDIR));
        }
        self.remove_name(path)
    }

    pub(crate) fn remove_dir_all(&mut self, path: &Path) -> io::Result<()> {
        self.removals_of(path)?.iter().try_for_each(|inside| self.remove_name(inside))
    }

    /// Removes a random prefix of a directory tree, as if the process had died during `remove_dir_all`.
    pub(crate) fn remove_dir_torn(&mut self, path: &Path, random: &mut Random) {
        if let Ok(removals) = self.removals_of(path) {
            let done = random.index(removals.len() + 1);
            removals[..done].iter().try_for_each(|inside| self.remove_name(inside)).expect("entries were just listed");
        }
    }

    /// Returns the directory and all its descendants, children before parents.
    fn removals_of(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let names = self.dirs.get(&self.find(path)?).ok_or_else(|| os_error(libc::ENOTDIR))?;
        let mut removals = Vec::new();
        for (name, node) in names {
            let inside = path.join(name);
            if self.is_dir(*node) {
                removals.append(&mut self.removals_of(&inside)?);
            } else {
                removals.push(inside);
            }
        }
        removals.push(path.to_owned());
        Ok(removals)
    }

    /// Counts the files of more than one block at or below `path`.
    pub(crate) fn count_large_files(&self, path: &Path) -> u32 {
        let is_large = |path: &Path| self.find(path).is_ok_and(|node| self.len(node) > u64::from_usize(BLOCK));
        let paths = self.removals_of(path).unwrap_or_else(|_| vec![path.to_owned()]);
        paths.iter().map(|path| u32::from(is_large(path))).sum()
    }

    /// Lists a directory, sorted by name.
    pub(crate) fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let names = self.dirs.get(&self.find(path)?).ok_or_else(|| os_error(libc::ENOTDIR))?;
        let entry = |(name, node): (&String, &Inode)| DirEntry {
            name: name.clone(),
            is_dir: self.dirs.contains_key(node),
            len: self.len(*node),
            modified_ms: self.files.get(node).map_or(0, |file| file.modified_ms),
        };
        Ok(names.iter().map(entry).collect())
    }

    // Crashes.

    /// Simulates a process kill, which closes files and releases locks but keeps all data and directory entries.
    pub(crate) fn kill(&mut self) {
        self.open.clear();
        self.locked.clear();
        self.collect_garbage();
    }

    /// Simulates a power loss. A random prefix of the journal survives, and each unsynced block reverts to one of its
    /// versions since the last sync.
    pub(crate) fn lose_power(&mut self, random: &mut Random) {
        let retained = random.index(self.journal.len() + 1);
        for change in std::mem::take(&mut self.journal).into_iter().take(retained) {
            apply(&mut self.durable_dirs, &change);
        }
        self.dirs = self.durable_dirs.clone();
        self.mount_marks.clear();
        for file in self.files.values_mut() {
            file.lose_power(random);
        }
        self.kill();
    }

    fn create(&mut self, path: &Path) -> io::Result<Inode> {
        let (dir, name) = self.parent_and_name(path)?;
        let node = self.new_node(path);
        self.files.entry(node).or_insert_with(FileImage::new).modified_ms = self.now_ms;
        self.change(JournalEntry { removes: None, sets: Some((dir, name, node)) });
        Ok(node)
    }

    fn new_node(&mut self, path: &Path) -> Inode {
        let node = Inode(self.next_node);
        self.next_node += 1;
        self.paths.insert(node, path.to_string_lossy().into_owned());
        node
    }

    fn remove_name(&mut self, path: &Path) -> io::Result<()> {
        let (dir, name) = self.parent_and_name(path)?;
        self.change(JournalEntry { removes: Some((dir, name)), sets: None });
        self.removals += 1;
        if self.removals >= GC_AFTER_REMOVALS {
            self.collect_garbage();
        }
        Ok(())
    }

    fn parent_and_name(&self, path: &Path) -> io::Result<(Inode, String)> {
        let name = components(path)?.pop().ok_or_else(|| os_error(libc::EINVAL))?.to_owned();
        let dir = self.find(path.parent().unwrap_or(Path::new("/")))?;
        if self.dirs.contains_key(&dir) { Ok((dir, name)) } else { Err(os_error(libc::ENOTDIR)) }
    }

    fn file(&self, node: Inode) -> io::Result<&FileImage> {
        self.files.get(&node).ok_or_else(|| os_error(libc::EISDIR))
    }

    /// Returns a file that is about to be modified.
    fn file_mut(&mut self, node: Inode) -> io::Result<&mut FileImage> {
        let file = self.files.get_mut(&node).ok_or_else(|| os_error(libc::EISDIR))?;
        file.modified_ms = self.now_ms;
        Ok(file)
    }

    fn change(&mut self, change: JournalEntry) {
        apply(&mut self.dirs, &change);
        self.journal.push(change);
    }

    fn sync_dir(&mut self, dir: Inode) {
        let touches = |change: &JournalEntry| {
            change.removes.as_ref().is_some_and(|(node, _)| *node == dir)
                || change.sets.as_ref().is_some_and(|(node, ..)| *node == dir)
        };
        for change in self.journal.extract_if(.., |change| touches(change)) {
            apply(&mut self.durable_dirs, &change);
        }
    }

    /// Frees inodes that are not reachable from either tree, the journal or an open file.
    fn collect_garbage(&mut self) {
        self.removals = 0;
        let mut reached: BTreeSet<Inode> = self.open.keys().copied().chain([ROOT]).collect();
        let mut unvisited: Vec<Inode> = reached.iter().copied().collect();
        unvisited.extend(self.journal.iter().filter_map(|change| change.sets.as_ref().map(|(.., node)| *node)));
        while let Some(node) = unvisited.pop() {
            reached.insert(node);
            for dirs in [&self.dirs, &self.durable_dirs] {
                let names = dirs.get(&node).into_iter().flatten();
                unvisited.extend(names.map(|(_, node)| *node).filter(|node| !reached.contains(node)));
            }
        }
        self.files.retain(|node, _| reached.contains(node));
        self.allocated.retain(|node, _| reached.contains(node));
        self.paths.retain(|node, _| reached.contains(node));
        self.dirs.retain(|node, _| reached.contains(node));
        self.durable_dirs.retain(|node, _| reached.contains(node));
    }
}

fn apply(dirs: &mut BTreeMap<Inode, DirEntries>, change: &JournalEntry) {
    if let Some((dir, name)) = &change.removes
        && let Some(names) = dirs.get_mut(dir)
    {
        names.remove(name);
    }
    if let Some((dir, name, node)) = &change.sets
        && let Some(names) = dirs.get_mut(dir)
    {
        names.insert(name.clone(), *node);
    }
}

/// Returns the injected error if `fault` applies to an operation on `path`, and counts that operation.
fn check_fault(fault: &mut Option<DiskFault>, path: Option<&String>) -> io::Result<()> {
    let Some(rule) = fault else { return Ok(()) };
    if rule.times == 0 || !path.is_some_and(|path| path.contains(&rule.path_contains)) {
        return Ok(());
    }
    rule.times -= 1;
    Err(os_error(rule.error))
}

fn components(path: &Path) -> io::Result<Vec<&str>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir => drop(names.pop()),
            Component::Normal(name) => names.push(name.to_str().ok_or_else(|| os_error(libc::EINVAL))?),
            Component::Prefix(_) => return Err(os_error(libc::EINVAL)),
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests;
