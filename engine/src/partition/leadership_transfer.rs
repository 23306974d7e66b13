//! Planned transfer of leadership to another in-sync replica (R15).
//!
//! A transfer starts when the controller asks for another leader or when this broker shuts down. The leader stops
//! accepting writes, waits until its successor has the whole log, and proposes the successor in an AlterPartition
//! request. The role ends when the new partition record arrives.

use std::time::Duration;

use sakia_metadata::event::LeaderTransferRequested;
use sakia_replication::{LeadershipTransfer, ProposalKind};
use tracing::debug;

use super::leader::Leader;
use super::{Partition, clock};

impl Leader {
    /// Proposes the successor if a transfer is in progress and the successor is ready.
    pub(super) fn maybe_transfer_leadership(&mut self, partition: &Partition, now: Duration) {
        let Some(proposal) = self.state.poll_transfer(partition.log.log_end_offset(), now) else { return };
        if let ProposalKind::Leader(LeadershipTransfer { to, end }) = proposal.kind {
            let (topic, partition) = (&partition.topic, partition.key.partition);
            debug!(%topic, %partition, successor = %to, log_end_offset = %end, "transferring leadership");
        }
        partition.propose(proposal);
    }
}

impl Partition {
    /// Starts a transfer that the controller requested. Ignored unless this replica leads in the request's epoch.
    pub(crate) fn transfer_leadership(&self, request: &LeaderTransferRequested) {
        let leader = self.leader_mut().filter(|leader| leader.state.leader_epoch() == request.leader_epoch);
        let Some(mut leader) = leader else { return };
        let now = clock();
        leader.state.request_transfer(request.to, now);
        leader.maybe_transfer_leadership(self, now);
    }

    /// Starts a transfer to any suitable replica, because the broker is shutting down or registering again.
    pub(crate) fn relinquish_leadership(&self) {
        let Some(mut leader) = self.leader_mut() else { return };
        let now = clock();
        leader.state.transfer_for_shutdown(now);
        leader.maybe_transfer_leadership(self, now);
    }
}
