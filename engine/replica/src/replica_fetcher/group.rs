//! Divides partitions of one leader among fetchers.
//!
//! The shared group has one fetcher. A local group has its shard's share of `num.replica.fetchers`, and at least one.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{Task, TaskPriority, poll_started_at, sleep, spawn};
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_remote::wal::fetch_tags::FETCHERS_MAX;

use super::{Fetcher, FetcherContext, fetch_loop};
use crate::shard::fetcher_updates::{FetchClass, FetcherMessage, FetcherScope, FollowedLeader, PartitionFetchState};

/// The interval at which a local group checks the config, and whether it is still needed.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct FetcherGroup {
    pub(super) context: Rc<FetcherContext>,
    pub(super) leader: BrokerId,
    pub(super) followed: Arc<FollowedLeader>,
    pub(super) scope: FetcherScope,
    /// Each fetcher with the task that runs it. There is at least one until the group is stopped.
    fetchers: RefCell<Vec<(Rc<Fetcher>, Task<()>)>>,
}

impl FetcherGroup {
    pub(super) fn start(context: Rc<FetcherContext>, leader: BrokerId, scope: FetcherScope) -> Rc<Self> {
        let followed = context.leaders.get(leader, context.replicas.placement.shard_count());
        if scope != FetcherScope::Shared {
            followed.on_local_group_started();
        }
        let group = Self { context, leader, followed, scope, fetchers: RefCell::default() };
        group.resize();
        Rc::new(group)
    }

    /// Closes the connections. The group must not be used afterwards.
    pub(super) fn stop(&self) {
        self.fetchers.take();
    }

    /// Passes a message to the fetcher of its partition, or to all fetchers if it concerns their sessions.
    pub(super) fn handle(&self, message: FetcherMessage) {
        match message {
            FetcherMessage::Follow(fetch_state) => {
                let fetcher = self.fetcher_for(&fetch_state.key);
                fetcher.partitions.borrow_mut().follow(fetch_state, poll_started_at());
                fetcher.state_changed.notify();
            }
            FetcherMessage::Unfollow { key, generation, pending } => {
                let fetcher = self.fetcher_for(&key);
                fetcher.partitions.borrow_mut().unfollow(&key, generation);
                fetcher.state_changed.notify();
                drop(pending);
            }
            FetcherMessage::NewSession => self.notify_all(|fetcher| fetcher.needs_new_session.set(true)),
            FetcherMessage::Resend => self.notify_all(|fetcher| fetcher.needs_resend.set(true)),
        }
    }

    /// Applies `change` to every fetcher and wakes it.
    pub(super) fn notify_all(&self, change: impl Fn(&Fetcher)) {
        for (fetcher, _) in self.fetchers.borrow().iter() {
            change(fetcher);
            fetcher.state_changed.notify();
        }
    }

    pub(super) fn has_partitions(&self) -> bool {
        self.fetchers.borrow().iter().any(|(fetcher, _)| !fetcher.partitions.borrow().is_empty())
    }

    pub(super) fn adopt(&self, states: Vec<PartitionFetchState>) {
        for state in states {
            self.handle(FetcherMessage::Follow(state));
        }
    }

    /// Removes the partitions that `is_released` accepts, and returns their states.
    pub(super) fn release(&self, is_released: impl Fn(&PartitionFetchState) -> bool) -> Vec<PartitionFetchState> {
        let mut released = Vec::new();
        for (fetcher, _) in self.fetchers.borrow().iter() {
            released.extend(fetcher.partitions.borrow_mut().remove_if(&is_released));
            fetcher.state_changed.notify();
        }
        released
    }

    /// Consecutive partitions of a topic have different fetchers.
    fn fetcher_for(&self, key: &TopicIdPartition) -> Rc<Fetcher> {
        let fetchers = self.fetchers.borrow();
        let partition = usize::try_from(key.partition.get()).expect("a partition index is not negative");
        let index = (usize::from(key.topic_id.as_bytes()[15]) + partition) % fetchers.len();
        fetchers[index].0.clone()
    }

    /// Maintains a local group until the task is dropped.
    pub(super) async fn run_maintenance_loop(self: Rc<Self>) {
        loop {
            sleep(MAINTENANCE_INTERVAL).await;
            self.resize();
            self.context.replicas.context().fetcher_updates.check_routes();
        }
    }

    /// Returns the index of each fetcher that the group should have.
    ///
    /// Index 0 belongs to the shared fetcher alone, so that a leader never evicts its session in favor of a local one.
    /// A host with many shards has more local fetchers than indexes. If the leader then evicts the session of one, the
    /// shared fetcher takes its partitions for a while.
    fn fetcher_indexes(&self) -> Vec<u8> {
        let FetcherScope::Local(class) = self.scope else { return vec![0] };
        let replicas = &self.context.replicas;
        let count = usize::from(replicas.current_config().replica.fetchers).div_ceil(replicas.placement.shard_count());
        let position = 2 * replicas.id.index() + usize::from(class == FetchClass::Direct);
        (1..FETCHERS_MAX).cycle().skip(position * count).take(count).collect()
    }

    /// Replaces all fetchers if their number is wrong. The leader sends what was in flight again, because the new
    /// sessions have higher numbers (R11).
    fn resize(&self) {
        let indexes = self.fetcher_indexes();
        if self.fetchers.borrow().len() == indexes.len() {
            return;
        }
        let states = self.release(|_| true);
        let start = |index| {
            let fetcher = Rc::new(Fetcher::new(self, index));
            (fetcher.clone(), spawn(TaskPriority::Foreground, fetch_loop::run(fetcher)))
        };
        self.fetchers.replace(indexes.into_iter().map(start).collect());
        self.adopt(states);
    }
}

impl Drop for FetcherGroup {
    fn drop(&mut self) {
        if self.scope != FetcherScope::Shared {
            self.followed.on_local_group_stopped();
        }
    }
}
