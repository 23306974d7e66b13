//! Runs the leader of one share group.
//!
//! Events change the leader at once, and wake the group's task, which polls it. The events of one turn of the executor
//! therefore share their reads and writes. Each command runs as a task of its own, and reports its result as an event.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use sakia_config::ShareGroupConfig;
use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_coordinator::Ticket;
use sakia_coordinator::group::metadata::ClientPrincipal;
use sakia_coordinator::share::leader::{DeliveryConfig, LeaderCommand, ShareGroupLeader, ShareResponse};
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::either;
use sakia_io::{OneshotSender, TaskPriority, maybe_yield, now, oneshot, spawn, timeout};
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_metrics::Counter;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, MetadataIndex, TopicIdPartition};
use sakia_security::Principal;
use sakia_security::authorizer::{Authorizer, Requester};
use usize_cast::IntoUsize;

use super::reads::LogReader;
use super::relay::{RelayedMember, RelayedRequest, Upstreams};
use super::{ShareCall, ShareFetchManager, ShareOrigin, ShareReply, dead_letters, state};
use crate::replica_manager::ReplicaManager;

pub(super) struct LedGroup {
    pub(super) id: String,
    pub(super) manager: Rc<ShareFetchManager>,
    pub(super) reader: LogReader,
    pub(super) upstreams: Upstreams,
    leader: RefCell<ShareGroupLeader>,
    config: RefCell<Rc<ShareGroupConfig>>,
    /// The metadata from which `config` was read.
    config_index: Cell<Option<MetadataIndex>>,
    replies: RefCell<BTreeMap<Ticket, OneshotSender<ShareReply>>>,
    last_ticket: Cell<u64>,
    changed: Notify,
    /// Count the first deliveries and the repeated ones.
    deliveries: [Counter; 2],
}

impl LedGroup {
    /// Creates the group and its task, which removes it from the manager once it is unused.
    pub(super) fn start(manager: Rc<ShareFetchManager>, id: String) -> Rc<Self> {
        let config = read_config(&manager.replicas, &id);
        let group = Rc::new(Self {
            id,
            reader: LogReader::default(),
            upstreams: Upstreams::default(),
            leader: RefCell::new(ShareGroupLeader::new(delivery_config(&config), manager.memory.clone())),
            config: RefCell::new(Rc::new(config)),
            config_index: Cell::new(manager.replicas.metadata().index()),
            replies: RefCell::default(),
            last_ticket: Cell::new(0),
            changed: Notify::default(),
            deliveries: ["first", "repeated"].map(|attempt| manager.metrics.deliveries.with(&[attempt])),
            manager,
        });
        spawn(TaskPriority::Foreground, group.clone().run()).detach();
        group
    }

    /// Returns the group's current config, and passes a changed one to the leader.
    pub(super) fn config(&self) -> Rc<ShareGroupConfig> {
        let replicas = &self.manager.replicas;
        if self.config_index.replace(replicas.metadata().index()) != replicas.metadata().index() {
            self.reader.retain(|key| is_leader(replicas, key));
            let config = read_config(replicas, &self.id);
            if config != **self.config.borrow() {
                self.update(|leader| leader.set_config(delivery_config(&config)));
                self.config.replace(Rc::new(config));
            }
        }
        self.config.borrow().clone()
    }

    /// Reports an event to the leader.
    pub(super) fn update<T>(&self, event: impl FnOnce(&mut ShareGroupLeader) -> T) -> T {
        let mut leader = self.leader.borrow_mut();
        let sessions = leader.session_count();
        let result = event(&mut leader);
        self.manager.sessions.replace(sessions, leader.session_count());
        self.changed.notify();
        result
    }

    pub(super) fn on_connection_closed(&self, connection_id: u64) {
        self.update(|leader| leader.on_connection_closed(connection_id));
        self.upstreams.close_orphans(&self.leader.borrow());
    }

    pub(super) fn handle(self: &Rc<Self>, call: ShareCall, reply: OneshotSender<ShareReply>) {
        let ShareCall { request, principal, remote_client, origin, .. } = call;
        let lock_duration = self.config().lock_duration.duration();
        let replicas = &self.manager.replicas;
        if self.leader.borrow().would_open_session(&request) && self.manager.is_full() {
            self.manager.metrics.session_limit.record_reached();
            let _ = reply.send(ShareReply { response: Err(ErrorCode::ShareSessionLimitReached), lock_duration });
            return;
        }
        if request.fetch.is_some() {
            self.reader.set_client(request.connection_id, remote_client);
        }
        self.last_ticket.update(|last| last + 1);
        let ticket = Ticket(self.last_ticket.get());
        let member = match origin {
            ShareOrigin::Direct => None,
            ShareOrigin::SameZone(client) => Some(RelayedMember::of(&request, client)),
            ShareOrigin::Relay(interrupted) => {
                let group = self.clone();
                detach(async move {
                    interrupted.await;
                    group.update(|leader| leader.end_wait(ticket, now().as_duration()));
                });
                None
            }
        };
        let may_close_session = request.session_epoch < 0;
        let access = ReadAccess::new(replicas, principal.as_ref());
        let resolve = |key: &TopicIdPartition| replicas.with_image(|image| access.resolve(image, key));
        let foreign = self.update(|leader| leader.handle(ticket, request, &resolve, now().as_duration()));
        let reply = match member.and_then(|member| RelayedRequest::plan(self, ticket, &member, foreign)) {
            Some(relayed) => self.relay(relayed, reply),
            None => reply,
        };
        self.replies.borrow_mut().insert(ticket, reply);
        if may_close_session {
            self.upstreams.close_orphans(&self.leader.borrow());
        }
    }

    /// Starts to relay a request. Returns the sender for the local part of its reply.
    fn relay(self: &Rc<Self>, request: RelayedRequest, reply: OneshotSender<ShareReply>) -> OneshotSender<ShareReply> {
        let (local_reply, local) = oneshot();
        let group = self.clone();
        detach(async move {
            if let Some(merged) = request.complete(&group, local).await {
                let _ = reply.send(merged);
            }
        });
        local_reply
    }

    async fn run(self: Rc<Self>) {
        loop {
            for partition in self.reader.take_changed() {
                self.leader.borrow_mut().on_log_changed(partition);
            }
            let commands = self.leader.borrow_mut().poll(now().as_duration());
            for command in commands {
                self.execute(command);
                maybe_yield().await;
            }
            if self.leader.borrow().is_unused() {
                self.manager.groups.borrow_mut().remove(&self.id);
                return;
            }
            let event = either(self.changed.wait(), self.reader.wait_for_change());
            let deadline = self.leader.borrow().next_deadline();
            match deadline {
                Some(deadline) => drop(timeout(deadline.saturating_sub(now().as_duration()), event).await),
                None => drop(event.await),
            }
        }
    }

    fn execute(self: &Rc<Self>, command: LeaderCommand) {
        let group = self.clone();
        match command {
            LeaderCommand::Respond(ticket, response) => self.respond(ticket, response),
            LeaderCommand::Read(reads) => detach(async move {
                let results = group.reader.read(&group.manager, &reads, group.config().isolation).await;
                group.update(|leader| leader.finish_reads(results, now().as_duration()));
            }),
            LeaderCommand::Load(id) => detach(async move {
                let result = state::load(&group, id).await;
                group.update(|leader| leader.finish_load(id, result));
            }),
            LeaderCommand::Write { id, state_epoch, state } => detach(async move {
                let result = state::store(&group, id, state_epoch, state).await;
                group.update(|leader| leader.finish_write(id, result));
            }),
            LeaderCommand::WriteDeadLetters(id, letters) => detach(async move {
                let is_finished = dead_letters::write(&group, id, &letters).await;
                group.update(|leader| leader.finish_dead_letters(id, is_finished.then_some(&letters)));
            }),
        }
    }

    fn respond(&self, ticket: Ticket, response: ShareResponse) {
        let mut delivered_bytes = self.manager.delivered_bytes.borrow_mut();
        for (key, partition) in response.iter().flatten().filter(|(_, it)| !it.records.ranges.is_empty()) {
            *delivered_bytes.entry(*key).or_default() +=
                partition.records.batches.iter().map(Bytes::len).sum::<usize>();
            for range in &partition.records.ranges {
                let count = range.offsets.end.get().abs_diff(range.offsets.start.get());
                self.deliveries[usize::from(range.delivery_count > 1)].add(count);
            }
        }
        let reply = self.replies.borrow_mut().remove(&ticket).expect("each request gets one response");
        let _ = reply.send(ShareReply { response, lock_duration: self.config.borrow().lock_duration.duration() });
    }
}

fn detach(command: impl Future<Output = ()> + 'static) {
    spawn(TaskPriority::Foreground, command).detach();
}

fn is_leader(replicas: &ReplicaManager, key: &TopicIdPartition) -> bool {
    replicas.metadata().leader_of(key).is_some_and(|(leader, _)| leader == replicas.config.node_id)
}

fn read_config(replicas: &ReplicaManager, group_id: &str) -> ShareGroupConfig {
    let defaults = &replicas.current_config().groups.defaults;
    let overridden = replicas.with_image(|image| Some(defaults.with_overrides(image.group_configs(group_id)?).share));
    overridden.unwrap_or_else(|| defaults.share.clone())
}

fn delivery_config(config: &ShareGroupConfig) -> DeliveryConfig {
    DeliveryConfig {
        lock_duration: config.lock_duration.duration(),
        delivery_limit: i16::try_from(config.delivery_limit.get()).expect("the config value is range-checked"),
        max_locks: config.max_locks.get().into_usize(),
        allows_renewal: config.allows_renewal,
        has_dead_letter_queue: config.dead_letter_topic.is_some(),
    }
}

/// Decides which partitions the sender of a request may read here. A session has more partitions than a request lists,
/// so the request's handler cannot do that.
struct ReadAccess<'a> {
    replicas: &'a ReplicaManager,
    authorizer: Option<Authorizer>,
    client: Option<(Principal, &'a ClientPrincipal)>,
}

impl<'a> ReadAccess<'a> {
    fn new(replicas: &'a ReplicaManager, client: Option<&'a ClientPrincipal>) -> Self {
        let authorizer = replicas.config.security.authorizer.clone().map(Authorizer::new);
        Self { replicas, authorizer, client: client.and_then(|it| Some((Principal::parse(&it.name)?, it))) }
    }

    fn resolve(&self, image: &Image, key: &TopicIdPartition) -> Result<LeaderEpoch, ErrorCode> {
        let topic = image.topic(&key.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        if !self.may_read(image, &topic.name) {
            return Err(ErrorCode::TopicAuthorizationFailed);
        }
        let partition = topic.partitions.get(key.partition.index()).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let is_leader = partition.leader == Some(self.replicas.config.node_id);
        if is_leader { Ok(partition.leader_epoch) } else { Err(ErrorCode::NotLeaderOrFollower) }
    }

    /// Read on a topic does not suffice for the references to objects in the buckets.
    fn may_read(&self, image: &Image, topic: &str) -> bool {
        let Some(authorizer) = &self.authorizer else { return true };
        let Some((principal, client)) = self.client.as_ref().filter(|_| topic != WAL_METADATA_TOPIC) else {
            return false;
        };
        let requester = Requester { principal, address: client.address };
        authorizer.allowed_operations(&image.acls, requester, ResourceType::Topic, topic).contains(AclOperation::Read)
    }
}
