//! Tests of the placement of the partitions of the WAL metadata topic (R24).

use sakia_config::internal_topics::WAL_METADATA_TOPIC;

use super::*;

/// Returns a cluster with three brokers and a WAL metadata topic with these replicas.
fn cluster_with_topic(replicas: [&[i32]; 3]) -> Cluster {
    let mut cluster = Cluster::with_brokers(3);
    let assignments = replicas.iter().map(|replicas| replicas.iter().copied().map(id).collect()).collect();
    let name = WAL_METADATA_TOPIC.to_owned();
    cluster.apply(CreateTopic { topic_id: topic_id(1), name, configs: Configs::new(), assignments }).unwrap();
    cluster
}

/// Returns the leader of each partition, with 0 for none.
fn leaders(cluster: &Cluster) -> Vec<i32> {
    cluster.image.partitions().map(|(_, partition)| partition.leader.map_or(0, BrokerId::get)).collect()
}

#[test]
fn stand_in_hosts_the_partition_from_the_shutdown_until_the_owner_is_unfenced() {
    let mut cluster = cluster_with_topic([&[1], &[2], &[3]]);
    let before = cluster.image.clone();
    cluster.apply(ControlledShutdown { broker: id(1), broker_epoch: cluster.epoch(1) }).unwrap();
    check_invariants(&before, &cluster.image, cluster.image.index);
    assert_eq!(
        (leaders(&cluster), cluster.isr(), &cluster.partition().replicas),
        (vec![2, 2, 3], vec![2], &vec![id(2)])
    );
    cluster.fence(1);
    cluster.fence(2);
    cluster.apply(registration(1, 7)).unwrap();
    assert_eq!(leaders(&cluster), [3, 3, 3]);
    cluster.unfence(1);
    assert_eq!(leaders(&cluster), [1, 3, 3]);
}

#[test]
fn first_broker_to_return_after_an_outage_hosts_all_partitions() {
    let mut cluster = cluster_with_topic([&[1], &[2], &[3]]);
    (1..=3).for_each(|broker| drop(cluster.fence(broker)));
    assert_eq!(leaders(&cluster), [0, 0, 0]);
    cluster.unfence(2);
    assert_eq!(leaders(&cluster), [2, 2, 2]);
}

#[test]
fn replicated_partitions_keep_their_replicas() {
    let mut cluster = cluster_with_topic([&[1, 3], &[2, 1], &[3, 2]]);
    cluster.fence(1);
    assert_eq!((cluster.leader(), &cluster.partition().replicas), (Some(3), &vec![id(1), id(3)]));
}

#[test]
fn nothing_of_an_unregistered_broker_remains_after_another_has_joined() {
    let mut cluster = cluster_with_topic([&[1], &[2], &[3]]);
    let broker_epoch = cluster.epoch(2);
    cluster.apply(SetStreamFloor { broker: id(2), broker_epoch, stream_epoch: broker_epoch, floor: 5 }).unwrap();
    cluster.apply(RemoveBroker { broker: id(2) }).unwrap();
    assert_eq!((leaders(&cluster), cluster.image.stream_floors.len()), (vec![1, 3, 3], 0));
    cluster.apply(registration(8, 8)).unwrap();
    cluster.unfence(8);
    assert_eq!(leaders(&cluster), [1, 8, 3]);
    assert_eq!(Vec::from_iter(cluster.image.metadata_partitions.keys().map(|broker| broker.get())), [1, 3, 8]);
}
