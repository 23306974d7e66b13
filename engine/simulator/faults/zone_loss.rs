//! Takes down the bucket of a zone, with or without its broker (R31).

use std::time::Duration;

use sakia_io::sim::Random;
use sakia_store::simulated::Availability;

use crate::harness::SECOND;
use crate::harness::cluster::{THREE_BUCKETS, TWO_BUCKETS};
use crate::harness::scenario::{Endpoint, Fault, Scenario, Step, Topic};
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};

/// Separates the random stream of this module from that of the rest of a seed's scenario.
const STREAM: u64 = 0x7a_6f6e_6573;

/// The time in which a broker notices that a bucket works again, and returns to it after its first failover.
pub const FAILBACK_BOUND: Duration = Duration::from_secs(16);

impl Scenario {
    /// Adds the loss of a zone to a third of the scenarios that have a topic with `remote.wal.ack=object`.
    pub fn with_random_zone_loss(self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        if self.is_planned || !self.topics.iter().any(Topic::uses_object_acks) || !random.ratio(1, 3) {
            return self;
        }
        self.with_zone_loss(random)
    }

    /// Gives each zone a bucket, and takes one of them down until about the time at which a broker leaves it. The
    /// zone's broker may fail with it, and the leaving one around that time.
    fn with_zone_loss(mut self, random: &mut Random) -> Self {
        let zones = self.spec.brokers;
        self.spec.configs.push(("remote.wal.storage.url", if zones == 2 { TWO_BUCKETS } else { THREE_BUCKETS }.into()));
        let zone = random.index(zones);
        let lost_at = Duration::from_millis(random.within(300..3000));
        let returns_at = lost_at + Duration::from_millis(random.within(3000..8000));
        let bucket = Fault::ZonalBucket(zone, *random.pick(&[Availability::Down, Availability::Denied]));
        let mut faults = vec![(lost_at..returns_at, bucket.clone())];
        let cut_off = Fault::Disconnect(Endpoint::Broker(zone), Endpoint::Controller);
        let of_broker = [None, Some(Fault::Kill(zone)), Some(Fault::Pause(zone)), Some(cut_off)];
        faults.extend(random.pick(&of_broker).clone().map(|fault| (lost_at..returns_at, fault)));
        if random.ratio(1, 2) {
            let leaving = (zone + zones - 1) % zones;
            let no_responses = Fault::DisconnectOneWay(Endpoint::Controller, Endpoint::Broker(leaving));
            let fault = random.pick(&[Fault::Kill(leaving), Fault::KillActiveController, no_responses]).clone();
            let at = lost_at + Duration::from_millis(random.within(1000..5000));
            faults.push((at..at + Duration::from_millis(random.within(100..1500)), fault));
        }
        for (during, fault) in faults {
            self.steps.extend([(during.start, Step::Inject(fault.clone())), (during.end, Step::Heal(fault))]);
        }
        if random.ratio(1, 4) {
            // This only keeps the load running until the stream has returned.
            self.steps.push((returns_at + FAILBACK_BOUND, Step::Heal(bucket)));
        }
        self.steps.sort_by_key(|(at, _)| *at);
        self
    }
}

/// Loses a zone under a load with several batches in flight, which are not uploaded when the stream is replaced.
pub fn zone_loss_under_load(random: &mut Random) -> ScenarioBuilder {
    let load = Load { leader_writers: 1, in_flight: 3, pause: SECOND / 20..SECOND / 5, ..Load::default() };
    let builder = ScenarioBuilder::new(3, MinIsr::One).topic_config("remote.wal.ack", "object").load(load);
    let builder = builder.replicas(*random.pick(&[1, 2, 3])).broker_config("remote.wal.retention.ms", "2000");
    let builder = if random.ratio(1, 3) { builder.with_ack_switches() } else { builder };
    builder.extend(|scenario| scenario.with_zone_loss(random))
}
