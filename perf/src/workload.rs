//! The workloads of the `baseline` scenario.
//!
//! A measurement starts before the first record is produced and ends when both brokers have every record.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::end_to_end::{self, LatencyConfig, ReadAt};
use crate::error::BenchError;
use crate::metrics;
use crate::producer_perf;
use crate::results::{Quantiles, Sample};
use crate::system::System;
use crate::usage::{Usage, UsageMeter};
use crate::wire::{Client, Leader};

const RECORD_BYTES: u32 = 2_000;
const PACED_BYTES: u32 = 1_600;
/// Number of unmeasured records that warm up the end-to-end client's connections. The Java producer has no equivalent,
/// because it starts a new JVM for every workload.
const PACED_WARM_UP: u32 = 20;

/// A workload that is run against a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Workload {
    /// Runs `kafka-producer-perf-test` without a rate limit.
    Produce {
        /// The producer's `acks` config: `1` or `all`.
        acks: &'static str,
        batch: BatchSize,
    },
    /// Sends records one at a time and measures the latency from producer to consumer.
    EndToEnd { acks: i16, read_at: ReadAt },
}

/// The producer's `batch.size`.
///
/// With five requests in flight, it limits one partition to 80 KiB or 1.25 MiB per round trip. That limit matters when
/// the produce response waits for the object store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BatchSize {
    /// Kafka's default of 16 KiB.
    Default,
    /// A batch size of 256 KiB.
    Large,
}

impl BatchSize {
    fn bytes(self) -> u32 {
        match self {
            Self::Default => 16 << 10,
            Self::Large => 256 << 10,
        }
    }
}

/// The workloads of the KIP-1176 performance test, which uses `acks=1` and a consumer that fetches from the follower,
/// plus variants with `acks=all` and with a consumer that fetches from the leader.
pub(crate) const WORKLOADS: [Workload; 7] = [
    Workload::Produce { acks: "1", batch: BatchSize::Default },
    Workload::Produce { acks: "all", batch: BatchSize::Default },
    Workload::Produce { acks: "all", batch: BatchSize::Large },
    Workload::EndToEnd { acks: 1, read_at: ReadAt::Follower },
    Workload::EndToEnd { acks: 1, read_at: ReadAt::Leader },
    Workload::EndToEnd { acks: -1, read_at: ReadAt::Follower },
    Workload::EndToEnd { acks: -1, read_at: ReadAt::Leader },
];

/// The number and pacing of the records that a workload sends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkloadSize {
    /// Number of records in a [`Workload::Produce`] run.
    pub(crate) records: u32,
    /// Number of records in a [`Workload::EndToEnd`] run.
    pub(crate) paced_records: u32,
    /// Interval between the records of a [`Workload::EndToEnd`] run.
    pub(crate) paced_interval: Duration,
}

impl Workload {
    /// Returns the identifier that is used in saved results and topic names.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Produce { acks: "1", .. } => "produce-acks-1",
            Self::Produce { batch: BatchSize::Default, .. } => "produce-acks-all",
            Self::Produce { batch: BatchSize::Large, .. } => "produce-acks-all-256k",
            Self::EndToEnd { acks: 1, read_at: ReadAt::Leader } => "end-to-end-acks-1",
            Self::EndToEnd { acks: 1, read_at: ReadAt::Follower } => "end-to-end-acks-1-follower",
            Self::EndToEnd { read_at: ReadAt::Leader, .. } => "end-to-end-acks-all",
            Self::EndToEnd { read_at: ReadAt::Follower, .. } => "end-to-end-acks-all-follower",
        }
    }

    /// Returns the heading of the workload's result table.
    pub(crate) fn title(self, size: WorkloadSize) -> String {
        let (records, paced_records) = (size.records, size.paced_records);
        match self {
            Self::Produce { .. } => {
                format!("{}: {records} records of {RECORD_BYTES} B, linger 20 ms, 1 partition, 2 replicas", self.name())
            }
            Self::EndToEnd { read_at, .. } => format!(
                "{}: {paced_records} records of {PACED_BYTES} B, one every {} ms, 1 partition, 2 replicas, consumer at the {}",
                self.name(),
                size.paced_interval.as_millis(),
                if read_at == ReadAt::Leader { "leader" } else { "follower" }
            ),
        }
    }
}

/// The cluster, system and round that a workload runs in.
#[derive(Clone, Copy)]
pub(crate) struct RunContext<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) system: System,
    /// The round number. Round 0 is the warm-up.
    pub(crate) round: u32,
    /// The directory of the Kafka jars, which contain `kafka-producer-perf-test`.
    pub(crate) libs: &'a Path,
}

/// Creates a new topic, runs the workload on it and returns the resulting sample.
pub(crate) fn measure(
    context: RunContext<'_>,
    workload: Workload,
    size: WorkloadSize,
    meter: UsageMeter,
) -> Result<Sample, BenchError> {
    let RunContext { cluster, system, round, .. } = context;
    let topic = format!("{}-{}-{round}", workload.name(), system.name());
    let mut client = cluster.client()?;
    client.create_topic(&topic, system.topic_configs())?;
    let leader = client.wait_for_leader(&topic)?;
    let mut leader_client = Client::connect(leader.address)?;
    leader_client.wait_for_high_watermark(&topic, 0)?;
    let (usage_before, totals_before) = (cluster.usage(meter)?, metrics::read(cluster.metrics_endpoints())?);
    let puts_before = metrics::read_histogram(cluster.metrics_endpoints(), metrics::PUT_SECONDS)?;
    let report = match workload {
        Workload::Produce { acks, batch } => produce(context, &topic, size, acks, batch)?,
        Workload::EndToEnd { acks, read_at } => end_to_end(leader, &topic, size, acks, read_at)?,
    };
    let ended = Instant::now();
    leader_client.wait_for_high_watermark(&topic, i64::from(report.total_records))?;
    let catch_up = ended.elapsed();
    let usage = cluster.usage(meter)?;
    let totals = metrics::difference(&totals_before, &metrics::read(cluster.metrics_endpoints())?);
    let puts = metrics::read_histogram(cluster.metrics_endpoints(), metrics::PUT_SECONDS)?.since(&puts_before);
    let since = |(name, used): (String, Usage)| {
        let before = usage_before.get(&name).copied().unwrap_or_default();
        (name, used.since(before))
    };
    Ok(Sample {
        system,
        round,
        records: report.total_records,
        record_bytes: report.record_bytes,
        acknowledged: report.acknowledged,
        consumed: report.consumed,
        records_per_second: report.records_per_second,
        catch_up,
        leader: leader.node,
        usage: usage.into_iter().map(since).collect(),
        metrics: totals,
        put_p99_ms: puts.quantile(0.99) * 1000.0,
    })
}

/// The client-side results of a workload.
struct ClientReport {
    total_records: u32,
    record_bytes: u32,
    acknowledged: Quantiles,
    consumed: Option<Quantiles>,
    records_per_second: Option<f64>,
}

fn produce(
    context: RunContext<'_>,
    topic: &str,
    size: WorkloadSize,
    acks: &'static str,
    batch: BatchSize,
) -> Result<ClientReport, BenchError> {
    let report = producer_perf::run(producer_perf::ProducerPerfConfig {
        libs: context.libs,
        bootstrap: context.cluster.bootstrap(),
        topic,
        records: size.records,
        per_second: None,
        payload: producer_perf::Payload::RandomLetters(RECORD_BYTES),
        acks,
        batch_bytes: batch.bytes(),
    })?;
    Ok(ClientReport {
        total_records: size.records,
        record_bytes: RECORD_BYTES,
        acknowledged: Quantiles { p50_ms: report.p50_ms, p99_ms: report.p99_ms, max_ms: report.max_ms },
        consumed: None,
        records_per_second: Some(report.records_per_second),
    })
}

fn end_to_end(
    leader: Leader,
    topic: &str,
    size: WorkloadSize,
    acks: i16,
    read_at: ReadAt,
) -> Result<ClientReport, BenchError> {
    let count = |number: u32| usize::try_from(number).expect("u32 fits usize");
    let config = LatencyConfig {
        warm_up: count(PACED_WARM_UP),
        records: count(size.paced_records),
        record_bytes: count(PACED_BYTES),
        interval: size.paced_interval,
        acks,
        read_at,
    };
    let latencies = end_to_end::run(leader, topic, config)?;
    Ok(ClientReport {
        total_records: PACED_WARM_UP + size.paced_records,
        record_bytes: PACED_BYTES,
        acknowledged: Quantiles::from_latencies(&latencies.acknowledged),
        consumed: Some(Quantiles::from_latencies(&latencies.consumed)),
        records_per_second: None,
    })
}
