//! Records with missing or far-future timestamps expire, and do not mislead lookups.

use std::time::Duration;

use sakia_io::sim::{run_seeds, sample_seeds};
use sakia_io::{sleep, wall_clock_ms};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST, MAX_TIMESTAMP};

use crate::checkers::checks::RECOVERY_TIMEOUT;
use crate::harness::client::KafkaClient;
use crate::harness::scenario;
use crate::tests::tiered::tier::Fixture;
use crate::workloads::odd_timestamps::{NO_TIMESTAMP, encode};

/// Runs a random scenario with odd timestamps. Every other one has tiered storage.
pub fn run_random(seed: u64) {
    scenario::run(seed, |scenario, random| {
        let scenario = if seed.is_multiple_of(2) { scenario.with_tier(random) } else { scenario };
        scenario.with_odd_timestamps(random)
    });
}

#[test]
#[ignore = "slow"]
fn records_with_odd_timestamps_expire() {
    run_seeds(sample_seeds(1..=4), run_random);
}

#[test]
fn remote_segments_without_timestamps_are_skipped_by_lookups_and_expire_on_time() {
    let fixture = Fixture::new(1, 2, &[("local.retention.ms", "1000"), ("retention.ms", "60000")]);
    let cluster = &fixture.cluster;
    cluster.stop_clients(&fixture.history);
    let kafka = KafkaClient::new("writing", &cluster.hosts());
    // Each batch fills a segment.
    let writing = async move {
        let now_ms = wall_clock_ms() + 1;
        let mut offsets = Vec::new();
        for timestamp_ms in [NO_TIMESTAMP, now_ms, NO_TIMESTAMP, NO_TIMESTAMP] {
            sleep(Duration::from_millis(100)).await;
            offsets.push(kafka.send("cold", &encode(&[timestamp_ms], 19_900)).await);
        }
        (now_ms, offsets[1])
    };
    let written = cluster.run_client(RECOVERY_TIMEOUT, writing);
    let (timestamp_ms, offset) = written.expect("the partition should have a leader");
    let end = fixture.offset(LATEST);
    cluster.world.run_for(Duration::from_secs(10));
    let lookups = [EARLIEST, EARLIEST_LOCAL, MAX_TIMESTAMP, timestamp_ms, timestamp_ms + 1];
    assert_eq!(lookups.map(|lookup| fixture.offset(lookup)), [0, end, offset, offset, -1]);
    cluster.world.run_for(Duration::from_secs(60));
    assert_eq!((fixture.offset(EARLIEST), cluster.tiered_objects()), (end, Vec::new()));
}
