//! How a leader opens its run where objects acknowledge (R14, R17).
//!
//! Path: `reconcile` finds a leadership without a run → the log is cut to what the runs before say, and continued from the bucket →
//! OpenRun → the metadata shows it, `reconcile` looks again, and the leadership begins (`run`). A broker that has nothing of the only log
//! begins where a checkpoint says how it stood, and gets what lies before while it leads (`older`).
//!
//! Invariant: where the bucket alone may say what was acknowledged, nothing is appended before the run stands in the metadata. Nothing that
//! the bucket must hold is left out, unless an unclean election allows it; then the log is cut there, and has no hole.

use std::rc::Rc;
use std::time::Duration;

use sakia_controller::command::NewRun;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Class, now, oneshot, sleep, spawn};
use sakia_log::{Anew, AtLeastOne, snapshot};
use sakia_metadata::image::{LeaderRecovery, PartitionImage, Run, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::continuation::PlacedSlice;
use sakia_remote::history::{Continued, Hole};
use sakia_remote::stream_checkpoint::LogState;
use tracing::{debug, info, warn};

use super::backfill::runs_below;
use crate::messages::{CombinerMessage, ControlMessage, HistoryOrder, HistoryPart, Missing, RunPlace};
use crate::partition::Partition;
use crate::partition::follower::Cut;
use crate::remote_wal::unclean_recovery::{Extension, ask_combiner, from_combiner};
use crate::replica_manager::{OFFSETS_TOPIC, ReplicaManager};
use crate::tiered_storage::reader::Beginning;

/// How often a leader that opens its run looks whether it still leads.
const OPENING_LOOK: Duration = Duration::from_millis(10);

/// See `OPENING_RETRY`. Each attempt may list and read much.
const OPENING_RETRY_MAX: Duration = Duration::from_secs(10);

/// Pause before a leader tries again to open its run: the bucket, or the controller, did not answer. It doubles up to the longest.
pub const OPENING_RETRY: Duration = Duration::from_millis(200);

/// How long an opener waits to learn what the slow store holds, before it says so and begins again.
const STORE_PATIENCE: Duration = Duration::from_secs(10);

/// Where a log parts from what the runs say, if it ends at `end` with a record of `last_epoch`. A leadership begins where the run before
/// it ends in the bucket, so what a log holds beyond that at an earlier epoch may be in it again, or may have been replaced. Pure.
fn common_end(runs: &[Run], last_epoch: Option<LeaderEpoch>, end: Offset) -> Offset {
    let Some(last_epoch) = last_epoch else { return end };
    let later = runs.iter().find(|run| run.leader_epoch > last_epoch);
    later.map_or(end, |run| end.min(run.start))
}

/// How far a log that agrees with the bucket up to `at` goes on as this slice does: an epoch and an offset are one record. Where logs
/// part does not always show in the start of a run, since one that was opened beside replicas holds what leaders before it wrote. Pure.
fn agreed_end(epochs: &EpochCache, end: Offset, at: Offset, (epoch, next): (LeaderEpoch, Offset)) -> Offset {
    if at >= end || epochs.epoch_at(at) != Some(epoch) {
        return at;
    }
    let of_epoch = epochs.end_of(epoch, end).map_or(at, |(_, end)| end);
    of_epoch.min(next)
}

/// Whether the same leaderships wrote two logs below an offset, as far as both remember: an epoch and an offset are one record. Pure.
fn agree_below(one: &EpochCache, other: &EpochCache, below: Offset) -> bool {
    let starts = one.entries().iter().chain(other.entries()).map(|entry| entry.start);
    starts.filter(|start| *start < below).all(|start| match (one.epoch_at(start), other.epoch_at(start)) {
        (Some(one), Some(other)) => one == other,
        (None, _) | (_, None) => true,
    })
}

impl Partition {
    /// Opens a run while replicas acknowledge. It begins where the log does: objects confirm once all of it is in the bucket.
    pub(crate) fn open_run_beside(self: &Rc<Self>, shard: &Rc<ReplicaManager>, record: Box<PartitionImage>) {
        if self.opens_run.replace(true) {
            return;
        }
        let (partition, shard) = (self.clone(), shard.clone());
        spawn(Class::Background, async move {
            let opening = Opening { shard: &shard, partition: &partition, record: &record };
            let begun = async { opening.begin(opening.first_batch().await?).await };
            if let Err(why) = begun.await {
                debug!(topic = partition.topic, partition = %partition.key.partition, "trying again soon: {why}");
            }
            partition.opens_run.set(false);
        })
        .detach();
    }

    /// Whether a leadership must not begin before its run is open.
    pub(crate) fn must_open(record: &PartitionImage) -> bool {
        record.wal_ack == WalAck::Object && record.open_run().is_none()
    }

    /// Begins to open the run of a leadership; the partition is looked at again when that has ended.
    pub(crate) fn open_run(self: &Rc<Self>, shard: &Rc<ReplicaManager>, record: Box<PartitionImage>) {
        self.idle(shard);
        self.extension.set(Extension::Running);
        let (partition, shard) = (self.clone(), shard.clone());
        spawn(Class::Foreground, async move {
            let opening = Opening { shard: &shard, partition: &partition, record: &record };
            let (mut told, mut pause) = (String::new(), OPENING_RETRY);
            while opening.goes_on() {
                if let Err(why) = opening.open().await {
                    if why != told && opening.goes_on() {
                        warn!(topic = partition.topic, partition = %partition.key.partition, "the leader cannot append yet: {why}");
                        told = why;
                    }
                    sleep(pause).await;
                    pause = (pause * 2).min(OPENING_RETRY_MAX);
                }
            }
            partition.extension.set(Extension::None);
            shard.look_again(partition.key);
        })
        .detach();
    }
}

/// What the controller says to a run. One that is open stands; only its log may start later than it was told.
pub(crate) async fn ask_for_run(shard: &ReplicaManager, place: RunPlace, run: NewRun) -> ErrorCode {
    let (reply, answer) = oneshot();
    let sent = shard.addresses.control.send(ControlMessage::OpenRun { place, run, reply }).await;
    let code = if sent.is_ok() { answer.await } else { None };
    code.unwrap_or(ErrorCode::NetworkException)
}

/// What a log holds of the time before the first run, beside the slow store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Older {
    /// The same, as far as both remember.
    Agree,
    /// Records of other leaderships.
    Differ,
    /// What was deleted there since.
    Deleted,
}

/// A run that is being opened.
struct Opening<'a> {
    shard: &'a Rc<ReplicaManager>,
    partition: &'a Rc<Partition>,
    record: &'a PartitionImage,
}

impl Opening<'_> {
    /// Whether this broker still leads in this epoch, and the run is not open.
    fn goes_on(&self) -> bool {
        let (key, epoch) = (self.partition.key, self.record.leader_epoch);
        let is_open =
            || self.shard.with_image(|image| image.partition(&key).is_some_and(|now| now.open_run().is_some()));
        self.shard.leads(&key, epoch) && !self.shard.stopping.get() && !is_open()
    }

    async fn open(&self) -> Result<(), String> {
        self.partition.tail_stored().await;
        let start = match self.record.runs.first() {
            None => self.first_batch().await?,
            Some(first) => self.take_history(first.start).await?,
        };
        self.begin(start).await
    }

    /// Where the batch begins from which on the bucket is to hold the log: records may have been deleted up to the middle of one. What lies
    /// in the slow store need not be in both.
    async fn first_batch(&self) -> Result<Offset, String> {
        let log = &self.partition.log;
        let start = self.partition.lies_elsewhere().max(log.local_start());
        let read = log.read(start, log.stored(), 1, AtLeastOne::Yes).await.map_err(|error| error.to_string())?;
        Ok(read.base().unwrap_or(start))
    }

    /// Begins the run at this offset, once there is a stream: none for as long as no bucket was reached.
    async fn begin(&self, start: Offset) -> Result<(), String> {
        let place = self.place().await?;
        self.partition.awaits_run.set(true);
        let asked = self.ask(place, start).await;
        self.partition.awaits_run.set(false);
        asked
    }

    /// Asks for the run, and waits until the metadata shows it. Before that this leader does not have it closed (`switch_ack`).
    async fn ask(&self, place: RunPlace, start: Offset) -> Result<(), String> {
        let log = &self.partition.log;
        let run = NewRun {
            key: self.partition.key,
            leader_epoch: self.record.leader_epoch,
            first_object: place.first_object,
            start,
            log_start: log.start(),
            elsewhere: self.partition.wal_retained_from(self.shard),
        };
        match ask_for_run(self.shard, place, run).await {
            ErrorCode::None => {}
            code => return Err(format!("its run was refused: {}", code.name())),
        }
        info!(topic = self.partition.topic, partition = %self.partition.key.partition, %start, end = %log.appended(), "a run is open");
        while self.goes_on() {
            sleep(OPENING_LOOK).await;
        }
        Ok(())
    }

    /// Whether the log may begin near its end, and get what lies before later. Where there are other replicas they would lack that too, and
    /// might lead; a coordinator reads its log from the start.
    fn may_begin_late(&self) -> bool {
        let Partition { log, topic, .. } = &**self.partition;
        log.bytes() == 0
            && self.record.replicas.len() == 1
            && self.record.recovery == LeaderRecovery::Recovered
            && !self.partition.uses_tier()
            && topic != OFFSETS_TOPIC
    }

    fn missing(&self) -> Missing {
        match self.record.recovery {
            LeaderRecovery::Recovered => Missing::Awaited,
            LeaderRecovery::Recovering => Missing::GivenUp,
        }
    }

    /// What the runs hold from an offset on, up to a slice that an earlier search has left out if there is one; not all of it if that is much.
    async fn history(&self, from: Offset, before: Option<&PlacedSlice>) -> Result<Continued, String> {
        let part = if self.may_begin_late() { HistoryPart::SinceCheckpoint } else { HistoryPart::Oldest };
        let runs = &self.record.runs;
        let runs = before.map_or_else(|| runs.clone(), |slice| runs_below(runs, slice.header.base));
        let reached = before.map(|slice| slice.object.key.clone());
        let order = |reply| {
            let (key, floor, missing) = (self.partition.key, self.floor(), self.missing());
            CombinerMessage::History(HistoryOrder { key, runs, floor, from, part, reached, missing, reply })
        };
        self.unless_over(ask_combiner(self.shard, order)).await?
    }

    /// Makes the log what the runs hold: what later leaders did not build on is cut, what lacks is taken. Gives the end of the last run,
    /// where the new one starts; a tail of the same leadership behind it stays, and is put first.
    async fn take_history(&self, first: Offset) -> Result<Offset, String> {
        let log = &self.partition.log;
        // Below this nobody reads any more, whatever the log holds there.
        let floor = first.max(self.record.log_start).max(log.start());
        let mut at = common_end(&self.record.runs, log.latest_epoch(), log.appended()).max(floor);
        let older = self.compare_older(first).await?;
        if at > log.appended() || older == Older::Differ {
            at = self.begin_anew(at).await?;
        }
        // What was deleted stays deleted, whichever leader said so.
        let deleted = if older == Older::Deleted { first } else { Offset::ZERO };
        let mut log_start = log.start().max(self.record.log_start).max(deleted);
        // Of a long log, where the next searches end, the first one last.
        let mut marks = Vec::new();
        // Where the new run starts, and up to where the log is right.
        let (start, end) = loop {
            let before = marks.pop();
            let found = match self.history(at, before.as_ref()).await {
                Ok(found) if found.hole.is_none() => found,
                // What the bucket lacks may be in the slow store.
                lacking => match self.begin_behind_newest(at).await? {
                    Some(further) => {
                        at = further;
                        continue;
                    }
                    None => lacking?,
                },
            };
            if let Some(stood) = found.stood.as_ref().filter(|_| found.begin.is_none()) {
                at = self.begin_late(stood).await?;
            }
            if before.is_some() && found.begin.is_some() {
                // Only a search of everything tells what was deleted from what is missing.
                marks.clear();
                continue;
            }
            if let Some(begin) = found.begin {
                at = self.begin_anew(begin).await?;
                if at > begin {
                    // Behind a segment of the slow store: less of the bucket is needed.
                    continue;
                }
            }
            marks.extend(found.marks);
            log_start = found.slices.iter().map(|slice| slice.header.log_start).fold(log_start, Offset::max);
            let (taken, lost) = self.take_slices(found.slices, at).await?;
            at = taken;
            let hole = match lost {
                None => found.hole,
                Some((hole, why)) => {
                    if let Some(further) = self.begin_behind_newest(at).await? {
                        at = further;
                        continue;
                    }
                    self.missing().accept(|| why)?;
                    Some(hole)
                }
            };
            match hole {
                // There may have been more than one search holds.
                None if at < found.end || before.is_some() => {}
                None => break (found.end, found.end),
                Some(_) if before.is_some() => marks.clear(),
                Some(hole) if log.start() < log.appended() => {
                    self.tell_lost(at, found.end);
                    break (hole.from, at);
                }
                Some(hole) => {
                    // There is nothing that could end before it: the log begins behind it.
                    self.tell_lost(at, hole.to);
                    self.cut(Cut::Anew(hole.to)).await?;
                    at = hole.to;
                }
            }
        };
        let is_foreign = log.latest_epoch() < self.record.runs.last().map(|run| run.leader_epoch);
        if is_foreign {
            self.part(end).await?;
        }
        // Consumers may have read up to here: they are served what is stored.
        while log.stored() < end {
            self.check()?;
            sleep(OPENING_LOOK).await;
        }
        log.advance_start(log_start.min(log.stored()));
        match self.record.recovery {
            LeaderRecovery::Recovered => Ok(start),
            // What the bucket lacks may begin before the log does.
            LeaderRecovery::Recovering => Ok(start.max(self.first_batch().await?)),
        }
    }

    /// Has the log, which agrees with the runs up to `at`, go on as these slices do. Gives up to where it agrees then, and the first slice that
    /// it lacks and the bucket has lost.
    async fn take_slices(
        &self,
        mut slices: Vec<PlacedSlice>,
        mut at: Offset,
    ) -> Result<(Offset, Option<(Hole, String)>), String> {
        let log = &self.partition.log;
        let lacked = slices.iter().position(|slice| {
            let (epoch, next) = (slice.header.leader_epoch, slice.header.next);
            at = log.with_epochs(|epochs| agreed_end(epochs, log.appended(), at, (epoch, next)));
            at < next
        });
        let Some(first) = lacked else { return Ok((at, None)) };
        self.part(at).await?;
        let slices = slices.split_off(first);
        let base = slices[0].header.base;
        if log.bytes() == 0 && base < at && log.start() == log.local_start() {
            // It was to begin within a batch. Behind a segment of the slow store it begins with one.
            self.cut(Cut::Anew(base)).await?;
        }
        let end = slices.last().expect("the first one that lacks is in it").header.next;
        let lost = self.partition.take_continuing(self.shard, slices, &|| self.check()).await?;
        Ok((if lost.is_some() { log.appended() } else { end }, lost))
    }

    /// Gives up what the log holds from `at` on.
    async fn part(&self, at: Offset) -> Result<(), String> {
        let log = &self.partition.log;
        if at < log.appended() {
            self.cut(Cut::To(at)).await?;
        }
        if log.appended() < at {
            // The log started within a batch, which is gone as a whole.
            self.cut(Cut::Anew(at)).await?;
        }
        Ok(())
    }

    /// Gives up what the log holds, and goes on at this offset; or behind the segment of the slow store that holds what lies before. Gives
    /// where.
    async fn begin_anew(&self, at: Offset) -> Result<Offset, String> {
        let start = self.partition.log.start().max(self.record.log_start);
        let at = match self.behind_store(start, at).await? {
            None => at,
            Some(mut anew) => {
                // An unclean election may have left something of that segment out.
                let latest = anew.epochs.latest().map(|latest| latest.epoch);
                let common = common_end(&self.record.runs, latest, anew.at).max(at);
                if common < anew.at {
                    anew.epochs.cut_end(common);
                    (anew.at, anew.producers) = (common, None);
                }
                let at = anew.at;
                self.partition.beginning.replace(Some(anew));
                at
            }
        };
        self.cut(Cut::Anew(at)).await?;
        Ok(at)
    }

    /// Goes on where a log ended that stood so. Gives where.
    async fn begin_late(&self, stood: &LogState) -> Result<Offset, String> {
        let log = &self.partition.log;
        let producers = snapshot::decode(&stood.producers, stood.end)
            .map_err(|damage| format!("a checkpoint is damaged: {damage}"))?;
        let epochs = stood.epochs.iter().copied().collect();
        let start = log.start().max(self.record.log_start).max(stood.start);
        log.expect_older(start).await.map_err(|error| error.to_string())?;
        let anew = Anew { at: stood.end, start, epochs, producers: Some(producers) };
        self.partition.beginning.replace(Some(Box::new(anew)));
        self.cut(Cut::Anew(stood.end)).await?;
        Ok(stood.end)
    }

    /// What a log needs to go on at this offset or a little behind it, if older records are in the slow store.
    async fn behind_store(&self, start: Offset, at: Offset) -> Result<Option<Box<Anew>>, String> {
        if !self.partition.is_tiered() {
            return Ok(None);
        }
        let found = self.of_store(|| match self.partition.begin_behind_tier(self.shard, start, at) {
            Beginning::Nothing => Some(None),
            Beginning::Found(anew) => Some(Some(anew)),
            Beginning::Awaited => None,
        });
        match found.await? {
            Some(found) => Ok(found),
            // Retention has emptied it up to here.
            None if self.partition.has_left_tier(at) => Ok(None),
            None => Err(format!("it is not known where the slow store has records below {at}")),
        }
    }

    /// What is learned of the slow store, if that is within a while.
    async fn of_store<T>(&self, learned: impl Fn() -> Option<T>) -> Result<Option<T>, String> {
        let until = now() + STORE_PATIENCE;
        loop {
            let answer = learned();
            if answer.is_some() || now() >= until {
                return Ok(answer);
            }
            sleep(OPENING_LOOK).await;
            self.check()?;
        }
    }

    /// Goes on behind the newest segment of the slow store if that reaches further than `at`.
    async fn begin_behind_newest(&self, at: Offset) -> Result<Option<Offset>, String> {
        let Some(newest) = self.partition.newest_in_tier() else { return Ok(None) };
        let latest = newest.segment.epochs.last().map(|(epoch, _)| *epoch);
        let end = common_end(&self.record.runs, latest, newest.segment.next);
        if end <= at { Ok(None) } else { self.begin_anew(end).await.map(Some) }
    }

    /// Compares what the log holds below an offset with what the slow store does. Where the bucket took over from replicas it says nothing of
    /// earlier leaderships, and this replica may not have followed them.
    async fn compare_older(&self, below: Offset) -> Result<Older, String> {
        let log = &self.partition.log;
        if below <= log.start().max(self.record.log_start) || !self.partition.is_tiered() {
            return Ok(Older::Agree);
        }
        if log.latest_epoch() >= self.record.runs.first().map(|run| run.leader_epoch) {
            // Whoever has a record of the first of these leaderships followed it, and agrees with it below: the store may be away.
            let is_known = self.of_store(|| self.partition.tier.borrow().is_complete().then_some(()));
            is_known.await?.ok_or_else(|| "it is not known which segments the slow store has".to_owned())?;
            return Ok(if self.partition.has_left_tier(below) { Older::Deleted } else { Older::Agree });
        }
        let anew = self.behind_store(log.start(), below).await?;
        Ok(match anew {
            None => Older::Deleted,
            Some(anew) if log.with_epochs(|own| agree_below(own, &anew.epochs, below)) => Older::Agree,
            Some(_) => Older::Differ,
        })
    }

    fn tell_lost(&self, from: Offset, to: Offset) {
        let Partition { topic, key, .. } = &**self.partition;
        warn!(topic, partition = %key.partition, %from, %to, "elected uncleanly: the bucket lacks these records, they are lost");
    }

    async fn cut(&self, cut: Cut) -> Result<(), String> {
        let Partition { log, topic, key, .. } = &**self.partition;
        if matches!(cut, Cut::To(_)) && is_planted(Planted::ForeignTailKept) {
            return Ok(());
        }
        info!(topic, partition = %key.partition, end = %log.appended(), ?cut, "cutting to what the bucket holds");
        self.partition.cut_to_runs(self.shard, cut).await.map_err(|error| error.to_string())
    }

    fn check(&self) -> Result<(), String> {
        if self.goes_on() { Ok(()) } else { Err("it leads no longer".to_owned()) }
    }

    /// Below which number objects of the last run's stream may be deleted.
    fn floor(&self) -> u64 {
        let stream = self.record.runs.last().map(|run| (run.broker, run.broker_epoch));
        self.shard.with_image(|image| stream.and_then(|stream| image.floors.get(&stream)).copied().unwrap_or(0))
    }

    async fn place(&self) -> Result<RunPlace, String> {
        // Ranges of this generation are the run's; those of earlier ones are not.
        let (key, before) = (self.partition.key, self.partition.generation.get().saturating_sub(1));
        let asked = from_combiner(self.shard, |reply| CombinerMessage::BeginRun { key, generation: before, reply });
        self.unless_over(asked).await?
    }

    async fn unless_over<T>(&self, asked: impl Future<Output = T>) -> Result<T, String> {
        let over = async {
            while self.goes_on() {
                sleep(OPENING_RETRY / 4).await;
            }
        };
        match either(asked, over).await {
            Either::Left(answer) => Ok(answer),
            Either::Right(()) => Err("it leads no longer".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{BrokerEpoch, BrokerId, Uuid};

    use super::*;

    #[test]
    fn a_log_goes_on_as_the_bucket_does_until_their_epochs_part() {
        let epochs = EpochCache::of(&[(1, 0), (2, 40)]);
        let agreed = |at, epoch, next| {
            agreed_end(&epochs, Offset::new(50), Offset::new(at), (LeaderEpoch::new(epoch), Offset::new(next))).get()
        };
        assert_eq!(agreed(10, 1, 30), 30);
        assert_eq!(agreed(10, 1, 45), 40, "another leader went on from there");
        assert_eq!(agreed(40, 1, 45), 40);
        assert_eq!(agreed(40, 2, 90), 50, "it lacks the rest");
        assert_eq!(agreed(50, 2, 90), 50);
    }

    #[test]
    fn logs_agree_where_the_same_leaders_wrote_them() {
        let agree = |one, other, below| agree_below(&EpochCache::of(one), &EpochCache::of(other), Offset::new(below));
        assert!(agree(&[(1, 0), (2, 80)], &[(1, 0), (2, 80)], 100));
        assert!(!agree(&[(1, 0)], &[(1, 0), (2, 80)], 100), "another leader went on from 80");
        assert!(agree(&[(1, 0)], &[(1, 0), (2, 80)], 80));
        assert!(!agree(&[(1, 0), (2, 70)], &[(1, 0), (2, 80)], 100));
        assert!(agree(&[(2, 90)], &[(1, 0), (2, 80)], 100), "what lay before was forgotten");
        assert!(agree(&[], &[(1, 0)], 100));
    }

    #[test]
    fn a_log_is_cut_where_the_first_leader_that_it_did_not_follow_began() {
        let run = |epoch, start| Run {
            bucket: 0,
            broker: BrokerId::new(1),
            broker_epoch: BrokerEpoch::new(1),
            incarnation: Uuid::ZERO,
            first_object: 0,
            leader_epoch: LeaderEpoch::new(epoch),
            start: Offset::new(start),
            end: None,
        };
        let runs = [run(0, 0), run(3, 10), run(5, 25)];
        let cut = |epoch: i32, end| common_end(&runs, Some(LeaderEpoch::new(epoch)), Offset::new(end)).get();
        assert_eq!(cut(0, 8), 8, "it lacks something");
        assert_eq!(cut(0, 14), 10, "another leader wrote from 10 on");
        assert_eq!(cut(3, 40), 25);
        assert_eq!(cut(5, 40), 40, "a tail of the last leadership stays, and is put first");
        assert_eq!(common_end(&runs, None, Offset::new(7)), Offset::new(7), "an empty log");
    }
}
