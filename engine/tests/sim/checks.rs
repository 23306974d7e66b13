//! Final checks of a run: heals all faults, waits until the cluster is idle and in sync, and verifies these invariants
//! (docs/design/invariants.md):
//!
//! - Every assigned replica exists and holds the same bytes.
//! - Every record acknowledged with acks=all is present in its producer's order, and no record is duplicated.
//! - The log matches what consumers saw, and a new consumer can read all of it.
//! - The remote WAL still holds the records for which it is the only durable copy (`wal_checker`).
//! - Logs and WAL objects pass validation, and contain only records that a producer sent.
//! - The object store's request count lies between the numbers of requests that brokers completed and sent.
//!
//! The `clocks` tests run the same checks under clock jumps and drift, to show that durability does not depend on time.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sleep;
use sakia_protocol::batch::{ScanEnd, for_each_record, scan};
use sakia_protocol::list_offsets::LATEST;
use sakia_remote::cost::Verb;
use sakia_remote::wal::get::{SliceBytes, open_object};
use sakia_remote::wal::object::read_head;
use sakia_remote::wal::seal::is_seal;
use sakia_remote::wal::stream_checkpoint;
use sakia_remote::{ObjectReference, ReferencedObject};
use sakia_store::SimulatedBucket;

use crate::cluster::{Cluster, FOLDER, Node, is_label};
use crate::consumer::{Consumer, Source};
use crate::history::{History, PartitionHistory, Place, Promise, name_of, writer_and_number};
use crate::kafka::Kafka;
use crate::scenario::IN_TIER;
use crate::{confirmed, creations};

/// Exceeds any chain of timeouts in a healed cluster: broker sessions, replica lag, circuit breakers and retries.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);

/// The contents of a replica's log, as read from its disk.
pub struct Replica {
    pub bytes: Vec<u8>,
    pub start: i64,
    pub end: i64,
    pub values: BTreeMap<i64, Bytes>,
    /// Describes why the log is incomplete: bytes follow its last whole batch, or a backfill is still in progress.
    pub rest: Option<String>,
}

/// Waits until every replica of these partitions is in the ISR.
pub fn wait_full_isr(cluster: &Cluster, places: &[Place]) {
    let kafka = Kafka::new("waiting", &cluster.hosts());
    let wanted = places.to_vec();
    let waited = cluster.world.block_on(&cluster.outside, RECOVERS_WITHIN, async move {
        for place in &wanted {
            while !is_in_sync(&kafka, place).await {
                sleep(Duration::from_millis(50)).await;
            }
        }
    });
    if let Err(stalled) = waited {
        panic!("replicas of {places:?} did not rejoin the ISR: {stalled}\n{}", describe(cluster, places));
    }
}

/// Returns whether the current metadata lists every replica as in sync.
pub fn all_in_sync(cluster: &Cluster, places: &[Place]) -> bool {
    let kafka = Kafka::new("looking", &cluster.hosts());
    let wanted = places.to_vec();
    let looked = cluster.world.block_on(&cluster.outside, Duration::from_secs(1), async move {
        for place in &wanted {
            if !is_in_sync(&kafka, place).await {
                return false;
            }
        }
        true
    });
    looked.unwrap_or(false)
}

async fn is_in_sync(kafka: &Kafka, place: &Place) -> bool {
    // Query two brokers, because one with stale metadata may not know yet that the ISR has shrunk.
    for _ in 0..2 {
        if kafka.refresh(&[&place.0]).await.is_err() {
            return false;
        }
        let Some(topic) = kafka.topic(&place.0) else { return false };
        let view = &topic.partitions[usize::try_from(place.1).expect("index is not negative")];
        if view.leader.is_none() || view.isr.len() < view.replicas.len() {
            return false;
        }
    }
    true
}

fn describe(cluster: &Cluster, places: &[Place]) -> String {
    let mut lines = String::new();
    for host in cluster.hosts() {
        for place in places {
            let kafka = Kafka::new("describing", std::slice::from_ref(&host));
            let (asking, topic) = (kafka.clone(), place.0.clone());
            let asked = cluster.world.block_on(&cluster.outside, Duration::from_secs(5), async move {
                asking.refresh(&[&topic]).await.is_ok()
            });
            let view = kafka.topic(&place.0).filter(|_| matches!(asked, Ok(true)));
            let view =
                view.map(|topic| topic.partitions[usize::try_from(place.1).expect("index is not negative")].clone());
            lines += &format!("metadata of {place:?} on {host}: {view:?}\n");
        }
    }
    for place in places {
        for node in &cluster.brokers {
            match read_replica(node, place) {
                Some(Replica { start, end, rest, .. }) => {
                    lines += &format!("{place:?} on {}: {start}..{end}, incomplete: {rest:?}\n", node.id);
                }
                None => lines += &format!("{place:?} on {}: no log\n", node.id),
            }
        }
    }
    for node in &cluster.brokers {
        lines += &format!("broker {} has {} shards\n", node.id, node.machine.running_shards());
    }
    lines
}

/// Returns the index in `cluster.brokers` of the partition's leader, according to any broker.
pub fn leader_of(cluster: &Cluster, place: &Place) -> usize {
    leader_told_by(cluster, &cluster.hosts(), place)
}

/// Like [`leader_of`], but queries only `hosts`.
pub fn leader_told_by(cluster: &Cluster, hosts: &[String], place: &Place) -> usize {
    let kafka = Kafka::new("asking", hosts);
    let wanted = place.clone();
    let found = cluster.world.block_on(&cluster.outside, RECOVERS_WITHIN, async move {
        loop {
            let _ = kafka.refresh(&[&wanted.0]).await;
            let topic = kafka.topic(&wanted.0);
            let index = usize::try_from(wanted.1).expect("index is not negative");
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
    history.is_over.set(true);
    let running = history.clone();
    let ended = cluster.world.run_until(RECOVERS_WITHIN, |_| running.running.get() == 0);
    let places: Vec<Place> = history.partitions.borrow().keys().cloned().collect();
    if let Err(stalled) = ended {
        panic!("{} producers did not finish: {stalled}\n{}", history.running.get(), describe(cluster, &places));
    }
    wait_full_isr(cluster, &places);
    creations::check(cluster, history, RECOVERS_WITHIN);
    let ends = wait_ends(cluster, &places);
    for consumer in consumers {
        let end = ends[consumer.place()];
        let reached = cluster.world.run_until(RECOVERS_WITHIN, |_| consumer.position.get() >= end);
        if let Err(stalled) = reached {
            panic!("{} is stuck at offset {} of {end}: {stalled}", consumer.name(), consumer.position.get());
        }
    }
    if let Some(prefixes) = &*history.prefixes.borrow() {
        prefixes.look_at_everything(history);
    }
    for place in &places {
        let mut replicas = wait_replicas(cluster, place);
        read_late(cluster, history, place, ends[place]);
        if place.0 == IN_TIER {
            complete(&mut replicas, history, place);
        }
        check_replicas(place, &replicas);
        let holds = |promise| history.holds(promise);
        history.with(place, |partition| check_records(place, partition, &replicas[0].1, holds));
    }
    check_bucket(cluster);
    check_ledger(cluster);
    for place in &places {
        confirmed::check(cluster, history, place);
    }
}

/// Checks that a new consumer can read the whole log from the leader, including segments that were rolled, recovered,
/// truncated or tiered.
fn read_late(cluster: &Cluster, history: &Rc<History>, place: &Place, end: i64) {
    let consumer = Consumer::new(Kafka::new("late", &cluster.hosts()), history.clone(), place, Source::Leader);
    consumer.position.set(history.with(place, |partition| partition.start));
    let reading = cluster.world.spawn_client(&cluster.outside, consumer.clone().run());
    let reached = cluster.world.run_until(RECOVERS_WITHIN, |_| consumer.position.get() >= end);
    if let Err(stalled) = reached {
        panic!("new {} is stuck at offset {} of {end}: {stalled}", consumer.name(), consumer.position.get());
    }
    drop(reading);
}

/// Makes the replicas of a tiered partition comparable. Their local logs start at different offsets, so this trims the
/// bytes to the common range and fills in older values from the history.
fn complete(replicas: &mut [(i32, Replica)], history: &History, place: &Place) {
    let all_hold = replicas.iter().map(|(_, replica)| replica.start).max().expect("partition should have replicas");
    for (_, replica) in replicas {
        let common = scan(&replica.bytes).find(|batch| batch.header.base_offset.get() >= all_hold);
        let before = common.map_or(replica.bytes.len(), |batch| batch.position);
        replica.bytes.drain(..before);
        history.with(place, |partition| {
            let read = partition.committed.range(..replica.start).map(|(offset, value)| (*offset, value.clone()));
            replica.values.extend(read);
        });
        replica.start = all_hold;
    }
}

/// Returns the high watermark of each partition, retrying until its leader responds.
fn wait_ends(cluster: &Cluster, places: &[Place]) -> BTreeMap<Place, i64> {
    let kafka = Kafka::new("ends", &cluster.hosts());
    let wanted = places.to_vec();
    let ends = cluster.world.block_on(&cluster.outside, RECOVERS_WITHIN, async move {
        let mut ends = BTreeMap::new();
        for place in wanted {
            let index = usize::try_from(place.1).expect("index is not negative");
            let end = loop {
                let _ = kafka.refresh(&[&place.0]).await;
                match kafka.offset(&place.0, index, LATEST).await {
                    Ok(end) => break end,
                    Err(_) => sleep(Duration::from_millis(50)).await,
                }
            };
            ends.insert(place, end);
        }
        ends
    });
    ends.unwrap_or_else(|stalled| panic!("failed to list the latest offsets: {stalled}"))
}

/// Returns the brokers that are assigned a replica of the partition.
pub fn assigned<'a>(cluster: &'a Cluster, place: &Place) -> Vec<&'a Node> {
    let kafka = Kafka::new("asking", &cluster.hosts());
    let wanted = place.clone();
    let asked = cluster.world.block_on(&cluster.outside, RECOVERS_WITHIN, async move {
        while kafka.refresh(&[&wanted.0]).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
        let topic = kafka.topic(&wanted.0).expect("metadata should be available");
        topic.partitions[usize::try_from(wanted.1).expect("index is not negative")].replicas.clone()
    });
    let replicas = asked.expect("metadata should be available");
    let node = |id| cluster.brokers.iter().find(|node| node.id == id).expect("broker should belong to the cluster");
    // Metadata responses also list read replicas.
    replicas.into_iter().map(node).filter(|node| !node.is_read_replica).collect()
}

/// Waits until the logs of all assigned replicas end at the high watermark, and returns them. Panics on timeout, for
/// example if a log is missing.
fn wait_replicas(cluster: &Cluster, place: &Place) -> Vec<(i32, Replica)> {
    let assigned = assigned(cluster, place);
    let read = || -> Option<Vec<(i32, Replica)>> {
        assigned.iter().map(|node| Some((node.id, read_replica(node, place)?))).collect()
    };
    let mut end = 0;
    for _ in 0..100 {
        // Records sent with acks=0 may still arrive, so refresh the high watermark.
        end = wait_ends(cluster, std::slice::from_ref(place))[place];
        let is_whole = |replica: &Replica| replica.end == end && replica.rest.is_none();
        match read() {
            Some(replicas) if !replicas.is_empty() && replicas.iter().all(|(_, replica)| is_whole(replica)) => {
                return replicas;
            }
            _ => cluster.world.run_for(Duration::from_millis(100)),
        }
    }
    panic!(
        "a log of {place:?} is missing, does not end at the high watermark {end}, or has invalid bytes\n{}",
        describe(cluster, std::slice::from_ref(place))
    );
}

/// Reads a replica's log from its disk. Returns `None` if the partition directory does not exist.
pub fn read_replica(node: &Node, place: &Place) -> Option<Replica> {
    let folder = format!("{FOLDER}/{}-{}", place.0, place.1);
    let disk = node.machine.disk();
    let names = disk.names(&folder).ok()?;
    let mut replica = Replica { bytes: Vec::new(), start: 0, end: 0, values: BTreeMap::new(), rest: None };
    for name in names.iter().filter(|name| name.ends_with(".log")) {
        let content = disk.content(format!("{folder}/{name}")).expect("file or object should exist");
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
            replica.rest = Some(format!("{name}: {end}"));
        }
    }
    if names.iter().any(|name| name == "older-in-bucket") {
        replica.rest = Some("backfill is in progress".to_owned());
    }
    let read = for_each_record(&replica.bytes, 64 << 20, |placed| {
        let value = placed.record.value.map_or_else(Bytes::new, Bytes::copy_from_slice);
        assert!(replica.values.insert(placed.offset.get(), value).is_none(), "duplicate offset in the log");
    });
    read.expect("scanned batches should be valid");
    Some(replica)
}

/// Checks that all replicas hold identical bytes.
fn check_replicas(place: &Place, replicas: &[(i32, Replica)]) {
    let (first, model) = &replicas[0];
    for (broker, replica) in &replicas[1..] {
        if replica.bytes == model.bytes && replica.start == model.start {
            continue;
        }
        let differs = model.values.iter().find(|(offset, value)| replica.values.get(offset) != Some(value));
        let differs =
            differs.map(|(offset, value)| (*offset, name_of(value), replica.values.get(offset).map(|v| name_of(v))));
        panic!(
            "{place:?} differs on brokers {first} and {broker}; first differing record: {differs:?} (None if \
                 only batch framing differs)"
        );
    }
}

/// Checks that the log contains every committed record, without duplicates, reordering or records that no producer
/// sent.
fn check_records(place: &Place, history: &PartitionHistory, replica: &Replica, holds: impl Fn(Promise) -> bool) {
    for (offset, value) in &history.committed {
        let found = replica.values.get(offset);
        assert!(
            found == Some(value),
            "{place:?} at {offset} was committed as {} but the final log has {:?}",
            name_of(value),
            found.map(|found| name_of(found))
        );
    }
    let mut written: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for value in replica.values.values() {
        let (writer, number) = writer_and_number(value);
        written.entry(writer).or_default().push(number);
    }
    for (writer, (promise, sent)) in &history.writers {
        let numbers = written.remove(writer).unwrap_or_default();
        let mut sent_anew = history.sent_anew.get(writer).cloned().unwrap_or_default();
        let mut begins_anew = |number| match sent_anew.iter().position(|from| *from == number) {
            Some(at) => {
                sent_anew.swap_remove(at);
                true
            }
            None => false,
        };
        if let Some(pair) = numbers.windows(2).find(|pair| pair[0] >= pair[1] && !begins_anew(pair[1])) {
            panic!("{place:?}: {writer} wrote {} and then {}: duplicated or reordered", pair[0], pair[1]);
        }
        if promise.is_some_and(&holds) {
            let expected: Vec<u64> = (0..*sent).collect();
            let missing = expected.iter().find(|number| numbers.binary_search(number).is_err());
            assert!(missing.is_none(), "{place:?}: {writer}:{missing:?} was acknowledged but is missing");
            assert_eq!(numbers.len(), expected.len(), "{place:?}: unexpected records from {writer}");
        }
    }
    assert!(written.is_empty(), "{place:?} has records from unknown producers: {:?}", written.keys());
}

/// Checks that every uploaded WAL object matches its manifest and batch checksums, and that each slice has a single
/// leader epoch (R5). Skips objects that the test corrupted or injected.
fn check_bucket(cluster: &Cluster) {
    let of_bucket = |bucket: &SimulatedBucket| -> Vec<_> {
        bucket.keys().into_iter().filter_map(|key| Some((bucket.object(&key)?, key))).collect()
    };
    let objects = cluster.buckets.iter().flat_map(of_bucket);
    for (bytes, key) in objects.filter(|(_, key)| !cluster.damaged.contains(key) && !is_label(key)) {
        if is_seal(&bytes) || stream_checkpoint::decode(&bytes).is_some() {
            continue;
        }
        let checked = open_whole(&bytes).and_then(|slices| {
            let bad = slices.iter().map(|slice| scan(&slice.bytes).finish()).find(|end| *end != ScanEnd::Complete);
            bad.map_or(Ok(slices.len()), |end| Err(end.to_string()))
        });
        let slices = checked.unwrap_or_else(|why| panic!("{} is not a valid WAL object: {why}", key.as_str()));
        assert!(slices > 0, "WAL object {} is empty", key.as_str());
    }
}

/// Validates a whole WAL object and returns its slices.
///
/// # Errors
/// A description of the first validation failure.
pub fn open_whole(bytes: &Bytes) -> Result<Vec<SliceBytes>, String> {
    let length = u32::try_from(bytes.len()).map_err(|error| error.to_string())?;
    let (stream, sequence, prelude) = {
        let head = read_head(bytes).map_err(|error| error.to_string())?;
        (head.stream(), head.sequence(), head.prelude())
    };
    let object = ObjectReference {
        bucket: 0,
        broker: stream.broker,
        broker_epoch: stream.broker_epoch,
        sequence,
        object_length: length,
        manifest_length: prelude.manifest_length,
        manifest_crc32c: prelude.manifest_crc32c,
    };
    let whole = ReferencedObject { object, get_end: length, excluded: Vec::new() };
    open_object(&whole, bytes).map_err(|error| error.to_string())
}

/// Checks that the request counts of the brokers and the object store agree. Garbage collection runs continuously, so
/// this waits for a moment when no request is in flight.
fn check_ledger(cluster: &Cluster) {
    let counts = |verb| {
        let answered: u64 = cluster.buckets.iter().map(|bucket| bucket.ledger().attempts(verb)).sum();
        (answered, cluster.attempts(verb))
    };
    let agree = |verb| {
        let (answered, attempts) = counts(verb);
        attempts.answered <= answered && answered <= attempts.answered + attempts.unanswered
    };
    cluster.world.run_for(Duration::from_secs(3));
    let agreed = cluster.world.run_until(Duration::from_secs(1), |_| Verb::ALL.into_iter().all(agree));
    if agreed.is_err() {
        let wrong = Verb::ALL.into_iter().filter(|verb| !agree(*verb)).map(|verb| (verb.name(), counts(verb)));
        panic!("request counts of the object store and the brokers differ: {:?}", wrong.collect::<Vec<_>>());
    }
}
