//! Describes the environment of a run: the commit, the machine, the time and the command line.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

/// Returns the root directory of this crate.
fn crate_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the directory of the saved results and their report.
pub(crate) fn results_dir() -> PathBuf {
    crate_dir().join("results")
}

/// Options that are specific to one machine and are therefore omitted from the saved command line.
const LOCAL_OPTIONS: [&str; 4] = ["--sakia", "--libs", "--data", "--port-base"];

/// Returns the root directory of the repository.
pub(crate) fn repository() -> PathBuf {
    crate_dir().parent().map(Path::to_path_buf).expect("the crate is inside the repository")
}

/// Returns Cargo's target directory, which also holds the Kafka jars.
pub(crate) fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| repository().join("target"), PathBuf::from)
}

/// Describes the machine as a JSON object with the keys `cores`, `processor`, `memory_gib` and `kernel`.
pub(crate) fn describe() -> Value {
    let cores = std::thread::available_parallelism().map(usize::from).unwrap_or(0);
    let memory_kib: f64 =
        proc_field("/proc/meminfo", "MemTotal").and_then(|text| text.split(' ').next()?.parse().ok()).unwrap_or(0.0);
    json!({
        "cores": cores,
        "processor": proc_field("/proc/cpuinfo", "model name").unwrap_or_default(),
        "memory_gib": (memory_kib / f64::from(1 << 20)).round(),
        "kernel": fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim(),
    })
}

/// Returns the one-minute load average, which shows whether other work ran on the machine.
pub(crate) fn load_average() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|first| first.parse().ok()).unwrap_or(f64::NAN)
}

/// Returns the abbreviated commit hash, followed by `+` if tracked files other than the results are modified.
pub(crate) fn commit() -> String {
    let commit = stdout_of("git", &["rev-parse", "--short=12", "HEAD"]);
    let changed = stdout_of("git", &["status", "--porcelain", "--untracked-files=no", "--", ":/", ":!results"]);
    if changed.is_empty() { commit } else { format!("{commit}+") }
}

/// Returns the current UTC time in the form `2026-01-31T12-00-00`, which is safe to use in file names.
pub(crate) fn timestamp() -> String {
    stdout_of("date", &["-u", "+%Y-%m-%dT%H-%M-%S"])
}

/// Returns the command that reproduces this run.
pub(crate) fn command() -> String {
    portable_command(std::env::args().skip(1))
}

fn portable_command(mut args: impl Iterator<Item = String>) -> String {
    let mut command = "cargo xtask perf".to_owned();
    while let Some(arg) = args.next() {
        let (option, value) = arg.split_once('=').map_or((&*arg, None), |(option, value)| (option, Some(value)));
        if !LOCAL_OPTIONS.contains(&option) {
            command = format!("{command} {arg}");
        } else if value.is_none() {
            args.next();
        }
    }
    command
}

/// Returns the first 16 hex digits of a file's SHA-256. They identify the measured binary, which may have been built
/// from another commit than the one that is checked out.
pub(crate) fn sha256(file: &Path) -> String {
    let output = stdout_of("sha256sum", &[&file.display().to_string()]);
    output.get(..16).unwrap_or_default().to_owned()
}

fn stdout_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).current_dir(crate_dir()).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

fn proc_field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.lines().find(|line| line.starts_with(name))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_command_omits_machine_specific_options() {
        let args = "e2e --sakia /a/sakia --seconds 600 --data=/b --rate=30".split(' ').map(str::to_owned);
        assert_eq!(portable_command(args), "cargo xtask perf e2e --seconds 600 --rate=30");
    }
}
