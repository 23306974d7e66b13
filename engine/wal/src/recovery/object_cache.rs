//! Keeps the objects that a recovery has just downloaded from one bucket.
//!
//! A takeover needs the newest objects of a stream several times within seconds: to locate slices, to append them, to
//! backfill, and again for partitions that start late. Objects never change, so one download serves all of these.
//!
//! A full cache evicts nothing. Streams are read from newest to oldest, so the first objects are the ones that will
//! be needed again, and a long read would replace them with objects that are not.
//!
//! The caches of all buckets share their memory with the downloads of followers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{TaskPriority, sleep, spawn};
use sakia_remote::ObjectKey;
use sakia_replica::replica_fetcher::{DownloadBudget, DownloadPermit};

/// Objects are cached only while the pool is at most this full. The rest keeps replication going.
const POOL_PERCENT_MAX: usize = 75;

/// A larger cache would only hold objects that are not needed again.
const CAPACITY_BYTES_MAX: u64 = 128 << 20;

/// The memory of an entry apart from the object.
const ENTRY_BYTES: u64 = 256;

/// The cache is emptied this long after it has received its first object.
const RETENTION: Duration = Duration::from_secs(30);

pub(crate) struct ObjectCache {
    memory: DownloadBudget,
    objects: RefCell<BTreeMap<ObjectKey, (Bytes, DownloadPermit)>>,
}

impl ObjectCache {
    /// `used_bytes` counts how much of the broker's pool of `pool_bytes` is in use.
    pub fn new(used_bytes: Arc<AtomicU64>, pool_bytes: usize) -> Rc<Self> {
        let memory = DownloadBudget::new(used_bytes, pool_bytes * POOL_PERCENT_MAX / 100);
        Rc::new(Self { memory, objects: RefCell::default() })
    }

    pub fn get(&self, key: &ObjectKey) -> Option<Bytes> {
        self.objects.borrow().get(key).map(|(bytes, _)| bytes.clone())
    }

    /// Reserves the memory for an object of `length` bytes. Returns `None` if the cache is too full.
    pub fn reserve(&self, length: u64) -> Option<DownloadPermit> {
        self.memory.try_acquire(length.saturating_add(ENTRY_BYTES), CAPACITY_BYTES_MAX)
    }

    pub fn insert(self: &Rc<Self>, key: ObjectKey, bytes: Bytes, reservation: DownloadPermit) {
        let mut objects = self.objects.borrow_mut();
        if objects.is_empty() {
            let cache = self.clone();
            let expire = async move {
                sleep(RETENTION).await;
                cache.objects.take();
            };
            spawn(TaskPriority::Background, expire).detach();
        }
        objects.insert(key, (bytes, reservation));
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;

    use super::*;

    #[test]
    fn full_cache_keeps_its_first_objects_until_it_is_emptied() {
        let world = World::new(1);
        let test = async {
            let used_bytes = Arc::new(AtomicU64::new(0));
            let [cache, other] = [(); 2].map(|()| ObjectCache::new(used_bytes.clone(), 3000));
            let key = ObjectKey::new("first");
            let reservation = cache.reserve(1000).expect("the cache is empty");
            assert!(cache.reserve(1000).is_none(), "a download in flight counts");
            cache.insert(key.clone(), Bytes::from(vec![0; 1000]), reservation);
            assert!(cache.reserve(1000).is_none() && cache.get(&key).is_some());
            assert!(other.reserve(1000).is_none(), "the buckets share three quarters of the pool");
            sleep(2 * RETENTION).await;
            assert!(cache.reserve(1000).is_some() && cache.get(&key).is_none());
        };
        world.block_on(&world.machine("one"), 3 * RETENTION, test).expect("the test finishes in time");
    }
}
