//! Access to the host's files through a root directory.
//!
//! Callers use the paths of the host, such as `/sys/block`. Symbolic links are resolved as they would be after a
//! `chroot`, so neither a link nor `..` leads from a copied tree to the files of the machine that runs the command.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The number of symbolic links after which a path is taken to be a loop, as in Linux.
const LINKS_MAX: usize = 40;

/// The directory that contains the host's `sys`, `proc` and `var`.
pub(super) struct Root {
    dir: PathBuf,
}

impl Root {
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        let dir = fs::canonicalize(dir)?;
        if dir.is_dir() { Ok(Self { dir }) } else { Err(io::ErrorKind::NotADirectory.into()) }
    }

    /// Returns whether the root is that of the machine that runs the command.
    pub(super) fn is_this_machine(&self) -> bool {
        self.dir == Path::new("/")
    }

    /// Returns the host's path without symbolic links. The path does not have to exist.
    pub(super) fn resolve(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
        let mut resolved = PathBuf::new();
        let mut pending = reversed(path.as_ref());
        let mut links = 0;
        while let Some(name) = pending.pop() {
            if name == "/" {
                resolved.clear();
            } else if name == ".." {
                resolved.pop();
            } else if let Ok(target) = fs::read_link(self.dir.join(&resolved).join(&name)) {
                links += 1;
                if links > LINKS_MAX {
                    return Err(io::Error::other("too many levels of symbolic links"));
                }
                pending.extend(reversed(&target));
            } else if name != "." {
                resolved.push(name);
            }
        }
        Ok(Path::new("/").join(resolved))
    }

    /// Returns the path under which this process can open the host's `path`.
    pub(super) fn locate(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        Ok(self.dir.join(self.resolve(path)?.iter().skip(1).collect::<PathBuf>()))
    }

    pub(super) fn exists(&self, path: impl AsRef<Path>) -> bool {
        self.locate(path).is_ok_and(|path| path.exists())
    }

    /// Returns the contents of a file without surrounding white space.
    pub(super) fn read(&self, path: impl AsRef<Path>) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.locate(path)?)?).trim().to_owned())
    }

    /// Returns the value of a kernel setting in the form in which it is written. A file that lists choices has the
    /// selected one in brackets, as in `none [mq-deadline] kyber`.
    pub(super) fn read_setting(&self, path: impl AsRef<Path>) -> io::Result<String> {
        let text = self.read(path)?;
        let selected = text.split_once('[').and_then(|(_, rest)| rest.split_once(']'));
        Ok(selected.map_or(text.as_str(), |(choice, _)| choice).to_owned())
    }

    /// Returns the sorted names in a directory, or none if it cannot be read.
    pub(super) fn list(&self, dir: impl AsRef<Path>) -> Vec<String> {
        let entries = self.locate(dir).and_then(fs::read_dir).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    /// Returns whether the file has no write permission for any user.
    pub(super) fn is_read_only(&self, path: impl AsRef<Path>) -> bool {
        self.locate(path).and_then(fs::metadata).is_ok_and(|metadata| metadata.permissions().readonly())
    }

    /// Changes a kernel setting. The file must exist and be writable, which sysfs requires even of root.
    pub(super) fn write_setting(&self, path: &Path, value: &str) -> io::Result<()> {
        if self.is_read_only(path) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the file is read-only"));
        }
        // The kernel parses each write on its own, so the value and the newline must not be written separately.
        OpenOptions::new()
            .write(true)
            .truncate(true)
            .open(self.locate(path)?)?
            .write_all(format!("{value}\n").as_bytes())
    }
}
