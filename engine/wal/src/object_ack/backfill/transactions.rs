//! Finds the aborted transactions among records that have no transaction index, because their backfill is not complete.
//!
//! The first marker of a producer after one of its batches decides that batch. Consumers read only below the last
//! stable offset, so that marker exists. If it is not among the records of the fetch, a task reads ahead until it is
//! found.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use sakia_log::AtLeastOne;
use sakia_protocol::batch::{StoredBatch, headers};
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::{Offset, ProducerId};
use sakia_protocol::transaction::{TxnMarker, TxnResult};
use sakia_replica::partition::Partition;

use super::reader::{load, spawn_read};
use crate::service::RemoteWal;
use crate::slice_reader::WalRecoveryError;

/// The number of markers above which a partition forgets them all before it reads ahead again.
const MAX_KNOWN_MARKERS: usize = 4096;

/// The size of one read from the local log.
const LOCAL_READ_BYTES: usize = 1 << 20;

/// The markers that were found by reading ahead, by producer and offset. Each has its result, and the offset from which
/// it is known to be its producer's next marker.
#[derive(Default)]
pub(super) struct KnownMarkers(BTreeMap<(ProducerId, Offset), (TxnResult, Offset)>);

impl KnownMarkers {
    /// Returns the result of the producer's first marker at or after `from`, if it is known.
    fn next_result(&self, producer: ProducerId, from: Offset) -> Option<TxnResult> {
        let ((found, _), (result, since)) = self.0.range((producer, from)..).next()?;
        (*found == producer && *since <= from).then_some(*result)
    }

    /// Returns the aborted transactions that overlap `records`.
    ///
    /// # Errors
    /// The end offset of the records, and the producers whose next markers after it are unknown.
    fn aborted_in(&self, records: &[Bytes]) -> Result<Vec<AbortedTransaction>, (Offset, BTreeSet<ProducerId>)> {
        let mut aborted = Vec::new();
        // A consumer needs no earlier first offset than that of the first batch which it receives.
        let mut open: BTreeMap<ProducerId, Offset> = BTreeMap::new();
        let mut end = Offset::ZERO;
        for batch in records.iter().flat_map(|batches| headers(batches)) {
            end = batch.header.next_offset();
            let Some(producer) = batch.header.producer.filter(|_| batch.header.attributes.is_transactional()) else {
                continue;
            };
            let first_offset = *open.entry(producer.id).or_insert(batch.header.base_offset);
            if let Some((producer_id, result)) = marker_of(&batch) {
                open.remove(&producer_id);
                aborted
                    .extend((result == TxnResult::Abort).then_some(AbortedTransaction { producer_id, first_offset }));
            }
        }
        let mut unknown = BTreeSet::new();
        for (producer_id, first_offset) in open {
            match self.next_result(producer_id, end) {
                Some(TxnResult::Abort) => aborted.push(AbortedTransaction { producer_id, first_offset }),
                Some(TxnResult::Commit) => {}
                None => {
                    unknown.insert(producer_id);
                }
            }
        }
        if unknown.is_empty() { Ok(aborted) } else { Err((end, unknown)) }
    }
}

fn marker_of(batch: &StoredBatch<'_>) -> Option<(ProducerId, TxnResult)> {
    let producer = batch.header.producer.filter(|_| batch.header.attributes.is_control())?;
    Some((producer.id, TxnMarker::from_batch(batch.bytes)?.result))
}

/// Returns the aborted transactions that overlap `records`, or `None` after starting to read the missing markers.
pub(crate) fn find_aborted(
    wal: &Rc<RemoteWal>,
    partition: &Rc<Partition>,
    records: &[Bytes],
) -> Option<Vec<AbortedTransaction>> {
    let state = wal.state_or_default(partition);
    let found = state.backfill.markers.borrow().aborted_in(records);
    let (from, producers) = match found {
        Ok(aborted) => return Some(aborted),
        Err(unknown) => unknown,
    };
    spawn_read(wal, partition, async move |wal, partition| {
        let generation = partition.generation();
        let mut found = read_markers(wal, partition, from, producers).await?;
        let mut known = state.backfill.markers.borrow_mut();
        if known.0.len() > MAX_KNOWN_MARKERS {
            known.0.clear();
        }
        if partition.generation() == generation {
            known.0.append(&mut found.0);
        }
        Ok(())
    });
    None
}

/// Reads the log from offset `from` until it has found a marker of each of the producers.
async fn read_markers(
    wal: &RemoteWal,
    partition: &Partition,
    from: Offset,
    mut producers: BTreeSet<ProducerId>,
) -> Result<KnownMarkers, WalRecoveryError> {
    let log = partition.log();
    let mut found = KnownMarkers::default();
    let mut at = from;
    while !producers.is_empty() {
        let (records, next) = if at < log.first_segment_base_offset() {
            let loaded = load(wal, partition, at).await?;
            (loaded.items.clone(), loaded.offsets.end)
        } else {
            let read = log.read(at, partition.high_watermark(), LOCAL_READ_BYTES, AtLeastOne::Yes).await?;
            (read.bytes, read.next)
        };
        if next <= at {
            return Err(WalRecoveryError::RecordsNotFound);
        }
        for batch in records.iter().flat_map(|batches| headers(batches)).filter(|batch| batch.header.base_offset >= at)
        {
            if let Some((producer, result)) = marker_of(&batch)
                && producers.remove(&producer)
            {
                found.0.insert((producer, batch.header.base_offset), (result, from));
            }
        }
        at = next;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_decides_only_the_offsets_from_which_it_was_searched() {
        let [one, other] = [1, 2].map(ProducerId::new);
        let marker = |producer, offset, result, since| ((producer, Offset::new(offset)), (result, Offset::new(since)));
        let known = KnownMarkers(BTreeMap::from([
            marker(one, 20, TxnResult::Abort, 10),
            marker(one, 50, TxnResult::Commit, 40),
            marker(other, 70, TxnResult::Abort, 0),
        ]));
        let results = [9, 10, 20, 21, 40, 51].map(|from| known.next_result(one, Offset::new(from)));
        assert_eq!(
            results,
            [None, Some(TxnResult::Abort), Some(TxnResult::Abort), None, Some(TxnResult::Commit), None]
        );
    }
}
