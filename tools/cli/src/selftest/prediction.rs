//! Predicts the `acks=all` latency and the monthly cost of a broker from the measurements.
//!
//! A latency is the sum of the stages of the write path (docs/design/write-path.md), each at the same percentile:
//!
//! | Mode | Stages |
//! | --- | --- |
//! | Direct replication | Two round trips (producer to leader, leader to follower) and the follower's write |
//! | Remote WAL | The same, the wait for the upload, a PUT and a GET |
//! | `remote.wal.ack=object` | The producer's round trip, the wait for the upload and a PUT |
//!
//! Every round trip and write is that of the slowest target. The model leaves out the producer's batching, CPU time and
//! queueing, so it describes a broker that is far from saturation.

use std::time::Duration;

use sakia_admin::format::{self, quantity};
use sakia_config::WalConfig;
use sakia_remote::cost::model::{Traffic, Workload, replication_costs};
use sakia_remote::profile::StoreProfile;
use serde::Serialize;
use serde_json::json;
use usize_cast::FromUsize;

use super::bucket::BucketResult;
use super::disk::DiskResult;
use super::measurement::{Latency, serialize_millis};
use super::network::NetworkResult;
use super::report::Outcome;
use crate::output::{or_none, row, table};

/// A typical round trip between two zones, which is used if the network was not measured.
const ASSUMED_ROUND_TRIP: Duration = Duration::from_millis(1);

/// The inputs of the model.
#[derive(Default)]
pub(super) struct Measurements {
    pub(super) disks: Vec<DiskResult>,
    pub(super) network: Vec<NetworkResult>,
    /// The WAL buckets, starting with the one to which the broker would write.
    pub(super) buckets: Vec<BucketResult>,
    pub(super) has_failures: bool,
}

/// The load and the settings of the broker to predict.
#[derive(Clone)]
pub(super) struct Scenario {
    /// The bytes that are produced to the partitions that the broker leads, per second.
    pub(super) rate: u64,
    pub(super) followers: u32,
    pub(super) wal: WalConfig,
}

impl Scenario {
    fn workload(&self) -> Workload {
        let store = StoreProfile::for_prices(&self.wal.prices);
        // The load is continuous, and a request is small in comparison with an object.
        Workload { request_bytes: 1.0, partitions: 1, store, ..Workload::new(self.rate as f64, self.followers) }
    }

    fn traffic(&self) -> Traffic {
        self.workload().traffic(&self.wal.upload_settings(), &self.wal.prices)
    }

    /// Returns the size of a WAL object under continuous load.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "an object has at most 8 MiB")]
    pub(super) fn object_bytes(&self) -> usize {
        let traffic = self.traffic();
        (traffic.record_bytes / traffic.objects).round() as usize
    }

    /// Returns the time between two uploads under continuous load.
    fn window(&self) -> Duration {
        Duration::from_nanos(u64::from_usize(self.object_bytes()) * 1_000_000_000 / self.rate)
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Prediction {
    pub(super) bytes_per_second: u64,
    pub(super) followers: u32,
    pub(super) object_bytes: usize,
    pub(super) puts_per_second: f64,
    pub(super) direct: ModePrediction,
    pub(super) remote_wal: ModePrediction,
    pub(super) object_ack: ModePrediction,
    /// The source of the prices.
    pub(super) prices: String,
    /// The inputs that were not measured, and the measurements that cannot sustain the rate.
    pub(super) notes: Vec<String>,
}

impl Prediction {
    pub(super) fn outcome(&self) -> Outcome {
        let mode = |name: &str, mode: &ModePrediction| {
            let p50 = or_none(mode.latency.map(|latency| format::duration(latency.p50)));
            let p99 = or_none(mode.latency.map(|latency| format::duration(latency.p99)));
            row([&name, &p50, &p99, &or_none(mode.dollars_per_month.map(format::dollars))])
        };
        let rows = [
            mode("direct replication", &self.direct),
            mode("remote WAL", &self.remote_wal),
            mode("remote.wal.ack=object", &self.object_ack),
        ];
        let mut lines = vec![
            format!(
                "The remote WAL uploads {:.0} objects of {} per second.",
                self.puts_per_second,
                format::bytes(self.object_bytes as f64)
            ),
            "Latencies exclude the producer's batching and CPU time. Costs exclude instances and disks.".to_owned(),
            format!("Prices: {}", self.prices),
        ];
        lines.extend_from_slice(&self.notes);
        let rate = format::byte_rate(self.bytes_per_second as f64);
        let followers = quantity(self.followers, "follower");
        let summary = format!("predicted, not measured, for one broker at {rate} with {followers} across zones");
        let modes = table(&["", "acks=all p50", "acks=all p99", "replication per month"], rows);
        Outcome::passed(summary, modes + &lines.join("\n"), json!(self))
    }
}

#[derive(Debug, Serialize)]
pub(super) struct ModePrediction {
    /// `None` if the mode needs a bucket and none was measured.
    pub(super) latency: Option<PredictedLatency>,
    /// The cost of replication, without instances and disks. It is `None` for object acknowledgement, whose objects are
    /// retained until their records are tiered.
    pub(super) dollars_per_month: Option<f64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(super) struct PredictedLatency {
    #[serde(rename = "p50_ms", serialize_with = "serialize_millis")]
    pub(super) p50: Duration,
    #[serde(rename = "p99_ms", serialize_with = "serialize_millis")]
    pub(super) p99: Duration,
}

impl PredictedLatency {
    fn sum(stages: &[Latency]) -> Self {
        Self { p50: stages.iter().map(|stage| stage.p50).sum(), p99: stages.iter().map(|stage| stage.p99).sum() }
    }
}

pub(super) fn predict(scenario: &Scenario, measured: &Measurements) -> Prediction {
    let stage = |p50, p99| Latency { p50, p99, ..Latency::default() };
    let round_trip = measured.network.iter().map(|target| target.round_trip).max_by_key(|latency| latency.p50);
    let round_trip = round_trip.unwrap_or(stage(ASSUMED_ROUND_TRIP, ASSUMED_ROUND_TRIP));
    let write = measured.disks.iter().map(|disk| disk.write).max_by_key(|latency| latency.p50).unwrap_or_default();
    let window = scenario.window();
    let object_bytes = scenario.object_bytes();
    // Records arrive evenly during a window.
    let wait = stage(window / 2, window * 99 / 100);
    let latencies = measured.buckets.first().map(|bucket| bucket.latencies.as_slice()).unwrap_or_default();
    let object = latencies.iter().find(|latency| latency.object_bytes == object_bytes);

    let traffic = scenario.traffic();
    let cost = replication_costs(&traffic, &scenario.wal.prices).total();

    Prediction {
        bytes_per_second: scenario.rate,
        followers: scenario.followers,
        object_bytes,
        puts_per_second: traffic.objects,
        direct: ModePrediction {
            latency: Some(PredictedLatency::sum(&[round_trip, round_trip, write])),
            dollars_per_month: Some(cost.direct),
        },
        remote_wal: ModePrediction {
            latency: object.map(|one| PredictedLatency::sum(&[round_trip, round_trip, write, wait, one.put, one.get])),
            dollars_per_month: Some(cost.remote_wal),
        },
        object_ack: ModePrediction {
            latency: object.map(|one| PredictedLatency::sum(&[round_trip, wait, one.put])),
            dollars_per_month: None,
        },
        prices: scenario.wal.prices.source.to_string(),
        notes: [missing_inputs(measured), bottlenecks(scenario, measured)].concat(),
    }
}

fn missing_inputs(measured: &Measurements) -> Vec<String> {
    let inputs = [
        (measured.disks.is_empty(), "disk", "--dir or --config", "writes are assumed to take no time"),
        (
            measured.network.is_empty(),
            "network",
            "--peer or --bootstrap-server",
            "a round trip is assumed to take 1 ms",
        ),
        (measured.buckets.is_empty(), "bucket", "--bucket or remote.wal.storage.url", "its latency is unknown"),
    ];
    let note = |(_, target, options, consequence)| {
        // After an error, the target may have been given and have failed.
        let hint = if measured.has_failures { String::new() } else { format!(" ({options})") };
        format!("No {target} was measured{hint}, so {consequence}.")
    };
    inputs.into_iter().filter(|(is_missing, ..)| *is_missing).map(note).collect()
}

/// Returns a warning for each resource that is too slow for the scenario's rate, assuming equally loaded brokers.
fn bottlenecks(scenario: &Scenario, measured: &Measurements) -> Vec<String> {
    let led = scenario.rate;
    let followed = scenario.rate * u64::from(scenario.followers);
    let disks = measured.disks.iter().map(|disk| disk.write_bytes_per_second).reduce(u64::saturating_add);
    let network = measured.network.iter().map(|target| target.send_bytes_per_second).min();
    let bucket = measured.buckets.first().and_then(|bucket| bucket.throughput);
    let demands = [
        ("disk writes", disks, led + followed),
        ("network traffic for direct replication", network, followed),
        ("uploads", bucket.map(|bucket| bucket.put_bytes_per_second), led),
        ("downloads", bucket.map(|bucket| bucket.get_bytes_per_second), followed),
    ];
    let note = |(resource, measured, needed): (&str, Option<u64>, u64)| {
        let measured = measured.filter(|measured| *measured < needed)?;
        let [measured, needed] = [measured, needed].map(|rate| format::byte_rate(rate as f64));
        Some(format!("Warning: this rate needs {needed} of {resource}, but only {measured} were measured."))
    };
    demands.into_iter().filter_map(note).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::selftest::bucket::{BucketThroughput, ObjectLatency};
    use crate::selftest::plan::test_config;

    fn scenario(megabytes_per_second: u64, overrides: &[(&str, &str)]) -> Scenario {
        Scenario { rate: megabytes_per_second * 1_000_000, followers: 2, wal: test_config(overrides).wal }
    }

    fn latency(p50_us: u64, p99_us: u64) -> Latency {
        Latency { p50: Duration::from_micros(p50_us), p99: Duration::from_micros(p99_us), ..Latency::default() }
    }

    fn micros(mode: &ModePrediction) -> Option<[u128; 2]> {
        mode.latency.map(|latency| [latency.p50.as_micros(), latency.p99.as_micros()])
    }

    /// Returns measurements in which every throughput is 100 MB/s.
    fn measurements() -> Measurements {
        const RATE: u64 = 100_000_000;
        let network = |round_trip| NetworkResult { round_trip, send_bytes_per_second: RATE, ..Default::default() };
        let bucket = BucketResult {
            latencies: vec![
                ObjectLatency { object_bytes: 16 << 10, put: latency(1, 1), get: latency(1, 1) },
                ObjectLatency { object_bytes: 300_000, put: latency(6000, 9000), get: latency(4000, 7000) },
            ],
            throughput: Some(BucketThroughput {
                put_bytes_per_second: RATE,
                get_bytes_per_second: RATE,
                ..Default::default()
            }),
            ..Default::default()
        };
        Measurements {
            disks: vec![DiskResult { write: latency(10, 50), write_bytes_per_second: RATE, ..Default::default() }],
            network: vec![network(latency(100, 200)), network(latency(500, 800))],
            buckets: vec![bucket],
            ..Default::default()
        }
    }

    #[test]
    fn object_size_follows_the_interval_the_size_limit_and_the_put_rate_limit() {
        assert_eq!(scenario(30, &[]).object_bytes(), 300_000);
        assert_eq!(scenario(300, &[]).object_bytes(), 1_950_000);
        let size_limit = ("remote.wal.log.manager.combiner.task.upload.bytes", "524288");
        assert_eq!(scenario(300, &[size_limit]).object_bytes(), 512 << 10);
        // Hedged requests use 1% of the limit.
        assert_eq!(scenario(30, &[("remote.wal.put.rate.max", "20")]).object_bytes(), 1_515_000);
        assert_eq!(scenario(1, &[("remote.wal.put.rate.max", "1")]).object_bytes(), 250_000);
    }

    #[test]
    fn latency_is_the_sum_of_the_stages() {
        let prediction = predict(&scenario(30, &[]), &measurements());
        assert_eq!(micros(&prediction.direct), Some([1010, 1650]));
        assert_eq!(micros(&prediction.remote_wal), Some([16_010, 27_550]));
        assert_eq!(micros(&prediction.object_ack), Some([11_500, 19_700]));
        assert_eq!(prediction.notes, [""; 0]);
    }

    #[test]
    fn cost_needs_no_measurement() {
        let prediction = predict(&scenario(30, &[]), &Measurements::default());
        let dollars = |mode: &ModePrediction| mode.dollars_per_month.unwrap().round();
        // A month has 72,420 GiB, which cross zones twice, or take 259 million PUTs and twice as many GETs.
        // Hedged requests add 1%.
        assert_eq!((dollars(&prediction.direct), dollars(&prediction.remote_wal)), (2897.0, 645.0));
        assert_eq!((micros(&prediction.direct), micros(&prediction.remote_wal)), (Some([2000, 2000]), None));
        assert_eq!(prediction.notes.len(), 3);
    }

    #[test]
    fn rate_above_a_measured_throughput_is_reported() {
        let notes = predict(&scenario(40, &[]), &measurements()).notes;
        assert_eq!(notes, ["Warning: this rate needs 120 MB/s of disk writes, but only 100 MB/s were measured."]);
        assert_eq!(predict(&scenario(101, &[]), &measurements()).notes.len(), 4);
    }
}
