//! Attributes the cross-zone traffic of a bill to clients.
//!
//! A broker evicts the series of clients at its limit, so the rows share out the totals of the bill by their bytes.

use sakia_metrics::{OTHER, Sample};
use sakia_remote::cost::{CostCategory, GIB, MONTH_SECONDS};
use sakia_remote::limits::TYPICAL_OBJECT_BYTES;
use serde::Serialize;

use super::readers::Reader;
use super::{Amount, Bill, Quantity, Verdict};
use crate::format;

/// An estimate of how many times more objects a bursty load needs with relays. A relay uploads each burst, which then
/// reaches the leaders from several zones at different times.
const RELAY_OBJECTS_FACTOR_MAX: f64 = 4.0;

/// Why the records of a client cross zones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientCause {
    /// It writes to leaders in other zones.
    Produce,
    /// It reads from replicas in other zones.
    Fetch,
    /// Its records are replicated directly, because the bucket would throttle it.
    Direct,
}

impl ClientCause {
    pub(super) const ALL: [Self; 3] = [Self::Produce, Self::Fetch, Self::Direct];

    pub(super) fn of(sample: &Sample<'_>) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| cause.name() == sample.label("cause"))
    }

    /// Returns the metric label value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Produce => "produce",
            Self::Fetch => "fetch",
            Self::Direct => "direct",
        }
    }
}

/// The cross-zone traffic that one client causes in one topic.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct ClientCost {
    pub principal: String,
    pub client_id: String,
    pub topic: String,
    pub cause: ClientCause,
    /// The bytes that the client has sent or received.
    pub bytes: Amount,
    pub dollars: Amount,
    /// For [`ClientCause::Direct`], the most that the bucket would have saved of `dollars`.
    pub bucket_saving: Option<Amount>,
    /// For [`ClientCause::Direct`], the `batch.size` with which the bucket would not throttle the client, unless it is
    /// unknown. It is 0 if no size helps, because every batch has a single record.
    pub batch_size: Option<f64>,
    /// Whether the client has caused this traffic in the last minute.
    pub is_active: bool,
}

impl Bill {
    /// Returns the clients that cause cross-zone traffic, the most expensive first. The brokers' samples must include
    /// [`super::CLIENT_METRIC_PREFIXES`].
    pub fn clients(&self) -> Vec<ClientCost> {
        let series = || {
            self.quantities.iter().filter_map(|(quantity, bytes)| match quantity {
                Quantity::Client(cause, client) if bytes.so_far > 0.0 => Some((*cause, client, *bytes)),
                _ => None,
            })
        };
        let mut clients = Vec::new();
        for cause in ClientCause::ALL {
            let of_cause = || series().filter(|(other, ..)| *other == cause);
            let all_bytes: Amount = of_cause().map(|(.., bytes)| bytes).sum();
            let (dollars, bucket_saving) = match cause {
                ClientCause::Produce => (self.dollars(CostCategory::Produce), None),
                ClientCause::Fetch => (self.dollars(CostCategory::Fetch), None),
                ClientCause::Direct => (self.bypass_cost(), Some(self.bypass_saving())),
            };
            for (_, client, bytes) in of_cause() {
                let [principal, client_id, topic] = client.clone();
                clients.push(ClientCost {
                    principal,
                    client_id,
                    topic,
                    cause,
                    bytes,
                    dollars: dollars.share(bytes, all_bytes),
                    bucket_saving: bucket_saving.map(|saving| saving.share(bytes, all_bytes)),
                    batch_size: if cause == ClientCause::Direct { self.batch_size(client) } else { None },
                    is_active: self.active_clients.contains(&(cause, client.clone())),
                });
            }
        }
        clients.sort_by(|one, other| other.dollars.per_month.total_cmp(&one.dollars.per_month));
        clients
    }

    fn batch_size(&self, client: &Reader) -> Option<f64> {
        // The series of hidden topics are added up, and a sum of sizes has a meaning only if it is 0.
        let [.., topic] = client;
        self.batch_sizes.get(client).copied().filter(|size| *size == 0.0 || topic != OTHER)
    }

    /// Returns whether any client has caused such traffic in the last minute.
    pub(super) fn is_occurring(&self, cause: ClientCause) -> bool {
        self.active_clients.iter().any(|(active, _)| *active == cause)
    }

    /// Returns what it has cost to replicate records directly so as not to throttle producers.
    pub(super) fn bypass_cost(&self) -> Amount {
        let all_bytes = self.get(&Quantity::Bytes(CostCategory::Records.name().to_owned()));
        self.dollars(CostCategory::Records).share(self.get(&Quantity::BypassedCrossZone), all_bytes)
    }

    /// Returns how much less those records would have cost in objects of a typical size. Smaller ones save less.
    pub(super) fn bypass_saving(&self) -> Amount {
        let cost = self.bucket_cost(self.get(&Quantity::Bypassed), self.get(&Quantity::BypassedCrossZone));
        cost.map_or_else(Amount::default, |cost| (self.bypass_cost() - cost).at_least_zero())
    }

    /// Returns how much less the producers that cross zones would cost with relays, which may be negative. Relays save
    /// only as long as the brokers' load pays for objects at all.
    pub(super) fn relay_saving_per_month(&self) -> f64 {
        let bytes = self.get(&Quantity::Bytes(CostCategory::Produce.name().to_owned()));
        let pays = self.verdict == Verdict::Saves && self.uploading_brokers > 0;
        let Some(cost) = self.bucket_cost(bytes, bytes).filter(|_| pays) else { return 0.0 };
        // Relayed records need objects of their own in the upload intervals that have none yet.
        let intervals = f64::from(self.uploading_brokers) * MONTH_SECONDS / self.upload_interval_seconds;
        let growth = (intervals / self.get(&Quantity::Objects).per_month).clamp(1.0, RELAY_OBJECTS_FACTOR_MAX);
        (self.dollars(CostCategory::Produce) - cost).per_month - self.object_requests().per_month * (growth - 1.0)
    }

    /// Prices bytes in objects of a typical size, or returns `None` without a remote WAL.
    fn bucket_cost(&self, uploaded: Amount, downloaded: Amount) -> Option<Amount> {
        let prices = self.wal_prices()?;
        let per_byte = |requests_1000: f64, gib: f64| requests_1000 / 1000.0 / TYPICAL_OBJECT_BYTES as f64 + gib / GIB;
        let uploads = uploaded * per_byte(prices.puts_1000, prices.written_gib);
        Some(uploads + downloaded * per_byte(prices.gets_1000, prices.read_gib))
    }
}

impl ClientCost {
    /// Adds the traffic of another client with the same cause.
    pub fn accumulate(&mut self, other: &Self) {
        self.bytes = self.bytes + other.bytes;
        self.dollars = self.dollars + other.dollars;
        self.bucket_saving = self.bucket_saving.zip(other.bucket_saving).map(|(one, other)| one + other);
        self.batch_size = self.batch_size.into_iter().chain(other.batch_size).reduce(f64::max);
        self.is_active |= other.is_active;
    }

    /// Returns what the client does, and for direct replication what would have avoided the cost.
    pub fn description(&self) -> String {
        let action = match (self.cause, self.is_active) {
            (ClientCause::Produce, true) => "writes across zones",
            (ClientCause::Produce, false) => "wrote across zones (ended)",
            (ClientCause::Fetch, true) => "reads across zones",
            (ClientCause::Fetch, false) => "read across zones (ended)",
            (ClientCause::Direct, true) => "replicated directly",
            (ClientCause::Direct, false) => "replicated directly (ended)",
        };
        let Some(saving) = self.bucket_saving.filter(|saving| saving.per_month > 0.0) else { return action.to_owned() };
        let means = match self.batch_size {
            Some(size) if size > 0.0 => format!("batch.size={size}"),
            _ => "the bucket".to_owned(),
        };
        let saves = if self.is_active { "saves" } else { "would have saved" };
        format!("{action}; {means} {saves} up to {}", format::dollars(saving.per_month))
    }
}
