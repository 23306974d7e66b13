//! Group coordinators at work: what `groups` decides, done.
//!
//! Path: `api::groups` → the shard that leads the group's partition of `__consumer_offsets` → `Coordinators` (pure) → its
//! effects: answers go out, records are appended here with acks=all, and what waits for them is told when they are
//! committed.
//!
//! Invariant: records of one coordinator are appended in the order in which it gave them; an effect of an older
//! leadership is dropped (the coordinator that waited for it was resigned).

mod loading;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_coordinator::coordinators::Coordinators;
use sakia_coordinator::limits::RETENTION_LOOK;
use sakia_coordinator::{Append, Clock, Effects, GroupAnswer, GroupRecord, GroupRequest, GroupSettings, Ticket};
use sakia_io::sync::notify::Wake;
use sakia_io::{Class, Reply, Sender, now, sleep, spawn, timeout, wall_clock_ms};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, CheckedBatch, Compression, NewRecord};
use sakia_protocol::ids::{LeaderEpoch, PartitionIndex, PartitionKey};
use tracing::debug;

use super::partition::{Appending, Partition};
use crate::counters::replicas::GroupGauges;
use crate::partition::messages::{Acks, Refusal};
use crate::replica_manager::{ReplicaListener, ReplicaManager};
use crate::server::shard_metrics::number;

/// Bytes of records that a group coordinator puts into one batch; more go into several. One record above it is refused
/// MESSAGE_TOO_LARGE: no follower could get it.
const GROUP_BATCH_BYTES_MAX: usize = 16 << 20;
const _: () = assert!(GROUP_BATCH_BYTES_MAX < sakia_network::peer::PEER_ANSWER_BYTES_MAX / 2);

/// How long a commit of offsets or of a group's state may take until its members are told that it failed.
const OFFSETS_COMMIT_LIMIT: Duration = Duration::from_secs(5);

/// A group request for the coordinator of one `__consumer_offsets` partition.
pub struct CoordinatorRequest {
    pub key: PartitionKey,
    pub request: GroupRequest,
    pub reply: Reply<GroupAnswer>,
}

/// Coordinators of the `__consumer_offsets` partitions led on one shard.
pub struct CoordinatorRuntime {
    replicas: Rc<ReplicaManager>,
    /// The coordinator runtimes of all shards, by shard number.
    shards: Arc<[Sender<CoordinatorRequest>]>,
    coordinators: RefCell<Coordinators>,
    waiting: RefCell<BTreeMap<Ticket, Reply<GroupAnswer>>>,
    led: RefCell<BTreeMap<PartitionKey, LeaderEpoch>>,
    next_ticket: Cell<u64>,
    wake: Wake,
}

impl ReplicaListener for CoordinatorRuntime {
    fn on_become_leader(self: Rc<Self>, partition: &Rc<Partition>, epoch: LeaderEpoch) {
        self.lead(partition, epoch);
    }

    fn on_resign_leadership(self: Rc<Self>, key: PartitionKey) {
        self.resign(key);
    }

    fn on_topic_deleted(self: Rc<Self>, topic: &str) {
        let effects = self.coordinators.borrow_mut().on_topic_deleted(topic, clock());
        self.carry_out_all(effects);
    }
}

impl CoordinatorRuntime {
    /// No coordinators yet.
    #[must_use]
    pub fn new(replicas: Rc<ReplicaManager>, shards: Arc<[Sender<CoordinatorRequest>]>) -> Self {
        let groups = &replicas.settings.groups;
        let settings = GroupSettings {
            initial_rebalance_delay: groups.initial_delay,
            session_timeout_min: groups.session_min,
            session_timeout_max: groups.session_max,
            group_size_max: groups.members_max,
            offsets_retention: groups.offsets_retention,
            ..GroupSettings::default()
        };
        Self {
            replicas,
            shards,
            coordinators: RefCell::new(Coordinators::new(settings)),
            waiting: RefCell::default(),
            led: RefCell::default(),
            next_ticket: Cell::new(0),
            wake: Wake::default(),
        }
    }

    /// Sends a request to the shard that owns its partition, waiting for mailbox capacity. A request for this shard
    /// bypasses the mailbox. Returns `false` if the owning shard has stopped.
    pub(crate) async fn deliver(self: &Rc<Self>, request: CoordinatorRequest) -> bool {
        let owner = self.replicas.placement.owner(&request.key);
        if owner == self.replicas.id {
            self.handle(request);
            return true;
        }
        self.shards[owner.index()].send(request).await.is_ok()
    }

    /// Handles a request for a partition that this shard owns.
    pub(crate) fn handle(self: &Rc<Self>, CoordinatorRequest { key, request, reply }: CoordinatorRequest) {
        let ticket = Ticket(self.next_ticket.get());
        self.next_ticket.set(ticket.0 + 1);
        self.waiting.borrow_mut().insert(ticket, reply);
        let effects = self.coordinators.borrow_mut().handle(key.partition, ticket, request, clock());
        self.carry_out(key, effects);
    }

    /// A partition is led here: if it is one of the offsets topic, its coordinator loads.
    fn lead(self: &Rc<Self>, partition: &Rc<Partition>, epoch: LeaderEpoch) {
        if partition.topic() != OFFSETS_TOPIC {
            return;
        }
        let key = partition.key();
        if self.is_led(key, epoch) {
            return;
        }
        self.resign(key);
        debug!(partition = %key.partition, %epoch, "group coordinator loads");
        self.led.borrow_mut().insert(key, epoch);
        self.coordinators.borrow_mut().lead(key.partition);
        spawn(Class::Foreground, loading::load(self.clone(), partition.clone(), epoch)).detach();
    }

    /// A partition, of whichever topic, is no longer led here.
    fn resign(self: &Rc<Self>, key: PartitionKey) {
        if self.led.borrow_mut().remove(&key).is_some() {
            debug!(partition = %key.partition, "group coordinator resigns");
            let effects = self.coordinators.borrow_mut().resign(key.partition);
            self.carry_out(key, effects);
        }
    }

    /// Shows how many groups there are here.
    pub(crate) fn show(&self, gauges: &GroupGauges, shard: &str) {
        let (in_state, offsets) = self.coordinators.borrow().count();
        for (gauges, count) in gauges.in_state.iter().zip(in_state) {
            gauges.with(&[shard]).set(number(count));
        }
        gauges.groups.with(&[shard]).set(number(in_state.iter().sum()));
        gauges.offsets.with(&[shard]).set(number(offsets));
    }

    fn is_led(&self, key: PartitionKey, epoch: LeaderEpoch) -> bool {
        self.led.borrow().get(&key) == Some(&epoch)
    }

    /// Sends answers, appends records.
    fn carry_out(self: &Rc<Self>, key: PartitionKey, effects: Effects) {
        for (ticket, answer) in effects.answers {
            if let Some(reply) = self.waiting.borrow_mut().remove(&ticket) {
                let _ = reply.send(answer);
            }
        }
        for append in effects.appends {
            self.append(key, append);
        }
        self.wake.wake();
    }

    /// Appends at once, in order; the commit is awaited in a task of its own.
    fn append(self: &Rc<Self>, key: PartitionKey, append: Append) {
        let Some(epoch) = self.led.borrow().get(&key).copied() else { return };
        let number = append.number;
        let begun = begin(&self.replicas, key, &append);
        let runtime = self.clone();
        spawn(Class::Foreground, async move {
            let stored = match begun {
                Err(refusal) => Err(refusal.code),
                Ok((partition, appending)) => match timeout(OFFSETS_COMMIT_LIMIT, partition.settle(appending)).await {
                    Ok(outcome) => outcome.map(drop).map_err(|refusal| refusal.code),
                    Err(_) => Err(ErrorCode::RequestTimedOut),
                },
            };
            if let Err(code) = stored {
                debug!(partition = %key.partition, code = code.name(), "records of a group could not be stored");
            }
            if runtime.is_led(key, epoch) {
                let effects = runtime.coordinators.borrow_mut().append_finished(key.partition, number, stored, clock());
                runtime.carry_out(key, effects);
            }
        })
        .detach();
    }

    /// Lets coordinators act when their time has come, for ever.
    pub(crate) async fn keep_time(self: Rc<Self>) {
        loop {
            let deadline = self.coordinators.borrow().next_deadline();
            match deadline {
                None => self.wake.wait().await,
                Some(deadline) => {
                    let left = deadline.saturating_sub(now().as_duration());
                    let _ = timeout(left, self.wake.wait()).await;
                }
            }
            if deadline.is_none_or(|deadline| now().as_duration() < deadline) {
                continue;
            }
            let due = self.coordinators.borrow_mut().on_time(clock());
            self.carry_out_all(due);
        }
    }

    /// Forgets offsets past their retention, for ever.
    pub(crate) async fn keep_retention(self: Rc<Self>) {
        loop {
            sleep(RETENTION_LOOK).await;
            let expired = self.coordinators.borrow_mut().expire_offsets(clock());
            self.carry_out_all(expired);
        }
    }

    fn carry_out_all(self: &Rc<Self>, by_partition: Vec<(PartitionIndex, Effects)>) {
        let topic_id = self.replicas.with_image(|image| image.topic_named(OFFSETS_TOPIC).map(|topic| topic.id));
        // Without the topic its partitions are about to be resigned.
        let Some(topic_id) = topic_id else { return };
        for (partition, effects) in by_partition {
            self.carry_out(PartitionKey { topic_id, partition }, effects);
        }
    }
}

/// Puts the records of an append into the partition's log. Returns what to wait for: the last batch, which stands behind the others.
fn begin(
    shard: &Rc<ReplicaManager>,
    key: PartitionKey,
    append: &Append,
) -> Result<(Rc<Partition>, Appending), Refusal> {
    let partition = shard.partition(&key).ok_or_else(|| Refusal::code(ErrorCode::NotCoordinator))?;
    let (last, others) = batches(&append.records, wall_clock_ms())?;
    for batch in others {
        partition.produce(shard, &batch, Acks::All)?;
    }
    let appending = partition.produce(shard, &last, Acks::All)?;
    Ok((partition, appending))
}

/// The batches of some records: the last one, and those before it. Pure.
fn batches(records: &[GroupRecord], timestamp_ms: i64) -> Result<(CheckedBatch, Vec<CheckedBatch>), Refusal> {
    let unwritable = |error| Refusal::with_message(ErrorCode::UnknownServerError, format!("{error}"));
    let (mut batch, mut full) = (BatchBuilder::new(Compression::None), Vec::new());
    for record in records {
        let key = record.key().map_err(unwritable)?;
        let value = record.value().map_err(unwritable)?;
        let len = key.len() + value.as_ref().map_or(0, Bytes::len);
        if len > GROUP_BATCH_BYTES_MAX {
            return Err(Refusal::code(ErrorCode::MessageTooLarge));
        }
        if batch.records_len() + len > GROUP_BATCH_BYTES_MAX {
            full.push(std::mem::replace(&mut batch, BatchBuilder::new(Compression::None)).build());
        }
        batch.push(NewRecord { timestamp_ms, key: Some(&key), value: value.as_deref(), headers: &[] });
    }
    Ok((batch.build(), full))
}

fn clock() -> Clock {
    Clock { now: now().as_duration(), wall_ms: wall_clock_ms() }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use sakia_coordinator::records::{GroupState, MemberState};

    fn group_of(subscription: Bytes) -> GroupRecord {
        let member = MemberState {
            member_id: "m".to_owned(),
            instance_id: None,
            client_id: "c".to_owned(),
            client_host: "/10.0.0.1".to_owned(),
            rebalance_timeout: Duration::ZERO,
            session_timeout: Duration::ZERO,
            subscription,
            assignment: Bytes::new(),
        };
        let state = GroupState {
            protocol_type: "consumer".to_owned(),
            generation: 1,
            protocol: None,
            leader: None,
            state_since_ms: None,
            members: vec![member],
        };
        GroupRecord::Group { group_id: "g".to_owned(), state: Some(state) }
    }

    #[test]
    fn records_that_are_too_many_for_a_batch_go_into_several_and_one_that_is_too_large_is_refused() {
        let record = group_of(Bytes::from(vec![7; GROUP_BATCH_BYTES_MAX / 4]));
        let records: Vec<GroupRecord> = std::iter::repeat_n(record, 10).collect();
        let (last, others) = batches(&records, 1000).unwrap();
        let counts = others.iter().chain([&last]).map(|batch| batch.header().record_count);
        assert_eq!(counts.collect::<Vec<_>>(), [3, 3, 3, 1]);
        let too_large = group_of(Bytes::from(vec![7; GROUP_BATCH_BYTES_MAX]));
        let refused = batches(&[too_large], 1000).map(drop).unwrap_err();
        assert_eq!(refused.code, ErrorCode::MessageTooLarge);
    }
}
