//! Tests when acks=all starts and stops waiting for the bucket during an ack mode switch (R19).

use sakia_metadata::image::WalAck;

use super::super::leader::PartitionChange;
use super::super::object_ack::{AckSwitch, UploadTarget, UploadTargetStatus};
use super::*;

#[test]
fn upload_target_is_met_on_time_or_when_nothing_is_missing() {
    let target = UploadTarget { end: at(50), deadline: ms(1000) };
    let check = |missing: (i64, i64), now| target.check(&(at(missing.0)..at(missing.1)), ms(now));
    assert_eq!(check((40, 80), 900), UploadTargetStatus::Pending);
    assert_eq!(check((50, 80), 1000), UploadTargetStatus::CaughtUp);
    assert_eq!(check((50, 80), 1001), UploadTargetStatus::Expired, "a slow bucket");
    assert_eq!(check((80, 80), 5000), UploadTargetStatus::CaughtUp);
}

#[test]
fn slow_bucket_is_bypassed_unless_a_switch_is_pending() {
    let mut leader = LeaderState::new(leadership(&[], 100), ms(0));
    leader.set_ack_rule(AckRule::Both { uploaded_offset: at(90) }, ms(1));
    let switch = AckSwitch { to: WalAck::Object, log_start: at(0) };
    assert_eq!(
        leader.maybe_propose_ack_switch(switch, at(0), ms(2)),
        None,
        "100 records are committed, 90 are in the bucket"
    );
    assert!(leader.can_ack_without_bucket(WalAck::Replica));
    assert!(!leader.can_ack_without_bucket(WalAck::Object), "object mode always needs the bucket");
    leader.on_uploaded(at(100), ms(3));
    let proposal = leader.maybe_propose_ack_switch(switch, at(0), ms(4)).expect("all committed records are uploaded");
    assert!(!leader.can_ack_without_bucket(WalAck::Replica), "the switch may be committed at any time");
    leader.on_proposal_rejected(&proposal, ms(5));
    assert!(leader.can_ack_without_bucket(WalAck::Replica));
    let proposal = leader.maybe_propose_ack_switch(switch, at(0), ms(6)).expect("the switch can be proposed again");
    let partition_epoch = proposal.partition_epoch.next();
    leader.on_partition_change(PartitionChange { partition_epoch, isr: vec![ME], replicas: vec![ME] }, ms(7));
    assert!(
        leader.can_ack_without_bucket(WalAck::Replica),
        "another change was committed first, so the switch will be rejected"
    );
}
