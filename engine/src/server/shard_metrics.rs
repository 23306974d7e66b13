//! What a shard shows of itself: at once after a change of roles, and every second.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_io::{idle_time, now, sleep};
use sakia_protocol::ids::{PartitionIndex, PartitionKey};

use crate::coordinators::CoordinatorRuntime;
use crate::counters::replicas::LedFigures;
use crate::partition::Partition;
use crate::replica_manager::ReplicaManager;

const EVERY: Duration = Duration::from_secs(1);

/// Kafka's numbers for the state of a broker.
const STARTING: i64 = 1;
const RUNNING: i64 = 3;
const SHUTTING_DOWN: i64 = 6;

impl ReplicaManager {
    /// Shows everything, for ever.
    pub(crate) async fn show(self: Rc<Self>, coordinators: Rc<CoordinatorRuntime>) {
        loop {
            self.show_roles();
            self.show_work();
            coordinators.show(&self.counters.groups, &self.id.index().to_string());
            sleep(EVERY).await;
        }
    }

    pub(crate) fn show_roles(&self) {
        let partitions = self.partitions.borrow();
        let shard = self.id.index().to_string();
        let count = |is_so: &dyn Fn(&Partition) -> bool| {
            number(partitions.values().filter(|partition| is_so(partition)).count())
        };
        let shown = &self.counters.replicas;
        shown.partitions.with(&[&shard]).set(number(partitions.len()));
        shown.leaders.with(&[&shard]).set(count(&|partition| partition.is_leader()));
        shown.under_replicated.with(&[&shard]).set(count(&|partition| partition.is_under_replicated()));
        shown.under_min_isr.with(&[&shard]).set(count(&|partition| partition.spare_replicas().is_some_and(|n| n < 0)));
        shown.at_min_isr.with(&[&shard]).set(count(&|partition| partition.spare_replicas() == Some(0)));
        let unavailable = count(&|partition| partition.log().is_offline() || partition.is_recovering());
        let unopened = self.pending.count_failed(|key| !partitions.contains_key(key));
        shown.offline.with(&[&shard]).set(unavailable + number(unopened));
    }

    /// Which part of the time since the last look this shard had nothing to do.
    fn show_idle(&self, shard: &str) {
        let (at, idle) = (now(), idle_time());
        let (before_at, before_idle) = self.shown_idle.replace((at, idle));
        let passed = (at - before_at).as_secs_f64();
        if passed > 0.0 {
            let share = (idle - before_idle).as_secs_f64() / passed;
            self.counters.waiting.idle.iter().for_each(|family| family.with(&[shard]).set(millionths(share)));
        }
    }

    fn show_work(&self) {
        let partitions = self.partitions.borrow();
        let shard = self.id.index().to_string();
        let lag = partitions.values().map(|partition| partition.lag()).max().unwrap_or(0);
        self.counters.replicas.max_lag.with(&[&shard]).set(lag);
        self.counters.waiting.mailbox.with(&[&shard]).set(number(self.shards[self.id.index()].len()));
        self.show_idle(&shard);
        if self.id.index() == 0 {
            let state = match self.broker_epoch() {
                _ if self.stopping.get() || self.handing_over.get() > 0 => SHUTTING_DOWN,
                Some(_) => RUNNING,
                None => STARTING,
            };
            self.counters.state.set(state);
            let has_failed = self.folder.has_failed.load(Ordering::Relaxed);
            self.counters.replicas.offline_folders.set(i64::from(has_failed));
        }
        let single = &self.counters.replicas.single;
        if self.settings.partition_series {
            for partition in partitions.values() {
                let number = partition.key().partition.to_string();
                single.set(partition.topic(), &number, &partition.figures());
                single.set_led(partition.topic(), &number, led(partition));
            }
            return;
        }
        let mut topics: BTreeMap<&str, (i64, LedFigures)> = BTreeMap::new();
        for partition in partitions.values() {
            let (bytes, of_topic) = topics.entry(partition.topic()).or_default();
            *bytes = bytes.saturating_add_unsigned(partition.log().bytes());
            of_topic.add(led(partition));
        }
        let together = self.together();
        for (topic, (bytes, of_topic)) in topics {
            single.set_bytes(topic, &together, bytes);
            single.set_led(topic, &together, of_topic);
        }
    }

    /// Stands for all partitions of a topic on this shard, where single ones are not shown.
    fn together(&self) -> String {
        format!("shard-{}", self.id.index())
    }

    /// A partition is gone from here.
    pub(crate) fn hide(&self, partition: &Partition) {
        let (key, single) = (partition.key(), &self.counters.replicas.single);
        single.remove(partition.topic(), &key.partition.to_string());
        let first = PartitionKey { partition: PartitionIndex::new(0), ..key };
        if self.partitions.borrow().range(first..).next().is_none_or(|(left, _)| left.topic_id != key.topic_id) {
            single.remove(partition.topic(), &self.together());
        }
    }
}

/// What is shown of a partition that is led here.
fn led(partition: &Partition) -> LedFigures {
    if !partition.is_leader() {
        return LedFigures::default();
    }
    let spare = partition.spare_replicas();
    LedFigures {
        replicas: number(partition.follower_count() + 1),
        at_min_isr: i64::from(spare == Some(0)),
        under_min_isr: i64::from(spare.is_some_and(|spare| spare < 0)),
        under_replicated: i64::from(partition.is_under_replicated()),
    }
}

/// A share of 0 to 1 as a gauge takes it.
fn millionths(share: f64) -> i64 {
    #[expect(clippy::cast_possible_truncation, reason = "at most a million")]
    let millionths = (share.clamp(0.0, 1.0) * 1e6) as i64;
    millionths
}

/// A count as a gauge takes it.
pub(crate) fn number(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
