//! Backups of compacted topics, and their restore.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_protocol::batch::{BatchBuilder, Compression, for_each_record, scan};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::transaction::{TransactionVersion, TxnResult};
use sakia_remote::ObjectKey;
use sakia_remote::cost::Verb;
use sakia_store::SimulatedBucket;
use sakia_store::simulated::Availability;
use sakia_wal::restore::{RecordSource, RestoreReport};

use super::{Fixture, partition, report_of};
use crate::checkers::checks;
use crate::checkers::history::{is_tombstone, record_key, record_text};
use crate::harness::client::IsolationLevel;
use crate::harness::cluster::ClusterSpec;
use crate::harness::open_transaction::OpenTransaction;
use crate::harness::txn_client::TxnClient;
use crate::harness::{MINUTE, SECOND};
use crate::workloads::producer;

const TOPIC: &str = "table";
const AGE: &str = "sakia_backup_age_seconds";

/// The cleaner runs often, and tombstones expire at once.
const EAGER_COMPACTION: &[(&str, &str)] = &[
    ("internal.segment.bytes", "4096"),
    ("min.cleanable.dirty.ratio", "0"),
    ("max.compaction.lag.ms", "500"),
    ("delete.retention.ms", "0"),
];

/// The offset and the text of the last record of each key that is not deleted.
type Contents = BTreeMap<Vec<u8>, (i64, Bytes)>;

/// A cluster with a compacted topic of one partition.
struct Table {
    fixture: Fixture,
    expected: Contents,
    written: usize,
}

impl Table {
    fn new(configs: &[(&'static str, &'static str)], broker_configs: &[(&'static str, &str)]) -> Self {
        let broker_configs = [&[("log.cleaner.backoff.ms", "100")], broker_configs].concat();
        let broker_configs = broker_configs.into_iter().map(|(name, value)| (name, value.to_owned())).collect();
        let fixture = Fixture::new(1, ClusterSpec { configs: broker_configs, ..ClusterSpec::default() });
        fixture.cluster.create_topic(TOPIC, 1, 2, &[&[("cleanup.policy", "compact")], configs].concat());
        Self { fixture, expected: Contents::new(), written: 0 }
    }

    fn bucket(&self) -> &SimulatedBucket {
        let cluster = &self.fixture.cluster;
        if cluster.brokers[0].config().tiered_storage.enabled { &cluster.tier } else { &cluster.bucket }
    }

    /// Sends one batch for each key. `operation` is `put` or `delete`.
    fn write(&mut self, operation: &str, keys: Range<usize>, padding: usize) {
        for key in keys {
            self.written += 1;
            let text = Bytes::from(format!("w:{} {operation}=k{key} {}", self.written, "x".repeat(padding)));
            let offset = self.fixture.send(TOPIC, text.clone());
            apply(&mut self.expected, offset, text);
        }
    }

    fn wait_for_backup(&self) {
        let cluster = &self.fixture.cluster;
        // The gauge needs a second to notice a change, and two to show an age.
        cluster.world.run_for(3 * SECOND);
        let age = || cluster.brokers.iter().map(|broker| broker.parsed_metric::<f64>(AGE, "")).sum::<f64>();
        assert!(cluster.poll_until(MINUTE, || age() == 0.0), "the backup is {} s old", age());
    }

    /// Returns the keys of the parts, with the oldest chain first.
    fn parts(&self) -> Vec<ObjectKey> {
        self.bucket().keys().into_iter().filter(|key| key.as_str().contains("/logs/")).collect()
    }

    fn chains(&self) -> usize {
        count_chains(&self.parts())
    }

    fn restore(&mut self) -> RestoreReport {
        self.fixture.lose_everything();
        self.fixture.restore_and_start()
    }

    /// Reads the whole log as a `read_uncommitted` consumer does.
    fn read(&self) -> Contents {
        let cluster = &self.fixture.cluster;
        checks::wait_full_isr(cluster, &[partition(TOPIC)]);
        cluster.world.run_for(SECOND / 2);
        let [mut offset, end] =
            [EARLIEST, LATEST].map(|which| self.fixture.offset(TOPIC, which, IsolationLevel::ReadUncommitted));
        let start = offset;
        let mut contents = Contents::new();
        while offset < end {
            let batches = checks::fetch_from_leader(cluster, &partition(TOPIC), offset).records.unwrap();
            let read = for_each_record(&batches, 64 << 20, |placed| {
                if placed.offset.get() >= start {
                    apply(
                        &mut contents,
                        placed.offset.get(),
                        Bytes::copy_from_slice(record_text(&placed.record).unwrap()),
                    );
                }
            });
            read.unwrap();
            offset = scan(&batches).last().unwrap().header.next_offset().get();
        }
        contents
    }

    fn assert_restored(&self, expected: &Contents) {
        let offsets = |contents: &Contents| Vec::from_iter(contents.values().map(|(offset, _)| *offset));
        let found = self.read();
        assert!(found == *expected, "found {:?} instead of {:?}", offsets(&found), offsets(expected));
    }
}

impl Fixture {
    /// Sends a batch of one record, and returns its offset.
    fn send(&self, topic: &'static str, text: Bytes) -> i64 {
        self.run(|kafka| async move {
            kafka.send(topic, &producer::encode(BatchBuilder::new(Compression::None), &[text])).await
        })
    }
}

fn count_chains(parts: &[ObjectKey]) -> usize {
    parts.iter().map(|key| key.as_str().rsplit_once('/').unwrap().0).collect::<BTreeSet<_>>().len()
}

fn apply(contents: &mut Contents, offset: i64, text: Bytes) {
    let key = record_key(&text).unwrap().to_vec();
    if is_tombstone(&text) {
        contents.remove(&key);
    } else {
        contents.insert(key, (offset, text));
    }
}

#[test]
#[ignore = "slow"]
fn compacted_topic_is_restored_at_the_same_offsets_after_repeated_losses() {
    for is_tiered in ["true", "false"] {
        let mut table = Table::new(EAGER_COMPACTION, &[("remote.log.storage.system.enable", is_tiered)]);
        for _ in 0..3 {
            table.write("put", 0..20, 100);
            table.write("delete", 5..8, 0);
            table.fixture.cluster.world.run_for(SECOND);
        }
        table.wait_for_backup();
        assert!(table.chains() <= 2, "{:#?}", table.parts());
        let report = table.restore();
        let restored = report_of(&report, TOPIC);
        assert!(matches!(restored.recovered[..], [(_, RecordSource::Backup(_))]), "{report:?}");
        assert!(restored.lost.is_empty() && restored.log.end.get() == 69 && report.warnings.is_empty(), "{report:?}");
        table.assert_restored(&table.expected);

        // The restored cluster's own backups are lost too, as if it had not finished them.
        table.wait_for_backup();
        let old_incarnation = report.incarnation.to_string();
        let newer = table.parts().into_iter().filter(|key| !key.as_str().contains(&old_incarnation));
        assert!(newer.map(|key| table.bucket().remove(&key)).count() > 0);
        table.restore();
        table.assert_restored(&table.expected);

        table.write("put", 6..7, 0);
        table.wait_for_backup();
        table.restore();
        table.assert_restored(&table.expected);
    }
}

#[test]
#[ignore = "slow"]
fn transaction_whose_marker_is_only_in_a_corrupt_backup_is_aborted() {
    let mut table = Table::new(&[], &[]);
    table.write("put", 0..2, 0);
    let transaction = OpenTransaction::begin(&table.fixture.cluster, partition(TOPIC), "t:1 put=k0 late");
    table.write("put", 1..2, 0);
    table.wait_for_backup();
    let earlier = table.parts();
    transaction.end(&table.fixture.cluster, TxnResult::Commit);
    table.wait_for_backup();
    table.fixture.lose_everything();
    let corrupt = table.parts().into_iter().find(|key| !earlier.contains(key)).unwrap();
    let bucket = table.bucket().clone();
    table.fixture.run(|_| async move { bucket.overwrite(&corrupt, vec![0; 200].into()) });
    table.fixture.restore_and_start();
    table.assert_restored(&table.expected);
}

#[test]
fn restored_log_has_no_record_of_an_aborted_or_open_transaction() {
    let mut table = Table::new(&[], &[]);
    table.write("put", 0..3, 0);
    let committed = Bytes::from("t:2 put=k1 committed");
    let texts = [Bytes::from("t:1 put=k0 open"), committed.clone(), Bytes::from("t:3 put=k2 aborted")];
    let offset = table.fixture.run(|kafka| async move {
        let mut offsets = Vec::new();
        for (text, result) in texts.into_iter().zip([None, Some(TxnResult::Commit), Some(TxnResult::Abort)]) {
            let id = format!("app{}", offsets.len());
            let mut client = TxnClient::init(kafka.clone(), &id, TransactionVersion::V2, 10 * MINUTE).await.unwrap();
            offsets.push(client.send(&partition(TOPIC), &[text]).await.unwrap());
            if let Some(result) = result {
                client.end(result).await.unwrap();
            }
        }
        offsets[1]
    });
    apply(&mut table.expected, offset, committed);
    table.wait_for_backup();
    table.restore();
    table.assert_restored(&table.expected);
    assert_eq!(table.fixture.offset(TOPIC, LATEST, IsolationLevel::ReadCommitted), 8);
}

#[test]
#[ignore = "slow"]
fn only_changes_are_uploaded_whichever_broker_leads_and_an_idle_topic_costs_no_request() {
    let mut table = Table::new(&[], &[]);
    table.write("put", 0..10, 500_000);
    table.wait_for_backup();
    let full = table.parts();
    assert!(full.len() > 1, "{full:?}");

    let leader = checks::leader_of(&table.fixture.cluster, &partition(TOPIC));
    table.fixture.cluster.crash_broker(leader, Crash::Kill);
    table.fixture.cluster.world.run_for(3 * SECOND);
    table.fixture.cluster.start_broker(leader);
    table.write("put", 0..1, 0);
    table.wait_for_backup();
    let added = Vec::from_iter(table.parts().into_iter().filter(|key| !full.contains(key)));
    assert!(added.len() == 1 && table.bucket().object(&added[0]).unwrap().len() < 200, "{added:?}");

    // A broker collects garbage once after it has started.
    table.fixture.cluster.world.run_for(MINUTE);
    let requests = |table: &Table| Verb::ALL.map(|verb| table.bucket().ledger().attempts(verb));
    let before = requests(&table);
    table.fixture.cluster.world.run_for(2 * MINUTE);
    assert_eq!(requests(&table), before);
    table.restore();
    table.assert_restored(&table.expected);
}

#[test]
#[ignore = "slow"]
fn deleted_key_does_not_return_if_its_tombstone_expired_between_two_backups() {
    let mut table = Table::new(EAGER_COMPACTION, &[("backup.interval.ms", "30000")]);
    table.write("put", 0..10, 0);
    table.fixture.cluster.world.run_for(3 * SECOND);
    assert!(!table.parts().is_empty());
    table.write("delete", 0..5, 0);
    for _ in 0..5 {
        table.write("put", 9..10, 0);
        table.fixture.cluster.world.run_for(2 * SECOND);
    }
    let records = table.fixture.run(|kafka| async move { kafka.records(TOPIC).await });
    assert!(records[0].iter().all(|(_, value)| !value.is_empty()), "the tombstones should have expired");
    table.wait_for_backup();
    table.restore();
    table.assert_restored(&table.expected);
}

#[test]
#[ignore = "slow"]
fn slow_full_backup_has_the_state_at_its_start_although_keys_change_and_tombstones_expire() {
    let configs = [EAGER_COMPACTION, &[("internal.segment.bytes", "1048576")]].concat();
    let mut table = Table::new(&configs, &[]);
    table.fixture.cluster.alter_topic(TOPIC, "cleanup.policy", "delete");
    table.write("put", 0..20, 500_000);
    // The tombstone is committed when the backup starts, but the cleaner has not seen it.
    table.write("delete", 0..1, 0);
    table.fixture.cluster.alter_topic(TOPIC, "min.cleanable.dirty.ratio", "1");
    table.fixture.cluster.alter_topic(TOPIC, "max.compaction.lag.ms", "100000000");
    table.bucket().change_faults(|faults| faults.extra_latency = 4 * SECOND);
    table.fixture.cluster.alter_topic(TOPIC, "cleanup.policy", "compact");
    assert!(table.fixture.cluster.poll_until(MINUTE, || !table.parts().is_empty()));
    table.fixture.cluster.alter_topic(TOPIC, "max.compaction.lag.ms", "500");
    let expected = table.expected.clone();
    while table.parts().len() < 3 {
        table.write("put", 19..20, 0);
        table.fixture.cluster.world.run_for(SECOND / 2);
    }
    table.fixture.lose_everything();
    table.bucket().change_faults(|faults| faults.extra_latency = Duration::ZERO);
    table.fixture.restore_and_start();
    table.assert_restored(&expected);
}

#[test]
#[ignore = "slow"]
fn corrupt_or_partial_backup_is_reported_and_the_one_before_it_is_restored() {
    for (is_full, is_missing) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut table = Table::new(&[("internal.segment.bytes", "4096")], &[]);
        table.write("put", 0..5, 0);
        table.wait_for_backup();
        let earlier = (table.expected.clone(), table.parts());
        if is_full {
            // Compaction removes records that are in no backup yet, so the next backup is a full one.
            table.bucket().change_faults(|faults| faults.availability = Availability::Down);
            (0..10).for_each(|_| table.write("put", 0..1, 2000));
            table.fixture.cluster.world.run_for(2 * SECOND);
            table.bucket().change_faults(|faults| faults.availability = Availability::Up);
        } else {
            table.write("put", 0..1, 0);
        }
        table.wait_for_backup();
        assert_eq!(table.chains(), 1 + usize::from(is_full));
        let damaged = table.parts().into_iter().find(|key| !earlier.1.contains(key)).unwrap();
        table.write("put", 1..2, 0);
        table.wait_for_backup();
        table.fixture.lose_everything();
        let bucket = table.bucket().clone();
        let key = damaged.clone();
        table.fixture.run(|_| async move {
            if is_missing { bucket.remove(&key) } else { bucket.overwrite(&key, vec![0; 200].into()) }
        });

        let report = table.fixture.restore_and_start();
        let cause = if is_missing { "lacks an object" } else { damaged.as_str() };
        let is_explained = |warning: &String| warning.contains("table-0") && warning.contains(cause);
        assert!(report.warnings.iter().any(is_explained), "{report:?}");
        let lost = report_of(&report, TOPIC).lost[0];
        assert_eq!([lost.start.get(), lost.end.get()], [5, table.written.try_into().unwrap()]);
        table.assert_restored(&earlier.0);
    }
}

#[test]
#[ignore = "slow"]
fn deleted_records_stay_deleted_and_backups_end_with_their_topic() {
    let mut table = Table::new(&[], &[]);
    table.fixture.cluster.alter_topic(TOPIC, "cleanup.policy", "compact,delete");
    table.write("put", 0..10, 0);
    table.wait_for_backup();
    for end in [4, 10] {
        table.fixture.run(|kafka| async move { kafka.delete_records(&partition(TOPIC), end).await.unwrap() });
        table.expected.retain(|_, (offset, _)| *offset >= end);
        table.wait_for_backup();
        let report = table.restore();
        let log = report_of(&report, TOPIC).log;
        assert_eq!([log.start.get(), log.end.get()], [end, 10]);
        table.assert_restored(&table.expected);
    }
    let of_lost_clusters = table.parts().len();
    table.write("put", 0..1, 0);
    assert_eq!(table.expected.values().next().unwrap().0, 10);
    table.wait_for_backup();
    let with_own = table.parts().len();
    table.fixture.cluster.delete_topic(TOPIC);
    assert!(with_own > of_lost_clusters && table.fixture.cluster.poll_until(MINUTE, || table.parts().len() < with_own));
}

#[test]
#[ignore = "slow"]
fn backup_outlives_the_loss_of_all_replicas_of_its_partition() {
    let mut table = Table::new(&[], &[("backup.interval.ms", "100")]);
    table.write("put", 0..300, 0);
    table.wait_for_backup();
    let newest = table.parts().pop().unwrap();
    let cluster = &mut table.fixture.cluster;
    for number in 0..cluster.brokers.len() {
        cluster.crash_broker(number, Crash::PowerLoss);
        cluster.lose_disk(number);
    }
    cluster.start_missing();
    cluster.world.run_for(5 * SECOND);
    table.fixture.run(|kafka| async move { kafka.elect_uncleanly(&partition(TOPIC)).await.unwrap() });
    for _ in 0..200 {
        table.write("put", 0..1, 0);
        table.fixture.cluster.world.run_for(SECOND / 4);
    }
    assert_eq!(table.fixture.offset(TOPIC, LATEST, IsolationLevel::ReadUncommitted), 200);
    assert!(table.chains() == 3 && table.parts().contains(&newest), "{:#?}", table.parts());
}

#[test]
#[ignore = "slow"]
fn chain_of_a_log_that_keeps_changing_stays_bounded() {
    let mut table = Table::new(&[], &[("backup.interval.ms", "100")]);
    let mut parts_max = 0;
    for _ in 0..300 {
        table.write("put", 0..1, 0);
        table.fixture.cluster.world.run_for(SECOND / 4);
        parts_max = parts_max.max(table.parts().len());
    }
    assert!((100..140).contains(&parts_max), "{parts_max}");
}

#[test]
#[ignore = "slow"]
fn backup_of_a_topic_that_was_compacted_only_briefly_is_deleted() {
    let mut table = Table::new(&[], &[("backup.interval.ms", "5000")]);
    table.fixture.cluster.alter_topic(TOPIC, "cleanup.policy", "delete");
    table.write("put", 0..3, 0);
    // The collector checks every 100 seconds, and never sees the topic compacted.
    table.fixture.cluster.world.run_for(2 * MINUTE);
    table.fixture.cluster.alter_topic(TOPIC, "cleanup.policy", "compact");
    assert!(table.fixture.cluster.poll_until(10 * SECOND, || !table.parts().is_empty()));
    table.fixture.cluster.alter_topic(TOPIC, "cleanup.policy", "delete");
    assert!(table.fixture.cluster.poll_until(2 * MINUTE, || table.parts().is_empty()));
}

#[test]
#[ignore = "slow"]
fn full_backup_continues_after_an_outage_of_the_bucket() {
    let mut table = Table::new(&[], &[]);
    table.fixture.cluster.alter_topic(TOPIC, "cleanup.policy", "delete");
    table.write("put", 0..20, 500_000);
    table.bucket().change_faults(|faults| faults.extra_latency = SECOND);
    table.fixture.cluster.alter_topic(TOPIC, "cleanup.policy", "compact");
    assert!(table.fixture.cluster.poll_until(MINUTE, || !table.parts().is_empty()));
    let first = table.parts();
    table.bucket().change_faults(|faults| faults.availability = Availability::Down);
    table.fixture.cluster.world.run_for(2 * MINUTE);
    table.bucket().change_faults(|faults| faults.availability = Availability::Up);
    table.wait_for_backup();
    assert!(table.parts().len() == 3 && table.parts()[0] == first[0], "{first:?} and then {:?}", table.parts());
}

#[test]
#[ignore = "slow"]
fn only_two_large_logs_of_a_shard_are_backed_up_at_a_time() {
    const TOPICS: [&str; 3] = ["a", "b", "c"];
    let configs = vec![("remote.log.storage.system.enable", "false".to_owned())];
    let fixture = Fixture::new(1, ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    let cluster = &fixture.cluster;
    let text = Bytes::from(format!("w:1 put=k0 {}", "x".repeat(1_000_000)));
    for topic in TOPICS {
        cluster.create_topic(topic, 1, 1, &[]);
        for _ in 0..70 {
            fixture.send(topic, text.clone());
        }
    }
    cluster.bucket.change_faults(|faults| faults.extra_latency = SECOND);
    TOPICS.into_iter().for_each(|topic| cluster.alter_topic(topic, "cleanup.policy", "compact"));

    let parts = || Vec::from_iter(cluster.bucket.keys().into_iter().filter(|key| key.as_str().contains("/logs/")));
    // Only the last part of a backup has a log start offset.
    let finished = || parts().iter().filter(|key| !key.as_str().ends_with("_-1")).count();
    assert!(cluster.poll_until(MINUTE, || finished() > 0));
    assert_eq!(count_chains(&parts()), 2);
    assert!(cluster.poll_until(MINUTE, || finished() == TOPICS.len()));
}
