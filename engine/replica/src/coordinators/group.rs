//! Hosts the group coordinators, which store their state in `__consumer_offsets`.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_config::{AssignorKind, BrokerConfig, GroupConfigs};
use sakia_coordinator::group::consumer::ConsumerConfig;
use sakia_coordinator::group::consumer::assignor::Assignor;
use sakia_coordinator::group::metadata::{
    ClientPrincipal, EffectiveGroupConfig, GroupType, MetadataSource, TopicMetadata,
};
use sakia_coordinator::group::share::finish_state_change;
use sakia_coordinator::group::streams::StreamsConfig;
use sakia_coordinator::group::{GroupCommand, GroupConfig, GroupCoordinator, GroupCounts};
use sakia_coordinator::{Effects, StateBudget};
use sakia_io::{Instant, TaskPriority, blocking_clock, sleep, spawn};
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_metrics::LimitGauge;
use sakia_protocol::ids::{LeaderEpoch, TopicId, TopicIdPartition};
use sakia_security::Principal;
use sakia_security::authorizer::{AclWatcher, Authorizer, Requester};
use tracing::info;
use usize_cast::IntoUsize;

use super::metrics::{CoordinatorMetrics, RebalanceCounters};
use super::runtime::{CoordinatorHost, CoordinatorId, CoordinatorRuntime};
use super::share::ShareStateClient;
use super::step::OperationCost;
use crate::partition::Partition;
use crate::replica_manager::{ReplicaListener, ReplicaManager};

/// The time that one step may spend on regular expressions, while the other groups of its partition wait. The group
/// continues at its next heartbeats, so it only gets its topics later.
const MATCH_TIME_MAX: Duration = Duration::from_millis(50);

pub type GroupRuntime = CoordinatorRuntime<GroupHost>;

/// What the group coordinators of a shard share.
pub struct GroupHost {
    config: GroupConfig,
    replicas: Rc<ReplicaManager>,
    assignors: Arc<[Assignor]>,
    acls: RefCell<AclWatcher>,
    acl_version: Cell<u64>,
    commit_timeout_gauge: LimitGauge,
    pub(super) share_state: Rc<ShareStateClient>,
    rebalances: RebalanceCounters,
    published: RefCell<GroupCounts>,
}

impl GroupHost {
    pub fn new(
        replicas: &Rc<ReplicaManager>,
        share_state: Rc<ShareStateClient>,
        memory: StateBudget,
        metrics: &CoordinatorMetrics,
    ) -> Self {
        let groups = &replicas.config.groups;
        let config = GroupConfig {
            initial_rebalance_delay: groups.initial_rebalance_delay,
            session_timeout_min: groups.min_session_timeout,
            session_timeout_max: groups.max_session_timeout,
            group_size_max: groups.max_group_size,
            offsets_retention: groups.offsets_retention,
            offset_metadata_bytes_max: groups.max_offset_metadata_bytes,
            memory,
            gauges: metrics.group_limits.clone(),
        };
        let assignors = groups.defaults.consumer.assignors.iter().map(|kind| match kind {
            AssignorKind::Uniform => Assignor::Uniform,
            AssignorKind::Range => Assignor::Range,
        });
        Self {
            config,
            replicas: replicas.clone(),
            assignors: assignors.collect(),
            acls: RefCell::default(),
            acl_version: Cell::new(0),
            commit_timeout_gauge: metrics.commit_timeout.clone(),
            share_state,
            rebalances: metrics.rebalances.clone(),
            published: RefCell::default(),
        }
    }
}

/// Gives one step of a coordinator the topics, group configs and ACLs of the shard's metadata image.
struct ImageMetadata {
    image: Arc<Image>,
    broker_config: Arc<BrokerConfig>,
    /// The config of a group without overrides, including the broker's dynamic values.
    defaults: GroupConfigs,
    assignors: Arc<[Assignor]>,
    acl_version: u64,
    clock: fn() -> Instant,
    /// The time limit starts when it is first checked, so that it excludes the wait for the blocking pool.
    match_deadline: OnceLock<Instant>,
}

impl ImageMetadata {
    fn configs_of(&self, group_id: &str) -> Cow<'_, GroupConfigs> {
        let overridden = self.image.group_configs(group_id).map(|overrides| self.defaults.with_overrides(overrides));
        overridden.map_or(Cow::Borrowed(&self.defaults), Cow::Owned)
    }
}

impl MetadataSource for ImageMetadata {
    fn topic(&self, name: &str) -> Option<TopicMetadata> {
        let topic = self.image.topic_named(name)?;
        Some(TopicMetadata { id: topic.id, partitions: i32::try_from(topic.partitions.len()).ok()? })
    }

    fn topic_name(&self, id: TopicId) -> Option<String> {
        self.image.topic(&id).map(|topic| topic.name.clone())
    }

    fn topic_names_from(&self, first: &str) -> Box<dyn Iterator<Item = String> + '_> {
        Box::new(self.image.topic_names_from(first.to_owned()).cloned())
    }

    fn has_time_to_match(&self) -> bool {
        let now = (self.clock)();
        now < *self.match_deadline.get_or_init(|| now + MATCH_TIME_MAX)
    }

    fn version(&self) -> i64 {
        self.image.index.get()
    }

    fn leader_rack(&self, key: &TopicIdPartition) -> Option<String> {
        let leader = self.image.topic(&key.topic_id)?.partitions.get(key.partition.index())?.leader?;
        self.image.brokers.get(&leader)?.rack.clone()
    }

    fn group_config(&self, group_type: GroupType, group_id: &str) -> EffectiveGroupConfig {
        let configs = self.configs_of(group_id);
        let config = match group_type {
            GroupType::Consumer => configs.consumer.membership,
            GroupType::Share => configs.share.membership,
            GroupType::Streams => configs.streams.membership,
        };
        EffectiveGroupConfig {
            session_timeout: config.session_timeout.duration(),
            heartbeat_interval: config.heartbeat_interval.duration(),
            assignment_interval: config.assignment_interval.duration(),
            max_size: config.max_size,
        }
    }

    fn consumer_config(&self) -> ConsumerConfig {
        ConsumerConfig {
            assignors: self.assignors.clone(),
            allows_upgrade: self.defaults.consumer.migration_policy.allows_upgrade(),
            allows_downgrade: self.defaults.consumer.migration_policy.allows_downgrade(),
        }
    }

    fn streams_config(&self, group_id: &str) -> StreamsConfig {
        let config = &self.configs_of(group_id).streams;
        StreamsConfig {
            initial_rebalance_delay: config.initial_rebalance_delay.duration(),
            standby_replicas: config.standby_replicas.get().into_usize(),
            rack_aware_assignment_tags: config.assignment_tags.clone(),
            ..StreamsConfig::default()
        }
    }

    fn acl_version(&self) -> Option<u64> {
        self.broker_config.security.authorizer.is_some().then_some(self.acl_version)
    }

    fn denied_topics(&self, client: &ClientPrincipal, topics: &BTreeSet<String>) -> BTreeSet<String> {
        let Some(authorizer) = self.broker_config.security.authorizer.clone().map(Authorizer::new) else {
            return BTreeSet::new();
        };
        let Some(principal) = Principal::parse(&client.name) else { return topics.clone() };
        let requester = Requester { principal: &principal, address: client.address };
        let allowed = |topic| authorizer.allowed_operations(&self.image.acls, requester, ResourceType::Topic, topic);
        topics.iter().filter(|topic| !allowed(topic.as_str()).contains(AclOperation::Describe)).cloned().collect()
    }
}

impl CoordinatorHost for GroupHost {
    type Machine = GroupCoordinator;
    type Counts = GroupCounts;

    const TOPIC: &'static str = OFFSETS_TOPIC;

    /// Consumers can fetch their offsets even while the partition has too few in-sync replicas to commit anything.
    const LOAD_WAITS_FOR_COMMIT: bool = false;

    fn new_coordinator(&self, _epoch: LeaderEpoch) -> GroupCoordinator {
        GroupCoordinator::new(self.config.clone())
    }

    fn counts(coordinator: &GroupCoordinator) -> GroupCounts {
        coordinator.counts().clone()
    }

    fn begin_step(&self, coordinator: &mut GroupCoordinator) {
        let image = self.replicas.metadata().snapshot();
        if self.acls.borrow_mut().has_changed(&image.acls) {
            self.acl_version.update(|version| version + 1);
        }
        coordinator.set_metadata(Some(Arc::new(ImageMetadata {
            image,
            broker_config: self.replicas.config.clone(),
            defaults: self.replicas.current_config().groups.defaults.clone(),
            assignors: self.assignors.clone(),
            acl_version: self.acl_version.get(),
            clock: blocking_clock(),
            match_deadline: OnceLock::new(),
        })));
    }

    /// The shard would have to copy its image for every change while a coordinator kept the snapshot.
    fn end_step(coordinator: &mut GroupCoordinator) {
        coordinator.set_metadata(None);
    }

    fn commit_timeout(&self) -> Duration {
        self.replicas.config.groups.commit_timeout
    }

    /// Appends that time out are not recorded, because a failed replica causes those too.
    fn on_committed(&self, elapsed: Duration) {
        let millis = |duration: Duration| usize::try_from(duration.as_millis()).unwrap_or(usize::MAX);
        let timeout_ms = millis(self.commit_timeout());
        self.commit_timeout_gauge.record(millis(elapsed).min(timeout_ms - 1), timeout_ms);
    }

    fn execute(runtime: &Rc<GroupRuntime>, id: CoordinatorId, command: GroupCommand) {
        match command {
            GroupCommand::CountRebalance(group_type) => runtime.host.rebalances.of(group_type).increment(),
            GroupCommand::LogTimeout { group_id, member_id, timeout } => {
                info!(group = ?group_id, member = ?member_id, "removed a group member after its {timeout} timeout");
            }
            GroupCommand::LogConversion { group_id, group_type } => {
                info!(group = ?group_id, "converted a group to a {group_type} group")
            }
            GroupCommand::ChangeShareState { group_id, change } => {
                let runtime = runtime.clone();
                spawn(TaskPriority::Foreground, async move {
                    let result = runtime.host.share_state.change(&group_id, change, &|| runtime.is_current(id)).await;
                    runtime.update(id, OperationCost::Scan, move |coordinator, clock| {
                        finish_state_change(coordinator, &group_id, result, clock)
                    });
                })
                .detach();
            }
        }
    }
}

impl ReplicaListener for GroupRuntime {
    fn on_become_leader(self: Rc<Self>, partition: &Rc<Partition>, epoch: LeaderEpoch) {
        self.maybe_start_loading(partition, epoch);
    }

    fn on_resign_leadership(self: Rc<Self>, key: TopicIdPartition) {
        self.resign(key);
    }

    /// A coordinator that is still loading reads the topics when it finishes.
    fn on_topic_changed(self: Rc<Self>, topic: &str) {
        let topic: Arc<str> = topic.into();
        self.update_all(OperationCost::Constant, move |coordinator, _| {
            coordinator.on_topic_changed(&topic);
            Effects::default()
        });
    }

    /// A coordinator that is still loading deletes the topics' offsets when it finishes.
    fn on_topics_deleted(self: Rc<Self>, topics: Arc<BTreeSet<String>>) {
        self.update_all(OperationCost::Scan, move |coordinator, clock| coordinator.on_topics_deleted(&topics, clock));
    }
}

impl GroupRuntime {
    /// Periodically expires committed offsets that are past their retention.
    pub async fn run_offset_expiration_loop(self: Rc<Self>) {
        loop {
            sleep(self.replicas.config.groups.offsets_retention_check_interval).await;
            self.update_all(OperationCost::Scan, GroupCoordinator::expire_offsets);
        }
    }

    /// Updates this shard's metrics. `shard` is the label value.
    pub fn publish_metrics(&self, metrics: &CoordinatorMetrics, shard: &str) {
        self.host.config.memory.record_use();
        let mut counts = GroupCounts::default();
        for GroupCounts { by_state, offsets } in self.counts() {
            counts.offsets += offsets;
            for (state, count) in by_state {
                *counts.by_state.entry(state).or_default() += count;
            }
        }
        metrics.publish_groups(shard, &counts, &self.host.published.borrow());
        self.host.published.replace(counts);
    }
}
