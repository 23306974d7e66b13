//! Mutation tests for the simulator. Each test enables one known bug in the production code, and requires that a
//! checker detects it within a few seeds and that the same run passes without it. An undetected mutation reveals a gap
//! in the scenarios or the checkers.
//!
//! A production assertion does not count as detection. If an assertion or a second guard would stop the bug, the
//! mutation disables that too (see `switch.rs`).
//!
//! For a mutation of replication, odd seeds run a scenario that targets the mutated code, and even seeds run a random
//! scenario. `SAKIA_SIM_SEED` makes a test try only that seed, with logging enabled.
//!
//! This file is not part of the normal build. `mutations.patch` adds it to the simulator tests, and
//! `cargo xtask mutations` runs it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, Once};

use sakia_io::sim::{Random, env_u64};
use sakia_protocol::mutation::Mutation;

use crate::faults::disk_pressure::draws_overfill;
use crate::faults::name_resolution::{FIRST_SERVER_DOWN, slow_name_service};
use crate::faults::zone_loss::zone_loss_under_load;
use crate::harness::large_scenarios::Focus;
use crate::harness::scenario::{self, Fault, Scenario, Step};
use crate::harness::scenario_builder::ScenarioBuilder;
use crate::tests::coordinators::read_committed;
use crate::tests::coordinators::txn_scenarios;
use crate::tests::failover::leadership_transfer;
use crate::tests::failover::targeted_scenarios;
use crate::tests::log::compaction_scenarios;
use crate::tests::log::disk_full;
use crate::tests::log::journal;
use crate::tests::log::log_dirs;
use crate::tests::log::odd_timestamps;
use crate::tests::log::power_outages;
use crate::tests::log::recovery;
use crate::tests::object_ack::durability;
use crate::tests::object_ack::orphaned_streams;
use crate::tests::object_ack::restore;
use crate::tests::object_ack::restore::second_owners::{SecondOwner, second_owner_of};
use crate::tests::object_ack::takeovers;
use crate::tests::object_ack::zone_loss;
use crate::tests::placement::fill;
use crate::tests::placement::reassignments;
use crate::tests::replication::read_replicas;
use crate::tests::seeds::{self, ScenarioKind};
use crate::tests::tiered::eviction;
use crate::tests::tiered::unclean_election;
use crate::tests::wal::direct_reads;
use crate::tests::wal::relay;
use crate::workloads::share_workload::draws_share_group;
use crate::workloads::streams_workload::draws_streams_group;

thread_local! {
    /// Set while a panic on this thread is expected, so that its message is not printed.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// A mutation and the way it must be detected.
struct MutationTest {
    mutation: Mutation,
    /// Fragments of the checker messages that count as detection.
    expected_failures: &'static [&'static str],
    /// The runs that exercise the mutated code.
    trigger: Trigger,
    /// The mutation must be detected within this many seeds.
    seeds: usize,
}

/// How a mutation is exercised.
enum Trigger {
    /// A targeted scenario, alternating with random scenarios.
    Scenario(fn(&mut Random) -> ScenarioBuilder),
    /// A targeted scenario for every seed.
    Targeted(fn(&mut Random) -> ScenarioBuilder),
    /// A random scenario with one particular kind of fault or workload for every seed.
    Random(fn(u64)),
    /// The unchanged random scenarios of `tests/seeds.rs`. Seeds for which the function returns `false` are skipped.
    Seeds(fn(u64) -> bool),
    /// An ordinary test that is unaware of the mutation.
    Test(fn()),
}

impl MutationTest {
    fn run(&self, seed: u64) {
        match self.trigger {
            Trigger::Scenario(_) if seed.is_multiple_of(2) => {
                scenario::run(seed, |scenario, _| scenario);
            }
            Trigger::Scenario(builder) | Trigger::Targeted(builder) => {
                builder(&mut Random::seeded(seed)).run(seed);
            }
            Trigger::Random(run) => run(seed),
            Trigger::Seeds(_) => {
                seeds::run(seed);
            }
            Trigger::Test(test) => test(),
        }
    }

    fn seeds_to_try(&self) -> Vec<u64> {
        if let Some(seed) = env_u64("SAKIA_SIM_SEED") {
            return vec![seed];
        }
        let is_selected = |seed: &u64| match self.trigger {
            Trigger::Seeds(is_selected) => is_selected(*seed),
            _ => true,
        };
        (1..).filter(is_selected).take(self.seeds).collect()
    }

    /// Runs `seed` with the mutation enabled. Returns the panic message if the run fails.
    fn failure(&self, seed: u64) -> Option<String> {
        IS_QUIET.set(true);
        let ended = catch_unwind(AssertUnwindSafe(|| {
            let _guard = self.mutation.enable();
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
    fn assert_detected(&self) {
        install_panic_hook();
        let found = self.seeds_to_try().into_iter().find_map(|seed| Some((seed, self.failure(seed)?)));
        record_result(self.mutation, found.as_ref().map(|(seed, _)| *seed));
        let Some((seed, reason)) = found else {
            panic!("{:?} was not detected in {} seeds", self.mutation, self.seeds)
        };
        eprintln!("{:?} was detected by seed {seed}: {reason}", self.mutation);
        assert!(
            self.expected_failures.iter().any(|text| reason.contains(text)),
            "seed {seed} failed under {:?} for an unexpected reason: {reason}",
            self.mutation
        );
        // The same seed must pass without the mutation. Earlier seeds passed even with it, and each scenario has its
        // own test for other seeds.
        self.run(seed);
    }
}

/// Records how many seeds a mutation needed, and prints a table after the last mutation.
#[expect(clippy::print_stderr, reason = "prints the summary table")]
fn record_result(mutation: Mutation, seeds: Option<u64>) {
    static RESULTS: Mutex<BTreeMap<String, Option<u64>>> = Mutex::new(BTreeMap::new());
    let mut results = RESULTS.lock().expect("lock is not poisoned");
    results.insert(format!("{mutation:?}"), seeds);
    if results.len() == MUTATION_COUNT {
        let format_line = |(mutation, seeds): (&String, &Option<u64>)| {
            let seeds = seeds.map_or_else(|| "undetected".to_owned(), |seeds| seeds.to_string());
            format!("{mutation:<24} {seeds}\n")
        };
        eprint!("{:<24} seeds\n{}", "mutation", results.iter().map(format_line).collect::<String>());
    }
}

fn with_unresponsive_broker(seed: u64) {
    scenario::run(seed, |scenario, _| scenario.with_random_unresponsive_broker(seed));
}

fn with_random_clients(seed: u64) {
    scenario::run(seed, |scenario, _| scenario.with_random_clients(seed));
}

/// Runs the random scenario of `seed` if it has a remount or a missing volume.
fn with_volume_faults(seed: u64) {
    let drawn = Scenario::generate(&mut Random::seeded(seed).fork()).with_random_volume_faults(seed);
    if drawn.steps.iter().any(|(_, step)| matches!(step, Step::ChangeVolume(..))) {
        scenario::run_with(seed, &drawn, scenario::Simulation::start_load);
    }
}

fn fills_all_disks(seed: u64) -> bool {
    ScenarioKind::of(seed) == ScenarioKind::Small { is_tiered: true } && draws_overfill(seed)
}

fn has_large_producer_state(seed: u64) -> bool {
    ScenarioKind::of(seed) == ScenarioKind::Wide(Focus::ProducerState)
}

fn has_wide_takeover(seed: u64) -> bool {
    ScenarioKind::of(seed) == ScenarioKind::Wide(Focus::Takeover)
}

fn has_relays_in_shared_zones(seed: u64) -> bool {
    ScenarioKind::of(seed) == ScenarioKind::Wide(Focus::Relays)
}

fn has_old_logs_and_slow_deletions(seed: u64) -> bool {
    let slows_deletions = |(_, step): &(_, Step)| matches!(step, Step::Inject(Fault::SlowDeletions(..)));
    ScenarioKind::of(seed) == ScenarioKind::Long && Scenario::generate_long(seed).steps.iter().any(slows_deletions)
}

fn has_second_owner(seed: u64, second: SecondOwner) -> bool {
    let ScenarioKind::Small { is_tiered } = ScenarioKind::of(seed) else { return false };
    second_owner_of(seed, &seeds::small_scenario(seed, is_tiered)) == Some(second)
}

fn has_rehearsal(seed: u64) -> bool {
    has_second_owner(seed, SecondOwner::Rehearsal)
}

fn has_rollback(seed: u64) -> bool {
    has_second_owner(seed, SecondOwner::Rollback)
}

fn has_share_group(seed: u64) -> bool {
    matches!(ScenarioKind::of(seed), ScenarioKind::Small { .. }) && draws_share_group(seed)
}

fn has_streams_group(seed: u64) -> bool {
    matches!(ScenarioKind::of(seed), ScenarioKind::Small { .. }) && draws_streams_group(seed)
}

fn has_name_server_down(seed: u64) -> bool {
    ScenarioKind::of(seed) != ScenarioKind::Failover && slow_name_service(seed) == Some(FIRST_SERVER_DOWN)
}

/// Installs a panic hook that suppresses the output of expected panics.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_QUIET.get() {
                default_hook(info);
            }
        }));
    });
}

const TOO_FEW_DISKS: &str = "is stored on only";
const BATCH_LOST: &str = "an acknowledged batch was lost";
const DIFFERS: &str = "differs on brokers";
const ENDS_BELOW: &str = "below its high watermark";
const OFFSET_GAP: &str = "has an offset gap";
const TWO_VALUES: &str = "has two committed values";
const COMMITTED_AS: &str = "was committed as";
const RECORD_LOST: &str = "was acknowledged but is missing";
const BAD_OBJECT: &str = "is not a valid WAL object";
const MISSING_FROM_WAL: &str = "missing from the remote WAL";
/// A new leader accepts no writes if required WAL objects are missing, so the producers never finish.
const PRODUCERS_STALLED: &str = "producers did not finish";
const ABORTED_READ: &str = "aborted read";
const HANGING: &str = "a transaction did not end";
const VALUE_LOST: &str = "the last value of a key was lost";
const KEY_RETURNED: &str = "a deleted key returned";
const TOMBSTONE_LOST: &str = "a tombstone was removed early";

/// Generates one test per mutation.
macro_rules! mutation_tests {
    ($($name:ident: $bug:ident within $seeds:literal seeds of $place:ident($runs:path), expected_failures $breaks:expr;)*) => {
        /// Number of mutation tests.
        const MUTATION_COUNT: usize = [$(Mutation::$bug),*].len();

        $(#[test]
        fn $name() {
            let case = MutationTest { mutation: Mutation::$bug, expected_failures: &$breaks, trigger: Trigger::$place($runs), seeds: $seeds };
            case.assert_detected();
        })*
    };
}

mutation_tests! {
    detects_follower_reporting_unwritten_records:
        FollowerReportsUnwritten within 60 seeds of Scenario(targeted_scenarios::slow_disks),
        expected_failures [TOO_FEW_DISKS, BATCH_LOST, TWO_VALUES, COMMITTED_AS];

    detects_leader_counting_unwritten_records:
        LeaderCountsUnwritten within 60 seeds of Scenario(targeted_scenarios::slow_disks),
        expected_failures [TOO_FEW_DISKS, BATCH_LOST, TWO_VALUES, COMMITTED_AS, ENDS_BELOW];

    detects_ack_before_write:
        AckBeforeWrite within 60 seeds of Scenario(leadership_transfer::rolling_restart),
        expected_failures [TOO_FEW_DISKS];

    detects_reused_leader_epoch:
        ReuseLeaderEpoch within 120 seeds of Scenario(targeted_scenarios::everything_killed_while_a_follower_is_ahead),
        expected_failures [PRODUCERS_STALLED, DIFFERS, TWO_VALUES, COMMITTED_AS, BATCH_LOST, RECORD_LOST];

    detects_ignored_unclean_shutdown:
        IgnoreUncleanShutdown within 60 seeds of Scenario(targeted_scenarios::power_lost_and_the_other_killed),
        expected_failures [BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, "is out of range"];

    detects_trusted_boot_id:
        TrustBootId within 400 seeds of Random(with_volume_faults),
        expected_failures [BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, ENDS_BELOW, "is out of range"];

    detects_election_of_missing_log:
        ElectMissingLog within 100 seeds of Random(with_volume_faults),
        expected_failures [BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, "is out of range"];

    detects_duplicate_acked_before_commit:
        AckDuplicateEarly within 60 seeds of Scenario(targeted_scenarios::retries_of_uncommitted_batches),
        expected_failures [TOO_FEW_DISKS, BATCH_LOST, TWO_VALUES, COMMITTED_AS, MISSING_FROM_WAL];

    detects_producer_state_lost_on_restart:
        ForgetProducerBatches within 60 seeds of Scenario(durability::full_restart_with_pending_uploads),
        expected_failures [BATCH_LOST];

    detects_batch_overtaking_rejected_batch:
        OvertakeRejectedBatch within 1 seeds of
            Test(disk_full::batch_after_a_rejected_one_is_rejected_too_until_that_one_is_retried),
        expected_failures ["is out of order"];

    detects_reuse_of_leased_chunk:
        ReuseLeasedChunk within 10 seeds of Targeted(targeted_scenarios::upload_backlog_on_slow_bucket),
        expected_failures [BAD_OBJECT, "received corrupt batches", "contains an invalid batch header", MISSING_FROM_WAL];

    detects_slice_spanning_leader_epochs:
        SliceSpansEpochs within 60 seeds of Scenario(durability::leader_crash_during_ack_switch),
        expected_failures [BAD_OBJECT, PRODUCERS_STALLED, MISSING_FROM_WAL];

    detects_append_of_stale_fetch_response:
        ApplyStaleFetch within 60 seeds of Scenario(targeted_scenarios::delayed_responses_from_deposed_leader),
        expected_failures [DIFFERS, TWO_VALUES, COMMITTED_AS, OFFSET_GAP, ENDS_BELOW];

    detects_skipped_divergence_check:
        SkipDivergenceCheck within 60 seeds of Scenario(targeted_scenarios::leader_restart_during_slow_failover),
        expected_failures [DIFFERS, TWO_VALUES, COMMITTED_AS];

    detects_waiter_completed_in_later_epoch:
        CompleteStaleWaiter within 60 seeds of Scenario(targeted_scenarios::leader_returns_as_follower),
        expected_failures [TWO_VALUES, COMMITTED_AS, TOO_FEW_DISKS, BATCH_LOST, MISSING_FROM_WAL];

    detects_untruncated_wal_index:
        SkipIndexTruncation within 60 seeds of Scenario(targeted_scenarios::follower_returns_after_two_failovers),
        expected_failures [DIFFERS, TWO_VALUES, COMMITTED_AS, ENDS_BELOW];

    detects_ignored_pending_isr_member:
        IgnorePendingIsrMember within 120 seeds of Scenario(targeted_scenarios::leader_crash_during_isr_expansion),
        expected_failures [BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, ENDS_BELOW, "is out of range"];

    detects_trusted_stale_broker_epoch:
        TrustStaleBrokerEpoch within 60 seeds of Scenario(targeted_scenarios::follower_loses_data_while_disconnected),
        expected_failures [BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, "is out of range"];

    detects_truncated_put_retry:
        TruncatePutRetry within 60 seeds of Scenario(durability::failovers_with_reordered_uploads),
        expected_failures [BAD_OBJECT, PRODUCERS_STALLED, MISSING_FROM_WAL];

    detects_early_leadership_transfer:
        TransferLeadershipEarly within 60 seeds of Scenario(leadership_transfer::rolling_restart),
        expected_failures [BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, MISSING_FROM_WAL];

    detects_object_acked_out_of_order:
        AckObjectOutOfOrder within 120 seeds of Scenario(durability::failovers_with_reordered_uploads),
        expected_failures [MISSING_FROM_WAL];

    detects_seal_above_gap:
        SealAboveGap within 60 seeds of Scenario(durability::deposed_leader_keeps_uploading),
        expected_failures [DIFFERS, PRODUCERS_STALLED, BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, "is out of range", MISSING_FROM_WAL];

    detects_seal_at_deleted_object:
        SealAtDeletedObject within 1 seeds of Test(durability::lagging_replica_leads_after_retention_deleted_objects),
        expected_failures [TWO_VALUES, "the last record is at", "did not become leader"];

    detects_early_seal_deletion:
        DeleteSealEarly within 120 seeds of Scenario(durability::deposed_leader_regains_bucket_late),
        expected_failures [BATCH_LOST, DIFFERS, TWO_VALUES, COMMITTED_AS, RECORD_LOST, "is out of range"];

    detects_retained_divergent_tail:
        KeepDivergentTail within 60 seeds of Scenario(durability::leader_returns_with_divergent_tail),
        expected_failures [DIFFERS, BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, MISSING_FROM_WAL];

    detects_skipped_earlier_wal_epochs:
        SkipEarlierWalEpochs within 60 seeds of Scenario(durability::leader_crash_during_wal_recovery),
        expected_failures [PRODUCERS_STALLED];

    detects_ack_switch_before_upload:
        SwitchAcksBeforeUpload within 60 seeds of Scenario(durability::leader_crash_during_ack_switch),
        expected_failures [ENDS_BELOW, DIFFERS, BATCH_LOST, TWO_VALUES, COMMITTED_AS, RECORD_LOST, "is out of range", MISSING_FROM_WAL];

    detects_replica_serving_uncommitted_records:
        ServeUncommitted within 60 seeds of Scenario(read_replicas::random_faults),
        expected_failures [TWO_VALUES, COMMITTED_AS, "at or above the high watermark"];

    detects_direct_read_above_high_watermark:
        DirectReadUncommitted within 1 seeds of Test(direct_reads::direct_read_returns_no_uncommitted_records),
        expected_failures ["at or above the high watermark"];

    detects_deletion_of_needed_objects:
        DeleteNeededObjects within 1 seeds of Scenario(durability::frequent_garbage_collection),
        expected_failures [MISSING_FROM_WAL];

    detects_wal_deletion_on_stale_image:
        DeleteWalOnStaleImage within 1 seeds of Test(orphaned_streams::collector_with_stale_image_keeps_objects_of_new_topic),
        expected_failures [MISSING_FROM_WAL];

    detects_directory_deletion_on_stale_image:
        DeleteDirsOnStaleImage within 1 seeds of Test(recovery::controller_restore_from_old_backup_keeps_directories),
        expected_failures ["a stale metadata image must not remove directories"];

    detects_leader_epoch_kept_on_removal:
        KeepEpochOnRemoval within 1 seeds of
            Test(reassignments::replica_that_has_missed_its_removal_does_not_rejoin_the_isr),
        expected_failures ["the only replica is about to delete its log"];

    detects_wal_epoch_opened_before_backup:
        SkipFirstBackup within 1 seeds of Test(restore::topic_that_was_created_just_before_the_loss_is_restored),
        expected_failures ["the report lists every partition"];

    detects_tiered_records_skipped_without_state:
        SkipTieredState within 1 seeds of Test(fill::replica_that_starts_at_the_end_of_tiered_storage_can_lead),
        expected_failures ["the new leader has other offsets", "is out of range"];

    detects_truncation_into_tiered_storage_without_state:
        SkipTieredReplay within 1 seeds of Test(unclean_election::truncation_into_remote_segment_keeps_producer_state),
        expected_failures ["a retry was appended again"];

    detects_scan_of_fill_objects:
        ScanFillObjects within 1 seeds of Test(fill::unclean_leader_recovers_the_records_behind_fill_objects),
        expected_failures ["uploaded records were not recovered"];

    detects_skipped_journal_replay:
        SkipJournalReplay within 1 seeds of Test(journal::acknowledged_records_survive_kill_of_all_brokers),
        expected_failures [COMMITTED_AS, RECORD_LOST];

    detects_replay_below_journal_fence:
        ReplayBelowFence within 1 seeds of Test(journal::replay_does_not_overwrite_replacement_that_bypassed_journal),
        expected_failures [DIFFERS, TWO_VALUES, COMMITTED_AS, RECORD_LOST];

    detects_ignored_journal_corruption:
        IgnoreJournalCorruption within 1 seeds of Test(journal::corrupt_journal_of_killed_leader_loses_no_acknowledged_records),
        expected_failures [DIFFERS, COMMITTED_AS, RECORD_LOST];

    detects_stable_offset_above_unreplicated_marker:
        IgnoreUnreplicatedMarker within 20 seeds of Targeted(txn_scenarios::failovers),
        expected_failures ["received an unstable batch"];

    detects_transaction_index_lost_on_restart:
        SkipTxnIndexRecovery within 20 seeds of Targeted(txn_scenarios::failovers),
        expected_failures [ABORTED_READ];

    detects_untruncated_transaction_index:
        SkipTxnIndexTruncation within 1 seeds of Test(read_committed::truncated_abort_marker_hides_no_records),
        expected_failures ["the committed batch is hidden"];

    detects_unsynced_tier_events:
        SkipTierEventSync within 10 seeds of Random(power_outages::run_random),
        expected_failures [DIFFERS, PRODUCERS_STALLED, "is stuck at offset", "did not rejoin the ISR"];

    detects_unsynced_coordinator_topics:
        SkipCoordinatorSync within 20 seeds of Random(power_outages::run_random_with_transactions),
        expected_failures [DIFFERS, TWO_VALUES, HANGING, ABORTED_READ];

    detects_stalled_retention:
        IgnoreModificationTime within 10 seeds of Random(odd_timestamps::run_random),
        expected_failures ["retention has stalled"];

    detects_ignored_verification_guard:
        IgnoreVerificationGuard within 60 seeds of Targeted(txn_scenarios::verification_races_with_abort),
        expected_failures [ABORTED_READ, HANGING];

    detects_markers_lost_on_coordinator_load:
        SkipMarkersAfterLoad within 1 seeds of Test(read_committed::restarted_coordinator_sends_the_remaining_markers),
        expected_failures ["the committed batch is hidden"];

    detects_sessions_lost_on_coordinator_load:
        SkipSessionsAfterLoad within 80 seeds of Random(with_random_clients),
        expected_failures ["no progress within"];

    detects_commit_of_aborted_offsets:
        CommitAbortedOffsets within 20 seeds of Targeted(txn_scenarios::failovers),
        expected_failures [ABORTED_READ];

    detects_ignored_stall:
        IgnoreStalls within 120 seeds of Random(with_unresponsive_broker),
        expected_failures ["writes did not resume"];

    detects_ignored_unreachable_leader:
        IgnoreUnreachableLeaders within 120 seeds of Random(with_unresponsive_broker),
        expected_failures ["writes did not resume"];

    detects_wal_epoch_that_ends_above_its_uploads:
        EndWalEpochAboveUploads within 20 seeds of Targeted(zone_loss_under_load),
        expected_failures [MISSING_FROM_WAL, PRODUCERS_STALLED];

    detects_leader_that_stays_in_replaced_stream:
        StayInReplacedStream within 20 seeds of Targeted(zone_loss_under_load),
        expected_failures [PRODUCERS_STALLED];

    detects_tiering_during_backfill:
        TierDuringBackfill within 1 seeds of Test(takeovers::nothing_is_tiered_before_the_backfill_has_finished),
        expected_failures ["is stuck at offset"];

    detects_follower_of_backfilling_leader:
        FollowBackfillingLeader within 1 seeds of Test(fill::move_waits_for_the_backfill_of_its_leader),
        expected_failures ["the new replica is missing the oldest records"];

    detects_ignored_markers_during_backfill:
        IgnoreLaterMarkers within 1 seeds of
            Test(read_committed::consumer_reads_only_committed_records_during_a_backfill),
        expected_failures ["from offset"];

    detects_log_discarded_before_recovery:
        DiscardLogBeforeRecovery within 1 seeds of
            Test(takeovers::partly_backfilled_log_is_kept_until_the_next_leader_has_recovered),
        expected_failures ["the log was discarded"];

    detects_emptied_directory_taken_for_a_log:
        TrustEmptiedDirectory within 1 seeds of
            Test(log_dirs::last_isr_member_is_not_elected_for_a_log_whose_directory_was_emptied),
        expected_failures ["the empty log was elected"];

    detects_unverified_log_after_takeover:
        TrustLogAfterTakeover within 1 seeds of Test(takeovers::successor_outside_the_isr_verifies_its_log),
        // If a slice overlaps the end of the diverged log, the recovery rejects it, and never opens a WAL epoch.
        expected_failures [TWO_VALUES, COMMITTED_AS, "no leader is accepting writes"];

    detects_replica_removed_at_takeover:
        RemoveReplicaAtTakeover within 1 seeds of
            Test(takeovers::move_keeps_the_old_replica_while_the_bucket_is_missing_its_records),
        expected_failures ["the only copy was deleted"];

    detects_seal_of_vanished_stream:
        SealVanishedStream within 1 seeds of
            Test(zone_loss::stand_in_does_not_take_the_stream_in_an_emptied_bucket_for_an_empty_one),
        expected_failures ["the stand-in has not waited"];

    detects_trust_in_backfilling_log:
        TrustBackfillingLog within 1 seeds of
            Test(takeovers::partly_backfilled_log_is_compared_with_tiered_storage),
        expected_failures [TWO_VALUES, COMMITTED_AS];

    detects_stale_producers_of_leader:
        LeaderKeepsStaleProducers within 1 seeds of
            Test(read_committed::leader_forgets_a_transaction_whose_marker_was_deleted_while_it_was_away),
        expected_failures ["a committed transaction is still open"];

    detects_stale_producers_of_follower:
        FollowerKeepsStaleProducers within 1 seeds of
            Test(read_committed::follower_forgets_a_transaction_whose_marker_was_deleted_while_it_was_away),
        expected_failures ["a committed transaction is still open"];

    detects_ignored_relay_predecessor:
        IgnoreRelayPredecessor within 1 seeds of
            Test(relay::batches_without_a_producer_id_keep_their_order_while_the_bucket_fails),
        expected_failures ["a batch has overtaken an earlier one"];

    detects_request_of_other_relay_session:
        AcceptRequestOfOtherSession within 1 seeds of Test(relay::forged_repeated_and_late_requests_append_nothing),
        expected_failures ["a repeated request was appended"];

    detects_immediate_route_change:
        ChangeRouteAtOnce within 1 seeds of
            Test(relay::batch_does_not_overtake_one_that_failed_with_an_earlier_session),
        expected_failures ["a batch has overtaken a rejected one"];

    detects_batch_relayed_past_rejected_one:
        RelayPastRejectedBatch within 1 seeds of
            Test(relay::batch_does_not_overtake_one_that_failed_with_an_earlier_session),
        expected_failures ["a batch has overtaken a rejected one"];

    detects_batch_on_stale_route:
        AcceptStaleRoute within 120 seeds of Seeds(has_relays_in_shared_zones),
        expected_failures ["were reordered without a retry"];

    detects_eviction_of_active_producers:
        EvictActiveProducers within 12 seeds of Seeds(has_large_producer_state),
        expected_failures ["duplicated or reordered", BATCH_LOST];

    detects_ignored_full_followers:
        IgnoreFullFollowers within 6 seeds of Seeds(fills_all_disks),
        expected_failures ["full disks have stopped the writes"];

    detects_markers_rejected_on_full_disk:
        RejectMarkersOnFullDisk within 1 seeds of Test(eviction::transaction_that_holds_back_eviction_ends_on_full_disks),
        expected_failures ["full disks have stopped the writes"];

    detects_unlink_under_write_lock:
        UnlinkUnderWriteLock within 4 seeds of Seeds(has_old_logs_and_slow_deletions),
        expected_failures ["paused for"];

    detects_lookup_for_each_attempt:
        LookUpForEachAttempt within 4 seeds of Seeds(has_name_server_down),
        expected_failures ["no progress within", "paused for"];

    detects_download_of_each_slice:
        DownloadEachSlice within 4 seeds of Seeds(has_wide_takeover),
        expected_failures ["too many store requests per object"];

    detects_restore_beside_running_cluster:
        RestoreWithoutChallenge within 2 seeds of Seeds(has_rehearsal),
        expected_failures ["was not rejected"];

    detects_rolled_back_volumes_in_the_same_stores:
        IgnoreOwnershipLog within 16 seeds of Seeds(has_rollback),
        expected_failures [TWO_VALUES, "the records are acknowledged", "the restored log is incomplete"];

    detects_locks_that_expire_together:
        ExpireAllLocks within 20 seeds of Seeds(has_share_group),
        expected_failures ["was held by two members at once"];

    detects_locks_stored_as_accepted:
        StoreLocksAsAccepted within 20 seeds of Seeds(has_share_group),
        expected_failures ["the share group has skipped"];

    detects_forgotten_acceptances:
        ForgetAcceptedRanges within 20 seeds of Seeds(has_share_group),
        expected_failures ["was delivered again after its acceptance"];

    detects_assignment_of_unrevoked_task:
        AssignUnrevokedTask within 40 seeds of Seeds(has_streams_group),
        expected_failures ["an active task had two owners"];

    detects_cleaning_past_stable_offset:
        CleanPastStableOffset within 20 seeds of Targeted(compaction_scenarios::transactions),
        expected_failures [VALUE_LOST, KEY_RETURNED, TOMBSTONE_LOST, ABORTED_READ,
            "was not compacted"];

    detects_aborted_records_in_key_map:
        MapAbortedKeys within 20 seeds of Targeted(compaction_scenarios::transactions),
        expected_failures [VALUE_LOST, KEY_RETURNED, TOMBSTONE_LOST];

    detects_early_tombstone_removal:
        DropTombstoneAtOnce within 20 seeds of Targeted(compaction_scenarios::transactions),
        expected_failures [KEY_RETURNED, TOMBSTONE_LOST];

    // The checkers read a swap file in place of its segments, so one that is left behind also shows obsolete records.
    detects_skipped_swap_recovery:
        SkipSwapRecovery within 60 seeds of Targeted(compaction_scenarios::interrupted_cleaning_of_only_replica),
        expected_failures [
            VALUE_LOST, KEY_RETURNED, TOMBSTONE_LOST, ENDS_BELOW, "is out of range", BATCH_LOST, "was not compacted"
        ];
}
