//! Tests pacing, batching, retries and encoding in virtual time.

use sakia_protocol::batch::{BatchHeader, ScanEnd, for_each_record, scan};
use sakia_protocol::codec::Writer;
use usize_cast::FromUsize;

use super::accumulator::Batch;
use super::*;
use crate::load::verify::Stamp;
use crate::workload::{Acks, Compression, KeyDistribution, Payload, RecordSize};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A full batch has 16 records, so a record is due every millisecond at 1 MB/s.
fn spec() -> ProducerSpec {
    ProducerSpec {
        rate: None,
        connections: 1,
        in_flight: 5,
        batch_bytes: 16_384,
        linger: ms(100),
        batches_per_request: None,
        record_size: RecordSize::Fixed(1000),
        keys: KeyDistribution::None,
        payload: Payload::Random { compressibility: 0.0 },
        compression: Compression::None,
        acks: Acks::All,
        idempotence: true,
        is_rack_aware: false,
    }
}

/// Starts an accumulator at time zero, with all partitions on broker 0 of two.
fn start(spec: &ProducerSpec, partitions: usize, rate: Option<u64>) -> Accumulator {
    let mut accumulator = Accumulator::new(Arc::new(RecordPlan::new(spec, false, partitions).unwrap()), 0);
    accumulator.route(2, |_| Some(0));
    accumulator.start(rate, Duration::ZERO);
    accumulator
}

/// Sends every request when it is ready and acknowledges it at once. Returns the requests with their send times.
fn run_between(accumulator: &mut Accumulator, mut now: Duration, end: Duration) -> Vec<(Duration, Vec<Batch>)> {
    let mut requests = Vec::new();
    while let Some(ready_at) = accumulator.ready_at(0, now).filter(|ready_at| *ready_at <= end) {
        now = now.max(ready_at);
        let batches = accumulator.drain(0, now);
        assert!(!batches.is_empty());
        batches.iter().for_each(|batch| accumulator.acknowledge(batch.partition));
        requests.push((now, batches));
    }
    requests
}

fn bytes_by_partition(batches: impl IntoIterator<Item = Batch>, partitions: usize) -> Vec<u64> {
    let mut bytes = vec![0; partitions];
    batches.into_iter().for_each(|batch| bytes[batch.partition] += batch.bytes);
    bytes
}

/// Returns an accumulator without a rate whose only partition has `count` batches in flight.
fn with_batches_in_flight(count: usize) -> (Accumulator, Vec<Batch>) {
    let mut accumulator = start(&spec(), 1, None);
    assert_eq!(accumulator.drain(0, ms(0)).len(), 1);
    assert_eq!(accumulator.drain(0, ms(0)), [], "the first batch must be acknowledged first");
    accumulator.acknowledge(0);
    let batches = (0..count).flat_map(|_| accumulator.drain(0, ms(0))).collect();
    (accumulator, batches)
}

#[test]
fn backlog_has_every_record_that_is_due_and_in_no_batch() {
    for keys in [KeyDistribution::None, KeyDistribution::Uniform { keys: 1000 }] {
        let spec = ProducerSpec { keys, ..spec() };
        let mut accumulator = start(&spec, 4, Some(1_000_000));
        let requests = run_between(&mut accumulator, ms(0), ms(1000));
        let sent: u32 = requests.iter().flat_map(|(_, batches)| batches).map(|batch| batch.records).sum();
        let backlog = accumulator.backlog(ms(3000));
        let due = 3e6 / mean_record_bytes(&spec).unwrap();
        let counted = u64::from(sent) + backlog.iter().map(|due| due.records).sum::<u64>();
        assert!((counted as f64 - due).abs() <= 4.0, "{keys:?}: {counted} of {due}");
        let is_plausible = |due: &DueRecords| due.first_due < ms(1100) && (ms(2900)..=ms(3000)).contains(&due.last_due);
        assert!(backlog.iter().all(is_plausible), "{backlog:?}");
    }
    assert_eq!(start(&spec(), 4, None).backlog(ms(3000)), []);
}

#[test]
fn targets_get_the_whole_rate_and_keep_the_backlog_when_they_change() {
    let mut accumulator = start(&spec(), 4, Some(1_000_000));
    let mut run = |targets: &[usize], from, to| {
        accumulator.set_targets(targets.to_vec());
        accumulator.route(2, |_| Some(0));
        bytes_by_partition(run_between(&mut accumulator, ms(from), ms(to)).into_iter().flat_map(|(_, it)| it), 4)
    };
    assert_eq!(run(&[1, 3], 0, 640), [0, 320_000, 0, 320_000]);
    // Nothing was sent for 640 ms, so twice as much is due.
    assert_eq!(run(&[0, 1, 2, 3], 1280, 1920), [320_000; 4]);
}

#[test]
fn other_partitions_send_only_their_retries_and_then_need_no_connection() {
    let mut accumulator = start(&spec(), 2, None);
    let leader = |partition| Some(partition);
    accumulator.route(2, leader);
    let failed = accumulator.drain(1, ms(0))[0];
    accumulator.retry(failed);
    accumulator.set_targets(vec![0]);
    accumulator.route(2, leader);
    assert!(accumulator.uses(1));
    assert_eq!(accumulator.drain(1, ms(0)), [failed]);
    accumulator.acknowledge(1);
    accumulator.route(2, leader);
    assert!(accumulator.is_idle(1, ms(0)) && !accumulator.uses(1));
    assert_eq!((accumulator.drain(0, ms(0)).len(), accumulator.drain(1, ms(0)).len()), (1, 0));
}

#[test]
fn full_batches_go_to_the_partitions_in_turn() {
    let requests = run_between(&mut start(&spec(), 3, Some(1_000_000)), ms(0), ms(70));
    let sent: Vec<_> = requests.iter().map(|(at, batches)| (*at, batches[0].partition, batches[0].records)).collect();
    assert_eq!(sent, [(ms(15), 0, 16), (ms(31), 1, 16), (ms(47), 2, 16), (ms(63), 0, 16)]);
    assert_eq!((requests[1].1[0].first_due, requests[1].1[0].last_due), (ms(16), ms(31)));
}

#[test]
fn partial_batch_is_sent_after_the_linger_time() {
    let linger = Duration::from_micros(4500);
    for (sent_at, batches) in
        run_between(&mut start(&ProducerSpec { linger, ..spec() }, 4, Some(1_000_000)), ms(0), ms(99))
    {
        assert_eq!((batches.len(), batches[0].records, batches[0].first_due + linger), (1, 5, sent_at));
    }
}

#[test]
fn every_shape_reaches_the_rate_and_every_partition() {
    let sizes = [RecordSize::Uniform { min: 0, max: 3000 }, RecordSize::Exponential { mean: 4000 }];
    for (record_size, linger) in sizes.into_iter().zip([ms(0), ms(20)]) {
        for keys in [KeyDistribution::None, KeyDistribution::Zipf { keys: 100, exponent: 1.0 }] {
            let mut accumulator = start(&ProducerSpec { record_size, linger, keys, ..spec() }, 6, Some(1_000_000));
            let requests = run_between(&mut accumulator, ms(0), ms(5000));
            let bytes = bytes_by_partition(requests.into_iter().flat_map(|(_, batches)| batches), 6);
            assert!(bytes.iter().sum::<u64>().abs_diff(5_000_000) < 100_000, "{record_size:?} {keys:?} {bytes:?}");
            assert!(bytes.iter().all(|bytes| *bytes > 200_000), "{record_size:?} {keys:?} {bytes:?}");
        }
    }
}

#[test]
fn backlog_keeps_its_intended_send_times_until_the_rate_changes() {
    let mut accumulator = start(&ProducerSpec { linger: ms(0), ..spec() }, 1, Some(1_000_000));
    let requests = run_between(&mut accumulator, ms(1000), ms(500));
    let batches: Vec<_> = requests.into_iter().flat_map(|(_, batches)| batches).collect();
    assert_eq!(batches.len(), 32);
    assert!(batches.iter().zip(0..).all(|(batch, number)| batch.records == 16 && batch.first_due == ms(16 * number)));
    accumulator.start(Some(2_000_000), ms(1000));
    assert_eq!(accumulator.drain(0, ms(1000))[0].first_due, ms(1000));
}

#[test]
fn request_takes_the_open_batches_of_all_partitions_with_keys() {
    let spec = ProducerSpec { keys: KeyDistribution::Uniform { keys: 80 }, linger: ms(20), ..spec() };
    let requests = run_between(&mut start(&spec, 8, Some(1_000_000)), ms(0), ms(200));
    assert!(requests.len() >= 8 && requests.iter().all(|(_, batches)| batches.len() == 8), "{requests:?}");
}

#[test]
fn request_is_limited_in_batches_and_bytes() {
    assert_eq!(start(&spec(), 100, None).drain(0, ms(0)).len(), 64);
    assert_eq!(start(&ProducerSpec { batches_per_request: Some(3), ..spec() }, 100, None).drain(0, ms(0)).len(), 3);
    let large = ProducerSpec { record_size: RecordSize::Fixed(2 << 20), ..spec() };
    assert_eq!(start(&large, 100, None).drain(0, ms(0)).len(), 1);
}

#[test]
fn skew_of_keys_shows_without_a_rate() {
    let keys = KeyDistribution::Zipf { keys: 4, exponent: 1.0 };
    let mut accumulator = start(&ProducerSpec { keys, ..spec() }, 5, None);
    let mut batches = Vec::new();
    for _ in 0..20_000 {
        accumulator.advance_horizon();
        let request = accumulator.drain(0, ms(0));
        request.iter().for_each(|batch| accumulator.acknowledge(batch.partition));
        batches.extend(request);
    }
    let bytes = bytes_by_partition(batches, 5);
    assert!((3.8..4.2).contains(&(bytes[0] as f64 / bytes[3] as f64)) && bytes[4] == 0, "{bytes:?}");
}

#[test]
fn idempotent_partition_has_at_most_five_batches_in_flight() {
    assert_eq!(with_batches_in_flight(9).1.len(), 5);
}

#[test]
fn failed_batches_go_to_the_new_leader_one_at_a_time_in_order() {
    let (mut accumulator, batches) = with_batches_in_flight(3);
    accumulator.retry(batches[0]);
    assert_eq!(accumulator.ready_at(0, ms(0)), None);
    accumulator.route(2, |_| Some(1));
    accumulator.retry_out_of_sequence(batches[1]);
    accumulator.route(2, |_| Some(1));
    assert_eq!(accumulator.drain(1, ms(0)), [], "a batch is still in flight to the old leader");
    accumulator.retry(batches[2]);
    accumulator.route(2, |_| Some(1));
    accumulator.stop();
    for batch in batches {
        assert!(!accumulator.is_drained());
        assert_eq!((accumulator.drain(1, ms(9)), accumulator.drain(1, ms(9))), (vec![batch], vec![]));
        accumulator.acknowledge(0);
    }
    assert!(accumulator.is_drained() && accumulator.drain(1, ms(9)).is_empty());
}

fn encode(plan: &Arc<RecordPlan>, run_id: Option<u32>, batch: &Batch) -> Vec<u8> {
    let identity = ProducerIdentity { index: 3, id_and_epoch: Some((42, 0)) };
    let encoder = BatchEncoder::new(Arc::clone(plan), identity, run_id, CompressedBodies::for_thread(1));
    let mut writer = Writer::new();
    encoder.write(&mut writer, batch, ms(1234)).unwrap();
    writer.into_bytes()[4..].to_vec()
}

#[test]
fn leader_that_lost_the_sequence_gets_a_new_epoch() {
    let plan = Arc::new(RecordPlan::new(&spec(), false, 1).unwrap());
    let producer = |batch: &Batch| {
        let producer = BatchHeader::parse(&encode(&plan, None, batch)).unwrap().producer.unwrap();
        (producer.epoch.get(), producer.base_sequence.unwrap())
    };
    let (mut accumulator, batches) = with_batches_in_flight(2);
    assert_eq!(producer(&batches[0]), (0, 16));
    assert_eq!(producer(&Batch { sequence: (1 << 31) + 7, ..batches[0] }), (0, 7));
    batches.into_iter().for_each(|batch| accumulator.retry_out_of_sequence(batch));
    accumulator.route(2, |_| Some(0));
    for expected in [(1, 0), (1, 16), (1, 32)] {
        assert_eq!(producer(&accumulator.drain(0, ms(0))[0]), expected);
        accumulator.acknowledge(0);
    }
}

#[test]
fn full_and_partial_batches_decode_with_every_codec() {
    use Compression::{Gzip, Lz4, Snappy, Zstd};
    let keyed = KeyDistribution::Uniform { keys: 30 };
    for compression in [Compression::None, Gzip, Snappy, Lz4, Zstd] {
        for (keys, run_id) in [(KeyDistribution::None, None), (keyed, None), (keyed, Some(9))] {
            let spec = ProducerSpec { compression, keys, payload: Payload::Random { compressibility: 0.5 }, ..spec() };
            let plan = Arc::new(RecordPlan::new(&spec, run_id.is_some(), 3).unwrap());
            let mut accumulator = Accumulator::new(Arc::clone(&plan), 0);
            accumulator.route(1, |_| Some(0));
            accumulator.start(None, ms(0));
            let full = Batch { sequence: 100, ..accumulator.drain(0, ms(0))[2] };
            for batch in [full, Batch { records: 3, bytes: full.bytes / 16 * 3, ..full }] {
                let encoded = encode(&plan, run_id, &batch);
                assert_eq!(scan(&encoded).finish(), ScanEnd::Complete);
                let ratio = encoded.len() as f64 / batch.bytes as f64;
                assert!(if compression == Compression::None { ratio > 1.0 } else { (0.5..0.62).contains(&ratio) });
                let mut bytes = 0;
                let mut sequence = batch.sequence;
                let check_record = |placed: sakia_protocol::batch::PlacedRecord<'_>| {
                    let key = placed.record.key.unwrap_or_default();
                    let value = placed.record.value.unwrap();
                    assert_eq!(
                        key.try_into().ok().map(|key| u64::from_be_bytes(key) % 3),
                        (keys == keyed).then_some(2)
                    );
                    assert_eq!(
                        Stamp::read(9, 2, key, value).ok(),
                        run_id.map(|run_id| Stamp { run_id, producer: 3, sequence })
                    );
                    assert_eq!(placed.timestamp_ms, 1234);
                    bytes = bytes + key.len() + value.len();
                    sequence += 1;
                };
                for_each_record(&encoded, usize::MAX, check_record).unwrap();
                assert_eq!((u64::from_usize(bytes), sequence - 100), (batch.bytes, batch.records.into()));
            }
        }
    }
}

#[test]
fn payload_file_supplies_its_lines_in_turn() {
    let path = std::env::temp_dir().join(format!("sakia-bench-payload-{}", std::process::id()));
    std::fs::write(&path, "\none\n\nthree\nfifteen").unwrap();
    let spec = ProducerSpec { payload: Payload::File(path.clone()), batch_bytes: 120, ..spec() };
    let plan = RecordPlan::new(&spec, false, 1);
    let stamped = RecordPlan::new(&spec, true, 1);
    std::fs::remove_file(path).unwrap();
    let plan = plan.unwrap();
    let template = plan.pool.template(0);
    let values: Vec<_> = template.records.iter().map(|record| &template.body(5)[record.value()]).collect();
    assert_eq!(values, ["one", "three", "fifteen", "one", "three"].map(str::as_bytes));
    let error = stamped.err().unwrap().to_string();
    assert_eq!(error, "verification needs records of at least 16 bytes, but some have 3");
}

#[test]
fn byte_limit_ends_with_the_batch_that_reaches_it_and_still_allows_retries() {
    let mut accumulator = start(&spec(), 12, None);
    accumulator.set_byte_limit(40_000);
    let batches = accumulator.drain(0, ms(0));
    assert_eq!(batches.iter().map(|batch| batch.bytes).sum::<u64>(), 48_000);
    accumulator.acknowledge(batches[0].partition);
    assert_eq!(accumulator.ready_at(0, ms(0)), None);
    accumulator.retry(batches[1]);
    accumulator.route(2, |_| Some(0));
    assert_eq!(accumulator.drain(0, ms(0)), [batches[1]]);
}
