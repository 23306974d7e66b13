//! Checks that all WAL objects are deleted once their records are no longer needed, after any faults (R22, R23). Only
//! labels remain, plus seals and stream checkpoints, which are kept for a day.

use std::time::Duration;

use sakia_io::sim::{Crash, Random};

use crate::cluster::Cluster;
use crate::kafka::Kafka;
use crate::objects::objects_below;
use crate::scenario::{self, Run, Scenario};

const MINUTE: Duration = Duration::from_mins(1);
/// Brokers scan for the objects of earlier processes at startup and then every ten minutes.
const MINUTES_MAX: usize = 13;

/// Counts the objects with records, for replica acks and for object acks.
fn left(cluster: &Cluster) -> [usize; 2] {
    ["/wal/", "/gapless/"].map(|folder| objects_below(cluster, folder))
}

#[test]
fn all_objects_are_deleted_after_their_topics() {
    let mut confirming = 0;
    for seed in 1..=6 {
        let mut scenario = Scenario::draw(&mut Random::seeded(seed).fork());
        scenario.shape.settings.push(("remote.wal.retention.ms", "2000".to_owned()));
        let run = scenario::run_to_rest(seed, &scenario, Run::begin_load);
        let cluster = &run.cluster;
        // Stop the consumers, which never finish on their own.
        cluster.outside.crash(Crash::Kill);
        cluster.outside.up();
        confirming += left(cluster)[1];
        let kafka = Kafka::new("deleting", &cluster.hosts());
        let deleting = async move {
            for topic in &scenario.topics {
                kafka.delete_topic(&topic.name).await;
            }
        };
        cluster.world.block_on(&cluster.outside, MINUTE, deleting).expect("topic deletion timed out");
        let is_empty = (0..MINUTES_MAX).any(|_| {
            cluster.world.run_for(MINUTE);
            left(cluster) == [0; 2]
        });
        assert!(is_empty, "seed {seed}: {:?} objects are left", left(cluster));
    }
    assert!(confirming > 0, "no scenario had a topic with object acks");
}
