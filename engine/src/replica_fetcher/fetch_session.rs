//! The follower's side of an incremental replica fetch session. This module performs no I/O.
//!
//! The first fetch of a session lists every partition. Later fetches carry only changes, and responses carry only
//! watermark updates. [`sakia_remote::wal::fetch_tags`] defines the encoding.
//!
//! Invariant: an entry keeps its generation and leader epoch for the whole session, so a response always applies to the
//! state that requested it (R7). A partition stays in the session while it is backing off.

use std::collections::BTreeMap;

use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta, PartitionKey};
use sakia_protocol::messages::fetch::{FetchPartition, FetchTopic};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::wal::fetch_tags::{Change, News, RowState};
use sakia_replication::fetch_table::grown;

use super::FetchedPartition;
use crate::partition::messages::Followed;

/// The partitions of a session, as the leader knows them. An empty session matches no set of fetched partitions.
#[derive(Default)]
pub(super) struct ReplicaFetchSession {
    /// The entries, sorted by partition.
    rows: Vec<SessionEntry>,
}

/// One partition of a session.
pub(super) struct SessionEntry {
    /// The state that was last sent to the leader.
    pub(super) followed: Followed,
    is_backing_off: bool,
    /// Whether the leader has verified that this log is a prefix of its own. It sends no watermark update before that.
    is_confirmed: bool,
    /// The high watermark and log start offset that the leader last sent.
    pub(super) high_watermark: Offset,
    pub(super) log_start: Offset,
}

impl ReplicaFetchSession {
    /// Starts a session with the state that the standard partition entries of a Fetch request can express.
    pub(super) fn begin(entries: &BTreeMap<PartitionKey, FetchedPartition>) -> Self {
        let row = |entry: &FetchedPartition| SessionEntry {
            followed: Followed { bytes_until: None, ..entry.followed.clone() },
            is_backing_off: false,
            is_confirmed: false,
            high_watermark: Offset::ZERO,
            log_start: Offset::ZERO,
        };
        Self { rows: entries.values().map(row).collect() }
    }

    /// Returns whether the session can continue: the partitions, generations and leader epochs are unchanged, and no
    /// fetch offset has decreased.
    pub(super) fn matches(&self, entries: &BTreeMap<PartitionKey, FetchedPartition>) -> bool {
        let same = |(row, entry): (&SessionEntry, &FetchedPartition)| {
            let (known, now) = (&row.followed, &entry.followed);
            known.key == now.key
                && known.generation == now.generation
                && known.leader_epoch == now.leader_epoch
                && known.stored <= now.stored
        };
        self.rows.len() == entries.len() && self.rows.iter().zip(entries.values()).all(same)
    }

    /// Returns the changes since the last fetch and marks them as sent. The caller must send them or end the session.
    pub(super) fn changes(&mut self, entries: &BTreeMap<PartitionKey, FetchedPartition>) -> Vec<Change> {
        let rows = (0..).zip(self.rows.iter_mut().zip(entries.values()));
        rows.filter_map(|(number, (row, entry))| row.change(number, entry)).collect()
    }

    /// Applies a watermark update. Returns `None` if it refers to an unknown entry or overflows an offset.
    pub(super) fn apply_update(&mut self, news: &News) -> Option<&SessionEntry> {
        let row = self.rows.get_mut(usize::try_from(news.row).ok()?)?;
        row.high_watermark = grown(row.high_watermark, news.high_watermark)?;
        row.log_start = grown(row.log_start, news.log_start)?;
        row.is_confirmed = true;
        Some(row)
    }

    /// Returns the entries in session order.
    pub(super) fn rows(&self) -> &[SessionEntry] {
        &self.rows
    }

    /// Returns the fetch state of a partition in the session.
    pub(super) fn find(&self, key: &PartitionKey) -> Option<&Followed> {
        let place = self.rows.binary_search_by_key(key, |row| row.followed.key).ok()?;
        Some(&self.rows[place].followed)
    }

    /// Returns the partition entries of the session's first Fetch request.
    pub(super) fn topics(&self, bytes_max: i32) -> Vec<FetchTopic> {
        let mut topics: Vec<FetchTopic> = Vec::new();
        for SessionEntry { followed, .. } in &self.rows {
            let row = FetchPartition {
                partition: followed.key.partition.get(),
                current_leader_epoch: followed.leader_epoch.get(),
                fetch_offset: followed.stored.get(),
                last_fetched_epoch: LeaderEpoch::to_wire(followed.last_epoch),
                log_start_offset: followed.log_start.get(),
                partition_max_bytes: bytes_max,
                ..FetchPartition::default()
            };
            match topics.last_mut().filter(|topic| topic.topic_id == followed.key.topic_id) {
                Some(topic) => topic.partitions.push(row),
                None => topics.push(FetchTopic {
                    topic_id: followed.key.topic_id,
                    partitions: vec![row],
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
        self.is_confirmed || is_planted(Planted::TailUnchecked)
    }

    fn change(&mut self, number: u32, entry: &FetchedPartition) -> Option<Change> {
        let now = &entry.followed;
        let growth = now.stored.since(self.followed.stored).expect("the session matches the fetched partitions");
        let state = RowState { rests: entry.backoff_until.is_some(), ..active_state(now) };
        let known = RowState { rests: self.is_backing_off, ..active_state(&self.followed) };
        if growth == OffsetDelta::ZERO && state == known {
            return None;
        }
        self.is_backing_off = state.rests;
        self.followed.stored = now.stored;
        self.followed.last_epoch = now.last_epoch;
        self.followed.log_start = now.log_start;
        self.followed.bytes_until = now.bytes_until;
        Some(Change { row: number, growth, state: (state != known).then_some(state) })
    }
}

/// Returns what a fetch reports, apart from the fetch offset, for a partition that is not backing off.
fn active_state(followed: &Followed) -> RowState {
    RowState {
        rests: false,
        last_epoch: followed.last_epoch,
        log_start: Some(followed.log_start),
        bytes_until: followed.bytes_until,
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::Moment;
    use sakia_io::sim::Random;
    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;
    use crate::placement::ShardId;
    use crate::replica_fetcher::fetch_loop::partition_backoff;
    use sakia_replication::fetch_table::{FetchRow, FetchTable, TableError};

    fn entry(number: i32, generation: u64) -> FetchedPartition {
        let topic = u8::try_from(number / 4).expect("the test uses few topics");
        let key = PartitionKey { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(number % 4) };
        let followed = Followed {
            key,
            shard: ShardId::new(0),
            generation,
            leader_epoch: LeaderEpoch::new(3),
            stored: Offset::ZERO,
            last_epoch: None,
            log_start: Offset::ZERO,
            bytes_until: None,
            grows: false,
        };
        FetchedPartition { followed, backoff_until: None, backoff: partition_backoff() }
    }

    /// Decodes the first request's partition entries as the leader does.
    fn received(session: &ReplicaFetchSession) -> Vec<FetchRow> {
        let row = |topic_id, row: &FetchPartition| {
            let key = PartitionKey { topic_id, partition: PartitionIndex::new(row.partition) };
            let state = RowState {
                last_epoch: LeaderEpoch::from_wire(row.last_fetched_epoch),
                log_start: Offset::from_wire(row.log_start_offset),
                ..RowState::default()
            };
            FetchRow::new(key, LeaderEpoch::from_wire(row.current_leader_epoch), Offset::new(row.fetch_offset), state)
        };
        let topics = session.topics(1);
        topics.iter().flat_map(|topic| topic.partitions.iter().map(|found| row(topic.topic_id, found))).collect()
    }

    /// Applies a random change to one of a few partitions.
    fn mutate(entries: &mut BTreeMap<PartitionKey, FetchedPartition>, random: &mut Random) {
        let number = i32::try_from(random.within(0..12)).expect("the number fits in i32");
        let fresh = entry(number, random.within(0..1 << 40));
        let key = fresh.followed.key;
        let Some(entry) = entries.get_mut(&key) else {
            entries.insert(key, fresh);
            return;
        };
        let followed = &mut entry.followed;
        let above = |offset: Offset, by| offset.advance(OffsetDelta::new(by));
        match random.within(0..20) {
            0 => drop(entries.remove(&key)),
            1 => *entry = fresh,
            2 => followed.leader_epoch = LeaderEpoch::new(followed.leader_epoch.get() + 1),
            3 => followed.last_epoch = Some(followed.leader_epoch),
            4 => followed.log_start = followed.stored,
            5 => followed.bytes_until = Some(above(followed.stored, 7)),
            6 => followed.bytes_until = None,
            7 => entry.backoff_until = Some(Moment::from_duration(std::time::Duration::from_millis(50))),
            8 => entry.backoff_until = None,
            _ => {
                followed.stored =
                    above(followed.stored, i64::try_from(random.within(0..300)).expect("the delta fits in i64"))
            }
        }
    }

    #[test]
    fn leader_and_follower_agree_after_random_changes() {
        for seed in 0..300 {
            let mut random = Random::seeded(seed);
            let mut entries = BTreeMap::new();
            let (mut follower, mut leader) = (ReplicaFetchSession::default(), FetchTable::default());
            for number in 1..60 {
                mutate(&mut entries, &mut random);
                if !follower.matches(&entries) {
                    follower = ReplicaFetchSession::begin(&entries);
                    leader = FetchTable::begin(received(&follower), number);
                }
                let changes = follower.changes(&entries);
                assert!(follower.changes(&entries).is_empty(), "a change is sent only once");
                if entries.is_empty() {
                    assert_eq!(leader.take(number, &changes), Err(TableError::Unknown { number }));
                    continue;
                }
                leader.take(number, &changes).expect("the leader accepts the changes");
                for (row, entry) in leader.rows().iter().zip(entries.values()) {
                    let rests = entry.backoff_until.is_some();
                    assert_eq!((row.key, row.end), (entry.followed.key, entry.followed.stored), "seed {seed}");
                    assert_eq!(row.leader_epoch, Some(entry.followed.leader_epoch), "seed {seed}");
                    assert_eq!(row.state, RowState { rests, ..active_state(&entry.followed) }, "seed {seed}");
                }
                for index in 0..entries.len() {
                    let committed = leader.rows()[index].end;
                    let start = leader.rows()[index].state.log_start.expect("the log start offset was sent");
                    let lacks = leader.lacks(index, committed, start);
                    let news = leader.tell(index, committed, start);
                    assert!(news.is_some() || !lacks, "a stale watermark is updated");
                    if let Some(news) = &news {
                        follower.apply_update(news).expect("the follower knows the entry");
                    }
                    let known = &follower.rows[index];
                    assert_eq!((known.high_watermark, known.log_start), (committed, start), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn changes_that_do_not_match_the_session_are_rejected() {
        let entries: BTreeMap<_, _> = (0..3).map(|number| entry(number, 1)).map(|e| (e.followed.key, e)).collect();
        let mut follower = ReplicaFetchSession::begin(&entries);
        let mut leader = FetchTable::begin(received(&follower), 7);
        let change = |index, growth| Change { row: index, growth: OffsetDelta::new(growth), state: None };
        assert_eq!(leader.take(7, &[change(3, 1)]), Err(TableError::Misfit { row: 3 }));
        assert_eq!(leader.take(9, &[]), Err(TableError::Unknown { number: 9 }), "a fetch was skipped");
        assert_eq!(leader.take(8, &[change(2, i64::MAX)]), Ok(()));
        assert_eq!(leader.take(9, &[change(2, 1)]), Err(TableError::Misfit { row: 2 }));
        let news =
            |index| News { row: index, high_watermark: OffsetDelta::new(i64::MAX), log_start: OffsetDelta::ZERO };
        assert!(follower.apply_update(&news(3)).is_none());
        assert!(follower.apply_update(&news(2)).is_some());
        assert!(follower.apply_update(&News { high_watermark: OffsetDelta::new(1), ..news(2) }).is_none());
    }
}
