//! A leadership that another replica takes over although nothing is wrong (R15). What decides is in `replication::hand_over`.
//!
//! Path: `LeaderWanted` in the metadata, or a stop of this broker → closed to producers → AlterPartition with the next leader →
//! the partition's new record ends the role here.

use std::rc::Rc;
use std::time::Duration;

use sakia_metadata::event::LeaderWanted;
use sakia_replication::{HandOver, LeaderState, Proposed};
use tracing::debug;

use super::{Partition, Role, clock};
use crate::replica_manager::ReplicaManager;

impl Partition {
    /// The controller wants another replica to lead. Nothing if this one does not lead in that epoch (yet).
    pub(crate) fn leader_wanted(self: &Rc<Self>, shard: &ReplicaManager, wanted: &LeaderWanted) {
        let Role::Leader(leader) = &mut *self.role.borrow_mut() else { return };
        if leader.leader_epoch() == wanted.leader_epoch {
            let now = clock();
            leader.want_leader(wanted.to, now);
            self.hand_over(shard, leader, now);
        }
    }

    /// The broker stops, or gives its registration up: whoever can is to lead instead.
    pub(crate) fn leave(self: &Rc<Self>, shard: &ReplicaManager) {
        let Role::Leader(leader) = &mut *self.role.borrow_mut() else { return };
        let now = clock();
        leader.leave(now);
        self.hand_over(shard, leader, now);
    }

    /// Takes a move that is under way a step on.
    pub(crate) fn hand_over(self: &Rc<Self>, shard: &ReplicaManager, leader: &mut LeaderState, now: Duration) {
        let Some(proposal) = leader.hand_over(self.log.appended(), now) else { return };
        if let Proposed::Leader(HandOver { to, end }) = proposal.proposed {
            debug!(topic = %self.topic, partition = %self.key.partition, %to, %end, "handing over");
        }
        shard.proposals.add(self.clone(), proposal);
    }
}
