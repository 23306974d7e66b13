//! Describes a plan: the load of each broker before and after it, and the partitions that it reassigns.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};

use sakia_admin::format::{self, quantity};
use sakia_admin::planner::{Cluster, Move};
use serde::Serialize;

use super::executor::Task;
use super::snapshot::Snapshot;
use crate::output::{list, or_none, row, table};

/// The maximum number of reassignments in the text output.
const LISTED_MAX: usize = 20;

#[derive(Serialize)]
pub(super) struct Report {
    brokers: Vec<BrokerReport>,
    reassignments: Vec<Task>,
    /// The number of reassignments of internal topics that the other fields omit.
    internal_reassignments: usize,
    /// The total size of the new replicas.
    moved_bytes: u64,
    /// The mean number of brokers that download a leader's WAL objects, if any do.
    fan_out_before: Option<f64>,
    fan_out_after: Option<f64>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct BrokerReport {
    id: i32,
    rack: Option<String>,
    state: String,
    before: Load,
    after: Load,
}

#[derive(Clone, Copy, Default, Serialize)]
struct Load {
    replicas: usize,
    leaders: usize,
    bytes: u64,
    /// The number of brokers that download this broker's WAL objects.
    follower_brokers: usize,
}

impl Report {
    /// The loads and the list include only the topics for which `is_shown` holds. The warnings include all.
    pub(super) fn new(snapshot: &Snapshot, moves: &[Move], tasks: &[Task], is_shown: impl Fn(&str) -> bool) -> Self {
        let before = loads(&snapshot.cluster, &is_shown);
        let planned = snapshot.cluster.after(moves);
        let after = loads(&planned, &is_shown);
        let shown: Vec<Task> = tasks.iter().filter(|task| is_shown(&task.topic)).cloned().collect();
        let brokers = snapshot.cluster.brokers.iter().map(|broker| BrokerReport {
            id: broker.id,
            rack: broker.rack.clone(),
            state: snapshot.states[&broker.id].to_string(),
            before: before.get(&broker.id).copied().unwrap_or_default(),
            after: after.get(&broker.id).copied().unwrap_or_default(),
        });
        Self {
            brokers: brokers.collect(),
            internal_reassignments: tasks.len() - shown.len(),
            moved_bytes: shown.iter().map(|task| task.bytes).sum(),
            fan_out_before: snapshot.cluster.fan_out().map(|fan_out| fan_out.mean),
            fan_out_after: planned.fan_out().map(|fan_out| fan_out.mean),
            reassignments: shown,
            warnings: warnings(&snapshot.cluster, moves),
        }
    }

    pub(super) fn text(&self) -> String {
        let size = |bytes: u64| format::bytes(bytes as f64);
        let header = ["broker", "zone", "state", "replicas", "leaders", "size", "follower brokers"];
        let rows = self.brokers.iter().map(|BrokerReport { id, rack, state, before, after }| {
            row([
                id,
                &or_none(rack.as_deref()),
                state,
                &change(before.replicas, after.replicas),
                &change(before.leaders, after.leaders),
                &change(size(before.bytes), size(after.bytes)),
                &change(before.follower_brokers, after.follower_brokers),
            ])
        });
        let mut text = table(&header, rows);
        if let Some((before, after)) = self.fan_out_before.zip(self.fan_out_after) {
            let fan_out = change(format!("{before:.1}"), format!("{after:.1}"));
            let _ = writeln!(text, "\nfan-out (follower brokers per leader): {fan_out}");
        }
        let count = self.reassignments.len();
        if count > 0 {
            let rows = self.reassignments.iter().take(LISTED_MAX).map(|it| {
                let name = format!("{}-{}", it.topic, it.partition);
                let state = if it.is_started { "in progress" } else { "" };
                row([&name, &change(list(&it.sources), list(&it.replicas)), &size(it.bytes), &state])
            });
            let _ = write!(text, "\n{}", table(&["partition", "replicas", "to copy", ""], rows));
        }
        if count > LISTED_MAX {
            let _ = writeln!(text, "and {} more; --json lists all", count - LISTED_MAX);
        }
        let _ = match count {
            0 if self.internal_reassignments > 0 => writeln!(text, "\nonly internal topics need to be reassigned"),
            0 => writeln!(text, "\nno partition needs to be reassigned"),
            _ => writeln!(text, "\n{} to reassign, {} to copy", quantity(count, "partition"), size(self.moved_bytes)),
        };
        text += &internal_note(self.internal_reassignments);
        text.extend(self.warnings.iter().map(|warning| format!("warning: {warning}\n")));
        text
    }
}

/// Returns a line about the reassignments of internal topics that a list omits, if there are any.
pub(super) fn internal_note(omitted: usize) -> String {
    if omitted == 0 {
        return String::new();
    }
    format!("--internal shows {} of internal topics\n", quantity(omitted, "more reassignment"))
}

fn change<T: Display + PartialEq>(before: T, after: T) -> String {
    if before == after { after.to_string() } else { format!("{before} → {after}") }
}

fn loads(cluster: &Cluster, is_shown: impl Fn(&str) -> bool) -> BTreeMap<i32, Load> {
    let mut loads = BTreeMap::<i32, Load>::new();
    let mut links = BTreeSet::new();
    for partition in cluster.partitions.iter().filter(|partition| is_shown(&partition.topic)) {
        let leader = partition.replicas[0];
        for &broker in &partition.replicas {
            let load = loads.entry(broker).or_default();
            load.replicas += 1;
            load.leaders += usize::from(broker == leader);
            load.bytes += partition.bytes;
            if broker != leader && partition.uses_remote_wal && links.insert((leader, broker)) {
                loads.entry(leader).or_default().follower_brokers += 1;
            }
        }
    }
    loads
}

fn warnings(cluster: &Cluster, moves: &[Move]) -> Vec<String> {
    let mut warnings = Vec::new();
    let pinned = cluster.partitions.iter().filter(|partition| partition.is_pinned);
    if let Some(first) = pinned.clone().next() {
        warnings.push(format!(
            "{} partitions, such as {}-{}, cannot move: they have no leader, or wait for a broker that is down",
            pinned.count(),
            first.topic,
            first.index
        ));
    }
    let racks: BTreeMap<_, _> = cluster.brokers.iter().map(|broker| (broker.id, &broker.rack)).collect();
    let spread = |replicas: &[i32]| replicas.iter().filter_map(|id| racks[id].as_ref()).collect::<BTreeSet<_>>().len();
    let possible = |it: &Move| spread(&cluster.partitions[it.partition].replicas).min(it.replicas.len());
    let count = moves.iter().filter(|it| spread(&it.replicas) < possible(it)).count();
    if count > 0 {
        warnings.push(format!("{count} partitions will span fewer racks, so the loss of one rack affects them more"));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use sakia_admin::planner::{Broker, Partition, Role};

    use super::*;
    use crate::broker::BrokerState;

    #[test]
    fn plan_shows_the_fan_out_before_and_after() {
        let mut snapshot = Snapshot::default();
        for id in 1..=3 {
            snapshot.cluster.brokers.push(Broker { id, rack: None, role: Role::Target });
            snapshot.states.insert(id, BrokerState::Active);
        }
        let partition =
            |follower| Partition { replicas: vec![1, follower], uses_remote_wal: true, ..Default::default() };
        snapshot.cluster.partitions = vec![partition(2), partition(3)];
        let text = Report::new(&snapshot, &[Move { partition: 1, replicas: vec![1, 2] }], &[], |_| true).text();
        assert!(text.contains("fan-out (follower brokers per leader): 2.0 → 1.0"), "{text}");
    }
}
