//! Tests for the heartbeats of streams groups.

use sakia_metrics::LimitGauge;
use sakia_protocol::messages::streams_group_heartbeat::TaskOffset;

use super::*;
use crate::StateBudget;
use crate::group::modern::records::ModernRecord;
use crate::group::streams::{change_bytes, endpoint_bytes};

fn as_instance(request: Request) -> Request {
    Request { instance_id: Some("i".to_owned()), ..request }
}

fn in_process(process_id: &str, request: Request) -> Request {
    Request { process_id: Some(process_id.to_owned()), ..request }
}

fn offset(partition: i32, offset: i64) -> TaskOffset {
    TaskOffset { subtopology_id: "0".to_owned(), partition, offset }
}

/// Returns the port and the active partitions of each endpoint, if the response lists them.
fn routes(response: &Response) -> Option<Vec<(u16, Vec<i32>)>> {
    let entries = response.partitions_by_user_endpoint.as_ref()?.iter().map(|entry| {
        let partitions = entry.active_partitions.iter().flat_map(|topic| topic.partitions.clone());
        (entry.user_endpoint.port, partitions.collect())
    });
    Some(entries.collect())
}

#[test]
fn malformed_requests_are_rejected_before_they_reach_the_coordinator() {
    let requests = [
        joining(" "),
        Request { rebalance_timeout_ms: -1, ..joining("a") },
        Request { topology: None, ..joining("a") },
        Request { member_epoch: 1, ..joining("a") },
        Request { active_tasks: owning("a", 0, &[1], &[]).active_tasks, ..joining("a") },
        Request { warmup_tasks: None, ..owning("a", 1, &[], &[]) },
        heartbeat("a", -2),
        as_instance(heartbeat("a", -3)),
        in_process(&"p".repeat(256), joining("a")),
        Request { client_tags: Some(vec![pair("k", "v"); 1000]), ..joining("a") },
    ];
    for request in requests {
        assert_eq!(validate_heartbeat(&request).map_err(|it| it.code), Err(ErrorCode::InvalidRequest), "{request:?}");
    }
}

#[test]
fn first_assignment_waits_for_more_members() {
    let mut harness = prepared(Harness::new());
    configure(&harness, |config| config.initial_rebalance_delay = ms(3000));
    assert_eq!(accepted(&mut harness, joining("a")), (1, assigned(&[], &[])));
    harness.advance_to(2999);
    assert_eq!(status_codes(&respond(&mut harness, joining("b"))), [status::ASSIGNMENT_DELAYED]);
    assert_eq!(describe(&mut harness).group_state, "Assigning");
    harness.advance_to(3000);
    assert_eq!(accepted(&mut harness, heartbeat("a", 1)), (3, assigned(&[0, 2], &[1, 3])));
    assert_eq!(accepted(&mut harness, heartbeat("b", 1)), (3, assigned(&[1, 3], &[0, 2])));
}

#[test]
fn steady_heartbeat_returns_the_configs_and_writes_nothing() {
    let mut harness = stable_group();
    let appends = harness.log.len();
    let expected = Response {
        member_id: "a".to_owned(),
        member_epoch: 3,
        heartbeat_interval_ms: 5000,
        task_offset_interval_ms: 60_000,
        acceptable_recovery_lag: 10_000,
        status: Some(Vec::new()),
        ..Default::default()
    };
    assert_eq!(respond(&mut harness, heartbeat("a", 3)), expected);
    assert_eq!(harness.log.len(), appends);
    assert_eq!((change_bytes(&heartbeat("a", 3)), change_bytes(&joining("a"))), (None, Some(usize::MAX)));
}

#[test]
fn standbys_of_a_member_that_left_are_promoted_in_one_step() {
    let mut harness = stable_group();
    assert_eq!(accepted(&mut harness, heartbeat("a", -1)), (-1, None));
    assert_eq!(accepted(&mut harness, heartbeat("b", 3)), (4, assigned(&[0, 1, 2, 3], &[])));
}

#[test]
fn members_that_swap_roles_keep_every_task_as_a_standby_meanwhile() {
    let mut harness = stable_group();
    let mut records = harness.compacted_log();
    for record in &mut records {
        if let GroupRecord::Streams { record: ModernRecord::Target { member_id, .. }, .. } = record {
            *member_id = if member_id == "a" { "b" } else { "a" }.to_owned();
        }
    }
    harness.replace_log(records);
    harness.restart();
    let all = [0, 1, 2, 3];
    assert_eq!(accepted(&mut harness, heartbeat("a", 3)), (3, assigned(&[], &all)));
    assert_eq!(accepted(&mut harness, owning("a", 3, &[], &all)), (4, None));
    assert_eq!(accepted(&mut harness, heartbeat("b", 3)), (3, assigned(&[], &all)));
    assert_eq!(accepted(&mut harness, owning("b", 3, &[], &all)), (4, assigned(&[0, 1], &[2, 3])));
    assert_eq!(accepted(&mut harness, heartbeat("a", 4)), (4, assigned(&[2, 3], &[0, 1])));
}

#[test]
fn member_that_missed_a_promotion_must_revoke_the_standby() {
    let mut harness = stable_group();
    respond(&mut harness, heartbeat("a", -1));
    assert_eq!(accepted(&mut harness, heartbeat("b", 3)), (4, assigned(&[0, 1, 2, 3], &[])));
    assert_eq!(accepted(&mut harness, in_process("b", joining("c"))), (5, assigned(&[], &[])));
    assert_eq!(accepted(&mut harness, owning("b", 4, &[0, 1], &[2, 3])), (4, assigned(&[0, 1], &[])));
    assert_eq!(accepted(&mut harness, heartbeat("c", 5)), (5, None));
    assert_eq!(accepted(&mut harness, owning("b", 4, &[0, 1], &[])), (5, None));
    assert_eq!(accepted(&mut harness, heartbeat("c", 5)), (5, assigned(&[2, 3], &[])));
}

#[test]
fn changed_number_of_standbys_starts_an_epoch() {
    let mut harness = stable_group();
    configure(&harness, |config| config.standby_replicas = 0);
    assert_eq!(accepted(&mut harness, heartbeat("a", 3)), (3, assigned(&[0, 1], &[])));
    assert_eq!(accepted(&mut harness, owning("a", 3, &[0, 1], &[])), (4, None));
}

#[test]
fn wrong_epochs_and_unknown_tasks_are_rejected() {
    let mut harness = stable_group();
    assert_eq!(rejected(&mut harness, heartbeat("a", 4)), ErrorCode::FencedMemberEpoch);
    assert_eq!(rejected(&mut harness, owning("a", 2, &[0, 1, 2], &[])), ErrorCode::FencedMemberEpoch);
    assert_eq!(rejected(&mut harness, heartbeat("c", 3)), ErrorCode::UnknownMemberId);
    assert_eq!(rejected(&mut harness, owning("a", 3, &[4], &[])), ErrorCode::InvalidRequest);
}

#[test]
fn assignment_is_repeated_after_a_lost_response() {
    let mut harness = stable_group();
    assert_eq!(accepted(&mut harness, owning("b", 3, &[], &[0, 1])), (3, assigned(&[2, 3], &[0, 1])));
}

#[test]
fn static_member_inherits_its_tasks_without_a_rebalance() {
    let mut harness = stable_group_of(as_instance(joining("a")), joining("b"));
    let successor = as_instance(in_process("a", joining("c")));
    assert_eq!(rejected(&mut harness, successor.clone()), ErrorCode::UnreleasedInstanceId);
    assert_eq!(accepted(&mut harness, as_instance(heartbeat("a", -2))), (-2, None));
    assert_eq!(accepted(&mut harness, successor), (3, assigned(&[0, 1], &[2, 3])));
    assert_eq!(rejected(&mut harness, as_instance(heartbeat("a", 3))), ErrorCode::FencedInstanceId);
}

#[test]
fn static_member_inherits_no_tasks_that_its_new_process_has() {
    let mut harness = stable_group_of(as_instance(joining("a")), joining("b"));
    respond(&mut harness, as_instance(heartbeat("a", -2)));
    assert_eq!(accepted(&mut harness, as_instance(in_process("b", joining("c")))).1, assigned(&[], &[]));
}

#[test]
fn endpoints_are_sent_whenever_they_differ_from_those_of_the_member() {
    let mut harness = stable_group_of(
        Request { user_endpoint: endpoint(1), ..joining("a") },
        Request { user_endpoint: endpoint(2), ..joining("b") },
    );
    let response = respond(&mut harness, heartbeat("b", 3));
    assert_eq!(routes(&response), Some(vec![(1, vec![0, 1]), (2, vec![2, 3])]));
    let informed = Request { endpoint_information_epoch: response.endpoint_information_epoch, ..heartbeat("b", 3) };
    assert_eq!(endpoint_bytes(&harness.group().membership, &informed), 0);
    assert!(endpoint_bytes(&harness.group().membership, &heartbeat("b", 3)) > 0);
    harness.restart();
    assert_eq!(routes(&respond(&mut harness, informed.clone())), None);

    respond(&mut harness, Request { user_endpoint: endpoint(3), ..heartbeat("a", 3) });
    harness.restart();
    assert_eq!(routes(&respond(&mut harness, informed.clone())), Some(vec![(3, vec![0, 1]), (2, vec![2, 3])]));
    respond(&mut harness, heartbeat("a", -1));
    assert_eq!(routes(&respond(&mut harness, informed)), Some(vec![(2, vec![0, 1, 2, 3])]));
}

#[test]
fn shutdown_request_stands_until_the_group_is_empty() {
    let mut harness = stable_group();
    respond(&mut harness, Request { shutdown_application: true, ..heartbeat("a", -1) });
    assert_eq!(status_codes(&respond(&mut harness, heartbeat("b", 3))), [status::SHUTDOWN_APPLICATION]);
    harness.advance_to(45_000);
    assert!(status_codes(&respond(&mut harness, joining("c"))).is_empty());
}

#[test]
fn missing_client_tags_are_reported_from_version_1() {
    let mut harness = stable_group();
    configure(&harness, |config| config.rack_aware_assignment_tags = names(&["zone"]).into());
    assert!(status_codes(&exchange(&mut harness, 0, heartbeat("a", 3)).0).is_empty());
    assert_eq!(status_codes(&respond(&mut harness, heartbeat("a", 3))), [status::MISSING_CLIENT_TAGS]);
    let tagged = Request { client_tags: Some(vec![pair("zone", "1")]), ..heartbeat("a", 3) };
    assert!(status_codes(&respond(&mut harness, tagged)).is_empty());
}

#[test]
fn assignment_interval_is_reported_as_a_delay() {
    let mut harness = stable_group();
    harness.metadata.config.lock().unwrap().assignment_interval = ms(1000);
    assert_eq!(status_codes(&respond(&mut harness, joining("c"))), [status::ASSIGNMENT_DELAYED]);
    harness.advance_to(1000);
    assert!(status_codes(&respond(&mut harness, heartbeat("c", 3))).is_empty());
}

#[test]
fn descriptions_have_the_latest_task_offsets() {
    let mut harness = stable_group();
    respond(&mut harness, Request { task_offsets: Some(vec![offset(2, 7)]), ..heartbeat("a", 3) });
    respond(&mut harness, Request { task_end_offsets: Some(vec![offset(2, 9)]), ..heartbeat("a", 3) });
    let repeated = Request { task_offsets: Some(vec![offset(2, 8), offset(2, 8)]), ..heartbeat("a", 3) };
    assert_eq!(rejected(&mut harness, repeated), ErrorCode::InvalidRequest);
    let group = describe(&mut harness);
    assert_eq!((group.members[0].task_offsets[0].offset, group.members[0].task_end_offsets[0].offset), (7, 9));
    assert!(group.members[1].task_offsets.is_empty());
}

#[test]
fn topologies_and_task_offsets_need_memory() {
    let memory = StateBudget::new(1 << 20, LimitGauge::default());
    let mut harness = prepared(Harness::with(GroupConfig { memory: memory.clone(), ..GroupConfig::default() }));
    let large = Subtopology { source_topics: (0..10_000).map(|it| it.to_string()).collect(), ..stateful() };
    assert_eq!(rejected(&mut harness, joining_with("a", vec![large])), ErrorCode::CoordinatorNotAvailable);
    assert_eq!(memory.used_bytes(), 0);
    let offsets = |count| Some((0..count).map(|partition| offset(partition, 1)).collect());
    respond(&mut harness, Request { task_offsets: offsets(2000), ..joining("a") });
    assert!(memory.used_bytes() > 100_000);
    respond(&mut harness, Request { task_offsets: offsets(20_000), ..heartbeat("a", 2) });
    assert!(memory.used_bytes() < 100_000, "offsets that do not fit are dropped");
}

#[test]
fn member_cannot_take_its_tasks_to_another_process() {
    let mut harness = stable_group();
    let epoch = describe(&mut harness).members[0].member_epoch;
    assert_eq!(rejected(&mut harness, in_process("b", heartbeat("a", epoch))), ErrorCode::InvalidRequest);
    assert_eq!(accepted(&mut harness, in_process("a", heartbeat("a", epoch))).0, epoch);
}
