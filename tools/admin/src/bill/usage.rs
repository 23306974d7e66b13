//! Reads the cost metrics of one broker.

use std::collections::{BTreeMap, BTreeSet};

use sakia_metadata::store_claim::StoreId;
use sakia_metrics::{OTHER, Sample, samples};
use sakia_remote::cost::{CostCategory, MONTH_SECONDS, PriceItem, PricedStore, Prices, Purpose, ZoneRelation};

use super::readers::{Reader, reader_of};
use super::{Amount, ClientCause};
use crate::health::STORE_KEEPS_DELETED;

/// The prefixes of the metric families that a [`super::Bill`] needs. None of them has a series per topic or client.
pub const METRIC_PREFIXES: &[&str] = &[
    "sakia_client_bytes_total",
    "sakia_cost_",
    "sakia_cross_zone_bytes_total",
    "sakia_references_out_total",
    "sakia_relay_sessions",
    "sakia_wal_bypassed_",
    "sakia_wal_nonadaptive_partitions",
    "sakia_wal_object",
    "sakia_wal_replicated_bytes_total",
    "sakia_wal_slice_bytes_total",
    "sakia_wal_store_",
    "sakia_wal_window_seconds",
    "sakia_wal_head_requests_total",
    "sakia_wal_delete_requests_total",
    "sakia_wal_list_requests_total",
    "sakia_wal_publish_age_seconds",
    "kafka_server_remote_wal_get_seconds",
    PUTS,
    GETS,
    STORE_KEEPS_DELETED,
    UNDER_REPLICATED,
];

/// The prefixes of the families that attribute the bill to topics and owners, beside those of clients.
pub const TOPIC_METRIC_PREFIXES: &[&str] = &[
    TopicMeasure::Uploaded.family(),
    TopicMeasure::Avoided.family(),
    TopicMeasure::Replicated.family(),
    TopicMeasure::BytesIn.family(),
    TopicMeasure::TierCopied.family(),
    TopicMeasure::TierStored.family(),
    TopicMeasure::TierRead.family(),
    ClientMeasure::Written.family(),
    ClientMeasure::Relayed.family(),
    ClientMeasure::TierRead.family(),
];

/// The prefixes of the families that [`super::Bill::clients`] and the remedies of the lines need in addition.
pub const CLIENT_METRIC_PREFIXES: &[&str] = &[CLIENT_CROSS_ZONE, CLIENT_ACTIVE, CLIENT_BATCH_SIZE];

const CLIENT_CROSS_ZONE: &str = "sakia_client_cross_zone_bytes_total";
const CLIENT_ACTIVE: &str = "sakia_client_cross_zone_active";
const CLIENT_BATCH_SIZE: &str = "sakia_client_recommended_batch_bytes";
const PUTS: &str = "kafka_server_remote_wal_put_requests_total";
const GETS: &str = "kafka_server_remote_wal_get_requests_total";
const UNDER_REPLICATED: &str = "kafka_server_replicamanager_underreplicatedpartitions";

/// The bytes that a broker counts for each topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum TopicMeasure {
    /// In WAL objects, after compression.
    Uploaded,
    /// Read from WAL objects in other zones.
    Avoided,
    /// Sent to followers in other zones.
    Replicated,
    BytesIn,
    TierCopied,
    /// The current size in tiered storage, which is the only one that is no counter.
    TierStored,
    TierRead,
}

impl TopicMeasure {
    const ALL: [Self; 7] = [
        Self::Uploaded,
        Self::Avoided,
        Self::Replicated,
        Self::BytesIn,
        Self::TierCopied,
        Self::TierStored,
        Self::TierRead,
    ];

    const fn family(self) -> &'static str {
        match self {
            Self::Uploaded => "sakia_topic_wal_uploaded_bytes_total",
            Self::Avoided => "sakia_topic_cross_zone_avoided_bytes_total",
            Self::Replicated => "sakia_topic_cross_zone_replicated_bytes_total",
            Self::BytesIn => "kafka_server_brokertopicmetrics_bytesin_total",
            Self::TierCopied => "kafka_server_brokertopicmetrics_remotecopybytes_total",
            Self::TierStored => "kafka_server_brokertopicmetrics_remotelogsizebytes",
            Self::TierRead => "kafka_server_brokertopicmetrics_remotefetchbytes_total",
        }
    }
}

/// The bytes that a broker counts for each client and topic, in whatever zone the client is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ClientMeasure {
    Written,
    Relayed,
    TierRead,
}

impl ClientMeasure {
    const ALL: [Self; 3] = [Self::Written, Self::Relayed, Self::TierRead];

    const fn family(self) -> &'static str {
        match self {
            Self::Written => "sakia_client_written_bytes_total",
            Self::Relayed => "sakia_client_relayed_bytes_total",
            Self::TierRead => "kafka_server_remote_fetch_bytes_total",
        }
    }
}

/// A cumulative quantity that a broker counts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Quantity {
    /// The dollars, requests and bytes of a cause.
    Dollars(String),
    Requests(String),
    Bytes(String),
    WalDollars,
    /// It includes `RelayedDollars`.
    AvoidedDollars,
    /// The bytes of producers that went through relays and the bucket, and what they would have cost across zones.
    RelayedBytes,
    RelayedDollars,
    /// The requests that upload WAL objects and download them for followers or from relays.
    WalPuts,
    ObjectGets,
    Objects,
    ObjectBytes,
    References,
    Replicated(ZoneRelation),
    /// The stored size of the slices of all topics, including deleted ones.
    SliceBytes,
    Topic(TopicMeasure, String),
    ClientInTopic(ClientMeasure, Reader),
    /// The bytes of all producers and consumers.
    ClientBytes(ZoneRelation),
    Client(ClientCause, Reader),
    /// The record bytes that were not uploaded so as not to throttle producers, and their copies in other zones.
    Bypassed,
    BypassedCrossZone,
    /// The sum and the number of the times from the oldest record of a WAL object to the end of its upload.
    UploadSeconds,
    TimedUploads,
    /// The sum and the number of the durations of downloads.
    DownloadSeconds,
    TimedDownloads,
}

/// The cost metrics of one broker, since its start or in a later period.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct BrokerUsage {
    /// The length of the period.
    pub(super) seconds: f64,
    pub(super) quantities: BTreeMap<Quantity, f64>,
    /// The prices by the label `store`.
    pub(super) prices: BTreeMap<String, Prices>,
    /// The interval between uploads under load, in seconds.
    pub(super) upload_interval_seconds: f64,
    /// The `batch.size` that would return each client to the bucket.
    pub(super) batch_sizes: BTreeMap<Reader, f64>,
    /// The clients that have caused cross-zone traffic in the last minute.
    pub(super) active_clients: BTreeSet<(ClientCause, Reader)>,
    /// The name of each [`PricedStore`] that bills for deleted objects, with the reason.
    pub(super) keeps_deleted: BTreeSet<(&'static str, String)>,
    pub(super) has_rack: bool,
    pub(super) has_rack_aware_selector: bool,
    pub(super) has_zone_map: bool,
    pub(super) has_nonadaptive_topics: bool,
    pub(super) has_relay_sessions: bool,
    pub(super) has_lagging_followers: bool,
    pub(super) attributes_reads: bool,
}

impl BrokerUsage {
    /// Reads a broker's metrics in the Prometheus text format.
    pub fn parse(page: &str) -> Self {
        let mut usage = Self::default();
        samples(page).for_each(|sample| usage.add_sample(&sample));
        usage
    }

    /// Takes one sample of the broker's metrics. Samples of unrelated families are ignored.
    fn add_sample(&mut self, sample: &Sample<'_>) {
        let Sample { family, value, .. } = *sample;
        if !value.is_finite() {
            return;
        }
        let text = |name: &str| sample.label(name).to_owned();
        let zone = || {
            let zone = ZoneRelation::ALL.into_iter().find(|zone| zone.name() == sample.label("zone"));
            zone.unwrap_or(ZoneRelation::Unknown)
        };
        let quantity = match family {
            "sakia_cost_dollars_total" => Quantity::Dollars(text("cause")),
            "sakia_cost_wal_dollars_total" => Quantity::WalDollars,
            "sakia_cost_avoided_dollars_total" => Quantity::AvoidedDollars,
            "sakia_cost_relayed_bytes_total" => Quantity::RelayedBytes,
            "sakia_cost_relayed_dollars_total" => Quantity::RelayedDollars,
            PUTS
            | GETS
            | "sakia_wal_head_requests_total"
            | "sakia_wal_delete_requests_total"
            | "sakia_wal_list_requests_total" => Quantity::Requests(text("purpose")),
            "sakia_wal_store_sent_bytes_total" | "sakia_wal_store_received_bytes_total" => {
                Quantity::Bytes(text("purpose"))
            }
            "sakia_cross_zone_bytes_total" => Quantity::Bytes(text("cause")),
            "sakia_wal_objects_total" => Quantity::Objects,
            "sakia_wal_object_bytes_total" => Quantity::ObjectBytes,
            "sakia_references_out_total" => Quantity::References,
            "sakia_wal_replicated_bytes_total" => Quantity::Replicated(zone()),
            "sakia_wal_bypassed_bytes_total" => Quantity::Bypassed,
            "sakia_wal_bypassed_cross_zone_bytes_total" => Quantity::BypassedCrossZone,
            "sakia_wal_publish_age_seconds_sum" => Quantity::UploadSeconds,
            "sakia_wal_publish_age_seconds_count" => Quantity::TimedUploads,
            "kafka_server_remote_wal_get_seconds_sum" => Quantity::DownloadSeconds,
            "kafka_server_remote_wal_get_seconds_count" => Quantity::TimedDownloads,
            "sakia_client_bytes_total" => Quantity::ClientBytes(zone()),
            CLIENT_CROSS_ZONE => {
                let Some(cause) = ClientCause::of(sample) else { return };
                Quantity::Client(cause, reader_of(sample))
            }
            "sakia_wal_slice_bytes_total" => Quantity::SliceBytes,
            _ if value > 0.0
                && let Some(measure) = TopicMeasure::ALL.into_iter().find(|it| it.family() == family) =>
            {
                Quantity::Topic(measure, text("topic"))
            }
            _ if value > 0.0
                && let Some(measure) = ClientMeasure::ALL.into_iter().find(|it| it.family() == family) =>
            {
                Quantity::ClientInTopic(measure, reader_of(sample))
            }
            _ => return self.add_setting(sample),
        };
        *self.quantities.entry(quantity).or_default() += value;
        let purpose = sample.label("purpose");
        if family == PUTS && purpose == Purpose::Wal.name() {
            *self.quantities.entry(Quantity::WalPuts).or_default() += value;
        } else if family == GETS && [Purpose::Follower.name(), Purpose::Relay.name()].contains(&purpose) {
            *self.quantities.entry(Quantity::ObjectGets).or_default() += value;
        }
    }

    fn add_setting(&mut self, sample: &Sample<'_>) {
        let Sample { family, value, .. } = *sample;
        let store = sample.label("store");
        let item = sample.label("item");
        match family {
            "sakia_cost_measured_seconds_total" => self.seconds = value,
            "sakia_wal_window_seconds" => self.upload_interval_seconds = value,
            "sakia_cost_tracking" if item == "zones" => self.has_rack = value > 0.0,
            "sakia_cost_tracking" if item == "clients" => self.attributes_reads = value > 0.0,
            "sakia_cost_tracking" if item == "rack_aware_selector" => self.has_rack_aware_selector = value > 0.0,
            "sakia_cost_tracking" if item == "zone_map" => self.has_zone_map = value > 0.0,
            "sakia_wal_nonadaptive_partitions" => self.has_nonadaptive_topics |= value > 0.0,
            "sakia_relay_sessions" => self.has_relay_sessions |= value > 0.0,
            UNDER_REPLICATED => self.has_lagging_followers |= value > 0.0,
            STORE_KEEPS_DELETED if value > 0.0 => {
                let store = if store == StoreId::Tiered.name() { PricedStore::Tiered } else { PricedStore::Wal };
                self.keeps_deleted.insert((store.name(), sample.label("reason").to_owned()));
            }
            CLIENT_ACTIVE if value > 0.0 => {
                self.active_clients.extend(ClientCause::of(sample).map(|cause| (cause, reader_of(sample))));
            }
            CLIENT_BATCH_SIZE => {
                self.batch_sizes.insert(reader_of(sample), value);
            }
            "sakia_cost_prices" => {
                self.prices.entry(store.to_owned()).or_default().source = sample.label("source").to_owned().into();
            }
            "sakia_cost_price_dollars" => {
                if let Some(item) = PriceItem::ALL.into_iter().find(|known| known.name() == item) {
                    self.prices.entry(store.to_owned()).or_default().set(item, value);
                }
            }
            _ => {}
        }
    }

    /// Returns whether the samples included cost metrics. They do not if the process is not a Sakia broker or has
    /// only just started.
    pub fn is_measured(&self) -> bool {
        self.seconds > 0.0
    }

    /// Returns the usage since an `earlier` reading of the same broker, or `None` if it has restarted in between.
    pub fn since(&self, earlier: &Self) -> Option<Self> {
        let mut later = Self { seconds: self.seconds - earlier.seconds, ..self.clone() };
        let others = || [OTHER; 3].map(str::to_owned);
        let mut evicted = Vec::new();
        for (quantity, before) in &earlier.quantities {
            let value = later.quantities.entry(quantity.clone()).or_default();
            match quantity {
                Quantity::Topic(TopicMeasure::TierStored, _) => {}
                _ if *value >= *before => *value -= before,
                Quantity::Client(cause, _) => evicted.push((Quantity::Client(*cause, others()), before)),
                Quantity::ClientInTopic(measure, _) => {
                    evicted.push((Quantity::ClientInTopic(*measure, others()), before))
                }
                // The series of a topic starts again if the topic is deleted and created.
                Quantity::Topic(..) => {}
                _ => return None,
            }
        }
        // An eviction adds all bytes of a client to `__other__`, including those from before the period.
        for (quantity, before) in evicted {
            if let Some(other) = later.quantities.get_mut(&quantity) {
                *other = (*other - before).max(0.0);
            }
        }
        later.is_measured().then_some(later)
    }

    /// Projects a quantity to a month. What a start or a rebalance costs is counted once.
    pub(super) fn amount(&self, quantity: &Quantity) -> Amount {
        let so_far = self.get(quantity);
        let one_time = || CostCategory::all().filter(|cause| cause.is_one_time());
        let once = match quantity {
            Quantity::Topic(TopicMeasure::TierStored, _) => {
                return Amount { so_far: so_far * self.seconds / MONTH_SECONDS, per_month: so_far };
            }
            Quantity::WalDollars => {
                let of_wal = one_time().filter(|cause| cause.is_caused_by_wal());
                of_wal.map(|cause| self.get(&Quantity::Dollars(cause.name().into()))).sum()
            }
            Quantity::Dollars(name) if one_time().any(|cause| cause.name() == name) => so_far,
            _ => 0.0,
        };
        let months = self.seconds / MONTH_SECONDS;
        Amount { so_far, per_month: (so_far - once).max(0.0) / months + once / months.max(1.0) }
    }

    pub(super) fn get(&self, quantity: &Quantity) -> f64 {
        self.quantities.get(quantity).copied().unwrap_or(0.0)
    }
}
