//! Tests of consumer groups (KIP-848) across a coordinator failover and a change of topics.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, TopicPartitions};

use crate::checkers::checks;
use crate::checkers::history::History;
use crate::harness::MINUTE;
use crate::harness::client::{CoordinatorType, KafkaClient};
use crate::harness::cluster::{Cluster, ClusterSpec};

const GROUP: &str = "orders-app";

/// The partitions that each member consumes.
type Owners = Rc<RefCell<BTreeMap<&'static str, BTreeSet<(Uuid, i32)>>>>;

/// Sends heartbeats and adopts every assignment at once. The member must never be fenced or share a partition.
async fn run_member(kafka: Rc<KafkaClient>, member_id: &'static str, owners: Owners, history: Rc<History>) {
    let mut request = ConsumerGroupHeartbeatRequest {
        group_id: GROUP.to_owned(),
        member_id: member_id.to_owned(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_regex: Some("orders.*".to_owned()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    while !history.should_stop.get() {
        sleep(Duration::from_millis(100)).await;
        let Ok(coordinator) = kafka.find_coordinator(CoordinatorType::Group, GROUP).await else { continue };
        let Ok(response) = coordinator.call(&request, 1, Duration::from_secs(2)).await else { continue };
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable | ErrorCode::CoordinatorLoadInProgress => {
                continue;
            }
            _ => panic!("member {member_id} was rejected: {response:?}"),
        }
        let topics = response.assignment.expect("a full request should get the assignment").topic_partitions;
        let keys =
            |topic: &TopicPartitions| topic.partitions.iter().map(|index| (topic.topic_id, *index)).collect::<Vec<_>>();
        let assigned: BTreeSet<_> = topics.iter().flat_map(keys).collect();
        let mut owners = owners.borrow_mut();
        owners.remove(member_id);
        assert!(owners.values().all(|other| other.is_disjoint(&assigned)), "{member_id} got {assigned:?}: {owners:?}");
        owners.insert(member_id, assigned);
        request.member_epoch = response.member_epoch;
        request.topic_partitions = Some(topics);
    }
}

#[test]
fn rebalance_survives_a_coordinator_failover_and_follows_topics() {
    for seed in sample_seeds(1..=6) {
        let configs = vec![
            ("offsets.topic.num.partitions", "1".to_owned()),
            ("offsets.topic.replication.factor", "3".to_owned()),
        ];
        let mut cluster = Cluster::started(seed, &ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() });
        let owners = Owners::default();
        let history = History::new();
        let create = |cluster: &Cluster, topic: &'static str| {
            cluster.create_topic(topic, 6, 2, &[]);
        };
        let start = |cluster: &Cluster, member_id| {
            let kafka = KafkaClient::new(member_id, &cluster.hosts());
            cluster.spawn_awaited(&history, run_member(kafka, member_id, owners.clone(), history.clone()));
        };
        let wait_for = |cluster: &Cluster, sizes: &[usize]| {
            let has_converged = || owners.borrow().values().map(BTreeSet::len).eq(sizes.iter().copied());
            let result = cluster.world.run_until(MINUTE, |_| has_converged());
            assert!(result.is_ok(), "seed {seed}: expected {sizes:?} partitions, found {owners:?}");
        };
        create(&cluster, "orders");
        start(&cluster, "a");
        start(&cluster, "b");
        wait_for(&cluster, &[3, 3]);

        let offsets = ("__consumer_offsets".to_owned(), 0);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&offsets));
        let coordinator = checks::leader_of(&cluster, &offsets);
        start(&cluster, "c");
        cluster.world.run_until(MINUTE, |_| owners.borrow().len() == 3).expect("the third member should join");
        cluster.crash_broker(coordinator, Crash::PowerLoss);
        wait_for(&cluster, &[2, 2, 2]);

        create(&cluster, "orders-eu");
        wait_for(&cluster, &[4, 4, 4]);
        cluster.delete_topic("orders");
        wait_for(&cluster, &[2, 2, 2]);
    }
}
