//! Tests when a follower counts as caught up (R10).

use std::time::Duration;

use super::*;
use crate::SessionClock;
use crate::leader::PartitionChange;

/// Simulates a steady load of one record per millisecond. An object is frozen every 10 ms and takes 5 ms to upload, 4
/// ms to download and 1 ms to write. The follower fetches after each response and each write.
struct SteadyLoad {
    leader: LeaderState,
    follower_end: i64,
    fetches: u64,
    /// State for Kafka's rule, for comparison: a follower that reaches the leader's end offset of the previous fetch
    /// was caught up at that fetch.
    kafka_previous: (i64, Duration),
    kafka_caught_up: Duration,
    longest_lag: Duration,
}

impl SteadyLoad {
    fn fetch(&mut self, now_ms: u64) {
        let now = ms(now_ms);
        self.fetches += 1;
        let stored = self.leader.written_offset().get();
        if self.follower_end >= stored {
            self.kafka_caught_up = now;
        } else if self.follower_end >= self.kafka_previous.0 {
            self.kafka_caught_up = self.kafka_caught_up.max(self.kafka_previous.1);
        }
        self.kafka_previous = (stored, now);
        let fetch = checked(fetch(OTHER, (1, self.fetches), self.follower_end), &self.leader, stored);
        self.leader.on_follower_fetch(&fetch, now);
        let caught_up = self.leader.progress(OTHER).and_then(|follower| follower.last_caught_up()).expect("in the ISR");
        self.longest_lag = self.longest_lag.max(now.saturating_sub(caught_up));
    }
}

#[test]
fn steady_load_keeps_remote_wal_follower_in_isr_unlike_kafka_rule() {
    let mut run = SteadyLoad {
        leader: LeaderState::new(leadership(&[OTHER], 0), ms(0)),
        follower_end: 0,
        fetches: 0,
        kafka_previous: (0, ms(0)),
        kafka_caught_up: ms(0),
        longest_lag: ms(0),
    };
    for now in 1..=180_000_u64 {
        let stored = i64::try_from(now).expect("should fit in i64");
        run.leader.on_written(at(stored), ms(now));
        match now % 10 {
            // The follower finishes writing the object that was frozen 10 ms ago.
            0 if now >= 20 => {
                run.follower_end = stored - 10;
                run.fetch(now);
            }
            // The next object is published, so the delayed fetch completes and the follower fetches again.
            5 if now >= 20 => run.fetch(now),
            _ => {}
        }
        assert_eq!(run.leader.maybe_shrink_isr(ms(now)), None, "dropped after {now} ms");
    }
    assert!(run.longest_lag <= ms(40), "{:?}", run.longest_lag);
    assert!(ms(180_000) - run.kafka_caught_up > LAG_MAX, "Kafka's rule should have removed the follower");
    assert!(run.leader.high_watermark().get() >= 180_000 - 20);
}

#[test]
fn stalled_follower_leaves_isr_after_lag_time() {
    let mut leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let request = checked(fetch(OTHER, (1, 1), 40), &leader, 100);
    leader.on_follower_fetch(&request, ms(10));
    for now in [10_000, 20_000, 30_000] {
        let again = checked(fetch(OTHER, (1, now), 40), &leader, 100);
        leader.on_follower_fetch(&again, ms(now));
        assert_eq!(leader.maybe_shrink_isr(ms(now)), None);
    }
    let proposal = leader.maybe_shrink_isr(ms(30_001)).expect("the follower exceeded the lag time");
    assert_eq!(proposal.isr, [(ME, registration(ME))]);
    assert_eq!(leader.high_watermark(), at(40));
    assert_eq!(leader.maybe_shrink_isr(ms(30_002)), None, "one proposal at a time");
}

#[test]
fn stalled_followers_rejoin_an_isr_that_is_too_small_only_if_that_commits_records() {
    let mut leader = LeaderState::new(LeaderInit { min_insync: 3, ..leadership(&[OTHER, THIRD], 100) }, ms(0));
    let fetch_at = |leader: &mut LeaderState, broker, end, now| {
        leader.on_follower_fetch(&checked(fetch(broker, (1, now), end), leader, 100), ms(now));
    };
    let change = |epoch, isr| PartitionChange {
        partition_epoch: PartitionEpoch::new(epoch),
        replicas: vec![ME, OTHER, THIRD],
        isr,
    };
    fetch_at(&mut leader, OTHER, 40, 10);
    leader.on_partition_change(change(11, vec![ME, THIRD]), ms(20));
    fetch_at(&mut leader, THIRD, 50, 30);
    leader.on_partition_change(change(12, vec![ME]), ms(40));

    fetch_at(&mut leader, OTHER, 40, 31_000);
    assert_eq!(leader.maybe_expand_isr(ms(31_000)), None, "the other follower has not fetched since its removal");
    fetch_at(&mut leader, THIRD, 50, 31_010);
    assert_eq!(leader.maybe_expand_isr(ms(31_010)).map(|proposal| proposal.isr.len()), Some(3));
}

#[test]
fn caught_up_follower_stays_in_isr_while_idle() {
    let mut leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let request = checked(fetch(OTHER, (1, 1), 100), &leader, 100);
    leader.on_follower_fetch(&request, ms(10));
    assert_eq!(leader.maybe_shrink_isr(ms(3_600_000)), None);
}

#[test]
fn idle_follower_was_caught_up_at_the_last_fetch_of_its_session() {
    let mut leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let session = SessionClock::default();
    let request = checked(fetch(OTHER, (1, 1), 100), &leader, 100);
    leader.on_follower_fetch(&request, ms(10));
    leader.set_follower_session(OTHER, &session);
    session.record_fetch(ms(3_600_000));
    leader.on_written(at(101), ms(3_600_400));
    // Later fetches do not count, because the follower no longer has everything.
    session.record_fetch(ms(3_620_000));
    leader.on_written(at(102), ms(3_620_000));
    assert_eq!(leader.maybe_shrink_isr(ms(3_630_000)), None);
    assert!(leader.maybe_shrink_isr(ms(3_630_001)).is_some());
}

#[test]
fn slow_follower_eventually_leaves_isr() {
    // The follower replicates at half the produce rate, so each mark that it reaches is older than the last.
    let mut leader = LeaderState::new(leadership(&[OTHER], 0), ms(0));
    let mut dropped = None;
    for second in 1..=200_u64 {
        let now = ms(second * 1000);
        let produced = i64::try_from(second).expect("should fit in i64") * 1000;
        leader.on_written(at(produced), now);
        let request = checked(fetch(OTHER, (1, second), produced / 2), &leader, produced);
        leader.on_follower_fetch(&request, now);
        if dropped.is_none() && leader.maybe_shrink_isr(now).is_some() {
            dropped = Some(second);
        }
    }
    assert!(dropped.is_some_and(|second| (31..=130).contains(&second)), "{dropped:?}");
}

#[test]
fn next_epoch_of_the_same_leader_gives_a_stalled_follower_no_more_time() {
    let previous = LeaderState::new(leadership(&[OTHER], 5), ms(0));
    let mut leader = LeaderState::new(leadership(&[OTHER, THIRD], 5), LAG_MAX);
    leader.inherit_lag(&previous);
    let proposal = leader.maybe_shrink_isr(LAG_MAX + ms(1)).expect("a follower lags");
    assert_eq!(proposal.isr, [ME, THIRD].map(|broker| (broker, registration(broker))));
}
