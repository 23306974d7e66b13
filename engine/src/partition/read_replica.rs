//! Copies of a partition (`replication::copies`): what its leader does for read replicas, and what a read replica does for consumers.
//!
//! Path: a read replica follows by `follow`, as a replica does; its fetches are answered by `lead`. A consumer of its zone → the leader
//! names the nearest copy → the read replica serves it, or names the leader.
//!
//! Invariant: a consumer gets no error because a copy lacks something: whoever cannot serve it names somebody who may.

use sakia_config::TopicSettings;
use sakia_metadata::image::{TopicImage, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_replication::LeaderState;
use sakia_replication::copies::{CopyRead, copy_read};
use tracing::info;

use super::{Partition, Role, clock};
use crate::partition::messages::{ConsumerReader, ReadResult};
use crate::replica_manager::ReplicaManager;

impl Partition {
    /// The copy that a consumer of another zone should read from.
    pub(crate) fn nearest_copy(
        &self,
        shard: &ReplicaManager,
        leader: &LeaderState,
        rack: &str,
        asked: Offset,
    ) -> Option<BrokerId> {
        if shard.settings.rack.as_deref() == Some(rack) {
            return None;
        }
        shard.with_image(|image| {
            let is_near = |broker: BrokerId| {
                let broker = image.brokers.get(&broker).filter(|broker| broker.is_active());
                broker.is_some_and(|broker| broker.rack.as_deref() == Some(rack))
            };
            self.copies.borrow().nearest(asked, leader.stored(), clock(), is_near)
        })
    }

    /// What a read replica answers in the place of records; `None` if its copy has them, or if this is no copy.
    pub(crate) fn instead_of_copy(
        &self,
        shard: &ReplicaManager,
        row: usize,
        consumer: &ConsumerReader,
        asked: Offset,
    ) -> Option<ReadResult> {
        shard.settings.wal.copies_kept?;
        let (served_below, told) = match &*self.role.borrow() {
            Role::Follower(follower) => (follower.served_below(), follower.told()),
            Role::Idle | Role::Leader(_) => return None,
        };
        let why = match copy_read(asked, (self.log.start(), self.log.stored()), served_below) {
            CopyRead::Serve => return None,
            CopyRead::Leader => "not_held",
            CopyRead::Wait => {
                let wanted = told.map_or(asked, |told| told.max(asked));
                if !self.own_copy.borrow_mut().lags(served_below, wanted, clock()) {
                    return Some(self.empty_row(row));
                }
                "behind"
            }
        };
        Some(self.send_to_leader(shard, row, consumer, why))
    }

    /// Names the leader to a consumer. Those without a zone ask for metadata.
    pub(crate) fn send_to_leader(
        &self,
        shard: &ReplicaManager,
        row: usize,
        consumer: &ConsumerReader,
        why: &'static str,
    ) -> ReadResult {
        shard.counters.copies.sent_to_leader.with(&[why]).increment();
        let instead = self.row_to_leader(shard, row, consumer);
        instead.unwrap_or_else(|| shard.redirect(&self.key, row, ErrorCode::NotLeaderOrFollower))
    }

    /// Record bytes came from the leader, up to `end`. Where the copy begins anew instead of taking more and more of them.
    pub(crate) fn begins_copy_at(&self, shard: &ReplicaManager, bytes: u64, end: Offset) -> Option<Offset> {
        shard.settings.wal.copies_kept?;
        let committed = match &*self.role.borrow() {
            Role::Follower(follower) => follower.told()?,
            Role::Idle | Role::Leader(_) => return None,
        };
        let mut copy = self.own_copy.borrow_mut();
        if !copy.owes_too_much(bytes, end, committed) {
            return None;
        }
        copy.begins_anew();
        shard.counters.copies.begun_anew.increment();
        info!(topic = %self.topic, partition = %self.key.partition, from = %self.log.appended(), to = %committed, "a copy leaves out what the bucket does not hold");
        Some(committed)
    }

    /// The leader is not heard, or does not lead any more: what it told is no reason to have consumers wait for more.
    pub(crate) fn leader_is_silent(&self, shard: &ReplicaManager) {
        if shard.settings.wal.copies_kept.is_some()
            && let Role::Follower(follower) = &mut *self.role.borrow_mut()
        {
            follower.on_silence();
        }
    }
}

/// Whether read replicas hold copies of a topic: of what its leaders put into the bucket. Record bytes would have to cross zones.
#[must_use]
pub fn is_copied(topic: &TopicImage, settings: &TopicSettings) -> bool {
    let replicas = topic.partitions.first().map_or(0, |partition| partition.replicas.len());
    settings.wal_ack == WalAck::Object || (settings.wal && replicas > 1)
}
