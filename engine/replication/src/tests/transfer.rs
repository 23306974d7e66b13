//! Tests leadership transfer: when the leader stops appends, proposes a successor, or resumes (R15).

use super::super::LeadershipTransfer;
use super::super::leader::{IsrProposal, PartitionChange, ProposalKind};
use super::super::limits::{TRANSFER_CATCH_UP_TIMEOUT, TRANSFER_DRAIN_TIMEOUT};
use super::*;

/// Creates a leader with 100 written records, whose two followers are at these offsets.
fn leader(ends: [i64; 2]) -> LeaderState {
    let mut leader = LeaderState::new(leadership(&[OTHER, THIRD], 100), ms(0));
    fetch_from_followers(&mut leader, 1, ends);
    leader
}

fn fetch_from_followers(leader: &mut LeaderState, time: u64, ends: [i64; 2]) {
    for (broker, end) in [OTHER, THIRD].into_iter().zip(ends) {
        let request = checked(fetch(broker, (1, time), end), leader, 100);
        leader.on_follower_fetch(&request, ms(time));
    }
}

fn same_isr(proposal: &IsrProposal) -> PartitionChange {
    let brokers = vec![ME, OTHER, THIRD];
    PartitionChange { partition_epoch: proposal.partition_epoch.next(), isr: brokers.clone(), replicas: brokers }
}

#[test]
fn successor_is_proposed_once_isr_is_caught_up() {
    let mut leader = leader([100, 90]);
    leader.request_transfer(OTHER, ms(1));
    assert_eq!(leader.poll_transfer(at(100), ms(2)), None);
    assert!(leader.is_draining(), "the third replica is nearly caught up, so appends stop");
    fetch_from_followers(&mut leader, 3, [100, 100]);
    let proposal = leader.poll_transfer(at(100), ms(3)).expect("everything is committed");
    assert_eq!(proposal.kind, ProposalKind::Leader(LeadershipTransfer { to: OTHER, end: at(100) }));
    assert_eq!(proposal.isr.len(), 3);
    assert_eq!(leader.poll_transfer(at(100), ms(4)), None, "the transfer is proposed only once");
}

#[test]
fn appends_continue_while_a_replica_lags_or_successor_is_ineligible() {
    let mut leader = leader([100, 10]);
    leader.request_transfer(OTHER, ms(1));
    let late = 10_000;
    assert_eq!(leader.poll_transfer(at(100), ms(late - 1)), None);
    assert!(!leader.is_draining(), "the third replica was last caught up at the start of the epoch");
    fetch_from_followers(&mut leader, late, [100, 100]);
    leader.on_broker_change(OTHER, None);
    assert_eq!(leader.poll_transfer(at(100), ms(late)), None);
    assert!(!leader.is_draining(), "the requested successor is fenced");
    assert_eq!(leader.poll_transfer(at(100), ms(late) + TRANSFER_CATCH_UP_TIMEOUT), None);
    leader.on_broker_change(OTHER, Some(registration(OTHER)));
    leader.request_transfer(THIRD, ms(late));
    fetch_from_followers(&mut leader, late + 1, [100, 100]);
    let proposal = leader.poll_transfer(at(100), ms(late + 1)).expect("the first transfer timed out");
    assert_eq!(proposal.kind, ProposalKind::Leader(LeadershipTransfer { to: THIRD, end: at(100) }));
}

#[test]
fn timed_out_transfer_resumes_appends() {
    let mut leader = leader([100, 90]);
    leader.transfer_for_shutdown(|_| (), ms(1));
    assert!(leader.is_draining());
    assert_eq!(leader.poll_transfer(at(100), ms(1) + TRANSFER_DRAIN_TIMEOUT), None);
    assert!(!leader.is_draining());
}

#[test]
fn rejected_transfer_resumes_and_unresolved_one_waits_for_partition_epoch() {
    let mut leader = leader([100, 100]);
    leader.transfer_for_shutdown(|_| (), ms(2));
    let rejected = leader.poll_transfer(at(100), ms(2)).expect("the followers are caught up");
    leader.on_proposal_rejected(&rejected, ms(3));
    assert!(!leader.is_draining());
    leader.transfer_for_shutdown(|_| (), ms(4));
    let lost = leader.poll_transfer(at(100), ms(4)).expect("nothing is pending");
    // The transfer may still be applied. Proposing the unchanged ISR resolves it by bumping the partition epoch.
    let again = leader.retry_isr_proposal().expect("something is pending");
    assert_eq!((again.kind, &again.isr), (ProposalKind::Isr, &lost.isr));
    leader.on_proposal_rejected(&again, ms(5));
    leader.on_proposal_rejected(&lost, ms(5));
    assert!(leader.is_draining());
    leader.on_partition_change(same_isr(&lost), ms(6));
    assert!(!leader.is_draining());
}

#[test]
fn leader_without_bucket_ends_its_epoch_after_the_uploaded_records() {
    let ack_rule = super::super::AckRule::Objects { uploaded_offset: at(60) };
    let init = LeaderInit { ack_rule, high_watermark: at(60), ..leadership(&[OTHER, THIRD], 100) };
    let mut leader = LeaderState::new(init, ms(0));
    fetch_from_followers(&mut leader, 1, [90, 90]);
    leader.request_transfer(OTHER, ms(1));
    leader.skip_uploads_in_transfer();
    assert_eq!(leader.poll_transfer(at(100), ms(2)), None, "the successor must have the whole log");
    fetch_from_followers(&mut leader, 3, [100, 90]);
    let proposal = leader.poll_transfer(at(100), ms(3)).expect("the successor is ready");
    assert_eq!(proposal.kind, ProposalKind::Leader(LeadershipTransfer { to: OTHER, end: at(60) }));
    assert_eq!(leader.on_uploaded(at(100), ms(4)), None, "later leaders would not find these records");
    assert_eq!(leader.on_proposal_rejected(&proposal, ms(5)), Some(at(100)));
}
