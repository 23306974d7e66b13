//! From the cluster's metadata to the roles of this shard's partitions.
//!
//! Path: control shard → `replace_image`/`apply_events` (at once, in order) → `reconcile` (partitions are removed one after
//! another; logs are opened and roles begin and end several at a time) → the applied index, which the control shard reports.
//!
//! Invariant: a role is begun only under a registration of this broker that the image holds, so an epoch that was
//! assigned before it is never led (R2). One partition is brought to its role by one task at a time. Removals wait for
//! nobody but the disk, so whoever waits for a folder (`release`) gets it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use sakia_io::sync::notify::Wake;
use sakia_io::{Class, Reply, sleep, spawn};
use sakia_log::LogError;
use sakia_metadata::image::{ConfigResource, PartitionImage, Standing};
use sakia_metadata::{Event, Image};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, PartitionKey};
use tracing::error;

use super::{ReplicaListener, ReplicaManager};
use crate::cluster::messages::ControlMessage;
use crate::partition::read_replica::is_copied;

/// Logs of one shard that are opened at once: an opening waits for the disk again and again.
const LOGS_OPENED_AT_ONCE: usize = 8;

/// Pause before a partition that could not be opened is tried again; it doubles up to the longest.
const OPEN_RETRY_MIN: Duration = Duration::from_millis(100);
const OPEN_RETRY_MAX: Duration = Duration::from_mins(1);

/// Partitions whose role may have to change. Removals come first: a new topic may have the name of one that is gone.
#[derive(Default)]
pub(crate) struct Pending {
    removals: RefCell<BTreeSet<PartitionKey>>,
    keys: RefCell<BTreeSet<PartitionKey>>,
    /// Those that are being brought to their role.
    present: RefCell<BTreeSet<PartitionKey>>,
    wake: Wake,
    /// Who waits for the folder of a partition.
    releases: RefCell<Vec<(PartitionKey, Reply<()>)>>,
    /// Everything of some image was brought about once.
    has_settled: Cell<bool>,
    /// Partitions that could not be brought to their role, with the attempts so far: each is tried again.
    failed: RefCell<BTreeMap<PartitionKey, u32>>,
    /// Partitions whose logs lack something, which the controller does not know yet.
    lost: RefCell<BTreeSet<PartitionKey>>,
}

impl Pending {
    /// A partition is to be looked at: it stands in one of the sets, as the metadata wants it now.
    fn note(&self, key: PartitionKey, gone: Gone) {
        let (into, other) = match gone {
            Gone::Yes => (&self.removals, &self.keys),
            Gone::No => (&self.keys, &self.removals),
        };
        other.borrow_mut().remove(&key);
        into.borrow_mut().insert(key);
    }

    /// Counts the partitions that match `filter` and whose last attempt to open the log or change role failed.
    pub(crate) fn count_failed(&self, filter: impl Fn(&PartitionKey) -> bool) -> usize {
        self.failed.borrow().keys().filter(|key| filter(key)).count()
    }

    fn next_removal(&self) -> Option<PartitionKey> {
        self.take_first(&self.removals)
    }

    /// The next one whose role is not a removal, if there is room for another task.
    fn next_role(&self) -> Option<PartitionKey> {
        let has_room = self.present.borrow().len() < LOGS_OPENED_AT_ONCE;
        has_room.then(|| self.take_first(&self.keys)).flatten()
    }

    /// Takes the first of a set that no task is at, for a task.
    fn take_first(&self, set: &RefCell<BTreeSet<PartitionKey>>) -> Option<PartitionKey> {
        let mut present = self.present.borrow_mut();
        let key = set.borrow().iter().find(|key| !present.contains(*key)).copied()?;
        set.borrow_mut().remove(&key);
        present.insert(key);
        Some(key)
    }

    fn holds(&self, key: &PartitionKey) -> bool {
        [&self.present, &self.removals, &self.keys].into_iter().any(|set| set.borrow().contains(key))
    }

    fn is_empty(&self) -> bool {
        [&self.present, &self.removals, &self.keys].into_iter().all(|set| set.borrow().is_empty())
    }
}

/// Whether a partition is to be removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Gone {
    Yes,
    No,
}

/// What the metadata wants of one partition here.
enum Target {
    /// Nothing: the topic is gone, or this broker holds neither a replica nor a copy.
    Gone,
    /// A replica without role: nobody leads, or this broker is fenced.
    Idle,
    /// It leads.
    Lead { record: Box<PartitionImage>, my_epoch: BrokerEpoch },
    /// It follows.
    Follow { record: Box<PartitionImage>, leader: BrokerId },
}

impl ReplicaManager {
    /// The cluster as it is; whatever differs from what the shard knew is reconciled.
    pub(crate) fn replace_image(self: &Rc<Self>, index: MetadataIndex, image: &Image) {
        let before = self.image.replace(image.clone());
        self.topic_settings.borrow_mut().clear();
        self.metadata_index.set(Some(index));
        self.knows_cluster.raise();
        for topic in before.topics().filter(|topic| image.topic(&topic.id).is_none()) {
            self.listeners.notify(|listener| listener.on_topic_deleted(&topic.name));
        }
        let mine: Vec<PartitionKey> = self.with_image(|image| {
            image.partitions().map(|(key, _)| key).filter(|key| self.placement.owner(key) == self.id).collect()
        });
        let known: Vec<PartitionKey> = self.partitions.borrow().keys().copied().collect();
        self.note(mine.into_iter().chain(known));
        self.brokers_changed();
        self.pending.wake.wake();
    }

    /// What changed, in order.
    pub(crate) fn apply_events(self: &Rc<Self>, index: MetadataIndex, events: &[Event]) {
        for event in events {
            let touched = self.touched_by(event);
            self.image.borrow_mut().apply(index, event);
            match event {
                Event::TopicDeleted(event) => self.listeners.notify(|listener| listener.on_topic_deleted(&event.name)),
                Event::LeaderWanted(wanted) => {
                    if let Some(partition) = self.partition(&wanted.key) {
                        partition.leader_wanted(self, wanted);
                    }
                }
                _ => {}
            }
            if matches!(event, Event::ConfigsSet(_) | Event::TopicDeleted(_)) {
                self.topic_settings.borrow_mut().clear();
            }
            let after = self.touched_by(event);
            self.note(touched.into_iter().chain(after).filter(|key| self.placement.owner(key) == self.id));
            if matches!(event, Event::BrokerRegistered(_) | Event::BrokerStandingChanged(_) | Event::BrokerRemoved(_)) {
                self.brokers_changed();
            }
        }
        self.metadata_index.set(Some(index));
        self.pending.wake.wake();
    }

    fn note(&self, keys: impl Iterator<Item = PartitionKey>) {
        for key in keys {
            let gone = if matches!(self.target(&key), Target::Gone) { Gone::Yes } else { Gone::No };
            self.pending.note(key, gone);
        }
    }

    /// Partitions that an event may concern, as the image stands.
    fn touched_by(&self, event: &Event) -> Vec<PartitionKey> {
        let of_topic = |id| self.with_image(|image| image.topic(id).map(|topic| topic.keys().collect()));
        match event {
            Event::TopicCreated(event) => event.topic.keys().collect(),
            Event::TopicDeleted(event) => of_topic(&event.topic_id).unwrap_or_default(),
            Event::PartitionsAdded(event) => of_topic(&event.topic_id).unwrap_or_default(),
            Event::PartitionChanged(event) => vec![event.key],
            Event::ConfigsSet(event) => match &event.resource {
                ConfigResource::Topic(id) => of_topic(id).unwrap_or_default(),
                _ => self.partitions.borrow().keys().copied().collect(),
            },
            // This broker's own standing decides whether it has roles at all.
            Event::BrokerRegistered(event) if event.broker == self.settings.node_id => self.all_keys(),
            Event::BrokerStandingChanged(event) if event.broker == self.settings.node_id => self.all_keys(),
            _ => Vec::new(),
        }
    }

    fn all_keys(&self) -> Vec<PartitionKey> {
        self.with_image(|image| image.partitions().map(|(key, _)| key).collect())
    }

    /// Registrations of brokers that may join an ISR.
    pub(crate) fn live_brokers(&self) -> Vec<(BrokerId, BrokerEpoch)> {
        self.with_image(|image| {
            let live = image.brokers.iter().filter(|(_, broker)| broker.standing == Standing::Active);
            live.map(|(id, broker)| (*id, broker.epoch)).collect()
        })
    }

    fn brokers_changed(&self) {
        let live: BTreeMap<BrokerId, BrokerEpoch> = self.live_brokers().into_iter().collect();
        for partition in self.partitions.borrow().values() {
            partition.brokers_changed(self, &live);
        }
        self.listeners.notify(ReplicaListener::on_brokers_changed);
    }

    /// Brings partitions to where the metadata wants them, until the shard stops.
    pub(crate) async fn reconcile(self: Rc<Self>, applied: Arc<AtomicI64>) {
        loop {
            self.pending.wake.wait().await;
            while !self.stopping.get() {
                if let Some(key) = self.pending.next_removal() {
                    self.clone().bring_noted(key).await;
                } else if let Some(key) = self.pending.next_role() {
                    spawn(Class::Foreground, self.clone().bring_noted(key)).detach();
                } else {
                    break;
                }
            }
            if self.stopping.get() {
                if self.pending.present.borrow().is_empty() {
                    return;
                }
                continue;
            }
            if !self.pending.is_empty() {
                continue;
            }
            if let Some(index) = self.metadata_index.get().filter(|_| self.pending.lost.borrow().is_empty()) {
                self.pending.has_settled.set(true);
                applied.store(index.get(), Ordering::Release);
            }
            self.show_roles();
        }
    }

    /// Brings one partition to its role. What fails is tried again, unless the folder failed.
    async fn bring_noted(self: Rc<Self>, key: PartitionKey) {
        let brought = self.bring(key).await;
        self.pending.lost.borrow_mut().remove(&key);
        match brought {
            Ok(()) => drop(self.pending.failed.borrow_mut().remove(&key)),
            Err(error) => self.bring_failed(key, &error),
        }
        self.pending.present.borrow_mut().remove(&key);
        self.answer_releases();
        self.pending.wake.wake();
    }

    /// One partition that cannot be opened keeps no other from being served; whoever mends its files need not restart the
    /// broker.
    fn bring_failed(self: &Rc<Self>, key: PartitionKey, error: &LogError) {
        if self.stopping.get() {
            return;
        }
        let topic = self.with_image(|image| image.topic(&key.topic_id).map(|topic| topic.name.clone()));
        let topic = topic.unwrap_or_else(|| key.topic_id.to_string());
        let attempts = {
            let mut failed = self.pending.failed.borrow_mut();
            let attempts = failed.entry(key).or_default();
            *attempts += 1;
            *attempts
        };
        if let LogError::Offline(_) = error {
            error!(topic, partition = %key.partition, "a partition could not be brought to its role: {error}");
            self.folder_failed(key, error);
            return;
        }
        if let LogError::Lost { .. } = error {
            self.tell_loss(key);
        }
        let pause = OPEN_RETRY_MIN.saturating_mul(1 << attempts.min(16)).min(OPEN_RETRY_MAX);
        let seconds = pause.as_secs_f64();
        error!(topic, partition = %key.partition, attempts, seconds, "a partition could not be brought to its role, trying again: {error}");
        let shard = self.clone();
        spawn(Class::Foreground, async move {
            sleep(pause).await;
            let still_fails = shard.pending.failed.borrow().get(&key) == Some(&attempts);
            if still_fails {
                shard.look_again(key);
            }
        })
        .detach();
    }

    /// Rule: R3. This broker was taken for one that has all it had: it registers anew, as one that may not. Until then it takes
    /// no role with this log, and reports nothing as applied, so it is not served as a whole if it is not yet.
    fn tell_loss(&self, key: PartitionKey) {
        self.pending.lost.borrow_mut().insert(key);
        if let Some(broker_epoch) = self.registration() {
            // A full mailbox: the next attempt tells it again.
            let _ = self.control.try_send(ControlMessage::LogLost { broker_epoch });
        }
    }

    /// A partition may now be brought to what the metadata wants.
    pub(crate) fn look_again(&self, key: PartitionKey) {
        self.note(std::iter::once(key));
        self.pending.wake.wake();
    }

    /// Whether the metadata wants this broker to lead a partition in this epoch.
    pub(crate) fn leads(&self, key: &PartitionKey, leader_epoch: LeaderEpoch) -> bool {
        matches!(self.target(key), Target::Lead { record, .. } if record.leader_epoch == leader_epoch)
    }

    /// Lets the task that brings roles about look again.
    pub(crate) fn wake_reconcile(&self) {
        self.pending.wake.wake();
    }

    /// Whether every log that the metadata wants here was opened.
    pub(crate) fn is_complete(&self) -> bool {
        self.pending.has_settled.get() && self.pending.failed.borrow().is_empty()
    }

    /// A shard waits until nothing here uses the folder of this partition.
    pub(crate) fn release(&self, key: PartitionKey, reply: Reply<()>) {
        if !self.stopping.get() {
            self.pending.releases.borrow_mut().push((key, reply));
            self.answer_releases();
        }
    }

    /// The shard ends and lets nothing go any more. Whoever waits learns it from the reply that does not come.
    pub(crate) fn drop_releases(&self) {
        drop(self.pending.releases.take());
    }

    fn answer_releases(&self) {
        let waiting = self.pending.releases.take();
        let used = |key: &PartitionKey| self.pending.holds(key) || self.partitions.borrow().contains_key(key);
        let (kept, free): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|(key, _)| used(key));
        self.pending.releases.replace(kept);
        for (_, reply) in free {
            // The other shard may have ended.
            let _ = reply.send(());
        }
    }

    async fn bring(self: &Rc<Self>, key: PartitionKey) -> Result<(), LogError> {
        match self.target(&key) {
            Target::Gone => self.remove(key).await,
            Target::Idle => {
                if let Some(partition) = self.partition(&key) {
                    partition.idle(self);
                    self.listeners.notify(|listener| listener.on_resign_leadership(key));
                }
                Ok(())
            }
            Target::Lead { record, my_epoch } => {
                let partition = self.open(key).await?;
                let Some(partition) = partition else { return Ok(()) };
                partition.cut_ended().await;
                if partition.is_recovering() {
                    return Ok(());
                }
                if self.wal_hooks.needs_recovery(&partition, &record) {
                    self.listeners.notify(|listener| listener.on_resign_leadership(key));
                    self.wal_hooks.start_recovery(&partition, record);
                    return Ok(());
                }
                partition.lead(self, &record, my_epoch);
                self.listeners.notify(|listener| listener.on_become_leader(&partition, record.leader_epoch));
                Ok(())
            }
            Target::Follow { record, leader } => {
                let partition = self.open(key).await?;
                let Some(partition) = partition else { return Ok(()) };
                self.listeners.notify(|listener| listener.on_resign_leadership(key));
                partition.cut_ended().await;
                if !partition.is_recovering() {
                    partition.follow(self, &record, leader);
                }
                Ok(())
            }
        }
    }

    fn target(&self, key: &PartitionKey) -> Target {
        let me = self.settings.node_id;
        self.with_image(|image| {
            let Some(record) = image.partition(key) else { return Target::Gone };
            if !record.replicas.contains(&me) && !self.copies(image, key) {
                return Target::Gone;
            }
            let registration = image.brokers.get(&me).filter(|broker| broker.standing != Standing::Fenced);
            match (record.leader, registration) {
                (Some(leader), Some(broker)) if leader == me => {
                    Target::Lead { record: Box::new(record.clone()), my_epoch: broker.epoch }
                }
                (Some(leader), _) if leader != me => Target::Follow { record: Box::new(record.clone()), leader },
                _ => Target::Idle,
            }
        })
    }

    /// Whether this broker is a read replica that copies a partition.
    fn copies(&self, image: &Image, key: &PartitionKey) -> bool {
        let topic = image.topic(&key.topic_id).filter(|_| self.settings.wal.copies_kept.is_some());
        topic.is_some_and(|topic| is_copied(topic, &self.topic_settings(topic)))
    }

    /// Whether the controller may take this replica for one that holds everything that was acknowledged.
    pub(crate) fn may_be_elected(&self, key: &PartitionKey) -> bool {
        let me = self.settings.node_id;
        self.with_image(|image| image.partition(key).is_none_or(|record| record.is_eligible(me)))
    }
}
