//! The result of a sweep, which `--json` prints, and the summary as text.

use std::collections::BTreeMap;
use std::time::SystemTime;

use sakia_admin::format;
use sakia_config::CpuList;
use serde::Serialize;

use super::Properties;
use super::advice::{self, Advice, Finalist};
use super::broker::Bucket;
use super::plan::{Combination, Plan};
use super::threads::BusyThread;
use crate::repeats::distinct;
use crate::report::Notice;
use crate::result::{EarlyEnd, MachineInfo, RateStep};
use crate::runner::machine;
use crate::settings;
use crate::units::{exact_duration, format_latency, to_f64};

/// The fraction of the CPU time from which other programs distort a trial. The kernel's threads take a few percent for
/// the trial's own I/O.
const OTHER_LOAD_MAX: f64 = 0.15;
/// If the busiest thread waits for a CPU for more than this fraction of the time at a trial's limit, that can
/// explain a lower rate.
const CPU_WAIT_MAX: f64 = 0.1;

/// Precedes the properties of a sweep without uploads, whose shards can leave no CPUs for the store threads.
const NO_STORE_COMMENT: &str =
    "# For a broker without an object store. If yours has one, run the sweep with --bucket.\n";

pub(super) const COLUMNS: [&str; 8] =
    ["round", "shards", "pinning", "store threads", "throughput", "p99", "broker cores", "saturated thread"];

/// The measurement of one combination.
#[derive(Serialize)]
pub(super) struct Trial {
    #[serde(flatten)]
    pub(super) combination: Combination,
    /// It counts from 1, and only the finalists have more than one.
    pub(super) round: usize,
    /// The broker config that selects the combination.
    properties: Properties,
    /// The highest steady rate.
    pub(super) steady: Option<RateStep>,
    /// The broker's CPU use at that rate.
    pub(super) broker_cores: Option<f64>,
    /// The busiest thread at the last rate that was not steady, or at the unthrottled rate if all were steady.
    pub(super) busiest_thread: Option<BusyThread>,
    /// The fraction of the CPU time that went to other programs or was taken by the hypervisor.
    pub(super) other_load: Option<f64>,
    /// The rates that were tried, in order.
    rate_steps: Vec<RateStep>,
    /// Set if the search ran out of time or disk space, in which case a higher steady rate may exist.
    pub(super) early_end: Option<EarlyEnd>,
    pub(super) failure: Option<String>,
    pub(super) warnings: Vec<String>,
}

impl Trial {
    pub(super) fn new(combination: Combination, round: usize) -> Self {
        Self {
            combination,
            round,
            properties: combination.properties(),
            steady: None,
            broker_cores: None,
            busiest_thread: None,
            other_load: None,
            rate_steps: Vec::new(),
            early_end: None,
            failure: None,
            warnings: Vec::new(),
        }
    }

    /// The search bisects, so each steady rate is the highest so far.
    pub(super) fn add_step(&mut self, step: RateStep, busiest: Option<BusyThread>) {
        if step.is_steady {
            self.steady = Some(step.clone());
        } else {
            self.busiest_thread = busiest;
        }
        self.rate_steps.push(step);
    }

    /// Returns the highest steady rate in bytes per second, unless the trial failed.
    pub(super) fn rate(&self) -> Option<f64> {
        if self.failure.is_some() {
            return None;
        }
        // Acknowledgements for the previous rate can lift the measured rate above the target.
        self.steady.as_ref().map(|step| step.bytes_per_second.min(to_f64(step.target_bytes_per_second)))
    }

    /// Returns the highest steady rate that the trial leaves possible, in bytes per second.
    pub(super) fn upper_bound(&self) -> f64 {
        if self.failure.is_some() {
            return f64::INFINITY;
        }
        if self.early_end.is_none() {
            return self.rate().unwrap_or(0.0);
        }
        let steady_target = self.steady.as_ref().map_or(0, |step| step.target_bytes_per_second);
        let targets = self.rate_steps.iter().map(|step| step.target_bytes_per_second);
        targets.filter(|target| *target > steady_target).min().map_or(f64::INFINITY, to_f64)
    }

    pub(super) fn has_other_load(&self) -> bool {
        self.other_load.is_some_and(|load| load > OTHER_LOAD_MAX)
    }

    /// Returns whether a lack of CPUs may have limited the rate, because the busiest thread often waited for one.
    pub(super) fn is_starved(&self) -> bool {
        self.busiest_thread.as_ref().is_some_and(|thread| thread.waiting > CPU_WAIT_MAX)
    }

    /// Returns whether the thread with this name was saturated at the limit that the trial found.
    fn is_limited_by(&self, name: &str) -> bool {
        self.busiest_thread.as_ref().is_some_and(|thread| thread.is_saturated() && thread.name == name)
    }

    pub(super) fn is_limited_by_generator(&self) -> bool {
        self.is_limited_by("load generator")
    }

    pub(super) fn is_limited_by_bucket(&self) -> bool {
        self.is_limited_by("bundled bucket")
    }

    pub(super) fn outcome(&self) -> String {
        match self.rate() {
            Some(rate) if self.early_end.is_none() => format::byte_rate(rate),
            Some(rate) => format!("≥ {}", format::byte_rate(rate)),
            None if self.failure.is_some() => "failed".to_owned(),
            None => "no steady rate".to_owned(),
        }
    }

    /// Returns the values of [`COLUMNS`].
    pub(super) fn cells(&self) -> [String; 8] {
        let saturated = self.busiest_thread.as_ref().map(|thread| {
            let utilization = format!("{:.0}%", thread.utilization * 100.0);
            if thread.is_saturated() {
                format!("{} ({utilization})", thread.name)
            } else {
                format!("none ({} at {utilization})", thread.name)
            }
        });
        let cells = [
            Some(self.round.to_string()),
            Some(self.combination.shards.to_string()),
            Some(if self.combination.is_pinned { "on" } else { "off" }.to_owned()),
            self.combination.store_threads.map(|threads| threads.to_string()),
            Some(self.outcome()),
            self.steady.as_ref().map(|step| format_latency(to_f64(step.p99_us))),
            self.broker_cores.map(|cores| format!("{cores:.2}")),
            saturated,
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "–".to_owned()))
    }

    /// Returns the reasons to distrust the rate.
    fn caveats(&self) -> impl Iterator<Item = &str> {
        const OUT_OF_TIME: &str = "The search ran out of time, so a higher steady rate may exist.";
        const MAX_BYTES: &str = "The search reached --max-bytes, so a higher steady rate may exist.";
        const GENERATOR: &str = "The load generator was saturated, so the broker may be able to do more.";
        const BUCKET: &str = "The bundled bucket was saturated. Measure with your own bucket.";
        const STARVED: &str = "The busiest thread often waited for a CPU, which other threads or programs were using.";
        const OTHER_LOAD: &str = "Other programs, or other guests of the hypervisor, took much of the CPU time.";
        let caveats = [
            (self.has_other_load(), OTHER_LOAD),
            (self.is_starved(), STARVED),
            (self.early_end == Some(EarlyEnd::Interrupted), OUT_OF_TIME),
            (self.early_end == Some(EarlyEnd::ByteLimit), MAX_BYTES),
            (self.is_limited_by_generator(), GENERATOR),
            (self.is_limited_by_bucket(), BUCKET),
        ];
        let caveats = caveats.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text);
        caveats.chain(self.warnings.iter().map(String::as_str))
    }
}

/// The trials of a sweep.
#[derive(Serialize)]
pub struct SweepResult {
    /// The start of the sweep in RFC 3339 format.
    pub(super) started_at: String,
    pub(super) machine: MachineInfo,
    /// The workload with the keys and values of a workload file, and `p99`.
    pub(super) settings: BTreeMap<String, String>,
    /// What the trials have and have not exercised.
    pub(super) scope: Vec<String>,
    pub(super) trials: Vec<Trial>,
    /// The combination that is closest to the defaults, followed by its strongest competitors.
    pub(super) finalists: Vec<Finalist>,
    /// Absent if no trial has found a rate.
    pub(super) advice: Option<Advice>,
    /// Whether a signal ended the sweep early. The trial that was running is left out.
    pub(super) interrupted: bool,
    #[serde(skip)]
    defaults: Combination,
    #[serde(skip)]
    has_replicas: bool,
}

impl SweepResult {
    pub(super) fn new(plan: &Plan, bucket: &Bucket) -> Self {
        let mut settings = settings::describe(&plan.workload);
        settings.remove("rate");
        settings.insert("p99".to_owned(), exact_duration(plan.p99_limit));
        Self {
            started_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            machine: machine::describe(),
            settings,
            scope: scope(plan, bucket),
            trials: Vec::new(),
            finalists: Vec::new(),
            advice: None,
            interrupted: false,
            defaults: plan.defaults,
            has_replicas: plan.replicas > 1,
        }
    }

    pub(super) fn add(&mut self, trial: Trial) {
        self.trials.push(trial);
        self.finalists = advice::finalists(&self.trials, &self.defaults);
        self.advice = advice::advise(&self.finalists, &self.trials, &self.defaults);
        if let Some(advice) = self.advice.as_mut().filter(|_| self.has_replicas) {
            *advice =
                Advice::inconclusive("The brokers shared this host, so the trials give no advice on settings.".into());
        }
    }

    /// Returns the combinations of the next round, which is empty if there is nothing to compare.
    pub(super) fn combinations_to_repeat(&self) -> Vec<Combination> {
        if self.finalists.len() < 2 {
            return Vec::new();
        }
        self.finalists.iter().map(|finalist| finalist.combination).collect()
    }

    /// Returns the advice, and the config to set in the format of `server.properties`, which may be empty.
    pub fn recommendation(&self) -> Option<(String, String)> {
        let advice = self.advice.as_ref()?;
        let mut properties = String::new();
        if !advice.properties.is_empty() && self.defaults.store_threads.is_none() {
            properties.push_str(NO_STORE_COMMENT);
        }
        properties.extend(advice.properties.iter().map(|(key, value)| format!("{key}={value}\n")));
        Some((advice.text.clone(), properties))
    }

    /// Returns a sentence about the rates of each finalist that has had several trials.
    pub(super) fn spreads(&self) -> Vec<String> {
        let describe = |finalist: &Finalist| {
            let median = format::byte_rate(finalist.median);
            format!("{}: {} in {} trials, median {median}.", finalist.combination, finalist.range(), finalist.trials)
        };
        self.finalists.iter().filter(|finalist| finalist.trials > 1).map(describe).collect()
    }

    /// Returns the failures and then the warnings. Trials with the same notice share it.
    pub(super) fn notices(&self) -> Vec<Notice> {
        let mut by_text: BTreeMap<(bool, &str), Vec<String>> = BTreeMap::new();
        for trial in &self.trials {
            let failure = trial.failure.as_deref().map(|text| (false, text));
            for key in failure.into_iter().chain(trial.caveats().map(|text| (true, text))) {
                by_text.entry(key).or_default().push(trial.combination.to_string());
            }
        }
        for runs in by_text.values_mut() {
            if runs.len() > 1 && runs.len() == self.trials.len() {
                *runs = vec!["all trials".to_owned()];
            } else {
                *runs = distinct(runs.drain(..));
            }
        }
        if self.interrupted {
            by_text.insert((true, "The sweep was interrupted, so some trials are missing."), Vec::new());
        }
        let notice = |((is_warning, text), runs): ((bool, &str), _)| Notice {
            is_failure: !is_warning,
            text: text.to_owned(),
            runs,
        };
        by_text.into_iter().map(notice).collect()
    }

    /// Returns the table of the trials, the notices and the recommendation.
    pub fn to_text(&self) -> String {
        let row = |[round, shards, pinning, threads, rate, p99, cores, saturated]: [String; 8]| {
            let combination = format!("{shards:>6}  {pinning:7}  {threads:>13}");
            format!("{round:>5}  {combination}  {rate:>14}  {p99:>8}  {cores:>12}  {saturated}\n")
        };
        let mut text = format!("\n{}", row(COLUMNS.map(str::to_owned)));
        text.extend(self.trials.iter().map(|trial| row(trial.cells())));
        text.push('\n');
        text.extend(self.spreads().iter().map(|spread| format::wrap("finalist ", spread)));
        text.extend(self.scope.iter().map(|note| format::wrap("note     ", note)));
        for Notice { is_failure, text: notice, runs } in self.notices() {
            let trials = if runs.is_empty() { String::new() } else { format!("[{}]", runs.join("; ")) };
            text += &format::wrap(if is_failure { "failure  " } else { "warning  " }, &format!("{notice} {trials}"));
        }
        if let Some((advice, properties)) = self.recommendation() {
            text += &format!("\n# {advice}\n{properties}");
        }
        text
    }
}

fn scope(plan: &Plan, bucket: &Bucket) -> Vec<String> {
    let (brokers, uploads) = match plan.replicas {
        1 => (
            "one broker, so replication and downloads were not measured; see --replicas".to_owned(),
            "It uploaded every record, with remote.wal.ack=object,",
        ),
        count => (format!("{count} brokers on the same CPUs and drives"), "It replicated every record by uploading it"),
    };
    let store = match bucket {
        Bucket::None => {
            "It uploaded nothing, so the combiner and the store threads were idle; see --bucket.".to_owned()
        }
        Bucket::Bundled => format!(
            "{uploads} to the bundled bucket, which has no TLS and shares the first drive and the generator's CPUs."
        ),
        Bucket::External(scratch) => format!("{uploads} to {}.", scratch.url),
    };
    let name_cpus = |cpus: &CpuList| if cpus.len() == 1 { format!("CPU {cpus}") } else { format!("CPUs {cpus}") };
    let mut notes = vec![
        format!("Each trial ran {brokers}. {store}"),
        format!(
            "The load generator ran on {}. The broker ran on {}.",
            name_cpus(&plan.cpus.generator),
            name_cpus(&plan.broker_cpus())
        ),
        format!("By default, a broker with the whole host runs {}.", format::quantity(plan.defaults.shards, "shard")),
    ];
    notes.extend(plan.workload.acks_warning());
    if plan.shares_cpus {
        notes.push("The broker shared CPUs with the load generator, so it may be able to do more.".to_owned());
    }
    if let Some(threads) = plan.defaults.store_threads {
        let threads = format::quantity(threads, "store thread");
        notes.push(format!("Followers' downloads need store threads too, so a tie goes to the default of {threads}."));
    }
    if let Some(reason) = &plan.pinning_obstacle {
        notes.push(format!("Some pinned trials were left out, because {reason}."));
    }
    if plan.host.resources.cpus < plan.host.cpus.cpus().len() {
        let quota = format::quantity(plan.host.resources.cpus, "CPU");
        notes.push(format!("The broker and the load generator shared a cgroup quota of {quota}."));
    }
    if !plan.ignored_keys.is_empty() {
        notes.push(format!("The trials did not use these keys of your config: {}.", plan.ignored_keys.join(", ")));
    }
    notes
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::sweep::plan::tests::plan;

    pub(in crate::sweep) fn step(megabytes: u32, is_steady: bool) -> RateStep {
        let target_bytes_per_second = u64::from(megabytes) * 1_000_000;
        RateStep { target_bytes_per_second, bytes_per_second: to_f64(target_bytes_per_second), p99_us: 0, is_steady }
    }

    fn busy(name: &str, utilization: f64) -> Option<BusyThread> {
        Some(BusyThread { name: name.to_owned(), utilization, waiting: 0.0 })
    }

    /// Returns a trial with one steady rate. For 0, it fails at a high rate.
    pub(in crate::sweep) fn trial(combination: Combination, round: usize, megabytes: u32) -> Trial {
        let mut trial = Trial::new(combination, round);
        trial.failure = (megabytes == 0).then(|| "<crash>".to_owned());
        trial.add_step(step(if megabytes == 0 { 9000 } else { megabytes }, true), None);
        trial
    }

    /// Runs all rounds of `plan`, in which each combination always has the same rate.
    fn run_rounds(plan: &Plan, megabytes: &[u32]) -> SweepResult {
        let mut result = SweepResult::new(plan, &Bucket::None);
        for round in 1..=advice::ROUNDS {
            for combination in if round == 1 { plan.combinations.clone() } else { result.combinations_to_repeat() } {
                let position =
                    plan.combinations.iter().position(|it| it.properties() == combination.properties()).unwrap();
                result.add(trial(combination, round, megabytes[position]));
            }
        }
        assert!(result.trials.len() <= plan.trials_max);
        result
    }

    /// Returns a sweep of two and four shards, each without and with pinning. The last combination is the default.
    pub(in crate::sweep) fn sweep(megabytes: [u32; 4]) -> SweepResult {
        run_rounds(&plan(5, 5, "--shards 2,4"), &megabytes)
    }

    #[test]
    fn difference_within_the_noise_keeps_the_defaults() {
        let (advice, properties) = sweep([96, 105, 100, 99]).recommendation().unwrap();
        assert!(advice.starts_with("Keep the defaults") && properties.is_empty(), "{advice}\n{properties}");
        assert_eq!(sweep([0; 4]).recommendation(), None);
    }

    #[test]
    fn tie_goes_to_the_default_number_of_store_threads() {
        let result = run_rounds(&plan(16, 16, "--shards 2 --pinning off --store-threads 1,4,8"), &[100; 3]);
        assert_eq!(result.recommendation().unwrap().1, "remote.wal.store.threads=4\nshard.cpus=none\nshards=2\n");
    }

    #[test]
    fn byte_limit_in_every_trial_causes_one_short_warning() {
        let mut result = sweep([100; 4]);
        for trial in &mut result.trials {
            trial.early_end = Some(EarlyEnd::ByteLimit);
        }
        let mut notices = result.notices();
        notices.retain(|notice| notice.text.starts_with("The search"));
        assert_eq!(notices.len(), 1);
        assert_eq!(notices[0].runs, ["all trials"]);
    }

    #[test]
    fn thread_that_often_waits_for_a_cpu_causes_a_warning() {
        let mut result = sweep([100; 4]);
        for (waiting, expected) in [(0.05, false), (0.2, true)] {
            result.trials[0].busiest_thread =
                Some(BusyThread { name: "shard-0".to_owned(), utilization: 1.0, waiting });
            assert_eq!(result.notices().iter().any(|notice| notice.text.contains("waited for a CPU")), expected);
        }
    }

    #[test]
    fn saturated_thread_is_that_of_the_last_rate_that_was_not_steady() {
        let mut trial = Trial::new(plan(2, 2, "").combinations[0], 1);
        trial.add_step(step(100, false), busy("combiner", 0.97));
        trial.add_step(step(50, true), busy("shard-0", 0.3));
        assert_eq!(trial.cells()[7], "combiner (97%)");
        trial.add_step(step(75, false), busy("shard-0", 0.5));
        assert_eq!([&trial.cells()[4], &trial.cells()[7]], ["50 MB/s", "none (shard-0 at 50%)"]);
    }

    #[test]
    fn summary_reports_failures_and_shared_cpus_and_ends_with_the_properties() {
        assert!(sweep([0, 150, 100, 99]).to_text().contains("failure  <crash> [2 shards, not pinned]"));
        let text = sweep([50, 150, 100, 99]).to_text();
        assert!(text.contains("finalist 2 shards, pinned: 150 MB/s to 150 MB/s in 3 trials"), "{text}");
        assert!(text.contains("shared CPUs"), "{text}");
        assert!(text.ends_with(&format!("99 MB/s.\n{NO_STORE_COMMENT}shard.cpus=dedicated\nshards=2\n")), "{text}");
    }
}
