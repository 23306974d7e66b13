//! Benchmarks metric updates through a handle, series lookup by label, cost attribution and scrapes.

use std::hint::black_box;
use std::time::Duration;

use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use sakia_broker::server::metrics::BrokerMetrics;
use sakia_metrics::{Description, LATENCY_MICROS, Registry, Unit};
use sakia_remote::cost::S3_STANDARD;
use sakia_replica::partition::messages::RemoteClient;
use sakia_replica::shard::metrics::LeaderStats;
use sakia_tiered::{ClientCostMetrics, CostAttribution};

const CLIENTS: usize = 1_000;

/// The principal of all those clients.
const PRINCIPAL: &str = "User:bench";

fn main() {
    divan::main();
}

#[divan::bench]
fn add_to_counter(bencher: Bencher) {
    let registry = Registry::new();
    let counter = registry.counters(Description::new("bench_bytes_total", "Bytes.")).with(&[]);
    bencher.bench_local(|| counter.add(black_box(2_000)));
}

#[divan::bench]
fn record_in_histogram(bencher: Bencher) {
    let registry = Registry::new();
    let latency =
        registry.histograms(Description::new("bench_seconds", "Time.").unit(Unit::Millionth).buckets(LATENCY_MICROS));
    let histogram = latency.with(&[]);
    let mut micros = 1;
    bencher.bench_local(|| {
        micros = micros * 7 % 100_003;
        histogram.record(black_box(micros));
    });
}

/// Looks up one of 1,000 series by two labels, and adds to it.
#[divan::bench]
fn look_up_counter(bencher: Bencher) {
    let registry = Registry::new();
    let by_client = registry.counters(Description::new("bench_bytes_total", "Bytes.").labels(&["client_id", "topic"]));
    for client in client_ids() {
        by_client.with(&[&client, "topic-0"]).add(1);
    }
    bencher.bench_local(|| by_client.with(black_box(&["client-777", "topic-0"])).add(black_box(2_000)));
}

/// Attributes one GET of tiered storage to one of 1,000 known clients. It should take at most 10 µs, which is about
/// 0.1% of a core under the test load of KIP-1267: 50 consumer groups that read 10 MB/s each.
#[divan::bench]
fn attribute_get_to_known_client(bencher: Bencher) {
    let costs = costs_of_all_clients(&Registry::new());
    let clients = remote_clients();
    let mut clients = clients.iter().cycle();
    bencher.bench_local(|| attribute_get(&costs, clients.next().expect("a cycle has no end")));
}

/// Attributes one GET to a new client, which evicts another.
#[divan::bench]
fn attribute_get_to_new_client(bencher: Bencher) {
    let costs = costs_of_all_clients(&Registry::new());
    let mut number = 0_u64;
    let new_client = || {
        number += 1;
        RemoteClient::new(PRINCIPAL, &format!("newcomer-{number}"), None)
    };
    bencher.with_inputs(new_client).bench_local_refs(|client| attribute_get(&costs, client));
}

#[divan::bench]
fn scrape_1000_clients(bencher: Bencher) {
    let registry = Registry::new();
    let _costs = costs_of_all_clients(&registry);
    bench_scrape(bencher, &registry);
}

/// Scrapes the per-partition series of a large broker. It should take at most 200 ms.
#[divan::bench(sample_count = 20)]
fn scrape_20000_partitions(bencher: Bencher) {
    bench_scrape(bencher, &large_broker_registry());
}

/// The items are the lines of the page.
fn bench_scrape(bencher: Bencher, registry: &Registry) {
    let mut page = String::new();
    registry.render(&mut page);
    assert!(page.len() <= 50_000_000, "a scrape must not exceed 50 MB, but has {} bytes", page.len());
    bencher.counter(BytesCount::of_str(&page)).counter(ItemsCount::new(page.lines().count())).bench_local(|| {
        page.clear();
        registry.render(&mut page);
        page.len()
    });
}

fn client_ids() -> Vec<String> {
    (0..CLIENTS).map(|number| format!("client-{number}")).collect()
}

fn remote_clients() -> Vec<RemoteClient> {
    client_ids().iter().map(|client_id| RemoteClient::new(PRINCIPAL, client_id, None)).collect()
}

/// Returns a cost attribution that is at its limit of clients.
fn costs_of_all_clients(registry: &Registry) -> CostAttribution {
    let costs = CostAttribution::new(ClientCostMetrics::new(registry), CLIENTS, S3_STANDARD);
    remote_clients().iter().for_each(|client| attribute_get(&costs, client));
    costs
}

fn attribute_get(costs: &CostAttribution, client: &RemoteClient) {
    costs.record_request(client, "orders");
    costs.record_response(client, "orders", Ok(black_box(4 << 20)), Duration::from_millis(20));
}

fn large_broker_registry() -> Registry {
    let registry = Registry::new();
    let counters = BrokerMetrics::new(&registry).replicas;
    for topic in 0..2_000 {
        let topic = format!("a-topic-with-a-usual-name-{topic}");
        counters.for_topic(&topic).bytes_in.add(1 << 40);
        for partition in (0..10).map(|partition| partition.to_string()) {
            let log = counters.replication.per_partition.log(&topic, &partition);
            log.bytes.set(1 << 33);
            log.segments.set(9);
            log.start.set(1 << 30);
            log.end.set(1 << 40);
            counters.replication.per_partition.set_leader(&topic, &partition, LeaderStats::default());
        }
    }
    registry
}
