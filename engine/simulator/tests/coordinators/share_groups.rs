//! Directed tests of share groups: relays, quotas, and a share coordinator that is offline.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::sync::join::join;
use sakia_io::{now, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlteredEntity, QuotaAlteration, QuotaOperation,
};

use crate::checkers::checks;
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::share_client::{
    ACCEPT, Acknowledgements, SHARE_CONFIGS, ShareMember, SharePartition, ShareResults, ShareSession, acquired_offsets,
    configure_group,
};
use crate::harness::{MS, SECOND};
use crate::workloads::producer::encode;
use crate::workloads::relays::RELAY;

const TOPIC: &str = "jobs";
const GROUP: &str = "workers";

/// Starts three brokers, of which each leads one partition, and initializes the group's state.
fn start(configs: &[(&'static str, &str)]) -> Cluster {
    let locks = [("group.share.record.lock.duration.ms", "30000"), ("share.coordinator.state.topic.min.isr", "1")];
    let configs = SHARE_CONFIGS.iter().chain(&locks).chain(configs).map(|(name, value)| (*name, (*value).to_owned()));
    let cluster =
        Cluster::started(1, &ClusterSpec { brokers: 3, configs: configs.collect(), ..ClusterSpec::default() });
    let ids: Vec<i32> = cluster.brokers.iter().map(|node| node.id).collect();
    cluster.with_client("admin", async move |kafka| {
        let replicas = (0..3).map(|leader| [&ids[leader..], &ids[..leader]].concat()).collect();
        kafka.create_assigned_topic(TOPIC, replicas, &[]).await;
        configure_group(&kafka, GROUP, &[("share.auto.offset.reset", "earliest")]).await;
        let mut member = ShareMember::new(GROUP, "first", &[TOPIC.to_owned()]);
        while member.assignment.is_empty() {
            let _ = member.send_heartbeat(&kafka).await;
            sleep(100 * MS).await;
        }
    });
    cluster
}

/// Writes `count` batches of one record of 1,000 bytes, directly to the leader.
async fn send(hosts: &[String], partition: usize, count: usize) {
    let kafka = KafkaClient::new("producer", hosts);
    let (id, view) = kafka.partition(TOPIC, partition).await.expect("the cluster is healthy");
    let records = &encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![b'v'; 1000])]);
    for _ in 0..count {
        let batch = ProduceParams {
            topic: TOPIC,
            id,
            partition: i32::try_from(partition).expect("the index is small"),
            acks: -1,
            records,
        };
        assert_eq!(
            kafka
                .produce(view.leader.expect("the cluster is healthy"), batch)
                .await
                .expect("the cluster is healthy")
                .error_code,
            0
        );
    }
}

/// Opens a connection to the first broker, and returns a session on it with the partitions that it appears to lead.
async fn open(hosts: &[String], client_id: &str) -> (ShareSession, BTreeSet<SharePartition>) {
    let kafka = KafkaClient::new(client_id, hosts);
    let (id, view) = kafka.partition(TOPIC, 0).await.expect("the cluster is healthy");
    let topic = kafka.topic(TOPIC).expect("the cluster is healthy");
    let led = (0..).zip(&topic.partitions).filter(|(_, it)| it.leader == Some(view.replicas[0]));
    (
        ShareSession::new(kafka.peer(view.replicas[0]).expect("the cluster is healthy"), GROUP, client_id),
        led.map(|(at, _)| (id, at)).collect(),
    )
}

fn counts(results: &ShareResults) -> Vec<usize> {
    assert!(results.values().all(|it| it.error_code == 0 && it.acknowledge_error_code == 0), "{results:?}");
    let count =
        |index| results.iter().filter(|(key, _)| key.1 == index).flat_map(|(_, it)| acquired_offsets(it)).count();
    (0..3).map(count).collect()
}

fn accept_all(results: &ShareResults) -> Acknowledgements {
    let acquired = results.iter().filter(|(_, entry)| !entry.acquired_records.is_empty());
    acquired.map(|(key, entry)| (*key, acquired_offsets(entry).map(|offset| (offset, ACCEPT)).collect())).collect()
}

#[test]
fn relay_delivers_the_records_of_all_leaders_at_once_and_releases_them_with_its_member() {
    let cluster = start(&[(RELAY, "true")]);
    let hosts = cluster.hosts();
    cluster.with_client("admin", async move |_| {
        let none = Acknowledgements::new();
        let (mut session, partitions) = open(&hosts, "first,az=az1").await;
        assert_eq!(partitions.len(), 3);
        assert_eq!(counts(&session.fetch(&partitions, &none).await.unwrap()), [0, 0, 0]);

        // The other leaders stop waiting as soon as one has a record.
        session.template.max_wait_ms = 2500;
        for partition in 0..3 {
            let started_at = now();
            let (results, ()) = join(session.fetch(&partitions, &none), send(&hosts, partition, 1)).await;
            let results = results.unwrap();
            assert!(counts(&results)[partition] == 1 && now() - started_at < SECOND, "{results:?}");
            assert_eq!(counts(&session.acknowledge(&accept_all(&results), false).await.unwrap()), [0, 0, 0]);
        }

        join(send(&hosts, 0, 10), join(send(&hosts, 1, 10), send(&hosts, 2, 10))).await;
        session.template.max_records = 6;
        session.template.share_acquire_mode = 1;
        let first = session.fetch(&partitions, &none).await.unwrap();
        assert_eq!(counts(&first), [2, 2, 2]);
        assert_eq!(counts(&session.fetch(&partitions, &accept_all(&first)).await.unwrap()), [2, 2, 2]);
        drop(session);
        sleep(100 * MS).await;
        let (mut session, _) = open(&hosts, "second,az=az1").await;
        // The leaders that still load their state return their records with a later response.
        let started_at = now();
        let mut received = Vec::new();
        while received.len() < 24 && now() - started_at < SECOND {
            received.extend(session.fetch(&partitions, &none).await.unwrap().values().flat_map(acquired_offsets));
        }
        received.sort_unstable();
        assert_eq!(received, Vec::from_iter((3..11).flat_map(|offset| [offset; 3])));
    });
    // The two other leaders have sent 13 records each across zones.
    cluster.world.run_for(10 * SECOND);
    let billed = cluster.metric("sakia_client_cross_zone_bytes_total", "cause=\"fetch\"");
    assert!((26_000..40_000).contains(&billed), "{billed}");
}

#[test]
fn fetch_quota_limits_the_deliveries_of_a_member() {
    for (relays, client_id) in [("false", "limited"), ("true", "limited,az=az1")] {
        let cluster = start(&[(RELAY, relays)]);
        let hosts = cluster.hosts();
        let delivered = cluster.with_client("admin", async move |kafka| {
            join(send(&hosts, 0, 300), send(&hosts, 1, 300)).await;
            let entity =
                vec![AlteredEntity { entity_type: "client-id".to_owned(), entity_name: Some(client_id.to_owned()) }];
            let ops = vec![QuotaOperation { key: "consumer_byte_rate".to_owned(), value: 5000.0, remove: false }];
            let request =
                AlterClientQuotasRequest { entries: vec![QuotaAlteration { entity, ops }], validate_only: false };
            assert_eq!(kafka.any_peer().call(&request, 1, SECOND).await.unwrap().entries[0].error_code, 0);
            sleep(100 * MS).await;
            let (mut session, partitions) = open(&hosts, client_id).await;
            session.template.max_records = 5;
            let end = now() + 20 * SECOND;
            let mut results = ShareResults::new();
            let mut delivered = 0;
            while now() < end {
                results = session.fetch(&partitions, &accept_all(&results)).await.unwrap();
                delivered += counts(&results).iter().sum::<usize>();
            }
            delivered
        });
        // The quota allows 5 records per second, after a burst of about ten seconds.
        assert!((80..170).contains(&delivered), "{delivered} records with {client_id}");
    }
}

#[test]
fn lag_is_unknown_and_members_retry_while_a_share_coordinator_is_offline() {
    let mut cluster = start(&[
        ("share.coordinator.state.topic.num.partitions", "3"),
        ("share.coordinator.state.topic.replication.factor", "1"),
        ("offsets.topic.replication.factor", "3"),
    ]);
    let hosts = cluster.hosts();
    let fetch_all = async |hosts: Vec<String>, member_id: &str| {
        let kafka = KafkaClient::new("member", &hosts);
        let mut codes = Vec::new();
        for partition in 0..3 {
            let (id, view) = kafka.partition(TOPIC, partition).await.unwrap();
            let mut session = ShareSession::new(kafka.peer(view.leader.unwrap()).unwrap(), GROUP, member_id);
            session.template.max_wait_ms = 15_000;
            session.timeout = 20 * SECOND;
            let key = (id, i32::try_from(partition).unwrap());
            codes.push(ErrorCode::from_wire(
                session.fetch(&[key].into(), &Acknowledgements::new()).await.unwrap()[&key].error_code,
            ));
        }
        codes
    };
    let codes = cluster.with_client("admin", async move |_| {
        join(send(&hosts, 0, 1), join(send(&hosts, 1, 2), send(&hosts, 2, 4))).await;
        fetch_all(hosts, "before").await
    });
    assert_eq!(codes, [ErrorCode::None; 3]);
    let lag = |cluster: &Cluster| {
        cluster.world.run_for(Duration::from_secs(62));
        let up = (0..3).filter(|number| cluster.is_broker_up(*number));
        up.map(|number| cluster.brokers[number].metric("sakia_group_lag_offsets", "")).sum::<u64>()
    };
    assert_eq!(lag(&cluster), 7);

    // The three keys differ only in their last character, so each partition of the state topic has one.
    let offline = checks::leader_of(&cluster, &("__share_group_state".to_owned(), 0));
    cluster.crash_broker(offline, Crash::Kill);
    assert_eq!(lag(&cluster), 0, "the series must be absent");
    let mut hosts = cluster.hosts();
    hosts.remove(offline);
    let mut codes = cluster.with_client("admin", async move |_| fetch_all(hosts, "after").await);
    codes.sort();
    assert_eq!(codes, [ErrorCode::None, ErrorCode::None, ErrorCode::NotLeaderOrFollower]);
    cluster.start_missing();
    assert_eq!(lag(&cluster), 7);
}
