//! The goals that even out the load. They wait while replicas are down, behind or moving.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use usize_cast::FromUsize;

use super::Decision;
use super::step::Step;
use crate::format;
use crate::planner::balance::{can_move, scatter};
use crate::planner::layout::{Class, led_by};
use crate::planner::{self, Move, Role};

/// A broker with less free space is not filled, so that it does not get back what it was relieved of.
const FILLED_FREE_PERCENT_MIN: u64 = 20;

/// Below this mean of the bytes per second per broker, differences in throughput do not matter.
const THROUGHPUT_MIN: u64 = 64 << 10;

/// Throughput moves if a broker is further than this from the mean. The rest of 20 % is left for errors of measurement.
const THROUGHPUT_TOLERANCE_PERCENT: u64 = 15;

/// A step goes on until one of its two brokers has reached the mean, or it has shifted this part of the mean.
const THROUGHPUT_STEP_PERCENT: u64 = 10;

/// A step that cannot shift this part of the mean is not worth making.
const THROUGHPUT_STEP_PERCENT_MIN: u64 = 2;

/// Links are removed while the fan-out exceeds the lowest possible one by this factor.
const FAN_OUT_RATIO_MAX: f64 = 1.2;

pub(super) fn brokers_to_fill(step: &Step<'_>) -> Vec<usize> {
    let mut empty = step.layout.targets.clone();
    empty.retain(|&broker| Class::ALL.into_iter().any(|class| step.is_below_level(broker, class)));
    empty.retain(|&broker| step.has_free_space(broker, FILLED_FREE_PERCENT_MIN) && !step.was_rejected(broker));
    empty
}

/// Makes those moves of a full rebalance that bring the `empty` brokers closer to their fill levels.
pub(super) fn fill(step: &mut Step<'_>, empty: &[usize]) -> Option<Decision> {
    let positions = |it: Move| (it.partition, Vec::from_iter(it.replicas.iter().map(|&id| step.position(id))));
    let mut moves: Vec<_> = planner::rebalance(step.layout.cluster).into_iter().map(positions).collect();
    // Leaderships come first. The other moves are taken leader by leader, so that they replace whole links.
    moves.sort_by_cached_key(|(partition, replicas)| {
        let turn = if empty.contains(&replicas[0]) { None } else { Some(replicas[0]) };
        (turn, scatter(*partition))
    });
    let mut filled = BTreeMap::new();
    for (partition, replicas) in moves {
        let is_added = |broker: &&usize| replicas.contains(broker) && !step.layout.replicas(partition).contains(broker);
        if let Some(&to) = empty.iter().find(is_added)
            && !replicas.iter().filter(is_added).any(|&broker| step.was_rejected(broker))
            && step.compare_deficit(partition, &replicas).is_lt()
            && step.add(partition, replicas)
        {
            filled.insert(to, format!("broker {}", step.id(to)));
        }
    }
    let brokers = format::list(&Vec::from_iter(filled.into_values()));
    step.finish(|| format!("filling {brokers} up to a fair share of the replicas"))
}

/// Shifts throughput from one broker to another: by reordering replicas if any pair allows it, and else by copying.
///
/// A partition counts for its preferred leader, so the controller's elections work towards the same result.
pub(super) fn even_out_throughput(
    step: &mut Step<'_>,
    rates: Option<&[u64]>,
    obstacles: &mut Vec<String>,
) -> Option<Decision> {
    let Some(rates) = rates else {
        obstacles.push("throughput is still being measured".to_owned());
        return None;
    };
    let mut led = vec![Vec::new(); step.layout.cluster.brokers.len()];
    for partition in (0..rates.len()).filter(|&partition| rates[partition] > 0) {
        led[step.leader(partition, step.layout.replicas(partition))].push((partition, rates[partition]));
    }
    let loads: Vec<u64> = led.iter().map(|partitions| partitions.iter().map(|(_, rate)| rate).sum()).collect();
    let mut brokers = step.layout.targets.clone();
    brokers.sort_by_key(|&broker| loads[broker]);
    let mean = brokers.iter().map(|&broker| loads[broker]).sum::<u64>() / u64::from_usize(brokers.len().max(1));
    let is_uneven = |broker: usize| loads[broker].abs_diff(mean) * 100 > mean * THROUGHPUT_TOLERANCE_PERCENT;
    if mean < THROUGHPUT_MIN || !brokers.iter().any(|&broker| is_uneven(broker)) {
        return None;
    }
    for copies_data in [false, true] {
        for (from, to) in brokers.iter().rev().flat_map(|&from| brokers.iter().map(move |&to| (from, to))) {
            let gap = loads[from].saturating_sub(loads[to]);
            if gap * 100 <= mean.max(loads[to]) * THROUGHPUT_TOLERANCE_PERCENT || !(is_uneven(from) || is_uneven(to)) {
                continue;
            }
            let to_mean = loads[from].saturating_sub(mean).min(mean.saturating_sub(loads[to]));
            let amount = to_mean.max(mean * THROUGHPUT_STEP_PERCENT / 100);
            let shift = Shift { to, gap, amount, amount_min: mean * THROUGHPUT_STEP_PERCENT_MIN / 100, copies_data };
            shift.add_moves(step, &led[from]);
            let reason = || {
                let what = if copies_data { "replicas" } else { "leaders" };
                let describe = |it: usize| format!("broker {} ({})", step.id(it), format::byte_rate(loads[it] as f64));
                let mean = format::byte_rate(mean as f64);
                format!(
                    "moving {what} to shift throughput from {} to {}; the mean is {mean}",
                    describe(from),
                    describe(to)
                )
            };
            if let Some(decision) = step.finish(reason) {
                return Some(decision);
            }
        }
    }
    let causes = "very busy partitions, preferred racks or disk space";
    obstacles.push(format!("throughput is uneven, but no move helps, because of {causes}"));
    None
}

/// A transfer of throughput between two brokers.
struct Shift {
    to: usize,
    /// The difference between their throughputs.
    gap: u64,
    /// The throughput after which the step ends.
    amount: u64,
    amount_min: u64,
    copies_data: bool,
}

impl Shift {
    /// `led` has the partitions of the busier broker with their rates.
    fn add_moves(&self, step: &mut Step<'_>, led: &[(usize, u64)]) {
        // A rate that is nearly as large as the gap would only reverse it, and noise could then move it back.
        let narrows = |gap: u64, rate: u64| rate * 4 <= gap * 3;
        let mut candidates = Vec::new();
        for &(partition, rate) in led.iter().filter(|&&(_, rate)| narrows(self.gap, rate)) {
            let Some(replicas) = self.new_replicas(step, partition) else { continue };
            let copied = if self.copies_data { step.copied_bytes(partition) } else { 0 };
            let cost = (rate * 2 > self.gap, step.layout.new_links(partition, &replicas), copied / rate);
            candidates.push((cost, Reverse(rate), partition));
        }
        if candidates.iter().map(|(_, Reverse(rate), _)| rate).sum::<u64>() < self.amount_min {
            return;
        }
        candidates.sort_unstable();
        let mut moved = 0;
        for (_, Reverse(rate), partition) in candidates {
            if moved < self.amount
                && narrows(self.gap.saturating_sub(2 * moved), rate)
                && let Some(replicas) = self.new_replicas(step, partition)
                && step.add(partition, replicas)
            {
                moved += rate;
            }
        }
    }

    /// Returns the replicas with which `self.to` leads the partition, if it may.
    fn new_replicas(&self, step: &Step<'_>, partition: usize) -> Option<Vec<usize>> {
        let layout = &step.layout;
        let old = layout.replicas(partition);
        if old.contains(&self.to) == self.copies_data
            || (self.copies_data && step.was_rejected(self.to))
            || !layout.is_movable(partition)
            || layout.rank(partition, self.to) > layout.rank(partition, step.leader(partition, old))
        {
            return None;
        }
        if !self.copies_data {
            return Some(led_by(old.to_vec(), self.to));
        }
        let can_leave = |&&it: &&usize| layout.role(it) == Role::Target && can_move(layout, partition, it, self.to);
        let &leaving = old.iter().filter(can_leave).max_by_key(|&&it| step.surplus(it, layout.class(partition)))?;
        let new = led_by(layout.replacing(partition, leaving, self.to), self.to);
        (step.has_space(self.to, partition) && step.compare_deficit(partition, &new).is_le()).then_some(new)
    }
}

/// Removes the weakest link whose partitions can all use stronger links of their leader. No leader changes.
///
/// This takes back the links that the other goals have added, a transfer of leadership in particular.
pub(super) fn remove_link(step: &mut Step<'_>) -> Option<Decision> {
    let cluster = step.layout.cluster;
    let fan_out = cluster.fan_out().filter(|fan_out| fan_out.mean > fan_out.lowest * FAN_OUT_RATIO_MAX)?;
    let mut links = BTreeMap::<(usize, usize), Vec<usize>>::new();
    for partition in (0..cluster.partitions.len()).filter(|&at| cluster.partitions[at].uses_remote_wal) {
        let replicas = step.layout.replicas(partition);
        for &follower in replicas[1..].iter().filter(|&&follower| step.layout.role(follower) == Role::Target) {
            links.entry((replicas[0], follower)).or_default().push(partition);
        }
    }
    let mut links = Vec::from_iter(links);
    links.sort_by_key(|(_, partitions)| partitions.len());
    let (leader, follower, moves) = links.into_iter().find_map(|((leader, from), partitions)| {
        let layout = &step.layout;
        let weight =
            |class| partitions.iter().filter(move |&&at| layout.class(at) == class).map(|&at| layout.weight(at));
        if Class::ALL.into_iter().any(|class| weight(class).sum::<u64>() > step.surplus(from, class)) {
            return None;
        }
        let accepted = layout.targets.iter().filter(|&&to| !step.was_rejected(to));
        let stronger = accepted.filter(|&&to| layout.link(leader, to) >= partitions.len());
        let moves = partitions.iter().map(|&at| {
            let old = layout.replicas(at);
            let replaced = |to: usize| Vec::from_iter(old.iter().map(|&it| if it == from { to } else { it }));
            let usable = stronger.clone().filter(|&&to| can_move(layout, at, from, to) && step.has_space(to, at));
            let usable = usable.filter(|&&to| step.leader(at, &replaced(to)) == step.leader(at, old));
            let &to = usable.max_by_key(|&&to| layout.link(leader, to))?;
            Some((at, replaced(to)))
        });
        Some((step.id(leader), step.id(from), moves.collect::<Option<Vec<_>>>()?))
    })?;
    for (partition, replicas) in moves {
        step.add(partition, replicas);
    }
    step.finish(|| {
        format!("lowering the fan-out of {:.1}: broker {follower} stops following broker {leader}", fan_out.mean)
    })
}
