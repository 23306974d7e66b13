//! A leader that was elected although it may lack records first takes from the bucket what continues its log (Rule: R20).
//!
//! Path: `reconcile` finds the election marked as recovering → the combiner searches the bucket → slices are appended in their
//! order, one GET each → `reconcile` looks again, and the leadership begins.
//!
//! Invariant: meanwhile the partition has no role, and nobody else appends; whatever comes is appended at its epoch and only
//! where the log ends. What cannot be read in time is given up: only what was never uploaded, or cannot be read, is lost.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::sync::semaphore::Held;
use sakia_io::{Class, Reply, now, oneshot, sleep, spawn};
use sakia_log::{Continuation, LogError};
use sakia_metadata::image::{LeaderRecovery, PartitionImage, WalAck};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_remote::continuation::PlacedSlice;
use sakia_remote::history::Hole;
use sakia_remote::limits::SEARCH_SLICES_MAX;
use tracing::{info, warn};

use crate::messages::{CombinerMessage, SearchOrder, SliceError};
use crate::partition::Partition;
use crate::partition::follower::Origin;
use crate::remote_wal::recovery::wal_scan::SEARCH_MAX;
use crate::replica_manager::ReplicaManager;
use crate::replica_manager::outbox::LEND_RETRY;

/// Of these, those of one partition.
pub const SLICES_READ_AHEAD: usize = 16;

/// Slices that a shard reads at once, or has read and not appended yet, for leaders that continue their logs from the bucket. Each has at
/// most `LEND_BYTES_MAX` and one batch.
pub const SLICES_READ_MAX: usize = 64;

/// What is known of the bucket's part of a log.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum Extension {
    /// It was not asked for.
    #[default]
    None,
    /// It is being taken.
    Running,
    /// It was taken for the leadership of this epoch.
    Taken(LeaderEpoch),
}

impl Partition {
    /// Whether the log is being continued from the bucket: no role begins.
    pub(crate) fn is_extending(&self) -> bool {
        self.extension.get() == Extension::Running
    }

    /// Whether a leadership must not begin before the bucket was looked at.
    pub(crate) fn must_extend(&self, shard: &ReplicaManager, record: &PartitionImage) -> bool {
        record.recovery == LeaderRecovery::Recovering
            && record.wal_ack == WalAck::Replica
            && self.extension.get() != Extension::Taken(record.leader_epoch)
            && self.uploads(shard, record.replicas.len())
    }

    /// Begins to continue the log from the bucket; the partition is looked at again when that has ended.
    pub(crate) fn extend(self: &Rc<Self>, shard: &Rc<ReplicaManager>, record: Box<PartitionImage>) {
        self.idle(shard);
        self.extension.set(Extension::Running);
        let (partition, shard) = (self.clone(), shard.clone());
        spawn(Class::Foreground, async move {
            let from = partition.log.appended();
            let taken = partition.take_continuation(&shard, &record).await;
            let end = partition.log.appended();
            let (topic, number) = (&partition.topic, partition.key.partition);
            match taken {
                Ok(()) if end > from => {
                    warn!(topic, partition = %number, %from, %end, "elected uncleanly: the log was continued from the bucket");
                }
                Ok(()) => info!(topic, partition = %number, %end, "elected uncleanly: the bucket holds nothing more of this log"),
                Err(why) => {
                    warn!(topic, partition = %number, %from, %end, "elected uncleanly: not everything in the bucket could be read: {why}");
                }
            }
            partition.extension.set(Extension::Taken(record.leader_epoch));
            shard.look_again(partition.key);
        })
        .detach();
    }

    async fn take_continuation(&self, shard: &Rc<ReplicaManager>, record: &PartitionImage) -> Result<(), String> {
        loop {
            self.tail_stored().await;
            let had_records = self.log.latest_epoch().is_some();
            let slices = self.search_bucket(shard, record).await?;
            let is_all = slices.is_empty() || had_records && slices.len() < SEARCH_SLICES_MAX;
            let deadline = now() + SEARCH_MAX;
            let in_time = || match now() < deadline && shard.leads(&self.key, record.leader_epoch) {
                true => Ok(()),
                false => Err("no time is left, or another leadership".to_owned()),
            };
            if let Some((_, why)) = self.take_continuing(shard, slices, &in_time).await? {
                return Err(why);
            }
            if is_all {
                return Ok(());
            }
        }
    }

    /// Waits for what an earlier role left in memory: it is part of the log once it is stored.
    pub(crate) async fn tail_stored(&self) {
        while self.log.stored() < self.log.appended() && !self.has_ended.get() {
            sleep(LEND_RETRY / 10).await;
        }
    }

    async fn search_bucket(&self, shard: &ReplicaManager, record: &PartitionImage) -> Result<Vec<PlacedSlice>, String> {
        let search = |reply| {
            CombinerMessage::Search(SearchOrder {
                key: self.key,
                replicas: record.replicas.clone(),
                end: self.log.appended(),
                epoch: self.log.latest_epoch(),
                reply,
            })
        };
        ask_combiner(shard, search).await
    }

    /// Reads slices, several at once, and appends in their order what of them is not held yet. Ends before one that the bucket has lost, and
    /// gives what that held.
    pub(crate) async fn take_continuing(
        &self,
        shard: &Rc<ReplicaManager>,
        slices: Vec<PlacedSlice>,
        in_time: &impl Fn() -> Result<(), String>,
    ) -> Result<Option<(Hole, String)>, String> {
        let mut slices = slices.into_iter();
        let mut reads = VecDeque::new();
        loop {
            let ahead = SLICES_READ_AHEAD - reads.len();
            reads.extend(slices.by_ref().take(ahead).map(|slice| {
                let header = slice.header;
                (header, spawn(Class::Foreground, read_slice(shard.clone(), slice)))
            }));
            let Some((header, read)) = reads.pop_front() else { return Ok(None) };
            in_time()?;
            let (bytes, _turn) = match read.await {
                Ok(read) => read,
                Err(SliceError::Lost(why)) => return Ok(Some((Hole { from: header.base, to: header.next }, why))),
                Err(SliceError::Unanswered(why)) => return Err(why),
            };
            self.append_continuing(&bytes, (header.leader_epoch, header.next), in_time).await?;
        }
    }

    async fn append_continuing(
        &self,
        bytes: &Bytes,
        (epoch, next): (LeaderEpoch, Offset),
        in_time: &impl Fn() -> Result<(), String>,
    ) -> Result<(), String> {
        self.counters.wal_bytes_in.add(u64::try_from(bytes.len()).unwrap_or(u64::MAX));
        loop {
            in_time()?;
            let end = self.log.appended();
            if end >= next {
                return Ok(());
            }
            let needed = self.needed(bytes, end, Some(epoch), Origin::Bucket)?;
            match self.log.append_as_follower(&needed, Continuation::Exact) {
                Ok(_) => {}
                Err(LogError::Busy(_)) => sleep(LEND_RETRY / 10).await,
                Err(error) => return Err(error.to_string()),
            }
        }
    }
}

/// Reads a slice when it is its turn. Turns are given in the order in which they are asked for, and end when the slice is appended: so
/// the next slice of each partition is always among those that are read.
pub(crate) async fn read_slice(shard: Rc<ReplicaManager>, slice: PlacedSlice) -> Result<(Bytes, Held), SliceError> {
    let turn = shard.slice_reads.take_one().await;
    let read = from_combiner(&shard, |reply| CombinerMessage::ReadSlice { slice, reply }).await;
    let bytes = read.unwrap_or_else(|why| Err(SliceError::Unanswered(why)))?;
    Ok((bytes, turn))
}

/// Asks the combiner for something that may fail.
pub(crate) async fn ask_combiner<T: Send>(
    shard: &ReplicaManager,
    message: impl FnOnce(Reply<Result<T, String>>) -> CombinerMessage,
) -> Result<T, String> {
    from_combiner(shard, message).await?
}

/// Asks the combiner, which answers unless the broker is stopping.
pub(crate) async fn from_combiner<T: Send>(
    shard: &ReplicaManager,
    message: impl FnOnce(Reply<T>) -> CombinerMessage,
) -> Result<T, String> {
    let gone = || "the broker is stopping".to_owned();
    let combiner = shard.addresses.combiner.as_ref().ok_or_else(gone)?;
    let (reply, answer) = oneshot();
    combiner.send(message(reply)).await.map_err(|_| gone())?;
    answer.await.ok_or_else(gone)
}
