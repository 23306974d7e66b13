//! Advice about producers, from the gauges in which each shard describes its busiest client IDs, and from the bill.
//!
//! A client ID gets at most one piece of advice. The recommended values are those of "Configure the producers" in
//! docs/TUNING.md.

use std::collections::BTreeMap;

use sakia_metrics::{OTHER, Sample};
use sakia_remote::cost::{LARGE_BATCH_BYTES, MEDIUM_BATCH_BYTES};

use super::{Advice, Level};
use crate::bill::{ClientCost, NEGLIGIBLE_DOLLARS};
use crate::format;

pub(super) const PREFIX: &str = "sakia_producer_";
pub(super) const LIMITED: &str = "sakia_producer_limited_connections";

/// The maximum number of producers that get advice. Those with the most bytes are chosen.
const PRODUCERS_MAX: usize = 10;

/// Requests that take longer than this call for large batches.
const SLOW_REQUEST_SECONDS: f64 = 0.06;

/// A connection that sends this many requests per second, with batches below `TINY_BATCH_BYTES`, should linger.
const BUSY_REQUESTS_PER_SECOND: f64 = 500.0;
const TINY_BATCH_BYTES: f64 = 1024.0;

/// The connections of one client ID to all brokers.
#[derive(Default)]
struct Producer {
    connections: f64,
    limited_connections: f64,
    in_flight: f64,
    bytes_per_second: f64,
    requests_per_second: f64,
    /// The sums of the means that the shards report, and the number of those shards.
    batch_bytes_sum: f64,
    latency_sum: f64,
    shards: f64,
    /// What the bucket would have saved per month, had it not been bypassed so as not to throttle the producer.
    bucket_saving: f64,
    /// The `batch.size` that the brokers recommend for that, as in [`ClientCost::batch_size`].
    batch_size: Option<f64>,
}

pub(super) fn advice<'a>(samples: impl Iterator<Item = Sample<'a>>, clients: &[ClientCost]) -> Vec<Advice> {
    let mut producers = BTreeMap::<String, Producer>::new();
    for sample in samples {
        if let Some(gauge) = sample.family.strip_prefix(PREFIX) {
            producers.entry(sample.label("client_id").to_owned()).or_default().add(gauge, sample.value);
        }
    }
    for client in clients.iter().filter(|client| client.is_active && client.client_id != OTHER) {
        if let Some(saving) = client.bucket_saving {
            let producer = producers.entry(client.client_id.clone()).or_default();
            producer.bucket_saving += saving.per_month;
            producer.batch_size = producer.batch_size.into_iter().chain(client.batch_size).reduce(f64::max);
        }
    }
    let mut producers = Vec::from_iter(producers);
    producers.sort_by(|(_, a), (_, b)| b.bytes_per_second.total_cmp(&a.bytes_per_second));
    let advise = |(client_id, producer): &(String, Producer)| producer.advice(&format::clip(client_id, 60));
    producers.iter().filter_map(advise).take(PRODUCERS_MAX).collect()
}

impl Producer {
    fn add(&mut self, gauge: &str, value: f64) {
        match gauge {
            "connections" => {
                self.connections += value;
                self.shards += 1.0;
            }
            "limited_connections" => self.limited_connections += value,
            "requests_in_flight" => self.in_flight = self.in_flight.max(value),
            "bytes_per_second" => self.bytes_per_second += value,
            "requests_per_second" => self.requests_per_second += value,
            "batch_bytes" => self.batch_bytes_sum += value,
            "latency_seconds" => self.latency_sum += value,
            _ => {}
        }
    }

    fn batch_bytes(&self) -> f64 {
        self.batch_bytes_sum / self.shards
    }

    fn latency(&self) -> f64 {
        self.latency_sum / self.shards
    }

    fn advice(&self, name: &str) -> Option<Advice> {
        let is_busy = self.requests_per_second >= self.connections * BUSY_REQUESTS_PER_SECOND;
        if self.bucket_saving >= NEGLIGIBLE_DOLLARS {
            Some(self.return_to_bucket(name))
        } else if self.limited_connections > 0.0 {
            Some(self.raise_batch_size(name))
        } else {
            (is_busy && self.batch_bytes() < TINY_BATCH_BYTES).then(|| self.linger(name))
        }
    }

    fn return_to_bucket(&self, name: &str) -> Advice {
        let title = format!("Producer {name} is too fast for the bucket with its settings");
        let evidence = format!(
            "Its records were replicated directly, so as not to throttle it. The bucket would have saved up to {} per \
             month.",
            format::dollars(self.bucket_saving)
        );
        let alternative = "Or set remote.wal.adaptive.priority=cost on its topics, and accept less throughput.";
        let advise = |fix| Advice::new(Level::Info, title, evidence, format!("{fix} {alternative}"));
        match self.batch_size {
            Some(size) if size > 0.0 => {
                advise("Raise the producer's batch size, as in these settings for the Java client.")
                    .with_snippet(java_settings(size))
            }
            Some(_) => advise("Do not wait for each record's response, so that the batches fill up."),
            None => advise("Let the producer send larger batches. The recommended size needs Describe on its topics."),
        }
    }

    fn raise_batch_size(&self, name: &str) -> Advice {
        let requests = if self.in_flight > 1.0 { format!("{} requests", self.in_flight) } else { "one request".into() };
        let title = format!("Producer {name} is limited by its {requests} in flight");
        let Self { limited_connections: limited, connections: all, .. } = *self;
        let subject =
            if limited < all { format!("On {limited} of its {all} connections, it") } else { "It".to_owned() };
        let evidence = format!(
            "{subject} sends full batches and waits for responses most of the time. A batch has {} and a request takes \
             {}, which holds the producer at {}.",
            format::bytes(self.batch_bytes()),
            format::duration_seconds(self.latency()),
            format::byte_rate(self.bytes_per_second),
        );
        let is_slow = self.latency() > SLOW_REQUEST_SECONDS;
        let mut sizes = [MEDIUM_BATCH_BYTES, LARGE_BATCH_BYTES].map(f64::from).into_iter().skip(usize::from(is_slow));
        let Some(size) = sizes.find(|size| *size >= 2.0 * self.batch_bytes()) else {
            let fix = "Its batches are already large. Compress them, or use more partitions or more producers.";
            return Advice::new(Level::Info, title, evidence, fix);
        };
        let fix = format!(
            "Raise the producer's batch size. The same requests can then carry up to {:.0} times as much. These are \
             the settings for the Java client:",
            size / self.batch_bytes(),
        );
        Advice::new(Level::Warning, title, evidence, fix).with_snippet(java_settings(size))
    }

    fn linger(&self, name: &str) -> Advice {
        let evidence = format!(
            "It sends {} requests per second with batches of {}. A broker spends more time on so many requests than on \
             their bytes.",
            format::count(self.requests_per_second),
            format::bytes(self.batch_bytes()),
        );
        let fix =
            "Let the producer collect records for a few milliseconds, and do not wait for each record's response.";
        Advice::new(Level::Info, format!("Producer {name} sends many tiny batches"), evidence, fix)
            .with_snippet("linger.ms=10")
    }
}

fn java_settings(batch_size: f64) -> String {
    if batch_size > f64::from(MEDIUM_BATCH_BYTES) {
        format!("batch.size={batch_size}\nlinger.ms=25\nmax.request.size=6291456\nbuffer.memory=268435456")
    } else {
        format!("batch.size={batch_size}\nmax.request.size=4194304\nbuffer.memory=134217728")
    }
}

#[cfg(test)]
mod tests {
    use sakia_metrics::samples;

    use super::*;
    use crate::bill::{Amount, ClientCause};

    /// Returns the gauges of a client with one connection to each of two shards.
    fn page(is_limited: bool, requests_per_second: f64, batch_bytes: f64, latency: f64) -> String {
        let gauges = [
            ("connections", 1.0),
            ("limited_connections", f64::from(u8::from(is_limited))),
            ("requests_in_flight", 5.0),
            ("bytes_per_second", requests_per_second * batch_bytes),
            ("requests_per_second", requests_per_second),
            ("batch_bytes", batch_bytes),
            ("latency_seconds", latency),
        ];
        let lines = |shard| {
            gauges.map(|(name, value)| format!("{PREFIX}{name}{{shard=\"{shard}\",client_id=\"app\"}} {value}\n"))
        };
        [lines(0), lines(1)].concat().concat()
    }

    fn advise(is_limited: bool, requests_per_second: f64, batch_bytes: f64, latency: f64) -> Vec<Advice> {
        advice(samples(&page(is_limited, requests_per_second, batch_bytes, latency)), &[])
    }

    fn first_setting(advice: &[Advice]) -> Option<&str> {
        advice[0].snippet.as_deref()?.lines().next()
    }

    #[test]
    fn batch_size_follows_the_latency_and_the_current_size() {
        let default = advise(true, 200.0, 16_000.0, 0.025);
        assert_eq!(default[0].title, "Producer app is limited by its 5 requests in flight");
        assert!(default[0].evidence.starts_with("It sends full batches"), "{default:?}");
        assert!(default[0].fix.contains("16 times"), "{default:?}");
        assert_eq!(first_setting(&default), Some("batch.size=262144"));
        assert_eq!(first_setting(&advise(true, 40.0, 16_000.0, 0.125)), Some("batch.size=1000000"));
        assert_eq!(first_setting(&advise(true, 200.0, 260_000.0, 0.025)), Some("batch.size=1000000"));
        assert_eq!(first_setting(&advise(true, 200.0, 990_000.0, 0.025)), None);
    }

    #[test]
    fn directly_replicated_producer_gets_one_advice_until_it_is_back_on_the_bucket() {
        let amount = Amount { so_far: 0.01, per_month: 200.0 };
        let client = |topic: &str, batch_size| ClientCost {
            principal: "User:a".to_owned(),
            client_id: "app".to_owned(),
            topic: topic.to_owned(),
            cause: ClientCause::Direct,
            bytes: amount,
            dollars: amount,
            bucket_saving: Some(amount),
            batch_size,
            is_active: true,
        };
        let clients = [client("orders", Some(131_072.0)), client("logs", Some(0.0))];
        for page in [page(true, 2_000.0, 16_000.0, 0.002), String::new()] {
            let advice = advice(samples(&page), &clients);
            assert_eq!((advice.len(), first_setting(&advice)), (1, Some("batch.size=131072")));
            assert!(advice[0].evidence.ends_with("up to $400.00 per month."), "{advice:?}");
        }
        let ended = clients.map(|client| ClientCost { is_active: false, ..client });
        for page in [page(false, 250.0, 130_000.0, 0.02), String::new()] {
            assert!(advice(samples(&page), &ended).is_empty());
        }
        let fix = |batch_size| advice(samples(""), &[client("logs", batch_size)]).remove(0).fix;
        assert!(fix(Some(0.0)).starts_with("Do not wait") && fix(None).contains("needs Describe"));
    }

    #[test]
    fn only_frequent_tiny_batches_call_for_lingering() {
        assert_eq!(first_setting(&advise(false, 3_000.0, 200.0, 0.001)), Some("linger.ms=10"));
        assert!(advise(false, 10.0, 200.0, 0.001).is_empty());
        assert!(advise(false, 3_000.0, 16_000.0, 0.001).is_empty());
    }
}
