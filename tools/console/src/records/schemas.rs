//! Limits the time that one page spends on schemas.

use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, blocking, blocking_clock, now, timeout};
use sakia_schemas::{DecodedPayload, SchemaDecoder, SchemaError};

/// The time after which a page neither requests nor decodes any more.
const PAGE_TIME_MAX: Duration = Duration::from_secs(4);

/// The reason that a key or value is not decoded. The `Display` output can follow a colon.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error(transparent)]
    Schema(SchemaError),
    #[error("this page has reached its limit of time for schemas; try reloading it")]
    PageLimit,
}

/// Decodes the keys and values of one page.
pub(crate) struct PageDecoder {
    decoder: Arc<SchemaDecoder>,
    clock: fn() -> Instant,
    time_left: Mutex<Duration>,
    first_error: OnceLock<DecodeError>,
}

impl PageDecoder {
    pub(crate) fn new(decoder: Arc<SchemaDecoder>) -> Self {
        Self { decoder, clock: blocking_clock(), time_left: Mutex::new(PAGE_TIME_MAX), first_error: OnceLock::new() }
    }

    /// Runs `job` on the blocking pool. If it meets a schema ID, it runs again while it holds `lock`, so that slow
    /// schemas occupy only one thread and do not delay other records. The wait ends when the page's time is up.
    pub(crate) async fn run<T, F>(self: Arc<Self>, lock: &Rc<Semaphore>, job: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(Arc<Self>) -> T + Clone + Send + 'static,
    {
        let probe = Arc::new(Self { time_left: Mutex::default(), ..Self::new(self.decoder.clone()) });
        let first_job = job.clone();
        let first_decoder = probe.clone();
        let raw = blocking(move || first_job(first_decoder)).await;
        if probe.first_error().is_none() {
            return raw;
        }
        let time_left = *self.time_left();
        let deadline = now() + time_left;
        let permit = timeout(time_left, lock.acquire_one()).await;
        self.limit_time_left(deadline - now());
        if permit.is_ok() {
            return blocking(move || job(self)).await;
        }
        self.first_error.get_or_init(|| DecodeError::PageLimit);
        raw
    }

    /// Returns `None` unless `bytes` are in the wire format of the schema registry. It blocks.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Option<Result<DecodedPayload, DecodeError>> {
        sakia_schemas::split_schema_id(bytes)?;
        let start = (self.clock)();
        let time_left = *self.time_left();
        let result = if time_left.is_zero() {
            Err(DecodeError::PageLimit)
        } else {
            self.decoder.decode(bytes)?.map_err(DecodeError::Schema)
        };
        self.limit_time_left(start + time_left - (self.clock)());
        if let Err(error) = &result {
            self.first_error.get_or_init(|| error.clone());
        }
        Some(result)
    }

    pub(crate) fn first_error(&self) -> Option<&DecodeError> {
        self.first_error.get()
    }

    /// The reads of one page wait concurrently, so subtracting each wait would count the same time repeatedly.
    fn limit_time_left(&self, limit: Duration) {
        let mut time_left = self.time_left();
        *time_left = limit.min(*time_left);
    }

    fn time_left(&self) -> MutexGuard<'_, Duration> {
        self.time_left.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;

    use super::*;

    #[test]
    fn only_records_with_schemas_wait_for_another_page_and_only_once() {
        let registry = crate::config::tests::read("schema.registry.url=http://localhost").unwrap().schema_registry;
        let test = async move {
            let page = Arc::new(PageDecoder::new(Arc::new(SchemaDecoder::new(registry.unwrap()))));
            let lock = Semaphore::new(1);
            let _other_page = lock.acquire_one().await;
            for (value, seconds) in [(b"plain", 0), (b"\0\0\0\0\x01", 4), (b"\0\0\0\0\x02", 0)] {
                let start = now();
                let result = page.clone().run(&lock, |page| page.decode(value)).await;
                assert_eq!((now() - start).as_secs(), seconds);
                assert_eq!(matches!(result, Some(Err(DecodeError::PageLimit))), value != b"plain");
            }
        };
        let world = World::new(1);
        world.block_on(&world.machine("console"), 3 * PAGE_TIME_MAX, test).unwrap();
    }
}
