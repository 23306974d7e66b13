//! Disks that run short of space, which makes brokers evict tiered segments, and disks that fill up.

use std::time::Duration;

use sakia_io::sim::Random;

use crate::harness::scenario::{Fault, RUN_DURATION, Scenario, Step, TIERED_TOPIC};

/// Separates the random stream of these faults from that of the rest of a seed's scenario.
const STREAM: u64 = 0x0073_7061_6365;

impl Scenario {
    /// In half of the scenarios with a tiered topic, leaves it to eviction to delete that topic's local segments. In an
    /// eighth of the scenarios, fills one disk.
    pub fn with_random_disk_pressure(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        let mut faults = Vec::new();
        if let Some(topic) = self.topics.iter_mut().find(|topic| topic.name == TIERED_TOPIC)
            && random.ratio(1, 2)
        {
            topic.set("local.retention.bytes", "-2");
            faults.extend((0..self.spec.brokers).filter(|_| random.ratio(2, 3)).map(Fault::LowSpace));
        }
        if !self.is_planned && !self.has_power_outage() && !self.has_takeovers() && random.ratio(1, 8) {
            faults.push(Fault::FullDisk(random.index(self.spec.brokers)));
        }
        for fault in faults {
            let at = random.duration(&(Duration::ZERO..RUN_DURATION));
            let until = at + Duration::from_millis(random.within(500..3000));
            self.steps.extend([(at, Step::Inject(fault.clone())), (until, Step::Heal(fault))]);
        }
        self.steps.sort_by_key(|(at, _)| *at);
        self
    }
}
