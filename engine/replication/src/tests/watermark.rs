//! Tests the high watermark and ISR changes (R11), including against a model in which any message may be delayed, lost
//! or reordered.

use std::collections::BTreeMap;

use usize_cast::FromUsize;

use super::super::leader::{AcksAllStatus, IsrProposal, PartitionChange};
use super::super::progress::FetchOutcome;
use super::*;

#[test]
fn high_watermark_waits_for_every_isr_member() {
    let mut leader = LeaderState::new(leadership(&[OTHER, THIRD], 100), ms(0));
    let validated = checked(fetch(OTHER, (1, 1), 80), &leader, 100);
    assert_eq!(leader.on_follower_fetch(&validated, ms(1)), FetchOutcome::Accepted { high_watermark: None });
    let validated = checked(fetch(THIRD, (1, 1), 60), &leader, 100);
    let verdict = leader.on_follower_fetch(&validated, ms(2));
    assert_eq!(verdict, FetchOutcome::Accepted { high_watermark: Some(at(60)) });
    assert_eq!(leader.acks_all(at(60)), AcksAllStatus::Ready);
    assert_eq!(leader.acks_all(at(61)), AcksAllStatus::Waiting);
}

#[test]
fn follower_may_be_ahead_of_leader_written_offset() {
    let mut leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let validated = checked(fetch(OTHER, (1, 1), 120), &leader, 120);
    let verdict = leader.on_follower_fetch(&validated, ms(1));
    assert_eq!(verdict, FetchOutcome::Accepted { high_watermark: Some(at(100)) });
    assert_eq!(leader.on_written(at(120), ms(2)), Some(at(120)));
}

#[test]
fn stale_fetches_are_ignored() {
    let mut leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let older = checked(fetch(OTHER, (1, 1), 90), &leader, 100);
    let newer = checked(fetch(OTHER, (1, 2), 50), &leader, 100);
    leader.on_follower_fetch(&newer, ms(1));
    assert_eq!(leader.on_follower_fetch(&older, ms(2)), FetchOutcome::Stale);
    assert_eq!(leader.high_watermark(), at(50));
    // After the follower restarts, every fetch from its old process is stale, even one with a higher session number.
    let mut restarted = fetch(OTHER, (1, 0), 50);
    restarted.broker_epoch = Some(BrokerEpoch::new(500));
    let restarted = checked(restarted, &leader, 100);
    assert!(matches!(leader.on_follower_fetch(&restarted, ms(3)), FetchOutcome::Accepted { .. }));
    let late = checked(fetch(OTHER, (9, 9), 100), &leader, 100);
    assert_eq!(leader.on_follower_fetch(&late, ms(4)), FetchOutcome::Stale);
    assert_eq!(leader.high_watermark(), at(50));
}

#[test]
fn object_mode_high_watermark_waits_for_bucket_and_local_write_only() {
    let mut start = leadership(&[OTHER], 8);
    start.min_insync = 2;
    start.isr = vec![ME];
    start.ack_rule = AckRule::Objects { uploaded_offset: at(5) };
    let mut leader = LeaderState::new(start, ms(0));
    assert_eq!(leader.high_watermark(), at(5), "records uploaded by an earlier leader are committed");
    assert_eq!(leader.on_uploaded(at(7), ms(1)), Some(at(7)));
    assert_eq!(leader.acks_all(at(7)), AcksAllStatus::Ready);
    assert_eq!(leader.on_uploaded(at(20), ms(2)), Some(at(8)), "the local write is behind the upload");
    assert_eq!(leader.on_written(at(30), ms(3)), Some(at(20)));
    assert_eq!(leader.acks_all(at(21)), AcksAllStatus::Waiting);
}

#[test]
fn isr_below_minimum_blocks_high_watermark_and_acks_all() {
    let mut start = leadership(&[OTHER], 100);
    start.min_insync = 2;
    start.isr = vec![ME];
    let mut leader = LeaderState::new(start, ms(0));
    assert!(!leader.has_enough_replicas());
    assert_eq!(leader.high_watermark(), Offset::ZERO);
    let validated = checked(fetch(OTHER, (1, 1), 100), &leader, 100);
    leader.on_follower_fetch(&validated, ms(1));
    let proposal = leader.maybe_expand_isr(ms(1)).expect("the follower reached the high watermark");
    assert_eq!(leader.high_watermark(), Offset::ZERO, "a proposed member does not count towards the minimum");
    let change = PartitionChange {
        partition_epoch: proposal.partition_epoch.next(),
        isr: vec![ME, OTHER],
        replicas: vec![ME, OTHER],
    };
    assert_eq!(leader.on_partition_change(change, ms(2)), Some(at(100)));
    assert!(leader.has_enough_replicas());
}

#[test]
fn acks_all_fails_after_isr_shrinks_below_minimum() {
    let mut start = leadership(&[OTHER], 100);
    start.min_insync = 2;
    let mut leader = LeaderState::new(start, ms(0));
    let validated = checked(fetch(OTHER, (1, 1), 100), &leader, 100);
    leader.on_follower_fetch(&validated, ms(1));
    let change = PartitionChange { partition_epoch: PartitionEpoch::new(11), isr: vec![ME], replicas: vec![ME, OTHER] };
    leader.on_partition_change(change, ms(2));
    assert_eq!(leader.acks_all(at(100)), AcksAllStatus::NotEnoughReplicas);
}

#[test]
fn min_insync_is_capped_at_replica_count() {
    let mut start = leadership(&[], 100);
    start.min_insync = 2;
    let leader = LeaderState::new(start, ms(0));
    assert!(leader.has_enough_replicas());
    assert_eq!(leader.high_watermark(), at(100));
}

#[test]
fn isr_expansion_requires_high_watermark_epoch_start_and_current_broker_epoch() {
    let mut start = leadership(&[OTHER], 100);
    start.isr = vec![ME];
    start.high_watermark = at(40);
    start.epoch_start = at(100);
    let mut leader = LeaderState::new(start, ms(0));
    assert_eq!(leader.high_watermark(), at(100));
    leader.on_written(at(150), ms(1));
    for (end, joins) in [(99_i64, false), (149, false), (150, true)] {
        let epochs = EpochCache::of(&[(2, 0), (3, 100)]);
        let log = LeaderLog { start: Offset::ZERO, log_end_offset: at(150), epochs: &epochs };
        let mut request = fetch(OTHER, (1, end.unsigned_abs()), end);
        request.last_fetched_epoch = Some(LeaderEpoch::new(if end > 100 { 3 } else { 2 }));
        let validated = check_fetch(request, &leader, log).expect("fetch is valid");
        leader.on_follower_fetch(&validated, ms(2));
        leader.on_broker_change(OTHER, None);
        assert_eq!(leader.maybe_expand_isr(ms(2)), None, "a fenced broker does not join");
        leader.on_broker_change(OTHER, Some(BrokerEpoch::new(999)));
        assert_eq!(leader.maybe_expand_isr(ms(2)), None, "the fetch came from another broker epoch");
        leader.on_broker_change(OTHER, Some(registration(OTHER)));
        assert_eq!(leader.maybe_expand_isr(ms(2)).is_some(), joins, "end {end}");
    }
}

#[test]
fn removed_follower_rejoins_an_idle_partition_only_after_it_has_fetched_again() {
    let mut leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    leader.on_follower_fetch(&checked(fetch(OTHER, (1, 1), 100), &leader, 100), ms(1));
    let change = PartitionChange { partition_epoch: PartitionEpoch::new(99), isr: vec![ME], replicas: vec![ME, OTHER] };
    leader.on_partition_change(change, ms(2));
    assert_eq!(leader.maybe_expand_isr(ms(3)), None);
    leader.on_follower_fetch(&checked(fetch(OTHER, (1, 2), 100), &leader, 100), ms(4));
    assert!(leader.maybe_expand_isr(ms(4)).is_some());
}

#[test]
fn high_watermark_waits_for_proposed_member_until_new_partition_epoch() {
    let mut start = leadership(&[OTHER], 100);
    start.isr = vec![ME];
    let mut leader = LeaderState::new(start, ms(0));
    let validated = checked(fetch(OTHER, (1, 1), 100), &leader, 100);
    leader.on_follower_fetch(&validated, ms(1));
    let proposal = leader.maybe_expand_isr(ms(1)).expect("the follower is caught up");
    leader.on_broker_change(OTHER, None);
    assert_eq!(leader.on_written(at(200), ms(100_000)), None, "the follower may already be in the ISR");
    let again = leader.retry_isr_proposal();
    assert_eq!(again, None, "a fenced broker cannot be proposed");
    let confirm = leader.maybe_bump_partition_epoch(ms(100_000)).expect("the proposal is overdue");
    assert_eq!(confirm.isr, [(ME, registration(ME))]);
    // The first proposal was lost and the second was applied. The new partition epoch resolves both.
    let change =
        PartitionChange { partition_epoch: confirm.partition_epoch.next(), isr: vec![ME], replicas: vec![ME, OTHER] };
    assert_eq!(leader.on_partition_change(change, ms(100_001)), Some(at(200)));
    assert!(!leader.is_isr_pending());
    assert_eq!(leader.on_proposal_rejected(&proposal, ms(100_002)), None);
}

#[test]
fn rejection_resolves_proposal_only_if_it_was_sent_once() {
    for copies in [1, 2] {
        let mut start = leadership(&[OTHER], 100);
        start.isr = vec![ME];
        let mut leader = LeaderState::new(start, ms(0));
        let validated = checked(fetch(OTHER, (1, 1), 100), &leader, 100);
        leader.on_follower_fetch(&validated, ms(1));
        let proposal = leader.maybe_expand_isr(ms(1)).expect("the follower is caught up");
        if copies == 2 {
            assert_eq!(leader.retry_isr_proposal().as_ref(), Some(&proposal));
        }
        leader.on_proposal_rejected(&proposal, ms(2));
        assert_eq!(leader.is_isr_pending(), copies == 2);
    }
}

/// A model of the followers, the controller and the network around one leader.
struct ClusterModel {
    rng: TestRng,
    now: u64,
    leader: LeaderState,
    appended: i64,
    /// The actual written offset and current broker epoch of each follower.
    followers: BTreeMap<BrokerId, (i64, BrokerEpoch)>,
    sessions: u64,
    fetches: Vec<ReplicaFetch>,
    proposals: Vec<IsrProposal>,
    rejections: Vec<IsrProposal>,
    /// The ISR as committed by the controller.
    isr: Vec<BrokerId>,
    partition_epoch: PartitionEpoch,
    fenced: Vec<BrokerId>,
    events: Vec<Event>,
    high_watermark: Offset,
}

enum Event {
    Partition(PartitionChange),
    Broker(BrokerId, Option<BrokerEpoch>),
}

impl ClusterModel {
    fn new(seed: u64) -> Self {
        let mut start = leadership(&[OTHER, THIRD], 0);
        start.min_insync = 1 + usize::from(seed.is_multiple_of(2));
        Self {
            rng: TestRng::new(seed),
            now: 0,
            leader: LeaderState::new(start, ms(0)),
            appended: 0,
            followers: [OTHER, THIRD].map(|broker| (broker, (0, registration(broker)))).into(),
            sessions: 0,
            fetches: Vec::new(),
            proposals: Vec::new(),
            rejections: Vec::new(),
            isr: vec![ME, OTHER, THIRD],
            partition_epoch: PartitionEpoch::new(10),
            fenced: Vec::new(),
            events: Vec::new(),
            high_watermark: Offset::ZERO,
        }
    }

    fn follower(&mut self) -> BrokerId {
        [OTHER, THIRD][self.rng.below(2)]
    }

    fn step(&mut self) {
        self.now += u64::from_usize(self.rng.below(3)) * 200;
        let now = ms(self.now);
        match self.rng.below(16) {
            0 | 1 => self.appended += 1 + i64::try_from(self.rng.below(3)).expect("should fit in i64"),
            2 | 3 => {
                self.leader.on_written(at(self.appended), now);
            }
            4 | 5 => self.replicate(),
            6 | 7 => self.send_fetch(),
            8 | 9 => self.deliver_fetch(),
            10 => self.propose(),
            11 => self.control(),
            12 => self.deliver_event(),
            13 => self.deliver_rejection(),
            14 => self.restart(),
            _ => self.fence(),
        }
        self.check();
    }

    /// Makes a random follower write some of the leader's records.
    fn replicate(&mut self) {
        let broker = self.follower();
        let lag = usize::try_from(self.appended - self.followers[&broker].0).expect("not ahead");
        let more = i64::try_from(self.rng.below(lag + 1)).expect("should fit in i64");
        self.followers.get_mut(&broker).expect("follower should exist").0 += more;
    }

    fn send_fetch(&mut self) {
        let broker = self.follower();
        let (end, epoch) = self.followers[&broker];
        self.sessions += 1;
        let mut fetch = fetch(broker, (1, self.sessions), end);
        fetch.broker_epoch = Some(epoch);
        self.fetches.push(fetch);
    }

    /// Delivers or drops a random fetch in flight.
    fn deliver_fetch(&mut self) {
        if self.fetches.is_empty() {
            return;
        }
        let fetch = self.fetches.swap_remove(self.rng.below(self.fetches.len()));
        if self.rng.below(8) == 0 {
            return;
        }
        let validated = checked(fetch, &self.leader, self.appended);
        self.leader.on_follower_fetch(&validated, ms(self.now));
    }

    fn propose(&mut self) {
        let now = ms(self.now);
        let proposal = match self.rng.below(5) {
            0 | 1 => self.leader.maybe_shrink_isr(now),
            2 | 3 => self.leader.maybe_expand_isr(now),
            _ => self.leader.maybe_bump_partition_epoch(now).or_else(|| self.leader.retry_isr_proposal()),
        };
        self.proposals.extend(proposal);
    }

    /// Drops a random proposal or delivers it to the controller, which applies or rejects it.
    fn control(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let proposal = self.proposals.swap_remove(self.rng.below(self.proposals.len()));
        if self.rng.below(6) == 0 {
            return;
        }
        let live = |(broker, epoch): &(BrokerId, BrokerEpoch)| {
            *broker == ME || (!self.fenced.contains(broker) && self.followers[broker].1 == *epoch)
        };
        if proposal.partition_epoch != self.partition_epoch || !proposal.isr.iter().all(live) {
            self.rejections.push(proposal);
            return;
        }
        self.isr = proposal.isr.iter().map(|(broker, _)| *broker).collect();
        self.change_partition();
    }

    fn change_partition(&mut self) {
        self.partition_epoch = self.partition_epoch.next();
        self.events.push(Event::Partition(PartitionChange {
            partition_epoch: self.partition_epoch,
            isr: self.isr.clone(),
            replicas: vec![ME, OTHER, THIRD],
        }));
    }

    /// Delivers the next metadata event to the leader. Events may be delayed but are never reordered.
    fn deliver_event(&mut self) {
        if self.events.is_empty() {
            return;
        }
        match self.events.remove(0) {
            Event::Partition(change) => {
                self.leader.on_partition_change(change, ms(self.now));
            }
            Event::Broker(broker, epoch) => self.leader.on_broker_change(broker, epoch),
        }
    }

    fn deliver_rejection(&mut self) {
        if let Some(rejected) = self.rejections.pop() {
            self.leader.on_proposal_rejected(&rejected, ms(self.now));
        }
    }

    /// Restarts a follower. In half of the cases it loses unsynced records and leaves the ISR (R3).
    fn restart(&mut self) {
        if self.rng.below(4) != 0 {
            return;
        }
        let broker = self.follower();
        let unclean = self.rng.below(2) == 0;
        if unclean {
            let kept = self.followers[&broker].0;
            let lost =
                i64::try_from(self.rng.below(usize::try_from(kept + 1).expect("positive"))).expect("should fit in i64");
            self.followers.get_mut(&broker).expect("follower should exist").0 -= lost;
            self.isr.retain(|member| *member != broker);
        }
        let state = self.followers.get_mut(&broker).expect("follower should exist");
        state.1 = BrokerEpoch::new(state.1.get() + 1000);
        let epoch = state.1;
        self.fenced.retain(|fenced| *fenced != broker);
        self.change_partition();
        self.events.push(Event::Broker(broker, Some(epoch)));
    }

    fn fence(&mut self) {
        let broker = self.follower();
        if self.fenced.contains(&broker) {
            self.fenced.retain(|fenced| *fenced != broker);
            let epoch = self.followers[&broker].1;
            self.events.push(Event::Broker(broker, Some(epoch)));
        } else if self.rng.below(3) == 0 {
            self.fenced.push(broker);
            self.isr.retain(|member| *member != broker);
            self.change_partition();
            self.events.push(Event::Broker(broker, None));
        }
    }

    /// Asserts the high watermark invariants.
    fn check(&mut self) {
        let high_watermark = self.leader.high_watermark();
        assert!(high_watermark >= self.high_watermark, "the high watermark decreased");
        self.high_watermark = high_watermark;
        assert!(
            high_watermark <= self.leader.written_offset(),
            "the high watermark exceeds the leader's written offset"
        );
        for member in self.isr.iter().filter(|member| **member != ME) {
            assert!(
                high_watermark.get() <= self.followers[member].0,
                "ISR member {member} is below the high watermark"
            );
        }
    }

    /// Stops injecting faults and checks that the high watermark reaches the log end offset.
    fn converge(&mut self) {
        self.fetches.clear();
        for broker in [OTHER, THIRD] {
            if self.fenced.contains(&broker) {
                self.fenced.retain(|fenced| *fenced != broker);
                self.events.push(Event::Broker(broker, Some(self.followers[&broker].1)));
            }
        }
        for _ in 0..100 {
            self.now += 1000;
            self.leader.on_written(at(self.appended), ms(self.now));
            for state in self.followers.values_mut() {
                state.0 = self.appended;
            }
            for (broker, (end, epoch)) in self.followers.clone() {
                self.sessions += 1;
                let mut fetch = fetch(broker, (1, self.sessions), end);
                fetch.broker_epoch = Some(epoch);
                let validated = checked(fetch, &self.leader, self.appended);
                self.leader.on_follower_fetch(&validated, ms(self.now));
            }
            while !self.rejections.is_empty() {
                self.deliver_rejection();
            }
            while !self.events.is_empty() {
                self.deliver_event();
            }
            let now = ms(self.now);
            let proposal = self.leader.maybe_expand_isr(now).or_else(|| self.leader.maybe_bump_partition_epoch(now));
            let proposal = proposal.or_else(|| self.leader.retry_isr_proposal());
            self.proposals.extend(proposal);
            while !self.proposals.is_empty() {
                self.control();
            }
            self.check();
        }
        assert_eq!(self.leader.high_watermark(), at(self.appended), "the watermark is stuck");
        assert_eq!(self.leader.isr(), [ME, OTHER, THIRD]);
    }
}

#[test]
fn high_watermark_never_passes_committed_isr_under_message_faults() {
    for seed in 0..600 {
        let run = std::panic::catch_unwind(|| {
            let mut world = ClusterModel::new(seed);
            for _ in 0..600 {
                world.step();
            }
            world.converge();
        });
        assert!(run.is_ok(), "seed {seed}");
    }
}
