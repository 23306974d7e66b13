//! Tests with readers of one segment and a cache that fits two of its parts, which are single blocks.
//!
//! They run in simulated time, where a GET takes a few milliseconds.

use std::path::Path;

use sakia_io::sim::World;
use sakia_io::{Signal, timeout};
use sakia_metrics::Registry;
use sakia_protocol::ids::{BrokerId, PartitionIndex};
use sakia_remote::tiered::RemoteSegmentMetadata;
use sakia_replica::shard::metrics::ReplicaMetrics;
use sakia_store::SimulatedBucket;

use super::entries::IDLE_TIME;
use super::*;

const RECORDS: &[u8] = b"123456789";
/// The standard CRC-32C check value, which is the checksum of `RECORDS`.
const CRC: u32 = 0xe306_9283;
const CAPACITY: usize = 2 * RECORDS.len();
const SOON: Duration = Duration::from_millis(50);
const NO_QUOTA: u64 = u64::MAX;

struct Fixture {
    cache: Rc<RemoteReadCache>,
    remote: RemoteSegment,
    manifest: SegmentManifest,
    requester: Requester,
}

/// Returns the offset of the only record in a part.
fn offset(number: usize) -> Offset {
    Offset::new(i64::try_from(number).unwrap())
}

impl Fixture {
    fn new(bytes_per_second: u64) -> Self {
        let id = Uuid::from_bytes([1; 16]);
        let base = Offset::ZERO;
        let next = Offset::new(1);
        let key = TopicIdPartition { topic_id: id, partition: PartitionIndex::new(0) };
        let broker = BrokerId::new(1);
        let segment =
            RemoteSegmentMetadata { id, base, next, epochs: Vec::new(), max_timestamp_ms: -1, length: 0, broker };
        let part = |number| SegmentPart { next: offset(number), length: 9, crc32c: CRC, max_timestamp_ms: -1 };
        let parts = (1..=2 * MAX_QUEUED_DOWNLOADS).map(part).collect();
        let bucket = SimulatedBucket::new(1);
        let space = TieredKeySpace::new("tier", "one");
        (0..3).for_each(|number| bucket.overwrite(&space.part(&key, &segment, number), Bytes::from_static(RECORDS)));
        let quota = Arc::new(RateLimiter::new(bytes_per_second, Duration::ZERO));
        let index_cache = RemoteIndexCache::new(Path::new("/data"), 1);
        let cache = RemoteReadCache::new(
            Rc::new(bucket.client("broker")),
            StoreHandle::owned(),
            CAPACITY,
            quota,
            index_cache,
            None,
            Arc::new(TaskMetrics::new(&Registry::new())),
        );
        cache.set_key_space(space);
        let counters = ReplicaMetrics::new(&Registry::new()).for_topic("cold").remote_reads;
        Self {
            cache,
            remote: RemoteSegment { metadata: segment, manifest_length: 0 },
            manifest: SegmentManifest {
                base,
                parts,
                epochs: Vec::new(),
                producers: Bytes::new(),
                aborted: Vec::new(),
                blocks: Vec::new(),
            },
            requester: Requester {
                key,
                connection_id: Some(1),
                client: Arc::new(RemoteClient::new("User:alice", "reader", None)),
                topic: Arc::from("cold"),
                topic_metrics: counters,
            },
        }
    }

    /// Requests a part that is not cached. Returns the signal that its callback raises.
    fn request(&self, number: usize) -> Signal {
        let signal = Signal::new();
        let wake = || -> WakeCallback {
            let raised = signal.clone();
            Box::new(move || raised.raise())
        };
        if let Some(lookup) = self.cache.extent(&self.requester, &self.remote, offset(number), wake()) {
            assert!(matches!(lookup, CacheLookup::Pending));
        } else {
            let range = self.manifest.range_at(offset(number)..offset(number), 0).unwrap();
            self.cache.request_range(&self.requester, &self.remote, &self.manifest, &range, Some(wake()));
        }
        assert!(self.cache.in_use() <= CAPACITY);
        signal
    }

    fn lookup(&self, number: usize) -> Option<Rc<Extent>> {
        match self.cache.extent(&self.requester, &self.remote, offset(number), Box::new(|| ())) {
            Some(CacheLookup::Hit(extent)) => Some(extent),
            _ => None,
        }
    }

    fn consume(&self, number: usize) {
        self.cache.unpin(&self.requester, &self.lookup(number).unwrap());
    }

    fn consume_partly(&self, number: usize) {
        assert!(self.lookup(number).is_some());
    }

    async fn read(&self, number: usize) {
        assert!(is_woken(&self.request(number), SOON).await);
        self.consume(number);
    }

    fn cached_parts(&self) -> [bool; 3] {
        [0, 1, 2].map(|number| self.lookup(number).is_some())
    }
}

async fn is_woken(signal: &Signal, within: Duration) -> bool {
    timeout(within, signal.wait()).await.is_ok()
}

fn run(test: impl Future<Output = ()> + 'static) {
    let world = World::new(1);
    let machine = world.machine("broker");
    world.block_on(&machine, Duration::from_mins(1), test).unwrap();
}

#[test]
fn read_ahead_pauses_while_pinned_parts_keep_the_cache_above_its_target() {
    run(async {
        let fixture = Fixture::new(NO_QUOTA);
        assert!(is_woken(&fixture.request(0), SOON).await);
        fixture.cache.set_capacity(2);
        fixture.consume(0);
        assert!(!fixture.cache.has_spare(&fixture.requester, 0, 2));
    });
}

#[test]
fn least_recently_used_part_is_evicted() {
    run(async {
        let fixture = Fixture::new(NO_QUOTA);
        fixture.read(0).await;
        fixture.read(1).await;
        fixture.consume(0);
        fixture.read(2).await;
        assert_eq!(fixture.cached_parts(), [true, false, true]);
        assert_eq!(fixture.requester.topic_metrics.requests.value(), 3);
    });
}

#[test]
fn queued_reader_is_woken_when_a_part_is_released() {
    run(async {
        let fixture = Fixture::new(NO_QUOTA);
        let [_, _, third] = [0, 1, 2].map(|number| fixture.request(number));
        assert!(!is_woken(&third, 10 * SOON).await, "unread parts are not evicted");
        fixture.consume(1);
        assert!(is_woken(&third, SOON).await);
        fixture.consume(2);
        assert_eq!(fixture.cached_parts(), [true, false, true]);
    });
}

#[test]
fn unread_parts_become_evictable_and_queue_is_bounded() {
    run(async {
        let fixture = Fixture::new(NO_QUOTA);
        let signals: Vec<Signal> = (0..fixture.manifest.parts.len()).map(|number| fixture.request(number)).collect();
        assert_eq!(fixture.cache.queue.borrow().len(), MAX_QUEUED_DOWNLOADS);
        assert!(!is_woken(&signals[2], IDLE_TIME - SOON).await);
        let again = fixture.request(2);
        assert!(is_woken(&again, 3 * SOON).await);
        fixture.consume(2);
        assert!(fixture.cache.queue.borrow().is_empty());
        assert_eq!(fixture.requester.topic_metrics.requests.value(), 3, "abandoned requests are not downloaded");
    });
}

#[test]
fn part_larger_than_the_cache_does_not_block_the_queue() {
    run(async {
        let mut fixture = Fixture::new(NO_QUOTA);
        fixture.manifest.parts[3].length = u32::try_from(2 * CAPACITY).unwrap();
        let Fixture { cache, remote, manifest, requester } = &fixture;
        for (number, queued) in [(0, 0), (3, 0), (1, 0), (2, 1)] {
            let range = manifest.range_at(offset(number)..offset(number), 0).unwrap();
            cache.request_range(requester, remote, manifest, &range, None);
            assert_eq!(cache.queue.borrow().len(), queued, "after part {number}");
        }
        assert_eq!(cache.in_use(), 3 * CAPACITY);
    });
}

#[test]
fn throttled_reader_is_woken_when_quota_allows() {
    run(async {
        // The quota allows one part per second.
        let fixture = Fixture::new(9);
        fixture.read(0).await;
        for number in 1..3 {
            let signal = fixture.request(number);
            assert!(!is_woken(&signal, Duration::from_secs(1) - SOON).await);
            assert!(is_woken(&signal, 2 * SOON).await);
            fixture.consume(number);
        }
    });
}

#[test]
fn partly_read_part_stays_pinned_between_fetches() {
    run(async {
        let fixture = Fixture::new(NO_QUOTA);
        let _downloads = [0, 1].map(|number| fixture.request(number));
        for _ in 0..4 {
            assert!(!is_woken(&fixture.request(2), IDLE_TIME / 2).await);
            fixture.consume_partly(0);
            fixture.consume_partly(1);
        }
        sleep(IDLE_TIME / 4).await;
        assert!(is_woken(&fixture.request(2), IDLE_TIME).await, "the pins give way after the readers stop");
        assert_eq!(fixture.requester.topic_metrics.requests.value(), 3);
    });
}

#[test]
fn quota_is_granted_in_request_order() {
    run(async {
        let fixture = Fixture::new(9);
        fixture.read(0).await;
        let first = fixture.request(2);
        while !is_woken(&first, Duration::from_millis(1)).await {
            fixture.request(1);
        }
        assert_eq!(fixture.cached_parts(), [true, false, true]);
    });
}

#[test]
fn seek_releases_only_the_pins_of_its_own_connection() {
    run(async {
        let fixture = Fixture::new(NO_QUOTA);
        let [first, _] = [0, 1].map(|number| fixture.request(number));
        assert!(is_woken(&first, SOON).await);
        fixture.cache.unpin_all(&Requester { connection_id: Some(2), ..fixture.requester.clone() });
        assert_eq!(fixture.cache.entries.borrow_mut().pinned_bytes(), CAPACITY);
        fixture.cache.unpin_all(&fixture.requester);
        assert!(is_woken(&fixture.request(2), SOON).await);
    });
}
