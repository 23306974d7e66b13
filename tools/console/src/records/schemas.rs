//! Limits the time that one page spends on schemas.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sakia_io::Instant;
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

/// Decodes the keys and values of one page. It blocks.
pub(crate) struct PageDecoder {
    decoder: Arc<SchemaDecoder>,
    clock: fn() -> Instant,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    time: Duration,
    first_error: Option<DecodeError>,
}

impl PageDecoder {
    /// `clock` must be readable on the blocking pool.
    pub(crate) fn new(decoder: Arc<SchemaDecoder>, clock: fn() -> Instant) -> Self {
        Self { decoder, clock, usage: Mutex::default() }
    }

    /// Returns `None` unless `bytes` are in the wire format of the schema registry.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Option<Result<DecodedPayload, DecodeError>> {
        sakia_schemas::split_schema_id(bytes)?;
        let mut usage = self.usage();
        let start = (self.clock)();
        let result = if usage.time < PAGE_TIME_MAX {
            self.decoder.decode(bytes)?.map_err(DecodeError::Schema)
        } else {
            Err(DecodeError::PageLimit)
        };
        usage.time += (self.clock)() - start;
        if let Err(error) = &result {
            usage.first_error.get_or_insert_with(|| error.clone());
        }
        Some(result)
    }

    /// Call this only after the page has been decoded, because it waits for a lookup that is in flight.
    pub(crate) fn first_error(&self) -> Option<DecodeError> {
        self.usage().first_error.clone()
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
