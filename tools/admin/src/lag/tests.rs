use sakia_protocol::messages::describe_lag::OffsetLag;

use super::*;
use crate::metadata::tests::{partition, topic};

/// Returns the offsets of a group in a topic whose partitions 0 and 1 are led by broker 1, and partition 2 by broker 2.
fn offsets(partitions: &[(i32, i64)]) -> TopicOffsets {
    let topic = Arc::new(topic(vec![partition(&[1], &[1]), partition(&[1], &[1]), partition(&[2], &[2])]));
    TopicOffsets { topic, partitions: partitions.iter().copied().collect(), share_lags: BTreeMap::new() }
}

/// Responds for the logs that have an end, in which the record at offset N is `100 - N` ms old.
fn describe(groups: &[&TopicOffsets], ends: [Option<i64>; 3]) -> OffsetLags {
    let mut lags = OffsetLags::default();
    for query in lag_queries(groups.iter().copied()) {
        let described = query.request.offsets.iter().map(|asked| {
            let Some(end) = ends[usize::try_from(asked.partition_index).unwrap()] else { return OffsetLag::default() };
            let lag_ms = if asked.offset < end { 100 - asked.offset } else { 0 };
            OffsetLag { high_watermark: end, log_start_offset: 0, lag_ms, records_in_rate: 2.0, ..Default::default() }
        });
        lags.add(&query, DescribeLagResponse { error_code: 0, lags: described.collect() });
    }
    lags
}

fn texts(lag: Lag) -> [String; 2] {
    [lag.to_text(), lag.age_text()].map(|text| text.unwrap_or_else(|| "unknown".to_owned()))
}

#[test]
fn lag_is_the_sum_of_the_records_and_the_largest_age() {
    let group = offsets(&[(0, 5), (1, 7), (2, 10)]);
    let queries = lag_queries([&group, &offsets(&[(0, 5), (1, 8), (2, 10)])]);
    assert_eq!(Vec::from_iter(queries.iter().map(|query| query.request.offsets.len())), [3, 1]);
    let lags = describe(&[&group], [Some(10); 3]);
    assert_eq!(texts(lags.of_topic(&group)), ["8", "95 ms"]);
    let shared = TopicOffsets { share_lags: [(0, 1)].into(), ..group };
    assert_eq!(lags.of_topic(&shared).exact(), Some(4));
}

#[test]
fn lag_is_never_zero_while_records_may_be_waiting() {
    let cases = [
        (&[(0, 10), (1, 10)][..], [Some(10), Some(10), Some(827)], ["0 to 827", "unknown"], None),
        (&[(0, 10), (1, 10)], [Some(10), Some(10), Some(0)], ["0", "0 s"], Some(0)),
        (&[(0, 10), (1, 10)], [Some(10), Some(10), None], ["unknown", "unknown"], None),
        (&[(0, 10), (1, 10), (2, 9999)], [Some(10), Some(10), Some(120)], ["0 to 120", "unknown"], None),
        (&[(0, 4)], [Some(10), Some(3), Some(20)], ["6 to 29", "≥ 96 ms"], None),
        (&[(0, 5), (1, 10), (2, 0)], [Some(10), Some(10), None], ["≥ 5", "≥ 95 ms"], None),
        (&[], [Some(1), Some(2), Some(3)], ["0 to 6", "unknown"], None),
        (&[], [None; 3], ["unknown", "unknown"], None),
    ];
    for (committed, ends, expected, exact) in cases {
        let group = offsets(committed);
        let lag = describe(&[&group], ends).of_topic(&group);
        assert_eq!((texts(lag), lag.exact()), (expected.map(str::to_owned), exact), "{committed:?} in {ends:?}");
    }
}

#[test]
fn report_lists_uncommitted_partitions_unless_they_are_empty() {
    let group = offsets(&[(0, 4)]);
    let lags = describe(&[&group], [Some(10), Some(0), Some(827)]);
    let name = group.topic.name.clone();
    let page = format!("sakia_group_lag_consumed_offsets_per_second{{group=\"app\",topic=\"{name}\"}} 9\n");
    let activity = Activity::new("app", [page.as_str()].into_iter(), false);
    let all = CommittedOffsets([(name, group)].into());
    let report = GroupReport::new(&[], &all, &lags, &activity);
    assert_eq!(Vec::from_iter(report.partitions.iter().map(|row| row.index)), [0, 2]);
    assert_eq!((report.topics[0].produce_rate, report.topics[0].consume_rate), (Some(6.0), Some(9.0)));
    assert_eq!(report.topics[0].explanation(), "catches up in 2 s; no member reads it");
}

#[test]
fn trend_follows_from_the_rates() {
    let lag = |offsets| Lag { records: Total::from_iter([Some(offsets)]), ..Lag::default() };
    for (offsets, produced, consumed, expected) in [
        (0, None, None, (Trend::CaughtUp, Some(0.0))),
        (600, Some(100.0), Some(130.0), (Trend::CatchingUp, Some(20.0))),
        (600, Some(100.0), Some(104.0), (Trend::KeepingPace, None)),
        (600, Some(100.0), Some(50.0), (Trend::FallingBehind, None)),
        (600, None, Some(0.0), (Trend::Stopped, None)),
        (600, None, Some(50.0), (Trend::Unknown, None)),
        (600, Some(0.0), None, (Trend::Unknown, None)),
    ] {
        assert_eq!(Trend::of(lag(offsets), produced, consumed), expected);
    }
}

#[test]
fn client_counts_as_not_throttled_only_if_every_broker_says_so() {
    let ratio = |series: &[(&str, &str, f64)], is_partial| {
        let line = |(id, host, value): &(&str, &str, f64)| {
            format!("sakia_client_throttled_ratio{{client_id=\"{id}\",host=\"{host}\"}} {value}\n")
        };
        let page: String = series.iter().map(line).collect();
        Activity::new("app", [page.as_str()].into_iter(), is_partial).of_client("a", "/0:0:0:0:0:0:0:1")
    };
    let others = |value| ("__other__", "__other__", value);
    assert_eq!(ratio(&[("a", "::1", 0.0), ("a", "::1", 0.9)], true), Some(0.9));
    assert_eq!(ratio(&[("a", "::1", 0.0), ("a", "10.0.0.1", 0.9)], false), Some(0.0));
    assert_eq!(ratio(&[others(0.0)], false), Some(0.0));
    assert_eq!([ratio(&[], false), ratio(&[others(0.5)], false), ratio(&[("a", "::1", 0.0)], true)], [None; 3]);
}

#[test]
fn throttling_is_unknown_if_only_one_of_two_principals_with_a_client_id_has_it() {
    let page = "sakia_client_throttled_ratio{principal=\"a\",client_id=\"rdkafka\",host=\"::1\"} 0.9\n\
                sakia_client_throttled_ratio{principal=\"b\",client_id=\"rdkafka\",host=\"::1\"} 0\n";
    assert_eq!(Activity::new("app", [page].into_iter(), false).of_client("rdkafka", "/::1"), None);
}
