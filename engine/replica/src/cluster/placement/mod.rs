//! Places partitions on shards, and moves them by request or to even out the load. See docs/design/placement.md.
//!
//! Invariants:
//! - A replica is assigned before any shard sees the metadata that creates it, and keeps an assignment until its topic
//!   is gone from every shard. At most one shard therefore has its log open.
//! - One partition moves at a time.
//! - While a partition is between two shards, no metadata is published, no checkpoint is collected and no shard stops.

mod balancer;
mod log_dir_mover;
pub mod messages;
mod mover;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use sakia_io::sync::local_mutex::LocalMutex;
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{OneshotReceiver, OneshotSender, Sender, oneshot};
use sakia_metadata::Event;
use sakia_metadata::image::TopicImage;
use sakia_metrics::{Counter, Counters, Histogram, LATENCY_MICROS, Unit, declare_metrics, metric};
use sakia_protocol::ids::{TopicId, TopicIdPartition};

use super::context::ClusterContext;
use super::messages::{ClusterUpdate, CombinerUpdate};
use crate::placement::Placement;
use crate::placement::balance::ShardLoads;
use messages::PlacementUpdate;

/// More than the number of tasks that hold a [`HandoffLock`] at once: one per log directory, and a few others.
const HANDOFF_PERMITS: usize = 1 << 16;

/// Keeps the control thread's other tasks from addressing the shards while a partition is between two of them.
#[derive(Clone)]
pub struct HandoffLock(Rc<Semaphore>);

impl Default for HandoffLock {
    fn default() -> Self {
        Self(Semaphore::new(HANDOFF_PERMITS))
    }
}

impl HandoffLock {
    /// Waits until no handoff is in progress, and prevents one until the permit is dropped.
    pub async fn prevent_handoff(&self) -> Permit {
        self.0.acquire_one().await
    }

    async fn begin_handoff(&self) -> Permit {
        self.0.acquire(HANDOFF_PERMITS, HANDOFF_PERMITS).await
    }
}

declare_metrics! {
    #[derive(Clone)]
    pub struct PlacementMetrics {
        moved: Counter => |registry| MoveAttempts::new(registry).by_result.with(&["moved"]),
        abandoned: Counter => |registry| MoveAttempts::new(registry).by_result.with(&["abandoned"]),
        /// Time for which appends to a partition were paused in order to move it to another shard.
        pause_micros: Histogram = metric("sakia_shard_move_pause_seconds")
            .unit(Unit::Millionth)
            .quantiles(LATENCY_MICROS),
    }
}

declare_metrics! {
    struct MoveAttempts {
        /// Attempts to move a partition to another shard that paused the partition, by result.
        by_result: Counters = metric("sakia_shard_moves_total").labels(&["result"]),
    }
}

/// Owns the broker's table of partition owners.
pub(super) struct PlacementManager {
    context: Rc<ClusterContext>,
    combiner: Option<Sender<CombinerUpdate>>,
    metrics: PlacementMetrics,
    placement: RefCell<Placement>,
    loads: RefCell<ShardLoads>,
    /// Held for the whole of a move.
    move_lock: LocalMutex,
    /// The number of requested moves that are running or waiting.
    requested_moves: Cell<usize>,
}

impl PlacementManager {
    pub(super) fn new(
        context: Rc<ClusterContext>,
        combiner: Option<Sender<CombinerUpdate>>,
        metrics: PlacementMetrics,
    ) -> Self {
        let shards = context.shards.len();
        Self {
            context,
            combiner,
            metrics,
            placement: RefCell::new(Placement::new(shards)),
            loads: RefCell::new(ShardLoads::new(shards, &[])),
            move_lock: LocalMutex::default(),
            requested_moves: Cell::new(0),
        }
    }

    /// Assigns the new local replicas of `topics`, and sends the table to the shards if it has changed. Call this before
    /// publishing metadata, while preventing a handoff.
    pub(super) async fn assign_replicas(&self, topics: impl IntoIterator<Item = TopicId>) {
        let has_changed = {
            let image = self.context.image.borrow();
            let topics = topics.into_iter().filter_map(|topic_id| image.topic(&topic_id));
            topics.map(|topic| self.assign_topic(topic)).sum::<usize>() > 0
        };
        if has_changed {
            self.publish().await;
        }
    }

    /// Returns the topic to which `event` may add a replica that has no shard yet.
    pub(super) fn topic_with_new_replicas(&self, event: &Event) -> Option<TopicId> {
        match event {
            Event::TopicCreated(event) => Some(event.topic.id),
            Event::PartitionsAdded(event) => Some(event.topic_id),
            Event::PartitionChanged(event) => {
                let is_local = event.partition.replicas.contains(&self.context.broker_id());
                (is_local && self.placement.borrow().assigned(&event.key).is_none()).then_some(event.key.topic_id)
            }
            _ => None,
        }
    }

    /// Returns the number of newly assigned replicas. Leaders do more work than followers, so each kind is spread.
    fn assign_topic(&self, topic: &TopicImage) -> usize {
        let broker = self.context.broker_id();
        let mut placement = self.placement.borrow_mut();
        let local = topic.keys().zip(&topic.partitions).filter(|(key, record)| {
            (record.replicas.contains(&broker) || self.context.is_read_replica()) && placement.assigned(key).is_none()
        });
        let mut new: Vec<(bool, TopicIdPartition)> =
            local.map(|(key, record)| (record.replicas.first() != Some(&broker), key)).collect();
        new.sort_unstable();
        for ((_, key), shard) in new.iter().zip(self.loads.borrow_mut().place(new.len())) {
            placement.assign(*key, shard);
        }
        new.len()
    }

    /// Sends the current table. The combiner gets it first, so that it knows the owner of any partition that it hears of.
    async fn publish(&self) {
        let placement = self.placement.borrow().clone();
        if let Some(combiner) = &self.combiner {
            let _ = combiner.send(CombinerUpdate::Placement(placement.clone())).await;
        }
        self.broadcast(|| PlacementUpdate::Table(placement.clone())).await;
    }

    /// Sends a request to every shard, and returns the pending responses by shard number.
    async fn request_from_all<T: Send>(
        &self,
        request: impl Fn(OneshotSender<T>) -> PlacementUpdate,
    ) -> Vec<OneshotReceiver<T>> {
        let mut responses = Vec::new();
        self.broadcast(|| {
            let (reply, response) = oneshot();
            responses.push(response);
            request(reply)
        })
        .await;
        responses
    }

    async fn broadcast(&self, mut update: impl FnMut() -> PlacementUpdate) {
        for shard in self.context.shards.iter() {
            // A shard closes its mailbox only when the process is exiting.
            let _ = shard.send(ClusterUpdate::Placement(update())).await;
        }
    }
}
