//! Turns the metrics of running brokers into a bill, and compares it with what Apache Kafka would cost.
//!
//! The bill has three parts:
//!
//! | Part | Sakia | Apache Kafka |
//! | --- | --- | --- |
//! | [`Bill::wal`]: requests, transfer and storage of WAL objects | paid | |
//! | [`Bill::avoided`]: the records that replicas and leaders in other zones read from WAL objects | | paid |
//! | Clients in other zones, direct replication, fetch overhead, tiered storage, backups | paid | assumed the same |
//!
//! What new replicas copy is a one-time cost. It is assumed to be the same too, so a rebalance changes no verdict.
//!
//! Leaders count the avoided bytes, so the two largest items of a partition, its PUTs and its saving, come from the
//! same process. A broker that is missing or has restarted therefore does not tilt the comparison.
//!
//! Every monthly amount that the console and the commands show comes from here, and has the same period.

mod advice;
mod clients;
mod lines;
mod owners;
pub mod readers;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Sum;
use std::ops::{Add, Mul, Sub};

use sakia_remote::cost::{CostCategory, PricedStore, Prices, ZoneRelation};
use serde::Serialize;

pub use self::clients::{ClientCause, ClientCost};
pub use self::lines::{BillLine, Item};
pub use self::owners::{Attribution, Charges, OwnerCost, TopicCost};
use self::readers::Reader;
use self::usage::Quantity;
pub use self::usage::{BrokerUsage, CLIENT_METRIC_PREFIXES, METRIC_PREFIXES, TOPIC_METRIC_PREFIXES};
use crate::metrics::ratio;

/// There is a verdict once the brokers have handled this many bytes or uploaded this many objects.
const VERDICT_BYTES_MIN: f64 = 10.0 * 1024.0 * 1024.0;
const VERDICT_OBJECTS_MIN: f64 = 100.0;

/// A smaller monthly amount is neither a saving nor a loss, and is not worth a change.
pub(crate) const NEGLIGIBLE_DOLLARS: f64 = 1.0;

/// Neither is a smaller share of what replication would cost with Kafka. Adaptive replication stays within it.
const NEGLIGIBLE_SHARE: f64 = 0.02;

/// A quantity, usually dollars, as counted and as projected to a month of 720 hours.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize)]
pub struct Amount {
    /// The sum over the measured periods of all brokers.
    pub so_far: f64,
    /// The sum of the brokers' average rates, each over the broker's own period.
    pub per_month: f64,
}

impl Amount {
    /// Returns the share of this amount that `part` has of `whole`.
    fn share(self, part: Self, whole: Self) -> Self {
        let ratio = |part: f64, whole: f64| if whole > 0.0 { (part / whole).min(1.0) } else { 0.0 };
        Self {
            so_far: self.so_far * ratio(part.so_far, whole.so_far),
            per_month: self.per_month * ratio(part.per_month, whole.per_month),
        }
    }

    fn at_least_zero(self) -> Self {
        self.max(Self::default())
    }

    fn max(self, other: Self) -> Self {
        Self { so_far: self.so_far.max(other.so_far), per_month: self.per_month.max(other.per_month) }
    }

    fn min(self, other: Self) -> Self {
        Self { so_far: self.so_far.min(other.so_far), per_month: self.per_month.min(other.per_month) }
    }
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { so_far: self.so_far + other.so_far, per_month: self.per_month + other.per_month }
    }
}

impl Sub for Amount {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { so_far: self.so_far - other.so_far, per_month: self.per_month - other.per_month }
    }
}

impl Mul<f64> for Amount {
    type Output = Self;

    fn mul(self, factor: f64) -> Self {
        Self { so_far: self.so_far * factor, per_month: self.per_month * factor }
    }
}

impl Sum for Amount {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::default(), Self::add)
    }
}

/// The result of comparing the bill with that of Apache Kafka.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The remote WAL costs less than the cross-zone traffic that it avoids.
    Saves,
    /// No records went through the remote WAL, or the difference is negligible.
    Even,
    /// The remote WAL costs more than the cross-zone traffic that it avoids.
    Loses,
    /// Records are uploaded, but no replica in another zone reads them. All that the remote WAL costs is a loss.
    NoCrossZoneReplicas,
    /// Brokers lack `broker.rack`, so the avoided traffic is unknown.
    ZonesUnknown,
    /// The brokers have handled too few records for a projection to a month.
    TooLittleTraffic,
    /// No broker has the remote WAL enabled.
    WalDisabled,
    /// No broker has reported cost metrics.
    NotMeasured,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct CauseCost {
    /// The value of the metric label `cause`.
    #[serde(rename = "cause")]
    pub name: String,
    /// This and `caused_by_wal` are `None` for a cause that only a newer release knows.
    pub description: Option<&'static str>,
    pub caused_by_wal: Option<bool>,
    pub requests: Amount,
    pub bytes: Amount,
    pub dollars: Amount,
}

/// The time that the remote WAL adds to an `acks=all` write that goes through the bucket, in seconds.
///
/// The values are means over WAL objects. They apply to the oldest record of an object, which has waited longest.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct AddedLatency {
    /// The sum of the other two.
    pub seconds: f64,
    /// The wait for the next object, and its PUT.
    pub upload_seconds: f64,
    /// A follower's GET, or 0 if nothing was downloaded.
    pub download_seconds: f64,
}

/// A price list that at least one broker uses.
#[derive(Clone, PartialEq, Debug)]
pub struct PricesInUse {
    pub store: PricedStore,
    pub prices: Prices,
    /// The number of brokers that use them.
    pub brokers: usize,
}

/// The costs of a set of brokers, in US dollars.
#[derive(Clone, PartialEq, Debug)]
pub struct Bill {
    pub verdict: Verdict,
    /// Everything that was paid.
    pub total: Amount,
    /// The part of `total` that exists only because of the remote WAL.
    pub wal: Amount,
    /// What the records that went through the remote WAL would have cost across zones, including the relayed ones.
    pub avoided: Amount,
    pub prices: Vec<PricesInUse>,
    pub seconds: MeasuredSeconds,
    quantities: BTreeMap<Quantity, Amount>,
    /// The largest `batch.size` that a broker recommends to each client.
    batch_sizes: BTreeMap<Reader, f64>,
    active_clients: BTreeSet<(ClientCause, Reader)>,
    /// The name of each [`PricedStore`] that bills for deleted objects, with the reason.
    keeps_deleted: BTreeSet<(&'static str, String)>,
    brokers_without_rack: usize,
    lacks_rack_aware_selector: bool,
    has_zone_map: bool,
    has_relay_sessions: bool,
    has_lagging_followers: bool,
    /// Whether a topic that has records is uploaded regardless of cost, although it does not need the bucket.
    pub(crate) has_nonadaptive_topics: bool,
    uploading_brokers: u32,
    /// The longest interval between uploads under load, in seconds.
    upload_interval_seconds: f64,
}

/// A [`Bill`] with everything that follows from it: the JSON of `sakia cost explain`, and the view of the console.
#[derive(Serialize)]
pub struct BillReport {
    verdict: Verdict,
    headline: String,
    summary: String,
    advice: Vec<String>,
    notes: Vec<String>,
    saving: Option<Amount>,
    saving_percent: Option<f64>,
    added_latency: Option<AddedLatency>,
    latency_summary: Option<String>,
    total: Amount,
    wal: Amount,
    /// These three are `None` if the zones are unknown.
    kafka_total: Option<Amount>,
    avoided: Option<Amount>,
    avoided_bytes: Option<Amount>,
    unknown_clients_max: Amount,
    seconds: MeasuredSeconds,
    lines: Vec<BillLine>,
    causes: Vec<CauseCost>,
}

/// The shortest and the longest period that a broker has measured.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct MeasuredSeconds {
    pub shortest: f64,
    pub longest: f64,
}

impl Bill {
    /// Adds up the usage of the brokers. Those without cost metrics are ignored.
    pub fn new(brokers: &[BrokerUsage]) -> Self {
        let brokers: Vec<&BrokerUsage> = brokers.iter().filter(|broker| broker.is_measured()).collect();
        let mut quantities: BTreeMap<Quantity, Amount> = BTreeMap::new();
        let mut batch_sizes: BTreeMap<Reader, f64> = BTreeMap::new();
        for broker in &brokers {
            for quantity in broker.quantities.keys() {
                let sum = quantities.entry(quantity.clone()).or_default();
                *sum = *sum + broker.amount(quantity);
            }
            for (client, size) in &broker.batch_sizes {
                let largest = batch_sizes.entry(client.clone()).or_default();
                *largest = largest.max(*size);
            }
        }
        let get = |quantity: Quantity| quantities.get(&quantity).copied().unwrap_or_default();
        let dollars = quantities.iter().filter(|(quantity, _)| matches!(quantity, Quantity::Dollars(_)));
        let seconds = || brokers.iter().map(|broker| broker.seconds);
        let mut bill = Self {
            verdict: Verdict::NotMeasured,
            total: dollars.map(|(_, amount)| *amount).sum(),
            wal: get(Quantity::WalDollars),
            avoided: get(Quantity::AvoidedDollars),
            prices: prices_in_use(&brokers),
            seconds: MeasuredSeconds {
                shortest: seconds().reduce(f64::min).unwrap_or(0.0),
                longest: seconds().fold(0.0, f64::max),
            },
            active_clients: brokers.iter().flat_map(|broker| &broker.active_clients).cloned().collect(),
            keeps_deleted: brokers.iter().flat_map(|broker| &broker.keeps_deleted).cloned().collect(),
            brokers_without_rack: brokers.iter().filter(|broker| !broker.has_rack).count(),
            lacks_rack_aware_selector: brokers.iter().any(|broker| !broker.has_rack_aware_selector),
            has_zone_map: brokers.iter().any(|broker| broker.has_zone_map),
            has_relay_sessions: brokers.iter().any(|broker| broker.has_relay_sessions),
            has_lagging_followers: brokers.iter().any(|broker| broker.has_lagging_followers),
            has_nonadaptive_topics: brokers.iter().any(|broker| broker.has_nonadaptive_topics),
            uploading_brokers: brokers.iter().map(|broker| u32::from(broker.get(&Quantity::Objects) > 0.0)).sum(),
            upload_interval_seconds: brokers.iter().map(|broker| broker.upload_interval_seconds).fold(0.0, f64::max),
            quantities,
            batch_sizes,
        };
        if !brokers.is_empty() {
            bill.verdict = bill.compare();
        }
        bill
    }

    pub fn report(&self) -> BillReport {
        let kafka_total = self.kafka_total();
        BillReport {
            verdict: self.verdict,
            headline: self.headline(),
            summary: self.summary(),
            advice: self.advice(),
            notes: self.notes(),
            saving: self.saving(),
            saving_percent: self.saving_percent(),
            added_latency: self.added_latency(),
            latency_summary: self.latency_summary(),
            total: self.total,
            wal: self.wal,
            kafka_total,
            avoided: kafka_total.and(Some(self.avoided)),
            avoided_bytes: kafka_total.and(Some(self.avoided_bytes())),
            unknown_clients_max: self.unknown_clients_max(),
            seconds: self.seconds,
            lines: self.lines(),
            causes: self.causes(),
        }
    }

    fn compare(&self) -> Verdict {
        let has = |quantity| self.get(&quantity).so_far > 0.0;
        let is_replicated = |zone| has(Quantity::Replicated(zone));
        let saving = self.avoided.per_month - self.wal.per_month;
        let kafka_replication = self.avoided + self.dollars(CostCategory::Records);
        let negligible = NEGLIGIBLE_DOLLARS.max(kafka_replication.per_month * NEGLIGIBLE_SHARE);
        if self.wal_prices().is_none() {
            Verdict::WalDisabled
        } else if !self.has_enough_traffic() {
            Verdict::TooLittleTraffic
        } else if saving >= negligible {
            Verdict::Saves
        } else if is_replicated(ZoneRelation::Unknown) {
            Verdict::ZonesUnknown
        } else if -saving < negligible || !self.has_used_wal() {
            Verdict::Even
        } else if !is_replicated(ZoneRelation::Other)
            && !has(Quantity::RelayedBytes)
            && (is_replicated(ZoneRelation::Same) || (has(Quantity::Objects) && !has(Quantity::References)))
        {
            Verdict::NoCrossZoneReplicas
        } else {
            Verdict::Loses
        }
    }

    fn has_enough_traffic(&self) -> bool {
        let client_bytes: Amount =
            ZoneRelation::ALL.into_iter().map(|zone| self.get(&Quantity::ClientBytes(zone))).sum();
        client_bytes.so_far >= VERDICT_BYTES_MIN || self.get(&Quantity::Objects).so_far >= VERDICT_OBJECTS_MIN
    }

    fn has_used_wal(&self) -> bool {
        let is_replicated = |zone| self.get(&Quantity::Replicated(zone)).so_far > 0.0;
        self.get(&Quantity::WalPuts).so_far > 0.0 || ZoneRelation::ALL.into_iter().any(is_replicated)
    }

    fn dollars(&self, cause: CostCategory) -> Amount {
        self.get(&Quantity::Dollars(cause.name().to_owned()))
    }

    fn get(&self, quantity: &Quantity) -> Amount {
        self.quantities.get(quantity).copied().unwrap_or_default()
    }

    fn wal_prices(&self) -> Option<&Prices> {
        let lists = self.prices.iter().filter(|list| list.store == PricedStore::Wal);
        lists.max_by_key(|list| list.brokers).map(|list| &list.prices)
    }

    /// Returns what Sakia has saved against Kafka, which is negative for a loss, or `None` if there is nothing to
    /// compare or the saving is unknown.
    pub fn saving(&self) -> Option<Amount> {
        let is_known =
            matches!(self.verdict, Verdict::Saves | Verdict::Even | Verdict::Loses | Verdict::NoCrossZoneReplicas);
        is_known.then(|| self.avoided - self.wal)
    }

    /// Returns the monthly saving as a percentage of Kafka's bill, or `None` if that is unknown or nothing.
    pub fn saving_percent(&self) -> Option<f64> {
        let kafka = self.kafka_total().filter(|kafka| kafka.per_month > 0.0)?;
        Some(self.saving()?.per_month / kafka.per_month * 100.0)
    }

    /// Returns the latency that was traded for the saving, or `None` if no WAL object was uploaded.
    pub fn added_latency(&self) -> Option<AddedLatency> {
        let mean = |seconds, count| ratio(Some(self.get(&seconds).so_far), Some(self.get(&count).so_far));
        let upload_seconds = mean(Quantity::UploadSeconds, Quantity::TimedUploads)?;
        let download_seconds = mean(Quantity::DownloadSeconds, Quantity::TimedDownloads).unwrap_or(0.0);
        Some(AddedLatency { seconds: upload_seconds + download_seconds, upload_seconds, download_seconds })
    }

    /// Returns what the same traffic would have cost with Apache Kafka, or `None` if that is unknown.
    pub fn kafka_total(&self) -> Option<Amount> {
        let is_known = !matches!(self.verdict, Verdict::ZonesUnknown | Verdict::NotMeasured);
        // The counters are rounded separately, so their difference can be slightly negative.
        is_known.then(|| (self.total - self.wal + self.avoided).at_least_zero())
    }

    /// Returns the record bytes that replicas and leaders in other zones read from the remote WAL, before WAL
    /// compression.
    pub fn avoided_bytes(&self) -> Amount {
        self.get(&Quantity::Replicated(ZoneRelation::Other)) + self.get(&Quantity::RelayedBytes)
    }

    /// Returns the causes that have any usage, the most expensive first.
    pub fn causes(&self) -> Vec<CauseCost> {
        let names = self.quantities.keys().filter_map(|quantity| match quantity {
            Quantity::Dollars(name) => Some(name),
            _ => None,
        });
        let cause = |name: &String| {
            let category = CostCategory::all().find(|category| category.name() == name.as_str());
            CauseCost {
                name: name.clone(),
                description: category.map(CostCategory::description),
                caused_by_wal: category.map(CostCategory::is_caused_by_wal),
                requests: self.get(&Quantity::Requests(name.clone())),
                bytes: self.get(&Quantity::Bytes(name.clone())),
                dollars: self.get(&Quantity::Dollars(name.clone())),
            }
        };
        let is_used = |cause: &CauseCost| cause.requests.so_far + cause.bytes.so_far + cause.dollars.so_far > 0.0;
        let mut causes: Vec<CauseCost> = names.map(cause).filter(is_used).collect();
        causes.sort_by(|one, other| other.dollars.per_month.total_cmp(&one.dollars.per_month));
        causes
    }

    /// Returns the part of the bill that `attributed` does not include.
    pub fn charges_beyond(&self, attributed: Charges) -> Charges {
        let replication = self.dollars(CostCategory::Records) + self.dollars(CostCategory::Control);
        let client_traffic = self.dollars(CostCategory::Produce) + self.dollars(CostCategory::Fetch);
        let other = self.total - replication - self.wal - client_traffic;
        let charges = Charges {
            replication: (replication - attributed.replication).at_least_zero(),
            wal: (self.wal - attributed.wal).at_least_zero(),
            client_traffic: (client_traffic - attributed.client_traffic).at_least_zero(),
            other: (other - attributed.other).at_least_zero(),
            total: Amount::default(),
        };
        charges.with_total()
    }
}

fn prices_in_use(brokers: &[&BrokerUsage]) -> Vec<PricesInUse> {
    let mut lists: Vec<PricesInUse> = Vec::new();
    for store in PricedStore::ALL {
        for prices in brokers.iter().filter_map(|broker| broker.prices.get(store.name())) {
            match lists.iter_mut().find(|list| list.store == store && list.prices == *prices) {
                Some(list) => list.brokers += 1,
                None => lists.push(PricesInUse { store, prices: prices.clone(), brokers: 1 }),
            }
        }
    }
    lists
}

#[cfg(test)]
mod tests;
