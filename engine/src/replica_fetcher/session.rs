//! A fetcher's session with its leader: fetches, at most two under way.
//!
//! The first one names all partitions, later ones say what changed (`table`). One fetch is parked at the leader. When ends were
//! stored meanwhile the next one is sent at once: it reports them, and the leader completes the parked one on its arrival. A
//! lost connection, or references that were dropped here, begin a new session; the leader then hands out anew from the stored
//! ends.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::sync::select::{Either, either};
use sakia_io::{Backoff, Class, Moment, Task, half_by_chance, now, sleep, sleep_until, spawn, timeout};
use sakia_network::peer::{PEER_ANSWER_BYTES_MAX, Peer, PeerAddress, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, PartitionKey};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST};
use sakia_protocol::messages::fetch::{FetchRequest, FetchResponse, PartitionData, ReplicaState};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_remote::wal_tag::{FetchPlace, WalRequest, WalResponse, WalTagError, Wants};
use tracing::{debug, info, warn};

use super::download::LONG_SLICE_BYTES;
use super::table::{Row, Table};
use super::{Entry, Fetcher};
use crate::partition::messages::{Followed, Replicated, ReplicatedBytes};
use crate::placement::ShardId;
use crate::replica_fetcher::download::{Named, WantedObject, WantedSlice};
use crate::replica_manager::ReplicaManager;
use crate::replica_manager::messages::ReplicaMessage;

/// Version of the replica's Fetch: topic ids, replica epochs, our tagged field.
const FETCH_VERSION: i16 = 17;
const LIST_OFFSETS_VERSION: i16 = 8;

/// How long the leader may take to say where its logs begin and end.
const LIST_OFFSETS_MAX: Duration = Duration::from_secs(5);

/// Fetches under way: the parked one, and the one that reports newer ends.
const FETCHES_MAX: usize = 2;

/// Stored ends are reported when nothing that came is left to be stored, or none has moved for this long: one object's slices are stored
/// together.
const GATHER: Duration = Duration::from_micros(60);

/// Or at this time after the first.
const GATHER_MAX: Duration = Duration::from_micros(300);

/// Rest of a partition whose row was refused: newer metadata is on its way, to us or to the leader. It doubles with each
/// refusal up to the second, until the owner says something about the partition.
const REST: Duration = Duration::from_millis(50);
const REST_MAX: Duration = Duration::from_secs(1);

/// Pause before a lost connection is tried again; half of it is jitter.
const RECONNECT: Duration = Duration::from_millis(100);

/// A leader that gave no session for so long is told of, each time it lasts so long again.
const UNREACHED_TOLD: Duration = Duration::from_secs(10);

/// A fetch that is under way: the table that it speaks of, and the answer to come.
struct UnderWay {
    table: Rc<RefCell<Table>>,
    answer: Task<Result<FetchResponse, RpcError>>,
}

/// What is said over one connection.
struct Talk {
    peer: Rc<Peer>,
    /// The table of the newest fetch.
    table: Rc<RefCell<Table>>,
    under_way: VecDeque<UnderWay>,
}

/// Returns the initial backoff of a partition whose fetch fails.
pub(super) fn partition_backoff() -> Backoff {
    Backoff::new(REST, REST_MAX)
}

/// Follows the leader for as long as the shard lives.
pub(super) async fn run(replicas: Rc<ReplicaManager>, fetcher: Rc<Fetcher>) {
    let mut unreached: Option<Moment> = None;
    loop {
        if fetcher.entries.borrow().is_empty() {
            unreached = None;
            fetcher.wake.wait().await;
            continue;
        }
        match connect(&replicas, &fetcher) {
            Some(peer) => {
                fetcher.anew.set(false);
                let began = now();
                fetcher.sessions.set(fetcher.sessions.get() + 1);
                let ended = keep(&replicas, &fetcher, peer.clone()).await;
                debug!(leader = %fetcher.leader, "replica session ended: {ended}");
                if matches!(ended, Ended::Failed(_)) {
                    tell_silence(&replicas, &fetcher).await;
                }
                unreached = tell_unreached(&peer, &ended, unreached.unwrap_or(began));
                // At once, unless what it began anew for comes again and again.
                if matches!(ended, Ended::Anew) && now() - began >= RECONNECT {
                    continue;
                }
            }
            None => debug!(leader = %fetcher.leader, "no replica session: the leader's address is not known"),
        }
        let _ = timeout(half_by_chance(RECONNECT), fetcher.wake.wait()).await;
        sleep(RECONNECT / 2).await;
    }
}

/// Says in time that a leader cannot be reached: its advertised address may lead nowhere from here. Gives since when, or since when it
/// was told last; `None` if a session stood.
fn tell_unreached(peer: &Peer, ended: &Ended, since: Moment) -> Option<Moment> {
    let Ended::Unreached(why) = ended else { return None };
    if now() - since < UNREACHED_TOLD {
        return Some(since);
    }
    let address = peer.address();
    warn!(
        "the leader of partitions followed here gives no session at its advertised address {}:{}: {why}",
        address.host, address.port
    );
    Some(now())
}

/// A peer for one session; it connects with the first fetch. `None` if the leader's address is not known.
fn connect(replicas: &ReplicaManager, fetcher: &Fetcher) -> Option<Rc<Peer>> {
    let (_, host, port, _) = replicas.addresses_of(vec![fetcher.leader]).pop()?;
    let client_id = format!("sakia-replica-{}", replicas.settings.node_id);
    let address = PeerAddress { host, port, client_id, answer_bytes_max: PEER_ANSWER_BYTES_MAX };
    let sent_bytes = replicas.counters.replication_control_bytes_out.clone();
    Some(Rc::new(Peer::new(address, Class::Foreground).counted(sent_bytes)))
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error("a follower partition requested a new session")]
    Anew,
    #[error("no partitions to fetch")]
    Idle,
    /// The session's first fetch got no response.
    #[error(transparent)]
    Unreached(RpcError),
    #[error(transparent)]
    Failed(SessionError),
}

/// Why a session failed after the leader had responded.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("the leader rejected the fetch: {}", .0.name())]
    Rejected(ErrorCode),
    #[error("invalid remote WAL field in the fetch response: {0}")]
    InvalidWalField(#[from] WalTagError),
    #[error("invalid watermark update for partition entry {entry}")]
    InvalidWatermarkUpdate { entry: u32 },
}

async fn keep(replicas: &Rc<ReplicaManager>, fetcher: &Rc<Fetcher>, peer: Rc<Peer>) -> Ended {
    let mut answered = false;
    let mut talk = Talk { peer, table: Rc::default(), under_way: VecDeque::new() };
    loop {
        if fetcher.anew.take() {
            return Ended::Anew;
        }
        if talk.under_way.is_empty() {
            fetcher.reading.room().await;
            match fetch(replicas, fetcher, &mut talk) {
                Sent::Yes => {}
                Sent::Nothing if fetcher.entries.borrow().is_empty() => return Ended::Idle,
                Sent::Nothing => {
                    let _ = timeout(REST, fetcher.wake.wait()).await;
                    continue;
                }
            }
        }
        let full = talk.under_way.len() >= FETCHES_MAX;
        let first = talk.under_way.front_mut().expect("a fetch is under way");
        let moved = async {
            if full {
                pending::<()>().await;
            }
            // A refused row is asked for again when its rest is over: the fetch under way may be parked without it.
            either(fetcher.wake.wait(), rest_is_over(fetcher)).await
        };
        match either(&mut first.answer, moved).await {
            Either::Left(answer) => {
                let table = talk.under_way.pop_front().expect("it was answered").table;
                match answer {
                    Ok(response) => {
                        if !std::mem::replace(&mut answered, true) {
                            info!(leader = %fetcher.leader, "replica session stands");
                        }
                        if let Err(why) = take(replicas, fetcher, &table, response, &talk.peer).await {
                            return Ended::Failed(why);
                        }
                    }
                    Err(error) if answered => return Ended::Failed(error.into()),
                    Err(error) => return Ended::Unreached(error),
                }
            }
            Either::Right(_) => {
                let until = now() + GATHER_MAX;
                while is_more_to_tell(fetcher, &talk.table)
                    && now() < until
                    && timeout(GATHER, fetcher.wake.wait()).await.is_ok()
                {}
                fetcher.reading.room().await;
                fetch(replicas, fetcher, &mut talk);
            }
        }
    }
}

/// Waits for the first of the partitions that rest now.
async fn rest_is_over(fetcher: &Fetcher) {
    let first = fetcher.entries.borrow().values().filter_map(|entry| entry.resting_until).min();
    match first {
        Some(until) => sleep_until(until).await,
        None => pending().await,
    }
}

/// Whether owners will say more in a moment: something that came is not stored yet, or partitions come and go, many at a time.
fn is_more_to_tell(fetcher: &Fetcher, table: &RefCell<Table>) -> bool {
    let entries = fetcher.entries.borrow();
    entries.values().any(|entry| entry.followed.grows) || !table.borrow().fits(&entries)
}

/// Records are on their way to the log of a partition, whose owner speaks when they are stored.
fn await_end(fetcher: &Fetcher, key: &PartitionKey, generation: u64) {
    if let Some(entry) = fetcher.entries.borrow_mut().get_mut(key)
        && entry.followed.generation == generation
    {
        entry.followed.grows = true;
    }
}

/// Whether there was a reason to send a fetch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sent {
    Yes,
    Nothing,
}

/// Sends a fetch of everything that is followed and does not rest. Nothing if all of it rests, if another fetch is under way that
/// said the same, or while this broker is not registered: the leader takes state only from a registration (R11).
fn fetch(replicas: &Rc<ReplicaManager>, fetcher: &Rc<Fetcher>, talk: &mut Talk) -> Sent {
    let at = now();
    let mut entries = fetcher.entries.borrow_mut();
    for entry in entries.values_mut() {
        entry.resting_until = entry.resting_until.filter(|until| at < *until);
    }
    let Some(replica_epoch) = replicas.registration() else { return Sent::Nothing };
    if entries.values().all(|entry| entry.resting_until.is_some()) {
        return Sent::Nothing;
    }
    let settings = &replicas.settings.replica;
    // The limit of the whole reply, for each partition too: an object is read once, however much of it belongs to one. What comes
    // as record bytes the leader limits by its own `replica.fetch.max.bytes`.
    let bytes_max = i32::try_from(settings.response_bytes).unwrap_or(i32::MAX);
    let mut topics = Vec::new();
    if !talk.table.borrow().fits(&entries) {
        let table = Table::begin(&entries);
        topics = table.topics(bytes_max);
        talk.table = Rc::new(RefCell::new(table));
    }
    let changes = talk.table.borrow_mut().changes(&entries);
    if topics.is_empty() && changes.is_empty() && !talk.under_way.is_empty() {
        return Sent::Nothing;
    }
    fetcher.fetches.set(fetcher.fetches.get() + 1);
    let place = FetchPlace { session: fetcher.sessions.get(), number: fetcher.fetches.get() };
    let wants = if replicas.can_read_objects(fetcher.bucket.get()) { Wants::References } else { Wants::Bytes };
    let request = FetchRequest {
        max_wait_ms: i32::try_from(settings.fetch_wait_max.as_millis()).unwrap_or(i32::MAX),
        min_bytes: 1,
        max_bytes: bytes_max,
        topics,
        replica_state: ReplicaState { replica_id: replicas.settings.node_id.get(), replica_epoch: replica_epoch.get() },
        sakia_wal: Some(WalRequest { place, wants, changes }.encode()),
        ..FetchRequest::default()
    };
    let patience = settings.fetch_wait_max * 2 + Duration::from_secs(5);
    let peer = talk.peer.clone();
    let answer = spawn(Class::Foreground, async move { peer.call(&request, FETCH_VERSION, patience).await });
    talk.under_way.push_back(UnderWay { table: talk.table.clone(), answer });
    Sent::Yes
}

/// Hands on what a reply holds.
async fn take(
    replicas: &Rc<ReplicaManager>,
    fetcher: &Rc<Fetcher>,
    table: &RefCell<Table>,
    response: FetchResponse,
    peer: &Rc<Peer>,
) -> Result<(), SessionError> {
    if response.error_code != ErrorCode::None.code() {
        return Err(SessionError::Rejected(ErrorCode::from_wire(response.error_code)));
    }
    let mut by_shard: BTreeMap<ShardId, Vec<Replicated>> = BTreeMap::new();
    if let Some(wal) = &response.sakia_wal {
        let wal = WalResponse::decode(wal)?;
        for news in &wal.news {
            let mut table = table.borrow_mut();
            let row = table.take(news).ok_or(SessionError::InvalidWatermarkUpdate { entry: news.row })?;
            let what = ReplicatedBytes::News { high_watermark: row.high_watermark, log_start: row.log_start };
            by_shard.entry(row.followed.shard).or_default().push(replicated(&row.followed, what));
        }
        read_objects(fetcher, table, wal).await;
    }
    let mut out_of_range = Vec::new();
    for topic in response.responses {
        for row in topic.partitions {
            let table = table.borrow();
            let Some(followed) = PartitionIndex::from_wire(row.partition_index)
                .and_then(|partition| table.find(&PartitionKey { topic_id: topic.topic_id, partition }))
            else {
                continue;
            };
            if ErrorCode::from_wire(row.error_code) == ErrorCode::OffsetOutOfRange {
                rest(fetcher, followed);
                out_of_range.push(followed.clone());
                continue;
            }
            let Some(what) = row_bytes(fetcher, followed, row) else { continue };
            by_shard.entry(followed.shard).or_default().push(replicated(followed, what));
        }
    }
    deliver(replicas, by_shard).await;
    find_ranges(replicas, fetcher, peer, out_of_range);
    Ok(())
}

/// What came for a partition, under the state that asked for it (R7).
fn replicated(followed: &Followed, what: ReplicatedBytes) -> Replicated {
    Replicated { key: followed.key, generation: followed.generation, leader_epoch: followed.leader_epoch, what }
}

async fn deliver(replicas: &Rc<ReplicaManager>, by_shard: BTreeMap<ShardId, Vec<Replicated>>) {
    for (owner, rows) in by_shard {
        replicas.deliver(owner, ReplicaMessage::Replicated(rows)).await;
    }
}

/// The leader is not heard. The next session tells every partition its high watermark again.
async fn tell_silence(replicas: &Rc<ReplicaManager>, fetcher: &Fetcher) {
    let mut by_shard: BTreeMap<ShardId, Vec<Replicated>> = BTreeMap::new();
    for Entry { followed, .. } in fetcher.entries.borrow().values() {
        by_shard.entry(followed.shard).or_default().push(replicated(followed, ReplicatedBytes::Silence));
    }
    deliver(replicas, by_shard).await;
}

/// What a row means; `None` if there is nothing to hand on.
fn row_bytes(fetcher: &Rc<Fetcher>, followed: &Followed, row: PartitionData) -> Option<ReplicatedBytes> {
    match ErrorCode::from_wire(row.error_code) {
        ErrorCode::None => {}
        // Newer metadata will say who leads, here or there.
        error => {
            debug!(partition = %followed.key, error = error.name(), "a followed partition rests");
            rest(fetcher, followed);
            return Some(ReplicatedBytes::Silence);
        }
    }
    let diverging = &row.diverging_epoch;
    if let (Some(epoch), Some(end)) = (LeaderEpoch::from_wire(diverging.epoch), Offset::from_wire(diverging.end_offset))
    {
        rest(fetcher, followed);
        return Some(ReplicatedBytes::Diverging { epoch, end });
    }
    let records = row.records?;
    await_end(fetcher, &followed.key, followed.generation);
    // What the leader has to say of its ends stands in our own field.
    Some(ReplicatedBytes::Records(records))
}

/// A refused partition is left out for a moment, unless its owner says something new about it.
fn rest(fetcher: &Fetcher, followed: &Followed) {
    if let Some(entry) = fetcher.entries.borrow_mut().get_mut(&followed.key)
        && entry.followed.generation == followed.generation
    {
        entry.resting_until = Some(now() + entry.backoff.next_delay());
    }
}

/// One GET per object: everything followed here may want a slice of it, once the leader has compared the logs.
async fn read_objects(fetcher: &Fetcher, table: &RefCell<Table>, wal: WalResponse) {
    let (Some(downloads), Some(newest)) = (&fetcher.downloads, wal.objects.last()) else { return };
    fetcher.bucket.set(Some(newest.object.bucket));
    let mut named = wal.named.iter().peekable();
    let wanted: Arc<[WantedSlice]> = (0..)
        .zip(table.borrow().rows())
        .filter(|(_, row)| row.may_take())
        .map(|(number, Row { followed, .. })| WantedSlice {
            key: followed.key,
            shard: followed.shard,
            generation: followed.generation,
            leader_epoch: followed.leader_epoch,
            stored: followed.stored,
            named: if named.next_if_eq(&number).is_some() { Named::Yes } else { Named::No },
        })
        .collect();
    let named = wanted.iter().filter(|slice| slice.named == Named::Yes);
    let bytes: u64 = wal.objects.iter().map(|object| u64::from(object.get_end)).sum();
    // The ends of many short slices are told in one fetch, those of a few long ones as they come.
    if bytes < LONG_SLICE_BYTES * u64::try_from(named.clone().count()).expect("usize fits u64") {
        named.for_each(|slice| await_end(fetcher, &slice.key, slice.generation));
    }
    let objects = wal.objects.into_iter().map(|object| {
        let place = fetcher.reading.place(u64::from(object.get_end));
        WantedObject { object, wanted: wanted.clone(), place }
    });
    let _ = downloads.send(objects.collect()).await;
}

/// The followers' ends lie outside the leader's logs: asks where those begin and end, all at once. One task does; what comes
/// meanwhile it asks about next.
fn find_ranges(replicas: &Rc<ReplicaManager>, fetcher: &Rc<Fetcher>, peer: &Rc<Peer>, followed: Vec<Followed>) {
    if followed.is_empty() {
        return;
    }
    fetcher.out_of_range.borrow_mut().extend(followed.into_iter().map(|followed| (followed.key, followed)));
    if fetcher.finds_ranges.replace(true) {
        return;
    }
    let (replicas, fetcher, peer) = (replicas.clone(), fetcher.clone(), peer.clone());
    spawn(Class::Foreground, async move {
        loop {
            let followed: Vec<Followed> = fetcher.out_of_range.take().into_values().collect();
            if followed.is_empty() {
                break;
            }
            let rows = ranges(&replicas, &fetcher, &peer, &followed).await;
            deliver(&replicas, rows).await;
        }
        fetcher.finds_ranges.set(false);
    })
    .detach();
}

/// Where the leader's logs of these partitions begin and end, for their owners; nothing of those that the leader is silent about:
/// they are refused again.
async fn ranges(
    replicas: &Rc<ReplicaManager>,
    fetcher: &Fetcher,
    peer: &Rc<Peer>,
    followed: &[Followed],
) -> BTreeMap<ShardId, Vec<Replicated>> {
    let log_starts = bounds(replicas, peer, followed, EARLIEST).await;
    let starts = bounds(replicas, peer, followed, EARLIEST_LOCAL).await;
    let ends = bounds(replicas, peer, followed, LATEST).await;
    let mut by_shard: BTreeMap<ShardId, Vec<Replicated>> = BTreeMap::new();
    let mut unknown = 0_usize;
    for followed in followed {
        let key = &followed.key;
        let (Some(&log_start), Some(&leader_start), Some(&leader_end)) =
            (log_starts.get(key), starts.get(key), ends.get(key))
        else {
            unknown += 1;
            continue;
        };
        let what = ReplicatedBytes::OutOfRange { log_start, leader_start, leader_end };
        by_shard.entry(followed.shard).or_default().push(replicated(followed, what));
    }
    if unknown > 0 {
        warn!(leader = %fetcher.leader, partitions = unknown, "the leader did not say where its logs begin and end");
    }
    by_shard
}

/// Offsets of a special timestamp; what the leader does not say is missing. The partitions come in the order of their keys.
async fn bounds(
    replicas: &ReplicaManager,
    peer: &Peer,
    followed: &[Followed],
    timestamp: i64,
) -> BTreeMap<PartitionKey, Offset> {
    let row = |followed: &Followed| ListOffsetsPartition {
        partition_index: followed.key.partition.get(),
        current_leader_epoch: followed.leader_epoch.get(),
        timestamp,
    };
    // This request knows topics by their names alone.
    let topics = replicas.with_image(|image| {
        let of_topics = followed.chunk_by(|one, next| one.key.topic_id == next.key.topic_id);
        let topic = |of_topic: &[Followed]| {
            let name = image.topic(&of_topic[0].key.topic_id)?.name.clone();
            Some(ListOffsetsTopic { name, partitions: of_topic.iter().map(row).collect() })
        };
        of_topics.filter_map(topic).collect()
    });
    let replica_id = replicas.settings.node_id.get();
    let request = ListOffsetsRequest { replica_id, topics, ..ListOffsetsRequest::default() };
    let Ok(response) = peer.call(&request, LIST_OFFSETS_VERSION, LIST_OFFSETS_MAX).await else {
        return BTreeMap::new();
    };
    let rows = response.topics.into_iter().flat_map(|topic| {
        let topic_id = replicas.with_image(|image| Some(image.topic_named(&topic.name)?.id));
        topic.partitions.into_iter().filter_map(move |row| {
            let key = PartitionKey { topic_id: topic_id?, partition: PartitionIndex::from_wire(row.partition_index)? };
            Some((key, Offset::from_wire(row.offset)?))
        })
    });
    rows.collect()
}
