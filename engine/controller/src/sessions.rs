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

use sakia_metadata::image::{BrokerImage, Image, PartitionImage, Standing};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex};

use crate::command::{Command, ControlledShutdown, FenceBroker, UnfenceBroker};
use crate::error::CommandError;

/// A periodic heartbeat from a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The broker that sent the heartbeat.
    pub broker: BrokerId,
    /// The sender's broker epoch.
    pub broker_epoch: BrokerEpoch,
    /// The last metadata index that the broker has applied.
    pub applied: MetadataIndex,
    /// The state that the broker requests.
    pub wish: Wish,
}

/// The state that a broker requests in its heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// The broker is not ready to serve.
    Fenced,
    /// The broker is ready to serve.
    Active,
    /// The broker requests a controlled shutdown.
    Stopped,
}

/// The controller's response to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatAnswer {
    /// Whether the broker has applied the metadata log up to its own registration.
    pub is_caught_up: bool,
    /// Whether the broker is fenced.
    pub is_fenced: bool,
    /// Whether the broker may stop, because its leaderships have moved and the other brokers know it.
    pub should_shut_down: bool,
}

/// The broker sessions that this controller has tracked since it became active.
#[derive(Debug)]
pub struct Sessions {
    timeout: Duration,
    began: Duration,
    heard: BTreeMap<BrokerId, Session>,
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
    #[must_use]
    pub const fn new(timeout: Duration, now: Duration) -> Self {
        Self { timeout, began: now, heard: BTreeMap::new() }
    }

    /// Renews a session after a heartbeat or registration. The broker epoch must be in the image.
    pub fn hear(&mut self, broker: BrokerId, broker_epoch: BrokerEpoch, applied: MetadataIndex, now: Duration) {
        let known = self.heard.get(&broker).filter(|session| session.broker_epoch == broker_epoch);
        let stopping = known.and_then(|session| session.stopping);
        self.heard.insert(broker, Session { broker_epoch, last: Some(now), applied, stopping });
    }

    /// Ends the session of a broker that has stopped, so that it can register again immediately.
    pub fn end(&mut self, broker: BrokerId, broker_epoch: BrokerEpoch) {
        let applied = MetadataIndex::ZERO;
        self.heard.insert(broker, Session { broker_epoch, last: None, applied, stopping: None });
    }

    /// Returns whether the process with this broker epoch has an unexpired session.
    #[must_use]
    pub fn is_alive(&self, broker: BrokerId, broker_epoch: BrokerEpoch, now: Duration) -> bool {
        let last = match self.heard.get(&broker).filter(|session| session.broker_epoch == broker_epoch) {
            Some(session) => session.last,
            None => Some(self.began),
        };
        last.is_some_and(|last| now.saturating_sub(last) < self.timeout)
    }

    /// Returns the last metadata index that the broker reported as applied.
    #[must_use]
    pub fn applied(&self, broker: BrokerId, broker_epoch: BrokerEpoch) -> Option<MetadataIndex> {
        let heard = self.heard.get(&broker).filter(|session| session.broker_epoch == broker_epoch);
        heard.map(|session| session.applied)
    }

    /// Returns a fencing command for each unfenced broker whose session has expired, ordered by ID.
    #[must_use]
    pub fn expired(&self, image: &Image, now: Duration) -> Vec<FenceBroker> {
        let serving = image.brokers.iter().filter(|(_, broker)| !broker.is_fenced());
        let late = serving.filter(|(id, broker)| !self.is_alive(**id, broker.epoch, now));
        late.map(|(&broker, found)| FenceBroker { broker, broker_epoch: found.epoch }).collect()
    }

    /// Extends every session by the time for which this controller was paused.
    pub fn forgive(&mut self, pause: Duration) {
        self.began = self.began.saturating_add(pause);
        for session in self.heard.values_mut() {
            session.last = session.last.map(|last| last.saturating_add(pause));
        }
    }

    /// Removes the sessions of brokers that are no longer registered.
    pub fn retain_registered(&mut self, image: &Image) {
        self.heard.retain(|broker, session| image.broker_at(*broker, session.broker_epoch).is_some());
    }

    /// Returns the index at which the broker's controlled shutdown was first seen. The first call records `now`.
    fn stopping_since(&mut self, broker: BrokerId, now: MetadataIndex) -> MetadataIndex {
        self.heard.get_mut(&broker).map_or(now, |session| *session.stopping.get_or_insert(now))
    }

    /// Returns whether every other active broker, except read replicas, has applied `index`.
    ///
    /// A broker with an expired session blocks the shutdown until it is fenced. It may have taken over partitions from
    /// the stopping broker, which would then be their only live replica.
    fn others_passed(&self, image: &Image, broker: BrokerId, index: MetadataIndex) -> bool {
        let may_lead = |other: &BrokerImage| other.is_active() && !other.is_read_replica();
        let mut others = image.brokers.iter().filter(|(id, other)| **id != broker && may_lead(other));
        others.all(|(id, _)| self.heard.get(id).is_some_and(|session| session.applied >= index))
    }
}

/// The action to take for a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Respond immediately.
    Answer(HeartbeatAnswer),
    /// Propose the command, then respond from the updated image.
    Propose(Command),
    /// Propose the command, end the session and allow the broker to shut down.
    Stop(Command),
}

/// Renews the broker's session and decides how to handle the heartbeat.
///
/// # Errors
/// [`CommandError::StaleBrokerEpoch`] if the sender has been replaced by another process or is not registered.
pub fn decide_heartbeat(
    sessions: &mut Sessions,
    image: &Image,
    heartbeat: &Heartbeat,
    now: Duration,
) -> Result<Step, CommandError> {
    let Heartbeat { broker, broker_epoch, applied, wish } = *heartbeat;
    let found = image.broker_at(broker, broker_epoch).ok_or(CommandError::StaleBrokerEpoch { broker })?;
    sessions.hear(broker, broker_epoch, applied, now);
    let is_caught_up = is_caught_up(heartbeat);
    Ok(match (wish, found.standing) {
        (Wish::Active, Standing::Fenced) if is_caught_up => {
            Step::Propose(UnfenceBroker { broker, broker_epoch }.into())
        }
        (Wish::Fenced, Standing::Active) => Step::Propose(FenceBroker { broker, broker_epoch }.into()),
        (Wish::Stopped, Standing::Active) => Step::Propose(ControlledShutdown { broker, broker_epoch }.into()),
        (Wish::Stopped, Standing::ShuttingDown) => {
            let since = sessions.stopping_since(broker, image.index);
            // Partitions with an unsealed WAL epoch move only when the broker is fenced, so they do not count (R15).
            let moves = |partition: &PartitionImage| partition.binding_run().is_none();
            let leads = image.partitions().any(|(_, found)| found.leader == Some(broker) && moves(found));
            if !leads && sessions.others_passed(image, broker, since) {
                Step::Stop(FenceBroker { broker, broker_epoch }.into())
            } else {
                Step::Answer(answer(image, heartbeat))
            }
        }
        (Wish::Stopped, Standing::Fenced) => {
            sessions.end(broker, broker_epoch);
            Step::Answer(HeartbeatAnswer { is_caught_up, is_fenced: true, should_shut_down: true })
        }
        _ => Step::Answer(answer(image, heartbeat)),
    })
}

/// Builds a heartbeat response from the current image.
#[must_use]
pub fn answer(image: &Image, heartbeat: &Heartbeat) -> HeartbeatAnswer {
    let found = image.broker_at(heartbeat.broker, heartbeat.broker_epoch);
    HeartbeatAnswer {
        is_caught_up: is_caught_up(heartbeat),
        is_fenced: found.is_none_or(|broker| broker.standing == Standing::Fenced),
        should_shut_down: false,
    }
}

fn is_caught_up(heartbeat: &Heartbeat) -> bool {
    heartbeat.applied.get() >= heartbeat.broker_epoch.get()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use sakia_protocol::ids::Uuid;

    use super::*;
    use sakia_metadata::event::BrokerRegistered;

    const TIMEOUT: Duration = Duration::from_secs(3);

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// Returns an image with brokers 1 and 2, registered at indexes 1 and 2.
    fn image(standings: [Standing; 2]) -> Image {
        let mut image = Image::default();
        for (number, standing) in (1..).zip(standings) {
            let registration = BrokerImage {
                epoch: BrokerEpoch::new(i64::from(number)),
                incarnation: Uuid::ZERO,
                boot_id: Uuid::ZERO,
                log_folders: Vec::new(),
                rack: None,
                listeners: Vec::new(),
                features: BTreeMap::new(),
                standing,
            };
            let event = BrokerRegistered { broker: BrokerId::new(number), registration };
            image.apply(MetadataIndex::new(i64::from(number)), &event.into());
        }
        image
    }

    fn heartbeat(number: i32, applied: i64, wish: Wish) -> Heartbeat {
        let broker_epoch = BrokerEpoch::new(i64::from(number));
        Heartbeat { broker: BrokerId::new(number), broker_epoch, applied: MetadataIndex::new(applied), wish }
    }

    #[test]
    fn new_controller_gives_every_broker_a_full_session() {
        let image = image([Standing::Active, Standing::Fenced]);
        let sessions = Sessions::new(TIMEOUT, seconds(100));
        assert_eq!(sessions.expired(&image, seconds(102)), []);
        let late = sessions.expired(&image, seconds(103));
        assert_eq!(late.len(), 1, "a fenced broker is not fenced again");
        assert_eq!(late[0].broker, BrokerId::new(1));
    }

    #[test]
    fn a_heartbeat_renews_the_session_of_its_epoch_only() {
        let image = image([Standing::Active, Standing::Active]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        sessions.hear(BrokerId::new(1), BrokerEpoch::new(1), MetadataIndex::ZERO, seconds(2));
        sessions.hear(BrokerId::new(2), BrokerEpoch::new(99), MetadataIndex::ZERO, seconds(2));
        let late: Vec<i32> = sessions.expired(&image, seconds(4)).iter().map(|late| late.broker.get()).collect();
        assert_eq!(late, [2]);
    }

    #[test]
    fn controller_pause_extends_sessions() {
        let image = image([Standing::Active, Standing::Active]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        sessions.hear(BrokerId::new(1), BrokerEpoch::new(1), MetadataIndex::ZERO, seconds(2));
        sessions.forgive(seconds(60));
        assert_eq!(sessions.expired(&image, seconds(62)), []);
        assert_eq!(sessions.expired(&image, seconds(65)).len(), 2);
    }

    #[test]
    fn broker_is_unfenced_after_applying_its_registration() {
        let image = image([Standing::Fenced, Standing::Fenced]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let step = decide_heartbeat(&mut sessions, &image, &heartbeat(2, 1, Wish::Active), seconds(1)).unwrap();
        let waiting = HeartbeatAnswer { is_caught_up: false, is_fenced: true, should_shut_down: false };
        assert_eq!(step, Step::Answer(waiting));
        let step = decide_heartbeat(&mut sessions, &image, &heartbeat(2, 2, Wish::Active), seconds(1)).unwrap();
        assert!(matches!(step, Step::Propose(Command::UnfenceBroker(_))));
    }

    #[test]
    fn heartbeat_with_stale_broker_epoch_is_rejected() {
        let image = image([Standing::Active, Standing::Active]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let old = Heartbeat { broker_epoch: BrokerEpoch::ZERO, ..heartbeat(1, 5, Wish::Active) };
        let refused = decide_heartbeat(&mut sessions, &image, &old, seconds(1));
        assert_eq!(refused, Err(CommandError::StaleBrokerEpoch { broker: BrokerId::new(1) }));
    }

    #[test]
    fn shutdown_waits_until_other_brokers_catch_up() {
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let active = image([Standing::Active, Standing::Active]);
        let stop = heartbeat(1, 9, Wish::Stopped);
        let step = decide_heartbeat(&mut sessions, &active, &stop, seconds(1)).unwrap();
        assert!(matches!(step, Step::Propose(Command::ControlledShutdown(_))));
        let mut stopping = image([Standing::ShuttingDown, Standing::Active]);
        stopping.advance(MetadataIndex::new(10));
        let waiting = |sessions: &mut Sessions| {
            let step = decide_heartbeat(sessions, &stopping, &stop, seconds(1)).unwrap();
            matches!(step, Step::Answer(answer) if !answer.should_shut_down)
        };
        assert!(waiting(&mut sessions), "broker 2 has not sent a heartbeat");
        sessions.hear(BrokerId::new(2), BrokerEpoch::new(2), MetadataIndex::new(9), seconds(1));
        assert!(waiting(&mut sessions), "broker 2 is behind");
        sessions.hear(BrokerId::new(2), BrokerEpoch::new(2), MetadataIndex::new(10), seconds(1));
        let step = decide_heartbeat(&mut sessions, &stopping, &stop, seconds(1)).unwrap();
        assert!(matches!(step, Step::Stop(Command::FenceBroker(_))));
    }

    #[test]
    fn a_broker_that_has_stopped_may_register_again_at_once() {
        let image = image([Standing::Fenced, Standing::Active]);
        let mut sessions = Sessions::new(TIMEOUT, seconds(0));
        let (broker, epoch) = (BrokerId::new(1), BrokerEpoch::new(1));
        assert!(sessions.is_alive(broker, epoch, seconds(1)));
        let step = decide_heartbeat(&mut sessions, &image, &heartbeat(1, 9, Wish::Stopped), seconds(1)).unwrap();
        assert!(matches!(step, Step::Answer(HeartbeatAnswer { should_shut_down: true, .. })));
        assert!(!sessions.is_alive(broker, epoch, seconds(1)));
    }
}
