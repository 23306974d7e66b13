//! The `attribution` scenario: measures the CPU overhead of attributing tiered storage reads to clients (KIP-1267).
//!
//! The workload is a shorter version of the KIP's test: 50 groups each read 10,000 records of 1 KB per second from
//! tiered storage. Groups that read the same topic share GETs. Nothing is produced during the measurement, because the
//! cost of writes would hide the overhead.
//!
//! Brokers read the attribution config at startup, so the trials rotate over three clusters: one with attribution
//! enabled and two with it disabled. With a single control cluster, a chance difference between two clusters would look
//! like an effect of attribution.

use std::thread;
use std::time::Duration;

use super::{
    Arguments, ColdTopic, create_cold_topics, effect_and_noise, format_trials, save, start_cluster, with_cold_readers,
};
use crate::cluster::{self, Cluster};
use crate::error::BenchError;
use crate::measurement::{self, Measurement, Target};
use crate::metrics;
use crate::options::EmptyDirGuard;
use crate::usage::UsageMeter;
use crate::wire::Leader;

const GROUPS: usize = 50;
const OFF: &str = "remote.log.metrics.cost.attribution.enabled=false";
const ON: &str = "remote.log.metrics.cost.attribution.enabled=true";
/// The attribution config of each cluster, in the order of their first trials.
const CLUSTER_CONFIGS: [&str; 3] = [OFF, ON, OFF];
/// Distance between the port bases of two clusters.
const PORT_STRIDE: u16 = 1000;

/// A cluster with its cold topics and its attribution config.
struct TrialCluster {
    config: &'static str,
    cluster: Cluster,
    leader: Leader,
    topics: Vec<ColdTopic>,
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let options = &arguments.options;
    cluster::ensure_kafka_jars(&options.libs())?;
    // The guard is declared before the clusters, so that it is dropped after them.
    let data = EmptyDirGuard(options.data());
    let mut clusters = Vec::new();
    for (port_base, config) in (options.port_base..).step_by(usize::from(PORT_STRIDE)).zip(CLUSTER_CONFIGS) {
        let dir = data.0.join(port_base.to_string());
        let cluster = start_cluster(arguments, &dir, port_base, &["--override", config])?;
        let (leader, topics) = create_cold_topics(arguments, &cluster)?;
        clusters.push(TrialCluster { config, cluster, leader, topics });
    }
    let meter = UsageMeter::new()?;
    // An unmeasured trial on each cluster warms up connections and caches.
    clusters.iter().try_for_each(|candidate| candidate.run_trial(meter, arguments.seconds).map(drop))?;
    let trials =
        (0..=arguments.trials * 2).map(|trial| clusters[cluster_for_trial(trial)].run_trial(meter, arguments.seconds));
    let trials = trials.collect::<Result<Vec<f64>, BenchError>>()?;
    clusters.iter().try_for_each(TrialCluster::check)?;
    let (effect, noise) = effect_and_noise(&trials);
    let measurements = [Measurement {
        name: "read CPU increase with attribution",
        value: (effect - noise) * 100.0,
        unit: "% beyond noise",
        target: Target::AtMost(2.0),
    }];
    println!("\nattribution: {GROUPS} groups read {} topics of {} MiB", arguments.topics, arguments.mib);
    println!("broker CPU time, alternately disabled and enabled: {} ms per MB", format_trials(&trials));
    println!("CPU time change {:+.1} %, noise {:.1} %", effect * 100.0, noise * 100.0);
    measurement::print(&measurements);
    save("attribution", arguments, &clusters[0].cluster, &measurements, &trials)
}

/// Returns the index of the cluster for a trial. Odd trials use the cluster with attribution, and even trials alternate
/// between the two control clusters.
fn cluster_for_trial(trial: u32) -> usize {
    match trial % 4 {
        0 => 0,
        2 => 2,
        _ => 1,
    }
}

impl TrialCluster {
    /// Runs one trial and returns the brokers' CPU milliseconds per MB that was consumed.
    fn run_trial(&self, meter: UsageMeter, seconds: u64) -> Result<f64, BenchError> {
        let before = self.broker_cpu_seconds(meter)?;
        let wait = || {
            thread::sleep(Duration::from_secs(seconds));
            Ok(())
        };
        let ((), read) = with_cold_readers(GROUPS, self.leader, &self.topics, wait)?;
        Ok((self.broker_cpu_seconds(meter)? - before) * 1000.0 / read.mb())
    }

    fn broker_cpu_seconds(&self, meter: UsageMeter) -> Result<f64, BenchError> {
        let usage = self.cluster.usage(meter)?;
        let brokers = usage.iter().filter(|(name, _)| name.starts_with("broker "));
        Ok(brokers.map(|(_, used)| used.cpu_seconds()).sum())
    }

    /// Checks that GETs were attributed to clients if and only if attribution is enabled.
    fn check(&self) -> Result<(), BenchError> {
        let attributed =
            metrics::read(self.cluster.metrics_endpoints())?.get("client_gets").copied().unwrap_or_default();
        if (attributed > 0.0) == (self.config == ON) {
            return Ok(());
        }
        Err(BenchError::new(format!(
            "unexpected attribution with {}: {attributed} GETs were attributed to clients",
            self.config
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_control_trials_use_different_clusters() {
        let clusters: Vec<usize> = (0..9).map(cluster_for_trial).collect();
        assert_eq!(clusters, [0, 1, 2, 1, 0, 1, 2, 1, 0]);
        assert!(
            clusters
                .iter()
                .enumerate()
                .all(|(trial, candidate)| (CLUSTER_CONFIGS[*candidate] == ON) == (trial % 2 == 1))
        );
    }
}
