//! Runs the pytest suite in `tools/system-tests`: real Kafka clients against real processes.
//!
//! The Python environment, Kafka's jars and the npm packages are installed below the target directory. A test whose
//! system package is missing is skipped and names that package. In CI, a skipped test fails instead.

use std::path::{Path, PathBuf};
use std::{env, fs};

use crate::rust_tests::cargo_test;
use crate::steps::{Step, Steps, cargo, root, target_dir};

pub(crate) const SUITE: &str = "tools/system-tests";
const REQUIREMENTS: &str = "tools/system-tests/requirements.txt";
/// The copy of the manifest from which a directory was installed.
const STAMP: &str = "installed-from";
const POM: &str = "tools/system-tests/java/pom.xml";
const CONNECT_POM: &str = "tools/system-tests/java/connect-pom.xml";

/// The number of pytest workers. The tests mostly wait, so it can exceed the number of CPUs.
const WORKERS: &str = "3";

/// The exit code of pytest if its arguments select no test.
const NO_TESTS_COLLECTED: i32 = 5;

/// The files that the gate runs: one smoke test for each client and feature. The long tier runs all files.
const SMOKE_FILES: &[&str] = &[
    "test_acls.py",
    "test_cli_cluster.py",
    "test_client_confluent.py",
    "test_client_kcat.py",
    "test_compaction.py",
    "test_console.py",
    "test_consumer_groups.py",
    "test_controller_quorum.py",
    "test_differential.py",
    "test_epoll_fallback.py",
    "test_fault_broker_crash.py",
    "test_protocol_api_versions.py",
    "test_protocol_fetch.py",
    "test_protocol_produce.py",
    "test_read_committed.py",
    "test_read_replica.py",
    "test_recorded_clusters.py",
    "test_sasl.py",
    "test_server_startup.py",
    "test_share_groups.py",
    "test_single_node.py",
    "test_tiered_storage.py",
    "test_tls.py",
];

/// The build of `sakia` that the tests run.
#[derive(Clone, Copy)]
pub(crate) enum Binary {
    /// The binary that is built with the Rust tests. It has debug assertions and little optimization.
    Test,
    /// The binary that users run, for tests with strict bounds on time.
    Release,
}

impl Binary {
    /// Returns whether the build succeeded.
    pub(crate) fn build(self, steps: &mut Steps) -> bool {
        let build = match self {
            // Cargo builds the binary of a package for that package's integration tests.
            Self::Test => cargo_test().args(["--test", "cli", "--no-run"]),
            Self::Release => cargo(["build", "--release", "--bin", "sakia"]),
        };
        steps.run("build sakia", build)
    }

    pub(crate) fn dir(self) -> PathBuf {
        target_dir().join(match self {
            Self::Test => "debug",
            Self::Release => "release",
        })
    }
}

/// Whether tests share the machine or need it to themselves.
#[derive(Clone, Copy)]
pub(crate) enum Scheduling {
    Parallel,
    Serial,
}

/// Runs smoke tests of the gate. The clients must be installed and the Rust tests must be built.
pub(crate) fn smoke_tests(steps: &mut Steps, scheduling: Scheduling) {
    run_files(steps, SMOKE_FILES, scheduling, || pytest(Binary::Test));
}

/// Runs the files for whose names `is_selected` returns true, at full length.
pub(crate) fn full_length(steps: &mut Steps, is_selected: impl Fn(&str) -> bool) {
    if prepare(steps, Binary::Release) {
        install_npm_packages(steps);
        let files: Vec<String> = test_files().into_iter().filter(|file| is_selected(file)).collect();
        for scheduling in [Scheduling::Parallel, Scheduling::Serial] {
            run_files(steps, &files, scheduling, || pytest(Binary::Release).arg("--full"));
        }
    }
}

/// Runs pytest on the whole suite with the given arguments. `--full` selects the release binary.
pub(crate) fn run_with(steps: &mut Steps, args: &[String]) {
    let is_full = args.iter().any(|arg| arg == "--full");
    let binary = if is_full { Binary::Release } else { Binary::Test };
    if prepare(steps, binary) {
        if is_full {
            install_npm_packages(steps);
        }
        steps.tests("integration tests", pytest(binary).arg(SUITE).args(args));
    }
}

/// Runs the one long test that `option` selects, such as the soak test.
pub(crate) fn run_exclusive(steps: &mut Steps, option: &str) {
    if prepare(steps, Binary::Release) {
        steps.tests("integration tests", pytest(Binary::Release).args([SUITE, option]));
    }
}

/// Returns the names of all test files in alphabetical order.
pub(crate) fn test_files() -> Vec<String> {
    let entries = fs::read_dir(root().join(SUITE)).expect("the directory is part of the repository");
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut files: Vec<String> = names.filter(|name| name.starts_with("test_")).collect();
    files.sort_unstable();
    files
}

/// Runs the parallel or the serial tests in `files`, if there are any.
fn run_files(steps: &mut Steps, files: &[impl AsRef<Path>], scheduling: Scheduling, pytest: impl Fn() -> Step) {
    let (name, markers, workers) = match scheduling {
        Scheduling::Parallel => ("parallel", "not serial", WORKERS),
        Scheduling::Serial => ("serial", "serial", "0"),
    };
    let selection = || pytest().args(files.iter().map(|file| Path::new(SUITE).join(file))).args(["-m", markers]);
    if selection().args(["--collect-only", "-q"]).exit_code() != Some(NO_TESTS_COLLECTED) {
        steps.tests(&format!("integration tests, {name}"), selection().args(["-n", workers]));
    }
}

/// Installs the clients and builds the binary. Returns whether the suite can run.
fn prepare(steps: &mut Steps, binary: Binary) -> bool {
    let prepared = install_clients_during(steps, |steps| binary.build(steps));
    prepared.is_built && prepared.has_clients
}

#[derive(Default)]
pub(crate) struct Prepared {
    pub(crate) is_built: bool,
    pub(crate) has_clients: bool,
}

/// Installs the clients while `build` runs, which returns whether it succeeded.
pub(crate) fn install_clients_during(steps: &mut Steps, build: impl FnOnce(&mut Steps) -> bool) -> Prepared {
    let mut prepared = Prepared::default();
    steps.concurrently(|steps| prepared.is_built = build(steps), |steps| prepared.has_clients = install_clients(steps));
    // Dirty pages from the build would otherwise delay the brokers' syncs by seconds.
    Step::new("sync").succeeds();
    prepared
}

/// Returns false without the Python packages. Without Kafka's jars, only the tests that need them are skipped.
fn install_clients(steps: &mut Steps) -> bool {
    if !install_python_packages(steps) {
        return false;
    }
    if Step::new("mvn").arg("--version").succeeds() {
        install_jars(steps, "install Kafka's tools", &kafka_libs(), POM);
        install_jars(steps, "install Kafka Connect", &kafka_libs().join("connect"), CONNECT_POM);
    } else {
        steps.skip("install Kafka's tools", "install the system packages maven and default-jdk-headless");
    }
    true
}

fn install_jars(steps: &mut Steps, name: &str, dir: &Path, pom: &str) {
    if !is_installed_from(dir, pom) {
        // Maven would leave the jars of another version on the class path. The directory may not exist yet.
        let _ = fs::remove_dir_all(dir);
    }
    let output = format!("-DoutputDirectory={}", dir.display());
    let maven = Step::new("mvn").args(["-q", "-B", "-f", pom, "dependency:copy-dependencies", &output]);
    install_once(steps, name, dir, pom, maven);
}

pub(crate) fn install_python_packages(steps: &mut Steps) -> bool {
    if !Step::new(python()).args(["-m", "pip", "--version"]).succeeds()
        && !Step::new("python3").args(["-m", "venv", "--clear"]).arg(virtualenv()).succeeds()
    {
        steps.skip("Python tests and linters", "install the system packages python3 and python3-venv");
        return false;
    }
    let pip =
        Step::new(python()).args(["-m", "pip", "install", "-q", "--disable-pip-version-check", "-r", REQUIREMENTS]);
    install_once(steps, "install Python packages", &virtualenv(), REQUIREMENTS, pip)
}

/// Installs the accessibility checker axe-core, the Azure Blob Storage emulator Azurite, and the client kafkajs.
fn install_npm_packages(steps: &mut Steps) {
    let prefix = target_dir().join("node");
    if ["axe-core", "azurite", "kafkajs"].iter().all(|package| prefix.join("node_modules").join(package).exists()) {
        return;
    }
    if Step::new("npm").arg("--version").succeeds() {
        let npm = Step::new("npm").args(["install", "--no-audit", "--no-fund", "--loglevel=error"]);
        steps.run("install npm packages", npm.args(["axe-core", "azurite", "kafkajs@2.2.4", "--prefix"]).arg(prefix));
    } else {
        steps.skip("install npm packages", "install the system packages nodejs and npm");
    }
}

fn is_installed_from(dir: &Path, manifest: &str) -> bool {
    let expected = fs::read(root().join(manifest)).unwrap_or_default();
    fs::read(dir.join(STAMP)).is_ok_and(|installed| installed == expected)
}

/// Runs `install` unless `dir` was already installed from the current contents of `manifest`.
fn install_once(steps: &mut Steps, name: &str, dir: &Path, manifest: &str, install: Step) -> bool {
    if is_installed_from(dir, manifest) {
        return true;
    }
    let is_installed = steps.run(name, install);
    if is_installed {
        // Without the stamp, the next run only repeats the installation.
        let _ = fs::copy(root().join(manifest), dir.join(STAMP));
    }
    is_installed
}

fn pytest(binary: Binary) -> Step {
    let path = format!("{}:{}", node_bin_dir().display(), env::var("PATH").unwrap_or_default());
    Step::new(python())
        .args(["-m", "pytest"])
        .env("PATH", path)
        .env("SAKIA_BIN_DIR", binary.dir().display())
        .env("SAKIA_KAFKA_LIBS", kafka_libs().display())
        .env("SAKIA_TEST_DIR", target_dir().join("integration").display())
        .env("PYTHONDONTWRITEBYTECODE", 1)
        .env("PYTHONUNBUFFERED", 1)
}

pub(crate) fn virtualenv() -> PathBuf {
    target_dir().join("python")
}

fn python() -> PathBuf {
    virtualenv().join("bin/python")
}

fn kafka_libs() -> PathBuf {
    target_dir().join("kafka-libs")
}

fn node_bin_dir() -> PathBuf {
    target_dir().join("node/node_modules/.bin")
}
