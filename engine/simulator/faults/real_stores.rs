//! WAL buckets with the latency, the limits and the routine faults of real object stores.

use sakia_io::sim::Random;
use sakia_remote::profile::StoreProfile;

use crate::harness::scenario::Scenario;

/// Separates the random stream of the store from that of the rest of the scenario.
const STREAM: u64 = 0x73_746f_7265;

impl Scenario {
    /// Gives a third of the seeds a real store.
    pub fn with_random_store(self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        if random.ratio(1, 3) { self.with_real_store(random) } else { self }
    }

    /// Draws one of the profiles, and makes it three times slower in a quarter of the cases.
    pub fn with_real_store(mut self, random: &mut Random) -> Self {
        let (_, profile) = *random.pick(&StoreProfile::NAMED);
        self.spec.wal_store = profile.slowed(if random.ratio(1, 4) { 3 } else { 1 });
        self
    }
}
