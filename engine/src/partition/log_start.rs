//! Where a log starts: DeleteRecords moves it at the leader, and followers go after it.
//!
//! Path: DeleteRecords → the leader's log and its checkpoint → the metadata, if the bucket holds the log → the follower's next fetch → its
//! log and its checkpoint → the fetch after that, which says so → the answer.
//!
//! Invariant: whoever says that its log starts at an offset says so after a restart too. Else a replica that leads later would bring back
//! what was answered as deleted; and so would one that has lost its disk, and begins with the bucket.

use std::rc::Rc;
use std::time::Duration;

use sakia_controller::command::NewRun;
use sakia_io::{Class, sleep, spawn, timeout};
use sakia_metadata::image::{PartitionImage, Run};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use tracing::info;

use super::{Partition, Role};
use crate::messages::{Refusal, RunPlace};
use crate::remote_wal::object_ack::recovery::ask_for_run;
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
            self.tell_start(&shard).await?;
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

    /// Objects hold what was deleted until they are deleted themselves, and may be all that is left of a log: the metadata says where it
    /// starts. Rule: R17.
    pub(crate) async fn tell_start(&self, shard: &ReplicaManager) -> Result<(), Refusal> {
        // A run that is not seen yet may have been asked for with an earlier start.
        while self.awaits_run.get() {
            sleep(LOOK).await;
        }
        let (log_start, elsewhere) = (self.log.start(), self.wal_retained_from(shard));
        let record = shard.with_image(|image| image.partition(&self.key).cloned());
        let record = record.filter(|record| self.leads_in(record.leader_epoch));
        let record = record.ok_or_else(|| Refusal::code(ErrorCode::NotLeaderOrFollower))?;
        let is_news = record.log_start < log_start || has_passed(&record, elsewhere);
        let Some(&Run { bucket, broker_epoch, incarnation, first_object, leader_epoch, start, .. }) =
            record.open_run().filter(|_| is_news)
        else {
            return Ok(());
        };
        let place = RunPlace { bucket, broker_epoch, incarnation, first_object };
        let run = NewRun { key: self.key, leader_epoch, first_object, start, log_start, elsewhere };
        match ask_for_run(shard, place, run).await {
            ErrorCode::None => Ok(()),
            // Nobody knows whether it lasts: the client asks again.
            _ => Err(Refusal::code(ErrorCode::RequestTimedOut)),
        }
    }

    /// Whether the metadata still has runs of which this leader needs nothing. Until it forgets them their objects stay (R22).
    pub(crate) fn has_runs_to_forget(&self, shard: &ReplicaManager) -> bool {
        let elsewhere = self.wal_retained_from(shard);
        self.is_leader()
            && shard.with_image(|image| image.partition(&self.key).is_some_and(|record| has_passed(record, elsewhere)))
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

/// Whether the run after the first one begins where the bucket is not asked for any more.
fn has_passed(record: &PartitionImage, elsewhere: Offset) -> bool {
    record.runs.get(1).is_some_and(|next| next.start <= elsewhere)
}
