//! The steps of a batch on the remote WAL write path (docs/design/write-path.md), so that a test can inject a fault at
//! each.
//!
//! The metrics of brokers, object store and clients are compared after every simulator step. The fault therefore hits
//! the exact moment, with requests still in flight and responses not yet read.

use std::time::Duration;

use sakia_broker::server::metrics::BrokerMetrics;
use sakia_remote::cost::Verb;
use usize_cast::FromUsize;

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::cluster::Node;
use crate::harness::scenario::Simulation;

/// Under load and without faults, every step occurs many times within this timeout.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A step of the write path, named after what has just happened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathStep {
    /// The leader has the batch in memory, and starts to write it and to enqueue it for upload.
    Produced,
    /// The leader has sent the PUT request.
    PutSent,
    /// The object is stored, and the PUT response is in flight.
    PutCompleted,
    /// The leader has received the PUT response and notified its shards.
    Published,
    /// The leader has sent the object reference to a follower.
    ReferenceSent,
    /// The follower has sent the GET request.
    GetSent,
    /// The follower has appended the records to its log.
    Appended,
    /// The records are committed, and a client has observed that.
    Committed,
}

impl PathStep {
    /// All steps, in order.
    pub const ALL: [Self; 8] = [
        Self::Produced,
        Self::PutSent,
        Self::PutCompleted,
        Self::Published,
        Self::ReferenceSent,
        Self::GetSent,
        Self::Appended,
        Self::Committed,
    ];

    /// Runs the simulation until a batch from broker `leader` reaches this step. The cluster must have two brokers.
    pub fn wait_for(self, run: &Simulation, leader: usize) {
        let led = run.partitions.iter().find(|tp| checks::leader_of(&run.cluster, tp) == leader);
        let counter = self.count(run, leader, led.expect("each broker leads a partition"));
        let before = counter();
        let met = run.cluster.world.run_until(TIMEOUT, |_| counter() > before);
        met.unwrap_or_else(|stalled| panic!("no batch reached step {self:?}: {stalled}"));
    }

    /// Returns a counter that increases whenever a batch reaches this step.
    fn count(self, run: &Simulation, leader: usize, tp: &TopicPartition) -> impl Fn() -> u64 {
        let [leader, follower] = [leader, 1 - leader].map(|number| &run.cluster.brokers[number]);
        // Metrics are registered by name, so these handles refer to the running brokers' counters.
        let [leader_metrics, follower_metrics] = [leader, follower].map(|node| BrokerMetrics::new(&node.registry));
        let [led, followed] = [&leader_metrics, &follower_metrics].map(|metrics| metrics.replicas.for_topic(&tp.0));
        let requests = move |node: &Node, verb| run.cluster.bucket.requests(&node.machine.name(), verb);
        move || match self {
            Self::Produced => led.bytes_in.value(),
            Self::PutSent => requests(leader, Verb::Put).sent,
            Self::PutCompleted => requests(leader, Verb::Put).executed,
            Self::Published => leader_metrics.remote_wal.objects.value(),
            Self::ReferenceSent => leader_metrics.replicas.references_out.value(),
            Self::GetSent => requests(follower, Verb::Get).sent,
            Self::Appended => followed.wal.bytes_in.value(),
            Self::Committed => u64::from_usize(run.history.with(tp, |known| known.committed.len())),
        }
    }
}
