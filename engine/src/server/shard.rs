//! How an owner shard begins and ends.
//!
//! Path: `process` starts a thread with `run`; it opens the listener, serves connections and messages, and closes its
//! logs when it is stopped.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize};
use std::time::Duration;

use sakia_config::Settings;
use sakia_io::{Class, Listener, Receiver, Reply, Sender, Signal, sleep, spawn};
use sakia_network::acceptor::{Acceptor, AcceptorConfig};
use sakia_network::connection::ConnectionLimits;
use tracing::error;

use super::mailboxes::{Mailboxes, ShardMessage};
use crate::api::{ApiContext, BrokerApi};
use crate::coordinators::CoordinatorRuntime;
use crate::partition::bucket_state::BucketState;
use crate::partition::upload_queue::UploadQueue;
use crate::placement::{MESSAGES_PER_TURN, ShardId};
use crate::remote_wal::messages::CombinerMessage;
use crate::remote_wal::{RemoteWal, upload_queue};
use crate::replica_fetcher::ReplicaFetcherManager;
use crate::replica_manager::messages::ShardCheckpoint;
use crate::replica_manager::{FolderState, ReplicaManager, ReplicaManagerOptions};
use crate::server::metrics::{BrokerMetrics, IdleSampler, ReportedState};
use crate::tiered_storage::{SharedTier, TieredStorage};

/// Interval between updates of the gauges.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// What a shard starts with.
pub(super) struct ShardStart {
    /// Its number.
    pub id: ShardId,
    /// The process's settings.
    pub settings: Arc<Settings>,
    /// Messages in.
    pub inbox: Receiver<ShardMessage>,
    /// The other threads.
    pub mailboxes: Mailboxes,
    pub metrics: Arc<BrokerMetrics>,
    /// The data folder.
    pub folder: FolderState,
    /// Where clients are served.
    pub listen: Vec<SocketAddr>,
    /// Asks for the checkpoint files to be written now.
    pub checkpoint: Sender<Reply<()>>,
    /// Index of the metadata that this shard has applied.
    pub applied: Arc<AtomicI64>,
    /// Raised when the log folder failed.
    pub failure: Signal,
    /// Whether the bucket can be read, as the combiner finds it.
    pub bucket: BucketState,
    /// Numbers of connections, over all shards: they grow, so that a replica's later session has the greater number.
    pub sessions: Arc<AtomicU64>,
    /// Open connections, over all shards.
    pub connections: Arc<AtomicUsize>,
    /// The slow store, if there is one.
    pub(crate) tier: Option<SharedTier>,
}

/// The services of one shard. Only the server sees all of them.
struct Shard {
    replicas: Rc<ReplicaManager>,
    remote_wal: Rc<RemoteWal>,
    tiered: Option<Rc<TieredStorage>>,
    fetchers: Rc<ReplicaFetcherManager>,
    coordinators: Rc<CoordinatorRuntime>,
    metrics: Arc<BrokerMetrics>,
    /// This shard's own mailbox, for reporting its size.
    mailbox: Sender<ShardMessage>,
}

impl Shard {
    /// Creates the services and connects them.
    fn new(start: &ShardStart) -> Self {
        let mailboxes = &start.mailboxes;
        let replicas = ReplicaManager::new(ReplicaManagerOptions {
            id: start.id,
            settings: start.settings.clone(),
            counters: start.metrics.replicas.clone(),
            shards: mailboxes.to_shards(ShardMessage::Replica),
            control: mailboxes.control.clone(),
            log_dir: start.folder.clone(),
            checkpoint_requests: start.checkpoint.clone(),
            fatal_error: start.failure.clone(),
            uploads: UploadQueue::new(mailboxes.combiner.is_some(), start.bucket.clone()),
        });
        let tiered = start.tier.as_ref().map(|shared| TieredStorage::new(replicas.clone(), shared));
        let remote_wal = RemoteWal::new(
            replicas.clone(),
            tiered.clone(),
            mailboxes.to_shards(ShardMessage::RemoteWal),
            mailboxes.combiner.clone(),
            start.metrics.remote_wal.clone(),
        );
        let fetchers = Rc::new(ReplicaFetcherManager::new(
            replicas.clone(),
            mailboxes.to_combiner(CombinerMessage::Get),
            start.metrics.fetcher_sent_bytes.clone(),
        ));
        replicas.add_listener(&fetchers);
        let coordinators =
            Rc::new(CoordinatorRuntime::new(replicas.clone(), mailboxes.to_shards(ShardMessage::Coordinator)));
        replicas.add_listener(&coordinators);
        let (metrics, mailbox) = (start.metrics.clone(), mailboxes.shards[start.id.index()].clone());
        Self { replicas, remote_wal, tiered, fetchers, coordinators, metrics, mailbox }
    }

    /// Spawns the tasks that run for as long as the shard does.
    fn spawn_tasks(self: &Rc<Self>, mailboxes: &Mailboxes) {
        self.replicas.start(mailboxes.to_shards(ShardMessage::Fetcher));
        if let Some(combiner) = &mailboxes.combiner {
            upload_queue::start(&self.remote_wal, combiner.clone());
        }
        spawn(Class::Foreground, self.coordinators.clone().run_timer_loop()).detach();
        spawn(Class::Background, self.coordinators.clone().run_offset_expiration_loop()).detach();
        spawn(Class::Background, self.clone().run_metrics_loop()).detach();
        if let Some(tiered) = &self.tiered {
            tiered.start();
        }
    }

    /// Periodically updates the gauges of this shard. Shard 0 also reports the state of the broker.
    async fn run_metrics_loop(self: Rc<Self>) {
        let (metrics, shard) = (&self.metrics.server, self.replicas.id.index());
        let (label, mut idle) = (shard.to_string(), IdleSampler::new());
        loop {
            self.replicas.publish_metrics();
            self.coordinators.publish_metrics(&self.metrics.coordinators, &label);
            metrics.set_mailbox_size(&label, self.mailbox.len());
            if let Some(ratio) = idle.sample() {
                metrics.set_idle_ratio(&label, ratio);
            }
            if shard == 0 {
                metrics.set_state(match self.replicas.metadata().unfenced_broker_epoch() {
                    _ if self.replicas.is_shutting_down() => ReportedState::ShuttingDown,
                    Some(_) => ReportedState::Running,
                    None => ReportedState::Starting,
                });
            }
            sleep(METRICS_INTERVAL).await;
        }
    }

    /// Passes a message to its service without waiting. Returns `Some` if the message stops the shard.
    fn dispatch(&self, message: ShardMessage) -> Option<Ending> {
        match message {
            ShardMessage::Replica(message) => self.replicas.handle(message),
            ShardMessage::Cluster(update) => self.replicas.apply_cluster_update(update),
            ShardMessage::RemoteWal(message) => self.remote_wal.handle(message),
            ShardMessage::Fetcher(update) => self.fetchers.handle(update),
            ShardMessage::Coordinator(request) => self.coordinators.handle(request),
            ShardMessage::Stop { reply } => return Some(Ending::Clean(reply)),
            ShardMessage::Halt => return Some(Ending::AtOnce),
        }
        None
    }
}

/// Runs a shard until it is stopped.
pub(super) async fn run(start: ShardStart) {
    let shard = Rc::new(Shard::new(&start));
    let reconciling = spawn(Class::Foreground, shard.replicas.clone().run_reconcile_loop(start.applied));
    shard.spawn_tasks(&start.mailboxes);
    let context = ApiContext::new(
        shard.replicas.clone(),
        shard.coordinators.clone(),
        start.mailboxes.control,
        start.metrics.api.clone(),
        shard.tiered.as_deref(),
    );
    let settings = &start.settings;
    let config = AcceptorConfig {
        limits: ConnectionLimits { request_bytes_max: settings.request_bytes_max, idle_max: settings.idle_max },
        max_connections: settings.connections_max,
        open_connections: start.connections,
        next_connection_id: start.sessions,
        metrics: Some(start.metrics.api.sockets.clone()),
    };
    let acceptor = Acceptor::new(BrokerApi::new(Rc::new(context)), config);
    for address in start.listen {
        match Listener::bind(address) {
            Ok(listener) => spawn(Class::Foreground, acceptor.clone().run(listener)).detach(),
            Err(why) => {
                error!(%address, "cannot listen: {why}");
                start.failure.raise();
            }
        }
    }
    let (mut inbox, mut messages) = (start.inbox, Vec::new());
    let ending = loop {
        if inbox.recv_many(&mut messages, MESSAGES_PER_TURN).await == 0 {
            break Ending::AtOnce;
        }
        if let Some(ending) = messages.drain(..).find_map(|message| shard.dispatch(message)) {
            break ending;
        }
    };
    if let Ending::Clean(reply) = ending {
        shard.replicas.close(reconciling).await;
        let _ = reply.send(shard.replicas.checkpoint_state());
    }
}

/// How a shard ends.
enum Ending {
    /// Every log is closed first.
    Clean(Reply<ShardCheckpoint>),
    /// As a crash would: the process cannot go on.
    AtOnce,
}
