//! The leader's part in mirroring: who may append to a topic, and what its mirror has last reported.
//!
//! See docs/design/mirror.md.

use sakia_config::{MirrorState, TopicConfig};
use sakia_io::Instant;
use sakia_log::{AppendOrigin, LogAppendInfo};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::mirror::HEARTBEAT_TIMEOUT;

use crate::partition::{LeaderAppendError, LocalReplica};

/// The last MirrorHeartbeat of a partition. A new leader has none until the next one arrives.
#[derive(Clone, Debug)]
pub struct MirrorProgress {
    pub source_end_offset: Option<Offset>,
    /// Why the partition is not being copied.
    pub error_message: Option<String>,
    pub received_at: Instant,
}

impl MirrorProgress {
    /// Returns the time until which the partition counts as being copied, or `None` if it is not.
    pub(crate) fn healthy_until(&self) -> Option<Instant> {
        self.error_message.is_none().then(|| self.received_at + HEARTBEAT_TIMEOUT)
    }
}

/// What a leader does with a batch that it does not reject.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Append,
    /// The batch is acknowledged, but takes no offset.
    Discard,
}

/// Decides whether a batch may be appended to a topic with this config.
pub(super) fn admit(config: &TopicConfig, origin: AppendOrigin) -> Result<Admission, LeaderAppendError> {
    match (config.mirror_state, origin) {
        (MirrorState::Mirroring, AppendOrigin::Mirror { .. }) => Ok(Admission::Append),
        (_, AppendOrigin::Mirror { .. }) => {
            Err(LeaderAppendError::rejected(ErrorCode::PolicyViolation, "The topic is not being mirrored."))
        }
        (MirrorState::None, _) | (MirrorState::Promoting, AppendOrigin::Marker(_)) => Ok(Admission::Append),
        // A local transaction can include the partition without having written to it. Its coordinator would repeat a
        // rejected marker forever.
        (MirrorState::Mirroring, AppendOrigin::Marker(_)) => Ok(Admission::Discard),
        (MirrorState::Mirroring, _) => {
            let source = &config.mirror_source;
            let message = format!("The topic is a read-only mirror of {source}. Run `sakia mirror promote`.");
            Err(LeaderAppendError::rejected(ErrorCode::PolicyViolation, message))
        }
        // Producers retry, so they need not wait until every leader has learned that the promotion is complete.
        (MirrorState::Promoting, _) => {
            let message = "The topic is being promoted. If this lasts, run `sakia mirror promote` again.";
            Err(LeaderAppendError::rejected(ErrorCode::LeaderNotAvailable, message))
        }
    }
}

/// The state of one leadership of a mirrored partition.
#[derive(Default)]
pub(crate) struct MirrorTracker {
    progress: Option<Box<MirrorProgress>>,
    /// The CRC of the last batch that this leader has appended.
    last_crc: Option<u32>,
}

impl MirrorTracker {
    /// Appends a mirrored batch. If it is not the first of its request, its predecessor must be the last batch of the
    /// log. Otherwise a request that began below the end could continue batches that its source no longer has.
    pub(super) fn append(
        &mut self,
        replica: &LocalReplica,
        batch: &CheckedBatch,
        previous_crc: Option<u32>,
        epoch: LeaderEpoch,
        now_ms: i64,
    ) -> Result<LogAppendInfo, LeaderAppendError> {
        if previous_crc.is_some() && previous_crc != self.last_crc {
            return Err(ErrorCode::OffsetOutOfRange.into());
        }
        let appended = replica.log.append_mirrored(batch, epoch, now_ms)?;
        self.last_crc = Some(batch.header().crc);
        Ok(appended)
    }

    /// Records a MirrorHeartbeat.
    ///
    /// # Errors
    /// `POLICY_VIOLATION` if the topic is not being mirrored. Neither this leader nor a later one then appends another
    /// mirrored batch.
    pub(crate) fn on_heartbeat(&mut self, replica: &LocalReplica, progress: MirrorProgress) -> Result<(), ErrorCode> {
        if replica.config().mirror_state != MirrorState::Mirroring {
            return Err(ErrorCode::PolicyViolation);
        }
        let known_end = self.progress.as_ref().and_then(|earlier| earlier.source_end_offset);
        let source_end_offset = progress.source_end_offset.or(known_end);
        self.progress = Some(Box::new(MirrorProgress { source_end_offset, ..progress }));
        Ok(())
    }

    pub(crate) fn progress(&self) -> Option<&MirrorProgress> {
        self.progress.as_deref()
    }
}
