//! The background task in which a leader copies closed segments and deletes expired ones.
//!
//! A task belongs to one generation of its partition and stops when that ends (R7). A step that fails is not rolled
//! back: the next task, on this or a later leader, continues or cleans up.

use std::rc::Rc;

use sakia_io::{TaskPriority, spawn};
use sakia_protocol::ids::Uuid;
use sakia_remote::tiered::{CopiedSizes, RemoteLogEvent, SegmentState, SegmentUpdate};
use tracing::{debug, warn};

use crate::error::TieringError;
use crate::partitions::TieredPartition;
use crate::{TieredStorage, copier, expiration, gaps};

/// One pass over a partition by its current leader.
pub(crate) struct LeaderTask {
    pub(crate) service: Rc<TieredStorage>,
    pub(crate) state: Rc<TieredPartition>,
    pub(crate) generation: u64,
}

impl LeaderTask {
    /// Spawns a task if this broker leads the partition and no task is running for it.
    pub(crate) fn maybe_spawn(service: &Rc<TieredStorage>, state: &Rc<TieredPartition>) {
        // Segments are copied oldest first, so a backfill must finish before copying starts.
        let is_ready = state.partition.is_leader() && state.is_metadata_loaded() && !state.log().is_backfilling();
        if !is_ready || !service.handle.is_owned() || state.has_leader_task.replace(true) {
            return;
        }
        let task = Self { service: service.clone(), state: state.clone(), generation: state.generation() };
        spawn(TaskPriority::Background, async move {
            if let Err(error) = task.run().await
                && task.check_leader().is_ok()
            {
                task.report(&error);
            }
            task.state.has_leader_task.set(false);
        })
        .detach();
    }

    /// Logs a failure. One of the store affects all partitions alike, so it is left to the checker of the store.
    fn report(&self, error: &TieringError) {
        let topic = self.state.topic();
        let partition = self.state.key().partition;
        if let TieringError::Upload { source, .. } | TieringError::Store(source) = error {
            self.service.handle.report_failure(source);
            debug!(topic, %partition, %error, "failed to copy or delete remote segments; will retry");
        } else {
            warn!(topic, %partition, %error, "failed to copy or delete remote segments; will retry");
        }
    }

    /// Returns [`TieringError::NotLeader`] if the partition's role has changed since the task started.
    pub(crate) fn check_leader(&self) -> Result<(), TieringError> {
        let is_current = self.state.generation() == self.generation && self.state.partition.is_leader();
        if is_current { Ok(()) } else { Err(TieringError::NotLeader) }
    }

    /// Copies segments until none is left. A busy partition may never get there, so after each segment the task deletes
    /// expired segments and releases its permit to other partitions.
    async fn run(&self) -> Result<(), TieringError> {
        loop {
            let _permit = self.service.copy_permits.acquire_one().await;
            // A failed copy must not block deletion, and a failed deletion must not block copying.
            let copied = copier::copy_next_segment(self).await;
            self.check_leader()?;
            let deleted = self.delete_obsolete().await;
            if !copied? {
                return deleted;
            }
            if let Err(error) = deleted {
                self.check_leader()?;
                self.report(&error);
            }
        }
    }

    async fn delete_obsolete(&self) -> Result<(), TieringError> {
        // What may be deleted follows from the catalog, so that must be complete first.
        gaps::repair(self).await?;
        expiration::delete_expired_segments(self).await?;
        expiration::delete_unfinished_segments(self).await?;
        self.state.scanned_generation.set(Some(self.generation));
        expiration::release_remote_log(self).await
    }

    /// Publishes a segment's new state and waits until the local catalog reflects it.
    pub(crate) async fn publish_state(
        &self,
        id: Uuid,
        state: SegmentState,
        copied: Option<CopiedSizes>,
    ) -> Result<(), TieringError> {
        let change = SegmentUpdate { id, state, copied, broker: self.service.replicas.config.node_id };
        self.service.metadata_topic.publish(&self.state, &RemoteLogEvent::SegmentUpdated(change)).await
    }
}
