//! The long tier, in parts that each take at most 30 minutes on two cores once the tests and the binary are built. The
//! soak can take a few minutes more, because it ends with a wait for the bucket to become empty.
//!
//! Every run of a part appends one line to `target/xtask/full.log`, with these fields:
//! ```text
//! time  part  commit  result  counts  duration
//! ```

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Instant, SystemTime};

use clap::ValueEnum;

use crate::steps::{Counts, Step, Steps, target_dir};
use crate::{clippy, fuzz, integration, mutations, perf, rust_tests, rustdoc};

/// The number of random scenarios in the `seeds` part.
const SEEDS: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Part {
    /// Clippy, the licenses and sources of the dependencies, the GitHub workflows and the CloudFormation template.
    Lint,
    /// The Rust tests outside the simulator, with all their seeds and cases.
    Rust,
    /// The directed simulator tests, with all their seeds and cases.
    Simulator,
    /// 1,000 random scenarios in the simulator, which are different for each commit.
    Seeds,
    /// Known bugs that the simulator must detect.
    Mutations,
    /// Each coverage-guided fuzz target for ten minutes.
    Fuzz,
    /// Raw requests, hostile peers, and the comparison with Apache Kafka.
    Protocol,
    /// Client libraries, Kafka's tools and applications.
    Clients,
    /// Failures of processes, disks and networks.
    Faults,
    /// Object stores and their failures.
    Stores,
    /// The command line, the console, the benchmark and the packages.
    Tools,
    /// A rolling upgrade from an earlier commit, and its rollback.
    Upgrade,
    /// All other integration tests.
    Features,
    /// The CPU time per request, compared with a reference commit.
    Cpu,
    /// Twenty minutes of transactions and other load, with faults.
    Soak,
}

/// The prefixes of the integration test files of each part, after `test_`. The first match applies.
const FILE_PREFIXES: &[(Part, &[&str])] = &[
    (Part::Protocol, &["protocol_", "differential", "sasl_differential", "large_batches", "unauthenticated_peers"]),
    (Part::Clients, &["client_", "app_"]),
    (
        Part::Stores,
        &["fault_bucket_outage", "fault_remote_wal", "fault_tiered_storage", "object_stores", "store_ownership"],
    ),
    (Part::Faults, &["fault_"]),
    (Part::Tools, &["bench", "cli_", "console", "cost", "monitoring", "packages"]),
    (Part::Upgrade, &["upgrade"]),
];

impl Part {
    fn name(self) -> String {
        self.to_possible_value().expect("no part is hidden").get_name().to_owned()
    }

    /// Returns the part that runs an integration test file.
    fn of_file(file: &str) -> Self {
        let subject = file.trim_start_matches("test_");
        let found =
            FILE_PREFIXES.iter().find(|(_, prefixes)| prefixes.iter().any(|prefix| subject.starts_with(prefix)));
        found.map_or(Self::Features, |(part, _)| *part)
    }

    fn run(self, steps: &mut Steps) {
        match self {
            Self::Lint => {
                clippy(steps);
                rustdoc(steps);
                run_linter(steps, "cargo-deny", &["--workspace", "check", "licenses", "sources"]);
                run_linter(steps, "actionlint", &[]);
                run_linter(steps, "cfn-lint", &["tools/packages/aws/buckets.yaml"]);
            }
            Self::Rust => rust_tests::full_length(steps),
            Self::Simulator => rust_tests::directed_scenarios(steps),
            Self::Seeds => rust_tests::simulate(steps, 1 + commit_number(), SEEDS),
            Self::Mutations => mutations::run(steps),
            Self::Fuzz => fuzz::run(steps, fuzz::MINUTES),
            Self::Protocol
            | Self::Clients
            | Self::Faults
            | Self::Stores
            | Self::Tools
            | Self::Upgrade
            | Self::Features => {
                integration::full_length(steps, |file| Self::of_file(file) == self);
            }
            Self::Cpu => perf(steps, &["cpu"]),
            Self::Soak => integration::run_exclusive(steps, "--soak-minutes=20"),
        }
    }
}

/// Runs `parts`, or all parts if it is empty, and logs each result.
pub(crate) fn run(steps: &mut Steps, parts: &[Part]) {
    for part in if parts.is_empty() { Part::value_variants() } else { parts } {
        let commit = current_commit();
        let started = Instant::now();
        let counts = steps.group(&part.name(), |steps| part.run(steps));
        let time = humantime::format_rfc3339_seconds(SystemTime::now());
        let minutes = started.elapsed().as_secs_f64() / 60.0;
        let line = format!("{time}  {:<9}  {commit}  {:<10}  {counts}  {minutes:.1} min", part.name(), result(counts));
        if let Err(error) = append_to_log(&line) {
            steps.check("log the result", || vec![format!("{}: {error}", log_path().display())]);
        }
    }
}

/// Prints the latest line of each part.
pub(crate) fn print_status() -> ExitCode {
    let log = fs::read_to_string(log_path()).unwrap_or_default();
    println!("The current commit is {}.", current_commit());
    for name in Part::value_variants().iter().map(|part| part.name()) {
        match log.lines().rfind(|line| line.split_whitespace().nth(1) == Some(&name)) {
            Some(line) => println!("{line}"),
            None => println!("{:<20}  {name}", "never run"),
        }
    }
    ExitCode::SUCCESS
}

fn run_linter(steps: &mut Steps, program: &str, args: &[&str]) {
    if Step::new(program).arg("--version").succeeds() {
        steps.run(program, Step::new(program).args(args));
    } else {
        steps.skip(program, &format!("install {program}"));
    }
}

fn result(counts: Counts) -> &'static str {
    match counts {
        Counts { failed: 1.., .. } => "FAILED",
        Counts { skipped: 1.., .. } => "incomplete",
        _ => "ok",
    }
}

/// Returns the abbreviated hash, followed by `-dirty` if there are uncommitted changes.
fn current_commit() -> String {
    let described = Step::new("git").args(["describe", "--always", "--dirty", "--exclude=*"]).output();
    described.map_or_else(|_| "unknown".to_owned(), |commit| commit.trim().to_owned())
}

/// Derives a number from the current commit, so that each commit tests other seeds and a rerun tests the same ones.
/// Returns 0 outside a Git checkout.
fn commit_number() -> u64 {
    let hash = Step::new("git").args(["rev-parse", "HEAD"]).output().unwrap_or_default();
    hash.get(..8).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)
}

fn append_to_log(line: &str) -> io::Result<()> {
    let path = log_path();
    fs::create_dir_all(path.parent().expect("the log is below the target directory"))?;
    writeln!(OpenOptions::new().create(true).append(true).open(path)?, "{line}")
}

fn log_path() -> PathBuf {
    target_dir().join("xtask/full.log")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::root;

    #[test]
    fn every_prefix_selects_a_file_for_its_part() {
        let files = integration::test_files();
        for (part, prefixes) in FILE_PREFIXES {
            for prefix in *prefixes {
                let selects =
                    |file: &String| file.starts_with(&format!("test_{prefix}")) && Part::of_file(file) == *part;
                assert!(files.iter().any(selects), "{prefix} selects no file for {part:?}");
            }
        }
    }

    #[test]
    fn the_nightly_workflow_runs_every_part() {
        let workflow = fs::read_to_string(root().join(".github/workflows/nightly.yml")).unwrap();
        let parts: Vec<String> = Part::value_variants().iter().map(|part| part.name()).collect();
        assert!(workflow.contains(&format!("[{}]", parts.join(", "))));
    }
}
