//! The console and the probes over the simulated network.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use sakia_console::ConsoleConfig;
use sakia_io::sim::Crash;
use sakia_io::{Stream, now, sleep};
use sakia_metadata::acl::AclOperation::{ClusterAction, Describe, Read};
use sakia_metadata::acl::Permission::Allow;
use sakia_metadata::acl::{CLUSTER_NAME, ResourceType};
use sakia_metadata::store_capability::ObjectAckSupport;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::describe_lag::{DescribeLagRequest, LagOffset};
use sakia_protocol::transaction::{TransactionVersion, TxnResult};
use sakia_replica::cluster::object_ack::store_capabilities::StoreCapabilities;

use crate::harness::SECOND;
use crate::harness::client::{KafkaClient, PORT};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::txn_client::{TRANSACTION_CONFIGS, TxnClient};
use crate::tests::security::authorization::{AUTHORIZER_CONFIGS, USERS_PORT, add_acls, add_users_listener, run};
use crate::workloads::producer;

const HTTP: [(&str, &str); 2] = [("http.host", "0.0.0.0"), ("http.port", "9644")];
const CONSOLE: &str = "console";
const RECORD: &str = "confidential";

/// Returns two brokers and a controller that serve HTTP and have not been started.
fn new_cluster(configs: &[(&'static str, &str)]) -> Cluster {
    let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    let mut cluster = Cluster::new(23, &ClusterSpec { brokers: 2, configs, ..ClusterSpec::default() });
    cluster.brokers.iter_mut().chain(&mut cluster.controllers).for_each(|node| node.set_properties(&HTTP));
    cluster
}

/// Creates `orders` on broker 1 and `payroll` on broker 2, each with one record.
async fn create_topics(admin: &KafkaClient) {
    let batch = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(RECORD.as_bytes())]);
    for (topic, broker) in [("orders", 1), ("payroll", 2)] {
        admin.create_assigned_topic(topic, vec![vec![broker]], &[]).await;
        admin.send(topic, &batch).await;
    }
}

/// Starts the nodes and a console, whose first bootstrap server is broker 2.
fn start_with_console(cluster: &mut Cluster, port: u16, properties: &[(&str, &str)]) {
    cluster.start_missing();
    cluster.world.run_for(3 * SECOND);
    let defaults = [("console.listen", "0.0.0.0:9644"), ("console.records", "all")];
    let properties: BTreeMap<_, _> =
        defaults.iter().chain(properties).map(|(k, v)| ((*k).into(), (*v).into())).collect();
    let config = ConsoleConfig::new(["az2", "az1"].map(|host| (host.to_owned(), port)).into(), &properties).unwrap();
    cluster.world.spawn_client(&cluster.world.machine(CONSOLE), async {
        sakia_console::start(config).await.unwrap();
        std::future::pending::<()>().await;
    });
    cluster.world.run_for(SECOND);
}

/// Starts a cluster with an authorizer, whose brokers have the PLAIN users `broker`, `alice` and `bob`. The console's
/// own user is `broker`, who may describe everything.
fn start_secured() -> Cluster {
    let mut cluster = new_cluster(&AUTHORIZER_CONFIGS);
    cluster.brokers.iter_mut().for_each(add_users_listener);
    let login = [
        ("security.protocol", "SASL_PLAINTEXT"),
        ("sasl.mechanism", "PLAIN"),
        ("sasl.username", "broker"),
        ("sasl.password", "secret"),
        ("console.plain.http.enable", "true"),
    ];
    start_with_console(&mut cluster, USERS_PORT, &login);
    run(&cluster, async |admin| {
        add_acls(&admin, "broker", &[(Allow, ClusterAction, ResourceType::Cluster, CLUSTER_NAME)]).await;
        let everything =
            [(ResourceType::Cluster, CLUSTER_NAME), (ResourceType::Topic, "*"), (ResourceType::Group, "*")];
        add_acls(&admin, "broker", &everything.map(|(kind, name)| (Allow, Describe, kind, name))).await;
        add_acls(&admin, "alice", &[(Allow, Read, ResourceType::Topic, "orders")]).await;
        add_acls(&admin, "bob", &[(Allow, Describe, ResourceType::Topic, "orders")]).await;
        create_topics(&admin).await;
    });
    cluster
}

/// Sends a request and returns the status and the whole response.
async fn exchange(host: &str, request: String) -> (u16, String) {
    let stream = Stream::connect(host, 9644).await.unwrap();
    let mut response = Vec::new();
    stream.send(request.into()).await.unwrap();
    while let (Ok(1..), received) = stream.recv(BytesMut::with_capacity(1 << 16)).await {
        response.extend_from_slice(&received);
    }
    let response = String::from_utf8(response).unwrap();
    (response[9..12].parse().unwrap(), response)
}

async fn get(host: &str, target: &str, cookie: &str) -> (u16, String) {
    exchange(host, format!("GET {target} HTTP/1.1\r\nCookie: {cookie}\r\nConnection: close\r\n\r\n")).await
}

async fn post(target: &str, headers: &str, form: &str) -> (u16, String) {
    let length = form.len();
    exchange(CONSOLE, format!("POST {target} HTTP/1.1\r\n{headers}Content-Length: {length}\r\n\r\n{form}")).await
}

/// Returns the session cookie of a user.
async fn log_in(user: &str) -> String {
    let (_, response) = post("/login", "", &format!("username={user}&password=secret&next=//evil.test")).await;
    assert!(response.contains("location: /\r\n"), "{response}");
    response.split_once("set-cookie: ").unwrap().1.split(';').next().unwrap().to_owned()
}

/// Returns the body of `/ready`.
fn readiness(cluster: &Cluster, host: &'static str) -> String {
    run(cluster, async move |_| {
        assert_eq!(get(host, "/health", "").await.0, 200);
        let (status, response) = get(host, "/ready", "").await;
        let body = response.lines().last().unwrap();
        assert_eq!(status, if body == "ready" { 200 } else { 503 });
        body.to_owned()
    })
}

#[test]
fn users_see_only_what_their_acls_allow() {
    run(&start_secured(), async |admin| {
        for (group, topic) in [("shipping", "orders"), ("salaries", "payroll")] {
            while admin.commit(group, &(topic.to_owned(), 0), 0).await.is_err() {
                sleep(SECOND).await;
            }
        }
        add_acls(&admin, "alice", &[(Allow, Describe, ResourceType::Group, "shipping")]).await;
        sleep(40 * SECOND).await;
        assert_eq!(get(CONSOLE, "/topics", "").await.0, 303);
        let alice = log_in("alice").await;
        let bob = log_in("bob").await;
        for (target, shown) in [("/topics", "orders"), ("/groups", "shipping"), ("/group?id=shipping", "<polyline")] {
            let (_, page) = get(CONSOLE, target, &alice).await;
            assert!(page.contains(shown), "{page}");
            assert!(["payroll", "salaries", "is missing"].iter().all(|text| !page.contains(text)), "{page}");
        }
        for target in ["/topic?name=payroll", "/topic?name=absent", "/group?id=salaries", "/group?id=absent"] {
            assert_eq!(get(CONSOLE, target, &alice).await.0, 404, "{target}");
        }
        assert_eq!(get(CONSOLE, "/cost", &alice).await.0, 403);
        assert!(get(CONSOLE, "/records?topic=orders", &alice).await.1.contains(RECORD));
        assert_eq!(get(CONSOLE, "/records?topic=orders", &bob).await.0, 403);
        add_acls(&admin, "bob", &[(Allow, Read, ResourceType::Topic, "orders")]).await;
        sleep(SECOND).await;
        assert!(get(CONSOLE, "/records?topic=orders", &bob).await.1.contains(RECORD));
    });
}

#[test]
fn session_ends_with_a_logout_or_too_many_newer_ones() {
    run(&start_secured(), async |_| {
        let first = log_in("alice").await;
        let second = log_in("alice").await;
        assert_eq!(get(CONSOLE, "/topics", &format!("other=1; {second}")).await.0, 200);
        assert_eq!(get(CONSOLE, "/topics", &second[..second.len() - 1]).await.0, 303);
        for (header, expected) in
            [("Origin: null", 403), ("Sec-Fetch-Site: same-site", 403), ("Origin: http://c:1", 303)]
        {
            let headers = format!("Host: c:1\r\nCookie: {second}\r\n{header}\r\n");
            assert_eq!(post("/logout", &headers, "").await.0, expected, "{header}");
            assert_eq!(get(CONSOLE, "/topics", &second).await.0 == 200, expected == 403, "{header}");
        }
        for _ in 0..32 {
            assert_eq!(get(CONSOLE, "/topics", &first).await.0, 200);
            log_in("alice").await;
        }
        assert_eq!(get(CONSOLE, "/topics", &first).await.0, 303);
    });
}

#[test]
fn failed_logins_look_alike_and_are_limited() {
    let cluster = start_secured();
    run(&cluster, async |_| {
        let try_log_in =
            async |user, password| post("/login", "", &format!("username={user}&password={password}")).await;
        let mut pages = Vec::new();
        for (user, password) in [("alice", "wrong"), ("alice", ""), ("carol", "secret"), ("carol", "")].repeat(2) {
            let (status, response) = try_log_in(user, password).await;
            assert!(status == 403 && !response.contains("set-cookie"), "{response}");
            pages.push(response.split_once("\r\n\r\n").unwrap().1.replace(user, ""));
        }
        assert!(pages.iter().all(|page| *page == pages[0]));
        log_in("alice").await;
        for (password, expected) in [("wrong", 403), ("wrong", 403), ("wrong", 429), ("secret", 429)] {
            assert_eq!(try_log_in("alice", password).await.0, expected);
        }
    });
    cluster.world.run_for(60 * SECOND);
    run(&cluster, async |_| log_in("alice").await);
}

#[test]
fn query_is_limited_in_bytes_and_parameters() {
    let mut cluster = new_cluster(&[]);
    start_with_console(&mut cluster, PORT, &[]);
    run(&cluster, async |_| {
        for (query, expected) in [("a&".repeat(31), 200), ("a&".repeat(33), 414), ("a".repeat(2049), 414)] {
            assert_eq!(get(CONSOLE, &format!("/topics?{query}"), "").await.0, expected);
        }
    });
}

#[test]
#[ignore = "slow"]
fn time_lag_is_the_age_of_the_first_unconsumed_record_also_in_a_quiet_topic() {
    let mut cluster = new_cluster(&TRANSACTION_CONFIGS);
    cluster.start_missing();
    cluster.world.run_for(3 * SECOND);
    let orders = || ("orders".to_owned(), 0);
    // Each transaction takes two offsets, of which the second is its marker.
    let write = |cluster: &Cluster| {
        run(cluster, async move |kafka| {
            let mut producer = TxnClient::init(kafka, "app", TransactionVersion::V1, 20 * SECOND).await.unwrap();
            producer.send(&orders(), &["value".into()]).await.unwrap();
            producer.end(TxnResult::Commit).await.unwrap();
        });
        cluster.world.run_for(100 * SECOND);
    };
    run(&cluster, async |kafka| kafka.create_topic("orders", 1, 2, &[]).await);
    write(&cluster);
    write(&cluster);
    let cases = [(0, 200..=205), (1, 100..=105), (2, 100..=105), (3, 0..=0), (4, 0..=0), (9, 0..=0)];
    run(&cluster, async move |kafka| {
        kafka.refresh(&["orders"]).await.unwrap();
        let topic = kafka.topic("orders").unwrap();
        let leader = kafka.peer(topic.partitions[0].leader.unwrap()).unwrap();
        for (offset, ages) in cases {
            let offsets = vec![LagOffset { topic_id: topic.id, partition_index: 0, offset }];
            let lag = leader
                .call(&DescribeLagRequest { offsets, include_rates: false }, 0, SECOND)
                .await
                .unwrap()
                .lags
                .remove(0);
            assert!(lag.high_watermark == 4 && ages.contains(&(lag.lag_ms / 1000)), "{offset}: {lag:?}");
        }
    });
}

#[test]
fn broker_that_hangs_or_is_dead_delays_a_page_by_one_second_at_most() {
    let mut cluster = new_cluster(&[("broker.session.timeout.ms", "60000")]);
    start_with_console(&mut cluster, PORT, &[]);
    let load_pages = |cluster: &Cluster, expected: Option<&'static str>| {
        run(cluster, async move |_| {
            for target in ["/", "/topics", "/topic?name=payroll", "/records?topic=payroll", "/brokers", "/groups"] {
                let started = now();
                let (status, page) = get(CONSOLE, target, "").await;
                assert!(status == 200 && now() - started < SECOND * 11 / 10, "{target}: {:?}", now() - started);
                let notice = page.split_once("Data from broker 2 is missing: ").map(|(_, reason)| reason);
                assert_eq!(notice.is_some(), expected.is_some(), "{target}: {page}");
                assert!(notice.unwrap_or_default().starts_with(expected.unwrap_or_default()), "{target}: {page}");
            }
        });
    };
    run(&cluster, async |admin| create_topics(&admin).await);
    cluster.world.run_for(SECOND);
    load_pages(&cluster, None);
    cluster.brokers[1].machine.pause();
    cluster.world.run_for(SECOND);
    load_pages(&cluster, Some("no response within 1s"));
    cluster.brokers[1].machine.resume();
    load_pages(&cluster, None);
    cluster.crash_broker(1, Crash::PowerLoss);
    load_pages(&cluster, Some(""));
    cluster.world.run_for(61 * SECOND);
    assert!(run(&cluster, async |_| get(CONSOLE, "/topics", "").await.1).contains("missing: fenced"));

    cluster.crash_broker(0, Crash::PowerLoss);
    cluster.world.run_for(5 * SECOND);
    for (target, expected) in [("/topics", "payroll"), ("/", ">Unhealthy<")] {
        let (_, page) = run(&cluster, async move |_| get(CONSOLE, target, "").await);
        assert!(page.contains(expected) && page.contains("last known brokers and topics"), "{page}");
    }
}

#[test]
#[ignore = "slow"]
fn overview_reports_a_voter_that_is_down() {
    const FINDING: &str = "Controllers are down or behind";
    for voter in 0..3 {
        let mut cluster = Cluster::new(23, &ClusterSpec { controllers: 3, ..ClusterSpec::default() });
        start_with_console(&mut cluster, PORT, &[]);
        cluster.world.run_for(10 * SECOND);
        let overview = |cluster: &Cluster| run(cluster, async |_| get(CONSOLE, "/", "").await.1);
        let page = overview(&cluster);
        assert!(page.contains("Healthy") && !page.contains(FINDING), "{page}");
        cluster.crash_controller(voter, Crash::PowerLoss);
        cluster.world.run_for(20 * SECOND);
        let page = overview(&cluster);
        assert!(page.contains(FINDING), "{page}");
    }
}

#[test]
fn broker_is_ready_once_it_has_joined_its_isrs_and_stays_so_without_a_controller() {
    let mut cluster = new_cluster(&[]);
    cluster.start_broker(0);
    cluster.world.run_for(SECOND);
    assert_eq!(readiness(&cluster, "az1"), "not ready: registering with the controller quorum");
    cluster.start_missing();
    cluster.world.run_for(5 * SECOND);
    run(&cluster, async |admin| admin.create_assigned_topic("orders", vec![vec![1, 2]], &[]).await);
    assert_eq!(["az1", "az2", "control"].map(|host| readiness(&cluster, host)), ["ready"; 3]);

    cluster.stop_broker(1);
    cluster.world.run_for(10 * SECOND);
    cluster.world.network().partition(&cluster.brokers[0].machine, &cluster.brokers[1].machine);
    cluster.start_missing();
    cluster.world.run_for(5 * SECOND);
    assert_eq!(readiness(&cluster, "az2"), "not ready: catching up with the leaders of its partitions");
    cluster.world.network().heal_all();
    cluster.world.run_for(30 * SECOND);
    assert_eq!(readiness(&cluster, "az2"), "ready");

    cluster.crash_controller(0, Crash::PowerLoss);
    cluster.world.run_for(10 * SECOND);
    assert_eq!(readiness(&cluster, "az2"), "ready");
}

#[test]
fn broker_is_not_ready_until_it_has_probed_its_buckets_or_a_minute_has_passed() {
    let mut cluster = new_cluster(&[]);
    cluster.brokers.iter_mut().for_each(|node| node.store_capabilities = StoreCapabilities::probing());
    cluster.start_missing();
    cluster.world.run_for(3 * SECOND);
    cluster.brokers[0].store_capabilities.set(ObjectAckSupport::AllTopics);
    cluster.world.run_for(SECOND);
    assert_eq!(readiness(&cluster, "az1"), "ready");
    assert_eq!(readiness(&cluster, "az2"), "not ready: checking the buckets of the remote WAL");
    cluster.world.run_for(60 * SECOND);
    assert_eq!(readiness(&cluster, "az2"), "ready");
}

#[test]
#[ignore = "slow"]
fn hanging_transaction_degrades_the_cluster_whatever_its_timestamps() {
    let configs = [("transaction.max.timeout.ms", "20000"), ("transaction.partition.verification.enable", "false")];
    for (timestamp_skew_ms, late_after) in [(0, 50), (3_000_000, 50), (-3_000_000, 30)] {
        let mut cluster = new_cluster(&[&configs[..], &TRANSACTION_CONFIGS].concat());
        start_with_console(&mut cluster, PORT, &[]);
        cluster.client_machine.clock().jump_ms(timestamp_skew_ms);
        run(&cluster, async |kafka| {
            kafka.create_topic("orders", 1, 2, &[]).await;
            let mut producer = TxnClient::init(kafka, "app", TransactionVersion::V1, 20 * SECOND).await.unwrap();
            let delayed = producer.prepare(&("orders".to_owned(), 0), &["value".into()]).await.unwrap();
            producer.end(TxnResult::Abort).await.unwrap();
            sleep(SECOND).await;
            producer.deliver(&delayed).await.unwrap();
        });
        let is_reported = || run(&cluster, async |_| get(CONSOLE, "/", "").await.1.contains("hanging transactions"));
        cluster.world.run_for((late_after - 3) * SECOND);
        assert!(!is_reported(), "with a skew of {timestamp_skew_ms} ms");
        cluster.world.run_for(6 * SECOND);
        assert!(is_reported(), "with a skew of {timestamp_skew_ms} ms");
    }
}
