//! Routes the clients of a scenario through relays in their own zones (R34 to R36).

use std::time::Duration;

use sakia_io::sim::Random;

use crate::harness::scenario::{RUN_DURATION, Scenario, Step};
use crate::harness::{MS, SECOND};

pub const RELAY: &str = "remote.wal.relay.enable";

/// Separates the random stream of the relays from that of the rest of a seed's scenario.
const STREAM: u64 = 0x72_656c_6179;

impl Scenario {
    /// Makes the clients of three in seven scenarios use relays. Half of those turn them off and on for one topic.
    pub fn with_random_relays(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        if ![2, 4, 5].contains(&(seed % 7)) {
            return self;
        }
        self.spec.configs.push((RELAY, "true".to_owned()));
        if random.ratio(1, 2) {
            let at = random.duration(&(Duration::ZERO..RUN_DURATION / 2));
            for (at, value) in [(at, "false"), (at + random.duration(&(10 * MS..2 * SECOND)), "true")] {
                let position = self.steps.partition_point(|(other, _)| *other <= at);
                self.steps.insert(position, (at, Step::AlterConfig(RELAY, value)));
            }
        }
        self
    }

    pub fn uses_relays(&self) -> bool {
        self.spec.configs.contains(&(RELAY, "true".to_owned()))
    }
}
