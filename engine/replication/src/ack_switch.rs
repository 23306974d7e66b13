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
use sakia_protocol::planted::{Planted, is_planted};

use super::leader::{IsrProposal, LeaderState, Proposed};

/// Where a record must be written before an acks=all request is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AckRule {
    /// On every in-sync replica.
    Replicas,
    /// On every in-sync replica and in the bucket.
    Both {
        /// The offset below which all records are in the bucket.
        in_bucket: Offset,
    },
    /// In the bucket only (R18).
    Objects {
        /// The offset below which all records are in the bucket.
        in_bucket: Offset,
    },
}

/// A proposed change of the ack mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AckSwitch {
    /// The new ack mode.
    pub to: WalAck,
    /// The leader's log start offset.
    pub log_start: Offset,
}

impl AckRule {
    /// Returns the offset below which all records are in the bucket, or `None` if this rule does not wait for the
    /// bucket.
    #[must_use]
    pub fn in_bucket(self) -> Option<Offset> {
        match self {
            Self::Replicas => None,
            Self::Both { in_bucket } | Self::Objects { in_bucket } => Some(in_bucket),
        }
    }

    /// Describes what this rule waits for, for log and error messages.
    #[must_use]
    pub fn asked(self) -> &'static str {
        match self {
            Self::Replicas => "replicas",
            Self::Both { .. } => "replicas and the bucket",
            Self::Objects { .. } => "the bucket",
        }
    }

    /// Returns whether acknowledgements wait for the in-sync replicas.
    #[must_use]
    pub fn asks_replicas(self) -> bool {
        !matches!(self, Self::Objects { .. })
    }

    pub(super) fn reached(self, end: Offset) -> Self {
        match self {
            Self::Replicas => panic!("this ack rule does not track the uploaded offset"),
            Self::Both { .. } => Self::Both { in_bucket: end },
            Self::Objects { .. } => Self::Objects { in_bucket: end },
        }
    }
}

/// The offset that uploads must reach, and by when, before acks=all starts to wait for the bucket as well as for
/// replicas. This keeps a slow or unavailable bucket from delaying records that are already replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Goal {
    /// The offset below which all records must be in the bucket.
    pub end: Offset,
    /// The deadline, as time since broker start.
    pub until: Duration,
}

/// The progress of uploads towards an [`UploadTarget`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progressed {
    /// Uploads have caught up with the log.
    Level,
    /// The target has not been reached, but the deadline has not passed.
    NotYet,
    /// The deadline has passed, so a new target is needed.
    TooLate,
}

impl Goal {
    /// Compares the range of offsets that are not yet uploaded with this target.
    #[must_use]
    pub fn look(self, lacks: &Range<Offset>, now: Duration) -> Progressed {
        match (lacks.start >= self.end, now <= self.until) {
            _ if lacks.is_empty() => Progressed::Level,
            (true, true) => Progressed::Level,
            (false, true) => Progressed::NotYet,
            (_, false) => Progressed::TooLate,
        }
    }
}

impl LeaderState {
    /// Returns whether the leader may stop waiting for a slow bucket.
    ///
    /// This requires that the committed mode is `replica` and that no switch is pending. A pending switch may already
    /// be committed, in which case the bucket must hold every acknowledged record.
    #[must_use]
    pub fn may_ask_replicas_alone(&self, confirms: WalAck) -> bool {
        let is_switching = self.pending.iter().any(|pending| matches!(pending.proposed, Proposed::Ack(_)));
        confirms == WalAck::Replica && !is_switching
    }

    /// Proposes the switch if the new mode covers all committed records. The second argument is the first offset that
    /// the WAL epoch holds in the bucket.
    pub fn switch_ack(&mut self, switch: AckSwitch, run_start: Offset, now: Duration) -> Option<IsrProposal> {
        if self.planned.is_some() || self.is_isr_pending() {
            return None;
        }
        let committed = self.high_watermark();
        let is_due = match (switch.to, self.ack_rule()) {
            // The config change has not reached this leader yet.
            (_, AckRule::Objects { .. }) => false,
            (WalAck::Object, _) if is_planted(Planted::SwitchedUncovered) => true,
            (WalAck::Object, AckRule::Both { in_bucket }) => run_start <= switch.log_start && in_bucket >= committed,
            // The log has not been uploaded yet.
            (WalAck::Object, AckRule::Replicas) => false,
            (WalAck::Replica, AckRule::Both { .. }) => {
                self.has_enough_replicas() && self.held_by_replicas(now).is_some_and(|end| end >= committed)
            }
            // Acknowledgements already depend on replicas alone.
            (WalAck::Replica, AckRule::Replicas) => true,
        };
        if !is_due {
            return None;
        }
        self.propose_beside(Proposed::Ack(switch), now)
    }
}
