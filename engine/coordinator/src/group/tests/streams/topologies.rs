//! Tests for the checks of a topology and of its topics.

use sakia_protocol::messages::create_topics::CreatableTopicConfig;
use sakia_protocol::messages::streams_group_heartbeat::CopartitionGroup;

use super::*;

fn writing(sinks: &[&str], subtopology: Subtopology) -> Subtopology {
    Subtopology { repartition_sink_topics: names(sinks), ..subtopology }
}

/// Adds repartition topics to the inputs, each with its fixed number of partitions or 0.
fn repartitioned(topics: &[(&str, i32)], subtopology: Subtopology) -> Subtopology {
    let repartition_source_topics = topics.iter().map(|(name, partitions)| topic_info(name, *partitions)).collect();
    Subtopology { repartition_source_topics, ..subtopology }
}

/// Puts all inputs into one co-partition group.
fn joined(subtopology: Subtopology) -> Subtopology {
    let group = CopartitionGroup {
        source_topics: (0..).take(subtopology.source_topics.len()).collect(),
        repartition_source_topics: (0..).take(subtopology.repartition_source_topics.len()).collect(),
        ..Default::default()
    };
    Subtopology { copartition_groups: vec![group], ..subtopology }
}

/// Joins a new group while `t` and `log` have four partitions and `u` has six. Returns the status codes, and the topics
/// to create as `name=partitions`.
fn check(subtopologies: Vec<Subtopology>) -> (Vec<i8>, Vec<String>) {
    let mut harness = prepared(Harness::new());
    harness.set_topic("u", 3, 6);
    let (response, missing) = exchange(&mut harness, 1, joining_with("a", subtopologies));
    assert_eq!(response.error_code, 0, "{response:?}");
    (status_codes(&response), missing.iter().map(|it| format!("{}={}", it.name, it.num_partitions)).collect())
}

fn missing(topics: &[&str]) -> (Vec<i8>, Vec<String>) {
    (vec![status::MISSING_INTERNAL_TOPICS], names(topics))
}

#[test]
fn repartition_topic_gets_the_partitions_of_the_largest_input_of_its_writer() {
    let subtopologies = vec![
        repartitioned(&[("r2", 0)], reading("0", &[])),
        writing(&["r2"], repartitioned(&[("r1", 0), ("fixed", 2)], reading("10", &[]))),
        writing(&["r1", "fixed"], reading("9", &["t", "u"])),
    ];
    assert_eq!(check(subtopologies), missing(&["fixed=2", "r1=6", "r2=6"]));
}

#[test]
fn cycle_is_accepted_if_a_source_topic_leads_into_it() {
    assert_eq!(check(vec![writing(&["r"], repartitioned(&[("r", 0)], reading("0", &["t"])))]), missing(&["r=4"]));
}

#[test]
fn long_chain_in_reverse_order_is_resolved() {
    let link = |id: i32| {
        let output = format!("r{id}");
        let input = format!("r{}", id + 1);
        writing(&[output.as_str()], repartitioned(&[(input.as_str(), 0)], reading(&id.to_string(), &[])))
    };
    let (_, topics) = check((0..2000).map(link).chain([writing(&["r2000"], reading("2000", &["u"]))]).collect());
    assert!(topics.len() == 2000 && topics.iter().all(|topic| topic.ends_with("=6")));
}

#[test]
fn joined_repartition_topics_adapt_to_source_topics_or_to_fixed_topics_or_to_the_largest() {
    let from_u = || writing(&["ru"], reading("0", &["u"]));
    let from_t = || writing(&["rt"], reading("1", &["t"]));
    let join = |sources: &[&str], topics: &[(&str, i32)]| joined(repartitioned(topics, reading("2", sources)));
    assert_eq!(check(vec![from_u(), join(&["t"], &[("ru", 0)])]), missing(&["ru=4"]));
    assert_eq!(check(vec![from_u(), from_t(), join(&[], &[("ru", 0), ("rt", 3)])]), missing(&["rt=3", "ru=3"]));
    assert_eq!(check(vec![from_u(), from_t(), join(&[], &[("ru", 0), ("rt", 0)])]), missing(&["rt=6", "ru=6"]));
}

#[test]
fn topics_that_cannot_fit_together_are_reported_and_nothing_is_created() {
    let cases = [
        joined(reading("0", &["t", "u"])),
        joined(repartitioned(&[("r", 5)], reading("0", &["t"]))),
        joined(repartitioned(&[("r1", 5), ("r2", 6)], reading("0", &[]))),
        Subtopology { source_topics: names(&["u"]), ..repartitioned(&[("r", 5)], stateful()) },
    ];
    for subtopology in cases {
        assert_eq!(check(vec![subtopology]), (vec![status::INCORRECTLY_PARTITIONED_TOPICS], Vec::new()));
    }
}

#[test]
fn group_is_not_ready_until_its_source_topics_and_internal_topics_exist() {
    let mut harness = prepared(Harness::new());
    let changelog = TopicInfo { topic_configs: vec![pair("cleanup.policy", "compact")], ..topic_info("c", 0) };
    let subtopology = Subtopology { state_changelog_topics: vec![changelog], ..reading("0", &["s"]) };
    let (response, missing) = exchange(&mut harness, 1, joining_with("a", vec![subtopology]));
    assert_eq!((status_codes(&response), missing), (vec![status::MISSING_SOURCE_TOPICS], Vec::new()));
    assert_eq!(response.status.unwrap()[0].status_detail, "Source topics s are missing.");

    harness.set_topic("s", 3, 2);
    let expected = CreatableTopic {
        name: "c".to_owned(),
        num_partitions: 2,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: vec![CreatableTopicConfig { name: "cleanup.policy".to_owned(), value: Some("compact".to_owned()) }],
    };
    assert_eq!(exchange(&mut harness, 1, heartbeat("a", 2)).1, [expected]);
    assert_eq!(describe(&mut harness).group_state, "NotReady");

    harness.set_topic("c", 4, 2);
    assert_eq!(accepted(&mut harness, heartbeat("a", 3)), (4, assigned(&[0, 1], &[])));
    let subtopologies = describe(&mut harness).topology.unwrap().subtopologies.unwrap();
    assert_eq!(subtopologies[0].state_changelog_topics[0].partitions, 2);
}

#[test]
fn tasks_are_revoked_while_a_changelog_has_fewer_partitions_than_its_source_topic() {
    let mut harness = prepared(Harness::new());
    respond(&mut harness, joining("a"));
    harness.set_topic("t", 1, 5);
    assert_eq!(accepted(&mut harness, heartbeat("a", 2)), (2, assigned(&[], &[])));
    harness.set_topic("log", 2, 5);
    assert_eq!(accepted(&mut harness, owning("a", 2, &[], &[])), (4, assigned(&[0, 1, 2, 3, 4], &[])));
}

#[test]
fn topology_with_an_invalid_structure_creates_no_group() {
    let cases = [
        vec![reading("0", &[])],
        vec![reading("0", &["t"]), reading("0", &["u"])],
        vec![reading("0", &["t"]), reading("1", &["t"])],
        vec![repartitioned(&[("r", 0)], reading("0", &["t"]))],
        vec![repartitioned(&[("r", -1)], reading("0", &["t"]))],
        vec![writing(&["r"], repartitioned(&[("r", 0)], reading("0", &[])))],
        vec![Subtopology { source_topics: names(&["t"]), ..joined(reading("0", &["t", "u"])) }],
    ];
    for subtopologies in cases {
        let mut harness = Harness::new();
        assert_eq!(rejected(&mut harness, joining_with("a", subtopologies)), ErrorCode::StreamsInvalidTopology);
        assert!(harness.coordinator.is_empty());
    }
}

#[test]
fn unsupported_topologies_are_rejected_before_they_reach_the_coordinator() {
    let invalid = ErrorCode::StreamsInvalidTopology;
    let cases = [
        (reading("0", &["__consumer_offsets"]), invalid),
        (writing(&["a b"], stateful()), invalid),
        (Subtopology { state_changelog_topics: vec![topic_info("log", 4)], ..stateful() }, invalid),
        (Subtopology { source_topics: vec!["t".to_owned(); 100_000], ..stateful() }, invalid),
        (Subtopology { source_topic_regex: names(&["t.*"]), ..stateful() }, ErrorCode::InvalidRequest),
    ];
    for (subtopology, code) in cases {
        assert_eq!(validate_heartbeat(&joining_with("a", vec![subtopology])).map_err(|it| it.code), Err(code));
    }
}

#[test]
fn member_must_have_the_topology_of_the_group_or_an_earlier_one() {
    let mut harness = prepared(Harness::new());
    let second = || reading("1", &["log"]);
    respond(&mut harness, joining_with("a", vec![stateful(), second()]));
    respond(&mut harness, joining_with("b", vec![second(), stateful()]));
    assert_eq!(rejected(&mut harness, joining("c")), ErrorCode::InvalidRequest);
    let stale = Request { topology: Some(Topology { epoch: 0, subtopologies: vec![stateful()] }), ..joining("c") };
    assert_eq!(status_codes(&respond(&mut harness, stale)), [status::STALE_TOPOLOGY]);
}
