//! Measures the load of the partitions, and moves partitions away from shards that stay busier than the others.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, now, oneshot, sleep};
use sakia_protocol::ids::{TopicId, TopicIdPartition};
use tracing::debug;

use super::PlacementManager;
use super::messages::{PartitionWork, PlacementUpdate};
use crate::placement::ShardId;
use crate::placement::balance::{PartitionLoad, ShardLoads, plan_moves};

/// The work counters of all partitions at one time.
struct Survey {
    at: Instant,
    partitions: BTreeMap<TopicIdPartition, (ShardId, PartitionWork)>,
}

impl Survey {
    /// Returns the loads since `previous`. A partition that was opened in between counts as idle.
    fn loads_since(&self, previous: &Self) -> Vec<PartitionLoad> {
        let millis = u64::try_from((self.at - previous.at).as_millis()).unwrap_or(u64::MAX).max(1);
        let load_of = |(shard, partition): &(ShardId, PartitionWork)| {
            let before = previous.partitions.get(&partition.key).map_or(partition.work, |(_, before)| before.work);
            let load = partition.work.saturating_sub(before).saturating_mul(1000) / millis;
            PartitionLoad { key: partition.key, shard: *shard, load, is_movable: partition.is_movable }
        };
        self.partitions.values().map(load_of).collect()
    }
}

impl PlacementManager {
    /// Surveys the shards once per `shard_balance_interval`, until they stop.
    pub(in crate::cluster) async fn run_balancer(self: Rc<Self>) {
        let config = &self.context.config;
        let shards = self.context.shards.len();
        let mut previous = Survey { at: now(), partitions: BTreeMap::new() };
        let mut was_uneven = false;
        loop {
            sleep(config.shard_balance_interval).await;
            let mut deleted = self.topics_deleted_on_all_shards();
            let Some(survey) = self.survey().await else { return };
            // A topic is forgotten once no shard has it open. The shards learn of this with the next table.
            for key in survey.partitions.keys() {
                deleted.remove(&key.topic_id);
            }
            for topic_id in &deleted {
                self.placement.borrow_mut().remove_topic(topic_id);
            }
            let loads = survey.loads_since(&previous);
            self.loads.replace(ShardLoads::new(shards, &loads));
            previous = survey;
            let is_enabled = self.context.dynamic_config.current().shard_balance_enabled;
            let moves = if is_enabled { plan_moves(shards, &loads) } else { Vec::new() };
            // A burst is over before a move could help, so the imbalance must show in two surveys in a row.
            was_uneven = !moves.is_empty() && !was_uneven;
            if !was_uneven {
                self.run_moves(moves, config.shard_balance_interval).await;
            }
        }
    }

    /// Runs moves one after the other, and skips those that have not begun within `limit`.
    async fn run_moves(self: &Rc<Self>, moves: Vec<(TopicIdPartition, ShardId)>, limit: Duration) {
        let deadline = now() + limit;
        for (key, to) in moves.into_iter().take_while(|_| now() < deadline) {
            // The move runs in its own task, because this one is cancelled at shutdown.
            let (reply, response) = oneshot();
            self.request_move(key, to, reply);
            if let Some(Err(error)) = response.await {
                debug!(partition = %key, %error, "failed to move partition to another shard");
            }
        }
    }

    /// Returns `None` if a shard has stopped.
    async fn survey(&self) -> Option<Survey> {
        let _no_handoff = self.context.handoff_lock.prevent_handoff().await;
        let responses = self.request_from_all(|reply| PlacementUpdate::Survey { reply }).await;
        let mut survey = Survey { at: now(), partitions: BTreeMap::new() };
        for (shard, response) in (0..).map(ShardId::new).zip(responses) {
            survey.partitions.extend(response.await?.into_iter().map(|partition| (partition.key, (shard, partition))));
        }
        Some(survey)
    }

    /// Returns the assigned topics that are no longer in the image, once every shard has applied it.
    fn topics_deleted_on_all_shards(&self) -> BTreeSet<TopicId> {
        let image = self.context.image.borrow();
        if self.context.applied_index() < Some(image.index) {
            return BTreeSet::new();
        }
        self.placement.borrow().topics().filter(|topic_id| image.topic(topic_id).is_none()).collect()
    }
}
