//! Chooses the finalists of a sweep, and decides whether one of them is clearly better than the defaults.
//!
//! The first round measures every combination once. The finalists then take turns in further rounds, so that a change
//! in the host's speed affects them alike. The *baseline* is the combination that is closest to the broker's defaults.
//! It is always a finalist, and the advice departs from it only if every trial supports that.
//!
//! The default shards compete with the load generator for CPUs, which they would not on a dedicated host. If that has
//! slowed the baseline down, another combination may be faster only because it avoids those CPUs.

use sakia_admin::format;
use serde::Serialize;

use super::Properties;
use super::plan::Combination;
use super::result::Trial;

/// The number of trials of each finalist, including that of the first round.
pub(super) const ROUNDS: usize = 3;
pub(super) const FINALISTS_MAX: usize = 3;

/// A rate is clearly higher than another if it exceeds it by more than this fraction. Each search is precise to 5%.
const MARGIN: f64 = 0.1;

/// The trials of one combination. Rates are in bytes per second, and 0 for a trial without a steady rate.
#[derive(Serialize)]
pub(super) struct Finalist {
    #[serde(flatten)]
    pub(super) combination: Combination,
    pub(super) trials: usize,
    pub(super) lowest: f64,
    pub(super) median: f64,
    pub(super) highest: f64,
    /// The highest rate that a trial leaves possible. It exceeds `highest` if a search was incomplete.
    #[serde(skip)]
    upper_bound: f64,
}

impl Finalist {
    /// `combination` must have a trial.
    fn new(combination: Combination, all_trials: &[Trial]) -> Self {
        let trials = || trials_of(combination, all_trials);
        let mut rates: Vec<f64> = trials().map(|trial| trial.rate().unwrap_or(0.0)).collect();
        rates.sort_by(f64::total_cmp);
        Self {
            combination,
            trials: rates.len(),
            lowest: rates[0],
            median: rates[rates.len() / 2],
            highest: rates[rates.len() - 1],
            upper_bound: trials().map(Trial::upper_bound).fold(0.0, f64::max),
        }
    }

    pub(super) fn range(&self) -> String {
        format!("{} to {}", format::byte_rate(self.lowest), format::byte_rate(self.highest))
    }
}

fn trials_of(combination: Combination, trials: &[Trial]) -> impl Iterator<Item = &Trial> {
    trials.iter().filter(move |trial| trial.combination == combination)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    /// Another combination was clearly faster than the baseline in every trial.
    Change,
    /// No other combination was clearly faster.
    Keep,
    /// The trials support neither conclusion.
    Inconclusive,
}

#[derive(Serialize)]
pub(super) struct Advice {
    pub(super) verdict: Verdict,
    /// The advice and its reason, in complete sentences.
    pub(super) text: String,
    /// The config to set, which is empty if the defaults should stay.
    pub(super) properties: Properties,
}

/// Returns the baseline, followed by the most promising other combinations of the first round.
pub(super) fn finalists(trials: &[Trial], defaults: &Combination) -> Vec<Finalist> {
    let mut others: Vec<&Trial> = trials.iter().filter(|trial| trial.round == 1).collect();
    others.sort_by_key(|trial| trial.combination.distance_from(defaults));
    if others.is_empty() {
        return Vec::new();
    }
    let mut chosen = vec![others.remove(0)];
    others.retain(|trial| trial.rate().is_some());
    while chosen.len() < FINALISTS_MAX
        && let Some(position) = first_of_fastest(&others, |trial| trial.rate().unwrap_or(0.0))
    {
        chosen.push(others.remove(position));
    }
    chosen.sort_by_key(|trial| trial.combination.distance_from(defaults));
    chosen.into_iter().map(|trial| Finalist::new(trial.combination, trials)).collect()
}

/// Returns the position of the first item that no other is clearly faster than. With items in the order of their
/// distance from the defaults, noise therefore does not decide a tie.
fn first_of_fastest<T>(items: &[T], rate: impl Fn(&T) -> f64) -> Option<usize> {
    let highest = items.iter().map(&rate).fold(0.0, f64::max);
    items.iter().position(|item| !is_clearly_higher(highest, rate(item)))
}

fn is_clearly_higher(rate: f64, other: f64) -> bool {
    rate > other * (1.0 + MARGIN)
}

/// Returns the advice, or `None` if no trial has found a rate. `finalists` are those of [`finalists`].
pub(super) fn advise(finalists: &[Finalist], trials: &[Trial], defaults: &Combination) -> Option<Advice> {
    if trials.iter().all(|trial| trial.rate().is_none()) {
        return None;
    }
    let (baseline, challengers) = finalists.split_first()?;
    let is_default = baseline.combination.distance_from(defaults) == Default::default();
    let baseline_name = if is_default { "the defaults".to_owned() } else { format!("[{}]", baseline.combination) };
    let margin = format::percent(MARGIN);
    let inconclusive = |reason: &str| {
        let text = format!("The sweep cannot tell, so keep the defaults. {reason}");
        Some(Advice { verdict: Verdict::Inconclusive, text, properties: Properties::new() })
    };

    if trials.iter().any(Trial::has_other_load) {
        return inconclusive("Other programs were using the CPUs. Repeat it on an idle host.");
    }
    if challengers.is_empty() || finalists.iter().any(|finalist| finalist.trials < ROUNDS) {
        return inconclusive("It has not compared two combinations in all rounds.");
    }
    let baseline_trials = || trials_of(baseline.combination, trials);
    let winners: Vec<&Finalist> =
        challengers.iter().filter(|finalist| is_clearly_higher(finalist.lowest, baseline.upper_bound)).collect();
    if let Some(position) = first_of_fastest(&winners, |finalist| finalist.median) {
        let winner = winners[position];
        if baseline_trials().any(Trial::is_starved) {
            return inconclusive(&format!(
                "[{}] was faster, but the threads of {baseline_name} waited for CPUs that the load generator or other \
                 programs were using. Compare them with `sakia bench` from another host.",
                winner.combination
            ));
        }
        let text = format!(
            "Use [{}]. It reached {}, and {baseline_name} {}.",
            winner.combination,
            winner.range(),
            baseline.range()
        );
        return Some(Advice { verdict: Verdict::Change, text, properties: winner.combination.properties() });
    }
    if baseline_trials().all(|trial| trial.is_limited_by_generator() && !trial.is_starved()) {
        return inconclusive(
            "The load generator was the limit. Raise --threads, or use a workload that costs it less.",
        );
    }
    if challengers.iter().any(|finalist| is_clearly_higher(finalist.upper_bound, baseline.median)) {
        return inconclusive(&format!(
            "Another combination may be more than {margin} faster than {baseline_name}, but not every trial shows \
             that. Raise --budget."
        ));
    }
    let text = format!("Keep {baseline_name}, which reached {}. No finalist was {margin} faster.", baseline.range());
    let properties = if is_default { Properties::new() } else { baseline.combination.properties() };
    Some(Advice { verdict: Verdict::Keep, text, properties })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::result::EarlyEnd;
    use crate::sweep::result::tests::{step, trial};
    use crate::sweep::threads::BusyThread;

    const DEFAULTS: Combination = Combination { shards: 8, is_pinned: true, store_threads: None };

    /// Each element of `rates` has a number of shards, and the MB/s that it reaches in each round.
    fn trials(rates: &[(usize, &[u32])]) -> Vec<Trial> {
        let mut trials = Vec::new();
        for &(shards, rates) in rates {
            let combination = Combination { shards, ..DEFAULTS };
            trials.extend((1..).zip(rates).map(|(round, rate)| trial(combination, round, *rate)));
        }
        trials
    }

    fn saturated(name: &str, waiting: f64) -> Option<BusyThread> {
        Some(BusyThread { name: name.to_owned(), utilization: 1.0, waiting })
    }

    /// Returns the verdict and the number of shards to set.
    fn advice(trials: &[Trial]) -> (Verdict, Option<usize>) {
        let advice = advise(&finalists(trials, &DEFAULTS), trials, &DEFAULTS).unwrap();
        (advice.verdict, advice.properties.get("shards").map(|shards| shards.parse().unwrap()))
    }

    #[test]
    fn finalists_are_the_baseline_and_the_fastest_others_with_ties_going_to_the_defaults() {
        let shards = |rates: &[(usize, &[u32])]| -> Vec<usize> {
            finalists(&trials(rates), &DEFAULTS).iter().map(|finalist| finalist.combination.shards).collect()
        };
        assert_eq!(shards(&[(1, &[300]), (2, &[200]), (4, &[100]), (8, &[50])]), [8, 2, 1]);
        assert_eq!(shards(&[(1, &[104]), (2, &[100]), (4, &[98]), (8, &[50])]), [8, 4, 2]);
        assert_eq!(shards(&[(1, &[100]), (2, &[0]), (4, &[0])]), [4, 1]);
    }

    #[test]
    fn change_needs_a_clear_win_in_every_trial() {
        let against_defaults = |rates: &[u32]| advice(&trials(&[(4, rates), (8, &[100, 96, 104])]));
        assert_eq!(against_defaults(&[120, 130, 116]), (Verdict::Change, Some(4)));
        assert_eq!(against_defaults(&[109, 90, 108]), (Verdict::Keep, None));
        for noisy in [&[246, 498, 85][..], &[120, 130, 110], &[200, 200, 0], &[200, 200]] {
            assert_eq!(against_defaults(noisy), (Verdict::Inconclusive, None), "{noisy:?}");
        }
    }

    #[test]
    fn tie_between_two_winners_goes_to_the_one_closer_to_the_defaults() {
        let winner = |rate| advice(&trials(&[(2, &[rate; 3]), (4, &[200; 3]), (8, &[100; 3])])).1;
        assert_eq!([215, 230].map(winner), [Some(4), Some(2)]);
    }

    #[test]
    fn baseline_that_is_not_the_default_is_named() {
        assert_eq!(advice(&trials(&[(2, &[100; 3]), (4, &[100; 3])])), (Verdict::Keep, Some(4)));
    }

    #[test]
    fn other_load_or_an_unfinished_search_of_the_baseline_prevents_a_change() {
        let clear_win = || trials(&[(8, &[100; 3]), (4, &[200; 3])]);
        let mut loaded = clear_win();
        loaded[1].other_load = Some(0.5);
        assert_eq!(advice(&loaded).0, Verdict::Inconclusive);

        let mut unfinished = clear_win();
        unfinished[1].early_end = Some(EarlyEnd::Interrupted);
        assert_eq!(advice(&unfinished).0, Verdict::Inconclusive);
        unfinished[1].add_step(step(150, false), None);
        assert_eq!(advice(&unfinished).0, Verdict::Change);
    }

    #[test]
    fn fewer_shards_do_not_win_by_leaving_cpus_to_the_generator() {
        let mut win = trials(&[(8, &[100; 3]), (6, &[150; 3])]);
        for (waiting, expected) in [(0.05, (Verdict::Change, Some(6))), (0.4, (Verdict::Inconclusive, None))] {
            win[1].busiest_thread = saturated("shard-7", waiting);
            assert_eq!(advice(&win), expected);
        }
    }

    #[test]
    fn tie_at_the_limit_of_the_generator_is_inconclusive() {
        let mut tie = trials(&[(4, &[100; 3]), (8, &[100; 3])]);
        assert_eq!(advice(&tie).0, Verdict::Keep);
        tie.iter_mut().for_each(|trial| trial.busiest_thread = saturated("load generator", 0.0));
        assert_eq!(advice(&tie).0, Verdict::Inconclusive);
    }
}
