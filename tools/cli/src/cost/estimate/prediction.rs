//! Prices a [`ClusterSample`] on Apache Kafka and on Sakia, with the same leaders and replicas in the same zones.
//! On Sakia, all partitions of a leader have the same followers, however widely Kafka has scattered them.
//!
//! The partitions that a broker leads share its objects. The bucket is therefore priced per broker with the cost model,
//! and apportioned by bytes. A broker whose objects would cost more than they save replicates directly, as it does with
//! adaptive replication. All amounts are in dollars per month.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_remote::cost::model::{Clients, RelayEstimate, UploadSettings, Workload, replication_costs};
use sakia_remote::cost::{LARGE_BATCH_BYTES, MEDIUM_BATCH_BYTES, Prices};
use sakia_remote::profile::StoreProfile;
use serde::Serialize;

use super::AssumedArgs;
use super::sample::{ClusterSample, PartitionSample, TopicSample};

/// The size of a record and of a batch in a topic whose batches could not be read.
pub(super) const ASSUMED_RECORD_BYTES: f64 = 1024.0;

/// The most batches that an idempotent producer has in flight for one partition.
const BATCHES_IN_FLIGHT: f64 = 5.0;

/// The default `batch.size` of the Java producer. A producer is assumed to allow at least this.
const DEFAULT_BATCH_BYTES: f64 = 16_384.0;

/// A partition is examined for throttled producers only if its sample has this many batches. Fewer do not show how its
/// producers share its rate. This also excludes producers of large batches, which a broker keeps on the bucket.
const JUDGED_BATCHES_MIN: u32 = 6;

/// The size of the object whose PUT and GET make up the default commit latency.
const LATENCY_OBJECT_BYTES: u64 = 1 << 20;

pub(super) struct Prediction {
    pub zones: u32,
    /// Whether a broker has no `broker.rack`, so that the zones come from `--zones`.
    pub has_assumed_zones: bool,
    /// Sorted by their cost on Kafka, the highest first.
    pub topics: Vec<TopicEstimate>,
    pub throttled_producers: Vec<ThrottledProducer>,
    /// The latency by which the producers were judged.
    pub commit_latency: Duration,
    /// The median latency that the bucket adds to `acks=all` without relays, averaged over the bytes that can use it.
    pub added_latency: Option<Duration>,
}

#[derive(Serialize, Default, Debug)]
pub(super) struct TopicEstimate {
    pub topic: String,
    pub bytes_per_second: f64,
    /// The mean size of a batch, or `None` if none could be read.
    pub batch_bytes: Option<f64>,
    pub has_keys: bool,
    pub consumer_groups: u32,
    /// What crosses zones today, for replication, producers and consumers.
    pub cross_zone_bytes_per_second: f64,
    pub kafka: f64,
    /// With default settings and unchanged clients.
    pub sakia: f64,
    /// With larger batches for the throttled producers, and with relays where they pay.
    pub sakia_tuned: f64,
    pub uses_relays: bool,
}

/// An idempotent producer that cannot reach its rate on a partition at the bucket's commit latency.
#[derive(Serialize, Debug)]
pub(super) struct ThrottledProducer {
    pub topic: String,
    pub partition: i32,
    pub producer_id: i64,
    pub bytes_per_second: f64,
    pub bucket_bytes_per_second: f64,
    /// The recommended `batch.size`.
    pub batch_size: u32,
}

/// The traffic of one partition. Rates are in bytes per second.
struct PartitionLoad<'a> {
    /// The position of the partition's topic in [`Prediction::topics`].
    topic: usize,
    sample: &'a PartitionSample,
    rate: f64,
    batch_bytes: f64,
    is_throttled: bool,
    cross_zone_replication: f64,
    cross_zone_producers: f64,
    /// The part of `cross_zone_producers` from the zones without a replica, which have no relay either.
    producers_without_relay: f64,
    cross_zone_consumers: f64,
}

/// A broker's monthly cost of the bucket, divided by the produce rate of its partitions in bytes per second.
/// Multiplying it by the rate of one partition gives that partition's share.
#[derive(Clone, Copy)]
struct BucketPrice {
    replication: f64,
    relays: f64,
    added_latency: Duration,
}

impl Prediction {
    pub fn new(sample: &ClusterSample, assumed: &AssumedArgs, settings: &UploadSettings, prices: &Prices) -> Self {
        let zones = Zones::of(sample, assumed.zones);
        let typical = settings.interval + StoreProfile::for_prices(prices).put_and_get_latency(LATENCY_OBJECT_BYTES);
        let commit_latency = assumed.commit_latency_ms.map_or(typical, Duration::from_millis);
        let mut topics = Vec::new();
        let mut throttled_producers = Vec::new();
        let mut loads_by_leader = BTreeMap::<i32, Vec<PartitionLoad<'_>>>::new();
        for (name, topic) in &sample.topics {
            let (estimate, bytes_per_offset) = describe_topic(name, topic, assumed);
            let throttled = find_throttled(name, topic, bytes_per_offset, commit_latency);
            let stays_in_zone = assumed.rack_aware_producers && !estimate.has_keys;
            for partition in &topic.partitions {
                let rate = partition.offsets_per_second * bytes_per_offset;
                let consumer_zones = if assumed.rack_aware_consumers { zones.spanned_by(partition) } else { 1 };
                loads_by_leader.entry(partition.leader).or_default().push(PartitionLoad {
                    topic: topics.len(),
                    sample: partition,
                    rate,
                    batch_bytes: estimate.batch_bytes.unwrap_or(ASSUMED_RECORD_BYTES),
                    // Most partitions are not read. One that is as busy as a throttled one is taken to be throttled.
                    is_throttled: throttled.iter().any(|producer| {
                        let is_unread = partition.batches.batches == 0;
                        producer.partition == partition.index || is_unread && rate > producer.bucket_bytes_per_second
                    }),
                    cross_zone_replication: rate * zones.remote_followers(partition) as f64,
                    cross_zone_producers: if stays_in_zone { 0.0 } else { rate * zones.share_outside(1) },
                    producers_without_relay: rate * zones.share_outside(zones.spanned_by(partition)),
                    cross_zone_consumers: rate
                        * f64::from(estimate.consumer_groups)
                        * zones.share_outside(consumer_zones),
                });
            }
            topics.push(estimate);
            throttled_producers.extend(throttled);
        }

        let mut bucket_rate = 0.0;
        let mut weighted_latency = 0.0;
        for loads in loads_by_leader.values() {
            let price = |is_tuned| {
                let loads: Vec<_> = loads.iter().filter(|load| load.can_use_bucket(is_tuned)).collect();
                bucket_price(&loads, &zones, settings, prices)
            };
            let unchanged = price(false);
            let tuned = price(true);
            for load in loads {
                load.add_to(&mut topics[load.topic], unchanged, tuned, prices);
                if let Some(price) = tuned.filter(|_| load.can_use_bucket(true)) {
                    bucket_rate += load.rate;
                    weighted_latency += load.rate * price.added_latency.as_secs_f64();
                }
            }
        }
        topics.sort_by(|one, other| other.kafka.total_cmp(&one.kafka));
        Self {
            zones: zones.count,
            has_assumed_zones: zones.is_assumed,
            topics,
            throttled_producers,
            commit_latency,
            added_latency: (bucket_rate > 0.0).then(|| Duration::from_secs_f64(weighted_latency / bucket_rate)),
        }
    }
}

impl PartitionLoad<'_> {
    fn can_use_bucket(&self, is_tuned: bool) -> bool {
        self.cross_zone_replication > 0.0 && (is_tuned || !self.is_throttled)
    }

    fn add_to(
        &self,
        topic: &mut TopicEstimate,
        plain: Option<BucketPrice>,
        tuned: Option<BucketPrice>,
        prices: &Prices,
    ) {
        let direct = prices.cross_zone_per_month(self.cross_zone_replication);
        let producers = prices.cross_zone_per_month(self.cross_zone_producers);
        let consumers = prices.cross_zone_per_month(self.cross_zone_consumers);
        let replication = |price: Option<BucketPrice>| price.map_or(direct, |price| price.replication * self.rate);
        let plain = plain.filter(|_| self.can_use_bucket(false));
        let tuned = tuned.filter(|_| self.can_use_bucket(true));
        let without_relay = prices.cross_zone_per_month(self.producers_without_relay);
        let relays = tuned.map(|price| price.relays * self.rate + without_relay).filter(|relays| *relays < producers);

        topic.bytes_per_second += self.rate;
        topic.cross_zone_bytes_per_second +=
            self.cross_zone_replication + self.cross_zone_producers + self.cross_zone_consumers;
        topic.kafka += direct + producers + consumers;
        topic.sakia += replication(plain) + producers + consumers;
        topic.sakia_tuned += replication(tuned) + relays.unwrap_or(producers) + consumers;
        topic.uses_relays |= relays.is_some();
    }
}

/// Returns an estimate without any traffic yet, and the topic's bytes per offset.
fn describe_topic(name: &str, topic: &TopicSample, assumed: &AssumedArgs) -> (TopicEstimate, f64) {
    let samples = || topic.partitions.iter().map(|partition| &partition.batches);
    let batches: u32 = samples().map(|sample| sample.batches).sum();
    let bytes: f64 = samples().map(|sample| sample.bytes).sum();
    let offsets: f64 = samples().map(|sample| sample.offsets).sum();
    let estimate = TopicEstimate {
        topic: name.to_owned(),
        batch_bytes: (batches > 0).then(|| bytes / f64::from(batches)),
        has_keys: samples().any(|sample| sample.has_keys),
        consumer_groups: assumed.consumer_groups.unwrap_or(topic.consumer_groups),
        ..TopicEstimate::default()
    };
    (estimate, if batches > 0 { bytes / offsets } else { ASSUMED_RECORD_BYTES })
}

/// Applies the formula of "Configure the producers" in docs/TUNING.md to each producer in the batches that were read.
fn find_throttled(name: &str, topic: &TopicSample, bytes_per_offset: f64, latency: Duration) -> Vec<ThrottledProducer> {
    let capacity = |batch_bytes: f64| BATCHES_IN_FLIGHT * batch_bytes / latency.as_secs_f64();
    let mut throttled = Vec::new();
    for partition in topic.partitions.iter().filter(|partition| partition.batches.batches >= JUDGED_BATCHES_MIN) {
        for (&producer_id, producer) in &partition.batches.producers {
            let share = producer.bytes / partition.batches.bytes;
            let bytes_per_second = partition.offsets_per_second * bytes_per_offset * share;
            let bucket_bytes_per_second = capacity(producer.largest_batch_bytes.max(DEFAULT_BATCH_BYTES));
            if bytes_per_second > bucket_bytes_per_second {
                let is_medium_enough = capacity(f64::from(MEDIUM_BATCH_BYTES)) >= 2.0 * bytes_per_second;
                throttled.push(ThrottledProducer {
                    topic: name.to_owned(),
                    partition: partition.index,
                    producer_id,
                    bytes_per_second,
                    bucket_bytes_per_second,
                    batch_size: if is_medium_enough { MEDIUM_BATCH_BYTES } else { LARGE_BATCH_BYTES },
                });
            }
        }
    }
    throttled
}

/// Prices the objects of the broker that leads `loads`. Returns `None` if it would replicate them directly.
fn bucket_price(
    loads: &[&PartitionLoad<'_>],
    zones: &Zones,
    settings: &UploadSettings,
    prices: &Prices,
) -> Option<BucketPrice> {
    if loads.is_empty() {
        return None;
    }
    let sum = |of: fn(&PartitionLoad<'_>) -> f64| loads.iter().map(|load| of(load)).sum::<f64>();
    let rate = sum(|load| load.rate);
    let followers = (sum(|load| load.rate * (load.sample.replicas.len() - 1) as f64) / rate).round() as u32;
    // Partitions with a lower replication factor use some of the followers of those with the highest.
    let follower_brokers = saturating_count(loads.iter().map(|load| load.sample.replicas.len() - 1).max()?);
    let workload = Workload {
        request_bytes: rate / sum(|load| load.rate / load.batch_bytes),
        partitions: saturating_count(loads.len()),
        follower_brokers,
        store: StoreProfile::for_prices(prices),
        ..Workload::new(rate, followers)
    };
    let traffic = workload.traffic(settings, prices);
    let bucket = replication_costs(&traffic, prices).total().remote_wal;
    if bucket >= prices.cross_zone_per_month(sum(|load| load.cross_zone_replication)) {
        return None;
    }
    let clients =
        Clients { zones: zones.count, rack_aware_producers: false, consumer_groups: 0, rack_aware_consumers: false };
    // A broker relays to the leaders that it follows, and it follows as many as it has followers.
    let relays = RelayEstimate::of(&workload, clients, follower_brokers, settings, prices);
    Some(BucketPrice {
        replication: bucket / rate,
        relays: relays.bucket / rate,
        added_latency: workload.added_latency(&traffic, settings),
    })
}

fn saturating_count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// The zone of each broker. Clients are taken to be spread evenly over the same zones.
struct Zones {
    by_broker: BTreeMap<i32, String>,
    count: u32,
    is_assumed: bool,
}

impl Zones {
    /// Unless every broker has a rack, the brokers are assigned to `assumed_zones` in turn, in the order of their IDs.
    fn of(sample: &ClusterSample, assumed_zones: u16) -> Self {
        let racks: Option<BTreeMap<_, _>> = sample.racks.iter().map(|(id, rack)| Some((*id, rack.clone()?))).collect();
        let is_assumed = racks.is_none();
        let in_turn = || sample.racks.keys().zip((0..assumed_zones).cycle()).map(|(id, zone)| (*id, zone.to_string()));
        let by_broker = racks.unwrap_or_else(|| in_turn().collect());
        let count = saturating_count(by_broker.values().collect::<BTreeSet<_>>().len()).max(1);
        Self { by_broker, count, is_assumed }
    }

    /// Returns the zones of the replicas. Metadata omits a broker that is down, and it receives no records.
    fn of_replicas<'a>(&'a self, partition: &'a PartitionSample) -> impl Iterator<Item = &'a String> {
        partition.replicas.iter().filter_map(|id| self.by_broker.get(id))
    }

    fn remote_followers(&self, partition: &PartitionSample) -> usize {
        let leader_zone = self.by_broker.get(&partition.leader);
        self.of_replicas(partition).filter(|zone| Some(*zone) != leader_zone).count()
    }

    fn spanned_by(&self, partition: &PartitionSample) -> u32 {
        saturating_count(self.of_replicas(partition).collect::<BTreeSet<_>>().len())
    }

    /// Returns the share of the clients that are in none of `zones` given zones.
    fn share_outside(&self, zones: u32) -> f64 {
        f64::from(self.count - zones) / f64::from(self.count)
    }
}
