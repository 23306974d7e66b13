//! Tests a leader and a follower together: replication can switch between references and direct fetches at any offset.

use bytes::Bytes;
use usize_cast::FromUsize;

use super::super::fetch_plan::FetchPlan;
use super::super::follower::{FetchedSlice, FollowerInit, FollowerState, OfferResult};
use super::super::progress::DeliveryMode;
use super::plans::Case;
use super::*;

const END: i64 = 300;

/// Creates a leader whose log is uploaded in slices of random length, some of which are missing from the index.
fn leader(rng: &mut TestRng) -> Case {
    let mut case = Case::new(END);
    case.upload().on_enqueued(at(END), ms(0));
    let mut base = 0;
    let mut sequence = 0;
    while base < END {
        let next = END.min(base + 1 + i64::try_from(rng.below(20)).expect("should fit in i64"));
        if rng.below(4) == 0 {
            case.upload().on_published(at(base), at(next));
        } else {
            case.publish(slice(sequence, base, next));
        }
        base = next;
        sequence += 1;
    }
    case
}

/// Records that were sent to the follower and have not arrived yet.
struct SentRange {
    base: i64,
    next: i64,
    by: DeliveryMode,
}

struct Fixture {
    case: Case,
    follower: FollowerState,
    in_flight: Vec<SentRange>,
    now: u64,
    session: (u64, u64),
}

impl Fixture {
    fn new(rng: &mut TestRng) -> Self {
        let end = at(i64::try_from(rng.below(100)).expect("should fit in i64"));
        let following = FollowerInit {
            leader: ME,
            leader_epoch: EPOCH,
            generation: 1,
            log_end_offset: end,
            written_offset: end,
            high_watermark: Offset::ZERO,
        };
        Self {
            case: leader(rng),
            follower: FollowerState::new(following),
            in_flight: Vec::new(),
            now: 1,
            session: (1, 0),
        }
    }

    fn fetch(&mut self, rng: &mut TestRng) {
        self.session.1 += 1;
        let end = self.follower.written_offset();
        let request =
            ReplicaFetch { fallback_until: self.follower.fallback_until(), ..fetch(OTHER, self.session, end.get()) };
        match self.case.handle_fetch(request, self.now) {
            FetchPlan::References(slices) => {
                let sent = slices.iter().map(|slice| SentRange {
                    base: slice.base.get(),
                    next: slice.next.get(),
                    by: DeliveryMode::Reference,
                });
                self.in_flight.extend(sent);
            }
            FetchPlan::Direct { from, below, .. } => {
                assert!(from <= end, "direct response starts at {from}, but the log ends at {end}");
                let next = from.get() + 1 + i64::try_from(rng.below(40)).expect("should fit in i64");
                let next = next.min(below.get());
                self.case.leader.on_response_sent(
                    OTHER,
                    request.sequence,
                    at(next),
                    DeliveryMode::Direct,
                    ms(self.now),
                );
                self.arrive(&SentRange { base: from.get(), next, by: DeliveryMode::Direct });
            }
            FetchPlan::Empty { until } if self.in_flight.is_empty() => {
                self.now = until.map_or(self.now, |until| u64::try_from(until.as_millis()).expect("soon"));
            }
            FetchPlan::Empty { .. } => {}
        }
    }

    fn arrive(&mut self, sent: &SentRange) {
        let slice = FetchedSlice {
            generation: 1,
            slice_epoch: (sent.by == DeliveryMode::Reference).then_some(EPOCH),
            base: at(sent.base),
            next: at(sent.next),
            bytes: Bytes::from_static(b"batches"),
        };
        let mut next = match self.follower.offer(slice) {
            OfferResult::Append(slice) => Some(slice),
            OfferResult::Buffered | OfferResult::Dropped(_) => None,
            OfferResult::BufferFull => panic!("the leader must not overflow the follower's buffer"),
        };
        while let Some(slice) = next {
            assert!(slice.base <= self.follower.log_end_offset(), "a gap before {}", slice.base);
            self.follower.on_appended(slice.next.max(self.follower.log_end_offset()));
            self.follower.on_written(self.follower.log_end_offset());
            next = self.follower.take_ready();
        }
    }
}

#[test]
fn references_and_direct_fetches_interleave_at_any_offset() {
    for seed in 0..500 {
        let mut rng = TestRng::new(seed);
        let mut rig = Fixture::new(&mut rng);
        let mut steps = 0;
        while rig.follower.written_offset() < at(END) {
            steps += 1;
            assert!(steps < 3000, "seed {seed}: the follower is stuck at {}", rig.follower.written_offset());
            rig.now += u64::from_usize(rng.below(5));
            match rng.below(12) {
                0 => rig.session = (rig.session.0 + 1, 0),
                1 if !rig.in_flight.is_empty() => {
                    // Simulate a failed GET.
                    rig.in_flight.swap_remove(rng.below(rig.in_flight.len()));
                    rig.follower.request_fallback();
                }
                2..=6 if !rig.in_flight.is_empty() => {
                    let sent = rig.in_flight.swap_remove(rng.below(rig.in_flight.len()));
                    rig.arrive(&sent);
                }
                _ => rig.fetch(&mut rng),
            }
        }
    }
}
