//! The combiner shard: the only part of a broker that talks to the buckets.
//!
//! Path: a registration → `choose` (which `bucket` its streams lie in); ready ranges lent by owner shards → `put` (pack, freeze, PUT,
//! publish), as `slots` are free → `Published` to the shards; and for followers: wanted objects → `get` (one GET per object) → slices to the
//! owner shards. `warm` keeps a connection for either. `sweep` deletes by age; `search` finds
//! what continues the log of a leader that may lack records; `gapless` writes the objects that acknowledge what they hold, `history` seals
//! and reads such streams of others, `collect` deletes what of them nobody asks for, `incarnations` what clusters left that are over;
//! `bill` counts what all of it costs, and keeps PUTs below a ceiling.
//!
//! One per broker and not per shard: PUTs are billed per request.
//! Invariant: every range that was lent comes back, as `Published` or as `Returned`, and nothing is sent before the
//! broker is registered: object names hold the broker epoch. A stream that is over stays so until the next registration.

pub mod bucket;
pub mod bucket_state;
pub mod choose;
pub mod put;
pub mod quiet;
pub mod slots;
pub mod warm;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use sakia_config::Settings;
use sakia_io::sync::notify::Wake;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Class, Receiver, Sender, spawn, timeout};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, Uuid};
use sakia_remote::cost::ceiling::Ceiling;
use sakia_remote::garbage::Garbage;
use sakia_remote::key::{KeySpace, StreamId};
use sakia_remote::pack::{PackSettings, Packer};
use sakia_remote::store::StoreCounters;
use sakia_remote::{ObjectStore, StoreError};
use tracing::info;

use super::metadata_topic::ordering::Announcements;
use super::object_ack::stream::{Gapless, GaplessStream};
use crate::cluster::messages::{CombinerUpdate, ControlMessage};
use crate::counters::BrokerCounters;
use crate::placement::MESSAGES_PER_TURN;
use crate::remote_wal::messages::{CombinerMessage, HistoryOrder, RemoteWalMessage, SearchOrder};
use bucket::Bucket;
pub use bucket_state::BucketState;
pub(crate) use quiet::{Matter, Quiet};
use slots::Slots;

/// What the combiner shard starts with.
pub struct CombinerStart {
    /// The process's settings.
    pub settings: Arc<Settings>,
    /// Messages in.
    pub inbox: Receiver<CombinerMessage>,
    /// Owner shards, by number.
    pub shards: Arc<[Sender<RemoteWalMessage>]>,
    /// Told when a stream is over.
    pub control: Sender<ControlMessage>,
    /// What is counted.
    pub counters: Arc<BrokerCounters>,
    /// Index of the controller log that this broker has applied.
    pub metadata_index: Arc<AtomicI64>,
    /// Prefix of all names in the buckets.
    pub prefix: String,
    /// Told whether buckets can be read.
    pub bucket: BucketState,
}

/// The stream of objects of one registration.
pub(crate) struct OpenStream {
    pub(crate) stream: StreamId,
    /// Where it lies, for as long as the registration lasts (Rule: R13).
    pub(crate) bucket: Rc<Bucket>,
    pub(crate) next_sequence: u64,
    pub(crate) garbage: Garbage,
    pub(crate) announcements: Announcements,
}

pub(crate) struct Combiner {
    pub(crate) settings: Arc<Settings>,
    /// By their numbers.
    pub(crate) buckets: Vec<Rc<Bucket>>,
    /// Of the requests to all of them.
    pub(crate) requests: StoreCounters,
    pub(crate) shards: Arc<[Sender<RemoteWalMessage>]>,
    pub(crate) control: Sender<ControlMessage>,
    pub(crate) counters: Arc<BrokerCounters>,
    pub(crate) metadata_index: Arc<AtomicI64>,
    pub(crate) prefix: String,
    pub(crate) packer: RefCell<Packer>,
    pub(crate) ceiling: RefCell<Ceiling>,
    /// Under which names objects are read and written, in every bucket; stays when the own stream is over. `None` before the first
    /// registration.
    pub(crate) space: RefCell<Option<KeySpace>>,
    /// The last registration; it may have no bucket yet.
    pub(crate) registered: Cell<Option<StreamId>>,
    /// The cluster's incarnation as of then.
    pub(crate) incarnation: Cell<Option<Uuid>>,
    /// An earlier one of which this broker's folder holds what the controller has lost.
    pub(crate) remembered: Cell<Option<Uuid>>,
    pub(crate) open: RefCell<Option<OpenStream>>,
    /// Brokers that delete their own objects.
    pub(crate) active: RefCell<BTreeSet<BrokerId>>,
    pub(crate) state: BucketState,
    pub(crate) quiet: Quiet,
    pub(crate) slots: Slots,
    /// Searches that wait for the next walk through the bucket: at most one per led partition.
    pub(crate) searches: RefCell<Vec<SearchOrder>>,
    pub(crate) search_wake: Wake,
    /// The same of those that open a run.
    pub(crate) histories: RefCell<Vec<HistoryOrder>>,
    pub(crate) history_wake: Wake,
    pub(crate) gapless: Gapless,
    /// Shards count on a look at the inbox by then.
    pub(crate) looks_by: Cell<Duration>,
    pub(crate) wake: Wake,
}

/// Runs the combiner until it is stopped. The buckets come in the order of their numbers, and count together.
pub async fn run(mut start: CombinerStart, stores: Vec<Rc<dyn ObjectStore>>) {
    let wal = &start.settings.wal;
    assert_eq!(stores.len(), wal.write_order.len(), "each bucket of the setting has a store");
    let bucket =
        |(number, store): (u8, &Rc<dyn ObjectStore>)| Rc::new(Bucket::new(number, &**store, wal, start.bucket.clone()));
    let buckets = (0..).zip(&stores).map(bucket).collect();
    let pack = PackSettings {
        upload_bytes: wal.upload_bytes,
        interval: wal.interval,
        held_max: wal.window_max(),
        queue_bytes_max: wal.queue_bytes.max(PackSettings::default().object_bytes_max),
        ..PackSettings::default()
    };
    let combiner = Rc::new(Combiner {
        packer: RefCell::new(Packer::new(pack)),
        ceiling: RefCell::new(Ceiling::new(wal.ceiling)),
        buckets,
        requests: stores[0].counters(),
        shards: start.shards,
        control: start.control,
        counters: start.counters,
        metadata_index: start.metadata_index,
        prefix: start.prefix,
        space: RefCell::new(None),
        registered: Cell::new(None),
        incarnation: Cell::new(None),
        remembered: Cell::new(None),
        open: RefCell::new(None),
        active: RefCell::default(),
        state: start.bucket,
        quiet: Quiet::default(),
        slots: Slots::new(wal.puts_in_flight),
        searches: RefCell::default(),
        search_wake: Wake::default(),
        gapless: Gapless::new(pack),
        histories: RefCell::default(),
        history_wake: Wake::default(),
        looks_by: Cell::default(),
        wake: Wake::default(),
        settings: start.settings,
    });
    let sweeping = spawn(Class::Background, combiner.clone().sweep());
    let searching = spawn(Class::Background, combiner.clone().search_for_ever());
    let reading = spawn(Class::Foreground, combiner.clone().read_histories_for_ever());
    let collecting = spawn(Class::Background, combiner.clone().collect_for_ever());
    let cleaning = spawn(Class::Background, combiner.clone().collect_left_for_ever());
    let tending = spawn(Class::Background, combiner.clone().tend_incarnations());
    let billing = spawn(Class::Background, combiner.clone().bill_for_ever());
    let warm = |bucket: &Rc<Bucket>| spawn(Class::Background, combiner.clone().keep_warm(bucket.clone()));
    let warming: Vec<_> = combiner.buckets.iter().map(warm).collect();
    let stopped = combiner.serve(&mut start.inbox).await;
    combiner.finish().await;
    drop((sweeping, searching, billing, warming, reading, collecting, cleaning, tending));
    if let Some(reply) = stopped {
        let _ = reply.send(());
    }
}

impl Combiner {
    /// Takes messages, and freezes objects as they fall due. Gives the reply of a stop; `None`: nobody is left who sends.
    pub(crate) async fn serve(self: &Rc<Self>, inbox: &mut Receiver<CombinerMessage>) -> Option<sakia_io::Reply<()>> {
        let mut messages = Vec::new();
        loop {
            let woken = either(self.wake.wait(), inbox.recv_many(&mut messages, MESSAGES_PER_TURN));
            let woken = match self.next_look() {
                Some(after) => timeout(after, woken).await.unwrap_or(Either::Left(())),
                None => woken.await,
            };
            if woken == Either::Right(0) {
                return None;
            }
            // Shards leave ranges here without waking anybody: they belong to the object that is due now.
            while messages.len() < MESSAGES_PER_TURN
                && let Some(message) = inbox.try_recv()
            {
                messages.push(message);
            }
            if let Some(reply) = messages.drain(..).find_map(|message| self.take(message)) {
                return Some(reply);
            }
            self.put_due();
        }
    }

    /// Takes one message; gives the reply of a stop.
    pub(crate) fn take(self: &Rc<Self>, message: CombinerMessage) -> Option<sakia_io::Reply<()>> {
        match message {
            CombinerMessage::Ready(ranges) => self.offer(ranges),
            CombinerMessage::Gapless(ranges) => self.offer_gapless(ranges),
            CombinerMessage::BeginRun { key, generation, reply } => self.begin_run(key, generation, reply),
            CombinerMessage::History(order) => self.add_history(order),
            CombinerMessage::Get(objects) => self.get(objects),
            CombinerMessage::Search(order) => self.add_search(order),
            CombinerMessage::ReadSlice { slice, reply } => self.read_slice(slice, reply),
            CombinerMessage::Cluster(CombinerUpdate::Registered { broker_epoch, incarnation, remembered }) => {
                self.remembered.set(remembered);
                self.begin_stream(broker_epoch, incarnation);
            }
            CombinerMessage::Cluster(CombinerUpdate::Active(brokers)) => *self.active.borrow_mut() = brokers,
            CombinerMessage::Stop { reply } => return Some(reply),
        }
        None
    }

    /// What was lent under an earlier registration belongs to leaderships that are over.
    pub(crate) fn begin_stream(self: &Rc<Self>, broker_epoch: BrokerEpoch, incarnation: Uuid) {
        let stream = StreamId { broker: self.settings.node_id, broker_epoch };
        let space = self.space_of(incarnation);
        self.registered.set(Some(stream));
        self.incarnation.set(Some(incarnation));
        *self.space.borrow_mut() = Some(space.clone());
        *self.open.borrow_mut() = None;
        self.drop_gapless();
        spawn(Class::Foreground, self.clone().choose_bucket(stream, space, incarnation)).detach();
    }

    /// The streams of a registration have their bucket.
    pub(crate) fn open_streams(&self, bucket: &Rc<Bucket>, stream: StreamId, space: KeySpace, incarnation: Uuid) {
        info!(bucket = bucket.number, prefix = space.stream_prefix(stream), "object stream begins");
        let garbage = Garbage::new(space.clone(), stream, self.settings.wal.retention);
        self.begin_gapless(GaplessStream { bucket: bucket.clone(), space, id: stream }, incarnation);
        let (bucket, announcements) = (bucket.clone(), Announcements::default());
        *self.open.borrow_mut() = Some(OpenStream { stream, bucket, next_sequence: 0, garbage, announcements });
        self.wake.wake();
    }

    /// R13: somebody else writes under this registration's names. Nothing more is uploaded under it; only a new registration
    /// brings a stream that is ours alone. Objects of other streams are read as before.
    pub(crate) fn end_stream(&self, stream: StreamId) {
        if self.open.borrow_mut().take_if(|open| open.stream == stream).is_none() {
            // Another object of the stream met the same, or a later registration has begun the next.
            return;
        }
        let control = self.control.clone();
        let message = ControlMessage::StreamOver { broker_epoch: stream.broker_epoch };
        spawn(Class::Foreground, async move {
            // Without a control shard the process ends.
            let _ = control.send(message).await;
        })
        .detach();
    }

    /// The bucket that references and runs name by this number.
    pub(crate) fn bucket(&self, number: u8) -> Result<&Rc<Bucket>, StoreError> {
        self.buckets.get(usize::from(number)).ok_or_else(|| StoreError::Refused {
            why: format!("remote.wal.storage.url names no bucket {number} here, as it does on other brokers"),
        })
    }

    pub(crate) fn applied(&self) -> MetadataIndex {
        MetadataIndex::new(self.metadata_index.load(Ordering::Acquire).max(0))
    }

    /// Where an incarnation's objects lie.
    pub(crate) fn space_of(&self, incarnation: Uuid) -> KeySpace {
        KeySpace::new(&self.prefix, &incarnation.to_string())
    }

    /// The buckets' name space as this broker knows it; `None` before it is registered.
    pub(crate) fn space(&self) -> Option<KeySpace> {
        self.space.borrow().clone()
    }
}
