//! What a reader needs to interpret the assignments of groups and the responses to `read_committed` fetches.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;

use crate::batch::BatchHeader;
use crate::codec::{Reader, WireError};
use crate::messages::fetch::AbortedTransaction;

/// Decodes a ConsumerProtocolAssignment into topics and their partitions.
///
/// Every version begins with an `i16` version and an array of topics, each with a name and an array of `i32`
/// partitions. Empty input is an empty assignment, which the coordinator gives to a member that the leader omitted.
///
/// # Errors
/// Fails if the bytes have another layout. The coordinator does not validate them.
pub fn decode_assignment(bytes: &Bytes) -> Result<Vec<(String, Vec<i32>)>, WireError> {
    if bytes.is_empty() {
        return Ok(Vec::new());
    }
    let mut reader = Reader::new(bytes);
    reader.i16()?;
    (0..reader.count(6)?).map(|_| Ok((reader.string()?, reader.array(0)?))).collect()
}

/// Tracks which producers are inside an aborted transaction, as the batches of one fetched partition pass.
#[derive(Debug)]
pub struct AbortedTransactions {
    /// The transactions that have not begun yet. The next one is last.
    upcoming: Vec<AbortedTransaction>,
    producer_ids: BTreeSet<i64>,
}

impl AbortedTransactions {
    /// Takes the list of a Fetch response, in any order.
    pub fn new(mut upcoming: Vec<AbortedTransaction>) -> Self {
        upcoming.sort_by_key(|transaction| Reverse(transaction.first_offset));
        Self { upcoming, producer_ids: BTreeSet::new() }
    }

    /// Returns whether the batch holds aborted records. It must be called for every batch in order, including markers.
    pub fn is_aborted(&mut self, header: &BatchHeader) -> bool {
        while let Some(begun) = self.upcoming.pop_if(|next| next.first_offset <= header.last_offset().get()) {
            self.producer_ids.insert(begun.producer_id);
        }
        let Some(producer) = header.producer else { return false };
        if !header.attributes.is_transactional() {
            return false;
        }
        if header.attributes.is_control() {
            // A producer has one transaction at a time, so its next marker is the one that aborts it.
            self.producer_ids.remove(&producer.id.get());
        }
        self.producer_ids.contains(&producer.id.get())
    }
}
