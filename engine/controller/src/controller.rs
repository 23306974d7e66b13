//! A controller node, which combines the Raft log, the metadata image and the broker sessions.
//!
//! The control shard calls `propose`, `register` and `heartbeat` to handle requests, and serves `image` and
//! `events_after` to brokers. Everything runs on the shard that called `open`.
//!
//! A node acts as the active controller only after its own `ActivateController` command is applied, so its image
//! includes all earlier entries. If its log fails, `failed` completes and the process must exit.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::async_runtime::WatchSender;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{Config, Raft, SnapshotPolicy};
use sakia_io::sync::select::{Either, either};
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{
    Instant, LogRateLimiter, Signal, Task, TaskPriority, fs, now, poll_disk_progress, random_bytes, sleep, spawn,
    timeout, wall_clock_ms,
};
use sakia_metadata::event::Event;
use sakia_metadata::image::{BrokerImage, Image};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, ControllerEpoch, MetadataIndex, Uuid};

use crate::apply::{Decision, decide};
use crate::command::{ActivateController, Command, FenceBroker, Proposal, RegisterBroker};
use crate::error::CommandError;
use crate::limits::{CONCURRENT_ADMIN_CHANGES_MAX, CONCURRENT_FENCES_MAX, PROPOSAL_BYTES_MAX};
use crate::network::Network;
use crate::node_types::{CommitStats, Committed, ControllerConfig, FoundingCheck, OpenError, ProposeError, RaftFuture};
use crate::peers::Peers;
use crate::quorum::changes::Applicants;
use crate::quorum::voter_directories::VoterDirectoryStore;
use crate::quorum::voters::Voters;
use crate::raft_types::{ProposalBytes, Quorum, raft_id};
use crate::sessions::{Heartbeat, HeartbeatAction, HeartbeatOutcome, Sessions, decide_heartbeat, heartbeat_outcome};
use crate::snapshot_transfer::SnapshotAssembler;
use crate::state_machine::{ElectionStats, StateMachine, metadata_index};
use crate::store::LogStore;
use crate::watch;

/// The longest interval between two checks for expired sessions. It adds to the duration of a failover.
const SESSION_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// How long the Raft leader's disk may make no progress before another voter takes over.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a request waits for a newly started controller to become active.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to a running controller node. Clones refer to the same node.
#[derive(Clone)]
pub struct Controller(pub(crate) Rc<Node>);

pub(crate) struct Node {
    pub(crate) config: ControllerConfig,
    pub(crate) raft: Raft<Quorum, StateMachine>,
    pub(crate) voters: Rc<Voters>,
    /// The snapshot that is being received from the leader.
    pub(crate) incoming: RefCell<SnapshotAssembler>,
    pub(crate) applicants: RefCell<Applicants>,
    /// The number of Raft calls in progress during which this node must not stand for election.
    pub(crate) candidacy_pauses: Cell<usize>,
    pub(crate) machine: StateMachine,
    /// When this node last became the active controller.
    pub(crate) activated_at: Cell<Instant>,
    /// The controller epoch in which this node is active, if any.
    active: watch::Sender<Option<ControllerEpoch>>,
    pub(crate) sessions: RefCell<Sessions>,
    /// The commit index that this process first learned from a leader. Its image is outdated below that index.
    pub(crate) startup_commit_index: Cell<Option<u64>>,
    commits: Cell<CommitStats>,
    admin_changes: Rc<Semaphore>,
    limit_log_limiter: LogRateLimiter,
    failed: Signal,
    tasks: RefCell<Vec<Task<()>>>,
    writer_task: RefCell<Option<Task<()>>>,
    _lock: fs::DirLock,
}

impl Controller {
    /// Opens the metadata log and starts the node's tasks on this shard. They found or join a quorum if the log is new.
    ///
    /// The caller must pass messages from other voters to [`Controller::handle_peer_message`].
    ///
    /// # Errors
    /// An [`OpenError`] if the node cannot start. No task is running in that case.
    pub fn open(config: ControllerConfig, peers: Rc<dyn Peers>) -> RaftFuture<'static, Result<Self, OpenError>> {
        Self::open_with_founding_check(config, peers, Box::pin(async { Ok(()) }))
    }

    /// Like [`Self::open`], but the node founds a quorum only if `check` succeeds.
    pub(crate) fn open_with_founding_check(
        config: ControllerConfig,
        peers: Rc<dyn Peers>,
        check: FoundingCheck,
    ) -> RaftFuture<'static, Result<Self, OpenError>> {
        Box::pin(Self::start(config, peers, check))
    }

    async fn start(config: ControllerConfig, peers: Rc<dyn Peers>, check: FoundingCheck) -> Result<Self, OpenError> {
        let dir = config.dir.clone();
        let disk = |source| OpenError::Disk { dir: dir.clone(), source };
        create_dir_durably(&dir).await.map_err(disk)?;
        let lock = fs::lock(&dir).await.map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => OpenError::InUse { dir: dir.clone() },
            _ => disk(source),
        })?;
        let (store, writer_task) = LogStore::open(&dir, raft_id(config.node_id), config.segment_bytes).await?;
        crate::restored_image::convert_to_snapshot(&config).await.map_err(disk)?;
        let machine = StateMachine::open(&dir, config.format_levels).await.map_err(disk)?;
        if let Some(purged) = store.purged().filter(|purged| machine.applied() < Some(*purged)) {
            return Err(OpenError::SnapshotMissing { purged: purged.index });
        }
        let directories = VoterDirectoryStore::open(&dir, config.node_id).await.map_err(disk)?;
        let voters = Rc::new(Voters::new(&config, peers, machine.clone(), directories));
        let raft = start_raft(&config, voters.clone(), store, machine.clone()).await?;
        let node = Node {
            sessions: RefCell::new(Sessions::new(config.session_timeout, now().as_duration())),
            config,
            raft,
            voters,
            incoming: RefCell::default(),
            applicants: RefCell::default(),
            candidacy_pauses: Cell::new(0),
            machine,
            activated_at: Cell::new(now()),
            active: watch::Sender::new(None),
            startup_commit_index: Cell::new(None),
            commits: Cell::default(),
            admin_changes: Semaphore::new(CONCURRENT_ADMIN_CHANGES_MAX),
            limit_log_limiter: LogRateLimiter::default(),
            failed: Signal::new(),
            tasks: RefCell::new(Vec::new()),
            writer_task: RefCell::new(Some(writer_task)),
            _lock: lock,
        };
        let controller = Self(Rc::new(node));
        controller.load_cluster_evidence().await.map_err(disk)?;
        controller.update_candidacy().await;
        let tasks = vec![
            spawn(TaskPriority::Foreground, controller.clone().run_activation_loop()),
            spawn(TaskPriority::Foreground, controller.clone().run_session_expiry_loop()),
            spawn(TaskPriority::Foreground, controller.clone().run_announcement_loop(check)),
            spawn(TaskPriority::Background, controller.clone().run_membership_loop()),
            spawn(TaskPriority::Background, controller.clone().run_candidacy_loop()),
            spawn(TaskPriority::Foreground, controller.clone().run_disk_stall_loop()),
        ];
        controller.0.tasks.replace(tasks);
        Ok(controller)
    }

    /// Proposes a command and waits until this node has applied it. If the future is dropped, the outcome is unknown.
    ///
    /// # Errors
    /// A [`ProposeError`] if this node is not active, the command is rejected or the outcome is unknown.
    pub async fn propose(&self, command: impl Into<Command>) -> Result<Committed, ProposeError> {
        let command = command.into();
        // The caller has validated the command in this epoch, so it must not be proposed in a later one.
        let epoch = self.active_epoch().ok_or_else(|| self.not_active())?;
        let _permit = if command.is_admin_change() { Some(self.0.admin_changes.acquire_one().await) } else { None };
        if self.active_epoch() != Some(epoch) {
            return Err(self.not_active());
        }
        self.write(epoch, command).await
    }

    /// Evaluates a command against the current image without proposing it.
    pub(crate) fn dry_run(&self, command: &Command) -> Result<Decision, CommandError> {
        let image = self.image();
        let decision = decide(&image, MetadataIndex::new(image.index.get() + 1), command);
        if let Err(error @ CommandError::LimitExceeded { .. }) = &decision
            && let Some(count) = self.0.limit_log_limiter.record(1, now().as_duration())
        {
            tracing::warn!(count, "rejected a change of the cluster's metadata: {error}");
        }
        decision
    }

    /// Like [`Self::propose`], but keeps a command out of the log if the current image already rejects it.
    pub(crate) async fn propose_if_valid(&self, command: impl Into<Command>) -> Result<(), ProposeError> {
        let command = command.into();
        self.dry_run(&command)?;
        self.propose(command).await.map(drop)
    }

    /// Registers a broker process and fences the previous process with the same ID.
    ///
    /// The previous process counts as dead if its session has expired or if the new process holds the lock on one of
    /// its log directories.
    ///
    /// # Errors
    /// [`CommandError::DuplicateRegistration`] while the previous process may be alive, or any other [`ProposeError`].
    pub async fn register(&self, command: RegisterBroker) -> Result<BrokerEpoch, ProposeError> {
        let broker = command.broker;
        let incarnation = command.incarnation;
        let other = self.image().brokers.get(&broker).filter(|known| known.incarnation != incarnation).cloned();
        if let Some(other) = other {
            let broker_epoch = other.epoch;
            let may_be_alive = self.0.sessions.borrow().is_alive(broker, broker_epoch, now().as_duration());
            if may_be_alive && !has_locked_log_dir_of(&command, &other) {
                return Err(CommandError::DuplicateRegistration { broker }.into());
            }
            if !other.is_fenced() {
                self.propose(FenceBroker { broker, broker_epoch }).await?;
            }
        }
        let committed = self.propose(command).await?;
        let image = self.image();
        let found = image.brokers.get(&broker).filter(|found| found.incarnation == incarnation);
        let epoch = found.ok_or(CommandError::StaleBrokerEpoch { broker })?.epoch;
        self.0.sessions.borrow_mut().touch(broker, epoch, MetadataIndex::ZERO, now().as_duration());
        tracing::info!(%broker, %epoch, index = %committed.index, "broker registered");
        Ok(epoch)
    }

    /// Handles a broker heartbeat, and fences, unfences or shuts down the broker as it requests.
    ///
    /// # Errors
    /// [`CommandError::StaleBrokerEpoch`] if another process has replaced the sender, or any other [`ProposeError`].
    pub async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<HeartbeatOutcome, ProposeError> {
        self.active_epoch().ok_or_else(|| self.not_active())?;
        let action =
            decide_heartbeat(&mut self.0.sessions.borrow_mut(), &self.image(), &heartbeat, now().as_duration())?;
        match action {
            HeartbeatAction::Respond(response) => Ok(response),
            HeartbeatAction::Propose(command) => {
                self.propose(command).await?;
                Ok(heartbeat_outcome(&self.image(), &heartbeat))
            }
            HeartbeatAction::Stop(command) => {
                self.propose(command).await?;
                self.0.sessions.borrow_mut().end(heartbeat.broker, heartbeat.broker_epoch);
                Ok(HeartbeatOutcome { should_shut_down: true, ..heartbeat_outcome(&self.image(), &heartbeat) })
            }
        }
    }

    /// Returns the metadata image as of the last applied entry.
    ///
    /// Do not hold it across an `.await`, because the next entry would then have to copy the image.
    pub fn image(&self) -> Arc<Image> {
        self.0.machine.image()
    }

    /// Returns all events after `index`, in log order.
    ///
    /// Returns `None` if some have been evicted, in which case the caller must fetch the full image.
    pub fn events_after(&self, index: MetadataIndex) -> Option<Vec<(MetadataIndex, Event)>> {
        self.0.machine.events_after(index)
    }

    /// Returns the encoded timelines, unless a broker that has applied the entry at `index` knows all of them.
    pub(crate) fn timelines_after(&self, index: Option<MetadataIndex>) -> Option<Vec<u8>> {
        let timelines = self.0.machine.timelines();
        (timelines.last().map(|last| last.start) > index).then(|| sakia_protocol::binary::encode(&*timelines))
    }

    /// Waits up to `max_wait` for an entry after `index` to be applied.
    pub async fn wait_for_entry_after(&self, index: MetadataIndex, max_wait: Duration) {
        // The caller checks the index again whether or not the wait timed out.
        let _ = timeout(max_wait, self.0.machine.wait_for_entry_after(index)).await;
    }

    /// Returns the last index that is committed and applied on this node.
    pub fn commit_index(&self) -> MetadataIndex {
        self.image().index
    }

    /// Returns whether this process has caught up with the metadata log at least once.
    pub fn has_loaded_metadata(&self) -> bool {
        self.0.startup_commit_index.get().is_some_and(|index| self.commit_index().get().unsigned_abs() >= index)
    }

    /// Returns whether this node is the active controller and may serve controller requests.
    pub fn is_active(&self) -> bool {
        self.active_epoch().is_some()
    }

    pub fn active_epoch(&self) -> Option<ControllerEpoch> {
        let image_epoch = self.image().controller_epoch;
        (*self.0.active.borrow_watched()).filter(|epoch| *epoch == image_epoch && self.has_quorum_lease())
    }

    /// Returns statistics for partition leader elections since this process first became active.
    pub fn elections(&self) -> ElectionStats {
        self.0.machine.elections()
    }

    pub fn commits(&self) -> CommitStats {
        self.0.commits.get()
    }

    /// Waits until this node is the active controller. The node can lose that role again at any time.
    pub async fn wait_active(&self) {
        let mut active = self.0.active.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        let _ = active.wait_for(Option::is_some).await;
    }

    /// Waits up to [`ACTIVATION_TIMEOUT`] for this node to become the active controller, which covers the first
    /// election after startup. Fails as soon as another node is known to be the leader.
    pub(crate) async fn ensure_active(&self) -> Result<(), ProposeError> {
        match timeout(ACTIVATION_TIMEOUT, either(self.wait_active(), self.wait_other_leader())).await {
            // A leader that has lost contact with the quorum may have stale metadata, so it does not count as active.
            Ok(Either::Left(())) if self.is_active() => Ok(()),
            _ => Err(self.not_active()),
        }
    }

    async fn wait_other_leader(&self) {
        let mut seen = self.0.raft.server_metrics();
        let me = raft_id(self.0.config.node_id);
        while seen.borrow_and_update().current_leader.is_none_or(|leader| leader == me) {
            if seen.changed().await.is_err() {
                // Raft has stopped, so this node will never learn of another leader.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns the Raft leader, if this node knows it.
    pub fn leader(&self) -> Option<BrokerId> {
        self.leadership().leader
    }

    /// Waits until the metadata log fails, after which the process must exit.
    pub async fn failed(&self) {
        self.0.failed.wait().await;
    }

    /// Transfers Raft leadership if this node has it, stops Raft and waits for pending log writes.
    pub fn shutdown(&self) -> RaftFuture<'_, ()> {
        Box::pin(async move {
            self.0.active.send_replace(None);
            self.transfer_raft_leadership().await;
            self.0.tasks.borrow_mut().clear();
            // The only possible error is a failed join, which cannot happen on this runtime.
            let _ = self.0.raft.shutdown().await;
            let writer_task = self.0.writer_task.borrow_mut().take();
            if let Some(writer_task) = writer_task {
                // An openraft log reader can outlive its task and keep the writer open, so this wait has a timeout.
                let _ = timeout(self.0.config.propose_timeout, writer_task).await;
            }
        })
    }

    pub(crate) fn not_active(&self) -> ProposeError {
        ProposeError::NotActive { leader: self.leader() }
    }

    fn write(
        &self,
        controller_epoch: ControllerEpoch,
        command: Command,
    ) -> RaftFuture<'_, Result<Committed, ProposeError>> {
        Box::pin(async move {
            let proposal = Proposal { controller_epoch, wall_clock_ms: wall_clock_ms(), command };
            let bytes = ProposalBytes(proposal.encode());
            if bytes.0.len() > PROPOSAL_BYTES_MAX {
                return Err(CommandError::TooMany { resource: "bytes in one change", max: PROPOSAL_BYTES_MAX }.into());
            }
            let started = now();
            let written = timeout(self.0.config.propose_timeout, self.0.raft.client_write(bytes)).await;
            let response = written.map_err(|_| ProposeError::Unknown)?.map_err(|error| match error {
                RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => self.not_active(),
                RaftError::APIError(_) => ProposeError::Unknown,
                RaftError::Fatal(_) => ProposeError::Stopped,
            })?;
            let CommitStats { count, total_latency: latency } = self.0.commits.get();
            self.0.commits.set(CommitStats { count: count + 1, total_latency: latency + (now() - started) });
            let decision = response.data.result.expect("applied command should have a result")?;
            let index = metadata_index(response.log_id.index);
            Ok(Committed { index, events: decision.events, rejected: decision.rejected })
        })
    }

    /// Gives up Raft leadership while the disk hangs. Raft's heartbeats need no disk, so the other voters would not
    /// notice. This node cannot be elected again meanwhile, because it has to write its vote first.
    async fn run_disk_stall_loop(self) {
        const CHECKS: u32 = 8;
        let mut failed_checks = 0_u32;
        loop {
            sleep(DISK_STALL_TIMEOUT / CHECKS).await;
            failed_checks = if poll_disk_progress() { 0 } else { failed_checks.saturating_add(1) };
            if failed_checks == CHECKS {
                tracing::error!(
                    dir = %self.0.config.dir.display(),
                    "writes to the metadata log do not complete; check its drive, and the kernel log"
                );
                self.transfer_raft_leadership().await;
            }
        }
    }

    /// Activates this node when it becomes the Raft leader and deactivates it when it loses leadership.
    async fn run_activation_loop(self) {
        let mut metrics = self.0.raft.server_metrics();
        let mut active_term = None;
        loop {
            let (leads, term) = {
                let seen = metrics.borrow_and_update();
                (seen.state.is_leader(), seen.vote.leader_id.term)
            };
            if !leads {
                self.0.active.send_replace(None);
                active_term = None;
            } else if active_term != Some(term) {
                self.0.active.send_replace(None);
                match self.activate().await {
                    Ok(()) => active_term = Some(term),
                    Err(error) => {
                        tracing::warn!(%error, term, "failed to activate controller");
                        sleep(self.0.config.heartbeat_interval).await;
                        if !matches!(error, ProposeError::Stopped) {
                            continue;
                        }
                    }
                }
            }
            if metrics.changed().await.is_err() {
                break;
            }
        }
        tracing::error!("Raft has stopped; the controller can no longer serve requests");
        self.0.active.send_replace(None);
        self.0.failed.raise();
    }

    async fn activate(&self) -> Result<(), ProposeError> {
        let cluster_id = self.0.config.cluster_id.clone().unwrap_or_else(|| random_uuid().to_string());
        let incarnation = Uuid::from_bytes(random_bytes());
        let command = ActivateController { node: self.0.config.node_id, cluster_id, incarnation };
        let committed = self.write(self.0.machine.activation_epoch(), command.into()).await?;
        let Some(Event::ControllerActivated(event)) = committed.events.first() else {
            unreachable!("ActivateController always emits ControllerActivated");
        };
        *self.0.sessions.borrow_mut() = Sessions::new(self.0.config.session_timeout, now().as_duration());
        self.0.activated_at.set(now());
        self.0.startup_commit_index.set(Some(0));
        self.0.machine.start_tracking_elections();
        self.0.active.send_replace(Some(event.controller_epoch));
        tracing::info!(node = %self.0.config.node_id, epoch = %event.controller_epoch, "controller active");
        Ok(())
    }

    /// Fences brokers whose sessions have expired.
    async fn run_session_expiry_loop(self) {
        let check_interval = (self.0.config.session_timeout / 10).min(SESSION_CHECK_INTERVAL_MAX);
        let mut checked = now();
        // Fencing runs in its own task, because awaiting it here would be mistaken for a pause of this controller.
        let mut fencing: Option<Task<()>> = None;
        loop {
            sleep(check_interval).await;
            let delay = (now() - checked).saturating_sub(check_interval);
            checked = now();
            let expired = {
                let mut sessions = self.0.sessions.borrow_mut();
                let image = self.image();
                if delay > self.0.config.session_timeout / 2 {
                    sessions.extend_all(delay);
                }
                sessions.retain_registered(&image);
                sessions.expired(&image, now().as_duration())
            };
            if self.is_active() && !expired.is_empty() && fencing.as_ref().is_none_or(Task::is_finished) {
                fencing = Some(spawn(TaskPriority::Foreground, self.clone().fence(expired)));
            }
        }
    }

    /// Fences brokers concurrently, so that the voters can sync many of the entries in one write.
    async fn fence(self, expired: Vec<FenceBroker>) {
        for batch in expired.chunks(CONCURRENT_FENCES_MAX) {
            let propose = |command: &FenceBroker| {
                tracing::warn!(broker = %command.broker, epoch = %command.broker_epoch, "broker session expired; fencing the broker");
                let controller = self.clone();
                let command = command.clone();
                spawn(TaskPriority::Foreground, async move { controller.propose(command).await })
            };
            let proposed: Vec<_> = batch.iter().map(propose).collect();
            for outcome in proposed {
                if let Err(error) = outcome.await {
                    tracing::warn!(%error, "failed to fence broker; will retry");
                }
            }
        }
    }
}

/// Returns whether the new process has locked a log directory of `other` within the same kernel boot.
///
/// If so, `other` must have exited. If it is still alive because a directory was copied, it is fenced as if its session
/// had expired.
fn has_locked_log_dir_of(command: &RegisterBroker, other: &BrokerImage) -> bool {
    let same_boot = !other.boot_id.is_zero() && other.boot_id == command.boot_id;
    same_boot && command.has_any_log_dir(&other.log_dirs)
}

/// Creates the directory and syncs all of its ancestors, so that a power loss cannot remove the whole log.
pub(crate) async fn create_dir_durably(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir).await?;
    for ancestor in dir.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty()) {
        match fs::sync_dir(ancestor).await {
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => return Err(error),
            _ => {} // This process did not create a directory that it cannot read.
        }
    }
    Ok(())
}

/// Returns a random non-zero ID. As in Kafka, its string form never starts with a dash, which command-line tools would
/// parse as an option.
pub(crate) fn random_uuid() -> Uuid {
    loop {
        let id = Uuid::from_bytes(random_bytes());
        if !id.is_zero() && !id.to_string().starts_with('-') {
            return id;
        }
    }
}

async fn start_raft(
    config: &ControllerConfig,
    voters: Rc<Voters>,
    store: LogStore,
    machine: StateMachine,
) -> Result<Raft<Quorum, StateMachine>, OpenError> {
    let milliseconds = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let raft_error = |error: &dyn std::fmt::Display| OpenError::Raft { reason: error.to_string() };
    let raft_config = Config {
        cluster_name: "sakia".to_owned(),
        election_timeout_min: milliseconds(config.election_timeout.start),
        election_timeout_max: milliseconds(config.election_timeout.end),
        heartbeat_interval: milliseconds(config.heartbeat_interval),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.entries_per_snapshot),
        max_in_snapshot_log_to_keep: config.retained_entries,
        enable_pre_vote: Some(true),
        // `update_candidacy` allows elections once it has checked the membership.
        enable_elect: false,
        // A leader may have replicated entries that its own disk lost in a power failure, even if only to observers.
        // Resuming the same term would write different entries at those indexes.
        enable_leader_restore: Some(false),
        backoff: "50ms".to_owned(),
        // Allow a voter whose directory was restored from an older copy to catch up.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    let raft_config = Arc::new(raft_config.validate().map_err(|error| raft_error(&error))?);
    let id = raft_id(config.node_id);
    let raft = Raft::new(id, raft_config, Network(voters.clone()), store, machine.clone()).await;
    let raft = raft.map_err(|error| raft_error(&error))?;
    let is_initialized = raft.is_initialized().await.map_err(|error| raft_error(&error))?;
    voters.on_raft_started(raft.server_metrics(), !is_initialized);
    let log = raft.with_raft_state(|state| state.membership_state.effective().voter_ids().collect::<Vec<u64>>());
    let log = log.await.map_err(|error| raft_error(&error))?;
    let configured: Vec<u64> = config.initial_voters.keys().copied().map(raft_id).collect();
    let is_static = config.is_static_voter && machine.image().cluster_id.is_empty();
    if is_static && log.contains(&id) && log != configured {
        return Err(OpenError::Voters { dir: config.dir.clone(), configured, log });
    }
    Ok(raft)
}
