//! Writes numbered records to a temporary topic while faults happen, and reads them back afterwards.
//!
//! The producers and the verification are those of `sakia bench --verify`. The consumers start only after the last
//! fault, so they also find records that a fault has destroyed long after they were written.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use sakia_admin::format::{self, quantity};
use sakia_bench::RunOptions;
use sakia_bench::cli::summary;
use sakia_bench::load::check_io_uring;
use sakia_bench::result::RunResult;
use sakia_bench::workload::Workload;
use sakia_client::{Bootstrap, ClientError, NewTopic, metrics};
use sakia_protocol::api::error::ErrorCode;
use serde::Serialize;
use serde_json::json;

use super::cluster::Cluster;
use super::faults::{Fault, Injector, RECOVERY_TIMEOUT};
use super::parse_rate;
use super::report::Outcome;
use crate::cluster::survey::{join, parse_timeout};
use crate::error::CliError;

const PARTITIONS: i32 = 12;
const REPLICAS_MAX: i16 = 3;

/// The time between two faults is the duration of the test divided by this, which bounds their number.
const FAULTS_MAX: u32 = 12;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The counters of the bytes that leaders have uploaded, that followers have downloaded, and that followers have
/// received directly.
const TRAFFIC_METRICS: [&str; 3] = [
    "sakia_topic_wal_uploaded_bytes_total",
    "kafka_server_remote_wal_fetch_bytes_total",
    "kafka_server_brokertopicmetrics_replicationbytesin_total",
];

#[derive(Args)]
pub(super) struct FaultTestArgs {
    /// Verify the records of temporary topics in the cluster while their leaders and replicas move
    #[arg(long)]
    pub(super) faults: bool,
    /// Time for which each of the two fault tests writes; it continues until every kind of fault has happened
    #[arg(long, value_name = "TIME", default_value = "3m", value_parser = parse_timeout, requires = "faults")]
    fault_duration: Duration,
    /// Produce rate of the fault tests
    #[arg(long, value_name = "RATE", default_value = "2MB/s", value_parser = parse_rate, requires = "faults")]
    fault_rate: u64,
    /// Shell command that crashes the broker in $BROKER_ID and $BROKER_HOST; it or a supervisor must restart the broker
    #[arg(long, value_name = "COMMAND", requires = "faults")]
    pub(super) fault_command: Option<String>,
}

/// The value of `remote.wal.ack`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AckMode {
    Replica,
    Object,
}

pub(super) struct FaultTest<'a> {
    pub(super) args: &'a FaultTestArgs,
    pub(super) cluster: &'a Cluster,
    pub(super) interrupt: &'a AtomicBool,
}

#[derive(Serialize)]
struct InjectedFault {
    /// The time since the first records were written.
    start_seconds: f64,
    /// The time until the cluster had recovered.
    duration_seconds: f64,
    description: String,
}

/// What is observed besides the load.
#[derive(Default)]
struct Observations {
    faults: Vec<InjectedFault>,
    traffic: Traffic,
    /// The reasons why the test fails.
    problems: Vec<String>,
}

impl FaultTest<'_> {
    pub(super) fn run(&self, mode: AckMode) -> Result<Outcome, CliError> {
        if let Err(error) = check_io_uring() {
            return Ok(Outcome::skipped(error.to_string()));
        }
        if mode == AckMode::Object && !self.cluster.has_remote_wal {
            return Ok(Outcome::skipped("the brokers have no remote WAL"));
        }
        if self.faults().is_empty() {
            return Ok(Outcome::skipped("a single broker needs --fault-command"));
        }
        let topic = self.topic(mode);
        eprintln!("writing to the temporary topic {}", topic.name);
        let mut seen = Observations::default();
        let run = match self.cluster.bootstrap.connect()?.create_topic(&topic) {
            Ok(_) => self.run_load(&topic.name, &mut seen),
            Err(error) if mode == AckMode::Object && error.code() == Some(ErrorCode::InvalidConfig) => {
                return Ok(Outcome::skipped(error.to_string()));
            }
            // After a timeout, the topic may exist.
            Err(error) if error.is_retriable() => Err(error.into()),
            Err(error) => return Err(error.into()),
        };
        seen.problems.extend(delete_topic(&self.cluster.bootstrap, &topic.name).err());
        let has_followers = self.replicas() > 1;
        if run.is_ok() && self.cluster.has_remote_wal && (has_followers || mode == AckMode::Object) {
            let [uploaded, downloaded, _] = seen.traffic.totals;
            if uploaded < 1.0 || (has_followers && downloaded < 1.0) {
                seen.problems.push("the metrics show no records that went through the bucket".to_owned());
            }
        }
        Ok(judge(run, seen))
    }

    fn replicas(&self) -> i16 {
        i16::try_from(self.cluster.brokers).unwrap_or(REPLICAS_MAX).min(REPLICAS_MAX)
    }

    /// A reassignment needs three replicas, because `remote.wal.ack=object` may forbid a single one.
    fn faults(&self) -> Vec<Fault<'_>> {
        let faults = [
            (self.replicas() > 1).then_some(Fault::LeadershipTransfer),
            (self.replicas() > 2).then_some(Fault::Reassignment),
            self.args.fault_command.as_deref().map(Fault::Command),
        ];
        faults.into_iter().flatten().collect()
    }

    /// Returns a topic whose configs override every default of the cluster that would allow records to disappear.
    fn topic(&self, mode: AckMode) -> NewTopic {
        let mut configs = vec![
            ("cleanup.policy", "delete"),
            ("retention.ms", "-1"),
            ("retention.bytes", "-1"),
            ("unclean.leader.election.enable", "false"),
            ("min.insync.replicas", if self.replicas() > 2 { "2" } else { "1" }),
        ];
        if self.cluster.has_remote_wal {
            configs.extend([("remote.wal.storage.enable", "true"), ("remote.wal.adaptive.enable", "false")]);
        }
        if mode == AckMode::Object {
            configs.push(("remote.wal.ack", "object"));
            configs.extend(self.cluster.has_tiered_storage.then_some(("remote.storage.enable", "true")));
        }
        NewTopic {
            name: format!("sakia-selftest-{:016x}", u64::from_be_bytes(sakia_client::secure_random())),
            partitions: Some(PARTITIONS),
            replication_factor: Some(self.replicas()),
            configs: configs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        }
    }

    /// Runs the load on another thread until the faults are over, and returns its result.
    fn run_load(&self, topic: &str, seen: &mut Observations) -> Result<RunResult, CliError> {
        let seconds_max = (self.args.fault_duration + RECOVERY_TIMEOUT).as_secs();
        let settings = format!(
            "topic = '{topic}'\n rate = '{}B/s'\n warmup = '0s'\n duration = '{seconds_max}s'\n acks = 'all'\n \
             idempotence = true\n verify = true\n from = 'earliest'",
            self.args.fault_rate
        );
        let mut workload = Workload::parse("the fault test", &settings)?;
        workload.consumer.as_mut().expect("`from` is a setting of consumers").is_deferred = true;
        let stop = Arc::<AtomicBool>::default();
        let options = RunOptions {
            bootstrap: self.cluster.bootstrap.clone(),
            workload,
            label: topic.to_owned(),
            find_max: None,
            metrics_urls: Vec::new(),
            interrupt: Arc::clone(&stop),
        };
        let (sampled, first_sample) = mpsc::sync_channel(1);
        let mut result = thread::scope(|scope| {
            let load = scope.spawn(move || sakia_bench::run(&options, &mut |_| _ = sampled.try_send(())));
            if first_sample.recv().is_ok()
                && let Err(error) = self.inject_faults(topic, &|| load.is_finished(), seen)
                && !self.interrupt.load(Ordering::Relaxed)
            {
                seen.problems.push(error.to_string());
            }
            stop.store(true, Ordering::Relaxed);
            join(load)
        })?;
        seen.traffic.scrape(&self.cluster.bootstrap, topic);
        // This is how every fault test ends.
        result.early_end = None;
        Ok(result)
    }

    fn inject_faults(
        &self,
        topic: &str,
        has_load_ended: &dyn Fn() -> bool,
        seen: &mut Observations,
    ) -> Result<(), CliError> {
        let injector = Injector { bootstrap: &self.cluster.bootstrap, topic, interrupt: self.interrupt };
        let faults = self.faults();
        let started = Instant::now();
        loop {
            let due = Instant::now() + self.args.fault_duration / FAULTS_MAX;
            while Instant::now() < due && !self.interrupt.load(Ordering::Relaxed) {
                thread::sleep(POLL_INTERVAL);
            }
            if has_load_ended() {
                return Err(CliError::failed("the load ended before the faults did"));
            }
            let round = seen.faults.len() / faults.len();
            if round > 0 && started.elapsed() >= self.args.fault_duration {
                return Ok(());
            }
            // A fault can reset the counters.
            seen.traffic.scrape(&self.cluster.bootstrap, topic);
            let start_seconds = started.elapsed().as_secs_f64();
            let description = injector.inject(faults[seen.faults.len() % faults.len()], round)?;
            let duration_seconds = started.elapsed().as_secs_f64() - start_seconds;
            eprintln!("{description}");
            seen.faults.push(InjectedFault { start_seconds, duration_seconds, description });
        }
    }
}

/// The error is a message for the user.
fn delete_topic(bootstrap: &Bootstrap, topic: &str) -> Result<(), String> {
    match bootstrap.connect().and_then(|mut client| client.delete_topics(&[topic.to_owned()])) {
        Ok(()) | Err(ClientError::Rejected { code: ErrorCode::UnknownTopicOrPartition, .. }) => Ok(()),
        Err(error) => Err(format!("failed to delete the topic ({error}); run `sakia topic delete {topic}`")),
    }
}

fn judge(run: Result<RunResult, CliError>, seen: Observations) -> Outcome {
    let Observations { faults, traffic, mut problems } = seen;
    let [uploaded, downloaded, direct] = traffic.totals;
    let mut details = json!({
        "faults": faults,
        "uploaded_bytes": uploaded,
        "downloaded_bytes": downloaded,
        "direct_bytes": direct,
    });
    let describe = |fault: &InjectedFault| {
        let duration = format::duration_seconds(fault.duration_seconds);
        format!("fault      at {:.1} s for {duration}: {}\n", fault.start_seconds, fault.description)
    };
    let mut text: String = faults.iter().map(describe).collect();
    let run = match run {
        Ok(run) => run,
        Err(error) => {
            problems.insert(0, error.to_string());
            return Outcome::judge(&problems, String::new(), text, details);
        }
    };
    let verification = run.verification.as_ref().expect("the workload verifies");
    if summary::has_failed(verification) {
        problems.insert(0, summary::verdict(verification));
    } else if verification.acknowledged == 0 {
        problems.push("no record was acknowledged".to_owned());
    }
    let longest_pause = run.pauses.iter().map(|pause| pause.duration_seconds).fold(0.0, f64::max);
    // A broker that hangs causes no error, and therefore no pause.
    let slowest_us = run.produce.as_ref().and_then(|stream| stream.latency.as_ref()).map_or(0, |it| it.max_us);
    let [uploaded, downloaded, direct] = traffic.totals.map(format::bytes);
    let success = format!(
        "all {} acknowledged records were read back once and in order after {}; longest pause {}, slowest \
         acknowledgement {}; leaders uploaded {uploaded}, and followers received {downloaded} from the bucket and \
         {direct} directly",
        format::group_digits(&verification.acknowledged.to_string()),
        quantity(faults.len(), "fault"),
        format::duration_seconds(longest_pause),
        format::duration(Duration::from_micros(slowest_us)),
    );
    details["longest_pause_seconds"] = json!(longest_pause);
    details["load"] = json!(run);
    // The consumers read nothing during the measurement.
    text = format!("{}\n{text}", summary::result(&RunResult { consume: None, ..run }));
    Outcome::judge(&problems, success, text, details)
}

/// The sums of [`TRAFFIC_METRICS`] for one topic. They are lower bounds, because they miss what a broker has counted
/// between the last scrape and a restart.
#[derive(Default)]
struct Traffic {
    totals: [f64; 3],
    /// The latest values of each broker.
    latest: BTreeMap<i32, [f64; 3]>,
}

impl Traffic {
    /// A broker that does not respond is counted by a later scrape.
    fn scrape(&mut self, bootstrap: &Bootstrap, topic: &str) {
        let pages = bootstrap.connect().and_then(|mut client| metrics::collect(&mut client, Some(&TRAFFIC_METRICS)));
        for broker in pages.unwrap_or_default().brokers {
            self.add(broker.id, &broker.page, topic);
        }
    }

    fn add(&mut self, broker: i32, page: &str, topic: &str) {
        let latest = self.latest.entry(broker).or_default();
        for (index, family) in TRAFFIC_METRICS.into_iter().enumerate() {
            let samples = metrics::samples(page).filter(|it| it.family == family && it.label("topic") == topic);
            let value: f64 = samples.map(|sample| sample.value).sum();
            self.totals[index] += if value >= latest[index] { value - latest[index] } else { value };
            latest[index] = value;
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_bench::result::Verification;

    use super::*;
    use crate::selftest::report::Status;

    #[test]
    fn only_a_complete_verification_without_violations_passes() {
        let status = |verification| {
            let run = RunResult { verification: Some(verification), ..RunResult::default() };
            judge(Ok(run), Observations::default()).status
        };
        let clean = || Verification { acknowledged: 9, ..Verification::default() };
        assert_eq!(status(clean()), Status::Passed);
        for verification in [
            Verification { lost: 1, ..clean() },
            Verification { duplicated: 1, ..clean() },
            Verification { reordered: 1, ..clean() },
            Verification { corrupt: 1, ..clean() },
            Verification { unchecked: 1, ..clean() },
            Verification::default(),
        ] {
            assert_eq!(status(verification.clone()), Status::Failed, "{verification:?}");
        }
    }

    #[test]
    fn traffic_of_the_topic_is_summed_over_brokers_and_their_restarts() {
        let mut traffic = Traffic::default();
        let family = TRAFFIC_METRICS[1];
        for (broker, bytes) in [(1, 100), (2, 5), (1, 150), (1, 20)] {
            traffic.add(broker, &format!("{family}{{topic=\"t\"}} {bytes}\n{family}{{topic=\"other\"}} 7\n"), "t");
        }
        assert_eq!(traffic.totals.map(|total| total.to_string()), ["0", "175", "0"]);
    }
}
