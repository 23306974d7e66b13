//! Provides sorted, resumable listings for S3 Express directory buckets.
//!
//! `ListObjectsV2` on a directory bucket returns keys in arbitrary order, accepts only whole directories as prefixes,
//! and cannot start after a key. This module therefore reads and sorts one directory at a time. A listing costs one
//! request per 1,000 entries of every directory that may contain a matching key.

use sakia_remote::key::ObjectKey;
use sakia_remote::limits::{LIST_KEYS_MAX, WALK_KEYS_MAX};
use sakia_remote::request::{ListedObject, Listing, More, StoreError};

use super::client::S3Client;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Child {
    Object(ListedObject),
    /// A subdirectory. Its name includes the trailing slash, so it sorts like the keys inside it.
    Dir(String),
}

impl Child {
    fn name(&self) -> &str {
        match self {
            Self::Object(object) => object.key.as_str(),
            Self::Dir(name) => name,
        }
    }
}

/// One page of a directory's children, and the continuation token if more follow.
pub(super) type ChildPage = (Vec<Child>, Option<String>);

/// A directory whose children have been read and sorted.
struct OpenDir {
    name: String,
    /// The unvisited children in reverse order, so that the next one is last.
    children: Vec<Child>,
    /// If set, the children were truncated at this key and the directory must be read again for the rest.
    truncated_at: Option<String>,
}

/// The state of a listing in progress.
pub(super) struct Walk {
    prefix: String,
    after: Option<String>,
    /// The stack of open directories, from the outermost to the current one.
    open: Vec<OpenDir>,
}

impl Walk {
    /// Starts a listing of the keys that begin with `prefix` and sort after `after`.
    pub(super) async fn begin(client: &S3Client, prefix: &str, after: Option<&ObjectKey>) -> Result<Self, StoreError> {
        let after = after.map(|after| after.as_str().to_owned());
        let mut walk = Self { prefix: prefix.to_owned(), after, open: Vec::new() };
        let outermost = prefix.rfind('/').map_or("", |slash| &prefix[..=slash]);
        walk.enter(client, outermost.to_owned()).await?;
        Ok(walk)
    }

    /// Returns the next page of keys in sorted order.
    pub(super) async fn page(&mut self, client: &S3Client) -> Result<Listing, StoreError> {
        let mut objects = Vec::new();
        while objects.len() < LIST_KEYS_MAX {
            let Some(dir) = self.open.last_mut() else { break };
            match dir.children.pop() {
                Some(Child::Object(object)) => objects.push(object),
                Some(Child::Dir(name)) => self.enter(client, name).await?,
                None => {
                    if let Some(OpenDir { name, truncated_at: Some(truncated_at), .. }) = self.open.pop() {
                        self.after = Some(truncated_at);
                        self.enter(client, name).await?;
                    }
                }
            }
        }
        let is_complete = self.open.iter().all(|dir| dir.children.is_empty() && dir.truncated_at.is_none());
        Ok(Listing { objects, more: if is_complete { More::No } else { More::Yes } })
    }

    async fn enter(&mut self, client: &S3Client, name: String) -> Result<(), StoreError> {
        let mut children = Vec::new();
        let mut truncated_at = None;
        let mut token = None;
        loop {
            let (part, next) = client.list_children(&name, token).await?;
            children.extend(part.into_iter().filter(|child| self.may_match(child)));
            if children.len() > 2 * WALK_KEYS_MAX || next.is_none() {
                truncated_at = keep_first(&mut children, WALK_KEYS_MAX).or(truncated_at);
            }
            if next.is_none() {
                break;
            }
            token = next;
        }
        children.reverse();
        self.open.push(OpenDir { name, children, truncated_at });
        Ok(())
    }

    /// Returns whether the child, or any key under it, can match the listing.
    fn may_match(&self, child: &Child) -> bool {
        let name = child.name();
        let is_above = |target: &str| matches!(child, Child::Dir(_)) && target.starts_with(name);
        let fits = name.starts_with(&self.prefix) || is_above(&self.prefix);
        fits && self.after.as_deref().is_none_or(|after| name > after || is_above(after))
    }
}

/// Sorts `children` and keeps the first `count`. If any were dropped, returns a key that sorts between the kept and the
/// dropped children.
fn keep_first(children: &mut Vec<Child>, count: usize) -> Option<String> {
    children.sort_unstable_by(|one, other| one.name().cmp(other.name()));
    if children.len() <= count {
        return None;
    }
    children.truncate(count);
    children.last().map(|last| match last {
        Child::Object(object) => object.key.as_str().to_owned(),
        Child::Dir(name) => format!("{name}{}", char::MAX),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: &str) -> Child {
        Child::Object(ListedObject { key: ObjectKey::new(name), length: 1, modified_ms: 0 })
    }

    fn dir(name: &str) -> Child {
        Child::Dir(name.to_owned())
    }

    #[test]
    fn visits_only_children_that_may_match() {
        let walk = |prefix: &str, after: Option<&str>| Walk {
            prefix: prefix.to_owned(),
            after: after.map(ToOwned::to_owned),
            open: Vec::new(),
        };
        let matching =
            |walk: Walk, children: &[Child]| children.iter().map(|child| walk.may_match(child)).collect::<Vec<_>>();
        let children = [object("p/a"), dir("p/a/"), dir("p/b/"), object("p/bc"), dir("p/c/")];
        assert_eq!(matching(walk("p/", None), &children), [true; 5]);
        assert_eq!(matching(walk("p/b", None), &children), [false, false, true, true, false]);
        assert_eq!(matching(walk("p/b/x", None), &children), [false, false, true, false, false]);
        assert_eq!(matching(walk("p/", Some("p/b/7")), &children), [false, false, true, true, true]);
        assert_eq!(matching(walk("p/", Some("p/b~")), &children), [false, false, false, false, true]);
    }

    #[test]
    fn truncated_directory_resumes_after_last_child_and_its_contents() {
        let mut children = vec![object("d"), dir("c/"), object("a"), dir("b/")];
        let truncated_at = keep_first(&mut children, 3).expect("one child is dropped");
        assert_eq!(children, [object("a"), dir("b/"), dir("c/")]);
        assert!("c/zzz" < truncated_at.as_str() && truncated_at.as_str() < "d");
        assert_eq!(keep_first(&mut children, 3), None);
    }
}
