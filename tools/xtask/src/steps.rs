//! Runs commands as named steps, times them, and counts passed and failed tests.
//!
//! A failed step does not stop the run, so one run shows everything that is wrong. The summary at the end repeats the
//! time of each step and the lines that describe failures.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use crate::timeouts::TestTimeouts;

/// The limits on the failure lines of one step that the summary repeats.
const FAILURE_LINES_MAX: usize = 20;
const FAILURE_LINE_CHARS_MAX: usize = 400;

/// Returns the root of the repository.
pub(crate) fn root() -> PathBuf {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.ancestors().nth(2).expect("xtask is two directories below the root").to_owned()
}

/// Returns the files of the working tree that Git does not ignore, relative to [`root`].
pub(crate) fn working_tree_files() -> io::Result<Vec<String>> {
    let mut git = Step::new("git");
    if !root().join(".git").exists() {
        // In a source archive, an empty repository lets Git apply the ignore rules.
        let empty = target_dir().join("xtask/empty.git");
        Step::new("git").args(["init", "--quiet", "--bare"]).arg(&empty).output()?;
        git = git.arg("--git-dir").arg(empty).arg("--work-tree").arg(root());
    }
    let listing = git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).output()?;
    Ok(listing.split('\0').filter(|file| root().join(file).is_file()).map(str::to_owned).collect())
}

pub(crate) fn target_dir() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// A command that runs in the root of the repository.
pub(crate) struct Step {
    command: Command,
    test_timeout: Option<Duration>,
}

impl Step {
    /// The variables that cargo sets for xtask itself are removed. The build script of `ring` depends on them, so
    /// `ring` and its dependents would be rebuilt whenever cargo is run alternately through xtask and by hand.
    pub(crate) fn new(program: impl AsRef<OsStr>) -> Self {
        let mut command = Command::new(program);
        command.current_dir(root()).stdin(Stdio::null());
        for (name, _) in env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
                command.env_remove(name);
            }
        }
        Self { command, test_timeout: None }
    }

    pub(crate) fn arg(self, arg: impl AsRef<OsStr>) -> Self {
        self.args([arg])
    }

    pub(crate) fn args(mut self, args: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        self.command.args(args);
        self
    }

    pub(crate) fn env(mut self, name: &str, value: impl ToString) -> Self {
        self.command.env(name, value.to_string());
        self
    }

    pub(crate) fn current_dir(mut self, dir: &Path) -> Self {
        self.command.current_dir(dir);
        self
    }

    /// Limits the time of each test of a `cargo test` command. The Python tests have timeouts of their own.
    pub(crate) fn test_timeout(mut self, timeout: Duration) -> Self {
        self.test_timeout = Some(timeout);
        self
    }

    /// Runs the command silently and returns whether it succeeded.
    pub(crate) fn succeeds(self) -> bool {
        self.exit_code() == Some(0)
    }

    /// Runs the command silently. Returns `None` if it cannot be started or a signal ends it.
    pub(crate) fn exit_code(mut self) -> Option<i32> {
        self.command.stdout(Stdio::null()).stderr(Stdio::null()).status().ok()?.code()
    }

    /// Runs the command and returns its standard output. A non-zero exit status is an error.
    pub(crate) fn output(mut self) -> io::Result<String> {
        let output = self.command.stderr(Stdio::inherit()).output()?;
        if !output.status.success() {
            return Err(io::Error::other(output.status.to_string()));
        }
        String::from_utf8(output.stdout).map_err(io::Error::other)
    }

    /// Runs the command, passes each line of both output streams to `on_line`, and returns whether it succeeded.
    fn for_each_line(mut self, mut on_line: impl FnMut(&str)) -> io::Result<bool> {
        let (reader, writer) = io::pipe()?;
        let mut child = self.command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
        let mut timeouts = TestTimeouts::new(self.test_timeout);
        // The command holds the write end of the pipe, which would keep the reader from seeing the end of the output.
        drop(self);
        let (sender, lines) = mpsc::sync_channel(0);
        thread::spawn(move || {
            BufReader::new(reader).split(b'\n').map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        loop {
            match lines.recv_timeout(Duration::from_secs(1)) {
                Ok(line) => {
                    let line = String::from_utf8_lossy(&line);
                    timeouts.scan(&line, Instant::now());
                    on_line(&line);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            if let Some(test) = timeouts.take_expired(Instant::now()) {
                on_line(&format!("error: {test} timed out"));
                // The test binary is a child of cargo, which reports it as failed and continues with the next one.
                Step::new("pkill").args(["-KILL", "-P", &child.id().to_string()]).succeeds();
            }
        }
        Ok(child.wait()?.success())
    }
}

pub(crate) fn cargo(args: impl IntoIterator<Item: AsRef<OsStr>>) -> Step {
    Step::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into())).args(args)
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Counts {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    pub(crate) skipped: usize,
}

impl Counts {
    fn of(is_success: bool) -> Self {
        Self { passed: usize::from(is_success), failed: usize::from(!is_success), skipped: 0 }
    }

    /// Parses the result line of `cargo test` or pytest. Any other line counts nothing.
    fn parse(line: &str) -> Self {
        let is_pytest_result =
            line.contains(" in ") && line.trim_start_matches(['=', ' ']).starts_with(char::is_numeric);
        if !line.starts_with("test result: ") && !is_pytest_result {
            return Self::default();
        }
        let words: Vec<&str> = line.split([' ', ',', ';']).collect();
        let sum = |labels: &[&str]| {
            let pairs = words.windows(2).filter(|pair| labels.contains(&pair[1]));
            pairs.filter_map(|pair| pair[0].parse::<usize>().ok()).sum()
        };
        Self { passed: sum(&["passed"]), failed: sum(&["failed", "error", "errors"]), skipped: sum(&["skipped"]) }
    }

    fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} passed, {} failed", self.passed, self.failed)?;
        if self.skipped > 0 {
            write!(f, ", {} skipped", self.skipped)?;
        }
        Ok(())
    }
}

#[derive(Default)]
pub(crate) struct Steps {
    total: Counts,
    seconds: f64,
    summary: Vec<String>,
    failures: Vec<String>,
}

impl Steps {
    /// Runs a command and returns whether it succeeded.
    pub(crate) fn run(&mut self, name: &str, mut step: Step) -> bool {
        let started = begin(name);
        let is_success = step.command.status().is_ok_and(|status| status.success());
        self.record(name, started, Counts::of(is_success));
        is_success
    }

    /// Runs `cargo test` or pytest and counts its tests. A run that fails without a failed test, or that runs no test,
    /// counts as one failure.
    pub(crate) fn tests(&mut self, name: &str, step: Step) {
        let started = begin(name);
        let mut counts = Counts::default();
        let mut failures = FailureLines::default();
        let outcome = step.for_each_line(|line| {
            counts.add(Counts::parse(line));
            failures.scan(line);
            if !line.ends_with(" ... ok") && !line.is_empty() {
                println!("{line}");
            }
        });
        let is_success = outcome.inspect_err(|error| failures.scan(&format!("error: {error}"))).unwrap_or(false);
        if !is_success || counts == Counts::default() {
            counts.failed = counts.failed.max(1);
            self.failures.extend(failures.lines.into_iter().map(|line| format!("{name}: {line}")));
        }
        self.record(name, started, counts);
    }

    /// Runs a check that returns one line per violation.
    pub(crate) fn check(&mut self, name: &str, check: impl FnOnce() -> Vec<String>) {
        let started = begin(name);
        let violations = check();
        violations.iter().for_each(|line| eprintln!("{line}"));
        self.record(name, started, Counts::of(violations.is_empty()));
    }

    /// Runs a command and writes its output to `file`.
    pub(crate) fn write(&mut self, name: &str, step: Step, file: &Path) {
        self.check(name, || {
            let written = step.output().and_then(|text| fs::write(file, text));
            written.err().map(|error| format!("{}: {error}", file.display())).into_iter().collect()
        });
    }

    /// Records a step that cannot run on this machine. With `CI=true`, that is a failure.
    pub(crate) fn skip(&mut self, name: &str, remedy: &str) {
        let is_ci = env::var("CI").is_ok_and(|value| value == "true");
        self.total.add(Counts { passed: 0, failed: usize::from(is_ci), skipped: usize::from(!is_ci) });
        self.report(format!("{name:<28} skipped: {remedy}"));
    }

    /// Runs a group of steps and returns their counts.
    pub(crate) fn group(&mut self, name: &str, run: impl FnOnce(&mut Self)) -> Counts {
        self.report(format!("[{name}]"));
        let before = std::mem::take(&mut self.total);
        run(self);
        let counts = self.total;
        self.total.add(before);
        counts
    }

    /// Runs two sequences of steps at the same time, and waits for both.
    pub(crate) fn concurrently(
        &mut self,
        foreground: impl FnOnce(&mut Self),
        background: impl FnOnce(&mut Self) + Send,
    ) {
        let started = Instant::now();
        let seconds_before = self.seconds;
        let mut other = Self::default();
        thread::scope(|scope| {
            scope.spawn(|| background(&mut other));
            foreground(self);
        });
        self.seconds = seconds_before + started.elapsed().as_secs_f64();
        self.total.add(other.total);
        self.summary.extend(other.summary.iter().map(|line| format!("{line} (in the background)")));
        self.failures.extend(other.failures);
    }

    /// Prints the summary.
    pub(crate) fn finish(&self) -> ExitCode {
        println!("\n{}\n{:<28} {:>7.1} s", self.summary.join("\n"), "total", self.seconds);
        self.failures.iter().for_each(|line| println!("{line}"));
        println!("{}", self.total);
        if self.total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn record(&mut self, name: &str, started: Instant, counts: Counts) {
        let seconds = started.elapsed().as_secs_f64();
        self.seconds += seconds;
        self.total.add(counts);
        self.report(format!("{name:<28} {seconds:>7.1} s  {counts}"));
    }

    fn report(&mut self, line: String) {
        println!("{line}");
        self.summary.push(line);
    }
}

/// Collects the output lines that name a failure or give its reason.
#[derive(Default)]
struct FailureLines {
    lines: Vec<String>,
    /// Whether the next line is the message of a panic.
    is_after_panic: bool,
}

impl FailureLines {
    fn scan(&mut self, line: &str) {
        let is_failure = self.is_after_panic
            || line.ends_with(" ... FAILED")
            || ["FAILED ", "ERROR ", "error: "].iter().any(|prefix| line.starts_with(prefix));
        self.is_after_panic = line.starts_with("thread '") && line.contains(" panicked at ");
        if (is_failure || self.is_after_panic) && self.lines.len() < FAILURE_LINES_MAX {
            self.lines.push(line.chars().take(FAILURE_LINE_CHARS_MAX).collect());
        }
    }
}

fn begin(name: &str) -> Instant {
    println!("== {name}");
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_lines_of_cargo_and_pytest_are_parsed() {
        let parse = |line| Counts::parse(line).to_string();
        assert_eq!(parse("test result: ok. 12 passed; 0 failed; 1 ignored; 0 measured"), "12 passed, 0 failed");
        assert_eq!(parse("test result: FAILED. 1 passed; 2 failed; 0 ignored"), "1 passed, 2 failed");
        assert_eq!(parse("=== 1 failed, 7 passed, 2 skipped, 3 errors in 9.10s ==="), "7 passed, 4 failed, 2 skipped");
        assert_eq!(parse("running 3 tests"), "0 passed, 0 failed");
    }

    #[test]
    fn failures_are_collected_with_their_reasons() {
        let mut failures = FailureLines::default();
        let output = [
            "test_clients.py::test_kcat PASSED",
            "FAILED test_clients.py::test_java - AssertionError: timed out",
            "thread 'slow::test' (12) panicked at engine/broker/src/lib.rs:1:2:",
            "received 5 of 6 records",
            "stack backtrace:",
            "test slow::test ... FAILED",
        ];
        output.iter().for_each(|line| failures.scan(line));
        assert_eq!(failures.lines, [output[1], output[2], output[3], output[5]]);
        (0..100).for_each(|_| failures.scan(output[1]));
        assert_eq!(failures.lines.len(), FAILURE_LINES_MAX);
    }

    #[test]
    fn a_test_that_exceeds_its_timeout_is_killed_and_named() {
        let mut steps = Steps::default();
        let script = "echo 'test slow::test has been running for over 60 seconds'; sleep 600; exit $?";
        steps.tests("hung", Step::new("sh").args(["-c", script]).test_timeout(Duration::from_secs(61)));
        assert_eq!(steps.failures, ["hung: error: slow::test timed out"]);
    }

    #[test]
    fn a_failure_in_the_background_fails_the_run() {
        let mut steps = Steps::default();
        let failing = Step::new("sh").args(["-c", "echo 'error: lost a record'; exit 1"]);
        steps.concurrently(|steps| steps.check("good", Vec::new), |steps| steps.tests("bad", failing));
        assert_eq!(steps.total, Counts { passed: 1, failed: 1, skipped: 0 });
        assert_eq!(steps.failures, ["bad: error: lost a record"]);
    }

    #[test]
    fn a_run_that_fails_or_runs_no_test_is_a_failure() {
        let mut steps = Steps::default();
        let shell = |script: &str| Step::new("sh").args(["-c", script]);
        steps.tests("good", shell("echo '2 passed in 1s'"));
        steps.tests("bad", shell("echo 'error: no compiler' >&2; exit 1"));
        steps.tests("missing", Step::new("/no/such/program"));
        steps.tests("empty", shell("true"));
        assert_eq!((steps.total.passed, steps.total.failed), (2, 3));
        assert_eq!(steps.failures[0], "bad: error: no compiler");
        assert!(steps.failures[1].starts_with("missing: error: "), "{:?}", steps.failures);
    }
}
