//! Keeps a connection to each bucket open while nothing is written or read there.
//!
//! A client closes a connection that nobody used for `CONNECTION_IDLE_MAX`, since stores do so a little later. The next object would wait for
//! a new one, and its readers for theirs: two round trips, some milliseconds of processor time for TLS, and a session where S3 Express
//! wants one. So where partitions here go through objects, the three bytes of a bucket's label are read whenever it was left alone.
//! Cost: 259,200 GETs a month and bucket at most: $0.01 with S3 Express, $0.10 with S3 Standard. No PUT, and nothing where no partition goes
//! through objects.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_remote::store::label::LABEL_LENGTH;

use super::Combiner;
use super::bucket::Bucket;

/// How long a bucket may be left alone until it is asked for something, so that there is a connection for the next object.
const LEFT_ALONE_MAX: Duration = Duration::from_secs(10);
const _: () = assert!(LEFT_ALONE_MAX.as_secs() < sakia_remote::limits::CONNECTION_IDLE_MAX.as_secs());

impl Combiner {
    /// Looks after one bucket, for ever.
    pub(crate) async fn keep_warm(self: Rc<Self>, bucket: Rc<Bucket>) {
        loop {
            let left_alone = now() - bucket.used_at.get();
            if left_alone < LEFT_ALONE_MAX {
                sleep(LEFT_ALONE_MAX - left_alone).await;
                continue;
            }
            if let Some(space) = self.space().filter(|_| self.state.is_used()) {
                // Each store thread has connections of its own, and the one that has waited longest takes the next request.
                for _ in 0..self.settings.wal.store_threads {
                    // Whatever the answer is, it came over a connection.
                    let _ = bucket.warm.get(&space.label(), 0..LABEL_LENGTH).await;
                }
            }
            bucket.used_at.set(now());
        }
    }
}
