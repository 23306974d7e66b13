//! The objects that back up a compacted log, and the order in which they restore it. This module performs no I/O.
//!
//! A *chain* is a full backup followed by incremental ones. Each backup consists of *parts*, and a part is an object
//! with consecutive record batches. Its key says where it belongs, so a listing describes all chains of a partition.
//!
//! A part continues the one that ends at its start offset in its previous leader epoch. An offset and a leader epoch
//! identify a history, so the parts of a deposed leader and of its successor can never be joined wrongly.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use sakia_protocol::ids::{LeaderEpoch, MetadataIndex, Offset};
use sakia_remote::request::ListedObject;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ChainId {
    /// The metadata index at which the full backup began. A broker that has not reached it leaves the chain alone.
    pub index: MetadataIndex,
    pub nonce: u64,
}

/// What the key of a part says about it.
///
/// ```text
/// <metadata index>-<nonce>/<start>_<previous epoch>_<end>_<last epoch>_<log start>
/// ```
/// A missing value is written as -1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PartName {
    pub chain: ChainId,
    pub start: Offset,
    /// The leader epoch of the batch before `start`, or `None` in the first part of a chain.
    pub previous_epoch: Option<LeaderEpoch>,
    /// The offset after the last batch. It equals `start` if only the log start offset has changed.
    pub end: Offset,
    /// The leader epoch of the batch before `end`.
    pub last_epoch: LeaderEpoch,
    /// The log start offset, if this is the last part of a backup. A restored log can end only with such a part.
    pub log_start: Option<Offset>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Part {
    pub name: PartName,
    pub object: ListedObject,
}

/// The state of a log in a backup. A later state compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LogVersion {
    pub last_epoch: LeaderEpoch,
    pub end: Offset,
    pub log_start: Offset,
}

/// The newest backup of a chain that lacks none of its parts.
pub(crate) struct Chain {
    pub id: ChainId,
    pub version: LogVersion,
    /// The parts from the first one on, in offset order. The list is never empty.
    pub parts: Vec<Part>,
}

impl PartName {
    /// Returns the state of the log after this part, if it is the last part of a backup.
    pub(crate) fn version(&self) -> Option<LogVersion> {
        Some(LogVersion { last_epoch: self.last_epoch, end: self.end, log_start: self.log_start? })
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (chain, fields) = text.split_once('/')?;
        let (index, nonce) = chain.split_once('-')?;
        let index = MetadataIndex::from_wire(index.parse().ok()?)?;
        let [start, previous_epoch, end, last_epoch, log_start] = Vec::from_iter(fields.split('_')).try_into().ok()?;
        let name = Self {
            chain: ChainId { index, nonce: u64::from_str_radix(nonce, 16).ok()? },
            start: Offset::from_wire(start.parse().ok()?)?,
            previous_epoch: LeaderEpoch::from_wire(previous_epoch.parse().ok()?),
            end: Offset::from_wire(end.parse().ok()?)?,
            last_epoch: LeaderEpoch::from_wire(last_epoch.parse().ok()?)?,
            log_start: Offset::from_wire(log_start.parse().ok()?),
        };
        (name.start <= name.end && name.log_start <= Some(name.end)).then_some(name)
    }
}

impl fmt::Display for PartName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { chain: ChainId { index, nonce }, start, end, last_epoch, .. } = *self;
        let previous_epoch = LeaderEpoch::to_wire(self.previous_epoch);
        let log_start = Offset::to_wire(self.log_start);
        write!(
            f,
            "{:020}-{nonce:016x}/{:020}_{previous_epoch}_{end}_{last_epoch}_{log_start}",
            index.get(),
            start.get()
        )
    }
}

/// Returns the chains of one partition that have a complete backup, newest first.
pub(crate) fn complete_chains(parts: &[Part]) -> Vec<Chain> {
    let mut parts = Vec::from_iter(parts);
    // This puts every part after its predecessor.
    parts.sort_by_key(|Part { name, .. }| (name.chain, name.end, name.start, name.previous_epoch));
    let by_chain = parts.chunk_by(|one, next| one.name.chain == next.name.chain);
    let mut chains: Vec<Chain> = by_chain.filter_map(newest_backup).collect();
    chains.sort_by_key(|chain| Reverse((chain.version, chain.id)));
    chains
}

fn newest_backup(parts: &[&Part]) -> Option<Chain> {
    // For each position that can be reached from the first part, the part that ends there.
    let mut reached: BTreeMap<(LeaderEpoch, Offset), &Part> = BTreeMap::new();
    let mut newest: Option<&Part> = None;
    for &part in parts {
        let name = &part.name;
        if name.previous_epoch.is_none_or(|epoch| reached.contains_key(&(epoch, name.start))) {
            reached.entry((name.last_epoch, name.end)).or_insert(part);
            if name.version() > newest.and_then(|newest| newest.name.version()) {
                newest = Some(part);
            }
        }
    }
    let last = newest?;
    let previous = |part: &&Part| Some(reached[&(part.name.previous_epoch?, part.name.start)]);
    let mut parts: Vec<Part> = std::iter::successors(Some(last), previous).cloned().collect();
    parts.reverse();
    Some(Chain { id: last.name.chain, version: last.name.version()?, parts })
}

#[cfg(test)]
mod tests {
    use sakia_remote::ObjectKey;

    use super::*;

    /// Returns the parts of each complete chain, for names in which the chain is one digit.
    fn chains(names: &[&str]) -> Vec<String> {
        let part = |text: &&str| Part {
            name: PartName::parse(&format!("1-{text}")).unwrap(),
            object: ListedObject { key: ObjectKey::new(text), length: 1, modified_ms: 0 },
        };
        let keys = |chain: Chain| Vec::from_iter(chain.parts.iter().map(|part| part.object.key.as_str())).join(" ");
        complete_chains(&Vec::from_iter(names.iter().rev().map(part))).into_iter().map(keys).collect()
    }

    #[test]
    fn part_name_has_a_stable_format() {
        let text = "00000000000000000007-00000000000000ab/00000000000000000010_-1_20_3_12";
        let name = PartName::parse(text).unwrap();
        assert_eq!((name.start.get(), name.previous_epoch, name.end.get()), (10, None, 20));
        assert_eq!(name.to_string(), text);
        for invalid in ["7-ab/10_-1_20_3", "7-ab/30_-1_20_3_0", "7-ab/10_-1_20_3_21", "7/10_-1_20_3_0", "notes"] {
            assert_eq!(PartName::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn chain_ends_with_its_last_complete_backup() {
        let full = ["1/0_-1_10_0_-1", "1/10_0_20_0_0"];
        assert!(chains(&full[..1]).is_empty() && chains(&full[1..]).is_empty());
        assert_eq!(chains(&[full[0], full[1], "1/20_0_30_0_-1"]), [full.join(" ")], "an upload was interrupted");
        assert_eq!(chains(&[full[0], full[1], "1/30_0_40_0_0"]), [full.join(" ")], "a part is missing");
    }

    #[test]
    fn parts_of_a_deposed_leader_are_not_joined_with_those_of_its_successor() {
        let successor = ["1/0_-1_10_0_0", "1/10_0_20_2_0", "1/20_2_25_2_0"];
        let deposed = ["1/10_0_20_1_0", "1/20_1_90_1_0"];
        assert_eq!(chains(&[&successor[..], &deposed].concat()), [successor.join(" ")]);
        let without_second = [successor[0], successor[2], deposed[0]];
        assert_eq!(chains(&without_second), [[successor[0], deposed[0]].join(" ")]);
    }

    #[test]
    fn newest_state_comes_first_whichever_chain_has_it() {
        let continued = ["1/0_-1_10_0_0", "1/10_0_30_1_0", "1/30_1_30_1_25"];
        let names = [&continued[..], &["1/30_1_30_1_15", "2/0_-1_20_0_0", "3/0_-1_50_1_-1"]].concat();
        assert_eq!(chains(&names), [continued.join(" "), "2/0_-1_20_0_0".to_owned()]);
    }
}
