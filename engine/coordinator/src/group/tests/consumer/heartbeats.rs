//! Tests for `ConsumerGroupHeartbeat`: validation, reconciliation, timeouts, static members and subscriptions.

use super::*;
use crate::group::consumer::validate_heartbeat;
use crate::group::metadata::TOPIC_CHANGES_MAX;

type Request = ConsumerGroupHeartbeatRequest;

fn matching(pattern: &str, request: Request) -> Request {
    Request { subscribed_topic_names: None, subscribed_topic_regex: Some(pattern.to_owned()), ..request }
}

#[test]
fn invalid_requests_are_rejected_with_their_reason() {
    let cases = [
        (joining(" "), "MemberId can't"),
        (Request { group_id: String::new(), ..joining("a") }, "GroupId"),
        (as_instance("", joining("a")), "InstanceId can't be empty"),
        (Request { rack_id: Some(String::new()), ..joining("a") }, "RackId"),
        (Request { rebalance_timeout_ms: -1, ..joining("a") }, "RebalanceTimeoutMs"),
        (Request { topic_partitions: None, ..joining("a") }, "TopicPartitions"),
        (owning("a", 0, &[1]), "TopicPartitions"),
        (Request { subscribed_topic_names: None, ..joining("a") }, "Either"),
        (heartbeat("a", -2), "InstanceId can't be null"),
        (heartbeat("a", -3), "MemberEpoch"),
        (joining(&"a".repeat(20_000)), "MemberId, InstanceId"),
        (
            Request { subscribed_topic_names: Some(vec!["t".repeat(249); 20_000]), ..joining("a") },
            "SubscribedTopicNames",
        ),
    ];
    for (request, reason) in cases {
        let rejection = validate_heartbeat(&request, 1).unwrap_err();
        assert!(rejection.code == ErrorCode::InvalidRequest && rejection.message.starts_with(reason), "{rejection:?}");
    }
    assert_eq!(validate_heartbeat(&joining(""), 0), Ok(()));
    assert_eq!(Harness::new().consumer_heartbeat(joining("")).member_id.unwrap().len(), 22);
}

#[test]
fn rejected_first_member_leaves_no_group() {
    let mut harness = Harness::new();
    assert_eq!(harness.rejected(heartbeat("a", 1)), ErrorCode::GroupIdNotFound);
    let sticky = Request { server_assignor: Some("sticky".to_owned()), ..joining("a") };
    assert_eq!(harness.rejected(sticky), ErrorCode::UnsupportedAssignor);
    for pattern in ["[", "a)|(b", "(a{1000}){1000}"] {
        assert_eq!(harness.rejected(matching(pattern, joining("a"))), ErrorCode::InvalidRegularExpression, "{pattern}");
    }
    assert!(harness.coordinator.is_empty() && harness.compacted_log().is_empty());
}

#[test]
fn partition_moves_only_after_its_owner_has_revoked_it() {
    let mut harness = Harness::new();
    harness.accepted(joining("a"));
    harness.accepted(joining("b"));
    assert_eq!(harness.accepted(heartbeat("a", 2)), (2, Some(vec![0, 1])));
    for request in [heartbeat("a", 2), owning("a", 2, &[0, 1, 3])] {
        assert_eq!(harness.accepted(request).0, 2);
        assert_eq!(harness.accepted(heartbeat("b", 3)), (3, None));
    }
    let group = harness.describe_consumer_group();
    assert_eq!(group.group_state, "Reconciling");
    assert_eq!(group.members[0].assignment.topic_partitions[0].partitions, [0, 1, 2, 3]);
    assert_eq!(group.members[0].target_assignment.topic_partitions[0].partitions, [0, 1]);
    assert_eq!(harness.accepted(owning("a", 2, &[0, 1])).0, 3);
    assert_eq!(harness.accepted(heartbeat("b", 3)), (3, Some(vec![2, 3])));
    assert_eq!(harness.describe_consumer_group().group_state, "Stable");
    let appends = harness.log.len();
    assert_eq!(harness.accepted(owning("b", 3, &[2, 3])), (3, Some(vec![2, 3])));
    assert_eq!(harness.log.len(), appends, "a stable member writes nothing");
}

#[test]
fn previous_epoch_is_accepted_only_with_a_subset_of_the_assignment() {
    let mut harness = Harness::stable_consumers();
    for request in [heartbeat("a", 4), heartbeat("a", 2), owning("a", 2, &[0, 2]), owning("a", 1, &[0])] {
        assert_eq!(harness.rejected(request), ErrorCode::FencedMemberEpoch);
    }
    assert_eq!(harness.accepted(owning("a", 2, &[0])), (3, Some(vec![0, 1])));
    assert_eq!(harness.accepted(joining("a")), (3, Some(vec![0, 1])), "a fenced member joins again");
    assert_eq!(harness.rejected(heartbeat("c", 3)), ErrorCode::UnknownMemberId);
}

#[test]
fn member_is_removed_when_its_session_or_its_revocation_times_out() {
    let mut harness = Harness::stable_consumers();
    harness.advance_to(44_999);
    assert_eq!(harness.accepted(heartbeat("a", 3)), (3, None));
    harness.advance_to(45_000);
    assert_eq!(harness.accepted(heartbeat("a", 3)), (4, Some(vec![0, 1, 2, 3])));
    harness.accepted(joining("c"));
    assert_eq!(harness.accepted(heartbeat("a", 4)), (4, Some(vec![0, 1])));
    harness.advance_to(74_999);
    assert_eq!(harness.accepted(heartbeat("a", 4)), (4, None));
    harness.advance_to(75_000);
    assert_eq!(harness.rejected(heartbeat("a", 4)), ErrorCode::UnknownMemberId);
    assert_eq!(harness.accepted(heartbeat("c", 5)), (6, Some(vec![0, 1, 2, 3])));
}

#[test]
fn group_config_sets_the_size_and_the_intervals() {
    let mut harness = Harness::new();
    let config = EffectiveGroupConfig {
        max_size: 2,
        assignment_interval: ms(1000),
        ..harness.metadata.group_config(GroupType::Consumer, GROUP)
    };
    *harness.metadata.config.lock().unwrap() = config;
    assert_eq!(harness.consumer_heartbeat(joining("a")).heartbeat_interval_ms, 5000);
    assert_eq!(harness.accepted(joining("b")), (2, Some(vec![])));
    assert_eq!(harness.rejected(joining("c")), ErrorCode::GroupMaxSizeReached);
    harness.advance_to(999);
    assert_eq!(harness.accepted(heartbeat("a", 2)), (2, None));
    assert_eq!(harness.describe_consumer_group().group_state, "Assigning");
    let unsubscribed = Request { subscribed_topic_names: Some(Vec::new()), ..heartbeat("a", 2) };
    assert_eq!(harness.accepted(unsubscribed), (2, Some(vec![])), "unsubscribing does not wait for a target");
    harness.advance_to(1000);
    assert_eq!(harness.accepted(heartbeat("b", 2)), (4, None));
}

#[test]
fn most_requested_assignor_is_used() {
    let mut harness = Harness::stable_consumers();
    assert_eq!(harness.describe_consumer_group().assignor_name, "uniform");
    harness.accepted(Request { server_assignor: Some("range".to_owned()), ..joining("0") });
    let group = harness.describe_consumer_group();
    assert_eq!(group.assignor_name, "range");
    assert_eq!(group.members[0].target_assignment.topic_partitions[0].partitions, [0, 1]);
}

#[test]
fn vote_starts_an_epoch_only_if_it_changes_the_assignor() {
    let mut harness = Harness::new();
    harness.accepted(joining("a"));
    let voting = |name: &str| Request { server_assignor: Some(name.to_owned()), ..heartbeat("a", 2) };
    assert_eq!(harness.accepted(voting("uniform")).0, 2);
    assert_eq!(harness.accepted(voting("range")).0, 3);
}

#[test]
fn assignment_epoch_catches_up_when_the_last_member_leaves() {
    let mut harness = Harness::new();
    harness.accepted(joining("a"));
    harness.accepted(heartbeat("a", -1));
    harness.restart();
    let group = harness.describe_consumer_group();
    assert_eq!((group.group_epoch, group.assignment_epoch), (3, 3));
}

#[test]
fn static_member_is_replaced_without_a_rebalance_after_it_has_left() {
    let mut harness = Harness::new();
    harness.accepted(as_instance("i", joining("a")));
    assert_eq!(harness.accepted(as_instance("i", joining("a"))).0, 2, "the response to the join was lost");
    assert_eq!(harness.rejected(as_instance("i", joining("b"))), ErrorCode::UnreleasedInstanceId);
    assert_eq!(harness.rejected(as_instance("j", heartbeat("a", 2))), ErrorCode::UnknownMemberId);
    assert_eq!(harness.accepted(as_instance("i", heartbeat("a", -2))), (-2, None));
    harness.restart();
    assert_eq!(harness.accepted(as_instance("i", joining("b"))), (2, Some(vec![0, 1, 2, 3])));
    assert_eq!(harness.rejected(as_instance("i", heartbeat("a", 2))), ErrorCode::FencedInstanceId);
    assert_eq!(harness.accepted(as_instance("i", heartbeat("b", -1))), (-1, None));
    assert_eq!(harness.describe_consumer_group().group_state, "Empty");
}

#[test]
fn group_follows_its_topic_when_it_grows_and_is_deleted_and_recreated() {
    let mut harness = Harness::new();
    harness.accepted(joining("a"));
    harness.set_topic("other", 9, 1);
    assert_eq!(harness.accepted(heartbeat("a", 2)), (2, None));
    harness.set_topic("t", 1, 5);
    assert_eq!(harness.accepted(heartbeat("a", 2)), (3, Some(vec![0, 1, 2, 3, 4])));
    harness.set_topic("t", 1, 0);
    assert_eq!(harness.accepted(heartbeat("a", 3)), (3, Some(vec![])));
    assert_eq!(harness.accepted(owning("a", 3, &[])).0, 4);
    harness.set_topic("t", 2, 1);
    harness.restart();
    assert_eq!(harness.accepted(heartbeat("a", 4)), (5, Some(vec![0])));
}

/// Gives the following steps the time to match this many names, together.
fn allow_matches(harness: &Harness, names: usize) {
    // A scan checks the time once before it compiles the pattern.
    *harness.metadata.time_checks_left.lock().unwrap() = names + 1;
}

#[test]
fn regex_that_runs_out_of_time_continues_at_the_next_heartbeats() {
    let mut harness = Harness::new();
    (2..6).for_each(|id| harness.set_topic(&format!("u-{id}"), id, 1));
    allow_matches(&harness, 2);
    assert_eq!(harness.accepted(matching("u-.*", joining("a"))), (2, Some(vec![0])));
    assert_eq!(harness.accepted(heartbeat("a", 2)), (2, None));
    allow_matches(&harness, 2);
    assert_eq!(harness.accepted(heartbeat("a", 2)), (3, Some(vec![0; 3])));
    assert_eq!(harness.coordinator.groups[GROUP].membership.subscribed_topics(), None);
    allow_matches(&harness, 1);
    assert_eq!(harness.accepted(heartbeat("a", 3)), (4, Some(vec![0; 4])));
    assert_eq!(harness.coordinator.groups[GROUP].membership.subscribed_topics().unwrap().len(), 4);
}

#[test]
fn late_match_starts_an_epoch_even_if_another_member_subscribes_to_its_topic() {
    let mut harness = Harness::new();
    harness.accepted(joining("a"));
    allow_matches(&harness, 0);
    let request = ConsumerGroupHeartbeatRequest { subscribed_topic_names: None, ..matching("t", joining("b")) };
    let (epoch, _) = harness.accepted(request);
    allow_matches(&harness, 1);
    assert_eq!(harness.accepted(heartbeat("b", epoch)).0, epoch + 1);
}

#[test]
fn topic_changes_without_time_to_match_them_are_not_lost() {
    let mut harness = Harness::new();
    harness.set_topic("u-2", 2, 1);
    assert_eq!(harness.accepted(matching("u-.*", joining("a"))), (2, Some(vec![0])));
    harness.set_topic("u-1", 3, 1);
    *harness.metadata.time_checks_left.lock().unwrap() = 0;
    assert_eq!(harness.accepted(heartbeat("a", 2)), (2, None));
    allow_matches(&harness, 3);
    assert_eq!(harness.accepted(heartbeat("a", 2)), (3, Some(vec![0, 0])));
}

#[test]
fn changing_topics_do_not_restart_an_unfinished_scan() {
    let mut harness = Harness::new();
    (2..6).for_each(|id| harness.set_topic(&format!("u-{id}"), id, 1));
    allow_matches(&harness, 3);
    assert_eq!(harness.accepted(matching("u-.*", joining("a"))), (2, Some(vec![0; 2])));
    // The new topic precedes the names that are left, and takes the time of one match.
    harness.set_topic("a", 9, 1);
    allow_matches(&harness, 3);
    assert_eq!(harness.accepted(heartbeat("a", 2)), (3, Some(vec![0; 4])));
}

#[test]
fn unfinished_scan_applies_the_acls_only_when_it_finds_a_match() {
    let mut harness = Harness::new();
    (2..6).for_each(|id| harness.set_topic(&format!("u-{id}"), id, 1));
    allow_matches(&harness, 2);
    assert_eq!(harness.accepted(matching("t|u-5", joining("a"))).0, 2);
    let acl_checks = [2, 1].map(|matches| {
        allow_matches(&harness, matches);
        harness.accepted(heartbeat("a", 2));
        *harness.metadata.acl_checks.lock().unwrap()
    });
    assert_eq!(acl_checks, [1, 2]);
}

#[test]
fn loaded_member_does_not_get_the_target_of_its_previous_regex() {
    let mut harness = Harness::new();
    harness.set_topic("u-1", 2, 2);
    harness.accepted(joining("a"));
    assert_eq!(harness.accepted(matching("t", joining("b"))), (3, Some(vec![])));
    // The assignment interval keeps the old target, in which `b` is to get two partitions of `t`.
    harness.metadata.config.lock().unwrap().assignment_interval = Duration::from_secs(5);
    let request = Request { subscribed_topic_regex: Some("u-.*".to_owned()), ..heartbeat("b", 3) };
    assert_eq!(harness.accepted(request).0, 3);
    harness.metadata.config.lock().unwrap().assignment_interval = Duration::ZERO;
    *harness.metadata.time_checks_left.lock().unwrap() = 0;
    harness.restart();
    assert_eq!(harness.accepted(heartbeat("a", 2)).1.unwrap_or(vec![0, 1, 2, 3]), [0, 1, 2, 3]);
}

#[test]
fn loaded_member_keeps_its_partitions_without_time_to_match_its_regex() {
    let mut harness = Harness::new();
    harness.set_topic("u-1", 2, 2);
    assert_eq!(harness.accepted(matching("u-.*", joining("a"))), (2, Some(vec![0, 1])));
    *harness.metadata.time_checks_left.lock().unwrap() = 0;
    harness.restart();
    assert_eq!(harness.accepted(heartbeat("a", 2)), (2, None));
}

#[test]
fn regex_matches_whole_names_and_is_applied_only_to_changed_topics() {
    let mut harness = Harness::new();
    harness.set_topic("u-1", 2, 1);
    harness.set_topic("xu-2", 3, 1);
    harness.set_topic("tt", 4, 1);
    assert_eq!(harness.accepted(matching(r"t|u-\d", joining("a"))), (2, Some(vec![0, 1, 2, 3, 0])));
    harness.set_topic("u-2", 5, 2);
    assert_eq!(harness.accepted(heartbeat("a", 2)), (3, Some(vec![0, 1, 2, 3, 0, 0, 1])));
    assert_eq!(*harness.metadata.scans.lock().unwrap(), 1);
    harness.set_topic("u-3", 6, 1);
    (0..TOPIC_CHANGES_MAX).for_each(|_| harness.set_topic("other", 9, 1));
    assert_eq!(harness.accepted(heartbeat("a", 3)), (4, Some(vec![0, 1, 2, 3, 0, 0, 1, 0])));
    harness.restart();
    assert_eq!(harness.accepted(heartbeat("a", 4)), (4, None));
    assert_eq!(harness.accepted(matching("", heartbeat("a", 4))), (4, Some(vec![])));
}

#[test]
fn topic_that_the_acls_hide_from_a_regex_moves_to_a_member_that_names_it() {
    let mut harness = Harness::new();
    harness.accepted(joining("a"));
    assert_eq!(harness.accepted(matching("t", joining("b"))), (3, Some(vec![])));
    assert_eq!(harness.accepted(heartbeat("a", 2)), (2, Some(vec![0, 1])));
    assert_eq!(harness.accepted(owning("a", 2, &[0, 1])).0, 3);
    harness.metadata.denied.lock().unwrap().insert("t".to_owned());
    assert_eq!(harness.accepted(heartbeat("a", 3)), (4, Some(vec![0, 1, 2, 3])));
}

#[test]
fn regex_does_not_match_topics_that_the_acls_hide() {
    let mut harness = Harness::new();
    harness.metadata.denied.lock().unwrap().extend(["u-1".to_owned(), "u-2".to_owned()]);
    harness.set_topic("u-1", 2, 1);
    let (epoch, assigned) = harness.accepted(matching(r"t|u-\d", joining("a")));
    assert_eq!(assigned, Some(vec![0, 1, 2, 3]));
    harness.set_topic("u-2", 3, 1);
    assert_eq!(harness.accepted(heartbeat("a", epoch)), (epoch, None));
    harness.restart();
    let (epoch, assigned) = harness.accepted(heartbeat("a", epoch));
    assert_eq!(assigned, None);
    harness.metadata.denied.lock().unwrap().insert("t".to_owned());
    assert_eq!(harness.accepted(heartbeat("a", epoch)).1, Some(vec![]));
}

#[test]
fn static_member_is_replaced_even_if_the_group_is_full() {
    let mut harness = Harness::new();
    harness.metadata.config.lock().unwrap().max_size = 1;
    harness.accepted(as_instance("i", joining("a")));
    harness.accepted(as_instance("i", heartbeat("a", -2)));
    assert_eq!(harness.rejected(as_instance("other", joining("b"))), ErrorCode::GroupMaxSizeReached);
    assert_eq!(harness.accepted(as_instance("i", joining("b"))), (2, Some(vec![0, 1, 2, 3])));
}
