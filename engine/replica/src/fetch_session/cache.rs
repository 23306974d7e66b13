//! The consumers' fetch sessions on one shard: their ids, epochs and eviction (KIP-227).
//!
//! A session outlives its connection, but only its own shard knows it. A client that reconnects to another shard gets
//! `FETCH_SESSION_ID_NOT_FOUND` and starts a new session, as it does after an eviction. A client that gets no session
//! keeps sending full requests. A connection that moves to another shard takes its session along.
//!
//! A session belongs to the principal that created it. Another principal can neither use nor close it, and evicts it
//! only once it is stale.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::Instant;
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_metrics::{Counter, Gauge};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::next_session_epoch;
use sakia_protocol::fetch_view::FetchView;
use sakia_security::Principal;

use super::consumer::SessionContents;
use super::{ConsumerSession, FetchSessionMetrics};
use crate::metrics::to_gauge_value;
use crate::placement::ShardId;

/// The session id of a response that belongs to no session.
pub const NO_SESSION_ID: i32 = 0;

/// The epoch of a full request that asks for a new session.
const INITIAL_EPOCH: i32 = 0;

/// The epoch of a full request that asks for no session.
const FINAL_EPOCH: i32 = -1;

/// The first Fetch version that identifies topics by id.
const TOPIC_IDS_FROM: i16 = 13;

/// As in Kafka, a session may be evicted once it has been unused for this long. A larger session may also evict it once
/// it has been in use for this long.
pub(super) const EVICTION_AGE: Duration = Duration::from_secs(120);

/// How a fetch relates to the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FetchKind {
    /// The session is dropped after the fetch.
    Sessionless,
    /// The client has asked for no session, but its connection keeps one for the next fetch if there is space.
    Retained,
    /// The session is cached after the fetch if there is space.
    Full { uses_topic_ids: bool },
    /// The fetch continues a cached session.
    Incremental { id: i32 },
}

struct Slot {
    /// `None` while a fetch uses the session, and for good if that fetch is cancelled, because its response is lost.
    session: Option<ConsumerSession>,
    owner: Rc<Principal>,
    /// The epoch of the next request.
    epoch: i32,
    uses_topic_ids: bool,
    partitions: usize,
    created_at: Instant,
    last_used: Instant,
}

/// A cached session whose connection is moving to another shard.
pub struct DetachedConsumerSession {
    id: i32,
    contents: SessionContents,
    owner: Principal,
    epoch: i32,
    uses_topic_ids: bool,
    created_at: Instant,
}

/// The cached fetch sessions of one shard.
pub struct FetchSessionCache {
    slots_max: usize,
    /// At this limit, unused sessions are evicted. If there are none, no session is created, and one that grows is
    /// closed.
    bytes_max: usize,
    memory: Rc<Semaphore>,
    slots: BTreeMap<i32, Slot>,
    /// The sum of the slots' partitions.
    partitions: usize,
    by_last_use: BTreeSet<(Instant, i32)>,
    /// The sessions that a larger one of the same principal may evict, by their number of partitions.
    by_size: BTreeSet<(usize, i32)>,
    sessions_gauge: Gauge,
    partitions_gauge: Gauge,
    evictions: Counter,
}

impl FetchSessionCache {
    /// Creates the cache of one shard, with an equal share of the broker's `slots` and `bytes`.
    pub fn new(slots: usize, bytes: usize, shard: ShardId, shards: usize, metrics: &FetchSessionMetrics) -> Self {
        let label = shard.index().to_string();
        Self {
            slots_max: slots.div_ceil(shards),
            bytes_max: bytes / shards,
            memory: Semaphore::new(bytes / shards),
            slots: BTreeMap::new(),
            partitions: 0,
            by_last_use: BTreeSet::new(),
            by_size: BTreeSet::new(),
            sessions_gauge: metrics.sessions.with(&[&label]),
            partitions_gauge: metrics.partitions.with(&[&label]),
            evictions: metrics.evictions.clone(),
        }
    }

    pub fn bytes_in_use(&self) -> usize {
        self.memory.acquired()
    }

    /// Returns the session of a request, with the request applied. Pass both values to [`Self::end_fetch`].
    ///
    /// # Errors
    /// Returns the top-level error of the response if an incremental request does not continue a cached session.
    pub async fn begin_fetch(
        cache: &RefCell<Self>,
        request: &FetchView,
        version: i16,
        principal: &Rc<Principal>,
        now: Instant,
    ) -> Result<(FetchKind, ConsumerSession), ErrorCode> {
        let (mut kind, mut session) = cache.borrow_mut().take_session(request, version, principal)?;
        session.update(request, |_, _| true).await;
        if let FetchKind::Incremental { id } = kind {
            session.forget(request).await;
            kind = cache.borrow_mut().resize(id, &mut session, now)?;
        }
        Ok((kind, session))
    }

    fn take_session(
        &mut self,
        request: &FetchView,
        version: i16,
        principal: &Rc<Principal>,
    ) -> Result<(FetchKind, ConsumerSession), ErrorCode> {
        let id = request.session_id();
        let epoch = request.session_epoch();
        let uses_topic_ids = version >= TOPIC_IDS_FROM;
        if is_full_fetch(request) {
            if self.slots.get(&id).is_some_and(|slot| slot.owner == *principal) {
                self.remove(id);
            }
            let kind = if epoch == FINAL_EPOCH { FetchKind::Sessionless } else { FetchKind::Full { uses_topic_ids } };
            return Ok((kind, ConsumerSession::default()));
        }
        let slot = self.slots.get_mut(&id).filter(|slot| slot.owner == *principal);
        let slot = slot.ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if slot.epoch != epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if slot.uses_topic_ids != uses_topic_ids {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }
        let session = slot.session.take().ok_or(ErrorCode::InvalidFetchSessionEpoch)?;
        slot.epoch = next_session_epoch(epoch);
        Ok((FetchKind::Incremental { id }, session))
    }

    /// Accounts for a session to which an incremental request has been applied, or closes it.
    fn resize(&mut self, id: i32, session: &mut ConsumerSession, now: Instant) -> Result<FetchKind, ErrorCode> {
        let slot = self.remove(id).ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if session.is_empty() {
            return Ok(FetchKind::Sessionless);
        }
        if !self.reserve_memory(session, now) {
            self.evictions.increment();
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        self.insert(id, Slot { partitions: session.len(), last_used: now, ..slot });
        Ok(FetchKind::Incremental { id })
    }

    /// Caches the session of a fetch whose response is ready, and returns the session id for that response. The
    /// session of a [`FetchKind::Retained`] fetch belongs to [`Self::retain`] instead, and would be dropped.
    pub fn end_fetch(
        &mut self,
        kind: FetchKind,
        mut session: ConsumerSession,
        principal: &Rc<Principal>,
        now: Instant,
        random: impl FnMut() -> u64,
    ) -> i32 {
        match kind {
            FetchKind::Incremental { id } => {
                // The session may have been evicted or closed meanwhile, which the next request finds out.
                if let Some(slot) = self.slots.get_mut(&id) {
                    slot.session.get_or_insert(session);
                }
                id
            }
            FetchKind::Full { uses_topic_ids } => {
                if !self.reserve_memory(&mut session, now) || !self.reserve_slot(session.len(), principal, now) {
                    return NO_SESSION_ID;
                }
                let id = self.unused_id(random);
                let slot = Slot {
                    partitions: session.len(),
                    session: Some(session),
                    owner: principal.clone(),
                    epoch: next_session_epoch(INITIAL_EPOCH),
                    uses_topic_ids,
                    created_at: now,
                    last_used: now,
                };
                self.insert(id, slot);
                id
            }
            FetchKind::Sessionless | FetchKind::Retained => NO_SESSION_ID,
        }
    }

    /// Counts the session of a [`FetchKind::Retained`] fetch against the cache's memory, and returns it if it fits.
    /// Such sessions cannot be evicted, so they leave half of the memory to the others.
    pub fn retain(&self, mut session: ConsumerSession) -> Option<ConsumerSession> {
        session.memory = None;
        let bytes = session.bytes();
        if self.bytes_in_use() + bytes > self.bytes_max / 2 {
            return None;
        }
        session.memory.insert(self.memory.empty_permit()).resize(bytes);
        Some(session)
    }

    /// Removes the session with this id, if it belongs to `principal` and no fetch is using it.
    pub fn detach(&mut self, id: i32, principal: &Principal) -> Option<DetachedConsumerSession> {
        let session = self.slots.get_mut(&id).filter(|slot| *slot.owner == *principal)?.session.take()?;
        let Slot { epoch, uses_topic_ids, created_at, .. } = self.remove(id)?;
        let owner = principal.clone();
        Some(DetachedConsumerSession { id, contents: session.into(), owner, epoch, uses_topic_ids, created_at })
    }

    /// Caches a session of another shard, and returns its id. If it does not fit, it is evicted, and the result is
    /// [`NO_SESSION_ID`].
    pub fn attach(&mut self, detached: DetachedConsumerSession, now: Instant) -> i32 {
        let DetachedConsumerSession { id, contents, owner, epoch, uses_topic_ids, created_at } = detached;
        let mut session = ConsumerSession::from(contents);
        let partitions = session.len();
        let owner = Rc::new(owner);
        let fits = !self.slots.contains_key(&id)
            && self.reserve_memory(&mut session, now)
            && self.reserve_slot(partitions, &owner, now);
        if !fits {
            self.evictions.increment();
            return NO_SESSION_ID;
        }
        let session = Some(session);
        self.insert(id, Slot { session, owner, epoch, uses_topic_ids, partitions, created_at, last_used: now });
        id
    }

    /// Returns a random id, so that a client's id from before a restart is unlikely to match a session.
    fn unused_id(&self, mut random: impl FnMut() -> u64) -> i32 {
        loop {
            let id = i32::try_from(random() >> 33).expect("31 bits fit in i32");
            if id != NO_SESSION_ID && !self.slots.contains_key(&id) {
                return id;
            }
        }
    }

    /// Evicts unused sessions until `session` fits. Returns whether it does.
    fn reserve_memory(&mut self, session: &mut ConsumerSession, now: Instant) -> bool {
        let bytes = session.bytes();
        if bytes > self.bytes_max {
            return false;
        }
        let held = session.memory.as_ref().map_or(0, Permit::amount);
        while self.bytes_in_use() - held + bytes > self.bytes_max {
            let Some(id) = self.stale_session(now) else { return false };
            self.evict(id);
        }
        session.memory.get_or_insert_with(|| self.memory.empty_permit()).resize(bytes);
        true
    }

    /// Frees a slot for a session with this many partitions, by Kafka's rules. Returns whether a slot is free.
    fn reserve_slot(&mut self, partitions: usize, principal: &Rc<Principal>, now: Instant) -> bool {
        if self.slots.len() < self.slots_max {
            return true;
        }
        let smaller = self
            .by_size
            .range(..(partitions, i32::MIN))
            .map(|(_, id)| *id)
            .find(|id| self.slots[id].owner == *principal);
        let Some(id) = self.stale_session(now).or(smaller) else { return false };
        self.evict(id);
        true
    }

    fn stale_session(&self, now: Instant) -> Option<i32> {
        self.by_last_use.first().filter(|(last_used, _)| now - *last_used > EVICTION_AGE).map(|(_, id)| *id)
    }

    fn evict(&mut self, id: i32) {
        self.remove(id);
        self.evictions.increment();
    }

    fn insert(&mut self, id: i32, slot: Slot) {
        self.by_last_use.insert((slot.last_used, id));
        if slot.last_used - slot.created_at > EVICTION_AGE {
            self.by_size.insert((slot.partitions, id));
        }
        self.partitions += slot.partitions;
        self.slots.insert(id, slot);
        self.publish_metrics();
    }

    fn remove(&mut self, id: i32) -> Option<Slot> {
        let slot = self.slots.remove(&id)?;
        self.by_last_use.remove(&(slot.last_used, id));
        self.by_size.remove(&(slot.partitions, id));
        self.partitions -= slot.partitions;
        self.publish_metrics();
        Some(slot)
    }

    fn publish_metrics(&self) {
        self.sessions_gauge.set(to_gauge_value(self.slots.len()));
        self.partitions_gauge.set(to_gauge_value(self.partitions));
    }
}

/// Returns whether a request lists all of its partitions, rather than the changes to a session.
pub fn is_full_fetch(request: &FetchView) -> bool {
    matches!(request.session_epoch(), INITIAL_EPOCH | FINAL_EPOCH)
}

/// Returns whether a request neither asks for a session nor closes one.
pub fn is_sessionless_fetch(request: &FetchView) -> bool {
    request.session_epoch() == FINAL_EPOCH && request.session_id() == NO_SESSION_ID
}
