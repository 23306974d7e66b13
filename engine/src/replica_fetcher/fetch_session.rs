//! The follower's side of an incremental replica fetch session. This module performs no I/O.
//!
//! The first fetch of a session lists every partition. Later fetches carry only changes, and responses carry only
//! watermark updates. [`sakia_remote::wal::fetch_tags`] defines the encoding.
//!
//! Invariant: an entry keeps its generation and leader epoch for the whole session, so a response always applies to the
//! state that requested it (R7). A partition stays in the session while it is backing off.

use std::collections::BTreeMap;

use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta, TopicIdPartition};
use sakia_protocol::messages::fetch::{FetchPartition, FetchTopic};
use sakia_remote::wal::fetch_tags::{FollowerFetchState, PartitionDelta, WatermarkUpdate};
use sakia_replication::fetch_session::apply_offset_delta;

use super::FetchedPartition;
use crate::partition::messages::PartitionFetchState;

/// The partitions of a session, as the leader knows them. An empty session matches no set of fetched partitions.
#[derive(Default)]
pub(super) struct ReplicaFetchSession {
    /// The entries, sorted by partition.
    entries: Vec<SessionEntry>,
}

/// One partition of a session.
pub(super) struct SessionEntry {
    /// The state that was last sent to the leader.
    pub(super) fetch_state: PartitionFetchState,
    is_backing_off: bool,
    /// Whether the leader has verified that this log is a prefix of its own. It sends no watermark update before that.
    is_log_verified: bool,
    /// The high watermark and log start offset that the leader last sent.
    pub(super) high_watermark: Offset,
    pub(super) log_start_offset: Offset,
}

impl ReplicaFetchSession {
    /// Starts a session with the state that the standard partition entries of a Fetch request can express.
    pub(super) fn new(entries: &BTreeMap<TopicIdPartition, FetchedPartition>) -> Self {
        let session_entry = |entry: &FetchedPartition| SessionEntry {
            fetch_state: PartitionFetchState { fallback_until: None, ..entry.fetch_state.clone() },
            is_backing_off: false,
            is_log_verified: false,
            high_watermark: Offset::ZERO,
            log_start_offset: Offset::ZERO,
        };
        Self { entries: entries.values().map(session_entry).collect() }
    }

    /// Returns whether the session can continue: the partitions, generations and leader epochs are unchanged, and no
    /// fetch offset has decreased.
    pub(super) fn matches(&self, entries: &BTreeMap<TopicIdPartition, FetchedPartition>) -> bool {
        let same = |(session_entry, entry): (&SessionEntry, &FetchedPartition)| {
            let (known, current) = (&session_entry.fetch_state, &entry.fetch_state);
            known.key == current.key
                && known.generation == current.generation
                && known.leader_epoch == current.leader_epoch
                && known.fetch_offset <= current.fetch_offset
        };
        self.entries.len() == entries.len() && self.entries.iter().zip(entries.values()).all(same)
    }

    /// Returns the changes since the last fetch and marks them as sent. The caller must send them or end the session.
    pub(super) fn changes(&mut self, entries: &BTreeMap<TopicIdPartition, FetchedPartition>) -> Vec<PartitionDelta> {
        let pairs = (0..).zip(self.entries.iter_mut().zip(entries.values()));
        pairs.filter_map(|(number, (session_entry, entry))| session_entry.change(number, entry)).collect()
    }

    /// Applies a watermark update. Returns `None` if it refers to an unknown entry or overflows an offset.
    pub(super) fn apply_update(&mut self, update: &WatermarkUpdate) -> Option<&SessionEntry> {
        let session_entry = self.entries.get_mut(usize::try_from(update.index).ok()?)?;
        session_entry.high_watermark = apply_offset_delta(session_entry.high_watermark, update.high_watermark)?;
        session_entry.log_start_offset = apply_offset_delta(session_entry.log_start_offset, update.log_start)?;
        session_entry.is_log_verified = true;
        Some(session_entry)
    }

    /// Returns the entries in session order.
    pub(super) fn entries(&self) -> &[SessionEntry] {
        &self.entries
    }

    /// Returns the fetch state of a partition in the session.
    pub(super) fn find(&self, key: &TopicIdPartition) -> Option<&PartitionFetchState> {
        let index = self.entries.binary_search_by_key(key, |session_entry| session_entry.fetch_state.key).ok()?;
        Some(&self.entries[index].fetch_state)
    }

    /// Returns the partition entries of the session's first Fetch request.
    pub(super) fn topics(&self, bytes_max: i32) -> Vec<FetchTopic> {
        let mut topics: Vec<FetchTopic> = Vec::new();
        for SessionEntry { fetch_state, .. } in &self.entries {
            let session_entry = FetchPartition {
                partition: fetch_state.key.partition.get(),
                current_leader_epoch: fetch_state.leader_epoch.get(),
                fetch_offset: fetch_state.fetch_offset.get(),
                last_fetched_epoch: LeaderEpoch::to_wire(fetch_state.last_fetched_epoch),
                log_start_offset: fetch_state.log_start_offset.get(),
                partition_max_bytes: bytes_max,
                ..FetchPartition::default()
            };
            match topics.last_mut().filter(|topic| topic.topic_id == fetch_state.key.topic_id) {
                Some(topic) => topic.partitions.push(session_entry),
                None => topics.push(FetchTopic {
                    topic_id: fetch_state.key.topic_id,
                    partitions: vec![session_entry],
                    ..FetchTopic::default()
                }),
            }
        }
        topics
    }
}

impl SessionEntry {
    /// Returns whether this partition may take slices from objects that were referenced for other partitions.
    ///
    /// That is unsafe before the leader has checked the log. A slice appended after a diverging tail would hide the
    /// divergence for good, because the last record would then have the leader's epoch.
    pub(super) fn accepts_slices(&self) -> bool {
        self.is_log_verified
    }

    fn change(&mut self, number: u32, entry: &FetchedPartition) -> Option<PartitionDelta> {
        let current = &entry.fetch_state;
        let offset_delta = current
            .fetch_offset
            .since(self.fetch_state.fetch_offset)
            .expect("the session matches the fetched partitions");
        let state = FollowerFetchState { is_paused: entry.backoff_until.is_some(), ..active_state(current) };
        let known = FollowerFetchState { is_paused: self.is_backing_off, ..active_state(&self.fetch_state) };
        if offset_delta == OffsetDelta::ZERO && state == known {
            return None;
        }
        self.is_backing_off = state.is_paused;
        self.fetch_state.fetch_offset = current.fetch_offset;
        self.fetch_state.last_fetched_epoch = current.last_fetched_epoch;
        self.fetch_state.log_start_offset = current.log_start_offset;
        self.fetch_state.fallback_until = current.fallback_until;
        Some(PartitionDelta { index: number, offset_delta, state: (state != known).then_some(state) })
    }
}

/// Returns what a fetch reports, apart from the fetch offset, for a partition that is not backing off.
fn active_state(fetch_state: &PartitionFetchState) -> FollowerFetchState {
    FollowerFetchState {
        is_paused: false,
        last_epoch: fetch_state.last_fetched_epoch,
        log_start: Some(fetch_state.log_start_offset),
        fallback_until: fetch_state.fallback_until,
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::Instant;
    use sakia_io::sim::Random;
    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;
    use crate::placement::ShardId;
    use crate::replica_fetcher::fetch_loop::partition_backoff;
    use sakia_replication::fetch_session::{FetchSessionError, ReplicaFetchSession as LeaderSession, SessionPartition};

    fn entry(number: i32, generation: u64) -> FetchedPartition {
        let topic = u8::try_from(number / 4).expect("the test uses few topics");
        let key =
            TopicIdPartition { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(number % 4) };
        let fetch_state = PartitionFetchState {
            key,
            shard: ShardId::new(0),
            generation,
            leader_epoch: LeaderEpoch::new(3),
            fetch_offset: Offset::ZERO,
            last_fetched_epoch: None,
            log_start_offset: Offset::ZERO,
            fallback_until: None,
            has_pending_write: false,
        };
        FetchedPartition { fetch_state, backoff_until: None, backoff: partition_backoff() }
    }

    /// Decodes the first request's partition entries as the leader does.
    fn received(session: &ReplicaFetchSession) -> Vec<SessionPartition> {
        let session_entry = |topic_id, session_entry: &FetchPartition| {
            let key = TopicIdPartition { topic_id, partition: PartitionIndex::new(session_entry.partition) };
            let state = FollowerFetchState {
                last_epoch: LeaderEpoch::from_wire(session_entry.last_fetched_epoch),
                log_start: Offset::from_wire(session_entry.log_start_offset),
                ..FollowerFetchState::default()
            };
            SessionPartition::new(
                key,
                LeaderEpoch::from_wire(session_entry.current_leader_epoch),
                Offset::new(session_entry.fetch_offset),
                state,
            )
        };
        let topics = session.topics(1);
        topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|partition| session_entry(topic.topic_id, partition)))
            .collect()
    }

    /// Applies a random change to one of a few partitions.
    fn mutate(entries: &mut BTreeMap<TopicIdPartition, FetchedPartition>, random: &mut Random) {
        let number = i32::try_from(random.within(0..12)).expect("the number fits in i32");
        let fresh = entry(number, random.within(0..1 << 40));
        let key = fresh.fetch_state.key;
        let Some(entry) = entries.get_mut(&key) else {
            entries.insert(key, fresh);
            return;
        };
        let fetch_state = &mut entry.fetch_state;
        let above = |offset: Offset, by| offset.advance(OffsetDelta::new(by));
        match random.within(0..20) {
            0 => drop(entries.remove(&key)),
            1 => *entry = fresh,
            2 => fetch_state.leader_epoch = LeaderEpoch::new(fetch_state.leader_epoch.get() + 1),
            3 => fetch_state.last_fetched_epoch = Some(fetch_state.leader_epoch),
            4 => fetch_state.log_start_offset = fetch_state.fetch_offset,
            5 => fetch_state.fallback_until = Some(above(fetch_state.fetch_offset, 7)),
            6 => fetch_state.fallback_until = None,
            7 => entry.backoff_until = Some(Instant::from_duration(std::time::Duration::from_millis(50))),
            8 => entry.backoff_until = None,
            _ => {
                fetch_state.fetch_offset = above(
                    fetch_state.fetch_offset,
                    i64::try_from(random.within(0..300)).expect("the delta fits in i64"),
                )
            }
        }
    }

    #[test]
    fn leader_and_follower_agree_after_random_changes() {
        for seed in 0..300 {
            let mut random = Random::seeded(seed);
            let mut entries = BTreeMap::new();
            let (mut follower, mut leader) = (ReplicaFetchSession::default(), LeaderSession::default());
            for number in 1..60 {
                mutate(&mut entries, &mut random);
                if !follower.matches(&entries) {
                    follower = ReplicaFetchSession::new(&entries);
                    leader = LeaderSession::begin(received(&follower), number);
                }
                let changes = follower.changes(&entries);
                assert!(follower.changes(&entries).is_empty(), "a change is sent only once");
                if entries.is_empty() {
                    assert_eq!(leader.apply_changes(number, &changes), Err(FetchSessionError::Unknown { number }));
                    continue;
                }
                leader.apply_changes(number, &changes).expect("the leader accepts the changes");
                for (session_entry, entry) in leader.partitions().iter().zip(entries.values()) {
                    let is_paused = entry.backoff_until.is_some();
                    assert_eq!(
                        (session_entry.key, session_entry.end),
                        (entry.fetch_state.key, entry.fetch_state.fetch_offset),
                        "seed {seed}"
                    );
                    assert_eq!(session_entry.leader_epoch, Some(entry.fetch_state.leader_epoch), "seed {seed}");
                    assert_eq!(
                        session_entry.state,
                        FollowerFetchState { is_paused, ..active_state(&entry.fetch_state) },
                        "seed {seed}"
                    );
                }
                for index in 0..entries.len() {
                    let committed = leader.partitions()[index].end;
                    let start = leader.partitions()[index].state.log_start.expect("the log start offset was sent");
                    let is_stale = leader.needs_update(index, committed, start);
                    let update = leader.watermark_update(index, committed, start);
                    assert!(update.is_some() || !is_stale, "a stale watermark is updated");
                    if let Some(update) = &update {
                        follower.apply_update(update).expect("the follower knows the entry");
                    }
                    let known = &follower.entries[index];
                    assert_eq!((known.high_watermark, known.log_start_offset), (committed, start), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn changes_that_do_not_match_the_session_are_rejected() {
        let entries: BTreeMap<_, _> = (0..3).map(|number| entry(number, 1)).map(|e| (e.fetch_state.key, e)).collect();
        let mut follower = ReplicaFetchSession::new(&entries);
        let mut leader = LeaderSession::begin(received(&follower), 7);
        let change =
            |index, offset_delta| PartitionDelta { index, offset_delta: OffsetDelta::new(offset_delta), state: None };
        assert_eq!(leader.apply_changes(7, &[change(3, 1)]), Err(FetchSessionError::InvalidChange { index: 3 }));
        assert_eq!(leader.apply_changes(9, &[]), Err(FetchSessionError::Unknown { number: 9 }), "a fetch was skipped");
        assert_eq!(leader.apply_changes(8, &[change(2, i64::MAX)]), Ok(()));
        assert_eq!(leader.apply_changes(9, &[change(2, 1)]), Err(FetchSessionError::InvalidChange { index: 2 }));
        let update =
            |index| WatermarkUpdate { index, high_watermark: OffsetDelta::new(i64::MAX), log_start: OffsetDelta::ZERO };
        assert!(follower.apply_update(&update(3)).is_none());
        assert!(follower.apply_update(&update(2)).is_some());
        assert!(follower.apply_update(&WatermarkUpdate { high_watermark: OffsetDelta::new(1), ..update(2) }).is_none());
    }
}
