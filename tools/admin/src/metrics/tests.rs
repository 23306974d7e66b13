use super::*;

const NOW: i64 = 1_700_000_000_000;
const MINUTE: Duration = Duration::from_mins(1);

/// Returns a broker with a point every five seconds, the last of which is `age` milliseconds old.
fn broker(id: i32, age: i64, series: &[(&str, &[f64])]) -> BrokerMetrics {
    BrokerMetrics { id, page: String::new(), history: History::of_totals(NOW - age, series).into() }
}

fn cluster(brokers: Vec<BrokerMetrics>, length_seconds: i64) -> ClusterMetrics {
    ClusterMetrics { brokers, missing: Vec::new(), ended: Vec::new(), length_ms: length_seconds * 1_000 }
}

#[test]
fn rates_are_summed_over_brokers_with_different_sampling_times() {
    let first = broker(1, 0, &[("in", &[0.0, 50.0, 100.0, 150.0])]);
    let second = broker(2, 2_500, &[("in", &[1_000.0, 1_005.0, 1_015.0])]);
    let metrics = cluster(vec![first, second], 20);
    assert_eq!(metrics.times(), [NOW - 17_500, NOW - 12_500, NOW - 7_500, NOW - 2_500]);
    assert_eq!(metrics.rates("in"), [None, None, Some(11.0), Some(12.0)]);
    assert_eq!(metrics.rate("in", MINUTE), Some(11.5));
    assert_eq!(metrics.increase("in", Duration::from_secs(5)), Some(60.0));
    assert_eq!(metrics.caveat(), None);
}

#[test]
fn new_and_missing_brokers_cause_no_spike_and_are_named() {
    let steady: Vec<f64> = (0..7).map(|point| 1e9 + f64::from(point) * 5.0).collect();
    let mut metrics = cluster(vec![broker(1, 0, &[("in", &steady)]), broker(2, 0, &[("in", &[0.0, 10.0])])], 30);
    metrics.missing.push(BrokerId::new(3));
    assert_eq!(metrics.rates("in"), [1.0, 1.0, 1.0, 1.0, 1.0, 3.0].map(Some));
    let caveat = metrics.caveat().unwrap();
    assert!(caveat.starts_with("The charts do not include broker 3 and broker 2 before "), "{caveat}");
}

#[test]
fn broker_that_is_down_keeps_its_past_traffic() {
    let survivor = broker(1, 0, &[("in", &[0.0, 50.0, 100.0, 200.0, 300.0])]);
    let failed = History::of_totals(NOW - 10_000, &[("in", &[0.0, 50.0, 100.0])]);
    let mut metrics = cluster(vec![survivor], 20).with_ended(vec![(BrokerId::new(2), failed.into())]);
    metrics.missing.push(BrokerId::new(2));
    assert_eq!(metrics.rates("in"), [Some(20.0); 4]);
    assert_eq!(metrics.rate("in", Duration::from_secs(5)), Some(20.0), "its old rate is not a current one");
    assert!(metrics.caveat().unwrap().starts_with("The charts do not include broker 2 after "));

    let within_an_interval = History::of_totals(NOW - 2_000, &[("in", &[0.0, 0.0, 50.0])]);
    let idle = broker(1, 0, &[("in", &[0.0; 5])]);
    let metrics = cluster(vec![idle], 20).with_ended(vec![(BrokerId::new(2), within_an_interval.into())]);
    assert_eq!(metrics.rates("in")[2..], [Some(4.0), Some(6.0)]);
}

#[test]
fn totals_are_distorted_neither_by_restarts_nor_by_topics_that_come_and_go() {
    let mut history = History::default();
    let points = [
        (1, &[("a", 100), ("b", 50)], 0.0),
        (1, &[("a", 110), ("__consumer_offsets", 900)], 10.0),
        (1, &[("a", 111), ("b", 2)], 3.0),
        (1, &[("a", 4), ("b", 2)], 4.0),
        (2, &[("a", 5), ("b", 2)], 7.0),
    ];
    for (time_ms, (start, topics, expected)) in (0..).step_by(5_000).zip(points) {
        let family = "kafka_server_brokertopicmetrics_bytesin_total";
        let series = topics.iter().map(|(topic, bytes)| format!("{family}{{topic=\"{topic}\"}} {bytes}\n"));
        history.record(time_ms, &format!("{}{START_TIME} {start}\n", series.collect::<String>()));
        assert_eq!(history.increase("broker:bytes_in", SAMPLING_INTERVAL).unwrap_or(0.0), expected, "{topics:?}");
    }
}

#[test]
fn history_keeps_a_little_more_than_an_hour() {
    let mut history = History::default();
    (0..2_000).for_each(|point| history.record(point * 5_000, &format!("sakia_wal_objects_total {point}")));
    assert_eq!(history.increase("broker:wal_objects", Duration::from_hours(9)), Some(779.0));
}

#[test]
fn unknown_values_are_not_zero() {
    for metrics in [cluster(Vec::new(), 10), cluster(vec![broker(1, 0, &[("in", &[7.0])])], 10)] {
        assert_eq!((metrics.rate("in", MINUTE), metrics.quantile("in", 0.5, MINUTE)), (None, None));
        assert!(metrics.rates("in").iter().all(Option::is_none));
    }
    let idle = cluster(vec![broker(1, 0, &[("bytes", &[7.0, 7.0]), ("objects", &[1.0, 1.0])])], 5);
    assert_eq!((idle.rates("bytes"), idle.ratios("bytes", "objects")), (vec![Some(0.0)], vec![None]));
}

#[test]
fn selector_sums_the_series_that_have_its_labels() {
    let series: [(&str, &[f64]); 4] = [
        (r#"time{shard="1",state="busy"}"#, &[0.0, 1.0]),
        (r#"time{shard="1",state="idle"}"#, &[0.0, 4.0]),
        (r#"time{shard="10",state="busy"}"#, &[0.0, 2.0]),
        ("time_other", &[0.0, 100.0]),
    ];
    let history = broker(1, 0, &series).history;
    let selectors = ["time", r#"time{shard="1"}"#, r#"time{state="busy"}"#, r#"time{state="none"}"#];
    assert_eq!(selectors.map(|selector| history.increase(selector, MINUTE)), [7.0, 5.0, 3.0, 0.0].map(Some));
}

#[test]
fn quantiles_merge_the_observations_of_an_interval() {
    let [low, high, all] = [r#"t{le="1"}"#, r#"t{le="3"}"#, r#"t{le="inf"}"#];
    let fast = broker(1, 0, &[(low, &[5.0, 5.0, 95.0]), (high, &[5.0, 5.0, 95.0]), (all, &[9.0, 9.0, 99.0])]);
    let slow = broker(2, 0, &[(low, &[0.0, 0.0, 0.0]), (high, &[0.0, 0.0, 8.0]), (all, &[0.0, 0.0, 10.0])]);
    let metrics = cluster(vec![fast, slow], 10);
    let [idle, busy] = &metrics.distributions("t")[..] else { panic!("there are two intervals") };
    assert_eq!((idle.quantile(0.5), busy.count()), (None, 100.0));
    for (level, expected) in [(0.45, 0.5), (0.94, 2.0), (0.99, 3.0)] {
        assert!((busy.quantile(level).unwrap() - expected).abs() < 1e-9, "{level}");
    }
    assert_eq!(metrics.quantile("t", 0.99, MINUTE), Some(3.0));
    assert_eq!(metrics.brokers[0].quantile("t", 0.5, MINUTE), Some(0.5));
}

#[test]
fn only_common_bucket_bounds_are_merged() {
    let mut merged = Distribution::default();
    merged.merge(vec![(1.0, 1.0), (2.0, 2.0), (f64::INFINITY, 2.0)]);
    merged.merge(vec![(2.0, 6.0), (f64::INFINITY, 6.0)]);
    assert_eq!(merged.buckets().collect::<Vec<_>>(), [(0.0, 2.0, 8.0), (2.0, f64::INFINITY, 0.0)]);
}

#[test]
fn bill_is_partial_if_a_broker_is_missing_or_has_not_measured_yet() {
    let is_partial = |page: &str, missing| {
        let brokers = vec![BrokerMetrics { id: 1, page: page.to_owned(), history: Arc::default() }];
        ClusterMetrics::new(brokers, missing, Duration::ZERO).bill().1
    };
    let measured = "sakia_cost_measured_seconds_total 5\n";
    assert!(!is_partial(measured, Vec::new()));
    assert!(is_partial(measured, vec![BrokerId::new(2)]) && is_partial("", Vec::new()));
}
