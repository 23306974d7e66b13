//! Estimates the monthly cost of one broker with direct replication and with replication through the remote WAL.
//!
//! This is a model of a steady, hypothetical workload; a running broker counts its actual usage instead.
//! [`Workload::traffic`] applies the rules by which the combiner cuts objects, and [`estimate`] prices the result. The
//! tests in `engine/simulator/tests/wal/cost.rs` compare the traffic with that of running brokers.
//!
//! [`KIP_TRAFFIC`] at [`KIP_PRICES`] reproduces the cost table of KIP-1176 to the dollar. That table omits GET requests
//! and transfer charges, which were zero for objects below 512 KB at the time.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::rate_limit::PutRateLimitConfig;
use super::{GIB, MONTH_SECONDS, Prices};
use crate::limits::{BACKLOG_BYTES_PER_UPLOAD, OBJECT_BYTES_MAX};
use crate::profile::StoreProfile;
use crate::wal::get::range_count;
use crate::wal::object::{MANIFEST_FIXED_LENGTH, PRELUDE_LENGTH, SLICE_ENTRY_LENGTH};
use crate::wal::pack::pacing::{full_bytes, target_latency};

/// Garbage collection lists the bucket every ten minutes. Its deletions are free.
const LISTS_PER_SECOND: f64 = 1.0 / 600.0;

/// The range in which [`Workload::break_even`] searches, in bytes per second.
const BREAK_EVEN_RANGE: RangeInclusive<f64> = 1e3..=1e10;

/// The settings of a broker that determine its requests to the bucket.
#[derive(Clone, PartialEq, Debug)]
pub struct UploadSettings {
    /// The length of a batching window.
    pub interval: Duration,
    /// The upper bound on the size at which an object is uploaded before its window ends.
    pub upload_bytes: usize,
    /// The longest time for which the PUT rate limit may delay records.
    pub delay_max: Duration,
    pub put_limit: PutRateLimitConfig,
    /// The number of concurrent uploads at any load and under high load.
    pub puts_in_flight: RangeInclusive<usize>,
    /// The maximum percentage of PUT requests that are hedged.
    pub put_hedge_percent: u64,
    /// The maximum percentage of GET requests that are hedged.
    pub get_hedge_percent: u64,
    /// How long objects are stored.
    pub retention: Duration,
}

/// The produce workload of the partitions that one broker leads. All numbers must be positive, except for the counts of
/// followers.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Workload {
    /// Bytes of record batches produced per second.
    pub bytes_per_second: f64,
    /// The record bytes that one produce request has for one partition. Objects consist of whole requests.
    pub request_bytes: f64,
    /// The number of partitions that receive records.
    pub partitions: u32,
    /// The followers of each partition.
    pub followers: u32,
    /// Those of the followers that are in another zone than the leader.
    pub cross_zone_followers: u32,
    /// The number of brokers over which the followers are spread evenly. It is at least `followers`.
    pub follower_brokers: u32,
    /// 2 if topics with and without `remote.wal.ack=object` share the load equally, because they do not share objects.
    pub streams: u32,
    /// The compression ratio of records in WAL objects. 1 means no compression.
    pub compression_ratio: f64,
    /// The speed of the store, which determines the size of the objects under high load.
    pub store: StoreProfile,
}

/// The rule that determines the size of the objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ObjectCut {
    /// Requests are so rare that each becomes an object.
    Request,
    /// The batching window ends.
    Interval,
    /// The object reaches the size that the store takes in about one window, or `upload_bytes`.
    Size,
    /// The object waits for one of the concurrent uploads to finish.
    Concurrency,
    /// The object waits for the PUT rate limit or the budget.
    PutLimit,
    /// The object reaches the largest size that the broker builds.
    Full,
}

/// What a broker sends, and what its followers download, per second.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Traffic {
    /// Bytes of record batches produced.
    pub record_bytes: f64,
    /// The bytes that direct replication would send to other zones.
    pub cross_zone_bytes: f64,
    pub objects: f64,
    /// The size of an object, after compression and with its manifest. This is not a rate.
    pub object_size: f64,
    /// Why the objects have this size.
    pub cut: ObjectCut,
    /// PUT requests, including hedged ones.
    pub puts: f64,
    /// GET requests, including hedged ones.
    pub gets: f64,
    pub lists: f64,
    /// Bytes uploaded, including hedged requests.
    pub written_bytes: f64,
    /// Bytes downloaded, including hedged requests.
    pub read_bytes: f64,
    /// How long objects are stored.
    pub retention: Duration,
}

impl Workload {
    /// Returns a workload of small requests to 16 partitions whose followers are on the same brokers in other zones.
    /// Small requests and a fast bucket make the most objects, so these defaults do not understate the cost.
    pub const fn new(bytes_per_second: f64, followers: u32) -> Self {
        Self {
            bytes_per_second,
            request_bytes: 1024.0,
            partitions: 16,
            followers,
            cross_zone_followers: followers,
            follower_brokers: followers,
            streams: 1,
            compression_ratio: 1.0,
            store: StoreProfile::S3_EXPRESS,
        }
    }

    /// Returns the requests and bytes of this workload. The prices matter only with a monthly budget.
    pub fn traffic(&self, settings: &UploadSettings, prices: &Prices) -> Traffic {
        let rate_max = settings.put_limit.puts_second_max.map_or(f64::INFINITY, f64::from);
        let mut traffic = self.traffic_within(settings, rate_max);
        let Some(budget) = settings.put_limit.dollars_month_max else { return traffic };
        if prices.puts_1000 <= 0.0 {
            return traffic;
        }
        // Like the rate limiter, spend on PUTs what the other costs leave. They include GETs, which fall with the PUTs.
        for _ in 0..16 {
            let put_price = prices.puts_1000 / 1000.0 * MONTH_SECONDS;
            let others = replication_costs(&traffic, prices).total().remote_wal - traffic.puts * put_price;
            traffic = self.traffic_within(settings, rate_max.min((budget - others).max(0.0) / put_price));
        }
        traffic
    }

    /// Returns the throughput in bytes per second from which on the remote WAL is cheaper than direct replication, or
    /// `None` if it is not cheaper at high throughput. The result is accurate to 0.5%.
    pub fn break_even(&self, settings: &UploadSettings, prices: &Prices) -> Option<f64> {
        let saves = |bytes_per_second: &f64| {
            let traffic = Self { bytes_per_second: *bytes_per_second, ..*self }.traffic(settings, prices);
            let total = replication_costs(&traffic, prices).total();
            total.remote_wal < total.direct
        };
        let rates = std::iter::successors(Some(*BREAK_EVEN_RANGE.end()), |rate| Some(rate / 1.005));
        let rates = rates.take_while(|rate| BREAK_EVEN_RANGE.contains(rate));
        rates.take_while(saves).last()
    }

    fn traffic_within(&self, settings: &UploadSettings, puts_max: f64) -> Traffic {
        // A store whose latency is steady uses half of the budget for hedging.
        let hedged = |percent: u64| 1.0 + percent as f64 / 200.0;
        let put_attempts = hedged(settings.put_hedge_percent);
        let get_attempts = hedged(settings.get_hedge_percent);
        let (records, cut) = self.records_per_object(settings, puts_max / put_attempts);
        let objects = self.bytes_per_second / records;
        let slices = (records / self.request_bytes).min(f64::from(self.partitions.div_ceil(self.streams)));
        let head = f64::from(PRELUDE_LENGTH + MANIFEST_FIXED_LENGTH) + slices * f64::from(SLICE_ENTRY_LENGTH);
        let object_size = head + records / self.compression_ratio;
        // Each broker with a slice in the object reads it up to its last slice. Slices are ordered by their followers,
        // so that most brokers can stop before the end.
        let followers = f64::from(self.followers);
        let readers = f64::from(self.follower_brokers).min(slices * followers);
        let copies_read = readers - (readers - followers) / (followers + 1.0);
        Traffic {
            record_bytes: self.bytes_per_second,
            cross_zone_bytes: self.bytes_per_second * f64::from(self.cross_zone_followers),
            objects,
            object_size,
            cut,
            puts: objects * put_attempts,
            gets: objects * readers * self.gets_per_download(object_size, settings) * get_attempts,
            lists: LISTS_PER_SECOND,
            written_bytes: objects * object_size * put_attempts,
            read_bytes: objects * object_size * copies_read * get_attempts,
            retention: settings.retention,
        }
    }

    /// Returns how much longer a producer with `acks=all` waits than with direct replication, at the median: for its
    /// object to be cut, for one PUT and for one GET. Waiting for slower objects before its own comes on top.
    pub fn added_latency(&self, traffic: &Traffic, settings: &UploadSettings) -> Duration {
        let spacing = if traffic.cut == ObjectCut::Request { 0.0 } else { f64::from(self.streams) / traffic.objects };
        let range_size = traffic.object_size / self.gets_per_download(traffic.object_size, settings);
        Duration::from_secs_f64(spacing.min(settings.delay_max.as_secs_f64()) / 2.0)
            + self.store.put.median_latency(traffic.object_size as u64)
            + self.store.get.median_latency(range_size as u64)
    }

    /// Returns the size of a full object once the broker has measured its store.
    fn full_bytes(&self, settings: &UploadSettings) -> usize {
        let transfer = target_latency(settings.interval).saturating_sub(self.store.put.base);
        let measured = transfer.as_secs_f64() * self.store.put.bytes_per_second * self.compression_ratio;
        full_bytes(measured as usize, settings.interval, settings.upload_bytes)
    }

    fn gets_per_download(&self, object_size: f64, settings: &UploadSettings) -> f64 {
        range_count(object_size as usize, self.full_bytes(settings)) as f64
    }

    /// Returns the record bytes in an object, by the rules of the packer, the PUT slots and the rate limiter.
    fn records_per_object(&self, settings: &UploadSettings, objects_max: f64) -> (f64, ObjectCut) {
        let stream_rate = self.bytes_per_second / f64::from(self.streams);
        let in_window = stream_rate * settings.interval.as_secs_f64();
        let full_bytes = self.full_bytes(settings);
        let at_size_limit = (full_bytes as f64 / self.request_bytes).ceil() * self.request_bytes;
        let due =
            if in_window < at_size_limit { (in_window, ObjectCut::Interval) } else { (at_size_limit, ObjectCut::Size) };
        // The uploads in flight together hold the bytes of one latency. Each extra slot needs a larger backlog.
        let put = self.store.put;
        let mean_base = put.base_latency(due.0 as u64).as_secs_f64() * (put.sigma * put.sigma / 2.0).exp();
        let transferring_slots = self.bytes_per_second / self.compression_ratio / put.bytes_per_second;
        let with_slots = |slots: usize| {
            let backlog =
                if slots > *settings.puts_in_flight.start() { (slots - 1) * BACKLOG_BYTES_PER_UPLOAD } else { 0 };
            let per_slot = self.bytes_per_second * mean_base / (slots as f64 - transferring_slots).max(0.0);
            per_slot.max(backlog.min(full_bytes) as f64)
        };
        let for_slots = settings.puts_in_flight.clone().map(with_slots).fold(f64::INFINITY, f64::min);
        let for_limit = (self.bytes_per_second / objects_max).min(stream_rate * settings.delay_max.as_secs_f64());
        let delays = [(for_slots, ObjectCut::Concurrency), (for_limit, ObjectCut::PutLimit)];
        let (bytes, cut) =
            delays.into_iter().fold(due, |longest, delay| if delay.0 > longest.0 { delay } else { longest });
        let full = OBJECT_BYTES_MAX as f64;
        if bytes.min(full) < self.request_bytes {
            (self.request_bytes, ObjectCut::Request)
        } else if bytes > full {
            (full, ObjectCut::Full)
        } else {
            (bytes, cut)
        }
    }
}

/// The producers and consumers of a [`Workload`], which are spread evenly over the zones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Clients {
    /// The number of zones, which is at least 1.
    pub zones: u32,
    /// Whether producers write only to leaders in their own zone (KIP-1123).
    pub rack_aware_producers: bool,
    /// The number of consumer groups, each of which reads every record once.
    pub consumer_groups: u32,
    /// Whether consumers read from a replica in their own zone if there is one (KIP-392).
    pub rack_aware_consumers: bool,
}

impl Clients {
    /// Returns the monthly cost of their cross-zone traffic, which does not depend on how records are replicated.
    pub fn costs(&self, workload: &Workload, prices: &Prices) -> [LineItem; 2] {
        let all_records = prices.cross_zone_per_month(workload.bytes_per_second);
        let line = |name, copies: u32, zones_served: u32| {
            let crossing = f64::from(self.zones.saturating_sub(zones_served)) / f64::from(self.zones);
            let dollars = all_records * f64::from(copies) * crossing;
            LineItem { name, direct: dollars, remote_wal: dollars }
        };
        let producer_zones = if self.rack_aware_producers { self.zones } else { 1 };
        let consumer_zones = if self.rack_aware_consumers { 1 + workload.cross_zone_followers } else { 1 };
        [
            line("producers across zones", 1, producer_zones),
            line("consumers across zones", self.consumer_groups, consumer_zones),
        ]
    }
}

/// What relays change for the producers of a workload, in dollars per broker and month.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct RelayEstimate {
    /// The cross-zone traffic of the producers whose zone has a follower, and so a relay.
    pub avoided: f64,
    /// What the relayed slices add to the cost of the bucket.
    pub bucket: f64,
}

impl RelayEstimate {
    /// Prices the relayed slices of a broker that has as many producers as the others, and relays to `leaders` brokers.
    ///
    /// They share the objects of the broker's own partitions, so they add PUTs only if they fill those.
    pub fn of(workload: &Workload, clients: Clients, leaders: u32, settings: &UploadSettings, prices: &Prices) -> Self {
        let relay_zones =
            if clients.rack_aware_producers { 0 } else { workload.cross_zone_followers.min(clients.zones - 1) };
        let bytes = workload.bytes_per_second * f64::from(relay_zones) / f64::from(clients.zones);
        let own = workload.traffic(settings, prices);
        let all =
            Workload { bytes_per_second: workload.bytes_per_second + bytes, ..*workload }.traffic(settings, prices);
        let slices = bytes / workload.request_bytes;
        let downloads = (all.objects * f64::from(leaders)).min(slices);
        let added = Traffic {
            objects: all.objects,
            object_size: bytes / all.objects,
            puts: all.puts - own.puts,
            gets: downloads + (all.gets - own.gets),
            lists: 0.0,
            written_bytes: bytes * all.puts / all.objects,
            read_bytes: bytes,
            ..own
        };
        Self {
            avoided: prices.cross_zone_per_month(bytes),
            bucket: replication_costs(&added, prices).total().remote_wal,
        }
    }

    /// Returns the saving, which is negative if relays cost more than they avoid.
    pub fn saving(self) -> f64 {
        self.avoided - self.bucket
    }
}

/// The instance and the disk of a broker. Prices are in US dollars.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct BrokerMachine {
    /// The instance price per hour.
    pub instance_hour: f64,
    /// The disk price per GiB-month.
    pub disk_gib_month: f64,
    /// Local disk retention with direct replication, in hours.
    pub disk_hours_direct: f64,
    /// Local disk retention with the remote WAL, in hours.
    pub disk_hours: f64,
}

impl BrokerMachine {
    fn disk_cost(&self, bytes_per_second: f64, hours: f64) -> f64 {
        hours * 3600.0 * bytes_per_second / GIB * self.disk_gib_month
    }
}

const KIP_BYTES_PER_SECOND: f64 = 112.0 * GIB / 3600.0;

/// The traffic of the KIP-1176 table: 112 GiB per hour, one object every 10 ms, and one follower in another zone.
pub const KIP_TRAFFIC: Traffic = Traffic {
    record_bytes: KIP_BYTES_PER_SECOND,
    cross_zone_bytes: KIP_BYTES_PER_SECOND,
    objects: 100.0,
    object_size: KIP_BYTES_PER_SECOND / 100.0,
    cut: ObjectCut::Interval,
    puts: 100.0,
    gets: 100.0,
    lists: 0.0,
    written_bytes: KIP_BYTES_PER_SECOND,
    read_bytes: KIP_BYTES_PER_SECOND,
    retention: Duration::from_secs(3600),
};

/// An i3en.2xlarge instance with gp3 volumes in us-east-1, at on-demand prices.
pub const KIP_MACHINE: BrokerMachine =
    BrokerMachine { instance_hour: 0.904, disk_gib_month: 0.08, disk_hours_direct: 24.0, disk_hours: 12.0 };

/// S3 Express One Zone prices as used in the KIP-1176 table, which counts only PUT requests and storage.
pub const KIP_PRICES: Prices = Prices {
    list: "s3-express",
    source: Cow::Borrowed("S3 Express One Zone us-east-1, PUTs and storage only, KIP-1176, 2023-11"),
    puts_1000: 0.0025,
    gets_1000: 0.0,
    written_gib: 0.0,
    read_gib: 0.0,
    storage_gib_month: 0.16,
    cross_zone_gib: 0.02,
};

/// One line item of an estimate, in dollars per month.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LineItem {
    pub name: &'static str,
    pub direct: f64,
    pub remote_wal: f64,
}

#[derive(Clone, PartialEq, Debug)]
pub struct CostEstimate {
    pub lines: Vec<LineItem>,
}

impl CostEstimate {
    pub fn total(&self) -> LineItem {
        let sum = |of: fn(&LineItem) -> f64| self.lines.iter().map(of).sum();
        LineItem { name: "total", direct: sum(|line| line.direct), remote_wal: sum(|line| line.remote_wal) }
    }

    /// Returns the saving from the remote WAL as a percentage of the cost with direct replication.
    pub fn saving_percent(&self) -> f64 {
        let total = self.total();
        (1.0 - total.remote_wal / total.direct) * 100.0
    }
}

/// Returns the monthly cost of replication alone.
pub fn replication_costs(traffic: &Traffic, prices: &Prices) -> CostEstimate {
    let gib = |bytes_per_second: f64| bytes_per_second * MONTH_SECONDS / GIB;
    let thousands = |requests_per_second: f64| requests_per_second * MONTH_SECONDS / 1000.0;
    let stored_gib = traffic.objects * traffic.object_size * traffic.retention.as_secs_f64() / GIB;
    let bucket = |name, remote_wal| LineItem { name, direct: 0.0, remote_wal };
    let direct = prices.cross_zone_per_month(traffic.cross_zone_bytes);
    CostEstimate {
        lines: vec![
            LineItem { name: "replication across zones", direct, remote_wal: 0.0 },
            bucket("object storage", stored_gib * prices.storage_gib_month),
            bucket("PUT requests", thousands(traffic.puts) * prices.puts_1000),
            bucket("GET requests", thousands(traffic.gets) * prices.gets_1000),
            bucket("LIST requests", thousands(traffic.lists) * prices.puts_1000),
            bucket("bytes written to the bucket", gib(traffic.written_bytes) * prices.written_gib),
            bucket("bytes read from the bucket", gib(traffic.read_bytes) * prices.read_gib),
        ],
    }
}

/// Returns the monthly cost of the instance, of a disk for the records that the broker leads, and of replication.
pub fn estimate(traffic: &Traffic, machine: &BrokerMachine, prices: &Prices) -> CostEstimate {
    let instance = machine.instance_hour * MONTH_SECONDS / 3600.0;
    let disk = |hours| machine.disk_cost(traffic.record_bytes, hours);
    let mut lines = vec![
        LineItem { name: "instance", direct: instance, remote_wal: instance },
        LineItem { name: "disk", direct: disk(machine.disk_hours_direct), remote_wal: disk(machine.disk_hours) },
    ];
    lines.extend(replication_costs(traffic, prices).lines);
    CostEstimate { lines }
}

/// What a workload saves without its followers, which `remote.wal.ack=object` makes possible, in dollars per month.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct OneReplicaSaving {
    /// The followers' downloads, less what consumers pay more if they have read from followers. It can be negative.
    pub traffic: f64,
    /// The followers' disks, which [`estimate`] does not include.
    pub disks: f64,
}

impl OneReplicaSaving {
    pub fn of(
        workload: &Workload,
        clients: Clients,
        settings: &UploadSettings,
        machine: &BrokerMachine,
        prices: &Prices,
    ) -> Self {
        let traffic_cost = |workload: &Workload| {
            let mut costs = replication_costs(&workload.traffic(settings, prices), prices);
            costs.lines.extend(clients.costs(workload, prices));
            costs.total().remote_wal
        };
        let alone = Workload { followers: 0, cross_zone_followers: 0, follower_brokers: 0, streams: 1, ..*workload };
        Self {
            traffic: traffic_cost(workload) - traffic_cost(&alone),
            disks: f64::from(workload.followers) * machine.disk_cost(workload.bytes_per_second, machine.disk_hours),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cost::{S3_EXPRESS_ONE_ZONE, S3_STANDARD, price_list};
    use crate::limits::UPLOAD_BYTES;

    const MIB: f64 = 1024.0 * 1024.0;

    #[test]
    fn one_replica_saves_downloads_and_disks_but_makes_rack_aware_consumers_cross_zones() {
        let saving = |rack_aware_consumers| {
            let clients = Clients { zones: 3, rack_aware_producers: false, consumer_groups: 1, rack_aware_consumers };
            let workload = Workload::new(30.0 * MIB, 2);
            OneReplicaSaving::of(&workload, clients, &settings(), &KIP_MACHINE, &S3_EXPRESS_ONE_ZONE)
        };
        // Each follower reads 75,938 GiB for $45.56 in 259 million GETs for $7.78, and stores 1,266 GiB for $101.25.
        assert_eq!([saving(false).traffic.round(), saving(false).disks.floor()], [107.0, 202.0]);
        assert_eq!((saving(false).traffic - saving(true).traffic).floor(), 1012.0);
    }

    #[test]
    fn relays_pay_for_transfer_and_downloads_but_not_for_puts() {
        let relay = |rack_aware_producers| {
            let clients = Clients { zones: 3, rack_aware_producers, consumer_groups: 1, rack_aware_consumers: true };
            RelayEstimate::of(&Workload::new(30.0 * MIB, 2), clients, 2, &settings(), &S3_EXPRESS_ONE_ZONE)
        };
        // 50,625 GiB are written for $162.00, read for $30.38 in 518 million GETs for $15.55, and stored for $7.73.
        assert_eq!([relay(false).avoided.floor(), relay(false).bucket.round()], [1012.0, 216.0]);
        assert_eq!(relay(true).saving(), 0.0);
    }

    #[test]
    fn relays_avoid_only_the_traffic_of_zones_with_a_follower() {
        let clients = Clients { zones: 3, rack_aware_producers: false, consumer_groups: 1, rack_aware_consumers: true };
        let avoided = |followers| {
            let workload = Workload::new(30.0 * MIB, followers);
            RelayEstimate::of(&workload, clients, 2, &settings(), &S3_EXPRESS_ONE_ZONE).avoided.floor()
        };
        assert_eq!([1, 2, 3].map(avoided), [506.0, 1012.0, 1012.0]);
    }

    /// The broker's defaults, without hedging.
    fn settings() -> UploadSettings {
        UploadSettings {
            interval: Duration::from_millis(10),
            upload_bytes: UPLOAD_BYTES,
            delay_max: Duration::from_millis(250),
            put_limit: PutRateLimitConfig::default(),
            puts_in_flight: 4..=64,
            put_hedge_percent: 0,
            get_hedge_percent: 0,
            retention: Duration::from_secs(3600),
        }
    }

    fn objects(workload: Workload, settings: &UploadSettings) -> (f64, ObjectCut) {
        let traffic = workload.traffic(settings, &S3_EXPRESS_ONE_ZONE);
        (traffic.objects.round(), traffic.cut)
    }

    #[test]
    fn reproduces_kip_1176_cost_table() {
        let estimate = estimate(&KIP_TRAFFIC, &KIP_MACHINE, &KIP_PRICES);
        let of = |name: &str| *estimate.lines.iter().find(|line| line.name == name).expect("the line item exists");
        let total = estimate.total();
        let amounts =
            [of("replication across zones").direct, of("PUT requests").remote_wal, total.direct, total.remote_wal];
        assert_eq!(amounts.map(|dollars| format!("{dollars:.2}")), ["1612.80", "648.00", "2478.72", "1424.32"]);
        assert_eq!(format!("{:.1}", estimate.saving_percent()), "42.5");
    }

    #[test]
    fn object_size_follows_the_rule_that_applies_at_each_throughput() {
        let at = |mib: f64| objects(Workload::new(mib * MIB, 1), &settings());
        assert_eq!(at(10.0 / 1024.0), (10.0, ObjectCut::Request));
        assert_eq!(at(30.0), (100.0, ObjectCut::Interval));
        assert_eq!(at(150.0), (100.0, ObjectCut::Interval));
        assert_eq!(at(2000.0), (1075.0, ObjectCut::Size));
        let on_standard = |mib: f64| Workload { store: StoreProfile::S3_STANDARD, ..Workload::new(mib * MIB, 1) };
        assert_eq!(objects(on_standard(30.0), &settings()), (60.0, ObjectCut::Concurrency));
        assert_eq!(objects(on_standard(400.0), &settings()), (400.0, ObjectCut::Size));
        let small = UploadSettings { upload_bytes: 512 << 10, ..settings() };
        assert_eq!(objects(Workload::new(400.0 * MIB, 1), &small), (800.0, ObjectCut::Size));
        assert_eq!(objects(Workload { streams: 2, ..Workload::new(30.0 * MIB, 1) }, &settings()).0, 200.0);
    }

    #[test]
    fn added_latency_is_half_the_time_between_objects_and_one_put_and_get() {
        let added_ms = |store| {
            let workload = Workload { store, ..Workload::new(30.0 * MIB, 2) };
            workload.added_latency(&workload.traffic(&settings(), &S3_STANDARD), &settings()).as_millis()
        };
        assert_eq!([StoreProfile::S3_EXPRESS, StoreProfile::S3_STANDARD].map(added_ms), [17, 109]);
    }

    #[test]
    fn put_limit_and_budget_hold_until_records_cannot_wait_or_objects_are_full() {
        let limited = |puts_second_max, dollars_month_max| UploadSettings {
            put_limit: PutRateLimitConfig { puts_second_max, dollars_month_max },
            ..settings()
        };
        let at = |mib: f64, rate| objects(Workload::new(mib * MIB, 1), &limited(Some(rate), None));
        assert_eq!([at(30.0, 20), at(1.0, 1)], [(20.0, ObjectCut::PutLimit), (4.0, ObjectCut::PutLimit)]);
        assert_eq!(at(400.0, 20), (50.0, ObjectCut::Full));
        let traffic = Workload::new(30.0 * MIB, 2).traffic(&limited(None, Some(500.0)), &S3_STANDARD);
        assert!((replication_costs(&traffic, &S3_STANDARD).total().remote_wal - 500.0).abs() < 0.01);
    }

    #[test]
    fn followers_on_more_brokers_need_more_gets_and_read_more_than_their_own_slices() {
        let workload = Workload { follower_brokers: 5, cross_zone_followers: 1, ..Workload::new(30.0 * MIB, 2) };
        let traffic = workload.traffic(&settings(), &S3_EXPRESS_ONE_ZONE);
        let ratios = [traffic.gets / traffic.puts, traffic.read_bytes / traffic.written_bytes];
        assert_eq!((ratios.map(f64::round), traffic.cross_zone_bytes), ([5.0, 4.0], 30.0 * MIB));
    }

    #[test]
    fn clients_cross_zones_unless_their_own_zone_can_serve_them() {
        let dollars = |is_rack_aware, followers| {
            let clients = Clients {
                zones: 3,
                rack_aware_producers: is_rack_aware,
                consumer_groups: 2,
                rack_aware_consumers: is_rack_aware,
            };
            clients.costs(&Workload::new(30.0 * MIB, followers), &S3_STANDARD).map(|line| line.direct.floor())
        };
        assert_eq!(dollars(false, 2), [1012.0, 2025.0]);
        assert_eq!([dollars(true, 1), dollars(true, 2)], [[0.0, 1012.0], [0.0, 0.0]]);
    }

    #[test]
    fn break_even_depends_on_the_prices() {
        let mib = |list| {
            let break_even = Workload::new(MIB, 1).break_even(&settings(), &price_list::named(list).unwrap());
            break_even.map(|rate| (rate / MIB).round())
        };
        assert_eq!(["s3-express", "s3"].map(mib), [Some(7.0), Some(28.0)]);
        assert_eq!(mib("azure"), None);
    }
}
