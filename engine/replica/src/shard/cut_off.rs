//! Decides where a broker that is *cut off* sends its clients. This module performs no I/O.
//!
//! The metadata of such a broker is frozen, so it can only presume what the rest of the cluster has done. A wrong guess
//! is harmless, because the client reaches a broker that knows better. See docs/design/unresponsive-brokers.md.

use std::collections::BTreeSet;

use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_protocol::ids::BrokerId;

/// What a broker knows that has lost the controllers and at least half of the brokers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CutOff {
    /// The brokers that do not respond, or for which this one is fenced.
    pub(crate) lost: BTreeSet<BrokerId>,
    /// The lost brokers whose machines refuse connections. They are presumed to have replaced no leader.
    pub(crate) stopped: BTreeSet<BrokerId>,
    /// Whether the broker cannot add to its WAL stream, because a successor has sealed it (R13) or the bucket is lost too.
    pub(crate) has_lost_stream: bool,
}

impl CutOff {
    /// Returns the brokers that presumably still form the cluster.
    pub fn lost_brokers(&self) -> impl Iterator<Item = BrokerId> {
        self.lost.difference(&self.stopped).copied()
    }

    /// Returns the lost broker that presumably leads the partition, or `None` if the partition needs none of them.
    ///
    /// No ISR shrinks without a controller, so a leader that has lost an in-sync follower commits nothing. In object
    /// mode it needs no followers, and continues for as long as the bucket takes its writes.
    pub fn presumed_leader(&self, partition: &PartitionImage) -> Option<BrokerId> {
        let leader = partition.leader?;
        if self.lost.contains(&leader) {
            return Some(leader);
        }
        let may_lead = |broker: &BrokerId| self.lost.contains(broker) && !self.stopped.contains(broker);
        let follower = partition.isr.iter().map(|member| member.broker).find(may_lead);
        match partition.wal_ack {
            WalAck::Replica => follower,
            WalAck::Object => follower.or_else(|| self.lost_brokers().next()).filter(|_| self.has_lost_stream),
        }
    }
}
