//! The combiner thread, which is the only part of a broker that reads and writes WAL objects.
//!
//! A broker has one combiner rather than one per shard, because object stores charge per PUT request. This module
//! constructs the thread's components and dispatches messages to them:
//!
//! | component | responsibility |
//! | --- | --- |
//! | `Uploader` | Combines record batches from all shards into WAL objects and uploads them. |
//! | `BucketFailover` | Keeps the sequenced stream in a bucket that works, if there is one per zone. |
//! | `Downloader` | Downloads WAL objects for followers. |
//! | `RelayDownloader` | Downloads the produce requests that relays have uploaded for this broker. |
//! | `WalRecovery`, `WalReplayer` | Find the records that a new leader is missing. |
//! | `SliceDownloader`, `BackfillDownloader` | Download those records, for all partitions at once. |
//! | `WalGc` | Writes WAL checkpoints and deletes objects that are no longer needed. |
//! | `cost_meter` | Publishes cost metrics and adjusts the PUT rate limit to the budget. |
//!
//! The components share a `CombinerContext`, which holds the buckets and the broker's registration.

mod adaptive;
pub(super) mod bucket;
pub(super) mod bucket_selection;
pub(super) mod context;
mod keepalive;
pub(super) mod object_writer;
pub(super) mod plain_stream;
pub(super) mod slots;
pub(super) mod uploader;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use sakia_config::BrokerConfig;
use sakia_io::sync::select::{Either, either};
use sakia_io::{OneshotSender, Receiver, Sender, Task, TaskPriority, spawn, timeout};
use sakia_store::ObjectStore;

use super::cost_meter;
use super::downloader::Downloader;
use super::gc::WalGc;
use super::object_ack::backfill::downloader::BackfillDownloader;
use super::object_ack::bucket_failover::BucketFailover;
use super::object_ack::checkpointer::Checkpointer;
use super::object_ack::replay::WalReplayer;
use super::recovery::WalRecovery;
use super::recovery::slice_downloader::SliceDownloader;
use super::relay::RelayDownloader;
use crate::messages::{CombinerMessage, RemoteWalMessage};
use crate::metrics::RemoteWalMetrics;
pub use bucket_selection::LOCAL_BUCKET_TIMEOUT;
use context::CombinerContext;
use sakia_replica::cluster::messages::{CombinerUpdate, ControlMessage};
use sakia_replica::cluster::stores::StoreHandle;
use sakia_replica::shard::bucket_state::BucketState;
use uploader::Uploader;

/// The maximum number of messages that the combiner handles before it yields to its other tasks.
const MESSAGES_PER_YIELD: usize = 256;

/// The arguments of [`run`] that are created outside the combiner thread.
pub struct CombinerArgs {
    pub config: Arc<BrokerConfig>,
    pub inbox: Receiver<CombinerMessage>,
    /// The mailboxes of the shards, indexed by shard ID.
    pub shards: Arc<[Sender<RemoteWalMessage>]>,
    /// The mailbox of the control thread, which talks to the controller.
    pub control: Sender<ControlMessage>,
    pub metrics: Arc<RemoteWalMetrics>,
    /// The index of the last metadata log entry that this broker has applied.
    pub metadata_index: Arc<AtomicI64>,
    /// The prefix of all object keys.
    pub prefix: String,
    /// The result of each bucket's checks, in the order of `remote.wal.storage.url`.
    pub buckets: Vec<StoreHandle>,
    /// The bucket health and upload memory accounting that the combiner shares with the shards.
    pub bucket_state: BucketState,
}

/// The components that receive messages.
struct Combiner {
    context: Rc<CombinerContext>,
    uploader: Rc<Uploader>,
    downloader: Rc<Downloader>,
    relay_downloader: Rc<RelayDownloader>,
    recovery: Rc<WalRecovery>,
    replayer: Rc<WalReplayer>,
    slice_downloader: Rc<SliceDownloader>,
    backfill_downloader: Rc<BackfillDownloader>,
    checkpointer: Rc<Checkpointer>,
    gc: Rc<WalGc>,
    /// The bucket failover of the current registration.
    failover: Cell<Option<Task<()>>>,
}

/// Runs the combiner until it receives [`CombinerMessage::Stop`] or all senders are dropped.
///
/// `stores` has one store per configured bucket, in the order of `remote.wal.storage.url`. The stores must share one
/// set of request counters.
pub async fn run(start: CombinerArgs, stores: Vec<Rc<dyn ObjectStore>>) {
    let (context, mut inbox) = CombinerContext::new(start, &stores);
    let uploader = Uploader::new(&context);
    let downloader = Downloader::new(context.clone());
    let relay_downloader = RelayDownloader::new(context.clone());
    let recovery = WalRecovery::new(context.clone());
    let replayer = WalReplayer::new(context.clone(), uploader.sequenced.clone());
    let slice_downloader = SliceDownloader::new(context.clone());
    let backfill_downloader = BackfillDownloader::new(context.clone());
    let gc = WalGc::new(context.clone(), uploader.plain.clone());
    let checkpointer = Checkpointer::new(context.clone(), uploader.sequenced.clone());
    let cost_meter = cost_meter::run(context.clone(), uploader.clone(), stores[0].metrics());

    // Dropping the handles cancels the tasks.
    let mut tasks = gc.spawn_tasks(uploader.sequenced.clone());
    tasks.push(spawn(TaskPriority::Background, recovery.clone().run_scan_loop()));
    tasks.push(spawn(TaskPriority::Foreground, checkpointer.clone().run(gc.clone())));
    tasks.push(spawn(TaskPriority::Background, cost_meter));
    for bucket in &context.buckets {
        tasks.push(spawn(TaskPriority::Background, keepalive::run(context.clone(), bucket.clone())));
    }

    let combiner = Combiner {
        context,
        uploader,
        downloader,
        relay_downloader,
        recovery,
        replayer,
        slice_downloader,
        backfill_downloader,
        checkpointer,
        gc,
        failover: Cell::default(),
    };
    let stop_reply = combiner.serve(&mut inbox).await;
    combiner.uploader.shut_down().await;
    drop(tasks);
    if let Some(reply) = stop_reply {
        let _ = reply.send(());
    }
}

impl Combiner {
    /// Dispatches messages and polls the uploader. Returns the reply channel of the stop request, or `None` if all
    /// senders were dropped.
    async fn serve(&self, inbox: &mut Receiver<CombinerMessage>) -> Option<OneshotSender<()>> {
        let mut messages = Vec::new();
        loop {
            let event = either(self.uploader.writer.notify.wait(), inbox.recv_many(&mut messages, MESSAGES_PER_YIELD));
            let event = match self.uploader.poll_timeout() {
                Some(after) => timeout(after, event).await.unwrap_or(Either::Left(())),
                None => event.await,
            };
            if event == Either::Right(0) {
                return None;
            }
            // Shards may enqueue ranges without waking this thread. Those ranges belong in the object that is due now.
            while messages.len() < MESSAGES_PER_YIELD
                && let Some(message) = inbox.try_recv()
            {
                messages.push(message);
            }
            if let Some(reply) = messages.drain(..).find_map(|message| self.dispatch(message)) {
                return Some(reply);
            }
            self.uploader.poll();
        }
    }

    /// Passes a message to its component. Returns the reply channel if the message is a stop request.
    fn dispatch(&self, message: CombinerMessage) -> Option<OneshotSender<()>> {
        match message {
            CombinerMessage::Upload(batch) => self.uploader.enqueue_plain(batch),
            CombinerMessage::UploadSequenced(batch) => self.uploader.enqueue_sequenced(batch),
            CombinerMessage::UploadFill { ranges, reply } => self.uploader.plain.start_fill_upload(ranges, reply),
            CombinerMessage::UploadRelayed(upload) => self.uploader.plain.enqueue_relayed(upload),
            CombinerMessage::DownloadRelayed { range, reply } => self.relay_downloader.start(range, reply),
            CombinerMessage::DirectLoad(sample) => self.uploader.plain.on_direct_load(sample),
            CombinerMessage::BeginWalEpoch { key, generation, reply } => {
                self.uploader.sequenced.begin_wal_epoch(key, generation, reply);
            }
            CombinerMessage::WriteCheckpoint { reply } => self.checkpointer.request(reply),
            CombinerMessage::Download(objects) => self.downloader.start_downloads(objects),
            CombinerMessage::DownloadCorrupt(download, error) => self.downloader.on_corrupt(*download, error),
            CombinerMessage::Replay(request) => self.replayer.enqueue_replay(request),
            CombinerMessage::Scan(request) => self.recovery.enqueue_scan(request),
            CombinerMessage::ReadSlices(request) => self.slice_downloader.enqueue(request),
            CombinerMessage::Backfill(request) => self.backfill_downloader.enqueue(request),
            CombinerMessage::Cluster(CombinerUpdate::Registered { broker_epoch, incarnation, lost_incarnation }) => {
                let registration = self.context.register(broker_epoch, incarnation, lost_incarnation);
                self.uploader.restart_streams(registration.clone());
                if self.context.buckets.len() > 1 {
                    let stream = self.uploader.sequenced.clone();
                    let failover = BucketFailover::new(self.context.clone(), stream, self.gc.clone(), registration);
                    self.failover.set(Some(spawn(TaskPriority::Foreground, failover.run())));
                }
                self.gc.on_membership_change();
            }
            CombinerMessage::Cluster(CombinerUpdate::ActiveBrokers(brokers)) => self.gc.set_active_brokers(brokers),
            CombinerMessage::Cluster(CombinerUpdate::Config(config)) => self.uploader.reconfigure(&config.wal),
            CombinerMessage::Cluster(CombinerUpdate::Placement(placement)) => {
                self.context.placement.replace(placement);
            }
            CombinerMessage::Stop { reply } => return Some(reply),
        }
        None
    }
}
