//! Hosts the group coordinators, which store their state in `__consumer_offsets`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use sakia_config::AssignorKind;
use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_coordinator::Effects;
use sakia_coordinator::group::consumer::ConsumerEvent;
use sakia_coordinator::group::consumer::assignor::Assignor;
use sakia_coordinator::group::consumer::metadata::{
    ClientPrincipal, EffectiveGroupConfig, MetadataSource, TopicMetadata,
};
use sakia_coordinator::group::{GroupConfig, GroupCoordinator, GroupCounts};
use sakia_io::sleep;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_protocol::ids::{LeaderEpoch, TopicId, TopicIdPartition};
use sakia_security::Principal;
use sakia_security::authorizer::{AclWatcher, Authorizer, Requester};
use tracing::info;

use super::metrics::CoordinatorMetrics;
use super::runtime::{CoordinatorHost, CoordinatorId, CoordinatorRuntime};
use crate::partition::Partition;
use crate::replica_manager::{ReplicaListener, ReplicaManager};

pub type GroupRuntime = CoordinatorRuntime<GroupHost>;

/// What the group coordinators of a shard share.
pub struct GroupHost {
    config: GroupConfig,
    metadata: Rc<ImageMetadata>,
    /// The epochs that consumer groups have started since the metrics were last published.
    rebalances: Cell<u64>,
    published: RefCell<GroupCounts>,
}

impl GroupHost {
    pub fn new(replicas: &Rc<ReplicaManager>) -> Self {
        let groups = &replicas.config.groups;
        let config = GroupConfig {
            initial_rebalance_delay: groups.initial_rebalance_delay,
            session_timeout_min: groups.min_session_timeout,
            session_timeout_max: groups.max_session_timeout,
            group_size_max: groups.max_group_size,
            offsets_retention: groups.offsets_retention,
            offset_metadata_bytes_max: groups.max_offset_metadata_bytes,
        };
        let assignors = groups.consumer.assignors.iter().map(|kind| match kind {
            AssignorKind::Uniform => Assignor::Uniform,
            AssignorKind::Range => Assignor::Range,
        });
        let metadata = Rc::new(ImageMetadata {
            replicas: replicas.clone(),
            assignors: assignors.collect(),
            authorizer: replicas.config.security.authorizer.clone().map(Authorizer::new),
            acls: RefCell::default(),
            acl_version: Cell::new(0),
        });
        Self { config, metadata, rebalances: Cell::new(0), published: RefCell::default() }
    }
}

/// Gives consumer groups the topics, group configs and ACLs of the shard's metadata image.
struct ImageMetadata {
    replicas: Rc<ReplicaManager>,
    assignors: Rc<[Assignor]>,
    authorizer: Option<Authorizer>,
    acls: RefCell<AclWatcher>,
    acl_version: Cell<u64>,
}

impl MetadataSource for ImageMetadata {
    fn topic(&self, name: &str) -> Option<TopicMetadata> {
        self.replicas.with_image(|image| {
            let topic = image.topic_named(name)?;
            Some(TopicMetadata { id: topic.id, partitions: i32::try_from(topic.partitions.len()).ok()? })
        })
    }

    fn topic_name(&self, id: TopicId) -> Option<String> {
        self.replicas.metadata().topic_name(&id)
    }

    fn topic_names(&self, predicate: &dyn Fn(&str) -> bool) -> Vec<String> {
        self.replicas.with_image(|image| {
            image.topics().map(|topic| &topic.name).filter(|name| predicate(name)).cloned().collect()
        })
    }

    fn consumer_config(&self, group_id: &str) -> EffectiveGroupConfig {
        let defaults = &self.replicas.current_config().groups.consumer;
        let overridden =
            self.replicas.with_image(|image| Some(defaults.with_overrides(image.group_configs(group_id)?)));
        let config = overridden.as_ref().unwrap_or(defaults);
        EffectiveGroupConfig {
            session_timeout: config.session_timeout,
            heartbeat_interval: config.heartbeat_interval,
            assignment_interval: config.assignment_interval,
            max_size: config.max_size,
            assignors: self.assignors.clone(),
            allows_upgrade: config.migration_policy.allows_upgrade(),
            allows_downgrade: config.migration_policy.allows_downgrade(),
        }
    }

    fn acl_version(&self) -> u64 {
        if self.replicas.with_image(|image| self.acls.borrow_mut().has_changed(&image.acls)) {
            self.acl_version.update(|version| version + 1);
        }
        self.acl_version.get()
    }

    fn denied_topics(&self, client: &ClientPrincipal, topics: &BTreeSet<String>) -> BTreeSet<String> {
        let Some(authorizer) = &self.authorizer else { return BTreeSet::new() };
        let Some(principal) = Principal::parse(&client.name) else { return topics.clone() };
        let requester = Requester { principal: &principal, address: client.address };
        self.replicas.with_image(|image| {
            let allowed =
                |topic: &str| authorizer.allowed_operations(&image.acls, requester, ResourceType::Topic, topic);
            topics.iter().filter(|topic| !allowed(topic).contains(AclOperation::Describe)).cloned().collect()
        })
    }
}

impl CoordinatorHost for GroupHost {
    type Machine = GroupCoordinator;

    const TOPIC: &'static str = OFFSETS_TOPIC;

    /// Consumers can fetch their offsets even while the partition has too few in-sync replicas to commit anything.
    const LOAD_WAITS_FOR_COMMIT: bool = false;

    fn new_coordinator(&self, _epoch: LeaderEpoch) -> GroupCoordinator {
        GroupCoordinator::new(self.config.clone(), self.metadata.clone())
    }

    fn execute(runtime: &Rc<GroupRuntime>, _coordinator: CoordinatorId, event: ConsumerEvent) {
        match event {
            ConsumerEvent::Rebalanced => runtime.host.rebalances.update(|count| count + 1),
            ConsumerEvent::MemberTimedOut { group_id, member_id, timeout } => {
                info!(group = ?group_id, member = ?member_id, "removed a group member after its {timeout} timeout");
            }
            ConsumerEvent::Converted { group_id, group_type } => {
                info!(group = ?group_id, "converted a group to a {group_type} group")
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
        self.update_all(|coordinator, _| {
            coordinator.on_topic_changed(topic);
            Effects::default()
        });
    }

    /// A coordinator that is still loading deletes the topic's offsets when it finishes.
    fn on_topic_deleted(self: Rc<Self>, topic: &str) {
        self.update_all(|coordinator, clock| coordinator.on_topic_deleted(topic, clock));
    }
}

impl GroupRuntime {
    /// Periodically expires committed offsets that are past their retention.
    pub async fn run_offset_expiration_loop(self: Rc<Self>) {
        loop {
            sleep(self.replicas.config.groups.offsets_retention_check_interval).await;
            self.update_all(GroupCoordinator::expire_offsets);
        }
    }

    /// Updates this shard's metrics. `shard` is the label value.
    pub fn publish_metrics(&self, metrics: &CoordinatorMetrics, shard: &str) {
        let mut counts = GroupCounts::default();
        self.for_each(|coordinator| coordinator.count(&mut counts));
        metrics.publish_groups(shard, &counts, &self.host.published.borrow(), self.host.rebalances.take());
        self.host.published.replace(counts);
    }
}
