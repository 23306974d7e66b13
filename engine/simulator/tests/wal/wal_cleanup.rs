//! Checks that all WAL objects are deleted once their records are no longer needed, after any faults (R22, R23). Only
//! labels remain, plus seals and stream checkpoints, which are kept for a day.

use sakia_io::sim::{Crash, Random, sample_seeds};

use crate::harness::MINUTE;
use crate::harness::cluster::Cluster;
use crate::harness::scenario::{self, Scenario, Simulation};
use crate::tests::object_ack::durability::count_objects;

/// Brokers scan for the objects of earlier processes at startup and then every ten minutes.
const MINUTES_MAX: usize = 13;

/// Counts the objects with records, for replica acks and for object acks.
fn remaining_objects(cluster: &Cluster) -> [usize; 2] {
    ["/wal/", "/gapless/"].map(|dir| count_objects(cluster, dir))
}

#[test]
#[ignore = "slow"]
fn all_objects_are_deleted_after_their_topics() {
    let seeds = sample_seeds(1..=6);
    let mut sequenced_objects = 0;
    for seed in seeds.clone() {
        let mut scenario = Scenario::generate(&mut Random::seeded(seed).fork());
        scenario.spec.configs.push(("remote.wal.retention.ms", "2000".to_owned()));
        let run = scenario::run_and_keep_cluster(seed, &scenario, Simulation::start_load);
        let cluster = &run.cluster;
        // Stop the consumers, which never finish on their own.
        cluster.client_machine.crash(Crash::Kill);
        cluster.client_machine.power_on();
        sequenced_objects += remaining_objects(cluster)[1];
        cluster.with_client("deleting", async move |kafka| {
            for topic in &scenario.topics {
                kafka.delete_topic(&topic.name).await;
            }
        });
        let is_empty = (0..MINUTES_MAX).any(|_| {
            cluster.world.run_for(MINUTE);
            remaining_objects(cluster) == [0; 2]
        });
        assert!(is_empty, "seed {seed}: {:?} objects are left", remaining_objects(cluster));
    }
    assert!(sequenced_objects > 0 || seeds.count() == 1, "no scenario had a topic with object acks");
}
