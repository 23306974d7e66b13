//! Tests that work which depends on time is done when it is due, and that idle partitions are not visited.
//!
//! Every deadline in these tests expires before the first sweep, which would hide a missed one.

use sakia_metadata::event::{BrokerStateChanged, ConfigsSet};
use sakia_metadata::image::ConfigResource;
use sakia_replication::limits::{ISR_CANDIDATE_LAG_MAX, ISR_PROPOSAL_TIMEOUT, TRANSFER_DRAIN_TIMEOUT};

use super::*;

const VISITS: &str = "sakia_partition_maintenance_visits_total";
const SYNCS: &str = "kafka_log_logflushstats_logflushrateandtimems_count";
const BOTH: [BrokerId; 2] = [LOCAL_BROKER, OTHER_BROKER];

/// How late a deadline may be met: one tick, and the time to report it.
const TOLERANCE: Duration = Duration::from_millis(150);

/// Starts a broker that leads one partition with this ISR and has appended three records to it.
fn start_leader(isr: &[BrokerId]) -> (Harness, TopicIdPartition) {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    let created = create_topic(key, partition_image(LOCAL_BROKER, 1, 0, isr));
    harness.run(async move {
        broker.send_image(&[0, 1], &[created]).await;
        broker.produce(key, 3, Acks::Leader).await.expect("produce failed");
    });
    (harness, key)
}

fn set_config(harness: &Harness, key: TopicIdPartition, name: &str, value: &str) {
    let changes = vec![(name.to_owned(), Some(value.to_owned()))];
    let event = Event::from(ConfigsSet { resource: ConfigResource::Topic(key.topic_id), changes });
    let broker = harness.broker.clone();
    harness.run(async move { broker.send_delta(1, 3, vec![event]).await });
}

/// Runs the broker for `ms` and returns the sum of a metric's series.
fn metric_after(harness: &Harness, ms: u64, name: &str) -> u64 {
    harness.world.run_for(Duration::from_millis(ms));
    let mut scrape = String::new();
    harness.registry.render(&mut scrape);
    let series = scrape.lines().filter_map(|line| line.strip_prefix(name)).filter(|rest| rest.starts_with([' ', '{']));
    series.map(|rest| rest.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

fn assert_on_time(since: Instant, expected: Duration) {
    let elapsed = now() - since;
    assert!(elapsed >= expected && elapsed <= expected + TOLERANCE, "expected {expected:?}, took {elapsed:?}");
}

#[test]
fn idle_partition_is_visited_only_by_the_sweep() {
    let (harness, key) = start_leader(&BOTH);
    let broker = harness.broker.clone();
    harness.run(async move { drop(broker.fetch(key, 3, replica(1)).await) });
    let settled = metric_after(&harness, 31_000, VISITS);
    assert!((1..=4).contains(&settled), "{settled} visits");
    assert_eq!(metric_after(&harness, 240_000, VISITS) - settled, 4);
}

#[test]
fn partition_of_a_fenced_follower_is_not_read_again_until_it_is_unfenced() {
    const READS: &str = "kafka_server_brokertopicmetrics_totalfetchrequests_total";
    let mut harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    let other_broker =
        |state| Event::from(BrokerStateChanged { broker: OTHER_BROKER, broker_epoch: BrokerEpoch::new(1), state });
    harness.run(async move {
        let created = create_topic(key, partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER]));
        broker.send_image(&[0, 1], &[created, other_broker(BrokerState::Fenced)]).await;
        broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
    });
    harness.world.spawn_client(&harness.machine, async move {
        let peer = client();
        for number in 1..100 {
            let fetch = follower_fetch(key, number, i64::from(number == 2));
            peer.call(&fetch, 17, Duration::from_secs(5)).await.unwrap();
        }
    });
    let reads = metric_after(&harness, 1_000, READS);
    assert!(reads > 0);
    assert_eq!(metric_after(&harness, 5_100, READS), reads);

    let broker = harness.broker.clone();
    let mut control = harness.control.take().unwrap();
    harness.run(async move {
        let unfenced = now();
        broker.send_delta(1, 3, vec![other_broker(BrokerState::Active)]).await;
        let (proposal, _reply) = next_proposal(&mut control).await;
        assert_on_time(unfenced, Duration::ZERO);
        assert_eq!(proposal.isr.len(), 2);
    });
}

#[test]
fn follower_that_stops_fetching_leaves_the_isr_on_time() {
    let (mut harness, key) = start_leader(&BOTH);
    let broker = harness.broker.clone();
    let mut control = harness.control.take().unwrap();
    harness.run(async move {
        sleep(Duration::from_secs(5)).await;
        let caught_up = now();
        broker.fetch(key, 3, replica(1)).await;
        sleep(Duration::from_secs(5)).await;
        broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
        let (proposal, _reply) = next_proposal(&mut control).await;
        assert_on_time(caught_up, test_config().replica.max_lag);
        assert_eq!(proposal.isr.len(), 1);
    });
}

#[test]
fn high_watermark_stops_waiting_for_a_stalled_isr_candidate_on_time() {
    let (mut harness, key) = start_leader(&[LOCAL_BROKER]);
    let broker = harness.broker.clone();
    let mut control = harness.control.take().unwrap();
    harness.run(async move {
        let caught_up = now();
        broker.fetch(key, 3, replica(1)).await;
        let (_, reply) = next_proposal(&mut control).await;
        reply.send(vec![(key, ErrorCode::IneligibleReplica)]).unwrap();
        let response = broker.start_append(1, key, batch(1), Acks::All, Duration::from_secs(50)).await;
        response.await.expect("the shard stopped").remove(0).outcome.expect("produce failed");
        assert_on_time(caught_up, ISR_CANDIDATE_LAG_MAX);
    });
}

#[test]
fn unresolved_proposal_is_followed_by_an_epoch_bump_on_time() {
    let (mut harness, key) = start_leader(&[LOCAL_BROKER]);
    let broker = harness.broker.clone();
    let mut control = harness.control.take().unwrap();
    harness.run(async move {
        let proposed = now();
        broker.fetch(key, 3, replica(1)).await;
        let (_, reply) = next_proposal(&mut control).await;
        reply.send(vec![(key, ErrorCode::None)]).unwrap();
        let (bump, _reply) = next_proposal(&mut control).await;
        assert_on_time(proposed, ISR_PROPOSAL_TIMEOUT);
        assert_eq!(bump.isr.len(), 1);
    });
}

#[test]
fn stalled_leadership_transfer_is_aborted_on_time() {
    let (harness, key) = start_leader(&BOTH);
    let broker = harness.broker.clone();
    harness.run(async move {
        broker.fetch(key, 0, replica(1)).await;
        let started = now();
        let (reply, _drained) = oneshot();
        broker.send(1, ClusterUpdate::PauseAndDrain { reply }).await;
        broker.send(1, ClusterUpdate::Resume).await;
        broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
        assert_on_time(started, TRANSFER_DRAIN_TIMEOUT);
    });
}

#[test]
fn flush_ms_is_honoured_between_ticks() {
    let (harness, key) = start_leader(&[LOCAL_BROKER]);
    assert_eq!(metric_after(&harness, 2_000, SYNCS), 0);
    set_config(&harness, key, "flush.ms", "20");
    let mut syncs = metric_after(&harness, 500, SYNCS);
    assert!(syncs > 0, "the new config applies to records that were already written");
    // The writes fall at different times between two ticks.
    for round in 0..5 {
        let broker = harness.broker.clone();
        harness.run(async move { broker.produce(key, 1, Acks::Leader).await.expect("produce failed") });
        let before = std::mem::replace(&mut syncs, metric_after(&harness, 45, SYNCS));
        assert!(syncs > before, "write {round} was not synced in time");
    }
    assert_eq!(metric_after(&harness, 5_000, SYNCS), syncs, "a log without new records is not synced");
}

#[test]
fn idle_log_rolls_when_segment_ms_expires() {
    let (harness, key) = start_leader(&[LOCAL_BROKER]);
    set_config(&harness, key, "segment.ms", "5000");
    // A rolled segment is synced.
    assert_eq!(metric_after(&harness, 4_500, SYNCS), 0);
    assert!(metric_after(&harness, 1_000, SYNCS) > 0);
    let visits = metric_after(&harness, 1_000, VISITS);
    assert_eq!(metric_after(&harness, 30_000, VISITS), visits, "an empty segment has no deadline");
}

#[test]
fn gauges_follow_retention_of_an_idle_log() {
    let (harness, _) = start_leader(&[LOCAL_BROKER]);
    assert!(metric_after(&harness, 2_000, "kafka_log_log_size") > 0);
    // The records have timestamps from 1970, so the first retention check deletes them.
    assert_eq!(metric_after(&harness, 300_000, "kafka_log_log_size"), 0);
}
