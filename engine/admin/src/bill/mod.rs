//! Turns the metrics of running brokers into a bill, and compares it with the same traffic without the remote WAL.
//!
//! The bill has three parts:
//!
//! | Part | With the remote WAL | Without it |
//! | --- | --- | --- |
//! | [`Bill::wal`]: requests, transfer and storage of WAL objects | paid | |
//! | [`Bill::avoided`]: the records that replicas in other zones read from WAL objects | | paid |
//! | Tiered storage, backups, fallback, other direct replication, fetch overhead | paid | paid |
//!
//! Leaders count the avoided bytes, so the two largest items of a partition, its PUTs and its saving, come from the
//! same process. A broker that is missing or has restarted therefore does not tilt the comparison.

mod advice;
pub mod readers;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Add, Sub};

use sakia_remote::cost::{CostCategory, MONTH_SECONDS, PricedStore, Prices, ZoneRelation};
use serde::Serialize;

use self::usage::Quantity;
pub use self::usage::{BrokerUsage, METRIC_PREFIXES, TOPIC_METRIC_PREFIXES};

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

/// The result of comparing the remote WAL with direct replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The remote WAL costs less than the cross-zone traffic that it avoids.
    Saves,
    /// The remote WAL costs at least as much as the cross-zone traffic that it avoids.
    Loses,
    /// Records are uploaded, but no replica in another zone reads them. All that the remote WAL costs is a loss.
    NoCrossZoneReplicas,
    /// Brokers lack `broker.rack`, so the avoided traffic is unknown.
    ZonesUnknown,
    /// No records were uploaded.
    NoTraffic,
    /// No broker has the remote WAL enabled.
    WalDisabled,
    /// No broker has reported cost metrics.
    NotMeasured,
}

impl Verdict {
    pub const fn title(self) -> &'static str {
        match self {
            Self::Saves => "Saves money",
            Self::Loses => "Loses money",
            Self::NoCrossZoneReplicas => "No cross-zone replicas",
            Self::ZonesUnknown => "Zones unknown",
            Self::NoTraffic => "No WAL traffic",
            Self::WalDisabled => "Remote WAL disabled",
            Self::NotMeasured => "Not measured",
        }
    }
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

/// One topic's share of the remote WAL. Objects are shared by topics, so their cost is apportioned by stored bytes.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TopicCost {
    pub topic: String,
    /// The bytes of the topic in WAL objects, after compression.
    pub uploaded_bytes: Amount,
    /// The topic's share of [`Bill::wal`].
    pub wal: Amount,
    /// The topic's share of [`Bill::avoided`].
    pub avoided: Amount,
    /// The topic's share of [`Bill::saving`].
    pub saving: Option<Amount>,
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
    /// What direct replication would have cost for the records that went through the remote WAL.
    pub avoided: Amount,
    pub prices: Vec<PricesInUse>,
    pub seconds: MeasuredSeconds,
    quantities: BTreeMap<Quantity, Amount>,
    brokers_without_rack: usize,
    uploading_brokers: u32,
    /// The longest interval between uploads under load, in seconds.
    upload_interval_seconds: f64,
}

/// A [`Bill`] with everything that follows from it: the JSON of `sakia cost explain`, and the view of the console.
#[derive(Serialize)]
pub struct BillReport {
    verdict: Verdict,
    summary: String,
    advice: Vec<String>,
    notes: Vec<String>,
    saving: Option<Amount>,
    saving_percent: Option<f64>,
    total: Amount,
    wal: Amount,
    /// These three are `None` if the zones are unknown.
    total_without_wal: Option<Amount>,
    avoided: Option<Amount>,
    avoided_bytes: Option<Amount>,
    seconds: MeasuredSeconds,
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
        for broker in &brokers {
            for (quantity, &so_far) in &broker.quantities {
                let sum = quantities.entry(quantity.clone()).or_default();
                *sum = *sum + Amount { so_far, per_month: so_far / broker.seconds * MONTH_SECONDS };
            }
        }
        let get = |quantity: Quantity| quantities.get(&quantity).copied().unwrap_or_default();
        let dollars = quantities.iter().filter(|(quantity, _)| matches!(quantity, Quantity::Dollars(_)));
        let seconds = || brokers.iter().map(|broker| broker.seconds);
        let mut bill = Self {
            verdict: Verdict::NotMeasured,
            total: dollars.fold(Amount::default(), |sum, (_, amount)| sum + *amount),
            wal: get(Quantity::WalDollars),
            avoided: get(Quantity::AvoidedDollars),
            prices: prices_in_use(&brokers),
            seconds: MeasuredSeconds {
                shortest: seconds().reduce(f64::min).unwrap_or(0.0),
                longest: seconds().fold(0.0, f64::max),
            },
            brokers_without_rack: brokers.iter().filter(|broker| !broker.has_rack).count(),
            uploading_brokers: brokers.iter().map(|broker| u32::from(broker.get(&Quantity::Objects) > 0.0)).sum(),
            upload_interval_seconds: brokers.iter().map(|broker| broker.upload_interval_seconds).fold(0.0, f64::max),
            quantities,
        };
        if !brokers.is_empty() {
            bill.verdict = bill.compare();
        }
        bill
    }

    pub fn report(&self) -> BillReport {
        let total_without_wal = self.total_without_wal();
        BillReport {
            verdict: self.verdict,
            summary: self.summary(),
            advice: self.advice(),
            notes: self.notes(),
            saving: self.saving(),
            saving_percent: self.saving_percent(),
            total: self.total,
            wal: self.wal,
            total_without_wal,
            avoided: total_without_wal.and(Some(self.avoided)),
            avoided_bytes: total_without_wal.and(Some(self.avoided_bytes())),
            seconds: self.seconds,
            causes: self.causes(),
        }
    }

    fn compare(&self) -> Verdict {
        let has = |quantity| self.get(&quantity).so_far > 0.0;
        let is_replicated = |zone| has(Quantity::Replicated(zone));
        if self.wal_prices().is_none() {
            Verdict::WalDisabled
        } else if !has(Quantity::WalPuts) && !ZoneRelation::ALL.into_iter().any(is_replicated) {
            Verdict::NoTraffic
        } else if self.avoided.per_month > self.wal.per_month {
            Verdict::Saves
        } else if is_replicated(ZoneRelation::Unknown) {
            Verdict::ZonesUnknown
        } else if !is_replicated(ZoneRelation::Other)
            && (is_replicated(ZoneRelation::Same) || (has(Quantity::Objects) && !has(Quantity::References)))
        {
            Verdict::NoCrossZoneReplicas
        } else {
            Verdict::Loses
        }
    }

    fn get(&self, quantity: &Quantity) -> Amount {
        self.quantities.get(quantity).copied().unwrap_or_default()
    }

    fn wal_prices(&self) -> Option<&Prices> {
        let lists = self.prices.iter().filter(|list| list.store == PricedStore::Wal);
        lists.max_by_key(|list| list.brokers).map(|list| &list.prices)
    }

    /// Returns what the remote WAL has saved, which is negative for a loss, or `None` if there is nothing to compare or
    /// the saving is unknown.
    pub fn saving(&self) -> Option<Amount> {
        let is_known = matches!(self.verdict, Verdict::Saves | Verdict::Loses | Verdict::NoCrossZoneReplicas);
        is_known.then(|| self.avoided - self.wal)
    }

    /// Returns the monthly saving as a percentage of what direct replication of the same records would cost, or `None`
    /// if that is unknown or nothing.
    pub fn saving_percent(&self) -> Option<f64> {
        let saving = self.saving()?;
        (self.avoided.per_month > 0.0).then(|| saving.per_month / self.avoided.per_month * 100.0)
    }

    /// Returns what the same traffic would have cost without the remote WAL, or `None` if that is unknown.
    pub fn total_without_wal(&self) -> Option<Amount> {
        let is_known = !matches!(self.verdict, Verdict::ZonesUnknown | Verdict::NotMeasured);
        // The counters are rounded separately, so their difference can be slightly negative.
        let Amount { so_far, per_month } = self.total - self.wal + self.avoided;
        is_known.then(|| Amount { so_far: so_far.max(0.0), per_month: per_month.max(0.0) })
    }

    /// Returns the record bytes that replicas in other zones read from the remote WAL, before WAL compression.
    pub fn avoided_bytes(&self) -> Amount {
        self.get(&Quantity::Replicated(ZoneRelation::Other))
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

    /// Returns the topics that have used the remote WAL, ordered by name. The shares of topics that have been deleted
    /// or have left a broker are in no row. The brokers' samples must include [`TOPIC_METRIC_PREFIXES`].
    pub fn topics(&self) -> Vec<TopicCost> {
        let names = self.quantities.keys().filter_map(|quantity| match quantity {
            Quantity::TopicUploaded(name) | Quantity::TopicAvoided(name) => Some(name),
            _ => None,
        });
        let all_uploaded = self.get(&Quantity::SliceBytes);
        let topic = |name: &String| {
            let uploaded_bytes = self.get(&Quantity::TopicUploaded(name.clone()));
            let wal = self.wal.share(uploaded_bytes, all_uploaded);
            let avoided = self.avoided.share(self.get(&Quantity::TopicAvoided(name.clone())), self.avoided_bytes());
            let saving = self.saving().and(Some(avoided - wal));
            TopicCost { topic: name.clone(), uploaded_bytes, wal, avoided, saving }
        };
        names.collect::<BTreeSet<_>>().into_iter().map(topic).collect()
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
