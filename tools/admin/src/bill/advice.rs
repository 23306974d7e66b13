//! Explains a bill in words: its verdict, what it leaves out, and what to change if the remote WAL loses money.

use sakia_remote::bucket_settings::KeepsDeleted;
use sakia_remote::cost::{CostCategory, GIB, MONTH_SECONDS, PricedStore, Purpose, ZoneRelation};
use sakia_remote::limits::OBJECT_BYTES_MAX;

use super::{Amount, Bill, NEGLIGIBLE_DOLLARS, Quantity, VERDICT_BYTES_MIN, Verdict};
use crate::format;
use crate::health::checks;

/// The longest upload interval that the default of `remote.wal.fallback.after.ms` allows, in seconds.
pub(super) const INTERVAL_MAX: f64 = 0.25;

/// The manifest is a large part of a smaller object, so an extrapolation from it would overstate the break-even size.
const REPRESENTATIVE_OBJECT_BYTES: f64 = 2048.0;

/// Each of a broker's two streams uploads about one object per interval, unless the upload size cuts its objects.
const OBJECTS_PER_INTERVAL_MAX: f64 = 2.5;

const ADAPTIVE: &str = "Set remote.wal.adaptive.enable=true on the topics that have it off. Brokers then replicate \
                        them directly whenever that is cheaper.";
const ALREADY_ADAPTIVE: &str = "Adaptive replication is on wherever it can be, so the loss comes from earlier traffic, \
                                or from topics that need the bucket for remote.wal.ack=object or for read replicas.";

impl Bill {
    /// Returns the verdict in a few words.
    pub fn headline(&self) -> String {
        match self.verdict {
            Verdict::Saves => format!("{} saved per month", self.difference()),
            Verdict::Loses | Verdict::NoCrossZoneReplicas => format!("{} lost per month", self.difference()),
            Verdict::Even => "Same cost as Kafka".into(),
            Verdict::ZonesUnknown => "Zones unknown".into(),
            Verdict::TooLittleTraffic => "Too little traffic".into(),
            Verdict::WalDisabled => "Remote WAL disabled".into(),
            Verdict::NotMeasured => "Not measured".into(),
        }
    }

    fn difference(&self) -> String {
        format::dollars((self.avoided.per_month - self.wal.per_month).abs())
    }

    /// Returns the verdict as a sentence with the amounts.
    pub fn summary(&self) -> String {
        let wal = format::dollars(self.wal.per_month);
        let avoided = format::dollars(self.avoided.per_month);
        let difference = self.difference();
        let total = format::dollars(self.total.per_month);
        let kafka = format::dollars(self.kafka_total().map_or(f64::NAN, |kafka| kafka.per_month));
        let totals = format!("network and buckets cost {total}, and would cost {kafka} with Apache Kafka");
        match self.verdict {
            Verdict::Saves if self.is_wal_unpriced() => format!(
                "The remote WAL avoids {avoided} of cross-zone traffic per month, but its store has no prices, so the \
                 saving is less by what the store costs."
            ),
            Verdict::Saves => format!("Sakia saves {difference} per month: {totals}."),
            Verdict::Even if self.has_used_wal() => format!("Sakia costs about as much as Kafka: per month, {totals}."),
            Verdict::Even if self.wal.per_month >= NEGLIGIBLE_DOLLARS => format!(
                "All records were replicated directly, as in Apache Kafka, so network and buckets cost the same: \
                 {kafka} per month, apart from {wal} for keeping the bucket ready."
            ),
            Verdict::Even => format!(
                "All records were replicated directly, as in Apache Kafka, so network and buckets cost about the \
                 same: {total} per month."
            ),
            Verdict::Loses => format!("Sakia loses {difference} per month: {totals}."),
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
            Verdict::TooLittleTraffic => format!(
                "The comparison with Apache Kafka needs {} of client traffic in the measured period. Measure for \
                 longer, or try it out by starting sakia dev with --load 30MB/s.",
                format::bytes(VERDICT_BYTES_MIN)
            ),
            Verdict::WalDisabled => {
                "No broker has the remote WAL enabled, so all records are replicated directly.".into()
            }
            Verdict::NotMeasured => "No broker has reported its costs.".into(),
        }
    }

    /// Returns [`Self::added_latency`] as a sentence.
    pub fn latency_summary(&self) -> Option<String> {
        let latency = self.added_latency()?;
        let total = format::duration_seconds(latency.seconds);
        let parts = if latency.download_seconds > 0.0 {
            let upload = format::duration_seconds(latency.upload_seconds);
            let download = format::duration_seconds(latency.download_seconds);
            format!(": {upload} to batch and upload, and {download} to download")
        } else {
            ", to batch and upload".to_owned()
        };
        Some(format!("The bucket adds about {total} to the acks=all writes that use it{parts}."))
    }

    /// Says what a store bills for deleted objects, and how to end that.
    fn deleted_objects_note(&self, store: PricedStore, cause: CostCategory) -> Option<String> {
        let dollars = self.dollars(cause).per_month;
        if dollars < NEGLIGIBLE_DOLLARS {
            return None;
        }
        let dollars = format::dollars(dollars);
        let has = |reason: &str| self.keeps_deleted.contains(&(store.name(), reason.to_owned()));
        let text = if has(KeepsDeleted::VERSIONING) {
            format!(
                "Versioning keeps deleted objects. The bill includes {dollars} for one month of them, and the invoice \
                 grows by that much every month, unless a rule removes them. {}",
                checks::VERSIONED_BUCKETS.fix
            )
        } else if has(KeepsDeleted::SOFT_DELETE) {
            format!("Soft delete keeps deleted objects, for {dollars} per month. {}", checks::SOFT_DELETE.fix)
        } else if has(KeepsDeleted::ASSUMED_SOFT_DELETE) {
            format!(
                "Brokers are not allowed to read the bucket's settings, so the bill assumes the default soft delete of \
                 7 days, for {dollars} per month. {}",
                checks::UNKNOWN_BUCKET_SETTINGS.fix
            )
        } else {
            format!("The bucket no longer keeps deleted objects, so their average of {dollars} per month is falling.")
        };
        Some(format!("{}: {text}", store.title()))
    }

    /// Returns a sentence for each cost that the bill does not include, that may mislead, or that a bucket's settings
    /// cause.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        notes.extend(self.deleted_objects_note(PricedStore::Wal, CostCategory::WalDeleted));
        notes.extend(self.deleted_objects_note(PricedStore::Tiered, CostCategory::TieredDeleted));
        if self.brokers_without_rack > 0 {
            notes.push(format!(
                "broker.rack is not set on {} of the brokers, so cross-zone traffic to and from them is not counted.",
                self.brokers_without_rack
            ));
        }
        if self.has_lagging_followers {
            let text = "Followers are down or catching up, so a short period does not show what a month costs.";
            notes.push(text.to_owned());
        }
        notes.extend(self.unknown_clients_note());
        for (store, prefix) in [(PricedStore::Wal, "remote.wal"), (PricedStore::Tiered, "remote.log")] {
            if self.prices.iter().any(|list| list.store == store && !list.prices.has_store_prices()) {
                let title = store.title();
                notes.push(format!("{title} has no prices, so its cost is not counted. Set {prefix}.price.list."));
            }
        }
        notes
    }

    /// Returns why the remote WAL does not save money and what to change, or nothing if there is no such problem.
    pub fn advice(&self) -> Vec<String> {
        let without_deleted = self.avoided - self.wal + self.dollars(CostCategory::WalDeleted);
        let mut advice = match self.verdict {
            Verdict::Loses if without_deleted.per_month > 0.0 => {
                return vec![format!(
                    "Without versioning or soft delete on its bucket, the remote WAL would save {} per month.",
                    format::dollars(without_deleted.per_month)
                )];
            }
            Verdict::Loses => self.explain_loss(),
            Verdict::NoCrossZoneReplicas => vec![
                "The topics have one replica, their followers are down, or all replicas have the same broker.rack. \
                 Replication within a zone is free."
                    .to_owned(),
            ],
            Verdict::ZonesUnknown => {
                return vec!["Set broker.rack to the availability zone on every broker.".to_owned()];
            }
            _ => return Vec::new(),
        };
        advice.push(if self.has_nonadaptive_topics { ADAPTIVE } else { ALREADY_ADAPTIVE }.to_owned());
        advice
    }

    fn is_wal_unpriced(&self) -> bool {
        self.wal_prices().is_some_and(|prices| !prices.has_store_prices())
    }

    /// Returns the cost of the requests that upload and download WAL objects, which larger objects would lower.
    pub(super) fn object_requests(&self) -> Amount {
        let Some(prices) = self.wal_prices() else { return Amount::default() };
        let puts = self.get(&Quantity::WalPuts) * (prices.puts_1000 / 1000.0);
        let gets = self.get(&Quantity::ObjectGets) * (prices.gets_1000 / 1000.0);
        puts + gets
    }

    fn explain_loss(&self) -> Vec<String> {
        let Some(prices) = self.wal_prices() else { return Vec::new() };
        let monthly = |quantity| self.get(&quantity).per_month;
        if prices.cross_zone_gib == 0.0 {
            let cause = "Cross-zone traffic is free at these prices (see remote.wal.price.overrides), so the remote \
                         WAL has nothing to save.";
            return vec![cause.to_owned()];
        }
        // Requests are paid per object, and transfer and storage per byte. The rest does not depend on the load.
        let requests = self.object_requests().per_month;
        let of_objects = [Purpose::Wal, Purpose::Follower, Purpose::Relay].map(CostCategory::Requests);
        let of_objects = of_objects.into_iter().chain([CostCategory::WalStorage, CostCategory::WalDeleted]);
        let of_objects: f64 = of_objects.map(|cause| self.dollars(cause).per_month).sum();
        if self.avoided.per_month > of_objects {
            return vec![format!(
                "The objects pay for themselves, but garbage collection and other requests add {} per month.",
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
            return vec![cause];
        }
        let needed_size = size * growth;
        if objects == 0.0 || margin <= 0.0 || needed_size > OBJECT_BYTES_MAX as f64 {
            let cause = "Larger objects would not help: too few of the uploaded records are read by replicas in other \
                         zones to pay for the bucket. Check sakia_wal_fallbacks_total for followers that fall back to \
                         direct replication, and look for topics whose replicas are all in one zone.";
            return vec![cause.to_owned()];
        }
        let interval = self.upload_interval_seconds.max(0.001);
        let mut advice = vec![format!(
            "WAL objects average {}, and an object pays for its requests only from {}. With an upload every {:.0} ms, \
             the break-even throughput is {}/s per broker, or less if the store is too slow for that many \
             uploads.",
            format::bytes(size),
            format::bytes(needed_size),
            interval * 1000.0,
            format::bytes(needed_size / interval),
        )];
        // Objects are further apart than the interval if records do not arrive in each one. Idle time is included, so
        // the advice errs on the long side.
        let spacing = MONTH_SECONDS * f64::from(self.uploading_brokers) / objects;
        let is_cut_by_size = interval / spacing > OBJECTS_PER_INTERVAL_MAX;
        let fill_time = if is_cut_by_size { spacing } else { spacing.max(interval) };
        let needed_interval = fill_time * growth;
        if (interval..=INTERVAL_MAX).contains(&needed_interval) {
            advice.push(format!(
                "Raise remote.wal.log.manager.combiner.task.interval.ms to {:.0} ms, so that the objects grow large \
                 enough at the average throughput. acks=all waits up to that long for the upload.",
                (needed_interval * 1000.0).ceil()
            ));
        }
        if is_cut_by_size {
            advice.push(format!(
                "Raise remote.wal.log.manager.combiner.task.upload.bytes above {needed_size:.0} bytes, because objects \
                 are full before the interval ends. If it is already that high, the speed of the store limits their \
                 size, and a longer interval raises that limit."
            ));
        }
        advice
    }
}
