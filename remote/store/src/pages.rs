//! Paginated listings, and operations on all objects under a prefix.
//!
//! A listing takes one request per page of up to 1,000 keys, with no extra request after the last page.

use std::collections::BTreeSet;

use bytes::Bytes;
use sakia_remote::key::ObjectKey;
use sakia_remote::request::{CreateOnly, ListedObject, More, Put, StoreError};

use super::ObjectStore;

/// An asynchronous iterator over the pages of one listing.
pub struct Pages<'a> {
    store: &'a dyn ObjectStore,
    prefix: &'a str,
    after: Option<ObjectKey>,
    is_complete: bool,
}

impl<'a> Pages<'a> {
    /// Starts a listing of all keys that begin with `prefix`.
    pub fn new(store: &'a dyn ObjectStore, prefix: &'a str) -> Self {
        Self { store, prefix, after: None, is_complete: false }
    }

    /// Returns the next page, which is never empty, or `None` after the last page.
    ///
    /// # Errors
    /// [`StoreError`] if the request fails. Calling this method again retries the same page.
    pub async fn next(&mut self) -> Result<Option<Vec<ListedObject>>, StoreError> {
        if self.is_complete {
            return Ok(None);
        }
        let page = self.store.list(self.prefix, self.after.as_ref()).await?;
        self.is_complete = page.more == More::No || page.objects.is_empty();
        self.after = page.objects.last().map(|object| object.key.clone());
        Ok(Some(page.objects).filter(|objects| !objects.is_empty()))
    }

    /// Makes the next page start after `name`, which must not sort before the keys already returned.
    pub fn skip_to(&mut self, name: ObjectKey) {
        self.after = Some(name);
    }
}

/// Returns all objects under `prefix`, sorted by key.
///
/// # Errors
/// Returns the store's error if a page cannot be listed.
pub async fn list_all(store: &dyn ObjectStore, prefix: &str) -> Result<Vec<ListedObject>, StoreError> {
    let mut found = Vec::new();
    let mut pages = Pages::new(store, prefix);
    while let Some(page) = pages.next().await? {
        found.extend(page);
    }
    Ok(found)
}

/// Returns the names of the directories directly below `root`, which is empty or ends with a slash. This takes at most
/// one request per directory, and stops after `DIRS_MAX` of them.
///
/// # Errors
/// Returns the store's error if a page cannot be listed.
pub async fn list_dirs(store: &dyn ObjectStore, root: &str) -> Result<BTreeSet<String>, StoreError> {
    const DIRS_MAX: usize = 1000;
    let dir = |object: &ListedObject| Some(object.key.as_str().strip_prefix(root)?.split_once('/')?.0.to_owned());
    let mut dirs = BTreeSet::new();
    let mut pages = Pages::new(store, root);
    while dirs.len() < DIRS_MAX
        && let Some(page) = pages.next().await?
    {
        dirs.extend(page.iter().filter_map(dir));
        // Skip the rest of the last directory, which may have thousands of pages.
        if let Some((last, name)) = page.last().and_then(|last| Some((last, dir(last)?))) {
            pages.skip_to(ObjectKey::after_prefix(&format!("{root}{name}/")).max(last.key.clone()));
        }
    }
    Ok(dirs)
}

/// Returns the current time of the store's clock in milliseconds, by writing, listing and deleting a small object
/// called `name`.
///
/// Object ages computed from this time do not depend on the clocks of the brokers.
///
/// # Errors
/// [`StoreError`] if a request fails, or if another client deletes the object before it is listed.
pub async fn clock_ms(store: &dyn ObjectStore, name: ObjectKey) -> Result<i64, StoreError> {
    let parts = vec![Bytes::from_static(b"now")];
    store.put(Put { key: name.clone(), parts, create_only: CreateOnly::No }).await?;
    let listed = store.list(name.as_str(), None).await?;
    store.delete(vec![name]).await?;
    listed.objects.first().map(|object| object.modified_ms).ok_or(StoreError::NotFound)
}

/// Deletes all objects under `prefix` and returns their number.
///
/// # Errors
/// [`StoreError`] if a request fails. Some objects may already have been deleted.
pub async fn delete_all(store: &dyn ObjectStore, prefix: &str) -> Result<usize, StoreError> {
    let mut deleted = 0;
    let mut pages = Pages::new(store, prefix);
    while let Some(page) = pages.next().await? {
        deleted += page.len();
        store.delete(page.into_iter().map(|object| object.key).collect()).await?;
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_io::sleep;

    use super::*;
    use crate::SimulatedBucket;
    use sakia_remote::cost::Verb;

    #[test]
    fn full_listing_takes_one_request_per_page() {
        let bucket = SimulatedBucket::new(1);
        let world = World::new(1);
        let machine = world.machine("one");
        let work = async move {
            for number in 0..2000 {
                bucket.overwrite(&ObjectKey::new(&format!("a/{number:05}")), Bytes::from_static(b"ab"));
            }
            bucket.overwrite(&ObjectKey::new("b/0"), Bytes::new());
            let store = bucket.client("one");
            let lists = || store.metrics().counts().attempts(Verb::List);
            let found = list_all(&store, "a/").await.expect("listed");
            let bytes: u64 = found.iter().map(|object| object.length).sum();
            assert_eq!((found.len(), bytes, lists()), (2000, 4000, 2));
            let before = lists();
            assert_eq!(delete_all(&store, "a/").await, Ok(2000));
            assert_eq!(lists(), before + 2);
            assert_eq!(list_all(&store, "").await.expect("listed").len(), 1, "keys outside the prefix must remain");
            let mut none = Pages::new(&store, "a/");
            assert_eq!((none.next().await, none.next().await), (Ok(None), Ok(None)));
        };
        world.block_on(&machine, Duration::from_secs(600), work).expect("the test completes");
    }

    #[test]
    fn reads_store_clock_without_leaving_an_object() {
        let bucket = SimulatedBucket::new(1);
        let world = World::new(1);
        let machine = world.machine("one");
        machine.clock().jump_ms(3_600_000);
        let work = async move {
            let store = bucket.client("one");
            let clock = async || clock_ms(&store, ObjectKey::new("a/now")).await.expect("the store is available");
            let before = clock().await;
            bucket.overwrite(&ObjectKey::new("a/0"), Bytes::new());
            sleep(Duration::from_secs(60)).await;
            assert!((60_000..60_100).contains(&(clock().await - before)));
            let written = store.list("a/", None).await.expect("listed").objects;
            assert!(written.len() == 1 && (0..100).contains(&(written[0].modified_ms - before)), "{written:?}");
        };
        world.block_on(&machine, Duration::from_secs(600), work).expect("the test completes");
    }
}
