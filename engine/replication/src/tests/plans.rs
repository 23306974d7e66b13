//! Tests the leader's choice between references, direct replication and waiting (R9, R12).

use super::super::fetch_plan::{
    FallbackReason, FetchPlan, FetchPlanContext, ResponseBudget, contiguous_references, early_references,
    missing_objects, plan,
};
use super::super::limits::InFlightLimit;
use super::super::progress::DeliveryMode;
use super::super::read_ahead::ReadAheadLimit;
use super::super::upload::UploadProgress;
use super::super::wal_index::{LocalLogRange, WalIndex};
use super::*;

pub(super) const FALLBACK: Duration = Duration::from_millis(1000);

pub(super) struct Case {
    pub(super) leader: LeaderState,
    upload: Option<UploadProgress>,
    index: WalIndex,
    appended: i64,
    compacted_end: i64,
    /// The read-ahead limit for a lagging follower.
    pub(super) read_ahead_limit: u64,
}

impl Case {
    pub(super) fn new(stored: i64) -> Self {
        let mut index = WalIndex::new(ME, 1 << 20);
        index.open(key(), 1);
        Self {
            leader: LeaderState::new(leadership(&[OTHER], stored), ms(0)),
            upload: Some(UploadProgress::new(Offset::ZERO, FALLBACK)),
            index,
            appended: stored,
            compacted_end: 0,
            read_ahead_limit: u64::MAX,
        }
    }

    pub(super) fn upload(&mut self) -> &mut UploadProgress {
        self.upload.as_mut().expect("this case has uploads")
    }

    pub(super) fn publish(&mut self, slice: IndexedSlice) {
        let epochs = one_epoch();
        let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(self.appended), epochs: &epochs };
        self.index.insert(key(), 1, slice, log_range, ms(0));
        self.upload().on_published(slice.base, slice.next);
    }

    pub(super) fn handle_fetch(&mut self, request: ReplicaFetch, now: u64) -> FetchPlan {
        self.handle_fetch_within(request, now, &mut ResponseBudget::new(1 << 20))
    }

    /// Applies a fetch, and returns the sequence numbers of the objects that its response refers to.
    fn referenced_objects(&mut self, request: ReplicaFetch, now: u64) -> Vec<u64> {
        let validated = checked(request, &self.leader, self.appended);
        self.leader.on_follower_fetch(&validated, ms(now));
        let budget = &mut ResponseBudget::new(u64::MAX);
        let plan = plan(&validated, self.context(now), budget);
        let contiguous = contiguous_references(&plan, self.context(now));
        let early = early_references(&validated, &plan, self.context(now), budget);
        self.leader.on_referenced_early(OTHER, request.sequence, &early);
        self.on_sent(request, &plan, now);
        contiguous.iter().chain(&early).map(|slice| slice.object.sequence).collect()
    }

    /// Applies a fetch and returns the sequence number of the first object that the follower needs.
    fn first_missing(&mut self, request: ReplicaFetch, now: u64) -> Option<u64> {
        let validated = checked(request, &self.leader, self.appended);
        self.leader.on_follower_fetch(&validated, ms(now));
        missing_objects(&validated, self.context(now)).map(|missing| missing.first)
    }

    pub(super) fn context(&self, now: u64) -> FetchPlanContext<'_> {
        FetchPlanContext {
            key: key(),
            leader: &self.leader,
            follower: self.leader.progress(OTHER),
            upload: self.upload.as_ref(),
            compacted_end: at(self.compacted_end),
            index: &self.index,
            bytes_max: 1 << 20,
            partition_bytes_max: 1 << 20,
            read_ahead_limit: ReadAheadLimit { plain: self.read_ahead_limit, ..ReadAheadLimit::default() },
            in_flight_limit: InFlightLimit::MIN,
            fallback_after: FALLBACK,
            now: ms(now),
        }
    }

    fn handle_fetch_within(&mut self, request: ReplicaFetch, now: u64, budget: &mut ResponseBudget) -> FetchPlan {
        let validated = checked(request, &self.leader, self.appended);
        self.leader.on_follower_fetch(&validated, ms(now));
        let plan = plan(&validated, self.context(now), budget);
        self.on_sent(request, &plan, now);
        plan
    }

    fn on_sent(&mut self, request: ReplicaFetch, plan: &FetchPlan, now: u64) {
        let sent = match plan {
            FetchPlan::References(slices) => slices.last().map(|slice| (slice.next, DeliveryMode::Reference)),
            FetchPlan::Direct { below, .. } => Some((*below, DeliveryMode::Direct)),
            FetchPlan::Empty { .. } => None,
        };
        if let Some((next, by)) = sent {
            self.leader.on_response_sent(OTHER, request.sequence, next, by, ms(now));
        }
    }
}

fn bytes(from: i64, below: i64, reason: FallbackReason) -> FetchPlan {
    FetchPlan::Direct { from: at(from), below: at(below), reason }
}

#[test]
fn reference_is_sent_once_per_session() {
    let mut case = Case::new(20);
    case.upload().on_enqueued(at(20), ms(0));
    case.publish(slice(1, 0, 10));
    case.publish(slice(2, 10, 20));
    assert_eq!(
        case.handle_fetch(fetch(OTHER, (1, 1), 0), 1),
        FetchPlan::References(vec![slice(1, 0, 10), slice(2, 10, 20)])
    );
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 2), 0), 2), FetchPlan::Empty { until: Some(ms(1001)) });
    assert_eq!(
        case.handle_fetch(fetch(OTHER, (1, 3), 10), 3),
        FetchPlan::Empty { until: Some(ms(1003)) },
        "progress restarts the timer"
    );
    // A new session gets the unwritten references again.
    assert_eq!(case.handle_fetch(fetch(OTHER, (2, 1), 10), 4), FetchPlan::References(vec![slice(2, 10, 20)]));
    assert_eq!(case.handle_fetch(fetch(OTHER, (2, 2), 20), 5), FetchPlan::Empty { until: None });
}

/// Returns a leader with four uploads, of which the second and the fourth have finished and have been referenced.
fn with_early_references() -> Case {
    let mut case = Case::new(40);
    case.upload().on_enqueued(at(40), ms(0));
    case.publish(slice(2, 10, 20));
    case.publish(slice(4, 30, 40));
    assert_eq!(case.referenced_objects(fetch(OTHER, (1, 1), 0), 1), [2, 4]);
    case
}

#[test]
fn slice_that_overtakes_an_earlier_upload_is_referenced_at_once_and_only_once() {
    let mut case = with_early_references();
    assert!(case.referenced_objects(fetch(OTHER, (1, 2), 0), 2).is_empty());
    case.publish(slice(1, 0, 10));
    assert_eq!(case.referenced_objects(fetch(OTHER, (1, 3), 0), 3), [1]);
    case.publish(slice(3, 20, 30));
    assert_eq!(case.referenced_objects(fetch(OTHER, (1, 4), 10), 4), [3]);
    // A follower that never received an early slice falls back like one that has lost any other.
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 5), 10), 1004), bytes(10, 40, FallbackReason::NoProgress));
}

#[test]
fn early_references_are_repeated_in_a_new_session_and_after_direct_replication() {
    let mut case = with_early_references();
    assert_eq!(case.referenced_objects(fetch(OTHER, (2, 1), 0), 2), [2, 4]);
    case.upload().on_failed(at(0), at(10));
    assert!(case.referenced_objects(fetch(OTHER, (2, 2), 0), 3).is_empty(), "the response has records instead");
    assert!(case.referenced_objects(fetch(OTHER, (2, 3), 0), 4).is_empty(), "those records are in flight");
    assert_eq!(case.referenced_objects(fetch(OTHER, (2, 4), 10), 5), [2, 4]);
}

#[test]
fn early_references_fit_in_the_buffer_of_the_follower() {
    for (object_length, expected) in [(1000, InFlightLimit::MIN.slices), (1 << 20, InFlightLimit::MIN.bytes >> 20)] {
        let mut case = Case::new(2000);
        case.upload().on_enqueued(at(2000), ms(0));
        for index in 1..200_u32 {
            let mut early = slice(index.into(), i64::from(index) * 10, i64::from(index + 1) * 10);
            early.object.object_length = object_length;
            case.publish(early);
        }
        let counts = (1..50).map(|number| case.referenced_objects(fetch(OTHER, (1, number), 0), 1).len());
        assert_eq!(counts.sum::<usize>(), expected);
        case.publish(slice(0, 0, 10));
        assert_eq!(case.referenced_objects(fetch(OTHER, (1, 50), 0), 2).first(), Some(&0));
    }
}

#[test]
fn further_references_do_not_delay_fallback_for_stalled_follower() {
    let mut case = Case::new(20);
    case.upload().on_enqueued(at(20), ms(0));
    case.publish(slice(1, 0, 10));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 1), 0), 1), FetchPlan::References(vec![slice(1, 0, 10)]));
    case.publish(slice(2, 10, 20));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 2), 0), 600), FetchPlan::References(vec![slice(2, 10, 20)]));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 3), 0), 1001), bytes(0, 20, FallbackReason::NoProgress));
}

#[test]
fn compacted_offsets_are_sent_directly_although_they_are_in_the_index() {
    let mut case = Case::new(20);
    case.upload().on_enqueued(at(20), ms(0));
    case.publish(slice(1, 0, 10));
    case.publish(slice(2, 10, 20));
    case.compacted_end = 10;
    assert_eq!(case.first_missing(fetch(OTHER, (1, 1), 0), 5000), None);
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 2), 0), 5000), bytes(0, 20, FallbackReason::Compacted));
    assert_eq!(case.handle_fetch(fetch(OTHER, (2, 1), 10), 5001), FetchPlan::References(vec![slice(2, 10, 20)]));
}

#[test]
fn pending_upload_is_awaited_until_fallback_time() {
    let mut case = Case::new(20);
    case.upload().on_enqueued(at(20), ms(100));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 1), 0), 200), FetchPlan::Empty { until: Some(ms(1100)) });
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 2), 0), 1100), bytes(0, 20, FallbackReason::UploadLate));
}

#[test]
fn upload_timeout_falls_back_until_an_upload_succeeds() {
    let mut case = Case::new(20);
    case.upload().on_enqueued(at(20), ms(0));
    assert!(case.upload().abandon_if_overdue(at(20), ms(1000)));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 1), 0), 1001), bytes(0, 20, FallbackReason::UploadLate));
    // New records are also sent directly, without waiting for their upload.
    case.appended = 30;
    case.leader.on_written(at(30), ms(1010));
    case.upload().on_enqueued(at(30), ms(1010));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 2), 20), 1011), bytes(20, 30, FallbackReason::UploadLate));
    case.publish(slice(5, 20, 30));
    case.appended = 40;
    case.leader.on_written(at(40), ms(1020));
    case.upload().on_enqueued(at(40), ms(1020));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 3), 30), 1021), FetchPlan::Empty { until: Some(ms(2020)) });
    case.publish(slice(6, 30, 40));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 4), 30), 1022), FetchPlan::References(vec![slice(6, 30, 40)]));
}

#[test]
fn direct_replication_fills_gap_only_up_to_next_slice() {
    let mut case = Case::new(40);
    case.upload().on_enqueued(at(10), ms(0));
    case.publish(slice(1, 0, 10));
    case.upload().skip_to(at(20));
    case.upload().on_enqueued(at(40), ms(0));
    case.publish(slice(2, 20, 40));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 1), 10), 1), bytes(10, 20, FallbackReason::Behind));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 2), 20), 2), FetchPlan::References(vec![slice(2, 20, 40)]));
}

#[test]
fn leader_honors_requested_fallback_and_then_resumes_references() {
    let mut case = Case::new(30);
    case.upload().on_enqueued(at(30), ms(0));
    case.publish(slice(1, 0, 10));
    case.publish(slice(2, 10, 30));
    assert!(matches!(case.handle_fetch(fetch(OTHER, (1, 1), 0), 1), FetchPlan::References(_)));
    let mut request = fetch(OTHER, (1, 2), 0);
    request.fallback_until = Some(at(10));
    assert_eq!(case.handle_fetch(request, 2), bytes(0, 30, FallbackReason::FollowerRequested));
    // The batches are in flight, so they are not sent again while the follower writes them.
    request.sequence.number = 3;
    assert!(matches!(case.handle_fetch(request, 3), FetchPlan::Empty { until: Some(_) }));
    case.leader.on_written(at(40), ms(4));
    case.appended = 40;
    case.upload().on_enqueued(at(40), ms(4));
    case.publish(slice(3, 30, 40));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 4), 30), 5), FetchPlan::References(vec![slice(3, 30, 40)]));
}

#[test]
fn references_without_progress_fall_back_to_direct_replication() {
    let mut case = Case::new(20);
    case.upload().on_enqueued(at(20), ms(0));
    case.publish(slice(1, 0, 20));
    assert!(matches!(case.handle_fetch(fetch(OTHER, (1, 1), 0), 1), FetchPlan::References(_)));
    assert!(matches!(case.handle_fetch(fetch(OTHER, (1, 2), 0), 1000), FetchPlan::Empty { .. }));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 3), 0), 1001), bytes(0, 20, FallbackReason::NoProgress));
}

#[test]
fn without_remote_wal_written_records_are_sent_directly() {
    let mut case = Case::new(20);
    case.upload = None;
    case.appended = 25;
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 1), 0), 1), bytes(0, 20, FallbackReason::NoReferences));
    assert_eq!(
        case.handle_fetch(fetch(OTHER, (1, 2), 0), 2),
        FetchPlan::Empty { until: Some(ms(1001)) },
        "the batches are in flight"
    );
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 3), 20), 3), FetchPlan::Empty { until: None });
    assert_eq!(
        case.handle_fetch(fetch(OTHER, (2, 1), 0), 4),
        bytes(0, 20, FallbackReason::NoReferences),
        "a new session"
    );
    let mut case = Case::new(20);
    case.upload().on_enqueued(at(20), ms(0));
    case.publish(slice(1, 0, 20));
    let mut request = fetch(OTHER, (1, 1), 0);
    request.wants = FetchPreference::Bytes;
    assert_eq!(case.handle_fetch(request, 1), bytes(0, 20, FallbackReason::NoReferences));
}

#[test]
fn first_object_over_budget_ends_response_for_all_partitions() {
    let mut case = Case::new(80);
    case.upload().on_enqueued(at(80), ms(0));
    // Each object has 100,000 bytes, so ten fit in the 1 MiB limit.
    for sequence in 0..20 {
        let base = i64::try_from(sequence).expect("should fit in i64") * 4;
        case.publish(slice(sequence, base, base + 4));
    }
    let mut budget = ResponseBudget::new(1);
    let plan = case.handle_fetch_within(fetch(OTHER, (1, 1), 0), 1, &mut budget);
    assert!(matches!(plan, FetchPlan::References(slices) if slices.len() == 10));
    assert_eq!(budget.bytes_left(), 1, "references do not consume the record byte budget");
    let again = case.handle_fetch_within(fetch(OTHER, (2, 1), 0), 2, &mut budget);
    assert!(
        matches!(again, FetchPlan::References(slices) if slices.len() == 10),
        "the objects are already in the response"
    );
    let further = case.handle_fetch_within(fetch(OTHER, (3, 1), 40), 3, &mut budget);
    assert_eq!(further, FetchPlan::Empty { until: None });
}

#[test]
fn follower_that_is_too_slow_for_the_bucket_gets_records_of_its_caught_up_partitions_too() {
    let mut case = Case::new(20);
    case.handle_fetch(fetch(OTHER, (1, 1), 20), 1);
    case.appended = 30;
    case.leader.on_written(at(30), ms(2));
    case.upload().on_enqueued(at(30), ms(2));
    case.publish(slice(1, 20, 30));
    let request = checked(fetch(OTHER, (1, 2), 20), &case.leader, case.appended);
    let plan_with = |is_direct| {
        let read_ahead_limit = ReadAheadLimit { is_direct, ..ReadAheadLimit::default() };
        plan(&request, FetchPlanContext { read_ahead_limit, ..case.context(3) }, &mut ResponseBudget::new(1 << 20))
    };
    assert_eq!(plan_with(false), FetchPlan::References(vec![slice(1, 20, 30)]));
    assert_eq!(plan_with(true), bytes(20, 30, FallbackReason::NoProgress));
}

#[test]
fn lagging_follower_gets_references_up_to_read_ahead_limit() {
    let mut case = Case::new(40);
    case.upload().on_enqueued(at(40), ms(0));
    for (sequence, base) in [(5, 0), (6, 10), (9, 20), (12, 30)] {
        case.publish(slice(sequence, base, base + 10));
    }
    case.read_ahead_limit = 9;
    let behind = 20_000;
    let plan = case.handle_fetch(fetch(OTHER, (1, 1), 0), behind);
    assert_eq!(plan, FetchPlan::References(vec![slice(5, 0, 10), slice(6, 10, 20), slice(9, 20, 30)]));
    assert_eq!(case.first_missing(fetch(OTHER, (1, 2), 10), behind + 1), Some(6));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 3), 30), behind + 2), FetchPlan::Empty { until: None });
    assert_eq!(case.first_missing(fetch(OTHER, (1, 4), 30), behind + 3), Some(12));
    case.read_ahead_limit = 12;
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 5), 30), behind + 4), FetchPlan::References(vec![slice(12, 30, 40)]));
    assert_eq!(case.first_missing(fetch(OTHER, (1, 6), 30), behind + 400), Some(12), "the bucket may be slow");
    let behind = behind + u64::try_from(FALLBACK.as_millis()).expect("the time is short");
    // A stalled partition does not hold back the others.
    assert_eq!(case.first_missing(fetch(OTHER, (1, 6), 30), behind + 400), None);
    assert_eq!(case.first_missing(fetch(OTHER, (1, 7), 40), behind + 401), None, "the follower is caught up");
    case.read_ahead_limit = 0;
    case.appended = 50;
    case.leader.on_written(at(50), ms(behind + 402));
    case.upload().on_enqueued(at(50), ms(behind + 402));
    case.publish(slice(13, 40, 50));
    let plan = case.handle_fetch(fetch(OTHER, (1, 8), 40), behind + 403);
    assert_eq!(
        plan,
        FetchPlan::References(vec![slice(13, 40, 50)]),
        "a recently caught-up follower is exempt from the limit"
    );
}

#[test]
fn shards_share_the_object_limit_of_a_response() {
    let mut case = Case::new(100);
    case.upload().on_enqueued(at(100), ms(0));
    for base in 0..100 {
        let slice = slice(u64::try_from(base).expect("not negative"), base, base + 1);
        case.publish(IndexedSlice { object: ObjectReference { object_length: 300, ..slice.object }, ..slice });
    }
    let mut budget = ResponseBudget::new(1 << 20).shared(15);
    let plan = case.handle_fetch_within(fetch(OTHER, (1, 1), 0), 1, &mut budget);
    assert!(
        matches!(plan, FetchPlan::References(slices) if slices.len() == 64),
        "each of 15 shards should get 1/16 of the 1024 references"
    );
}

#[test]
fn slices_of_older_epoch_use_direct_replication() {
    let mut case = Case::new(20);
    let mut old = slice(1, 0, 10);
    old.leader_epoch = LeaderEpoch::new(2);
    let epochs = EpochCache::of(&[(2, 0), (3, 10)]);
    let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(20), epochs: &epochs };
    case.index.insert(key(), 1, old, log_range, ms(0));
    case.upload = Some(UploadProgress::new(at(10), FALLBACK));
    case.upload().on_enqueued(at(20), ms(0));
    assert_eq!(case.handle_fetch(fetch(OTHER, (1, 1), 0), 1), bytes(0, 10, FallbackReason::Behind));
}

#[test]
fn in_flight_references_are_limited_to_follower_buffer() {
    gets_eighty_megabytes_in_parts(8 << 20);
}

#[test]
fn in_flight_limit_counts_uncompressed_bytes() {
    gets_eighty_megabytes_in_parts(1 << 20);
}

/// Replicates ten slices of 8 MiB that each take `end` bytes in the bucket, and checks how many are in flight.
fn gets_eighty_megabytes_in_parts(end: u32) {
    let megabytes = |sequence: u64, base: i64| {
        let whole = ObjectReference { object_length: end, ..object(sequence) };
        IndexedSlice { object: whole, start: 200, end, raw_length: 8 << 20, ..slice(sequence, base, base + 10) }
    };
    let mut case = Case::new(100);
    case.upload().on_enqueued(at(100), ms(0));
    for number in 0..10 {
        case.publish(megabytes(number, i64::try_from(number).expect("should fit in i64") * 10));
    }
    let mut sent = 0;
    let mut stored = 0;
    for request in 1..40 {
        let mut budget = ResponseBudget::new(1 << 20);
        match case.handle_fetch_within(fetch(OTHER, (1, request), stored), request, &mut budget) {
            FetchPlan::References(slices) => sent += slices.len(),
            FetchPlan::Empty { .. } => {
                assert!((1..=4).contains(&sent), "{sent} objects of 8 MiB are in flight");
                stored += 10;
                sent -= 1;
            }
            FetchPlan::Direct { .. } => panic!("unexpected fallback to direct replication"),
        }
        if stored == 100 {
            return;
        }
    }
    panic!("the follower did not catch up and is at {stored}");
}
