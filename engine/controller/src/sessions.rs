//! Tracks broker liveness from heartbeats. Sessions exist only in the active controller's memory.
//!
//! `decide_heartbeat` determines the proposal and response for a heartbeat, and a periodic check calls `expired` to
//! find brokers to fence. A new controller gives every broker a full session, and a controller that was paused extends
//! all sessions by the length of the pause.
//!
//! Safety does not depend on timing. A broker that is fenced too early loses its leaderships cleanly, and one that is
//! fenced too late acknowledges only records that its ISR has.
//!
//! Times are durations since the start of the shard's clock. This module performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_metadata::image::{BrokerImage, BrokerState, Image, PartitionImage};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex};

use crate::command::{Command, ControlledShutdown, FenceBroker, UnfenceBroker};
use crate::error::CommandError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    /// The last metadata index that the broker has applied.
    pub applied: MetadataIndex,
    pub target_state: TargetState,
}

/// The state that a broker requests in its heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetState {
    /// The broker is not ready to serve.
    Fenced,
    /// The broker is ready to serve.
    Active,
    /// The broker requests a controlled shutdown.
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatOutcome {
    /// Whether the broker has applied the metadata log up to its own registration.
    pub is_caught_up: bool,
    pub is_fenced: bool,
    /// Whether the broker may stop, because its leaderships have moved and the other brokers know it.
    pub should_shut_down: bool,
}

/// The broker sessions that this controller has tracked since it became active.
#[derive(Debug)]
pub struct Sessions {
    timeout: Duration,
    activated_at: Duration,
    by_broker: BTreeMap<BrokerId, Session>,
}

#[derive(Clone, Copy, Debug)]
struct Session {
    broker_epoch: BrokerEpoch,
    /// The time of the last heartbeat, or `None` if the broker has shut down.
    last: Option<Duration>,
    applied: MetadataIndex,
    /// The metadata index at which the broker was first seen in controlled shutdown.
    stopping: Option<MetadataIndex>,
}

impl Sessions {
    /// Creates the sessions of a newly active controller, in which every broker has a full session from `now`.
    pub const fn new(timeout: Duration, now: Duration) -> Self {
        Self { timeout, activated_at: now, by_broker: BTreeMap::new() }
    }

    fn get(&self, broker: BrokerId, broker_epoch: BrokerEpoch) -> Option<&Session> {
        self.by_broker.get(&broker).filter(|session| session.broker_epoch == broker_epoch)
    }

    /// Renews a session after a heartbeat or registration. The broker epoch must be in the image.
    pub fn touch(&mut self, broker: BrokerId, broker_epoch: BrokerEpoch, applied: MetadataIndex, now: Duration) {
        let stopping = self.get(broker, broker_epoch).and_then(|session| session.stopping);
        self.by_broker.insert(broker, Session { broker_epoch, last: Some(now), applied, stopping });
    }

    /// Ends the session of a broker that has stopped, so that it can register again immediately.
    pub fn end(&mut self, broker: BrokerId, broker_epoch: BrokerEpoch) {
        let applied = MetadataIndex::ZERO;
        self.by_broker.insert(broker, Session { broker_epoch, last: None, applied, stopping: None });
    }

    /// Returns whether the process with this broker epoch has an unexpired session.
    pub fn is_alive(&self, broker: BrokerId, broker_epoch: BrokerEpoch, now: Duration) -> bool {
        let last = self.get(broker, broker_epoch).map_or(Some(self.activated_at), |session| session.last);
        last.is_some_and(|last| now.saturating_sub(last) < self.timeout)
    }

    /// Returns the last metadata index that the broker reported as applied, and the time of that report.
    pub fn applied(&self, broker: BrokerId, broker_epoch: BrokerEpoch) -> Option<(MetadataIndex, Duration)> {
        self.get(broker, broker_epoch).and_then(|session| Some((session.applied, session.last?)))
    }

    /// Returns a fencing command for each unfenced broker whose session has expired, ordered by ID.
    pub fn expired(&self, image: &Image, now: Duration) -> Vec<FenceBroker> {
        let serving = image.brokers.iter().filter(|(_, broker)| !broker.is_fenced());
        let expired_brokers = serving.filter(|(id, broker)| !self.is_alive(**id, broker.epoch, now));
        expired_brokers.map(|(&broker, found)| FenceBroker { broker, broker_epoch: found.epoch }).collect()
    }

    /// Extends every session by the time for which this controller was paused.
    pub fn extend_all(&mut self, pause: Duration) {
        self.activated_at = self.activated_at.saturating_add(pause);
        for session in self.by_broker.values_mut() {
            session.last = session.last.map(|last| last.saturating_add(pause));
        }
    }

    /// Removes the sessions of brokers that are no longer registered.
    pub fn retain_registered(&mut self, image: &Image) {
        self.by_broker.retain(|broker, session| image.broker_at(*broker, session.broker_epoch).is_some());
    }

    /// Returns the index at which the broker's controlled shutdown was first seen. The first call records `now`.
    fn stopping_since(&mut self, broker: BrokerId, now: MetadataIndex) -> MetadataIndex {
        self.by_broker.get_mut(&broker).map_or(now, |session| *session.stopping.get_or_insert(now))
    }

    /// Returns whether every other active broker, except read replicas, has applied `index`.
    ///
    /// A broker with an expired session blocks the shutdown until it is fenced. It may have taken over partitions from
    /// the stopping broker, which would then be their only live replica.
    fn have_others_applied(&self, image: &Image, broker: BrokerId, index: MetadataIndex) -> bool {
        let may_lead = |other: &BrokerImage| other.is_active() && !other.is_read_replica();
        let mut others = image.brokers.iter().filter(|(id, other)| **id != broker && may_lead(other));
        others.all(|(id, _)| self.by_broker.get(id).is_some_and(|session| session.applied >= index))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeartbeatAction {
    Respond(HeartbeatOutcome),
    /// Propose the command, then respond from the updated image.
    Propose(Command),
    /// Propose the command, end the session and allow the broker to shut down.
    Stop(Command),
}

/// Renews the broker's session and decides how to handle the heartbeat.
///
/// # Errors
/// [`CommandError::BrokerNotRegistered`] if the sender has been unregistered, and [`CommandError::StaleBrokerEpoch`] if
/// another process has replaced it or this metadata log never contained its registration.
pub fn decide_heartbeat(
    sessions: &mut Sessions,
    image: &Image,
    heartbeat: &Heartbeat,
    now: Duration,
) -> Result<HeartbeatAction, CommandError> {
    let Heartbeat { broker, broker_epoch, applied, target_state } = *heartbeat;
    if !image.brokers.contains_key(&broker) && applied.get().max(broker_epoch.get()) <= image.index.get() {
        return Err(CommandError::BrokerNotRegistered { broker });
    }
    let found = image.broker_at(broker, broker_epoch).ok_or(CommandError::StaleBrokerEpoch { broker })?;
    sessions.touch(broker, broker_epoch, applied, now);
    let is_caught_up = is_caught_up(heartbeat);
    Ok(match (target_state, found.state) {
        (TargetState::Active, BrokerState::Fenced) if is_caught_up => {
            HeartbeatAction::Propose(UnfenceBroker { broker, broker_epoch }.into())
        }
        (TargetState::Fenced, BrokerState::Active) => {
            HeartbeatAction::Propose(FenceBroker { broker, broker_epoch }.into())
        }
        (TargetState::Stopped, BrokerState::Active) => {
            HeartbeatAction::Propose(ControlledShutdown { broker, broker_epoch }.into())
        }
        (TargetState::Stopped, BrokerState::ShuttingDown) => {
            let since = sessions.stopping_since(broker, image.index);
            // Partitions with an unsealed WAL epoch move only when the broker is fenced, so they do not count (R15).
            let moves = |partition: &PartitionImage| partition.unsealed_wal_epoch().is_none();
            let leads = image.partitions().any(|(_, found)| found.leader == Some(broker) && moves(found));
            if !leads && sessions.have_others_applied(image, broker, since) {
                HeartbeatAction::Stop(FenceBroker { broker, broker_epoch }.into())
            } else {
                HeartbeatAction::Respond(heartbeat_outcome(image, heartbeat))
            }
        }
        (TargetState::Stopped, BrokerState::Fenced) => {
            sessions.end(broker, broker_epoch);
            HeartbeatAction::Respond(HeartbeatOutcome { is_caught_up, is_fenced: true, should_shut_down: true })
        }
        _ => HeartbeatAction::Respond(heartbeat_outcome(image, heartbeat)),
    })
}

pub fn heartbeat_outcome(image: &Image, heartbeat: &Heartbeat) -> HeartbeatOutcome {
    let found = image.broker_at(heartbeat.broker, heartbeat.broker_epoch);
    HeartbeatOutcome {
        is_caught_up: is_caught_up(heartbeat),
        is_fenced: found.is_none_or(|broker| broker.state == BrokerState::Fenced),
        should_shut_down: false,
    }
}

fn is_caught_up(heartbeat: &Heartbeat) -> bool {
    heartbeat.applied.get() >= heartbeat.broker_epoch.get()
}

#[cfg(test)]
mod tests {
    use super::*;
    use sakia_metadata::event::BrokerRegistered;

    const TIMEOUT: Duration = Duration::from_secs(3);

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// Returns an image with brokers 1 and 2, registered at indexes 1 and 2.
    fn image(states: [BrokerState; 2]) -> Image {
        let mut image = Image::default();
        for (number, state) in (1..).zip(states) {
            let registration = BrokerImage::new(BrokerEpoch::new(i64::from(number)), state);
            let event = BrokerRegistered { broker: BrokerId::new(number), registration };
            image.apply(MetadataIndex::new(i64::from(number)), &event.into());
        }
        image
    }

    fn heartbeat(number: i32, applied: i64, target_state: TargetState) -> Heartbeat {
        let broker_epoch = BrokerEpoch::new(i64::from(number));
        Heartbeat { broker: BrokerId::new(number), broker_epoch, applied: MetadataIndex::new(applied), target_state }
    }

    #[test]
    fn new_controller_gives_every_broker_a_full_session() {
        let image = image([BrokerState::Active, BrokerState::Fenced]);
        let sessions = Sessions::new(TIMEOUT, seconds(100));
        assert_eq!(sessions.expired(&image, seconds(102)), []);
        let expired_brokers = sessions.expired(&image, seconds(103));
        assert_eq!(expired_brokers.len(), 1, "a fenced broker is not fenced again");
        assert_eq!(expired_brokers[0].broker, BrokerId::new(1));
    }

    #[test]
    fn a_heartbeat_renews_the_session_of_its_epoch_only() {
        let image = image([BrokerState::Active, BrokerState::Active]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        sessions.touch(BrokerId::new(1), BrokerEpoch::new(1), MetadataIndex::ZERO, seconds(2));
        sessions.touch(BrokerId::new(2), BrokerEpoch::new(99), MetadataIndex::ZERO, seconds(2));
        let expired_brokers: Vec<i32> =
            sessions.expired(&image, seconds(4)).iter().map(|expired_brokers| expired_brokers.broker.get()).collect();
        assert_eq!(expired_brokers, [2]);
    }

    #[test]
    fn controller_pause_extends_sessions() {
        let image = image([BrokerState::Active, BrokerState::Active]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        sessions.touch(BrokerId::new(1), BrokerEpoch::new(1), MetadataIndex::ZERO, seconds(2));
        sessions.extend_all(seconds(60));
        assert_eq!(sessions.expired(&image, seconds(62)), []);
        assert_eq!(sessions.expired(&image, seconds(65)).len(), 2);
    }

    #[test]
    fn broker_is_unfenced_after_applying_its_registration() {
        let image = image([BrokerState::Fenced, BrokerState::Fenced]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let action =
            decide_heartbeat(&mut sessions, &image, &heartbeat(2, 1, TargetState::Active), seconds(1)).unwrap();
        let waiting = HeartbeatOutcome { is_caught_up: false, is_fenced: true, should_shut_down: false };
        assert_eq!(action, HeartbeatAction::Respond(waiting));
        let action =
            decide_heartbeat(&mut sessions, &image, &heartbeat(2, 2, TargetState::Active), seconds(1)).unwrap();
        assert!(matches!(action, HeartbeatAction::Propose(Command::UnfenceBroker(_))));
    }

    #[test]
    fn heartbeat_with_stale_broker_epoch_is_rejected() {
        let image = image([BrokerState::Active, BrokerState::Active]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let old = Heartbeat { broker_epoch: BrokerEpoch::ZERO, ..heartbeat(1, 5, TargetState::Active) };
        let rejected = decide_heartbeat(&mut sessions, &image, &old, seconds(1));
        assert_eq!(rejected, Err(CommandError::StaleBrokerEpoch { broker: BrokerId::new(1) }));
    }

    #[test]
    fn unregistered_broker_is_distinguished_from_one_that_an_older_log_does_not_know() {
        let mut image = image([BrokerState::Active, BrokerState::Active]);
        image.advance(MetadataIndex::new(10));
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let mut decide =
            |applied| decide_heartbeat(&mut sessions, &image, &heartbeat(3, applied, TargetState::Active), seconds(1));
        assert_eq!(decide(10), Err(CommandError::BrokerNotRegistered { broker: BrokerId::new(3) }));
        assert_eq!(decide(11), Err(CommandError::StaleBrokerEpoch { broker: BrokerId::new(3) }));
    }

    #[test]
    fn shutdown_waits_until_other_brokers_catch_up() {
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let active = image([BrokerState::Active, BrokerState::Active]);
        let stop = heartbeat(1, 9, TargetState::Stopped);
        let action = decide_heartbeat(&mut sessions, &active, &stop, seconds(1)).unwrap();
        assert!(matches!(action, HeartbeatAction::Propose(Command::ControlledShutdown(_))));
        let mut stopping = image([BrokerState::ShuttingDown, BrokerState::Active]);
        stopping.advance(MetadataIndex::new(10));
        let waiting = |sessions: &mut Sessions| {
            let action = decide_heartbeat(sessions, &stopping, &stop, seconds(1)).unwrap();
            matches!(action, HeartbeatAction::Respond(outcome) if !outcome.should_shut_down)
        };
        assert!(waiting(&mut sessions), "broker 2 has not sent a heartbeat");
        sessions.touch(BrokerId::new(2), BrokerEpoch::new(2), MetadataIndex::new(9), seconds(1));
        assert!(waiting(&mut sessions), "broker 2 is behind");
        sessions.touch(BrokerId::new(2), BrokerEpoch::new(2), MetadataIndex::new(10), seconds(1));
        let action = decide_heartbeat(&mut sessions, &stopping, &stop, seconds(1)).unwrap();
        assert!(matches!(action, HeartbeatAction::Stop(Command::FenceBroker(_))));
    }

    #[test]
    fn a_broker_that_has_stopped_may_register_again_at_once() {
        let image = image([BrokerState::Fenced, BrokerState::Active]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let broker = BrokerId::new(1);
        let epoch = BrokerEpoch::new(1);
        assert!(sessions.is_alive(broker, epoch, seconds(1)));
        let action =
            decide_heartbeat(&mut sessions, &image, &heartbeat(1, 9, TargetState::Stopped), seconds(1)).unwrap();
        assert!(matches!(action, HeartbeatAction::Respond(HeartbeatOutcome { should_shut_down: true, .. })));
        assert!(!sessions.is_alive(broker, epoch, seconds(1)));
    }
}
