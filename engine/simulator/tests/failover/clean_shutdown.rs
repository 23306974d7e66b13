//! The clean shutdown of a broker with so many logs that they share syncs of the file system.

use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_log::checkpoint::CLEAN_SHUTDOWN_FILE;
use sakia_protocol::batch::{BatchBuilder, Compression};

use crate::checkers::checks;
use crate::harness::client::ProduceParams;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::workloads::producer;

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 100;

#[test]
fn shutdown_with_many_logs_on_a_slow_disk_is_clean_and_survives_a_power_loss() {
    let configs = vec![("log.remote.wal.storage.enable", "false".to_owned())];
    let mut cluster = Cluster::started(1, &ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    cluster.create_topic(TOPIC, PARTITIONS, 1, &[]);
    let partitions: Vec<_> = (0..PARTITIONS).map(|index| (TOPIC.to_owned(), index)).collect();

    for round in 0..3 {
        checks::wait_full_isr(&cluster, &partitions);
        cluster.with_client("producer", async move |kafka| {
            assert!(kafka.records(TOPIC).await.iter().all(|log| log.len() == round), "round {round}");
            let (id, view) = kafka.partition(TOPIC, 0).await.unwrap();
            let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"value")]);
            for partition in 0..PARTITIONS {
                let batch = ProduceParams { topic: TOPIC, id, partition, acks: 1, records: &records };
                assert_eq!(kafka.produce(view.leader.unwrap(), batch).await.unwrap().error_code, 0);
            }
        });

        let disk = cluster.brokers[0].machine.disk();
        let started = cluster.world.now();
        disk.slow(Duration::from_millis(250));
        cluster.stop_broker(0);
        assert!(cluster.world.now() - started > Duration::from_secs(4), "the shutdown should outlast its timeout");
        disk.slow(Duration::ZERO);
        cluster.crash_broker(0, Crash::PowerLoss);
        assert!(disk.content(format!("{LOG_DIR}/{CLEAN_SHUTDOWN_FILE}")).is_ok(), "round {round}");
        cluster.start_broker(0);
    }
}

#[test]
fn shutdown_is_clean_however_long_one_log_takes() {
    let mut cluster = Cluster::started(2, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    cluster.create_topic(TOPIC, 1, 1, &[]);
    cluster.with_client("producer", async |kafka| {
        let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"value")]);
        kafka.send(TOPIC, &records).await
    });
    let disk = cluster.brokers[0].machine.disk();
    disk.slow(Duration::from_secs(4));
    cluster.stop_broker(0);
    assert!(disk.content(format!("{LOG_DIR}/{CLEAN_SHUTDOWN_FILE}")).is_ok());
}
