//! Bounds the number and the lifetime of the connections that have not authenticated yet.
//!
//! At the limit, a new connection evicts the oldest one of the address that has the most. Stalled connections
//! therefore cannot lock out new ones, and a flood from one address evicts only its own.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::{Either, either};
use sakia_io::timeout;

/// The time within which a client must complete the TLS handshake and SASL.
pub(crate) const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of unauthenticated connections per shard. Each holds at most 64 KiB.
pub(crate) const UNAUTHENTICATED_MAX: usize = 1024;

/// The reason that a connection was closed before it had authenticated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AbortReason {
    #[error("the client did not complete its authentication within {} s", AUTHENTICATION_TIMEOUT.as_secs())]
    TimedOut,
    #[error("too many connections are waiting to authenticate, and this was the oldest from the busiest address")]
    Evicted,
}

struct Entry {
    listener: String,
    evicted: Notify,
}

type Connections = BTreeMap<u64, Rc<Entry>>;

/// The connections of one shard that are authenticating.
pub struct UnauthenticatedConnections {
    capacity: usize,
    /// No inner map is empty.
    by_address: RefCell<BTreeMap<IpAddr, Connections>>,
}

impl Default for UnauthenticatedConnections {
    fn default() -> Self {
        Self::with_capacity(UNAUTHENTICATED_MAX)
    }
}

impl UnauthenticatedConnections {
    pub fn with_capacity(capacity: usize) -> Self {
        Self { capacity, by_address: RefCell::default() }
    }

    /// Runs the authentication of the connection `id`, unless it takes too long or is evicted.
    ///
    /// # Errors
    /// Returns why `authentication` was dropped. The caller must close the connection.
    pub async fn run<T>(
        &self,
        listener: &str,
        address: IpAddr,
        id: u64,
        authentication: impl Future<Output = T>,
    ) -> Result<T, AbortReason> {
        if self.by_address.borrow().values().map(BTreeMap::len).sum::<usize>() >= self.capacity {
            self.evict(|connections| Some((connections.len(), *connections.keys().next()?)));
        }
        let entry = Rc::new(Entry { listener: listener.to_owned(), evicted: Notify::default() });
        self.by_address.borrow_mut().entry(address).or_default().insert(id, entry.clone());
        let result = timeout(AUTHENTICATION_TIMEOUT, either(authentication, entry.evicted.wait())).await;
        self.remove(address, id);
        match result {
            Ok(Either::Left(output)) => Ok(output),
            Ok(Either::Right(())) => Err(AbortReason::Evicted),
            Err(_) => Err(AbortReason::TimedOut),
        }
    }

    /// Evicts one connection of the listeners whose names `is_eligible` accepts. Returns `false` if they have none. The
    /// connection closes when its task next runs.
    pub(crate) fn evict_one(&self, is_eligible: impl Fn(&str) -> bool) -> bool {
        self.evict(|connections| {
            let mut ids = connections.iter().filter(|(_, entry)| is_eligible(&entry.listener)).map(|(id, _)| *id);
            let oldest = ids.next()?;
            Some((1 + ids.count(), oldest))
        })
    }

    /// Evicts the oldest candidate of the address that has the most. `candidates` returns their number and the ID of
    /// the oldest.
    fn evict(&self, candidates: impl Fn(&Connections) -> Option<(usize, u64)>) -> bool {
        let rank = |(address, connections): (&IpAddr, &Connections)| {
            candidates(connections).map(|(count, oldest)| (count, Reverse(oldest), *address))
        };
        let victim = self.by_address.borrow().iter().filter_map(rank).max();
        let Some(entry) = victim.and_then(|(_, Reverse(id), address)| self.remove(address, id)) else { return false };
        entry.evicted.notify();
        true
    }

    fn remove(&self, address: IpAddr, id: u64) -> Option<Rc<Entry>> {
        let mut by_address = self.by_address.borrow_mut();
        let connections = by_address.get_mut(&address)?;
        let removed = connections.remove(&id);
        if connections.is_empty() {
            by_address.remove(&address);
        }
        removed
    }
}
