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

use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_controller::command::NewRun;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Backoff, Class, now, oneshot, sleep, spawn};
use sakia_log::{Anew, AtLeastOne, snapshot};
use sakia_metadata::image::{LeaderRecovery, PartitionImage, Run, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::continuation::PlacedSlice;
use sakia_remote::history::Continued;
use sakia_remote::stream_checkpoint::LogState;
use tracing::{debug, info, warn};

use super::backfill::runs_below;
use crate::cluster::messages::{ControlMessage, RunPlace};
use crate::partition::Partition;
use crate::partition::follower::Cut;
use crate::partition::remote_reader::RemoteAuxState;
use crate::remote_wal::messages::{CombinerMessage, HistoryOrder, HistoryPart, Missing};
use crate::remote_wal::service::{PartitionWalState, RemoteWal};
use crate::remote_wal::slice_reader::{LostSlice, WalRecoveryError};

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

/// Opens a WAL epoch while replicas still acknowledge writes (R19).
///
/// The epoch starts where the log does, so the object store takes over only after the whole log has been uploaded.
pub(in crate::remote_wal) fn open_epoch_while_leading(
    wal: Rc<RemoteWal>,
    partition: Rc<Partition>,
    record: Box<PartitionImage>,
) {
    let state = wal.state_or_default(&partition);
    if state.is_opening_epoch.replace(true) {
        return;
    }
    spawn(Class::Background, async move {
        let opener = EpochOpener { wal: &wal, state: &state, partition: &partition, record: &record };
        let opened = async { opener.begin(opener.first_batch().await?).await };
        if let Err(error) = opened.await {
            let (topic, index) = (partition.topic(), partition.key().partition);
            debug!(topic, partition = %index, %error, "failed to open a WAL epoch; retrying");
        }
        state.is_opening_epoch.set(false);
    })
    .detach();
}

/// Returns whether the leadership that `record` describes must open a WAL epoch before it accepts writes.
pub(in crate::remote_wal) fn is_needed(record: &PartitionImage) -> bool {
    record.wal_ack == WalAck::Object && record.open_run().is_none()
}

/// Starts recovering the log and opening a WAL epoch. The partition is reconciled again when the epoch is open or
/// this broker has lost the leadership.
pub(in crate::remote_wal) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>, record: Box<PartitionImage>) {
    let state = wal.state_or_default(&partition);
    partition.begin_recovery(&wal.replicas);
    spawn(Class::Foreground, async move {
        let opener = EpochOpener { wal: &wal, state: &state, partition: &partition, record: &record };
        let (mut last_logged, mut backoff) = (String::new(), Backoff::new(OPENING_RETRY, OPENING_RETRY_MAX));
        while opener.goes_on() {
            if let Err(error) = opener.open().await.map_err(|error| error.to_string()) {
                if error != last_logged && opener.goes_on() {
                    warn!(
                        topic = partition.topic(), partition = %partition.key().partition, %error,
                        "failed to open a WAL epoch; the leader cannot accept writes yet"
                    );
                    last_logged = error;
                }
                sleep(backoff.next_delay()).await;
            }
        }
        state.recovered_epoch.set(None);
        partition.end_recovery();
        wal.replicas.look_again(partition.key());
    })
    .detach();
}

/// Asks the controller to open a WAL epoch. For an epoch that is already open, only the log start offset advances.
pub(super) async fn request_epoch(wal: &RemoteWal, place: RunPlace, run: NewRun) -> ErrorCode {
    let (reply, response) = oneshot();
    let sent = wal.replicas.control.send(ControlMessage::OpenRun { place, run, reply }).await;
    let code = if sent.is_ok() { response.await } else { None };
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
struct EpochOpener<'a> {
    wal: &'a RemoteWal,
    state: &'a PartitionWalState,
    partition: &'a Rc<Partition>,
    record: &'a PartitionImage,
}

impl EpochOpener<'_> {
    /// Whether this broker still leads in this epoch, and the run is not open.
    fn goes_on(&self) -> bool {
        let (key, epoch) = (self.partition.key(), self.record.leader_epoch);
        let is_open =
            || self.wal.replicas.with_image(|image| image.partition(&key).is_some_and(|now| now.open_run().is_some()));
        self.wal.replicas.leads(&key, epoch) && !self.wal.replicas.stopping.get() && !is_open()
    }

    async fn open(&self) -> Result<(), WalRecoveryError> {
        self.partition.wait_until_written().await;
        let start = match self.record.runs.first() {
            None => self.first_batch().await?,
            Some(first) => self.take_history(first.start).await?,
        };
        self.begin(start).await
    }

    /// Where the batch begins from which on the bucket is to hold the log: records may have been deleted up to the middle of one. What lies
    /// in the slow store need not be in both.
    async fn first_batch(&self) -> Result<Offset, WalRecoveryError> {
        let log = self.partition.log();
        let start = self.partition.lies_elsewhere().max(log.local_start());
        let read = log.read(start, log.stored(), 1, AtLeastOne::Yes).await?;
        Ok(read.base().unwrap_or(start))
    }

    /// Begins the run at this offset, once there is a stream: none for as long as no bucket was reached.
    async fn begin(&self, start: Offset) -> Result<(), WalRecoveryError> {
        let place = self.place().await?;
        self.state.is_epoch_pending.set(true);
        let asked = self.ask(place, start).await;
        self.state.is_epoch_pending.set(false);
        asked
    }

    /// Asks for the run, and waits until the metadata shows it. Before that this leader does not have it closed (`switch_ack`).
    async fn ask(&self, place: RunPlace, start: Offset) -> Result<(), WalRecoveryError> {
        let log = self.partition.log();
        let run = NewRun {
            key: self.partition.key(),
            leader_epoch: self.record.leader_epoch,
            first_object: place.first_object,
            start,
            log_start: log.start(),
            elsewhere: self.partition.wal_retained_from(),
        };
        match request_epoch(self.wal, place, run).await {
            ErrorCode::None => {}
            code => return Err(WalRecoveryError::EpochRejected(code)),
        }
        info!(topic = self.partition.topic(), partition = %self.partition.key().partition, %start, end = %log.appended(), "a run is open");
        while self.goes_on() {
            sleep(OPENING_LOOK).await;
        }
        Ok(())
    }

    /// Whether the log may begin near its end, and get what lies before later. Where there are other replicas they would lack that too, and
    /// might lead; a coordinator reads its log from the start.
    fn may_begin_late(&self) -> bool {
        let (log, topic) = (self.partition.log(), self.partition.topic());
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
    async fn history(&self, from: Offset, before: Option<&PlacedSlice>) -> Result<Continued, WalRecoveryError> {
        let part = if self.may_begin_late() { HistoryPart::SinceCheckpoint } else { HistoryPart::Oldest };
        let runs = &self.record.runs;
        let runs = before.map_or_else(|| runs.clone(), |slice| runs_below(runs, slice.header.base));
        let reached = before.map(|slice| slice.object.key.clone());
        let order = |reply| {
            let (key, floor, missing) = (self.partition.key(), self.floor(), self.missing());
            CombinerMessage::History(HistoryOrder { key, runs, floor, from, part, reached, missing, reply })
        };
        self.unless_over(self.wal.slice_reader.request(order)).await??.map_err(WalRecoveryError::Scan)
    }

    /// Makes the log what the runs hold: what later leaders did not build on is cut, what lacks is taken. Gives the end of the last run,
    /// where the new one starts; a tail of the same leadership behind it stays, and is put first.
    async fn take_history(&self, first: Offset) -> Result<Offset, WalRecoveryError> {
        let log = self.partition.log();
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
                Some(lost) => {
                    if let Some(further) = self.begin_behind_newest(at).await? {
                        at = further;
                        continue;
                    }
                    self.missing().accept(|| lost.error.to_string()).map_err(WalRecoveryError::Scan)?;
                    Some(lost.offsets)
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
                    self.truncate(Cut::Anew(hole.to), None).await?;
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
    ) -> Result<(Offset, Option<LostSlice>), WalRecoveryError> {
        let log = self.partition.log();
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
            self.truncate(Cut::Anew(base), None).await?;
        }
        let end = slices.last().expect("the first one that lacks is in it").header.next;
        let lost = self.wal.slice_reader.append_slices(self.partition, slices, &|| self.check()).await?;
        Ok((if lost.is_some() { log.appended() } else { end }, lost))
    }

    /// Gives up what the log holds from `at` on.
    async fn part(&self, at: Offset) -> Result<(), WalRecoveryError> {
        let log = self.partition.log();
        if at < log.appended() {
            self.truncate(Cut::To(at), None).await?;
        }
        if log.appended() < at {
            // The log started within a batch, which is gone as a whole.
            self.truncate(Cut::Anew(at), None).await?;
        }
        Ok(())
    }

    /// Gives up what the log holds, and goes on at this offset; or behind the segment of the slow store that holds what lies before. Gives
    /// where.
    async fn begin_anew(&self, at: Offset) -> Result<Offset, WalRecoveryError> {
        let start = self.partition.log().start().max(self.record.log_start);
        let mut initial_state = self.behind_store(start, at).await?;
        if let Some(anew) = &mut initial_state {
            // An unclean election may have left something of that segment out.
            let latest = anew.epochs.latest().map(|latest| latest.epoch);
            let common = common_end(&self.record.runs, latest, anew.at).max(at);
            if common < anew.at {
                anew.epochs.cut_end(common);
                (anew.at, anew.producers) = (common, None);
            }
        }
        let at = initial_state.as_ref().map_or(at, |anew| anew.at);
        self.truncate(Cut::Anew(at), initial_state).await?;
        Ok(at)
    }

    /// Goes on where a log ended that stood so. Gives where.
    async fn begin_late(&self, stood: &LogState) -> Result<Offset, WalRecoveryError> {
        let log = self.partition.log();
        let producers = snapshot::decode(&stood.producers, stood.end)
            .map_err(|error| WalRecoveryError::CorruptCheckpoint(error.into()))?;
        let epochs = stood.epochs.iter().copied().collect();
        let start = log.start().max(self.record.log_start).max(stood.start);
        log.expect_older(start).await?;
        let anew = Anew { at: stood.end, start, epochs, producers: Some(producers) };
        self.truncate(Cut::Anew(stood.end), Some(Box::new(anew))).await?;
        Ok(stood.end)
    }

    /// What a log needs to go on at this offset or a little behind it, if older records are in the slow store.
    async fn behind_store(&self, start: Offset, at: Offset) -> Result<Option<Box<Anew>>, WalRecoveryError> {
        if !self.partition.is_tiered() {
            return Ok(None);
        }
        let found = self.of_store(|| match self.partition.begin_behind_tier(start, at) {
            RemoteAuxState::NotTiered => Some(None),
            RemoteAuxState::Ready(anew) => Some(Some(anew)),
            RemoteAuxState::Pending => None,
        });
        match found.await? {
            Some(found) => Ok(found),
            // Retention has emptied it up to here.
            None if self.wal.tiered.is_deleted_below(self.partition, at) => Ok(None),
            None => Err(WalRecoveryError::RemoteSegmentUnknown(at)),
        }
    }

    /// What is learned of the slow store, if that is within a while.
    async fn of_store<T>(&self, learned: impl Fn() -> Option<T>) -> Result<Option<T>, WalRecoveryError> {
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
    async fn begin_behind_newest(&self, at: Offset) -> Result<Option<Offset>, WalRecoveryError> {
        let Some((latest, next)) = self.wal.tiered.newest_segment_end(self.partition) else { return Ok(None) };
        let end = common_end(&self.record.runs, latest, next);
        if end <= at { Ok(None) } else { self.begin_anew(end).await.map(Some) }
    }

    /// Compares what the log holds below an offset with what the slow store does. Where the bucket took over from replicas it says nothing of
    /// earlier leaderships, and this replica may not have followed them.
    async fn compare_older(&self, below: Offset) -> Result<Older, WalRecoveryError> {
        let log = self.partition.log();
        if below <= log.start().max(self.record.log_start) || !self.partition.is_tiered() {
            return Ok(Older::Agree);
        }
        if log.latest_epoch() >= self.record.runs.first().map(|run| run.leader_epoch) {
            // Whoever has a record of the first of these leaderships followed it, and agrees with it below: the store may be away.
            let is_known = self.of_store(|| self.partition.is_remote_metadata_loaded().then_some(()));
            is_known.await?.ok_or(WalRecoveryError::RemoteMetadataIncomplete)?;
            return Ok(if self.wal.tiered.is_deleted_below(self.partition, below) {
                Older::Deleted
            } else {
                Older::Agree
            });
        }
        let anew = self.behind_store(log.start(), below).await?;
        Ok(match anew {
            None => Older::Deleted,
            Some(anew) if log.with_epochs(|own| agree_below(own, &anew.epochs, below)) => Older::Agree,
            Some(_) => Older::Differ,
        })
    }

    fn tell_lost(&self, from: Offset, to: Offset) {
        let (topic, key) = (self.partition.topic(), self.partition.key());
        warn!(topic, partition = %key.partition, %from, %to, "elected uncleanly: the bucket lacks these records, they are lost");
    }

    async fn truncate(&self, cut: Cut, initial_state: Option<Box<Anew>>) -> Result<(), WalRecoveryError> {
        let (log, topic, key) = (self.partition.log(), self.partition.topic(), self.partition.key());
        if matches!(cut, Cut::To(_)) && is_planted(Planted::ForeignTailKept) {
            return Ok(());
        }
        info!(topic, partition = %key.partition, end = %log.appended(), ?cut, "cutting to what the bucket holds");
        Ok(self.partition.truncate_for_recovery(&self.wal.replicas, cut, initial_state).await?)
    }

    fn check(&self) -> Result<(), WalRecoveryError> {
        if self.goes_on() { Ok(()) } else { Err(WalRecoveryError::NotLeader) }
    }

    /// Below which number objects of the last run's stream may be deleted.
    fn floor(&self) -> u64 {
        let stream = self.record.runs.last().map(|run| (run.broker, run.broker_epoch));
        self.wal.replicas.with_image(|image| stream.and_then(|stream| image.floors.get(&stream)).copied().unwrap_or(0))
    }

    async fn place(&self) -> Result<RunPlace, WalRecoveryError> {
        // Ranges of this generation are the run's; those of earlier ones are not.
        let (key, before) = (self.partition.key(), self.partition.generation().saturating_sub(1));
        let asked = self.wal.slice_reader.request(|reply| CombinerMessage::BeginRun { key, generation: before, reply });
        self.unless_over(asked).await?
    }

    async fn unless_over<T>(&self, asked: impl Future<Output = T>) -> Result<T, WalRecoveryError> {
        let over = async {
            while self.goes_on() {
                sleep(OPENING_RETRY / 4).await;
            }
        };
        match either(asked, over).await {
            Either::Left(answer) => Ok(answer),
            Either::Right(()) => Err(WalRecoveryError::NotLeader),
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
