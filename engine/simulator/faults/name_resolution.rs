//! Makes name resolution slow on all nodes for a whole run. Established connections hide a shorter fault.

use std::time::Duration;

use sakia_io::sim::{NameService, Random};

use crate::harness::cluster::Cluster;
use crate::harness::scenario::{Scenario, Step};

/// Separates the random stream of this module from that of the rest of a seed's scenario.
const STREAM: u64 = 0x6c6f_6f6b_7570;

/// What the C library makes of two name servers of which the first is down.
pub const FIRST_SERVER_DOWN: NameService = NameService::Slow(Duration::from_secs(5));

/// Returns the name service of a sixth of the seeds, whose lookups are slow.
pub fn slow_name_service(seed: u64) -> Option<NameService> {
    let random = &mut Random::seeded(seed ^ STREAM);
    if !random.ratio(1, 6) {
        return None;
    }
    let overloaded = NameService::Slow(random.duration(&(Duration::from_millis(10)..Duration::from_secs(2))));
    Some(if random.ratio(2, 3) { FIRST_SERVER_DOWN } else { overloaded })
}

impl Scenario {
    /// Makes every lookup slow in a sixth of the scenarios. Processes that restart have to begin with an empty cache.
    pub fn with_random_slow_lookups(mut self, seed: u64) -> Self {
        if let Some(service) = slow_name_service(seed) {
            self.steps.insert(0, (Duration::ZERO, Step::SetNameService(service)));
        }
        self
    }

    /// Returns how long a lookup takes.
    pub fn lookup_latency(&self) -> Duration {
        let latency = self.steps.iter().find_map(|(_, step)| match step {
            Step::SetNameService(NameService::Slow(latency)) => Some(*latency),
            _ => None,
        });
        latency.unwrap_or_default()
    }
}

impl Cluster {
    /// Sets the name service of all brokers and controllers. [`Cluster::heal`] does not reset it.
    pub fn set_name_service(&self, service: NameService) {
        for node in self.brokers.iter().chain(&self.controllers) {
            self.world.network().set_name_service(&node.machine, service);
        }
    }
}
