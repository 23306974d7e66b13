//! The `queue` scenario: compares the records that share groups get acknowledged per CPU second of the brokers, and
//! checks that the memory and the load time of share groups grow no faster than their number.
//!
//! Two brokers replicate both the records and the state of the groups. Each run is a new group on the same backlog.

use std::time::{Duration, Instant};

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::QueueAcks;
use sakia_client::{Client, ClusterClient, share_groups};
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::read_share_group_state_summary::{
    PartitionData, ReadShareGroupStateSummaryRequest, TopicData,
};

use crate::cluster::{Cluster, ClusterSpec, Product, Topic};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::process::check_interrupt;
use crate::results::Target::{AtLeast, AtMost};
use crate::results::{mb_per_cpu_second, mb_per_second, median_by};
use crate::runner::{fill, measure, take_turns, workload};

const MODES: [(QueueAcks, &str); 2] = [(QueueAcks::Implicit, "implicit"), (QueueAcks::PerRecord, "per-record")];
const MEMBERS: [usize; 3] = [1, 16, 200];

/// Kafka stores only about a thousand acknowledgements per second at first, so its compiler needs this long.
const WARM_UP: Duration = Duration::from_mins(4);

const CONFIGS: &[&str] = &["offsets.topic.replication.factor=2", "share.coordinator.state.topic.replication.factor=2"];

const SCALING_CONFIGS: &[&str] = &[
    "offsets.topic.num.partitions=1",
    "offsets.topic.replication.factor=1",
    "share.coordinator.state.topic.num.partitions=1",
    "broker.session.timeout.ms=3000",
    "broker.heartbeat.interval.ms=500",
];
const SCALING_PARTITIONS: u16 = 16;
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    measure_scaling(options)?;
    compare(options)
}

fn compare(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut clusters = Vec::new();
    let mut backlogs = Vec::new();
    for product in [Product::Kafka, Product::Sakia] {
        let mut cluster = Cluster::start(&ClusterSpec::without_bucket(product, 2, CONFIGS), options)?;
        backlogs.push(fill(&mut cluster, &workload("queue-fill", options)?)?);
        clusters.push(cluster);
    }
    println!("warming up Apache Kafka");
    let warm_at = Instant::now() + options.full_or_quick(WARM_UP, Duration::ZERO);
    for (acks, _) in MODES.into_iter().cycle().take_while(|_| Instant::now() < warm_at) {
        consume(&mut clusters[0], &backlogs[0], "warm-up", (acks, 16), options)?;
    }
    let mut medians = Vec::new();
    for ((acks, name), members) in MODES.into_iter().flat_map(|mode| MEMBERS.map(|members| (mode, members))) {
        let label = format!("Share group of {members}, {name}");
        let turns = take_turns(options.full_or_quick(3, 1), clusters.len(), |system| {
            Cluster::settle_all(&clusters)?;
            let label = format!("{label} / {}", clusters[system].product.name());
            consume(&mut clusters[system], &backlogs[system], &label, (acks, members), options)
        })?;
        let runs: Vec<RunResult> = turns.into_iter().map(|runs| median_by(runs, mb_per_cpu_second)).collect();
        for run in &runs {
            // A record has 1,000 bytes.
            let [rate, per_cpu] = [mb_per_second(run), mb_per_cpu_second(run)].map(|megabytes| megabytes * 1e3);
            println!("{:<50} {rate:>9.0} records/s {per_cpu:>9.0} per CPU second", run.label);
        }
        let ratio = mb_per_cpu_second(&runs[1]) / mb_per_cpu_second(&runs[0]);
        AtLeast(2.0).print("records per CPU second, relative to Kafka", ratio, "times");
        medians.extend(runs);
    }
    Ok(medians)
}

fn consume(
    cluster: &mut Cluster,
    backlog: &Topic,
    label: &str,
    (acks, members): (QueueAcks, usize),
    options: &Options,
) -> Result<RunResult, BenchError> {
    let mut workload = workload("queue", options)?;
    let consumer = workload.consumer.as_mut().expect("the workload file has keys for consumers");
    consumer.queue = Some(acks);
    consumer.consumers = members;
    measure(cluster, label, &workload, backlog)
}

/// Restarts a broker with some groups, and with ten times as many.
fn measure_scaling(options: &Options) -> Result<(), BenchError> {
    let mut cluster = Cluster::start(&ClusterSpec::without_bucket(Product::Sakia, 1, SCALING_CONFIGS), options)?;
    let topic = cluster.create_topic(SCALING_PARTITIONS, &[])?;
    let topic_id = cluster.client()?.metadata(Some(&topic.spec.names))?.topics[0].topic_id;
    let offsets = (0..SCALING_PARTITIONS).map(|index| ((topic.name.clone(), index.into()), 0)).collect();
    let few = options.full_or_quick(500, 10);
    let mut figures = Vec::new();
    for groups in [0..few, few..10 * few] {
        let mut client = ClusterClient::connect(&cluster.bootstrap(), COORDINATOR_TIMEOUT)?;
        for group in groups.clone().map(|number| format!("group-{number}")) {
            check_interrupt()?;
            client.on_coordinator(&group, |coordinator| share_groups::reset_offsets(coordinator, &group, &offsets))?;
        }
        let mut load_times = Vec::new();
        for _ in 0..options.full_or_quick(5, 1) {
            cluster.brokers[0].process.restart()?;
            load_times.push(cluster.wait_for_coordinator("group-0", |client| is_loaded(client, topic_id))?);
        }
        let elapsed = median_by(load_times, Duration::as_secs_f64);
        cluster.settle()?;
        let megabytes = Metrics::read(&cluster.brokers)?.get("process_resident_memory_bytes") / 1e6;
        println!("{} share groups: {megabytes:.1} MB resident, loaded in {elapsed:.0?}", groups.end);
        figures.push((megabytes, elapsed));
    }
    AtMost(10.0).print("growth of the broker's memory with ten times the groups", figures[1].0 / figures[0].0, "");
    AtMost(10.0).print("growth of the load time", figures[1].1.div_duration_f64(figures[0].1), "");
    Ok(())
}

/// Asks both coordinators directly, because a broker that asks on a client's behalf backs off between its attempts.
fn is_loaded(client: &mut Client, topic_id: TopicId) -> bool {
    let topics = vec![TopicData { topic_id, partitions: vec![PartitionData::default()] }];
    let summary = client.call(&ReadShareGroupStateSummaryRequest { group_id: "group-0".to_owned(), topics });
    summary.is_ok_and(|it| it.results[0].partitions[0].error_code == 0) && client.describe_group("group-0").is_ok()
}
