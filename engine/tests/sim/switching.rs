//! `remote.wal.storage.enable` of a live topic: the object path goes on and off under load, and nothing is lost by it.

use std::time::Duration;

use sakia_store::simulated::Reach;

use crate::cluster::{Cluster, Shape};
use crate::consumer::{Consumer, Source};
use crate::history::{History, Place, Promise};
use crate::kafka::Kafka;
use crate::producer::Writing;
use crate::{checks, producer};

const MINUTE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

fn switch(cluster: &Cluster, to: &'static str) {
    let kafka = Kafka::new("admin", &cluster.hosts());
    let altering = async move { kafka.alter_topic("orders", "remote.wal.storage.enable", to).await };
    cluster.world.block_on(&cluster.outside, MINUTE, altering).expect("a setting is changed");
}

/// References and record bytes that went to replicas.
fn sent(cluster: &Cluster) -> (u64, u64) {
    let references = cluster.metric("sakia_references_out_total", "");
    (references, cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", "orders"))
}

#[test]
fn the_object_path_of_a_live_topic_is_switched_on_and_off_without_loss() {
    for seed in 1..=6 {
        let mut cluster = Cluster::started(seed, &Shape::default());
        let hosts = cluster.hosts();
        let kafka = Kafka::new("admin", &hosts);
        let off = [("min.insync.replicas", "2"), ("remote.wal.storage.enable", "false")];
        let creating = async move { kafka.create_topic("orders", 2, 2, &off).await };
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
        let places: Vec<Place> = (0..2).map(|partition| ("orders".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &places);
        let history = History::new();
        let mut consumers = Vec::new();
        for (number, place) in places.iter().enumerate() {
            for (promise, name) in [(Promise::All, "all"), (Promise::Leader, "leader")] {
                let writer = format!("{name}{number}");
                let writing = Writing::steady(place, &writer, promise);
                let random = cluster.world.random();
                let running = producer::run(Kafka::new(&writer, &hosts), history.clone(), writing, random);
                cluster.spawn_awaited(&history, running);
            }
            let consumer = Consumer::new(Kafka::new("reader", &hosts), history.clone(), place, Source::Leader);
            cluster.world.spawn_client(&cluster.outside, consumer.clone().run());
            consumers.push(consumer);
        }
        for round in 0..3 {
            cluster.world.run_for(SECOND);
            let before = sent(&cluster);
            cluster.world.run_for(SECOND);
            let after = sent(&cluster);
            assert_eq!(before.0, after.0, "seed {seed} round {round}: no object is referred to while it is off");
            assert!(after.1 > before.1, "seed {seed} round {round}: followers get record bytes");
            switch(&cluster, "true");
            cluster.world.run_for(SECOND);
            let before = sent(&cluster);
            cluster.world.run_for(SECOND);
            let after = sent(&cluster);
            assert!(after.0 > before.0 + 20, "seed {seed} round {round}: references go out: {before:?}, {after:?}");
            assert_eq!(before.1, after.1, "seed {seed} round {round}: and no record bytes");
            switch(&cluster, "false");
        }
        // Back and forth faster than anything settles.
        for to in ["true", "false", "true", "false", "true"] {
            switch(&cluster, to);
            cluster.world.run_for(Duration::from_millis(30));
        }
        history.moves_are_planned.set(true);
        checks::finish(&mut cluster, &history, &consumers);
    }
}

#[test]
fn a_topic_that_leaves_the_object_path_while_the_bucket_is_away_is_not_shown_as_fallen_back() {
    let mut cluster = Cluster::started(7, &Shape::default());
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("orders", 1, 2, &[]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
    let place = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
    let history = History::new();
    let writing = Writing::steady(&place, "w0", Promise::All);
    let running = producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, running);
    cluster.world.run_for(SECOND);
    cluster.bucket.change_faults(|faults| faults.reach = Reach::Down);
    cluster.world.run_for(SECOND * 5);
    let fallen_back = || cluster.metric("sakia_wal_fallback_partitions", "");
    assert!(fallen_back() > 0, "the bucket is away");
    switch(&cluster, "false");
    cluster.world.run_for(SECOND);
    assert_eq!(fallen_back(), 0);
    checks::finish(&mut cluster, &history, &[]);
}
