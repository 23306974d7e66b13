//! Starts a Sakia cluster with `sakia dev`, which runs the bucket, the controller and the brokers. Their process IDs
//! are parsed from its output.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::json;

use super::{Cluster, DirGuard, READY_TIMEOUT, loopback};
use crate::error::BenchError;
use crate::machine;
use crate::process::{Process, StopMode, output_of};

/// Starts an empty cluster in `dir` and waits until `sakia dev` prints `ready`.
pub(super) fn start(binary: &Path, dir: &Path, port_base: u16, arguments: &[&str]) -> Result<Cluster, BenchError> {
    if !binary.exists() {
        let path = binary.display();
        return Err(BenchError::new(format!(
            "{path} does not exist; build it with: cargo build --release --package sakia"
        )));
    }
    fs::create_dir_all(dir).map_err(|error| BenchError::with_context(dir.display(), error))?;
    let guard = DirGuard(dir.to_owned());
    let mut words = vec![
        binary.display().to_string(),
        "dev".to_owned(),
        "--fresh".to_owned(),
        "--data".to_owned(),
        dir.join("data").display().to_string(),
        "--port-base".to_owned(),
        port_base.to_string(),
    ];
    words.extend(arguments.iter().copied().map(str::to_owned));
    let mut process = Process::start("sakia dev", &words, &dir.join("dev.log"), StopMode::Terminate)?;
    let text =
        process.wait_for(READY_TIMEOUT, |text| text.lines().any(|line| line == "ready").then(|| text.to_owned()))?;
    let pids = parse_pids(&text);
    if pids.len() < 4 {
        return Err(BenchError::new(format!("expected 4 processes, but sakia dev listed {}:\n{text}", pids.len())));
    }
    let brokers = [loopback(port_base + 92), loopback(port_base + 192)];
    let bucket_line = text.lines().find(|line| line.starts_with("bucket    PUT")).unwrap_or_default();
    let metrics_endpoints =
        vec![("broker 1".to_owned(), loopback(port_base + 644)), ("broker 2".to_owned(), loopback(port_base + 744))];
    let description = json!({
        "bucket": bucket_line.trim_start_matches("bucket").trim(),
        "binary_sha256": machine::sha256(binary),
    });
    let mut cluster = Cluster {
        processes: vec![process],
        dir: guard,
        bucket_dir: None,
        logs: &[".", "data/logs"],
        pids,
        bootstrap: brokers[0],
        metrics_endpoints,
        description,
    };
    cluster.wait_until_ready(&brokers)?;
    Ok(cluster)
}

impl Cluster {
    /// Kills a Sakia broker with SIGKILL.
    pub(crate) fn kill_broker(&self, node: i32) -> Result<(), BenchError> {
        let pid = self.pids.get(&format!("broker {node}"));
        let pid = pid.ok_or_else(|| BenchError::new(format!("the cluster has no broker {node}")))?;
        output_of(&["kill".to_owned(), "-KILL".to_owned(), pid.to_string()], READY_TIMEOUT).map(drop)
    }

    /// Restarts a killed broker with `sakia dev --restart`. The broker may not be ready yet when this returns.
    pub(crate) fn restart_broker(&mut self, binary: &Path, node: i32) -> Result<(), BenchError> {
        let (dir, port_base) = (&self.dir.0, self.bootstrap.port() - 92);
        let mut words = vec![binary.display().to_string(), "dev".to_owned()];
        words.extend(["--restart".to_owned(), node.to_string(), "--port-base".to_owned(), port_base.to_string()]);
        words.extend(["--data".to_owned(), dir.join("data").display().to_string()]);
        let output = dir.join(format!("restarted-{node}.log"));
        let mut process = Process::start("sakia dev --restart", &words, &output, StopMode::Terminate)?;
        let pid = process.wait_for(READY_TIMEOUT, parse_restarted_pid)?;
        self.pids.insert(format!("broker {node}"), pid);
        self.processes.push(process);
        Ok(())
    }
}

/// Parses the process ID from a line such as `broker 2 restarted, pid 77; Ctrl-C …`.
fn parse_restarted_pid(text: &str) -> Option<u32> {
    let (_, rest) = text.split_once(" restarted, pid ")?;
    rest.split_once(';')?.0.parse().ok()
}

/// Parses process names and IDs from lines such as `broker 1  az1  port 9092  pid 77 …`. The name is everything before
/// the zone column.
fn parse_pids(text: &str) -> BTreeMap<String, u32> {
    let parse_line = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let zone = words.iter().position(|word| *word == "port")?.checked_sub(1)?;
        let pid = words.iter().position(|word| *word == "pid")? + 1;
        Some((words.get(..zone)?.join(" "), words.get(pid)?.parse().ok()?))
    };
    text.lines().filter_map(parse_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_pid_of_restarted_broker() {
        assert_eq!(
            parse_restarted_pid("broker 2 restarted, pid 77; Ctrl-C here or in the first terminal stops it\n"),
            Some(77)
        );
        assert_eq!(parse_restarted_pid("broker 2 restarted, pid 7"), None, "an incomplete line must not be parsed");
    }

    #[test]
    fn parses_pids_from_startup_banner() {
        let text = "data      /d\n\
                    bucket        –    port 9000   pid 7        kill -9 7        http://127.0.0.1:9000/_ledger\n\
                    broker 1      az1  port 9092   pid 8        kill -9 8        http://127.0.0.1:9644/\n";
        let expected = [("bucket".to_owned(), 7), ("broker 1".to_owned(), 8)];
        assert_eq!(parse_pids(text), BTreeMap::from(expected));
    }
}
