//! `sakia bench sweep --calibrate`: measures the CPU time of the parts of a workload.
//!
//! Three brokers share the CPUs that the load generator leaves. Each load saturates them, because a busy broker handles
//! more at once and so needs less time per batch. The loads differ by one part: two followers, a consumer, smaller
//! requests or TLS. The cost of that part is the difference. All loads are repeated in rounds, and their medians count.
//!
//! A difference is much noisier than a load. The parts therefore add up to the load with three replicas and a consumer,
//! which is closest to most workloads, and the noise only moves cost from one part to another.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use sakia_admin::format;
use sakia_client::{Bootstrap, metrics};

use super::broker::{Bucket, ClusterSpec, LocalCluster};
use super::plan::{self, CpuDivision};
use super::profile::{BATCHES_PER_REQUEST, BatchCost, Curve, FOLLOWERS, FORMAT_VERSION, HostProfile};
use super::{Host, SweepArgs, scratch};
use crate::cli::progress::Progress;
use crate::cli::{Print, check_writable};
use crate::error::BenchError;
use crate::repeats::Spread;
use crate::result::MachineInfo;
use crate::runner::{self, RunOptions, machine};
use crate::settings::{self, KEYS, Section};
use crate::units::exact_duration;
use crate::workload::{Acks, ConsumerSpec, KeyDistribution, Workload};

const BROKERS: usize = 1 + FOLLOWERS as usize;
const ROUNDS: u32 = 3;

/// The sizes before compression.
const BATCH_BYTES: [usize; 3] = [1 << 10, 16 << 10, 256 << 10];
const FEW_PARTITIONS_PER_CPU: usize = 12;
/// The loads with many partitions have 32 times as many, but their topics must not take long to create.
const PARTITIONS_MAX: usize = 4000;

/// The time that a load needs for its topic, on average, and the bounds of the time for which it runs.
const LOAD_OVERHEAD: Duration = Duration::from_secs(3);
const LOAD_MIN: Duration = Duration::from_secs(2);
const LOAD_MAX: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_mins(1);

const CPU: &str = "process_cpu_seconds_total";
const BYTES: &str = "kafka_server_brokertopicmetrics_bytesin_total";
const BATCHES: &str = "kafka_server_brokertopicmetrics_totalproducerequests_total";

/// The parts that a load has. Each but the last two adds one to the previous.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Parts {
    Leader,
    Follower,
    Consumer,
    /// Like `Consumer`, with TLS.
    Tls,
    /// Like `Consumer`, with one batch in each request.
    SmallRequests,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Load {
    partitions: usize,
    batch_bytes: usize,
    parts: Parts,
}

impl Load {
    fn all(partitions: [usize; 2]) -> Vec<Self> {
        let mut loads = Vec::new();
        for (partitions, batch_bytes) in partitions.into_iter().flat_map(|count| BATCH_BYTES.map(|it| (count, it))) {
            loads.extend([Parts::Leader, Parts::Follower, Parts::Consumer].map(|parts| Self {
                partitions,
                batch_bytes,
                parts,
            }));
        }
        loads.push(Self { partitions: partitions[0], batch_bytes: BATCH_BYTES[0], parts: Parts::SmallRequests });
        loads.push(Self { partitions: partitions[0], batch_bytes: BATCH_BYTES[2], parts: Parts::Tls });
        loads
    }

    fn replicas(self) -> u16 {
        if self.parts == Parts::Leader { 1 } else { 1 + FOLLOWERS }
    }

    fn has_consumer(self) -> bool {
        self.parts >= Parts::Consumer
    }

    /// Returns `base` with the partitions, batches and parts of this load.
    fn workload(self, base: &Workload) -> Workload {
        let mut workload = base.clone();
        workload.topics.count = 1;
        workload.topics.partitions = self.partitions.try_into().expect("the number of partitions is bounded");
        workload.topics.replication_factor = Some(self.replicas());
        let producer = workload.producer.as_mut().expect("the workload of a sweep has producers");
        producer.rate = None;
        producer.acks = Acks::All;
        producer.keys = KeyDistribution::None;
        producer.batch_bytes = self.batch_bytes;
        let batches = if self.parts == Parts::SmallRequests { 1 } else { BATCHES_PER_REQUEST };
        producer.batches_per_request = batches.try_into().ok();
        let consumer = ConsumerSpec { consumers: base.threads, ..settings::default_consumer() };
        workload.consumer = self.has_consumer().then_some(consumer);
        workload
    }
}

/// What the brokers did during a load.
#[derive(Clone, Copy, Debug)]
struct Usage {
    seconds: f64,
    cpu_seconds: f64,
    bytes: f64,
    batches: f64,
}

impl Usage {
    /// Returns the totals of all brokers since they started, and the time since `origin`.
    fn read(bootstrap: &Bootstrap, origin: Instant) -> Result<Self, BenchError> {
        let pages = metrics::collect(&mut bootstrap.connect()?, Some(&[CPU, BYTES, BATCHES]))?.brokers;
        if pages.len() < BROKERS {
            return Err(BenchError::new("a broker did not report its metrics"));
        }
        let samples = || pages.iter().flat_map(|broker| metrics::samples(&broker.page));
        let sum = |name| samples().filter(|sample| sample.family == name).map(|sample| sample.value).sum();
        Ok(Self {
            seconds: origin.elapsed().as_secs_f64(),
            cpu_seconds: sum(CPU),
            bytes: sum(BYTES),
            batches: sum(BATCHES),
        })
    }

    fn since(self, earlier: Self) -> Self {
        Self {
            seconds: self.seconds - earlier.seconds,
            cpu_seconds: self.cpu_seconds - earlier.cpu_seconds,
            bytes: self.bytes - earlier.bytes,
            batches: self.batches - earlier.batches,
        }
    }
}

/// Calibrates the host, writes the profile to `path`, and prints it.
pub(super) fn run(
    args: &SweepArgs,
    host: &Host,
    path: &Path,
    interrupt: &Arc<AtomicBool>,
    print: Print,
) -> Result<(), BenchError> {
    check_writable("--calibrate", path)?;
    crate::load::check_io_uring()?;
    scratch::least_free_bytes(&args.log_dirs)?;
    let started = Instant::now();
    let started_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let cpus = CpuDivision::new(&host.cpus);
    let machine = MachineInfo { cpus: cpus.broker.len().min(host.resources.cpus), ..machine::describe() };
    let few = (FEW_PARTITIONS_PER_CPU * machine.cpus).min(PARTITIONS_MAX / 4);
    let partitions = [few, (32 * few).min(PARTITIONS_MAX)];
    let loads = Load::all(partitions);
    let mut base = plan::workload(args, machine.cpus, cpus.generator.len())?;
    let time = load_time(args.budget, loads.len())?;
    base.warmup = time / 4;
    base.duration = time - base.warmup;
    let (mut properties, _) = plan::shared_properties(args, host, BROKERS)?;
    properties.insert("shard.cpus".to_owned(), "none".to_owned());

    let mut progress = Progress::new(Some(args.budget));
    let mut usages: BTreeMap<Load, Vec<Usage>> = BTreeMap::new();
    for (round, has_tls) in (1..=ROUNDS).flat_map(|round| [(round, false), (round, true)]) {
        let spec = ClusterSpec {
            brokers: BROKERS,
            has_tls,
            properties: properties.clone(),
            bucket: &Bucket::None,
            log_dirs: &args.log_dirs,
            broker_cpus: cpus.broker.clone(),
            generator_cpus: &cpus.generator,
            config_variables: &host.config_variables,
        };
        let mut cluster = start_cluster(&spec, interrupt)?;
        for load in loads.iter().filter(|load| (load.parts == Parts::Tls) == has_tls) {
            let size = format::bytes(load.batch_bytes as f64);
            progress.set_elapsed(started.elapsed());
            progress.update(format!("round {round} of {ROUNDS}: batches of {size}, {} partitions", load.partitions));
            let usage = measure(&cluster.bootstrap, load.workload(&base), interrupt);
            usages.entry(*load).or_default().push(usage.or_else(|error| cluster.check_running().and(Err(error)))?);
        }
    }
    drop(progress);

    let mut records = settings::describe(&base);
    records.retain(|name, _| name != "keys" && name != "batch-size" && is_about_records(name));
    let profile = fit(&usages, partitions, started_at, machine, records);
    if !profile.is_plausible() {
        return Err(BenchError::new("the batches did not differ in size; calibrate with records of at most 8 kB"));
    }
    let json = serde_json::to_string_pretty(&profile).expect("a profile can be represented in JSON") + "\n";
    fs::write(path, &json)
        .map_err(|error| BenchError::with_context(format!("failed to write {}", path.display()), error))?;
    print(&if args.json { json } else { describe(&profile, path) })
}

fn is_about_records(setting: &str) -> bool {
    KEYS.iter().any(|key| key.name == setting && key.section == Section::Records)
}

/// Returns the time for each load, including its warm-up, with which all rounds fit into the budget.
fn load_time(budget: Duration, loads: usize) -> Result<Duration, BenchError> {
    let count = ROUNDS * u32::try_from(loads).expect("there are few loads");
    let time = (budget / count).saturating_sub(LOAD_OVERHEAD);
    if time < LOAD_MIN {
        let needed = exact_duration((LOAD_MIN + LOAD_OVERHEAD) * count);
        return Err(BenchError::Invalid(format!("--budget must be at least {needed} for --calibrate")));
    }
    Ok(time.min(LOAD_MAX))
}

fn start_cluster(spec: &ClusterSpec<'_>, interrupt: &AtomicBool) -> Result<LocalCluster, BenchError> {
    let deadline = Instant::now() + START_TIMEOUT;
    LocalCluster::start(spec, &mut || {
        thread::sleep(Duration::from_millis(50));
        check_interrupt(interrupt)?;
        if Instant::now() < deadline { Ok(()) } else { Err(BenchError::new("the brokers were not ready in time")) }
    })
}

fn check_interrupt(interrupt: &AtomicBool) -> Result<(), BenchError> {
    if interrupt.load(Ordering::Relaxed) { Err(BenchError::new("interrupted; nothing was written")) } else { Ok(()) }
}

/// Runs a load, and returns the usage from the end of its warm-up to its own end.
fn measure(bootstrap: &Bootstrap, workload: Workload, interrupt: &Arc<AtomicBool>) -> Result<Usage, BenchError> {
    let options = RunOptions {
        bootstrap: bootstrap.clone(),
        workload,
        label: String::new(),
        find_max: None,
        metrics_urls: Vec::new(),
        interrupt: Arc::clone(interrupt),
    };
    let origin = Instant::now();
    let [mut first, mut last] = [None, None];
    runner::run(&options, &mut |point| {
        *if point.is_warmup { &mut first } else { &mut last } = Some(Usage::read(bootstrap, origin));
    })?;
    check_interrupt(interrupt)?;
    let (first, last) = first.zip(last).ok_or_else(|| {
        BenchError::new("a load reached --max-bytes during its warm-up; free disk space, or lower --budget")
    })?;
    Some(last?.since(first?)).filter(|usage| usage.batches > 0.0).ok_or_else(|| BenchError::new("the brokers stalled"))
}

/// Derives the cost of each part from the usage of the loads with and without it.
fn fit(
    usages: &BTreeMap<Load, Vec<Usage>>,
    partitions: [usize; 2],
    started_at: String,
    machine: MachineInfo,
    records: BTreeMap<String, String>,
) -> HostProfile {
    let median = |load: Load, figure: fn(&Usage) -> f64| {
        Spread::of(usages[&load].iter().map(figure)).expect("each load has run").median
    };
    let seconds = |partitions, batch_bytes, parts| {
        median(Load { partitions, batch_bytes, parts }, |usage| usage.cpu_seconds / usage.batches)
    };
    let curves = partitions.map(|partitions| Curve {
        partitions_per_cpu: partitions as f64 / machine.cpus as f64,
        batches: BATCH_BYTES.map(|batch_bytes| {
            let [leader, replicated, consumed] =
                [Parts::Leader, Parts::Follower, Parts::Consumer].map(|parts| seconds(partitions, batch_bytes, parts));
            let replicated = replicated.min(consumed);
            let leader = leader.min(replicated);
            BatchCost {
                bytes: median(Load { partitions, batch_bytes, parts: Parts::Leader }, |it| it.bytes / it.batches),
                leader,
                follower: (replicated - leader) / f64::from(FOLLOWERS),
                consumer: consumed - replicated,
            }
        }),
    });
    let added = |batch_bytes, with, without| {
        (seconds(partitions[0], batch_bytes, with) - seconds(partitions[0], batch_bytes, without)).max(0.0)
    };
    let added_requests = 1.0 - f64::from(BATCHES_PER_REQUEST).recip();
    // The leader receives each byte and sends it to the consumer and to each follower, which receives it.
    let encrypted_bytes = f64::from(2 + 2 * FOLLOWERS) * curves[0].batches[2].bytes;
    let written = |load: &Load| median(*load, |usage| usage.bytes / usage.seconds) * f64::from(load.replicas());
    HostProfile {
        format_version: FORMAT_VERSION,
        started_at,
        machine,
        records,
        curves,
        request_seconds: added(BATCH_BYTES[0], Parts::SmallRequests, Parts::Consumer) / added_requests,
        tls_seconds_per_byte: added(BATCH_BYTES[2], Parts::Tls, Parts::Consumer) / encrypted_bytes,
        written_bytes_per_second: usages.keys().map(written).fold(0.0, f64::max),
    }
}

fn describe(profile: &HostProfile, path: &Path) -> String {
    let row = |cells: [&str; 5]| cells.map(|cell| format!("{cell:>12}")).concat() + "\n";
    let mut text = format!("CPU time per batch in µs, on {}\n", profile.machine);
    text += &row(["partitions", "batch", "leader", "follower", "consumer"]);
    for curve in &profile.curves {
        let partitions = format::count(curve.partitions_per_cpu * profile.machine.cpus as f64);
        for batch in &curve.batches {
            let [leader, follower, consumer] =
                [batch.leader, batch.follower, batch.consumer].map(|it| format::number(it * 1e6));
            text += &row([&partitions, &format::bytes(batch.bytes), &leader, &follower, &consumer]);
        }
    }
    text + &format!(
        "\nA request takes {} µs, and TLS {} s per GB. The drives can write at least {}.\n\
         Wrote {path}. Size a cluster with: sakia cost model --host {path} --cluster-rate RATE\n",
        format::number(profile.request_seconds * 1e6),
        format::number(profile.tls_seconds_per_byte * 1e9),
        format::byte_rate(profile.written_bytes_per_second),
        path = path.display(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::Shape;

    /// The CPU seconds of a batch on a host whose costs are linear, and twice as high with many partitions.
    fn seconds(shape: Shape, followers: f64, consumers: f64) -> f64 {
        let bytes = shape.batch_bytes;
        let tls = if shape.has_tls { 5e-10 * bytes * (1.0 + 2.0 * followers + consumers) } else { 0.0 };
        let parts =
            (1.0 + 1.5 * followers + 0.5 * consumers) * (2e-6 + 1e-9 * bytes + 8e-6 / shape.batches_per_request);
        parts * if shape.partitions_per_cpu > 12.0 { 2.0 } else { 1.0 } + tls
    }

    #[test]
    fn profile_predicts_loads_that_were_not_measured() {
        let usage = |load: Load| {
            let shape = Shape {
                batch_bytes: load.batch_bytes as f64,
                batches_per_request: if load.parts == Parts::SmallRequests { 1.0 } else { 4.0 },
                partitions_per_cpu: load.partitions as f64,
                has_tls: load.parts == Parts::Tls,
            };
            let consumers = u8::from(load.has_consumer()).into();
            let cpu_seconds = seconds(shape, f64::from(load.replicas() - 1), consumers);
            let usage = Usage { seconds: 1.0, cpu_seconds, bytes: shape.batch_bytes, batches: 1.0 };
            (load, vec![usage, Usage { cpu_seconds: 9.0, ..usage }, usage])
        };
        let usages = Load::all([12, 384]).into_iter().map(usage).collect();
        let machine = MachineInfo { cpus: 1, ..MachineInfo::default() };
        let json = serde_json::to_string(&fit(&usages, [12, 384], String::new(), machine, BTreeMap::new())).unwrap();
        let profile = HostProfile::parse(&json).unwrap();
        for (batch_bytes, batches_per_request, partitions_per_cpu, has_tls) in
            [(4e3, 1.0, 6.0, false), (1e5, 2.0, 384.0, true), (1e6, 1.0, 12.0, true)]
        {
            let shape = Shape { batch_bytes, batches_per_request, partitions_per_cpu, has_tls };
            let costs = profile.costs(shape);
            let predicted = (costs.leader + 2.0 * costs.follower + 3.0 * costs.consumer) * batch_bytes;
            assert!((predicted / seconds(shape, 2.0, 3.0) - 1.0).abs() < 0.01, "{shape:?}");
        }
        let costs = |batches_per_request| {
            profile.costs(Shape { batch_bytes: 1e3, batches_per_request, partitions_per_cpu: 12.0, has_tls: false })
        };
        assert_eq!(costs(64.0), costs(4.0));
        assert!(HostProfile::parse(&json.replace("\"cpus\":1", "\"cpus\":0")).is_err());
    }

    #[test]
    fn parts_add_up_to_the_whole_load_if_noise_reverses_their_order() {
        let usage = |load: Load| {
            let cpu_seconds = match load.parts {
                Parts::Leader => 9.0,
                Parts::Follower => 8.0,
                _ => 7.0,
            };
            (load, vec![Usage { seconds: 1.0, cpu_seconds, bytes: load.batch_bytes as f64, batches: 1.0 }])
        };
        let usages = Load::all([12, 384]).into_iter().map(usage).collect();
        let machine = MachineInfo { cpus: 1, ..MachineInfo::default() };
        let BatchCost { leader, follower, consumer, .. } =
            fit(&usages, [12, 384], String::new(), machine, BTreeMap::new()).curves[0].batches[0];
        assert_eq!([leader, follower, consumer], [7.0, 0.0, 0.0]);
    }

    #[test]
    fn budget_must_cover_all_rounds() {
        let loads = Load::all([12, 384]).len();
        assert_eq!(load_time(Duration::from_mins(10), loads).unwrap(), Duration::from_secs(7));
        assert!(load_time(Duration::from_mins(4), loads).unwrap_err().to_string().contains("at least 5m"));
    }
}
