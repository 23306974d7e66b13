//! Puts the records of `__remote_wal_log_metadata` into sequence order (R24). This module performs no I/O.
//!
//! Concurrent uploads finish in any order, but the topic lists objects by sequence number. An object that finishes
//! early is buffered until all earlier uploads have succeeded or failed. Failed uploads are skipped.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Buffers the heads (prelude and manifest) of one stream's objects until their predecessors have finished.
#[derive(Default, Debug)]
pub(crate) struct ReorderBuffer {
    /// The lowest sequence number whose upload has not finished.
    next: u64,
    finished: BTreeMap<u64, Option<Bytes>>,
}

impl ReorderBuffer {
    /// Records the end of an upload, and returns the heads that can now be written, in order. `head` is `None` if the
    /// upload failed.
    pub fn finish(&mut self, sequence: u64, head: Option<Bytes>) -> Vec<(u64, Bytes)> {
        self.finished.insert(sequence, head);
        let mut ready = Vec::new();
        while let Some(head) = self.finished.remove(&self.next) {
            ready.extend(head.map(|head| (self.next, head)));
            self.next += 1;
        }
        ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_are_released_in_order_and_failed_uploads_are_skipped() {
        let mut buffer = ReorderBuffer::default();
        let head = Bytes::from_static(b"head");
        assert_eq!(buffer.finish(1, Some(head.clone())), vec![]);
        assert_eq!(buffer.finish(2, None), vec![]);
        assert_eq!(buffer.finish(0, Some(head.clone())), vec![(0, head.clone()), (1, head.clone())]);
        assert_eq!(buffer.finish(3, Some(head.clone())), vec![(3, head)]);
        assert!(buffer.finished.is_empty());
    }
}
