//! Reads the heads and slices of WAL objects with retries, for recovery and garbage collection.
//!
//! Data that fails validation is reported as corrupt only after a [`CorruptionCheck`], because it may have been
//! corrupted in transit.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::join::join_all;
use sakia_io::{Backoff, Instant, blocking, now, sleep, timeout, with_jitter};
use sakia_protocol::ids::TopicIdPartition;
use sakia_remote::key::ObjectLocation;
use sakia_remote::limits::HEAD_BYTES;
use sakia_remote::wal::get::check_slice;
use sakia_remote::wal::object::{HeadView, ObjectError, SliceHeader, read_head};
use sakia_remote::wal::scan::LocatedSlice;
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use sakia_store::corruption::CorruptionCheck;
use usize_cast::{FromUsize, IntoUsize};

use super::{MissingData, WalReadError};
use crate::combiner::bucket::Bucket;
use crate::messages::SliceReadError;

/// How long one read is retried.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for a first attempt. It doubles whenever an attempt uses it up, so that a slow link makes progress too.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// The initial delay between attempts.
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The longest delay between attempts. Backing off this far keeps new leaders from prolonging an overload of the
/// bucket.
pub(crate) const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(5);
const _: () = assert!(RETRY_BACKOFF_MAX.as_secs() < READ_TIMEOUT.as_secs());

/// The number of object heads that one task reads concurrently.
pub(crate) const CONCURRENT_HEAD_READS: usize = 16;

/// The number of objects that are read concurrently while leaders wait for them.
pub(crate) const CONCURRENT_OBJECT_READS: usize = 64;

/// The most bytes that are being downloaded from one bucket. Further GETs wait, because on a slow link they would all
/// time out together.
pub(crate) const DOWNLOAD_BYTES_MAX: usize = 32 << 20;

/// How much of an object is downloaded together with its head.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadExtent {
    Head,
    /// The whole object if it fits into the cache, and otherwise the head.
    WholeIfCacheable,
    Whole,
}

/// Some slices of an object, each with its index in the manifest, and the leading bytes of the object.
pub(crate) type FoundSlices = (Vec<(usize, SliceHeader)>, Bytes);

/// An object and some of its slices, each with its index in the manifest.
pub(crate) type ObjectSlices = (ObjectLocation, Vec<(usize, SliceHeader)>);

#[derive(Debug, thiserror::Error)]
pub(crate) enum HeadReadError {
    /// The object does not exist, or it is shorter than its listed length.
    #[error("object is missing")]
    NotFound,
    #[error("object is corrupt: {0}")]
    Corrupt(ObjectError),
    /// The store kept failing until the deadline.
    #[error(transparent)]
    Store(StoreError),
}

/// Downloads the head of an object whose listed size is `length`, and returns the result of calling `f` with it.
/// `store` is the bucket's `recovery_store` or `gc_store`.
pub(crate) async fn read_object_head<T>(
    bucket: &Bucket,
    store: &dyn ObjectStore,
    key: &ObjectKey,
    length: u64,
    deadline: Instant,
    f: impl Fn(HeadView<'_>) -> T,
) -> Result<T, HeadReadError> {
    Ok(download_head(bucket, store, key, length, ReadExtent::Head, deadline, f).await?.0)
}

/// Returns the slices of `partitions` in an object whose listed size is `length`, or why they are lost.
///
/// # Errors
/// [`WalReadError::Read`] if the store keeps failing.
pub(crate) async fn find_slices(
    bucket: &Bucket,
    key: &ObjectKey,
    length: u64,
    partitions: &BTreeSet<TopicIdPartition>,
    extent: ReadExtent,
) -> Result<Result<FoundSlices, MissingData>, WalReadError> {
    let cache = &bucket.recovery_cache;
    let find_in =
        |bytes: Bytes| (filter_slices(read_head(&bytes).expect("only valid heads are kept"), partitions), bytes);
    let replace_lost = |missing: MissingData| bucket.recent_heads.borrow().get(key).map(find_in).ok_or(missing);
    if let Some(bytes) = cache.get(key) {
        return Ok(Ok(find_in(bytes)));
    }
    let reservation = if extent == ReadExtent::Head { None } else { cache.reserve(length) };
    let extent = if reservation.is_some() { ReadExtent::Whole } else { extent };
    let filter = |head: HeadView<'_>| filter_slices(head, partitions);
    match download_head(bucket, &*bucket.recovery_store, key, length, extent, now() + READ_TIMEOUT, filter).await {
        Ok((slices, bytes)) => {
            if let Some(reservation) = reservation {
                cache.insert(key.clone(), bytes.clone(), reservation);
            }
            Ok(Ok((slices, bytes)))
        }
        Err(HeadReadError::NotFound) => Ok(replace_lost(MissingData::Object(key.clone()))),
        Err(HeadReadError::Corrupt(error)) => Ok(replace_lost(MissingData::CorruptObject { key: key.clone(), error })),
        Err(HeadReadError::Store(error)) => Err(WalReadError::Read { key: key.clone(), error }),
    }
}

/// Like [`read_object_head`], but also returns the bytes that were downloaded.
async fn download_head<T>(
    bucket: &Bucket,
    store: &dyn ObjectStore,
    key: &ObjectKey,
    length: u64,
    extent: ReadExtent,
    deadline: Instant,
    f: impl Fn(HeadView<'_>) -> T,
) -> Result<(T, Bytes), HeadReadError> {
    let mut head_length = if extent == ReadExtent::Whole { length } else { HEAD_BYTES.min(length) };
    let mut corruption = CorruptionCheck::default();
    loop {
        let bytes = match download(bucket, store, key, 0..head_length, deadline).await {
            Ok(bytes) => bytes,
            Err(StoreError::NotFound | StoreError::OutOfRange { .. }) => return Err(HeadReadError::NotFound),
            Err(error) => return Err(HeadReadError::Store(error)),
        };
        match read_head(&bytes) {
            Ok(head) => return Ok((f(head), bytes.clone())),
            Err(ObjectError::Truncated { needed, .. })
                if u64::try_from(needed).is_ok_and(|needed| needed > head_length && needed <= length) =>
            {
                head_length = u64::from_usize(needed);
            }
            Err(_) if !corruption.confirm(&bytes).map_err(HeadReadError::Store)? => {}
            Err(error) => return Err(HeadReadError::Corrupt(error)),
        }
    }
}

/// Returns the smallest byte range that contains `slices`, which belong to one object.
pub(crate) fn span(slices: &[LocatedSlice]) -> Range<u64> {
    let start = slices.iter().map(|slice| slice.header.start).min().unwrap_or(0);
    start..slices.iter().map(|slice| slice.header.end).max().unwrap_or(0)
}

/// Returns the validated record batches of each of `slices`, which belong to one object. That takes one GET, or none if
/// they are in the cache or in `downloaded`, the leading bytes of the object.
pub(crate) async fn read_slices(
    bucket: &Bucket,
    slices: &[LocatedSlice],
    downloaded: Option<Bytes>,
) -> Vec<Result<Bytes, SliceReadError>> {
    let Some(key) = slices.first().map(|slice| &slice.object.key) else { return Vec::new() };
    let span = span(slices);
    let downloaded = downloaded.or_else(|| bucket.recovery_cache.get(key));
    let bytes = match downloaded.filter(|bytes| u64::from_usize(bytes.len()) >= span.end) {
        Some(bytes) => Ok(bytes.slice(span.start.into_usize()..)),
        None => download(bucket, &*bucket.recovery_store, key, span.clone(), now() + READ_TIMEOUT).await,
    };
    let valid: Vec<Option<Bytes>> = match bytes {
        Ok(bytes) => {
            let headers: Vec<_> = slices.iter().map(|slice| (slice.number, slice.header)).collect();
            let check = move |(number, header): (usize, SliceHeader)| {
                let range = (header.start - span.start).into_usize()..(header.end - span.start).into_usize();
                // The copy keeps a partition that holds on to its slice from retaining the whole object.
                Some(check_slice(number, header, Bytes::copy_from_slice(&bytes[range])).ok()?.bytes)
            };
            blocking(move || headers.into_iter().map(check).collect()).await
        }
        // A truncated object may still have some of the slices.
        Err(StoreError::OutOfRange { .. }) => vec![None; slices.len()],
        Err(error) => return vec![Err(slice_error(key, error)); slices.len()],
    };
    let results = slices.iter().zip(valid).map(|(slice, valid)| async move {
        match valid {
            Some(bytes) => Ok(bytes),
            None => read_slice(bucket, slice, now() + READ_TIMEOUT).await,
        }
    });
    join_all(results).await
}

fn slice_error(key: &ObjectKey, error: StoreError) -> SliceReadError {
    match error {
        StoreError::NotFound | StoreError::OutOfRange { .. } => SliceReadError::NotFound { key: key.clone(), error },
        error => SliceReadError::Unavailable(error),
    }
}

/// Downloads and validates one slice.
async fn read_slice(bucket: &Bucket, slice: &LocatedSlice, deadline: Instant) -> Result<Bytes, SliceReadError> {
    let key = &slice.object.key;
    let LocatedSlice { number, header, .. } = *slice;
    let mut corruption = CorruptionCheck::default();
    loop {
        let result = download(bucket, &*bucket.recovery_store, key, header.start..header.end, deadline).await;
        let bytes = result.map_err(|error| slice_error(key, error))?;
        let unchecked = bytes.clone();
        match blocking(move || check_slice(number, header, unchecked)).await {
            Ok(slice) => return Ok(slice.bytes),
            Err(_) if !corruption.confirm(&bytes).map_err(SliceReadError::Unavailable)? => {}
            Err(error) => return Err(SliceReadError::Corrupt { key: key.clone(), error }),
        }
    }
}

/// Returns the slices that belong to `partitions`, each with its index in the manifest.
pub(crate) fn filter_slices(head: HeadView<'_>, partitions: &BTreeSet<TopicIdPartition>) -> Vec<(usize, SliceHeader)> {
    if head.prelude().is_fill {
        // Its records are older than their position in the stream suggests, so they would end a scan too early (R30).
        return Vec::new();
    }
    head.slices().enumerate().filter(|(_, slice)| partitions.contains(&slice.key)).collect()
}

/// Sends a GET with retries through `store`, which is the bucket's `recovery_store` or `gc_store`. The time for which
/// it waits for other downloads does not count towards `deadline`.
pub(crate) async fn download(
    bucket: &Bucket,
    store: &dyn ObjectStore,
    key: &ObjectKey,
    range: Range<u64>,
    deadline: Instant,
) -> Result<Bytes, StoreError> {
    let remaining = deadline - now();
    let length = (range.end - range.start).into_usize();
    let _permit = bucket.recovery_downloads.acquire(length, length).await;
    with_retries(now() + remaining, || store.get(key, range.clone())).await
}

/// Repeats a request with exponential backoff until it succeeds, the data turns out not to exist, or `deadline` is
/// near.
pub(crate) async fn with_retries<T>(
    deadline: Instant,
    attempt: impl AsyncFnMut() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    with_retries_and_timeout(ATTEMPT_TIMEOUT, deadline, attempt).await
}

/// Like [`with_retries`], but with a custom timeout for the first attempt.
pub(super) async fn with_retries_and_timeout<T>(
    mut attempt_timeout: Duration,
    deadline: Instant,
    mut attempt: impl AsyncFnMut() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let mut backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
    loop {
        let limit = (deadline - now()).min(attempt_timeout);
        let delay = backoff.next_delay();
        let result = timeout(limit, attempt()).await.unwrap_or_else(|_| {
            attempt_timeout *= 2;
            Err(StoreError::timeout(limit))
        });
        match result {
            Ok(value) => return Ok(value),
            Err(error @ (StoreError::NotFound | StoreError::OutOfRange { .. })) => return Err(error),
            Err(error) if now() + delay >= deadline => return Err(error),
            Err(_) => sleep(with_jitter(delay)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use sakia_io::sim::World;
    use sakia_io::{TaskPriority, spawn};
    use sakia_store::SimulatedBucket;

    use super::*;
    use crate::recovery::test_support::{connect, object, run_with_bucket};

    /// Flips a bit in the next GET response only. That response is produced within 3.2 ms, and the one after it no
    /// sooner than 4.8 ms from now.
    fn corrupt_next_get(bucket: &SimulatedBucket) {
        bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 1000);
        let bucket = bucket.clone();
        let stop_corrupting = async move {
            sleep(Duration::from_millis(4)).await;
            bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 0);
        };
        spawn(TaskPriority::Background, stop_corrupting).detach();
    }

    async fn read_sequence(bucket: &Bucket, key: &ObjectKey, length: u64) -> Result<u64, HeadReadError> {
        let deadline = now() + READ_TIMEOUT;
        read_object_head(bucket, &*bucket.recovery_store, key, length, deadline, |head| head.sequence()).await
    }

    #[test]
    fn retries_back_off_exponentially() {
        let world = World::new(1);
        let test = async move {
            let attempts = RefCell::new(Vec::new());
            let attempt = async || {
                attempts.borrow_mut().push(now());
                Err::<(), _>(StoreError::Transient { reason: "503 SlowDown".to_owned() })
            };
            let result = with_retries(now() + READ_TIMEOUT, attempt).await;
            assert!(matches!(result, Err(StoreError::Transient { .. })), "{result:?}");
            let delays: Vec<Duration> = attempts.borrow().windows(2).map(|pair| pair[1] - pair[0]).collect();
            assert!((8..17).contains(&delays.len()), "{delays:?}");
            for (delay, longest_ms) in delays.iter().zip([100, 200, 400, 800, 1600, 3200, 5000]) {
                let longest = Duration::from_millis(longest_ms);
                assert!((longest / 2..=longest).contains(delay), "{delays:?}");
            }
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), test).expect("the test finishes in time");
    }

    #[test]
    fn empty_object_is_corrupt_rather_than_missing() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            let (object, _) = object();
            bucket.overwrite(object.key(), Bytes::new());
            let client = connect(&bucket);
            let head = read_sequence(&client, object.key(), 0).await;
            assert!(matches!(head, Err(HeadReadError::Corrupt(_))), "{head:?}");
        });
    }

    #[test]
    fn data_corrupted_in_transit_is_downloaded_again() {
        for seed in 0..10 {
            let world = World::new(seed);
            let bucket = SimulatedBucket::new(seed);
            let test = async move {
                let (object, slice) = object();
                bucket.overwrite(object.key(), object.put().parts.concat().into());
                let client = connect(&bucket);
                let length = u64::from(object.reference().object_length);
                let deadline = now() + READ_TIMEOUT;
                corrupt_next_get(&bucket);
                let head = read_sequence(&client, object.key(), length).await;
                assert_eq!(head.expect("the stored object is intact"), 7, "seed {seed}");
                sleep(Duration::from_millis(4)).await;
                corrupt_next_get(&bucket);
                let location = ObjectLocation { bucket: 0, key: object.key().clone() };
                let located = LocatedSlice { object: location, number: 0, header: object.slices()[0].header };
                assert_eq!(read_slice(&client, &located, deadline).await, Ok(slice), "seed {seed}");
            };
            world.block_on(&world.machine("one"), Duration::from_secs(60), test).expect("the test finishes in time");
        }
    }

    #[test]
    fn intact_object_is_not_reported_as_corrupt_while_every_response_is() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            let (object, _) = object();
            bucket.overwrite(object.key(), object.put().parts.concat().into());
            bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 1000);
            let client = connect(&bucket);
            let length = u64::from(object.reference().head_length());
            let deadline = now() + READ_TIMEOUT;
            let head = read_sequence(&client, object.key(), length).await;
            assert!(matches!(head, Err(HeadReadError::Store(_))), "{head:?}");
            let location = ObjectLocation { bucket: 0, key: object.key().clone() };
            let located = LocatedSlice { object: location, number: 0, header: object.slices()[0].header };
            let slice = read_slice(&client, &located, deadline).await;
            assert!(matches!(slice, Err(SliceReadError::Unavailable(_))), "{slice:?}");
        });
    }

    #[test]
    fn request_that_outlasts_the_first_attempt_succeeds_later() {
        let world = World::new(1);
        let slow = async || {
            sleep(3 * ATTEMPT_TIMEOUT / 2).await;
            Ok(())
        };
        let retrying = async move { with_retries(now() + READ_TIMEOUT, slow).await };
        assert_eq!(world.block_on(&world.machine("broker"), 2 * READ_TIMEOUT, retrying).unwrap(), Ok(()));
    }
}
