//! Keeps the totals of a coordinator's groups up to date, so that neither metrics nor the memory budget scan them.

use std::collections::BTreeMap;

use super::membership::{Group, GroupState};
use crate::memory::StateCharge;

/// The numbers of groups and committed offsets.
#[derive(Clone, Debug, Default)]
pub struct GroupCounts {
    pub by_state: BTreeMap<GroupState, usize>,
    pub offsets: usize,
}

/// What a group has contributed to the totals when it was last counted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Footprint {
    state: GroupState,
    offsets: usize,
    pub(super) bytes: usize,
}

#[derive(Debug)]
pub(super) struct GroupUsage {
    pub(super) counts: GroupCounts,
    charge: StateCharge,
}

impl GroupUsage {
    pub(super) fn new(charge: StateCharge) -> Self {
        Self { counts: GroupCounts::default(), charge }
    }

    pub(super) fn bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Counts a group after it was created or changed.
    pub(super) fn update(&mut self, group_id: &str, group: &mut Group) {
        let footprint =
            Footprint { state: group.membership.state(), offsets: group.offsets.len(), bytes: group.bytes(group_id) };
        *self.counts.by_state.entry(footprint.state).or_default() += 1;
        self.counts.offsets += footprint.offsets;
        let previous_bytes = self.subtract_counts(group.footprint.replace(footprint));
        self.charge.resize(self.bytes() + footprint.bytes - previous_bytes);
    }

    pub(super) fn remove(&mut self, group: &Group) {
        let bytes = self.subtract_counts(group.footprint);
        self.charge.resize(self.bytes() - bytes);
    }

    /// Returns the footprint's bytes.
    fn subtract_counts(&mut self, footprint: Option<Footprint>) -> usize {
        let Some(Footprint { state, offsets, bytes }) = footprint else { return 0 };
        *self.counts.by_state.get_mut(&state).expect("the group was counted in this state") -= 1;
        self.counts.offsets -= offsets;
        bytes
    }
}
