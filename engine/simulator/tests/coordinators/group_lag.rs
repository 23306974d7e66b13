//! The lag that group coordinators publish as metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::sleep;
use sakia_metadata::acl::Permission::Allow;
use sakia_metadata::acl::{AclOperation, CLUSTER_NAME, ResourceType};
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::list_offsets::EARLIEST_LOCAL;
use sakia_protocol::messages::delete_groups::DeleteGroupsRequest;
use sakia_protocol::messages::describe_metrics::DescribeMetricsRequest;
use sakia_protocol::transaction::{TransactionVersion, TxnResult};
use sakia_replica::coordinators::lag::LAG_SERIES_MAX;

use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::generator::TIERED_STORAGE_CONFIGS;
use crate::harness::txn_client::{TRANSACTION_CONFIGS, TxnClient};
use crate::tests::security::authorization::{AUTHORIZER_CONFIGS, add_acls, add_users_listener, connect, run};
use crate::workloads::producer::encode;

const OFFSETS: &str = "sakia_group_lag_offsets";
const SECONDS: &str = "sakia_group_lag_seconds";

/// The interval of the samples, and the time for one.
const NEXT_SAMPLE: Duration = Duration::from_secs(31);

fn start(spec: ClusterSpec, configs: &[(&'static str, &str)]) -> Cluster {
    let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    Cluster::started(1, &ClusterSpec { configs, ..spec })
}

/// Returns the index of the exporting broker and the value, by group. Only one broker may export a group.
fn series(cluster: &Cluster, family: &str) -> BTreeMap<String, (usize, f64)> {
    let mut series = BTreeMap::new();
    for broker in (0..cluster.brokers.len()).filter(|broker| cluster.is_broker_up(*broker)) {
        let mut page = String::new();
        cluster.brokers[broker].registry.render(&mut page);
        for sample in sakia_metrics::samples(&page).filter(|sample| sample.family == family) {
            assert_eq!(series.insert(sample.label("group").to_owned(), (broker, sample.value)), None);
        }
    }
    series
}

async fn send(kafka: &KafkaClient, topic: &str, records: usize) {
    kafka.send(topic, &encode(BatchBuilder::new(Compression::None), &vec![Bytes::from_static(b"v"); records])).await;
}

async fn commit(kafka: &KafkaClient, group: &str, topic: &str, offset: i64) {
    while kafka.commit(group, &(topic.to_owned(), 0), offset).await.is_err() {
        sleep(SECOND / 10).await;
    }
}

#[test]
fn lag_of_a_dead_consumer_rises_and_follows_its_coordinator_until_the_group_is_deleted() {
    let mut cluster = start(ClusterSpec { shards: 2, ..ClusterSpec::default() }, &[]);
    run(&cluster, async |kafka| {
        kafka.create_topic("orders", 1, 2, &[]).await;
        send(&kafka, "orders", 10).await;
        commit(&kafka, "app", "orders", 4).await;
    });
    cluster.world.run_for(NEXT_SAMPLE);
    let (coordinator, offsets) = series(&cluster, OFFSETS)["app"];
    let (_, age) = series(&cluster, SECONDS)["app"];
    assert_eq!(offsets, 6.0);

    run(&cluster, async |kafka| send(&kafka, "orders", 5).await);
    cluster.stop_broker(coordinator);
    cluster.world.run_for(2 * NEXT_SAMPLE);
    assert_eq!(series(&cluster, OFFSETS)["app"], (1 - coordinator, 11.0));
    assert!(series(&cluster, SECONDS)["app"].1 >= age + 59.0);

    // The broker that loses the group keeps running this time.
    cluster.start_missing();
    cluster.world.run_for(10 * SECOND);
    run(&cluster, async |kafka| kafka.elect_preferred().await.unwrap());
    cluster.world.run_for(NEXT_SAMPLE);
    assert_eq!(series(&cluster, OFFSETS)["app"], (coordinator, 11.0));

    run(&cluster, async |kafka| {
        let request = DeleteGroupsRequest { groups_names: vec!["app".to_owned()] };
        let response = kafka.coordinator("app").await.unwrap().call(&request, 2, SECOND).await.unwrap();
        assert_eq!(response.results[0].error_code, 0);
    });
    cluster.world.run_for(NEXT_SAMPLE);
    assert!(series(&cluster, OFFSETS).is_empty() && series(&cluster, SECONDS).is_empty());
}

#[test]
#[ignore = "slow"]
fn lag_grows_older_while_its_partition_is_offline_and_has_no_series_if_it_was_never_known() {
    let mut cluster = start(ClusterSpec::default(), &[]);
    run(&cluster, async |kafka| {
        kafka.create_assigned_topic("orders", vec![vec![2]], &[]).await;
        send(&kafka, "orders", 10).await;
        for (group, offset) in [("a", 4), ("b", 5)] {
            commit(&kafka, group, "orders", offset).await;
        }
    });
    cluster.world.run_for(NEXT_SAMPLE);
    let (group, before) = series(&cluster, OFFSETS).into_iter().find(|(_, (broker, _))| *broker == 0).unwrap();
    let (_, age) = series(&cluster, SECONDS)[&group];
    cluster.crash_broker(1, Crash::PowerLoss);
    cluster.world.run_for(2 * NEXT_SAMPLE + 10 * SECOND);
    assert_eq!(series(&cluster, OFFSETS)[&group], before);
    // The other group has moved to this broker, which has never reached the leader about its offset.
    let ages = series(&cluster, SECONDS);
    assert!(ages.len() == 1 && ages[&group].1 >= age + 59.0, "{ages:?}");
}

#[test]
#[ignore = "slow"]
fn few_records_that_are_only_in_tiered_storage_have_an_age() {
    let cluster = start(ClusterSpec::default(), &TIERED_STORAGE_CONFIGS);
    run(&cluster, async |kafka| {
        kafka.create_topic("orders", 1, 2, &[("remote.storage.enable", "true"), ("local.retention.ms", "1000")]).await;
        send(&kafka, "orders", 5).await;
        sleep(2 * NEXT_SAMPLE).await;
        assert_eq!(kafka.offset("orders", 0, EARLIEST_LOCAL).await.unwrap(), 5);
        commit(&kafka, "app", "orders", 0).await;
    });
    cluster.world.run_for(NEXT_SAMPLE);
    assert!(series(&cluster, SECONDS)["app"].1 >= 60.0);
}

#[test]
#[ignore = "slow"]
fn queries_across_zones_are_billed_and_do_not_repeat_offsets_whose_age_is_known() {
    let configs = [("offsets.topic.num.partitions", "1"), ("offsets.topic.replication.factor", "1")];
    let cluster = start(ClusterSpec::default(), &configs);
    run(&cluster, async |kafka| {
        // One of the two leaders is in another zone than the coordinator.
        for (topic, leader) in [("first", 1), ("second", 2)] {
            kafka.create_assigned_topic(topic, vec![vec![leader]], &[]).await;
            send(&kafka, topic, 10).await;
            for offset in 0..5 {
                commit(&kafka, &offset.to_string(), topic, offset).await;
            }
        }
    });
    let totals = [(); 2].map(|()| {
        cluster.world.run_for(NEXT_SAMPLE);
        cluster.metric("sakia_cross_zone_bytes_total", "control")
    });
    assert_eq!([totals[0], totals[1] - totals[0]], [45 + 5 * 54, 45 + 54]);
}

#[test]
#[ignore = "slow"]
fn groups_that_are_furthest_behind_keep_their_series_at_the_cap() {
    let cluster = start(ClusterSpec::default(), &[("offsets.topic.num.partitions", "1")]);
    run(&cluster, async |kafka| {
        kafka.create_topic("orders", 1, 2, &[]).await;
        send(&kafka, "orders", LAG_SERIES_MAX).await;
        // The offsets differ, so they need more than one request. The last two groups have no lag.
        for number in 0..LAG_SERIES_MAX + 2 {
            commit(&kafka, &number.to_string(), "orders", i64::try_from(number).unwrap()).await;
        }
    });
    let assert_omitted = |expected: [usize; 2]| {
        cluster.world.run_for(NEXT_SAMPLE);
        let series = series(&cluster, OFFSETS);
        let omitted = (0..LAG_SERIES_MAX + 2).filter(|number| !series.contains_key(&number.to_string()));
        assert_eq!(Vec::from_iter(omitted), expected);
        assert_eq!(cluster.metric("sakia_group_lag_omitted_series", ""), 2);
    };
    assert_omitted([LAG_SERIES_MAX, LAG_SERIES_MAX + 1]);
    run(&cluster, async |kafka| {
        send(&kafka, "orders", 20).await;
        for group in ["7", "8"] {
            commit(&kafka, group, "orders", 2_000).await;
        }
    });
    assert_omitted([7, 8]);

    // The leader cannot read the ages of so many offsets within its time limit, but each of them must rise.
    let before = series(&cluster, SECONDS);
    cluster.world.run_for(NEXT_SAMPLE);
    assert!(series(&cluster, SECONDS).iter().all(|(group, (_, age))| *age >= before[group].1 + 29.0));
}

#[test]
#[ignore = "slow"]
fn uncommitted_transaction_marker_has_no_age_in_the_local_log_or_in_tiered_storage() {
    let cluster = start(ClusterSpec::default(), &[&TRANSACTION_CONFIGS[..], &TIERED_STORAGE_CONFIGS].concat());
    run(&cluster, async |kafka| {
        kafka.create_topic("orders", 1, 2, &[("remote.storage.enable", "true")]).await;
        commit(&kafka, "app", "orders", 1).await;
        let mut producer = TxnClient::init(kafka, "app", TransactionVersion::V1, 20 * SECOND).await.unwrap();
        producer.send(&("orders".to_owned(), 0), &["value".into()]).await.unwrap();
        producer.end(TxnResult::Commit).await.unwrap();
    });
    let lag = || {
        cluster.world.run_for(2 * NEXT_SAMPLE);
        [OFFSETS, SECONDS].map(|family| series(&cluster, family)["app"].1)
    };
    assert_eq!(lag(), [1.0, 0.0]);
    cluster.alter_topic("orders", "local.retention.ms", "1000");
    assert_eq!(lag(), [1.0, 0.0]);
    assert_eq!(run(&cluster, async |kafka| kafka.offset("orders", 0, EARLIEST_LOCAL).await.unwrap()), 2);
}

#[test]
#[ignore = "slow"]
fn with_an_authorizer_a_user_sees_the_lag_only_of_groups_and_topics_that_it_may_describe() {
    let configs = [AUTHORIZER_CONFIGS.as_slice(), &[("offsets.topic.replication.factor", "1")]].concat();
    let configs = configs.into_iter().map(|(name, value)| (name, value.to_owned())).collect();
    let mut cluster = Cluster::new(1, &ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    add_users_listener(&mut cluster.brokers[0]);
    cluster.start_missing();
    run(&cluster, async |kafka| {
        for topic in ["orders", "payroll"] {
            kafka.create_topic(topic, 1, 1, &[]).await;
            send(&kafka, topic, 3).await;
        }
        let on_cluster = |operation| (Allow, operation, ResourceType::Cluster, CLUSTER_NAME);
        add_acls(&kafka, "broker", &[on_cluster(AclOperation::ClusterAction)]).await;
        let own = [(ResourceType::Group, "app"), (ResourceType::Group, "pay"), (ResourceType::Topic, "orders")];
        add_acls(&kafka, "alice", &own.map(|(kind, name)| (Allow, AclOperation::Describe, kind, name))).await;
        add_acls(&kafka, "alice", &[on_cluster(AclOperation::Describe)]).await;
        for (group, topic) in [("app", "orders"), ("invoicing", "orders"), ("pay", "payroll")] {
            commit(&kafka, group, topic, 1).await;
        }
    });
    cluster.world.run_for(NEXT_SAMPLE);
    assert_eq!(series(&cluster, OFFSETS).len(), 3);
    run(&cluster, async |_| {
        let request = DescribeMetricsRequest { name_prefixes: None };
        let response = connect("alice").await.call(&request, 0, SECOND).await.unwrap();
        let page = String::from_utf8_lossy(&response.page);
        let groups = sakia_metrics::samples(&page).filter(|sample| sample.family == OFFSETS);
        assert_eq!(Vec::from_iter(groups.map(|sample| sample.label("group").to_owned())), ["app"]);
        assert!(!page.contains("invoicing") && !page.contains("payroll"), "{page}");
    });
}
