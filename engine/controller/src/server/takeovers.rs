//! Has other brokers take over the `remote.wal.ack=object` partitions that have no live replica (R32).
//!
//! A stand-in leads such a partition as soon as its last replica is fenced. It returns the partition when an assigned
//! replica is in sync again, or keeps it if none has returned after `remote.wal.object.move.after.ms`.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_config::WalConfig;
use sakia_io::{Instant, now, sleep};
use sakia_metadata::Image;
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_protocol::ids::TopicIdPartition;
use tracing::{debug, warn};

use crate::Controller;
use crate::command::{TakeOverPartitions, Takeover};
use crate::server::elect_leaders::ELECTIONS_PER_ENTRY_MAX;

/// The bounds of the interval between two searches. A new metadata entry ends the interval.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Proposes takeovers while this controller is active.
///
/// After all brokers have been down, the first one to return waits `session_timeout` for the others. It would otherwise
/// take over the whole cluster.
pub(super) async fn run(controller: Controller, session_timeout: Duration, move_after: Duration, wal: WalConfig) {
    let mut planner = TakeoverPlanner::new(session_timeout, move_after);
    loop {
        let index = controller.commit_index();
        let takeovers = planner.plan(&controller.image(), &wal, now());
        if controller.is_active() {
            for partitions in takeovers.chunks(ELECTIONS_PER_ENTRY_MAX) {
                propose(&controller, partitions).await;
            }
        }
        sleep(SEARCH_INTERVAL_MIN).await;
        controller.wait_for_entry_after(index, SEARCH_INTERVAL_MAX).await;
    }
}

async fn propose(controller: &Controller, partitions: &[Takeover]) {
    let permanent = partitions.iter().filter(|takeover| takeover.is_permanent).count();
    let temporary = partitions.len() - permanent;
    match controller.propose(TakeOverPartitions { partitions: partitions.to_vec() }).await {
        Ok(committed) => {
            let rejected = committed.rejected.len();
            warn!(temporary, permanent, rejected, "other brokers are taking over partitions that have no live replica");
        }
        Err(error) => debug!(%error, "failed to have partitions taken over; retrying"),
    }
}

struct TakeoverPlanner {
    startup_delay: Duration,
    move_after: Duration,
    /// The time since which at least one broker has been active.
    serving_since: Option<Instant>,
    /// The partitions that have a stand-in and no live replica, and since when that has been so.
    abandoned_since: BTreeMap<TopicIdPartition, Instant>,
}

impl TakeoverPlanner {
    fn new(startup_delay: Duration, move_after: Duration) -> Self {
        Self { startup_delay, move_after, serving_since: None, abandoned_since: BTreeMap::new() }
    }

    /// Returns the takeovers that are due.
    fn plan(&mut self, image: &Image, wal: &WalConfig, now: Instant) -> Vec<Takeover> {
        let previous = std::mem::take(&mut self.abandoned_since);
        if image.active_brokers().next().is_none() {
            self.serving_since = None;
            return Vec::new();
        }
        if now - *self.serving_since.get_or_insert(now) < self.startup_delay {
            return Vec::new();
        }
        let mut takeovers = Vec::new();
        for (key, partition) in image.partitions().filter(|(_, partition)| partition.wal_ack == WalAck::Object) {
            let partition_epoch = partition.partition_epoch;
            if partition.leader.is_none() {
                let successor = image.choose_successor(&key, |rack| wal.sequenced_bucket_zone(rack));
                takeovers.extend(successor.map(|broker| Takeover {
                    key,
                    partition_epoch,
                    broker,
                    is_permanent: false,
                }));
            } else if let Some(broker) = partition.stand_in().filter(|_| is_abandoned(image, partition)) {
                let since = previous.get(&key).copied().unwrap_or(now);
                self.abandoned_since.insert(key, since);
                if now - since >= self.move_after {
                    takeovers.push(Takeover { key, partition_epoch, broker, is_permanent: true });
                }
            }
        }
        takeovers
    }
}

/// Returns whether the stand-in has recovered the log, and no assigned replica is alive.
fn is_abandoned(image: &Image, partition: &PartitionImage) -> bool {
    partition.has_leader_opened_last_wal_epoch()
        && !partition.target_replicas().iter().any(|broker| image.can_take_over(partition, *broker))
}
