//! Downloads relayed slices on the leader's combiner thread.
//!
//! Each shard of a relay has its own session, and all of them refer to the same range of an object at about the same
//! time. They share one GET. A failed download is not retried, because the relay can send the requests directly sooner.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::{OneshotSender, TaskPriority, spawn};
use sakia_protocol::ids::{BrokerEpoch, BrokerId};
use sakia_protocol::messages::relay::RelayObject;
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
}

pub(super) fn position_to_wire(position: usize) -> i32 {
    i32::try_from(position).expect("an object has at most OBJECT_LENGTH_MAX bytes")
}

/// The downloads in flight. The windows of the sessions bound them.
pub(crate) struct RelayDownloader {
    context: Rc<CombinerContext>,
    in_flight: RefCell<BTreeMap<RelayedRange, Vec<OneshotSender<Bytes>>>>,
}

impl RelayDownloader {
    pub fn new(context: Rc<CombinerContext>) -> Rc<Self> {
        Rc::new(Self { context, in_flight: RefCell::default() })
    }

    /// Sends the bytes of `range` to `reply`, or drops it if they cannot be read within `remote.wal.fallback.after.ms`.
    pub fn start(self: &Rc<Self>, range: RelayedRange, reply: OneshotSender<Bytes>) {
        let mut in_flight = self.in_flight.borrow_mut();
        let replies = in_flight.entry(range).or_default();
        replies.push(reply);
        if replies.len() == 1 {
            spawn(TaskPriority::Foreground, self.clone().download(range)).detach();
        }
    }

    async fn download(self: Rc<Self>, range: RelayedRange) {
        let result = self.get(range).await;
        let replies = self.in_flight.borrow_mut().remove(&range).expect("only this task removes the entry");
        match result {
            Ok(bytes) => replies.into_iter().for_each(|reply| drop(reply.send(bytes.clone()))),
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
        bucket.hedged_get(get, context.config.wal.fallback_after, &context.metrics).await
    }
}
