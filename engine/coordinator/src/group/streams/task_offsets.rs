//! The changelog offsets that members report for the tasks whose state they have on disk.
//!
//! They are hints for the assignor and for descriptions. They are not stored, and are dropped if there is no memory.

use std::collections::BTreeMap;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::streams_group_heartbeat::TaskOffset;

use super::Streams;
use super::task::Task;
use crate::group::modern::member::Member;
use crate::group::modern::update::{GroupUpdate, Rejection};

/// The estimated memory for the offset of a task, apart from the subtopology ID.
const OFFSET_BYTES: usize = 96;

/// For each task, the sum of the offsets in its changelog topics.
#[derive(Clone, Debug, Default)]
pub(super) struct TaskOffsets {
    pub(super) by_task: BTreeMap<Task, i64>,
    bytes: usize,
}

impl TaskOffsets {
    const NONE: Self = Self { by_task: BTreeMap::new(), bytes: 0 };

    pub(super) fn new(reported: &[TaskOffset]) -> Result<Self, Rejection> {
        let mut offsets = Self::default();
        for TaskOffset { subtopology_id, partition, offset } in reported {
            let task = Task { subtopology: subtopology_id.as_str().into(), partition: *partition };
            if offsets.by_task.insert(task, *offset).is_some() {
                let message = format!("Task {partition} of subtopology {subtopology_id} has more than one offset.");
                return Err(Rejection::new(ErrorCode::InvalidRequest, message));
            }
            offsets.bytes += OFFSET_BYTES + subtopology_id.len();
        }
        Ok(offsets)
    }
}

/// The latest offsets of one member.
#[derive(Clone, Debug, Default)]
pub(super) struct OffsetReport {
    /// How far the member's state has been restored or written.
    pub(super) offsets: TaskOffsets,
    /// Where the changelogs end, as far as the member knows.
    pub(super) end_offsets: TaskOffsets,
}

impl OffsetReport {
    fn bytes(&self) -> usize {
        self.offsets.bytes + self.end_offsets.bytes
    }
}

/// The reports of a group, by member ID.
#[derive(Clone, Debug, Default)]
pub(super) struct OffsetReports(BTreeMap<String, OffsetReport>);

impl OffsetReports {
    pub(super) fn of(&self, member_id: &str) -> &OffsetReport {
        static NO_REPORT: OffsetReport = OffsetReport { offsets: TaskOffsets::NONE, end_offsets: TaskOffsets::NONE };
        self.0.get(member_id).unwrap_or(&NO_REPORT)
    }

    /// Replaces those parts of a member's report that are not `None`.
    pub(super) fn record(
        &mut self,
        member_id: &str,
        offsets: Option<TaskOffsets>,
        end_offsets: Option<TaskOffsets>,
        update: &GroupUpdate<'_>,
    ) {
        if offsets.is_none() && end_offsets.is_none() {
            return;
        }
        let previous = self.0.remove(member_id).unwrap_or_default();
        let previous_bytes = previous.bytes();
        let report = OffsetReport {
            offsets: offsets.unwrap_or(previous.offsets),
            end_offsets: end_offsets.unwrap_or(previous.end_offsets),
        };
        // The reports are only hints, so they must not use the reserve that rebalances need.
        if update.broker_config.memory.admits_new(report.bytes().saturating_sub(previous_bytes)) {
            self.0.insert(member_id.to_owned(), report);
        }
    }

    /// Drops the reports of former members once there are more reports than members, which spares most heartbeats the
    /// search for them.
    pub(super) fn retain_members(&mut self, members: &BTreeMap<String, Member<Streams>>) {
        if self.0.len() > members.len() {
            self.0.retain(|member_id, _| members.contains_key(member_id));
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.values().map(OffsetReport::bytes).sum()
    }
}
