//! A leader whose topic is acknowledged by objects: how its bytes reach the bucket (R18).
//!
//! Path: its run is open (`opening`), and the leadership begins → `lend_run` → (combiner) → `in_bucket`.
//! Where `remote.wal.ack` is changed, `switch_ack` opens a run beside the replicas, or has them take over from it (R19).
//! `state_in_bucket` is written down with the stream, for who leads next without this log (R21).
//!
//! Invariant: ranges are lent in the order of their offsets from the start of the run on, each once; what memory no longer holds is read from
//! the disk again.

use std::rc::Rc;

use sakia_log::Lent;
use sakia_metadata::Image;
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_protocol::batch::{ScanEnd, scan};
use sakia_protocol::ids::Offset;
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::stream_checkpoint::LogState;
use sakia_replication::{AckRule, AckSwitch, Goal, IndexedSlice, LeaderState, Progressed, UploadProgress};
use tracing::info;

use crate::partition::leader::LEND_BYTES_MAX;
use crate::partition::{Partition, Role, clock};
use crate::replica_manager::ReplicaManager;

/// The same for one log: that of some thousand producers. Above it the log is left out.
pub(crate) const LOG_STATE_BYTES: usize = 256 << 10;

/// How far a leader's log is in the bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InRun {
    /// Where it begins in the bucket: at a batch, and above the start that it was opened with if retention was faster.
    begins: Offset,
    /// The next offset to lend.
    lent: Offset,
    /// Everything from the start of the run up to here stands there.
    end: Offset,
    state: RunState,
    /// Bytes that were lent and do not stand there yet.
    awaited: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RunState {
    /// It was opened beside replicas, and takes what the log held before from the disk. New records are uploaded as if there were no run.
    CatchingUp,
    /// It takes what is appended. Replicas confirm alone until it has reached this. Rule: R19.
    Levelling(Goal),
    /// It takes what is appended, and acks=all waits for it.
    Open,
    /// Replicas acknowledge again; what was lent is still on its way, and another run must not take it for its own.
    Ending,
}

/// What checkpoints of the stream were told of a log.
#[derive(Default)]
pub(crate) struct ToldState {
    /// Where it ended.
    end: Option<Offset>,
    /// How it stood at the last look, if the bucket lacked the end of it.
    next: Option<LogState>,
}

impl Partition {
    /// Whether the bucket holds the log, and neither another disk nor the slow store does.
    pub(crate) fn is_in_bucket_alone(&self) -> bool {
        let is_alone = matches!(&*self.role.borrow(), Role::Leader(leader) if leader.followers().is_empty());
        is_alone && !self.uses_tier() && self.run.get().is_some_and(|run| run.state == RunState::Open)
    }

    /// How such a log stood lately, at an end up to which the bucket holds it. Nothing where that was told.
    pub(crate) fn state_in_bucket(&self) -> Option<LogState> {
        let run = self.run.get()?;
        let mut told = self.told_state.borrow_mut();
        let stands = |log: &LogState| log.end <= run.end;
        let earlier = told.next.take().filter(stands);
        let present = (told.end != Some(self.log.appended())).then(|| self.log_state());
        let state = match present.filter(|log| log.encoded_length() <= LOG_STATE_BYTES) {
            Some(present) if stands(&present) => Some(present),
            // In a busy log the bucket always lacks something: the next look finds that it has this.
            present => {
                told.next = present;
                earlier
            }
        };
        told.end = state.as_ref().map(|log| log.end).or(told.end);
        state
    }

    fn log_state(&self) -> LogState {
        let epochs = self.log.with_epochs(|epochs| epochs.entries().iter().map(|one| (one.epoch, one.start)).collect());
        LogState {
            end: self.log.appended(),
            start: self.log.start(),
            epochs,
            producers: self.log.producer_snapshot().into(),
        }
    }

    /// What must have a record before acks=all is answered, as the partition and its topic stand.
    pub(crate) fn ack_rule(&self, record: &PartitionImage) -> AckRule {
        let Some(InRun { end: in_bucket, state, .. }) = self.present_run() else { return AckRule::Replicas };
        match (record.wal_ack, self.settings().wal_ack) {
            (WalAck::Object, WalAck::Object) => AckRule::Objects { in_bucket },
            (WalAck::Replica, _) if state != RunState::Open => AckRule::Replicas,
            _ => AckRule::Both { in_bucket },
        }
    }

    /// Bytes of this partition that the bucket is still to confirm.
    pub(crate) fn awaited_by_bucket(&self) -> usize {
        self.run.get().map_or(0, |run| run.awaited)
    }

    /// The run, if it takes what is appended.
    pub(crate) fn present_run(&self) -> Option<InRun> {
        self.run.get().filter(|run| matches!(run.state, RunState::Open | RunState::Levelling(_)))
    }

    fn unended_run(&self) -> Option<InRun> {
        self.run.get().filter(|run| run.state != RunState::Ending)
    }

    /// A leader learns that its run was opened, or is over.
    pub(crate) fn follow_run(&self, record: &PartitionImage) {
        match (self.run.get(), record.open_run()) {
            (None, Some(run)) => {
                let state = if record.wal_ack == WalAck::Object { RunState::Open } else { RunState::CatchingUp };
                self.run.set(Some(InRun { begins: run.start, lent: run.start, end: run.start, state, awaited: 0 }));
            }
            (Some(run), None) => {
                self.run.set((run.end < run.lent).then_some(InRun { state: RunState::Ending, ..run }));
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
    }

    /// Takes a switch of `remote.wal.ack` a step on. Rule: R19.
    pub(crate) fn switch_ack(self: &Rc<Self>, shard: &Rc<ReplicaManager>, leader: &mut LeaderState) {
        let (to, run) = (self.settings().wal_ack, self.run.get());
        // Runs are forgotten when replicas take over, and with them what the disk lacks.
        if to == WalAck::Replica && (run.is_none() || self.log.lacks_older()) {
            return;
        }
        if shard.wal_hooks.is_epoch_pending(&self.key) {
            // If a WAL epoch were closed before its requester saw it, the requester would wait for it forever.
            return;
        }
        let record_of = |image: &Image| image.partition(&self.key).cloned().map(Box::new);
        let start_of = |image: &Image| image.partition(&self.key)?.open_run().map(|run| run.start);
        match shard.with_image(start_of) {
            None if to == WalAck::Object && run.is_none() => {
                let record = shard.with_image(record_of);
                if let Some(record) = record.filter(|record| record.leader_epoch == leader.leader_epoch()) {
                    shard.wal_hooks.open_epoch(self, record);
                }
            }
            None => {}
            Some(start) => {
                let begins = run.map_or(start, |run| run.begins);
                if to == WalAck::Object && begins > self.lies_elsewhere() {
                    // What it left out was in the slow store, which the topic has left since.
                    return;
                }
                let switch = AckSwitch { to, log_start: begins };
                if let Some(proposal) = leader.switch_ack(switch, start, clock()) {
                    let (topic, partition) = (&self.topic, self.key.partition);
                    info!(topic, %partition, remote.wal.ack = to.name(), "whoever is to confirm acks=all has everything");
                    shard.proposals.add(self.clone(), proposal);
                }
            }
        }
    }

    /// Brings a run that was opened beside replicas to where the log is. Once that is in memory the run takes what is appended.
    pub(crate) fn catch_up(self: &Rc<Self>, shard: &Rc<ReplicaManager>) {
        let Some(run) = self.run.get() else { return };
        match run.state {
            RunState::CatchingUp | RunState::Levelling(_) if self.lacks_cold(run) => {
                self.run.set(Some(InRun { state: RunState::CatchingUp, ..run }));
                shard.wal_hooks.upload_from_disk(self);
            }
            RunState::CatchingUp => self.begin_levelling(shard, run),
            RunState::Levelling(_) | RunState::Open | RunState::Ending => {}
        }
    }

    fn begin_levelling(&self, shard: &Rc<ReplicaManager>, run: InRun) {
        let goal = Goal { end: self.log.appended(), until: clock() + shard.settings.wal.fallback_after };
        self.run.set(Some(InRun { state: RunState::Levelling(goal), ..run }));
        self.ask_bucket_if_level(shard);
    }

    /// Once a run keeps up with the log, acks=all waits for it as well: then the bucket soon has everything, and may take over.
    fn ask_bucket_if_level(&self, shard: &Rc<ReplicaManager>) {
        let Some(run) = self.run.get() else { return };
        let RunState::Levelling(goal) = run.state else { return };
        match goal.look(&(run.end..self.log.appended()), clock()) {
            Progressed::NotYet => {}
            Progressed::TooLate => self.begin_levelling(shard, run),
            Progressed::Level => {
                self.run.set(Some(InRun { state: RunState::Open, ..run }));
                self.set_ack_rule(AckRule::Both { in_bucket: run.end });
            }
        }
    }

    /// A late bucket keeps nobody waiting whose records replicas hold: they confirm alone until the run is level again. Rule: R19.
    pub(crate) fn leave_out_late_bucket(&self, shard: &Rc<ReplicaManager>) {
        let is_late = || self.upload.borrow().as_ref().is_some_and(UploadProgress::is_proving);
        let waits = |run: &InRun| run.state == RunState::Open && run.end < self.log.appended();
        let Some(run) = self.run.get().filter(|run| waits(run) && is_late()) else { return };
        let may_leave = match &*self.role.borrow() {
            Role::Leader(leader) => shard.with_image(|image| {
                let record = image.partition(&self.key).filter(|record| record.leader_epoch == leader.leader_epoch());
                record.is_some_and(|record| leader.may_ask_replicas_alone(record.wal_ack))
            }),
            Role::Idle | Role::Follower(_) => false,
        };
        if may_leave {
            info!(topic = self.topic, partition = %self.key.partition, "the bucket is late, acks=all waits for replicas alone");
            self.set_ack_rule(AckRule::Replicas);
            self.begin_levelling(shard, run);
        }
    }

    fn set_ack_rule(&self, rule: AckRule) {
        let moved = match &mut *self.role.borrow_mut() {
            Role::Leader(leader) => leader.set_ack_rule(rule, clock()),
            Role::Idle | Role::Follower(_) => None,
        };
        self.committed(moved);
    }

    /// Whether what comes next is not in memory, or was deleted.
    fn lacks_cold(&self, run: InRun) -> bool {
        run.lent < self.log.local_start() || self.log.is_cold(run.lent)
    }

    /// Lends what the bucket lacks. What finds no room goes on when something stands there, or at the next look.
    pub(crate) fn lend_run(self: &Rc<Self>, shard: &Rc<ReplicaManager>) {
        while let Some(run) = self.present_run().filter(|run| run.lent < self.log.appended()) {
            let Some(lent) = self.log.lend(run.lent, LEND_BYTES_MAX) else {
                return shard.wal_hooks.upload_from_disk(self);
            };
            if self.lend_in_run(shard, lent, shard.settings.wal.queue_bytes) == QueueSpace::Blocked {
                return;
            }
        }
    }

    /// Lends a range if no more than `queue_bytes` wait then.
    fn lend_in_run(&self, shard: &ReplicaManager, lent: Lent, queue_bytes: usize) -> QueueSpace {
        let role = self.role.borrow();
        let (Role::Leader(leader), Some(run)) = (&*role, self.unended_run()) else { return QueueSpace::Blocked };
        let is_next = lent.base == run.lent || is_planted(Planted::ForeignTailKept);
        assert!(is_next, "ranges of a run lie end to end: {} after {}", lent.base, run.lent);
        if !shard.bucket.take_room(lent.bytes.len(), run.awaited, queue_bytes) {
            return QueueSpace::Blocked;
        }
        self.run.set(Some(InRun { lent: lent.next, awaited: run.awaited + lent.bytes.len(), ..run }));
        // Followers wait for references only as long as for those of other topics.
        if let Some(upload) = self.upload.borrow_mut().as_mut().filter(|upload| upload.lent() < lent.next) {
            upload.lend(lent.next, clock());
        }
        shard.outbox.lend_gapless(self.ready_range(shard, leader, lent));
        QueueSpace::Available
    }

    /// Returns the next offset to enqueue in the current WAL epoch.
    pub(crate) fn next_upload_offset(&self) -> Option<Offset> {
        self.run.get().map(|run| run.lent)
    }

    /// Returns the next offset to enqueue if its records have to be read from disk.
    pub(crate) fn next_cold_upload_offset(&self) -> Option<Offset> {
        self.unended_run().filter(|run| self.lacks_cold(*run)).map(|run| run.lent)
    }

    /// Retention was faster: a run that nobody relies on yet begins where the log does now. Not while something before that is under way.
    pub(crate) fn skip_deleted_records(&self, to: Offset) -> QueueSpace {
        let Some(run) = self.run.get().filter(|run| run.lent < to) else { return QueueSpace::Available };
        if run.state != RunState::CatchingUp || run.end != run.lent {
            return QueueSpace::Blocked;
        }
        self.run.set(Some(InRun { begins: to, lent: to, end: to, ..run }));
        QueueSpace::Available
    }

    /// Enqueues batches that were read from disk. They fill at most half of the upload queue, so that they never cause
    /// an `acks=all` write to be rejected.
    ///
    /// # Errors
    /// How the scan ended, if a buffer does not consist of whole, valid batches.
    pub(crate) fn enqueue_from_disk(
        &self,
        shard: &ReplicaManager,
        buffers: Vec<sakia_io::Lease>,
    ) -> Result<QueueSpace, ScanEnd> {
        for mut buffer in buffers {
            let end = scan(&buffer).finish();
            if end != ScanEnd::Complete {
                return Err(end);
            }
            while !buffer.is_empty() {
                let lent = Lent::of(&buffer, LEND_BYTES_MAX);
                let len = lent.bytes.len();
                if self.lend_in_run(shard, lent, shard.settings.wal.queue_bytes / 2) == QueueSpace::Blocked {
                    return Ok(QueueSpace::Blocked);
                }
                buffer = buffer.slice(len..);
            }
        }
        Ok(QueueSpace::Available)
    }

    /// Whether a slice holds what the log had long before: nobody who follows asks for it, and the index is for the newest.
    pub(crate) fn is_catching_up(&self, slice: &IndexedSlice) -> bool {
        slice.object.is_gapless() && self.run.get().is_some_and(|run| run.state == RunState::CatchingUp)
    }

    /// A slice of the run stands in the bucket, and all before it.
    pub(crate) fn in_bucket(&self, shard: &Rc<ReplicaManager>, slice: &IndexedSlice) {
        let Some(run) = self.run.get() else { return };
        let is_next =
            slice.base == run.end || is_planted(Planted::ObjectOvertakes) || is_planted(Planted::ForeignTailKept);
        assert!(is_next, "the bucket holds a run without gaps: {} after {}", slice.base, run.end);
        let end = slice.next.max(run.end);
        let is_over = run.state == RunState::Ending && end >= run.lent;
        let stands = usize::try_from(slice.raw_length).expect("32 bits fit");
        self.run.set((!is_over).then_some(InRun { end, awaited: run.awaited.saturating_sub(stands), ..run }));
        if run.state == RunState::Ending {
            return;
        }
        let moved = match &mut *self.role.borrow_mut() {
            Role::Leader(leader) if leader.ack_rule().in_bucket().is_some() => leader.on_in_bucket(end, clock()),
            Role::Leader(_) | Role::Idle | Role::Follower(_) => None,
        };
        self.committed(moved);
        self.ask_bucket_if_level(shard);
        self.lend_rest(shard);
    }

    /// Lends again if something found no room.
    pub(crate) fn lend_rest(&self, shard: &ReplicaManager) {
        let has_rest = |run: InRun| run.state == RunState::CatchingUp || run.lent < self.log.appended();
        if self.unended_run().is_some_and(has_rest) {
            self.mark_ready(shard);
        }
    }
}

/// Whether more ranges can be enqueued for upload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueSpace {
    Available,
    /// Uploading resumes when an object is durable, or at the next maintenance pass.
    Blocked,
}
