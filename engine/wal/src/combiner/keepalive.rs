//! Keeps the connections to a bucket open between occasional uploads and downloads.
//!
//! A store may close a connection that has been idle for five seconds. The next upload, and the downloads that follow
//! it, would then each pay for two round trips, a few milliseconds of CPU for the TLS handshake and, on S3 Express, a
//! new session. To avoid that, the broker reads the three-byte label of a bucket whenever the bucket has been idle for
//! four seconds.
//!
//! This adds at most 648,000 GET requests per bucket and month, which cost $0.02 on S3 Express and $0.26 on S3
//! Standard. A broker that has transferred no WAL object for ten minutes sends none.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_store::label::LABEL_LENGTH;

use super::bucket::Bucket;
use super::context::CombinerContext;

/// The idle time after which a keepalive request is sent.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
const _: () = assert!(KEEPALIVE_INTERVAL.as_secs() < sakia_remote::limits::CONNECTION_IDLE_MAX.as_secs());

/// How long after the last upload or download the connection is kept open.
const KEEPALIVE_DURATION: Duration = Duration::from_mins(10);

pub(super) async fn run(context: Rc<CombinerContext>, bucket: Rc<Bucket>) {
    loop {
        let idle = bucket.last_used_at.get().map_or(Duration::MAX, |used_at| now() - used_at);
        if idle < KEEPALIVE_INTERVAL {
            sleep(KEEPALIVE_INTERVAL - idle).await;
            continue;
        }
        if idle < KEEPALIVE_DURATION
            && let Some(space) = context.space()
        {
            // At low load, the same store thread takes every request. An error response keeps its connection open too.
            let _ = bucket.keepalive_store.get(&space.label(), 0..LABEL_LENGTH).await;
        }
        sleep(KEEPALIVE_INTERVAL).await;
    }
}
