//! Counts the record bytes that replicas have really read from the remote WAL, for the comparison of costs.
//!
//! A reference saves nothing until the replica has fetched beyond it, because the replica may fail to read the object
//! and receive the same records directly. Unconfirmed references are kept as two sums per replica. If records are sent
//! again, a whole sum is discarded, so a failure understates the saving slightly and never overstates it.

use std::ops::Range;

use sakia_protocol::ids::{BrokerId, Offset};

/// The references that one leader has sent and that are not confirmed. Bounded by the brokers that fetch from it.
#[derive(Default)]
pub(super) struct WalDeliveries {
    /// For each replica, the references of its oldest unconfirmed responses, and those of all later ones.
    replicas: Vec<(BrokerId, [Option<Unconfirmed>; 2])>,
}

#[derive(Clone, Copy)]
struct Unconfirmed {
    end: Offset,
    bytes: u64,
}

impl WalDeliveries {
    /// Records that `replica` was sent references to `offsets`, which have `bytes` of record batches.
    pub(super) fn on_referenced(&mut self, replica: BrokerId, offsets: Range<Offset>, bytes: u64) {
        self.discard_from(replica, offsets.start);
        let sent = Unconfirmed { end: offsets.end, bytes };
        match self.sums(replica) {
            None => self.replicas.push((replica, [Some(sent), None])),
            Some([older @ None, _]) => *older = Some(sent),
            Some([_, newer]) => *newer = Some(Unconfirmed { bytes: bytes + newer.map_or(0, |sum| sum.bytes), ..sent }),
        }
    }

    /// Records that `replica` is sent the records from `offset` on, which replace any unconfirmed references to them.
    pub(super) fn discard_from(&mut self, replica: BrokerId, offset: Offset) {
        for sum in self.sums(replica).into_iter().flatten() {
            sum.take_if(|sum| sum.end > offset);
        }
    }

    /// Returns the bytes that a fetch from `fetch_offset` confirms.
    pub(super) fn confirm(&mut self, replica: BrokerId, fetch_offset: Offset) -> u64 {
        let Some([older, newer]) = self.sums(replica) else { return 0 };
        let mut bytes = 0;
        while let Some(confirmed) = older.take_if(|sum| sum.end <= fetch_offset) {
            bytes += confirmed.bytes;
            *older = newer.take();
        }
        bytes
    }

    fn sums(&mut self, replica: BrokerId) -> Option<&mut [Option<Unconfirmed>; 2]> {
        self.replicas.iter_mut().find(|(known, _)| *known == replica).map(|(_, sums)| sums)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offset(value: i64) -> Offset {
        Offset::from_wire(value).unwrap()
    }

    #[test]
    fn bytes_count_once_when_the_replica_has_fetched_beyond_them() {
        let mut deliveries = WalDeliveries::default();
        let replica = BrokerId::new(2);
        for (start, bytes) in [(0, 1), (10, 2), (20, 4)] {
            deliveries.on_referenced(replica, offset(start)..offset(start + 10), bytes);
        }
        assert_eq!(deliveries.confirm(BrokerId::new(3), offset(30)), 0);
        assert_eq!([5, 10, 20, 30, 30].map(|at| deliveries.confirm(replica, offset(at))), [0, 1, 0, 6, 0]);
    }

    #[test]
    fn records_that_are_sent_again_do_not_count_twice() {
        let mut deliveries = WalDeliveries::default();
        let replica = BrokerId::new(2);
        deliveries.on_referenced(replica, offset(0)..offset(10), 1);
        deliveries.on_referenced(replica, offset(0)..offset(10), 1);
        deliveries.on_referenced(replica, offset(10)..offset(20), 2);
        deliveries.discard_from(replica, offset(10));
        assert_eq!(deliveries.confirm(replica, offset(20)), 1);
    }
}
