//! Where a log starts: DeleteRecords moves it at the leader, and followers go after it.
//!
//! Path: DeleteRecords → the leader's log and its checkpoint → the metadata, if the bucket holds the log → the follower's next fetch → its
//! log and its checkpoint → the fetch after that, which says so → the answer.
//!
//! Invariant: whoever says that its log starts at an offset says so after a restart too. Else a replica that leads later would bring back
//! what was answered as deleted; and so would one that has lost its disk, and begins with the bucket.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Class, sleep, spawn, timeout};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use tracing::info;

use super::{Partition, Role};
use crate::partition::messages::Refusal;
use crate::replica_manager::ReplicaManager;

/// Between looks at the starts of followers.
const LOOK: Duration = Duration::from_millis(10);

impl Partition {
    /// Forgets everything below `before`, or what is committed. Gives the smallest start over all live replicas once that has
    /// reached it.
    pub(crate) async fn delete_records(
        self: Rc<Self>,
        shard: Rc<ReplicaManager>,
        before: Option<Offset>,
        limit: Duration,
    ) -> Result<Offset, Refusal> {
        let committed = match &*self.role.borrow() {
            Role::Leader(leader) => leader.high_watermark(),
            Role::Idle | Role::Follower(_) => return Err(Refusal::code(ErrorCode::NotLeaderOrFollower)),
        };
        let before = before.unwrap_or(committed);
        if before > committed {
            return Err(Refusal::code(ErrorCode::OffsetOutOfRange));
        }
        if before > self.log.start() {
            info!(topic = %self.topic, partition = %self.key.partition, %before, "records are deleted");
            self.log.advance_start(before);
            self.waiters.borrow_mut().replicas_changed();
        }
        // Even if the start is there already: somebody else may have moved it a moment ago.
        if !shard.write_checkpoint().await {
            return Err(Refusal::code(ErrorCode::KafkaStorageError));
        }
        let reached = async {
            shard.wal_hooks.commit_log_start(&self).await.map_err(Refusal::code)?;
            loop {
                let start = match &*self.role.borrow() {
                    Role::Leader(leader) => leader.low_watermark(self.log.start()),
                    Role::Idle | Role::Follower(_) => return Err(Refusal::code(ErrorCode::NotLeaderOrFollower)),
                };
                if start >= before {
                    return Ok(start);
                }
                sleep(LOOK).await;
            }
        };
        timeout(limit, reached).await.unwrap_or_else(|_| Err(Refusal::code(ErrorCode::RequestTimedOut)))
    }

    /// A follower's log starts where its leader's does, as far as it is committed here.
    pub(crate) fn follow_start(self: &Rc<Self>, shard: &Rc<ReplicaManager>) {
        let wanted = match &*self.role.borrow() {
            Role::Follower(follower) if !self.is_cutting.get() => follower.leader_log_start(),
            _ => None,
        };
        let (start, before) = (wanted.map(|start| start.min(self.high_watermark.get())), self.log.start());
        let Some(start) = start.filter(|start| *start > before) else { return };
        self.log.advance_start(start);
        if self.kept_start.get().is_none() {
            self.kept_start.set(Some(before));
            spawn(Class::Foreground, self.clone().keep_start(shard.clone())).detach();
        }
    }

    /// Has the new start written down; then the leader is told.
    async fn keep_start(self: Rc<Self>, shard: Rc<ReplicaManager>) {
        loop {
            let start = self.log.start();
            if !shard.write_checkpoint().await {
                return;
            }
            if self.log.start() == start {
                break;
            }
        }
        self.kept_start.set(None);
        let leader = match &*self.role.borrow() {
            Role::Follower(follower) => Some(follower.leader()),
            Role::Idle | Role::Leader(_) => None,
        };
        if let Some(leader) = leader {
            self.report(&shard, leader);
        }
    }

    /// Where this log starts, also after a restart.
    pub(crate) fn told_start(&self) -> Offset {
        self.kept_start.get().unwrap_or_else(|| self.log.start())
    }
}
