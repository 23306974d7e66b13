//! Final checks of a run: heals all faults, waits until the cluster is idle and in sync, and verifies these invariants
//! (docs/design/invariants.md):
//!
//! - Every assigned replica exists and holds the same bytes.
//! - Every record acknowledged with acks=all is present in its producer's order, and no record is duplicated.
//! - Without idempotence, the same holds for the acknowledged records of a producer that never retries.
//! - Retention has deleted no more than it may.
//! - The log matches what consumers saw, and a new consumer can read all of it.
//! - The remote WAL still holds the records for which it is the only durable copy (`wal_checker`).
//! - Logs and WAL objects pass validation, and contain only records that a producer sent.
//! - The object store's request count lies between the numbers of requests that brokers completed and sent.
//!
//! `txn_checker` adds the checks of transactions. For compacted topics, `compaction_checker` replaces the first three.
//!
//! The `clocks` tests run the same checks under clock jumps and drift, to show that durability does not depend on time.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Instant, sleep};
use sakia_protocol::batch::{ScanEnd, for_each_record, scan};
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::fetch::PartitionData;
use sakia_remote::cost::Verb;
use sakia_remote::wal::get::{SliceBytes, open_object};
use sakia_remote::wal::object::read_head;
use sakia_remote::wal::object_ack::seal::is_seal;
use sakia_remote::wal::object_ack::stream_checkpoint;
use sakia_remote::{ObjectReference, ReferencedObject};
use sakia_store::SimulatedBucket;

use crate::checkers::compaction_checker;
use crate::checkers::coverage::{self, Check};
use crate::checkers::history::{
    Acks, History, PartitionHistory, Retention, TopicPartition, UnretriedBatch, record_name, record_text,
    writer_and_number,
};
use crate::checkers::txn_checker;
use crate::checkers::wal_checker;
use crate::faults::reassignment_faults;
use crate::harness::client::{FetchParams, IsolationLevel, KafkaClient};
use crate::harness::cluster::{Cluster, Node, is_bookkeeping};
use crate::harness::scenario::TIERED_TOPIC;
use crate::harness::stored_log::{BACKFILL_MARKER, Journals, base_offset};
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::topic_creator;

/// Exceeds any chain of timeouts in a healed cluster: broker sessions, replica lag, circuit breakers and retries.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The contents of a replica's log, as read from its disk.
#[derive(Default)]
pub struct ReplicaLog {
    pub bytes: Vec<u8>,
    pub start: i64,
    pub end: i64,
    /// The base offsets of the first and the last segment.
    pub first_segment: i64,
    pub active_segment: i64,
    pub values: BTreeMap<i64, Bytes>,
    /// Describes why the log is incomplete: bytes follow its last whole batch, or a backfill is still in progress.
    pub incomplete: Option<String>,
}

/// Waits until every replica of these partitions is in the ISR.
pub fn wait_full_isr(cluster: &Cluster, partitions: &[TopicPartition]) {
    let kafka = KafkaClient::new("waiting", &cluster.hosts());
    let targets = partitions.to_vec();
    let waited = cluster.world.block_on(&cluster.client_machine, RECOVERY_TIMEOUT, async move {
        for tp in &targets {
            while !is_in_sync(&kafka, tp).await {
                sleep(Duration::from_millis(50)).await;
            }
        }
    });
    if let Err(stalled) = waited {
        panic!("replicas of {partitions:?} did not rejoin the ISR: {stalled}\n{}", describe(cluster, partitions));
    }
}

/// Returns whether the current metadata lists every replica as in sync.
pub fn all_in_sync(cluster: &Cluster, partitions: &[TopicPartition]) -> bool {
    let kafka = KafkaClient::new("looking", &cluster.hosts());
    let targets = partitions.to_vec();
    let result = cluster.world.block_on(&cluster.client_machine, Duration::from_secs(1), async move {
        for tp in &targets {
            if !is_in_sync(&kafka, tp).await {
                return false;
            }
        }
        true
    });
    result.unwrap_or(false)
}

async fn is_in_sync(kafka: &KafkaClient, tp: &TopicPartition) -> bool {
    // Query two brokers, because one with stale metadata may not know yet that the ISR has shrunk.
    for _ in 0..2 {
        if kafka.refresh(&[&tp.0]).await.is_err() {
            return false;
        }
        let Some(topic) = kafka.topic(&tp.0) else { return false };
        let view = &topic.partitions[usize::try_from(tp.1).expect("index is not negative")];
        if view.leader.is_none() || view.isr.len() < view.replicas.len() {
            return false;
        }
    }
    true
}

/// Describes the metadata and the logs of the partitions on each broker, for a failure message.
pub fn describe(cluster: &Cluster, partitions: &[TopicPartition]) -> String {
    let mut lines = String::new();
    for host in cluster.hosts() {
        for tp in partitions {
            let kafka = KafkaClient::new("describing", std::slice::from_ref(&host));
            let client = kafka.clone();
            let topic = tp.0.clone();
            let result = cluster.world.block_on(&cluster.client_machine, Duration::from_secs(5), async move {
                client.refresh(&[&topic]).await.is_ok()
            });
            let view = kafka.topic(&tp.0).filter(|_| matches!(result, Ok(true)));
            let view =
                view.map(|topic| topic.partitions[usize::try_from(tp.1).expect("index is not negative")].clone());
            lines += &format!("metadata of {tp:?} on {host}: {view:?}\n");
        }
    }
    for tp in partitions {
        for node in &cluster.brokers {
            match read_replica_log(node, tp) {
                Some(ReplicaLog { start, end, incomplete: rest, .. }) => {
                    lines += &format!("{tp:?} on {}: {start}..{end}, incomplete: {rest:?}\n", node.id);
                }
                None => lines += &format!("{tp:?} on {}: no log\n", node.id),
            }
        }
    }
    for node in &cluster.brokers {
        lines += &format!("broker {} has {} shards\n", node.id, node.machine.running_shards());
    }
    lines
}

/// Returns the index in `cluster.brokers` of the partition's leader, according to any broker.
pub fn leader_of(cluster: &Cluster, tp: &TopicPartition) -> usize {
    leader_according_to(cluster, &cluster.hosts(), tp)
}

/// Like [`leader_of`], but queries only `hosts`.
pub fn leader_according_to(cluster: &Cluster, hosts: &[String], tp: &TopicPartition) -> usize {
    let kafka = KafkaClient::new("asking", hosts);
    let targets = tp.clone();
    let found = cluster.world.block_on(&cluster.client_machine, RECOVERY_TIMEOUT, async move {
        loop {
            let _ = kafka.refresh(&[&targets.0]).await;
            let topic = kafka.topic(&targets.0);
            let index = usize::try_from(targets.1).expect("index is not negative");
            if let Some(leader) = topic.and_then(|topic| topic.partitions[index].leader) {
                return leader;
            }
            sleep(Duration::from_millis(20)).await;
        }
    });
    let id = found.expect("partition should have a leader");
    cluster.brokers.iter().position(|node| node.id == id).expect("broker should belong to the cluster")
}

/// Heals all faults, waits for the clients to finish, and runs the final checks.
pub fn finish(cluster: &mut Cluster, history: &Rc<History>, consumers: &[Rc<Consumer>]) {
    cluster.heal();
    history.should_stop.set(true);
    let running = history.clone();
    let ended = cluster.world.run_until(RECOVERY_TIMEOUT, |_| running.running.get() == 0);
    let partitions: Vec<TopicPartition> = history.partitions.borrow().keys().cloned().collect();
    if let Err(stalled) = ended {
        panic!("{} producers did not finish: {stalled}\n{}", history.running.get(), describe(cluster, &partitions));
    }
    reassignment_faults::check(cluster, history);
    wait_full_isr(cluster, &partitions);
    topic_creator::check(cluster, history, RECOVERY_TIMEOUT);
    txn_checker::wait_until_ended(cluster, history, &partitions);
    let ends = high_watermarks(cluster, &partitions);
    for consumer in consumers {
        let end = ends[consumer.tp()];
        let reached = cluster.world.run_until(RECOVERY_TIMEOUT, |_| consumer.position.get() >= end);
        if let Err(stalled) = reached {
            panic!("{} is stuck at offset {} of {end}: {stalled}", consumer.name(), consumer.position.get());
        }
    }
    if let Some(prefixes) = &*history.prefix_checker.borrow() {
        prefixes.check_from_start(history);
    }
    let (compacted, uncompacted): (Vec<_>, Vec<_>) =
        partitions.iter().cloned().partition(|tp| history.is_compacted(tp));
    for tp in &uncompacted {
        let mut replicas = wait_for_replicas(cluster, tp);
        check_new_consumer(cluster, history, tp, ends[tp]);
        if tp.0 == TIERED_TOPIC || history.with(tp, |partition| partition.retention.is_some()) {
            align_replicas(&mut replicas, history, tp);
        }
        check_replicas(tp, &replicas);
        history.with(tp, |partition| check_retention(tp, partition, &replicas[0].1, cluster.world.now()));
        let is_durable = |acks| history.is_durable(acks);
        history.with(tp, |partition| check_records(tp, partition, &replicas[0].1, is_durable));
    }
    txn_checker::check(cluster, history, consumers, &uncompacted);
    for tp in &compacted {
        compaction_checker::check(cluster, history, consumers, tp);
    }
    check_bucket(cluster);
    check_request_counts(cluster);
    wal_checker::check(cluster, history, &partitions);
}

/// Checks that a new consumer can read the whole log from the leader, including segments that were rolled, recovered,
/// truncated or tiered.
fn check_new_consumer(cluster: &Cluster, history: &Rc<History>, tp: &TopicPartition, end: i64) {
    let consumer = Consumer::new(KafkaClient::new("late", &cluster.hosts()), history.clone(), tp, FetchSource::Leader);
    consumer.position.set(history.with(tp, |partition| partition.start));
    read_until(cluster, &consumer, end);
}

/// Returns a new `read_committed` consumer that has read a partition from `start` to its high watermark.
pub fn read_committed(
    cluster: &Cluster,
    history: &Rc<History>,
    tp: &TopicPartition,
    source: FetchSource,
    start: i64,
) -> Rc<Consumer> {
    let kafka = KafkaClient::new("late", &cluster.hosts());
    let consumer = Consumer::with_isolation(kafka, history.clone(), tp, source, IsolationLevel::ReadCommitted);
    consumer.position.set(start);
    consumer.start.set(start);
    read_until(cluster, &consumer, high_watermarks(cluster, std::slice::from_ref(tp))[tp]);
    consumer
}

fn read_until(cluster: &Cluster, consumer: &Rc<Consumer>, end: i64) {
    cluster.world.spawn_client(&cluster.client_machine, consumer.clone().run_until(end));
    let reached = cluster.world.run_until(RECOVERY_TIMEOUT, |_| consumer.position.get() >= end);
    if let Err(stalled) = reached {
        panic!("new {} is stuck at offset {} of {end}: {stalled}", consumer.name(), consumer.position.get());
    }
}

/// Makes replicas comparable whose local logs start at different offsets. This trims the bytes to the common range, and
/// fills in older values from the history unless retention has deleted them.
fn align_replicas(replicas: &mut [(i32, ReplicaLog)], history: &History, tp: &TopicPartition) {
    let common_start = replicas.iter().map(|(_, replica)| replica.start).max().expect("partition should have replicas");
    for (_, replica) in replicas {
        let common = scan(&replica.bytes).find(|batch| batch.header.base_offset.get() >= common_start);
        let before = common.map_or(replica.bytes.len(), |batch| batch.position);
        replica.bytes.drain(..before);
        history.with(tp, |partition| {
            if partition.retention.is_none() {
                let read = partition.committed.range(..replica.start).map(|(offset, value)| (*offset, value.clone()));
                replica.values.extend(read);
            }
        });
        replica.start = common_start;
    }
}

/// Returns the high watermark of each partition, retrying until its leader responds.
pub fn high_watermarks(cluster: &Cluster, partitions: &[TopicPartition]) -> BTreeMap<TopicPartition, i64> {
    list_offsets(cluster, partitions, LATEST)
}

/// Returns each leader's ListOffsets result for `timestamp`.
pub fn list_offsets(cluster: &Cluster, partitions: &[TopicPartition], timestamp: i64) -> BTreeMap<TopicPartition, i64> {
    let kafka = KafkaClient::new("ends", &cluster.hosts());
    let targets = partitions.to_vec();
    let ends = cluster.world.block_on(&cluster.client_machine, RECOVERY_TIMEOUT, async move {
        let mut ends = BTreeMap::new();
        for tp in targets {
            let index = usize::try_from(tp.1).expect("index is not negative");
            let end = loop {
                let _ = kafka.refresh(&[&tp.0]).await;
                match kafka.offset(&tp.0, index, timestamp).await {
                    Ok(end) => break end,
                    Err(_) => sleep(Duration::from_millis(50)).await,
                }
            };
            ends.insert(tp, end);
        }
        ends
    });
    ends.unwrap_or_else(|stalled| panic!("failed to list offsets: {stalled}"))
}

/// Returns the brokers that are assigned a replica of the partition.
pub fn assigned<'a>(cluster: &'a Cluster, tp: &TopicPartition) -> Vec<&'a Node> {
    let kafka = KafkaClient::new("asking", &cluster.hosts());
    let targets = tp.clone();
    let result = cluster.world.block_on(&cluster.client_machine, RECOVERY_TIMEOUT, async move {
        while kafka.refresh(&[&targets.0]).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
        let topic = kafka.topic(&targets.0).expect("metadata should be available");
        topic.partitions[usize::try_from(targets.1).expect("index is not negative")].replicas.clone()
    });
    let replicas = result.expect("metadata should be available");
    let node = |id| cluster.brokers.iter().find(|node| node.id == id).expect("broker should belong to the cluster");
    // Metadata responses also list read replicas.
    replicas.into_iter().map(node).filter(|node| !node.is_read_replica).collect()
}

/// Waits until the logs of all assigned replicas end at the high watermark, and returns them. Panics on timeout, for
/// example if a log is missing.
fn wait_for_replicas(cluster: &Cluster, tp: &TopicPartition) -> Vec<(i32, ReplicaLog)> {
    // A leader that has taken over may be about to remove a replica.
    let read = || -> Option<Vec<(i32, ReplicaLog)>> {
        assigned(cluster, tp).iter().map(|node| Some((node.id, read_replica_log(node, tp)?))).collect()
    };
    let mut end = 0;
    for _ in 0..100 {
        // Records sent with acks=0 may still arrive, so refresh the high watermark.
        end = high_watermarks(cluster, std::slice::from_ref(tp))[tp];
        let is_whole = |replica: &ReplicaLog| replica.end == end && replica.incomplete.is_none();
        match read() {
            Some(replicas) if !replicas.is_empty() && replicas.iter().all(|(_, replica)| is_whole(replica)) => {
                return replicas;
            }
            _ => cluster.world.run_for(Duration::from_millis(100)),
        }
    }
    panic!(
        "a log of {tp:?} is missing, does not end at the high watermark {end}, or has invalid bytes\n{}",
        describe(cluster, std::slice::from_ref(tp))
    );
}

/// Reads a replica's log from its disk. Returns `None` if the partition directory does not exist.
pub fn read_replica_log(node: &Node, tp: &TopicPartition) -> Option<ReplicaLog> {
    let dir = node.partition_dir(tp)?;
    let disk = node.machine.disk();
    let names = disk.list_dir(&dir).ok()?;
    let (log_dir, partition_dir) = dir.rsplit_once('/')?;
    let journals = Journals::read(&node.machine, log_dir);
    let log = journals.log(partition_dir)?;
    let [first_segment, active_segment] =
        [log.segments.first(), log.segments.last()].map(|name| name.map_or(0, |name| base_offset(name)));
    // A replica that has started at the end of tiered storage may have no batches.
    let start = active_segment;
    let end = active_segment;
    let mut replica = ReplicaLog { start, end, first_segment, active_segment, ..ReplicaLog::default() };
    for name in &log.segments {
        let content = log.content_from(name, 0);
        let mut batches = scan(&content);
        for batch in batches.by_ref() {
            if replica.bytes.is_empty() {
                replica.start = batch.header.base_offset.get();
            }
            replica.end = batch.header.next_offset().get();
            replica.bytes.extend_from_slice(batch.bytes);
        }
        // The last batch is incomplete while a write is in flight.
        let end = batches.finish();
        if !matches!(end, ScanEnd::Complete | ScanEnd::Zeros) {
            replica.incomplete = Some(format!("{name}: {end}"));
        }
    }
    if names.iter().any(|name| name == BACKFILL_MARKER) {
        replica.incomplete = Some("backfill is in progress".to_owned());
    }
    let read = for_each_record(&replica.bytes, 64 << 20, |placed| {
        let value = record_text(&placed.record).map_or_else(Bytes::new, Bytes::copy_from_slice);
        assert!(replica.values.insert(placed.offset.get(), value).is_none(), "duplicate offset in the log");
    });
    read.expect("scanned batches should be valid");
    Some(replica)
}

/// Checks that all replicas hold identical bytes.
fn check_replicas(tp: &TopicPartition, replicas: &[(i32, ReplicaLog)]) {
    let (first, model) = &replicas[0];
    for (broker, replica) in &replicas[1..] {
        if replica.bytes == model.bytes && replica.start == model.start {
            continue;
        }
        let differs = model.values.iter().find(|(offset, value)| replica.values.get(offset) != Some(value));
        let differs = differs
            .map(|(offset, value)| (*offset, record_name(value), replica.values.get(offset).map(|v| record_name(v))));
        panic!(
            "{tp:?} differs on brokers {first} and {broker}; first differing record: {differs:?} (None if \
                 only batch framing differs)"
        );
    }
}

/// Checks that retention allows the deletion of all records below the start of `replica`.
///
/// A leader counts its uncommitted batches towards `retention.bytes`. If those were truncated, their idempotent
/// producers have written them again by now.
fn check_retention(tp: &TopicPartition, history: &PartitionHistory, replica: &ReplicaLog, now: Instant) {
    let Some(retention) = history.retention.filter(|_| replica.start > 0) else { return };
    coverage::on_check(Check::Retention);
    let is_allowed = match retention {
        Retention::Bytes(bytes) => replica.bytes.len() >= bytes,
        Retention::Time(age) => {
            history.created_at.range(..replica.start).all(|(_, created_at)| *created_at + age <= now)
        }
    };
    assert!(
        is_allowed,
        "retention deleted too much of {tp:?}: with {retention:?}, a replica has only {} bytes from offset {} on",
        replica.bytes.len(),
        replica.start
    );
}

/// Checks that the log contains every committed record, without duplicates, reordering or records that no producer
/// sent.
fn check_records(
    tp: &TopicPartition,
    history: &PartitionHistory,
    replica: &ReplicaLog,
    is_durable: impl Fn(Acks) -> bool,
) {
    let start = if history.retention.is_some() { replica.start } else { i64::MIN };
    for (offset, value) in history.committed.range(start..) {
        let found = replica.values.get(offset);
        assert!(
            found == Some(value),
            "{tp:?} at {offset} was committed as {} but the final log has {:?}",
            record_name(value),
            found.map(|found| record_name(found))
        );
    }
    let mut written: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for value in replica.values.values() {
        let (writer, number) = writer_and_number(value);
        written.entry(writer).or_default().push(number);
    }
    for (writer, (acks, sent)) in &history.writers {
        let numbers = written.remove(writer).unwrap_or_default();
        let mut restarts = history.restarts.get(writer).cloned().unwrap_or_default();
        let mut is_restart = |number| match restarts.iter().position(|from| *from == number) {
            Some(at) => {
                restarts.swap_remove(at);
                true
            }
            None => false,
        };
        if let Some(pair) = numbers.windows(2).find(|pair| pair[0] >= pair[1] && !is_restart(pair[1])) {
            panic!("{tp:?}: {writer} wrote {} and then {}: duplicated or reordered", pair[0], pair[1]);
        }
        if acks.is_some_and(&is_durable) && history.retention.is_none() {
            if *acks == Some(Acks::Leader) {
                coverage::on_check(Check::PlannedAcks1);
            }
            let expected: Vec<u64> = (0..*sent).collect();
            let missing = expected.iter().find(|number| numbers.binary_search(number).is_err());
            assert!(missing.is_none(), "{tp:?}: {writer}:{missing:?} was acknowledged but is missing");
            assert_eq!(numbers.len(), expected.len(), "{tp:?}: unexpected records from {writer}");
        }
    }
    for (writer, batches) in &history.unretried {
        check_unretried(tp, writer, batches, written.remove(writer).unwrap_or_default(), replica);
    }
    assert!(written.is_empty(), "{tp:?} has records from unknown producers: {:?}", written.keys());
}

/// Checks the records of a producer that sends each batch once. `numbers` are those of its records in the log.
///
/// As in Kafka, a delayed batch can reach its broker after the leadership has moved away and returned. It then follows
/// the batches that the producer has sent to the leader in between.
fn check_unretried(
    tp: &TopicPartition,
    writer: &str,
    batches: &[UnretriedBatch],
    mut numbers: Vec<u64>,
    replica: &ReplicaLog,
) {
    numbers.sort_unstable();
    if let Some(pair) = numbers.windows(2).find(|pair| pair[0] == pair[1]) {
        panic!("{tp:?}: {writer}:{} was sent once, and duplicated", pair[0]);
    }
    let leader_epoch_at = |offset: i64| {
        let batch = scan(&replica.bytes).find(|batch| offset < batch.header.next_offset().get());
        batch.map(|batch| batch.header.leader_epoch)
    };
    let acknowledged: Vec<_> =
        batches.iter().filter_map(|batch| Some((batch.offset?, batch.known_leader_epoch))).collect();
    for (&(offset, known_epoch), &(next_offset, next_known_epoch)) in
        acknowledged.iter().zip(acknowledged.iter().skip(1))
    {
        coverage::on_check(Check::UnretriedOrder);
        let has_leader_returned =
            || known_epoch < next_known_epoch && leader_epoch_at(offset) > leader_epoch_at(next_offset);
        assert!(
            offset < next_offset || has_leader_returned(),
            "{tp:?}: acknowledged records of {writer} were reordered without a retry: it sent offset {offset} in \
             leader epoch {known_epoch}, and then offset {next_offset} in leader epoch {next_known_epoch}"
        );
    }
}

/// Checks that every uploaded WAL object matches its manifest and batch checksums, and that each slice has a single
/// leader epoch (R5). Skips objects that the test corrupted or injected.
fn check_bucket(cluster: &Cluster) {
    let of_bucket = |bucket: &SimulatedBucket| -> Vec<_> {
        bucket.keys().into_iter().filter_map(|key| Some((bucket.object(&key)?, key))).collect()
    };
    let objects = cluster.buckets.iter().flat_map(of_bucket);
    for (bytes, key) in objects.filter(|(_, key)| !cluster.corrupted.contains(key) && !is_bookkeeping(key)) {
        if is_seal(&bytes) || stream_checkpoint::decode(&bytes).is_some() {
            continue;
        }
        let checked = validate_object(&bytes).and_then(|slices| {
            let bad = slices.iter().map(|slice| scan(&slice.bytes).finish()).find(|end| *end != ScanEnd::Complete);
            bad.map_or(Ok(slices.len()), |end| Err(end.to_string()))
        });
        let slices = checked.unwrap_or_else(|reason| panic!("{} is not a valid WAL object: {reason}", key.as_str()));
        let is_relayed = read_head(&bytes).is_ok_and(|head| head.relayed_bytes() > 0);
        assert!(slices > 0 || is_relayed, "WAL object {} is empty", key.as_str());
    }
}

/// Validates a whole WAL object and returns its slices.
///
/// # Errors
/// A description of the first validation failure.
pub fn validate_object(bytes: &Bytes) -> Result<Vec<SliceBytes>, String> {
    let length = u32::try_from(bytes.len()).map_err(|error| error.to_string())?;
    let (stream, sequence, prelude) = {
        let head = read_head(bytes).map_err(|error| error.to_string())?;
        (head.stream(), head.sequence(), head.prelude())
    };
    let object = ObjectReference {
        bucket: 0,
        broker: stream.broker,
        stream_epoch: stream.stream_epoch,
        sequence,
        object_length: length,
        manifest_length: prelude.manifest_length,
        manifest_crc32c: prelude.manifest_crc32c,
    };
    open_object(&ReferencedObject::whole(object), bytes).map_err(|error| error.to_string())
}

/// Checks that the request counts of the brokers and the object store agree. Garbage collection runs continuously, so
/// this waits for a moment when no request is in flight.
fn check_request_counts(cluster: &Cluster) {
    let counts = |verb| {
        let received: u64 =
            cluster.buckets.iter().map(|it| it.ledger().attempts(verb) + it.ownership_ledger().attempts(verb)).sum();
        (received, cluster.attempts(verb))
    };
    let agree = |verb| {
        let (received, attempts) = counts(verb);
        attempts.completed <= received && received <= attempts.completed + attempts.without_response
    };
    cluster.world.run_for(Duration::from_secs(3));
    let agreed = cluster.world.run_until(Duration::from_secs(1), |_| Verb::ALL.into_iter().all(agree));
    if agreed.is_err() {
        let wrong = Verb::ALL.into_iter().filter(|verb| !agree(*verb)).map(|verb| (verb.name(), counts(verb)));
        panic!("request counts of the object store and the brokers differ: {:?}", wrong.collect::<Vec<_>>());
    }
}

/// Sends one fetch to the leader of a partition, as the client `reader`.
pub fn fetch_from_leader(cluster: &Cluster, tp: &TopicPartition, offset: i64) -> PartitionData {
    let kafka = KafkaClient::new("reader", &cluster.hosts());
    let (topic, partition) = tp.clone();
    let fetching = async move {
        let (id, view) = kafka.partition(&topic, usize::try_from(partition).expect("index is not negative")).await?;
        let read = FetchParams { id, partition, offset, leader_epoch: view.leader_epoch, bytes_max: 1 << 20, rack: "" };
        kafka.fetch(view.leader.expect("partition should have a leader"), read).await
    };
    let response = cluster.world.block_on(&cluster.client_machine, RECOVERY_TIMEOUT, fetching);
    response.expect("fetch timed out").expect("the leader should respond")
}
