//! The state of each partition, which its copier writes and the other threads read.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::mpsc::SyncSender;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sakia_client::{PartitionOffsets, TopicPartition};
use sakia_protocol::ids::TopicId;

use crate::position::CopyError;

/// How long a failure must last to be reported. A change of leader takes less.
const SILENT_FAILURE: Duration = Duration::from_secs(10);

/// The two topics between which a partition is copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TopicIds {
    pub(crate) source: TopicId,
    pub(crate) target: TopicId,
}

#[derive(Clone, Debug)]
pub(crate) struct PartitionProgress {
    pub(crate) ids: TopicIds,
    /// The log start offset and the high watermark of the source, when they were last seen.
    pub(crate) source: Option<Range<i64>>,
    /// The log start offset and the committed end of the copy, when they were last seen.
    pub(crate) copy: Option<Range<i64>>,
    /// The current failure, and when the first one since the last success occurred.
    failure: Option<(CopyError, Instant)>,
}

impl PartitionProgress {
    pub(crate) fn new(ids: TopicIds) -> Self {
        Self { ids, source: None, copy: None, failure: None }
    }

    /// Records a failure. A divergence is kept until the source is seen to have the copied log after all.
    pub(crate) fn fail(&mut self, error: CopyError) {
        if !self.has_diverged() || matches!(error, CopyError::Diverged(_)) {
            let since = self.failure.as_ref().map_or_else(Instant::now, |(_, since)| *since);
            self.failure = Some((error, since));
        }
    }

    pub(crate) fn succeed(&mut self) {
        self.failure = None;
    }

    pub(crate) fn has_diverged(&self) -> bool {
        matches!(self.failure, Some((CopyError::Diverged(_), _)))
    }

    /// Returns the failure if the user should know about it.
    pub(crate) fn lasting_failure(&self) -> Option<&CopyError> {
        let (error, since) = self.failure.as_ref()?;
        (self.has_diverged() || since.elapsed() >= SILENT_FAILURE).then_some(error)
    }

    /// Returns the offsets of the source and of the copy, if nothing puts in doubt that they are the same log.
    pub(crate) fn trusted_ranges(&self) -> Option<(&Range<i64>, &Range<i64>)> {
        self.source.as_ref().zip(self.copy.as_ref()).filter(|_| self.failure.is_none())
    }
}

/// What the threads of a mirror share.
pub(crate) struct SharedState {
    partitions: Mutex<BTreeMap<TopicPartition, PartitionProgress>>,
    messages: SyncSender<String>,
}

impl SharedState {
    pub(crate) fn new(messages: SyncSender<String>) -> Self {
        Self { partitions: Mutex::default(), messages }
    }

    /// Locks the progress of the partitions in this process's share.
    pub(crate) fn partitions(&self) -> MutexGuard<'_, BTreeMap<TopicPartition, PartitionProgress>> {
        // A panic of any thread ends the mirror.
        self.partitions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the progress of a partition, unless it is no longer copied between these topics.
    pub(crate) fn update<T>(
        &self,
        partition: &TopicPartition,
        ids: TopicIds,
        change: impl FnOnce(&mut PartitionProgress) -> T,
    ) -> Option<T> {
        self.partitions().get_mut(partition).filter(|progress| progress.ids == ids).map(change)
    }

    /// Returns the end of each copy that is known to be the same log as its source.
    pub(crate) fn trusted_ends(&self) -> PartitionOffsets {
        let partitions = self.partitions();
        partitions.iter().filter_map(|(key, progress)| Some((key.clone(), progress.trusted_ranges()?.1.end))).collect()
    }

    /// Passes a line to the user, or drops it if too many are waiting.
    pub(crate) fn log(&self, message: String) {
        let _ = self.messages.try_send(message);
    }
}
