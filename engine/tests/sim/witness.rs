//! Checks the brokers' disks at the moment when a producer receives an acknowledgement.
//!
//! Invariant (R1): acks=all succeeds only after `min.insync.replicas` replicas have written the batch, and acks=1 only
//! after the leader has. Checking the disks directly detects a violation without the faults that would turn it into
//! data loss. A simulated disk exposes a write once it has completed, which is also what survives a process kill.
//!
//! acks=1 is checked only if all leader changes are planned. Otherwise the record may have been truncated before the
//! producer receives the response.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_io::now;
use sakia_io::sim::Machine;
use sakia_protocol::batch::{BatchHeader, for_each_record};

use crate::cluster::FOLDER;
use crate::history::{Place, Promise, name_of};

/// Only one in this many acknowledgements is checked, because each check scans a segment from its start.
const ONE_IN: u64 = 32;

/// Counts the disks that hold an acknowledged batch.
pub struct Witness {
    disks: Vec<Machine>,
    /// `min.insync.replicas` by topic, capped at the replication factor.
    required: BTreeMap<String, usize>,
    answers: Cell<u64>,
}

impl Witness {
    pub fn new(disks: Vec<Machine>, required: BTreeMap<String, usize>) -> Self {
        Self { disks, required, answers: Cell::new(0) }
    }

    /// Checks an acknowledged batch. Finding its last value is enough, because logs are written in order.
    pub fn acknowledged(&self, place: &Place, base: i64, values: &[Bytes], promise: Promise) {
        let number = self.answers.get();
        self.answers.set(number + 1);
        let (Some(required), true) = (self.required.get(&place.0), number.is_multiple_of(ONE_IN)) else { return };
        let Some(last) = values.last() else { return };
        let required = if promise == Promise::All { *required } else { 1 };
        let offset = base + i64::try_from(values.len()).expect("value fits the target type") - 1;
        let holders = self.disks.iter().filter(|machine| holds(machine, place, offset, last)).count();
        assert!(
            holders >= required,
            "{place:?} at {offset} ({}) was acknowledged at {:?} but is stored on only {holders} of \
                 {required} disks",
            name_of(last),
            now().as_duration()
        );
    }
}

/// Returns whether the machine's disk has `value` at `offset`.
fn holds(machine: &Machine, place: &Place, offset: i64, value: &Bytes) -> bool {
    let folder = format!("{FOLDER}/{}-{}", place.0, place.1);
    let Ok(names) = machine.disk().names(&folder) else { return false };
    let base_of = |name: &String| name.strip_suffix(".log").and_then(|base| base.parse::<i64>().ok());
    // File names are sorted and zero-padded, so they are in offset order.
    let segment = names.iter().rfind(|name| base_of(name).is_some_and(|base| base <= offset));
    let Some(segment) = segment else { return false };
    let Ok(content) = machine.disk().content(format!("{folder}/{segment}")) else { return false };
    let mut at = 0;
    let batch = loop {
        let Ok(header) = BatchHeader::parse(&content[at..]) else { return false };
        let Some(batch) = content.get(at..at + header.len) else { return false };
        if offset < header.next_offset().get() {
            break batch;
        }
        at += header.len;
    };
    let mut is_there = false;
    // A partially written batch does not count.
    let read = for_each_record(batch, 64 << 20, |placed| {
        is_there |= placed.offset.get() == offset && placed.record.value == Some(value);
    });
    read.is_ok() && is_there
}
