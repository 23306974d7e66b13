//! Tests of the replica manager's parts, each without a replica manager. `server::shard_tests` tests them together.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use sakia_io::sim::World;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Signal, fs, mailbox};
use sakia_log::RecoveryInfo;
use sakia_log::log_dir::PartitionDir;
use sakia_metadata::Event;
use sakia_metadata::event::TopicCreated;
use sakia_metadata::image::{PartitionImage, TopicImage};
use sakia_metrics::Registry;
use sakia_protocol::ids::{BrokerId, MetadataIndex, Offset, PartitionIndex, Uuid};

use super::log_locations::LogLocations;
use super::target_role::TargetRole;
use super::*;
use crate::shard::bucket_state::BucketState;
use crate::shard::log_dir::{LogDirContents, LogDirOrigin, LogDirState};

const BROKER: BrokerId = BrokerId::new(1);
const KEY: TopicIdPartition = TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::ZERO };

fn run(test: impl Future<Output = ()> + 'static) {
    let world = World::new(1);
    world.block_on(&world.machine("broker"), Duration::from_mins(1), test).expect("the test finishes in time");
}

/// Returns the context of a shard whose image assigns [`KEY`] to this broker.
fn context() -> Rc<ShardContext> {
    let properties = [
        ("node.id", "1"),
        ("log.dirs", "/data"),
        ("controller.quorum.voters", "3@127.0.0.1:9093"),
        ("listeners", "PLAINTEXT://127.0.0.1:9092"),
    ];
    let properties: BTreeMap<_, _> = properties.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let config = Arc::new(BrokerConfig::from_properties(&properties).unwrap().0);
    let metrics = Arc::new(ReplicaMetrics::new(&Registry::new()));
    let uploads = UploadQueue::new(false, BucketState::default());
    let context = ShardContext::new(
        ShardId::new(0),
        1,
        config,
        metrics,
        uploads,
        ReplicationQuotas::default(),
        sakia_log::ProducerBudget::unlimited(),
    );
    set_image(&context, Vec::new());
    Rc::new(context)
}

fn set_image(context: &ShardContext, offline_replicas: Vec<BrokerId>) {
    let partition = PartitionImage { offline_replicas, ..PartitionImage::new(vec![BROKER]) };
    let topic = TopicImage::new(KEY.topic_id, "orders", vec![partition]);
    let mut image = Image::default();
    image.apply(MetadataIndex::new(1), &Event::from(TopicCreated { topic: Arc::new(topic) }));
    context.metadata.replace_image(image.index, image);
}

#[test]
fn log_manager_registers_a_partition_for_as_long_as_its_directory_exists() {
    run(async {
        fs::create_dir_all(Path::new("/data")).await.unwrap();
        let (checkpoints, mut requests) = mailbox::<OneshotSender<()>>(1);
        let _checkpointing = spawn(TaskPriority::Foreground, async move {
            while let Some(written) = requests.recv().await {
                let _ = written.send(());
            }
        });
        let log_dirs = LogDirs::new(vec![LogDirState::new("/data".into())], Signal::new());
        let partitions = Rc::new(PartitionRegistry::default());
        let logs = LogManager::new(context(), partitions.clone(), log_dirs, vec![checkpoints]);
        let dir = Path::new("/data/orders-0");

        logs.open_partition(KEY, async |_| unreachable!("no other topic has had the directory")).await.unwrap();
        assert!(fs::exists(dir).await.unwrap());
        assert_eq!(partitions.keys(), [KEY]);
        assert_eq!(logs.checkpoint_entries(0).len(), 1);

        logs.remove_partition(KEY).await.unwrap();
        assert!(!fs::exists(dir).await.unwrap());
        assert_eq!(logs.partition_or_error(&KEY).err(), Some(ErrorCode::NotLeaderOrFollower));
    });
}

/// Otherwise the next startup would apply the old offsets to the records that are appended now.
#[test]
fn log_that_ends_below_its_checkpoint_opens_only_after_a_new_checkpoint() {
    let beyond = Some(Offset::new(100));
    for (recovery_point, log_start, is_stale) in [(None, None, false), (beyond, None, true), (None, beyond, true)] {
        run(async move {
            fs::create_dir_all(Path::new("/data")).await.unwrap();
            let open = async |contents| {
                let (checkpoints, mut requests) = mailbox::<OneshotSender<()>>(1);
                let log_dirs = LogDirs::new(vec![LogDirState::with_contents("/data".into(), contents)], Signal::new());
                let registry = Rc::new(PartitionRegistry::default());
                let logs = LogManager::new(context(), registry.clone(), log_dirs, vec![checkpoints]);
                let mut attempt = async || {
                    let opening = logs.open_partition(KEY, async |_| unreachable!("the topic has no predecessor"));
                    matches!(either(opening, requests.recv()).await, Either::Right(_))
                };
                let has_requested_checkpoint = attempt().await;
                assert_eq!(attempt().await, has_requested_checkpoint, "a retry must not skip the checkpoint");
                (registry.get(&KEY).unwrap(), has_requested_checkpoint)
            };
            let (partition, _) = open(LogDirContents::default()).await;
            partition.log().truncate_fully_and_start_at(Offset::new(50)).await.unwrap();
            partition.log().take_offline();
            let info = RecoveryInfo { recovery_point, log_start, ..RecoveryInfo::default() };
            let partitions = BTreeMap::from([(partition.replica().dir_name(), info)]);
            let (_, has_requested_checkpoint) = open(LogDirContents { partitions, ..LogDirContents::default() }).await;
            assert_eq!(has_requested_checkpoint, is_stale, "{info:?}");
        });
    }
}

#[test]
fn offline_replica_is_unreported_until_the_metadata_shows_it() {
    run(async {
        let contents = LogDirContents { origin: LogDirOrigin::Unreadable, ..LogDirContents::default() };
        let log_dirs = LogDirs::new(vec![LogDirState::with_contents("/data".into(), contents)], Signal::new());
        let locations = Rc::new(LogLocations::new(log_dirs));
        locations.locate_existing(KEY, &PartitionDir { topic: "orders".to_owned(), partition: KEY.partition });
        let context = context();
        let failures = FailureReporter::new(context.clone(), locations);

        assert!(failures.check(KEY));
        assert!(failures.has_unreported());

        set_image(&context, vec![BROKER]);
        assert!(failures.check(KEY), "the log must stay closed");
        assert!(!failures.has_unreported());
    });
}

#[test]
fn removal_replaces_a_queued_role_change_and_waits_for_one_in_progress() {
    let queue = ReconcileQueue::default();
    queue.push(KEY, &TargetRole::Offline);
    assert_eq!(queue.start_role_change(), Some(KEY));
    queue.push(KEY, &TargetRole::Offline);
    queue.push(KEY, &TargetRole::Removed);
    assert_eq!(queue.start_removal(), None);
    queue.finish(&KEY);
    assert_eq!(queue.start_role_change(), None);
    assert_eq!(queue.start_removal(), Some(KEY));
}
