//! Generates scenarios with the size or the age of a real cluster. Both kinds start from a scenario of `generator`, and
//! so combine only faults that every acknowledged record must survive.
//!
//! A wide scenario has up to 9 brokers that share zones, up to 8 shards, tens of partitions and hundreds of producers.
//! A long scenario has the default timeouts, faults of up to 100 seconds and retention, and runs for several minutes.

use std::ops::Range;
use std::time::Duration;

use sakia_io::sim::Random;
use usize_cast::IntoUsize;

use crate::harness::scenario::{Endpoint, Fault, RUN_DURATION, Scenario, Step, TIERED_TOPIC, Topic};
use crate::harness::{MS, SECOND};
use crate::workloads::fleet::{Delivery, Fleet};
use crate::workloads::relays::RELAY;

/// The time for which a wide scenario builds up state before its random faults begin.
const WARM_UP: Duration = Duration::from_secs(3);

/// Bounds the cost of a wide scenario, which grows with the number of simulated threads.
const CLUSTER_SHARDS_MAX: usize = 32;

/// How much slower than in a small scenario the steps of a long one follow each other.
const SLOW_MOTION: u32 = 40;

/// Makes retention delete several segments of several blocks at each check.
const SMALL_SEGMENTS: (&str, &str) = ("internal.segment.bytes", "10000");

/// The dimension in which a wide scenario is largest. A run in which all of them are large would take too long.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Focus {
    /// Hundreds of producers on any size of cluster, beside transactions, compaction and retention.
    Mixed,
    /// More producer state than its memory pool holds, and retries after a failover.
    ProducerState,
    /// The takeover of tens of partitions with one replica and `remote.wal.ack=object`.
    Takeover,
    /// Clean restarts in zones with several brokers, which change the routes of clients that use relays.
    Relays,
}

impl Focus {
    pub const ALL: [Self; 4] = [Self::Mixed, Self::ProducerState, Self::Takeover, Self::Relays];
}

impl Scenario {
    pub fn generate_wide(seed: u64, focus: Focus) -> Self {
        let random = &mut Random::seeded(seed).fork();
        let brokers = match focus {
            Focus::Mixed => random.within(3..10),
            Focus::ProducerState => 3,
            Focus::Takeover => random.within(3..5),
            Focus::Relays => random.within(6..10),
        };
        let mut scenario = Self::generate_with_brokers(brokers.into_usize(), random).with_random_hardware(8, random);
        if focus == Focus::Mixed {
            scenario = scenario.with_random_read_replica(random).with_random_workloads(random);
        }
        scenario = match focus {
            Focus::Mixed => scenario.with_mixed_fleets(random),
            Focus::ProducerState => scenario.with_large_producer_state(random),
            Focus::Takeover => scenario.with_many_sole_replicas(random),
            Focus::Relays => scenario.with_relayed_fleets(random),
        };
        scenario = scenario.with_random_clients(seed).with_random_config_changes(seed).with_random_reassignments(seed);
        scenario = scenario.with_random_quorum_changes(seed).with_random_backups(seed);
        if focus != Focus::Relays {
            scenario = scenario.with_random_relays(seed);
        }
        if focus == Focus::Mixed {
            scenario = scenario.with_random_default_replication(seed);
        }
        scenario.steps.iter_mut().for_each(|(at, _)| *at += WARM_UP);
        scenario.duration = WARM_UP + RUN_DURATION;
        scenario.add_faults_of(focus, random);
        let scenario = scenario.with_random_slow_deletions(random).with_random_slow_lookups(seed);
        if focus == Focus::Mixed { scenario.with_random_share_group(seed) } else { scenario }
    }

    pub fn generate_long(seed: u64) -> Self {
        let random = &mut Random::seeded(seed).fork();
        let brokers = random.within(3..7).into_usize();
        let mut small = Self::generate_with_brokers(brokers, random).with_random_hardware(2, random);
        small.topics.iter_mut().for_each(|topic| topic.partitions *= 3);
        let topics: Vec<String> = small.topics.iter().map(|topic| topic.name.clone()).collect();
        let mut aging = Vec::new();
        if random.ratio(1, 2) {
            small = small.with_tier(random);
            small.spec.configs.push(("remote.log.manager.task.interval.ms", "5000".to_owned()));
            aging.push(TIERED_TOPIC.to_owned());
        }
        // The workloads of a small scenario are too busy to run for minutes, so fleets take their place.
        let mut scenario = Self {
            churn: None,
            commits: false,
            sends_corrupt_batches: false,
            runs_elections: false,
            ack_switch_topic: None,
            checks_progress: true,
            ..small
        };
        scenario.spec.has_default_timeouts = true;
        scenario.spec.configs.extend([
            ("leader.imbalance.check.interval.seconds", random.pick(&["30", "300"]).to_string()),
            ("log.retention.check.interval.ms", "10000".to_owned()),
            ("remote.wal.retention.ms", "60000".to_owned()),
            ("remote.wal.object.move.after.ms", random.pick(&["30000", "300000"]).to_string()),
            (RELAY, random.ratio(1, 3).to_string()),
        ]);
        // With a wrong clock, the checker could not tell which records may have expired.
        let has_wrong_clock = scenario
            .steps
            .iter()
            .any(|(_, step)| matches!(step, Step::Inject(Fault::ClockJump(..) | Fault::ClockDrift(..))));
        let limit = if has_wrong_clock || random.ratio(1, 2) { "retention.bytes" } else { "retention.ms" };
        aging.push(scenario.add_topic("expiring", 3, 2, &[(limit, "30000"), SMALL_SEGMENTS]));
        scenario.fleets = vec![
            idempotent_fleet(&topics, random.within(20..60), 4, 20 * SECOND..60 * SECOND),
            at_most_once_fleet(&topics, 2, 2 * SECOND..6 * SECOND, random),
            // Batches of more than 4 KiB bypass the small journal, and so depend on the write lock of their log.
            Fleet { value_bytes: 1000..6000, ..idempotent_fleet(&aging, 3, 3, 2 * SECOND..5 * SECOND) },
        ];
        scenario = scenario.with_random_config_changes(seed).with_random_reassignments(seed);
        scenario = scenario.with_random_backups(seed).with_random_default_replication(seed);
        scenario.steps.iter_mut().for_each(|(at, _)| *at = 30 * SECOND + *at * SLOW_MOTION);
        // Clients and brokers need more than one of their 30-second timeouts to get over the last fault.
        let last_step = scenario.steps.last().map_or(Duration::ZERO, |(at, _)| *at);
        scenario.duration = last_step + 80 * SECOND;
        scenario.with_random_slow_deletions(random).with_random_slow_lookups(seed)
    }

    /// Draws the zones and the number of shards. Half of the clusters get a real store.
    fn with_random_hardware(mut self, shards_max: usize, random: &mut Random) -> Self {
        let spec = &mut self.spec;
        spec.zones = Some(*random.pick(&[2, 3, 3]));
        spec.shards = 1 + random.index(shards_max.min(CLUSTER_SHARDS_MAX / spec.brokers));
        // The checkers read the journals of all shards.
        spec.configs.push(("log.journal.bytes", "65536".to_owned()));
        if random.ratio(1, 2) {
            self = self.with_real_store(random);
        }
        self
    }

    /// Makes the deletions of all brokers slow from the start, in half of the scenarios.
    fn with_random_slow_deletions(mut self, random: &mut Random) -> Self {
        if random.ratio(1, 2) {
            let delay = random.duration(&(SECOND / 2..4 * SECOND));
            let inject = |broker| (Duration::ZERO, Step::Inject(Fault::SlowDeletions(broker, delay)));
            self.steps.splice(..0, (0..self.spec.brokers).map(inject));
        }
        self
    }

    /// Adds a topic that survives the same faults as the others, and returns its name.
    fn add_topic(&mut self, name: &str, partitions: u64, replicas: i16, configs: &[(&'static str, &str)]) -> String {
        let mut configs: Vec<_> = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        if replicas > 1 {
            configs.push(("min.insync.replicas", self.default_min_isr()));
        }
        let partitions = i32::try_from(partitions).expect("there are few partitions");
        self.topics.push(Topic { name: name.to_owned(), partitions, replicas, configs });
        name.to_owned()
    }

    fn with_mixed_fleets(mut self, random: &mut Random) -> Self {
        let ack = ("remote.wal.ack", *random.pick(&["replica", "object"]));
        let wide = self.add_topic("wide", random.within(10..40), *random.pick(&[2, 3]), &[ack]);
        let retention = [("retention.bytes", "20000"), SMALL_SEGMENTS];
        let expiring = self.add_topic("expiring", 4, 2, &retention);
        self.spec.configs.push(("log.retention.check.interval.ms", "500".to_owned()));
        self.fleets = vec![
            idempotent_fleet(&[wide.clone(), expiring.clone()], random.within(100..300), 4, 2 * SECOND..8 * SECOND),
            at_most_once_fleet(&[wide], 4, 50 * MS..150 * MS, random),
            Fleet { value_bytes: 1000..3000, ..idempotent_fleet(&[expiring], 2, 4, 50 * MS..150 * MS) },
        ];
        self
    }

    fn with_large_producer_state(mut self, random: &mut Random) -> Self {
        let topic = self.add_topic("wide", 24, 3, &[]);
        self.spec.configs.push(("pool.client.state", "1048576".to_owned()));
        self.fleets = vec![pipelined(idempotent_fleet(&[topic], random.within(150..200), 24, 2 * SECOND..5 * SECOND))];
        self
    }

    fn with_many_sole_replicas(mut self, random: &mut Random) -> Self {
        let partitions = random.within(60..80);
        let topic = self.add_topic("wide", partitions, 1, &[("remote.wal.ack", "object")]);
        self.fleets = vec![idempotent_fleet(&[topic], 20, partitions.into_usize(), SECOND..2 * SECOND)];
        self
    }

    fn with_relayed_fleets(mut self, random: &mut Random) -> Self {
        self.spec.configs.push((RELAY, "true".to_owned()));
        // Requests that take the bucket are in flight for longer.
        let configs = [("remote.wal.adaptive.enable", "false")];
        let topics = [self.add_topic("wide", random.within(10..20), *random.pick(&[2, 2, 3]), &configs)];
        self.fleets = vec![
            at_most_once_fleet(&topics, 9, 10 * MS..60 * MS, random),
            pipelined(idempotent_fleet(&topics, 30, 4, SECOND..3 * SECOND)),
        ];
        self
    }

    /// Adds the faults that a focus needs. They begin before the random ones, which could heal them early.
    fn add_faults_of(&mut self, focus: Focus, random: &mut Random) {
        let victim = random.index(self.spec.brokers);
        let at = WARM_UP - random.duration(&(200 * MS..700 * MS));
        let mut faults = Vec::new();
        match focus {
            Focus::Mixed => {}
            Focus::ProducerState => {
                // The batches whose responses are lost have been replicated when their leader dies.
                let no_responses = Fault::DisconnectOneWay(Endpoint::Broker(victim), Endpoint::Clients);
                faults.push((at..at + 2 * SECOND, no_responses));
                faults.push((at + 1500 * MS..at + 3 * SECOND, Fault::Kill(victim)));
            }
            Focus::Takeover => faults.push((at..at + 3 * SECOND, Fault::Kill(victim))),
            // A planned scenario has clean restarts already, and allows only one at a time.
            Focus::Relays if self.is_planned => {}
            Focus::Relays => {
                for at in [at - SECOND, at, at + 2 * SECOND] {
                    faults.push((at..at + 400 * MS, Fault::StopCleanly(random.index(self.spec.brokers))));
                }
                // One broker learns of the new routes late, both as a leader and for its Metadata responses.
                let stale_metadata = Fault::Delay(Endpoint::Broker(victim), Endpoint::Controller, 50 * MS..150 * MS);
                faults.push((at - SECOND..at + 3 * SECOND, stale_metadata));
            }
        }
        self.is_planned &= faults.is_empty();
        for (during, fault) in faults {
            self.steps.extend([(during.start, Step::Inject(fault.clone())), (during.end, Step::Heal(fault))]);
        }
        self.steps.sort_by_key(|(at, _)| *at);
    }
}

fn idempotent_fleet(topics: &[String], producers: u64, width: usize, pause: Range<Duration>) -> Fleet {
    Fleet {
        topics: topics.to_vec(),
        producers: producers.into_usize(),
        delivery: Delivery::Idempotent { in_flight: 1 },
        width,
        pause,
        value_bytes: 10..200,
    }
}

fn pipelined(fleet: Fleet) -> Fleet {
    Fleet { delivery: Delivery::Idempotent { in_flight: 5 }, ..fleet }
}

fn at_most_once_fleet(topics: &[String], producers: usize, pause: Range<Duration>, random: &mut Random) -> Fleet {
    let delivery = Delivery::AtMostOnce { in_flight: *random.pick(&[1, 1, 5]) };
    Fleet { topics: topics.to_vec(), producers, delivery, width: 3, pause, value_bytes: 10..200 }
}
