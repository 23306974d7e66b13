//! Simulator tests that drive a broker's shards through their mailboxes and client sockets.
//!
//! They cover role changes during other operations, recreated topics, ISR changes, request validation and metrics.

mod backpressure;
mod maintenance;
mod wal_epochs;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_config::BrokerConfig;
use sakia_controller::limits::ADMIN_ENTRIES_MAX;
use sakia_io::sim::{Machine, World};
use sakia_io::{
    Instant, OneshotReceiver, OneshotSender, Receiver, Sender, ShardSpec, Signal, Stream, TaskPriority, mailbox, now,
    oneshot, sleep, spawn, timeout,
};
use sakia_log::checkpoint::decode_topic_id;
use sakia_log::log_dir::PartitionDir;
use sakia_log::{AtLeastOne, RecoveryInfo};
use sakia_metadata::event::{PartitionChanged, TopicCreated, TopicDeleted};
use sakia_metadata::image::{
    BrokerImage, BrokerState, IsrMember, Listener, PartitionImage, SecurityProtocol, TopicImage,
};
use sakia_metadata::{Event, Image};
use sakia_metrics::{Description, Registry};
use sakia_network::connection::ConnectionPlacement;
use sakia_network::connection_quotas::ConnectionQuotas;
use sakia_network::handler_memory::HandlerMemory;
use sakia_network::peer::{PeerAddress, PeerClient, RpcError};
use sakia_network::request_memory::RequestMemory;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request as WireRequest};
use sakia_protocol::batch::{BatchBuilder, CheckedBatch, Compression, NewRecord, TimestampSource};
use sakia_protocol::codec::{Encode, Reader as WireReader, decode_exact};
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request, encode_response};
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, OffsetDelta, PartitionEpoch, PartitionIndex,
    TopicIdPartition, Uuid,
};
use sakia_protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use sakia_protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use sakia_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use sakia_protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, FetchableTopicResponse, PartitionData, ReplicaState,
};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use sakia_protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
    ListOffsetsTopicResponse,
};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence, PartitionDelta, WalRequest};
use sakia_replica::cluster::messages::{ClusterUpdate, ControlMessage};
use sakia_replica::partition::messages::{
    Acks, ConsumerFetchParams, FetchPartitionData, FetchedData, FollowerFetchResult, PartitionError, PartitionRead,
    ProduceAck, ReplicaFetchParams,
};
use sakia_replica::placement::{Placement, ShardId};
use sakia_replica::replica_manager::messages::{
    AppendBatch, AppendRequest, AppendResult, ConsumerFetchRequest, ReplicaFetchRequest, ReplicaMessage,
    ShardCheckpoint,
};
use sakia_replica::shard::bucket_state::BucketState;
use sakia_replica::shard::fetcher_updates::{FetcherMessage, FetcherUpdate, FollowedLeaders, PartitionFetchState};
use sakia_replica::shard::log_dir::{LogDirContents, LogDirState, LogDirs};
use sakia_replication::IsrProposal;
use sakia_replication::limits::InFlightLimit;
use sakia_replication::read_ahead::ReadAheadLimit;
use sakia_security::quota::QuotaManager;
use sakia_wal::messages::CombinerMessage;

use super::mailboxes::{Mailboxes, ShardMessage};
use crate::server::metrics::BrokerMetrics;
use crate::server::shard::{ShardStart, run};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const LOCAL_BROKER: BrokerId = BrokerId::new(1);
/// The other broker. Its shared fetcher runs on shard 0 of the two shards, because it is the first leader.
const OTHER_BROKER: BrokerId = BrokerId::new(2);
const TOPIC: &str = "orders";
const PORT: u16 = 9092;

/// A handle to the shards of the broker under test, both real and stubbed.
#[derive(Clone)]
struct TestBroker {
    mailboxes: Mailboxes,
    failure: Signal,
}

impl From<ReplicaMessage> for ShardMessage {
    fn from(message: ReplicaMessage) -> Self {
        Self::Replica(message)
    }
}

impl From<ClusterUpdate> for ShardMessage {
    fn from(update: ClusterUpdate) -> Self {
        Self::Cluster(update)
    }
}

struct Harness {
    world: World,
    machine: Machine,
    broker: TestBroker,
    /// The inboxes of the stubbed shards, which the test reads itself.
    stub_inboxes: Vec<Receiver<ShardMessage>>,
    /// The metadata index that each real shard has applied.
    applied: Vec<Arc<AtomicI64>>,
    control: Option<Receiver<ControlMessage>>,
    registry: Registry,
    /// The latest checkpoint of the last shard, which is always a real shard.
    checkpoint: Rc<RefCell<ShardCheckpoint>>,
    /// When set, checkpoint requests are no longer served, as during shutdown.
    is_stopping: Rc<Cell<bool>>,
}

impl Harness {
    /// Starts a broker with two shards. The last `real_shards` of them run, and the others are stubbed.
    fn new(real_shards: usize, log_dir: LogDirState) -> Self {
        Self::with_combiner(None, real_shards, log_dir)
    }

    /// Like [`Self::new`], but with an optional mailbox for a combiner that the test stubs.
    fn with_combiner(combiner: Option<Sender<CombinerMessage>>, real_shards: usize, log_dir: LogDirState) -> Self {
        Self::with_config(test_config(), combiner, real_shards, log_dir)
    }

    fn with_config(
        config: BrokerConfig,
        combiner: Option<Sender<CombinerMessage>>,
        real_shards: usize,
        log_dir: LogDirState,
    ) -> Self {
        let world = World::new(7);
        let machine = world.machine("broker");
        world.machine("other");
        let (senders, mut inboxes): (Vec<_>, Vec<_>) = (0..2).map(|_| mailbox(1024)).unzip();
        let (control, control_inbox) = mailbox(64);
        let mailboxes = Mailboxes { shards: senders.into(), combiner, control };
        let (checkpoint, mut checkpoints) = mailbox::<OneshotSender<()>>(16);
        let failure = Signal::new();
        let log_dirs = LogDirs::new(vec![log_dir], failure.clone());
        let config = Arc::new(config);
        let registry = Registry::new();
        let metrics = Arc::new(BrokerMetrics::new(&registry));
        let applied: Vec<_> = (0..real_shards).map(|_| Arc::new(AtomicI64::new(-1))).collect();
        let followed_leaders = FollowedLeaders::default();
        let connection_placements = ConnectionPlacement::for_shards(inboxes.len());
        let stub_count = inboxes.len() - real_shards;
        for (number, inbox) in inboxes.split_off(stub_count).into_iter().enumerate() {
            let start = ShardStart {
                id: ShardId::new(stub_count + number),
                config: config.clone(),
                inbox,
                mailboxes: mailboxes.clone(),
                metrics: metrics.clone(),
                log_dirs: log_dirs.clone(),
                listen: vec![(
                    SocketAddr::from(([0, 0, 0, 0], PORT)),
                    sakia_network::node_security::NodeSecurity::default().listener("PLAINTEXT"),
                )],
                inter_broker: Default::default(),
                checkpoint: vec![checkpoint.clone()],
                applied_metadata_index: applied[number].clone(),
                failure: failure.clone(),
                bucket: BucketState::default(),
                replication_quotas: Default::default(),
                followed_leaders: followed_leaders.clone(),
                next_connection_id: Arc::new(AtomicU64::new(1)),
                connection_placement: connection_placements[stub_count + number].clone(),
                connection_quotas: ConnectionQuotas::new(Arc::new(QuotaManager::new(
                    Default::default(),
                    metrics.api.quotas.clone(),
                ))),
                request_memory: RequestMemory::new(128 << 20),
                coordinator_memory: Default::default(),
                share_sessions: Default::default(),
                producer_budget: sakia_log::ProducerBudget::unlimited(),
                handler_memory: HandlerMemory::new(64 << 20, 1_000_000, registry.limits()),
                tier: None,
                backup: None,
                log_backup: None,
            };
            let spec = ShardSpec { name: format!("shard-{number}"), cpu: None };
            machine.spawner().start(spec, Box::new(move || Box::pin(run(start)))).unwrap();
        }
        let saved_checkpoint = Rc::new(RefCell::new(ShardCheckpoint::default()));
        let is_stopping = Rc::new(Cell::new(false));
        let file = saved_checkpoint.clone();
        let last = mailboxes.shards[1].clone();
        let stopping = is_stopping.clone();
        world.spawn_client(&machine, async move {
            sakia_io::fs::create_dir_all("/data".as_ref()).await.unwrap();
            while let Some(written) = checkpoints.recv().await.filter(|_| !stopping.get()) {
                let (reply, state) = oneshot();
                if last.send(ReplicaMessage::Checkpoint { log_dir: 0, reply }.into()).await.is_ok()
                    && let Some(state) = state.await
                {
                    file.replace(state);
                }
                let _ = written.send(());
            }
        });
        world.run_for(Duration::from_millis(50));
        let broker = TestBroker { mailboxes, failure };
        let stub_inboxes = inboxes;
        let control = Some(control_inbox);
        Self {
            world,
            machine,
            broker,
            stub_inboxes,
            applied,
            control,
            registry,
            checkpoint: saved_checkpoint,
            is_stopping,
        }
    }

    fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> T {
        self.world.block_on(&self.machine, TEST_TIMEOUT, future).unwrap()
    }
}

pub(super) fn test_config() -> BrokerConfig {
    let properties = [
        ("process.roles", "broker"),
        ("node.id", "1"),
        ("shards", "2"),
        ("log.dirs", "/data"),
        ("listeners", "PLAINTEXT://:9092"),
        ("advertised.listeners", "PLAINTEXT://broker:9092"),
        ("controller.quorum.voters", "9@control:9093"),
        ("min.insync.replicas", "1"),
    ];
    let properties: BTreeMap<String, String> =
        properties.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    BrokerConfig::from_properties(&properties).unwrap().0
}

fn at(offset: i64) -> Offset {
    Offset::new(offset)
}

fn epoch(number: i32) -> LeaderEpoch {
    LeaderEpoch::new(number)
}

/// Returns partition 0 of a topic id that is placed on `shard`. Each `number` gives a different topic id.
fn partition_on_shard(shard: usize, number: u8) -> TopicIdPartition {
    let keys = (0..=u8::MAX).map(|filler| {
        let mut id = [filler; 16];
        id[0] = number;
        TopicIdPartition { topic_id: Uuid::from_bytes(id), partition: PartitionIndex::new(0) }
    });
    keys.into_iter().find(|key| Placement::new(2).owner(key) == ShardId::new(shard)).unwrap()
}

fn partition_image(leader: BrokerId, leader_epoch: i32, partition_epoch: i32, isr: &[BrokerId]) -> PartitionImage {
    let member = |broker: &BrokerId| IsrMember { broker: *broker, broker_epoch: BrokerEpoch::new(1) };
    PartitionImage {
        isr: isr.iter().map(member).collect(),
        leader: Some(leader),
        leader_epoch: epoch(leader_epoch),
        partition_epoch: PartitionEpoch::new(partition_epoch),
        ..PartitionImage::new(vec![LOCAL_BROKER, OTHER_BROKER])
    }
}

fn create_topic(key: TopicIdPartition, partition: PartitionImage) -> Event {
    create_topic_with(key.topic_id, vec![partition])
}

fn create_topic_with(id: Uuid, partitions: Vec<PartitionImage>) -> Event {
    Event::from(TopicCreated { topic: Arc::new(TopicImage::new(id, TOPIC, partitions)) })
}

/// Returns an event that creates a topic with one partition, whose only in-sync replica is on the local broker.
fn create_led_topic(key: TopicIdPartition, name: &str) -> Event {
    let partitions = vec![partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER])];
    Event::from(TopicCreated { topic: Arc::new(TopicImage::new(key.topic_id, name, partitions)) })
}

/// Returns an event that creates a topic with one partition, which the local broker follows in the ISR.
fn create_followed_topic(key: TopicIdPartition) -> Event {
    create_topic(key, partition_image(OTHER_BROKER, 0, 0, &[LOCAL_BROKER, OTHER_BROKER]))
}

/// Returns a metadata image with both brokers active and `events` applied.
fn image(events: &[Event]) -> Arc<Image> {
    let mut image = Image::default();
    for (broker, host) in [(LOCAL_BROKER, "broker"), (OTHER_BROKER, "other")] {
        let listener = Listener {
            name: "PLAINTEXT".to_owned(),
            host: host.to_owned(),
            port: PORT,
            protocol: SecurityProtocol::Plaintext,
        };
        let registered =
            BrokerImage { listeners: vec![listener], ..BrokerImage::new(BrokerEpoch::new(1), BrokerState::Active) };
        image.brokers.insert(broker, registered);
    }
    for event in events {
        image.apply(MetadataIndex::new(2), event);
    }
    Arc::new(image)
}

fn batch(records: i64) -> CheckedBatch {
    let mut batch = BatchBuilder::new(Compression::None);
    for number in 0..records {
        batch.push(NewRecord { timestamp_ms: number, value: Some(b"value"), ..NewRecord::default() });
    }
    batch.build()
}

/// Returns one batch with its offsets and leader epoch assigned, as a leader sends it to followers.
fn leader_batch(records: i64, base: i64, leader_epoch: i32) -> Bytes {
    batch(records).place(at(base), epoch(leader_epoch), TimestampSource::FromRecords).to_bytes()
}

type PendingResponse = OneshotReceiver<Vec<AppendResult>>;

impl TestBroker {
    async fn send(&self, shard: usize, message: impl Into<ShardMessage>) {
        assert!(self.mailboxes.shards[shard].send(message.into()).await.is_ok(), "the shard stopped");
    }

    async fn send_image(&self, shards: &[usize], events: &[Event]) {
        let image = image(events);
        for shard in shards {
            self.send(*shard, ClusterUpdate::Image { index: MetadataIndex::new(2), image: image.clone() }).await;
        }
    }

    async fn send_delta(&self, shard: usize, index: i64, events: Vec<Event>) {
        self.send(shard, ClusterUpdate::Delta { index: MetadataIndex::new(index), events: events.into() }).await;
    }

    /// Sends one batch to a shard without waiting for its result.
    async fn start_append(
        &self,
        shard: usize,
        key: TopicIdPartition,
        batch: CheckedBatch,
        acks: Acks,
        timeout: Duration,
    ) -> PendingResponse {
        let (reply, response) = oneshot();
        let batches = vec![AppendBatch { request_index: 0, key, batch, origin: Default::default() }];
        let request = AppendRequest { batches, acks, timeout, is_limited: false, route: None, reply };
        self.send(shard, ReplicaMessage::Produce(request)).await;
        response
    }

    /// Produces one batch, and retries until this broker is the partition's leader.
    async fn produce(&self, key: TopicIdPartition, records: i64, acks: Acks) -> Result<ProduceAck, PartitionError> {
        let shard = Placement::new(2).owner(&key).index();
        loop {
            let response = self.start_append(shard, key, batch(records), acks, Duration::from_millis(500)).await;
            let outcome = response.await.expect("the shard stopped").remove(0).outcome;
            match outcome {
                Err(error) if error.code == ErrorCode::NotLeaderOrFollower => {
                    sleep(Duration::from_millis(5)).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn fetch(&self, key: TopicIdPartition, offset: i64, reader: Reader) -> FetchPartitionData {
        self.fetch_after_epoch(key, offset, None, reader).await
    }

    async fn fetch_after_epoch(
        &self,
        key: TopicIdPartition,
        offset: i64,
        last_fetched_epoch: Option<LeaderEpoch>,
        reader: Reader,
    ) -> FetchPartitionData {
        let shard = Placement::new(2).owner(&key).index();
        let read = PartitionRead {
            request_index: 0,
            key,
            fetch_offset: offset,
            current_leader_epoch: match &reader {
                Reader::Consumer(_) => None,
                Reader::Replica(_) => Some(epoch(1)),
            },
            last_fetched_epoch,
            log_start_offset: Some(at(0)),
            bytes_max: 1 << 20,
            counted_bytes: 0,
            fallback_until: None,
        };
        let reads = vec![read];
        let bytes_max = 1 << 20;
        match reader {
            Reader::Consumer(consumer) => {
                let (reply, response) = oneshot();
                let request =
                    ConsumerFetchRequest { reads, bytes_max, at_least_one: AtLeastOne::Yes, consumer, waiter: None };
                self.send(shard, ReplicaMessage::ConsumerFetch { request, reply }).await;
                response.await.expect("the shard stopped").remove(0).data
            }
            Reader::Replica(replica) => {
                let (reply, response) = oneshot();
                let request = ReplicaFetchRequest { reads, bytes_max, replica, waiter: Default::default() };
                self.send(shard, ReplicaMessage::ReplicaFetch { request, reply }).await;
                response.await.expect("the shard stopped").remove(0).data
            }
        }
    }

    /// Delivers a leader's fetch response data to the follower partition, as the replica fetcher would.
    async fn replicate(&self, fetch_state: &PartitionFetchState, payload: FetchedData) {
        let PartitionFetchState { key, generation, .. } = *fetch_state;
        let entries = vec![FollowerFetchResult { key, generation, data: payload }];
        self.send(fetch_state.shard.index(), ReplicaMessage::FetchResults(entries)).await;
    }

    /// Delivers the high watermark `committed`, a log start offset of 0, and `records` to the follower partition.
    async fn replicate_records(&self, fetch_state: &PartitionFetchState, records: Bytes, committed: i64) {
        let watermarks = FetchedData::Watermarks { high_watermark: at(committed), log_start_offset: at(0) };
        self.replicate(fetch_state, watermarks).await;
        self.replicate(fetch_state, FetchedData::Records(records)).await;
    }
}

/// Waits for the next fetch state that a follower partition sends to its replica fetcher.
async fn next_fetch_state(fetchers: &mut Receiver<ShardMessage>) -> PartitionFetchState {
    loop {
        let message = fetchers.recv().await.expect("the shard stopped");
        if let ShardMessage::Fetcher(FetcherUpdate::Group { message: FetcherMessage::Follow(fetch_state), .. }) =
            message
        {
            return fetch_state;
        }
    }
}

/// Waits for a fetch state whose written offset has reached `end`.
async fn wait_until_written(fetchers: &mut Receiver<ShardMessage>, end: Offset) -> PartitionFetchState {
    loop {
        let fetch_state = next_fetch_state(fetchers).await;
        if fetch_state.fetch_offset >= end {
            return fetch_state;
        }
    }
}

/// The sender of a fetch.
enum Reader {
    Consumer(ConsumerFetchParams),
    Replica(ReplicaFetchParams),
}

fn consumer_params(rack: Option<&str>) -> ConsumerFetchParams {
    ConsumerFetchParams {
        connection_id: 1,
        rack: rack.map(Arc::from),
        client: None,
        isolation: Isolation::default(),
        is_leader_only: false,
        may_use_relay: false,
    }
}

fn consumer() -> Reader {
    Reader::Consumer(consumer_params(None))
}

fn replica(number: u64) -> Reader {
    Reader::Replica(ReplicaFetchParams {
        broker: OTHER_BROKER,
        zone: sakia_remote::cost::ZoneRelation::Unknown,
        broker_epoch: Some(BrokerEpoch::new(1)),
        position: FetchSequence { session: 1, number },
        wants: FetchPreference::Bytes,
        read_ahead_limit: ReadAheadLimit::default(),
        in_flight_limit: InFlightLimit::MIN,
        paced_partitions: 0,
        session: Default::default(),
        quota: Default::default(),
    })
}

fn diverging_at(end: i64) -> FetchedData {
    FetchedData::Diverging { epoch: epoch(0), end: at(end), leader_log_start_offset: Some(Offset::ZERO) }
}

#[test]
fn follower_elected_during_truncation_appends_at_truncated_end() {
    let mut harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut fetchers = harness.stub_inboxes.remove(0);
    let disk = harness.machine.disk();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[1], &[create_followed_topic(key)]).await;
        let fetch_state = next_fetch_state(&mut fetchers).await;
        let records = [leader_batch(5, 0, 0), leader_batch(5, 5, 0)].concat();
        // All ten records were committed, but the next leader was elected uncleanly and has only five.
        broker.replicate_records(&fetch_state, records.into(), 10).await;
        let fetch_state = wait_until_written(&mut fetchers, at(10)).await;
        assert_eq!(broker.fetch(key, 0, consumer()).await.high_watermark, Some(at(10)));
        disk.slow(Duration::from_millis(100));
        broker.replicate(&fetch_state, diverging_at(5)).await;
        let becomes_leader =
            PartitionChanged { key, partition: partition_image(LOCAL_BROKER, 1, 1, &[LOCAL_BROKER, OTHER_BROKER]) };
        broker.send_delta(1, 3, vec![Event::from(becomes_leader)]).await;
        disk.slow(Duration::ZERO);
        let produced = broker.produce(key, 3, Acks::Leader).await.expect("produce failed");
        assert_eq!(produced.base_offset, at(5));
        let timed_out =
            broker.produce(key, 1, Acks::All).await.expect_err("acks=all should time out while the follower lags");
        assert_eq!(timed_out.code, ErrorCode::RequestTimedOut);
        assert_eq!(broker.fetch(key, 5, consumer()).await.records.len(), 0, "the new records must not be committed");
    });
}

#[test]
fn checkpoint_after_truncation_does_not_exceed_log_end() {
    let mut harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut fetchers = harness.stub_inboxes.remove(0);
    let saved_checkpoint = harness.checkpoint.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[1], &[create_followed_topic(key)]).await;
        let mut fetch_state = next_fetch_state(&mut fetchers).await;
        let records = [leader_batch(5, 0, 0), leader_batch(5, 5, 0)].concat();
        broker.replicate_records(&fetch_state, records.into(), 10).await;
        fetch_state = wait_until_written(&mut fetchers, at(10)).await;
        assert_eq!(broker.fetch(key, 0, consumer()).await.high_watermark, Some(at(10)));
        // The leader was elected uncleanly and has only half of the committed records.
        broker.replicate(&fetch_state, diverging_at(5)).await;
        while fetch_state.fetch_offset > at(5) {
            fetch_state = next_fetch_state(&mut fetchers).await;
        }
        let high_watermarks: Vec<Offset> =
            saved_checkpoint.borrow().entries.iter().map(|entry| entry.high_watermark).collect();
        assert_eq!(high_watermarks, [at(5)], "after a crash, a higher checkpoint would cover truncated offsets");
    });
}

#[test]
fn follower_does_not_fetch_after_truncation_until_checkpoint_is_written() {
    let mut harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut fetchers = harness.stub_inboxes.remove(0);
    let is_stopping = harness.is_stopping.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[1], &[create_followed_topic(key)]).await;
        let mut fetch_state = next_fetch_state(&mut fetchers).await;
        let records = [leader_batch(5, 0, 0), leader_batch(5, 5, 0)].concat();
        broker.replicate_records(&fetch_state, records.into(), 5).await;
        fetch_state = wait_until_written(&mut fetchers, at(10)).await;
        is_stopping.set(true);
        broker.replicate(&fetch_state, diverging_at(5)).await;
        let fetch_result = timeout(Duration::from_secs(5), next_fetch_state(&mut fetchers)).await;
        assert!(fetch_result.is_err(), "fetching must not resume while the checkpoint is stale");
    });
}

#[test]
fn replica_corrupt_below_truncation_point_resets_only_when_not_electable() {
    let mut harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut fetchers = harness.stub_inboxes.remove(0);
    let disk = harness.machine.disk();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[1], &[create_followed_topic(key)]).await;
        let mut fetch_state = next_fetch_state(&mut fetchers).await;
        for base in [0, 5] {
            broker.replicate_records(&fetch_state, leader_batch(5, base, 0), 5).await;
            fetch_state = wait_until_written(&mut fetchers, at(base + 5)).await;
        }
        // Wait until the batches have left the tail, and corrupt the length field of the first one.
        sleep(Duration::from_secs(15)).await;
        disk.corrupt("/data/orders-0/00000000000000000000.log", 8, &[0xff; 4]).unwrap();
        broker.replicate(&fetch_state, diverging_at(5)).await;
        let fetch_result = timeout(Duration::from_secs(70), next_fetch_state(&mut fetchers)).await;
        assert!(fetch_result.is_err(), "an ISR member can be elected, so it must not reset its log");
        let eligible =
            PartitionImage { elr: vec![LOCAL_BROKER], ..partition_image(OTHER_BROKER, 0, 1, &[OTHER_BROKER]) };
        broker.send_delta(1, 3, vec![Event::from(PartitionChanged { key, partition: eligible })]).await;
        let fetch_result = timeout(Duration::from_secs(5), next_fetch_state(&mut fetchers)).await;
        assert!(fetch_result.is_err(), "an eligible leader replica must not reset its log either");
        let left = PartitionChanged { key, partition: partition_image(OTHER_BROKER, 0, 2, &[OTHER_BROKER]) };
        broker.send_delta(1, 4, vec![Event::from(left)]).await;
        let fetch_state = next_fetch_state(&mut fetchers).await;
        assert_eq!((fetch_state.fetch_offset, fetch_state.last_fetched_epoch), (at(0), None));
        broker.replicate_records(&fetch_state, leader_batch(5, 0, 0), 5).await;
        assert_eq!(next_fetch_state(&mut fetchers).await.fetch_offset, at(5), "replication should resume");
    });
    assert!(!harness.broker.failure.is_raised());
}

/// Measures how long one shard takes to open `partitions` logs on a slow disk.
fn time_to_open_logs(partitions: usize) -> Duration {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let applied = harness.applied[1].clone();
    harness.machine.disk().slow(Duration::from_millis(20));
    // Single-partition topics with chosen ids place all logs on one shard.
    let keys = (1..=u8::try_from(partitions).unwrap()).map(|number| partition_on_shard(1, number));
    let created: Vec<Event> =
        keys.map(|key| create_led_topic(key, &format!("topic-{}", key.topic_id.as_bytes()[0]))).collect();
    let started = harness.world.now();
    harness.run(async move { broker.send_image(&[1], &created).await });
    harness.world.run_until(TEST_TIMEOUT, |_| applied.load(Ordering::Acquire) >= 0).unwrap();
    let elapsed = harness.world.now() - started;
    assert_eq!(harness.machine.disk().list_dir("/data").unwrap().len(), partitions);
    elapsed
}

#[test]
fn logs_are_opened_concurrently() {
    let one = time_to_open_logs(1);
    let many = time_to_open_logs(32);
    assert!(one > Duration::from_millis(100), "the disk should be slow, but one log opened in {one:?}");
    assert!(many < one * 6, "opening 32 logs, 8 at a time, took {many:?}; one took {one:?}");
}

#[test]
fn failed_log_open_is_retried_while_other_logs_are_served() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let applied = harness.applied[1].clone();
    let disk = harness.machine.disk();
    let bad = partition_on_shard(1, 1);
    let good = partition_on_shard(1, 2);
    // Error 12 is `ENOMEM`.
    disk.fail_writes(sakia_io::sim::DiskFault::all().on("/bad-0").with(12));
    harness.run(async move {
        broker.send_image(&[1], &[create_led_topic(bad, "bad"), create_led_topic(good, "good")]).await;
        broker.produce(good, 2, Acks::All).await.expect("produce failed");
        sleep(Duration::from_secs(3)).await;
        assert!(applied.load(Ordering::Acquire) >= 0, "one unopened log must not block broker startup");
        let (reply, state) = oneshot();
        broker.send(1, ReplicaMessage::Checkpoint { log_dir: 0, reply }).await;
        assert!(!state.await.unwrap().is_complete, "the unopened log must keep its checkpoint entry");
        disk.heal();
        broker.produce(bad, 2, Acks::All).await.expect("produce failed");
        let (reply, state) = oneshot();
        broker.send(1, ReplicaMessage::Checkpoint { log_dir: 0, reply }).await;
        assert!(state.await.unwrap().is_complete);
    });
    assert!(!harness.broker.failure.is_raised(), "the log directory must not be marked as failed");
}

#[test]
fn unwritable_log_dir_at_log_open_stops_the_process() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.machine.disk().fail_writes(sakia_io::sim::DiskFault::all());
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_led_topic(key, TOPIC)]).await;
        broker.failure.wait().await;
    });
}

/// Stubs the other broker: accepts connections and runs `serve` for each of them.
fn stub_other_broker<F: Future<Output = ()> + 'static>(harness: &Harness, serve: impl Fn(Stream) -> F + 'static) {
    harness.world.spawn_client(&harness.world.machine("other"), async move {
        let listener = sakia_io::Listener::bind(SocketAddr::from(([0, 0, 0, 0], PORT))).unwrap();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            spawn(TaskPriority::Foreground, serve(stream)).detach();
        }
    });
}

/// A request received by the stubbed broker.
struct ReceivedRequest {
    api_key: ApiKey,
    api_version: i16,
    correlation_id: i32,
    body: Bytes,
}

impl ReceivedRequest {
    /// Reads the next request from `stream`. Returns `None` when the connection is closed.
    async fn next(stream: &Stream, buffer: &mut BytesMut) -> Option<Self> {
        loop {
            let len = buffer
                .first_chunk::<4>()
                .map(|head| LENGTH_BYTES + usize::try_from(i32::from_be_bytes(*head)).unwrap());
            if let Some(len) = len.filter(|len| buffer.len() >= *len) {
                let frame = buffer.split_to(len).freeze().slice(LENGTH_BYTES..);
                let mut reader = WireReader::new(&frame);
                let RequestHeader { api_key, api_version, correlation_id, .. } =
                    RequestHeader::decode(&mut reader).unwrap();
                return Some(Self { api_key, api_version, correlation_id, body: frame.slice(reader.position()..) });
            }
            buffer.reserve(1 << 16);
            let (received, filled) = stream.recv(std::mem::take(buffer)).await;
            *buffer = filled;
            if matches!(received, Ok(0) | Err(_)) {
                return None;
            }
        }
    }

    async fn respond(&self, stream: &Stream, response: &impl Encode) {
        let frame = encode_response(self.api_key, self.api_version, self.correlation_id, response);
        stream.send(frame.unwrap()).await.unwrap();
    }
}

/// Serves a follower's connection as a leader whose logs start at offset 7 and that responds slowly to ListOffsets.
/// Counts the ListOffsets requests.
async fn serve_out_of_range(stream: Stream, request_count: Rc<Cell<usize>>) {
    let mut buffer = BytesMut::new();
    while let Some(request) = ReceivedRequest::next(&stream, &mut buffer).await {
        if request.api_key == ApiKey::Fetch {
            let fetch: FetchRequest = decode_exact(&request.body, request.api_version).unwrap();
            request.respond(&stream, &all_out_of_range(&fetch)).await;
        } else if request.api_key == ApiKey::ListOffsets {
            let requested: ListOffsetsRequest = decode_exact(&request.body, request.api_version).unwrap();
            request_count.set(request_count.get() + 1);
            sleep(Duration::from_millis(500)).await;
            request.respond(&stream, &all_offsets_at_7(&requested)).await;
        }
    }
}

fn all_out_of_range(request: &FetchRequest) -> FetchResponse {
    let entry = |entry: &FetchPartition| PartitionData {
        partition_index: entry.partition,
        // A partition that has already reset to the leader's log start offset is in range.
        error_code: if entry.fetch_offset == 7 { 0 } else { ErrorCode::OffsetOutOfRange.code() },
        high_watermark: 7,
        ..PartitionData::default()
    };
    let topic = |topic: &FetchTopic| FetchableTopicResponse {
        topic_id: topic.topic_id,
        partitions: topic.partitions.iter().map(entry).collect(),
        ..FetchableTopicResponse::default()
    };
    FetchResponse { responses: request.topics.iter().map(topic).collect(), ..FetchResponse::default() }
}

fn all_offsets_at_7(request: &ListOffsetsRequest) -> ListOffsetsResponse {
    let topics = request.topics.iter().map(|topic| ListOffsetsTopicResponse {
        name: topic.name.clone(),
        partitions: topic
            .partitions
            .iter()
            .map(|entry| ListOffsetsPartitionResponse {
                partition_index: entry.partition_index,
                offset: 7,
                ..ListOffsetsPartitionResponse::default()
            })
            .collect(),
    });
    ListOffsetsResponse { topics: topics.collect(), ..ListOffsetsResponse::default() }
}

#[test]
fn out_of_range_followers_batch_their_list_offsets_requests() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let request_count = Rc::new(Cell::new(0));
    let serving = request_count.clone();
    stub_other_broker(&harness, move |stream| serve_out_of_range(stream, serving.clone()));
    let id = Uuid::from_bytes([3; 16]);
    let fetch_state = (0..40).map(|_| partition_image(OTHER_BROKER, 1, 0, &[OTHER_BROKER])).collect();
    harness.run(async move { broker.send_image(&[0, 1], &[create_topic_with(id, fetch_state)]).await });
    harness.world.run_for(Duration::from_secs(5));
    let disk = harness.machine.disk();
    let reset_logs = (0..40).filter(|number| {
        let names = disk.list_dir(format!("/data/orders-{number}")).unwrap();
        names.iter().any(|name| name == "00000000000000000007.log")
    });
    assert_eq!(reset_logs.count(), 40, "every log should start at the leader's log start offset");
    // Without batching, two requests per partition would make 80.
    let request_count = request_count.get();
    assert!(request_count <= 20, "{request_count} requests for 40 partitions");
}

/// Serves a follower's connection as a leader that sends the next record as soon as the follower reports the previous
/// one as written. Records the latency of each report.
async fn serve_one_record_at_a_time(stream: Stream, key: TopicIdPartition, elapsed: Rc<RefCell<Vec<Duration>>>) {
    let mut buffer = BytesMut::new();
    let mut waiting = Vec::<ReceivedRequest>::new();
    let mut end = 0;
    let mut sent_at: Option<Instant> = None;
    while let Some(request) = ReceivedRequest::next(&stream, &mut buffer).await {
        if request.api_key != ApiKey::Fetch {
            // A local fetcher that gets no response leaves the partition to the shared one.
            continue;
        }
        let fetch: FetchRequest = decode_exact(&request.body, request.api_version).unwrap();
        let reported = WalRequest::decode(&fetch.sakia_wal.unwrap()).unwrap();
        if fetch.topics.is_empty() && reported.changes.is_empty() {
            waiting.push(request);
            continue;
        }
        elapsed.borrow_mut().extend(sent_at.map(|sent_at| now() - sent_at));
        for earlier in waiting.drain(..) {
            earlier.respond(&stream, &FetchResponse::default()).await;
        }
        let partition = PartitionData {
            partition_index: key.partition.get(),
            records: Some(leader_batch(1, end, 1)),
            ..PartitionData::default()
        };
        let topic = FetchableTopicResponse {
            topic_id: key.topic_id,
            partitions: vec![partition],
            ..FetchableTopicResponse::default()
        };
        end += 1;
        sent_at = Some(now());
        request.respond(&stream, &FetchResponse { responses: vec![topic], ..FetchResponse::default() }).await;
    }
}

#[test]
fn follower_reports_end_offset_as_soon_as_received_records_are_written() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(0, 1);
    let elapsed = Rc::new(RefCell::new(Vec::new()));
    let micros = Duration::from_micros;
    harness.world.network().delay(&harness.machine, &harness.world.machine("other"), micros(10)..micros(11));
    let latencies = elapsed.clone();
    stub_other_broker(&harness, move |stream| serve_one_record_at_a_time(stream, key, latencies.clone()));
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_topic(key, partition_image(OTHER_BROKER, 1, 0, &[OTHER_BROKER]))]).await
    });
    harness.world.run_for(Duration::from_millis(300));
    let elapsed = elapsed.borrow();
    assert!(elapsed.len() > 100, "only {} records were written", elapsed.len());
    // The network round trip takes 20 µs, and so do the fastest writes.
    let fastest = elapsed.iter().min().expect("no latencies were recorded");
    assert!(*fastest < micros(90), "{fastest:?}");
}

#[test]
fn former_leader_fetches_from_end_of_its_pending_appends() {
    let mut harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut fetchers = harness.stub_inboxes.remove(0);
    let disk = harness.machine.disk();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[1], &[create_led_topic(key, TOPIC)]).await;
        broker.produce(key, 4, Acks::Leader).await.expect("produce failed");
        disk.slow(Duration::from_millis(100));
        broker.produce(key, 3, Acks::None).await.expect("produce failed");
        let becomes_follower =
            PartitionChanged { key, partition: partition_image(OTHER_BROKER, 2, 1, &[LOCAL_BROKER, OTHER_BROKER]) };
        broker.send_delta(1, 3, vec![Event::from(becomes_follower)]).await;
        let fetch_state = next_fetch_state(&mut fetchers).await;
        assert_eq!((fetch_state.fetch_offset, fetch_state.last_fetched_epoch), (at(7), Some(epoch(1))));
    });
}

/// Deletes and recreates a topic in one metadata delta. The new partition is placed on shard `next`.
fn recreate(next: usize, number: u8) {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let old = partition_on_shard(0, 5);
    let new = partition_on_shard(next, number);
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_topic(old, partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER]))]).await;
        broker.produce(old, 4, Acks::All).await.expect("produce failed");
        let deleted = Event::from(TopicDeleted { topic_id: old.topic_id, name: TOPIC.to_owned() });
        let events = [deleted, create_topic(new, partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER]))];
        // Shard 1 receives the delta before shard 0, which owns the old partition.
        for shard in [1, 0] {
            broker.send_delta(shard, 3, events.to_vec()).await;
            sleep(Duration::from_millis(30)).await;
        }
        for base in [0, 2] {
            let produced = broker.produce(new, 2, Acks::All).await.expect("produce failed");
            assert_eq!(produced.base_offset, at(base));
        }
        let read = broker.fetch(new, 0, consumer()).await;
        assert_eq!((read.error, read.high_watermark), (ErrorCode::None, Some(at(4))));
    });
    harness.world.run_for(Duration::from_secs(3));
    let disk = harness.machine.disk();
    let mut names = disk.list_dir("/data").unwrap();
    names.retain(|name| !name.starts_with("journal."));
    assert_eq!(names, ["orders-0"]);
    let topic_id = decode_topic_id(&disk.content("/data/orders-0/partition.metadata").unwrap()).unwrap();
    assert_eq!(topic_id, new.topic_id);
    assert!(!harness.broker.failure.is_raised());
}

#[test]
fn recreated_topic_starts_empty_on_any_shard() {
    // The new topic id sorts before or after the old one, and is placed on the same shard or on the other one.
    for (next, number) in [(0, 1), (0, 9), (1, 1), (1, 9)] {
        recreate(next, number);
    }
}

#[test]
fn new_topic_ignores_checkpoints_of_earlier_topic_with_same_name() {
    let opening = RecoveryInfo {
        log_start: Some(at(500)),
        recovery_point: Some(at(600)),
        high_watermark: Some(at(600)),
        ..RecoveryInfo::default()
    };
    let log_dir = PartitionDir { topic: TOPIC.to_owned(), partition: PartitionIndex::new(0) };
    let contents = LogDirContents { partitions: [(log_dir, opening)].into(), ..LogDirContents::default() };
    let harness = Harness::new(2, LogDirState::with_contents("/data".into(), contents));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_led_topic(key, TOPIC)]).await;
        assert_eq!(broker.produce(key, 2, Acks::All).await.expect("produce failed").base_offset, at(0));
    });
}

#[test]
fn leadership_transfer_rejects_appends_and_completes_when_followers_catch_up() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker
            .send_image(
                &[0, 1],
                &[create_topic(key, partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER, OTHER_BROKER]))],
            )
            .await;
        broker.produce(key, 3, Acks::Leader).await.expect("produce failed");
        let (reply, mut transferred) = oneshot();
        broker.send(1, ClusterUpdate::PauseAndDrain { reply }).await;
        let response = broker.start_append(1, key, batch(1), Acks::Leader, Duration::from_secs(1)).await;
        let rejected =
            response.await.expect("the shard stopped").remove(0).outcome.expect_err("the append should fail");
        assert_eq!((rejected.code, rejected.current_leader), (ErrorCode::NotLeaderOrFollower, None));
        broker.fetch(key, 0, replica(1)).await;
        assert!(
            timeout(Duration::from_secs(1), &mut transferred).await.is_err(),
            "the transfer must wait for the follower"
        );
        broker.fetch(key, 3, replica(2)).await;
        transferred.await.expect("the transfer should complete once the follower has caught up");
        let (reply, no_leaders) = oneshot();
        broker.send(0, ClusterUpdate::PauseAndDrain { reply }).await;
        no_leaders.await.expect("a shard without leaders should respond immediately");
    });
}

/// Waits for the next AlterPartition proposal.
async fn next_proposal(
    control: &mut Receiver<ControlMessage>,
) -> (IsrProposal, OneshotSender<Vec<(TopicIdPartition, ErrorCode)>>) {
    loop {
        let message = control.recv().await.expect("the shard stopped");
        if let ControlMessage::AlterPartition { mut proposals, reply } = message {
            return (proposals.remove(0).1, reply);
        }
    }
}

#[test]
fn rejected_isr_proposal_is_dropped_and_lost_one_is_retried() {
    let mut harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut control = harness.control.take().unwrap();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_topic(key, partition_image(LOCAL_BROKER, 1, 4, &[LOCAL_BROKER]))]).await;
        broker.produce(key, 2, Acks::Leader).await.expect("produce failed");
        // The follower catches up, so the leader proposes to add it to the ISR.
        for number in 1..=2 {
            broker.fetch(key, 0, replica(number)).await;
        }
        broker.fetch(key, 2, replica(3)).await;
        let (rejected, reply) = next_proposal(&mut control).await;
        assert_eq!(rejected.partition_epoch, PartitionEpoch::new(4));
        assert_eq!(rejected.isr.len(), 2);
        reply.send(vec![(key, ErrorCode::IneligibleReplica)]).unwrap();
        sleep(Duration::from_millis(10)).await;
        broker.fetch(key, 2, replica(4)).await;
        let (again, reply) = next_proposal(&mut control).await;
        assert_eq!(again.isr, rejected.isr, "after a rejection, the next fetch should trigger a new proposal");
        reply.send(vec![(key, ErrorCode::NetworkException)]).unwrap();
        let (lost, reply) = next_proposal(&mut control).await;
        assert_eq!(lost.isr, again.isr, "a proposal with an unknown outcome should be retried automatically");
        reply.send(vec![(key, ErrorCode::None)]).unwrap();
        let fetch_result = timeout(Duration::from_secs(1), next_proposal(&mut control)).await;
        assert!(fetch_result.is_err(), "an accepted proposal should wait for its metadata event");
    });
}

/// Returns an event that creates a topic with `min.insync.replicas=2`.
fn create_min_isr_2_topic(key: TopicIdPartition, partitions: Vec<PartitionImage>) -> Event {
    let configs = [("min.insync.replicas".to_owned(), "2".to_owned())].into();
    let topic =
        TopicImage { id: key.topic_id, name: TOPIC.to_owned(), configs, was_tiering_disabled: false, partitions };
    Event::from(TopicCreated { topic: Arc::new(topic) })
}

/// Sends a Produce request with `records` to partition 0 of the topic, and returns the error code.
async fn produce_error_code(peer: &PeerClient, key: TopicIdPartition, acks: i16, records: Bytes) -> ErrorCode {
    let data = PartitionProduceData { index: 0, records: Some(records) };
    let topic = TopicProduceData { topic_id: key.topic_id, partition_data: vec![data], ..TopicProduceData::default() };
    let request = ProduceRequest { transactional_id: None, acks, timeout_ms: 1000, topic_data: vec![topic] };
    let response = peer.call(&request, 13, Duration::from_secs(5)).await.unwrap();
    ErrorCode::from_wire(response.responses[0].partition_responses[0].error_code)
}

#[test]
fn produce_errors_have_kafka_precedence() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    let unknown = TopicIdPartition { topic_id: Uuid::from_bytes([9; 16]), ..key };
    harness.run(async move {
        broker
            .send_image(
                &[0, 1],
                &[create_min_isr_2_topic(key, vec![partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER])])],
            )
            .await;
        broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
        let peer = client();
        let good = batch(2).bytes().clone();
        let mut corrupt = good.to_vec();
        *corrupt.last_mut().unwrap() ^= 1;
        let corrupt = Bytes::from(corrupt);
        // The checks run in this order: topic exists, exactly one batch, valid acks, ISR size, batch integrity.
        assert_eq!(produce_error_code(&peer, unknown, 5, Bytes::new()).await, ErrorCode::UnknownTopicId);
        assert_eq!(produce_error_code(&peer, key, 5, Bytes::new()).await, ErrorCode::InvalidRecord);
        assert_eq!(produce_error_code(&peer, key, -1, Bytes::new()).await, ErrorCode::InvalidRecord);
        assert_eq!(produce_error_code(&peer, key, 5, corrupt.clone()).await, ErrorCode::InvalidRequiredAcks);
        assert_eq!(produce_error_code(&peer, key, -1, corrupt.clone()).await, ErrorCode::NotEnoughReplicas);
        assert_eq!(produce_error_code(&peer, key, 1, corrupt).await, ErrorCode::CorruptMessage);
        assert_eq!(broker.produce(key, 1, Acks::Leader).await.expect("produce failed").base_offset, at(1));
    });
}

#[test]
fn acks_all_below_min_isr_is_rejected_without_appending() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker
            .send_image(
                &[0, 1],
                &[create_min_isr_2_topic(key, vec![partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER])])],
            )
            .await;
        let rejected = broker.produce(key, 2, Acks::All).await.expect_err("the ISR is below min.insync.replicas");
        assert_eq!(rejected.code, ErrorCode::NotEnoughReplicas);
        assert_eq!(
            broker.produce(key, 1, Acks::Leader).await.expect("acks=1 should ignore the ISR size").base_offset,
            at(0)
        );
    });
}

#[test]
fn acks_all_fails_if_isr_shrinks_below_minimum_after_append() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let late = partition_on_shard(1, 1);
    let others = (1..8).map(|index| TopicIdPartition { partition: PartitionIndex::new(index), ..late });
    let key = others.into_iter().find(|key| Placement::new(2).owner(key) == ShardId::new(1)).unwrap();
    harness.run(async move {
        broker
            .send_image(
                &[0, 1],
                &[create_min_isr_2_topic(
                    key,
                    vec![partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER, OTHER_BROKER]); 8],
                )],
            )
            .await;
        broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
        broker.produce(late, 1, Acks::Leader).await.expect("produce failed");
        // Both partitions are in one request, so the response for `key` waits for `late`.
        let (reply, response) = oneshot();
        let batches = [late, key]
            .map(|key| AppendBatch { request_index: 0, key, batch: batch(2), origin: Default::default() })
            .into();
        let request = AppendRequest {
            batches,
            acks: Acks::All,
            timeout: Duration::from_secs(10),
            is_limited: false,
            route: None,
            reply,
        };
        broker.send(1, ReplicaMessage::Produce(request)).await;
        let mut number = 1;
        broker.fetch(key, 0, replica(number)).await;
        while broker.fetch(key, 2, consumer()).await.records.is_empty() {
            sleep(Duration::from_millis(5)).await;
            number += 1;
            broker.fetch(key, 3, replica(number)).await;
        }
        let shrunk = PartitionChanged { key, partition: partition_image(LOCAL_BROKER, 1, 1, &[LOCAL_BROKER]) };
        broker.send_delta(1, 3, vec![Event::from(shrunk)]).await;
        broker.fetch(late, 0, replica(number + 1)).await;
        broker.fetch(late, 3, replica(number + 2)).await;
        let outcomes: Vec<_> =
            response.await.expect("the shard stopped").into_iter().map(|entry| entry.outcome).collect();
        assert_eq!(outcomes[0].as_ref().expect("the ISR still has two replicas").base_offset, at(1));
        let rejected = outcomes[1].as_ref().expect_err("the ISR shrank below the minimum");
        assert_eq!(rejected.code, ErrorCode::NotEnoughReplicasAfterAppend);
    });
}

#[test]
fn disk_failure_raises_failure_signal_and_halt_stops_shards() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    let disk = harness.machine.disk();
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_led_topic(key, TOPIC)]).await;
        broker.produce(key, 2, Acks::All).await.expect("produce failed");
        disk.fail_writes(sakia_io::sim::DiskFault::all());
        let response = broker.start_append(1, key, batch(1), Acks::Leader, Duration::from_secs(1)).await;
        broker.failure.wait().await;
        let rejected = response.await.expect("the shard stopped").remove(0).outcome.expect_err("the write should fail");
        assert_eq!(rejected.code, ErrorCode::KafkaStorageError);
        let rejected = broker.produce(key, 1, Acks::All).await.expect_err("appends should fail after a disk failure");
        assert_eq!(rejected.code, ErrorCode::KafkaStorageError);
        for shard in [0, 1] {
            broker.send(shard, ShardMessage::Halt).await;
        }
    });
    harness.world.run_for(Duration::from_millis(100));
    assert_eq!(harness.machine.running_shards(), 0);
}

fn client() -> PeerClient {
    let host = "broker".to_owned();
    let client_id = "client".to_owned();
    PeerClient::new(PeerAddress { host, port: PORT, client_id, max_response_bytes: 1 << 20 }, TaskPriority::Foreground)
}

/// Fetches each `(partition, offset)` with a limit of one byte, and returns the record bytes received per partition.
async fn fetch_one_byte(peer: &PeerClient, topic_id: Uuid, requested: &[(i32, i64)]) -> Vec<usize> {
    let partitions = requested.iter().map(|(partition, fetch_offset)| FetchPartition {
        partition: *partition,
        fetch_offset: *fetch_offset,
        partition_max_bytes: 1,
        ..FetchPartition::default()
    });
    let topics = vec![FetchTopic { topic_id, partitions: partitions.collect(), ..FetchTopic::default() }];
    let request = FetchRequest { max_wait_ms: 20, min_bytes: 1, max_bytes: 1, topics, ..FetchRequest::default() };
    let response = peer.call(&request, 13, Duration::from_secs(5)).await.unwrap();
    let entries = response.responses.into_iter().flat_map(|topic| topic.partitions);
    entries.map(|entry| entry.records.map_or(0, |records| records.len())).collect()
}

#[test]
fn only_first_nonempty_partition_across_shards_may_exceed_fetch_limits() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    // Choose a topic id whose two partitions are on different shards.
    let owners = |id: Uuid| {
        [0, 1].map(|number| {
            Placement::new(2).owner(&TopicIdPartition { topic_id: id, partition: PartitionIndex::new(number) })
        })
    };
    let ids = (0..=u8::MAX).map(|filler| Uuid::from_bytes([filler; 16]));
    let id = ids.into_iter().find(|id| owners(*id)[0] != owners(*id)[1]).unwrap();
    harness.run(async move {
        let led = || partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER]);
        broker.send_image(&[0, 1], &[create_topic_with(id, vec![led(), led()])]).await;
        for number in [0, 1] {
            let key = TopicIdPartition { topic_id: id, partition: PartitionIndex::new(number) };
            broker.produce(key, 4, Acks::All).await.expect("produce failed");
        }
        let peer = client();
        for (first, second) in [(0, 1), (1, 0)] {
            let entries = fetch_one_byte(&peer, id, &[(first, 0), (second, 0)]).await;
            assert!(entries[0] > 0 && entries[1] == 0, "only the first partition should return a batch: {entries:?}");
            let entries = fetch_one_byte(&peer, id, &[(first, 4), (second, 0)]).await;
            assert!(entries[0] == 0 && entries[1] > 0, "only the second partition should return a batch: {entries:?}");
        }
    });
}

#[test]
fn duplicate_partition_in_fetch_list_offsets_or_delete_records_is_processed_once() {
    let harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    harness.run(async move {
        let key = partition_on_shard(1, 1);
        broker.send_image(&[1], &[create_led_topic(key, TOPIC)]).await;
        broker.produce(key, 4, Acks::All).await.expect("produce failed");
        let peer = client();
        let limit = Duration::from_secs(5);
        assert_eq!(fetch_one_byte(&peer, key.topic_id, &[(0, 0), (0, 0)]).await.len(), 1);
        let partitions = vec![ListOffsetsPartition { timestamp: -1, ..ListOffsetsPartition::default() }; 2];
        let topics = vec![ListOffsetsTopic { name: TOPIC.to_owned(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..ListOffsetsRequest::default() };
        let entries = peer.call(&request, 7, limit).await.unwrap().topics.remove(0).partitions;
        assert_eq!((entries.len(), entries[0].error_code), (1, ErrorCode::InvalidRequest.code()));

        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 0 }; 2];
        let topics = vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions }];
        let request = DeleteRecordsRequest { topics, timeout_ms: 1000 };
        let entries = peer.call(&request, 2, limit).await.unwrap().topics.remove(0).partitions;
        assert_eq!(entries.len(), 1);
        assert_ne!(entries[0].error_code, ErrorCode::InvalidRequest.code());
    });
}

#[test]
fn repeated_topic_in_metadata_or_describe_configs_causes_a_bounded_response() {
    let harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    harness.run(async move {
        let key = partition_on_shard(1, 1);
        broker.send_image(&[1], &[create_led_topic(key, TOPIC)]).await;
        let peer = client();
        let limit = Duration::from_secs(5);
        let topic = MetadataRequestTopic { name: Some(TOPIC.to_owned()), ..MetadataRequestTopic::default() };
        let request = MetadataRequest { topics: Some(vec![topic; 3]), ..MetadataRequest::default() };
        assert_eq!(peer.call(&request, 12, limit).await.unwrap().topics.len(), 1);
        let resource_name = TOPIC.to_owned();
        let configuration_keys = Some(vec!["retention.ms".to_owned()]);
        let resource = DescribeConfigsResource { resource_type: 2, resource_name, configuration_keys };
        let request = DescribeConfigsRequest { resources: vec![resource; 1500], ..DescribeConfigsRequest::default() };
        let results = peer.call(&request, 4, limit).await.unwrap().results;
        assert!(results[1] == results[0] && !results[0].configs.is_empty(), "Kafka describes a repeated topic again");
        assert_eq!((results[1499].error_code, results[1499].configs.len()), (ErrorCode::InvalidRequest.code(), 0));
    });
}

#[test]
fn describe_configs_selects_keys_and_rejects_resources_as_kafka_does() {
    let harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    harness.run(async move {
        broker.send_image(&[1], &[]).await;
        let describe = async |resources: &[(i8, &str)], keys: &[&str]| {
            let resource = |&(resource_type, name): &(i8, &str)| DescribeConfigsResource {
                resource_type,
                resource_name: name.to_owned(),
                configuration_keys: Some(keys.iter().map(|key| (*key).to_owned()).collect()),
            };
            let resources = resources.iter().map(resource).collect();
            let request = DescribeConfigsRequest { resources, ..DescribeConfigsRequest::default() };
            let results = client().call(&request, 4, Duration::from_secs(5)).await.unwrap().results;
            let configs = results.iter().flat_map(|result| &result.configs);
            assert!(configs.clone().all(|config| config.synonyms.is_empty()), "synonyms were not requested");
            results.iter().map(|result| (result.error_code, result.configs.len())).collect::<Vec<_>>()
        };
        let own_id = LOCAL_BROKER.to_string();
        assert_eq!(describe(&[(32, "g"), (4, "")], &[]).await, [(0, 21), (0, 1)]);
        assert_eq!(describe(&[(8, &own_id)], &["root", "sakia_log"]).await, [(0, 2)]);
        assert_eq!(describe(&[(4, &own_id)], &["log.retention.hours", "unknown"]).await, [(0, 1)]);
        let rejected = describe(&[(2, "a b"), (2, ""), (2, "absent"), (32, ""), (4, "77")], &[]).await;
        assert_eq!(rejected, [(17, 0), (17, 0), (3, 0), (42, 0), (42, 0)]);
        assert_eq!(describe(&[(32, "g"), (77, "x")], &[]).await, [(42, 0), (42, 0)]);
    });
}

#[test]
fn forwarded_request_times_out_before_client_timeout_without_controller() {
    let mut harness = Harness::new(2, LogDirState::new("/data".into()));
    let mut control = harness.control.take().unwrap();
    let broker = harness.broker.clone();
    harness.run(async move {
        broker.send_image(&[0, 1], &[]).await;
        let silent = async move {
            let mut pending = Vec::new();
            while let Some(message) = control.recv().await {
                pending.push(message);
            }
        };
        spawn(TaskPriority::Foreground, silent).detach();
        let peer = client();
        let topics = vec![CreatableTopic { name: TOPIC.to_owned(), ..CreatableTopic::default() }];
        let request = CreateTopicsRequest { topics, timeout_ms: 5_000, ..CreateTopicsRequest::default() };
        let started = now();
        let response = peer.call(&request, 7, Duration::from_secs(60)).await.unwrap();
        let elapsed = (now() - started).as_millis();
        let entry = &response.topics[0];
        assert_eq!((entry.name.as_str(), entry.error_code), (TOPIC, ErrorCode::RequestTimedOut.code()));
        assert!(entry.error_message.is_some());
        assert!((4_000..5_000).contains(&elapsed), "{elapsed} ms");
        let topics = vec![DeleteTopicState { name: Some(TOPIC.to_owned()), ..DeleteTopicState::default() }];
        let request = DeleteTopicsRequest { topics, timeout_ms: 0, ..DeleteTopicsRequest::default() };
        let response = peer.call(&request, 6, Duration::from_secs(60)).await.unwrap();
        let entry = &response.responses[0];
        assert_eq!((entry.name.as_deref(), entry.error_code), (Some(TOPIC), ErrorCode::RequestTimedOut.code()));
        let request = DeleteTopicsRequest { topic_names: vec![TOPIC.to_owned()], ..DeleteTopicsRequest::default() };
        let response = peer.call(&request, 5, Duration::from_secs(60)).await.unwrap();
        assert_eq!(response.responses[0].error_code, ErrorCode::RequestTimedOut.code());
        let topics = vec![CreatePartitionsTopic { name: TOPIC.to_owned(), count: 3, assignments: None }];
        let request = CreatePartitionsRequest { topics, timeout_ms: -1, ..CreatePartitionsRequest::default() };
        let response = peer.call(&request, 3, Duration::from_secs(60)).await.unwrap();
        assert_eq!(response.results[0].error_code, ErrorCode::RequestTimedOut.code());
        let resource_name = TOPIC.to_owned();
        let resources =
            vec![AlterConfigsResource { resource_type: 2, resource_name, ..AlterConfigsResource::default() }];
        let request = IncrementalAlterConfigsRequest { resources, ..IncrementalAlterConfigsRequest::default() };
        let started = now();
        let response = peer.call(&request, 1, Duration::from_secs(60)).await.unwrap();
        let entry = &response.responses[0];
        assert_eq!((entry.resource_type, entry.resource_name.as_str()), (2, TOPIC));
        assert_eq!(entry.error_code, ErrorCode::RequestTimedOut.code());
        assert!(now() - started < Duration::from_secs(30));
    });
}

#[test]
fn oversized_request_is_not_forwarded_to_controller() {
    let harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    harness.run(async move {
        broker.send_image(&[1], &[]).await;
        let alter = async |config_count| {
            let value = Some("x".repeat(30_000));
            let configs =
                vec![AlterableConfig { name: "retention.ms".to_owned(), config_operation: 0, value }; config_count];
            let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: TOPIC.to_owned(), configs }];
            let request = IncrementalAlterConfigsRequest { resources, ..IncrementalAlterConfigsRequest::default() };
            client().call(&request, 1, Duration::from_secs(60)).await
        };
        let response = alter(400).await.expect("a request within the limit should get a response");
        assert_eq!(response.responses[0].error_code, ErrorCode::RequestTimedOut.code());
        let response = alter(600).await;
        assert!(matches!(response, Err(RpcError::Disconnected { .. })));
    });
}

/// An empty topic name takes one byte, so without this limit a 16 MiB request would produce a 600 MB response.
#[test]
fn request_with_more_topics_than_cluster_limit_is_not_forwarded_to_controller() {
    let harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    harness.run(async move {
        broker.send_image(&[1], &[]).await;
        let delete = async |topics| {
            let request = DeleteTopicsRequest { topic_names: vec![String::new(); topics], ..Default::default() };
            // Version 4 has no error messages, so either response would fit within this client's size limit.
            client().call(&request, 4, Duration::from_secs(60)).await
        };
        let response = delete(ADMIN_ENTRIES_MAX).await.expect("a request within the limit should get a response");
        assert_eq!(response.responses.len(), ADMIN_ENTRIES_MAX);
        let response = delete(ADMIN_ENTRIES_MAX + 1).await;
        assert!(matches!(response, Err(RpcError::Disconnected { .. })));
    });
}

#[test]
fn cold_partitions_of_a_fetch_are_read_concurrently_within_the_response_limit() {
    const LATENCY: Duration = Duration::from_millis(20);
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let disk = harness.machine.disk();
    let keys: Vec<_> = (1..=8).map(|number| partition_on_shard(1, number)).collect();
    harness.run(async move {
        let mut created = Vec::new();
        for (number, key) in keys.iter().enumerate() {
            let dir = format!("/data/topic{number}-0");
            sakia_io::fs::create_dir_all(dir.as_ref()).await.unwrap();
            let content = (0..40).flat_map(|number| leader_batch(500, number * 500, 0)).collect();
            sakia_io::fs::replace_file(format!("{dir}/00000000000000000000.log").as_ref(), content).await.unwrap();
            created.push(create_led_topic(*key, &format!("topic{number}")));
        }
        broker.send_image(&[1], &created).await;
        for key in &keys {
            broker.produce(*key, 1, Acks::All).await.expect("produce failed");
        }
        let batch_len = leader_batch(500, 0, 0).len();
        let read = |(request_index, key): (usize, &TopicIdPartition)| PartitionRead {
            request_index,
            key: *key,
            fetch_offset: 0,
            current_leader_epoch: None,
            last_fetched_epoch: None,
            log_start_offset: None,
            bytes_max: 10 * batch_len,
            counted_bytes: 0,
            fallback_until: None,
        };
        let (reply, response) = oneshot();
        let request = ConsumerFetchRequest {
            reads: keys.iter().enumerate().map(read).collect(),
            bytes_max: 55 * batch_len,
            at_least_one: AtLeastOne::Yes,
            consumer: consumer_params(None),
            waiter: None,
        };
        disk.slow(LATENCY);
        disk.take_read_counts();
        let started = now();
        broker.send(1, ReplicaMessage::ConsumerFetch { request, reply }).await;
        let results = response.await.expect("the shard stopped");
        let batches: Vec<_> = results.iter().map(|result| result.data.record_bytes() / batch_len).collect();
        assert_eq!(batches, [10, 10, 10, 10, 10, 5, 0, 0]);
        assert!(now() - started < 3 * LATENCY, "the fetch took {:?}", now() - started);
        assert_eq!(disk.take_read_counts().operations, 6);
    });
}

#[test]
fn corrupt_follower_redirects_consumers_and_corrupt_leader_returns_error() {
    let mut harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut fetchers = harness.stub_inboxes.remove(0);
    let disk = harness.machine.disk();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        let file = "/data/orders-0/00000000000000000000.log";
        sakia_io::fs::create_dir_all("/data/orders-0".as_ref()).await.unwrap();
        let content = (0..400).flat_map(|number| leader_batch(5, number * 5, 0)).collect();
        sakia_io::fs::replace_file(file.as_ref(), content).await.unwrap();
        broker.send_image(&[1], &[create_followed_topic(key)]).await;
        let fetch_state = next_fetch_state(&mut fetchers).await;
        assert_eq!(fetch_state.fetch_offset, at(2000));
        broker
            .replicate(&fetch_state, FetchedData::Watermarks { high_watermark: at(2000), log_start_offset: at(0) })
            .await;
        let consumer = |rack: Option<&str>| Reader::Consumer(consumer_params(rack));
        while broker.fetch(key, 1990, consumer(None)).await.records.is_empty() {
            sleep(Duration::from_millis(5)).await;
        }
        // Corrupt the length field of the first batch.
        disk.corrupt(file, 8, &[0xff; 4]).unwrap();
        let entry = broker.fetch(key, 0, consumer(Some("zone"))).await;
        assert_eq!((entry.error, entry.preferred_replica), (ErrorCode::None, Some(OTHER_BROKER)));
        let entry = broker.fetch(key, 0, consumer(None)).await;
        assert_eq!((entry.error, entry.preferred_replica), (ErrorCode::KafkaStorageError, None));
        let entry = broker.fetch(key, 1000, consumer(Some("zone"))).await;
        assert!(!entry.records.is_empty() && entry.preferred_replica.is_none(), "intact offsets should be served");

        let becomes_leader = PartitionChanged { key, partition: partition_image(LOCAL_BROKER, 1, 1, &[LOCAL_BROKER]) };
        broker.send_delta(1, 3, vec![Event::from(becomes_leader)]).await;
        broker.produce(key, 1, Acks::All).await.expect("produce failed");
        let entry = broker.fetch(key, 0, consumer(Some("zone"))).await;
        assert_eq!((entry.error, entry.preferred_replica), (ErrorCode::CorruptMessage, None));
        assert!(!broker.fetch(key, 1000, consumer(None)).await.records.is_empty());
    });
    assert!(!harness.broker.failure.is_raised());
}

/// Fetches as a consumer at `fetch_offset` whose last record had `last_fetched_epoch`, and returns the diverging epoch
/// and its end offset.
async fn fetch_diverging_epoch(
    peer: &PeerClient,
    topic_id: Uuid,
    fetch_offset: i64,
    last_fetched_epoch: i32,
) -> (i32, i64) {
    let partition =
        FetchPartition { fetch_offset, last_fetched_epoch, partition_max_bytes: 1 << 20, ..FetchPartition::default() };
    let topics = vec![FetchTopic { topic_id, partitions: vec![partition], ..FetchTopic::default() }];
    let request = FetchRequest { max_wait_ms: 60_000, min_bytes: 1, topics, ..FetchRequest::default() };
    let response = peer.call(&request, 13, Duration::from_secs(5)).await.expect("the fetch should not be delayed");
    let diverging = &response.responses[0].partitions[0].diverging_epoch;
    (diverging.epoch, diverging.end_offset)
}

#[test]
fn consumer_receives_diverging_epoch_immediately() {
    let mut harness = Harness::new(1, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut fetchers = harness.stub_inboxes.remove(0);
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker
            .send_image(&[1], &[create_topic(key, partition_image(OTHER_BROKER, 1, 0, &[LOCAL_BROKER, OTHER_BROKER]))])
            .await;
        let fetch_state = next_fetch_state(&mut fetchers).await;
        broker.replicate_records(&fetch_state, leader_batch(4, 0, 1), 4).await;
        wait_until_written(&mut fetchers, at(4)).await;
        let becomes_leader = PartitionChanged { key, partition: partition_image(LOCAL_BROKER, 3, 1, &[LOCAL_BROKER]) };
        broker.send_delta(1, 3, vec![Event::from(becomes_leader)]).await;
        broker.produce(key, 3, Acks::All).await.expect("produce failed");
        let peer = client();
        let mut reported = Vec::new();
        for (offset, last_epoch) in [(6, 1), (6, 2), (9, 3), (4, 1), (5, 3)] {
            reported.push(fetch_diverging_epoch(&peer, key.topic_id, offset, last_epoch).await);
        }
        assert_eq!(reported, [(1, 4), (1, 4), (3, 7), (-1, -1), (-1, -1)], "the last two positions do not diverge");
    });
}

#[test]
fn deleted_epoch_makes_a_follower_diverge_only_before_its_first_accepted_fetch() {
    for has_fetched in [false, true] {
        let config = BrokerConfig { retention_check_interval: Duration::from_millis(100), ..test_config() };
        let harness = Harness::with_config(config, None, 1, LogDirState::new("/data".into()));
        let broker = harness.broker.clone();
        let key = partition_on_shard(1, 1);
        harness.run(async move {
            broker.send_image(&[1], &[create_topic(key, partition_image(LOCAL_BROKER, 0, 0, &[LOCAL_BROKER]))]).await;
            broker.produce(key, 4, Acks::All).await.expect("produce failed");
            let next_epoch = PartitionChanged { key, partition: partition_image(LOCAL_BROKER, 1, 1, &[LOCAL_BROKER]) };
            broker.send_delta(1, 3, vec![Event::from(next_epoch)]).await;
            sleep(Duration::from_secs(1)).await;
            let fetch = async |number| broker.fetch_after_epoch(key, 4, Some(epoch(0)), replica(number)).await;
            if has_fetched {
                let accepted = fetch(1).await;
                assert_eq!((accepted.error, accepted.diverging_epoch), (ErrorCode::None, None));
            }
            let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 4 }];
            let topics = vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions }];
            let request = DeleteRecordsRequest { topics, timeout_ms: 1000 };
            client().call(&request, 2, Duration::from_secs(5)).await.expect("the broker responds");
            sleep(Duration::from_secs(1)).await;
            // The log forgets its last epoch only when the next one has a record.
            broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
            assert_eq!(fetch(2).await.diverging_epoch, (!has_fetched).then_some((epoch(0), at(4))));
        });
    }
}

/// Builds a follower's fetch request for one partition. The first request of the session names the partition, and later
/// ones report by how much its log end offset has grown.
fn follower_fetch(key: TopicIdPartition, number: u64, growth: i64) -> FetchRequest {
    let partition = FetchPartition {
        partition: key.partition.get(),
        current_leader_epoch: 1,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    };
    let topic = FetchTopic { topic_id: key.topic_id, partitions: vec![partition], ..FetchTopic::default() };
    let change = PartitionDelta { index: 0, offset_delta: OffsetDelta::new(growth), state: None };
    let wal = WalRequest {
        sequence: FetchSequence { session: 1, number },
        wants: FetchPreference::Bytes,
        fetcher: 0,
        download_mib: 0,
        changes: (growth > 0).then_some(change).into_iter().collect(),
    };
    FetchRequest {
        max_wait_ms: 500,
        replica_state: ReplicaState { replica_id: OTHER_BROKER.get(), replica_epoch: 1 },
        topics: (number == 1).then_some(topic).into_iter().collect(),
        sakia_wal: Some(wal.encode()),
        ..FetchRequest::default()
    }
}

#[test]
fn follower_fetch_reads_a_partition_only_when_it_has_changed() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let registry = harness.registry.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker
            .send_image(
                &[0, 1],
                &[create_topic(key, partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER, OTHER_BROKER]))],
            )
            .await;
        broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
        let peer = Rc::new(client());
        let fetch = |number, growth| {
            let peer = peer.clone();
            spawn(TaskPriority::Foreground, async move {
                peer.call(&follower_fetch(key, number, growth), 17, Duration::from_secs(5)).await.unwrap()
            })
        };
        let read_count = || -> u64 {
            let mut scrape = String::new();
            registry.render(&mut scrape);
            let series = "kafka_server_brokertopicmetrics_totalfetchrequests_total{topic=\"orders\"} ";
            scrape.lines().find_map(|line| line.strip_prefix(series)).expect("missing series").parse().unwrap()
        };
        // The follower receives the record, reports it, and then learns the new high watermark. No further updates
        // follow.
        fetch(1, 0).await;
        let before = read_count();
        fetch(2, 1).await;
        assert_eq!(read_count() - before, 1, "expected one read for the new fetch offset");
        let before = read_count();
        let waiting = fetch(3, 0);
        sleep(Duration::from_millis(20)).await;
        let _next = fetch(4, 0);
        waiting.await;
        sleep(Duration::from_millis(20)).await;
        assert_eq!(read_count() - before, 0, "neither fetch should read the idle partition");
    });
}

#[test]
fn trailing_request_bytes_are_ignored_from_clients_and_rejected_from_replicas() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let key = partition_on_shard(0, 1);
    let broker = harness.broker.clone();
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_led_topic(key, TOPIC)]).await;
        let stream = sakia_io::Stream::connect("broker", PORT).await.unwrap();
        // When librdkafka requests all topics, it sends one empty topic list and three trailing bytes.
        let body = MetadataRequest { topics: None, ..MetadataRequest::default() };
        assert!(gets_response(&stream, &body, 13, &[1, 0, 0]).await, "Metadata");
        let fetch = FetchRequest::default();
        assert!(gets_response(&stream, &fetch, 13, &[7; 9]).await, "a consumer's Fetch");
        assert!(gets_response(&stream, &follower_fetch(key, 1, 0), 17, &[]).await, "a well-formed replica Fetch");
        assert!(!gets_response(&stream, &follower_fetch(key, 2, 0), 17, &[0]).await, "a replica's Fetch");
    });
}

/// Sends a request followed by `trailing` bytes. Returns `true` if the broker responds and `false` if it closes the
/// connection.
async fn gets_response<R: WireRequest>(stream: &Stream, body: &R, api_version: i16, trailing: &[u8]) -> bool {
    let header = RequestHeader { api_key: R::KEY, api_version, correlation_id: 5, client_id: None };
    let frame = encode_request(&header, body).unwrap();
    let len = i32::try_from(frame.len() - LENGTH_BYTES + trailing.len()).unwrap();
    let frame = [&len.to_be_bytes(), &frame[LENGTH_BYTES..], trailing].concat();
    stream.send(frame.into()).await.unwrap();
    let (received, _) = stream.recv(bytes::BytesMut::with_capacity(64 << 10)).await;
    received.unwrap() > 0
}

#[test]
fn log_size_metric_is_removed_with_last_log_of_topic() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    let scrape = || {
        harness.world.run_for(Duration::from_millis(1_100));
        let mut scrape = String::new();
        harness.registry.render(&mut scrape);
        scrape
    };
    let series = "kafka_log_log_size{topic=\"orders\",partition=\"all\"} ";
    let leading = broker.clone();
    harness.run(async move {
        leading.send_image(&[0, 1], &[create_led_topic(key, TOPIC)]).await;
        leading.produce(key, 3, Acks::All).await.expect("produce failed");
    });
    let published = scrape();
    let size = published.lines().find_map(|line| line.strip_prefix(series)).unwrap_or("none");
    assert!(size.parse::<u64>().is_ok_and(|bytes| bytes > 60), "{size}");
    let deleted = Event::from(TopicDeleted { topic_id: key.topic_id, name: TOPIC.to_owned() });
    harness.run(async move { broker.send_delta(1, 3, vec![deleted]).await });
    let published = scrape();
    assert!(!published.contains(series));
    assert!(
        published.contains("kafka_log_logflushstats_logflushrateandtimems_count 0\n"),
        "a log that is being deleted should not be flushed, because the disk may be full"
    );
}

/// Dashboards and alerts use this series in addition to the broker-wide count.
#[test]
fn under_replicated_metric_is_reported_per_topic_without_per_partition_metrics() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_led_topic(key, TOPIC)]).await;
        broker.produce(key, 1, Acks::All).await.expect("produce failed");
    });
    harness.world.run_for(Duration::from_millis(1_100));
    let mut scrape = String::new();
    harness.registry.render(&mut scrape);
    let series = "kafka_cluster_partition_underreplicated{topic=\"orders\",partition=\"all\"}";
    let published: Vec<&str> = scrape.lines().filter(|line| line.starts_with(series)).collect();
    assert_eq!(published, [format!("{series} 1")]);
}

#[test]
fn request_metrics_separate_time_phases_and_count_errors() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_led_topic(key, TOPIC)]).await;
        broker.produce(key, 1, Acks::All).await.expect("produce failed");
        let peer = client();
        // This fetch is at the log end offset, so it waits for its full 20 ms.
        assert_eq!(fetch_one_byte(&peer, key.topic_id, &[(0, 1)]).await, [0]);
        fetch_one_byte(&peer, Uuid::from_bytes([9; 16]), &[(0, 0), (1, 0)]).await;
    });
    harness.world.run_for(Duration::from_millis(10));
    let mut scrape = String::new();
    harness.registry.render(&mut scrape);
    let value = |series: &str| {
        let line = scrape.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {series}")).parse::<f64>().unwrap()
    };
    let errors = "kafka_network_requestmetrics_errors_total{request=\"Fetch\",error=\"UNKNOWN_TOPIC_ID\"}";
    assert!((value(errors) - 2.0).abs() < 0.1);
    let remote_time = value("kafka_network_requestmetrics_remotetimems_sum{request=\"Fetch\"}");
    assert!((15.0..25.0).contains(&remote_time), "{remote_time} ms");
    let local_time = value("kafka_network_requestmetrics_localtimems_sum{request=\"Fetch\"}");
    assert!(local_time < 10.0, "{local_time} ms");
    assert!(value("kafka_network_requestmetrics_responsesendtimems_count{request=\"Fetch\"}") > 1.9);
    let queue_size = |shard| value(&format!("kafka_network_requestchannel_responsequeuesize{{shard=\"{shard}\"}}"));
    assert!(queue_size(0).abs() + queue_size(1).abs() < 0.1, "the response queues should be empty");
}

#[test]
fn consumer_and_follower_fetches_are_counted_separately() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_led_topic(key, TOPIC)]).await;
        broker.produce(key, 1, Acks::All).await.expect("produce failed");
        let peer = client();
        for _ in 0..2 {
            fetch_one_byte(&peer, key.topic_id, &[(0, 0)]).await;
        }
        peer.call(&follower_fetch(key, 1, 0), 17, Duration::from_secs(5)).await.unwrap();
    });
    harness.world.run_for(Duration::from_millis(10));
    let mut scrape = String::new();
    harness.registry.render(&mut scrape);
    for (request, count) in [("Fetch", 3), ("FetchConsumer", 2), ("FetchFollower", 1)] {
        for name in ["requests_total", "totaltimems_count"] {
            let line = format!("kafka_network_requestmetrics_{name}{{request=\"{request}\"}} {count}\n");
            assert!(scrape.contains(&line), "{line} is missing in {scrape}");
        }
    }
}

#[test]
fn requests_are_counted_and_timed_by_api() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let sent = Registry::new().counters(Description::new("sent_bytes_total", "Sent.")).with(&[]);
    let sending = sent.clone();
    harness.run(async move {
        broker.send_image(&[0, 1], &[]).await;
        let peer = client().with_sent_bytes_counter(sending);
        for _ in 0..3 {
            peer.call(&MetadataRequest::default(), 12, Duration::from_secs(5)).await.unwrap();
        }
        let stream = sakia_io::Stream::connect("broker", PORT).await.unwrap();
        stream.send(Bytes::from_static(b"GET / HTTP/1.1\r\n")).await.unwrap();
        let (received, _) = stream.recv(bytes::BytesMut::with_capacity(64)).await;
        assert_eq!(received.unwrap(), 0, "the broker should close the connection");
    });
    harness.world.run_for(Duration::from_millis(10));
    let mut scrape = String::new();
    harness.registry.render(&mut scrape);
    for line in [
        "kafka_network_requestmetrics_requests_total{request=\"Metadata\"} 3",
        "kafka_network_requestmetrics_totaltime_seconds_count{request=\"Metadata\"} 3",
        "sakia_bad_connections_total 1",
    ] {
        let published = scrape.lines().any(|published| published == line);
        let similar = scrape.lines().filter(|published| published.contains("requestmetrics_requests_total{"));
        assert!(published, "{line}: {:?}", similar.collect::<Vec<_>>());
    }
    let socket_metric = |name: &str| -> u64 {
        let series = format!("kafka_server_socket_server_metrics_{name} ");
        scrape.lines().find_map(|line| line.strip_prefix(&series)).expect("missing series").parse().unwrap()
    };
    assert_eq!(socket_metric("connection_creation_total"), 2);
    assert_eq!(socket_metric("connection_close_total") + socket_metric("connection_count"), 2);
    assert_eq!(socket_metric("incoming_byte_total"), sent.value());
    assert!(socket_metric("outgoing_byte_total") > 0 && socket_metric("connection_close_total") > 0);
}
