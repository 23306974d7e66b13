//! The workloads of the `baseline` scenario.
//!
//! A measurement starts before the first record is produced and ends when both brokers have every record.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::counts;
use crate::end_to_end::{self, Pace, ReadAt};
use crate::failure::Failure;
use crate::producer_perf;
use crate::results::{Quantiles, Sample};
use crate::side::Side;
use crate::usage::{Meter, Usage};
use crate::wire::{Client, Leader};

const RECORD_BYTES: u32 = 2_000;
const PACED_BYTES: u32 = 1_600;
/// Number of unmeasured records that warm up the end-to-end client's connections. The Java producer has no equivalent,
/// because it starts a new JVM for every workload.
const PACED_WARM_UP: u32 = 20;

/// A workload that is run against a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Load {
    /// Runs `kafka-producer-perf-test` without a rate limit.
    Produce {
        /// The producer's `acks` config: `1` or `all`.
        acks: &'static str,
        batch: Batch,
    },
    /// Sends records one at a time and measures the latency from producer to consumer.
    EndToEnd { acks: i16, read_at: ReadAt },
}

/// The producer's `batch.size`.
///
/// With five requests in flight, it limits one partition to 80 KiB or 1.25 MiB per round trip. That limit matters when
/// the produce response waits for the object store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Batch {
    /// Kafka's default of 16 KiB.
    Default,
    /// A batch size of 256 KiB.
    Large,
}

impl Batch {
    fn bytes(self) -> u32 {
        match self {
            Self::Default => 16 << 10,
            Self::Large => 256 << 10,
        }
    }
}

/// The workloads of the KIP-1176 performance test, which uses `acks=1` and a consumer that fetches from the follower,
/// plus variants with `acks=all` and with a consumer that fetches from the leader.
pub(crate) const LOADS: [Load; 7] = [
    Load::Produce { acks: "1", batch: Batch::Default },
    Load::Produce { acks: "all", batch: Batch::Default },
    Load::Produce { acks: "all", batch: Batch::Large },
    Load::EndToEnd { acks: 1, read_at: ReadAt::Follower },
    Load::EndToEnd { acks: 1, read_at: ReadAt::Leader },
    Load::EndToEnd { acks: -1, read_at: ReadAt::Follower },
    Load::EndToEnd { acks: -1, read_at: ReadAt::Leader },
];

/// The number and pacing of the records that a workload sends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Amount {
    /// Number of records in a [`Workload::Produce`] run.
    pub(crate) records: u32,
    /// Number of records in a [`Workload::EndToEnd`] run.
    pub(crate) paced_records: u32,
    /// Interval between the records of a [`Workload::EndToEnd`] run.
    pub(crate) paced_every: Duration,
}

impl Load {
    /// Returns the identifier that is used in saved results and topic names.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Produce { acks: "1", .. } => "produce-acks-1",
            Self::Produce { batch: Batch::Default, .. } => "produce-acks-all",
            Self::Produce { batch: Batch::Large, .. } => "produce-acks-all-256k",
            Self::EndToEnd { acks: 1, read_at: ReadAt::Leader } => "end-to-end-acks-1",
            Self::EndToEnd { acks: 1, read_at: ReadAt::Follower } => "end-to-end-acks-1-follower",
            Self::EndToEnd { read_at: ReadAt::Leader, .. } => "end-to-end-acks-all",
            Self::EndToEnd { read_at: ReadAt::Follower, .. } => "end-to-end-acks-all-follower",
        }
    }

    /// Returns the heading of the workload's result table.
    pub(crate) fn title(self, amount: Amount) -> String {
        let (records, paced_records) = (amount.records, amount.paced_records);
        match self {
            Self::Produce { .. } => {
                format!("{}: {records} records of {RECORD_BYTES} B, linger 20 ms, 1 partition, 2 replicas", self.name())
            }
            Self::EndToEnd { read_at, .. } => format!(
                "{}: {paced_records} records of {PACED_BYTES} B, one every {} ms, 1 partition, 2 replicas, consumer at the {}",
                self.name(),
                amount.paced_every.as_millis(),
                if read_at == ReadAt::Leader { "leader" } else { "follower" }
            ),
        }
    }
}

/// The cluster, system and round that a workload runs in.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) side: Side,
    /// The round number. Round 0 is the warm-up.
    pub(crate) round: u32,
    /// The directory of the Kafka jars, which contain `kafka-producer-perf-test`.
    pub(crate) libs: &'a Path,
}

/// Creates a new topic, runs the workload on it and returns the resulting sample.
pub(crate) fn measure(target: Target<'_>, load: Load, amount: Amount, meter: Meter) -> Result<Sample, Failure> {
    let Target { cluster, side, round, .. } = target;
    let topic = format!("{}-{}-{round}", load.name(), side.name());
    let mut client = cluster.client()?;
    client.create_topic(&topic, side.topic_configs())?;
    let leader = client.leader_of(&topic)?;
    let mut at_leader = Client::connect(leader.address)?;
    at_leader.wait_for_high_watermark(&topic, 0)?;
    let (usage_before, counts_before) = (cluster.usage(meter)?, counts::read(cluster.pages())?);
    let puts_before = counts::buckets(cluster.pages(), counts::PUT_SECONDS)?;
    let made = match load {
        Load::Produce { acks, batch } => produce(target, &topic, amount, acks, batch)?,
        Load::EndToEnd { acks, read_at } => end_to_end(leader, &topic, amount, acks, read_at)?,
    };
    let ended = Instant::now();
    at_leader.wait_for_high_watermark(&topic, i64::from(made.all_records))?;
    let catch_up = ended.elapsed();
    let usage = cluster.usage(meter)?;
    let counts = counts::difference(&counts_before, &counts::read(cluster.pages())?);
    let puts = counts::buckets(cluster.pages(), counts::PUT_SECONDS)?.since(&puts_before);
    let since = |(name, used): (String, Usage)| {
        let before = usage_before.get(&name).copied().unwrap_or_default();
        (name, used.since(before))
    };
    Ok(Sample {
        side,
        round,
        records: made.all_records,
        record_bytes: made.record_bytes,
        acknowledged: made.acknowledged,
        consumed: made.consumed,
        records_per_second: made.records_per_second,
        catch_up,
        leader: leader.node,
        usage: usage.into_iter().map(since).collect(),
        counts,
        put_p99_ms: puts.quantile(0.99) * 1000.0,
    })
}

/// The client-side results of a workload.
struct Made {
    all_records: u32,
    record_bytes: u32,
    acknowledged: Quantiles,
    consumed: Option<Quantiles>,
    records_per_second: Option<f64>,
}

fn produce(target: Target<'_>, topic: &str, amount: Amount, acks: &'static str, batch: Batch) -> Result<Made, Failure> {
    let report = producer_perf::run(producer_perf::Load {
        libs: target.libs,
        bootstrap: target.cluster.bootstrap(),
        topic,
        records: amount.records,
        per_second: None,
        record: producer_perf::Record::Letters(RECORD_BYTES),
        acks,
        batch_bytes: batch.bytes(),
    })?;
    Ok(Made {
        all_records: amount.records,
        record_bytes: RECORD_BYTES,
        acknowledged: Quantiles { p50_ms: report.p50_ms, p99_ms: report.p99_ms, max_ms: report.max_ms },
        consumed: None,
        records_per_second: Some(report.records_per_second),
    })
}

fn end_to_end(leader: Leader, topic: &str, amount: Amount, acks: i16, read_at: ReadAt) -> Result<Made, Failure> {
    let count = |number: u32| usize::try_from(number).expect("u32 fits usize");
    let pace = Pace {
        warm_up: count(PACED_WARM_UP),
        records: count(amount.paced_records),
        record_bytes: count(PACED_BYTES),
        every: amount.paced_every,
        acks,
        read_at,
    };
    let latencies = end_to_end::run(leader, topic, pace)?;
    Ok(Made {
        all_records: PACED_WARM_UP + amount.paced_records,
        record_bytes: PACED_BYTES,
        acknowledged: Quantiles::of(&latencies.acknowledged),
        consumed: Some(Quantiles::of(&latencies.consumed)),
        records_per_second: None,
    })
}
