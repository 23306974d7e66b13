//! The state and request handling of a simulated bucket.
//!
//! Random values are drawn from the bucket's seed in call order and the caller supplies the time, so a seed replays
//! exactly.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_io::Instant;
use sakia_io::sim::Random;
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::{CONNECTION_IDLE_MAX, LIST_KEYS_MAX};
use sakia_remote::profile::{RequestGate, RoutineError, StoreProfile};
use sakia_remote::request::{CreateOnly, More, Put};
use usize_cast::IntoUsize;

use super::{Availability, Faults, ListedObject, Listing, RequestCounts, StoreError, Verb};

/// The extra latency of a stalled attempt.
const STALL: Duration = Duration::from_secs(1);

/// The TCP and TLS handshakes with a real store.
const HANDSHAKES: Duration = Duration::from_millis(3);

pub(super) struct Object {
    pub(super) bytes: Bytes,
    pub(super) modified_ms: i64,
}

#[derive(Default)]
pub(super) struct Client {
    /// The start time of the client's most recent request.
    last_request_at: Option<Instant>,
    /// The number of PUTs in flight.
    puts: usize,
    /// The peak number of PUTs in flight since this value was last read.
    puts_max: usize,
    requests: BTreeMap<Verb, RequestCounts>,
}

impl Client {
    pub(super) fn take_puts_max(&mut self) -> usize {
        std::mem::replace(&mut self.puts_max, self.puts)
    }

    pub(super) fn requests(&self, verb: Verb) -> RequestCounts {
        self.requests.get(&verb).copied().unwrap_or_default()
    }
}

pub(super) struct State {
    pub(super) objects: BTreeMap<ObjectKey, Object>,
    pub(super) clients: BTreeMap<Arc<str>, Client>,
    pub(super) faults: Faults,
    profile: StoreProfile,
    gate: RequestGate,
    random: Random,
    /// The position of the bit that was flipped in the last corrupt response.
    last_flipped_bit: Option<u64>,
}

pub(super) struct BucketResponse<T> {
    pub(super) result: Result<T, StoreError>,
    pub(super) response_lost: bool,
}

impl State {
    pub(super) fn new(seed: u64, profile: StoreProfile) -> Self {
        Self {
            objects: BTreeMap::new(),
            clients: BTreeMap::new(),
            faults: Faults::default(),
            gate: RequestGate::new(&profile),
            profile,
            random: Random::seeded(seed),
            last_flipped_bit: None,
        }
    }

    /// Flips another bit than the last time, because readers take two equal responses for the stored bytes.
    fn flip_bit(&mut self, bytes: &Bytes, random: u64) -> Bytes {
        let bits = super::length(bytes) * 8;
        let drawn = random % bits;
        let bit = if self.last_flipped_bit == Some(drawn) { (drawn + 1) % bits } else { drawn };
        self.last_flipped_bit = Some(bit);
        let mut flipped = BytesMut::from(&bytes[..]);
        flipped[(bit / 8).into_usize()] ^= 1 << (bit % 8);
        flipped.freeze()
    }

    fn hits(&mut self, per_mille: u32) -> bool {
        per_mille > 0 && self.random.ratio(u64::from(per_mille), 1000)
    }

    pub(super) fn draw_latency(&mut self, verb: Verb, bytes: u64) -> Duration {
        let mut latency = self.profile.draw_latency(verb, bytes, || self.random.next_u64());
        if self.profile.faults.is_none() {
            // Requests overtake each other on an ideal store too.
            let thousandths = u32::try_from(self.random.within(800..1601)).expect("below 1601");
            latency = latency * thousandths / 1000;
        }
        let stall = if self.hits(self.faults.stalls_per_mille) { STALL } else { Duration::ZERO };
        latency + self.faults.extra_latency + stall
    }

    /// Records the start of a request and returns the extra latency for connecting, if the client needs a new
    /// connection.
    pub(super) fn begin(&mut self, client: &Arc<str>, verb: Verb, now: Instant) -> Duration {
        let client = self.clients.entry(client.clone()).or_default();
        if verb == Verb::Put {
            client.puts += 1;
            client.puts_max = client.puts_max.max(client.puts);
        }
        client.requests.entry(verb).or_default().sent += 1;
        let before = client.last_request_at.replace(now);
        let idle = before.map_or(Duration::MAX, |before| now - before);
        let Some(routine) = self.profile.faults else {
            return if idle < CONNECTION_IDLE_MAX { Duration::ZERO } else { self.faults.connect_latency };
        };
        let sent: u64 = client.requests.values().map(|counts| counts.sent).sum();
        let is_connected = idle < routine.idle_timeout && !sent.is_multiple_of(routine.requests_per_connection);
        if is_connected { Duration::ZERO } else { HANDSHAKES + self.faults.connect_latency }
    }

    pub(super) fn end(&mut self, client: &Arc<str>, verb: Verb) {
        if verb == Verb::Put
            && let Some(client) = self.clients.get_mut(client)
        {
            client.puts -= 1;
        }
    }

    /// Executes a request, subject to injected faults. Returns `None` if the request never reaches the bucket.
    pub(super) fn execute<T>(
        &mut self,
        client: &str,
        counted_as: &str,
        verb: Verb,
        now: Instant,
        apply: impl FnOnce(&mut Self) -> Result<T, StoreError>,
    ) -> Option<BucketResponse<T>> {
        if self.faults.availability == Availability::Down || self.faults.partitioned_clients.contains(client) {
            return None;
        }
        if let Err(error) = self.admit(verb, now) {
            return Some(BucketResponse { result: Err(error), response_lost: false });
        }
        let result = apply(self);
        if let Some(client) = self.clients.get_mut(counted_as) {
            client.requests.entry(verb).or_default().executed += 1;
        }
        let response_lost = verb == Verb::Put && self.loses_put_response();
        Some(BucketResponse { result, response_lost })
    }

    fn admit(&mut self, verb: Verb, now: Instant) -> Result<(), StoreError> {
        if self.faults.availability == Availability::Denied {
            return Err(StoreError::Rejected { reason: "403 AccessDenied".to_owned() });
        }
        let admitted = if self.hits(self.faults.slow_downs_per_mille) {
            Err(RoutineError::SlowDown)
        } else {
            self.gate.admit(verb, now.as_duration(), || self.random.next_u64())
        };
        admitted.map_err(|error| match error {
            RoutineError::SlowDown => StoreError::Transient { reason: "503 SlowDown".to_owned() },
            RoutineError::Internal => StoreError::Unknown { reason: "500 InternalError".to_owned(), timed_out: false },
        })
    }

    fn loses_put_response(&mut self) -> bool {
        if self.faults.next_lost_put_responses > 0 {
            self.faults.next_lost_put_responses -= 1;
            return true;
        }
        self.hits(self.faults.lost_put_responses_per_mille)
    }

    pub(super) fn put(&mut self, put: Put, modified_ms: i64) -> Result<(), StoreError> {
        if put.create_only == CreateOnly::Yes {
            if self.faults.next_conflicts > 0 {
                self.faults.next_conflicts -= 1;
                return Err(StoreError::Conflict);
            }
            if self.objects.contains_key(&put.key) {
                return Err(StoreError::AlreadyExists);
            }
        }
        // Copy the bytes, as a network would, so that the bucket never shares memory with a writer.
        let bytes = Bytes::from(put.parts.concat());
        self.objects.insert(put.key, Object { bytes, modified_ms });
        Ok(())
    }

    pub(super) fn get(&mut self, key: &ObjectKey, range: Range<u64>) -> Result<Bytes, StoreError> {
        if self.faults.hidden.contains(key) {
            return Err(StoreError::NotFound);
        }
        let short = self.hits(self.faults.short_gets_per_mille);
        let flipped = self.hits(self.faults.corrupt_gets_per_mille).then(|| self.random.next_u64());
        let object = &self.objects.get(key).ok_or(StoreError::NotFound)?.bytes;
        let length = super::length(object);
        if range.end > length {
            return Err(StoreError::OutOfRange { requested: range.end, length: Some(length) });
        }
        if short {
            return Err(StoreError::InvalidResponse { reason: "response body is one byte too short".to_owned() });
        }
        let requested = object.slice(range.start.into_usize()..range.end.into_usize());
        Ok(flipped.map_or(requested.clone(), |random| self.flip_bit(&requested, random)))
    }

    pub(super) fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Listing {
        let from = ObjectKey::new(prefix);
        let mut names = self
            .objects
            .range(from..)
            .take_while(|(key, _)| key.as_str().starts_with(prefix))
            .filter(|(key, _)| after.is_none_or(|after| *key > after));
        let objects: Vec<_> = names
            .by_ref()
            .take(LIST_KEYS_MAX)
            .map(|(key, object)| ListedObject {
                key: key.clone(),
                length: super::length(&object.bytes),
                modified_ms: object.modified_ms,
            })
            .collect();
        Listing { objects, more: if names.next().is_some() { More::Yes } else { More::No } }
    }
}
