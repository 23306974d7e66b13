//! Reads from tiered storage download each byte about once, whatever the number, pace and fetch sizes of the consumers.
//!
//! The topics are much larger than the cache. Consumers stop in the middle, so unused read-ahead counts as waste.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{TaskPriority, now, sleep, spawn};
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, headers};
use sakia_protocol::list_offsets::EARLIEST_LOCAL;
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_remote::cost::Verb;
use usize_cast::{FromUsize, IntoUsize};

use crate::checkers::checks;
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{HOUR, SECOND};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// A broker with the topic `cold`, whose batches have one record each.
#[derive(Clone, Copy)]
struct Topic {
    partitions: i32,
    /// The size of each partition's remote segments. One more batch is local.
    partition_bytes: usize,
    segment_bytes: usize,
    batch_bytes: usize,
    cache_bytes: usize,
    shards: usize,
}

impl Topic {
    fn start(self) -> Cluster {
        let configs = [
            ("remote.log.storage.system.enable", "true"),
            ("remote.log.storage.url", "s3://sakia-cold/tier"),
            ("remote.log.manager.task.interval.ms", "500"),
            ("remote.log.metadata.topic.num.partitions", "1"),
            ("remote.log.metadata.topic.replication.factor", "1"),
            ("remote.log.metrics.cost.attribution.enabled", "true"),
            ("log.retention.check.interval.ms", "500"),
            ("pool.tiered.cache", &self.cache_bytes.to_string()),
        ];
        let configs = configs.map(|(name, value)| (name, value.to_owned())).into();
        let spec = ClusterSpec { brokers: 1, shards: self.shards, configs, ..ClusterSpec::default() };
        let cluster = Cluster::started(1, &spec);
        let admin = KafkaClient::new("admin", &cluster.hosts());
        let creating = async move {
            let segment_bytes = (self.segment_bytes + self.batch_bytes / 2).to_string();
            let configs = [
                ("remote.storage.enable", "true"),
                ("local.retention.bytes", "1"),
                ("internal.segment.bytes", &segment_bytes),
            ];
            admin.create_topic("cold", self.partitions, 1, &configs).await;
        };
        cluster.run_client(HOUR, creating).expect("the topic is created in time");
        checks::wait_full_isr(&cluster, &(0..self.partitions).map(|it| ("cold".to_owned(), it)).collect::<Vec<_>>());
        let filling = self.fill(KafkaClient::new("writer", &cluster.hosts()));
        cluster.run_client(HOUR, filling).expect("the topic is filled in time");
        cluster.tier.change_faults(|faults| faults.extra_latency = Duration::from_millis(30));
        cluster
    }

    /// Writes the records, and waits until they are only in tiered storage.
    async fn fill(self, kafka: Rc<KafkaClient>) {
        let mut batch = BatchBuilder::new(Compression::None);
        // The batch header and the record's own fields take about 72 bytes.
        let value = vec![7; self.batch_bytes - 72];
        batch.push(NewRecord { timestamp_ms: sakia_io::wall_clock_ms(), key: None, value: Some(&value), headers: &[] });
        let records = batch.build().bytes().clone();
        kafka.refresh(&["cold"]).await.expect("metadata is available");
        let (id, _) = kafka.partition("cold", 0).await.expect("the topic exists");
        for partition in 0..self.partitions {
            for _ in 0..=self.remote_end() {
                let batch = ProduceParams { topic: "cold", id, partition, acks: 1, records: &records };
                assert_eq!(kafka.produce(1, batch).await.expect("the produce request completes").error_code, 0);
            }
        }
        for partition in 0..usize::try_from(self.partitions).expect("the count is positive") {
            let local_start =
                async || kafka.offset("cold", partition, EARLIEST_LOCAL).await.expect("the offset is available");
            while local_start().await < self.remote_end() {
                sleep(SECOND).await;
            }
        }
    }

    fn remote_end(self) -> i64 {
        i64::try_from(self.partition_bytes / self.batch_bytes).expect("the offset fits in i64")
    }
}

/// A consumer with its own connection. Like Kafka's, it moves the partitions that returned records to the end.
#[derive(Clone)]
struct Reader {
    partitions: Range<i32>,
    start: i64,
    partition_max_bytes: usize,
    max_bytes: usize,
    min_bytes: i32,
    isolation_level: i8,
    bytes_per_second: usize,
    /// The consumer stops when it has read this much.
    total_bytes: usize,
    /// After this many fetches, again and again, the consumer pauses for a time and skips a number of offsets.
    interruption: Option<(usize, Duration, i64)>,
}

impl Reader {
    fn new(partitions: Range<i32>, partition_max_bytes: usize, bytes_per_second: usize, total_bytes: usize) -> Self {
        Self {
            partitions,
            start: 0,
            partition_max_bytes,
            max_bytes: 50 * partition_max_bytes,
            min_bytes: 1,
            isolation_level: 0,
            bytes_per_second,
            total_bytes,
            interruption: None,
        }
    }

    async fn run(self, kafka: Rc<KafkaClient>, remote_end: i64, counts: Rc<Counts>) {
        let (topic_id, _) = kafka.partition("cold", 0).await.expect("the topic exists");
        let mut positions: VecDeque<(i32, i64)> = self.partitions.clone().map(|index| (index, self.start)).collect();
        let mut total = 0;
        let mut fetches = 0;
        while total < self.total_bytes && !positions.is_empty() {
            let partitions = positions.iter().map(|&(partition, fetch_offset)| FetchPartition {
                partition,
                fetch_offset,
                partition_max_bytes: i32::try_from(self.partition_max_bytes).expect("the limit fits in i32"),
                ..FetchPartition::default()
            });
            let request = FetchRequest {
                replica_id: -1,
                max_wait_ms: 500,
                min_bytes: self.min_bytes,
                max_bytes: i32::try_from(self.max_bytes).expect("the limit fits in i32"),
                isolation_level: self.isolation_level,
                topics: vec![FetchTopic { topic_id, partitions: partitions.collect(), ..FetchTopic::default() }],
                ..FetchRequest::default()
            };
            let response = kafka
                .peer(1)
                .expect("broker 1 is known")
                .call(&request, 15, 30 * SECOND)
                .await
                .expect("the fetch completes");
            let mut bytes = 0;
            for data in response.responses.into_iter().flat_map(|topic| topic.partitions) {
                assert_eq!(data.error_code, 0);
                let Some(records) = data.records.filter(|records| !records.is_empty()) else { continue };
                let at = positions
                    .iter()
                    .position(|(index, _)| *index == data.partition_index)
                    .expect("the partition was requested");
                let (index, mut offset) = positions.remove(at).expect("the index was just found");
                for batch in headers(&records) {
                    assert_eq!(batch.header.last_offset().get(), offset, "partition {index} is read in order");
                    offset += 1;
                }
                positions.push_back((index, offset));
                bytes += records.len();
            }
            total += bytes;
            fetches += 1;
            counts.bytes.update(|sum| sum + bytes);
            counts.fetches.update(|sum| sum + 1);
            counts.empty_fetches.update(|sum| sum + usize::from(bytes == 0));
            sleep(Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64)).await;
            if let Some((_, pause, skipped)) = self.interruption.filter(|(period, ..)| fetches % period == 0) {
                sleep(pause).await;
                positions.iter_mut().for_each(|(_, offset)| *offset += skipped);
            }
            positions.retain(|(_, offset)| *offset < remote_end);
        }
    }
}

#[derive(Default)]
struct Counts {
    bytes: Cell<usize>,
    fetches: Cell<usize>,
    empty_fetches: Cell<usize>,
}

/// Runs the readers at once, checks what must hold for all of them, and returns their total rate in bytes per second.
/// The GETs must deliver at least `bytes_per_get` on average.
fn check(name: &str, cluster: &Cluster, topic: Topic, readers: Vec<Reader>, bytes_per_get: usize) -> f64 {
    let attributed = |what| cluster.metric(&format!("kafka_server_remote_fetch_{what}_total"), "");
    let attributed_before = [attributed("requests"), attributed("bytes")];
    let before = cluster.tier.ledger();
    let counts = Rc::new(Counts::default());
    let start =
        |reader: Reader| reader.run(KafkaClient::new("reader", &cluster.hosts()), topic.remote_end(), counts.clone());
    let readers: Vec<_> = readers.into_iter().map(start).collect();
    let reading = async move {
        let started_at = now();
        let tasks: Vec<_> = readers.into_iter().map(|reader| spawn(TaskPriority::Foreground, reader)).collect();
        for task in tasks {
            task.await;
        }
        now() - started_at
    };
    let elapsed = cluster.run_client(HOUR, reading).expect("the readers finish in time");
    // The last downloads complete, and what the readers have left in the cache gives way to those of the next check.
    cluster.world.run_for(10 * SECOND);

    let billed = cluster.tier.ledger().since(&before);
    let gets = billed.attempts(Verb::Get);
    let ratio = billed.received_bytes as f64 / counts.bytes.get() as f64;
    let rate = counts.bytes.get() as f64 / elapsed.as_secs_f64();
    let summary = format!(
        "{name}: read {} KiB at {rate:.0} B/s, ratio {ratio:.3}, {gets} GETs, {} of {} fetches empty",
        counts.bytes.get() / KIB,
        counts.empty_fetches.get(),
        counts.fetches.get()
    );
    println!("{summary}");
    assert!(ratio <= 1.2, "{summary}");
    assert!(counts.empty_fetches.get() * 100 <= counts.fetches.get(), "{summary}");
    assert!(gets.into_usize() * bytes_per_get <= counts.bytes.get(), "{summary}");
    assert_eq!(attributed("requests") - attributed_before[0], gets);
    assert_eq!(attributed("bytes") - attributed_before[1], billed.received_bytes);
    assert!(cluster.metric("sakia_shard_memory_bytes", "tiered_cache") <= u64::from_usize(topic.cache_bytes));
    rate
}

/// Returns one consumer for each of the first `count` partitions.
fn one_per_partition(count: i32, reader: &Reader) -> Vec<Reader> {
    (0..count).map(|index| Reader { partitions: index..index + 1, ..reader.clone() }).collect()
}

const FAST: usize = usize::MAX;

/// A cache of 100 MiB and fetches of 1 MiB, both scaled down 16 times, as are the rates of the readers.
const SIXTY_PARTITIONS: Topic = Topic {
    partitions: 60,
    partition_bytes: MIB,
    segment_bytes: MIB,
    batch_bytes: 16 * KIB,
    cache_bytes: 100 * MIB / 16,
    shards: 1,
};

/// Reads half of the topic with one consumer, and then with a slow consumer for each partition. The partitions, the
/// cache and the first consumer are those of [`SIXTY_PARTITIONS`], divided by `divisor`.
fn check_replay(divisor: u8) {
    let partitions = SIXTY_PARTITIONS.partitions / i32::from(divisor);
    let scaled = |bytes: usize| bytes / usize::from(divisor);
    let topic = Topic { partitions, cache_bytes: scaled(SIXTY_PARTITIONS.cache_bytes), ..SIXTY_PARTITIONS };
    let cluster = topic.start();
    let replay = Reader::new(0..partitions, 64 * KIB, scaled(640 * KIB), scaled(30 * MIB));
    let replay = Reader { max_bytes: scaled(replay.max_bytes), ..replay };
    let rate = check("one replay", &cluster, topic, vec![replay.clone()], 48 * KIB);
    assert!(rate > 0.9 * replay.bytes_per_second as f64, "the consumer is not held back: {rate}");
    let slow = Reader::new(0..1, 64 * KIB, 10 * KIB, 512 * KIB);
    check("slow consumers", &cluster, topic, one_per_partition(partitions, &slow), 32 * KIB);
}

#[test]
fn replay_of_twelve_partitions_downloads_each_byte_once() {
    check_replay(5);
}

#[test]
#[ignore = "slow"]
fn replay_of_sixty_partitions_downloads_each_byte_once() {
    check_replay(1);
}

#[test]
#[ignore = "slow"]
fn replay_at_full_scale_downloads_each_byte_once() {
    let sixty =
        Topic { partition_bytes: 10 * MIB, segment_bytes: 10 * MIB, cache_bytes: 100 * MIB, ..SIXTY_PARTITIONS };
    let large_batches = Topic { batch_bytes: 1_000_000, segment_bytes: 10_000_000, shards: 4, ..sixty };
    let wide = Topic { partitions: 300, partition_bytes: 2 * MIB, segment_bytes: 2 * MIB, ..sixty };
    let wide_large_batches = Topic { batch_bytes: 1_000_000, segment_bytes: 2_000_000, shards: 4, ..wide };
    for topic in [sixty, large_batches, wide, wide_large_batches] {
        let cluster = topic.start();
        let replay = Reader::new(0..topic.partitions, MIB, 10_000_000, 450 * MIB);
        check("one replay", &cluster, topic, vec![replay], 256 * KIB);
        let slow = Reader::new(0..1, MIB, 160 * KIB, 8 * MIB);
        check("slow consumers", &cluster, topic, one_per_partition(topic.partitions, &slow), 128 * KIB);
    }
}

#[test]
#[ignore = "slow"]
fn small_cache_on_several_shards_serves_any_fetch_size() {
    let topic = Topic { cache_bytes: 4 * MIB, shards: 4, ..SIXTY_PARTITIONS };
    let cluster = topic.start();
    let wide = Reader::new(0..60, MIB, 4 * MIB, 30 * MIB);
    let group =
        |reader: &Reader| (0..12).map(|it| Reader { partitions: it * 5..it * 5 + 5, ..reader.clone() }).collect();
    let cases = [
        ("large fetches", vec![wide.clone()], 48 * KIB),
        ("small responses", vec![Reader { max_bytes: 64 * KIB, total_bytes: 10 * MIB, ..wide.clone() }], 12 * KIB),
        ("fetch.min.bytes", vec![Reader { min_bytes: 1 << 30, ..wide.clone() }], 32 * KIB),
        ("read_committed", vec![Reader { isolation_level: 1, ..wide.clone() }], 48 * KIB),
        ("fetches below the batch size", vec![Reader::new(0..60, KIB, 256 * KIB, 8 * MIB)], 12 * KIB),
        ("slow consumers", one_per_partition(60, &Reader::new(0..1, MIB, 20 * KIB, 512 * KIB)), 16 * KIB),
        ("slow group", group(&Reader::new(0..5, MIB, 50 * KIB, 2 * MIB)), 16 * KIB),
    ];
    for (name, readers, bytes_per_get) in cases {
        check(name, &cluster, topic, readers, bytes_per_get);
    }
}

#[test]
#[ignore = "slow"]
fn hundreds_of_partitions_with_small_batches_share_a_small_cache() {
    let topic = Topic {
        partitions: 200,
        partition_bytes: 128 * KIB,
        segment_bytes: 64 * KIB,
        batch_bytes: 4 * KIB,
        cache_bytes: 4 * MIB,
        shards: 2,
    };
    let cluster = topic.start();
    check("one consumer", &cluster, topic, vec![Reader::new(0..200, MIB, MIB, 20 * MIB)], 16 * KIB);
    check("small fetches", &cluster, topic, vec![Reader::new(0..200, 4 * KIB, MIB, 20 * MIB)], 8 * KIB);
    let slow = Reader::new(0..1, 4 * KIB, 2 * KIB, 96 * KIB);
    check("200 slow consumers", &cluster, topic, one_per_partition(200, &slow), 8 * KIB);
}

#[test]
#[ignore = "slow"]
fn consumers_that_seek_pause_or_share_a_partition_waste_little() {
    let topic = Topic {
        partitions: 1,
        partition_bytes: 64 * MIB,
        segment_bytes: 16 * MIB,
        batch_bytes: 64 * KIB,
        cache_bytes: 4 * MIB,
        shards: 1,
    };
    let cluster = topic.start();
    let reader = Reader::new(0..1, 128 * KIB, FAST, 16 * MIB);
    for fetches in [1, 8, 30] {
        let seeking = Reader { interruption: Some((fetches, Duration::ZERO, 20)), ..reader.clone() };
        check(&format!("seeks after {fetches} fetches"), &cluster, topic, vec![seeking], 64 * KIB);
    }
    let at = |start| Reader { start, bytes_per_second: 256 * KIB, total_bytes: 8 * MIB, ..reader.clone() };
    check("six positions", &cluster, topic, (0..6).map(|number| at(number * 160)).collect(), 64 * KIB);
    let pausing = Reader { interruption: Some((16, 35 * SECOND, 0)), bytes_per_second: FAST, ..at(0) };
    let beside = Reader { total_bytes: 32 * MIB, ..at(400) };
    check("pauses", &cluster, topic, vec![pausing, beside], 64 * KIB);
}

#[test]
#[ignore = "slow"]
fn fast_consumer_gets_parallel_gets_of_large_ranges() {
    let topic = Topic {
        partitions: 1,
        partition_bytes: 128 * MIB,
        segment_bytes: 32 * MIB,
        batch_bytes: 512 * KIB,
        cache_bytes: 64 * MIB,
        shards: 1,
    };
    let cluster = topic.start();
    cluster.tier.change_faults(|faults| faults.extra_latency = Duration::from_millis(175));
    let rate = check("fast consumer", &cluster, topic, vec![Reader::new(0..1, MIB, FAST, 128 * MIB)], 3 * MIB / 2);
    // A GET takes about 200 ms. The window is still growing at the end of this short read.
    assert!(rate > 22e6, "{rate}");
}
