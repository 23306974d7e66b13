//! Advice about the hosts and the load of the brokers, from their metrics.

use super::{Advice, LOAD_PERIOD, Level};
use crate::format;
use crate::health::{FALLBACK_PARTITIONS, STARVED, checks};
use crate::metrics::{BrokerMetrics, ClusterMetrics};

const IO_DRIVER: &str = "sakia_io_driver";
const CERTIFICATE_EXPIRY: &str = "sakia_tls_certificate_expiry_timestamp_seconds";
const SHARD_PARTITIONS: &str = "sakia_shard_partitions";

pub(super) const PREFIXES: &[&str] = &[FALLBACK_PARTITIONS, IO_DRIVER, CERTIFICATE_EXPIRY, SHARD_PARTITIONS, STARVED];

/// A shard that is busy for this share of the time is saturated. One below half of it has capacity to spare.
const SATURATED: f64 = 0.9;

const CERTIFICATE_WARNING_SECONDS: f64 = 30.0 * 86_400.0;

pub(super) fn advice(metrics: &ClusterMetrics, now_ms: i64) -> Vec<Advice> {
    let now_seconds = std::time::Duration::from_millis(now_ms.unsigned_abs()).as_secs_f64();
    let rules = [fallback(metrics), saturation(metrics), driver(metrics), expiry(metrics, now_seconds)];
    rules.into_iter().flatten().collect()
}

/// Names the brokers that match, as in `broker 1 and broker 2`. Returns `None` if there are none.
fn brokers_where(metrics: &ClusterMetrics, matches: impl Fn(&BrokerMetrics) -> bool) -> Option<String> {
    let matching = metrics.brokers.iter().filter(|broker| matches(broker));
    let names: Vec<_> = matching.map(|broker| format!("broker {}", broker.id)).collect();
    (!names.is_empty()).then(|| format::list(&names))
}

fn fallback(metrics: &ClusterMetrics) -> Option<Advice> {
    let brokers = brokers_where(metrics, |broker| broker.sum(FALLBACK_PARTITIONS) > Some(0.0))?;
    Some(Advice::new(
        Level::Warning,
        "Partitions have fallen back to direct replication",
        format!("Followers receive records directly from {brokers}, which is billed as cross-zone traffic."),
        "The Remote WAL page lists the partitions, with the reason and the fix for each.",
    ))
}

fn is_starved(broker: &BrokerMetrics) -> bool {
    broker.sum(STARVED) > Some(0.0)
}

pub(super) fn starvation(metrics: &ClusterMetrics) -> Option<Advice> {
    let evidence = format!(
        "Shards of {} were ready to run, but had no CPU, for at least half of the last minute. This delays requests \
         whatever the settings of the clients.",
        brokers_where(metrics, is_starved)?
    );
    Some(Advice::new(Level::Warning, "Brokers are starved of CPU time", evidence, checks::STARVED_SHARDS.fix))
}

/// Returns the share of the time for which each shard of a broker was busy.
fn shard_loads(broker: &BrokerMetrics) -> Vec<f64> {
    let shards = broker.family(SHARD_PARTITIONS).filter_map(|sample| sample.label("shard").parse().ok());
    shards.filter_map(|shard| broker.busy_ratio(Some(shard), LOAD_PERIOD)).collect()
}

/// A starved shard is busy as well, but more shards would make that worse.
fn saturation(metrics: &ClusterMetrics) -> Option<Advice> {
    let mut brokers = metrics.brokers.iter().filter(|broker| !is_starved(broker));
    brokers.find_map(|broker| saturation_of(broker.id, &shard_loads(broker)))
}

fn saturation_of(broker: i32, loads: &[f64]) -> Option<Advice> {
    let lowest = loads.iter().copied().reduce(f64::min)?;
    let highest = loads.iter().copied().reduce(f64::max)?;
    if highest < SATURATED {
        return None;
    }
    let evidence = format!("Its busiest shard was busy for {} of the last minute", format::percent(highest));
    Some(if lowest < SATURATED / 2.0 {
        let evidence = format!("{evidence}, and its least busy one for {}.", format::percent(lowest));
        let fix = "One partition or connection cannot use more than one shard. Find the busiest partitions, and add \
                   partitions or producers to their topics.";
        Advice::new(Level::Warning, format!("One shard limits broker {broker}"), evidence, fix)
            .with_snippet(format!("sakia cluster partitions --broker {broker}"))
    } else {
        let fix = "Let the producers send larger batches, raise the setting shards if the host has idle cores, or add \
                   a broker and rebalance.";
        Advice::new(Level::Warning, format!("Broker {broker} is saturated"), format!("{evidence}."), fix)
    })
}

fn driver(metrics: &ClusterMetrics) -> Option<Advice> {
    let uses_epoll = |broker: &BrokerMetrics| {
        broker.family(IO_DRIVER).any(|sample| sample.label("driver") == "epoll" && sample.value > 0.0)
    };
    let evidence = format!("The slower epoll driver is in use on {}.", brokers_where(metrics, uses_epoll)?);
    let fix = "The broker's log names the cause. In a container, use the seccomp profile from Sakia's packages. With \
               this setting, a broker does not start without io_uring:";
    Some(Advice::new(Level::Warning, "Brokers run without io_uring", evidence, fix).with_snippet("io.driver=io_uring"))
}

fn expiry(metrics: &ClusterMetrics, now_seconds: f64) -> Option<Advice> {
    let remaining = |broker: &BrokerMetrics| {
        broker.family(CERTIFICATE_EXPIRY).map(|sample| sample.value - now_seconds).reduce(f64::min)
    };
    let brokers =
        brokers_where(metrics, |broker| remaining(broker).is_some_and(|it| it < CERTIFICATE_WARNING_SECONDS))?;
    let (level, evidence) = match metrics.brokers.iter().filter_map(remaining).reduce(f64::min)? {
        seconds if seconds > 0.0 => {
            let time = format::duration_seconds(seconds);
            (Level::Warning, format!("Certificates of {brokers} expire within 30 days, the first in {time}."))
        }
        _ => (Level::Error, format!("Certificates of {brokers} have expired or expire within 30 days.")),
    };
    let fix = "Replace the keystore files. A node reloads them within five seconds, without a restart.";
    Some(Advice::new(level, "TLS certificates need renewal", evidence, fix))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::History;

    #[test]
    fn starved_broker_is_not_reported_as_saturated() {
        let advice = |starved: u8| {
            let history = History::of_totals(0, &[("shard:seconds{shard=\"0\",state=\"busy\"}", &[0.0, 5.0])]);
            let page = format!("{SHARD_PARTITIONS}{{shard=\"0\"}} 1\n{STARVED}{{shard=\"0\"}} {starved}\n");
            let broker = BrokerMetrics { id: 1, page, history: history.into() };
            saturation(&ClusterMetrics::new(vec![broker], Vec::new(), Duration::ZERO))
        };
        assert!(advice(0).is_some() && advice(1).is_none());
    }

    #[test]
    fn saturated_shard_is_distinguished_from_a_saturated_broker() {
        let title = |loads: &[f64]| saturation_of(1, loads).map(|advice| advice.title);
        assert_eq!(title(&[]), None);
        assert_eq!(title(&[0.8, 0.1]), None);
        assert_eq!(title(&[0.95, 0.1]).unwrap(), "One shard limits broker 1");
        assert_eq!(title(&[0.95, 0.8]).unwrap(), "Broker 1 is saturated");
        assert_eq!(title(&[0.95]).unwrap(), "Broker 1 is saturated");
    }
}
