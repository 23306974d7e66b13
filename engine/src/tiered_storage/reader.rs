//! Reads below the first segment on the disk: records that are in the slow store alone (KIP-405).
//!
//! Path: a consumer's read (`read`) → the partition's index → parts in memory, or on their way (`crate::tiered_storage`) → whole batches.
//! A follower whose log ends there takes what a log needs to go on behind a segment, and not the records.
//!
//! Invariant: nobody waits here for the store. What is not in memory is read, and the reader comes again when it has arrived.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::TopicSettings;
use sakia_io::{now, sleep, timeout};
use sakia_log::{Anew, AtLeastOne, TimestampQuery, search_batches, snapshot};
use sakia_metrics::{Waits, label_value};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::{LeaderEpoch, Offset, Uuid};
use sakia_remote::tier::event::place_of;
use sakia_remote::tier::{Contents, TIER_METADATA_MIN_INSYNC_REPLICAS, TIER_METADATA_TOPIC, TierEvent};

use crate::partition::Partition;
use crate::partition::messages::{ConsumerReader, ReadResult, TierSearch};
use crate::replica_manager::ReplicaManager;
use crate::tiered_storage::batches::{Found, Wanted, select};
use crate::tiered_storage::metadata_topic::ShardTier;
use crate::tiered_storage::metrics::BROKER;
use crate::tiered_storage::read_cache::{PartPlace, Payer};
use crate::tiered_storage::segment_catalog::{Taken, agreed_end};
use crate::tiered_storage::{Got, Tiered};

/// Between looks whether a piece has arrived, for those few who wait.
const LOOK: Duration = Duration::from_millis(5);

/// What a reader gets who asked for something below what the disk holds.
pub(crate) enum FromTier {
    /// This answer.
    Row(Box<ReadResult>),
    /// There is nothing before this offset, which the disk has.
    GoesOnHere(Offset),
}

/// A part that is in memory.
struct HeldPart {
    bytes: Bytes,
    /// Its segment, and its number there.
    name: (Uuid, usize),
    /// Of its segment.
    contents: Rc<Contents>,
    /// The offset behind it.
    next: Offset,
    /// Up to where the log agrees with its segment.
    agreed: Offset,
}

/// What a follower finds in the slow store.
pub(crate) enum Beginning {
    /// It is not known yet.
    Awaited,
    /// The leader's older records are nowhere.
    Nothing,
    /// What a log needs to go on behind them.
    Found(Box<Anew>),
}

impl Partition {
    /// Whether its closed segments go to the slow store.
    #[must_use]
    pub fn is_tiered(&self) -> bool {
        self.settings.borrow().tier
    }

    /// Whether the slow store has, or may still have, something of it.
    #[must_use]
    pub fn uses_tier(&self) -> bool {
        self.settings.borrow().uses_tier()
    }

    /// A log that leaves the slow store starts where this disk begins.
    pub(crate) fn tier_settings_changed(&self, next: &TopicSettings) {
        // Retention may still be removing files of segments that were not copied, and ends under the next settings.
        self.retention_applied();
        if self.is_tiered() && !next.tier && !self.log.lacks_older() {
            self.log.advance_start(self.log.local_start());
            self.waiters.borrow_mut().replicas_changed();
        }
        if !self.uses_tier() && next.uses_tier() {
            self.tier.borrow_mut().falls_behind();
        }
    }

    /// Where segments are not copied any more, what leaves the disk is gone, and with it everything older.
    pub(crate) fn retention_applied(&self) {
        let is_read_only = self.is_tiered() && !self.settings.borrow().copies_to_tier();
        let local_start = self.log.local_start();
        if is_read_only
            && !self.log.lacks_older()
            && self.log.start() < local_start
            && self.tier.borrow().is_complete()
            && self.copied_end() < Some(local_start)
        {
            self.log.advance_start(local_start);
            self.waiters.borrow_mut().replicas_changed();
        }
    }

    /// Takes an event of the metadata topic.
    pub(crate) fn take_tier_event(&self, at: Offset, event: &TierEvent) -> Taken {
        self.tier.borrow_mut().take(at, event, now().as_duration())
    }

    /// The metadata topic was read up to `next`, the last event of it written in `epoch`, and ended at `end`.
    pub(crate) fn tier_events_read(&self, next: Offset, epoch: Option<LeaderEpoch>, end: Offset) {
        let mut index = self.tier.borrow_mut();
        let was_complete = index.is_complete();
        index.read_to(next, epoch, end);
        if index.is_complete() && !was_complete {
            self.waiters.borrow_mut().changed();
        }
    }

    /// What was read is not what the metadata topic says any more.
    pub(crate) fn forget_tier_events(&self) {
        self.tier.take();
    }

    /// The first event that was not taken.
    #[must_use]
    pub(crate) fn tier_events_seen(&self) -> Offset {
        self.tier.borrow().seen()
    }

    /// Leadership of the metadata topic that wrote the one before it.
    #[must_use]
    pub(crate) fn tier_events_epoch(&self) -> Option<LeaderEpoch> {
        self.tier.borrow().seen_epoch()
    }

    /// Up to where the log stands in the slow store.
    #[must_use]
    pub(crate) fn copied_end(&self) -> Option<Offset> {
        self.log.with_epochs(|epochs| self.tier.borrow().copied_end(epochs))
    }

    /// The same for whoever deletes other copies: nothing where it is in doubt.
    fn surely_copied(&self) -> Offset {
        let stored = self.log.stored();
        self.log.with_epochs(|epochs| self.tier.borrow().surely_copied(epochs, stored))
    }

    /// The first offset on this disk that is not copied there.
    pub(crate) fn uncopied_from(&self) -> Offset {
        self.copied_end().unwrap_or(Offset::ZERO).max(self.log.local_start())
    }

    /// The bucket that confirms need not hold what lies below: it was deleted, or is in the slow store.
    #[must_use]
    pub(crate) fn lies_elsewhere(&self) -> Offset {
        let copied = if self.is_tiered() { self.surely_copied() } else { Offset::ZERO };
        copied.max(self.log.start())
    }

    /// The first offset whose WAL objects must be kept.
    ///
    /// A WAL object survives the loss of any disk, so a remote segment replaces it only if the segment's metadata does too.
    /// If the metadata partition has a single replica, WAL objects are kept until retention deletes their records.
    #[must_use]
    pub(crate) fn wal_retained_from(&self, shard: &ReplicaManager) -> Offset {
        let is_metadata_replicated = shard.with_image(|image| {
            image.topic_named(TIER_METADATA_TOPIC).is_some_and(|topic| {
                let metadata_partition = &topic.partitions[place_of(&self.key, topic.partitions.len()).index()];
                metadata_partition.replicas.len() >= TIER_METADATA_MIN_INSYNC_REPLICAS
            })
        });
        if is_metadata_replicated { self.lies_elsewhere() } else { self.log.start() }
    }

    /// Segments above are the only place of their records, as far as this replica knows.
    #[must_use]
    pub(crate) fn may_delete_below(&self) -> Offset {
        if !self.settings.borrow().copies_to_tier() {
            return self.high_watermark.get();
        }
        self.surely_copied().min(self.high_watermark.get()).max(self.log.start())
    }

    /// What a consumer gets from an offset that this disk does not hold any more.
    pub(crate) fn read_tier(
        self: &Rc<Self>,
        shard: &Rc<ReplicaManager>,
        row: usize,
        consumer: &ConsumerReader,
        mut wanted: Wanted,
    ) -> FromTier {
        let Some(tier) = &shard.tier else {
            return FromTier::Row(Box::new(ReadResult::error(row, ErrorCode::KafkaStorageError)));
        };
        let payer = self.payer(tier, &name_of(consumer.client_id.as_deref()));
        let awaited = || FromTier::Row(Box::new(ReadResult { awaits_tier: true, ..self.empty_row(row) }));
        let mut records: Vec<Bytes> = Vec::new();
        // By their markers: one that spans segments is told of by each.
        let mut aborted: BTreeMap<Offset, AbortedTransaction> = BTreeMap::new();
        if !self.tier.borrow().is_complete() {
            return awaited();
        }
        while wanted.from < self.log.local_start() && wanted.from < wanted.below {
            let HeldPart { bytes, name: (segment, number), contents, next, agreed } =
                match self.part_at(tier, &payer, wanted.from) {
                    Ok(Some(Got::Here(part))) => part,
                    Ok(Some(Got::Awaited)) if records.is_empty() => return awaited(),
                    Ok(Some(Got::Lost)) if records.is_empty() => {
                        return FromTier::Row(Box::new(ReadResult::error(row, ErrorCode::KafkaStorageError)));
                    }
                    Ok(Some(Got::Awaited | Got::Lost)) => break,
                    // Compaction may have left gaps, also at a segment's end.
                    Err(next) => {
                        wanted.from = next;
                        continue;
                    }
                    // An event that says where these records are has not come yet.
                    Ok(None) if records.is_empty() => {
                        return self.left_to_leader(shard, row, consumer, wanted.from).unwrap_or_else(awaited);
                    }
                    Ok(None) => break,
                };
            // Later leaders may have gone on from before the segment's end.
            match select(&bytes, Wanted { below: wanted.below.min(agreed), ..wanted }) {
                Found::Nothing => wanted.from = next,
                Found::Withheld if records.is_empty() => {
                    return FromTier::Row(Box::new(ReadResult { is_withheld: true, ..self.empty_row(row) }));
                }
                Found::Withheld => break,
                Found::Batches(range, next) => {
                    wanted.bytes_max = wanted.bytes_max.saturating_sub(range.len());
                    wanted.at_least_one = AtLeastOne::No;
                    for one in contents.aborted_in(wanted.from..next) {
                        let listed = AbortedTransaction { producer_id: one.producer_id, first_offset: one.first };
                        aborted.entry(one.marker).or_insert(listed);
                    }
                    wanted.from = next;
                    records.push(bytes.slice(range));
                }
            }
            if wanted.from >= next {
                tier.reads.leave_part(segment, number);
            }
        }
        match records.is_empty() && wanted.from < wanted.below {
            true => FromTier::GoesOnHere(wanted.from),
            false => {
                let aborted = aborted.into_values().collect();
                FromTier::Row(Box::new(ReadResult { records, aborted, is_from_tier: true, ..self.empty_row(row) }))
            }
        }
    }

    /// The part that holds an offset, or the next record. `None`: nobody knows where it is.
    ///
    /// # Errors
    /// There is a gap: this is where the log goes on, in another segment.
    fn part_at(
        self: &Rc<Self>,
        tier: &ShardTier,
        payer: &Payer,
        from: Offset,
    ) -> Result<Option<Got<HeldPart>>, Offset> {
        let key = &self.key;
        let found = self.log.with_epochs(|epochs| self.tier.borrow().at(from, epochs));
        let Some((tiered, agreed)) = found else {
            // What lay before this disk may have been given up. Only the leader's disk says that nothing of it is left.
            let local_start = self.log.local_start();
            let is_given_up = self.has_looked_at_tier() && self.tier.borrow().has_deleted(local_start);
            return if is_given_up { Err(local_start) } else { Ok(None) };
        };
        let contents = match tier.reads.contents(key, &tiered, payer, self.arrival()) {
            Got::Here(contents) => contents,
            Got::Awaited => return Ok(Some(Got::Awaited)),
            Got::Lost => return Ok(Some(Got::Lost)),
        };
        let number = contents.part_at(from).ok_or(agreed)?;
        let place = PartPlace { key, tiered: &tiered, contents: &contents, number };
        let part = tier.reads.part(place, payer, self.arrival());
        self.read_tier_ahead(tier, payer, place, agreed);
        Ok(Some(match part {
            Got::Here(bytes) => {
                let next = contents.parts[number].next.min(agreed);
                Got::Here(HeldPart { bytes, name: (tiered.segment.id, number), contents, next, agreed })
            }
            Got::Awaited => Got::Awaited,
            Got::Lost => Got::Lost,
        }))
    }

    /// Sends a consumer of a follower to the leader from where segments were given up: only the leader knows whether its disk still has what
    /// they held, or nothing does.
    fn left_to_leader(
        &self,
        shard: &ReplicaManager,
        row: usize,
        consumer: &ConsumerReader,
        from: Offset,
    ) -> Option<FromTier> {
        let is_given_up = !self.is_leader() && self.tier.borrow().has_deleted(from.next());
        let instead = if is_given_up { self.row_to_leader(shard, row, consumer) } else { None };
        instead.map(|instead| FromTier::Row(Box::new(instead)))
    }

    /// To whom a read of the store is charged, by his name in labels.
    fn payer(&self, tier: &ShardTier, name: &str) -> Payer {
        let client_id = tier.reads.tells_clients_apart().then(|| Arc::from(name));
        Payer { client_id, topic: Arc::from(self.topic.as_str()), counters: self.counters.tier_reads.clone() }
    }

    /// Wakes readers when something has arrived for them. Also whoever looks by himself hands it over: of those who wait for a piece only the last
    /// is remembered.
    fn arrival(self: &Rc<Self>) -> impl FnOnce() + 'static {
        let partition = self.clone();
        move || partition.waiters.borrow_mut().changed()
    }

    /// Whether everything below an offset stood in the slow store, and is deleted.
    pub(crate) fn has_left_tier(&self, below: Offset) -> bool {
        let index = self.tier.borrow();
        index.is_complete() && index.has_deleted(below) && index.readable().all(|tiered| tiered.segment.base >= below)
    }

    /// The segment of the latest leadership that reaches furthest, as far as it is known.
    pub(crate) fn newest_in_tier(&self) -> Option<Rc<Tiered>> {
        let index = self.tier.borrow();
        let newest = index
            .readable()
            .max_by_key(|tiered| (tiered.segment.epochs.last().map(|last| last.0), tiered.segment.next));
        newest.filter(|_| self.is_tiered() && index.is_complete()).cloned()
    }

    /// What a follower needs to go on where its leader's disk begins, at `local_start`, if the leader's log starts below: the leaderships and
    /// producers of everything before.
    pub(crate) fn begin_behind_tier(
        self: &Rc<Self>,
        shard: &Rc<ReplicaManager>,
        start: Offset,
        local_start: Offset,
    ) -> Beginning {
        // A leader may lack older records for a while which are in no slow store: a copy does without them.
        let may_be_there = self.uses_tier() || shard.settings.wal.copies_kept.is_none();
        let tier = shard.tier.as_ref().filter(|_| start < local_start && may_be_there);
        let Some(tier) = tier else { return Beginning::Nothing };
        // Its events may come later than the leader's answer: without them this log would seem to start here, and what lies below would be
        // deleted once it leads.
        let last = local_start.previous();
        let found = {
            let index = self.tier.borrow();
            let found = last.filter(|_| index.is_complete()).and_then(|last| index.newest_at(last));
            if found.is_none()
                && index.has_deleted(local_start)
                && index.readable().any(|older| older.segment.next < local_start)
            {
                // Somebody gave that segment up; what is older stays.
                let (epochs, producers) = (EpochCache::default(), None);
                return Beginning::Found(Box::new(Anew { at: local_start, start, epochs, producers }));
            }
            found
        };
        let Some(tiered) = found else { return Beginning::Awaited };
        let contents = match tier.reads.contents(&self.key, &tiered, &self.payer(tier, BROKER), self.arrival()) {
            Got::Here(contents) => contents,
            Got::Awaited => return Beginning::Awaited,
            Got::Lost => {
                let (epochs, producers) = (EpochCache::default(), None);
                return Beginning::Found(Box::new(Anew { at: local_start, start, epochs, producers }));
            }
        };
        let epochs = contents.epochs.iter().copied().collect();
        let producers = snapshot::decode(&contents.producers, tiered.segment.next).ok();
        Beginning::Found(Box::new(Anew { at: tiered.segment.next, start, epochs, producers }))
    }

    /// The first record of the slow store at or after a time; or else the first with the largest there, if that is not earlier.
    pub(crate) async fn search_tier(
        self: &Rc<Self>,
        shard: &Rc<ReplicaManager>,
        query: TimestampQuery,
        since_ms: i64,
        search: &TierSearch,
    ) -> Result<Option<(i64, Offset)>, ErrorCode> {
        if !self.is_tiered() || self.log.local_start() == self.log.start() {
            return Ok(None);
        }
        let tier = shard.tier.as_ref().ok_or(ErrorCode::KafkaStorageError)?;
        let _waits = Waits::new(&shard.counters.waiting.tier_search);
        let searched = timeout(search.within, async {
            while !self.tier.borrow().is_complete() {
                sleep(LOOK).await;
            }
            let local_start = self.log.local_start();
            let mut segments = self.readable_segments();
            segments
                .retain(|(tiered, _)| tiered.segment.base < local_start && tiered.segment.max_timestamp_ms >= since_ms);
            let Some(largest_ms) = segments.iter().map(|(tiered, _)| tiered.segment.max_timestamp_ms).max() else {
                // The disk has it. Others may be waiting for a store that does not answer.
                return Ok(None);
            };
            let timestamp_ms = if query == TimestampQuery::Max { largest_ms } else { since_ms };
            segments.retain(|(tiered, _)| tiered.segment.max_timestamp_ms >= timestamp_ms);
            let _turn = tier.searches.take_one().await;
            let payer = self.payer(tier, &name_of(search.client_id.as_deref()));
            for (tiered, end) in &segments {
                let found = self.search_segment(tier, &payer, tiered, timestamp_ms).await?;
                if let Some(found) = found.filter(|(_, offset)| *offset < local_start.min(*end)) {
                    return Ok(Some(found));
                }
            }
            Ok(None)
        });
        searched.await.unwrap_or_else(|_| {
            shard.counters.tier_work.expired_searches.increment();
            Err(ErrorCode::RequestTimedOut)
        })
    }

    /// Segments of this log that may be read, by offset.
    pub(crate) fn readable_segments(&self) -> Vec<(Rc<Tiered>, Offset)> {
        let index = self.tier.borrow();
        self.log.with_epochs(|epochs| {
            let agreed = |tiered: &Rc<Tiered>| Some((tiered.clone(), agreed_end(&tiered.segment, epochs)?));
            index.readable().filter_map(agreed).collect()
        })
    }

    async fn search_segment(
        self: &Rc<Self>,
        tier: &ShardTier,
        payer: &Payer,
        tiered: &Tiered,
        timestamp_ms: i64,
    ) -> Result<Option<(i64, Offset)>, ErrorCode> {
        let (reads, key) = (&tier.reads, &self.key);
        let contents: Rc<Contents> = arrived(|| reads.contents(key, tiered, payer, self.arrival())).await?;
        let Some(first) = contents.part_since(timestamp_ms) else { return Ok(None) };
        for number in first..contents.parts.len() {
            let place = PartPlace { key, tiered, contents: &contents, number };
            let bytes = arrived(|| reads.part(place, payer, self.arrival())).await?;
            reads.leave_part(tiered.segment.id, place.number);
            let found = search_batches(&bytes, timestamp_ms, self.log.start());
            if let Some(found) = found.map_err(|_| ErrorCode::CorruptMessage)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}

/// A client's name, as labels have it.
fn name_of(client_id: Option<&str>) -> Cow<'_, str> {
    label_value(client_id.map(str::as_bytes))
}

/// Waits for a piece.
async fn arrived<T>(mut ask: impl FnMut() -> Got<T>) -> Result<T, ErrorCode> {
    loop {
        match ask() {
            Got::Here(piece) => return Ok(piece),
            Got::Lost => return Err(ErrorCode::KafkaStorageError),
            Got::Awaited => sleep(LOOK).await,
        }
    }
}
