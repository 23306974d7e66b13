//! Fuzz tests with corrupt and random frames.
//!
//! Decoding must either succeed or return an error. It must never panic or use memory out of proportion to the frame
//! size. `SAKIA_FUZZ_FRAMES` sets the number of frames (default 100,000) and `SAKIA_FUZZ_SEED` sets the seed.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::env;

use bytes::Bytes;
use sakia_protocol::api::ApiKey;
use sakia_protocol::batch::{
    BatchBuilder, Compression, NewRecord, RawBatch, TimestampSource, check_replicated, slice_crc,
};
use sakia_protocol::codec::{Reader, encode_to_bytes};
use sakia_protocol::fetch_view::{FETCH_VERSIONS, FetchView};
use sakia_protocol::header::RequestHeader;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use sakia_protocol::produce_view::{PRODUCE_VERSIONS, ProduceView};
use sakia_protocol_oracle::frame::{Tags, message};
use sakia_protocol_oracle::random::Random;
use sakia_protocol_oracle::{Side, ours};

/// Decoding and re-encoding a message may use this many bytes of memory per frame byte, plus `MEMORY_FIXED`.
const MEMORY_PER_BYTE: usize = 64;
const MEMORY_FIXED: usize = 64 * 1024;

thread_local! {
    static LIVE: Cell<usize> = const { Cell::new(0) };
    static PEAK: Cell<usize> = const { Cell::new(0) };
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

/// An allocator that tracks the live bytes, peak bytes and allocation count of each thread.
struct CountingAllocator;

fn record_alloc(bytes: usize) {
    ALLOCATIONS.set(ALLOCATIONS.get() + 1);
    let live = LIVE.get() + bytes;
    LIVE.set(live);
    PEAK.set(PEAK.get().max(live));
}

fn record_dealloc(bytes: usize) {
    LIVE.set(LIVE.get().saturating_sub(bytes));
}

#[expect(unsafe_code, reason = "counting allocations requires implementing GlobalAlloc")]
// SAFETY: Each method forwards its arguments unchanged to the system allocator, which upholds the contract.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_alloc(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        record_dealloc(layout.size());
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record_alloc(size);
        record_dealloc(layout.size());
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static COUNTING: CountingAllocator = CountingAllocator;

fn env_or(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().expect("environment variable must be a number"))
}

/// Applies a random mutation to `frame` that is likely to affect lengths, counts or tags.
fn mutate(frame: &mut Vec<u8>, random: &mut Random) {
    let position = random.below(frame.len() + 1);
    match random.below(12) {
        // Bit flips are the most frequent mutation, because only frames that still decode exercise wrong values.
        0..=4 if position < frame.len() => frame[position] ^= 1 << random.below(8),
        5 if position < frame.len() => frame[position] = 0xff,
        6 => overwrite(frame, position, &[0x7f, 0xff, 0xff, 0xff]),
        7 => overwrite(frame, position, &[0xff, 0xff, 0xff, 0xff, 0x0f]),
        8 => frame.truncate(position),
        9 => {
            // Write a count that just fits the bytes after it, in either the compact or the plain encoding.
            let len = if random.one_in(16) { random.below(200_000) } else { random.below(2000) };
            let any = random.byte();
            let fill = *random.pick(&[0, 1, 2, any]);
            let [.., second, third, fourth] = len.to_be_bytes();
            let [.., middle, _] = (len << 1).to_be_bytes();
            let [.., high, _, _] = (len << 2).to_be_bytes();
            let compact = [fourth | 0x80, middle | 0x80, high];
            let plain = [0, second, third, fourth];
            let head = if random.one_in(2) { &compact[..] } else { &plain[..] };
            frame.truncate(position);
            frame.extend(head);
            frame.extend(std::iter::repeat_n(fill, len));
        }
        10 => {
            let end = position + random.below(frame.len() - position + 1);
            let copy = frame[position..end].to_vec();
            frame.splice(position..position, copy);
        }
        _ => frame.insert(position, random.byte()),
    }
}

fn overwrite(frame: &mut Vec<u8>, position: usize, bytes: &[u8]) {
    let end = frame.len().min(position + bytes.len());
    frame.splice(position..end, bytes.iter().copied());
}

/// Decodes Produce and Fetch requests with the zero-copy views, which must respect the same memory limit.
fn view(key: ApiKey, version: i16, frame: &Bytes) {
    match key {
        ApiKey::Produce if PRODUCE_VERSIONS.contains(&version) => {
            let mut view = ProduceView::default();
            if view.decode(frame, 0, version).is_ok() {
                for partition in view.topics().flat_map(|topic| topic.partitions()) {
                    drop(RawBatch::new(&partition.records()).framed(version));
                }
            }
        }
        ApiKey::Fetch if FETCH_VERSIONS.contains(&version) => {
            let mut view = FetchView::default();
            if view.decode(frame, 0, version).is_ok() {
                assert!(view.topics().len() <= frame.len(), "a topic takes at least one byte");
            }
        }
        _ => {}
    }
}

#[test]
fn produce_view_does_not_allocate_per_partition() {
    let allocations = |partitions: i32| {
        let partition = |index| PartitionProduceData { index, records: Some(Bytes::from_static(&[7; 70])) };
        let topic = TopicProduceData {
            name: "t".to_owned(),
            partition_data: (0..partitions).map(partition).collect(),
            ..Default::default()
        };
        let request = ProduceRequest { acks: 1, topic_data: vec![topic], ..Default::default() };
        let frame = encode_to_bytes(&request, 9).unwrap();
        let mut view = ProduceView::default();
        let before = ALLOCATIONS.get();
        view.decode(&frame, 0, 9).unwrap();
        let sum: usize = view.topics().flat_map(|topic| topic.partitions()).map(|p| p.records_bytes().len()).sum();
        assert_eq!(sum, 70 * usize::try_from(partitions).unwrap());
        ALLOCATIONS.get() - before
    };
    // The allowance covers the partition list doubling in capacity as it grows.
    let few = allocations(10);
    let many = allocations(10_000);
    assert!(many <= few + 12, "{few} allocations for 10 partitions, but {many} for 10,000");
}

#[test]
fn check_replicated_does_not_allocate() {
    let mut log = Vec::new();
    for base in 0..1000 {
        let mut batch = BatchBuilder::new(Compression::None);
        batch.push(NewRecord { timestamp_ms: base, value: Some(&[7; 70]), ..NewRecord::default() });
        let placed = batch.build().place(Offset::new(base), LeaderEpoch::ZERO, TimestampSource::FromRecords).to_bytes();
        log.extend_from_slice(&placed);
    }
    let before = ALLOCATIONS.get();
    let whole = check_replicated(&log).filter(Result::is_ok).count();
    let sum = slice_crc(&log);
    assert_eq!(ALLOCATIONS.get() - before, 0);
    assert_eq!((whole, sum.is_ok()), (1000, true));
}

#[test]
fn corrupt_frames_decode_or_fail_within_memory_limit() {
    let apis = sakia_codegen::read_schemas().unwrap();
    let mut random = Random::new(env_or("SAKIA_FUZZ_SEED", 7));
    let mut read = 0;
    let frames = env_or("SAKIA_FUZZ_FRAMES", 100_000);
    let mut worst = (0, String::new());
    for number in 0..frames {
        let api = random.pick(&apis);
        let key = ApiKey::from_wire(api.key).unwrap();
        let versions = usize::try_from(api.versions.last - api.versions.first).unwrap();
        let version = api.versions.first + i16::try_from(random.below(versions + 1)).unwrap();
        let side = *random.pick(&Side::BOTH);
        let mut frame = if random.one_in(16) {
            (0..random.below(64)).map(|_| random.byte()).collect()
        } else {
            message(api, side, version, Tags::Loose, &mut random).to_vec()
        };
        for _ in 0..=random.below(4) * random.below(3) {
            mutate(&mut frame, &mut random);
        }
        let frame = Bytes::from(frame);
        let before = LIVE.get();
        PEAK.set(before);
        let first = ours::reencode(key, side, version, &frame);
        if side == Side::Request {
            view(key, version, &frame);
        }
        let used = PEAK.get() - before;
        let name = || format!("frame {number}: {key} {side:?} version {version}, {} bytes", frame.len());
        assert!(used <= MEMORY_PER_BYTE * frame.len() + MEMORY_FIXED, "{}: allocated {used} bytes", name());
        let per_byte = used.saturating_sub(MEMORY_FIXED) / frame.len().max(1);
        if per_byte > worst.0 {
            worst = (per_byte, name());
        }
        if let Ok(first) = first {
            read += 1;
            assert_eq!(ours::reencode(key, side, version, &first), Ok(first), "{}", name());
        }
    }
    println!(
        "decoded {read} of {frames} frames; peak memory above the fixed allowance was {} times the size of {}",
        worst.0, worst.1
    );
    assert!(frames < 1000 || read > frames / 20, "too few mutated frames decode for the test to be meaningful");
}

#[test]
fn random_request_headers_do_not_panic() {
    let mut random = Random::new(env_or("SAKIA_FUZZ_SEED", 7));
    for _ in 0..env_or("SAKIA_FUZZ_FRAMES", 100_000) {
        let mut frame: Vec<u8> = (0..random.below(32)).map(|_| random.byte()).collect();
        if frame.len() > 4 && random.one_in(2) {
            frame[..2].copy_from_slice(&random.pick(ApiKey::ALL).key().to_be_bytes());
            frame[2] = 0;
            frame[3] &= 15;
        }
        let frame = Bytes::from(frame);
        if let Ok(header) = RequestHeader::decode(&mut Reader::new(&frame)) {
            // Each invalid UTF-8 byte is replaced by the three-byte U+FFFD.
            assert!(header.client_id.is_none_or(|client_id| client_id.len() < 3 * frame.len()));
        }
    }
}
