//! Remembers recent decisions of the authorizer until the ACLs change.

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;

use foldhash::fast::FixedState;
use sakia_metadata::acl::{Acls, ResourceType};

use super::{AclWatcher, OperationSet, Requester};

/// The number of decisions that the cache holds. A new decision replaces the one in its slot.
const SLOTS: u16 = 16_384;

/// The maximum total length of a principal and a resource name. Decisions with longer keys are not cached.
const KEY_BYTES_MAX: usize = 512;

/// Everything on which a decision depends, apart from the ACLs.
#[derive(Hash)]
pub(super) struct DecisionKey<'a> {
    pub(super) requester: Requester<'a>,
    pub(super) resource_type: ResourceType,
    pub(super) name: &'a str,
}

/// One decision. A slot keeps the allocation of its text when the decision is replaced.
#[derive(Clone, Default)]
struct Slot {
    /// The principal, followed by the name of the resource.
    text: String,
    /// The rest of the key, or `None` if the slot is unused.
    header: Option<SlotHeader>,
    allowed: OperationSet,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct SlotHeader {
    generation: u64,
    address: IpAddr,
    resource_type: ResourceType,
    principal_bytes: usize,
}

/// A direct-mapped cache. Keys are compared in full, so colliding hashes cost only a lookup in the ACLs.
pub(super) struct DecisionCache {
    acls: AclWatcher,
    /// Increases with each change of the ACLs, which invalidates all slots.
    generation: u64,
    slots: Vec<Slot>,
}

impl Default for DecisionCache {
    fn default() -> Self {
        Self { acls: AclWatcher::default(), generation: 0, slots: vec![Slot::default(); usize::from(SLOTS)] }
    }
}

impl DecisionCache {
    /// Returns the decision for `key` under `acls`, and calls `decide` if it is not cached.
    pub(super) fn get_or_insert_with(
        &mut self,
        acls: &Arc<Acls>,
        key: &DecisionKey<'_>,
        decide: impl FnOnce() -> OperationSet,
    ) -> OperationSet {
        if self.acls.has_changed(acls) {
            self.generation += 1;
        }
        let principal = key.requester.principal.as_str();
        if principal.len() + key.name.len() > KEY_BYTES_MAX {
            return decide();
        }
        let header = Some(SlotHeader {
            generation: self.generation,
            address: key.requester.address,
            resource_type: key.resource_type,
            principal_bytes: principal.len(),
        });
        let index = FixedState::default().hash_one(key) % u64::from(SLOTS);
        let slot = &mut self.slots[usize::try_from(index).unwrap_or(0)];
        if slot.header != header || slot.text.strip_prefix(principal) != Some(key.name) {
            slot.allowed = decide();
            slot.header = header;
            slot.text.clear();
            slot.text.extend([principal, key.name]);
        }
        slot.allowed
    }
}
