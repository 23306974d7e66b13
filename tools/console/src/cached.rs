//! Reuses a value that is expensive for the brokers, for a time that grows with that expense.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, now};

/// A value is reused for this multiple of the time that it took to read. The pages of a small cluster are therefore
/// current, and those of a large one keep its brokers busy for at most a tenth of the time.
const LIFETIME_FACTOR: u32 = 10;

/// The latest value, and when it expires.
pub(crate) struct Cached<T>(RefCell<Option<(Rc<T>, Instant)>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self(RefCell::new(None))
    }
}

impl<T> Cached<T> {
    /// Returns the latest value unless it has expired, and otherwise reads a new one.
    pub(crate) async fn get<E>(
        &self,
        lifetime_max: Duration,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<Rc<T>, E> {
        let started_at = now();
        if let Some((value, _)) = self.0.borrow().as_ref().filter(|(_, expires_at)| started_at < *expires_at) {
            return Ok(value.clone());
        }
        let value = Rc::new(read.await?);
        let lifetime = ((now() - started_at) * LIFETIME_FACTOR).min(lifetime_max);
        self.0.replace(Some((value.clone(), now() + lifetime)));
        Ok(value)
    }

    pub(crate) fn clear(&self) {
        self.0.take();
    }

    /// Returns the latest value, however old it is.
    pub(crate) fn latest(&self) -> Option<Rc<T>> {
        self.0.borrow().as_ref().map(|(value, _)| value.clone())
    }
}
