//! Development and CI tasks, run as `cargo xtask <task>`. See `cargo xtask --help`.
//!
//! `steps` runs commands and reports their time and results. `rust_tests`, `integration`, `mutations` and `fuzz` are
//! the kinds of tests, `long_tier` divides them into parts, `tidy` checks the structure of the repository, and
//! `scripts` lints its Python and shell files.

mod fuzz;
mod integration;
mod long_tier;
mod mutations;
mod rust_tests;
mod scripts;
mod steps;
mod tidy;
mod timeouts;

use std::ffi::OsStr;
use std::fs;
use std::path::{self, PathBuf};
use std::process::ExitCode;

use clap::Parser;

use crate::integration::{Binary, Prepared, Scheduling};
use crate::long_tier::Part;
use crate::steps::{Step, Steps, cargo, root, target_dir};

/// Development and CI tasks for Sakia.
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Run tidy, rustfmt, clippy and the unit tests. Use this before a commit.
    Check,
    /// Build the tests of the gate and install their Python and Java clients, but do not run them.
    Build,
    /// Run the test gate: tidy, rustfmt, the script linters, the Rust tests, the simulator, and real clients.
    Test {
        /// Instead, run these parts of the long tier, or all of them.
        #[arg(long, num_args = 0.., value_name = "PART")]
        full: Option<Vec<Part>>,
    },
    /// Show the latest result of each part of the long tier.
    Status,
    /// Check crate and module dependencies, struct sizes and other rules that the compiler does not enforce.
    Tidy,
    /// Run ruff, mypy and shellcheck on the Python and shell files.
    Scripts,
    /// Regenerate docs/CONFIGURATION.md and docs/METRICS.md.
    Docs,
    /// Build the files of a release for this machine's architecture in target/artifacts, which is emptied first.
    Dist {
        /// Package this binary instead of compiling one. The packages then run only where this binary does.
        #[arg(long, value_name = "FILE", value_parser = |file: &str| path::absolute(file))]
        binary: Option<PathBuf>,
    },
    /// Run randomized fault scenarios in the simulator.
    Sim {
        /// The number of seeds to run.
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        start: u64,
        /// Run only this seed, and print its log.
        #[arg(long, conflicts_with_all = ["seeds", "start"])]
        seed: Option<u64>,
        /// Include debug messages in the log.
        #[arg(long, requires = "seed")]
        trace: bool,
    },
    /// Inject known bugs into a scratch copy of the code, and check that the simulator detects each one.
    Mutations,
    /// Run the coverage-guided fuzz targets. This needs a C++ compiler.
    Fuzz {
        /// The duration for each target.
        #[arg(long, default_value_t = fuzz::MINUTES)]
        minutes: u64,
    },
    /// Run the integration tests. All arguments are passed to pytest, for example `-k kcat`.
    Integration {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Repeatedly kill leaders with SIGKILL while an idempotent producer runs.
    Kill {
        /// The number of kills.
        #[arg(long, default_value_t = 10)]
        rounds: u64,
    },
    /// Run a bulk load and transactions, with a fault every 30 seconds. This needs root.
    Soak {
        /// The duration of the run.
        #[arg(long, default_value_t = 60)]
        minutes: u64,
        /// Instead, replay object store and leader failures from the field at their original length (over an hour).
        #[arg(long, conflicts_with = "minutes")]
        cases: bool,
    },
    /// Run a whole-system benchmark. All arguments are passed to sakia-perf; see `cargo xtask perf --help`.
    #[command(disable_help_flag = true)]
    Perf {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
}

fn main() -> ExitCode {
    let steps = &mut Steps::default();
    match Task::parse() {
        Task::Status => return long_tier::print_status(),
        Task::Check => {
            check_sources(steps);
            clippy(steps);
            rust_tests::unit_tests(steps);
        }
        Task::Build => {
            integration::install_clients_during(steps, rust_tests::build);
        }
        Task::Test { full: None } => gate(steps),
        Task::Test { full: Some(parts) } => long_tier::run(steps, &parts),
        Task::Tidy => steps.check("tidy", tidy::violations),
        Task::Scripts => {
            if integration::install_python_packages(steps) {
                scripts::lint(steps);
            }
        }
        Task::Docs => {
            if Binary::Test.build(steps) {
                for (page, subcommand) in [("docs/CONFIGURATION.md", "settings"), ("docs/METRICS.md", "metrics")] {
                    steps.write(page, Step::new(Binary::Test.dir().join("sakia")).arg(subcommand), &root().join(page));
                }
            }
        }
        Task::Dist { binary } => {
            let output = target_dir().join("artifacts");
            // The directory may not exist yet. If it cannot be removed, the script says so.
            let _ = fs::remove_dir_all(&output);
            steps.run("dist", Step::new(root().join("tools/packages/dist/build.sh")).arg(output).args(binary));
        }
        Task::Sim { seed: Some(seed), trace, .. } => rust_tests::replay_seed(steps, seed, trace),
        Task::Sim { seeds, start, .. } => rust_tests::simulate(steps, start, seeds),
        Task::Mutations => mutations::run(steps),
        Task::Fuzz { minutes } => fuzz::run(steps, minutes),
        Task::Integration { args } => integration::run_with(steps, &args),
        Task::Kill { rounds } => integration::run_exclusive(steps, &format!("--kill-rounds={rounds}")),
        Task::Soak { cases: true, .. } => integration::run_exclusive(steps, "--soak-cases"),
        Task::Soak { minutes, .. } => integration::run_exclusive(steps, &format!("--soak-minutes={minutes}")),
        Task::Perf { args } => perf(steps, &args),
    }
    steps.finish()
}

fn gate(steps: &mut Steps) {
    check_sources(steps);
    let Prepared { is_built, has_clients } = integration::install_clients_during(steps, rust_tests::build);
    if has_clients {
        scripts::lint(steps);
    }
    if !is_built {
        return;
    }
    let real_time_tests = |steps: &mut Steps| {
        rust_tests::unit_tests(steps);
        rust_tests::crate_tests(steps);
        if has_clients {
            integration::smoke_tests(steps, Scheduling::Parallel);
        }
    };
    steps.concurrently(real_time_tests, rust_tests::simulator_tests);
    if has_clients {
        integration::smoke_tests(steps, Scheduling::Serial);
    }
}

fn check_sources(steps: &mut Steps) {
    steps.check("tidy", tidy::violations);
    steps.check("mutation patches", mutations::check_patches_apply);
    steps.run("rustfmt", cargo(["fmt", "--all", "--check"]));
}

fn perf(steps: &mut Steps, args: &[impl AsRef<OsStr>]) {
    if steps.run("build", cargo(["build", "--release", "--workspace"])) {
        steps.run("perf", Step::new(target_dir().join("release/sakia-perf")).args(args));
    }
}

/// Clippy shares almost nothing with the test build, so the gate leaves it to `check` and the long tier.
fn clippy(steps: &mut Steps) {
    steps.run("clippy", cargo(["clippy", "--workspace", "--all-targets", "--quiet", "--", "-Dwarnings"]));
}

/// Builds the documentation, including that of private items, so that a broken link in any comment is found.
fn rustdoc(steps: &mut Steps) {
    let doc = cargo(["doc", "--workspace", "--no-deps", "--document-private-items", "--keep-going", "--quiet"]);
    steps.run("rustdoc", doc.env("RUSTDOCFLAGS", "-Dwarnings"));
}
