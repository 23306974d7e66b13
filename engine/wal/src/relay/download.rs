//! Downloads relayed slices on the leader's combiner thread.
//!
//! Each shard of a relay has its own session, and all of them refer to the same range of an object at about the same
//! time. They share one GET. A failed download is not retried, because the relay can send the requests directly sooner.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use sakia_io::{OneshotSender, TaskPriority, spawn};
use sakia_protocol::ids::{BrokerEpoch, BrokerId};
use sakia_protocol::messages::relay::{RelayObject, RelayedSlice};
use sakia_remote::StoreError;
use sakia_remote::key::StreamId;
use tracing::debug;
use usize_cast::FromUsize;

use super::upload::RELAYED_BYTES_MAX;
use crate::combiner::context::CombinerContext;

/// The part of a WAL object that holds the relayed slices for one leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RelayedRange {
    pub(super) bucket: u8,
    pub(super) stream: StreamId,
    pub(super) sequence: u64,
    /// Byte positions in the object.
    pub(super) start: usize,
    pub(super) end: usize,
}

impl RelayedRange {
    /// Returns the reference to this range, without any slices.
    pub(super) fn to_wire(self) -> RelayObject {
        RelayObject {
            bucket: self.bucket.cast_signed(),
            broker_id: self.stream.broker.get(),
            stream_epoch: self.stream.stream_epoch.get(),
            sequence: self.sequence.cast_signed(),
            start: position_to_wire(self.start),
            end: position_to_wire(self.end),
            slices: Vec::new(),
        }
    }

    /// Returns `None` if a field is out of range.
    pub(super) fn from_wire(object: &RelayObject) -> Option<Self> {
        let broker = BrokerId::from_wire(object.broker_id)?;
        let stream = StreamId { broker, stream_epoch: BrokerEpoch::from_wire(object.stream_epoch)? };
        let start = usize::try_from(object.start).ok()?;
        let end =
            usize::try_from(object.end).ok().filter(|end| (start + 1..=start + RELAYED_BYTES_MAX).contains(end))?;
        let sequence = u64::try_from(object.sequence).ok()?;
        Some(Self { bucket: object.bucket.cast_unsigned(), stream, sequence, start, end })
    }

    /// Returns the bytes of `slice` within this range, or `None` if it does not lie in it.
    pub(super) fn position_of(self, slice: &RelayedSlice) -> Option<Range<usize>> {
        let start = usize::try_from(slice.start).ok()?;
        let end = start + usize::try_from(slice.length).ok()?;
        (end <= self.len()).then_some(start..end)
    }

    const fn len(self) -> usize {
        self.end - self.start
    }
}

pub(super) fn position_to_wire(position: usize) -> i32 {
    i32::try_from(position).expect("an object has at most OBJECT_LENGTH_MAX bytes")
}

/// The downloads of one broker.
pub(crate) struct RelayDownloader {
    context: Rc<CombinerContext>,
    in_flight: RefCell<BTreeMap<RelayedRange, Vec<OneshotSender<Bytes>>>>,
    /// The size of the ranges that are being downloaded, or of which a shard still holds a slice. The windows do not
    /// bound it, because a range also has the slices of other sessions.
    used_bytes: Arc<AtomicUsize>,
}

/// A range that counts in [`RelayDownloader::used_bytes`] until it is dropped.
struct CountedRange {
    bytes: Bytes,
    counted_bytes: usize,
    used_bytes: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for CountedRange {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for CountedRange {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.counted_bytes, Ordering::Relaxed);
    }
}

impl RelayDownloader {
    pub fn new(context: Rc<CombinerContext>) -> Rc<Self> {
        Rc::new(Self { context, in_flight: RefCell::default(), used_bytes: Arc::default() })
    }

    /// Sends the bytes of `range` to `reply`. Drops it instead if the downloads take half of
    /// `queued.max.request.bytes` already, or if the bytes cannot be read within `remote.wal.fallback.after.ms`.
    pub fn start(self: &Rc<Self>, range: RelayedRange, reply: OneshotSender<Bytes>) {
        let mut in_flight = self.in_flight.borrow_mut();
        if let Some(replies) = in_flight.get_mut(&range) {
            replies.push(reply);
        } else if self.used_bytes.load(Ordering::Relaxed) < self.context.config.memory.request_bytes / 2 {
            in_flight.insert(range, vec![reply]);
            self.used_bytes.fetch_add(range.len(), Ordering::Relaxed);
            let used_bytes = self.used_bytes.clone();
            let buffer = CountedRange { bytes: Bytes::new(), counted_bytes: range.len(), used_bytes };
            spawn(TaskPriority::Foreground, self.clone().download(range, buffer)).detach();
        }
    }

    async fn download(self: Rc<Self>, range: RelayedRange, mut buffer: CountedRange) {
        let result = self.get(range).await;
        let replies = self.in_flight.borrow_mut().remove(&range).expect("only this task removes the entry");
        match result {
            Ok(bytes) => {
                buffer.bytes = bytes;
                let bytes = Bytes::from_owner(buffer);
                for reply in replies {
                    let _ = reply.send(bytes.clone());
                }
            }
            Err(error) => debug!(?range, %error, "failed to download relayed slices"),
        }
    }

    async fn get(&self, range: RelayedRange) -> Result<Bytes, StoreError> {
        let context = &self.context;
        let bucket = context.bucket(range.bucket)?;
        let unregistered = || StoreError::Transient { reason: "the broker is not registered".to_owned() };
        let key = context.space().ok_or_else(unregistered)?.wal_object(range.stream, range.sequence);
        let bytes = u64::from_usize(range.start)..u64::from_usize(range.end);
        let get = || bucket.relay_store.get(&key, bytes.clone());
        Ok(bucket.hedged_gets([get], context.config.wal.fallback_after, &context.metrics).await?.remove(0))
    }
}
