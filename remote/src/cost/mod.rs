//! Converts request and byte counts into estimated costs in US dollars.
//!
//! [`Prices::costs`] prices a broker's [`Usage`]. The result is exported as metrics and feeds the monthly budget of the
//! PUT rate limiter. [`model`] estimates the cost of a hypothetical workload, and [`adaptive`] chooses between the
//! remote WAL and direct replication by cost. [`price_list`] has the list prices of each type of store.
//!
//! Counts are exact, so prices are the only source of error. Prices vary by region and over time, so they are
//! configurable and each price list records its source and date.

pub mod adaptive;
pub mod model;
pub mod price_list;
pub mod rate_limit;
pub mod request_metrics;

use std::borrow::Cow;
use std::time::Duration;

pub use price_list::{S3_EXPRESS_ONE_ZONE, S3_STANDARD};
pub use request_metrics::{Purpose, StatusClass, StoreCounts, StoreMetrics, Verb};

/// Bytes per GiB, the unit in which storage and network transfer are billed.
pub const GIB: f64 = 1024.0 * 1024.0 * 1024.0;

/// Seconds in a billing month of 720 hours.
pub const MONTH_SECONDS: f64 = 720.0 * 3600.0;

/// The smaller of the two values of `batch.size` that are recommended to producers. It suffices for a fast store.
pub const MEDIUM_BATCH_BYTES: u32 = 262_144;

/// The larger recommended `batch.size`, which is the largest that fits into the default `max.message.bytes`.
pub const LARGE_BATCH_BYTES: u32 = 1_000_000;

/// A price list for an object store and for cross-zone traffic, in US dollars.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Prices {
    /// The name of the price list that these prices are based on.
    pub list: &'static str,
    /// The product that these prices apply to, where they were published, and their date.
    pub source: Cow<'static, str>,
    /// Price per 1,000 PUT or LIST requests.
    pub puts_1000: f64,
    /// Price per 1,000 GET or HEAD requests.
    pub gets_1000: f64,
    /// Price per GiB uploaded.
    pub written_gib: f64,
    /// Price per GiB downloaded.
    pub read_gib: f64,
    /// Price per GiB stored for one month.
    pub storage_gib_month: f64,
    /// Price per GiB transferred between zones, including the charges on both sides.
    pub cross_zone_gib: f64,
}

/// One of the amounts in [`Prices`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PriceItem {
    Puts,
    Gets,
    Written,
    Read,
    Storage,
    CrossZone,
}

impl PriceItem {
    pub const ALL: [Self; 6] = [Self::Puts, Self::Gets, Self::Written, Self::Read, Self::Storage, Self::CrossZone];

    /// Returns the name in the config, which is also the metric label value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Puts => "puts.1000",
            Self::Gets => "gets.1000",
            Self::Written => "written.gib",
            Self::Read => "read.gib",
            Self::Storage => "storage.gib.month",
            Self::CrossZone => "cross.zone.gib",
        }
    }

    /// Returns what the price pays for.
    pub const fn title(self) -> &'static str {
        match self {
            Self::Puts => "1,000 PUTs",
            Self::Gets => "1,000 GETs",
            Self::Written => "GiB written",
            Self::Read => "GiB read",
            Self::Storage => "GiB-month",
            Self::CrossZone => "GiB across zones",
        }
    }
}

/// What a broker has a price list for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PricedStore {
    /// The buckets of the remote WAL, and cross-zone traffic.
    Wal,
    Tiered,
    /// Only cross-zone traffic, on a broker without the remote WAL.
    Network,
}

impl PricedStore {
    pub const ALL: [Self; 3] = [Self::Wal, Self::Tiered, Self::Network];

    /// Returns the metric label value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Wal => "wal",
            Self::Tiered => "tiered",
            Self::Network => "network",
        }
    }

    pub const fn title(self) -> &'static str {
        match self {
            Self::Wal => "Remote WAL",
            Self::Tiered => "Tiered storage",
            Self::Network => "Network",
        }
    }

    /// Returns the prices that apply.
    pub fn items(self) -> &'static [PriceItem] {
        match self {
            Self::Wal => &PriceItem::ALL,
            Self::Tiered => {
                &[PriceItem::Puts, PriceItem::Gets, PriceItem::Written, PriceItem::Read, PriceItem::Storage]
            }
            Self::Network => &[PriceItem::CrossZone],
        }
    }
}

/// Where a replica or a client is, relative to the broker that serves it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ZoneRelation {
    /// Both are in the same zone.
    Same,
    /// They are in different zones.
    Other,
    /// The zone of at least one of them is not known.
    Unknown,
}

impl ZoneRelation {
    /// All values, in declaration order.
    pub const ALL: [Self; 3] = [Self::Same, Self::Other, Self::Unknown];

    /// Returns the metric label value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Same => "same",
            Self::Other => "other",
            Self::Unknown => "unknown",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CostCategory {
    /// Object store requests with the given purpose, including the bytes that they transfer.
    Requests(Purpose),
    WalStorage,
    TieredStorage,
    /// The storage of WAL objects that brokers have deleted, in a bucket with versioning or soft delete.
    WalDeleted,
    /// The same for tiered segments.
    TieredDeleted,
    /// Cross-zone replica fetch requests and responses, excluding record bytes.
    Control,
    /// Record bytes sent to followers in other zones, during fallback or for topics that do not use the remote WAL.
    Records,
    /// Record bytes sent to new replicas in other zones.
    NewReplicas,
    /// Produce requests and responses exchanged with clients in other zones.
    Produce,
    /// Fetch requests and responses exchanged with consumers in other zones.
    Fetch,
}

impl CostCategory {
    pub fn all() -> impl Iterator<Item = Self> {
        let storage = [Self::WalStorage, Self::TieredStorage, Self::WalDeleted, Self::TieredDeleted];
        let network = [Self::Control, Self::Records, Self::NewReplicas, Self::Produce, Self::Fetch];
        Purpose::ALL.into_iter().map(Self::Requests).chain(storage).chain(network)
    }

    /// Returns whether this cost would not exist without the remote WAL. New replicas have to be filled either way.
    pub const fn is_caused_by_wal(self) -> bool {
        match self {
            Self::Requests(purpose) => {
                !matches!(purpose, Purpose::Tier | Purpose::TierRead | Purpose::Backup | Purpose::Fill)
            }
            Self::WalStorage | Self::WalDeleted => true,
            Self::TieredStorage | Self::TieredDeleted => false,
            Self::Control | Self::Records | Self::NewReplicas | Self::Produce | Self::Fetch => false,
        }
    }

    /// Returns whether an event causes this cost, such as a start or a rebalance, so that it is no monthly rate.
    pub const fn is_one_time(self) -> bool {
        matches!(self, Self::Requests(Purpose::Probe | Purpose::Recovery | Purpose::Fill) | Self::NewReplicas)
    }

    /// Returns what is paid for.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Requests(Purpose::Wal) => "Uploading WAL objects",
            Self::Requests(Purpose::Follower) => "Followers downloading WAL objects",
            Self::Requests(Purpose::Relay) => "Leaders downloading relayed records",
            Self::Requests(Purpose::Recovery) => "Recovering records from the remote WAL",
            Self::Requests(Purpose::Probe) => "Checking the bucket",
            Self::Requests(Purpose::Gc) => "Finding and deleting expired WAL objects",
            Self::Requests(Purpose::Warm) => "Keeping connections to the bucket open",
            Self::Requests(Purpose::Backup) => "Backing up metadata and committed offsets",
            Self::Requests(Purpose::Fill) => "Filling new replicas through the bucket",
            Self::Requests(Purpose::Tier) => "Uploading and deleting tiered segments",
            Self::Requests(Purpose::TierRead) => "Reading from tiered storage",
            Self::WalStorage => "Storing WAL objects",
            Self::TieredStorage => "Storing tiered segments",
            Self::WalDeleted => "Keeping deleted WAL objects",
            Self::TieredDeleted => "Keeping deleted tiered segments",
            Self::Control => "Cross-zone replica fetches, excluding records",
            Self::Records => "Records replicated directly across zones",
            Self::NewReplicas => "Filling new replicas across zones",
            Self::Produce => "Producers writing across zones",
            Self::Fetch => "Consumers reading across zones",
        }
    }

    /// Returns the metric label value. Request costs use the label of their [`Purpose`].
    pub const fn name(self) -> &'static str {
        match self {
            Self::Requests(purpose) => purpose.name(),
            Self::WalStorage => "wal_storage",
            Self::TieredStorage => "tiered_storage",
            Self::WalDeleted => "wal_deleted",
            Self::TieredDeleted => "tiered_deleted",
            Self::Control => "control",
            Self::Records => "records",
            Self::NewReplicas => "new_replicas",
            Self::Produce => "produce",
            Self::Fetch => "fetch",
        }
    }
}

/// Storage usage of the WAL objects that acknowledge `acks=all` writes.
///
/// These objects are retained until their records are deleted, so their storage cost is measured instead of being
/// derived from a retention time.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct SequencedWalUsage {
    pub sent_bytes: u64,
    /// Stored bytes integrated over time, in byte-seconds.
    pub byte_seconds: f64,
}

/// The billable usage of one broker so far.
#[derive(Clone, Default, Debug)]
pub struct Usage {
    pub requests: StoreMetrics,
    /// The retention time of WAL objects that are deleted by age.
    pub retention: Duration,
    /// Usage of sequenced WAL objects, which are not deleted by age.
    pub sequenced: SequencedWalUsage,
    /// The storage that the bucket bills for deleted objects, in byte-seconds.
    pub deleted_byte_seconds: f64,
    /// Bytes exchanged with followers in other zones, excluding record bytes.
    pub control_bytes: u64,
    /// Record bytes sent to followers in other zones.
    pub record_bytes: u64,
    /// Record bytes sent to new replicas in other zones.
    pub new_replica_bytes: u64,
    /// The part of the followers' requests that has read fill objects, which shows only in an object's contents.
    pub fill_gets: u64,
    pub fill_received_bytes: u64,
    /// Bytes exchanged with producers in other zones.
    pub produce_bytes: u64,
    /// Bytes exchanged with consumers in other zones.
    pub fetch_bytes: u64,
}

impl Prices {
    pub fn get(&self, item: PriceItem) -> f64 {
        match item {
            PriceItem::Puts => self.puts_1000,
            PriceItem::Gets => self.gets_1000,
            PriceItem::Written => self.written_gib,
            PriceItem::Read => self.read_gib,
            PriceItem::Storage => self.storage_gib_month,
            PriceItem::CrossZone => self.cross_zone_gib,
        }
    }

    pub fn set(&mut self, item: PriceItem, dollars: f64) {
        *match item {
            PriceItem::Puts => &mut self.puts_1000,
            PriceItem::Gets => &mut self.gets_1000,
            PriceItem::Written => &mut self.written_gib,
            PriceItem::Read => &mut self.read_gib,
            PriceItem::Storage => &mut self.storage_gib_month,
            PriceItem::CrossZone => &mut self.cross_zone_gib,
        } = dollars;
    }

    /// Returns whether using the store costs anything at these prices.
    pub fn has_store_prices(&self) -> bool {
        PricedStore::Tiered.items().iter().any(|item| self.get(*item) > 0.0)
    }

    /// Returns the cost of the remote WAL and of cross-zone traffic by category, in dollars.
    ///
    /// Tiered storage uses a different store with its own prices; see [`Self::tiered_costs`].
    pub fn costs(&self, usage: &Usage) -> Vec<(CostCategory, f64)> {
        let of = |purpose| usage.requests.counts_for(purpose);
        let wal_purposes =
            Purpose::ALL.into_iter().filter(|purpose| !matches!(purpose, Purpose::Tier | Purpose::TierRead));
        let fill_downloads = self.downloads(usage.fill_gets, usage.fill_received_bytes);
        let requests = wal_purposes.map(|purpose| {
            let counts = of(purpose);
            let dollars = match purpose {
                Purpose::Follower => (self.requests(&counts) - fill_downloads).max(0.0),
                Purpose::Fill => {
                    self.requests(&counts) + fill_downloads + self.storage(counts.sent_bytes, usage.retention)
                }
                _ => self.requests(&counts),
            };
            (CostCategory::Requests(purpose), dollars)
        });
        let others = [
            (CostCategory::WalStorage, self.wal_storage_cost(usage, of(Purpose::Wal).sent_bytes)),
            (CostCategory::WalDeleted, self.byte_seconds_cost(usage.deleted_byte_seconds)),
            (CostCategory::Control, self.cross_zone(usage.control_bytes)),
            (CostCategory::Records, self.cross_zone(usage.record_bytes)),
            (CostCategory::NewReplicas, self.cross_zone(usage.new_replica_bytes)),
            (CostCategory::Produce, self.cross_zone(usage.produce_bytes)),
            (CostCategory::Fetch, self.cross_zone(usage.fetch_bytes)),
        ];
        requests.chain(others).collect()
    }

    /// Returns the cost of tiered storage by category, in dollars. `self` must be the price list of the tiered store.
    ///
    /// `byte_seconds` is the number of stored bytes integrated over time, and `deleted_byte_seconds` is the same for
    /// the deleted objects that the bucket keeps.
    pub fn tiered_costs(
        &self,
        requests: &StoreMetrics,
        byte_seconds: f64,
        deleted_byte_seconds: f64,
    ) -> [(CostCategory, f64); 4] {
        let of = |purpose| (CostCategory::Requests(purpose), self.requests(&requests.counts_for(purpose)));
        [
            of(Purpose::Tier),
            of(Purpose::TierRead),
            (CostCategory::TieredStorage, self.byte_seconds_cost(byte_seconds)),
            (CostCategory::TieredDeleted, self.byte_seconds_cost(deleted_byte_seconds)),
        ]
    }

    /// Returns the cost of the given requests and the bytes that they transferred, in dollars.
    pub fn requests(&self, counts: &StoreCounts) -> f64 {
        self.puts(counts.attempts(Verb::Put) + counts.attempts(Verb::List))
            + counts.sent_bytes as f64 / GIB * self.written_gib
            + self.downloads(counts.attempts(Verb::Get) + counts.attempts(Verb::Head), counts.received_bytes)
    }

    fn downloads(&self, gets: u64, bytes: u64) -> f64 {
        gets as f64 / 1000.0 * self.gets_1000 + bytes as f64 / GIB * self.read_gib
    }

    /// Returns the cost of `puts` PUT requests in dollars, excluding transfer charges.
    pub fn puts(&self, puts: u64) -> f64 {
        puts as f64 / 1000.0 * self.puts_1000
    }

    /// Returns the cost of sending `bytes` to another zone, in dollars. Direct replication and fallback incur this
    /// cost.
    pub fn cross_zone(&self, bytes: u64) -> f64 {
        bytes as f64 / GIB * self.cross_zone_gib
    }

    /// Like [`Self::cross_zone`], for a month at this rate.
    pub fn cross_zone_per_month(&self, bytes_per_second: f64) -> f64 {
        bytes_per_second * MONTH_SECONDS / GIB * self.cross_zone_gib
    }

    fn wal_storage_cost(&self, usage: &Usage, sent_bytes: u64) -> f64 {
        let SequencedWalUsage { sent_bytes: sequenced, byte_seconds } = usage.sequenced;
        let by_age = self.storage(sent_bytes.saturating_sub(sequenced), usage.retention);
        by_age + self.byte_seconds_cost(byte_seconds)
    }

    fn byte_seconds_cost(&self, byte_seconds: f64) -> f64 {
        byte_seconds / GIB * self.storage_gib_month / MONTH_SECONDS
    }

    /// Returns the cost of storing `bytes` for `retention`, in dollars.
    pub fn storage(&self, bytes: u64, retention: Duration) -> f64 {
        bytes as f64 / GIB * self.storage_gib_month * retention.as_secs_f64() / MONTH_SECONDS
    }
}

/// Converts dollars to billionths of a dollar, the unit of the cost counters.
pub fn to_nanodollars(dollars: f64) -> u64 {
    // The result is exact up to nine million dollars. The cast saturates outside the range of `u64`.
    (dollars * 1e9).round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cost::{StatusClass, StoreMetrics};

    #[test]
    fn express_puts_are_priced_per_attempt_including_retries() {
        let counters = StoreMetrics::default();
        for _ in 0..999 {
            counters.record_attempt(Verb::Put, StatusClass::Success);
        }
        counters.record_attempt(Verb::Put, StatusClass::ServerError);
        let dollars = S3_EXPRESS_ONE_ZONE.requests(&counters.counts()) * 1000.0;
        assert!((dollars - 1.13).abs() < 1e-9, "{dollars}");
    }

    #[test]
    fn each_request_is_in_one_category_and_deletes_are_free() {
        let requests = StoreMetrics::default();
        requests.record_attempt(Verb::Put, StatusClass::Success);
        requests.record_sent(1 << 30);
        let follower = requests.with_purpose(Purpose::Follower);
        follower.record_attempt(Verb::Get, StatusClass::Success);
        follower.record_received(1 << 29);
        requests.with_purpose(Purpose::Gc).record_attempt(Verb::Delete, StatusClass::Success);
        let retention = Duration::from_secs(3600);
        let clients = Usage { produce_bytes: 2 << 30, fetch_bytes: 3 << 30, ..Usage::default() };
        let usage = Usage { requests, retention, control_bytes: 1 << 20, record_bytes: 1 << 30, ..clients };
        let costs = S3_EXPRESS_ONE_ZONE.costs(&usage);
        let billed: Vec<_> = costs.iter().map(|(cause, dollars)| (cause.name(), to_nanodollars(*dollars))).collect();
        let expected = [
            ("wal", 1_130 + 3_200_000),
            ("follower", 30 + 300_000),
            ("relay", 0),
            ("recovery", 0),
            ("probe", 0),
            ("gc", 0),
            ("warm", 0),
            ("backup", 0),
            ("fill", 0),
            ("wal_storage", 152_778),
            ("wal_deleted", 0),
            ("control", 19_531),
            ("records", 20_000_000),
            ("new_replicas", 0),
            ("produce", 40_000_000),
            ("fetch", 60_000_000),
        ];
        assert_eq!(billed, expected);
    }

    #[test]
    fn sequenced_objects_are_priced_by_byte_seconds() {
        let requests = StoreMetrics::default();
        requests.record_sent(3 << 30);
        let sequenced = SequencedWalUsage { sent_bytes: 2 << 30, byte_seconds: GIB * MONTH_SECONDS };
        let usage = Usage { requests, sequenced, ..Usage::default() };
        let storage = S3_STANDARD
            .costs(&usage)
            .iter()
            .find(|(cause, _)| *cause == CostCategory::WalStorage)
            .map(|(_, dollars)| *dollars);
        assert!((storage.unwrap() - 0.023).abs() < 1e-9, "{storage:?}");
    }

    #[test]
    fn tiered_storage_has_its_own_categories_and_prices() {
        let requests = StoreMetrics::default();
        requests.with_purpose(Purpose::Tier).record_attempt(Verb::Put, StatusClass::Success);
        requests.with_purpose(Purpose::TierRead).record_attempt(Verb::Get, StatusClass::ServerError);
        let costs = S3_STANDARD.tiered_costs(&requests, GIB * MONTH_SECONDS, 2.0 * GIB * MONTH_SECONDS);
        let billed = costs.map(|(cause, dollars)| (cause.name(), to_nanodollars(dollars)));
        assert_eq!(billed[..2], [("tier", 5_000), ("tier_read", 400)]);
        assert_eq!(billed[2..], [("tiered_storage", 23_000_000), ("tiered_deleted", 46_000_000)]);
    }

    #[test]
    fn prices_cross_zone_transfer_and_storage_per_gib() {
        assert!((S3_STANDARD.cross_zone(1 << 30) - 0.02).abs() < 1e-12);
        assert!((S3_STANDARD.storage(1 << 30, Duration::from_secs(720 * 3600)) - 0.023).abs() < 1e-12);
    }
}
