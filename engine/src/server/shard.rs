//! How an owner shard begins and ends.
//!
//! Path: `process` starts a thread with `run`; it opens the listener, serves connections and messages, and closes its
//! logs when it is stopped.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize};

use sakia_config::Settings;
use sakia_io::sync::semaphore::Room;
use sakia_io::{Arena, Class, Listener, Receiver, Reply, Sender, Signal, idle_time, now, spawn};
use sakia_metadata::Image;
use sakia_network::acceptor::{Acceptor, AcceptorConfig};
use sakia_network::connection::ConnectionLimits;
use sakia_replication::WalIndex;
use tracing::error;

use crate::api::BrokerApi;
use crate::api::fetch::{CONSUMER_ANSWER_BYTES, CONSUMER_ANSWER_BYTES_PER_SHARD_MIN};
use crate::counters::BrokerCounters;
use crate::messages::{Addresses, ShardCheckpoint, ShardMessage};
use crate::partition::read::COLD_READS_MAX;
use crate::partition::wal_hooks::WalHooks;
use crate::placement::{MESSAGES_PER_TURN, Placement, ShardId};
use crate::remote_wal::RemoteWal;
use crate::remote_wal::combiner::BucketState;
use crate::replica_fetcher::Fetchers;
use crate::replica_manager::outbox::Outbox;
use crate::replica_manager::producer_order::InTurn;
use crate::replica_manager::{Coordination, FolderState, Lending, ReplicaManager, ShardTier};
use crate::tiered_storage::SharedTier;

/// What a shard starts with.
pub struct ShardStart {
    /// Its number.
    pub id: ShardId,
    /// The process's settings.
    pub settings: Arc<Settings>,
    /// Messages in.
    pub inbox: Receiver<ShardMessage>,
    /// The other threads.
    pub addresses: Addresses,
    /// What is counted.
    pub counters: Arc<BrokerCounters>,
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

/// Runs a shard until it is stopped.
pub async fn run(start: ShardStart) {
    let ShardStart { id, settings, mut inbox, addresses, counters, folder, applied, failure, .. } = start;
    let placement = Placement::new(addresses.shards.len());
    let shards = addresses.shards.len();
    let shard = Rc::new(ReplicaManager {
        id,
        arena: Arena::new(settings.tail_bytes / shards),
        outbox: Outbox::new(addresses.clone(), placement, &settings.wal),
        addresses,
        placement,
        counters,
        index: RefCell::new(WalIndex::new(settings.node_id, settings.wal_index_bytes / shards)),
        lending: Lending::default(),
        in_turn: InTurn::default(),
        answer_room: Room::new((CONSUMER_ANSWER_BYTES / shards).max(CONSUMER_ANSWER_BYTES_PER_SHARD_MIN)),
        cold_reads: Room::new(COLD_READS_MAX),
        right_of_way: Rc::default(),
        wal_hooks: WalHooks::default(),
        long_checks: Room::new(1),
        proposals: crate::replica_manager::isr_proposals::Proposals::default(),
        failure,
        knows_cluster: Signal::new(),
        bucket: start.bucket,
        checkpoint: start.checkpoint,
        fetchers: Fetchers::default(),
        tier: start.tier.map(|tier| ShardTier::new(&tier, &settings, shards)),
        coordination: Coordination::new(&settings),
        folder,
        image: RefCell::new(Image::default()),
        metadata_index: Cell::new(None),
        topic_settings: RefCell::default(),
        partitions: RefCell::new(BTreeMap::new()),
        pending: crate::replica_manager::reconcile::Pending::default(),
        generation: Cell::new(0),
        tails_freed_at: Cell::default(),
        handing_over: Cell::new(0),
        shown_idle: Cell::new((now(), idle_time())),
        stopping: Cell::new(false),
        settings,
    });
    let _remote_wal = RemoteWal::new(shard.clone());
    let reconciling = spawn(Class::Foreground, shard.clone().reconcile(applied));
    begin_tasks(&shard);
    let settings = &shard.settings;
    let config = AcceptorConfig {
        limits: ConnectionLimits { request_bytes_max: settings.request_bytes_max, idle_max: settings.idle_max },
        max_connections: settings.connections_max,
        open_connections: start.connections,
        next_connection_id: start.sessions,
        metrics: Some(shard.counters.sockets.clone()),
    };
    let acceptor = Acceptor::new(BrokerApi::new(shard.clone()), config);
    for address in start.listen {
        match Listener::bind(address) {
            Ok(listener) => spawn(Class::Foreground, acceptor.clone().run(listener)).detach(),
            Err(why) => {
                error!(%address, "cannot listen: {why}");
                shard.failure.raise();
            }
        }
    }
    let mut messages = Vec::new();
    let ending = loop {
        if inbox.recv_many(&mut messages, MESSAGES_PER_TURN).await == 0 {
            break Ending::AtOnce;
        }
        if let Some(ending) = messages.drain(..).find_map(|message| shard.take(message)) {
            break ending;
        }
    };
    if let Ending::Clean(reply) = ending {
        shard.close(reconciling).await;
        let _ = reply.send(shard.checkpoint_state());
    }
}

/// What a shard does for ever beside its messages.
fn begin_tasks(shard: &Rc<ReplicaManager>) {
    spawn(Class::Foreground, shard.outbox.clone().run()).detach();
    spawn(Class::Foreground, shard.clone().lend()).detach();
    spawn(Class::Foreground, shard.clone().propose()).detach();
    spawn(Class::Foreground, Coordination::keep_time(shard.clone())).detach();
    spawn(Class::Background, Coordination::keep_retention(shard.clone())).detach();
    spawn(Class::Background, shard.clone().look_after_replicas()).detach();
    spawn(Class::Background, shard.clone().look_after_logs()).detach();
    spawn(Class::Background, shard.clone().show()).detach();
    spawn(Class::Background, shard.clone().follow_tier()).detach();
    spawn(Class::Background, shard.clone().look_after_tier()).detach();
    spawn(Class::Background, shard.clone().sweep_tier()).detach();
}

/// How a shard ends.
pub(crate) enum Ending {
    /// Every log is closed first.
    Clean(Reply<ShardCheckpoint>),
    /// As a crash would: the process cannot go on.
    AtOnce,
}
