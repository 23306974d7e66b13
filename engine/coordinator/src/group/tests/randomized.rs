//! A randomized test that interleaves client requests, restarts and timeouts with delayed and failed appends.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use usize_cast::FromUsize;

use super::*;

struct Client {
    instance: Option<String>,
    member_id: String,
    generation: i32,
    group_members: Vec<String>,
}

struct RandomWorkload {
    harness: Harness,
    random: Random,
    clients: Vec<Client>,
    open: BTreeMap<Ticket, usize>,
    responded: BTreeSet<Ticket>,
    generation: i32,
    waiting: Vec<Append>,
}

impl RandomWorkload {
    fn new(seed: u64) -> Self {
        let client = |number: usize| Client {
            instance: number.is_multiple_of(2).then(|| format!("i{number}")),
            member_id: String::new(),
            generation: -1,
            group_members: Vec::new(),
        };
        let mut harness = Harness::new();
        harness.pause_appends();
        Self {
            harness,
            random: Random::new(seed),
            clients: (0..5).map(client).collect(),
            open: BTreeMap::new(),
            responded: BTreeSet::new(),
            generation: 0,
            waiting: Vec::new(),
        }
    }

    fn step(&mut self) {
        let number = self.random.below(self.clients.len());
        match self.random.below(14) {
            0..=3 => self.join(number),
            4..=6 => self.sync(number),
            7 => self.heartbeat(number),
            8 => self.commit(number),
            9 => {
                // A restarted client has lost its member ID.
                self.clients[number].member_id.clear();
            }
            10 if self.random.below(3) == 0 => {
                let (member_id, instance) = self.identity(number);
                self.harness.leave(&member_id, instance.as_deref());
            }
            11 => {
                let pause = u64::from_usize(self.random.below(4000));
                self.harness.advance_to(self.harness.now + pause);
            }
            _ => self.finish_append(),
        }
        self.check_responses();
    }

    fn identity(&self, number: usize) -> (String, Option<String>) {
        (self.clients[number].member_id.clone(), self.clients[number].instance.clone())
    }

    fn join(&mut self, number: usize) {
        let (member_id, instance) = self.identity(number);
        let mut request = join_request(&member_id, instance.as_deref());
        request.rebalance_timeout_ms = 8_000;
        let ticket = self.harness.join_with(9, request);
        self.open.insert(ticket, number);
    }

    fn sync(&mut self, number: usize) {
        let (member_id, _) = self.identity(number);
        let client = &self.clients[number];
        let entries: Vec<(String, &'static str)> = client.group_members.iter().map(|id| (id.clone(), "part")).collect();
        let entries: Vec<(&str, &'static str)> = entries.iter().map(|(id, part)| (id.as_str(), *part)).collect();
        let ticket = self.harness.sync(&member_id, client.generation, &entries);
        self.open.insert(ticket, number);
    }

    fn heartbeat(&mut self, number: usize) {
        let (member_id, instance) = self.identity(number);
        let generation = self.clients[number].generation;
        self.harness.heartbeat(&member_id, instance.as_deref(), generation);
    }

    fn commit(&mut self, number: usize) {
        let (member_id, _) = self.identity(number);
        let entry = OffsetCommitRequestPartition {
            partition_index: i32::try_from(self.random.below(3)).expect("should fit in i32"),
            committed_offset: i64::try_from(self.random.below(100)).expect("should fit in i64"),
            ..Default::default()
        };
        let topic = OffsetCommitRequestTopic { name: "t".to_owned(), partitions: vec![entry], ..Default::default() };
        let ticket = self.harness.send(GroupRequestBody::Commit {
            version: 8,
            request: OffsetCommitRequest {
                group_id: GROUP.to_owned(),
                generation_id_or_member_epoch: self.clients[number].generation,
                member_id,
                topics: vec![topic],
                ..Default::default()
            },
        });
        self.open.insert(ticket, number);
    }

    /// Finishes the oldest append, because a log completes appends in order.
    fn finish_append(&mut self) {
        self.waiting.append(self.harness.paused.as_mut().expect("appends are paused"));
        if self.waiting.is_empty() {
            return;
        }
        let append = self.waiting.remove(0);
        let result = if self.random.below(10) == 0 { Err(ErrorCode::NotEnoughReplicas) } else { Ok(()) };
        self.harness.finish(append, result);
    }

    fn check_responses(&mut self) {
        for (ticket, response) in std::mem::take(&mut self.harness.responses) {
            assert!(self.responded.insert(ticket), "duplicate response: {response:?}");
            let Some(number) = self.open.remove(&ticket) else { continue };
            if let GroupResponse::Join(response) = response {
                self.joined(number, response);
            }
        }
        let Some(group) = self.harness.coordinator.group(GROUP).and_then(Group::classic) else {
            self.generation = 0;
            return;
        };
        assert!(group.generation() >= self.generation, "the generation decreased");
        self.generation = group.generation();
        for (instance, member_id) in &group.static_members {
            let member = group.members.get(member_id).expect("static member should be in the group");
            assert_eq!(member.instance_id.as_ref(), Some(instance));
        }
        match group.state() {
            State::Empty => assert_eq!(group.size(), 0),
            // The group can have no members while it waits for a pending member.
            State::PreparingRebalance => {}
            State::CompletingRebalance | State::Stable => assert!(group.size() > 0),
        }
        if group.state() == State::Stable {
            assert!(group.members.values().all(|m| m.waiting_join.is_none() && m.waiting_sync.is_none()));
            let leader = group.leader.as_ref().expect("a stable group has a leader");
            assert!(group.members.contains_key(leader));
        }
        if let Some(deadline) = group.next_deadline() {
            let scheduled = self.harness.coordinator.next_deadline().expect("scheduled");
            assert!(scheduled <= deadline, "a deadline is not scheduled");
        }
    }

    fn joined(&mut self, number: usize, response: JoinGroupResponse) {
        let client = &mut self.clients[number];
        match error(&response) {
            ErrorCode::None => {
                client.member_id = response.member_id;
                client.generation = response.generation_id;
                client.group_members = response.members.into_iter().map(|member| member.member_id).collect();
            }
            ErrorCode::MemberIdRequired => client.member_id = response.member_id,
            ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId => client.member_id.clear(),
            _ => {}
        }
    }

    /// Asserts that replaying the log restores the coordinator's committed offsets.
    fn compare_with_replay(&mut self) {
        while !self.waiting.is_empty() || self.harness.paused.as_ref().is_some_and(|paused| !paused.is_empty()) {
            self.finish_append();
        }
        self.check_responses();
        let kept = self.harness.coordinator.group(GROUP).cloned();
        let mut replayed = Harness::new();
        replayed.log = std::mem::take(&mut self.harness.log);
        replayed.restart();
        let again = replayed.coordinator.group(GROUP);
        if let Some(kept) = kept.as_ref().filter(|kept| !kept.offsets.is_empty()) {
            let offsets: Vec<_> = kept.offsets.iter().collect();
            assert_eq!(
                offsets,
                again.expect("group with offsets should be restored").offsets.iter().collect::<Vec<_>>()
            );
        }
        self.harness.log = replayed.log;
    }
}

#[test]
#[ignore = "slow"]
fn random_operations_keep_invariants_and_get_one_response_each() {
    let mut stable = 0;
    for seed in 0..400 {
        let run = std::panic::catch_unwind(|| {
            let mut workload = RandomWorkload::new(seed);
            let mut stable = 0;
            for step in 0..500 {
                workload.step();
                stable += usize::from(
                    workload
                        .harness
                        .coordinator
                        .group(GROUP)
                        .is_some_and(|g| g.membership.state() == GroupState::Classic(State::Stable)),
                );
                if step % 100 == 99 {
                    workload.compare_with_replay();
                }
            }
            let coordinator = std::mem::replace(
                &mut workload.harness.coordinator,
                new_coordinator(GroupConfig::default(), FakeMetadata::new()),
            );
            let effects = coordinator.resign();
            workload.harness.responses.extend(effects.responses);
            workload.check_responses();
            assert!(workload.open.is_empty(), "requests without a response: {:?}", workload.open);
            stable
        });
        stable += run.unwrap_or_else(|_| panic!("seed {seed}"));
    }
    assert!(stable > 5_000, "the group was stable in too few steps: {stable}");
}
