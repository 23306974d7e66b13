//! Describes the environment of a run: the commit, the machine, the time and the command line.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

/// Returns the root directory of this crate.
fn crate_folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the directory of the saved results and their report.
pub(crate) fn results() -> PathBuf {
    crate_folder().join("results")
}

/// Options that are specific to one machine and are therefore omitted from the saved command line.
const PLACES: [&str; 4] = ["--sakia", "--libs", "--data", "--port-base"];

/// Returns the root directory of the repository.
pub(crate) fn repository() -> PathBuf {
    crate_folder().parent().map(Path::to_path_buf).expect("the crate is inside the repository")
}

/// Returns Cargo's target directory, which also holds the Kafka jars.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| repository().join("target"), PathBuf::from)
}

/// Describes the machine as a JSON object with the keys `cores`, `processor`, `memory_gib` and `kernel`.
pub(crate) fn describe() -> Value {
    let cores = std::thread::available_parallelism().map(usize::from).unwrap_or(0);
    let memory_kib: f64 =
        line_of("/proc/meminfo", "MemTotal").and_then(|text| text.split(' ').next()?.parse().ok()).unwrap_or(0.0);
    json!({
        "cores": cores,
        "processor": line_of("/proc/cpuinfo", "model name").unwrap_or_default(),
        "memory_gib": (memory_kib / f64::from(1 << 20)).round(),
        "kernel": fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim(),
    })
}

/// Returns the one-minute load average, which shows whether other work ran on the machine.
pub(crate) fn load() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|first| first.parse().ok()).unwrap_or(f64::NAN)
}

/// Returns the abbreviated commit hash, followed by `+` if tracked files other than the results are modified.
pub(crate) fn commit() -> String {
    let commit = printed("git", &["rev-parse", "--short=12", "HEAD"]);
    let changed = printed("git", &["status", "--porcelain", "--untracked-files=no", "--", ":/", ":!results"]);
    if changed.is_empty() { commit } else { format!("{commit}+") }
}

/// Returns the current UTC time in the form `2026-01-31T12-00-00`, which is safe to use in file names.
pub(crate) fn stamp() -> String {
    printed("date", &["-u", "+%Y-%m-%dT%H-%M-%S"])
}

/// Returns the command that reproduces this run.
pub(crate) fn command() -> String {
    command_of(std::env::args().skip(1))
}

fn command_of(mut words: impl Iterator<Item = String>) -> String {
    let mut command = "cargo xtask perf".to_owned();
    while let Some(word) = words.next() {
        let (option, value) = word.split_once('=').map_or((&*word, None), |(option, value)| (option, Some(value)));
        if !PLACES.contains(&option) {
            command = format!("{command} {word}");
        } else if value.is_none() {
            words.next();
        }
    }
    command
}

/// Returns the first 16 hex digits of a file's SHA-256. They identify the measured binary, which may have been built
/// from another commit than the one that is checked out.
pub(crate) fn sha256(file: &Path) -> String {
    let printed = printed("sha256sum", &[&file.display().to_string()]);
    printed.get(..16).unwrap_or_default().to_owned()
}

fn printed(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).current_dir(crate_folder()).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

fn line_of(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.lines().find(|line| line.starts_with(name))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_command_omits_machine_specific_options() {
        let words = "e2e --sakia /a/sakia --seconds 600 --data=/b --rate=30".split(' ').map(str::to_owned);
        assert_eq!(command_of(words), "cargo xtask perf e2e --seconds 600 --rate=30");
    }
}
