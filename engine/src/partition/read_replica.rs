//! Read replicas: brokers that follow a partition without being assigned to it, to serve the consumers in their rack.
//!
//! A read replica is an ordinary follower that never joins the ISR. The leader redirects a consumer to it. A consumer
//! never gets an error because a read replica is missing records: it is redirected back to the leader instead.

use std::ops::ControlFlow::{self, Break, Continue};

use sakia_config::TopicSettings;
use sakia_metadata::image::{TopicImage, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_replication::copies::{CopyRead, copy_read};
use tracing::info;

use super::follower::Follower;
use super::leader::Leader;
use super::messages::{ConsumerReadResult, ConsumerReader, FetchPartitionData, PartitionRead};
use super::{Partition, PartitionContext, clock};

/// Returns whether read replicas follow a topic. They follow only topics that are uploaded to the remote WAL, because
/// direct replication would cross zones.
#[must_use]
pub fn is_copied(topic: &TopicImage, config: &TopicSettings) -> bool {
    let replicas = topic.partitions.first().map_or(0, |partition| partition.replicas.len());
    config.wal_ack == WalAck::Object || (config.wal && replicas > 1)
}

impl Leader {
    /// Returns a read replica in `rack` that can serve `fetch_offset`, unless the leader is in that rack itself.
    pub(super) fn read_replica_in_rack(
        &self,
        context: &PartitionContext,
        rack: &str,
        fetch_offset: Offset,
    ) -> Option<BrokerId> {
        if context.config.rack.as_deref() == Some(rack) {
            return None;
        }
        context.metadata.with_image(|image| {
            let is_in_rack = |broker: BrokerId| {
                image
                    .brokers
                    .get(&broker)
                    .is_some_and(|broker| broker.is_active() && broker.rack.as_deref() == Some(rack))
            };
            self.read_replicas.nearest(fetch_offset, self.state.stored(), clock(), is_in_rack)
        })
    }
}

impl Follower {
    /// Accounts for `bytes` of directly replicated records that end at `end`. If a read replica has received too much
    /// that way, returns the offset at which it restarts its log instead of catching up.
    pub(super) fn maybe_skip_ahead(&mut self, partition: &Partition, bytes: u64, end: Offset) -> Option<Offset> {
        let leader_high_watermark = self.state.told().filter(|_| partition.context.is_read_replica())?;
        if !self.read_replica.owes_too_much(bytes, end, leader_high_watermark) {
            return None;
        }
        self.read_replica.begins_anew();
        partition.context.metrics.copies.begun_anew.increment();
        info!(
            topic = %partition.topic,
            partition = %partition.key.partition,
            from = %partition.log.appended(),
            to = %leader_high_watermark,
            "read replica is skipping records that are not in the remote WAL"
        );
        Some(leader_high_watermark)
    }

    /// Forgets the leader's high watermark on a read replica, so that consumers do not wait for records that may never
    /// arrive.
    pub(super) fn on_leader_unavailable(&mut self, partition: &Partition) {
        if partition.context.is_read_replica() {
            self.state.on_silence();
        }
    }
}

impl Partition {
    /// Breaks if this is a read replica that cannot serve `fetch_offset` now.
    pub(super) fn check_read_replica_has(
        &self,
        read: &PartitionRead,
        consumer: &ConsumerReader,
        fetch_offset: Offset,
    ) -> ControlFlow<ConsumerReadResult> {
        let Some(mut follower) = self.follower_mut().filter(|_| self.context.is_read_replica()) else {
            return Continue(());
        };
        let readable_end = follower.state.served_below();
        let reason = match copy_read(fetch_offset, (self.log.start(), self.log.stored()), readable_end) {
            CopyRead::Serve => return Continue(()),
            CopyRead::Leader => "not_held",
            CopyRead::Wait => {
                let target = follower.state.told().map_or(fetch_offset, |committed| committed.max(fetch_offset));
                if !follower.read_replica.lags(readable_end, target, clock()) {
                    return Break(self.empty_fetch_data(read.row).into());
                }
                "behind"
            }
        };
        Break(self.redirect_from_read_replica(read, consumer, reason).into())
    }

    /// Sends a consumer back to the leader. One without a rack gets an error that makes it refresh its metadata.
    pub(super) fn redirect_from_read_replica(
        &self,
        read: &PartitionRead,
        consumer: &ConsumerReader,
        reason: &'static str,
    ) -> FetchPartitionData {
        self.context.metrics.copies.sent_to_leader.with(&[reason]).increment();
        self.redirect_to_leader(read.row, consumer)
            .unwrap_or_else(|| self.context.fetch_error(read, ErrorCode::NotLeaderOrFollower))
    }
}
