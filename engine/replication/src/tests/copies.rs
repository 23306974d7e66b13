//! Tests the leader's tracking of read replicas.

use super::super::copies::Copies;
use super::super::progress::HandedBy;
use super::*;

const READER: BrokerId = BrokerId::new(9);

#[test]
fn consumer_is_redirected_to_nearby_caught_up_read_replica() {
    let leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let mut copies = Copies::default();
    for (broker, end, start) in [(THIRD, 80, 0), (READER, 100, 40)] {
        let asked = ReplicaFetch { log_start: Some(at(start)), ..fetch(broker, (1, 1), end) };
        copies.take(&checked(asked, &leader, 100), at(100), ms(1));
    }
    let anywhere = |_| true;
    assert_eq!(copies.nearest(at(80), at(100), ms(2), anywhere), Some(READER), "the highest end offset wins");
    assert_eq!(
        copies.nearest(at(30), at(100), ms(2), anywhere),
        None,
        "one replica lacks the offset and the other was never caught up"
    );
    assert_eq!(copies.nearest(at(100), at(100), ms(2), |broker| broker == THIRD), None);
    assert_eq!(copies.nearest(at(90), at(200), ms(3000), anywhere), Some(READER), "the replica was caught up recently");
    assert_eq!(copies.nearest(at(90), at(200), ms(3002), anywhere), None);
    copies.retain(|broker| broker != READER);
    assert_eq!(copies.nearest(at(80), at(100), ms(2), anywhere), None);
}

#[test]
fn in_flight_records_are_tracked_per_fetch_session() {
    let leader = LeaderState::new(leadership(&[OTHER], 100), ms(0));
    let mut copies = Copies::default();
    let asked = fetch(READER, (1, 1), 0);
    copies.take(&checked(asked, &leader, 100), at(100), ms(1));
    copies.on_handed(READER, asked.place, (at(50), HandedBy::Reference), ms(1));
    assert_eq!(copies.of(READER).and_then(Progress::handed).map(|handed| handed.next), Some(at(50)));
    copies.take(&checked(fetch(READER, (2, 1), 0), &leader, 100), at(100), ms(2));
    assert_eq!(copies.of(READER).and_then(Progress::handed), None);
    copies.on_handed(READER, asked.place, (at(60), HandedBy::Reference), ms(2));
    assert_eq!(copies.of(READER).and_then(Progress::handed), None, "the response belonged to the old session");
}
