//! Converts the broker's object store requests and cross-zone traffic into dollars.
//!
//! The meter periodically prices the usage, publishes it as metrics together with the sizes of the upload queues, and
//! reports it to the PUT rate limiter, which spaces uploads to stay within the monthly budget. It adds no work to the
//! produce path.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_remote::bucket_settings::DeletedStorage;
use sakia_remote::cost::{PricedStore, Purpose, StoreMetrics, Usage, Verb};
use sakia_replica::metrics::cost::ReplicationCosts;
use sakia_replica::metrics::to_gauge_value;

use crate::combiner::context::CombinerContext;
use crate::combiner::uploader::Uploader;

/// The interval between updates. The cost metrics lag behind the store by at most this much.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// Keeps the cost metrics and the PUT rate limit up to date. `requests` counts the requests to all WAL buckets.
pub(crate) async fn run(context: Rc<CombinerContext>, uploader: Rc<Uploader>, requests: StoreMetrics) {
    let mut costs = ReplicationCosts::new(PricedStore::Wal);
    let mut deleted = DeletedStorage::default();
    loop {
        update_costs(&context, &uploader, &requests, &mut costs, &mut deleted);
        for (stream, packer) in [("plain", uploader.plain.packer()), ("sequenced", uploader.sequenced.packer())] {
            context.metrics.queued_bytes.with(&[stream]).set(to_gauge_value(packer.queued_bytes()));
            context.metrics.queued_ranges.with(&[stream]).set(to_gauge_value(packer.queued_ranges()));
        }
        sleep(UPDATE_INTERVAL).await;
    }
}

fn update_costs(
    context: &CombinerContext,
    uploader: &Uploader,
    requests: &StoreMetrics,
    costs: &mut ReplicationCosts,
    deleted: &mut DeletedStorage,
) {
    let wal = context.wal_config.borrow();
    let metrics = &context.metrics.cost;
    // The buckets share their counters, so all are priced like that of the broker's own zone.
    let own_bucket = context.config.wal.write_order.first().and_then(|index| context.bucket(*index).ok());
    let settings = own_bucket.map(|bucket| bucket.handle.settings()).unwrap_or_default();
    let usage = Usage {
        requests: requests.clone(),
        retention: wal.retention,
        sequenced: uploader.sequenced.accrue_usage(UPDATE_INTERVAL),
        deleted_byte_seconds: deleted.update(requests.counts().sent_bytes, settings),
        fill_gets: metrics.fill_gets.value(),
        fill_received_bytes: metrics.fill_received_bytes.value(),
        ..metrics.network_usage()
    };
    metrics.publish_requests(&usage.requests);
    costs.publish(metrics, &wal.prices, &usage);

    // The budget caps all costs of replication, so PUTs get only what the others leave. Clients are not part of it.
    let usage = Usage { produce_bytes: 0, fetch_bytes: 0, ..usage };
    let total: f64 = wal.prices.costs(&usage).iter().map(|(_, dollars)| dollars).sum();
    let puts = usage.requests.counts_for(Purpose::Wal).attempts(Verb::Put);
    let mut rate_limiter = uploader.writer.rate_limiter.borrow_mut();
    rate_limiter.record_other_costs(total - wal.prices.puts(puts), wal.prices.puts(1), now().as_duration());
    let window = rate_limiter.window(wal.upload_interval).min(wal.max_upload_delay());
    metrics.batching_window.set(to_gauge_value(window.as_micros()));
}
