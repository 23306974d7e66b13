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

use super::{Arguments, Cold, beside, fill, in_turn, keep, moved, start};
use crate::cluster::{self, Cluster};
use crate::counts;
use crate::failure::Failure;
use crate::figures::{self, Figure, Target};
use crate::places::Emptied;
use crate::usage::Meter;
use crate::wire::Leader;

const GROUPS: usize = 50;
const OFF: &str = "remote.log.metrics.cost.attribution.enabled=false";
const ON: &str = "remote.log.metrics.cost.attribution.enabled=true";
/// The attribution config of each cluster, in the order of their first trials.
const SWITCHES: [&str; 3] = [OFF, ON, OFF];
/// Distance between the port bases of two clusters.
const PORTS: u16 = 1000;

/// A cluster with its cold topics and its attribution config.
struct Side {
    switch: &'static str,
    cluster: Cluster,
    leader: Leader,
    topics: Vec<Cold>,
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let places = &arguments.places;
    cluster::jars(&places.libs())?;
    // The guard is declared before the clusters, so that it is dropped after them.
    let data = Emptied(places.data());
    let mut sides = Vec::new();
    for (port_base, switch) in (places.port_base..).step_by(usize::from(PORTS)).zip(SWITCHES) {
        let folder = data.0.join(port_base.to_string());
        let cluster = start(arguments, &folder, port_base, &["--override", switch])?;
        let (leader, topics) = fill(arguments, &cluster)?;
        sides.push(Side { switch, cluster, leader, topics });
    }
    let meter = Meter::new()?;
    // An unmeasured trial on each cluster warms up connections and caches.
    sides.iter().try_for_each(|side| side.turn(meter, arguments.seconds).map(drop))?;
    let turns = (0..=arguments.turns * 2).map(|turn| sides[side_of(turn)].turn(meter, arguments.seconds));
    let turns = turns.collect::<Result<Vec<f64>, Failure>>()?;
    sides.iter().try_for_each(Side::check)?;
    let (moved, spread) = moved(&turns);
    let figures = [Figure {
        name: "read CPU increase with attribution",
        value: (moved - spread) * 100.0,
        unit: "% beyond noise",
        target: Target::AtMost(2.0),
    }];
    println!("\nattribution: {GROUPS} groups read {} topics of {} MiB", arguments.topics, arguments.mib);
    println!("broker CPU time, alternately disabled and enabled: {} ms per MB", in_turn(&turns));
    println!("CPU time change {:+.1} %, noise {:.1} %", moved * 100.0, spread * 100.0);
    figures::print(&figures);
    keep("attribution", arguments, &sides[0].cluster, &figures, &turns)
}

/// Returns the index of the cluster for a trial. Odd trials use the cluster with attribution, and even trials alternate
/// between the two control clusters.
fn side_of(turn: u32) -> usize {
    match turn % 4 {
        0 => 0,
        2 => 2,
        _ => 1,
    }
}

impl Side {
    /// Runs one trial and returns the brokers' CPU milliseconds per MB that was consumed.
    fn turn(&self, meter: Meter, seconds: u64) -> Result<f64, Failure> {
        let before = self.broker_seconds(meter)?;
        let wait = || {
            thread::sleep(Duration::from_secs(seconds));
            Ok(())
        };
        let ((), read) = beside(GROUPS, self.leader, &self.topics, wait)?;
        Ok((self.broker_seconds(meter)? - before) * 1000.0 / read.mb())
    }

    fn broker_seconds(&self, meter: Meter) -> Result<f64, Failure> {
        let usage = self.cluster.usage(meter)?;
        let brokers = usage.iter().filter(|(name, _)| name.starts_with("broker "));
        Ok(brokers.map(|(_, used)| used.cpu_seconds()).sum())
    }

    /// Checks that GETs were attributed to clients if and only if attribution is enabled.
    fn check(&self) -> Result<(), Failure> {
        let charged = counts::read(self.cluster.pages())?.get("client_gets").copied().unwrap_or_default();
        if (charged > 0.0) == (self.switch == ON) {
            return Ok(());
        }
        Err(Failure::new(format!(
            "unexpected attribution with {}: {charged} GETs were attributed to clients",
            self.switch
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_control_trials_use_different_clusters() {
        let sides: Vec<usize> = (0..9).map(side_of).collect();
        assert_eq!(sides, [0, 1, 2, 1, 0, 1, 2, 1, 0]);
        assert!(sides.iter().enumerate().all(|(turn, side)| (SWITCHES[*side] == ON) == (turn % 2 == 1)));
    }
}
