//! The `transactions` scenario: compares the CPU time of each product under the same transactional load.
//!
//! The load comes from Kafka's own `ProducerPerformance`, at a fixed rate. It writes to 16 partitions with two replicas
//! each, and commits a transaction every 20 ms.

use sakia_bench::error::BenchError;

use crate::cluster::{Cluster, ClusterSpec, KafkaJars, Product};
use crate::options::Options;
use crate::process::output_of;
use crate::results::Target::AtMost;

const RECORDS_PER_SECOND: u64 = 10_000;

pub(crate) fn run(options: &Options) -> Result<(), BenchError> {
    let ratio = cpu_seconds(Product::Sakia, options)? / cpu_seconds(Product::Kafka, options)?;
    AtMost(1.0).print("CPU time, relative to Kafka", ratio, "");
    Ok(())
}

/// Returns the brokers' CPU seconds for one run of the producer, after a longer run that warms them up.
fn cpu_seconds(product: Product, options: &Options) -> Result<f64, BenchError> {
    let configs = ["transaction.state.log.replication.factor=2"];
    let cluster = Cluster::start(&ClusterSpec::without_bucket(product, 2, &configs), options)?;
    let topic = cluster.create_topic(16, &[])?;
    let jars = KafkaJars::find_or_download(options.libs())?;
    let produce = |seconds: u64| {
        let arguments = format!(
            "org.apache.kafka.tools.ProducerPerformance --bootstrap-server {} --topic {} --record-size 1000 \
             --num-records {} --throughput {RECORDS_PER_SECOND} --transactional-id perf --transaction-duration-ms 20",
            cluster.bootstrap().addresses[0],
            topic.name,
            seconds * RECORDS_PER_SECOND
        );
        output_of(jars.java().args(arguments.split(' ')))
    };
    produce(options.full_or_quick(if product == Product::Kafka { 60 } else { 2 }, 1))?;
    cluster.settle()?;
    let before = cluster.broker_cpu_seconds();
    let summary = produce(options.full_or_quick(20, 2))?;
    let cpu_seconds = cluster.broker_cpu_seconds() - before;
    println!("{}: {cpu_seconds:.2} CPU seconds; {}", product.name(), summary.lines().last().unwrap_or_default());
    Ok(cpu_seconds)
}
