//! Decides when to fence a broker that sends heartbeats but cannot do its work.
//!
//! A *stalled* broker says so itself. An *isolated* one is identified from the leaders that each broker cannot reach.
//! Either is fenced after about the session timeout, and only if some partition is better off for it. See
//! docs/design/unresponsive-brokers.md.
//!
//! Safety does not depend on these decisions, because a broker may be fenced at any time. Times are durations since the
//! start of the shard's clock. This module performs no I/O.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use sakia_metadata::image::{BrokerImage, Image, PartitionImage, WalAck};
use sakia_metadata::impairment::{Handicap, Impairments};
use sakia_protocol::ids::BrokerId;

/// How long a condition must last before it counts. Within this time, all brokers notice a fault that they share, or
/// its end.
const SETTLE_TIME: Duration = Duration::from_millis(1500);

/// The minimum duration of a fault before a broker is fenced, which covers its detection and [`SETTLE_TIME`].
const FENCE_AFTER_MIN: Duration = Duration::from_secs(5);

/// The time that a broker typically takes to report an unreachable leader.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// The minimum interval between two searches for isolated brokers.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// What a heartbeat says about the health of its sender.
pub(crate) struct HealthReport {
    pub(crate) broker: BrokerId,
    /// How long the broker has made no progress, if it is stalled.
    pub(crate) stall: Option<Duration>,
    pub(crate) unreachable_leaders: BTreeSet<BrokerId>,
}

/// The conclusion from a [`HealthReport`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Assessment {
    /// [`Impairments::STALLED`], [`Impairments::ISOLATED`] or neither.
    pub(crate) impairments: Impairments,
    /// Whether the broker must be fenced, or stay so.
    pub(crate) must_be_fenced: bool,
}

/// What the active controller has learned from recent heartbeats.
pub(crate) struct BrokerHealth {
    session_timeout: Duration,
    /// The brokers that were active within the session timeout and are not stalled, except read replicas.
    responsive: BTreeMap<BrokerId, ResponsiveBroker>,
    isolated: BTreeSet<BrokerId>,
    /// The latest time at which an isolated broker blocked no writes.
    harmless_at: BTreeMap<BrokerId, Duration>,
    next_search: Duration,
}

struct ResponsiveBroker {
    /// From the first to the latest of its heartbeats.
    heartbeats: Range<Duration>,
    /// The responsive brokers that it cannot reach.
    outages: BTreeMap<BrokerId, Outage>,
}

#[derive(Clone, Copy)]
struct Outage {
    reported_at: Duration,
    /// The time of a later heartbeat of the unreachable broker, which shows that it has not simply died.
    confirmed_at: Option<Duration>,
}

impl BrokerHealth {
    pub(crate) fn new(session_timeout: Duration) -> Self {
        Self {
            session_timeout,
            responsive: BTreeMap::new(),
            isolated: BTreeSet::new(),
            harmless_at: BTreeMap::new(),
            next_search: Duration::ZERO,
        }
    }

    /// Records a heartbeat of `registration`.
    pub(crate) fn assess(
        &mut self,
        image: &Image,
        registration: &BrokerImage,
        report: &HealthReport,
        now: Duration,
    ) -> Assessment {
        let broker = report.broker;
        if now >= self.next_search {
            self.next_search = now + SEARCH_INTERVAL;
            self.responsive.retain(|_, known| now - known.heartbeats.end < self.session_timeout);
            self.isolated = self.find_isolated(image);
            self.harmless_at.retain(|broker, _| self.isolated.contains(broker));
        }
        let fence_after = self.session_timeout.max(FENCE_AFTER_MIN);
        if let Some(stall) = report.stall {
            self.responsive.remove(&broker);
            let must_be_fenced =
                registration.is_fenced() || (stall >= fence_after && self.can_replace_stalled(image, broker));
            return Assessment { impairments: Impairments::STALLED, must_be_fenced };
        }
        if registration.is_active() && !registration.is_read_replica() {
            self.record(report, now);
        }
        if !self.isolated.contains(&broker) {
            return Assessment::default();
        }
        // When a link returns, a follower may rejoin the ISR before it has withdrawn its report. The time therefore
        // counts only while writes depend on the link.
        if !self.blocks_writes(image, broker, Duration::ZERO, |_| true) {
            self.harmless_at.insert(broker, now);
        }
        let duration = fence_after - REPORT_DELAY;
        // The broker is unfenced again by its next heartbeat. From then on, the impairment keeps it from being elected,
        // so the metadata must have that first.
        let must_be_fenced = registration.is_active()
            && image.impairments_of(broker).intersects(Impairments::ISOLATED)
            && self.harmless_at.get(&broker).is_none_or(|at| now >= *at + duration)
            && self.blocks_writes(image, broker, duration, |peer| can_lead(image, peer));
        Assessment { impairments: Impairments::ISOLATED, must_be_fenced }
    }

    fn record(&mut self, report: &HealthReport, now: Duration) {
        let previous = self.responsive.remove(&report.broker);
        let mut outages = BTreeMap::new();
        for leader in &report.unreachable_leaders {
            let Some(last_heartbeat) = self.responsive.get(leader).map(|known| known.heartbeats.end) else { continue };
            let known = previous.as_ref().and_then(|previous| previous.outages.get(leader).copied());
            let mut outage = known.unwrap_or(Outage { reported_at: now, confirmed_at: None });
            if last_heartbeat > outage.reported_at {
                outage.confirmed_at.get_or_insert(last_heartbeat);
            }
            outages.insert(*leader, outage);
        }
        let heartbeats = previous.map_or(now, |previous| previous.heartbeats.start)..now;
        self.responsive.insert(report.broker, ResponsiveBroker { heartbeats, outages });
    }

    /// Returns whether `follower` has been unable to reach `leader` for `duration` while both were responsive.
    fn is_cut_off(&self, follower: BrokerId, leader: BrokerId, duration: Duration) -> bool {
        let confirmed_at = self.responsive.get(&follower).and_then(|known| known.outages.get(&leader)?.confirmed_at);
        let last_heartbeat = self.responsive.get(&leader).map(|known| known.heartbeats.end);
        confirmed_at.zip(last_heartbeat).is_some_and(|(since, until)| until >= since + duration)
    }

    /// Blames one end of each broken link: the one with more broken links, or else the one that fewer followers reach,
    /// or else the follower.
    fn find_isolated(&self, image: &Image) -> BTreeSet<BrokerId> {
        let mut broken_links = BTreeSet::new();
        let mut lost_peers: BTreeMap<BrokerId, BTreeSet<BrokerId>> = BTreeMap::new();
        for (&follower, known) in &self.responsive {
            for &leader in known.outages.keys() {
                // Reports that have yet to settle already show which end is to blame.
                if self.is_cut_off(follower, leader, Duration::ZERO) {
                    lost_peers.entry(follower).or_default().insert(leader);
                    lost_peers.entry(leader).or_default().insert(follower);
                }
                if self.is_cut_off(follower, leader, SETTLE_TIME) {
                    broken_links.insert((follower, leader));
                }
            }
        }
        if broken_links.is_empty() {
            return BTreeSet::new();
        }
        let followers = self.connected_followers(image);
        let lost = |broker| lost_peers.get(&broker).map_or(0, BTreeSet::len);
        let reached_by = |broker| followers.get(&broker).map_or(0, BTreeSet::len);
        let blame = |&(follower, leader): &(BrokerId, BrokerId)| {
            let is_mutual = self.is_cut_off(leader, follower, Duration::ZERO);
            let order = lost(follower)
                .cmp(&lost(leader))
                .then(reached_by(leader).cmp(&reached_by(follower)))
                .then(if is_mutual { follower.cmp(&leader) } else { Ordering::Greater });
            if order.is_gt() { follower } else { leader }
        };
        broken_links.iter().map(blame).collect()
    }

    /// Returns the responsive followers that reach each leader.
    fn connected_followers(&self, image: &Image) -> BTreeMap<BrokerId, BTreeSet<BrokerId>> {
        let mut followers: BTreeMap<BrokerId, BTreeSet<BrokerId>> = BTreeMap::new();
        for (_, partition) in image.partitions() {
            let Some(leader) = partition.leader else { continue };
            let reaches = |broker: &&BrokerId| {
                **broker != leader
                    && self.responsive.get(broker).is_some_and(|known| !known.outages.contains_key(&leader))
            };
            followers.entry(leader).or_default().extend(partition.replicas.iter().filter(reaches));
        }
        followers
    }

    /// Returns whether a partition that depends on the stalled `broker` could continue on another one.
    fn can_replace_stalled(&self, image: &Image, broker: BrokerId) -> bool {
        let has_settled = |known: &ResponsiveBroker| known.heartbeats.end >= known.heartbeats.start + SETTLE_TIME;
        let healthy: BTreeSet<BrokerId> =
            image.active_brokers().filter(|other| self.responsive.get(other).is_some_and(has_settled)).collect();
        let has_substitute = |partition: &PartitionImage| match partition.wal_ack {
            WalAck::Replica => partition.replicas.iter().any(|it| healthy.contains(it) && may_succeed(partition, *it)),
            // Any broker can recover the partition from the bucket (R21).
            WalAck::Object => !healthy.is_empty(),
        };
        image.partitions().any(|(_, partition)| partition.in_isr(broker) && has_substitute(partition))
    }

    /// Returns whether acks=all writes wait for a link that has been broken for `duration`, between the isolated
    /// `broker` and a replica that has all committed records and passes `filter`.
    fn blocks_writes(
        &self,
        image: &Image,
        broker: BrokerId,
        duration: Duration,
        filter: impl Fn(BrokerId) -> bool,
    ) -> bool {
        let is_blocked = |partition: &PartitionImage| match partition.leader {
            Some(leader) if leader == broker => partition.replicas.iter().any(|&follower| {
                may_succeed(partition, follower) && self.is_cut_off(follower, broker, duration) && filter(follower)
            }),
            Some(leader) => partition.in_isr(broker) && self.is_cut_off(broker, leader, duration) && filter(leader),
            None => false,
        };
        image.partitions().any(|(_, partition)| partition.wal_ack == WalAck::Replica && is_blocked(partition))
    }
}

fn can_lead(image: &Image, broker: BrokerId) -> bool {
    image.brokers.get(&broker).is_some_and(BrokerImage::is_active)
        && image.impairments_of(broker).handicap(WalAck::Replica, false) == Handicap::None
}

/// Returns whether `replica` would be elected if the leader were fenced. One that has crashed would wait for it (R3).
fn may_succeed(partition: &PartitionImage, replica: BrokerId) -> bool {
    partition.is_eligible(replica) && !partition.crashed_replicas.contains(&replica)
}
