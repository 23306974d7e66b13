//! Counts what each producer writes to each topic, in whatever zone it is.
//!
//! The series have a table of their own, so that producers in the broker's zone do not displace the clients that cause
//! cross-zone traffic. `traffic` collects the counts and explains how a full table admits keys.

use std::time::Duration;

use sakia_io::Instant;
use sakia_metrics::{Counter, Counters, OTHER, declare_metrics};
use sakia_replica::metrics::client_series::{ClientFamilies, ClientKey, ClientSeriesTable, labels, per_client};

/// How long a producer keeps its series in a full table after its last write.
const ACTIVE_PERIOD: Duration = Duration::from_mins(1);

declare_metrics! {
    pub(in crate::api) struct WriteFamilies {
        /// Bytes of record batches that a producer has sent to this broker for a topic that it may write to.
        written: Counters = per_client("sakia_client_written_bytes_total"),
        /// The part of `sakia_client_written_bytes_total` that this broker has relayed to other zones.
        relayed: Counters = per_client("sakia_client_relayed_bytes_total"),
    }
}

/// The size of a producer's batches for one topic.
#[derive(Clone, Copy, Default)]
pub(in crate::api) struct WrittenBytes {
    pub(in crate::api) all: u64,
    pub(in crate::api) relayed: u64,
}

pub(in crate::api) struct WriteSeries {
    written: Counter,
    /// It is created by the first relayed batch.
    relayed: Option<Counter>,
    active_until: Option<Instant>,
}

impl WriteFamilies {
    fn add_to_other(&self, bytes: WrittenBytes) {
        self.written.with(&[OTHER; 3]).add(bytes.all);
        if bytes.relayed > 0 {
            self.relayed.with(&[OTHER; 3]).add(bytes.relayed);
        }
    }
}

impl ClientFamilies for WriteFamilies {
    type Series = WriteSeries;

    fn create(&self, labels: [&str; 3]) -> WriteSeries {
        WriteSeries { written: self.written.with(&labels), relayed: None, active_until: None }
    }

    fn fold_into_other(&self, labels: [&str; 3], series: WriteSeries) {
        self.written.remove(&labels);
        self.relayed.remove(&labels);
        let relayed = series.relayed.map_or(0, |relayed| relayed.value());
        self.add_to_other(WrittenBytes { all: series.written.value(), relayed });
    }
}

impl WrittenBytes {
    /// Adds the bytes to the series of `key`, or else to `__other__`. Returns `false` if the table was full.
    pub(super) fn publish(
        self,
        key: Option<&ClientKey>,
        table: &ClientSeriesTable<WriteFamilies>,
        max_keys: usize,
        time: Instant,
    ) -> bool {
        if self.all == 0 {
            return true;
        }
        let families = table.families();
        let Some(key) = key else {
            families.add_to_other(self);
            return true;
        };
        let is_admitted = table.update_if_admitted(key, max_keys, |series| {
            series.written.add(self.all);
            if self.relayed > 0 {
                series.relayed.get_or_insert_with(|| families.relayed.with(&labels(key))).add(self.relayed);
            }
            series.active_until = Some(time + ACTIVE_PERIOD);
        });
        if !is_admitted {
            families.add_to_other(self);
        }
        is_admitted
    }
}

/// Evicts the producers that have written nothing for [`ACTIVE_PERIOD`].
pub(super) fn evict_idle(table: &ClientSeriesTable<WriteFamilies>, time: Instant) {
    table.remove_if(|_, series| series.active_until <= Some(time));
}

#[cfg(test)]
mod tests {
    use sakia_metrics::{Registry, samples};

    use super::*;

    #[test]
    fn series_are_bounded_and_their_sum_includes_every_byte() {
        let registry = Registry::new();
        let table = ClientSeriesTable::new(WriteFamilies::new(&registry));
        let start = Instant::from_duration(Duration::ZERO);
        let write = |client_id: &str, all, relayed| {
            let key = ["User:a", client_id, "orders"].map(Box::from);
            WrittenBytes { all, relayed }.publish(Some(&key), &table, 1, start)
        };
        let series = |family: &str| {
            let mut page = String::new();
            registry.render(&mut page);
            let of_family = samples(&page).filter(|sample| sample.family.contains(family));
            Vec::from_iter(of_family.map(|sample| format!("{} {}", sample.label("client_id"), sample.value)))
        };
        assert_eq!([write("first", 10, 4), write("second", 5, 0)], [true, false]);
        assert_eq!(series("written"), ["first 10", "__other__ 5"]);
        evict_idle(&table, start + ACTIVE_PERIOD);
        assert!(write("second", 2, 0));
        assert_eq!(series("written"), ["second 2", "__other__ 15"]);
        assert_eq!(series("relayed"), ["__other__ 4"]);
    }
}
