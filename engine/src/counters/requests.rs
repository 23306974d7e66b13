//! Requests on the metrics page, by Kafka's names: how many, where their time went, and the errors in their answers.
//!
//! There is no `RequestQueueTimeMs`: a request is begun as soon as it was read, by the shard that read it.
//! A fetch stands here twice, as in Kafka: replicas wait for records all the time, which says nothing of what consumers wait for.

use sakia_metrics::{Counter, Counters, Description, Histogram, Histograms, LATENCY_MICROS, Registry, Unit};
use sakia_network::connection::Answered;

/// Parts of a request's time: name here, name there, what it says. In the order of [`RequestCounters::count`].
const PHASES: [(&str, &str, &str); 4] = [
    (
        "kafka_network_requestmetrics_localtimems",
        "kafka.network:type=RequestMetrics,name=LocalTimeMs,request=*",
        "Time that this broker worked on requests, in milliseconds.",
    ),
    (
        "kafka_network_requestmetrics_remotetimems",
        "kafka.network:type=RequestMetrics,name=RemoteTimeMs,request=*",
        "Time that requests waited for others, in milliseconds: replicas, the bucket, new records, the slow store, a group, the controller.",
    ),
    (
        "kafka_network_requestmetrics_responsequeuetimems",
        "kafka.network:type=RequestMetrics,name=ResponseQueueTimeMs,request=*",
        "Time that requests waited for the answers to earlier ones of their connections, in milliseconds.",
    ),
    (
        "kafka_network_requestmetrics_responsesendtimems",
        "kafka.network:type=RequestMetrics,name=ResponseSendTimeMs,request=*",
        "Time that it took to send answers, in milliseconds.",
    ),
];

/// Families by request.
pub struct RequestFamilies {
    requests: Counters,
    errors: Counters,
    total_micros: Histograms,
    phase_micros: [Histograms; 4],
}

/// Series of one request. Counting takes no lock unless there are errors.
pub struct RequestCounters {
    name: &'static str,
    requests: Counter,
    errors: Counters,
    total_micros: Histogram,
    phase_micros: [Histogram; 4],
}

impl RequestFamilies {
    /// Registers them.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let total_micros = registry.histograms(
            Description::new("kafka_network_requestmetrics_totaltime_seconds", "Time of requests.")
                .labels(&["request"])
                .unit(Unit::Millionth),
            LATENCY_MICROS,
        );
        let totaltimems =
            Description::new("kafka_network_requestmetrics_totaltimems", "Time of requests, in milliseconds.")
                .kafka("kafka.network:type=RequestMetrics,name=TotalTimeMs,request=*");
        registry.summaries(totaltimems.unit(Unit::Thousandth), &total_micros);
        let requests = Description::new(
            "kafka_network_requestmetrics_requests_total",
            "Requests. Each `Fetch` is also a `FetchConsumer` or a `FetchFollower`, and so are its times.",
        );
        let errors = Description::new(
            "kafka_network_requestmetrics_errors_total",
            "Errors in answers, by Kafka's names for them; those of the controller are not among them.",
        );
        Self {
            requests: registry.counters(
                requests
                    .labels(&["request"])
                    .kafka("kafka.network:type=RequestMetrics,name=RequestsPerSec,request=*,version=*"),
            ),
            errors: registry.counters(
                errors
                    .labels(&["request", "error"])
                    .kafka("kafka.network:type=RequestMetrics,name=ErrorsPerSec,request=*,error=*"),
            ),
            total_micros,
            phase_micros: PHASES.map(|(name, kafka, help)| {
                let phase = Description::new(name, help).labels(&["request"]).kafka(kafka);
                registry.quantiles(phase.unit(Unit::Thousandth), LATENCY_MICROS)
            }),
        }
    }

    /// The series of one request.
    #[must_use]
    pub fn of(&self, name: &'static str) -> RequestCounters {
        RequestCounters {
            name,
            requests: self.requests.with(&[name]),
            errors: self.errors.clone(),
            total_micros: self.total_micros.with(&[name]),
            phase_micros: self.phase_micros.each_ref().map(|family| family.with(&[name])),
        }
    }
}

impl RequestCounters {
    /// Counts one, with the errors in its answer.
    pub fn count(&self, answered: &Answered) {
        self.time(answered);
        for (error, count) in &answered.errors {
            self.errors.with(&[self.name, error.name()]).add(*count);
        }
    }

    /// Counts one, and where its time went.
    pub fn time(&self, answered: &Answered) {
        let Answered { took, local, remote, sending, .. } = answered;
        self.requests.increment();
        self.total_micros.record_time(*took);
        let in_line = took.saturating_sub(*local + *remote + *sending);
        for (phase, time) in self.phase_micros.iter().zip([*local, *remote, in_line, *sending]) {
            phase.record_time(time);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use sakia_protocol::api::ApiKey;

    use super::*;

    #[test]
    fn the_parts_of_a_request_add_up_to_its_time() {
        let registry = Registry::new();
        let ms = Duration::from_millis;
        let (took, local, remote, sending, errors) = (ms(20), ms(2), ms(5), ms(1), BTreeMap::new());
        let (request, is_of_replica, received_bytes, sent_bytes) = (ApiKey::Fetch, false, 0, 0);
        let answered =
            Answered { request, is_of_replica, took, local, remote, sending, errors, received_bytes, sent_bytes };
        RequestFamilies::new(&registry).of("Fetch").count(&answered);
        let mut page = String::new();
        registry.render(&mut page);
        for (part, time) in [("total", 20), ("local", 2), ("remote", 5), ("responsequeue", 12), ("responsesend", 1)] {
            let line = format!("kafka_network_requestmetrics_{part}timems_sum{{request=\"Fetch\"}} {time}\n");
            assert!(page.contains(&line), "{line} is missing in {page}");
        }
    }
}
