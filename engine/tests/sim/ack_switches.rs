//! `remote.wal.ack` of a live topic: an operator who cannot decide who is to confirm acks=all, and one who decides while the bucket fails.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, Random};
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_store::simulated::{Faults, Reach};
use tracing::{Level, debug};

use crate::cluster::{Cluster, FOLDER, Shape};
use crate::history::{History, Place, Promise};
use crate::kafka::Kafka;
use crate::producer::Writing;
use crate::{checks, producer, trace};

const MINUTE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

/// Changes `remote.wal.ack` of a topic until the run is over, sometimes faster than a leader can follow.
pub async fn run(kafka: Rc<Kafka>, history: Rc<History>, topic: String, mut random: Random) {
    for value in ["replica", "object"].into_iter().cycle() {
        let pause = if random.chance(1, 4) { 10..100 } else { 300..3000 };
        sleep(Duration::from_millis(random.within(pause))).await;
        if history.is_over.get() {
            return;
        }
        debug!(topic, value, "remote.wal.ack");
        kafka.alter_topic(&topic, "remote.wal.ack", value).await;
    }
}

/// A topic that needs two replicas for acks=all, and a writer that waits for them.
fn written(seed: u64) -> (Cluster, Place, Rc<History>) {
    let cluster = Cluster::started(seed, &Shape::default());
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("orders", 1, 2, &[("min.insync.replicas", "2")]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
    let place = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
    let history = History::new();
    write(&cluster, &history, &place, "w0", Promise::All);
    (cluster, place, history)
}

fn write(cluster: &Cluster, history: &Rc<History>, place: &Place, writer: &str, promise: Promise) {
    let writing = Writing::steady(place, writer, promise);
    let running = producer::run(Kafka::new(writer, &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(history, running);
}

fn let_objects_confirm(cluster: &Cluster) {
    let kafka = Kafka::new("admin", &cluster.hosts());
    let altering = async move { kafka.alter_topic("orders", "remote.wal.ack", "object").await };
    cluster.world.block_on(&cluster.outside, MINUTE, altering).expect("a setting is changed");
}

/// Records that acks=all was answered for in each of the next seconds.
fn committed_each_second(cluster: &Cluster, history: &History, place: &Place, seconds: usize) -> Vec<usize> {
    let committed = || history.with(place, |partition| partition.committed.len());
    let second = |_| {
        let before = committed();
        cluster.world.run_for(SECOND);
        committed() - before
    };
    (0..seconds).map(second).collect()
}

/// Objects are to confirm while the bucket fails: replicas go on confirming, and objects do once it works.
fn switched_while_the_bucket_fails(seed: u64, fail: fn(&mut Faults)) {
    let (mut cluster, place, history) = written(seed);
    cluster.world.run_for(SECOND);
    cluster.bucket.change_faults(fail);
    // Until followers get record bytes.
    cluster.world.run_for(3 * SECOND);
    let_objects_confirm(&cluster);
    let committed = committed_each_second(&cluster, &history, &place, 15);
    assert!(committed.iter().all(|records| *records > 10), "seed {seed}: acks=all waits for the bucket: {committed:?}");
    cluster.bucket.change_faults(|faults| *faults = Faults::default());
    cluster.world.run_for(5 * SECOND);
    let follower = 1 - checks::leader_of(&cluster, &place);
    cluster.crash_broker(follower, Crash::Kill);
    // Until the ISR is one replica, which is too few where replicas confirm.
    cluster.world.run_for(8 * SECOND);
    let committed = committed_each_second(&cluster, &history, &place, 2);
    assert!(committed.iter().all(|records| *records > 10), "seed {seed}: objects confirm by now: {committed:?}");
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn a_bucket_that_fails_keeps_nobody_waiting_while_replicas_confirm() {
    for seed in 1..=3 {
        switched_while_the_bucket_fails(seed, |faults| faults.reach = Reach::Down);
        switched_while_the_bucket_fails(seed, |faults| faults.slow = Duration::from_millis(1500));
    }
}

/// Both are waited for, and the switch is put off because another replica is to lead, which is not near enough for that. Then the bucket fails.
#[test]
fn a_bucket_that_fails_before_the_switch_is_proposed_is_left_out_again() {
    for seed in 1..=3 {
        let (mut cluster, place, history) = written(seed);
        let preferred = checks::leader_of(&cluster, &place);
        cluster.stop_broker(preferred);
        cluster.start_broker(preferred);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
        write(&cluster, &history, &place, "w1", Promise::Leader);
        cluster.brokers[preferred].machine.disk().slow(Duration::from_millis(400));
        cluster.world.run_for(2 * SECOND);
        let kafka = Kafka::new("electing", &cluster.hosts());
        let electing = async move { kafka.elect_preferred().await };
        let elected = cluster.world.block_on(&cluster.outside, MINUTE, electing).expect("in time");
        let mut results = elected.expect("it is answered").into_iter();
        assert!(results.any(|result| result.error_code == ErrorCode::RequestTimedOut.code()), "seed {seed}: it leads");
        let_objects_confirm(&cluster);
        cluster.world.run_for(2 * SECOND);
        cluster.bucket.change_faults(|faults| faults.reach = Reach::Down);
        let committed = committed_each_second(&cluster, &history, &place, 10);
        // The slow disk alone lets a second pass without an answer at times.
        let goes_on = committed[2..].windows(3).all(|seconds| seconds.iter().sum::<usize>() > 0);
        assert!(goes_on, "seed {seed}: acks=all waits: {committed:?}");
        checks::finish(&mut cluster, &history, &[]);
    }
}

/// The bucket is to have what a topic held before, and the disk is asked for it ten times a second.
#[test]
fn records_that_rotted_before_the_bucket_had_them_are_told_of_now_and_then() {
    let (cluster, place, history) = written(4);
    cluster.world.run_for(3 * SECOND);
    cluster.end_clients(&history);
    // Until memory has nothing of them.
    cluster.world.run_for(20 * SECOND);
    let disk = cluster.brokers[checks::leader_of(&cluster, &place)].machine.disk();
    let file = format!("{FOLDER}/orders-0/00000000000000000000.log");
    let content = disk.content(&file).expect("it is there");
    let length = u32::from_be_bytes(content[8..12].try_into().expect("four bytes"));
    // The length of the second batch.
    disk.damage(&file, u64::from(length) + 12 + 8, &[0xff; 4]).expect("it is there");
    let mut told = trace::told_while(|| {
        let_objects_confirm(&cluster);
        cluster.world.run_for(30 * SECOND);
    });
    told.retain(|(level, _)| *level == Level::ERROR);
    assert!((1..=4).contains(&told.len()), "in half a minute: {told:?}");
}
