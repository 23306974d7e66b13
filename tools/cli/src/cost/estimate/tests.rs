//! Tests of the prediction and the report. `test_cost_estimate.py` samples a real Apache Kafka.

use clap::{Command, FromArgMatches};
use sakia_remote::cost::{GIB, MONTH_SECONDS};

use super::report::{EstimateReport, Verdict};
use super::sample::{BatchSample, ClusterSample, PartitionSample, ProducerSample, TopicSample};
use super::*;

const MB: f64 = 1e6;

/// Returns three brokers that each lead one partition with `rate` bytes per second, in batches of 16 KB.
fn sample(racks: [Option<&str>; 3], rate: f64) -> ClusterSample {
    let partition = |leader: i32| PartitionSample {
        index: leader - 1,
        leader,
        replicas: vec![1, 2, 3],
        offsets_per_second: rate / 1000.0,
        batches: BatchSample { batches: 10, bytes: 160_000.0, offsets: 160.0, ..BatchSample::default() },
    };
    let topic = TopicSample { partitions: (1..=3).map(partition).collect(), consumer_groups: 1 };
    ClusterSample {
        seconds: 30.0,
        racks: (1..).zip(racks.map(|rack| rack.map(str::to_owned))).collect(),
        topics: [("orders".to_owned(), topic)].into(),
        warnings: Vec::new(),
    }
}

fn three_zones(rate: f64) -> ClusterSample {
    sample([Some("a"), Some("b"), Some("c")], rate)
}

fn partitions(sample: &mut ClusterSample) -> &mut Vec<PartitionSample> {
    &mut sample.topics.get_mut("orders").unwrap().partitions
}

fn estimate(sample: &ClusterSample, options: &[&str]) -> EstimateReport {
    let command = EstimateArgs::augment_args(Command::new("estimate"));
    let args = EstimateArgs::from_arg_matches(&command.get_matches_from([&["estimate"], options].concat())).unwrap();
    let wal = wal_config(&args.settings.values().unwrap()).unwrap();
    let prediction = Prediction::new(sample, &args.assumed, &wal.upload_settings(), &wal.prices);
    EstimateReport::new(sample, &args.assumed, prediction, &wal.prices)
}

#[track_caller]
fn assert_crossing(sample: &ClusterSample, options: &[&str], bytes_per_byte: f64) {
    let total = estimate(sample, options).total;
    let expected = total.bytes_per_second * bytes_per_byte;
    assert!((total.cross_zone_bytes_per_second - expected).abs() < 1.0, "{total:?}");
    assert!((total.kafka - expected * MONTH_SECONDS / GIB * 0.02).abs() < 0.01, "{total:?}");
}

#[test]
fn kafka_pays_for_followers_producers_and_consumers_in_other_zones() {
    let mut cluster = three_zones(30.0 * MB);
    assert_crossing(&cluster, &[], 2.0 + 2.0 / 3.0 + 2.0 / 3.0);
    assert_crossing(&cluster, &["--consumer-groups=3"], 2.0 + 2.0 / 3.0 + 2.0);
    assert_crossing(&cluster, &["--rack-aware-consumers", "--rack-aware-producers"], 2.0);
    partitions(&mut cluster)[0].batches.has_keys = true;
    assert_crossing(&cluster, &["--rack-aware-consumers", "--rack-aware-producers"], 2.0 + 2.0 / 3.0);
    assert_crossing(&sample([Some("a"), Some("a"), Some("b")], MB), &[], 4.0 / 3.0 + 0.5 + 0.5);
}

#[test]
fn busy_cluster_pays_and_saves_more_with_relays() {
    let report = estimate(&three_zones(30.0 * MB), &[]);
    assert_eq!(report.verdict, Verdict::Pays);
    assert!(report.total.sakia_tuned < report.total.sakia && report.total.sakia < 0.6 * report.total.kafka);
    assert!(report.settings[0].starts_with("Set remote.wal.relay.enable=true on orders"));
}

#[test]
fn scattered_followers_of_ninety_brokers_are_priced_with_the_placement_of_sakia() {
    // Each broker leads 30 partitions, whose followers are on up to `spread` brokers in each other zone.
    let cost_per_broker = |brokers: i32, spread: i32| {
        let mut cluster = three_zones(MB);
        let template = partitions(&mut cluster).remove(0);
        let partition = |index: i32| {
            let leader = index % brokers;
            let shift = index / brokers % spread * 3;
            let replicas = vec![leader, (leader + shift + 1) % brokers, (leader + shift + 2) % brokers];
            let batches = BatchSample { batches: 10, bytes: 160_000.0, offsets: 160.0, ..BatchSample::default() };
            PartitionSample { index, leader, replicas, batches, offsets_per_second: template.offsets_per_second }
        };
        *partitions(&mut cluster) = (0..30 * brokers).map(partition).collect();
        cluster.racks = (0..brokers).map(|id| (id, Some(format!("az{}", id % 3)))).collect();
        let total = estimate(&cluster, &[]).total;
        [total.kafka, total.sakia, total.sakia_tuned].map(|dollars| (dollars / f64::from(brokers)).round())
    };
    let [kafka, sakia, tuned] = cost_per_broker(90, 30);
    assert_eq!([kafka, sakia, tuned], cost_per_broker(3, 1));
    assert!(tuned < sakia && sakia < 0.6 * kafka);
}

#[test]
fn added_latency_of_the_store_is_shown_beside_the_saving() {
    for (store, expected_ms) in [("--store=s3-express", 12.0..27.0), ("--store=s3", 90.0..160.0)] {
        let report = estimate(&three_zones(30.0 * MB), &[store]);
        let latency_ms = json!(report)["added_latency_ms"].as_f64().unwrap();
        assert!(expected_ms.contains(&latency_ms), "{store}: {latency_ms}");
        assert!(report.to_html().unwrap().contains("The bucket would add at least"));
    }
    assert_eq!(estimate(&three_zones(MB), &[]).added_latency_ms, None);
}

#[test]
fn sakia_does_not_pay_with_little_traffic_one_zone_or_free_traffic() {
    let cases = [
        (three_zones(MB), &[][..]),
        (sample([Some("a"); 3], 30.0 * MB), &[]),
        (three_zones(30.0 * MB), &["--store=azure"]),
    ];
    for (cluster, options) in cases {
        let report = estimate(&cluster, options);
        assert_eq!(report.verdict, Verdict::DoesNotPay);
        assert!((report.total.sakia - report.total.kafka).abs() < 1e-6 && report.settings.is_empty());
        assert!(report.to_text().contains("Sakia would not pay"));
    }
    assert_eq!(estimate(&ClusterSample::default(), &[]).verdict, Verdict::NoTraffic);
}

#[test]
fn throttled_producer_saves_nothing_until_its_batches_grow() {
    let with_producers = |count: i32| {
        let mut cluster = three_zones(20.0 * MB);
        let producer =
            |id| (i64::from(id), ProducerSample { bytes: 160_000.0 / f64::from(count), largest_batch_bytes: 16_000.0 });
        for partition in &mut partitions(&mut cluster)[..2] {
            partition.batches.producers = (0..count).map(producer).collect();
        }
        partitions(&mut cluster)[2].batches = BatchSample::default();
        estimate(&cluster, &[])
    };
    let report = with_producers(1);
    assert_eq!((report.verdict, report.throttled_producers.len()), (Verdict::PaysIfTuned, 2));
    assert!((report.total.sakia - report.total.kafka).abs() < 1e-6);
    assert!(report.settings[0].starts_with("Set batch.size=262144 on the producers of orders"));

    // The bucket carries 3 MB/s of each.
    let report = with_producers(10);
    assert_eq!((report.verdict, report.throttled_producers.len()), (Verdict::Pays, 0));
}

#[test]
fn slower_store_throttles_producers_that_a_fast_one_does_not() {
    let mut cluster = three_zones(2.0 * MB);
    let producer = ProducerSample { bytes: 160_000.0, largest_batch_bytes: 16_000.0 };
    partitions(&mut cluster)[0].batches.producers.insert(7, producer);
    assert!(estimate(&cluster, &[]).throttled_producers.is_empty());
    assert_eq!(estimate(&cluster, &["--store=s3"]).throttled_producers[0].producer_id, 7);

    // Two batches do not show that this producer has all of the partition's rate.
    partitions(&mut cluster)[0].batches.batches = 2;
    assert!(estimate(&cluster, &["--store=s3"]).throttled_producers.is_empty());
}

#[test]
fn saving_that_consumers_dwarf_is_still_named() {
    let report = estimate(&three_zones(30.0 * MB), &["--consumer-groups=100"]);
    assert_eq!(report.verdict, Verdict::DoesNotPay);
    assert!(report.to_html().unwrap().contains("It would save only $"));
}

#[test]
fn missing_racks_and_unreadable_batches_are_listed_as_assumptions() {
    let is_listed = |cluster: &ClusterSample, text| estimate(cluster, &[]).assumptions.concat().contains(text);
    let mut cluster = sample([Some("a"), None, None], MB);
    assert_crossing(&cluster, &["--consumer-groups=0"], 2.0 + 2.0 / 3.0);
    assert_crossing(&cluster, &["--zones=1"], 0.0);
    assert!(is_listed(&cluster, "broker.rack") && !is_listed(&three_zones(MB), "broker.rack"));
    assert!(!is_listed(&cluster, "no batch could be read"));
    for partition in partitions(&mut cluster) {
        partition.batches = BatchSample::default();
    }
    assert!(is_listed(&cluster, "no batch could be read"));
}

#[test]
fn topics_that_a_setting_does_not_name_are_counted() {
    let mut cluster = ClusterSample { topics: [].into(), ..three_zones(MB) };
    for number in 0..9 {
        cluster.topics.extend(three_zones(30.0 * MB).topics.into_values().map(|topic| (format!("t{number}"), topic)));
    }
    assert!(estimate(&cluster, &[]).settings[0].contains("on t0, t1, t2, t3, t4 and 4 more,"));
}

#[test]
fn text_from_the_cluster_is_escaped() {
    let cluster = ClusterSample { warnings: vec!["<script>\x1b[2J".to_owned()], ..three_zones(MB) };
    let report = estimate(&cluster, &[]);
    assert!(report.to_html().unwrap().contains("&lt;script&gt;"));
    assert!(!report.to_text().contains('\x1b'));
}
