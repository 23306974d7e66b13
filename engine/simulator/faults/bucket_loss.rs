//! Cuts one broker off the bucket for so long that it transfers its leaderships.

use std::time::Duration;

use sakia_io::sim::Random;

use crate::harness::SECOND;
use crate::harness::scenario::{Fault, Scenario, Step};

impl Scenario {
    /// In some scenarios with `remote.wal.ack=object`, cuts one broker off the bucket until about the time at which it
    /// hands over its partitions. A broker may be killed around that time.
    pub fn with_random_bucket_loss(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ 0x6275_636b_6574);
        if self.is_planned || !self.topics.iter().any(|topic| topic.uses_object_acks()) || !random.ratio(1, 4) {
            return self;
        }
        let mut ms = |range| Duration::from_millis(random.within(range));
        let from = ms(300..3000);
        let until = ms(9000..13_000);
        let killed_at = ms(8000..12_000);
        let fault = Fault::BucketDownFor(random.index(self.spec.brokers));
        self.steps.extend([(from, Step::Inject(fault.clone())), (until, Step::Heal(fault))]);
        if random.ratio(1, 2) {
            let kill = Fault::Kill(random.index(self.spec.brokers));
            self.steps.extend([(killed_at, Step::Inject(kill.clone())), (killed_at + SECOND, Step::Heal(kill))]);
        }
        self.steps.sort_by_key(|(at, _)| *at);
        self
    }
}
