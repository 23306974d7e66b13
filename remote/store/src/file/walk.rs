//! Walks a directory tree and returns object keys in sorted order.
//!
//! A directory can only be read in full and in arbitrary order, but a page needs just 1,000 keys. One walk therefore
//! reads and sorts the keys once, and later pages continue from its result.
//!
//! Keys are returned in byte order, as in S3. A key that exists throughout a listing appears on one of its pages.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sakia_remote::limits::WALK_NAMES_MAX;

use super::volume::{CLAIM, NEW};
use crate::path::{Part, part_of};

/// The keys that a walk has found and that have not been returned yet.
pub(super) struct Walk {
    names: VecDeque<String>,
    /// Whether more keys exist beyond the buffered ones.
    is_cut: bool,
}

impl Walk {
    pub(super) fn next(&mut self) -> Option<String> {
        self.names.pop_front()
    }

    /// Returns whether buffered keys remain for another page.
    pub(super) fn holds_more(&self) -> bool {
        !self.names.is_empty()
    }

    /// Returns whether the listing is complete.
    pub(super) fn is_over(&self) -> bool {
        self.names.is_empty() && !self.is_cut
    }
}

/// Collects the keys that start with `prefix` and sort after `after`. Calls `on_leftover` for each temporary file and
/// claim.
pub(super) fn walk(folder: &Path, prefix: &str, after: Option<&str>, left: impl Fn(&Path)) -> io::Result<Walk> {
    let mut found = Found { prefix, after, names: VecDeque::new(), is_cut: false, left: &left };
    found.read(folder, "")?;
    Ok(Walk { names: found.names, is_cut: found.is_cut })
}

struct Found<'a> {
    prefix: &'a str,
    after: Option<&'a str>,
    names: VecDeque<String>,
    is_cut: bool,
    left: &'a dyn Fn(&Path),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Child {
    Object,
    Folder(PathBuf),
}

impl Found<'_> {
    /// Recursively reads a directory whose keys start with `above`.
    fn read(&mut self, folder: &Path, above: &str) -> io::Result<()> {
        let mut children = Vec::new();
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some(name) = name.to_str() else { continue };
            // Network file systems need an extra call for the file type, and a temporary file may have been renamed by
            // then.
            let Some(kind) = if_there(entry.file_type())? else { continue };
            let (name, child) = match part_of(name) {
                // A directory sorts with a trailing slash, like all keys inside it.
                Some(Part::Folder(part)) if kind.is_dir() => (format!("{above}{part}/"), Child::Folder(entry.path())),
                Some(Part::Object(part)) if kind.is_file() => (format!("{above}{part}"), Child::Object),
                _ => {
                    if name.starts_with(NEW) || name.starts_with(CLAIM) {
                        (self.left)(&entry.path());
                    }
                    // Any other file does not belong to the store.
                    continue;
                }
            };
            if self.may_hold(&name, &child) {
                children.push((name, child));
            }
        }
        children.sort_unstable();
        for (name, child) in children {
            if self.names.len() >= WALK_NAMES_MAX {
                self.is_cut = true;
                return Ok(());
            }
            match child {
                Child::Object => self.names.push_back(name),
                Child::Folder(inner) => {
                    // An empty directory may have been removed concurrently.
                    if_there(self.read(&inner, &name))?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the object, or any key in the directory, can match the listing.
    fn may_hold(&self, name: &str, child: &Child) -> bool {
        let is_above = |asked: &str| *child != Child::Object && asked.starts_with(name);
        let fits = name.starts_with(self.prefix) || is_above(self.prefix);
        fits && self.after.is_none_or(|after| name > after || is_above(after))
    }
}

/// Maps `NotFound` to `None`, so that an entry that was removed concurrently does not abort the walk.
fn if_there<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrently_removed_entry_does_not_abort_walk() {
        let gone = if_there::<()>(Err(io::ErrorKind::NotFound.into()));
        assert!(matches!(gone, Ok(None)), "{gone:?}");
        assert!(matches!(if_there(Ok(1)), Ok(Some(1))));
        assert!(
            if_there::<()>(Err(io::ErrorKind::PermissionDenied.into())).is_err(),
            "other errors could hide keys and must fail the walk"
        );
    }
}
