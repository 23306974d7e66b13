//! What a fetcher has said to its leader and was told: the follower's end of a connection's table (`remote/src/wal_tag.rs`).
//!
//! Pure. Path: what owner shards told → [`Table::begin`], where the table before does not fit any more → [`Table::changes`] → the
//! next fetch; its answer → [`Table::take`] → owner shards.
//!
//! Invariant: the rows of a table keep their generation and leadership, so what is told of a row is for the state that asked
//! (Rule: R7). A partition that rests stays in the table.

use std::collections::BTreeMap;

use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta, PartitionKey};
use sakia_protocol::messages::fetch::{FetchPartition, FetchTopic};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::wal_tag::{Change, News, RowState};
use sakia_replication::fetch_table::grown;

use super::Entry;
use crate::partition::messages::Followed;

/// The table. An empty one fits nothing that is followed.
#[derive(Default)]
pub(super) struct Table {
    /// In the order of their keys.
    rows: Vec<Row>,
}

/// One followed partition.
pub(super) struct Row {
    /// As the leader was last told.
    pub(super) followed: Followed,
    rests: bool,
    /// Whether the leader has found this log to be a beginning of its own: before that it tells nothing of the row.
    is_confirmed: bool,
    /// What the leader told last.
    pub(super) high_watermark: Offset,
    pub(super) log_start: Offset,
}

impl Table {
    /// A table that the leader knows from Kafka's rows alone.
    pub(super) fn begin(entries: &BTreeMap<PartitionKey, Entry>) -> Self {
        let row = |entry: &Entry| Row {
            followed: Followed { bytes_until: None, ..entry.followed.clone() },
            rests: false,
            is_confirmed: false,
            high_watermark: Offset::ZERO,
            log_start: Offset::ZERO,
        };
        Self { rows: entries.values().map(row).collect() }
    }

    /// Whether the table can go on: the same partitions, each in the same generation and leadership.
    pub(super) fn fits(&self, entries: &BTreeMap<PartitionKey, Entry>) -> bool {
        let same = |(row, entry): (&Row, &Entry)| {
            let (known, now) = (&row.followed, &entry.followed);
            known.key == now.key
                && known.generation == now.generation
                && known.leader_epoch == now.leader_epoch
                && known.stored <= now.stored
        };
        self.rows.len() == entries.len() && self.rows.iter().zip(entries.values()).all(same)
    }

    /// What the next fetch says: everything that the leader does not know. The fetch is sent, or its session ends.
    pub(super) fn changes(&mut self, entries: &BTreeMap<PartitionKey, Entry>) -> Vec<Change> {
        let rows = (0..).zip(self.rows.iter_mut().zip(entries.values()));
        rows.filter_map(|(number, (row, entry))| row.change(number, entry)).collect()
    }

    /// Takes news from the leader; `None` if it speaks of something that is not there.
    pub(super) fn take(&mut self, news: &News) -> Option<&Row> {
        let row = self.rows.get_mut(usize::try_from(news.row).ok()?)?;
        row.high_watermark = grown(row.high_watermark, news.high_watermark)?;
        row.log_start = grown(row.log_start, news.log_start)?;
        row.is_confirmed = true;
        Some(row)
    }

    /// All rows, by number.
    pub(super) fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// A partition of the table.
    pub(super) fn find(&self, key: &PartitionKey) -> Option<&Followed> {
        let place = self.rows.binary_search_by_key(key, |row| row.followed.key).ok()?;
        Some(&self.rows[place].followed)
    }

    /// Kafka's rows, which begin the table at the leader.
    pub(super) fn topics(&self, bytes_max: i32) -> Vec<FetchTopic> {
        let mut topics: Vec<FetchTopic> = Vec::new();
        for Row { followed, .. } in &self.rows {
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

impl Row {
    /// Whether slices that continue this log may be taken from an object that was read for other partitions. Behind a tail that the
    /// leader does not have they would hide it for ever: the epoch of the last record would be the leader's.
    pub(super) fn may_take(&self) -> bool {
        self.is_confirmed || is_planted(Planted::TailUnchecked)
    }

    fn change(&mut self, number: u32, entry: &Entry) -> Option<Change> {
        let now = &entry.followed;
        let growth = now.stored.since(self.followed.stored).expect("a table fits what is followed");
        let state = RowState { rests: entry.resting_until.is_some(), ..awake(now) };
        let known = RowState { rests: self.rests, ..awake(&self.followed) };
        if growth == OffsetDelta::ZERO && state == known {
            return None;
        }
        self.rests = state.rests;
        self.followed.stored = now.stored;
        self.followed.last_epoch = now.last_epoch;
        self.followed.log_start = now.log_start;
        self.followed.bytes_until = now.bytes_until;
        Some(Change { row: number, growth, state: (state != known).then_some(state) })
    }
}

/// What a fetch says of a partition that does not rest, beside its end.
fn awake(followed: &Followed) -> RowState {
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
    use crate::replica_fetcher::session::partition_backoff;
    use sakia_replication::fetch_table::{FetchRow, FetchTable, TableError};

    fn entry(number: i32, generation: u64) -> Entry {
        let topic = u8::try_from(number / 4).expect("a few");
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
        Entry { followed, resting_until: None, backoff: partition_backoff() }
    }

    /// What the leader makes of Kafka's rows.
    fn received(table: &Table) -> Vec<FetchRow> {
        let row = |topic_id, row: &FetchPartition| {
            let key = PartitionKey { topic_id, partition: PartitionIndex::new(row.partition) };
            let state = RowState {
                last_epoch: LeaderEpoch::from_wire(row.last_fetched_epoch),
                log_start: Offset::from_wire(row.log_start_offset),
                ..RowState::default()
            };
            FetchRow::new(key, LeaderEpoch::from_wire(row.current_leader_epoch), Offset::new(row.fetch_offset), state)
        };
        let topics = table.topics(1);
        topics.iter().flat_map(|topic| topic.partitions.iter().map(|found| row(topic.topic_id, found))).collect()
    }

    /// Something happens to one of a few partitions.
    fn happen(entries: &mut BTreeMap<PartitionKey, Entry>, random: &mut Random) {
        let number = i32::try_from(random.within(0..12)).expect("a few");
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
            7 => entry.resting_until = Some(Moment::from_duration(std::time::Duration::from_millis(50))),
            8 => entry.resting_until = None,
            _ => followed.stored = above(followed.stored, i64::try_from(random.within(0..300)).expect("small")),
        }
    }

    #[test]
    fn both_ends_know_the_same_whatever_happens() {
        for seed in 0..300 {
            let mut random = Random::seeded(seed);
            let mut entries = BTreeMap::new();
            let (mut said, mut heard) = (Table::default(), FetchTable::default());
            for number in 1..60 {
                happen(&mut entries, &mut random);
                if !said.fits(&entries) {
                    said = Table::begin(&entries);
                    heard = FetchTable::begin(received(&said), number);
                }
                let changes = said.changes(&entries);
                assert!(said.changes(&entries).is_empty(), "it is said once");
                if entries.is_empty() {
                    assert_eq!(heard.take(number, &changes), Err(TableError::Unknown { number }));
                    continue;
                }
                heard.take(number, &changes).expect("it goes on");
                for (row, entry) in heard.rows().iter().zip(entries.values()) {
                    let rests = entry.resting_until.is_some();
                    assert_eq!((row.key, row.end), (entry.followed.key, entry.followed.stored), "seed {seed}");
                    assert_eq!(row.leader_epoch, Some(entry.followed.leader_epoch), "seed {seed}");
                    assert_eq!(row.state, RowState { rests, ..awake(&entry.followed) }, "seed {seed}");
                }
                for row in 0..entries.len() {
                    let committed = heard.rows()[row].end;
                    let start = heard.rows()[row].state.log_start.expect("it is said");
                    let lacks = heard.lacks(row, committed, start);
                    let news = heard.tell(row, committed, start);
                    assert!(news.is_some() || !lacks, "news are told");
                    if let Some(news) = &news {
                        said.take(news).expect("it has that row");
                    }
                    let told = &said.rows[row];
                    assert_eq!((told.high_watermark, told.log_start), (committed, start), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn what_does_not_fit_the_table_is_refused() {
        let entries: BTreeMap<_, _> = (0..3).map(|number| entry(number, 1)).map(|e| (e.followed.key, e)).collect();
        let mut said = Table::begin(&entries);
        let mut heard = FetchTable::begin(received(&said), 7);
        let change = |row, growth| Change { row, growth: OffsetDelta::new(growth), state: None };
        assert_eq!(heard.take(7, &[change(3, 1)]), Err(TableError::Misfit { row: 3 }));
        assert_eq!(heard.take(9, &[]), Err(TableError::Unknown { number: 9 }), "one is missing");
        assert_eq!(heard.take(8, &[change(2, i64::MAX)]), Ok(()));
        assert_eq!(heard.take(9, &[change(2, 1)]), Err(TableError::Misfit { row: 2 }));
        let news = |row| News { row, high_watermark: OffsetDelta::new(i64::MAX), log_start: OffsetDelta::ZERO };
        assert!(said.take(&news(3)).is_none());
        assert!(said.take(&news(2)).is_some());
        assert!(said.take(&News { high_watermark: OffsetDelta::new(1), ..news(2) }).is_none());
    }
}
