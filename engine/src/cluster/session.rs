//! A broker's session with the controller: registration, heartbeats, clean stop.
//!
//! Path: from the start of the process to the controller's leave to stop. One request at a time on a connection of its
//! own, so that nothing delays a heartbeat.
//!
//! Invariant: a heartbeat reports what every shard has applied, so the broker is served only when all of them know its
//! registration.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::select::{Either, either};
use sakia_io::{Moment, half_by_chance, now, sleep};
use sakia_log::checkpoint::MetadataSeen;
use sakia_metadata::READ_REPLICA_FEATURE;
use sakia_metadata::store_capability::CONFIRMING_FEATURE;
use sakia_network::peer::RpcError;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, MetadataIndex, Uuid};
use sakia_protocol::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
use sakia_protocol::messages::broker_registration::{BrokerRegistrationRequest, Feature, Listener};
use tracing::{info, warn};

use super::Broker;
use super::controllers::Line;
use super::metadata_listener::TAKEN_OVER;

/// How long a clean stop goes on while the controller cannot be reached at all (it may be stopping too).
const SHUTDOWN_UNREACHABLE_MAX: Duration = Duration::from_secs(1);
const _: () = assert!(SHUTDOWN_UNREACHABLE_MAX.as_millis() <= SHUTDOWN_MAX.as_millis());

/// How long a clean stop waits for the controller to move leaderships away. Then the broker stops without it: what it
/// led is without a leader until its session ends.
pub(crate) const SHUTDOWN_MAX: Duration = Duration::from_millis(2_500);

/// How long one attempt to register may take.
const REGISTRATION_MAX: Duration = Duration::from_secs(10);

/// Longest pause between attempts to register.
const REGISTRATION_PAUSE: Duration = Duration::from_millis(500);

/// Between heartbeats of a broker that is not yet, or no longer, served by the controller: it wants its answer soon.
pub(super) const EAGER_HEARTBEAT: Duration = Duration::from_millis(50);

/// The level of our own replication through the bucket: a reply may carry references.
const WAL_FEATURE: &str = "sakia.wal";

/// Shortest limit of a heartbeat.
const HEARTBEAT_LIMIT_MIN: Duration = Duration::from_millis(500);

/// Kafka's number of PLAINTEXT.
const PLAINTEXT: i16 = 0;

/// How a registration ended.
enum Ended {
    /// The broker may stop, or cannot wait any longer.
    Stopped,
    /// The controller does not know it any more.
    Lost,
    /// It was given up, to register anew.
    GivenUp,
    /// It stays, and something else is to be said of the broker.
    Told,
}

/// What the last heartbeats said.
struct Pulse {
    /// Whether the controller says that the broker serves.
    serves: bool,
    /// Since when nothing was heard.
    silent_since: Option<Moment>,
    /// When a stop that is under way ends without the controller.
    stop_at: Option<Moment>,
}

impl Broker {
    /// Registers and keeps the session; returns when the broker may stop.
    pub(super) async fn keep_session(self: Rc<Self>) {
        match MetadataSeen::read(&self.folder).await {
            Ok(seen) => self.seen_before.set(seen),
            Err(error) => self.fail(&format!("the data folder {} failed: {error}", self.folder.display())),
        }
        loop {
            let Some(epoch) = self.register().await else { return };
            // A registration that was only said again has taken nothing back: the doubt is told by the next one.
            if self.in_doubt.get() && self.last_registration.get() != Some(epoch) {
                self.doubt_is_told(epoch);
                // Again, as the same process: from here on its boot counts.
                continue;
            }
            self.registration.set(Some(epoch));
            self.last_registration.set(Some(epoch));
            self.registered.wake();
            if self.over.get() == Some(epoch) {
                // Lost and found again: its stream is over all the same.
                self.renewal.wake();
            }
            match self.beat(epoch).await {
                Ended::Stopped => return,
                Ended::Lost => {
                    warn!(broker = %self.settings.node_id, %epoch, "the controller lost this broker, it registers again");
                    self.registration.set(None);
                }
                Ended::GivenUp => self.gave_up(epoch),
                Ended::Told => {}
            }
        }
    }

    /// Asks until the controller takes the registration; `None` once the broker shall stop.
    async fn register(&self) -> Option<BrokerEpoch> {
        let mut said = String::new();
        loop {
            if self.stopping.get() {
                return None;
            }
            if self.failed.get() {
                self.session_wake.wait().await;
                continue;
            }
            let request = self.registration_request();
            let reason = match self.controllers.call(Line::Session, &request, 4, REGISTRATION_MAX).await {
                Ok(answer) => match ErrorCode::from_wire(answer.error_code) {
                    ErrorCode::None => {
                        let epoch = BrokerEpoch::from_wire(answer.broker_epoch);
                        info!(broker = %self.settings.node_id, epoch = answer.broker_epoch, "registered");
                        return Some(epoch.expect("a registration that was taken has an epoch"));
                    }
                    code => self.registration_refused(code),
                },
                Err(error) => error.to_string(),
            };
            if reason != said {
                warn!(broker = %self.settings.node_id, "not registered yet: {reason}");
                said = reason;
            }
            let pause = self.controllers.pause(REGISTRATION_PAUSE);
            either(sleep(half_by_chance(pause)), self.session_wake.wait()).await;
        }
    }

    /// Says why, and ends the process where asking again cannot help.
    fn registration_refused(&self, code: ErrorCode) -> String {
        match code {
            // Nobody would tell its shards that others lead by now.
            ErrorCode::DuplicateBrokerRegistration if self.was_registered() => {
                self.fail(TAKEN_OVER);
                code.name().to_owned()
            }
            ErrorCode::DuplicateBrokerRegistration => {
                "node.id is in use by a process whose session has not ended".to_owned()
            }
            ErrorCode::InconsistentClusterId => {
                self.fail("the data folder belongs to another cluster than the controller");
                code.name().to_owned()
            }
            ErrorCode::InvalidRequest if self.settings.wal.copies_kept.is_some() => {
                self.fail("partitions are assigned to this node.id: a read replica needs one that never had any");
                code.name().to_owned()
            }
            ErrorCode::InvalidRegistration | ErrorCode::UnsupportedVersion | ErrorCode::PolicyViolation => {
                self.fail("the controller refuses this broker; its listeners, rack or features are not acceptable");
                code.name().to_owned()
            }
            other => other.name().to_owned(),
        }
    }

    /// Whether the controller has taken this incarnation before.
    fn was_registered(&self) -> bool {
        self.last_registration.get().is_some_and(|last| self.left_epoch.get() != Some(last))
    }

    fn registration_request(&self) -> BrokerRegistrationRequest {
        let in_doubt = self.in_doubt.get();
        let stopped = self.left_epoch.get().or(self.previous_broker_epoch).filter(|_| !in_doubt);
        let listener = |listener: &sakia_config::Listener| Listener {
            name: listener.name.clone(),
            host: listener.host.clone(),
            port: listener.port,
            security_protocol: PLAINTEXT,
        };
        let (metadata_incarnation, metadata_index) = self.seen_metadata();
        BrokerRegistrationRequest {
            broker_id: self.settings.node_id.get(),
            cluster_id: self.cluster_id.borrow().clone().unwrap_or_default(),
            incarnation_id: self.incarnation.get(),
            listeners: self.settings.advertised.iter().map(listener).collect(),
            features: self.features(),
            rack: self.settings.rack.clone(),
            is_migrating_zk_broker: false,
            log_dirs: vec![self.directory],
            previous_broker_epoch: BrokerEpoch::to_wire(stopped),
            boot_id: self.boot_id.clone().filter(|_| !in_doubt),
            metadata_incarnation,
            metadata_index: MetadataIndex::to_wire(metadata_index),
        }
    }

    fn features(&self) -> Vec<Feature> {
        let confirming = self.confirming.level();
        self.confirming_told.set(confirming);
        let reads_only = i16::from(self.settings.wal.copies_kept.is_some());
        let levels = [(WAL_FEATURE, 1), (CONFIRMING_FEATURE, confirming), (READ_REPLICA_FEATURE, reads_only)];
        let feature = |(name, level): (&str, i16)| Feature {
            name: name.to_owned(),
            min_supported_version: 1,
            max_supported_version: level,
        };
        levels.into_iter().filter(|(_, level)| *level > 0).map(feature).collect()
    }

    /// How much of which life of the controller's log this process has seen, or else its folder.
    fn seen_metadata(&self) -> (Uuid, Option<MetadataIndex>) {
        let image = self.image.borrow();
        if !image.cluster_id.is_empty() {
            return (image.incarnation, Some(image.index));
        }
        self.seen_before.get().map_or((Uuid::ZERO, None), |seen| (seen.incarnation, Some(seen.index)))
    }

    /// Sends heartbeats until the registration ends.
    async fn beat(&self, epoch: BrokerEpoch) -> Ended {
        let mut pulse = Pulse { serves: false, silent_since: None, stop_at: None };
        loop {
            if self.failed.get() {
                match self.stopping.get() {
                    true => return Ended::Stopped,
                    false => self.session_wake.wait().await,
                }
                continue;
            }
            if self.confirming.level() != self.confirming_told.get() && !self.stopping.get() && !self.is_leaving(epoch)
            {
                return Ended::Told;
            }
            let began = now();
            if self.stopping.get() && *pulse.stop_at.get_or_insert(began + SHUTDOWN_MAX) <= began {
                warn!(broker = %self.settings.node_id, "stopping although leaderships could not be moved away in time");
                return Ended::Stopped;
            }
            let request = self.heartbeat_request(epoch);
            let asked = self.controllers.call(Line::Session, &request, 1, self.heartbeat_limit());
            let answer = match either(asked, self.session_wake.wait()).await {
                Either::Left(answer) => answer,
                // To stop, or to leave, cannot wait for an answer that may never come.
                Either::Right(()) => continue,
            };
            if let Some(ended) = self.heard(&mut pulse, answer, epoch, began) {
                return ended;
            }
            let interval = self.controllers.pause(self.settings.heartbeat_interval);
            let eager = self.stopping.get() || self.is_leaving(epoch) || !pulse.serves;
            let pause = if eager { interval.min(EAGER_HEARTBEAT) } else { interval };
            either(sleep(pause.saturating_sub(now() - began)), self.session_wake.wait()).await;
        }
    }

    /// Half a session: an answer that comes later is worth nothing, and the connection may be dead.
    fn heartbeat_limit(&self) -> Duration {
        match self.stopping.get() {
            true => HEARTBEAT_LIMIT_MIN,
            false => (self.settings.session_timeout / 2).max(HEARTBEAT_LIMIT_MIN),
        }
    }

    fn heartbeat_request(&self, epoch: BrokerEpoch) -> BrokerHeartbeatRequest {
        BrokerHeartbeatRequest {
            broker_id: self.settings.node_id.get(),
            broker_epoch: epoch.get(),
            current_metadata_offset: MetadataIndex::to_wire(self.applied_index()),
            want_fence: false,
            want_shut_down: self.stopping.get() || self.is_leaving(epoch),
            offline_log_dirs: Vec::new(),
        }
    }

    fn heard(
        &self,
        pulse: &mut Pulse,
        answer: Result<BrokerHeartbeatResponse, RpcError>,
        epoch: BrokerEpoch,
        began: Moment,
    ) -> Option<Ended> {
        let broker = self.settings.node_id;
        let trouble = match answer {
            Ok(answer) => match ErrorCode::from_wire(answer.error_code) {
                ErrorCode::None => {
                    if pulse.silent_since.take().is_some() {
                        info!(%broker, "the controller answers again");
                    }
                    if pulse.serves == answer.is_fenced {
                        pulse.serves = !answer.is_fenced;
                        info!(%broker, serves = pulse.serves, "standing in the cluster changed");
                    }
                    let ended = if self.stopping.get() { Ended::Stopped } else { Ended::GivenUp };
                    let asked = self.stopping.get() || self.is_leaving(epoch);
                    return (asked && answer.should_shut_down).then_some(ended);
                }
                ErrorCode::StaleBrokerEpoch | ErrorCode::BrokerIdNotRegistered => {
                    return Some(if self.stopping.get() { Ended::Stopped } else { Ended::Lost });
                }
                code => code.name().to_owned(),
            },
            Err(error) => error.to_string(),
        };
        if pulse.silent_since.is_none() {
            warn!(%broker, "no answer to a heartbeat: {trouble}");
        }
        let silent = now() - *pulse.silent_since.get_or_insert(began);
        if self.stopping.get() && silent >= SHUTDOWN_UNREACHABLE_MAX {
            warn!(%broker, "stopping without the controller, which does not answer");
            return Some(Ended::Stopped);
        }
        None
    }
}
