//! `cargo xtask …`: what a developer and CI run over the repository.
//!
//! ```text
//! check                            format, tidy, lints, unit tests: before a commit (< 2 min warm)
//! test                             everything: tidy, format, lints, all tests, client tests
//! tidy                             crate edges, named crates, unsafe, headers
//! docs                             writes docs/CONFIGURATION.md and docs/METRICS.md from the code
//! sim --seeds N [--start S]        simulated clusters, one per seed
//! sim --seed X [--trace]           one of them again
//! planted                          known mistakes, one at a time: the simulator finds each
//! kill [--rounds N]                kill -9 of leaders under an idempotent producer, on real processes
//! soak [--hours H|--minutes M]     30 MB/s for an hour with a fault every half minute
//! soak --cases                     failures that other people met with object stores, at full length: over an hour
//! wire [CLIENT]                    the client tests alone: kcat, confluent, kafka-python, java, seaweedfs, azurite, read-replica, hostile
//! perf PROGRAM [...]               the whole broker beside Apache Kafka (baseline), its latency (e2e), its bill (cost), a follower that was
//!                                  away (behind), the slow store (tier, attribution), all results on one page (table); words go on to
//!                                  sakia-perf (`perf --help`)
//! ```
//! Reading order: this file, `steps` (how anything is run and counted), `tidy`, `clients`.
//!
//! Programs and the tests that use them are built with one set of features, so nothing is built twice. They have the switches for known
//! mistakes in them, all off (`sakia_protocol::planted`). Unit tests are built apart, without optimization: that takes a sixth of the time.

mod arguments;
mod clients;
mod steps;
mod tidy;

use std::process::ExitCode;

use crate::arguments::Arguments;
use crate::steps::{Step, Steps, cargo, is_ci, root, target};

const USAGE: &str = "cargo xtask check | test | tidy | docs | sim --seeds N [--start S] | sim --seed X [--trace] | planted | kill [--rounds N] | soak [--hours H|--minutes M|--cases] | wire [CLIENT] | perf baseline|e2e|cost|behind|tier|attribution|table [...]";

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    let command = words.next().unwrap_or_default();
    let mut arguments = Arguments::new(words);
    let mut steps = Steps::new();
    let result = run(&command, &mut arguments, &mut steps).and_then(|()| arguments.finish());
    if let Err(why) = result {
        eprintln!("{why}\n{USAGE}");
        return ExitCode::from(2);
    }
    steps.finish()
}

fn run(command: &str, arguments: &mut Arguments, steps: &mut Steps) -> Result<(), String> {
    match command {
        "check" => check(steps),
        "test" => test(steps),
        "tidy" => steps.claims("tidy", tidy::run),
        "docs" => docs(steps),
        "sim" => sim(arguments, steps)?,
        "planted" => planted(steps),
        "kill" => {
            let rounds = arguments.number("--rounds")?.unwrap_or(10);
            build(steps);
            clients::kill(steps, rounds);
        }
        "soak" => {
            let hours = arguments.number("--hours")?;
            let minutes = arguments.number("--minutes")?;
            let cases = arguments.flag("--cases");
            build(steps);
            if cases {
                clients::cases(steps);
            } else {
                clients::soak(steps, minutes.unwrap_or_else(|| hours.unwrap_or(1).saturating_mul(60)));
            }
        }
        "wire" => {
            build(steps);
            clients::run(steps, arguments.word().as_deref());
        }
        "perf" => {
            // As users have it, without switches for mistakes.
            steps.run("build", cargo(&["build", "--release", "--workspace"]));
            let program = Step::new(target().join("release/sakia-perf"));
            steps.run("perf", arguments.rest().iter().fold(program, Step::argument));
        }
        _ => return Err(format!("no such task: {command:?}")),
    }
    Ok(())
}

fn check(steps: &mut Steps) {
    style(steps);
    let words = ["--config", "tools/xtask/unit-tests.toml", "test", "--release", "--workspace", "--lib", "--bins"];
    steps.tests("unit tests", cargo(&words).argument("--no-fail-fast"));
}

fn test(steps: &mut Steps) {
    check(steps);
    steps.tests("tests", random_tests(release_tests("*", &["--no-fail-fast", "--", "--skip", "planted::"])));
    planted(steps);
    build(steps);
    clients::run(steps, None);
    clients::faults(steps);
}

fn style(steps: &mut Steps) {
    steps.claims("tidy", tidy::run);
    steps.run("format", cargo(&["fmt", "--all", "--check"]));
    let lints = ["clippy", "--release", "--workspace", "--all-targets", "--quiet", "--", "-D", "warnings"];
    steps.run("lints", cargo(&lints));
}

/// Tests in files of their own, those of this name; programs are built with them.
fn release_tests(name: &str, more: &[&str]) -> Step {
    let words = ["test", "--release", "--workspace", "--features", "sakia-engine/planted", "--test", name];
    // Each simulated cluster takes and gives back all its memory. What the process keeps is not cleared again: a tenth of the time.
    let step = cargo(&words).variable("MALLOC_TRIM_THRESHOLD_", 2_000_000_000).variable("MALLOC_TOP_PAD_", 64 << 20);
    let step = step.variable("MALLOC_MMAP_THRESHOLD_", 1_000_000_000);
    more.iter().fold(step, Step::argument)
}

/// Everything that client tests run.
fn build(steps: &mut Steps) {
    steps.tests("build", release_tests("*", &["--no-run"]));
    let words = ["build", "--release", "--workspace", "--features", "sakia-engine/planted", "--examples"];
    steps.run("examples", cargo(&words));
    // Gigabytes that a build has written would hold up the syncs of brokers for seconds.
    steps.run("disk at rest", Step::new("sync"));
}

/// Known mistakes, one at a time: the simulator finds each.
fn planted(steps: &mut Steps) {
    steps.tests("planted bugs", release_tests("sim", &["planted::", "--", "--nocapture"]));
}

/// CI draws as much as the documents promise; elsewhere a run of all tests stays short.
fn random_tests(step: Step) -> Step {
    let (seeds, frames) = if is_ci() { (1000, 1_000_000) } else { (100, 100_000) };
    step.variable("SAKIA_SIM_SEEDS", seeds).variable("SAKIA_SIM_ALL", 1).variable("SAKIA_FUZZ_FRAMES", frames)
}

fn docs(steps: &mut Steps) {
    for (page, word) in [("docs/CONFIGURATION.md", "settings"), ("docs/METRICS.md", "metrics")] {
        let command = cargo(&["run", "--release", "--quiet", "--package", "sakia", "--", word]);
        steps.write(page, command, &root().join(page));
    }
}

/// The simulator is a test of the engine; the seeds come through the environment.
fn sim(arguments: &mut Arguments, steps: &mut Steps) -> Result<(), String> {
    let mut command = release_tests("sim", &["--", "--skip", "planted::", "--nocapture"]);
    if let Some(seed) = arguments.number("--seed")? {
        command = command.variable("SAKIA_SIM_SEED", seed);
        if arguments.flag("--trace") {
            command = command.variable("SAKIA_SIM_TRACE", "debug");
        }
    } else {
        let seeds = arguments.number("--seeds")?.ok_or("sim needs --seeds N or --seed X")?;
        command = command.variable("SAKIA_SIM_SEEDS", seeds).variable("SAKIA_SIM_ALL", 1);
        command = command.variable("SAKIA_SIM_START", arguments.number("--start")?.unwrap_or(1));
    }
    steps.tests("simulation", command);
    Ok(())
}
