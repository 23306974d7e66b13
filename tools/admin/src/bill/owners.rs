//! Divides the whole bill among topics and clients.
//!
//! Brokers price their usage by cause, and count bytes by topic and by client. A cause is first divided among topics by
//! their bytes of that cause, and then within each topic among the clients:
//!
//! | Cause | Topics by | Clients by |
//! | --- | --- | --- |
//! | Direct replication | Bytes sent to other zones | Bytes written, after the part that a throttled producer has caused |
//! | Remote WAL | Bytes uploaded or relayed | Bytes written that were not replicated directly, or bytes relayed |
//! | Tiered uploads and storage | Bytes copied, and bytes stored | Bytes written |
//! | Tiered reads | Bytes read | Bytes read (KIP-1267) |
//! | Clients in other zones | Their bytes | Their bytes |
//!
//! Invariant: the rows add up to [`Bill::total`]. What has no client stays with its topic, and what has no topic is in
//! the row of the cluster.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::Add;

use sakia_metrics::OTHER;
use sakia_remote::cost::{CostCategory, Purpose};
use serde::Serialize;

use super::usage::{ClientMeasure, TopicMeasure};
use super::{Amount, Bill, ClientCause, Quantity};

/// The parts of the bill that one owner has caused.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize)]
pub struct Charges {
    /// Direct replication across zones.
    pub replication: Amount,
    pub wal: Amount,
    /// The owner's own writes and reads across zones.
    pub client_traffic: Amount,
    /// Tiered storage. In the cluster's row, this also includes backups and the copying of new replicas.
    pub other: Amount,
    pub total: Amount,
}

impl Charges {
    pub(super) fn with_total(self) -> Self {
        Self { total: self.replication + self.wal + self.client_traffic + self.other, ..self }
    }
}

impl Add for Charges {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            replication: self.replication + other.replication,
            wal: self.wal + other.wal,
            client_traffic: self.client_traffic + other.client_traffic,
            other: self.other + other.other,
            total: self.total + other.total,
        }
    }
}

impl Sum for Charges {
    fn sum<I: Iterator<Item = Self>>(charges: I) -> Self {
        charges.fold(Self::default(), Self::add)
    }
}

/// What one client has caused in one topic.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct OwnerCost {
    /// This and `client_id` are `None` if no client is known to have caused the cost.
    pub principal: Option<String>,
    pub client_id: Option<String>,
    /// `None` for the costs of the cluster, and those of deleted topics.
    pub topic: Option<String>,
    #[serde(flatten)]
    pub charges: Charges,
}

/// What one topic costs, and what the remote WAL saves in it.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TopicCost {
    pub topic: String,
    /// The bytes of the topic in WAL objects, after compression.
    pub uploaded_bytes: Amount,
    #[serde(flatten)]
    pub charges: Charges,
    /// The topic's share of [`Bill::avoided`].
    pub avoided: Amount,
    /// The topic's share of [`Bill::saving`].
    pub saving: Option<Amount>,
}

/// A principal and a client ID.
type Client<'a> = [&'a str; 2];

/// Bytes or dollars by client, in one topic.
type ByClient<'a> = BTreeMap<Client<'a>, Amount>;

/// Selects one part of the [`Charges`].
type Part = fn(&mut Charges) -> &mut Amount;

/// The charges by topic and client.
#[derive(Default)]
struct Ledger<'a>(BTreeMap<(&'a str, Option<Client<'a>>), Charges>);

impl<'a> Ledger<'a> {
    fn charge(&mut self, part: Part, topic: &'a str, client: Option<Client<'a>>, dollars: Amount) {
        if dollars.so_far > 0.0 || dollars.per_month > 0.0 {
            let sum = part(self.0.entry((topic, client)).or_default());
            *sum = *sum + dollars;
        }
    }

    /// Divides `dollars` among clients by their bytes. The share of the `unknown` bytes stays with the topic, as does
    /// all of it if there are no bytes.
    fn divide(&mut self, part: Part, topic: &'a str, dollars: Amount, clients: &ByClient<'a>, unknown: Amount) {
        let known: Amount = clients.values().copied().sum();
        for (client, bytes) in clients {
            self.charge(part, topic, Some(*client), dollars.share(*bytes, known + unknown));
        }
        self.charge(part, topic, None, dollars - dollars.share(known, known + unknown));
    }
}

/// The bytes of one measure by topic and client.
#[derive(Default)]
struct ClientBytes<'a> {
    topics: BTreeMap<&'a str, ByClient<'a>>,
    /// The bytes of the clients that the brokers have no series for, in any topic.
    others: Amount,
    /// The sum of `topics` and `others`.
    total: Amount,
}

impl<'a> ClientBytes<'a> {
    fn new(series: impl Iterator<Item = (&'a [String; 3], Amount)>) -> Self {
        let mut all = Self::default();
        for ([principal, client_id, topic], bytes) in series {
            all.total = all.total + bytes;
            if principal == OTHER {
                all.others = all.others + bytes;
            } else {
                all.topics.entry(topic).or_default().insert([principal, client_id], bytes);
            }
        }
        all
    }

    fn of(&self, topic: &str) -> ByClient<'a> {
        self.topics.get(topic).cloned().unwrap_or_default()
    }

    fn sum(&self, topic: &str) -> Amount {
        self.topics.get(topic).into_iter().flat_map(BTreeMap::values).copied().sum()
    }
}

/// A bill that is divided among its owners.
pub struct Attribution<'a> {
    bill: &'a Bill,
    ledger: Ledger<'a>,
}

impl<'a> Attribution<'a> {
    /// The brokers' samples must include [`super::TOPIC_METRIC_PREFIXES`] and [`super::CLIENT_METRIC_PREFIXES`].
    pub fn new(bill: &'a Bill) -> Self {
        let mut attribution = Self { bill, ledger: Ledger::default() };
        attribution.ledger = attribution.divide();
        attribution
    }

    /// Returns the owners of all costs, the most expensive first.
    pub fn owners(&self) -> Vec<OwnerCost> {
        let rows = self.ledger.0.iter().map(|(&(topic, client), charges)| OwnerCost {
            principal: client.map(|[principal, _]| principal.to_owned()),
            client_id: client.map(|[_, client_id]| client_id.to_owned()),
            topic: Some(topic.to_owned()),
            charges: charges.with_total(),
        });
        let mut owners: Vec<OwnerCost> = rows.collect();
        let charges = self.bill.charges_beyond(owners.iter().map(|owner| owner.charges).sum());
        if charges.total.so_far > 0.0 {
            owners.push(OwnerCost { principal: None, client_id: None, topic: None, charges });
        }
        owners.sort_by(|one, other| other.charges.total.per_month.total_cmp(&one.charges.total.per_month));
        owners
    }

    /// Returns the topics that have caused any cost, ordered by name. [`Bill::charges_beyond`] has the rest of the bill.
    pub fn topics(&self) -> Vec<TopicCost> {
        let mut sums: BTreeMap<&str, Charges> = BTreeMap::new();
        for (&(topic, _), &charges) in &self.ledger.0 {
            let sum = sums.entry(topic).or_default();
            *sum = *sum + charges;
        }
        // A store without prices costs nothing, but still avoids traffic.
        for (topic, _) in self.topic_bytes(TopicMeasure::Uploaded).chain(self.topic_bytes(TopicMeasure::Avoided)) {
            sums.entry(topic).or_default();
        }
        let relayed = self.client_bytes(ClientMeasure::Relayed);
        let row = |(topic, charges): (&str, Charges)| {
            let bytes = |measure| self.bill.get(&Quantity::Topic(measure, topic.to_owned()));
            let avoided_bytes = bytes(TopicMeasure::Avoided) + self.relayed_bytes(&relayed, topic);
            let avoided = self.bill.avoided.share(avoided_bytes, self.bill.avoided_bytes());
            TopicCost {
                topic: topic.to_owned(),
                uploaded_bytes: bytes(TopicMeasure::Uploaded),
                charges: charges.with_total(),
                avoided,
                saving: self.bill.saving().and(Some(avoided - charges.wal)),
            }
        };
        sums.into_iter().map(row).collect()
    }

    fn divide(&self) -> Ledger<'a> {
        let mut ledger = Ledger::default();
        let written = self.client_bytes(ClientMeasure::Written);
        // A topic's bytes can exceed the sum of its producers' bytes because some producers have no series, but also
        // because of recompression and transaction markers. Only the former counts, so the total of the producers
        // without a series bounds the difference.
        let unknown_writes = |topic: &str| {
            let bytes_in = self.bill.get(&Quantity::Topic(TopicMeasure::BytesIn, topic.to_owned()));
            (bytes_in - written.sum(topic)).at_least_zero().min(written.others)
        };
        let limited = self.cross_zone_bytes(ClientCause::Direct);
        let not_limited = |topic: &str| {
            let limited = limited.of(topic);
            let mut clients = written.of(topic);
            for (client, bytes) in &mut clients {
                *bytes = (*bytes - limited.get(client).copied().unwrap_or_default()).at_least_zero();
            }
            clients
        };

        let replication: Part = |charges| &mut charges.replication;
        let all_replicated = self.bill.get(&Quantity::Bytes(CostCategory::Records.name().to_owned()));
        let records = self.bill.dollars(CostCategory::Records);
        for (topic, dollars) in self.divide_by_topic(records, TopicMeasure::Replicated, all_replicated) {
            let caused = self.bill.bypass_cost().share(limited.sum(topic), limited.total).min(dollars);
            ledger.divide(replication, topic, caused, &limited.of(topic), Amount::default());
            ledger.divide(replication, topic, dollars - caused, &written.of(topic), unknown_writes(topic));
        }

        let wal: Part = |charges| &mut charges.wal;
        let relayed_bytes = self.bill.get(&Quantity::RelayedBytes);
        let slice_bytes = self.bill.get(&Quantity::SliceBytes);
        let of_slices = self.bill.wal.share(slice_bytes, slice_bytes + relayed_bytes);
        for (topic, dollars) in self.divide_by_topic(of_slices, TopicMeasure::Uploaded, slice_bytes) {
            ledger.divide(wal, topic, dollars, &not_limited(topic), unknown_writes(topic));
        }
        let relayed = self.client_bytes(ClientMeasure::Relayed);
        for (topic, clients) in &relayed.topics {
            let dollars = self.bill.wal.share(self.relayed_bytes(&relayed, topic), slice_bytes + relayed_bytes);
            ledger.divide(wal, topic, dollars, clients, Amount::default());
        }

        let other: Part = |charges| &mut charges.other;
        let uploads = self.bill.dollars(CostCategory::Requests(Purpose::Tier));
        let storage = self.bill.dollars(CostCategory::TieredStorage) + self.bill.dollars(CostCategory::TieredDeleted);
        for (dollars, measure) in [(uploads, TopicMeasure::TierCopied), (storage, TopicMeasure::TierStored)] {
            for (topic, dollars) in self.divide_by_topic(dollars, measure, Amount::default()) {
                ledger.divide(other, topic, dollars, &written.of(topic), unknown_writes(topic));
            }
        }
        let readers = self.client_bytes(ClientMeasure::TierRead);
        let reads = self.bill.dollars(CostCategory::Requests(Purpose::TierRead));
        for (topic, dollars) in self.divide_by_topic(reads, TopicMeasure::TierRead, Amount::default()) {
            let all = self.bill.get(&Quantity::Topic(TopicMeasure::TierRead, topic.to_owned()));
            ledger.divide(other, topic, dollars, &readers.of(topic), (all - readers.sum(topic)).at_least_zero());
        }

        for (cause, category) in
            [(ClientCause::Produce, CostCategory::Produce), (ClientCause::Fetch, CostCategory::Fetch)]
        {
            let clients = self.cross_zone_bytes(cause);
            for (topic, of_topic) in &clients.topics {
                let dollars = self.bill.dollars(category).share(clients.sum(topic), clients.total);
                ledger.divide(|charges| &mut charges.client_traffic, topic, dollars, of_topic, Amount::default());
            }
        }
        ledger
    }

    fn topic_bytes(&self, measure: TopicMeasure) -> impl Iterator<Item = (&'a str, Amount)> {
        self.bill.quantities.iter().filter_map(move |(quantity, bytes)| match quantity {
            Quantity::Topic(other, topic) if *other == measure && bytes.so_far > 0.0 => Some((topic.as_str(), *bytes)),
            _ => None,
        })
    }

    /// Divides `dollars` among the topics by a measure. `all` is the brokers' own sum of it, if they have one, which
    /// includes the topics that have no series any more.
    fn divide_by_topic(&self, dollars: Amount, measure: TopicMeasure, all: Amount) -> Vec<(&'a str, Amount)> {
        let all = self.topic_bytes(measure).map(|(_, bytes)| bytes).sum::<Amount>().max(all);
        self.topic_bytes(measure).map(|(topic, bytes)| (topic, dollars.share(bytes, all))).collect()
    }

    fn client_bytes(&self, measure: ClientMeasure) -> ClientBytes<'a> {
        ClientBytes::new(self.bill.quantities.iter().filter_map(|(quantity, bytes)| match quantity {
            Quantity::ClientInTopic(other, client) if *other == measure => Some((client, *bytes)),
            _ => None,
        }))
    }

    fn cross_zone_bytes(&self, cause: ClientCause) -> ClientBytes<'a> {
        ClientBytes::new(self.bill.quantities.iter().filter_map(|(quantity, bytes)| match quantity {
            Quantity::Client(other, client) if *other == cause => Some((client, *bytes)),
            _ => None,
        }))
    }

    /// Returns a topic's part of the bytes that relays have sent through the bucket.
    fn relayed_bytes(&self, relayed: &ClientBytes<'_>, topic: &str) -> Amount {
        self.bill.get(&Quantity::RelayedBytes).share(relayed.sum(topic), relayed.total)
    }
}
