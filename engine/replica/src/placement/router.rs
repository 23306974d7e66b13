//! A shard's view of the placement, which holds back the requests for a partition while that partition moves.
//!
//! A request waits on the shard of its connection, before it is sent to an owner. It therefore cannot overtake an earlier
//! request of that connection, and no request has to be forwarded.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sleep;
use sakia_io::sync::local_mutex::BroadcastNotify;
use sakia_protocol::ids::TopicIdPartition;

use super::{Placement, ShardId};

/// How often a pause checks whether the earlier requests have been delivered.
const BARRIER_POLL_INTERVAL: Duration = Duration::from_micros(250);

/// What a request does to a partition. Pausing reads also pauses appends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Access {
    Append,
    Read,
}

/// Keeps partitions from moving. Hold it from before looking up an owner until the request has reached that owner.
#[must_use]
pub struct RouteGuard {
    _period: Rc<()>,
}

pub struct Router {
    placement: RefCell<Placement>,
    /// The partition that is moving, and the requests that wait for it. One partition moves at a time.
    paused: Cell<Option<(TopicIdPartition, Access)>>,
    resumed: BroadcastNotify,
    /// Every guard created since the last pause holds a clone, so the reference count shows how many are alive.
    period: RefCell<Rc<()>>,
    /// The periods before the last pause that may still have guards.
    earlier_periods: RefCell<Vec<Rc<()>>>,
}

impl Router {
    pub(crate) fn new(placement: Placement) -> Self {
        Self {
            placement: RefCell::new(placement),
            paused: Cell::new(None),
            resumed: BroadcastNotify::default(),
            period: RefCell::default(),
            earlier_periods: RefCell::default(),
        }
    }

    pub fn shard_count(&self) -> usize {
        self.placement.borrow().shard_count()
    }

    /// See [`Placement::owner`]. A request for a partition that can move must hold a [`RouteGuard`].
    pub fn owner(&self, key: &TopicIdPartition) -> ShardId {
        self.placement.borrow().owner(key)
    }

    pub(crate) fn update(&self, placement: Placement) {
        self.placement.replace(placement);
    }

    /// Changes one owner ahead of the next table, on the two shards between which a partition moves.
    pub(crate) fn assign(&self, key: TopicIdPartition, shard: ShardId) {
        self.placement.borrow_mut().assign(key, shard);
    }

    /// Waits until none of a request's partitions is paused. `includes` is called only while a partition is moving.
    pub async fn enter(&self, access: Access, includes: impl Fn(&TopicIdPartition) -> bool) -> RouteGuard {
        while self.paused.get().is_some_and(|(key, paused)| access <= paused && includes(&key)) {
            self.resumed.changed_since(self.resumed.version()).await;
        }
        RouteGuard { _period: self.period.borrow().clone() }
    }

    /// Holds back new requests for a partition until [`Self::resume`].
    pub(crate) fn pause(&self, key: TopicIdPartition, access: Access) {
        self.paused.set(Some((key, access)));
        self.earlier_periods.borrow_mut().push(self.period.take());
    }

    /// Waits until every request that entered before the last pause has dropped its guard, or the pause has ended.
    pub(crate) async fn wait_for_earlier_requests(&self) {
        loop {
            self.earlier_periods.borrow_mut().retain(|period| Rc::strong_count(period) > 1);
            if self.earlier_periods.borrow().is_empty() || self.paused.get().is_none() {
                return;
            }
            sleep(BARRIER_POLL_INTERVAL).await;
        }
    }

    /// Releases the requests that were held back, and returns the partition that was paused.
    pub(crate) fn resume(&self) -> Option<TopicIdPartition> {
        let paused = self.paused.take();
        self.resumed.notify_all();
        paused.map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;
    use sakia_io::timeout;
    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;

    const KEY: TopicIdPartition = TopicIdPartition { topic_id: Uuid::ZERO, partition: PartitionIndex::new(0) };

    async fn completes<T>(future: impl Future<Output = T>) -> bool {
        timeout(Duration::from_secs(1), future).await.is_ok()
    }

    #[test]
    fn pause_holds_back_only_the_moving_partition_and_waits_only_for_earlier_requests() {
        let world = World::new(1);
        let test = async {
            let router = Router::new(Placement::new(2));
            let earlier = router.enter(Access::Append, |_| true).await;
            router.pause(KEY, Access::Append);
            let _other_partition = router.enter(Access::Append, |_| false).await;
            assert!(completes(router.enter(Access::Read, |_| true)).await);
            assert!(!completes(router.enter(Access::Append, |_| true)).await);
            assert!(!completes(router.wait_for_earlier_requests()).await);
            drop(earlier);
            assert!(completes(router.wait_for_earlier_requests()).await);

            router.pause(KEY, Access::Read);
            assert!(!completes(router.enter(Access::Read, |_| true)).await);
            assert!(!completes(router.enter(Access::Append, |_| true)).await);
            router.resume();
            assert!(completes(router.enter(Access::Append, |_| true)).await);
        };
        world.block_on(&world.machine("broker"), Duration::from_mins(1), test).expect("the test finishes in time");
    }
}
