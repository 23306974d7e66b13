//! A cluster of two brokers and a controller, plus a bucket for Sakia, running as processes on loopback.
//!
//! Dropping a [`Cluster`] stops its processes, brokers first, and deletes its data directory.

mod kafka;
mod sakia;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) use kafka::ensure_kafka_jars;
use serde_json::Value;

use crate::error::BenchError;
use crate::options::{CommonOptions, in_memory};
use crate::process::{Process, deprioritize_process};
use crate::usage::{Usage, UsageMeter};
use crate::wire::Client;

const READY_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running Sakia or Apache Kafka cluster.
pub(crate) struct Cluster {
    /// The child processes, in shutdown order.
    processes: Vec<Process>,
    dir: DirGuard,
    /// The bucket's data directory, if it is outside `dir`.
    bucket_dir: Option<DirGuard>,
    /// The directories that contain process logs, relative to `dir`.
    logs: &'static [&'static str],
    /// Process IDs by name: `broker 1`, `broker 2`, `controller 3` and `bucket`.
    pids: BTreeMap<String, u32>,
    bootstrap: SocketAddr,
    /// The name and HTTP address of each broker that serves `/metrics`. Empty for Apache Kafka.
    metrics_endpoints: Vec<(String, SocketAddr)>,
    /// Details that are saved with the results, such as the version or the bucket's latency.
    pub(crate) description: Value,
}

/// Deletes a directory recursively when dropped. [`Cluster`] declares it after the processes, so that they have stopped
/// writing by then.
struct DirGuard(PathBuf);

impl Drop for DirGuard {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Cluster {
    /// Starts Sakia by running `sakia dev` with the given extra arguments.
    pub(crate) fn sakia(binary: &Path, dir: &Path, port_base: u16, arguments: &[&str]) -> Result<Self, BenchError> {
        sakia::start(binary, dir, port_base, arguments)
    }

    /// Starts Sakia with a bucket that keeps its objects in memory, because a real object store does not share a disk
    /// with the brokers.
    pub(crate) fn sakia_with_memory_bucket(options: &CommonOptions, arguments: &[&str]) -> Result<Self, BenchError> {
        let dir = DirGuard(in_memory("bucket"));
        let option = format!("--bucket-data={}", dir.0.display());
        let mut cluster =
            Self::sakia(&options.sakia(), &options.data(), options.port_base, &[arguments, &[&option]].concat())?;
        cluster.bucket_dir = Some(dir);
        Ok(cluster)
    }

    /// Starts Apache Kafka from the jars in `libs`.
    pub(crate) fn kafka(libs: &Path, dir: &Path, port_base: u16) -> Result<Self, BenchError> {
        kafka::start(libs, dir, port_base)
    }

    /// Returns the data directory, which is deleted when the cluster is dropped.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir.0
    }

    pub(crate) fn bootstrap(&self) -> SocketAddr {
        self.bootstrap
    }

    pub(crate) fn client(&self) -> Result<Client, BenchError> {
        Client::connect(self.bootstrap)
    }

    /// Returns the cumulative resource usage of each process.
    pub(crate) fn usage(&self, meter: UsageMeter) -> Result<BTreeMap<String, Usage>, BenchError> {
        self.pids.iter().map(|(name, pid)| Ok((name.clone(), meter.read(*pid)?))).collect()
    }

    /// Returns the cumulative resource usage of each thread of the named process.
    pub(crate) fn threads(&self, process_name: &str, meter: UsageMeter) -> Result<Vec<(String, Usage)>, BenchError> {
        let pid = self
            .pids
            .get(process_name)
            .ok_or_else(|| BenchError::new(format!("the cluster has no process named {process_name}")))?;
        meter.threads(*pid)
    }

    /// Copies the process logs to `to`, so that they outlive the data directory after a failure.
    pub(crate) fn save_logs(&self, to: &Path) -> std::io::Result<()> {
        std::fs::create_dir_all(to)?;
        for dir in self.logs.iter().map(|dir| self.dir.0.join(dir)) {
            for entry in std::fs::read_dir(dir)? {
                let path = entry?.path();
                if let Some(name) =
                    path.file_name().filter(|_| path.extension().is_some_and(|extension| extension == "log"))
                {
                    std::fs::copy(&path, to.join(name))?;
                }
            }
        }
        Ok(())
    }

    /// Gives the bucket process idle scheduling priority, because a real object store does not compete with the brokers
    /// for CPU.
    pub(crate) fn deprioritize_bucket(&self) {
        if let Some(pid) = self.pids.get("bucket") {
            deprioritize_process(*pid);
        }
    }

    /// Returns the name and HTTP address of each broker that serves `/metrics`.
    pub(crate) fn metrics_endpoints(&self) -> &[(String, SocketAddr)] {
        &self.metrics_endpoints
    }

    /// Waits until each broker reports two live brokers in its metadata.
    fn wait_until_ready(&mut self, brokers: &[SocketAddr]) -> Result<(), BenchError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        for broker in brokers {
            while !sees_both_brokers(*broker) {
                self.processes.iter_mut().try_for_each(Process::check_running)?;
                if Instant::now() > deadline {
                    return Err(BenchError::new(format!(
                        "timed out waiting for the broker at {broker} to become ready"
                    )));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

fn sees_both_brokers(broker: SocketAddr) -> bool {
    Client::connect(broker).and_then(|mut client| client.live_brokers()).is_ok_and(|count| count == 2)
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)
}
