//! The faults of the fault test. Each one returns when the cluster has recovered from it, so they never overlap.
//! Each also verifies that it has happened, because a test without faults would prove nothing.
//!
//! Only the user's command affects anything but the test's own topic. It runs only while the whole cluster is healthy.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use sakia_admin::format;
use sakia_admin::health::Severity;
use sakia_client::{Bootstrap, Client, ClientError, ElectionType, NewReassignment, metrics};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::metadata::MetadataResponsePartition as Partition;

use super::cluster::REQUEST_TIMEOUT;
use crate::cluster::health;
use crate::cluster::survey::Survey;
use crate::error::CliError;

/// The time limit of the user's command, and of each wait for the cluster.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a broker may go on serving after the user's command has ended. The command may only request the crash.
const CRASH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
pub(super) enum Fault<'a> {
    /// Transfers the leadership of every partition to a follower.
    LeadershipTransfer,
    /// Removes the leader's replica of every partition, and adds it back, so that it has to be copied again.
    Reassignment,
    /// Runs a shell command against a broker that leads a partition.
    Command(&'a str),
}

pub(super) struct Injector<'a> {
    pub(super) bootstrap: &'a Bootstrap,
    pub(super) topic: &'a str,
    pub(super) interrupt: &'a AtomicBool,
}

impl Injector<'_> {
    /// Injects a fault, waits for the recovery, and describes what was done. Successive rounds hit different brokers.
    pub(super) fn inject(&self, fault: Fault<'_>, round: usize) -> Result<String, CliError> {
        let partitions = self.wait_until_in_sync(|_| true)?;
        match fault {
            Fault::LeadershipTransfer => {
                let leader_last = |partition: &Partition| [followers(partition), vec![partition.leader_id]].concat();
                self.reassign(&partitions, leader_last)?;
                let names = Vec::from_iter(partitions.iter().map(|it| (self.topic.to_owned(), it.partition_index)));
                self.wait_for("the preferred replicas to lead", || {
                    let results = self.connect()?.elect_leaders(ElectionType::Preferred, Some(&names))?;
                    match results.into_values().collect::<Result<(), _>>() {
                        // A broker that has just started may be in sync, but not yet fit to lead.
                        Err(error) if error.code() == Some(ErrorCode::PreferredLeaderNotAvailable) => Ok(None),
                        elected => elected.map(Some),
                    }
                })?;
                self.wait_until_in_sync(|partition| partition.replica_nodes.first() == Some(&partition.leader_id))?;
                Ok("transferred all leaderships".to_owned())
            }
            Fault::Reassignment => {
                self.reassign(&partitions, followers)?;
                self.reassign(&partitions, |partition| partition.replica_nodes.clone())?;
                Ok("removed the replicas of all leaders, and added them back".to_owned())
            }
            Fault::Command(command) => {
                let mut brokers = self.wait_until_healthy()?.brokers;
                brokers.retain(|broker| partitions.iter().any(|partition| partition.leader_id == broker.broker_id));
                let broker = brokers.iter().cycle().nth(round).ok_or_else(|| CliError::failed("no leader is known"))?;
                let start_time = self.wait_for("the broker's metrics", || self.start_time(broker.broker_id))?;
                run_command(command, broker.broker_id, &broker.host)?;
                self.wait_for_restart(broker.broker_id, start_time)?;
                self.wait_until_healthy()?;
                Ok(format!("ran the fault command, after which broker {} restarted", broker.broker_id))
            }
        }
    }

    /// Gives each partition the replicas that `target` returns for it, and waits until they are in sync.
    fn reassign(&self, partitions: &[Partition], target: impl Fn(&Partition) -> Vec<i32>) -> Result<(), CliError> {
        let reassignment = |partition: &Partition| NewReassignment {
            topic: self.topic.to_owned(),
            partition: partition.partition_index,
            replicas: Some(target(partition)),
        };
        let reassignments = Vec::from_iter(partitions.iter().map(reassignment));
        self.wait_for("the controller to accept a reassignment", || {
            let results = self.connect()?.alter_partition_reassignments(&reassignments)?;
            results.into_iter().collect::<Result<(), _>>().map(Some)
        })?;
        let has_moved = |now: &Partition| {
            let mut before = partitions.iter();
            before.any(|before| before.partition_index == now.partition_index && target(before) == now.replica_nodes)
        };
        self.wait_until_in_sync(has_moved).map(drop)
    }

    /// Waits until every partition has a leader and a full ISR, and meets `condition`.
    fn wait_until_in_sync(&self, condition: impl Fn(&Partition) -> bool) -> Result<Vec<Partition>, CliError> {
        let is_ready = |it: &Partition| it.leader_id >= 0 && it.isr_nodes.len() == it.replica_nodes.len();
        self.wait_for("the replicas of the test's topic to be in sync", || {
            let topic = self.connect()?.metadata(Some(&[self.topic.to_owned()]))?.topics.pop();
            let partitions = topic.map(|topic| topic.partitions).filter(|partitions| !partitions.is_empty());
            Ok(partitions.filter(|partitions| partitions.iter().all(|it| is_ready(it) && condition(it))))
        })
    }

    /// Waits until a broker runs in another process than the one that started at `start_time`.
    fn wait_for_restart(&self, broker_id: i32, start_time: f64) -> Result<(), CliError> {
        let deadline = Instant::now() + CRASH_TIMEOUT;
        let is_decided = |current: &f64| *current != start_time || Instant::now() >= deadline;
        let goal = format!("broker {broker_id} to restart");
        if self.wait_for(&goal, || Ok(self.start_time(broker_id)?.filter(is_decided)))? == start_time {
            return Err(CliError::failed(format!(
                "the fault command did not crash broker {broker_id}: the same process was still running {} later; \
                 the command must end the broker in $BROKER_ID on $BROKER_HOST",
                format::duration(CRASH_TIMEOUT)
            )));
        }
        Ok(())
    }

    /// Returns when a broker's process started, in seconds since the Unix epoch, or `None` if it does not respond.
    fn start_time(&self, broker_id: i32) -> Result<Option<f64>, ClientError> {
        let brokers = metrics::collect(&mut self.connect()?, Some(&[metrics::START_TIME]))?.brokers;
        let broker = brokers.iter().find(|broker| broker.id == broker_id);
        Ok(broker.and_then(|broker| metrics::samples(&broker.page).next()).map(|sample| sample.value))
    }

    fn wait_until_healthy(&self) -> Result<Survey, CliError> {
        self.wait_for("`sakia cluster health` to report a healthy cluster", || {
            let survey = Survey::start(self.bootstrap, REQUEST_TIMEOUT)?;
            Ok((health::check(&survey).health.status == Severity::Healthy).then_some(survey))
        })
    }

    fn connect(&self) -> Result<Client, ClientError> {
        self.bootstrap.connector.quiet().connect_any(&self.bootstrap.addresses)
    }

    /// Polls until `attempt` returns a value or an error that is not retriable.
    fn wait_for<T>(&self, goal: &str, attempt: impl Fn() -> Result<Option<T>, ClientError>) -> Result<T, CliError> {
        let started = Instant::now();
        while !self.interrupt.load(Ordering::Relaxed) {
            let cause = match attempt() {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => String::new(),
                Err(error) if error.is_retriable() => format!(": {error}"),
                Err(error) => return Err(error.into()),
            };
            if started.elapsed() >= RECOVERY_TIMEOUT {
                return Err(CliError::failed(format!(
                    "waited {} for {goal}{cause}",
                    format::duration(RECOVERY_TIMEOUT)
                )));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(CliError::failed("interrupted"))
    }
}

fn followers(partition: &Partition) -> Vec<i32> {
    partition.replica_nodes.iter().copied().filter(|replica| *replica != partition.leader_id).collect()
}

/// Runs the user's command to its end. The broker is named in variables, so that its host name cannot inject shell
/// code. No error quotes the command or its output, which may contain secrets.
fn run_command(command: &str, broker_id: i32, host: &str) -> Result<(), CliError> {
    let failed = |error| CliError::failed(format!("failed to run the fault command: {error}"));
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).env("BROKER_ID", broker_id.to_string()).env("BROKER_HOST", host);
    // In its own process group, the command is not ended by Ctrl-C between stopping a broker and starting it.
    let mut child = shell.stdin(Stdio::null()).stdout(io::stderr()).process_group(0).spawn().map_err(failed)?;
    let started = Instant::now();
    while started.elapsed() < RECOVERY_TIMEOUT {
        match child.try_wait().map_err(failed)? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(CliError::failed(format!("the fault command ended with {status}"))),
            None => thread::sleep(POLL_INTERVAL),
        }
    }
    child.kill().and_then(|()| child.wait()).map_err(failed)?;
    let limit = format::duration(RECOVERY_TIMEOUT);
    Err(CliError::failed(format!("the fault command did not end within {limit}; check broker {broker_id}")))
}
