//! Resolves host names, and falls back on their last known addresses while the name service is slow or down.
//!
//! Every connection attempt asks the name service, so a healthy one alone decides where a name points. The cache only
//! bridges its failures. See docs/design/connections.md.
//!
//! # Invariants
//! - A name has at most one lookup in flight, which all callers share.
//! - A lookup runs to its end and updates the cache, even if no caller waits for it any more. A series of attempts
//!   with short timeouts therefore succeeds as soon as one lookup has.
//! - The addresses of a name change only after a successful lookup, or if the name certainly does not exist.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use crate::executor::current;
use crate::instant::Instant;
use crate::linux;
use crate::log_rate_limiter::LogRateLimiter;
use crate::oneshot::{OneshotReceiver, OneshotSender, oneshot};
use crate::sync::select::{Either, either};

/// How long after the start of a lookup callers wait for it, if they could use the last known addresses instead.
const FALLBACK_DELAY: Duration = Duration::from_millis(100);

/// The age of the latest lookup at which [`Resolver::prefetch`] starts another. Java caches addresses for as long.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// A lookup that takes this long is logged.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);

/// The maximum number of cached names. At the limit, the one whose latest lookup is the oldest is evicted.
const NAMES_MAX: usize = 4096;

/// A cache of addresses in front of a name service. Clones share the cache, and any thread may use it.
#[derive(Clone)]
pub struct Resolver {
    cache: Arc<Mutex<Cache>>,
    clock: fn() -> Instant,
    /// Hands a lookup to the name service, which must finish it eventually.
    start_lookup: Arc<dyn Fn(Lookup) + Send + Sync>,
}

/// The addresses of a host.
#[derive(Debug)]
pub struct Resolution {
    /// At least one address, in the order in which to try them.
    pub addresses: Vec<SocketAddr>,
    /// Whether these are only the last known addresses, because the lookup was slow or has failed.
    pub is_stale: bool,
}

#[derive(Default)]
struct Cache {
    entries: BTreeMap<String, Entry>,
    warnings: LogRateLimiter,
}

/// At least one address, all with port 0. The error is `NotFound` if the name does not exist.
type LookupResult = io::Result<Vec<SocketAddr>>;

#[derive(Default)]
struct Entry {
    /// The result of the latest successful lookup. It is empty until there is one.
    addresses: Vec<SocketAddr>,
    /// The address that accepted a connection when those before it did not.
    preferred: Option<IpAddr>,
    /// When the latest lookup began.
    started_at: Instant,
    /// The callers of the lookup in flight, or `None` if there is no such lookup.
    waiters: Option<Vec<OneshotSender<LookupResult>>>,
    /// Whether the latest finished lookup took longer than [`FALLBACK_DELAY`], so that waiting is pointless.
    was_late: bool,
}

/// A lookup in flight, which the name service holds.
pub(crate) struct Lookup {
    host: String,
    cache: Arc<Mutex<Cache>>,
}

/// One caller's share in a lookup.
struct Query {
    result: OneshotReceiver<LookupResult>,
    known: Vec<SocketAddr>,
    /// How long to wait for `result` before using `known`, or `None` if no address is known.
    wait: Option<Duration>,
}

impl Resolver {
    pub(crate) fn new(clock: fn() -> Instant, start_lookup: impl Fn(Lookup) + Send + Sync + 'static) -> Self {
        Self { cache: Arc::default(), clock, start_lookup: Arc::new(start_lookup) }
    }

    /// Returns the resolver of the process, which uses `getaddrinfo`. It is for code that does not run on a shard.
    pub fn system() -> &'static Self {
        static SYSTEM: LazyLock<Resolver> = LazyLock::new(|| Resolver::new(linux::monotonic_now, linux::start_lookup));
        &SYSTEM
    }

    /// Returns the resolver of the current shard. In production, this is [`Self::system`].
    pub fn current() -> Self {
        current().driver(|driver| driver.resolver())
    }

    /// Returns the addresses of `host`, a host name or IP address. `sleep` is the timer of the caller's runtime.
    ///
    /// # Errors
    /// The error of the lookup, if no address is known or the name no longer exists.
    pub async fn resolve<S: Future>(
        &self,
        host: &str,
        port: u16,
        sleep: impl FnOnce(Duration) -> S,
    ) -> io::Result<Resolution> {
        let mut query = self.query(host);
        let result = match query.wait {
            None => (&mut query.result).await,
            Some(wait) => match either(&mut query.result, sleep(wait)).await {
                Either::Left(result) => result,
                Either::Right(_) => None,
            },
        };
        query.into_resolution(result, port)
    }

    /// Like [`Self::resolve`], but blocks the thread, for at most `limit`. It must not be called on a shard.
    ///
    /// # Errors
    /// The error of the lookup or `TimedOut`, if no address is known or the name no longer exists.
    pub fn resolve_blocking(&self, host: &str, port: u16, limit: Duration) -> io::Result<Resolution> {
        let mut query = self.query(host);
        let deadline = (self.clock)() + query.wait.map_or(limit, |wait| wait.min(limit));
        let waker = Waker::from(Arc::new(ThreadWaker(std::thread::current())));
        let result = loop {
            if let Poll::Ready(result) = Pin::new(&mut query.result).poll(&mut Context::from_waker(&waker)) {
                break result;
            }
            let remaining = deadline - (self.clock)();
            if remaining.is_zero() {
                break None;
            }
            std::thread::park_timeout(remaining);
        };
        query.into_resolution(result, port)
    }

    /// Looks `host` up in the background, unless that was done recently, so that a later connection need not wait.
    pub fn prefetch(&self, host: &str) {
        let now = (self.clock)();
        let is_recent = lock(&self.cache).entries.get(host).is_some_and(|it| now - it.started_at < REFRESH_INTERVAL);
        if !is_recent {
            drop(self.query(host));
        }
    }

    /// Puts `address` first from now on, because it has accepted a connection when an earlier address did not.
    pub fn prefer(&self, host: &str, address: IpAddr) {
        if let Some(entry) = lock(&self.cache).entries.get_mut(host) {
            entry.preferred = Some(address);
            entry.sort_addresses();
        }
    }

    /// Returns the result of a lookup, however long it takes, without falling back on the last known addresses.
    pub(crate) async fn look_up(&self, host: &str) -> Option<LookupResult> {
        self.query(host).result.await
    }

    /// Joins the lookup of `host` that is in flight, or starts one.
    fn query(&self, host: &str) -> Query {
        let (sender, result) = oneshot();
        if let Ok(address) = host.parse::<IpAddr>() {
            let _ = sender.send(Ok(vec![SocketAddr::new(address, 0)]));
            return Query { result, known: Vec::new(), wait: None };
        }
        let now = (self.clock)();
        let mut cache = lock(&self.cache);
        let entry = cache.entry(host);
        let is_first_waiter = entry.waiters.is_none();
        if is_first_waiter {
            entry.started_at = now;
        }
        let waiters = entry.waiters.get_or_insert_default();
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(sender);
        let known = entry.addresses.clone();
        let wait = if entry.was_late { Duration::ZERO } else { entry.started_at + FALLBACK_DELAY - now };
        drop(cache);
        if is_first_waiter {
            (self.start_lookup)(Lookup { host: host.to_owned(), cache: Arc::clone(&self.cache) });
        }
        Query { result, wait: (!known.is_empty()).then_some(wait), known }
    }
}

impl Query {
    /// `result` is `None` if the lookup has not finished in time.
    fn into_resolution(self, result: Option<LookupResult>, port: u16) -> io::Result<Resolution> {
        let mut resolution = match result {
            Some(Ok(addresses)) => Resolution { addresses, is_stale: false },
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => return Err(error),
            _ if !self.known.is_empty() => Resolution { addresses: self.known, is_stale: true },
            Some(Err(error)) => return Err(error),
            None => return Err(io::Error::new(io::ErrorKind::TimedOut, "the lookup of the host name timed out")),
        };
        resolution.addresses.iter_mut().for_each(|address| address.set_port(port));
        Ok(resolution)
    }
}

impl Cache {
    fn entry(&mut self, host: &str) -> &mut Entry {
        if self.entries.len() >= NAMES_MAX
            && !self.entries.contains_key(host)
            && let Some((oldest, _)) = self.entries.iter().min_by_key(|(_, entry)| entry.started_at)
        {
            let oldest = oldest.clone();
            self.entries.remove(&oldest);
        }
        self.entries.entry(host.to_owned()).or_default()
    }
}

impl Entry {
    fn sort_addresses(&mut self) {
        self.addresses.sort_by_key(|address| Some(address.ip()) != self.preferred);
    }
}

impl Lookup {
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// Records the name service's response, and passes it to the callers that still wait.
    pub(crate) fn finish(self, response: io::Result<Vec<SocketAddr>>, now: Instant) {
        let host = self.host.as_str();
        let mut cache = lock(&self.cache);
        let Some(entry) = cache.entries.get_mut(host) else { return };
        let elapsed = now - entry.started_at;
        entry.was_late = elapsed > FALLBACK_DELAY;
        let error = match response {
            Ok(addresses) if addresses.is_empty() => Some(io::Error::other(format!("{host} has no address"))),
            Ok(addresses) => {
                entry.addresses = addresses;
                entry.sort_addresses();
                None
            }
            Err(error) => {
                if error.kind() == io::ErrorKind::NotFound {
                    entry.addresses.clear();
                }
                Some(error)
            }
        };
        let addresses = entry.addresses.clone();
        let waiters = entry.waiters.take().unwrap_or_default();
        // Without known addresses, the callers get the error and report it.
        let is_degraded = if error.is_some() { !addresses.is_empty() } else { elapsed >= SLOW_LOOKUP };
        let should_warn = is_degraded && cache.warnings.record(1, now.as_duration()).is_some();
        drop(cache);
        if should_warn {
            tracing::warn!(
                host,
                ?elapsed,
                error = error.as_ref().map(tracing::field::display),
                "a DNS lookup was slow or has failed; using the last known addresses. Check the name servers in \
                 /etc/resolv.conf"
            );
        }
        for waiter in waiters {
            let _ = waiter.send(match &error {
                None => Ok(addresses.clone()),
                Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
    }
}

fn lock(cache: &Mutex<Cache>) -> MutexGuard<'_, Cache> {
    // A panic cannot leave an entry inconsistent, so poisoning is ignored.
    cache.lock().unwrap_or_else(PoisonError::into_inner)
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)), 9092);

    /// Returns a resolver whose lookups the test finishes.
    fn resolver() -> (Resolver, mpsc::Receiver<Lookup>) {
        let (sender, lookups) = mpsc::channel();
        (Resolver::new(linux::monotonic_now, move |lookup| sender.send(lookup).unwrap()), lookups)
    }

    #[test]
    fn attempts_share_a_lookup_that_outlives_them() {
        let (resolver, lookups) = resolver();
        for _ in 0..10 {
            let error = resolver.resolve_blocking("host", 9092, Duration::ZERO).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
        assert_eq!(lock(&resolver.cache).entries["host"].waiters.as_ref().unwrap().len(), 1);
        lookups.recv().unwrap().finish(Ok(vec![ADDRESS]), linux::monotonic_now());
        assert!(lookups.try_recv().is_err());
        let resolution = resolver.resolve_blocking("host", 9092, Duration::MAX).unwrap();
        assert_eq!((resolution.addresses, resolution.is_stale), (vec![ADDRESS], true));
    }

    #[test]
    fn blocked_thread_wakes_up_for_the_result() {
        let (resolver, lookups) = resolver();
        std::thread::spawn(move || lookups.recv().unwrap().finish(Ok(vec![ADDRESS]), linux::monotonic_now()));
        let resolution = resolver.resolve_blocking("host", 9092, Duration::MAX).unwrap();
        assert_eq!((resolution.addresses, resolution.is_stale), (vec![ADDRESS], false));
    }

    #[test]
    fn name_is_forgotten_only_if_it_does_not_exist() {
        use io::ErrorKind::{NotFound, Other};
        let cases = [(NotFound, Duration::ZERO, false), (NotFound, SLOW_LOOKUP, false), (Other, Duration::ZERO, true)];
        for (kind, elapsed, is_kept) in cases {
            let (sender, lookups) = mpsc::channel();
            let resolver = Resolver::new(|| Instant::START, move |lookup| sender.send(lookup).unwrap());
            resolver.prefetch("host");
            lookups.recv().unwrap().finish(Ok(vec![ADDRESS]), Instant::START);
            let mut query = resolver.query("host");
            lookups.recv().unwrap().finish(Err(kind.into()), Instant::START + elapsed);
            let Poll::Ready(result) = Pin::new(&mut query.result).poll(&mut Context::from_waker(Waker::noop())) else {
                panic!("the lookup has finished");
            };
            assert_eq!(query.into_resolution(result, 9092).is_ok(), is_kept, "{kind:?} after {elapsed:?}");
            assert_eq!(resolver.resolve_blocking("host", 9092, Duration::ZERO).is_ok(), is_kept);
        }
    }

    #[test]
    fn cache_is_bounded() {
        let (resolver, _lookups) = resolver();
        (0..=NAMES_MAX).for_each(|number| resolver.prefetch(&format!("host-{number}")));
        let cache = lock(&resolver.cache);
        assert_eq!(cache.entries.len(), NAMES_MAX);
        assert!(!cache.entries.contains_key("host-0"));
    }
}
