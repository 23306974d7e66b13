//! Tells apart two histories of one metadata log, such as a cluster and a copy of its volumes.
//!
//! A copy can continue a log only by activating a controller, and each activation has a random ID. The entries from the
//! election before one activation to the next election form a *timeline*, so a timeline ID and an index identify an
//! entry together with all entries before it. Controllers derive the timelines from the log and keep them beside the
//! image.

use sakia_protocol::binary::binary_struct;
use sakia_protocol::ids::{ControllerEpoch, MetadataIndex, Uuid};

/// The number of timelines that are kept.
const TIMELINES_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeline {
    pub id: Uuid,
    pub controller_epoch: ControllerEpoch,
    /// The index of the activation, or of the first blank entry that elections have appended before it.
    pub start: MetadataIndex,
}

/// The latest timelines of a metadata log, without gaps and oldest first.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Timelines {
    timelines: Vec<Timeline>,
}

/// Where an entry of some history lies in relation to this one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ancestry {
    /// The entry is on the last timeline.
    Latest,
    /// The entry is in this history, before the last timeline.
    Earlier,
    /// The entry precedes all timelines that are kept.
    Forgotten,
    /// This history does not contain the entry.
    Diverged,
}

impl Timelines {
    pub fn push(&mut self, timeline: Timeline) {
        if self.timelines.len() >= TIMELINES_MAX {
            self.timelines.remove(0);
        }
        self.timelines.push(timeline);
    }

    pub fn last(&self) -> Option<&Timeline> {
        self.timelines.last()
    }

    /// Returns the ID of a controller epoch's timeline, or `None` if the controller has not reported it.
    pub fn id_of(&self, controller_epoch: ControllerEpoch) -> Option<Uuid> {
        self.timelines.iter().rfind(|timeline| timeline.controller_epoch == controller_epoch).map(|found| found.id)
    }

    /// Locates the entry at `index` on the timeline `id`.
    pub fn ancestry_of(&self, id: Uuid, index: MetadataIndex) -> Ancestry {
        let Some(position) = self.timelines.iter().rposition(|timeline| timeline.id == id) else {
            let is_forgotten = self.timelines.first().is_some_and(|first| index < first.start);
            return if is_forgotten { Ancestry::Forgotten } else { Ancestry::Diverged };
        };
        match self.timelines.get(position + 1) {
            None => Ancestry::Latest,
            Some(next) if index < next.start => Ancestry::Earlier,
            Some(_) => Ancestry::Diverged,
        }
    }
}

binary_struct!(Timeline { id, controller_epoch, start });
binary_struct!(Timelines { timelines });

#[cfg(test)]
mod tests {
    use sakia_protocol::binary::{decode, encode};

    use super::*;

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    fn timeline(number: u8, start: i64) -> Timeline {
        let controller_epoch = ControllerEpoch::new(number.into());
        Timeline { id: id(number), controller_epoch, start: MetadataIndex::new(start) }
    }

    #[test]
    fn history_contains_an_entry_only_up_to_the_end_of_its_timeline() {
        let timelines = Timelines { timelines: vec![timeline(1, 10), timeline(2, 20)] };
        for (number, index, expected) in [
            (1, 19, Ancestry::Earlier),
            (1, 20, Ancestry::Diverged),
            (2, 500, Ancestry::Latest),
            (3, 10, Ancestry::Diverged),
            (3, 9, Ancestry::Forgotten),
        ] {
            assert_eq!(timelines.ancestry_of(id(number), MetadataIndex::new(index)), expected, "{number} at {index}");
        }
    }

    #[test]
    fn only_the_latest_timelines_are_kept() {
        let mut timelines = Timelines::default();
        timelines.push(timeline(1, 1));
        (0..TIMELINES_MAX).for_each(|_| timelines.push(timeline(2, 2)));
        assert!(timelines.id_of(ControllerEpoch::new(1)).is_none() && timelines.timelines.len() == TIMELINES_MAX);
    }

    #[test]
    fn timelines_have_a_stable_encoding() {
        let timelines = Timelines { timelines: vec![timeline(7, 9)] };
        let bytes = [&[0, 0, 0, 1][..], &[7; 16], &[0, 0, 0, 7], &[0, 0, 0, 0, 0, 0, 0, 9]].concat();
        assert_eq!(encode(&timelines), bytes);
        assert_eq!(decode(&bytes), Ok(timelines));
    }
}
