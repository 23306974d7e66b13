//! The state of a partition reassignment (KIP-455), and the condition under which it completes.
//!
//! The controller and the partition's leader evaluate the same condition. If the leader is being removed, it transfers
//! its leadership once the condition holds, and the controller completes the reassignment in the same log entry.

use sakia_protocol::ids::BrokerId;

use crate::image::PartitionImage;

impl PartitionImage {
    /// Returns the replicas that remain when the reassignment in progress, if any, has completed.
    pub fn target_replicas(&self) -> &[BrokerId] {
        let removing = self.reassignment.as_ref().map_or(0, |reassignment| reassignment.removing.len());
        &self.replicas[..self.replicas.len().saturating_sub(removing)]
    }

    /// Returns the replicas that the partition had before the reassignment in progress, if any.
    pub fn original_replicas(&self) -> &[BrokerId] {
        self.reassignment.as_ref().map_or(&self.replicas, |reassignment| &reassignment.original)
    }

    pub fn is_adding(&self, broker: BrokerId) -> bool {
        self.reassignment.as_ref().is_some_and(|reassignment| reassignment.adding.contains(&broker))
    }

    pub fn is_removing(&self, broker: BrokerId) -> bool {
        self.reassignment.as_ref().is_some_and(|reassignment| reassignment.removing.contains(&broker))
    }

    /// Returns whether the ISR is smaller than the replica set, not counting the replicas that are being added.
    pub fn is_under_replicated(&self) -> bool {
        self.isr.len() < self.original_replicas().len()
    }

    /// Returns whether a reassignment is in progress whose target replicas are sufficiently in sync to complete it.
    ///
    /// As in Kafka, the ISR must contain every new replica and at least one target replica. If the replication
    /// factor decreases, it must contain every target replica. A return to the original replicas is a
    /// cancellation, which requires only that no acknowledged record is lost.
    pub fn is_reassignment_caught_up(&self) -> bool {
        let Some(reassignment) = &self.reassignment else { return false };
        let target = self.target_replicas();
        let in_isr = |broker: &BrokerId| self.in_isr(*broker);
        if reassignment.adding.is_empty() && target.len() == reassignment.original.len() {
            return self.can_revert_reassignment();
        }
        let shrinks = target.len() < reassignment.original.len();
        let required = if shrinks { target } else { &reassignment.adding };
        target.iter().any(in_isr) && required.iter().all(in_isr)
    }

    /// Returns whether the original replicas suffice: one of them is in sync, or the partition relies on no other.
    pub fn can_revert_reassignment(&self) -> bool {
        let original = self.original_replicas();
        let mut relied_on =
            self.isr.iter().map(|member| &member.broker).chain(&self.elr).chain(&self.last_known_leader);
        original.iter().any(|broker| self.in_isr(*broker)) || relied_on.all(|broker| original.contains(broker))
    }
}
