//! A group coordinator begins: its partition of the offsets topic is replayed into it.
//!
//! Path: `CoordinatorRuntime::lead` → [`load`] → sound batches of the log → `Coordinator::replay` → `Coordinator::loaded`.
//! Damaged bytes cost the commits that stood in them and nothing else. Kafka's older coordinator leaves out whatever follows them, and its newer
//! one refuses every group of the partition until another broker leads it.
//!
//! Invariant: records go into the coordinator of the leadership for which they are read, and into no later one.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_io::sleep;
use sakia_log::{AtLeastOne, LogError, LogRead};
use sakia_protocol::batch::{ScanEnd, StoredBatch, for_each_record, headers, scan};
use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta};
use tracing::{error, info, warn};

use super::{CoordinatorRuntime, clock};
use crate::partition::leader::DECOMPRESSED_BYTES_MAX;
use crate::partition::{Partition, read_error};

/// Bytes of the offsets topic read at once when a coordinator loads.
const REPLAY_BYTES: usize = 1 << 20;

/// Pause after a read that failed.
const RETRY: Duration = Duration::from_secs(1);

/// Reads that a disk refuses one after the other before what it cannot read is left out: it may only be busy, or away for a moment.
const REFUSALS_MAX: u32 = 30;

/// Replays the partition into its coordinator, which then takes requests.
pub(super) async fn load(runtime: Rc<CoordinatorRuntime>, partition: Rc<Partition>, epoch: LeaderEpoch) {
    let log = partition.log();
    let (mut from, end) = (log.start(), log.appended());
    let loading = Loading { runtime, partition: partition.clone(), epoch };
    let (mut lost, mut refusals) = (Lost::default(), 0);
    while from < end {
        let below = log.stored().min(end);
        if from >= below {
            // Appended and not yet written, as a follower: a moment.
            sleep(Duration::from_millis(1)).await;
        } else {
            match loading.step(from..below, lost, refusals).await {
                Ok(reached) => ((from, lost), refusals) = (reached, 0),
                Err(error) => {
                    let code = read_error(&error).name();
                    warn!(partition = %partition.key(), code, "offsets cannot be loaded: {error}");
                    refusals += 1;
                    sleep(RETRY).await;
                }
            }
        }
        if !loading.goes_on() {
            break;
        }
    }
    if loading.goes_on() {
        loading.end(lost);
    }
}

struct Loading {
    runtime: Rc<CoordinatorRuntime>,
    partition: Rc<Partition>,
    epoch: LeaderEpoch,
}

impl Loading {
    fn goes_on(&self) -> bool {
        self.runtime.is_led(self.partition.key(), self.epoch)
    }

    /// Replays what follows. Returns where to go on, and what was lost so far.
    async fn step(&self, wanted: Range<Offset>, lost: Lost, refusals: u32) -> Result<(Offset, Lost), LogError> {
        let from = wanted.start;
        match self.partition.log().read(from, wanted.end, REPLAY_BYTES, AtLeastOne::Yes).await {
            Ok(read) if is_sound(&read) => {
                read.bytes.iter().flat_map(|piece| headers(piece)).for_each(|batch| self.replay(batch.bytes));
                Ok((read.next, lost))
            }
            Err(LogError::OutOfRange { start, .. }) if start > from => Ok((start, lost)),
            Ok(_) | Err(LogError::Damaged { .. }) => self.go_around(from, lost).await,
            Err(LogError::Unreadable { .. }) if refusals >= REFUSALS_MAX => self.go_around(from, lost).await,
            Err(error) => Err(error),
        }
    }

    /// Replays what is sound of a segment with damaged bytes.
    async fn go_around(&self, from: Offset, mut lost: Lost) -> Result<(Offset, Lost), LogError> {
        let mut reached = from;
        let replay = |batch: StoredBatch<'_>| {
            lost.add(reached..batch.header.base_offset);
            reached = batch.header.next_offset();
            self.replay(batch.bytes);
        };
        let next = self.partition.log().sound_batches(from, replay).await?;
        lost.add(reached..next);
        Ok((next, lost))
    }

    /// Replays one batch, unless another leadership began meanwhile: its coordinator may have loaded already.
    fn replay(&self, batch: &[u8]) {
        let index = self.partition.key().partition;
        let mut coordinators = self.runtime.coordinators.borrow_mut();
        let Some(coordinator) = coordinators.get_mut(index).filter(|_| self.goes_on()) else { return };
        let read = for_each_record(batch, DECOMPRESSED_BYTES_MAX, |placed| {
            let Some(key) = placed.record.key else { return };
            let value = placed.record.value.map(Bytes::copy_from_slice);
            if let Err(error) = coordinator.replay(&Bytes::copy_from_slice(key), value.as_ref()) {
                warn!(partition = %index, offset = %placed.offset, "a record of the offsets topic is skipped: {error}");
            }
        });
        if let Err(error) = read {
            warn!(partition = %index, "a batch of the offsets topic is skipped: {error}");
        }
    }

    fn end(&self, lost: Lost) {
        lost.tell(&self.partition);
        let (runtime, index) = (&self.runtime, self.partition.key().partition);
        if let Some(coordinator) = runtime.coordinators.borrow_mut().get_mut(index) {
            coordinator.loaded(clock());
            info!(partition = %index, groups = coordinator.len(), "group coordinator is ready");
        }
        runtime.wake.wake();
    }
}

/// Whether batches are what was written: a commit that rotted must not be taken for one.
fn is_sound(read: &LogRead) -> bool {
    !read.is_empty() && read.bytes.iter().all(|piece| scan(piece).finish() == ScanEnd::Complete)
}

/// Offsets of the partition that could not be replayed.
#[derive(Clone, Copy, Default)]
struct Lost {
    /// The first, and the one behind the last.
    between: Option<(Offset, Offset)>,
    count: i64,
}

impl Lost {
    fn add(&mut self, gap: Range<Offset>) {
        if let Some(count) = gap.end.since(gap.start).filter(|count| *count > OffsetDelta::ZERO) {
            self.between = Some((self.between.map_or(gap.start, |(first, _)| first), gap.end));
            self.count += count.get();
        }
    }

    /// Says so, once for all of them.
    fn tell(self, partition: &Partition) {
        let Some((first, next)) = self.between else { return };
        error!(
            topic = OFFSETS_TOPIC,
            partition = %partition.key().partition,
            records = self.count,
            from = %first,
            below = %next,
            folder = %partition.log().folder().display(),
            "damaged records of the offsets topic are left out: their groups go on from earlier commits, if there are any. If another replica \
             is in sync, stop this broker, delete the folder and start it again: it gets a whole copy"
        );
    }
}
