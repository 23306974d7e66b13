//! The memory budget for the requests of a whole process (`queued.max.request.bytes`).
//!
//! A connection reserves a receive buffer here before it allocates it, and does not read its socket while it waits. The
//! reservation lasts until the connection has given up the buffer and every slice of it has been dropped, on whichever
//! shard that happens. The lock is therefore taken per buffer, not per request. A connection reuses its buffer where it
//! can, and requests that fit its base buffer need no reservation at all.
//!
//! The budget is split by `RequestClass`, so that one kind of traffic cannot block another. Each class has two pools.
//! Any request can use the general one, for as long as its client takes to send it. The other one is only for requests
//! that have arrived in the socket's buffer, as far as the connection can tell. A client that stalls nevertheless is
//! closed within about two seconds if others wait for that pool.
//!
//! As in Kafka, a pool grants a reservation of any size while it is not exhausted. A request that is larger than its
//! pool therefore still succeeds, and a pool exceeds its capacity by at most one request.
//!
//! # Invariants
//! - A pool has waiters only while it is exhausted. They are served in FIFO order, until a stall reorders them.
//! - A connection that waits holds no reservation other than a read-ahead buffer, and those take at most two thirds of
//!   a pool. Waiting connections can therefore never hold all the memory that they are waiting for.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sakia_io::{OneshotSender, oneshot};
use sakia_protocol::api::ApiKey;

/// Requests above this size are [`RequestClass::Large`]. It is twice the default `max.request.size` of Kafka's clients.
pub(crate) const REGULAR_REQUEST_BYTES_MAX: usize = 2 << 20;

/// Selects the pool from which a request's memory is reserved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestClass {
    /// Produce and MirrorAppend requests of regular size. They get half of the budget.
    Produce,
    /// All other requests of regular size. They get an eighth of the budget, so that replica fetches and heartbeats are
    /// read even while producers wait.
    Other,
    /// Requests above `REGULAR_REQUEST_BYTES_MAX`. They get the remaining three eighths.
    Large,
    /// Relay requests of any size. Their pool is an eighth as large as the budget, and is not part of it.
    ///
    /// A client's request keeps its memory on the relay until the leader has read the Relay request for it. With one
    /// pool for both, two brokers that relay to each other could each fill it with requests that wait for the other.
    Relay,
}

impl RequestClass {
    pub(crate) fn of(api_key: i16, frame_bytes: usize) -> Self {
        if api_key == ApiKey::Relay.key() {
            Self::Relay
        } else if frame_bytes > REGULAR_REQUEST_BYTES_MAX {
            Self::Large
        } else if api_key == ApiKey::Produce.key() || api_key == ApiKey::MirrorAppend.key() {
            Self::Produce
        } else {
            Self::Other
        }
    }
}

#[derive(Clone)]
struct ClassPools {
    general: Arc<Pool>,
    /// The pool for requests that can be read without waiting for their client.
    arrived: Arc<Pool>,
}

/// The request memory budget. Clones share it, across threads.
#[derive(Clone)]
pub struct RequestMemory {
    produce: ClassPools,
    other: ClassPools,
    large: ClassPools,
    relay: ClassPools,
    /// The bytes that were reserved through this handle and its clones.
    account: Arc<AtomicUsize>,
}

impl RequestMemory {
    /// Creates a budget of `capacity_bytes`, which may be less than the size of one request.
    pub fn new(capacity_bytes: usize) -> Self {
        let pool = |sixteenths: usize| Pool::new(capacity_bytes / 16 * sixteenths);
        let pools = |general, arrived| ClassPools { general: pool(general), arrived: pool(arrived) };
        Self {
            produce: pools(6, 2),
            other: pools(1, 1),
            large: pools(4, 2),
            relay: pools(1, 1),
            account: Arc::default(),
        }
    }

    /// Returns a handle to the same budget that counts its own reservations, for use by one shard.
    pub fn for_shard(&self) -> Self {
        Self { account: Arc::default(), ..self.clone() }
    }

    /// Returns the part of [`Self::used_bytes`] that was reserved through this handle and its clones.
    pub fn used_bytes_of_shard(&self) -> usize {
        self.account.load(Ordering::Relaxed)
    }

    pub fn used_bytes(&self) -> usize {
        let classes = [&self.produce, &self.other, &self.large, &self.relay];
        classes.iter().map(|pools| pools.general.lock().used_bytes + pools.arrived.lock().used_bytes).sum()
    }

    fn pools(&self, class: RequestClass) -> &ClassPools {
        match class {
            RequestClass::Produce => &self.produce,
            RequestClass::Other => &self.other,
            RequestClass::Large => &self.large,
            RequestClass::Relay => &self.relay,
        }
    }

    /// Reserves `bytes`, waiting while the general pool of `class` is exhausted. This method is cancel safe.
    pub(crate) async fn reserve(&self, class: RequestClass, bytes: usize) -> Reservation {
        self.pools(class).general.reserve(bytes, &self.account, None).await
    }

    /// Like [`Self::reserve`], for a request that is in the socket's buffer.
    pub(crate) async fn reserve_for_arrived(&self, class: RequestClass, bytes: usize) -> Reservation {
        self.pools(class).arrived.reserve(bytes, &self.account, None).await
    }

    /// Returns whether `reservation` came from [`Self::reserve_for_arrived`] for `class`.
    pub(crate) fn is_for_arrived(&self, class: RequestClass, reservation: &Reservation) -> bool {
        reservation.is_from(&self.pools(class).arrived)
    }

    /// Reserves a producer's read-ahead buffer, unless more than two thirds of the pool would then be in use.
    pub(crate) fn try_reserve_read_ahead(&self, bytes: usize) -> Option<Reservation> {
        let pool = &self.produce.general;
        let mut state = pool.lock();
        let fits = state.used_bytes + bytes <= pool.capacity_bytes / 3 * 2;
        fits.then(|| pool.grant(&mut state, bytes, self.account.clone()))
    }
}

/// A number of bytes that all threads share.
pub(crate) struct Pool {
    capacity_bytes: usize,
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    used_bytes: usize,
    waiters: VecDeque<Waiter>,
    next_ticket: u64,
}

struct Waiter {
    /// The position of the waiter in the order of arrival.
    ticket: u64,
    client: Option<IpAddr>,
    bytes: usize,
    account: Arc<AtomicUsize>,
    grant: OneshotSender<Reservation>,
}

impl Pool {
    pub(crate) fn new(capacity_bytes: usize) -> Arc<Self> {
        Arc::new(Self { capacity_bytes: capacity_bytes.max(1), state: Mutex::default() })
    }

    /// Reserves `bytes` and adds them to `account`, waiting while the pool is exhausted. This method is cancel safe.
    ///
    /// `client` matters only to [`Self::reorder_waiters`].
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        bytes: usize,
        account: &Arc<AtomicUsize>,
        client: Option<IpAddr>,
    ) -> Reservation {
        let granted = {
            let mut state = self.lock();
            if state.used_bytes < self.capacity_bytes {
                return self.grant(&mut state, bytes, account.clone());
            }
            // Cancelled waiters are removed before the queue grows, so the number of connections bounds its size.
            if state.waiters.len() == state.waiters.capacity() {
                state.waiters.retain(|waiter| !waiter.grant.is_closed());
            }
            let (grant, granted) = oneshot();
            let ticket = state.next_ticket;
            state.next_ticket += 1;
            state.waiters.push_back(Waiter { ticket, client, bytes, account: account.clone(), grant });
            granted
        };
        granted.await.expect("the pool outlives its waiters")
    }

    /// Counts memory that is in use already, even if the pool is exhausted.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize, account: &Arc<AtomicUsize>) -> Reservation {
        self.grant(&mut self.lock(), bytes, account.clone())
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.lock().used_bytes >= self.capacity_bytes
    }

    /// Reorders the queue after a holder has stalled, because each of the waiters that came with it may stall too.
    ///
    /// The clients with the fewest waiters go first, and among those the newest waiters. Later ones join at the back.
    pub(crate) fn reorder_waiters(&self) {
        let waiters = &mut self.lock().waiters;
        waiters.retain(|waiter| !waiter.grant.is_closed());
        let mut counts: BTreeMap<Option<IpAddr>, usize> = BTreeMap::new();
        for waiter in &*waiters {
            *counts.entry(waiter.client).or_default() += 1;
        }
        waiters.make_contiguous().sort_by_cached_key(|waiter| (counts[&waiter.client], Reverse(waiter.ticket)));
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        // No caller code runs under this lock, so poisoning is ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn grant(self: &Arc<Self>, state: &mut PoolState, bytes: usize, account: Arc<AtomicUsize>) -> Reservation {
        state.used_bytes += bytes;
        account.fetch_add(bytes, Ordering::Relaxed);
        Reservation { pool: self.clone(), bytes, account }
    }

    fn release(self: &Arc<Self>, bytes: usize) {
        let mut grants = Vec::new();
        let mut state = self.lock();
        state.used_bytes -= bytes;
        while state.used_bytes < self.capacity_bytes
            && let Some(waiter) = state.waiters.pop_front()
        {
            if !waiter.grant.is_closed() {
                grants.push((waiter.grant, self.grant(&mut state, waiter.bytes, waiter.account)));
            }
        }
        // A waiter may still be cancelled. Its reservation is then dropped, which takes the lock again.
        drop(state);
        for (grant, reservation) in grants {
            let _ = grant.send(reservation);
        }
    }
}

/// Bytes of a [`Pool`], which are released when the reservation is dropped on any thread.
pub(crate) struct Reservation {
    pool: Arc<Pool>,
    bytes: usize,
    account: Arc<AtomicUsize>,
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    pub(crate) fn is_from(&self, pool: &Arc<Pool>) -> bool {
        Arc::ptr_eq(&self.pool, pool)
    }

    /// Changes the size of the reservation without waiting.
    pub(crate) fn resize(&mut self, bytes: usize) {
        *self = self.pool.charge(bytes, &self.account);
    }

    /// Returns whether any connection is waiting for the pool of this reservation.
    pub(crate) fn has_waiters(&self) -> bool {
        self.pool.lock().waiters.iter().any(|waiter| !waiter.grant.is_closed())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.account.fetch_sub(self.bytes, Ordering::Relaxed);
        self.pool.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll(future: Pin<&mut impl Future<Output = Reservation>>) -> Option<Reservation> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(reservation) => Some(reservation),
            Poll::Pending => None,
        }
    }

    #[test]
    fn relay_request_does_not_wait_for_the_produce_requests_that_wait_for_it() {
        let memory = RequestMemory::new(800);
        for bytes in [5000, 2 * REGULAR_REQUEST_BYTES_MAX] {
            let reserve = |key: ApiKey| poll(pin!(memory.reserve(RequestClass::of(key.key(), bytes), bytes)));
            let _waiting_for_window = reserve(ApiKey::Produce).unwrap();
            assert!(reserve(ApiKey::Produce).is_none());
            assert!(reserve(ApiKey::Relay).is_some());
        }
    }

    #[test]
    fn exhausted_pool_serves_waiters_in_order_and_skips_cancelled_ones() {
        let memory = RequestMemory::new(800);
        let reserve = |bytes| Box::pin(memory.reserve(RequestClass::Large, bytes));
        let oversized = poll(reserve(5000).as_mut()).expect("a request may be larger than the whole budget");
        let mut waiters = [100, 300, 1].map(reserve);
        assert!(waiters.iter_mut().all(|waiter| poll(waiter.as_mut()).is_none()) && oversized.has_waiters());
        let [cancelled, mut second, mut third] = waiters;
        drop((cancelled, oversized));
        assert!(poll(third.as_mut()).is_none(), "the second waiter has exhausted the pool");
        drop(poll(second.as_mut()).unwrap());
        assert_eq!(memory.used_bytes(), 1);
        drop(third);
        assert_eq!(memory.used_bytes(), 0, "a grant that was never claimed is released");
    }

    #[test]
    fn stall_puts_clients_with_few_waiters_first_and_then_the_newest_waiters() {
        let pool = Pool::new(1);
        let account = Arc::default();
        let mut holder = pool.charge(1, &account);
        let reserve = |host: u8| Box::pin(pool.reserve(1, &account, Some(IpAddr::from([10, 0, 0, host]))));
        let mut waiters = [1, 2, 1, 1].map(reserve);
        assert!(waiters.iter_mut().all(|waiter| poll(waiter.as_mut()).is_none()));
        for next in [1, 3, 2, 0] {
            pool.reorder_waiters();
            drop(holder);
            holder = poll(waiters[next].as_mut()).expect("this waiter is next");
        }
        assert!(!holder.has_waiters());
    }

    #[test]
    fn reservation_counts_for_the_shard_that_waited_for_it() {
        let memory = RequestMemory::new(800);
        let shards = [memory.for_shard(), memory.for_shard()];
        let used = || shards.each_ref().map(RequestMemory::used_bytes_of_shard);
        let first = poll(pin!(shards[0].reserve(RequestClass::Large, 500))).unwrap();
        let mut waiting = pin!(shards[1].reserve(RequestClass::Large, 70));
        assert!(poll(waiting.as_mut()).is_none());
        assert_eq!(used(), [500, 0]);
        drop(first);
        assert_eq!(used(), [0, 70]);
        drop(poll(waiting));
        assert_eq!(used(), [0, 0]);
    }

    #[test]
    fn read_ahead_buffers_cannot_exhaust_the_pool() {
        let memory = RequestMemory::new(800);
        let buffers: Vec<_> = std::iter::from_fn(|| memory.try_reserve_read_ahead(50)).collect();
        assert_eq!(buffers.len(), 4);
        assert!(poll(pin!(memory.reserve(RequestClass::Produce, 1000))).is_some());
    }
}
