//! Reuses a value that is expensive for the brokers, for a time that grows with that expense.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, now};

/// The lifetime of a value grows by this much with each of its entries, such as a partition or an offset. It does not
/// depend on the duration of the read, so a small cluster's pages are current however slow its brokers are.
const LIFETIME_PER_ENTRY: Duration = Duration::from_micros(250);

/// The latest value, and when it expires.
pub(crate) struct Cached<T>(RefCell<Option<(Rc<T>, Instant)>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self(RefCell::new(None))
    }
}

impl<T> Cached<T> {
    /// Returns the latest value unless it has expired, and otherwise reads a new one with its number of entries.
    pub(crate) async fn get<E>(
        &self,
        lifetime_max: Duration,
        read: impl Future<Output = Result<(T, usize), E>>,
    ) -> Result<Rc<T>, E> {
        if let Some((value, _)) = self.0.borrow().as_ref().filter(|(_, expires_at)| now() < *expires_at) {
            return Ok(value.clone());
        }
        let (value, entries) = read.await?;
        let value = Rc::new(value);
        let lifetime = (LIFETIME_PER_ENTRY * u32::try_from(entries).unwrap_or(u32::MAX)).min(lifetime_max);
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
