//! Tests for the memory budget, and for the steps that must not run on a shard.

use sakia_metrics::{LimitGauge, Limits};
use sakia_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use sakia_protocol::messages::offset_commit::OffsetCommitRequest;
use sakia_protocol::messages::offset_fetch::OffsetFetchRequestGroup;
use sakia_protocol::transaction::TxnResult;

use super::commits::{codes, commit, commit_request, entry, fetch};
use super::consumer::{heartbeat, joining};
use super::*;
use crate::group::GroupLimitGauges;
use crate::{StateBudget, Step};

const BUDGET_BYTES: usize = 1 << 20;
const FULL: ErrorCode = ErrorCode::CoordinatorNotAvailable;

fn offsets(group_id: &str, partitions: std::ops::Range<i32>, metadata: &str) -> OffsetCommitRequest {
    let entries = partitions.map(|partition| entry(partition, 1, metadata)).collect();
    OffsetCommitRequest { group_id: group_id.to_owned(), ..commit_request("", -1, entries) }
}

impl Harness {
    fn with_budget(max_bytes: usize) -> Self {
        let memory = StateBudget::new(max_bytes, LimitGauge::default());
        Self::with(GroupConfig { initial_rebalance_delay: Duration::ZERO, memory, ..GroupConfig::default() })
    }

    fn used_bytes(&self) -> usize {
        self.coordinator.config.memory.used_bytes()
    }

    /// Returns the result for the commit's last partition.
    fn commit_all(&mut self, request: OffsetCommitRequest) -> ErrorCode {
        let ticket = self.send(GroupRequestBody::Commit { version: 8, request });
        codes(self, ticket).pop().unwrap().1
    }

    fn is_expensive(&self, body: GroupRequestBody) -> bool {
        let (client_id, client_host) = Default::default();
        let request = GroupRequest {
            client_id,
            client_host,
            principal: None,
            member_uuid: Uuid::ZERO,
            response_bytes_max: usize::MAX,
            body,
        };
        self.coordinator.is_expensive(Step::Request(&request))
    }
}

#[test]
#[ignore = "slow"]
fn one_partition_accepts_more_than_100_000_groups_with_the_budget_of_a_small_broker() {
    let mut harness = Harness::with_budget(256 << 20);
    for number in 0..=100_000 {
        assert_eq!(harness.commit_all(offsets(&format!("application-{number}"), 0..1, "")), ErrorCode::None);
        harness.log.clear();
    }
    assert!(harness.used_bytes() < 160 << 20);
}

#[test]
fn full_coordinator_rejects_growth_but_serves_existing_offsets_and_small_groups() {
    let mut harness = Harness::with_budget(BUDGET_BYTES);
    assert_eq!(commit(&mut harness, "", -1, 1), ErrorCode::None);
    assert_eq!(harness.commit_all(offsets("large", 0..10_000, "")), FULL);
    assert!(harness.used_bytes() < BUDGET_BYTES);
    harness.restart();

    assert_eq!(harness.commit_all(offsets("new", 0..1, "")), FULL);
    assert_eq!(harness.rejected(ConsumerGroupHeartbeatRequest { group_id: "new".to_owned(), ..joining("a") }), FULL);
    let ticket = harness.join_with(3, JoinGroupRequest { group_id: "new".to_owned(), ..join_request("", None) });
    assert_eq!(error(&harness.expect_join(ticket)), FULL);
    assert_eq!(harness.commit_all(offsets("large", 0..1, &"x".repeat(4000))), FULL);

    assert_eq!(harness.commit_all(offsets("large", 0..100, "short")), ErrorCode::None);
    let ticket = harness.send_txn_request(1, offsets("large", 0..100, "short"));
    assert!(codes(&mut harness, ticket).iter().all(|(_, code)| *code == ErrorCode::None));
    harness.stable_pair();
}

#[test]
fn commits_in_flight_and_pending_offsets_count_until_they_end() {
    let mut harness = Harness::with_budget(BUDGET_BYTES);
    harness.pause_appends();
    harness.send(GroupRequestBody::Commit { version: 8, request: offsets(GROUP, 0..10_000, "") });
    assert_eq!(harness.commit_all(offsets("new", 0..1, "")), FULL);
    harness.resume_appends(Err(ErrorCode::NotEnoughReplicas));
    assert_eq!(harness.used_bytes(), 0);

    harness.send_txn_request(1, offsets(GROUP, 0..10_000, ""));
    assert_eq!(harness.commit_all(offsets("new", 0..1, "")), FULL);
    harness.send_marker(1, TxnResult::Abort);
    assert_eq!(harness.used_bytes(), 0);
}

#[test]
fn classic_metadata_assignments_and_pending_members_need_memory() {
    let mut harness = Harness::with_budget(BUDGET_BYTES);
    let large = Bytes::from(vec![0; BUDGET_BYTES]);
    let protocols = vec![JoinGroupRequestProtocol { name: "range".to_owned(), metadata: large.clone() }];
    let ticket = harness.join_with(3, JoinGroupRequest { protocols, ..join_request("", None) });
    assert_eq!(error(&harness.expect_join(ticket)), FULL);
    assert_eq!(harness.used_bytes(), 0);

    let ticket = harness.join_new();
    let member_id = harness.expect_join(ticket).member_id;
    let assignments = vec![SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: large }];
    let group_id = GROUP.to_owned();
    let request = SyncGroupRequest { group_id, generation_id: 1, member_id, assignments, ..Default::default() };
    let ticket = harness.send(GroupRequestBody::Sync(request));
    assert_eq!(harness.expect_sync(ticket).error_code, FULL.code());

    let before = harness.used_bytes();
    harness.join("");
    assert!(harness.used_bytes() > before);
}

#[test]
fn subscriptions_and_targets_need_memory() {
    let mut harness = Harness::with_budget(BUDGET_BYTES);
    let subscribed_topic_names = Some((0..20_000).map(|number| number.to_string()).collect());
    assert_eq!(harness.rejected(ConsumerGroupHeartbeatRequest { subscribed_topic_names, ..joining("a") }), FULL);
    assert_eq!(harness.used_bytes(), 0);
    let (epoch, _) = harness.accepted(joining("a"));
    harness.set_topic("t", 1, 10_000);
    assert_eq!(harness.accepted(heartbeat("a", epoch)), (epoch, None));
    assert!(harness.used_bytes() < BUDGET_BYTES / 10);
}

fn joining_with_pattern(group_id: &str, member_id: &str, pattern: &str) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: group_id.to_owned(),
        subscribed_topic_names: None,
        subscribed_topic_regex: Some(pattern.to_owned()),
        ..joining(member_id)
    }
}

#[test]
fn matches_of_many_patterns_stay_within_the_budget() {
    for groups in [1, 20] {
        let mut harness = Harness::with_budget(BUDGET_BYTES);
        let (epoch, _) = harness.accepted(joining_with_pattern(GROUP, "a", "t|u"));
        let join_all = |harness: &mut Harness| {
            for number in 0..20 {
                let group_id = format!("large-{}", number % groups);
                harness.accepted(joining_with_pattern(&group_id, &number.to_string(), &format!("x.*|{number}")));
            }
        };
        join_all(&mut harness);
        // Each of the 20 patterns has 62 kB of matches.
        (10..210).for_each(|id| harness.set_topic(&format!("{id:x>249}"), id, 1));
        join_all(&mut harness);
        assert!((BUDGET_BYTES / 4..=BUDGET_BYTES).contains(&harness.used_bytes()));
        if groups == 1 {
            harness.set_topic("u", 2, 1);
            assert_eq!(harness.accepted(heartbeat("a", epoch)), (epoch + 1, Some(vec![0, 1, 2, 3, 0])));
        }

        // The previous coordinator releases its memory before the next one loads.
        harness.coordinator = GroupCoordinator::new(harness.coordinator.config.clone());
        harness.restart();
        let used = harness.used_bytes();
        assert!((BUDGET_BYTES / 4..=BUDGET_BYTES / 100 * 101).contains(&used), "{groups} groups take {used} bytes");
    }
}

#[test]
fn pattern_keeps_its_partitions_while_the_memory_is_full_and_catches_up_afterwards() {
    let limits = Limits::default();
    let memory = StateBudget::new(BUDGET_BYTES, limits.gauge("memory"));
    let mut others = memory.empty_charge();
    let mut harness = Harness::with(GroupConfig { memory, ..GroupConfig::default() });
    let (epoch, _) = harness.accepted(joining_with_pattern(GROUP, "a", "t|u"));
    others.resize(BUDGET_BYTES);
    harness.set_topic("u", 2, 1);
    assert_eq!(harness.accepted(heartbeat("a", epoch)), (epoch, None));
    assert_eq!(limits.take_peaks(), [("memory", 100)]);
    harness.restart();
    assert_eq!(harness.accepted(heartbeat("a", epoch)), (epoch, None));
    assert_eq!(harness.coordinator.groups[GROUP].membership.subscribed_topics(), None);

    drop(others);
    assert!(harness.is_expensive(GroupRequestBody::ConsumerHeartbeat(heartbeat("a", epoch))));
    assert_eq!(harness.accepted(heartbeat("a", epoch)), (epoch + 1, Some(vec![0, 1, 2, 3, 0])));
}

#[test]
fn remaining_member_takes_over_the_partitions_while_the_memory_is_full() {
    let mut harness = Harness::with_budget(BUDGET_BYTES);
    harness.accepted(joining("a"));
    let (epoch, _) = harness.accepted(joining("b"));
    let mut others = harness.coordinator.config.memory.empty_charge();
    others.resize(BUDGET_BYTES);
    harness.accepted(heartbeat("a", -1));
    assert_eq!(harness.accepted(heartbeat("b", epoch)), (epoch + 1, Some(vec![0, 1, 2, 3])));
}

#[test]
fn large_group_gets_its_partitions_after_offsets_have_filled_the_memory() {
    let filled = || {
        let mut harness = Harness::with_budget(BUDGET_BYTES);
        assert_eq!(harness.commit_all(offsets(GROUP, 0..10_000, "")), FULL);
        harness
    };
    assert_eq!(filled().accepted(joining("a")).1, Some(vec![0, 1, 2, 3]));
    filled().stable_pair();
}

#[test]
fn classic_assignment_of_the_previous_size_fits_while_the_memory_is_full() {
    let mut harness = Harness::with_budget(BUDGET_BYTES);
    let (leader, follower) = harness.stable_pair();
    let mut others = harness.coordinator.config.memory.empty_charge();
    others.resize(BUDGET_BYTES);
    assert_eq!(harness.leave(&follower, None), ErrorCode::None);
    for (assignment, expected) in [("one, two and more", FULL), ("onetwo", ErrorCode::None)] {
        let ticket = harness.join(&leader);
        let generation = harness.expect_join(ticket).generation_id;
        let ticket = harness.sync(&leader, generation, &[(&leader, assignment)]);
        assert_eq!(harness.expect_sync(ticket).error_code, expected.code());
    }
}

#[test]
fn size_of_groups_and_metadata_is_reported() {
    let limits = Limits::default();
    let gauges = GroupLimitGauges {
        classic_group_size: limits.gauge("classic"),
        consumer_group_size: limits.gauge("consumer"),
        offset_metadata_bytes: limits.gauge("metadata"),
        ..GroupLimitGauges::default()
    };
    let mut harness = Harness::with(GroupConfig { group_size_max: 2, gauges, ..GroupConfig::default() });
    harness.commit_all(offsets(GROUP, 0..1, &"x".repeat(4096)));
    harness.join_new();
    harness.join_new();
    assert_eq!(limits.take_peaks(), [("classic", 50), ("consumer", 0), ("metadata", 99)]);
    harness.join_new();
    assert_eq!(limits.take_peaks()[0], ("classic", 100));
}

#[test]
fn heartbeat_is_expensive_if_it_may_match_a_pattern_or_assign_many_partitions() {
    let mut harness = Harness::stable_consumers();
    let steady = || GroupRequestBody::ConsumerHeartbeat(heartbeat("a", 3));
    assert!(!harness.is_expensive(steady()));
    let subscribed_topic_regex = Some("(?:.*){300}y".to_owned());
    let request = ConsumerGroupHeartbeatRequest { subscribed_topic_regex, ..heartbeat("a", 3) };
    assert!(harness.is_expensive(GroupRequestBody::ConsumerHeartbeat(request)));
    harness.set_topic("other", 9, 1);
    let join = || GroupRequestBody::ConsumerHeartbeat(joining("c"));
    assert!(!harness.is_expensive(steady()) && !harness.is_expensive(join()));
    assert!(!harness.coordinator.is_expensive(Step::Timer(ms(45_000))));
    harness.set_topic("t", 1, 10_000);
    assert!(harness.is_expensive(steady()) && harness.is_expensive(join()));
    assert!(!harness.coordinator.is_expensive(Step::Timer(ms(44_999))));
    assert!(harness.coordinator.is_expensive(Step::Timer(ms(45_000))));
}

#[test]
fn small_request_for_much_state_is_expensive() {
    let mut harness = Harness::new();
    let group_id = GROUP.to_owned();
    let request = OffsetFetchRequestGroup { group_id: group_id.clone(), topics: None, ..Default::default() };
    let requests = [
        GroupRequestBody::FetchOffsets { request, require_stable: false },
        GroupRequestBody::Delete { group_id },
        GroupRequestBody::List { states: Vec::new() },
    ];
    let commit = |count| GroupRequestBody::Commit { version: 8, request: offsets(GROUP, 0..count, "") };
    harness.send(commit(100));
    assert!(!requests.iter().any(|body| harness.is_expensive(body.clone())));
    assert!(harness.is_expensive(commit(10_000)));
    harness.send(commit(10_000));
    assert!(requests.iter().all(|body| harness.is_expensive(body.clone())));
    assert!(!harness.is_expensive(commit(100)));
}

#[test]
fn large_response_is_not_built_before_its_memory_is_reserved() {
    let mut harness = Harness::new();
    harness.response_bytes_max = 4096;
    assert_eq!(harness.commit_all(offsets(GROUP, 0..100, &"x".repeat(4000))), ErrorCode::None);
    assert_eq!(fetch(&mut harness, Some(vec![0])).len(), 1);
    let request = OffsetFetchRequestGroup { group_id: GROUP.to_owned(), topics: None, ..Default::default() };
    let ticket = harness.send(GroupRequestBody::FetchOffsets { request, require_stable: false });
    assert!(matches!(harness.take_response(ticket), Some(GroupResponse::NeedsMemory { bytes: 400_000.., .. })));
}
