//! Tests the leader's tracking of read replicas.

use super::super::progress::{DeliveryMode, SessionClock};
use super::super::read_replicas::ReadReplicaTracker;
use super::*;

const READER: BrokerId = BrokerId::new(9);

#[test]
fn consumer_is_redirected_to_nearby_caught_up_read_replica() {
    let leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let mut tracker = ReadReplicaTracker::default();
    for (broker, end, start) in [(THIRD, 80, 0), (READER, 100, 40)] {
        let request = ReplicaFetch { log_start: Some(at(start)), ..fetch(broker, (1, 1), end) };
        tracker.on_fetch(&checked(request, &leader, 100), &SessionClock::default(), at(100), ms(1));
    }
    let anywhere = |_| true;
    assert_eq!(tracker.nearest(at(80), at(100), ms(2), anywhere), Some(READER), "the highest end offset wins");
    assert_eq!(
        tracker.nearest(at(30), at(100), ms(2), anywhere),
        None,
        "one replica lacks the offset and the other was never caught up"
    );
    assert_eq!(tracker.nearest(at(100), at(100), ms(2), |broker| broker == THIRD), None);
    assert_eq!(
        tracker.nearest(at(90), at(200), ms(3000), anywhere),
        Some(READER),
        "the replica was caught up recently"
    );
    assert_eq!(tracker.nearest(at(90), at(200), ms(3002), anywhere), None);
    tracker.retain(|broker| broker != READER);
    assert_eq!(tracker.nearest(at(80), at(100), ms(2), anywhere), None);
}

#[test]
fn in_flight_records_are_tracked_per_fetch_session() {
    let leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let mut tracker = ReadReplicaTracker::default();
    let request = fetch(READER, (1, 1), 0);
    tracker.on_fetch(&checked(request, &leader, 100), &SessionClock::default(), at(100), ms(1));
    tracker.on_response_sent(READER, request.sequence, at(50), DeliveryMode::Reference, ms(1));
    assert_eq!(
        tracker.progress(READER).and_then(FollowerProgress::in_flight).map(|in_flight| in_flight.next),
        Some(at(50))
    );
    tracker.on_fetch(&checked(fetch(READER, (2, 1), 0), &leader, 100), &SessionClock::default(), at(100), ms(2));
    assert_eq!(tracker.progress(READER).and_then(FollowerProgress::in_flight), None);
    tracker.on_response_sent(READER, request.sequence, at(60), DeliveryMode::Reference, ms(2));
    assert_eq!(
        tracker.progress(READER).and_then(FollowerProgress::in_flight),
        None,
        "the response belonged to the old session"
    );
}
