//! Injects corruption into produced batches, stored WAL objects, GET responses and batches sent between brokers.
//!
//! Corrupt bytes must never reach a log, another object or a consumer, which `checks` and `history` verify. Random
//! scenarios inject the same faults, except for corruption of stored objects. These tests also assert that the
//! corruption was actually encountered.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_io::sim::{Alter, Random};
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression, HEADER_LEN, LENGTH_END, scan};
use sakia_remote::ObjectKey;
use tracing::debug;

use crate::history::{History, Place};
use crate::kafka::{Kafka, ProducedTo};
use crate::producer::encode;
use crate::steered::{Load, Required, Steered};

/// Position of a batch's magic byte, after the base offset, length and leader epoch.
const MAGIC_AT: usize = LENGTH_END + 4;

/// Interval between injected corruptions.
const EVERY: Duration = Duration::from_millis(20);

#[test]
fn corrupt_produced_batches_are_rejected() {
    let refused = Rc::new(Cell::new(0));
    let sent = refused.clone();
    Steered::new(2, Required::Two).run_beside(21, move |run| {
        let hosts = run.cluster.hosts();
        for place in run.places.clone() {
            let (kafka, history, refused) = (Kafka::new("damaging", &hosts), run.history.clone(), sent.clone());
            let random = run.cluster.world.random();
            let told = move |code| {
                assert_eq!(code, ErrorCode::CorruptMessage);
                refused.set(refused.get() + 1);
            };
            run.cluster.spawn_awaited(&run.history, send_damaged(kafka, history, place, random, told));
        }
    });
    assert!(refused.get() > 100, "only {} corrupt batches were rejected", refused.get());
}

/// Produces batches with one flipped bit after the length field, and passes each error code to `on_response`.
pub async fn send_damaged(
    kafka: Rc<Kafka>,
    history: Rc<History>,
    place: Place,
    mut random: Random,
    told: impl Fn(ErrorCode),
) {
    while !history.is_over.get() {
        sleep(EVERY).await;
        let found = kafka.partition(&place.0, usize::try_from(place.1).expect("index is not negative")).await;
        let Some((id, leader)) = found.ok().and_then(|(id, view)| Some((id, view.leader?))) else {
            let _ = kafka.refresh(&[&place.0]).await;
            continue;
        };
        let good = encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"damaged:0 bytes")]);
        let at = checked_byte(good.len(), &mut random);
        let records = turned(&good, at, &mut random);
        let produced = ProducedTo { topic: &place.0, id, partition: place.1, acks: -1, records: &records };
        match kafka.produce(leader, produced).await {
            Ok(row) => {
                let code = ErrorCode::from_wire(row.error_code);
                told(code);
                if code == ErrorCode::CorruptMessage {
                    continue;
                }
            }
            Err(trouble) => debug!(?trouble, "request failed"),
        }
        let _ = kafka.refresh(&[&place.0]).await;
    }
}

/// Returns a network hook that corrupts `per_mille` of every 1,000 sends that contain a whole batch, and counts them in
/// `count`. It flips a bit after the first batch's length field, so the framing stays intact.
pub fn turning(per_mille: u64, mut random: Random, count: Rc<Cell<u64>>) -> Alter {
    Box::new(move |bytes| {
        if !random.chance(per_mille, 1000) {
            return None;
        }
        let begins = |at: &usize| bytes[at + MAGIC_AT] == 2 && scan(&bytes[*at..]).next().is_some();
        let begin = (0..bytes.len().saturating_sub(HEADER_LEN)).find(begins)?;
        let len = scan(&bytes[begin..]).next().expect("batch was just found").bytes.len();
        count.set(count.get() + 1);
        Some(turned(bytes, begin + checked_byte(len, &mut random), &mut random))
    })
}

/// Returns the position of a random byte in the batch's CRC or in the range that the CRC covers. This excludes the
/// leader epoch, which the leader overwrites, and the magic byte, which it reads first.
fn checked_byte(len: usize, random: &mut Random) -> usize {
    MAGIC_AT + 1 + random.index(len - MAGIC_AT - 1)
}

fn turned(bytes: &Bytes, at: usize, random: &mut Random) -> Bytes {
    let mut turned = BytesMut::from(&bytes[..]);
    turned[at] ^= 1 << random.below(8);
    turned.freeze()
}

#[test]
fn corrupt_stored_objects_trigger_fallback() {
    let mut fallbacks = 0;
    let mut damaged = 0;
    Steered::new(2, Required::Two).load(Load { writers: 2, ..Load::default() }).run_beside(22, |run| {
        let mut random = run.cluster.world.random();
        for _ in 0..200 {
            run.cluster.world.run_for(EVERY);
            let keys = run.cluster.objects();
            let newest = keys.iter().filter(|key| !run.cluster.damaged.contains(*key)).max_by_key(|key| number_of(key));
            let Some(key) = newest.cloned() else { continue };
            let Some(bytes) = run.cluster.bucket.object(&key) else { continue };
            let at = random.index(bytes.len());
            run.cluster.damaged.insert(key.clone());
            let (bucket, bytes) = (run.cluster.bucket.clone(), turned(&bytes, at, &mut random));
            let written = run.cluster.world.block_on(&run.cluster.outside, EVERY, async move {
                bucket.overwrite(&key, bytes);
            });
            written.expect("task should complete immediately");
        }
        damaged = run.cluster.damaged.len();
        fallbacks = run.cluster.metric("sakia_wal_fallbacks_total", "object_unreadable");
    });
    assert!(damaged > 100, "only {damaged} objects were corrupted");
    assert!(fallbacks > 0, "no follower read a corrupt object");
}

#[test]
fn corrupt_get_responses_are_retried_or_trigger_fallback() {
    let mut fallbacks = 0;
    let mut references = 0;
    Steered::new(2, Required::Two).load(Load { writers: 2, ..Load::default() }).run_beside(23, |run| {
        run.cluster.bucket.change_faults(|faults| faults.turned_gets_per_mille = 300);
        run.cluster.world.run_for(EVERY * 200);
        run.cluster.bucket.change_faults(|faults| faults.turned_gets_per_mille = 0);
        fallbacks = run.cluster.metric("sakia_wal_fallbacks_total", "object_unreadable");
        references = run.cluster.metric("sakia_references_out_total", "");
    });
    assert!(fallbacks > 10, "only {fallbacks} objects were corrupt in both attempts");
    assert!(references > 100, "only {references} references were sent; a corrupt read must not disable the remote WAL");
}

#[test]
fn corrupt_replicated_batches_are_fetched_again() {
    let turned = Rc::new(Cell::new(0));
    let load = Load { writers: 2, ..Load::default() };
    let steered = Steered::new(2, Required::Two).config("remote.wal.storage.enable", "false").load(load);
    steered.run_beside(24, |run| {
        let brokers = [0, 1].map(|number| run.cluster.brokers[number].machine.clone());
        for (from, to) in [(0, 1), (1, 0)] {
            let alter = turning(300, run.cluster.world.random(), turned.clone());
            run.cluster.world.network().alter_one_way(&brokers[from], &brokers[to], Some(alter));
        }
        run.cluster.world.run_for(EVERY * 200);
        for (from, to) in [(0, 1), (1, 0)] {
            run.cluster.world.network().alter_one_way(&brokers[from], &brokers[to], None);
        }
    });
    assert!(turned.get() > 10, "only {} batches were corrupted", turned.get());
}

/// Returns the sequence number of a WAL object.
fn number_of(key: &ObjectKey) -> u64 {
    key.as_str()
        .rsplit('/')
        .next()
        .and_then(|number| number.parse().ok())
        .expect("key should end with a sequence number")
}
