//! Walks a directory tree and returns object keys in sorted order.
//!
//! A directory can only be read in full and in arbitrary order, but a page needs just 1,000 keys. One walk therefore
//! reads and sorts the keys once, and later pages continue from its result.
//!
//! Keys are returned in byte order, as in S3. A key that exists throughout a listing appears on one of its pages.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sakia_remote::limits::WALK_KEYS_MAX;

use super::volume::{CLAIM_PREFIX, TEMP_PREFIX};
use crate::path::{KeyComponent, decode_component};

/// The keys that a walk has found and that have not been returned yet.
pub(super) struct Walk {
    names: VecDeque<String>,
    /// Whether more keys exist beyond the buffered ones.
    is_truncated: bool,
}

impl Walk {
    pub(super) fn next(&mut self) -> Option<String> {
        self.names.pop_front()
    }

    /// Returns whether buffered keys remain for another page.
    pub(super) fn has_buffered(&self) -> bool {
        !self.names.is_empty()
    }

    /// Returns whether the listing is complete.
    pub(super) fn is_complete(&self) -> bool {
        self.names.is_empty() && !self.is_truncated
    }
}

/// Collects the keys that start with `prefix` and sort after `after`. Calls `on_leftover` for each temporary file and
/// claim.
pub(super) fn walk(dir: &Path, prefix: &str, after: Option<&str>, on_leftover: impl Fn(&Path)) -> io::Result<Walk> {
    let mut found = Walker { prefix, after, names: VecDeque::new(), is_truncated: false, on_leftover: &on_leftover };
    found.read(dir, "")?;
    Ok(Walk { names: found.names, is_truncated: found.is_truncated })
}

struct Walker<'a> {
    prefix: &'a str,
    after: Option<&'a str>,
    names: VecDeque<String>,
    is_truncated: bool,
    on_leftover: &'a dyn Fn(&Path),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Child {
    Object,
    Dir(PathBuf),
}

impl Walker<'_> {
    /// Recursively reads a directory whose keys start with `above`.
    fn read(&mut self, dir: &Path, above: &str) -> io::Result<()> {
        let mut children = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some(name) = name.to_str() else { continue };
            // Network file systems need an extra call for the file type, and a temporary file may have been renamed by
            // then.
            let Some(kind) = ignore_not_found(entry.file_type())? else { continue };
            let (name, child) = match decode_component(name) {
                // A directory sorts with a trailing slash, like all keys inside it.
                Some(KeyComponent::Dir(part)) if kind.is_dir() => (format!("{above}{part}/"), Child::Dir(entry.path())),
                Some(KeyComponent::Object(part)) if kind.is_file() => (format!("{above}{part}"), Child::Object),
                _ => {
                    if name.starts_with(TEMP_PREFIX) || name.starts_with(CLAIM_PREFIX) {
                        (self.on_leftover)(&entry.path());
                    }
                    // Any other file does not belong to the store.
                    continue;
                }
            };
            if self.may_match(&name, &child) {
                children.push((name, child));
            }
        }
        children.sort_unstable();
        for (name, child) in children {
            if self.names.len() >= WALK_KEYS_MAX {
                self.is_truncated = true;
                return Ok(());
            }
            match child {
                Child::Object => self.names.push_back(name),
                Child::Dir(inner) => {
                    // An empty directory may have been removed concurrently.
                    ignore_not_found(self.read(&inner, &name))?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the object, or any key in the directory, can match the listing.
    fn may_match(&self, name: &str, child: &Child) -> bool {
        let is_above = |target: &str| *child != Child::Object && target.starts_with(name);
        let fits = name.starts_with(self.prefix) || is_above(self.prefix);
        fits && self.after.is_none_or(|after| name > after || is_above(after))
    }
}

/// Maps `NotFound` to `None`, for an entry that may have been removed concurrently.
pub(super) fn ignore_not_found<T>(found: io::Result<T>) -> io::Result<Option<T>> {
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
        let gone = ignore_not_found::<()>(Err(io::ErrorKind::NotFound.into()));
        assert!(matches!(gone, Ok(None)), "{gone:?}");
        assert!(matches!(ignore_not_found(Ok(1)), Ok(Some(1))));
        assert!(
            ignore_not_found::<()>(Err(io::ErrorKind::PermissionDenied.into())).is_err(),
            "other errors could hide keys and must fail the walk"
        );
    }
}
