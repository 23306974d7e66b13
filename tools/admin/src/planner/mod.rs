//! Plans the reassignments that balance a cluster, empty a broker or resize a topic. This module performs no I/O.
//!
//! A plan is the result of up to three steps on a `Layout`:
//!
//! 1. `repair` moves replicas off drained brokers, into preferred racks and out of racks that hold too many.
//! 2. `balance` evens out replicas and then leaders, without undoing a repair.
//! 3. `followers` balances a second time by moving whole partitions, which leaves each leader with fewer follower
//!    brokers. It takes that result instead if the downloads that it saves are worth the data that it moves.
//!
//! Each step depends only on the layout that it is given, and runs until it finds nothing more to do. Plans are
//! therefore deterministic, and the plan for the result of a plan is empty.
//!
//! [`watch`] uses the same parts to decide on one small step at a time.

mod balance;
mod followers;
mod layout;
mod repair;
#[cfg(test)]
mod tests;
pub mod watch;

use sakia_metadata::replica_sets::FanOut;

use layout::Layout;

#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// The brokers, ordered by ID. Every replica is on one of them.
    pub brokers: Vec<Broker>,
    pub partitions: Vec<Partition>,
}

#[derive(Clone, Debug)]
pub struct Broker {
    pub id: i32,
    /// Brokers without a rack count as one rack.
    pub rack: Option<String>,
    pub role: Role,
}

/// What a plan may do with a broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The broker may gain and lose replicas.
    Target,
    /// The broker keeps its replicas and gains none.
    Keep,
    /// The broker must lose all its replicas.
    Drain,
}

#[derive(Clone, Debug, Default)]
pub struct Partition {
    pub topic: String,
    pub index: i32,
    /// The IDs of the brokers, with the preferred leader first.
    pub replicas: Vec<i32>,
    /// The size of one replica on disk.
    pub bytes: u64,
    /// The value of the topic's `preferred.leader.racks`.
    pub leader_racks: String,
    /// Whether the followers download the leader's WAL objects.
    pub uses_remote_wal: bool,
    /// Whether the partition must stay as it is, because a reassignment could not complete.
    pub is_pinned: bool,
}

/// The new replicas of one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// The position in [`Cluster::partitions`].
    pub partition: usize,
    pub replicas: Vec<i32>,
}

/// A partition needs a replica on another broker, but every usable broker already has one.
#[derive(PartialEq, Eq, Debug)]
pub struct TooFewBrokers {
    /// The position in [`Cluster::partitions`].
    pub partition: usize,
}

/// Returns the moves that balance the cluster. Replicas on drained brokers move if there is a broker for them.
pub fn rebalance(cluster: &Cluster) -> Vec<Move> {
    let mut layout = Layout::new(cluster);
    repair::drain_brokers(&mut layout);
    repair::follow_racks(&mut layout);
    followers::even_out(layout).moves()
}

/// Returns the moves that empty the drained brokers. No other replica moves, and pinned partitions stay.
///
/// # Errors
/// [`TooFewBrokers`] if a replica must move but every usable broker already has a replica of its partition.
pub fn drain(cluster: &Cluster) -> Result<Vec<Move>, TooFewBrokers> {
    let mut layout = Layout::new(cluster);
    if let Some(partition) = repair::drain_brokers(&mut layout) {
        return Err(TooFewBrokers { partition });
    }
    layout.pin_unchanged();
    balance::even_out_leaders(&mut layout);
    Ok(layout.moves())
}

/// Returns the moves that give each partition of `topic` `factor` replicas. They only add or only remove replicas.
///
/// # Errors
/// [`TooFewBrokers`] if a partition needs another replica but every usable broker already has one.
pub fn resize(cluster: &Cluster, topic: &str, factor: usize) -> Result<Vec<Move>, TooFewBrokers> {
    let mut layout = Layout::new(cluster);
    match repair::resize(&mut layout, topic, factor) {
        Some(partition) => Err(TooFewBrokers { partition }),
        None => Ok(layout.moves()),
    }
}

impl Cluster {
    /// Returns the fan-out of the partitions that use the remote WAL, or `None` if none of them has a follower.
    pub fn fan_out(&self) -> Option<FanOut> {
        let partitions = self.partitions.iter().filter(|partition| partition.uses_remote_wal);
        FanOut::of(partitions.map(|partition| &partition.replicas[..]))
    }

    /// Returns the cluster as it is after `moves`.
    pub fn after(&self, moves: &[Move]) -> Self {
        let mut cluster = self.clone();
        for Move { partition, replicas } in moves {
            cluster.partitions[*partition].replicas.clone_from(replicas);
        }
        cluster
    }
}
