//! Tests a leader and a follower together: replication can switch between references and direct fetches at any offset.

use bytes::Bytes;

use super::super::fetch_plan::Plan;
use super::super::follower::{FetchedSlice, FollowerState, Following, Offer};
use super::super::progress::HandedBy;
use super::plans::Case;
use super::*;

const END: i64 = 300;

/// Creates a leader whose log is uploaded in slices of random length, some of which are missing from the index.
fn leader(dice: &mut Dice) -> Case {
    let mut case = Case::new(END);
    case.upload().lend(at(END), ms(0));
    let (mut base, mut sequence) = (0, 0);
    while base < END {
        let next = END.min(base + 1 + i64::try_from(dice.roll(20)).expect("few"));
        if dice.roll(4) == 0 {
            case.upload().published(at(base), at(next));
        } else {
            case.publish(slice(sequence, base, next));
        }
        (base, sequence) = (next, sequence + 1);
    }
    case
}

/// Records that were sent to the follower and have not arrived yet.
struct Given {
    base: i64,
    next: i64,
    by: HandedBy,
}

struct Rig {
    case: Case,
    follower: FollowerState,
    under_way: Vec<Given>,
    now: u64,
    session: (u64, u64),
}

impl Rig {
    fn new(dice: &mut Dice) -> Self {
        let end = at(i64::try_from(dice.roll(100)).expect("few"));
        let following = Following {
            leader: ME,
            leader_epoch: EPOCH,
            generation: 1,
            appended: end,
            stored: end,
            high_watermark: Offset::ZERO,
        };
        Self {
            case: leader(dice),
            follower: FollowerState::new(following),
            under_way: Vec::new(),
            now: 1,
            session: (1, 0),
        }
    }

    fn fetch(&mut self, dice: &mut Dice) {
        self.session.1 += 1;
        let end = self.follower.stored();
        let asked = ReplicaFetch { bytes_until: self.follower.bytes_until(), ..fetch(OTHER, self.session, end.get()) };
        match self.case.ask(asked, self.now) {
            Plan::References(slices) => {
                let given = slices.iter().map(|slice| Given {
                    base: slice.base.get(),
                    next: slice.next.get(),
                    by: HandedBy::Reference,
                });
                self.under_way.extend(given);
            }
            Plan::Bytes { from, below, .. } => {
                assert!(from <= end, "direct response starts at {from}, but the log ends at {end}");
                let next = from.get() + 1 + i64::try_from(dice.roll(40)).expect("few");
                let next = next.min(below.get());
                self.case.leader.on_handed(OTHER, asked.place, (at(next), HandedBy::Bytes), ms(self.now));
                self.arrive(&Given { base: from.get(), next, by: HandedBy::Bytes });
            }
            Plan::Empty { until } if self.under_way.is_empty() => {
                self.now = until.map_or(self.now, |until| u64::try_from(until.as_millis()).expect("soon"));
            }
            Plan::Empty { .. } => {}
        }
    }

    fn arrive(&mut self, given: &Given) {
        let slice = FetchedSlice {
            generation: 1,
            slice_epoch: (given.by == HandedBy::Reference).then_some(EPOCH),
            base: at(given.base),
            next: at(given.next),
            bytes: Bytes::from_static(b"batches"),
        };
        let mut next = match self.follower.offer(slice) {
            Offer::Append(slice) => Some(slice),
            Offer::Waits | Offer::Dropped(_) => None,
            Offer::NoRoom => panic!("the leader must not overflow the follower's buffer"),
        };
        while let Some(slice) = next {
            assert!(slice.base <= self.follower.appended(), "a gap before {}", slice.base);
            self.follower.on_appended(slice.next.max(self.follower.appended()));
            self.follower.on_stored(self.follower.appended());
            next = self.follower.take_ready();
        }
    }
}

#[test]
fn references_and_direct_fetches_interleave_at_any_offset() {
    for seed in 0..500 {
        let mut dice = Dice::new(seed);
        let mut rig = Rig::new(&mut dice);
        let mut steps = 0;
        while rig.follower.stored() < at(END) {
            steps += 1;
            assert!(steps < 3000, "seed {seed}: the follower is stuck at {}", rig.follower.stored());
            rig.now += u64::try_from(dice.roll(5)).expect("few");
            match dice.roll(12) {
                0 => rig.session = (rig.session.0 + 1, 0),
                1 if !rig.under_way.is_empty() => {
                    // Simulate a failed GET.
                    rig.under_way.swap_remove(dice.roll(rig.under_way.len()));
                    rig.follower.ask_bytes();
                }
                2..=6 if !rig.under_way.is_empty() => {
                    let given = rig.under_way.swap_remove(dice.roll(rig.under_way.len()));
                    rig.arrive(&given);
                }
                _ => rig.fetch(&mut dice),
            }
        }
    }
}
