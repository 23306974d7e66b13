//! Downloads located slices for many partitions at once, with one GET per object.
//!
//! Each request lists slices of one stream in offset order. The requests for a stream advance through it together, one
//! window of objects at a time, and each partition receives its slices of the window as one chunk. The request that is
//! furthest behind goes first, so the others wait until it can share their objects.
//!
//! Memory is bounded by three windows per stream: one is being read, one is in the partitions' mailboxes, and one is
//! being appended.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::{Sender, TaskPriority, spawn};
use sakia_remote::ObjectKey;
use sakia_remote::wal::scan::LocatedSlice;

use super::reader::{CONCURRENT_OBJECT_READS, read_slices, span};
use super::window::{OrderedTasks, WINDOW_BYTES, deliver};
use crate::combiner::bucket::Bucket;
use crate::combiner::context::CombinerContext;
use crate::messages::{ReadPurpose, SliceChunk, SliceReadError, SliceRequest};

/// The most objects in one window, which bounds the time between two chunks if the objects are small.
const WINDOW_OBJECTS: usize = 4 * CONCURRENT_OBJECT_READS;

/// Identifies the requests that share downloads. Groups do not wait for each other.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct DownloadGroup {
    bucket: u8,
    stream_prefix: String,
    purpose: ReadPurpose,
    /// Whether the requests need many GETs. A log that is far behind must not keep the others offline.
    is_long: bool,
}

/// A request, without the slices that have been assigned to a window.
struct Download {
    slices: VecDeque<LocatedSlice>,
    chunks: Sender<SliceChunk>,
}

/// The slices to read from one object, and for each of them the position of its download.
#[derive(Default)]
struct ObjectRead {
    slices: Vec<LocatedSlice>,
    downloads: Vec<usize>,
}

pub(crate) struct SliceDownloader {
    context: Rc<CombinerContext>,
    /// The requests that have not started, for each group that has a task. A reader has one request at a time.
    waiting: RefCell<BTreeMap<DownloadGroup, Vec<Download>>>,
}

impl SliceDownloader {
    pub fn new(context: Rc<CombinerContext>) -> Rc<Self> {
        Rc::new(Self { context, waiting: RefCell::default() })
    }

    pub fn enqueue(self: &Rc<Self>, SliceRequest { slices, purpose, chunks }: SliceRequest) {
        let object = &slices.first().expect("a request has slices").object;
        let bucket = match self.context.bucket(object.bucket) {
            Ok(bucket) => bucket.clone(),
            Err(error) => return drop(chunks.try_send(vec![Err(SliceReadError::Unavailable(error))])),
        };
        let is_long = slices.len() > WINDOW_OBJECTS && bucket.recovery_cache.get(&object.key).is_none();
        let stream_prefix = object.key.stream_prefix().to_owned();
        let group = DownloadGroup { bucket: object.bucket, stream_prefix, purpose, is_long };
        let mut waiting = self.waiting.borrow_mut();
        if !waiting.contains_key(&group) {
            spawn(TaskPriority::Foreground, self.clone().run(bucket, group.clone())).detach();
        }
        waiting.entry(group).or_default().push(Download { slices: slices.into(), chunks });
    }

    async fn run(self: Rc<Self>, bucket: Rc<Bucket>, group: DownloadGroup) {
        let mut downloads = Vec::new();
        loop {
            // Consumers never stop sending requests, so those that are behind would starve the others.
            if group.purpose == ReadPurpose::Recovery || downloads.is_empty() {
                downloads.append(self.waiting.borrow_mut().get_mut(&group).expect("only this task removes the queue"));
            }
            if downloads.is_empty() {
                self.waiting.borrow_mut().remove(&group);
                return;
            }
            downloads = download_window(&bucket, downloads).await;
        }
    }
}

/// Reads and delivers the next window. Returns the downloads that continue.
async fn download_window(bucket: &Rc<Bucket>, mut downloads: Vec<Download>) -> Vec<Download> {
    let mut chunks: Vec<SliceChunk> = downloads.iter().map(|_| Vec::new()).collect();
    let requested: Vec<usize> = downloads.iter().map(|download| download.slices.len()).collect();
    let reads = plan_window(&mut downloads).into_iter().map(|ObjectRead { slices, downloads }| {
        let bucket = bucket.clone();
        async move { (downloads, read_slices(&bucket, &slices, None).await) }
    });
    let mut reads = OrderedTasks::new(TaskPriority::Foreground, CONCURRENT_OBJECT_READS, reads);
    while let Some((positions, results)) = reads.next().await {
        let outage = results.iter().find_map(|result| result.as_ref().err().filter(|error| !error.is_lost())).cloned();
        for (position, result) in positions.into_iter().zip(results) {
            push_unless_failed(&mut chunks[position], result);
        }
        if let Some(error) = outage {
            for (chunk, _) in chunks.iter_mut().zip(&requested).filter(|(chunk, requested)| chunk.len() < **requested) {
                push_unless_failed(chunk, Err(error.clone()));
            }
        }
        if chunks.iter().zip(&requested).all(|(chunk, requested)| has_failed(chunk) || chunk.len() == *requested) {
            break;
        }
    }
    drop(reads);
    for (download, _) in downloads.iter_mut().zip(&chunks).filter(|(_, chunk)| has_failed(chunk)) {
        download.slices.clear();
    }
    let deliveries = downloads.iter().zip(chunks);
    let deliveries = deliveries.map(|(download, chunk)| (&download.chunks, (!chunk.is_empty()).then_some(chunk)));
    let mut is_receiving = deliver(deliveries).await.into_iter();
    downloads.retain(|download| is_receiving.next() == Some(true) && !download.slices.is_empty());
    downloads
}

fn has_failed(chunk: &SliceChunk) -> bool {
    chunk.last().is_some_and(Result::is_err)
}

fn push_unless_failed(chunk: &mut SliceChunk, result: Result<Bytes, SliceReadError>) {
    if !has_failed(chunk) {
        chunk.push(result);
    }
}

/// Takes the slices of the oldest objects from the downloads, until they fill a window.
fn plan_window(downloads: &mut [Download]) -> Vec<ObjectRead> {
    let mut next_objects: BTreeMap<ObjectKey, Vec<usize>> = BTreeMap::new();
    for (position, download) in downloads.iter().enumerate() {
        next_objects.entry(download.slices[0].object.key.clone()).or_default().push(position);
    }
    let mut window = Vec::new();
    let mut bytes = 0;
    while bytes < WINDOW_BYTES
        && window.len() < WINDOW_OBJECTS
        && let Some((key, positions)) = next_objects.pop_first()
    {
        let mut read = ObjectRead::default();
        for position in positions {
            let slices = &mut downloads[position].slices;
            while let Some(slice) = slices.pop_front_if(|slice| slice.object.key == key) {
                read.slices.push(slice);
                read.downloads.push(position);
            }
            if let Some(next) = slices.front() {
                next_objects.entry(next.object.key.clone()).or_default().push(position);
            }
        }
        let span = span(&read.slices);
        let raw_bytes: u64 = read.slices.iter().map(|slice| u64::from(slice.header.raw_length)).sum();
        bytes += raw_bytes.max(span.end - span.start);
        window.push(read);
    }
    window
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::mailbox;
    use sakia_protocol::ids::Offset;
    use sakia_remote::FrozenObject;
    use sakia_remote::cost::Verb;
    use sakia_remote::key::ObjectLocation;
    use sakia_store::simulated::Availability;

    use super::*;
    use crate::recovery::test_support::{connect, object_at, run_with_bucket};

    #[test]
    fn outage_fails_only_the_readers_that_need_another_object() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            bucket.change_faults(|faults| faults.availability = Availability::Denied);
            let client = connect(&bucket);
            let objects = [0, 1].map(|number| object_at(number, Offset::ZERO).0);
            let reservation = client.recovery_cache.reserve(0).expect("the cache is empty");
            client.recovery_cache.insert(objects[0].key().clone(), objects[0].put().parts.concat().into(), reservation);
            let mut downloads = Vec::new();
            let receivers = [1, 2].map(|count| {
                let (chunks, receiver) = mailbox(1);
                downloads.push(Download { slices: objects[..count].iter().map(locate).collect(), chunks });
                receiver
            });
            assert!(download_window(&client, downloads).await.is_empty());
            let chunks = receivers.map(|mut receiver| receiver.try_recv().expect("a chunk was delivered"));
            assert_eq!(chunks.map(|chunk| (chunk.len(), has_failed(&chunk))), [(1, false), (2, true)]);
        });
    }

    fn locate(object: &FrozenObject) -> LocatedSlice {
        let location = ObjectLocation { bucket: 0, key: object.key().clone() };
        LocatedSlice { object: location, number: 0, header: object.slices()[0].header }
    }

    /// The third reader takes no chunk. The second one starts later in the stream, and reaches a missing object.
    #[test]
    fn readers_share_each_get_and_do_not_wait_for_one_that_has_stalled() {
        run_with_bucket(Duration::from_secs(10), async |bucket| {
            let store = |(sequence, base)| {
                let (object, _) = object_at(sequence, Offset::new(base));
                if sequence < 1000 {
                    bucket.overwrite(object.key(), object.put().parts.concat().into());
                }
                locate(&object)
            };
            let slices: Vec<LocatedSlice> = (0..=1000).zip(0..).map(store).collect();
            let mut downloads = Vec::new();
            let [first, second, _stalled] = [0..1000, 300..1001, 0..1000].map(|range| {
                let (chunks, receiver) = mailbox(1);
                downloads.push(Download { slices: slices[range].iter().cloned().collect(), chunks });
                receiver
            });
            let readers = [first, second].map(|mut receiver| {
                spawn(TaskPriority::Foreground, async move {
                    let mut results = Vec::new();
                    while let Some(chunk) = receiver.recv().await {
                        results.extend(chunk);
                    }
                    (results.iter().filter(|result| result.is_ok()).count(), has_failed(&results))
                })
            });
            let client = connect(&bucket);
            while !downloads.is_empty() {
                downloads = download_window(&client, downloads).await;
            }
            let [first, second] = readers;
            assert_eq!([first.await, second.await], [(1000, false), (700, true)]);
            assert_eq!(bucket.requests("one", Verb::Get).sent, 1001);
        });
    }
}
