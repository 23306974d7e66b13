//! Adds up the tiered storage reads of clients (KIP-1267), from the start of each broker.
//!
//! Every dollar appears in exactly one row. A broker evicts the series of clients at its limit, but keeps the totals of
//! each principal, from which one `__other__` row per principal is restored.

use std::collections::BTreeMap;

use sakia_metrics::{OTHER, Sample};
use sakia_remote::cost::{PricedStore, Purpose};
use serde::Serialize;

use super::{BrokerUsage, Quantity};
use crate::format;

/// The prefixes of the families that [`TieredReads`] needs in addition to [`super::METRIC_PREFIXES`].
pub const METRIC_PREFIXES: &[&str] = &[REQUESTS, ERRORS, BYTES, DOLLARS, "sakia_principal_tiered_"];

const REQUESTS: &str = "kafka_server_remote_fetch_requests_total";
const ERRORS: &str = "kafka_server_remote_fetch_errors_total";
const BYTES: &str = "kafka_server_remote_fetch_bytes_total";
const DOLLARS: &str = "kafka_server_remote_fetch_cost_usd_total";

/// A principal, a client ID and a topic.
pub type Reader = [String; 3];

pub(super) fn reader_of(sample: &Sample<'_>) -> Reader {
    ["principal", "client_id", "topic"].map(|label| sample.label(label).to_owned())
}

#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize)]
pub struct ReadUsage {
    /// GET requests, including retries.
    pub requests: f64,
    pub errors: f64,
    /// Bytes downloaded.
    pub bytes: f64,
    /// The cost of the requests and the bytes.
    pub dollars: f64,
}

impl ReadUsage {
    pub fn accumulate(&mut self, other: &Self) {
        self.requests += other.requests;
        self.errors += other.errors;
        self.bytes += other.bytes;
        self.dollars += other.dollars;
    }

    /// Removes `part` from this usage. The result is not negative, although a scrape is not an atomic snapshot.
    fn subtract(&mut self, part: &Self) {
        self.requests = (self.requests - part.requests).max(0.0);
        self.bytes = (self.bytes - part.bytes).max(0.0);
        self.dollars = (self.dollars - part.dollars).max(0.0);
    }
}

/// The reads of all clients, and what is known about those that were not attributed.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct TieredReads {
    /// The reads on the brokers that attribute them.
    pub readers: BTreeMap<Reader, ReadUsage>,
    /// The number of brokers that attribute reads.
    pub attributing_brokers: usize,
    /// The names of the brokers that have tiered storage, but do not attribute reads.
    pub unattributed_brokers: Vec<String>,
    /// What the reads on those brokers have cost.
    pub unattributed_dollars: f64,
}

impl TieredReads {
    /// Adds the reads of the broker called `name`. `usage` must come from the same `samples`.
    pub fn add_broker<'a>(&mut self, name: &str, usage: &BrokerUsage, samples: impl Iterator<Item = Sample<'a>>) {
        if !usage.prices.contains_key(PricedStore::Tiered.name()) {
            return;
        }
        if usage.attributes_reads {
            self.attributing_brokers += 1;
            self.add_readers(samples);
        } else {
            self.unattributed_brokers.push(name.to_owned());
            self.unattributed_dollars += usage.get(&Quantity::Dollars(Purpose::TierRead.name().to_owned()));
        }
    }

    /// Adds up the readers that have the same key, and returns the sums in the order of their keys.
    pub fn sum_by<'a, K: Ord>(&'a self, key: impl Fn([&'a str; 3]) -> K) -> Vec<(K, ReadUsage)> {
        let mut sums: BTreeMap<K, ReadUsage> = BTreeMap::new();
        for (reader, usage) in &self.readers {
            sums.entry(key(reader.each_ref().map(String::as_str))).or_default().accumulate(usage);
        }
        sums.into_iter().collect()
    }

    /// Returns why reads are missing from [`Self::readers`] and how to get them, or `None` if none are.
    pub fn gap(&self) -> Option<String> {
        const REMEDY: &str = "Set remote.log.metrics.cost.attribution.enabled=true and restart them.";
        let dollars = format::dollars(self.unattributed_dollars);
        match (self.attributing_brokers, self.unattributed_brokers.join(", ").as_str()) {
            (0, "") => Some(
                "Tiered storage is not enabled (remote.log.storage.system.enable), so clients cause no object store \
                 reads."
                    .to_owned(),
            ),
            (_, "") => None,
            (0, _) => Some(format!(
                "The brokers do not attribute reads to clients. Reads from tiered storage have cost {dollars} in \
                 total. {REMEDY}"
            )),
            (_, names) => Some(format!(
                "Reads that cost {dollars} are not included, because these brokers do not attribute them to clients: \
                 {names}. {REMEDY}"
            )),
        }
    }

    fn add_readers<'a>(&mut self, samples: impl Iterator<Item = Sample<'a>>) {
        let mut readers = BTreeMap::<Reader, ReadUsage>::new();
        let mut evicted = BTreeMap::<String, ReadUsage>::new();
        for sample in samples.filter(|sample| sample.value.is_finite()) {
            let reader = || reader_of(&sample);
            let principal = || sample.label("principal").to_owned();
            let field = match sample.family {
                REQUESTS => &mut readers.entry(reader()).or_default().requests,
                ERRORS => &mut readers.entry(reader()).or_default().errors,
                BYTES => &mut readers.entry(reader()).or_default().bytes,
                DOLLARS => &mut readers.entry(reader()).or_default().dollars,
                "sakia_principal_tiered_requests_total" => &mut evicted.entry(principal()).or_default().requests,
                "sakia_principal_tiered_bytes_total" => &mut evicted.entry(principal()).or_default().bytes,
                "sakia_principal_tiered_cost_usd_total" => &mut evicted.entry(principal()).or_default().dollars,
                _ => continue,
            };
            *field += sample.value;
        }
        let other = |principal: &str| [principal, OTHER, OTHER].map(str::to_owned);
        let mut overflow = readers.remove(&other(OTHER)).unwrap_or_default();
        for ([principal, ..], usage) in &readers {
            evicted.entry(principal.clone()).or_default().subtract(usage);
        }
        evicted.retain(|principal, usage| principal != OTHER && usage.requests > 0.0);
        evicted.values().for_each(|usage| overflow.subtract(usage));
        let overflow = (overflow.requests + overflow.errors > 0.0).then(|| (other(OTHER), overflow));
        let evicted = evicted.into_iter().map(|(principal, usage)| (other(&principal), usage));
        for (reader, usage) in readers.into_iter().chain(evicted).chain(overflow) {
            self.readers.entry(reader).or_default().accumulate(&usage);
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_metrics::samples;

    use super::*;

    const TIERED: &str = "sakia_cost_prices{store=\"tiered\",source=\"list\"} 1\n\
        sakia_cost_dollars_total{cause=\"tier_read\"} 2\n";
    const ATTRIBUTING: &str = "sakia_cost_tracking{item=\"clients\"} 1\n";

    fn reads(pages: &[&str]) -> TieredReads {
        let mut reads = TieredReads::default();
        for (id, page) in pages.iter().enumerate() {
            reads.add_broker(&id.to_string(), &BrokerUsage::parse(page), samples(page));
        }
        reads
    }

    #[test]
    fn reads_that_are_not_attributed_are_reported_as_a_gap() {
        let attributing = [TIERED, ATTRIBUTING].concat();
        assert_eq!(reads(&[&attributing, &attributing]).gap(), None);
        assert!(reads(&[ATTRIBUTING]).gap().unwrap().starts_with("Tiered storage is not enabled"));
        assert!(reads(&[TIERED, TIERED]).gap().unwrap().contains("have cost $4.00 in total"));
        let gap = reads(&[&attributing, TIERED]).gap().unwrap();
        assert!(gap.contains("cost $2.00 are not included") && gap.contains("clients: 1."), "{gap}");
    }

    #[test]
    fn evicted_series_are_charged_to_their_principal_and_brokers_add_up() {
        let series = r#"
kafka_server_remote_fetch_requests_total{principal="User:a",client_id="c",topic="x"} 3
kafka_server_remote_fetch_errors_total{principal="User:a",client_id="c",topic="x",error_type="timeout"} 1
kafka_server_remote_fetch_errors_total{principal="User:a",client_id="c",topic="x",error_type="throttled"} 1
kafka_server_remote_fetch_requests_total{principal="User:m",client_id="c",topic="x"} 1
kafka_server_remote_fetch_requests_total{principal="__other__",client_id="__other__",topic="__other__"} 9
sakia_principal_tiered_requests_total{principal="User:a"} 3
sakia_principal_tiered_requests_total{principal="User:m"} 10
"#;
        let page = [TIERED, ATTRIBUTING, series].concat();
        let readers = reads(&[&page, &page]).readers;
        let rows: Vec<_> =
            readers.iter().map(|(reader, usage)| (reader.join(" "), usage.requests, usage.errors)).collect();
        let expected = [("User:a c x", 6.0, 4.0), ("User:m __other__ __other__", 18.0, 0.0), ("User:m c x", 2.0, 0.0)];
        assert_eq!(rows, expected.map(|(reader, requests, errors)| (reader.to_owned(), requests, errors)));
    }
}
