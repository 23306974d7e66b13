//! Divides a bill into a few lines, each with what Apache Kafka would cost and with the settings that lower it.

use sakia_remote::cost::{CostCategory, GIB, Purpose, ZoneRelation};
use serde::Serialize;

use super::advice::INTERVAL_MAX;
use super::{Amount, Bill, CauseCost, ClientCause, NEGLIGIBLE_DOLLARS, Quantity, Verdict};
use crate::format;

const RACK_AWARE_SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";

const ENDED: &str = "No change is needed: that traffic has stopped, so the average is falling.";

const BESIDE_RELAYS: &str = "Some producers already use relays. The rest switch with their next write if their \
                             topics have remote.wal.relay.enable=true and an in-sync follower in their zone.";
const THROUGH_RELAYS: &str = "No producer writes to another zone now. Relays still send references and results across \
                              zones, and the records that cannot take the bucket; see sakia_relay_direct_bytes_total.";

/// The two ways in which new replicas copy records.
pub(super) const FILLING: [CostCategory; 2] = [CostCategory::Requests(Purpose::Fill), CostCategory::NewReplicas];

/// Larger objects are advised if requests are at least this share of what the remote WAL costs.
const REQUEST_SHARE_MIN: f64 = 1.0 / 3.0;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Item {
    Replication,
    RemoteWal,
    Producers,
    Consumers,
    /// Tiered storage, backups, and the causes that only a newer release knows.
    Other,
    /// What reassignments and replaced disks have copied. It is counted once.
    NewReplicas,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct BillLine {
    pub item: Item,
    pub title: &'static str,
    pub sakia: Amount,
    /// `None` if the zones of brokers are unknown.
    pub kafka: Option<Amount>,
    /// What would lower Sakia's amount, unless that is negligible. If the cause has ended, it says so instead.
    pub remedy: Option<String>,
}

impl Bill {
    /// Returns the lines of the bill, which add up to [`Self::total`] and [`Self::kafka_total`].
    pub fn lines(&self) -> Vec<BillLine> {
        let replication = self.dollars(CostCategory::Records) + self.dollars(CostCategory::Control);
        let producers = self.dollars(CostCategory::Produce);
        let consumers = self.dollars(CostCategory::Fetch);
        let new_replicas = FILLING.into_iter().map(|cause| self.dollars(cause)).sum();
        let named = [CostCategory::Records, CostCategory::Control, CostCategory::Produce, CostCategory::Fetch];
        let is_other = |cause: &CauseCost| {
            cause.caused_by_wal != Some(true)
                && named.iter().chain(&FILLING).all(|category| category.name() != cause.name)
        };
        let other = self.causes().into_iter().filter(is_other).map(|cause| cause.dollars).sum();
        let line = |item, title, sakia: Amount, kafka| {
            let is_worth_it = self.has_enough_traffic() && sakia.per_month >= NEGLIGIBLE_DOLLARS;
            BillLine { item, title, sakia, kafka, remedy: if is_worth_it { self.remedy(item) } else { None } }
        };
        let relayed = self.get(&Quantity::RelayedDollars);
        let kafka_replication = self.kafka_total().and(Some(replication + self.avoided - relayed));
        let mut lines = vec![
            line(Item::Replication, "Replication across zones", replication, kafka_replication),
            line(Item::RemoteWal, "Remote WAL bucket", self.wal, Some(Amount::default())),
            line(Item::Producers, "Producers across zones", producers, Some(producers + relayed)),
            line(Item::Consumers, "Consumers across zones", consumers, Some(consumers)),
            line(Item::Other, "Tiered storage and backups", other, Some(other)),
        ];
        if new_replicas != Amount::default() {
            lines.push(line(Item::NewReplicas, "New replicas, counted once", new_replicas, Some(new_replicas)));
        }
        lines
    }

    fn remedy(&self, item: Item) -> Option<String> {
        match item {
            Item::Replication => self.replication_remedy(),
            Item::RemoteWal => self.bucket_remedy(),
            Item::Producers if !self.is_occurring(ClientCause::Produce) => {
                Some(if self.has_relay_sessions { THROUGH_RELAYS } else { ENDED }.to_owned())
            }
            Item::Consumers if !self.is_occurring(ClientCause::Fetch) => Some(ENDED.to_owned()),
            Item::Producers => Some(self.producer_remedy()),
            Item::Consumers if self.lacks_rack_aware_selector => Some(format!(
                "Set replica.selector.class={RACK_AWARE_SELECTOR} on the brokers, so that consumers read in their own \
                 zone."
            )),
            Item::Consumers => Some(
                "These consumers' zones are known, but they read in their own zone only if the partition has an \
                 in-sync replica there. Give their topics a replica in every zone. A share group reads only from \
                 leaders, so run its members in every zone."
                    .to_owned(),
            ),
            Item::Other | Item::NewReplicas => None,
        }
    }

    fn producer_remedy(&self) -> String {
        let partitioner = "Records without a key stay in their zone if the producer has partitioner.rack.aware=true \
                           and client.rack (Java client 4.4, KIP-1123), and the topic has a leader in every zone.";
        if self.has_relay_sessions {
            return format!("{partitioner} {BESIDE_RELAYS}");
        }
        let saving = self.relay_saving_per_month();
        if saving < NEGLIGIBLE_DOLLARS {
            return format!("{partitioner} Records with a key must go to their partition.");
        }
        format!(
            "{partitioner} For any records and clients, remote.wal.relay.enable=true on their topics would save about \
             {} per month if those have a replica in every zone, and add one trip through the bucket to their latency.",
            format::dollars(saving)
        )
    }

    fn replication_remedy(&self) -> Option<String> {
        if self.verdict == Verdict::WalDisabled {
            return Some("The remote WAL (remote.wal.storage.url) replicates through a bucket instead.".to_owned());
        }
        let saving = self.bypass_saving().per_month;
        if saving < NEGLIGIBLE_DOLLARS {
            return None;
        }
        let cost = format::dollars(self.bypass_cost().per_month);
        let cause = format!("{cost} of it was for producers that the bucket would have throttled.");
        if !self.is_occurring(ClientCause::Direct) {
            return Some(format!("{cause} {ENDED}"));
        }
        Some(format!(
            "{cause} With a larger batch.size, or with remote.wal.adaptive.priority=cost on their topics and less \
             throughput, the bucket would have saved up to {} per month.",
            format::dollars(saving),
        ))
    }

    fn bucket_remedy(&self) -> Option<String> {
        let requests = self.object_requests().per_month;
        let is_large = requests >= self.wal.per_month * REQUEST_SHARE_MIN;
        (is_large && self.upload_interval_seconds < INTERVAL_MAX).then(|| {
            format!(
                "{} of it is for requests. A longer remote.wal.log.manager.combiner.task.interval.ms makes fewer PUTs, \
                 until objects reach the upload size, but acks=all waits longer.",
                format::dollars(requests)
            )
        })
    }

    /// Returns what the traffic of clients in unknown zones would cost if all of it crossed zones.
    pub fn unknown_clients_max(&self) -> Amount {
        let price = self.prices.iter().map(|list| list.prices.cross_zone_gib).fold(0.0, f64::max);
        self.get(&Quantity::ClientBytes(ZoneRelation::Unknown)) * (price / GIB)
    }

    /// Says how much the clients in unknown zones could add, and how to make their zones known.
    pub(super) fn unknown_clients_note(&self) -> Option<String> {
        let dollars = self.unknown_clients_max().per_month;
        // Without the zones of the brokers, those of the clients are of no use.
        if !self.has_enough_traffic() || dollars < NEGLIGIBLE_DOLLARS || self.brokers_without_rack > 0 {
            return None;
        }
        let ranges = if self.has_zone_map { "add their addresses to" } else { "map addresses to zones in" };
        Some(format!(
            "Clients whose zone is unknown are not counted. They could add as much as {} per month, with Kafka too. To \
             count them, and to let consumers read in their own zone, set client.rack on consumers, end client IDs in \
             az=ZONE, or {ranges} the brokers' client.zone.address.ranges. A zone that is no broker's broker.rack \
             also counts as unknown, and the brokers log a warning with its name.",
            format::dollars(dollars)
        ))
    }
}
