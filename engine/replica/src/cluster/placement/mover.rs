//! Moves one partition to another shard. A move that fails or times out leaves the partition where it was.

use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::is_internal;
use sakia_io::sync::semaphore::Permit;
use sakia_io::{OneshotSender, TaskPriority, now, spawn, timeout};
use sakia_protocol::ids::TopicIdPartition;
use tracing::info;

use super::PlacementManager;
use super::messages::{MoveError, PlacementUpdate};
use crate::cluster::messages::ClusterUpdate;
use crate::placement::{Access, ShardId};

/// How long a move waits for the partition's background work to end. Requests continue meanwhile.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The bounds of how long appends stay paused while the earlier ones complete. That takes a PUT and a GET, so the limit
/// is half of `remote.wal.fallback.after.ms`, which an operator raises for a store with a high latency.
const DRAIN_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// How long each step may take while reads are paused too.
pub(super) const HANDOFF_STEP_TIMEOUT: Duration = Duration::from_millis(100);

/// The maximum number of requested moves that wait for their turn. Further requests are rejected.
const REQUESTED_MOVES_MAX: usize = 16;

impl PlacementManager {
    /// Starts to move a partition, and responds with the time for which its appends were paused.
    pub(in crate::cluster) fn request_move(
        self: &Rc<Self>,
        key: TopicIdPartition,
        to: ShardId,
        reply: OneshotSender<Result<Duration, MoveError>>,
    ) {
        if self.requested_moves.get() >= REQUESTED_MOVES_MAX {
            let _ = reply.send(Err(MoveError::TooManyMoves));
            return;
        }
        self.requested_moves.set(self.requested_moves.get() + 1);
        let manager = self.clone();
        spawn(TaskPriority::Foreground, async move {
            let _ = reply.send(manager.move_partition(key, to).await);
            manager.requested_moves.set(manager.requested_moves.get() - 1);
        })
        .detach();
    }

    /// Moves a partition and returns the length of its pause. The future must not be dropped before it completes.
    async fn move_partition(&self, key: TopicIdPartition, to: ShardId) -> Result<Duration, MoveError> {
        let last = self.context.shards.len() - 1;
        if to.index() > last {
            return Err(MoveError::UnknownShard { last });
        }
        let _moving = self.move_lock.lock().await;
        let from = self.placement.borrow().assigned(&key).ok_or(MoveError::NotOpen)?;
        if from == to {
            return Ok(Duration::ZERO);
        }
        let topic = self.context.image.borrow().topic(&key.topic_id).map(|topic| topic.name.clone());
        if topic.as_deref().is_some_and(is_internal) {
            return Err(MoveError::InternalTopic);
        }
        self.call(from, |reply| PlacementUpdate::WaitUntilIdle { key, limit: IDLE_TIMEOUT, reply }).await?;
        let paused_at = now();
        let result = self.pause_and_hand_off(key, from, to).await;
        self.broadcast(|| PlacementUpdate::Resume).await;
        let pause = now() - paused_at;
        self.metrics.pause_micros.record_time(pause);
        let attempts = if result.is_ok() { &self.metrics.moved } else { &self.metrics.abandoned };
        attempts.increment();
        result?;
        let from = from.index();
        let to = to.index();
        info!(topic, partition = %key.partition, from, to, ?pause, "moved partition to another shard");
        Ok(pause)
    }

    /// Pauses all requests for a partition so that it can be detached, and returns the exclusive handoff lock.
    pub(super) async fn pause_and_drain(&self, key: TopicIdPartition, from: ShardId) -> Result<Permit, MoveError> {
        self.pause(key, Access::Append).await?;
        let limit = (self.context.config.wal.fallback_after / 2).clamp(DRAIN_TIMEOUT_MIN, DRAIN_TIMEOUT_MAX);
        // Fetches continue during the drain, because the followers have to acknowledge the last records.
        self.call(from, |reply| PlacementUpdate::Drain { key, limit, reply }).await?;
        let handoff = timeout(HANDOFF_STEP_TIMEOUT, self.context.handoff_lock.begin_handoff()).await;
        let handoff = handoff.map_err(|_| MoveError::Busy)?;
        self.pause(key, Access::Read).await?;
        Ok(handoff)
    }

    async fn pause_and_hand_off(&self, key: TopicIdPartition, from: ShardId, to: ShardId) -> Result<(), MoveError> {
        let _handoff = self.pause_and_drain(key, from).await?;
        let detached =
            self.call(from, |reply| PlacementUpdate::Detach { key, to, limit: HANDOFF_STEP_TIMEOUT, reply }).await?;
        let attach = ClusterUpdate::Placement(PlacementUpdate::Attach(Box::new(detached)));
        let attached = self.context.shards[to.index()].send(attach).await;
        self.placement.borrow_mut().assign(key, to);
        self.publish().await;
        attached.map_err(|_| MoveError::ShuttingDown)
    }

    /// Pauses requests on every shard. Afterwards, the owner's mailbox has all the requests that were not paused.
    async fn pause(&self, key: TopicIdPartition, access: Access) -> Result<(), MoveError> {
        let responses = self.request_from_all(|reply| PlacementUpdate::Pause { key, access, reply }).await;
        let all_paused = async {
            for response in responses {
                response.await.ok_or(MoveError::ShuttingDown)?;
            }
            Ok(())
        };
        timeout(HANDOFF_STEP_TIMEOUT, all_paused).await.unwrap_or(Err(MoveError::Busy))
    }

    pub(super) async fn call<T: Send>(
        &self,
        shard: ShardId,
        update: impl FnOnce(OneshotSender<Result<T, MoveError>>) -> PlacementUpdate,
    ) -> Result<T, MoveError> {
        let response = self.context.shards[shard.index()].request(|reply| ClusterUpdate::Placement(update(reply)));
        response.await.unwrap_or(Err(MoveError::ShuttingDown))
    }
}
