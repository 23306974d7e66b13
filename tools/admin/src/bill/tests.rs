use sakia_remote::cost::{GIB, PriceItem, S3_EXPRESS_ONE_ZONE, price_list};

use super::*;

/// A broker that has uploaded 100 objects per second for `seconds`, each of which one follower in `zone` has read.
fn page(prices: &Prices, seconds: f64, object_bytes: f64, zone: &str) -> String {
    let objects = 100.0 * seconds;
    let bytes = 100.0 * seconds * object_bytes;
    let wal =
        objects * (prices.puts_1000 + prices.gets_1000) / 1000.0 + bytes / GIB * (prices.written_gib + prices.read_gib);
    let avoided_bytes = if zone == "other" { bytes } else { 0.0 };
    let avoided = avoided_bytes / GIB * prices.cross_zone_gib;
    let price = |item: PriceItem| {
        format!("sakia_cost_price_dollars{{store=\"wal\",item=\"{}\"}} {}\n", item.name(), prices.get(item))
    };
    format!(
        "{}sakia_cost_prices{{store=\"wal\",source=\"{}\"}} 1
sakia_cost_measured_seconds_total {seconds}
sakia_cost_tracking{{item=\"zones\"}} {}
sakia_wal_window_seconds 0.01
sakia_wal_nonadaptive_partitions 1
sakia_cost_dollars_total{{cause=\"wal\"}} {wal}
sakia_cost_dollars_total{{cause=\"tier\"}} {}
sakia_cost_dollars_total{{cause=\"gc\"}} 0
sakia_cost_wal_dollars_total {wal}
sakia_cost_avoided_dollars_total {avoided}
kafka_server_remote_wal_put_requests_total{{purpose=\"wal\",status=\"2xx\"}} {objects}
kafka_server_remote_wal_get_requests_total{{purpose=\"follower\",status=\"2xx\"}} {objects}
sakia_wal_objects_total {objects}
sakia_references_out_total {objects}
sakia_wal_object_bytes_total {bytes}
sakia_wal_slice_bytes_total {bytes}
sakia_wal_replicated_bytes_total{{zone=\"{zone}\"}} {bytes}
sakia_topic_wal_uploaded_bytes_total{{topic=\"orders\"}} {}
sakia_topic_wal_uploaded_bytes_total{{topic=\"idle\"}} 0
sakia_topic_cross_zone_avoided_bytes_total{{topic=\"orders\"}} {avoided_bytes}
",
        PriceItem::ALL.map(price).concat(),
        prices.source,
        u8::from(zone != "unknown"),
        seconds * 1e-6,
        bytes / 4.0,
    )
}

fn usage(seconds: f64, object_bytes: f64, zone: &str) -> BrokerUsage {
    BrokerUsage::parse(&page(&S3_EXPRESS_ONE_ZONE, seconds, object_bytes, zone))
}

/// A broker that has replicated `gib` directly in an hour, after checking its bucket for a tenth of a cent.
fn direct(gib: f64, more: &str) -> Bill {
    let page = page(&S3_EXPRESS_ONE_ZONE, 0.0, 0.0, "other");
    let bytes = gib * GIB;
    let dollars = gib * 0.02;
    Bill::new(&[BrokerUsage::parse(&format!(
        r#"{page}sakia_cost_measured_seconds_total 3600
sakia_cost_dollars_total{{cause="probe"}} 0.001
sakia_cost_wal_dollars_total 0.001
sakia_client_bytes_total{{cause="produce",zone="same"}} {bytes}
sakia_cross_zone_bytes_total{{cause="records"}} {bytes}
sakia_cost_dollars_total{{cause="records"}} {dollars}
{more}"#
    ))])
}

fn assert_close(actual: f64, expected: f64) {
    assert!((actual - expected).abs() <= expected.abs() * 1e-9, "{actual} is not {expected}");
}

#[test]
fn saving_compares_only_what_the_wal_changes() {
    let bill = Bill::new(&[usage(60.0, 300_000.0, "other")]);
    assert_eq!((bill.verdict, bill.advice(), bill.notes()), (Verdict::Saves, vec![], vec![]));
    assert_eq!(
        bill.summary(),
        "Sakia saves $872.53 per month: network and buckets cost $578.46, and would cost $1,450.98 with Apache Kafka."
    );
    assert_close(bill.total.per_month - bill.wal.per_month, 2.592);
    assert_close(bill.kafka_total().unwrap().per_month, bill.avoided.per_month + 2.592);
    assert_eq!(bill.causes().iter().map(|cause| cause.name.as_str()).collect::<Vec<_>>(), ["wal", "tier"]);
    // Brokers export their prices, but not the name of the list.
    let prices = Prices { list: "", ..S3_EXPRESS_ONE_ZONE };
    assert_eq!(bill.prices, [PricesInUse { store: PricedStore::Wal, prices, brokers: 1 }]);
}

#[test]
fn each_broker_is_projected_by_its_own_uptime() {
    let one = Bill::new(&[usage(10.0, 300_000.0, "other")]);
    let both = Bill::new(&[usage(10.0, 300_000.0, "other"), usage(990.0, 300_000.0, "other"), BrokerUsage::default()]);
    assert_close(both.saving().unwrap().per_month, 2.0 * one.saving().unwrap().per_month);
    assert_close(both.saving().unwrap().so_far, 100.0 * one.saving().unwrap().so_far);
    assert_eq!(both.seconds, MeasuredSeconds { shortest: 10.0, longest: 990.0 });
}

#[test]
fn loss_names_the_break_even_point_and_an_interval_that_reaches_it() {
    let bill = Bill::new(&[usage(60.0, 10_000.0, "other"), usage(600.0, 10_000.0, "other")]);
    assert!(bill.verdict == Verdict::Loses && bill.saving().unwrap().per_month < 0.0);
    let advice = bill.advice();
    assert!(advice[0].contains("only from 75.1 KiB") && advice[0].contains("7.33 MiB/s per broker"), "{advice:?}");
    assert!(advice[1].contains("interval.ms to 77 ms") && advice[2].contains("adaptive"), "{advice:?}");
    let dense = page(&S3_EXPRESS_ONE_ZONE, 60.0, 10_000.0, "other");
    let sparse = dense.replace("measured_seconds_total 60", "measured_seconds_total 120");
    let sparse = Bill::new(&[BrokerUsage::parse(&sparse)]).advice();
    assert!(sparse[0] == advice[0] && sparse[1].contains("interval.ms to 154 ms"), "{sparse:?}");
    let verdict = |bytes| Bill::new(&[usage(60.0, bytes, "other")]).verdict;
    assert_eq!([72.0, 75.1, 78.0].map(|kib| verdict(kib * 1024.0)), [Verdict::Loses, Verdict::Even, Verdict::Saves]);
    let trickle = Bill::new(&[usage(60.0, 2_500.0, "other")]).advice();
    assert!(!trickle.concat().contains("interval.ms"), "no allowed interval is long enough: {trickle:?}");
    let idle = Bill::new(&[usage(60.0, 200.0, "other")]).advice();
    assert!(idle[0].contains("far below the break-even throughput") && !idle[0].contains("/s"), "{idle:?}");
}

#[test]
fn larger_upload_size_is_advised_only_if_it_cuts_the_objects() {
    let advice = |prices, object_bytes, seconds: &str| {
        let page = page(prices, 60.0, object_bytes, "other").replace("seconds_total 60", seconds);
        Bill::new(&[BrokerUsage::parse(&page)]).advice().concat()
    };
    // The broker uploads ten objects per interval.
    let cut = advice(&S3_EXPRESS_ONE_ZONE, 10_000.0, "seconds_total 6");
    assert!(cut.contains("upload.bytes above") && !cut.contains("interval.ms"), "{cut}");
    let expensive = Prices { puts_1000: 0.01, ..S3_EXPRESS_ONE_ZONE };
    let large = advice(&expensive, 100_000.0, "seconds_total 60");
    assert!(large.contains("interval.ms") && !large.contains("upload.bytes"), "{large}");
}

#[test]
fn longer_interval_is_advised_only_if_requests_are_much_of_the_buckets_cost() {
    let remedy = |object_bytes| Bill::new(&[usage(60.0, object_bytes, "other")]).lines().remove(1).remedy;
    assert!(remedy(300_000.0).unwrap().starts_with("$300.67 of it is for requests. A longer"));
    assert_eq!(remedy(4_000_000.0), None);
}

#[test]
fn other_requests_do_not_move_the_break_even_point() {
    let advice = |object_bytes| {
        let gc = "sakia_cost_dollars_total{cause=\"gc\"} 0.5\nsakia_cost_wal_dollars_total 0.5\n";
        Bill::new(&[BrokerUsage::parse(&(page(&S3_EXPRESS_ONE_ZONE, 60.0, object_bytes, "other") + gc))]).advice()
    };
    assert!(advice(10_000.0)[0].contains("only from 75.1 KiB"));
    assert!(advice(300_000.0)[0].starts_with("The objects pay for themselves"));
}

#[test]
fn adaptive_replication_is_advised_only_if_a_topic_has_it_off() {
    for zone in ["other", "same"] {
        let off = page(&S3_EXPRESS_ONE_ZONE, 60.0, 10_000.0, zone);
        let on = off.replace("nonadaptive_partitions 1", "nonadaptive_partitions 0");
        let is_advised =
            |page: String| Bill::new(&[BrokerUsage::parse(&page)]).advice().concat().contains("enable=true");
        assert_eq!([off, on].map(is_advised), [true, false]);
    }
}

#[test]
fn a_few_records_get_no_verdict_and_no_advice() {
    let bill = Bill::new(&[usage(0.01, 100.0, "other")]);
    assert_eq!((bill.verdict, bill.saving(), bill.advice()), (Verdict::TooLittleTraffic, None, vec![]));
    assert!(!bill.summary().contains('$'), "{}", bill.summary());
    assert!(bill.summary().contains("in the measured period. Measure for longer"), "{}", bill.summary());
    assert_eq!(direct(0.001, "").verdict, Verdict::TooLittleTraffic);
}

#[test]
fn direct_replication_costs_the_same_as_kafka_and_the_start_is_counted_once() {
    let bill = direct(1.0, "");
    assert_eq!((bill.verdict, bill.advice(), bill.notes()), (Verdict::Even, vec![], vec![]));
    assert!(bill.summary().ends_with("about the same: $14.40 per month."), "{}", bill.summary());
    assert_close(bill.wal.per_month, 0.001);
    assert!(bill.lines().iter().all(|line| line.remedy.is_none()));
}

#[test]
fn clients_cost_the_same_as_with_kafka_and_share_their_lines() {
    let clients = r#"sakia_cost_dollars_total{cause="produce"} 1
sakia_cost_dollars_total{cause="fetch"} 2
sakia_cost_dollars_total{cause="backup"} 4
sakia_client_cross_zone_bytes_total{principal="User:a",client_id="in",topic="t",cause="produce"} 10
sakia_client_cross_zone_bytes_total{principal="User:a",client_id="small",topic="t",cause="fetch"} 10
sakia_client_cross_zone_bytes_total{principal="User:a",client_id="large",topic="t",cause="fetch"} 30
sakia_client_cross_zone_active{principal="User:a",client_id="in",topic="t",cause="produce"} 1
sakia_client_cross_zone_active{principal="User:a",client_id="large",topic="t",cause="fetch"} 1
"#;
    let bill = direct(50.0, clients);
    let lines = bill.lines();
    assert_eq!(Vec::from_iter(lines.iter().map(|line| line.sakia.so_far)), [1.0, 0.001, 1.0, 2.0, 4.0]);
    assert_close(lines.iter().map(|line| line.sakia.per_month).sum(), bill.total.per_month);
    assert_close(lines.iter().map(|line| line.kafka.unwrap().per_month).sum(), bill.kafka_total().unwrap().per_month);
    let rows = Vec::from_iter(bill.clients().iter().map(|it| format!("{} {:.0}", it.client_id, it.dollars.per_month)));
    assert_eq!(rows, ["large 1080", "in 720", "small 360"]);

    let remedy = |bill: &Bill, index: usize| bill.lines().remove(index).remedy.unwrap();
    assert!(remedy(&bill, 2).contains("partitioner.rack.aware") && remedy(&bill, 3).contains("replica.selector.class"));
    let with_selector = direct(50.0, &format!("{clients}sakia_cost_tracking{{item=\"rack_aware_selector\"}} 1\n"));
    assert!(!remedy(&with_selector, 3).contains("replica.selector.class"));
    let ended = direct(50.0, &clients.replace("_active", "_unknown"));
    assert!([2, 3].into_iter().all(|line| remedy(&ended, line).starts_with("No change is needed")));
}

#[test]
fn relays_are_advised_where_the_bucket_pays_and_their_saving_is_in_the_producers_line() {
    let crossing = r#"sakia_cost_dollars_total{cause="produce"} 0.02
sakia_cross_zone_bytes_total{cause="produce"} 1073741824
sakia_client_cross_zone_active{principal="User:a",client_id="in",topic="t",cause="produce"} 1
"#;
    let bill = |object_bytes, more: &str| {
        Bill::new(&[BrokerUsage::parse(&(page(&S3_EXPRESS_ONE_ZONE, 60.0, object_bytes, "other") + more))])
    };
    let is_advised = |bill: Bill| bill.lines().remove(2).remedy.unwrap().contains("remote.wal.relay.enable");
    assert!(is_advised(bill(300_000.0, crossing)) && !is_advised(bill(10_000.0, crossing)));
    let bursty =
        (page(&S3_EXPRESS_ONE_ZONE, 60.0, 300_000.0, "other") + crossing).replace("seconds 0.01", "seconds 0.002");
    assert!(!is_advised(Bill::new(&[BrokerUsage::parse(&bursty)])), "relays would fill the idle upload intervals");
    let switching = bill(300_000.0, &format!("{crossing}sakia_relay_sessions{{role=\"relay\"}} 2\n"));
    assert!(switching.lines().remove(2).remedy.unwrap().contains("with their next write"));
    let relaying = crossing.replace("_active", "_unknown") + "sakia_relay_sessions{role=\"relay\"} 2\n";
    assert!(bill(300_000.0, &relaying).lines().remove(2).remedy.unwrap().contains("sakia_relay_direct_bytes_total"));

    let without = bill(300_000.0, "");
    let with = bill(
        300_000.0,
        "sakia_cost_relayed_bytes_total 1073741824
sakia_cost_relayed_dollars_total 0.02
sakia_cost_avoided_dollars_total 0.02
",
    );
    assert_close(with.saving().unwrap().so_far, without.saving().unwrap().so_far + 0.02);
    assert_close(with.lines()[0].kafka.unwrap().so_far, without.lines()[0].kafka.unwrap().so_far);
    assert_close(with.lines()[2].kafka.unwrap().so_far, 0.02);
    assert_close(with.lines().iter().map(|line| line.kafka.unwrap().so_far).sum(), with.kafka_total().unwrap().so_far);
}

#[test]
fn clients_in_unknown_zones_are_bounded_but_not_billed() {
    let bill = direct(1.0, "sakia_client_bytes_total{cause=\"fetch\",zone=\"unknown\"} 10737418240\n");
    assert_eq!(bill.total, direct(1.0, "").total);
    assert!(bill.notes()[0].contains("as much as $144.00 per month"), "{:?}", bill.notes());
}

#[test]
fn bypassed_records_are_charged_to_the_producers_that_caused_them() {
    let page = r#"sakia_wal_bypassed_bytes_total 2147483648
sakia_wal_bypassed_cross_zone_bytes_total 2147483648
sakia_client_cross_zone_bytes_total{client_id="fast",topic="t",cause="direct"} 300
sakia_client_cross_zone_bytes_total{client_id="sync",topic="t",cause="direct"} 100
sakia_client_recommended_batch_bytes{client_id="fast",topic="t"} 262144
sakia_client_recommended_batch_bytes{client_id="sync",topic="t"} 0
"#;
    let active =
        |value| format!(r#"{page}sakia_client_cross_zone_active{{client_id="fast",topic="t",cause="direct"}} {value}"#);
    let bill = direct(4.0, &active(1));
    let [fast, sync] = &bill.clients()[..] else { panic!("two clients were replicated directly") };
    assert_close(fast.dollars.per_month, 21.6);
    assert_eq!(fast.description(), "replicated directly; batch.size=262144 saves up to $14.93");
    assert_eq!(sync.description(), "replicated directly (ended); the bucket would have saved up to $4.98");
    let remedy = bill.lines().remove(0).remedy.unwrap();
    assert!(remedy.starts_with("$28.80 of it") && remedy.contains("up to $19.91 per month"), "{remedy}");

    let ended = direct(4.0, &active(0));
    assert!(ended.clients()[0].description().ends_with("(ended); batch.size=262144 would have saved up to $14.93"));
    let remedy = ended.lines().remove(0).remedy.unwrap();
    assert!(remedy.starts_with("$28.80 of it") && !remedy.contains("priority=cost"), "{remedy}");

    let hidden = direct(4.0, &page.replace("topic=\"t\"", "topic=\"__other__\"")).clients();
    assert_eq!([hidden[0].batch_size, hidden[1].batch_size], [None, Some(0.0)]);
}

#[test]
fn period_does_not_include_the_earlier_bytes_of_an_evicted_client() {
    let reading = |seconds: u32, series: [(&str, u32); 2]| {
        let lines = series.map(|(name, bytes)| {
            let labels = format!(r#"principal="{name}",client_id="{name}",topic="{name}",cause="fetch""#);
            format!("sakia_client_cross_zone_bytes_total{{{labels}}} {bytes}\n")
        });
        BrokerUsage::parse(&format!("sakia_cost_measured_seconds_total {seconds}\n{}", lines.concat()))
    };
    let earlier = reading(10, [("old", 1000), ("__other__", 50)]);
    let period = reading(20, [("new", 30), ("__other__", 1057)]).since(&earlier).unwrap();
    let rows = Vec::from_iter(Bill::new(&[period]).clients().into_iter().map(|it| (it.client_id, it.bytes.so_far)));
    assert_eq!(rows, [("__other__".to_owned(), 7.0), ("new".to_owned(), 30.0)]);
}

#[test]
fn unknown_saving_is_not_reported_as_zero() {
    let without_wal = BrokerUsage::parse("sakia_cost_measured_seconds_total 5\n");
    for (brokers, verdict) in [
        (vec![], Verdict::NotMeasured),
        (vec![BrokerUsage::default()], Verdict::NotMeasured),
        (vec![without_wal], Verdict::WalDisabled),
        (vec![usage(90.0, 1.0, "other").since(&usage(90.0, 1.0, "other")).unwrap_or_default()], Verdict::NotMeasured),
        (vec![usage(60.0, 300_000.0, "unknown")], Verdict::ZonesUnknown),
    ] {
        let bill = Bill::new(&brokers);
        assert_eq!((bill.verdict, bill.saving(), bill.saving_percent()), (verdict, None, None));
    }
    let bill = Bill::new(&[usage(60.0, 300_000.0, "unknown")]);
    assert!(bill.summary().ends_with("between $0.00 and $1,448.39.") && bill.notes().len() == 1, "{}", bill.summary());
}

#[test]
fn wal_without_anything_to_avoid_is_a_loss() {
    let bill = Bill::new(&[usage(60.0, 300_000.0, "same")]);
    assert_eq!((bill.verdict, bill.saving()), (Verdict::NoCrossZoneReplicas, Some(Amount::default() - bill.wal)));
    let on = |list| Bill::new(&[BrokerUsage::parse(&page(&price_list::named(list).unwrap(), 60.0, 5e5, "other"))]);
    assert!(on("azure").verdict == Verdict::Loses && on("azure").advice()[0].contains("traffic is free"));
    assert!(on("none").summary().contains("has no prices") && on("none").notes().len() == 1);
}

#[test]
fn period_between_two_readings_detects_a_restart() {
    let earlier = usage(60.0, 300_000.0, "other");
    let later = usage(70.0, 300_000.0, "other");
    let period = Bill::new(&[later.since(&earlier).unwrap()]);
    let expected = Bill::new(&[usage(10.0, 3e5, "other")]);
    assert_close(period.wal.so_far, expected.wal.so_far);
    assert_close(period.avoided.per_month, expected.avoided.per_month);
    assert_eq!(earlier.since(&later), None);
    assert_eq!(usage(70.0, 100.0, "other").since(&earlier), None, "the uptime is longer, but counters are lower");
}

#[test]
fn topic_is_not_charged_for_the_bytes_of_deleted_topics() {
    let bill = Bill::new(&[usage(60.0, 300_000.0, "other")]);
    let [orders] = &Attribution::new(&bill).topics()[..] else { panic!("idle topics have no row") };
    assert_close(orders.charges.wal.per_month, bill.wal.per_month / 4.0);
    assert_eq!(orders.avoided, bill.avoided);
}

#[test]
fn deleted_objects_lower_the_saving_and_the_note_names_the_setting() {
    let plain = page(&S3_EXPRESS_ONE_ZONE, 60.0, 300_000.0, "other");
    let bill = |store: &str, reason: &str, per_month: f64| {
        let dollars = per_month / 43_200.0;
        let (cause, wal) = if store == "tiered" { ("tiered_deleted", 0.0) } else { ("wal_deleted", dollars) };
        Bill::new(&[BrokerUsage::parse(&format!(
            r#"{plain}sakia_cost_dollars_total{{cause="{cause}"}} {dollars}
sakia_cost_wal_dollars_total {wal}
sakia_store_keeps_deleted{{store="{store}",reason="{reason}"}} 1"#
        ))])
    };
    let versioned = bill("wal0", "versioning", 1747.0);
    assert_eq!((versioned.verdict, versioned.causes()[0].name.as_str()), (Verdict::Loses, "wal_deleted"));
    assert!(versioned.advice().concat().ends_with("would save $872.53 per month."), "{:?}", versioned.advice());
    for (bill, parts) in [
        (versioned, ["Remote WAL: Versioning", "$1,747.00", "Status=Suspended"]),
        (bill("wal1", "soft_delete", 354.0), ["Remote WAL: Soft delete", "$354.00", "--clear-soft-delete"]),
        (bill("tiered", "assumed_soft_delete", 354.0), ["Tiered storage: ", "$354.00", "storage.buckets.get"]),
        (bill("wal0", "", 354.0), ["Remote WAL: ", "$354.00", "no longer"]),
    ] {
        let [note] = &bill.notes()[..] else { panic!("{:?}", bill.notes()) };
        assert!(parts.iter().all(|part| note.contains(part)), "{note}");
    }
    assert_eq!(bill("tiered", "versioning", 1747.0).headline(), "$872.53 saved per month", "Kafka would pay it too");
}

#[test]
fn added_latency_is_the_mean_upload_and_download_of_the_period() {
    let broker = |seconds: u32, family: &str, sum: f64, count: u32| {
        let page = format!("sakia_cost_measured_seconds_total {seconds}\n{family}_sum {sum}\n{family}_count {count}");
        BrokerUsage::parse(&page)
    };
    let leader = |seconds, sum, count| broker(seconds, "sakia_wal_publish_age_seconds", sum, count);
    let follower = broker(10, "kafka_server_remote_wal_get_seconds", 3.0, 500);
    let bill = Bill::new(&[leader(10, 3.0, 300), leader(99, 5.0, 100), follower]);
    assert_close(bill.added_latency().unwrap().seconds, 0.026);
    assert_eq!(
        bill.latency_summary().unwrap(),
        "The bucket adds about 26 ms to the acks=all writes that use it: 20 ms to batch and upload, and 6 ms to \
         download."
    );
    let period = Bill::new(&[leader(20, 10.0, 400).since(&leader(10, 3.0, 300)).unwrap()]);
    let summary = period.latency_summary().unwrap();
    assert!(summary.contains("about 70 ms") && !summary.contains("download"), "{summary}");
    assert_eq!(Bill::new(&[leader(10, 0.0, 0)]).added_latency(), None);
}

/// Returns each owner with its cost so far, and checks that the owners and the topics add up to the bill.
fn owners_of(bill: &Bill) -> Vec<String> {
    let owners = Attribution::new(bill).owners();
    let of_topics: Charges = Attribution::new(bill).topics().iter().map(|topic| topic.charges).sum();
    for sum in [owners.iter().map(|owner| owner.charges).sum(), of_topics + bill.charges_beyond(of_topics)] {
        assert_close(sum.total.so_far, bill.total.so_far);
        assert_close(sum.total.per_month, bill.total.per_month);
    }
    let row = |owner: &OwnerCost| {
        let [client, topic] = [&owner.client_id, &owner.topic].map(|name| name.as_deref().unwrap_or("-"));
        format!("{client} {topic} {:.2}", owner.charges.total.so_far)
    };
    owners.iter().map(row).collect()
}

#[test]
fn direct_replication_belongs_to_the_producers_of_its_topics() {
    let gib = |count: u32| f64::from(count) * GIB;
    let topics = format!(
        r#"sakia_topic_cross_zone_replicated_bytes_total{{topic="a"}} {}
sakia_topic_cross_zone_replicated_bytes_total{{topic="__consumer_offsets"}} {}
kafka_server_brokertopicmetrics_bytesin_total{{topic="a"}} 500
sakia_client_written_bytes_total{{principal="User:a",client_id="large",topic="a"}} 300
sakia_client_written_bytes_total{{principal="User:b",client_id="small",topic="a"}} 100
"#,
        gib(800),
        gib(150),
    );
    let rows = |more: &str| owners_of(&direct(1000.0, &format!("{topics}{more}")));
    assert_eq!(rows(""), ["large a 12.00", "small a 4.00", "- __consumer_offsets 3.00", "- - 1.00"]);

    let overflow =
        r#"sakia_client_written_bytes_total{principal="__other__",client_id="__other__",topic="__other__"} 900"#;
    assert_eq!(
        BTreeSet::from_iter(rows(overflow).into_iter().take(3)),
        ["large a 9.60", "small a 3.20", "- a 3.20"].map(str::to_owned).into()
    );

    let throttled = format!(
        r#"sakia_wal_bypassed_cross_zone_bytes_total {}
sakia_client_cross_zone_bytes_total{{principal="User:b",client_id="small",topic="a",cause="direct"}} 100"#,
        gib(800)
    );
    assert_eq!(rows(&throttled)[0], "small a 16.00", "the other producer's records would have used the bucket");
}

#[test]
fn every_cause_has_an_owner() {
    let page = r#"sakia_cost_measured_seconds_total 3600
sakia_cost_dollars_total{cause="wal"} 40
sakia_cost_wal_dollars_total 40
sakia_wal_slice_bytes_total 300
sakia_cost_relayed_bytes_total 100
sakia_topic_wal_uploaded_bytes_total{topic="a"} 200
sakia_topic_wal_uploaded_bytes_total{topic="b"} 100
sakia_client_written_bytes_total{principal="User:a",client_id="local",topic="a"} 200
sakia_client_written_bytes_total{principal="User:a",client_id="relayed",topic="b"} 100
sakia_client_relayed_bytes_total{principal="User:a",client_id="relayed",topic="b"} 100
sakia_cost_dollars_total{cause="tier"} 1
sakia_cost_dollars_total{cause="tiered_storage"} 4
sakia_cost_dollars_total{cause="tier_read"} 8
kafka_server_brokertopicmetrics_remotecopybytes_total{topic="a"} 5
kafka_server_brokertopicmetrics_remotelogsizebytes{topic="a"} 3
kafka_server_brokertopicmetrics_remotelogsizebytes{topic="idle"} 1
kafka_server_brokertopicmetrics_remotefetchbytes_total{topic="a"} 40
kafka_server_remote_fetch_bytes_total{principal="User:r",client_id="reader",topic="a"} 30
sakia_cost_dollars_total{cause="fetch"} 7
sakia_client_cross_zone_bytes_total{principal="User:r",client_id="reader",topic="a",cause="fetch"} 1
sakia_cost_dollars_total{cause="backup"} 0.5
"#;
    let expected = ["local a 24.00", "relayed b 20.00", "reader a 13.00", "- a 2.00", "- idle 1.00", "- - 0.50"];
    assert_eq!(owners_of(&Bill::new(&[BrokerUsage::parse(page)])), expected);
}

#[test]
fn rebalance_is_counted_once_and_changes_no_verdict() {
    let rebalance = r#"sakia_cost_dollars_total{cause="fill"} 0.25
sakia_cost_dollars_total{cause="new_replicas"} 0.5"#;
    let before = direct(1.0, "");
    let during = direct(1.0, rebalance);
    assert_eq!((during.verdict, during.saving()), (before.verdict, before.saving()));
    assert_close(during.total.per_month, before.total.per_month + 0.75);
    let lines = during.lines();
    assert_eq!((lines[5].item, lines[5].sakia.per_month), (Item::NewReplicas, 0.75));
    assert_close(lines.iter().map(|line| line.sakia.per_month).sum(), during.total.per_month);
}
