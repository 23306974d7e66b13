//! Request metrics with Kafka's names: counts, time by phase, and error codes in responses.
//!
//! There is no `RequestQueueTimeMs`, because a shard starts a request as soon as it has read it. As in Kafka, each
//! fetch is also counted as `FetchConsumer` or `FetchFollower`, because followers wait for records all the time and
//! would hide the latency of consumers.

use std::sync::Arc;

use sakia_metrics::{
    Counter, Counters, Description, Gauge, Gauges, Histograms, LATENCY_MICROS, LimitGauge, LocalCounter,
    LocalHistogram, Registry, Summary, Unit, declare_metrics, metric,
};
use sakia_network::access_control::AccessControl;
use sakia_network::connection::CompletedRequest;
use sakia_network::metrics::SocketMetrics;
use sakia_replica::fetch_session::FetchSessionMetrics;
use sakia_replica::metrics::client_series::ClientSeriesTable;
use sakia_replica::metrics::cost::CostMetrics;
use sakia_replica::metrics::{purgatory_size, replication_control_bytes_out};
use sakia_security::quota::QuotaMetrics;

use super::metering::{ClientRateFamilies, ProducerFamilies, TrafficFamilies, WriteFamilies};

declare_metrics! {
    /// The metrics of the client listener.
    pub struct ApiMetrics {
        pub(super) requests: RequestFamilies,
        pub(super) producers: ProducerFamilies,
        pub(super) client_rates: ClientRateFamilies,
        pub(super) client_traffic: Arc<ClientSeriesTable<TrafficFamilies>> =>
            |registry| Arc::new(ClientSeriesTable::new(TrafficFamilies::new(registry))),
        pub(super) client_writes: Arc<ClientSeriesTable<WriteFamilies>> =>
            |registry| Arc::new(ClientSeriesTable::new(WriteFamilies::new(registry))),
        pub sockets: SocketMetrics,
        pub quotas: QuotaMetrics,
        /// Connections closed because of an invalid request.
        pub(super) bad_connections: Counter = metric("sakia_bad_connections_total"),
        pub(super) forwarded_request_bytes: LimitGauge =>
            |registry| registry.limits().gauge("max.forwarded.request.bytes"),
        pub(super) response_bytes: LimitGauge => |registry| registry.limits().gauge("memory.budget.bytes (responses)"),
        pub(super) authorization_denials: Counters => AccessControl::register_metrics,
        /// Started requests whose responses are queued behind earlier responses on the same connection.
        pub(super) response_queue_size: Gauges = metric("kafka_network_requestchannel_responsequeuesize")
            .labels(&["shard"])
            .kafka("kafka.network:type=RequestChannel,name=ResponseQueueSize"),
        /// The number of fetches that are waiting for new records.
        pub(super) delayed_fetches: Gauge => |registry| purgatory_size(registry, "Fetch"),
        /// The number of fetches that are waiting for records from an object store.
        pub(super) delayed_remote_fetches: Gauge => |registry| purgatory_size(registry, "RemoteFetch"),
        /// Fetches that timed out while waiting for records from tiered storage.
        pub(super) expired_remote_fetches: Counter = metric("kafka_server_delayedremotefetchmetrics_expires_total")
            .kafka("kafka.server:type=DelayedRemoteFetchMetrics,name=ExpiresPerSec"),
        pub(super) fetch_sessions: FetchSessionMetrics,
        /// Counts the bytes of fetch responses to followers, excluding records.
        pub(super) replication_control_bytes_out: Counter => replication_control_bytes_out,
        /// Counts the traffic with followers in other zones.
        pub(super) cost: CostMetrics,
        /// All metrics of the process, which DescribeMetrics returns.
        pub(super) registry: Registry => Registry::clone,
    }
}

/// Describes the time that requests spend in one phase.
const fn phase(name: &'static str) -> Description {
    metric(name).labels(&["request"]).unit(Unit::Thousandth).quantiles(LATENCY_MICROS)
}

declare_metrics! {
    /// The metric families with a `request` label.
    pub(super) struct RequestFamilies {
        /// Requests served. Each `Fetch` is also counted and timed as `FetchConsumer` or `FetchFollower`.
        requests: Counters = metric("kafka_network_requestmetrics_requests_total")
            .labels(&["request"])
            .kafka("kafka.network:type=RequestMetrics,name=RequestsPerSec,request=*,version=*"),
        /// Errors in responses, by Kafka error name. Responses relayed from the controller are not counted.
        errors: Counters = metric("kafka_network_requestmetrics_errors_total")
            .labels(&["request", "error"])
            .kafka("kafka.network:type=RequestMetrics,name=ErrorsPerSec,request=*,error=*"),
        /// Total time to serve requests, in seconds.
        total_micros: Histograms = metric("kafka_network_requestmetrics_totaltime_seconds")
            .labels(&["request"])
            .unit(Unit::Millionth)
            .buckets(LATENCY_MICROS),
        /// Total time to serve requests, in milliseconds.
        _total_summary: Summary = metric("kafka_network_requestmetrics_totaltimems")
            .summary_of("kafka_network_requestmetrics_totaltime_seconds")
            .unit(Unit::Thousandth)
            .kafka("kafka.network:type=RequestMetrics,name=TotalTimeMs,request=*"),
        /// Time spent processing requests on this broker, in milliseconds.
        local_micros: Histograms = phase("kafka_network_requestmetrics_localtimems")
            .kafka("kafka.network:type=RequestMetrics,name=LocalTimeMs,request=*"),
        /// Time that requests waited for replicas, new records, an object store, a group or the controller, in
        /// milliseconds.
        remote_micros: Histograms = phase("kafka_network_requestmetrics_remotetimems")
            .kafka("kafka.network:type=RequestMetrics,name=RemoteTimeMs,request=*"),
        /// Time that responses waited for earlier responses on the same connection, in milliseconds.
        queue_micros: Histograms = phase("kafka_network_requestmetrics_responsequeuetimems")
            .kafka("kafka.network:type=RequestMetrics,name=ResponseQueueTimeMs,request=*"),
        /// Time spent sending responses, in milliseconds.
        send_micros: Histograms = phase("kafka_network_requestmetrics_responsesendtimems")
            .kafka("kafka.network:type=RequestMetrics,name=ResponseSendTimeMs,request=*"),
    }
}

/// One shard's handles to the metric series of one request type.
pub(super) struct RequestMetrics {
    name: &'static str,
    requests: LocalCounter,
    errors: Counters,
    total_micros: LocalHistogram,
    local_micros: LocalHistogram,
    remote_micros: LocalHistogram,
    queue_micros: LocalHistogram,
    send_micros: LocalHistogram,
}

impl RequestFamilies {
    pub fn for_request(&self, name: &'static str) -> RequestMetrics {
        RequestMetrics {
            name,
            requests: self.requests.with(&[name]).local(),
            errors: self.errors.clone(),
            total_micros: self.total_micros.with(&[name]).local(),
            local_micros: self.local_micros.with(&[name]).local(),
            remote_micros: self.remote_micros.with(&[name]).local(),
            queue_micros: self.queue_micros.with(&[name]).local(),
            send_micros: self.send_micros.with(&[name]).local(),
        }
    }
}

impl RequestMetrics {
    /// Records a request, its times and the errors in its response.
    pub fn record(&self, completed: &CompletedRequest) {
        self.record_time(completed);
        for (error, count) in &completed.errors {
            self.errors.with(&[self.name, error.name()]).add(*count);
        }
    }

    pub fn record_time(&self, completed: &CompletedRequest) {
        let CompletedRequest { total_time, local_time, remote_time, send_time, .. } = *completed;
        self.requests.increment();
        self.total_micros.record_time(total_time);
        self.local_micros.record_time(local_time);
        self.remote_micros.record_time(remote_time);
        self.queue_micros.record_time(total_time.saturating_sub(local_time + remote_time + send_time));
        self.send_micros.record_time(send_time);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use sakia_protocol::api::ApiKey;

    use super::*;

    #[test]
    fn request_phases_add_up_to_total_time() {
        let registry = Registry::new();
        let ms = Duration::from_millis;
        let total_time = ms(20);
        let local = ms(2);
        let remote = ms(5);
        let send_time = ms(1);
        let errors = BTreeMap::new();
        let request = ApiKey::Fetch;
        let is_of_replica = false;
        let received_bytes = 0;
        let sent_bytes = 0;
        let completed = CompletedRequest {
            api_key: request,
            is_from_follower: is_of_replica,
            is_from_shared_fetcher: false,
            total_time,
            local_time: local,
            remote_time: remote,
            send_time,
            errors,
            received_bytes,
            sent_bytes,
        };
        RequestFamilies::new(&registry).for_request("Fetch").record(&completed);
        let mut scrape = String::new();
        registry.render(&mut scrape);
        for (phase, time) in [("total", 20), ("local", 2), ("remote", 5), ("responsequeue", 12), ("responsesend", 1)] {
            let line = format!("kafka_network_requestmetrics_{phase}timems_sum{{request=\"Fetch\"}} {time}\n");
            assert!(scrape.contains(&line), "{line} is missing in {scrape}");
        }
    }
}
