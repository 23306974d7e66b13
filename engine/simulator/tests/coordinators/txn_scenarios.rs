//! Transactional workloads in situations that random scenarios reach too rarely. `txn_checker` checks them.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Random, sample_seeds};
use sakia_protocol::transaction::TransactionVersion;

use crate::checkers::history::History;
use crate::checkers::txn_checker::Outcome;
use crate::faults::config_changes::ConfigChange;
use crate::harness::MS;
use crate::harness::generator::random_txn_loads;
use crate::harness::scenario::{Endpoint, Fault, Step};
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};
use crate::tests::replication::read_replicas;
use crate::workloads::relays::RELAY;
use crate::workloads::txn_workload::{Ending, TxnLoad};

/// Returns a scenario whose other producers write little.
pub fn quiet(brokers: usize, min_isr: MinIsr) -> ScenarioBuilder {
    ScenarioBuilder::new(brokers, min_isr).load(Load { pause: 20 * MS..100 * MS, ..Load::default() })
}

/// Adds the transactional applications of a random scenario.
pub fn with_transactions(builder: ScenarioBuilder, random: &mut Random) -> ScenarioBuilder {
    builder.extend(|scenario| scenario.with_transactions(random_txn_loads(random)))
}

/// Kills one broker after the other, so that partitions and coordinators move and are loaded again.
pub fn with_rolling_kills(mut builder: ScenarioBuilder, brokers: usize, random: &mut Random) -> ScenarioBuilder {
    let mut at = random.within(800..1500);
    while at < 6000 {
        let restart = at + random.within(20..1400);
        builder = builder.during(at..restart, &Fault::Kill(random.index(brokers)));
        at = restart + random.within(600..1200);
    }
    builder
}

/// Brokers are killed while transactions are open and markers are in flight. Segments are small, so that transactions
/// span several of them.
pub fn failovers(random: &mut Random) -> ScenarioBuilder {
    let builder = quiet(2, MinIsr::One).topic_config("internal.segment.bytes", "4000");
    with_transactions(with_rolling_kills(builder, 2, random), random)
}

/// The latency between the brokers varies so much that a marker can overtake the response to a verification.
pub fn verification_races_with_abort(_: &mut Random) -> ScenarioBuilder {
    let endings = &[Ending::AbortWithDelayedBatch, Ending::AbortWithDelayedBatch, Ending::Commit];
    let load = TxnLoad { version: TransactionVersion::V1, timeout: 3000 * MS, endings };
    let delay = Fault::Delay(Endpoint::Broker(0), Endpoint::Broker(1), Duration::ZERO..60 * MS);
    let builder = quiet(2, MinIsr::One).partitions(6).replicas(1).during(0..5000, &delay);
    // With one replica of `__transaction_state`, an abort is committed at once, so its markers are sent without delay.
    builder
        .extend(|scenario| scenario.with_transactions(vec![load; 12]))
        .broker_config("transaction.state.log.replication.factor", "1")
        .broker_config("offsets.topic.replication.factor", "1")
}

/// Consumers that start late read aborted transactions from remote segments.
fn tiered_failovers(random: &mut Random) -> ScenarioBuilder {
    let builder = failovers(random).tiered();
    if random.ratio(1, 2) { builder.topic_config("remote.wal.ack", "object") } else { builder }
}

fn read_replica_faults(random: &mut Random) -> ScenarioBuilder {
    with_transactions(read_replicas::random_faults(random), random)
}

/// Runs a scenario with a few seeds.
pub fn run_seeds(scenario: fn(&mut Random) -> ScenarioBuilder) {
    sakia_io::sim::run_seeds(sample_seeds(1..=8), |seed| {
        scenario(&mut Random::seeded(seed)).run(seed);
    });
}

/// Runs a scenario, and checks that no transaction fails unless it waits for its timeout.
fn run_without_errors(builder: ScenarioBuilder, loads: Vec<TxnLoad>) -> Rc<History> {
    let mut history = None;
    let builder = builder.extend(|scenario| scenario.with_transactions(loads));
    builder.run_with_hook(1, |run| history = Some(run.history.clone()));
    let history = history.expect("the hook should have run");
    for (number, txn) in history.transactions.all.borrow().iter().enumerate() {
        let is_expected = txn.error.is_none() || txn.ending == Ending::CommitAtTimeout;
        assert!(is_expected, "unexpected failure of {}", history.transactions.describe(number));
    }
    history
}

#[test]
#[ignore = "slow"]
fn transactions_end_as_intended_without_faults() {
    let versions = [TransactionVersion::V1, TransactionVersion::V2].repeat(3);
    let loads = versions.into_iter().map(|version| TxnLoad { version, timeout: 1000 * MS, endings: Ending::MIXED });
    let history = run_without_errors(quiet(2, MinIsr::Two), loads.collect());
    let all = history.transactions.all.borrow();
    for ending in Ending::MIXED {
        assert!(all.iter().any(|txn| txn.ending == *ending), "no transaction ended with {ending:?}");
    }
    let committed = all.iter().filter(|txn| txn.outcome == Outcome::Committed).count();
    assert!(committed > 40, "only {committed} transactions were committed");
}

/// The markers are so slow that the first batch of a transaction often arrives before the marker of the previous one.
#[test]
fn marker_of_the_previous_transaction_fails_no_batch() {
    let endings = &[Ending::Commit, Ending::Abort];
    let loads = [TransactionVersion::V1, TransactionVersion::V2].repeat(2).into_iter();
    let loads = loads.map(|version| TxnLoad { version, timeout: 10_000 * MS, endings });
    let delay = Fault::Delay(Endpoint::Broker(0), Endpoint::Broker(1), 20 * MS..30 * MS);
    run_without_errors(quiet(2, MinIsr::Two).during(0..5000, &delay), loads.collect());
}

/// Every change of the address ranges starts a leader epoch, often while a batch waits for its verification (R36).
#[test]
fn new_epoch_of_the_same_leader_fails_no_transaction() {
    let load = TxnLoad { version: TransactionVersion::V1, timeout: 10_000 * MS, endings: &[Ending::Commit] };
    let delay = Fault::Delay(Endpoint::Broker(0), Endpoint::Broker(1), 20 * MS..30 * MS);
    let mut builder = quiet(2, MinIsr::Two).broker_config(RELAY, "true").during(0..5000, &delay);
    let ranges = ["192.168.0.0/24=az1", "192.168.1.0/24=az1"].into_iter().cycle();
    for (at, ranges) in (500..4500).step_by(300).zip(ranges) {
        builder = builder
            .at(at, Step::AlterBrokerConfig(ConfigChange::cluster_default("client.zone.address.ranges", ranges)));
    }
    run_without_errors(builder, vec![load; 8]);
}

#[test]
#[ignore = "slow"]
fn transactions_are_atomic_across_failovers() {
    run_seeds(failovers);
}

#[test]
#[ignore = "slow"]
fn batch_that_is_verified_while_its_transaction_ends_is_never_committed() {
    run_seeds(verification_races_with_abort);
}

#[test]
#[ignore = "slow"]
fn aborted_transactions_stay_hidden_in_tiered_storage() {
    run_seeds(tiered_failovers);
}

#[test]
#[ignore = "slow"]
fn aborted_transactions_stay_hidden_on_read_replicas() {
    run_seeds(read_replica_faults);
}
