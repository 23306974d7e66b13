//! Reports offline and lost replicas to the controller.
//!
//! A failure is reported until the metadata shows it. Until then the shard reports no metadata as applied, so a broker
//! that has just registered stays fenced and cannot be elected for a replica that it does not have (R3, R6).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_controller::command::{FailedReplica, ReplicaFailure};
use sakia_io::sync::notify::Notify;
use sakia_io::{Sender, sleep};

use sakia_protocol::ids::TopicIdPartition;
use tracing::warn;

use super::log_locations::LogLocations;
use crate::cluster::messages::ControlMessage;
use crate::shard::ShardContext;

/// How long the shard waits for its reports to appear in the metadata before it repeats them.
const REPORT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Repeats the failures of a shard's replicas to the controller until it has recorded them.
pub(super) struct FailureReporter {
    context: Rc<ShardContext>,
    locations: Rc<LogLocations>,
    /// The failures that the metadata does not show yet, with at most one per replica.
    unreported: RefCell<BTreeMap<TopicIdPartition, ReplicaFailure>>,
    added: Notify,
}

impl FailureReporter {
    pub(super) fn new(context: Rc<ShardContext>, locations: Rc<LogLocations>) -> Self {
        Self { context, locations, unreported: RefCell::default(), added: Notify::default() }
    }

    pub(super) fn has_unreported(&self) -> bool {
        !self.unreported.borrow().is_empty()
    }

    /// Returns whether a replica's log must not be opened, and keeps its failure queued until the metadata shows it.
    pub(super) fn check(&self, key: TopicIdPartition) -> bool {
        let Some(failure) = self.locations.failure(&key) else { return false };
        let node_id = self.context.config.node_id;
        let metadata = &self.context.metadata;
        let is_unreported = metadata.with_image(|image| {
            // The controller relies neither on a read replica nor on a replica that it has removed.
            let record = image.partition(&key).filter(|record| record.replicas.contains(&node_id));
            record.is_some_and(|record| match failure {
                ReplicaFailure::Offline => !record.offline_replicas.contains(&node_id),
                // This broker stays fenced until the loss is recorded, so an election has taken it into account.
                ReplicaFailure::Lost => !record.wiped_replicas.contains(&node_id) && record.leader != Some(node_id),
            })
        });
        let mut unreported = self.unreported.borrow_mut();
        if is_unreported {
            if unreported.insert(key, failure).is_none() && failure == ReplicaFailure::Lost {
                let topic = metadata.topic_name(&key.topic_id);
                warn!(
                    topic, partition = %key,
                    "found no log for an assigned replica; check that its volume is mounted"
                );
            }
            self.added.notify();
            return true;
        }
        unreported.remove(&key);
        // While the partition waits for the log, the controller expects a new report after each registration.
        let is_leaderless =
            metadata.with_image(|image| image.partition(&key).is_some_and(|record| record.leader.is_none()));
        if failure == ReplicaFailure::Lost && !is_leaderless {
            self.locations.remove(&key);
        }
        failure == ReplicaFailure::Offline
    }

    /// Sends the unreported failures to the controller, with one report in flight.
    pub(super) async fn run(self: Rc<Self>, control: Sender<ControlMessage>) {
        let mut renewed_epoch = None;
        loop {
            while !self.has_unreported() {
                self.added.wait().await;
            }
            if let Some(broker_epoch) = self.context.metadata.broker_epoch() {
                let (replicas, has_open_wal_epoch) = self.failure_report();
                if has_open_wal_epoch && renewed_epoch.replace(broker_epoch) != Some(broker_epoch) {
                    let _ = control.send(ControlMessage::AbandonWalEpoch { broker_epoch }).await;
                }
                control.request(|reply| ControlMessage::FailReplicas { broker_epoch, replicas, reply }).await;
            }
            sleep(REPORT_RETRY_DELAY).await;
        }
    }

    /// Returns the failures that the controller can accept, and whether others were left out because this broker leads
    /// them in an open WAL epoch. Such a leadership ends only with the broker epoch (R15).
    fn failure_report(&self) -> (Vec<FailedReplica>, bool) {
        let mut replicas = Vec::new();
        let mut has_open_wal_epoch = false;
        self.context.metadata.with_image(|image| {
            for (&key, &failure) in self.unreported.borrow().iter() {
                let Some(record) = image.partition(&key) else { continue };
                if record.leader == Some(self.context.config.node_id) && record.unsealed_wal_epoch().is_some() {
                    has_open_wal_epoch = true;
                } else {
                    replicas.push(FailedReplica { key, partition_epoch: record.partition_epoch, failure });
                }
            }
        });
        (replicas, has_open_wal_epoch)
    }
}
