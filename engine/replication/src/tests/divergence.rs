//! Tests truncation by leader epoch: after any sequence of leaders, the logs converge and no common record is
//! truncated.

use super::super::fetch_plan::ReplicaFetchError;
use super::super::truncation::truncation_offset;
use super::*;

/// A model log that stores the leader epoch of each record. A record is identified by its offset and epoch.
#[derive(Clone, PartialEq, Debug, Default)]
struct Log(Vec<i32>);

impl Log {
    fn epochs(&self) -> EpochCache {
        (0..).zip(&self.0).map(|(offset, epoch)| (LeaderEpoch::new(*epoch), at(offset))).collect()
    }

    fn end(&self) -> i64 {
        i64::try_from(self.0.len()).expect("should fit in i64")
    }

    fn common(&self, other: &Self) -> usize {
        self.0.iter().zip(&other.0).take_while(|(a, b)| a == b).count()
    }
}

/// Simulates one fetch by `follower` from `leader`. Returns `false` if the follower is already caught up.
fn fetch_once(leader: &Log, follower: &mut Log, epoch: i32, epoch_start: i64, records_max: usize) -> bool {
    let mut start = leadership(&[OTHER], leader.end());
    start.leader_epoch = LeaderEpoch::new(epoch);
    start.epoch_start = at(epoch_start);
    let state = LeaderState::new(start, ms(0));
    let cache = leader.epochs();
    let log = LeaderLog { start: Offset::ZERO, log_end_offset: at(leader.end()), epochs: &cache };
    let mut request = fetch(OTHER, (1, 1), follower.end());
    request.leader_epoch = Some(LeaderEpoch::new(epoch));
    request.last_fetched_epoch = follower.0.last().map(|last| LeaderEpoch::new(*last));
    match check_fetch(request, &state, log) {
        Ok(_) => {
            let from = follower.0.len();
            assert_eq!(follower.common(leader), from, "a valid fetch implies a prefix of the leader's log");
            let new: Vec<i32> = leader.0[from..].iter().take(records_max).copied().collect();
            follower.0.extend(&new);
            !new.is_empty()
        }
        Err(ReplicaFetchError::Diverging(diverging)) => {
            let common = follower.common(leader);
            let truncated_len = truncation_offset(&follower.epochs(), at(follower.end()), diverging)
                .expect("a diverging epoch always truncates");
            let truncated_len = usize::try_from(truncated_len.get()).expect("should fit in usize");
            assert!(truncated_len >= common, "truncated to {truncated_len}, but {common} records are common");
            follower.0.truncate(truncated_len);
            true
        }
        Err(error) => panic!("unexpected error: {error:?}"),
    }
}

#[test]
fn logs_converge_after_any_sequence_of_leaders() {
    for seed in 0..2000 {
        let run = std::panic::catch_unwind(|| {
            let mut rng = TestRng::new(seed);
            let mut logs = vec![Log::default(); 3];
            let mut epoch = 0;
            let mut leader = 0;
            let mut epoch_start = 0;
            for _ in 0..60 {
                match rng.below(6) {
                    0 => {
                        // Elect any replica, including the one with the shortest log, as an unclean election can.
                        epoch += 1;
                        leader = rng.below(3);
                        epoch_start = logs[leader].end();
                    }
                    1 | 2 => logs[leader].0.extend(vec![epoch; rng.below(4)]),
                    _ => {
                        let follower = (leader + 1 + rng.below(2)) % 3;
                        let from = logs[leader].clone();
                        fetch_once(&from, &mut logs[follower], epoch, epoch_start, 1 + rng.below(3));
                    }
                }
            }
            let from = logs[leader].clone();
            for (number, log) in logs.iter_mut().enumerate() {
                let mut rounds = 0;
                while number != leader && fetch_once(&from, log, epoch, epoch_start, 100) {
                    rounds += 1;
                    assert!(rounds < 100, "the logs do not converge");
                }
                assert_eq!(*log, from);
            }
        });
        assert!(run.is_ok(), "seed {seed}");
    }
}

#[test]
fn invalid_fetches_are_rejected_with_specific_errors() {
    let leader = LeaderState::new(leadership(&[OTHER], 10), ms(0));
    let cache = one_epoch();
    let log = LeaderLog { start: at(5), log_end_offset: at(10), epochs: &cache };
    let validate = |leader_epoch: Option<i32>, end: i64| {
        let mut request = fetch(OTHER, (1, 1), end);
        request.leader_epoch = leader_epoch.map(LeaderEpoch::new);
        check_fetch(request, &leader, log).err()
    };
    assert_eq!(validate(Some(2), 10), Some(ReplicaFetchError::FencedLeaderEpoch));
    assert_eq!(validate(Some(4), 10), Some(ReplicaFetchError::UnknownLeaderEpoch));
    assert_eq!(validate(None, 10), Some(ReplicaFetchError::FencedLeaderEpoch));
    assert_eq!(validate(Some(3), 4), Some(ReplicaFetchError::OutOfRange));
    assert_eq!(validate(Some(3), 10), None);
    assert!(matches!(validate(Some(3), 11), Some(ReplicaFetchError::Diverging(_))));
}
