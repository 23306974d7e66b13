//! The `baseline` scenario: runs the workloads of the KIP-1176 performance test, and their `acks=all` variants, against
//! each system under test.
//!
//! All clusters stay up for the whole run and are idle while another one is measured. The systems are interleaved (A B
//! C A B C), so that background noise on the machine affects all of them alike. A shorter first round warms up class
//! loading, the JIT compiler and connections, and its results are discarded.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::{Map, Value, json};

use crate::cluster::{self, Cluster};
use crate::failure::Failure;
use crate::load::{Amount, LOADS, Load, Target, measure};
use crate::places::{Emptied, Places};
use crate::results::{self, Sample};
use crate::side::Side;
use crate::usage::Meter;
use crate::{figures, machine, page, table};

/// Number of paced records in the warm-up round, in addition to the warm-up records that every end-to-end workload
/// sends.
const WARM_UP_PACED: u32 = 10;

/// Command-line arguments of `baseline`.
#[derive(Args)]
pub(crate) struct BaselineArguments {
    /// Number of measured rounds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Run one round with a third of the records, which takes less than 3 minutes
    #[arg(long)]
    quick: bool,
    /// Number of 2000-byte records per produce workload
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1000..=10_000_000))]
    records: u32,
    /// Number of 1600-byte records, sent one at a time, per end-to-end workload
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=10_000))]
    paced_records: u32,
    /// Interval between paced records, in milliseconds
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    paced_every: u64,
    /// Systems to compare
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Side::ALL)]
    sides: Vec<Side>,
    #[command(flatten)]
    places: Places,
}

/// Runs all rounds and prints one table per workload.
pub(crate) fn run(arguments: &BaselineArguments) -> Result<(), Failure> {
    let plan = Plan::of(arguments);
    let mut run = results::facts();
    run.insert("load_before".to_owned(), json!(machine::load()));
    println!("{}", Value::Object(run.clone()));
    let clusters = Clusters::start(&plan)?;
    let samples = all_rounds(&plan, &run, &clusters).map_err(|why| clusters.explain(why))?;
    for load in LOADS {
        let of_load = samples.iter().filter(|(of, _)| *of == load);
        let of_load: Vec<Sample> = of_load.map(|(_, sample)| sample.clone()).collect();
        print!("{}", table::of(&load.title(plan.amount), &of_load));
        if let Some(judged) = table::into_bucket(load, &of_load) {
            figures::print(&[judged]);
        }
    }
    let (before, now) = (&run["load_before"], machine::load());
    println!("\nmedians of {} round(s); load average was {before} before the run and is {now} now", plan.rounds);
    plan.results.as_deref().map_or(Ok(()), page::write)
}

fn all_rounds(plan: &Plan, run: &Map<String, Value>, clusters: &Clusters) -> Result<Vec<(Load, Sample)>, Failure> {
    let meter = Meter::new()?;
    println!("warming up");
    let mut samples = Vec::new();
    for round in 0..=plan.rounds {
        let amount = if round == 0 { plan.warm_up() } else { plan.amount };
        for load in LOADS {
            for side in &plan.sides {
                let target = Target { cluster: clusters.of(*side), side: *side, round, libs: &plan.libs };
                let sample = measure(target, load, amount, meter)
                    .map_err(|why| Failure::of(format!("round {round} {} {}", load.name(), side.name()), why))?;
                if round == 0 {
                    continue;
                }
                println!("round {round} {} {}: {}", load.name(), side.name(), brief(&sample));
                keep(plan, run, target.cluster, load, &sample)?;
                samples.push((load, sample));
            }
        }
    }
    Ok(samples)
}

struct Plan {
    rounds: u32,
    amount: Amount,
    sides: Vec<Side>,
    sakia: PathBuf,
    libs: PathBuf,
    data: PathBuf,
    port_base: u16,
    results: Option<PathBuf>,
}

impl Plan {
    fn of(arguments: &BaselineArguments) -> Self {
        let places = &arguments.places;
        let part = if arguments.quick { 3 } else { 1 };
        Self {
            rounds: if arguments.quick { 1 } else { arguments.rounds },
            amount: Amount {
                records: arguments.records / part,
                paced_records: arguments.paced_records / part,
                paced_every: Duration::from_millis(arguments.paced_every),
            },
            sides: arguments.sides.clone(),
            sakia: places.sakia(),
            libs: places.libs(),
            data: places.data(),
            port_base: places.port_base,
            results: places.results(),
        }
    }

    fn warm_up(&self) -> Amount {
        Amount { records: self.amount.records / 2, paced_records: WARM_UP_PACED, ..self.amount }
    }

    fn takes_part(&self, side: Side) -> bool {
        self.sides.contains(&side)
    }
}

/// The running clusters. All Sakia replication modes share one cluster.
struct Clusters {
    sakia: Option<Cluster>,
    kafka: Option<Cluster>,
    /// Declared after the clusters, so that it removes their parent directory after they have stopped.
    _data: Emptied,
}

impl Clusters {
    fn start(plan: &Plan) -> Result<Self, Failure> {
        cluster::jars(&plan.libs)?;
        fs::create_dir_all(&plan.data).map_err(|error| Failure::of(plan.data.display(), error))?;
        let data = Emptied(plan.data.clone());
        let folder = |name: &str| -> PathBuf { Path::new(&plan.data).join(name) };
        let mut sakia = None;
        if plan.sides.iter().any(|side| *side != Side::Kafka) {
            println!("starting Sakia");
            sakia = Some(Cluster::sakia(&plan.sakia, &folder("sakia"), plan.port_base, &[])?);
        }
        let mut kafka = None;
        if plan.takes_part(Side::Kafka) {
            println!("starting Apache Kafka");
            kafka = Some(Cluster::kafka(&plan.libs, &folder("kafka"), plan.port_base + 1000)?);
        }
        Ok(Self { sakia, kafka, _data: data })
    }

    /// Saves the logs of all processes and appends their location to the error message.
    fn explain(&self, why: Failure) -> Failure {
        let to = machine::target().join(format!("perf-failed-{}", std::process::id()));
        let mut text = format!("{why}; logs:");
        for (name, cluster) in [("sakia", &self.sakia), ("kafka", &self.kafka)] {
            let Some(cluster) = cluster else { continue };
            let folder = to.join(name);
            match cluster.save_logs(&folder) {
                Ok(()) => text += &format!(" {}", folder.display()),
                Err(error) => text += &format!(" {} ({error})", folder.display()),
            }
        }
        Failure::new(text)
    }

    fn of(&self, side: Side) -> &Cluster {
        let cluster = if side == Side::Kafka { &self.kafka } else { &self.sakia };
        cluster.as_ref().expect("a cluster was started for every selected system")
    }
}

fn keep(plan: &Plan, run: &Map<String, Value>, cluster: &Cluster, load: Load, sample: &Sample) -> Result<(), Failure> {
    let Some(folder) = &plan.results else { return Ok(()) };
    let mut common = run.clone();
    common.insert("cluster".to_owned(), cluster.remarks.clone());
    results::append(folder, load.name(), &common, sample)
}

fn brief(sample: &Sample) -> String {
    let (leader, follower) = sample.broker_seconds();
    let acknowledged = sample.acknowledged;
    let mut text = format!("ack p50 {:.2} ms, p99 {:.2} ms", acknowledged.p50_ms, acknowledged.p99_ms);
    if let Some(consumed) = sample.consumed {
        text += &format!("; end-to-end p50 {:.2} ms, p99 {:.2} ms", consumed.p50_ms, consumed.p99_ms);
    }
    if let Some(rate) = sample.records_per_second {
        text += &format!("; {rate:.0} records/s");
    }
    text + &format!("; CPU {leader:.2} + {follower:.2} s")
}
