//! Ends transactions by writing their markers, and then commits or discards their pending offsets.
//!
//! The partition fences producers and transaction coordinators, so a marker takes effect only after its append has
//! succeeded. After a failure the offsets remain pending, even though the marker may be in the log, until the
//! transaction coordinator sends it again. A repeated marker finds no pending offsets and has no effect.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::ProducerId;
use sakia_protocol::transaction::{TransactionVersion, TxnMarker};

use crate::group::context::PendingAppends;
use crate::group::membership::Group;
use crate::group::request::{Append, Effects, GroupResponse};
use crate::memory::StateCharge;
use crate::{AppendKind, AppendNumber, Ticket};

/// A group, topic and partition.
type OffsetKey = (String, String, i32);

/// Estimates the memory for an [`OffsetKey`] and for the map that holds the pending offset.
pub(super) fn pending_key_bytes(group_id: &str, topic: &str) -> usize {
    320 + group_id.len() + topic.len()
}

/// The transactions that have offsets in the coordinator's partition.
#[derive(Debug)]
pub(crate) struct OpenTransactions {
    /// Where each producer has pending offsets. A key remains until the marker even if its offset is deleted.
    keys: BTreeMap<ProducerId, BTreeSet<OffsetKey>>,
    key_charge: StateCharge,
    /// The markers that are being written, each with the request that waits for it.
    markers: BTreeMap<AppendNumber, (Ticket, TxnMarker)>,
}

impl OpenTransactions {
    pub(crate) fn new(key_charge: StateCharge) -> Self {
        Self { keys: BTreeMap::new(), key_charge, markers: BTreeMap::new() }
    }

    /// Estimates the size of the pending offsets that the marker in the append `number` applies to.
    pub(crate) fn marker_bytes(&self, number: AppendNumber) -> usize {
        let keys = self.markers.get(&number).and_then(|(_, marker)| self.keys.get(&marker.producer.id));
        keys.map_or(0, |keys| keys.len() * pending_key_bytes("", ""))
    }

    pub(super) fn insert(&mut self, producer: ProducerId, group_id: &str, topic: &str, partition: i32) {
        let key = (group_id.to_owned(), topic.to_owned(), partition);
        if self.keys.entry(producer).or_default().insert(key) {
            self.key_charge.resize(self.key_charge.bytes() + pending_key_bytes(group_id, topic));
        }
    }

    fn take(&mut self, producer: ProducerId) -> BTreeSet<OffsetKey> {
        let keys = self.keys.remove(&producer).unwrap_or_default();
        let bytes: usize = keys.iter().map(|(group_id, topic, _)| pending_key_bytes(group_id, topic)).sum();
        self.key_charge.resize(self.key_charge.bytes() - bytes);
        keys
    }

    /// Returns the responses that fail all markers in flight with `NOT_COORDINATOR`.
    pub(crate) fn fail_markers(&self) -> impl Iterator<Item = (Ticket, GroupResponse)> {
        self.markers.values().map(|(ticket, _)| (*ticket, GroupResponse::CompleteTxn(ErrorCode::NotCoordinator)))
    }

    /// Writes a marker. The partition needs it to close the transaction even if there are no pending offsets.
    pub(crate) fn write_marker(
        &mut self,
        number: AppendNumber,
        ticket: Ticket,
        marker: TxnMarker,
        version: TransactionVersion,
    ) -> Effects {
        self.markers.insert(number, (ticket, marker));
        let append = Append { number, kind: AppendKind::Marker { marker, version }, records: Vec::new() };
        Effects { appends: vec![append], ..Effects::default() }
    }

    /// Removes the marker that the finished append `number` has written, together with the request that waits for it.
    pub(super) fn take_marker(&mut self, number: AppendNumber) -> Option<(Ticket, TxnMarker)> {
        self.markers.remove(&number)
    }

    /// Commits or discards the producer's offsets that precede `position` in the log, and returns their groups.
    pub(in crate::group) fn apply_marker(
        &mut self,
        marker: TxnMarker,
        position: AppendNumber,
        groups: &mut BTreeMap<String, Group>,
        pending: &mut PendingAppends,
    ) -> BTreeSet<String> {
        let producer = marker.producer.id;
        // The runtime can report appends that were committed together in any order.
        for (_, commit) in pending.commits_before(position) {
            if commit.transaction == Some(producer) {
                commit.result.get_or_insert(marker.result);
            }
        }
        let mut group_ids = BTreeSet::new();
        for (group_id, topic, partition) in self.take(producer) {
            let Some(group) = groups.get_mut(&group_id) else { continue };
            if !group.offsets.apply_marker(&topic, partition, producer, marker.result, position) {
                self.insert(producer, &group_id, &topic, partition);
            }
            group_ids.insert(group_id);
        }
        group_ids
    }
}
