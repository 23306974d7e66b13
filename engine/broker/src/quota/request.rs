//! Charges a request to the quotas of its client, and reports the throttle time in its response.
//!
//! A produce request is charged when it has been started, so that the connection is muted before the next request of a
//! pipeline is read. Any other request is charged when its response is ready. Later ones may have been read by then, so
//! they wait for the end of the mute before they run.
//!
//! Request time is the time that the connection's shard spends polling the request, so no wait counts. The work of the
//! kernel and of other shards is not measured per request. It is estimated from the number of requests and bytes.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_replica::replica_manager::ReplicaManager;
use sakia_security::quota::QuotaManager;

use super::connection::{ClientQuotaSet, ConnectionThrottle};
use super::throttle_time::{read_throttle_time, set_throttle_time};

/// The estimated time to receive a request, pass it to another shard and send its response.
const MICROS_PER_REQUEST: usize = 10;

/// The estimated number of bytes that a shard receives, appends, reads or sends in a microsecond.
const BYTES_PER_MICRO: usize = 2_000;

struct ThrottledRequest {
    connection: Rc<ConnectionThrottle>,
    client: Rc<ClientQuotaSet>,
    manager: Arc<QuotaManager>,
    /// The end of the longest mute that the request has caused.
    throttled_until: Option<Instant>,
}

impl ConnectionThrottle {
    /// Starts a request with `start`, and returns its response with the throttle time.
    pub(crate) async fn run<F: Future<Output = LocalFuture<Response>>>(
        self: Rc<Self>,
        client: Rc<ClientQuotaSet>,
        manager: Arc<QuotaManager>,
        replicas: Rc<ReplicaManager>,
        request: Request,
        start: impl FnOnce(Request) -> F,
    ) -> LocalFuture<Response> {
        let api_key = request.api_key;
        let version = request.api_version;
        let bytes = request.frame.len();
        let stats = request.stats.clone();
        let is_timed = client.request_time.is_some();
        let mut throttled = ThrottledRequest { connection: self, client, manager, throttled_until: None };
        let (response, start_time) = measure(start(request), is_timed).await;
        let mut uncharged_micros = micros(start_time) + MICROS_PER_REQUEST + bytes / BYTES_PER_MICRO;
        if api_key == ApiKey::Produce {
            throttled.charge_produce(bytes);
            throttled.charge_time(std::mem::take(&mut uncharged_micros));
        }
        Box::pin(async move {
            if api_key != ApiKey::Produce && throttled.connection.is_muted() {
                throttled.connection.wait_until_unmuted(&throttled.manager, &replicas).await;
            }
            let (mut response, time) = measure(response, is_timed).await;
            if stats.is_inter_broker() {
                return response;
            }
            throttled.charge_time(uncharged_micros + micros(time) + response.length() / BYTES_PER_MICRO);
            throttled.finish(api_key, version, &mut response);
            response
        })
    }
}

impl ThrottledRequest {
    fn charge_produce(&mut self, bytes: usize) {
        let Some(quota) = &self.client.produce else { return };
        let time = quota.record(bytes, now().as_duration());
        self.throttled_until = self.throttled_until.max(self.connection.mute(&self.client, quota, time));
    }

    /// As in Kafka, one request is delayed by at most one window, so that a long pause of the process does not make
    /// consumers miss their heartbeats. The debt is bounded too, because it could otherwise grow forever.
    fn charge_time(&mut self, micros: usize) {
        let Some(quota) = &self.client.request_time else { return };
        let at = now().as_duration();
        let window = self.manager.window();
        let time = quota.record(micros, at);
        if time > window.total() {
            quota.limiter().limit_debt(window.total(), at);
        }
        let until = self.connection.mute(&self.client, quota, time.min(window.size));
        self.throttled_until = self.throttled_until.max(until);
    }

    /// Combines the throttle time with the one that the controller or the Fetch handler has put into the response.
    fn finish(&self, api_key: ApiKey, version: i16, response: &mut Response) {
        let (Response::Frame(frame) | Response::BudgetedFrame(frame, ..)) = response else { return };
        let is_mutation = matches!(api_key, ApiKey::CreateTopics | ApiKey::CreatePartitions | ApiKey::DeleteTopics);
        if is_mutation && let Some(quota) = &self.client.mutations {
            self.connection.mute(&self.client, quota, read_throttle_time(api_key, version, frame));
        }
        let Some(until) = self.throttled_until else { return };
        // Only the remaining time is reported, because a client that honors it starts to wait when it is received.
        let remaining = (until - now()).max(Duration::from_millis(1));
        if remaining > read_throttle_time(api_key, version, frame) {
            set_throttle_time(api_key, version, frame, remaining);
        }
    }
}

/// Awaits `future`. If `is_enabled`, it also returns the time that was spent polling it.
async fn measure<F: Future>(future: F, is_enabled: bool) -> (F::Output, Duration) {
    let mut future = pin!(future);
    let mut busy = Duration::ZERO;
    let output = poll_fn(|cx| {
        let started_at = is_enabled.then(now);
        let poll = future.as_mut().poll(cx);
        busy += started_at.map_or(Duration::ZERO, |started_at| now() - started_at);
        poll
    })
    .await;
    (output, busy)
}

fn micros(time: Duration) -> usize {
    usize::try_from(time.as_micros()).expect("a request runs for less than 500,000 years")
}
