//! The broker's session with the controller: registration, heartbeats and controlled shutdown.
//!
//! These requests are sent one at a time on a dedicated connection, so that no other request delays a heartbeat.
//!
//! A heartbeat reports the metadata index that every shard has applied. The controller therefore unfences the broker
//! only after all of its shards have seen its registration.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_config::ProcessRole;
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Instant, Signal, now, random_bytes, sleep, with_jitter};
use sakia_metadata::READ_REPLICA_FEATURE;
use sakia_metadata::cordon::{CORDONED_FEATURE, CORDONED_LOG_DIRS, covers_all_log_dirs};
use sakia_metadata::feature::FORMAT_FEATURE;
use sakia_metadata::image::BrokerState;
use sakia_metadata::impairment::Impairments;
use sakia_metadata::relay::RELAY_DEFAULT_FEATURE;
use sakia_metadata::store_capability::{OBJECT_ACK_FEATURE, STORE_PROBE_FEATURE};
use sakia_metadata::store_claim::StoreId;
use sakia_network::peer::RpcError;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, Uuid};
use sakia_protocol::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse, StoreClaim};
use sakia_protocol::messages::broker_registration::{BrokerRegistrationRequest, Feature, Listener};
use tracing::{error, info, warn};

use super::context::ClusterContext;
use super::controller_client::Channel;
use super::error::{FatalError, RequestError};
use super::object_ack::store_capabilities::StoreCapabilities;
use super::registration::Registration;
use super::strays::{has_outdated_log_dir, latest_checkpoint};

/// How long a controlled shutdown waits for the controller to move leadership away. After that the broker stops anyway,
/// and the partitions that it led have no leader until its session expires.
pub const CONTROLLED_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(2_500);

/// How long a controlled shutdown waits for an unreachable controller, which may be shutting down as well.
const UNREACHABLE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
const _: () = assert!(UNREACHABLE_SHUTDOWN_TIMEOUT.as_millis() <= CONTROLLED_SHUTDOWN_TIMEOUT.as_millis());

const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum delay between two registration attempts.
const REGISTRATION_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The maximum number of distinct errors that are logged for one registration.
const LOGGED_ERRORS_MAX: usize = 32;

/// For this long, an unreachable controller is not logged, because it may have been started together with this broker.
const CONTROLLER_STARTUP_TIME: Duration = Duration::from_secs(2);

/// The heartbeat interval while the broker is waiting to be unfenced or to be allowed to shut down.
const FAST_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

const HEARTBEAT_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Whether the process is meant to keep running. This is independent of the registration state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProcessState {
    /// The broker registers and sends heartbeats.
    Running,
    /// A controlled shutdown is in progress.
    Stopping,
    /// A fatal error occurred. The broker sends no more registrations or heartbeats and waits for the process to exit.
    Failed { is_stopping: bool },
}

enum HeartbeatExit {
    /// The controlled shutdown has completed or timed out.
    Shutdown,
    /// The controller no longer knows the broker epoch.
    RegistrationLost,
    /// The controller ended the broker epoch at the broker's request.
    EpochRetired,
    /// An operator has unregistered the broker.
    Unregistered,
    /// The registration is still valid, but has to be repeated to advertise different features or to request a new
    /// cluster incarnation.
    RegistrationChanged,
}

struct HeartbeatState {
    epoch: BrokerEpoch,
    /// The fenced flag of the last successful response.
    is_fenced: bool,
    /// When the first of the current series of failed heartbeats was sent.
    failing_since: Option<Instant>,
    /// When the loop noticed the controlled shutdown.
    shutdown_started_at: Option<Instant>,
    has_logged_leadership_transfer: bool,
}

/// The inputs of [`BrokerLifecycle`]. See [`super::ClusterParams`] for the meaning of each field.
pub(super) struct LifecycleParams {
    pub(super) previous_broker_epoch: Option<BrokerEpoch>,
    pub(super) boot_id: Option<String>,
    pub(super) store_capabilities: StoreCapabilities,
    pub(super) failure: Signal,
}

/// Keeps the broker registered with the controller, like Kafka's `BrokerLifecycleManager`.
pub(super) struct BrokerLifecycle {
    context: Rc<ClusterContext>,
    params: LifecycleParams,
    process_state: Cell<ProcessState>,
    /// The store capability level in the last registration request.
    advertised_capability_level: Cell<Option<i16>>,
    /// The broker epoch that the log currently shows as unfenced. It prevents duplicate messages after re-registering.
    logged_unfenced_epoch: Cell<Option<BrokerEpoch>>,
    /// What limits this broker as a leader. Heartbeats report it.
    impairments: Cell<Impairments>,
    /// How long the broker has been stalled, if it is. Heartbeats report it.
    stall: Cell<Option<Duration>>,
    /// The registered brokers that the replica fetchers cannot reach. Heartbeats report them.
    unreachable_leaders: RefCell<BTreeSet<BrokerId>>,
    /// Whether a heartbeat has failed, or a registration has reached no active controller, since the last successful
    /// heartbeat.
    is_heartbeat_failing: Cell<bool>,
    /// When the last heartbeat was sent that found this broker unfenced.
    unfenced_at: Cell<Option<Instant>>,
    /// The broker epoch and URL of each ownership marker that this broker has written. Heartbeats propose them.
    store_claims: RefCell<BTreeMap<StoreId, (BrokerEpoch, String)>>,
    /// Whether the next registration makes the controller begin a new cluster incarnation.
    needs_new_incarnation: Cell<bool>,
    /// Interrupts the registration and heartbeat loops when the broker has something new to send, or fails.
    state_changed: Notify,
    /// Wakes the metadata listener.
    registered: Notify,
    renewal_requested: Notify,
    /// Wakes the registration renewer while it waits for the controller.
    retired: Notify,
}

impl BrokerLifecycle {
    pub(super) fn new(context: Rc<ClusterContext>, params: LifecycleParams) -> Self {
        Self {
            context,
            params,
            process_state: Cell::new(ProcessState::Running),
            advertised_capability_level: Cell::new(None),
            logged_unfenced_epoch: Cell::new(None),
            impairments: Cell::default(),
            stall: Cell::new(None),
            unreachable_leaders: RefCell::default(),
            is_heartbeat_failing: Cell::new(false),
            unfenced_at: Cell::new(None),
            store_claims: RefCell::default(),
            needs_new_incarnation: Cell::new(false),
            state_changed: Notify::default(),
            registered: Notify::default(),
            renewal_requested: Notify::default(),
            retired: Notify::default(),
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        matches!(self.process_state.get(), ProcessState::Stopping | ProcessState::Failed { is_stopping: true })
    }

    /// Starts a controlled shutdown. [`Self::run`] returns when it has completed or timed out.
    pub(super) fn begin_controlled_shutdown(&self) {
        if self.process_state.get() == ProcessState::Running {
            let broker = self.context.broker_id();
            let image = self.context.image.borrow();
            let led_partitions = image.partitions().filter(|(_, partition)| partition.leader == Some(broker)).count();
            let epoch = BrokerEpoch::to_wire(self.context.broker_epoch());
            info!(%broker, epoch, led_partitions, "beginning controlled shutdown");
        }
        self.process_state.set(match self.process_state.get() {
            ProcessState::Running | ProcessState::Stopping => ProcessState::Stopping,
            ProcessState::Failed { .. } => ProcessState::Failed { is_stopping: true },
        });
        self.state_changed.notify();
    }

    /// Logs a fatal error and signals the server to end the process.
    pub(super) fn fail(&self, error: &FatalError) {
        error!(broker = %self.context.broker_id(), "{error}");
        self.process_state.set(ProcessState::Failed { is_stopping: self.is_stopping() });
        self.params.failure.raise();
        self.state_changed.notify();
    }

    /// Requests a new broker epoch in place of `epoch`.
    pub(super) fn request_renewal(&self, epoch: BrokerEpoch) {
        self.update_registration(|registration| registration.request_renewal(epoch));
        self.renewal_requested.notify();
    }

    pub(super) fn on_stream_fenced(&self, epoch: BrokerEpoch) {
        self.update_registration(|registration| registration.on_stream_sealed(epoch));
        self.request_renewal(epoch);
    }

    /// Handles a log that has lost data although `epoch` was registered as a clean restart. The broker registers again
    /// as an unclean restart (R3).
    pub(super) fn report_log_loss(&self, epoch: BrokerEpoch) {
        let registration = self.context.registration.get();
        let is_known = self.context.log_dirs.first_unclean_broker_epoch.load(Ordering::Acquire) <= epoch.get()
            || registration.has_unreported_log_loss();
        // A shard that reported the loss for an earlier epoch reports it again for the current one.
        if !is_known && registration.epoch() == Some(epoch) {
            self.update_registration(Registration::on_log_lost);
            self.request_renewal(epoch);
        }
    }

    /// Makes the heartbeats of `epoch` request a controlled shutdown, after which the broker registers again.
    pub(super) fn begin_retiring(&self, epoch: BrokerEpoch) {
        self.update_registration(|registration| registration.begin_retiring(epoch));
        self.state_changed.notify();
    }

    pub(super) fn is_heartbeat_failing(&self) -> bool {
        self.is_heartbeat_failing.get()
    }

    pub(super) fn unfenced_at(&self) -> Option<Instant> {
        self.unfenced_at.get()
    }

    pub(super) fn impairments(&self) -> Impairments {
        self.impairments.get()
    }

    /// Sets the impairments that heartbeats report, and sends one at once if they have changed.
    pub(super) fn report_impairments(&self, impairments: Impairments) {
        if self.impairments.replace(impairments) != impairments {
            self.state_changed.notify();
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.stall.get().is_some()
    }

    /// Sets the stall that heartbeats report, and returns the previous one.
    pub(super) fn report_stall(&self, stall: Option<Duration>) -> Option<Duration> {
        if self.is_stalled() != stall.is_some() {
            self.state_changed.notify();
        }
        self.stall.replace(stall)
    }

    /// Returns the number of brokers that are active although this one cannot reach them.
    pub(super) fn count_unreachable_brokers(&self) -> usize {
        let unreachable = self.unreachable_leaders.borrow();
        self.context.image.borrow().active_brokers().filter(|broker| unreachable.contains(broker)).count()
    }

    /// Sets whether heartbeats report `leader` as unreachable.
    pub(super) fn report_reachability(&self, leader: BrokerId, is_reachable: bool) {
        if is_reachable {
            info!(%leader, "another broker is reachable again");
            self.unreachable_leaders.borrow_mut().remove(&leader);
        } else {
            warn!(%leader, "cannot reach another broker; if it is running, check the network and its listeners");
            self.unreachable_leaders.borrow_mut().insert(leader);
        }
        self.state_changed.notify();
    }

    /// Makes the heartbeats of `epoch` propose its ownership marker for `store`, until the store is claimed.
    pub(super) fn claim_store(&self, store: StoreId, epoch: BrokerEpoch, url: &str) {
        self.store_claims.borrow_mut().insert(store, (epoch, url.to_owned()));
        self.state_changed.notify();
    }

    /// Reports to the controller that its metadata log is an older copy. It then begins a new cluster incarnation, which
    /// ends this process (R13).
    pub(super) fn request_new_incarnation(&self) {
        self.needs_new_incarnation.set(true);
        self.state_changed.notify();
    }

    /// Returns whether the process that had `epoch` ran on these very log directories, and has therefore ended. A copy
    /// of the directories of a running process cannot show that.
    pub(super) fn has_succeeded(&self, epoch: BrokerEpoch) -> bool {
        if let Some(stopped) = self.params.previous_broker_epoch {
            return stopped == epoch;
        }
        self.context.log_dirs.all().iter().any(|dir| dir.at_startup.intact_since.is_some_and(|since| since <= epoch))
    }

    /// Waits until the broker is registered and returns its epoch. Only one task may wait at a time.
    pub(super) async fn wait_until_registered(&self) -> BrokerEpoch {
        loop {
            match self.context.broker_epoch() {
                Some(epoch) => return epoch,
                None => self.registered.wait().await,
            }
        }
    }

    /// Waits for the next renewal request. Only one task may wait at a time.
    pub(super) async fn wait_for_renewal_request(&self) {
        self.renewal_requested.wait().await;
    }

    /// Waits until `epoch` has been retired. Only one task may wait at a time.
    pub(super) async fn wait_until_retired(&self, epoch: BrokerEpoch) {
        while self.context.broker_epoch() == Some(epoch) {
            self.retired.wait().await;
        }
    }

    fn update_registration(&self, update: impl FnOnce(&mut Registration)) {
        let mut registration = self.context.registration.get();
        update(&mut registration);
        self.context.registration.set(registration);
    }

    /// Registers the broker and sends heartbeats. Returns when the broker may shut down.
    pub(super) async fn run(&self) {
        let broker = self.context.broker_id();
        if let Some(reason) = self.reason_to_distrust_boot_id() {
            warn!(%broker, "{reason}; registering as an unclean restart");
            self.update_registration(Registration::on_log_lost);
        }
        while let Some(epoch) = self.register().await {
            let registration = self.context.registration.get();
            // The controller treats only a new epoch as an unclean restart. If it returned the existing epoch, the log
            // loss is reported by a later registration.
            if registration.has_unreported_log_loss() && registration.last_epoch() != Some(epoch) {
                self.context.log_dirs.first_unclean_broker_epoch.store(epoch.get(), Ordering::Release);
                self.update_registration(Registration::on_log_loss_reported);
                // Register the same incarnation once more, so that the controller learns the boot ID.
                continue;
            }
            self.update_registration(|registration| registration.on_registered(epoch));
            self.registered.notify();
            if self.context.registration.get().epoch_to_renew().is_some() {
                // The registration was lost and regained, and the renewal request still applies to it.
                self.renewal_requested.notify();
            }
            match self.run_heartbeat_loop(epoch).await {
                HeartbeatExit::Shutdown => return,
                HeartbeatExit::RegistrationLost => {
                    warn!(%broker, %epoch, "the controller no longer knows this broker epoch; registering again");
                    self.update_registration(|registration| registration.on_lost(epoch));
                }
                HeartbeatExit::Unregistered => return self.idle_until_shutdown().await,
                HeartbeatExit::EpochRetired => {
                    info!(%broker, %epoch, "retired the broker epoch; registering with a new incarnation ID");
                    let incarnation = Uuid::from_bytes(random_bytes());
                    self.update_registration(|registration| registration.on_retired(epoch, incarnation));
                    self.retired.notify();
                }
                HeartbeatExit::RegistrationChanged => {}
            }
        }
        info!(%broker, "skipping controlled shutdown because the broker is still registering");
    }

    /// Returns why the writes of a process that crashed may be lost even if the boot ID is unchanged (R3).
    fn reason_to_distrust_boot_id(&self) -> Option<&'static str> {
        let log_dirs = &self.context.log_dirs;
        let mut contents = log_dirs.all().iter().map(|dir| &dir.at_startup);
        if self.params.previous_broker_epoch.is_some() {
            None
        } else if has_outdated_log_dir(log_dirs) {
            Some("the previous process did not use every log directory")
        } else if contents.any(|dir| dir.may_be_remounted) {
            Some("a log directory may have been mounted again since the previous process crashed")
        } else {
            None
        }
    }

    /// Keeps an unregistered broker out of the cluster. As in Kafka, the process does not exit, because a supervisor
    /// would restart it and it would register again.
    async fn idle_until_shutdown(&self) {
        error!(
            broker = %self.context.broker_id(),
            "this broker has been unregistered and will lead no partitions; stop it, or restart it to register it again"
        );
        while !self.is_stopping() {
            self.state_changed.wait().await;
        }
    }

    /// Retries until the controller accepts the registration. Returns `None` if the broker is stopping.
    async fn register(&self) -> Option<BrokerEpoch> {
        let broker = self.context.broker_id();
        let controller = &self.context.controller;
        let mut logged = BTreeSet::new();
        let quiet_until = now() + CONTROLLER_STARTUP_TIME;
        loop {
            match self.process_state.get() {
                ProcessState::Running => {}
                ProcessState::Stopping | ProcessState::Failed { is_stopping: true } => return None,
                ProcessState::Failed { is_stopping: false } => {
                    self.state_changed.wait().await;
                    continue;
                }
            }
            let request = self.registration_request();
            let error = match controller.call(Channel::Heartbeat, &request, 4, REGISTRATION_TIMEOUT).await {
                Ok(response) => match ErrorCode::from_wire(response.error_code) {
                    ErrorCode::None => {
                        let epoch = BrokerEpoch::from_wire(response.broker_epoch);
                        let epoch = epoch.expect("a successful registration has a broker epoch");
                        info!(
                            %broker, %epoch, incarnation = %request.incarnation_id,
                            "registered broker with the controller"
                        );
                        self.needs_new_incarnation.set(false);
                        return Some(epoch);
                    }
                    code => self.on_registration_rejected(code),
                },
                Err(error) => error.into(),
            };
            if matches!(error, RequestError::Rpc(_) | RequestError::Rejected(ErrorCode::NotController)) {
                self.is_heartbeat_failing.set(true);
            }
            // The attempts rotate among the controllers, so comparing with the last error alone would log every one.
            let is_expected = matches!(error, RequestError::Rpc(_)) && now() < quiet_until;
            if !is_expected && logged.len() < LOGGED_ERRORS_MAX && logged.insert(error.to_string()) {
                let advice = match error {
                    RequestError::Rpc(_) => {
                        "; check that the controllers are running, and their addresses in controller.quorum.*"
                    }
                    RequestError::Rejected(ErrorCode::ClusterAuthorizationFailed) => {
                        "; admit the principal of this broker with `sakia acl create --principal PRINCIPAL --cluster \
                         --operation cluster-action,alter`, or list it in super.users if the cluster is new. The log \
                         of the controller shows the principal"
                    }
                    RequestError::Rejected(_) | RequestError::NodeIdInUse => "",
                };
                warn!(%broker, %error, "failed to register broker with the controller{advice}");
            }
            let mut delay = controller.retry_delay(REGISTRATION_RETRY_DELAY);
            if is_expected && self.context.config.has_role(ProcessRole::Controller) {
                // The controller of this process is about to listen.
                delay = FAST_HEARTBEAT_INTERVAL;
            }
            either(sleep(with_jitter(delay)), self.state_changed.wait()).await;
        }
    }

    /// Returns the error to log for a rejected registration, and fails the broker if retrying cannot help.
    fn on_registration_rejected(&self, code: ErrorCode) -> RequestError {
        match code {
            // The shards would never learn that other brokers have taken over their partitions.
            ErrorCode::DuplicateBrokerRegistration if self.context.registration.get().has_incarnation_registered() => {
                self.fail(&FatalError::NodeIdTakenOver);
            }
            ErrorCode::DuplicateBrokerRegistration => return RequestError::NodeIdInUse,
            ErrorCode::InconsistentClusterId if self.context.controller.skip_foreign_controller() => {}
            ErrorCode::UnsupportedVersion => self.fail(&FatalError::UnsupportedFormatLevel),
            ErrorCode::InconsistentClusterId => self.fail(&self.context.inconsistent_cluster_id()),
            ErrorCode::InvalidRequest if self.context.is_read_replica() => {
                self.fail(&FatalError::ReadReplicaHasAssignments);
            }
            ErrorCode::InvalidRegistration | ErrorCode::PolicyViolation => {
                self.fail(&FatalError::RegistrationRejected(code));
            }
            _ => {}
        }
        RequestError::Rejected(code)
    }

    fn registration_request(&self) -> BrokerRegistrationRequest {
        let config = &self.context.config;
        let registration = self.context.registration.get();
        // Without a previous epoch and a boot ID, the controller treats the registration as an unclean restart (R3).
        let may_be_clean = !registration.has_unreported_log_loss();
        let previous_epoch = registration.last_retired_epoch().or(self.params.previous_broker_epoch);
        let listener = |listener: &sakia_config::Listener| Listener {
            name: listener.name.clone(),
            host: listener.host.clone(),
            port: listener.port,
            security_protocol: config.security.listener_protocol(&listener.name).to_wire(),
        };
        let (metadata_incarnation, metadata_index) = self.latest_metadata_position();
        BrokerRegistrationRequest {
            broker_id: config.node_id.get(),
            cluster_id: self.context.cluster_id.borrow().clone().unwrap_or_default(),
            incarnation_id: registration.incarnation(),
            listeners: config.advertised_listeners.iter().map(listener).collect(),
            features: self.advertise_features(),
            rack: config.rack.clone(),
            is_migrating_zk_broker: false,
            log_dirs: self.context.log_dirs.all().iter().map(|dir| dir.at_startup.directory_id).collect(),
            previous_broker_epoch: BrokerEpoch::to_wire(if may_be_clean { previous_epoch } else { None }),
            boot_id: if may_be_clean { self.params.boot_id.clone() } else { None },
            metadata_incarnation,
            metadata_index: MetadataIndex::to_wire(metadata_index),
        }
    }

    /// Returns the features for a registration request, and remembers the advertised store capability level.
    fn advertise_features(&self) -> Vec<Feature> {
        let capability_level = self.params.store_capabilities.level();
        self.advertised_capability_level.set(capability_level);
        let config = &self.context.config;
        let is_cordoned =
            config.value(CORDONED_LOG_DIRS).is_some_and(|it| covers_all_log_dirs(it, config.log_dirs.len()));
        let levels = [
            (OBJECT_ACK_FEATURE, capability_level.unwrap_or(0)),
            (STORE_PROBE_FEATURE, i16::from(capability_level.is_none())),
            (READ_REPLICA_FEATURE, i16::from(self.context.is_read_replica())),
            (CORDONED_FEATURE, i16::from(is_cordoned)),
            (RELAY_DEFAULT_FEATURE, i16::from(config.topic_defaults.wal_relay)),
        ];
        let feature = |(name, level): (&str, i16)| Feature {
            name: name.to_owned(),
            min_supported_version: 1,
            max_supported_version: level,
        };
        let formats = Feature {
            name: FORMAT_FEATURE.to_owned(),
            min_supported_version: config.quorum.format_levels.min,
            max_supported_version: config.quorum.format_levels.max,
        };
        levels.into_iter().filter(|(_, level)| *level > 0).map(feature).chain([formats]).collect()
    }

    /// Returns the cluster incarnation and index of the latest metadata that this broker has seen. Until the first
    /// image arrives, they come from the checkpoints in the log directories.
    fn latest_metadata_position(&self) -> (Uuid, Option<MetadataIndex>) {
        let image = self.context.image.borrow();
        if self.needs_new_incarnation.get() {
            return (image.incarnation, Some(MetadataIndex::LATER_HISTORY));
        }
        if !image.cluster_id.is_empty() {
            return (image.incarnation, Some(image.index));
        }
        let checkpoint = latest_checkpoint(&self.context.log_dirs);
        checkpoint.map_or((Uuid::ZERO, None), |checkpoint| (checkpoint.incarnation, Some(checkpoint.index)))
    }

    /// Returns whether heartbeats request a controlled shutdown, either to stop or to obtain a new epoch.
    fn wants_shutdown(&self) -> bool {
        self.is_stopping() || self.context.registration.get().is_retiring()
    }

    async fn run_heartbeat_loop(&self, epoch: BrokerEpoch) -> HeartbeatExit {
        let controller = &self.context.controller;
        let mut state = HeartbeatState {
            epoch,
            is_fenced: true,
            failing_since: None,
            shutdown_started_at: None,
            has_logged_leadership_transfer: false,
        };
        loop {
            if let ProcessState::Failed { is_stopping } = self.process_state.get() {
                if is_stopping {
                    return HeartbeatExit::Shutdown;
                }
                self.state_changed.wait().await;
                continue;
            }
            let has_other_features = self.params.store_capabilities.level() != self.advertised_capability_level.get();
            if (has_other_features || self.needs_new_incarnation.get()) && !self.wants_shutdown() {
                return HeartbeatExit::RegistrationChanged;
            }
            let sent_at = now();
            if self.is_stopping()
                && *state.shutdown_started_at.get_or_insert(sent_at) + CONTROLLED_SHUTDOWN_TIMEOUT <= sent_at
            {
                let broker = self.context.broker_id();
                warn!(%broker, %epoch, timeout = ?CONTROLLED_SHUTDOWN_TIMEOUT, "controlled shutdown timed out; shutting down anyway");
                return HeartbeatExit::Shutdown;
            }
            let request = self.heartbeat_request(epoch);
            // Half the session timeout leaves time to retry on a new connection before the session expires.
            let timeout = if self.is_stopping() {
                HEARTBEAT_TIMEOUT_MIN
            } else {
                (self.context.config.session_timeout / 2).max(HEARTBEAT_TIMEOUT_MIN)
            };
            let call = controller.call(Channel::Heartbeat, &request, 1, timeout);
            let result = match either(call, self.state_changed.wait()).await {
                Either::Left(result) => result,
                // A shutdown or renewal must not wait for a response that may never arrive.
                Either::Right(()) => continue,
            };
            if let Some(exit) = self.on_heartbeat_result(&mut state, result, sent_at) {
                return exit;
            }
            let mut interval = controller.retry_delay(self.context.config.heartbeat_interval);
            if self.wants_shutdown() || (state.is_fenced && !self.is_stalled()) {
                interval = interval.min(FAST_HEARTBEAT_INTERVAL);
            }
            either(sleep(interval.saturating_sub(now() - sent_at)), self.state_changed.wait()).await;
        }
    }

    fn heartbeat_request(&self, epoch: BrokerEpoch) -> BrokerHeartbeatRequest {
        let image = self.context.image.borrow();
        let claims = self.store_claims.borrow();
        let claims = claims.iter().filter(|(store, claim)| claim.0 == epoch && !image.stores.contains_key(store));
        let mut unreachable_leaders = self.unreachable_leaders.borrow_mut();
        // Nothing probes a broker after it has been unregistered.
        unreachable_leaders.retain(|leader| image.brokers.contains_key(leader));
        BrokerHeartbeatRequest {
            broker_id: self.context.broker_id().get(),
            broker_epoch: epoch.get(),
            current_metadata_offset: MetadataIndex::to_wire(self.context.applied_index()),
            want_fence: false,
            want_shut_down: self.wants_shutdown(),
            offline_log_dirs: Vec::new(),
            impairments: self.impairments.get().to_wire(),
            store_claims: claims
                .map(|(store, (_, url))| StoreClaim { store: store.to_wire(), url: url.clone() })
                .collect(),
            stall_ms: self.stall.get().map_or(0, |stall| i32::try_from(stall.as_millis()).unwrap_or(i32::MAX)),
            unreachable_leaders: unreachable_leaders.iter().map(|leader| leader.get()).collect(),
        }
    }

    /// Handles the outcome of one heartbeat. Returns `None` if the heartbeat loop continues.
    fn on_heartbeat_result(
        &self,
        state: &mut HeartbeatState,
        result: Result<BrokerHeartbeatResponse, RpcError>,
        sent_at: Instant,
    ) -> Option<HeartbeatExit> {
        let broker = self.context.broker_id();
        let epoch = state.epoch;
        let error = match result {
            Ok(response) => match ErrorCode::from_wire(response.error_code) {
                ErrorCode::None => {
                    self.unfenced_at.set((!response.is_fenced).then_some(sent_at));
                    return self.on_heartbeat_response(state, &response);
                }
                ErrorCode::StaleBrokerEpoch | ErrorCode::BrokerIdNotRegistered if self.is_stopping() => {
                    info!(
                        %broker, %epoch,
                        "skipping controlled shutdown because the controller no longer knows this broker epoch"
                    );
                    return Some(HeartbeatExit::Shutdown);
                }
                ErrorCode::StaleBrokerEpoch => return Some(HeartbeatExit::RegistrationLost),
                ErrorCode::BrokerIdNotRegistered => return Some(HeartbeatExit::Unregistered),
                code => RequestError::Rejected(code),
            },
            Err(error) => error.into(),
        };
        if state.failing_since.is_none() {
            warn!(%broker, %epoch, %error, "heartbeat to the controller failed; retrying");
        }
        self.is_heartbeat_failing.set(true);
        let failing_for = now() - *state.failing_since.get_or_insert(sent_at);
        if self.is_stopping() && failing_for >= UNREACHABLE_SHUTDOWN_TIMEOUT {
            warn!(
                %broker, %epoch,
                "controlled shutdown failed because the controller is unavailable; shutting down anyway"
            );
            return Some(HeartbeatExit::Shutdown);
        }
        None
    }

    fn on_heartbeat_response(
        &self,
        state: &mut HeartbeatState,
        response: &BrokerHeartbeatResponse,
    ) -> Option<HeartbeatExit> {
        let broker = self.context.broker_id();
        let epoch = state.epoch;
        self.is_heartbeat_failing.set(false);
        if let Some(since) = state.failing_since.take() {
            info!(%broker, %epoch, outage = ?(now() - since), "heartbeats to the controller have resumed");
        }
        if self.is_stopping() && !state.has_logged_leadership_transfer {
            // The controller moves leadership in the same metadata entry that marks the broker as shutting down.
            let own_state = self.context.image.borrow().brokers.get(&broker).map(|own| own.state);
            if own_state == Some(BrokerState::ShuttingDown) || response.should_shut_down {
                state.has_logged_leadership_transfer = true;
                info!(%broker, %epoch, "the controller has moved partition leadership away for controlled shutdown");
            }
        }
        state.is_fenced = response.is_fenced;
        let was_unfenced = self.logged_unfenced_epoch.replace((!state.is_fenced).then_some(epoch)) == Some(epoch);
        match (was_unfenced, state.is_fenced) {
            // Users of Testcontainers wait for this message (docs/TESTING.md).
            (false, false) => info!(%broker, %epoch, "the broker has been unfenced"),
            (true, true) => info!(%broker, %epoch, "the broker has been fenced"),
            _ => {}
        }
        if !(self.wants_shutdown() && response.should_shut_down) {
            return None;
        }
        if !self.is_stopping() {
            return Some(HeartbeatExit::EpochRetired);
        }
        let elapsed = state.shutdown_started_at.map_or(Duration::ZERO, |started_at| now() - started_at);
        info!(%broker, %epoch, ?elapsed, "controlled shutdown is complete");
        Some(HeartbeatExit::Shutdown)
    }
}
