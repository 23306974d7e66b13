//! Known mistakes, switched on one at a time: each must be found, by the invariant that it breaks, within a few seeds, and the
//! run that finds it must pass without it. A mistake that passes shows what the scenarios or the checks lack.
//! An assertion of the product is no invariant: where one, or a second guard, stands before the break, the mistake leaves it out
//! as well (`sakia_protocol::planted` says which).
//!
//! Odd seeds run a scenario that steers towards the place of the mistake, even ones what `seeds` runs.
//! Runs with the feature `planted` only: `cargo test --release --workspace --features sakia-engine/planted --test sim planted`. With
//! `-- --nocapture` it ends with a table of how many seeds each mistake took.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, Once};

use sakia_io::sim::Random;
use sakia_protocol::planted::{Plant, Planted};

use crate::dead_streams;
use crate::direct;
use crate::moves;
use crate::objects;
use crate::places;
use crate::read_replicas;
use crate::recovery;
use crate::scenario;
use crate::steered::Steered;

thread_local! {
    /// What this thread panics of is expected, and read instead of shown.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// A mistake and what must come of it.
struct Case {
    bug: Planted,
    /// Parts of the messages of the invariants that it may break.
    breaks: &'static [&'static str],
    /// Runs that meet it.
    place: Place,
    /// It must be found in so many seeds.
    seeds: u64,
}

/// Where a mistake shows.
enum Place {
    /// In a scenario with small things drawn, or by chance in what `seeds` runs.
    Steered(fn(&mut Random) -> Steered),
    /// In another test, which does not know of it.
    Test(fn()),
}

impl Case {
    fn run(&self, seed: u64) {
        match self.place {
            Place::Steered(_) if seed.is_multiple_of(2) => {
                scenario::run(seed);
            }
            Place::Steered(steered) => {
                steered(&mut Random::seeded(seed)).run(seed);
            }
            Place::Test(test) => test(),
        }
    }

    /// What the run of a seed fails with, if it does.
    fn failure(&self, seed: u64) -> Option<String> {
        IS_QUIET.set(true);
        let ended = catch_unwind(AssertUnwindSafe(|| {
            let _plant = Plant::new(self.bug);
            self.run(seed);
        }));
        IS_QUIET.set(false);
        let panic = ended.err()?;
        let text = panic.downcast_ref::<String>().cloned();
        text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).or(Some("no text".to_owned()))
    }

    /// Runs seeds until one fails.
    #[expect(clippy::print_stderr, reason = "which seed finds a mistake is worth knowing, and shown on demand")]
    fn is_found(&self) {
        be_quiet_when_asked();
        let found = (1..=self.seeds).find_map(|seed| Some((seed, self.failure(seed)?)));
        note(self.bug, found.as_ref().map(|(seed, _)| *seed));
        let Some((seed, why)) = found else { panic!("{:?} passes {} seeds", self.bug, self.seeds) };
        eprintln!("{:?} is found by seed {seed}: {why}", self.bug);
        assert!(
            self.breaks.iter().any(|text| why.contains(text)),
            "seed {seed} finds {:?} by something else than what it breaks: {why}",
            self.bug
        );
        // The same run without the mistake fails by nothing. Those before it passed even with it; that each scenario passes under other
        // seeds too is a test of its own, where the scenario stands.
        self.run(seed);
    }
}

/// Keeps how many seeds a mistake took, and tells it of all of them together once each was looked for.
#[expect(clippy::print_stderr, reason = "a table of what the simulator is worth, shown on demand")]
fn note(bug: Planted, seeds: Option<u64>) {
    static TAKEN: Mutex<BTreeMap<String, Option<u64>>> = Mutex::new(BTreeMap::new());
    let mut taken = TAKEN.lock().expect("nobody panics with it");
    taken.insert(format!("{bug:?}"), seeds);
    if taken.len() == MISTAKES {
        let row = |(bug, seeds): (&String, &Option<u64>)| {
            let seeds = seeds.map_or_else(|| "not found".to_owned(), |seeds| seeds.to_string());
            format!("{bug:<24} {seeds}\n")
        };
        eprint!("{:<24} seeds\n{}", "mistake", taken.iter().map(row).collect::<String>());
    }
}

/// Failures that are looked for are not told like those that are not.
fn be_quiet_when_asked() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let told = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_QUIET.get() {
                told(info);
            }
        }));
    });
}

const STANDS_ON: &str = "is acknowledged at";
const GONE: &str = "an acknowledged batch is gone";
const DIFFERS: &str = "differs on brokers";
const ENDS_BELOW: &str = "below its high watermark";
const HOLE: &str = "has a hole";
const TWO_VALUES: &str = "has two committed values";
const COMMITTED_AS: &str = "was committed as";
const WAS_ACKNOWLEDGED: &str = "was acknowledged and is gone";
const BAD_OBJECT: &str = "fails its check";
const NOT_HELD: &str = "the bucket does not hold";
/// A leader that finds less in the bucket than must be there does not begin.
const NEVER_LED: &str = "producers do not end";

/// A test for each mistake, with the runs that meet it.
macro_rules! each_is_found {
    ($($name:ident: $bug:ident within $seeds:literal seeds of $place:ident($runs:path), breaks $breaks:expr;)*) => {
        /// How many there are.
        const MISTAKES: usize = [$(Planted::$bug),*].len();

        $(#[test]
        fn $name() {
            let case = Case { bug: Planted::$bug, breaks: &$breaks, place: Place::$place($runs), seeds: $seeds };
            case.is_found();
        })*
    };
}

each_is_found! {
    a_memory_end_that_a_follower_reports_is_found:
        MemoryEndReported within 60 seeds of Steered(places::slow_disks),
        breaks [STANDS_ON, GONE, TWO_VALUES, COMMITTED_AS];

    a_memory_end_that_a_leader_counts_is_found:
        MemoryEndCounted within 60 seeds of Steered(places::slow_disks),
        breaks [STANDS_ON, GONE, TWO_VALUES, COMMITTED_AS, ENDS_BELOW];

    an_answer_that_does_not_wait_for_the_disk_is_found:
        AnsweredUnstored within 60 seeds of Steered(moves::restarts_one_after_the_other),
        breaks [STANDS_ON];

    a_leader_epoch_that_is_used_again_is_found:
        EpochReused within 120 seeds of Steered(places::everything_killed_while_a_follower_is_ahead),
        breaks [NEVER_LED, DIFFERS, TWO_VALUES, COMMITTED_AS, GONE, WAS_ACKNOWLEDGED];

    an_unclean_return_that_is_taken_for_clean_is_found:
        UncleanReturnKept within 60 seeds of Steered(places::power_lost_and_the_other_killed),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range"];

    a_duplicate_that_is_answered_early_is_found:
        DuplicateAnsweredEarly within 60 seeds of Steered(places::unanswered_until_sent_again),
        breaks [STANDS_ON, GONE, TWO_VALUES, COMMITTED_AS, NOT_HELD];

    a_window_that_a_restart_forgets_is_found:
        WindowForgotten within 60 seeds of Steered(objects::everything_restarts_before_the_bucket_answers),
        breaks [GONE];

    a_batch_that_overtakes_a_refused_one_is_found:
        RefusedOvertaken within 120 seeds of Steered(objects::leaders_die_under_producers_far_away),
        breaks ["is out of order"];

    memory_that_is_used_again_while_it_is_lent_is_found:
        ChunkReused within 60 seeds of Steered(places::much_is_lent_to_a_slow_bucket),
        breaks [BAD_OBJECT, "that fail their check", "has no batch where one must be", NOT_HELD];

    a_slice_that_goes_on_over_the_end_of_its_epoch_is_found:
        SliceOverEpochEnd within 60 seeds of Steered(objects::a_leader_dies_before_the_bucket_has_the_log),
        breaks [BAD_OBJECT, NEVER_LED, NOT_HELD];

    a_result_of_an_earlier_leadership_that_is_applied_is_found:
        OldResultApplied within 60 seeds of Steered(places::late_answers_of_a_deposed_leader),
        breaks [DIFFERS, TWO_VALUES, COMMITTED_AS, HOLE, ENDS_BELOW];

    a_slice_behind_a_tail_that_the_leader_lacks_is_found:
        TailUnchecked within 60 seeds of Steered(places::a_leader_restarts_while_another_takes_over_slowly),
        breaks [DIFFERS, TWO_VALUES, COMMITTED_AS];

    a_waiter_that_outlives_its_leadership_is_found:
        OldWaiterAnswered within 60 seeds of Steered(places::a_leader_comes_back_and_follows),
        breaks [TWO_VALUES, COMMITTED_AS, STANDS_ON, GONE, NOT_HELD];

    an_index_that_is_not_cut_is_found:
        IndexNotCut within 60 seeds of Steered(places::a_follower_comes_back_after_two_failovers),
        breaks [DIFFERS, TWO_VALUES, COMMITTED_AS, ENDS_BELOW];

    a_joiner_that_is_not_waited_for_is_found:
        PendingMemberIgnored within 120 seeds of Steered(places::a_leader_dies_before_it_hears_of_a_joiner),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range"];

    a_follower_that_is_taken_for_what_it_was_before_its_restart_is_found:
        OldRegistrationBelieved within 60 seeds of Steered(places::a_replica_comes_back_with_less_and_its_leader_does_not_hear_it),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range"];

    an_object_that_is_put_again_with_other_bytes_is_found:
        RetryDiffers within 60 seeds of Steered(objects::leaders_die_while_earlier_objects_are_late),
        breaks [BAD_OBJECT, NEVER_LED, NOT_HELD];

    a_partition_that_is_given_away_early_is_found:
        HandedOverEarly within 60 seeds of Steered(moves::restarts_one_after_the_other),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, NOT_HELD];

    an_object_that_acknowledges_before_an_earlier_one_stands_is_found:
        ObjectOvertakes within 120 seeds of Steered(objects::leaders_die_while_earlier_objects_are_late),
        breaks [NOT_HELD];

    a_stream_that_is_sealed_above_its_highest_object_is_found:
        SealedAtTheTop within 60 seeds of Steered(objects::a_leader_goes_on_behind_its_seal),
        breaks [DIFFERS, NEVER_LED, GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range", NOT_HELD];

    a_seal_in_a_place_that_was_collected_is_found:
        SealedWhereCollected within 1 seeds of Test(objects::retention_empties_the_bucket_and_a_replica_that_was_away_leads_behind_what_is_gone),
        breaks [TWO_VALUES, "the last record is at", "does not lead"];

    a_seal_that_is_deleted_early_is_found:
        SealDeleted within 120 seeds of Steered(objects::a_leader_reaches_the_bucket_late),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range"];

    a_tail_that_another_leader_did_not_build_on_is_found:
        ForeignTailKept within 60 seeds of Steered(objects::a_leader_comes_back_with_a_tail),
        breaks [DIFFERS, GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, NOT_HELD];

    a_leader_that_reads_only_the_run_before_its_own_is_found:
        EarlierRunsForgotten within 60 seeds of Steered(objects::a_successor_dies_while_it_opens),
        breaks [NEVER_LED];

    a_switch_to_objects_that_hold_only_the_newest_records_is_found:
        SwitchedUncovered within 60 seeds of Steered(objects::a_leader_dies_before_the_bucket_has_the_log),
        breaks [ENDS_BELOW, DIFFERS, GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range", NOT_HELD];

    a_replica_that_serves_what_is_not_committed_is_found:
        ServedUntold within 60 seeds of Steered(read_replicas::trouble),
        breaks [TWO_VALUES, COMMITTED_AS, "at or above the high watermark"];

    a_reader_of_the_bucket_that_goes_on_above_the_high_watermark_is_found:
        UncommittedPassedOn within 1 seeds of Test(direct::who_reads_the_bucket_sees_nothing_that_is_not_committed),
        breaks ["at or above the high watermark"];

    an_object_that_is_deleted_while_it_is_needed_is_found:
        NeededDeleted within 1 seeds of Steered(objects::old_objects_are_looked_after),
        breaks [NOT_HELD];

    objects_that_go_because_an_old_image_lacks_their_topic_are_found:
        UnknownTopicFreed within 1 seeds of Test(dead_streams::a_cleaner_with_an_old_image_leaves_the_objects_of_a_new_topic),
        breaks [NOT_HELD];

    an_old_image_that_is_believed_is_found:
        OldImageBelieved within 1 seeds of Test(recovery::a_controller_restored_from_an_old_copy_costs_no_folder),
        breaks ["the image knows less than the folder"];
}
