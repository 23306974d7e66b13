//! Benchmarks metric updates through a handle, series lookup by label, and scrapes.
//!
//! The program exits with an error if it misses a target derived from KIP-1267 or from the needs of a large broker.

use std::hint::black_box;
use std::process::ExitCode;
use std::time::Duration;

use sakia_benches::{Throughput, check_target, time};
use sakia_engine::partition::metrics::{LeaderStats, LogStats};
use sakia_engine::server::metrics::BrokerMetrics;
use sakia_engine::tiered_storage::{ClientCostMetrics, CostAttribution};
use sakia_metrics::{Description, LATENCY_MICROS, Registry, Unit};
use sakia_remote::cost::S3_STANDARD;
use sakia_remote::limits::TIER_PART_BYTES;

/// The number of consumer groups in the KIP-1267 test load. Each reads 10,000 messages of 1 KiB per second.
const GROUPS: usize = 50;
const READ_BYTES: usize = GROUPS * 10_000 * 1024;

fn main() -> ExitCode {
    bench_recording();
    // Run both benchmarks even if the first one misses its target.
    let targets_met = [bench_cost_attribution(), bench_large_scrape()];
    if targets_met == [true; 2] { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn bench_recording() {
    let registry = Registry::new();
    let by_client = registry.counters(Description::new("bench_bytes_total", "Bytes.").labels(&["client_id", "topic"]));
    let latency = registry.histograms(Description::new("bench_seconds", "Time.").unit(Unit::Millionth), LATENCY_MICROS);
    let (counter, histogram) = (by_client.with(&["client-0", "topic-0"]), latency.with(&[]));
    time("counter: add", Throughput::None, || counter.add(black_box(2_000)));
    let mut micros = 1;
    time("histogram: record", Throughput::None, || {
        micros = micros * 7 % 100_003;
        histogram.record(black_box(micros));
    });
    for number in 0..1_000 {
        by_client.with(&[&format!("client-{number}"), "topic-0"]).add(1);
    }
    time("counter of 1,000: look up by two labels and add", Throughput::None, || {
        by_client.with(black_box(&["client-777", "topic-0"])).add(black_box(2_000));
    });
    let mut output = String::new();
    time("scrape of 1,001 series", Throughput::Items(1_001), || {
        output.clear();
        registry.render(&mut output);
        black_box(output.len());
    });
}

/// Times a scrape with per-partition series for 20,000 partitions. Returns `true` if the targets are met.
fn bench_large_scrape() -> bool {
    let registry = large_broker_registry();
    let mut output = String::new();
    let written = time("scrape with series for 20,000 partitions", Throughput::None, || {
        output.clear();
        registry.render(&mut output);
        black_box(output.len());
    });
    let is_fast = check_target("scrape time", written.median / 1e6, 200.0, "ms");
    #[expect(clippy::cast_precision_loss, reason = "approximate size in megabytes")]
    let size = output.len() as f64 / 1e6;
    check_target("scrape size", size, 50.0, "MB") && is_fast
}

/// Times the per-client cost attribution of tiered storage reads, for one GET and for the whole test load. Returns
/// `true` if the targets are met.
fn bench_cost_attribution() -> bool {
    let registry = Registry::new();
    let costs = CostAttribution::new(ClientCostMetrics::new(&registry), 1_000, S3_STANDARD);
    let clients: Vec<String> = (0..1_000).map(|number| format!("client-{number}")).collect();
    let count = |client: &str| {
        costs.record_request(client, "orders");
        costs.record_response(client, "orders", Ok(black_box(4 << 20)), Duration::from_millis(20));
    };
    let mut next = 0;
    let known = time("attribute remote GET, one of 1,000 known clients", Throughput::None, || {
        next = (next + 1) % clients.len();
        count(&clients[next]);
    });
    let mut next = 0;
    time("attribute remote GET, new client with eviction", Throughput::None, || {
        next += 1;
        count(&format!("newcomer-{next}"));
    });
    #[expect(clippy::cast_precision_loss, reason = "approximate request rate")]
    let gets = READ_BYTES as f64 / TIER_PART_BYTES as f64;
    let is_quick = check_target("attribution time per GET, known client", known.median / 1e3, 10.0, "µs");
    let is_cheap = check_target("CPU share for 50 groups at 10 MB/s each", known.median * gets / 1e7, 0.1, "%");
    let mut output = String::new();
    time("scrape of 1,000 clients", Throughput::None, || {
        output.clear();
        registry.render(&mut output);
        black_box(output.len());
    });
    is_quick && is_cheap
}

fn large_broker_registry() -> Registry {
    let registry = Registry::new();
    let counters = BrokerMetrics::new(&registry).replicas;
    let stats = LogStats { bytes: 1 << 33, segments: 9, start: 1 << 30, end: 1 << 40 };
    for topic in 0..2_000 {
        let topic = format!("a-topic-with-a-usual-name-{topic}");
        counters.for_topic(&topic).bytes_in.add(1 << 40);
        for partition in (0..10).map(|partition| partition.to_string()) {
            counters.replication.per_partition.set(&topic, &partition, &stats);
            counters.replication.per_partition.set_leader(&topic, &partition, LeaderStats::default());
        }
    }
    registry
}
