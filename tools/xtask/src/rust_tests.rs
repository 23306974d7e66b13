//! Builds and runs the Rust tests: unit tests, integration tests of single crates, and the simulator.
//!
//! Tests are built in the release profile, so they share all third-party dependencies with the binaries. Only the
//! workspace's own crates are built differently: with debug assertions and little optimization.

use crate::Tier;
use crate::steps::{Step, Steps, cargo};
use crate::tidy::CRATES;

/// The number of random simulator scenarios in the gate and in the long tier.
const GATE_SEEDS: u64 = 24;
const FULL_SEEDS: u64 = 1000;

/// The gate draws its random scenarios from the seeds up to this one.
const GATE_SEED_MAX: u64 = 10_000;

/// The number of malformed frames that the long tier feeds to the protocol decoders, to TLS and to SASL.
const FULL_FUZZ_FRAMES: u64 = 1_000_000;

/// The name of the simulator test that runs one random scenario per seed.
const RANDOM_SCENARIOS: &str = "seeds::random_scenarios";

/// Returns `cargo test` for the whole workspace.
pub(crate) fn cargo_test() -> Step {
    let mut step = cargo(["test", "--release", "--workspace", "--no-fail-fast"]);
    for (name, _) in CRATES {
        // The simulator spends its time in the libraries. The tools only need to build quickly.
        let is_tool = ["sakia", "xtask"].contains(name)
            || ["bench", "bucket", "client", "codegen", "oracle", "perf"].iter().any(|tool| name.contains(tool));
        let opt_level = format!("opt-level={}", u8::from(!is_tool));
        for option in [&opt_level, "debug-assertions=true", "overflow-checks=true", "debug=false"] {
            step = step.arg("--config").arg(format!("profile.release.package.{name}.{option}"));
        }
    }
    // Each simulated cluster allocates and frees all of its memory. Keeping that memory in the process avoids page
    // faults and saves about a tenth of the run time.
    step.env("MALLOC_TRIM_THRESHOLD_", 2_000_000_000)
        .env("MALLOC_TOP_PAD_", 64 << 20)
        .env("MALLOC_MMAP_THRESHOLD_", 1_000_000_000)
}

pub(crate) fn unit_tests(steps: &mut Steps) {
    steps.tests("unit tests", cargo_test().args(["--lib", "--bins"]));
}

pub(crate) fn all_tests(steps: &mut Steps, tier: Tier) {
    if !steps.run("build tests", cargo_test().arg("--no-run")) {
        return;
    }
    unit_tests(steps);
    let tests = cargo_test().args(["--test", "*"]).env("SAKIA_SIM_ALL", 1);
    let tests = match tier {
        Tier::Gate => {
            let sample = commit_number();
            let start = 1 + sample % (GATE_SEED_MAX - GATE_SEEDS);
            println!("random scenarios use seeds {start}..{}; SAKIA_SIM_SAMPLE={sample}", start + GATE_SEEDS);
            tests.env("SAKIA_SIM_SAMPLE", sample).env("SAKIA_SIM_START", start).env("SAKIA_SIM_SEEDS", GATE_SEEDS)
        }
        Tier::Full => tests.env("SAKIA_SIM_SEEDS", FULL_SEEDS).env("SAKIA_FUZZ_FRAMES", FULL_FUZZ_FRAMES),
    };
    steps.tests("simulator and crate tests", tests);
    if matches!(tier, Tier::Full) {
        let mutated = cargo_test().args(["--lib", "mutated_"]).env("SAKIA_FUZZ_FRAMES", FULL_FUZZ_FRAMES);
        steps.tests("mutated TLS and SASL frames", mutated);
    }
}

/// Runs `count` random scenarios, beginning with seed `start`.
pub(crate) fn simulate(steps: &mut Steps, start: u64, count: u64) {
    let step = random_scenarios().env("SAKIA_SIM_START", start).env("SAKIA_SIM_SEEDS", count).env("SAKIA_SIM_ALL", 1);
    steps.tests("simulator", step);
}

/// Runs one random scenario and prints its log.
pub(crate) fn replay_seed(steps: &mut Steps, seed: u64, trace: bool) {
    let step = random_scenarios().env("SAKIA_SIM_SEED", seed);
    steps.tests("simulator", if trace { step.env("SAKIA_SIM_TRACE", "debug") } else { step });
}

fn random_scenarios() -> Step {
    cargo_test().args(["--test", "sim", "--", RANDOM_SCENARIOS, "--nocapture"])
}

/// Derives a number from the current commit, so that each commit tests other seeds and a rerun tests the same ones.
/// Returns 0 outside a Git checkout.
fn commit_number() -> u64 {
    let hash = Step::new("git").args(["rev-parse", "HEAD"]).output().unwrap_or_default();
    hash.get(..8).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)
}
