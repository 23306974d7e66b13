//! Walks through the batches of one read, which several fetches take their records from.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::{Offset, ProducerId};

/// A batch of a read.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) offsets: Range<Offset>,
    pub(super) is_aborted: bool,
    /// The position of the buffer that has the batch, and the batch's position in that buffer.
    buffer: usize,
    pub(super) bytes: Range<usize>,
}

/// A position in a read that only moves forward. Only the headers up to that position are parsed, so a fetch of one
/// record costs the same however much has been read.
#[derive(Debug)]
pub struct BatchCursor {
    buffers: Vec<Bytes>,
    /// The first batch that has not been passed, once it has been parsed.
    current: Option<Batch>,
    /// The buffer and the position in it of the first batch that has not been parsed.
    next: (usize, usize),
    /// The log has no batch from this offset up to the current one.
    floor: Offset,
    /// The aborted transactions that have not begun yet, with the earliest last.
    later_aborted: Vec<AbortedTransaction>,
    /// The producers whose transaction at the current position is aborted.
    aborted_producers: BTreeSet<ProducerId>,
}

impl BatchCursor {
    /// Wraps the result of reading at `from`. Each buffer has whole batches with valid headers. `aborted` lists the
    /// transactions whose batches must not be delivered.
    pub fn new(from: Offset, buffers: Vec<Bytes>, mut aborted: Vec<AbortedTransaction>) -> Self {
        aborted.sort_by_key(|transaction| Reverse(transaction.first_offset));
        let aborted_producers = BTreeSet::new();
        Self { buffers, current: None, next: (0, 0), floor: from, later_aborted: aborted, aborted_producers }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffers.iter().all(Bytes::is_empty)
    }

    /// Returns the first offset about which the read can still say anything.
    pub(super) fn floor(&self) -> Offset {
        self.floor
    }

    /// Returns the first batch that ends after `offset`, and passes those before it.
    pub(super) fn seek(&mut self, offset: Offset) -> Option<Batch> {
        loop {
            if self.current.is_none() {
                self.current = Some(self.parse_next()?);
            }
            match self.current.take_if(|batch| batch.offsets.end <= offset) {
                Some(passed) => self.floor = self.floor.max(passed.offsets.end),
                None => return self.current.clone(),
            }
        }
    }

    fn parse_next(&mut self) -> Option<Batch> {
        while self.next.1 == self.buffers.get(self.next.0)?.len() {
            self.next = (self.next.0 + 1, 0);
        }
        let (buffer, position) = self.next;
        let header = BatchHeader::parse(&self.buffers[buffer][position..]).expect("the log has validated the headers");
        self.next.1 += header.len;
        let offsets = header.base_offset..header.next_offset();
        while let Some(transaction) = self.later_aborted.pop_if(|transaction| transaction.first_offset < offsets.end) {
            self.aborted_producers.insert(transaction.producer_id);
        }
        let producer = header.producer.filter(|_| header.attributes.is_transactional()).map(|producer| producer.id);
        if let Some(producer) = producer.filter(|_| header.attributes.is_control()) {
            self.aborted_producers.remove(&producer);
        }
        let is_aborted = producer.is_some_and(|producer| self.aborted_producers.contains(&producer));
        Some(Batch { offsets, is_aborted, buffer, bytes: position..self.next.1 })
    }

    /// Returns the bytes of the selected batches, without copying them.
    pub(super) fn slices(&self, selection: Selection) -> impl Iterator<Item = Bytes> {
        selection.slices.into_iter().map(|(buffer, bytes)| self.buffers[buffer].slice(bytes))
    }
}

/// Batches of one read in ascending order. Adjacent ones form one slice of their buffer.
#[derive(Default)]
pub(super) struct Selection {
    slices: Vec<(usize, Range<usize>)>,
    /// The offset after the last batch.
    pub(super) end: Option<Offset>,
}

impl Selection {
    pub(super) fn ends_with(&self, batch: &Batch) -> bool {
        self.end == Some(batch.offsets.end)
    }

    pub(super) fn push(&mut self, batch: &Batch) {
        self.end = Some(batch.offsets.end);
        match self.slices.last_mut() {
            Some((buffer, bytes)) if (*buffer, bytes.end) == (batch.buffer, batch.bytes.start) => {
                bytes.end = batch.bytes.end
            }
            _ => self.slices.push((batch.buffer, batch.bytes.clone())),
        }
    }
}
