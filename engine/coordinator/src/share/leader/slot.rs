//! The life of a share-partition at its leader: it is loaded, used, stored, and forgotten when nothing needs it.

use std::collections::VecDeque;
use std::time::Duration;

use sakia_protocol::ids::Offset;

use super::messages::{LeaderCommand, LoadId, LoadedState};
use super::partition::{DeliveryConfig, SharePartition};
use crate::Ticket;
use crate::share::state::count_offsets;

/// The estimated memory for a share-partition without deliveries.
pub(super) const SLOT_BYTES: usize = 768;

#[derive(Debug, Default)]
pub(super) struct Slot {
    /// The number of sessions that have the partition.
    pub(super) sessions: usize,
    /// The memory that has been charged for the slot.
    pub(super) bytes: usize,
    /// The load that is in progress or, if `loaded` is set, has finished.
    pub(super) load: Option<LoadId>,
    pub(super) loaded: Option<LoadedPartition>,
}

impl Slot {
    pub(super) fn is_unused(&self) -> bool {
        self.sessions == 0 && self.loaded.as_ref().is_none_or(LoadedPartition::is_idle)
    }
}

#[derive(Debug)]
pub(super) struct LoadedPartition {
    pub(super) id: LoadId,
    pub(super) records: SharePartition,
    state_epoch: i32,
    stored_version: u64,
    /// The version that is being written. Changes that happen meanwhile share the next write.
    writing: Option<u64>,
    /// Nothing is acquired until this version is stored.
    required_version: u64,
    /// The requests that wait until a version is stored, in ascending order.
    acknowledgers: VecDeque<(u64, Ticket)>,
    is_writing_dead_letters: bool,
    /// The end of the records that the latest read could have returned.
    pub(super) readable_end: Offset,
    /// Whether the log may have changed since that read began.
    pub(super) has_log_changed: bool,
    /// A time at or before the expiry of the first lock.
    pub(super) timer: Option<Duration>,
}

impl LoadedPartition {
    pub(super) fn new(id: LoadId, loaded: &LoadedState, config: &DeliveryConfig) -> Self {
        Self {
            id,
            records: SharePartition::new(loaded.start_offset, &loaded.state, config),
            state_epoch: loaded.state_epoch,
            stored_version: 0,
            writing: None,
            required_version: 0,
            acknowledgers: VecDeque::new(),
            is_writing_dead_letters: false,
            readable_end: Offset::ZERO,
            has_log_changed: true,
            timer: None,
        }
    }

    fn is_idle(&self) -> bool {
        self.is_stored() && !self.is_writing_dead_letters && self.records.next_deadline().is_none()
    }

    fn is_stored(&self) -> bool {
        self.stored_version == self.records.version()
    }

    /// Returns the offset at which to read, and how many records a read can be expected to give to fetches.
    pub(super) fn next_read(&mut self, config: &DeliveryConfig) -> Option<(Offset, usize)> {
        let (from, lockable) =
            self.records.next_fetch(config).filter(|_| self.stored_version >= self.required_version)?;
        let records = count_offsets(&(from..self.readable_end)).max(self.has_log_changed.into()).min(lockable);
        (records > 0).then_some((from, records))
    }

    /// Pauses deliveries until a write has shown that the state is still current.
    pub(super) fn verify(&mut self) {
        self.records.touch();
        self.required_version = self.records.version();
    }

    /// Makes a request wait until the current version is stored. Returns `false` if it is stored already.
    ///
    /// Even an acknowledgement that has changed nothing must wait. It may repeat one whose write has failed.
    pub(super) fn wait_until_stored(&mut self, ticket: Ticket) -> bool {
        if !self.is_stored() {
            self.acknowledgers.push_back((self.records.version(), ticket));
        }
        !self.is_stored()
    }

    /// Starts the writes that are due, to the share coordinator and to the dead-letter queue.
    pub(super) fn start_writes(&mut self, commands: &mut Vec<LeaderCommand>) {
        if self.writing.is_none() && !self.is_stored() {
            self.writing = Some(self.records.version());
            let state = self.records.to_stored();
            commands.push(LeaderCommand::Write { id: self.id, state_epoch: self.state_epoch, state });
        }
        let letters =
            if self.is_writing_dead_letters { Vec::new() } else { self.records.dead_letters(self.stored_version) };
        if !letters.is_empty() {
            self.is_writing_dead_letters = true;
            commands.push(LeaderCommand::WriteDeadLetters(self.id, letters));
        }
    }

    /// Returns the requests whose acknowledgements the write has stored or, if it has failed, all that wait.
    pub(super) fn finish_write(&mut self, is_stored: bool) -> Vec<Ticket> {
        let version = self.writing.take().expect("the host reports each write once");
        if !is_stored {
            // A change of leader would deliver everything again that is acknowledged while writes fail.
            self.required_version = self.records.version();
            return self.take_acknowledgers();
        }
        self.stored_version = version;
        let count = self.acknowledgers.partition_point(|(awaited, _)| *awaited <= version);
        self.acknowledgers.drain(..count).map(|(_, ticket)| ticket).collect()
    }

    pub(super) fn take_acknowledgers(&mut self) -> Vec<Ticket> {
        self.acknowledgers.drain(..).map(|(_, ticket)| ticket).collect()
    }

    pub(super) fn finish_dead_letters(&mut self) {
        self.is_writing_dead_letters = false;
    }
}
