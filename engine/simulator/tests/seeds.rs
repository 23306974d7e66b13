//! Random scenarios, one per seed. The remainder of the seed modulo 8 selects the kind:
//!
//! | Remainder | Scenario |
//! | --- | --- |
//! | 0 | A case of the failover matrix. |
//! | 4 | A long scenario (`large_scenarios`). |
//! | 7 | A wide scenario. Its focus changes with each such seed. |
//! | Others | A small scenario, which has a tiered topic if the remainder is 6. |
//!
//! Half of the small scenarios add transactions, and half add a compacted topic.
//! Half of them have the default replication settings, with which brokers switch between the bucket and the network.
//! A quarter have small memory pools, and clients that exhaust them.
//! In three of seven, clients use relays. In a sixth, name resolution is slow. A third have a real store.
//! A third have a share group, and a quarter a streams group.
//! Some with backups end with a clone, a rollback or a restore beside the running cluster.
//! All vary the settings of their clients and add a consumer group. Every seed checks that clients make progress.
//!
//! `SAKIA_SIM_SEEDS` sets the number of seeds (default 50) and `SAKIA_SIM_START` the first one (default 1). No other
//! test reads these two variables. `SAKIA_SIM_SEED` replays a single seed with logging enabled. A run of several seeds
//! ends with a table of the checks and rules that they have reached.

use std::io::Write;
use std::panic::{catch_unwind, resume_unwind};
use std::sync::Mutex;

use sakia_io::sim::{Random, env_u64, run_seeds, sample_seeds};
use usize_cast::{FromUsize, IntoUsize};

use crate::checkers::coverage::{self, Report};
use crate::harness::large_scenarios::Focus;
use crate::harness::scenario::{self, Scenario, Simulation};
use crate::tests::failover::failover_matrix;
use crate::tests::object_ack::restore::second_owners::{run_after_scenario, second_owner_of};

/// Seeds that run in addition to the configured range, one of them in the gate. Add every seed that exposes a bug.
///
/// Seed 14 exposed no bug, but combines tiered storage with greedy clients. Seed 773 expires tombstones twice, the
/// second time with a lower bound, and seed 100290 just after a roll. In seed 101653, a read replica deletes a log and
/// creates it again. In seed 600981, a broker is killed while it creates a log under the name of a deleted one. In
/// seed 601629, a follower compacts a segment that is below its log start offset. In seed 54, batches are corrupted on
/// their way from a relay and to a dead-letter queue. In seed 67, a relayed producer with `acks=0` reconnects while its
/// batches are in the bucket. In
/// seed 900766, a new replica of a tiered partition is killed while it resets its log, and then becomes the leader. In
/// seed 900957, a stand-in acknowledges the retry of a batch that it has not yet backfilled. In seed 903243, the
/// network delivers a request with `acks=0` after its relay has stopped. In seed 8521, a broker stops itself and then
/// recovers a transaction marker above its high watermark. In seed 30046, a new leader replays three WAL epochs of one
/// stream. In seed 30354, a relay returns soon after it has rejected a batch. In seed 50038, a retry is acknowledged
/// after its batch has been tiered. In seed 15828599, a backfill begins and is discarded between two checks. In
/// seed 1283048350, a moved replica is deleted while the only other copy is on an unmounted volume. In seed 1283048603,
/// a broker with a slow disk stops with many unwritten segments. In seed 3164109854, garbage collection polls closed
/// streams. In seed 3471683279, the partitions of a lagging follower cross a gap in the WAL at different times. In
/// seed 1021651695, they start to catch up at three different times, the last ones after a truncation. In
/// seed 1021651893, a partition is taken over after a reassignment has lowered its replication factor. In
/// seed 1067195731, a new leader scans three streams twice, because its logs are far behind. In seed 3469588311, a new
/// replica fetches from a backfilling leader that does not know it yet. In seed 3469588508, a consumer that fetches
/// every four seconds has fallen behind into tiered storage. In seed 2747746286, a deposed leader publishes a short
/// remote segment after its successor has published a longer one at the same offset. In seed 2747746473, a failover in
/// object mode waits for a WAL bucket with high latency. In seed 2200515034, a broker recovers from two failovers at
/// once, and both scan the same stream. In seed 4010022588, a replica is removed and added again between two checks.
/// In seeds 749167017 and 749167046, all nodes lose power in the last step, and writes wait for the challenge. In
/// seed 2654408733, a check falls between the deletion of a partly backfilled log and that of its marker. In
/// seed 2839792627, a cluster that was stopped for a copy of its volumes needs more than two seconds to start again. In
/// seed 1155555428, deletions are slow while a new leader resets its log with the snapshot of many producers. In
/// seed 3717424715, the ISR shrinks while the records of an overfilled partition are read back. In
/// seed 552038163, a broker boots with a full disk. In seed 552038949, a consumer relies on a recovered marker that is
/// truncated later. In seed 4023686950, a remote segment ends with a transaction marker. In seed 4023687246, a long
/// backlog of remote segments expires while the metadata topic has two leaders. In seed 2953220410, a tombstone expires
/// on a leader before a share group reaches it, and the next leader still has it.
const REGRESSION_SEEDS: &[u64] = &[
    14,
    54,
    67,
    773,
    4190,
    8521,
    30_046,
    30_354,
    50_038,
    100_290,
    101_653,
    600_981,
    601_629,
    810_147,
    900_766,
    900_957,
    903_243,
    15_828_599,
    552_038_163,
    552_038_949,
    749_167_017,
    749_167_046,
    1_021_651_695,
    1_021_651_893,
    1_067_195_731,
    1_155_555_428,
    1_283_048_350,
    1_283_048_603,
    2_200_515_034,
    2_654_408_733,
    2_747_746_286,
    2_747_746_473,
    2_839_792_627,
    2_953_220_410,
    3_164_109_854,
    3_469_588_311,
    3_469_588_508,
    3_471_683_279,
    3_717_424_715,
    4_010_022_588,
    4_023_686_950,
    4_023_687_246,
];

/// Returns all `cases` in the long tier. The gate runs one of them, which it selects like a seed.
pub fn sample_cases<T>(cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    let cases = Vec::from_iter(cases);
    let selected = sample_seeds(1..=u64::from_usize(cases.len()));
    (1..).zip(cases).filter(move |(number, _)| selected.contains(number)).map(|(_, case)| case)
}

/// The kind of scenario that a seed selects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ScenarioKind {
    Failover,
    Long,
    Wide(Focus),
    Small { is_tiered: bool },
}

impl ScenarioKind {
    pub fn of(seed: u64) -> Self {
        match seed % 8 {
            0 => Self::Failover,
            4 => Self::Long,
            7 => Self::Wide(Focus::ALL[(seed / 8).into_usize() % Focus::ALL.len()]),
            remainder => Self::Small { is_tiered: remainder == 6 },
        }
    }
}

/// Runs the scenario that `seed` selects and returns the hash of its trace.
pub fn run(seed: u64) -> u64 {
    match ScenarioKind::of(seed) {
        ScenarioKind::Failover => failover_matrix::run(seed),
        ScenarioKind::Long => scenario::run_with(seed, &Scenario::generate_long(seed), Simulation::start_load),
        ScenarioKind::Wide(focus) => {
            scenario::run_with(seed, &Scenario::generate_wide(seed, focus), Simulation::start_load)
        }
        ScenarioKind::Small { is_tiered } => {
            let scenario = small_scenario(seed, is_tiered);
            let cluster = scenario::run_and_keep_cluster(seed, &scenario, Simulation::start_load).cluster;
            let hash = cluster.world.trace_hash();
            if let Some(second) = second_owner_of(seed, &scenario) {
                run_after_scenario(cluster, second);
            }
            hash
        }
    }
}

pub fn small_scenario(seed: u64, is_tiered: bool) -> Scenario {
    let random = &mut Random::seeded(seed).fork();
    let scenario = Scenario::generate(random);
    let scenario = if is_tiered { scenario.with_tier(random) } else { scenario };
    let scenario = scenario.with_random_read_replica(random).with_random_workloads(random);
    let scenario = scenario.with_random_clients(seed);
    let scenario = scenario.with_random_config_changes(seed).with_random_reassignments(seed);
    let scenario = scenario.with_random_power_outages(seed).with_random_odd_timestamps(seed);
    let scenario = scenario.with_random_mirror(seed).with_random_lag_queries(seed);
    let scenario = scenario.with_random_bucket_loss(seed).with_random_quorum_changes(seed);
    let scenario = scenario.with_random_backups(seed).with_random_default_replication(seed);
    let scenario = scenario.with_random_greedy_clients(seed).with_random_zone_loss(seed);
    let scenario = scenario.with_random_takeovers(seed).with_random_relays(seed);
    let scenario = scenario.with_random_slow_lookups(seed).with_random_store(seed);
    let scenario = scenario.with_random_disk_pressure(seed);
    // These depend on the faults above, and add topics that would not survive a power outage.
    let scenario = if scenario.has_power_outage() || scenario.has_takeovers() {
        scenario
    } else {
        scenario.with_random_volume_faults(seed).with_random_unresponsive_broker(seed)
    };
    scenario.with_random_streams_group(seed).with_random_share_group(seed)
}

#[test]
#[expect(clippy::print_stderr, reason = "the trace hash shows whether a replay is identical")]
fn random_scenarios_never_lose_duplicate_or_reorder_records() {
    if let Some(seed) = env_u64("SAKIA_SIM_SEED") {
        let hash = run(seed);
        eprintln!("seed {seed} passed with trace hash {hash:016x}");
        return;
    }
    let first = env_u64("SAKIA_SIM_START").unwrap_or(1);
    let seeds = first..=first + env_u64("SAKIA_SIM_SEEDS").unwrap_or(50) - 1;
    let report = Mutex::new(Report::default());
    let check = |seed: u64| {
        let reached = coverage::measure(|| {
            run(seed);
        });
        report.lock().expect("lock is not held while a seed runs").add(reached);
    };
    let outcome = catch_unwind(|| {
        for &seed in sample_cases(REGRESSION_SEEDS) {
            if !seeds.contains(&seed) {
                run_seeds(seed..=seed, check);
            }
        }
        run_seeds(seeds, check);
    });
    // The test harness shows what `eprintln!` prints only if the test fails.
    let report = report.lock().expect("lock is not held while a seed runs").to_string();
    std::io::stderr().write_all(report.as_bytes()).expect("stderr is writable");
    outcome.unwrap_or_else(|panic| resume_unwind(panic));
}

#[test]
#[ignore = "slow"]
fn scenarios_with_default_replication_switch_in_both_directions_and_for_a_limited_producer() {
    let mut has_switched_back = false;
    let mut has_bypassed = false;
    let has_seen_both = (1..=30).any(|seed| {
        let random = &mut Random::seeded(seed).fork();
        let scenario = Scenario::generate(random).with_default_replication(random);
        let cluster = scenario::run_and_keep_cluster(seed, &scenario, Simulation::start_load).cluster;
        // A broker starts with direct replication, so its second switch returns to that.
        has_switched_back |= cluster.brokers.iter().any(|it| it.metric("sakia_wal_adaptive_switches_total", "") >= 2);
        has_bypassed |= cluster.metric("sakia_wal_bypassed_bytes_total", "") > 0;
        println!("after seed {seed}: {has_switched_back}, {has_bypassed}");
        has_switched_back && has_bypassed
    });
    assert!(has_seen_both);
}

#[test]
#[ignore = "slow"]
fn same_seed_produces_same_trace() {
    let first: Vec<u64> = sample_seeds(1..=7).map(run).collect();
    let again: Vec<u64> = sample_seeds(1..=7).map(run).collect();
    assert_eq!(first, again);
}
