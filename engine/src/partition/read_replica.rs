//! Read replicas: brokers that follow a partition without being assigned to it, to serve the consumers in their rack.
//!
//! A read replica is an ordinary follower that never joins the ISR. The leader redirects a consumer to it. A consumer
//! never gets an error because a read replica is missing records: it is redirected back to the leader instead.

use std::ops::ControlFlow::{self, Break, Continue};

use sakia_config::TopicConfig;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::image::{TopicImage, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_replication::read_replicas::{ReadReplicaAction, read_replica_action};
use tracing::info;

use super::follower::Follower;
use super::leader::Leader;
use super::messages::{ConsumerFetchParams, ConsumerReadResult, FetchPartitionData, PartitionRead, ReadStatus};
use super::{Partition, PartitionContext, clock};

/// Returns whether read replicas follow a topic. They follow only topics that are uploaded to the remote WAL, because
/// direct replication would cross zones.
#[must_use]
pub fn has_read_replicas(topic: &TopicImage, config: &TopicConfig) -> bool {
    let replicas = topic.partitions.first().map_or(0, |partition| partition.original_replicas().len());
    config.wal_ack == WalAck::Object || (config.remote_wal_enabled && replicas > 1 && !is_internal(&topic.name))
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
            self.read_replicas.nearest(fetch_offset, self.state.written_offset(), clock(), is_in_rack)
        })
    }
}

impl Follower {
    /// Accounts for `bytes` of directly replicated records that end at `end`. If a read replica has received too much
    /// that way, returns the offset at which it restarts its log instead of catching up.
    pub(super) fn maybe_skip_ahead(&mut self, partition: &Partition, bytes: u64, end: Offset) -> Option<Offset> {
        let leader_high_watermark =
            self.state.reported_high_watermark().filter(|_| partition.context.is_read_replica())?;
        if !self.read_replica.exceeds_direct_budget(bytes, end, leader_high_watermark) {
            return None;
        }
        self.read_replica.reset();
        partition.context.metrics.read_replica.resets.increment();
        info!(
            topic = %partition.topic,
            partition = %partition.key.partition,
            from = %partition.log.log_end_offset(),
            to = %leader_high_watermark,
            "read replica is skipping records that are not in the remote WAL"
        );
        Some(leader_high_watermark)
    }

    /// Forgets the leader's high watermark on a read replica, so that consumers do not wait for records that may never
    /// arrive.
    pub(super) fn on_leader_unavailable(&mut self, partition: &Partition) {
        if partition.context.is_read_replica() {
            self.state.on_leader_unreachable();
            partition.mark_fetches();
        }
    }
}

impl Partition {
    /// Breaks if this is a read replica that cannot serve `fetch_offset` now.
    pub(super) fn check_read_replica_has(
        &self,
        read: &PartitionRead,
        consumer: &ConsumerFetchParams,
        fetch_offset: Offset,
    ) -> ControlFlow<ConsumerReadResult> {
        let Some(mut follower) = self.follower_mut().filter(|_| self.context.is_read_replica()) else {
            return Continue(());
        };
        let readable_end = follower.state.readable_end();
        let reason = match read_replica_action(
            fetch_offset,
            (self.log.log_start_offset(), self.log.written_offset()),
            readable_end,
        ) {
            ReadReplicaAction::Serve => return Continue(()),
            ReadReplicaAction::RedirectToLeader => "not_in_log",
            ReadReplicaAction::Wait => {
                let target = follower
                    .state
                    .reported_high_watermark()
                    .map_or(fetch_offset, |committed| committed.max(fetch_offset));
                if !follower.read_replica.is_lagging(readable_end, target, clock()) {
                    // While records are missing, the fetch must read again to notice that the wait has become too long.
                    let status = if readable_end < Some(target) { ReadStatus::Complete } else { ReadStatus::CaughtUp };
                    return Break(self.empty_result(read.request_index, status));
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
        consumer: &ConsumerFetchParams,
        reason: &'static str,
    ) -> FetchPartitionData {
        self.context.metrics.read_replica.redirects.with(&[reason]).increment();
        self.redirect_to_leader(read.request_index, consumer)
            .unwrap_or_else(|| self.context.fetch_error(read, ErrorCode::NotLeaderOrFollower))
    }
}
