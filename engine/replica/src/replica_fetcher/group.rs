//! Divides the partitions that a broker follows from one leader among `num.replica.fetchers` fetchers.
//!
//! Several connections help only with direct replication. With references they would cost money, because each fetcher
//! would download the same objects for its own partitions. A group therefore shrinks to one fetcher while most of its
//! records arrive through the bucket.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Task, TaskPriority, poll_started_at, sleep, spawn};
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_replication::catch_up::DIRECT_PERIODS;

use super::{Fetcher, FetcherContext, fetch_loop};
use crate::shard::fetcher_updates::FetcherMessage;

/// The interval at which the number of fetchers is reconsidered.
const RESIZE_INTERVAL: Duration = Duration::from_secs(1);

/// The fetchers for one leader.
pub(super) struct FetcherGroup {
    pub(super) context: Rc<FetcherContext>,
    pub(super) leader: BrokerId,
    /// Each fetcher with the task that runs it. There is at least one until the group is stopped.
    fetchers: RefCell<Vec<(Rc<Fetcher>, Task<()>)>>,
    /// The length of the intervals with mostly direct replication since the last one with mostly references.
    direct_time: Cell<Duration>,
}

impl FetcherGroup {
    pub(super) fn start(context: Rc<FetcherContext>, leader: BrokerId) -> Rc<Self> {
        let group = Self { context, leader, fetchers: RefCell::default(), direct_time: Cell::new(Duration::MAX) };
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
            FetcherMessage::Unfollow { key, generation } => {
                let fetcher = self.fetcher_for(&key);
                fetcher.partitions.borrow_mut().unfollow(&key, generation);
                fetcher.state_changed.notify();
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

    /// Returns whether any fetcher has received a response since the last call.
    pub(super) fn take_has_response(&self) -> bool {
        self.fetchers.borrow().iter().filter(|(fetcher, _)| fetcher.has_response.take()).count() > 0
    }

    /// Consecutive partitions of a topic have different fetchers.
    fn fetcher_for(&self, key: &TopicIdPartition) -> Rc<Fetcher> {
        let fetchers = self.fetchers.borrow();
        let partition = usize::try_from(key.partition.get()).expect("a partition index is not negative");
        let index = (usize::from(key.topic_id.as_bytes()[15]) + partition) % fetchers.len();
        fetchers[index].0.clone()
    }

    /// Follows the config and the form in which records arrive, until the task is dropped.
    pub(super) async fn run_resize_loop(self: Rc<Self>) {
        loop {
            sleep(RESIZE_INTERVAL).await;
            let mut direct_bytes = 0;
            let mut referenced_bytes = 0;
            for (fetcher, _) in self.fetchers.borrow().iter() {
                direct_bytes += fetcher.direct_bytes.take();
                referenced_bytes += fetcher.referenced_bytes.take();
            }
            if referenced_bytes > direct_bytes {
                self.direct_time.set(Duration::ZERO);
            } else if direct_bytes > 0 {
                self.direct_time.update(|time| time.saturating_add(RESIZE_INTERVAL));
            }
            self.resize();
        }
    }

    /// Replaces all fetchers if their number is wrong. The leader sends what was in flight again, because the new
    /// sessions have higher numbers (R11).
    fn resize(&self) {
        let config = self.context.replicas.current_config();
        // New connections would end the fallback of a lagging follower early, so the group outwaits it.
        let direct_time_min = config.wal.fallback_after * DIRECT_PERIODS * 3 / 2;
        let count = if self.direct_time.get() < direct_time_min { 1 } else { config.replica.fetchers };
        if self.fetchers.borrow().len() == usize::from(count) {
            return;
        }
        let start = |index| {
            let fetcher = Rc::new(Fetcher::new(&self.context, self.leader, index));
            (fetcher.clone(), spawn(TaskPriority::Foreground, fetch_loop::run(fetcher)))
        };
        for (previous, _) in self.fetchers.replace((0..count).map(start).collect()) {
            self.notify_all(|fetcher| fetcher.bucket.update(|bucket| bucket.or(previous.bucket.get())));
            for partition in previous.partitions.borrow().iter() {
                self.handle(FetcherMessage::Follow(partition.fetch_state.clone()));
            }
        }
    }
}
