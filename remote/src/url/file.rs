//! Parses URLs of the form `file:///mnt/volume/prefix`.
//!
//! The whole path is the bucket: a directory on a volume that every broker mounts at the same location. The directory
//! must already exist, because creating it would hide a volume that is not mounted.

use std::path::PathBuf;

use super::{UrlError, decode, invalid};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileUrl {
    /// The root directory, as an absolute path without `.` or `..` components.
    pub dir: PathBuf,
}

impl FileUrl {
    /// Parses the text after `file://`.
    pub(super) fn parse(rest: &str) -> Result<Self, UrlError> {
        if rest.contains('?') {
            return Err(invalid("file:// URLs take no parameters; encode '?' in a directory name as %3F".to_owned()));
        }
        let path = decode(rest)?;
        let Some(parts) = path.strip_prefix('/') else {
            return Err(invalid(format!("file://{rest} must have an absolute path, as in file:///mnt/volume/prefix")));
        };
        let mut dir = PathBuf::from("/");
        for part in parts.split('/').filter(|part| !part.is_empty()) {
            if matches!(part, "." | "..") || part.contains('\0') {
                return Err(invalid(format!("path {path:?} must not contain '.' or '..' components or zero bytes")));
            }
            dir.push(part);
        }
        if dir.parent().is_none() {
            return Err(invalid("file:/// has no directory; use the form file:///mnt/volume/prefix".to_owned()));
        }
        Ok(Self { dir })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::url::StorageUrl;

    #[test]
    fn the_whole_path_is_the_bucket() {
        let cases = [
            ("file:///mnt/volume/prefix", "/mnt/volume/prefix"),
            ("file:///mnt//volume/", "/mnt/volume"),
            ("file:///mnt/a%20%3F%25b", "/mnt/a ?%b"),
        ];
        for (text, dir) in cases {
            let url = StorageUrl::parse(text).expect(text);
            assert_eq!(url, StorageUrl::File(FileUrl { dir: PathBuf::from(dir) }));
            assert_eq!(url.prefix(), "");
        }
    }

    #[test]
    fn errors_describe_the_problem() {
        let cases = [
            ("file://mnt/volume", "absolute path"),
            ("file://", "absolute path"),
            ("file:///", "has no directory"),
            ("file:///mnt/../etc", "must not contain"),
            ("file:///mnt/%2e%2e/etc", "must not contain"),
            ("file:///mnt/volume?region=x", "no parameters"),
        ];
        for (text, part) in cases {
            let error = StorageUrl::parse(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
