//! The follower's side of an incremental replica fetch session. This module performs no I/O.
//!
//! The first fetch of a session lists every partition. Later fetches carry only changes, and responses carry only
//! watermark updates. [`sakia_remote::wal::fetch_tags`] defines the encoding.
//!
//! Invariant: an entry keeps its generation and leader epoch for the whole session, so a response always applies to the
//! state that requested it (R7). A partition stays in the session while it is backing off.

use std::sync::Arc;

use sakia_io::Instant;
use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta, TopicIdPartition};
use sakia_protocol::messages::fetch::{FetchPartition, FetchTopic};
use sakia_remote::wal::fetch_tags::{FollowerFetchState, PartitionDelta, WalResponse, WatermarkUpdate};
use sakia_replication::fetch_session::apply_offset_delta;
use usize_cast::IntoUsize;

use super::download::SliceRecipient;
use super::partitions::{FetchedPartition, FetchedPartitions};
use crate::shard::fetcher_updates::PartitionFetchState;

/// The partitions of a session, as the leader knows them. An empty session matches no set of fetched partitions.
#[derive(Default)]
pub(super) struct ReplicaFetchSession {
    /// The entries, sorted by partition.
    entries: Vec<SessionEntry>,
}

pub(super) struct SessionEntry {
    /// The state that was last sent to the leader.
    pub(super) fetch_state: PartitionFetchState,
    is_backing_off: bool,
    /// The high watermark and log start offset that the leader last sent.
    pub(super) high_watermark: Offset,
    pub(super) log_start_offset: Offset,
}

impl ReplicaFetchSession {
    /// Starts a session with the state that the standard partition entries of a Fetch request can express.
    pub(super) fn new(partitions: &mut FetchedPartitions, now: Instant) -> Self {
        partitions.on_full_fetch(now);
        let session_entry = |entry: &FetchedPartition| SessionEntry {
            fetch_state: PartitionFetchState { fallback_until: None, ..entry.fetch_state.clone() },
            is_backing_off: false,
            high_watermark: Offset::ZERO,
            log_start_offset: Offset::ZERO,
        };
        Self { entries: partitions.iter().map(session_entry).collect() }
    }

    /// Returns whether the session can continue: its partitions, generations and leader epochs are unchanged, no fetch
    /// offset has decreased, and no added partition is due.
    pub(super) fn matches(&self, partitions: &FetchedPartitions) -> bool {
        !self.entries.is_empty() && !partitions.needs_full_fetch()
    }

    /// Returns the changes since the last fetch and marks them as sent. The caller must send them or end the session.
    pub(super) fn changes(&mut self, partitions: &mut FetchedPartitions) -> Vec<PartitionDelta> {
        let change = |entry: &FetchedPartition| {
            // An added partition waits for the next session.
            let index = self.index_of(&entry.fetch_state.key)?;
            self.entries[index].change(u32::try_from(index).expect("a session's partition count fits in u32"), entry)
        };
        partitions.take_changed().filter_map(change).collect()
    }

    /// Applies a watermark update. Returns `None` if it refers to an unknown entry or overflows an offset.
    pub(super) fn apply_update(&mut self, update: &WatermarkUpdate) -> Option<&SessionEntry> {
        let index = usize::try_from(update.index).ok()?;
        let session_entry = self.entries.get_mut(index)?;
        session_entry.high_watermark = apply_offset_delta(session_entry.high_watermark, update.high_watermark)?;
        session_entry.log_start_offset = apply_offset_delta(session_entry.log_start_offset, update.log_start)?;
        Some(session_entry)
    }

    /// Returns the partitions that take slices from the objects of a response, in session order.
    pub(super) fn recipients(&self, response: &WalResponse) -> Arc<[SliceRecipient]> {
        let mut lagging = response.lagging.iter().peekable();
        let recipient = |index: u32| {
            let entry = self.entries.get(index.into_usize())?;
            let PartitionFetchState { key, shard, generation, leader_epoch, fetch_offset, .. } = entry.fetch_state;
            let until = lagging.next_if(|(lagging_index, _)| *lagging_index == index).map(|(_, end)| *end);
            Some(SliceRecipient { key, shard, generation, leader_epoch, written_offset: fetch_offset, until })
        };
        response.referenced.iter().map_while(recipient).collect()
    }

    pub(super) fn find(&self, key: &TopicIdPartition) -> Option<&PartitionFetchState> {
        Some(&self.entries[self.index_of(key)?].fetch_state)
    }

    fn index_of(&self, key: &TopicIdPartition) -> Option<usize> {
        self.entries.binary_search_by_key(key, |session_entry| session_entry.fetch_state.key).ok()
    }

    /// Returns the partition entries of the session's first Fetch request.
    pub(super) fn topics(&self, bytes_max: i32) -> Vec<FetchTopic> {
        let partition = |SessionEntry { fetch_state, .. }: &SessionEntry| FetchPartition {
            partition: fetch_state.key.partition.get(),
            current_leader_epoch: fetch_state.leader_epoch.get(),
            fetch_offset: fetch_state.fetch_offset.get(),
            last_fetched_epoch: LeaderEpoch::to_wire(fetch_state.last_fetched_epoch),
            log_start_offset: fetch_state.log_start_offset.get(),
            partition_max_bytes: bytes_max,
            ..FetchPartition::default()
        };
        let topic = |entries: &[SessionEntry]| FetchTopic {
            topic_id: entries[0].fetch_state.key.topic_id,
            partitions: entries.iter().map(partition).collect(),
            ..FetchTopic::default()
        };
        let by_topic = self.entries.chunk_by(|one, next| one.fetch_state.key.topic_id == next.fetch_state.key.topic_id);
        by_topic.map(topic).collect()
    }
}

impl SessionEntry {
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
    use std::time::Duration;

    use sakia_io::sim::Random;
    use sakia_protocol::ids::{PartitionIndex, Uuid};
    use sakia_remote::wal::fetch_tags::ResponseMode;

    use super::*;
    use crate::placement::ShardId;
    use crate::shard::fetcher_updates::FetchClass;
    use sakia_replication::fetch_session::{FetchSessionError, ReplicaFetchSession as LeaderSession, SessionPartition};

    fn entry(number: i32, generation: u64) -> PartitionFetchState {
        let topic = u8::try_from(number / 4).expect("the test uses few topics");
        let key =
            TopicIdPartition { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(number % 4) };
        PartitionFetchState {
            key,
            shard: ShardId::new(0),
            class: FetchClass::Direct,
            generation,
            leader_epoch: LeaderEpoch::new(3),
            fetch_offset: Offset::ZERO,
            last_fetched_epoch: None,
            log_start_offset: Offset::ZERO,
            fallback_until: None,
            has_pending_write: false,
            is_throttled: false,
            is_in_isr: false,
        }
    }

    fn at_micros(micros: u64) -> Instant {
        Instant::from_duration(Duration::from_micros(micros))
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
    fn mutate(entries: &mut FetchedPartitions, random: &mut Random, now: Instant) {
        let number = i32::try_from(random.within(0..12)).expect("the number fits in i32");
        let fresh = entry(number, random.within(0..1 << 40));
        let known = entries.iter().map(|entry| entry.fetch_state.clone()).find(|known| known.key == fresh.key);
        let Some(mut fetch_state) = known else { return entries.follow(fresh, now) };
        let key = fetch_state.key;
        let generation = fetch_state.generation;
        let above = |offset: Offset, by| offset.advance(OffsetDelta::new(by));
        match random.within(0..20) {
            0 => return entries.unfollow(&key, generation),
            1 => fetch_state = fresh,
            2 => fetch_state.leader_epoch = LeaderEpoch::new(fetch_state.leader_epoch.get() + 1),
            3 => fetch_state.last_fetched_epoch = Some(fetch_state.leader_epoch),
            4 => fetch_state.log_start_offset = fetch_state.fetch_offset,
            5 => fetch_state.fallback_until = Some(above(fetch_state.fetch_offset, 7)),
            6 => fetch_state.fallback_until = None,
            7 => return entries.back_off(key, generation, Instant::from_duration(Duration::ZERO)),
            8 => return entries.expire_deadlines(Instant::from_duration(Duration::from_secs(9))),
            9 => return entries.expect_write(&key, generation),
            10 => fetch_state.has_pending_write = !fetch_state.has_pending_write,
            _ => {
                let delta = i64::try_from(random.within(0..300)).expect("the delta fits in i64");
                fetch_state.fetch_offset = above(fetch_state.fetch_offset, delta);
            }
        }
        entries.follow(fetch_state, now);
    }

    #[test]
    fn leader_and_follower_agree_after_random_changes() {
        for seed in 0..300 {
            let mut random = Random::seeded(seed);
            let mut entries = FetchedPartitions::default();
            let mut follower = ReplicaFetchSession::default();
            let mut leader = LeaderSession::default();
            for number in 1..60 {
                let now = at_micros(200 * number);
                mutate(&mut entries, &mut random, now);
                entries.expire_deadlines(now);
                if !follower.matches(&entries) {
                    follower = ReplicaFetchSession::new(&mut entries, now);
                    leader = LeaderSession::begin(received(&follower), number);
                }
                let changes = follower.changes(&mut entries);
                assert!(follower.changes(&mut entries).is_empty(), "a change is sent only once");
                if entries.is_empty() {
                    assert_eq!(leader.apply_changes(number, &changes), Err(FetchSessionError::Unknown { number }));
                    continue;
                }
                leader.apply_changes(number, &changes).expect("the leader accepts the changes");
                let (in_session, added): (Vec<_>, Vec<_>) =
                    entries.iter().partition(|entry| follower.find(&entry.fetch_state.key).is_some());
                for (session_entry, entry) in leader.partitions().iter().zip(&in_session) {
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
                let is_writing = entries.iter().any(|entry| entry.fetch_state.has_pending_write);
                assert_eq!(entries.expects_more_updates(), is_writing || !added.is_empty(), "seed {seed}");
                let first_backoff_end = entries.iter().filter_map(|entry| entry.backoff_until).min();
                if added.is_empty() {
                    assert_eq!(entries.next_deadline(), first_backoff_end, "seed {seed}");
                } else {
                    assert!(entries.next_deadline().is_some_and(|at| at <= now + Duration::from_millis(2)));
                }
                assert_eq!(leader.partitions().len(), in_session.len(), "seed {seed}");
                for index in 0..leader.partitions().len() {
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
    fn partitions_that_are_added_in_bulk_share_full_fetches() {
        let mut entries = FetchedPartitions::default();
        let mut session = ReplicaFetchSession::default();
        let mut fetch = |entries: &mut FetchedPartitions, now| {
            entries.expire_deadlines(now);
            if session.matches(entries) {
                return 0;
            }
            session = ReplicaFetchSession::new(entries, now);
            session.entries.len()
        };
        let mut now = at_micros(0);
        let mut listed = 0;
        for number in 0..1000 {
            now = now + Duration::from_micros(200);
            entries.follow(entry(number, 1), now);
            listed += fetch(&mut entries, now);
        }
        assert!(listed < 4000, "full fetches listed {listed} partitions");

        let due_at = entries.next_deadline().expect("the last partitions are waiting");
        assert!(due_at <= now + Duration::from_millis(50));
        assert_eq!(fetch(&mut entries, due_at), 1000);
        entries.follow(entry(0, 2), due_at);
        assert_eq!(fetch(&mut entries, due_at), 1000, "a new generation does not wait");
        let later = due_at + Duration::from_millis(100);
        entries.follow(entry(1000, 1), later);
        assert_eq!(fetch(&mut entries, later), 1001, "a single addition does not wait");
        entries.follow(PartitionFetchState { is_in_isr: true, ..entry(1001, 1) }, later);
        assert_eq!(fetch(&mut entries, later), 1002, "a replica in the ISR does not wait");
    }

    #[test]
    fn only_referenced_partitions_take_slices_and_lagging_ones_only_the_referenced() {
        let mut entries = FetchedPartitions::default();
        (0..4).for_each(|number| entries.follow(entry(number, 1), at_micros(0)));
        let session = ReplicaFetchSession::new(&mut entries, at_micros(0));
        let response = WalResponse {
            mode: ResponseMode::References,
            objects: Vec::new(),
            referenced: [0, 2, 3, 9].into_iter().collect(),
            lagging: vec![(2, Offset::new(50))],
            updates: Vec::new(),
        };
        let recipients = session.recipients(&response);
        let found: Vec<_> =
            recipients.iter().map(|recipient| (recipient.key.partition.get(), recipient.until)).collect();
        assert_eq!(found, [(0, None), (2, Some(Offset::new(50))), (3, None)]);
    }

    #[test]
    fn changes_that_do_not_match_the_session_are_rejected() {
        let mut entries = FetchedPartitions::default();
        (0..3).for_each(|number| entries.follow(entry(number, 1), at_micros(0)));
        let mut follower = ReplicaFetchSession::new(&mut entries, at_micros(0));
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
