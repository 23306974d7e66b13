//! What the fetchers for one leader share, on whichever shards they run.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use sakia_protocol::ids::BrokerId;

use crate::placement::ShardId;

/// The leaders that this broker process has followed. Clones share them.
///
/// An entry is never removed, because the session numbers for a leader must keep increasing.
#[derive(Clone, Default)]
pub struct FollowedLeaders(Arc<Mutex<BTreeMap<BrokerId, Arc<FollowedLeader>>>>);

impl FollowedLeaders {
    /// Returns the entry of a leader. New leaders are dealt out to the `shards` in turn, whatever their IDs.
    pub(crate) fn get(&self, leader: BrokerId, shards: usize) -> Arc<FollowedLeader> {
        let mut leaders = self.0.lock().expect("no thread panics while it holds the lock");
        let shard = ShardId::new(leaders.len() % shards);
        leaders.entry(leader).or_insert_with(|| Arc::new(FollowedLeader::new(shard))).clone()
    }
}

pub(crate) struct FollowedLeader {
    /// The shard that runs the shared fetcher.
    pub(crate) shard: ShardId,
    /// The number of the newest session of any fetcher.
    sessions_started: AtomicU64,
    /// The number of groups of local fetchers.
    local_groups: AtomicUsize,
    has_response: AtomicBool,
    /// The bucket of the newest referenced object, or a value beyond `u8` if there has been none.
    bucket: AtomicU16,
}

impl FollowedLeader {
    fn new(shard: ShardId) -> Self {
        Self {
            shard,
            sessions_started: AtomicU64::new(0),
            local_groups: AtomicUsize::new(0),
            has_response: AtomicBool::new(false),
            bucket: AtomicU16::new(u16::MAX),
        }
    }

    /// Returns a session number that is higher than any that the leader has received from this process (R11).
    pub(crate) fn next_session_number(&self) -> u64 {
        self.sessions_started.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn is_newest_session(&self, number: u64) -> bool {
        self.sessions_started.load(Ordering::Relaxed) == number
    }

    pub(crate) fn on_local_group_started(&self) {
        self.local_groups.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn on_local_group_stopped(&self) {
        self.local_groups.fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn has_local_groups(&self) -> bool {
        self.local_groups.load(Ordering::Relaxed) > 0
    }

    /// Records that a fetcher has received a response. Most calls only read, so shards do not contend for the flag.
    pub(crate) fn on_response(&self) {
        if !self.has_response.load(Ordering::Relaxed) {
            self.has_response.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether any fetcher has received a response since the last call.
    pub(crate) fn take_has_response(&self) -> bool {
        self.has_response.swap(false, Ordering::Relaxed)
    }

    /// Returns the bucket of the newest referenced object. A probe detects when the leader has moved to another one.
    pub(crate) fn bucket(&self) -> Option<u8> {
        u8::try_from(self.bucket.load(Ordering::Relaxed)).ok()
    }

    pub(crate) fn set_bucket(&self, bucket: u8) {
        self.bucket.store(bucket.into(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_fetchers_get_different_shards_whatever_the_broker_ids() {
        let leaders = FollowedLeaders::default();
        let shard_of = |id| leaders.get(BrokerId::new(id), 4).shard.index();
        assert_eq!([100, 300, 200, 100, 400, 500].map(shard_of), [0, 1, 2, 0, 3, 0]);
    }
}
