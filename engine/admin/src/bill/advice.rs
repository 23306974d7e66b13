//! Explains a bill in words: its verdict, what it leaves out, and what to change if the remote WAL loses money.

use sakia_remote::cost::{CostCategory, GIB, MONTH_SECONDS, PricedStore, Purpose, ZoneRelation};
use sakia_remote::limits::{OBJECT_BYTES_MAX, UPLOAD_BYTES};

use super::{Bill, Quantity, Verdict};
use crate::format;

/// The longest upload interval that the default of `remote.wal.fallback.after.ms` allows, in seconds.
const INTERVAL_MAX: f64 = 0.25;

/// The manifest is a large part of a smaller object, so an extrapolation from it would overstate the break-even size.
const REPRESENTATIVE_OBJECT_BYTES: f64 = 2048.0;

const ADAPTIVE: &str = "Set remote.wal.adaptive.enable=true on the topics. Brokers then replicate them directly \
                        whenever that is cheaper.";
const DISABLE: &str = "Set remote.wal.storage.enable=false on the topics, unless they need the bucket for \
                       remote.wal.ack=object or for read replicas.";

impl Bill {
    /// Returns the verdict as a sentence with the amounts.
    pub fn summary(&self) -> String {
        let wal = format::dollars(self.wal.per_month);
        let avoided = format::dollars(self.avoided.per_month);
        let difference = format::dollars((self.avoided.per_month - self.wal.per_month).abs());
        match self.verdict {
            Verdict::Saves if self.is_wal_unpriced() => format!(
                "The remote WAL avoids {avoided} of cross-zone traffic per month, but its store has no prices, so the \
                 saving is less by what the store costs."
            ),
            Verdict::Saves => format!(
                "Sakia saves {difference} per month: the remote WAL costs {wal}, and direct replication of the same \
                 records would cost {avoided}."
            ),
            Verdict::Loses => format!(
                "Sakia loses {difference} per month: the remote WAL costs {wal}, and direct replication of the same \
                 records would cost {avoided}."
            ),
            Verdict::NoCrossZoneReplicas => format!(
                "Sakia loses {difference} per month: the remote WAL costs that much, and no replica in another zone \
                 reads from it."
            ),
            Verdict::ZonesUnknown => {
                let bytes = self.get(&Quantity::Replicated(ZoneRelation::Unknown)).per_month;
                let price = self.wal_prices().map_or(0.0, |prices| prices.cross_zone_gib);
                let at_most = format::dollars(self.avoided.per_month + bytes / GIB * price);
                format!(
                    "The saving is unknown, because brokers lack broker.rack: the remote WAL costs {wal} per month, \
                     and direct replication would cost between {avoided} and {at_most}."
                )
            }
            Verdict::NoTraffic => "No records have gone through the remote WAL, so there is nothing to compare.".into(),
            Verdict::WalDisabled => {
                "No broker has the remote WAL enabled, so all records are replicated directly.".into()
            }
            Verdict::NotMeasured => "No broker has reported its costs.".into(),
        }
    }

    /// Returns a sentence for each cost that the bill does not include or that may mislead.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.brokers_without_rack > 0 {
            notes.push(format!(
                "broker.rack is not set on {} of the brokers, so cross-zone traffic to and from them is not counted.",
                self.brokers_without_rack
            ));
        }
        let of = |purpose: Purpose| self.get(&Quantity::Dollars(purpose.name().to_owned())).per_month;
        if of(Purpose::Probe) + of(Purpose::Recovery) > self.total.per_month / 2.0 {
            notes.push(
                "Most of the cost so far comes from starting brokers, so the monthly amounts are too high.".into(),
            );
        }
        for (store, prefix) in [(PricedStore::Wal, "remote.wal"), (PricedStore::Tiered, "remote.log")] {
            if self.prices.iter().any(|list| list.store == store && !list.prices.has_store_prices()) {
                let title = store.title();
                notes.push(format!("{title} has no prices, so its cost is not counted. Set {prefix}.price.*."));
            }
        }
        notes
    }

    /// Returns why the remote WAL does not save money and what to change, or nothing if there is no such problem.
    pub fn advice(&self) -> Vec<String> {
        let lines: &[&str] = match self.verdict {
            Verdict::Loses => return self.explain_loss(),
            Verdict::NoCrossZoneReplicas => &[
                "The topics have one replica, their followers are down, or all replicas have the same broker.rack. \
                 Replication within a zone is free.",
                DISABLE,
            ],
            Verdict::ZonesUnknown => &["Set broker.rack to the availability zone on every broker."],
            Verdict::Saves | Verdict::NoTraffic | Verdict::WalDisabled | Verdict::NotMeasured => &[],
        };
        lines.iter().map(|line| (*line).to_owned()).collect()
    }

    fn is_wal_unpriced(&self) -> bool {
        self.wal_prices().is_some_and(|prices| !prices.has_store_prices())
    }

    fn explain_loss(&self) -> Vec<String> {
        let Some(prices) = self.wal_prices() else { return Vec::new() };
        let monthly = |quantity| self.get(&quantity).per_month;
        if prices.cross_zone_gib == 0.0 {
            let cause = "Cross-zone traffic is free at these prices (remote.wal.price.cross.zone.gib), so the remote \
                         WAL has nothing to save.";
            return vec![cause.to_owned(), DISABLE.to_owned()];
        }
        // Requests are paid per object, and transfer and storage per byte. The rest does not depend on the load.
        let requests = (monthly(Quantity::WalPuts) * prices.puts_1000
            + monthly(Quantity::FollowerGets) * prices.gets_1000)
            / 1000.0;
        let of_objects =
            [CostCategory::Requests(Purpose::Wal), CostCategory::Requests(Purpose::Follower), CostCategory::WalStorage];
        let of_objects: f64 = of_objects.map(|cause| monthly(Quantity::Dollars(cause.name().to_owned()))).iter().sum();
        if self.avoided.per_month > of_objects {
            return vec![format!(
                "The objects pay for themselves, but checks of the bucket, garbage collection and recovery add {} per \
                 month. Most of that accrues when a broker starts, so its average falls over time.",
                format::dollars(self.wal.per_month - of_objects)
            )];
        }
        let margin = self.avoided.per_month - (of_objects - requests);
        let objects = monthly(Quantity::Objects);
        let bytes = monthly(Quantity::ObjectBytes);
        let growth = requests / margin;
        let size = bytes / objects;
        if size < REPRESENTATIVE_OBJECT_BYTES {
            let cause = format!(
                "WAL objects average only {}, so the traffic is far below the break-even throughput, which `sakia cost \
                 model` calculates.",
                format::bytes(size)
            );
            return vec![cause, ADAPTIVE.to_owned()];
        }
        let needed_size = size * growth;
        if objects == 0.0 || margin <= 0.0 || needed_size > OBJECT_BYTES_MAX as f64 {
            let cause = "Larger objects would not help: too few of the uploaded records are read by replicas in other \
                         zones to pay for the bucket. Check sakia_wal_fallbacks_total for followers that fall back to \
                         direct replication, and look for topics whose replicas are all in one zone.";
            return vec![cause.to_owned(), ADAPTIVE.to_owned()];
        }
        let broker_seconds = MONTH_SECONDS * f64::from(self.uploading_brokers);
        let mut advice = vec![format!(
            "WAL objects average {}, and an object pays for its requests only from {}. With an upload every {:.0} ms, \
             the break-even throughput is {}/s per broker; the brokers upload {}/s each.",
            format::bytes(size),
            format::bytes(needed_size),
            self.upload_interval_seconds * 1000.0,
            format::bytes(needed_size / self.upload_interval_seconds.max(0.001)),
            format::bytes(bytes / broker_seconds),
        )];
        let interval = broker_seconds / objects * growth;
        if interval > self.upload_interval_seconds && interval <= INTERVAL_MAX {
            advice.push(format!(
                "Raise remote.wal.log.manager.combiner.task.interval.ms above {:.0} to make the objects large enough. \
                 acks=all waits up to that long for the upload.",
                (interval * 1000.0).ceil()
            ));
        }
        if needed_size > UPLOAD_BYTES as f64 {
            advice.push(format!(
                "Keep remote.wal.log.manager.combiner.task.upload.bytes above {needed_size:.0}, because objects are \
                 cut at that size."
            ));
        }
        advice.push(ADAPTIVE.to_owned());
        advice
    }
}
