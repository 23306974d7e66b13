//! Mutation tests for the simulator. Each test enables one known bug in the production code, and requires that a
//! checker detects it within a few seeds and that the same run passes without it. An undetected mutation reveals a gap
//! in the scenarios or the checkers.
//!
//! A production assertion does not count as detection. If an assertion or a second guard would stop the bug, the
//! mutation disables that too (see `sakia_protocol::planted`).
//!
//! Odd seeds run a scenario that targets the mutated code, and even seeds run a random scenario. The tests need the
//! `planted` feature:
//!
//! ```text
//! cargo test --release --workspace --features sakia-engine/planted --test sim planted
//! ```
//!
//! Add `-- --nocapture` to print how many seeds each mutation needed.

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
    /// Set while a panic on this thread is expected, so that its message is not printed.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// A mutation and the way it must be detected.
struct Case {
    bug: Planted,
    /// Fragments of the checker messages that count as detection.
    breaks: &'static [&'static str],
    /// The runs that exercise the mutated code.
    place: Place,
    /// The mutation must be detected within this many seeds.
    seeds: u64,
}

/// How a mutation is exercised.
enum Place {
    /// A targeted scenario, alternating with random scenarios.
    Steered(fn(&mut Random) -> Steered),
    /// An ordinary test that is unaware of the mutation.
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

    /// Runs `seed` with the mutation enabled. Returns the panic message if the run fails.
    fn failure(&self, seed: u64) -> Option<String> {
        IS_QUIET.set(true);
        let ended = catch_unwind(AssertUnwindSafe(|| {
            let _plant = Plant::new(self.bug);
            self.run(seed);
        }));
        IS_QUIET.set(false);
        let panic = ended.err()?;
        let text = panic.downcast_ref::<String>().cloned();
        text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .or(Some("panic without a message".to_owned()))
    }

    /// Runs seeds until one fails, and asserts that it fails for an expected reason.
    #[expect(clippy::print_stderr, reason = "reports which seed detected the mutation")]
    fn is_found(&self) {
        be_quiet_when_asked();
        let found = (1..=self.seeds).find_map(|seed| Some((seed, self.failure(seed)?)));
        note(self.bug, found.as_ref().map(|(seed, _)| *seed));
        let Some((seed, why)) = found else { panic!("{:?} was not detected in {} seeds", self.bug, self.seeds) };
        eprintln!("{:?} was detected by seed {seed}: {why}", self.bug);
        assert!(
            self.breaks.iter().any(|text| why.contains(text)),
            "seed {seed} failed under {:?} for an unexpected reason: {why}",
            self.bug
        );
        // The same seed must pass without the mutation. Earlier seeds passed even with it, and each scenario has its
        // own test for other seeds.
        self.run(seed);
    }
}

/// Records how many seeds a mutation needed, and prints a table after the last mutation.
#[expect(clippy::print_stderr, reason = "prints the summary table")]
fn note(bug: Planted, seeds: Option<u64>) {
    static TAKEN: Mutex<BTreeMap<String, Option<u64>>> = Mutex::new(BTreeMap::new());
    let mut taken = TAKEN.lock().expect("lock is not poisoned");
    taken.insert(format!("{bug:?}"), seeds);
    if taken.len() == MUTATION_COUNT {
        let row = |(bug, seeds): (&String, &Option<u64>)| {
            let seeds = seeds.map_or_else(|| "undetected".to_owned(), |seeds| seeds.to_string());
            format!("{bug:<24} {seeds}\n")
        };
        eprint!("{:<24} seeds\n{}", "mutation", taken.iter().map(row).collect::<String>());
    }
}

/// Installs a panic hook that suppresses the output of expected panics.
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

const STANDS_ON: &str = "is stored on only";
const GONE: &str = "an acknowledged batch was lost";
const DIFFERS: &str = "differs on brokers";
const ENDS_BELOW: &str = "below its high watermark";
const HOLE: &str = "has an offset gap";
const TWO_VALUES: &str = "has two committed values";
const COMMITTED_AS: &str = "was committed as";
const WAS_ACKNOWLEDGED: &str = "was acknowledged but is missing";
const BAD_OBJECT: &str = "is not a valid WAL object";
const NOT_HELD: &str = "missing from the remote WAL";
/// A new leader accepts no writes if required WAL objects are missing, so the producers never finish.
const NEVER_LED: &str = "producers did not finish";

/// Generates one test per mutation.
macro_rules! mutation_tests {
    ($($name:ident: $bug:ident within $seeds:literal seeds of $place:ident($runs:path), breaks $breaks:expr;)*) => {
        /// Number of mutation tests.
        const MUTATION_COUNT: usize = [$(Planted::$bug),*].len();

        $(#[test]
        fn $name() {
            let case = Case { bug: Planted::$bug, breaks: &$breaks, place: Place::$place($runs), seeds: $seeds };
            case.is_found();
        })*
    };
}

mutation_tests! {
    detects_follower_reporting_unwritten_records:
        MemoryEndReported within 60 seeds of Steered(places::slow_disks),
        breaks [STANDS_ON, GONE, TWO_VALUES, COMMITTED_AS];

    detects_leader_counting_unwritten_records:
        MemoryEndCounted within 60 seeds of Steered(places::slow_disks),
        breaks [STANDS_ON, GONE, TWO_VALUES, COMMITTED_AS, ENDS_BELOW];

    detects_ack_before_write:
        AnsweredUnstored within 60 seeds of Steered(moves::restarts_one_after_the_other),
        breaks [STANDS_ON];

    detects_reused_leader_epoch:
        EpochReused within 120 seeds of Steered(places::everything_killed_while_a_follower_is_ahead),
        breaks [NEVER_LED, DIFFERS, TWO_VALUES, COMMITTED_AS, GONE, WAS_ACKNOWLEDGED];

    detects_ignored_unclean_shutdown:
        UncleanReturnKept within 60 seeds of Steered(places::power_lost_and_the_other_killed),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range"];

    detects_duplicate_acked_before_commit:
        DuplicateAnsweredEarly within 60 seeds of Steered(places::unanswered_until_sent_again),
        breaks [STANDS_ON, GONE, TWO_VALUES, COMMITTED_AS, NOT_HELD];

    detects_producer_state_lost_on_restart:
        WindowForgotten within 60 seeds of Steered(objects::everything_restarts_before_the_bucket_answers),
        breaks [GONE];

    detects_batch_overtaking_rejected_batch:
        RefusedOvertaken within 120 seeds of Steered(objects::leaders_die_under_producers_far_away),
        breaks ["is out of order"];

    detects_reuse_of_leased_chunk:
        ChunkReused within 60 seeds of Steered(places::much_is_lent_to_a_slow_bucket),
        breaks [BAD_OBJECT, "received corrupt batches", "contains an invalid batch header", NOT_HELD];

    detects_slice_spanning_leader_epochs:
        SliceOverEpochEnd within 60 seeds of Steered(objects::a_leader_dies_before_the_bucket_has_the_log),
        breaks [BAD_OBJECT, NEVER_LED, NOT_HELD];

    detects_append_of_stale_fetch_response:
        OldResultApplied within 60 seeds of Steered(places::late_answers_of_a_deposed_leader),
        breaks [DIFFERS, TWO_VALUES, COMMITTED_AS, HOLE, ENDS_BELOW];

    detects_skipped_divergence_check:
        TailUnchecked within 60 seeds of Steered(places::a_leader_restarts_while_another_takes_over_slowly),
        breaks [DIFFERS, TWO_VALUES, COMMITTED_AS];

    detects_waiter_completed_in_later_epoch:
        OldWaiterAnswered within 60 seeds of Steered(places::a_leader_comes_back_and_follows),
        breaks [TWO_VALUES, COMMITTED_AS, STANDS_ON, GONE, NOT_HELD];

    detects_untruncated_wal_index:
        IndexNotCut within 60 seeds of Steered(places::a_follower_comes_back_after_two_failovers),
        breaks [DIFFERS, TWO_VALUES, COMMITTED_AS, ENDS_BELOW];

    detects_ignored_pending_isr_member:
        PendingMemberIgnored within 120 seeds of Steered(places::a_leader_dies_before_it_hears_of_a_joiner),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range"];

    detects_trusted_stale_broker_epoch:
        OldRegistrationBelieved within 60 seeds of Steered(places::a_replica_comes_back_with_less_and_its_leader_does_not_hear_it),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range"];

    detects_truncated_put_retry:
        RetryDiffers within 60 seeds of Steered(objects::leaders_die_while_earlier_objects_are_late),
        breaks [BAD_OBJECT, NEVER_LED, NOT_HELD];

    detects_early_leadership_transfer:
        HandedOverEarly within 60 seeds of Steered(moves::restarts_one_after_the_other),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, NOT_HELD];

    detects_object_acked_out_of_order:
        ObjectOvertakes within 120 seeds of Steered(objects::leaders_die_while_earlier_objects_are_late),
        breaks [NOT_HELD];

    detects_seal_above_gap:
        SealedAtTheTop within 60 seeds of Steered(objects::a_leader_goes_on_behind_its_seal),
        breaks [DIFFERS, NEVER_LED, GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range", NOT_HELD];

    detects_seal_at_deleted_object:
        SealedWhereCollected within 1 seeds of Test(objects::retention_empties_the_bucket_and_a_replica_that_was_away_leads_behind_what_is_gone),
        breaks [TWO_VALUES, "the last record is at", "did not become leader"];

    detects_early_seal_deletion:
        SealDeleted within 120 seeds of Steered(objects::a_leader_reaches_the_bucket_late),
        breaks [GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range"];

    detects_retained_divergent_tail:
        ForeignTailKept within 60 seeds of Steered(objects::a_leader_comes_back_with_a_tail),
        breaks [DIFFERS, GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, NOT_HELD];

    detects_skipped_earlier_wal_epochs:
        EarlierRunsForgotten within 60 seeds of Steered(objects::a_successor_dies_while_it_opens),
        breaks [NEVER_LED];

    detects_ack_switch_before_upload:
        SwitchedUncovered within 60 seeds of Steered(objects::a_leader_dies_before_the_bucket_has_the_log),
        breaks [ENDS_BELOW, DIFFERS, GONE, TWO_VALUES, COMMITTED_AS, WAS_ACKNOWLEDGED, "is out of range", NOT_HELD];

    detects_replica_serving_uncommitted_records:
        ServedUntold within 60 seeds of Steered(read_replicas::trouble),
        breaks [TWO_VALUES, COMMITTED_AS, "at or above the high watermark"];

    detects_direct_read_above_high_watermark:
        UncommittedPassedOn within 1 seeds of Test(direct::who_reads_the_bucket_sees_nothing_that_is_not_committed),
        breaks ["at or above the high watermark"];

    detects_deletion_of_needed_objects:
        NeededDeleted within 1 seeds of Steered(objects::old_objects_are_looked_after),
        breaks [NOT_HELD];

    detects_wal_deletion_on_stale_image:
        UnknownTopicFreed within 1 seeds of Test(dead_streams::a_cleaner_with_an_old_image_leaves_the_objects_of_a_new_topic),
        breaks [NOT_HELD];

    detects_directory_deletion_on_stale_image:
        OldImageBelieved within 1 seeds of Test(recovery::a_controller_restored_from_an_old_copy_costs_no_folder),
        breaks ["a stale metadata image must not remove directories"];
}
