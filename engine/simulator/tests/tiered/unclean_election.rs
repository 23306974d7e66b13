//! An unclean election makes a partition end inside a remote segment.

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::list_offsets::{EARLIEST_LOCAL, LATEST};
use sakia_protocol::transaction::TxnResult;
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::harness::SECOND;
use crate::harness::client::IsolationLevel;
use crate::harness::open_transaction::OpenTransaction;
use crate::tests::object_ack::missing_objects::{elect_unclean, remove_checkpoints};
use crate::tests::tiered::tier::Fixture;
use crate::workloads::producer;

/// Writes `count` batches of 3 KB, of which a segment holds six.
fn fill(fixture: &Fixture, count: usize) {
    fixture.cluster.with_client("fill", async move |kafka| {
        let text = Bytes::from(format!("fill:0 {}", "x".repeat(3000)));
        let batch = producer::encode(BatchBuilder::new(Compression::None), &[text]);
        for _ in 0..count {
            kafka.send("cold", &batch).await;
        }
    });
}

fn last_stable_offset(fixture: &Fixture) -> i64 {
    fixture.cluster.with_client("reader", async move |kafka| {
        // Each attempt asks the next broker, and one of them is down.
        while kafka.refresh(&["cold"]).await.is_err() {}
        kafka
            .offset_with_isolation("cold", 0, LATEST, IsolationLevel::ReadCommitted)
            .await
            .expect("request should succeed")
    })
}

/// R29: First the old leader truncates to an offset below its local log. Then an empty replica follows that broker, and
/// starts after a remote segment whose end the election has discarded. Finally, a leader in object mode does so.
#[test]
pub fn truncation_into_remote_segment_keeps_producer_state() {
    let configs = [("remote.wal.storage.enable", "false"), ("min.insync.replicas", "1")];
    let mut fixture = Fixture::idle(1, 3, 2, &configs, &[("remote.log.metadata.topic.replication.factor", "3")]);
    let partitions = [fixture.tp.clone()];
    // The first batch is in the snapshot of an earlier segment, and the second one has to be replayed.
    let batches = [fixture.idempotent_batch(), fixture.idempotent_batch()];
    let discarded = fixture.idempotent_batch();
    let first = fixture.send(&batches[0]);
    fill(&fixture, 8);
    let second = fixture.send(&batches[1]);
    let transaction = OpenTransaction::begin(&fixture.cluster, fixture.tp.clone(), "app:0 open");
    let unstable = transaction.offset;
    let (old_leader, stale) = fixture.leader_and_follower();
    let end = fixture.offset(LATEST);
    fixture.cluster.world.run_for(SECOND);
    fixture.cluster.crash_broker(stale, Crash::Kill);
    transaction.end(&fixture.cluster, TxnResult::Abort);
    fixture.send(&discarded);
    fill(&fixture, 30);
    fixture.wait_for_local_start(end);
    fixture.cluster.crash_broker(old_leader, Crash::Kill);
    fixture.cluster.start_broker(stale);
    fixture.cluster.world.run_for(5 * SECOND);
    assert_eq!(elect_unclean(&fixture.cluster, &fixture.tp), ErrorCode::None);
    assert_eq!(fixture.offset(LATEST), end);

    let assert_state = |fixture: &mut Fixture, leader: usize| {
        checks::wait_full_isr(&fixture.cluster, &partitions);
        fixture.cluster.crash_broker(leader, Crash::Kill);
        assert_eq!(batches.each_ref().map(|batch| fixture.send(batch)), [first, second], "a retry was appended again");
        assert_eq!(last_stable_offset(fixture), unstable, "the election has discarded the marker");
        assert_eq!(fixture.offset(EARLIEST_LOCAL), end);
        assert_eq!(fixture.offset(LATEST), end);
    };
    // The replica waits for the store instead of continuing without the state.
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Down);
    fixture.cluster.start_broker(old_leader);
    fixture.cluster.world.run_for(10 * SECOND);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Up);
    assert_state(&mut fixture, stale);
    fixture.cluster.lose_disk(stale);
    fixture.cluster.start_broker(stale);
    assert_state(&mut fixture, old_leader);

    fixture.cluster.start_broker(old_leader);
    fixture.alter("remote.wal.storage.enable", "true");
    fixture.alter("remote.wal.ack", "object");
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(fixture.send(&discarded), end, "a discarded batch is not a duplicate");
    fixture.cluster.world.run_for(5 * SECOND);
    fixture.cluster.lose_disk(old_leader);
    fixture.cluster.lose_disk(stale);
    remove_checkpoints(&fixture.cluster);
    fixture.cluster.start_missing();
    checks::wait_full_isr(&fixture.cluster, &partitions);
    assert_eq!(batches.each_ref().map(|batch| fixture.send(batch)), [first, second], "a retry was appended again");
    assert_eq!(last_stable_offset(&fixture), unstable);
}
