//! Switches `remote.wal.ack` on a live leader, which changes whether replicas or the bucket back acks=all (R19).
//!
//! This module performs no I/O. After the config changes, the leader acknowledges only records that are both replicated
//! and uploaded ([`AckRule::Both`]). Once the new mode covers every acknowledged record, the leader proposes the switch
//! together with the current ISR. The outcome is either a rejection or a new partition record.
//!
//! The new mode must cover every acknowledged record from the proposal until its outcome is known. Only the partition
//! record shows whether the switch was committed. Before the proposal, the leader may stop waiting for a slow bucket.

use std::ops::Range;
use std::time::Duration;

use sakia_metadata::image::WalAck;
use sakia_protocol::ids::Offset;

use super::leader::{IsrProposal, LeaderState, ProposalKind};

/// Where a record must be written before an acks=all request is acknowledged. All records below `uploaded_offset` are
/// in the bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AckRule {
    /// On every in-sync replica.
    Replicas,
    /// On every in-sync replica and in the bucket.
    Both { uploaded_offset: Offset },
    /// In the bucket only (R18).
    Objects { uploaded_offset: Offset },
}

/// A proposed change of the ack mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AckSwitch {
    pub to: WalAck,
    pub log_start: Offset,
}

impl AckRule {
    /// Returns the offset below which all records are in the bucket, or `None` if this rule does not wait for the
    /// bucket.
    pub fn uploaded_offset(self) -> Option<Offset> {
        match self {
            Self::Replicas => None,
            Self::Both { uploaded_offset } | Self::Objects { uploaded_offset } => Some(uploaded_offset),
        }
    }

    /// Describes what this rule waits for, for log and error messages.
    pub fn description(self) -> &'static str {
        match self {
            Self::Replicas => "replicas",
            Self::Both { .. } => "replicas and the bucket",
            Self::Objects { .. } => "the bucket",
        }
    }

    /// Returns whether acknowledgements wait for the in-sync replicas.
    pub fn waits_for_replicas(self) -> bool {
        !matches!(self, Self::Objects { .. })
    }

    pub(super) fn with_uploaded_offset(self, end: Offset) -> Self {
        match self {
            Self::Replicas => panic!("this ack rule does not track the uploaded offset"),
            Self::Both { .. } => Self::Both { uploaded_offset: end },
            Self::Objects { .. } => Self::Objects { uploaded_offset: end },
        }
    }
}

/// The offset that uploads must reach, and by when, before acks=all starts to wait for the bucket as well as for
/// replicas. This keeps a slow or unavailable bucket from delaying records that are already replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UploadTarget {
    /// The offset below which all records must be in the bucket.
    pub end: Offset,
    /// The deadline, as time since broker start.
    pub deadline: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UploadTargetStatus {
    /// Uploads have caught up with the log.
    CaughtUp,
    /// The target has not been reached, but the deadline has not passed.
    Pending,
    /// The deadline has passed, so a new target is needed.
    Expired,
}

impl UploadTarget {
    /// Compares the range of offsets that are not yet uploaded with this target.
    pub fn check(self, missing: &Range<Offset>, now: Duration) -> UploadTargetStatus {
        if missing.is_empty() {
            UploadTargetStatus::CaughtUp
        } else if now > self.deadline {
            UploadTargetStatus::Expired
        } else if missing.start >= self.end {
            UploadTargetStatus::CaughtUp
        } else {
            UploadTargetStatus::Pending
        }
    }
}

impl LeaderState {
    /// Returns whether the leader may stop waiting for a slow bucket.
    ///
    /// This requires that the committed mode is `replica` and that no switch is pending. A pending switch may already
    /// be committed, in which case the bucket must hold every acknowledged record.
    pub fn can_ack_without_bucket(&self, committed_mode: WalAck) -> bool {
        let is_switching = self.pending.iter().any(|pending| matches!(pending.kind, ProposalKind::Ack(_)));
        committed_mode == WalAck::Replica && !is_switching
    }

    /// Proposes the switch if the new mode covers all committed records. The second argument is the first offset that
    /// the WAL epoch holds in the bucket.
    pub fn maybe_propose_ack_switch(
        &mut self,
        switch: AckSwitch,
        wal_epoch_start: Offset,
        now: Duration,
    ) -> Option<IsrProposal> {
        if self.transfer.is_some() || self.is_isr_pending() {
            return None;
        }
        let committed = self.high_watermark();
        let is_due = match (switch.to, self.ack_rule()) {
            // The config change has not reached this leader yet.
            (_, AckRule::Objects { .. }) => false,
            (WalAck::Object, AckRule::Both { uploaded_offset }) => {
                wal_epoch_start <= switch.log_start && uploaded_offset >= committed
            }
            // The log has not been uploaded yet.
            (WalAck::Object, AckRule::Replicas) => false,
            (WalAck::Replica, AckRule::Both { .. }) => {
                self.has_enough_replicas() && self.min_replicated_offset(now).is_some_and(|end| end >= committed)
            }
            // Acknowledgements already depend on replicas alone.
            (WalAck::Replica, AckRule::Replicas) => true,
        };
        if !is_due {
            return None;
        }
        self.propose_with_current_isr(ProposalKind::Ack(switch), now)
    }
}
