//! Reads committed records directly from the cluster's buckets, without fetching them from a broker.
//!
//! The reader lists all WAL objects, downloads them concurrently, and processes them in the order in which they were
//! written. A [`LogAssembler`] per partition selects and orders the committed batches.
//!
//! A read costs one GET per object and one LIST per 1,000 objects. Out-of-order data is buffered up to a limit, beyond
//! which the reader reports a gap that the caller must fetch from a broker.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, Task, sleep, spawn};
use sakia_protocol::ids::{Offset, PartitionKey};
use sakia_remote::key::{KeySpace, root_of};
use sakia_remote::limits::{DIRECT_ATTEMPTS_MAX, DIRECT_BYTES_MAX, DIRECT_GETS_MAX};
use sakia_remote::request::{ListedObject, StoreError};
use sakia_remote::wal::assembler::{Assembly, Committed};
use sakia_remote::wal::get::{SliceBytes, check_slice};
use sakia_remote::wal::object::read_head;
use sakia_remote::wal::seal::SEAL_LENGTH;

use super::ObjectStore;
use super::pages::Pages;

const RETRY: Duration = Duration::from_millis(100);

/// One unit of output of a direct read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Piece {
    /// Whole batches that are contiguous with the partition's previous output.
    Records(Bytes),
    /// A range of offsets that is not available from the bucket.
    Gap(Range<Offset>),
}

/// An in-flight download of one object.
type Read = Task<Result<Vec<SliceBytes>, StoreError>>;

/// A listed object and the bucket that contains it.
type Held = (Rc<dyn ObjectStore>, ListedObject);

/// Reads `partitions` up to their high watermarks from all buckets of a cluster, and passes the output to `emit`.
///
/// `prefix` is the key prefix from the bucket URLs.
///
/// # Errors
/// [`StoreError`] if a bucket cannot be listed or an existing object cannot be read.
pub async fn read(
    stores: &[Rc<dyn ObjectStore>],
    prefix: &str,
    partitions: BTreeMap<PartitionKey, Committed>,
    mut pass: impl FnMut(PartitionKey, Piece),
) -> Result<(), StoreError> {
    let mut objects = VecDeque::from(list(stores, prefix).await?);
    let wanted: Rc<Vec<PartitionKey>> = Rc::new(partitions.keys().copied().collect());
    let mut assemblies: BTreeMap<PartitionKey, Assembly> =
        partitions.into_iter().map(|(key, committed)| (key, Assembly::new(committed))).collect();
    let mut reads: VecDeque<(u64, Read)> = VecDeque::new();
    while !assemblies.values().all(Assembly::is_whole) {
        let under_way = |reads: &VecDeque<(u64, _)>| reads.iter().map(|(length, _)| length).sum::<u64>();
        while reads.len() < DIRECT_GETS_MAX && under_way(&reads) < DIRECT_BYTES_MAX {
            let Some(object) = objects.pop_front() else { break };
            reads.push_back((object.1.length, spawn(Class::Foreground, slices(object, wanted.clone()))));
        }
        let Some((_, read)) = reads.pop_front() else { break };
        for slice in read.await? {
            let key = slice.header.key;
            let assembly = assemblies.get_mut(&key).expect("only slices of requested partitions are returned");
            assembly.offer(slice);
            pass_on(key, assembly, &mut pass);
        }
        leave_gaps(&mut assemblies, &mut pass);
    }
    for (key, assembly) in &mut assemblies {
        while let Some(gap) = assembly.gap() {
            pass(*key, Piece::Gap(gap));
            pass_on(*key, assembly, &mut pass);
        }
    }
    Ok(())
}

fn pass_on(key: PartitionKey, assembly: &mut Assembly, pass: &mut impl FnMut(PartitionKey, Piece)) {
    while let Some(records) = assembly.take() {
        pass(key, Piece::Records(records));
    }
}

/// Enforces the buffer limit by skipping the next gap of the partition that has buffered the most bytes.
fn leave_gaps(assemblies: &mut BTreeMap<PartitionKey, Assembly>, pass: &mut impl FnMut(PartitionKey, Piece)) {
    let waiting = |assemblies: &BTreeMap<_, Assembly>| assemblies.values().map(Assembly::waiting_bytes).sum::<usize>();
    while u64::try_from(waiting(assemblies)).is_ok_and(|bytes| bytes > DIRECT_BYTES_MAX) {
        let most = assemblies.iter_mut().max_by_key(|(_, assembly)| assembly.waiting_bytes());
        let (key, assembly) = most.expect("some partition has buffered slices");
        if let Some(gap) = assembly.gap() {
            pass(*key, Piece::Gap(gap));
        }
        pass_on(*key, assembly, pass);
    }
}

/// Lists the WAL objects under `prefix`, oldest first. All cluster incarnations are included, because topic IDs
/// identify the data unambiguously.
async fn list(stores: &[Rc<dyn ObjectStore>], prefix: &str) -> Result<Vec<Held>, StoreError> {
    let root = root_of(prefix);
    let is_ours = |object: &ListedObject| {
        let incarnation = object.key.as_str().strip_prefix(&root).and_then(|rest| rest.split('/').next());
        let incarnation = incarnation.filter(|incarnation| !incarnation.is_empty());
        incarnation.is_some_and(|name| is_combined(&KeySpace::new(prefix, name), object))
    };
    let mut objects: Vec<Held> = Vec::new();
    for store in stores {
        let mut pages = Pages::new(&**store, &root);
        while let Some(page) = pages.next().await? {
            objects.extend(page.into_iter().filter(is_ours).map(|object| (store.clone(), object)));
        }
    }
    objects.sort_by(|(_, one), (_, other)| (one.modified_ms, &one.key).cmp(&(other.modified_ms, &other.key)));
    Ok(objects)
}

/// Returns whether `object` is a WAL object of a regular or sequenced stream, as opposed to a seal or a checkpoint.
fn is_combined(space: &KeySpace, object: &ListedObject) -> bool {
    let is_gapless = || {
        let stream = space.stream_of_gapless(&object.key)?;
        space.parse_gapless(stream, &object.key)
    };
    space.parse_wal_object(&object.key).is_some() || (object.length != SEAL_LENGTH && is_gapless().is_some())
}

/// Downloads an object and returns its valid slices of the requested partitions. Deleted or corrupt data is omitted and
/// later reported as a gap.
async fn slices((store, object): Held, wanted: Rc<Vec<PartitionKey>>) -> Result<Vec<SliceBytes>, StoreError> {
    let mut attempts = 0;
    let bytes = loop {
        match store.get(&object.key, 0..object.length).await {
            Ok(bytes) => break bytes,
            Err(StoreError::Missing) => return Ok(Vec::new()),
            Err(error) if attempts + 1 >= DIRECT_ATTEMPTS_MAX => return Err(error),
            Err(_) => attempts += 1,
        }
        sleep(RETRY).await;
    };
    let Ok(head) = read_head(&bytes) else { return Ok(Vec::new()) };
    let slices = head.slices().enumerate().filter(|(_, header)| wanted.binary_search(&header.key).is_ok());
    let checked = slices.filter_map(|(number, header)| {
        let range = usize::try_from(header.start).ok()?..usize::try_from(header.end).ok()?;
        let part = (range.end <= bytes.len()).then(|| bytes.slice(range))?;
        check_slice(number, header, part).ok()
    });
    Ok(checked.collect())
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;

    use super::*;
    use crate::SimulatedBucket;
    use sakia_remote::key::ObjectKey;

    #[test]
    fn empty_object_has_no_slices() {
        let (world, bucket) = (World::new(1), SimulatedBucket::new(1));
        let reading = async move {
            let key = ObjectKey::new("p/i/wal/1/7/00000000000000000000");
            bucket.overwrite(&key, Bytes::new());
            let store: Rc<dyn ObjectStore> = Rc::new(bucket.client("one"));
            let object = ListedObject { key, length: 0, modified_ms: 0 };
            assert_eq!(slices((store, object), Rc::default()).await.map(|slices| slices.len()), Ok(0));
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), reading).expect("the read completes");
    }
}
