//! Keeps the credentials of a store up to date, off the path of its requests.
//!
//! The first request starts one background task per store, which loads new credentials long before the current ones
//! expire. A failed load is logged and retried with backoff, and the current credentials stay in use meanwhile.
//! Requests wait only for the first credentials, and briefly after the store has rejected the current ones.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use sakia_io::{Backoff, LogRateLimiter};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{info, warn};

use crate::classify::error_chain;

/// The bounds of the time until credentials with an expiry are refreshed.
const REFRESH_DELAY_MIN: Duration = Duration::from_secs(1);
const REFRESH_DELAY_MAX: Duration = Duration::from_mins(15);

/// How often credentials without an expiry are loaded.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum time between attempts after a failure. The backoff starts at [`REFRESH_DELAY_MIN`].
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The time limit of one load, which may run a program or contact several services. Loads run in the background,
/// minutes before the previous credentials expire.
pub(crate) const LOAD_TIMEOUT: Duration = Duration::from_mins(1);

/// The minimum interval between reloads after rejections, which protects the source from a storm of requests.
const REJECTION_INTERVAL: Duration = Duration::from_secs(30);

/// How long after a rejection requests wait for new credentials. The rejection may have had another cause.
const REJECTION_WAIT: Duration = Duration::from_secs(1);

pub(crate) type SourceError = Box<dyn Error + Send + Sync>;

pub(crate) trait CredentialSource: Send + 'static {
    type Credentials: Clone + Send + Sync + 'static;

    /// Returns the time from a successful load until the next one.
    fn reload_delay(expiry: Option<SystemTime>) -> Duration {
        expiry.map_or(RELOAD_INTERVAL, |expiry| refresh_delay(expiry, SystemTime::now()))
    }

    /// Returns credentials and their expiry. If the previous ones were rejected, the source must bypass its caches.
    fn load(
        &mut self,
        was_rejected: bool,
    ) -> impl Future<Output = Result<(Self::Credentials, Option<SystemTime>), SourceError>> + Send;
}

/// There are no valid credentials, because the latest load has failed for this reason.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CredentialsUnavailable(String);

/// Reports to a [`CredentialCache`] that the store may have rejected its credentials.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    /// The time of the latest rejection that has caused a reload.
    latest: Mutex<Option<Instant>>,
    reported: Notify,
}

impl Rejections {
    pub(crate) fn report(&self) {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.is_none_or(|at| at.elapsed() >= REJECTION_INTERVAL) {
            *latest = Some(Instant::now());
            self.reported.notify_one();
        }
    }

    fn latest(&self) -> Option<Instant> {
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct State<C> {
    current: Option<(C, Option<SystemTime>)>,
    /// Why the latest load has failed, if it has.
    failure: Option<CredentialsUnavailable>,
    /// When the latest completed load began.
    attempted_at: Option<Instant>,
}

/// The credentials of one store, which all its threads share.
pub(crate) struct CredentialCache<C> {
    state: watch::Receiver<State<C>>,
    rejections: Arc<Rejections>,
    /// The background task, until the first request spawns it. It ends with the runtime of that request's thread.
    refresh: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
}

impl<C: Clone + Send + Sync + 'static> CredentialCache<C> {
    /// Creates a cache without loading anything. `bucket` names the store in log messages.
    pub(crate) fn new(
        bucket: &str,
        source: impl CredentialSource<Credentials = C>,
        rejections: Arc<Rejections>,
    ) -> Self {
        let (sender, state) = watch::channel(State { current: None, failure: None, attempted_at: None });
        let refresh = run_refresh_loop(bucket.to_owned(), source, sender, Arc::clone(&rejections));
        Self { state, rejections, refresh: Mutex::new(Some(Box::pin(refresh))) }
    }

    pub(crate) async fn get(&self) -> Result<C, CredentialsUnavailable> {
        if let Some(refresh) = self.refresh.lock().unwrap_or_else(PoisonError::into_inner).take() {
            tokio::spawn(refresh);
        }
        let mut state = self.state.clone();
        let _ = state.wait_for(|state| state.attempted_at.is_some()).await;
        if let Some(rejected_at) = self.rejections.latest() {
            let reloaded = state.wait_for(|state| state.attempted_at >= Some(rejected_at));
            let _ = timeout_at(rejected_at + REJECTION_WAIT, reloaded).await;
        }
        let state = state.borrow();
        match (&state.current, &state.failure) {
            // What the source has just issued is used even if the local clock considers it expired.
            (Some((credentials, _)), None) => Ok(credentials.clone()),
            (Some((credentials, expiry)), _) if expiry.is_none_or(|at| at > SystemTime::now()) => {
                Ok(credentials.clone())
            }
            (_, Some(failure)) => Err(failure.clone()),
            (None, None) => Err(CredentialsUnavailable("the store is shutting down".to_owned())),
        }
    }
}

impl<C> fmt::Debug for CredentialCache<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialCache").finish_non_exhaustive()
    }
}

async fn run_refresh_loop<S: CredentialSource>(
    bucket: String,
    mut source: S,
    state: watch::Sender<State<S::Credentials>>,
    rejections: Arc<Rejections>,
) {
    let started_at = Instant::now();
    let failure_log = LogRateLimiter::new(Duration::from_mins(1));
    let mut backoff = Backoff::new(REFRESH_DELAY_MIN, RETRY_BACKOFF_MAX);
    let mut was_rejected = false;
    loop {
        let attempted_at = Some(Instant::now());
        let loaded = timeout(LOAD_TIMEOUT, source.load(was_rejected)).await;
        let loaded = loaded.unwrap_or_else(|_| Err(format!("no credentials arrived within {LOAD_TIMEOUT:?}").into()));
        let delay = match loaded {
            Ok((credentials, expiry)) => {
                let loaded = State { current: Some((credentials, expiry)), failure: None, attempted_at };
                if state.send_replace(loaded).failure.is_some() {
                    info!(bucket, "loaded the credentials of a bucket after earlier failures");
                }
                backoff.reset();
                S::reload_delay(expiry)
            }
            Err(error) => {
                let error = CredentialsUnavailable(error_chain(&*error));
                if let Some(failures) = failure_log.record(1, started_at.elapsed()) {
                    let expiry = state.borrow().current.as_ref().and_then(|(_, expiry)| *expiry);
                    let valid_for_s =
                        expiry.map(|at| at.duration_since(SystemTime::now()).unwrap_or_default().as_secs());
                    warn!(
                        bucket, failures, valid_for_s, %error,
                        "failed to load the credentials of a bucket; keeping any previous ones until they expire"
                    );
                }
                state.send_modify(|state| {
                    state.failure = Some(error);
                    state.attempted_at = attempted_at;
                });
                backoff.next_delay()
            }
        };
        was_rejected = timeout(delay, rejections.reported.notified()).await.is_ok();
    }
}

/// Returns half of the remaining lifetime. A source that repeats its credentials, as the instance metadata service
/// does, is therefore asked more often as they near their expiry.
fn refresh_delay(expiry: SystemTime, now: SystemTime) -> Duration {
    match expiry.duration_since(now) {
        Ok(remaining) => (remaining / 2).clamp(REFRESH_DELAY_MIN, REFRESH_DELAY_MAX),
        Err(_) => RETRY_BACKOFF_MAX,
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    type Outcome = Result<(&'static str, Option<SystemTime>), SourceError>;

    /// Each load takes the next outcome from the test, and hangs until there is one.
    impl CredentialSource for mpsc::Receiver<Outcome> {
        type Credentials = &'static str;

        async fn load(&mut self, _: bool) -> Outcome {
            self.recv().await.unwrap()
        }
    }

    /// Runs a test on a cache that has loaded the credentials `first`.
    fn run(expiry: SystemTime, test: impl AsyncFnOnce(&CredentialCache<&'static str>, mpsc::Sender<Outcome>)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let (outcomes, source) = mpsc::channel(2);
            let cache = CredentialCache::new("bucket", source, Arc::default());
            outcomes.send(Ok(("first", Some(expiry)))).await.unwrap();
            assert_eq!(cache.get().await, Ok("first"));
            timeout(Duration::from_secs(30), test(&cache, outcomes)).await.unwrap();
        });
    }

    #[test]
    fn refresh_is_due_after_half_of_the_remaining_lifetime() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_hours(1);
        let delays = [1, 900, 43_200].map(|seconds| refresh_delay(now + Duration::from_secs(seconds), now).as_secs());
        assert_eq!(delays, [1, 450, 900]);
        assert_eq!(refresh_delay(SystemTime::UNIX_EPOCH, now), RETRY_BACKOFF_MAX);
    }

    #[test]
    fn credentials_are_refreshed_without_a_request() {
        run(SystemTime::now() + Duration::from_secs(2), async |cache, outcomes| {
            outcomes.send(Ok(("second", None))).await.unwrap();
            let is_refreshed = |state: &State<_>| state.current == Some(("second", None));
            cache.state.clone().wait_for(is_refreshed).await.unwrap();
        });
    }

    #[test]
    fn valid_credentials_outlast_a_source_that_hangs_or_fails() {
        run(SystemTime::now() + Duration::from_hours(1), async |cache, outcomes| {
            cache.rejections.report();
            assert_eq!(cache.get().await, Ok("first"));
            outcomes.send(Err("down".into())).await.unwrap();
            cache.state.clone().wait_for(|state| state.failure.is_some()).await.unwrap();
            assert_eq!(cache.get().await, Ok("first"));
            outcomes.send(Ok(("second", None))).await.unwrap();
            cache.state.clone().wait_for(|state| state.failure.is_none()).await.unwrap();
            assert_eq!(cache.get().await, Ok("second"));
        });
    }

    #[test]
    fn failure_of_the_source_is_reported_once_the_credentials_have_expired() {
        run(SystemTime::UNIX_EPOCH, async |cache, outcomes| {
            outcomes.send(Err("down".into())).await.unwrap();
            cache.rejections.report();
            cache.state.clone().wait_for(|state| state.failure.is_some()).await.unwrap();
            assert_eq!(cache.get().await, Err(CredentialsUnavailable("down".to_owned())));
        });
    }
}
