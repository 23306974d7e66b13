//! Tests when acks=all starts and stops waiting for the bucket during an ack mode switch (R19).

use sakia_metadata::image::WalAck;

use super::super::ack_switch::{AckSwitch, Goal, Progressed};
use super::super::leader::PartitionChange;
use super::*;

#[test]
fn upload_target_is_met_on_time_or_when_nothing_is_missing() {
    let goal = Goal { end: at(50), until: ms(1000) };
    let look = |lacks: (i64, i64), now| goal.look(&(at(lacks.0)..at(lacks.1)), ms(now));
    assert_eq!(look((40, 80), 900), Progressed::NotYet);
    assert_eq!(look((50, 80), 1000), Progressed::Level);
    assert_eq!(look((50, 80), 1001), Progressed::TooLate, "a slow bucket");
    assert_eq!(look((80, 80), 5000), Progressed::Level);
}

#[test]
fn slow_bucket_is_bypassed_unless_a_switch_is_pending() {
    let mut leader = LeaderState::new(leadership(&[], 100), ms(0));
    leader.set_ack_rule(AckRule::Both { in_bucket: at(90) }, ms(1));
    let switch = AckSwitch { to: WalAck::Object, log_start: at(0) };
    assert_eq!(leader.switch_ack(switch, at(0), ms(2)), None, "100 records are committed, 90 are in the bucket");
    assert!(leader.may_ask_replicas_alone(WalAck::Replica));
    assert!(!leader.may_ask_replicas_alone(WalAck::Object), "object mode always needs the bucket");
    leader.on_in_bucket(at(100), ms(3));
    let proposal = leader.switch_ack(switch, at(0), ms(4)).expect("all committed records are uploaded");
    assert!(!leader.may_ask_replicas_alone(WalAck::Replica), "the switch may be committed at any time");
    leader.on_refused(&proposal, ms(5));
    assert!(leader.may_ask_replicas_alone(WalAck::Replica));
    let proposal = leader.switch_ack(switch, at(0), ms(6)).expect("the switch can be proposed again");
    let partition_epoch = proposal.partition_epoch.next();
    leader.on_partition_change(PartitionChange { partition_epoch, isr: vec![ME], replicas: vec![ME] }, ms(7));
    assert!(
        leader.may_ask_replicas_alone(WalAck::Replica),
        "another change was committed first, so the switch will be rejected"
    );
}
