//! The `tier` scenario: measures the throughput of reads from tiered storage, and their effect on tailing consumers.
//!
//! The bucket delays every GET, so that the read-ahead limits a consumer and the machine does not. The throughput is
//! compared with what the bucket would deliver if four of these GETs were always in flight. Then the latency of single
//! records is measured in trials that alternate between having a reader of tiered storage and having none.

use std::time::Duration;

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::Workload;
use sakia_client::ClusterClient;
use sakia_protocol::list_offsets::{EARLIEST_LOCAL, LATEST};

use crate::cluster::{Cluster, ClusterSpec, Topic};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::process::wait_until;
use crate::results::Target::{AtLeast, AtMost};
use crate::results::{mb_per_second, p99_ms, print_run};
use crate::runner::{Trial, fill, measure, measure_beside, repeat_until, run_options, run_trials, workload};

const GET_LATENCY: Duration = Duration::from_millis(100);
/// The number of parallel GETs with which a consumer must keep up. Its read-ahead starts with fewer and grows to eight.
const PARALLEL_GETS: f64 = 4.0;
/// The `segment.bytes` of the workload `tiered-fill`.
const SEGMENT_BYTES: i64 = 64 << 20;

/// A broker with a topic whose closed segments exist only in tiered storage, and exceed the broker's cache.
pub(super) struct TieredCluster {
    pub(super) cluster: Cluster,
    topic: Topic,
    reader: Workload,
}

impl TieredCluster {
    pub(super) fn start(options: &Options, has_attribution: bool) -> Result<Self, BenchError> {
        let spec = ClusterSpec::sakia(&[
            "remote.log.storage.system.enable=true",
            "remote.log.manager.task.interval.ms=500",
            "log.retention.check.interval.ms=500",
            "memory.budget.bytes=192MiB",
            "shards=1",
            &format!("remote.log.metrics.cost.attribution.enabled={has_attribution}"),
        ]);
        let bucket_option = Some(format!("--get-latency={}", GET_LATENCY.as_millis()));
        let spec = ClusterSpec { brokers: 1, bucket_option, ..spec };
        let mut cluster = Cluster::start(&spec, options)?;
        let topic = fill(&mut cluster, &workload("tiered-fill", options)?)?;
        let mut client = ClusterClient::connect(&cluster.bootstrap(), Duration::ZERO)?;
        let mut offset =
            |which| client.topic_offsets(&topic.spec.names, which).map(|offsets| offsets.values().sum::<i64>());
        wait_until("the closed segments exist only in tiered storage", || {
            // A record has 1,000 bytes.
            Ok((offset(LATEST)? - offset(EARLIEST_LOCAL)?) * 1_000 <= SEGMENT_BYTES)
        })?;
        Ok(Self { cluster, topic, reader: workload("tiered-read", options)? })
    }

    /// Reads the whole topic with one consumer.
    pub(super) fn read(&mut self, label: &str) -> Result<RunResult, BenchError> {
        measure(&mut self.cluster, label, &self.reader, &self.topic)
    }

    /// Runs a workload while a consumer reads the tiered topic over and over.
    fn measure_beside_reader(&mut self, label: &str, load: &Workload, topic: &Topic) -> Result<RunResult, BenchError> {
        let reader = run_options(&self.cluster, &self.reader, &self.topic);
        measure_beside(&mut self.cluster, label, load, topic, |stop| repeat_until(&reader, stop).map(drop))
    }
}

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    // Only the metrics of cost attribution have the latency of the GETs.
    let mut tiered = TieredCluster::start(options, true)?;
    let read = tiered.read("Reads from tiered storage")?;
    print_run(&read);
    let metrics = Metrics::read(&tiered.cluster.brokers)?;
    let fetched_mb = metrics.get("kafka_server_remote_fetch_bytes_total") / 1e6;
    let get_mb_per_second = fetched_mb / metrics.get("kafka_server_remote_fetch_latency_seconds_sum");
    let share = mb_per_second(&read) / (PARALLEL_GETS * get_mb_per_second);
    AtLeast(80.0).print("consumer rate, relative to four parallel GETs", share * 100.0, "%");

    let tailing = workload("tailing", options)?;
    let hot = tiered.cluster.create_topic_for(&tailing, &[])?;
    let (medians, increase) = run_trials(options.full_or_quick(8, 1), p99_ms, |trial| match trial {
        Trial::Control(_) => measure(&mut tiered.cluster, "Tailing / alone", &tailing, &hot),
        Trial::Test => tiered.measure_beside_reader("Tailing / beside a reader of tiered storage", &tailing, &hot),
    })?;
    medians.iter().for_each(print_run);
    AtMost(10.0).print("increase of the tailing p99, beyond the noise", increase * 100.0, "%");
    Ok([read].into_iter().chain(medians).collect())
}
