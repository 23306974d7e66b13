//! Queues relayed slices on the combiner thread, and appends them to the objects of the plain stream (R34).
//!
//! The slices for one leader are adjacent, so it needs one GET per object. A slice that is dropped for any reason drops
//! its reply, after which its session sends it directly.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{OneshotSender, oneshot};
use sakia_protocol::ids::BrokerId;
use sakia_remote::cost::adaptive::RelayedLoad;
use sakia_remote::limits::OBJECT_BYTES_MAX;
use sakia_remote::wal::pack::{FrozenPlan, RelayBacklog};
use sakia_remote::wal::reference::ObjectReference;
use usize_cast::{FromUsize, IntoUsize};

use super::download::RelayedRange;
use super::request::EncodedRequest;

/// The most bytes of relayed slices in one object. A larger request is sent directly.
pub(super) const RELAYED_BYTES_MAX: usize = OBJECT_BYTES_MAX;

/// A produce request that a session has enqueued for upload.
pub struct RelayUpload {
    pub(super) leader: BrokerId,
    pub(super) request: EncodedRequest,
    /// Whether the request is uploaded only while that is cheaper than sending it directly.
    pub(super) is_adaptive: bool,
    pub(super) reply: OneshotSender<UploadedSlice>,
}

/// Where a relayed slice is, once its object is durable.
pub(super) struct UploadedSlice {
    pub range: RelayedRange,
    /// The bytes of the slice within `range`.
    pub position: Range<usize>,
}

impl RelayUpload {
    fn len(&self) -> usize {
        self.request.len()
    }

    /// Makes the session send the request directly, and returns a slice that only tests whether the bucket works.
    pub(crate) fn into_probe(self) -> Self {
        let request = EncodedRequest { head: Bytes::from_static(&[0]), frame: Bytes::new() };
        Self { request, reply: oneshot().0, ..self }
    }
}

/// The relayed slices that wait for an object, oldest first.
pub(crate) struct RelayQueue {
    slices: VecDeque<(Duration, RelayUpload)>,
    bytes: usize,
    bytes_max: usize,
}

impl RelayQueue {
    pub fn new(bytes_max: usize) -> Self {
        Self { slices: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Enqueues a slice at the monotonic time `at`, or drops it if the queue is full.
    pub fn push(&mut self, upload: RelayUpload, at: Duration) {
        assert!(upload.len() <= RELAYED_BYTES_MAX, "a relayed slice must fit in an object");
        if self.bytes + upload.len() <= self.bytes_max {
            self.bytes += upload.len();
            self.slices.push_back((at, upload));
        }
    }

    pub fn backlog(&self) -> Option<RelayBacklog> {
        self.slices.front().map(|(oldest_at, _)| RelayBacklog { bytes: self.bytes, oldest_at: *oldest_at })
    }

    /// Drops the slices that were enqueued at or before `cutoff`.
    pub fn expire(&mut self, cutoff: Duration) {
        while let Some((_, upload)) = self.slices.pop_front_if(|(at, _)| *at <= cutoff) {
            self.bytes -= upload.len();
        }
    }

    /// Moves as many of the oldest slices into `plan` as fit.
    pub fn pack_into(&mut self, plan: &mut FrozenPlan) -> PackedSlices {
        let mut uploads = Vec::new();
        let mut bytes = 0;
        while let Some((_, upload)) = self.slices.pop_front_if(|(_, next)| bytes + next.len() <= RELAYED_BYTES_MAX) {
            bytes += upload.len();
            uploads.push(upload);
        }
        self.bytes -= bytes;
        uploads.sort_by_key(|upload| upload.leader);
        let parts = uploads.iter().flat_map(|upload| [&upload.request.head, &upload.request.frame]);
        plan.relayed = parts.filter(|part| !part.is_empty()).cloned().collect();
        PackedSlices(uploads)
    }
}

/// The relayed slices of one object, in the order in which it has them.
pub(crate) struct PackedSlices(Vec<RelayUpload>);

impl PackedSlices {
    pub fn load(&self) -> RelayedLoad {
        let bytes = |slices: &[RelayUpload], is_adaptive: bool| {
            u64::from_usize(slices.iter().filter(|slice| slice.is_adaptive == is_adaptive).map(RelayUpload::len).sum())
        };
        let by_leader = self.0.chunk_by(|one, next| one.leader == next.leader);
        RelayedLoad {
            adaptive_bytes: bytes(&self.0, true),
            adaptive_leaders: by_leader.filter(|slices| bytes(slices, true) > 0).count(),
            other_bytes: bytes(&self.0, false),
        }
    }

    /// Sends each session the positions of its slices in `object`, which must be durable.
    pub fn publish(self, object: ObjectReference) {
        let length_of = |slices: &[RelayUpload]| slices.iter().map(RelayUpload::len).sum::<usize>();
        let mut slices = self.0;
        let mut start = object.object_length.into_usize() - length_of(&slices);
        while let Some(leader) = slices.first().map(|slice| slice.leader) {
            let count = slices.partition_point(|slice| slice.leader == leader);
            let end = start + length_of(&slices[..count]);
            let ObjectReference { bucket, sequence, .. } = object;
            let range = RelayedRange { bucket, stream: object.stream(), sequence, start, end };
            let mut next = 0;
            for slice in slices.drain(..count) {
                let position = next..next + slice.len();
                next = position.end;
                let _ = slice.reply.send(UploadedSlice { range, position });
            }
            start = end;
        }
    }
}
