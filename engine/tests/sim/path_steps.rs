//! Steps that a batch takes on its way through the bucket, so that something may go wrong at each: ARCHITECTURE.md numbers them.
//!
//! What brokers, the bucket and clients count is compared after every step of the simulator, so the next thing that happens meets the moment
//! itself: requests under way, answers that nobody has read yet.

use std::time::Duration;

use sakia_engine::server::metrics::BrokerMetrics;
use sakia_remote::cost::Verb;

use crate::checks;
use crate::cluster::Node;
use crate::history::Place;
use crate::scenario::Run;

/// With load and nothing wrong each step is taken many times in it.
const PATIENCE: Duration = Duration::from_secs(5);

/// A step, by what has just been done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathStep {
    /// A leader has a batch in its memory, and begins to write and to lend it.
    Produced,
    /// It has sent an object to the bucket.
    PutSent,
    /// The object stands, and the answer is on its way.
    PutAnswered,
    /// The leader has the answer, and its shards are told.
    Published,
    /// A follower is told where the records lie.
    ReferenceGiven,
    /// It has asked the bucket for them.
    GetSent,
    /// It has them in its log.
    Appended,
    /// The leader knows that whoever confirms has them, and a client knows it, too.
    FetchedBack,
}

impl PathStep {
    /// In their order.
    pub const ALL: [Self; 8] = [
        Self::Produced,
        Self::PutSent,
        Self::PutAnswered,
        Self::Published,
        Self::ReferenceGiven,
        Self::GetSent,
        Self::Appended,
        Self::FetchedBack,
    ];

    /// Lets time pass until a batch takes this step on its way from this one of two brokers to the other.
    pub fn wait_for(self, run: &Run, leader: usize) {
        let led = run.places.iter().find(|place| checks::leader_of(&run.cluster, place) == leader);
        let taken = self.count(run, leader, led.expect("each broker leads a partition"));
        let before = taken();
        let met = run.cluster.world.run_until(PATIENCE, |_| taken() > before);
        met.unwrap_or_else(|stalled| panic!("no batch takes the step {self:?}: {stalled}"));
    }

    /// Something that grows whenever it is taken.
    fn count(self, run: &Run, leader: usize, place: &Place) -> impl Fn() -> u64 {
        let [leader, follower] = [leader, 1 - leader].map(|number| &run.cluster.brokers[number]);
        // One name is one counter: these are those of the processes.
        let [leads, follows] = [leader, follower].map(|node| BrokerMetrics::new(&node.registry));
        let [led, followed] = [&leads, &follows].map(|metrics| metrics.replicas.of_topic(&place.0));
        let asked = move |node: &Node, verb| run.cluster.bucket.requests(&node.machine.name(), verb);
        move || match self {
            Self::Produced => led.bytes_in.value(),
            Self::PutSent => asked(leader, Verb::Put).sent,
            Self::PutAnswered => asked(leader, Verb::Put).carried_out,
            Self::Published => leads.remote_wal.objects.value(),
            Self::ReferenceGiven => leads.replicas.references_out.value(),
            Self::GetSent => asked(follower, Verb::Get).sent,
            Self::Appended => followed.wal_bytes_in.value(),
            Self::FetchedBack => {
                u64::try_from(run.history.with(place, |known| known.committed.len())).expect("usize fits u64")
            }
        }
    }
}
