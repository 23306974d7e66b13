//! Checks I13 (docs/design/invariants.md): once the faults stop, every client makes progress within [`BOUND`].
//!
//! The clients are those that lived through the faults, with their connections, sessions, epochs and cached metadata.
//! Each one stops after its first success, so a client whose progress depends on the traffic of others is detected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use sakia_io::Instant;
use sakia_store::ownership::log::CHALLENGE_TIMEOUT;
use tracing::info;

use crate::checkers::checks;
use crate::checkers::coverage::{self, Check};
use crate::checkers::history::TopicPartition;
use crate::checkers::txn_checker;
use crate::harness::scenario::{Scenario, Simulation};

/// The longest timeouts and backoffs on the path of a request are about 10 seconds. The bound allows for one of them,
/// and for the failover, the retries and the rebalance that can follow.
const BOUND: Duration = Duration::from_secs(20);

/// Tracks which clients have completed an operation that they began after the last fault.
#[derive(Default)]
pub struct ProgressChecker {
    healed_at: Cell<Option<Instant>>,
    /// The names of the clients that have not.
    pending: RefCell<BTreeSet<String>>,
}

impl ProgressChecker {
    /// Requires progress of the client with this name.
    pub fn watch(&self, client: &str) {
        self.pending.borrow_mut().insert(client.to_owned());
    }

    /// Records that an operation has succeeded.
    pub fn on_success(&self, client: &str, started_at: Instant) {
        if self.healed_at.get().is_some_and(|healed_at| started_at >= healed_at) {
            self.pending.borrow_mut().remove(client);
        }
    }

    /// Returns whether the check waits for this client, which must then continue although the run is ending.
    pub fn is_waiting_for(&self, client: &str) -> bool {
        self.healed_at.get().is_some() && self.pending.borrow().contains(client)
    }

    /// Returns whether the check waits for any client.
    pub fn is_waiting(&self) -> bool {
        self.healed_at.get().is_some() && !self.pending.borrow().is_empty()
    }
}

/// Heals all faults, and requires that within [`BOUND`] every watched client succeeds, every transaction ends, and
/// every consumer receives what was written until then.
///
/// After a power loss of all nodes, the brokers must first challenge the owner of their stores, which adds to the bound.
pub fn check(Simulation { cluster, history, consumers, .. }: &mut Simulation, scenario: &Scenario) {
    let bound = if scenario.has_power_outage() { BOUND + CHALLENGE_TIMEOUT } else { BOUND };
    cluster.heal();
    let progress = &history.progress_checker;
    let healed_at = cluster.world.now();
    progress.healed_at.set(Some(healed_at));
    history.should_stop.set(true);
    let elapsed = || cluster.world.now() - healed_at;
    let partitions: Vec<TopicPartition> = history.partitions.borrow().keys().cloned().collect();
    let fail = |stalled: &str| -> ! {
        panic!(
            "no progress within {bound:?} after the last fault: {stalled}\n{}",
            checks::describe(cluster, &partitions)
        )
    };

    if cluster.world.run_until(bound, |_| !progress.is_waiting()).is_err() {
        let stalled = format!("{:?}", progress.pending.borrow());
        fail(&stalled);
    }
    txn_checker::wait_until_ended(cluster, history, &partitions);
    let ends = checks::high_watermarks(cluster, &partitions);
    if elapsed() > bound {
        fail(&format!("the transactions ended and the leaders responded after {:?}", elapsed()));
    }
    for consumer in consumers {
        let end = ends[consumer.tp()];
        if cluster.world.run_until(bound.saturating_sub(elapsed()), |_| consumer.position.get() >= end).is_err() {
            fail(&format!("{} is at offset {} of {end}", consumer.name(), consumer.position.get()));
        }
    }
    coverage::on_check(Check::Progress);
    info!(elapsed = ?elapsed(), "all clients have made progress");
}
