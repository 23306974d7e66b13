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
use sakia_io::{Task, TaskPriority, sleep, spawn};
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_remote::key::{KeySpace, normalize_prefix};
use sakia_remote::limits::{DIRECT_ATTEMPTS_MAX, DIRECT_BYTES_MAX, DIRECT_GETS_MAX};
use sakia_remote::request::{ListedObject, StoreError};
use sakia_remote::wal::assembler::{CommittedRange, LogAssembler};
use sakia_remote::wal::get::{SliceBytes, check_slice};
use sakia_remote::wal::object::read_head;
use sakia_remote::wal::object_ack::seal::SEAL_LENGTH;
use usize_cast::FromUsize;

use super::ObjectStore;
use super::pages::Pages;

const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// One unit of output of a direct read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DirectReadItem {
    /// Whole batches that are contiguous with the partition's previous output.
    Records(Bytes),
    /// A range of offsets that is not available from the bucket.
    Gap(Range<Offset>),
}

/// An in-flight download of one object.
type Download = Task<Result<Vec<SliceBytes>, StoreError>>;

/// A listed object and the bucket that contains it.
type BucketObject = (Rc<dyn ObjectStore>, ListedObject);

/// Reads `partitions` up to their high watermarks from all buckets of a cluster, and passes the output to `emit`.
///
/// `prefix` is the key prefix from the bucket URLs.
///
/// # Errors
/// [`StoreError`] if a bucket cannot be listed or an existing object cannot be read.
pub async fn read(
    stores: &[Rc<dyn ObjectStore>],
    prefix: &str,
    partitions: BTreeMap<TopicIdPartition, CommittedRange>,
    mut emit: impl FnMut(TopicIdPartition, DirectReadItem),
) -> Result<(), StoreError> {
    let mut objects = VecDeque::from(list(stores, prefix).await?);
    let requested: Rc<Vec<TopicIdPartition>> = Rc::new(partitions.keys().copied().collect());
    let mut assemblers: BTreeMap<TopicIdPartition, LogAssembler> =
        partitions.into_iter().map(|(key, committed)| (key, LogAssembler::new(committed))).collect();
    let mut reads: VecDeque<(u64, Download)> = VecDeque::new();
    while !assemblers.values().all(LogAssembler::is_complete) {
        let in_flight_bytes = |reads: &VecDeque<(u64, _)>| reads.iter().map(|(length, _)| length).sum::<u64>();
        while reads.len() < DIRECT_GETS_MAX && in_flight_bytes(&reads) < DIRECT_BYTES_MAX {
            let Some(object) = objects.pop_front() else { break };
            reads.push_back((object.1.length, spawn(TaskPriority::Foreground, slices(object, requested.clone()))));
        }
        let Some((_, read)) = reads.pop_front() else { break };
        for slice in read.await? {
            let key = slice.header.key;
            let assembler = assemblers.get_mut(&key).expect("only slices of requested partitions are returned");
            assembler.offer(slice);
            emit_batches(key, assembler, &mut emit);
        }
        enforce_buffer_limit(&mut assemblers, &mut emit);
    }
    for (key, assembler) in &mut assemblers {
        while let Some(gap) = assembler.skip_gap() {
            emit(*key, DirectReadItem::Gap(gap));
            emit_batches(*key, assembler, &mut emit);
        }
    }
    Ok(())
}

fn emit_batches(
    key: TopicIdPartition,
    assembler: &mut LogAssembler,
    emit: &mut impl FnMut(TopicIdPartition, DirectReadItem),
) {
    while let Some(records) = assembler.next_batches() {
        emit(key, DirectReadItem::Records(records));
    }
}

/// Enforces the buffer limit by skipping the next gap of the partition that has buffered the most bytes.
fn enforce_buffer_limit(
    assemblers: &mut BTreeMap<TopicIdPartition, LogAssembler>,
    emit: &mut impl FnMut(TopicIdPartition, DirectReadItem),
) {
    while u64::from_usize(assemblers.values().map(LogAssembler::buffered_bytes).sum()) > DIRECT_BYTES_MAX {
        let most = assemblers.iter_mut().max_by_key(|(_, assembler)| assembler.buffered_bytes());
        let (key, assembler) = most.expect("some partition has buffered slices");
        if let Some(gap) = assembler.skip_gap() {
            emit(*key, DirectReadItem::Gap(gap));
        }
        emit_batches(*key, assembler, emit);
    }
}

/// Lists the WAL objects under `prefix`, oldest first. All cluster incarnations are included, because topic IDs
/// identify the data unambiguously.
async fn list(stores: &[Rc<dyn ObjectStore>], prefix: &str) -> Result<Vec<BucketObject>, StoreError> {
    let root = normalize_prefix(prefix);
    let is_ours = |object: &ListedObject| {
        let incarnation = object.key.as_str().strip_prefix(&root).and_then(|rest| rest.split('/').next());
        let incarnation = incarnation.filter(|incarnation| !incarnation.is_empty());
        incarnation.is_some_and(|name| is_wal_object(&KeySpace::new(prefix, name), object))
    };
    let mut objects: Vec<BucketObject> = Vec::new();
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
fn is_wal_object(space: &KeySpace, object: &ListedObject) -> bool {
    let sequenced_number = || {
        let stream = space.parse_sequenced_stream(&object.key)?;
        space.parse_sequenced(stream, &object.key)
    };
    space.parse_wal_object(&object.key).is_some() || (object.length != SEAL_LENGTH && sequenced_number().is_some())
}

/// Downloads an object and returns its valid slices of the requested partitions. Deleted or corrupt data is omitted and
/// later reported as a gap.
async fn slices(
    (store, object): BucketObject,
    requested: Rc<Vec<TopicIdPartition>>,
) -> Result<Vec<SliceBytes>, StoreError> {
    let mut attempts = 0;
    let bytes = loop {
        match store.get(&object.key, 0..object.length).await {
            Ok(bytes) => break bytes,
            Err(StoreError::NotFound) => return Ok(Vec::new()),
            Err(error) if attempts + 1 >= DIRECT_ATTEMPTS_MAX => return Err(error),
            Err(_) => attempts += 1,
        }
        sleep(RETRY_BACKOFF).await;
    };
    // A fill object repeats records out of order.
    let Some(head) = read_head(&bytes).ok().filter(|head| !head.prelude().is_fill) else { return Ok(Vec::new()) };
    let slices = head.slices().enumerate().filter(|(_, header)| requested.binary_search(&header.key).is_ok());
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
        let world = World::new(1);
        let bucket = SimulatedBucket::new(1);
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
