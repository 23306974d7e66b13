//! Tests with readers of one segment and a cache that fits two of its parts.
//!
//! They run in simulated time, where a GET takes a few milliseconds.

use std::path::Path;

use sakia_config::QuotaSettings;
use sakia_io::sim::World;
use sakia_io::{Signal, timeout};
use sakia_metrics::Registry;
use sakia_protocol::ids::{BrokerId, Offset, PartitionIndex};
use sakia_remote::tiered::{Part, TierSegment};
use sakia_store::SimulatedBucket;

use super::*;
use crate::partition::metrics::ReplicaMetrics;

const RECORDS: &[u8] = b"123456789";
/// The standard CRC-32C check value, which is the checksum of `RECORDS`.
const CRC: u32 = 0xe306_9283;
const BYTES_MAX: usize = 2 * RECORDS.len();
const SOON: Duration = Duration::from_millis(50);
const NO_QUOTA: u64 = u64::MAX;

struct Rig {
    reads: Rc<TierReads>,
    key: PartitionKey,
    tiered: Tiered,
    contents: Contents,
    payer: Payer,
}

impl Rig {
    fn new(bytes_per_second: u64) -> Self {
        let (id, base, next) = (Uuid::from_bytes([1; 16]), Offset::ZERO, Offset::new(1));
        let key = PartitionKey { topic_id: id, partition: PartitionIndex::new(0) };
        let broker = BrokerId::new(1);
        let segment = TierSegment { id, base, next, epochs: Vec::new(), max_timestamp_ms: -1, length: 0, broker };
        let parts = vec![Part { next, length: 9, crc32c: CRC, max_timestamp_ms: -1 }; 2 * TIER_STALLED_MAX];
        let (bucket, space) = (SimulatedBucket::new(1), TierSpace::new("tier", "one"));
        (0..3).for_each(|number| bucket.overwrite(&space.part(&key, &segment, number), Bytes::from_static(RECORDS)));
        let quota = Arc::new(Quota::new(QuotaSettings { bytes_per_second, window: Duration::ZERO }));
        let files = ContentsFiles::new(Path::new("/data"), 1);
        let reads = TierReads::new(
            Rc::new(bucket.client("broker")),
            BYTES_MAX,
            quota,
            files,
            None,
            Arc::new(TierWork::new(&Registry::new())),
        );
        reads.begin(space);
        let counters = ReplicaMetrics::new(&Registry::new()).of_topic("cold").tier_reads;
        Self {
            reads,
            key,
            tiered: Tiered { segment, contents_length: 0 },
            contents: Contents { base, parts, epochs: Vec::new(), producers: Bytes::new(), aborted: Vec::new() },
            payer: Payer { client_id: None, topic: Arc::from("cold"), counters },
        }
    }

    fn place(&self, number: usize) -> PartPlace<'_> {
        PartPlace { key: &self.key, tiered: &self.tiered, contents: &self.contents, number }
    }

    /// Requests a part that is not cached. Returns the signal that its callback raises.
    fn ask(&self, number: usize) -> Signal {
        let signal = Signal::new();
        let raised = signal.clone();
        assert!(matches!(self.reads.part(self.place(number), &self.payer, move || raised.raise()), Got::Awaited));
        assert!(self.reads.held.borrow().bytes <= BYTES_MAX);
        signal
    }

    fn take(&self, number: usize) {
        self.take_some(number);
        self.reads.leave_part(self.tiered.segment.id, number);
    }

    fn take_some(&self, number: usize) {
        assert!(matches!(self.reads.part(self.place(number), &self.payer, || ()), Got::Here(_)));
    }

    async fn read(&self, number: usize) {
        assert!(is_woken(&self.ask(number), SOON).await);
        self.take(number);
    }

    fn holds(&self) -> [bool; 3] {
        [0, 1, 2].map(|number| self.reads.holds_part(&self.tiered, number))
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
fn least_recently_used_part_is_evicted() {
    run(async {
        let rig = Rig::new(NO_QUOTA);
        rig.read(0).await;
        rig.read(1).await;
        rig.take(0);
        rig.read(2).await;
        assert_eq!(rig.holds(), [true, false, true]);
        assert_eq!(rig.payer.counters.requests.value(), 3);
    });
}

#[test]
fn queued_reader_is_woken_when_a_part_is_released() {
    run(async {
        let rig = Rig::new(NO_QUOTA);
        let [_, _, third] = [0, 1, 2].map(|number| rig.ask(number));
        // A prefetch must not replace the queued reader's callback.
        rig.reads.begin_part(rig.place(2), &rig.payer);
        assert!(!is_woken(&third, 10 * SOON).await, "unread parts are not evicted");
        rig.take(1);
        assert!(is_woken(&third, SOON).await);
        rig.take(2);
        assert_eq!(rig.holds(), [true, false, true]);
    });
}

#[test]
fn unread_parts_become_evictable_and_queue_is_bounded() {
    run(async {
        let rig = Rig::new(NO_QUOTA);
        let signals: Vec<Signal> = (0..rig.contents.parts.len()).map(|number| rig.ask(number)).collect();
        assert_eq!(rig.reads.held.borrow().stalled.len(), TIER_STALLED_MAX);
        assert!(!is_woken(&signals[2], TIER_UNREAD_KEPT - SOON).await);
        let again = rig.ask(2);
        assert!(is_woken(&again, 3 * SOON).await);
        rig.take(2);
        assert!(rig.reads.held.borrow().stalled.is_empty());
        assert_eq!(rig.payer.counters.requests.value(), 3, "abandoned requests are not downloaded");
    });
}

#[test]
fn throttled_reader_is_woken_when_quota_allows() {
    run(async {
        // The quota allows one part per second.
        let rig = Rig::new(9);
        rig.read(0).await;
        for number in 1..3 {
            let signal = rig.ask(number);
            assert!(!is_woken(&signal, Duration::from_secs(1) - SOON).await);
            assert!(is_woken(&signal, 2 * SOON).await);
            rig.take(number);
        }
    });
}

#[test]
fn partly_read_part_stays_pinned_between_fetches() {
    run(async {
        let rig = Rig::new(NO_QUOTA);
        let [_, _, third] = [0, 1, 2].map(|number| rig.ask(number));
        for _ in 0..4 {
            assert!(!is_woken(&third, TIER_BEGUN_KEPT / 2).await);
            rig.take_some(0);
            rig.take_some(1);
        }
        assert!(is_woken(&third, TIER_BEGUN_KEPT + SOON).await, "the pins expire after the readers stop");
        assert_eq!(rig.payer.counters.requests.value(), 3);
    });
}

#[test]
fn quota_is_granted_in_request_order() {
    run(async {
        let rig = Rig::new(9);
        rig.read(0).await;
        let first = rig.ask(2);
        while !is_woken(&first, Duration::from_millis(1)).await {
            rig.reads.begin_part(rig.place(1), &rig.payer);
            rig.ask(1);
        }
        assert_eq!(rig.holds(), [true, false, true]);
    });
}
