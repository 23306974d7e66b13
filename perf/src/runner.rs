//! Runs the workload files of `perf/workloads` against a cluster, and adds what the load generator cannot see from
//! outside.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use sakia_bench::RunOptions;
use sakia_bench::cpu_time::HostTimes;
use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::{Acks, Payload, ProducerSpec, TopicSpec, Workload};

use crate::cluster::{Cluster, Topic};
use crate::cpu;
use crate::options::{Options, repository};
use crate::payload::json_events;
use crate::process::{INTERRUPT, check_interrupt, write_file};
use crate::results::mb_per_second;

/// The number of consumer groups that read the workloads `production` and `sustained`.
pub(crate) const PRODUCTION_GROUPS: usize = 2;

/// A run gets a warning if the hypervisor takes more than this share of the CPU time.
const STEAL_PERCENT_MAX: f64 = 1.0;

/// A run gets a warning if a further consumer group reads less than this share of what the first one does.
const GROUP_PERCENT_MIN: f64 = 90.0;

/// The limits that `--quick` puts on every workload.
const QUICK_WARMUP: Duration = Duration::from_millis(500);
const QUICK_DURATION: Duration = Duration::from_secs(3);

/// Reads `perf/workloads/NAME.toml`.
pub(crate) fn workload(name: &str, options: &Options) -> Result<Workload, BenchError> {
    let mut workload = Workload::read(&format!("{}/perf/workloads/{name}.toml", repository().display()))?;
    if options.quick {
        workload.warmup = workload.warmup.min(QUICK_WARMUP);
        workload.duration = workload.duration.min(QUICK_DURATION);
    }
    Ok(workload)
}

/// Returns the producers of a workload that has some.
pub(crate) fn producer(workload: &mut Workload) -> &mut ProducerSpec {
    workload.producer.as_mut().expect("the workload file has keys for producers")
}

/// Makes the producers of a workload send JSON events, from a file in the directory of `cluster`.
pub(crate) fn use_json_events(workload: &mut Workload, cluster: &Cluster) -> Result<(), BenchError> {
    let file = cluster.dir().join("events.json");
    write_file(&file, json_events())?;
    producer(workload).payload = Payload::File(file);
    Ok(())
}

/// Returns the options that run `workload` on `topic` until it ends or a signal arrives.
fn run_options(cluster: &Cluster, workload: &Workload, topic: &Topic) -> RunOptions {
    RunOptions {
        bootstrap: cluster.bootstrap(),
        workload: Workload { topics: topic.spec.clone(), ..workload.clone() },
        label: String::new(),
        find_max: None,
        metrics_urls: Vec::new(),
        interrupt: Arc::clone(&INTERRUPT),
    }
}

/// Runs a workload, and adds what is known about the cluster to the result.
pub(crate) fn measure(
    cluster: &mut Cluster,
    label: &str,
    workload: &Workload,
    topic: &Topic,
) -> Result<RunResult, BenchError> {
    let options = RunOptions { label: label.to_owned(), ..run_options(cluster, workload, topic) };
    let host = HostTimes::read();
    let result = sakia_bench::run(&options, &mut |_| {});
    check_interrupt()?;
    // The log of a broker that has exited says more than the load generator's error.
    let mut run = result.or_else(|error| cluster.check_running().and(Err(error)))?;
    cluster.product.name().clone_into(&mut run.cluster.product);
    run.cluster.version = cluster.kafka_version.clone().or(run.cluster.version);
    // The load generator counts only the CPUs to which it is pinned.
    run.machine.cpus = run.machine.cpus.max(cpu::online_count());
    describe_topic(&mut run, &topic.spec);
    if let Some(file) = run.settings.get_mut("payload-file") {
        // The directory is temporary.
        *file = file.rsplit('/').next().unwrap_or_default().to_owned();
    }
    let stolen = HostTimes::read().steal_since(host) * 100.0;
    if stolen > STEAL_PERCENT_MAX {
        run.warnings.push(format!("The hypervisor took {stolen:.1} % of the CPU time."));
    }
    Ok(run)
}

/// Runs a workload like [`measure`], with `groups` consumer groups that each read all records. The result has the
/// figures of the first group, and a warning for each other one that has read much less.
pub(crate) fn measure_with_groups(
    cluster: &mut Cluster,
    label: &str,
    workload: &Workload,
    topic: &Topic,
    groups: usize,
) -> Result<RunResult, BenchError> {
    let reader = |number| {
        let mut reader = Workload { producer: None, ..workload.clone() };
        reader.consumer.as_mut().expect("the workload has consumers").group = Some(format!("reader-{number}"));
        run_options(cluster, &reader, topic)
    };
    let readers: Vec<RunOptions> = (1..groups).map(reader).collect();
    thread::scope(|scope| {
        let threads: Vec<_> =
            readers.iter().map(|reader| scope.spawn(|| sakia_bench::run(reader, &mut |_| {}))).collect();
        let mut run = measure(cluster, label, workload, topic)?;
        for thread in threads {
            let percent =
                mb_per_second(&thread.join().expect("a reader does not panic")?) / mb_per_second(&run) * 100.0;
            if percent < GROUP_PERCENT_MIN {
                run.warnings.push(format!("Another consumer group read only {percent:.0} % as much."));
            }
        }
        Ok(run)
    })
}

/// Creates the topic of a workload, and runs the workload to write its records.
pub(crate) fn fill(cluster: &mut Cluster, workload: &Workload) -> Result<Topic, BenchError> {
    let topic = cluster.create_topic_for(workload, &[])?;
    measure(cluster, "fill", workload, &topic)?;
    Ok(topic)
}

/// Loads Apache Kafka for at most `limit`, so that its JIT compiler does its work. Several brokers also replicate.
pub(crate) fn warm_up_jit(kafka: &mut Cluster, limit: Duration, options: &Options) -> Result<(), BenchError> {
    let mut workload = workload("kafka-warm-up", options)?;
    workload.duration = workload.duration.min(limit);
    if kafka.brokers.len() > 1 {
        producer(&mut workload).acks = Acks::All;
        producer(&mut workload).idempotence = true;
    }
    println!("warming up Apache Kafka for {} s", workload.duration.as_secs());
    let topic = fill(kafka, &workload)?;
    kafka.delete_topic(&topic)
}

/// Calls `turn` with the index of each system in order, `rounds` times. Returns the results by system.
pub(crate) fn take_turns<T>(
    rounds: u8,
    systems: usize,
    mut turn: impl FnMut(usize) -> Result<T, BenchError>,
) -> Result<Vec<Vec<T>>, BenchError> {
    let mut results: Vec<Vec<T>> = (0..systems).map(|_| Vec::new()).collect();
    for _ in 0..rounds {
        for (system, results) in results.iter_mut().enumerate() {
            results.push(turn(system)?);
        }
    }
    Ok(results)
}

/// Replaces the name of the temporary topic in the settings with what is needed to create it again.
fn describe_topic(run: &mut RunResult, topic: &TopicSpec) {
    let configs: Vec<String> = topic.configs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    run.settings.remove("topic");
    run.settings.insert("partitions".to_owned(), topic.partitions.to_string());
    run.settings.insert("replication-factor".to_owned(), topic.replication_factor.unwrap_or(1).to_string());
    if !configs.is_empty() {
        run.settings.insert("topic-config".to_owned(), configs.join(" "));
    }
}

#[cfg(test)]
mod tests {
    use sakia_bench::workload::{Compression, KeyDistribution, RecordSize};

    use super::*;
    use crate::process::list_dir;

    /// The files omit the defaults of `sakia bench`. A change to those would make results incomparable.
    #[test]
    fn workload_files_are_valid_and_rely_on_unchanged_defaults() {
        for file in list_dir(&repository().join("perf/workloads")) {
            assert_eq!(Workload::read(file.to_str().unwrap()).unwrap().threads, 1);
        }
        let latency = Workload::read(repository().join("perf/workloads/latency.toml").to_str().unwrap()).unwrap();
        let producer = ProducerSpec {
            rate: Some(20_000_000),
            connections: 1,
            in_flight: 5,
            batch_bytes: 16 << 10,
            linger: Duration::from_millis(1),
            batches_per_request: None,
            record_size: RecordSize::Fixed(1_000),
            keys: KeyDistribution::None,
            is_rack_aware: false,
            payload: Payload::Random { compressibility: 0.0 },
            compression: Compression::None,
            acks: Acks::Leader,
            idempotence: false,
        };
        assert_eq!(latency.producer, Some(producer));
        let consumer = latency.consumer.unwrap();
        assert_eq!((consumer.partition_fetch_bytes, consumer.fetch_max_wait), (1 << 20, Duration::from_millis(500)));
    }
}
