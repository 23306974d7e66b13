//! Brokers with several shards: changes of their number, and downloads and uploads on their behalf.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Crash;
use sakia_remote::cost::Verb;

use crate::client::KafkaClient;
use crate::cluster::{Cluster, ClusterSpec};
use crate::history::{Acks, History, TopicPartition};
use crate::producer::Workload;
use crate::{checks, producer};

const PARTITIONS: i32 = 8;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts two brokers with four shards each, and creates a topic that both of them replicate.
fn start(seed: u64, configs: Vec<(&'static str, String)>) -> (Cluster, Vec<TopicPartition>) {
    let cluster = Cluster::started(seed, &ClusterSpec { shards: 4, configs, ..ClusterSpec::default() });
    let admin = KafkaClient::new("admin", &cluster.hosts());
    let creating = async move { admin.create_topic("orders", PARTITIONS, 2, &[("min.insync.replicas", "2")]).await };
    cluster.world.block_on(&cluster.client_machine, ms(60_000), creating).expect("topic creation timed out");
    let partitions: Vec<_> = (0..PARTITIONS).map(|partition| ("orders".to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &partitions);
    (cluster, partitions)
}

fn produce(cluster: &Cluster, history: &Rc<History>, workload: Workload) {
    let kafka = KafkaClient::new(&workload.writer, &cluster.hosts());
    cluster.spawn_awaited(history, producer::run(kafka, history.clone(), workload, cluster.world.random().fork()));
}

fn produce_steadily(cluster: &Cluster, history: &Rc<History>, partitions: &[TopicPartition]) {
    for tp in partitions {
        produce(cluster, history, Workload::steady(tp, &format!("w{}", tp.1), Acks::All));
    }
}

#[test]
fn broker_restarts_with_another_number_of_shards() {
    let ((mut cluster, partitions), history) = (start(1, Vec::new()), History::new());
    produce_steadily(&cluster, &history, &partitions);
    let acknowledged = || partitions.iter().map(|tp| history.with(tp, |log| log.acknowledged)).collect::<Vec<_>>();
    cluster.world.run_for(ms(300));
    for (shards, is_clean) in [(1, false), (3, true), (5, false)] {
        for number in 0..2 {
            if is_clean {
                cluster.stop_broker(number);
            } else {
                cluster.crash_broker(number, Crash::Kill);
            }
        }
        for number in 0..2 {
            cluster.brokers[number].set_shards(shards);
            cluster.start_broker(number);
        }
        let before = acknowledged();
        let has_progressed = (0..300).any(|_| {
            cluster.world.run_for(ms(100));
            acknowledged().iter().zip(&before).all(|(now, before)| *now > before + 20)
        });
        assert!(has_progressed, "some partitions accept no writes with {shards} shards");
    }
    checks::finish(&mut cluster, &history, &[]);
}

/// Covers R26.
#[test]
fn shards_share_one_download_of_each_object_and_detect_its_corruption() {
    let configs = vec![("remote.wal.get.hedge.max.percent", "0".to_owned())];
    let ((mut cluster, partitions), history) = (start(2, configs), History::new());
    produce_steadily(&cluster, &history, &partitions);
    cluster.world.run_for(ms(300));
    let requests = || [Verb::Put, Verb::Get].map(|verb| cluster.attempts(verb).completed);
    let before = requests();
    cluster.world.run_for(ms(1000));
    let [puts, gets] = [0, 1].map(|verb| requests()[verb] - before[verb]);
    assert!(puts > 50 && puts.abs_diff(gets) <= 8, "{gets} GETs for {puts} PUTs");

    cluster.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 200);
    cluster.world.run_for(ms(1000));
    cluster.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 0);
    assert!(cluster.metric("sakia_wal_get_failures_total", "corrupt") > 5);
    checks::finish(&mut cluster, &history, &[]);
}

/// Covers R26.
#[test]
fn concurrent_uploads_follow_the_load() {
    let configs = vec![("remote.wal.put.hedge.max.percent", "0".to_owned())];
    let ((mut cluster, partitions), history) = (start(3, configs), History::new());
    cluster.world.run_for(ms(2000));
    cluster.bucket.change_faults(|faults| faults.extra_latency = ms(100));
    let peak_during = |time| {
        let peak = || cluster.hosts().iter().map(|host| cluster.bucket.take_peak_concurrent_puts(host)).max();
        peak();
        cluster.world.run_for(time);
        peak().expect("the cluster has brokers")
    };
    for tp in &partitions {
        produce(&cluster, &history, Workload::steady(tp, &format!("small{}", tp.1), Acks::Leader));
    }
    assert_eq!(peak_during(ms(500)), 4, "small objects use only the base number of slots");
    for tp in &partitions {
        let steady = Workload::steady(tp, &format!("large{}", tp.1), Acks::Leader);
        produce(
            &cluster,
            &history,
            Workload { records: 1..2, value_bytes: 200_000..200_001, records_max: 8, ..steady },
        );
    }
    let peak = peak_during(ms(500));
    assert!((6..=16).contains(&peak), "{peak} concurrent PUTs");
    checks::finish(&mut cluster, &history, &[]);
}
