//! Benchmarks metric updates through a handle, series lookup by label, and scrapes.
//!
//! The program exits with an error if it misses a target derived from KIP-1267 or from the needs of a large broker.

use std::hint::black_box;
use std::process::ExitCode;
use std::time::Duration;

use sakia_benches::{Per, holds, time};
use sakia_engine::partition::metrics::{LedFigures, PartitionFigures};
use sakia_engine::server::metrics::BrokerMetrics;
use sakia_engine::tiered_storage::{ClientCosts, ClientFamilies};
use sakia_metrics::{Description, LATENCY_MICROS, Registry, Unit};
use sakia_remote::cost::S3_STANDARD;
use sakia_remote::limits::TIER_PART_BYTES;

/// The number of consumer groups in the KIP-1267 test load. Each reads 10,000 messages of 1 KiB per second.
const GROUPS: usize = 50;
const READ_BYTES: usize = GROUPS * 10_000 * 1024;

fn main() -> ExitCode {
    counting();
    // Run both benchmarks even if the first one misses its target.
    let judged = [who_pays(), page_of_a_large_broker()];
    if judged == [true; 2] { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn counting() {
    let registry = Registry::new();
    let by_client = registry.counters(Description::new("bench_bytes_total", "Bytes.").labels(&["client_id", "topic"]));
    let latency = registry.histograms(Description::new("bench_seconds", "Time.").unit(Unit::Millionth), LATENCY_MICROS);
    let (counter, histogram) = (by_client.with(&["client-0", "topic-0"]), latency.with(&[]));
    time("counter: add", Per::Step, || counter.add(black_box(2_000)));
    let mut micros = 1;
    time("histogram: record", Per::Step, || {
        micros = micros * 7 % 100_003;
        histogram.record(black_box(micros));
    });
    for number in 0..1_000 {
        by_client.with(&[&format!("client-{number}"), "topic-0"]).add(1);
    }
    time("counter of 1,000: look up by two labels and add", Per::Step, || {
        by_client.with(black_box(&["client-777", "topic-0"])).add(black_box(2_000));
    });
    let mut page = String::new();
    time("scrape of 1,001 series", Per::Things(1_001), || {
        page.clear();
        registry.render(&mut page);
        black_box(page.len());
    });
}

/// Times a scrape with per-partition series for 20,000 partitions. Returns `true` if the targets are met.
fn page_of_a_large_broker() -> bool {
    let registry = of_a_large_broker();
    let mut page = String::new();
    let written = time("scrape with series for 20,000 partitions", Per::Step, || {
        page.clear();
        registry.render(&mut page);
        black_box(page.len());
    });
    let is_fast = holds("scrape time", written.median / 1e6, 200.0, "ms");
    #[expect(clippy::cast_precision_loss, reason = "approximate size in megabytes")]
    let size = page.len() as f64 / 1e6;
    holds("scrape size", size, 50.0, "MB") && is_fast
}

/// Times the per-client cost attribution of tiered storage reads, for one GET and for the whole test load. Returns
/// `true` if the targets are met.
fn who_pays() -> bool {
    let registry = Registry::new();
    let costs = ClientCosts::new(ClientFamilies::new(&registry), 1_000, S3_STANDARD);
    let clients: Vec<String> = (0..1_000).map(|number| format!("client-{number}")).collect();
    let count = |client: &str| {
        costs.sent(client, "orders");
        costs.ended(client, "orders", Ok(black_box(4 << 20)), Duration::from_millis(20));
    };
    let mut next = 0;
    let known = time("attribute remote GET, one of 1,000 known clients", Per::Step, || {
        next = (next + 1) % clients.len();
        count(&clients[next]);
    });
    let mut next = 0;
    time("attribute remote GET, new client with eviction", Per::Step, || {
        next += 1;
        count(&format!("newcomer-{next}"));
    });
    #[expect(clippy::cast_precision_loss, reason = "approximate request rate")]
    let gets = READ_BYTES as f64 / TIER_PART_BYTES as f64;
    let is_quick = holds("attribution time per GET, known client", known.median / 1e3, 10.0, "µs");
    let is_cheap = holds("CPU share for 50 groups at 10 MB/s each", known.median * gets / 1e7, 0.1, "%");
    let mut page = String::new();
    time("scrape of 1,000 clients", Per::Step, || {
        page.clear();
        registry.render(&mut page);
        black_box(page.len());
    });
    is_quick && is_cheap
}

fn of_a_large_broker() -> Registry {
    let registry = Registry::new();
    let counters = BrokerMetrics::new(&registry).replicas;
    let figures = PartitionFigures { bytes: 1 << 33, segments: 9, start: 1 << 30, end: 1 << 40 };
    for topic in 0..2_000 {
        let topic = format!("a-topic-with-a-usual-name-{topic}");
        counters.of_topic(&topic).bytes_in.add(1 << 40);
        for partition in (0..10).map(|partition| partition.to_string()) {
            counters.replicas.single.set(&topic, &partition, &figures);
            counters.replicas.single.set_led(&topic, &partition, LedFigures::default());
        }
    }
    registry
}
