//! What this broker costs, and what waits to be put: on its metrics page, and against its ceiling.
//!
//! Path: the store's counts by purpose, and the shards' bytes between zones → `sakia_remote::cost` → dollars by cause → how far apart
//! objects are put (`Ceiling`), which `put` obeys.
//! Cost: nothing on the path of a batch.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_remote::cost::Usage;
use sakia_remote::cost::ceiling::Reach;
use sakia_remote::store::{Purpose, Verb};
use tracing::warn;

use super::combiner::{Combiner, Matter};

/// The metrics page follows the store by this much.
const BILL_EVERY: Duration = Duration::from_millis(200);

impl Combiner {
    /// Keeps the bill, for ever.
    pub(crate) async fn bill_for_ever(self: Rc<Self>) {
        self.counters.bill.prices.with(&[&self.settings.wal.prices.source]).set(1);
        loop {
            self.bill();
            self.show_queues();
            sleep(BILL_EVERY).await;
        }
    }

    fn bill(&self) {
        let (wal, shown) = (&self.settings.wal, &self.counters.bill);
        let usage = Usage {
            requests: self.requests.clone(),
            retention: wal.retention,
            confirming: self.gapless.kept_for(BILL_EVERY),
            control_bytes: shown.control_bytes.value(),
            record_bytes: shown.record_bytes.value(),
        };
        let bill = wal.prices.bill(&usage);
        shown.show_requests(&usage.requests);
        shown.show_dollars(&bill);
        let total: f64 = bill.iter().map(|(_, dollars)| dollars).sum();
        let puts = usage.requests.counts_for(Purpose::Wal).attempts(Verb::Put);
        let mut ceiling = self.ceiling.borrow_mut();
        ceiling.spent(total - wal.prices.puts(puts), wal.prices.puts(1), now().as_duration());
        let window = ceiling.window(wal.interval).min(wal.window_max());
        shown.window.set(i64::try_from(window.as_micros()).unwrap_or(i64::MAX));
    }

    fn show_queues(&self) {
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        for (stream, packer) in [("plain", &self.packer), ("gapless", &self.gapless.packer)] {
            let packer = packer.borrow();
            self.counters.queued_bytes.with(&[stream]).set(number(packer.queued_bytes()));
            self.counters.queued_ranges.with(&[stream]).set(number(packer.queued_ranges()));
        }
    }

    /// An object is put, for the first time or again. Objects that are full, or too old to wait, may put the ceiling out of reach.
    pub(crate) fn note_sent(&self, at: Duration) {
        if self.ceiling.borrow_mut().put(at) == Reach::Beyond {
            self.counters.bill.above_ceiling.increment();
            if let Some(puts) = self.quiet.more(Matter::Ceiling, 1, at) {
                warn!(
                    puts,
                    "more is put than remote.wal.put.rate.max or the monthly budget allows: objects are full, or would wait for more \
                     than a quarter of remote.wal.fallback.after.ms"
                );
            }
        }
    }
}
