//! Writes with `remote.wal.ack=object` resume promptly after a failure, however often it has happened and however many
//! partitions it affects (R13, R17).

use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::sleep;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::metadata::MetadataRequest;
use sakia_remote::cost::Verb;

use crate::checkers::checks;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::trace;
use crate::workloads::producer;

/// The successor of a fenced leader seals that leader's stream, and drops its WAL epoch if it is empty. The broker must
/// still return in a new broker epoch. Otherwise it would find the seal only when it leads again and uploads a record.
#[test]
fn writes_resume_as_promptly_after_many_seals_as_after_one() {
    let cluster = Cluster::started(1, &ClusterSpec::default());
    let world = &cluster.world;
    let tp = ("orders".to_owned(), 0);
    let admin = KafkaClient::new("admin", &cluster.hosts());
    let creating = async move { admin.create_topic("orders", 1, 2, &[("remote.wal.ack", "object")]).await };
    world.block_on(&cluster.client_machine, 60 * SECOND, creating).expect("topic creation timed out");
    let preferred = checks::leader_of(&cluster, &tp);
    let elect_preferred = || {
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        let admin = KafkaClient::new("admin", &cluster.hosts());
        let electing = async move {
            admin.elect_preferred().await.expect("the controller should respond");
            sleep(SECOND / 2).await;
        };
        world.block_on(&cluster.client_machine, 60 * SECOND, electing).expect("the election timed out");
        assert_eq!(checks::leader_of(&cluster, &tp), preferred);
    };

    for seals in 1..=5 {
        elect_preferred();
        cluster.brokers[preferred].machine.pause();
        world.run_for(2 * SECOND);
        cluster.brokers[preferred].machine.resume();
        elect_preferred();

        let kafka = KafkaClient::new("producer", &cluster.hosts());
        let sending = async move {
            let batch = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"value")]);
            kafka.send("orders", &batch).await
        };
        let warnings = trace::capture_warnings(|| {
            let sent = world.block_on(&cluster.client_machine, 2 * SECOND, sending);
            assert!(sent.is_ok(), "no write was acknowledged after seal {seals}");
        });
        assert!(!warnings.iter().any(|(_, line)| line.contains("stream was fenced")), "{warnings:?}");
    }
}

/// The partitions have no leader until the broker returns, so it opens their logs one by one after it was elected.
#[test]
fn partitions_whose_logs_open_slowly_share_their_recovery_scans() {
    const PARTITIONS: i32 = 160;
    let mut cluster = Cluster::started(1, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    cluster.create_topic("orders", PARTITIONS, 1, &[("remote.wal.ack", "object")]);
    let partitions: Vec<_> = (0..PARTITIONS).map(|index| ("orders".to_owned(), index)).collect();
    checks::high_watermarks(&cluster, &partitions);

    cluster.crash_broker(0, Crash::Kill);
    cluster.brokers[0].machine.disk().slow(SECOND / 100);
    cluster.bucket.change_faults(|faults| faults.extra_latency = SECOND / 2);
    let listings = cluster.bucket.ledger().attempts(Verb::List);
    cluster.start_broker(0);
    checks::high_watermarks(&cluster, &partitions);
    let listings = cluster.bucket.ledger().attempts(Verb::List) - listings;
    assert!(listings <= 20, "the recovery listed the bucket {listings} times");
}

/// librdkafka would never connect again.
#[test]
fn metadata_lists_a_broker_even_while_the_whole_cluster_restarts() {
    let mut cluster = Cluster::started(1, &ClusterSpec::default());
    for number in 0..cluster.brokers.len() {
        cluster.stop_broker(number);
        cluster.brokers[number].machine.disk().slow(SECOND / 20);
    }
    cluster.start_missing();
    let kafka = KafkaClient::new("client", &cluster.hosts());
    let first_response = async move {
        loop {
            match kafka.any_peer().call(&MetadataRequest::default(), 9, 30 * SECOND).await {
                Ok(response) => return response,
                Err(_) => sleep(Duration::from_millis(1)).await,
            }
        }
    };
    let response = cluster.run_client(60 * SECOND, first_response);
    assert!(!response.expect("no broker has responded").brokers.is_empty());
}
