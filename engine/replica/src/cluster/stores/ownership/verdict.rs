//! Decides what the latest record of a store's ownership log means for this broker. This module performs no I/O.

use sakia_metadata::timeline::{Ancestry, Timelines};
use sakia_protocol::ids::Uuid;
use sakia_remote::owner::record::{Owner, Watcher};

/// What a broker knows about the history of its cluster.
pub(super) struct LocalHistory<'a> {
    pub(super) incarnation: Uuid,
    pub(super) timelines: &'a Timelines,
    pub(super) restore_id: Option<Uuid>,
    /// Whether this process has owned the store so far.
    pub(super) is_owner: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// The record names the latest timeline of this history.
    Owned,
    /// The store belongs to this history, and the record should say so.
    Inherited,
    /// This history continues the owner's, but so would a copy. It may take the store unless the owner is running.
    Contested,
    /// The store was passed to this history, which must first begin a new incarnation.
    NeedsNewIncarnation,
    /// The owner has metadata that this broker lacks. Unless the broker is merely behind, the store is foreign.
    Diverged,
    Foreign,
}

/// `has_exited` tells whether the broker process that wrote a record is known to have ended.
pub(super) fn decide(owner: &Owner, local: &LocalHistory<'_>, has_exited: impl Fn(&Watcher) -> bool) -> Verdict {
    match owner {
        Owner::History(point, watcher) => {
            let is_same_incarnation = point.incarnation == local.incarnation;
            match local.timelines.ancestry_of(point.timeline, point.index) {
                Ancestry::Latest => Verdict::Owned,
                Ancestry::Forgotten | Ancestry::Diverged if !is_same_incarnation => Verdict::Foreign,
                Ancestry::Diverged => Verdict::Diverged,
                Ancestry::Earlier | Ancestry::Forgotten if local.is_owner || has_exited(watcher) => Verdict::Inherited,
                Ancestry::Earlier | Ancestry::Forgotten => Verdict::Contested,
            }
        }
        Owner::Successor(point) => match local.timelines.ancestry_of(point.timeline, point.index) {
            Ancestry::Forgotten | Ancestry::Diverged => Verdict::Foreign,
            _ if point.incarnation == local.incarnation => Verdict::NeedsNewIncarnation,
            Ancestry::Latest | Ancestry::Earlier => Verdict::Inherited,
        },
        Owner::Restore(restore) if local.restore_id == Some(restore.restore_id) => Verdict::Inherited,
        Owner::Restore(_) => Verdict::Foreign,
        Owner::Unknown if local.is_owner => Verdict::Inherited,
        Owner::Unknown => Verdict::Contested,
    }
}

#[cfg(test)]
mod tests {
    use sakia_metadata::timeline::Timeline;
    use sakia_protocol::ids::{BrokerEpoch, BrokerId, ControllerEpoch, MetadataIndex};
    use sakia_remote::owner::record::{HistoryPoint, RestoreOwner};

    use super::*;

    const INCARNATION: u8 = 10;
    const RESTORE: u8 = 20;
    const OTHER: u8 = 99;

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    fn point(incarnation: u8, timeline: u8, index: i64) -> HistoryPoint {
        HistoryPoint { incarnation: id(incarnation), timeline: id(timeline), index: MetadataIndex::new(index) }
    }

    fn history(incarnation: u8, timeline: u8, index: i64) -> Owner {
        let watcher = Watcher { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(1) };
        Owner::History(point(incarnation, timeline, index), watcher)
    }

    fn restore(restore_id: u8) -> Owner {
        Owner::Restore(RestoreOwner { restore_id: id(restore_id), source_incarnation: id(OTHER) })
    }

    #[test]
    fn only_a_history_that_contains_the_record_or_was_named_by_an_operator_gets_the_store() {
        use Verdict::*;
        let mut timelines = Timelines::default();
        for (number, start) in [(1, 100), (2, 200)] {
            let controller_epoch = ControllerEpoch::new(number.into());
            timelines.push(Timeline { id: id(number), controller_epoch, start: MetadataIndex::new(start) });
        }
        // The verdicts for a new process, for the successor of the record's writer, and for a running owner.
        for (owner, expected) in [
            (history(INCARNATION, 2, 300), [Owned; 3]),
            (history(INCARNATION, 1, 199), [Contested, Inherited, Inherited]),
            (history(INCARNATION, OTHER, 99), [Contested, Inherited, Inherited]),
            (history(INCARNATION, 1, 200), [Diverged; 3]),
            (history(INCARNATION, OTHER, 150), [Diverged; 3]),
            (history(OTHER, OTHER, 99), [Foreign; 3]),
            (restore(RESTORE), [Inherited; 3]),
            (restore(OTHER), [Foreign; 3]),
            (Owner::Successor(point(OTHER, 1, 150)), [Inherited; 3]),
            (Owner::Successor(point(INCARNATION, 1, 150)), [NeedsNewIncarnation; 3]),
            (Owner::Successor(point(INCARNATION, 1, 200)), [Foreign; 3]),
            (Owner::Successor(point(INCARNATION, OTHER, 99)), [Foreign; 3]),
            (Owner::Unknown, [Contested, Contested, Inherited]),
        ] {
            let verdicts = [(false, false), (false, true), (true, false)].map(|(is_owner, has_exited)| {
                let restore_id = Some(id(RESTORE));
                let local = LocalHistory { incarnation: id(INCARNATION), timelines: &timelines, restore_id, is_owner };
                decide(&owner, &local, |_| has_exited)
            });
            assert_eq!(verdicts, expected, "{owner:?}");
        }
    }
}
