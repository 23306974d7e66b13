//! The `offsets` scenario: checks that a group coordinator's load time follows its live offsets and not their history.
//!
//! Ten groups commit the same 1,000 partitions again and again. After the log has been compacted, the broker is killed
//! and restarted. The load lasts from the moment that the broker is the coordinator until it returns offsets.

use std::time::Duration;

use sakia_bench::error::BenchError;

use crate::cluster::{Cluster, ClusterSpec, Product, Topic};
use crate::options::Options;
use crate::process::{check_interrupt, wait_until};
use crate::results::Target::AtMost;

const OFFSETS_TOPIC: &str = "__consumer_offsets";
const GROUPS: usize = 10;
const PARTITIONS: u16 = 1_000;

const CONFIGS: &[&str] = &[
    "offsets.topic.num.partitions=1",
    "offsets.topic.replication.factor=1",
    "offsets.topic.segment.bytes=4194304",
    "log.cleaner.backoff.ms=200",
    "broker.session.timeout.ms=3000",
    "broker.heartbeat.interval.ms=500",
];

pub(crate) fn run(options: &Options) -> Result<(), BenchError> {
    let rounds = options.full_or_quick(100, 5);
    for product in [Product::Sakia, Product::Kafka] {
        let mut cluster = Cluster::start(&ClusterSpec::without_bucket(product, 1, CONFIGS), options)?;
        let topic = cluster.create_topic(PARTITIONS, &[])?;
        let mut load_times = Vec::new();
        for (first, end) in [(0, rounds), (rounds, 10 * rounds)] {
            wait_for_coordinator(&cluster)?;
            (first..end).try_for_each(|offset| commit(&cluster, &topic, offset))?;
            wait_until("the offsets are compacted", || Ok(cluster.segment_megabytes(OFFSETS_TOPIC) < 10.0))?;
            cluster.settle()?;
            let size = cluster.segment_megabytes(OFFSETS_TOPIC);
            cluster.brokers[0].process.restart()?;
            let elapsed = wait_for_coordinator(&cluster)?;
            println!("{}, {end} commits of each offset: loaded {size:.1} MB in {elapsed:.0?}", product.name());
            load_times.push(elapsed.as_secs_f64());
        }
        if product == Product::Sakia {
            AtMost(2.0).print("growth of the load time with ten times the history", load_times[1] / load_times[0], "");
        }
    }
    Ok(())
}

/// Commits `offset` for every partition in every group.
fn commit(cluster: &Cluster, topic: &Topic, offset: i64) -> Result<(), BenchError> {
    check_interrupt()?;
    let mut client = cluster.client()?;
    let offsets = (0..PARTITIONS).map(|index| ((topic.name.clone(), index.into()), offset)).collect();
    for group in 0..GROUPS {
        client.commit_offsets(&format!("group-{group}"), &offsets)?;
    }
    Ok(())
}

fn wait_for_coordinator(cluster: &Cluster) -> Result<Duration, BenchError> {
    cluster.wait_for_coordinator("group-0", |client| client.committed_offsets("group-0").is_ok())
}
