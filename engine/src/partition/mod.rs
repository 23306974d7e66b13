//! One partition on its owner shard: its log, its role, who waits for it.
//!
//! Path: reading order `lead` (produce, replicas' fetches, the ISR), `follow` (bytes and slices from a leader), `read`
//! (consumers, questions), `start` (deleted records), `hand_over` (planned moves), `extend` (what an unclean leader takes from the bucket first),
//! `opening`, `run` and `older` (where objects confirm acks=all), `copy` (read replicas), `tiering` and `tier` (the slow store). This file: opening, changing roles, the writer.
//!
//! Invariant: one writer task per partition drives the log's writes; whatever an end that moved allows happens in
//! `after_stored`, in one place. Every change of role has a generation of its own (R7).

pub(crate) mod aborted_transactions;
pub mod delayed;
pub mod fallback_log;
pub mod follower;
pub mod last_stable_offset;
pub mod leader;
pub mod leadership_transfer;
pub mod log_start;
pub mod messages;
pub mod metrics;
pub mod object_ack;
pub mod read;
pub mod read_replica;
pub mod recovery;
pub mod remote_reader;
pub mod wal_hooks;

use sakia_config::internal_topics::WAL_METADATA_TOPIC;

use fallback_log::ByteLines;
pub(crate) use leader::{Appending, ReplicaRow};
pub(crate) use read::read_error;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Class, now, spawn};
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionKey};
use sakia_protocol::planted::{Planted, is_planted};

use tracing::info;

use crate::partition::delayed::{Reached, Until, Waiters};
use crate::partition::messages::FetcherMessage;
use crate::partition::metrics::PartitionFigures;
use crate::partition::metrics::TopicCounters;
use crate::replica_manager::ReplicaManager;
use sakia_config::TopicSettings;
use sakia_io::sync::notify::Wake;
use sakia_log::{Anew, Log};
use sakia_replication::copies::{Copies, OwnCopy};
use sakia_replication::follower::Following;
use sakia_replication::leader::PartitionChange;
use sakia_replication::read_replica::SentAway;
use sakia_replication::{FollowerState, IndexedSlice, LeaderState, Leadership, UploadProgress};

/// What a replica is at present.
pub(crate) enum Role {
    /// Neither: it has no leader, or its log folder failed.
    Idle,
    /// It leads.
    Leader(LeaderState),
    /// It follows.
    Follower(FollowerState),
}

/// A partition.
pub struct Partition {
    pub(crate) key: PartitionKey,
    pub(crate) topic: String,
    pub(crate) settings: RefCell<Rc<TopicSettings>>,
    pub(crate) log: Log,
    pub(crate) role: RefCell<Role>,
    pub(crate) upload: RefCell<Option<UploadProgress>>,
    /// Where objects are asked before acks=all is answered, and this broker leads: how far the bucket is.
    pub(crate) run: Cell<Option<object_ack::InRun>>,
    pub(crate) told_state: RefCell<object_ack::ToldState>,
    /// Followers that get record bytes at present although references are the rule.
    pub(crate) takes_bytes: RefCell<BTreeSet<BrokerId>>,
    pub(crate) byte_lines: RefCell<ByteLines>,
    pub(crate) waiters: RefCell<Waiters>,
    /// Consumers that were sent to a replica.
    pub(crate) sent_away: RefCell<SentAway>,
    /// Where it leads: how far read replicas are.
    pub(crate) copies: RefCell<Copies>,
    /// At a read replica: what is remembered of this copy.
    pub(crate) own_copy: RefCell<OwnCopy>,
    pub(crate) counters: TopicCounters,
    pub(crate) high_watermark: Cell<Offset>,
    pub(crate) generation: Cell<u64>,
    /// Where a follower's log started before a move that its checkpoint does not hold yet.
    pub(crate) kept_start: Cell<Option<Offset>>,
    pub(crate) is_dirty: Cell<bool>,
    /// The answer to a proposed ISR did not come: it is proposed again at the next look.
    pub(crate) isr_answer_lost: Cell<bool>,
    /// Slices that were read and are not all in the log yet. Bounded like the slices that wait (`WAITING_SLICES_MAX`).
    pub(crate) unindexed: RefCell<Vec<IndexedSlice>>,
    /// A slice that found no room in memory: it goes on when something was written.
    pub(crate) stalled: RefCell<Option<follower::Stalled>>,
    /// A truncation is under way: no role begins, nothing is appended.
    pub(crate) is_cutting: Cell<bool>,
    pub(crate) cut_over: Wake,
    /// Whether the log is being recovered from the remote WAL. No role begins meanwhile.
    pub(crate) is_recovering: Cell<bool>,
    /// The writer has ended: nothing more will be stored.
    pub(crate) has_ended: Cell<bool>,
    pub(crate) remote_reader: remote_reader::RemoteReaderSlot,
    /// What a log needs that goes on behind the slow store: found, and not begun with yet.
    pub(crate) beginning: RefCell<Option<Box<Anew>>>,
}

impl Partition {
    /// A partition over an open log, without a role.
    pub(crate) fn new(
        shard: &Rc<ReplicaManager>,
        key: PartitionKey,
        topic: &str,
        settings: Rc<TopicSettings>,
        log: Log,
        high_watermark: Offset,
    ) -> Rc<Self> {
        log.time_syncs(shard.counters.replicas.sync_micros.clone());
        let generation = shard.next_generation();
        let known = high_watermark.max(log.start()).min(log.stored());
        let partition = Rc::new(Self {
            key,
            topic: topic.to_owned(),
            settings: RefCell::new(settings),
            log,
            role: RefCell::new(Role::Idle),
            upload: RefCell::new(None),
            run: Cell::default(),
            told_state: RefCell::default(),
            takes_bytes: RefCell::default(),
            byte_lines: RefCell::default(),
            waiters: RefCell::default(),
            sent_away: RefCell::default(),
            copies: RefCell::default(),
            own_copy: RefCell::default(),
            counters: shard.counters.of_topic(topic),
            high_watermark: Cell::new(known),
            generation: Cell::new(generation),
            kept_start: Cell::default(),
            is_dirty: Cell::new(false),
            isr_answer_lost: Cell::new(false),
            unindexed: RefCell::default(),
            stalled: RefCell::new(None),
            is_cutting: Cell::new(false),
            cut_over: Wake::default(),
            is_recovering: Cell::default(),
            has_ended: Cell::new(false),
            remote_reader: shard.remote_reader.clone(),
            beginning: RefCell::default(),
        });
        shard.index.borrow_mut().open(key, generation);
        spawn(Class::Foreground, partition.clone().write(shard.clone())).detach();
        partition
    }

    /// What is counted of its topic.
    #[must_use]
    pub fn counters(&self) -> &TopicCounters {
        &self.counters
    }

    /// Which partition.
    #[must_use]
    pub fn key(&self) -> PartitionKey {
        self.key
    }

    /// Name of its topic.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Its log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// What is committed, as this replica knows it.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark.get()
    }

    /// Its topic's settings.
    #[must_use]
    pub fn settings(&self) -> Rc<TopicSettings> {
        self.settings.borrow().clone()
    }

    /// The topic's settings changed.
    pub(crate) fn set_settings(&self, shard: &Rc<ReplicaManager>, settings: Rc<TopicSettings>) {
        if *self.settings.borrow() == settings {
            return;
        }
        self.log.change_settings(shard.log_settings(&settings));
        self.tier_settings_changed(&settings);
        let moved = match &mut *self.role.borrow_mut() {
            Role::Leader(leader) => leader.set_min_insync(settings.min_insync, clock()),
            Role::Idle | Role::Follower(_) => None,
        };
        self.settings.replace(settings);
        self.committed(moved);
        self.switch_uploads(shard);
    }

    /// `remote.wal.storage.enable` of a topic that is led: what is appended from now on is uploaded, or not any more. What was lent
    /// stays on its way; followers get bytes until they stand where uploads begin (R12).
    pub(crate) fn switch_uploads(&self, shard: &Rc<ReplicaManager>) {
        let replicas = shard.with_image(|image| image.partition(&self.key).map_or(0, |record| record.replicas.len()));
        let wanted = matches!(&*self.role.borrow(), Role::Leader(_)) && self.uploads(shard, replicas);
        let present = self.upload.borrow().is_some();
        if wanted != present {
            // Without uploads record bytes are the rule, and nobody has fallen back to them.
            self.forget_bytes(shard);
            let upload = wanted.then(|| self.begin_uploads(shard));
            self.upload.replace(upload);
            self.waiters.borrow_mut().replicas_changed();
        }
    }

    /// Uploads begin where the log ends.
    pub(crate) fn begin_uploads(&self, shard: &ReplicaManager) -> UploadProgress {
        shard.bucket.begin_use();
        UploadProgress::new(self.log.appended(), shard.settings.wal.fallback_after)
    }

    /// Writes what was appended, one write in flight, until the folder fails or the log is closed.
    async fn write(self: Rc<Self>, shard: Rc<ReplicaManager>) {
        loop {
            match self.log.write_next().await {
                Ok(stored) => self.after_stored(&shard, stored),
                Err(error) => {
                    self.has_ended.set(true);
                    self.resign();
                    shard.folder_failed(self.key, &error);
                    return;
                }
            }
        }
    }

    /// The stored end moved: high watermark, waiters, the follower's next fetch.
    pub(crate) fn after_stored(self: &Rc<Self>, shard: &Rc<ReplicaManager>, stored: Offset) {
        let (moved, followed) = match &mut *self.role.borrow_mut() {
            Role::Leader(leader) => {
                let counted = if is_planted(Planted::MemoryEndCounted) { self.log.appended() } else { stored };
                (leader.on_stored(counted, clock()), None)
            }
            Role::Follower(follower) => (follower.on_stored(stored.min(follower.appended())), Some(follower.leader())),
            Role::Idle => (None, None),
        };
        self.waiters.borrow_mut().stored(stored);
        self.committed(moved);
        if let Some(leader) = followed {
            self.append_stalled(shard);
            self.follow_start(shard);
            self.report(shard, leader);
        } else if self.replicas_take_bytes() {
            self.waiters.borrow_mut().replicas_changed();
        }
    }

    /// The high watermark moved, if it did.
    pub(crate) fn committed(&self, moved: Option<Offset>) {
        if let Some(high_watermark) = moved {
            self.high_watermark.set(self.high_watermark.get().max(high_watermark));
            self.waiters.borrow_mut().high_watermark(high_watermark);
        }
    }

    /// Begins a leadership, or takes over what changed in it.
    pub(crate) fn lead(&self, shard: &Rc<ReplicaManager>, record: &PartitionImage, my_epoch: BrokerEpoch) {
        if let Role::Leader(leader) = &mut *self.role.borrow_mut()
            && leader.leader_epoch() == record.leader_epoch
        {
            let change = PartitionChange {
                partition_epoch: record.partition_epoch,
                isr: members(record),
                replicas: record.replicas.clone(),
            };
            let moved = leader.on_partition_change(change, clock());
            self.follow_run(record);
            let rule = self.ack_rule(record);
            if rule.asked() != leader.ack_rule().asked() {
                info!(topic = self.topic, partition = %self.key.partition, "acks=all waits for {}", rule.asked());
            }
            let moved = leader.set_ack_rule(rule, clock()).or(moved);
            self.committed(moved);
        }
        if self.leads_in(record.leader_epoch) {
            self.switch_uploads(shard);
            self.lend_rest(shard);
            return;
        }
        self.leave_role(shard);
        let behind_end = |slice: &IndexedSlice| slice.next > self.log.appended();
        shard.wal_hooks.slices_discarded(self.unindexed.take().into_iter().filter(behind_end).collect());
        let generation = self.begin_generation(shard);
        self.log.begin_epoch(record.leader_epoch);
        let stored = self.log.stored();
        self.follow_run(record);
        let leadership = Leadership {
            me: shard.settings.node_id,
            my_epoch,
            leader_epoch: record.leader_epoch,
            epoch_start: self.log.appended(),
            partition_epoch: record.partition_epoch,
            generation,
            replicas: record.replicas.clone(),
            isr: members(record),
            live: shard.live_brokers(),
            min_insync: self.settings().min_insync,
            lag_max: shard.settings.replica.lag_max,
            high_watermark: self.high_watermark.get().min(stored),
            stored,
            ack_rule: self.ack_rule(record),
        };
        let state = LeaderState::new(leadership, clock());
        // Not above what is stored, whatever was committed once: acks=all must not be answered by an old mark.
        self.high_watermark.set(state.high_watermark());
        let upload = self.uploads(shard, record.replicas.len()).then(|| self.begin_uploads(shard));
        self.upload.replace(upload);
        self.role.replace(Role::Leader(state));
        self.waiters.borrow_mut().changed();
        self.lend_rest(shard);
    }

    /// Whether a leader of it uploads. The metadata topic tells of objects and is never in one (R24); a partition without
    /// followers needs none, unless the bucket acknowledges what it holds.
    pub(crate) fn uploads(&self, shard: &ReplicaManager, replicas: usize) -> bool {
        if self.present_run().is_some() || self.settings().wal_ack == WalAck::Object {
            return shard.outbox.has_combiner();
        }
        self.settings().wal && shard.outbox.has_combiner() && replicas > 1 && self.topic != WAL_METADATA_TOPIC
    }

    /// Begins to follow. The same leadership again changes nothing.
    pub(crate) fn follow(&self, shard: &Rc<ReplicaManager>, record: &PartitionImage, leader: BrokerId) {
        if let Role::Follower(follower) = &*self.role.borrow()
            && follower.leader_epoch() == record.leader_epoch
            && follower.leader() == leader
        {
            return;
        }
        self.leave_role(shard);
        let generation = self.begin_generation(shard);
        let state = FollowerState::new(Following {
            leader,
            leader_epoch: record.leader_epoch,
            generation,
            appended: self.log.appended(),
            stored: self.log.stored(),
            high_watermark: self.high_watermark.get(),
        });
        self.high_watermark.set(state.high_watermark());
        self.role.replace(Role::Follower(state));
        self.report(shard, leader);
    }

    /// No role until the metadata says more: nobody leads, or the broker is fenced.
    pub(crate) fn idle(&self, shard: &Rc<ReplicaManager>) {
        if !matches!(&*self.role.borrow(), Role::Idle) {
            self.leave_role(shard);
            self.begin_generation(shard);
        }
    }

    /// Ends whatever role there is: waiters are told, the fetcher forgets the partition.
    pub(crate) fn leave_role(&self, shard: &Rc<ReplicaManager>) {
        let role = self.role.replace(Role::Idle);
        self.upload.replace(None);
        self.run.set(None);
        self.told_state.take();
        self.copies.take();
        self.own_copy.take();
        self.forget_bytes(shard);
        if let Role::Follower(follower) = role {
            let message = FetcherMessage::Unfollow { key: self.key, generation: follower.generation() };
            shard.outbox.tell_fetcher(follower.leader(), message);
        }
        self.waiters.borrow_mut().leadership_lost();
    }

    pub(crate) fn begin_generation(&self, shard: &ReplicaManager) -> u64 {
        let generation = shard.next_generation();
        self.generation.set(generation);
        self.unindexed.take();
        self.stalled.take();
        self.isr_answer_lost.set(false);
        shard.index.borrow_mut().open(self.key, generation);
        generation
    }

    /// Brokers were registered, fenced, unfenced or removed: a leader's view of who may join, and who reads.
    pub(crate) fn brokers_changed(&self, shard: &ReplicaManager, live: &BTreeMap<BrokerId, BrokerEpoch>) {
        self.copies.borrow_mut().retain(|broker| live.contains_key(&broker));
        let gone: Vec<BrokerId> =
            self.takes_bytes.borrow().iter().filter(|id| !live.contains_key(id)).copied().collect();
        for broker in gone {
            self.references_go_to(shard, broker);
        }
        if let Role::Leader(leader) = &mut *self.role.borrow_mut() {
            let followers: Vec<BrokerId> = leader.followers().iter().map(|follower| follower.broker).collect();
            for broker in followers {
                leader.on_broker_change(broker, live.get(&broker).copied());
            }
        }
    }

    /// Acknowledges nothing more (R6).
    pub(crate) fn resign(&self) {
        self.role.replace(Role::Idle);
        self.upload.replace(None);
        self.run.set(None);
        self.waiters.borrow_mut().leadership_lost();
    }

    pub(crate) fn leads_in(&self, epoch: LeaderEpoch) -> bool {
        matches!(&*self.role.borrow(), Role::Leader(leader) if leader.leader_epoch() == epoch)
    }

    /// Whether it leads.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        matches!(&*self.role.borrow(), Role::Leader(_))
    }

    /// Whether it leads and its ISR lacks an assigned replica.
    #[must_use]
    pub fn is_under_replicated(&self) -> bool {
        match &*self.role.borrow() {
            Role::Leader(leader) => leader.isr().len() < leader.followers().len() + 1,
            Role::Idle | Role::Follower(_) => false,
        }
    }

    /// Replicas in sync beyond those that acks=all needs, below 0 if there are too few; `None` where it does not lead, or none is needed.
    #[must_use]
    pub fn spare_replicas(&self) -> Option<isize> {
        match &*self.role.borrow() {
            Role::Leader(leader) => leader.spare_replicas(),
            Role::Idle | Role::Follower(_) => None,
        }
    }

    /// Committed records that this replica lacks.
    #[must_use]
    pub fn lag(&self) -> i64 {
        (self.high_watermark.get().get() - self.log.stored().get()).max(0)
    }

    /// What is shown of it where every partition is.
    #[must_use]
    pub fn figures(&self) -> PartitionFigures {
        PartitionFigures {
            bytes: i64::try_from(self.log.bytes()).unwrap_or(i64::MAX),
            segments: i64::try_from(self.log.segments()).unwrap_or(i64::MAX),
            start: self.log.start().get(),
            end: self.log.stored().get(),
        }
    }

    /// Waits for an end; at once if it is there.
    pub(crate) fn wait(&self, until: Until, end: Offset) -> Option<sakia_io::Answer<Reached>> {
        let reached = match until {
            Until::Stored => self.log.stored(),
            Until::HighWatermark => self.high_watermark.get(),
        };
        (reached < end).then(|| self.waiters.borrow_mut().wait(until, end))
    }

    /// Waits until everything appended is committed; `None` if it is, or if another broker leads.
    pub(crate) fn everything_committed(&self) -> Option<sakia_io::Answer<Reached>> {
        self.is_leader().then(|| self.wait(Until::HighWatermark, self.log.appended())).flatten()
    }

    /// Stops the partition: it has no role. The log can then be closed or deleted.
    pub(crate) fn stop(&self, shard: &Rc<ReplicaManager>) {
        self.leave_role(shard);
        self.begin_generation(shard);
        shard.index.borrow_mut().close(self.key);
    }

    /// Waits until no truncation is under way: a role begins only from an end that stands. One task waits: `reconcile`, and
    /// at the end of the shard whoever closes it.
    pub(crate) async fn cut_ended(&self) {
        while self.is_cutting.get() {
            self.cut_over.wait().await;
        }
    }
}

pub(crate) fn members(record: &PartitionImage) -> Vec<BrokerId> {
    record.isr.iter().map(|member| member.broker).collect()
}

/// Time as the rules of replication want it.
pub(crate) fn clock() -> Duration {
    now().as_duration()
}
