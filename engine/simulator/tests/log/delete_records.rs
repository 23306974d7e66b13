//! Tests of DeleteRecords: the resulting log start offset on every replica, and which offsets stay readable.

use std::time::Duration;

use sakia_io::fs;
use sakia_io::sim::{Crash, sample_seeds};
use sakia_log::checkpoint::{LOG_START_FILE, OffsetCheckpoint};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::PartitionIndex;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::transaction::TransactionVersion;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::MINUTE;
use crate::harness::client::{FetchParams, IsolationLevel, KafkaClient};
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::harness::txn_client::{TRANSACTION_CONFIGS, TxnClient};
use crate::workloads::producer::Workload;

const RECORDS: u64 = 300;
const DIRECT: &[(&str, &str)] = &[("remote.wal.storage.enable", "false")];

/// Starts a cluster with a topic that has [`RECORDS`] records on both brokers.
fn start_with_records(seed: u64, configs: &'static [(&'static str, &'static str)]) -> (Cluster, TopicPartition) {
    start_from_spec(seed, ClusterSpec::default(), configs)
}

fn start_from_spec(
    seed: u64,
    mut spec: ClusterSpec,
    configs: &'static [(&'static str, &'static str)],
) -> (Cluster, TopicPartition) {
    spec.configs.extend(TRANSACTION_CONFIGS.map(|(name, value)| (name, value.to_owned())));
    let cluster = Cluster::started(seed, &spec);
    cluster.create_topic("orders", 1, 2, configs);
    let tp = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    write(&cluster, &tp, "w0");
    (cluster, tp)
}

/// Produces [`RECORDS`] records in batches of four.
fn write(cluster: &Cluster, tp: &TopicPartition, writer: &str) {
    let history = History::new();
    let writing = Workload { records_max: RECORDS, records: 4..5, ..Workload::steady(tp, writer, Acks::All) };
    cluster.spawn_producer(&history, writing);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("all records should be acknowledged");
}

/// Restarts a broker with an empty log directory.
fn lose_disk(cluster: &mut Cluster, broker: usize) {
    cluster.lose_disk(broker);
    cluster.start_broker(broker);
}

/// Sends DeleteRecords, retrying on transient errors. Returns the error code and the low watermark.
fn delete(cluster: &Cluster, tp: &TopicPartition, before: i64) -> (ErrorCode, i64) {
    let tp = tp.clone();
    cluster.with_client("deleting", async move |kafka| {
        loop {
            let _ = kafka.refresh(&[&tp.0]).await;
            let Ok(response) = kafka.delete_records(&tp, before).await else { continue };
            match ErrorCode::from_wire(response.error_code) {
                ErrorCode::NotLeaderOrFollower | ErrorCode::RequestTimedOut => {}
                code => return (code, response.low_watermark),
            }
        }
    })
}

/// Returns the leader's log start offset, and the error codes of fetches just below it and at it.
fn start(cluster: &Cluster, tp: &TopicPartition) -> (i64, [ErrorCode; 2]) {
    let tp = tp.clone();
    cluster.with_client("reading", async move |kafka| {
        loop {
            let _ = kafka.refresh(&[&tp.0]).await;
            let Ok(start) = kafka.offset(&tp.0, 0, EARLIEST).await else { continue };
            let (id, view) = kafka.partition(&tp.0, 0).await.expect("metadata should be available");
            let mut codes = [ErrorCode::None; 2];
            for (code, offset) in codes.iter_mut().zip([start - 1, start]) {
                let read = FetchParams {
                    id,
                    partition: 0,
                    offset,
                    leader_epoch: view.leader_epoch,
                    bytes_max: 1 << 16,
                    rack: "",
                };
                let response = kafka
                    .fetch(view.leader.expect("partition should have a leader"), read)
                    .await
                    .expect("request should complete");
                *code = ErrorCode::from_wire(response.error_code);
            }
            return (start, codes);
        }
    })
}

/// Returns the log start offset from a broker's checkpoint file.
fn start_on_disk(cluster: &Cluster, broker: usize, tp: &TopicPartition) -> i64 {
    let file = cluster.brokers[broker].machine.disk().content(format!("{LOG_DIR}/{LOG_START_FILE}"));
    let starts = OffsetCheckpoint::decode(&file.expect("checkpoint should exist")).expect("checkpoint should be valid");
    starts.offsets[&(tp.0.clone(), PartitionIndex::new(tp.1))].get()
}

#[test]
fn deletion_reaches_every_replica_and_survives_leader_crash() {
    for seed in sample_seeds(1..=6) {
        let (mut cluster, tp) = start_with_records(seed, &[]);
        assert_eq!(start(&cluster, &tp).0, 0);
        for before in [1, 120, 290] {
            assert_eq!(delete(&cluster, &tp, before), (ErrorCode::None, before), "seed {seed}");
            for broker in 0..2 {
                assert_eq!(start_on_disk(&cluster, broker, &tp), before, "seed {seed}: broker {broker}");
            }
            let leader = checks::leader_of(&cluster, &tp);
            cluster.crash_broker(leader, Crash::Kill);
            let expected = (before, [ErrorCode::OffsetOutOfRange, ErrorCode::None]);
            assert_eq!(start(&cluster, &tp), expected, "seed {seed}: on the new leader");
            cluster.start_broker(leader);
            checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        }
        assert_eq!(
            delete(&cluster, &tp, 7),
            (ErrorCode::None, 290),
            "seed {seed}: the log start offset must not decrease"
        );
    }
}

#[test]
fn deletion_survives_the_loss_of_every_checkpoint_file() {
    let (mut cluster, tp) = start_with_records(1, DIRECT);
    assert_eq!(delete(&cluster, &tp, 150), (ErrorCode::None, 150));
    for broker in 0..2 {
        cluster.crash_broker(broker, Crash::Kill);
        let machine = &cluster.brokers[broker].machine;
        machine.power_on();
        let removing = async move { fs::remove_file(format!("{LOG_DIR}/{LOG_START_FILE}").as_ref()).await };
        cluster.world.block_on(machine, MINUTE, removing).expect("disk operation timed out").unwrap();
    }
    cluster.start_missing();
    assert_eq!(start(&cluster, &tp), (150, [ErrorCode::OffsetOutOfRange, ErrorCode::None]));
}

/// A replica with an empty disk, the remote WAL and a leader that recovers from it must all start with the whole batch.
#[test]
fn log_start_offset_inside_batch_survives_replication_and_recovery() {
    for seed in sample_seeds(1..=4) {
        let (mut cluster, tp) = start_with_records(seed, &[]);
        assert_eq!(delete(&cluster, &tp, 150), (ErrorCode::None, 150), "seed {seed}");
        let follower = 1 - checks::leader_of(&cluster, &tp);
        lose_disk(&mut cluster, follower);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        assert_eq!(start(&cluster, &tp).0, 150, "seed {seed}");
        cluster.alter_topic("orders", "remote.wal.ack", "object");
        write(&cluster, &tp, "w1");
        cluster.world.run_for(Duration::from_secs(2));
        assert_eq!(delete(&cluster, &tp, 333), (ErrorCode::None, 333), "seed {seed}");
        write(&cluster, &tp, "w2");
        for broker in 0..2 {
            lose_disk(&mut cluster, broker);
        }
        write(&cluster, &tp, "w3");
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        let expected = (333, [ErrorCode::OffsetOutOfRange, ErrorCode::None]);
        assert_eq!(
            start(&cluster, &tp),
            expected,
            "seed {seed}: deleted records must not be restored from the remote WAL"
        );
    }
}

/// The WAL objects still hold the deleted records, and no later object carries the new log start offset.
#[test]
fn last_deletion_survives_loss_of_all_disks() {
    for seed in sample_seeds(1..=4) {
        let (mut cluster, tp) = start_with_records(seed, &[("remote.wal.ack", "object")]);
        assert_eq!(delete(&cluster, &tp, 150), (ErrorCode::None, 150), "seed {seed}");
        for broker in 0..2 {
            cluster.crash_broker(broker, Crash::PowerLoss);
        }
        for broker in 0..2 {
            lose_disk(&mut cluster, broker);
        }
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        let expected = (150, [ErrorCode::OffsetOutOfRange, ErrorCode::None]);
        assert_eq!(start(&cluster, &tp), expected, "seed {seed}");
    }
}

#[test]
fn invalid_deletions_are_rejected_and_offline_replica_does_not_block() {
    let (mut cluster, tp) = start_with_records(9, &[]);
    let end = i64::try_from(RECORDS).expect("value fits the target type");
    assert_eq!(delete(&cluster, &tp, end + 1).0, ErrorCode::OffsetOutOfRange, "beyond the high watermark");
    assert_eq!(delete(&cluster, &tp, -2).0, ErrorCode::OffsetOutOfRange);
    assert_eq!(delete(&cluster, &("nowhere".to_owned(), 0), 1).0, ErrorCode::UnknownTopicOrPartition);
    assert_eq!(delete(&cluster, &("__remote_wal_log_metadata".to_owned(), 0), 1).0, ErrorCode::InvalidTopicException);
    let follower = 1 - checks::leader_of(&cluster, &tp);
    cluster.crash_broker(follower, Crash::Kill);
    assert_eq!(delete(&cluster, &tp, -1), (ErrorCode::None, end), "offset -1 deletes up to the high watermark");
    cluster.start_broker(follower);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let followed = cluster.world.run_until(MINUTE, |_| start_on_disk(&cluster, follower, &tp) == end);
    followed.expect("the restarted follower should adopt the leader's log start offset");
}

/// No later batch moves the follower forward, and with `min.insync.replicas=2` none can be written without it.
#[test]
fn lagging_follower_rejoins_the_isr_after_the_records_that_it_missed_are_deleted() {
    let end = 2 * i64::try_from(RECORDS).expect("value fits the target type");
    for (configs, before) in [(DIRECT, end), (DIRECT, end - 1), (DIRECT, end - 4), (&[], end)] {
        let (mut cluster, tp) = start_with_records(10, configs);
        let follower = 1 - checks::leader_of(&cluster, &tp);
        cluster.crash_broker(follower, Crash::Kill);
        write(&cluster, &tp, "w1");
        assert_eq!(delete(&cluster, &tp, before), (ErrorCode::None, before));
        cluster.start_broker(follower);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        write(&cluster, &tp, "w2");
        cluster.crash_broker(1 - follower, Crash::Kill);
        assert_eq!(start(&cluster, &tp), (before, [ErrorCode::OffsetOutOfRange, ErrorCode::None]), "{configs:?}");
    }
}

#[test]
fn follower_that_resets_its_log_does_not_wait_for_the_records_that_it_dropped() {
    let end = 2 * i64::try_from(RECORDS).expect("value fits the target type");
    // The log starts at a batch boundary, and then inside a batch.
    for before in [end - 8, end - 6] {
        let mut spec = ClusterSpec::default();
        // After this time, the leader sends unconfirmed records again by itself.
        spec.configs.push(("remote.wal.fallback.after.ms", "25000".to_owned()));
        let (mut cluster, tp) = start_from_spec(12, spec, DIRECT);
        // The partitions of this topic keep the follower's fetch session open.
        cluster.create_topic("idle", 2, 2, DIRECT);
        let follower = 1 - checks::leader_of(&cluster, &tp);
        cluster.crash_broker(follower, Crash::Kill);
        write(&cluster, &tp, "w1");
        assert_eq!(delete(&cluster, &tp, before), (ErrorCode::None, before));

        cluster.start_broker(follower);
        let started_at = cluster.world.now();
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        let waited = cluster.world.now() - started_at;
        assert!(waited < Duration::from_secs(10), "log start {before}: rejoined the ISR after {waited:?}");
    }
}

#[test]
fn follower_that_skips_a_deleted_marker_does_not_keep_the_transaction_open() {
    let (mut cluster, tp) = start_with_records(11, DIRECT);
    let partition = tp.clone();
    cluster
        .with_client("transacting", async move |kafka| {
            let mut client = TxnClient::init(kafka, "app", TransactionVersion::V2, MINUTE / 4).await?;
            client.send(&partition, &["value".into()]).await
        })
        .unwrap();
    let follower = 1 - checks::leader_of(&cluster, &tp);
    cluster.crash_broker(follower, Crash::Kill);
    // The coordinator aborts the transaction.
    cluster.world.run_for(MINUTE);
    write(&cluster, &tp, "w1");
    let end = 2 * i64::try_from(RECORDS).expect("value fits the target type") + 2;
    assert_eq!(delete(&cluster, &tp, end - 10), (ErrorCode::None, end - 10));

    cluster.start_broker(follower);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    cluster.crash_broker(1 - follower, Crash::Kill);
    assert_eq!(start(&cluster, &tp).0, end - 10);
    let kafka = KafkaClient::new("reading", &cluster.hosts()[follower..=follower]);
    let reading = async move { kafka.offset_with_isolation("orders", 0, LATEST, IsolationLevel::ReadCommitted).await };
    let last_stable = cluster.run_client(MINUTE, reading).expect("request timed out");
    assert_eq!(last_stable.ok(), Some(end));
}
