//! Chooses the finalists of a sweep, and decides whether one of them is clearly better than the defaults.
//!
//! The first round measures every combination once. The finalists then take turns in further rounds, so that a change
//! in the host's speed affects them alike. The *baseline* is the combination that is closest to the broker's defaults.
//! It is always a finalist.
//!
//! A finalist is *chosen* if it beats every combination that is closer to the defaults, and ties with or beats all the
//! others. A win needs a larger margin than a tie allows, so noise must bridge that gap before two sweeps can disagree.
//!
//! The default shards compete with the load generator for CPUs, which they would not on a dedicated host. If that has
//! slowed the baseline down, another combination may be faster only because it avoids those CPUs.

use sakia_admin::format;
use serde::Serialize;

use super::Properties;
use super::plan::Combination;
use super::result::Trial;
use crate::result::EarlyEnd;

/// The number of trials of each finalist, including that of the first round.
pub(super) const ROUNDS: usize = 3;
pub(super) const FINALISTS_MAX: usize = 3;

/// A rate that exceeds another by at most this fraction is a tie. Each search is precise to 5%.
const TIE_MARGIN: f64 = 0.1;
/// A rate that exceeds another by more than this fraction is a win.
const WIN_MARGIN: f64 = 0.2;

const USE_ANOTHER_HOST: &str = "Compare the settings with `sakia bench` from another host.";

/// The trials of one combination. Rates are in bytes per second, and 0 for a trial without a steady rate.
#[derive(Serialize)]
pub(super) struct Finalist {
    #[serde(flatten)]
    pub(super) combination: Combination,
    pub(super) trials: usize,
    pub(super) lowest: f64,
    pub(super) median: f64,
    pub(super) highest: f64,
}

impl Finalist {
    /// `combination` must have a trial.
    fn new(combination: Combination, all_trials: &[Trial]) -> Self {
        let mut rates: Vec<f64> = trials_of(combination, all_trials).map(|trial| trial.rate().unwrap_or(0.0)).collect();
        rates.sort_by(f64::total_cmp);
        Self {
            combination,
            trials: rates.len(),
            lowest: rates[0],
            median: rates[rates.len() / 2],
            highest: rates[rates.len() - 1],
        }
    }

    fn beats(&self, trial: &Trial) -> bool {
        self.lowest > trial.upper_bound() * (1.0 + WIN_MARGIN)
    }

    fn name(&self, defaults: &Combination) -> String {
        if self.combination == *defaults { "the defaults".to_owned() } else { format!("[{}]", self.combination) }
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
    /// Another combination than the baseline was chosen.
    Change,
    /// The baseline was chosen.
    Keep,
    /// None was chosen, or the trials were disturbed.
    Inconclusive,
}

#[derive(Serialize)]
pub(super) struct Advice {
    pub(super) verdict: Verdict,
    /// The advice and its reason, in complete sentences.
    pub(super) text: String,
    /// The config to set, which is empty if the defaults or no combination were chosen.
    pub(super) properties: Properties,
}

impl Advice {
    pub(super) fn inconclusive(text: String) -> Self {
        Self { verdict: Verdict::Inconclusive, text, properties: Properties::new() }
    }

    fn cannot_tell(reason: &str) -> Self {
        Self::inconclusive(format!("The sweep cannot tell, so keep the defaults. {reason}"))
    }
}

/// Returns the baseline, followed by the most promising other combinations of the first round.
pub(super) fn finalists(trials: &[Trial], defaults: &Combination) -> Vec<Finalist> {
    let mut others: Vec<&Trial> = trials.iter().filter(|trial| trial.round == 1).collect();
    others.sort_by_key(|trial| trial.combination.distance_from(defaults));
    if others.is_empty() {
        return Vec::new();
    }
    let mut selected = vec![others.remove(0)];
    others.retain(|trial| trial.rate().is_some());
    while selected.len() < FINALISTS_MAX
        && let Some(position) = first_of_fastest(&others)
    {
        selected.push(others.remove(position));
    }
    selected.sort_by_key(|trial| trial.combination.distance_from(defaults));
    selected.into_iter().map(|trial| Finalist::new(trial.combination, trials)).collect()
}

/// Returns the position of the first trial whose rate ties with the highest. The caller sorts `trials` by their
/// distance from the defaults, so that this distance decides a tie, and not noise.
fn first_of_fastest(trials: &[&Trial]) -> Option<usize> {
    let rate = |trial: &&Trial| trial.rate().unwrap_or(0.0);
    let highest = trials.iter().map(rate).fold(0.0, f64::max);
    trials.iter().position(|trial| highest <= rate(trial) * (1.0 + TIE_MARGIN))
}

/// Returns whether `finalist` is chosen. Its lowest rate must beat every trial of the combinations that are closer to
/// the defaults, and its median must at least tie with every trial of the remaining combinations. Each of those trials
/// counts with its upper bound.
fn is_chosen(finalist: &Finalist, trials: &[Trial], defaults: &Combination) -> bool {
    let distance = finalist.combination.distance_from(defaults);
    trials.iter().filter(|trial| trial.combination != finalist.combination).all(|trial| {
        if trial.combination.distance_from(defaults) < distance {
            finalist.beats(trial)
        } else {
            trial.upper_bound() <= finalist.median * (1.0 + TIE_MARGIN)
        }
    })
}

/// Returns why the trials allow no advice, whatever their rates.
fn find_disturbance(finalists: &[Finalist], trials: &[Trial]) -> Option<&'static str> {
    if trials.iter().any(Trial::has_other_load) {
        Some("Other programs were using the CPUs. Repeat it on an idle host.")
    } else if trials.iter().any(|trial| trial.failure.is_some()) {
        Some("A trial failed. Repeat it after fixing the cause, or without that combination.")
    } else if finalists.len() < 2 {
        Some("It has no rate for a second combination. Try more combinations, raise --p99, or do not interrupt it.")
    } else if finalists.iter().any(|finalist| finalist.trials < ROUNDS) {
        Some("It has not finished all rounds.")
    } else {
        None
    }
}

/// Returns the advice, or `None` if no trial has found a rate. `finalists` are those of [`finalists`].
pub(super) fn advise(finalists: &[Finalist], trials: &[Trial], defaults: &Combination) -> Option<Advice> {
    if trials.iter().all(|trial| trial.rate().is_none()) {
        return None;
    }
    let (baseline, challengers) = finalists.split_first()?;
    let advice = if let Some(reason) = find_disturbance(finalists, trials) {
        Advice::cannot_tell(reason)
    } else if is_chosen(baseline, trials, defaults) {
        advise_for_baseline(baseline, trials, defaults)
    } else {
        advise_among_challengers(baseline, challengers, trials, defaults)
    };
    Some(advice)
}

/// Returns the advice if the baseline is chosen.
fn advise_for_baseline(baseline: &Finalist, trials: &[Trial], defaults: &Combination) -> Advice {
    let mut baseline_trials = trials_of(baseline.combination, trials);
    if baseline_trials.all(|trial| trial.is_limited_by_generator() || trial.is_limited_by_bucket()) {
        let reason = format!("The load generator or the bundled bucket was the limit. {USE_ANOTHER_HOST}");
        return Advice::cannot_tell(&reason);
    }
    let margin = format::percent(TIE_MARGIN);
    let name = baseline.name(defaults);
    let text = format!("Keep {name}, which reached {}. Nothing was {margin} faster.", baseline.range());
    let is_default = baseline.combination == *defaults;
    let properties = if is_default { Properties::new() } else { baseline.combination.properties() };
    Advice { verdict: Verdict::Keep, text, properties }
}

/// Returns the advice if the baseline is not chosen. `challengers` are the other finalists.
fn advise_among_challengers(
    baseline: &Finalist,
    challengers: &[Finalist],
    trials: &[Trial],
    defaults: &Combination,
) -> Advice {
    let baseline_trials = || trials_of(baseline.combination, trials);
    let baseline_name = baseline.name(defaults);
    let winners = challengers.iter().filter(|finalist| baseline_trials().all(|trial| finalist.beats(trial)));
    let winner_names: Vec<String> = winners.map(|finalist| finalist.name(defaults)).collect();
    if winner_names.is_empty() {
        let has_reached_limit = trials.iter().any(|trial| trial.early_end == Some(EarlyEnd::ByteLimit));
        let option = if has_reached_limit { "--max-bytes" } else { "--budget" };
        return Advice::cannot_tell(&format!(
            "Another combination may be faster than {baseline_name}, but none won clearly. Raise {option}."
        ));
    }
    let winner_names = format::list(&winner_names);
    if baseline_trials().any(Trial::is_starved) {
        return Advice::cannot_tell(&format!(
            "{winner_names} beat {baseline_name}, but in the trials of the latter, the busiest thread often waited for \
             a CPU. {USE_ANOTHER_HOST}"
        ));
    }
    let Some(chosen) = challengers.iter().find(|finalist| is_chosen(finalist, trials, defaults)) else {
        return Advice::inconclusive(format!(
            "The sweep cannot tell which combination is best, but {winner_names} clearly beat {baseline_name}."
        ));
    };
    let name = chosen.name(defaults);
    let text = format!("Use {name}. It reached {}, and {baseline_name} {}.", chosen.range(), baseline.range());
    Advice { verdict: Verdict::Change, text, properties: chosen.combination.properties() }
}

#[cfg(test)]
mod tests {
    use super::*;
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
        assert_eq!(against_defaults(&[128, 140, 126]), (Verdict::Change, Some(4)));
        assert_eq!(against_defaults(&[109, 90, 108]), (Verdict::Keep, None));
        for noisy in [&[246, 498, 85][..], &[130, 140, 120], &[111, 112, 111], &[200, 200, 0], &[200, 200]] {
            assert_eq!(against_defaults(noisy), (Verdict::Inconclusive, None), "{noisy:?}");
        }
    }

    #[test]
    fn tie_between_two_winners_goes_to_the_one_closer_to_the_defaults() {
        let winner = |rate| advice(&trials(&[(2, &[rate; 3]), (4, &[200; 3]), (8, &[100; 3])])).1;
        assert_eq!([215, 230, 245].map(winner), [Some(4), None, Some(2)]);
    }

    #[test]
    fn winners_are_named_even_if_neither_is_chosen() {
        let trials = trials(&[(2, &[230; 3]), (4, &[200; 3]), (8, &[100; 3])]);
        let text = advise(&finalists(&trials, &DEFAULTS), &trials, &DEFAULTS).unwrap().text;
        assert!(text.ends_with("[4 shards, pinned] and [2 shards, pinned] clearly beat the defaults."), "{text}");
    }

    #[test]
    fn gap_also_separates_combinations_on_both_sides_of_the_defaults() {
        let winner = |rate| advice(&trials(&[(12, &[rate; 3]), (4, &[100; 3])])).1;
        assert_eq!([109, 111, 121].map(winner), [Some(4), None, Some(12)]);
    }

    #[test]
    fn one_slow_trial_of_the_best_combination_does_not_make_another_win() {
        let trials = trials(&[(2, &[300, 90, 300]), (4, &[200; 3]), (8, &[100; 3])]);
        assert_eq!(advice(&trials).0, Verdict::Inconclusive);
    }

    #[test]
    fn combination_that_left_after_the_first_round_still_counts() {
        let with_first_round = |rate| trials(&[(1, &[rate]), (4, &[105; 3]), (6, &[106; 3]), (8, &[100; 3])]);
        assert_eq!(advice(&with_first_round(115)).0, Verdict::Inconclusive);
        assert_eq!(advice(&with_first_round(0)).0, Verdict::Inconclusive);
        let mut unfinished = with_first_round(50);
        assert_eq!(advice(&unfinished).0, Verdict::Keep);
        unfinished[0].early_end = Some(EarlyEnd::Interrupted);
        assert_eq!(advice(&unfinished).0, Verdict::Inconclusive);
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
        for (waiting, expected) in [(0.05, (Verdict::Change, Some(6))), (0.2, (Verdict::Inconclusive, None))] {
            win[1].busiest_thread = saturated("shard-7", waiting);
            assert_eq!(advice(&win), expected);
        }
    }

    #[test]
    fn tie_at_the_limit_of_the_generator_or_the_bucket_is_inconclusive() {
        let mut tie = trials(&[(4, &[100; 3]), (8, &[100; 3])]);
        assert_eq!(advice(&tie).0, Verdict::Keep);
        for (name, waiting) in [("load generator", 0.0), ("load generator", 0.4), ("bundled bucket", 0.0)] {
            tie.iter_mut().for_each(|trial| trial.busiest_thread = saturated(name, waiting));
            assert_eq!(advice(&tie).0, Verdict::Inconclusive, "{name}");
        }
    }
}
