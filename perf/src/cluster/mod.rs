//! A cluster of two brokers and a controller, plus a bucket for Sakia, running as processes on loopback.
//!
//! Dropping a [`Cluster`] stops its processes, brokers first, and deletes its data directory.

mod kafka;
mod sakia;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) use kafka::jars;
use serde_json::Value;

use crate::failure::Failure;
use crate::places::{Places, in_memory};
use crate::process::{Process, let_process_yield};
use crate::usage::{Meter, Usage};
use crate::wire::Client;

const READY_WITHIN: Duration = Duration::from_secs(90);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// A running Sakia or Apache Kafka cluster.
pub(crate) struct Cluster {
    /// The child processes, in shutdown order.
    processes: Vec<Process>,
    folder: Folder,
    /// The bucket's data directory, if it is outside `dir`.
    bucket_folder: Option<Folder>,
    /// The directories that contain process logs, relative to `dir`.
    logs: &'static [&'static str],
    /// Process IDs by name: `broker 1`, `broker 2`, `controller 3` and `bucket`.
    pids: BTreeMap<String, u32>,
    bootstrap: SocketAddr,
    /// The name and HTTP address of each broker that serves `/metrics`. Empty for Apache Kafka.
    pages: Vec<(String, SocketAddr)>,
    /// Details that are saved with the results, such as the version or the bucket's latency.
    pub(crate) remarks: Value,
}

/// Deletes a directory recursively when dropped. [`Cluster`] declares it after the processes, so that they have stopped
/// writing by then.
struct Folder(PathBuf);

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Cluster {
    /// Starts Sakia by running `sakia dev` with the given extra arguments.
    pub(crate) fn sakia(binary: &Path, folder: &Path, port_base: u16, arguments: &[&str]) -> Result<Self, Failure> {
        sakia::start(binary, folder, port_base, arguments)
    }

    /// Starts Sakia with a bucket that keeps its objects in memory, because a real object store does not share a disk
    /// with the brokers.
    pub(crate) fn sakia_apart(places: &Places, arguments: &[&str]) -> Result<Self, Failure> {
        let folder = Folder(in_memory("bucket"));
        let option = format!("--bucket-data={}", folder.0.display());
        let mut cluster =
            Self::sakia(&places.sakia(), &places.data(), places.port_base, &[arguments, &[&option]].concat())?;
        cluster.bucket_folder = Some(folder);
        Ok(cluster)
    }

    /// Starts Apache Kafka from the jars in `libs`.
    pub(crate) fn kafka(libs: &Path, folder: &Path, port_base: u16) -> Result<Self, Failure> {
        kafka::start(libs, folder, port_base)
    }

    /// Returns the data directory, which is deleted when the cluster is dropped.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder.0
    }

    pub(crate) fn bootstrap(&self) -> SocketAddr {
        self.bootstrap
    }

    pub(crate) fn client(&self) -> Result<Client, Failure> {
        Client::connect(self.bootstrap)
    }

    /// Returns the cumulative resource usage of each process.
    pub(crate) fn usage(&self, meter: Meter) -> Result<BTreeMap<String, Usage>, Failure> {
        self.pids.iter().map(|(name, pid)| Ok((name.clone(), meter.read(*pid)?))).collect()
    }

    /// Returns the cumulative resource usage of each thread of the named process.
    pub(crate) fn threads(&self, member: &str, meter: Meter) -> Result<Vec<(String, Usage)>, Failure> {
        let pid =
            self.pids.get(member).ok_or_else(|| Failure::new(format!("the cluster has no process named {member}")))?;
        meter.threads(*pid)
    }

    /// Copies the process logs to `to`, so that they outlive the data directory after a failure.
    pub(crate) fn save_logs(&self, to: &Path) -> std::io::Result<()> {
        std::fs::create_dir_all(to)?;
        for folder in self.logs.iter().map(|folder| self.folder.0.join(folder)) {
            for entry in std::fs::read_dir(folder)? {
                let path = entry?.path();
                if let Some(name) = path.file_name().filter(|_| path.extension().is_some_and(|ending| ending == "log"))
                {
                    std::fs::copy(&path, to.join(name))?;
                }
            }
        }
        Ok(())
    }

    /// Gives the bucket process idle scheduling priority, because a real object store does not compete with the brokers
    /// for CPU.
    pub(crate) fn let_bucket_yield(&self) {
        if let Some(pid) = self.pids.get("bucket") {
            let_process_yield(*pid);
        }
    }

    /// Returns the name and HTTP address of each broker that serves `/metrics`.
    pub(crate) fn pages(&self) -> &[(String, SocketAddr)] {
        &self.pages
    }

    /// Waits until each broker reports two live brokers in its metadata.
    fn wait_until_ready(&mut self, brokers: &[SocketAddr]) -> Result<(), Failure> {
        let deadline = Instant::now() + READY_WITHIN;
        for broker in brokers {
            while !knows_both(*broker) {
                self.processes.iter_mut().try_for_each(Process::must_run)?;
                if Instant::now() > deadline {
                    return Err(Failure::new(format!("timed out waiting for the broker at {broker} to become ready")));
                }
                std::thread::sleep(LOOK_EVERY);
            }
        }
        Ok(())
    }
}

fn knows_both(broker: SocketAddr) -> bool {
    Client::connect(broker).and_then(|mut client| client.live_brokers()).is_ok_and(|count| count == 2)
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)
}
