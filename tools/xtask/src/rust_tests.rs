//! Builds and runs the Rust tests: unit tests, integration tests of single crates, and the simulator.
//!
//! The commands select the whole workspace, so that cargo resolves the same features and all of them share one build.
//! A package may be excluded only if that changes no features. Only long runs of the simulator have a second build,
//! which is optimized. Only the long tier runs the tests that are marked `#[ignore = "slow"]`.

use std::time::Duration;

use crate::steps::{Step, Steps, cargo, root};

/// The gate runs the random scenarios from seed 1 to this one. Any eight consecutive seeds include every kind of
/// scenario. The seeds are fixed, so that the gate's result depends only on the source.
const GATE_SEEDS: u64 = 8;

/// The number of malformed frames that the long tier feeds to the protocol decoders, to TLS and to SASL.
const FULL_FUZZ_FRAMES: u64 = 1_000_000;

/// The name of the simulator test that runs one random scenario per seed.
const RANDOM_SCENARIOS: &str = "seeds::random_scenarios";

/// Only the long tier builds and runs the tests of this package, which need a second implementation of the protocol.
const SLOW_PACKAGE: &str = "sakia-protocol-oracle";

/// The time after which a single test counts as hung, in the gate and in the long tier.
const GATE_TEST_TIMEOUT: Duration = Duration::from_mins(5);
pub(crate) const LONG_TEST_TIMEOUT: Duration = Duration::from_mins(20);

/// The time that each random scenario adds to the timeout of the test that runs them.
const SEED_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns `cargo test` for the whole workspace.
pub(crate) fn cargo_test() -> Step {
    // Cargo rebuilds nothing when the wrapper changes, and prefers a developer's own `RUSTC_WRAPPER`.
    keep_freed_memory(cargo(["test", "--workspace", "--no-fail-fast"]))
        .env("CARGO_BUILD_RUSTC_WRAPPER", root().join("tools/xtask/rustc-wrapper.sh").display())
}

fn cargo_unit_tests() -> Step {
    cargo_test().args(["--lib", "--bins"])
}

/// Returns `cargo test` for all other tests except the simulator's.
fn cargo_crate_tests() -> Step {
    cargo_test().args(["--exclude", "sakia-simulator", "--test", "*", "--examples"])
}

/// Returns `cargo test` for the simulator in the release profile, with debug assertions and overflow checks.
pub(crate) fn optimized_simulator() -> Step {
    // With `sakia` selected, the dependencies have the features of the release binary and are built once for both.
    let test = cargo(["test", "--release", "--package", "sakia", "--package", "sakia-simulator", "--test", "sim"]);
    keep_freed_memory(test)
        .env("CARGO_PROFILE_RELEASE_DEBUG_ASSERTIONS", true)
        .env("CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS", true)
}

fn keep_freed_memory(step: Step) -> Step {
    // Each simulated cluster allocates and frees all of its memory. Keeping that memory in the process avoids page
    // faults and saves about a tenth of the run time.
    step.env("MALLOC_TRIM_THRESHOLD_", 2_000_000_000)
        .env("MALLOC_TOP_PAD_", 64 << 20)
        .env("MALLOC_MMAP_THRESHOLD_", 1_000_000_000)
}

/// Builds the tests of the gate, and with them the `sakia` binary. Returns whether that succeeded.
pub(crate) fn build(steps: &mut Steps) -> bool {
    steps.run("build tests", cargo_test().args(["--exclude", SLOW_PACKAGE, "--tests", "--no-run"]))
}

pub(crate) fn unit_tests(steps: &mut Steps) {
    steps.tests("unit tests", sampled(cargo_unit_tests()));
}

pub(crate) fn crate_tests(steps: &mut Steps) {
    steps.tests("tests of single crates", sampled(cargo_crate_tests()));
}

/// Runs the simulator tests of the gate at the lowest priority. They run in virtual time, so they can use the CPU time
/// that other tests leave idle.
pub(crate) fn simulator_tests(steps: &mut Steps) {
    let tests = cargo_test().args(["--test", "sim", "--config", "target.'cfg(unix)'.runner = 'nice -n 19'"]);
    steps.tests("simulator tests", with_seeds(sampled(tests), 1, GATE_SEEDS));
}

/// Limits each test to the first of its seeds and cases.
fn sampled(tests: Step) -> Step {
    tests.args(["--exclude", SLOW_PACKAGE]).env("SAKIA_SIM_SAMPLE", 0).test_timeout(GATE_TEST_TIMEOUT)
}

/// Runs every test except those of the simulator, with all of its seeds and cases.
pub(crate) fn full_length(steps: &mut Steps) {
    for (name, tests) in [("unit tests", cargo_unit_tests()), ("tests of single crates", cargo_crate_tests())] {
        let tests = tests.args(["--", "--include-ignored"]);
        let tests = tests.env("SAKIA_SIM_ALL", 1).env("SAKIA_FUZZ_FRAMES", FULL_FUZZ_FRAMES);
        steps.tests(name, tests.test_timeout(LONG_TEST_TIMEOUT));
    }
    steps.tests("examples in the documentation", cargo_test().arg("--doc"));
}

/// Runs every simulator test except the random scenarios, with all of its seeds and cases.
pub(crate) fn directed_scenarios(steps: &mut Steps) {
    let tests = optimized_simulator().args(["--", "--include-ignored", "--skip", RANDOM_SCENARIOS]);
    steps.tests("simulator tests", tests.env("SAKIA_SIM_ALL", 1).test_timeout(LONG_TEST_TIMEOUT));
}

/// Runs `count` random scenarios, beginning with seed `start`.
pub(crate) fn simulate(steps: &mut Steps, start: u64, count: u64) {
    println!("random scenarios use seeds {start}..{}", start + count);
    let timeout = GATE_TEST_TIMEOUT + SEED_TIMEOUT * u32::try_from(count).unwrap_or(u32::MAX);
    steps.tests("random scenarios", with_seeds(random_scenarios(), start, count).test_timeout(timeout));
}

/// Runs one random scenario and prints its log.
pub(crate) fn replay_seed(steps: &mut Steps, seed: u64, trace: bool) {
    let step = random_scenarios().env("SAKIA_SIM_SEED", seed);
    steps.tests("random scenario", if trace { step.env("SAKIA_SIM_TRACE", "debug") } else { step });
}

fn random_scenarios() -> Step {
    optimized_simulator().args(["--", RANDOM_SCENARIOS, "--nocapture"])
}

/// Selects the seeds of the random scenarios, and runs all of them even if one fails.
fn with_seeds(step: Step, start: u64, count: u64) -> Step {
    step.env("SAKIA_SIM_START", start).env("SAKIA_SIM_SEEDS", count).env("SAKIA_SIM_ALL", 1)
}
