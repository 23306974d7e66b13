//! Counts what each producer writes to each topic, in whatever zone it is.
//!
//! The series have a table of their own, so that producers in the broker's zone do not displace the clients that cause
//! cross-zone traffic. `traffic` explains how a full table admits keys.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_metrics::{Counter, Counters, OTHER, declare_metrics};
use sakia_network::connection::Request;
use sakia_protocol::ids::TopicId;
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_replica::metrics::client_series::{ClientFamilies, ClientSeriesTable, labels, per_client};
use sakia_replica::replica_manager::ReplicaManager;

use super::pending::{CountsOwner, PendingCounts};
use crate::api::metrics::ApiMetrics;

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
    /// `None` until the first relayed batch, because most producers never have one.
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
    /// Adds the bytes to the series of their owner, or else to `__other__`. Returns `false` if the table was full.
    fn publish(
        self,
        owner: &CountsOwner,
        table: &ClientSeriesTable<WriteFamilies>,
        max_keys: usize,
        time: Instant,
    ) -> bool {
        let families = table.families();
        let CountsOwner::Client(key) = owner else {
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

/// Counts the writes of one shard's producers.
pub(super) struct ClientWrites {
    replicas: Rc<ReplicaManager>,
    table: Arc<ClientSeriesTable<WriteFamilies>>,
    pending: PendingCounts<WrittenBytes>,
}

impl ClientWrites {
    pub(super) fn new(replicas: Rc<ReplicaManager>, metrics: &ApiMetrics) -> Self {
        Self { replicas, table: metrics.client_writes.clone(), pending: PendingCounts::default() }
    }

    pub(super) fn record(&self, request: &Request, topic: TopicId, bytes: WrittenBytes) {
        if bytes.all == 0 {
            return;
        }
        self.pending.update(request, topic, |pending| {
            pending.all += bytes.all;
            pending.relayed += bytes.relayed;
        });
    }

    /// Adds the collected counts to the series of their producers, and evicts the idle series if the table is full.
    pub(super) async fn publish(&self) {
        let max_keys = self.replicas.config.tiered_storage.max_client_sensors;
        let mut is_table_full = false;
        let publish = |owner, bytes: WrittenBytes| match owner {
            // Only brokers write to that topic, and each of them would take a series from the clients.
            CountsOwner::Client([_, _, topic]) if &*topic == TIER_METADATA_TOPIC => {}
            owner => is_table_full |= !bytes.publish(&owner, &self.table, max_keys, now()),
        };
        self.pending.drain(self.replicas.metadata(), publish).await;
        if is_table_full {
            evict_idle(&self.table, now());
        }
    }

    pub(super) fn remove_topics(&self, is_deleted: impl Fn(&str) -> bool) {
        self.table.remove_topics(is_deleted);
    }
}

/// Evicts the producers that have written nothing for [`ACTIVE_PERIOD`].
fn evict_idle(table: &ClientSeriesTable<WriteFamilies>, time: Instant) {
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
            let owner = CountsOwner::Client(["User:a", client_id, "orders"].map(Box::from));
            WrittenBytes { all, relayed }.publish(&owner, &table, 1, start)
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
