//! Metrics and log messages for followers that fall back from the remote WAL to direct replication (R12).
//!
//! While a failing bucket is being probed, a follower alternates between references and records every few milliseconds.
//! The metrics count every fallback. The log reports only the start of an episode and, once references have worked for
//! [`STABLE_PERIOD`], its end.
//!
//! Direct replication that adaptive replication has chosen does not indicate a failure. It is counted once per episode,
//! and never in the gauge.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_metrics::GaugeGuard;
use sakia_protocol::ids::BrokerId;
use sakia_remote::wal::direct_replication::DirectReplicationReason;
use sakia_replication::FallbackReason;
use tracing::{debug, info};

use crate::partition::{LocalReplica, clock};

/// How long a follower must replicate through the remote WAL before its episode of direct replication has ended.
const STABLE_PERIOD: Duration = Duration::from_secs(2);

/// The followers of one leader that receive records although the partition is uploaded. Bounded by its replicas.
#[derive(Default)]
pub(in crate::partition) struct DirectReplication {
    /// The followers in a fallback, each with its latest cause.
    followers: BTreeMap<BrokerId, FallbackReason>,
    /// Counts the partition in the fallback gauge while `followers` is not empty.
    gauge: Option<GaugeGuard>,
    /// The followers that have received records by choice, and no reference since, each with the latest reason.
    adaptive: BTreeMap<BrokerId, FallbackReason>,
    episodes: Episodes,
    /// The followers whose current episode was logged at info level. Its end is logged at the same level.
    reported: BTreeSet<BrokerId>,
}

impl DirectReplication {
    /// Records that `follower` was sent records instead of references.
    pub(super) fn enter(&mut self, replica: &LocalReplica, follower: BrokerId, reason: FallbackReason) {
        let context = &replica.context;
        let is_new = if matches!(reason, FallbackReason::Adaptive | FallbackReason::LimitedProducer) {
            self.end_fallback(follower);
            self.adaptive.insert(follower, reason) != Some(reason)
        } else {
            self.gauge.get_or_insert_with(|| GaugeGuard::new(&context.metrics.fallback_partitions));
            self.followers.insert(follower, reason).is_none()
        };
        if !is_new {
            return;
        }
        let reason = describe_fallback(reason).id();
        context.metrics.fallbacks.with(&[reason]).increment();
        if self.episodes.begin(follower) {
            let topic = &replica.topic;
            let partition = replica.key.partition;
            match context.direct_replication_log_limiter.record_for(reason, 1, clock()) {
                Some(occurrences) => {
                    self.reported.insert(follower);
                    info!(%topic, %partition, %follower, reason, occurrences, "follower entered direct replication");
                }
                None => debug!(%topic, %partition, %follower, reason, "follower entered direct replication"),
            }
        }
    }

    /// Records that `follower` was sent references or is no longer live.
    pub(in crate::partition) fn leave(&mut self, follower: BrokerId) {
        if self.end_fallback(follower) | self.adaptive.remove(&follower).is_some() {
            self.episodes.pause(follower, clock());
        }
    }

    /// Records that `follower` has caught up, which ends a fallback but says nothing about the chosen path.
    pub(in crate::partition) fn on_caught_up(&mut self, follower: BrokerId) {
        if self.end_fallback(follower) && !self.adaptive.contains_key(&follower) {
            self.episodes.pause(follower, clock());
        }
    }

    /// Returns whether a follower receives records because it does not keep up with the bucket.
    pub(super) fn has_slow_follower(&self) -> bool {
        self.followers.values().any(|reason| *reason == FallbackReason::NoProgress)
    }

    /// Returns whether the follower was in a fallback.
    fn end_fallback(&mut self, follower: BrokerId) -> bool {
        let was_in_fallback = self.followers.remove(&follower).is_some();
        if self.followers.is_empty() {
            self.gauge = None;
        }
        was_in_fallback
    }

    /// Calls [`Self::leave`] for every follower that is no longer live.
    pub(in crate::partition) fn retain_live(&mut self, is_live: impl Fn(&BrokerId) -> bool) {
        let offline: Vec<BrokerId> =
            self.followers.keys().chain(self.adaptive.keys()).copied().filter(|follower| !is_live(follower)).collect();
        offline.into_iter().for_each(|follower| self.leave(follower));
    }

    /// Returns the most severe reason for which a follower receives records, or `None` if all receive references.
    pub(super) fn reason(&self, is_new_replica: impl Fn(BrokerId) -> bool) -> Option<DirectReplicationReason> {
        let reasons = self.followers.iter().chain(&self.adaptive).map(|(follower, reason)| match reason {
            FallbackReason::Behind if is_new_replica(*follower) => DirectReplicationReason::NewReplica,
            _ => describe_fallback(*reason),
        });
        reasons.max()
    }

    /// Returns the time at which the next episode ends, unless its follower needs records again.
    pub(super) fn next_episode_end(&self) -> Option<Duration> {
        self.episodes.0.values().flatten().min().map(|since| *since + STABLE_PERIOD)
    }

    /// Logs the episodes that have ended.
    pub(super) fn log_ended_episodes(&mut self, replica: &LocalReplica, now: Duration) {
        let topic = &replica.topic;
        let partition = replica.key.partition;
        for follower in self.episodes.take_ended(now) {
            if self.reported.remove(&follower) {
                info!(%topic, %partition, %follower, "follower left direct replication");
            } else {
                debug!(%topic, %partition, %follower, "follower left direct replication");
            }
        }
    }
}

/// The followers that are in an episode of direct replication, each with the time since which it needed no records.
#[derive(Default, Debug)]
struct Episodes(BTreeMap<BrokerId, Option<Duration>>);

impl Episodes {
    /// Returns whether this starts a new episode.
    fn begin(&mut self, follower: BrokerId) -> bool {
        self.0.insert(follower, None).is_none()
    }

    fn pause(&mut self, follower: BrokerId, now: Duration) {
        if let Some(since) = self.0.get_mut(&follower) {
            since.get_or_insert(now);
        }
    }

    fn take_ended(&mut self, now: Duration) -> Vec<BrokerId> {
        let has_ended = |since: &Option<Duration>| since.is_some_and(|since| now >= since + STABLE_PERIOD);
        self.0.extract_if(.., |_, since| has_ended(since)).map(|(follower, _)| follower).collect()
    }
}

fn describe_fallback(reason: FallbackReason) -> DirectReplicationReason {
    match reason {
        FallbackReason::NoReferences => DirectReplicationReason::NoReferences,
        FallbackReason::FollowerRequested => DirectReplicationReason::FollowerRequested,
        FallbackReason::Behind => DirectReplicationReason::Behind,
        FallbackReason::UploadLate => DirectReplicationReason::UploadLate,
        FallbackReason::NoProgress => DirectReplicationReason::NoProgress,
        FallbackReason::Adaptive => DirectReplicationReason::Adaptive,
        FallbackReason::LimitedProducer => DirectReplicationReason::LimitedProducer,
        FallbackReason::Compacted => DirectReplicationReason::Compacted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_probes_of_a_failing_bucket_are_one_episode() {
        let mut episodes = Episodes::default();
        let follower = BrokerId::new(2);
        let mut logged = Vec::new();
        for probe in 0..100 {
            let now = Duration::from_millis(probe * 20);
            if episodes.begin(follower) {
                logged.push((now, "begin"));
            }
            episodes.pause(follower, now + Duration::from_millis(10));
            logged.extend(episodes.take_ended(now).into_iter().map(|_| (now, "end")));
        }
        let last = Duration::from_millis(99 * 20 + 10);
        assert!(episodes.take_ended(last + STABLE_PERIOD - Duration::from_millis(1)).is_empty());
        assert_eq!(episodes.take_ended(last + STABLE_PERIOD), [follower]);
        assert_eq!(logged, [(Duration::ZERO, "begin")]);
        assert!(episodes.begin(follower), "the next outage is a new episode");
    }
}
